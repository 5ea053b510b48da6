//! Readiness, health checks and the graceful shutdown.

use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_router::transport::memory::Network;
use muster_router::{Muster, Reason, Status};

use crate::support::{WATCHDOG, advance_time, cluster, settle, start};

const SECOND: Duration = Duration::from_secs(1);

// Catches: a size that gates joins or liveness, or that still applies after the start
#[tokio::test(start_paused = true)]
async fn min_nodes_gates_the_first_readiness_only() {
    let network = Network::new();
    let a = Muster::builder("rooms").min_nodes(2).transport(network.node("a")).start().await.unwrap();
    let error = a.until_ready(10 * SECOND).await.unwrap_err();
    assert_eq!(error.reasons, [Reason::TooFewNodes { nodes: 1, min_nodes: 2 }]);
    assert!(
        error.to_string().ends_with("the cluster has 1 of the 2 nodes that min_nodes requires"),
        "{error}"
    );
    assert_eq!(a.status(), Status::Converging);
    let health = a.health();
    assert_eq!((health.live.ok, health.serving.ok, health.safe_to_restart.ok), (true, false, false));
    assert_eq!(health.started, health.serving);
    let _inbox = a.subscribe("room").await.unwrap();

    let b = start(&network, "b").await;
    a.until_ready(SECOND).await.unwrap();
    b.shutdown().await;
    settle(std::slice::from_ref(&a)).await;
    assert!(a.health().serving.ok);
}

#[tokio::test(start_paused = true)]
async fn health_serializes_with_its_reasons() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    a.drain(SECOND).await.unwrap();
    let passes = serde_json::json!({ "ok": true, "reasons": [] });
    let draining = serde_json::json!({ "ok": false, "reasons": [{ "reason": "draining" }] });
    assert_eq!(
        serde_json::to_value(a.health()).unwrap(),
        serde_json::json!({ "live": passes, "serving": draining, "started": draining, "safe_to_restart": passes,
            "majority": passes })
    );
    a.shutdown().await;
    assert_eq!(a.health().live.reasons, [Reason::Stopped]);
}

// Catches: a drain that returns `Ok` while accepted broadcasts are unconfirmed
#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_accepted_broadcasts() {
    let network = Network::new();
    let [a, b, _c] = cluster(&network, ["a", "b", "c"]).await;
    a.drain(SECOND).await.unwrap();
    let count = crate::support::Counter::default();
    let _member = b.join("room", count.clone()).await.unwrap();
    network.delay("a", "b", SECOND / 10..SECOND / 9);
    for _ in 0..3000 {
        a.try_broadcast("room", "x").unwrap();
    }
    let error = a.drain(SECOND / 100).await.unwrap_err();
    assert!(error.broadcasts > 0 && error.to_string().contains("broadcasts are not confirmed"), "{error}");
    a.drain(WATCHDOG).await.unwrap();
    assert_eq!(count.deliveries(), 3000);
}

// Catches: a drain that reports success because the scope stopped under it
#[tokio::test(start_paused = true)]
async fn a_drain_fails_if_the_scope_stops_first() {
    let network = Network::new();
    let [a, _b] = cluster(&network, ["a", "b"]).await;
    network.freeze("b");
    let stop = async {
        advance_time(SECOND / 10).await;
        a.shutdown().await;
    };
    let (drained, ()) = tokio::join!(a.drain(WATCHDOG), stop);
    let error = drained.unwrap_err();
    assert!(error.stopped && !error.is_retryable(), "{error}");
}

