//! Scripted schedules for the routing core, in which the test decides when each message arrives.
//!
//! `tests/README.md` lists the numbered hazards (`hazard_*`) and the bugs reported against other systems
//! (`mem_*`, `bc_*`, `tr_*`). The `found_*` tests are regressions for bugs that the simulator found. In
//! comments and messages, a bare number is a node's index in the cluster, which the simulator calls its
//! place.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "test helpers")]

use std::time::Duration;

use muster_router::testing::node::{
    Cast, DataKind, DataMessage, JoinRefused, JoinStart, Message, Sent, Settings, Ticket, Wire, effects,
};
use muster_router::testing::oracle::Joined;
use muster_router::testing::sim::{CastKind, Cluster, Place, Step};
use muster_router::transport::Lane;
use muster_router::{
    Config, Group, Incarnation, NodeId, Peer, Ring, Route, Standing, Status, ViewHash, key_hash,
};

use crate::runner::sized;

const SECOND: Duration = Duration::from_secs(1);

fn settings() -> Settings {
    let mut settings = Settings::from(&Config::default());
    settings.ring.vnodes = 16;
    settings.shards = 2;
    settings.work_step = 2;
    settings.chunk_groups = 2;
    settings
}

/// Creates a cluster with `places` node slots, of which the first `running` are connected and `Ready`.
fn cluster(places: usize, running: usize) -> Cluster {
    let mut cluster = Cluster::new(places, 0, settings());
    cluster.start_all(0..running).unwrap();
    cluster.run().unwrap();
    assert!(cluster.is_ready());
    cluster
}

/// Returns the `nth` group that `router` routes on the ring of the nodes `among`.
fn group_routed_by(cluster: &mut Cluster, among: &[usize], router: usize, nth: usize) -> usize {
    let ring = ring(cluster, among);
    let id = cluster.peer(router).node;
    let name = (0..)
        .map(|i| format!("g{i}"))
        .filter(|name| ring.router_for(name.as_bytes()) == Some(&id))
        .nth(nth)
        .unwrap();
    cluster.group(&name)
}

/// Returns a group that changes its router. `before` and `after` each give a ring's nodes and the router.
fn moving_group(cluster: &mut Cluster, before: (&[usize], usize), after: (&[usize], usize)) -> usize {
    let (old, new) = (ring(cluster, before.0), ring(cluster, after.0));
    let (from, to) = (cluster.peer(before.1).node, cluster.peer(after.1).node);
    let name = (0..)
        .map(|i| format!("g{i}"))
        .find(|g| old.router_for(g.as_bytes()) == Some(&from) && new.router_for(g.as_bytes()) == Some(&to))
        .unwrap();
    cluster.group(&name)
}

fn ring(cluster: &Cluster, among: &[usize]) -> Ring {
    Ring::of(among.iter().map(|place| cluster.peer(*place).node), cluster.settings().ring)
}

/// Joins a group, runs the cluster until the join has completed, and returns the member number.
fn join_and_wait(cluster: &mut Cluster, place: usize, group: usize) -> u64 {
    let number = cluster.join(place, group).unwrap().unwrap();
    cluster.run().unwrap();
    assert!(is_member(cluster, place, group, number), "the join did not complete");
    number
}

fn is_member(cluster: &Cluster, place: usize, group: usize, number: u64) -> bool {
    cluster.oracle().members(group).contains(&Joined { at: cluster.life(place), number })
}

/// Broadcasts, runs the cluster until it is idle, and checks that no member missed the broadcast.
fn broadcast(cluster: &mut Cluster, place: usize, group: usize) {
    cluster.cast(place, group, CastKind::All).unwrap().expect("the send window has capacity");
    cluster.run().unwrap();
    cluster.judge().unwrap();
}

/// Checks that the cluster becomes `Ready` without a timer, and that every table is exact a minute later.
fn assert_converges(cluster: &mut Cluster) {
    cluster.run().unwrap();
    assert!(cluster.is_ready(), "{}", cluster.describe());
    cluster.check_quiet().unwrap();
    cluster.pass_time(60 * SECOND).unwrap();
    cluster.judge().unwrap();
    cluster.check_tables().unwrap();
    cluster.check_settled().unwrap();
}

fn status(cluster: &Cluster, place: usize) -> Status {
    cluster.node(place).unwrap().with_published(|p| p.status)
}

fn rows(cluster: &Cluster, at: usize) -> Vec<(Group, Peer)> {
    let rows = cluster.node(at).unwrap().rows().into_iter();
    rows.filter(|(.., present)| *present).map(|(group, source, ..)| (group, source)).collect()
}

fn has_row(cluster: &Cluster, at: usize, group: usize, source: usize) -> bool {
    rows(cluster, at).contains(&(cluster.group_name(group).clone(), cluster.peer(source)))
}

/// Returns the `Claims` messages in flight from `from` to `to`.
fn claims_in_flight(cluster: &Cluster, from: usize, to: usize) -> Vec<Message> {
    let all = cluster.on_the_way(from, to, Lane::Control).into_iter();
    all.filter(|message| matches!(message, Message::Claims { .. })).collect()
}

fn send(cluster: &mut Cluster, from: usize, to: usize) {
    cluster.apply(Step::Send(from as Place, to as Place)).unwrap();
}

fn hold_all(cluster: &mut Cluster, from: usize, to: usize, held: bool) {
    Lane::ALL.into_iter().for_each(|lane| cluster.hold(from, to, lane, held));
}

/// A [`Wire`] that accepts and discards every frame.
struct NullWire;

impl Wire for NullWire {
    fn try_send(&mut self, _: &Peer, _: DataMessage<&Cast>, _: &bytes::Bytes) -> Sent {
        Sent::Accepted
    }
}

#[test]
fn hazard_01_a_late_retraction_arrives_after_the_source_has_claimed_again() {
    let mut c = cluster(2, 2);
    let g = group_routed_by(&mut c, &[0, 1], 0, 0);
    let member = join_and_wait(&mut c, 1, g);
    c.leave(1, g, member).unwrap();
    c.hold(1, 0, Lane::Control, true);
    c.pass_time(36 * SECOND).unwrap();
    let retract = c.on_the_way(1, 0, Lane::Control);
    let retract = retract.into_iter().find(|m| matches!(m, Message::Retract { .. })).expect("a retraction");
    let again = c.join(1, g).unwrap().unwrap();
    c.run().unwrap();
    let claim = claims_in_flight(&c, 1, 0).pop().expect("a claim");
    let source = c.peer(1);
    c.inject(&source, 0, claim).unwrap();
    c.inject(&source, 0, retract).unwrap();
    assert!(has_row(&c, 0, g, 1), "an older retraction removed the row");
    c.hold(1, 0, Lane::Control, false);
    c.run().unwrap();
    assert!(is_member(&c, 1, g, again));
    broadcast(&mut c, 0, g);
    assert_converges(&mut c);
}

#[test]
fn hazard_02_a_late_claim_arrives_after_the_source_has_retracted() {
    let mut c = cluster(3, 2);
    let g = moving_group(&mut c, (&[0, 1], 0), (&[0, 1, 2], 2));
    c.hold(1, 0, Lane::Control, true);
    c.join(1, g).unwrap();
    c.run().unwrap();
    let claim = claims_in_flight(&c, 1, 0).pop().expect("a claim");
    c.hold(1, 0, Lane::Control, false);
    c.run().unwrap();
    let member = c.oracle().members(g)[0].number;
    c.leave(1, g, member).unwrap();
    c.pass_time(40 * SECOND).unwrap();
    let source = c.peer(1);
    c.inject(&source, 0, claim.clone()).unwrap();
    assert!(!has_row(&c, 0, g, 1), "a late claim overwrote the tombstone");
    // The group moves to 2 and back.
    c.start_all([2]).unwrap();
    c.run().unwrap();
    c.kill(2).unwrap();
    c.run().unwrap();
    c.inject(&source, 0, claim.clone()).unwrap();
    assert!(!has_row(&c, 0, g, 1), "a late claim restored the row after two view changes");
    c.pass_time(4 * SECOND).unwrap();
    c.inject(&source, 0, claim).unwrap();
    assert!(!has_row(&c, 0, g, 1), "a late claim restored the row after a further delay");
    assert_converges(&mut c);
}

