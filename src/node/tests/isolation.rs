//! Tests that a slow group or node delays no other, on three whole nodes: origin a, router b and holder c.
//!
//! No time passes. A group is made slow by not completing its deliveries.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::config::Config;
use crate::node::message::{Cast, DataMessage, Message};
use crate::node::relay::{Audience, Begun, Blocker, Confirmed, FrameId, NewCast, Places, Sent, Wire};
use crate::node::{Action, Actions, Effect, Node, Outbound, Settings, Status, Ticket, Time};
use crate::types::{Group, Incarnation, Lane, NodeId, Peer};

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const NOW: Time = Time::ZERO;
const BUDGET: usize = 1 << 20;

fn peer(at: usize) -> Peer {
    Peer::new(NodeId::new(["a", "b", "c"][at]).unwrap(), Incarnation::MIN)
}

fn index(peer: &Peer) -> usize {
    usize::from(peer.node.as_bytes()[0] - b'a')
}

/// One node's outgoing data frames.
#[derive(Default)]
struct Frames {
    queue: VecDeque<(usize, DataMessage, Bytes)>,
    /// The node to which the transport's queue is full.
    full: Option<usize>,
}

impl Wire for Frames {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent {
        if self.full == Some(index(to)) {
            return Sent::Busy;
        }
        self.queue.push_back((index(to), message.cloned(), body.clone()));
        Sent::Accepted
    }
}

struct Net {
    nodes: Vec<Node<u64>>,
    out: [Frames; 3],
    /// The groups whose deliveries do not complete, by node.
    slow: BTreeSet<(usize, Group)>,
    backlog: Vec<(usize, FrameId, usize)>,
    /// A node that sends and receives nothing.
    frozen: Option<usize>,
    /// The sequence numbers that have reached c's members.
    arrived: Vec<u64>,
    receipts: Vec<Confirmed>,
    next_name: u64,
    /// The acknowledgement messages that a has received.
    acks: usize,
}

impl Net {
    fn new(config: Config) -> Self {
        let mut net = Self {
            nodes: (0..3).map(|at| Node::new(peer(at), Settings::from(&config), NOW)).collect(),
            out: Default::default(),
            slow: BTreeSet::new(),
            backlog: Vec::new(),
            frozen: None,
            arrived: Vec::new(),
            receipts: Vec::new(),
            next_name: 0,
            acks: 0,
        };
        for (at, node) in net.nodes.iter().enumerate() {
            (0..3).filter(|to| *to != at).for_each(|to| node.handle_peer_up(peer(to), &mut net.out[at], NOW));
            node.handle_discovery_settled(NOW);
        }
        net.run();
        assert!(net.nodes.iter().all(|node| node.published().status == Status::Ready));
        net
    }

    /// Creates a group with this router and one member on each of `holders`.
    fn group(&mut self, router: usize, holders: &[usize]) -> Group {
        let published = self.nodes[A].published();
        let names = std::iter::repeat_with(|| {
            self.next_name += 1;
            Group::from(format!("g{}", self.next_name))
        });
        let group = { names }.find(|group| *published.router(group.as_bytes()) == peer(router)).unwrap();
        for at in holders {
            self.nodes[*at].join(group.clone(), 1, 1, Ticket(self.next_name), NOW);
        }
        self.run();
        group
    }

    fn slow_group(&mut self, router: usize, holder: usize) -> Group {
        let group = self.group(router, &[holder]);
        self.slow.insert((holder, group.clone()));
        group
    }

    /// Starts a broadcast on a, and returns its sequence number.
    fn start(&mut self, group: &Group, bytes: usize, at_most_once: bool) -> Result<u64, Blocker> {
        let cast = NewCast {
            group: group.clone(),
            body: vec![0; bytes].into(),
            except: None,
            headers: Vec::new(),
            at_most_once,
            audience: Audience::Group,
            ticket: (!at_most_once).then_some(Ticket(0)),
        };
        let attempt = self.nodes[A].try_broadcast(&cast, &mut self.out[A]);
        match attempt.begun {
            Begun::Sent { id, .. } => Ok(id.seq),
            _ => Err(attempt.blocker.unwrap()),
        }
    }

