//! The commands that keep a history's logs as records of a cache, which is how release 0.2.0 stores them.
//!
//! They run only while a node of that release is in the cluster. Then [`import`] moves the logs to their own storage. The
//! next release deletes this module, and must refuse a peer that still has records.
//!
//! # Terms
//! These add to those of [`logs`](super::logs).
//!
//! * The *head* is the record that holds a log's extent. The *archive* holds the segments that do not fit in it.
//! * A message's *provenance* identifies its first append: the writer, the append's number and the index in it.
//! * After a network split, a log can have several heads. The *winner* is the one that the log continues from, and a
//!   *merge* appends the messages of the *losers* to it. That leaves *copies* of a message under several marks, with
//!   one provenance.
//!
//! All records of a log are in the partition of its name:
//!
//! | key | value | lifetime |
//! |---|---|---|
//! | epoch, offset modulo the segment's slots | a message | `max_age`, or until it is trimmed |
//! | idempotency key, without and with the epoch | the mark of its message | `key_ttl` |
//! | writer | the number and the result of its last append | [`WRITER_TTL`] |
//! | writer, after a merge | the marks of its last append | [`WRITER_TTL`] |
//! | removal, by its mark | the provenance of its message | twice `max_age` |
//! | clear, by its ID | this lifetime, which dates the clear | `max_age` plus [`HEAD_TTL`] |
//! | a flag that a merge has left copies of messages | | `max_age` |
//! | chunk of the [`archive`], by its last epoch | earlier segments of the [`Extent`] | `max_age` |
//! | head, by the partition's epoch | the [`Extent`] | `max_age` plus [`HEAD_TTL`], or until it is replaced |
//!
//! A [pinned] copy of a message, a head or a writer's record has a key of its own, so that no later write replaces it.
//!
//! # Invariants
//! * **A mark names one message.** An append opens a new epoch unless the head was written in the partition's
//!   current epoch. A takeover, each side of a split and a log that has lost its head thus all use marks of
//!   their own, and their messages have different keys. The first message keeps the epoch of an empty or cleared log
//!   under the same condition.
//! * **The head is the commit point.** It is logged after the records that it covers, and its key sorts last,
//!   which is the order of a merge. A record counts only if the head contains its mark.
//! * **The majority's log continues.** Each side of a split writes a head of its own and deletes the earlier
//!   ones, so the cache's merge keeps both. [`head`] chooses between them, and [`merge`] appends the loser's
//!   messages to the winner.
//! * **A read never replaces a head**, because it could then win against real appends. It is still a write
//!   command, so it returns only committed messages, and a superseded primary cannot answer it.
//! * **Keys are reused**, so a busy log leaves no trail of tombstones.
//! * **Headers end a record and a page**, so the layouts that were stored without them stay valid.

mod append;
mod archive;
mod convert;
mod edit;
mod edit_reserve;
pub(crate) mod empty_heads;
pub(crate) mod eviction;
mod expired;
mod extent;
#[cfg(all(feature = "testing", feature = "history"))]
pub(crate) mod fuzz;
mod head;
mod import;
#[cfg(feature = "history")]
mod listing;
mod merge;
mod read;
mod recovered;

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cache::config::CacheConfig;
use crate::cache::error::CacheError;
use crate::cache::kind::CacheKind;
use crate::cache::logs::{
    BATCH_BYTES, BATCH_LEN, Edit, HeaderTable, Headers, Mark, MergeMutation, MergeRules, Retention, Tally,
    Trailer, WRITER_TTL,
};
use crate::cache::operation::{Outcome, Plan, belongs, check_batch_len, split_into_entries};
use crate::cache::partition::PartitionId;
use crate::cache::store::{Store, Write};
use crate::cache::term::{Record, ScratchBuffer, Term, TermError, write_postcard};
use crate::cache::version::Epoch;
#[cfg(feature = "history")]
use crate::cache::version::Version;
use crate::types::VecMap;

