//! Compares two builds of this program. They take turns, so that a change in the machine's speed affects both
//! measurements of a pair.

use std::path::Path;

use crate::Res;
use crate::harness::{Harness, Sample};
use crate::plan::{Case, Workload};
use crate::table::{self, Metric, min_median_max};

struct Pair {
    current: Sample,
    baseline: Sample,
}

/// Measures each case in `count` pairs, and prints the ratios of this build to the program at `baseline`.
pub fn compare(harness: &mut Harness, cases: &[Case], baseline: &Path, count: usize) -> Res<()> {
    let current = std::env::current_exe()?;
    let mut lines = Vec::new();
    for &case in cases {
        let mut pairs = Vec::new();
        for index in 0..count {
            let mut builds = [("current", current.as_path()), ("baseline", baseline)];
            // Each build runs first in every other pair.
            builds.rotate_left(index % 2);
            let mut samples = builds.map(|(build, program)| {
                harness.sample(&format!("pair {} {build}", index + 1), case, program)
            });
            samples.rotate_right(index % 2);
            if let [Some(current), Some(baseline)] = samples {
                pairs.push(Pair { current, baseline });
            }
        }
        if !pairs.is_empty() {
            lines.extend(metrics(case).into_iter().map(|metric| cells(case, metric, &pairs)));
        }
    }
    table::print_lines(&format!("This build beside {}", baseline.display()), lines);
    println!("\nRatios are current / baseline: above 1 is good for a rate, below 1 for latency and CPU.");
    Ok(())
}

fn metrics(case: Case) -> Vec<(&'static str, Metric)> {
    let cpu = table::cpu_heading(case.row.workload);
    match case.row.workload {
        Workload::Latency | Workload::Chat => {
            vec![(cpu, |s| s.cpu_us), ("p50 us", |s| s.p50_us), ("p99 us", |s| s.p99_us)]
        }
        _ => vec![("k/s", |s| s.rate / 1e3), (cpu, |s| s.cpu_us)],
    }
}

fn cells(case: Case, (unit, metric): (&str, Metric), pairs: &[Pair]) -> table::Line {
    let [_, current, _] = min_median_max(pairs, |pair| metric(&pair.current));
    let [_, baseline, _] = min_median_max(pairs, |pair| metric(&pair.baseline));
    let [min, ratio, max] = min_median_max(pairs, |pair| metric(&pair.current) / metric(&pair.baseline));
    vec![
        ("case", case.name()),
        ("metric", unit.to_owned()),
        ("current", format!("{current:.2}")),
        ("baseline", format!("{baseline:.2}")),
        ("median ratio", format!("{ratio:.2}")),
        ("min..max", format!("{min:.2}..{max:.2}")),
    ]
}
