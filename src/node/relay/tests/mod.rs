//! Tests of the relay's receiving side with inputs that correct nodes do not produce, and of deferred
//! deduplication. `node/tests/mod.rs`, the submodules and the simulator cover normal operation.

mod accounting;
mod batching;
mod storm;

use std::sync::Arc;

use bytes::Bytes;

use super::dedupe::RETURN_TTL;
use super::*;
use crate::config::Config;
use crate::node::message::{Cast, DataMessage, Message, Progress};
use crate::node::outputs::Outbound;
use crate::node::published::{Flood, Published};
use crate::types::BroadcastId;
use crate::types::{Incarnation, NodeId};
use crate::view::ViewHash;

/// A wire without links.
struct NoLinks;

impl Wire for NoLinks {
    fn try_send(&mut self, _to: &Peer, _message: DataMessage<&Cast>, _body: &Bytes) -> Sent {
        Sent::NoLink
    }
}

/// A node that has just started and cannot route.
struct UnreadyWorld(Peer);

impl World for UnreadyWorld {
    fn published(&self) -> Arc<Published> {
        let node: crate::node::Node<()> =
            crate::node::Node::new(self.0.clone(), Settings::from(&Config::default()), Time::ZERO);
        node.published()
    }
    fn target_peers(&self, _group: &[u8], _sender: ViewHash) -> Result<Vec<Peer>, Flood> {
        Err(Flood)
    }
}

/// Shorthands for what a node and its driver do with a relay.
impl Relay {
    fn broadcast(&mut self, broadcast: NewCast, world: &impl World, wire: &mut impl Wire) -> Begun {
        self.try_broadcast(&broadcast, None, Approach::default(), world, wire).begun
    }

    fn receive_frame(
        &mut self,
        from: &Peer,
        message: DataMessage,
        body: Bytes,
        world: &impl World,
        wire: &mut impl Wire,
        now: Time,
    ) -> Option<Received> {
        let mut arrival = Arrival::new(from, message, body);
        arrival.look_up(&self.me, world);
        if self.receive(&mut arrival, wire, now) { Some(arrival.frame) } else { None }
    }

    /// Removes a link, and gives up its whole backlog at once.
    fn handle_peer_down(&mut self, peer: &Peer, wire: &mut impl Wire) {
        self.remove_link(peer, wire);
        self.finish_backlog(peer, wire);
    }

    /// Returns the cumulative part of the next acknowledgement for `to`.
    fn poll_progress(&mut self, to: &Peer) -> Option<Progress> {
        match self.poll_acks(to)?.message {
            Outbound::Message(Message::Progress(progress)) => Some(progress),
            Outbound::Selective(acks) => Some(acks.progress),
            Outbound::Message(other) => panic!("a relay sent {other:?}"),
        }
    }

    fn poll_settled(&mut self) -> Option<Settled> {
        self.outputs.pop_receipt().map(|receipt| receipt.settled)
    }
}

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

fn deliver(hop: u64, seq: u64, origin: &str) -> DataMessage {
    let cast = Cast {
        hop,
        id: BroadcastId::new(peer(origin), seq),
        floor: 1,
        group: Group::from("g"),
        except: None,
        at_most_once: false,
        headers: Vec::new(),
        lengths: Vec::new(),
        turns: Vec::new(),
    };
    DataMessage::Deliver { cast, targeted: true }
}

#[test]
fn unknown_peer_duplicate_and_out_of_order_frames_are_not_handled() {
    let mut relay = Relay::new(peer("a"), &Settings::from(&Config::default()));
    let world = UnreadyWorld(peer("a"));
    let take = |relay: &mut Relay, hop, seq| {
        relay.receive_frame(
            &peer("b"),
            deliver(hop, seq, "c"),
            Bytes::new(),
            &world,
            &mut NoLinks,
            Time::ZERO,
        )
    };
    assert_eq!(take(&mut relay, 1, 1), None, "b is not connected");
    relay.handle_peer_up(&peer("b"), &mut NoLinks);
    let first = take(&mut relay, 1, 1).unwrap();
    assert_eq!(take(&mut relay, 1, 1), None, "repeated frame number");
    assert_eq!(take(&mut relay, 3, 3), None, "frame 2 is missing");
    assert_eq!(relay.violations(), 1);
    assert_eq!(relay.poll_progress(&peer("b")), None, "a rejected frame must not be acknowledged");
    relay.complete(&first.frame, Places::ALL);
    assert_eq!(relay.poll_progress(&peer("b")), Some(Progress { hop: 1, routed: Vec::new() }));
    let second = take(&mut relay, 2, 1).unwrap();
    assert!(second.duplicates.contains(0), "duplicate broadcast in a new frame");
    relay.complete(&second.frame, Places::ALL);
    assert_eq!(relay.poll_progress(&peer("b")).map(|p| p.hop), Some(2), "duplicates are acknowledged");
}

