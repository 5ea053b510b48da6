//! The process of a server that is meant for production: its variables, its probes and its stop.
//!
//! `NODE` names the node, `HTTP` is the clients' address, `MESH` that of the other nodes, and `SEEDS` lists some of those.
//! `SECRET_FILE` is required unless `MESH` is a loopback address. With `MESH=0.0.0.0:7001`, as in a container, set
//! `ADVERTISE` to the `host:port` at which other nodes reach this one. `MIN_NODES` delays serving until the cluster has
//! that size. `ZONE` names the host or availability zone, so that caches and histories keep their replicas apart.
//!
//! After SIGTERM, the server fails `/serving` and accepts clients for another `STOP_DELAY_SECS` (5); Ctrl-C stops it
//! without that delay. A client is disconnected if it takes no data for `SEND_TIMEOUT_SECS` (10), or answers no ping for
//! three times `PING_INTERVAL_SECS` (15, or half the send timeout if that is more).
//! Clients get status 503 before they use up `MAX_OPEN_FILES` (on Linux, `ulimit -n`), and idle HTTP connections are
//! closed when new ones need their descriptors.
//!
//! With `METRICS=:9090`, Prometheus can scrape `/metrics` on that address, **which must not be public**. A server that
//! stays on loopback also has that route on `HTTP`.
//!
//! With `ADMIN=127.0.0.1:8081`, an operator's `POST /accept-loss` to that address calls `Muster::accept_loss`. This
//! program sends that request if it is run with the argument `accept-loss`. `ACCEPT_REPLACEMENTS=true` lets new nodes
//! replace the absent ones without an operator.
//!
//! Pages of other origins are refused, unless `ORIGINS` lists them.

use std::num::NonZeroU16;
use std::time::Duration;

use axum::{Router, middleware::from_fn, serve::Listener as _};
use muster_router::websocket::{SocketOptions, Sockets};
use muster_router::{Access, ConfigError, Muster};

use super::auth::Auth;
use super::connections::{self, Connections};
use super::environment::{Failure, optional, required, setting};
use super::{admin, capacity::Capacity, mesh, not_found, signal, write_timeout::Listener};

/// The time that clients and API requests have to finish. Kubernetes' grace period must be above the sum of
/// `STOP_DELAY_SECS`, this and `DRAIN_TIMEOUT`.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The time to hand the node's routing and its share of the history to the other nodes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// What a server's routes are built from.
#[allow(dead_code, reason = "each example uses a part")]
pub(crate) struct Node {
    pub(crate) muster: Muster,
    pub(crate) sockets: Sockets,
    pub(crate) auth: Auth,
    /// The tokens of `API_TOKEN_FILE`, which has one on each line.
    pub(crate) api_access: Option<Access>,
}

struct Settings {
    auth: Auth,
    /// The other sites whose pages may connect, separated by commas or whitespace.
    origins: String,
    stop_delay: Duration,
    send_timeout: Duration,
    ping_interval: Duration,
    capacity: Capacity,
    api_access: Option<Access>,
}

impl Settings {
    fn read() -> Result<Self, Failure> {
        let token_file = optional("API_TOKEN_FILE")?;
        if token_file.is_some() && !cfg!(feature = "http-api") {
            return Err("API_TOKEN_FILE needs a build with --features http-api".into());
        }
        let send_timeout_secs: u16 = setting("SEND_TIMEOUT_SECS", "10")?;
        // A client that does not read answers no ping, so two intervals must cover the send timeout.
        let default_ping_secs = send_timeout_secs.div_ceil(2).max(15);
        let ping_secs: NonZeroU16 = setting("PING_INTERVAL_SECS", &default_ping_secs.to_string())?;
        Ok(Self {
            auth: Auth::from_env()?,
            origins: setting("ORIGINS", "")?,
            stop_delay: Duration::from_secs(setting::<u16>("STOP_DELAY_SECS", "5")?.into()),
            send_timeout: Duration::from_secs(send_timeout_secs.into()),
            ping_interval: Duration::from_secs(ping_secs.get().into()),
            capacity: Capacity::read()?,
            api_access: token_file.as_deref().map(read_tokens).transpose()?,
        })
    }

    async fn listen(&self, variable: &str, address: &str) -> Result<Listener, Failure> {
        let listener = Listener::bind(variable, address, self.send_timeout).await?;
        self.auth.check_address(listener.local_addr()?)?;
        Ok(listener)
    }

