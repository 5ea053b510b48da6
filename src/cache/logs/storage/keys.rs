//! The idempotency keys of a partition.
//!
//! One tree by ID serves the lookups and a snapshot's cursor. A second one by deadline would double the memory, so a
//! *sweep* visits all keys in bounded steps and drops the expired ones. A lookup ignores the other expired keys.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::{MessageId, Time};
use crate::cache::logs::Mark;

/// The memory of a key, with its part of a tree whose nodes are two thirds full.
const KEY_BYTES: usize = 52;

/// Methods are getters and commands.
#[derive(Clone, Debug, Default)]
pub(crate) struct Keys {
    /// The mark of each key's message, and the key's deadline.
    all: BTreeMap<MessageId, (Mark, Time)>,
    /// The last key that the current sweep has visited.
    swept: Option<MessageId>,
}

// Getters.
impl Keys {
    pub(crate) fn get(&self, id: MessageId, now: Time) -> Option<Mark> {
        let (mark, deadline) = self.all.get(&id)?;
        (now < *deadline).then_some(*mark)
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.all.len() * KEY_BYTES
    }
}

// Commands.
impl Keys {
    pub(super) fn insert(&mut self, id: MessageId, mark: Mark, deadline: Time) {
        self.all.insert(id, (mark, deadline));
    }

    /// Visits the next `count` keys, and drops those that have expired. Returns `true` if that ends the sweep.
    pub(super) fn sweep(&mut self, count: usize, now: Time) -> bool {
        let start = self.swept.take().map_or(Bound::Unbounded, Bound::Excluded);
        let mut expired = Vec::new();
        for (index, (id, (_, deadline))) in self.all.range((start, Bound::Unbounded)).take(count).enumerate()
        {
            if *deadline <= now {
                expired.push(*id);
            }
            if index + 1 == count {
                self.swept = Some(*id);
            }
        }
        for id in expired {
            self.all.remove(&id);
        }
        self.swept.is_none()
    }
}
