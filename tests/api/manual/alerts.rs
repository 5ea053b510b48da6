//! A rule with a misspelt metric or label is valid, but never fires. So this compares the rules with a node's metrics.

use muster_router::actors::{Actor, Context};
use muster_router::cache::CacheConfig;
use muster_router::transport::memory::Network;
use muster_router::websocket::{SocketOptions, Sockets};

use crate::support::{cluster, eventually};

const GUIDE: &str = include_str!("../../../src/guide/alerts.md");

struct Room;

impl Actor for Room {
    type Message = ();
    type Reply = ();
    type Error = ();
    type State = ();
}

/// Returns the metrics of a node that has a peer, a cache, a kind of actor and WebSockets.
async fn exported_metrics() -> String {
    let [node, _peer] = cluster(&Network::new(), ["a", "b"]).await;
    let _cache = node.cache(CacheConfig::new("users")).await.unwrap();
    let _serving = node.serve_actors("rooms", |_: Context<Room>, _| async { Ok(()) }).unwrap();
    let _sockets = Sockets::new(&node, SocketOptions::default()).unwrap();
    eventually("the link is sampled", || node.prometheus_text().contains("peer=")).await;
    node.prometheus_text()
}

/// Splits `text` after the name with which it begins.
fn split_name(text: &str) -> (&str, &str) {
    let is_in_name = |character: char| character.is_ascii_lowercase() || character == '_';
    text.split_at(text.find(|character| !is_in_name(character)).unwrap())
}

/// Returns the beginnings of the labels that a rule needs of every series, such as `scope=`.
fn labels_in(rule: &str) -> Vec<String> {
    let mut labels = Vec::new();
    for rest in rule.split("$labels.").skip(1) {
        labels.push(format!("{}=", split_name(rest).0));
    }
    for rest in rule.split(" by (").skip(1) {
        let (names, _) = rest.split_once(')').unwrap();
        labels.extend(names.split(", ").map(|name| format!("{name}=")));
    }
    labels
}

#[tokio::test(start_paused = true)]
async fn every_rule_uses_exported_metrics_and_labels() {
    let exported = exported_metrics().await;
    let rules: Vec<&str> = GUIDE.split("```").nth(1).unwrap().split("- alert: ").skip(1).collect();
    assert!(!rules.is_empty());
    for rule in rules {
        assert!(rule.contains("muster_"), "this rule has no metric:\n{rule}");
        for (start, _) in rule.match_indices("muster_") {
            let (metric, rest) = split_name(&rule[start..]);
            let mut labels = labels_in(rule);
            if let Some(selector) = rest.strip_prefix('{') {
                let (matchers, _) = selector.split_once('}').unwrap();
                labels.extend(matchers.split(", ").map(str::to_owned));
            }
            let mut series = exported.lines().filter(|line| line.starts_with(&format!("{metric}{{")));
            let exists = series.any(|line| labels.iter().all(|label| line.contains(label)));
            assert!(exists, "no series of {metric} has the labels {labels:?}");
        }
    }
}
