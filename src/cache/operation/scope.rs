//! The identity of a key in a cache that is partitioned by another field.
//!
//! A record's *partition value*, or *scope*, is the value of that field.
//!
//! There a record is identified by its key and its partition value, but a store has one slot per key, and
//! several partition values share a partition. Reads and deletes therefore select by both.
//!
//! In a set, a put must not replace the record of another partition value either. Its *stored form* moves
//! the partition value into the key field, as `(key, value, MARKER)`, and leaves nil behind. Everything that
//! returns a record restores its *user form*. Records that were stored by release 0.1.0, or while such a node
//! took part, are still in their user form.
//!
//! Invariant: reads accept both forms, and a write removes the other form of its record.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::{Outcome, ReadOp, WriteOp, belongs, split_into_entries};
use crate::cache::config::CacheConfig;
use crate::cache::error::CacheError;
use crate::cache::partition::PartitionId;
use crate::cache::pattern::{Pattern, RecordPattern};
use crate::cache::store::{Loser, Store, Write};
use crate::cache::term::{Record, Term};

/// The last element of a key in its stored form.
const MARKER: &[u8] = b"\xffscope";

/// An upper bound on the bytes that the stored form adds to a record or a key.
pub(super) const STORED_FORM_BYTES: u64 = 16;

type Writes = SmallVec<[Write; 1]>;

/// The identity of the records that a lookup by key addresses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Key {
    pub(crate) key: Term,
    /// The partition value, or `None` if the cache is partitioned by key.
    pub(crate) scope: Option<Term>,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.key)?;
        if let Some(scope) = &self.scope {
            write!(f, " in {scope}")?;
        }
        Ok(())
    }
}

impl Key {
    /// Returns the validated identity of a record in its user form. Other fields are ignored.
    pub(crate) fn of(record: &Record, config: &CacheConfig) -> Result<Self, CacheError> {
        let (key, _) = config.key_and_partition(record)?;
        let is_partitioned_by_key = config.key_field == config.partition_field;
        let scope = if is_partitioned_by_key { None } else { record.get(config.partition_field) };
        key.check()?;
        scope.map_or(Ok(()), Term::check)?;
        Ok(Self { key: key.clone(), scope: scope.cloned() })
    }

    /// Returns the validated identity of a key, in a cache that is partitioned by key.
    pub(crate) fn alone(key: Term, config: &CacheConfig) -> Result<Self, CacheError> {
        key.check()?;
        let key_field = config.key_field;
        let partition_field = config.partition_field;
        if key_field != partition_field {
            return Err(CacheError::KeyIsNotPartition { key_field, partition_field });
        }
        Ok(Self { key, scope: None })
    }

    pub(crate) fn partition(&self, config: &CacheConfig) -> PartitionId {
        config.partition_of(self.scope.as_ref().unwrap_or(&self.key))
    }

    pub(super) fn check(&self, config: &CacheConfig, partition: PartitionId) -> Result<(), CacheError> {
        self.key.check()?;
        self.scope.as_ref().map_or(Ok(()), Term::check)?;
        self.stored(config).check()?;
        belongs(self.partition(config), partition)
    }

    /// Returns a hash that is the same on every node.
    pub(crate) fn stable_hash(&self) -> u64 {
        self.key.stable_hash() ^ self.scope.as_ref().map_or(0, |scope| scope.stable_hash().rotate_left(1))
    }

    pub(crate) fn wire_len(&self) -> usize {
        1 + self.key.encoded_len() + self.scope.as_ref().map_or(0, Term::encoded_len)
    }

    /// Returns the key field of the stored form.
    pub(super) fn stored(&self, config: &CacheConfig) -> Term {
        match &self.scope {
            Some(scope) if has_stored_form(config) => {
                Term::Tuple(vec![self.key.clone(), scope.clone(), Term::Bytes(Bytes::from_static(MARKER))])
            }
            Some(_) | None => self.key.clone(),
        }
    }

