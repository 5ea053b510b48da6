//! Tests when tombstones are purged during a split, and how that affects the merge.

use super::*;
use crate::cache::store::MergePlan;

/// Isolates the primary, which applies an `Async` delete, while the majority commits a `Sync` write. The
/// split heals long after `tombstone_ttl`. Returns the network and the ticket of the `Sync` write.
fn split_for_long(expected_nodes: usize) -> (Net, u64) {
    let ttl = Duration::from_secs(2);
    let mut config = config(2).tombstone_ttl(ttl);
    if expected_nodes > 0 {
        config = config.expected_nodes(Some(expected_nodes));
    }
    let mut net = Net::new(1, &NAMES[..3], config);
    net.settle();
    let primary = net.primary().unwrap();
    let first = net.write_at(&primary, 1, true, WriteMode::Sync).unwrap();
    net.settle();
    assert!(net.is_acknowledged(first));
    let others: Vec<Peer> = net.peers().into_iter().filter(|peer| *peer != primary).collect();
    net.group(std::slice::from_ref(&primary));
    net.group(&others);
    net.run_for(Duration::from_secs(3));
    net.write_at(&primary, 1, false, WriteMode::Async).unwrap();
    let next = others.iter().find(|peer| net.nodes[*peer].replica.serving().is_some()).unwrap().clone();
    let ticket = net.write_at(&next, 2, true, WriteMode::Sync).unwrap();
    net.run_for(ttl * 20);
    assert!(net.is_acknowledged(ticket));
    net.heal();
    net.settle();
    (net, ticket)
}

// Catches: a minority side that purges tombstones, so that the merge discards the majority's replica
#[test]
fn a_side_without_the_expected_nodes_keeps_its_tombstones() {
    let (net, _) = split_for_long(3);
    assert_eq!((net.discarded, net.losers.len()), (0, 0), "nothing of the larger side is discarded");
    assert!(net.held(2).is_some(), "the write committed by the larger side survives");
    assert!(net.held(1).is_none(), "the delete is merged");
    net.check();
}

/// The counterpart: without `expected_nodes`, neither side knows that it is the minority.
#[test]
fn a_side_that_missed_purged_tombstones_is_discarded() {
    let (net, _) = split_for_long(0);
    assert!(net.discarded > 0 && net.held(1).is_none());
}

/// Makes `side` a side of a split that continues by itself, under its first node.
fn continue_apart(net: &mut Net, side: &[Peer]) {
    net.group(side);
    net.run_for(Duration::from_secs(1));
    net.with(&side[0], Replica::accept_loss);
    net.run_for(Duration::from_secs(1));
}

/// Deletes `key`, and waits until its tombstone is purged.
fn purge_a_delete(net: &mut Net, primary: &Peer, key: i64) {
    net.write_at(primary, key, false, WriteMode::Sync).unwrap();
    net.run_for(Duration::from_secs(40));
}

/// Splits three replicas so that each replaces another in a merge. The nodes are named by the order of their versions.
fn split_into_a_cycle(seed: u64) -> Net {
    let mut net = Net::new(seed, &NAMES[..3], config(3).tombstone_ttl(Duration::from_secs(2)));
    net.settle();
    let primary = net.primary().unwrap();
    let [low, middle, high] = <[Peer; 3]>::try_from(net.nodes[&primary].wanted.clone()).unwrap();
    continue_apart(&mut net, &[low.clone(), high.clone()]);
    continue_apart(&mut net, std::slice::from_ref(&middle));
    purge_a_delete(&mut net, &low, 1);
    purge_a_delete(&mut net, &middle, 2);
    continue_apart(&mut net, std::slice::from_ref(&low));
    continue_apart(&mut net, std::slice::from_ref(&high));
    purge_a_delete(&mut net, &low, 3);
    net.write_at(&high, 4, true, WriteMode::Sync).unwrap();
    let store = |node: &Peer| net.nodes[node].replica.store();
    for (loser, winner) in [(&low, &middle), (&middle, &high), (&high, &low)] {
        let plan = store(loser).merge_plan(&store(winner).snapshot_header());
        assert!(matches!(plan, MergePlan::KeepTheirs { .. }), "{loser} and {winner}: {plan:?}");
    }
    net
}

// Catches: primaries that keep yielding to each other, each before it has discarded the replica that it replaces.
#[test]
fn three_replicas_that_replace_each_other_in_a_cycle_leave_one() {
    for seed in 1..=20 {
        let mut net = split_into_a_cycle(seed);
        let before = net.primaries.len();
        net.heal();
        net.settle();
        // Each node may take over once, and then change the owners.
        let epochs = net.primaries.len() - before;
        assert!(epochs <= 2 * net.nodes.len(), "seed {seed}: {epochs} epochs");
    }
}

// Catches: an acknowledged write that its primary already knows to be discarded.
#[test]
fn a_primary_that_is_to_be_replaced_accepts_no_write() {
    let is_to_be_replaced = |replica: &mut Replica, ctx: Context<'_>| match &replica.role {
        Role::Leading(leading) => {
            leading.effective && merge::replacing_peer(leading, &replica.store, ctx).is_some()
        }
        Role::Idle | Role::Following(_) => false,
    };
    let mut refused = 0;
    for seed in 1..=20 {
        let mut net = split_into_a_cycle(seed);
        net.heal();
        for _ in 0..200 {
            net.step();
            for node in net.peers() {
                if net.with(&node, is_to_be_replaced) {
                    assert!(net.write_at(&node, 5, true, WriteMode::Sync).is_err(), "seed {seed}");
                    refused += 1;
                }
            }
        }
    }
    assert!(refused > 0);
}
