//! This node's own broadcasts, from the call to the receipt.
//!
//! A broadcast starts on the calling thread if it can. Otherwise it waits in the [`Admission`] queue, and the
//! delivery task starts it. The task does that, not the caller, so a future that is no longer polled delays nothing.
//!
//! A broadcast that a subscriber makes during a delivery is *postponed* in the queue until that delivery ends, so that
//! deliveries never recurse.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use tokio::sync::{Notify, oneshot};

use super::fanout::LocalMode;
use super::readiness::PeerWait;
use super::receipts::{Outcome, Receipts};
use super::stats::Stats;
use super::waits::Wait;
use super::{Driver, reentry};
use crate::delivery::{Admission, Message, Mode, OwnDelivery, Refusal};
use crate::error::BroadcastError;
use crate::node::Settings;
use crate::node::group_list::is_list;
use crate::node::relay::{Approach, Audience, Begun, Limit, NewCast};
use crate::runtime::sync::Mutex;
use crate::types::{BroadcastId, Group};

/// The broadcasts of one scope that wait to start or for their receipts.
pub(super) struct Broadcasts {
    /// `None` once the scope has stopped.
    queue: Mutex<Option<Admission<Call>>>,
    /// The length of the queue, which lets callers skip the lock while it is empty.
    queued: AtomicUsize,
    /// Wakes the delivery task, which starts the queued broadcasts.
    delivery_task: Arc<Notify>,
    receipts: Receipts,
    /// Wakes the task that sends the batches that the relay has kept back for more broadcasts.
    release_due: Notify,
    /// True once a [`Cutoff`] exists.
    watched: AtomicBool,
}

/// The driver's state for a queued broadcast.
struct Call {
    caller: Caller,
    wait: Wait,
}

/// The caller of a queued broadcast.
enum Caller {
    Waiting(oneshot::Sender<Result<Started, BroadcastError>>),
    Detached,
    /// The broadcast is for this node's members only, and bypasses the relay.
    Local,
}

pub(super) struct Started {
    pub(super) id: BroadcastId,
    /// Signal the end of the delivery to local members, one for each group in which that has not ended already.
    pub(super) delivered: Vec<oneshot::Receiver<()>>,
}

/// The reason why a broadcast did not start. Nothing was sent.
enum NotStarted {
    Refused(Box<NewCast>, Refusal),
    Failed(BroadcastError),
}

/// Separates the broadcasts accepted so far from later ones. See [`Broadcasts::unfinished_before`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cutoff {
    queue_id: u64,
    /// The next ids of the relay and the fan-out, taken once all earlier broadcasts have started.
    started: Option<NextIds>,
}

/// The numbers that this node's next broadcast gets in the relay and in the fan-out.
#[derive(Clone, Copy, Debug)]
struct NextIds {
    relay_seq: u64,
    own_delivery: u64,
}

impl Broadcasts {
    pub(super) fn new(settings: &Settings, delivery_task: Arc<Notify>) -> Self {
        Self {
            queue: Mutex::new(Some(Admission::new(settings))),
            queued: AtomicUsize::new(0),
            delivery_task,
            receipts: Receipts::default(),
            release_due: Notify::new(),
            watched: AtomicBool::new(false),
        }
    }

    pub(super) fn receipts(&self) -> &Receipts {
        &self.receipts
    }

    /// Wakes the task that waits in [`Broadcasts::release_requested`]. That task sends the batches that the relay has
    /// kept back for more broadcasts.
    pub(super) fn request_release(&self) {
        self.release_due.notify_one();
    }

    pub(super) fn release_requested(&self) -> impl Future<Output = ()> {
        self.release_due.notified()
    }

    /// Returns `true` once a drain or a shutdown has taken a [`Cutoff`].
    pub(super) fn is_watched(&self) -> bool {
        self.watched.load(Ordering::Relaxed)
    }

    pub(super) fn queued(&self) -> usize {
        self.queued.load(Ordering::Acquire)
    }

    /// Accesses the queue, and wakes the delivery task if it then has work. Returns `None` if the scope has stopped.
    fn with_admission<R>(&self, act: impl FnOnce(&mut Admission<Call>) -> R) -> Option<R> {
        let mut guard = self.queue.lock();
        let queue = guard.as_mut()?;
        let result = act(queue);
        self.queued.store(queue.len(), Ordering::Release);
        let runnable = queue.is_runnable();
        drop(guard);
        if runnable {
            self.delivery_task.notify_one();
        }
        Some(result)
    }

