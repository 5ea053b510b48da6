//! The event stream of a scope.
//!
//! Each reader has its own bounded queue. A full queue drops its oldest event and counts it, so a slow reader
//! never blocks the node. Events are published under one lock, so all readers see them in the same order.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use futures_core::Stream;

use crate::node::{NodeEvent, Status};
use crate::runtime::coop;
use crate::runtime::sync::Mutex;
use crate::types::{Group, MemberId, NodeId, Peer};
use crate::view::ViewHash;

/// The capacity of a reader's queue, in events.
const CAPACITY: usize = 1024;

/// An event of a scope on this node. See [`Muster::events`](crate::Muster::events).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A link to the peer was established.
    NodeUp(Peer),
    /// The link to the peer went down. Messages that were in flight on it may have been lost.
    NodeDown(Peer),
    /// The link to the peer is making no progress. Broadcasts avoid the peer as a router and do not wait for
    /// its acknowledgements.
    NodeSuspect(Peer),
    /// The link to a suspect peer has resumed without losing frames.
    NodeResumed(Peer),
    /// This node's status or committed view has changed.
    Status {
        /// The new status.
        status: Status,
        /// The hash of the committed view.
        view_hash: ViewHash,
    },
    /// The group gained its first member on this node.
    Occupied(Group),
    /// The group lost its last member on this node.
    Vacant(Group),
    /// A member was removed because its subscriber returned [`Delivered::Closed`](crate::Delivered::Closed)
    /// or panicked.
    MemberEnded {
        /// The removed member.
        member: MemberId,
        /// The group that it was removed from.
        group: Group,
    },
    /// A newer incarnation of this node is in the cluster. This instance no longer takes part, and should be
    /// shut down.
    Superseded {
        /// The newer incarnation.
        by: Peer,
    },
    /// The view of `peer` contains a node that this node has no link to.
    ///
    /// Every broadcast is flooded until this is resolved. Make sure that all nodes can connect to each other.
    Partitioned {
        /// The peer whose view contains `missing`.
        peer: NodeId,
        /// The node that this node cannot reach.
        missing: NodeId,
    },
    /// This many events were dropped at this point because a queue overflowed, usually because the reader was
    /// too slow.
    Lagged(u64),
    /// The scope has stopped. This is the last event.
    Stopped,
    /// This node may be on the smaller side of a [network split](crate::guide::failures#the-majority).
    #[non_exhaustive]
    MajorityLost {
        /// The nodes that have vanished without a goodbye.
        absent: Vec<Peer>,
    },
    /// This node is in the majority again.
    MajorityRegained,
}

impl From<NodeEvent> for Event {
    fn from(event: NodeEvent) -> Self {
        match event {
            NodeEvent::PeerUp(peer) => Event::NodeUp(peer),
            NodeEvent::PeerDown(peer) => Event::NodeDown(peer),
            NodeEvent::PeerSuspect(peer) => Event::NodeSuspect(peer),
            NodeEvent::PeerResumed(peer) => Event::NodeResumed(peer),
            NodeEvent::Occupied(group) => Event::Occupied(group),
            NodeEvent::Vacant(group) => Event::Vacant(group),
            NodeEvent::Superseded { by } => Event::Superseded { by },
            NodeEvent::Partitioned { peer, missing } => Event::Partitioned { peer, missing: missing.node },
        }
    }
}

/// A [`Stream`] of a scope's events, created by [`Muster::events`](crate::Muster::events).
///
/// The stream buffers up to 1024 events. If the reader falls further behind, the oldest events are replaced
/// by [`Event::Lagged`]. The stream ends after [`Event::Stopped`]; it is empty if the scope had already
/// stopped when it was created.
pub struct Events(Arc<Mutex<QueueState>>);

#[derive(Default)]
struct QueueState {
    events: VecDeque<Event>,
    lagged: u64,
    closed: bool,
    reader: Option<Waker>,
}

impl QueueState {
    fn push(&mut self, event: Event) -> Option<Waker> {
        if self.events.len() >= CAPACITY {
            self.lagged += match self.events.pop_front() {
                Some(Event::Lagged(missed)) => missed,
                _ => 1,
            };
        }
        self.events.push_back(event);
        self.reader.take()
    }

    fn take(&mut self) -> Option<Event> {
        match std::mem::take(&mut self.lagged) {
            0 => self.events.pop_front(),
            missed => Some(Event::Lagged(missed)),
        }
    }
}

impl Events {
    /// Receives the next event. Returns `None` once the scope has stopped and all events have been read.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is used in `tokio::select!` and another branch completes first, no
    /// event was removed from the stream.
    pub async fn recv(&mut self) -> Option<Event> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Receives the next event without waiting. Returns `None` if no event is buffered.
    pub fn try_recv(&mut self) -> Option<Event> {
        self.0.lock().take()
    }
}

impl Stream for Events {
    type Item = Event;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Event>> {
        coop::poll_next(context, |context| self.poll_event(context))
    }
}