// Catches: the acknowledgement of an awaited broadcast that waits because an unhurried one has followed it.
#[test]
fn acknowledgements_may_be_late_only_if_all_their_frames_allow_it() {
    let mut relay = Relay::new(peer("a"), &Settings::from(&Config::default()));
    relay.handle_peer_up(&peer("b"), &mut NoLinks);
    let mut hop = 0;
    let mut may_be_late = |frames: &[bool]| {
        for is_unhurried in frames {
            hop += 1;
            let mut arrival = Arrival::new(&peer("b"), deliver(hop, hop, "b"), Bytes::new());
            arrival.is_unhurried = *is_unhurried;
            assert!(relay.receive(&mut arrival, &mut NoLinks, Time::ZERO));
            relay.complete(&arrival.frame.frame, Places::ALL);
        }
        relay.poll_acks(&peer("b")).unwrap().may_be_late
    };
    assert!(may_be_late(&[true, true]));
    assert!(!may_be_late(&[true, false]));
    assert!(!may_be_late(&[false, true]));
    assert!(may_be_late(&[true]));
}

#[test]
fn acks_of_unsent_frames_and_unsolicited_responses_are_ignored() {
    let mut relay = Relay::new(peer("a"), &Settings::from(&Config::default()));
    relay.handle_peer_up(&peer("b"), &mut NoLinks);
    let outcome = super::super::message::RoutedOutcome::Flooded { covered: Vec::new() };
    let routed = vec![super::super::message::Routed { seq: 9, outcome }];
    relay.handle_progress(&peer("b"), Progress { hop: u64::MAX, routed }, &mut NoLinks);
    relay.check_invariants().unwrap();
    assert_eq!(relay.footprint(), 0);
}

#[test]
fn an_unreadable_frame_counts_as_handled_and_holds_nothing_back() {
    let mut relay = Relay::new(peer("a"), &Settings::from(&Config::default()));
    let world = UnreadyWorld(peer("a"));
    relay.handle_peer_up(&peer("b"), &mut NoLinks);
    relay.skip(&peer("b"));
    assert_eq!(relay.poll_progress(&peer("b")).map(|p| p.hop), Some(1));
    let delivery =
        relay.receive_frame(&peer("b"), deliver(2, 1, "b"), Bytes::new(), &world, &mut NoLinks, Time::ZERO);
    assert_eq!(delivery.map(|delivery| delivery.frame.hop), Some(2));
    assert_eq!(relay.violations(), 0);
}

// Guards against a window that expires while a duplicate waits in the delivery queue.
#[test]
fn a_duplicate_stays_marked_however_late_it_is_completed() {
    let settings = Settings::from(&Config::default());
    let (mut relay, world, b) = (Relay::new(peer("a"), &settings), UnreadyWorld(peer("a")), peer("b"));
    relay.handle_peer_up(&b, &mut NoLinks);
    let first =
        relay.receive_frame(&b, deliver(1, 1, "c"), Bytes::new(), &world, &mut NoLinks, Time::ZERO).unwrap();
    let second =
        relay.receive_frame(&b, deliver(2, 1, "c"), Bytes::new(), &world, &mut NoLinks, Time::ZERO).unwrap();
    let late = 2 * RETURN_TTL;
    relay.handle_timeout(&mut NoLinks, late);
    assert!(second.duplicates.contains(0));
    for received in [first, second] {
        relay.complete(&received.frame, Places::ALL);
    }
    relay.handle_timeout(&mut NoLinks, 2 * late);
    assert_eq!(relay.footprint(), 0, "the window must expire afterwards");
}

