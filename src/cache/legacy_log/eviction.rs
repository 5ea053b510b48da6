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
//! | heads and the rest | [`LAST`]; the store's policy chooses among them by their use |
//!
//! Evicting down to one [`Level`] in all partitions thus cuts the largest logs to the same size. No head changes: a
//! reader finds the oldest messages missing, as after their expiry.
//!
//! The [empty heads](super::empty_heads) have no rank, because they have memory of their own.
//!
//! The order spares the *bare* logs, which have at most one message, so a flood of new logs would empty all others.
//! While the bare logs take more memory than the others, a level therefore selects only their records.
//!
//! Idempotency keys, and the heads of their logs, are *held*: they have no rank, and stay until the keys expire. A node
//! that has too many of them makes the primaries of its partitions refuse new keys.
//!
//! Heads outlast their messages by days, and could leave no space for a new one. So the messages, and likewise the
//! writers' records, have a *reserve* that shrinks only together with the records of the last rank. The heads of the
//! reserved messages stay with them, because a message without its head cannot be read. The
//! [edits that a merge may need](edit_reserve) have reserves too. So do the expired logs, because the subscribers of a
//! quiet log are reset if it goes. They keep using its head, so the policy leaves that in the reserve.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Slot, Stored, edit_reserve, expired};
use crate::cache::config::CacheConfig;
use crate::cache::kind::is_empty_head;
use crate::cache::store::{Evictable, Pair, Store};
use crate::cache::term::Term;
use crate::types::VecSet;

const LAST: u16 = 0;
const WRITERS: u16 = 1;
/// Above the rank of any size.
const OLDER: u16 = 1 << 10;
/// On the wire, this is added to a rank that applies only to bare logs. No record has such a rank.
const BARE_ONLY: u16 = OLDER + OLDER / 2;
/// On the wire, this rank asks the primary to evict empty heads.
const EMPTY_HEADS: u16 = REFUSE_KEYS - 1;
/// On the wire, this rank asks the primary to refuse new keys.
const REFUSE_KEYS: u16 = EXPIRED - 1;
const EXPIRED: u16 = (1 << RANK_BITS) - 1;
/// The bits of a rank on the wire. The higher ones hold the [`Order`].
const RANK_BITS: u32 = 11;
/// A log's newest message counts as at least this, so that it does not go before an older one for being a little longer.
const SMALL_LOG_BYTES: u64 = 1 << 10;
/// The number of ranks from one size to its double.
const RANKS_PER_DOUBLING: u64 = 16;
/// A reserve is the size of the partition's records of the last rank, divided by this.
const RESERVE_DIVISOR: u64 = 8;
/// The reserve of the expired logs is at most the partition's share of `max_memory` divided by this. The empty heads
/// have another of that size.
const EXPIRED_RESERVE_DIVISOR: u64 = 16;
/// A census is outdated once the store's size has changed by its former size divided by this.
const DRIFT_DIVISOR: u64 = 32;
/// It is also outdated at this age, because a log can expire without any change of the store.
const CENSUS_LIFETIME: Duration = Duration::from_secs(30);

/// The parameter of the ranks. A primary that evicts for a backup must rank the records as that backup does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Order {
    /// The binary logarithm of [`Order::reserve`].
    pub(crate) reserve_bits: u16,
}

impl Order {
    /// Returns the order of a node with these options.
    pub(crate) fn of(config: &CacheConfig) -> Self {
        let reserve = config.memory_per_partition().unwrap_or(0) / EXPIRED_RESERVE_DIVISOR;
        Self { reserve_bits: reserve.clamp(2, 1 << 31).ilog2() as u16 }
    }

    /// Returns the bytes of a partition's reserve for the expired logs, and of that for the empty heads.
    pub(crate) fn reserve(self) -> u64 {
        1 << self.reserve_bits
    }
}

/// A [`Request`] on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireRequest {
    order_and_rank: u16,
    percent: u8,
}

/// A backup's request to its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Evict(Selection),
    EvictEmptyHeads,
    RefuseKeys,
}

