//! The watcher role: this node's replica of one group, shared by all its local watchers.
//!
//! Diffs are derived from changes of the replica, never copied from messages. So a leave always follows its
//! join, and a snapshot with the diffs after it always equals the replica.
//!
//! Each new watcher starts a round, numbered by its id. A later round also completes the earlier ones, so rounds share
//! messages. A peer that has not promised this node's placement may have registered elsewhere, so a round asks it too.
//! If its link becomes direct, the replica stays subscribed to it.

mod recall;

use std::sync::Arc;
use std::time::Duration;

use super::delay::DelayedView;
use super::link_map::LinkMap;
use super::links::{LinkId, Links, Topic};
use super::log::Log;
use super::message::{Answer, Lookup, Message};
use super::{Effect, Mutation, Removal};
use crate::presence::types::{Count, Entry, PresenceEvent, Record, Snapshot};
use crate::types::sort::{sort, sort_by};
use crate::types::{Group, NodeId, Peer, SmallMap, VecMap, VecSet};

/// The subscription to one owner.
#[derive(Debug)]
struct Source {
    peer: Peer,
    /// Tells this subscription's changes from those of an earlier one that are still in flight.
    id: u64,
    entries: SmallMap<u64, Record>,
    /// The last round that needs this owner's confirmation.
    wanted: u64,
    /// The last round that does not wait for this owner.
    synced: u64,
    /// The round that followed the last recall of this owner's entries. Earlier confirmations do not count, because
    /// they may be older than those entries.
    recall_round: u64,
    /// True once the owner has sent all the entries that it had at the start.
    loaded: bool,
}

impl Source {
    fn entry(&self, number: u64) -> Option<Entry> {
        let record = self.entries.get(&number)?;
        Some(Entry::new(&self.peer, number, record.clone()))
    }

    /// Returns `true` while a round waits for this owner's confirmation.
    fn is_awaited(&self) -> bool {
        self.synced < self.wanted
    }
}

#[derive(Debug, Default)]
struct Reader {
    /// The position in the log, or `None` before the first snapshot.
    position: Option<u64>,
    /// The nodes that did not confirm this watcher's round.
    missing: VecSet<NodeId>,
    /// Selects one of `views`, unless it is zero.
    delay: Duration,
}

#[derive(Debug)]
pub(super) struct Replica {
    group: Group,
    directory: LinkId,
    /// The owners that the directory last reported, connected or not. Sorted.
    owners: Vec<LinkId>,
    sources: LinkMap<Source>,
    /// The number of entries of each key.
    keys: SmallMap<Arc<str>, usize>,
    /// The last round that was started, and the last whose lookup has ended.
    round: u64,
    looked_up: u64,
    /// The peers that had not promised this node's placement when an unanswered round started.
    unpromised: VecSet<LinkId>,
    /// The number of messages that carried an owner's first entries, except the last of each owner.
    pub(super) load_progress: u64,
    log: Log,
    /// The views of the watchers that have a leave delay, by delay.
    pub(super) views: VecMap<Duration, Box<DelayedView>>,
    /// This replica's deadline in `Links::timers`.
    timer: Option<Duration>,
    readers: SmallMap<u64, Reader>,
    /// The watchers that wait for their round, and those that wait for a diff.
    starting: SmallMap<u64, ()>,
    parked: SmallMap<u64, ()>,
}

// Local watchers.
impl Replica {
    pub(super) fn new(links: &Links, group: Group, first_round: u64) -> Self {
        Self {
            directory: links.directory(&group),
            group,
            owners: Vec::new(),
            sources: LinkMap::default(),
            keys: SmallMap::default(),
            round: first_round,
            // Answers to the lookups of an earlier replica have lower numbers.
            looked_up: first_round - 1,
            unpromised: VecSet::new(),
            load_progress: 0,
            log: Log::default(),
            views: VecMap::new(),
            timer: None,
            readers: SmallMap::default(),
            starting: SmallMap::default(),
            parked: SmallMap::default(),
        }
    }

