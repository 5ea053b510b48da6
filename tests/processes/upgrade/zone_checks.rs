//! The checks of zones during an upgrade. The nodes' side is in [`zones`](super::zones).
//!
//! The node `b` is alone in the zone `west`, so it must own every partition, together with `a` or `c`.

use super::{Checks, Cluster, Node, eventually};

pub(super) struct ZoneChecks;

impl Checks for ZoneChecks {
    fn check(&mut self, cluster: &mut Cluster, name: &'static str) {
        let by_ring = cluster.node(name).ask("sync-owners-without-zones");
        assert!(!spans_both_zones(&by_ring), "the ring alone would pass this check: {by_ring}");
        for node in cluster.nodes.values_mut() {
            await_answer(node, "metric muster_zone_nodes", |series| {
                series.contains(r#"zone="east"}=2"#) && series.contains(r#"zone="west"}=1"#)
            });
            await_answer(node, "sync-owners", spans_both_zones);
            // This also covers the `Strong` cache and the history.
            await_answer(node, "metric muster_cache_single_zone_partitions", |series| {
                series.split(' ').count() >= 3 && series.split(' ').all(|series| series.ends_with("=0"))
            });
        }
    }
}

fn spans_both_zones(partitions: &str) -> bool {
    partitions.split(' ').all(|owners| owners.contains('b') && owners.contains(['a', 'c']))
}

fn await_answer(node: &mut Node, command: &str, is_expected: impl Fn(&str) -> bool) {
    let mut answer = String::new();
    let is_found = eventually(|| {
        answer = node.ask(command);
        is_expected(&answer)
    });
    assert!(is_found, "{} answers `{command}` with {answer}", node.process.name());
}