impl WireRequest {
    pub(crate) fn new(request: Request, order: Order) -> Self {
        let (rank, percent) = match request {
            Request::Evict(Selection { rank, percent, is_bare_only: true }) => (BARE_ONLY + rank, percent),
            Request::Evict(Selection { rank, percent, is_bare_only: false }) => (rank, percent),
            Request::EvictEmptyHeads => (EMPTY_HEADS, 0),
            Request::RefuseKeys => (REFUSE_KEYS, 0),
        };
        Self { order_and_rank: (order.reserve_bits << RANK_BITS) | rank, percent }
    }

    pub(crate) fn request(self) -> Request {
        let percent = self.percent;
        match self.order_and_rank % (1 << RANK_BITS) {
            REFUSE_KEYS => Request::RefuseKeys,
            EMPTY_HEADS => Request::EvictEmptyHeads,
            rank @ BARE_ONLY..EMPTY_HEADS => {
                Request::Evict(Selection { rank: rank - BARE_ONLY, percent, is_bare_only: true })
            }
            rank => Request::Evict(Selection { rank, percent, is_bare_only: false }),
        }
    }

    pub(crate) fn order(self) -> Order {
        Order { reserve_bits: self.order_and_rank >> RANK_BITS }
    }
}

/// The measures with which a node gets back to its limit, in all its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Level {
    /// The records to evict, or `None` if all are held.
    pub(crate) selection: Option<Selection>,
    pub(crate) refuses_keys: bool,
}

/// Selects the records above a rank, and a part of those at it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Selection {
    rank: u16,
    percent: u8,
    is_bare_only: bool,
}

impl Selection {
    pub(crate) const ALL: Self = Self { rank: LAST, percent: 100, is_bare_only: false };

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

    fn without(self, part: Self) -> Self {
        Self {
            records: self.records.saturating_sub(part.records),
            bytes: self.bytes.saturating_sub(part.bytes),
        }
    }

    /// Returns the bytes that the eviction of the records frees at once.
    fn freed_bytes(self) -> u64 {
        Store::without_slots(self.bytes, self.records)
    }
}

/// The records of one rank.
#[derive(Clone, Copy, Debug, Default)]
struct Amounts {
    all: Amount,
    /// The part that belongs to bare logs.
    bare: Amount,
}

impl Amounts {
    fn add_record(&mut self, bytes: u64, is_bare: bool) {
        self.all.add_record(bytes);
        if is_bare {
            self.bare.add_record(bytes);
        }
    }

    fn among(self, selection: Selection) -> Amount {
        if selection.is_bare_only { self.bare } else { self.all }
    }
}

/// The amount at each rank in one store. Taking it visits every record, so it is kept until it is outdated.
#[derive(Debug)]
pub(crate) struct Census {
    ranks: Box<[(u16, Amounts)]>,
    held_bytes: u64,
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
            ranks.push((EXPIRED, Amounts { all: ranking.expired, bare: ranking.expired }));
        }
        for same in ranking.candidates.chunk_by(|one, next| one.rank == next.rank) {
            let mut amounts = Amounts::default();
            for candidate in same {
                amounts.add_record(candidate.bytes, candidate.is_bare);
            }
            ranks.push((same[0].rank, amounts));
        }
        Self {
            ranks: ranks.into(),
            held_bytes: ranking.held_bytes,
            bytes: store.record_heap_bytes(),
            seq: last_seq(store),
            taken_at: now,
        }
    }

    pub(crate) fn is_outdated(&self, store: &Store, now: Duration) -> bool {
        let has_drifted = store.record_heap_bytes().abs_diff(self.bytes) > self.bytes / DRIFT_DIVISOR;
        let is_old = now.saturating_sub(self.taken_at) >= CENSUS_LIFETIME;
        has_drifted || is_old || last_seq(store).abs_diff(self.seq) > store.len()
    }

    pub(crate) fn heap_bytes(&self) -> u64 {
        (size_of::<Self>() + size_of_val(&*self.ranks)) as u64
    }

    pub(crate) fn selected_by(&self, selection: Selection) -> Amount {
        let mut sum = Amount::default();
        for (rank, amounts) in &self.ranks {
            let amount = amounts.among(selection);
            sum.records += selection.part_of(*rank, amount.records);
            sum.bytes += selection.part_of(*rank, amount.bytes);
        }
        sum
    }
}

