//! Runs the [`FanOut`]: inline on the thread that brings a broadcast, and in the delivery task.
//!
//! These threads and the task share a budget of one [`SLICE`] of work, which only the delivery task renews, after it
//! has yielded. So the transport and the application's tasks get to run between slices, however many threads bring
//! broadcasts. Beyond that budget, a batch of several groups gets the work that queueing it would cost.
//!
//! The queue's lock comes before the node's locks. No member is called under it.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use tokio::sync::{Notify, oneshot};
use tokio::time::timeout_at;

use super::deliver::DeliveryContext;
use super::member::{Member, Target};
use super::out::Out;
use super::{Driver, reentry};
use crate::config::Config;
use crate::delivery::{
    FanOut, Gap, Mailbox, MailboxOptions, Next, Offer, OwnDelivery, Recipients, SharedMemory, Work, unpack,
};
use crate::node::relay::Arrival;
use crate::node::{LocalMembers, MemberRef, Time};
use crate::runtime::bounded_yield::BoundedYield;
use crate::runtime::sync::Mutex;
use crate::types::Group;

/// The deliveries in one scheduling slice, which is about 1 ms of work.
const SLICE: usize = 10_000;
/// The deliveries in one turn of a group.
const QUANTUM: usize = SLICE / 10;
/// The work charged for a turn apart from its deliveries.
const TURN_WORK: usize = 16;
/// A caller delivers to a group with fewer members than this itself, whatever the budget.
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
pub(crate) struct Deliveries {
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
    buffering: Mutex<Vec<Member>>,
    /// Wakes the delivery task.
    wake: Arc<Notify>,
}

impl Deliveries {
    pub(super) fn new(config: &Config, seed: u64) -> Self {
        let max_bytes = MIN_QUEUE_BYTES.max(config.max_unacknowledged.saturating_mul(4));
        Self {
            queue: Mutex::new(FanOut::new(QUANTUM, max_bytes, seed)),
            occupied: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            spent: AtomicUsize::new(0),
            yields: AtomicU32::new(0),
            sweeps: AtomicU64::new(0),
            memory: Arc::default(),
            buffering: Mutex::default(),
            wake: Arc::default(),
        }
    }

    /// Returns the notifier that wakes the delivery task.
    pub(super) fn notifier(&self) -> Arc<Notify> {
        self.wake.clone()
    }

    /// Returns the number of broadcasts and frames that wait to be delivered.
    pub(super) fn backlog(&self) -> usize {
        self.queue.lock().len()
    }

    /// Returns the id of the next own broadcast to be queued, which a drain later passes to `own_before`.
    pub(super) fn next_own_id(&self) -> u64 {
        self.with(|queue| queue.next_own_id())
    }

    /// Returns the number of own broadcasts with a lower id than `id` that have not reached all local members.
    pub(super) fn own_before(&self, id: u64) -> usize {
        self.with(|queue| queue.own_before(id))
    }

    /// Returns how often the delivery task has yielded. A full mailbox uses it to judge whether its reader has had a
    /// chance to run.
    pub(super) fn yields(&self) -> u32 {
        self.yields.load(Ordering::Relaxed)
    }

    /// Renews the budget, and resumes the groups whose wait for the reader of a full mailbox is over. Call it after a
    /// yield.
    fn renew(&self, now: Time) {
        self.yields.fetch_add(1, Ordering::Relaxed);
        self.spent.store(0, Ordering::Relaxed);
        self.with(|queue| queue.handle_timeout(now));
    }