    /// Adds a local watcher, and starts its round.
    pub(super) fn add_watcher(&mut self, links: &mut Links, watcher: u64, delay: Duration) {
        let is_first = self.readers.is_empty();
        if is_first {
            // Subscribe to the links that are direct already. A tick reports only those that become direct later.
            let direct: Vec<LinkId> =
                links.all.iter().filter(|(_, link)| link.is_direct()).map(|(id, _)| *id).collect();
            for id in direct {
                self.reconcile(links, id);
            }
        }
        self.round = watcher;
        self.readers.insert(watcher, Reader { delay, ..Reader::default() });
        if !delay.is_zero() {
            self.views.entry(delay).or_default().watchers += 1;
            self.handle_timeout(links);
        }
        self.starting.insert(watcher, ());
        if !links.breaks(Mutation::WatcherIgnoresPromises) {
            self.unpromised.extend(links.unpromised(links.placement));
        }
        // If every peer is asked in any case, the directory has nothing to add.
        let asks_all = links.all.keys().all(|id| *id == links.me || self.sources.get(*id).is_some());
        if asks_all && !is_first {
            self.skip_lookup(links);
        } else {
            links.mark(self.directory, Topic::Watch, &self.group);
        }
        self.advance(links);
    }

    /// Removes a local watcher. Its view stays for the leave delay, in case another watcher follows.
    pub(super) fn remove_watcher(&mut self, links: &mut Links, watcher: u64) {
        let Some(reader) = self.readers.remove(&watcher) else { return };
        let mut log = &mut self.log;
        if let Some(view) = self.views.get_mut(&reader.delay) {
            view.watchers -= 1;
            view.idle_until = links.now.saturating_add(reader.delay);
            log = &mut view.log;
        }
        if let Some(position) = reader.position {
            log.close(position);
        }
        self.starting.remove(&watcher);
        self.parked.remove(&watcher);
        self.arm(links);
    }

    /// Unsubscribes if no watcher or view is left. Returns true in that case, and the caller must drop the replica.
    pub(super) fn close_if_unused(&self, links: &mut Links) -> bool {
        let is_unused = self.readers.is_empty() && self.views.is_empty();
        if is_unused {
            links.mark(self.directory, Topic::Watch, &self.group);
            if !links.breaks(Mutation::NeverUnsubscribes) {
                for id in self.sources.keys() {
                    links.mark(*id, Topic::Subscription, &self.group);
                }
            }
        }
        is_unused
    }

    pub(super) fn is_starting(&self, watcher: u64) -> bool {
        self.starting.contains_key(&watcher)
    }

    /// Stops waiting for the directory, and asks every peer instead.
    pub(super) fn skip_lookup(&mut self, links: &mut Links) {
        self.handle_answer(links, &Answer { round: self.round, unpromised: None });
    }

    /// Ends a watcher's round. The owners that have not confirmed it count as missing.
    pub(super) fn finish_round(&mut self, links: &mut Links, watcher: u64) {
        if watcher > self.looked_up {
            self.skip_lookup(links);
        }
        let Some(reader) = self.readers.get_mut(&watcher) else { return };
        let was_starting = self.starting.remove(&watcher).is_some();
        if !was_starting {
            return;
        }
        let silent = self.sources.values().filter(|source| source.is_awaited() && source.synced < watcher);
        reader.missing.extend(silent.map(|source| source.peer.node.clone()));
        reader.missing.extend(links.unreached());
        links.effects.push(Effect::Wake(watcher));
    }

    pub(super) fn count(&self, watcher: u64) -> Count {
        let missing = self.readers.get(&watcher).into_iter().flat_map(|reader| &reader.missing);
        Count { entries: self.entry_count(), keys: self.keys.len(), missing: missing.cloned().collect() }
    }

    fn entry_count(&self) -> usize {
        self.sources.values().map(|source| source.entries.len()).sum()
    }

    /// Returns the watcher's next event. After `None`, the next diff wakes the watcher.
    pub(super) fn poll_event(&mut self, links: &Links, watcher: u64) -> Option<PresenceEvent> {
        let reader = self.readers.get_mut(&watcher)?;
        let mut missing = std::mem::take(&mut reader.missing);
        let delay = reader.delay;
        let log = self.views.get_mut(&delay).map_or(&mut self.log, |view| &mut view.log);
        if let Some(position) = &mut reader.position {
            if !log.has_dropped(*position) {
                let event = log.read(position);
                if event.is_none() {
                    self.parked.insert(watcher, ());
                }
                return event;
            }
            log.close(*position);
            if links.breaks(Mutation::OverflowIgnored) {
                *position = log.open();
                return self.poll_event(links, watcher);
            }
            let behind = self.sources.iter().filter(|(id, source)| !source.loaded || links.is_suspect(**id));
            missing.extend(behind.map(|(_, source)| source.peer.node.clone()).chain(links.unreached()));
        }
        reader.position = Some(log.open());
        let entries = self.entries(links, watcher);
        Some(PresenceEvent::Snapshot(Snapshot { entries, missing: missing.into_iter().collect() }))
    }

