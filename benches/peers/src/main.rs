//! Benchmarks muster-router against NATS, Redis and Zenoh. README.md explains how to run it and read the
//! results.

mod harness;
mod node;
mod pairs;
mod plan;
mod readers;
mod rooms;
mod systems;
mod table;
mod threads;
mod timer;

use harness::{Harness, Sample};
use plan::{Call, Case};

type Res<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

fn clock(id: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: writes to `time` only
    unsafe { libc::clock_gettime(id, &mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns the monotonic time in nanoseconds. All processes share this clock.
fn now() -> u64 {
    clock(libc::CLOCK_MONOTONIC)
}

fn parse_numbers(line: &str) -> Vec<u64> {
    line.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

fn env_number(name: &str, default: f64) -> f64 {
    std::env::var(name)
        .map_or(default, |value| value.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

fn seconds() -> f64 {
    env_number("PEERS_SECS", 1.5)
}

fn chat_inboxes() -> usize {
    env_number("PEERS_CHAT_INBOXES", 30_000.0) as usize
}

/// Returns the offered load of the chat row, in deliveries to healthy readers per second.
fn chat_rate() -> f64 {
    env_number("PEERS_CHAT_RATE", 100_000.0)
}

fn verbose() -> bool {
    std::env::var_os("PEERS_VERBOSE").is_some()
}

fn main() -> Res<()> {
    if chat_inboxes() < 100 || !(1.0..=1e9).contains(&chat_rate()) {
        return Err("PEERS_CHAT_INBOXES must be at least 100, and PEERS_CHAT_RATE from 1 to 1e9".into());
    }
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [flag, name, me, ports @ ..] = &args[..]
        && flag == "--node"
    {
        let case = plan::cases().into_iter().find(|case| case.name() == *name).ok_or("no such case")?;
        if let Call::Threads(count) = case.call {
            return threads::main(count, case.row.size);
        }
        return node::main(
            case,
            me.parse()?,
            &ports.iter().map(|port| port.parse()).collect::<Result<Vec<_>, _>>()?,
        );
    }
    let matches = |name: String, filter: &str| {
        if filter.len() == 1 { name.starts_with(filter) } else { name.contains(filter) }
    };
    let selected = |case: &Case| args.is_empty() || args.iter().any(|filter| matches(case.name(), filter));
    let baseline = std::env::var_os("PEERS_BASELINE");
    let mut known = plan::cases();
    if baseline.is_some() {
        known.retain(Case::is_muster);
    }
    let cases: Vec<Case> = known.iter().copied().filter(selected).collect();
    if cases.is_empty() {
        known.iter().for_each(|case| eprintln!("{}", case.name()));
        return Err("a filter is the number of a row, or a part of one of these names".into());
    }
    for server in ["nats-server", "redis-server"] {
        match std::process::Command::new(server).arg("--version").output() {
            Ok(output) => print!("{}", String::from_utf8_lossy(&output.stdout)),
            Err(error) => println!("{server} is not on PATH: {error}"),
        }
    }
    let rounds = env_number("PEERS_ROUNDS", if baseline.is_some() { 6.0 } else { 3.0 }) as usize;
    let (cores, load) = (std::thread::available_parallelism()?, std::fs::read_to_string("/proc/loadavg")?);
    println!("{cores} cores, load {} before; medians of {rounds} rounds of {} s", &load[..4], seconds());
    let mut harness = Harness::new()?;
    let started = now();
    match baseline {
        Some(baseline) => pairs::compare(&mut harness, &cases, baseline.as_ref(), rounds)?,
        None => compare_with_peers(&mut harness, &cases, rounds)?,
    }
    println!("Took {} s.", (now() - started) / 1_000_000_000);
    for failure in harness.failures() {
        println!("FAILED {failure}");
    }
    if harness.failures().is_empty() { Ok(()) } else { Err("some measurements failed".into()) }
}

fn compare_with_peers(harness: &mut Harness, cases: &[Case], rounds: usize) -> Res<()> {
    let program = std::env::current_exe()?;
    let mut cases: Vec<(Case, Vec<Sample>)> = cases.iter().map(|&case| (case, vec![])).collect();
    for round in 0..rounds {
        for row in cases.chunk_by_mut(|a, b| a.0.row.name == b.0.row.name) {
            let candidates = row.len();
            for index in 0..candidates {
                // Rotate the order, so that a different candidate runs first in each round.
                let (case, samples) = &mut row[(index + round * candidates / rounds) % candidates];
                samples.extend(harness.sample(&format!("round {}", round + 1), *case, &program));
            }
        }
    }
    cases.retain(|(_, samples)| !samples.is_empty());
    cases.chunk_by(|a, b| a.0.row.name == b.0.row.name).for_each(table::print);
    println!(
        "\nRatios are ours / best peer: above 1 is good for a rate, below 1 for latency and CPU. ! = one of the two lost messages."
    );
    Ok(())
}
