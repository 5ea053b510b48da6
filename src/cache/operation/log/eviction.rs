//! The order in which the records of logs are evicted at `max_memory`.
//!
//! Each record has a *rank*, and the highest goes first. Within a rank, the oldest does.
//!
//! | records | rank |
//! |---|---|
//! | the [expired] logs | [`EXPIRED`]; the store's policy chooses among them by their use |
//! | a message that has a later one | [`OLDER`], plus the size of it and all later messages of its log, on a logarithmic scale |
//! | the newest message of a log | its size, on the same scale |
//! | a writer's record | [`WRITERS`] |
//! | heads, idempotency keys and the rest | [`LAST`]; the store's policy chooses among them by their use |
//!
//! Evicting down to one [`Level`] in all partitions thus cuts the largest logs to the same size. No head changes: a
//! reader finds the oldest messages missing, as after their expiry.
//!
//! Heads outlast their messages by days, and could leave no space for a new one. So the messages, and likewise the
//! writers' records, have a *reserve* that shrinks only together with the records of the last rank. The heads of the
//! reserved messages stay with them, because a message without its head cannot be read. The
//! [edits that a merge may need](edit_reserve) have reserves too. So do the expired logs, because the subscribers of a
//! quiet log are reset if it goes. They keep using its head, so the policy leaves that in the reserve.

use std::cmp::{Ordering, Reverse};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Slot, Stored, edit_reserve, expired};
use crate::cache::config::CacheConfig;
use crate::cache::store::{Evictable, Pair, Store};
use crate::cache::term::Term;
use crate::types::VecSet;

const LAST: u16 = 0;
const WRITERS: u16 = 1;
/// Above the rank of any size.
const OLDER: u16 = 1 << 10;
const EXPIRED: u16 = (1 << RANK_BITS) - 1;
/// The bits of a rank on the wire. The higher ones hold the [`Order`].
const RANK_BITS: u32 = 11;
/// A log's newest message counts as at least this, so that it does not go before an older one for being a little longer.
const SMALL_LOG_BYTES: u64 = 1 << 10;
/// The number of ranks from one size to its double.
const RANKS_PER_DOUBLING: u64 = 16;
/// A reserve is the size of the partition's records of the last rank, divided by this.
const RESERVE_DIVISOR: u64 = 8;
/// The reserve of the expired logs is at most the partition's share of `max_memory` divided by this.
const EXPIRED_RESERVE_DIVISOR: u64 = 16;
/// A census is outdated once the store's size has changed by its former size divided by this.
const DRIFT_DIVISOR: u64 = 32;
/// It is also outdated at this age, because a log can expire without any change of the store.
const CENSUS_LIFETIME: Duration = Duration::from_secs(30);

/// The parameter of the ranks. A primary that evicts for a backup must rank the records as that backup does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Order {
    /// The reserve of the expired logs has `1 << reserve_bits` bytes.
    pub(crate) reserve_bits: u16,
}

impl Order {
    /// Returns the order of a node with these options.
    pub(crate) fn of(config: &CacheConfig) -> Self {
        let reserve = config.memory_per_partition().unwrap_or(0) / EXPIRED_RESERVE_DIVISOR;
        Self { reserve_bits: reserve.clamp(2, 1 << 31).ilog2() as u16 }
    }
}

/// A [`Level`] and its [`Order`] on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireLevel {
    order_and_rank: u16,
    percent: u8,
}

impl WireLevel {
    pub(crate) fn new(level: Level, order: Order) -> Self {
        Self { order_and_rank: (order.reserve_bits << RANK_BITS) | level.rank, percent: level.percent }
    }

    pub(crate) fn level(self) -> Level {
        Level { rank: self.order_and_rank % (1 << RANK_BITS), percent: self.percent }
    }

    pub(crate) fn order(self) -> Order {
        Order { reserve_bits: self.order_and_rank >> RANK_BITS }
    }
}

/// Selects the records above a rank, and a part of those at it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Level {
    rank: u16,
    percent: u8,
}

impl Level {
    pub(crate) const ALL: Self = Self { rank: LAST, percent: 100 };

    /// Returns the selected part of an `amount` of bytes or records at `rank`.
    fn part_of(self, rank: u16, amount: u64) -> u64 {
        match rank.cmp(&self.rank) {
            Ordering::Less => 0,
            Ordering::Equal => (amount * u64::from(self.percent.min(100))).div_ceil(100),
            Ordering::Greater => amount,
        }
    }
}

