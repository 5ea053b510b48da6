//! Divides the memory of small groups among the senders that publish through one node. Sans-IO.
//!
//! A full history takes the largest groups' oldest messages first, and among the groups with a single message the largest
//! one. So senders could push out the messages of others only by filling very many small groups. Only the first
//! [`SMALL_GROUP_BYTES`] of each group therefore count, for the senders that write them.
//!
//! As for keys, a sender may hold as much of the budget as is free, so all greedy senders together stay within it.

use std::collections::HashMap;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::node::hashing::SeededState;
use crate::types::Group;

/// A group that has more than this loses its messages before the small ones do.
const SMALL_GROUP_BYTES: u64 = 32 << 10;
/// The part of a payload that counts. Eviction takes large single messages first, and limits their share by itself.
const SMALL_PAYLOAD_BYTES: usize = 4 << 10;
/// The memory of a record, apart from its payload and the group's name.
const RECORD_BYTES: usize = 256;
/// The records that a node's first message adds to a group: the head, the writer's record and its pinned copy.
const FIRST_RECORDS: usize = 3;
/// A sender always gets this much, so that a node with very many ordinary users evicts and does not refuse them.
const MIN_SHARE_BYTES: u64 = 1 << 20;
/// The counts start again at this many groups and senders, which take up to 22 MiB.
const MAX_ENTRIES: usize = 400_000;

/// Bytes, by the hash of a name.
type ByName = HashMap<u64, u64, SeededState>;

pub(super) struct GroupQuota {
    groups: ByName,
    senders: ByName,
    budget: u64,
    used_bytes: u64,
    period: Duration,
    period_end: Duration,
    seed: u64,
}

impl GroupQuota {
    /// The counts start again in each `period`.
    pub(super) fn new(max_memory: u64, period: Duration, seed: u64) -> Self {
        Self {
            groups: ByName::with_hasher(SeededState(seed)),
            senders: ByName::with_hasher(SeededState(seed)),
            budget: max_memory / 4,
            used_bytes: 0,
            period,
            period_end: Duration::ZERO,
            seed,
        }
    }

    /// Counts a message. Returns `false`, and counts nothing, if it is beyond the sender's share.
    pub(super) fn admit(&mut self, sender: &[u8], group: &Group, payload_len: usize, now: Duration) -> bool {
        if now >= self.period_end || self.groups.len() + self.senders.len() >= MAX_ENTRIES {
            self.groups = ByName::with_hasher(SeededState(self.seed));
            self.senders = ByName::with_hasher(SeededState(self.seed));
            self.used_bytes = 0;
            self.period_end = now.saturating_add(self.period);
        }
        let record_len = RECORD_BYTES + group.as_bytes().len();
        let group = xxh3_64_with_seed(group.as_bytes(), self.seed);
        let group_bytes = self.groups.get(&group).copied().unwrap_or(0);
        let first_len = if group_bytes == 0 { FIRST_RECORDS * record_len } else { 0 };
        let bytes = (first_len + record_len + payload_len.min(SMALL_PAYLOAD_BYTES)) as u64;
        let bytes = bytes.min(SMALL_GROUP_BYTES - group_bytes);
        if bytes == 0 {
            return true;
        }
        let sender = xxh3_64_with_seed(sender, self.seed);
        let sender_bytes = self.senders.get(&sender).unwrap_or(&0) + bytes;
        if sender_bytes > MIN_SHARE_BYTES.max(self.budget.saturating_sub(self.used_bytes)) {
            return false;
        }
        self.groups.insert(group, group_bytes + bytes);
        self.senders.insert(sender, sender_bytes);
        self.used_bytes += bytes;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(60);

    /// Writes ten large messages to each of 2,000 groups. Returns the number of groups that took all ten.
    fn filled_groups(quota: &mut GroupQuota, sender: &str, prefix: &str, now: Duration) -> usize {
        let groups = (0..2000).map(|number| Group::from(format!("{prefix}:{number}")));
        groups.filter(|group| (0..10).all(|_| quota.admit(sender.as_bytes(), group, 65_000, now))).count()
    }

    #[test]
    fn a_sender_keeps_its_groups_and_gets_others_in_the_next_period() {
        let mut quota = GroupQuota::new(256 << 20, PERIOD, 1);
        assert_eq!(filled_groups(&mut quota, "ada", "a", Duration::ZERO), 1024);
        assert_eq!(filled_groups(&mut quota, "ada", "a", Duration::ZERO), 1024);
        assert_eq!(filled_groups(&mut quota, "ada", "b", Duration::ZERO), 0);
        assert_eq!(filled_groups(&mut quota, "ada", "b", PERIOD), 1024);
    }

    #[test]
    fn greedy_senders_share_one_budget_and_leave_each_other_sender_a_least_share() {
        let mut quota = GroupQuota::new(256 << 20, PERIOD, 1);
        let senders = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let filled = senders.map(|sender| filled_groups(&mut quota, sender, sender, Duration::ZERO));
        assert_eq!(filled, [1024, 512, 256, 128, 64, 32, 32, 32]);
    }
}
