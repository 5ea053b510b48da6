use std::env;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, State};
use axum::routing::{any, get};
use axum::{Router, response::Response, serve::ListenerExt};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use muster_router::{BroadcastOptions, GapCause, Inbox, MemberId, Muster, Received};
use tokio::net::TcpListener;
use tokio::time::{Instant, interval_at, sleep_until, timeout};

type Error = Box<dyn std::error::Error + Send + Sync>;

const PING_INTERVAL: Duration = Duration::from_secs(15);

async fn serve(listener: TcpListener, muster: Muster) -> Result<(), Error> {
    muster.until_ready(Duration::from_secs(60)).await?;
    let app = Router::new()
        .route("/", get(async || "Connect a WebSocket to /rooms/NAME."))
        .route("/rooms/{room}", any(connect));
    // Nagle's algorithm would delay small messages by 40 ms.
    let listener = listener.tap_io(|tcp| drop(tcp.set_nodelay(true)));
    axum::serve(listener, app.with_state(muster)).await?;
    Ok(())
}

async fn connect(State(muster): State<Muster>, Path(room): Path<String>, upgrade: WebSocketUpgrade) -> Response {
    // The default buffer takes 128 KiB per client.
    upgrade.read_buffer_size(4096).on_upgrade(async move |socket| {
        if let Err(error) = chat(socket, &muster, &room).await {
            eprintln!("connection ended: {error}");
        }
    })
}
