//! This node's own broadcasts, from the call to the receipt.
//!
//! A broadcast starts on the calling thread if it can. Otherwise it waits in the [`Admission`] queue, and the
//! delivery task starts it. The task does that, not the caller, so a future that is no longer polled delays nothing.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use tokio::sync::{Notify, oneshot};

use super::fanout::{Deliveries, Local};
use super::receipts::{Outcome, Receipts};
use super::{Driver, reentry};
use crate::delivery::{Admission, Message, Mode, OwnDelivery, Refusal};
use crate::error::BroadcastError;
use crate::node::Settings;
use crate::node::group_list::is_list;
use crate::node::relay::{Audience, Begun, NewCast};
use crate::sync::Mutex;
use crate::types::{BroadcastId, Group};

/// The broadcasts of one scope that wait to start or for their receipts.
#[derive(Default)]
pub(super) struct Broadcasts {
    /// `None` once the scope has stopped.
    queue: Mutex<Option<Admission<Caller>>>,
    /// The length of the queue, which lets callers skip the lock while it is empty.
    queued: AtomicUsize,
    pub(super) receipts: Receipts,
    /// Wakes the task that sends the batches that the relay holds.
    pub(super) release_due: Notify,
    /// True once a [`Barrier`] exists.
    pub(super) watched: AtomicBool,
}

/// The caller of a queued broadcast.
pub(super) enum Caller {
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

/// Separates the broadcasts accepted so far from later ones. See [`Driver::unfinished_before`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Barrier {
    queue_id: u64,
    /// The next ids of the relay and the fan-out, taken once all earlier broadcasts have started.
    started: Option<(u64, u64)>,
}

impl Broadcasts {
    pub(super) fn new(settings: &Settings) -> Self {
        Self { queue: Mutex::new(Some(Admission::new(settings))), ..Self::default() }
    }

    pub(super) fn queued(&self) -> usize {
        self.queued.load(Ordering::Acquire)
    }

    /// Accesses the queue, and wakes the delivery task if it then has work. Returns `None` if the scope has stopped.
    pub(super) fn with<R>(
        &self,
        task: &Deliveries,
        act: impl FnOnce(&mut Admission<Caller>) -> R,
    ) -> Option<R> {
        let mut guard = self.queue.lock();
        let queue = guard.as_mut()?;
        let result = act(queue);
        self.queued.store(queue.len(), Ordering::Release);
        let runnable = queue.is_runnable();
        drop(guard);
        if runnable {
            task.wake.notify_one();
        }
        Some(result)
    }

    fn has_queued(&self, group: &Group) -> bool {
        self.queued() > 0 && self.queue.lock().as_ref().is_some_and(|queue| queue.contains(group))
    }
}

/// The result of [`Driver::begin_broadcast`].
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
        drop(self.driver.with_admission(|queue| queue.cancel(&self.group, self.id)));
    }
}

// Calls.
impl Driver {
    /// Starts or queues a broadcast without waiting. Returns `false` if there is no capacity.
    pub(crate) fn try_broadcast(self: &Arc<Self>, cast: NewCast) -> bool {
        let accepted = if reentry::is_delivering() || self.broadcasts.has_queued(&cast.group) {
            self.enqueue(cast, Caller::Detached, Mode::Detached).is_ok()
        } else {
            match self.start_broadcast(cast, Local::Detached, false) {
                Err(NotStarted::Refused(cast, refusal)) if !refusal.is_pressure() => {
                    self.enqueue(*cast, Caller::Detached, Mode::Paced).is_ok()
                }
                started => started.is_ok(),
            }
        };
        self.stats.busy.add(u64::from(!accepted));
        accepted
    }

    /// Starts a broadcast when there is capacity, and waits for its receipt unless it is at-most-once.
    pub(crate) async fn broadcast(
        self: &Arc<Self>,
        mut cast: NewCast,
    ) -> Result<(BroadcastId, Option<Outcome>), BroadcastError> {
        let receipt = (!cast.at_most_once).then(|| self.broadcasts.receipts.expect_one());
        cast.ticket = receipt.as_ref().map(|receipt| receipt.ticket);
        let started = match self.begin_broadcast(cast, true)? {
            Beginning::Started(started) => started,
            Beginning::Queued(queued) => queued.await?,
        };
        if self.gaps.is_closed() {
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
            // No receipt paces the callers now, and the tasks that restore the link must not queue behind their loops.
            tokio::task::yield_now().await;
        }
        Ok((started.id, Some(outcome)))
    }

    /// Delivers to this node's members only. Returns their number, or 0 if there is no capacity.
    pub(crate) fn broadcast_local(self: &Arc<Self>, cast: NewCast) -> usize {
        let members = self.node.local_members(cast.group.as_bytes());
        if reentry::is_delivering()
            || !self.deliveries.accepts_own(&cast.group)
            || self.must_follow(&cast.group)
        {
            let accepted = self.enqueue(cast, Caller::Local, Mode::Detached).is_ok();
            self.stats.busy.add(u64::from(!accepted));
            return if accepted { members.len() } else { 0 };
        }
        self.start_local(cast, Local::Unlimited);
        members.len()
    }