#[test]
fn hazard_03_a_claim_timed_out_at_the_source_and_landed_at_the_router() {
    let mut c = cluster(2, 2);
    let g = group_routed_by(&mut c, &[0, 1], 0, 0);
    c.hold(0, 1, Lane::Control, true);
    let number = c.join(1, g).unwrap().unwrap();
    c.run().unwrap();
    assert!(has_row(&c, 0, g, 1), "the router did not apply the claim");
    c.pass_time(31 * SECOND).unwrap();
    assert_eq!(c.waiting_joins(), 0, "the join did not time out");
    assert!(!is_member(&c, 1, g, number));
    c.hold(0, 1, Lane::Control, false);
    assert_converges(&mut c);
    assert!(!has_row(&c, 0, g, 1));
    assert_eq!(c.node(1).unwrap().counts().claims, 0);
}

#[test]
fn hazard_04_a_new_view_between_the_check_and_the_read_is_no_decision() {
    let mut c = cluster(3, 2);
    let g = group_routed_by(&mut c, &[0, 1], 0, 0);
    join_and_wait(&mut c, 1, g);
    let name = c.group_name(g).as_bytes().to_vec();
    let hash = c.node(1).unwrap().with_published(|p| p.sender_hash());
    assert_eq!(c.node(0).unwrap().targets(&name, hash).unwrap().len(), 1);
    c.start(2).unwrap();
    c.tell_up(0, 2).unwrap();
    assert_eq!(status(&c, 0), Status::Rebalancing, "the status must change within peer_up");
    assert!(c.node(0).unwrap().targets(&name, hash).is_err());
    c.tell_up(2, 0).unwrap();
    c.connect(1, 2).unwrap();
    c.settle(2).unwrap();
    assert_converges(&mut c);
    assert!(c.node(0).unwrap().targets(&name, hash).is_err(), "the old view hash was accepted");
}

#[test]
fn hazard_05_a_router_that_lacks_one_sources_data_does_not_decide() {
    let mut c = cluster(3, 2);
    let g = moving_group(&mut c, (&[0, 1], 0), (&[0, 1, 2], 2));
    join_and_wait(&mut c, 1, g);
    c.start(2).unwrap();
    c.connect(0, 2).unwrap();
    c.connect(1, 2).unwrap();
    c.hold(1, 2, Lane::Bulk, true);
    c.run().unwrap();
    assert_ne!(status(&c, 2), Status::Ready);
    broadcast(&mut c, 0, g);
    c.hold(1, 2, Lane::Bulk, false);
    c.settle(2).unwrap();
    assert_converges(&mut c);
}

#[test]
fn hazard_06_a_member_joins_in_a_bigger_view_that_the_router_has_not_seen() {
    let mut c = cluster(4, 3);
    let g = moving_group(&mut c, (&[0, 1, 2], 0), (&[0, 1, 2, 3], 3));
    c.start(3).unwrap();
    c.settle(3).unwrap();
    c.connect(1, 3).unwrap();
    for _ in 0..40 {
        // Let 1 complete its round, but withhold its later messages from 0 and 2.
        for step in [Step::Work(1), Step::Work(3), Step::Send(1, 3), Step::Send(3, 1), Step::Send(0, 1)] {
            c.apply(step).unwrap();
        }
        if status(&c, 0) == Status::Ready || status(&c, 2) == Status::Ready {
            [Step::Send(1, 0), Step::Send(1, 2)].into_iter().for_each(|s| c.apply(s).unwrap());
        }
        for (a, b) in [(1, 0), (1, 2), (0, 1), (2, 1), (1, 3), (3, 1)] {
            Lane::ALL.into_iter().for_each(|lane| c.deliver(a, b, lane).unwrap());
        }
        send(&mut c, 2, 1);
    }
    assert_eq!(c.node(1).unwrap().with_published(|p| p.view.len()), 4, "1 has not committed");
    assert_ne!(status(&c, 0), Status::Ready, "0 is Ready after acknowledging the round of 1");
    c.join(1, g).unwrap();
    for _ in 0..4 {
        for step in [Step::Send(1, 3), Step::Send(3, 1)] {
            c.apply(step).unwrap();
        }
        Lane::ALL.into_iter().for_each(|lane| c.deliver(1, 3, lane).unwrap());
        Lane::ALL.into_iter().for_each(|lane| c.deliver(3, 1, lane).unwrap());
    }
    assert_eq!(c.oracle().members(g).len(), 1, "3 did not acknowledge the claim");
    broadcast(&mut c, 2, g);
    broadcast(&mut c, 0, g);
    c.heal().unwrap();
    assert_converges(&mut c);
}

#[test]
fn hazard_07_a_prepared_peer_leaves_before_the_commit() {
    let mut c = cluster(4, 3);
    c.start(3).unwrap();
    c.hold(0, 1, Lane::Control, true);
    c.connect(1, 3).unwrap();
    c.run().unwrap();
    assert_eq!(status(&c, 1), Status::Rebalancing, "the round must wait for 0");
    c.kill(3).unwrap();
    c.hold(0, 1, Lane::Control, false);
    c.run().unwrap();
    assert!(c.is_ready(), "not Ready without a timer: {}", c.describe());
    assert_converges(&mut c);
}

#[test]
fn hazard_08_data_owed_from_an_earlier_round_keeps_agreement_back() {
    let mut c = cluster(4, 2);
    let g = moving_group(&mut c, (&[0, 1], 0), (&[0, 1, 2, 3], 2));
    join_and_wait(&mut c, 1, g);
    c.start_all([2]).unwrap();
    c.hold(1, 2, Lane::Bulk, true);
    c.run().unwrap();
    assert_ne!(status(&c, 2), Status::Ready);
    c.start_all([3]).unwrap();
    c.run().unwrap();
    assert_ne!(status(&c, 2), Status::Ready, "Ready without the first round's transfer");
    broadcast(&mut c, 0, g);
    c.hold(1, 2, Lane::Bulk, false);
    assert_converges(&mut c);
}

#[test]
fn hazard_09_a_snapshot_of_an_earlier_round_arrives_after_a_later_one() {
    let mut c = cluster(4, 2);
    let g = moving_group(&mut c, (&[0, 1], 0), (&[0, 1, 2, 3], 2));
    let member = join_and_wait(&mut c, 1, g);
    c.hold(1, 2, Lane::Bulk, true);
    c.start_all([2]).unwrap();
    c.hold(1, 2, Lane::Bulk, true);
    c.run().unwrap();
    let first = c.on_the_way(1, 2, Lane::Bulk);
    assert!(first.iter().any(|m| matches!(m, Message::Data { kind: DataKind::Snapshot, .. })), "{first:?}");
    c.hold(1, 2, Lane::Bulk, false);
    c.start_all([3]).unwrap();
    c.run().unwrap();
    c.leave(1, g, member).unwrap();
    c.pass_time(45 * SECOND).unwrap();
    let (before, source) = (c.node(2).unwrap().rows(), c.peer(1));
    first.into_iter().for_each(|message| c.inject(&source, 2, message).unwrap());
    assert_eq!(c.node(2).unwrap().rows(), before);
    assert!(!has_row(&c, 2, g, 1));
    assert_converges(&mut c);
}

