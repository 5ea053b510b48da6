//! Whole clusters in virtual time, with faults, against an oracle.
//!
//! * `SIM_STEPS` how many node steps in all: 250,000 from seed 1 if it is not given, so that the quick suite
//!   looks at the same runs everywhere; a run that is asked for looks at fresh seeds, from the clock.
//! * `SIM_SEED` the first seed, `SIM_NODES` how many nodes (3 to 7 by seed).
//! * `SIM_LINKS=1` for `replay`: a run with link layers.
//! * A failure prints the line that replays it.

use std::time::{Duration, Instant, SystemTime};

use muster_router::testing::oracle::Tally;
use muster_router::testing::sim::{LinkTally, Options, run};
use muster_router::transport::link::LinkRules;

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
    if number("SIM_LINKS").is_some() { options.links(LinkRules::all()) } else { options }
}

#[test]
fn no_schedule_breaks_a_promise() {
    let budget = number("SIM_STEPS").unwrap_or(250_000);
    let first = first_seed();
    println!("the first seed is {first}; the same runs again with:");
    println!(
        "SIM_SEED={first} SIM_STEPS={budget} cargo test --release --all-features --test simulator \
         routing::no_schedule_breaks -- --nocapture"
    );
    let began = Instant::now();
    let mut seed = first;
    let mut steps = 0;
    // a panic in a node is told as a failure, once
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let mut tally = Tally::default();
    let mut beats: Vec<f64> = Vec::new();
    let mut longest_join = Duration::ZERO;
    while steps < budget {
        match run(&options(seed).unshortened()) {
            Ok(report) => {
                steps += report.steps;
                tally.add(&report.tally);
                beats.push(report.heal_beats);
                longest_join = longest_join.max(report.longest_join);
            }
            Err(failure) => {
                // before it is made short, which takes a while
                println!("seed {seed}: {}\nreplay with: {}", failure.violation, failure.replay());
                let failure = run(&options(seed)).expect_err("one seed is one run");
                std::panic::set_hook(hook);
                panic!("seed {seed}: {failure}");
            }
        }
        seed += 1;
    }
    beats.sort_by(f64::total_cmp);
    let at = |share: f64| beats[((beats.len() - 1) as f64 * share) as usize];
    println!(
        "seeds {first} to {}: {} runs, {steps} node steps in {:.1?}",
        seed - 1,
        beats.len(),
        began.elapsed()
    );
    println!("broadcasts checked {} of {} begun", tally.checked, tally.broadcasts);
    println!(
        "deliveries expected {} = {} that came + {} excused by a crash, a leave or a lost link + {} missed",
        tally.expected, tally.needed, tally.excused, tally.missed
    );
    println!(
        "deliveries seen {} = {} that were expected + {} to members that joined meanwhile",
        tally.seen, tally.needed, tally.extra
    );
    assert_eq!(tally.expected, tally.needed + tally.excused + tally.missed, "the numbers add up");
    assert_eq!(tally.seen, tally.needed + tally.extra, "the numbers add up");
    assert_eq!(tally.checked, tally.broadcasts, "every broadcast is judged");
    println!(
        "{} missed, {} duplicated, order judged {} times",
        tally.missed, tally.duplicated, tally.ordered
    );
    println!("heal to Ready in heartbeats: p50 {:.3}, p99 {:.3}, max {:.3}", at(0.5), at(0.99), at(1.0));
    println!("longest join {longest_join:?}");
}

/// The same with the nodes' link layers above raw connections: dialled, from both sides at once too, broken in the
/// middle, half open, standing, cut; a node is told only what its link layer says, and all of that is held against
/// the contract of a transport.
#[test]
fn no_schedule_of_connections_breaks_a_promise() {
    // a tenth of the node steps: most of what happens here is below the nodes
    let budget = number("SIM_STEPS").map_or(30_000, |steps| steps / 10);
    let first = first_seed();
    println!("the first seed is {first}; the same runs again with:");
    println!(
        "SIM_SEED={first} SIM_STEPS={} cargo test --release --all-features --test simulator \
         routing::no_schedule_of_connections -- --nocapture",
        number("SIM_STEPS").unwrap_or(300_000)
    );
    let began = Instant::now();
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let (mut seed, mut steps) = (first, 0);
    let (mut tally, mut links) = (Tally::default(), LinkTally::default());
    while steps < budget {
        let options = options(seed).links(LinkRules::all());
        match run(&options.clone().unshortened()) {
            Ok(report) => {
                steps += report.steps;
                tally.add(&report.tally);
                links.add(&report.links);
            }
            Err(failure) => {
                println!("seed {seed}: {}\nreplay with: {}", failure.violation, failure.replay());
                let failure = run(&options).expect_err("one seed is one run");
                std::panic::set_hook(hook);
                panic!("seed {seed}: {failure}");
            }
        }
        seed += 1;
    }
    std::panic::set_hook(hook);
    println!(
        "seeds {first} to {}: {} runs, {steps} node steps in {:.1?}",
        seed - 1,
        seed - first,
        began.elapsed()
    );
    println!(
        "connections opened {}, broken {}, sessions resumed {} times; packets lost {}",
        links.opened, links.broken, links.resumed, links.lost
    );
    println!(
        "sessions {}, {} of them in place of an earlier one of the same two lives; frames {}, dropped as \
         duplicates {}",
        links.sessions, links.replaced, links.frames, links.duplicates
    );
    println!("broadcasts checked {}, deliveries {}", tally.checked, tally.seen);
    println!("{} missed, {} duplicated", tally.missed, tally.duplicated);
    assert_eq!(tally.checked, tally.broadcasts, "every broadcast is judged");
    assert_eq!((tally.missed, tally.duplicated), (0, 0));
    let happened = [links.opened, links.broken, links.lost, links.resumed, links.replaced, links.frames];
    assert!(happened.iter().all(|count| *count > 0), "{links:?}");
}

/// Replays one run: `SIM_SEED=… SIM_STEPS=… cargo test --test simulator routing::replay -- --ignored --nocapture`.
#[test]
#[ignore = "replays one seed, given by SIM_SEED"]
fn replay() {
    let seed = number("SIM_SEED").expect("SIM_SEED names the run");
    let steps = number("SIM_STEPS").unwrap_or(6_000) as usize;
    match run(&options(seed).steps(steps)) {
        Ok(report) => println!("nothing is broken: {report:?}"),
        Err(failure) => panic!("{failure}"),
    }
}

/// One seed is one run, in every process.
#[test]
fn one_seed_gives_one_trace_in_two_processes() {
    for seed in 101..104 {
        let here = run(&Options::of_seed(seed).steps(2_000)).expect("nothing is broken").trace;
        let output = std::process::Command::new(std::env::current_exe().expect("this test's path"))
            .args(["routing::print_trace", "--exact", "--ignored", "--nocapture"])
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
    let report = run(&Options::of_seed(seed).steps(2_000)).expect("nothing is broken");
    println!("trace {:016x}", report.trace);
}
