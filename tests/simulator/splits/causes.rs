//! Network faults without a crash. A write may then be missing only because a rival write to its key has won.
//!
//! No report excuses a loss here.

use std::collections::BTreeMap;
use std::ops::Range;

use muster_router::cache::{Applied, CacheConfig, CacheError, Term};
use muster_router::testing::cache::{
    Harness, KeyOp, Outcome, Rules, accepts_replacements, draw_majority, majority_of, with_replacements,
};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::Random;

use super::ms;
use super::replacements::shut_down;
use crate::runner::{number, sized};

type Checked = Result<(), Violation>;
type Results = BTreeMap<i64, Result<Outcome, CacheError>>;

/// The keys that every side writes.
const SHARED: Range<i64> = 0..12;
/// The keys that are written only before the fault.
const UNTOUCHED: Range<i64> = 20..32;
/// The keys that are deleted before the fault.
const DELETED: Range<i64> = 40..52;

/// Returns the keys that only the node at `place` writes.
fn own_keys(place: usize) -> Range<i64> {
    let first = 100 * (place as i64 + 1);
    first..first + 12
}

/// How a write ranks against the earlier ones to its key.
#[derive(Clone, Copy)]
enum Rank {
    Wins,
    /// No side is the majority, so any of them may win.
    Ties,
    Loses,
}

struct Run {
    cluster: Harness,
    random: Random,
    /// The values that each key may have in the end.
    allowed: BTreeMap<i64, Vec<Option<i64>>>,
    last_value: i64,
}

impl Run {
    fn new(places: usize, seed: u64, mut random: Random) -> Result<Self, Violation> {
        let mut config = CacheConfig::new("causes")
            .partitions(4)
            .replicas(random.between(2, 3))
            .tombstone_ttl(ms(1000))
            .loss_grace(ms(3000));
        config.require_majority = majority_of(seed, seed.is_multiple_of(2));
        let config = with_replacements(config, accepts_replacements(seed));
        let mut cluster = Harness::new(places, config, Rules::all(), seed)?;
        cluster.linger_after_drains();
        cluster.refuse_dials(random.one_in(3));
        Ok(Self { cluster, random, allowed: BTreeMap::new(), last_value: 0 })
    }

    fn apply(&mut self, place: usize, keys: Vec<i64>, op: KeyOp) -> Result<Results, Violation> {
        let mut pending = BTreeMap::new();
        for key in keys {
            pending.extend(self.cluster.begin(place, key, op, ms(2000))?.map(|ticket| (ticket, key)));
        }
        let mut results = Results::new();
        while !pending.is_empty() {
            for (ticket, result) in self.cluster.run_until(self.cluster.now() + ms(100))? {
                results.extend(pending.remove(&ticket).map(|key| (key, result)));
            }
        }
        Ok(results)
    }

    /// Returns the number of acknowledged writes.
    fn write(
        &mut self,
        place: usize,
        keys: Range<i64>,
        value: Option<i64>,
        rank: Rank,
    ) -> Result<usize, Violation> {
        let results = self.apply(place, keys.collect(), value.map_or(KeyOp::Delete, KeyOp::Put))?;
        for (key, result) in &results {
            let allowed = self.allowed.entry(*key).or_insert_with(|| vec![None]);
            match (result, rank) {
                (Err(error), _) if error.applied() == Applied::No => {}
                (Ok(_), Rank::Wins) => *allowed = vec![value],
                (Ok(_), Rank::Ties) => {
                    allowed.retain(|earlier| *earlier != Some(0));
                    allowed.push(value);
                }
                (_, Rank::Loses) => {}
                (Err(_), _) => allowed.push(value),
            }
        }
        Ok(results.values().filter(|result| result.is_ok()).count())
    }

    fn put(&mut self, place: usize, keys: Range<i64>, rank: Rank) -> Result<usize, Violation> {
        self.last_value += 1;
        self.write(place, keys, Some(self.last_value), rank)
    }

    /// Writes zeros, and leaves purged tombstones behind, as any cache that has run for a while.
    fn fill(&mut self, place: usize) -> Checked {
        for keys in [SHARED, UNTOUCHED, DELETED] {
            self.write(place, keys, Some(0), Rank::Wins)?;
        }
        self.write(place, DELETED, None, Rank::Wins)?;
        self.cluster.run_for(ms(3000))
    }

