//! Runs the [`FanOut`]: inline on the thread that brings a broadcast, and in the delivery task.
//!
//! All of them share a budget of one [`SLICE`] of work, which only the delivery task renews, after it has
//! yielded. So the transport and the application's tasks get to run between slices, however many threads
//! bring broadcasts.
//!
//! The queue's lock comes before the node's locks. No member is called under it.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use tokio::sync::{Notify, oneshot};
use tokio::time::timeout_at;

use super::deliver::Members;
use super::{Driver, Out, reentry};
use crate::bounded_yield::BoundedYield;
use crate::config::Config;
use crate::delivery::{
    FanOut, Gap, Mailbox, MailboxOptions, Next, OwnDelivery, Recipients, SharedMemory, Work, unpack,
};
use crate::node::relay::Arrival;
use crate::node::{LocalMembers, MemberRef, Time};
use crate::sync::Mutex;
use crate::types::Group;

/// The deliveries in one scheduling slice, which is about 1 ms of work.
const SLICE: usize = 10_000;
/// The deliveries in one turn of a group.
const QUANTUM: usize = SLICE / 10;
/// The work charged for a turn apart from its deliveries.
const TURN_WORK: usize = 16;
/// A caller delivers to a smaller group itself, whatever the budget.
const LARGE_GROUP: usize = 256;
/// The number of queued broadcasts that start between two turns, and the work charged for each.
const STARTS_PER_TURN: usize = 32;
const START_WORK: usize = 32;
/// The lowest memory limit of the queue, in bytes.
const MIN_QUEUE_BYTES: usize = if cfg!(test) { 1 << 20 } else { 256 << 20 };
/// The slices that a stopping scope spends on its own broadcasts.
const FINAL_SLICES: usize = 200;

/// Signals that an own broadcast has reached all local members.
type Caller = Option<oneshot::Sender<()>>;

/// The delivery queue of a scope, with its budget.
pub(super) struct Deliveries {
    queue: Mutex<FanOut<Caller>>,
    /// False while the queue is empty, which lets callers skip the lock.
    occupied: AtomicBool,
    /// True once the scope has stopped. The queue then stays empty, so that no caller waits for it.
    closed: AtomicBool,
    /// The work done in the current slice.
    spent: AtomicUsize,
    /// The number of times that the delivery task has yielded.
    yields: AtomicU32,
    /// The number of sweeps that have started.
    sweeps: AtomicU64,
    memory: Arc<SharedMemory>,
    /// The members whose mailboxes have a burst buffer.
    pub(super) buffering: Mutex<Vec<super::Member>>,
    /// Wakes the delivery task.
    pub(super) wake: Notify,
}

impl Deliveries {
    pub(super) fn new(config: &Config, seed: u64) -> Self {
        let max_bytes = MIN_QUEUE_BYTES.max(config.max_unacknowledged.saturating_mul(4));
        let queue = Mutex::new(FanOut::new(QUANTUM, max_bytes, seed));
        let (occupied, closed, spent, yields, sweeps, memory, buffering) = Default::default();
        Self { queue, occupied, closed, spent, yields, sweeps, memory, buffering, wake: Notify::new() }
    }

    pub(super) fn yields(&self) -> u32 {
        self.yields.load(Ordering::Relaxed)
    }

    /// Renews the budget and ends the waits for readers that are due. Call it after a yield.
    fn renew(&self, now: Time) {
        self.yields.fetch_add(1, Ordering::Relaxed);
        self.spent.store(0, Ordering::Relaxed);
        self.with(|queue| queue.handle_timeout(now));
    }

    /// Accesses the queue, and wakes the task if it then has work.
    pub(super) fn with<R>(&self, act: impl FnOnce(&mut FanOut<Caller>) -> R) -> R {
        let mut queue = self.queue.lock();
        let result = act(&mut queue);
        let discarded = self.closed.load(Ordering::Relaxed).then(|| Box::new(queue.clear()));
        self.occupied.store(!queue.is_empty(), Ordering::Release);
        let runnable = queue.is_runnable();
        drop(queue);
        drop(discarded);
        if runnable {
            self.wake.notify_one();
        }
        result
    }

    fn is_occupied(&self) -> bool {
        self.occupied.load(Ordering::Acquire)
    }

    fn remaining(&self) -> usize {
        SLICE.saturating_sub(self.spent.load(Ordering::Relaxed))
    }

