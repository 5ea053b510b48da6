//! Tests of batching and hot groups on a single relay with scripted peers.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;

use crate::config::Config;
use crate::node::message::{Cast, DataMessage, Progress, Routed, RoutedOutcome};
use crate::node::published::{Flood, Published, Status};
use crate::node::relay::*;
use crate::node::{Settings, Ticket, Time};
use crate::ring::{Ring, RingConfig};
use crate::types::{BroadcastId, Group, Incarnation, NodeId};
use crate::view::{View, ViewHash};

#[derive(Default)]
struct RecordingWire(Vec<(Peer, DataMessage, Bytes)>);

impl Wire for RecordingWire {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent {
        self.0.push((to.clone(), message.cloned(), body.clone()));
        Sent::Accepted
    }
}

impl RecordingWire {
    /// Takes the frames sent since the last call, as `(recipient, sequence numbers, body)`.
    fn take_sent(&mut self) -> Vec<(String, Vec<u64>, Bytes)> {
        let all = std::mem::take(&mut self.0).into_iter();
        all.map(|(to, message, body)| {
            let (DataMessage::Route { cast, .. } | DataMessage::Deliver { cast, .. }) = message;
            (to.node.to_string(), cast.items().map(|(seq, _)| seq).collect(), body)
        })
        .collect()
    }
}

struct FixedWorld {
    router: Peer,
    hash: u64,
    holders: RefCell<Vec<Peer>>,
}

impl World for FixedWorld {
    fn published(&self) -> Arc<Published> {
        Arc::new(Published {
            me: peer("a"),
            status: Status::Ready,
            view: View::alone(peer("a")),
            hash: ViewHash::from_raw(self.hash),
            ring: Ring::of([self.router.node.clone()], RingConfig::default()),
            routers: Arc::new([self.router.clone()]),
            connected: Arc::new([]),
            slots: Arc::new([]),
            settled: true,
            draining: false,
            superseded: false,
        })
    }
    fn target_peers(&self, _: &[u8], _: ViewHash) -> Result<Vec<Peer>, Flood> {
        Ok(self.holders.borrow().clone())
    }
}

/// A table in which each letter of a group's name is one of its holders.
struct ByName;

impl World for ByName {
    fn published(&self) -> Arc<Published> {
        routed_by("a").published()
    }
    fn target_peers(&self, group: &[u8], _: ViewHash) -> Result<Vec<Peer>, Flood> {
        Ok(group.chunks(1).map(|letter| peer(std::str::from_utf8(letter).unwrap())).collect())
    }
}

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

fn routed_by(router: &str) -> FixedWorld {
    FixedWorld { router: peer(router), hash: 7, holders: RefCell::new(vec![peer("b")]) }
}

/// A relay with peers b and c that starts batching as soon as one broadcast is open.
fn relay(out: &mut RecordingWire) -> Relay {
    let settings = Settings { run_from: 1, ..Settings::from(&Config::default()) };
    let mut relay = Relay::new(peer("a"), &settings);
    relay.handle_peer_up(&peer("b"), out);
    relay.handle_peer_up(&peer("c"), out);
    relay
}

fn cast(relay: &mut Relay, group: &str, payload: &'static str, world: &FixedWorld, out: &mut RecordingWire) {
    let ticket = Some(Ticket(relay.next_seq));
    let cast = NewCast {
        group: Group::from(group),
        body: payload.into(),
        except: None,
        headers: Vec::new(),
        at_most_once: false,
        audience: Audience::Group,
        ticket,
    };
    assert!(matches!(relay.broadcast(cast, world, out), Begun::Sent { deliver_here: true, .. }));
    relay.check_invariants().unwrap();
}

fn forwarded(seq: u64) -> Routed {
    Routed { seq, outcome: RoutedOutcome::Targeted { nodes: 2, turns: Vec::new(), failed: Vec::new() } }
}

fn sent(to: &str, numbers: &[u64], payloads: &'static str) -> (String, Vec<u64>, Bytes) {
    (to.into(), numbers.to_vec(), payloads.into())
}

