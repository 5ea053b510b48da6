//! A primary's record of the keys that callers are loading, with their leases and fences (see `operation::load`).
//!
//! * A crashed holder's lease expires.
//! * The primary draws the fence when it creates a key's entry. It stores a loaded record only if the entry still
//!   exists, with that fence and in the same epoch. Every write that may concern the key removes the entry, whether or
//!   not the key has a record, and so does a merge.
//!
//! Entries are neither logged nor replicated. Losing one is always safe: the load's result is returned to its caller
//! but not stored. A fence outlasts its lease, so that a loader that blocks its thread can still store its result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cache::config::CacheConfig;
use crate::cache::operation::{
    Key, LeaseAction, LeaseRequest, LeaseStatus, LoadEnd, Outcome, ReadCommand, WriteCommand, WriteOp, scope,
};
use crate::cache::partition::PartitionId;
use crate::cache::pattern::{Pattern, RecordPattern};
use crate::cache::term::Record;
use crate::cache::version::Epoch;

/// How long a lease lasts without a renewal, and how long an entry reports the end of a load.
pub(crate) const LOAD_LEASE: Duration = Duration::from_secs(2);
/// How long an entry outlasts the last renewal of its lease.
const FENCE_LIFETIME: Duration = Duration::from_secs(600);
/// The most bytes of one shard's entries. Beyond it, the entries that would expire first are dropped.
const MAX_BYTES: usize = 4 << 20;
/// The estimated bytes of an entry in addition to its key.
const ENTRY_BYTES: usize = 384;

/// A partition and the hash of a key. A collision only delays a load, or keeps it from being stored.
type LoadId = (PartitionId, u64);

/// The right of one caller to load a key.
#[derive(Clone, Copy, Debug)]
struct Lease {
    holder: u64,
    until: Duration,
}

/// The entry of a key that is being loaded.
#[derive(Debug)]
struct Load {
    key: Key,
    epoch: Epoch,
    fence: u64,
    lease: Option<Lease>,
    failed_at: Option<Duration>,
    failures: u8,
    unstorable_at: Option<Duration>,
    expires: Duration,
}

impl Load {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.key.wire_len()
    }

    fn is_held_by(&self, holder: u64) -> bool {
        self.lease.is_some_and(|lease| lease.holder == holder)
    }

    /// Acquires, renews or releases the lease for `holder`. A release also records whether the load failed or its
    /// result could not be stored, for the callers that wait.
    fn handle(&mut self, holder: u64, action: LeaseAction, now: Duration) {
        let is_free = self.lease.is_none_or(|lease| lease.until <= now);
        match action {
            LeaseAction::Acquire if !is_free && !self.is_held_by(holder) => {}
            LeaseAction::Renew if !self.is_held_by(holder) => {}
            LeaseAction::Acquire | LeaseAction::Renew => {
                self.lease = Some(Lease { holder, until: now.saturating_add(LOAD_LEASE) });
                self.expires = now.saturating_add(FENCE_LIFETIME);
            }
            LeaseAction::Release(end) => {
                match end {
                    LoadEnd::Ordinary => {}
                    LoadEnd::Failed => {
                        self.failed_at = Some(now);
                        self.failures = self.failures.saturating_add(1);
                    }
                    LoadEnd::Unstorable => self.unstorable_at = Some(now),
                }
                if self.is_held_by(holder) {
                    let reported_since = self.failed_at.max(self.unstorable_at);
                    self.expires = reported_since.map_or(now, |since| since.saturating_add(LOAD_LEASE));
                    self.lease = None;
                }
            }
        }
    }

    /// Returns the answer to `holder`'s request for the lease: whether it has it, the fence, and how earlier loads
    /// ended.
    fn status(&self, holder: u64, now: Duration) -> LeaseStatus {
        LeaseStatus {
            granted: self.is_held_by(holder),
            fence: Some(self.fence),
            failures: self.failures,
            failed_ago: self.failed_at.map(|at| now.saturating_sub(at)),
            unstorable_ago: self.unstorable_at.map(|at| now.saturating_sub(at)),
        }
    }
}

/// The loads of one shard's partitions.
#[derive(Debug, Default)]
pub(super) struct Loads {
    entries: BTreeMap<LoadId, Load>,
    by_expiry: BTreeSet<(Duration, LoadId)>,
    bytes: usize,
    /// The last fence. It starts at a random number, so that no other node's fence is valid here.
    last_fence: u64,
}

impl Loads {
    pub(super) fn new(seed: u64) -> Self {
        Self { last_fence: seed, ..Self::default() }
    }