use append::Tail;
#[cfg(feature = "history")]
pub(crate) use convert::FromRecords;
pub(crate) use edit::Edits;
pub(crate) use extent::Extent;
use extent::Segment;
use head::Head;
#[cfg(feature = "history")]
pub(crate) use import::logs_to_import;
pub(crate) use import::{ImportStep, has_head};
#[cfg(feature = "history")]
pub(crate) use listing::Listing;
pub(crate) use merge::{demote_heads, rescue};
pub(crate) use read::LogPage;

/// How long a log remembers its end after its last message has expired.
pub(crate) const HEAD_TTL: Duration = Duration::from_secs(7 * 86_400);
/// The number of earlier epochs whose heads the first append in an epoch deletes. A takeover takes two or three.
const SUPERSEDED_EPOCHS: usize = 8;

/// A command on one log. The only binding of its outcome is the result.
///
/// The outcome of any other action is [`Outcome::Nothing`] while the log awaits an [`Action::Merge`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LogCommand {
    pub(crate) log: Bytes,
    /// A random number that identifies the calling node.
    pub(crate) writer: u64,
    pub(crate) action: Action,
    // The remaining fields are not sent. The primary sets them before it plans the command.
    /// The epoch in which the primary serves. Its store learns of an epoch only with the first write.
    #[serde(skip)]
    pub(crate) serving: Option<Epoch>,
    /// The epoch with which the log begins if it has no head.
    #[serde(skip)]
    pub(crate) first_epoch: u64,
    /// The number of nodes on the primary's side of any split.
    #[serde(skip)]
    pub(crate) nodes: usize,
    /// The log's partition, if the primary may be on the smaller side of a split.
    #[serde(skip)]
    pub(crate) in_minority: Option<PartitionId>,
    /// True if the primary answers reads despite `in_minority`: its side is half of the nodes, or the loss policy has
    /// stopped waiting for the absent nodes.
    #[serde(skip)]
    pub(crate) stands_alone: bool,
    /// True if the partition has its own storage for logs. The log then always awaits a merge, which is its [`import`].
    #[serde(skip)]
    pub(crate) has_own_storage: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Reads a page that starts at this offset.
    Read(u64),
    Append(Append),
    /// Executes one step of a merge. The result is `true` if it was the last.
    Merge(Retention),
    /// The result is the last offset that the edit affects, or 0.
    Edit(Edit, Retention),
    /// Like [`Action::Read`], but the page ends after `limit` messages that are not removed.
    ReadAtMost {
        from: u64,
        limit: u64,
    },
    /// An append in which some message has headers.
    AppendWithHeaders(Box<(Append, HeaderTable)>),
}

impl Action {
    /// Returns the action for `append`, which is the plain variant if no message has headers.
    pub(crate) fn append(append: Append, headers: HeaderTable) -> Self {
        if headers.is_empty() {
            Self::Append(append)
        } else {
            Self::AppendWithHeaders(Box::new((append, headers)))
        }
    }

    fn as_append(&self) -> Option<(&Append, Option<&HeaderTable>)> {
        match self {
            Self::Append(append) => Some((append, None)),
            Self::AppendWithHeaders(both) => Some((&both.0, Some(&both.1))),
            Self::Read(_) | Self::ReadAtMost { .. } | Self::Merge(_) | Self::Edit(..) => None,
        }
    }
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

/// The result of an append.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Appended {
    /// The end of the log before the new messages, which have consecutive offsets.
    pub(crate) previous: Mark,
    /// The end of the log afterwards.
    pub(crate) end: Mark,
    /// By index, the messages whose idempotency key was known, with the mark of the original.
    pub(crate) duplicates: VecMap<usize, Mark>,
}

