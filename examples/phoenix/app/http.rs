//! The HTTP routes, and the websocket's handshake.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use muster_router::Check;
use serde_json::json;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;

use super::authorization::Caller;
use super::node::{Node, UNAVAILABLE};
use super::post::{self, Audience};
use super::socket;
use super::wire::MAX_FRAME_LEN;
use super::wire::handshake::{self, Offer, SUBPROTOCOL};

pub(super) type App = State<Arc<Node>>;

/// Returns all routes. They do not check the origin of web pages.
pub(crate) fn router(node: Arc<Node>) -> Router {
    let socket = Router::new().route("/websocket", get(connect)).route("/longpoll", any(refuse_long_polling));
    Router::new()
        .nest("/socket", socket.clone().merge(post::routes(Audience::Phoenix)))
        .nest("/realtime/v1", socket.merge(post::routes(Audience::Supabase)))
        .merge(post::routes(Audience::Both))
        .route("/started", get(async |node: App| require(node.muster.health().started)))
        .layer(DefaultBodyLimit::max(MAX_FRAME_LEN))
        .with_state(node)
}

async fn connect(State(node): App, mut request: Request) -> Result<Response, Refusal> {
    let mut response = create_response_with_body(&request, Body::empty).map_err(Refusal::invalid)?;
    let vsn = query(request.uri(), "vsn");
    let serializer = handshake::serializer(vsn.as_deref()).map_err(Refusal::invalid)?;
    let offered = request.headers().get_all(header::SEC_WEBSOCKET_PROTOCOL);
    let offer = Offer::parse(offered.iter().map(HeaderValue::as_bytes)).map_err(Refusal::invalid)?;
    require(node.muster.health().serving)?;
    if offer.has_phoenix {
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(SUBPROTOCOL));
    }

    let upgrade = hyper::upgrade::on(&mut request);
    let (parts, _) = request.into_parts();
    let caller = caller(parts.uri, parts.headers, offer.token);
    tokio::spawn(async move {
        // The upgrade fails if the client has disconnected.
        if let Ok(connection) = upgrade.await {
            socket::serve(connection, node, caller, serializer).await;
        }
    });
    Ok(response)
}

async fn refuse_long_polling() -> Refusal {
    Refusal::new(
        StatusCode::NOT_FOUND,
        "this server has no long polling; remove the option longPollFallbackMs",
    )
}

/// Describes a request for the policy. `auth_token` is the token from a websocket's subprotocols.
pub(super) fn caller(uri: Uri, headers: HeaderMap, auth_token: Option<String>) -> Caller {
    let token = auth_token
        .or_else(|| bearer_token(&headers))
        .or_else(|| query(&uri, "token"))
        .or_else(|| query(&uri, "apikey"));
    Caller { uri, headers, token }
}

fn bearer_token(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") { Some(token.trim().to_owned()) } else { None }
}

/// Returns a decoded parameter of the query.
pub(super) fn query(uri: &Uri, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(uri.query()?.as_bytes());
    pairs.find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

/// Turns a failed health check into the response 503, without the reasons, which can name nodes.
pub(super) fn require(check: Check) -> Result<(), Refusal> {
    if check.ok { Ok(()) } else { Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, UNAVAILABLE)) }
}

/// An error response, in the form that Supabase's clients read.
pub(super) struct Refusal {
    status: StatusCode,
    pub(super) reason: String,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, reason: impl ToString) -> Self {
        Self { status, reason: reason.to_string() }
    }

    pub(super) fn invalid(reason: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason)
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.status, json!({ "error": self.reason }).to_string()).into_response()
    }
}