    fn must_queue(&self, group: &Group) -> bool {
        self.queued() > 0 && self.queue.lock().as_ref().is_some_and(|queue| queue.precedes(group))
    }

    fn has_queued(&self, group: &Group) -> bool {
        self.queued() > 0 && self.queue.lock().as_ref().is_some_and(|queue| queue.contains(group))
    }
}

/// The result of [`Broadcasts::begin`].
pub(super) enum Beginning {
    Started(Started),
    Queued(Queued),
}

/// Waits for a queued broadcast to start, and withdraws it on drop.
pub(super) struct Queued {
    driver: Arc<Driver>,
    group: Group,
    id: u64,
    started: oneshot::Receiver<Result<Started, BroadcastError>>,
}

impl Future for Queued {
    type Output = Result<Started, BroadcastError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.started).poll(cx).map(|started| started.unwrap_or(Err(BroadcastError::Stopped)))
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        drop(self.driver.broadcasts.with_admission(|queue| queue.cancel(&self.group, self.id)));
        self.driver.report_progress();
    }
}

// Calls.
impl Broadcasts {
    /// Starts or queues a broadcast without waiting. Returns `false` if there is no capacity.
    pub(super) fn try_broadcast(&self, driver: &Arc<Driver>, broadcast: NewCast, is_unhurried: bool) -> bool {
        let mut wait = Wait::default();
        let accepted = if reentry::is_delivering() || self.has_queued(&broadcast.group) {
            self.enqueue(driver, broadcast, Call { caller: Caller::Detached, wait }, Mode::Detached).is_ok()
        } else {
            let approach =
                Approach { is_unhurried: is_unhurried && !self.is_watched(), ..Approach::default() };
            match Self::start(driver, broadcast, LocalMode::Detached, approach) {
                Err(NotStarted::Refused(broadcast, refusal)) => {
                    wait.record_refusal(&refusal, &driver.stats.waits);
                    let call = Call { caller: Caller::Detached, wait };
                    !refusal.is_pressure() && self.enqueue(driver, *broadcast, call, Mode::Paced).is_ok()
                }
                started => started.is_ok(),
            }
        };
        driver.stats.busy.add(u64::from(!accepted));
        accepted
    }

    /// Starts a broadcast when there is capacity, and waits for its receipt unless it is at-most-once. If
    /// `is_unhurried`, that may be a few milliseconds late.
    pub(super) async fn broadcast(
        &self,
        driver: &Arc<Driver>,
        mut broadcast: NewCast,
        is_unhurried: bool,
    ) -> Result<(BroadcastId, Option<Outcome>), BroadcastError> {
        let receipt = if broadcast.at_most_once { None } else { Some(self.receipts.expect_one()) };
        broadcast.ticket = receipt.as_ref().map(|receipt| receipt.ticket);
        let is_unhurried = is_unhurried && !self.is_watched();
        let approach = Approach { look_ahead: true, waited_for: None, is_unhurried };
        let started = match self.begin(driver, broadcast, approach)? {
            Beginning::Started(started) => started,
            Beginning::Queued(queued) => queued.await?,
        };
        if driver.gaps.is_closed() {
            return Err(BroadcastError::Interrupted);
        }
        for delivered in started.delivered {
            delivered.await.map_err(|_| BroadcastError::Interrupted)?;
        }
        // Lets other tasks run beside a loop of broadcasts that never have to wait.
        tokio::task::coop::consume_budget().await;
        let Some(mut receipt) = receipt else { return Ok((started.id, None)) };
        let outcome = poll_fn(|cx| receipt.poll(cx)).await?;
        if !outcome.skipped.is_empty() {
            // A receipt that skips a peer can come at once, so a loop of broadcasts might never wait. It must not
            // starve the tasks that restore the link.
            tokio::task::yield_now().await;
        }
        Ok((started.id, Some(outcome)))
    }

