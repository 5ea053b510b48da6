//! Tests of owners that return to the consensus group, which may have restarted their partition.

use super::*;

/// Returns a cluster on links with latency, and the primary of its only partition. The key `old` has the value 7.
fn cluster(seed: u64) -> (Net, String) {
    let mut net = Net::of(seed, &NAMES, &strong(1));
    net.max_delay_ms = Some(10);
    net.put("a", "old", 7).unwrap();
    let primary = net.primary(PartitionId::new(0)).unwrap();
    (net, primary)
}

/// Begins a read and a write, lets the group decide, and checks that the restarted partition has served both.
fn assert_served_after_restart(net: &mut Net, caller: &str) {
    let (partition, put) = put_of(&strong(1), "new", 8);
    let read = net.begin(caller, partition, get_of("old"), |_| {});
    let write = net.begin(caller, partition, put, |_| {});
    net.run_for(SECOND);
    net.lose = None;
    net.run_for(SECOND * 4);
    assert_eq!(net.get(caller, "old"), None, "the partition has not restarted");
    net.answer(write).unwrap().unwrap();
    assert_eq!(net.get(caller, "new"), Some(8));
    assert_eq!(value(net.answer(read).unwrap().unwrap()), None);
}

/// Reads and writes during a partial heal, completes the heal, and checks that the former owners have served neither.
fn assert_loses_no_write(net: &mut Net, caller: &str) {
    let read = net.begin(caller, PartitionId::new(0), get_of("old"), |_| {});
    let write = net.put(caller, "new", 8);
    heal(net);
    net.run_for(SECOND * 5);
    assert_eq!(net.get(caller, "new"), write.ok().map(|_| 8));
    assert_eq!(net.answer(read).unwrap().ok().and_then(value), None);
}

/// Restarts the partition while its owners are cut off. Returns a learner on the majority's side.
fn restart_without_owners(net: &mut Net) -> &'static str {
    let learner = cut_off_owners(net);
    net.with(learner, |node, now| node.accept_loss(PartitionId::new(0), now)).unwrap();
    net.run_for(SECOND * 2);
    learner
}

fn is_notice(message: &Message) -> bool {
    format!("{message:?}").contains("Restarted(")
}

fn has_sent_notice(net: &Net) -> bool {
    net.sent.iter().any(|(_, _, message)| is_notice(message))
}

/// Adds a new node to the latest view.
fn add(net: &mut Net, name: &str) {
    net.open(name, &strong(1));
    let mut view = net.view.clone();
    view.push(peer(name));
    net.connect(&view);
    net.set_view(view);
}

/// Replaces each node of the latest view with one of another name.
fn roll_out(net: &mut Net) {
    for old in net.view.clone() {
        let old = old.node.as_str();
        add(net, &format!("next-{old}"));
        net.run_for(SECOND * 2);
        net.with(old, |node, now| node.drain(now));
        net.run_for(SECOND * 5);
        assert!(net.node(old).is_drained());
        net.kill(old);
    }
}

/// Ends the voters of the latest view, except the `spared` ones. Returns a survivor.
fn end_voters(net: &mut Net, spared: &[Peer]) -> String {
    let mut voters = net.nodes[&net.view[0]].shared.replicas.strong().unwrap().voters();
    voters.retain(|voter| !spared.contains(voter));
    for voter in &voters {
        net.close(voter.node.as_str());
    }
    net.run_for(SECOND);
    for voter in &voters {
        net.kill(voter.node.as_str());
    }
    net.view[0].node.to_string()
}

/// Ends the voters of the latest view, and adds the nodes that a successor needs. Returns a survivor.
fn replace_group(net: &mut Net, round: usize) -> String {
    let survivor = end_voters(net, &[]);
    for number in net.view.len()..NAMES.len() {
        add(net, &format!("new-{round}-{number}"));
    }
    net.run_for(SECOND * 5);
    assert!(net.node(&survivor).shared.replicas.strong().unwrap().consensus().is_working());
    survivor
}

/// Cuts off the owners, and replaces one by one the voters that `owner` knows on the other side.
fn crash_voters_unseen(net: &mut Net, owner: &str) {
    cut_off_owners(net);
    for voter in net.node(owner).shared.replicas.strong().unwrap().voters() {
        if net.view.contains(&voter) {
            add(net, &format!("new-{}", voter.node));
            net.kill(voter.node.as_str());
            net.run_for(SECOND * 8);
        }
    }
}

fn assert_rejoins(net: &mut Net, owner: &str) {
    let caller = net.view[0].node.to_string();
    heal(net);
    net.run_for(SECOND * 5);
    assert!(net.node(owner).shared.replicas.strong().unwrap().consensus().is_working());
    assert_eq!(net.get(&caller, "old"), Some(7));
}

