//! Lost and delayed deliveries when the router of a busy group is killed, frozen or drained.

use std::collections::HashMap;

use super::harness::{Cluster, group_routed_by, sleep_millis};
use super::protocol::*;
use super::scaled;
use super::socket_baseline::SocketBaseline;
use crate::support::report::{Report, Row, Target, Unit};
use crate::support::{Round, selected};

const RATE_PER_SECOND: u64 = 5000;
const SIZE: usize = 100;
/// The link layer's default `suspect_after`, in seconds. A frozen router cannot be detected sooner.
const SUSPECT_AFTER: f64 = 0.5;

/// Starts a cluster in which `a` broadcasts, `b` routes, and `a` and `c` have one member each.
fn start_cluster() -> (Cluster, Groups) {
    let mut cluster = Cluster::launch(&["a", "b", "c"]);
    let groups = group_routed_by("busy", "b");
    cluster.join(&["a", "c"], &groups, 1, MemberKind::Notes);
    (cluster, groups)
}

/// Totals over all rounds. `sent` and `failed` count broadcasts; each broadcast has two deliveries.
#[derive(Default)]
struct Totals {
    sent: u64,
    lost: u64,
    duplicated: u64,
    failed: u64,
}

impl Totals {
    fn show(&self) -> String {
        format!("none; {} duplicated, {} refused", self.duplicated, self.failed)
    }
}

fn start_load(cluster: &mut Cluster, groups: &Groups) {
    cluster.ask(
        "a",
        Request::Pace { groups: groups.clone(), a_second: RATE_PER_SECOND, size: SIZE, exactly: false },
    );
    sleep_millis(scaled(500, 100) as u64);
}

/// Stops the load and adds the round to `totals`. Returns the longest delay of a broadcast scheduled up to
/// one second after the fault, measured from the fault or from its scheduled time, whichever is later.
fn finish_round(cluster: &mut Cluster, fault: Nanos, totals: &mut Totals) -> Nanos {
    let (sent, failed) = cluster.stop_load("a");
    totals.sent += sent;
    totals.failed += failed;
    let mut slowest = 0;
    for name in ["a", "c"] {
        let mut arrivals: HashMap<u64, u64> = HashMap::new();
        // Poll for up to 2 s: frames queued for a suspect node arrive only when its link resumes.
        for _ in 0..100 {
            for (number, due, at) in cluster.latencies(name, true).all {
                *arrivals.entry(number).or_default() += 1;
                if due < fault + 1_000_000_000 {
                    slowest = slowest.max(at.saturating_sub(fault.max(due)));
                }
            }
            if arrivals.len() as u64 >= sent {
                break;
            }
            sleep_millis(20);
        }
        totals.lost += (0..sent).filter(|number| !arrivals.contains_key(number)).count() as u64;
        totals.duplicated += arrivals.values().filter(|count| **count > 1).count() as u64;
    }
    slowest
}

fn lost(fault: &str, totals: &Totals) -> Row {
    let what = format!("{fault}: lost, of {} deliveries", totals.sent * 2);
    let target = Target::AtMost(0.0);
    Row::unpaired(&what, Unit::Count, totals.lost as f64, &totals.show(), target)
}

pub(crate) fn kill(report: &mut Report, sockets: &SocketBaseline) {
    if !selected("kill") {
        return;
    }
    let (mut cluster, groups) = start_cluster();
    let (mut done, mut totals) = (Vec::new(), Totals::default());
    for round in 0..scaled(5, 1) {
        if round > 0 {
            cluster.restart("b");
        }
        start_load(&mut cluster, &groups);
        let mut router = cluster.remove("b");
        let fault = now();
        router.process.kill().unwrap();
        cluster.ready();
        sleep_millis(scaled(500, 100) as u64);
        let slowest = finish_round(&mut cluster, fault, &mut totals);
        done.push(Round { ours: seconds(slowest), baseline: sockets.close().as_secs_f64() });
    }
    let what = "`kill -9`: slowest delivery (worst of 5)";
    let against = "the time until the socket reports the kill";
    report.row(Row::worst(what, Unit::Seconds, &done, against, Target::AtMost(0.025)));
    report.row(lost("`kill -9`", &totals));
}

pub(crate) fn freeze(report: &mut Report) {
    if !selected("freeze") {
        return;
    }
    let (mut cluster, groups) = start_cluster();
    let (mut done, mut totals) = (Vec::new(), Totals::default());
    for _ in 0..scaled(3, 1) {
        start_load(&mut cluster, &groups);
        let fault = now();
        cluster.node("b").process.freeze().unwrap();
        sleep_millis(1200);
        cluster.node("b").process.thaw().unwrap();
        cluster.ready();
        sleep_millis(100);
        let slowest = finish_round(&mut cluster, fault, &mut totals);
        done.push(Round { ours: seconds(slowest), baseline: SUSPECT_AFTER });
    }
    let what = "`SIGSTOP`: slowest delivery (worst of 3)";
    report.row(Row::worst(what, Unit::Seconds, &done, "`suspect_after`", Target::AtMost(0.6)));
    report.row(lost("`SIGSTOP`", &totals));
}

pub(crate) fn drain(report: &mut Report, sockets: &SocketBaseline) {
    if !selected("drain") {
        return;
    }
    let (mut cluster, groups) = start_cluster();
    let (mut took, mut late, mut totals) = (Vec::new(), Vec::new(), Totals::default());
    for round in 0..scaled(3, 1) {
        if round > 0 {
            cluster.restart("b");
        }
        start_load(&mut cluster, &groups);
        let fault = now();
        let Response::Took { nanos, .. } = cluster.ask("b", Request::Drain) else {
            panic!("expected the drain's duration")
        };
        let mut router = cluster.remove("b");
        router.ask(&Request::Shutdown);
        cluster.ready();
        sleep_millis(scaled(200, 50) as u64);
        let slowest = finish_round(&mut cluster, fault, &mut totals);
        let baseline = seconds(sockets.round_trips(1000, SIZE, std::time::Duration::from_millis(200)).0);
        took.push(Round { ours: seconds(nanos), baseline });
        late.push(Round { ours: seconds(slowest), baseline });
    }
    let against = "a plain round trip";
    let row = |what: &str, rounds: &[Round]| Row::worst(what, Unit::Seconds, rounds, against, Target::Shown);
    report.row(row("drain: duration (worst of 3)", &took));
    report.row(row("drain: slowest delivery (worst of 3)", &late));
    report.row(lost("drain", &totals));
}
