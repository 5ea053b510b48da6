//! The presence simulator: seeded faults against the oracle, and the mutations that it must catch.

#![allow(clippy::expect_used, clippy::panic, reason = "test helpers")]

use muster_router::testing::presence::{
    MUTATIONS, Mutation, Options, Report, recall_ahead_of_feed, recall_behind_feed, run,
};

use crate::runner::{self, Failed, Passed, Seeded, sized};

impl Seeded for Options {
    type Report = Report;

    fn run(&self, shrink: bool) -> Result<Passed<Report>, Failed> {
        let mut options = *self;
        options.shrink = shrink;
        match run(&options) {
            Ok(report) => Ok(Passed { inputs: report.inputs, trace: report.trace, report }),
            Err(failure) => {
                let text = failure.to_string();
                Err(Failed { inputs: 0, violation: failure.violation, replay: failure.replay, text })
            }
        }
    }
}

// Catches: a ghost, a flicker, an incomplete list that names no node, a lost wake-up and leaked state.
#[test]
fn watchers_equal_the_truth_after_seeded_faults() {
    let reports = runner::sweep("presence::", sized(30_000, 5_000_000), 1, Options::new);
    let total = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    let (lists, resyncs, diffs) =
        (total(|it| it.complete_lists), total(|it| it.resyncs), total(|it| it.diffs));
    println!("checked {lists} complete lists, {resyncs} snapshots for slow watchers and {diffs} diffs");
    let (queries, events) = (total(|it| it.queries), total(|it| it.group_events));
    println!("checked {queries} queries and {events} group events");
    assert!(lists > 0 && resyncs > 0 && diffs > 0 && queries > 0 && events > 0);
}

// Catches: a group that is first watched while a link is direct, and never subscribes to that link.
#[test]
fn a_new_watcher_subscribes_to_the_links_that_are_already_direct() {
    assert!(run(&Options::new(1_798_263_505)).is_ok());
}

// Catches: a reporter that does not repeat `Occupied` for a group that was empty when a split healed.
#[test]
fn a_group_that_fills_as_a_split_heals_is_reported() {
    assert!(run(&Options::new(1_798_323_716)).is_ok());
}

// Catches: a former backup that lets go of a tenure before the next one has it.
#[test]
fn a_crash_while_the_backup_changes_loses_no_vacancy() {
    assert!(run(&Options::new(1_798_331_742)).is_ok());
}

// Catches: an owner that is cut off from the last stream, and tells its former backup to forget the tenure.
#[test]
fn a_cut_while_streams_close_loses_no_vacancy() {
    assert!(run(&Options::new(1_798_558_538)).is_ok());
    assert!(run(&Options::new(1_799_043_168)).is_ok());
}

/// The mutations that the two tests below catch.
const SCRIPTED: [Mutation; 2] = [Mutation::RecalledMetaNotPinned, Mutation::RoundEndsWhilePinned];

// Catches: an `Update` from recalled metadata to the older one that the owner's feed delivers afterwards.
#[test]
fn an_update_never_goes_back_behind_a_recalled_entry() {
    for has_departed in [false, true] {
        recall_ahead_of_feed(has_departed, None).expect("it passes without a mutation");
        let mutated = recall_ahead_of_feed(has_departed, Some(Mutation::RecalledMetaNotPinned));
        assert_eq!(mutated.expect_err("the mutation is caught").promise, "newer update");
    }
}

// Catches: a first snapshot with outdated recalled metadata, which does not name the owner as missing.
#[test]
fn a_recalled_entry_does_not_hide_an_update_from_a_first_snapshot() {
    recall_behind_feed(None).expect("it passes without a mutation");
    let mutated = recall_behind_feed(Some(Mutation::RoundEndsWhilePinned));
    assert_eq!(mutated.expect_err("the mutation is caught").promise, "complete list");
}

/// Returns the seed at which the search starts: one that is known to catch a rare mutation, to save time.
fn first_seed(mutation: Mutation) -> u64 {
    match mutation {
        Mutation::StalePromiseIgnored => 605,
        Mutation::PromiseBeforeRegistrations => 217,
        Mutation::DirectoryIgnoresPromises => 76,
        Mutation::PlacementNotCompared => 38,
        Mutation::OldFeedApplied => 190,
        Mutation::OccupiedNotRepeated => 70,
        Mutation::CutOffReporterKept => 112,
        _ => 1,
    }
}

// Catches: an oracle or a fault model that is too weak to notice a broken rule.
#[test]
fn every_mutation_is_caught() {
    let mut survivors = Vec::new();
    let first_of_rooms =
        MUTATIONS.iter().position(|it| *it == Mutation::LeaveNotDelayed).expect("it is listed");
    for (index, mutation) in MUTATIONS.iter().enumerate() {
        if SCRIPTED.contains(mutation) {
            continue;
        }
        let options = |seed| {
            let mut options = Options::new(seed);
            options.room_queries = index >= first_of_rooms;
            options
        };
        let fails = |seed| {
            let mut options = options(seed);
            options.mutation = Some(*mutation);
            run(&options).err().map(|failure| (seed, failure.violation.promise))
        };
        match (first_seed(*mutation)..).take(5_000).find_map(fails) {
            Some((seed, promise)) => {
                println!("{mutation:?}: seed {seed} violates \"{promise}\"");
                assert!(run(&options(seed)).is_ok(), "seed {seed} also fails without {mutation:?}");
            }
            None => survivors.push(mutation),
        }
    }
    assert!(survivors.is_empty(), "not caught: {survivors:?}");
}

// Catches: a randomly keyed map in the core, which would make seeds useless.
#[test]
fn a_seed_gives_the_same_run_in_another_process() {
    runner::compare_traces("presence::print_trace", Options::new);
}

#[test]
#[ignore = "run by the test above"]
fn print_trace() {
    runner::print_trace(Options::new);
}

#[test]
#[ignore = "replays SIM_SEED"]
fn replay() {
    runner::replay(|seed, steps| {
        let mut options = Options::new(seed);
        options.steps = steps.unwrap_or(options.steps);
        options
    });
}
