//! Deletes that must stay in effect: against running loads, and in a partition that tombstones fill during a split.
//! `SIM_SEED` and `SIM_RUNS` choose the seeds.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_router::cache::{CacheConfig, PartitionId, Term, WriteMode};
use muster_router::testing::cache::{Harness, KeyOp, Outcome, Rules};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::Random;

use crate::runner::{number, sized};

const TIMEOUT: Duration = Duration::from_secs(4);
const KEYS: usize = 4;

const fn ms(millis: usize) -> Duration {
    Duration::from_millis(millis as u64)
}

/// Callers that load rows of a database, whose value counts their changes, and invalidate each change. No read may
/// return a row from before an acknowledged invalidation, while nodes crash, drain and return one at a time.
///
/// Returns the number of loaded rows that reads found.
pub(crate) fn run_loads(seed: u64, rules: Rules) -> Result<u64, Violation> {
    let mut random = Random::new(seed);
    let mut config = CacheConfig::new("c").partitions(2);
    if cfg!(feature = "consensus") && seed.is_multiple_of(2) {
        config = config.write_mode(WriteMode::Strong).expected_nodes(Some(3));
    }
    let mut cluster = Harness::new(4, config, rules, seed)?;
    let (mut rows, mut invalidated, mut found) = ([0; KEYS], [0; KEYS], 0);
    // By ticket: the key, the operation, and the row that it invalidates or the least one that it may read.
    let mut pending: BTreeMap<u64, (usize, KeyOp, i64)> = BTreeMap::new();
    let mut loading: Vec<(usize, KeyOp)> = Vec::new();
    for step in 0..300 {
        let running = cluster.running();
        let (place, key) = (running[random.below(running.len())], random.below(KEYS));
        if step % 40 == 20 && cluster.is_stable() {
            match (0..4).find(|place| !running.contains(place)) {
                Some(stopped) => cluster.start(stopped)?,
                None if random.one_in(2) => cluster.crash(place)?,
                None => _ = cluster.drain(place)?,
            }
        }
        let (key, op, row) = match random.below(8) {
            0 => {
                rows[key] += 1;
                (key, if random.one_in(2) { KeyOp::Delete } else { KeyOp::DeleteMatch }, rows[key])
            }
            1 | 2 => (key, KeyOp::BeginLoad(step), 0),
            3 | 4 if !loading.is_empty() => {
                let (key, op) = loading.swap_remove(random.below(loading.len()));
                (key, op, 0)
            }
            _ => (key, KeyOp::Get, invalidated[key]),
        };
        pending.extend(cluster.begin(place, key as i64, op, TIMEOUT)?.map(|ticket| (ticket, (key, op, row))));
        let end = cluster.now() + ms(random.between(1, 60));
        while cluster.now() < end {
            for (ticket, result) in cluster.run_until(end)? {
                let (Some((key, op, row)), Ok(outcome)) = (pending.remove(&ticket), result) else { continue };
                match op {
                    KeyOp::Delete | KeyOp::DeleteMatch => invalidated[key] = row.max(invalidated[key]),
                    KeyOp::BeginLoad(_) => {
                        let finish = |fence| (key, KeyOp::FinishLoad(rows[key], fence));
                        loading.extend(KeyOp::fence_of(&outcome).map(finish));
                    }
                    KeyOp::Get => match value_of(&outcome) {
                        Some(read) if read < row => {
                            return Err(Violation::new(
                                "stale",
                                format!("key {key} has row {read}, not {row}"),
                            ));
                        }
                        read => found += u64::from(read.is_some()),
                    },
                    _ => {}
                }
            }
        }
    }
    Ok(found)
}

fn value_of(outcome: &Outcome) -> Option<i64> {
    let Outcome::Records(records) = outcome else { return None };
    records.first()?.get(1).and_then(Term::as_int)
}

/// Runs one operation to its end, and returns its outcome unless it failed.
fn call(cluster: &mut Harness, place: usize, key: i64, op: KeyOp) -> Result<Option<Outcome>, Violation> {
    let Some(ticket) = cluster.begin(place, key, op, TIMEOUT)? else { return Ok(None) };
    loop {
        let ended = cluster.run_until(cluster.now() + TIMEOUT)?;
        if let Some((_, result)) = ended.into_iter().find(|(ended, _)| *ended == ticket) {
            return Ok(result.ok());
        }
    }
}

/// Cuts one owner off. Each side deletes a record, and then more absent keys than the partition has room for. Neither
/// record may return at the heal.
///
/// Returns the number of the two deletes that were acknowledged.
pub(crate) fn run_full_split(seed: u64, rules: Rules) -> Result<u64, Violation> {
    let mut random = Random::new(seed);
    let config = CacheConfig::new("c")
        .partitions(1)
        .max_record_len(1024)
        .max_partition_bytes(4096)
        .require_majority(false);
    let mut cluster = Harness::new(3, config, rules, seed)?;
    let mut sides = cluster.owners(PartitionId::new(0));
    sides.rotate_left(random.below(2));
    for key in 0..2 {
        call(&mut cluster, sides[0], key, KeyOp::Put(1))?;
    }
    let lone = sides[0];
    cluster.set_cut(|a, b| a == lone || b == lone);
    cluster.run_for(ms(random.between(5_000, 25_000)))?;
    let mut deleted = Vec::new();
    for (key, place) in (0..).zip(sides) {
        deleted.extend(call(&mut cluster, place, key, KeyOp::Delete)?.map(|_| key));
        for absent in 0..40 {
            call(&mut cluster, place, 100 * (key + 1) + absent, KeyOp::Delete)?;
        }
    }
    // Up to beyond the time at which surplus tombstones would go if no merge were due.
    cluster.run_for(ms(random.between(0, 90_000)))?;
    cluster.set_cut(|_, _| false);
    cluster.run_for(ms(10_000))?;
    for key in &deleted {
        let read = call(&mut cluster, lone, *key, KeyOp::Get)?;
        if read != Some(Outcome::Records(Vec::new())) {
            return Err(Violation::new("resurrected", format!("deleted key {key} is read as {read:?}")));
        }
    }
    Ok(deleted.len() as u64)
}

/// Runs the seeds, and asserts that they have exercised the rule.
fn check(run: fn(u64, Rules) -> Result<u64, Violation>) {
    let (first, runs) = (number("SIM_SEED").unwrap_or(1), number("SIM_RUNS").unwrap_or(sized(2, 200)));
    let run = |seed| {
        let outcome = run(seed, Rules::all()).map_err(|fault| fault.to_string());
        assert!(outcome.is_ok(), "{outcome:?}\nreplay with SIM_SEED={seed} SIM_RUNS=1");
        outcome.unwrap_or(0)
    };
    let exercised: u64 = (first..first + runs).map(run).sum();
    assert!(exercised >= runs, "{exercised} in {runs} runs");
}

#[test]
fn no_load_stores_an_invalidated_row() {
    check(run_loads);
}

#[test]
fn a_full_partition_undoes_no_delete_in_a_split() {
    check(run_full_split);
}
