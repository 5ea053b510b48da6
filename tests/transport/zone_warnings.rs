//! The warnings about zone labels that do not protect the cluster.

use std::time::Duration;

use muster_router::Muster;
use muster_router::transport::memory::{Fault, Network};
use tokio::time::sleep;

use crate::logs::logs;
use crate::support::WATCHDOG;

const UNLABELLED: &str = "some nodes have a zone and others have none";
const LOOKALIKE: &str = "differ only in case or in invisible characters";
const UNEXPANDED: &str = "looks like an unexpanded variable";
const DOMINANT: &str = "half of the nodes or more";

/// Nodes named `n0`, `n1` and so on, on links with latency.
struct Cluster {
    network: Network,
    nodes: Vec<Muster>,
    started: usize,
    /// The number of lines that earlier clusters of this test have logged.
    earlier_lines: usize,
}

impl Cluster {
    async fn start(labels: &[&str]) -> Self {
        let network = Network::new();
        network.rule("*", "*", Fault::Delay(Duration::from_millis(1)..Duration::from_millis(5)));
        let earlier_lines = logs().lines(&[]).len();
        let mut cluster = Self { network, nodes: Vec::new(), started: 0, earlier_lines };
        for label in labels {
            cluster.add(label).await;
        }
        cluster
    }

    /// Starts a node, which has no zone if `label` is empty.
    async fn add(&mut self, label: &str) {
        let mut builder = Muster::builder("rooms").transport(self.network.node(format!("n{}", self.started)));
        if !label.is_empty() {
            builder = builder.zone(label);
        }
        self.nodes.push(builder.start().await.unwrap());
        self.started += 1;
    }

    async fn stop_oldest(&mut self) {
        self.nodes.remove(0).graceful_shutdown(WATCHDOG).await.unwrap();
    }

    /// Asserts that the cluster has logged `count` warnings, each of which has all of the `parts`.
    #[track_caller]
    fn assert_warnings(&self, count: usize, parts: &[&str]) {
        let lines = logs().lines(&[]).split_off(self.earlier_lines);
        assert_eq!(lines.len(), count, "{parts:?} in {lines:#?}");
        for line in lines {
            assert!(parts.iter().all(|part| line.contains(part)), "{parts:?} in {line}");
        }
    }
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_without_a_label_are_named_after_a_minute_without_a_change() {
    let mut cluster = Cluster::start(&["a", "b", ""]).await;
    wait(50).await;
    cluster.add("").await;
    wait(58).await;
    cluster.assert_warnings(0, &[]);
    wait(7).await;
    cluster.assert_warnings(4, &[UNLABELLED, r#"["n2", "n3"]"#]);
    wait(70).await;
    cluster.assert_warnings(4, &[]);
}

#[tokio::test(start_paused = true)]
async fn labels_that_look_alike_are_named() {
    for (twin, logged) in [
        ("EU west", "EU west"),
        ("eu\u{a0}west", r"eu\u{a0}west"),
        ("eu we\u{ad}st", r"eu we\u{ad}st"),
        ("eu west \u{200d}", r"eu west \u{200d}"),
        ("\u{202e}eu west", r"\u{202e}eu west"),
        ("eu west\u{fe0f}", r"eu west\u{fe0f}"),
        ("eu west\u{3164}", r"eu west\u{3164}"),
        ("eu west\u{e0041}", r"eu west\u{e0041}"),
    ] {
        let cluster = Cluster::start(&["eu west", twin, "us"]).await;
        let parts = [LOOKALIKE, r#""eu west" on ["n0"]"#, &format!(r#""{logged}" on ["n1"]"#)];
        wait(5).await;
        cluster.assert_warnings(3, &parts);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unexpanded_label_is_named() {
    for label in
        ["${ZONE}", "$(NODE_NAME)", "eu-$ZONE", "{{ .Values.zone }}", "%ZONE%", "<no value>", "`hostname`"]
    {
        let cluster = Cluster::start(&[label; 3]).await;
        wait(5).await;
        cluster.assert_warnings(3, &[UNEXPANDED, &format!(r#""{label}" on ["n0", "n1", "n2"]"#)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_label_cannot_forge_a_field_or_a_line() {
    let cluster = Cluster::start(&["${A}\" node=x\u{2028}WARN"]).await;
    wait(130).await;
    cluster.assert_warnings(1, &[r#""${A}\" node=x\u{2028}WARN" on ["n0"]"#]);
}

#[tokio::test(start_paused = true)]
async fn a_zone_with_half_of_the_nodes_is_named_after_a_minute() {
    for (labels, named) in [
        (&["a", "b", "c", "a"][..], r#""a" on ["n0", "n3"]"#),
        (&["a", "b", "b"], r#""b" on ["n1", "n2"]"#),
        (&["a", "b"], r#""a" on ["n0"], "b" on ["n1"]"#),
    ] {
        let cluster = Cluster::start(labels).await;
        wait(58).await;
        cluster.assert_warnings(0, &[]);
        wait(7).await;
        cluster.assert_warnings(labels.len(), &[DOMINANT, named]);
    }
}

#[tokio::test(start_paused = true)]
async fn sound_labels_cause_no_warning() {
    for labels in [
        &["", "", ""][..],
        &["host"],
        &["host", "host", "host"],
        &["a", "a", "b", "b", "c"],
        &["東京", "zürich", "zurich"],
        &["fe80::1%eth0", "HOST$", "rack (2)"],
    ] {
        let cluster = Cluster::start(labels).await;
        wait(70).await;
        cluster.assert_warnings(0, &[]);
    }
}

// Catches: a warning about the old nodes, or about the fourth node, during a long drain
#[tokio::test(start_paused = true)]
async fn a_slow_rollout_that_adds_labels_causes_no_warning() {
    let mut cluster = Cluster::start(&["", "", ""]).await;
    for (label, drain_seconds) in [("a", 65), ("b", 0), ("c", 0), ("a", 65)] {
        cluster.add(label).await;
        wait(25).await;
        cluster.nodes[0].drain(WATCHDOG).await.unwrap();
        wait(drain_seconds).await;
        cluster.stop_oldest().await;
    }
    cluster.assert_warnings(0, &[]);
}

#[tokio::test(start_paused = true)]
async fn a_warning_is_repeated_only_if_its_cause_has_ended_and_returned() {
    let mut cluster = Cluster::start(&["a", "a", "b", "c"]).await;
    let warnings = || logs().lines(&[DOMINANT, "node=n3"]).len();
    wait(70).await;
    cluster.stop_oldest().await;
    wait(10).await;
    cluster.add("a").await;
    wait(70).await;
    assert_eq!(warnings(), 1);
    cluster.stop_oldest().await;
    wait(70).await;
    cluster.add("a").await;
    wait(70).await;
    assert_eq!(warnings(), 2);
}
