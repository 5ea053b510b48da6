//! A transport over an existing NATS cluster, which needs no open ports between the nodes. Requires the
//! `nats` feature.
//!
//! ```no_run
//! use muster_router::{Muster, transport::nats::NatsTransport};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = NatsTransport::builder("chat-1")
//!     .servers("nats://nats-1:4222,nats://nats-2:4222")
//!     .options(NatsTransport::connect_options().user_and_password("chat".into(), "secret".into()))
//!     .build()?;
//! let muster = Muster::builder("rooms").transport(transport).start().await?;
//! # drop(muster);
//! # Ok(())
//! # }
//! ```
//!
//! # Reliability
//!
//! Core NATS delivers at most once, has no connections between clients, and drops messages for a slow
//! subscriber. This transport therefore emulates a **raw connection**: each end contributes a random number
//! to its identifier, every message carries a sequence number, and a missing, reordered or duplicated message
//! closes it. The [link layer](super::link) then resumes the session on a new raw connection and retransmits
//! the frames that did not arrive.
//!
//! The same mechanism covers a server restart. If NATS returns within `reconnect_grace`, no frame is lost and
//! no peer is reported down. After a longer outage the peers are reported down, and up again once NATS is
//! back.
//!
//! # Subjects
//!
//! All subjects lie under `<prefix>.<scope>`:
//!
//! | subject | purpose |
//! |---|---|
//! | `presence` | heartbeats from every node, about once a second |
//! | `name.<node>` | subscribed to by the one live node with that name |
//! | `node.<node>.<instance>.<lane>` | traffic for one node; `<instance>` is random per start |
//!
//! The account needs permission to publish and subscribe to `<prefix>.>`. The start fails if the node cannot
//! use its own subjects. JetStream is not used.
//!
//! # Runtime
//!
//! Each node runs one task, which makes all reports to its [`Inbound`] handle; `try_send` only queues.
//! Requires a Tokio runtime of either flavour with the time and I/O drivers enabled.
//!
//! # Failures
//!
//! | event | result |
//! |---|---|
//! | a node is killed | The next message to it gets a "no responders" reply. It is suspect at once, and down after `reconnect_grace` plus 350 ms. |
//! | a node freezes or its machine disappears | It is suspect after `suspect_after`, and down after `ping_timeout`. |
//! | the server restarts, or a client disconnects | The affected links are suspect. Nothing is lost if the outage ends within `reconnect_grace`. Sessions last 350 ms longer, for the next reconnect of a client with `connect_options()`. |
//! | a server freezes | Its nodes [move to another server](#failover) after 1.2 s. Nothing is lost if the links resume within `ping_timeout`. |
//! | the permission to subscribe is revoked | The node subscribes again until that succeeds. Its links behave as in a disconnect. |
//! | a starting node has other `vnodes` than the running ones | It is not ready until its first link, and `until_ready` gives the refusals. The running nodes are not affected. |
//! | NATS is unavailable for longer | Every node is alone and misses the others' broadcasts. They reconnect when NATS returns. |
//! | a slow consumer | The gap causes a retransmission with a smaller window, which then grows again. |
//! | a second node uses a live name | Its start fails. A holder of the name that does not answer within `claim_timeout` is superseded, and stops serving when it resumes. |
//! | `shutdown` | Queued frames are sent for up to `shutdown_timeout`. A goodbye then takes the node down at its peers. |
//!
//! A node that cannot receive reports `Problem::Offline`, and is neither ready nor serving until it recovers. It checks
//! a silent subscription by publishing to it. This also covers a client given to `.client(..)`, which does not pass the
//! server's errors on; detection then takes up to 60 % of `ping_timeout`, or up to 12 times `ping_timeout` if only some
//! subjects are revoked.
//!
//! Small packets to one node share a NATS message, and large ones are split to fit the server's `max_payload`. At most
//! `window` bytes are in flight to each node.
//!
//! While NATS is unavailable, all peers are suspect, and receipts do not wait for suspect peers. A broadcast that is
//! confirmed during the outage arrives only if NATS returns within `reconnect_grace`. A longer grace keeps a killed
//! node in the view for longer, and its groups are flooded meanwhile.
//!
//! # Slow lines
//!
//! All peers share a node's line to its server. They take turns in chunks of 16 KiB, and the node keeps only as much in
//! flight as the line carries in a round trip plus a twelfth of `ping_timeout` (250 ms). Pings and acknowledgements
//! pass the data that is held back, so a large broadcast ends no session. The node measures its uplink with messages to
//! itself, and the path to each peer with that peer's replies. Each limit starts at 16 KiB and at most doubles per
//! round trip.
//!
//! With the default timeouts, a line must carry one chunk per second, a chunk for each receiving peer within
//! `stall_timeout`, and a chunk from each sending peer within 2 s. At 1 Mbit/s that allows about 70 receivers, or
//! 15 senders, at a time. Raise `ping_timeout` and `stall_timeout` for more. A line that slows down abruptly must first
//! carry the chunks that were in flight, which can end sessions.
//!
//! # Failover
//!
//! A node looks for another server when it has received no byte for 40 % of `ping_timeout` (1.2 s), or for longer if
//! its round trip to the server exceeded a sixth of `ping_timeout` at the start. It opens a new connection every
//! 100 ms: to the configured servers in their order, and then also to those that the cluster advertises. An unreachable
//! address, or a load balancer that picks the frozen server again, therefore delays it little. The node uses the first
//! connection that succeeds, unless the old one has received something by then.
//!
//! After an ordinary disconnect the client reconnects by itself, to a random server or as `retain_servers_order()`
//! says. With `connect_options()` it first checks which servers greet it within 250 ms, and if one hangs, it takes the
//! first that does.
//!
//! A client given to `.client(..)` cannot be replaced. The node makes it reconnect if its server no longer greets and
//! another does. The sessions can end first if the client's socket is full, its servers expect TLS first, only its own
//! connection is dead, or a load balancer picks the frozen server again. Prefer `.servers(..)` with `.options(..)`, and
//! otherwise build the client from `connect_options()`.
//!
//! The client's `connection_timeout` covers the TCP, TLS and NATS handshakes with one server. Raise it for a slower
//! handshake. Each server that hangs delays a start by that time.
//!
//! # Monitoring
//!
//! [`NatsTransport::stats`] counts messages, gaps, slow consumers and lost connections. `.on_event(..)` receives the
//! client's events. `nats sub 'muster.rooms.presence'` shows the nodes of the scope `rooms`, and
//! `muster.rooms.node.chat-1.>` carries the traffic to one node, by lane.
//!
//! Each scope needs its own transport value. Scopes on one NATS cluster stay separate, because every subject contains
//! the scope's name.
//!
//! # TLS providers
//!
//! With `nats-no-provider`, pass a configuration from `ClientConfig::builder_with_provider` to
//! `ConnectOptions::tls_client_config`. Otherwise the client uses the installed default provider, or else the only one
//! in the build. If there is neither, the start fails with `StartError::TransportPanicked`. A connection without TLS
//! needs no provider.

