//! [`MusterBuilder`], which validates the options of a scope and starts it with the extensions of this build.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;

use crate::config::{Config, input};
use crate::driver::Driver;
use crate::driver::extension::Extension;
use crate::error::StartError;
use crate::muster::Muster;
use crate::requests::{HandlerFn, Handlers, Request};
use crate::runtime::panics;
use crate::transport::Transport;

/// Maximum length of a scope name, in bytes.
const MAX_SCOPE_LEN: usize = 255;

/// Configures and starts a scope. Created by [`Muster::builder`].
///
/// A transport is required. Every other option has a default; see [`Config`].
///
/// # Examples
/// ```
/// # use std::time::Duration;
/// # use muster_router::{Muster, StartError, transport::memory::Network};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let network = Network::new();
/// let refused = Muster::builder("rooms").transport(network.node("a")).vnodes(0).start().await;
/// assert!(matches!(refused, Err(StartError::Config(error)) if error.option() == "vnodes"));
///
/// let muster = Muster::builder("rooms")
///     .transport(network.node("a"))
///     .join_timeout(Duration::from_secs(10))
///     .start()
///     .await
///     .expect("valid options");
/// # drop(muster);
/// # }
/// ```
#[must_use = "nothing runs until `start` is awaited"]
pub struct MusterBuilder {
    scope: String,
    transport: Option<Arc<dyn Transport>>,
    config: Config,
    handlers: Vec<(String, HandlerFn)>,
}

impl std::fmt::Debug for MusterBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MusterBuilder")
            .field("scope", &self.scope)
            .field("node", &self.transport.as_ref().map(|transport| transport.node().clone()))
            .field("config", &self.config)
            .finish()
    }
}

macro_rules! options {
    ($($name:ident: $type:ty),* $(,)?) => {
        $(
            #[doc = concat!(
                "Sets the option [`", stringify!($name),
                "`](struct@Config#structfield.", stringify!($name), ")."
            )]
            pub fn $name(mut self, $name: $type) -> Self {
                self.config.$name = $name;
                self
            }
        )*
    };
}

impl Muster {
    /// Creates a builder for the scope named `scope` (1 to 255 bytes).
    ///
    /// Nodes form a cluster if they use the same scope name and their transports can reach each other.
    pub fn builder(scope: impl Into<String>) -> MusterBuilder {
        MusterBuilder::new(scope.into())
    }
}

impl MusterBuilder {
    fn new(scope: String) -> Self {
        Self { scope, transport: None, config: Config::default(), handlers: Vec::new() }
    }

    /// Sets the transport that connects this node to its peers. A transport serves one scope at a time.
    pub fn transport(mut self, transport: impl Transport) -> Self {
        self.transport = Some(Arc::new(transport));
        self
    }

    /// Replaces all options, including those set by earlier calls. Later setters override single options.
    pub fn config(mut self, config: Config) -> Self {
        self.config = config;
        self
    }

    /// Sets the option [`zone`](struct@Config#structfield.zone): this node's availability zone or host. Caches and
    /// histories keep their replicas in different zones.
    pub fn zone(mut self, label: impl Into<String>) -> Self {
        self.config = self.config.zone(label);
        self
    }

    /// Serves [requests](crate::requests) to `name` from the moment that this node joins until the scope stops.
    ///
    /// Unlike with [`Muster::serve`], no peer can find this node on the [ring](crate::guide::ring) without the handler.
    /// `handler` is called in a new task for each request, possibly before [`start`](Self::start) has returned. If it
    /// comes to hold a clone of the `Muster`, the scope runs until [`Muster::shutdown`] is called.
    ///
    /// `start` fails if the name is empty, longer than 255 bytes, given twice, or begins with `muster.`.
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let muster = Muster::builder("rooms")
    ///     .transport(Network::new().node("a"))
    ///     .serve("shout", |request| async move { request.payload.to_ascii_uppercase() })
    ///     .start()
    ///     .await?;
    /// assert_eq!(muster.request("a", "shout", "hello", Duration::from_secs(1)).await?, "HELLO");
    /// # Ok(())
    /// # }
    /// ```
    pub fn serve<F, R>(mut self, name: impl Into<String>, handler: F) -> Self
    where
        F: Fn(Request) -> R + Send + Sync + 'static,
        R: Future<Output: Into<Bytes>> + Send + 'static,
    {
        self.handlers.push((name.into(), HandlerFn::new(handler)));
        self
    }

