//! The commands that keep bounded, append-only logs in a cache. Message history is built on them.
//!
//! All records of a log are in the partition of its name:
//!
//! | key | value | lifetime |
//! |---|---|---|
//! | epoch, offset modulo the segment's slots | a message | `max_age`, or until it is trimmed |
//! | idempotency key, without and with the epoch | the mark of its message | `key_ttl` |
//! | writer | the number and the result of its last append | [`WRITER_TTL`] |
//! | head, by the partition's epoch | the [`Extent`] | `max_age` plus [`HEAD_TTL`], or until it is replaced |
//!
//! # Invariants
//! * **A mark names one message.** An append opens a new epoch unless the head was written in the partition's
//!   current epoch. A takeover, each side of a split and a log that has lost its head thus all use marks of
//!   their own, and their messages have different keys.
//! * **The head is the commit point.** It is logged after the records that it covers, and its key sorts last,
//!   which is the order of a merge. A record counts only if the head contains its mark.
//! * **The larger side of a split wins.** Each side writes a head of its own and deletes the earlier ones, so
//!   a merge keeps both. The head that was written among more nodes counts, or else that of the later epoch.
//! * **A read never replaces a head**, because it could then win against real appends. It is still a write
//!   command, so it returns only committed messages, and a superseded primary cannot answer it.
//! * **Keys are reused**, so a busy log leaves no trail of tombstones.

mod extent;
#[cfg(test)]
mod golden;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::command::Plan;
use super::{Outcome, belongs, check_batch_len, split_into_entries};
use crate::cache::config::CacheConfig;
use crate::cache::error::{Applied, CacheError};
use crate::cache::partition::PartitionId;
use crate::cache::store::{Store, Write};
use crate::cache::term::{Record, Term, TermError};
use crate::cache::version::Epoch;

use extent::Segment;
pub(crate) use extent::{Extent, Mark};

/// The start of the name of every cache that holds logs.
pub(crate) const CACHE_PREFIX: &str = "muster.history/";
/// The most messages in a page or an append.
pub(crate) const BATCH_LEN: usize = 256;
/// The most payload bytes in a page or an append, unless it has only one message.
pub(crate) const BATCH_BYTES: usize = 256 << 10;
/// How long an append can be repeated safely.
pub(crate) const WRITER_TTL: Duration = Duration::from_secs(600);
/// How long a log remembers its end after its last message has expired.
const HEAD_TTL: Duration = Duration::from_secs(7 * 86_400);
/// The number of earlier epochs whose heads the first append in an epoch deletes. A takeover takes two or three.
const SUPERSEDED_EPOCHS: usize = 8;
/// The most epochs in a head. The messages of older ones are trimmed.
const MAX_SEGMENTS: usize = 64;

/// A command on one log. The outcome is the encoding of an [`Appended`] or a [`LogPage`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LogCommand {
    pub(crate) log: Bytes,
    /// A random number that identifies the calling node.
    pub(crate) writer: u64,
    pub(crate) action: Action,
    /// The epoch in which the primary serves. It sets this itself, because its store learns of an epoch only
    /// with the first write.
    #[serde(skip)]
    pub(crate) serving: Option<Epoch>,
    /// The number of nodes on the primary's side of any split, which it also sets itself.
    #[serde(skip)]
    pub(crate) nodes: usize,
    /// The log's partition, if the primary may be on the smaller side of a split. It sets this too.
    #[serde(skip)]
    pub(crate) in_minority: Option<PartitionId>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Reads a page that starts at this offset.
    Read(u64),
    Append(Append),
}

/// Appends messages, once however often it is executed. A writer has one append per log in flight.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Append {
    /// Increases with each append of the writer.
    pub(crate) number: u64,
    /// The idempotency key and the payload of each message. They must fit in the retention limits.
    pub(crate) messages: Vec<(Option<Bytes>, Bytes)>,
    pub(crate) retention: Retention,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Retention {
    pub(crate) max_messages: u64,
    pub(crate) max_bytes: u64,
    pub(crate) max_age: Duration,
    pub(crate) key_ttl: Duration,
}

/// The result of an append.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Appended {
    /// The end of the log before the new messages, which have consecutive offsets.
    pub(crate) previous: Mark,
    /// The end of the log afterwards.
    pub(crate) end: Mark,
    /// By index, the messages whose idempotency key was known, with the mark of the original.
    pub(crate) duplicates: BTreeMap<usize, Mark>,
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LogPage {
    pub(crate) extent: Extent,
    /// The offset at which the search began. The messages from here up to `start` are gone.
    pub(crate) from: u64,
    /// The offset of the first payload.
    pub(crate) start: u64,
    pub(crate) payloads: Vec<Bytes>,
}