fn request(payload: &'static str) -> NewCast {
    let (group, body, audience) = (Group::from("g"), payload.into(), Audience::Group);
    NewCast { group, body, except: None, headers: Vec::new(), at_most_once: false, audience, ticket: None }
}

fn with_header(payload: &'static str) -> NewCast {
    NewCast { headers: vec![("trace".to_owned(), payload.into())], ..request(payload) }
}

fn start(relay: &mut Relay, cast: NewCast, world: &FixedWorld, out: &mut RecordingWire) {
    assert!(matches!(relay.broadcast(cast, world, out), Begun::Sent { .. }));
    relay.check_invariants().unwrap();
}

#[test]
fn broadcasts_with_and_without_headers_share_a_batch() {
    let (mut out, world) = (RecordingWire::default(), routed_by("b"));
    let mut relay = relay(&mut out);
    for broadcast in [with_header("1"), request("2"), with_header("3"), request("4")] {
        start(&mut relay, broadcast, &world, &mut out);
    }
    relay.release(&mut out);
    assert_eq!(out.take_sent(), [sent("b", &[1], "1"), sent("b", &[2, 3, 4], "234")]);
}

#[test]
fn at_most_once_broadcasts_are_batched_per_link_and_not_retained() {
    let (mut out, world) = (RecordingWire::default(), routed_by("a"));
    world.holders.replace(vec![peer("b"), peer("c")]);
    let mut relay = relay(&mut out);
    let once = |cast| NewCast { at_most_once: true, ..cast };
    ["1", "2", "3"].iter().for_each(|it| start(&mut relay, once(request(it)), &world, &mut out));
    assert_eq!(out.take_sent(), [sent("b", &[1], "1"), sent("c", &[1], "1")]);
    assert_eq!(relay.poll_action().map(Effect::from), Some(Effect::Release));
    // A broadcast that travels alone must not overtake the held ones.
    start(&mut relay, once(with_header("4")), &world, &mut out);
    let both = ["b", "c"].map(|to| [sent(to, &[2, 3], "23"), sent(to, &[4], "4")]);
    assert_eq!(out.take_sent(), both.concat());
    start(&mut relay, once(request("5")), &world, &mut out);
    relay.handle_peer_down(&peer("c"), &mut out);
    relay.release(&mut out);
    assert_eq!(out.take_sent(), [sent("b", &[5], "5")]);
    assert_eq!((relay.open(), relay.drops().at_most_once), (0, 1));
}

#[test]
fn an_at_most_once_batch_waits_for_a_full_link_and_then_refuses_more() {
    struct FullWire;
    impl Wire for FullWire {
        fn try_send(&mut self, _: &Peer, _: DataMessage<&Cast>, _: &Bytes) -> Sent {
            Sent::Busy
        }
    }
    let (mut out, world) = (RecordingWire::default(), routed_by("b"));
    let mut relay = relay(&mut out);
    let once = |payload| NewCast { at_most_once: true, ..request(payload) };
    ["1", "2", "3"].iter().for_each(|it| start(&mut relay, once(it), &world, &mut out));
    relay.release(&mut FullWire);
    assert!(matches!(relay.broadcast(once("4"), &world, &mut FullWire), Begun::Busy(_)));
    relay.handle_progress(&peer("b"), Progress { hop: 1, routed: Vec::new() }, &mut out);
    assert_eq!(out.take_sent(), [sent("b", &[1], "1"), sent("b", &[2, 3], "23")]);
    assert_eq!(relay.drops().at_most_once, 0);
}

#[test]
fn a_sender_that_awaits_each_receipt_goes_direct_after_enough_repeats() {
    let (mut out, world) = (RecordingWire::default(), routed_by("b"));
    let mut relay = relay(&mut out);
    let mut is_direct = |relay: &mut Relay, group: &str| {
        let seq = relay.next_seq;
        cast(relay, group, "x", &world, &mut out);
        let (_, message, _) = out.0.pop().unwrap();
        relay.handle_progress(&peer("b"), Progress { hop: seq, routed: vec![forwarded(seq)] }, &mut out);
        matches!(message, DataMessage::Route { sent_to: Some(_), .. })
    };
    assert!(!(0..40).any(|n| is_direct(&mut relay, ["g", "h"][n % 2])), "alternating groups");
    assert!(!(0..16).any(|_| is_direct(&mut relay, "g")));
    relay.handle_timeout(&mut RecordingWire::default(), Time::ZERO);
    assert_eq!((0..40).position(|_| is_direct(&mut relay, "g")), Some(16), "each tick starts a new count");
}

