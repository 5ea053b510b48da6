//! The fuzz target for presence batches.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Input, peer};
use crate::presence::node::message::{Batch, Question};
use crate::presence::node::{LinkId, Node, Removal, Settings, link_id};
use crate::presence::{Entry, EntryId, PresenceEvent, Record};
use crate::types::{Group, Peer};

const DELAY: Duration = Duration::from_secs(1);

/// Fuzzes the batch decoder, and a presence node whose peers send arbitrary batches.
///
/// The input is a list of commands: a peer connects, goes down, becomes suspect, sends a batch or acknowledges
/// one; the application tracks, untracks, watches, unwatches or reads; a tick passes. A command to watch also starts a
/// query and a second watcher with a leave delay. The node has a stream of group events while it has watchers.
///
/// Batches must survive a round trip, and a watcher's diffs must fit its snapshot and add up to the node's count. No
/// state may remain once the peers, the entries and the watchers are gone, and a last stream has been read.
pub fn presence_batch(input: &[u8]) -> bool {
    let Some(me) = peer("a", 1) else { return false };
    let Some(b) = peer("b", 1) else { return false };
    let Some(c) = peer("c", 1) else { return false };
    let settings = Settings { batch_bytes: 256, log_bytes: 1024, ..Settings::default() };
    let own = link_id(&me);
    let node = Node::new(me, settings);
    let mut harness = Harness {
        node,
        own,
        entries: Vec::new(),
        watchers: Vec::new(),
        now: Duration::ZERO,
        accepted: false,
    };
    let mut input = Input(input);
    while let Some(command) = input.byte() {
        harness.command(command, if command & 16 == 0 { &b } else { &c }, &mut input);
        harness.settle();
    }
    for peer in [&b, &c] {
        harness.node.handle_peer_down(link_id(peer));
    }
    harness.node.untrack_all();
    harness.settle();
    for watcher in &mut harness.watchers {
        harness.node.finish_round(&watcher.group, watcher.number);
        watcher.read(&mut harness.node);
        assert_eq!(watcher.entries, BTreeMap::new(), "entries must go with their owners");
        watcher.close(&mut harness.node);
    }
    harness.read_last_stream();
    assert_eq!(harness.node.tenures_len(), 0, "a stream must conclude every ended tenure");
    harness.node.handle_time(Duration::MAX);
    harness.settle();
    assert_eq!(harness.node.state_len(), 0, "state must go with the peers and the watchers");
    harness.accepted
}

struct Harness {
    node: Node,
    /// The node's link to itself.
    own: LinkId,
    /// The group and the number of each entry that the application tracks.
    entries: Vec<(Group, u64)>,
    watchers: Vec<Watcher>,
    now: Duration,
    /// True once a fuzzed batch has been decoded.
    accepted: bool,
}

impl Harness {
    /// Runs one command. The low four bits select the action, and the top three the group.
    fn command(&mut self, command: u8, peer: &Peer, input: &mut Input<'_>) {
        let node = &mut self.node;
        let link = link_id(peer);
        let group = Group::from([b'0' + (command >> 5)].as_slice());
        match command & 15 {
            0 => node.handle_peer_up(peer.clone()),
            1 => node.handle_peer_down(link),
            2..=5 => {
                if let Some(batch) = Batch::decode(input.bytes()) {
                    check_round_trip(&batch);
                    node.handle_batch(link, &batch);
                    self.accepted = true;
                }
            }
            6 => {
                if let Some(batch) = node.poll_batch(link) {
                    check_round_trip(&batch);
                }
                node.handle_ack(link);
            }
            7 => node.handle_suspects(std::slice::from_ref(peer)),
            8 => node.handle_suspects(&[]),
            9 => {
                self.now += DELAY / 2;
                node.handle_time(self.now);
                node.handle_tick();
            }
            10 => self.entries.push(node.track(group, Record::new("k".into(), [command].into()))),
            11 => {
                let removal = if command & 16 == 0 { Removal::Delayed } else { Removal::Immediate };
                if let Some((group, number)) = self.entries.pop() {
                    node.untrack(&group, number, removal);
                }
            }
            12 if self.watchers.len() < 8 => {
                let number = node.watch(&group, Duration::ZERO);
                let delayed = node.watch(&group, DELAY);
                node.recall(&group, DELAY);
                let query = node.query(&group, Question::Key { key: "k".into(), after: 0 });
                let leave_delay = if command & 16 == 0 { Duration::ZERO } else { DELAY };
                if let Some((_, opening)) = node.listen(leave_delay) {
                    node.take_outcome(opening);
                }
                self.watchers.push(Watcher { group, number, delayed, query, entries: BTreeMap::new() });
            }
            13 => {
                if let Some(watcher) = self.watchers.pop() {
                    watcher.close(node);
                }
                if self.watchers.is_empty() {
                    node.unlisten();
                }
            }
            14 => {
                for watcher in &self.watchers {
                    node.finish_round(&watcher.group, watcher.number);
                }
            }
            _ => {
                for watcher in &mut self.watchers {
                    watcher.read(node);
                }
            }
        }
    }

