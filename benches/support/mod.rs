//! Code that all benchmarks share: run modes, the case filter, paired measurements and the report.
#![allow(dead_code, reason = "each benchmark uses only a part")]

pub(crate) mod report;

use std::time::Duration;

/// True in a smoke run, which only checks that the benchmarks work: `MUSTER_BENCH_SMOKE=1` or `--test`.
pub(crate) fn smoke() -> bool {
    std::env::var_os("MUSTER_BENCH_SMOKE").is_some() || std::env::args().any(|arg| arg == "--test")
}

/// True if `MUSTER_BENCH_FULL=1` adds the cases with a million groups.
pub(crate) fn full() -> bool {
    std::env::var_os("MUSTER_BENCH_FULL").is_some()
}

/// Returns the first command-line argument that is not an option.
pub(crate) fn filter() -> Option<String> {
    std::env::args().skip(1).find(|arg| !arg.starts_with('-'))
}

/// True if there is no filter or the case's name contains it.
pub(crate) fn selected(name: &str) -> bool {
    filter().is_none_or(|word| name.contains(&word))
}

/// Returns the median: the upper middle value of an even count, and NaN of no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// A measurement and its baseline, taken back to back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Round {
    pub(crate) ours: f64,
    pub(crate) baseline: f64,
}

impl Round {
    pub(crate) fn times(ours: Duration, baseline: Duration) -> Self {
        Self { ours: ours.as_secs_f64(), baseline: baseline.as_secs_f64() }
    }
}
