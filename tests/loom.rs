//! Model-checks the locks and atomics of the production `Node` with loom, which explores thread
//! interleavings.
//!
//! Run `.ci/soak loom`. It turns debug assertions off, because the invariant checks read all state, which
//! multiplies the interleavings.

#![cfg(muster_loom)]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "helpers of tests")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use loom::thread;
use muster_router::testing::node::{
    Audience, Cast, DataMessage, Effect, JoinStart, Message, Mutation, NewCast, Node, NodeEvent, Outbound,
    Rules, Sent, Settings, Ticket, Wire, broadcast, effects,
};
use muster_router::transport::Lane;
use muster_router::{Config, Group, Incarnation, NodeId, Peer, Ring, Standing, Status, View};

struct NullWire;

impl Wire for NullWire {
    fn try_send(&mut self, _: &Peer, _: DataMessage<&Cast>, _: &Bytes) -> Sent {
        Sent::Accepted
    }
}

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::new(1).unwrap())
}

const NOW: Duration = Duration::ZERO;

fn node() -> Node<u8> {
    node_under(Rules::all())
}

fn settings(rules: Rules) -> Settings {
    let mut settings = Settings::from(&Config::default());
    settings.ring.vnodes = 4;
    settings.shards = 1;
    settings.rules = rules;
    settings
}

fn node_under(rules: Rules) -> Node<u8> {
    Node::new(peer("a"), settings(rules), NOW)
}

/// Plays `other` as a peer with the same view and acknowledges every message. Returns the groups that the
/// node transferred or claimed.
fn acknowledge_all(node: &Node<u8>, other: &Peer) -> Vec<Group> {
    let mut moved = Vec::new();
    for _ in 0..8 {
        while node.work(NOW) {}
        while let Some(message) = Lane::ALL.into_iter().find_map(|lane| poll(node, other, lane)) {
            let reply = match message {
                Message::Leaving { round } => Message::LeavingAck { round },
                Message::Announce { version, hash } => Message::Announce { version, hash },
                Message::Data { round, index, last, groups, .. } => {
                    moved.extend(groups);
                    // After the last chunk of a transfer, the peer announces the same view.
                    if let Some(hash) = last {
                        let message = Message::Announce { version: round, hash };
                        node.handle_message(other, message, &mut NullWire, NOW);
                    }
                    Message::DataAck { round, chunks: index + 1, complete: last.is_some() }
                }
                Message::Claims { call, claims } => {
                    moved.extend(claims.into_iter().map(|(group, _)| group));
                    Message::ClaimsAck { calls: vec![call] }
                }
                _ => continue,
            };
            node.handle_message(other, reply, &mut NullWire, NOW);
        }
    }
    moved
}

/// A node that is `Ready` with `b`.
fn ready(rules: Rules) -> Node<u8> {
    let node = node_under(rules);
    node.handle_discovery_settled(NOW);
    node.handle_peer_up(peer("b"), &mut NullWire, NOW);
    acknowledge_all(&node, &peer("b"));
    assert_eq!(node.with_published(|p| p.status), Status::Ready);
    node
}

fn routed_by(node: &Node<u8>, router: &Peer) -> Group {
    let names = (0..).map(|i| Group::from(format!("g{i}").as_str()));
    names.into_iter().find(|g| node.with_published(|p| p.router(g.as_bytes()) == router)).unwrap()
}

/// Like [`explore`], with a bound on preemptions, for checks whose full state space is too large.
fn explore_bounded(preemptions: usize, check: impl Fn() + Sync + Send + 'static) -> usize {
    count_interleavings(Some(preemptions), check)
}

/// Runs `check` under every interleaving and returns their number.
fn explore(check: impl Fn() + Sync + Send + 'static) -> usize {
    count_interleavings(None, check)
}

fn count_interleavings(preemptions: Option<usize>, check: impl Fn() + Sync + Send + 'static) -> usize {
    let count = Arc::new(AtomicUsize::new(0));
    let counted = count.clone();
    let mut builder = loom::model::Builder::new();
    builder.max_branches = 100_000;
    builder.preemption_bound = preemptions;
    builder.check(move || {
        counted.fetch_add(1, Ordering::Relaxed);
        check();
    });
    count.load(Ordering::Relaxed)
}

