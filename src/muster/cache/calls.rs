//! Execution of cache operations: on one partition, or on many by scatter-gather.
//!
//! Reads first try a synchronous fast path on the local replica. Every response passes through the session,
//! if there is one, which gives read-your-writes. A multi-partition operation never returns a partial result
//! as `Ok`, and never reports "nothing changed" if one of its partitions may have changed.

use std::time::Duration;

use super::{Cache, CallOptions, Partition};
use crate::cache::{
    Applied, CacheError, Found, Operation, Options, Outcome, PartitionId, PatternError, ReadOp, Record,
    RecordPattern, Reply, Term, Version,
};
use crate::driver::cache::{Answer, Begun};

/// Maximum number of operations that one call has in flight.
const WINDOW: usize = 4096;

/// One partition's response to an operation.
type Said = (PartitionId, Answer);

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
        Self { options: self.options.and(options), ..self.clone() }
    }

    pub(super) fn options(&self) -> Result<Options, CacheError> {
        let (write_mode, read_mode, timeout) = self.options.resolve(self.config())?;
        let deadline = self.driver.now().saturating_add(timeout);
        Ok(Options { write_mode, read_mode, at_least: Vec::new(), deadline })
    }

    /// Returns the options for one partition. A session's read must see the session's last writes to it.
    fn on(&self, partition: PartitionId, operation: &Operation, options: &Options) -> Options {
        let session = self.session.as_ref().filter(|_| matches!(operation, Operation::Read(_)));
        Options {
            at_least: session.map(|session| session.get(partition)).unwrap_or_default(),
            ..options.clone()
        }
    }

    /// Runs one operation on one partition.
    pub(super) async fn call(&self, partition: PartitionId, operation: Operation) -> Answer {
        if let Operation::Read(read) = &operation
            && let Some(answer) = self.read_at_once(partition, read)
        {
            return answer;
        }
        self.call_and_wait(partition, operation).await
    }

    /// Answers a read from the local replica if possible, without reading the clock or queueing.
    fn read_at_once(&self, partition: PartitionId, read: &ReadOp) -> Option<Answer> {
        // the slow path reports invalid options
        let (write_mode, read_mode, _) = self.options.resolve(self.config()).ok()?;
        if self.driver.is_stopped() {
            return None;
        }
        let at_least = self.session.as_ref().map(|session| session.get(partition)).unwrap_or_default();
        let options = Options { write_mode, read_mode, at_least, deadline: Duration::ZERO };
        let answer = self.hosted.try_read(partition, read, &options)?;
        self.remember(partition, &options.at_least, false, &answer);
        self.hosted.stats.ended(&answer);
        Some(answer)
    }

    /// Reads the records of a key: locally if the read mode allows, and otherwise from another owner.
    pub(super) async fn get_in(&self, partition: PartitionId, key: Term) -> Result<Vec<Record>, CacheError> {
        if let Some(found) = self.get_at_once(partition, &key) {
            return Ok(found);
        }
        let reply = self.call_and_wait(partition, Operation::Read(ReadOp::Get(key))).await?;
        self.records(reply)
    }

    fn get_at_once(&self, partition: PartitionId, key: &Term) -> Option<Vec<Record>> {
        let read_mode = self.options.read_mode_at_once(self.config())?;
        if self.driver.is_stopped() {
            return None;
        }
        let Some(session) = &self.session else {
            return self.hosted.try_get(partition, key, read_mode, &[]);
        };
        let at_least = session.get(partition);
        let found = self.hosted.try_get(partition, key, read_mode, &at_least)?;
        session.seen_together(partition, &at_least);
        Some(found)
    }

    /// Starts the operation immediately and returns a future for its response. This is not an `async fn`,
    /// whose future would store the operation and its options while it waits.
    fn call_and_wait(&self, partition: PartitionId, operation: Operation) -> impl Future<Output = Answer> {
        let is_write = operation.is_write();
        let (asked, begun) = match self.check_open().and_then(|()| self.options()) {
            Ok(options) => {
                let options = self.on(partition, &operation, &options);
                self.hosted.stats.began(&operation);
                (options.at_least.clone(), self.hosted.begin(&self.driver, partition, operation, options))
            }
            Err(error) => (Vec::new(), Begun::Done(Box::new(Err(error)))),
        };
        async move {
            let answer = begun.answer().await;
            self.remember(partition, &asked, is_write, &answer);
            self.hosted.stats.ended(&answer);
            answer
        }
    }

    /// Runs operations on several partitions concurrently. Returns their responses in the same order.
    pub(super) async fn call_all(&self, operations: Vec<(PartitionId, Operation)>) -> Vec<Said> {
        match self.check_open().and_then(|()| self.options()) {
            Ok(options) => self.call_all_with(operations, options).await,
            Err(error) => {
                self.hosted.stats.ended::<()>(&Err(error.clone()));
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
        operations: Vec<(PartitionId, Operation)>,
        options: Options,
    ) -> Vec<Said> {
        let mut asked = operations.len();
        let mut said = self.call_each_once(operations.clone(), &options).await;
        loop {
            let is_busy = |(_, (_, answer)): &(usize, &Said)| matches!(answer, Err(CacheError::Busy));
            let busy: Vec<usize> = said.iter().enumerate().filter(is_busy).map(|(at, _)| at).collect();
            if busy.is_empty() || busy.len() == asked || self.driver.now() >= options.deadline {
                break;
            }
            asked = busy.len();
            let again = busy.iter().filter_map(|at| operations.get(*at).cloned()).collect();
            for (at, answer) in busy.into_iter().zip(self.call_each_once(again, &options).await) {
                if let Some(place) = said.get_mut(at) {
                    *place = answer;
                }
            }
        }
        said.iter().for_each(|(_, answer)| self.hosted.stats.ended(answer));
        said
    }

    /// Runs each operation once, without retries. Returns the responses in order.
    async fn call_each_once(
        &self,
        operations: Vec<(PartitionId, Operation)>,
        options: &Options,
    ) -> Vec<Said> {
        let mut said = Vec::with_capacity(operations.len());
        // operations beyond `max_pending` would be rejected as busy
        let at_once = WINDOW.min(self.config().max_pending).max(1);
        let mut operations = operations.into_iter().peekable();
        while operations.peek().is_some() {
            let mut places = Vec::new();
            let window = operations.by_ref().take(at_once).map(|(partition, operation)| {
                self.hosted.stats.began(&operation);
                let options = self.on(partition, &operation, options);
                let is_write = matches!(operation, Operation::Write(_));
                places.push((partition, is_write, options.at_least.clone()));
                (partition, operation, options)
            });
            let begun = self.hosted.begin_all(&self.driver, window);
            for ((partition, is_write, asked), begun) in places.into_iter().zip(begun) {
                let answer = begun.answer().await;
                self.remember(partition, &asked, is_write, &answer);
                said.push((partition, answer));
            }
        }
        said
    }

    /// Runs a pattern operation on every selected partition that can hold a matching record.
    pub(super) async fn ask(
        &self,
        partition: Partition,
        pattern: RecordPattern,
        operation: impl Fn(RecordPattern) -> Operation,
    ) -> Result<Sorted, CacheError> {
        let config = self.config();
        let exact = pattern.exact(config.partition_field);
        let places = partition.places(config, exact.as_ref())?;
        if let [place] = places.as_slice() {
            let reply = self.call(*place, operation(pattern)).await?;
            return Ok(Sorted { answers: vec![reply], ..Sorted::default() });
        }
        let operations = places.into_iter().map(|place| (place, operation(pattern.clone())));
        sort_out(self.call_all(operations.collect()).await)
    }

    /// Updates the session from a response. `asked` are the versions that a read was required to see.
    fn remember(&self, partition: PartitionId, asked: &[Version], is_write: bool, answer: &Answer) {
        let Some(session) = &self.session else { return };
        if let Some(version) = written(answer).filter(|_| is_write) {
            session.remember(partition, version);
        } else if answer.is_ok() && !is_write {
            session.seen_together(partition, asked);
        }
    }

    pub(super) fn pattern<P>(&self, pattern: P) -> Result<RecordPattern, CacheError>
    where
        P: TryInto<RecordPattern>,
        CacheError: From<P::Error>,
    {
        let pattern = pattern.try_into()?;
        self.config().check_pattern(&pattern)?;
        Ok(pattern)
    }

    /// Validates a key and maps `partition_term` to its partition. Returns `None` if no record can match,
    /// because the key field is also the partition field and the two terms differ.
    pub(super) fn named(
        &self,
        key: Term,
        partition_term: &Term,
    ) -> Result<Option<(Term, PartitionId)>, CacheError> {
        key.check()?;
        partition_term.check()?;
        let config = self.config();
        let none = config.key_field == config.partition_field && key != *partition_term;
        Ok((!none).then(|| (key, config.partition_of(partition_term))))
    }

    pub(super) fn records(&self, reply: Reply) -> Result<Vec<Record>, CacheError> {
        match reply.outcome {
            Outcome::Records(records) => Ok(records),
            Outcome::Nothing => Ok(Vec::new()),
            _ => Err(self.nonsense()),
        }
    }

    pub(super) fn removed(&self, reply: &Reply) -> Result<u64, CacheError> {
        match reply.outcome {
            Outcome::Removed(removed) => Ok(removed),
            _ => Err(self.nonsense()),
        }
    }

    /// Returns the error for a response whose type does not match the request.
    pub(super) fn nonsense(&self) -> CacheError {
        let node = self.peer().node.clone();
        CacheError::Malformed { node, reason: "unexpected response type".into() }
    }
}

/// A partition that failed, and its error.
pub(super) type Missing = (PartitionId, CacheError);

/// The responses of all partitions to one operation.
#[derive(Debug, Default)]
pub(super) struct Sorted {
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
/// partition may have changed data; then it is reported per partition. An arity mismatch is an error only if
/// every partition responded and none has records of the pattern's arity.
pub(super) fn sort_out(said: Vec<Said>) -> Result<Sorted, CacheError> {
    let (mut answers, mut missing, mut refused) = (Vec::new(), Vec::new(), Vec::new());
    let mut uncounted = false;
    let mut unsure = false;
    let mut arity: Option<(usize, Vec<usize>)> = None;
    let mut whole = None;
    for (partition, answer) in said {
        match answer {
            Ok(reply) => answers.push(reply),
            Err(CacheError::Uncounted { at_least, version }) => {
                uncounted = true;
                answers.push(Reply { outcome: Outcome::Removed(at_least), version });
            }
            Err(CacheError::Pattern(PatternError::Arity { given, held })) => {
                arity.get_or_insert((given, Vec::new())).1.extend(held);
            }
            Err(
                error @ (CacheError::Stopped
                | CacheError::ConfigMismatch { .. }
                | CacheError::Config(_)
                | CacheError::Pattern(_)
                | CacheError::TooLarge { .. }),
            ) => {
                refused.push((partition, error.clone()));
                whole.get_or_insert(error);
            }
            Err(error) => {
                unsure |= error.applied() != Applied::No;
                missing.push((partition, error));
            }
        }
    }
    // a whole-operation error would claim that nothing changed, which is false after a partial delete
    let changed = |reply: &Reply| matches!(reply.outcome, Outcome::Written(_) | Outcome::Removed(_));
    match whole {
        Some(error) if !unsure && !answers.iter().any(changed) => return Err(error),
        _ => missing.append(&mut refused),
    }
    let fits = answers.iter().any(|reply| has_the_arity(&reply.outcome));
    match arity {
        Some((given, mut held)) if !fits && missing.is_empty() => {
            held.sort_unstable();
            held.dedup();
            held.truncate(8);
            Err(PatternError::Arity { given, held }.into())
        }
        _ => Ok(Sorted { answers, missing, uncounted }),
    }
}

/// Whether the outcome shows that the partition has records of the pattern's arity. A delete that removed
/// nothing does not show it.
fn has_the_arity(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Written(count) | Outcome::Removed(count) => *count > 0,
        Outcome::Records(_) | Outcome::Bindings(_) => true,
        Outcome::Nothing => false,
    }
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
    fn of_a_delete_that_was_carried_out_in_part_nobody_says_that_nothing_has_changed() {
        let place = PartitionId::new;
        let stopped = || Err(CacheError::Stopped);
        let sorted = sort_out(vec![(place(0), reply(Outcome::Removed(3))), (place(1), stopped())]).unwrap();
        assert_eq!((sorted.answers.len(), sorted.missing), (1, vec![(place(1), CacheError::Stopped)]));
        let unknown = Err(CacheError::Timeout { applied: Applied::Unknown });
        let missing = sort_out(vec![(place(0), unknown), (place(1), stopped())]).unwrap().missing;
        assert_eq!(missing.iter().map(|(partition, _)| *partition).collect::<Vec<_>>(), [place(0), place(1)]);
        // no partition changed, or the operation was a read
        let both = sort_out(vec![(place(0), stopped()), (place(1), Err(CacheError::Busy))]);
        assert_eq!(both.unwrap_err(), CacheError::Stopped);
        let read = sort_out(vec![(place(0), reply(Outcome::Records(Vec::new()))), (place(1), stopped())]);
        assert_eq!(read.unwrap_err(), CacheError::Stopped);
    }
    // catches: an applied delete being listed among the failed partitions
    #[test]
    fn a_delete_without_its_count_is_an_answer_and_not_missing() {
        let place = PartitionId::new;
        let uncounted = Err(CacheError::Uncounted { at_least: 2, version: None });
        let sorted = sort_out(vec![(place(0), reply(Outcome::Removed(3))), (place(1), uncounted)]).unwrap();
        let removed: Vec<_> = sorted.answers.iter().map(|answer| answer.outcome.clone()).collect();
        assert_eq!(removed, [Outcome::Removed(3), Outcome::Removed(2)]);
        assert_eq!((sorted.missing, sorted.uncounted), (vec![], true));
    }
}
