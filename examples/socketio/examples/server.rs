//! A Socket.IO server, one node per process, with an event for each operation of the adapter.
//!
//! ```sh
//! openssl rand -hex 32 > secret && export SECRET_FILE=secret
//! NODE=a cargo run --example socketio-server
//! NODE=b MESH=127.0.0.1:7002 HTTP=127.0.0.1:8002 SEEDS=127.0.0.1:7001 cargo run --example socketio-server
//! ```
//!
//! **Any client may use every event.** Check its credentials in a connect middleware before you leave loopback.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `MESH`, `HTTP` | `127.0.0.1:7001`, `127.0.0.1:8001` | the addresses for other servers and for clients |
//! | `MIN_NODES` | 1 | serve once the cluster has this size |
//! | `TIMEOUT_SECS` | 5 | the timeout of requests and acknowledgements |
//! | `GAP_EVENT` | none | announce a gap with this event instead of a reconnect |
//! | `TICK_MILLIS` | 1000 | the interval of the numbered `tick` events |

use std::env::var;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use muster_router::Muster;
use muster_router::transport::tcp::{Secret, TcpTransport};
use muster_socketio::{Ack, Cluster, MusterAdapter, OnGap, Options};
use serde::Deserialize;
use serde_json::{Value, json};
use socketioxide::SocketIo;
use socketioxide::extract::{Data, SocketRef, TryData};
use socketioxide::socket::Sid;
use tokio::net::TcpListener;

type Failure = Box<dyn std::error::Error>;
type Socket = SocketRef<MusterAdapter>;
type Io = SocketIo<MusterAdapter>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let required = |name| var(name).map_err(|error| format!("{name}: {error}"));
    let number = |name, default: u16| {
        var(name).map_or(Ok(default), |text| text.parse().map_err(|error| format!("{name}: {error}")))
    };
    let timeout = Duration::from_secs(number("TIMEOUT_SECS", 5)?.into());
    let tick = Duration::from_millis(number("TICK_MILLIS", 1000)?.into());
    let mesh = TcpTransport::builder(required("NODE")?)
        .listen(var("MESH").unwrap_or("127.0.0.1:7001".into()))
        .seeds(var("SEEDS"))
        .secret(Secret::from_file(required("SECRET_FILE")?)?);
    let (mesh, min_nodes) = (Arc::new(mesh.build()?), number("MIN_NODES", 1)?.into());
    let muster = Muster::builder("socket-io").transport(mesh.clone()).min_nodes(min_nodes).start().await?;
    println!("mesh {}", mesh.local_addr().ok_or("the mesh has stopped")?);
    muster.until_ready(Duration::from_secs(300)).await?;

    let on_gap = var("GAP_EVENT").map(OnGap::Emit).unwrap_or_default();
    let options = Options::default().on_gap(on_gap).request_timeout(timeout);
    let cluster = Cluster::with_options(&muster, options).await?;
    let (service, io) =
        SocketIo::builder().with_adapter::<MusterAdapter>(cluster.clone()).ack_timeout(timeout).build_svc();
    let on_connect = move |socket: Socket| {
        register(&socket, cluster.clone());
        std::future::ready(())
    };
    io.ns("/", on_connect.clone()).await?;
    io.dyn_ns("/team/{name}", on_connect)?;

    let listener = TcpListener::bind(var("HTTP").unwrap_or("127.0.0.1:8001".into())).await?;
    println!("http {}", listener.local_addr()?);
    let accept = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let _ = stream.set_nodelay(true);
                    let connection =
                        http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone());
                    tokio::spawn(connection.with_upgrades());
                }
                Err(error) => {
                    eprintln!("cannot accept a client: {error}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    };
    tokio::select! {
        () = accept => {}
        () = ticks(&io, muster.node().as_str(), tick) => {}
        stopped = stop_signal() => stopped?,
    }
    // Without a shutdown, the other servers would have to tell their clients of a gap.
    let _slow_clients = tokio::time::timeout(Duration::from_secs(5), io.close()).await;
    muster.graceful_shutdown(Duration::from_secs(20)).await?;
    Ok(())
}

async fn stop_signal() -> std::io::Result<()> {
    #[cfg(unix)]
    {
        use tokio::signal::unix::{SignalKind, signal};
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            _ = terminate.recv() => Ok(()),
            interrupted = tokio::signal::ctrl_c() => interrupted,
        }
    }
    #[cfg(not(unix))]
    tokio::signal::ctrl_c().await
}

async fn ticks(io: &Io, node: &str, interval: Duration) {
    for number in 0u64.. {
        if let Err(error) = io.emit("tick", &(node, number)).await {
            eprintln!("tick {number}: {error}");
        }
        tokio::time::sleep(interval).await;
    }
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
            let reply =
                result.map_or_else(|error| json!({ "error": error.to_string() }), |ok| json!({ "ok": ok }));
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
) -> Result<Value, Failure> {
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
