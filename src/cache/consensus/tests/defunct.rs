//! The rules that keep a defunct group from deciding. Each guards against a race that whole clusters rarely reach.

use super::*;
use crate::cache::error::CacheError;

/// Returns the members of a working group of three, the leader first, and the time.
fn working_group() -> (Vec<Consensus>, Duration) {
    let mut cluster = Cluster::new(3, 3, 2, 1);
    cluster.run_for(5 * SECOND);
    let mut all: Vec<_> = std::mem::take(&mut cluster.nodes).into_values().collect();
    all.sort_by_key(|machine| !machine.is_leader());
    (all, cluster.now)
}

/// Tells a member that the other two nodes have restarted.
fn restart_others(machine: &mut Consensus, now: Duration) {
    let next = |node| if member(node, 1) == machine.me { member(node, 1) } else { member(node, 2) };
    let members = (0..3).map(next).collect();
    machine.set_ended(Some(VecSet::new()));
    machine.handle_members(&members, true, now);
}

/// Runs a member's timers for five seconds, and returns the messages that it has sent.
fn sent(machine: &mut Consensus, now: Duration) -> Vec<(Peer, ConsensusMessage)> {
    (0..50).for_each(|tick| machine.handle_timeout(now + tick * TICK));
    let message = |effect| match effect {
        ConsensusEffect::Send { to, message } => Some((to, message)),
        ConsensusEffect::Decided(_) => None,
    };
    std::iter::from_fn(|| machine.poll_effect()).filter_map(message).collect()
}

fn is_raft((_, message): &(Peer, ConsensusMessage)) -> bool {
    matches!(message, ConsensusMessage::Raft { .. })
}

// Catches: a leader that commits with late acknowledgements, or an election, after the member has joined a successor
#[test]
fn a_defunct_member_neither_leads_nor_campaigns() {
    let (all, now) = working_group();
    for mut machine in all {
        restart_others(&mut machine, now);
        assert!(!machine.is_viable() && !machine.is_leader());
        while machine.poll_effect().is_some() {}
        assert!(!sent(&mut machine, now).iter().any(is_raft));
    }
}

// Catches: a late message of a crashed leader that advances the log beyond the notice
#[test]
fn a_defunct_member_ignores_ended_peers() {
    let (mut all, now) = working_group();
    let (leader, mut follower) = (all[0].me.peer.clone(), all.remove(1));
    let (_, heartbeat) = sent(&mut all[0], now).into_iter().find(|(to, _)| *to == follower.me.peer).unwrap();
    follower.handle_message(&leader, heartbeat.clone(), now);
    assert!(follower.poll_effect().is_some());
    restart_others(&mut follower, now);
    while follower.poll_effect().is_some() {}
    follower.handle_message(&leader, heartbeat, now);
    assert_eq!(follower.poll_effect(), None);
}

// Catches: counting a `Joined` that was sent under a lower notice
#[test]
fn a_higher_notice_starts_a_new_attempt() {
    let (mut founder, now) = (Consensus::new(member(0, 2), 3, 2, 1, SECOND), SECOND);
    let old = GroupId { attempt: 1, founder: member(0, 1) };
    let notice = |index| Defunct { group: old.clone(), index, members: Vec::new() };
    let attempt = |founder: &Consensus| founder.founding.as_ref().unwrap().group.clone();
    let join = |founder: &mut Consensus, group: GroupId| {
        for Member { peer, opening } in [member(1, 1), member(2, 1)] {
            founder.handle_message(&peer, ConsensusMessage::Joined { group: group.clone(), opening }, now);
        }
    };
    founder.handle_defunct(&peer(1, 1), notice(7), now);
    founder.handle_members(&BTreeSet::from([member(1, 1), member(2, 1)]), true, now);
    let first = attempt(&founder);
    founder.handle_defunct(&peer(1, 1), notice(8), now);
    join(&mut founder, first);
    assert_eq!(founder.group(), None);
    let second = attempt(&founder);
    founder.handle_defunct(&peer(1, 1), notice(7), now);
    join(&mut founder, second.clone());
    // A member that is late to learn of the notice does not call the founder back.
    founder.handle_message(&peer(1, 1), ConsensusMessage::Established { group: old.clone() }, now);
    assert_eq!(founder.group().unwrap().0, &second);
}

