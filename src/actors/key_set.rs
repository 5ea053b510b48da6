//! A set of keys with a bounded size. It is part of the directory, so never reorder the fields.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::cache::Term;

/// The most keys that [`KeySet`] lists.
const MAX_EXCEPTIONS: usize = 1024;

/// Some keys of a partition. If they are too many to list, all keys are included.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeySet {
    /// True if every key is included, except the `exceptions`.
    pub(super) by_default: bool,
    /// The stable hashes of the keys for which the opposite of `by_default` holds.
    pub(super) exceptions: BTreeSet<u64>,
}

impl KeySet {
    pub(crate) fn of_all_keys() -> Self {
        Self { by_default: true, exceptions: BTreeSet::new() }
    }

    pub(crate) fn includes(&self, key: &Term) -> bool {
        self.by_default != self.exceptions.contains(&key.stable_hash())
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds or removes a key. Beyond `MAX_EXCEPTIONS`, all keys are included, which is the safe error.
    pub(crate) fn set(&mut self, key: &Term, is_included: bool) {
        if is_included == self.by_default {
            self.exceptions.remove(&key.stable_hash());
        } else if self.exceptions.len() < MAX_EXCEPTIONS {
            self.exceptions.insert(key.stable_hash());
        } else {
            *self = Self::of_all_keys();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_err_only_towards_telling() {
        let mut losses = KeySet::default();
        losses.set(&1.into(), true);
        assert!(losses.includes(&1.into()) && !losses.includes(&2.into()));
        for key in 2..2000 {
            losses.set(&key.into(), true);
        }
        assert!((1..2000).all(|key| losses.includes(&key.into())));
        losses.set(&1.into(), false);
        assert!(!losses.includes(&1.into()) && losses.exceptions.len() == 1);
    }
}
