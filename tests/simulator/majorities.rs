//! A second fault in a split: another split while the voters change, a restart across it, a
//! rollout, or writes that arrive late.
//!
//! Which side is then the majority depends on the timing. This checker requires that at most one side says so, and that
//! its writes win. The split checker runs it with each of its seeds.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_router::cache::{CacheConfig, LossPolicy, Term};
use muster_router::testing::cache::{
    Harness, KeyOp, Outcome, Rules, accepts_replacements, majority_of, with_replacements,
};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::Random;

const KEYS: std::ops::Range<i64> = 0..16;
const GRACE: usize = 3000;

const fn ms(millis: usize) -> Duration {
    Duration::from_millis(millis as u64)
}

/// Applies `op` to every key at `place`, and returns the outcomes of the calls that succeed.
pub(crate) fn apply(
    cluster: &mut Harness,
    place: usize,
    op: KeyOp,
) -> Result<BTreeMap<i64, Outcome>, Violation> {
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
    split_twice(seed, rules, Some(false))
}

/// Like [`run`], for a cache that needs a majority.
pub(crate) fn run_strict(seed: u64, rules: Rules) -> Result<bool, Violation> {
    split_twice(seed, rules, majority_of(seed, true))
}

fn split_twice(seed: u64, rules: Rules, require_majority: Option<bool>) -> Result<bool, Violation> {
    let mut random = Random::new(seed);
    let nodes = [3, 3, 4, 5, 5][random.below(5)];
    let policy = if random.one_in(3) && require_majority == Some(false) {
        LossPolicy::AnySide
    } else {
        LossPolicy::Auto
    };
    let mut config = CacheConfig::new("majorities").partitions(4).loss_grace(ms(GRACE)).loss_policy(policy);
    config.require_majority = require_majority;
    let config = with_replacements(config, accepts_replacements(seed));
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
    let story = format!("{winner} of {sides:?} wins, after {first} was cut off");
    heal_and_read(&mut cluster, written[winner].keys(), &[winner as i64 + 1], &story)?;
    Ok(true)
}

/// Restarts a node of the majority on the other side, which then has more than half of the names. That side must continue
/// all partitions. It must not become a majority, unless it has met the restarted node before it noticed the split.
pub(crate) fn run_restart(seed: u64, rules: Rules) -> Result<(), Violation> {
    let mut random = Random::new(seed);
    let nodes = [3, 5, 5][random.below(3)];
    let config = CacheConfig::new("restarts").partitions(8).loss_grace(ms(GRACE)).require_majority(false);
    let mut cluster = Harness::new(nodes, config, rules, seed)?;
    apply(&mut cluster, 0, KeyOp::Put(0))?;
    let mut stayers: Vec<usize> = (0..nodes).collect();
    let mut others: Vec<usize> =
        (0..=nodes / 2).map(|_| stayers.remove(random.below(stayers.len()))).collect();
    let mover = others.remove(0);
    cluster.set_cut(|a, b| others.contains(&a) != others.contains(&b));
    let (time, crashes_at_once) = (ms(1500 + random.below(2 * GRACE)), random.one_in(3));
    if crashes_at_once {
        cluster.crash(mover)?;
    }
    cluster.run_for(time)?;
    if !crashes_at_once {
        apply(&mut cluster, mover, KeyOp::Put(1))?;
        cluster.crash(mover)?;
    }
    let has_noticed = others.iter().all(|place| cluster.view(*place) == others);
    others.push(mover);
    cluster.set_cut(|a, b| others.contains(&a) != others.contains(&b));
    cluster.start(mover)?;
    cluster.run_for(ms(2 * GRACE + 2000))?;

    let story = format!("{mover} has restarted away from {stayers:?}");
    let accepted = apply(&mut cluster, mover, KeyOp::Put(2))?;
    if accepted.len() < KEYS.count() {
        return Err(Violation::new("loss policy", format!("only {} writes; {story}", accepted.len())));
    }
    let is_majority = |side: &[usize]| side.iter().any(|place| cluster.is_in_majority(*place));
    if is_majority(&others) && (has_noticed || is_majority(&stayers)) {
        return Err(Violation::new("one majority", story));
    }
    if crashes_at_once {
        // The stayers have never been the majority, and have only the records from before the split.
        return heal_and_read(&mut cluster, accepted.keys(), &[2], &story);
    }
    let written = apply(&mut cluster, stayers[0], KeyOp::Put(3))?;
    let allowed: &[i64] = if cluster.is_in_majority(stayers[0]) { &[3] } else { &[2, 3] };
    heal_and_read(&mut cluster, written.keys(), allowed, &story)
}

/// Splits two nodes while the minority's writes are on a slow link. As soon as one of them has succeeded, the majority
/// overwrites its key. The link lags by up to half a second more than the lifetime of a write's attempt.
pub(crate) fn run_late_writes(seed: u64, rules: Rules) -> Result<(), Violation> {
    run_writes_late_by(1500, seed, rules)
}

