//! The connected peers, the placement of directories on them, and the send queue of each.
//!
//! A queue holds the topics that have changed, not messages. A message is derived from the current state when
//! the link can take it, so changes coalesce and a slow peer costs one queue item per group and topic.
//!
//! This node has a link to itself, so that no role treats local entries or watchers specially.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::message::{Batch, Message};
use super::{Effect, Mutation, Settings};
use crate::types::{Group, Peer};

/// The hash of a peer's name and incarnation. It is part of the wire format.
pub(crate) type LinkId = u64;
/// The sum of a node's link ids. Nodes with equal placements choose the same directory for every group.
pub(crate) type Placement = u64;

/// The number of ticks for which placements must differ before watchers bypass the directories.
const DIRECT_AFTER_TICKS: u8 = 2;

pub(crate) fn link_id(peer: &Peer) -> LinkId {
    xxh3_64_with_seed(peer.node.as_bytes(), peer.incarnation.get())
}

/// A kind of state that a link reports per group. `Registration` must sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    Registration,
    Watch,
    Owners,
    Subscription,
    Changes,
}

/// One session with a peer.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) peer: Peer,
    pub(super) suspect: bool,
    queue: VecDeque<(Topic, Group)>,
    queued: BTreeSet<(Topic, Group)>,
    /// The unacknowledged batch. There is at most one.
    pub(super) in_flight: Option<Arc<Batch>>,
    sent: u64,
    pub(super) received: u64,
    /// True if the last batch promised the current placement.
    promised: bool,
    /// The number of the batch that withdraws the promise of an earlier placement.
    withdrawn_by: u64,
    /// The peer's promise to this node.
    promise: Option<Placement>,
    /// The ticks since `promise` last matched this node's placement.
    disagreed_ticks: u8,
}

impl Link {
    /// True if the peer may register at other directories than those that this node watches.
    pub(super) fn is_direct(&self) -> bool {
        self.disagreed_ticks >= DIRECT_AFTER_TICKS
    }

    /// True if the peer may still rely on the promise of an earlier placement.
    pub(super) fn has_stale_promise(&self) -> bool {
        self.sent - u64::from(self.in_flight.is_some()) < self.withdrawn_by
    }
}

#[derive(Debug)]
pub(super) struct Links {
    pub(super) settings: Settings,
    pub(super) all: BTreeMap<LinkId, Link>,
    pub(super) placement: Placement,
    pub(super) effects: Vec<Effect>,
    /// False until this node or a peer uses presence. An inactive node has no effects.
    active: bool,
    last_number: u64,
}

