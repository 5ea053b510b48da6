//! The frames that wait for one client's socket, in order.
//!
//! Each entry is charged to an [`Account`] with a limit of its own, so that one kind of traffic cannot displace another.
//! An account accepts a frame of any size while it is below its limit.
//!
//! Two kinds of entry change while they wait, and have a [`Slot`] by which they are found: a latest value is replaced by
//! a newer one, and a gap counts further missed messages. The writer works without the client's lock, so the entries of
//! the write in progress are *pinned*, and do not change.

use std::collections::BTreeMap;

use super::Encoded;
use super::accounts::{Account, Balances};
use super::deque::Deque;
use super::rooms::RoomId;
use crate::types::Group;

/// The memory that an entry is charged beside its frame.
const ENTRY_OVERHEAD: usize = 128;
/// An empty queue keeps up to this many entries' memory for the next burst, until [`Queue::release_memory`].
const KEPT_ENTRIES: usize = 32;

/// A seeded hash of the key of a latest value. It is long enough to rule out collisions.
pub(super) type Key = [u64; 2];

/// Identifies, within a room, the entry that a later event changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Slot {
    Value(Key),
    Gap,
}

/// A gap that has yet to be encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Missed {
    /// `None` for all groups.
    pub(crate) group: Option<Group>,
    /// The number of messages that are known to be missing.
    pub(crate) count: u64,
}

#[derive(Clone, Debug)]
pub(crate) enum Content {
    Frame(Encoded),
    Gap(Box<Missed>),
}

impl Content {
    pub(super) fn cost(&self) -> usize {
        match self {
            Self::Frame(frame) => ENTRY_OVERHEAD + frame.bytes().len(),
            Self::Gap(_) => ENTRY_OVERHEAD,
        }
    }
}

#[derive(Debug)]
struct Entry {
    /// Ascends from the front of the queue to its back.
    number: u64,
    room: RoomId,
    account: Account,
    slot: Option<Slot>,
    content: Content,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    entries: Deque<Entry>,
    /// The number of the entry that has each slot.
    slots: BTreeMap<(RoomId, Slot), u64>,
    balances: Balances,
    last_number: u64,
    /// The entries up to this number are pinned.
    pinned_through: u64,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn balances(&self) -> &Balances {
        &self.balances
    }

    /// Returns the memory of the queue itself, without the frames.
    pub(super) fn heap_bytes(&self) -> usize {
        self.entries.heap_bytes() + self.slots.len() * size_of::<Entry>()
    }

    /// True if a gap of `room` is waiting, and none of the room's messages is behind it.
    pub(super) fn ends_with_gap(&self, room: RoomId) -> bool {
        self.slots.contains_key(&(room, Slot::Gap))
    }

    /// Appends a frame. If it has a `key`, [`Queue::replace`] can replace it.
    pub(super) fn push(&mut self, room: RoomId, account: Account, key: Option<Key>, frame: Encoded) {
        if !self.slots.is_empty() {
            // A later loss is behind this frame, so it needs a gap of its own.
            self.slots.remove(&(room, Slot::Gap));
            self.slots.remove(&(RoomId::NONE, Slot::Gap));
        }
        self.append(room, account, key.map(Slot::Value), Content::Frame(frame));
    }

    /// Appends a gap, or adds it to the one with which the room's entries end.
    pub(super) fn push_gap(&mut self, room: RoomId, missed: Missed) {
        let pinned_through = self.pinned_through;
        let earlier = self.index_of(room, Slot::Gap).and_then(|index| self.entries.get_mut(index));
        match earlier {
            Some(Entry { number, content: Content::Gap(earlier), .. }) if *number > pinned_through => {
                earlier.count = earlier.count.saturating_add(missed.count);
            }
            Some(_) | None => {
                self.append(room, Account::Gaps, Some(Slot::Gap), Content::Gap(Box::new(missed)))
            }
        }
    }

    /// Replaces the waiting value of `key`, which keeps its place. Returns `false` if there is none, or if the new
    /// value is larger and the account may not grow.
    pub(super) fn replace(&mut self, room: RoomId, key: Key, frame: &Encoded, may_grow: bool) -> bool {
        let Some(index) = self.index_of(room, Slot::Value(key)) else { return false };
        let Some(entry) = self.entries.get_mut(index) else { return false };
        let content = Content::Frame(frame.clone());
        if !may_grow && content.cost() > entry.content.cost() {
            return false;
        }
        let account = entry.account;
        self.balances.subtract(room, account, entry.content.cost());
        if entry.number <= self.pinned_through {
            // The write in progress may take the old value, and would then remove this entry.
            self.entries.remove(index);
            self.append(room, account, Some(Slot::Value(key)), content);
        } else {
            self.balances.add(room, account, content.cost());
            entry.content = content;
        }
        true
    }

    /// Makes the next value of `key` go to the back of the queue, instead of replacing the waiting one.
    pub(super) fn forget_key(&mut self, room: RoomId, key: Key) {
        self.slots.remove(&(room, Slot::Value(key)));
    }

    /// Does the same for all keys of `room`.
    pub(super) fn forget_keys(&mut self, room: RoomId) {
        self.slots.retain(|(owner, _), _| *owner != room);
    }

    /// Removes the entries of `room`.
    pub(super) fn discard(&mut self, room: RoomId) {
        self.remove_if(|entry| entry.room == room);
        self.forget_keys(room);
    }

    /// Removes the events of the history that `room` follows.
    #[cfg(feature = "history")]
    pub(super) fn discard_history(&mut self, room: RoomId) {
        self.remove_if(|entry| entry.room == room && entry.account == Account::History);
    }

    pub(super) fn clear(&mut self) {
        *self = Self { last_number: self.last_number, ..Self::default() };
    }

    /// Pins the first entries, for as long as `take` accepts their numbers and contents.
    pub(super) fn pin(&mut self, mut take: impl FnMut(u64, &Content) -> bool) {
        for entry in self.entries.iter() {
            if !take(entry.number, &entry.content) {
                return;
            }
            self.pinned_through = entry.number;
        }
    }

    /// Ends a write, which has taken the entries up to the number `written_through`.
    pub(super) fn unpin(&mut self, written_through: u64) {
        self.pinned_through = 0;
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.number <= written_through) {
            self.balances.subtract(entry.room, entry.account, entry.content.cost());
            if let Some(slot) = entry.slot
                && self.slots.get(&(entry.room, slot)) == Some(&entry.number)
            {
                self.slots.remove(&(entry.room, slot));
            }
        }
        self.entries.shrink(KEPT_ENTRIES);
    }

    /// Frees the memory of an empty queue.
    pub(super) fn release_memory(&mut self) {
        if self.entries.is_empty() {
            self.clear();
        }
    }

    fn append(&mut self, room: RoomId, account: Account, slot: Option<Slot>, content: Content) {
        self.last_number += 1;
        if let Some(slot) = slot {
            self.slots.insert((room, slot), self.last_number);
        }
        self.balances.add(room, account, content.cost());
        self.entries.push_back(Entry { number: self.last_number, room, account, slot, content });
    }

    fn remove_if(&mut self, is_removed: impl Fn(&Entry) -> bool) {
        for entry in self.entries.iter().filter(|entry| is_removed(entry)) {
            self.balances.subtract(entry.room, entry.account, entry.content.cost());
        }
        self.entries.retain(|entry| !is_removed(entry));
    }

    fn index_of(&self, room: RoomId, slot: Slot) -> Option<usize> {
        let number = self.slots.get(&(room, slot))?;
        self.entries.find(*number, |entry| entry.number)
    }
}