/// Does the same on a link that lags by up to `max_delay` milliseconds.
pub(crate) fn run_writes_late_by(max_delay: usize, seed: u64, rules: Rules) -> Result<(), Violation> {
    let mut random = Random::new(seed);
    let mut cluster =
        Harness::new(2, CacheConfig::new("late").partitions(4).require_majority(false), rules, seed)?;
    apply(&mut cluster, 1, KeyOp::Put(0))?;
    let delay = random.between(150, max_delay);
    cluster.slow(1, 0, delay as u16)?;
    let cut_at = cluster.now() + ms(delay - random.below(150));
    let (mut pending, mut overwritten) = (BTreeMap::new(), Vec::new());
    for key in KEYS {
        pending.extend(cluster.begin(1, key, KeyOp::Put(1), ms(4000))?.map(|ticket| (ticket, (1, key))));
    }
    while !pending.is_empty() {
        if cluster.now() >= cut_at {
            cluster.set_cut(|_, _| true);
        }
        for (ticket, result) in cluster.run_until(cluster.now() + ms(10))? {
            match (pending.remove(&ticket), result) {
                (_, Err(error)) => return Err(Violation::new("both sides write", error.to_string())),
                (Some((1, key)), Ok(_)) => {
                    pending.extend(cluster.begin(0, key, KeyOp::Put(2), ms(4000))?.map(|it| (it, (0, key))));
                }
                (write, Ok(_)) => overwritten.extend(write.map(|(_, key)| key)),
            }
        }
    }
    heal_and_read(&mut cluster, overwritten.iter(), &[2], "its write began after the minority's had returned")
}

/// Cuts one of three nodes off for so short a time that the others, on a slow link, may not have taken their stride.
pub(crate) fn run_brief_split(seed: u64, rules: Rules) -> Result<(), Violation> {
    let mut random = Random::new(seed);
    let mut cluster =
        Harness::new(3, CacheConfig::new("brief").partitions(8).require_majority(false), rules, seed)?;
    apply(&mut cluster, 0, KeyOp::Put(0))?;
    let (alone, delay) = (random.below(3), random.between(300, 600) as u16);
    let (here, there) = ((alone + 1) % 3, (alone + 2) % 3);
    [(here, there), (there, here)].into_iter().try_for_each(|(from, to)| cluster.slow(from, to, delay))?;
    cluster.set_cut(|a, b| a == alone || b == alone);
    let (mut pending, mut results) = (BTreeMap::new(), Vec::new());
    for key in KEYS {
        pending.extend(cluster.begin(here, key, KeyOp::Put(2), ms(8000))?.map(|ticket| (ticket, key)));
    }
    let mut wait = |cluster: &mut Harness, time: Duration| {
        let end = cluster.now() + time;
        while cluster.now() < end {
            results.extend(cluster.run_until(end)?);
        }
        Ok::<(), Violation>(())
    };
    wait(&mut cluster, ms(random.between(400, 1000)))?;
    for key in KEYS {
        cluster.begin(alone, key, KeyOp::Put(1), ms(50))?;
    }
    wait(&mut cluster, ms(60))?;
    cluster.set_cut(|_, _| false);
    [here, there].into_iter().try_for_each(|to| cluster.slow(alone, to, delay))?;
    wait(&mut cluster, ms(8000))?;
    [(here, there), (there, here), (alone, here), (alone, there)]
        .into_iter()
        .try_for_each(|(from, to)| cluster.slow(from, to, 0))?;
    let written =
        results.iter().filter(|(_, result)| result.is_ok()).filter_map(|(ticket, _)| pending.get(ticket));
    heal_and_read(&mut cluster, written, &[2], &format!("{alone} was cut off briefly"))
}

/// Replaces both nodes of the majority while the third is cut off. After the heal, all must be the majority.
pub(crate) fn run_rollout(seed: u64, rules: Rules) -> Result<(), Violation> {
    let config = CacheConfig::new("rollout").partitions(4).loss_grace(ms(60_000)).require_majority(false);
    let mut cluster = Harness::new(5, config, rules, seed)?;
    // The node waits until its goodbye has arrived. One that nobody hears is a crash.
    let leave = |cluster: &mut Harness, place| {
        cluster.close(place)?;
        cluster.run_for(ms(2000))?;
        cluster.crash(place)?;
        cluster.run_for(ms(2000))
    };
    [3, 4].into_iter().try_for_each(|spare| leave(&mut cluster, spare))?;
    cluster.set_cut(|a, b| (a == 2) != (b == 2));
    cluster.run_for(ms(3000))?;
    let written = apply(&mut cluster, 0, KeyOp::Put(1))?;
    for (old, new) in [(0, 3), (1, 4)] {
        cluster.start(new)?;
        cluster.run_for(ms(4000))?;
        leave(&mut cluster, old)?;
    }
    heal_and_read(&mut cluster, written.keys(), &[1], "the majority was replaced")?;
    match cluster.running().into_iter().find(|place| !cluster.is_in_majority(*place)) {
        Some(place) => Err(Violation::new("one majority", format!("{place} is outside it after the heal"))),
        None => Ok(()),
    }
}

/// Heals all links, and requires one of the `allowed` values for each of the `keys`.
pub(crate) fn heal_and_read<'a>(
    cluster: &mut Harness,
    keys: impl Iterator<Item = &'a i64>,
    allowed: &[i64],
    story: &str,
) -> Result<(), Violation> {
    cluster.set_cut(|_, _| false);
    cluster.run_for(ms(8000))?;
    let read = apply(cluster, cluster.running()[0], KeyOp::Get)?;
    for key in keys {
        let record = match read.get(key) {
            Some(Outcome::Records(records)) => records.first(),
            _ => None,
        };
        let value = record.and_then(|record| record.get(1)).and_then(Term::as_int);
        if value.is_none_or(|value| !allowed.contains(&value)) {
            return Err(Violation::new("majority", format!("key {key} has {value:?}; {story}")));
        }
    }
    Ok(())
}
