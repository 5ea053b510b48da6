//! Execution of cache operations: on one partition, or on many by scatter-gather.
//!
//! Reads first try a synchronous fast path on the local replica. Every response passes through the session,
//! if there is one, which gives read-your-writes. A multi-partition operation never returns a partial result
//! as `Ok`, and never reports "nothing changed" if one of its partitions may have changed.

use std::time::Duration;

use super::{Cache, CallOptions, Partition};
use crate::cache::driver::{Answer, Started};
use crate::cache::operation::{Command, Key, Operation, Options, Outcome, ReadCommand, Reply};
use crate::cache::term::EncodedTerm;
use crate::cache::{Applied, CacheError, Found, PartitionId, Record, RecordPattern, Term, Version};
use crate::runtime::coop;

/// Maximum number of operations that one call has in flight.
const MAX_IN_FLIGHT: usize = 4096;

/// One partition's response to an operation.
type PartitionResponse = (PartitionId, Answer);

/// Returns `found` if no partition is missing, and otherwise wraps it in [`CacheError::Partial`].
pub(super) fn complete<T>(found: T, missing: Vec<Missing>, name: fn(T) -> Found) -> Result<T, CacheError> {
    if missing.is_empty() { Ok(found) } else { Err(CacheError::Partial { found: name(found), missing }) }
}

/// Returns the version of an applied write, including a delete whose count is unknown.
fn written(answer: &Answer) -> Option<&Version> {
    match answer {
        Ok(Reply { version, .. }) | Err(CacheError::Uncounted { version, .. }) => version.as_ref(),
        Err(_) => None,
    }
}

impl Cache {
    /// Returns a handle to the same cache whose operations use `options`.
    ///
    /// Options that are not set keep this handle's values. If this handle belongs to a session, so does the
    /// new one.
    #[must_use]
    pub fn with(&self, options: CallOptions) -> Self {
        Self { options: self.options.merge(options), ..self.clone() }
    }

    /// Returns the validated modes and the deadline for an operation that starts now. The deadline counts from the
    /// start of the driver's clock.
    pub(super) fn options(&self) -> Result<Options, CacheError> {
        let (write_mode, read_mode, timeout) = self.options.resolve(self.config())?;
        let deadline = self.driver.now().saturating_add(timeout);
        Ok(Options { write_mode, read_mode, at_least: Vec::new(), deadline })
    }

    /// Returns the options for one partition. A session's read must see the session's last writes to it.
    fn options_for(&self, partition: PartitionId, operation: &Command, options: &Options) -> Options {
        let at_least = match &self.session {
            Some(session) if !operation.is_write() => session.get(partition),
            Some(_) | None => Vec::new(),
        };
        Options { at_least, ..options.clone() }
    }

    /// Runs one operation on one partition.
    pub(super) async fn call(&self, partition: PartitionId, operation: impl Into<Command>) -> Answer {
        let operation = operation.into();
        if let Command::Read(read) = &operation
            && let Some(answer) = self.try_read_local(partition, read)
        {
            coop::spend().await;
            return answer;
        }
        self.call_and_wait(partition, operation).await
    }

    /// Answers a read from the local replica if possible, without queueing.
    fn try_read_local(&self, partition: PartitionId, read: &ReadCommand) -> Option<Answer> {
        // Invalid options are reported by the slow path.
        let (write_mode, read_mode, _) = self.options.resolve(self.config()).ok()?;
        if self.driver.is_stopped() || self.driver.readiness.is_shut_out() {
            return None;
        }
        let at_least = self.session.as_ref().map(|session| session.get(partition)).unwrap_or_default();
        let options = Options { write_mode, read_mode, at_least, deadline: Duration::ZERO };
        let answer = self.hosted.try_read(partition, read, &options)?;
        self.update_session(partition, &options.at_least, false, &answer);
        self.hosted.stats.record_result(&answer);
        Some(answer)
    }

    /// Reads the records of a key for the application, and counts a hit or a miss.
    pub(super) async fn get_in(&self, key: Key) -> Result<Vec<Record>, CacheError> {
        let found = self.read_key(key).await?;
        self.hosted.stats.record_lookup(!found.is_empty());
        Ok(found)
    }