/// A number of records, and their heap memory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Amount {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

impl Amount {
    fn add_record(&mut self, bytes: u64) {
        self.records += 1;
        self.bytes += bytes;
    }

    /// Returns the bytes that the eviction of the records frees at once.
    fn freed_bytes(self) -> u64 {
        Store::without_slots(self.bytes, self.records)
    }
}

/// The amount at each rank in one store. Taking it visits every record, so it is kept until it is outdated.
#[derive(Debug)]
pub(crate) struct Census {
    ranks: Box<[(u16, Amount)]>,
    // The store's size and its last write at the time.
    bytes: u64,
    seq: u64,
    taken_at: Duration,
}

fn last_seq(store: &Store) -> u64 {
    store.applied().map_or(0, |version| version.seq)
}

impl Census {
    pub(crate) fn of(store: &Store, order: Order, now: Duration) -> Self {
        let ranking = Ranking::of(store, order, now);
        let mut ranks = vec![(LAST, ranking.last)];
        if ranking.expired.records > 0 {
            ranks.push((EXPIRED, ranking.expired));
        }
        for same in ranking.candidates.chunk_by(|one, next| one.rank == next.rank) {
            let bytes = same.iter().map(|candidate| candidate.bytes).sum();
            ranks.push((same[0].rank, Amount { records: same.len() as u64, bytes }));
        }
        Self { ranks: ranks.into(), bytes: store.record_heap_bytes(), seq: last_seq(store), taken_at: now }
    }

    pub(crate) fn is_outdated(&self, store: &Store, now: Duration) -> bool {
        let has_drifted = store.record_heap_bytes().abs_diff(self.bytes) > self.bytes / DRIFT_DIVISOR;
        let is_old = now.saturating_sub(self.taken_at) >= CENSUS_LIFETIME;
        has_drifted || is_old || last_seq(store).abs_diff(self.seq) > store.len()
    }

    pub(crate) fn heap_bytes(&self) -> u64 {
        (size_of::<Self>() + size_of_val(&*self.ranks)) as u64
    }

    pub(crate) fn selected_by(&self, level: Level) -> Amount {
        let mut sum = Amount::default();
        for (rank, amount) in &self.ranks {
            sum.records += level.part_of(*rank, amount.records);
            sum.bytes += level.part_of(*rank, amount.bytes);
        }
        sum
    }
}

/// The bytes at each rank in all replicas of a node.
#[derive(Debug, Default)]
pub(crate) struct Histogram(Vec<u64>);

impl Histogram {
    pub(crate) fn add(&mut self, census: &Census) {
        for (rank, amount) in &census.ranks {
            let rank = usize::from(*rank);
            self.0.resize(self.0.len().max(rank + 1), 0);
            self.0[rank] += amount.bytes;
        }
    }

    /// Returns the level that frees `bytes`, as far as `floor` bytes remain. Returns `None` if nothing may go.
    pub(crate) fn level(&self, bytes: u64, floor: u64) -> Option<Level> {
        let total: u64 = self.0.iter().sum();
        let mut needed = bytes.min(total.saturating_sub(floor));
        if needed == 0 {
            return None;
        }
        for (rank, &held) in self.0.iter().enumerate().rev() {
            if held >= needed {
                return Some(Level { rank: rank as u16, percent: (needed * 100).div_ceil(held) as u8 });
            }
            needed -= held;
        }
        None
    }
}

