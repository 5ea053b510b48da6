//! Clusters of processes over loopback TCP: kills, freezes, restarts, drains, mass starts and a peer that
//! never reads.
//!
//! Each scenario checks its deliveries against the oracle, and prints the totals with the times to detect the
//! fault and to recover from it.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a panic in a helper fails the test"
)]

use crate::agent::cluster::{Cluster, Times, check_time, millis_since};
use crate::agent::protocol::{EventKind, now};

/// The bound on the slowest delivery, in microseconds. A killed process is detected at once, because its
/// connections close; a frozen one becomes suspect after 500 ms.
const DELIVERY_BOUND_MICROS: u64 = 600_000;

fn names(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("n{number:02}")).collect()
}

/// Kills the router of a busy group. Broadcasts from before, during and after the fault must reach all
/// surviving members.
fn kill_the_router(mut cluster: Cluster) {
    let (all, survivors) = (["a", "b", "c", "d"], ["a", "b", "d"]);
    let group = cluster.routed_by("a", "c", "busy");
    for node in all {
        cluster.join(node, &group);
    }
    cluster.load(&all, &group, 100, 64);
    cluster.run_for(1500);
    let fault = cluster.kill("c");
    let seen = cluster.until_event(&survivors, "c", EventKind::Suspect, fault);
    let converged = cluster.until_converged(&survivors);
    cluster.run_for(1000);
    cluster.stop_load(&survivors);
    let times =
        Times { detection: Some(millis_since(fault, seen)), recovery: Some(millis_since(fault, converged)) };
    let (audit, lag) = cluster.finish(times);
    assert!(audit.flooded > 0, "no broadcast was flooded after the router was killed");
    check_time("slowest delivery", audit.slowest, DELIVERY_BOUND_MICROS, lag);
}

#[test]
fn hazard_13_kill_9_of_the_router_of_a_busy_group() {
    kill_the_router(Cluster::converged("kill -9 of the router", ["a", "b", "c", "d"]));
}

#[cfg(feature = "gossip")]
#[test]
fn hazard_13_kill_9_of_the_router_with_gossip() {
    kill_the_router(Cluster::gossiping("kill -9 of the router, gossip", ["a", "b", "c", "d"]));
}

/// A freeze shorter than the link timeouts: the router stays in the view and misses nothing.
#[test]
fn hazard_27_a_router_under_sigstop_for_a_moment_loses_nothing() {
    let (all, survivors) = (["a", "b", "c"], ["a", "b"]);
    let mut cluster = Cluster::new("SIGSTOP of the router for 1.5 s");
    cluster.keep_links(&all);
    cluster.start_all(&all);
    cluster.until_converged(&all);
    let group = cluster.routed_by("a", "c", "busy");
    for node in all {
        cluster.join(node, &group);
    }
    cluster.load(&all, &group, 100, 64);
    cluster.run_for(1000);
    let fault = now();
    cluster.agent("c").freeze();
    let seen = cluster.until_event(&survivors, "c", EventKind::Suspect, fault);
    cluster.run_for(1500_u64.saturating_sub(millis_since(fault, now())));
    cluster.agent("c").thaw();
    let thawed = now();
    cluster.ledger.frozen("c", fault, thawed);
    let back = cluster.until_event(&survivors, "c", EventKind::Resumed, fault);
    cluster.run_for(1000);
    cluster.stop_load(&all);
    assert!(survivors.iter().all(|name| {
        cluster.agents[*name]
            .with_output(|log| log.events.iter().all(|(_, what, _)| *what != EventKind::Down))
    }));
    let times =
        Times { detection: Some(millis_since(fault, seen)), recovery: Some(millis_since(thawed, back)) };
    let (audit, lag) = cluster.finish(times);
    check_time("slowest delivery", audit.slowest, DELIVERY_BOUND_MICROS, lag);
}

