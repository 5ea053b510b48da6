//! The cache's rows of the `memory` benchmark.
//!
//! The reference for hit rates is moka, which is built only with `RUSTFLAGS="--cfg muster_moka"`. Without it,
//! those rows have no baseline.

use muster_router::cache::CacheConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::cache::{Nodes, REDIS_BYTES, bytes_per_replica, heap_over_limit, hit_rate, text, user};
use super::support::report::{Report, Row, Target, Unit};
use super::support::{Round, smoke};
use super::traces::{NAMES, Trace, traces};

/// Returns the resident set of this process in bytes, on Linux.
fn resident_set() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.split_whitespace().next()?;
    Some(kibibytes.parse::<f64>().ok()? * 1024.0)
}

/// Reports the bytes per replica. The caller keeps the nodes, so that the next case cannot reuse their
/// memory.
fn entries<V: Serialize + DeserializeOwned>(report: &mut Report, kind: &str, value: fn(u64) -> V) -> Nodes {
    let (count, partitions) = if smoke() { (4_000, 1) } else { (1_000_000, 256) };
    let before = resident_set();
    let (counted, nodes) = bytes_per_replica(&CacheConfig::new("c").partitions(partitions), count, value);
    let grown = resident_set().zip(before).map(|(after, before)| (after - before) / (2 * count) as f64);
    let round = Round { ours: grown.unwrap_or(counted).max(counted), baseline: REDIS_BYTES };
    let what = format!("cache: resident per replica of a 100 B {kind}");
    report.row(Row::paired(&what, Unit::Bytes, &[round], "Redis, recorded", Target::RatioAtMost(1.5)));
    nodes
}

#[cfg(muster_moka)]
fn moka_hit_rate(trace: &Trace, capacity: u64) -> Option<f64> {
    let cache = moka::sync::Cache::new(capacity);
    Some(trace.hit_rate(|key| {
        let hit = cache.get(&key).is_some();
        if !hit {
            cache.insert(key, ());
            cache.run_pending_tasks();
        }
        hit
    }))
}

#[cfg(not(muster_moka))]
fn moka_hit_rate(_: &Trace, _: u64) -> Option<f64> {
    None
}

pub(crate) fn report(report: &mut Report) {
    let kept = [entries(report, "string", text), entries(report, "six-field struct", user)];
    drop(kept);

    let (limit, partitions) = if smoke() { (256 << 10, 4) } else { (8 << 20, 256) };
    let config = CacheConfig::new("c").partitions(partitions).max_record_len(1 << 10).max_memory(Some(limit));
    let round = Round { ours: heap_over_limit(&config, 1, 250, user) * limit as f64, baseline: limit as f64 };
    let what = "cache: heap per node at ten times `max_memory`";
    report.row(Row::paired(what, Unit::Bytes, &[round], "`max_memory`", Target::RatioAtMost(1.3)));

    for (trace, name) in traces(limit as usize / 256).iter().zip(NAMES) {
        let (ours, entries) = hit_rate(&config, trace);
        let what = format!("cache: hits in %, {name} trace");
        report.row(match moka_hit_rate(trace, entries) {
            Some(baseline) => {
                let (against, target) = ("moka with as many entries", Target::AtLeast(baseline - 3.0));
                Row::paired(&what, Unit::Count, &[Round { ours, baseline }], against, target)
            }
            None => Row::unpaired(&what, Unit::Count, ours, "moka, with `--cfg muster_moka`", Target::Shown),
        });
    }
}
