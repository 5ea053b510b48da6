//! Seeded simulations of the cache: whole clusters in virtual time, with faults, checked by an oracle.
//!
//! [`crate::runner`] lists the environment variables. In addition, `SIM_LOG=200` adds the last 200 log lines
//! to the report of a failure.

use std::collections::BTreeMap;

use muster_router::testing::cache::{Failure, Kind, Options, Report, Tally, draw_majority, draw_zones, run};

use crate::runner::{self, Failed, Passed, Seeded, number, sized};

impl Seeded for Options {
    type Report = Report;

    fn run(&self, shrink: bool) -> Result<Passed<Report>, Failed> {
        match runner::quietly(|| run(&Options { shorten: shrink, ..self.clone() })) {
            Ok(report) => Ok(Passed { inputs: report.steps, trace: report.trace, report }),
            Err(failure) => Err(Failed {
                inputs: failure.steps,
                replay: failure.replay(),
                text: with_log(&failure),
                violation: failure.violation,
            }),
        }
    }
}

fn options(seed: u64) -> Options {
    let mut options = Options::of_seed(seed);
    options.nodes = number("SIM_NODES").map(|nodes| nodes as usize);
    options
}

/// Formats a failure with the last `SIM_LOG` lines of its log.
fn with_log(failure: &Failure) -> String {
    let lines = number("SIM_LOG").unwrap_or(0) as usize;
    let log = &failure.log[failure.log.len().saturating_sub(lines)..];
    format!("{failure}\n{}", log.join("\n"))
}

#[test]
fn no_schedule_violates_a_guarantee() {
    let reports = runner::sweep("cache::no_schedule", sized(400_000, 1_000_000), 1, |seed| {
        options(draw_majority(draw_zones(seed)))
    });
    let mut tally = Tally::default();
    let mut kinds: BTreeMap<Kind, u64> = BTreeMap::new();
    for report in &reports {
        tally.add(&report.tally);
        *kinds.entry(report.kind).or_default() += 1;
    }
    println!("runs by kind: {kinds:?}");
    println!(
        "operations {} = writes acknowledged {} (sync {}) + reads answered {} + refused {} + unknown {}",
        tally.operations,
        tally.acknowledged,
        tally.acknowledged_sync,
        tally.reads,
        tally.refused,
        tally.unknown
    );
    assert_eq!(
        tally.operations,
        tally.acknowledged + tally.reads + tally.refused + tally.unknown,
        "every operation must have exactly one outcome"
    );
    println!("crashes {}, cuts {}", tally.crashes, tally.cuts);
    println!("acknowledged writes lost {}, resurrected keys {}", tally.lost, tally.resurrected);
    println!(
        "conflicts reported {}, permitted losses {}, WriteLost responses {}, replicas checked {}",
        tally.conflicts, tally.excused, tally.write_lost, tally.copies_judged
    );
    let seconds = runner::percentiles(reports.iter().map(|report| report.heal_to_whole.as_secs_f64()));
    println!("heal to full replication in seconds: {seconds}");
    assert_eq!((tally.lost, tally.resurrected), (0, 0));
    // Guard against a vacuous pass.
    assert!(tally.crashes > 0 && tally.cuts > 0 && tally.conflicts > 0);
    assert!(tally.acknowledged * 4 > tally.operations, "too few operations were acknowledged writes");
}

