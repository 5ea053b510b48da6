//! The options of a TCP transport, and their validation.
//!
//! [`Settings`] exists only after validation. The builder refuses to listen on a non-loopback address without
//! authentication, unless the caller opts out.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use futures_core::Stream;
use serde::{Deserialize, Serialize};

use super::TcpTransport;
use super::auth::Secret;
use super::discovery::{Address, DiscoveryOptions, Endpoint, GossipOptions};
use super::network::Custom;
use super::resolver::Resolver;
use super::socket::Socket;
use super::start_hook::StartHook;
use super::tls::TlsOptions;
use crate::config::input;
use crate::transport::address::normalize;
use crate::transport::link::LinkConfig;
use crate::types::{Incarnation, NameError, NodeId};

/// The largest frame whose length, with its headers, fits the 32-bit length prefix on the wire.
const MAX_FRAME: usize = u32::MAX as usize - (1 << 16);

/// Maximum fragment size, in bytes. A higher-priority frame can be written between two fragments.
const MAX_FRAGMENT: usize = 64 << 10;

/// The error returned by [`TcpBuilder::build`] for an invalid option.
///
/// The message names the option, the given value and the allowed values.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TcpConfigError {
    /// The node name is invalid.
    #[error("node: {0}")]
    Node(#[from] NameError),
    /// A required option is missing.
    #[error("{option} is missing: {why}")]
    Missing {
        /// The name of the builder method.
        option: &'static str,
        /// The reason why the option is required.
        why: &'static str,
    },
    /// An option has an invalid value.
    #[error("{option} is {given}; expected {allowed}")]
    Value {
        /// The name of the builder method, or of a field of its argument.
        option: &'static str,
        /// The rejected value.
        given: String,
        /// The allowed values.
        allowed: &'static str,
    },
    /// Two options conflict with each other.
    #[error("{option} is {given} and {other} is {other_given}: {rule}")]
    Conflict {
        /// The name of the first option.
        option: &'static str,
        /// The value of `option`.
        given: String,
        /// The name of the second option.
        other: &'static str,
        /// The value of `other`.
        other_given: String,
        /// The violated constraint.
        rule: &'static str,
    },
    /// The TLS certificate does not name this node.
    #[error("tls: {reason}")]
    Tls {
        /// A description with the node's name and the names in the certificate.
        reason: String,
    },
    /// The [`DiscoveryOptions`] are invalid.
    #[error("discovery: {rule}")]
    Discovery {
        /// The violated constraint, with the given values.
        rule: String,
    },
    /// The gossip options are invalid.
    #[error("gossip: {rule}")]
    Gossip {
        /// The violated constraint, with the given values.
        rule: String,
    },
    /// The listen address is reachable from other machines, but peers would not be authenticated.
    #[error(
        "listen is {listen}, which can be reached from outside this machine, with neither .tls() nor \
         .secret(): set one of them, listen on a loopback address, or call .insecure() if only trusted \
         hosts can connect"
    )]
    Exposed {
        /// The listen address.
        listen: String,
    },
}

impl TcpConfigError {
    /// Returns the name of the invalid option: a builder method, or a field of its argument.
    pub fn option(&self) -> &'static str {
        match self {
            TcpConfigError::Node(_) => "node",
            TcpConfigError::Missing { option, .. }
            | TcpConfigError::Value { option, .. }
            | TcpConfigError::Conflict { option, .. } => option,
            TcpConfigError::Tls { .. } => "tls",
            TcpConfigError::Discovery { .. } => "discovery",
            TcpConfigError::Gossip { .. } => "gossip",
            TcpConfigError::Exposed { .. } => "listen",
        }
    }
}

/// Limits on connections and on the resources that unauthenticated peers can use.
///
/// It can be deserialized from a configuration file, [like `Config`](crate::Config#configuration-files).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TcpLimits {
    /// The maximum number of incoming connections in their handshake. Range: 1 to 65,536. Default: 256.
    ///
    /// Further connections are closed immediately and counted.
    #[serde(deserialize_with = "input::number")]
    pub pending_handshakes: usize,
    /// The maximum number of pending handshakes that come from one IP address. Range: 1 to 65,536. Default: 64.
    #[serde(deserialize_with = "input::number")]
    pub pending_per_ip: usize,
    /// The time allowed for TLS and authentication on a new connection. Range: 10 ms to 60 s. Default: 5 s.
    #[serde(with = "input::duration")]
    pub handshake_timeout: Duration,
    /// The time allowed for a TCP connect, and for a name lookup. Range: 10 ms to 60 s. Default: 3 s.
    #[serde(with = "input::duration")]
    pub connect_timeout: Duration,
    /// The maximum number of authenticated connections. Range: 1 to 1,048,576. Default: 8192.
    ///
    /// Each peer uses one connection, and briefly two.
    #[serde(deserialize_with = "input::number")]
    pub connections: usize,
}