// Terms, beside those in `transport/mod.rs` and `link`:
//
// * An *instance* is one run of a node, identified by a random id. Its *epoch* counts its reconnects to NATS.
// * A raw connection is a byte stream to one instance, emulated with numbered `Data` messages. The *dialer* requests it
//   with `Open`, and the *acceptor* answers with `Accept`.
// * *Credit* is a receiver's cumulative report of how much it has received.
// * The *uplink* is the line to the NATS server, which all connections share.

mod builder;
mod congestion;
mod connection;
mod directory;
mod envelope;
mod failover;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod greeting;
mod io;
mod join;
mod opener;
mod outbox;
mod output;
mod recently_closed;
mod server;
mod stats;
mod subject;
mod subscriptions;
mod table;

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::ConnectOptions;
use async_trait::async_trait;

pub use async_nats;
pub use builder::{NatsBuilder, NatsConfigError, NatsLimits};
pub use stats::NatsStats;

use super::driver::{self, LinkDriver, Slot, StartGuard, Stop, next_incarnation};
use super::{Frame, Inbound, SendError, Transport, TransportError};
use crate::runtime::sync::MutexGuard;
use crate::runtime::timing::exponential;
use crate::types::{NodeId, Peer};
use builder::Settings;
use greeting::ServerChoice;
use stats::Signals;

/// The client's longest wait between its attempts to reconnect.
const MAX_RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// The transport of one node over NATS. Clones refer to the same transport. See the [module
/// documentation](self) for an example.
///
/// Starting it while it runs fails with [`TransportError::AlreadyStarted`]. Starting it while another node
/// runs under the same name fails with [`TransportError::Superseded`]. If that node does not answer, because
/// it is frozen or cut off, the new node takes over the name; the old one reports every peer down and stops
/// when it returns.
///
/// Dropping the last clone shuts the node down gracefully.
#[derive(Clone)]
pub struct NatsTransport(Arc<Inner>);

struct Inner {
    settings: Settings,
    slot: Slot<Shared>,
    /// True from a simulated crash until the next shutdown or start.
    crashed: AtomicBool,
}

/// One incarnation of a node on NATS.
struct Shared {
    driver: LinkDriver,
    signals: Arc<Signals>,
}

impl Shared {
    fn stats(&self) -> MutexGuard<'_, NatsStats> {
        self.signals.stats.lock()
    }
}

impl AsRef<LinkDriver> for Shared {
    fn as_ref(&self) -> &LinkDriver {
        &self.driver
    }
}

impl fmt::Debug for NatsTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsTransport").field("node", self.node()).finish_non_exhaustive()
    }
}

