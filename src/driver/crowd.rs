//! Broadcasts that take long to give to their members.
//!
//! Whoever brings a broadcast gives it to the members here, as long as they are few. But a burst of them for a large group has
//! millions of deliveries: half a second of work, in which the transport would tell its peers nothing, and be taken for dead.
//! So after a piece of that work all that comes waits in a queue, and a task goes on, a piece at a time. A frame is
//! acknowledged when it is given, so callers wait for a node that is slow, and do not lose it. Only the members here wait: what
//! this node routes is passed on at once.
//!
//! One queue for all peers, and one giver at a time: a broadcast may come from two of them, and the second copy is dropped.
//! Neither its acknowledgement nor what follows it must overtake the first.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, PoisonError};

use tokio::sync::Notify;

use super::arrived::Arrived;
use super::casts::Out;
use super::message::Message;
use super::{Driver, nesting};
use crate::bounded_yield::BoundedYield;
use crate::node::Time;
use crate::node::relay::LocalDelivery;
use crate::sync::Mutex;
use crate::transport::Frame;
use crate::types::{BroadcastId, Peer};
use crate::wire;

/// So many deliveries are made at once: about a millisecond's. One broadcast is never cut, and counts as one at least.
pub(super) const PIECE: usize = 10_000;
/// So many bytes may wait, those of the queue among them. Whoever brings more helps.
const MOST: usize = if cfg!(test) { 1 << 20 } else { 256 << 20 };
/// An empty queue keeps room for so many frames.
const KEPT: usize = 256;

/// What the members here have to get before a frame is acknowledged.
enum Due {
    /// What of it is no second copy.
    Received(LocalDelivery),
    /// A run from this place on.
    Rest(LocalDelivery, usize),
    /// Nothing: the frame of this hop cannot be read.
    Unreadable(u64),
}

struct Waits {
    peer: Peer,
    /// Of the connection over which it came.
    session: Option<Arc<Arrived>>,
    due: Due,
    /// What it keeps in memory, about.
    bytes: usize,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waits>,
    bytes: usize,
    /// There is a [`Giver`].
    taken: bool,
    /// Deliveries of this piece. Counted over all calls, since a transport may report a burst frame by frame.
    given: usize,
    /// How many threads sleep until there is no giver.
    helpers: usize,
}

/// See the [module](self).
#[derive(Default)]
pub(super) struct Crowd {
    queue: Mutex<Queue>,
    /// Wakes the task.
    wake: Notify,
    /// Wakes those who have to help.
    free: Condvar,
}

/// The right to give broadcasts to the members. No lock: who does not get it leaves the frame in the queue and goes on.
struct Giver<'a> {
    crowd: &'a Crowd,
    given: usize,
}

impl Due {
    fn hop(&self) -> u64 {
        match self {
            Due::Received(delivery) | Due::Rest(delivery, _) => delivery.hop,
            Due::Unreadable(hop) => *hop,
        }
    }

    /// What reading has made of a frame's head, in bytes.
    fn decoded_bytes(&self) -> usize {
        match self {
            Due::Received(LocalDelivery { cast, .. }) | Due::Rest(LocalDelivery { cast, .. }, _) => {
                size_of_val(&*cast.lengths) + size_of_val(&*cast.turns) + size_of_val(&*cast.headers)
            }
            Due::Unreadable(_) => 0,
        }
    }
}

impl Queue {
    fn needs_task(&self) -> bool {
        self.given >= PIECE || !self.waiting.is_empty()
    }
}

impl Crowd {
    pub(super) fn len(&self) -> usize {
        self.queue.lock().waiting.len()
    }

    /// Frees what waits: there are no members any more.
    pub(super) fn close(&self) {
        let mut queue = self.queue.lock();
        let _ended = std::mem::take(&mut queue.waiting);
        queue.bytes = 0;
        drop(queue);
    }

    /// For whoever brings a frame, if that need not wait.
    fn at_once(&self) -> Option<Giver<'_>> {
        let mut queue = self.queue.lock();
        let given = queue.given;
        (!queue.taken && !queue.needs_task()).then(|| self.take(&mut queue, given))
    }

    /// For the task. Where somebody else gives, that one wakes it again.
    fn next_piece(&self) -> Option<Giver<'_>> {
        let mut queue = self.queue.lock();
        (!queue.taken && queue.needs_task()).then(|| self.take(&mut queue, 0))
    }

    /// For whoever has brought too much: sleeps until there is room, or nobody else is making some.
    fn when_full(&self) -> Option<Giver<'_>> {
        let mut queue = self.queue.lock();
        while queue.taken && queue.bytes > MOST {
            queue.helpers += 1;
            queue = self.free.wait(queue).unwrap_or_else(PoisonError::into_inner);
            queue.helpers -= 1;
        }
        (queue.bytes > MOST).then(|| self.take(&mut queue, 0))
    }

    fn take(&self, queue: &mut Queue, given: usize) -> Giver<'_> {
        queue.taken = true;
        Giver { crowd: self, given }
    }

    fn push(&self, waits: Waits) {
        let mut queue = self.queue.lock();
        queue.bytes += waits.bytes;
        queue.waiting.push_back(waits);
        drop(queue);
        self.wake.notify_one();
    }
}