#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    /// Collects this thread's log until the guard is dropped.
    pub(crate) fn capture() -> (Self, impl Sized) {
        let log = Self::default();
        let writer = log.clone();
        // With a single subscriber, tracing caches the interest of whichever thread reaches a call site first.
        let second = tracing::Dispatch::new(tracing_subscriber::registry());
        let guard = tracing::subscriber::set_default(
            tracing_subscriber::fmt().with_writer(move || writer.clone()).with_ansi(false).finish(),
        );
        (log, (guard, second))
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn each_membership_change_is_logged_once() {
    let (log, _guard) = Log::capture();
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    b.graceful_shutdown(SECOND).await.unwrap();
    settle(&[a]).await;
    let text = log.text();
    let lines = text.lines().filter(|line| line.contains("INFO") && line.contains("membership changed"));
    let of_a: Vec<&str> = lines.filter_map(|line| Some(line.split_once("node=a ")?.1)).collect();
    assert_eq!(
        of_a,
        [
            r#"nodes=2 joined="b" left="" draining="""#,
            r#"nodes=2 joined="" left="" draining="b""#,
            r#"nodes=1 joined="" left="b" draining="""#,
        ]
    );
}

#[cfg(feature = "cache")]
mod with_a_cache {
    use muster_router::cache::{Cache, CacheConfig};
    use muster_router::record;

    use super::*;
    use crate::support::eventually;

    async fn open_and_fill(all: &[Muster]) -> Vec<Cache> {
        let mut caches = Vec::new();
        for muster in all {
            caches.push(muster.cache(CacheConfig::new("users").partitions(8)).await.unwrap());
        }
        for cache in &caches {
            cache.until_ready(WATCHDOG).await.unwrap();
        }
        for key in 0..50 {
            caches[0].put(record![key, "value"]).await.unwrap();
        }
        caches
    }

    // Catches: a probe that takes every survivor out of the load balancer when one node dies
    #[tokio::test(start_paused = true)]
    async fn a_crash_stops_the_rollout_but_not_the_traffic() {
        let network = Network::new();
        let all = cluster(&network, ["a", "b", "c"]).await;
        let _caches = open_and_fill(&all).await;
        eventually("safe", || all.iter().all(|node| node.health().safe_to_restart.ok)).await;
        network.crash("c");
        let mut unsafe_samples = 0;
        for _ in 0..300 {
            advance_time(SECOND / 50).await;
            for health in all[..2].iter().map(Muster::health) {
                assert!(health.live.ok && health.serving.ok, "{health:?}");
                unsafe_samples += usize::from(!health.safe_to_restart.ok);
            }
        }
        assert!(unsafe_samples > 0);
        eventually("safe again", || all[..2].iter().all(|node| node.health().safe_to_restart.ok)).await;
    }

    // Catches: a rollout that continues while the new node has not received its partitions
    #[tokio::test(start_paused = true)]
    async fn a_restart_is_unsafe_until_the_hand_over_is_complete() {
        let network = Network::new();
        let [a, b] = cluster(&network, ["a", "b"]).await;
        let _caches = open_and_fill(&[a.clone(), b]).await;
        network.delay("*", "*", SECOND / 50..SECOND / 49);
        let c = start(&network, "c").await;
        c.until_ready(WATCHDOG).await.unwrap();
        let cache = c.cache(CacheConfig::new("users").partitions(8)).await.unwrap();
        assert!(matches!(c.health().safe_to_restart.reasons[..], [Reason::CacheHandOver { .. }]));
        assert_eq!(c.health().started, c.health().safe_to_restart);
        eventually("started", || c.health().started.ok).await;
        assert!(c.health().safe_to_restart.ok);
        let statuses = (0..50).filter_map(|key| cache.status(cache.partition_of(key)));
        let owned: Vec<_> = statuses.filter(|status| status.wanted.contains(c.peer())).collect();
        assert!(!owned.is_empty() && owned.iter().all(|status| status.records > 0), "{owned:?}");
    }

    /// Crashes two of three nodes and starts one under a new name, so that the cache waits for an operator.
    async fn assert_started_in_a_minority(config: CacheConfig) {
        let (network, config) = (Network::new(), config.partitions(8));
        let all = cluster(&network, ["a", "b", "c"]).await;
        for node in &all {
            node.cache(config.clone()).await.unwrap();
        }
        eventually("started", || all.iter().all(|node| node.health().started.ok)).await;
        network.crash("a");
        network.crash("b");
        settle(&all[2..]).await;
        let d = start(&network, "d").await;
        d.cache(config).await.unwrap();
        advance_time(SECOND).await;
        assert!(!d.health().started.ok, "a takeover may still be in progress");
        advance_time(5 * SECOND).await;
        for health in [&all[2], &d].map(Muster::health) {
            assert!(health.started.ok && !health.safe_to_restart.ok, "{health:?}");
        }
    }

    // Catches: a startup probe that waits for a partition whose primary may not add owners
    #[tokio::test(start_paused = true)]
    async fn started_does_not_wait_for_a_majority() {
        assert_started_in_a_minority(CacheConfig::new("users").replicas(3).min_copies(2)).await;
        assert_started_in_a_minority(CacheConfig::new("users").replicas(1).require_majority(true)).await;
    }

    #[cfg(feature = "consensus")]
    #[tokio::test(start_paused = true)]
    async fn started_does_not_wait_for_lost_voters() {
        let strong = CacheConfig::new("users").write_mode(muster_router::cache::WriteMode::Strong);
        assert_started_in_a_minority(strong.replicas(1).expected_nodes(Some(3))).await;
    }

    // Catches: a newcomer that takes the only running node out of service, or that serves from an empty cache
    #[tokio::test(start_paused = true)]
    async fn only_the_newcomer_fails_on_other_cache_options() {
        let network = Network::new();
        let all = cluster(&network, ["a"]).await;
        let _caches = open_and_fill(&all).await;
        let b = start(&network, "b").await;
        b.until_ready(WATCHDOG).await.unwrap();
        let _other = b.cache(CacheConfig::new("users").partitions(4)).await.unwrap();
        advance_time(SECOND).await;
        assert!(all[0].health().serving.ok);
        assert_eq!(b.health().serving.to_string(), "cache \"users\" has other options on a");
    }

    // Catches: an error on the last node, and data that is dropped although another node remains
    #[tokio::test(start_paused = true)]
    async fn a_graceful_shutdown_hands_over_and_succeeds_on_the_last_node() {
        let all = cluster(&Network::new(), ["a", "b"]).await;
        let caches = open_and_fill(&all).await;
        assert!(all[1].graceful_shutdown(WATCHDOG).await.unwrap().discarded_caches.is_empty());
        for key in 0..50 {
            assert_eq!(caches[0].get_key(key).await.unwrap().len(), 1);
        }
        settle(&all[..1]).await;
        assert_eq!(
            all[0].health().safe_to_restart.reasons,
            [Reason::CacheOnlyReplica { cache: "users".into() }]
        );
        assert_eq!(all[0].graceful_shutdown(WATCHDOG).await.unwrap().discarded_caches, ["users"]);
        assert!(!all[0].health().live.ok);
    }

    #[tokio::test(start_paused = true)]
    async fn all_nodes_can_shut_down_at_once() {
        let all = cluster(&Network::new(), ["a", "b", "c"]).await;
        let _caches = open_and_fill(&all).await;
        let stops = all.iter().map(|node| node.graceful_shutdown(SECOND));
        let reports = futures_util::future::try_join_all(stops).await.unwrap();
        assert!(reports.iter().any(|report| report.discarded_caches == ["users"]));
    }
}