/// The value of a message's record.
#[derive(Serialize, Deserialize)]
struct Stored<P = Bytes> {
    /// A tombstone has [`Stored::REMOVED`] set.
    offset: u64,
    /// The bytes of all earlier messages.
    bytes_before: u64,
    payload: P,
    /// Absent in a message that was stored by release 0.1.1, or beside it.
    provenance: Trailer<Provenance>,
}

/// A payload that stays in its record. It has the encoding of [`Bytes`].
#[derive(Clone, Copy, Deserialize)]
struct Borrowed<'a>(&'a [u8]);

impl Serialize for Borrowed<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl AsRef<[u8]> for Borrowed<'_> {
    fn as_ref(&self) -> &[u8] {
        self.0
    }
}

impl Stored {
    const REMOVED: u64 = 1 << 63;

    fn into_tombstone(self) -> Self {
        let provenance = Trailer(self.provenance.0.map(Provenance::without_headers));
        Self { offset: self.offset | Self::REMOVED, payload: Bytes::new(), provenance, ..self }
    }
}

impl<P: AsRef<[u8]>> Stored<P> {
    fn offset(&self) -> u64 {
        self.offset & !Stored::REMOVED
    }

    fn is_removed(&self) -> bool {
        self.offset & Stored::REMOVED != 0
    }

    fn headers(&self) -> Option<&Headers> {
        self.provenance.0.as_ref()?.headers.0.as_ref()
    }

    fn bytes(&self) -> usize {
        self.payload.as_ref().len() + self.headers().map_or(0, Headers::bytes)
    }

    fn lifetime(&self, retention: Retention) -> Duration {
        self.provenance.0.as_ref().map_or(retention.max_age, |provenance| provenance.lifetime)
    }
}

/// The identity of a message, which is the same in every log that has it. Only a [recovered] provenance can differ
/// between two logs, and `former` then identifies the message.
#[derive(Default, Serialize, Deserialize)]
struct Provenance {
    /// The writer and the number of the append that added the message, and the message's index in that append.
    writer: u64,
    number: u64,
    index: usize,
    key: Option<Bytes>,
    /// The first mark of a message that a merge has appended again.
    former: Option<Mark>,
    /// The time from its first append to its deadline, which a merge can postpone.
    lifetime: Duration,
    /// No part of the identity. They are here because the provenance ends the record, and moves with its message.
    headers: Trailer<Headers>,
}

impl Provenance {
    /// Returns the part that outlasts the removal of the message.
    fn without_headers(self) -> Self {
        Self { headers: Trailer(None), ..self }
    }
}

/// By index, the marks that the messages of a writer's append have after a merge.
#[derive(Serialize, Deserialize)]
struct Moved {
    number: u64,
    marks: VecMap<usize, Mark>,
}

/// The heads of one log.
struct Heads {
    winner: Option<Head>,
    /// The heads with messages that the winner does not cover.
    losers: Vec<Head>,
    /// The keys of all the log's heads, including the winner's.
    keys: Vec<Term>,
}

/// The key of a record within its log.
#[derive(Serialize)]
enum Slot<'a> {
    Message { epoch: u64, slot: u64 },
    Key(&'a Bytes, Option<u64>),
    Writer(u64),
    Head(Option<&'a Epoch>),
    Moved(u64),
    Removal(Mark),
    Clear(u64),
    Merged,
    Chunk(u64),
}

impl Slot<'_> {
    /// The numbers of some variants in the encoding.
    const MESSAGE: u32 = 0;
    const KEY: u32 = 1;
    const WRITER: u32 = 2;
    const MOVED: u32 = 4;
    const REMOVAL: u32 = 5;
    const CLEAR: u32 = 6;

    fn key(&self, log: &Bytes) -> Term {
        encode(&self.in_log(log))
    }

    /// Returns the value whose encoding is the key.
    fn in_log<'a>(&'a self, log: &'a Bytes) -> impl Serialize {
        (matches!(self, Slot::Head(_)), log, self)
    }

    fn message(segment: &Segment, offset: u64) -> Self {
        Slot::Message { epoch: segment.epoch, slot: offset % segment.slots.max(1) }
    }
}

