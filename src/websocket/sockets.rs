//! [`Sockets`], the handle of the WebSocket layer.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use axum::Router;
use axum::response::{IntoResponse, Response};
use tokio::io::{AsyncRead, AsyncWrite};

use super::admission::{Permit, Stage};
use super::encoder::Encoder;
use super::layer::Layer;
use super::state::Close;
use super::stream::{SharedStream, Stream};
use super::task::{self, Handler};
use super::{Client, Event, Frame, HandlerError, SocketOptions, StopTimeout, Upgrade, probes};
use crate::access::Access;
use crate::config::ConfigError;
use crate::muster::Muster;
use crate::runtime::coop;

/// The shortest time between two batches of a stop. It is also the longest time that a stop spends on each client, so a
/// server with few clients stops quickly.
const STOP_STEP: Duration = Duration::from_millis(100);
/// The fewest clients in a batch. They share the wake-ups and the frames between nodes that their leaving causes.
const MIN_STOP_BATCH: u32 = 8;

/// Serves the WebSocket clients of one node. See the [module documentation](super).
///
/// Create one at start-up, and clone it into axum's state. Like a clone of the [`Muster`], it keeps the scope running,
/// and so does each client.
#[derive(Clone)]
pub struct Sockets {
    layer: Arc<Layer>,
    encoder: Arc<Encoder>,
}

impl Sockets {
    /// Creates the layer for this node. Its tasks run on the scope's runtime.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the first invalid option.
    pub fn new(muster: &Muster, options: SocketOptions) -> Result<Self, ConfigError> {
        options.validate()?;
        let layer = Layer::start(muster, options);
        Ok(Self { encoder: Encoder::new(layer.options.encode.clone(), None, &layer), layer })
    }

    /// Returns a handle whose clients get another format, in place of that of [`SocketOptions::encoder`]. Choose
    /// between the handles for each client, such as by its route or its [subprotocol](Upgrade::choose_protocol).
    ///
    /// They share everything else: the limits, the rooms' subscriptions, the metrics and the stop. A node encodes each
    /// message once for each format that has a recipient. Each call makes a new format, so call it at start-up.
    #[must_use]
    pub fn with_encoder(&self, encode: impl Fn(Event<'_>) -> Option<Frame> + Send + Sync + 'static) -> Self {
        Self { layer: self.layer.clone(), encoder: Encoder::new(Arc::new(encode), None, &self.layer) }
    }

    /// Does the same for a protocol with rules of its own.
    #[cfg(feature = "centrifuge")]
    pub(crate) fn with_dialect(
        &self,
        dialect: super::Dialect,
        encode: impl Fn(Event<'_>) -> Option<Frame> + Send + Sync + 'static,
    ) -> Self {
        Self {
            layer: self.layer.clone(),
            encoder: Encoder::new(Arc::new(encode), Some(dialect), &self.layer),
        }
    }

    #[cfg(feature = "centrifuge")]
    pub(crate) fn muster(&self) -> &Muster {
        &self.layer.muster
    }

    /// Logs an error whose text `caller` does not get, at a limited rate.
    #[cfg(feature = "centrifuge")]
    pub(crate) fn log_error(&self, message: &str, caller: &dyn fmt::Display, error: &HandlerError) {
        self.layer.errors.record(message, caller, error, self.layer.now());
    }

    /// Answers a request to open a WebSocket, and runs `handler` for the client in a task of its own.
    ///
    /// The response has status 403 for a page of [another origin](SocketOptions::allow_origin), and 503 if the server
    /// is full, stopping or not yet [serving](crate::Health#structfield.serving). The handler then does not run.
    ///
    /// The handler is never cancelled. After a disconnect, it receives the client's remaining messages and then `None`.
    /// When it ends, the client receives the queued frames and is closed: with code 1000 after `Ok`, and with 1011
    /// after an error or a panic. After `Ok`, it first catches up with the histories that it follows. If that takes
    /// longer than [`send_timeout`](SocketOptions::send_timeout), the code is 1013, so that it resumes.
    /// After an error, the close frame has the text of a [`Refusal`](super::Refusal), or else `internal error`.
    pub fn accept<H, F>(&self, upgrade: Upgrade, handler: H) -> Response
    where
        H: FnOnce(Client) -> F + Send + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.accept_boxed(upgrade, Box::new(|client| Box::pin(handler(client))))
    }

    fn accept_boxed(&self, upgrade: Upgrade, handler: Handler) -> Response {
        let permit = match Permit::acquire_for(&upgrade, &self.layer) {
            Ok(permit) => permit,
            Err(refusal) => return refusal.into_response(),
        };
        let (response, upgraded) = upgrade.complete();
        let encoder = self.encoder.clone();
        tokio::spawn(async move {
            if let Some(stream) = upgraded.await {
                task::run(permit, encoder, stream, handler).await;
            }
        });
        response
    }

    /// Serves a client on a stream whose WebSocket handshake is complete, for frameworks other than axum and for tests.
    ///
    /// The future completes once the connection and the handler have ended; spawn it, as dropping it ends both. The
    /// caller checks the origin. A client that [`Sockets::accept`] would refuse with status 503 gets close code 1013.
    pub fn serve<S, H, F>(&self, stream: S, handler: H) -> impl Future<Output = ()> + Send + use<S, H, F>
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
        H: FnOnce(Client) -> F + Send + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let stream = Stream::Other(Box::pin(stream));
        serve_boxed(self.clone(), stream, Box::new(|client| Box::pin(handler(client))))
    }

