//! The entries that really exist, and the checks of a watcher's events against them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::presence::{Entry, EntryId, PresenceEvent, Snapshot};
use crate::testing::kit::Checked;
use crate::testing::oracle::Violation;
use crate::types::{Group, NodeId};

/// An entry whose guard exists. Its metadata is its version, in little-endian bytes.
#[derive(Clone, Debug)]
pub(super) struct Live {
    pub(super) node: usize,
    pub(super) group: Group,
    pub(super) key: String,
    pub(super) version: u64,
    /// True once `track` has returned.
    pub(super) confirmed: bool,
}

/// Entries as their owners have them, independent of any message between nodes.
pub(super) type Truth = BTreeMap<EntryId, Live>;

/// The state that an application builds from one watcher's events.
#[derive(Debug)]
pub(super) struct Observer {
    pub(super) node: usize,
    pub(super) group: Group,
    pub(super) number: u64,
    pub(super) delay: Duration,
    /// True while the watcher waits to be woken, and is therefore not polled.
    pub(super) parked: bool,
    /// The group's entries when the watcher started. `None` after the first snapshot.
    pub(super) at_start: Option<Truth>,
    /// Every entry that had been created when the watcher started, removed or not.
    pub(super) tracked_before: BTreeSet<EntryId>,
    /// The nodes whose session with the watcher's node was not intact at some time since the start.
    pub(super) disconnected: BTreeSet<usize>,
    pub(super) entries: BTreeMap<EntryId, Entry>,
    /// The entries whose leave must not be delayed, each with its node.
    pub(super) must_leave: BTreeMap<EntryId, usize>,
}

/// Returns a violation of `promise`, described by `what`, unless the condition `holds`.
pub(super) fn require(holds: bool, promise: &'static str, what: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation::new(promise, what())) }
}

fn version(entry: &Entry) -> u64 {
    entry.meta().try_into().map_or(0, u64::from_le_bytes)
}

impl Observer {
    /// Checks an event against the earlier ones, and applies it.
    pub(super) fn observe(&mut self, truth: &Truth, event: PresenceEvent) -> Checked {
        let describe = || format!("watcher {} on n{} got {event:?}", self.number, self.node);
        let is_only = |entries: &BTreeMap<EntryId, Entry>, entry: &Entry| {
            entries.values().all(|other| other.key() != entry.key())
        };
        match &event {
            PresenceEvent::Snapshot(snapshot) => {
                self.entries =
                    snapshot.entries.iter().map(|entry| (entry.id().clone(), entry.clone())).collect();
                require(self.entries.values().eq(&snapshot.entries), "sorted snapshot", describe)?;
                match self.at_start.take() {
                    Some(at_start) => self.check_list(truth, &at_start, snapshot),
                    None => Ok(()),
                }
            }
            PresenceEvent::Join { entry, first } => {
                require(*first == is_only(&self.entries, entry), "first of a key", describe)?;
                require(
                    self.entries.insert(entry.id().clone(), entry.clone()).is_none(),
                    "one join",
                    describe,
                )
            }
            PresenceEvent::Update { entry } => {
                let before = self.entries.insert(entry.id().clone(), entry.clone());
                require(
                    entry.previous_meta() == before.as_ref().map(Entry::meta),
                    "previous meta",
                    describe,
                )?;
                let is_newer = before.is_some_and(|before| version(&before) < version(entry));
                require(is_newer, "newer update", describe)
            }
            PresenceEvent::Leave { entry, last } => {
                require(
                    self.entries.remove(entry.id()).as_ref() == Some(entry),
                    "leave after join",
                    describe,
                )?;
                require(*last == is_only(&self.entries, entry), "last of a key", describe)?;
                let justified =
                    truth.get(entry.id()).is_none_or(|live| self.disconnected.contains(&live.node));
                // A watcher with a delay may have fetched the entry from a third node, so `check_delay` checks it
                // instead.
                require(justified || !self.delay.is_zero(), "no flicker", describe)
            }
        }
    }

