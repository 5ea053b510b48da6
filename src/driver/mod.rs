//! Runs a node on Tokio: the tasks, timers and threads around the sans-IO cores.
//!
//! ```text
//!   transport ──▶ Port ──▶ admission ──▶ inbound ──┐                    ┌─▶ a sender task per peer and lane
//!   Muster ──▶ broadcasts, joins ──────────────────┼─▶ update ─▶ Node ──┼─▶ waiting joins and receipts
//!   timer task ────────────────────────────────────┘                    └─▶ watchers, events, the work task
//! ```
//!
//! The [`Driver`] connects parts that each own their state, such as [`Sessions`], [`Broadcasts`] and [`Deliveries`]. A
//! part that needs another one takes the driver as an argument. The driver's own methods are mainly in four files: this
//! one starts and stops it, `inbound` has the transport's inputs, `facade` has the calls of the handles and extensions,
//! and `effects` carries out the node's effects.
//!
//! The thread that brings an input also carries out its effects ([`Driver::update`]), so an input has taken effect
//! when the call returns. Tasks do only the work that must wait for capacity or that takes long: queued broadcasts
//! and deliveries, and row transfers. No lock is held across an await or a call to a subscriber. A lock of the session
//! is held while the transport takes a frame, or the relay's lock if the transport allows no deferred sends. So
//! `try_send` must not call the scope.
//!
//! # Terms
//!
//! These add to the glossary of `guide/internals.md`, and to the terms of `node`, `node::relay` and `delivery`.
//!
//! * The `Node` is the scope's routing core. An *effect* is an action that it asks of the driver, such as waking a task
//!   or answering a join. An *extension* is a layer above it, such as the cache.
//! * A *ticket* is a number that a caller passes with its request, and that the node returns with the result.
//! * A *pipeline* is the state behind a `Publisher`. Its *credit* is the bytes that it may send before it consults its
//!   congestion window again.

pub(crate) mod accepted;
mod admission;
mod backlog;
mod broadcasts;
pub(crate) mod calls;
pub(crate) mod carrier;
mod cluster_wait;
pub(crate) mod counting;
mod deliver;
mod effects;
pub(crate) mod events;
pub(crate) mod extension;
mod facade;
mod fanout;
mod flush_queue;
mod gaps;
mod gate;
pub(crate) mod gather;
pub(crate) mod groups;
mod inbound;
pub(crate) mod introduction;
mod local_deliveries;

mod majority;
pub(crate) mod member;
pub(crate) mod missing;
mod out;
mod outdated;
pub(crate) mod pipeline;
mod port;
pub(crate) mod readiness;
pub(crate) mod receipts;
pub(crate) mod reentry;
pub(crate) mod registry;
pub(crate) mod reminder;
pub(crate) mod session;
mod shutdown;
pub(crate) mod stats;
pub(crate) mod subscriber;
mod tasks;
mod transfers;
mod undecodable;
mod waiting;
mod waits;
mod zones;

use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::config::{Config, Zone};
use crate::delivery::ClosedReason;
use crate::error::StartError;
use crate::node::relay::MIN_WINDOW;
use crate::node::{JoinRefused, Node, Published, Settings, Status, Ticket, Time};
use crate::runtime::suspensions::Suspensions;
use crate::transport::{Inbound, LinkAccess, Terms, Transport, TransportError};
use crate::view::{View, ViewHash};
use crate::wire;

use admission::Admission;
use broadcasts::Broadcasts;
use calls::Calls;
use carrier::Carrier;
use events::EventHub;
use extension::Extension;
use fanout::Deliveries;
use gaps::GapTracker;
use majority::Majority;
use member::Member;
use port::Port;
use readiness::ReadinessGate;
use registry::Registry;
use reminder::Reminder;
use session::Sessions;
use shutdown::Shutdown;
use stats::Stats;
use tasks::Tasks;
use undecodable::DecodeErrors;
use waiting::Waiting;
use zones::ZoneWatch;

/// A snapshot of a scope's status and view, as published by [`Muster::changes`](crate::Muster::changes).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScopeState {
    /// Whether this node is ready. See [`Muster::status`](crate::Muster::status).
    pub status: Status,
    /// The committed view.
    pub view: View,
    /// The hash of `view`.
    pub view_hash: ViewHash,
    /// True once the initial discovery of peers has finished. Joins wait for this.
    pub settled: bool,
    /// True if this node is draining.
    pub draining: bool,
    /// True if a newer incarnation of this node has replaced it.
    pub superseded: bool,
    /// True once the scope has stopped.
    pub stopped: bool,
}