impl NatsTransport {
    /// Returns a builder for the transport of the node named `node`.
    pub fn builder(node: impl Into<String>) -> NatsBuilder {
        NatsBuilder::new(node.into())
    }

    /// Returns NATS client options that suit this transport. Add credentials and TLS settings to them, and
    /// pass them to [`NatsBuilder::options`].
    ///
    /// These options ping every 2 s, allow 2 s for a handshake (`connection_timeout`), and wait at most 250 ms
    /// between attempts. A reconnect skips the servers that hang. To choose the server yourself, set
    /// `reconnect_to_server_callback`.
    ///
    /// Do not shorten `ping_interval`: pings wait behind data, so a large broadcast could disconnect a slow line.
    /// The transport itself [leaves a frozen server](crate::transport::nats#failover).
    pub fn connect_options() -> ConnectOptions {
        let choice = ServerChoice::default();
        ConnectOptions::new()
            .ping_interval(Duration::from_secs(2))
            .connection_timeout(Duration::from_secs(2))
            .reconnect_to_server_callback(move |pool, _| choice.clone().choose(pool))
            .reconnect_delay_callback(|attempts| {
                let failures = u32::try_from(attempts.saturating_sub(1)).unwrap_or(u32::MAX);
                exponential(Duration::from_millis(8), MAX_RECONNECT_DELAY, failures)
            })
    }

    /// Returns the counters of the current incarnation, or of the last one if the transport has stopped.
    pub fn stats(&self) -> NatsStats {
        let Some(end) = self.0.slot.latest() else { return NatsStats::default() };
        let (link, peers) = end.driver.links(|links| (links.stats(), links.peers().count()));
        NatsStats { link, peers, ..*end.stats() }
    }

    /// Stops immediately without notifying the peers, as `kill -9` would. Intended for tests.
    ///
    /// Nothing is reported after this returns. Until [`Transport::shutdown`] is called, sends succeed and
    /// their frames are discarded, so that the scope cannot conclude from [`SendError::NoLink`] that a frame
    /// had no receiver. The transport can be started again after the shutdown.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Once the future has been polled, the transport stops in the background.
    pub async fn crash(&self) {
        if self.0.slot.running().is_some() {
            self.0.crashed.store(true, Ordering::Release);
        }
        self.0.slot.stop(Stop::Abort).await;
    }

    fn new(settings: Settings) -> Self {
        Self(Arc::new(Inner { settings, slot: Slot::new(), crashed: AtomicBool::new(false) }))
    }

    /// Turns a send error into success after a simulated crash. A killed process would see no error, and the scope
    /// must not conclude from one that the frame had no receiver.
    fn unless_crashed(&self, sent: Result<(), SendError>) -> Result<(), SendError> {
        match sent {
            Err(_) if self.0.crashed.load(Ordering::Acquire) => Ok(()),
            sent => sent,
        }
    }
}

#[async_trait]
impl Transport for NatsTransport {
    fn node(&self) -> &NodeId {
        &self.0.settings.node
    }

    fn allows_deferred_sends(&self) -> bool {
        true
    }

    fn max_frame(&self) -> usize {
        self.0.settings.link.max_frame
    }

    /// Connects to NATS, claims the node's name, and waits until every node that answers has been linked, has
    /// refused the link, or has been tried for `handshake_timeout`.
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        let Inner { settings, slot, crashed } = &*self.0;
        let (end, alive) = slot.begin(|last| {
            let me = Peer::new(settings.node.clone(), next_incarnation(None, last));
            let (driver, alive) = LinkDriver::new(me, inbound, settings.link.clone());
            driver.links(crate::transport::link::Links::delay_acks);
            driver.links(|links| links.allow_last_dial(MAX_RECONNECT_DELAY));
            let wake = driver.waker().clone();
            let on_event = settings.on_event.clone();
            let signals = Arc::new(Signals { wake, on_event, ..Signals::default() });
            Ok((Arc::new(Shared { driver, signals }), alive))
        })?;
        crashed.store(false, Ordering::Release);
        let guard = StartGuard::new(|| end.driver.stop(Stop::Graceful));
        let io = tokio::select! {
            joined = self.0.join(&end) => joined?,
            () = end.driver.stopping() => return Err(driver::stopped_during_start()),
        };
        tokio::spawn(driver::run(end.clone(), io, alive));
        guard.started(&end.driver).await
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.unless_crashed(self.0.slot.send(to, frame).await)
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.unless_crashed(self.0.slot.try_send(to, frame))
    }

    async fn shutdown(&self) {
        self.0.crashed.store(false, Ordering::Release);
        self.0.slot.stop(Stop::Graceful).await;
    }
}

fn failed(error: impl fmt::Display) -> TransportError {
    TransportError::Failed { reason: error.to_string() }
}

async fn within<T>(time: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(time, future).await.ok()
}