    #[cfg(feature = "websocket")]
    pub(super) fn entry(&self, owner: LinkId, number: u64) -> Option<Entry> {
        self.sources.get(owner)?.entry(number)
    }

    /// Returns the entries in the watcher's view, sorted by id.
    pub(super) fn entries(&self, links: &Links, watcher: u64) -> Vec<Entry> {
        let mut sources: Vec<&Source> = self.sources.values().collect();
        sort_by(&mut sources, |a, b| a.peer.cmp(&b.peer));
        let mut entries = Vec::with_capacity(self.entry_count());
        for Source { peer, entries: records, .. } in sources {
            entries.extend(records.iter().map(|(number, record)| Entry::new(peer, *number, record.clone())));
        }
        if let Some(view) = self.readers.get(&watcher).and_then(|reader| self.views.get(&reader.delay)) {
            entries = entries.into_iter().map(|entry| view.shown(entry)).collect();
            if !links.breaks(Mutation::SnapshotOmitsDeparted) {
                entries.extend(view.entries().cloned());
            }
            entries.sort_by(|a, b| a.id().cmp(b.id()));
        }
        entries
    }
}

// Leave delays.
impl Replica {
    /// Reports the leaves that are due, and ends the views that have had no watcher for their delay.
    pub(super) fn handle_timeout(&mut self, links: &mut Links) {
        self.views.retain(|_, view| view.watchers > 0 || view.idle_until > links.now);
        for view in self.views.values_mut() {
            view.expire(links);
        }
        self.wake(links);
    }

    /// Wakes the watchers that wait for a diff, and renews the timer.
    fn wake(&mut self, links: &mut Links) {
        links.effects.extend(std::mem::take(&mut self.parked).keys().copied().map(Effect::Wake));
        self.arm(links);
    }

    /// Sets this replica's timer to the earliest deadline of its views.
    fn arm(&mut self, links: &mut Links) {
        let next = self.views.values().filter_map(|view| view.next_deadline()).min();
        if next == self.timer {
            return;
        }
        if let Some(due) = self.timer {
            links.timers.remove(&(due, self.group.clone()));
        }
        self.timer = next;
        if let Some(due) = next {
            links.timers.insert((due, self.group.clone()));
            links.effects.push(Effect::Deadline);
        }
    }
}

// Peers.
impl Replica {
    /// Returns the request for the group's owners, with a lookup if a round needs one. Returns `None` unless `to` is
    /// the directory.
    pub(super) fn poll_watch(&self, links: &Links, to: LinkId) -> Option<Message> {
        if to != self.directory {
            return None;
        }
        let needs_lookup = self.round > self.looked_up;
        let lookup =
            if needs_lookup { Some(Lookup { round: self.round, placement: links.placement }) } else { None };
        Some(Message::Watch(lookup))
    }

    /// Returns the subscription to `to`, with the round that it must confirm. Returns `None` if `to` is no source.
    pub(super) fn poll_subscription(&self, to: LinkId) -> Option<Message> {
        self.sources.get(to).map(|source| Message::Subscribe { id: source.id, round: source.wanted })
    }

    /// Adjusts the subscriptions to the directory's list of owners, and applies its answer to a lookup if there is one.
    pub(super) fn handle_owners(
        &mut self,
        links: &mut Links,
        from: LinkId,
        owners: &[LinkId],
        answer: Option<&Answer>,
    ) {
        if from != self.directory {
            return;
        }
        let before = std::mem::replace(&mut self.owners, owners.to_vec());
        sort(&mut self.owners);
        for id in owners {
            self.reconcile(links, *id);
        }
        if let Some(answer) = answer {
            self.handle_answer(links, answer);
        }
        // A former owner is reconciled last, so that it confirms the round while it is still a source.
        for id in before {
            self.reconcile(links, id);
        }
        self.advance(links);
    }

