//! The cases without faults: joins, broadcasts, latency, fan-out and view changes.

use std::time::Duration;

use super::harness::{Cluster, group_routed_by, sleep_millis};
use super::protocol::*;
use super::relay_baseline::RelayBaseline;
use super::scaled;
use super::socket_baseline::SocketBaseline;
use crate::support::report::{Report, Row, Target, Unit};
use crate::support::{Round, median, selected};

const SIZE: usize = 100;
const NODES: [&str; 3] = ["a", "b", "c"];

fn rounds() -> usize {
    scaled(5, 1)
}

fn took(response: &Response) -> (u64, Nanos) {
    match response {
        Response::Took { count, nanos } => (*count, *nanos),
        other => panic!("{other:?}"),
    }
}

/// Measures first joins: each joins a new group that another node routes.
pub(crate) fn joins(report: &mut Report, sockets: &SocketBaseline) {
    if !selected("joins") {
        return;
    }
    const CALLERS: usize = 64;
    let mut cluster = Cluster::launch(&["a", "b"]);
    let count = scaled(40_000, 500);
    let (mut done, mut spent) = (Vec::new(), Vec::new());
    for round in 0..rounds() {
        let groups = Groups { prefix: format!("join{round}:"), count, router: Some("b".into()) };
        let (before, busy) = (cluster.bytes("a"), cluster.cpu_time());
        let request = Request::Join { groups, members: 1, callers: CALLERS, kind: MemberKind::Counts };
        let (joined, nanos) = took(&cluster.ask("a", request));
        let (after, busy) = (cluster.bytes("a"), cluster.cpu_time() - busy);
        let each = |after: u64, before: u64| ((after - before) / joined) as usize;
        let (response_bytes, request_bytes) = (each(after.0, before.0), each(after.1, before.1));
        let baseline =
            sockets.ping_pongs(CALLERS, request_bytes, response_bytes, Duration::from_nanos(nanos));
        done.push(Round { ours: joined as f64 / seconds(nanos), baseline });
        spent.push(seconds(busy) / joined as f64);
    }
    report.row(Row::paired(
        "first joins at a remote router, 64 callers",
        Unit::PerSecond,
        &done,
        "ping-pong with the same bytes and callers",
        Target::AtLeast(150e3),
    ));
    let what = "CPU time per first join, both processes";
    report.row(Row::unpaired(what, Unit::Seconds, median(spent), "none", Target::Shown));
}

/// Runs closed-loop broadcasts on all nodes and checks the delivery count. Returns the number of broadcasts,
/// the longest duration of a node's load, and the time until all deliveries were counted.
fn saturate(
    cluster: &mut Cluster,
    groups: &Groups,
    members: u64,
    callers: usize,
    millis: u64,
) -> (u64, Nanos, Nanos) {
    let before: u64 = cluster.counted(&NODES, 0).iter().map(|(count, _)| count).sum();
    let began = now();
    let request = Request::Saturate { groups: groups.clone(), callers, size: SIZE, millis };
    let done: Vec<_> = cluster.ask_all(&NODES, &request).iter().map(took).collect();
    let sent: u64 = done.iter().map(|(count, _)| count).sum();
    let longest = done.iter().map(|(_, nanos)| *nanos).max().expect("the cluster has no nodes");
    let expected = before + sent * members * NODES.len() as u64;
    let counted = cluster.counted(&NODES, expected);
    let all: u64 = counted.iter().map(|(count, _)| count).sum();
    assert_eq!(all, expected, "expected one delivery per broadcast and member");
    let last = counted.iter().map(|(_, at)| *at).max().expect("the cluster has no nodes");
    (sent, longest, last - began)
}

fn shown(groups: usize) -> String {
    if groups == 1 { "to one group".into() } else { format!("over {groups} groups") }
}

