//! A Socket.IO server, one node per process, with an event for each operation of the adapter.
//!
//! ```sh
//! openssl rand -hex 32 > secret && export SECRET_FILE=secret
//! NODE=a cargo run --example socketio-server
//! NODE=b MESH=127.0.0.1:7002 HTTP=127.0.0.1:8002 SEEDS=127.0.0.1:7001 cargo run --example socketio-server
//! ```
//!
//! The events are in `register`, and their argument is a `Command`.
//!
//! With `TOKEN_SECRET_FILE`, a client needs a signed token, as in `io(url, { auth: { token } })`. Without it, the server
//! stays on loopback; see `support/auth.rs`. **A client that has connected may use every event.**
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `MESH`, `HTTP` | `127.0.0.1:7001`, `127.0.0.1:8001` | the addresses for other servers and for clients |
//! | `ADVERTISE` | `MESH` | the address at which other servers reach this one; required with `MESH=0.0.0.0:7001` |
//! | `MIN_NODES` | none | serve once the cluster has this size; with 1, also if the seeds are silent |
//! | `TIMEOUT_SECS` | 5 | the timeout of requests and acknowledgements |
//! | `GAP_EVENT` | none | announce a gap with this event instead of a reconnect |
//! | `TICK_MILLIS` | 1000 | the interval of the numbered `tick` events |

#[path = "../../support"]
mod support {
    pub(crate) mod auth;
    pub(crate) mod environment;
    pub(crate) mod mesh;
    pub(crate) mod signal;
}

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use axum::{Router, serve::ListenerExt};
use bytes::Bytes;
use futures_util::StreamExt;
use muster_router::Muster;
use muster_socketio::{Ack, Cluster, MusterAdapter, OnGap, Options};
use serde::Deserialize;
use serde_json::{Value, json};
use socketioxide::SocketIo;
use socketioxide::extract::{Data, SocketRef, TryData};
use socketioxide::handler::ConnectHandler;
use socketioxide::socket::Sid;
use support::auth::Auth;
use support::environment::{self, Failure, optional, required, setting};
use support::{mesh, signal};
use tokio::net::{TcpListener, lookup_host};

type Socket = SocketRef<MusterAdapter>;
type Io = SocketIo<MusterAdapter>;

struct Settings {
    auth: Auth,
    http: Vec<SocketAddr>,
    timeout: Duration,
    tick: Duration,
    on_gap: OnGap,
}

impl Settings {
    async fn read() -> Result<Self, Failure> {
        let http: String = setting("HTTP", "127.0.0.1:8001")?;
        let addresses = lookup_host(&http).await.map_err(|error| format!("HTTP is {http:?}: {error}"))?;
        let http: Vec<SocketAddr> = addresses.collect();
        let auth = Auth::from_env()?;
        for address in &http {
            auth.check_address(*address)?;
        }
        Ok(Self {
            auth,
            http,
            timeout: Duration::from_secs(setting::<u16>("TIMEOUT_SECS", "5")?.into()),
            tick: Duration::from_millis(setting::<u16>("TICK_MILLIS", "1000")?.into()),
            on_gap: optional("GAP_EVENT")?.map(OnGap::Emit).unwrap_or_default(),
        })
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    environment::exit_code(run_node().await)
}

async fn run_node() -> Result<(), Failure> {
    let settings = Settings::read().await?;
    let listen: String = setting("MESH", "127.0.0.1:7001")?;
    required("SECRET_FILE")?;
    let (muster, mesh_address) = mesh::start("socket-io", &required("NODE")?, &listen).await?;
    println!("mesh {mesh_address}");
    let served = serve(&muster, settings).await;
    // Also after an error. Without a shutdown, the other servers would have to tell their clients of a gap.
    let stopped = muster.graceful_shutdown(Duration::from_secs(20)).await;
    served?;
    stopped?;
    Ok(())
}

/// Serves clients until a signal stops the server, and then disconnects them.
async fn serve(muster: &Muster, settings: Settings) -> Result<(), Failure> {
    let Settings { auth, http, timeout, tick, on_gap } = settings;
    let mut stop = std::pin::pin!(signal::stop_signal());
    tokio::select! {
        biased;
        stopped = &mut stop => return Ok(stopped?),
        ready = muster.until_ready(Duration::from_secs(300)) => ready?,
    };

    let options =
        Options::default().on_gap(on_gap).gap_spread(Duration::from_secs(3)).request_timeout(timeout);
    let cluster = Cluster::with_options(muster, options).await?;
    let (service, io) =
        SocketIo::builder().with_adapter::<MusterAdapter>(cluster.clone()).ack_timeout(timeout).build_svc();
    let on_connect = move |socket: Socket| {
        register(&socket, cluster.clone());
        std::future::ready(())
    };
    let verifier = auth.clone();
    // AUTHORIZATION: keep the caller with the socket, and check in `run` what its user may do.
    let authenticate = move |TryData(credentials): TryData<Credentials>| {
        let token = credentials.ok().map(|credentials| credentials.token);
        std::future::ready(verifier.identify(token.as_deref()).map(drop))
    };
    io.ns("/", on_connect.clone().with(authenticate.clone())).await?;
    io.dyn_ns("/team/{name}", on_connect.with(authenticate))?;

    let bound = TcpListener::bind(&*http).await;
    let listener = bound.map_err(|error| format!("HTTP: cannot listen on {http:?}: {error}"))?;
    println!("http {}", listener.local_addr()?);
    let listener = listener.tap_io(|tcp| drop(tcp.set_nodelay(true)));
    let routes = auth.protect(Router::new().fallback_service(service));
    tokio::select! {
        served = axum::serve(listener, routes) => served?,
        () = ticks(&io, muster.node().as_str(), tick) => {}
        stopped = stop => stopped?,
    }
    let _slow_clients = tokio::time::timeout(Duration::from_secs(5), io.close()).await;
    Ok(())
}

async fn ticks(io: &Io, node: &str, interval: Duration) {
    for number in 0u64.. {
        if let Err(error) = io.emit("tick", &(node, number)).await {
            eprintln!("tick {number}: {error}");
        }
        tokio::time::sleep(interval).await;
    }
}

/// The client's option `auth`.
#[derive(Deserialize)]
struct Credentials {
    token: String,
}

/// The argument of an event. Without `to` and `socket`, it concerns the whole namespace.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Command {
    to: Vec<String>,
    except: Vec<String>,
    /// One socket, on any server.
    socket: Option<Sid>,
    /// The room to join or leave.
    room: String,
    data: Value,
}

