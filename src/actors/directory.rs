//! The state of a partition of actors, which its owner passes to the next. Never reorder the fields.
//!
//! It has no actor's state. It names the node on which each actor is stopping, and from which its state will come.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cache::Term;
use crate::types::Peer;

/// The most keys that [`Losses`] lists.
const MAX_EXCEPTIONS: usize = 1024;
/// The most ownerships that [`Drops`] lists.
const MAX_OWNERSHIPS: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Directory {
    pub(crate) leaving: Vec<(Term, Predecessor)>,
    pub(crate) losses: Losses,
    pub(crate) drops: Drops,
}

/// An actor that is stopping under an earlier owner. The next actor of its key must wait for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Predecessor {
    /// The node on which it runs, and from which its state will come.
    pub(crate) holder: Peer,
    /// The fencing token of the ownership under which it runs.
    pub(crate) token: u64,
    /// True if another actor of its key may have run meanwhile.
    pub(crate) is_partial: bool,
}

/// The keys whose next actor must be told of a loss. If they are too many to list, all keys are included.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Losses {
    /// True if every key is included, except the `exceptions`.
    by_default: bool,
    /// The stable hashes of the keys for which the opposite of `by_default` holds.
    exceptions: BTreeSet<u64>,
}

impl Losses {
    pub(crate) fn of_all_keys() -> Self {
        Self { by_default: true, exceptions: BTreeSet::new() }
    }

    pub(crate) fn includes(&self, key: &Term) -> bool {
        self.by_default != self.exceptions.contains(&key.stable_hash())
    }

    /// Sets whether the key's next actor is told of a loss. Beyond `MAX_EXCEPTIONS`, all keys are told, which is the
    /// safe error.
    pub(crate) fn set(&mut self, key: &Term, is_lost: bool) {
        if is_lost == self.by_default {
            self.exceptions.remove(&key.stable_hash());
        } else if self.exceptions.len() < MAX_EXCEPTIONS {
            self.exceptions.insert(key.stable_hash());
        } else {
            *self = Self::of_all_keys();
        }
    }
}

/// Counts the states that were lost on their way to a successor. A draining former owner asks for the count, to report
/// its losses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Drops {
    /// By the token of the ownership that has continued without them. Only the latest are kept.
    counts: BTreeMap<u64, u64>,
}

impl Drops {
    /// Returns the number of states dropped by the ownership with `token` and by later ones.
    pub(crate) fn since(&self, token: u64) -> u64 {
        self.counts.range(token..).fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// Counts one state that the ownership with `token` has dropped.
    pub(crate) fn add(&mut self, token: u64) {
        let count = self.counts.entry(token).or_default();
        *count = count.saturating_add(1);
        if self.counts.len() > MAX_OWNERSHIPS {
            self.counts.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::{check_postcard, peer};

    #[test]
    fn losses_err_only_towards_telling() {
        let mut losses = Losses::default();
        losses.set(&1.into(), true);
        assert!(losses.includes(&1.into()) && !losses.includes(&2.into()));
        for key in 2..2000 {
            losses.set(&key.into(), true);
        }
        assert!((1..2000).all(|key| losses.includes(&key.into())));
        losses.set(&1.into(), false);
        assert!(!losses.includes(&1.into()) && losses.exceptions.len() == 1);
    }

    #[test]
    fn golden_bytes() {
        let predecessor = Predecessor { holder: peer("a"), token: 9, is_partial: false };
        let losses = Losses { by_default: true, exceptions: [5].into() };
        let drops = Drops { counts: [(7, 2)].into() };
        let directory = Directory { leaving: vec![("k".into(), predecessor)], losses, drops };
        check_postcard("actors-directory", &[directory]);
    }
}
