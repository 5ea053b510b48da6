//! Scripted splits, each of which depends on one rule.
//!
//! A script draws nothing. Its seed only varies the network's delays and the nodes' clocks. It must pass with every
//! seed, and fail with one when its rule is disabled.

#![allow(clippy::panic, reason = "test helpers")]

use std::ops::Range;
use std::time::Duration;

use muster_router::cache::{CacheConfig, Epoch, PartitionId, Term};
use muster_router::testing::cache::{Harness, KeyOp, Mutation, Outcome, Rules};
use muster_router::testing::oracle::Violation;

use super::ms;
use crate::runner::sized;

type Checked = Result<(), Violation>;
type Script = fn(u64, Rules) -> Checked;

/// The number of seeds with which a script must pass.
const TIMINGS: u64 = sized(3, 24);
/// The seeds of which one must expose the mutation.
const SEARCHED_TIMINGS: Range<u64> = 0..24;
const GRACE: Duration = ms(12_000);
/// The longest time until both ends of a broken link have left each other's view.
const DETECTION: Duration = ms(3000);
const TIMEOUT: Duration = ms(4000);
const KEY: i64 = 0;

/// A cluster whose cache has one partition.
struct Scene {
    cluster: Harness,
    partition: PartitionId,
}

impl Scene {
    fn new(nodes: usize, require_majority: bool, seed: u64, rules: Rules) -> Result<Self, Violation> {
        let config =
            CacheConfig::new("scripts").partitions(1).loss_grace(GRACE).require_majority(require_majority);
        let partition = config.partition_of(&KEY.into());
        let mut scene = Self { cluster: Harness::new(nodes, config, rules, seed)?, partition };
        scene.put(0, 0)?;
        Ok(scene)
    }

    /// Returns all nodes: the primary, the other owner, and then the rest.
    fn roles<const NODES: usize>(&self) -> Result<[usize; NODES], Violation> {
        let mut places = self.cluster.owners(self.partition);
        let mut others = self.cluster.running();
        others.retain(|place| !places.contains(place));
        places.extend(others);
        places.try_into().map_err(|places| Violation::new("schedule", format!("the nodes are {places:?}")))
    }

    /// Returns the newest epoch that a node knows.
    fn epoch(&self, place: usize) -> Result<Epoch, Violation> {
        let epoch = self.cluster.epoch(place, self.partition);
        epoch.ok_or_else(|| Violation::new("schedule", format!("n{place} knows no epoch")))
    }

    /// Keeps the links within each of the `groups`, and cuts all others.
    fn connect(&mut self, groups: &[&[usize]]) {
        self.cluster.set_cut(|a, b| !groups.iter().any(|group| group.contains(&a) && group.contains(&b)));
    }

    /// Stops the frames in one direction, without either end noticing.
    fn silence(&mut self, from: usize, to: usize) -> Checked {
        self.cluster.slow(from, to, u16::MAX)
    }

    fn wait(&mut self, time: Duration) -> Checked {
        self.cluster.run_for(time)
    }

    fn wait_until(&mut self, what: &str, is_reached: impl Fn(&Self) -> Result<bool, Violation>) -> Checked {
        let deadline = self.cluster.now() + GRACE;
        while !is_reached(self)? {
            if self.cluster.now() > deadline {
                return Err(Violation::new(
                    "schedule",
                    format!("timed out waiting until {what}\n{}", self.cluster.describe()),
                ));
            }
            self.wait(ms(2))?;
        }
        Ok(())
    }

    /// Runs an operation on the key, and returns its outcome if it succeeds.
    fn call(&mut self, place: usize, op: KeyOp) -> Result<Option<Outcome>, Violation> {
        let Some(ticket) = self.cluster.begin(place, KEY, op, TIMEOUT)? else { return Ok(None) };
        loop {
            let ended = self.cluster.run_until(self.cluster.now() + TIMEOUT)?;
            if let Some((_, result)) = ended.into_iter().find(|(other, _)| *other == ticket) {
                return Ok(result.ok());
            }
        }
    }

    fn put(&mut self, place: usize, value: i64) -> Checked {
        match self.call(place, KeyOp::Put(value))? {
            Some(_) => Ok(()),
            None => Err(Violation::new("schedule", format!("n{place} cannot write {value}"))),
        }
    }

