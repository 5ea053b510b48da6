//! Divides the memory for idempotency keys among the senders that publish through one node. Sans-IO.
//!
//! Keys are never evicted, so a sender must be refused before its keys fill a node. The rule is a dynamic threshold
//! (Choudhury and Hahne, 1998): a sender may hold as much as is free. One sender thus gets half of the budget, and each
//! of `n` greedy ones a part of `n + 1`. The last part stays free for those who need little.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::HistoryConfig;
use crate::node::hashing::SeededState;
use crate::types::Group;

/// The memory of a key's two records, apart from the key and the name of the group.
const KEY_BYTES: usize = 256;
/// Keys are released in this many steps in a window.
const SLICES: u32 = 8;

/// Bytes, by the hash of a sender's name.
type BySender = HashMap<u64, u64, SeededState>;

/// The keys of one part of the window.
struct Slice {
    began_at: Duration,
    bytes: BySender,
}

/// The memory that one key counts for.
pub(super) struct Charge {
    sender: u64,
    bytes: u64,
    slice_began_at: Duration,
}

pub(super) struct KeyBudget {
    free_bytes: u64,
    window: Duration,
    /// Oldest first.
    slices: VecDeque<Slice>,
    /// The sums of all slices.
    held: BySender,
    seed: u64,
}

impl KeyBudget {
    pub(super) fn new(config: &HistoryConfig, seed: u64) -> Self {
        Self {
            free_bytes: config.max_memory / 2,
            window: config.idempotency_window,
            slices: VecDeque::new(),
            held: BySender::with_hasher(SeededState(seed)),
            seed,
        }
    }

    /// Counts a key for `sender`. Returns `None` if the sender would then hold more than is free.
    pub(super) fn charge(
        &mut self,
        sender: &[u8],
        group: &Group,
        key: &[u8],
        now: Duration,
    ) -> Option<Charge> {
        let slice_duration = self.window / SLICES;
        while self.slices.front().is_some_and(|oldest| oldest.began_at + slice_duration + self.window <= now)
        {
            self.release_oldest_slice();
        }
        // The third copy of the name is in the group's head, which the key keeps from being evicted.
        let bytes = (KEY_BYTES + 2 * key.len() + 3 * group.as_bytes().len()) as u64;
        let sender = xxh3_64_with_seed(sender, self.seed);
        if self.held.get(&sender).unwrap_or(&0) + bytes > self.free_bytes {
            return None;
        }
        if self.slices.back().is_none_or(|newest| newest.began_at + slice_duration <= now) {
            self.slices
                .push_back(Slice { began_at: now, bytes: BySender::with_hasher(SeededState(self.seed)) });
        }
        let slice = self.slices.back_mut()?;
        *slice.bytes.entry(sender).or_default() += bytes;
        *self.held.entry(sender).or_default() += bytes;
        self.free_bytes -= bytes;
        Some(Charge { sender, bytes, slice_began_at: slice.began_at })
    }

    /// Takes back the charge for a key that was not stored.
    pub(super) fn refund(&mut self, charge: Charge) {
        if let Some(slice) = self.slices.iter_mut().rfind(|slice| slice.began_at == charge.slice_began_at) {
            subtract(&mut slice.bytes, charge.sender, charge.bytes);
            self.release(charge.sender, charge.bytes);
        }
    }

    fn release_oldest_slice(&mut self) {
        let Some(oldest) = self.slices.pop_front() else { return };
        for (sender, bytes) in oldest.bytes {
            self.release(sender, bytes);
        }
        self.held.shrink_to(2 * self.held.len());
    }

    fn release(&mut self, sender: u64, bytes: u64) {
        subtract(&mut self.held, sender, bytes);
        self.free_bytes += bytes;
    }
}

fn subtract(held: &mut BySender, sender: u64, bytes: u64) {
    if let Entry::Occupied(mut entry) = held.entry(sender) {
        *entry.get_mut() -= bytes;
        if *entry.get() == 0 {
            entry.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of keys of 1 KiB that `sender` gets.
    fn flood(budget: &mut KeyBudget, sender: &str, seconds: u64) -> usize {
        let group = Group::from("g".repeat(256));
        let now = Duration::from_secs(seconds);
        std::iter::from_fn(|| budget.charge(sender.as_bytes(), &group, b"", now)).count()
    }

    #[test]
    fn each_sender_leaves_as_much_as_it_takes_until_its_keys_expire() {
        let mut budget = KeyBudget::new(&HistoryConfig::default().max_memory(2 << 20), 1);
        let refunded = budget.charge(b"ada", &"g".into(), b"key", Duration::ZERO).unwrap();
        budget.refund(refunded);
        assert_eq!(flood(&mut budget, "ada", 0), 512);
        assert_eq!(flood(&mut budget, "bob", 14), 256);
        assert_eq!(flood(&mut budget, "ada", 134), 0, "the last of bob's keys are still in their window");
        assert_eq!(flood(&mut budget, "ada", 135), 512);
        assert_eq!(budget.held.len(), 1);
    }
}
