//! The state that all handles of one history on one node share, and its calls to the cache.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use smallvec::SmallVec;
use tokio::sync::{Notify, Semaphore};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::buffers::Buffers;
use super::checker::Checker;
use super::extension::Histories;
use super::follower::Follower;
use super::notice::{Notice, broadcast};
use super::position::Tag;
use super::queues::Queues;
use super::rules::Mutation;
#[cfg(feature = "websocket")]
use super::shares::Shares;
use super::{HistoryConfig, HistoryError, Start};
use crate::cache::api::log::LogResult;
use crate::cache::legacy_log::FromRecords;
use crate::cache::logs::{Action, Command, Page, Query};
use crate::cache::{Applied, Cache, CacheError, PartitionId};
use crate::driver::{Driver, random_seed};
use crate::runtime::sync::Mutex;
use crate::types::Group;

/// The start of the names of the groups that carry notices. It is not UTF-8, so no string begins with it.
const GROUP_PREFIX: &[u8] = b"\xffhistory\0";
/// The pause before a failed call is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The most pages that a node fetches from one partition at once for its subscribers and HTTP callers. With a limit for
/// all partitions together, the reads of an unavailable one would hold up the others.
const FETCHES_PER_PARTITION: usize = 4;

pub(super) struct Shared {
    pub(super) driver: Arc<Driver>,
    pub(super) cache: Cache,
    pub(super) config: HistoryConfig,
    pub(super) queues: Mutex<Queues>,
    pub(super) followers: Mutex<HashMap<Group, Weak<Follower>>>,
    pub(super) buffers: Arc<Buffers>,
    #[cfg(feature = "websocket")]
    pub(super) shares: Mutex<Shares>,
    /// By partition. One permit is one page.
    fetches: Box<[Semaphore]>,
    /// Tells the checker that notices of any group may be missing.
    pub(super) disturbed: Notify,
    /// Tells the checker that a feed has begun to follow an empty log.
    pub(super) has_new_empty_log: Notify,
    checker: Mutex<Weak<Checker>>,
    /// The random seed of the IDs by which each log recognizes this node's retried appends.
    writer: u64,
    numbers: AtomicU64,
}

impl Shared {
    pub(super) fn new(driver: Arc<Driver>, cache: Cache, config: HistoryConfig) -> Self {
        let histories = driver.extension::<Histories>();
        Self {
            buffers: histories.map(|histories| histories.buffers.clone()).unwrap_or_default(),
            #[cfg(feature = "websocket")]
            shares: Mutex::new(Shares::new(&config, random_seed())),
            fetches: (0..cache.config().partitions).map(|_| Semaphore::new(FETCHES_PER_PARTITION)).collect(),
            driver,
            cache,
            config,
            queues: Mutex::new(Queues::new(random_seed())),
            followers: Mutex::new(HashMap::new()),
            disturbed: Notify::new(),
            has_new_empty_log: Notify::new(),
            checker: Mutex::default(),
            writer: random_seed(),
            numbers: AtomicU64::new(1),
        }
    }

    /// Returns the checker, and starts one if there is none.
    pub(super) fn checker(self: &Arc<Self>) -> Arc<Checker> {
        let mut known = self.checker.lock();
        if let Some(checker) = known.upgrade() {
            return checker;
        }
        let checker = Arc::new(Checker::start(self));
        *known = Arc::downgrade(&checker);
        checker
    }

    pub(super) fn partition_of(&self, group: &Group) -> PartitionId {
        self.cache.partition_of_log(group)
    }

    /// Returns a number above all earlier ones.
    pub(super) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// Validates a group and a start in it, and returns the tag of its positions: the hash that ties a position to this
    /// group.
    pub(super) fn check(&self, group: &Group, start: Start) -> Result<Tag, HistoryError> {
        group.check(self.driver.config.max_group_len)?;
        let tag = Tag::of(&self.driver.scope, &self.config.name, group.as_bytes());
        match start {
            Start::After(position) if position.tag != tag => {
                Err(HistoryError::ForeignPosition { position, group: group.clone() })
            }
            Start::After(_) | Start::Now | Start::Last(_) | Start::Beginning => Ok(tag),
        }
    }

    /// Returns the broadcast group that carries the notices of `group`.
    pub(super) fn notice_group(&self, group: &Group) -> Group {
        let mut name = SmallVec::<[u8; 128]>::new();
        for part in [GROUP_PREFIX, self.config.name.as_bytes(), b"\0", group.as_bytes()] {
            name.extend_from_slice(part);
        }
        name.as_slice().into()
    }

    /// Reads a page, and repeats that like [`Shared::call`].
    pub(super) async fn read(&self, group: &Group, query: &Query) -> Result<Page, CacheError> {
        self.call(group, Action::Read(query.clone())).await
    }