#[test]
fn held_broadcasts_form_one_batch_with_separate_receipts() {
    let (mut out, world) = (RecordingWire::default(), routed_by("b"));
    let mut relay = relay(&mut out);
    cast(&mut relay, "g", "first", &world, &mut out);
    assert_eq!(out.take_sent(), [sent("b", &[1], "first")], "an idle relay must send at once");
    assert_eq!(relay.poll_action().map(Effect::from), None);
    for payload in ["two", "", "four"] {
        cast(&mut relay, "g", payload, &world, &mut out);
    }
    assert_eq!(out.take_sent(), []);
    assert_eq!(relay.poll_action().map(Effect::from), Some(Effect::Release));
    assert_eq!((relay.poll_action().map(Effect::from), relay.open()), (None, 4));
    relay.release(&mut out);
    assert_eq!(out.take_sent(), [sent("b", &[2, 3, 4], "twofour")]);
    let routed = |seq| Routed {
        seq,
        outcome: RoutedOutcome::Targeted { nodes: 2, turns: Vec::new(), failed: Vec::new() },
    };
    relay.handle_progress(&peer("b"), Progress { hop: 2, routed: vec![routed(1), routed(2)] }, &mut out);
    let receipts: Vec<(u64, u64)> =
        std::iter::from_fn(|| relay.poll_settled()).map(|it| (it.ticket.0, it.id.seq)).collect();
    assert_eq!(receipts, [(1, 1), (2, 2), (3, 3), (4, 4)]);
    assert_eq!((relay.open(), relay.open.load().bytes), (0, 0));
}

#[test]
fn broadcasts_with_different_routes_are_not_batched() {
    let (mut out, mut world) = (RecordingWire::default(), routed_by("b"));
    let mut relay = relay(&mut out);
    (0..3).for_each(|_| cast(&mut relay, "g", "x", &world, &mut out));
    // After a view change, the new routers may know members that the old ones do not.
    world.hash = 8;
    cast(&mut relay, "g", "y", &world, &mut out);
    // A different group with the same router can share the batch.
    cast(&mut relay, "h", "z", &world, &mut out);
    world.router = peer("c");
    cast(&mut relay, "i", "!", &world, &mut out);
    relay.release(&mut out);
    let all =
        [sent("b", &[1], "x"), sent("b", &[2, 3], "xx"), sent("b", &[4, 5], "yz"), sent("c", &[6], "!")];
    assert_eq!(out.take_sent(), all);
}

// Guards against an overloaded holder that keeps receiving whole mixed batches, including groups that it
// does not hold.
#[test]
fn groups_are_batched_separately_for_a_while_after_a_failed_forward() {
    let (mut out, world) = (RecordingWire::default(), routed_by("b"));
    let mut relay = relay(&mut out);
    ["g", "g", "h"].iter().for_each(|group| cast(&mut relay, group, "x", &world, &mut out));
    relay.release(&mut out);
    assert_eq!(out.take_sent(), [sent("b", &[1], "x"), sent("b", &[2, 3], "xx")]);
    let outcome = RoutedOutcome::Targeted { nodes: 2, turns: vec![1], failed: vec![peer("c")] };
    let progress = Progress { hop: 2, routed: vec![Routed { seq: 2, outcome }] };
    relay.handle_progress(&peer("b"), progress, &mut out);
    let resent = [sent("c", &[1], "x"), sent("c", &[2, 3], "xx")];
    assert_eq!(out.take_sent(), resent, "a failed holder gets the whole batch, behind the unanswered one");
    // The groups of those batches wait for their receipts, so others are used.
    ["i", "j", "j"].iter().for_each(|group| cast(&mut relay, group, "x", &world, &mut out));
    relay.release(&mut out);
    assert_eq!(out.take_sent(), [sent("b", &[4], "x"), sent("b", &[5, 6], "xx")]);
    relay.handle_timeout(&mut out, Time::ZERO);
    ["i", "j"].iter().for_each(|group| cast(&mut relay, group, "x", &world, &mut out));
    relay.release(&mut out);
    assert_eq!(out.take_sent(), [sent("b", &[7, 8], "xx")]);
}

