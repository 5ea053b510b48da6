//! Tests of the relay's accounting with silent, failing or faulty peers: node counts in receipts, and memory
//! bounds.

use std::sync::Arc;

use bytes::Bytes;

use crate::config::Config;
use crate::node::Ticket;
use crate::node::message::{Cast, DataMessage, Progress};
use crate::node::message::{Routed, RoutedOutcome};
use crate::node::published::Status;
use crate::node::published::{Flood, Published};
use crate::node::relay::*;
use crate::ring::{Ring, RingConfig};
use crate::types::{Incarnation, NodeId};
use crate::view::View;
use crate::view::ViewHash;

/// Accepts and records every frame.
struct RecordingWire(Vec<(Peer, DataMessage)>);
impl Wire for RecordingWire {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, _body: &Bytes) -> Sent {
        self.0.push((to.clone(), message.cloned()));
        Sent::Accepted
    }
}
/// A `Ready` node (the first peer) whose groups are all routed by the second peer.
struct FixedWorld(Peer, Peer);
impl World for FixedWorld {
    fn published(&self) -> Arc<Published> {
        Arc::new(Published {
            me: self.0.clone(),
            status: Status::Ready,
            view: View::alone(self.0.clone()),
            hash: ViewHash::from_raw(7),
            ring: Ring::of([self.1.node.clone()], RingConfig::default()),
            routers: Arc::new([self.1.clone()]),
            connected: Arc::new([]),
            slots: Arc::new([]),
            settled: true,
            draining: false,
            superseded: false,
        })
    }
    fn target_peers(&self, _: &[u8], _: ViewHash) -> Result<Vec<Peer>, Flood> {
        Ok(Vec::new())
    }
}
fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}
fn cast(once: bool, ticket: u64) -> NewCast {
    NewCast {
        group: Group::from("g"),
        body: Bytes::from_static(b"x"),
        except: None,
        headers: Vec::new(),
        at_most_once: once,
        audience: Audience::Group,
        ticket: (!once).then_some(Ticket(ticket)),
    }
}
fn origin() -> (Relay, RecordingWire, FixedWorld) {
    let mut relay = Relay::new(peer("a"), &Settings::from(&Config::default()));
    let mut wire = RecordingWire(Vec::new());
    relay.handle_peer_up(&peer("r"), &mut wire);
    relay.handle_peer_up(&peer("t"), &mut wire);
    (relay, wire, FixedWorld(peer("a"), peer("r")))
}

/// Router r acknowledges the frame but becomes suspect before it responds; t acknowledges the flood. The
/// receipt counts a, r and t.
#[test]
fn a_receipt_counts_a_router_that_acknowledged_and_became_suspect() {
    let (mut relay, mut wire, world) = origin();
    relay.broadcast(cast(false, 1), &world, &mut wire);
    relay.handle_progress(&peer("r"), Progress { hop: 1, routed: vec![] }, &mut wire);
    relay.handle_peer_suspect(&peer("r"), &mut wire);
    relay.handle_progress(&peer("t"), Progress { hop: 1, routed: vec![] }, &mut wire);
    let settled = relay.poll_settled().unwrap();
    assert_eq!((settled.reach, settled.nodes), (Reach::Flooded, 3));
}

/// An acknowledgement of a frame that was never sent is rejected.
#[test]
fn an_ack_of_an_unsent_frame_is_rejected() {
    let (mut relay, mut wire, world) = origin();
    relay.broadcast(cast(false, 1), &world, &mut wire);
    relay.handle_peer_suspect(&peer("r"), &mut wire); // the flood sends frame 1 to t
    relay.handle_progress(&peer("t"), Progress { hop: u64::MAX, routed: vec![] }, &mut wire);
    assert_eq!(
        relay.link(&peer("t")).unwrap().sent.in_flight(),
        1,
        "the invalid acknowledgement must be ignored"
    );
    assert_eq!(relay.violations(), 1);
}

/// At-most-once frames must not accumulate for a peer that never acknowledges.
#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn at_most_once_frames_are_not_retained() {
    let (mut relay, mut wire, world) = origin();
    for i in 0..20_000 {
        relay.broadcast(cast(true, i), &world, &mut wire);
        wire.0.clear();
    }
    assert!(relay.footprint() < 10_000, "{} entries", relay.footprint());
}