    /// Reads the records of a key: locally if the read mode allows, and otherwise from another owner.
    pub(super) async fn read_key(&self, key: Key) -> Result<Vec<Record>, CacheError> {
        if key.scope.is_none() {
            return self.lookup(EncodedTerm::new(&key.key)?).await;
        }
        let partition = key.partition(self.config());
        self.records(self.call(partition, ReadCommand::Get(Box::new(key))).await?)
    }

    /// Like [`Self::read_key`], in a cache that is partitioned by key.
    pub(super) async fn lookup(&self, key: EncodedTerm) -> Result<Vec<Record>, CacheError> {
        let partition = PartitionId::of_hash(key.stable_hash(), self.config().partitions);
        if let Some(found) = self.try_get_local(partition, &key) {
            coop::spend().await;
            return Ok(found);
        }
        self.records(self.call_and_wait(partition, ReadCommand::Lookup(key).into()).await?)
    }

    /// Returns the records of a key if the local replica can serve them at once, in this handle's read mode and with
    /// the session's writes. `None` sends the caller to the slow path.
    fn try_get_local(&self, partition: PartitionId, key: &EncodedTerm) -> Option<Vec<Record>> {
        let read_mode = self.options.fast_path_read_mode(self.config())?;
        if self.driver.is_stopped() || self.driver.readiness.is_shut_out() {
            return None;
        }
        let Some(session) = &self.session else {
            return self.hosted.try_get(partition, key, read_mode, &[]);
        };
        let at_least = session.get(partition);
        let found = self.hosted.try_get(partition, key, read_mode, &at_least)?;
        session.collapse(partition, &at_least);
        Some(found)
    }

    /// Starts the operation immediately and returns a future for its response. This is not an `async fn`,
    /// whose future would store the operation and its options while it waits.
    pub(super) fn call_and_wait(
        &self,
        partition: PartitionId,
        operation: Command,
    ) -> impl Future<Output = Answer> {
        let is_write = operation.is_write();
        let (asked, started) = match self.check_open().and_then(|()| self.options()) {
            Ok(mut options) => {
                if self.session.is_some() {
                    options = self.options_for(partition, &operation, &options);
                }
                self.hosted.stats.record_start(&operation);
                (options.at_least.clone(), self.hosted.begin(&self.driver, partition, operation, options))
            }
            Err(error) => (Vec::new(), Started::Done(Box::new(Err(error)))),
        };
        async move {
            let answer = started.answer().await;
            self.update_session(partition, &asked, is_write, &answer);
            self.hosted.stats.record_result(&answer);
            answer
        }
    }

    /// Runs operations on several partitions concurrently. Returns their responses in the same order.
    pub(super) async fn call_all(&self, operations: Vec<(PartitionId, Command)>) -> Vec<PartitionResponse> {
        if operations.is_empty() {
            coop::spend().await;
        }
        match coop::spend_on_error(self.check_open().and_then(|()| self.options())).await {
            Ok(options) => self.call_all_with(operations, options).await,
            Err(error) => {
                self.hosted.stats.record_result::<()>(&Err(error.clone()));
                operations.into_iter().map(|(partition, _)| (partition, Err(error.clone()))).collect()
            }
        }
    }

    /// Like [`Self::call_all`], with a given deadline, so that several rounds can share it.
    ///
    /// The operations together may overflow a peer's request or response queue. Those rejected as `Busy` are
    /// retried as long as each round makes progress.
    pub(super) async fn call_all_with(
        &self,
        operations: Vec<(PartitionId, Command)>,
        options: Options,
    ) -> Vec<PartitionResponse> {
        let mut asked = operations.len();
        let mut responses = self.call_each_once(operations.clone(), &options).await;
        loop {
            let is_busy =
                |(_, (_, answer)): &(usize, &PartitionResponse)| matches!(answer, Err(CacheError::Busy));
            let busy: Vec<usize> = responses.iter().enumerate().filter(is_busy).map(|(at, _)| at).collect();
            if busy.is_empty() || busy.len() == asked || self.driver.now() >= options.deadline {
                break;
            }
            asked = busy.len();
            let again = busy.iter().filter_map(|at| operations.get(*at).cloned()).collect();
            for (at, answer) in busy.into_iter().zip(self.call_each_once(again, &options).await) {
                if let Some(place) = responses.get_mut(at) {
                    *place = answer;
                }
            }
        }
        for (_, answer) in &responses {
            self.hosted.stats.record_result(answer);
        }
        responses
    }

