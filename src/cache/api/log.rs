//! The calls on which message history is built.
//!
//! [`logs`](crate::cache::logs) describes what they read and change. While a node of release 0.2.0 is in the cluster,
//! the logs are kept as records, and these calls convert the results; see `legacy_log`.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use super::Cache;
use crate::cache::driver::Answer;
use crate::cache::legacy_log::{self, FromRecords, LogCommand, forked_logs, head_identity, is_forked};
use crate::cache::logs::{Appended, Command, Mark, Retention};
use crate::cache::node::CacheNode;
use crate::cache::operation::{Options, Outcome, ReadCommand, Reply, WriteCommand, log};
use crate::cache::{CacheError, PartitionId, Version};
use crate::types::Group;

/// The result of a command, or `None` if the log is kept as records and must be merged or imported first.
pub(crate) type LogResult<T> = Result<Option<T>, CacheError>;

/// The progress of a listing of one partition's logs. Those in records come first, because an import moves them to the
/// others.
#[derive(Debug)]
pub(crate) struct Listing {
    stage: Stage,
    /// The logs that were listed as records, and may have been imported since.
    listed: BTreeSet<Group>,
}

#[derive(Debug)]
enum Stage {
    Records(legacy_log::Listing),
    /// The next page begins after this name.
    After(Option<Group>),
    Finished,
}

impl Listing {
    pub(crate) fn new() -> Self {
        Self { stage: Stage::Records(legacy_log::Listing::new()), listed: BTreeSet::new() }
    }
}

impl Cache {
    /// Returns `true` if this node refuses the commands of some shard for lack of a majority.
    #[cfg(feature = "websocket")]
    pub(crate) fn lacks_majority(&self, now: Duration) -> bool {
        self.hosted.inspect_all(|node| node.lacks_majority(now)).contains(&true)
    }

    /// Returns `true` if this node has used half of its memory for logs, or half of its quota of idempotency keys.
    #[cfg(feature = "websocket")]
    pub(crate) fn is_half_full(&self) -> bool {
        self.hosted.is_half_full()
    }

    /// Sets the limits of the logs that this node serves.
    pub(crate) fn set_retention(&self, retention: Retention) {
        self.hosted.change_all(|node| node.set_retention(retention));
    }

    pub(crate) fn partition_of_log(&self, log: &Group) -> PartitionId {
        log::partition_of(log, self.config())
    }

    /// Runs a command on a log, and decodes its result.
    ///
    /// After [`CacheError::Busy`] an append may have been applied, because a congested link drops the result.
    pub(crate) async fn call_log<T: FromRecords>(
        &self,
        command: &Command,
        deadline: Duration,
    ) -> LogResult<T> {
        let cache = self.until_deadline(deadline)?;
        let partition = self.partition_of_log(&command.log);
        let write = WriteCommand::Log(Box::new(command.clone()));
        self.log_result(cache.call_and_wait(partition, write.into()).await?, command)
    }

    /// Runs one step of the merge of a log in records, for the writer of `command`. Returns `true` if it was the last.
    pub(crate) async fn merge_log(
        &self,
        command: &Command,
        retention: Retention,
        deadline: Duration,
    ) -> Result<bool, CacheError> {
        let name = Bytes::copy_from_slice(command.log.as_bytes());
        let step = LogCommand::new(name, command.writer, legacy_log::Action::Merge(retention));
        let (cache, partition) = (self.until_deadline(deadline)?, self.partition_of_log(&command.log));
        let reply = cache.call_and_wait(partition, WriteCommand::LegacyLog(Box::new(step)).into()).await?;
        LogCommand::result(&reply.outcome).ok_or_else(|| self.unexpected_response())
    }