    /// Returns a router with the [probes](crate::guide::operations#probes) `/live`, `/serving`, `/started` and
    /// `/safe-to-restart`. Merge it into your own.
    ///
    /// A probe answers with status 200, or with 503 and its reasons. The routes need no authorization, so the reasons name
    /// no node, address or cache. [`Muster::health`] has them in full.
    pub fn probes<S: Clone + Send + Sync + 'static>(&self) -> Router<S> {
        probes::router(self.layer.clone())
    }

    /// Returns a router with `/metrics`, which serves [`Muster::prometheus_text`]. Merge it into your own.
    ///
    /// The metrics name nodes and caches. A request that `access` does not admit gets status 401.
    pub fn metrics<S: Clone + Send + Sync + 'static>(&self, access: Access) -> Router<S> {
        probes::metrics_router(self.layer.clone(), access)
    }

    /// Makes `/serving` fail, while clients are still accepted.
    ///
    /// A load balancer sends new clients until it has noticed that. So behind one, call this on SIGTERM, and
    /// [`Sockets::stop`] a few seconds later.
    pub fn announce_stop(&self) {
        self.layer.admission.advance(Stage::Announced);
    }

    /// Refuses new clients, closes the others with code 1012, and waits for their handlers. Call it before
    /// [`Muster::graceful_shutdown`].
    ///
    /// The clients are stopped over [`spread`](SocketOptions::spread), half of `timeout` or 100 ms for each client,
    /// whichever is least. They go in equal batches of at least eight, which are at least 100 ms apart. Each handler
    /// receives the messages that have arrived and then `None`. Its client is closed when it returns, or 2 s later at
    /// most, so a running publish is finished and confirmed. A client that was closing already gets code 1012 too,
    /// unless it takes its queued frames within those 2 s.
    ///
    /// # Errors
    /// Returns [`StopTimeout`] if handlers are still running after `timeout`.
    ///
    /// # Cancel safety
    /// If the future is dropped, new clients stay refused, and some of the others stay connected. It can be called again.
    pub async fn stop(&self, timeout: Duration) -> Result<(), StopTimeout> {
        let admission = &self.layer.admission;
        admission.advance(Stage::Stopping);
        let spread = self.layer.options.spread.min(timeout / 2);
        let stopped = async {
            self.stop_clients(spread).await;
            admission.until_empty().await;
        };
        if tokio::time::timeout(timeout, stopped).await.is_ok() {
            return Ok(());
        }
        let now = self.layer.now();
        for connection in admission.connections() {
            connection.update(|state, _| state.abort(Close::stopping(), now));
        }
        match admission.running_handlers() {
            0 => Ok(()),
            handlers => Err(StopTimeout { handlers }),
        }
    }

    async fn stop_clients(&self, spread: Duration) {
        let connections = self.layer.admission.connections();
        let count = u32::try_from(connections.len()).unwrap_or(u32::MAX).max(1);
        let spread = spread.min(count * STOP_STEP);
        // `spread` is at most a day, so the number fits.
        let steps = (spread.as_millis() / STOP_STEP.as_millis()) as u32;
        let batches = steps.min(count / MIN_STOP_BATCH).max(1);
        let start = tokio::time::Instant::now();
        for (index, connection) in (0..).zip(connections) {
            let batch = (index * u64::from(batches) / u64::from(count)) as u32;
            let due = start + spread * batch / batches;
            if due > tokio::time::Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            let now = self.layer.now();
            connection.update(|state, _| state.stop(now));
            coop::spend().await;
        }
    }
}

async fn serve_boxed(sockets: Sockets, stream: Stream, handler: Handler) {
    match Permit::acquire(&sockets.layer) {
        Ok(permit) => task::run(permit, sockets.encoder, stream, handler).await,
        Err(refusal) => {
            // One attempt is enough, because nothing else has been written to the stream.
            let frame = Close::refused(refusal.to_string()).encode(None);
            drop(SharedStream::new(stream).write(
                &mut Context::from_waker(Waker::noop()),
                frame.bytes(),
                true,
            ));
        }
    }
}

impl fmt::Debug for Sockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sockets")
            .field("node", self.layer.muster.peer())
            .field("options", &self.layer.options)
            .finish()
    }
}
