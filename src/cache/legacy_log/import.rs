//! Moves a log from its records into the [history's own storage](crate::cache::logs).
//!
//! An import is a merge whose offer is read from the records. The log in the new storage is missing or ends at one of
//! their marks, so the messages keep their positions. Records that a diverged replica brings later take the same path.
//!
//! # Invariants
//! * **A step is planned from the store alone**, so any primary can continue an import.
//! * **No record is deleted before its contents are in the log**, and the head goes last. The log is not served while it
//!   has a head.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::edit::Removal;
use super::head::Head;
use super::{
    Action, Appended, BATCH_BYTES, BATCH_LEN, HEAD_TTL, Heads, LogCommand, Mark, Moved, Planner, Provenance,
    Retention, Slot, Stored, bytes_of, decode, encode, with_encoding,
};
use crate::cache::config::CacheConfig;
use crate::cache::logs::{
    self, Clearing, Content, Key, Message, MessageId, Past, Piece, Receipt, Run, Skip, Time, Trace,
};
use crate::cache::operation::{Outcome, split_into_entries};
use crate::cache::store::{Store, Write};
use crate::cache::term::Term;
use crate::types::{Group, VecMap};

/// The most records that one step deletes.
const STEP_RECORDS: usize = 1024;

/// One step of an import. The primary merges the pieces, adopts the receipts, and then applies the deletes.
#[derive(Debug, Default)]
pub(crate) struct ImportStep {
    pub(crate) pieces: Vec<Piece>,
    pub(crate) receipts: Vec<Receipt>,
    pub(crate) deletes: Vec<Write>,
    is_last: bool,
}

impl ImportStep {
    /// Returns the outcome of the [`Action::Merge`] that has asked for this step.
    pub(crate) fn outcome(&self) -> Outcome {
        Outcome::Bindings(vec![vec![encode(&self.is_last)]])
    }
}

/// Returns `true` if `log` is kept as records.
pub(crate) fn has_head(store: &Store, log: &[u8]) -> bool {
    with_encoding(&(true, log), |prefix| store.pairs_with_prefix(prefix).next().is_some())
}

/// Returns the names of the first logs that are kept as records.
#[cfg(feature = "history")]
pub(crate) fn logs_to_import(store: &Store) -> Vec<Bytes> {
    let log_of = |record: crate::cache::term::Record| {
        super::log_of_head(bytes_of(&*record.decode_field(0)?)).map(Bytes::copy_from_slice)
    };
    let mut logs =
        Vec::from_iter(store.records_from(Some(&encode(&true))).filter_map(log_of).take(BATCH_LEN));
    logs.dedup();
    logs
}

impl LogCommand {
    /// Plans the next step of the import, if this command is a merge that needs no more merging among the records.
    pub(crate) fn plan_import(
        &self,
        store: &Store,
        config: &CacheConfig,
        now: Duration,
    ) -> Option<ImportStep> {
        let Action::Merge(retention) = self.action else { return None };
        let records = Planner::new(self, store, config.logs.rules, now);
        let Heads { winner, keys, .. } = records.heads();
        let mut head = winner.filter(|_| keys.len() == 1)?;
        records.load_archive(&mut head);
        let import = Import { records, name: self.log.clone().into(), head, retention };
        Some(import.step(&store.log_planner(config, now)?, keys))
    }
}

/// A log in records with a single head.
struct Import<'a> {
    records: Planner<'a>,
    name: Group,
    head: Head,
    retention: Retention,
}