    /// Like [`Cache::call_log`] for an append, but with a callback, so that the caller needs no task. The first
    /// argument of `then` is the answer to pass to [`Cache::end_append`], or `None` if nothing was sent because the
    /// cache is closed or has invalid options. The second is `true` if the append did not complete immediately.
    pub(crate) fn begin_append(
        &self,
        command: Command,
        deadline: Duration,
        then: impl FnOnce(Option<Answer>, bool) + Send + 'static,
    ) {
        let Ok(options) = self.check_open().and_then(|()| self.options()) else { return then(None, false) };
        let partition = self.partition_of_log(&command.log);
        let options = Options { deadline, ..options };
        let write = WriteCommand::Log(Box::new(command)).into();
        self.hosted.stats.record_start(&write);
        let then = |answer, has_waited| then(Some(answer), has_waited);
        self.hosted.begin_then(&self.driver, partition, write, options, then);
    }

    /// Counts and decodes the answer to [`Cache::begin_append`].
    pub(crate) fn end_append(&self, answer: Answer, command: &Command) -> LogResult<Appended> {
        self.hosted.stats.record_result(&answer);
        self.log_result(answer?, command)
    }

    /// Decodes the result of `command` from its reply. Returns `None` if the reply carries no result.
    fn log_result<T: FromRecords>(&self, reply: Reply, command: &Command) -> LogResult<T> {
        if reply.outcome == Outcome::Nothing {
            return Ok(None);
        }
        let result = log::result(&reply.outcome).filter(T::is_sound);
        let result = result.or_else(|| T::from_records(&reply.outcome, &command.action));
        result.map(Some).ok_or_else(|| self.unexpected_response())
    }

    /// Reads the next page of a listing of `partition`. Returns the names of the page's logs, or `None` after the last
    /// page.
    pub(crate) async fn list_logs(
        &self,
        partition: PartitionId,
        listing: &mut Listing,
        deadline: Duration,
    ) -> Result<Option<Vec<Group>>, CacheError> {
        if let Stage::Records(records) = &mut listing.stage {
            if let Some(page) = records.next_page() {
                let reply =
                    self.until_deadline(deadline)?.call(partition, ReadCommand::Page(Box::new(page))).await?;
                let rows = match reply.outcome {
                    Outcome::Bindings(rows) if !rows.is_empty() => rows,
                    _ => return Err(self.unexpected_response()),
                };
                let names = Vec::from_iter(records.handle_page(rows).into_iter().map(Group::from));
                listing.listed.extend(names.iter().cloned());
                return Ok(Some(names));
            }
            let may_have_logs = self.hosted.inspect(partition, CacheNode::has_log_format);
            listing.stage = if may_have_logs { Stage::After(None) } else { Stage::Finished };
        }
        let Stage::After(after) = &listing.stage else { return Ok(None) };
        let reply = self.until_deadline(deadline)?.call(partition, ReadCommand::Logs(after.clone())).await?;
        let (mut names, last): (Vec<Group>, Option<Group>) =
            log::result(&reply.outcome).ok_or_else(|| self.unexpected_response())?;
        listing.stage = if last.is_some() { Stage::After(last) } else { Stage::Finished };
        names.retain(|name| !listing.listed.contains(name));
        Ok(Some(names))
    }

    /// Returns the payloads of `log` that this node stores as an owner.
    #[cfg(feature = "testing")]
    pub(crate) fn stored_payloads(&self, log: &Group) -> Vec<Bytes> {
        let stored = self.hosted.inspect(self.partition_of_log(log), |node| {
            let store = node.owned_store(self.partition_of_log(log))?;
            let mut payloads = legacy_log::stored_payloads(store, &Bytes::copy_from_slice(log.as_bytes()));
            payloads.extend(store.logs().into_iter().flat_map(|logs| logs.payloads(log)));
            Some(payloads)
        });
        stored.unwrap_or_default()
    }

    /// Returns the number of records in the partitions that this node owns.
    #[cfg(feature = "testing")]
    pub(crate) fn log_record_count(&self) -> u64 {
        let count =
            |partition| self.hosted.inspect(partition, |node| Some(node.owned_store(partition)?.len()));
        PartitionId::all(self.config().partitions).filter_map(count).sum()
    }

    /// Returns the logs that this node has merged as primary since the last call, so that their followers can be told.
    pub(crate) fn take_merged_logs(&self) -> Vec<Group> {
        self.hosted.change_all(CacheNode::take_merged_logs).concat()
    }

