//! A second split in the moment in which the voters of a cache change, without `require_majority`.
//!
//! Which side is then the majority depends on the timing. This checker requires that at most one side says so, and that
//! its writes win. The split checker runs it with each of its seeds.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_router::cache::operation::Outcome;
use muster_router::cache::replica::Rules;
use muster_router::cache::{CacheConfig, LossPolicy, Term};
use muster_router::testing::cache::{Harness, KeyOp};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::Random;

const KEYS: std::ops::Range<i64> = 0..16;
const GRACE: usize = 3000;

const fn ms(millis: usize) -> Duration {
    Duration::from_millis(millis as u64)
}

/// Applies `op` to every key at `place`, and returns the outcomes of the calls that succeed.
fn apply(cluster: &mut Harness, place: usize, op: KeyOp) -> Result<BTreeMap<i64, Outcome>, Violation> {
    let (mut pending, mut outcomes) = (BTreeMap::new(), BTreeMap::new());
    for key in KEYS {
        pending.extend(cluster.begin(place, key, op, ms(1500))?.map(|ticket| (ticket, key)));
    }
    while !pending.is_empty() {
        for (ticket, result) in cluster.run_until(cluster.now() + ms(100))? {
            outcomes.extend(pending.remove(&ticket).zip(result.ok()));
        }
    }
    Ok(outcomes)
}

/// Runs both splits and the heal. Returns `true` if the second one had a majority.
pub(crate) fn run(seed: u64, rules: Rules) -> Result<bool, Violation> {
    let mut random = Random::new(seed);
    let nodes = [3, 3, 4, 5, 5][random.below(5)];
    let policy = if random.one_in(3) { LossPolicy::AnySide } else { LossPolicy::Auto };
    let config = CacheConfig::new("majorities").partitions(4).loss_grace(ms(GRACE)).loss_policy(policy);
    let mut cluster = Harness::new(nodes, config, rules, seed)?;
    apply(&mut cluster, 0, KeyOp::Put(0))?;
    let first = random.below(nodes);
    cluster.set_cut(|a, b| (a == first) != (b == first));
    if random.one_in(2) {
        cluster.run_for(ms(GRACE + random.below(1500)))?;
    } else {
        cluster.run_for(ms(2 * GRACE))?;
        cluster.set_cut(|_, _| false);
        cluster.slow(first, (first + random.between(1, nodes - 1)) % nodes, random.below(150) as u16)?;
        cluster.run_for(ms(random.below(900)))?;
    }
    let mask = random.between(1, (1 << nodes) - 2);
    cluster.set_cut(|a, b| mask >> a & 1 != mask >> b & 1);
    let sides = [0, 1].map(|bit| (0..nodes).filter(|place| mask >> place & 1 == bit).collect::<Vec<_>>());
    // A node learns late of a broken link, and also of one that was up just before.
    let mut changed = cluster.now();
    while cluster.now() < changed + ms(1500) {
        cluster.run_for(ms(50))?;
        if sides.iter().any(|side| side.iter().any(|place| cluster.view(*place) != *side)) {
            changed = cluster.now();
        }
    }

    let claims =
        |cluster: &Harness| sides.each_ref().map(|side| side.iter().any(|at| cluster.is_in_majority(*at)));
    let before = claims(&cluster);
    let written =
        [apply(&mut cluster, sides[0][0], KeyOp::Put(1))?, apply(&mut cluster, sides[1][0], KeyOp::Put(2))?];
    cluster.run_for(ms(random.below(2 * GRACE)))?;
    let after = claims(&cluster);
    if (before[0] || after[0]) && (before[1] || after[1]) {
        return Err(Violation::new("one majority", format!("both of {sides:?}, after {first} was cut off")));
    }
    let Some(winner) = (0..2).find(|side| before[*side] && after[*side]) else { return Ok(false) };

    // Some links return before the others.
    let late = random.next();
    cluster.set_cut(|a, b| mask >> a & 1 != mask >> b & 1 && late >> (a * 8 + b) & 1 == 1);
    cluster.run_for(ms(random.below(1000)))?;
    cluster.set_cut(|_, _| false);
    cluster.run_for(ms(8000))?;
    let read = apply(&mut cluster, 0, KeyOp::Get)?;
    for key in written[winner].keys() {
        let record = match read.get(key) {
            Some(Outcome::Records(records)) => records.first(),
            _ => None,
        };
        let value = record.and_then(|record| record.get(1)).and_then(Term::as_int);
        if value != Some(winner as i64 + 1) {
            let what =
                format!("key {key} has {value:?}, sides {sides:?}, {winner} wins, after {first} was cut off");
            return Err(Violation::new("majority", what));
        }
    }
    Ok(true)
}