/// While a group's only source goes down, the router either targets that source or floods. It never returns
/// an empty target list.
#[test]
fn a_routing_decision_is_complete_while_a_source_goes_down() {
    decide_while_a_source_goes_down(Rules::all());
}

/// Mutation test: if the router does not check its view again after reading the row, some interleaving yields
/// an empty target list.
#[test]
#[should_panic(expected = "a decision without the only source")]
fn a_routing_decision_must_recheck_the_view() {
    decide_while_a_source_goes_down(Rules::broken(Mutation::NoSecondLook));
}

fn decide_while_a_source_goes_down(rules: Rules) {
    let decided = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    let counted = decided.clone();
    let seen = explore(move || {
        let node = Arc::new(ready(rules));
        let group = routed_by(&node, &peer("a"));
        let claims = Message::Claims { call: 1, claims: vec![(group.clone(), 9)] };
        node.handle_message(&peer("b"), claims, &mut NullWire, NOW);
        let sender = node.with_published(|p| p.hash);
        let writer = {
            let node = node.clone();
            thread::spawn(move || {
                node.handle_peer_down(&peer("b"), &mut NullWire, NOW);
                while node.work(NOW) {} // drops the rows
            })
        };
        let targets = node.targets(group.as_bytes(), sender);
        counted[usize::from(targets.is_ok())].fetch_add(1, Ordering::Relaxed);
        if let Ok(targets) = targets {
            assert_eq!(targets.as_slice(), [peer("b").node], "a decision without the only source");
        }
        writer.join().unwrap();
        assert!(node.targets(group.as_bytes(), sender).is_err(), "the view has changed");
    });
    println!("{seen} interleavings, {decided:?} floods and decisions");
    assert!(
        decided.iter().all(|count| count.load(Ordering::Relaxed) > 0),
        "both outcomes must occur: {decided:?}"
    );
}

/// Notes whether a broadcast was sent, or recorded for the peers that are absent.
struct Witness {
    is_recording: Arc<loom::sync::atomic::AtomicBool>,
    is_covered: bool,
}

impl Wire for Witness {
    fn try_send(&mut self, _: &Peer, _: DataMessage<&Cast>, _: &Bytes) -> Sent {
        self.is_covered = true;
        Sent::Accepted
    }

    fn broadcast_accepted(&mut self, _: &Group) {
        self.is_covered |= self.is_recording.load(Ordering::SeqCst);
    }
}

/// A broadcast looks its holders up before it takes the relay's lock. A peer that connects meanwhile gets the
/// broadcast, or else finds it in the record of its absence.
#[test]
fn a_peer_that_connects_during_a_lookup_gets_the_broadcast_or_a_gap() {
    broadcast_while_a_peer_connects(Rules::all());
}

#[test]
#[should_panic(expected = "neither sent nor recorded")]
fn a_lookup_must_be_rechecked_under_the_lock() {
    broadcast_while_a_peer_connects(Rules::broken(Mutation::NoSecondLook));
}

fn broadcast_while_a_peer_connects(rules: Rules) {
    let seen = explore_bounded(2, move || {
        let group = routed_by(&ready(rules), &peer("b"));
        let node = Arc::new(node_under(rules));
        node.handle_discovery_settled(NOW);
        while node.work(NOW) {}
        assert_eq!(node.with_published(|p| p.status), Status::Ready);
        let is_recording = Arc::new(loom::sync::atomic::AtomicBool::new(true));
        let mut wire = Witness { is_recording: is_recording.clone(), is_covered: false };
        let connector = {
            let node = node.clone();
            thread::spawn(move || {
                node.handle_peer_up(peer("b"), &mut NullWire, NOW);
                // As in the driver. Taking the effects waits for a broadcast that has read the earlier view.
                drop(effects(&node));
                is_recording.store(false, Ordering::SeqCst);
                acknowledge_all(&node, &peer("b"));
            })
        };
        let (body, headers) = (Bytes::new(), Vec::new());
        let cast = NewCast {
            group,
            body,
            except: None,
            headers,
            at_most_once: false,
            audience: Audience::Group,
            ticket: None,
        };
        broadcast(&node, &cast, &mut wire);
        connector.join().unwrap();
        assert!(wire.is_covered, "neither sent nor recorded");
    });
    println!("{seen} interleavings");
    assert!(seen > 1);
}