pub(crate) fn broadcasts(report: &mut Report, sockets: &SocketBaseline) {
    if !selected("broadcasts") {
        return;
    }
    const CALLERS: usize = 512;
    let mut cluster = Cluster::launch(&NODES);
    let mut relays = RelayBaseline::launch(NODES.len());
    let (pause_millis, millis) = (scaled(300, 20) as u64, scaled(700, 50) as u64);
    let mut frames = Vec::new();
    for (what, prefix, count, routers) in [
        ("100-byte broadcasts to one group, 3 processes, 1 member each", "hot", 1, 1),
        ("the same broadcasts over 96 groups", "wide", 96, NODES.len()),
    ] {
        let groups = Groups { prefix: prefix.into(), count, router: None };
        cluster.join(&NODES, &groups, 1, MemberKind::Counts);
        let (mut done, mut spent) = (Vec::new(), Vec::new());
        for _ in 0..rounds() {
            let (before, sent_before) = (cluster.cpu_time(), written(&mut cluster));
            let (sent, nanos, _) = saturate(&mut cluster, &groups, 1, CALLERS, millis);
            let busy = seconds(cluster.cpu_time() - before) / sent as f64;
            // The payload crosses two hops, whichever node routes it.
            let frame = ((written(&mut cluster) - sent_before) / sent / 2) as usize;
            let shape = Topology::Broadcasts { routers };
            let request = Request::Pass { shape, callers: CALLERS, frame, millis };
            let (baseline, baseline_cpu) = relays.run(&request, NODES.len());
            done.push(Round { ours: sent as f64 / seconds(nanos), baseline });
            spent.push(Round { ours: busy, baseline: baseline_cpu });
            frames.push(sockets.frames(SIZE, Duration::from_millis(pause_millis)).0);
        }
        let against = "3 processes that only relay the same bytes";
        report.row(Row::paired(what, Unit::PerSecond, &done, against, Target::AtLeast(450e3)));
        let what = format!("CPU time per broadcast {}, all processes", shown(count));
        report.row(Row::paired(&what, Unit::Seconds, &spent, "the same relay", Target::Shown));
    }
    let what = "for reference: 100-byte frames over one saturated plain connection";
    report.row(Row::unpaired(what, Unit::PerSecond, median(frames), "none", Target::Shown));
}

/// Returns the bytes sent so far, summed over all nodes.
fn written(cluster: &mut Cluster) -> u64 {
    NODES.iter().map(|name| cluster.bytes(name).1).sum()
}

/// Measures the latency from origin `a` through router `b` to the only member, on `c`.
pub(crate) fn latency(report: &mut Report, sockets: &SocketBaseline) {
    if !selected("latency") {
        return;
    }
    let mut cluster = Cluster::launch(&NODES);
    let groups = group_routed_by("far", "b");
    cluster.join(&["c"], &groups, 1, MemberKind::Notes);
    let (mut p50_rounds, mut p99_rounds) = (Vec::new(), Vec::new());
    let millis = scaled(1500, 100) as u64;
    for _ in 0..rounds() {
        cluster.ask("a", Request::Pace { groups: groups.clone(), a_second: 1000, size: SIZE, exactly: true });
        sleep_millis(millis);
        let (sent, failed) = cluster.stop_load("a");
        let noted = cluster.latencies("c", false);
        assert_eq!((noted.count, failed), (sent, 0), "expected one delivery per broadcast and no failures");
        let (p50, p99) = sockets.round_trips(1000, SIZE, Duration::from_millis(millis));
        p50_rounds.push(Round { ours: seconds(noted.p50), baseline: seconds(p50) });
        p99_rounds.push(Round { ours: seconds(noted.p99), baseline: seconds(p99) });
    }
    let against = "a plain round trip at that rate";
    let row = |quantile, rounds, target| {
        let what = format!("latency to a third node at 1,000/s, {quantile}");
        Row::paired(&what, Unit::Seconds, rounds, &format!("{against}, {quantile}"), target)
    };
    report.row(row("p50", &p50_rounds, Target::RatioAtMost(2.5)));
    report.row(row("p99", &p99_rounds, Target::Shown));
}

