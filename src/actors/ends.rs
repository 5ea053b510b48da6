//! The keys whose actors have ended in one line of owners, and which a state from another line must not revive.
//!
//! A substitute began without a state, so only a later end counts against it. Its own end does not count against the
//! key's earlier state. Times are readings of the clock that tokens come from. Never reorder the fields.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::key_set::KeySet;
use crate::cache::Term;

/// The most keys whose ends are listed with their times.
const MAX_TIMES: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedKeys {
    /// The keys whose actors, other than substitutes, may have ended.
    keys: KeySet,
    /// The stable hashes of the keys that have not ended since their states went missing in a move. They override
    /// `keys`, and have no limit, because each stands for an actor that the partition had.
    expected: BTreeSet<u64>,
    /// True once another line may have run. It stays true, because a later owner may never have met that line's nodes.
    has_seen_fault: bool,
    /// By stable hash, the time of a key's last end since then. Earlier ends would take memory in every cluster.
    times: BTreeMap<u64, u64>,
    /// The latest possible time of such an end for the keys that `times` lacks, or zero if they had none.
    horizon: u64,
}

// Getters.
impl EndedKeys {
    /// Any key may have ended, at any time.
    pub(super) fn unknown() -> Self {
        Self { keys: KeySet::of_all_keys(), has_seen_fault: true, horizon: u64::MAX, ..Self::default() }
    }

    /// Returns `true` if the key may have ended after `time` and after this line's first fault.
    pub(super) fn has_end_after(&self, key: &Term, time: u64) -> bool {
        *self.times.get(&key.stable_hash()).unwrap_or(&self.horizon) > time
    }

    /// Returns `true` if a state from another line could revive the key.
    pub(super) fn rule_out(&self, key: &Term, substitute_since: Option<u64>) -> bool {
        match substitute_since {
            Some(since) => self.has_end_after(key, since),
            None => self.keys.includes(key) && !self.expected.contains(&key.stable_hash()),
        }
    }
}

// Inputs.
impl EndedKeys {
    /// Handles the start of the ownership with `token`, which follows all ends so far.
    pub(super) fn handle_ownership(&mut self, token: u64) {
        self.horizon = self.horizon.min(token);
    }

    pub(super) fn handle_fault(&mut self) {
        self.has_seen_fault = true;
    }

    /// Rules out the key's earlier states. Unless `is_listed`, it takes no memory, and counts for all keys.
    pub(super) fn bar_states(&mut self, key: &Term, is_listed: bool) {
        self.expected.remove(&key.stable_hash());
        if is_listed {
            self.keys.set(key, true);
        } else {
            self.keys = KeySet::of_all_keys();
        }
    }

    /// Rules out the key's substitutes from before `time`. Beyond `MAX_TIMES`, the oldest end counts for all keys.
    /// Does nothing before this line's first fault.
    pub(super) fn bar_substitutes(&mut self, key: &Term, time: u64) {
        if !self.has_seen_fault {
            return;
        }
        self.times.insert(key.stable_hash(), time);
        if self.times.len() > MAX_TIMES
            && let Some((&hash, &oldest)) = self.times.iter().min_by_key(|(_, time)| **time)
        {
            self.times.remove(&hash);
            self.horizon = self.horizon.max(oldest);
        }
    }

    /// Lets the key continue with a state that has gone missing in a move, should that still come.
    pub(super) fn expect(&mut self, key: &Term, substitute_since: Option<u64>) {
        match substitute_since {
            Some(since) if self.has_end_after(key, since) => self.bar_substitutes(key, since),
            Some(_) => {}
            None => self.expected.extend([key.stable_hash()]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::golden::check_postcard;

    #[test]
    fn an_evicted_end_counts_for_all_keys_but_keeps_its_time() {
        let mut ends = EndedKeys::default();
        ends.handle_fault();
        for key in 1..=2000 {
            ends.bar_substitutes(&key.into(), key as u64);
        }
        assert_eq!(ends.times.len(), MAX_TIMES);
        assert!((1..=2000).all(|key| ends.rule_out(&key.into(), Some(key as u64 - 1))));
        assert!(!ends.rule_out(&0.into(), Some(2000 - MAX_TIMES as u64)));
    }

    #[test]
    fn a_state_is_expected_until_its_own_key_ends() {
        let key = Term::from(1);
        let mut ends = EndedKeys::unknown();
        ends.expect(&key, None);
        ends.bar_states(&2.into(), false);
        assert!(!ends.rule_out(&key, None));
        ends.bar_states(&key, true);
        assert!(ends.rule_out(&key, None));
    }

    #[test]
    fn golden_bytes() {
        let ends = EndedKeys {
            keys: KeySet::of_all_keys(),
            expected: [5].into(),
            has_seen_fault: true,
            times: [(6, 8)].into(),
            horizon: 7,
        };
        check_postcard("actors-ends", &[ends]);
    }
}