#[test]
fn hazard_10_a_peer_restarts_before_others_notice_that_it_died() {
    let mut c = cluster(3, 3);
    let g = group_routed_by(&mut c, &[0, 1, 2], 0, 0);
    join_and_wait(&mut c, 2, g);
    let old = c.peer(2);
    c.crash(2).unwrap();
    c.start(2).unwrap();
    c.settle(2).unwrap();
    // 0 and 1 see the new incarnation come up before the old one is reported down.
    c.tell_up(2, 0).unwrap();
    c.tell_up(0, 2).unwrap();
    assert!(!has_row(&c, 0, g, 2), "a row of the old incarnation remains");
    c.tell_up(2, 1).unwrap();
    c.tell_up(1, 2).unwrap();
    c.run().unwrap();
    let h = group_routed_by(&mut c, &[0, 1, 2], 0, 1);
    join_and_wait(&mut c, 2, h);
    // The old incarnation's `peer_down` and one of its claims arrive last.
    let now = c.now();
    c.node(0).unwrap().handle_peer_down(&old, &mut NullWire, now);
    let claim = Message::Claims { call: 1, claims: vec![(c.group_name(g).clone(), 99)] };
    c.inject(&old, 0, claim).unwrap();
    assert!(has_row(&c, 0, h, 2), "the new incarnation's row was removed");
    assert!(!has_row(&c, 0, g, 2));
    // A lower incarnation, as after a clock was set back, must not replace the connected one.
    let (_, earlier) = (c.peer(2), Peer::new(old.node.clone(), Incarnation::MIN));
    c.node(0).unwrap().handle_peer_up(earlier.clone(), &mut NullWire, now);
    assert!(c.node(0).unwrap().with_published(|p| p.view.peer_of(&earlier.node) != Some(&earlier)));
    broadcast(&mut c, 0, h);
    assert_converges(&mut c);
}

#[test]
fn hazard_11_two_live_nodes_use_one_name() {
    let mut c = cluster(2, 2);
    let later = Peer::new(c.peer(0).node, Incarnation::new(77).unwrap());
    let view = muster_router::View::new([(later, Standing::Active), (c.peer(1), Standing::Active)]);
    let other = c.peer(1);
    c.inject(&other, 0, Message::Members { view }).unwrap();
    let node = c.node(0).unwrap();
    assert!(node.with_published(|p| p.superseded));
    let start = node.join(Group::from("g"), 1, 1, Ticket(u64::MAX), c.now());
    assert_eq!(start, JoinStart::Refused(JoinRefused::Superseded));
    assert_ne!(status(&c, 0), Status::Ready, "a superseded node is Ready");
}

/// Returns the name of the group's claim state at `place`.
fn claim_state(c: &Cluster, place: usize, group: usize) -> &'static str {
    let claims = c.node(place).unwrap().claims();
    claims.iter().find(|(name, ..)| name == c.group_name(group)).map_or("Vacant", |(_, state, _)| *state)
}

/// Returns five groups that 2 routes while it is in the view, and `router` otherwise.
fn five_moving_groups(c: &mut Cluster, router: usize) -> [usize; 5] {
    let (old, new) = (ring(c, &[0, 1]), ring(c, &[0, 1, 2]));
    let (from, to) = (c.peer(router).node, c.peer(2).node);
    let moves =
        |n: &String| old.router_for(n.as_bytes()) == Some(&from) && new.router_for(n.as_bytes()) == Some(&to);
    let names: Vec<String> = (0..).map(|i| format!("g{i}")).filter(moves).take(5).collect();
    std::array::from_fn(|nth| c.group(&names[nth]))
}

/// Puts the groups at node 1 into five different claim states, by holding the control lane from `router`.
/// Returns the member number of the pending join.
fn every_claim_state(c: &mut Cluster, groups: [usize; 5], router: usize) -> u64 {
    let [_, cooling, flushing, held, claiming] = groups;
    let member = join_and_wait(c, 1, flushing);
    let last = join_and_wait(c, 1, cooling);
    join_and_wait(c, 1, held);
    c.leave(1, flushing, member).unwrap();
    c.hold(router, 1, Lane::Control, true);
    // Wait for the cooldown and one flush.
    c.pass_time(36 * SECOND).unwrap();
    c.leave(1, cooling, last).unwrap();
    let waiting = c.join(1, claiming).unwrap().unwrap();
    c.run().unwrap();
    let states = groups.map(|g| claim_state(c, 1, g));
    assert_eq!(states, ["Vacant", "Cooldown", "Flushing", "Held", "Claiming"]);
    waiting
}

#[test]
fn hazard_12_a_group_moves_away_and_back_in_every_state() {
    let mut c = cluster(3, 2);
    // The groups move from 0 to 2. Of the replies from 0, only the round's acknowledgement is delivered, so
    // the commit finds the claim states unchanged.
    let groups = five_moving_groups(&mut c, 0);
    let [_, cooling, flushing, held, claiming] = groups;
    let waiting = every_claim_state(&mut c, groups, 0);
    c.start_all([2]).unwrap();
    c.run().unwrap();
    assert_eq!(c.node(1).unwrap().with_published(|p| p.view.len()), 2, "1 must wait for 0");
    let acks = c.on_the_way(0, 1, Lane::Control).into_iter();
    let ack = acks.filter(|m| matches!(m, Message::LeavingAck { .. })).last().expect("a LeavingAck from 0");
    let router = c.peer(0);
    c.inject(&router, 1, ack).unwrap();
    assert_eq!(c.node(1).unwrap().with_published(|p| p.view.len()), 3, "1 has not committed");
    let states = groups.map(|g| claim_state(&c, 1, g));
    assert_eq!(states, ["Vacant", "Cooldown", "Retracting", "Held", "Claiming"], "after the commit");
    c.run().unwrap();
    assert!(is_member(&c, 1, claiming, waiting), "the new router did not complete the join");
    c.hold(0, 1, Lane::Control, false);
    c.run().unwrap();
    c.check_quiet().unwrap();
    broadcast(&mut c, 0, held);
    // The groups move back while the retraction sent to 2 is unacknowledged.
    c.hold(2, 1, Lane::Control, true);
    c.pass_time(6 * SECOND).unwrap();
    assert_eq!([cooling, flushing].map(|g| claim_state(&c, 1, g)), ["Cooldown", "Flushing"]);
    c.kill(2).unwrap();
    c.run().unwrap();
    let states = groups.map(|g| claim_state(&c, 1, g));
    assert_eq!(states, ["Vacant", "Cooldown", "Retracting", "Held", "Held"]);
    c.check_quiet().unwrap();
    for group in groups {
        join_and_wait(&mut c, 1, group);
        broadcast(&mut c, 0, group);
    }
    assert_converges(&mut c);

    // The groups move from 2 to their source, 1, so its pending claims and retractions complete locally.
    let mut c = cluster(3, 3);
    let groups = five_moving_groups(&mut c, 1);
    let waiting = every_claim_state(&mut c, groups, 2);
    c.kill(2).unwrap();
    c.run().unwrap();
    let states = groups.map(|g| claim_state(&c, 1, g));
    assert_eq!(states, ["Vacant", "Vacant", "Vacant", "Held", "Held"]);
    assert!(is_member(&c, 1, groups[4], waiting));
    c.check_quiet().unwrap();
    broadcast(&mut c, 0, groups[4]);
    c.start_all([2]).unwrap();
    c.run().unwrap();
    c.check_quiet().unwrap();
    for group in groups {
        join_and_wait(&mut c, 1, group);
        broadcast(&mut c, 0, group);
    }
    assert_converges(&mut c);
}

