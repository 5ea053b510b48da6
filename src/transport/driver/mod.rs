//! The link driver: runs one incarnation's [`Links`] on Tokio, under every transport.
//!
//! ```text
//!   try_send ─▶ ┌────────────┐ ─▶ output ─▶ ┌──────────────────┐
//!               │ LinkDriver │              │ Io: the network, │
//!   Inbound ◀── └────────────┘ ◀─ input ─── │ and discovery    │
//!                 one task: timers, start-up, problems, shutdown
//! ```
//!
//! A transport implements [`Io`] and keeps its incarnations in a [`Slot`]. It either moves all packets in the
//! driver's task (memory, NATS), or gives each connection a [`RawHandle`] and tasks of its own (TCP,
//! endpoint).
//!
//! Any task may feed input to the link layer. Ordinary frames are queued, received and written with the state locked
//! for reading, and their reader reports them itself, beside the readers of other connections. Every other input locks
//! the state for writing, and its effects run alone: on the task that has caused them, unless another is still
//! reporting and will pick them up (a combining lock). Invariants:
//! * The reports about one peer are ordered and never overlap, and the lock is not held during a report.
//! * Nothing is written while effects are pending or running alone, because a peer must not hear of a session before
//!   the scope has. While a reader reports frames, only the acknowledgement to their sender is held back.
//! * Nothing is reported once the driver has halted.

mod access;
mod effects;
mod handle;
mod silent_seeds;
mod slot;
mod startup;
mod task;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use smallvec::SmallVec;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::link::{LinkConfig, Links, RawId, Refusal, Time};
use super::waiters::SendWaiters;
use super::{Frame, Inbound, SendError, TransportError, cork};
use crate::runtime::sync::modelled::atomic::AtomicUsize;
use crate::runtime::sync::{RwLock, RwLockWriteGuard};
use crate::types::{Incarnation, NodeId, Peer, VecMap, VecSet};
pub(crate) use access::LinkAccess;
#[cfg(feature = "tcp-no-provider")]
pub(crate) use handle::DirectWriter;
pub(crate) use handle::{RawHandle, WriterStep, is_dialled};
pub(crate) use silent_seeds::Seeds;
pub(crate) use slot::{Slot, StartGuard, next_incarnation};
pub(crate) use startup::Awaited;
pub(crate) use task::{Io, run};

/// The progress of a start. Only `Starting` ever changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Starting,
    Started(Peer),
    /// A live node with this incarnation holds the local name.
    Superseded(Incarnation),
    Failed(&'static str),
}

/// Held by each task of an incarnation, which has ended once all guards are dropped.
pub(crate) type TaskGuard = Arc<watch::Sender<Phase>>;

/// How an incarnation stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// Write the queued frames and notify the peers.
    Graceful,
    /// Stop at once, as a killed process would.
    Abort,
}

/// An input for the driver's task, from an effect or from the transport.
#[derive(Debug)]
#[cfg_attr(
    not(all(feature = "tcp-no-provider", feature = "nats-no-provider")),
    allow(dead_code, reason = "some events come from one transport only")
)]
pub(crate) enum Event {
    /// A session began or resumed, and the scope has been told.
    Linked(NodeId),
    /// A session became suspect or ended.
    Unlinked(NodeId),
    /// One of the two ends refused the link handshake.
    Refused { raw: RawId, node: Option<NodeId>, refusal: Refusal },
    /// A dial was refused before the link handshake, for example by authentication.
    DialRefused { peer: String, reason: String },
    /// The link layer raised the local incarnation during the start, because a peer had already seen this node's name
    /// with an equal or higher one.
    Reborn,
    /// A live node with this incarnation holds the local name.
    Superseded(Incarnation),
    /// The transport cannot receive, for this reason. `None` means that it can again.
    Offline(Option<String>),
    /// The start cannot complete. Ignored after the start.
    StartFailed(&'static str),
}

struct State {
    links: Links,
    /// The connections that have tasks of their own.
    handles: VecMap<RawId, Arc<RawHandle>>,
    /// Connections that tried to write while effects were pending.
    waiting_writers: VecSet<RawId>,
    /// The suspect peers whose host refused the last dial, which suggests that their process has ended.
    refused: VecSet<NodeId>,
    last_raw: u64,
    events: Vec<Event>,
    /// True while a task is running effects. No reader begins to report frames meanwhile.
    running: bool,
    /// The number of readers that are reporting frames. It changes only while the state is locked.
    readers: AtomicUsize,
    /// True if a task waits for [`LinkDriver::quiet`].
    awaited: bool,
    /// True if the driver's task will look at this state again before it sleeps.
    awake: bool,
    /// The time until which the driver's task sleeps.
    alarm: Option<Time>,
}

impl State {
    /// Returns whether the driver's task has work other than timers.
    fn has_work(&self) -> bool {
        let has_effects = !self.has_readers() && self.links.has_effects();
        !self.events.is_empty() || (!self.running && (has_effects || self.links.has_output()))
    }

