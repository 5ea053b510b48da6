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
    net.see(&NAMES);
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
        add(net, &format!("new-{old}"));
        net.run_for(SECOND * 2);
        net.with(old, |node, now| node.drain(now));
        net.run_for(SECOND * 5);
        assert!(net.node(old).is_drained());
        net.kill(old);
    }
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
        net.lose = raft("Append");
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
        net.lose = raft("Append");
        let all = net.peers();
        net.connect(&all);
        net.set_view(all);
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

// Catches: a notice that waits for the next renewal of the leases.
#[test]
fn a_notice_follows_late_capabilities_at_once() {
    let (mut net, primary) = cluster(1);
    let learner = restart_without_owners(&mut net);
    net.delay_capabilities = true;
    net.sent.clear();
    net.link(learner, &primary);
    net.run_for(SECOND / 10);
    assert!(!has_sent_notice(&net));
    net.tell_capabilities(&peer(learner), &peer(&primary));
    assert!(has_sent_notice(&net));
}

// Catches: a restart in another cluster that discards this one's data.
#[test]
fn a_notice_from_another_group_is_ignored() {
    let (mut net, _) = cluster(1);
    let learner = restart_without_owners(&mut net);
    let others = ["p", "q", "r", "s", "t", "u", "v"];
    others.iter().for_each(|name| net.open(name, &strong(1)));
    net.see(&others);
    net.run_for(SECOND * 5);
    net.put("p", "own", 1).unwrap();
    net.sent.clear();
    net.link(learner, "p");
    net.run_for(SECOND);
    assert!(has_sent_notice(&net));
    assert_eq!(net.get("p", "own"), Some(1));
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
