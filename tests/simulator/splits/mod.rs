//! Network splits of an `Async` or `Sync` cache, with traffic on both sides and through the heal.
//!
//! The cache simulation requires a lost write to be reported. This checker requires that it is the minority's, that
//! the majority reads nothing stale, and that nothing is lost unless `require_majority` is `false`.
//!
//! There is one exception. With `false`, a minority of several nodes can take a quorum of a partition's
//! owners with it, and the majority then continues the partition and reports a loss. From that report on, its reads may
//! lack earlier writes. They return at the heal if it has continued empty, and may lose if it had a lagging replica.
//!
//! With two seeds in five, the broken links refuse dials instead of dropping packets. `SIM_SEED` and `SIM_RUNS` choose the seeds, and
//! `SIM_LOG=1` prints every message.

mod causes;
mod replacements;
pub(crate) mod scripts;

use std::collections::BTreeMap;
use std::time::Duration;

use muster_router::cache::{Applied, CacheConfig, LossPolicy, PartitionId, Term};
use muster_router::testing::cache::{
    Harness, KeyOp, Outcome, Rules, accepts_replacements, draw_majority, draw_zones, majority_of,
    with_replacements,
};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::Random;

use crate::runner::{number, sized};

/// Counters that both sides increment, each in its own half of the value.
const SHARED: std::ops::Range<i64> = 0..8;
/// Keys that the minority keeps overwriting, and that the majority puts or deletes once.
const ONCE: std::ops::Range<i64> = 100..140;
/// Counters that only a lone cut-off node increments, also through the heal.
const OWN: std::ops::Range<i64> = 200..208;
/// Keys that only a lone cut-off node deletes.
const DELETED: std::ops::Range<i64> = 300..308;
/// The minority's increment of a shared counter.
const HIGH: i64 = 1 << 32;

const fn ms(millis: usize) -> Duration {
    Duration::from_millis(millis as u64)
}

/// What the callers know of the increments of one half of a counter.
#[derive(Clone, Copy, Debug, Default)]
struct Count {
    acknowledged: i64,
    /// Including those of unknown outcome.
    begun: i64,
}

/// The cluster and the sides of a seed's split.
struct Plan {
    config: CacheConfig,
    majority: Vec<usize>,
    minority: Vec<usize>,
    splits_again: bool,
    may_start_empty: bool,
    random: Random,
}

impl Plan {
    fn of_seed(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let nodes = [2, 3, 3, 3, 4, 5][random.below(6)];
        let require_majority = majority_of(seed, seed.is_multiple_of(3));
        let strict = require_majority != Some(false);
        let splits_again = random.one_in(3);
        let may_start_empty = nodes == 3 && !strict && !splits_again && random.one_in(3);
        let any_side = may_start_empty || (nodes == 2 && seed % 3 == 1 && !strict);
        let policy = if any_side { LossPolicy::AnySide } else { LossPolicy::Auto };
        let mut config = CacheConfig::new("splits")
            .partitions(4)
            .replicas(if nodes > 2 && random.one_in(4) { 3 } else { 2 })
            // A partition without an owner in the minority goes on purging until the split is detected.
            .tombstone_ttl(ms(if may_start_empty { 3000 } else { 1000 }))
            .loss_grace(ms(3000))
            .loss_policy(policy);
        config.require_majority = require_majority;
        let config = with_replacements(config, accepts_replacements(seed));
        let mut places: Vec<usize> = (0..nodes).collect();
        let mut minority = Vec::new();
        for _ in 0..random.between(1, nodes / 2) {
            minority.push(places.remove(random.below(places.len())));
        }
        // The lowest name breaks a tie.
        let wins_tie = places.len() == minority.len() && minority.contains(&0);
        let (majority, minority) = if wins_tie { (minority, places) } else { (places, minority) };
        Self { config, majority, minority, splits_again, may_start_empty, random }
    }

    /// True if the majority can lack a quorum of a partition's owners, and then continues without them.
    fn may_lose_owners(&self) -> bool {
        self.minority.len() > 1 && self.config.require_majority == Some(false)
    }
}

/// An operation that has not ended.
struct Pending {
    key: i64,
    op: KeyOp,
    /// The number of losses that its partition had reported at its start.
    losses: usize,
    /// For a read, the least value that it may return unless another loss is reported.
    least: i64,
}

/// The losses that one partition has reported.
#[derive(Default)]
struct Losses {
    count: usize,
    /// True if it has continued with a lagging replica, instead of empty.
    kept_records: bool,
    /// By key: the majority's acknowledged increments that began after the last report.
    increments_since: BTreeMap<i64, i64>,
}

