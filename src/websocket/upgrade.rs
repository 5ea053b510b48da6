//! [`Upgrade`], the axum extractor for the opening handshake (RFC 6455, section 4.2).

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tungstenite::handshake::derive_accept_key;

use super::origins::Origins;
use super::stream::Stream;

/// A page's script cannot set this header on a WebSocket, so it is as trustworthy as `Host`.
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// A request to open a WebSocket, as an argument of an axum handler. Pass it to
/// [`Sockets::accept`](super::Sockets::accept).
///
/// Any other request is rejected with a status of 400 or above and a text that names what is missing. The request must
/// use HTTP/1.1, and no compression is negotiated.
#[derive(Debug)]
pub struct Upgrade {
    headers: HeaderMap,
    accept_key: String,
    protocol: Option<HeaderValue>,
    upgraded: OnUpgrade,
}

impl Upgrade {
    /// Chooses the first of the `supported` subprotocols that the client has offered, and returns it.
    ///
    /// If there is none, the response names no subprotocol, and a browser that has offered some refuses the connection.
    pub fn choose_protocol<'a>(&mut self, supported: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
        let is_offered =
            |name: &&str| items(&self.headers, header::SEC_WEBSOCKET_PROTOCOL).any(|item| item == *name);
        let chosen = supported.into_iter().find(is_offered);
        self.protocol = chosen.and_then(|name| HeaderValue::from_str(name).ok());
        chosen
    }

    pub(super) fn is_allowed_by(&self, origins: &Origins) -> bool {
        let Some(origin) = self.headers.get(header::ORIGIN) else { return true };
        let hosts = items(&self.headers, header::HOST).chain(items(&self.headers, FORWARDED_HOST));
        origins.allows(&String::from_utf8_lossy(origin.as_bytes()), hosts)
    }

    /// Returns the response, and a future of the stream that completes once the response has been sent.
    pub(super) fn complete(self) -> (Response, impl Future<Output = Option<Stream>>) {
        let headers = [
            (header::CONNECTION, "upgrade"),
            (header::UPGRADE, "websocket"),
            (header::SEC_WEBSOCKET_ACCEPT, &self.accept_key),
        ];
        let mut response = (StatusCode::SWITCHING_PROTOCOLS, headers).into_response();
        if let Some(protocol) = self.protocol {
            response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
        }
        let upgraded = self.upgraded;
        let stream = async move {
            let upgraded = upgraded.await.ok()?;
            Some(Stream::Upgraded(TokioIo::new(upgraded)))
        };
        (response, stream)
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Upgrade {
    type Rejection = (StatusCode, &'static str);

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Self::Rejection> {
        let headers = &parts.headers;
        let has = |name, wanted| items(headers, name).any(|item| item.eq_ignore_ascii_case(wanted));
        if parts.method != Method::GET {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "a WebSocket needs the method GET\n"));
        }
        if !has(header::CONNECTION, "upgrade") || !has(header::UPGRADE, "websocket") {
            let text = "a WebSocket needs the headers `Connection: upgrade` and `Upgrade: websocket`; a proxy must \
                        be told to pass them on\n";
            return Err((StatusCode::BAD_REQUEST, text));
        }
        if !has(header::SEC_WEBSOCKET_VERSION, "13") {
            return Err((
                StatusCode::BAD_REQUEST,
                "a WebSocket needs the header `Sec-WebSocket-Version: 13`\n",
            ));
        }
        let Some(key) = headers.get(header::SEC_WEBSOCKET_KEY) else {
            return Err((StatusCode::BAD_REQUEST, "a WebSocket needs the header `Sec-WebSocket-Key`\n"));
        };
        let Some(upgraded) = parts.extensions.remove::<OnUpgrade>() else {
            return Err((StatusCode::UPGRADE_REQUIRED, "a WebSocket needs an HTTP/1.1 connection\n"));
        };
        Ok(Self {
            accept_key: derive_accept_key(key.as_bytes()),
            headers: headers.clone(),
            protocol: None,
            upgraded,
        })
    }
}

/// Returns the comma-separated items of all headers with this name.
fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}