    /// Accesses the queue, and wakes the task if it then has work.
    fn with<R>(&self, act: impl FnOnce(&mut FanOut<Caller>) -> R) -> R {
        let mut queue = self.queue.lock();
        let result = act(&mut queue);
        let discarded =
            if self.closed.load(Ordering::Relaxed) { Some(Box::new(queue.clear())) } else { None };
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

    /// Charges `work` to the current slice. Once that is used up, wakes the delivery task to renew it.
    fn spend(&self, work: usize) {
        if work > 0 && self.spent.fetch_add(work, Ordering::Relaxed) + work >= SLICE {
            self.wake.notify_one();
        }
    }

    /// True if this node may start another broadcast to `group`, and false while its local members are too far behind.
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

/// How one of this node's broadcasts is delivered to the local members.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LocalMode {
    /// The caller waits for the end of the delivery.
    Awaited,
    Detached,
    /// The caller has asked for delivery on its own thread, whatever the budget.
    Unlimited,
}

// Delivering.
impl Deliveries {
    /// Routes a data frame, and delivers or queues its broadcasts.
    pub(super) fn receive_broadcasts(&self, driver: &Driver, arrival: &mut Arrival, now: Time) {
        reentry::delivering(|| {
            let mut context = DeliveryContext::new(driver, now);
            let metadata = &arrival.frame.cast;
            // Queueing a batch of many small groups takes longer than delivering it. Their turns would also use up the
            // next slice, so that the next batches would be queued too.
            let allowance = self.remaining().max(metadata.turns.len() * TURN_WORK);
            // A backlog seldom concerns more than a few groups of a batch.
            let is_behind = self.is_occupied() && metadata.turns.is_empty();
            driver.node.look_up(arrival);
            if allowance == 0 || is_behind || arrival.frame.cast.has_list() {
                // The frame may be queued, and its payloads must not be copied under the lock.
                context.set_unpacked(unpack(&arrival.frame, &driver.node));
            }
            let mut out = Out::new(driver);
            // Under the lock, so that frames from all peers are queued in the order of their deduplication.
            let inline = self.with(|queue| {
                if !driver.node.receive(arrival, &mut out, now) {
                    return None;
                }
                queue.receive(&arrival.frame, allowance > 0, &context)
            });
            // Sends the frames that this node forwards as a router, now that the lock is released.
            drop(out);
            if let Some(mut inline) = inline {
                let mut work = Work::up_to(allowance);
                driver.contain("delivery", || inline.deliver(&arrival.frame, &mut work, &mut context));
                self.with(|queue| queue.end_inline(&mut inline));
                self.spend(work.done);
            }
        });
    }

    /// True if a caller that can wait should leave a broadcast to `group` to the delivery task, because the group is
    /// large and the slice is used up.
    pub(super) fn should_yield_for(&self, driver: &Driver, group: &Group) -> bool {
        self.remaining() == 0 && driver.node.local_members(group.as_bytes()).len() >= LARGE_GROUP
    }

    /// Delivers an own broadcast to `members`, and queues the part that must wait. Returns the signal for the
    /// end of that part, if it is [`LocalMode::Awaited`].
    pub(super) fn deliver_own(
        &self,
        driver: &Driver,
        members: &LocalMembers<Member>,
        mut delivery: OwnDelivery,
        mode: LocalMode,
    ) -> Option<oneshot::Receiver<()>> {
        let count = members.len();
        let unlimited = mode == LocalMode::Unlimited || count < LARGE_GROUP;
        let mut work = Work::up_to(if unlimited { usize::MAX } else { self.remaining() });
        reentry::delivering(|| {
            let behind = self.is_occupied() && self.queue.lock().has_backlog(delivery.group());
            let done =
                !behind && delivery.run(members, &mut work, &mut DeliveryContext::new(driver, driver.now()));
            if mode != LocalMode::Unlimited && (!unlimited || work.done >= LARGE_GROUP) {
                self.spend(work.done);
            }
            if done {
                return None;
            }
            let mut caller = None;
            let mut finished = None;
            if mode == LocalMode::Awaited {
                let (sender, receiver) = oneshot::channel();
                caller = Some(sender);
                finished = Some(receiver);
            }
            self.with(|queue| queue.push_own(delivery, count, caller));
            finished
        })
    }

    /// Queues an own broadcast to several groups. Returns the signal for the end of each group's delivery.
    pub(super) fn deliver_own_list(
        &self,
        driver: &Driver,
        delivery: OwnDelivery,
    ) -> Vec<oneshot::Receiver<()>> {
        let parts = delivery.into_groups(&driver.node);
        self.with(|queue| {
            let mut signals = Vec::with_capacity(parts.len());
            for part in parts {
                let count = driver.node.local_members(part.group().as_bytes()).len();
                let (caller, finished) = oneshot::channel();
                queue.push_own(part, count, Some(caller));
                signals.push(finished);
            }
            signals
        })
    }

    /// Tells the members whose generation (the ascending number of their join) is in `generations` of a gap, after the
    /// broadcasts that are queued for them and before all later ones. `None` stands for all groups, and includes the
    /// joins that are waiting.
    ///
    /// May call subscribers, so the caller must hold no lock.
    pub(super) fn raise_gap(
        &self,
        driver: &Driver,
        group: Option<&Group>,
        gap: Gap,
        generations: Range<u64>,
    ) {
        let Some(group) = group else {
            // A join that completes after the sweep has passed its group would not be told otherwise.
            let waiting = driver.registry.pending_joins();
            let gap = gap.in_sweep(self.sweeps.fetch_add(1, Ordering::Relaxed) + 1);
            self.with(|queue| queue.start_sweep(gap.clone(), generations.clone()));
            return reentry::delivering(|| {
                let mut context = DeliveryContext::new(driver, driver.now());
                for handle in waiting {
                    context.tell(&MemberRef { number: handle.id().number, handle }, &gap, &generations);
                }
            });
        };
        if driver.node.holds(group.as_bytes()) {
            self.with(|queue| queue.push_gap(group, gap, generations));
        }
    }

