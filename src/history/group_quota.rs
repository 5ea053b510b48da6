//! Counts the groups that each sender writes to through one node. Sans-IO.
//!
//! A full history takes the largest groups' oldest messages first, and among the groups with a single message the largest
//! one. So a sender could push out the messages of others only by filling very many small groups.

use std::collections::HashMap;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::node::hashing::SeededState;
use crate::types::Group;

/// A sender gets one group for this much of `max_memory`, so it can fill half of that only with messages above 16 KiB.
const MEMORY_PER_GROUP: u64 = 32 << 10;
/// The groups that a sender writes to more than once: as many as a client can be in by default.
const MAX_REPEATED_GROUPS: u64 = 1024;
/// The counts start again at this many pairs of a sender and a group, which take up to 22 MiB.
const MAX_PAIRS: usize = 400_000;

#[derive(Default)]
struct Counts {
    groups: u64,
    repeated: u64,
}

pub(super) struct GroupQuota {
    /// By the hash of a sender and a group: true once the sender has written there twice.
    is_repeated: HashMap<u64, bool, SeededState>,
    /// By the hash of a sender.
    counts: HashMap<u64, Counts, SeededState>,
    max_groups: u64,
    period: Duration,
    period_end: Duration,
    seed: u64,
}

impl GroupQuota {
    /// The counts start again in each `period`.
    pub(super) fn new(max_memory: u64, period: Duration, seed: u64) -> Self {
        Self {
            is_repeated: HashMap::with_hasher(SeededState(seed)),
            counts: HashMap::with_hasher(SeededState(seed)),
            max_groups: MAX_REPEATED_GROUPS.max(max_memory / MEMORY_PER_GROUP),
            period,
            period_end: Duration::ZERO,
            seed,
        }
    }

    /// Counts a message. Returns `false`, and counts nothing, if it is beyond the sender's quota.
    pub(super) fn admit(&mut self, sender: &[u8], group: &Group, now: Duration) -> bool {
        if now >= self.period_end || self.is_repeated.len() >= MAX_PAIRS {
            self.is_repeated = HashMap::with_hasher(SeededState(self.seed));
            self.counts = HashMap::with_hasher(SeededState(self.seed));
            self.period_end = now.saturating_add(self.period);
        }
        let sender = xxh3_64_with_seed(sender, self.seed);
        let pair = xxh3_64_with_seed(group.as_bytes(), sender);
        let is_repeated = match self.is_repeated.get(&pair) {
            Some(true) => return true,
            Some(false) => true,
            None => false,
        };
        let counts = self.counts.entry(sender).or_default();
        let (count, max) = if is_repeated {
            (&mut counts.repeated, MAX_REPEATED_GROUPS)
        } else {
            (&mut counts.groups, self.max_groups)
        };
        if *count == max {
            return false;
        }
        *count += 1;
        self.is_repeated.insert(pair, is_repeated);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sender_keeps_its_groups_and_gets_others_in_the_next_period() {
        let period = Duration::from_secs(60);
        let mut quota = GroupQuota::new(256 << 20, period, 1);
        let mut admitted = |sender: &str, now| {
            (0..9000)
                .filter(|number: &u32| quota.admit(sender.as_bytes(), &number.to_string().into(), now))
                .count()
        };
        assert_eq!([(); 3].map(|()| admitted("ada", Duration::ZERO)), [8192, 1024, 1024]);
        assert_eq!(admitted("bob", Duration::ZERO), 8192);
        assert_eq!(admitted("ada", period), 8192);
    }
}
