//! A node's HTTP server: the page's static files and the websocket endpoint.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use axum::Router;
use axum::extract::State;
use axum::extract::ws::WebSocketUpgrade;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::cluster::{Cluster, Node, Phase};
use super::wire::MAX_FRAME;
use crate::support::auth::Auth;

const PAGE: &str = include_str!("page/chat.html");
const STYLE: &str = include_str!("page/chat.css");
const SCRIPT: &str = include_str!("page/chat.js");

/// The content security policy. It blocks foreign resources and inline scripts, but allows websockets to any
/// host so that the page can fail over to another node.
const CONTENT_SECURITY_POLICY: &str =
    "default-src 'self'; connect-src 'self' ws:; img-src data:; base-uri 'none'; form-action 'none'";

/// Starts the HTTP server for one incarnation of a node. Returns the channel on which it takes connections.
pub(crate) fn serve(address: SocketAddr, node: Arc<Node>, cluster: Weak<Cluster>) -> mpsc::Sender<TcpStream> {
    let (streams, connections) = mpsc::channel(1024);
    let mut phase = node.phase.subscribe();
    let app = Router::new()
        .route("/", get(async || page("text/html; charset=utf-8", PAGE)))
        .route("/chat.css", get(async || page("text/css; charset=utf-8", STYLE)))
        .route("/chat.js", get(async || page("text/javascript; charset=utf-8", SCRIPT)))
        .route("/ws", get(websocket));
    #[cfg(feature = "dashboard")]
    let app = {
        let access = muster_router::Access::unauthenticated();
        app.nest_service("/muster", muster_router::dashboard::router::<()>(&node.muster, access))
    };
    let app = Auth::Loopback.protect(app).with_state((node, cluster));
    let ended = async move {
        // An error means that the node was dropped, which also stops the server.
        let _end = phase.wait_for(|phase| matches!(phase, Phase::Closed | Phase::Crashed)).await;
    };
    super::spawn(async move {
        let _never_fails =
            axum::serve(ChannelListener { connections, address }, app).with_graceful_shutdown(ended).await;
    });
    streams
}

fn page(kind: &'static str, body: &'static str) -> impl IntoResponse {
    // Disable keep-alive, so that a browser holds no idle connection to a node that stops.
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONNECTION, "close"),
    ];
    (headers, body)
}

async fn websocket(
    State((node, cluster)): State<(Arc<Node>, Weak<Cluster>)>,
    headers: HeaderMap,
    upgrade: WebSocketUpgrade,
) -> Response {
    if !same_host(&headers) {
        // Otherwise any website that the user visits could connect and stop nodes.
        return (StatusCode::FORBIDDEN, "the Origin header does not match the host\n").into_response();
    }
    upgrade
        .read_buffer_size(4 << 10)
        .max_message_size(MAX_FRAME)
        .max_frame_size(MAX_FRAME)
        .on_upgrade(move |socket| super::session::run(socket, node, cluster))
}

/// Returns `true` if `Origin` names the same host as `Host`, ignoring ports. A request without `Origin` is
/// not from a browser, and is allowed.
fn same_host(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).map(|value: &header::HeaderValue| value.to_str().unwrap_or_default());
    let name = |address: &str| address.rsplit_once(':').map_or(address, |(name, _)| name).to_owned();
    match (text(header::ORIGIN), text(header::HOST)) {
        (None, _) => true,
        (Some(origin), Some(host)) => {
            origin.split_once("://").is_some_and(|(_, origin)| name(origin) == name(host))
        }
        (Some(_), None) => false,
    }
}

/// An axum listener fed by the cluster's accept loop, which owns the port across restarts.
struct ChannelListener {
    connections: mpsc::Receiver<TcpStream>,
    address: SocketAddr,
}

impl axum::serve::Listener for ChannelListener {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        match self.connections.recv().await {
            Some(stream) => {
                // Disable Nagle's algorithm, which would delay small frames.
                let _best_effort = stream.set_nodelay(true);
                let peer = stream.peer_addr().unwrap_or(self.address);
                (stream, peer)
            }
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}