/// A freeze longer than the link timeouts: the others remove the router, and it rejoins when it resumes.
#[test]
fn hazard_27_a_router_under_sigstop_for_long_comes_back() {
    let (all, survivors) = (["a", "b", "c"], ["a", "b"]);
    let mut cluster = Cluster::converged("SIGSTOP of the router for 5 s", all);
    let group = cluster.routed_by("a", "c", "busy");
    for node in all {
        cluster.join(node, &group);
    }
    cluster.load(&survivors, &group, 100, 64);
    cluster.run_for(1000);
    let fault = now();
    cluster.agent("c").freeze();
    let seen = cluster.until_event(&survivors, "c", EventKind::Suspect, fault);
    cluster.until_event(&survivors, "c", EventKind::Down, fault);
    let converged = cluster.until_converged(&survivors);
    cluster.run_for(5000_u64.saturating_sub(millis_since(fault, now())));
    cluster.agent("c").thaw();
    let thawed = now();
    let back = cluster.until_converged(&all);
    println!("    rejoined the view {} ms after SIGCONT", millis_since(thawed, back));
    // Deliveries to and from `c` are not required until the views have merged again.
    cluster.ledger.disconnected("c", fault, back);
    cluster.ledger.frozen("c", fault, back);
    cluster.load(&["c"], &group, 100, 64);
    cluster.run_for(1000);
    cluster.stop_load(&all);
    let times =
        Times { detection: Some(millis_since(fault, seen)), recovery: Some(millis_since(fault, converged)) };
    let (audit, lag) = cluster.finish(times);
    check_time("slowest delivery", audit.slowest, DELIVERY_BOUND_MICROS, lag);
}

/// Kills a node and restarts it immediately, as a process supervisor would.
fn restart(scenario: &'static str, clock_set_back: bool) {
    let (all, survivors) = (["a", "b", "c"], ["a", "b"]);
    let mut cluster = Cluster::converged(scenario, all);
    let group = cluster.routed_by("a", "c", "busy");
    for node in all {
        cluster.join(node, &group);
    }
    cluster.load(&survivors, &group, 100, 64);
    cluster.run_for(700);
    let fault = cluster.kill("c");
    if clock_set_back {
        let before = cluster.incarnation("c");
        cluster.setup("c").incarnation = Some(before / 2);
    }
    cluster.launch(&["c"]);
    let started = millis_since(fault, now());
    let converged = cluster.until_converged(&all);
    cluster.join("c", &group);
    cluster.load(&["c"], &group, 100, 64);
    cluster.run_for(1000);
    cluster.stop_load(&all);
    let (_, lag) = cluster.finish(Times { detection: None, recovery: Some(millis_since(fault, converged)) });
    check_time("restart", started * 1000, 1_000_000, lag);
}

#[test]
fn hazard_10_restarted_under_the_same_name_within_a_second() {
    restart("restart under the same name", false);
}

#[test]
fn hazard_10_restarted_with_the_clock_set_back() {
    restart("restart, the clock set back", true);
}

#[test]
fn hazard_16_rolling_restart_with_drain_misses_nothing() {
    let all = ["a", "b", "c", "d"];
    let mut cluster = Cluster::converged("rolling restart with drain", all);
    for group in ["one", "two", "three"] {
        cluster.join_on(&all, group);
        cluster.load(&all, group, 20, 64);
    }
    let mut slowest = 0;
    for name in all {
        cluster.run_for(300);
        // Stop the node's load first. Its members stay until the shutdown.
        cluster.stop_load(&[name]);
        let stopped = cluster.stop(name);
        cluster.launch(&[name]);
        for group in ["one", "two", "three"] {
            cluster.join(name, group);
        }
        let converged = cluster.until_converged(&all);
        slowest = slowest.max(millis_since(stopped, converged));
        for group in ["one", "two", "three"] {
            cluster.load(&[name], group, 20, 64);
        }
    }
    cluster.run_for(300);
    cluster.stop_load(&all);
    cluster.finish(Times { detection: None, recovery: Some(slowest) });
}

// Catches: voters that stand still while the crashed node is absent, until it is the only one.
#[test]
fn a_crash_and_then_a_rollout_under_new_names_keep_the_majority() {
    let mut running = vec!["a", "b", "c"];
    let mut cluster = Cluster::new("a crash, and then a rollout under new names");
    for name in ["a", "b", "c", "d", "e", "f", "g"] {
        cluster.address(name);
        cluster.keep_links(&[name]);
    }
    cluster.start_all(&running);
    cluster.until_converged(&running);
    cluster.join_on(&running, "room");
    let mut fault = 0;
    for (old, new) in [("a", "d"), ("b", "e"), ("c", "f"), ("d", "g")] {
        running.retain(|name| *name != old);
        cluster.load(&running, "room", 20, 64);
        if old == "a" {
            fault = cluster.kill(old);
        } else {
            cluster.stop(old);
        }
        cluster.setup(new).seeds = running.iter().map(|name| cluster.address(name)).collect();
        cluster.launch(&[new]);
        cluster.run_for(300);
        cluster.stop_load(&running);
        running.push(new);
        cluster.until_converged(&running);
        cluster.join(new, "room");
        for name in &running {
            let events = cluster.agent(name).with_output(|log| log.events.clone());
            let has_lost = events.iter().any(|(_, what, _)| *what == EventKind::MajorityLost);
            assert!(!has_lost, "{name} lost the majority while {old} was replaced");
        }
    }
    cluster.finish(Times { detection: None, recovery: Some(millis_since(fault, now())) });
}