struct Run {
    cluster: Harness,
    config: CacheConfig,
    random: Random,
    majority: Vec<usize>,
    minority: Vec<usize>,
    may_lose_owners: bool,
    /// The reported losses that excuse a stale read. Empty unless `may_lose_owners`.
    losses: BTreeMap<PartitionId, Losses>,
    /// By ticket.
    pending: BTreeMap<u64, Pending>,
    /// By key and increment.
    counts: BTreeMap<(i64, i64), Count>,
    /// The keys of `ONCE` that the majority has yet to write.
    unwritten: Vec<i64>,
    /// The results of the majority's acknowledged writes to them, and of the deletes of `DELETED`.
    written: BTreeMap<i64, Option<i64>>,
    /// The latest value read of each key.
    read: BTreeMap<i64, Option<i64>>,
    /// The keys and descriptions of the wrong results.
    wrong: Vec<(i64, &'static str, String)>,
}

impl Run {
    fn losses_of(&self, key: i64) -> Option<&Losses> {
        self.losses.get(&self.config.partition_of(&key.into()))
    }

    fn loss_count(&self, key: i64) -> usize {
        self.losses_of(key).map_or(0, |losses| losses.count)
    }

    /// Returns the number of the majority's increments that a read must find if it begins now.
    fn least(&self, key: i64) -> i64 {
        match self.losses_of(key) {
            Some(losses) => losses.increments_since.get(&key).copied().unwrap_or(0),
            None => self.counts.get(&(key, 1)).map_or(0, |count| count.acknowledged),
        }
    }

    fn record_losses(&mut self) {
        if !self.may_lose_owners {
            return;
        }
        for (partition, records) in self.cluster.take_reported_losses() {
            let losses = self.losses.entry(partition).or_default();
            losses.count += 1;
            losses.kept_records |= records > 0;
            losses.increments_since.clear();
        }
    }

    fn begin(&mut self, place: usize, key: i64, op: KeyOp, timeout: Duration) -> Result<(), Violation> {
        let pending = Pending { key, op, losses: self.loss_count(key), least: self.least(key) };
        if let KeyOp::Increment(delta) = op {
            self.counts.entry((key, delta)).or_default().begun += 1;
        }
        let ticket = self.cluster.begin(place, key, op, timeout)?;
        self.pending.extend(ticket.map(|ticket| (ticket, pending)));
        Ok(())
    }