    /// Returns the version of a partition's last write, and the names of its logs that need a merge: those with several
    /// heads, or some of those that await their import. `clean_at` is a version at which the caller found no such log. Returns `None` if that is still the last
    /// write, or if this node does not serve the partition.
    pub(crate) fn forked_logs(
        &self,
        partition: PartitionId,
        clean_at: Option<&Version>,
    ) -> Option<(Version, Vec<Bytes>)> {
        let imports = self.hosted.inspect(partition, |node| node.imports_records(partition));
        self.hosted.inspect_served(partition, |store| {
            if imports {
                return Some((store.applied()?.clone(), legacy_log::logs_to_import(store)));
            }
            let version = store.applied().filter(|version| Some(*version) != clean_at)?.clone();
            let forked = match legacy_log::changed_logs(store, clean_at) {
                Some(changed) => changed.into_iter().filter(|log| is_forked(store, log)).collect(),
                None => forked_logs(store),
            };
            Some((version, forked))
        })
    }

    /// Returns the version of the last write of a partition that this node serves, and the logs whose heads may have
    /// changed since the write `since`. The list is `None` if the store cannot tell. Nodes that follow logs ask for
    /// this, so that they need to check only the changed ones.
    pub(crate) fn changed_logs(
        &self,
        partition: PartitionId,
        since: Option<&Version>,
    ) -> Option<(Version, Option<Vec<Bytes>>)> {
        self.check_partition(partition).ok()?;
        self.hosted.inspect_served(partition, |store| {
            let version = store.applied()?.clone();
            let has_logs = store.logs().is_some();
            Some((
                version,
                if has_logs { store.changed_logs(since) } else { legacy_log::changed_logs(store, since) },
            ))
        })
    }

    /// Returns each partition that this node serves, with a hash of the version of its last write. Nodes that follow
    /// logs poll this to find the partitions that have changed.
    pub(crate) fn served_versions(&self) -> Vec<(PartitionId, u64)> {
        let version = |partition| {
            let applied =
                |node: &CacheNode| postcard::to_stdvec(&node.served_store(partition)?.applied()).ok();
            Some((partition, xxh3_64(&self.hosted.inspect(partition, applied)?)))
        };
        PartitionId::all(self.config().partitions).filter_map(version).collect()
    }

    /// Tells a node that follows `logs` which of them it must read again. Each log comes with the identity of the head
    /// that the node has reached, which changes with every append and edit. Returns the indices of the logs whose head
    /// differs from that, or `None` if this node does not serve `partition`. This counts as a use of the logs.
    pub(crate) fn differing_logs(
        &self,
        partition: PartitionId,
        logs: &[(Bytes, Mark)],
    ) -> Option<Vec<usize>> {
        self.check_partition(partition).ok()?;
        let names = Vec::from_iter(logs.iter().map(|(log, _)| Group::from(&log[..])));
        self.hosted.note_log_uses(&self.driver, partition, &names);
        self.hosted.inspect(partition, |node| {
            let store = node.served_store(partition)?;
            let planner = node.log_planner(partition, self.driver.now());
            let differing =
                names.iter().zip(logs).enumerate().filter(|(_, (name, (log, known)))| match &planner {
                    Some(planner) => !planner.check(name, *known),
                    None => head_identity(store, log) != Some(*known),
                });
            Some(differing.map(|(index, _)| index).collect())
        })
    }

    /// Returns the notifier that wakes its waiters when the status of a partition may have changed.
    pub(crate) fn status_notifier(&self) -> &Notify {
        &self.hosted.events.changed
    }

    /// Returns the state that all handles of the history in this cache share. If there is none, `new` becomes that
    /// state. The cache holds it only weakly, so it ends with its last user.
    pub(crate) fn attach<T: Any + Send + Sync>(&self, new: &Arc<T>) -> Arc<T> {
        let mut attached = self.hosted.attached.lock();
        let existing = attached.as_ref().and_then(Weak::upgrade).and_then(|state| state.downcast().ok());
        if let Some(existing) = existing {
            return existing;
        }
        *attached = Some(Arc::downgrade(new) as Weak<dyn Any + Send + Sync>);
        new.clone()
    }
}
