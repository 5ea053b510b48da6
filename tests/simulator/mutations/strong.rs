//! The rules of write mode `Strong`, broken one at a time: a history that nothing explains shows each. That a lease is
//! counted from its question is checked in src/cache/consensus/lease.rs: chance seldom makes that difference.
//!
//! `MUTATION=Name` tries one, `MUTATION_RUNS` says how many runs it may survive, `SIM_SEED` is the first of them.

use muster_router::cache::replica::{Mutation, Rules};

use super::{catch_all, runs_control, seeds};
use crate::linearizable::history::is_linearizable;
use crate::linearizable::run::{execute, strong};
use crate::linearizable::survive::survive;
use crate::runner::{quietly, sized};

/// How many runs a mutation may survive; few in debug builds, which are slow.
const RUNS: u64 = sized(10, 300);
const OPERATIONS: usize = 1500;

/// The seeds that found a mutation.
const FOUND: &[(Mutation, u64)] = &[
    (Mutation::ReadWithoutLease, 1),
    (Mutation::CommitBeforeAll, 2),
    (Mutation::TakeoverUnderLease, 4),
    (Mutation::LeaseUnheard, 31),
    (Mutation::ServeBeforeAll, 111),
    (Mutation::DecideAlone, 2),
];

#[test]
fn every_broken_rule_of_strong_is_caught() {
    catch_all("strong", Mutation::STRONG, by_seed);
}

/// The seed that caught it, and how.
fn by_seed(mutation: Mutation) -> Option<String> {
    let mut operations = 0;
    seeds(FOUND, mutation, 0, RUNS).find_map(|seed| {
        let what = what_is_wrong(seed, mutation, &mut operations)?;
        if runs_control() {
            let intact = execute(&strong(seed, OPERATIONS, Rules::all()));
            let linearizable = intact.histories.iter().all(|history| is_linearizable(history));
            assert!(linearizable, "seed {seed} fails without a mutation");
        }
        Some(format!("seed {seed}, {operations} operations: {what}"))
    })
}

fn what_is_wrong(seed: u64, mutation: Mutation, operations: &mut usize) -> Option<String> {
    // in a debug build a node looks at its own state after every input, and may find it first
    let run = || execute(&strong(seed, OPERATIONS, Rules::broken(mutation)));
    match quietly(|| std::panic::catch_unwind(run)) {
        Ok(report) => {
            *operations += report.operations();
            let history = report.histories.iter().find(|history| !is_linearizable(history))?;
            Some(format!("{} of a key have no order", history.len()))
        }
        Err(panic) => Some(format!("a node says: {}", panic.downcast_ref::<String>()?)),
    }
}

/// The test of crashes notices what it is for.
#[test]
fn a_strong_write_that_not_all_owners_have_is_missed_after_crashes() {
    let lost = (1..=10).find_map(|seed| {
        let survival = survive(seed, 4, 2, 6, Rules::broken(Mutation::CommitBeforeAll));
        survival.lost.first().map(|lost| format!("seed {seed}: {lost}"))
    });
    println!("strong CommitBeforeAll, by crashes of all owners but one: {lost:?}");
    assert!(lost.is_some());
}

/// Who serves is looked at at each step, so that two at once are seen whatever they answer.
#[test]
fn two_that_serve_a_partition_in_one_epoch_are_noticed() {
    let rivals = (1..=10).find_map(|seed| {
        let run = || execute(&strong(seed, OPERATIONS, Rules::broken(Mutation::DecideAlone)));
        let report = quietly(|| std::panic::catch_unwind(run)).ok()?;
        report.rivals.first().map(|rivals| format!("seed {seed}: {rivals}"))
    });
    println!("strong DecideAlone, by who serves: {rivals:?}");
    assert!(rivals.is_some());
}