    /// Returns `true` if a record in its user form has this partition value.
    fn is_in_scope(&self, record: &Record, config: &CacheConfig) -> bool {
        self.scope.is_none() || record.get(config.partition_field) == self.scope.as_ref()
    }

    /// Returns this key's records as they are stored.
    pub(crate) fn find(&self, store: &Store, config: &CacheConfig) -> Vec<Record> {
        let stored =
            if has_stored_form(config) { store.records_of(&self.stored(config)) } else { Vec::new() };
        if stored.is_empty() { self.find_user_form(store, config) } else { stored }
    }

    fn find_user_form(&self, store: &Store, config: &CacheConfig) -> Vec<Record> {
        let mut records = store.records_of(&self.key);
        records.retain(|record| self.is_in_scope(record, config));
        records
    }
}

/// Returns `true` if the stored form of this cache's records differs from their user form.
pub(crate) fn has_stored_form(config: &CacheConfig) -> bool {
    config.key_field != config.partition_field && config.table.is_set()
}

/// Returns the key and the partition value if `key` is in its stored form.
fn split(key: &Term) -> Option<(&Term, &Term)> {
    let Term::Tuple(items) = key else { return None };
    match items.as_slice() {
        [key, scope, Term::Bytes(marker)] if marker == MARKER => Some((key, scope)),
        _ => None,
    }
}

/// Returns `record` with another key and partition value.
fn with_fields(record: &Record, key: &Term, scope: &Term, config: &CacheConfig) -> Record {
    let fields = record.fields().iter().enumerate().map(|(index, field)| {
        if index == config.key_field {
            key.clone()
        } else if index == config.partition_field {
            scope.clone()
        } else {
            field.clone()
        }
    });
    Record::new(fields).with_deadline(record.deadline())
}

/// Converts a valid record from its user form into its stored form.
pub(crate) fn store_form(record: Record, config: &CacheConfig) -> Record {
    if !has_stored_form(config) {
        return record;
    }
    match Key::of(&record, config) {
        Ok(key) => with_fields(&record, &key.stored(config), &Term::Nil, config),
        Err(_) => record,
    }
}

/// Converts a record in either form into its user form.
pub(crate) fn user_form(record: Record, config: &CacheConfig) -> Record {
    if !has_stored_form(config) {
        return record;
    }
    match record.get(config.key_field).and_then(split) {
        Some((key, scope)) => with_fields(&record, key, scope, config),
        None => record,
    }
}

/// Converts the key and the record of a write that has lost in the merge after a network split into their user forms.
pub(crate) fn restore_loser(loser: &mut Loser, config: &CacheConfig) {
    if has_stored_form(config)
        && let Some((key, _)) = loser.key.as_ref().and_then(split)
    {
        loser.key = Some(key.clone());
        loser.record = loser.record.take().map(|record| user_form(record, config));
    }
}

/// Returns the records whose user form matches `pattern`, as they are stored.
pub(super) fn matches(
    pattern: &RecordPattern,
    store: &Store,
    config: &CacheConfig,
) -> Result<Vec<Record>, CacheError> {
    let mut found = store.match_object(pattern)?;
    if !has_stored_form(config) {
        return Ok(found);
    }
    found.retain(|record| record.get(config.key_field).and_then(split).is_none());
    let stored = stored_pattern(pattern, config)?;
    match (pattern.exact(config.key_field), pattern.exact(config.partition_field)) {
        // The stored forms of one key are adjacent, among the tuples that start with it.
        (Some(key), None) => {
            let starts_with_key = |record: &Record| match record.get(config.key_field) {
                Some(Term::Tuple(items)) => items.first() == Some(&key),
                Some(_) | None => false,
            };
            let first = Term::Tuple(vec![key.clone()]);
            let candidates = store.records_from(Some(&first)).take_while(starts_with_key);
            found.extend(candidates.filter(|record| stored.fits(record)));
        }
        _ => found.extend(store.match_object(&stored)?),
    }
    Ok(found)
}

