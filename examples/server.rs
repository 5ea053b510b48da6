//! A websocket server to copy: rooms over a TCP mesh, with probes, a graceful stop and a JSON format of its own.
//!
//! ```sh
//! NODE=a MESH=127.0.0.1:7001 HTTP=127.0.0.1:8001 cargo run --features tcp --example server
//! NODE=b MESH=127.0.0.1:7002 HTTP=127.0.0.1:8002 SEEDS=127.0.0.1:7001 cargo run --features tcp --example server
//! ```
//!
//! A client connects to `/rooms/NAME`, and each text that it sends is broadcast to everyone in that room. `/history/NAME`
//! stores its own texts in the history `rooms`, and gives them one order. Within an hour, a client resumes there on any
//! node with `?after=POSITION`. A client receives these JSON objects:
//!
//! | event | meaning |
//! |---|---|
//! | `{"joined":"lobby"}` | The client receives the room from here on. |
//! | `{"text":"hello"}` | A text, which may be the client's own. |
//! | `{"base64":"/wBh"}` | In place of `text`: a payload that is not UTF-8, as from the HTTP API. |
//! | `{"sent":3}` | The client's oldest unconfirmed text was sent or stored. The number is no position. |
//! | `{"gap":{"known":true,"missed":2}}` | Broadcasts are missing, or may be if `known` is false. |
//! | `{"reset":"trimmed"}` | Only on `/history`: the history continues elsewhere. The cause is `trimmed` or `lost`. |
//! | `{"removed":true}` | The application has removed the client, and the connection closes. |
//! | `{"error":"..."}` | A binary message was dropped. Or `after` is no position of this room, and the connection closes. |
//!
//! On `/history`, `joined`, `reset` and each stored `text` or `base64` also have a `position`. Resume from the last one
//! received. A text that the heal of a split has appended again has its earlier position in `former`. A text that was not
//! confirmed before a disconnect may have been stored, so sending it again can store it twice.
//!
//! With `TOKEN_SECRET_FILE`, a client needs a signed token, and also joins its user's group, such as `user:7`, through
//! which a broadcast or a removal finds it. Without it, the server stays on loopback and believes `?user=7`; see
//! `support/auth.rs`. A room whose name begins with `user:` gets status 403.
//!
//! With the feature `http-api` and `API_TOKEN_FILE`, which has one token on each line, other processes can publish
//! under `/api`; see `muster_router::guide::publishing`.
//!
//! `support/server.rs` has the variables for the mesh, the stop, the limits and the metrics.
//!
//! Copy it with the files of `support/` that it includes, and enable the features `tcp` and `websocket`.

mod support {
    pub(crate) mod admin;
    pub(crate) mod auth;
    pub(crate) mod capacity;
    pub(crate) mod connections;
    pub(crate) mod environment;
    pub(crate) mod mesh;
    pub(crate) mod not_found;
    pub(crate) mod server;
    pub(crate) mod signal;
    pub(crate) mod write_timeout;
}

use std::borrow::Cow;
use std::process::ExitCode;

use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Router, routing::any};
use base64::prelude::{BASE64_STANDARD, Engine};
use muster_router::BroadcastOptions;
use muster_router::history::{History, HistoryError, Position, Start};
#[cfg(feature = "http-api")]
use muster_router::http_api::HttpApi;
use muster_router::websocket::{Client, ClientError, ClientHandle, Event, Frame, Incoming};
use muster_router::websocket::{SocketOptions, Sockets, Upgrade};
use serde_json::json;
use support::auth::Caller;
use support::environment::{self, Failure};
use support::server::{self, Node};

/// The beginning of each user's group.
const USER_PREFIX: &str = "user:";

#[tokio::main]
async fn main() -> ExitCode {
    environment::exit_code(server::run("rooms", SocketOptions::default().encoder(encode), routes).await)
}

#[derive(Clone)]
struct App {
    sockets: Sockets,
    history: History,
}

async fn routes(node: &Node) -> Result<Router, Failure> {
    // Open caches and histories here: `/started` waits only for those that are open.
    let history = node.muster.history("rooms").await?;
    let routes = Router::new()
        .route("/rooms/{room}", any(connect_to_room))
        .route("/history/{room}", any(connect_to_history));
    #[cfg(feature = "http-api")]
    let routes = match node.api_access.clone() {
        Some(access) => {
            routes.nest("/api", HttpApi::new(&node.muster, access).history(history.clone()).router())
        }
        None => routes,
    };
    Ok(routes.with_state(App { sockets: node.sockets.clone(), history }))
}

async fn connect_to_room(
    State(app): State<App>,
    Path(room): Path<String>,
    RawQuery(query): RawQuery,
    caller: Caller,
    upgrade: Upgrade,
) -> Response {
    let user_group = match authorize(&caller, &room, query.as_deref()) {
        Ok(group) => group,
        Err(reason) => return (StatusCode::FORBIDDEN, reason).into_response(),
    };
    app.sockets.accept(upgrade, async move |client| {
        let groups = user_group.as_deref().into_iter().chain([room.as_str()]);
        client.join_and_greet(groups, json!({ "joined": room }).to_string()).await?;
        relay(client, &room, Destination::Broadcast).await
    })
}