    /// Delivers to this node's members only. Returns their number, or 0 if there is no capacity.
    pub(super) fn broadcast_local(&self, driver: &Arc<Driver>, broadcast: NewCast) -> usize {
        let members = driver.node.local_members(broadcast.group.as_bytes());
        if reentry::is_delivering()
            || !driver.deliveries.accepts_own(&broadcast.group)
            || self.must_follow(&broadcast.group)
        {
            let call = Call { caller: Caller::Local, wait: Wait::default() };
            let accepted = self.enqueue(driver, broadcast, call, Mode::Detached).is_ok();
            driver.stats.busy.add(u64::from(!accepted));
            return if accepted { members.len() } else { 0 };
        }
        Self::start_local(driver, broadcast, LocalMode::Unlimited);
        members.len()
    }

    /// True if one of this node's broadcasts to `group` is queued or in flight, or if its members here are behind.
    pub(super) fn is_sending_to(&self, driver: &Driver, group: &Group) -> bool {
        // Checked in the order in which a broadcast passes these stages, so that one that moves on is not missed.
        self.has_queued(group) || driver.node.is_sending_to(group) || !driver.deliveries.accepts_own(group)
    }

    /// True if a local broadcast to `group` could overtake a queued one.
    fn must_follow(&self, group: &Group) -> bool {
        let is_local = |call: &Call| matches!(call.caller, Caller::Local);
        self.queued() > 0 && self.with_admission(|queue| queue.any_in(group, is_local)) == Some(true)
    }

    /// Starts a broadcast of a caller that can wait, or queues it.
    pub(super) fn begin(
        &self,
        driver: &Arc<Driver>,
        mut broadcast: NewCast,
        approach: Approach<'_>,
    ) -> Result<Beginning, BroadcastError> {
        let group = &broadcast.group;
        let mut wait = Wait::default();
        if !reentry::is_delivering()
            && !self.must_queue(group)
            && !driver.deliveries.should_yield_for(driver, group)
        {
            match Self::start(driver, broadcast, LocalMode::Awaited, approach) {
                Ok(started) => return Ok(Beginning::Started(started)),
                Err(NotStarted::Failed(error)) => return Err(error),
                Err(NotStarted::Refused(refused, refusal)) => {
                    driver.stats.busy.add(u64::from(refusal.is_pressure()));
                    wait.record_refusal(&refusal, &driver.stats.waits);
                    broadcast = *refused;
                }
            }
        }
        let (reply, started) = oneshot::channel();
        let group = broadcast.group.clone();
        let call = Call { caller: Caller::Waiting(reply), wait };
        let id = self.enqueue(driver, broadcast, call, Mode::Waiting)?;
        Ok(Beginning::Queued(Queued { driver: driver.clone(), group, id, started }))
    }

    /// Adds a broadcast to the admission queue and returns its id. During a delivery it is postponed, whatever `mode`
    /// is.
    fn enqueue(
        &self,
        driver: &Arc<Driver>,
        broadcast: NewCast,
        mut call: Call,
        mode: Mode,
    ) -> Result<u64, BroadcastError> {
        let mode = if reentry::is_delivering() { Mode::Postponed } else { mode };
        let group = broadcast.group.clone();
        let pushed = self.with_admission(|queue| {
            if let Some(refusal) = queue.refusal_of(&group) {
                call.wait.record_refusal(refusal, &driver.stats.waits);
            }
            queue.push(broadcast, call, mode)
        });
        let Ok(id) = pushed.ok_or(BroadcastError::Stopped)? else {
            driver.stats.waits.count(Limit::AdmissionQueue);
            return Err(BroadcastError::Busy);
        };
        if mode == Mode::Postponed {
            reentry::postpone(driver, group, id);
        }
        Ok(id)
    }
}