#[test]
fn hazard_13_the_router_dies_with_a_broadcast_with_claims_and_within_a_snapshot() {
    let mut c = cluster(3, 3);
    let g = group_routed_by(&mut c, &[0, 1, 2], 2, 0);
    join_and_wait(&mut c, 1, g);
    c.cast(0, g, CastKind::All).unwrap().expect("the send window has capacity");
    let waiting = group_routed_by(&mut c, &[0, 1, 2], 2, 1);
    c.hold(1, 2, Lane::Control, true);
    let number = c.join(1, waiting).unwrap().unwrap();
    send(&mut c, 1, 2);
    assert_eq!(c.data_on_the_way(0, 2).len(), 1, "the broadcast must still be in flight");
    c.kill(2).unwrap();
    c.run().unwrap();
    c.judge().unwrap();
    assert!(is_member(&c, 1, waiting, number), "the claim did not reach the next router");
    // The router crashes between two chunks of a snapshot.
    (0..30).for_each(|nth| {
        let group = group_routed_by(&mut c, &[0, 1, 2], 2, nth);
        join_and_wait(&mut c, 1, group);
    });
    c.hold(1, 2, Lane::Bulk, true);
    c.start_all([2]).unwrap();
    c.hold(1, 2, Lane::Bulk, true);
    c.run().unwrap();
    c.hold(1, 2, Lane::Bulk, false);
    assert!(c.on_the_way(1, 2, Lane::Bulk).len() > 3);
    (0..3).for_each(|_| c.deliver(1, 2, Lane::Bulk).unwrap());
    c.kill(2).unwrap();
    c.run().unwrap();
    broadcast(&mut c, 0, g);
    c.start_all([2]).unwrap();
    assert_converges(&mut c);
}

#[test]
fn hazard_14_two_nodes_are_cut_and_both_see_a_third() {
    let mut c = cluster(3, 3);
    let g = group_routed_by(&mut c, &[0, 1, 2], 2, 0);
    join_and_wait(&mut c, 1, g);
    join_and_wait(&mut c, 2, g);
    // A short break that one end detects first.
    c.tell_down(0, 1, true).unwrap();
    broadcast(&mut c, 0, g);
    c.tell_down(1, 0, true).unwrap();
    c.connect(0, 1).unwrap();
    assert_converges(&mut c);
    // A long break.
    c.cut(0, 1).unwrap();
    c.pass_time(60 * SECOND).unwrap();
    assert!(!c.is_ready());
    broadcast(&mut c, 0, g);
    broadcast(&mut c, 2, g);
    c.connect(0, 1).unwrap();
    assert_converges(&mut c);
    // A break that heals within one round.
    c.hold(2, 0, Lane::Control, true);
    c.tell_down(0, 1, true).unwrap();
    c.run().unwrap();
    c.tell_down(1, 0, true).unwrap();
    c.connect(0, 1).unwrap();
    c.hold(2, 0, Lane::Control, false);
    assert_converges(&mut c);
    broadcast(&mut c, 0, g);
}

#[test]
fn hazard_15_both_sides_of_a_split_claim_and_retract_and_merge() {
    let mut c = cluster(4, 4);
    let groups: Vec<usize> = (0..8).map(|i| c.group(&format!("s{i}"))).collect();
    let members: Vec<u64> = groups.iter().map(|g| join_and_wait(&mut c, g % 4, *g)).collect();
    for (a, b) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        c.cut(a, b).unwrap();
    }
    c.run().unwrap();
    for (index, g) in groups.iter().enumerate() {
        if index < 4 {
            c.leave(g % 4, *g, members[index]).unwrap();
        }
        join_and_wait(&mut c, (index + 1) % 4, *g);
        join_and_wait(&mut c, (index + 3) % 4, *g);
        broadcast(&mut c, index % 4, *g);
    }
    c.pass_time(45 * SECOND).unwrap();
    c.heal().unwrap();
    assert_converges(&mut c);
    for g in groups {
        (0..4).for_each(|place| broadcast(&mut c, place, g));
    }
}

#[test]
fn hazard_16_all_at_once_one_by_one_and_rolling() {
    let (many, rolling) = sized((22, 10), (50, 20));
    let mut small = settings();
    small.ring.vnodes = 1;
    small.shards = 1;
    let mut c = Cluster::new(many, 3, small.clone());
    for place in 0..many {
        c.start_all([place]).unwrap();
        if place % 7 == 0 {
            c.run().unwrap();
            assert!(c.is_ready());
        }
    }
    c.run().unwrap();
    assert!(c.is_ready());
    let mut c = Cluster::new(rolling, 3, small);
    c.start_all(0..rolling).unwrap();
    c.run().unwrap();
    assert!(c.is_ready());
    (0..rolling).for_each(|place| {
        join_and_wait(&mut c, place, place % 3);
    });
    // A rolling restart.
    for place in 0..rolling {
        c.kill(place).unwrap();
        c.start_all([place]).unwrap();
        c.run().unwrap();
        assert!(c.is_ready());
        join_and_wait(&mut c, place, place % 3);
        broadcast(&mut c, (place + 1) % rolling, place % 3);
    }
    // A simultaneous restart of all nodes.
    (0..rolling).for_each(|place| c.kill(place).unwrap());
    c.start_all(0..rolling).unwrap();
    assert_converges(&mut c);
}

#[test]
fn hazard_17_the_last_member_leaves_and_joins_within_the_cooldown_at_its_end_and_in_the_flush() {
    let mut c = cluster(2, 2);
    let g = group_routed_by(&mut c, &[0, 1], 0, 0);
    let member = join_and_wait(&mut c, 1, g);
    let mut again = member;
    for wait in [0, 10, 29] {
        c.leave(1, g, again).unwrap();
        c.pass_time(wait * SECOND).unwrap();
        again = c.join(1, g).unwrap().unwrap();
        assert!(is_member(&c, 1, g, again), "the join was not immediate after {wait} s");
        send(&mut c, 1, 0);
        assert!(claims_in_flight(&c, 1, 0).is_empty());
        broadcast(&mut c, 0, g);
    }
    // Join at the end of the cooldown (`Retracting`), and while the retraction is in flight.
    for wait in [30, 36] {
        c.leave(1, g, again).unwrap();
        c.hold(1, 0, Lane::Control, true);
        c.pass_time(wait * SECOND).unwrap();
        again = c.join(1, g).unwrap().unwrap();
        c.hold(1, 0, Lane::Control, false);
        c.run().unwrap();
        assert!(is_member(&c, 1, g, again), "the join did not complete after {wait} s");
        broadcast(&mut c, 0, g);
    }
    assert_converges(&mut c);
}

#[test]
fn hazard_19_ten_thousand_first_joins_of_one_group_and_of_ten_thousand_groups() {
    let mut big = settings();
    big.work_step = 1000;
    let mut c = Cluster::new(2, 0, big);
    c.start_all(0..2).unwrap();
    c.run().unwrap();
    let g = group_routed_by(&mut c, &[0, 1], 0, 0);
    (0..10_000).for_each(|_| {
        c.join(1, g).unwrap();
    });
    send(&mut c, 1, 0);
    assert_eq!(claims_in_flight(&c, 1, 0).len(), 1, "the joins must share one claim");
    c.run().unwrap();
    assert_eq!(c.node(1).unwrap().local_members(c.group_name(g).as_bytes()).len(), 10_000);
    assert_eq!(c.waiting_joins(), 0);
    for i in 0..10_000 {
        let group = c.group(&format!("many{i}"));
        c.join(1, group).unwrap();
    }
    send(&mut c, 1, 0);
    assert!(claims_in_flight(&c, 1, 0).len() <= 40, "claims were not batched");
    c.run().unwrap();
    assert_eq!(c.waiting_joins(), 0);
    assert_eq!(c.node(1).unwrap().counts().groups, 10_001);
    c.check_quiet().unwrap();
}