impl Default for TcpLimits {
    fn default() -> Self {
        Self {
            pending_handshakes: 256,
            pending_per_ip: 64,
            handshake_timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(3),
            connections: 8192,
        }
    }
}

/// A syntactically valid, unresolved `host:port`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct HostPort(Arc<str>);

impl HostPort {
    /// Parses `host:port`. An IPv6 address must be in brackets.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.parse::<SocketAddr>().is_ok() {
            return Some(Self(text.into()));
        }
        let (host, port) = text.rsplit_once(':')?;
        let good = !host.is_empty()
            && host.len() <= 253
            && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
            && !port.is_empty()
            && port.bytes().all(|byte| byte.is_ascii_digit());
        if good && port.parse::<u16>().is_ok() { Some(Self(text.into())) } else { None }
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    fn ip(&self) -> Option<IpAddr> {
        self.0.parse::<SocketAddr>().ok().map(|address| address.ip())
    }

    fn port(&self) -> u16 {
        self.0.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(0)
    }

    /// Whether this is a loopback IP address or `localhost`. Names are not resolved here; `start` checks the
    /// resolved addresses again.
    fn is_loopback(&self) -> bool {
        match self.ip() {
            Some(ip) => ip.is_loopback(),
            None => self.0.rsplit_once(':').is_some_and(|(host, _)| host.eq_ignore_ascii_case("localhost")),
        }
    }
}

impl fmt::Debug for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The network that the mesh runs on, and this node's addresses on it.
#[derive(Clone, Debug)]
pub(super) enum Network {
    Tcp { listen: HostPort, advertise: Option<HostPort> },
    Custom { sockets: Arc<Custom>, advertise: Address },
}

/// The validated options.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) node: NodeId,
    pub(super) network: Network,
    /// Replaces the clock as the source of incarnation numbers.
    pub(super) incarnation: Option<Incarnation>,
    pub(super) seeds: Vec<Endpoint>,
    pub(super) on_start: Option<StartHook>,
    pub(super) dns: Vec<(Endpoint, Duration)>,
    pub(super) discovery: DiscoveryOptions,
    pub(super) gossip: Option<GossipOptions>,
    pub(super) resolver: Resolver,
    pub(super) secret: Option<Secret>,
    pub(super) tls: Option<TlsOptions>,
    /// Whether the listener may bind a non-loopback address.
    pub(super) allow_non_loopback: bool,
    pub(super) link: LinkConfig,
    pub(super) limits: TcpLimits,
}

impl Settings {
    /// Returns the application's network, or `None` for TCP.
    pub(super) fn custom(&self) -> Option<&Custom> {
        match &self.network {
            Network::Tcp { .. } => None,
            Network::Custom { sockets, .. } => Some(sockets),
        }
    }

    /// Parses seeds that were found during a start, by the rules for those given to the builder.
    pub(super) fn parse_seeds(&self, seeds: &[String]) -> Result<Vec<Endpoint>, TcpConfigError> {
        match &self.network {
            Network::Tcp { .. } => endpoints("seed", seeds),
            Network::Custom { .. } => text_seeds(seeds),
        }
    }

    /// Returns `true` if `address` is on the application's network and looks like a list. A separator that also occurs
    /// in this node's own address is taken to be part of that network's addresses.
    pub(super) fn looks_like_list(&self, address: &Address) -> bool {
        let Network::Custom { advertise, .. } = &self.network else { return false };
        let own = advertise.to_string();
        address.to_string().chars().any(|c| is_separator(c) && !own.contains(c))
    }
}