    /// Returns `true` while any task is running effects or reporting frames to the scope.
    fn is_reporting(&self) -> bool {
        self.running || self.has_readers()
    }

    fn has_readers(&self) -> bool {
        self.readers.load(Ordering::Relaxed) > 0
    }
}

/// The link layer of one incarnation, shared by its tasks and by the callers of the transport.
pub(crate) struct LinkDriver {
    node: NodeId,
    inbound: Inbound,
    state: RwLock<State>,
    /// Wakes the driver's task.
    wake: Arc<Notify>,
    /// Notified when all pending effects have run and no report is in progress.
    quiet: Notify,
    stop: watch::Sender<Option<Stop>>,
    /// True after an abort, and once a graceful stop is complete.
    halted: AtomicBool,
    phase: watch::Receiver<Phase>,
    waiters: SendWaiters,
    epoch: Instant,
}

// Getters.
impl LinkDriver {
    /// Creates the driver. Pass the guard to [`run`].
    pub(crate) fn new(me: Peer, inbound: Inbound, config: LinkConfig) -> (Self, TaskGuard) {
        let (alive, phase) = watch::channel(Phase::Starting);
        let node = me.node.clone();
        let state = State {
            links: Links::new(me, inbound.terms().clone(), config),
            handles: VecMap::new(),
            waiting_writers: VecSet::new(),
            refused: VecSet::new(),
            last_raw: 0,
            events: Vec::new(),
            running: false,
            readers: AtomicUsize::new(0),
            awaited: false,
            awake: true,
            alarm: None,
        };
        let driver = Self {
            node,
            inbound,
            state: RwLock::new(state),
            wake: Arc::default(),
            quiet: Notify::new(),
            stop: watch::Sender::new(None),
            halted: AtomicBool::new(false),
            phase,
            waiters: SendWaiters::default(),
            epoch: Instant::now(),
        };
        (driver, Arc::new(alive))
    }

    pub(crate) fn node(&self) -> &NodeId {
        &self.node
    }

    #[cfg(any(feature = "tcp-no-provider", feature = "nats-no-provider"))]
    pub(crate) fn inbound(&self) -> &Inbound {
        &self.inbound
    }

    pub(crate) fn me(&self) -> Peer {
        self.links(|links| links.me().clone())
    }

    pub(crate) fn now(&self) -> Time {
        self.time_of(Instant::now())
    }

    /// Converts an instant to the link layer's clock, which counts from the creation of the driver.
    pub(crate) fn time_of(&self, instant: Instant) -> Time {
        instant.saturating_duration_since(self.epoch)
    }

    /// Calls `access` with the link layer locked. Inputs belong in [`LinkDriver::feed`] instead. Output may
    /// be taken here only from [`Io::write`], and only if no other task feeds input.
    pub(crate) fn links<T>(&self, access: impl FnOnce(&mut Links) -> T) -> T {
        access(&mut self.state.write().links)
    }

    /// Returns the notifier that makes the driver's task run the transport's [`Io`].
    pub(crate) fn waker(&self) -> &Arc<Notify> {
        &self.wake
    }

    pub(crate) fn is_starting(&self) -> bool {
        *self.phase.borrow() == Phase::Starting
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.borrow().is_some()
    }

    pub(crate) fn is_halted(&self) -> bool {
        self.halted.load(Ordering::Acquire)
    }