/// The bytes at each rank in all replicas of a node.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    all: Vec<u64>,
    bare: Vec<u64>,
    held_bytes: u64,
}

impl Histogram {
    pub(crate) fn add(&mut self, census: &Census) {
        self.held_bytes += census.held_bytes;
        for (rank, amounts) in &census.ranks {
            let rank = usize::from(*rank);
            for (by_rank, amount) in [(&mut self.all, amounts.all), (&mut self.bare, amounts.bare)] {
                by_rank.resize(by_rank.len().max(rank + 1), 0);
                by_rank[rank] += amount.bytes;
            }
        }
    }

    /// Returns the level that frees `bytes`, as far as `floor` bytes remain, which is half of the memory for records.
    /// Returns `None` if nothing may go.
    pub(crate) fn level(&self, bytes: u64, floor: u64) -> Option<Level> {
        let total: u64 = self.all.iter().sum();
        let needed = bytes.min((total + self.held_bytes).saturating_sub(floor));
        if needed == 0 {
            return None;
        }
        let bare: u64 = self.bare.iter().sum();
        let beyond_share = bare.saturating_sub(total - bare);
        let among_bare = select(&self.bare, needed.min(beyond_share), true);
        // Expired logs go first anyway.
        let among_bare = among_bare.filter(|selection| selection.rank < EMPTY_HEADS - BARE_ONLY);
        let selection = among_bare.or_else(|| select(&self.all, needed.min(total), false));
        Some(Level { selection, refuses_keys: needed > total || self.held_bytes > floor / 2 * 3 })
    }
}

/// Selects `needed` bytes, beginning at the highest rank.
fn select(bytes_by_rank: &[u64], mut needed: u64, is_bare_only: bool) -> Option<Selection> {
    if needed == 0 {
        return None;
    }
    for (rank, &bytes) in bytes_by_rank.iter().enumerate().rev() {
        if bytes >= needed {
            let percent = (needed * 100).div_ceil(bytes) as u8;
            return Some(Selection { rank: rank as u16, percent, is_bare_only });
        }
        needed -= bytes;
    }
    None
}

/// Returns the selected keys, or the first of them that take about `max_bytes`. The caller must delete them in its next
/// write, which the store then treats as an eviction.
pub(crate) fn plan(
    store: &mut Store,
    selection: Selection,
    order: Order,
    max_bytes: u64,
    config: &CacheConfig,
    now: Duration,
) -> Vec<Term> {
    let mut ranking = Ranking::of(store, order, now);
    if selection.is_bare_only {
        ranking.candidates.retain(|candidate| candidate.is_bare);
    }
    let expired_bytes = max_bytes.min(selection.part_of(EXPIRED, ranking.expired.freed_bytes()));
    let ranks = ranking.candidates.chunk_by(|one, next| one.rank == next.rank);
    let count: u64 = ranks.map(|same| selection.part_of(same[0].rank, same.len() as u64)).sum();
    let mut keys = Vec::new();
    let mut budget = max_bytes - expired_bytes;
    for candidate in ranking.candidates.iter().take(count as usize) {
        if budget == 0 {
            break;
        }
        budget = budget.saturating_sub(Store::without_slots(candidate.bytes, 1));
        keys.push(Term::Bytes(Bytes::copy_from_slice(candidate.key)));
    }
    let bytes = budget.min(selection.part_of(LAST, ranking.last.among(selection).freed_bytes()));
    // The policy makes one choice for a write, so the last rank waits for the next.
    if expired_bytes > 0 {
        let expired_keys = owned(ranking.expired_keys);
        keys.extend(plan_among(store, expired_bytes, |key| expired_keys.contains(key)));
    } else if bytes > 0 {
        let mut deferred = Deferred {
            keys: edit_reserve::reserved_keys(store, ranking.last.all.bytes + ranking.held_bytes, config),
            logs: if selection.is_bare_only { owned(ranking.long_logs) } else { VecSet::new() },
            held_heads: owned(ranking.logs_with_keys),
            reserved_heads: owned(ranking.reserved_logs),
        };
        keys.extend(plan_last_rank(store, bytes, &deferred));
        if keys.is_empty() {
            // Only large heads with small messages are left.
            deferred.reserved_heads = VecSet::new();
            keys = plan_last_rank(store, bytes, &deferred);
        }
    }
    if !keys.is_empty() {
        store.expect_eviction();
    }
    keys
}

