//! The HTTP routes: the websocket, Supabase's two broadcast calls and a probe.

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Path, Request, State, WebSocketUpgrade};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use muster_router::Check;
use serde::Deserialize;
use serde_json::{json, value::RawValue};

use crate::frame::{Broadcast, MAX_FRAME_LEN, Payload, Persist, REALTIME};
use crate::node::{self, Caller, Node};
use crate::socket;

type App = State<Arc<Node>>;
type Refusal = (StatusCode, String);

pub(crate) fn router(node: Arc<Node>) -> Router {
    let api = Router::new()
        .route("/api/broadcast", post(post_batch))
        .route("/api/broadcast/{topic}/events/{event}", post(post_one));
    Router::new()
        .route("/socket/websocket", get(connect))
        .nest("/realtime/v1", api.clone().route("/websocket", get(connect)))
        .merge(api)
        .route("/started", get(async |node: App| require(node.muster.health().started)))
        .layer(DefaultBodyLimit::max(MAX_FRAME_LEN))
        .layer(middleware::from_fn_with_state(node.clone(), check_origin))
        .with_state(node)
}

/// Refuses web pages of other origins, which could otherwise reach a server on loopback, and gives the allowed ones CORS.
async fn check_origin(node: App, request: Request, next: Next) -> Response {
    let Some(origin) = request.headers().get(header::ORIGIN).cloned() else { return next.run(request).await };
    let is_local = |uri: Uri| matches!(uri.host(), Some("localhost" | "127.0.0.1" | "[::1]"));
    if !Uri::try_from(origin.as_bytes()).is_ok_and(is_local) && !node.origins.iter().any(|it| origin == *it) {
        return refusal(StatusCode::FORBIDDEN, "this origin is not in ORIGINS").into_response();
    }
    let asked = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    let mut response =
        if request.method() == Method::OPTIONS { ().into_response() } else { next.run(request).await };
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(header::VARY, HeaderValue::from(header::ORIGIN));
    headers.extend(asked.map(|asked| (header::ACCESS_CONTROL_ALLOW_HEADERS, asked)));
    response
}

async fn connect(
    State(node): App,
    uri: Uri,
    headers: HeaderMap,
    ws: WebSocketUpgrade,
) -> Result<Response, Refusal> {
    if query(&uri, "vsn") != Some("2.0.0") {
        return Err(invalid("this server speaks only serializer 2.0.0; connect with vsn=2.0.0"));
    }
    require(node.muster.health().serving)?;
    let ws = ws.max_message_size(MAX_FRAME_LEN).max_frame_size(MAX_FRAME_LEN).read_buffer_size(8 << 10);
    Ok(ws.on_upgrade(move |ws| socket::serve(ws, node, Caller { uri, headers })))
}

/// The call of `channel.send` without a socket.
async fn post_batch(node: App, uri: Uri, headers: HeaderMap, body: Bytes) -> Result<StatusCode, Refusal> {
    #[derive(Deserialize)]
    struct Batch {
        messages: Vec<Item>,
    }
    #[derive(Deserialize)]
    struct Item {
        topic: String,
        event: String,
        payload: Option<Box<RawValue>>,
        #[serde(default)]
        private: bool,
        persist: Option<Persist>,
    }
    let Batch { messages } = serde_json::from_slice(&body).map_err(invalid)?;
    let batch = messages.into_iter().map(|Item { topic, event, payload, private, persist }| {
        let payload = Payload::Json(payload.as_deref().map_or("{}", RawValue::get).into());
        (Broadcast { topic: format!("{REALTIME}{topic}"), event, payload }, private, persist)
    });
    publish(&node, Caller { uri, headers }, batch.collect()).await
}

/// The call of `channel.httpSend`.
async fn post_one(
    node: App,
    Path((topic, event)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Result<StatusCode, Refusal> {
    let is_json = headers.get(header::CONTENT_TYPE).is_none_or(|kind| kind != "application/octet-stream");
    let payload = Payload::new(&body, is_json).map_err(invalid)?;
    let persist = match query(&uri, "persist%5Bttl%5D").or(query(&uri, "persist[ttl]")) {
        Some(ttl) => {
            Persist::For { ttl: Some(ttl.parse().map_err(|error| invalid(format!("ttl: {error}")))?) }
        }
        None => Persist::Flag(query(&uri, "persist") == Some("true")),
    };
    let private = query(&uri, "private") == Some("true");
    let broadcast = Broadcast { topic: format!("{REALTIME}{topic}"), event, payload };
    publish(&node, Caller { uri, headers }, vec![(broadcast, private, Some(persist))]).await
}

/// Checks all broadcasts, and then sends them in order. Each comes with its `private` and `persist`.
async fn publish(
    node: &Node,
    caller: Caller,
    batch: Vec<(Broadcast, bool, Option<Persist>)>,
) -> Result<StatusCode, Refusal> {
    require(node.muster.health().serving)?;
    for (broadcast, private, persist) in &batch {
        broadcast.encode(None).and(node::ttl_secs(*persist, *private)).map_err(invalid)?;
        let allowed = node.authorize(&caller, None, &broadcast.topic, *private).await;
        allowed.map_err(|error| refusal(StatusCode::FORBIDDEN, error))?;
    }
    for (sent, (broadcast, private, persist)) in batch.into_iter().enumerate() {
        let failed =
            |error| refusal(StatusCode::SERVICE_UNAVAILABLE, format!("after {sent} broadcasts: {error}"));
        node.publish(broadcast, private, persist, None, true).await.map_err(failed)?;
    }
    Ok(StatusCode::ACCEPTED)
}

/// Returns a parameter of the query, without percent-decoding.
fn query<'a>(uri: &'a Uri, name: &str) -> Option<&'a str> {
    uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

fn require(check: Check) -> Result<(), Refusal> {
    if check.ok { Ok(()) } else { Err(refusal(StatusCode::SERVICE_UNAVAILABLE, check)) }
}

fn invalid(error: impl ToString) -> Refusal {
    refusal(StatusCode::BAD_REQUEST, error)
}

fn refusal(status: StatusCode, error: impl ToString) -> Refusal {
    (status, json!({ "error": error.to_string() }).to_string())
}