    /// Checks that an event removes only entries that have gone, and a key only after the delay or a `leave_now`.
    pub(super) fn check_delay(
        &self,
        gone_at: &BTreeMap<EntryId, Duration>,
        left_now: &Truth,
        now: Duration,
        event: &PresenceEvent,
    ) -> Checked {
        let gone_for =
            |entry: &Entry, time| gone_at.get(entry.id()).is_some_and(|since| *since + time <= now);
        let holds = match event {
            PresenceEvent::Snapshot(snapshot) => {
                let keys = snapshot.keys();
                self.entries.values().filter(|entry| !keys.contains(&entry.key())).all(|entry| {
                    // The snapshot may replace the diffs in which another entry of the key came and left.
                    let has_left_now =
                        left_now.values().any(|left| left.group == self.group && left.key == entry.key());
                    let delay = if has_left_now { Duration::ZERO } else { self.delay };
                    gone_for(entry, delay)
                })
            }
            PresenceEvent::Leave { entry, last } => {
                let is_delayed = *last && !left_now.contains_key(entry.id());
                let delay = if is_delayed { self.delay } else { Duration::ZERO };
                gone_for(entry, delay)
            }
            PresenceEvent::Join { .. } | PresenceEvent::Update { .. } => true,
        };
        require(holds, "leave delay", || format!("watcher {} on n{} got {event:?}", self.number, self.node))
    }

    /// Checks a count against the entries that lasted throughout, and those that existed at some time. At most
    /// `added` were created since the start.
    pub(super) fn check_count(
        &self,
        truth: &Truth,
        count: usize,
        added: usize,
        missing: &[NodeId],
    ) -> Checked {
        let at_start = || self.at_start.iter().flatten();
        let lasted = at_start().filter(|(id, live)| {
            let answered = !missing.contains(&id.owner.node) && !self.disconnected.contains(&live.node);
            answered && live.confirmed && truth.contains_key(id)
        });
        let bounds = lasted.count()..=at_start().count() + added;
        require(bounds.contains(&count), "complete count", || {
            format!("n{} counted {count}, not {bounds:?}", self.node)
        })
    }

    /// Checks that a first snapshot reflects every call that finished before the watcher started.
    fn check_list(&self, truth: &Truth, at_start: &Truth, snapshot: &Snapshot) -> Checked {
        let answered = |id: &EntryId| !snapshot.missing.contains(&id.owner.node);
        let describe = |id| format!("entry {id}: watcher {} on n{} got {snapshot:?}", self.number, self.node);
        for (id, live) in at_start.iter().filter(|(id, _)| answered(id) && truth.contains_key(id)) {
            let is_current = self.entries.get(id).is_some_and(|entry| version(entry) >= live.version);
            let required = live.confirmed && !self.disconnected.contains(&live.node);
            require(is_current || !required, "complete list", || describe(id))?;
        }
        for id in self.entries.keys().filter(|id| answered(id) && self.delay.is_zero()) {
            let was_removed = self.tracked_before.contains(id) && !at_start.contains_key(id);
            require(!was_removed, "no ghost in a list", || describe(id))?;
        }
        Ok(())
    }

    /// Checks that the watcher has exactly the group's entries on the nodes for which `reaches` is true.
    pub(super) fn check_converged(&self, truth: &Truth, reaches: impl Fn(usize) -> bool) -> Checked {
        let expected = truth.iter().filter(|(_, live)| live.group == self.group && reaches(live.node));
        let expected: Vec<_> = expected.map(|(id, live)| (id, live.key.as_str(), live.version)).collect();
        let actual: Vec<_> =
            self.entries.iter().map(|(id, entry)| (id, entry.key(), version(entry))).collect();
        require(self.at_start.is_none() && actual == expected, "convergence", || {
            format!("watcher {} on n{} has {actual:?} instead of {expected:?}", self.number, self.node)
        })
    }
}
