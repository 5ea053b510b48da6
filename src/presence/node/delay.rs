//! A view of a replica that delays the leave of each key's last entry. The local watchers of a group that have the
//! same delay share one.
//!
//! The view equals the replica plus the *departed* entries, one per key at most. It stores only those, so a snapshot
//! contains them whenever it is taken. A new view recalls them from other nodes' views, and a view outlives its last
//! watcher by the delay, so they also survive when the watchers move to another node.
//!
//! A node that has just failed sends nothing to a new replica, and its entries have not departed elsewhere yet. So a
//! new view also recalls the entries of the owners that it has not heard from. They are *unconfirmed* until the owner
//! sends them, and depart if it goes down or answers without them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use super::Mutation;
use super::links::{LinkId, Links, link_id};
use super::log::Log;
use super::message::{Found, Question, Reply};
use crate::presence::types::{Entry, PresenceEvent};

/// The memory of a departed entry beyond its key and metadata.
const DEPARTED_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct DelayedView {
    pub(super) log: Log,
    pub(super) watchers: usize,
    /// The time at which the view ends, if it has no watchers.
    pub(super) idle_until: Duration,
    /// The number of the query that recalls the departed entries, once it has started.
    pub(super) recall: Option<u64>,
    /// By key, with the time at which the leave is reported.
    departed: BTreeMap<Arc<str>, (Entry, Duration)>,
    deadlines: BTreeSet<(Duration, Arc<str>)>,
    bytes: usize,
    /// By key. Such a key has no departed entry, and may have other entries in the replica.
    unconfirmed: BTreeMap<Arc<str>, Entry>,
}

impl DelayedView {
    /// Returns the entries that the replica lacks.
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.departed.values().map(|(entry, _)| entry).chain(self.unconfirmed.values())
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        if self.watchers == 0 { Some(self.idle_until) } else { self.deadlines.first().map(|(due, _)| *due) }
    }

    /// Handles a diff of the replica. A zero `delay` reports a leave at once.
    pub(super) fn handle_diff(&mut self, links: &Links, delay: Duration, diff: PresenceEvent) {
        match diff {
            PresenceEvent::Leave { entry, .. } if self.unconfirmed.contains_key(entry.key()) => {
                self.push(links, PresenceEvent::Leave { entry, last: false });
            }
            PresenceEvent::Join { entry, .. } if self.unconfirmed.contains_key(entry.key()) => {
                if self.unconfirmed.get(entry.key()).is_some_and(|old| old.id() != entry.id()) {
                    self.push(links, PresenceEvent::Join { entry, first: false });
                } else if let Some(old) = self.unconfirmed.remove(entry.key()).filter(|old| *old != entry) {
                    self.push(links, entry.into_update(old.record));
                }
            }
            PresenceEvent::Leave { entry, last: true } => self.hold(links, entry, delay),
            PresenceEvent::Join { entry, first: true } => match self.release(entry.key()) {
                None => self.push(links, PresenceEvent::Join { entry, first: true }),
                Some(old) if old == entry => {}
                Some(old) if old.id() == entry.id() => self.push(links, entry.into_update(old.record)),
                Some(old) => {
                    self.push(links, PresenceEvent::Join { entry, first: false });
                    self.push(links, PresenceEvent::Leave { entry: old, last: false });
                }
            },
            diff => self.push(links, diff),
        }
    }

    /// Adds an entry that the replica lacks. Must be called before the watchers take their first snapshot.
    pub(super) fn add_unconfirmed(&mut self, entry: Entry) {
        self.release(entry.key());
        self.unconfirmed.insert(entry.record.key.clone(), entry);
    }

    /// Lets the unconfirmed entries of `owner` leave. `keys` are those of the replica.
    pub(super) fn drop_unconfirmed(
        &mut self,
        links: &Links,
        delay: Duration,
        owner: LinkId,
        keys: &BTreeMap<Arc<str>, usize>,
    ) {
        let gone = self.unconfirmed.values().filter(|entry| link_id(&entry.id().owner) == owner);
        for entry in gone.cloned().collect::<Vec<_>>() {
            self.unconfirmed.remove(entry.key());
            let last = !keys.contains_key(entry.key());
            self.handle_diff(links, delay, PresenceEvent::Leave { entry, last });
        }
    }

    /// Keeps an entry whose key is not in the replica for the time `remaining`, unless the view has the key.
    pub(super) fn hold(&mut self, links: &Links, entry: Entry, remaining: Duration) {
        let (key, due) = (entry.record.key.clone(), links.now.saturating_add(remaining));
        if !self.departed.contains_key(&key) && !self.unconfirmed.contains_key(&key) {
            self.bytes += DEPARTED_BYTES + entry.record.len();
            self.deadlines.insert((due, key.clone()));
            self.departed.insert(key, (entry, due));
            self.expire(links);
        }
    }

    /// Reports the leaves that are due, and the next ones while the view exceeds its limit.
    pub(super) fn expire(&mut self, links: &Links) {
        while let Some((due, key)) = self.deadlines.first().cloned() {
            let is_due = due <= links.now || links.breaks(Mutation::LeaveNotDelayed);
            if !is_due && self.bytes <= links.settings.departed_bytes {
                break;
            }
            let Some(entry) = self.release(&key) else { break };
            self.push(links, PresenceEvent::Leave { entry, last: true });
        }
    }

    fn release(&mut self, key: &str) -> Option<Entry> {
        let (key, (entry, due)) = self.departed.remove_entry(key)?;
        self.deadlines.remove(&(due, key));
        self.bytes -= DEPARTED_BYTES + entry.record.len();
        Some(entry)
    }

    fn push(&mut self, links: &Links, diff: PresenceEvent) {
        self.log.push(diff, links.settings.log_bytes);
    }

    /// Returns about `budget` bytes of the departed entries whose keys sort after `after`.
    pub(super) fn page(&self, now: Duration, delay: Duration, after: &str, budget: usize) -> Reply {
        let departed = self.departed.range::<str, _>((Excluded(after), Unbounded));
        let found =
            departed.map(|(_, (entry, due))| Found::new(entry.clone(), Some(due.saturating_sub(now))));
        Reply::page(found, budget, |last| Question::Departed { delay, after: last.record.key.clone() })
    }
}
