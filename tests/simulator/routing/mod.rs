//! Seeded simulations of the routing protocol: whole clusters in virtual time, with faults, checked by an
//! oracle.
//!
//! [`crate::runner`] lists the environment variables. In addition, `SIM_LINKS=1` gives the nodes link layers.

pub(crate) mod inboxes;
pub(crate) mod order;
mod publishers;

use muster_router::testing::oracle::{GapTally, Tally};
use muster_router::testing::sim::{LinkTally, Options, Report, run_counting_gaps, run_fault_free};
use muster_router::transport::link::LinkRules;

use crate::runner::{self, Failed, Passed, Seeded, number, sized};

impl Seeded for Options {
    type Report = (Report, GapTally);

    fn run(&self, shrink: bool) -> Result<Passed<Self::Report>, Failed> {
        match runner::quietly(|| run_counting_gaps(&Options { shorten: shrink, ..self.clone() })) {
            Ok((report, gaps)) => {
                Ok(Passed { inputs: report.steps, trace: report.trace, report: (report, gaps) })
            }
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

/// Prints and checks the sum of a sweep's gap counters, and returns its reports.
fn check_gaps(runs: Vec<(Report, GapTally)>) -> Vec<Report> {
    let mut sum = GapTally::default();
    runs.iter().for_each(|(_, gaps)| sum.add(gaps));
    println!("{sum}");
    assert_eq!((sum.expected, sum.silent), (sum.delivered + sum.told_known + sum.told_possible, 0));
    assert!(sum.told_known + sum.told_possible > 0, "no member missed a broadcast");
    runs.into_iter().map(|(report, _)| report).collect()
}

/// In every tenth seed, the nodes queue their deliveries and their refused broadcasts.
#[test]
fn no_schedule_with_queued_deliveries_violates_a_guarantee() {
    let name = "routing::no_schedule_with_queued";
    check_gaps(runner::sweep(name, sized(30_000, 250_000), 1, |seed| options(10 * seed)));
}

#[test]
fn no_schedule_violates_a_guarantee() {
    let reports =
        check_gaps(runner::sweep("routing::no_schedule_violates", sized(30_000, 250_000), 1, options));
    let mut tally = Tally::default();
    reports.iter().for_each(|report| tally.add(&report.tally));
    println!("broadcasts checked {} of {} begun", tally.checked, tally.broadcasts);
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
    let runs = runner::sweep("routing::no_connection_schedule", sized(200_000, 300_000), 10, options);
    for report in check_gaps(runs) {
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

/// Joins, drains and orderly shutdowns are not faults. `SIM_STEPS` buys one run per 200,000 steps.
#[test]
fn a_run_without_faults_has_no_gap() {
    let first = number("SIM_SEED").unwrap_or(1);
    let runs = number("SIM_STEPS").map_or(sized(4, 40), |steps| steps.div_ceil(200_000));
    let mut sum = GapTally::default();
    for seed in first..first + runs {
        let outcome = run_fault_free(&options(seed));
        sum.add(&outcome.unwrap_or_else(|violation| panic!("repeat with SIM_SEED={seed}: {violation}")));
    }
    println!("without faults, {sum}");
    assert!(sum.delivered > 0);
    assert_eq!((sum.expected, sum.gaps, sum.unmet), (sum.delivered, 0, 0));
}

// Catches: a holder that forgets a lost origin's broadcasts, which that sends again when it returns.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_broadcast_that_outlasts_a_long_outage_is_delivered_once() {
    let options = Options { shorten: false, ..Options::of_seed(17_988_572_500) };
    run_counting_gaps(&options).unwrap_or_else(|failure| panic!("{failure}"));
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
