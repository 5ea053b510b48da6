//! The [keys](Key) of a partition.
//!
//! One tree by ID serves the lookups and a snapshot's cursor. A second one by deadline would double the memory, so a
//! *sweep* visits all keys in bounded steps and drops the expired ones. A lookup ignores the other expired keys.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::cache::logs::operation::Key;
use crate::cache::logs::{Mark, MessageId, Time};

/// The memory of a key, with its part of a tree whose nodes are two thirds full.
const KEY_BYTES: usize = 52;

/// Methods are getters and commands.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    /// The mark of each key's message, and the key's deadline.
    all: BTreeMap<MessageId, (Mark, Time)>,
    /// The last key that the current sweep has visited.
    swept: Option<MessageId>,
}

// Getters.
impl Keys {
    pub(in crate::cache::logs) fn get(&self, id: MessageId, now: Time) -> Option<Key> {
        let &(mark, deadline) = self.all.get(&id)?;
        (now < deadline).then_some(Key { id, mark, deadline })
    }

    /// Returns the keys after `id`, or all for `None`. Some may have expired.
    pub(super) fn after(&self, id: Option<MessageId>) -> impl Iterator<Item = Key> {
        let later = self.all.range((id.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        later.map(|(&id, &(mark, deadline))| Key { id, mark, deadline })
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.all.len() * KEY_BYTES
    }
}

// Commands.
impl Keys {
    pub(super) fn insert(&mut self, key: Key) {
        self.all.insert(key.id, (key.mark, key.deadline));
    }

    /// Visits the next `count` keys, and drops those that have expired. Returns `true` if that ends the sweep.
    pub(super) fn sweep(&mut self, count: usize, now: Time) -> bool {
        let mut expired = Vec::new();
        let mut swept = None;
        for (index, key) in self.after(self.swept).take(count).enumerate() {
            if key.deadline <= now {
                expired.push(key.id);
            }
            if index + 1 == count {
                swept = Some(key.id);
            }
        }
        self.swept = swept;
        for id in expired {
            self.all.remove(&id);
        }
        self.swept.is_none()
    }
}