    /// Runs each operation once, without retries. Returns the responses in order.
    async fn call_each_once(
        &self,
        operations: Vec<(PartitionId, Command)>,
        options: &Options,
    ) -> Vec<PartitionResponse> {
        let mut responses = Vec::with_capacity(operations.len());
        // Operations beyond `max_pending` would be rejected as busy.
        let window_len = MAX_IN_FLIGHT.min(self.config().max_pending).max(1);
        let mut operations = operations.into_iter().peekable();
        while operations.peek().is_some() {
            let mut partitions = Vec::new();
            let window = operations.by_ref().take(window_len).map(|(partition, operation)| {
                self.hosted.stats.record_start(&operation);
                let options = self.options_for(partition, &operation, options);
                let is_write = operation.is_write();
                partitions.push((partition, is_write, options.at_least.clone()));
                (partition, operation, options)
            });
            let started = self.hosted.begin_all(&self.driver, window);
            for ((partition, is_write, asked), started) in partitions.into_iter().zip(started) {
                let answer = started.answer().await;
                self.update_session(partition, &asked, is_write, &answer);
                responses.push((partition, answer));
            }
        }
        responses
    }

    /// Runs a pattern operation on every selected partition that can hold a matching record.
    pub(super) async fn call_matching(
        &self,
        partition: Partition,
        pattern: RecordPattern,
        operation: impl Fn(RecordPattern) -> Operation,
    ) -> Result<Merged, CacheError> {
        let config = self.config();
        let exact = pattern.exact(config.partition_field);
        let partitions = partition.select(config, exact.as_ref())?;
        if let [place] = partitions.as_slice() {
            let reply = self.call(*place, operation(pattern)).await?;
            return Ok(Merged { answers: vec![reply], ..Merged::default() });
        }
        let operations = partitions.into_iter().map(|place| (place, operation(pattern.clone()).into()));
        merge_responses(self.call_all(operations.collect()).await)
    }

    /// Updates the session from a response. `asked` are the versions that a read was required to see.
    fn update_session(&self, partition: PartitionId, asked: &[Version], is_write: bool, answer: &Answer) {
        let Some(session) = &self.session else { return };
        if is_write && let Some(version) = written(answer) {
            session.record_write(partition, version);
        } else if answer.is_ok() && !is_write {
            session.collapse(partition, asked);
        }
    }

    /// Converts a caller's pattern, and checks that its number of fields suits this cache.
    pub(super) fn pattern<P>(&self, pattern: P) -> Result<RecordPattern, CacheError>
    where
        P: TryInto<RecordPattern>,
        CacheError: From<P::Error>,
    {
        let pattern = pattern.try_into()?;
        self.config().check_pattern(&pattern)?;
        Ok(pattern)
    }

    /// Validates a key and its partition value. Returns `None` if no record can match, because the key field is
    /// also the partition field and the two terms differ.
    pub(super) fn locate_key(&self, key: Term, partition_term: Term) -> Result<Option<Key>, CacheError> {
        key.check()?;
        partition_term.check()?;
        if self.config().key_field != self.config().partition_field {
            return Ok(Some(Key { key, scope: Some(partition_term) }));
        }
        Ok(if key == partition_term { Some(Key { key, scope: None }) } else { None })
    }

    /// Extracts the records from the reply to a read.
    pub(super) fn records(&self, reply: Reply) -> Result<Vec<Record>, CacheError> {
        match reply.outcome {
            Outcome::Records(records) => Ok(records),
            Outcome::Nothing => Ok(Vec::new()),
            _ => Err(self.unexpected_response()),
        }
    }

    /// Extracts the number of removed records from the reply to a delete.
    pub(super) fn removed(&self, reply: &Reply) -> Result<u64, CacheError> {
        match reply.outcome {
            Outcome::Removed(removed) => Ok(removed),
            _ => Err(self.unexpected_response()),
        }
    }

    /// Returns the error for a response whose type does not match the request.
    pub(super) fn unexpected_response(&self) -> CacheError {
        let node = self.peer().node.clone();
        CacheError::Malformed { node, reason: "unexpected response type".into() }
    }
}