    fn send(&mut self, group: &Group, bytes: usize) -> Result<u64, Blocker> {
        let started = self.start(group, bytes, false);
        self.run();
        started
    }

    /// Sends until a broadcast is refused. Returns the number accepted, and the blocker.
    fn saturate(&mut self, groups: &[Group], bytes: usize) -> (usize, Blocker) {
        let mut sends = groups.iter().cycle().take(10_000).enumerate();
        sends.find_map(|(count, group)| Some((count, self.send(group, bytes).err()?))).expect("no limit")
    }

    fn receipt(&self, seq: u64) -> Option<&Confirmed> {
        self.receipts.iter().find(|receipt| receipt.settled.id.seq == seq)
    }

    fn skipped(&self, seq: u64) -> &[Peer] {
        self.receipt(seq).expect("no receipt").skipped.peers()
    }

    /// Completes the backlog of the slow groups, and checks that nothing stays in flight.
    fn catch_up(&mut self) {
        self.slow.clear();
        for (at, frame, place) in std::mem::take(&mut self.backlog) {
            self.nodes[at].complete(&frame, Places::one(place));
        }
        self.run();
        for node in &self.nodes {
            assert_eq!((node.in_flight(), node.violations()), ((0, 0), 0), "{}", node.me());
            node.check_invariants().unwrap();
        }
    }

    fn run(&mut self) {
        while (0..3).filter(|at| self.frozen != Some(*at) && self.step(*at)).count() > 0 {}
    }

    /// Carries out one node's effects and delivers its output. Returns `false` if it was idle.
    fn step(&mut self, at: usize) -> bool {
        let mut actions = Actions::new();
        self.nodes[at].poll_actions(&mut actions);
        let busy = !actions.is_empty() || !self.out[at].queue.is_empty();
        for action in actions {
            match action {
                Action::Receipt(receipt) => self.receipts.push(receipt),
                Action::Effect(Effect::Work) => while self.nodes[at].work(NOW) {},
                Action::Effect(Effect::Release) => self.nodes[at].release(&mut self.out[at]),
                Action::Effect(Effect::Transmit(to)) | Action::Acknowledge(to)
                    if self.frozen != Some(index(&to)) =>
                {
                    self.transmit(at, index(&to));
                }
                Action::Effect(_) | Action::Acknowledge(_) | Action::Retry(_) => {}
            }
        }
        while let Some((to, message, body)) = self.out[at].queue.pop_front() {
            if self.frozen != Some(to) {
                self.deliver(at, to, message, body);
            }
        }
        busy
    }