    /// True if one of this node's broadcasts to `group` is queued or in flight, or if its members here are behind.
    pub(crate) fn is_sending_to(&self, group: &Group) -> bool {
        // In the order in which a broadcast passes them.
        self.broadcasts.has_queued(group)
            || self.node.is_sending_to(group)
            || !self.deliveries.accepts_own(group)
    }

    /// True if a local broadcast to `group` could overtake a queued one.
    fn must_follow(&self, group: &Group) -> bool {
        let is_local = |caller: &Caller| matches!(caller, Caller::Local);
        self.broadcasts.queued() > 0
            && self.with_admission(|queue| queue.any_in(group, is_local)) == Some(true)
    }

    /// Starts a broadcast of a caller that can wait, or queues it.
    pub(super) fn begin_broadcast(
        self: &Arc<Self>,
        mut cast: NewCast,
        look_ahead: bool,
    ) -> Result<Beginning, BroadcastError> {
        let group = &cast.group;
        if !reentry::is_delivering() && !self.broadcasts.has_queued(group) && !self.should_yield_for(group) {
            match self.start_broadcast(cast, Local::Awaited, look_ahead) {
                Ok(started) => return Ok(Beginning::Started(started)),
                Err(NotStarted::Failed(error)) => return Err(error),
                Err(NotStarted::Refused(refused, refusal)) => {
                    self.stats.busy.add(u64::from(refusal.is_pressure()));
                    cast = *refused;
                }
            }
        }
        let ((reply, started), group) = (oneshot::channel(), cast.group.clone());
        let id = self.enqueue(cast, Caller::Waiting(reply), Mode::Waiting)?;
        Ok(Beginning::Queued(Queued { driver: self.clone(), group, id, started }))
    }

    fn enqueue(self: &Arc<Self>, cast: NewCast, caller: Caller, mode: Mode) -> Result<u64, BroadcastError> {
        let mode = if reentry::is_delivering() { Mode::Deferred } else { mode };
        let group = cast.group.clone();
        let pushed = self.with_admission(|queue| queue.push(cast, caller, mode));
        let id = pushed.ok_or(BroadcastError::Stopped)?.map_err(|_| BroadcastError::Busy)?;
        if mode == Mode::Deferred {
            reentry::defer(self, group, id);
        }
        Ok(id)
    }
}

// Starting.
impl Driver {
    fn with_admission<R>(&self, act: impl FnOnce(&mut Admission<Caller>) -> R) -> Option<R> {
        self.broadcasts.with(&self.deliveries, act)
    }

    /// Passes a broadcast to the relay and to the local members.
    fn start_broadcast(
        &self,
        mut cast: NewCast,
        terms: Local,
        look_ahead: bool,
    ) -> Result<Started, NotStarted> {
        let for_here = !matches!(&cast.audience, Audience::Node(peer) if peer != self.node.me());
        if for_here && !self.deliveries.accepts_own(&cast.group) {
            return Err(NotStarted::Refused(Box::new(cast), Refusal::FanOut));
        }
        // Only this node delivers to its own members, so the other nodes need not know of the exclusion.
        let is_fence = cast.is_fence();
        let local_except = cast.except.take_if(|member| member.peer == *self.node.me() && !is_fence);
        let attempt = self.pass_to_relay(&cast, look_ahead);
        let (id, deliver_here) = match attempt.begun {
            Begun::Sent { id, deliver_here } => (id, deliver_here),
            Begun::Busy(mut cast) => {
                cast.except = cast.except.or(local_except);
                return Err(NotStarted::Refused(cast, Refusal::Relay(attempt.blocker)));
            }
            Begun::NoLink(cast) => {
                return Err(NotStarted::Failed(match cast.audience {
                    Audience::Node(peer) => BroadcastError::NoSuchNode { node: peer.node },
                    Audience::Group => BroadcastError::Busy,
                }));
            }
        };
        if is_fence {
            return Ok(Started { id, delivered: Vec::new() });
        }
        self.stats.broadcasts.add(1);
        if is_list(&cast.group) {
            let message = Message::new(cast.group, cast.body, id.clone(), cast.headers);
            let delivered =
                self.deliver_own_list(OwnDelivery::new(&self.node, message, local_except.as_ref()));
            return Ok(Started { id, delivered });
        }
        let members = deliver_here.then(|| self.node.local_members(cast.group.as_bytes()));
        let delivered = members.filter(|members| !members.is_empty()).and_then(|members| {
            let message = Message::new(cast.group, cast.body, id.clone(), cast.headers);
            self.deliver_own(&members, OwnDelivery::new(&self.node, message, local_except.as_ref()), terms)
        });
        Ok(Started { id, delivered: delivered.into_iter().collect() })
    }