    fn wait(&mut self, time: Duration) -> Result<(), Violation> {
        let end = self.cluster.now() + time;
        while self.cluster.now() < end {
            let ended = self.cluster.run_until(end)?;
            self.record_losses();
            for (ticket, result) in ended {
                let Some(Pending { key, op, losses, least }) = self.pending.remove(&ticket) else { continue };
                let spans_loss = losses != self.loss_count(key);
                match (op, result) {
                    (KeyOp::Increment(delta), result) => {
                        let losses = self.losses.get_mut(&self.config.partition_of(&key.into()));
                        if let Some(losses) = losses.filter(|_| delta == 1 && !spans_loss) {
                            *losses.increments_since.entry(key).or_default() += i64::from(result.is_ok());
                        }
                        let count = self.counts.entry((key, delta)).or_default();
                        count.acknowledged += i64::from(result.is_ok());
                        count.begun -= i64::from(result.is_err_and(|error| error.applied() == Applied::No));
                    }
                    (KeyOp::Put(value), Ok(_)) if value > 0 => _ = self.written.insert(key, Some(value)),
                    (KeyOp::Delete, Ok(_)) => _ = self.written.insert(key, None),
                    (KeyOp::Get, Ok(Outcome::Records(records))) => {
                        let value = records.first().and_then(|record| record.get(1)).and_then(Term::as_int);
                        if SHARED.contains(&key) && !spans_loss && value.unwrap_or(0) % HIGH < least {
                            self.wrong.push((
                                key,
                                "stale",
                                format!("read {value:?} after {least} increments"),
                            ));
                        }
                        self.read.insert(key, value);
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn pick(&mut self, keys: std::ops::Range<i64>) -> i64 {
        keys.start + self.random.below(keys.count()) as i64
    }

    /// Runs traffic for `time`. The minority writes the majority's keys only while it `conflicts`, and its own keys
    /// only if it does that or `continues`.
    fn traffic(&mut self, time: Duration, conflicts: bool, continues: bool) -> Result<(), Violation> {
        let end = self.cluster.now() + time;
        while self.cluster.now() < end {
            let here = self.majority[self.random.below(self.majority.len())];
            let there = self.minority[self.random.below(self.minority.len())];
            let (shared, once, own) = (self.pick(SHARED), self.pick(ONCE), self.pick(OWN));
            let op = if self.random.one_in(2) { KeyOp::Get } else { KeyOp::Increment(1) };
            self.begin(here, shared, op, ms(4000))?;
            if conflicts {
                self.begin(there, shared, KeyOp::Increment(HIGH), ms(1000))?;
                self.begin(there, once, KeyOp::Put(-1), ms(1000))?;
            }
            if conflicts
                && self.random.one_in(2)
                && let Some(key) = self.unwritten.pop()
            {
                self.begin(here, key, if key % 2 == 0 { KeyOp::Delete } else { KeyOp::Put(key) }, ms(4000))?;
            }
            if self.minority.len() == 1 && (conflicts || continues) {
                self.begin(there, own, KeyOp::Increment(1), ms(1000))?;
            }
            let pause = self.random.between(5, 40);
            self.wait(ms(pause))?;
        }
        Ok(())
    }

    fn cut(&mut self) {
        let minority = self.minority.clone();
        self.cluster.set_cut(|a, b| minority.contains(&a) != minority.contains(&b));
    }

    fn check_the_end(&mut self) -> Result<(), Violation> {
        self.wait(ms(5000))?;
        for _ in 0..300 {
            if !self.cluster.is_stable() {
                self.wait(ms(100))?;
            }
        }
        // The heal has returned the records of the partitions that continued empty.
        self.losses.retain(|_, losses| losses.kept_records);
        self.read.clear();
        for key in SHARED.chain(ONCE).chain(OWN).chain(DELETED) {
            self.begin(0, key, KeyOp::Get, ms(4000))?;
        }
        self.wait(ms(4100))?;
        if !self.cluster.is_stable()
            || self.read.len() != SHARED.chain(ONCE).chain(OWN).chain(DELETED).count()
        {
            return Err(Violation::new("convergence", self.cluster.describe()));
        }
        self.cluster.compare_replicas()?;
        for ((key, delta), count) in &self.counts {
            let found = self.read[key].unwrap_or(0) / delta % HIGH;
            let least = match *delta {
                HIGH if self.config.require_majority != Some(false) => count.acknowledged,
                HIGH => 0,
                _ => self.least(*key),
            };
            if found > count.begun || found < least {
                self.wrong.push((*key, "counter", format!("{found} increments by {delta}, of {count:?}")));
            }
        }
        for (key, value) in self.written.iter().filter(|(key, value)| self.read[*key] != **value) {
            self.wrong.push((*key, "majority", format!("{:?} instead of {value:?}", self.read[key])));
        }
        Ok(())
    }
}

/// Runs one split and its heal. Returns the number of acknowledged increments.
pub(crate) fn run(seed: u64, rules: Rules) -> Result<i64, Violation> {
    crate::majorities::run(seed, rules)?;
    if seed.is_multiple_of(3) {
        crate::majorities::run_strict(seed, rules)?;
    }
    crate::majorities::run_brief_split(seed, rules)?;
    match seed % 4 {
        1 => crate::majorities::run_restart(seed, rules)?,
        3 => crate::majorities::run_rollout(seed, rules)?,
        _ => crate::majorities::run_late_writes(seed, rules)?,
    }
    let plan = Plan::of_seed(seed);
    let may_lose_owners = plan.may_lose_owners();
    let Plan { config, majority, minority, splits_again, may_start_empty, random } = plan;
    let nodes = majority.len() + minority.len();
    let strict = config.require_majority != Some(false);
    let any_side = config.loss_policy == LossPolicy::AnySide;
    let mut run = Run {
        cluster: Harness::new(nodes, config.clone(), rules, seed)?,
        config,
        random,
        majority,
        minority,
        may_lose_owners,
        losses: BTreeMap::new(),
        pending: BTreeMap::new(),
        counts: BTreeMap::new(),
        unwritten: ONCE.collect(),
        written: BTreeMap::new(),
        read: BTreeMap::new(),
        wrong: Vec::new(),
    };
    run.cluster.refuse_dials(seed % 5 < 2);
    ONCE.chain(DELETED).try_for_each(|key| run.begin(0, key, KeyOp::Put(0), ms(4000)))?;
    // Only with that many nodes can the majority restart a counter.
    for key in SHARED.filter(|_| nodes > 3 && !strict) {
        run.begin(0, key, KeyOp::Increment(1), ms(4000))?;
    }
    run.wait(ms(1000))?;
    if strict && nodes > 2 {
        // Arbitrary links fail and return, so that several nodes take themselves for the majority.
        for _ in 0..run.random.below(4) {
            let (links, time) = (run.random.next(), run.random.between(200, 4000));
            run.cluster.set_cut(|a, b| links >> (a * 8 + b) & 1 == 1);
            run.increments_everywhere(HIGH, ms(time))?;
        }
        run.cluster.set_cut(|_, _| false);
        run.check_the_end()?;
    }
    for _ in (0..4).filter(|_| nodes == 3 && strict && seed % 12 == 6) {
        // The lowest name is the majority of two voters by itself, and is cut off again as the third returns.
        run.cluster.set_cut(|a, b| (a == 1) != (b == 1));
        run.wait(ms(8000))?;
        run.cluster.set_cut(|_, _| true);
        run.increments_everywhere(HIGH, ms(3000))?;
        let (delay, time) = (run.random.between(50, 200), run.random.between(50, 900));
        run.cluster.set_cut(|_, _| false);
        (1..3).try_for_each(|to| run.cluster.slow(0, to, delay as u16))?;
        run.wait(ms(time))?;
        run.cluster.set_cut(|a, b| (a == 0) != (b == 0));
        run.increments_everywhere(HIGH, ms(3000))?;
        run.cluster.set_cut(|_, _| false);
        run.check_the_end()?;
    }
    if strict && nodes == 5 {
        // Node 0 is given up while it is a witness for node 2. Nodes 1 and 3 are then half of the voters.
        let first = [(0, 2), (0, 3), (0, 4), (1, 3), (1, 4)];
        run.cluster.set_cut(|a, b| first.contains(&(a, b)));
        let time = run.random.between(3000, 4000);
        run.increments_everywhere(HIGH, ms(time))?;
        run.cluster.set_cut(|a, b| ![(0, 2), (1, 3), (2, 4), (3, 4)].contains(&(a, b)));
        run.increments_everywhere(HIGH, ms(3000))?;
        run.cluster.set_cut(|_, _| false);
        run.check_the_end()?;
    }
    if !strict && nodes == 3 && seed % 3 == 1 {
        // Both ends of one broken link see a majority.
        let spared = run.random.below(nodes);
        run.cluster.set_cut(|a, b| a != spared && b != spared);
        run.increments_everywhere(1, ms(4500))?;
        run.cluster.set_cut(|_, _| false);
        run.check_the_end()?;
    }
    if !strict && nodes > 2 && !any_side && seed % 3 == 2 {
        // The split begins while the partitions move back to a node that has just returned.
        let returning = run.majority[run.random.below(run.majority.len())];
        run.cluster.set_cut(|a, b| (a == returning) != (b == returning));
        run.wait(ms(1800))?;
        run.cluster.set_cut(|_, _| false);
        let time = run.random.between(1, 600);
        run.wait(ms(time))?;
        run.cut();
        // Until it has reconnected, it is still the minority of the first split.
        run.wait(ms(600))?;
        // That takes longer if a peer notices the first split only now.
        for _ in 0..10 {
            if run.cluster.view(returning) == [returning] {
                run.wait(ms(50))?;
            }
        }
    }
    run.cut();
    let time = run.random.between(2500, 6500);
    run.traffic(ms(2500), true, true)?;
    for key in DELETED.filter(|_| nodes <= 3 && !may_start_empty) {
        run.begin(run.minority[0], key, KeyOp::Delete, ms(1000))?;
    }
    run.traffic(ms(time), true, true)?;
    // Between two splits, both sides would execute the minority's increments, which is a conflict.
    run.traffic(ms(1200), false, !splits_again)?;
    run.cluster.set_cut(|_, _| false);
    if run.random.one_in(3) {
        let (from, to, delay) = (run.minority[0], run.majority[0], run.random.between(20, 150));
        run.cluster.slow(from, to, delay as u16)?;
    }
    if splits_again {
        let time = run.random.between(1, 900);
        run.traffic(ms(time), false, false)?;
        run.cut();
        run.traffic(ms(4000), false, false)?;
        run.cluster.set_cut(|_, _| false);
    }
    // After a second split, `AnySide` would restart the minority's counters from nothing.
    run.traffic(ms(2500), false, !(any_side && splits_again))?;
    run.check_the_end()?;
    match run.wrong.first() {
        Some((key, promise, what)) => {
            let partition = run.config.partition_of(&(*key).into());
            let sides = (&run.majority, &run.minority);
            Err(Violation::new(
                promise,
                format!("key {key} of partition {partition}, sides {sides:?}: {what}"),
            ))
        }
        None => Ok(run.counts.values().map(|count| count.acknowledged).sum()),
    }
}

impl Run {
    /// Increments the shared counters from every node, without reading them.
    fn increments_everywhere(&mut self, delta: i64, time: Duration) -> Result<(), Violation> {
        let end = self.cluster.now() + time;
        while self.cluster.now() < end {
            let (place, key) =
                (self.random.below(self.majority.len() + self.minority.len()), self.pick(SHARED));
            self.begin(place, key, KeyOp::Increment(delta), ms(1000))?;
            self.wait(ms(15))?;
        }
        Ok(())
    }
}

/// Runs the seeds whose plan `is_selected`. `runs` is the default for `SIM_RUNS`.
fn sweep(runs: u64, is_selected: impl Fn(&Plan) -> bool) {
    let first = number("SIM_SEED").unwrap_or(1);
    let runs = number("SIM_RUNS").unwrap_or(runs);
    let seeds =
        (first..).map(draw_zones).map(draw_majority).filter(|seed| is_selected(&Plan::of_seed(*seed)));
    let mut increments = 0;
    let mut failed = Vec::new();
    for seed in seeds.take(runs as usize) {
        match run(seed, Rules::all()) {
            Ok(acknowledged) => increments += acknowledged,
            Err(violation) => failed.push(format!("seed {seed}: {violation}")),
        }
    }
    println!("{runs} splits, {increments} acknowledged increments, {} failed", failed.len());
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    assert!(increments > 100 * runs as i64);
}

#[test]
fn the_majority_loses_nothing_and_reads_nothing_stale_with_one_node_cut_off_or_require_majority() {
    sweep(sized(3, 530), |plan| !plan.may_lose_owners());
}

// Catches: a partition that has continued empty, and takes the second returning replica for another cluster's.
#[test]
fn a_purged_delete_wins_after_a_hand_over_between_two_merges() {
    assert_eq!(run(9421, Rules::all()).err().map(|violation| violation.to_string()), None);
}

// Catches: a scenario that takes a write for the majority's, although its node is still alone after the first split.
#[test]
fn a_node_writes_for_the_majority_only_once_it_has_reconnected() {
    let outcome = run(100_000_001_798_737_100, Rules::all());
    assert_eq!(outcome.err().map(|violation| violation.to_string()), None);
}

// Catches: a new primary that forgets a purged key, because only its peer has noticed the split so far.
#[test]
fn a_purge_before_the_primary_notices_the_split_costs_no_new_key() {
    let outcome = run(100_000_001_798_704_684, Rules::all());
    assert_eq!(outcome.err().map(|violation| violation.to_string()), None);
}

// Catches: a minority that regains the majority as the heal begins, and strides without asking its witnesses again.
#[test]
fn a_record_from_before_the_split_does_not_replace_the_write_of_an_empty_side() {
    let outcome = crate::majorities::run_restart(1_798_714_345, Rules::all());
    assert_eq!(outcome.err().map(|violation| violation.to_string()), None);
}

// Catches: a minority that counts a restarted node for its loss policy, before it knows whom that node reaches.
#[test]
fn a_minority_that_meets_a_restarted_node_first_does_not_replace_the_writes_of_its_side() {
    let outcome = crate::majorities::run_restart(200_000_000_000_007_093, Rules::all());
    assert_eq!(outcome.err().map(|violation| violation.to_string()), None);
}

// Catches: an attempt that outlives its call, because its lifetime counts the lag of the link twice.
#[test]
fn a_write_that_a_lagging_primary_has_refused_is_repeated_in_time_after_a_split() {
    let outcome = crate::majorities::run_writes_late_by(1000, 1_799_095_446, Rules::all());
    assert_eq!(outcome.err().map(|violation| violation.to_string()), None);
}

// Catches: a follower that offers an unacknowledged increment, which its caller then repeats at the new primary.
#[test]
fn a_merge_does_not_add_an_increment_to_its_repeat() {
    let outcome = run(1_799_512_092, Rules::all());
    assert_eq!(outcome.err().map(|violation| violation.to_string()), None);
}

// Catches: a restarted node that counts for no side, because its predecessor has left the voters.
#[test]
fn three_of_five_continue_if_one_has_restarted_before_the_split_was_noticed() {
    let outcome = run(100_000_001_798_702_821, Rules::all());
    assert_eq!(outcome.err().map(|violation| violation.to_string()), None);
}

#[test]
fn the_majority_misses_only_writes_from_before_a_reported_loss_with_two_nodes_cut_off() {
    // In the ranges of seeds that require a majority, the search for such a plan would not end.
    if number("SIM_SEED").is_some_and(|first| majority_of(first, false) != Some(false)) {
        println!("no run: the seeds from SIM_SEED on require a majority");
        return;
    }
    sweep(sized(1, 70), Plan::may_lose_owners);
}