/// A join that races with a view commit reaches the new router, by a claim or by the transfer.
#[test]
fn a_join_that_races_with_a_commit_reaches_the_router() {
    let seen = explore(|| {
        let node = Arc::new(node());
        node.handle_discovery_settled(NOW);
        let other = peer("b");
        // The lone node routes every group. At the commit, the peer takes over some of them.
        let joiner = {
            let node = node.clone();
            thread::spawn(move || {
                for i in 0..2 {
                    let group = Group::from(format!("g{i}").as_str());
                    let started = node.join(group, 1, 0, Ticket(1 + i), NOW);
                    assert!(matches!(started, JoinStart::Joined | JoinStart::Waiting), "{started:?}");
                }
            })
        };
        node.handle_peer_up(other.clone(), &mut NullWire, NOW);
        while node.work(NOW) {} // gathers, while the joins are under way
        joiner.join().unwrap();
        let transferred = acknowledge_all(&node, &other);
        for i in 0..2 {
            let group = Group::from(format!("g{i}").as_str());
            let elsewhere = node.with_published(|p| *p.router(group.as_bytes()) == other);
            assert_eq!(transferred.contains(&group), elsewhere, "{group:?}");
            assert!(node.is_local_member(group.as_bytes(), 1));
        }
    });
    println!("{seen} interleavings");
    assert!(seen > 1);
}

/// Advances the clock so that a sweep is scheduled but not started. Returns the new time.
fn sweep_is_due(node: &Node<u8>) -> Duration {
    let later = node.settings().sweep_interval + NOW;
    node.handle_timeout(&mut NullWire, later);
    later
}

fn poll(node: &Node<u8>, to: &Peer, lane: Lane) -> Option<Message> {
    match node.poll_outbound(to, lane, NOW)? {
        Outbound::Message(message) => Some(message),
        other => panic!("{other:?} without a broadcast"),
    }
}

/// The round of the `Leaving` request queued for `of`, if any. Panics if another control message precedes it.
fn rounds(node: &Node<u8>, of: &Peer) -> Vec<u64> {
    let asked = std::iter::from_fn(|| match poll(node, of, Lane::Control)? {
        Message::Leaving { round } => Some(round),
        other => panic!("{other:?} precedes the Leaving request"),
    });
    asked.take(1).collect()
}

fn claim(node: &Node<u8>, by: &Peer, group: &Group, version: u64) {
    let claims = Message::Claims { call: 1, claims: vec![(group.clone(), version)] };
    node.handle_message(by, claims, &mut NullWire, NOW);
}

// Catches: a sweep that drops the rows of a connection that is newer than its snapshot.
#[test]
fn a_claim_of_a_new_peer_survives_a_sweep() {
    let seen = explore_bounded(2, || {
        let node = Arc::new(ready(Rules::all()));
        let later = sweep_is_due(&node);
        let (group, other) = (Group::from("g"), peer("c"));
        let sweeper = {
            let node = node.clone();
            thread::spawn(move || while node.work(later) {})
        };
        node.handle_peer_up(other.clone(), &mut NullWire, NOW);
        claim(&node, &other, &group, 9);
        sweeper.join().unwrap();
        assert_eq!(node.occupancy(group.as_bytes()), [other.node], "the claim was acknowledged");
    });
    println!("{seen} interleavings");
    assert!(seen > 1);
}

