//! Metrics, as Prometheus text, against counts that the tests keep themselves.

use std::collections::BTreeSet;
use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use muster_router::transport::memory::Network;
use muster_router::{Delivered, MailboxOptions};

use crate::support::{advance_time, cluster, drain_texts, settle, start};

const SAMPLE: Duration = Duration::from_millis(1100);

/// Sums the series of `name` that have all of `labels`. Panics if there is none.
fn sum(handle: &PrometheusHandle, name: &str, labels: &[&str]) -> u64 {
    let text = handle.render();
    let matches =
        |line: &&str| line.starts_with(&format!("{name}{{")) && labels.iter().all(|l| line.contains(l));
    let values =
        text.lines().filter(matches).map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
    values.reduce(|a, b| a + b).unwrap_or_else(|| panic!("no {name} {labels:?} in\n{text}")) as u64
}

// Catches: `try_broadcast` missing from the decisions, and a sample that counts twice
#[tokio::test(start_paused = true)]
async fn traffic_matches_an_independent_count() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let (_guard, handle) = (metrics::set_default_local_recorder(&recorder), recorder.handle());
    let [a, b, c] = cluster(&Network::new(), ["a", "b", "c"]).await;
    let mut reader = b.subscribe("room").await.unwrap();
    let mut small = c.subscribe_with("room", MailboxOptions::default().capacity(10)).await.unwrap();
    let _refuses = c.join_fn("room", |_| Delivered::Dropped).await.unwrap();
    for _ in 0..50 {
        a.broadcast("room", "awaited").await.unwrap();
        a.try_broadcast("room", "pipelined").unwrap();
    }
    advance_time(3 * SAMPLE).await;

    assert_eq!((drain_texts(&mut reader).len(), drain_texts(&mut small).len()), (100, 10));
    assert_eq!(sum(&handle, "muster_broadcasts_total", &[r#"decision="targeted""#]), 100);
    assert_eq!(sum(&handle, "muster_broadcasts_total", &[r#"decision="flooded""#]), 0);
    assert_eq!(sum(&handle, "muster_deliveries_total", &[r#"node="b""#]), 100);
    assert_eq!(sum(&handle, "muster_drops_total", &[r#"cause="member_full""#]), 90 + 100);
    assert_eq!(sum(&handle, "muster_members", &[]), 3);
    let bytes = |direction| sum(&handle, "muster_link_bytes_total", &[direction]);
    assert_eq!(bytes("sent"), bytes("received"));
    assert!(bytes("sent") > 50 * ("awaited".len() + "pipelined".len()) as u64);
}

// Catches: counters that restart from zero with the scope, and a stopped node that still reads as ready
#[tokio::test(start_paused = true)]
async fn view_changes_and_restarts_are_followed() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let (_guard, handle) = (metrics::set_default_local_recorder(&recorder), recorder.handle());
    let network = Network::new();
    let [a] = cluster(&network, ["a"]).await;
    network.delay("*", "*", Duration::from_millis(10)..Duration::from_millis(11));
    for _ in 0..2 {
        let b = start(&network, "b").await;
        settle(&[a.clone(), b.clone()]).await;
        b.broadcast("room", "x").await.unwrap();
        b.shutdown().await;
        settle(std::slice::from_ref(&a)).await;
    }
    a.export_metrics();
    assert_eq!(sum(&handle, "muster_view_changes_total", &[r#"node="a""#]), 4);
    assert_eq!(sum(&handle, "muster_view_change_duration_seconds_count", &[r#"node="a""#]), 4);
    assert_eq!(sum(&handle, "muster_broadcasts_started_total", &[r#"node="b""#]), 2);
    assert_eq!(sum(&handle, "muster_status", &[r#"status="ready""#, r#"node="a""#]), 1);
    assert_eq!(sum(&handle, "muster_status", &[r#"node="b""#]), 0);
    assert_eq!(sum(&handle, "muster_nodes", &[r#"node="b""#]), 0);
}

#[cfg(feature = "cache")]
#[tokio::test(start_paused = true)]
async fn every_metric_is_documented_and_no_label_grows_with_groups() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let (_guard, handle) = (metrics::set_default_local_recorder(&recorder), recorder.handle());
    let [a] = cluster(&Network::new(), ["a"]).await;
    let cache = a.cache(muster_router::cache::CacheConfig::new("users")).await.unwrap();
    advance_time(SAMPLE).await;
    let series = || handle.render().lines().filter(|line| line.starts_with("muster_")).count();
    let (before, mut inboxes) = (series(), Vec::new());
    for key in 0..100 {
        inboxes.push(a.subscribe(format!("room:{key}")).await.unwrap());
        a.broadcast(format!("room:{key}"), "x").await.unwrap();
        cache.put(muster_router::record![key, "value"]).await.unwrap();
    }
    advance_time(SAMPLE).await;
    assert_eq!(series(), before);
    assert_eq!(sum(&handle, "muster_cache_records", &[r#"cache="users""#]), 100);

    let text = handle.render();
    let exported = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let rows =
        include_str!("../../src/guide/operations.md").lines().filter(|line| line.starts_with("| `muster_"));
    let documented = rows.flat_map(|row| row.split('`')).filter(|word| word.starts_with("muster_"));
    assert_eq!(exported.collect::<BTreeSet<_>>(), documented.collect());
}