fn owned<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> VecSet<Box<[u8]>> {
    names.into_iter().map(Box::from).collect()
}

/// Lets the store's policy choose records that take `bytes`, among those of the last rank that are candidates.
pub(super) fn plan_among(store: &mut Store, bytes: u64, is_candidate: impl Fn(&[u8]) -> bool) -> Vec<Term> {
    store.plan_eviction_among(bytes, |key| match Kind::of(key).0 {
        Kind::Message | Kind::Writer { .. } | Kind::Key => Evictable::Never,
        Kind::Head | Kind::Other if is_candidate(key) => Evictable::Now,
        Kind::Head | Kind::Other => Evictable::Later,
    })
}

/// The records of the last rank that a plan must leave.
struct Deferred {
    keys: VecSet<Box<[u8]>>,
    /// The logs that keep all their records.
    logs: VecSet<Box<[u8]>>,
    // The logs that keep their heads.
    held_heads: VecSet<Box<[u8]>>,
    reserved_heads: VecSet<Box<[u8]>>,
}

/// Chooses records of the last rank that take `bytes`.
fn plan_last_rank(store: &mut Store, bytes: u64, deferred: &Deferred) -> Vec<Term> {
    store.plan_eviction_among(bytes, |key| match Kind::of(key) {
        (Kind::Message | Kind::Writer { .. } | Kind::Key, _) => Evictable::Never,
        (Kind::Head, _) if is_empty_head(key) => Evictable::Later,
        (Kind::Head, log) if deferred.held_heads.contains(log) || deferred.reserved_heads.contains(log) => {
            Evictable::Later
        }
        (_, log) if deferred.keys.contains(key) || deferred.logs.contains(log) => Evictable::Later,
        (Kind::Head | Kind::Other, _) => Evictable::Now,
    })
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Message,
    Writer { is_pinned: bool },
    Key,
    Head,
    Other,
}

impl Kind {
    /// Returns the kind of a record, and the name of its log.
    fn of(key: &[u8]) -> (Self, &[u8]) {
        let Ok(((is_head, log, variant), fields)) = postcard::take_from_bytes::<(bool, &[u8], u32)>(key)
        else {
            return (Self::Other, &[]);
        };
        let kind = match variant {
            _ if is_head => Self::Head,
            Slot::MESSAGE => Self::Message,
            Slot::KEY => Self::Key,
            Slot::WRITER => {
                let is_pinned =
                    postcard::take_from_bytes::<u64>(fields).is_ok_and(|(_, mark)| !mark.is_empty());
                Self::Writer { is_pinned }
            }
            _ => Self::Other,
        };
        (kind, log)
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
    /// True if its log has at most one message.
    is_bare: bool,
}

/// The records of one store, without the reserves.
#[derive(Default)]
struct Ranking<'a> {
    /// The records of expired logs beyond their reserve.
    expired: Amount,
    /// The keys of all records of expired logs.
    expired_keys: Vec<&'a [u8]>,
    /// In the order of their eviction.
    candidates: Vec<Candidate<'a>>,
    /// The records of the last rank.
    last: Amounts,
    held_bytes: u64,
    /// The logs that are not bare.
    long_logs: BTreeSet<&'a [u8]>,
    logs_with_keys: BTreeSet<&'a [u8]>,
    /// The log of each message in the reserve.
    reserved_logs: Vec<&'a [u8]>,
}