/// A partition that failed, and its error.
pub(super) type Missing = (PartitionId, CacheError);

/// The responses of all partitions to one operation.
#[derive(Debug, Default)]
pub(super) struct Merged {
    /// The successful responses.
    pub(super) answers: Vec<Reply>,
    /// The partitions that failed.
    pub(super) missing: Vec<Missing>,
    /// True if a delete was applied but its count may be too low.
    pub(super) uncounted: bool,
}

/// Splits the responses into successes and failed partitions.
///
/// An error that is not specific to a partition (such as `Stopped`) fails the whole operation, unless another
/// partition may have changed data; then it is reported per partition.
pub(super) fn merge_responses(responses: Vec<PartitionResponse>) -> Result<Merged, CacheError> {
    let mut answers = Vec::new();
    let mut missing = Vec::new();
    let mut refused = Vec::new();
    let mut uncounted = false;
    let mut maybe_applied = false;
    let mut fatal = None;
    for (partition, answer) in responses {
        match answer {
            Ok(reply) => answers.push(reply),
            Err(CacheError::Uncounted { at_least, version }) => {
                uncounted = true;
                answers.push(Reply { outcome: Outcome::Removed(at_least), version });
            }
            Err(
                error @ (CacheError::Stopped
                | CacheError::ConfigMismatch { .. }
                | CacheError::Config(_)
                | CacheError::NeedsUpgrade { .. }
                | CacheError::Pattern(_)
                | CacheError::TooLarge { .. }),
            ) => {
                refused.push((partition, error.clone()));
                fatal.get_or_insert(error);
            }
            Err(error) => {
                maybe_applied |= error.applied() != Applied::No;
                missing.push((partition, error));
            }
        }
    }
    // An error for the whole operation would claim that nothing changed, which is false after a partial delete.
    let changed = |reply: &Reply| matches!(reply.outcome, Outcome::Written(_) | Outcome::Removed(_));
    match fatal {
        Some(error) if !maybe_applied && !answers.iter().any(changed) => return Err(error),
        _ => missing.append(&mut refused),
    }
    Ok(Merged { answers, missing, uncounted })
}

#[cfg(test)]
mod tests {
    //! Merging the responses of several partitions.

    use super::*;

    fn reply(outcome: Outcome) -> Answer {
        Ok(Reply { outcome, version: None })
    }

    // catches: one stopped partition failing the whole operation
    #[test]
    fn a_partly_applied_delete_is_never_reported_as_unapplied() {
        let place = PartitionId::new;
        let stopped = || Err(CacheError::Stopped);
        let merged =
            merge_responses(vec![(place(0), reply(Outcome::Removed(3))), (place(1), stopped())]).unwrap();
        assert_eq!((merged.answers.len(), merged.missing), (1, vec![(place(1), CacheError::Stopped)]));
        let unknown = Err(CacheError::Timeout { applied: Applied::Unknown });
        let missing = merge_responses(vec![(place(0), unknown), (place(1), stopped())]).unwrap().missing;
        assert_eq!(missing.iter().map(|(partition, _)| *partition).collect::<Vec<_>>(), [place(0), place(1)]);
        // no partition changed, or the operation was a read
        let both = merge_responses(vec![(place(0), stopped()), (place(1), Err(CacheError::Busy))]);
        assert_eq!(both.unwrap_err(), CacheError::Stopped);
        let read =
            merge_responses(vec![(place(0), reply(Outcome::Records(Vec::new()))), (place(1), stopped())]);
        assert_eq!(read.unwrap_err(), CacheError::Stopped);
    }
    // catches: an applied delete being listed among the failed partitions
    #[test]
    fn a_delete_with_an_unknown_count_is_not_a_failed_partition() {
        let place = PartitionId::new;
        let uncounted = Err(CacheError::Uncounted { at_least: 2, version: None });
        let merged =
            merge_responses(vec![(place(0), reply(Outcome::Removed(3))), (place(1), uncounted)]).unwrap();
        let removed: Vec<_> = merged.answers.iter().map(|answer| answer.outcome.clone()).collect();
        assert_eq!(removed, [Outcome::Removed(3), Outcome::Removed(2)]);
        assert_eq!((merged.missing, merged.uncounted), (vec![], true));
    }
}
