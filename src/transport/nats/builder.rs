//! The configuration of a [`NatsTransport`] and its validation.
//!
//! Server URLs may contain credentials, so neither errors nor `Debug` output include them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Client, ConnectOptions, Event, ServerAddr};
use serde::{Deserialize, Serialize};

use super::NatsTransport;
use super::congestion::MIN_WINDOW;
use super::connection::MIN_MESSAGE;
use super::subject::prefix_error;
use crate::config::input;
use crate::transport::address;
use crate::transport::link::LinkConfig;
use crate::types::{NameError, NodeId};

const MILLISECOND: Duration = Duration::from_millis(1);
const MINUTE: Duration = Duration::from_secs(60);
/// The default `reconnect_grace`. It is longer than for other transports, because a server restart
/// disconnects all nodes at once and takes longer than a reconnect.
const GRACE: Duration = Duration::from_secs(5);

/// The error returned by [`NatsBuilder::build`] for an invalid configuration.
///
/// The message names the offending option, as does [`NatsConfigError::option`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NatsConfigError {
    /// The node name is not a valid [`NodeId`].
    #[error("option `node`: {0}")]
    Node(#[from] NameError),
    /// Neither [`NatsBuilder::servers`] nor [`NatsBuilder::client`] was set.
    #[error("option `servers` or `client` is required")]
    NoServers,
    /// [`NatsBuilder::client`] was combined with an option that applies only to a new connection.
    #[error("option `{option}` cannot be combined with `client`, which is already connected")]
    BesideClient {
        /// The conflicting option: `servers`, `options` or `on_event`.
        option: &'static str,
    },
    /// A server URL could not be parsed. The URL is omitted, because it may contain a password.
    #[error("option `servers`: URL number {number} is not a valid NATS server address: {reason}")]
    Server {
        /// The position of the URL in the list, starting at 1.
        number: usize,
        /// A description of the problem.
        reason: String,
    },
    /// The credentials in a server URL are invalid or conflict with other settings.
    #[error("option `servers`: the credentials in URL number {number} cannot be used: {reason}")]
    Credentials {
        /// The position of the URL in the list, starting at 1.
        number: usize,
        /// A description of the problem.
        reason: &'static str,
    },
    /// The subject prefix is invalid.
    #[error("option `prefix`: invalid value {given:?}: {allowed}")]
    Prefix {
        /// The rejected prefix.
        given: String,
        /// The rule that it violates.
        allowed: &'static str,
    },
    /// A value is outside its allowed range.
    #[error("option `{option}`: invalid value {given}: expected {allowed}")]
    Range {
        /// The name of a field of [`NatsLimits`], or `link`.
        option: &'static str,
        /// The rejected value.
        given: String,
        /// The allowed values.
        allowed: &'static str,
    },
}

impl NatsConfigError {
    /// Returns the name of the offending option.
    pub fn option(&self) -> &'static str {
        match self {
            NatsConfigError::Node(_) => "node",
            NatsConfigError::NoServers
            | NatsConfigError::Server { .. }
            | NatsConfigError::Credentials { .. } => "servers",
            NatsConfigError::Prefix { .. } => "prefix",
            NatsConfigError::BesideClient { option } | NatsConfigError::Range { option, .. } => option,
        }
    }
}

/// Resource limits and timeouts of a [`NatsTransport`].
///
/// It can be deserialized from a configuration file, [like `Config`](crate::Config#configuration-files).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NatsLimits {
    /// The flow-control window: the bytes that may be in flight to one peer. Range: 64 KiB to 1 GiB. Default:
    /// 1 MiB.
    ///
    /// Each message counts as at least 4 KiB. Choose the bandwidth-delay product, and keep the window times
    /// the number of peers below the server's per-client buffer (`max_pending`, 64 MiB by default). On a
    /// [slow line](crate::transport::nats#slow-lines) the transport sends less by itself.
    #[serde(deserialize_with = "input::bytes")]
    pub window: usize,
    /// The maximum number of data bytes per NATS message. Range: 512 bytes to 64 MiB. Default: 64 KiB.
    ///
    /// Longer packets are split across messages, and the server's `max_payload` also applies. Shorter
    /// messages let high-priority frames overtake sooner.
    #[serde(deserialize_with = "input::bytes")]
    pub message: usize,
    /// The maximum number of remote node instances tracked at a time. Range: 2 to 65,536. Default: 4096.
    ///
    /// Further instances are ignored and counted in [`NatsStats::too_many`](super::NatsStats::too_many).
    #[serde(deserialize_with = "input::number")]
    pub peers: usize,
    /// The interval between presence heartbeats. Range: 50 ms to 1 minute. Default: 1 s.
    ///
    /// In a large cluster the interval grows to 20 ms per known node. Heartbeats serve discovery only;
    /// [`LinkConfig`] governs failure detection.
    #[serde(with = "input::duration")]
    pub presence_interval: Duration,
    /// How long a starting node waits for other nodes to answer. Range: 1 ms to 1 minute. Default: 500 ms.
    ///
    /// The wait ends early once the answers show that all nodes are known. Choose a value above the slowest
    /// expected answer. A pause of the process counts as at most a tenth of the window.
    #[serde(with = "input::duration")]
    pub discovery_window: Duration,
    /// How long a starting node waits for an existing holder of its name to answer before it presumes the
    /// holder dead. Range: 1 ms to 1 minute. Default: 1 s.
    ///
    /// The permission check at start-up uses the longer of this and [`LinkConfig::handshake_timeout`]. If the
    /// node's own messages do not come back in that time, the start fails.
    #[serde(with = "input::duration")]
    pub claim_timeout: Duration,
    /// How long a shutdown may spend on sending queued frames, and then again on announcing the departure.
    /// Range: 1 ms to 1 minute. Default: 2 s.
    #[serde(with = "input::duration")]
    pub shutdown_timeout: Duration,
}