/// Configures a [`TcpTransport`]. Created by [`TcpTransport::builder`].
///
/// Options are validated by [`TcpBuilder::build`].
#[derive(Clone, Debug)]
#[must_use = "call `build` to create the transport"]
pub struct TcpBuilder {
    node: String,
    incarnation: Option<Incarnation>,
    listen: Option<String>,
    advertise: Option<String>,
    seeds: Vec<String>,
    on_start: Option<StartHook>,
    dns: Vec<(String, Duration)>,
    discovery: DiscoveryOptions,
    gossip: Option<GossipOptions>,
    resolver: Resolver,
    secret: Option<Secret>,
    tls: Option<TlsOptions>,
    insecure: bool,
    link: LinkConfig,
    limits: TcpLimits,
}

impl TcpBuilder {
    pub(super) fn new(node: String) -> Self {
        Self {
            node,
            incarnation: None,
            listen: None,
            advertise: None,
            seeds: Vec::new(),
            on_start: None,
            dns: Vec::new(),
            discovery: DiscoveryOptions::default(),
            gossip: None,
            resolver: Resolver::default(),
            secret: None,
            tls: None,
            insecure: false,
            link: LinkConfig::default(),
            limits: TcpLimits::default(),
        }
    }

    /// Uses `incarnation` instead of the clock's value, to test a clock that was set back.
    #[doc(hidden)]
    pub fn incarnation(mut self, incarnation: Incarnation) -> Self {
        self.incarnation = Some(incarnation);
        self
    }

    /// Sets the `host:port` to listen on. Port 0 picks a free port. [`TcpBuilder::build`] requires it.
    ///
    /// Here and in the other address options, brackets around an IP address are optional, because the port is whatever
    /// follows the last colon. A template such as `$(POD_IP):7001` therefore works for both IPv4 and IPv6.
    ///
    /// A wildcard address is adapted to the address given to `advertise`, so that peers can connect to that one:
    ///
    /// * For `0.0.0.0`, the transport binds `[::]` if the advertised address is an IPv6 address of this machine.
    /// * For `[::]`, it binds `0.0.0.0` if the advertised address is an IPv4 address and the machine has no IPv6.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// Sets the `host:port` at which other nodes can reach this one. A host name is resolved once, at start.
    ///
    /// Defaults to the bound address. Required if the listen address is unspecified, such as `0.0.0.0`.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Adds the `host:port` of a seed, a node through which this one finds the cluster.
    ///
    /// A host name is resolved again, with backoff, while no node behind it is linked. The seeds may include
    /// this node's own address, so all nodes can use the same list.
    ///
    /// A seed may also be a [load balancer](crate::transport::tcp#a-load-balancer-as-the-seed) in front of the
    /// nodes, or a name that resolves to one of them at a time.
    ///
    /// `address` may also be a list, as from an environment variable or a file: addresses separated by
    /// commas, semicolons or whitespace, with `#` comments. Each may be quoted or begin with `tcp://`.
    /// [`build_with`](Self::build_with) does not split lists, because its addresses may contain those characters.
    pub fn seed(mut self, address: impl Into<String>) -> Self {
        self.seeds.push(address.into());
        self
    }

    /// Adds several seeds. See [`TcpBuilder::seed`].
    pub fn seeds<S: Into<String>>(mut self, addresses: impl IntoIterator<Item = S>) -> Self {
        self.seeds.extend(addresses.into_iter().map(Into::into));
        self
    }