/// Starts an unrelated cluster in which the key `own` has the value 1. Returns its primary.
fn start_other_cluster(net: &mut Net) -> String {
    let names = ["p", "q", "r", "s", "t", "u", "v"];
    for name in names {
        net.open(name, &strong(1));
    }
    net.see(&names);
    net.run_for(SECOND * 5);
    net.put("p", "own", 1).unwrap();
    net.node("p").status(PartitionId::new(0)).owners[0].node.to_string()
}

fn assert_ignores_notice(net: &mut Net, sender: &str, owner: &str) {
    net.sent.clear();
    net.link(sender, owner);
    net.run_for(SECOND);
    assert!(has_sent_notice(net));
    assert_eq!(net.get(owner, "own"), Some(1));
}

fn heal(net: &mut Net) {
    let all = net.peers();
    net.connect(&all);
    net.set_view(all);
}

/// Returns a filter for the messages that tell of a restart, so that only the hold protects the callers.
fn decisions() -> Filter<Message> {
    let is_append = raft("Append")?;
    Some(Box::new(move |from, to, message| is_append(from, to, message) || is_notice(message)))
}

fn grants() -> Filter<Message> {
    Some(Box::new(|_, _, message| format!("{message:?}").contains("Grant {")))
}

/// Returns the time that a successful write takes.
fn time_put(net: &mut Net, caller: &str) -> Duration {
    let start = net.now;
    net.put(caller, "new", 8).unwrap();
    net.now - start
}

// Catches: a former primary that serves its own callers between the heal and the arrival of the group's log.
#[test]
fn a_returning_primary_learns_of_a_restart_before_it_serves() {
    each_seed(|seed| {
        let (mut net, primary) = cluster(seed);
        restart_without_owners(&mut net);
        net.lose = decisions();
        net.see(&NAMES);
        assert_served_after_restart(&mut net, &primary);
    });
}

// Catches: a hold only for the members that the returning node knows.
#[test]
fn a_returning_primary_learns_of_a_restart_after_a_rollout() {
    each_seed(|seed| {
        let (mut net, primary) = cluster(seed);
        restart_without_owners(&mut net);
        roll_out(&mut net);
        net.lose = decisions();
        heal(&mut net);
        assert_served_after_restart(&mut net, &primary);
    });
}

// Catches: a former primary that learns of a restart only from the leader, or only within a view; a notice that is not
// repeated on a new link.
#[test]
fn one_link_fences_a_former_primary() {
    each_seed(|seed| {
        let (mut net, primary) = cluster(seed);
        let learner = restart_without_owners(&mut net);
        net.lose = Some(Box::new(|_, _, message| is_notice(message)));
        net.link(learner, &primary);
        net.run_for(SECOND);
        net.cut(learner, &primary);
        net.lose = None;
        net.link(learner, &primary);
        assert_loses_no_write(&mut net, &primary);
    });
}

// Catches: a notice that is not passed on, or is repeated without end.
#[test]
fn a_backup_passes_a_restart_on_to_its_primary() {
    each_seed(|seed| {
        let (mut net, primary) = cluster(seed);
        let backup = net.node("a").status(PartitionId::new(0)).owners[1].clone();
        let learner = restart_without_owners(&mut net);
        net.link(learner, backup.node.as_str());
        net.run_for(SECOND / 10);
        assert_loses_no_write(&mut net, &primary);
        net.sent.clear();
        net.run_for(SECOND);
        assert!(!has_sent_notice(&net));
    });
}

// Catches: a successor's notice that is ignored, or overtakes that of the defunct group; forgetting earlier groups.
#[test]
fn one_link_to_a_successor_fences_a_former_primary() {
    for (seed, replacements) in [(1, 1), (2, 1), (3, 2)] {
        let (mut net, primary) = cluster(seed);
        restart_without_owners(&mut net);
        let survivors = Vec::from_iter((0..replacements).map(|round| replace_group(&mut net, round)));
        net.link(&survivors[replacements - 1], &primary);
        net.run_for(SECOND + SECOND / 10);
        assert_loses_no_write(&mut net, &primary);
    }
}

// Catches: a successor's notice that is not passed on within the defunct group, or is repeated without end.
#[test]
fn a_backup_passes_on_a_restart_by_a_successor() {
    let (mut net, primary) = cluster(1);
    let backup = net.node("a").status(PartitionId::new(0)).owners[1].clone();
    cut_off_owners(&mut net);
    let survivor = replace_group(&mut net, 0);
    net.with(&survivor, |node, now| node.accept_loss(PartitionId::new(0), now)).unwrap();
    net.run_for(SECOND * 2);
    net.link(&survivor, backup.node.as_str());
    net.run_for(SECOND / 4);
    assert_loses_no_write(&mut net, &primary);
    net.sent.clear();
    net.run_for(SECOND * 3);
    assert!(!has_sent_notice(&net));
}

