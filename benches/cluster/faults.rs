//! Lost and delayed deliveries when the router of a busy group is killed, frozen or drained.

use std::collections::HashMap;

use super::bare::Bare;
use super::lab::{Lab, let_run, one};
use super::many;
use super::words::*;
use crate::support::report::{Report, Row, Target, Unit};
use crate::support::{Round, wanted};

const A_SECOND: u64 = 5000;
const SIZE: usize = 100;
/// The link layer's default `suspect_after`, in seconds. A frozen router cannot be detected sooner.
const SUSPECT_AFTER: f64 = 0.5;

/// Starts a cluster in which `a` broadcasts, `b` routes, and `a` and `c` have one member each.
fn lab() -> (Lab, Groups) {
    let mut lab = Lab::of(&["a", "b", "c"]);
    let groups = one("busy", "b");
    lab.join(&["a", "c"], &groups, 1, Kind::Notes);
    (lab, groups)
}

/// Totals over all rounds. `sent` and `failed` count broadcasts; each broadcast has two deliveries.
#[derive(Default)]
struct Books {
    sent: u64,
    lost: u64,
    twice: u64,
    failed: u64,
}

impl Books {
    fn show(&self) -> String {
        format!("none; {} duplicated, {} refused", self.twice, self.failed)
    }
}

fn begin(lab: &mut Lab, groups: &Groups) {
    lab.ask("a", Act::Pace { groups: groups.clone(), a_second: A_SECOND, size: SIZE, exactly: false });
    let_run(many(500, 100) as u64);
}

/// Stops the load and adds the round to `books`. Returns the longest delay of a broadcast scheduled up to one
/// second after the fault, measured from the fault or from its scheduled time, whichever is later.
fn end(lab: &mut Lab, fault: Nanos, books: &mut Books) -> Nanos {
    let (sent, failed) = lab.rest("a");
    books.sent += sent;
    books.failed += failed;
    let mut latest = 0;
    for name in ["a", "c"] {
        let mut met: HashMap<u64, u64> = HashMap::new();
        // Poll for up to 2 s: frames queued for a suspect node arrive only when its link resumes.
        for _ in 0..100 {
            for (number, due, at) in lab.noted(name, true).all {
                *met.entry(number).or_default() += 1;
                if due < fault + 1_000_000_000 {
                    latest = latest.max(at.saturating_sub(fault.max(due)));
                }
            }
            if met.len() as u64 >= sent {
                break;
            }
            let_run(20);
        }
        books.lost += (0..sent).filter(|number| !met.contains_key(number)).count() as u64;
        books.twice += met.values().filter(|count| **count > 1).count() as u64;
    }
    latest
}

fn lost(fault: &str, books: &Books) -> Row {
    let what = format!("{fault}: lost, of {} deliveries", books.sent * 2);
    let target = Target::AtMost(0.0);
    Row::alone(&what, Unit::Count, books.lost as f64, &books.show(), target)
}

pub(crate) fn kill(report: &mut Report, bare: &Bare) {
    if !wanted("kill") {
        return;
    }
    let (mut lab, groups) = lab();
    let (mut done, mut books) = (Vec::new(), Books::default());
    for round in 0..many(5, 1) {
        if round > 0 {
            lab.restart("b");
        }
        begin(&mut lab, &groups);
        let mut router = lab.remove("b");
        let fault = now();
        router.process.kill().unwrap();
        lab.ready();
        let_run(many(500, 100) as u64);
        let latest = end(&mut lab, fault, &mut books);
        done.push(Round { ours: seconds(latest), floor: bare.close().as_secs_f64() });
    }
    let what = "`kill -9`: slowest delivery (worst of 5)";
    let against = "the time until the socket reports the kill";
    report.row(Row::worst(what, Unit::Seconds, &done, against, Target::AtMost(0.025)));
    report.row(lost("`kill -9`", &books));
}

pub(crate) fn freeze(report: &mut Report) {
    if !wanted("freeze") {
        return;
    }
    let (mut lab, groups) = lab();
    let (mut done, mut books) = (Vec::new(), Books::default());
    for _ in 0..many(3, 1) {
        begin(&mut lab, &groups);
        let fault = now();
        lab.node("b").process.freeze().unwrap();
        let_run(1200);
        lab.node("b").process.thaw().unwrap();
        lab.ready();
        let_run(100);
        let latest = end(&mut lab, fault, &mut books);
        done.push(Round { ours: seconds(latest), floor: SUSPECT_AFTER });
    }
    let what = "`SIGSTOP`: slowest delivery (worst of 3)";
    report.row(Row::worst(what, Unit::Seconds, &done, "`suspect_after`", Target::AtMost(0.6)));
    report.row(lost("`SIGSTOP`", &books));
}

pub(crate) fn drain(report: &mut Report, bare: &Bare) {
    if !wanted("drain") {
        return;
    }
    let (mut lab, groups) = lab();
    let (mut took, mut late, mut books) = (Vec::new(), Vec::new(), Books::default());
    for round in 0..many(3, 1) {
        if round > 0 {
            lab.restart("b");
        }
        begin(&mut lab, &groups);
        let fault = now();
        let Answer::Took { nanos, .. } = lab.ask("b", Act::Drain) else {
            panic!("expected the drain's duration")
        };
        let mut router = lab.remove("b");
        router.ask(&Act::Shutdown);
        lab.ready();
        let_run(many(200, 50) as u64);
        let latest = end(&mut lab, fault, &mut books);
        let floor = seconds(bare.round_trips(1000, SIZE, std::time::Duration::from_millis(200)).0);
        took.push(Round { ours: seconds(nanos), floor });
        late.push(Round { ours: seconds(latest), floor });
    }
    let against = "a plain round trip";
    let row = |what: &str, rounds: &[Round]| Row::worst(what, Unit::Seconds, rounds, against, Target::Shown);
    report.row(row("drain: duration (worst of 3)", &took));
    report.row(row("drain: slowest delivery (worst of 3)", &late));
    report.row(lost("drain", &books));
}