    /// Executes the lease request in `read`, if it has one and found no record, and puts the answer in `outcome`. The
    /// primary of `epoch` calls this after each read.
    pub(super) fn handle_read(
        &mut self,
        partition: PartitionId,
        epoch: &Epoch,
        read: &ReadCommand,
        outcome: &mut Outcome,
        now: Duration,
    ) {
        let ReadCommand::Lease(request) = read else { return };
        let LeaseRequest { ref key, holder, action } = **request;
        if matches!(outcome, Outcome::Records(records) if !records.is_empty()) {
            return;
        }
        let id = (partition, key.stable_hash());
        let mut load = match self.remove(id).filter(|load| load.epoch == *epoch && now < load.expires) {
            Some(load) => load,
            None if action == LeaseAction::Acquire => self.begin(key, epoch),
            None => return,
        };
        load.handle(holder, action, now);
        if action == LeaseAction::Acquire {
            *outcome = load.status(holder, now).to_outcome();
        }
        self.bytes += load.bytes();
        self.by_expiry.insert((load.expires, id));
        self.entries.insert(id, load);
        while let Some(&(_, id)) =
            self.by_expiry.first().filter(|(at, _)| *at <= now || self.bytes > MAX_BYTES)
        {
            self.remove(id);
        }
    }

    /// Creates the entry for `key`, with a new fence and no lease yet.
    fn begin(&mut self, key: &Key, epoch: &Epoch) -> Load {
        self.last_fence = self.last_fence.wrapping_add(1);
        Load {
            key: key.clone(),
            epoch: epoch.clone(),
            fence: self.last_fence,
            lease: None,
            failed_at: None,
            failures: 0,
            unstorable_at: None,
            expires: Duration::ZERO,
        }
    }

    fn remove(&mut self, id: LoadId) -> Option<Load> {
        let load = self.entries.remove(&id)?;
        self.by_expiry.remove(&(load.expires, id));
        self.bytes -= load.bytes();
        Some(load)
    }

    fn of(&self, partition: PartitionId) -> impl Iterator<Item = (&LoadId, &Load)> {
        self.entries.range((partition, 0)..=(partition, u64::MAX))
    }

    /// Removes the entries of a partition whose key satisfies `concerns`.
    pub(super) fn invalidate_if(&mut self, partition: PartitionId, concerns: impl Fn(&Key) -> bool) {
        let concerned = self.of(partition).filter(|(_, load)| concerns(&load.key));
        for id in concerned.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.remove(id);
        }
    }

    /// Removes the entries of the keys that `write` may concern.
    pub(super) fn invalidate(&mut self, partition: PartitionId, write: &WriteCommand, config: &CacheConfig) {
        if self.of(partition).next().is_none() {
            return;
        }
        let mut invalidate = |hash: u64| drop(self.remove((partition, hash)));
        match write {
            WriteCommand::Basic(WriteOp::Put(_)) | WriteCommand::Increment(_) => {
                let key_of = |record: &Record| Key::of(&scope::user_form(record.clone(), config), config);
                for key in write.added().iter().flat_map(key_of) {
                    invalidate(key.stable_hash());
                }
            }
            WriteCommand::Basic(WriteOp::DeleteKeys(keys)) if config.key_field == config.partition_field => {
                for key in keys {
                    invalidate(key.stable_hash());
                }
            }
            WriteCommand::Delete(keys) => {
                for key in keys.iter() {
                    invalidate(key.stable_hash());
                }
            }
            WriteCommand::CompareAndSet(swap) => invalidate(swap.key.stable_hash()),
            WriteCommand::Basic(WriteOp::DeleteMatch(pattern)) => {
                // The record is still being loaded, so only its key and partition fields can be matched.
                let field = |index: usize| pattern.fields().get(index).cloned().unwrap_or(Pattern::Any);
                let pattern =
                    RecordPattern::new([field(config.key_field), field(config.partition_field)]).ok();
                self.invalidate_if(partition, |Key { key, scope }| {
                    let identity = Record::new([key.clone(), scope.as_ref().unwrap_or(key).clone()]);
                    pattern.as_ref().is_none_or(|pattern| pattern.fits(&identity))
                });
            }
            WriteCommand::Basic(WriteOp::DeleteKeys(_) | WriteOp::DeleteAll) => {
                self.invalidate_if(partition, |_| true);
            }
            // A touch with a short time to live is a delete too.
            WriteCommand::Touch(touch) => invalidate(touch.key.stable_hash()),
            WriteCommand::LegacyLog(_) | WriteCommand::Log(_) | WriteCommand::Fill(_) => {}
        }
    }

    /// Returns `true` if the load of `key` that drew `fence` has not been invalidated, and began in `epoch`.
    pub(super) fn is_fence_valid(
        &self,
        partition: PartitionId,
        key: &Key,
        fence: Option<u64>,
        epoch: Option<&Epoch>,
    ) -> bool {
        let Some(load) = self.entries.get(&(partition, key.stable_hash())) else { return false };
        Some(load.fence) == fence && Some(&load.epoch) == epoch && load.key == *key
    }
}
