//! The state that one incarnation of an endpoint shares between its event loop, its connection tasks and the
//! callers of the transport.
//!
//! Connection tasks pass their input to the event loop through an inbox, so only the event loop reports to
//! the router. `gone` is set under the inbox lock, so no event is queued after the final drain.

use std::collections::{BTreeSet, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};

use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::connection::Connection;
use super::dials::Dials;
use crate::sync::Mutex;
use crate::transport::link::{Links, Packet, RawId, Time};
use crate::transport::waiters::SendWaiters;
use crate::transport::{Frame, Inbound, SendError};
use crate::types::{Incarnation, NodeId, Peer};

/// The progress of a start. The event loop drops the sender when it exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Starting,
    Settled(Peer),
    /// A live node with this incarnation holds the local name.
    Superseded(Incarnation),
}

/// How an incarnation stops. A higher value overrides a lower one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Graceful = 1,
    Abort = 2,
}

/// An input for the event loop.
pub(super) enum Event {
    Opened(Arc<Connection>),
    /// The permit is the packet's share of the connection's read window. It is released once the packet has
    /// been processed.
    Packet(RawId, Packet, OwnedSemaphorePermit),
    Malformed(RawId),
    Closed(RawId),
    /// A dial attempt to this node has ended.
    Tried(NodeId),
    /// The nodes for which the start waits.
    Expect(BTreeSet<NodeId>),
    Break(NodeId),
}

pub(super) struct Shared {
    pub(super) node: NodeId,
    pub(super) links: Mutex<Links>,
    pub(super) inbound: Inbound,
    /// Wakes the event loop.
    pub(super) wake: Notify,
    /// The number of open connections.
    pub(super) connections: AtomicUsize,
    /// The limit on `connections`.
    max_connections: usize,
    /// The number of connections dropped because of that limit.
    pub(super) turned_away: AtomicU64,
    /// Set to `true` to end all connection tasks immediately.
    pub(super) stopped: watch::Sender<bool>,
    pub(super) dials: Mutex<Dials>,
    progress: watch::Receiver<Progress>,
    stop: AtomicU8,
    gone: AtomicBool,
    last_raw: AtomicU64,
    epoch: Instant,
    seed: u64,
    runtime: Handle,
    inbox: Mutex<VecDeque<Event>>,
    pub(super) waiters: SendWaiters,
    /// The transport's tasks, or `None` once the incarnation has stopped.
    tasks: Mutex<Option<JoinSet<()>>>,
}

impl Shared {
    pub(super) fn new(
        links: Links,
        inbound: Inbound,
        runtime: Handle,
        progress: watch::Receiver<Progress>,
        max_connections: usize,
    ) -> Self {
        Self {
            node: links.me().node.clone(),
            seed: links.me().incarnation.get(),
            links: Mutex::new(links),
            inbound,
            wake: Notify::new(),
            connections: AtomicUsize::new(0),
            max_connections,
            turned_away: AtomicU64::new(0),
            stopped: watch::Sender::new(false),
            dials: Mutex::default(),
            progress,
            stop: AtomicU8::new(0),
            gone: AtomicBool::new(false),
            last_raw: AtomicU64::new(0),
            epoch: Instant::now(),
            runtime,
            inbox: Mutex::default(),
            waiters: SendWaiters::default(),
            tasks: Mutex::new(Some(JoinSet::new())),
        }
    }

    pub(super) fn now(&self) -> Time {
        Instant::now().saturating_duration_since(self.epoch)
    }

    pub(super) fn instant(&self, at: Time) -> Instant {
        self.epoch + at
    }

    pub(super) fn next_raw(&self) -> RawId {
        RawId(self.last_raw.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Reserves a connection slot. At the limit, counts a rejection and returns `false`.
    pub(super) fn reserve_connection(&self) -> bool {
        let one_more = |connections| (connections < self.max_connections).then_some(connections + 1);
        let reserved = self.connections.fetch_update(Ordering::AcqRel, Ordering::Acquire, one_more).is_ok();
        if !reserved {
            self.turned_away.fetch_add(1, Ordering::Relaxed);
        }
        reserved
    }

    /// Asks the event loop to stop. A graceful stop never overrides an abort.
    pub(super) fn stop(&self, how: Stop) {
        self.stop.fetch_max(how as u8, Ordering::AcqRel);
        self.wake.notify_one();
    }

    pub(super) fn stopping(&self) -> Option<Stop> {
        match self.stop.load(Ordering::Acquire) {
            0 => None,
            1 => Some(Stop::Graceful),
            _ => Some(Stop::Abort),
        }
    }

    pub(super) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// Waits until the event loop has exited.
    pub(super) async fn ended(&self) {
        let mut progress = self.progress.clone();
        while progress.changed().await.is_ok() {}
    }

    pub(super) fn push(&self, event: Event) {
        {
            let mut inbox = self.inbox.lock();
            if self.is_gone() {
                return;
            }
            inbox.push_back(event);
        }
        self.wake.notify_one();
    }

    /// Moves the inbox into `into`, unless `into` still holds events.
    pub(super) fn take(&self, into: &mut VecDeque<Event>) {
        if into.is_empty() {
            std::mem::swap(&mut *self.inbox.lock(), into);
        }
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = &mut *self.tasks.lock() {
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(task, &self.runtime);
        }
    }

    /// Marks the incarnation stopped, ends its connections and fails the waiting senders. Returns the
    /// remaining tasks for the caller to cancel.
    pub(super) fn leave(&self) -> Option<JoinSet<()>> {
        let rest = {
            let mut inbox = self.inbox.lock();
            self.gone.store(true, Ordering::Release);
            std::mem::take(&mut *inbox)
        };
        drop(rest);
        self.stopped.send_replace(true);
        self.waiters.close();
        self.tasks.lock().take()
    }
}

// Sending.
impl Shared {
    pub(super) fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        if self.is_gone() || self.stopping().is_some() {
            return Err(SendError::NoLink(frame));
        }
        self.links.lock().try_send(to, frame, self.now())?;
        self.wake.notify_one();
        Ok(())
    }

    pub(super) async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.waiters.send(to, frame, |to, frame| self.try_send(to, frame)).await
    }
}

// Dialling.
impl Shared {
    pub(super) fn attempt(&self, node: &NodeId) -> bool {
        let free = *node != self.node
            && !self.is_gone()
            && self.stopping().is_none()
            && !self.links.lock().has_connection(node);
        free && self.dials.lock().begin(node, self.now())
    }

    pub(super) fn attempted(&self, node: &NodeId) {
        self.dials.lock().end(node, self.now(), self.seed);
        self.push(Event::Tried(node.clone()));
    }
}
