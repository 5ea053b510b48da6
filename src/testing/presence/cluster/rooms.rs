//! The steps and checks for leave delays, queries and group events.
//!
//! The schedule is divided into *periods*, each of which ends with a healed and quiescent cluster. Group events are
//! checked per period, because their guarantees depend on the number of failures in it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::super::RoomStep;
use super::super::oracle::{Live, Observer, Truth, require};
use super::{Cluster, group};
use crate::presence::node::Node;
use crate::presence::node::message::Question;
use crate::presence::{EntryId, GroupEvent, PresenceEvent, Snapshot};
use crate::testing::kit::Checked;
use crate::testing::oracle::Violation;
use crate::types::{Group, NodeId};

pub(super) const DELAY: Duration = Duration::from_secs(1);

/// A node's stream of group events.
pub(super) struct Stream {
    pub(super) number: u64,
    /// The query that confirms that the peers know of the stream. No event is read before it has ended.
    opening: Option<u64>,
    /// True while the stream waits to be woken, and is therefore not polled.
    pub(super) parked: bool,
}

/// The events since the cluster was last healed and quiescent.
#[derive(Default)]
struct Period {
    failures: usize,
    restarts: usize,
    /// The node that reported each group's last event.
    reporters: BTreeMap<Group, usize>,
    /// The groups whose last event came from a node that crashed while groups were moving between streams.
    orphaned: BTreeSet<Group>,
    /// True if a stream was opened or closed.
    streams_changed: bool,
    /// The nodes whose stream has been open throughout.
    listeners: BTreeSet<usize>,
    /// The entries that existed at the start.
    initial: BTreeSet<EntryId>,
    /// The pairs of nodes whose session has ended.
    cut: BTreeSet<(usize, usize)>,
    /// The groups that must be reported as vacated, unless they have entries at the end.
    owed: BTreeSet<Group>,
}

/// The state of the checks of leave delays, queries and group events.
#[derive(Default)]
pub(super) struct Rooms {
    pub(super) now: Duration,
    /// The time at which each entry was removed, or its owner first lacked a session.
    pub(super) gone_at: BTreeMap<EntryId, Duration>,
    /// The entries that were removed with `leave_now`.
    pub(super) left_now: Truth,
    /// The open queries, each with its key unless it is a count.
    pub(super) queries: Vec<(Observer, Option<String>)>,
    pub(super) streams: BTreeMap<usize, Stream>,
    /// The leave delay of those streams.
    stream_delay: Duration,
    /// The nodes and groups that have had a watcher with a delay.
    delayed: BTreeSet<(usize, Group)>,
    /// The groups that are occupied according to the events.
    announced: BTreeSet<Group>,
    period: Period,
}

impl Rooms {
    /// Requires `group`, which has had a confirmed entry, to be reported as vacated if it ends the period empty. Does
    /// nothing after a failure or once the period's first streams have closed, because the entry's owner may then have
    /// known of no stream.
    pub(super) fn owe(&mut self, group: &Group) {
        if self.period.failures == 0 && !self.period.listeners.is_empty() {
            self.period.owed.insert(group.clone());
        }
    }

    pub(super) fn handle_failure(&mut self) {
        self.period.failures += 1;
    }

    pub(super) fn handle_cut(&mut self, a: usize, b: usize) {
        self.period.cut.extend([(a, b), (b, a)]);
    }

    pub(super) fn handle_restart(&mut self, at: usize) {
        let period = &mut self.period;
        if period.failures > 0 || period.streams_changed {
            for (group, reporter) in &period.reporters {
                if *reporter == at {
                    period.orphaned.insert(group.clone());
                }
            }
        }
        period.restarts += 1;
        self.handle_failure();
        self.queries.retain(|(observer, _)| observer.node != at);
        self.streams.remove(&at);
        self.period.listeners.remove(&at);
    }
}

// Steps.
impl Cluster {
    /// Chooses whether the streams of group events have a leave delay.
    pub(in super::super) fn with_delayed_vacancies(mut self, is_delayed: bool) -> Self {
        self.rooms.stream_delay = if is_delayed { DELAY } else { Duration::ZERO };
        self
    }

    pub(super) fn apply_room_step(&mut self, step: RoomStep) -> Checked {
        match step {
            RoomStep::Watch { node, group: index } => self.watch_with_delay(node, group(index)),
            RoomStep::Query { node, group: index, key } => self.query(node, group(index), key),
            RoomStep::Listen(node) => self.toggle_stream(node),
            RoomStep::ReadEvent(node) => _ = self.read_group_event(node)?,
            RoomStep::Wait(millis) => self.wait(Duration::from_millis(millis)),
            RoomStep::EndPeriod { keeps_cut } => {
                self.end_faults();
                if keeps_cut {
                    self.check_lasting_cut()?;
                }
                self.settle_sessions(|_| true);
                self.check_recall()?;
                self.check_converged()?;
                self.end_period()?;
            }
        }
        Ok(())
    }