/// An origin with a hot group that t holds, and a second broadcast to it held for batching.
fn hot() -> (Relay, RecordingWire, FixedWorld) {
    let settings = Settings { run_from: 0, hot_from: 0, ..Settings::from(&Config::default()) };
    let (mut relay, mut wire, world) =
        (Relay::new(peer("a"), &settings), RecordingWire(Vec::new()), origin().2);
    ["r", "t", "u"].iter().for_each(|name| relay.handle_peer_up(&peer(name), &mut wire));
    relay.broadcast(cast(false, 1), &world, &mut wire);
    relay.release(&mut wire);
    let outcome = RoutedOutcome::Holders { nodes: 3, holders: vec![peer("t")] };
    relay.handle_progress(
        &peer("r"),
        Progress { hop: 1, routed: vec![Routed { seq: 1, outcome }] },
        &mut wire,
    );
    relay.handle_progress(&peer("t"), Progress { hop: 1, routed: vec![] }, &mut wire);
    assert_eq!(relay.poll_settled().map(|it| it.nodes), Some(3));
    relay.broadcast(cast(false, 2), &world, &mut wire);
    (relay, wire, world)
}

#[test]
fn a_receipt_omits_a_holder_that_went_down_before_receiving() {
    let (mut relay, mut wire, _) = hot();
    relay.release(&mut wire);
    relay.handle_peer_down(&peer("t"), &mut wire);
    relay.handle_peer_suspect(&peer("r"), &mut wire);
    relay.handle_progress(&peer("u"), Progress { hop: 1, routed: vec![] }, &mut wire);
    let settled = relay.poll_settled().unwrap();
    assert_eq!((settled.reach, settled.nodes), (Reach::Flooded, 2), "a and u");
}

#[test]
fn a_receipt_counts_a_holder_that_received_before_the_router_went_down() {
    struct NoRouter(RecordingWire);
    impl Wire for NoRouter {
        fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent {
            if *to == peer("r") { Sent::NoLink } else { self.0.try_send(to, message, body) }
        }
    }
    let (mut relay, wire, _) = hot();
    let mut wire = NoRouter(wire);
    relay.handle_room(&peer("t"), &mut wire);
    relay.handle_progress(&peer("t"), Progress { hop: 2, routed: vec![] }, &mut wire);
    relay.release(&mut wire);
    relay.handle_progress(&peer("u"), Progress { hop: 1, routed: vec![] }, &mut wire);
    let settled = relay.poll_settled().unwrap();
    assert_eq!((settled.reach, settled.nodes), (Reach::Flooded, 3), "a, t and u");
}

/// An oversized holder list would cost memory, and a scan on every broadcast to the group.
#[test]
fn an_oversized_list_of_unknown_holders_is_bounded() {
    let (mut relay, mut wire, _) = hot();
    relay.release(&mut wire);
    let before = relay.footprint();
    let holders = (0..100_000).map(|number| peer(&format!("n{number}"))).collect();
    let answer = Routed { seq: 2, outcome: RoutedOutcome::Holders { nodes: 1, holders } };
    relay.handle_progress(&peer("r"), Progress { hop: 1, routed: vec![answer] }, &mut wire);
    assert!(relay.footprint() < before + 10, "{} entries", relay.footprint());
}

#[test]
fn a_hot_group_cools_down_after_a_broadcast_hits_a_full_queue() {
    struct Full;
    impl Wire for Full {
        fn try_send(&mut self, _: &Peer, _: DataMessage<&Cast>, _: &Bytes) -> Sent {
            Sent::Busy
        }
    }
    let settings = Settings { hot_from: 0, ..Settings::from(&Config::default()) };
    let (mut relay, world) = (Relay::new(peer("a"), &settings), origin().2);
    relay.handle_peer_up(&peer("r"), &mut Full);
    assert!(matches!(relay.broadcast(cast(false, 1), &world, &mut Full), Begun::Busy(_)));
    (0..2).for_each(|_| relay.handle_timeout(&mut Full, Time::ZERO));
    assert_eq!(relay.footprint(), 0);
}