    fn start_local(&self, cast: NewCast, terms: Local) {
        let members = self.node.local_members(cast.group.as_bytes());
        if !members.is_empty() {
            // The relay's numbers begin at 1.
            let id = BroadcastId::new(self.node.me().clone(), 0);
            let message = Message::new(cast.group, cast.body, id, cast.headers);
            self.deliver_own(&members, OwnDelivery::new(&self.node, message, cast.except.as_ref()), terms);
        }
    }

    /// Releases a broadcast that a subscriber made, and starts one on this thread if `start` is set.
    pub(super) fn release_broadcast(&self, group: &Group, id: u64, start: bool) {
        self.attempt_next(|queue| {
            queue.release(group, id);
            start
        });
    }

    /// Attempts the next queued broadcast. Returns `false` if there is none.
    pub(super) fn start_queued(&self) -> bool {
        self.broadcasts.queued() > 0 && self.attempt_next(|_| true)
    }

    fn attempt_next(&self, prepare: impl FnOnce(&mut Admission<Caller>) -> bool) -> bool {
        let next = self.with_admission(|queue| if prepare(queue) { queue.take() } else { None });
        let Some((entry, cast)) = next.flatten() else { return false };
        let group = cast.group.clone();
        let result = match self.contain("broadcast", || self.attempt(&entry.caller, cast)) {
            Some(Ok(started)) => Ok(started),
            Some(Err(NotStarted::Failed(error))) => Err(error),
            None => Err(BroadcastError::Interrupted),
            Some(Err(NotStarted::Refused(cast, refusal))) => {
                self.with_admission(|queue| queue.refused(entry, *cast, refusal));
                return true;
            }
        };
        // Before the caller is woken, so that its next broadcast need not queue.
        self.with_admission(|queue| queue.done(&group));
        if let Caller::Waiting(reply) = entry.caller {
            self.contain("broadcast", || drop(reply.send(result)));
        }
        true
    }

    fn attempt(&self, caller: &Caller, cast: NewCast) -> Result<Started, NotStarted> {
        match caller {
            Caller::Waiting(reply) if reply.is_closed() || self.is_stopped() => {
                Err(NotStarted::Failed(BroadcastError::Stopped))
            }
            Caller::Waiting(_) => self.start_broadcast(cast, Local::Awaited, false),
            Caller::Detached => self.start_broadcast(cast, Local::Detached, false),
            Caller::Local if self.deliveries.accepts_own(&cast.group) => {
                self.start_local(cast, Local::Detached);
                Ok(Started { id: BroadcastId::new(self.node.me().clone(), 0), delivered: Vec::new() })
            }
            Caller::Local => Err(NotStarted::Refused(Box::new(cast), Refusal::FanOut)),
        }
    }

    /// Retries the broadcasts that the relay has refused.
    pub(super) fn retry_broadcasts(&self) {
        // An entry that is queued after this check has not been attempted from the queue yet.
        if self.broadcasts.queued() > 0 {
            self.with_admission(Admission::retry);
        }
    }

    /// Fails the broadcasts that have not started, and refuses further ones.
    pub(super) fn close_admission(&self) {
        let queue = self.broadcasts.queue.lock().take();
        self.broadcasts.queued.store(0, Ordering::Release);
        self.stats.broadcasts_discarded.add(queue.map_or(0, |queue| queue.len() as u64));
    }
}

// Draining.
impl Driver {
    /// Returns a barrier behind all broadcasts accepted so far. From now on, [`Driver::pulse`] reports their progress.
    pub(crate) fn broadcast_barrier(&self) -> Barrier {
        self.broadcasts.watched.store(true, Ordering::Relaxed);
        let queue_id = self.with_admission(|queue| queue.next_id()).unwrap_or_default();
        let mut barrier = Barrier { queue_id, started: None };
        self.unfinished_before(&mut barrier);
        barrier
    }

    /// Returns the number of broadcasts before `barrier` that are queued, unacknowledged or not yet delivered to
    /// the local members. It can include later ones that started before the last queued one.
    pub(crate) fn unfinished_before(&self, barrier: &mut Barrier) -> usize {
        let queued = self.with_admission(|queue| queue.count_before(barrier.queue_id)).unwrap_or_default();
        let next_ids = || (self.node.next_seq(), self.deliveries.with(|queue| queue.next_own_id()));
        let (seq, own_id) = barrier.started.unwrap_or_else(next_ids);
        barrier.started = (queued == 0).then_some((seq, own_id));
        // A broadcast can be both open and undelivered.
        queued + self.node.open_before(seq).max(self.deliveries.with(|queue| queue.own_before(own_id)))
    }
}
