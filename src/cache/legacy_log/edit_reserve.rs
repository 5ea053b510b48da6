//! The records of edits that stay at `max_memory`, because a merge would otherwise restore their messages.
//!
//! Each side of a split opens a segment of its own, so the other side has no message of a log's open segment. The
//! removals of earlier messages have a reserve, and the clears have another. Each holds the latest edits, with the heads
//! of their logs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::head::Head;
use super::{Mark, Slot};
use crate::cache::config::CacheConfig;
use crate::cache::store::{Pair, Store};
use crate::types::VecSet;
use crate::types::sort::sort_by_key;

/// Each reserve is the size of the partition's records of the last [rank](super::eviction), divided by this.
const LAST_RANK_DIVISOR: u64 = 4;
/// It is at least the partition's share of `max_memory` divided by this, because idle partitions shrink with busy ones.
const SHARE_DIVISOR: u64 = 16;

/// The record of an edit or a head.
struct LogRecord<'a> {
    log: &'a [u8],
    pair: Pair<'a>,
    bytes: u64,
}

/// The heads of the edited logs, by their names.
type HeadsByLog<'a> = BTreeMap<&'a [u8], Vec<LogRecord<'a>>>;

/// Returns the keys in both reserves.
pub(super) fn reserved_keys(store: &Store, last_rank_bytes: u64, config: &CacheConfig) -> VecSet<Box<[u8]>> {
    let mut removals = Vec::new();
    let mut clears = Vec::new();
    let mut heads = HeadsByLog::new();
    let mut open_segments = Vec::new();
    // The heads come last.
    for (pair, bytes) in store.sized_pairs() {
        let Ok(((is_head, log, variant), fields)) = postcard::take_from_bytes::<(bool, &[u8], u32)>(pair.key)
        else {
            continue;
        };
        let record = LogRecord { log, pair, bytes };
        if variant == Slot::CLEAR {
            heads.entry(log).or_default();
            clears.push(record);
        } else if variant == Slot::REMOVAL
            && let Ok(mark) = postcard::from_bytes::<Mark>(fields)
        {
            heads.entry(log).or_default();
            removals.push((mark.epoch, record));
        } else if is_head && let Some(of_log) = heads.get_mut(log) {
            open_segments.extend(open_epoch(record.pair.value).map(|epoch| (log, epoch)));
            of_log.push(record);
        }
    }
    let open_segments = VecSet::from_iter(open_segments);
    removals.retain(|(epoch, record)| !open_segments.contains(&(record.log, *epoch)));
    let removals = removals.into_iter().map(|(_, record)| record).collect();
    let least = config.memory_per_partition().unwrap_or(0) / SHARE_DIVISOR;
    let max_bytes = least.max(last_rank_bytes / LAST_RANK_DIVISOR);
    let reserves = [removals, clears].map(|edits| fill(edits, &heads, max_bytes));
    reserves.into_iter().flatten().map(Box::from).collect()
}

/// Returns the epoch of an encoded head's last segment, if that is open for appends.
fn open_epoch(head: &[u8]) -> Option<u64> {
    let head = postcard::from_bytes::<Head>(head).ok()?;
    head.owns_segment.then(|| head.extent.end().epoch)
}

/// Returns the keys of the latest `edits` and their heads that fit in `max_bytes`.
fn fill<'a>(mut edits: Vec<LogRecord<'a>>, heads: &HeadsByLog<'a>, max_bytes: u64) -> BTreeSet<&'a [u8]> {
    sort_by_key(&mut edits, |edit| Reverse(edit.pair.deadline));
    let mut keys = BTreeSet::new();
    let mut free = max_bytes;
    for edit in &edits {
        let needed = heads.get(edit.log).into_iter().flatten().chain([edit]);
        let added = needed.clone().filter(|record| !keys.contains(record.pair.key));
        let bytes: u64 = added.map(|record| record.bytes).sum();
        if bytes <= free {
            free -= bytes;
            keys.extend(needed.map(|record| record.pair.key));
        }
    }
    keys
}
