//! Publishing, with group commit: the calls that wait for one group share an append and a broadcast.
//!
//! Invariant: an append never depends on its caller being polled. The thread that brings its result broadcasts the
//! notice, or else a task does. A cancelled call therefore never leaves an append without its notice.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::drafts::{BatchLimits, Drafts};
use super::extension::Histories;
use super::notice::{Batch, Notice, broadcast};
use super::queues::{Call, Placed, Pushed};
use super::shared::Shared;
use super::{HistoryError, Position, Published, Start};
use crate::cache::api::log::LogResult;
use crate::cache::logs::{Action, Append, Appended, Command, Draft, Skip};
use crate::cache::{Applied, CacheError};
use crate::types::Group;

const NOT_STARTED: CacheError = CacheError::Timeout { applied: Applied::No };

/// The result of a publish.
pub(crate) struct Stored {
    pub(crate) published: Published,
    /// The [channel epoch](crate::cache::logs#terms) under which the position's offset names the message.
    #[cfg_attr(not(feature = "centrifuge"), allow(dead_code, reason = "only that protocol has it"))]
    pub(crate) channel_epoch: u64,
}

/// Queues a call for `group`, starts the group's appender if there is none, and waits for the last message's position.
/// Without an `offset`, the call must have one message.
pub(super) async fn publish(
    shared: &Arc<Shared>,
    group: Group,
    offset: Option<u64>,
    drafts: Drafts,
) -> Result<Stored, HistoryError> {
    let tag = shared.check(&group, Start::Now)?;
    if drafts.is_empty() {
        return Err(BatchLimits::of(&shared.config).error());
    }
    if shared.driver.is_stopped() {
        return Err(CacheError::Stopped.into());
    }
    let _accepted = shared.driver.extension::<Histories>().map(Histories::accept);
    let deadline = shared.driver.now() + shared.config.timeout;
    let (reply, mut result) = oneshot::channel();
    let call = Call { drafts, offset, deadline, reply, _accepted };
    let pushed = shared.queues.lock().push(group.clone(), call);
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
    let Placed { mark, is_repeat, channel_epoch } = result.map_err(|_| CacheError::Interrupted)??;
    Ok(Stored { published: Published { position: Position { tag, mark }, is_repeat }, channel_epoch })
}