    /// Requires that exactly the `expected` nodes take their side for the majority.
    fn check_majority(&self, expected: &[usize]) -> Checked {
        let mut found = self.cluster.running();
        found.retain(|place| self.cluster.is_in_majority(*place));
        if found == expected {
            return Ok(());
        }
        Err(Violation::new("one majority", format!("{found:?} claim it instead of {expected:?}")))
    }

    /// Heals all links, and requires a stable cluster in which the key has the `expected` value.
    fn heal_and_expect(&mut self, expected: i64) -> Checked {
        self.cluster.set_cut(|_, _| false);
        self.wait(GRACE)?;
        if !self.cluster.is_stable() {
            return Err(Violation::new("convergence", self.cluster.describe()));
        }
        let value = match self.call(0, KeyOp::Get)? {
            Some(Outcome::Records(records)) => {
                records.first().and_then(|record| record.get(1)).and_then(Term::as_int)
            }
            _ => None,
        };
        if value != Some(expected) {
            return Err(Violation::new("majority", format!("{value:?} instead of {expected}")));
        }
        Ok(())
    }
}

/// Node 0 is cut off unnoticed when its grace period for node 2 ends. Node 2 then returns to node 1.
fn cut_off_while_giving_up(require_majority: bool, seed: u64, rules: Rules) -> Checked {
    let mut scene = Scene::new(3, require_majority, seed, rules)?;
    // Node 1 loses node 2 later, so its own grace period outlasts the script.
    scene.connect(&[&[0, 1], &[1, 2]]);
    scene.wait(GRACE - DETECTION - ms(1000))?;
    scene.connect(&[&[0, 1]]);
    scene.wait(DETECTION)?;
    scene.silence(0, 1)?;
    scene.wait(DETECTION + ms(1500))?;
    scene.connect(&[&[1, 2]]);
    scene.wait(DETECTION)?;
    scene.check_majority(&[1, 2])
}

/// A voter that has missed a takeover reaches only a witness of it. With `require_majority` it must learn the config from
/// there, because the witness's ballots can make it part of a majority that lacks all witnesses.
fn return_to_a_witness(seed: u64, rules: Rules) -> Checked {
    let mut scene = Scene::new(5, true, seed, rules)?;
    let [primary, _backup, witness, third, returning] = scene.roles()?;
    scene.connect(&[&[primary, witness, third]]);
    scene.wait(DETECTION)?;
    scene.put(primary, 1)?;
    let decided = scene.epoch(witness)?;
    scene.connect(&[&[primary, witness, third], &[witness, returning]]);
    scene.wait(DETECTION)?;
    if scene.epoch(returning)? < decided {
        return Err(Violation::new("told", format!("n{returning} has not heard of {decided}")));
    }
    scene.heal_and_expect(1)
}

/// The primary strides, and is cut off with a companion before the others learn of it. It then begins more epochs than
/// its successor.
fn missed_stride(seed: u64, rules: Rules) -> Checked {
    let mut scene = Scene::new(7, false, seed, rules)?;
    let [primary, successor, companion, absent, first, second, third] = scene.roles()?;
    let majority = [successor, first, second, third];
    let before = scene.epoch(primary)?.counter;
    for place in majority {
        // Longer than the detection of the split, which drops the frames in flight.
        scene.cluster.slow(primary, place, 3000)?;
    }
    scene.cluster.set_cut(|a, b| a == absent || b == absent);
    scene.wait_until("the primary strides", |scene| Ok(scene.epoch(primary)?.counter > before + 1000))?;
    for _ in 0..3 {
        scene.connect(&[&majority]);
        scene.wait(DETECTION)?;
        scene.connect(&[&majority, &[primary, companion]]);
        scene.wait(ms(1000))?;
    }
    scene.put(successor, 1)?;
    scene.put(primary, 2)?;
    scene.heal_and_expect(1)
}

