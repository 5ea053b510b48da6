//! Mutation testing of write mode `Strong`: each disabled rule must yield a history that is not linearizable, or
//! a cluster that does not recover.
//!
//! Random runs rarely show whether a lease is counted from its request, so a unit test in
//! `src/cache/consensus/lease.rs` covers that rule. `MUTATION`, `MUTATION_RUNS` and `SIM_SEED` work as in the
//! parent module.

use muster_router::testing::cache::{Mutation, Options, Rules, run, run_with_expiry};
use muster_router::testing::oracle::Violation;

use super::{catch_all, runs_control, seeds};
use crate::linearizable::failover::{
    read_at_a_deposed_primary, read_at_an_owner_that_missed_its_config, read_beside_restarted_voters,
    read_during_a_takeover, recovers_with_a_lagging_learner, recovers_with_a_learner_that_is_ahead,
    recovers_with_a_missing_owner,
};
use crate::linearizable::history::is_linearizable;
use crate::linearizable::run::{Counts, Report, execute, strong};
use crate::linearizable::survive::survive;
use crate::runner::{quietly, sized};

/// The default for `MUTATION_RUNS`.
const RUNS: u64 = sized(10, 300);
const OPERATIONS: usize = 1500;

/// A seed that is known to catch each mutation.
const KNOWN_SEEDS: &[(Mutation, u64)] = &[
    (Mutation::ReadWithoutLease, 4),
    (Mutation::CommitBeforeAll, 0),
    (Mutation::TakeoverUnderLease, 15),
    (Mutation::DecideAlone, 12),
    (Mutation::InheritanceDropped, 2),
];

#[test]
fn every_strong_mutation_is_caught() {
    catch_all("strong", Mutation::STRONG, |mutation| {
        by_script(mutation)
            .or_else(|| by_stall(mutation))
            .or_else(|| by_drain(mutation))
            .or_else(|| by_seed(mutation))
    });
}

/// Runs the mutation's scripted failover, if it has one, until a seed yields a history that is not linearizable.
/// That seed must pass without the mutation.
fn by_script(mutation: Mutation) -> Option<String> {
    let script = match mutation {
        Mutation::LeaseUnheard => read_at_a_deposed_primary,
        Mutation::ServeBeforeAll => read_during_a_takeover,
        Mutation::AbsentMemberIgnored => read_beside_restarted_voters,
        Mutation::ConfigNotStreamed => read_at_an_owner_that_missed_its_config,
        _ => return None,
    };
    let seed = (0..20).find(|seed| !is_linearizable(&script(*seed, Rules::broken(mutation))))?;
    let intact = script(seed, Rules::all());
    assert!(is_linearizable(&intact), "seed {seed} fails without a mutation: {intact:?}");
    Some(format!("scripted failover, seed {seed}: the history is not linearizable"))
}

/// Like [`by_script`], for the rules without which the cluster does not recover.
fn by_stall(mutation: Mutation) -> Option<String> {
    let recovers = match mutation {
        Mutation::LostMajorityIgnored | Mutation::NoticeIgnored => recovers_with_a_lagging_learner,
        Mutation::LeaderAwaitedForever => recovers_with_a_learner_that_is_ahead,
        Mutation::MissingOwnerAbandoned => recovers_with_a_missing_owner,
        _ => return None,
    };
    let seed = (0..20).find(|seed| !recovers(*seed, Rules::broken(mutation)))?;
    assert!(recovers(seed, Rules::all()), "seed {seed} does not recover without a mutation");
    Some(format!("scripted failover, seed {seed}: the cluster does not recover"))
}

/// Runs the schedule in which the last voters drain, for the rules without which they cause a false report of a loss.
fn by_drain(mutation: Mutation) -> Option<String> {
    let violation_under: fn(Rules) -> Option<Violation> = match mutation {
        Mutation::MissingOwnerAbandoned => |rules| {
            run(&Options::of_seed(1_798_512_630).rules(rules).unshortened()).err().map(|it| it.violation)
        },
        Mutation::LostOwnerAbandoned => {
            |rules| run_with_expiry(&Options::of_seed(1_798_515_430).rules(rules).steps(400)).err()
        }
        _ => return None,
    };
    assert!(violation_under(Rules::all()).is_none(), "the schedule fails without a mutation");
    Some(violation_under(Rules::broken(mutation))?.to_string().chars().take(110).collect())
}

/// Finds the first seed that catches the mutation, and describes the failure.
fn by_seed(mutation: Mutation) -> Option<String> {
    let mut operations = 0;
    seeds(KNOWN_SEEDS, mutation, 0, RUNS).find_map(|seed| {
        let what = find_failure(seed, mutation, &mut operations)?;
        if runs_control() {
            let intact = execute(&strong(seed, OPERATIONS, Rules::all()), &mut Counts::default());
            let linearizable = intact.histories.iter().all(|history| is_linearizable(history));
            assert!(linearizable && intact.violation.is_none(), "seed {seed} fails without a mutation");
        }
        Some(format!("seed {seed}, {operations} operations: {what}"))
    })
}

/// Runs one seed with the mutation. Returns `None` if a node fails one of its own assertions first.
fn run_mutated(seed: u64, mutation: Mutation) -> Option<Report> {
    let run = || execute(&strong(seed, OPERATIONS, Rules::broken(mutation)), &mut Counts::default());
    quietly(|| std::panic::catch_unwind(run)).ok()
}

/// Runs one seed with the mutation, adds to the count of `operations`, and describes the failure, if any.
fn find_failure(seed: u64, mutation: Mutation, operations: &mut usize) -> Option<String> {
    let report = run_mutated(seed, mutation)?;
    *operations += report.operations();
    let history = report.histories.iter().find(|history| !is_linearizable(history))?;
    Some(format!("a history of {} operations is not linearizable", history.len()))
}

/// Tests the crash scenario itself: it must detect a write that was acknowledged too early.
#[test]
fn a_strong_write_acknowledged_too_early_is_detected_after_crashes() {
    let lost = (1..=10).find_map(|seed| {
        let survival = survive(seed, 4, 2, 6, Rules::broken(Mutation::CommitBeforeAll));
        survival.lost.first().map(|lost| format!("seed {seed}: {lost}"))
    });
    println!("strong CommitBeforeAll, by crashes of all owners but one: {lost:?}");
    assert!(lost.is_some());
}

/// The harness records the serving node after every input, so it detects two primaries in one epoch even if
/// the histories are linearizable.
#[test]
fn two_primaries_in_one_epoch_are_detected() {
    let dual_primaries = (4..=13).find_map(|seed| {
        run_mutated(seed, Mutation::DecideAlone)?
            .dual_primaries
            .map(|dual_primaries| format!("seed {seed}: {dual_primaries}"))
    });
    println!("strong DecideAlone, by two primaries in one epoch: {dual_primaries:?}");
    assert!(dual_primaries.is_some());
}
