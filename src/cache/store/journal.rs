//! The recently changed keys of a set, so that a reader of many keys need not compare them all. Message history uses it
//! to find the groups that have been written.
//!
//! A journal covers the byte-string keys with one prefix. It starts when a reader first asks for changes, and ends with
//! the epoch, memory pressure or a delete of everything. Within an epoch, a sequence number names the same write on
//! every node.
//!
//! Invariant: each covered key whose record was put, deleted or expired at or after the sequence number `first` has an
//! entry with the number of its last change.

#![cfg_attr(not(feature = "history"), allow(dead_code, reason = "only histories ask for changes"))]

use std::collections::BTreeMap;

use crate::cache::term::split_byte_string;

/// Above this size, a journal forgets the older half of its keys.
const MAX_BYTES: usize = 32 << 10;
/// The estimated heap memory of an entry in addition to its key, in bytes.
const ENTRY_BYTES: usize = 56;

#[derive(Clone, Debug)]
pub(super) struct Journal {
    prefix: &'static [u8],
    /// The lowest sequence number from which on the journal is complete.
    first: u64,
    /// The last applied sequence number at the last change of each key.
    changed: BTreeMap<Box<[u8]>, u64>,
    bytes: usize,
}

impl Journal {
    /// Starts a journal in a store whose last applied write has the sequence number `first`.
    pub(super) fn new(prefix: &'static [u8], first: u64) -> Self {
        Self { prefix, first, changed: BTreeMap::new(), bytes: 0 }
    }

    pub(super) fn prefix(&self) -> &[u8] {
        self.prefix
    }

    /// Returns the keys that may have changed since the write `since`, or `None` if the journal does not reach back to
    /// it.
    pub(super) fn changed_since(&self, since: u64) -> Option<impl Iterator<Item = &[u8]>> {
        if since < self.first {
            return None;
        }
        // An expiry has the number of the write before it, so the changes at `since` count too.
        let changed = self.changed.iter().filter(move |(_, seq)| **seq >= since);
        Some(changed.map(|(key, _)| &**key))
    }

    pub(super) fn heap_bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Records a change of a key's record, while `seq` is the last applied sequence number.
    pub(super) fn record(&mut self, encoded_key: &[u8], seq: u64) {
        if let Some((key, _)) = split_byte_string(encoded_key) {
            self.record_name(key, seq);
        }
    }

    /// Like [`Self::record`], for the contents of a key or for the name of a log.
    pub(super) fn record_name(&mut self, key: &[u8], seq: u64) {
        if !key.starts_with(self.prefix) {
            return;
        }
        if let Some(last) = self.changed.get_mut(key) {
            *last = seq;
            return;
        }
        self.changed.insert(key.into(), seq);
        self.bytes += key.len() + ENTRY_BYTES;
        while self.bytes > MAX_BYTES {
            self.forget_older_half();
        }
    }

    fn forget_older_half(&mut self) {
        let mut seqs: Vec<u64> = self.changed.values().copied().collect();
        seqs.sort_unstable();
        let median = seqs.get(seqs.len() / 2).copied().unwrap_or(self.first);
        self.first = median.saturating_add(1);
        self.changed.retain(|_, seq| *seq > median);
        self.bytes = self.changed.keys().map(|key| key.len() + ENTRY_BYTES).sum();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cache::store::{Store, Write};
    use crate::cache::version::{Epoch, Version};
    use crate::cache::{CacheConfig, Record, Term};
    use crate::tests::golden::peer;

    const SECOND: Duration = Duration::from_secs(1);

    fn put(key: &str) -> Write {
        Write::Put(Record::of_byte_strings(key.as_bytes(), b"").with_deadline(Some(SECOND)))
    }

    fn delete(key: &'static str) -> Write {
        Write::DeleteKeys(vec![Term::Bytes(key.into())])
    }

    fn apply(store: &mut Store, write: Write) -> Version {
        let version = store.next_version().unwrap();
        store.apply(&write, &version, Duration::ZERO).unwrap();
        version
    }

    fn changed(store: &mut Store, since: &Version) -> Option<String> {
        let keys = store.changed_keys(b"h", Some(since))?;
        Some(keys.map(String::from_utf8_lossy).collect::<Vec<_>>().join(" "))
    }

    /// Returns a store with the keys `h1` and `h2`, and the version at which its journal starts.
    fn store() -> (Store, Version) {
        let mut store = Store::new(&CacheConfig::default());
        store.open_epoch(&Epoch::new(1, peer("a")), None).unwrap();
        let early = apply(&mut store, put("h1"));
        let start = apply(&mut store, put("h2"));
        assert_eq!(changed(&mut store, &early), None);
        (store, start)
    }

    // Catches: a kind of change that is not recorded, and an entry for another prefix or for the delete of an absent key.
    #[test]
    fn puts_deletes_and_expiries_are_recorded() {
        let (mut store, start) = store();
        for write in [put("h3"), put("other"), delete("h1"), delete("h9")] {
            apply(&mut store, write);
        }
        assert_eq!(changed(&mut store, &start).unwrap(), "h1 h3");
        let last = apply(&mut store, Write::Nothing);
        assert_eq!(changed(&mut store, &last).unwrap(), "");
        store.expire(SECOND);
        assert_eq!(changed(&mut store, &last).unwrap(), "h2 h3");
    }

    // Catches: an incomplete list that looks complete, and a journal without a bound.
    #[test]
    fn the_store_cannot_tell_after_it_has_forgotten_a_change() {
        let overflow = |store: &mut Store| {
            for number in 0..40 {
                apply(store, put(&format!("h{number:1000}")));
                assert!(store.journal.as_ref().unwrap().bytes <= MAX_BYTES);
            }
        };
        let delete_all = |store: &mut Store| _ = apply(store, Write::DeleteAll);
        let next_epoch = |store: &mut Store| {
            let base = store.applied().cloned();
            store.open_epoch(&Epoch::new(2, peer("a")), base.as_ref()).unwrap();
        };
        for forget in [overflow, delete_all, next_epoch, Store::expect_eviction] {
            let (mut store, start) = store();
            forget(&mut store);
            apply(&mut store, Write::Nothing);
            assert_eq!(changed(&mut store, &start), None);
        }
    }
}
