//! Seeded simulations of a cache whose records expire and are evicted. `SIM_SEED` sets the first seed, and
//! `SIM_RUNS` their number.

use muster_router::testing::cache::{Options, run_with_expiry};

use crate::runner::number;

#[test]
fn no_schedule_returns_an_expired_or_replaced_record() {
    let (first, runs) = (number("SIM_SEED").unwrap_or(1), number("SIM_RUNS").unwrap_or(8));
    let (mut read, mut expired, mut evicted) = (0, 0, 0);
    for seed in first..first + runs {
        let tally = run_with_expiry(&Options::of_seed(seed).steps(400))
            .unwrap_or_else(|violation| panic!("{violation}\nreplay with SIM_SEED={seed} SIM_RUNS=1"));
        (read, expired, evicted) = (read + tally.read, expired + tally.expired, evicted + tally.evicted);
    }
    println!("records read before their deadline {read}, expired {expired}, evicted {evicted}");
    // Guard against a vacuous pass.
    assert!(runs < 8 || (read > 0 && expired > 0 && evicted > 0));
}

// Catches: a final check that takes two clusters for one at rest, while the older still waits for its majority.
#[test]
fn an_older_minority_joins_the_younger_cluster() {
    run_with_expiry(&Options::of_seed(1_798_705_778).steps(400)).unwrap();
}

// Catches: a merge that reports a conflict for a record that has expired on only one side.
#[test]
fn a_record_does_not_conflict_with_itself() {
    run_with_expiry(&Options::of_seed(1_798_760_924).steps(400)).unwrap();
}

// Catches: a simulated scope that stays in dispute after the last fault, so that a former minority keeps its tombstones.
#[test]
fn a_dispute_ends_without_a_change_of_the_view() {
    run_with_expiry(&Options::of_seed(1_798_771_319).steps(400)).unwrap();
}

// Catches: a simulated operator whose only call comes before two clusters have joined, and so before the stall.
#[test]
fn one_accept_loss_resumes_a_partition_that_stalls_when_two_clusters_join() {
    run_with_expiry(&Options::of_seed(1_798_789_240).steps(400)).unwrap();
}

// Catches: a simulated scope that keeps a node in its view for good, because that has stopped during a brief break.
#[test]
fn a_node_that_stops_during_a_break_leaves_the_view() {
    run_with_expiry(&Options::of_seed(1_798_843_857).steps(400)).unwrap();
}

// Catches: drains that end a consensus group just after its founding, so that its successor reports a loss.
#[test]
#[cfg(feature = "consensus")]
fn drains_spare_a_group_that_has_just_been_established() {
    run_with_expiry(&Options::of_seed(1_798_868_510).steps(400)).unwrap();
}

// Catches: an owner that takes its own primary's stride for another side's, and then stalls despite `AnySide`.
#[test]
fn the_last_owner_continues_after_a_stride_that_included_it() {
    run_with_expiry(&Options::of_seed(1_798_857_019).steps(400)).unwrap();
}
