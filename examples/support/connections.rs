//! Serves HTTP within a limit of connections, and always leaves a probe a way in.
//!
//! When a new connection arrives at the limit, the one that has been idle for longest is *evicted*: it is closed. A
//! connection counts as idle unless a route has [protected](protect) it, so also in the middle of a request's head.
//! A few connections can never be protected, so one can always be evicted.

use std::future::poll_fn;
use std::io::{IoSlice, Result};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router, middleware::Next, serve::Listener as _};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::capacity::Capacity;
use super::write_timeout::{Connection, Listener};

/// No connection is evicted sooner, so that it has time to send a request. A probe waits about this long for each
/// round of idle connections that is ahead of it in the listener's backlog.
const MIN_IDLE: Duration = Duration::from_millis(50);

/// The connections of one listener.
pub(crate) struct Connections {
    /// One permit for each further connection.
    descriptors: Arc<Semaphore>,
    /// One permit for each further protected connection.
    protections: Arc<Semaphore>,
    /// Has a permit while a new connection waits for a descriptor. The idle connections queue for it. Closed by a stop.
    evictions: Semaphore,
    /// Each connection has a receiver until it ends or becomes a websocket.
    running: watch::Sender<()>,
}

impl Connections {
    pub(crate) fn new(capacity: &Capacity) -> Arc<Self> {
        Arc::new(Self {
            // The last descriptor is for the connection that waits for an eviction.
            descriptors: Arc::new(Semaphore::new(capacity.connections - 1)),
            protections: Arc::new(Semaphore::new(capacity.protected)),
            evictions: Semaphore::new(0),
            running: watch::Sender::new(()),
        })
    }

    /// Accepts connections until the future is dropped.
    pub(crate) async fn serve(self: &Arc<Self>, mut listener: Listener, routes: Router) {
        loop {
            let (connection, _) = listener.accept().await;
            let Some(descriptor) = self.take_descriptor().await else { return };
            let slot = Slot { connections: self.clone(), usage: Mutex::default(), _descriptor: descriptor };
            let stream = Stream { connection, slot: Arc::new(slot), is_write_blocked: false };
            tokio::spawn(serve_connection(stream, routes.clone(), self.running.subscribe()));
        }
    }

    /// Closes the idle connections, and waits up to `timeout` until the running requests have been answered.
    pub(crate) async fn stop(&self, timeout: Duration) {
        self.evictions.close();
        let _slow_requests = tokio::time::timeout(timeout, self.running.closed()).await;
    }

    async fn take_descriptor(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(descriptor) = self.descriptors.clone().try_acquire_owned() {
            return Some(descriptor);
        }
        self.evictions.add_permits(1);
        let descriptor = self.descriptors.clone().acquire_owned().await;
        // A connection may have ended by itself instead.
        self.evictions.forget_permits(1);
        descriptor.ok()
    }

    /// Completes when a connection that is idle from now on must close.
    async fn until_evicted(&self) {
        tokio::time::sleep(MIN_IDLE).await;
        if let Ok(eviction) = self.evictions.acquire().await {
            eviction.forget();
        }
    }
}

/// One connection's share of the limits. The stream holds it, so it lasts as long as a websocket does.
pub(crate) struct Slot {
    connections: Arc<Connections>,
    usage: Mutex<Usage>,
    _descriptor: OwnedSemaphorePermit,
}

#[derive(Default)]
struct Usage {
    /// True while [`protect`] runs.
    is_handling: bool,
    /// True while a part of a response waits for the socket.
    is_write_blocked: bool,
    protection: Option<OwnedSemaphorePermit>,
}

async fn serve_connection(stream: Stream, routes: Router, _running: watch::Receiver<()>) {
    let slot = stream.slot.clone();
    let routes = TowerToHyperService::new(routes);
    let service = service_fn(|mut request: Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(slot.clone());
        routes.call(request)
    });
    let serving = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    let mut serving = pin!(serving.with_upgrades());
    let mut evicted = pin!(slot.connections.until_evicted());
    poll_fn(|context| {
        // First, so that a request that has arrived is served. After an upgrade, the protection stays with the stream.
        if serving.as_mut().poll(context).is_ready() {
            return Poll::Ready(());
        }
        let mut usage = slot.usage.lock();
        let is_protected = usage.protection.is_some();
        if usage.is_handling || is_protected {
            // This leaves the queue for evictions.
            evicted.set(slot.connections.until_evicted());
        }
        if usage.is_handling || (is_protected && usage.is_write_blocked) {
            return Poll::Pending;
        }
        usage.protection = None;
        drop(usage);
        evicted.as_mut().poll(context)
    })
    .await;
}

/// A middleware that keeps the request's connection open until the response has been written, or the websocket ends.
///
/// While no further connection can be protected, the request waits. It gets status 503 if it is evicted meanwhile.
pub(crate) async fn protect(Extension(slot): Extension<Arc<Slot>>, request: Request, next: Next) -> Response {
    slot.usage.lock().is_handling = true;
    let has_protection = acquire_protection(&slot).await;
    let mut response = if has_protection { next.run(request).await } else { refusal() };
    slot.usage.lock().is_handling = false;
    // A busy keep-alive connection is never idle for long enough to be evicted, so it ends after this response.
    let evictions = &slot.connections.evictions;
    let is_wanted = evictions.available_permits() > 0 || evictions.is_closed();
    if (is_wanted || !has_protection) && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

async fn acquire_protection(slot: &Slot) -> bool {
    // A pipelined request takes over the protection of the previous one.
    if slot.usage.lock().protection.is_some() {
        return true;
    }
    let protection = tokio::select! {
        biased;
        protection = slot.connections.protections.clone().acquire_owned() => protection.ok(),
        () = slot.connections.until_evicted() => return false,
    };
    slot.usage.lock().protection = protection;
    true
}

/// The body has the form of the HTTP API's errors.
fn refusal() -> Response {
    let body = json!({ "error": "unavailable", "cause": "the server is full", "may_have_applied": false });
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::RETRY_AFTER, "1")];
    (StatusCode::SERVICE_UNAVAILABLE, headers, format!("{body}\n")).into_response()
}

/// A connection that holds its slot, and notes there whether its last write was blocked.
struct Stream {
    connection: Connection,
    slot: Arc<Slot>,
    /// A copy of the slot's flag, so that most writes need not lock the slot.
    is_write_blocked: bool,
}

impl Stream {
    fn note_write(&mut self, is_blocked: bool) {
        if self.is_write_blocked != is_blocked {
            self.is_write_blocked = is_blocked;
            self.slot.usage.lock().is_write_blocked = is_blocked;
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.connection).poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<Result<usize>> {
        let written = Pin::new(&mut self.connection).poll_write(cx, buf);
        self.note_write(written.is_pending());
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        let written = Pin::new(&mut self.connection).poll_write_vectored(cx, bufs);
        self.note_write(written.is_pending());
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}