/// Nodes 0 and 1 drop nodes 3 and 4 with the vote of node 2, which never learns the result. Those two then return to it.
fn return_of_a_given_up_voter(seed: u64, rules: Rules) -> Checked {
    let mut scene = Scene::new(5, true, seed, rules)?;
    scene.connect(&[&[0, 1, 2]]);
    scene.wait(2 * DETECTION)?;
    scene.silence(1, 2)?;
    // The proposal arrives before the second split, and the result would arrive after it.
    scene.cluster.slow(0, 2, 10_000)?;
    scene.wait(GRACE + ms(8000))?;
    scene.connect(&[&[0, 1], &[2, 3, 4]]);
    scene.wait(DETECTION)?;
    scene.check_majority(&[0, 1])
}

/// Three of five nodes close the cache and stop while a fourth is cut off. That one returns within its grace period.
fn goodbyes_during_a_split(seed: u64, rules: Rules) -> Checked {
    let mut scene = Scene::new(5, false, seed, rules)?;
    scene.connect(&[&[0, 1, 2, 3]]);
    scene.wait(DETECTION)?;
    for place in 1..4 {
        scene.cluster.close(place)?;
    }
    scene.wait(ms(1000))?;
    for place in 1..4 {
        scene.cluster.crash(place)?;
    }
    scene.connect(&[&[0, 4]]);
    scene.wait(DETECTION + ms(1000))?;
    scene.check_majority(&[0, 4])
}

/// Node 0 is given up while node 2 is away. Node 2 then reaches both node 0 and node 4, which has given it up.
fn between_a_voter_and_the_one_it_dropped(seed: u64, rules: Rules) -> Checked {
    let mut scene = Scene::new(5, true, seed, rules)?;
    scene.connect(&[&[1, 2, 3, 4]]);
    scene.wait(GRACE - DETECTION - ms(1000))?;
    scene.connect(&[&[1, 3, 4], &[0, 2]]);
    scene.wait(2 * DETECTION + ms(1500))?;
    scene.connect(&[&[1, 3], &[0, 2], &[2, 4]]);
    scene.wait(DETECTION)?;
    scene.check_majority(&[1, 3])
}

/// The link between both owners breaks. The witness adopts the takeover before the primary's next config arrives.
fn takeover_across_a_broken_link(seed: u64, rules: Rules) -> Checked {
    let mut scene = Scene::new(3, false, seed, rules)?;
    let [primary, successor, witness] = scene.roles()?;
    let old_epoch = scene.epoch(primary)?;
    scene.cluster.slow(primary, witness, 6000)?;
    // Leaves time to stop the successor's second config, which would outrank the primary in any case.
    scene.cluster.slow(witness, successor, 20)?;
    scene.connect(&[&[primary, witness], &[successor, witness]]);
    scene.wait_until("the witness adopts the takeover", |scene| Ok(scene.epoch(witness)? > old_epoch))?;
    let takeover = scene.epoch(witness)?;
    scene.silence(successor, witness)?;
    scene.wait_until("the primary begins an epoch", |scene| Ok(scene.epoch(primary)? > old_epoch))?;
    scene.cluster.slow(primary, witness, 0)?;
    scene.wait(ms(7000))?;
    let last = scene.epoch(witness)?;
    if last.primary != takeover.primary {
        return Err(Violation::new("takeover stands", format!("{last} has replaced {takeover}")));
    }
    Ok(())
}

/// After a heal, the majority's primary hands the partition back to the minority's. Its config reaches the minority's
/// follower only while that offers its writes to the new primary.
fn late_config_during_a_merge(seed: u64, rules: Rules) -> Checked {
    let mut scene = Scene::new(5, false, seed, rules)?;
    let [primary, successor, follower, first, second] = scene.roles()?;
    scene.connect(&[&[primary, follower], &[successor, first, second]]);
    scene.wait(DETECTION + ms(1000))?;
    scene.put(primary, 2)?;
    scene.put(successor, 1)?;
    scene.cluster.set_cut(|_, _| false);
    scene.cluster.slow(successor, follower, 4500)?;
    scene.cluster.slow(follower, primary, 3000)?;
    scene.wait(GRACE)?;
    scene.cluster.slow(successor, follower, 0)?;
    scene.cluster.slow(follower, primary, 0)?;
    scene.heal_and_expect(1)
}

