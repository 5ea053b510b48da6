//! Placement by zone, and the loss of a zone. A node's zone is the first letter of its name, unless a test changes it.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_router::cache::{Cache, CacheConfig, WriteMode};
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::{Fault, Network};
use muster_router::{Config, Muster, record};
use tokio::time::sleep;

use crate::cluster::{config, count_readable, fill, key_with_primary, open, partitions};
use crate::support::{WATCHDOG, eventually, metric, settle};

const NAMES: [&str; 9] = ["a1", "b1", "c1", "a2", "b2", "c2", "a3", "b3", "c3"];
const KEYS: usize = 100;
const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
enum Loss {
    Crash,
    CutOff,
}

struct Fleet {
    network: Network,
    config: CacheConfig,
    nodes: Vec<Muster>,
    caches: Vec<Cache>,
}

impl Fleet {
    async fn start(config: CacheConfig, names: &[&'static str], zone: fn(&str) -> Option<&str>) -> Self {
        let network = Network::builder().link(LinkConfig::default()).build();
        network.rule("*", "*", Fault::Delay(MILLISECOND..2 * MILLISECOND));
        let mut fleet = Self { network, config, nodes: Vec::new(), caches: Vec::new() };
        for name in names {
            fleet.add(name, zone(name)).await;
        }
        fleet.until_safe().await;
        fill(&fleet.caches[0], KEYS, "v").await;
        fleet
    }

    async fn add(&mut self, name: &str, zone: Option<&str>) {
        let mut builder = Muster::builder("rooms").transport(self.network.node(name));
        if let Some(zone) = zone {
            builder = builder.zone(zone);
        }
        let node = builder.start().await.unwrap();
        self.caches.push(open(&node, &self.config).await);
        self.nodes.push(node);
    }

    /// Takes out the nodes whose names start with `prefix`.
    fn take(&mut self, prefix: &str) -> Vec<Muster> {
        self.caches.retain(|cache| !cache.peer().node.as_str().starts_with(prefix));
        self.nodes.extract_if(.., |node| node.node().as_str().starts_with(prefix)).collect()
    }

    async fn stop(&mut self, name: &str) {
        self.take(name)[0].graceful_shutdown(WATCHDOG).await.unwrap();
    }

    async fn restart(&mut self, name: &str, zone: Option<&str>) {
        self.stop(name).await;
        self.add(name, zone).await;
        self.until_safe().await;
    }

    /// Returns the zone's nodes, once the others have dropped them from their view.
    async fn lose(&mut self, zone: &str, loss: Loss) -> Vec<Muster> {
        let lost = self.take(zone);
        for name in lost.iter().map(|node| node.node().as_str()) {
            if loss == Loss::Crash {
                self.network.crash(name);
                continue;
            }
            for other in &self.nodes {
                self.network.cut(name, other.node().as_str());
            }
        }
        settle(&self.nodes).await;
        lost
    }

    async fn until_safe(&self) {
        settle(&self.nodes).await;
        eventually("safe to restart", || self.nodes.iter().all(|node| node.health().safe_to_restart.ok))
            .await;
    }

    async fn assert_intact(&self) {
        assert_eq!(count_readable(&self.caches[0], KEYS, "v").await, KEYS);
        for node in &self.nodes {
            assert_eq!(metric(node, "muster_cache_data_losses_total"), 0);
        }
    }

    /// Requires each node to see the ring's first owner, and the next node on the ring that is in another `zone`.
    fn assert_placed(&self, zone: fn(&str) -> Option<&str>) {
        let ring = self.nodes[0].ring();
        for status in self.caches.iter().flat_map(partitions) {
            let order = ring.owners(status.partition.ring_key(&self.config.name), usize::MAX);
            let first = zone(order[0].as_str());
            let second = order[1..].iter().find(|node| first.is_none() || zone(node.as_str()) != first);
            let expected = [order[0], second.unwrap_or(&order[1])];
            assert_eq!(Vec::from_iter(status.wanted.iter().map(|peer| &peer.node)), expected);
            assert_eq!(BTreeSet::from_iter(status.owners.iter().map(|peer| &peer.node)), expected.into());
        }
    }

    fn single_zone_partitions(&self) -> u64 {
        metric(&self.nodes[0], "muster_cache_single_zone_partitions")
    }
}

fn by_letter(name: &str) -> Option<&str> {
    Some(&name[..1])
}

fn unlabelled(_name: &str) -> Option<&str> {
    None
}

const LOSSES: [(usize, &str, Loss); 4] =
    [(6, "a", Loss::Crash), (6, "b", Loss::CutOff), (9, "c", Loss::Crash), (9, "a", Loss::CutOff)];

async fn survives(losses: &[(usize, &str, Loss)], config: CacheConfig) {
    for &(size, zone, loss) in losses {
        let mut fleet = Fleet::start(config.clone(), &NAMES[..size], by_letter).await;
        if config.write_mode == WriteMode::Async {
            sleep(SECOND).await;
        }
        let _lost = fleet.lose(zone, loss).await;
        fleet.assert_intact().await;
        fill(&fleet.caches[1], KEYS, "w").await;
        fleet.until_safe().await;
        fleet.assert_placed(by_letter);
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn sync_writes_survive_the_loss_of_a_zone() {
    survives(&LOSSES, config()).await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn replicated_async_writes_survive_the_loss_of_a_zone() {
    survives(&LOSSES[1..3], config().write_mode(WriteMode::Async)).await;
}

#[cfg(feature = "consensus")]
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn strong_writes_survive_the_loss_of_a_zone() {
    survives(&LOSSES, config().write_mode(WriteMode::Strong).expected_nodes(Some(5))).await;
}

// Catches: voters that stay where they were elected, and `safe_to_restart` passing before they have moved.
#[cfg(feature = "consensus")]
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn voters_move_to_zones_that_start_later() {
    for (replicas, first) in [(2, &["a1", "a2", "a3"][..]), (3, &["a1", "a2", "a3", "a4", "b2"])] {
        let config =
            config().replicas(replicas).write_mode(WriteMode::Strong).expected_nodes(Some(first.len()));
        let mut fleet = Fleet::start(config, first, by_letter).await;
        fleet.add("b1", Some("b")).await;
        fleet.add("c1", Some("c")).await;
        fleet.until_safe().await;
        fleet.lose("a", Loss::Crash).await;
        fleet.assert_intact().await;
    }
}

#[cfg(feature = "history")]
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn history_messages_survive_the_loss_of_a_zone() {
    use futures_util::future::join_all;
    use muster_router::history::Start;

    for (size, zone, loss) in LOSSES {
        let mut fleet = Fleet::start(config(), &NAMES[..size], by_letter).await;
        let opened = join_all(fleet.nodes.iter().map(|node| node.history("chat"))).await;
        fleet.until_safe().await;
        let history = opened[0].as_ref().unwrap();
        let positions = join_all((0..200).map(|group| history.publish(group.to_string(), "hello"))).await;
        let _lost = fleet.lose(zone, loss).await;
        let history = fleet.nodes[0].history("chat").await.unwrap();
        for (group, position) in positions.into_iter().enumerate() {
            let page = history.read(group.to_string(), Start::Last(9), 9).await.unwrap();
            assert_eq!(Vec::from_iter(page.messages.iter().map(|it| it.position())), [position.unwrap()]);
        }
    }
}

// Catches: a move that gives one zone two of a partition's three owners.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_zone_that_is_lost_while_nodes_join_stalls_no_partition() {
    for millis in (8..36).step_by(4) {
        let mut fleet = Fleet::start(config(), &NAMES[..3], by_letter).await;
        for name in ["b2", "c2"] {
            fleet.add(name, by_letter(name)).await;
        }
        sleep(millis * MILLISECOND).await;
        fleet.lose("c", Loss::Crash).await;
        fleet.assert_intact().await;
    }
}

// Catches: acknowledging a write that a majority has, if that majority is in one zone.
#[tokio::test(start_paused = true)]
async fn a_sync_write_waits_for_a_second_zone() {
    let fleet = Fleet::start(config().replicas(3), &["a1", "a2", "b1"], by_letter).await;
    let key = key_with_primary(&fleet.caches[0], "a1", 0);
    let records = || metric(&fleet.nodes[2], "muster_cache_records");
    fleet.network.delay("a1", "b1", 200 * MILLISECOND..201 * MILLISECOND);
    fleet.caches[0].put(record![key, "v"]).await.unwrap();
    assert_eq!(records(), KEYS as u64 + 1);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn labels_arrive_by_rollout() {
    let mut fleet = Fleet::start(config(), &NAMES[..5], unlabelled).await;
    fleet.assert_placed(unlabelled);
    for name in &NAMES[..5] {
        fleet.restart(name, by_letter(name)).await;
    }
    fleet.assert_placed(by_letter);
    assert_eq!(fleet.single_zone_partitions(), 0);
    fleet.assert_intact().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_restarts_in_another_zone_or_in_none() {
    let mut fleet = Fleet::start(config(), &["a1", "a2", "a3"], by_letter).await;
    fleet.assert_placed(unlabelled);
    assert_eq!(fleet.single_zone_partitions(), 32);
    for zone in [None, Some("b\"")] {
        fleet.restart("a3", zone).await;
        fleet.assert_placed(|name| (name != "a3").then_some("a"));
        assert_eq!(fleet.single_zone_partitions(), 0);
    }
    let text = fleet.nodes[0].prometheus_text();
    assert!(text.contains(r#"zone="a"} 2"#) && text.contains(r#"zone="b\""} 1"#), "{text}");
    fleet.assert_intact().await;
}

#[tokio::test(start_paused = true)]
async fn a_bad_label_is_refused() {
    let long = "x".repeat(256);
    let cases = [
        ("", "0 bytes long; expected 1 to 255"),
        (&long, "256 bytes long"),
        ("a\n", r#""a\n""#),
        (" a", r#"" a""#),
        ("a\u{200b}b", r#""a\u{200b}b""#),
    ];
    for (label, cause) in cases {
        let refused = Muster::builder("rooms").transport(Network::new().node("a")).zone(label).start().await;
        let error = refused.unwrap_err().to_string();
        assert!(error.contains(&format!("option zone is {cause}")), "{error}");
    }
    assert_eq!(Config::default().zone(&long[1..]).validate(), Ok(()));
}

#[test]
fn a_file_sets_the_zone() {
    for (value, zone) in
        [("' Zürich 1 '", Some("Zürich 1")), ("2", Some("2")), ("''", None), ("'none'", None)]
    {
        let config: Config = toml::from_str(&format!("zone = {value}")).unwrap();
        assert_eq!(config.zone.as_deref(), zone);
        assert_eq!(serde_json::from_value::<Config>(serde_json::json!(config)).unwrap(), config);
        assert_eq!(postcard::from_bytes(&postcard::to_stdvec(&config).unwrap()), Ok(config));
    }
    let error = toml::from_str::<Config>("zone = ['a']").unwrap_err().to_string();
    assert!(error.contains("expected a label"), "{error}");
}
