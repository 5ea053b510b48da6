//! Checks single-key histories of the cache in virtual time, under crashes, restarts, splits, process pauses,
//! clock drift, drains and the loss of a majority of the voters. The nodes run in the cluster of the cache simulator.
//!
//! * `Strong`: under all these faults, each key's history is linearizable according to stateright's checker,
//!   atomic operations included. If the voters' crashes take every owner of a partition, the histories of
//!   its keys end there, and a node must report the loss.
//!   After crashes during a drain or a join, the cache continues without an operator (`windows.rs`).
//! * Default options, under one crash, pause, split or rollout at a time: the writes and atomic operations on each key
//!   are linearizable (`singles.rs`).
//! * `Sync` with quorum reads, under crashes and restarts: a read that begins after a write was acknowledged
//!   returns that write or a later one. This is weaker than linearizability. Reads that overlap a write may
//!   see the new value and then the old one, and both sides of a split may continue unless `expected_nodes`
//!   stops the minority.
//! * All modes: no two nodes serve a partition in one epoch, and after the faults end, every replica equals
//!   its primary's.
//!
//! `MUSTER_LINEAR_SEED` replays one seed, and `MUSTER_LINEAR_FROM` sets the first seed of a sweep.
//! `mutations/strong.rs` shows that these checks detect disabled rules.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, reason = "tests")]

pub(crate) mod failover;
mod faults;
pub(crate) mod history;
pub(crate) mod run;
pub(crate) mod singles;
pub(crate) mod survive;
pub(crate) mod windows;

use std::time::Instant;

use self::history::{Call, has_no_stale_read, is_linearizable};
use self::run::{Counts, Run, Schedule, execute, strong};
use self::singles::singles;
use self::survive::survive;
use self::windows::window;
use muster_router::cache::{CacheConfig, ReadMode, WriteMode};
use muster_router::testing::cache::Rules;

use crate::runner::{number, profile, sized};

/// The number of seeds, and the operations (or crash rounds) per seed.
const STRONG: (u64, usize) = sized((4, 1200), (100, 2200));
const WINDOWS: (u64, usize) = sized((8, 30), (800, 100));
const SINGLES: (u64, usize) = sized((1, 6000), (12, 6000));
const SYNC: (u64, usize) = sized((2, 600), (20, 2000));
const SURVIVE: (u64, usize) = sized((1, 6), (6, 20));
/// The number of seeds up to which a shorter sweep from `MUSTER_LINEAR_FROM` continues for the sake of coverage.
const MAX_SEEDS_FOR_COVERAGE: u64 = 64;

fn command(name: &str, seed: u64) -> String {
    let profile = profile();
    format!(
        "MUSTER_LINEAR_SEED={seed} cargo test {profile}--all-features --test simulator \
         linearizable::{name} -- --nocapture"
    )
}

/// Returns `MUSTER_LINEAR_SEED` alone, or else `count` consecutive seeds.
fn seeds(count: u64) -> Vec<u64> {
    if let Some(seed) = number("MUSTER_LINEAR_SEED") {
        return vec![seed];
    }
    let first = number("MUSTER_LINEAR_FROM").unwrap_or(0);
    (first..first + count).collect()
}

/// Runs the seeds and asserts that `judge` accepts every history. Returns their counts and the number of
/// operations.
///
/// A sweep must also satisfy `is_covered`. A few arbitrary seeds can miss a kind of fault, so a sweep from
/// `MUSTER_LINEAR_FROM` adds seeds until it does. Every history of every seed is judged.
fn check_histories(
    name: &str,
    what: &str,
    (runs, operations): (u64, usize),
    prepare: impl Fn(u64, usize) -> Run,
    judge: impl Fn(&[Call]) -> bool,
    is_covered: impl Fn(&Counts) -> bool,
) -> (Counts, usize) {
    let began = Instant::now();
    let may_continue = number("MUSTER_LINEAR_FROM").is_some();
    let seeds = seeds(if may_continue { runs.max(MAX_SEEDS_FOR_COVERAGE) } else { runs });
    let first = seeds[0];
    let mut last = first;
    println!("{what}: seeds from {first}; replay one with {}", command(name, first));
    let (mut total, mut histories, mut count, mut violations) = (Counts::default(), 0, 0, Vec::new());
    for seed in seeds {
        if seed >= first + runs && is_covered(&total) {
            break;
        }
        last = seed;
        let report = execute(&prepare(seed, operations), &mut total);
        let failed = report.violation.iter().map(ToString::to_string).chain(report.dual_primaries.clone());
        violations.extend(failed.map(|what| format!("{}\n{what}", command(name, seed))));
        for history in report.histories.iter().filter(|history| !judge(history)) {
            violations.push(format!("{}\n{history:?}", command(name, seed)));
        }
        histories += report.histories.len();
        count += report.operations();
    }
    println!(
        "{what}: seeds to {last}, {histories} histories, {count} operations, {} violations; {total:?}; {:.1?}",
        violations.len(),
        began.elapsed()
    );
    assert!(violations.is_empty(), "{}", violations[..violations.len().min(10)].join("\n\n"));
    assert!(total.replicas_compared > 0, "no replica was compared");
    assert!(!is_full_sweep() || is_covered(&total), "too few faults or changes of the group: {total:?}");
    (total, count)
}

