//! A view of a replica that delays the leave of each key's last entry. The local watchers of a group that have the
//! same delay share one.
//!
//! The view equals the replica plus the *departed* entries, one per key at most. It stores only those, so a snapshot
//! contains them whenever it is taken. A new view recalls them from other nodes' views, and a view outlives its last
//! watcher by the delay, so they also survive when the watchers move to another node.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use super::Mutation;
use super::links::Links;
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
}

impl DelayedView {
    pub(super) fn departed(&self) -> impl Iterator<Item = &Entry> {
        self.departed.values().map(|(entry, _)| entry)
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        if self.watchers == 0 { Some(self.idle_until) } else { self.deadlines.first().map(|(due, _)| *due) }
    }

    /// Handles a diff of the replica.
    pub(super) fn handle_diff(&mut self, links: &Links, delay: Duration, diff: PresenceEvent) {
        match diff {
            PresenceEvent::Leave { entry, last: true } => self.hold(links, entry, delay),
            PresenceEvent::Join { entry, first: true } => match self.release(entry.key()) {
                None => self.push(links, PresenceEvent::Join { entry, first: true }),
                Some(old) if old == entry => {}
                Some(old) if old.id() == entry.id() => self.push(links, PresenceEvent::Update { entry }),
                Some(old) => {
                    self.push(links, PresenceEvent::Join { entry, first: false });
                    self.push(links, PresenceEvent::Leave { entry: old, last: false });
                }
            },
            diff => self.push(links, diff),
        }
    }

    /// Keeps an entry whose key is not in the replica for the time `remaining`, unless the key has a departed entry.
    pub(super) fn hold(&mut self, links: &Links, entry: Entry, remaining: Duration) {
        let (key, due) = (entry.record.key.clone(), links.now.saturating_add(remaining));
        if !self.departed.contains_key(&key) {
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
        let found = departed.map(|(_, (entry, due))| Found::new(entry.clone(), due.saturating_sub(now)));
        Reply::page(found, budget, |last| Question::Departed { delay, after: last.record.key.clone() })
    }
}
