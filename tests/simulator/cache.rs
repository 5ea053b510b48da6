//! Whole caches in virtual time, with faults, against an oracle.
//!
//! * `SIM_STEPS` how many node inputs in all: as many as take a few seconds from seed 1 if it is not given, so that the
//!   quick suite looks at the same runs everywhere; a run that is asked for looks at fresh seeds, from the clock.
//! * `SIM_SEED` the first seed, `SIM_NODES` how many nodes (2 to 6 by seed).
//! * A failure prints the line that replays it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test")]

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use muster_router::testing::cache::{Failure, Options, Tally, run};

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// The first seed: the one that is asked for, or a fresh one for a run whose length is asked for.
fn first_seed() -> u64 {
    let fresh = || SystemTime::UNIX_EPOCH.elapsed().map_or(1, |since| since.as_micros() as u64);
    number("SIM_SEED").unwrap_or_else(|| number("SIM_STEPS").map_or(1, |_| fresh()))
}

fn options(seed: u64) -> Options {
    let mut options = Options::of_seed(seed);
    options.nodes = number("SIM_NODES").map(|nodes| nodes as usize);
    options
}

/// The end of the log, message by message: what led to it.
fn told(failure: &Failure) -> String {
    let lines = number("SIM_LOG").unwrap_or(0) as usize;
    let log = &failure.log[failure.log.len().saturating_sub(lines)..];
    format!("{failure}\n{}", log.join("\n"))
}

#[test]
fn no_schedule_breaks_a_promise() {
    let budget = number("SIM_STEPS").unwrap_or(if cfg!(debug_assertions) { 60_000 } else { 1_000_000 });
    let first = first_seed();
    println!("the first seed is {first}; the same runs again with:");
    println!(
        "SIM_SEED={first} SIM_STEPS={budget} cargo test --release --all-features --test simulator \
         cache::no_schedule -- --nocapture"
    );
    let began = Instant::now();
    let mut seed = first;
    let mut steps = 0;
    // a panic in a node is told as a failure, once
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let mut tally = Tally::default();
    let mut kinds: BTreeMap<String, u64> = BTreeMap::new();
    let mut healing: Vec<Duration> = Vec::new();
    while steps < budget {
        match run(&options(seed).unshortened()) {
            Ok(report) => {
                steps += report.steps;
                tally.add(&report.tally);
                *kinds.entry(format!("{:?}", report.kind)).or_default() += 1;
                healing.push(report.heal_to_whole);
            }
            Err(failure) => {
                // before it is made short, which takes a while
                println!("seed {seed}: {}\nreplay with: {}", failure.violation, failure.replay());
                let failure = run(&options(seed)).expect_err("one seed is one run");
                std::panic::set_hook(hook);
                panic!("seed {seed}: {}", told(&failure));
            }
        }
        seed += 1;
    }
    std::panic::set_hook(hook);
    healing.sort();
    let at = |share: f64| healing[((healing.len() - 1) as f64 * share) as usize];
    println!(
        "seeds {first} to {}: {} runs {kinds:?}, {steps} node inputs in {:.1?}",
        seed - 1,
        healing.len(),
        began.elapsed()
    );
    println!(
        "operations {} = writes acknowledged {} (sync {}) + reads answered {} + refused {} + unknown {}",
        tally.operations,
        tally.acknowledged,
        tally.acknowledged_sync,
        tally.reads,
        tally.refused,
        tally.unknown
    );
    assert_eq!(
        tally.operations,
        tally.acknowledged + tally.reads + tally.refused + tally.unknown,
        "every operation has one end"
    );
    println!("crashes {}, cuts {}", tally.crashes, tally.cuts);
    println!("acknowledged writes lost {}, resurrected keys {}", tally.lost, tally.resurrected);
    println!(
        "conflicts reported {}, lost by more crashes than promised {}, sessions told so {}, copies compared {}",
        tally.conflicts, tally.excused, tally.write_lost, tally.copies_judged
    );
    println!("heal to whole: p50 {:?}, p99 {:?}, max {:?}", at(0.5), at(0.99), at(1.0));
    assert_eq!((tally.lost, tally.resurrected), (0, 0));
    // a simulation in which nothing happens shows nothing
    assert!(tally.crashes > 0 && tally.cuts > 0 && tally.conflicts > 0);
    assert!(tally.acknowledged * 4 > tally.operations, "most writes get through");
}

/// How many of so many seeds break a promise, and which: `SIM_SEED=… SIM_RUNS=… cargo test --release --features cache
/// --test simulator cache::survey -- --ignored --nocapture`.
#[test]
#[ignore = "goes on after a failure: for whoever looks for all of them"]
fn survey() {
    let (first, runs) = (number("SIM_SEED").unwrap_or(1), number("SIM_RUNS").unwrap_or(1_000));
    std::panic::set_hook(Box::new(|_| {}));
    let mut broken: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for seed in first..first + runs {
        if let Err(failure) = run(&options(seed).unshortened()) {
            println!("seed {seed}: {}", failure.violation);
            if number("SIM_LOG").is_some() {
                println!("{}", told(&failure));
            }
            broken.entry(failure.violation.promise).or_default().push(seed);
        }
    }
    let _ = std::panic::take_hook();
    println!("seeds {first} to {}: {broken:?}", first + runs - 1);
    assert!(broken.is_empty());
}

/// Replays one run: `SIM_SEED=… SIM_STEPS=… cargo test --test simulator cache::replay -- --ignored
/// --nocapture`; `SIM_LOG=200` prints so many of the last things that happened.
#[test]
#[ignore = "replays one seed, given by SIM_SEED"]
fn replay() {
    let seed = number("SIM_SEED").expect("SIM_SEED names the run");
    let mut options = options(seed);
    options.steps = number("SIM_STEPS").map_or(options.steps, |steps| steps as usize);
    match run(&options) {
        Ok(report) => println!("nothing is broken: {report:?}"),
        Err(failure) => panic!("{}", told(&failure)),
    }
}

/// One seed is one run, in every process.
#[test]
fn one_seed_gives_one_trace_in_two_processes() {
    for seed in 101..104 {
        let here = run(&Options::of_seed(seed).steps(300)).expect("nothing is broken").trace;
        let output = std::process::Command::new(std::env::current_exe().expect("this test's path"))
            .args(["cache::print_trace", "--exact", "--ignored", "--nocapture"])
            .env("SIM_SEED", seed.to_string())
            .output()
            .expect("this test runs");
        let text = String::from_utf8_lossy(&output.stdout);
        let there = text.lines().find_map(|line| line.split("trace ").nth(1)).map(str::trim);
        assert_eq!(there, Some(format!("{here:016x}").as_str()), "seed {seed} in another process: {text}");
    }
}

#[test]
#[ignore = "the other process of one_seed_gives_one_trace_in_two_processes"]
fn print_trace() {
    let seed = number("SIM_SEED").expect("SIM_SEED names the run");
    let report = run(&Options::of_seed(seed).steps(300)).expect("nothing is broken");
    println!("trace {:016x}", report.trace);
}
