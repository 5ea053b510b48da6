//! Scripted tests of a `Strong` cache on seven nodes.

use super::*;
use crate::cache::config::WriteMode;

mod drains;
mod heals;

const NAMES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];

/// Returns the options of a cache with three voters.
fn strong(partitions: u32) -> CacheConfig {
    let config = config().write_mode(WriteMode::Strong).replicas(2);
    config.expected_nodes(Some(NAMES.len())).partitions(partitions)
}

/// Returns a filter for the Raft messages of one kind.
fn raft(kind: &str) -> Filter<Message> {
    let field = format!("RaftMessage {{ kind: {kind},");
    Some(Box::new(move |_, _, message| format!("{message:?}").contains(&field)))
}

fn learners(net: &Net) -> Vec<&'static str> {
    let voters = net.node("a").shared.replicas.strong().unwrap().voters();
    NAMES.into_iter().filter(|name| !voters.contains(&peer(name))).collect()
}

fn leader(net: &Net) -> &'static str {
    let leads = |name: &&str| net.node(name).shared.replicas.strong().unwrap().consensus().is_leader();
    NAMES.into_iter().find(leads).unwrap()
}

/// Cuts off the owners of the only partition. Returns a learner on the other side.
fn cut_off_owners(net: &mut Net) -> &'static str {
    let wanted = net.node("a").status(PartitionId::new(0)).wanted;
    let (owners, others): (Vec<_>, Vec<_>) = NAMES.into_iter().partition(|name| wanted.contains(&peer(name)));
    net.see(&owners);
    net.see(&others);
    net.run_for(SECOND * 5);
    let voters = net.node(others[0]).shared.replicas.strong().unwrap().voters();
    others.into_iter().find(|name| !voters.contains(&peer(name))).unwrap()
}

/// Lets a node propose a restart, and then brings the owners back.
fn propose_and_withdraw(net: &mut Net, name: &str) {
    net.with(name, |node, now| node.accept_loss(PartitionId::new(0), now)).unwrap();
    net.run_for(SECOND / 10);
    net.see(&NAMES);
}
