//! A cluster under load meets a node that is too old or too new for it. `.ci/run upgrade` runs these tests against
//! real nodes of 0.1.5, which lacks one capability.

use std::process::Command;

use super::observer::{self, SEPARATOR};
use super::{AS_NODE, Cluster, NAMES, current, released, start_load, wait_until};
use crate::run_permit::RunPermit;

const NEWCOMER: &str = "d";
/// The common part of the older release's errors. It cannot know a better text.
const MISMATCH: &str = "protocol version";
/// A node warns of this if the system takes its core away during a delivery, which no test can control.
const PREEMPTED: &str = "slow subscriber is delaying deliveries";

/// Runs as the current node when a test below starts this binary again.
#[test]
#[ignore = "the entry point of a child process"]
fn current_node() {
    if std::env::var_os(AS_NODE).is_none() {
        return;
    }
    observer::run(|node, command| match command {
        ["serving"] => node.muster.health().serving.to_string(),
        ["started"] => node.muster.health().started.to_string(),
        _ => panic!("unknown command {command:?}"),
    });
}

fn new_node() -> Command {
    current("upgrade::refusals::current_node")
}

/// Starts three nodes, and then a newcomer while they are under load. Checks after `meet` that they have lost nothing.
fn check_meeting(mut member: Command, mut newcomer: Command, meet: impl FnOnce(&mut Cluster)) {
    let _permit = RunPermit::exclusive();
    let mut cluster = Cluster::default();
    for name in NAMES {
        cluster.start(name, &mut member, "member");
    }
    start_load(&mut cluster, &mut [], &NAMES);
    let before = cluster.poll();
    cluster.finish_phase(&before);

    cluster.start(NEWCOMER, &mut newcomer, "newcomer");
    meet(&mut cluster);
    // The newcomer keeps running and dialling, but takes no part in the load.
    let mut newcomer = cluster.nodes.remove(NEWCOMER).unwrap();
    cluster.tell_all("ready");
    let met = cluster.poll();
    cluster.finish_phase(&met);

    cluster.tell_all("rest");
    for name in NAMES {
        cluster.audit(name);
    }
    assert_eq!(newcomer.ask("ignored"), "0", "the newcomer did not understand a frame");
    let (keys, found) = cluster.read_keys();
    assert!(cluster.due > 0 && keys > 0);
    assert_eq!((cluster.missed, cluster.duplicated, found), (0, 0, keys), "missed, duplicated, keys found");
}

fn outdated(name: &str) -> String {
    format!("node {name} is older than 0.2.0; upgrade the cluster to 0.2.0 first")
}

/// Waits until `name` has logged `text`, and returns its log without [`PREEMPTED`].
fn log_with(cluster: &mut Cluster, name: &str, text: &str) -> Vec<String> {
    let mut log = String::new();
    wait_until(&format!("{name} logs {text:?}"), || {
        log = cluster.node(name).ask("log");
        log.contains(text)
    });
    println!("{name}: {log}");
    log.split(SEPARATOR).filter(|line| !line.contains(PREEMPTED)).map(str::to_owned).collect()
}

fn count(log: &[String], text: &str) -> usize {
    log.iter().filter(|line| line.contains(text)).count()
}

#[test]
#[ignore = "needs a node of an old release; run by `.ci/run upgrade`"]
fn a_new_node_stays_out_of_an_old_cluster() {
    check_meeting(released(), new_node(), |cluster| {
        for name in NAMES {
            // The old node logs a refusal once for its own dials, and once for the newcomer's.
            assert!(count(&log_with(cluster, name, MISMATCH), MISMATCH) <= 2);
        }
        let log = log_with(cluster, NEWCOMER, "older than 0.2.0");
        assert_eq!(NAMES.map(|name| count(&log, &outdated(name))), [1; 3]);
        assert_eq!(log.len(), NAMES.len(), "the newcomer has logged something else");

        let newcomer = cluster.node(NEWCOMER);
        for command in ["serving", "started", "try-ready"] {
            let answer = newcomer.ask(command);
            assert!(answer.contains("nodes a, b, c are older than 0.2.0"), "{command}: {answer}");
        }
        for command in ["try-get a-member/0", "try-put key"] {
            let answer = newcomer.ask(command);
            assert!(answer.contains("needs a newer release on a, b, c"), "{command}: {answer}");
        }
    });
}

#[test]
#[ignore = "needs a node of an old release; run by `.ci/run upgrade`"]
fn an_old_node_stays_out_of_a_new_cluster() {
    check_meeting(new_node(), released(), |cluster| {
        log_with(cluster, NEWCOMER, MISMATCH);
        for name in NAMES {
            assert_eq!(
                log_with(cluster, name, &outdated(NEWCOMER)).len(),
                1,
                "{name} has logged something else"
            );
            assert_eq!(cluster.node(name).ask("serving"), "ok");
            let started = cluster.node(name).ask("started");
            assert!(started.contains(&outdated(NEWCOMER)), "{started}");
        }
        // Whatever the old node answers, none of its writes may reach the cluster.
        println!("a put on the old node: {}", cluster.node(NEWCOMER).ask("try-put stray"));
        assert_eq!(cluster.node("a").ask("try-get stray"), "ok: None");
    });
}
