//! muster-router beside NATS, Redis and Zenoh. README.md says how to run it and how to read it.

mod lab;
mod node;
mod plan;
mod systems;

use lab::{Lab, Sample};
use plan::{Cell, Work};

type Res<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

fn clock(id: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: writes to `time` only
    unsafe { libc::clock_gettime(id, &mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// In ns, the same in all processes.
fn now() -> u64 {
    clock(libc::CLOCK_MONOTONIC)
}

fn numbers(line: &str) -> Vec<u64> {
    line.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

fn setting(name: &str, default: f64) -> f64 {
    std::env::var(name)
        .map_or(default, |value| value.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

fn seconds() -> f64 {
    setting("PEERS_SECS", 1.5)
}

fn verbose() -> bool {
    std::env::var_os("PEERS_VERBOSE").is_some()
}

fn main() -> Res<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [flag, name, me, ports @ ..] = &args[..]
        && flag == "--node"
    {
        let cell = plan::cells().into_iter().find(|cell| cell.name() == *name).ok_or("no such cell")?;
        return node::main(
            cell,
            me.parse()?,
            &ports.iter().map(|port| port.parse()).collect::<Result<Vec<_>, _>>()?,
        );
    }
    let matches = |name: String, filter: &str| {
        if filter.len() == 1 { name.starts_with(filter) } else { name.contains(filter) }
    };
    let wanted = |cell: &Cell| args.is_empty() || args.iter().any(|filter| matches(cell.name(), filter));
    let mut cells: Vec<(Cell, Vec<Sample>)> =
        plan::cells().into_iter().filter(wanted).map(|cell| (cell, vec![])).collect();
    if cells.is_empty() {
        plan::cells().iter().for_each(|cell| eprintln!("{}", cell.name()));
        return Err("a filter is the number of a row, or a part of one of these names".into());
    }
    for server in ["nats-server", "redis-server"] {
        match std::process::Command::new(server).arg("--version").output() {
            Ok(output) => print!("{}", String::from_utf8_lossy(&output.stdout)),
            Err(error) => println!("{server} is not on PATH: {error}"),
        }
    }
    let rounds = setting("PEERS_ROUNDS", 3.0) as usize;
    let (cores, load) = (std::thread::available_parallelism()?, std::fs::read_to_string("/proc/loadavg")?);
    println!("{cores} cores, load {} before; medians of {rounds} rounds of {} s", &load[..4], seconds());
    let (mut lab, began, mut faults) = (Lab::new()?, now(), Vec::new());
    for round in 0..rounds {
        for row in cells.chunk_by_mut(|a, b| a.0.row.name == b.0.row.name) {
            let candidates = row.len();
            for turn in 0..candidates {
                // another candidate goes first in each round
                let (cell, samples) = &mut row[(turn + round * candidates / rounds) % candidates];
                let (name, start) = (format!("round {} {}", round + 1, cell.name()), now());
                match lab.measure(*cell) {
                    Ok(sample) => {
                        let Sample { rate, cpu_us, lost, expected, .. } = sample;
                        let took = (now() - start) as f64 / 1e9;
                        eprintln!(
                            "{name}: {rate:.0}/s, {cpu_us:.2} us CPU, lost {lost} of {expected} ({took:.2} s)"
                        );
                        if lost > 0 && cell.promises_delivery() {
                            faults.push(format!("{name}: lost {lost} of {expected}"));
                        }
                        samples.push(sample);
                    }
                    Err(error) => {
                        eprintln!("{name}: FAILED: {error}");
                        faults.push(format!("{name}: {error}"));
                    }
                }
            }
        }
    }
    cells.retain(|(_, samples)| !samples.is_empty());
    cells.chunk_by(|a, b| a.0.row.name == b.0.row.name).for_each(table);
    println!(
        "\nRatios are ours / best peer: above 1 is good for a rate, below 1 for latency and CPU. ! = one of the two lost messages."
    );
    println!("Took {} s.", (now() - began) / 1_000_000_000);
    faults.iter().for_each(|fault| println!("FAILED {fault}"));
    if faults.is_empty() { Ok(()) } else { Err("some measurements failed".into()) }
}

type Measure = fn(&Sample) -> f64;

/// Least, median, most.
fn spread(samples: &[Sample], measure: Measure) -> [f64; 3] {
    let mut values: Vec<_> = samples.iter().map(measure).collect();
    values.sort_by(f64::total_cmp);
    let n = values.len();
    [values[0], (values[(n - 1) / 2] + values[n / 2]) / 2.0, values[n - 1]]
}

fn table(row: &[(Cell, Vec<Sample>)]) {
    let paced = row[0].0.row.work == Work::Paced;
    let head = match paced {
        true => "candidate|p50 us|min..max|p50 ratio|p99 us|p99 ratio|CPU us/msg|CPU ratio|lost",
        false => {
            "candidate|k/s|min..max|rate ratio|to confirming peer|drain ms|peak MiB|CPU us/msg|CPU ratio|lost"
        }
    };
    let sparse = row[0].0.row.work == Work::Sparse;
    let mut lines: Vec<Vec<String>> = vec![head.split('|').map(String::from).collect()];
    if sparse {
        lines[0].extend(["B/msg", "joins s", "CPU us/join", "node MiB", "server MiB"].map(String::from));
    }
    for (cell, samples) in row {
        let median = |measure| spread(samples, measure)[1];
        // `sign` is 1 where more is better
        let ratio = |measure: Measure, sign: f64, confirming: bool| {
            let peers = row.iter().filter(|(peer, _)| cell.ours() && !peer.ours());
            let peers = peers.filter(|(peer, _)| !confirming || (cell.confirms() && peer.confirms()));
            let best = peers
                .map(|peer| (spread(&peer.1, measure)[1], peer))
                .max_by(|a, b| (sign * a.0).total_cmp(&(sign * b.0)));
            best.map_or(String::new(), |(best, (peer, theirs))| {
                let mark = if samples.iter().chain(theirs).any(|sample| sample.lost > 0) { "!" } else { "" };
                let ratio = median(measure) / best;
                let digits = if ratio < 0.1 { 3 } else { 2 };
                format!("{ratio:.digits$}{mark} {}", peer.candidate().split('/').next().unwrap())
            })
        };
        let first: Measure = if paced { |s| s.p50_us } else { |s| s.rate / 1e3 };
        let [least, middle, most] = spread(samples, first);
        let mut line = vec![cell.candidate(), format!("{middle:.1}"), format!("{least:.1}..{most:.1}")];
        if paced {
            line.extend([
                ratio(first, -1.0, false),
                format!("{:.0}", median(|s| s.p99_us)),
                ratio(|s| s.p99_us, -1.0, false),
            ]);
        } else {
            line.extend([ratio(first, 1.0, false), ratio(first, 1.0, true)]);
            line.extend([format!("{:.0}", median(|s| s.drain_ms)), format!("{:.0}", median(|s| s.peak_mib))]);
        }
        line.extend([format!("{:.2}", median(|s| s.cpu_us)), ratio(|s| s.cpu_us, -1.0, false)]);
        let (lost, of) = samples.iter().fold((0, 0), |(lost, of), s| (lost + s.lost, of + s.expected));
        line.push(if lost == 0 {
            "0".into()
        } else {
            format!("{lost} ({:.1} %)", 100.0 * lost as f64 / of as f64)
        });
        if sparse {
            line.push(format!("{:.0}", median(|s| s.bytes)));
            let joins: [Measure; 4] =
                [|s| s.joins.seconds, |s| s.joins.cpu_us, |s| s.joins.node_mib, |s| s.joins.server_mib];
            line.extend(joins.map(|measure| format!("{:.1}", median(measure))));
        }
        lines.push(line);
    }
    let widths: Vec<_> =
        (0..lines[0].len()).map(|n| lines.iter().map(|line| line[n].len()).max().unwrap()).collect();
    lines.insert(1, widths.iter().map(|&width| "-".repeat(width)).collect());
    println!("\n### {}: {}\n", row[0].0.row.name, row[0].0.row.about);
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
