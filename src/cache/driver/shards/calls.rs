//! The operations that this node's callers have in flight: their start, their answer and their cancellation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use tokio::sync::oneshot;

use super::{Answer, Effects, HostedCache, ShardState};
use crate::cache::node::needs_lease;
use crate::cache::operation::{Command, Options};
use crate::cache::{CacheError, PartitionId};
use crate::driver::Driver;
use crate::runtime::coop;
use crate::runtime::sync::MutexGuard;

/// Numbers the operations of a cache on this node, and counts those that wait for their answer.
pub(super) struct CallCounter {
    next_ticket: AtomicU64,
    pending: AtomicUsize,
}

impl CallCounter {
    pub(super) fn new() -> Self {
        Self { next_ticket: AtomicU64::new(1), pending: AtomicUsize::new(0) }
    }

    fn next_ticket(&self) -> u64 {
        self.next_ticket.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn pending(&self) -> usize {
        self.pending.load(Ordering::Relaxed)
    }

    fn add_pending(&self) {
        self.pending.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the end of a wait. Returns the number of pending operations before it.
    pub(super) fn remove_pending(&self) -> usize {
        self.pending.fetch_sub(1, Ordering::Relaxed)
    }
}

/// The recipient of an answer.
pub(super) enum Waiter {
    Caller(oneshot::Sender<Answer>),
    #[cfg_attr(not(feature = "history"), allow(dead_code, reason = "only histories use callbacks"))]
    Callback(Box<dyn FnOnce(Answer) + Send>),
}

impl Waiter {
    /// Delivers the answer. No lock may be held, because this wakes a task or runs a callback.
    pub(super) fn answer(self, driver: &Driver, answer: Answer) {
        match self {
            // The caller may have dropped its receiver.
            Waiter::Caller(sender) => _ = sender.send(answer),
            Waiter::Callback(callback) => _ = driver.contain("cache callback", || callback(answer)),
        }
    }
}

/// Turns `Stopped` into `Interrupted` for a write that was in flight, because it may have been applied.
fn of_write_in_flight(answer: Answer) -> Answer {
    if matches!(answer, Err(CacheError::Stopped)) { Err(CacheError::Interrupted) } else { answer }
}

/// An operation that has been started.
pub(crate) enum Started {
    /// The operation completed immediately.
    Done(Box<Answer>),
    /// The operation is in flight.
    Pending(PendingAnswer),
}

/// The answer of an operation in flight. Dropping it cancels the operation on this node, but the operation may
/// still be applied.
pub(crate) struct PendingAnswer {
    driver: Arc<Driver>,
    hosted: Arc<HostedCache>,
    partition: PartitionId,
    ticket: u64,
    is_write: bool,
    receiver: Option<oneshot::Receiver<Answer>>,
}

impl Drop for PendingAnswer {
    fn drop(&mut self) {
        if self.receiver.take().is_some() {
            self.hosted.cancel(&self.driver, self.partition, self.ticket);
        }
    }
}

impl Started {
    /// Waits for the operation's answer. An immediate one spends a unit of the task's cooperative budget, so that a
    /// loop of such calls still yields.
    pub(crate) async fn answer(self) -> Answer {
        match self {
            Started::Done(answer) => {
                coop::spend().await;
                *answer
            }
            Started::Pending(mut pending) => {
                let Some(receiver) = &mut pending.receiver else { return Err(CacheError::Stopped) };
                let answer = receiver.await.unwrap_or(Err(CacheError::Stopped));
                pending.receiver = None;
                if pending.is_write { of_write_in_flight(answer) } else { answer }
            }
        }
    }
}

impl HostedCache {
    /// Starts one operation.
    pub(crate) fn begin(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        partition: PartitionId,
        operation: Command,
        options: Options,
    ) -> Started {
        let mut effects = Effects::default();
        let started = self.begin_one(driver, &mut effects, partition, operation, options);
        self.flush_begun(driver, effects);
        started
    }

    /// Starts a write that cannot be cancelled. Calls `then` under no lock, on the thread that completes the write. Its
    /// arguments are the answer, and `true` if the write did not complete immediately.
    #[cfg(feature = "history")]
    pub(crate) fn begin_then(
        &self,
        driver: &Driver,
        partition: PartitionId,
        write: Command,
        options: Options,
        then: impl FnOnce(Answer, bool) + Send + 'static,
    ) {
        let mut effects = Effects::default();
        let done = match self.execute(driver, &mut effects, partition, write, options) {
            Ok((mut state, ticket)) => {
                let callback = Box::new(|answer| then(of_write_in_flight(answer), true));
                state.waiters.insert(ticket, Waiter::Callback(callback));
                None
            }
            Err(answer) => Some((then, answer)),
        };
        self.flush_begun(driver, effects);
        if let Some((then, answer)) = done {
            then(*answer, false);
        }
    }

    /// Carries out the effects of starting one operation. If others are pending, the flush is deferred so that their
    /// callers' messages can share frames.
    #[inline]
    fn flush_begun(&self, driver: &Driver, mut effects: Effects) {
        // A lone caller flushes immediately, because no other messages could join its frame.
        effects.defer_flush = self.calls.pending() > 1;
        effects.carry_out(driver, self);
    }

    /// Starts several operations, each on its partition. Their messages share frames.
    pub(crate) fn begin_all(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        operations: impl IntoIterator<Item = (PartitionId, Command, Options)>,
    ) -> Vec<Started> {
        let mut effects = Effects::default();
        let started = operations
            .into_iter()
            .map(|(partition, operation, options)| {
                self.begin_one(driver, &mut effects, partition, operation, options)
            })
            .collect();
        effects.carry_out(driver, self);
        started
    }

    /// Starts one operation, and registers a waiter unless it completes immediately. The caller carries out `effects`.
    fn begin_one(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        effects: &mut Effects,
        partition: PartitionId,
        operation: Command,
        options: Options,
    ) -> Started {
        let is_write = operation.is_write();
        let (mut state, ticket) = match self.execute(driver, effects, partition, operation, options) {
            Ok(pending) => pending,
            Err(answer) => return Started::Done(answer),
        };
        let (waiter, receiver) = oneshot::channel();
        state.waiters.insert(ticket, Waiter::Caller(waiter));

        Started::Pending(PendingAnswer {
            driver: driver.clone(),
            hosted: self.clone(),
            partition,
            ticket,
            is_write,
            receiver: Some(receiver),
        })
    }

    /// Passes an operation to its shard. Returns the shard and the ticket for which the caller must add a waiter.
    ///
    /// # Errors
    /// The answer, if the operation has ended already.
    #[inline]
    fn execute(
        &self,
        driver: &Driver,
        effects: &mut Effects,
        partition: PartitionId,
        operation: Command,
        options: Options,
    ) -> Result<(MutexGuard<'_, ShardState>, u64), Box<Answer>> {
        if self.calls.pending() >= self.config.max_pending {
            return Err(Box::new(Err(CacheError::Busy)));
        }
        let ticket = self.calls.next_ticket();
        let (index, cell) = self.cell(partition);
        let mut state = cell.state.lock();
        if state.closed {
            return Err(Box::new(Err(CacheError::Stopped)));
        }
        let now = driver.now();
        if needs_lease(&operation, options.write_mode, options.read_mode) {
            state.node.handle_suspensions(self.suspensions.total(now));
        }
        state.node.execute_command(ticket, partition, operation, options, now);
        state.collect(self, driver, index, effects);
        self.publish_state(cell, &state);
        if let Some(answer) = effects.immediate_answer.take() {
            return Err(answer);
        }
        self.calls.add_pending();
        Ok((state, ticket))
    }

    /// Makes the shard forget an operation whose caller has stopped waiting. A write may still be applied.
    fn cancel(&self, driver: &Driver, partition: PartitionId, ticket: u64) {
        let mut effects = Effects::default();
        let waiter = self.step(driver, self.cell(partition), &mut effects, |state| {
            let waiter = state.waiters.remove(ticket);
            if waiter.is_some() {
                state.node.cancel(ticket);
            }
            waiter
        });
        if waiter.is_some() {
            self.calls.remove_pending();
        }
        effects.carry_out(driver, self);
    }
}