fn encode(value: &impl Serialize) -> Term {
    let mut encoding = ScratchBuffer::new();
    // Encoding these types cannot fail.
    let _ = write_postcard(value, &mut encoding);
    Term::Bytes(encoding.into_bytes())
}

/// Passes the contents of [`encode`]'s result to `read`, without an allocation if they are short.
fn with_encoding<R>(value: &impl Serialize, read: impl FnOnce(&[u8]) -> R) -> R {
    let mut encoding = ScratchBuffer::new();
    let _ = write_postcard(value, &mut encoding);
    read(encoding.bytes())
}

/// Returns the contents of a key. All keys are byte strings.
fn bytes_of(key: &Term) -> &[u8] {
    if let Term::Bytes(bytes) = key { bytes } else { &[] }
}

fn decode<T: DeserializeOwned>(term: &Term) -> Option<T> {
    let Term::Bytes(bytes) = term else { return None };
    postcard::from_bytes(bytes).ok()
}

/// Returns the key for a pinned copy of the record at `key`. It starts with `key`, and is different for each mark.
fn pinned(key: &Term, mark: Mark) -> Term {
    let Term::Bytes(key) = key else { return key.clone() };
    Term::Bytes(postcard::to_extend(&mark, key.to_vec()).unwrap_or_default().into())
}

fn put(key: Term, value: &impl Serialize, deadline: Duration) -> Write {
    put_at(bytes_of(&key), value, deadline)
}

fn put_at(key: &[u8], value: &impl Serialize, deadline: Duration) -> Write {
    let record = with_encoding(value, |value| Record::of_byte_strings(key, value));
    Write::Put(record.with_deadline(Some(deadline)))
}

/// Returns the name of the log, if `key` is that of a head or a prefix of one that includes the name.
pub(crate) fn log_of_head(key: &[u8]) -> Option<&[u8]> {
    let (is_head, log) = postcard::from_bytes::<(bool, &[u8])>(key).ok()?;
    is_head.then_some(log)
}

/// Returns the logs whose heads may have changed since the store applied `since`, or `None` if it cannot tell.
#[cfg(feature = "history")]
pub(crate) fn changed_logs(store: &mut Store, since: Option<&Version>) -> Option<Vec<Bytes>> {
    /// The encoding of the `true` with which the key of a head begins.
    const HEADS: &[u8] = &[1];
    let mut logs: Vec<&[u8]> = store.changed_keys(HEADS, since)?.filter_map(log_of_head).collect();
    logs.dedup();
    Some(logs.into_iter().map(Bytes::copy_from_slice).collect())
}

/// Returns `true` if a log has several heads, as after a network split.
#[cfg(feature = "history")]
pub(crate) fn is_forked(store: &Store, log: &Bytes) -> bool {
    let command = LogCommand::new(log.clone(), 0, Action::Read(0));
    let planner = Planner::new(&command, store, MergeRules::default(), Duration::ZERO);
    planner.records_with_prefix(encode(&(true, log))).nth(1).is_some()
}

/// Returns the names of the logs that have several heads. Visits every head of the partition.
pub(crate) fn forked_logs(store: &Store) -> Vec<Bytes> {
    let log_of =
        |record: Record| log_of_head(bytes_of(&*record.decode_field(0)?)).map(Bytes::copy_from_slice);
    let mut forked = Vec::new();
    let mut previous = None;
    for log in store.records_from(Some(&encode(&true))).filter_map(log_of) {
        if previous.as_ref() == Some(&log) && forked.last() != Some(&log) {
            forked.push(log.clone());
        }
        previous = Some(log);
    }
    forked
}