// Catches: notices without a bound, or out of order; dropping those that arrive late
#[test]
fn a_node_passes_on_the_notices_of_the_latest_groups() {
    let mut machine = Consensus::new(member(0, 2), 3, 2, 1, SECOND);
    let group = |attempt| GroupId { attempt, founder: member(0, 1) };
    let notice = |attempt| Defunct { group: group(attempt), index: 7, members: Vec::new() };
    for attempt in (10..=20).chain(1..10) {
        machine.handle_defunct(&peer(1, 1), notice(attempt), SECOND);
    }
    assert_eq!(machine.take_notices(&peer(1, 1)), Vec::from_iter((4..=20).map(notice)));
    assert_eq!(machine.take_notices(&peer(1, 1)), []);
}

// Catches: reporting a successor only because another group is defunct too, so that its founders await too few members
#[test]
fn a_displaced_notice_is_not_passed_on_without_its_members() {
    let mut machine = Consensus::new(member(0, 2), 3, 2, 1, SECOND);
    let group = |attempt| GroupId { attempt, founder: member(0, 1) };
    let notice = |attempt| Defunct { group: group(attempt), index: 7, members: vec![peer(2, 1)] };
    machine.handle_defunct(&peer(1, 1), notice(1), SECOND);
    machine.handle_defunct(&peer(1, 1), notice(2), SECOND);
    assert_eq!(machine.take_notices(&peer(1, 1)), [notice(2)]);
}

// Catches: a viable group that discards a partition because one of its members has followed another cluster
#[test]
fn only_a_defunct_member_accepts_a_later_generation() {
    let (mut all, now) = working_group();
    let from = all[1].me.peer.clone();
    let group = all[0].group().unwrap().0.clone();
    let config = |born| Decided { epoch: Epoch::new(born, from.clone()), owners: vec![from.clone()], born };
    assert!(!all[0].defers_to(&from, &group, &config(1 << 32), &config(1)));
    restart_others(&mut all[0], now);
    assert!(all[0].defers_to(&from, &group, &config(1 << 32), &config(1)));
}

// Catches: trusting a peer that may have joined another cluster since, or that has reported on an earlier group
#[test]
fn a_report_of_a_successor_ends_with_its_link_or_a_viable_group() {
    let (mut all, now) = working_group();
    let from = all[1].me.peer.clone();
    let machine = &mut all[0];
    let group = machine.group().unwrap().0.clone();
    let notice = |index| Defunct { group: group.clone(), index, members: Vec::new() };
    machine.handle_defunct(&from, notice(0), now);
    assert!(machine.is_viable());
    assert!(!machine.evidence.has_reported_successor(&from));
    machine.handle_defunct(&from, notice(1000), now);
    assert!(machine.evidence.has_reported_successor(&from));
    machine.handle_peer_down(&from, now);
    assert!(!machine.evidence.has_reported_successor(&from));
}

// Catches: awaiting only the applied members, although the ended voters may have committed the next entry
#[test]
fn a_member_that_is_logged_but_not_applied_is_awaited() {
    let (mut all, now) = working_group();
    all[0].handle_members(&(0..4).map(|node| member(node, 1)).collect(), true, now);
    restart_others(&mut all[0], now);
    assert!(!all[0].may_found_with(&Vec::from_iter(all[0].members.clone())));
    assert!(matches!(all[0].refusal(), CacheError::NoConsensus { nodes, .. } if nodes == [peer(3, 1).node]));
}