/// True unless a single seed is replayed. Assertions on totals apply only to a full sweep.
fn is_full_sweep() -> bool {
    number("MUSTER_LINEAR_SEED").is_none()
}

#[test]
fn strong_histories_are_linearizable_per_key() {
    let prepare = |seed, operations| strong(seed, operations, Rules::all());
    let name = "strong_histories_are_linearizable_per_key";
    let is_covered = |total: &Counts| {
        let faults = [total.crashes, total.cuts, total.pauses, total.in_doubt];
        let Counts { drains, joins, promotions, demotions, replacements, inherited, .. } = *total;
        let changes = [drains, joins, promotions, demotions, replacements, inherited];
        faults.iter().all(|seen| *seen > 0) && changes.iter().all(|seen| *seen as u64 > STRONG.0 / 10)
    };
    let (total, count) = check_histories(name, "strong", STRONG, prepare, is_linearizable, is_covered);
    if is_full_sweep() {
        let enough = cfg!(debug_assertions) || count >= 100_000;
        assert!(
            enough && total.acknowledged > count / 6 && total.read > count / 4,
            "too few operations succeeded"
        );
        let Counts { put_if_absent, compare_and_set, compare_and_delete, increment, mismatches, .. } = total;
        let atomic = [put_if_absent, compare_and_set, compare_and_delete, increment, mismatches];
        assert!(atomic.iter().all(|succeeded| *succeeded > count / 200), "too few atomic operations");
    }
}

#[test]
fn strong_recovers_from_crashes_during_a_change_of_the_voters() {
    let prepare = |seed, operations| window(seed, operations, Rules::all());
    let name = "strong_recovers_from_crashes_during_a_change_of_the_voters";
    let is_covered = |total: &Counts| total.new_groups as u64 > WINDOWS.0 / 8;
    let (total, count) = check_histories(name, "windows", WINDOWS, prepare, is_linearizable, is_covered);
    if is_full_sweep() {
        assert!(total.acknowledged > count / 6 && total.read > count / 4, "too few operations succeeded");
    }
}

// Catches: a new owner that drops its replica when the primary crashes, before it has learned that it is an owner
#[test]
fn a_learner_keeps_its_replica_while_it_may_have_become_an_owner() {
    let report = execute(&window(1_798_433_734, 100, Rules::all()), &mut Counts::default());
    assert!(report.violation.is_none(), "{:?}", report.violation);
    assert!(report.histories.iter().all(|history| is_linearizable(history)));
}

// Catches: a partition that restarts empty, although the draining node that its last config has dropped still runs
#[test]
fn a_former_owner_restarts_a_partition_with_its_replica() {
    let report = execute(&window(1_798_761_383, 100, Rules::all()), &mut Counts::default());
    assert!(report.violation.is_none(), "{:?}", report.violation);
    assert!(report.histories.iter().all(|history| is_linearizable(history)));
}

// Catches: a leader that never repeats a snapshot, which a member has dropped while it had promised another group
#[test]
fn a_member_that_has_dropped_its_snapshot_gets_another() {
    let report = execute(&window(1_798_737_078, 100, Rules::all()), &mut Counts::default());
    assert!(report.violation.is_none(), "{:?}", report.violation);
    assert!(report.histories.iter().all(|history| is_linearizable(history)));
}