impl Events {
    fn poll_event(&self, context: &mut Context<'_>) -> Poll<Option<Event>> {
        let mut state = self.0.lock();
        if let Some(event) = state.take() {
            return Poll::Ready(Some(event));
        }
        if state.closed {
            return Poll::Ready(None);
        }
        let earlier = state.reader.replace(context.waker().clone());
        drop(state);
        drop(earlier);
        Poll::Pending
    }
}

impl std::fmt::Debug for Events {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Events").field("waiting", &self.0.lock().events.len()).finish()
    }
}

/// The readers of one scope.
#[derive(Default)]
pub(crate) struct EventHub(Mutex<Hub>);

#[derive(Default)]
struct Hub {
    readers: Vec<Weak<Mutex<QueueState>>>,
    status: Option<(Status, ViewHash)>,
    closed: bool,
}

impl EventHub {
    pub(crate) fn subscribe(&self) -> Events {
        let queue = Arc::new(Mutex::new(QueueState::default()));
        let mut hub = self.0.lock();
        if hub.closed {
            queue.lock().closed = true;
        } else {
            hub.readers.retain(|reader| reader.strong_count() > 0);
            hub.readers.push(Arc::downgrade(&queue));
        }
        Events(queue)
    }

    pub(crate) fn publish(&self, event: Event) {
        self.publish_all(|| [event]);
    }

    /// Calls `fetch` under the lock, so that a thread that fetched later events cannot publish them first.
    pub(crate) fn publish_all<I: IntoIterator<Item = Event>>(&self, fetch: impl FnOnce() -> I) {
        let mut hub = self.0.lock();
        let mut woken = Vec::new();
        for event in fetch() {
            woken.extend(hub.push(&event));
        }
        drop(hub);
        for waker in woken {
            waker.wake();
        }
    }

    /// Publishes the status if it has changed. Calls `read` under the lock, so that changes keep their order.
    pub(crate) fn publish_status(&self, read: impl FnOnce() -> (Status, ViewHash)) {
        let woken = {
            let mut hub = self.0.lock();
            let now = read();
            if hub.closed || hub.status.replace(now) == Some(now) {
                return;
            }
            let (status, view_hash) = now;
            hub.push(&Event::Status { status, view_hash })
        };
        for waker in woken {
            waker.wake();
        }
    }

    pub(crate) fn close(&self) {
        let (mut woken, readers) = {
            let mut hub = self.0.lock();
            hub.closed = true;
            (hub.push(&Event::Stopped), std::mem::take(&mut hub.readers))
        };
        for reader in readers.iter().filter_map(Weak::upgrade) {
            let mut state = reader.lock();
            state.closed = true;
            woken.extend(state.reader.take());
        }
        for waker in woken {
            waker.wake();
        }
    }
}

impl Hub {
    /// Queues `event` for every reader. Returns the wakers to call once the lock is released.
    fn push(&mut self, event: &Event) -> Vec<Waker> {
        let mut wakers = Vec::new();
        for reader in self.readers.iter().filter_map(Weak::upgrade) {
            wakers.extend(reader.lock().push(event.clone()));
        }
        wakers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_reader_gets_lagged_and_continues() {
        let hub = EventHub::default();
        let mut events = hub.subscribe();
        for i in 0..CAPACITY + 3 {
            hub.publish(Event::Vacant(Group::from(format!("g{i}"))));
        }
        assert_eq!(events.try_recv(), Some(Event::Lagged(3)));
        assert_eq!(events.try_recv(), Some(Event::Vacant(Group::from("g3"))));
        assert_eq!(std::iter::from_fn(|| events.try_recv()).count(), CAPACITY - 1);
    }

    // Catches: events that overflow the node's own queue being uncounted, or counted as one
    #[tokio::test]
    async fn events_dropped_by_the_node_are_counted() {
        let network = crate::transport::memory::Network::new();
        let muster = crate::Muster::builder("s").transport(network.node("a")).start().await.unwrap();
        let _held = muster.join_fn("room", |_| ()).await.unwrap();
        let (driver, mut events) = (muster.driver(), muster.events());
        let number = driver.node.local_members(b"room").slices().flatten().next().unwrap().number;
        for _ in 0..2500 {
            let member = driver.node.leave(b"room", number, driver.now()).unwrap();
            driver.node.join("room".into(), number, member, driver.joins.next_ticket(), driver.now());
        }
        driver.update(|_, _| ());
        assert_eq!(events.try_recv(), Some(Event::Lagged(5000 - CAPACITY as u64)));
    }

    #[test]
    fn an_unchanged_status_is_published_once() {
        let hub = EventHub::default();
        let mut events = hub.subscribe();
        for status in [Status::Converging, Status::Converging, Status::Ready] {
            hub.publish_status(|| (status, ViewHash::UNSETTLED));
        }
        assert_eq!(std::iter::from_fn(|| events.try_recv()).count(), 2);
        hub.close();
        assert_eq!(events.try_recv(), Some(Event::Stopped));
        assert_eq!(hub.subscribe().try_recv(), None);
    }
}