/// Measures deliveries to 100 members per node, each a channel with a reading task.
pub(crate) fn fan_out(report: &mut Report, sockets: &SocketBaseline) {
    if !selected("fan_out_cluster") {
        return;
    }
    const MEMBERS: u64 = 100;
    let mut cluster = Cluster::launch(&NODES);
    let groups = group_routed_by("crowd", "b");
    cluster.join(&NODES, &groups, MEMBERS as usize, MemberKind::Reads);
    let mut done = Vec::new();
    let mut casts = Vec::new();
    for _ in 0..rounds() {
        let (sent, _, nanos) = saturate(&mut cluster, &groups, MEMBERS, 32, scaled(700, 50) as u64);
        let baseline = sockets.fan_out(SIZE, Duration::from_millis(scaled(300, 20) as u64));
        let deliveries = sent * MEMBERS * NODES.len() as u64;
        done.push(Round { ours: deliveries as f64 / seconds(nanos), baseline });
        casts.push(sent as f64 / seconds(nanos));
    }
    let what = format!(
        "deliveries to 100 reading tasks on each of 3 nodes ({:.1} k broadcasts/s)",
        median(casts) / 1000.0
    );
    let against = "one connection feeding 100 channels in one process";
    report.row(Row::paired(&what, Unit::PerSecond, &done, against, Target::Shown));
}

/// Measures view changes: `c` joins and then drains, while `a` holds `count` groups and `b` times its own
/// joins and broadcasts.
pub(crate) fn rebalance(report: &mut Report, sockets: &SocketBaseline, count: usize) {
    if !selected("rebalance") {
        return;
    }
    let (shown, ready_target) = if count > 100_000 { ("1 million", 1.5) } else { ("100,000", 0.1) };
    let mut cluster = Cluster::launch(&["a", "b"]);
    let groups = Groups { prefix: "held".into(), count: scaled(count, 2_000), router: None };
    cluster.join(&["a"], &groups, 1, MemberKind::Counts);
    let (mut joining, mut leaving, mut join_stall, mut broadcast_stall) = (vec![], vec![], vec![], vec![]);
    let (mut failed, mut calls) = (0, 0);
    for round in 0..scaled(3, 1) {
        let worker = super::worker::Worker::spawn("node", "c");
        let pause_millis = scaled(400, 50) as u64;
        // The baseline: the same probes in a stable cluster.
        cluster.ask("b", Request::Probe { prefix: format!("calm{round}:") });
        sleep_millis(pause_millis);
        let stable = cluster.stop_probe("b");
        cluster.ask("b", Request::Probe { prefix: format!("busy{round}:") });
        sleep_millis(pause_millis / 4);
        let began = cluster.start("c", worker);
        let ready = cluster.ready();
        let (bytes_in, bytes_out) = cluster.bytes("c");
        sleep_millis(pause_millis / 4);
        let left = now();
        let mut gone = cluster.remove("c");
        gone.ask(&Request::Drain);
        gone.ask(&Request::Shutdown);
        let without = cluster.ready();
        sleep_millis(pause_millis / 4);
        let busy = cluster.stop_probe("b");
        drop(gone);
        let baseline = sockets.transfer((bytes_in + bytes_out) as usize).as_secs_f64();
        joining.push(Round { ours: seconds(ready - began), baseline });
        leaving.push(Round { ours: seconds(without.saturating_sub(left)), baseline });
        join_stall.push(Round { ours: seconds(busy.slowest_join), baseline: seconds(stable.slowest_join) });
        broadcast_stall
            .push(Round { ours: seconds(busy.slowest_cast), baseline: seconds(stable.slowest_cast) });
        failed += busy.failed;
        calls += busy.joins + busy.casts;
    }
    let sent = "the same bytes over one connection";
    let stable = "the slowest in a stable cluster";
    // These bounds must hold in every round, so report the worst.
    let mut row = |what: &str, rounds: &[Round], against: &str, target| {
        let what = format!("{shown} groups: {what}");
        report.row(Row::worst(&what, Unit::Seconds, rounds, against, target));
    };
    row("a node joins, until all are `Ready`", &joining, sent, Target::AtMost(ready_target));
    row("it drains and leaves, until all are `Ready`", &leaving, sent, Target::AtMost(ready_target));
    row("slowest join meanwhile", &join_stall, stable, Target::AtMost(0.02));
    row("slowest broadcast meanwhile", &broadcast_stall, stable, Target::AtMost(0.02));
    let what = format!("{shown} groups: failed calls, of {calls}");
    report.row(Row::unpaired(&what, Unit::Count, failed as f64, "none", Target::AtMost(0.0)));
}