    /// Sets a step that each start awaits before its first dial, such as registering with a discovery service or
    /// subscribing at a broker. The step returns further [seeds](Self::seed) for this start, or none.
    ///
    /// Peers that connect meanwhile wait until the step has finished. If it fails, so does the start. The transport
    /// puts no timeout on the step, and drops its future if the start is cancelled. A later call replaces the step.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::transport::tcp::TcpTransport;
    /// # async fn register(_: &str) -> std::io::Result<()> { Ok(()) }
    /// # async fn registered() -> std::io::Result<Vec<String>> { Ok(Vec::new()) }
    /// let builder = TcpTransport::builder("b").advertise("/run/chat/b").on_start(|| async {
    ///     // In this order, at least one of two nodes that start together finds the other.
    ///     register("/run/chat/b").await?;
    ///     registered().await
    /// });
    /// ```
    pub fn on_start<F, A>(mut self, step: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = io::Result<Vec<String>>> + Send + 'static,
    {
        self.on_start = Some(StartHook::new(step));
        self
    }

    /// Adds a `host:port` whose name resolves to all nodes, such as a Kubernetes headless service.
    ///
    /// The name is resolved again at the interval `every`, which must be between 100 ms and 1 day. It may be
    /// a list, as for [`TcpBuilder::seed`].
    pub fn dns(mut self, name: impl Into<String>, every: Duration) -> Self {
        self.dns.push((name.into(), every));
        self
    }

    /// Replaces the system resolver for the names of seeds and of [`TcpBuilder::dns`].
    ///
    /// The resolver is called with `host:port`. A lookup counts as failed if it returns an error or no
    /// addresses, panics, or takes longer than [`TcpLimits::connect_timeout`].
    ///
    /// # Examples
    /// ```
    /// # use muster_router::transport::tcp::TcpTransport;
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let transport = TcpTransport::builder("a")
    ///     .listen("127.0.0.1:0")
    ///     .dns("chat.internal:7001", std::time::Duration::from_secs(10))
    ///     .resolver(|name: String| async move {
    ///         assert_eq!(name, "chat.internal:7001");
    ///         Ok(vec!["10.0.0.2:7001".parse().map_err(std::io::Error::other)?])
    ///     })
    ///     .build()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn resolver<F, A>(mut self, resolver: F) -> Self
    where
        F: Fn(String) -> A + Send + Sync + 'static,
        A: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        self.resolver = Resolver::new(resolver);
        self
    }

    /// Enables SWIM gossip, by which nodes discover each other and tell a dead node from a broken link.
    ///
    /// See the [module documentation](crate::transport::tcp#gossip).
    #[cfg(feature = "gossip-no-provider")]
    pub fn gossip(mut self, options: GossipOptions) -> Self {
        self.gossip = Some(options);
        self
    }

    /// Sets the timeouts and limits of discovery.
    pub fn discovery(mut self, options: DiscoveryOptions) -> Self {
        self.discovery = options;
        self
    }

    /// Authenticates peers with a shared secret. Both ends prove that they know it, without sending it.
    pub fn secret(mut self, secret: Secret) -> Self {
        self.secret = Some(secret);
        self
    }

    /// Enables mutual TLS. Every connection is encrypted, and each end's certificate must name its node.
    pub fn tls(mut self, tls: TlsOptions) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Allows listening on a non-loopback address without TLS or a secret.
    ///
    /// Any host that can connect can then join the cluster, so use this only on a trusted network.
    pub fn insecure(mut self) -> Self {
        self.insecure = true;
        self
    }

    /// Sets the timeouts and queue limits of links. Use the same values on all nodes.
    ///
    /// `piece_bytes` is capped at 64 KiB, so that a large frame does not block other frames.
    pub fn link(mut self, link: LinkConfig) -> Self {
        self.link = link;
        self
    }

    /// Sets the limits on connections and handshakes.
    pub fn limits(mut self, limits: TcpLimits) -> Self {
        self.limits = limits;
        self
    }

    /// Validates the options and creates the transport. No socket is bound until the transport starts.
    ///
    /// # Errors
    /// Returns a [`TcpConfigError`] that names the invalid option.
    pub fn build(self) -> Result<TcpTransport, TcpConfigError> {
        Ok(TcpTransport::new(self.validate()?))
    }