#[test]
fn a_hot_group_is_sent_directly_and_the_router_verifies_the_holders() {
    let (mut out, world) = (RecordingWire::default(), routed_by("b"));
    let settings = Settings { run_from: 1, hot_from: 2, ..Settings::from(&Config::default()) };
    let mut relay = Relay::new(peer("a"), &settings);
    ["b", "c", "d"].iter().for_each(|name| relay.handle_peer_up(&peer(name), &mut out));
    let answer = |relay: &mut Relay, out: &mut RecordingWire, seq, holders: &[&str]| {
        let holders = holders.iter().map(|name| peer(name)).collect();
        let routed = vec![Routed { seq, outcome: RoutedOutcome::Holders { nodes: 2, holders } }];
        relay.handle_progress(&peer("b"), Progress { hop: 0, routed }, out);
        relay.check_invariants().unwrap();
    };
    let cast = |relay: &mut Relay, out: &mut RecordingWire| cast(relay, "g", "x", &world, out);
    (0..3).for_each(|_| cast(&mut relay, &mut out));
    relay.release(&mut out);
    assert_eq!(out.take_sent(), [sent("b", &[1], "x"), sent("b", &[2, 3], "xx")]);
    // Two consecutive broadcasts made the group hot. Direct frames could overtake those that the router is
    // forwarding, so they wait for its responses.
    (0..2).for_each(|_| cast(&mut relay, &mut out));
    relay.release(&mut out);
    assert_eq!(out.take_sent(), []);
    relay.handle_progress(
        &peer("b"),
        Progress { hop: 2, routed: vec![forwarded(1), forwarded(2)] },
        &mut out,
    );
    assert_eq!(out.take_sent(), [sent("b", &[4, 5], "xx")]);
    // The router now returns the holders instead of forwarding.
    answer(&mut relay, &mut out, 4, &["c"]);
    assert_eq!(out.take_sent(), [sent("c", &[4, 5], "xx")]);
    cast(&mut relay, &mut out);
    relay.release(&mut out);
    assert_eq!(out.take_sent(), [sent("b", &[6], "x"), sent("c", &[6], "x")]);
    answer(&mut relay, &mut out, 6, &["c", "d"]);
    assert_eq!(out.take_sent().last(), Some(&sent("d", &[6], "x")));
    relay.handle_peer_suspect(&peer("c"), &mut out);
    for (name, hop) in [("b", 4), ("d", 1)] {
        relay.handle_progress(&peer(name), Progress { hop, routed: Vec::new() }, &mut out);
    }
    cast(&mut relay, &mut out);
    relay.release(&mut out);
    assert_eq!(out.take_sent(), ["b", "c", "d"].map(|to| sent(to, &[7], "x")), "c has yet to get 6");
    answer(&mut relay, &mut out, 7, &["c", "d"]);
    for (name, hop) in [("b", 5), ("c", 3), ("d", 2)] {
        relay.handle_progress(&peer(name), Progress { hop, routed: Vec::new() }, &mut out);
    }
    cast(&mut relay, &mut out);
    relay.release(&mut out);
    assert_eq!(out.take_sent(), [sent("b", &[8], "x")], "a suspect holder is left to the router");
}