async fn connect_to_history(
    State(App { sockets, history }): State<App>,
    Path(room): Path<String>,
    RawQuery(query): RawQuery,
    caller: Caller,
    upgrade: Upgrade,
) -> Response {
    let user_group = match authorize(&caller, &room, query.as_deref()) {
        Ok(group) => group,
        Err(reason) => return (StatusCode::FORBIDDEN, reason).into_response(),
    };
    let after = parameter(query.as_deref(), "after").map(|position| position.parse()).transpose();
    sockets.accept(upgrade, async move |client| {
        // An event and not a status, which a browser would hide from its page.
        let start = match after {
            Ok(position) => position.map_or(Start::Now, Start::After),
            Err(error) => return Ok(client.send(error_event(error)).await?),
        };
        if let Some(group) = user_group {
            client.set_user(&group);
            client.join(group).await?;
        }
        match client.follow(&history, &room, start).await {
            Ok(()) => relay(client, &room, Destination::History(history)).await,
            Err(ClientError::History(HistoryError::ForeignPosition { .. })) => {
                Ok(client.send(error_event("the position belongs to another group")).await?)
            }
            Err(error) if error.is_retryable() => Err(error.into()),
            Err(error) => {
                tracing::debug!(%error, "cannot follow a room");
                Ok(client.send(error_event("cannot follow this room")).await?)
            }
        }
    })
}

/// Returns the group of the caller's user if there is one, or the reason why the caller may not enter the room.
// AUTHORIZATION: here, every user may enter every room. Check that this one may.
fn authorize(caller: &Caller, room: &str, query: Option<&str>) -> Result<Option<String>, &'static str> {
    if room.starts_with(USER_PREFIX) {
        return Err("a room's name may not begin with `user:`\n");
    }
    let claimed = parameter(query, "user");
    if claimed.as_deref().is_some_and(|user| !caller.may_act_as(user)) {
        return Err("the token is for another user\n");
    }
    Ok(caller.user().or(claimed.as_deref()).map(|user| format!("{USER_PREFIX}{user}")))
}

fn parameter<'a>(query: Option<&'a str>, name: &str) -> Option<Cow<'a, str>> {
    let mut parameters = form_urlencoded::parse(query?.as_bytes());
    parameters.find(|(key, _)| key == name).map(|(_, value)| value)
}

/// Where a client's texts go.
enum Destination {
    Broadcast,
    History(History),
}

impl Destination {
    /// Sends the client's text number `count`, and returns the number that confirms it.
    async fn send(
        &self,
        client: &ClientHandle,
        room: &str,
        text: String,
        count: u64,
    ) -> Result<u64, ClientError> {
        match self {
            Self::Broadcast => {
                let receipt = client.broadcast_with(room, text, BroadcastOptions::default()).await?;
                Ok(receipt.id.seq)
            }
            // Not the position: a client that resumed from it would skip the earlier texts that are still on their way.
            Self::History(history) => client.publish(history, room, text).await.map(|()| count),
        }
    }
}

/// Sends the client's texts one by one, until it leaves, it is removed or the server stops.
async fn relay(mut client: Client, room: &str, destination: Destination) -> Result<(), Failure> {
    let mut count = 0;
    while let Some(Incoming::Message(frame)) = client.recv().await {
        let reply = match frame {
            Frame::Text(text) => {
                count += 1;
                match destination.send(&client, room, text, count).await {
                    Ok(number) => format!(r#"{{"sent":{number}}}"#),
                    Err(ClientError::Removed { .. }) => break,
                    Err(error) => return Err(error.into()),
                }
            }
            Frame::Binary(_) => error_event("a binary message was dropped; send text"),
        };
        // A client may send its last texts and disconnect at once, so go on with those.
        let _gone = client.send(reply).await;
    }
    Ok(())
}

fn error_event(error: impl ToString) -> String {
    json!({ "error": error.to_string() }).to_string()
}

/// The frequent event, which borrows its text instead of building a `Value`.
#[derive(serde::Serialize)]
struct Text<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
    /// In place of `text`, for a payload that is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<Position>,
    /// The text's earlier position, if the heal of a split has appended it again.
    #[serde(skip_serializing_if = "Option::is_none")]
    former: Option<Position>,
}

fn text_event(payload: &[u8], position: Option<Position>, former: Option<Position>) -> Option<Frame> {
    let text = str::from_utf8(payload).ok();
    let base64 = text.is_none().then(|| BASE64_STANDARD.encode(payload));
    serde_json::to_string(&Text { text, base64, position, former }).ok().map(Frame::Text)
}

/// Turns an event into this server's JSON. A node does so once for each text, however many clients receive it.
fn encode(event: Event<'_>) -> Option<Frame> {
    let object = match event {
        Event::Message(message) => return text_event(message.payload(), None, None),
        Event::HistoryMessage { message, .. } => {
            return text_event(message.payload(), Some(message.position()), message.former_position());
        }
        // After a known gap, a client should reload the room from your database. After a possible one, it can first
        // compare its last message with the room's.
        Event::Gap { missed, .. } => json!({ "gap": { "known": missed > 0, "missed": missed } }),
        Event::Following { group, position, .. } => {
            json!({ "joined": String::from_utf8_lossy(group.as_bytes()), "position": position })
        }
        Event::Reset { reset, .. } => {
            json!({ "reset": reset.cause().to_string(), "position": reset.position() })
        }
        Event::Removed { .. } => json!({ "removed": true }),
        // This format has no heartbeat. The layer still sends pings.
        _ => return None,
    };
    Some(object.to_string().into())
}