    fn watch_with_delay(&mut self, node: usize, group: Group) {
        self.rooms.delayed.insert((node, group.clone()));
        self.watch(node, group, DELAY);
    }

    fn query(&mut self, node: usize, group: Group, key: Option<usize>) {
        let key = key.map(|key| format!("k{key}"));
        let question =
            key.as_deref().map_or(Question::Count, |key| Question::Key { key: key.into(), after: 0 });
        let number = self.input(node, |node| node.query(&group, question));
        let mut observer = self.observer(node, group, number);
        if let Some(at_start) = &mut observer.at_start {
            at_start.retain(|_, live| key.as_ref().is_none_or(|key| *key == live.key));
        }
        observer.parked = true;
        self.rooms.queries.push((observer, key));
    }

    /// Closes the node's stream of group events if it is open, and opens it otherwise.
    fn toggle_stream(&mut self, node: usize) {
        self.rooms.period.streams_changed = true;
        self.rooms.period.listeners.remove(&node);
        let delay = self.rooms.stream_delay;
        if let Some(stream) = self.rooms.streams.remove(&node) {
            self.input(node, |listener| stream.opening.and_then(|query| listener.take_outcome(query)));
            self.input(node, Node::unlisten);
        } else if let Some((number, query)) = self.input(node, |listener| listener.listen(delay)) {
            self.rooms.streams.insert(node, Stream { number, opening: Some(query), parked: false });
        }
    }

    /// Opens a stream on the last node if no node has one, so that the pending reports are read.
    pub(super) fn ensure_stream(&mut self) {
        if self.rooms.streams.is_empty() {
            self.toggle_stream(self.hosts.len() - 1);
        }
    }

    pub(super) fn close_streams(&mut self) {
        let listeners: Vec<usize> = self.rooms.streams.keys().copied().collect();
        for node in listeners {
            self.toggle_stream(node);
        }
    }

    /// Advances time, and wakes the nodes whose deadline has passed.
    pub(super) fn wait(&mut self, time: Duration) {
        self.rooms.now += time;
        for at in 0..self.hosts.len() {
            if self.hosts[at].deadline.is_some_and(|due| due <= self.rooms.now) {
                self.hosts[at].deadline = self.input(at, |node| node.next_deadline());
            }
        }
    }
}

// Checks.
impl Cluster {
    /// Marks the watchers that must report the leave of an entry without delay, because their node has received the
    /// entry from its owner and will also receive the removal.
    pub(super) fn expect_immediate_leave(&mut self, id: &EntryId, live: &Live) {
        self.rooms.left_now.insert(id.clone(), live.clone());
        let has_entry = |observer: &Observer| {
            observer.entries.contains_key(id) && !observer.disconnected.contains(&live.node)
        };
        // Only a watcher without a delay shows that its node has the entry from the owner. One with a delay may have
        // recalled the entry from a third node.
        let mut nodes = BTreeSet::new();
        for observer in &self.observers {
            if observer.delay.is_zero() && has_entry(observer) {
                nodes.insert(observer.node);
            }
        }
        for observer in &mut self.observers {
            if nodes.contains(&observer.node) && has_entry(observer) {
                observer.must_leave.insert(id.clone(), live.node);
            }
        }
    }

    /// Checks that the watchers marked by [`Self::expect_immediate_leave`] have reported the leave. Call it in a
    /// quiescent cluster before any time passes, so that no leave delay can have expired.
    pub(super) fn check_immediate_leaves(&mut self) -> Checked {
        for index in 0..self.observers.len() {
            for (id, owner) in std::mem::take(&mut self.observers[index].must_leave) {
                self.read(index)?;
                let Observer { entries, disconnected, number, node, .. } = &self.observers[index];
                require(
                    !entries.contains_key(&id) || disconnected.contains(&owner),
                    "immediate leave",
                    || format!("watcher {number} on n{node} still has {id}"),
                )?;
            }
        }
        Ok(())
    }

    /// Checks the outcome of each query that has ended.
    pub(super) fn read_queries(&mut self) -> Checked {
        while let Some(index) = self.rooms.queries.iter().position(|(observer, _)| !observer.parked) {
            let (mut observer, key) = self.rooms.queries.remove(index);
            let outcome = self.input(observer.node, |node| node.take_outcome(observer.number));
            require(outcome.is_some(), "query ends", || format!("{observer:?} was woken early"))?;
            let outcome = outcome.unwrap_or_default();
            let mut entries: Vec<_> = outcome.entries.into_iter().map(|(entry, _)| entry).collect();
            entries.sort_by(|a, b| a.id().cmp(b.id()));
            let snapshot = Snapshot { entries, missing: outcome.missing.into_iter().collect() };
            self.report.queries += 1;
            if let Some(key) = key {
                let is_exact = snapshot.entries.iter().all(|entry| entry.key() == key);
                require(is_exact, "entries of one key", || format!("{snapshot:?} for {key}"))?;
                observer.observe(&self.truth, PresenceEvent::Snapshot(snapshot))?;
            } else {
                let added = self.tracked.len() - observer.tracked_before.len();
                observer.check_count(&self.truth, outcome.count as usize, added, &snapshot.missing)?;
            }
        }
        Ok(())
    }

