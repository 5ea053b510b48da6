//! The table of results, which is printed and saved as `target/muster-bench.json`.
//!
//! Each benchmark is a separate program and replaces its own part of the file. The program that completes a
//! run prints all parts, so `cargo bench` ends with the whole table. A filtered run saves nothing, and a
//! smoke run saves to `muster-bench-smoke.json`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::{Round, filter, median, smoke};

/// The programs, in the order of the table.
const PARTS: [&str; 3] = ["local", "memory", "cluster"];

/// The unit of a row's value and baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Unit {
    Seconds,
    PerSecond,
    Bytes,
    Count,
}

/// The goal for a row. A missed target is reported and does not fail the run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Target {
    AtMost(f64),
    AtLeast(f64),
    /// A bound on the ratio of the value to the baseline.
    RatioAtMost(f64),
    RatioAtLeast(f64),
    /// No target: the row is informational.
    Shown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Row {
    /// The row's label.
    pub(crate) what: String,
    pub(crate) unit: Unit,
    pub(crate) value: f64,
    #[serde(rename = "floor")]
    pub(crate) baseline: Option<f64>,
    /// A description of the baseline, or a note if there is none.
    pub(crate) against: String,
    /// The median over the rounds of value divided by baseline.
    pub(crate) ratio: Option<f64>,
    pub(crate) target: Target,
    /// `None` if there is no target.
    pub(crate) met: Option<bool>,
}

impl Row {
    /// Reports the medians of the rounds' values, baselines and ratios.
    pub(crate) fn paired(what: &str, unit: Unit, rounds: &[Round], against: &str, target: Target) -> Self {
        let value = median(rounds.iter().map(|round| round.ours));
        let baseline = median(rounds.iter().map(|round| round.baseline));
        let ratio = median(rounds.iter().map(|round| round.ours / round.baseline));
        Self::new(what, unit, value, Some((baseline, ratio)), against, target)
    }

    /// Reports the round with the highest value and that round's baseline, for bounds that must always hold.
    pub(crate) fn worst(what: &str, unit: Unit, rounds: &[Round], against: &str, target: Target) -> Self {
        let worst = rounds.iter().max_by(|a, b| a.ours.total_cmp(&b.ours));
        Self::paired(what, unit, worst.map_or(rounds, std::slice::from_ref), against, target)
    }

    /// Reports a value without a baseline.
    pub(crate) fn unpaired(what: &str, unit: Unit, value: f64, against: &str, target: Target) -> Self {
        Self::new(what, unit, value, None, against, target)
    }

    fn new(
        what: &str,
        unit: Unit,
        value: f64,
        baseline: Option<(f64, f64)>,
        against: &str,
        target: Target,
    ) -> Self {
        let ratio = baseline.map(|(_, ratio)| ratio);
        let met = match target {
            Target::AtMost(most) => Some(value <= most),
            Target::AtLeast(least) => Some(value >= least),
            Target::RatioAtMost(most) => ratio.map(|ratio| ratio <= most),
            Target::RatioAtLeast(least) => ratio.map(|ratio| ratio >= least),
            Target::Shown => None,
        };
        let baseline = baseline.map(|(baseline, _)| baseline);
        Self { what: what.into(), unit, value, baseline, against: against.into(), ratio, target, met }
    }

    fn cells(&self) -> [String; 7] {
        let none = || "-".to_owned();
        let ratio = |ratio: f64| match self.unit {
            Unit::PerSecond => format!("{} %", digits(ratio * 100.0)),
            Unit::Seconds | Unit::Bytes | Unit::Count => format!("{} x", digits(ratio)),
        };
        let target = match self.target {
            Target::AtMost(most) => format!("<= {}", self.unit.show(most)),
            Target::AtLeast(least) => format!(">= {}", self.unit.show(least)),
            Target::RatioAtMost(most) => format!("<= {}", ratio(most)),
            Target::RatioAtLeast(least) => format!(">= {}", ratio(least)),
            Target::Shown => none(),
        };
        let met = self.met.map_or_else(none, |met| if met { "yes" } else { "NO" }.to_owned());
        [
            self.what.clone(),
            self.unit.show(self.value),
            self.baseline.map_or_else(none, |baseline| self.unit.show(baseline)),
            self.ratio.map_or_else(none, ratio),
            target,
            met,
            self.against.clone(),
        ]
    }
}

impl Unit {
    fn show(self, value: f64) -> String {
        let scaled = |steps: &[(f64, &str)]| {
            let (size, name) = steps
                .iter()
                .find(|(size, _)| value.abs() >= *size)
                .or(steps.last())
                .copied()
                .unwrap_or((1.0, ""));
            format!("{} {name}", digits(value / size))
        };
        match self {
            Unit::Seconds => scaled(&[(1.0, "s"), (1e-3, "ms"), (1e-6, "us"), (1e-9, "ns")]),
            Unit::PerSecond => scaled(&[(1e6, "M/s"), (1e3, "k/s"), (1.0, "/s")]),
            Unit::Bytes => scaled(&[(1_048_576.0, "MiB"), (1_024.0, "KiB"), (1.0, "B")]),
            Unit::Count => digits(value),
        }
    }
}