    /// Creates a transport that runs over the application's connections instead of TCP, such as Unix sockets
    /// or WebSockets. The [custom transport guide](crate::guide::own_transport) has an example.
    ///
    /// `incoming` yields the connections that peers open to this node. `dial` opens one to an address: a seed,
    /// or the address that another node advertises. Each [`seed`](Self::seed) and the required
    /// [`advertise`](Self::advertise) is one address of up to 270 bytes, which `dial` gets unchanged. Lists are not
    /// split, so pass several addresses to [`seeds`](Self::seeds).
    ///
    /// | subject | rule |
    /// |---|---|
    /// | Connections | `Socket::new` takes a byte stream. `Socket::from_messages` takes a `Stream` and a `Sink` of `Bytes`; filter out pings and text messages. Over TCP, set `TCP_NODELAY` at both ends. |
    /// | Message size | At most `Socket::MAX_MESSAGE` (16 KiB), whatever the size of a frame. Set your library's limit to that, because it buffers messages from unauthenticated peers. |
    /// | Addresses | Any text of up to 270 bytes without control characters. Each node advertises one, which all others must be able to dial. Addresses are sent to peers before authentication and are logged, so keep credentials out of them. |
    /// | Discovery | One reachable seed is enough: nodes tell each other their peers' addresses, and redial those without the seed. A node that is its own only seed [may restart alone](crate::guide::operations#a-node-without-seeds), so list several, or a load balancer in front of all nodes.  |
    /// | Start | [`on_start`](Self::on_start) awaits a registration or a subscription before the first dial. |
    /// | Outages | [`TcpTransport::report_offline`] stops the node from serving while you know that the network is down. |
    /// | Security | `build_with` requires `.secret(..)` or `.insecure()`. The secret does not encrypt; for that, supply encrypted connections, such as `wss://`. |
    /// | Limits | `TcpLimits` apply. The limit per IP address counts only sockets with a `Socket::peer_ip`. Behind a proxy, pass the client's address or none. |
    /// | Not available | `listen`, `dns`, `tls` and `gossip`. All nodes of a cluster must use `build_with`. |
    /// | Shutdown | The transport keeps the incoming stream until it is dropped, so that it can start again. Until then, a stopped node looks hung to those that dial it, so drop the `Muster` after `shutdown`. |
    ///
    /// | failure | result |
    /// |---|---|
    /// | A dial fails, panics or exceeds `TcpLimits::connect_timeout`. | One warning per address and cause. The address is dialled again, with backoff. |
    /// | A dial fails with `ErrorKind::ConnectionRefused`. | No warning, because every start and rollout causes this. The address is dialled again. If the peer's session then ends, it is reported as dead, so use this kind only if no process listens. |
    /// | A dial fails in any way, and its seed looks like a list. | One warning per address and cause, which says that lists are not split. |
    /// | The incoming stream yields an error. | One warning per cause. The stream is polled again after 50 ms. |
    /// | The incoming stream ends or panics. | A warning. The node keeps its connections and still dials. |
    /// | A peer sends garbage or has another secret. | That connection is closed, counted in `TcpStats::refused` and logged once. |
    /// | A peer stays silent or disconnects during the handshake. | The same, without a warning. |
    /// | A read or write fails. | One warning per peer and cause. The peer is dialled again, and unacknowledged frames are resent. |
    ///
    /// # Errors
    /// Returns a [`TcpConfigError`] that names the invalid option. The transport cannot tell who can connect, so
    /// it requires [`secret`](Self::secret) or [`insecure`](Self::insecure). It refuses `listen`, `dns`, `tls`
    /// and `gossip`, which need TCP.
    pub fn build_with<I, D, F>(self, incoming: I, dial: D) -> Result<TcpTransport, TcpConfigError>
    where
        I: Stream<Item = io::Result<Socket>> + Send + 'static,
        D: Fn(String) -> F + Send + Sync + 'static,
        F: Future<Output = io::Result<Socket>> + Send + 'static,
    {
        let node = self.node_id()?;
        let tcp_only = [
            ("listen", self.listen.is_some()),
            ("dns", !self.dns.is_empty()),
            ("tls", self.tls.is_some()),
            ("gossip", self.gossip.is_some()),
        ];
        if let Some((option, _)) = tcp_only.into_iter().find(|(_, is_set)| *is_set) {
            return Err(invalid(option, format_args!("set"), "none with build_with, because it needs TCP"));
        }
        let Some(advertise) = &self.advertise else {
            let why = "set the address that other nodes pass to their dial function";
            return Err(TcpConfigError::Missing { option: "advertise", why });
        };
        let advertise = text_address("advertise", advertise)?;
        let seeds = text_seeds(&self.seeds)?;
        if self.secret.is_none() && !self.insecure {
            let why = "set one, or call .insecure() if only trusted nodes can connect";
            return Err(TcpConfigError::Missing { option: "secret", why });
        }
        let sockets = Arc::new(Custom::new(Box::pin(incoming), move |address| Box::pin(dial(address))));
        self.finish(node, Network::Custom { sockets, advertise }, seeds, Vec::new()).map(TcpTransport::new)
    }

    fn node_id(&self) -> Result<NodeId, TcpConfigError> {
        let node = NodeId::new(&self.node)?;
        input::warn_if_padded("node", &self.node);
        Ok(node)
    }

