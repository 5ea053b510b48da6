//! The part of the upgrade test's node that reports zones. [`node`](super::node) sets the labels.

#![allow(clippy::unwrap_used, reason = "a test process")]

use muster_router::cache::PartitionId;

use super::node::Node;

/// Answers with one word for each series or partition. A partition's word is the names of its owners.
pub(crate) fn obey(node: &Node, command: &[&str]) -> Option<String> {
    let cache = node.caches[0].cache();
    let config = cache.config();
    let mut words: Vec<String> = Vec::new();
    match *command {
        ["metric", name] => {
            for line in node.muster.prometheus_text().lines() {
                if line.starts_with(&format!("{name}{{")) {
                    words.push(line.replace(' ', "="));
                }
            }
        }
        ["sync-owners"] => {
            for partition in PartitionId::all(config.partitions) {
                let owners = cache.status(partition).unwrap().owners;
                words.push(owners.iter().map(|owner| owner.node.as_str()).collect());
            }
        }
        ["sync-owners-without-zones"] => {
            let ring = node.muster.ring();
            for partition in PartitionId::all(config.partitions) {
                let owners = ring.owners(partition.ring_key(&config.name), 2);
                words.push(owners.iter().map(|owner| owner.as_str()).collect());
            }
        }
        _ => return None,
    }
    Some(words.join(" "))
}
