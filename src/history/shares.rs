//! Limits what one client can make a history store through this node. Sans-IO.
//!
//! A full history evicts from its largest groups first, so a sender could push out the messages of others only by
//! filling very many groups of an ordinary size. Only the first part of each group therefore counts, for the senders
//! that write it. Idempotency keys are never evicted, so each of them counts.

use std::collections::HashMap;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{HistoryConfig, HistoryError};
use crate::node::hashing::SeededState;
use crate::types::Group;

/// A sender's shares are `max_memory` divided by these.
const MESSAGES_DIVISOR: u64 = 64;
const KEYS_DIVISOR: u64 = 128;
/// The memory of a message beside its bytes, of a log beside its name, and of a key.
const MESSAGE_BYTES: usize = 20;
const LOG_BYTES: usize = 400;
const KEY_BYTES: u64 = 55;
/// Counts start again once they have this many names, which take 4.3 MiB.
const MAX_NAMES: usize = 200_000;

/// Bytes by the hash of a name, in the current period.
struct Counts {
    bytes: HashMap<u64, u64, SeededState>,
    period: Duration,
    period_end: Duration,
}

impl Counts {
    fn new(period: Duration, seed: u64) -> Self {
        Self { bytes: HashMap::with_hasher(SeededState(seed)), period, period_end: Duration::ZERO }
    }

    /// Returns the count of `name`, after starting the next period if that is due.
    fn current(&mut self, name: u64, now: Duration) -> u64 {
        if now >= self.period_end || self.bytes.len() >= MAX_NAMES {
            self.bytes.clear();
            self.bytes.shrink_to_fit();
            self.period_end = now.saturating_add(self.period);
        }
        self.bytes.get(&name).copied().unwrap_or(0)
    }

    fn add(&mut self, name: u64, bytes: u64) {
        if bytes > 0 {
            *self.bytes.entry(name).or_default() += bytes;
        }
    }
}

pub(super) struct Shares {
    /// The counted bytes of messages, by group and by sender.
    groups: Counts,
    messages: Counts,
    /// By sender.
    keys: Counts,
    max_memory: u64,
    seed: u64,
}

impl Shares {
    pub(super) fn new(config: &HistoryConfig, seed: u64) -> Self {
        Self {
            groups: Counts::new(config.max_age, seed),
            messages: Counts::new(config.max_age, seed),
            keys: Counts::new(config.idempotency_window, seed),
            max_memory: config.max_memory,
            seed,
        }
    }

    /// Counts a message of `len` bytes. Fails, and counts nothing, if it exceeds one of the sender's shares.
    pub(super) fn count(
        &mut self,
        sender: &[u8],
        group: &Group,
        len: usize,
        has_key: bool,
        now: Duration,
    ) -> Result<(), HistoryError> {
        let name = group.as_bytes();
        let sender = xxh3_64_with_seed(sender, self.seed);
        let group = xxh3_64_with_seed(name, self.seed);
        let share = self.max_memory / MESSAGES_DIVISOR;
        let group_bytes = self.groups.current(group, now);
        let log_bytes = if group_bytes == 0 { LOG_BYTES + name.len() } else { 0 };
        // More than half of a share, so that a sender can make only one group free. A fast flood keeps a free group so
        // young that it can grow to `max_bytes` before it is evicted.
        let counted_part = share / 3 * 2;
        let bytes = ((log_bytes + MESSAGE_BYTES + len) as u64).min(counted_part - group_bytes);
        if self.messages.current(sender, now) + bytes > share {
            return Err(HistoryError::TooManyGroups);
        }
        if has_key {
            if self.keys.current(sender, now) + KEY_BYTES > self.max_memory / KEYS_DIVISOR {
                return Err(HistoryError::TooManyKeys);
            }
            self.keys.add(sender, KEY_BYTES);
        }
        self.groups.add(group, bytes);
        self.messages.add(sender, bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Writes `count` messages of `len` bytes to each of 20,000 groups. Returns the number of groups that took all.
    fn fill(
        shares: &mut Shares,
        sender: &str,
        prefix: char,
        count: usize,
        len: usize,
        now: Duration,
    ) -> usize {
        let groups = (0..20_000).map(|number| Group::from(format!("{prefix}{number:05}")));
        let mut write = |group: &Group| shares.count(sender.as_bytes(), group, len, false, now).is_ok();
        groups.filter(|group| (0..count).all(|_| write(group))).count()
    }

    // Catches: a share that a busy group uses up, that another sender shrinks, or that never returns.
    #[test]
    fn a_sender_keeps_its_large_group_and_gets_others_in_the_next_period() {
        let mut shares = Shares::new(&HistoryConfig::default(), 1);
        assert_eq!(fill(&mut shares, "ada", 'a', 100, 65_000, Duration::ZERO), 1);
        assert_eq!(fill(&mut shares, "ada", 'a', 100, 65_000, Duration::ZERO), 1);
        assert_eq!(fill(&mut shares, "ada", 'b', 1, 65_000, Duration::ZERO), 0);
        assert_eq!(fill(&mut shares, "bob", 'b', 1, 1, Duration::ZERO), (6 << 20) / 427);
        assert_eq!(fill(&mut shares, "ada", 'c', 100, 65_000, HOUR), 1);
    }

    // Catches: keys that are free in a group whose messages are.
    #[test]
    fn each_sender_has_its_own_share_of_keys_in_each_window() {
        let config = HistoryConfig::default();
        let mut shares = Shares::new(&config, 1);
        let mut flood = |sender: &str, now| {
            let results =
                std::iter::repeat_with(|| shares.count(sender.as_bytes(), &"g".into(), 100, true, now));
            results.take_while(|result| *result != Err(HistoryError::TooManyKeys)).count()
        };
        assert_eq!([flood("ada", Duration::ZERO), flood("bob", Duration::ZERO)], [57_195; 2]);
        assert_eq!(flood("ada", config.idempotency_window / 2), 0);
        assert_eq!(flood("ada", config.idempotency_window), 57_195);
    }
}