#[test]
fn a_broadcast_does_not_join_a_batch_lost_with_a_holders_link() {
    let (mut out, world) = (RecordingWire::default(), routed_by("b"));
    let settings = Settings { run_from: 0, hot_from: 0, ..Settings::from(&Config::default()) };
    let mut relay = Relay::new(peer("a"), &settings);
    ["b", "c"].iter().for_each(|name| relay.handle_peer_up(&peer(name), &mut out));
    cast(&mut relay, "g", "1", &world, &mut out);
    relay.release(&mut out);
    let outcome = RoutedOutcome::Holders { nodes: 2, holders: vec![peer("c")] };
    let progress = Progress { hop: 0, routed: vec![Routed { seq: 1, outcome }] };
    relay.handle_progress(&peer("b"), progress, &mut out);
    out.take_sent();
    cast(&mut relay, "g", "2", &world, &mut out);
    relay.handle_peer_down(&peer("c"), &mut out);
    relay.handle_peer_up(&peer("c"), &mut out);
    cast(&mut relay, "g", "3", &world, &mut out);
    relay.release(&mut out);
    assert_eq!(out.take_sent(), [sent("b", &[2], "2"), sent("b", &[3], "3"), sent("c", &[3], "3")]);
}

// Catches: direct frames that start while a mixed batch with the hot group is still with the router
#[test]
fn direct_sends_of_a_hot_group_do_not_overtake_routed_ones() {
    let (mut out, world) = (RecordingWire::default(), routed_by("b"));
    let settings = Settings { run_from: 1, hot_from: 2, ..Settings::from(&Config::default()) };
    let mut relay = Relay::new(peer("a"), &settings);
    ["b", "c"].iter().for_each(|name| relay.handle_peer_up(&peer(name), &mut out));
    for group in ["i", "h", "h", "g", "g"] {
        cast(&mut relay, group, "x", &world, &mut out);
        if group == "i" {
            cast(&mut relay, "h", "x", &world, &mut out);
            relay.release(&mut out);
        }
    }
    relay.release(&mut out);
    cast(&mut relay, "g", "x", &world, &mut out);
    relay.release(&mut out);
    assert_eq!(out.take_sent().last(), Some(&sent("b", &[3, 4, 5, 6], "xxxx")), "broadcast 7 must wait");
    // It waits only for the batch with the earlier broadcasts to its own group.
    relay.handle_progress(&peer("b"), Progress { hop: 3, routed: vec![forwarded(3)] }, &mut out);
    assert_eq!(out.take_sent(), [sent("b", &[7], "x")]);
    let outcome = RoutedOutcome::Holders { nodes: 2, holders: vec![peer("c")] };
    let progress = Progress { hop: 3, routed: vec![Routed { seq: 7, outcome }] };
    relay.handle_progress(&peer("b"), progress, &mut out);
    assert_eq!(out.take_sent(), [sent("c", &[7], "x")]);
}

fn batch(origin: &str, items: &[(u64, &str, u32)]) -> Cast {
    let mut batch = Cast {
        hop: 1,
        id: BroadcastId::new(peer(origin), 1),
        floor: 1,
        group: Group::from("g"),
        except: None,
        at_most_once: false,
        headers: Vec::new(),
        lengths: Vec::new(),
        turns: Vec::new(),
    };
    items.iter().for_each(|(seq, group, length)| batch.push(*seq, &Group::from(*group), *length));
    batch
}

/// The router splits the batch, so each holder receives only its own groups.
#[test]
fn the_router_splits_a_batch_by_holder() {
    let mut out = RecordingWire::default();
    let mut relay = relay(&mut out);
    relay.handle_peer_up(&peer("d"), &mut out);
    let batch = batch("d", &[(5, "b", 1), (6, "b", 1), (8, "bc", 1), (9, "c", 1), (11, "b", 1)]);
    let message = DataMessage::Route { cast: batch, hash: ViewHash::from_raw(7), sent_to: None };
    let delivery = relay.receive_frame(&peer("d"), message, "12345".into(), &ByName, &mut out, Time::ZERO);
    assert_eq!(out.take_sent(), [sent("b", &[5, 6, 8, 11], "1235"), sent("c", &[8, 9], "34")]);
    let delivery = delivery.expect("not a duplicate");
    let groups: Vec<_> = delivery.cast.items().map(|(seq, group)| (seq, group.as_bytes().len())).collect();
    assert_eq!(groups, [(5, 1), (6, 1), (8, 2), (9, 1), (11, 1)]);
    let done = || Progress { hop: 1, routed: Vec::new() };
    relay.handle_progress(&peer("b"), done(), &mut out);
    let early = relay.poll_progress(&peer("d")).unwrap_or_default();
    assert_eq!(early, Progress::default(), "c has not acknowledged yet");
    relay.handle_progress(&peer("c"), done(), &mut out);
    let outcome = RoutedOutcome::Targeted { nodes: 1, turns: vec![2, 1, 1], failed: Vec::new() };
    let answer = relay.poll_progress(&peer("d")).map(|progress| progress.routed);
    assert_eq!(answer, Some(vec![Routed { seq: 5, outcome }]));
}