impl Import<'_> {
    fn step(&self, planner: &logs::Planner<'_>, heads: Vec<Term>) -> ImportStep {
        let extent = self.head.extent.converted();
        let run = self.run_after(planner.merged_through(&self.name, &extent).unwrap_or(0).max(extent.floor));
        let is_complete = run.through == extent.last;
        let receipts = self.receipts();
        let offered = logs::Head {
            id: 0,
            seq: 0,
            time: Time::at(self.records.now),
            extent,
            receipts: receipts.iter().cloned().chain(self.moved_appends()).collect(),
            past: self.past(),
            is_used: false,
        };
        let mut pieces =
            vec![Piece::Head(self.name.clone(), Box::new(offered)), Piece::Run(self.name.clone(), run)];
        if !is_complete {
            return ImportStep { pieces, ..ImportStep::default() };
        }
        let (mut obsolete, keys) = self.next_records();
        pieces.push(Piece::Keys(keys));
        let is_last = obsolete.len() < STEP_RECORDS;
        if is_last {
            obsolete.extend(heads);
        }
        let deletes =
            split_into_entries(&obsolete, Term::encoded_len, Write::DeleteKeys).into_iter().collect();
        ImportStep { pieces, receipts, deletes, is_last }
    }

    /// Returns the next messages up to a hole. A run that begins beyond a hole moves the log's floor over that.
    fn run_after(&self, imported: u64) -> Run {
        let extent = &self.head.extent;
        let after =
            self.records.skip_missing(extent, imported.saturating_add(1)).saturating_sub(1).min(extent.last);
        let mut run = Run { after, through: after, messages: Vec::new() };
        let mut bytes = 0;
        for offset in (after.saturating_add(1)..=extent.last).take(BATCH_LEN) {
            let Some((stored, deadline)) = self.records.message_until::<Bytes>(extent, offset) else { break };
            bytes += stored.bytes();
            if bytes > BATCH_BYTES && !run.messages.is_empty() {
                break;
            }
            run.through = offset;
            if !stored.is_removed() {
                run.messages.push(self.message(stored, deadline));
            }
        }
        run
    }

    fn message(&self, stored: Stored, deadline: Duration) -> Message {
        let mark = self.head.extent.mark_near(stored.offset());
        let time = Time::at(deadline).minus(stored.lifetime(self.retention));
        // Without a provenance, the mark identifies the message.
        let unknown = || Provenance { writer: mark.epoch, number: mark.offset, ..Provenance::default() };
        let provenance = stored.provenance.0.unwrap_or_else(unknown);
        let key_deadline = provenance.key.as_ref().and_then(|key| {
            let (original, deadline) =
                self.records.get_until::<Mark>(&self.records.key(&Slot::Key(key, None)))?;
            (original == mark).then_some(Time::at(deadline))
        });
        let id = self.id_of(&provenance);
        let headers = provenance.headers.0.unwrap_or_default();
        let content = Content { payload: stored.payload, headers, former: provenance.former };
        Message { offset: mark.offset, time, id, key_deadline, content }
    }

    fn id_of(&self, provenance: &Provenance) -> MessageId {
        match &provenance.key {
            Some(key) => MessageId::of_key(&self.name, key),
            None => MessageId::of_append(provenance.writer, provenance.number, provenance.index),
        }
    }

    fn past(&self) -> Past {
        let mut past = Past::default();
        self.head.absorbed().iter().for_each(|mark| past.absorb(*mark));
        if let Some(id) = self.head.clear() {
            let age = self.records.clear_age(&self.head).unwrap_or(HEAD_TTL);
            past.clear(Clearing { id, time: Time::at(self.records.now).minus(age) });
        }
        for record in self.records.records_with_prefix(self.records.prefix(Slot::REMOVAL)) {
            let Some(Removal { mark, provenance }) = record.get(1).and_then(decode) else { continue };
            let deadline = Time::at(record.deadline().unwrap_or_default());
            let message = provenance.as_ref().map(|it| (self.id_of(it), deadline.minus(it.lifetime)));
            for mark in std::iter::once(mark).chain(provenance.and_then(|it| it.former)) {
                past.add_trace(Trace { mark, message, is_removed: true, deadline });
            }
        }
        past
    }

    /// Returns the last append of each writer, unless it was never committed.
    fn receipts(&self) -> Vec<Receipt> {
        let receipt = |(writer, (number, result), deadline): (u64, (u64, Appended), Time)| {
            let repeats = result.duplicates.iter();
            let skipped: VecMap<_, _> = repeats
                .map(|(index, mark)| (*index, Skip::Repeat { mark: *mark, is_in_log: true }))
                .collect();
            let skipped = Some(skipped).filter(|skipped| !skipped.is_empty()).map(Box::new);
            self.has_had(result.end).then_some(Receipt { writer, number, deadline, end: result.end, skipped })
        };
        self.by_writer(Slot::WRITER).filter_map(receipt).collect()
    }

    /// Returns the appends that a merge has moved. They only make the merge keep their messages' IDs as keys.
    fn moved_appends(&self) -> impl Iterator<Item = Receipt> {
        self.by_writer(Slot::MOVED).map(|(writer, Moved { number, .. }, deadline)| Receipt {
            writer,
            number,
            deadline,
            end: self.head.extent.end(),
            skipped: None,
        })
    }

    /// Returns the writers, values and deadlines of the records of one variant of [`Slot`], without the pinned copies.
    fn by_writer<T: serde::de::DeserializeOwned>(
        &self,
        variant: u32,
    ) -> impl Iterator<Item = (u64, T, Time)> {
        self.records.records_with_prefix(self.records.prefix(variant)).filter_map(|record| {
            let key = bytes_of(record.get(0)?);
            let ((_, _, _, writer), pin) = postcard::take_from_bytes::<(bool, &[u8], u32, u64)>(key).ok()?;
            let value = decode(record.get(1).filter(|_| pin.is_empty())?)?;
            Some((writer, value, Time::at(record.deadline()?)))
        })
    }

    fn has_had(&self, mark: Mark) -> bool {
        self.head.has_had(mark) != Some(false) || self.head.may_have_cleared(mark)
    }

    /// Returns the cache keys of the log's first records other than its head, and the idempotency keys among those.
    fn next_records(&self) -> (Vec<Term>, Vec<Key>) {
        let mut keys = BTreeMap::new();
        let mut obsolete = Vec::new();
        let all = self.records.records_with_prefix(encode(&(false, &self.records.command.log)));
        for record in all.take(STEP_RECORDS) {
            let Some(name) = record.get(0) else { continue };
            if let Some((_, _, Slot::KEY, key)) = decode::<(bool, Bytes, u32, Bytes)>(name)
                && let Some(mark) = record.get(1).and_then(decode).filter(|mark| self.has_had(*mark))
            {
                let id = MessageId::of_key(&self.name, &key);
                let deadline = Time::at(record.deadline().unwrap_or_default());
                keys.entry(id).or_insert(Key { id, mark, deadline });
            }
            obsolete.push(name.clone());
        }
        (obsolete, keys.into_values().collect())
    }
}