/// Returns the [identity](Mark::with_stamp) of a log's head, if it has exactly one. The lookup counts as a use, which
/// protects the head from eviction.
#[cfg(feature = "history")]
pub(crate) fn head_identity(store: &Store, log: &Bytes) -> Option<Mark> {
    with_encoding(&(true, log), |prefix| {
        let mut heads = store.pairs_with_prefix(prefix);
        let first = heads.next()?;
        if heads.next().is_some() {
            return None;
        }
        let head: Head = postcard::from_bytes(first.value).ok()?;
        Some(head.identity())
    })
}

/// Returns the payloads of the messages of `log` that any head in `store` covers.
#[cfg(all(feature = "testing", feature = "history"))]
pub(crate) fn stored_payloads(store: &Store, log: &Bytes) -> Vec<Bytes> {
    let command = LogCommand::new(log.clone(), 0, Action::Read(0));
    let planner = Planner::new(&command, store, MergeRules::default(), Duration::ZERO);
    let Heads { winner, losers, .. } = planner.heads();
    let mut payloads = Vec::new();
    for mut head in losers.into_iter().chain(winner) {
        planner.load_archive(&mut head);
        let offsets = head.extent.first..=head.extent.last;
        let messages = offsets.filter_map(|offset| planner.message(&head.extent, offset));
        let messages = messages.filter(|stored| !stored.is_removed());
        payloads.extend(messages.map(|stored| Bytes::copy_from_slice(stored.payload.0)));
    }
    payloads
}

impl LogCommand {
    pub(crate) fn new(log: Bytes, writer: u64, action: Action) -> Self {
        Self {
            log,
            writer,
            action,
            serving: None,
            first_epoch: 0,
            nodes: 0,
            in_minority: None,
            stands_alone: false,
            has_own_storage: false,
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        matches!(self.action, Action::Read(_) | Action::ReadAtMost { .. })
    }

    pub(crate) fn is_edit(&self) -> bool {
        matches!(self.action, Action::Edit(..))
    }

    /// Decodes the result of a command.
    pub(crate) fn result<T: DeserializeOwned>(outcome: &Outcome) -> Option<T> {
        let Outcome::Bindings(rows) = outcome else { return None };
        decode(rows.first()?.first()?)
    }

    pub(crate) fn partition(&self, config: &CacheConfig) -> PartitionId {
        config.partition_of(&Term::Bytes(self.log.clone()))
    }

    pub(super) fn check(&self, config: &CacheConfig, partition: PartitionId) -> Result<(), CacheError> {
        if CacheKind::of(&config.name) != CacheKind::Logs {
            return Err(TermError::Custom(format!("cache {:?} holds no history", config.name)).into());
        }
        if let Some((append, _)) = self.action.as_append() {
            check_batch_len(append.messages.len(), config)?;
        }
        belongs(self.partition(config), partition)
    }

    pub(super) fn wire_len(&self) -> usize {
        let Some((append, headers)) = self.action.as_append() else { return self.log.len() };
        let len =
            |(key, payload): &(Option<Bytes>, Bytes)| 8 + key.as_ref().map_or(0, Bytes::len) + payload.len();
        self.log.len()
            + append.messages.iter().map(len).sum::<usize>()
            + headers.map_or(0, HeaderTable::bytes)
    }

    pub(super) fn plan(&self, store: &Store, rules: MergeRules, now: Duration) -> Result<Plan, CacheError> {
        let mut planner = Planner::new(self, store, rules, now);
        let result = match &self.action {
            Action::Merge(retention) => Some(encode(&planner.merge(*retention))),
            _ if self.has_own_storage => None,
            Action::Read(from) => planner.read(*from, u64::MAX)?.as_ref().map(encode),
            Action::ReadAtMost { from, limit } => planner.read(*from, *limit)?.as_ref().map(encode),
            Action::Append(append) => planner.append(append, &HeaderTable::default())?.as_ref().map(encode),
            Action::AppendWithHeaders(both) => planner.append(&both.0, &both.1)?.as_ref().map(encode),
            Action::Edit(edit, retention) => planner.edit(*edit, *retention).as_ref().map(encode),
        };
        let outcome = result.map_or(Outcome::Nothing, |result| Outcome::Bindings(vec![vec![result]]));
        Ok(Plan { tally: planner.tally, ..Plan::new(planner.writes, Some(outcome)) })
    }
}

/// Evaluates one command against a store, and collects its writes.
struct Planner<'a> {
    command: &'a LogCommand,
    store: &'a Store,
    rules: MergeRules,
    now: Duration,
    writes: SmallVec<[Write; 1]>,
    tally: Tally,
}

