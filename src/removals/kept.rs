//! The removals that some nodes have not confirmed, until those nodes return. Sans-IO.
//!
//! The clocks of two nodes are unrelated, so a removal travels with its age. Its receiver takes the time in transit for
//! none, and so errs towards removing a member that has joined a moment later.
//!
//! # Invariants
//! * All removals together fit in the budget, and so in one frame.
//! * No node stops being owed a removal unless it has confirmed it. When a removal is dropped, its nodes are owed a
//!   [`Change::Forgotten`] instead.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{Group, NodeId, VecSet};

/// How long a removal is kept, and for how long after a node has vanished.
pub(super) const KEEP_FOR: Duration = Duration::from_secs(3600);
const MAX_BYTES: usize = 1 << 20;
/// The memory of a removal and of a name, apart from their text.
const REMOVAL_BYTES: usize = 160;
const NAME_BYTES: usize = 32;

/// What the nodes that have missed a removal must do. Never reorder the variants or their fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Apply the encoded [`Action`](super::action::Action) to the members of `selected`.
    Apply { selected: Group, action: Bytes },
    /// Act as if presumed dead, because removals have been dropped.
    Forgotten,
    /// Nothing: this is no removal. It names a node that has [vanished](super::vanished), and is never kept as such.
    Vanished,
}

/// A removal as it travels. Never reorder the fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Missed {
    /// A random number.
    pub(crate) id: u64,
    pub(crate) age: Duration,
    pub(crate) change: Change,
    /// The nodes that have not confirmed it.
    pub(crate) owed: VecSet<NodeId>,
}

impl Missed {
    pub(crate) fn encode(all: &[Self]) -> Bytes {
        postcard::to_allocvec(all).unwrap_or_default().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Vec<Self>> {
        postcard::from_bytes(bytes).ok()
    }

    fn bytes(&self) -> usize {
        let names: usize = self.owed.iter().map(|node| NAME_BYTES + node.as_str().len()).sum();
        let change = match &self.change {
            Change::Apply { selected, action } => selected.as_bytes().len() + action.len(),
            Change::Forgotten | Change::Vanished => 0,
        };
        REMOVAL_BYTES + names + change
    }
}

#[derive(Debug)]
struct Entry {
    missed: Missed,
    /// The time at which it had its `age`.
    as_of: Duration,
}

impl Entry {
    fn age(&self, now: Duration) -> Duration {
        self.missed.age.saturating_add(now.saturating_sub(self.as_of))
    }

    fn at(&self, now: Duration) -> Missed {
        Missed { age: self.age(now), ..self.missed.clone() }
    }
}

/// Methods are getters and inputs.
#[derive(Debug)]
pub(super) struct Kept {
    /// The budget of `entries`. `forgotten` has as much.
    max_bytes: usize,
    /// In the order of their arrival.
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Stands for all dropped removals, with the ID and the age of the latest.
    forgotten: Option<Entry>,
}

impl Kept {
    pub(super) fn new(max_frame: usize) -> Self {
        Self { max_bytes: MAX_BYTES.min(max_frame / 4), entries: VecDeque::new(), bytes: 0, forgotten: None }
    }

    pub(super) fn all(&self, now: Duration) -> Vec<Missed> {
        self.forgotten.iter().chain(&self.entries).map(|entry| entry.at(now)).collect()
    }

    pub(super) fn owed_nodes(&self) -> VecSet<NodeId> {
        self.forgotten.iter().chain(&self.entries).flat_map(|entry| &entry.missed.owed).cloned().collect()
    }

    /// Returns the removals that `node` has missed, without the other nodes' names.
    pub(super) fn owed_to(&self, node: &NodeId, now: Duration) -> Vec<Missed> {
        let owed =
            self.forgotten.iter().chain(&self.entries).filter(|entry| entry.missed.owed.contains(node));
        owed.map(|entry| Missed { owed: VecSet::from([node.clone()]), ..entry.at(now) }).collect()
    }