// Starting.
impl Broadcasts {
    /// Passes a broadcast to the relay and to the local members.
    fn start(
        driver: &Driver,
        mut broadcast: NewCast,
        mode: LocalMode,
        approach: Approach<'_>,
    ) -> Result<Started, NotStarted> {
        // The receipt of a node that has not met its cluster would name no missing node.
        if broadcast.ticket.is_some() && matches!(broadcast.audience, Audience::Group) {
            if let Some(nodes) = driver.shut_out_by() {
                return Err(NotStarted::Failed(BroadcastError::Unsupported { nodes }));
            }
            match driver.readiness.peer_wait() {
                PeerWait::Discovering => {
                    return Err(NotStarted::Refused(Box::new(broadcast), Refusal::Relay(None)));
                }
                PeerWait::Alone => return Err(NotStarted::Failed(BroadcastError::NoPeer)),
                PeerWait::Over => {}
            }
        }
        let for_here = !matches!(&broadcast.audience, Audience::Node(peer) if peer != driver.node.me());
        if for_here && !driver.deliveries.accepts_own(&broadcast.group) {
            return Err(NotStarted::Refused(Box::new(broadcast), Refusal::FanOut));
        }
        // Only this node delivers to its own members, so the other nodes need not know of the exclusion.
        let is_fence = broadcast.is_fence();
        let local_except = broadcast.except.take_if(|member| member.peer == *driver.node.me() && !is_fence);
        let attempt = driver.pass_to_relay(&broadcast, approach);
        let (id, deliver_here) = match attempt.begun {
            Begun::Sent { id, deliver_here } => (id, deliver_here),
            Begun::Busy(mut broadcast) => {
                broadcast.except = broadcast.except.or(local_except);
                return Err(NotStarted::Refused(broadcast, Refusal::Relay(attempt.blocker)));
            }
            Begun::NoLink(broadcast) => {
                return Err(NotStarted::Failed(match broadcast.audience {
                    Audience::Node(peer) => BroadcastError::NoSuchNode { node: peer.node },
                    Audience::Group => BroadcastError::Busy,
                }));
            }
        };
        if is_fence {
            return Ok(Started { id, delivered: Vec::new() });
        }
        driver.stats.broadcasts.add(1);
        if is_list(&broadcast.group) {
            let message = Message::new(broadcast.group, broadcast.body, id.clone(), broadcast.headers);
            let delivery = OwnDelivery::new(&driver.node, message, local_except.as_ref());
            let delivered = driver.deliveries.deliver_own_list(driver, delivery);
            return Ok(Started { id, delivered });
        }
        let mut delivered = None;
        if deliver_here {
            let members = driver.node.local_members(broadcast.group.as_bytes());
            if !members.is_empty() {
                let message = Message::new(broadcast.group, broadcast.body, id.clone(), broadcast.headers);
                let delivery = OwnDelivery::new(&driver.node, message, local_except.as_ref());
                delivered = driver.deliveries.deliver_own(driver, &members, delivery, mode);
            }
        }
        Ok(Started { id, delivered: delivered.into_iter().collect() })
    }

    /// Delivers a broadcast to the local members, without the relay.
    fn start_local(driver: &Driver, broadcast: NewCast, mode: LocalMode) {
        let members = driver.node.local_members(broadcast.group.as_bytes());
        if !members.is_empty() {
            // The relay's numbers begin at 1, so 0 collides with none of them.
            let id = BroadcastId::new(driver.node.me().clone(), 0);
            let message = Message::new(broadcast.group, broadcast.body, id, broadcast.headers);
            let delivery = OwnDelivery::new(&driver.node, message, broadcast.except.as_ref());
            driver.deliveries.deliver_own(driver, &members, delivery, mode);
        }
    }

    /// Ends the postponement of the queued broadcast `id`, which a subscriber made during a delivery. If `start` is
    /// set, also attempts the next queued broadcast on this thread.
    pub(super) fn release(&self, driver: &Driver, group: &Group, id: u64, start: bool) {
        self.attempt_next(driver, |queue| {
            queue.release(group, id);
            start
        });
        driver.report_progress();
    }

    /// Attempts the next queued broadcast. Returns `false` if there is none.
    pub(super) fn start_queued(&self, driver: &Driver) -> bool {
        self.queued() > 0 && self.attempt_next(driver, |_| true)
    }

