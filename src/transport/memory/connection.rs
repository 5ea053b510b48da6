//! The nodes and raw connections of the in-memory network.
//!
//! Writing a packet appends it to the receiver's inbox. A window per direction stands in for socket buffers and
//! provides backpressure. Only the scope's frames count against it, and not the link layer's own control messages,
//! such as pings.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::time::Instant;

use crate::runtime::sync::Mutex;
use crate::transport::Lane;
use crate::transport::driver::{LinkDriver, Stop};
use crate::transport::link::{Packet, RawId};
use crate::types::{NodeId, Peer};

/// The in-flight limit of each direction. A frame counts 1, plus 1 per KiB.
const WINDOW: usize = 4096;

/// One incarnation of a node, shared between its task, its transport and the network.
pub(super) struct NodeState {
    pub(super) peer: Peer,
    pub(super) driver: LinkDriver,
    /// While true, the node's task does nothing, as if its process were suspended.
    pub(super) frozen: AtomicBool,
    /// While true, peers cannot write frames to this node.
    pub(super) slow: AtomicBool,
    inbox: Mutex<VecDeque<Arrival>>,
}

impl AsRef<LinkDriver> for NodeState {
    fn as_ref(&self) -> &LinkDriver {
        &self.driver
    }
}

/// An input for a node's task.
pub(super) struct Arrival {
    /// The earliest time at which to process the item, or `None` for no delay.
    pub(super) due: Option<Instant>,
    pub(super) item: Item,
}

pub(super) enum Item {
    Opened(Arc<Connection>),
    Packet(RawId, Packet),
    Closed(RawId),
}

impl NodeState {
    pub(super) fn new(driver: LinkDriver) -> Self {
        Self {
            peer: driver.me(),
            driver,
            frozen: AtomicBool::new(false),
            slow: AtomicBool::new(false),
            inbox: Mutex::default(),
        }
    }

    pub(super) fn wake(&self) {
        self.driver.waker().notify_one();
    }

    /// Appends to the node's inbox and wakes its task. A halted node discards the arrivals.
    pub(super) fn push(&self, arrivals: impl IntoIterator<Item = Arrival>) {
        {
            let mut inbox = self.inbox.lock();
            if self.driver.is_halted() {
                return;
            }
            inbox.extend(arrivals);
        }
        self.wake();
    }

    /// Moves the inbox into `into`, unless `into` still holds items.
    pub(super) fn take(&self, into: &mut VecDeque<Arrival>) {
        if into.is_empty() {
            std::mem::swap(&mut *self.inbox.lock(), into);
        }
    }

    /// Halts the node and discards its inbox.
    pub(super) fn leave(&self) {
        self.driver.stop(Stop::Abort);
        let rest = std::mem::take(&mut *self.inbox.lock());
        drop(rest);
    }
}

/// A raw connection between two nodes. Sides are 0 and 1, and a direction is indexed by its sending side.
pub(super) struct Connection {
    pub(super) raw: RawId,
    pub(super) ends: [Arc<NodeState>; 2],
    /// Once false, written packets are dropped.
    pub(super) open: AtomicBool,
    /// Per direction: packets are dropped silently.
    pub(super) blackholed: [AtomicBool; 2],
    in_flight: [AtomicUsize; 2],
    /// Per direction: the sender waits for the window.
    blocked: [AtomicBool; 2],
    pub(super) order: Mutex<[DeliveryOrder; 2]>,
}

impl Connection {
    /// Queues `Opened` at both ends atomically. Otherwise the first end could write at once, and the second
    /// would drop the packet as belonging to an unknown connection.
    pub(super) fn announce(self: &Arc<Self>) {
        let [one, other] = &self.ends;
        {
            let mut inboxes = [one.inbox.lock(), other.inbox.lock()];
            for (end, inbox) in self.ends.iter().zip(&mut inboxes) {
                if !end.driver.is_halted() {
                    inbox.push_back(Arrival { due: None, item: Item::Opened(self.clone()) });
                }
            }
        }
        one.wake();
        other.wake();
    }

    pub(super) fn new(raw: RawId, ends: [Arc<NodeState>; 2]) -> Self {
        Self {
            raw,
            ends,
            open: AtomicBool::new(true),
            blackholed: Default::default(),
            in_flight: Default::default(),
            blocked: Default::default(),
            order: Mutex::default(),
        }
    }

    /// Returns the side on which `node` is.
    pub(super) fn side(&self, node: &NodeId) -> usize {
        usize::from(self.ends[0].peer.node != *node)
    }

    pub(super) fn other(&self, side: usize) -> &Arc<NodeState> {
        &self.ends[1 - side]
    }

    /// Returns whether `side` may write a frame. If not, its task is woken when it may.
    pub(super) fn has_capacity(&self, side: usize) -> bool {
        let below_window = || {
            self.in_flight[side].load(Ordering::SeqCst) < WINDOW
                && !self.other(side).slow.load(Ordering::SeqCst)
        };
        if below_window() {
            return true;
        }
        self.blocked[side].store(true, Ordering::SeqCst);
        // Check again: the window may have opened before the flag was set.
        below_window()
    }

    /// Counts a frame that `side` has written against its window, until `release` is called for it.
    pub(super) fn sent(&self, side: usize, packet: &Packet) {
        self.in_flight[side].fetch_add(packet.weight(), Ordering::SeqCst);
    }

    /// Releases the window share of a frame from `side` that has been received or dropped.
    pub(super) fn release(&self, side: usize, packet: &Packet) {
        let weight = packet.weight();
        let before = self.in_flight[side].fetch_sub(weight, Ordering::SeqCst);
        if before.saturating_sub(weight) < WINDOW / 2 {
            self.unblock(side);
        }
    }

    /// Wakes the task of `side` if it is waiting for the window.
    pub(super) fn unblock(&self, side: usize) {
        if self.blocked[side].load(Ordering::SeqCst) && self.blocked[side].swap(false, Ordering::SeqCst) {
            self.ends[side].wake();
        }
    }
}

/// The latest delivery time on each lane of one direction, which keeps delayed packets in order.
#[derive(Debug, Default)]
pub(super) struct DeliveryOrder {
    lanes: [Option<Instant>; 3],
}

impl DeliveryOrder {
    /// Returns the earliest delivery time from `at` on that preserves order: within `lane` if one is given,
    /// and across all lanes otherwise.
    pub(super) fn due(&mut self, at: Instant, lane: Option<Lane>) -> Instant {
        let lanes = match lane {
            Some(lane) => std::slice::from_mut(&mut self.lanes[lane.index()]),
            None => &mut self.lanes[..],
        };
        let due = lanes.iter().flatten().copied().fold(at, Instant::max);
        lanes.fill(Some(due));
        due
    }
}