#[test]
fn hazard_16_all_nodes_killed_and_started_at_once() {
    let all = ["a", "b", "c", "d"];
    let mut cluster = Cluster::converged("all killed and started at once", all);
    cluster.join_on(&all, "one");
    cluster.load(&all, "one", 50, 64);
    cluster.run_for(500);
    let fault = now();
    for name in all {
        cluster.kill(name);
    }
    cluster.launch(&all);
    cluster.join_on(&all, "one");
    let converged = cluster.until_converged(&all);
    cluster.load(&all, "one", 50, 64);
    cluster.run_for(500);
    cluster.stop_load(&all);
    cluster.finish(Times { detection: None, recovery: Some(millis_since(fault, converged)) });
}

/// Starts 20 nodes. Each has all nodes as seeds or, with gossip, only the first.
fn twenty_at_once(mut cluster: Cluster) {
    let names = names(20);
    let all: Vec<_> = names.iter().map(String::as_str).collect();
    let began = now();
    if cluster.gossip {
        let seed = cluster.address(all[0]);
        for name in &all {
            cluster.setup(name).seeds = vec![seed.clone()];
        }
        cluster.launch(&all);
    } else {
        cluster.start_all(&all);
    }
    cluster.join_on(&all, "lobby");
    let converged = cluster.until_converged(&all);
    cluster.load(&all, "lobby", 5, 64);
    cluster.run_for(1000);
    cluster.stop_load(&all);
    cluster.finish(Times { detection: None, recovery: Some(millis_since(began, converged)) });
}

#[test]
fn hazard_16_twenty_nodes_up_at_once() {
    twenty_at_once(Cluster::new("20 nodes up at once"));
}

#[cfg(feature = "gossip")]
#[test]
fn hazard_16_twenty_nodes_up_at_once_with_gossip_and_one_seed() {
    let mut cluster = Cluster::new("20 nodes up at once, gossip, one seed");
    cluster.gossip = true;
    twenty_at_once(cluster);
}

/// A node starts in a busy cluster and joins immediately. Every broadcast that begins after the join returns
/// must reach it.
#[test]
fn hazard_25_joins_in_the_first_moments_of_a_process_are_known() {
    let busy = ["a", "b", "c"];
    let mut cluster = Cluster::converged("joins during startup", busy);
    for group in ["one", "two"] {
        cluster.load(&busy, group, 100, 64);
    }
    let began = now();
    cluster.address("d");
    let seeds = busy.map(|name| cluster.address(name)).to_vec();
    cluster.setup("d").seeds = seeds;
    cluster.launch(&["d"]);
    for group in ["one", "two"] {
        cluster.join("d", group);
    }
    let joined = now();
    let converged = cluster.until_converged(&["a", "b", "c", "d"]);
    println!("    joined {} ms after its start", millis_since(began, joined));
    cluster.run_for(500);
    cluster.stop_load(&busy);
    cluster.finish(Times { detection: None, recovery: Some(millis_since(began, converged)) });
}

