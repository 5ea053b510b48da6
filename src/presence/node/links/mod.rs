//! The connected peers, the placement of directories on them, and the send queue of each.
//!
//! A queue holds the topics that have changed, not messages. A message is derived from the current state when
//! the link can take it, so changes coalesce and a slow peer costs one queue item per group and topic.
//!
//! This node has a link to itself, so that no role treats local entries or watchers specially.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::message::{Batch, Message, Question, Rank, peer_len};
use super::records::RecentRecords;
use super::{Effect, Mutation, Settings};
use crate::types::{Group, NodeId, Peer, VecMap};

/// The hash of a peer's name and incarnation. It is part of the wire format.
pub(crate) type LinkId = u64;
/// The sum of a node's link ids. Nodes with equal placements choose the same directory for every group.
pub(crate) type Placement = u64;

/// The number of ticks for which placements must differ before watchers bypass the directories.
const DIRECT_AFTER_TICKS: u8 = 2;
/// The limit on a list of peers, which must fit a batch.
const MAX_PEERS_BYTES: usize = 48 << 10;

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
    Ask(u64),
    Reply(u64),
    Listening,
    Tenure,
    Concluded(u64),
    Repeat,
}

/// The two nodes that hold a copy of an owner's [tenure](super::tenure). They are the same node unless the owner is the
/// reporter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Keepers {
    /// The node that reports the group's events.
    pub(super) reporter: LinkId,
    /// The node that adopts the tenure if its owner fails.
    pub(super) backup: LinkId,
}

/// The lists of peers that the two ends of a link exchange while their placements differ.
#[derive(Debug, Default)]
struct PeerLists {
    /// True if the peer has begun a round or a query since this node's last batch.
    wanted: bool,
    /// True if the peer has this node's current list.
    sent: bool,
    /// The peer's list, and its placement at the time.
    theirs: Option<(Placement, Vec<Peer>)>,
    /// The nodes in that list to which this node has no link.
    unreached: Vec<Peer>,
}

/// One session with a peer.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) peer: Peer,
    pub(super) suspect: bool,
    /// The peer's unanswered questions, by query.
    pub(super) questions: BTreeMap<u64, Question>,
    lists: PeerLists,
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

    pub(super) fn has_next_batch(&self) -> bool {
        self.in_flight.is_none() && !self.queue.is_empty()
    }

    /// True if the peer may still rely on the promise of an earlier placement.
    pub(super) fn has_stale_promise(&self) -> bool {
        let acknowledged = if self.in_flight.is_some() { self.sent - 1 } else { self.sent };
        acknowledged < self.withdrawn_by
    }
}

#[derive(Debug)]
pub(super) struct Links {
    pub(super) settings: Settings,
    pub(super) all: VecMap<LinkId, Link>,
    pub(super) placement: Placement,
    pub(super) effects: Vec<Effect>,
    pub(super) me: LinkId,
    /// Grows whenever the placement, a peer's promise or a rank changes.
    pub(super) epoch: u64,
    /// The nodes that have a stream of group events.
    pub(super) listeners: VecMap<LinkId, Rank>,
    pub(super) now: Duration,
    /// The next deadline of each replica that has one.
    pub(super) timers: BTreeSet<(Duration, Group)>,
    pub(super) records: RecentRecords,
    /// False until this node or a peer uses presence. An inactive node has no effects.
    active: bool,
    last_number: u64,
}

// Placement.
impl Links {
    pub(super) fn new(me: Peer, settings: Settings) -> Self {
        let mut links = Self {
            settings,
            all: VecMap::new(),
            placement: 0,
            effects: Vec::new(),
            me: link_id(&me),
            epoch: 0,
            listeners: VecMap::new(),
            now: Duration::ZERO,
            timers: BTreeSet::new(),
            records: RecentRecords::default(),
            active: false,
            last_number: 0,
        };
        links.add(me);
        links
    }

    /// Returns a number for an entry, a watcher or a subscription: at least 1, and higher than all before.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Returns `true` if a mutation test has enabled this deliberate bug.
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

    /// Returns the reporter and the backup of this node's tenure in `group`, or `None` if it reaches no listener.
    pub(super) fn keepers(&self, group: &Group) -> Option<Keepers> {
        let listeners = || self.listeners.iter().map(|(id, rank)| (*id, *rank));
        let reporter = best_listener(group, listeners())?;
        if reporter != self.me || self.breaks(Mutation::NoWitness) {
            return Some(Keepers { reporter, backup: reporter });
        }
        let others = listeners().filter(|(id, _)| *id != self.me);
        let backup = best_listener(group, others).unwrap_or(reporter);
        Some(Keepers { reporter, backup })
    }

