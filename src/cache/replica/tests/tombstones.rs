//! Tests when tombstones are purged during a split, and how that affects the merge.

use super::*;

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

/// The counterpart: without `expected_nodes`, neither side knows that it is the minority, and the tombstone is purged.
#[test]
fn a_merge_applies_a_delete_whose_tombstone_was_purged() {
    let (net, _) = split_for_long(0);
    assert_eq!((net.discarded, net.held(1)), (0, None));
    assert!(net.held(2).is_some(), "the write committed by the larger side survives");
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

/// Splits three replicas so that each has missed a delete whose tombstone another has purged.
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
    net
}

// Catches: primaries that keep yielding to each other.
#[test]
fn three_replicas_that_have_missed_purged_deletes_merge_in_few_epochs() {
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
