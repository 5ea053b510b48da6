//! Counts the groups that each sender writes to more than once through one node. Sans-IO.
//!
//! A full history cuts its largest groups to a common size, and limits the groups with a single message as a class. So
//! a sender could shrink all other groups only with a few messages in each of very many groups.

use std::collections::HashMap;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::node::hashing::SeededState;
use crate::types::Group;

/// As many as a client can be in by default.
const MAX_GROUPS: u32 = 1024;
/// The counts start again at this many pairs of a sender and a group, which take about 9 MiB.
const MAX_PAIRS: usize = 400_000;

pub(super) struct GroupQuota {
    /// By the hash of a sender and a group: true once the sender has written there twice.
    is_repeated: HashMap<u64, bool, SeededState>,
    /// By the hash of a sender: the number of its pairs that are true.
    counts: HashMap<u64, u32, SeededState>,
    period: Duration,
    period_end: Duration,
    seed: u64,
}

impl GroupQuota {
    /// The counts start again in each `period`.
    pub(super) fn new(period: Duration, seed: u64) -> Self {
        Self {
            is_repeated: HashMap::with_hasher(SeededState(seed)),
            counts: HashMap::with_hasher(SeededState(seed)),
            period,
            period_end: Duration::ZERO,
            seed,
        }
    }

    /// Counts a message. Returns `false` if it would be the sender's second in a group beyond its quota.
    pub(super) fn admit(&mut self, sender: &[u8], group: &Group, now: Duration) -> bool {
        if now >= self.period_end || self.is_repeated.len() >= MAX_PAIRS {
            *self = Self { period_end: now.saturating_add(self.period), ..Self::new(self.period, self.seed) };
        }
        let sender = xxh3_64_with_seed(sender, self.seed);
        let pair = xxh3_64_with_seed(group.as_bytes(), sender);
        let Some(is_repeated) = self.is_repeated.get_mut(&pair) else {
            self.is_repeated.insert(pair, false);
            return true;
        };
        if !*is_repeated {
            let count = self.counts.entry(sender).or_default();
            if *count == MAX_GROUPS {
                return false;
            }
            *count += 1;
            *is_repeated = true;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sender_keeps_its_groups_and_gets_others_in_the_next_period() {
        let period = Duration::from_secs(60);
        let mut quota = GroupQuota::new(period, 1);
        let mut admitted = |sender: &str, now| {
            (0..2000)
                .filter(|number: &u32| quota.admit(sender.as_bytes(), &number.to_string().into(), now))
                .count()
        };
        assert_eq!([(); 3].map(|()| admitted("ada", Duration::ZERO)), [2000, 1024, 1024]);
        assert_eq!(admitted("bob", Duration::ZERO), 2000);
        assert_eq!(admitted("ada", period), 2000);
    }
}