    /// Validates the options for a transport over TCP.
    fn validate(self) -> Result<Settings, TcpConfigError> {
        let node = self.node_id()?;
        let Some(listen) = &self.listen else {
            return Err(TcpConfigError::Missing {
                option: "listen",
                why: "set the host:port that peers connect to, such as 127.0.0.1:7001",
            });
        };
        let listen = host_port("listen", listen)?;
        let advertise = self.advertise.as_deref().map(|text| host_port("advertise", text)).transpose()?;
        check_advertise(&listen, advertise.as_ref())?;
        let seeds = endpoints("seed", &self.seeds)?;
        let dns = self.dns.iter().map(|(text, every)| dns(text, *every)).collect::<Result<Vec<_>, _>>()?;
        if let Some(tls) = &self.tls {
            tls.use_for(&node).map_err(|error| TcpConfigError::Tls { reason: error.to_string() })?;
        }
        if !listen.is_loopback() && !self.allows_non_loopback() {
            return Err(TcpConfigError::Exposed { listen: listen.as_str().to_owned() });
        }
        self.finish(node, Network::Tcp { listen, advertise }, seeds, dns.concat())
    }

    fn allows_non_loopback(&self) -> bool {
        self.insecure || self.secret.is_some() || self.tls.is_some()
    }

    /// Validates the options that do not depend on the network.
    fn finish(
        self,
        node: NodeId,
        network: Network,
        seeds: Vec<Endpoint>,
        dns: Vec<(Endpoint, Duration)>,
    ) -> Result<Settings, TcpConfigError> {
        self.discovery.check().map_err(|rule| TcpConfigError::Discovery { rule })?;
        #[cfg(feature = "gossip-no-provider")]
        if let Some(gossip) = &self.gossip {
            gossip.check().map_err(|rule| TcpConfigError::Gossip { rule })?;
        }
        check_limits(&self.limits)?;
        check_link(&self.link)?;
        Ok(Settings {
            node,
            incarnation: self.incarnation,
            allow_non_loopback: self.allows_non_loopback(),
            network,
            seeds,
            on_start: self.on_start,
            dns,
            discovery: self.discovery,
            gossip: self.gossip,
            resolver: self.resolver,
            secret: self.secret,
            tls: self.tls,
            link: LinkConfig { piece_bytes: self.link.piece_bytes.min(MAX_FRAGMENT), ..self.link },
            limits: self.limits,
        })
    }
}

/// Removes the whitespace, quotes and `tcp://` scheme around a `host:port`.
fn bare(text: &str) -> &str {
    let text = input::trim(text).trim_matches(['"', '\'']);
    match text.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("tcp") => rest.strip_suffix('/').unwrap_or(rest),
        Some(_) | None => text,
    }
}

/// Returns `true` for a character that separates the addresses of a list.
fn is_separator(c: char) -> bool {
    c.is_whitespace() || c == ',' || c == ';'
}

/// Parses lists of addresses. Lists without any address are refused: they usually come from an unset
/// variable, and the node would silently start alone.
fn endpoints(option: &'static str, lists: &[String]) -> Result<Vec<Endpoint>, TcpConfigError> {
    let lines = lists.iter().flat_map(|list| list.split(['\n', '\r']));
    let words = lines.flat_map(|line| {
        let code = line.split_once('#').map_or(line, |(code, _)| code);
        code.split(is_separator)
    });
    let addresses: Vec<&str> = words.map(bare).filter(|word| !word.is_empty()).collect();
    if addresses.is_empty()
        && let Some(blank) = lists.first()
    {
        return Err(invalid(option, blank, "at least one host:port"));
    }
    addresses.into_iter().map(|address| endpoint(option, address)).collect()
}

fn host_port(option: &'static str, text: &str) -> Result<HostPort, TcpConfigError> {
    HostPort::parse(&normalize(bare(text))).ok_or_else(|| invalid(option, text, "host:port"))
}

fn endpoint(option: &'static str, text: &str) -> Result<Endpoint, TcpConfigError> {
    let allowed = "host:port that can be dialled, with a port from 1 to 65535";
    Endpoint::parse(&normalize(text)).ok_or_else(|| invalid(option, text, allowed))
}

/// Validates an address for `build_with`. It is opaque text that only the application's dial function interprets.
fn text_address(option: &'static str, text: &str) -> Result<Address, TcpConfigError> {
    let allowed = "one address of 1 to 270 bytes, without control characters";
    let address = Address::Text(text.into());
    if address.is_usable() { Ok(address) } else { Err(invalid(option, text, allowed)) }
}