    /// Replaces the stream of group events with one that has no leave delay, reads all of it, and closes it.
    fn read_last_stream(&mut self) {
        self.node.unlisten();
        self.settle();
        if let Some((_, opening)) = self.node.listen(Duration::ZERO) {
            self.node.take_outcome(opening);
        }
        self.settle();
        while self.node.poll_group_event().is_some() {
            self.settle();
        }
        self.node.unlisten();
    }

    /// Runs the node's link to itself until it is idle.
    fn settle(&mut self) {
        while let Some(batch) = self.node.poll_batch(self.own) {
            self.node.handle_batch(self.own, &batch);
            self.node.handle_ack(self.own);
        }
        self.node.poll_effects();
    }
}

fn check_round_trip(batch: &Batch) {
    let again = postcard::to_allocvec(batch).ok().and_then(|bytes| Batch::decode(&bytes));
    assert_eq!(again.as_ref(), Some(batch), "a batch must survive a round trip");
}

/// A watcher, and the entries according to the events that it has read.
struct Watcher {
    group: Group,
    number: u64,
    /// The number of a second watcher of the group, which has a leave delay. Its events are not checked.
    delayed: u64,
    query: u64,
    entries: BTreeMap<EntryId, Entry>,
}

impl Watcher {
    fn close(&self, node: &mut Node) {
        node.unwatch(&self.group, self.number);
        node.unwatch(&self.group, self.delayed);
        node.take_outcome(self.query);
    }

    /// Applies all pending events, and compares the resulting entries with the node's count.
    fn read(&mut self, node: &mut Node) {
        while node.poll_group_event().is_some() || node.poll_event(&self.group, self.delayed).is_some() {}
        if node.is_starting(&self.group, self.number) {
            return;
        }
        while let Some(event) = node.poll_event(&self.group, self.number) {
            self.apply(event);
        }
        let keys: BTreeSet<&str> = self.entries.values().map(Entry::key).collect();
        let count = node.count(&self.group, self.number).map(|count| (count.entries, count.keys));
        assert_eq!(count, Some((self.entries.len(), keys.len())), "the events must add up to the count");
    }

    fn apply(&mut self, event: PresenceEvent) {
        match event {
            PresenceEvent::Snapshot(snapshot) => {
                self.entries =
                    snapshot.entries.into_iter().map(|entry| (entry.id().clone(), entry)).collect();
            }
            PresenceEvent::Join { entry, first } => {
                assert_eq!(first, !self.has_key(entry.key()), "wrong `first` for {entry:?}");
                assert_eq!(self.entries.insert(entry.id().clone(), entry), None, "an entry joined twice");
            }
            PresenceEvent::Update { entry } => {
                let old = self.entries.insert(entry.id().clone(), entry.clone());
                assert_eq!(entry.previous_meta(), old.as_ref().map(Entry::meta), "wrong previous metadata");
                assert!(old.is_some_and(|old| old.key() == entry.key()), "{entry:?} had not joined");
            }
            PresenceEvent::Leave { entry, last } => {
                assert_eq!(self.entries.remove(entry.id()).as_ref(), Some(&entry), "an unknown entry left");
                assert_eq!(last, !self.has_key(entry.key()), "wrong `last` for {entry:?}");
            }
        }
    }

    fn has_key(&self, key: &str) -> bool {
        self.entries.values().any(|entry| entry.key() == key)
    }
}