// Catches: a member that waits forever for its crashed voters, because the others recall only the last defunct group.
#[test]
fn owners_that_have_missed_sixteen_groups_rejoin_with_their_data() {
    let (mut net, primary) = cluster(1);
    crash_voters_unseen(&mut net, &primary);
    for round in 0..16 {
        replace_group(&mut net, round);
    }
    assert_rejoins(&mut net, &primary);
}

// Catches: a node that is admitted before it is told of the defunct groups, and therefore never passes them on.
#[test]
fn owners_that_have_missed_two_groups_and_a_rollout_rejoin_with_their_data() {
    let (mut net, primary) = cluster(1);
    crash_voters_unseen(&mut net, &primary);
    replace_group(&mut net, 0);
    replace_group(&mut net, 1);
    roll_out(&mut net);
    assert_rejoins(&mut net, &primary);
}

// Catches: a notice that waits for the next renewal of the leases.
#[test]
fn a_notice_follows_a_new_link_at_once() {
    let (mut net, primary) = cluster(1);
    let learner = restart_without_owners(&mut net);
    net.sent.clear();
    net.link(learner, &primary);
    // The handshake takes up to three messages.
    net.run_for(Duration::from_millis(31));
    assert!(has_sent_notice(&net));
}

// Catches: a restart in another cluster that discards this one's data.
#[test]
fn a_notice_from_another_group_is_ignored() {
    let (mut net, _) = cluster(1);
    let sender = restart_without_owners(&mut net);
    let owner = start_other_cluster(&mut net);
    assert_ignores_notice(&mut net, sender, &owner);
}

// Catches: a defunct group that takes any other for its successor.
#[test]
fn a_defunct_group_ignores_a_notice_from_another_cluster() {
    let (mut net, _) = cluster(1);
    restart_without_owners(&mut net);
    let sender = replace_group(&mut net, 0);
    let owner = start_other_cluster(&mut net);
    let owners = net.node(&owner).status(PartitionId::new(0)).owners;
    end_voters(&mut net, &owners);
    net.run_for(SECOND);
    assert!(!net.node(&owner).shared.replicas.strong().unwrap().consensus().is_viable());
    assert_ignores_notice(&mut net, &sender, &owner);
}

// Catches: a lease from a node whose withdrawn restart is still decided; serving forwarded operations during the hold.
#[test]
fn a_returning_primary_awaits_an_undecided_restart() {
    each_seed(|seed| {
        let (mut net, primary) = cluster(seed);
        let learner = cut_off_owners(&mut net);
        net.lose = raft("AppendResponse");
        propose_and_withdraw(&mut net, learner);
        net.sent.clear();
        net.run_for(SECOND / 4);
        let is_grant = grants().unwrap();
        let leases = net
            .sent
            .iter()
            .filter(|(from, to, message)| *to == peer(&primary) && is_grant(from, to, message));
        let grantors: BTreeSet<&Peer> = leases.map(|(from, _, _)| from).collect();
        assert!(grantors.contains(&peer(leader(&net))));
        assert!(!grantors.contains(&peer(learner)));
        assert_served_after_restart(&mut net, learner);
    });
}

// Catches: a hold that always lasts until its deadline, or that a silent member prolongs.
#[test]
fn a_hold_ends_with_the_grants_or_at_its_deadline() {
    for (lost, limit) in [(None, SECOND), (grants(), SECOND * 3)] {
        let (mut net, primary) = cluster(1);
        cut_off_owners(&mut net);
        net.lose = lost;
        net.see(&NAMES);
        assert!(time_put(&mut net, &primary) < limit);
    }
}

// Catches: a hold on the side that has stayed with the voters.
#[test]
fn a_returning_node_delays_no_other_primary() {
    let (mut net, primary) = cluster(1);
    let owners = net.node("a").status(PartitionId::new(0)).owners;
    let absent = NAMES.into_iter().find(|name| !owners.contains(&peer(name))).unwrap();
    net.cut(absent, &primary);
    net.run_for(SECOND);
    net.lose = grants();
    net.link(absent, &primary);
    assert!(time_put(&mut net, &primary) <= SECOND / 10);
}

// Catches: a hold until its deadline for a new node, which has no group and thus no decisions.
#[test]
fn a_new_node_barely_delays_a_primary_without_voters() {
    for has_cache in [true, false] {
        let (mut net, primary) = cluster(1);
        let owners = net.node("a").status(PartitionId::new(0)).owners;
        cut_off_owners(&mut net);
        net.set_view(owners);
        if has_cache {
            add(&mut net, "new");
        } else {
            net.bare("new");
            net.link("new", &primary);
        }
        let time = time_put(&mut net, &primary);
        assert!(time < SECOND / 2, "{time:?}, has_cache: {has_cache}");
    }
}
