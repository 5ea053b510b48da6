//! Runs the routing and cache simulators by seed: a sweep over many seeds, the replay of one, and the check
//! that a seed gives the same run in another process.
//!
//! Without environment variables a sweep starts at seed 1, so it covers the same runs on every machine.
//!
//! | variable | meaning |
//! |---|---|
//! | `SIM_SEED` | the first seed of a sweep, or the seed to replay |
//! | `SIM_STEPS` | node inputs in a sweep (at fresh seeds without `SIM_SEED`), or schedule steps in a replay |
//! | `SIM_NODES` | the size of the cluster, which is otherwise drawn from the seed |

#![allow(clippy::expect_used, clippy::panic, reason = "test helpers")]

use std::cell::Cell;
use std::fmt::Debug;
use std::sync::Once;
use std::time::{Instant, SystemTime};

use muster_router::testing::oracle::Violation;

/// The options of one run of a simulator.
pub(crate) trait Seeded {
    type Report: Debug;

    /// Runs the simulation. `shrink` shrinks a failing schedule, which is slow.
    fn run(&self, shrink: bool) -> Result<Passed<Self::Report>, Failed>;
}

pub(crate) struct Passed<R> {
    pub(crate) inputs: u64,
    pub(crate) trace: u64,
    pub(crate) report: R,
}

#[derive(Debug)]
pub(crate) struct Failed {
    pub(crate) inputs: u64,
    pub(crate) violation: Violation,
    /// The command that replays the run.
    pub(crate) replay: String,
    /// The full report, with the schedule.
    pub(crate) text: String,
}

/// Reads a number from the environment. A malformed value panics, so that a typo cannot shorten a long run.
pub(crate) fn number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok().filter(|value| !value.is_empty())?;
    Some(value.parse().unwrap_or_else(|error| panic!("{name}={value}: {error}")))
}

/// Selects the amount of work: `short` in a debug build, which every change runs, and `long` in a release build.
pub(crate) const fn sized<T: Copy>(short: T, long: T) -> T {
    if cfg!(debug_assertions) { short } else { long }
}

/// Runs `act` without printing this thread's panics. The simulators catch a node's panic and report it once,
/// but shrinking repeats it thousands of times.
pub(crate) fn quietly<T>(act: impl FnOnce() -> T) -> T {
    thread_local!(static QUIET: Cell<bool> = const { Cell::new(false) });
    // The hook is global and tests run in parallel, so it is installed once and switched per thread.
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !QUIET.get() {
                print(panic);
            }
        }));
    });
    QUIET.set(true);
    let result = act();
    QUIET.set(false);
    result
}

/// Runs consecutive seeds until the nodes have taken `SIM_STEPS / divisor` inputs, and returns the reports.
/// `steps` is the default for `SIM_STEPS`. Panics with the shrunk schedule at the first violation.
pub(crate) fn sweep<O: Seeded>(
    test: &str,
    steps: u64,
    divisor: u64,
    options: impl Fn(u64) -> O,
) -> Vec<O::Report> {
    let fresh = |_| SystemTime::UNIX_EPOCH.elapsed().map_or(1, |since| since.as_micros() as u64);
    let first = number("SIM_SEED").or(number("SIM_STEPS").map(fresh)).unwrap_or(1);
    let steps = number("SIM_STEPS").unwrap_or(steps);
    println!(
        "first seed {first}; repeat with: SIM_SEED={first} SIM_STEPS={steps} cargo test {}--all-features \
         --test simulator {test} -- --nocapture",
        profile()
    );
    let began = Instant::now();
    let (mut seed, mut inputs, mut reports) = (first, 0, Vec::new());
    while inputs < steps / divisor {
        let passed = options(seed).run(false).unwrap_or_else(|failed| {
            // Print the seed first, because shrinking can take minutes.
            println!("seed {seed}: {}\nreplay with: {}", failed.violation, failed.replay);
            let shrunk = options(seed).run(true).err().expect("a seed fails again when it is repeated");
            panic!("seed {seed}: {}", shrunk.text)
        });
        inputs += passed.inputs;
        reports.push(passed.report);
        seed += 1;
    }
    let (runs, took) = (reports.len(), began.elapsed());
    println!("seeds {first} to {}: {runs} runs, {inputs} node inputs in {took:.1?}", seed - 1);
    reports
}

/// Returns the cargo flag that selects the profile of this build.
pub(crate) fn profile() -> &'static str {
    sized("", "--release ")
}

/// Formats the median, the 99th percentile and the maximum of `values`, which must not be empty.
pub(crate) fn percentiles(values: impl Iterator<Item = f64>) -> String {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let at = |share: f64| values[((values.len() - 1) as f64 * share) as usize];
    format!("p50 {:.3}, p99 {:.3}, max {:.3}", at(0.5), at(0.99), at(1.0))
}

/// Runs the seed `SIM_SEED`. `options` takes the seed and `SIM_STEPS`.
pub(crate) fn replay<O: Seeded>(options: impl FnOnce(u64, Option<usize>) -> O) {
    let seed = number("SIM_SEED").expect("SIM_SEED is set");
    match options(seed, number("SIM_STEPS").map(|steps| steps as usize)).run(true) {
        Ok(passed) => println!("no violation: {:?}", passed.report),
        Err(failed) => panic!("{}", failed.text),
    }
}

fn trace_line(options: &impl Seeded) -> String {
    format!("trace {:016x}", options.run(false).expect("no violation").trace)
}

/// Prints the trace of the seed `SIM_SEED` for [`compare_traces`].
pub(crate) fn print_trace<O: Seeded>(options: impl FnOnce(u64) -> O) {
    println!("{}", trace_line(&options(number("SIM_SEED").expect("SIM_SEED is set"))));
}

/// Checks that a child process computes the same traces as this one, which rules out randomly keyed hashing.
/// `test` is the full name of an ignored test that calls [`print_trace`] with the same options.
pub(crate) fn compare_traces<O: Seeded>(test: &str, options: impl Fn(u64) -> O) {
    for seed in 101..104 {
        let here = trace_line(&options(seed));
        let output = std::process::Command::new(std::env::current_exe().expect("path of the test binary"))
            .args([test, "--exact", "--ignored", "--nocapture"])
            .env("SIM_SEED", seed.to_string())
            .output()
            .expect("the child process starts");
        let there = String::from_utf8_lossy(&output.stdout);
        assert!(there.contains(&here), "seed {seed}: {here}, but the child process printed: {there}");
    }
}