    /// Returns a peer that can be a backup in `group`, whether it listens or not. A suspect is the last choice.
    pub(super) fn any_backup(&self, group: &Group) -> Option<LinkId> {
        let score = scores(group);
        let peers = self.all.iter().filter(|(id, _)| **id != self.me);
        peers.max_by_key(|(id, link)| (!link.suspect, score(id))).map(|(id, _)| *id)
    }

    pub(super) fn rank(&self, id: LinkId) -> Rank {
        self.listeners.get(&id).copied().unwrap_or(Rank::Closed)
    }

    /// True if `other`, at full rank, would report `group` rather than this node.
    pub(super) fn yields_to(&self, other: LinkId, group: &Group) -> bool {
        best_listener(group, [(self.me, self.rank(self.me)), (other, Rank::Full)].into_iter()) == Some(other)
    }

    /// Returns the directory of `group`, which was `before`, after the link `changed` was added or removed. It scores
    /// all links only if the directory itself was removed.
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
            questions: BTreeMap::new(),
            lists: PeerLists::default(),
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

    /// Recomputes the placement after a link was added or removed, and withdraws the promises of the old one.
    fn place(&mut self) {
        self.placement = self.all.keys().fold(0, |sum, id| sum.wrapping_add(*id));
        self.epoch += 1;
        let ids: Vec<LinkId> = self.all.keys().copied().collect();
        for id in ids {
            self.compare_peers(id);
        }
        for link in self.all.values_mut() {
            link.lists.sent = false;
            if link.promised {
                link.promised = false;
                link.withdrawn_by = link.sent + 1;
            }
        }
        if self.active {
            self.announce();
        }
    }

    /// Starts to send batches and to tick, when this node or a peer first uses presence.
    pub(super) fn activate(&mut self) {
        if !self.active {
            self.active = true;
            self.announce();
        }
    }

    /// Asks for a batch on every link, to carry the promise of the current placement, and for ticks to compare the
    /// peers' promises.
    fn announce(&mut self) {
        self.effects.extend(self.all.keys().map(|id| Effect::Transmit(*id)));
        self.effects.push(Effect::Tick);
    }

    /// Records the promise in a peer's batch, which replaces its previous one.
    pub(super) fn handle_promise(&mut self, from: LinkId, promise: Option<Placement>) {
        let Some(link) = self.all.get_mut(&from) else { return };
        if link.promise == promise {
            return;
        }
        link.promise = promise;
        // The peer's list of peers is outdated once it promises another placement than that of the list.
        if let Some(promised) = promise
            && let Some((listed, _)) = &link.lists.theirs
            && *listed != promised
        {
            link.lists.theirs = None;
            link.lists.unreached.clear();
        }
        self.epoch += 1;
        self.effects.push(Effect::Tick);
        // A direct link may need this node's list of peers again. If the placements agreed only between two ticks, no
        // tick notices a change and sends it.
        if link.is_direct() {
            self.effects.push(Effect::Transmit(from));
        }
    }

    /// True while a tick would change something.
    pub(super) fn needs_tick(&self) -> bool {
        let agrees = |link: &Link| link.promise == Some(self.placement);
        let is_stable = |link: &Link| if agrees(link) { link.disagreed_ticks == 0 } else { link.is_direct() };
        self.active && !self.all.values().all(is_stable)
    }

    /// Counts the ticks for which each peer's promise has differed. Returns the links that have become direct or have
    /// ceased to be.
    pub(super) fn tick(&mut self) -> Vec<LinkId> {
        let mut changed = Vec::new();
        for (id, link) in &mut self.all {
            let was_direct = link.is_direct();
            let agrees = link.promise == Some(self.placement);
            link.disagreed_ticks = if agrees { 0 } else { link.disagreed_ticks.saturating_add(1) };
            if link.is_direct() != was_direct {
                changed.push(*id);
            }
        }
        self.effects.extend(changed.iter().map(|id| Effect::Transmit(*id)));
        changed
    }
}

// Nodes that cannot answer.
impl Links {
    /// True if a query should wait for this peer.
    pub(super) fn may_reply(&self, id: LinkId) -> bool {
        self.all.get(&id).is_some_and(|link| !link.suspect)
    }

    /// Returns the nodes that a peer is connected to and this node is not.
    pub(super) fn unreached(&self) -> impl Iterator<Item = NodeId> {
        self.all.values().flat_map(|link| &link.lists.unreached).map(|peer| peer.node.clone())
    }

    /// Returns the nodes that a direct peer is connected to and this node is not. That difference has lasted longer
    /// than the nodes need to agree on a join or a failure.
    pub(super) fn cut_off(&self) -> impl Iterator<Item = LinkId> {
        self.all.values().filter(|link| link.is_direct()).flat_map(|link| &link.lists.unreached).map(link_id)
    }