/// A peer that keeps its sockets open but never reads is declared down. It costs the senders bounded memory
/// and does not block deliveries between them.
#[test]
fn hazard_20_a_process_that_never_reads() {
    const QUEUE: usize = 4 << 20;
    let (all, survivors) = (["a", "b", "c"], ["a", "b"]);
    let mut cluster = Cluster::new("a peer that never reads");
    for name in all {
        let link = &mut cluster.setup(name).link;
        // Keep the ping timeout out of the way, so that the stalled socket is what takes the link down.
        link.ping_timeout = Some(30_000);
        link.stall_timeout = Some(4000);
        link.queue_bytes = Some(QUEUE);
    }
    cluster.start_all(&all);
    cluster.until_converged(&all);
    cluster.join_on(&all, "big");
    cluster.load(&survivors, "big", 40, 64 * 1024);
    cluster.run_for(1000);
    let before = survivors.map(|name| cluster.memory(name).0);
    let fault = now();
    cluster.agent("c").freeze();
    let seen = cluster.until_event(&survivors, "c", EventKind::Suspect, fault);
    let down = cluster.until_event(&survivors, "c", EventKind::Down, fault);
    println!("    declared down after {} ms", millis_since(fault, down));
    let converged = cluster.until_converged(&survivors);
    cluster.run_for(500);
    let peak = survivors.map(|name| cluster.memory(name).1);
    cluster.agent("c").thaw();
    let back = cluster.until_converged(&all);
    cluster.ledger.disconnected("c", fault, back);
    cluster.ledger.frozen("c", fault, back);
    cluster.stop_load(&survivors);
    let times =
        Times { detection: Some(millis_since(fault, seen)), recovery: Some(millis_since(fault, converged)) };
    let (audit, lag) = cluster.finish(times);
    for (before, peak) in before.iter().zip(&peak) {
        let grown = peak.saturating_sub(*before);
        println!("    memory of a sender: {before} KiB before, peak {peak} KiB");
        assert!(grown <= 8 * QUEUE as u64 / 1024, "{before} KiB grew to {peak} KiB");
    }
    check_time("slowest delivery", audit.slowest, DELIVERY_BOUND_MICROS, lag);
}

/// A node's peers are killed and restart without seeds. The survivor must reconnect to them.
#[test]
fn mem_10_a_process_that_lost_all_peers_finds_them_again() {
    let (all, others) = (["a", "b", "c"], ["b", "c"]);
    let mut cluster = Cluster::converged("a node that lost all peers", all);
    cluster.join("a", "one");
    cluster.load(&["a"], "one", 50, 64);
    let fault = now();
    for name in others {
        cluster.kill(name);
    }
    let alone = cluster.until_converged(&["a"]);
    cluster.run_for(4000);
    for name in others {
        cluster.setup(name).seeds = Vec::new();
    }
    let began = now();
    cluster.launch(&others);
    let converged = cluster.until_converged(&all);
    cluster.join_on(&others, "one");
    cluster.load(&others, "one", 50, 64);
    cluster.run_for(500);
    cluster.stop_load(&all);
    cluster.finish(Times {
        detection: Some(millis_since(fault, alone)),
        recovery: Some(millis_since(began, converged)),
    });
}

/// A node is killed and restarts under the same name at another address.
#[test]
fn mem_07_the_same_name_at_another_address() {
    let (all, survivors) = (["a", "b", "c"], ["a", "b"]);
    let mut cluster = Cluster::converged("the same name at another address", all);
    cluster.join_on(&all, "one");
    cluster.load(&survivors, "one", 50, 64);
    cluster.run_for(300);
    let fault = cluster.kill("c");
    let moved = cluster.address("elsewhere");
    cluster.setup("c").listen = moved;
    cluster.launch(&["c"]);
    let converged = cluster.until_converged(&all);
    cluster.join("c", "one");
    cluster.load(&["c"], "one", 50, 64);
    cluster.run_for(500);
    // A peer that restarts, with the old address among its seeds, must also connect to the moved node.
    cluster.kill("b");
    cluster.launch(&["b"]);
    cluster.until_converged(&all);
    cluster.stop_load(&["a", "c"]);
    cluster.finish(Times { detection: None, recovery: Some(millis_since(fault, converged)) });
}

/// Two running processes share a name. The later incarnation supersedes the earlier, and the cluster
/// converges.
#[test]
fn hazard_11_two_live_processes_of_one_name() {
    let all = ["a", "b", "c"];
    let mut cluster = Cluster::converged("two running processes with one name", all);
    cluster.join_on(&["a", "b"], "one");
    cluster.load(&["a", "b"], "one", 50, 64);
    let fault = now();
    cluster.start_duplicate("c");
    let superseded = cluster.until_superseded("old c");
    let converged = cluster.until_converged(&all);
    cluster.run_for(500);
    cluster.stop_load(&["a", "b"]);
    cluster.finish(Times {
        detection: Some(millis_since(fault, superseded)),
        recovery: Some(millis_since(fault, converged)),
    });
}
