//! The states of the partitions in the metrics.

use std::time::Duration;

use futures_util::future::join_all;
use muster_router::Muster;
use muster_router::cache::{LossPolicy, WriteMode};
use muster_router::record;

use crate::cluster::*;

fn gauge(node: &Muster, state: &str) -> usize {
    let (text, label) = (node.prometheus_text(), format!("state=\"{state}\""));
    let line = text.lines().find(|line| line.starts_with("muster_cache_partitions") && line.contains(&label));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

// Catches: a partition that counts as complete or degraded although it rejects every write, and the reverse.
#[tokio::test(start_paused = true)]
async fn a_partition_that_rejects_writes_counts_as_unavailable() {
    let base = || config().partitions(6);
    let mut configs = vec![
        base().min_copies(2),
        base().require_majority(true),
        base().expected_nodes(Some(3)),
        base().expected_nodes(Some(3)).write_mode(WriteMode::Async),
        base().replicas(3).loss_policy(LossPolicy::Wait),
        base(),
    ];
    if cfg!(feature = "consensus") {
        configs.push(base().write_mode(WriteMode::Strong).expected_nodes(Some(3)));
    }
    for config in configs.into_iter().take(if cfg!(debug_assertions) { 2 } else { usize::MAX }) {
        let (network, nodes, all) = three_nodes(&config).await;
        let (lone, others) = around(&all, "k");
        let at = all.iter().position(|cache| name(cache) == lone).unwrap();
        let states = || ["complete", "degraded", "unavailable"].map(|state| gauge(&nodes[at], state));
        assert_eq!(states(), [6, 0, 0]);
        split(&network, &nodes, &[&lone], &[&name(&others[0]), &name(&others[1])]).await;
        // A primary holds its operations for a while after a peer has connected.
        tokio::time::sleep(config.operation_timeout / 2).await;
        let has_primary = all[at].readiness().served > 0 || config.write_mode == WriteMode::Strong;
        assert!(has_primary, "{config:?}");
        let cache = with_timeout(&all[at], Duration::from_millis(200));
        let key_in = |partition| (0..).find(|key: &i64| cache.partition_of(*key) == partition).unwrap();
        let puts = partitions(&cache).map(|status| cache.put(record![key_in(status.partition), 1]));
        let failed = join_all(puts).await.iter().filter(|result| result.is_err()).count();
        let [complete, degraded, unavailable] = states();
        assert_eq!((complete + degraded, unavailable), (6 - failed, failed), "{config:?}");
    }
}