    /// False if some node is known to be out of reach of every query.
    pub(super) fn reaches_all(&self) -> bool {
        self.all.values().all(|link| link.lists.unreached.is_empty())
    }

    /// Stores a peer's list of its own peers, from which this node learns of the nodes that it cannot reach.
    pub(super) fn handle_peers(&mut self, from: LinkId, placement: Placement, peers: &[Peer]) {
        if let Some(link) = self.all.get_mut(&from) {
            link.lists.theirs = Some((placement, peers.to_vec()));
            self.compare_peers(from);
        }
    }

    /// Recomputes which nodes in the list of the peer `id` this node has no link to.
    fn compare_peers(&mut self, id: LinkId) {
        let Some((_, theirs)) = self.all.get(&id).and_then(|link| link.lists.theirs.as_ref()) else { return };
        let unreached = theirs.iter().filter(|peer| !self.all.contains_key(&link_id(peer)));
        // The peer may not have noticed a restart yet.
        let is_replaced = |old: &Peer| {
            self.all
                .values()
                .any(|link| link.peer.node == old.node && link.peer.incarnation > old.incarnation)
        };
        let unreached = unreached.filter(|peer| !is_replaced(peer)).cloned().collect();
        if let Some(link) = self.all.get_mut(&id) {
            link.lists.unreached = unreached;
        }
    }

    /// Notes that the peer has begun a round or a query. It then needs this node's list of peers, so that its result
    /// can name the nodes that it cannot reach.
    pub(super) fn offer_peers(&mut self, to: LinkId) {
        if let Some(link) = self.all.get_mut(&to) {
            link.lists.wanted = true;
        }
    }

    /// Returns this node's list of peers, if `to` has another placement and needs the list.
    pub(super) fn poll_peers(&mut self, to: LinkId) -> Option<Message> {
        if to == self.me || self.breaks(Mutation::PeersNotShared) {
            return None;
        }
        let link = self.all.get_mut(&to)?;
        let is_wanted = link.lists.wanted || link.is_direct();
        link.lists.wanted = false;
        if !is_wanted || link.promise == Some(self.placement) || link.lists.sent {
            return None;
        }
        link.lists.sent = true;
        let mut peers = Vec::new();
        let mut bytes = 0;
        for link in self.all.values() {
            bytes += peer_len(&link.peer);
            if bytes > MAX_PEERS_BYTES {
                break;
            }
            peers.push(link.peer.clone());
        }
        Some(Message::Peers(self.placement, peers))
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

    /// Queues a topic that has no group for every other node.
    pub(super) fn mark_peers(&mut self, topic: Topic) {
        let peers: Vec<LinkId> = self.all.keys().copied().filter(|id| *id != self.me).collect();
        for to in peers {
            self.mark(to, topic, &Group::from(""));
        }
    }

    /// Returns the topics that are queued for `to`.
    pub(super) fn queued(&self, to: LinkId) -> Vec<(Topic, Group)> {
        self.all.get(&to).map(|link| link.queue.iter().cloned().collect()).unwrap_or_default()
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
        let promises_early = self.breaks(Mutation::PromiseBeforeRegistrations);
        let link = self.all.get_mut(&to)?;
        if !self.active || (messages.is_empty() && link.promised) {
            return None;
        }
        // The promise waits until all registrations are sent, and then stays. Registrations that are queued after it
        // are of new groups, whose `track` has not returned.
        let has_queued_registration = matches!(link.queued.first(), Some((Topic::Registration, _)));
        if !has_queued_registration || promises_early {
            link.promised = true;
        }
        link.sent += 1;
        let promise = if link.promised { Some(self.placement) } else { None };
        link.in_flight = Some(Arc::new(Batch { seq: link.sent, promise, messages }));
        link.in_flight.clone()
    }
}

/// Returns the score of each node for `group`. It is part of the wire format.
fn scores(group: &Group) -> impl Fn(&LinkId) -> u64 {
    let hash = xxh3_64(group.as_bytes());
    move |id| xxh3_64_with_seed(&id.to_le_bytes(), hash)
}

/// Returns the candidate with the highest rendezvous hash for `group`.
fn best(group: &Group, candidates: impl Iterator<Item = LinkId>) -> LinkId {
    candidates.max_by_key(scores(group)).unwrap_or_default()
}

/// Returns the candidate of the highest rank, and among several the one with the highest rendezvous hash for `group`.
fn best_listener(group: &Group, candidates: impl Iterator<Item = (LinkId, Rank)>) -> Option<LinkId> {
    let score = scores(group);
    candidates.max_by_key(|(id, rank)| (*rank, score(id))).map(|(id, _)| id)
}

#[cfg(test)]
mod tests {
    mod golden;
}
