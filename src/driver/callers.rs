//! Callers whose broadcasts take long to give to this node's own members.
//!
//! A caller does that itself. But where a thousand of them are ready to speak to 100,000 members, the tasks of the transport
//! stand behind ten seconds of work, and the node is taken for dead. Giving way would not help: all of them stay ready. So after
//! a [`PIECE`] of such deliveries callers leave their broadcasts in a queue and sleep, and a task begins those, a piece at a time.
//!
//! A task, and no semaphore: a future that holds a permit and is not polled would stop everybody.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::{Notify, oneshot};

use super::Driver;
use super::casts::Attempt;
use super::crowd::PIECE;
use crate::bounded_yield::BoundedYield;
use crate::error::BroadcastError;
use crate::node::relay::NewCast;
use crate::sync::Mutex;
use crate::types::Group;

/// A group with fewer members here costs its caller too little to be counted, or to wait.
pub(super) const LARGE: usize = 256;
/// After so many deliveries without a turn of the task, callers that cannot wait are refused: a tenth of a second's.
const OVERRUN: usize = 100 * PIECE;

/// A broadcast, and its caller if that one waits.
type Waits = (NewCast, Option<oneshot::Sender<Attempt>>);

fn is_cancelled((_, reply): &Waits) -> bool {
    reply.as_ref().is_some_and(oneshot::Sender::is_closed)
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waits>,
    /// The group of the broadcast that the task has taken last.
    current: Option<Group>,
    /// How many of all these each group has: nobody overtakes them because the group has shrunk meanwhile.
    groups: BTreeMap<Group, usize>,
    /// How many stayed when cancelled calls were last swept out.
    swept: usize,
    closed: bool,
}

impl Queue {
    fn uncount(&mut self, group: Group) {
        if let Some(count @ 2..) = self.groups.remove(&group) {
            self.groups.insert(group, count - 1);
        }
    }

    fn end_current(&mut self) {
        if let Some(group) = self.current.take() {
            self.uncount(group);
        }
    }

    /// Takes out cancelled calls whenever the queue has doubled: callers that time out and try again would fill it.
    fn sweep(&mut self) -> VecDeque<Waits> {
        let mut cancelled = VecDeque::new();
        self.swept = self.swept.min(self.waiting.len());
        if self.waiting.len() > 2 * self.swept.max(32) {
            (cancelled, self.waiting) = std::mem::take(&mut self.waiting).into_iter().partition(is_cancelled);
            cancelled.iter().for_each(|(cast, _)| self.uncount(cast.group.clone()));
            self.swept = self.waiting.len();
        }
        cancelled
    }
}

/// See the [module](self).
#[derive(Default)]
pub(super) struct Callers {
    queue: Mutex<Queue>,
    /// Set for as long as the queue may name a group; written under its lock.
    queued: AtomicBool,
    /// Deliveries to large groups since the task has last given way.
    given: AtomicUsize,
    wake: Notify,
}

impl Callers {
    /// A broadcast of this node is about to be given to so many.
    pub(super) fn count(&self, members: usize) {
        if members >= LARGE && self.given.fetch_add(members, Ordering::Relaxed) + members >= PIECE {
            self.wake.notify_one();
        }
    }

    /// Whether others should run before the next broadcast to a large group.
    pub(super) fn is_busy(&self) -> bool {
        self.has_given(PIECE) || self.queued.load(Ordering::Acquire)
    }

    fn has_given(&self, deliveries: usize) -> bool {
        self.given.load(Ordering::Relaxed) >= deliveries
    }

    pub(super) fn len(&self) -> usize {
        self.queue.lock().waiting.len()
    }

    /// Those who wait learn that nothing was sent.
    pub(super) fn close(&self) {
        // payloads end under no lock
        let _ended = std::mem::replace(&mut *self.queue.lock(), Queue { closed: true, ..Queue::default() });
    }

    /// Whether a broadcast to this group waits, or is being begun by the task.
    pub(super) fn has_queued(&self, group: &Group) -> bool {
        self.queued.load(Ordering::Acquire) && self.queue.lock().groups.contains_key(group)
    }

    /// `false` if the scope has ended.
    pub(super) fn push(&self, cast: NewCast, reply: Option<oneshot::Sender<Attempt>>) -> bool {
        let mut queue = self.queue.lock();
        if queue.closed {
            return false;
        }
        let _cancelled = queue.sweep();
        *queue.groups.entry(cast.group.clone()).or_default() += 1;
        queue.waiting.push_back((cast, reply));
        self.queued.store(true, Ordering::Release);
        drop(queue);
        self.wake.notify_one();
        true
    }

    /// The one before it has begun.
    fn next(&self) -> Option<Waits> {
        let mut queue = self.queue.lock();
        queue.end_current();
        let next = queue.waiting.pop_front();
        queue.current = next.as_ref().map(|(cast, _)| cast.group.clone());
        self.queued.store(next.is_some(), Ordering::Release);
        next
    }
}

impl Driver {
    fn is_large(&self, group: &Group) -> bool {
        self.node.local_members(group.as_bytes()).len() >= LARGE
    }

    /// Whether a broadcast that cannot wait would keep the runtime from all else for too long.
    pub(super) fn is_overrun(&self, group: &Group) -> bool {
        self.callers.has_given(OVERRUN) && self.is_large(group)
    }

    /// Whether a broadcast to this group has to wait for its turn.
    pub(super) fn must_queue(&self, group: &Group) -> bool {
        self.callers.is_busy() && (self.is_large(group) || self.callers.has_queued(group))
    }

    /// Leaves it to the task. Nothing is sent if the receiver is dropped before its turn, nor if it gets no answer.
    pub(super) fn queue_call(&self, cast: NewCast) -> oneshot::Receiver<Attempt> {
        let (reply, answer) = oneshot::channel();
        self.callers.push(cast, Some(reply));
        answer
    }

    fn begin_piece(self: &Arc<Self>) {
        self.callers.given.store(0, Ordering::Relaxed);
        let waiting = std::iter::from_fn(|| self.callers.next()).filter(|waits| !is_cancelled(waits));
        for (cast, reply) in waiting.take(PIECE.div_ceil(LARGE)) {
            let attempt = match self.is_stopped() {
                true => Ok(Err(BroadcastError::Stopped)),
                false => self.begin_at_once(cast),
            };
            // what members pass on, before their next message can come on another thread
            self.run_queued();
            // before the caller hears of it, whose next broadcast need not wait
            self.callers.queue.lock().end_current();
            match (reply, attempt) {
                // the caller may have gone meanwhile
                (Some(reply), attempt) => drop(reply.send(attempt)),
                (None, Err(cast)) => self.casts.put_off_until_room(*cast),
                (None, Ok(_)) => {}
            }
            if self.callers.has_given(PIECE) {
                break;
            }
        }
    }
}

/// Begins what waits, and lets others run in between.
pub(super) async fn begin(driver: Arc<Driver>) {
    let mut turn = BoundedYield::new();
    loop {
        while driver.callers.is_busy() {
            turn.yield_now().await;
            driver.begin_piece();
        }
        driver.callers.wake.notified().await;
    }
}