/// Requires that `script` passes with all rules, and that it violates `promise` under `mutation`.
pub(super) fn guard(script: Script, mutation: Mutation, promise: &str) {
    let is_caught = |seed: &u64| {
        script(*seed, Rules::broken(mutation)).is_err_and(|violation| violation.promise == promise)
    };
    let Some(caught) = SEARCHED_TIMINGS.into_iter().find(is_caught) else {
        panic!("no timing violates \"{promise}\" under {mutation:?}");
    };
    assert_passes(script, TIMINGS.max(caught + 1));
}

fn assert_passes(script: Script, timings: u64) {
    for seed in 0..timings {
        if let Err(violation) = script(seed, Rules::all()) {
            panic!("timing {seed} fails without a mutation: {violation}");
        }
    }
}

/// The mutations that scripts catch, and that the search over seeds therefore skips.
pub(crate) const MUTATIONS: &[Mutation] = &[
    Mutation::VoterDroppedAlone,
    Mutation::EqualStrides,
    Mutation::PromiseForgotten,
    Mutation::GoodbyesWithheld,
    Mutation::VotersStandStill,
    Mutation::GrowthUntold,
    Mutation::VoterDroppedUntold,
    Mutation::ReplacedOutranks,
    Mutation::DroppedVoterCounted,
    Mutation::TakeoverTies,
    Mutation::LateConfigFollowed,
];

// Catches: a node that drops an absent voter on its own, just as it is cut off from the others.
#[test]
fn a_split_while_a_voter_is_given_up_leaves_one_majority() {
    let script = |seed, rules| cut_off_while_giving_up(true, seed, rules);
    guard(script, Mutation::VoterDroppedAlone, "one majority");
}

// Catches: the same with default settings, where both sides then continue as the majority.
#[test]
fn a_voter_is_not_given_up_by_a_node_that_is_cut_off_unnoticed() {
    let script = |seed, rules| cut_off_while_giving_up(false, seed, rules);
    guard(script, Mutation::VoterDroppedAlone, "one majority");
}

// Catches: a primary that is cut off just as it strides, and reaches the same epochs as its successor.
#[test]
fn a_stride_that_the_majority_has_missed_does_not_outrank_it() {
    guard(missed_stride, Mutation::EqualStrides, "majority");
}

// Catches: a node that was given up, and votes as soon as it returns.
#[test]
fn a_returning_node_does_not_vote_while_others_are_absent() {
    guard(return_of_a_given_up_voter, Mutation::PromiseForgotten, "one majority");
}

// Catches: a returning node that waits for the nodes which have left meanwhile.
#[test]
fn a_returning_node_learns_of_the_goodbyes_that_it_has_missed() {
    guard(goodbyes_during_a_split, Mutation::GoodbyesWithheld, "one majority");
}

// Catches: a node whose majority consists of a voter and of a node that this voter has dropped.
#[test]
fn a_voter_that_has_dropped_another_one_makes_no_majority_with_it() {
    guard(between_a_voter_and_the_one_it_dropped, Mutation::DroppedVoterCounted, "one majority");
}

// Catches: a returning primary that strides with the grown voters, before it hears of the majority's stride.
#[test]
fn voters_that_grow_during_a_heal_keep_the_writes_of_the_majority() {
    // The first seed heals the link between the two primaries last.
    let script = |timing, rules| crate::majorities::run(70_023 + timing, rules).map(|_| ());
    guard(script, Mutation::GrowthUntold, "majority");
}

// Catches: ballots that travel without the configs which their sender has witnessed.
#[test]
fn a_returning_voter_hears_of_the_configs_that_it_has_missed() {
    guard(return_to_a_witness, Mutation::VoterDroppedUntold, "told");
}

// Catches: a takeover with the same counter as the primary's next epoch, which then wins the tie although it came later.
#[test]
fn a_witnessed_takeover_outranks_the_primary_behind_a_broken_link() {
    guard(takeover_across_a_broken_link, Mutation::TakeoverTies, "takeover stands");
}

// Catches: a merge that never ends, because a former primary's late config has cancelled the offer to its successor.
#[test]
fn a_late_config_does_not_interrupt_a_merge() {
    guard(late_config_during_a_merge, Mutation::LateConfigFollowed, "convergence");
}