    /// Like [`Shared::read`], but first waits until the partition has space for another page in flight.
    pub(super) async fn fetch(&self, group: &Group, query: &Query) -> Result<Page, CacheError> {
        let deadline = self.driver.now() + self.config.timeout;
        let _permit = match self.fetches.get(self.partition_of(group).get() as usize) {
            Some(fetches) if query.from != Query::END => {
                let permit = Box::pin(tokio::time::timeout(self.config.timeout, fetches.acquire())).await;
                Some(permit.map_err(|_| CacheError::Timeout { applied: Applied::No })?)
            }
            Some(_) | None => None,
        };
        self.complete(self.command(group, Action::Read(query.clone())), deadline, None).await
    }

    pub(super) fn command(&self, group: &Group, action: Action) -> Command {
        // Epochs are derived from the writer's ID, and those of two groups must differ.
        let writer = xxh3_64_with_seed(group.as_bytes(), self.writer);
        Command::new(group.clone(), writer, action)
    }

    /// Appends the messages that the losing sides of a network split have published to `group`, if it is kept as
    /// records.
    pub(super) async fn merge(&self, group: &Group, deadline: Duration) -> Result<(), CacheError> {
        let command = self.command(group, Action::Read(Query::new(Query::END, 0)));
        let mut may_have_moved = false;
        let result = loop {
            let step = self.cache.merge_log(&command, self.config.retention(), deadline).await;
            may_have_moved |= !step.as_ref().is_err_and(|error| error.applied() == Applied::No);
            match step {
                Ok(true) | Err(_) => break step.map(drop),
                // A local primary without a backup answers at once, so this loop would otherwise never yield.
                Ok(false) => tokio::task::yield_now().await,
            }
        };
        if may_have_moved {
            self.announce_merge(group, deadline).await;
        }
        result
    }

    /// Tells the followers of `group` that a merge may have changed its log. They would otherwise get the moved messages
    /// only after the checker's next periodic comparison.
    pub(super) async fn announce_merge(&self, group: &Group, deadline: Duration) {
        let notice = || broadcast(&self.notice_group(group), &Notice::Check.encode());
        if !self.driver.is_stopped() && !self.driver.try_broadcast(notice(), false) {
            let limit = deadline.saturating_sub(self.driver.now());
            drop(tokio::time::timeout(limit, self.driver.broadcast(notice())).await);
        }
    }

    /// Runs a command, and repeats it after a transient error until the timeout. If the log must first be merged after
    /// a network split, runs that merge.
    pub(super) async fn call<T: FromRecords>(&self, group: &Group, action: Action) -> Result<T, CacheError> {
        self.complete(self.command(group, action), self.driver.now() + self.config.timeout, None).await
    }

    /// Like [`Shared::call`]. `first` is the result of an attempt that the caller has made.
    pub(super) async fn complete<T: FromRecords>(
        &self,
        mut command: Command,
        deadline: Duration,
        mut first: Option<LogResult<T>>,
    ) -> Result<T, CacheError> {
        // True once an attempt may have taken effect.
        let mut in_doubt = false;
        loop {
            let result = match first.take() {
                Some(result) => result,
                None => self.cache.call_log(&command, deadline).await,
            };
            let error = match result {
                Ok(Some(result)) => return Ok(result),
                Ok(None) => {
                    // The cache may have retried by itself, so an attempt before this answer may have taken effect.
                    in_doubt = true;
                    // Boxed, so that the future of every call need not have room for it.
                    match Box::pin(self.merge(&command.log, deadline)).await {
                        Ok(()) => continue,
                        Err(error) => error,
                    }
                }
                Err(error) => error,
            };
            in_doubt |= error.applied() != Applied::No || error == CacheError::Busy;
            if !error.is_retryable() || self.driver.now() + 2 * RETRY_DELAY > deadline {
                return Err(final_error(error, !command.is_read(), in_doubt));
            }
            if in_doubt {
                command.mark_repeated();
            }
            if let Action::Append(append) = &mut command.action
                && self.config.rules.breaks(Mutation::RetryAsNew)
            {
                append.number = self.next_number();
            }
            Box::pin(tokio::time::sleep(RETRY_DELAY)).await;
        }
    }
}

/// Returns the error for a call that has failed for good. `error` is that of its last attempt, but
/// [`CacheError::applied`] must be true of the whole call: a read changes nothing, and a write that is `in_doubt` may
/// have taken effect in an earlier attempt.
fn final_error(error: CacheError, is_write: bool, in_doubt: bool) -> CacheError {
    let may_be_applied = is_write && in_doubt;
    match error {
        CacheError::Interrupted if !is_write => CacheError::Stopped,
        CacheError::Stopped if may_be_applied => CacheError::Interrupted,
        error if (error.applied() != Applied::No) == may_be_applied => error,
        _ => CacheError::Timeout { applied: if is_write { Applied::Unknown } else { Applied::No } },
    }
}