#[test]
fn hazard_23_nodes_with_different_rings_never_agree() {
    let mut c = Cluster::new(2, 1, settings());
    let mut other = settings();
    other.ring.vnodes = 17;
    c.start(0).unwrap();
    c.start_with(1, other).unwrap();
    c.connect(0, 1).unwrap();
    c.run().unwrap();
    c.pass_time(30 * SECOND).unwrap();
    let hashes: Vec<ViewHash> =
        (0..2).map(|place| c.node(place).unwrap().with_published(|p| p.hash)).collect();
    assert_ne!(hashes[0], hashes[1]);
    for place in 0..2 {
        assert_ne!(status(&c, place), Status::Ready);
        assert!(!c.node(place).unwrap().can_decide(hashes[1 - place]));
    }
    (0..2).for_each(|place| {
        c.settle(place).unwrap();
        c.join(place, 0).unwrap();
    });
    c.run().unwrap();
    assert_eq!(c.oracle().members(0).len(), 2, "both joins must complete without agreement");
    (0..2).for_each(|place| broadcast(&mut c, place, 0));
}

#[test]
fn hazard_24_no_peer_to_flood_no_member_anywhere_and_only_the_caller() {
    let mut c = Cluster::new(1, 2, settings());
    c.start(0).unwrap();
    assert_eq!(status(&c, 0), Status::Converging);
    broadcast(&mut c, 0, 0);
    c.settle(0).unwrap();
    assert_eq!(status(&c, 0), Status::Ready);
    broadcast(&mut c, 0, 0);
    join_and_wait(&mut c, 0, 1);
    broadcast(&mut c, 0, 1);
    assert_eq!(c.tally().seen, 1, "the origin must deliver to its own member");
    let node = c.node(0).unwrap();
    let hash = node.with_published(|p| p.sender_hash());
    let router = c.group_name(1).as_bytes().to_vec();
    assert_eq!(node.router(&router), Route::Router(NodeId::new("n0").unwrap()));
    assert_eq!(node.targets(&router, hash).unwrap().as_slice(), [NodeId::new("n0").unwrap()]);
    assert_eq!(c.awaited_receipts(), 0, "a receipt is still pending");
}

#[test]
fn hazard_26_an_announcement_withheld_for_owed_data_goes_out_on_the_acknowledgement() {
    let mut c = cluster(4, 2);
    let g = moving_group(&mut c, (&[0, 1], 0), (&[0, 1, 2, 3], 2));
    join_and_wait(&mut c, 1, g);
    c.start_all([2]).unwrap();
    c.hold(1, 2, Lane::Bulk, true);
    c.run().unwrap();
    // The second round commits while the first round's transfer is in flight.
    c.start_all([3]).unwrap();
    c.run().unwrap();
    assert!(!c.is_ready());
    let before = c.now();
    c.hold(1, 2, Lane::Bulk, false);
    c.run().unwrap();
    assert!(c.is_ready(), "not Ready after the acknowledgement: {}", c.describe());
    assert_eq!(c.now(), before, "convergence needed a timer");
    assert_converges(&mut c);
}

/// A debug build uses 50,000 groups.
#[test]
fn hazard_28_a_snapshot_of_a_million_groups_takes_longer_than_any_timeout() {
    let count = sized(50_000, 1_000_000);
    let mut big = Settings::from(&Config::default());
    big.shards = 8;
    let limit = (big.work_step, big.rpc_timeout, big.chunk_groups);
    let mut c = Cluster::new(2, 0, big);
    c.start_all([0]).unwrap();
    let node = c.node(0).unwrap();
    for i in 0..count {
        let start = node.join(Group::from(format!("room:{i}")), 1, 1, Ticket(i), Duration::ZERO);
        assert_eq!(start, JoinStart::Joined);
    }
    c.start(1).unwrap();
    c.connect(0, 1).unwrap();
    c.hold(0, 1, Lane::Bulk, true);
    let mut steps = 0;
    let mut longest = Duration::ZERO;
    while c.apply(Step::Work(0)).is_ok() && steps < 4 * count / limit.0 as u64 + 40 {
        let began = std::time::Instant::now();
        let more = c.node(0).unwrap().work(c.now());
        longest = longest.max(began.elapsed());
        steps += 2;
        if !more {
            break;
        }
    }
    println!("{steps} steps of background work, the longest took {longest:?}");
    c.run().unwrap();
    // Deliver one chunk per 3/4 of `rpc_timeout`, so that the whole transfer takes many timeouts.
    c.hold(0, 1, Lane::Bulk, false);
    let mut next = 0;
    let mut chunks = 0;
    let began = c.now();
    for _ in 0..10 * count {
        send(&mut c, 0, 1);
        let Some(Message::Data { index, groups, .. }) = c.on_the_way(0, 1, Lane::Bulk).into_iter().next()
        else {
            if c.is_ready() {
                break;
            }
            c.hold(0, 1, Lane::Bulk, true);
            c.run().unwrap();
            c.hold(0, 1, Lane::Bulk, false);
            continue;
        };
        assert_eq!(index, next, "a chunk was resent or skipped");
        assert!(groups.len() <= limit.2);
        next = index + 1;
        chunks += 1;
        c.deliver(0, 1, Lane::Bulk).unwrap();
        c.hold(0, 1, Lane::Bulk, true);
        c.pass_time(limit.1 * 3 / 4).unwrap();
        c.hold(0, 1, Lane::Bulk, false);
    }
    assert!(c.now() - began > 5 * limit.1, "{chunks} chunks in {:?}", c.now() - began);
    c.run().unwrap();
    assert!(c.is_ready(), "{}", c.describe());
    let expected = c.node(0).unwrap().with_published(|p| {
        let mine = (0..count).filter(|i| p.router(format!("room:{i}").as_bytes()).node.as_str() == "n1");
        mine.count()
    });
    assert_eq!(c.node(1).unwrap().counts().rows, expected);
}

