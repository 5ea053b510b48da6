//! A read-only status page for a cluster, as an [axum] router.
//!
//! The page shows each node's health and what it waits for, its share of the ring, its rates and drops, the
//! partitions of each cache, the routing of a group, and recent events. It needs no build step and loads nothing
//! from other hosts.
//!
//! The page shows the names of nodes and caches, so it takes an [`Access`]. With [`Access::tokens`], a browser asks for
//! a user name, which is ignored, and for a password, which is a token. A program sends `Authorization: Bearer TOKEN`.
//! Behind your own authentication, pass [`Access::unauthenticated`].
//!
//! # Examples
//! ```
//! # use muster_router::{Access, Muster, transport::memory::Network};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
//! # let token = "0123456789abcdef";
//! // Unlike `nest`, `nest_service` also matches the path with a trailing slash.
//! let page: axum::Router = muster_router::dashboard::router(&muster, Access::tokens([token])?);
//! let app: axum::Router = axum::Router::new().nest_service("/muster", page);
//! # Ok(())
//! # }
//! ```
//!
//! # Cost
//! An open page refreshes once a second. A refresh sends one small request to each peer, and all open pages on a
//! node share it. Its cost grows with the nodes and the cache partitions, never with the groups.
//!
//! To see the page, run `cargo run --features dashboard --example chat` and open `/muster` on any node.

#[cfg(feature = "cache")]
mod caches;
pub(crate) mod log;
mod snapshot;

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use tokio::time::Instant;

use crate::access::Access;
use crate::driver::Driver;
use crate::error::CountError;
use crate::muster::Muster;
use crate::telemetry::explain::explain;
use crate::types::Group;

/// The age up to which a snapshot is reused.
const SNAPSHOT_TTL: Duration = Duration::from_millis(500);
const STOPPED: &str = "the scope has stopped";
const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                                       img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'self'";

/// Returns a router that serves the status page of `muster`'s cluster at `/`. A request that `access` does not admit
/// gets status 401.
///
/// The page loads its assets and data from its own path with a query, so it works under any prefix. Each
/// request repeats the page's own query, such as the `?token=` that your middleware checks. The router
/// does not keep the scope running; once the scope has stopped, requests for data fail with status 503.
pub fn router<S: Clone + Send + Sync + 'static>(muster: &Muster, access: Access) -> Router<S> {
    let page = Arc::new(Page { driver: Arc::downgrade(muster.driver()), access, latest: Default::default() });
    Router::new().route("/", get(move |uri: Uri, headers: HeaderMap| page.respond(uri, headers)))
}

struct Page {
    driver: Weak<Driver>,
    access: Access,
    /// The latest snapshot as JSON. Locked during a refresh, so that concurrent requests share one.
    latest: tokio::sync::Mutex<Option<(Instant, Bytes)>>,
}

impl Page {
    /// Serves one request. A query parameter that starts with `muster-` selects an asset or data; without one, the
    /// response is the page itself.
    async fn respond(self: Arc<Self>, uri: Uri, headers: HeaderMap) -> Response {
        if !self.access.admits_browser(&headers) {
            let challenge = [(header::WWW_AUTHENTICATE, r#"Basic realm="muster""#)];
            let refusal = response(StatusCode::UNAUTHORIZED, TEXT, "enter a token as the password");
            return (challenge, refusal).into_response();
        }
        let query = uri.query().unwrap_or_default();
        let mut parameters = form_urlencoded::parse(query.as_bytes()).into_owned();
        let Some((name, value)) = parameters.find(|(name, _)| name.starts_with("muster-")) else {
            return response(StatusCode::OK, "text/html; charset=utf-8", html(query));
        };
        let driver = self.driver.upgrade().filter(|driver| !driver.is_stopped());
        match (name.as_str(), driver) {
            ("muster-style", _) => {
                response(StatusCode::OK, "text/css; charset=utf-8", include_str!("page.css"))
            }
            ("muster-script", _) => {
                response(StatusCode::OK, "text/javascript; charset=utf-8", include_str!("page.js"))
            }
            ("muster-status", Some(driver)) => response(StatusCode::OK, JSON, self.snapshot(&driver).await),
            ("muster-group", Some(driver)) => match explain(&driver, Group::from(value)).await {
                Ok(explanation) => response(StatusCode::OK, TEXT, explanation.to_string()),
                Err(CountError::Name(error)) => response(StatusCode::BAD_REQUEST, TEXT, error.to_string()),
                Err(CountError::Stopped) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, STOPPED),
                Err(error @ CountError::NoPeer) => {
                    response(StatusCode::SERVICE_UNAVAILABLE, TEXT, error.to_string())
                }
            },
            (_, Some(_)) => response(StatusCode::NOT_FOUND, TEXT, "unknown query parameter"),
            (_, None) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, STOPPED),
        }
    }

    /// Returns the cluster's status as JSON, and asks the peers again only if the latest snapshot is too old.
    async fn snapshot(&self, driver: &Arc<Driver>) -> Bytes {
        let mut latest = self.latest.lock().await;
        if let Some((_, json)) = latest.as_ref().filter(|(taken, _)| taken.elapsed() < SNAPSHOT_TTL) {
            return json.clone();
        }
        let snapshot = snapshot::take(driver).await;
        let json = Bytes::from(serde_json::to_vec(&snapshot).unwrap_or_default());
        *latest = Some((Instant::now(), json.clone()));
        json
    }
}

/// Returns the page, with `query` in the addresses of its assets: it may carry the application's credentials.
fn html(query: &str) -> String {
    let prefix = if query.is_empty() { String::new() } else { format!("{query}&") };
    // The text goes into attributes in double quotes, where only these two characters are special.
    let escaped = prefix.replace('&', "&amp;").replace('"', "&quot;");
    include_str!("page.html").replace("{query}", &escaped)
}

fn response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (status, headers, body.into()).into_response()
}