/// Formats a value with about three significant digits. Integers and values from 100 up have no decimals.
fn digits(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 || value.fract() == 0.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Part {
    /// Identifies the `cargo bench` invocation that produced this part.
    run: String,
    /// The finish time, in seconds since the Unix epoch.
    at: u64,
    /// The one-minute load average before and after, which shows interference from other processes.
    load: [String; 2],
    smoke: bool,
    rows: Vec<Row>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct ResultsFile {
    machine: String,
    parts: BTreeMap<String, Part>,
}

/// Collects the rows of one benchmark program.
pub(crate) struct Report {
    name: &'static str,
    part: Part,
}

impl Report {
    pub(crate) fn new(name: &'static str) -> Self {
        let load = [load_average(), String::new()];
        Self { name, part: Part { run: run_id(), load, smoke: smoke(), ..Part::default() } }
    }

    /// Prints a row at once and keeps it for the table.
    pub(crate) fn row(&mut self, row: Row) {
        let [what, value, baseline, ratio, target, met, against] = row.cells();
        println!(
            "{what}: {value}; baseline {baseline} ({against}), ratio {ratio}; target {target}, met: {met}"
        );
        self.part.rows.push(row);
    }

    /// Prints this part, or all parts if it completes a run, and saves it unless a filter is set.
    pub(crate) fn finish(mut self) {
        self.part.at = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        self.part.load[1] = load_average();
        let path = path(self.part.smoke);
        let mut file: ResultsFile = std::fs::read(&path)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default();
        file.machine = machine();
        let run = self.part.run.clone();
        file.parts.insert(self.name.into(), self.part);
        let complete = PARTS.iter().all(|name| file.parts.get(*name).is_some_and(|part| part.run == run));
        let shown: Vec<&Part> = PARTS
            .iter()
            .filter(|name| complete || **name == self.name)
            .filter_map(|name| file.parts.get(*name))
            .collect();
        println!("\n{}", table(&file.machine, &shown));
        if filter().is_some() {
            return;
        }
        let json = serde_json::to_vec_pretty(&file).unwrap_or_default();
        match std::fs::write(&path, json) {
            Ok(()) => println!("written to {}", path.display()),
            Err(error) => eprintln!("{}: {error}", path.display()),
        }
    }
}

fn table(machine: &str, parts: &[&Part]) -> String {
    let mut out = String::new();
    let loads: Vec<String> = parts.iter().map(|part| part.load.join(" to ")).collect();
    let _ = writeln!(out, "{machine}; load average {}", loads.join(", "));
    if parts.iter().any(|part| part.smoke) {
        let _ = writeln!(out, "Smoke run: these figures are not meaningful.");
    }
    let head =
        ["measurement", "result", "baseline", "ratio", "target", "met", "the baseline is"].map(str::to_owned);
    let rows: Vec<[String; 7]> = parts.iter().flat_map(|part| part.rows.iter().map(Row::cells)).collect();
    let width = |at: usize| {
        std::iter::once(&head).chain(&rows).map(|cells| cells[at].chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..7).map(width).collect();
    let line = |cells: &[String; 7]| {
        let mut line = String::from("|");
        for (cell, width) in cells.iter().zip(&widths) {
            let _ = write!(line, " {cell:<width$} |");
        }
        line
    };
    let _ = writeln!(out, "{}", line(&head));
    let rule: Vec<String> = widths.iter().map(|width| "-".repeat(width + 2)).collect();
    let _ = writeln!(out, "|{}|", rule.join("|"));
    for row in &rows {
        let _ = writeln!(out, "{}", line(row));
    }
    let (met, total) = rows.iter().fold((0, 0), |(met, total), cells| match cells[5].as_str() {
        "yes" => (met + 1, total + 1),
        "NO" => (met, total + 1),
        _ => (met, total),
    });
    let _ = write!(out, "{met} of {total} targets met");
    out
}

/// Returns the results file in the target directory, given that this program is `target/PROFILE/deps/NAME`.
fn path(smoke: bool) -> PathBuf {
    let name = if smoke { "muster-bench-smoke.json" } else { "muster-bench.json" };
    let here = std::env::current_exe().ok();
    let target = here.as_deref().and_then(|exe| exe.ancestors().nth(3));
    target.map_or_else(|| PathBuf::from(name), |target| target.join(name))
}

/// The environment variable that passes the run id to a nested `cargo bench`.
pub(crate) const RUN_ID_VAR: &str = "MUSTER_BENCH_RUN";

/// Returns the id of this run: the inherited one, or else the process id of the parent `cargo`.
pub(crate) fn run_id() -> String {
    std::env::var(RUN_ID_VAR).unwrap_or_else(|_| std::os::unix::process::parent_id().to_string())
}

fn machine() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("an unknown processor", |(_, model)| model);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!("{model}, {cores} cores, {}", std::env::consts::OS)
}

fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().next().unwrap_or("?").to_owned()
}