#[derive(Serialize, Deserialize)]
struct Head {
    extent: Extent,
    /// The partition's epoch and the number of nodes when the head was written. Unset in an empty log.
    written_in: Option<Epoch>,
    nodes: usize,
    /// True if the last segment was opened in `written_in`.
    owns_segment: bool,
    /// The payload bytes ever appended, and a lower bound of those before `extent.first`.
    total_bytes: u64,
    trimmed_bytes: u64,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    offset: u64,
    /// The payload bytes of all earlier messages.
    bytes_before: u64,
    payload: Bytes,
}

/// The key of a record within its log.
#[derive(Serialize)]
enum Slot<'a> {
    Message { epoch: u64, slot: u64 },
    Key(&'a Bytes, Option<u64>),
    Writer(u64),
    Head(Option<&'a Epoch>),
}

impl Slot<'_> {
    fn message(segment: &Segment, offset: u64) -> Self {
        Slot::Message { epoch: segment.epoch, slot: offset % segment.slots.max(1) }
    }
}

fn encode(value: &impl Serialize) -> Term {
    // Encoding these types into a vector cannot fail.
    Term::Bytes(postcard::to_stdvec(value).unwrap_or_default().into())
}

fn decode<T: DeserializeOwned>(term: &Term) -> Option<T> {
    let Term::Bytes(bytes) = term else { return None };
    postcard::from_bytes(bytes).ok()
}

impl LogCommand {
    /// Decodes the result of a command.
    pub(crate) fn result<T: DeserializeOwned>(outcome: &Outcome) -> Option<T> {
        let Outcome::Bindings(rows) = outcome else { return None };
        decode(rows.first()?.first()?)
    }

    pub(crate) fn partition(&self, config: &CacheConfig) -> PartitionId {
        config.partition_of(&Term::Bytes(self.log.clone()))
    }

    pub(super) fn check(&self, config: &CacheConfig, partition: PartitionId) -> Result<(), CacheError> {
        if !config.name.starts_with(CACHE_PREFIX) {
            return Err(TermError::Custom(format!("cache {:?} holds no history", config.name)).into());
        }
        if let Action::Append(append) = &self.action {
            check_batch_len(append.messages.len(), config)?;
        }
        belongs(self.partition(config), partition)
    }

    pub(super) fn wire_len(&self) -> usize {
        let Action::Append(append) = &self.action else { return self.log.len() };
        let len =
            |(key, payload): &(Option<Bytes>, Bytes)| 8 + key.as_ref().map_or(0, Bytes::len) + payload.len();
        self.log.len() + append.messages.iter().map(len).sum::<usize>()
    }

    pub(super) fn plan(&self, store: &Store, now: Duration) -> Result<Plan, CacheError> {
        let mut planner = Planner { command: self, store, now, writes: SmallVec::new() };
        let result = match &self.action {
            Action::Read(from) => encode(&planner.read(*from)?),
            Action::Append(append) => encode(&planner.append(append)?),
        };
        Ok(Plan::new(planner.writes, Some(Outcome::Bindings(vec![vec![result]]))))
    }
}

/// Evaluates one command against a store, and collects its writes.
struct Planner<'a> {
    command: &'a LogCommand,
    store: &'a Store,
    now: Duration,
    writes: SmallVec<[Write; 1]>,
}

