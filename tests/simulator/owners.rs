//! Partitioned services under seeded faults: real nodes on the memory network, on a paused clock.
//!
//! `SIM_SEED` is the first seed and `SIM_RUNS` the number of seeds per scenario. A seed fixes the faults, the
//! delays and the workload. The nodes' hash seeds stay random, so a replay can differ in detail.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod oracle;
mod world;

use muster_router::testing::owners::Mutation;

use crate::runner::{number, sized};
use world::{Scenario, run};

fn sweep(scenario: Scenario, test: &str) {
    let first = number("SIM_SEED").unwrap_or(1);
    let (mut calls, mut acquires, mut losses) = (0, 0, 0);
    for seed in first..first + number("SIM_RUNS").unwrap_or(sized(1, 100)) {
        let counts = run(scenario, seed, None).unwrap_or_else(|(violation, log)| {
            panic!(
                "seed {seed}: {violation}\n{log}\nreplay: SIM_SEED={seed} SIM_RUNS=1 cargo test --all-features \
                 --test simulator owners::{test} -- --include-ignored"
            )
        });
        (calls, acquires, losses) = (calls + counts.0, acquires + counts.1, losses + counts.2);
    }
    println!("{scenario:?}: {calls} calls, {acquires} acquires, {losses} announced losses");
    assert!(calls > 0 && acquires > 0);
}

// Catches: a failed call or a lost state in a join, a drain or the drop of a guard, also when they overlap.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn planned_changes_lose_nothing() {
    sweep(Scenario::Planned, "planned_changes");
}

// Catches: an unannounced loss; a token that falls when those who knew the last one are gone.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn crashes_are_announced() {
    sweep(Scenario::Crashes, "crashes_are");
}

// Catches: a takeover before the minority has released; a rival that survives the heal.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_split_has_one_owner_until_the_grace_period_ends() {
    sweep(Scenario::Splits, "a_split_has");
}

// Catches: a takeover from an owner that the others still reach.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_cut_link_makes_no_second_owner() {
    sweep(Scenario::Cuts, "a_cut_link");
}

// Catches: a drain, a takeover, a join or a call that waits for a broken link.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn partitions_move_while_links_stay_broken() {
    sweep(Scenario::LastingCuts, "partitions_move");
}

// Catches: a thawed owner that keeps its old token; faults in the middle of a hand-over.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn overlapping_faults_end_with_one_owner() {
    sweep(Scenario::Chaos, "overlapping_faults");
}

// Catches: an oracle or a fault model that is too weak for the rule that each mutation disables.
mod mutations {
    use super::*;

    macro_rules! caught {
        ($($test:ident: $mutation:ident in $scenario:ident by $by:literal,)*) => {$(
            #[test]
            #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
            fn $test() {
                let fails = |seed| Some((seed, run(Scenario::$scenario, seed, Some(Mutation::$mutation)).err()?));
                let caught = (1..=200).filter_map(fails).find(|(_, (violation, _))| violation.starts_with($by));
                let (seed, (violation, _)) = caught.expect("the mutation was not caught");
                println!("seed {seed}: {violation}");
            }
        )*};
    }

    caught! {
        keep_in_minority: KeepInMinority in Splits by "two owners",
        no_takeover_delay: NoTakeoverDelay in Splits by "two owners",
        ignore_members: IgnoreMembers in Cuts by "two owners",
        keep_token: KeepToken in Planned by "token",
        ignore_reports: IgnoreReports in Splits by "unsettled",
        silent_loss: SilentLoss in Crashes by "silent",
        retry_in_doubt: RetryInDoubt in Splits by "twice",
        no_farewell: NoFarewell in Planned by "failed",
        no_relay: NoRelay in LastingCuts by "unsettled",
        strand_partitions: StrandPartitions in LastingCuts by "lost state",
        both_ends_take_over: BothEndsTakeOver in LastingCuts by "two owners",
    }
}