#[test]
fn hazard_31_a_gather_cut_short_a_repair_that_meets_a_claim_and_frames_of_a_closed_session() {
    let mut one = settings();
    one.work_step = 1;
    let mut c = Cluster::new(4, 0, one);
    c.start_all(0..2).unwrap();
    c.run().unwrap();
    for i in 0..30 {
        let group = c.group(&format!("c{i}"));
        join_and_wait(&mut c, i % 2, group);
    }
    c.start_all([2]).unwrap();
    for _ in 0..6 {
        for step in [Step::Send(0, 1), Step::Send(1, 0), Step::Deliver(0, 1, Lane::Control)] {
            c.apply(step).unwrap();
        }
        c.apply(Step::Deliver(1, 0, Lane::Control)).unwrap();
        c.apply(Step::Work(0)).unwrap();
    }
    c.start_all([3]).unwrap();
    c.run().unwrap();
    c.check_quiet().unwrap();
    assert_converges(&mut c);
    // Corrupt the table of 0: remove one row and add a phantom row, both at a version that the source has
    // used.
    let among = [0, 1, 2, 3];
    let g = group_routed_by(&mut c, &among, 0, 0);
    join_and_wait(&mut c, 1, g);
    let source = c.peer(1);
    let name = c.group_name(g).clone();
    let rows_of_0 = c.node(0).unwrap().rows();
    let version = rows_of_0.iter().find(|(group, peer, ..)| *group == name && *peer == source).unwrap().2;
    let phantom = group_routed_by(&mut c, &among, 0, 1);
    let claims = vec![(c.group_name(phantom).clone(), version)];
    c.inject(&source, 0, Message::Claims { call: u64::MAX, claims }).unwrap();
    c.inject(&source, 0, Message::Retract { version, groups: vec![name] }).unwrap();
    c.run().unwrap();
    assert!(!has_row(&c, 0, g, 1) && has_row(&c, 0, phantom, 1));
    // After two digests the repairs are in flight. The source then claims a group in a bucket under repair.
    c.hold(1, 0, Lane::Bulk, true);
    c.pass_time(30 * SECOND).unwrap();
    let repairs = c.on_the_way(1, 0, Lane::Bulk).into_iter().filter_map(|message| match message {
        Message::Data { kind: DataKind::Repair(buckets), .. } => Some(buckets),
        _ => None,
    });
    let buckets: Vec<u8> = repairs.flatten().collect();
    let bucket = |c: &Cluster, group| (key_hash(c.group_name(group).as_bytes()) >> 56) as u8;
    assert!([g, phantom].iter().all(|g| buckets.contains(&bucket(&c, *g))), "{buckets:?}");
    let (ring, id) = (ring(&c, &among), c.peer(0).node);
    let collides = |name: &String| {
        let name = name.as_bytes();
        ring.router_for(name) == Some(&id) && buckets.contains(&((key_hash(name) >> 56) as u8))
    };
    let name = (0..).map(|i| format!("f{i}")).find(collides).unwrap();
    let fresh = c.group(&name);
    c.hold(1, 0, Lane::Control, true);
    let waiting = c.join(1, fresh).unwrap().unwrap();
    c.run().unwrap();
    c.hold(1, 0, Lane::Bulk, false);
    c.run().unwrap();
    assert!(has_row(&c, 0, g, 1) && !has_row(&c, 0, phantom, 1), "the repair did not correct both rows");
    c.hold(1, 0, Lane::Control, false);
    c.run().unwrap();
    assert!(is_member(&c, 1, fresh, waiting) && has_row(&c, 0, fresh, 1));
    for _ in 0..5 {
        c.pass_time(10 * SECOND).unwrap();
        broadcast(&mut c, 2, g);
        broadcast(&mut c, 2, fresh);
    }
    c.check_tables().unwrap();
    // A frame from a closed session must be ignored.
    let claim = Message::Claims { call: 5, claims: vec![(Group::from("late"), u64::MAX >> 8)] };
    c.cut(0, 1).unwrap();
    c.inject(&source, 0, claim).unwrap();
    assert!(c.node(0).unwrap().rows().iter().all(|(_, peer, ..)| *peer != source));
}

#[test]
fn hazard_32_draining_nodes_keep_their_members_two_at_once_and_the_last_one() {
    let mut c = cluster(3, 3);
    let groups: Vec<usize> = (0..9).map(|i| c.group(&format!("d{i}"))).collect();
    groups.iter().for_each(|g| {
        join_and_wait(&mut c, g % 3, *g);
    });
    c.drain(0).unwrap();
    c.drain(1).unwrap();
    let refused = c.join_as(0, groups[0], 999).unwrap();
    assert_eq!(refused, Some(JoinStart::Refused(JoinRefused::Draining)));
    groups.iter().for_each(|g| broadcast(&mut c, 2, *g));
    c.run().unwrap();
    c.check_drained().unwrap();
    assert!(c.is_ready());
    let published = c.node(2).unwrap().published();
    assert!(groups.iter().all(|g| published.router(c.group_name(*g).as_bytes()).node.as_str() == "n2"));
    for place in 0..3 {
        groups.iter().for_each(|g| broadcast(&mut c, place, *g));
    }
    c.drain(2).unwrap();
    c.run().unwrap();
    c.check_drained().unwrap();
    for place in 0..3 {
        groups.iter().for_each(|g| broadcast(&mut c, place, *g));
    }
    assert_converges(&mut c);
    // Only one draining node remains.
    c.kill(0).unwrap();
    c.kill(1).unwrap();
    c.run().unwrap();
    assert!(c.node(2).unwrap().drain_waiting_for().is_empty());
    broadcast(&mut c, 2, groups[2]);
}

#[test]
fn mem_01_same_name_fast_restart() {
    let mut c = cluster(3, 3);
    let g = group_routed_by(&mut c, &[0, 1, 2], 0, 0);
    join_and_wait(&mut c, 2, g);
    let old = c.peer(2);
    c.crash(2).unwrap();
    c.start_all([2]).unwrap();
    c.heal().unwrap();
    let late = Message::Claims { call: 1, claims: vec![(c.group_name(g).clone(), 1 << 40)] };
    c.inject(&old, 0, late).unwrap();
    assert_converges(&mut c);
    assert!(c.node(0).unwrap().occupancy(c.group_name(g).as_bytes()).is_empty());
    let seen = c.tally().seen;
    broadcast(&mut c, 0, g);
    assert_eq!(c.tally().seen, seen, "delivered before the new incarnation joined");
    join_and_wait(&mut c, 2, g);
    broadcast(&mut c, 0, g);
    assert_eq!(c.tally().seen, seen + 1);
}

#[test]
fn mem_02_dead_replica_in_heartbeat() {
    let mut c = cluster(3, 2);
    (0..10).for_each(|nth| {
        let g = group_routed_by(&mut c, &[0, 1], 0, nth);
        join_and_wait(&mut c, 1, g);
    });
    c.kill(1).unwrap();
    c.start_all([2]).unwrap();
    c.run().unwrap();
    for _ in 0..50 {
        c.pass_time(c.settings().heartbeat_interval - c.settings().tick()).unwrap();
        hold_all(&mut c, 0, 2, true);
        hold_all(&mut c, 2, 0, true);
        c.pass_time(c.settings().tick()).unwrap();
        for (a, b) in [(0, 2), (2, 0)] {
            assert!(c.on_the_way(a, b, Lane::Bulk).is_empty(), "a transfer in a quiet cluster");
            assert!(c.on_the_way(a, b, Lane::Control).iter().all(|m| match m {
                Message::Heartbeat { digest, .. } => digest.is_empty(),
                other => panic!("{other:?} in a quiet cluster"),
            }));
            hold_all(&mut c, a, b, false);
        }
        c.run().unwrap();
    }
    assert_converges(&mut c);
}

#[test]
fn mem_04_second_join_drops_entries() {
    let mut c = cluster(2, 1);
    for i in 0..1000 {
        let group = c.group(&format!("keep{i}"));
        c.join(0, group).unwrap();
    }
    c.start_all([1]).unwrap();
    c.run().unwrap();
    assert_eq!(c.node(0).unwrap().counts().groups, 1000);
    assert_converges(&mut c);
    (0..1000).step_by(37).for_each(|g| broadcast(&mut c, 1, g));
}

#[test]
fn mem_05_member_list_grows() {
    let mut c = cluster(2, 1);
    let g = c.group("g");
    join_and_wait(&mut c, 0, g);
    for _ in 0..100 {
        c.start_all([1]).unwrap();
        c.run().unwrap();
        join_and_wait(&mut c, 1, g);
        broadcast(&mut c, 1, g);
        c.kill(1).unwrap();
    }
    c.pass_time(90 * SECOND).unwrap();
    let node = c.node(0).unwrap();
    assert_eq!(node.with_published(|p| (p.view.len(), p.connected.len())), (1, 0));
    let counts = node.counts();
    assert_eq!((counts.groups, counts.rows, counts.tombstones), (1, 0, 0));
    assert_eq!(
        node.footprint(),
        2,
        "state remains beyond the one group and the last incarnation's broadcast"
    );
    c.pass_time(3600 * SECOND).unwrap();
    assert_eq!(c.node(0).unwrap().footprint(), 1, "state remains beyond the one group");
}