#[test]
fn the_window_of_a_silent_origin_outlasts_its_session() {
    struct At(Time);
    impl Wire for At {
        fn try_send(&mut self, _to: &Peer, _message: DataMessage<&Cast>, _body: &Bytes) -> Sent {
            Sent::NoLink
        }
        fn now(&self) -> Time {
            self.0
        }
    }
    let settings = Settings::from(&Config::default());
    let (mut relay, world) = (Relay::new(peer("a"), &settings), UnreadyWorld(peer("a")));
    let (router, origin, late) = (peer("b"), peer("c"), 2 * RETURN_TTL);
    relay.handle_peer_up(&router, &mut NoLinks);
    relay.handle_peer_up(&origin, &mut NoLinks);
    relay.receive_frame(&origin, deliver(1, 1, "c"), Bytes::new(), &world, &mut NoLinks, Time::ZERO).unwrap();
    relay.handle_peer_down(&origin, &mut At(late));
    relay.handle_timeout(&mut At(late), late);
    let copy = relay.receive_frame(&router, deliver(1, 1, "c"), Bytes::new(), &world, &mut At(late), late);
    assert!(copy.unwrap().duplicates.contains(0));
}

// Catches: a window that expires while the origin's broadcast is still open, because a holder has a backlog.
#[test]
fn a_returning_origin_may_repeat_a_broadcast_after_the_tombstone_ttl() {
    let settings = Settings::from(&Config::default());
    let (mut relay, world) = (Relay::new(peer("a"), &settings), UnreadyWorld(peer("a")));
    let (router, origin, late) = (peer("b"), peer("c"), 10 * settings.tombstone_ttl);
    relay.handle_peer_up(&router, &mut NoLinks);
    relay.handle_peer_up(&origin, &mut NoLinks);
    relay.receive_frame(&router, deliver(1, 1, "c"), Bytes::new(), &world, &mut NoLinks, Time::ZERO).unwrap();
    relay.handle_peer_down(&origin, &mut NoLinks);
    relay.handle_timeout(&mut NoLinks, late);
    relay.handle_peer_up(&origin, &mut NoLinks);
    let copy = relay.receive_frame(&origin, deliver(1, 1, "c"), Bytes::new(), &world, &mut NoLinks, late);
    assert!(copy.unwrap().duplicates.contains(0));
}

// Catches: one input that walks a whole backlog; a returning peer whose gap report lacks the rest of it.
#[test]
fn a_lost_peers_backlog_is_given_up_in_steps() {
    struct Full(usize);
    impl Wire for Full {
        fn try_send(&mut self, _to: &Peer, _message: DataMessage<&Cast>, _body: &Bytes) -> Sent {
            Sent::Busy
        }
        fn broadcast_abandoned(&mut self, _peer: &Peer, _cast: &Cast) {
            self.0 += 1;
        }
    }
    for returns in [false, true] {
        let mut relay = Relay::new(peer("a"), &Settings::from(&Config::default()));
        let (world, b, mut wire) = (UnreadyWorld(peer("a")), peer("b"), Full(0));
        relay.handle_peer_up(&b, &mut wire);
        relay.handle_peer_suspect(&b, &mut wire);
        let (group, body, headers, audience) =
            ("g".into(), Bytes::new(), Vec::new(), Audience::Node(b.clone()));
        let cast =
            NewCast { group, body, except: None, headers, at_most_once: false, audience, ticket: None };
        (0..3000).for_each(|_| _ = relay.broadcast(cast.clone(), &world, &mut wire));
        relay.handle_timeout(&mut wire, Time::ZERO);
        relay.remove_link(&b, &mut wire);
        let mut steps = vec![std::mem::take(&mut wire.0)];
        if returns {
            relay.handle_peer_up(&b, &mut wire);
            steps.push(std::mem::take(&mut wire.0));
        }
        while let Some(Action::Effect(Effect::Release)) = relay.poll_action() {
            relay.check_invariants().unwrap();
            relay.release(&mut wire);
            steps.push(std::mem::take(&mut wire.0));
        }
        assert_eq!(steps, if returns { [1024, 1976, 0] } else { [1024, 1024, 952] });
        assert_eq!((relay.footprint(), relay.drops().given_up), (0, 3000));
    }
}