// Records.
impl Planner<'_> {
    fn key(&self, slot: &Slot<'_>) -> Term {
        encode(&(matches!(slot, Slot::Head(_)), &self.command.log, slot))
    }

    fn get<T: DeserializeOwned>(&self, slot: &Slot<'_>) -> Option<T> {
        decode(self.store.records_of(&self.key(slot)).first()?.get(1)?)
    }

    fn put(&mut self, slot: &Slot<'_>, value: &impl Serialize, ttl: Duration) {
        let mut record = Record::new([self.key(slot), encode(value)]);
        record.pack();
        self.writes.push(Write::Put(record.with_deadline(Some(self.now.saturating_add(ttl)))));
    }

    fn message(&self, extent: &Extent, offset: u64) -> Option<Stored> {
        let slot = Slot::message(extent.segment_at(offset)?, offset);
        self.get(&slot).filter(|stored: &Stored| stored.offset == offset)
    }

    /// Returns an identifier for the epoch that starts at `offset`. The partition's epoch and sequence number
    /// make it unique in a cluster, and the writer's random number across restarts of the whole cluster.
    fn new_epoch(&self, offset: u64) -> u64 {
        let unique = (&self.command.serving, self.store.applied(), offset);
        xxh3_64_with_seed(&postcard::to_stdvec(&unique).unwrap_or_default(), self.command.writer)
    }

    fn empty_head(&self) -> Head {
        let extent = Extent::empty(self.new_epoch(0));
        Head { extent, written_in: None, nodes: 0, owns_segment: false, total_bytes: 0, trimmed_bytes: 0 }
    }

    /// Returns the head that counts, and the keys of all heads.
    fn heads(&self) -> (Option<Head>, Vec<Term>) {
        let prefix = Bytes::from(postcard::to_stdvec(&(true, &self.command.log)).unwrap_or_default());
        let is_own = |key: &Term| matches!(key, Term::Bytes(key) if key.starts_with(&prefix));
        let records = self.store.records_from(Some(&Term::Bytes(prefix.clone())));
        let keys: Vec<Term> =
            records.map_while(|record| record.get(0).filter(|key| is_own(key)).cloned()).collect();
        // Unlike the scan, a lookup protects a head from eviction.
        let heads = keys.iter().filter_map(|key| decode::<Head>(self.store.records_of(key).first()?.get(1)?));
        (heads.max_by(|a, b| (a.nodes, &a.written_in).cmp(&(b.nodes, &b.written_in))), keys)
    }

    /// Writes `head` as that of the current epoch, and deletes the records of `obsolete` and the other heads.
    fn replace_head(&mut self, mut head: Head, mut obsolete: Vec<Term>, max_age: Duration) {
        let serving = &self.command.serving;
        if head.written_in != *serving {
            // A former primary may have written a head that it could not commit, among all nodes.
            let earlier = self.store.lineage().entries().iter().rev().take(SUPERSEDED_EPOCHS);
            obsolete.extend(earlier.map(|(epoch, _)| self.key(&Slot::Head(Some(epoch)))));
        }
        (head.written_in, head.nodes) = (serving.clone(), self.command.nodes);
        let slot = Slot::Head(serving.as_ref());
        let own = self.key(&slot);
        obsolete.retain(|key| *key != own);
        self.put(&slot, &head, max_age.saturating_add(HEAD_TTL));
        self.writes.extend(split_into_entries(&obsolete, Term::encoded_len, Write::DeleteKeys));
    }
}

// Reading.
impl Planner<'_> {
    fn read(&mut self, from: u64) -> Result<LogPage, CacheError> {
        let head = self.heads().0;
        // The larger side may have continued the log, or dropped its last append. Until this side has appended,
        // waiting spares its readers a reset.
        let is_ours = head.as_ref().is_some_and(|head| head.written_in == self.command.serving);
        if let Some(partition) = self.command.in_minority.filter(|_| !is_ours) {
            return Err(CacheError::NotActive { partition });
        }
        // An empty head gives the reader a mark, with which it notices if the log is lost.
        let Head { extent, .. } = head.unwrap_or_else(|| {
            let head = self.empty_head();
            self.put(&Slot::Head(None), &head, HEAD_TTL);
            head
        });
        let from = from.min(extent.end().next());
        let start = self.skip_missing(&extent, from.max(extent.first));
        let (mut payloads, mut bytes) = (Vec::new(), 0);
        for offset in (start..=extent.last).take(BATCH_LEN) {
            let Some(Stored { payload, .. }) = self.message(&extent, offset) else { break };
            bytes += payload.len();
            if bytes > BATCH_BYTES && !payloads.is_empty() {
                break;
            }
            payloads.push(payload);
        }
        Ok(LogPage { extent, from, start, payloads })
    }

    /// Returns `from` if its message exists, and otherwise the offset that ends the hole. The search is
    /// exponential, so it may take nearby holes for one.
    fn skip_missing(&self, extent: &Extent, from: u64) -> u64 {
        let exists = |offset| offset > extent.last || self.message(extent, offset).is_some();
        let (mut low, mut high, mut step) = (from, from, 1u64);
        while !exists(high) && high < u64::MAX {
            (low, high) = (high + 1, high.saturating_add(step).min(extent.end().next()));
            step = step.saturating_mul(2);
        }
        while low < high {
            let middle = low + (high - low) / 2;
            if exists(middle) { high = middle } else { low = middle + 1 }
        }
        high
    }
}