impl Default for NatsLimits {
    fn default() -> Self {
        Self {
            window: 1 << 20,
            message: 64 << 10,
            peers: 4096,
            presence_interval: Duration::from_secs(1),
            discovery_window: Duration::from_millis(500),
            claim_timeout: Duration::from_secs(1),
            shutdown_timeout: Duration::from_secs(2),
        }
    }
}

/// The source of the NATS connection.
#[derive(Clone)]
pub(super) enum Source {
    /// Open a new connection at every start.
    Connect(Vec<ServerAddr>, Box<ConnectOptions>),
    /// Use the application's client.
    Client(Client),
}

/// The application's callback for NATS client events.
pub(super) type OnEvent = Arc<dyn Fn(&Event) + Send + Sync>;

/// The validated configuration.
pub(super) struct Settings {
    pub(super) node: NodeId,
    pub(super) source: Source,
    pub(super) prefix: String,
    pub(super) link: LinkConfig,
    pub(super) limits: NatsLimits,
    pub(super) on_event: Option<OnEvent>,
}

/// Configures a [`NatsTransport`]. See the [module documentation](super) for an example.
///
/// Exactly one of [`servers`](NatsBuilder::servers) and [`client`](NatsBuilder::client) is required.
#[must_use = "a builder does nothing until `build` is called"]
pub struct NatsBuilder {
    node: String,
    servers: Vec<String>,
    options: Option<Box<ConnectOptions>>,
    client: Option<Client>,
    prefix: String,
    link: LinkConfig,
    limits: NatsLimits,
    on_event: Option<OnEvent>,
}

impl fmt::Debug for NatsBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print only the number of servers: a URL may contain a password.
        f.debug_struct("NatsBuilder")
            .field("node", &self.node)
            .field("servers", &self.servers.len())
            .field("client", &self.client.is_some())
            .field("prefix", &self.prefix)
            .field("link", &self.link)
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

impl NatsBuilder {
    pub(super) fn new(node: String) -> Self {
        Self {
            node,
            servers: Vec::new(),
            options: None,
            client: None,
            prefix: "muster".to_owned(),
            link: LinkConfig { reconnect_grace: GRACE, ..LinkConfig::default() },
            limits: NatsLimits::default(),
            on_event: None,
        }
    }

    /// Adds servers of one NATS cluster, as a list of URLs separated by commas or whitespace.
    ///
    /// Unless [`NatsBuilder::options`] is set, a URL may contain credentials: `nats://user:password@host` or
    /// `nats://token@host`. They are used for all servers, so all URLs with credentials must agree. Within
    /// credentials, write `%2C` for a comma and `%40` for `@`.
    ///
    /// Brackets around an IP address are optional. Without them, the text after the last colon is the port if the
    /// rest is an address.
    pub fn servers(mut self, servers: impl AsRef<str>) -> Self {
        for entry in servers.as_ref().split(',').map(input::trim) {
            // A password may contain a space, so credentials are split only between complete URLs.
            if !entry.contains('@') || entry.split_whitespace().all(|word| word.contains("://")) {
                self.servers.extend(entry.split_whitespace().map(str::to_owned));
            } else {
                self.servers
                    .extend(entry.lines().map(input::trim).filter(|url| !url.is_empty()).map(str::to_owned));
            }
        }
        self
    }

