//! Publishing, with group commit: the calls that wait for one group share an append and a broadcast.
//!
//! # Invariants
//! * A group has a queue exactly while an [`Appender`] empties it, so the node has one append per group in flight.
//! * An append never depends on its caller being polled. The thread that brings its result broadcasts the notice, or
//!   else a task does. A cancelled call therefore never leaves an append without its notice.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use super::extension::{Accepted, Histories};
use super::notice::{Batch, Notice, broadcast};
use super::shared::Shared;
use super::{HistoryError, MAX_PAYLOAD_LEN, Position, Start};
use crate::cache::operation::log::{
    Action, Append, Appended, BATCH_BYTES, BATCH_LEN, LogCommand, LogResult, Mark,
};
use crate::cache::{Applied, CacheError};
use crate::driver::random_seed;
use crate::node::hashing::SeededState;
use crate::sync::Mutex;
use crate::types::Group;

/// The most bytes in all queues of a history. Further calls wait.
const QUEUE_BYTES: usize = 64 << 20;
/// The bytes that a queued call takes in addition to its payload.
const CALL_BYTES: usize = 512;
const NOT_STARTED: CacheError = CacheError::Timeout { applied: Applied::No };

struct Call {
    key: Option<Bytes>,
    payload: Bytes,
    /// The call fails if its append has not begun by this time.
    deadline: Duration,
    reply: oneshot::Sender<Result<Mark, HistoryError>>,
    _capacity: OwnedSemaphorePermit,
    _accepted: Option<Accepted>,
}

impl Call {
    fn finish(self, result: Result<Mark, HistoryError>) {
        // An error means that the caller has been cancelled.
        drop(self.reply.send(result));
    }
}

pub(super) struct Queues {
    by_group: Mutex<HashMap<Group, VecDeque<Call>, SeededState>>,
    capacity: Arc<Semaphore>,
}

impl Queues {
    pub(super) fn new() -> Self {
        let by_group = Mutex::new(HashMap::with_hasher(SeededState(random_seed())));
        Self { by_group, capacity: Arc::new(Semaphore::new(QUEUE_BYTES)) }
    }

    /// Waits for the capacity to queue a payload of `len` bytes.
    async fn reserve(&self, len: usize, limit: Duration) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(len + CALL_BYTES).ok()?;
        // Unlike the wait, this never yields, so calls are queued in the order of their first poll.
        match self.capacity.clone().try_acquire_many_owned(bytes) {
            Ok(permit) => Some(permit),
            Err(_) => timeout(limit, self.capacity.clone().acquire_many_owned(bytes)).await.ok()?.ok(),
        }
    }

    /// Queues a call. Returns `true` if the group needs an [`Appender`].
    fn push(&self, group: &Group, call: Call) -> bool {
        let mut queues = self.by_group.lock();
        let entry = queues.entry(group.clone());
        let is_new = matches!(entry, Entry::Vacant(_));
        entry.or_default().push_back(call);
        is_new
    }
}

pub(super) async fn publish(
    shared: &Arc<Shared>,
    group: Group,
    key: Option<Bytes>,
    payload: Bytes,
) -> Result<Position, HistoryError> {
    let tag = shared.check(&group, Start::Now)?;
    let (given, max) = (payload.len(), shared.config.max_bytes.min(MAX_PAYLOAD_LEN));
    if given > max {
        return Err(HistoryError::PayloadTooLarge { given, max });
    }
    if shared.driver.is_stopped() {
        return Err(CacheError::Stopped.into());
    }
    let _accepted = shared.driver.extension::<Histories>().map(Histories::accept);
    let deadline = shared.driver.now() + shared.config.timeout;
    let _capacity = shared.queues.reserve(given, shared.config.timeout).await.ok_or(NOT_STARTED)?;
    let (reply, result) = oneshot::channel();
    if shared.queues.push(&group, Call { key, payload, deadline, reply, _capacity, _accepted }) {
        Appender { shared: shared.clone(), group, has_queue: true }.start();
    }
    let mark = result.await.map_err(|_| CacheError::Interrupted)??;
    Ok(Position { tag, mark })
}

/// Empties the queue of one group.
struct Appender {
    shared: Arc<Shared>,
    group: Group,
    has_queue: bool,
}

/// An append, and the calls that share it.
struct Commit {
    calls: Vec<Call>,
    command: LogCommand,
    deadline: Duration,
}

impl Appender {
    /// Begins the first append on this thread. If it succeeds and no call follows, no task is needed.
    fn start(mut self) {
        let Some(commit) = self.next_commit() else { return };
        let shared = self.shared.clone();
        shared.cache.begin_append(commit.command.clone(), commit.deadline, move |answer, has_waited| {
            match answer.map(|answer| self.shared.cache.end_append(answer)) {
                // An immediate result goes through a task, or a loop of calls would outrun the local subscribers.
                Some(Ok(Some(appended))) if has_waited => {
                    let unsent = self.finish(commit.calls, Ok(appended));
                    if unsent.is_some() || !self.end_if_idle() {
                        self.shared.driver.clone().spawn_untracked(self.run(unsent));
                    }
                }
                first => self.shared.driver.clone().spawn_untracked(async move {
                    let unsent = self.complete(commit, first).await;
                    self.run(unsent).await;
                }),
            }
        });
    }