impl ScopeState {
    fn of(published: &Published) -> Self {
        Self {
            status: published.status,
            view: published.view.clone(),
            view_hash: published.hash,
            settled: published.settled,
            draining: published.draining,
            superseded: published.superseded,
            stopped: false,
        }
    }
}

/// Shuts the transport down if the start is cancelled while the transport is starting.
struct Unfinished {
    transport: Option<Arc<dyn Transport>>,
    runtime: tokio::runtime::Handle,
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        let Some(transport) = self.transport.take() else { return };
        let mut shutdown = Box::pin(async move { transport.shutdown().await });
        // The shutdown begins here. A task could run after the next start of this transport, and would stop that one.
        let _entered = self.runtime.enter();
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let polled = crate::runtime::panics::catch(|| shutdown.as_mut().poll(&mut context));
        if polled.is_ok_and(|poll| poll.is_pending()) {
            drop(self.runtime.spawn(shutdown));
        }
    }
}

/// The runtime of one scope on one node.
pub(crate) struct Driver {
    pub(crate) scope: String,
    pub(crate) config: Config,
    pub(crate) zone: Option<Zone>,
    pub(crate) runtime: tokio::runtime::Handle,
    start: Instant,
    /// The time that the transport took to start. It chose the incarnation before that, and `start` comes after.
    #[cfg_attr(not(feature = "cache"), expect(dead_code, reason = "only the owners' clock needs it"))]
    pub(crate) transport_start: Time,
    pub(crate) node: Node<Member>,
    extensions: Vec<Box<dyn Extension>>,

    // The network.
    pub(crate) carrier: Carrier,
    admission: Admission,
    pub(crate) sessions: Sessions,
    pub(crate) link_access: LinkAccess,
    pub(crate) calls: Calls,
    pub(crate) decode_errors: DecodeErrors,

    // The members and their messages.
    pub(crate) registry: Registry,
    pub(crate) joins: Waiting<Ticket, Result<(), JoinRefused>>,
    broadcasts: Broadcasts,
    pub(crate) deliveries: Deliveries,
    gaps: GapTracker,

    // The state that the application observes.
    pub(crate) readiness: ReadinessGate,
    pub(crate) majority: Majority,
    zone_watch: ZoneWatch,
    reminder: Reminder,
    pub(crate) suspensions: Arc<Suspensions>,
    pub(crate) stats: Arc<Stats>,
    pub(crate) events: EventHub,
    pub(crate) state: watch::Sender<ScopeState>,
    /// Notified on each state change and timer tick, for callers such as a drain that wait for a condition.
    pub(crate) pulse: Notify,

    pub(crate) tasks: Tasks,
    shutdown: Shutdown,
}