    /// Sets the client options, such as credentials and TLS, with which each start connects. Default:
    /// [`NatsTransport::connect_options`].
    ///
    /// Build on that default, which reconnects quickly enough for sessions to survive a server restart. Note:
    ///
    /// * Server URLs must not contain credentials. Use `user_and_password` or `token` in the options instead.
    /// * `event_callback` is overwritten. Use [`NatsBuilder::on_event`] instead.
    /// * With `retry_on_initial_connect`, the start waits indefinitely for a server. Wrap it in a timeout;
    ///   dropping the future cancels it.
    /// * With `no_echo`, the start fails, because a node must receive its own messages.
    pub fn options(mut self, options: ConnectOptions) -> Self {
        self.options = Some(Box::new(options));
        self
    }

    /// Uses an already connected client, which stays connected after shutdown.
    ///
    /// Build it from [`NatsTransport::connect_options`]. If its server is silent while another could take it, the
    /// transport [makes it reconnect](crate::transport::nats#failover).
    ///
    /// Cannot be combined with [`servers`](NatsBuilder::servers), [`options`](NatsBuilder::options) or
    /// [`on_event`](NatsBuilder::on_event).
    pub fn client(mut self, client: Client) -> Self {
        self.client = Some(client);
        self
    }

    /// Sets a callback for NATS client events, such as disconnects, slow consumers and server errors.
    ///
    /// The callback runs on a task of the client. A panic in it is caught and logged.
    pub fn on_event(mut self, callback: impl Fn(&Event) + Send + Sync + 'static) -> Self {
        self.on_event = Some(Arc::new(callback));
        self
    }

    /// Sets the leading tokens of all subjects. Must be the same on every node. Default: `muster`.
    ///
    /// The NATS account needs permission to publish and subscribe to `<prefix>.>` only.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets the link timeouts and limits. Use the same values on every node. Default: [`LinkConfig::default`]
    /// with a `reconnect_grace` of 5 s.
    ///
    /// * `reconnect_grace` should exceed the time that a NATS server takes to restart. Frames accepted during
    ///   an outage are kept for that long, and are then lost with the session.
    /// * `ping_interval` must be set and below `ping_timeout`.
    /// * `piece_bytes` is capped at [`NatsLimits::message`], and at 16 KiB or twice `queue_bytes / queue_frames`,
    ///   whichever is larger.
    /// * [`Config::tombstone_ttl`](crate::Config) must exceed the sum of `stall_timeout`, `ping_timeout` and
    ///   `reconnect_grace`.
    pub fn link(mut self, link: LinkConfig) -> Self {
        self.link = link;
        self
    }

    /// Sets the resource limits and the discovery and shutdown timeouts. Default: [`NatsLimits::default`].
    pub fn limits(mut self, limits: NatsLimits) -> Self {
        self.limits = limits;
        self
    }

    /// Validates the configuration and creates the transport. It connects only when the scope starts.
    ///
    /// # Errors
    ///
    /// Returns a [`NatsConfigError`] for the first option that is missing, invalid or in conflict with
    /// another.
    pub fn build(self) -> Result<NatsTransport, NatsConfigError> {
        let Self { node, servers, options, client, prefix, link, limits, on_event } = self;
        input::warn_if_padded("node", &node);
        let node = NodeId::new(node)?;
        let source = match (client, servers.is_empty(), options) {
            (Some(_), false, _) => return Err(NatsConfigError::BesideClient { option: "servers" }),
            (Some(_), true, Some(_)) => return Err(NatsConfigError::BesideClient { option: "options" }),
            (Some(_), true, None) if on_event.is_some() => {
                return Err(NatsConfigError::BesideClient { option: "on_event" });
            }
            (Some(client), true, None) => Source::Client(client),
            (None, true, _) => return Err(NatsConfigError::NoServers),
            (None, false, options) => {
                let (servers, login) = read_servers(&servers)?;
                Source::Connect(servers, apply_login(options, login)?)
            }
        };
        if let Some(allowed) = prefix_error(&prefix) {
            return Err(NatsConfigError::Prefix { given: prefix, allowed });
        }
        check(&limits)?;
        check_link(&link)?;
        // The link layer splits a long frame into chunks of `piece_bytes`. No ping or urgent frame can overtake a chunk
        // that is being sent, so chunks should be short. But each counts towards `queue_frames`, so they must be long
        // enough that a queue reaches `queue_bytes` first.
        let chunk = MIN_WINDOW.max((link.queue_bytes / link.queue_frames).saturating_mul(2));
        let link = LinkConfig { piece_bytes: link.piece_bytes.min(limits.message).min(chunk), ..link };
        Ok(NatsTransport::new(Settings { node, source, prefix, link, limits, on_event }))
    }
}