// Records.
impl<'a> Planner<'a> {
    fn new(command: &'a LogCommand, store: &'a Store, rules: MergeRules, now: Duration) -> Self {
        Self { command, store, rules, now, writes: SmallVec::new(), tally: Tally::default() }
    }

    /// Returns `true` if one of several heads has messages or edits that the winner must take over.
    fn awaits_merge(&self, heads: &Heads) -> bool {
        if self.rules.breaks(MergeMutation::DiscardLoser) {
            return false;
        }
        !heads.losers.is_empty()
            || (heads.keys.len() > 1 && heads.winner.as_ref().is_some_and(Head::is_edited))
    }

    /// Returns the time since a record was first written, given the `deadline` that was then `lifetime` away.
    fn age(&self, deadline: Duration, lifetime: Duration) -> Duration {
        self.now.saturating_add(lifetime).saturating_sub(deadline)
    }

    fn key(&self, slot: &Slot<'_>) -> Term {
        slot.key(&self.command.log)
    }

    /// Returns the start of the keys of one variant of [`Slot`].
    fn prefix(&self, variant: u32) -> Term {
        encode(&(false, &self.command.log, variant))
    }

    fn get<T: DeserializeOwned>(&self, slot: &Slot<'_>) -> Option<T> {
        let pair = with_encoding(&slot.in_log(&self.command.log), |key| self.store.pair(key))?;
        postcard::from_bytes(pair.value).ok()
    }

    /// Returns a record's value and its deadline.
    fn get_until<T: DeserializeOwned>(&self, key: &Term) -> Option<(T, Duration)> {
        let pair = self.store.pair(bytes_of(key))?;
        Some((postcard::from_bytes(pair.value).ok()?, pair.deadline.unwrap_or(Duration::MAX)))
    }

