//! Publishing, with group commit: the calls that wait for one group share an append and a broadcast.
//!
//! Invariant: an append never depends on its caller being polled. The thread that brings its result broadcasts the notice,
//! or else a task does. A cancelled call therefore never leaves an append without its notice.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::extension::Histories;
use super::notice::{Batch, Notice, broadcast};
use super::queues::{Call, Pushed};
use super::shared::Shared;
use super::{HistoryError, MAX_PAYLOAD_LEN, Position, Start};
use crate::cache::operation::log::{Action, Append, Appended, LogCommand, LogResult, Mark};
use crate::cache::{Applied, CacheError};
use crate::types::Group;

const NOT_STARTED: CacheError = CacheError::Timeout { applied: Applied::No };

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
    let (reply, mut result) = oneshot::channel();
    let pushed = shared.queues.lock().push(group.clone(), Call { key, payload, deadline, reply, _accepted });
    let mut early = None;
    match pushed {
        Pushed::First => Appender::new(shared, group).start(),
        Pushed::Queued => {}
        Pushed::Waiting(number) => {
            let _waiting = Waiting { shared, number };
            early = timeout(shared.config.timeout, &mut result).await.ok();
        }
    }
    let result = if let Some(early) = early { early } else { result.await };
    Ok(Position { tag, mark: result.map_err(|_| CacheError::Interrupted)?? })
}

/// Fails a call that is still in the waiting list when this is dropped.
struct Waiting<'a> {
    shared: &'a Shared,
    number: u64,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let call = self.shared.queues.lock().withdraw(self.number);
        call.into_iter().for_each(|call| call.finish(Err(NOT_STARTED.into())));
    }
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
    fn new(shared: &Arc<Shared>, group: Group) -> Self {
        Self { shared: shared.clone(), group, has_queue: true }
    }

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
        while !self.end_if_idle() {
            let shared = &self.shared;
            let mut calls = shared.queues.lock().take_batch(&self.group, &shared.config);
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
        None
    }

    /// Lets a drain see that calls have finished.
    fn report_progress(&self) {
        if self.shared.driver.node.with_published(|published| published.draining) {
            self.shared.driver.pulse.notify_waiters();
        }
    }

    /// Passes the capacity of the last batch on. Removes the queue if it is empty, and returns `true` then.
    fn end_if_idle(&mut self) -> bool {
        let mut queues = self.shared.queues.lock();
        self.has_queue = !queues.end_batch(&self.group);
        let admitted = queues.admit_waiting();
        drop(queues);
        for group in admitted {
            self.shared.driver.spawn_untracked(Self::new(&self.shared, group).run(None));
        }
        !self.has_queue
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
            let calls = self.shared.queues.lock().abandon(&self.group);
            drop(calls);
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
