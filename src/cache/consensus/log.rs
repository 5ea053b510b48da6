//! The Raft library's [`Storage`], in memory: the group's log and the state that results from applying it.
//!
//! A restart loses both the log and the vote. That is safe because the node returns with a new Raft ID and
//! the old one is never reused, so no member votes twice in a term. Entries are consecutive, and only applied
//! entries are compacted.

use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

use super::message::StateCodec;
use super::state::State;

/// The number of applied entries retained for lagging members. A member further behind gets a snapshot.
const RETAINED_ENTRIES: u64 = 512;

/// The index and the term of a log entry.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EntryId {
    pub(super) index: u64,
    pub(super) term: u64,
}

#[derive(Debug, Default)]
pub(super) struct Log {
    hard: HardState,
    conf: ConfState,
    /// The entry before the first retained one.
    compacted: EntryId,
    entries: VecDeque<Entry>,
    /// The last entry applied to `state`.
    pub(super) applied: EntryId,
    pub(super) state: State,
}

impl Log {
    /// Creates the log of a new group whose only voter is `id`.
    pub(super) fn bootstrap(id: u64, state: State, index: u64) -> Self {
        // This entry stands for the initial state and is already compacted, so a new member receives it as a
        // snapshot.
        let initial = EntryId { index, term: 1 };
        let mut log = Self { compacted: initial, applied: initial, state, ..Self::default() };
        log.hard.term = 1;
        log.hard.commit = index;
        log.conf.set_voters(vec![id]);
        log
    }

    pub(super) fn conf(&self) -> &ConfState {
        &self.conf
    }

    pub(super) fn set_conf(&mut self, conf: ConfState) {
        self.conf = conf;
    }

    pub(super) fn set_hard(&mut self, hard: HardState) {
        self.hard = hard;
    }

    pub(super) fn set_commit(&mut self, commit: u64) {
        self.hard.commit = commit;
    }

    fn last(&self) -> u64 {
        self.compacted.index + self.entries.len() as u64
    }

    pub(super) fn append(&mut self, entries: &[Entry]) {
        for entry in entries {
            // An entry replaces any existing entry at its index, and all later ones.
            let keep = entry.index.saturating_sub(self.compacted.index + 1);
            self.entries.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
            self.entries.push_back(entry.clone());
        }
    }

    /// Replaces the log and the state with a snapshot.
    pub(super) fn restore(&mut self, snapshot: &Snapshot, state: State) {
        let meta = snapshot.get_metadata();
        self.compacted = EntryId { index: meta.index, term: meta.term };
        self.applied = self.compacted;
        self.entries.clear();
        self.conf = meta.get_conf_state().clone();
        self.hard.commit = self.hard.commit.max(meta.index);
        self.hard.term = self.hard.term.max(meta.term);
        self.state = state;
    }

    pub(super) fn compact(&mut self) {
        while self.applied.index.saturating_sub(self.compacted.index) > RETAINED_ENTRIES {
            let Some(entry) = self.entries.pop_front() else { break };
            self.compacted = EntryId { index: entry.index, term: entry.term };
        }
    }

    /// Returns the entries that are not applied yet. Any of them may be committed without this node's knowledge.
    pub(super) fn unapplied(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.index > self.applied.index)
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }
}

fn to_usize(index: u64) -> usize {
    usize::try_from(index).unwrap_or(usize::MAX)
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(self.hard.clone(), self.conf.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low <= self.compacted.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let first = to_usize(low - self.compacted.index - 1);
        let count = to_usize(high.saturating_sub(low));
        let mut entries: Vec<_> = self.entries.iter().skip(first).take(count).cloned().collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.compacted.index {
            return Ok(self.compacted.term);
        }
        if index < self.compacted.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        let entry = self.entries.get(to_usize(index - self.compacted.index - 1));
        entry.map(|entry| entry.term).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.compacted.index + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    /// Builds the snapshot on demand from the current state. A cached one might predate the recipient's
    /// addition to the group, and the library refuses a snapshot that does not list the recipient.
    fn snapshot(&self, request_index: u64, _: u64) -> Result<Snapshot> {
        if self.applied.index < request_index || self.applied.index == 0 {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        meta.index = self.applied.index;
        meta.term = self.applied.term;
        meta.set_conf_state(self.conf.clone());
        snapshot.set_data(StateCodec::encode(&self.state).into());
        Ok(snapshot)
    }
}