    fn transmit(&mut self, from: usize, to: usize) {
        let (sender, node, out) = (peer(from), &self.nodes[to], &mut self.out[to]);
        for lane in Lane::ALL {
            while let Some(outbound) = self.nodes[from].poll_outbound(node.me(), lane, NOW) {
                self.acks += usize::from(
                    to == A
                        && matches!(
                            outbound,
                            Outbound::Message(Message::Progress(_)) | Outbound::Selective(_)
                        ),
                );
                match outbound {
                    Outbound::Message(message) => node.handle_message(&sender, message, out, NOW),
                    Outbound::Selective(acks) => node.handle_selective(&sender, acks, out),
                }
            }
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: DataMessage, body: Bytes) {
        let node = &self.nodes[to];
        let Some(received) = node.receive_frame(&peer(from), message, body, &mut self.out[to], NOW) else {
            return;
        };
        for (place, (seq, group)) in received.cast.items().enumerate() {
            if to == C && !received.duplicates.contains(place) && node.holds(group.as_bytes()) {
                self.arrived.push(seq);
            }
            match self.slow.contains(&(to, group.clone())) {
                true => self.backlog.push((to, received.frame.clone(), place)),
                false => node.complete(&received.frame, Places::one(place)),
            }
        }
    }
}

/// Returns the peer that lacks capacity, if the limit belongs to one.
fn full_peer(blocker: &Blocker) -> Option<&Peer> {
    match blocker {
        Blocker::Peer { peer, .. } | Blocker::Queue(peer) | Blocker::AtMostOnce(peer) => Some(peer),
        Blocker::Deferred { .. } | Blocker::Total { .. } | Blocker::Watermark | Blocker::Lookup(_) => None,
        Blocker::LinkWindow { .. } | Blocker::GroupWindow => panic!("these nodes have no congestion control"),
    }
}

fn small_budget() -> Config {
    Config::default().max_unacknowledged(BUDGET)
}

// Catches: cumulative acknowledgements, from a holder or from a router with members
#[test]
fn a_receipt_does_not_wait_for_the_backlog_of_another_group() {
    for (router, slow_holder, quiet_holder) in [(B, C, C), (B, B, C), (B, B, B), (A, C, C)] {
        let mut net = Net::new(Config::default());
        let (slow, quiet) = (net.slow_group(router, slow_holder), net.group(router, &[quiet_holder]));
        let first = net.send(&slow, 10).unwrap();
        let second = net.send(&quiet, 10).unwrap();
        assert!(net.receipt(first).is_none() && net.skipped(second).is_empty());
        net.catch_up();
        assert!(net.skipped(first).is_empty());
    }
}

// Catches: a frame of its own for each acknowledgement; one that a slow holder withholds from the origin's window
#[test]
fn the_response_to_a_lone_request_acknowledges_it() {
    let mut net = Net::new(Config::default());
    let (quiet, slow) = (net.group(B, &[C]), net.slow_group(B, C));
    let acks_for = |net: &mut Net, group, bytes| {
        net.acks = 0;
        net.send(group, bytes).unwrap();
        net.acks
    };
    assert_eq!((acks_for(&mut net, &quiet, 10), acks_for(&mut net, &quiet, 10_000)), (1, 2));
    assert_eq!((acks_for(&mut net, &slow, 10), acks_for(&mut net, &slow, 10)), (0, 1));
    assert_eq!(acks_for(&mut net, &slow, 10), 0);
    net.nodes[B].handle_timeout(&mut net.out[B], NOW);
    net.run();
    assert_eq!(net.acks, 1);
    net.catch_up();
}

// Catches: receipts that wait for the whole batch, or a partial acknowledgement that completes too much
#[test]
fn the_groups_of_one_batch_get_their_receipts_separately() {
    for (router, slow_holder, quiet_holders) in
        [(B, C, &[C][..]), (B, C, &[B]), (B, C, &[]), (B, B, &[C]), (A, C, &[C])]
    {
        let mut net = Net::new(Config::default());
        let (slow, quiet) = (net.slow_group(router, slow_holder), net.group(router, quiet_holders));
        // Batching starts with eight open broadcasts.
        (0..8).for_each(|_| drop(net.send(&slow, 10)));
        let [one, _, two, _] = [&quiet, &slow, &quiet, &slow].map(|to| net.start(to, 10, false).unwrap());
        net.nodes[A].release(&mut net.out[A]);
        assert_eq!(net.out[A].queue.len(), 1, "the four must share a frame");
        net.run();
        let receipts: Vec<_> = net.receipts.iter().map(|it| (it.settled.id.seq, it.settled.nodes)).collect();
        assert_eq!(receipts, [(one, quiet_holders.len()), (two, quiet_holders.len())]);
        net.catch_up();
        assert_eq!(net.receipts.len(), 12);
    }
}

// Catches: a burst of all waiting broadcasts, which delays other groups on the link to the router
#[test]
fn a_slow_holder_admits_only_as_much_as_it_has_completed() {
    const PAYLOAD: usize = 64 << 10;
    let mut net = Net::new(small_budget());
    let slow = [net.slow_group(B, C)];
    net.saturate(&slow, PAYLOAD);
    for (at, frame, place) in net.backlog.drain(..3) {
        net.nodes[at].complete(&frame, Places::one(place));
    }
    net.run();
    assert_eq!((0..20).take_while(|_| net.start(&slow[0], PAYLOAD, false).is_ok()).count(), 3);
    net.catch_up();
}

// Catches: one budget for all peers, or a slow holder's backlog charged to its router
#[test]
fn a_slow_holder_blocks_only_its_own_groups() {
    const PAYLOAD: usize = 64 << 10;
    for (router, groups) in [(B, 1), (B, 8), (A, 1)] {
        let mut net = Net::new(small_budget());
        let slow: Vec<Group> = (0..groups).map(|_| net.slow_group(router, C)).collect();
        let other = net.group(router, &[B]);
        let (accepted, blocker) = net.saturate(&slow, PAYLOAD);
        assert_eq!((accepted, full_peer(&blocker)), (15, Some(&peer(C))));
        // The other group has the rest of the budget of b, and gets its receipts.
        let started: Vec<u64> = (0..14).map(|_| net.start(&other, PAYLOAD, false).unwrap()).collect();
        net.run();
        assert!(started.iter().all(|seq| net.receipt(*seq).is_some()));
        net.catch_up();
        assert!(net.send(&slow[0], PAYLOAD).is_ok());
    }
}

// Catches: a busy group that takes the whole budget of a node from its quiet groups
#[test]
fn a_quiet_group_passes_a_saturated_node() {
    let mut net = Net::new(small_budget());
    let (slow, quiet) = (net.slow_group(B, B), net.group(B, &[C]));
    assert_eq!(full_peer(&net.saturate(&[slow], 8 << 10).1), Some(&peer(B)));
    let seq = net.send(&quiet, 8 << 10).unwrap();
    assert!(net.receipt(seq).is_some());
}

// Catches: a slow holder with many groups, one broadcast to each of which fills the limit for all destinations
#[test]
fn a_slow_holder_with_many_groups_stays_near_its_budget() {
    const PAYLOAD: usize = 60 << 10;
    let mut net = Net::new(small_budget());
    let slow: Vec<Group> = (0..120).map(|_| net.slow_group(B, C)).collect();
    let other = net.group(B, &[B]);
    // The second attempt follows the router's answer to a lookup.
    let send = |net: &mut Net, group| net.send(group, PAYLOAD).or_else(|_| net.send(group, PAYLOAD));
    let refused: Vec<Blocker> = slow.iter().filter_map(|group| send(&mut net, group).err()).collect();
    assert_eq!(slow.len() - refused.len(), 1 + (BUDGET * 3 / 2).div_ceil(PAYLOAD));
    assert!(refused.iter().all(|blocker| full_peer(blocker) == Some(&peer(C))), "{refused:?}");
    let first = send(&mut net, &other).unwrap();
    net.nodes[A].handle_timeout(&mut net.out[A], NOW);
    let second = net.send(&other, PAYLOAD).expect("the answer is cached");
    assert!(net.receipt(first).is_some() && net.receipt(second).is_some());
    net.catch_up();
    assert!(net.send(&slow[119], PAYLOAD).is_ok());
}

// Catches: a limit on the distance from the low watermark that one slow broadcast exhausts for all groups
#[test]
fn an_old_open_broadcast_does_not_stop_other_groups() {
    let mut net = Net::new(Config::default().dedupe_window(16));
    let (slow, other) = (net.slow_group(B, C), net.group(B, &[B]));
    assert_eq!(net.saturate(&[slow], 1), (8, Blocker::Peer { peer: peer(C), light: false }));
    assert_eq!(net.saturate(&[other], 1), (32 * 16 - 8, Blocker::Watermark));
    net.catch_up();
}

// Catches: a change of path that overtakes, is refused, or waits for other groups
#[test]
fn a_change_of_path_waits_only_for_its_own_group() {
    let mut net = Net::new(Config::default());
    let (slow, other) = (net.slow_group(B, C), net.group(B, &[C]));
    let before = [&slow, &other].map(|group| net.send(group, 1).unwrap());
    net.nodes[B].drain(NOW);
    net.run();
    let after = [&slow, &other].map(|group| net.send(group, 1).unwrap());
    assert_eq!(net.arrived, [before[0], before[1], after[1]]);
    net.catch_up();
    assert_eq!(net.arrived.last(), Some(&after[0]));
}

// Catches: a router that skips a holder with a full queue, so that its next frame overtakes the origin's copy
#[test]
fn a_router_queues_for_a_holder_without_send_capacity() {
    let mut net = Net::new(small_budget());
    let group = net.group(B, &[C]);
    net.out[B].full = Some(C);
    let (accepted, blocker) = net.saturate(&[group], 64 << 10);
    assert_eq!((net.arrived.len(), full_peer(&blocker)), (0, Some(&peer(C))));
    net.out[B].full = None;
    net.nodes[B].handle_room(&peer(C), &mut net.out[B]);
    net.catch_up();
    assert!(net.arrived.iter().copied().eq(1..=accepted as u64));
}

// Catches: a receipt that hides a node which it did not wait for, and a loss that is not counted
#[test]
fn a_receipt_names_the_nodes_that_it_did_not_wait_for() {
    for router in [A, B, C] {
        for gone in [false, true] {
            let mut net = Net::new(Config::default());
            let group = net.group(router, &[B, C]);
            net.frozen = Some(C);
            let seq = net.send(&group, 1).unwrap();
            assert_eq!(net.receipts, []);
            for at in [A, B] {
                match gone {
                    true => net.nodes[at].handle_peer_down(&peer(C), &mut net.out[at], NOW),
                    false => net.nodes[at].handle_peer_suspect(&peer(C), &mut net.out[at], NOW),
                }
            }
            net.run();
            assert_eq!(net.skipped(seq), [peer(C)], "router {router}, gone {gone}");
            assert_eq!(net.nodes[A].drops().given_up, u64::from(gone));
        }
    }
}

// Catches: at-most-once broadcasts that are dropped uncounted, or pile up at a slow holder
#[test]
fn at_most_once_drops_are_counted_and_bound_the_holders_backlog() {
    for router in [A, B] {
        let mut net = Net::new(small_budget());
        let group = net.slow_group(router, C);
        for _ in 0..40 {
            net.start(&group, 64 << 10, true).unwrap();
            net.run();
        }
        assert_eq!((net.backlog.len(), net.nodes[router].drops().at_most_once), (16, 24));
        net.catch_up();
        net.out[router].full = Some(C);
        net.start(&group, 1, true).unwrap();
        net.run();
        assert_eq!(net.nodes[router].drops().at_most_once, 25);
    }
}

// Catches: a frame of an ended session that acknowledges the frame with the same number in the next one
#[test]
fn a_frame_completes_only_in_its_own_session() {
    let mut net = Net::new(Config::default());
    let group = net.slow_group(A, C);
    net.send(&group, 1).unwrap();
    for (at, other) in [(A, C), (C, A)] {
        net.nodes[at].handle_peer_down(&peer(other), &mut net.out[at], NOW);
        net.nodes[at].handle_peer_up(peer(other), &mut net.out[at], NOW);
    }
    net.run();
    let seq = net.send(&group, 1).unwrap();
    let (_, earlier, _) = net.backlog.remove(0);
    net.nodes[C].complete(&earlier, Places::ALL);
    net.run();
    assert!(net.receipt(seq).is_none());
    net.catch_up();
}

// Catches: a drain that also blames the healthy nodes, which only wait for the frozen one
#[test]
fn a_drain_names_only_the_frozen_node() {
    for acknowledged in [false, true] {
        let mut net = Net::new(Config::default());
        net.nodes[A].drain(NOW);
        if acknowledged {
            net.transmit(A, C);
            net.transmit(C, A);
        }
        net.frozen = Some(C);
        net.run();
        if acknowledged {
            net.nodes[A].handle_peer_suspect(&peer(C), &mut net.out[A], NOW);
        }
        assert_eq!(net.nodes[A].drain_waiting_for(), [peer(C).node], "acknowledged {acknowledged}");
    }
}
