//! Crashes, rollouts and splits in a cluster whose nodes never come back under their names.
//!
//! The checker requires recovery as well as safety: after each step, every node of the larger side is the majority.

use std::time::Duration;

use muster_router::cache::CacheConfig;
use muster_router::testing::cache::{
    Harness, KeyOp, Mutation, Rules, accepts_replacements, draw_majority, majority_of, with_replacements,
};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::Random;

use super::ms;
use super::scripts::guard;
use crate::majorities::{apply, heal_and_read};
use crate::runner::{number, sized};

type Checked = Result<(), Violation>;

const PLACES: usize = 7;
/// The time for a crash to be detected, and for the partitions to move.
const STEP: Duration = ms(5000);

/// Drains a node, and stops it once its peers have its goodbye. If it stopped sooner, they would take that for a crash.
pub(super) fn shut_down(cluster: &mut Harness, place: usize) -> Checked {
    cluster.drain(place)?;
    cluster.run_for(STEP)?;
    if cluster.drain(place)? {
        return Err(Violation::new("recovery", format!("n{place} is still draining")));
    }
    cluster.crash(place)
}

/// Three running nodes, and the names that have not been used.
struct Platform {
    cluster: Harness,
    random: Random,
    spares: Vec<usize>,
}

impl Platform {
    fn new(config: CacheConfig, seed: u64, rules: Rules) -> Result<Self, Violation> {
        let mut cluster = Harness::new(PLACES, config, rules, seed)?;
        cluster.linger_after_drains();
        let mut random = Random::new(seed);
        let mut places: Vec<usize> = (0..PLACES).collect();
        let spares: Vec<usize> = (3..PLACES).map(|_| places.remove(random.below(places.len()))).collect();
        for spare in &spares {
            shut_down(&mut cluster, *spare)?;
        }
        apply(&mut cluster, places[0], KeyOp::Put(0))?;
        Ok(Self { cluster, random, spares })
    }

    /// Removes a random one of `places`.
    fn take(&mut self, places: &mut Vec<usize>) -> usize {
        places.remove(self.random.below(places.len()))
    }

    fn start_spare(&mut self) -> Result<usize, Violation> {
        let spare = self.spares.pop().ok_or_else(|| Violation::new("schedule", "no name is left"))?;
        self.cluster.start(spare)?;
        self.cluster.run_for(STEP)?;
        Ok(spare)
    }

    fn require_majority(&self, side: &[usize], story: &str) -> Checked {
        match side.iter().find(|place| !self.cluster.is_in_majority(**place)) {
            Some(place) => Err(Violation::new("recovery", format!("n{place} is a minority after {story}"))),
            None => Ok(()),
        }
    }
}

/// Replaces four nodes in turn, by crashes and by drains, within one grace period. Another node may be cut off meanwhile.
fn rollout(seed: u64, rules: Rules) -> Checked {
    let mut config = CacheConfig::new("rollout").partitions(4).loss_grace(ms(600_000));
    config.require_majority = majority_of(seed, seed % 2 == 1);
    let config = with_replacements(config, accepts_replacements(seed));
    let mut platform = Platform::new(config, seed, rules)?;
    let mut side = platform.cluster.running();
    let cut_off = platform.random.one_in(3).then(|| platform.take(&mut side));
    platform.cluster.refuse_dials(seed % 4 < 2);
    platform.cluster.set_cut(|a, b| cut_off == Some(a) || cut_off == Some(b));
    platform.cluster.run_for(STEP)?;
    let written = apply(&mut platform.cluster, side[0], KeyOp::Put(1))?;
    let mut story = format!("n{cut_off:?} is cut off");
    while !platform.spares.is_empty() {
        let old = platform.take(&mut side);
        // A crash beside a split would lose half of the voters at once.
        if cut_off.is_none() && platform.random.one_in(2) {
            platform.cluster.crash(old)?;
            story += &format!(", n{old} crashes");
        } else {
            shut_down(&mut platform.cluster, old)?;
            story += &format!(", n{old} drains");
        }
        platform.cluster.run_for(STEP)?;
        platform.require_majority(&side, &story)?;
        side.push(platform.start_spare()?);
        platform.require_majority(&side, &story)?;
    }
    heal_and_read(&mut platform.cluster, written.keys(), &[1], &story)?;
    platform.require_majority(&platform.cluster.running(), &story)
}

/// Gives a node that is cut off two new companions, until they continue. One of the three is then replaced again.
fn replaced_minority(seed: u64, rules: Rules) -> Checked {
    let mut config = CacheConfig::new("replaced").partitions(4).loss_grace(ms(3000));
    config.require_majority = majority_of(seed, false).filter(|is_required| !is_required);
    let mut platform = Platform::new(with_replacements(config, true), seed, rules)?;
    let mut former = platform.cluster.running();
    let mut side = vec![platform.take(&mut former)];
    platform.cluster.refuse_dials(seed % 4 < 2);
    platform.cluster.set_cut(|a, b| former.contains(&a) != former.contains(&b));
    platform.cluster.run_for(STEP)?;
    side.push(platform.start_spare()?);
    side.push(platform.start_spare()?);
    platform.cluster.run_for(ms(50_000))?;
    if side.iter().any(|place| platform.cluster.is_in_majority(*place)) {
        return Err(Violation::new("one majority", format!("{side:?} continue before a minute is over")));
    }
    platform.cluster.run_for(ms(10_000))?;
    platform.require_majority(&side, "a minute")?;
    let crashing = platform.take(&mut side);
    platform.cluster.crash(crashing)?;
    side.push(platform.start_spare()?);
    platform.require_majority(&side, "another crash")?;
    let written = apply(&mut platform.cluster, former[0], KeyOp::Put(1))?;
    if apply(&mut platform.cluster, side[0], KeyOp::Put(2))?.len() < written.len() {
        return Err(Violation::new("loss policy", format!("{side:?} refuse writes")));
    }
    heal_and_read(&mut platform.cluster, written.keys(), &[1], "the former majority returned")?;
    platform.require_majority(&platform.cluster.running(), "the heal")
}

#[test]
fn the_majority_follows_nodes_that_are_replaced_under_new_names() {
    let first = number("SIM_SEED").unwrap_or(1);
    for seed in (first..first + number("SIM_RUNS").unwrap_or(sized(4, 200))).map(draw_majority) {
        for script in [rollout, replaced_minority] {
            if let Err(violation) = script(seed, Rules::all()) {
                panic!("seed {seed}: {violation}");
            }
        }
    }
}

// Catches: voters that stand still while a node is absent.
#[test]
fn a_rollout_beside_an_absent_node_changes_the_voters() {
    guard(rollout, Mutation::VotersStandStill, "recovery");
}

// Catches: a replaced minority that strides as far as the former majority, and more often.
#[test]
fn a_replaced_minority_does_not_outrank_the_former_majority() {
    guard(replaced_minority, Mutation::ReplacedOutranks, "majority");
}
