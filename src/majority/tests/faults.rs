//! Checks the model under every short sequence of faults, and under random long ones.
//!
//! Each fault follows the previous one after a random number of steps, so it often interrupts a change of the voters.
//! `SIM_SEED` is the first seed, and `SIM_RUNS` the number of random sequences.

use std::collections::BTreeSet;
use std::time::Duration;

use super::model::{GRACE, Model};
use crate::tests::size::{is_full, scaled};

/// The names of the nodes that join. They sort before, between and after those of the first nodes.
const NEW_NAMES: &str = "azekcygxiw";

#[derive(Clone, Debug)]
enum Fault {
    Crash(char),
    Drain(char),
    /// A new node starts on the side of this one.
    Join(char),
    /// Cuts these nodes off from the others. None heals the network.
    Split(String),
    Cut(char, char),
    WaitForGrace,
}

#[derive(Clone, Debug)]
struct Run {
    model: Model,
    size: usize,
    faults: Vec<(Fault, usize)>,
    new_names: std::str::Chars<'static>,
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

impl Run {
    fn new(size: usize, may_continue: bool, seed: u64) -> Self {
        let model = Model::new(&"bdfhj"[..size], may_continue, seed);
        Self { model, size, faults: Vec::new(), new_names: NEW_NAMES.chars() }
    }

    fn possible_faults(&self) -> Vec<Fault> {
        let running = self.model.running();
        let mut faults = vec![Fault::WaitForGrace];
        for name in &running {
            faults.push(Fault::Crash(*name));
            faults.push(Fault::Drain(*name));
        }
        for pair in running.windows(2) {
            faults.push(Fault::Cut(pair[0], pair[1]));
        }
        for side in [false, true] {
            let member = running.iter().find(|name| self.model.side(**name) == side);
            faults.extend(member.map(|name| Fault::Join(*name)));
        }
        for mask in 0..(1 << running.len()) / 2 {
            let names = running.iter().enumerate().filter(|(bit, _)| mask >> bit & 1 == 1);
            faults.push(Fault::Split(names.map(|(_, name)| name).collect()));
        }
        faults
    }

    /// Draws the kind first, because most possible faults are splits.
    fn random_fault(&mut self) -> Fault {
        let mut faults = self.possible_faults();
        let wants_split = faults.len() > 1 && self.model.below(3) == 0;
        faults.retain(|fault| matches!(fault, Fault::Split(_)) == wants_split);
        faults.swap_remove(self.model.below(faults.len()))
    }

    fn inject(&mut self, fault: Fault) {
        match &fault {
            Fault::Crash(name) => self.model.crash(*name),
            Fault::Drain(name) => self.model.drain(*name),
            Fault::Join(beside) => self.join(self.model.side(*beside)),
            Fault::Split(names) => self.model.split(names),
            Fault::Cut(one, other) => self.model.cut(*one, *other),
            Fault::WaitForGrace => self.model.wait(GRACE),
        }
        let limit = 1 << self.model.below(9);
        let steps = self.model.below(limit);
        self.faults.push((fault, self.model.run(steps)));
    }

    /// Drains a node while no other fault occurs, unless it is alone. A goodbye that no node hears is a crash.
    fn drain_in_company(&mut self, name: char) {
        self.model.settle();
        let is_beside = |other: &char| self.model.side(*other) == self.model.side(name);
        if self.model.running().into_iter().filter(is_beside).count() > 1 {
            self.inject(Fault::Drain(name));
            self.model.settle();
        }
    }

    fn join(&mut self, side: bool) {
        if let Some(name) = self.new_names.next() {
            self.model.start(name, side);
        }
    }

    /// Returns `true` if nodes on both sides count themselves in the majority, now or after the grace period.
    fn has_two_majorities(&self) -> bool {
        let mut model = self.model.clone();
        let mut sides = BTreeSet::new();
        for time in [Duration::ZERO, GRACE] {
            model.wait(time);
            model.settle();
            sides.extend(model.majority().chars().map(|name| model.side(name)));
        }
        sides.len() > 1
    }

    fn assert_all_are_the_majority(&self, seed: u64) {
        let is_all = self.model.majority().len() == self.model.running().len();
        assert!(is_all, "seed {seed}: {:?}{}", self.faults, self.model.describe());
    }