/// Converts a pattern for user forms into the equivalent one for stored forms.
fn stored_pattern(pattern: &RecordPattern, config: &CacheConfig) -> Result<RecordPattern, CacheError> {
    let mut fields = pattern.fields().to_vec();
    if let Ok([key, scope]) = fields.get_disjoint_mut([config.key_field, config.partition_field]) {
        let take = |field: &mut Pattern| std::mem::replace(field, Pattern::Any);
        *key = Pattern::Tuple(vec![take(key), take(scope), Bytes::from_static(MARKER).into()]);
    }
    Ok(RecordPattern::new(fields)?)
}

/// Executes a basic read against records in either form.
pub(super) fn read(read: &ReadOp, store: &Store, config: &CacheConfig) -> Result<Outcome, CacheError> {
    let pattern = match read {
        ReadOp::Match(pattern) | ReadOp::MatchObject(pattern) if has_stored_form(config) => pattern,
        _ => return read.read(store),
    };
    let found = matches(pattern, store, config)?.into_iter();
    let mut records: Vec<Record> = found.map(|record| user_form(record, config)).collect();
    // Each form is in key order by itself.
    records.sort_by(|a, b| a.get(config.key_field).cmp(&b.get(config.key_field)));
    Ok(match read {
        ReadOp::Match(_) => {
            Outcome::Bindings(records.iter().filter_map(|record| pattern.bindings(record)).collect())
        }
        ReadOp::MatchObject(_) | ReadOp::Get(_) => Outcome::Records(records),
    })
}

/// Plans a basic write against records in either form.
pub(super) fn plan(write: &WriteOp, store: &Store, config: &CacheConfig) -> Result<Writes, CacheError> {
    match write {
        WriteOp::Put(records) if has_stored_form(config) => Ok(plan_put(records, store, config)),
        WriteOp::DeleteMatch(pattern) if has_stored_form(config) => {
            let found = matches(pattern, store, config)?.into_iter();
            let keys: Result<Vec<Key>, _> =
                found.map(|record| Key::of(&user_form(record, config), config)).collect();
            Ok(plan_delete(&keys?, store, config))
        }
        _ => write.plan(store),
    }
}

/// Plans the puts of records in the form that they have, and the removal of their other form.
pub(super) fn plan_put(records: &[Record], store: &Store, config: &CacheConfig) -> Writes {
    let mut writes = Writes::new();
    for record in records {
        // The put goes first. A replica that has applied only one of the two must not lack the key.
        writes.push(Write::Put(record.clone()));
        if has_stored_form(config)
            && let Some(key) = key_of_other_form(record, store, config)
        {
            writes.push(Write::DeleteKeys(vec![key]));
        }
    }
    writes
}

/// Returns the key field under which `store` holds the other form of `record`, if it does.
fn key_of_other_form(record: &Record, store: &Store, config: &CacheConfig) -> Option<Term> {
    if let Some((key, scope)) = record.get(config.key_field).and_then(split) {
        let key = Key { key: key.clone(), scope: Some(scope.clone()) };
        return if key.find_user_form(store, config).is_empty() { None } else { Some(key.key) };
    }
    let stored_key = Key::of(record, config).ok()?.stored(config);
    if store.records_of(&stored_key).is_empty() { None } else { Some(stored_key) }
}

/// Plans the removal of the records of `keys`.
pub(super) fn plan_delete(keys: &[Key], store: &Store, config: &CacheConfig) -> Writes {
    if !config.table.is_set() {
        let mut records: Vec<Record> = keys.iter().flat_map(|key| key.find(store, config)).collect();
        records.dedup();
        return split_into_entries(&records, Record::encoded_len, Write::DeleteRecords);
    }
    let mut stored = Vec::with_capacity(keys.len());
    for key in keys {
        if has_stored_form(config) && !key.find_user_form(store, config).is_empty() {
            stored.push(key.key.clone());
        }
        stored.push(key.stored(config));
    }
    split_into_entries(&stored, Term::encoded_len, Write::DeleteKeys)
}