    options! {
        vnodes: u32,
        shards: usize,
        vacancy_cooldown: Duration,
        flush_interval: Duration,
        heartbeat_interval: Duration,
        singleton_timeout: Duration,
        rpc_timeout: Duration,
        join_timeout: Duration,
        sweep_interval: Duration,
        max_group_len: usize,
        max_payload_len: usize,
        max_unacknowledged: usize,
        dedupe_window: u64,
        accept_replacements: bool,
    }

    /// Sets the option [`tombstone_ttl`](struct@Config#structfield.tombstone_ttl).
    pub fn tombstone_ttl(mut self, tombstone_ttl: Duration) -> Self {
        self.config = self.config.tombstone_ttl(tombstone_ttl);
        self
    }

    /// Sets the option [`min_nodes`](struct@Config#structfield.min_nodes).
    pub fn min_nodes(mut self, min_nodes: usize) -> Self {
        self.config.min_nodes = Some(min_nodes);
        self
    }

    /// Validates the options, starts the transport and returns a handle to the running scope.
    ///
    /// This must be called within a Tokio runtime, which then runs the scope's tasks. The node may not have
    /// met its peers when this returns; see [`Muster::until`].
    ///
    /// # Errors
    /// Returns a [`StartError`] if the scope name, an option or a handler's name is invalid, no transport was set, the
    /// runtime has no timers, or the transport fails to start. Nothing is left running in that case.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped while the transport is starting, no scope is
    /// created, and a background task shuts the transport down.
    pub async fn start(self) -> Result<Muster, StartError> {
        let Self { scope, transport, config, handlers } = self;
        if scope.is_empty() || scope.len() > MAX_SCOPE_LEN {
            return Err(StartError::ScopeLength { given: scope.len(), max: MAX_SCOPE_LEN });
        }
        config.validate()?;
        let handlers = Handlers::new(handlers, config.max_payload_len)?;
        let Some(transport) = transport else { return Err(StartError::MissingTransport { scope }) };
        input::warn_if_padded("scope", &scope);
        check_timers()?;
        Driver::start(scope, config, transport, extensions(handlers)).await.map(Muster::new)
    }
}

/// Fails if the current runtime has no timers. Tokio reveals that only by panicking when a timer is used.
fn check_timers() -> Result<(), StartError> {
    if tokio::runtime::Handle::try_current().is_err() {
        // `Driver::start` reports the missing runtime.
        return Ok(());
    }
    let mut context = Context::from_waker(Waker::noop());
    let probe = panics::catch(|| pin!(tokio::time::sleep(Duration::from_secs(1))).poll(&mut context));
    probe.map(|_| ()).map_err(|_| StartError::NoTimers)
}

/// Returns the layers above the router that this build includes. The scope calls them in this order.
fn extensions(handlers: Handlers) -> Vec<Box<dyn Extension>> {
    vec![
        // Actors and services come before the caches, so that at shutdown their tasks have ended before the caches tell
        // the peers that they are closing.
        #[cfg(feature = "cache")]
        Box::<crate::actors::Actors>::default(),
        #[cfg(feature = "cache")]
        Box::<crate::owners::Services>::default(),
        #[cfg(feature = "cache")]
        Box::<crate::cache::driver::Caches>::default(),
        #[cfg(feature = "history")]
        Box::<crate::history::Histories>::default(),
        #[cfg(feature = "presence")]
        Box::<crate::presence::driver::Presences>::default(),
        Box::new(handlers),
        Box::<crate::removals::Removals>::default(),
        Box::<crate::muster::DrainGuards>::default(),
        #[cfg(feature = "websocket")]
        Box::<crate::websocket::metrics::Totals>::default(),
        #[cfg(feature = "websocket")]
        Box::<crate::websocket::extension::Layers>::default(),
        #[cfg(feature = "http-api")]
        Box::<crate::http_api::intake::NodeBudgets>::default(),
        Box::new(crate::telemetry::report::Reporter),
        Box::<crate::telemetry::links::LinkWatch>::default(),
        Box::<crate::telemetry::metrics::ViewChanges>::default(),
        #[cfg(feature = "metrics")]
        Box::<crate::telemetry::metrics::facade::Exporter>::default(),
        #[cfg(feature = "dashboard")]
        Box::<crate::dashboard::log::EventLog>::default(),
    ]
}
