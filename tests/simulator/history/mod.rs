//! Message history under seeded faults: real nodes on the memory network, on a paused clock.
//!
//! `SIM_SEED` is the first seed and `SIM_RUNS` the number of seeds per scenario. A seed fixes the faults, the
//! delays and the workload. The nodes' hash seeds stay random, so a replay can differ in detail.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod oracle;
mod world;

use muster_router::history::HistoryConfig;
use muster_router::testing::cache::{draw_majority, draw_zones};
use muster_router::testing::history::{MergeMutation, Mutation};

use crate::runner::{number, sized};
use world::{Release, Scenario, run};

/// A cluster keeps records for as long as it has a node of release 0.2.0.
const RELEASES: [Release; 2] = [Release::Current, Release::Older];

fn sweep(scenario: Scenario, test: &str) {
    for release in RELEASES {
        sweep_from(release, scenario, test);
    }
}

fn sweep_from(release: Release, scenario: Scenario, test: &str) {
    let first = number("SIM_SEED").unwrap_or(1);
    let (mut published, mut received, mut resets, mut moved, mut removed) = (0, 0, 0, 0, 0);
    for seed in first..first + number("SIM_RUNS").unwrap_or(sized(1, 100)) {
        let seed = draw_majority(draw_zones(seed));
        let report = run(release, scenario, seed, &|config| config).unwrap_or_else(|failure| {
            panic!(
                "{failure}\nreplay: SIM_SEED={seed} SIM_RUNS=1 cargo test --all-features --test simulator \
                 history::{test}"
            )
        });
        published += report.published;
        received += report.received;
        resets += report.resets;
        moved += report.moved;
        removed += report.removed;
    }
    println!(
        "{scenario:?}, {release:?}: {published} published, {received} received, {resets} resets, {moved} moved, {removed} removed"
    );
    // Subscribers never see the messages that a clear takes before they arrive.
    assert!(published > 0 && received > if scenario.has_edits() { 0 } else { published });
    assert_eq!(removed > 0, scenario.has_edits());
}

// Catches: delivering in the order of arrival; a reset without a cause.
#[test]
fn without_faults_all_subscribers_see_one_order() {
    sweep(Scenario::Calm, "without_faults");
}

// Catches: a reset, a hole or a failed publish at a hand-over.
#[test]
fn a_rolling_restart_causes_no_reset() {
    sweep(Scenario::Rolling, "a_rolling_restart");
}

// Catches: showing or acknowledging a message that no backup has; appending twice after a takeover.
#[test]
fn single_crashes_cause_no_reset() {
    sweep(Scenario::Crashes, "single_crashes");
}

// Catches: serving a stale replica before the merge; a read on the minority side that wins the merge.
#[test]
fn with_expected_nodes_an_isolated_node_causes_no_reset() {
    sweep(Scenario::Isolation, "with_expected_nodes");
}

// Catches: an append that the isolated primary could not commit, and that wins the merge.
#[test]
fn an_isolated_node_that_does_not_publish_causes_no_reset() {
    sweep(Scenario::IdleIsolation, "an_isolated_node_that");
}

// Catches: one position for two messages; a subscriber that stays in a losing epoch, or leaves it silently.
#[test]
fn under_any_faults_each_hole_has_a_reset() {
    sweep(Scenario::Chaos, "under_any_faults");
}

// Catches: a message of a losing side that is missing, doubled, unmarked or out of order.
#[test]
fn splits_lose_no_message() {
    sweep(Scenario::Splits, "splits_lose");
}

// Catches: a merge that the next primary does not finish, or repeats.
#[test]
fn a_crash_during_the_merge_loses_no_message() {
    sweep(Scenario::CrashInMerge, "a_crash_during");
}

// Catches: a message that a minority acknowledges, or whose position changes at the heal.
#[test]
fn with_a_required_majority_splits_cause_no_reset() {
    sweep(Scenario::RequiredMajority, "with_a_required_majority");
}

// Catches: a reset or a buffered message after a removal; a page that repeats or skips a message.
#[test]
fn removals_through_crashes_cause_no_reset() {
    sweep(Scenario::EditsInCrashes, "removals_through");
}

// Catches: a removed or cleared message that returns through a merge; a later message that a clear takes.
#[test]
fn edits_on_any_side_of_a_split_last() {
    sweep(Scenario::EditsInSplits, "edits_on_any_side");
}

// Catches: a cluster that stays a minority after a rollout; a message that a node behind a refusing proxy loses.
#[test]
fn rollouts_under_new_names_lose_no_message() {
    sweep(Scenario::NewNames, "rollouts_under");
}

// Catches: a message that is lost because no side was the majority.
#[test]
fn nodes_that_are_all_cut_off_lose_no_message() {
    sweep(Scenario::AllCutOff, "nodes_that_are_all");
}