/// Returns the keys that `level` selects, or the first of them that take about `max_bytes`. The caller must delete them
/// in its next write, which the store then treats as an eviction.
pub(crate) fn plan(
    store: &mut Store,
    level: Level,
    order: Order,
    max_bytes: u64,
    config: &CacheConfig,
    now: Duration,
) -> Vec<Term> {
    let Ranking { expired, expired_keys, candidates, last, reserved_logs } = Ranking::of(store, order, now);
    let expired_bytes = max_bytes.min(level.part_of(EXPIRED, expired.freed_bytes()));
    let ranks = candidates.chunk_by(|one, next| one.rank == next.rank);
    let count: u64 = ranks.map(|same| level.part_of(same[0].rank, same.len() as u64)).sum();
    let mut keys = Vec::new();
    let mut budget = max_bytes - expired_bytes;
    for candidate in candidates.iter().take(count as usize) {
        if budget == 0 {
            break;
        }
        budget = budget.saturating_sub(Store::without_slots(candidate.bytes, 1));
        keys.push(Term::Bytes(Bytes::copy_from_slice(candidate.key)));
    }
    let bytes = budget.min(level.part_of(LAST, last.freed_bytes()));
    // The policy makes one choice for a write, so the last rank waits for the next.
    if expired_bytes > 0 {
        let expired_keys = expired_keys.into_iter().map(Box::from).collect();
        keys.extend(plan_expired(store, expired_bytes, &expired_keys));
    } else if bytes > 0 {
        let reserved_logs = reserved_logs.into_iter().map(Box::from).collect();
        let edits = edit_reserve::reserved_keys(store, last.bytes, config);
        keys.extend(plan_last_rank(store, bytes, &edits, &reserved_logs));
        if keys.is_empty() {
            // Only large heads with small messages are left.
            keys = plan_last_rank(store, bytes, &edits, &VecSet::new());
        }
    }
    if !keys.is_empty() {
        store.expect_eviction();
    }
    keys
}

/// Chooses records among `expired_keys` that take `bytes`.
fn plan_expired(store: &mut Store, bytes: u64, expired_keys: &VecSet<Box<[u8]>>) -> Vec<Term> {
    store.plan_eviction_among(bytes, |key| match Kind::of(key) {
        Kind::Message { .. } | Kind::Writer { .. } => Evictable::Never,
        Kind::Last if expired_keys.contains(key) => Evictable::Now,
        Kind::Last => Evictable::Later,
    })
}

/// Chooses records of the last rank that take `bytes`, apart from `deferred_keys` and the heads of `deferred_logs`.
fn plan_last_rank(
    store: &mut Store,
    bytes: u64,
    deferred_keys: &VecSet<Box<[u8]>>,
    deferred_logs: &VecSet<Box<[u8]>>,
) -> Vec<Term> {
    let is_deferred_head = |key: &[u8]| {
        postcard::from_bytes::<(bool, &[u8])>(key)
            .is_ok_and(|(is_head, log)| is_head && deferred_logs.contains(log))
    };
    store.plan_eviction_among(bytes, |key| match Kind::of(key) {
        Kind::Message { .. } | Kind::Writer { .. } => Evictable::Never,
        Kind::Last if deferred_keys.contains(key) || is_deferred_head(key) => Evictable::Later,
        Kind::Last => Evictable::Now,
    })
}

enum Kind<'a> {
    Message { log: &'a [u8] },
    Writer { is_pinned: bool },
    Last,
}

impl<'a> Kind<'a> {
    fn of(key: &'a [u8]) -> Self {
        match postcard::take_from_bytes::<(bool, &[u8], u32, u64)>(key) {
            Ok(((false, log, Slot::MESSAGE, _), _)) => Self::Message { log },
            Ok(((false, _, Slot::WRITER, _), mark)) => Self::Writer { is_pinned: !mark.is_empty() },
            Ok(_) | Err(_) => Self::Last,
        }
    }
}

/// A message or a writer's record.
struct Candidate<'a> {
    key: &'a [u8],
    bytes: u64,
    rank: u16,
    deadline: Option<Duration>,
    /// Orders the messages of one append, which have the same deadline.
    offset: u64,
    /// True for the tombstone of a message.
    is_removed: bool,
}

/// The records of one store, without the reserves.
struct Ranking<'a> {
    /// The records of expired logs beyond their reserve.
    expired: Amount,
    /// The keys of all records of expired logs.
    expired_keys: Vec<&'a [u8]>,
    /// In the order of their eviction.
    candidates: Vec<Candidate<'a>>,
    /// The records of the last rank.
    last: Amount,
    /// The log of each message in the reserve.
    reserved_logs: Vec<&'a [u8]>,
}

