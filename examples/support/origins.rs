//! Decides which web pages may use an example server.
//!
//! A browser lets any page post to any server and open a websocket to it, also on loopback. So the server refuses
//! requests from pages of other origins, and gives the allowed pages the CORS headers with which they can read responses.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};

/// The origins that are allowed in addition to the server's own and those on loopback.
pub(crate) struct Origins {
    listed: Vec<String>,
}

impl Origins {
    /// Parses the value of `ORIGINS`: origins such as `https://example.com`, separated by commas or whitespace.
    pub(crate) fn parse(list: &str) -> Self {
        let mut listed = Vec::new();
        for entry in list.split(|c: char| c == ',' || c.is_whitespace()).filter(|entry| !entry.is_empty()) {
            let origin = as_browsers_send(entry);
            let has_form = origin.split_once("://").is_some_and(|(_, host)| !host.contains(['/', '*']));
            if !has_form && origin != "null" {
                eprintln!(
                    "warning: ORIGINS has {entry:?}, which matches no page: expected scheme://host[:port]"
                );
            }
            listed.push(origin);
        }
        Self { listed }
    }

    /// Applies the rule to all routes that `router` has so far.
    pub(crate) fn protect<S: Clone + Send + Sync + 'static>(self, router: Router<S>) -> Router<S> {
        router.layer(middleware::from_fn_with_state(Arc::new(self), check))
    }

    fn lists(&self, origin: &HeaderValue) -> bool {
        self.listed.iter().any(|listed| origin == listed)
    }

    fn allows(&self, origin: &HeaderValue, headers: &HeaderMap) -> bool {
        let is_loopback = |uri: Uri| matches!(uri.host(), Some("localhost" | "127.0.0.1" | "[::1]"));
        // The page and this server are behind one proxy. Comparing with `Host` would also admit a page whose DNS name
        // has been pointed at this server, but browsers send this header only over HTTPS and to loopback names.
        let is_own = headers.get("sec-fetch-site").is_some_and(|site| site == "same-origin");
        is_own || self.lists(origin) || Uri::try_from(origin.as_bytes()).is_ok_and(is_loopback)
    }
}

/// Returns an origin in lower case, without quotes, a trailing slash or its scheme's default port.
fn as_browsers_send(entry: &str) -> String {
    let origin = entry.trim_matches(['"', '\'']).trim_end_matches('/').to_ascii_lowercase();
    let without_port = match origin.split_once("://") {
        Some(("http", _)) => origin.strip_suffix(":80"),
        Some(("https", _)) => origin.strip_suffix(":443"),
        _ => None,
    };
    without_port.unwrap_or(&origin).to_owned()
}

async fn check(State(origins): State<Arc<Origins>>, request: Request, next: Next) -> Response {
    let mut response = match request.headers().get(header::ORIGIN).cloned() {
        None => next.run(request).await,
        Some(origin) if origins.allows(&origin, request.headers()) => {
            serve_page(&origins, origin, request, next).await
        }
        Some(_) => (StatusCode::FORBIDDEN, r#"{"error":"this origin is not in ORIGINS"}"#).into_response(),
    };
    response.headers_mut().append(header::VARY, HeaderValue::from(header::ORIGIN));
    response
}

/// Answers an allowed page's preflight or request.
async fn serve_page(origins: &Origins, origin: HeaderValue, request: Request, next: Next) -> Response {
    let asked = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    let is_preflight = request.method() == Method::OPTIONS;
    let mut response = if is_preflight { ().into_response() } else { next.run(request).await };
    let headers = response.headers_mut();
    if let Some(asked) = asked {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, asked);
    }
    // Only a page that the operator has named may read the responses to requests with the user's cookies.
    if origins.lists(&origin) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    }
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    response
}