#[test]
fn each_receipt_counts_the_holders_of_its_group() {
    let (mut out, world) = (RecordingWire::default(), routed_by("b"));
    let mut relay = relay(&mut out);
    ["g", "g", "g", "h", "i"].iter().for_each(|group| cast(&mut relay, group, "x", &world, &mut out));
    relay.release(&mut out);
    let routed =
        |seq, turns| Routed { seq, outcome: RoutedOutcome::Targeted { nodes: 2, turns, failed: Vec::new() } };
    let progress = Progress { hop: 2, routed: vec![routed(1, vec![]), routed(2, vec![1, 3])] };
    relay.handle_progress(&peer("b"), progress, &mut out);
    let nodes: Vec<usize> = std::iter::from_fn(|| relay.poll_settled()).map(|it| it.nodes).collect();
    assert_eq!(nodes, [2, 2, 2, 1, 3]);
}

#[test]
fn a_new_holder_receives_broadcasts_that_begin_after_its_claim() {
    let (mut out, world) = (RecordingWire::default(), routed_by("a"));
    let mut relay = relay(&mut out);
    (0..3).for_each(|_| cast(&mut relay, "g", "x", &world, &mut out));
    world.holders.borrow_mut().push(peer("c"));
    (0..2).for_each(|_| cast(&mut relay, "g", "y", &world, &mut out));
    relay.release(&mut out);
    let all =
        [sent("b", &[1], "x"), sent("b", &[2, 3], "xx"), sent("b", &[4, 5], "yy"), sent("c", &[4, 5], "yy")];
    assert_eq!(out.take_sent(), all);
}

#[test]
fn a_router_that_dies_or_falls_silent_before_it_was_asked() {
    for dies in [true, false] {
        let (mut out, world) = (RecordingWire::default(), routed_by("b"));
        let mut relay = relay(&mut out);
        (0..3).for_each(|_| cast(&mut relay, "g", "x", &world, &mut out));
        out.take_sent();
        match dies {
            true => relay.handle_peer_down(&peer("b"), &mut out),
            false => relay.handle_peer_suspect(&peer("b"), &mut out),
        }
        relay.check_invariants().unwrap();
        assert_eq!(out.take_sent(), [sent("c", &[1], "x"), sent("c", &[2, 3], "xx")], "immediate flood");
        relay.release(&mut out);
        // The route request is kept for a suspect router, and dropped for a dead one.
        assert_eq!(out.take_sent().len(), usize::from(!dies));
    }
}

#[test]
fn duplicates_within_a_batch_are_not_delivered() {
    let (mut out, world) = (RecordingWire::default(), routed_by("b"));
    let mut relay = relay(&mut out);
    let mut whole = batch("c", &[(5, "g", 1), (6, "g", 0), (7, "g", 2)]);
    let (part, body) = whole.part(&"abc".into(), Places::one(0)).expect("one");
    let mut take = |from: &str, cast: &Cast, body: &Bytes| {
        let message = DataMessage::Deliver { cast: cast.clone(), targeted: true };
        let it = relay.receive_frame(&peer(from), message, body.clone(), &world, &mut out, Time::ZERO)?;
        let new = it.cast.payloads(&it.body).enumerate().filter(|(place, _)| !it.duplicates.contains(*place));
        Some(new.map(|(_, (seq, _, payload))| (seq, payload)).collect::<Vec<_>>())
    };
    assert_eq!(take("b", &part, &body), Some(vec![(5, "a".into())]));
    assert_eq!(take("c", &whole, &"abc".into()), Some(vec![(6, "".into()), (7, "bc".into())]));
    whole.hop = 2;
    assert_eq!(take("c", &whole, &"abc".into()), Some(vec![]));
}