impl<'a> Ranking<'a> {
    fn of(store: &'a Store, order: Order, now: Duration) -> Self {
        let mut messages = Vec::new();
        let mut writers = Vec::new();
        let mut last = Amount::default();
        // The records of a log are adjacent. Its messages so far are those from `log_start` on.
        let mut current_log = None;
        let mut log_start = 0;
        let mut has_old_head = false;
        for (Pair { key, value, deadline }, bytes) in store.sized_pairs() {
            let candidate = Candidate { key, bytes, rank: WRITERS, deadline, offset: 0, is_removed: false };
            match Kind::of(key) {
                Kind::Message { log } => {
                    if current_log.replace(log) != Some(log) {
                        rank_log(&mut messages[log_start..]);
                        log_start = messages.len();
                    }
                    let stored = postcard::from_bytes::<u64>(value).unwrap_or(0);
                    let is_removed = stored & Stored::REMOVED != 0;
                    messages.push(Candidate { offset: stored & !Stored::REMOVED, is_removed, ..candidate });
                }
                // Only a merge reads a pinned copy, so it goes before the records that a retry needs.
                Kind::Writer { is_pinned: true } => writers.push(Candidate { deadline: None, ..candidate }),
                Kind::Writer { is_pinned: false } => writers.push(candidate),
                Kind::Last => {
                    last.add_record(bytes);
                    has_old_head |= expired::is_old_head(key, deadline, now);
                }
            }
        }
        rank_log(&mut messages[log_start..]);
        let (expired, expired_keys) =
            if has_old_head { expired_beyond_reserve(store, order, now) } else { Default::default() };
        last.records -= expired.records;
        last.bytes -= expired.bytes;
        let mut reserved_logs = Vec::new();
        for candidates in [&mut messages, &mut writers] {
            candidates.sort_unstable_by_key(|it| (Reverse(it.rank), it.deadline, it.offset));
            let mut reserve = last.bytes / RESERVE_DIVISOR;
            while let Some(kept) = candidates.pop_if(|candidate| candidate.bytes <= reserve) {
                reserve -= kept.bytes;
                if let Kind::Message { log } = Kind::of(kept.key) {
                    reserved_logs.push(log);
                }
            }
        }
        messages.append(&mut writers);
        Self { expired, expired_keys, candidates: messages, last, reserved_logs }
    }
}

/// Returns the amount by which the expired logs exceed their reserve, and the keys of all their records.
fn expired_beyond_reserve(store: &Store, order: Order, now: Duration) -> (Amount, Vec<&[u8]>) {
    let mut excess = Amount::default();
    let mut keys = Vec::new();
    let Order { reserve_bits } = order;
    let mut total = 0;
    for (key, bytes) in expired::records(store, now) {
        keys.push(key);
        total += bytes;
        if total > 1 << reserve_bits {
            excess.add_record(bytes);
        }
    }
    (excess, keys)
}

/// Ranks the messages of one log. The deadline tells their age, because the offsets restart when a head is lost.
fn rank_log(messages: &mut [Candidate<'_>]) {
    messages.sort_by_key(|message| (message.deadline, message.offset));
    let mut size = 0;
    let mut base = 0;
    for message in messages.iter_mut().rev() {
        size = SMALL_LOG_BYTES.max(size + message.bytes);
        message.rank = base + rank_of(size);
        if !message.is_removed {
            base = OLDER;
        }
    }
}

/// Returns the rank of a size. It is part of the wire format.
fn rank_of(bytes: u64) -> u16 {
    let bytes = bytes.max(SMALL_LOG_BYTES);
    let doublings = (bytes / SMALL_LOG_BYTES).ilog2();
    let step = ((bytes >> doublings) - SMALL_LOG_BYTES) * RANKS_PER_DOUBLING / SMALL_LOG_BYTES;
    WRITERS + 1 + (u64::from(doublings) * RANKS_PER_DOUBLING + step) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    // Catches: a tombstone that passes for the newest message.
    #[test]
    fn the_newest_message_ranks_below_the_older_ones() {
        let mut messages =
            [(0, 1 << 20, false), (1, 1 << 20, false), (2, 100, true)].map(|(offset, bytes, is_removed)| {
                Candidate { key: &[], bytes, rank: 0, deadline: None, offset, is_removed }
            });
        rank_log(&mut messages);
        assert_eq!(messages.map(|message| message.rank), [OLDER + 178, 162, 2]);
    }

    /// A backup names a rank to its primary, so all releases must have the same.
    #[test]
    fn golden_ranks() {
        assert_eq!([0, 1087, 1088, 2047, 2048, 1 << 20, u64::MAX].map(rank_of), [2, 2, 3, 17, 18, 162, 865]);
        assert_eq!([OLDER, EXPIRED], [1024, 2047]);
    }
}
