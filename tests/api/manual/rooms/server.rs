use std::env;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, State};
use axum::{Router, response::Response, routing::get};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use muster_router::{BroadcastOptions, Inbox, MemberId, Muster, Received};
use tokio::net::TcpListener;

type Error = Box<dyn std::error::Error + Send + Sync>;

async fn serve(listener: TcpListener, muster: Muster) -> Result<(), Error> {
    let app = Router::new()
        .route("/", get(async || "Connect a WebSocket to /rooms/NAME."))
        .route("/rooms/{room}", get(connect));
    axum::serve(listener, app.with_state(muster)).await?;
    Ok(())
}

async fn connect(State(muster): State<Muster>, Path(room): Path<String>, upgrade: WebSocketUpgrade) -> Response {
    upgrade.on_upgrade(async move |socket| {
        if let Err(error) = chat(socket, &muster, &room).await {
            eprintln!("connection ended: {error}");
        }
    })
}
