//! The warnings and metrics by which an operator finds a slow node. Here that is always the node `n0`.

#[cfg(feature = "tcp")]
mod throttled;

use std::time::Duration;

use muster_router::cache::CacheConfig;
use muster_router::transport::Transport;
use muster_router::transport::memory::{Fault, Network};
use muster_router::{Muster, record};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::logs::logs;
use crate::support::{WATCHDOG, settle};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const ROUND_TRIP: &str = "muster_peer_round_trip_seconds";

/// Starts nodes that each put ten values of 16 KiB a second, until the returned tasks are dropped.
async fn start_writers(transports: impl IntoIterator<Item = impl Transport>) -> (Vec<Muster>, JoinSet<()>) {
    logs();
    let mut nodes = Vec::new();
    for transport in transports {
        nodes.push(Muster::builder("rooms").transport(transport).start().await.unwrap());
    }
    settle(&nodes).await;
    let mut writers = JoinSet::new();
    for node in &nodes {
        let cache = node.cache(CacheConfig::new("users").partitions(32)).await.unwrap();
        writers.spawn(async move {
            cache.until_ready(WATCHDOG).await.unwrap();
            for key in (0..100).cycle() {
                let cache = cache.clone();
                tokio::spawn(async move { cache.put(record![key, "x".repeat(16 << 10)]).await });
                sleep(100 * MILLISECOND).await;
            }
        });
    }
    sleep(3 * SECOND).await;
    (nodes, writers)
}

fn gauge(node: &Muster, name: &str, peer: &str) -> Option<f64> {
    let text = node.prometheus_text();
    let line =
        text.lines().find(|line| line.starts_with(name) && line.contains(&format!("peer={peer:?}")))?;
    line.rsplit(' ').next()?.parse().ok()
}

fn assert_none_is_named() {
    assert_eq!(logs().lines(&[" slow;"]), [""; 0]);
}

/// Requires one warning from each node, and that each points to `n0`.
fn assert_only_n0_is_named(nodes: &[Muster]) {
    let all = logs().lines(&[" slow;"]);
    for node in &nodes[1..] {
        let from = format!("node={} peer=n0", node.node());
        assert_eq!(logs().lines(&["link to a peer is slow", &from]).len(), 1, "{all:#?}");
    }
    assert_eq!(logs().lines(&["most links of this node", "node=n0"]).len(), 1, "{all:#?}");
    assert_eq!(all.len(), nodes.len(), "{all:#?}");
}

#[tokio::test(start_paused = true)]
async fn a_distant_node_is_named_only_once_it_lags_and_is_forgotten_when_it_leaves() {
    let network = Network::new();
    network.rule("n0", "*", Fault::Delay(400 * MILLISECOND..401 * MILLISECOND));
    let (nodes, _writers) = start_writers(["n0", "n1", "n2"].map(|name| network.node(name))).await;
    sleep(30 * SECOND).await;
    assert_none_is_named();
    assert!((0.4..0.41).contains(&gauge(&nodes[1], ROUND_TRIP, "n0").unwrap()));
    assert!(gauge(&nodes[1], ROUND_TRIP, "n2").unwrap() < 0.01);

    network.rule("*", "n0", Fault::Delay(200 * MILLISECOND..800 * MILLISECOND));
    sleep(30 * SECOND).await;
    assert_only_n0_is_named(&nodes);

    network.crash("n0");
    settle(&nodes[1..]).await;
    assert!(!nodes[1].prometheus_text().contains("n0"));
}

#[cfg(feature = "nats")]
#[tokio::test]
async fn a_node_with_1_mbit_to_its_nats_server_is_named() {
    use muster_router::transport::nats::NatsTransport;

    use crate::support::nats::{Line, NatsServer, Proxy, is_installed};

    if !crate::support::timing_checks() || !is_installed("a slow node") {
        return;
    }
    let server = NatsServer::start();
    let line = Line { bits_per_second: Some(1_000_000), ..Line::default() };
    let proxy = Proxy::balancing(vec![server.address()], [line; 2]).await;
    let transport = |index| {
        let url = if index == 0 { proxy.url() } else { server.url() };
        NatsTransport::builder(format!("n{index}")).servers(url).build().unwrap()
    };
    let (nodes, _writers) = start_writers((0..6).map(transport)).await;
    sleep(30 * SECOND).await;
    assert_only_n0_is_named(&nodes);
}