fn register(socket: &Socket, cluster: Cluster) {
    let own = cluster.clone();
    socket.on("enter", async move |socket: Socket, Data(room): Data<String>, ack: Ack| {
        socket.join(room);
        let _gone_or_told = ack.send(&own, &());
    });
    socket.on("file", async |socket: Socket, Data(file): Data<(String, Bytes)>| {
        if let Err(error) = socket.broadcast().emit("file", &file).await {
            eprintln!("file: {error}");
        }
    });
    for name in ["say", "ask", "join", "leave", "kick", "sockets", "rooms", "servers", "close"] {
        let cluster = cluster.clone();
        socket.on(name, async move |io: Io, socket: Socket, TryData(command), ack: Ack| {
            let result = async { run(name, command?, &io, &socket, &cluster).await }.await;
            let reply = match result {
                Ok(ok) => json!({ "ok": ok }),
                Err(error) => {
                    // The error can name nodes, so only the log gets it.
                    eprintln!("{name}: {:?}", error.to_string());
                    json!({ "error": "the command has failed" })
                }
            };
            let _gone_or_told = ack.send(&cluster, &reply);
        });
    }
}

async fn run(
    name: &str,
    command: Command,
    io: &Io,
    caller: &Socket,
    cluster: &Cluster,
) -> Result<Value, Box<dyn std::error::Error>> {
    let Command { to, except, socket, room, data } = command;
    let all = io.of(caller.ns()).ok_or("the namespace has closed")?.to(to).except(except);
    let one = match socket {
        Some(id) => {
            let found = all.clone().fetch_sockets().await?.into_iter().find(|socket| socket.data().id == id);
            Some(found.ok_or("no such socket")?)
        }
        None => None,
    };
    match (name, one) {
        ("say", None) => all.emit("said", &data).await?,
        ("say", Some(one)) => one.emit("said", &data).await?,
        ("join", None) => all.join(room).await?,
        ("join", Some(one)) => one.join(room).await?,
        ("leave", None) => all.leave(room).await?,
        ("leave", Some(one)) => one.leave(room).await?,
        ("kick", None) => all.disconnect().await?,
        ("kick", Some(one)) => one.disconnect().await?,
        ("rooms", None) => return Ok(json!(all.rooms().await?)),
        ("rooms", Some(one)) => return Ok(json!(one.rooms().await?)),
        ("sockets", None) => {
            return Ok(all.fetch_sockets().await?.iter().map(|it| json!(it.data().id)).collect());
        }
        ("servers", None) => return Ok(json!(cluster.server_count(caller.ns()).await?)),
        ("close", None) if caller.ns() != "/" => io.delete_ns(caller.ns()),
        ("ask", one) => {
            let mut answers = match one {
                Some(one) => one.emit_with_ack::<_, Value>("question", &data).await?,
                None => all.emit_with_ack("question", &data).await?,
            };
            while let Some((id, answer)) = answers.next().await {
                let answer = answer.unwrap_or_else(|error| json!({ "error": error.to_string() }));
                // Through the adapter, because `caller.emit` fails while the socket's buffer is full.
                caller.local().emit("answer", &(id, answer)).await?;
            }
        }
        _ => return Err(format!("{name} does not apply to this target").into()),
    }
    Ok(Value::Null)
}