    /// Asks for the round's confirmation from the sources, and from the nodes that the directory cannot rule
    /// out.
    fn handle_answer(&mut self, links: &mut Links, answer: &Answer) {
        if answer.round <= self.looked_up {
            return;
        }
        let others = answer.unpromised.clone().unwrap_or_else(|| links.all.keys().copied().collect());
        for id in others.into_iter().chain(self.unpromised.clone()) {
            self.subscribe(links, id);
        }
        if answer.round == self.round {
            self.unpromised.clear();
        }
        for (id, source) in self.sources.iter_mut() {
            if !source.is_awaited() {
                source.synced = self.looked_up;
            }
            source.wanted = source.wanted.max(answer.round);
            links.mark(*id, Topic::Subscription, &self.group);
        }
        self.looked_up = answer.round;
    }

    /// Applies an owner's changes. The entries in `left` leave without a delay, and `synced` is the round that the
    /// owner confirms.
    pub(super) fn handle_changes(
        &mut self,
        links: &mut Links,
        from: LinkId,
        subscription: u64,
        changes: &[(u64, Option<Record>)],
        left: &[u64],
        synced: Option<u64>,
    ) {
        let Some(source) = self.sources.get_mut(from) else { return };
        if source.id != subscription && !links.breaks(Mutation::OldFeedApplied) {
            return;
        }
        if synced.is_some() {
            source.loaded = true;
        } else if !source.loaded {
            self.load_progress += 1;
        }
        let is_confirmed = synced.is_some_and(|round| round >= source.recall_round);
        if let Some(round) = synced
            && (is_confirmed || links.breaks(Mutation::RoundEndsWhilePinned))
        {
            source.synced = source.synced.max(round);
        }
        // The immediate leaves go before the first delayed removal. If a key loses an entry in each way, the delayed
        // one is then its last, and the key keeps its leave delay.
        let first_removal = changes.iter().take_while(|(_, record)| record.is_some()).count();
        let (before, after) = changes.split_at(first_removal);
        for (number, record) in before {
            self.apply(links, from, *number, record.clone(), Removal::Delayed);
        }
        for number in left {
            self.apply(links, from, *number, None, Removal::Immediate);
        }
        for (number, record) in after {
            self.apply(links, from, *number, record.clone(), Removal::Delayed);
        }
        if is_confirmed {
            self.end_recall(links, from);
        }
        self.reconcile(links, from);
        self.advance(links);
    }

    /// Removes the entries of a peer that went down. The open rounds that involved the peer list `name` as missing.
    pub(super) fn handle_link_down(&mut self, links: &mut Links, gone: LinkId, name: &NodeId) {
        if self.sources.get(gone).is_some() || (gone == self.directory && self.round > self.looked_up) {
            for watcher in self.starting.keys() {
                if let Some(reader) = self.readers.get_mut(watcher) {
                    reader.missing.insert(name.clone());
                }
            }
        }
        if links.breaks(Mutation::EntriesOutliveNode) {
            return;
        }
        let numbers = self.sources.get(gone).into_iter().flat_map(|source| source.entries.keys().copied());
        for number in numbers.collect::<Vec<_>>() {
            self.apply(links, gone, number, None, Removal::Delayed);
        }
        self.sources.remove(gone);
        self.end_recall(links, gone);
    }

    /// Moves the watch if the directory has changed. The subscriptions stay, so that no entry flickers.
    pub(super) fn handle_link_change(&mut self, links: &mut Links, changed: LinkId) {
        let before = self.directory;
        let after = links.directory_after(&self.group, self.directory, changed);
        if after != before {
            self.directory = after;
            links.mark(before, Topic::Watch, &self.group);
            if !links.breaks(Mutation::WatchNotMoved) {
                links.mark(after, Topic::Watch, &self.group);
            }
        }
        // The promises that were checked when the open rounds started are of the previous placement.
        self.skip_lookup(links);
        self.reconcile(links, changed);
        self.advance(links);
    }

