//! A websocket server to copy: rooms over a TCP mesh, with probes, a graceful stop and gap handling.
//!
//! ```sh
//! NODE=a MESH=127.0.0.1:7001 HTTP=127.0.0.1:8001 cargo run --features tcp --example server
//! NODE=b MESH=127.0.0.1:7002 HTTP=127.0.0.1:8002 SEEDS=127.0.0.1:7001 cargo run --features tcp --example server
//! ```
//!
//! A client connects to `/rooms/NAME`, and each text that it sends goes to everyone in that room. `SECRET_FILE`
//! is required unless `MESH` is a loopback address. `MIN_NODES` delays serving until the cluster has that size.
//! After SIGTERM, the server fails `/serving` and accepts clients for another `STOP_DELAY_SECS` (5); Ctrl-C stops it
//! without that delay. A client that takes no message for `SEND_TIMEOUT_SECS` (10) is disconnected. Prometheus can scrape
//! `/metrics`.

use std::env::var;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Router, routing::get};
use muster_router::transport::tcp::{Secret, TcpTransport};
use muster_router::{Check, Muster, Received};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let sigterm = sigterm()?;

    let required = |name| var(name).map_err(|error| format!("{name}: {error}"));
    let mut mesh = TcpTransport::builder(required("NODE")?).listen(required("MESH")?).seeds(var("SEEDS"));
    if let Ok(file) = var("SECRET_FILE") {
        mesh = mesh.secret(Secret::from_file(file)?);
    }
    let number = |name, default: u16| {
        var(name).map_or(Ok(default), |text| text.trim().parse().map_err(|error| format!("{name}: {error}")))
    };
    let min_nodes = number("MIN_NODES", 1)?.into();
    let stop_delay = Duration::from_secs(number("STOP_DELAY_SECS", 5)?.into());
    let send_timeout = Duration::from_secs(number("SEND_TIMEOUT_SECS", 10)?.into());
    let muster = Muster::builder("rooms").transport(mesh.build()?).min_nodes(min_nodes).start().await?;

    // Open caches and histories here: `/started` waits only for those that are open.

    let stopping = watch::Sender::new(false);
    let (set_terminating, terminating) = watch::channel(false);
    let serving = async move |State((muster, _)): App| match *terminating.borrow() {
        true => (StatusCode::SERVICE_UNAVAILABLE, "the server is stopping\n").into_response(),
        false => probe(muster.health().serving),
    };
    let app = Router::new()
        .route("/rooms/{room}", get(move |app, room, upgrade| connect(app, room, upgrade, send_timeout)))
        .route("/live", get(async |State((muster, _)): App| probe(muster.health().live)))
        .route("/serving", get(serving))
        .route("/started", get(async |State((muster, _)): App| probe(muster.health().started)))
        .route(
            "/safe-to-restart",
            get(async |State((muster, _)): App| probe(muster.health().safe_to_restart)),
        )
        .route("/metrics", get(async |State((muster, _)): App| muster.prometheus_text()));
    // Load balancers send new clients until they have noticed the stop, so keep accepting them for a while.
    let terminated = async {
        sigterm.await;
        set_terminating.send_replace(true);
        tokio::time::sleep(stop_delay).await;
    };
    let listener = tokio::net::TcpListener::bind(required("HTTP")?).await?;
    tokio::select! {
        served = axum::serve(listener, app.with_state((muster.clone(), stopping.clone()))) => served?,
        () = terminated => {}
        _ = tokio::signal::ctrl_c() => {}
    }

    // The listener is closed. Disconnect the clients, which reconnect to other nodes, then hand over and stop.
    stopping.send_replace(true);
    let _slow_clients = timeout(Duration::from_secs(5), stopping.closed()).await;
    muster.graceful_shutdown(Duration::from_secs(20)).await?;
    Ok(())
}

/// The scope, and a flag that is set when the server stops.
type App = State<(Muster, watch::Sender<bool>)>;

/// Starts listening for SIGTERM, and returns a future that waits for it.
#[cfg(unix)]
fn sigterm() -> std::io::Result<impl Future<Output = ()>> {
    let mut signal = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    Ok(async move { signal.recv().await.unwrap_or_default() })
}

#[cfg(not(unix))]
fn sigterm() -> std::io::Result<impl Future<Output = ()>> {
    Ok(std::future::pending())
}

fn probe(check: Check) -> Response {
    let status = if check.ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, format!("{check}\n")).into_response()
}

async fn connect(
    State((muster, stopping)): App,
    Path(room): Path<String>,
    upgrade: WebSocketUpgrade,
    send_timeout: Duration,
) -> Response {
    let serving = muster.health().serving;
    if !serving.ok {
        return probe(serving);
    }
    let stopping = stopping.subscribe();
    upgrade.max_message_size(64 << 10).on_upgrade(async move |mut socket| {
        if let Err(error) = relay(&mut socket, &muster, &room, stopping, send_timeout).await {
            tracing::debug!(%error, "client disconnected");
        }
        let _gone = timeout(send_timeout, socket.send(Message::Close(None))).await;
    })
}

async fn relay(
    socket: &mut WebSocket,
    muster: &Muster,
    room: &str,
    mut stopping: watch::Receiver<bool>,
    send_timeout: Duration,
) -> Result<(), Failure> {
    // One inbox serves the connection, however many groups it joins.
    let mut inbox = muster.inbox();
    inbox.join(room).await?;
    socket.send(Message::text(json!({ "joined": room }).to_string())).await?;
    while !*stopping.borrow() {
        let event = tokio::select! {
            received = inbox.recv() => match received.ok_or("the inbox closed")? {
                Received::Message(message) => json!({ "text": String::from_utf8_lossy(message.payload()) }),
                // After a known gap, a client should reload `gap.group()` from your database. After a possible one,
                // it can first compare its last message with the room's.
                Received::Gap(gap) => json!({ "gap": { "known": gap.is_known(), "missed": gap.missed() } }),
            },
            incoming = socket.recv() => match incoming.transpose()? {
                Some(Message::Text(text)) => json!({ "sent": muster.broadcast(room, text).await?.id.seq }),
                Some(Message::Close(_)) | None => break,
                Some(_) => continue,
            },
            _ = stopping.changed() => break,
        };
        // Without a timeout, a client that has stopped reading would keep its socket and its mailbox for good.
        timeout(send_timeout, socket.send(Message::text(event.to_string()))).await??;
    }
    Ok(())
}