// Start and shutdown.
impl Driver {
    /// Starts the transport and the scope's tasks.
    pub(crate) async fn start(
        scope: String,
        mut config: Config,
        transport: Arc<dyn Transport>,
        extensions: Vec<Box<dyn Extension>>,
    ) -> Result<Arc<Self>, StartError> {
        let runtime = tokio::runtime::Handle::try_current().map_err(|error| {
            StartError::Transport(TransportError::Failed { reason: format!("no tokio runtime: {error}") })
        })?;
        let zone = config.checked_zone()?;
        let max_frame = transport.max_frame();
        let chunk_bytes = check_frames(&config, max_frame)?;
        let port = Arc::new(Port::default());
        let terms = Terms { scope: scope.clone(), vnodes: config.vnodes, protocol: u16::from(wire::MAJOR) };
        let receiver: Arc<dyn crate::transport::Receiver> = port.clone();
        let inbound = Inbound::new(Arc::downgrade(&receiver), terms)
            .with_singleton_timeout(config.singleton_timeout)
            .with_min_nodes(config.min_nodes);
        let link_access = inbound.link_access();
        let mut unfinished = Unfinished { transport: Some(transport.clone()), runtime: runtime.clone() };
        let began = Instant::now();
        let started = crate::runtime::panics::catch_future(|| transport.start(inbound)).await;
        let started = started.map_err(|panicked| StartError::TransportPanicked { message: panicked.0 })?;
        unfinished.transport = None;
        let me = match started {
            Ok(me) => me,
            Err(TransportError::AlreadyStarted { node }) => {
                return Err(StartError::AlreadyJoined { scope, node });
            }
            Err(error) => return Err(error.into()),
        };
        config.adapt_to(link_access.times());
        let mut settings = Settings::from(&config);
        settings.hash_seed = random_seed();
        settings.chunk_bytes = settings.chunk_bytes.min(chunk_bytes);
        if link_access.is_attached() {
            // The link driver applies this timeout, and discounts pauses. The node's own timer could fire first, and
            // release the joins before the seeds have had time to answer.
            settings.singleton_timeout = Time::MAX;
        }
        let start = Instant::now();
        // The nodes of a memory network share their machine.
        let suspensions = Arc::new(Suspensions::new(!link_access.is_in_memory()));
        let gaps = GapTracker::new(&settings, max_frame);
        let majority = Majority::new(me.clone(), &settings);
        let node = Node::new(me, settings, Time::ZERO);
        node.control_congestion(MIN_WINDOW);
        let state = watch::Sender::new(ScopeState::of(&node.published()));
        let seed = random_seed();
        let deliveries = Deliveries::new(&config, seed);
        let broadcasts = Broadcasts::new(node.settings(), deliveries.notifier());
        let stats = Arc::<Stats>::default();
        let driver = Arc::new(Self {
            carrier: Carrier::new(transport, max_frame, stats.clone()),
            admission: Admission::default(),
            sessions: Sessions::new(seed),
            calls: Calls::new(),
            decode_errors: DecodeErrors::new(stats.clone()),
            registry: Registry::new(seed),
            joins: Waiting::new(),
            readiness: ReadinessGate::new(&config),
            zone_watch: ZoneWatch::default(),
            reminder: Reminder::default(),
            events: EventHub::default(),
            pulse: Notify::new(),
            tasks: Tasks::new(runtime.clone()),
            shutdown: Shutdown::default(),
            scope,
            config,
            zone,
            link_access,
            runtime,
            start,
            suspensions,
            transport_start: start - began,
            node,
            extensions,
            broadcasts,
            deliveries,
            gaps,
            majority,
            stats,
            state,
        });
        tasks::spawn_all(&driver);
        for extension in driver.extensions() {
            extension.start(&driver);
        }
        shutdown::spawn_supervisor(&driver, port.clone());
        // Replays the reports that the transport made while it was starting.
        port.open(&driver);
        Ok(driver)
    }

    /// Starts the shutdown. The supervisor task completes it, so this may be called from `Drop`.
    pub(crate) fn begin_stop(&self) {
        self.shutdown.request();
    }

    /// Waits until the shutdown is complete.
    pub(crate) async fn stopped(&self) {
        self.shutdown.until_complete().await;
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.shutdown.is_requested()
    }

    /// Fails every waiting call and removes every member. The transport has already stopped.
    fn close(&self) {
        self.joins.close();
        self.broadcasts.close_admission(&self.stats);
        self.broadcasts.receipts().close();
        self.deliveries.close();
        self.calls.close();
        self.close_members(ClosedReason::Stopped);
        self.events.close();
        self.state.send_modify(|state| state.stopped = true);
        self.pulse.notify_waiters();
    }

    /// Removes every member and refuses later joins.
    fn close_members(&self, reason: ClosedReason) {
        let (members, mailboxes) = self.registry.close();
        for mailbox in &mailboxes {
            mailbox.close(reason);
        }
        let now = self.now();
        for member in &members {
            // Never the last handle: `members` holds another, which is dropped below under no lock.
            drop(self.node.leave(member.group().as_bytes(), member.id().number, now));
        }
        drop(members);
    }
}

// Time.
impl Driver {
    /// Time since the start, on tokio's clock (which tests may pause).
    pub(crate) fn now(&self) -> Time {
        self.since(Instant::now())
    }

    /// Converts a clock reading to time since the start.
    pub(crate) fn since(&self, instant: Instant) -> Time {
        instant.saturating_duration_since(self.start)
    }

    /// Returns the clock reading at which the scope started.
    pub(crate) fn started_at(&self) -> Instant {
        self.start
    }
}

/// Bytes reserved in a frame for headers, sequence numbers and node names.
const FRAME_REST: usize = 64 << 10;

/// Checks that the largest allowed broadcast fits a frame. Returns the bytes of group names that fit one.
fn check_frames(config: &Config, max_frame: usize) -> Result<usize, StartError> {
    let Config { max_payload_len, max_group_len, .. } = *config;
    let needed = max_payload_len.saturating_add(max_group_len).saturating_add(FRAME_REST);
    if max_frame < needed {
        return Err(StartError::FrameLimit { max_frame, needed, max_payload_len, max_group_len });
    }
    Ok(max_frame - FRAME_REST)
}

/// Returns a hash seed that differs in every process, so that clients cannot choose colliding group names.
pub(crate) fn random_seed() -> u64 {
    std::collections::hash_map::RandomState::new().build_hasher().finish()
}
