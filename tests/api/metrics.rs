//! Metrics, as Prometheus text, against counts that the tests keep themselves.

use std::time::Duration;

use muster_router::transport::memory::Network;
use muster_router::{Delivered, MailboxOptions};

use crate::support::{advance_time, cluster, drain_texts, group_routed_by, settle, start};

const SAMPLE: Duration = Duration::from_millis(1100);

/// Sums the series of `name` that have all of `labels`. Panics if there is none.
fn sum(text: &str, name: &str, labels: &[&str]) -> u64 {
    let matches =
        |line: &&str| line.starts_with(&format!("{name}{{")) && labels.iter().all(|l| line.contains(l));
    let values =
        text.lines().filter(matches).map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
    values.reduce(|a, b| a + b).unwrap_or_else(|| panic!("no {name} {labels:?} in\n{text}")) as u64
}

// Catches: `try_broadcast` missing from the decisions
#[tokio::test(start_paused = true)]
async fn traffic_matches_an_independent_count() {
    let [a, b, c] = cluster(&Network::new(), ["a", "b", "c"]).await;
    let mut reader = b.subscribe("room").await.unwrap();
    let mut small = c.subscribe_with("room", MailboxOptions::default().capacity(10)).await.unwrap();
    let _refuses = c.join_fn("room", |_| Delivered::Dropped).await.unwrap();
    for _ in 0..50 {
        a.broadcast("room", "awaited").await.unwrap();
        a.try_broadcast("room", "pipelined").unwrap();
    }
    advance_time(3 * SAMPLE).await;
    let text = [a, b, c].map(|node| node.prometheus_text()).concat();

    assert_eq!((drain_texts(&mut reader).len(), drain_texts(&mut small).len()), (100, 10));
    assert_eq!(sum(&text, "muster_broadcasts_total", &[r#"decision="targeted""#]), 100);
    assert_eq!(sum(&text, "muster_broadcasts_total", &[r#"decision="flooded""#]), 0);
    assert_eq!(sum(&text, "muster_deliveries_total", &[r#"node="b""#]), 100);
    assert_eq!(sum(&text, "muster_drops_total", &[r#"cause="member_full""#]), 90 + 100);
    assert_eq!(sum(&text, "muster_members", &[]), 3);
    let bytes = |direction| sum(&text, "muster_link_bytes_total", &[direction]);
    assert_eq!(bytes("sent"), bytes("received"));
    assert!(bytes("sent") > 50 * ("awaited".len() + "pipelined".len()) as u64);
}

// Catches: a wait under another limit's label; one that counts again at each retry
#[tokio::test(start_paused = true)]
async fn a_wait_counts_once_under_its_limit() {
    for (limit, group) in [("group_window", "one"), ("link_window", "two")] {
        let network = Network::new();
        let [a, b] = cluster(&network, ["a", "b"]).await;
        let _members = [b.subscribe("one").await.unwrap(), b.subscribe("two").await.unwrap()];
        // Longer than a timer tick, which retries the waiting broadcast.
        network.delay("a", "b", Duration::from_millis(300)..Duration::from_millis(301));
        let mut publisher = a.publisher();
        publisher.publish("one", vec![0; 256 << 10]).await.unwrap();
        publisher.publish(group, vec![0; 8 << 10]).await.unwrap();
        let text = a.prometheus_text();
        assert_eq!(sum(&text, "muster_broadcast_waits_total", &[limit]), 1, "{limit}");
        assert_eq!(sum(&text, "muster_broadcast_waits_total", &[]), 1, "{limit}");
    }
}

// Catches: a wait that counts only for the first of a group's queued broadcasts
#[tokio::test(start_paused = true)]
async fn a_broadcast_behind_a_waiting_one_counts_its_wait() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let _member = b.subscribe("room").await.unwrap();
    network.delay("a", "b", Duration::from_millis(300)..Duration::from_millis(301));
    for _ in 0..4 {
        a.try_broadcast("room", vec![0; 256 << 10]).unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(sum(&a.prometheus_text(), "muster_broadcast_waits_total", &["group_window"]), 3);
}

// Catches: uncounted limits outside the relay
#[tokio::test(start_paused = true)]
async fn a_publishers_window_and_the_admission_queue_count_their_waits() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let waits = |limit| sum(&a.prometheus_text(), "muster_broadcast_waits_total", &[limit]);
    let rooms = ["one", "two", "three"].map(|prefix| group_routed_by(&b, "b", prefix));
    let mut members = Vec::new();
    for room in &rooms {
        members.push(c.subscribe(room).await.unwrap());
    }
    network.delay("b", "c", Duration::from_millis(20)..Duration::from_millis(21));
    let payload = bytes::Bytes::from(vec![0; 256 << 10]);
    let mut publisher = a.publisher();
    for room in &rooms {
        publisher.publish(room, payload.clone()).await.unwrap();
    }
    assert_eq!(waits("publisher_window"), 1);

    while a.try_broadcast(&rooms[2], payload.clone()).is_ok() {}
    assert_eq!(waits("admission_queue"), 1);
}

#[tokio::test(start_paused = true)]
async fn the_text_has_a_histogram_of_view_changes() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let before = a.prometheus_text();
    network.freeze("b");
    let thaw = async {
        a.until(SAMPLE, |state| state.status != muster_router::Status::Ready).await.unwrap();
        advance_time(Duration::from_millis(300)).await;
        network.thaw("b");
    };
    tokio::join!(c.shutdown(), thaw);
    settle(&[a.clone(), b]).await;
    let after = a.prometheus_text();
    let added = |name, labels: &[&str]| sum(&after, name, labels) - sum(&before, name, labels);
    let bucket = |bound| added("muster_view_change_duration_seconds_bucket", &[bound]);
    assert_eq!([r#"le="0.25""#, r#"le="0.5""#, r#"le="+Inf""#].map(bucket), [0, 1, 1], "{after}");
    assert_eq!(added("muster_view_change_duration_seconds_count", &[]), 1);
    assert_eq!(added("muster_view_changes_total", &[]), 1);
}

// Catches: a name that ends its label or its line, a metric whose series are apart, and gauges that outlive their source
#[cfg(feature = "cache")]
#[tokio::test(start_paused = true)]
async fn the_text_escapes_names_and_drops_ended_gauges() {
    let a = muster_router::Muster::builder("a\\b").transport(Network::new().node("n")).start().await.unwrap();
    let open = |name| a.cache(muster_router::cache::CacheConfig::new(name).partitions(1));
    let (odd, _plain) = (open("é\"} 1\nx").await.unwrap(), open("plain").await.unwrap());
    let records = r#"
# TYPE muster_cache_records gauge
muster_cache_records{scope="a\\b",node="n",cache="plain"} 0
muster_cache_records{scope="a\\b",node="n",cache="é\"} 1\nx"} 0
"#;
    assert!(a.prometheus_text().contains(records), "{}", a.prometheus_text());

    odd.close();
    assert!(!a.prometheus_text().contains('é') && a.prometheus_text().contains("plain"));
    a.shutdown().await;
    let text = a.prometheus_text();
    let is_gauge = |line: &&str| !["# ", "_total{", "_seconds_"].iter().any(|part| line.contains(part));
    let gauges: Vec<_> = text.lines().filter(is_gauge).collect();
    assert_eq!(gauges, [r#"muster_health{scope="a\\b",node="n",check="live"} 0"#]);
}

#[cfg(feature = "cache")]
#[tokio::test(start_paused = true)]
async fn every_metric_is_documented_and_no_label_grows_with_groups() {
    use muster_router::actors::{Actor, Context, Event};

    struct Quiet;

    impl Actor for Quiet {
        type Message = ();
        type Reply = ();
        type Error = ();
        type State = ();
    }

    let network = Network::new();
    let a =
        muster_router::Muster::builder("rooms").transport(network.node("a")).zone("z").start().await.unwrap();
    let _peer = start(&network, "b").await;
    let cache = a.cache(muster_router::cache::CacheConfig::new("users").replicas(1)).await.unwrap();
    let _serving = a.serve_actors("quiet", |mut context: Context<Quiet>, _| async move {
        while let Event::Message(..) = context.next().await {}
        Ok(())
    });
    a.actor::<Quiet>("quiet", 0).send(()).await.unwrap();
    advance_time(SAMPLE).await;
    let series = || a.prometheus_text().lines().filter(|line| line.starts_with("muster_")).count();
    let (before, mut inboxes) = (series(), Vec::new());
    for key in 0..100 {
        inboxes.push(a.subscribe(format!("room:{key}")).await.unwrap());
        a.broadcast(format!("room:{key}"), "x").await.unwrap();
        cache.put(muster_router::record![key, "value"]).await.unwrap();
        a.actor::<Quiet>("quiet", key).send(()).await.unwrap();
    }
    advance_time(SAMPLE).await;
    assert_eq!(series(), before);
    let text = a.prometheus_text();
    assert_eq!(sum(&text, "muster_cache_records", &[r#"cache="users""#]), 100);

    assert_eq!(sum(&text, "muster_service_actors", &[r#"service="quiet""#]), 100);

    assert!(!text.contains("muster_websocket"));
    let _sockets = muster_router::websocket::Sockets::new(&a, Default::default()).unwrap();
    let text = a.prometheus_text();
    let exported = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let rows =
        include_str!("../../src/guide/operations.md").lines().filter(|line| line.starts_with("| `muster_"));
    let documented = rows.flat_map(|row| row.split('`')).filter(|word| word.starts_with("muster_"));
    assert_eq!(exported.collect::<std::collections::BTreeSet<_>>(), documented.collect());
}

#[cfg(feature = "metrics")]
mod facade {
    use std::collections::BTreeMap;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::{Arc, Mutex};

    use muster_router::metrics::{
        self, Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit,
    };

    use super::*;

    /// Keeps every series for good, as an exporter does. Of a histogram it keeps the count.
    #[derive(Default)]
    struct Recorder(Mutex<BTreeMap<String, (bool, Arc<AtomicU64>)>>);

    struct Observations(Arc<AtomicU64>);

    impl metrics::HistogramFn for Observations {
        fn record(&self, _: f64) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl Recorder {
        fn series(&self, key: &Key, suffix: &str, is_gauge: bool) -> Arc<AtomicU64> {
            let labels: Vec<_> = key.labels().map(|it| format!("{}={:?}", it.key(), it.value())).collect();
            let name = format!("{}{suffix}{{{}}}", key.name(), labels.join(","));
            self.0.lock().unwrap().entry(name).or_insert((is_gauge, Arc::default())).1.clone()
        }

        fn text(&self) -> String {
            let line = |(name, (is_gauge, value)): (&String, &(bool, Arc<AtomicU64>))| {
                let value = value.load(Ordering::Relaxed);
                format!("{name} {}\n", if *is_gauge { f64::from_bits(value) } else { value as f64 })
            };
            self.0.lock().unwrap().iter().map(line).collect()
        }
    }

    impl metrics::Recorder for Recorder {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            Counter::from_arc(self.series(key, "", false))
        }

        fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
            Gauge::from_arc(self.series(key, "", true))
        }

        fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::from_arc(Arc::new(Observations(self.series(key, "_count", false))))
        }
    }

    // Catches: counters that restart from zero with the scope, a sample that counts twice, and a stopped node that
    // still reads as ready
    #[tokio::test(start_paused = true)]
    async fn view_changes_and_restarts_are_followed() {
        let (recorder, network) = (Recorder::default(), Network::new());
        let _guard = metrics::set_default_local_recorder(&recorder);
        let [a] = cluster(&network, ["a"]).await;
        network.delay("*", "*", Duration::from_millis(10)..Duration::from_millis(11));
        for _ in 0..2 {
            let b = start(&network, "b").await;
            settle(&[a.clone(), b.clone()]).await;
            b.broadcast("room", "x").await.unwrap();
            b.shutdown().await;
            settle(std::slice::from_ref(&a)).await;
        }
        advance_time(3 * SAMPLE).await;
        a.export_metrics();
        let (text, direct) = (recorder.text(), a.prometheus_text());
        for line in
            direct.lines().filter(|line| !["# ", "_bucket{", "_sum{"].iter().any(|it| line.contains(it)))
        {
            assert!(text.lines().any(|recorded| recorded == line), "no {line} in\n{text}");
        }
        assert_eq!(sum(&text, "muster_view_changes_total", &[r#"node="a""#]), 4);
        assert_eq!(sum(&text, "muster_broadcasts_started_total", &[r#"node="b""#]), 2);
        assert_eq!(sum(&text, "muster_status", &[r#"status="ready""#, r#"node="a""#]), 1);
        assert_eq!(sum(&text, "muster_status", &[r#"node="b""#]), 0);
        assert_eq!(sum(&text, "muster_nodes", &[r#"node="b""#]), 0);
    }

    // Catches: an alert on unavailable partitions that outlives the cache
    #[cfg(feature = "cache")]
    #[tokio::test(start_paused = true)]
    async fn the_gauges_of_a_closed_cache_fall_to_zero() {
        let recorder = Recorder::default();
        let _guard = metrics::set_default_local_recorder(&recorder);
        let [a] = cluster(&Network::new(), ["a"]).await;
        let config =
            |name| muster_router::cache::CacheConfig::new(name).partitions(4).expected_nodes(Some(3));
        let (first, _second) =
            (a.cache(config("first")).await.unwrap(), a.cache(config("second")).await.unwrap());
        let unavailable = || {
            ["first", "second"]
                .map(|name| sum(&recorder.text(), "muster_cache_partitions", &[name, "unavailable"]))
        };
        advance_time(SAMPLE).await;
        assert_eq!(unavailable(), [4, 4]);
        first.close();
        advance_time(SAMPLE).await;
        assert_eq!(unavailable(), [0, 4]);
        a.shutdown().await;
        assert_eq!(unavailable(), [0, 0]);
    }

    #[test]
    fn the_guide_names_the_version() {
        let manifest = include_str!("../../Cargo.toml");
        let version = manifest.split_once("\nmetrics = { version = \"").unwrap().1.split('"').next().unwrap();
        assert!(include_str!("../../src/guide/operations.md").contains(&format!("version {version}**")));
    }
}