    /// Checks this run, and each continuation by up to `depth` faults. Returns the number of runs.
    fn explore(&self, depth: usize) -> usize {
        assert!(!self.has_two_majorities(), "two majorities after {:?}", self.faults);
        let mut runs = 1;
        if depth > 0 {
            for fault in self.possible_faults() {
                let mut next = self.clone();
                next.inject(fault);
                runs += next.explore(depth - 1);
            }
        }
        runs
    }
}

fn seeds() -> std::ops::Range<u64> {
    let first = number("SIM_SEED").unwrap_or(1);
    first..first + number("SIM_RUNS").unwrap_or(scaled(200))
}

fn random_run(seed: u64, may_continue: bool) -> Run {
    Run::new(2 + seed as usize % 4, may_continue, seed)
}

/// Returns the faults of a random run, if they lead to two majorities.
fn find_two_majorities(seed: u64) -> Option<Vec<(Fault, usize)>> {
    let mut run = random_run(seed, false);
    for _ in 0..8 {
        let fault = run.random_fault();
        run.inject(fault);
        if run.has_two_majorities() {
            return Some(run.faults);
        }
    }
    None
}

#[test]
fn no_short_sequence_of_faults_leads_to_two_majorities() {
    let depth = if is_full() { 3 } else { 2 };
    let runs = Run::new(3, false, seeds().start).explore(depth);
    println!("{runs} sequences of up to {depth} faults");
}

#[test]
fn no_random_sequence_of_faults_leads_to_two_majorities() {
    for seed in seeds() {
        let faults = find_two_majorities(seed);
        assert!(faults.is_none(), "seed {seed}: {faults:?}");
    }
}

// Catches: a model that is too weak to show why a drop needs the members' votes.
#[test]
#[cfg(feature = "testing")]
fn a_second_split_during_a_drop_leads_to_two_majorities_only_without_votes() {
    use crate::majority::{VoteMutation, VoteRules};

    let has_two_majorities = |rules: VoteRules, steps: usize| {
        let mut run = Run::new(3, false, steps as u64);
        run.model.set_rules(rules);
        run.model.split("f");
        run.model.settle();
        run.model.wait(GRACE);
        run.model.run(steps % 8);
        run.model.split("b");
        run.has_two_majorities()
    };
    assert!((0..40).any(|steps| has_two_majorities(VoteRules::broken(VoteMutation::DropAlone), steps)));
    assert!(!(0..40).any(|steps| has_two_majorities(VoteRules::all(), steps)));
}

// Catches: a stale node that makes the majority wait for nodes which it has replaced long ago.
#[test]
fn without_crashes_the_healed_cluster_is_the_majority() {
    for seed in seeds() {
        let mut run = random_run(seed, false);
        for _ in 0..8 {
            let fault = run.random_fault();
            match fault {
                // Either can keep a goodbye from all other nodes.
                Fault::Crash(_) | Fault::Cut(..) => {}
                Fault::Drain(name) => run.drain_in_company(name),
                Fault::Join(_) | Fault::Split(_) | Fault::WaitForGrace => run.inject(fault),
            }
        }
        run.model.split("");
        run.model.settle();
        run.assert_all_are_the_majority(seed);
    }
}

// Catches: voters that stand still while a node is absent. No grace period ends in this test.
#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn crashes_and_rollouts_under_new_names_never_end_the_majority() {
    for seed in seeds() {
        let mut run = Run::new(3 + seed as usize % 3, false, seed);
        while !run.new_names.as_str().is_empty() {
            let mut running = run.model.running();
            let first = running.swap_remove(run.model.below(running.len()));
            let second = running.swap_remove(run.model.below(running.len()));
            let faults = match run.model.below(3) {
                0 => vec![Fault::Crash(first)],
                1 => vec![Fault::Drain(first)],
                _ => vec![Fault::Crash(first), Fault::Drain(second)],
            };
            for fault in faults {
                run.inject(fault);
            }
            run.model.settle();
            run.assert_all_are_the_majority(seed);
            for _ in run.model.running().len()..run.size {
                run.join(false);
            }
            run.model.settle();
        }
    }
}

// Catches: a crash in a younger cluster, before or during the meeting, that ends the older one's majority.
#[test]
fn a_younger_cluster_never_ends_the_majority_of_an_older_one() {
    for seed in seeds() {
        let mut run = Run::new(3, false, seed);
        let mut younger = vec!['a', 'c', 'x'];
        run.model.found("acx", true);
        run.model.settle();
        let mut faults = vec![Fault::WaitForGrace, Fault::Split(String::new())];
        for _ in 0..2 {
            faults.push(Fault::Crash(younger.swap_remove(run.model.below(younger.len()))));
        }
        while !faults.is_empty() {
            let fault = faults.swap_remove(run.model.below(faults.len()));
            run.inject(fault);
        }
        run.model.settle();
        run.assert_all_are_the_majority(seed);
    }
}

// Catches: a startup probe that waits for a vote which never comes.
#[test]
fn no_node_awaits_its_vote_once_its_side_has_settled() {
    for seed in seeds() {
        let mut run = random_run(seed, false);
        for _ in 0..8 {
            let fault = run.random_fault();
            run.inject(fault);
            let mut model = run.model.clone();
            model.settle();
            for name in model.running() {
                let is_stuck = model.stable(name).is_agreed() && model.stable(name).awaits_own_vote();
                assert!(!is_stuck, "{name} at seed {seed}: {:?}{}", run.faults, model.describe());
            }
        }
    }
}

#[test]
fn after_any_faults_a_cluster_of_the_former_size_is_the_majority_within_a_minute() {
    for seed in seeds() {
        let mut run = random_run(seed, true);
        let mut largest = run.size;
        for _ in 0..4 {
            let fault = run.random_fault();
            run.inject(fault);
            largest = largest.max(run.model.running().len());
        }
        run.model.split("");
        run.model.settle();
        let has_survivor = run.model.running().into_iter().any(|name| run.model.stable(name).was_agreed());
        if has_survivor {
            for _ in run.model.running().len()..largest {
                run.join(false);
            }
            run.model.wait(Duration::from_secs(60));
            run.model.settle();
            run.assert_all_are_the_majority(seed);
        }
    }
}