/// The short form of the sweep ends before it reaches these kinds of run.
#[test]
fn strong_caches_and_loss_policies_converge() {
    // `Strong` in each kind, then `AnySide`, `Auto` and `Wait`.
    let strong = [(6, Kind::Whole), (14, Kind::Split), (22, Kind::Wild)];
    for (seed, kind) in strong.into_iter().chain([4, 12, 5].map(|seed| (seed, Kind::Wild))) {
        let options = Options { nodes: Some(3), ..Options::of_seed(seed).kind(kind).steps(150) };
        run(&options.unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

// Catches: a restarted node that takes a `Strong` partition from a healthy primary before its view has settled.
#[test]
fn a_starting_node_does_not_depose_a_strong_primary() {
    run(&Options::of_seed(110).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}

// Catches: demoting a draining voter while another voter has crashed unnoticed.
#[test]
fn a_drain_beside_an_unnoticed_crash_keeps_the_raft_majority() {
    for seed in [462, 622] {
        run(&Options::of_seed(seed).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

// Catches: a voter that leaves while it is cut off.
#[test]
fn a_drained_node_is_no_voter() {
    for seed in [100_558, 400_110, 400_350] {
        run(&Options::of_seed(seed).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

// Catches: a `Strong` snapshot that lacks a tombstone which the primary purged between two chunks.
#[test]
fn a_purge_during_a_strong_snapshot_leaves_a_watermark() {
    run(&Options::of_seed(100_470).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}

// Catches: a former owner that keeps following a `Strong` primary which was deposed and has returned.
#[test]
fn a_returning_strong_primary_ends_its_old_streams() {
    run(&Options::of_seed(401_782).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}

/// Runs `SIM_RUNS` seeds from `SIM_SEED` and lists the failing ones by violated guarantee.
#[test]
#[ignore = "continues after a failure, to find all failing seeds"]
fn survey() {
    let (first, runs) = (number("SIM_SEED").unwrap_or(1), number("SIM_RUNS").unwrap_or(1_000));
    let mut broken: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for seed in (first..first + runs).map(draw_zones).map(draw_majority) {
        if let Err(failed) = options(seed).run(false) {
            println!("seed {seed}: {}", failed.violation);
            if number("SIM_LOG").is_some() {
                println!("{}", failed.text);
            }
            broken.entry(failed.violation.promise).or_default().push(seed);
        }
    }
    println!("seeds {first} to {}: {broken:?}", first + runs - 1);
    assert!(broken.is_empty());
}

/// Replays one run. A failure prints the command.
#[test]
#[ignore = "replays one seed, given by SIM_SEED"]
fn replay() {
    runner::replay(|seed, steps| options(seed).steps(steps.unwrap_or(1_000)));
}

#[test]
fn one_seed_gives_one_trace_in_two_processes() {
    runner::compare_traces("cache::print_trace", traced);
}

#[test]
#[ignore = "the child process of one_seed_gives_one_trace_in_two_processes"]
fn print_trace() {
    runner::print_trace(traced);
}

fn traced(seed: u64) -> Options {
    Options::of_seed(seed).steps(300)
}

// Catches: purged deletes that are remembered by a hash whose seed changes when the store has been empty.
#[test]
fn a_purged_delete_is_remembered_in_an_empty_store() {
    run(&Options::of_seed(4049).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}

// Catches: an oracle that loses track of a write which is overwritten between two of several merges.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_write_is_traced_through_several_merges() {
    run(&Options::of_seed(1_798_711_509).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}

// Catches: an oracle that still expects a deleted put, once a lone starter's put has brought its key back.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_lone_starter_may_put_a_key_whose_delete_is_purged() {
    run(&Options::of_seed(1_798_715_066).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}

// Catches: a draining node that drops the last copy of a `Strong` partition, just before the group makes it an owner.
#[test]
#[cfg(feature = "consensus")]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_draining_node_awaits_the_last_proposal_of_a_crashed_primary() {
    run(&Options::of_seed(1_798_717_046).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}

// Catches: a draining node that leaves before the group has decided its proposal to create a `Strong` partition.
#[test]
#[cfg(feature = "consensus")]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_draining_node_awaits_the_partition_that_it_has_proposed() {
    run(&Options::of_seed(1_798_859_742).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}

// Catches: an oracle that judges a write by the owners of an epoch that began after its commit, in the same input.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_write_needs_a_majority_of_the_owners_at_its_commit() {
    run(&Options::of_seed(1_798_714_399).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}

// Catches: an oracle that judges a write by the new owners, although all former ones have acknowledged it late.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn late_acknowledgements_of_all_former_owners_commit_a_write() {
    run(&Options::of_seed(1_798_855_339).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}

// Catches: the refusal of a repeat, which is taken for proof that no earlier attempt was executed.
#[test]
fn a_repeat_that_is_refused_leaves_the_outcome_unknown() {
    run(&Options::of_seed(600_000_001_799_512_260).unshortened())
        .unwrap_or_else(|failure| panic!("{failure}"));
}

// Catches: a final check that expects a provisional majority to purge the tombstones which a merge may still need.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_provisional_majority_purges_once_the_loss_is_accepted() {
    run(&Options::of_seed(1_798_736_737).unshortened()).unwrap_or_else(|failure| panic!("{failure}"));
}
