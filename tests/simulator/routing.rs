//! Seeded simulations of the routing protocol: whole clusters in virtual time, with faults, checked by an
//! oracle.
//!
//! [`crate::runner`] lists the environment variables. In addition, `SIM_LINKS=1` gives the nodes link layers.

use muster_router::testing::oracle::Tally;
use muster_router::testing::sim::{LinkTally, Options, Report, run};
use muster_router::transport::link::LinkRules;

use crate::runner::{self, Failed, Passed, Seeded, number, sized};

impl Seeded for Options {
    type Report = Report;

    fn run(&self, shrink: bool) -> Result<Passed<Report>, Failed> {
        match runner::quietly(|| run(&Options { shorten: shrink, ..self.clone() })) {
            Ok(report) => Ok(Passed { inputs: report.steps, trace: report.trace, report }),
            Err(failure) => Err(Failed {
                inputs: failure.steps,
                replay: failure.replay(),
                text: failure.to_string(),
                violation: failure.violation,
            }),
        }
    }
}

fn options(seed: u64) -> Options {
    let mut options = Options::of_seed(seed);
    options.nodes = number("SIM_NODES").map(|nodes| nodes as usize);
    if number("SIM_LINKS").is_some() { options.links(LinkRules::all()) } else { options }
}

#[test]
fn no_schedule_violates_a_guarantee() {
    let reports = runner::sweep("routing::no_schedule_violates", sized(60_000, 250_000), 1, options);
    let mut tally = Tally::default();
    reports.iter().for_each(|report| tally.add(&report.tally));
    println!("broadcasts checked {} of {} begun", tally.checked, tally.broadcasts);
    println!(
        "deliveries expected {} = {} delivered + {} excused by a crash, a leave or a lost link + {} missed",
        tally.expected, tally.needed, tally.excused, tally.missed
    );
    println!("deliveries seen {} = {} required + {} optional", tally.seen, tally.needed, tally.extra);
    assert_eq!(
        tally.expected,
        tally.needed + tally.excused + tally.missed,
        "expected deliveries do not add up"
    );
    assert_eq!(tally.seen, tally.needed + tally.extra, "observed deliveries do not add up");
    assert_eq!(tally.checked, tally.broadcasts, "a broadcast was not checked");
    println!(
        "{} missed, {} duplicated, order checked {} times",
        tally.missed, tally.duplicated, tally.ordered
    );
    let beats = runner::percentiles(reports.iter().map(|report| report.heal_beats));
    println!("heal to Ready in heartbeats: {beats}");
    println!("longest join {:?}", reports.iter().map(|report| report.longest_join).max().unwrap_or_default());
}

/// Runs the sweep with real link layers over raw connections, which are dialled from one or both ends, break,
/// become half-open, stall and are cut. Nodes receive only the events of their link layers, and those events
/// are checked against the transport contract.
#[test]
fn no_connection_schedule_violates_a_guarantee() {
    // A tenth of the node inputs, because most steps of these runs happen below the nodes.
    let options = |seed| options(seed).links(LinkRules::all());
    let (mut tally, mut links) = (Tally::default(), LinkTally::default());
    for report in runner::sweep("routing::no_connection_schedule", sized(200_000, 300_000), 10, options) {
        tally.add(&report.tally);
        links.add(&report.links);
    }
    println!(
        "connections opened {}, broken {}, sessions resumed {} times; packets lost {}",
        links.opened, links.broken, links.resumed, links.lost
    );
    println!(
        "sessions {}, {} of them replacing one between the same incarnations; frames {}, dropped as \
         duplicates {}",
        links.sessions, links.replaced, links.frames, links.duplicates
    );
    println!("broadcasts checked {}, deliveries {}", tally.checked, tally.seen);
    println!("{} missed, {} duplicated", tally.missed, tally.duplicated);
    assert_eq!(tally.checked, tally.broadcasts, "a broadcast was not checked");
    assert_eq!((tally.missed, tally.duplicated), (0, 0));
    let happened = [links.opened, links.broken, links.lost, links.resumed, links.replaced, links.frames];
    assert!(happened.iter().all(|count| *count > 0), "{links:?}");
}

/// Replays one run. A failure prints the command.
#[test]
#[ignore = "replays one seed, given by SIM_SEED"]
fn replay() {
    runner::replay(|seed, steps| options(seed).steps(steps.unwrap_or(6_000)));
}

#[test]
fn one_seed_gives_one_trace_in_two_processes() {
    runner::compare_traces("routing::print_trace", traced);
}

#[test]
#[ignore = "the child process of one_seed_gives_one_trace_in_two_processes"]
fn print_trace() {
    runner::print_trace(traced);
}

fn traced(seed: u64) -> Options {
    Options::of_seed(seed).steps(2_000)
}
