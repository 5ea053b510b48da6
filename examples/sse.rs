//! Server-sent events from a history: publish by HTTP, and follow with an `EventSource` that resumes on any node.
//!
//! ```sh
//! cargo run --features tcp --example sse
//! curl -N 127.0.0.1:8001/rooms/lobby
//! curl -d hello 127.0.0.1:8001/rooms/lobby
//! ```
//!
//! It has no authorization, and listens on loopback by default. `muster_router::guide::clients` has the settings.

#[path = "support/serving.rs"]
mod serving;

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Router, body::Body, routing::get};
use futures_util::{StreamExt, stream};
use muster_router::history::{History, HistoryError, HistoryEvent, Position, Start};

#[tokio::main]
async fn main() -> Result<(), serving::Failure> {
    let (muster, listener) = serving::start("sse", "127.0.0.1:8001").await?;
    let history = muster.history("rooms").await?;
    muster.until_ready(Duration::from_secs(60)).await?;
    let node = muster.clone();
    let started = async move || match node.health().started {
        check if check.ok => (StatusCode::OK, check.to_string()),
        check => (StatusCode::SERVICE_UNAVAILABLE, check.to_string()),
    };
    // AUTHORIZATION: add your check as a layer of these routes.
    let app = Router::new().route("/rooms/{room}", get(follow).post(publish)).route("/started", get(started));
    tokio::select! {
        served = axum::serve(listener, app.with_state(history)) => served?,
        signal = serving::stop_signal() => signal?,
    }
    muster.graceful_shutdown(Duration::from_secs(20)).await?;
    Ok(())
}

/// Stores the body, and answers with its position. axum answers 400 unless the body is UTF-8.
async fn publish(
    history: State<History>,
    Path(room): Path<String>,
    headers: HeaderMap,
    text: String,
) -> Response {
    let published = match headers.get("idempotency-key") {
        Some(key) => history.publish_once(room, key, text).await,
        None => history.publish(room, text).await,
    };
    published.map_or_else(refusal, |position| position.to_string().into_response())
}

async fn follow(history: State<History>, Path(room): Path<String>, headers: HeaderMap) -> Response {
    let subscribe = async |start| history.subscribe(room.as_str(), start).await;
    let resumed = match headers.get("last-event-id").map(|id| String::from_utf8_lossy(id.as_bytes()).parse())
    {
        None => subscribe(Start::Now).await,
        Some(Ok(position)) => subscribe(Start::After(position)).await,
        Some(Err(error)) => Err(HistoryError::MalformedPosition(error)),
    };
    let (subscribed, name, data) = match resumed {
        Err(HistoryError::MalformedPosition(_) | HistoryError::ForeignPosition { .. }) => {
            (subscribe(Start::Now).await, "reset", "invalid")
        }
        resumed => (resumed, "subscribed", ""),
    };
    let headers = [(header::CONTENT_TYPE, "text/event-stream"), (header::CACHE_CONTROL, "no-store")];
    let subscription = match subscribed {
        Ok(subscription) => subscription,
        Err(error @ HistoryError::Name(_)) => return refusal(error),
        // An `EventSource` gives up after an error status, but reconnects after a stream that ends.
        Err(error) => return (headers, format!(": {:?}\n\n", error.to_string())).into_response(),
    };
    // The first event has the start position, so that a client can resume before it has received any message.
    let first = format!("retry: 1000\n{}", event(subscription.position(), name, data));
    let rest = stream::unfold(subscription, async |mut subscription| {
        let text = match tokio::time::timeout(Duration::from_secs(15), subscription.recv()).await {
            Ok(Some(HistoryEvent::Message(it))) => {
                event(it.position(), "message", &String::from_utf8_lossy(it.payload()))
            }
            Ok(Some(HistoryEvent::Reset(it))) => event(it.position(), "reset", &it.cause().to_string()),
            Ok(None) => return None,
            Err(_idle) => ": keep-alive\n\n".into(),
        };
        Some((text, subscription))
    });
    (headers, Body::from_stream(stream::iter([first]).chain(rest).map(Ok::<_, Infallible>))).into_response()
}

/// Formats one event, in which every line break becomes `\n`. axum's `Event` would double a `\r\n`, and omit empty
/// data, without which browsers drop the event.
fn event(id: Position, name: &str, data: &str) -> String {
    let data = data.replace("\r\n", "\n").replace(['\r', '\n'], "\ndata: ");
    format!("id: {id}\nevent: {name}\ndata: {data}\n\n")
}

fn refusal(error: HistoryError) -> Response {
    let status = match error {
        HistoryError::Name(_) | HistoryError::KeyLength { .. } => StatusCode::BAD_REQUEST,
        HistoryError::PayloadTooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, format!("{error}\n")).into_response()
}