    fn records_with_prefix(&self, prefix: Term) -> impl Iterator<Item = Record> + use<'a> {
        self.store.records_from(Some(&prefix)).take_while(move |record| {
            matches!((record.get(0), &prefix), (Some(Term::Bytes(key)), Term::Bytes(prefix)) if key.starts_with(prefix))
        })
    }

    fn put(&mut self, slot: &Slot<'_>, value: &impl Serialize, ttl: Duration) {
        self.put_until(slot, value, self.now.saturating_add(ttl));
    }

    fn put_until(&mut self, slot: &Slot<'_>, value: &impl Serialize, deadline: Duration) {
        self.writes.push(with_encoding(&slot.in_log(&self.command.log), |key| put_at(key, value, deadline)));
    }

    fn message(&self, extent: &Extent, offset: u64) -> Option<Stored<Borrowed<'a>>> {
        self.message_until(extent, offset).map(|(stored, _)| stored)
    }

    /// Returns a message or a tombstone, and its deadline. Messages are evicted by their rank, so this counts as no use.
    fn message_until<P>(&self, extent: &Extent, offset: u64) -> Option<(Stored<P>, Duration)>
    where
        P: Deserialize<'a> + AsRef<[u8]>,
    {
        let segment = extent.segment_at(offset)?;
        let slot = Slot::message(segment, offset);
        let at = |key: &[u8]| {
            let pair = self.store.peek_pair(key)?;
            let stored = postcard::from_bytes::<Stored<P>>(pair.value).ok()?;
            (stored.offset() == offset).then_some((stored, pair.deadline.unwrap_or(Duration::MAX)))
        };
        with_encoding(&slot.in_log(&self.command.log), at)
            .or_else(|| at(bytes_of(&pinned(&self.key(&slot), Mark { epoch: segment.epoch, offset }))))
    }

    /// Returns an identifier for the epoch that starts at `offset`. The partition's epoch and sequence number
    /// make it unique in a log, and the writer's random number across logs and restarts of the whole cluster.
    fn new_epoch(&self, offset: u64) -> u64 {
        let unique = (&self.command.serving, self.store.applied(), offset);
        xxh3_64_with_seed(&postcard::to_stdvec(&unique).unwrap_or_default(), self.command.writer)
    }

    fn empty_head(&self) -> Head {
        Head::empty(self.command.first_epoch)
    }

    /// Returns the log's heads. The archive of a single head is not loaded.
    fn heads(&self) -> Heads {
        let mut keys = Vec::with_capacity(1);
        // All heads, until the winner is taken out.
        let mut losers = Vec::<Head>::with_capacity(1);
        with_encoding(&(true, &self.command.log), |prefix| {
            for pair in self.store.pairs_with_prefix(prefix) {
                keys.push(Term::Bytes(Bytes::copy_from_slice(pair.key)));
                if let Ok(head) = postcard::from_bytes(pair.value) {
                    losers.push(head);
                }
            }
        });
        if losers.len() > 1 {
            for head in &mut losers {
                self.load_archive(head);
            }
        }
        let is_edited = losers.iter().any(Head::is_edited);
        let clear_age = |head: &Head| if is_edited { self.clear_age(head) } else { None };
        let mut winner = Head::take_winner(&mut losers, clear_age);
        if is_edited && let Some(winner) = &mut winner {
            // The winner must take over the other heads' edits, so it gets an `Edits` of its own.
            winner.edits_mut();
            // Looking up the record of the winner's clear protects that record from eviction.
            self.clear_age(winner);
        }
        Heads { winner, losers, keys }
    }

    /// Prepares the winner for changes by this primary: a segment from another epoch of the partition may not be
    /// extended, and a head without `SplitFields` gets them.
    fn prepare(&self, head: &mut Head) {
        head.owns_segment &= head.written_in == self.command.serving;
        if head.is_from_read() {
            // The read has not deleted the heads of earlier epochs, so `replace_head` must.
            head.written_in = None;
        }
        head.split.0.get_or_insert_default();
    }

    /// Writes `head` as that of the current epoch, and deletes the records of `obsolete` and the other heads.
    fn replace_head(&mut self, mut head: Head, mut obsolete: Vec<Term>, max_age: Duration) {
        self.store_archive(&mut head, max_age);
        let serving = &self.command.serving;
        if head.written_in != *serving {
            // Even without a split, a former primary may have written a head that it could not commit. It would later
            // compete with this one.
            let earlier = self.store.lineage().entries().iter().rev().take(SUPERSEDED_EPOCHS);
            obsolete.extend(earlier.map(|(epoch, _)| self.key(&Slot::Head(Some(epoch)))));
        }
        head.written_in = serving.clone();
        head.nodes = self.command.nodes;
        if let Some(split) = &mut head.split.0 {
            split.in_minority = self.command.in_minority.is_some();
        }
        let deadline = self.now.saturating_add(max_age.saturating_add(HEAD_TTL));
        with_encoding(&Slot::Head(serving.as_ref()).in_log(&self.command.log), |own| {
            obsolete.retain(|key| bytes_of(key) != own);
            self.writes.push(put_at(own, &head, deadline));
        });
        if !obsolete.is_empty() {
            self.writes.extend(split_into_entries(&obsolete, Term::encoded_len, Write::DeleteKeys));
        }
    }
}

#[cfg(test)]
mod tests;