/// Fails a call that is still in the waiting list when this is dropped.
struct Waiting<'a> {
    shared: &'a Shared,
    number: u64,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let call = self.shared.queues.lock().withdraw(self.number);
        if let Some(call) = call {
            call.finish(Err(NOT_STARTED.into()));
        }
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
    command: Command,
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
            match answer.map(|answer| self.shared.cache.end_append(answer, &commit.command)) {
                // An immediate result goes through a task, or a loop of calls would outrun the local subscribers.
                Some(Ok(Some(appended))) if has_waited => {
                    let unsent = self.finish(commit.calls, Ok(appended));
                    if unsent.is_some() || !self.end_if_idle() {
                        self.shared.driver.clone().tasks.spawn_untracked(self.run(unsent));
                    }
                }
                first => self.shared.driver.clone().tasks.spawn_untracked(async move {
                    let unsent = self.complete(commit, first).await;
                    self.run(unsent).await;
                }),
            }
        });
    }

    /// Appends batches until the group's queue is empty. `unsent` is the notice of the previous append, if there was no
    /// capacity to broadcast it.
    async fn run(mut self, mut unsent: Option<Bytes>) {
        loop {
            if let Some(body) = unsent {
                let Shared { driver, config, .. } = &*self.shared;
                let notice = broadcast(&self.shared.notice_group(&self.group), &body);
                // If this fails too, the subscribers find the messages by the next notice, or when their node next
                // compares its buffer with the log. The future is boxed so that this rare path does not enlarge every
                // appender task.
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
            let cannot_start =
                |call: &mut Call| is_superseded || now >= call.deadline || call.reply.is_closed();
            for call in calls.extract_if(.., cannot_start) {
                let error = if is_superseded { HistoryError::Superseded } else { NOT_STARTED.into() };
                call.finish(Err(error));
            }
            if !calls.is_empty() {
                let command = self.command(&calls);
                return Some(Commit { calls, command, deadline: now + shared.config.timeout });
            }
            self.report_progress();
        }
        None
    }

    /// Returns a new append of the messages of `calls`.
    fn command(&self, calls: &[Call]) -> Command {
        let shared = &self.shared;
        let mut drafts = Vec::with_capacity(calls.len());
        for call in calls {
            drafts.extend_from_slice(&call.drafts);
        }
        let append = Append { number: shared.next_number(), is_repeat: false, drafts };
        let action = match calls.first().and_then(|call| call.offset) {
            Some(offset) => Action::AppendAt(offset, append),
            None => Action::Append(append),
        };
        shared.command(&self.group, action)
    }

    /// Wakes a drain (the node's orderly departure), which waits for the running publishes, after some have finished.
    fn report_progress(&self) {
        if self.shared.driver.node.with_published(|published| published.draining) {
            self.shared.driver.pulse.notify_waiters();
        }
    }

    /// Frees the capacity of the last batch for the waiting calls. Removes the queue if it is empty, and returns `true`
    /// in that case.
    fn end_if_idle(&mut self) -> bool {
        let mut queues = self.shared.queues.lock();
        self.has_queue = !queues.end_batch(&self.group);
        let admitted = queues.admit_waiting();
        drop(queues);
        for group in admitted {
            self.shared.driver.tasks.spawn_untracked(Self::new(&self.shared, group).run(None));
        }
        !self.has_queue
    }

    /// Runs an append with retries, and answers its calls. `first` is the result of an attempt already made. Returns
    /// the notice if there is no capacity to broadcast it.
    async fn complete(&self, commit: Commit, first: Option<LogResult<Appended>>) -> Option<Bytes> {
        let Commit { calls, command, deadline } = commit;
        let result = self.shared.complete(command, deadline, first).await;
        self.finish(calls, result)
    }

    /// Broadcasts the notice of an append and answers its calls. Returns the notice if there is no capacity for it.
    fn finish(&self, calls: Vec<Call>, result: Result<Appended, CacheError>) -> Option<Bytes> {
        let driver = &self.shared.driver;
        let notices = self.shared.notice_group(&self.group);
        let (results, notice) = match result {
            Ok(appended) => self.assign(&calls, &appended),
            Err(error) => {
                // The append may have happened although it has failed.
                let notice = if error.applied() == Applied::No { None } else { Some(Notice::Check) };
                (vec![Err(error.into()); calls.len()], notice)
            }
        };
        // The notice goes before the replies, so that a shutdown that follows a publish waits for it.
        let mut unsent = None;
        if let Some(notice) = notice
            && !driver.is_stopped()
        {
            let mut body = notice.encode();
            if body.len() > driver.config.max_payload_len {
                body = Notice::Check.encode();
            }
            if !driver.try_broadcast(broadcast(&notices, &body), true) {
                unsent = Some(body);
            }
        }
        for (call, result) in calls.into_iter().zip(results) {
            call.finish(result);
        }
        self.report_progress();
        unsent
    }

    /// Returns the place of each call's last message, and the notice of the new messages.
    fn assign(
        &self,
        calls: &[Call],
        appended: &Appended,
    ) -> (Vec<Result<Placed, HistoryError>>, Option<Notice>) {
        let mut batch = Batch::new(appended.previous, appended.end.epoch, appended.channel);
        let mut place = |index: usize, draft: &Draft| match appended.skipped.get(&index) {
            Some(Skip::TooManyKeys) => Err(HistoryError::TooManyKeys),
            Some(Skip::Conflict) => {
                let tag = self.shared.check(&self.group, Start::Now)?;
                Err(HistoryError::Conflict { end: Position { tag, mark: appended.end } })
            }
            Some(&Skip::Repeat { mark, is_in_log }) => {
                // The offset of a message that a clear has taken names another one by now.
                let channel = appended.channel.filter(|_| is_in_log);
                Ok(Placed { mark, is_repeat: true, channel_epoch: channel.map_or(mark.epoch, |it| it.epoch) })
            }
            None => {
                batch.push(draft.payload.clone(), &draft.headers);
                let channel_epoch = appended.channel.map_or(batch.epoch, |channel| channel.epoch);
                Ok(Placed { mark: batch.end(), is_repeat: false, channel_epoch })
            }
        };
        let mut places = Vec::with_capacity(calls.len());
        let mut index = 0;
        for call in calls {
            let mut last = None;
            for draft in call.drafts.iter() {
                last = Some(place(index, draft));
                index += 1;
            }
            places.extend(last);
        }
        let notice = if batch.payloads.is_empty() { None } else { Some(Notice::Batch(batch)) };
        (places, notice)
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