    fn socket_options(&self, options: SocketOptions) -> SocketOptions {
        let mut options = options
            .send_timeout(self.send_timeout)
            .ping_interval(self.ping_interval)
            .max_clients(self.capacity.clients);
        for origin in self.origins.split(',').flat_map(str::split_whitespace) {
            options = options.allow_origin(origin);
        }
        options
    }
}

fn read_tokens(file: &str) -> Result<Access, String> {
    let read = || -> Result<Access, Failure> {
        let text = std::fs::read_to_string(file)?;
        Ok(Access::tokens(text.lines().filter(|line| !line.trim().is_empty()))?)
    };
    read().map_err(|error| format!("API_TOKEN_FILE is {file:?}: {error}"))
}

/// Starts a node of `scope`, and serves `routes` until a signal stops the server.
pub(crate) async fn run(
    scope: &str,
    options: SocketOptions,
    routes: impl AsyncFnOnce(&Node) -> Result<Router, Failure>,
) -> Result<(), Failure> {
    if std::env::args_os().nth(1).is_some_and(|command| command == "accept-loss") {
        return Ok(admin::request_accept_loss().await?);
    }
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let sigterm = signal::sigterm()?;
    let settings = Settings::read()?;
    tracing::info!(max_clients = settings.capacity.clients, "starting");
    // The listener sets `TCP_NODELAY`. It is bound first, so that a wrong address does not disturb the cluster.
    let listener = settings.listen("HTTP", &required("HTTP")?).await?;
    let metrics_listener = match optional("METRICS")? {
        Some(address) => Some(settings.listen("METRICS", &address).await?),
        None => None,
    };
    let admin_listener = admin::bind().await?;
    let (muster, _) = mesh::start(scope, &required("NODE")?, &required("MESH")?).await?;
    if let Some(listener) = admin_listener {
        admin::spawn(listener, muster.clone());
    }

    // No `?` until the shutdown: the other nodes would see a crash, and all their clients would reload.
    let served = serve(listener, metrics_listener, &muster, settings, options, routes, sigterm).await;
    let stopped = muster.graceful_shutdown(DRAIN_TIMEOUT).await;
    served?;
    stopped?;
    Ok(())
}

/// Serves until a signal stops the server, and then disconnects the clients, which reconnect to other nodes.
async fn serve(
    listener: Listener,
    metrics_listener: Option<Listener>,
    muster: &Muster,
    settings: Settings,
    options: SocketOptions,
    routes: impl AsyncFnOnce(&Node) -> Result<Router, Failure>,
    sigterm: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let sockets = Sockets::new(muster, settings.socket_options(options)).map_err(|error| match error {
        ConfigError::OutOfRange { option: "allow_origin", given, allowed, .. } => {
            format!("ORIGINS has {given}: expected {allowed}")
        }
        error => error.to_string(),
    })?;
    if let Some(listener) = metrics_listener {
        // Only Prometheus can reach this port.
        let metrics = settings.auth.protect(sockets.metrics(Access::unauthenticated()));
        tokio::spawn(axum::serve(listener, metrics).into_future());
    }

    let auth = settings.auth.clone();
    let node =
        Node { muster: muster.clone(), sockets: sockets.clone(), auth, api_access: settings.api_access };
    let routes = routes(&node).await?;
    // The probes come after the protection, so that they never wait for it.
    let mut routes = routes.route_layer(from_fn(connections::protect)).merge(sockets.probes());
    if settings.auth.is_loopback_only() {
        routes = routes.merge(sockets.metrics(Access::unauthenticated()));
    }
    let routes = settings.auth.protect(routes).fallback(not_found::respond);

    // Load balancers send new clients until they have noticed the stop, so keep accepting them for a while.
    let terminated = async {
        sigterm.await;
        sockets.announce_stop();
        tokio::time::sleep(settings.stop_delay).await;
    };
    let connections = Connections::new(&settings.capacity);
    tokio::select! {
        () = connections.serve(listener, routes) => {}
        () = terminated => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    let (clients, ()) = tokio::join!(sockets.stop(STOP_TIMEOUT), connections.stop(STOP_TIMEOUT));
    if let Err(error) = clients {
        tracing::warn!(%error, "stopping without the last texts of some clients");
    }
    Ok(())
}