    /// Checks the next event of a node's stream. Returns false if there is none.
    fn read_group_event(&mut self, node: usize) -> Result<bool, Violation> {
        let Some(stream) = self.rooms.streams.get_mut(&node) else { return Ok(false) };
        if stream.parked || stream.opening.is_some_and(|query| self.hosts[node].node.is_asking(query)) {
            return Ok(false);
        }
        stream.parked = true;
        if let Some(query) = stream.opening.take() {
            self.input(node, |node| node.take_outcome(query));
        }
        let Some(event) = self.input(node, Node::poll_group_event) else { return Ok(false) };
        if let Some(stream) = self.rooms.streams.get_mut(&node) {
            stream.parked = false;
        }
        self.report.group_events += 1;
        let Rooms { announced, period, .. } = &mut self.rooms;
        let describe = || format!("n{node} reported {event:?}");
        if let GroupEvent::Occupied(group) | GroupEvent::Vacated(group) = &event {
            period.reporters.insert(group.clone(), node);
            period.orphaned.remove(group);
        }
        let is_change = match &event {
            GroupEvent::Occupied(group) => announced.insert(group.clone()),
            GroupEvent::Vacated(group) => {
                let mut initial = period.initial.iter().filter_map(|id| self.truth.get(id));
                let is_known = |owner| {
                    let is_intact = |a, b| a == b || !period.cut.contains(&(a, b));
                    (0..self.hosts.len()).any(|via| is_intact(node, via) && is_intact(via, owner))
                };
                let in_use = initial.any(|live| live.group == *group && is_known(live.node));
                require(!in_use, "no false vacancy", describe)?;
                period.owed.remove(group);
                announced.remove(group)
            }
            GroupEvent::Lagged { .. } => return require(false, "no lag", describe).map(|()| false),
        };
        require(is_change || period.failures > 0 || period.streams_changed, "reported once", describe)?;
        Ok(true)
    }

    /// Reads group events until the cluster is quiescent.
    fn read_group_events(&mut self) -> Checked {
        let mut idle_rounds = 0;
        for _ in 0..1_000 {
            self.run()?;
            self.wait(self.rooms.stream_delay);
            idle_rounds += 1;
            for node in 0..self.hosts.len() {
                while self.read_group_event(node)? {
                    idle_rounds = 0;
                }
                self.tick(node);
            }
            // A node takes two ticks to hand the reporting of a group to another, and a third to repeat its count of
            // the entries. A leave delay takes one more round.
            if idle_rounds == 5 + usize::from(!self.rooms.stream_delay.is_zero()) {
                return Ok(());
            }
        }
        Err(Violation::new("quiescence", "the group events do not stop"))
    }

    /// Heals all links but one, and checks the group events if a node that reaches all others has a stream.
    pub(super) fn check_lasting_cut(&mut self) -> Checked {
        let Some((a, b)) = self.mesh.pairs().find(|(a, b)| self.mesh.link(*a, *b).0.broken) else {
            return Ok(());
        };
        self.settle_sessions(|pair| pair != (a, b) && pair != (b, a));
        self.read_group_events()?;
        if self.rooms.streams.keys().any(|node| ![a, b].contains(node)) {
            self.check_last_events()?;
        }
        Ok(())
    }

    /// Checks that the last event of each group matches its entries, and returns the groups that have entries.
    fn check_last_events(&self) -> Result<BTreeSet<Group>, Violation> {
        let occupied: BTreeSet<Group> = self.truth.values().map(|live| live.group.clone()).collect();
        let Rooms { announced, period, streams, .. } = &self.rooms;
        if streams.is_empty() {
            return Ok(occupied);
        }
        let wrong: Vec<_> =
            occupied.difference(announced).filter(|group| !period.orphaned.contains(*group)).collect();
        require(wrong.is_empty(), "last event is true", || format!("{wrong:?} have entries"))?;
        // A pending `Vacated` event may be lost if both nodes that store it fail, or if its node knows of no stream.
        let is_kept = (period.failures == 0 || !period.streams_changed)
            && (period.restarts == 0 || period.failures == 1);
        if is_kept && !period.listeners.is_empty() {
            let wrong: Vec<_> = announced.difference(&occupied).collect();
            require(wrong.is_empty(), "last event is true", || format!("{wrong:?} are empty"))?;
        }
        Ok(occupied)
    }