    /// Heals some of the links that `is_cut` selects, and a little later the others.
    fn heal(&mut self, is_cut: impl Fn(usize, usize) -> bool) -> Checked {
        let late = self.random.next();
        self.cluster.set_cut(|a, b| is_cut(a, b) && late >> (a * 8 + b) & 1 == 1);
        self.cluster.run_for(ms(self.random.below(1500)))?;
        self.cluster.set_cut(|_, _| false);
        self.cluster.run_for(ms(10_000))
    }

    /// Checks all keys, and then that each takes a new write.
    fn check(&mut self) -> Checked {
        let running = self.cluster.running();
        if !self.cluster.is_stable() || !running.iter().all(|place| self.cluster.is_in_majority(*place)) {
            return Err(Violation::new("convergence", self.cluster.describe()));
        }
        self.cluster.compare_replicas()?;
        self.check_values(running[0])?;
        for place in &running {
            self.put(running[0], own_keys(*place), Rank::Wins)?;
        }
        self.check_values(running[1])
    }

    fn check_values(&mut self, place: usize) -> Checked {
        for (key, result) in self.apply(place, self.allowed.keys().copied().collect(), KeyOp::Get)? {
            let Ok(Outcome::Records(records)) = result else {
                return Err(Violation::new("convergence", format!("key {key}: {result:?}")));
            };
            let value = records.first().and_then(|record| record.get(1)).and_then(Term::as_int);
            let allowed = &self.allowed[&key];
            if !allowed.contains(&value) {
                return Err(Violation::new(
                    "cause",
                    format!("key {key} has {value:?}, not one of {allowed:?}"),
                ));
            }
        }
        Ok(())
    }
}

fn all_cut_off(seed: u64) -> Checked {
    let mut random = Random::new(seed);
    let places = random.between(3, 5);
    let mut run = Run::new(places, seed, random)?;
    run.fill(0)?;
    run.cluster.set_cut(|_, _| true);
    run.cluster.run_for(ms(run.random.below(8000)))?;
    for place in 0..places {
        run.put(place, SHARED, Rank::Ties)?;
        run.put(place, own_keys(place), Rank::Wins)?;
    }
    run.heal(|_, _| true)?;
    run.check()
}

/// Cuts one node off, link by link, while the majority purges deletes. The majority may then replace its nodes.
fn purges_in_a_split(seed: u64) -> Checked {
    let mut run = Run::new(5, 2 * seed + 1, Random::new(seed))?;
    for spare in [3, 4] {
        shut_down(&mut run.cluster, spare)?;
    }
    run.fill(0)?;
    if seed.is_multiple_of(2) {
        run.cluster.set_cut(|a, b| (a, b) == (1, 2));
        run.cluster.run_for(ms(4000))?;
        run.write(0, UNTOUCHED, None, Rank::Wins)?;
        run.cluster.run_for(ms(3000))?;
    }
    let is_cut = |a, b| a == 2 || b == 2;
    run.cluster.set_cut(is_cut);
    run.cluster.run_for(ms(6000))?;
    run.put(2, SHARED, Rank::Loses)?;
    run.put(2, own_keys(2), Rank::Wins)?;
    run.write(0, SHARED.start..SHARED.end / 2, None, Rank::Wins)?;
    run.cluster.run_for(ms(3000))?;
    for place in 0..(seed % 3) as usize {
        run.cluster.start(place + 3)?;
        run.cluster.run_for(ms(3000))?;
        shut_down(&mut run.cluster, place)?;
    }
    let writer = if seed.is_multiple_of(3) { 0 } else { 3 };
    run.write(writer, SHARED.end / 2..SHARED.end, None, Rank::Wins)?;
    run.cluster.run_for(ms(3000))?;
    run.heal(is_cut)?;
    run.check()
}

/// Starts one to three nodes that reach only each other, and lets them meet the cluster. That may happen twice.
fn newcomers(seed: u64) -> Checked {
    let mut random = Random::new(seed);
    let young_count = random.between(1, 3);
    let places = random.between(2, 3) + young_count + 1;
    let mut old: Vec<usize> = (0..places).collect();
    let bridge = old.remove(random.below(places));
    let young: Vec<usize> = (0..young_count).map(|_| old.remove(random.below(old.len()))).collect();
    let mut run = Run::new(places, seed, random)?;
    for round in 0..run.random.between(1, 2) {
        for place in run.cluster.running().into_iter().filter(|place| !old.contains(place)) {
            shut_down(&mut run.cluster, place)?;
        }
        form_apart_and_meet(&mut run, &old, &young, bridge, round)?;
    }
    Ok(())
}