impl<'a> Ranking<'a> {
    fn of(store: &'a Store, order: Order, now: Duration) -> Self {
        let mut ranking = Self::default();
        let mut messages = Vec::new();
        let mut writers = Vec::new();
        // The messages of a log are adjacent, and precede its other records.
        // Those of `unranked_log` begin at `log_start`.
        let mut unranked_log = None;
        let mut log_start = 0;
        let mut has_old_head = false;
        for (Pair { key, value, deadline }, bytes) in store.sized_pairs() {
            let (kind, log) = Kind::of(key);
            if let Some(ended) = unranked_log.take_if(|unranked| kind != Kind::Message || *unranked != log) {
                if !rank_log(&mut messages[log_start..]) {
                    ranking.long_logs.insert(ended);
                }
                log_start = messages.len();
            }
            let candidate = Candidate {
                key,
                bytes,
                rank: WRITERS,
                deadline,
                offset: 0,
                is_removed: false,
                is_bare: false,
            };
            match kind {
                Kind::Message => {
                    unranked_log = Some(log);
                    let stored = postcard::from_bytes::<u64>(value).unwrap_or(0);
                    let is_removed = stored & Stored::REMOVED != 0;
                    messages.push(Candidate { offset: stored & !Stored::REMOVED, is_removed, ..candidate });
                }
                Kind::Writer { is_pinned } => {
                    // Only a merge reads a pinned copy, so it goes before the records that a retry needs.
                    let deadline = if is_pinned { None } else { deadline };
                    writers.push(Candidate {
                        deadline,
                        is_bare: !ranking.long_logs.contains(log),
                        ..candidate
                    });
                }
                Kind::Key => {
                    ranking.logs_with_keys.insert(log);
                    ranking.held_bytes += bytes;
                }
                Kind::Head if is_empty_head(key) => {}
                Kind::Head if ranking.logs_with_keys.contains(log) => ranking.held_bytes += bytes,
                Kind::Head | Kind::Other => {
                    ranking.last.add_record(bytes, !ranking.long_logs.contains(log));
                    has_old_head |= expired::is_old_head(key, deadline, now);
                }
            }
        }
        rank_log(&mut messages[log_start..]);
        if has_old_head {
            (ranking.expired, ranking.expired_keys) = expired_beyond_reserve(store, order, now);
            let Amounts { all, bare } = ranking.last;
            ranking.last = Amounts { all: all.without(ranking.expired), bare: bare.without(ranking.expired) };
        }
        for candidates in [&mut messages, &mut writers] {
            candidates.sort_unstable_by_key(|it| (Reverse(it.rank), it.deadline, it.offset));
            let mut reserve = (ranking.last.all.bytes + ranking.held_bytes) / RESERVE_DIVISOR;
            while let Some(kept) = candidates.pop_if(|candidate| candidate.bytes <= reserve) {
                reserve -= kept.bytes;
                if let (Kind::Message, log) = Kind::of(kept.key) {
                    ranking.reserved_logs.push(log);
                }
            }
        }
        messages.append(&mut writers);
        ranking.candidates = messages;
        ranking
    }
}

/// Returns the amount by which the expired logs exceed their reserve, and the keys among which to choose.
fn expired_beyond_reserve(store: &Store, order: Order, now: Duration) -> (Amount, Vec<&[u8]>) {
    let mut excess = Amount::default();
    let mut keys = Vec::new();
    let mut total = 0;
    for (key, bytes) in expired::records(store, now) {
        total += bytes;
        if total > order.reserve() {
            excess.add_record(bytes);
        }
        keys.push(key);
    }
    (excess, keys)
}

/// Ranks the messages of one log. The deadline tells their age, because the offsets restart when a head is lost.
/// Returns `true` if the log is bare.
fn rank_log(messages: &mut [Candidate<'_>]) -> bool {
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
    let is_bare = messages.first().is_none_or(|oldest| oldest.rank < OLDER);
    for message in messages {
        message.is_bare = is_bare;
    }
    is_bare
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
                Candidate { key: &[], bytes, rank: 0, deadline: None, offset, is_removed, is_bare: false }
            });
        rank_log(&mut messages);
        assert_eq!(messages.map(|message| message.rank), [OLDER + 178, 162, 2]);
    }

    /// A backup names a rank to its primary, so all releases must have the same.
    #[test]
    fn golden_ranks() {
        assert_eq!([0, 1087, 1088, 2047, 2048, 1 << 20, u64::MAX].map(rank_of), [2, 2, 3, 17, 18, 162, 865]);
        assert_eq!([OLDER, BARE_ONLY, EMPTY_HEADS, REFUSE_KEYS, EXPIRED], [1024, 1536, 2045, 2046, 2047]);
    }
}