    /// Lets the nodes notice all faults, heals them, and returns the groups whose last event is then `Occupied`.
    #[cfg(test)]
    pub(in super::super) fn announced_after_heal(&mut self) -> Result<BTreeSet<Group>, Violation> {
        self.end_faults();
        self.settle_sessions(|_| false);
        self.run()?;
        self.settle_sessions(|_| true);
        self.read_group_events()?;
        Ok(self.rooms.announced.clone())
    }

    /// Reads all group events of a healed cluster, checks that none is lacking, and starts the next period.
    pub(super) fn end_period(&mut self) -> Checked {
        self.read_group_events()?;
        let occupied = self.check_last_events()?;
        let Rooms { announced, period, streams, .. } = &self.rooms;
        let has_stream = !streams.is_empty();
        if period.failures <= 1 && has_stream {
            let lost: Vec<&Group> = period.owed.difference(&occupied).collect();
            require(lost.is_empty(), "vacancy reported", || format!("{lost:?} are empty"))?;
        }
        if period.failures <= 1 && !period.listeners.is_empty() {
            let lost: Vec<&Group> = occupied.difference(announced).collect();
            require(lost.is_empty(), "first entry reported", || format!("{lost:?} have entries"))?;
        }
        // Without a stream, what is owed waits for a later period.
        let still_owed = if period.failures == 0 { period.owed.clone() } else { BTreeSet::new() };
        self.rooms.announced.clone_from(&occupied);
        self.rooms.period = Period {
            listeners: self.rooms.streams.keys().copied().collect(),
            initial: self.truth.keys().cloned().collect(),
            owed: if has_stream { occupied } else { still_owed },
            ..Period::default()
        };
        Ok(())
    }

    /// Checks that a node's first watcher with a delay sees the keys that such a watcher on another node sees, also
    /// while a third node is silent.
    fn check_recall(&mut self) -> Checked {
        self.run()?;
        let Some(index) = self.observers.iter().position(|observer| !observer.delay.is_zero()) else {
            return Ok(());
        };
        let group = self.observers[index].group.clone();
        let is_new = |node: &usize| !self.rooms.delayed.contains(&(*node, group.clone()));
        let Some(node) = (0..self.hosts.len()).find(is_new) else { return Ok(()) };
        let silent = (0..self.hosts.len()).find(|other| ![node, self.observers[index].node].contains(other));
        if let Some(silent) = silent {
            self.stalled.insert((silent, node));
            self.suspect(node, silent, true);
        }
        self.watch_with_delay(node, group);
        self.run()?;
        self.end_faults();
        self.read(index)?;
        let keys = |observer: &Observer| -> BTreeSet<String> {
            observer.entries.values().map(|entry| entry.key().to_owned()).collect()
        };
        let earlier = keys(&self.observers[index]);
        let later = self.observers.last().map(keys).unwrap_or_default();
        require(later.is_superset(&earlier), "delay survives a move", || {
            format!("n{node} has {later:?}, not {earlier:?}")
        })
    }

    /// Checks each node's list of its own groups. Also checks that its watchers and queries name as missing exactly the
    /// nodes that it cannot reach but one of its peers can.
    pub(super) fn check_nodes(&mut self) -> Checked {
        let group = group(0);
        for node in 0..self.hosts.len() {
            let own = self.truth.values().filter(|live| live.node == node).map(|live| &live.group);
            let is_exact = self.hosts[node].node.groups_after(&[]).eq(own.collect::<BTreeSet<_>>());
            require(is_exact, "local groups", || {
                format!("n{node} lists other groups than its entries have")
            })?;

            let via_peer = |far: &usize| {
                (0..self.hosts.len()).any(|via| self.is_intact(node, via) && self.is_intact(via, *far))
            };
            let far = (0..self.hosts.len()).filter(|far| !self.is_intact(node, *far)).filter(via_peer);
            let expected: BTreeSet<NodeId> = far.map(|far| self.hosts[far].peer.node.clone()).collect();
            let watcher = self.input(node, |node| node.watch(&group, Duration::ZERO));
            let query = self.input(node, |node| node.query(&group, Question::Count));
            self.run()?;
            let listed =
                self.hosts[node].node.count(&group, watcher).map(|count| count.missing).unwrap_or_default();
            let counted = self.input(node, |node| node.take_outcome(query)).unwrap_or_default().missing;
            self.input(node, |node| node.unwatch(&group, watcher));
            require(
                listed.iter().eq(&expected) && counted.iter().eq(&expected),
                "unreached nodes named",
                || format!("n{node} names {listed:?} and {counted:?} instead of {expected:?}"),
            )?;
        }
        Ok(())
    }
}
