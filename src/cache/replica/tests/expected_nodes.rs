//! Tests the errors on a side of a split that has at most half of `expected_nodes`.

use super::*;

// Catches: reporting the count of owners ("2 of 2") when it is nodes that are missing
#[test]
fn a_write_with_too_few_expected_nodes_reports_the_node_count() {
    // Three of the four nodes are required. The split leaves the two owners on their own.
    let mut net = Net::new(1, &NAMES[..4], config(2).expected_nodes(Some(4)));
    net.settle();
    let primary = net.primary().unwrap();
    let owners = net.nodes[&primary].replica.config().unwrap().owners.clone();
    let ticket = net.write_at(&primary, 1, true, WriteMode::Sync).unwrap();
    net.group(&owners);
    // The primary gets its new view before the acknowledgement, which would otherwise commit the write.
    net.deliver_queued(&primary, &primary);
    while !net.answers.contains_key(&ticket) {
        assert!(net.step(), "the write was never answered:\n{}", net.dump());
    }
    let held = owners.iter().filter(|owner| !net.nodes[*owner].replica.store().is_empty()).count();
    assert_eq!(held, 2, "both owners have the write");
    assert_eq!(net.answers[&ticket], Err(CacheError::NotEnoughAcks { got: 2, need: 3 }));
    // A write that is refused at the start reports the same numbers.
    let refused = net.write_at(&primary, 2, true, WriteMode::Sync);
    assert_eq!(refused, Err(CacheError::NoQuorum { got: 2, need: 3 }));
}