    /// Subscribes to a node or unsubscribes from it, according to whether it may have entries.
    pub(super) fn reconcile(&mut self, links: &mut Links, id: LinkId) {
        let direct = links.all.get(&id).is_some_and(|link| link.is_direct());
        let is_idle = |source: &Source| source.entries.is_empty() && !source.is_awaited();
        if self.owners.binary_search(&id).is_ok() || (direct && !links.breaks(Mutation::NoDirectFallback)) {
            self.subscribe(links, id);
        } else if self.sources.get(id).is_some_and(is_idle) {
            self.sources.remove(id);
            links.mark(id, Topic::Subscription, &self.group);
        }
    }

    fn subscribe(&mut self, links: &mut Links, to: LinkId) {
        let Some(link) = links.all.get(&to) else { return };
        if self.sources.get(to).is_some() {
            return;
        }
        let peer = link.peer.clone();
        let id = links.next_number();
        let source = Source {
            peer,
            id,
            entries: SmallMap::default(),
            wanted: 0,
            synced: 0,
            recall_round: 0,
            loaded: false,
        };
        self.sources.get_or_insert(to, source);
        links.mark(to, Topic::Subscription, &self.group);
    }

    /// Ends the rounds for which every owner has confirmed or is suspect.
    pub(super) fn advance(&mut self, links: &mut Links) {
        if self.starting.is_empty() {
            return;
        }
        if links.is_suspect(self.directory) {
            self.skip_lookup(links);
        }
        let awaited =
            self.sources.iter().filter(|(id, source)| source.is_awaited() && !links.is_suspect(**id));
        let complete = awaited.map(|(_, source)| source.synced).fold(self.looked_up, u64::min);
        let first = |starting: &SmallMap<u64, ()>| starting.keys().next().copied();
        while let Some(watcher) = first(&self.starting).filter(|watcher| *watcher <= complete) {
            self.finish_round(links, watcher);
        }
    }

    /// Sets or removes one entry, and logs the difference if there is one.
    fn apply(
        &mut self,
        links: &mut Links,
        from: LinkId,
        number: u64,
        record: Option<Record>,
        removal: Removal,
    ) {
        let Some(Source { peer, entries, .. }) = self.sources.get_mut(from) else { return };
        let entry = |record| Entry::new(peer, number, record);
        let event = match (entries.get_mut(&number), record) {
            (None, None) => return,
            (Some(old), Some(new)) if old.meta == new.meta => return,
            (Some(old), Some(new)) => {
                // The key stays, so that `keys` is right whatever the peer sends.
                let new = Record::new(old.key.clone(), new.meta.clone());
                entry(new.clone()).into_update(std::mem::replace(old, new))
            }
            (None, Some(new)) => {
                let new = links.records.share(new);
                let first = self.keys.get_mut(&new.key).map(|count| *count += 1).is_none();
                if first {
                    self.keys.insert(new.key.clone(), 1);
                }
                entries.insert(number, new.clone());
                PresenceEvent::Join { entry: entry(new), first }
            }
            (Some(_), None) => {
                let Some(old) = entries.remove(&number) else { return };
                let mut last = true;
                if let Some(count) = self.keys.get_mut(&old.key) {
                    *count -= 1;
                    last = *count == 0;
                }
                if last {
                    self.keys.remove(&old.key);
                }
                PresenceEvent::Leave { entry: entry(old), last }
            }
        };
        let is_delayed = removal == Removal::Delayed || links.breaks(Mutation::ImmediateLeaveDelayed);
        for (delay, view) in &mut self.views {
            view.handle_diff(links, if is_delayed { *delay } else { Duration::ZERO }, event.clone());
        }
        self.log.push(event, links.settings.log_bytes);
        self.wake(links);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Settings, link_id};
    use super::*;
    use crate::types::Incarnation;

    // Catches: a search that relies on the sender's order, and a scan of the list for each of its owners, which
    // does not end in a test's time.
    #[test]
    fn a_long_unsorted_list_of_owners_is_handled() {
        let peer = Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN);
        let (id, mut links) = (link_id(&peer), Links::new(peer, Settings::default()));
        let mut replica = Replica::new(&links, "g".into(), 1);
        let owners: Vec<LinkId> = std::iter::once(id).chain(0..500_000).collect();
        replica.handle_owners(&mut links, id, &owners, None);
        assert!(replica.poll_subscription(id).is_some());
    }
}