/// Credentials taken from a server URL. Deliberately not `Debug`.
#[derive(PartialEq, Eq)]
struct Login {
    /// The position of that URL, starting at 1.
    number: usize,
    /// The user name, or the token if there is no password.
    user: String,
    password: Option<String>,
}

/// Parses the server URLs and strips their credentials, so that a logged address cannot reveal them.
fn read_servers(servers: &[String]) -> Result<(Vec<ServerAddr>, Option<Login>), NatsConfigError> {
    let mut read = Vec::new();
    let mut login: Option<Login> = None;
    for (number, given) in (1..).zip(servers) {
        let refused = |error: &dyn fmt::Display| {
            // Pass on only this known message. Others may quote part of the URL.
            let text = error.to_string();
            let known = text.starts_with("NATS server URL is invalid");
            let reason =
                if known { text } else { "expected `nats://host:port` or `tls://host:port`".to_owned() };
            NatsConfigError::Server {
                number,
                reason: format!("{reason} (write a comma in a password as `%2C`)"),
            }
        };
        let mut url =
            normalize_url(given).parse::<ServerAddr>().map_err(|error| refused(&error))?.into_inner();
        if !url.username().is_empty() || url.password().is_some() {
            let unusable = |reason| NatsConfigError::Credentials { number, reason };
            let decoded = |text| decode(text).ok_or_else(|| unusable("invalid percent-encoding or UTF-8"));
            let user = decoded(url.username())?;
            let password = url.password().map(decoded).transpose()?;
            if user.is_empty() {
                return Err(unusable("the user name is missing"));
            }
            let differs = |first: &Login| first.user != user || first.password != password;
            if login.as_ref().is_some_and(differs) {
                return Err(unusable("they differ from those in another URL"));
            }
            login = Some(Login { number, user, password });
            if url.set_username("").is_err() || url.set_password(None).is_err() {
                return Err(refused(&"the host is missing"));
            }
        }
        read.push(ServerAddr::from_url(url).map_err(|error| refused(&error))?);
    }
    Ok((read, login))
}

/// Corrects the brackets around the IP address in a URL.
fn normalize_url(url: &str) -> String {
    let start = url.rfind('@').map(|at| at + 1).or_else(|| url.find("://").map(|at| at + 3));
    let (before, rest) = url.split_at(start.unwrap_or(0));
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = address::normalize(host);
    match host.parse::<std::net::Ipv6Addr>() {
        Ok(portless) => format!("{before}[{portless}]{path}"),
        Err(_) => format!("{before}{host}{path}"),
    }
}

/// Moves URL credentials into the client options, because the client ignores them in an address.
fn apply_login(
    options: Option<Box<ConnectOptions>>,
    login: Option<Login>,
) -> Result<Box<ConnectOptions>, NatsConfigError> {
    match (options, login) {
        (Some(options), None) => Ok(options),
        (None, None) => Ok(Box::new(NatsTransport::connect_options())),
        (None, Some(Login { user, password, .. })) => {
            let options = NatsTransport::connect_options();
            Ok(Box::new(match password {
                Some(password) => options.user_and_password(user, password),
                None => options.token(user),
            }))
        }
        (Some(_), Some(Login { number, .. })) => Err(NatsConfigError::Credentials {
            number,
            reason: "`options` is also set; use `user_and_password` or `token` there instead",
        }),
    }
}