    fn spend(&self, work: usize) {
        if work > 0 && self.spent.fetch_add(work, Ordering::Relaxed) + work >= SLICE {
            self.wake.notify_one();
        }
    }

    /// See [`FanOut::accepts_own`].
    pub(super) fn accepts_own(&self, group: &Group) -> bool {
        !self.is_occupied() || self.queue.lock().accepts_own(group, self.spent.load(Ordering::Relaxed))
    }

    /// Discards the backlog.
    pub(super) fn close(&self) {
        self.with(|_| self.closed.store(true, Ordering::Relaxed));
        let buffering = std::mem::take(&mut *self.buffering.lock());
        drop(buffering);
    }
}

/// The terms of an own broadcast's delivery to the local members.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Local {
    /// The caller waits for the end of the delivery.
    Awaited,
    Detached,
    /// The caller has asked for delivery on its own thread, whatever the budget.
    Unlimited,
}

impl Driver {
    /// Routes a data frame, and delivers or queues its broadcasts.
    pub(super) fn receive_broadcasts(&self, arrival: &mut Arrival, now: Time) {
        reentry::delivering(|| {
            let (mut members, allowance) = (Members::new(self, now), self.deliveries.remaining());
            self.node.look_up(arrival);
            if allowance == 0 || self.deliveries.is_occupied() || arrival.frame.cast.has_list() {
                // The frame may be queued, and its payloads must not be copied under the lock.
                members.unpacked = unpack(&arrival.frame, &self.node);
            }
            let mut out = Out::new(self);
            // Under the lock, so that frames from all peers are queued in the order of their deduplication.
            let inline = self.deliveries.with(|queue| {
                self.node.receive(arrival, &mut out, now).then_some(())?;
                queue.receive(&arrival.frame, allowance > 0, &members)
            });
            drop(out);
            if let Some(mut inline) = inline {
                let mut work = Work::up_to(allowance);
                self.contain("delivery", || inline.deliver(&arrival.frame, &mut work, &mut members));
                self.deliveries.with(|queue| queue.end_inline(&mut inline));
                self.deliveries.spend(work.done);
            }
        });
    }

    /// True if a caller that can wait should leave a broadcast to `group` to the delivery task.
    pub(super) fn should_yield_for(&self, group: &Group) -> bool {
        self.deliveries.remaining() == 0 && self.node.local_members(group.as_bytes()).len() >= LARGE_GROUP
    }

    /// Delivers an own broadcast to `members`, and queues the part that must wait. Returns the signal for the
    /// end of that part, if it is [`Local::Awaited`].
    pub(super) fn deliver_own(
        &self,
        members: &LocalMembers<super::Member>,
        mut delivery: OwnDelivery,
        terms: Local,
    ) -> Option<oneshot::Receiver<()>> {
        let (deliveries, count) = (&self.deliveries, members.len());
        let unlimited = terms == Local::Unlimited || count < LARGE_GROUP;
        let mut work = Work::up_to(if unlimited { usize::MAX } else { deliveries.remaining() });
        reentry::delivering(|| {
            let behind = deliveries.is_occupied() && deliveries.queue.lock().has_backlog(delivery.group());
            let done = !behind && delivery.run(members, &mut work, &mut Members::new(self, self.now()));
            if terms != Local::Unlimited && (!unlimited || work.done >= LARGE_GROUP) {
                deliveries.spend(work.done);
            }
            if done {
                return None;
            }
            let (caller, finished) = (terms == Local::Awaited).then(oneshot::channel).unzip();
            deliveries.with(|queue| queue.push_own(delivery, count, caller));
            finished
        })
    }

    /// Queues an own broadcast to several groups. Returns the signal for the end of each group's delivery.
    pub(super) fn deliver_own_list(&self, delivery: OwnDelivery) -> Vec<oneshot::Receiver<()>> {
        let parts = delivery.into_groups(&self.node);
        self.deliveries.with(|queue| {
            let push = |part: OwnDelivery| {
                let (count, (caller, finished)) =
                    (self.node.local_members(part.group().as_bytes()).len(), oneshot::channel());
                queue.push_own(part, count, Some(caller));
                finished
            };
            parts.into_iter().map(push).collect()
        })
    }

