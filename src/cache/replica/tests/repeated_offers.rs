//! Tests a merge that restarts after its first chunk has reached only the primary.

use super::*;

// Catches: acknowledging a repeated offer at once because it changes nothing on the primary
#[test]
fn a_repeated_offer_is_acknowledged_only_when_a_majority_has_it() {
    let mut net = Net::new(1, &NAMES[..3], config(2));
    net.settle();
    let cut_off = net.primary().unwrap();
    let others: Vec<Peer> = net.peers().into_iter().filter(|peer| *peer != cut_off).collect();
    net.group(std::slice::from_ref(&cut_off));
    net.run_steps(2_000);
    let ticket = net.write_at(&cut_off, 1, true, WriteMode::Sync).unwrap();
    assert!(net.is_acknowledged(ticket));
    // The other side gets the later epoch, and the ring leaves it the partition when the split heals.
    others.iter().for_each(|peer| net.nodes.get_mut(peer).unwrap().replica.highest_counter += 1 << 40);
    net.group(&others);
    net.run_steps(2_000);
    let primary = net.primary().unwrap();
    let backup = others.iter().find(|peer| **peer != primary).unwrap().clone();
    net.draining.insert(cut_off.clone());
    net.heal();
    while net.held(1).is_none() {
        assert!(net.step());
    }
    // The merged write is in flight to the backup. A broken link now restarts the merge.
    net.set_link(&primary, &cut_off, false);
    net.set_link(&primary, &cut_off, true);
    for _ in 0..6 {
        net.deliver_queued(&primary, &cut_off);
        net.deliver_queued(&cut_off, &primary);
    }
    assert!(net.nodes[&backup].replica.store().is_empty());
    assert!(net.nodes[&primary].replica.is_merging() && net.nodes[&cut_off].replica.is_merging());
    net.crash(&primary);
    net.heal();
    net.settle();
    assert!(net.held(1).is_some(), "one crash lost an acknowledged write");
}