// Catches: a sweep that combines the ring of one view with the agreements of the next.
#[test]
fn a_row_that_came_before_the_commit_outlives_a_sweep() {
    let next = View::new([(peer("a"), Standing::Active), (peer("c"), Standing::Active)]);
    let hash = next.hash(&settings(Rules::all()).ring);
    let seen = explore_bounded(2, move || {
        let node = Arc::new(ready(Rules::all()));
        let (gone, source) = (peer("b"), peer("c"));
        node.handle_peer_up(source.clone(), &mut NullWire, NOW);
        for _ in 0..3 {
            acknowledge_all(&node, &gone);
            acknowledge_all(&node, &source);
        }
        assert_eq!(node.with_published(|p| p.status), Status::Ready);
        let ring = Ring::of(next.ring_nodes(), node.settings().ring);
        let ours = |group: &Group| ring.router_for(group) == Some(&node.me().node);
        let names = (0..).map(|i| Group::from(format!("g{i}").as_str()));
        let is_gone = |group: &Group| node.with_published(|p| *p.router(group.as_bytes()) == gone);
        let group = names.into_iter().find(|group| is_gone(group) && ours(group)).unwrap();
        // The source has committed the view without b, announced it and sent its claim. This node still waits
        // for the source's `LeavingAck`.
        node.handle_peer_down(&gone, &mut NullWire, NOW);
        let rounds = rounds(&node, &source);
        claim(&node, &source, &group, 90);
        node.handle_message(&source, Message::Announce { version: 91, hash }, &mut NullWire, NOW);
        let later = sweep_is_due(&node);
        let sweeper = {
            let node = node.clone();
            thread::spawn(move || while node.work(later) {})
        };
        for round in rounds {
            node.handle_message(&source, Message::LeavingAck { round }, &mut NullWire, NOW);
        }
        sweeper.join().unwrap();
        while node.work(later) {}
        assert_eq!(node.with_published(|p| p.hash), hash);
        assert_eq!(node.occupancy(group.as_bytes()), [source.node], "the source holds the group");
    });
    println!("{seen} interleavings");
    assert!(seen > 1);
}

// Catches: a gather for one commit that is used for the next commit.
#[test]
fn a_gather_that_races_with_the_next_commit_omits_no_group() {
    let seen = explore_bounded(2, || {
        let node = Arc::new(node());
        node.handle_discovery_settled(NOW);
        let groups: Vec<Group> = (0..4).map(|i| Group::from(format!("g{i}").as_str())).collect();
        for (ticket, group) in (1..).zip(&groups) {
            assert!(matches!(node.join(group.clone(), 1, 0, Ticket(ticket), NOW), JoinStart::Joined));
        }
        node.handle_peer_up(peer("b"), &mut NullWire, NOW);
        let gatherer = {
            let node = node.clone();
            thread::spawn(move || while node.work(NOW) {})
        };
        node.handle_peer_up(peer("c"), &mut NullWire, NOW);
        for round in rounds(&node, &peer("b")) {
            node.handle_message(&peer("b"), Message::LeavingAck { round }, &mut NullWire, NOW);
        }
        let mut transferred: Vec<(Peer, Vec<Group>)> = vec![(peer("b"), Vec::new()), (peer("c"), Vec::new())];
        transferred.iter_mut().for_each(|(peer, groups)| groups.extend(acknowledge_all(&node, peer)));
        gatherer.join().unwrap();
        for _ in 0..3 {
            transferred.iter_mut().for_each(|(peer, groups)| groups.extend(acknowledge_all(&node, peer)));
        }
        assert_eq!(node.with_published(|p| p.status), Status::Ready);
        for group in &groups {
            let router = node.with_published(|p| p.router(group.as_bytes()).clone());
            let known = transferred.iter().any(|(peer, groups)| *peer == router && groups.contains(group));
            assert!(known || router == *node.me(), "{router} never received {group}");
        }
    });
    println!("{seen} interleavings");
    assert!(seen > 1);
}

// Catches: events that are queued after the shard's lock is released.
#[test]
fn the_last_event_of_a_group_matches_its_final_state() {
    let seen = explore(|| {
        let node = Arc::new(node());
        node.handle_discovery_settled(NOW);
        let group = Group::from("room");
        assert!(matches!(node.join(group.clone(), 1, 0, Ticket(1), NOW), JoinStart::Joined));
        let leaver = {
            let node = node.clone();
            thread::spawn(move || node.leave(b"room", 1, NOW))
        };
        assert!(matches!(node.join(group.clone(), 2, 0, Ticket(2), NOW), JoinStart::Joined));
        leaver.join().unwrap();
        let last = effects(&node).last();
        assert_eq!(last, Some(Effect::Event(NodeEvent::Occupied(group))));
    });
    println!("{seen} interleavings");
    assert!(seen > 1);
}