#[test]
fn mem_09_dead_gossip_pingpong() {
    let mut c = cluster(3, 3);
    let groups: Vec<usize> = (0..6).map(|i| c.group(&format!("p{i}"))).collect();
    groups.iter().for_each(|g| {
        join_and_wait(&mut c, 1, *g);
    });
    // 0 detects the crash before 2 does.
    c.crash(1).unwrap();
    c.tell_down(0, 1, true).unwrap();
    c.run().unwrap();
    c.tell_down(2, 1, true).unwrap();
    let dead = c.peer(1);
    for _ in 0..10 {
        c.pass_time(25 * SECOND).unwrap();
        for place in [0, 2] {
            let node = c.node(place).unwrap();
            assert!(node.rows().iter().all(|(_, source, ..)| *source != dead));
            assert!(node.with_published(|p| !p.view.contains(&dead)));
        }
    }
    assert_converges(&mut c);
}

#[test]
fn mem_10_lost_all_peers() {
    let mut c = cluster(3, 3);
    let g = group_routed_by(&mut c, &[0, 1, 2], 2, 0);
    join_and_wait(&mut c, 0, g);
    c.cut(2, 0).unwrap();
    c.cut(2, 1).unwrap();
    c.pass_time(60 * SECOND).unwrap();
    assert_eq!(c.node(2).unwrap().with_published(|p| p.view.len()), 1);
    c.connect(2, 0).unwrap();
    c.connect(2, 1).unwrap();
    assert_converges(&mut c);
    broadcast(&mut c, 2, g);
}

#[test]
fn mem_12_graceful_leave_reconnects() {
    let mut c = cluster(3, 3);
    let g = group_routed_by(&mut c, &[0, 1, 2], 0, 0);
    join_and_wait(&mut c, 1, g);
    c.drain(1).unwrap();
    c.run().unwrap();
    // 1 reconnects to 0 while it is draining.
    c.cut(0, 1).unwrap();
    c.connect(0, 1).unwrap();
    c.pass_time(25 * SECOND).unwrap();
    let peer = c.peer(1);
    for place in [0, 2] {
        let published = c.node(place).unwrap().published();
        assert_eq!(published.view.standing(&peer), Some(Standing::Draining));
        assert!((0..1000).all(|i| published.router(format!("x{i}").as_bytes()) != &peer));
    }
    broadcast(&mut c, 1, g);
    broadcast(&mut c, 2, g);
    assert_converges(&mut c);
}

#[test]
fn mem_13_partial_discovery_evicts() {
    let mut c = cluster(5, 5);
    let before = c.node(0).unwrap().with_published(|p| (p.view.clone(), p.hash));
    for _ in 0..20 {
        // A discovery result never removes a member; only `peer_down` does.
        c.settle(0).unwrap();
        c.pass_time(SECOND).unwrap();
        assert_eq!(c.node(0).unwrap().with_published(|p| (p.view.clone(), p.hash)), before);
        assert!(c.is_ready());
    }
}

#[test]
fn mem_15_join_dies_during_sync() {
    let mut c = cluster(4, 2);
    c.start(2).unwrap();
    c.settle(2).unwrap();
    c.connect(0, 2).unwrap();
    hold_all(&mut c, 1, 0, true);
    c.run().unwrap();
    assert_eq!(status(&c, 0), Status::Rebalancing);
    let dead = c.peer(2);
    let claim = Message::Claims { call: 1, claims: vec![(Group::from("queued"), 9)] };
    c.kill(2).unwrap();
    hold_all(&mut c, 1, 0, false);
    c.start_all([3]).unwrap();
    c.inject(&dead, 0, claim).unwrap();
    assert_converges(&mut c);
    for place in [0, 1, 3] {
        let node = c.node(place).unwrap();
        assert!(node.with_published(|p| !p.view.contains(&dead)));
        assert!(node.rows().is_empty());
    }
}

#[test]
fn mem_16_wall_clock_jump() {
    // Nodes receive monotonic time and never read the wall clock. Even if the caller passes a time that goes
    // backwards, the state must not change.
    let mut c = cluster(3, 3);
    let g = group_routed_by(&mut c, &[0, 1, 2], 0, 0);
    join_and_wait(&mut c, 1, g);
    c.pass_time(100 * SECOND).unwrap();
    let node = c.node(0).unwrap();
    let before = node.rows();
    node.handle_timeout(&mut NullWire, Duration::from_secs(50));
    node.handle_timeout(&mut NullWire, Duration::ZERO);
    assert_eq!(node.rows(), before);
    c.pass_time(10 * c.settings().heartbeat_interval).unwrap();
    assert!(c.is_ready());
    assert_converges(&mut c);
}

#[test]
fn bc_03_empty_group_still_listed() {
    for killed in [false, true] {
        let mut big = settings();
        (big.work_step, big.chunk_groups) = (500, 500);
        let mut c = Cluster::new(2, 0, big);
        c.start_all(0..2).unwrap();
        c.run().unwrap();
        let count = sized(2_000, 10_000);
        for i in 0..count {
            let group = c.group(&format!("e{i}"));
            c.join(1, group).unwrap();
        }
        c.run().unwrap();
        assert!(c.node(0).unwrap().counts().rows > 0);
        if killed {
            c.kill(1).unwrap();
        } else {
            c.leave_all().unwrap();
        }
        c.pass_time(120 * SECOND).unwrap();
        assert_eq!(c.node(0).unwrap().counts(), Default::default(), "killed: {killed}");
        c.check_empty().unwrap();
    }
}

#[test]
fn bc_04_topic_map_leak() {
    let mut quick = settings();
    (quick.work_step, quick.vacancy_cooldown) = (500, SECOND);
    let mut c = Cluster::new(2, 0, quick);
    c.start_all(0..2).unwrap();
    c.run().unwrap();
    let count = sized(4_000, 100_000);
    let mut most = 0;
    for i in 0..count {
        let group = Group::from(format!("once{i}"));
        let node = c.node(1).unwrap();
        if node.join(group.clone(), 1, 1, Ticket(u64::MAX), c.now()) == JoinStart::Joined {
            node.leave(group.as_bytes(), 1, c.now());
        } else {
            node.cancel_join(group.as_bytes(), Ticket(u64::MAX));
        }
        if i % 100 == 0 {
            c.pass_time(SECOND).unwrap();
            most = most.max(c.node(0).unwrap().footprint()).max(c.node(1).unwrap().footprint());
        }
    }
    // At 100 groups per second, the bound covers the cooldown, the flush interval, the tombstone TTL, two
    // sweep intervals and 5 s of slack.
    assert!(most <= 100 * (1 + 5 + 25 + 50 + 5), "{most} entries");
    c.pass_time(120 * SECOND).unwrap();
    c.check_empty().unwrap();
    assert_eq!((c.node(0).unwrap().footprint(), c.node(1).unwrap().footprint()), (0, 0));
}

#[test]
fn bc_08_unsub_lost_leaves_stale_interest() {
    let mut c = cluster(2, 2);
    let g = group_routed_by(&mut c, &[0, 1], 0, 0);
    let member = join_and_wait(&mut c, 1, g);
    c.leave(1, g, member).unwrap();
    c.pass_time(29 * SECOND).unwrap();
    // The retraction stays unacknowledged: first the retraction is delayed, then its acknowledgements are.
    c.hold(1, 0, Lane::Control, true);
    c.pass_time(12 * SECOND).unwrap();
    let late = c.on_the_way(1, 0, Lane::Control);
    assert!(late.iter().any(|m| matches!(m, Message::Retract { .. })));
    c.hold(1, 0, Lane::Control, false);
    c.hold(0, 1, Lane::Control, true);
    c.pass_time(12 * SECOND).unwrap();
    assert!(!has_row(&c, 0, g, 1));
    assert_eq!(c.node(1).unwrap().counts().claims, 1, "the claim must stay until the acknowledgement");
    c.hold(0, 1, Lane::Control, false);
    c.pass_time(12 * SECOND).unwrap();
    assert_eq!(c.node(1).unwrap().counts().claims, 0);
    let source = c.peer(1);
    late.into_iter().for_each(|message| c.inject(&source, 0, message).unwrap());
    assert_converges(&mut c);
    assert!(!has_row(&c, 0, g, 1));
}