// Appending.
impl Planner<'_> {
    fn append(&mut self, append: &Append) -> Result<Appended, CacheError> {
        let (head, mut obsolete) = self.heads();
        let mut head = head.unwrap_or_else(|| self.empty_head());
        let is_current = head.written_in == self.command.serving;
        head.owns_segment &= is_current;
        let result = match self.get::<(u64, Appended)>(&Slot::Writer(self.command.writer)) {
            // A delayed attempt, which its caller has given up.
            Some((number, _)) if number > append.number => {
                return Err(CacheError::Timeout { applied: Applied::Unknown });
            }
            Some((number, result)) if number == append.number && head.extent.may_contain(result.end) => {
                result
            }
            Some(_) | None => self.extend(&mut head, append, &mut obsolete),
        };
        // Also for a repeated append, whose first head the other side of a split may have deleted.
        if !self.writes.is_empty() || !is_current {
            self.replace_head(head, obsolete, append.retention.max_age);
        }
        Ok(result)
    }

    /// Writes the messages that are not duplicates, and updates `head`.
    fn extend(&mut self, head: &mut Head, append: &Append, obsolete: &mut Vec<Term>) -> Appended {
        let (previous, retention) = (head.extent.end(), append.retention);
        let segment = self.segment_to_write(head, retention.max_messages);
        let (mut end, mut duplicates, mut keys) = (previous, BTreeMap::new(), BTreeMap::new());
        let bytes_before = head.total_bytes;
        for (index, (key, payload)) in append.messages.iter().enumerate() {
            let known = |key| keys.get(key).copied().or_else(|| self.original(key, &head.extent));
            if let Some(original) = key.as_ref().and_then(known) {
                duplicates.insert(index, original);
                continue;
            }
            end = Mark { epoch: segment.epoch, offset: end.next() };
            let stored =
                Stored { offset: end.offset, bytes_before: head.total_bytes, payload: payload.clone() };
            head.total_bytes = head.total_bytes.saturating_add(payload.len() as u64);
            self.put(&Slot::message(&segment, end.offset), &stored, retention.max_age);
            if let Some(key) = key {
                keys.insert(key, end);
                self.put(&Slot::Key(key, None), &end, retention.key_ttl);
                self.put(&Slot::Key(key, Some(end.epoch)), &end, retention.key_ttl);
            }
        }
        let result = Appended { previous, end, duplicates };
        if end != previous {
            if head.extent.segments.last() != Some(&segment) {
                head.extent.segments.push(segment);
            }
            (head.extent.last, head.owns_segment) = (end.offset, true);
            self.trim(head, (previous.offset, bytes_before), retention, obsolete);
            self.put(&Slot::Writer(self.command.writer), &(append.number, &result), WRITER_TTL);
        }
        result
    }

    /// Returns the mark of the message that was appended with an idempotency key.
    fn original(&self, key: &Bytes, extent: &Extent) -> Option<Mark> {
        let latest: Mark = self.get(&Slot::Key(key, None))?;
        // The losing side of a split may have used the key too.
        let by_epoch = extent.segments.iter().filter_map(|it| self.get(&Slot::Key(key, Some(it.epoch))));
        std::iter::once(latest).chain(by_epoch).find(|mark| extent.may_contain(*mark))
    }

    /// Returns the last segment if this primary may extend it, and otherwise a new one.
    fn segment_to_write(&self, head: &Head, slots: u64) -> Segment {
        let first = head.extent.end().next();
        let last = head.extent.segments.last().filter(|last| head.owns_segment && last.slots >= slots);
        last.copied().unwrap_or_else(|| Segment { epoch: self.new_epoch(first), first, slots })
    }

    /// Drops the oldest messages until the log is within its limits, and adds their keys to `deletes`. `old`
    /// is the last offset and the total bytes before this append. Each message is dropped once, so the
    /// amortized cost is constant.
    fn trim(&self, head: &mut Head, old: (u64, u64), retention: Retention, deletes: &mut Vec<Term>) {
        let Head { extent, total_bytes, trimmed_bytes, .. } = head;
        let oldest_kept =
            extent.segments.len().checked_sub(MAX_SEGMENTS).and_then(|at| extent.segments.get(at));
        let min_first = (extent.last.saturating_sub(retention.max_messages).saturating_add(1))
            .max(oldest_kept.map_or(0, |segment| segment.first.saturating_add(1)));
        let min_trimmed = total_bytes.saturating_sub(retention.max_bytes);
        while extent.first <= old.0 && (extent.first < min_first || *trimmed_bytes < min_trimmed) {
            let offset = extent.first;
            if let Some((stored, segment)) = self.message(extent, offset).zip(extent.segment_at(offset)) {
                *trimmed_bytes = stored.bytes_before;
                // Expired messages have already freed enough.
                if offset >= min_first && *trimmed_bytes >= min_trimmed {
                    break;
                }
                *trimmed_bytes = trimmed_bytes.saturating_add(stored.payload.len() as u64);
                let successor = offset.saturating_add(segment.slots);
                if successor > extent.last || extent.segment_at(successor) != Some(segment) {
                    deletes.push(self.key(&Slot::message(segment, offset)));
                }
            }
            extent.first = offset.saturating_add(1);
        }
        if extent.first > old.0 {
            *trimmed_bytes = old.1;
        }
        let covering = extent.segments.iter().rposition(|segment| segment.first < extent.first);
        extent.segments.drain(..covering.unwrap_or(0));
    }
}

#[cfg(test)]
mod tests;