    /// Runs `prepare` on the queue, and if it returns `true`, attempts the next broadcast. Returns `true` if it made an
    /// attempt.
    fn attempt_next(&self, driver: &Driver, prepare: impl FnOnce(&mut Admission<Call>) -> bool) -> bool {
        let next = self.with_admission(|queue| if prepare(queue) { queue.take() } else { None });
        let Some((mut entry, broadcast)) = next.flatten() else { return false };
        let group = broadcast.group.clone();
        let Call { caller, wait } = &mut entry.caller;
        let approach = Approach { waited_for: entry.waited_for.as_ref(), ..Approach::default() };
        let result = match driver.contain("broadcast", || Self::attempt(driver, caller, broadcast, approach))
        {
            Some(Ok(started)) => Ok(started),
            Some(Err(NotStarted::Failed(error))) => Err(error),
            None => Err(BroadcastError::Interrupted),
            Some(Err(NotStarted::Refused(broadcast, refusal))) => {
                wait.record_refusal(&refusal, &driver.stats.waits);
                self.with_admission(|queue| queue.refused(entry, *broadcast, refusal));
                return true;
            }
        };
        // Before the caller is woken, so that its next broadcast need not queue.
        self.with_admission(|queue| queue.done(&group));
        if let Call { caller: Caller::Waiting(reply), .. } = entry.caller {
            driver.contain("broadcast", || drop(reply.send(result)));
        }
        true
    }

    /// Tries to start a queued broadcast in the way that its caller asked for. Fails if a waiting caller has gone.
    fn attempt(
        driver: &Driver,
        caller: &Caller,
        broadcast: NewCast,
        approach: Approach<'_>,
    ) -> Result<Started, NotStarted> {
        match caller {
            Caller::Waiting(reply) if reply.is_closed() || driver.is_stopped() => {
                Err(NotStarted::Failed(BroadcastError::Stopped))
            }
            Caller::Waiting(_) => Self::start(driver, broadcast, LocalMode::Awaited, approach),
            Caller::Detached => Self::start(driver, broadcast, LocalMode::Detached, approach),
            Caller::Local if driver.deliveries.accepts_own(&broadcast.group) => {
                Self::start_local(driver, broadcast, LocalMode::Detached);
                Ok(Started { id: BroadcastId::new(driver.node.me().clone(), 0), delivered: Vec::new() })
            }
            Caller::Local => Err(NotStarted::Refused(Box::new(broadcast), Refusal::FanOut)),
        }
    }

    /// Lets the delivery task retry the broadcasts that the relay has refused, because capacity may have been freed.
    pub(super) fn retry(&self) {
        // An entry that is queued after this check has not been attempted from the queue yet.
        if self.queued() > 0 {
            self.with_admission(Admission::retry);
        }
    }

    /// Retries the refused broadcasts to `group`.
    pub(super) fn retry_group(&self, group: &Group) {
        self.with_admission(|queue| queue.retry_group(group));
    }

    /// Fails the broadcasts that have not started, and refuses further ones.
    pub(super) fn close_admission(&self, stats: &Stats) {
        let queue = self.queue.lock().take();
        self.queued.store(0, Ordering::Release);
        stats.broadcasts_discarded.add(queue.map_or(0, |queue| queue.len() as u64));
    }
}

// Draining.
impl Broadcasts {
    /// Returns a cutoff behind all broadcasts accepted so far. From now on, [`Driver::pulse`] reports their progress.
    pub(super) fn cutoff(&self, driver: &Driver) -> Cutoff {
        self.watched.store(true, Ordering::Relaxed);
        let queue_id = self.with_admission(|queue| queue.next_id()).unwrap_or_default();
        let mut cutoff = Cutoff { queue_id, started: None };
        self.unfinished_before(driver, &mut cutoff);
        cutoff
    }

    /// Returns the number of broadcasts before `cutoff` that are queued, unacknowledged or not yet delivered to
    /// the local members. It can include later ones that started before the last queued one.
    pub(super) fn unfinished_before(&self, driver: &Driver, cutoff: &mut Cutoff) -> usize {
        let queued = self.with_admission(|queue| queue.count_before(cutoff.queue_id)).unwrap_or_default();
        let next = cutoff.started.unwrap_or_else(|| NextIds {
            relay_seq: driver.node.next_seq(),
            own_delivery: driver.deliveries.next_own_id(),
        });
        cutoff.started = if queued == 0 { Some(next) } else { None };
        let unacknowledged = driver.node.open_before(next.relay_seq);
        let undelivered = driver.deliveries.own_before(next.own_delivery);
        // A broadcast can be both unacknowledged and undelivered.
        queued + unacknowledged.max(undelivered)
    }
}
