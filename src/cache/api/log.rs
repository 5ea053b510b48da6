//! The calls on which message history is built.
//!
//! `legacy_log` describes the logs that they read and change.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use super::Cache;
use crate::cache::driver::Answer;
use crate::cache::legacy_log::{
    Appended, Listing, LogCommand, LogResult, changed_logs, forked_logs, head_identity, is_forked,
};
use crate::cache::logs::Mark;
use crate::cache::node::CacheNode;
use crate::cache::operation::{Options, Outcome, ReadCommand, Reply, WriteCommand};
use crate::cache::{CacheError, PartitionId, Version};

impl Cache {
    /// Returns `true` if this node refuses the commands of some shard for lack of a majority.
    #[cfg(feature = "websocket")]
    pub(crate) fn lacks_majority(&self, now: Duration) -> bool {
        self.hosted.inspect_all(|node| node.lacks_majority(now)).contains(&true)
    }

    /// Runs a command on a log, and decodes its result.
    ///
    /// After [`CacheError::Busy`] an append may have been applied, because a congested link drops the result.
    pub(crate) async fn call_log<T: DeserializeOwned>(
        &self,
        command: &LogCommand,
        deadline: Duration,
    ) -> LogResult<T> {
        let cache = self.until_deadline(deadline)?;
        let partition = command.partition(self.config());
        let write = WriteCommand::Log(Box::new(command.clone())).into();
        self.log_result(cache.call_and_wait(partition, write).await?)
    }

    /// Like [`Cache::call_log`] for an append, but with a callback, so that the caller needs no task. The first
    /// argument of `then` is the answer to pass to [`Cache::end_append`], or `None` if nothing was sent because the
    /// cache is closed or has invalid options. The second is `true` if the append did not complete immediately.
    pub(crate) fn begin_append(
        &self,
        command: LogCommand,
        deadline: Duration,
        then: impl FnOnce(Option<Answer>, bool) + Send + 'static,
    ) {
        let Ok(options) = self.check_open().and_then(|()| self.options()) else { return then(None, false) };
        let partition = command.partition(self.config());
        let options = Options { deadline, ..options };
        let write = WriteCommand::Log(Box::new(command)).into();
        self.hosted.stats.record_start(&write);
        let then = |answer, has_waited| then(Some(answer), has_waited);
        self.hosted.begin_then(&self.driver, partition, write, options, then);
    }

    /// Counts and decodes the answer to [`Cache::begin_append`].
    pub(crate) fn end_append(&self, answer: Answer) -> LogResult<Appended> {
        self.hosted.stats.record_result(&answer);
        self.log_result(answer?)
    }

    /// Decodes the result of a log command from its reply. Returns `None` if the reply carries no result.
    fn log_result<T: DeserializeOwned>(&self, reply: Reply) -> LogResult<T> {
        match reply.outcome {
            Outcome::Nothing => Ok(None),
            outcome => LogCommand::result(&outcome).map(Some).ok_or_else(|| self.unexpected_response()),
        }
    }

    /// Reads the next page of a listing of `partition`. Returns the names of the page's logs, or `None` after the last
    /// page.
    pub(crate) async fn list_logs(
        &self,
        partition: PartitionId,
        listing: &mut Listing,
        deadline: Duration,
    ) -> Result<Option<Vec<Bytes>>, CacheError> {
        let Some(page) = listing.next_page() else { return Ok(None) };
        let reply = self.until_deadline(deadline)?.call(partition, ReadCommand::Page(Box::new(page))).await?;
        match reply.outcome {
            Outcome::Bindings(rows) if !rows.is_empty() => Ok(Some(listing.handle_page(rows))),
            _ => Err(self.unexpected_response()),
        }
    }

    /// Returns the payloads of `log` that this node stores as an owner.
    #[cfg(feature = "testing")]
    pub(crate) fn stored_payloads(&self, log: &Bytes) -> Vec<Bytes> {
        use crate::cache::legacy_log::stored_payloads;

        let partition = self.hosted.config.partition_of(&crate::cache::Term::Bytes(log.clone()));
        let stored =
            self.hosted.inspect(partition, |node| Some(stored_payloads(node.owned_store(partition)?, log)));
        stored.unwrap_or_default()
    }

    /// Returns the version of a partition's last write, and the names of its logs that have several heads and so need a
    /// merge. `clean_at` is a version at which the caller found no such log. Returns `None` if that is still the last
    /// write, or if this node does not serve the partition.
    pub(crate) fn forked_logs(
        &self,
        partition: PartitionId,
        clean_at: Option<&Version>,
    ) -> Option<(Version, Vec<Bytes>)> {
        self.hosted.inspect_served(partition, |store| {
            let version = store.applied().filter(|version| Some(*version) != clean_at)?.clone();
            let forked = match changed_logs(store, clean_at) {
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
            Some((version, changed_logs(store, since)))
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
    /// differs from that, or `None` if this node does not serve `partition`.
    pub(crate) fn differing_logs(
        &self,
        partition: PartitionId,
        logs: &[(Bytes, Mark)],
    ) -> Option<Vec<usize>> {
        self.check_partition(partition).ok()?;
        self.hosted.inspect(partition, |node| {
            let store = node.served_store(partition)?;
            let differing =
                logs.iter().enumerate().filter(|(_, (log, known))| head_identity(store, log) != Some(*known));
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