impl Giver<'_> {
    fn has_given_enough(&self) -> bool {
        self.given >= PIECE
    }

    /// The next frame of this piece.
    fn next(&self) -> Option<Waits> {
        if self.has_given_enough() {
            return None;
        }
        let mut queue = self.crowd.queue.lock();
        let next = queue.waiting.pop_front();
        match &next {
            Some(waits) => queue.bytes -= waits.bytes,
            None => queue.waiting.shrink_to(KEPT),
        }
        next
    }

    /// The rest of a run comes before all that others have brought meanwhile.
    fn put_back(&self, waits: Waits) {
        let mut queue = self.crowd.queue.lock();
        queue.bytes += waits.bytes;
        queue.waiting.push_front(waits);
    }
}

impl Drop for Giver<'_> {
    fn drop(&mut self) {
        let mut queue = self.crowd.queue.lock();
        (queue.taken, queue.given) = (false, self.given);
        let (task, helpers) = (queue.needs_task(), queue.helpers > 0);
        drop(queue);
        if task {
            self.crowd.wake.notify_one();
        }
        if helpers {
            self.crowd.free.notify_all();
        }
    }
}

impl Driver {
    /// A frame of the data lane; the number of its hop, if all members here have it now.
    pub(super) fn data(self: &Arc<Self>, peer: &Peer, frame: Frame, now: Time) -> Option<u64> {
        let len = frame.len();
        let due = match (wire::decode(&frame), self.crowd.at_once()) {
            (Ok(wire::Incoming::Data(message)), Some(mut giver)) => {
                let delivery = self.node.handle_data_frame(peer, message, frame.body, &mut Out(self), now)?;
                let Some(place) = self.give(peer, &delivery, 0, &mut giver) else {
                    return Some(delivery.hop);
                };
                giver.put_back(self.waits(peer, Due::Rest(delivery, place), len));
                return None;
            }
            (Ok(wire::Incoming::Data(message)), None) => {
                Due::Received(self.node.receive_data_frame(peer, message, frame.body, &mut Out(self))?)
            }
            // on the other lanes only
            (Ok(_), _) => return None,
            (Err(error), giver) => {
                self.undecodable_broadcast(peer, error);
                // it has had its number: the frames behind it are not to wait for it
                let hop = self.node.receive_unreadable(peer)?;
                if giver.is_some() {
                    return Some(hop);
                }
                Due::Unreadable(hop)
            }
        };
        self.crowd.push(self.waits(peer, due, len));
        while let Some(giver) = self.crowd.when_full() {
            self.give_piece(giver);
        }
        None
    }

    fn waits(&self, peer: &Peer, due: Due, frame_len: usize) -> Waits {
        let session = self.session(peer).map(|session| session.arrived.clone());
        let bytes = size_of::<Waits>() + frame_len + due.decoded_bytes();
        Waits { peer: peer.clone(), session, due, bytes }
    }

    /// Gives it to the members here from this place on; where to go on, if they are many.
    fn give(
        self: &Arc<Self>,
        peer: &Peer,
        delivery: &LocalDelivery,
        from: usize,
        giver: &mut Giver<'_>,
    ) -> Option<usize> {
        let cast = &delivery.cast;
        let except = self.own_number(cast.except.as_ref());
        let (mut told, mut last) = (None, None);
        for (place, (seq, group, payload)) in cast.payloads(&delivery.body).enumerate().skip(from) {
            if giver.has_given_enough() {
                return Some(place);
            }
            let id = BroadcastId::new(cast.id.origin.clone(), seq);
            let message = Message::new(group.clone(), payload, id, cast.headers.clone());
            let addressed = self.deliver_next(&message, except, &mut last);
            // after each one: a burst may be longer than the room for what members answer, and that is work, too
            let answered = nesting::run_queued();
            last = last.filter(|_| answered == 0);
            giver.given += addressed.max(1) + answered;
            if delivery.targeted && addressed == 0 && told != Some(group) {
                self.node.tell_not_held(peer, group, self.now());
                told = Some(group);
            }
        }
        None
    }

    /// Gives the next piece of what waits.
    fn give_piece(self: &Arc<Self>, mut giver: Giver<'_>) {
        while let Some(waits) = giver.next() {
            let hop = waits.due.hop();
            let new = match waits.due {
                Due::Received(received) => self.node.dedupe(received, self.now()).map(|new| (new, 0)),
                Due::Rest(delivery, from) => Some((delivery, from)),
                Due::Unreadable(_) => None,
            };
            giver.given += usize::from(new.is_none());
            if let Some((delivery, from)) = new
                && let Some(place) = self.give(&waits.peer, &delivery, from, &mut giver)
            {
                giver.put_back(Waits { due: Due::Rest(delivery, place), ..waits });
            } else if let Some(session) = waits.session {
                // in a later connection the number is another frame's
                session.within(|| self.node.delivered(&waits.peer, hop));
            }
        }
        drop(giver);
        self.pump();
    }
}

/// Gives what waits, and lets others run in between.
pub(super) async fn give(driver: Arc<Driver>) {
    let mut turn = BoundedYield::new();
    loop {
        while let Some(giver) = driver.crowd.next_piece() {
            driver.give_piece(giver);
            turn.yield_now().await;
        }
        driver.crowd.wake.notified().await;
    }
}

#[cfg(test)]
mod tests;
