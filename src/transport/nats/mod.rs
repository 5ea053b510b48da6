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

mod builder;
mod connection;
mod directory;
mod envelope;
mod event_loop;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod join;
mod shared;
mod subject;
mod traffic;

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use async_nats::{ConnectOptions, Subscriber};
use async_trait::async_trait;
use tokio::sync::Notify;

pub use async_nats;
pub use builder::{NatsBuilder, NatsConfigError, NatsLimits};
pub use shared::NatsStats;

use super::{Frame, Inbound, SendError, Transport, TransportError};
use crate::sync::Mutex;
use crate::types::{NodeId, Peer};
use builder::Settings;
use shared::{Progress, Shared};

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
    running: Mutex<Running>,
    last_incarnation: AtomicU64,
}

#[derive(Default)]
struct Running {
    /// Present while a start is in progress. Notifying it cancels the start.
    starting: Option<Arc<Notify>>,
    end: Option<Arc<Shared>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Some(end) = &self.running.get_mut().end {
            end.stop();
        }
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
    /// They detect a dead server within seconds and wait at most 250 ms between reconnection attempts,
    /// because sessions survive an outage only for `reconnect_grace`.
    pub fn connect_options() -> ConnectOptions {
        ConnectOptions::new()
            .ping_interval(Duration::from_secs(2))
            .connection_timeout(Duration::from_secs(2))
            .reconnect_delay_callback(|attempts| match attempts {
                0 | 1 => Duration::ZERO,
                n => Duration::from_millis((2_u64 << n.min(8)).min(250)),
            })
    }

    /// Returns the counters of the current incarnation, or of the last one if the transport has stopped.
    pub fn stats(&self) -> NatsStats {
        let end = self.0.running.lock().end.clone();
        end.map(|end| end.stats()).unwrap_or_default()
    }

    /// Stops immediately without notifying the peers, as `kill -9` would. Intended for tests.
    ///
    /// Nothing is reported after this returns. Until [`Transport::shutdown`] is called, sends succeed and
    /// their frames are discarded, so that the router cannot conclude from [`SendError::NoLink`] that a frame
    /// had no receiver. The transport can be started again after the shutdown.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Once the future has been polled, the transport stops in the background.
    pub async fn crash(&self) {
        let end = self.0.running.lock().end.clone();
        let Some(end) = end else { return };
        end.crash();
        end.ended().await;
    }

    fn new(settings: Settings) -> Self {
        Self(Arc::new(Inner { settings, running: Mutex::default(), last_incarnation: AtomicU64::new(0) }))
    }
}

/// Clears the start-in-progress marker, and stops the event loop if `start` fails or is cancelled.
struct StartGuard<'a>(&'a Inner, Option<Arc<Shared>>);

impl Drop for StartGuard<'_> {
    fn drop(&mut self) {
        self.0.running.lock().starting = None;
        if let Some(end) = &self.1 {
            end.stop();
        }
    }
}

#[async_trait]
impl Transport for NatsTransport {
    fn node(&self) -> &NodeId {
        &self.0.settings.node
    }

    fn max_frame(&self) -> usize {
        self.0.settings.link.max_frame
    }

    /// Connects to NATS, claims the node's name, and waits until every node that answers has been linked, has
    /// refused the link, or has been tried for `handshake_timeout`.
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        let cancelled = Arc::new(Notify::new());
        {
            let mut running = self.0.running.lock();
            if running.starting.is_some() || running.end.as_ref().is_some_and(|end| !end.is_gone()) {
                return Err(TransportError::AlreadyStarted { node: self.node().clone() });
            }
            running.starting = Some(cancelled.clone());
        }
        let mut guard = StartGuard(&self.0, None);
        let stopped = || TransportError::Failed { reason: "the node was stopped during start-up".to_owned() };
        let end = tokio::select! {
            joined = self.0.join(inbound) => joined?,
            () = cancelled.notified() => return Err(stopped()),
        };
        guard.1 = Some(end.clone());
        let mut progress = end.progress.clone();
        let result = match progress.wait_for(|progress| *progress != Progress::Starting).await.as_deref() {
            Ok(Progress::Started) => Ok(end.links.lock().me().clone()),
            Ok(Progress::Superseded(live)) => {
                Err(TransportError::Superseded { node: self.node().clone(), live: *live })
            }
            Ok(Progress::Failed(reason)) => Err(failed(reason)),
            Ok(Progress::Starting) | Err(_) => Err(stopped()),
        };
        if result.is_ok() {
            guard.1 = None;
        } else {
            end.ended().await;
        }
        result
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let end = self.0.running.lock().end.clone();
        let Some(end) = end else { return Err(SendError::NoLink(frame)) };
        // Retry on this incarnation only. The next one has its own waiters.
        end.waiters.send(to, frame, |to, frame| end.try_send(to, frame)).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let end = self.0.running.lock().end.clone();
        match end {
            Some(end) => end.try_send(to, frame),
            None => Err(SendError::NoLink(frame)),
        }
    }

    async fn shutdown(&self) {
        let end = {
            let running = self.0.running.lock();
            if let Some(starting) = &running.starting {
                starting.notify_one();
            }
            running.end.clone()
        };
        if let Some(end) = end {
            end.stop();
            end.ended().await;
        }
    }
}

fn failed(error: impl fmt::Display) -> TransportError {
    TransportError::Failed { reason: error.to_string() }
}

/// The three subscriptions of a node.
struct Subscriptions {
    inbox: Subscriber,
    presence: Subscriber,
    name: Subscriber,
}

async fn within<T>(time: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(time, future).await.ok()
}