    /// Creates the mailbox of an inbox or a subscription.
    pub(crate) fn mailbox(&self, options: MailboxOptions) -> Arc<Mailbox> {
        Arc::new(Mailbox::new(options, self.memory.clone()))
    }

    /// Makes [`Deliveries::expire_bursts`] run the timer of a member whose mailbox has created a burst buffer.
    pub(super) fn watch_burst(&self, member: &Member) {
        self.buffering.lock().push(member.clone());
    }

    /// Runs the timers of the mailboxes that have a burst buffer. Calls wakers, so the caller must hold no lock.
    pub(super) fn expire_bursts(&self, driver: &Driver) {
        let mut buffering = std::mem::take(&mut *self.buffering.lock());
        let now = driver.now();
        let mut context = DeliveryContext::new(driver, now);
        buffering.retain(|member| {
            let Some(Target::Mailbox(mailbox)) = member.target() else { return false };
            let Some(result) = mailbox.handle_tick(now) else { return true };
            if result != Offer::Accepted {
                let _never_waits = context.record(member, result);
            }
            false
        });
        self.buffering.lock().append(&mut buffering);
    }

    /// Delivers the own broadcasts that have started, with a bounded effort, before the members are removed.
    pub(super) async fn finish_own(&self, driver: &Driver) {
        for _ in 0..FINAL_SLICES {
            if self.queue.lock().own_before(u64::MAX) == 0 {
                return;
            }
            self.renew(driver.now());
            self.run_slice(driver);
            tokio::task::yield_now().await;
        }
    }

    /// Alternates between the admission queue and the fan-out until both are idle or the budget is spent.
    fn run_slice(&self, driver: &Driver) {
        driver.update(|_, _| {
            loop {
                let mut started = 0;
                while started < STARTS_PER_TURN
                    && self.remaining() > 0
                    && driver.broadcasts.start_queued(driver)
                {
                    self.spend(START_WORK);
                    started += 1;
                }
                let idle = !self.run_turn(driver) && started == 0;
                if idle || self.remaining() == 0 {
                    return;
                }
            }
        });
    }

    /// Gives the next group its turn. Returns `false` if there is none.
    fn run_turn(&self, driver: &Driver) -> bool {
        let next = self.queue.lock().next();
        let work = match next {
            None => return false,
            Some(Next::Shard(shard)) => {
                let groups = driver.registry.groups_in_shard(shard);
                self.with(|queue| queue.sweep_shard(&groups));
                groups.len()
            }
            Some(Next::Turn(mut turn)) => reentry::delivering(|| {
                let mut context = DeliveryContext::new(driver, driver.now());
                driver.contain("delivery", || turn.run(&mut context));
                drop(context);
                self.with(|queue| queue.end_turn(&mut turn));
                if !turn.finished.is_empty() {
                    driver.broadcasts.retry_group(&turn.group);
                }
                for caller in turn.finished.into_iter().flatten() {
                    // The caller may have been cancelled.
                    let _ = caller.send(());
                }
                turn.work.done
            }),
        };
        self.spend(work + TURN_WORK);
        true
    }
}

/// The delivery task. Starts queued broadcasts, runs the turns and renews the budget.
pub(super) async fn run(driver: Arc<Driver>) {
    let deliveries = &driver.deliveries;
    let mut yielder = BoundedYield::new();
    loop {
        let now = driver.now();
        let deadline = deliveries.queue.lock().deadline();
        if deliveries.remaining() == 0 || deadline.is_some_and(|deadline| deadline <= now) {
            yielder.yield_now().await;
            deliveries.renew(now);
        }
        deliveries.run_slice(&driver);
        if deliveries.remaining() > 0 {
            let deadline = deliveries.queue.lock().deadline();
            let woken = deliveries.wake.notified();
            match deadline {
                // A timer would round the wait for a mere yield up to a millisecond.
                Some(deadline) if deadline <= driver.now() => {}
                Some(deadline) => timeout_at(driver.started_at() + deadline, woken).await.unwrap_or_default(),
                None => woken.await,
            }
        }
    }
}

#[cfg(test)]
mod tests;
