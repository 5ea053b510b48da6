//! Benchmarks muster-router against NATS, Redis and Zenoh. README.md explains how to run it and read the
//! results.

mod harness;
mod node;
mod plan;
mod systems;

use harness::{Harness, Sample};
use plan::{Case, Workload};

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

fn verbose() -> bool {
    std::env::var_os("PEERS_VERBOSE").is_some()
}

fn main() -> Res<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [flag, name, me, ports @ ..] = &args[..]
        && flag == "--node"
    {
        let case = plan::cases().into_iter().find(|case| case.name() == *name).ok_or("no such case")?;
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
    let mut cases: Vec<(Case, Vec<Sample>)> =
        plan::cases().into_iter().filter(selected).map(|case| (case, vec![])).collect();
    if cases.is_empty() {
        plan::cases().iter().for_each(|case| eprintln!("{}", case.name()));
        return Err("a filter is the number of a row, or a part of one of these names".into());
    }
    for server in ["nats-server", "redis-server"] {
        match std::process::Command::new(server).arg("--version").output() {
            Ok(output) => print!("{}", String::from_utf8_lossy(&output.stdout)),
            Err(error) => println!("{server} is not on PATH: {error}"),
        }
    }
    let rounds = env_number("PEERS_ROUNDS", 3.0) as usize;
    let (cores, load) = (std::thread::available_parallelism()?, std::fs::read_to_string("/proc/loadavg")?);
    println!("{cores} cores, load {} before; medians of {rounds} rounds of {} s", &load[..4], seconds());
    let (mut harness, started, mut failures) = (Harness::new()?, now(), Vec::new());
    for round in 0..rounds {
        for row in cases.chunk_by_mut(|a, b| a.0.row.name == b.0.row.name) {
            let candidates = row.len();
            for index in 0..candidates {
                // Rotate the order, so that a different candidate runs first in each round.
                let (case, samples) = &mut row[(index + round * candidates / rounds) % candidates];
                let (name, start) = (format!("round {} {}", round + 1, case.name()), now());
                match harness.measure(*case) {
                    Ok(sample) => {
                        let Sample { rate, cpu_us, lost, expected, .. } = sample;
                        let elapsed = (now() - start) as f64 / 1e9;
                        eprintln!(
                            "{name}: {rate:.0}/s, {cpu_us:.2} us CPU, lost {lost} of {expected} ({elapsed:.2} s)"
                        );
                        if lost > 0 && case.guarantees_delivery() {
                            failures.push(format!("{name}: lost {lost} of {expected}"));
                        }
                        samples.push(sample);
                    }
                    Err(error) => {
                        eprintln!("{name}: FAILED: {error}");
                        failures.push(format!("{name}: {error}"));
                    }
                }
            }
        }
    }
    cases.retain(|(_, samples)| !samples.is_empty());
    cases.chunk_by(|a, b| a.0.row.name == b.0.row.name).for_each(print_table);
    println!(
        "\nRatios are ours / best peer: above 1 is good for a rate, below 1 for latency and CPU. ! = one of the two lost messages."
    );
    println!("Took {} s.", (now() - started) / 1_000_000_000);
    failures.iter().for_each(|failure| println!("FAILED {failure}"));
    if failures.is_empty() { Ok(()) } else { Err("some measurements failed".into()) }
}

type Metric = fn(&Sample) -> f64;

/// Returns the minimum, median and maximum of a metric.
fn min_median_max(samples: &[Sample], metric: Metric) -> [f64; 3] {
    let mut values: Vec<_> = samples.iter().map(metric).collect();
    values.sort_by(f64::total_cmp);
    let n = values.len();
    [values[0], (values[(n - 1) / 2] + values[n / 2]) / 2.0, values[n - 1]]
}

fn print_table(row: &[(Case, Vec<Sample>)]) {
    let is_latency = row[0].0.row.workload == Workload::Latency;
    let header = match is_latency {
        true => "candidate|p50 us|min..max|p50 ratio|p99 us|p99 ratio|CPU us/msg|CPU ratio|lost",
        false => {
            "candidate|k/s|min..max|rate ratio|to confirming peer|drain ms|peak MiB|CPU us/msg|CPU ratio|lost"
        }
    };
    let sparse = row[0].0.row.workload == Workload::Sparse;
    let mut lines: Vec<Vec<String>> = vec![header.split('|').map(String::from).collect()];
    if sparse {
        lines[0].extend(["B/msg", "joins s", "CPU us/join", "node MiB", "server MiB"].map(String::from));
    }
    for (case, samples) in row {
        let median = |metric| min_median_max(samples, metric)[1];
        // `sign` is 1 if higher is better, and -1 if lower is.
        let ratio = |metric: Metric, sign: f64, confirming: bool| {
            let peers = row.iter().filter(|(peer, _)| case.is_muster() && !peer.is_muster());
            let peers = peers.filter(|(peer, _)| {
                !confirming || (case.awaits_confirmation() && peer.awaits_confirmation())
            });
            let best = peers
                .map(|peer| (min_median_max(&peer.1, metric)[1], peer))
                .max_by(|a, b| (sign * a.0).total_cmp(&(sign * b.0)));
            best.map_or(String::new(), |(best, (peer, peer_samples))| {
                let mark =
                    if samples.iter().chain(peer_samples).any(|sample| sample.lost > 0) { "!" } else { "" };
                let ratio = median(metric) / best;
                let digits = if ratio < 0.1 { 3 } else { 2 };
                format!("{ratio:.digits$}{mark} {}", peer.candidate().split('/').next().unwrap())
            })
        };
        let headline: Metric = if is_latency { |s| s.p50_us } else { |s| s.rate / 1e3 };
        let [min, mid, max] = min_median_max(samples, headline);
        let mut line = vec![case.candidate(), format!("{mid:.1}"), format!("{min:.1}..{max:.1}")];
        if is_latency {
            line.extend([
                ratio(headline, -1.0, false),
                format!("{:.0}", median(|s| s.p99_us)),
                ratio(|s| s.p99_us, -1.0, false),
            ]);
        } else {
            line.extend([ratio(headline, 1.0, false), ratio(headline, 1.0, true)]);
            line.extend([format!("{:.0}", median(|s| s.drain_ms)), format!("{:.0}", median(|s| s.peak_mib))]);
        }
        line.extend([format!("{:.2}", median(|s| s.cpu_us)), ratio(|s| s.cpu_us, -1.0, false)]);
        let (lost, expected) =
            samples.iter().fold((0, 0), |(lost, expected), s| (lost + s.lost, expected + s.expected));
        line.push(if lost == 0 {
            "0".into()
        } else {
            format!("{lost} ({:.1} %)", 100.0 * lost as f64 / expected as f64)
        });
        if sparse {
            line.push(format!("{:.0}", median(|s| s.bytes)));
            let joins: [Metric; 4] =
                [|s| s.joins.seconds, |s| s.joins.cpu_us, |s| s.joins.node_mib, |s| s.joins.server_mib];
            line.extend(joins.map(|metric| format!("{:.1}", median(metric))));
        }
        lines.push(line);
    }
    let widths: Vec<_> =
        (0..lines[0].len()).map(|n| lines.iter().map(|line| line[n].len()).max().unwrap()).collect();
    lines.insert(1, widths.iter().map(|&width| "-".repeat(width)).collect());
    println!("\n### {}: {}\n", row[0].0.row.name, row[0].0.row.description);
    for line in lines {
        println!(
            "| {} |",
            line.iter()
                .zip(&widths)
                .map(|(text, &width)| format!("{text:width$}"))
                .collect::<Vec<_>>()
                .join(" | ")
        );
    }
}