/// Either cluster may have a split of its own first, which raises its epochs. They meet directly or through the node
/// `bridge`, and may be cut apart again while they meet.
fn form_apart_and_meet(
    run: &mut Run,
    old: &[usize],
    young: &[usize],
    bridge: usize,
    round: usize,
) -> Checked {
    let is_cut = |a, b| a != bridge && b != bridge && young.contains(&a) != young.contains(&b);
    run.cluster.set_cut(is_cut);
    for place in young {
        run.cluster.start(*place)?;
    }
    run.cluster.run_for(ms(5000))?;
    for &place in old.get(1).into_iter().chain(young.get(1)) {
        if run.random.one_in(2) {
            run.cluster.set_cut(|a, b| is_cut(a, b) || a == place || b == place);
            run.cluster.run_for(ms(3000))?;
            run.cluster.set_cut(is_cut);
            run.cluster.run_for(ms(5000))?;
        }
    }
    run.write(young[0], DELETED, None, Rank::Loses)?;
    run.fill(old[0])?;
    if run.put(young[0], SHARED, Rank::Loses)? == 0 && young.len() > 1 {
        return Err(Violation::new("schedule", "the new nodes have not formed a cluster"));
    }
    let younger_value = Some(run.last_value);
    run.put(old[0], SHARED.start..SHARED.end / 2, Rank::Wins)?;
    for place in run.cluster.running() {
        run.put(place, own_keys(10 * round + place), Rank::Wins)?;
    }
    match run.random.below(3) {
        0 => {
            run.cluster.start(bridge)?;
            run.cluster.run_for(ms(run.random.below(1000)))?;
        }
        1 => {
            run.cluster.set_cut(|_, _| false);
            run.cluster.run_for(ms(run.random.below(800)))?;
            run.cluster.set_cut(is_cut);
            run.cluster.run_for(ms(run.random.between(500, 12_000)))?;
            // The new nodes may have become voters, and with that the majority of the second split.
            if young.len() > 1 {
                for (_, allowed) in run.allowed.range_mut(SHARED) {
                    allowed.push(younger_value);
                }
            }
            for place in [old[0], young[0]] {
                run.put(place, own_keys(20 + 10 * round + place), Rank::Wins)?;
            }
        }
        _ => {}
    }
    run.heal(is_cut)?;
    run.check()
}

fn sweep(fault: fn(u64) -> Checked) {
    let first = number("SIM_SEED").unwrap_or(1);
    let mut failed = Vec::new();
    for seed in (first..first + number("SIM_RUNS").unwrap_or(sized(4, 200))).map(draw_majority) {
        if let Err(violation) = fault(seed) {
            failed.push(format!("seed {seed}: {violation}"));
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn nodes_that_are_all_cut_off_from_each_other_lose_only_conflicting_writes() {
    sweep(all_cut_off);
}

// Catches: a replica that does not know which keys were purged, and so takes every new key for a deleted one.
#[test]
fn a_majority_that_purges_and_replaces_its_nodes_adopts_the_new_keys_of_the_minority() {
    sweep(purges_in_a_split);
}

// Catches: a joining node that forgets the purged keys of its snapshot, because it has yet to hear of the split.
#[test]
fn a_snapshot_that_precedes_the_first_view_keeps_its_purged_keys() {
    assert_eq!(purges_in_a_split(8).err().map(|violation| violation.to_string()), None);
}

#[test]
fn new_nodes_that_reach_only_each_other_lose_only_the_keys_that_the_older_cluster_has() {
    sweep(newcomers);
}

// Catches: a lone starter that outranks the cluster through a new member; a joining primary that never overtakes.
#[test]
fn a_new_node_between_two_clusters_does_not_change_the_winner() {
    for seed in [1_798_702_578, 1_798_702_696, 1_798_702_700, 1_798_711_594] {
        assert_eq!(newcomers(seed).err().map(|violation| violation.to_string()), None, "seed {seed}");
    }
}
