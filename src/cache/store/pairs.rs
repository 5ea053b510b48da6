//! Reads that borrow from the stored encoding, for a set whose records are a key and a value, both byte strings.
//!
//! Unless stated otherwise, a lookup counts as a use of the keys that it returns, which protects them from eviction.

use std::time::Duration;

use super::Store;
use super::heap::HeapCosts;
use super::index::SLOT_BYTES;
use super::slot::Slot;
use crate::cache::term::{ScratchBuffer, split_byte_string, write_byte_string};

/// A record of two byte strings.
pub(crate) struct Pair<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) deadline: Option<Duration>,
}

impl Store {
    pub(crate) fn pair(&self, key: &[u8]) -> Option<Pair<'_>> {
        let mut encoded = ScratchBuffer::new();
        write_byte_string(key, &mut encoded);
        self.as_pair(self.use_slot(encoded.bytes())?)
    }

    /// Like [`Store::pair`], but counts as no use.
    pub(crate) fn peek_pair(&self, key: &[u8]) -> Option<Pair<'_>> {
        let mut encoded = ScratchBuffer::new();
        write_byte_string(key, &mut encoded);
        self.as_pair(self.slots.at(self.slots.find(encoded.bytes())?)?)
    }

    /// Returns the pairs whose key starts with `prefix`, in key order.
    pub(crate) fn pairs_with_prefix(&self, prefix: &[u8]) -> impl Iterator<Item = Pair<'_>> {
        let mut encoded = ScratchBuffer::new();
        write_byte_string(prefix, &mut encoded);
        let has_prefix = |slot: &Slot| {
            let key = split_byte_string(slot.key_onwards(self.key_field));
            key.is_some_and(|(key, _)| key.starts_with(prefix))
        };
        let start = self.slots.locate(encoded.bytes());
        let slots = self.slots.iter_at(start).take_while(move |(_, slot)| has_prefix(slot));
        slots.filter_map(|(id, slot)| {
            let pair = self.as_pair(slot)?;
            self.record_use(id);
            Some(pair)
        })
    }

    /// Returns all pairs in key order, each with the bytes of heap memory that it takes. This counts as no use.
    pub(crate) fn sized_pairs(&self) -> impl Iterator<Item = (Pair<'_>, u64)> {
        let overhead = HeapCosts::of(self.table).per_entry() + SLOT_BYTES as u64;
        self.slots.iter_from(None).filter_map(move |(_, slot)| {
            let bytes = slot.key_onwards(self.key_field).len() as u64 + overhead;
            Some((self.as_pair(slot)?, bytes))
        })
    }

    /// Converts the `bytes` of this many sized pairs to those that their eviction frees before the next compaction.
    pub(crate) fn without_slots(bytes: u64, count: u64) -> u64 {
        bytes.saturating_sub(count * SLOT_BYTES as u64)
    }

    fn as_pair<'a>(&self, slot: &'a Slot) -> Option<Pair<'a>> {
        let Slot::Live { deadline, .. } = slot else { return None };
        let (key, rest) = split_byte_string(slot.key_onwards(self.key_field))?;
        let (value, _) = split_byte_string(rest)?;
        Some(Pair { key, value, deadline: deadline.time() })
    }
}