fn text_seeds(seeds: &[String]) -> Result<Vec<Endpoint>, TcpConfigError> {
    seeds.iter().map(|seed| text_address("seed", seed).map(Endpoint::Text)).collect()
}

/// Parses the list of names of one `dns` call, and pairs each with the lookup interval `every`.
fn dns(text: &str, every: Duration) -> Result<Vec<(Endpoint, Duration)>, TcpConfigError> {
    if !(Duration::from_millis(100)..=Duration::from_secs(86_400)).contains(&every) {
        return Err(invalid("dns", format_args!("every {every:?}"), "an interval of 100ms to 1 day"));
    }
    Ok(endpoints("dns", &[text.to_owned()])?.into_iter().map(|name| (name, every)).collect())
}

fn invalid(option: &'static str, given: impl fmt::Debug, allowed: &'static str) -> TcpConfigError {
    TcpConfigError::Value { option, given: format!("{given:?}"), allowed }
}

/// Checks that `given` is in `range`, which `allowed` describes for the error message.
fn within<T: PartialOrd + fmt::Debug>(
    option: &'static str,
    given: T,
    range: impl RangeBounds<T>,
    allowed: &'static str,
) -> Result<(), TcpConfigError> {
    if range.contains(&given) { Ok(()) } else { Err(invalid(option, given, allowed)) }
}

/// Checks that peers can dial the address that this node will advertise, which is `listen` if `advertise` is unset.
fn check_advertise(listen: &HostPort, advertise: Option<&HostPort>) -> Result<(), TcpConfigError> {
    let unspecified = |address: &HostPort| address.ip().is_some_and(|ip| ip.is_unspecified());
    match advertise {
        Some(address) if unspecified(address) || address.port() == 0 => {
            let allowed = "an address that peers can connect to, and a port from 1 to 65535";
            Err(invalid("advertise", address.as_str(), allowed))
        }
        None if unspecified(listen) => Err(TcpConfigError::Missing {
            option: "advertise",
            why: "listen is an unspecified address, which peers cannot dial",
        }),
        Some(_) | None => Ok(()),
    }
}

fn check_limits(limits: &TcpLimits) -> Result<(), TcpConfigError> {
    within("limits.pending_handshakes", limits.pending_handshakes, 1..=65_536, "1 to 65536")?;
    within("limits.pending_per_ip", limits.pending_per_ip, 1..=65_536, "1 to 65536")?;
    within("limits.connections", limits.connections, 1..=1_048_576, "1 to 1048576")?;
    let timeouts = Duration::from_millis(10)..=Duration::from_secs(60);
    within("limits.handshake_timeout", limits.handshake_timeout, timeouts.clone(), "10ms to 60s")?;
    within("limits.connect_timeout", limits.connect_timeout, timeouts, "10ms to 60s")
}

fn check_link(link: &LinkConfig) -> Result<(), TcpConfigError> {
    let day = Duration::from_secs(86_400);
    let wait = |option, given| within(option, given, Duration::from_millis(1)..=day, "1ms to 1 day");
    wait("link.suspect_after", link.suspect_after)?;
    if let Some(interval) = link.ping_interval {
        wait("link.ping_interval", interval)?;
    }
    wait("link.ping_timeout", link.ping_timeout)?;
    wait("link.reconnect_grace", link.reconnect_grace)?;
    wait("link.stall_timeout", link.stall_timeout)?;
    wait("link.handshake_timeout", link.handshake_timeout)?;
    let Some(interval) = link.ping_interval else {
        let allowed = "an interval, because TCP does not detect a dead host on an idle connection";
        return Err(invalid("link.ping_interval", link.ping_interval, allowed));
    };
    if link.ping_timeout <= interval {
        return Err(TcpConfigError::Conflict {
            option: "link.ping_timeout",
            given: format!("{:?}", link.ping_timeout),
            other: "link.ping_interval",
            other_given: format!("{interval:?}"),
            rule: "the timeout must be longer, or an idle peer is declared down before it is pinged",
        });
    }
    within("link.queue_frames", link.queue_frames, 1.., "1 or more")?;
    within("link.queue_bytes", link.queue_bytes, 1.., "1 or more")?;
    within("link.piece_bytes", link.piece_bytes, 1.., "1 or more")?;
    within("link.max_frame", link.max_frame, 1..=MAX_FRAME, "1 to 4294901759 bytes")
}

#[cfg(test)]
mod tests;