#[test]
fn bc_09_mass_resubscribe_after_outage() {
    let count = sized(5_000, 100_000);
    let mut big = Settings::from(&Config::default());
    (big.shards, big.ring.vnodes) = (4, 16);
    let mut c = Cluster::new(3, 0, big);
    c.start_all(0..3).unwrap();
    c.run().unwrap();
    for i in 0..count {
        let group = c.group(&format!("m{i}"));
        c.join(1, group).unwrap();
    }
    c.run().unwrap();
    c.kill(0).unwrap();
    // Interleave joins and broadcasts with single steps of the view change.
    for i in 0..40 {
        let g = i * 37 % count;
        c.cast(2, g, CastKind::All).unwrap();
        c.join(2, g).unwrap();
        for place in [1, 2] {
            c.apply(Step::Work(place)).unwrap();
        }
        send(&mut c, 1, 2);
        send(&mut c, 2, 1);
        for lane in Lane::ALL {
            c.deliver(1, 2, lane).unwrap();
            c.deliver(2, 1, lane).unwrap();
        }
    }
    c.run().unwrap();
    c.judge().unwrap();
    assert_eq!(c.waiting_joins(), 0);
    c.check_quiet().unwrap();
}

#[test]
fn bc_20_stale_full_transfer() {
    let mut c = cluster(3, 2);
    let g = moving_group(&mut c, (&[0, 1], 0), (&[0, 1, 2], 2));
    join_and_wait(&mut c, 1, g);
    c.start_all([2]).unwrap();
    c.hold(1, 2, Lane::Bulk, true);
    c.run().unwrap();
    let snapshot = c.on_the_way(1, 2, Lane::Bulk);
    let (name, source) = (c.group_name(g).clone(), c.peer(1));
    let newer = Message::Claims { call: 1 << 40, claims: vec![(name.clone(), 1 << 40)] };
    c.inject(&source, 2, newer).unwrap();
    c.hold(1, 2, Lane::Bulk, false);
    c.run().unwrap();
    for message in snapshot.iter().chain(&snapshot).cloned() {
        c.inject(&source, 2, message).unwrap();
    }
    let row = c.node(2).unwrap().rows().into_iter().find(|(group, ..)| *group == name).unwrap();
    assert_eq!((row.2, row.3), (1 << 40, true), "the snapshot overwrote a newer row");
}

#[test]
fn bc_21_update_visible_gap() {
    let mut c = cluster(2, 2);
    let g = group_routed_by(&mut c, &[0, 1], 0, 0);
    join_and_wait(&mut c, 1, g);
    let (name, source, now) = (c.group_name(g).clone(), c.peer(1), c.now());
    let (router, other) = (c.node(0).unwrap(), c.node(1).unwrap());
    let hash = other.with_published(|p| p.sender_hash());
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..20_000 {
                    let targets = router.targets(name.as_bytes(), hash).expect("the router stays Ready");
                    assert_eq!(targets.len(), 1, "the row was absent during an update");
                }
            });
        }
        for version in 1..20_000 {
            let claims = vec![(name.clone(), (1 << 32) + version)];
            router.handle_message(&source, Message::Claims { call: version, claims }, &mut NullWire, now);
        }
    });
}

#[test]
fn bc_27_no_merge_after_split() {
    let mut c = cluster(2, 2);
    let (g, h) = (c.group("g"), c.group("h"));
    join_and_wait(&mut c, 0, g);
    join_and_wait(&mut c, 1, g);
    c.cut(0, 1).unwrap();
    c.run().unwrap();
    for place in 0..2 {
        join_and_wait(&mut c, place, g);
        join_and_wait(&mut c, place, h);
    }
    c.pass_time(40 * SECOND).unwrap();
    c.connect(0, 1).unwrap();
    assert_converges(&mut c);
    let seen = c.tally().seen;
    broadcast(&mut c, 0, g);
    broadcast(&mut c, 1, h);
    assert_eq!(c.tally().seen - seen, 6, "members of both sides must receive the broadcasts");
}

#[test]
fn tr_06_swap_two_fields() {
    let c = cluster(2, 2);
    let node = c.node(0).unwrap();
    let config = c.settings().ring;
    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !done.load(std::sync::atomic::Ordering::Relaxed) {
                    let published = node.published();
                    assert_eq!(ViewHash::of(&published.view, &config), published.hash);
                    let nodes: Vec<NodeId> = published.view.peers().map(|p| p.node.clone()).collect();
                    assert_eq!(published.ring.nodes(), nodes);
                    assert_eq!(&published.router(b"k").node, published.ring.router_for("k").unwrap());
                }
            });
        }
        let other = c.peer(1);
        for round in 0..sized(200, 2_000) {
            let now = c.now();
            node.handle_peer_down(&other, &mut NullWire, now);
            let peer = Peer::new(NodeId::new(format!("x{}", round % 3)).unwrap(), Incarnation::MIN);
            node.handle_peer_up(peer.clone(), &mut NullWire, now);
            node.handle_peer_up(other.clone(), &mut NullWire, now);
            node.handle_peer_down(&peer, &mut NullWire, now);
            drop(effects(node));
        }
        done.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}

/// Receivers deduplicate within a window above the origin's low watermark. An open broadcast must therefore
/// bound the range of sequence numbers in use, not only the number of open broadcasts.
#[test]
fn found_1_one_slow_broadcast_bounds_how_far_the_numbers_run_ahead() {
    let mut narrow = settings();
    narrow.dedupe_window = 8;
    let mut c = Cluster::new(2, 0, narrow);
    c.start_all(0..2).unwrap();
    c.run().unwrap();
    let (slow, own) = (group_routed_by(&mut c, &[0, 1], 1, 0), group_routed_by(&mut c, &[0, 1], 0, 0));
    join_and_wait(&mut c, 1, slow);
    c.cast(0, slow, CastKind::All).unwrap().expect("the send window has capacity");
    // These complete immediately, because the origin routes the group and it has no holders.
    let settled = (0..300).take_while(|_| c.cast(0, own, CastKind::All).unwrap().is_some()).count();
    assert_eq!(settled, 32 * 8 - 1, "the range must be limited to 32 windows");
    assert_eq!(c.cast(0, slow, CastKind::All).unwrap(), None, "the send window must be full");
    run_then_broadcast(&mut c, 0, slow);
    assert_converges(&mut c);
}

fn run_then_broadcast(c: &mut Cluster, place: usize, group: usize) {
    c.run().unwrap();
    broadcast(c, place, group);
}

/// A send that fails on a link not yet reported down must not complete a flood before the remaining peers
/// have been tried.
#[test]
fn found_2_a_dead_link_does_not_end_a_flood() {
    let mut c = cluster(3, 2);
    c.start(2).unwrap();
    c.settle(2).unwrap();
    c.connect(1, 2).unwrap();
    c.hold(0, 1, Lane::Control, true);
    let g = group_routed_by(&mut c, &[1, 2], 2, 0);
    c.run().unwrap();
    join_and_wait(&mut c, 2, g);
    assert_eq!(status(&c, 1), Status::Rebalancing, "the round must wait for 0");
    // 0 restarts and connects to 1, which still considers the old incarnation connected.
    c.crash(0).unwrap();
    c.start(0).unwrap();
    c.tell_up(0, 1).unwrap();
    broadcast(&mut c, 1, g);
    assert_eq!(c.tally().seen, 1);
    c.heal().unwrap();
    assert_converges(&mut c);
}
