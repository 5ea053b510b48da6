//! Prints the results of a row as a Markdown table.

use crate::harness::Sample;
use crate::plan::{Call, Case, System, Workload};

/// The headings and the cells of one line.
pub type Line = Vec<(&'static str, String)>;
pub type Metric = fn(&Sample) -> f64;
type Results = (Case, Vec<Sample>);

/// Returns the minimum, median and maximum of a metric.
pub fn min_median_max<T>(samples: &[T], metric: impl Fn(&T) -> f64) -> [f64; 3] {
    let mut values: Vec<_> = samples.iter().map(metric).collect();
    values.sort_by(f64::total_cmp);
    let n = values.len();
    [values[0], (values[(n - 1) / 2] + values[n / 2]) / 2.0, values[n - 1]]
}

pub fn cpu_heading(workload: Workload) -> &'static str {
    if workload == Workload::Chat { "CPU us/delivery" } else { "CPU us/msg" }
}

/// Returns the headings and the cells of one candidate.
fn cells(row: &[Results], (case, samples): &Results) -> Line {
    let median = |metric: Metric| min_median_max(samples, metric)[1];
    let number = |metric: Metric, digits: usize| format!("{:.digits$}", median(metric));
    let range = |metric: Metric| {
        let [min, _, max] = min_median_max(samples, metric);
        ("min..max", format!("{min:.1}..{max:.1}"))
    };
    // `sign` is 1 if higher is better, and -1 if lower is.
    let ratio = |metric: Metric, sign: f64, compared: &dyn Fn(&Case) -> bool| {
        let best = row
            .iter()
            .filter(|(peer, _)| case.is_muster() && compared(peer))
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
    let (workload, rate): (_, Metric) = (case.row.workload, |s| s.rate / 1e3);
    let cost_ratio = |metric: Metric| ratio(metric, -1.0, &|peer| !peer.is_muster());
    let peak = ("peak MiB", number(|s| s.peak_mib, 0));
    let mut cells = vec![("candidate", case.candidate())];
    cells.extend(match workload {
        Workload::Latency | Workload::Chat => vec![
            ("p50 us", number(|s| s.p50_us, 1)),
            range(|s| s.p50_us),
            ("p50 ratio", cost_ratio(|s| s.p50_us)),
            ("p99 us", number(|s| s.p99_us, 0)),
            ("p99 ratio", cost_ratio(|s| s.p99_us)),
        ],
        Workload::Local => vec![
            ("k/s", number(rate, 1)),
            range(rate),
            ("to one thread", ratio(rate, 1.0, &|other| other.call == Call::Threads(1))),
        ],
        _ => vec![
            ("k/s", number(rate, 1)),
            range(rate),
            ("rate ratio", ratio(rate, 1.0, &|peer| !peer.is_muster())),
            (
                "to confirming peer",
                ratio(rate, 1.0, &|peer| {
                    !peer.is_muster() && case.awaits_confirmation() && peer.awaits_confirmation()
                }),
            ),
            ("drain ms", number(|s| s.drain_ms, 0)),
            peak.clone(),
        ],
    });
    let busiest = if workload == Workload::Chat { "busiest us/delivery" } else { "busiest us/msg" };
    cells.push((cpu_heading(workload), number(|s| s.cpu_us, 2)));
    cells.extend((workload != Workload::Local).then(|| ("CPU ratio", cost_ratio(|s| s.cpu_us))));
    cells.push((busiest, number(|s| s.busiest_us, 2)));
    let (lost, expected) =
        samples.iter().fold((0, 0), |(lost, expected), s| (lost + s.lost, expected + s.expected));
    let share = 100.0 * lost as f64 / expected as f64;
    cells.push(("lost", if lost == 0 { "0".into() } else { format!("{lost} ({share:.1} %)") }));
    let to_same_call = |system| {
        ratio(rate, 1.0, &|peer| {
            peer.system == system && peer.awaits_confirmation() == case.awaits_confirmation()
        })
    };
    match workload {
        Workload::Sparse => cells.extend([
            ("to one Redis", to_same_call(System::Redis)),
            ("to sharded Redis", to_same_call(System::RedisSharded)),
            ("B/msg", number(|s| s.bytes, 0)),
            ("joins s", number(|s| s.joins.seconds, 1)),
            ("CPU us/join", number(|s| s.joins.cpu_us, 1)),
            ("node MiB", number(|s| s.joins.node_mib, 1)),
            ("server MiB", number(|s| s.joins.server_mib, 1)),
        ]),
        Workload::Chat => cells.extend([
            ("gaps", samples.iter().map(|s| s.gaps).sum::<u64>().to_string()),
            ("k deliveries/s", number(rate, 1)),
            ("cores used", number(|s| s.rate * s.cpu_us / 1e6, 2)),
            peak,
        ]),
        _ => {}
    }
    cells
}

pub fn print(row: &[Results]) {
    let title = format!("{}: {}", row[0].0.row.name, row[0].0.row.description);
    print_lines(&title, row.iter().map(|results| cells(row, results)).collect());
}

pub fn print_lines(title: &str, lines: Vec<Line>) {
    if lines.is_empty() {
        return;
    }
    let (headings, mut lines): (Vec<Vec<_>>, Vec<Vec<_>>) =
        lines.into_iter().map(|line| line.into_iter().unzip()).unzip();
    lines.insert(0, headings[0].iter().map(|heading| heading.to_string()).collect());
    let widths: Vec<_> =
        (0..lines[0].len()).map(|n| lines.iter().map(|line| line[n].len()).max().unwrap()).collect();
    lines.insert(1, widths.iter().map(|&width| "-".repeat(width)).collect());
    println!("\n### {title}\n");
    for line in lines {
        let padded: Vec<_> =
            line.iter().zip(&widths).map(|(text, &width)| format!("{text:width$}")).collect();
        println!("| {} |", padded.join(" | "));
    }
}