// Catches: a write that is executed again after a change of primary, or that a deposed primary merges later
#[test]
fn the_writes_of_a_default_cache_are_linearizable_through_one_fault_at_a_time() {
    let prepare = |seed, operations| singles(seed, operations, Rules::all());
    let name = "the_writes_of_a_default_cache_are_linearizable_through_one_fault_at_a_time";
    let is_covered =
        |total: &Counts| [total.crashes, total.cuts, total.pauses, total.drains].iter().all(|seen| *seen > 0);
    let (total, count) = check_histories(name, "singles", SINGLES, prepare, is_linearizable, is_covered);
    if is_full_sweep() {
        let Counts { put_if_absent, compare_and_set, compare_and_delete, increment, mismatches, .. } = total;
        let atomic = [put_if_absent, compare_and_set, compare_and_delete, increment, mismatches];
        assert!(atomic.iter().all(|succeeded| *succeeded > count / 200), "too few atomic operations");
    }
}

#[test]
fn a_quorum_read_sees_every_sync_write_that_was_acknowledged_before_it_began() {
    let prepare = |seed: u64, operations| {
        let config = CacheConfig::new("recent")
            .partitions(3)
            .replicas(3)
            .write_mode(WriteMode::Sync)
            .read_mode(ReadMode::Quorum);
        let nodes = 3 + (seed % 3) as usize;
        Run {
            nodes,
            config,
            schedule: Schedule::Random { replaces_groups: false },
            seed,
            operations,
            rules: Rules::all(),
        }
    };
    println!(
        "sync writes, quorum reads: without a split, a read that begins after a write was acknowledged \
         sees it or a later one; reads that overlap a write may see either value, in any order"
    );
    let name = "a_quorum_read_sees_every_sync_write_that_was_acknowledged_before_it_began";
    let is_covered = |total: &Counts| total.crashes > 0;
    let (total, count) =
        check_histories(name, "sync and quorum", SYNC, prepare, has_no_stale_read, is_covered);
    if is_full_sweep() {
        assert!(total.acknowledged > count / 6 && total.read > count / 4);
    }
}

#[test]
fn strong_writes_survive_replicas_minus_1_crashes_at_a_time_with_re_replication_in_between() {
    let (runs, rounds) = SURVIVE;
    for (nodes, replicas) in [(4, 2), (7, 3)] {
        let began = Instant::now();
        let (mut acknowledged, mut read, mut crashes, mut lost) = (0, 0, 0, Vec::new());
        let mut fewest = nodes;
        for seed in seeds(runs) {
            let survival = survive(seed, nodes, replicas, rounds, Rules::all());
            acknowledged += survival.acknowledged;
            read += survival.read;
            crashes += survival.crashes;
            fewest = fewest.min(survival.crashes_by_node.len());
            lost.extend(survival.lost.iter().map(|lost| format!("seed {seed}: {lost}")));
        }
        println!(
            "{nodes} nodes, replicas {replicas}: {acknowledged} writes acknowledged, {crashes} crashes, \
             {} at a time, {read} reads, {} lost; at least {fewest} nodes crashed in each of {} runs; {:.1?}",
            replicas - 1,
            lost.len(),
            seeds(runs).len(),
            began.elapsed()
        );
        assert!(lost.is_empty(), "{lost:#?}");
        assert!(acknowledged > 0 && crashes >= rounds * (replicas - 1));
        // More nodes must crash than a partition has replicas, so that survival depends on re-replication.
        assert!(fewest > replicas, "too few distinct nodes crashed");
    }
}

// Catches: a schedule that crashes the same two nodes in every round
#[test]
fn the_rounds_of_crashes_cover_more_nodes_than_a_partition_has_replicas() {
    let survival = survive(1_799_455_622, 4, 2, 6, Rules::all());
    assert!(survival.lost.is_empty(), "{:#?}", survival.lost);
    assert!(survival.crashes_by_node.len() > 2, "{:?}", survival.crashes_by_node);
}

#[test]
fn one_seed_is_one_run() {
    let run = || {
        let report = execute(&strong(4, 300, Rules::all()), &mut Counts::default());
        (report.trace, format!("{:?}", report.histories))
    };
    assert_eq!(run(), run());
}