    /// Continues after an append, whose notice may be `unsent`.
    async fn run(mut self, mut unsent: Option<Bytes>) {
        loop {
            if let Some(body) = unsent {
                let Shared { driver, config, .. } = &*self.shared;
                let notice = broadcast(&self.shared.notice_group(&self.group), &body);
                // If this fails too, the subscribers find the messages by the next notice or check.
                // Boxed, so that every task need not have room for it.
                drop(Box::pin(timeout(config.timeout, driver.broadcast(notice))).await);
            }
            // Lets the callers that were just answered join the next batch.
            tokio::task::yield_now().await;
            let Some(commit) = self.next_commit() else { return };
            let is_alone = commit.calls.len() == 1;
            unsent = self.complete(commit, None).await;
            if is_alone && unsent.is_none() && self.end_if_idle() {
                return;
            }
        }
    }

    /// Returns the next append, and fails the calls that cannot be in one. Returns `None` once the queue is removed.
    fn next_commit(&mut self) -> Option<Commit> {
        loop {
            let (mut calls, shared) = (self.take_batch()?, &self.shared);
            let now = shared.driver.now();
            let is_superseded = shared.driver.node.with_published(|published| published.superseded);
            for call in
                calls.extract_if(.., |call| is_superseded || now >= call.deadline || call.reply.is_closed())
            {
                call.finish(Err(if is_superseded { HistoryError::Superseded } else { NOT_STARTED.into() }));
            }
            if !calls.is_empty() {
                let messages = calls.iter().map(|call| (call.key.clone(), call.payload.clone())).collect();
                let append =
                    Append { number: shared.next_number(), messages, retention: shared.config.retention() };
                let command = shared.command(&self.group, Action::Append(append));
                return Some(Commit { calls, command, deadline: now + shared.config.timeout });
            }
            self.report_progress();
        }
    }

    /// Lets a drain see that calls have finished.
    fn report_progress(&self) {
        if self.shared.driver.node.with_published(|published| published.draining) {
            self.shared.driver.pulse.notify_waiters();
        }
    }

    /// Removes the queue if it is empty, and returns `true` then.
    fn end_if_idle(&mut self) -> bool {
        let mut queues = self.shared.queues.by_group.lock();
        if let Entry::Occupied(queue) = queues.entry(self.group.clone())
            && queue.get().is_empty()
        {
            queue.remove();
            self.has_queue = false;
        }
        !self.has_queue
    }

    /// Takes as many calls as fit in one append and in the retention limits, or removes the empty queue.
    fn take_batch(&mut self) -> Option<Vec<Call>> {
        let config = &self.shared.config;
        let mut queues = self.shared.queues.by_group.lock();
        let Some(queue) = queues.get_mut(&self.group).filter(|queue| !queue.is_empty()) else {
            queues.remove(&self.group);
            self.has_queue = false;
            return None;
        };
        let mut bytes = 0;
        let fitting = queue.iter().take(BATCH_LEN.min(config.max_messages)).take_while(|call| {
            bytes += call.payload.len();
            bytes <= BATCH_BYTES.min(config.max_bytes)
        });
        let count = fitting.count().max(1);
        Some(if count == queue.len() { std::mem::take(queue).into() } else { queue.drain(..count).collect() })
    }

    async fn complete(&self, commit: Commit, first: Option<LogResult<Appended>>) -> Option<Bytes> {
        let result = self.shared.complete(&self.group, commit.command, commit.deadline, first).await;
        self.finish(commit.calls, result)
    }

    /// Broadcasts the notice of an append and answers its calls. Returns the notice if there is no capacity for it.
    fn finish(&self, calls: Vec<Call>, result: Result<Appended, CacheError>) -> Option<Bytes> {
        let (driver, notices) = (&self.shared.driver, self.shared.notice_group(&self.group));
        let (results, notice) = match result {
            Ok(appended) => assign(&calls, &appended),
            Err(error) => {
                let notice = (error.applied() != Applied::No).then_some(Notice::Check);
                (vec![Err(error.into()); calls.len()], notice)
            }
        };
        let body = notice.filter(|_| !driver.is_stopped()).map(|notice| match notice.encode() {
            body if body.len() <= driver.config.max_payload_len => body,
            _ => Notice::Check.encode(),
        });
        // Before the replies, so that a shutdown that follows a publish waits for the notice.
        let unsent = body.filter(|body| !driver.try_broadcast(broadcast(&notices, body)));
        calls.into_iter().zip(results).for_each(|(call, result)| call.finish(result));
        self.report_progress();
        unsent
    }
}

/// Fails the queued calls after a panic, or if the runtime is dropped.
impl Drop for Appender {
    fn drop(&mut self) {
        if self.has_queue {
            let queue = self.shared.queues.by_group.lock().remove(&self.group);
            drop(queue);
        }
    }
}

/// Returns the mark of each call, and the notice of the new messages.
fn assign(calls: &[Call], appended: &Appended) -> (Vec<Result<Mark, HistoryError>>, Option<Notice>) {
    let mut batch = Batch { previous: appended.previous, epoch: appended.end.epoch, payloads: Vec::new() };
    let mark = |(index, call): (usize, &Call)| {
        Ok(appended.duplicates.get(&index).copied().unwrap_or_else(|| {
            batch.payloads.push(call.payload.clone());
            batch.end()
        }))
    };
    let marks = calls.iter().enumerate().map(mark).collect();
    (marks, (!batch.payloads.is_empty()).then_some(Notice::Batch(batch)))
}