// Catches: a younger cluster whose log continues, because it is larger or has the later epochs.
#[test]
fn a_younger_cluster_causes_no_reset_in_the_older() {
    sweep(Scenario::Newcomers, "a_younger_cluster");
}

// Catches: a side that continues by `accept_loss` under the channel epochs of the other.
#[test]
fn a_side_that_accepts_the_loss_keeps_its_messages() {
    sweep(Scenario::AcceptedLoss, "a_side_that_accepts");
}

// Catches: a message, position or key that the import loses or doubles, also beside a fault.
#[test]
fn an_upgrade_with_a_fault_during_the_import_causes_no_reset() {
    sweep_from(Release::Older, Scenario::Upgrade, "an_upgrade_with");
}

fn is_caught(mutation: Mutation, scenario: Scenario, by: &[&str]) {
    for release in RELEASES {
        search(release, mutation, &|config| mutation.apply(config), scenario, by);
    }
}

fn is_caught_in_merges(release: Release, mutation: MergeMutation, scenario: Scenario, by: &[&str]) {
    search(release, mutation, &|config| mutation.apply(config), scenario, by);
}

fn search(
    release: Release,
    mutation: impl std::fmt::Debug,
    apply: &dyn Fn(HistoryConfig) -> HistoryConfig,
    scenario: Scenario,
    by: &[&str],
) {
    let failure = (number("SIM_SEED").unwrap_or(1)..)
        .take(200)
        .find_map(|seed| run(release, scenario, seed, apply).err());
    let failure = failure.unwrap_or_else(|| panic!("{mutation:?} was not caught in {release:?}"));
    println!("{mutation:?}: seed {}: {}", failure.seed, failure.violation);
    assert!(by.iter().any(|name| failure.violation.starts_with(name)), "{failure}");
    if let Err(unmutated) = run(release, scenario, failure.seed, &|config| config) {
        panic!("the seed also fails without {mutation:?}: {unmutated}");
    }
}

// Catches: an oracle or a fault model that is too weak for the rule that each mutation disables.
mod mutations {
    use super::*;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn async_append() {
        is_caught(Mutation::AsyncAppend, Scenario::Crashes, &["reset", "missed", "channel"]);
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn retry_as_new() {
        is_caught(Mutation::RetryAsNew, Scenario::Isolation, &["duplicate"]);
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn arrival_order() {
        is_caught(Mutation::ArrivalOrder, Scenario::Calm, &["hole"]);
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn no_check() {
        is_caught(Mutation::NoCheck, Scenario::Isolation, &["stuck"]);
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn silent_trim() {
        is_caught(Mutation::SilentTrim, Scenario::Chaos, &["hole"]);
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn silent_loss() {
        is_caught(Mutation::SilentLoss, Scenario::Chaos, &["hole", "order"]);
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn keep_buffers() {
        is_caught(Mutation::KeepBuffers, Scenario::EditsInCrashes, &["buffered"]);
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn overlapping_pages() {
        is_caught(Mutation::OverlappingPages, Scenario::EditsInCrashes, &["page"]);
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn empty_start() {
        is_caught(Mutation::EmptyStart, Scenario::RequiredMajority, &["reset", "missed", "lost"]);
    }

    macro_rules! merge_mutations {
        ($scenario:ident, $($test:ident: $mutation:ident by $by:expr,)*) => {$(
            #[test]
            #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
            fn $test() {
                for release in RELEASES {
                    is_caught_in_merges(release, MergeMutation::$mutation, Scenario::$scenario, &$by);
                }
            }
        )*};
    }

    merge_mutations! {
        EditsInSplits,
        ignore_removals: IgnoreRemovals by ["returned"],
        ignore_clears: IgnoreClears by ["returned"],
    }

    merge_mutations! {
        Splits,
        discard_loser: DiscardLoser by ["lost", "missed"],
        ignore_origins: IgnoreOrigins by ["duplicate"],
        ignore_keys: IgnoreKeys by ["duplicate"],
        forget_moved: ForgetMoved by ["duplicate"],
        forget_trimmed: ForgetTrimmed by ["duplicate"],
        unmarked: Unmarked by ["unmarked"],
    }

    // Only records wait for a read to merge them.
    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn no_sweep() {
        is_caught_in_merges(Release::Older, MergeMutation::NoSweep, Scenario::Splits, &["unmerged"]);
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
    fn keep_generation() {
        for scenario in [Scenario::Splits, Scenario::AcceptedLoss, Scenario::Chaos] {
            is_caught_in_merges(Release::Current, MergeMutation::KeepGeneration, scenario, &["channel"]);
        }
    }
}

// Catches: a partition that stalls because all its owners have restarted, and the candidate knows only their new config
#[test]
fn nodes_that_restart_while_the_survivor_is_frozen_serve_every_partition() {
    for release in RELEASES {
        run(release, Scenario::Chaos, 1_798_433_431, &|config| config)
            .unwrap_or_else(|failure| panic!("{failure}"));
    }
}