// Placement.
impl Links {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings,
            all: BTreeMap::new(),
            placement: 0,
            effects: Vec::new(),
            active: false,
            last_number: 0,
        }
    }

    /// Returns a number for an entry, a watcher or a subscription: at least 1, and higher than all before.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn breaks(&self, mutation: Mutation) -> bool {
        self.settings.rules.breaks(mutation)
    }

    pub(super) fn is_suspect(&self, id: LinkId) -> bool {
        self.all.get(&id).is_some_and(|link| link.suspect)
    }

    /// Returns the peers whose promise to this node is not `placement`.
    pub(super) fn unpromised(&self, placement: Placement) -> impl Iterator<Item = LinkId> {
        self.all.iter().filter(move |(_, link)| link.promise != Some(placement)).map(|(id, _)| *id)
    }

    /// Returns the directory of `group`, by rendezvous hashing.
    pub(super) fn directory(&self, group: &Group) -> LinkId {
        best(group, self.all.keys().copied())
    }

    /// Returns the directory of `group` after the link `changed` was added or removed.
    pub(super) fn directory_after(&self, group: &Group, before: LinkId, changed: LinkId) -> LinkId {
        if self.all.contains_key(&changed) {
            best(group, [before, changed].into_iter())
        } else if before == changed {
            self.directory(group)
        } else {
            before
        }
    }

    pub(super) fn add(&mut self, peer: Peer) {
        let id = link_id(&peer);
        let link = Link {
            peer,
            suspect: false,
            queue: VecDeque::new(),
            queued: BTreeSet::new(),
            in_flight: None,
            sent: 0,
            received: 0,
            promised: false,
            withdrawn_by: 0,
            promise: None,
            disagreed_ticks: 0,
        };
        self.all.insert(id, link);
        self.place();
    }

    pub(super) fn remove(&mut self, id: LinkId) -> Option<Peer> {
        let link = self.all.remove(&id)?;
        self.place();
        Some(link.peer)
    }

    fn place(&mut self) {
        self.placement = self.all.keys().fold(0, |sum, id| sum.wrapping_add(*id));
        for link in self.all.values_mut() {
            if std::mem::take(&mut link.promised) {
                link.withdrawn_by = link.sent + 1;
            }
        }
        if self.active {
            self.announce();
        }
    }

    pub(super) fn activate(&mut self) {
        if !std::mem::replace(&mut self.active, true) {
            self.announce();
        }
    }

    fn announce(&mut self) {
        self.effects.extend(self.all.keys().map(|id| Effect::Transmit(*id)));
        self.effects.push(Effect::Tick);
    }

    pub(super) fn handle_promise(&mut self, from: LinkId, promise: Option<Placement>) {
        let Some(link) = self.all.get_mut(&from) else { return };
        if std::mem::replace(&mut link.promise, promise) != promise {
            self.effects.push(Effect::Tick);
        }
    }

    /// True while a tick would change something.
    pub(super) fn needs_tick(&self) -> bool {
        let agrees = |link: &Link| link.promise == Some(self.placement);
        let is_stable = |link: &Link| if agrees(link) { link.disagreed_ticks == 0 } else { link.is_direct() };
        self.active && !self.all.values().all(is_stable)
    }

    /// Returns the links that have become direct or have ceased to be.
    pub(super) fn tick(&mut self) -> Vec<LinkId> {
        let mut changed = Vec::new();
        for (id, link) in &mut self.all {
            let was_direct = link.is_direct();
            let agrees = link.promise == Some(self.placement);
            link.disagreed_ticks = if agrees { 0 } else { link.disagreed_ticks.saturating_add(1) };
            changed.extend((was_direct != link.is_direct()).then_some(*id));
        }
        changed
    }
}

// Sending.
impl Links {
    /// Queues a topic for a peer, unless it is queued already or the peer is gone.
    pub(super) fn mark(&mut self, to: LinkId, topic: Topic, group: &Group) {
        let Some(link) = self.all.get_mut(&to) else { return };
        if link.queued.insert((topic, group.clone())) {
            if link.queue.is_empty() {
                self.effects.push(Effect::Transmit(to));
            }
            link.queue.push_back((topic, group.clone()));
        }
    }

    pub(super) fn pop(&mut self, to: LinkId) -> Option<(Topic, Group)> {
        let link = self.all.get_mut(&to)?;
        let Some(item) = link.queue.pop_front() else {
            link.queue.shrink_to(16);
            return None;
        };
        link.queued.remove(&item);
        Some(item)
    }

    /// Makes `messages` the batch in flight. Returns `None` if the batch would tell the peer nothing new.
    pub(super) fn seal(&mut self, to: LinkId, messages: Vec<(Group, Message)>) -> Option<Arc<Batch>> {
        let early = self.breaks(Mutation::PromiseBeforeRegistrations);
        let link = self.all.get_mut(&to)?;
        if !self.active || (messages.is_empty() && link.promised) {
            return None;
        }
        // Registrations that are queued after the promise are of new groups, whose `track` has not returned.
        link.promised |= early || !matches!(link.queued.first(), Some((Topic::Registration, _)));
        link.sent += 1;
        let promise = link.promised.then_some(self.placement);
        link.in_flight = Some(Arc::new(Batch { seq: link.sent, promise, messages }));
        link.in_flight.clone()
    }
}

/// Returns the candidate with the highest score for `group`. The score is part of the wire format.
fn best(group: &Group, candidates: impl Iterator<Item = LinkId>) -> LinkId {
    let hash = xxh3_64(group.as_bytes());
    candidates.max_by_key(|id| xxh3_64_with_seed(&id.to_le_bytes(), hash)).unwrap_or_default()
}

#[cfg(test)]
#[path = "golden.rs"]
mod golden;