/// Decodes percent-escapes. Returns `None` for an invalid escape or invalid UTF-8.
fn decode(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        if !code.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        bytes.push(u8::from_str_radix(code, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}

fn range<T: PartialOrd + fmt::Debug>(
    option: &'static str,
    given: T,
    allowed: std::ops::RangeInclusive<T>,
    text: &'static str,
) -> Result<(), NatsConfigError> {
    if allowed.contains(&given) {
        return Ok(());
    }
    Err(NatsConfigError::Range { option, given: format!("{given:?}"), allowed: text })
}

fn check(limits: &NatsLimits) -> Result<(), NatsConfigError> {
    range("window", limits.window, 64 << 10..=1 << 30, "64 KiB to 1 GiB")?;
    range("message", limits.message, MIN_MESSAGE..=64 << 20, "512 bytes to 64 MiB")?;
    range("peers", limits.peers, 2..=65_536, "2 to 65,536")?;
    range("presence_interval", limits.presence_interval, 50 * MILLISECOND..=MINUTE, "50 ms to 1 minute")?;
    range("discovery_window", limits.discovery_window, MILLISECOND..=MINUTE, "1 ms to 1 minute")?;
    range("claim_timeout", limits.claim_timeout, MILLISECOND..=MINUTE, "1 ms to 1 minute")?;
    range("shutdown_timeout", limits.shutdown_timeout, MILLISECOND..=MINUTE, "1 ms to 1 minute")
}

fn check_link(link: &LinkConfig) -> Result<(), NatsConfigError> {
    let refused = |given: String, allowed| Err(NatsConfigError::Range { option: "link", given, allowed });
    let Some(ping) = link.ping_interval else {
        return refused(
            "ping_interval None".to_owned(),
            "a ping_interval, because NATS does not report a broken connection to a peer",
        );
    };
    if ping >= link.ping_timeout {
        let given = format!("ping_interval {ping:?} with ping_timeout {:?}", link.ping_timeout);
        return refused(given, "a ping_interval below ping_timeout");
    }
    if u32::try_from(link.max_frame).is_err() || link.max_frame == 0 {
        return refused(format!("max_frame {}", link.max_frame), "a max_frame of 1 byte to 4 GiB - 1");
    }
    if link.piece_bytes == 0 {
        return refused("piece_bytes 0".to_owned(), "piece_bytes of at least 1");
    }
    if link.queue_frames == 0 || link.queue_bytes == 0 {
        let given = format!("queue_frames {} with queue_bytes {}", link.queue_frames, link.queue_bytes);
        return refused(given, "queue_frames and queue_bytes of at least 1");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A user and a password, or a token alone.
    type Credentials = Option<(String, Option<String>)>;

    fn read(servers: &str) -> Result<(Vec<String>, Credentials), NatsConfigError> {
        let NatsBuilder { servers, .. } = NatsTransport::builder("a").servers(servers);
        let (servers, login) = read_servers(&servers)?;
        let servers = servers.iter().map(|server| server.as_url_str().to_owned()).collect();
        Ok((servers, login.map(|login| (login.user, login.password))))
    }

    fn refusal(servers: &str) -> String {
        NatsTransport::builder("a").servers(servers).build().expect_err(servers).to_string()
    }

    #[test]
    fn credentials_in_a_url_are_taken_out_of_it() {
        let (servers, login) = read("nats://me:a%2Cb%40c%C3%A4@one:4222, tls://two").unwrap();
        assert_eq!(servers, ["nats://one:4222", "tls://two"]);
        assert_eq!(login, Some(("me".to_owned(), Some("a,b@cä".to_owned()))));
        let (_, login) = read("one,s3cret@two").unwrap();
        assert_eq!(login, Some(("s3cret".to_owned(), None)), "a token");
        assert_eq!(read("one,two:4222").unwrap().1, None);
        assert!(read("nats://me:x@one,nats://me:x@two").is_ok());
    }

    // Catches: joining the lines of a file into one host name, and splitting a password at a space.
    #[test]
    fn servers_are_read_as_people_write_them() {
        for list in ["one two", "\u{feff}one\r\ntwo\r\n", "nats://me:x@one nats://two", "me:x y@one\ntwo"] {
            assert_eq!(read(list).unwrap().0, ["nats://one", "nats://two"], "{list:?}");
        }
        assert_eq!(read("nats://me:x y@one").unwrap().1, Some(("me".to_owned(), Some("x y".to_owned()))));
    }

    #[test]
    fn no_refusal_shows_a_part_of_a_password() {
        for given in [
            "nats://ok:hush,quiet@host",
            "nats://ok:hush@:x",
            "nats://ok:1,hush://quiet@host",
            "nats://ok:hush@one,nats://ok:quiet@two",
            "nats://:hush@one",
            "nats://ok:hush%zz@one",
            "nats://ok:hush%ff@one",
            "nats://ok:hush%@one",
            "hush://quiet",
        ] {
            let text = refusal(given);
            assert!(text.contains("option `servers`") && text.contains("number "), "{text}");
            assert!(!text.contains("hush") && !text.contains("quiet"), "{given}: {text}");
        }
        assert!(refusal("one,nats://ok:hush@:x").contains("number 2"), "counted from 1");
    }

    #[test]
    fn credentials_in_a_url_are_refused_beside_options() {
        let both = NatsTransport::builder("a").servers("one,nats://me:hush@two");
        let error = both.options(NatsTransport::connect_options()).build().expect_err("both");
        assert!(matches!(error, NatsConfigError::Credentials { number: 2, .. }), "{error}");
        assert!(error.to_string().contains("`options`") && !error.to_string().contains("hush"), "{error}");
    }
}