    /// Returns `true` until the driver has halted or all tasks have ended.
    fn is_running(&self) -> bool {
        !self.is_halted() && self.phase.has_changed().is_ok()
    }
}

// Sending and waking.
impl LinkDriver {
    /// Queues a frame in the link layer and gets its connection written. If the connection has tasks of its own, this
    /// usually takes only the read lock, so that threads can send to different peers at once.
    pub(crate) fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        if self.is_halted() {
            return Err(SendError::NoLink(frame));
        }
        let state = self.state.read();
        let enqueued = state.links.enqueue(to, frame, || self.now())?;
        let needs_write_lock = enqueued.needs_timer || state.running;
        if !needs_write_lock
            && let Some(raw) = enqueued.raw
            && let Some(handle) = state.handles.get(&raw)
        {
            if handle.is_asleep() {
                let handle = handle.clone();
                drop(state);
                cork::write(self, handle);
            }
            return Ok(());
        }
        drop(state);
        let mut state = self.state.write();
        state.links.handle_enqueued(to, enqueued);
        self.unlock(state);
        Ok(())
    }

    /// Records a failed dial to `node`. `refused` is true if its host answered that no process listens there. If the
    /// peer's session then ends for lack of a connection, the peer is reported dead.
    pub(crate) fn dial_failed(&self, node: &NodeId, refused: bool) {
        let mut state = self.state.write();
        if refused && state.links.peers().any(|peer| peer.node == *node) {
            state.refused.insert(node.clone());
        } else {
            state.refused.remove(node);
        }
    }

    /// Passes an event to the driver's task.
    pub(crate) fn push(&self, event: Event) {
        let mut state = self.state.write();
        state.events.push(event);
        self.unlock(state);
    }

    /// Releases the lock, then starts the writes and wakes the tasks that have work.
    fn unlock(&self, mut state: RwLockWriteGuard<'_, State>) {
        // The task that is running effects starts the writes and wakes the tasks when it has finished.
        if state.running {
            return;
        }
        let mut writers = SmallVec::<[Arc<RawHandle>; 2]>::new();
        while let Some(writer) = state.take_writer() {
            writers.push(writer);
        }
        let is_early = |due| state.alarm.is_none_or(|alarm| due < alarm);
        let wake = !state.awake && (state.has_work() || state.links.poll_timeout().is_some_and(is_early));
        state.awake |= wake;
        drop(state);
        for writer in writers {
            cork::write(self, writer);
        }
        if wake {
            self.wake.notify_one();
        }
    }
}

// Starting and stopping.
impl LinkDriver {
    /// Waits for the outcome of the start. A failure is returned once all tasks have ended, so the caller
    /// must not hold a [`TaskGuard`].
    pub(crate) async fn started(&self) -> Result<Peer, TransportError> {
        let mut phase = self.phase.clone();
        let outcome = phase.wait_for(|phase| *phase != Phase::Starting).await.map(|phase| phase.clone());
        let error = match outcome {
            Ok(Phase::Started(me)) => return Ok(me),
            Ok(Phase::Superseded(live)) => TransportError::Superseded { node: self.node.clone(), live },
            Ok(Phase::Failed(reason)) => TransportError::Failed { reason: reason.to_owned() },
            Ok(Phase::Starting) | Err(_) => stopped_during_start(),
        };
        self.ended().await;
        Err(error)
    }

    /// Begins to stop. A graceful stop never overrides an abort.
    pub(crate) fn stop(&self, how: Stop) {
        self.stop.send_modify(|stop| {
            if *stop != Some(Stop::Abort) {
                *stop = Some(how);
            }
        });
        if how == Stop::Abort {
            self.halted.store(true, Ordering::Release);
            for handle in self.state.write().handles.values() {
                handle.end_now();
            }
            self.waiters.close();
            self.quiet.notify_waiters();
        }
        self.wake.notify_one();
    }

    /// Waits until a stop is requested.
    pub(crate) async fn stopping(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.stop.subscribe().wait_for(Option::is_some).await;
    }

    /// Awaits a step of the start that the application supplies. A stop cancels the step, because a shutdown waits
    /// for the start.
    pub(crate) async fn unless_stopped<T>(
        &self,
        step: impl Future<Output = Result<T, TransportError>>,
    ) -> Result<T, TransportError> {
        tokio::select! {
            biased;
            result = step => result,
            () = self.stopping() => Err(stopped_during_start()),
        }
    }

    /// Waits until all tasks have ended.
    pub(crate) async fn ended(&self) {
        let mut phase = self.phase.clone();
        while phase.changed().await.is_ok() {}
    }
}

pub(crate) fn stopped_during_start() -> TransportError {
    TransportError::Failed { reason: "the node was stopped during start-up".to_owned() }
}