    /// Tells the members whose generation is in `generations` of a gap, after the broadcasts that are queued
    /// for them and before all later ones. `None` stands for all groups, and includes the joins that are
    /// waiting.
    ///
    /// May call subscribers, so the caller must hold no lock.
    pub(crate) fn raise_gap(&self, group: Option<&Group>, gap: Gap, generations: Range<u64>) {
        let Some(group) = group else {
            // A join that completes after the sweep has passed its group would not be told otherwise.
            let waiting = self.registry.pending_joins();
            let gap = gap.in_sweep(self.deliveries.sweeps.fetch_add(1, Ordering::Relaxed) + 1);
            self.deliveries.with(|queue| queue.start_sweep(gap.clone(), generations.clone()));
            return reentry::delivering(|| {
                let mut members = Members::new(self, self.now());
                for handle in waiting {
                    members.tell(&MemberRef { number: handle.id().number, handle }, &gap, &generations);
                }
            });
        };
        if self.node.holds(group.as_bytes()) {
            self.deliveries.with(|queue| queue.push_gap(group, gap, generations));
        }
    }

    /// Creates the mailbox of an inbox or a subscription.
    pub(crate) fn mailbox(&self, options: MailboxOptions) -> Arc<Mailbox> {
        Arc::new(Mailbox::new(options, self.deliveries.memory.clone()))
    }

    /// Returns the number of broadcasts and frames that wait to be started or delivered.
    pub(crate) fn backlog(&self) -> usize {
        self.deliveries.queue.lock().len() + self.broadcasts.queued()
    }

    /// Delivers the own broadcasts that have started, with a bounded effort, before the members are removed.
    pub(super) async fn finish_own_deliveries(&self) {
        for _ in 0..FINAL_SLICES {
            if self.deliveries.queue.lock().own_before(u64::MAX) == 0 {
                return;
            }
            self.deliveries.renew(self.now());
            self.run_slice();
            tokio::task::yield_now().await;
        }
    }

    /// Alternates between the admission queue and the fan-out until both are idle or the budget is spent.
    fn run_slice(&self) {
        self.update(|_, _| {
            loop {
                let mut started = 0;
                while started < STARTS_PER_TURN && self.deliveries.remaining() > 0 && self.start_queued() {
                    self.deliveries.spend(START_WORK);
                    started += 1;
                }
                let idle = !self.run_turn() && started == 0;
                if idle || self.deliveries.remaining() == 0 {
                    return;
                }
            }
        });
    }

    /// Gives the next group its turn. Returns `false` if there is none.
    fn run_turn(&self) -> bool {
        let next = self.deliveries.queue.lock().next();
        let work = match next {
            None => return false,
            Some(Next::Shard(shard)) => {
                let groups = self.registry.groups_in_shard(shard);
                self.deliveries.with(|queue| queue.sweep_shard(&groups));
                groups.len()
            }
            Some(Next::Turn(mut turn)) => reentry::delivering(|| {
                let mut members = Members::new(self, self.now());
                self.contain("delivery", || turn.run(&mut members));
                drop(members);
                self.deliveries.with(|queue| queue.end_turn(&mut turn));
                if !turn.finished.is_empty() {
                    self.broadcasts.with(&self.deliveries, |queue| queue.retry_group(&turn.group));
                }
                for caller in turn.finished.into_iter().flatten() {
                    // The caller may have been cancelled.
                    let _ = caller.send(());
                }
                turn.work.done
            }),
        };
        self.deliveries.spend(work + TURN_WORK);
        true
    }
}

/// The delivery task. Starts queued broadcasts, runs the turns and renews the budget.
pub(super) async fn run(driver: Arc<Driver>) {
    let (deliveries, mut yielder) = (&driver.deliveries, BoundedYield::new());
    loop {
        let (now, deadline) = (driver.now(), deliveries.queue.lock().deadline());
        if deliveries.remaining() == 0 || deadline.is_some_and(|deadline| deadline <= now) {
            yielder.yield_now().await;
            deliveries.renew(now);
        }
        driver.run_slice();
        if deliveries.remaining() > 0 {
            let deadline = deliveries.queue.lock().deadline();
            let woken = deliveries.wake.notified();
            match deadline {
                // A timer would round the wait for a mere yield up to a millisecond.
                Some(deadline) if deadline <= driver.now() => {}
                Some(deadline) => timeout_at(driver.start + deadline, woken).await.unwrap_or_default(),
                None => woken.await,
            }
        }
    }
}

#[cfg(test)]
mod tests;