    /// Keeps removals. One that is kept already gains the nodes of its new copy.
    pub(super) fn insert(&mut self, all: Vec<Missed>, now: Duration) {
        for missed in
            all.into_iter().filter(|missed| !missed.owed.is_empty() && missed.change != Change::Vanished)
        {
            if missed.change == Change::Forgotten {
                self.forget(Entry { missed, as_of: now }, now);
            } else if let Some(known) = self.entries.iter_mut().rfind(|known| known.missed.id == missed.id) {
                self.bytes -= known.missed.bytes();
                known.missed.owed.extend(missed.owed);
                self.bytes += known.missed.bytes();
            } else {
                self.bytes += missed.bytes();
                self.entries.push_back(Entry { missed, as_of: now });
            }
            self.drop_oldest(now);
        }
    }

    /// Handles the confirmation of `node` that it has applied the removals with these IDs.
    pub(super) fn handle_confirmed(&mut self, node: &NodeId, ids: &VecSet<u64>) {
        for entry in self.forgotten.iter_mut().chain(&mut self.entries) {
            if ids.contains(&entry.missed.id) {
                entry.missed.owed.remove(node);
            }
        }
        self.forgotten.take_if(|entry| entry.missed.owed.is_empty());
        self.entries.retain(|entry| !entry.missed.owed.is_empty());
        self.entries.shrink_to_fit();
        self.bytes = self.entries.iter().map(|entry| entry.missed.bytes()).sum();
    }

    /// Drops the removals that are too old, or exceed the budget.
    pub(super) fn drop_oldest(&mut self, now: Duration) {
        while let Some(oldest) = self.entries.front()
            && (self.bytes > self.max_bytes || oldest.age(now) >= KEEP_FOR)
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= oldest.missed.bytes();
            self.forget(oldest, now);
        }
        if self.entries.is_empty() {
            self.entries = VecDeque::new();
        }
    }

    fn forget(&mut self, dropped: Entry, now: Duration) {
        let mut missed = Missed { change: Change::Forgotten, ..dropped.at(now) };
        if let Some(earlier) = self.forgotten.take() {
            missed.age = missed.age.min(earlier.age(now));
            // Only the names of long-dead nodes can add up to the budget, and those nodes are told by `LeftOut`.
            if missed.bytes() + earlier.missed.bytes() <= self.max_bytes {
                missed.owed.extend(earlier.missed.owed);
            }
        }
        self.forgotten =
            Some(Entry { missed, as_of: now }).filter(|entry| entry.missed.bytes() <= self.max_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn node(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    fn missed(id: u64, owed: &[&str]) -> Missed {
        let change = Change::Apply { selected: "user:7".into(), action: Bytes::from_static(&[1]) };
        Missed { id, age: SECOND, change, owed: owed.iter().map(|name| node(name)).collect() }
    }

    #[test]
    fn a_removal_ages_and_is_kept_until_all_its_nodes_have_confirmed_it() {
        let mut kept = Kept::new(usize::MAX);
        kept.insert(vec![missed(1, &["c"]), missed(1, &["d"]), missed(2, &[])], 10 * SECOND);
        assert_eq!(kept.owed_to(&node("c"), 14 * SECOND), [Missed { age: 5 * SECOND, ..missed(1, &["c"]) }]);
        kept.handle_confirmed(&node("c"), &VecSet::from([1]));
        assert_eq!(kept.all(10 * SECOND), [missed(1, &["d"])]);
        kept.handle_confirmed(&node("d"), &VecSet::from([1]));
        assert_eq!((kept.all(10 * SECOND), kept.bytes), (vec![], 0));
    }

    #[test]
    fn the_nodes_of_a_dropped_removal_are_told() {
        let max_frame = 30_000;
        let mut kept = Kept::new(max_frame);
        kept.insert(vec![missed(0, &["d"])], SECOND);
        kept.insert((1..1000).map(|id| missed(id, &["c"])).collect(), SECOND);
        assert!(Missed::encode(&kept.all(SECOND)).len() < max_frame);
        assert_eq!(kept.owed_to(&node("c"), SECOND).last(), Some(&missed(999, &["c"])));
        kept.drop_oldest(KEEP_FOR);
        let forgotten = Missed { age: KEEP_FOR, change: Change::Forgotten, ..missed(999, &["c", "d"]) };
        assert_eq!((kept.all(KEEP_FOR), kept.bytes), (vec![forgotten], 0));
    }
}
