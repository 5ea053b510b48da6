//! [`Record`], the unit of storage.
//!
//! A record is its canonical encoding, in one allocation that the store, the log and messages share. Its
//! fields are decoded on first use, and are cached only in that copy of the record and in its later clones.
//!
//! # Deadlines
//! A record with a time to live carries its [`Deadline`], on the clock of the node that holds it. The
//! deadline is metadata: it affects neither equality, nor the hash, nor the public encoding. Only a record
//! that is [translated for the wire](Record::translate_for_wire) is serialized with it:
//!
//! ```text
//! 0f deadline-varint tuple
//! ```
//!
//! # Marks
//! [`Marks`] tell the merge after a network split how a record came about: whether it is loaded, and which of its
//! fields are pure sums of increments (its *counters*). A record has marks in logs, snapshots and merges, but never in
//! a result. They are metadata too, and precede the deadline: `0d` and a byte for its counters, then `0e` if it is
//! loaded.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64;

use super::codec::{
    self, NEWTYPE_NAME, Reader, ScratchBuffer, Sink, TUPLE, write_byte_string, write_tuple, write_varint,
};
use super::{
    MAX_TERM_DEPTH, Term, TermError, check_fields, compare_encoded, encoded_field, encoded_from_field, tuple,
};

/// The tag that precedes a record's deadline on the wire.
const DEADLINE: u8 = 0x0f;
/// The tag that precedes a loaded record on the wire.
const LOADED: u8 = 0x0e;
/// The tag that precedes [`Marks::counters`] on the wire.
const COUNTERS: u8 = 0x0d;

/// The flag of a record whose deadline is serialized.
const FOR_WIRE: u8 = 1;
/// The flag of a loaded record.
const IS_LOADED: u8 = 2;

/// The facts about a record's origin that a merge needs. They share a byte with [`FOR_WIRE`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks(u8);

impl Marks {
    pub(crate) const LOADED: Self = Self(IS_LOADED);
    /// The number of bits in [`Marks::counters`].
    pub(crate) const MAX_COUNTERS: usize = 6;

    pub(crate) fn new(is_loaded: bool, counters: u8) -> Self {
        Self(counters << 2 | if is_loaded { IS_LOADED } else { 0 })
    }

    /// Returns `true` if `get_or_load` has stored the record, so that it can be loaded again.
    pub(crate) fn is_loaded(self) -> bool {
        self.0 & IS_LOADED != 0
    }

    /// Returns a bit for each of the first fields other than the key. It is set if only increments have led the field
    /// from zero to its value.
    pub(crate) fn counters(self) -> u8 {
        self.0 >> 2
    }
}

/// The time at which a record expires, in milliseconds since the node's start. Six big-endian bytes, so that it fits
/// into the padding of a key's entry in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Deadline([u8; 6]);

impl Deadline {
    /// The deadline of a record without a time to live. It sorts after all others.
    pub(crate) const NEVER: Self = Self([0xff; 6]);

    fn from_millis(millis: u128) -> Self {
        let [.., a, b, c, d, e, f] = millis.min((1 << 48) - 2).to_be_bytes();
        Self([a, b, c, d, e, f])
    }

    fn millis(self) -> u64 {
        let [a, b, c, d, e, f] = self.0;
        u64::from_be_bytes([0, 0, a, b, c, d, e, f])
    }

    pub(crate) fn time(self) -> Option<Duration> {
        if self == Self::NEVER { None } else { Some(Duration::from_millis(self.millis())) }
    }

    pub(crate) fn has_passed(self, now: Duration) -> bool {
        self != Self::NEVER && u128::from(self.millis()) <= now.as_millis()
    }
}

/// A tuple of [`Term`]s, the unit of storage in a cache.
///
/// Records are immutable and reference-counted, so cloning one is cheap. They are ordered lexicographically
/// by their fields. A record that was read from a cache decodes its fields when they are first accessed.
///
/// # Examples
/// ```
/// use muster_router::{cache::{Record, Term}, record};
/// let user: Record = record!["user", 7, ("Ada", true)];
/// assert_eq!(user.get(1), Some(&Term::Int(7)));
/// assert_eq!(user.len(), 3);
/// ```
#[derive(Clone)]
pub struct Record {
    encoded: Arc<[u8]>,
    fields: OnceLock<Arc<[Term]>>,
    deadline: Deadline,
    /// False if [`Record::check`] fails. `encoded` then cannot be decoded, and `fields` is always set.
    valid: bool,
    /// [`FOR_WIRE`] and the [`Marks`]. Another field would make a record eight bytes larger.
    flags: u8,
}

impl Record {
    /// Creates a record from its fields. See also [`record!`](crate::record).
    pub fn new(fields: impl IntoIterator<Item = Term>) -> Self {
        Self::of(fields.into_iter().collect())
    }

    fn of(fields: Arc<[Term]>) -> Self {
        let mut encoding = ScratchBuffer::new();
        write_tuple(&fields, &mut encoding);
        let valid = check_fields(&fields).is_ok();
        Self { fields: fields.into(), valid, ..Self::from_parts(encoding.bytes().into(), Deadline::NEVER) }
    }

    /// Returns the field at a zero-based index, or `None` if the index is out of range.
    pub fn get(&self, field: usize) -> Option<&Term> {
        self.fields().get(field)
    }

    /// Returns all fields in order.
    pub fn fields(&self) -> &[Term] {
        self.fields.get_or_init(|| {
            // The encoding has been validated, so decoding cannot fail.
            let (count, mut reader) = self.header();
            (0..count).map(|_| reader.term(MAX_TERM_DEPTH - 1).unwrap_or_default()).collect()
        })
    }

    /// Returns the number of fields, and a reader at the first.
    #[inline]
    fn header(&self) -> (usize, Reader<'_>) {
        let mut reader = Reader::new(self.encoded.get(1..).unwrap_or_default());
        (reader.count(1).unwrap_or(0), reader)
    }

    /// Returns the number of fields (the arity).
    #[inline]
    pub fn len(&self) -> usize {
        self.header().0
    }

    /// Returns `true` if the record has no fields.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Clones the fields into a [`Term::Tuple`].
    pub fn to_term(&self) -> Term {
        Term::Tuple(self.fields().to_vec())
    }

    /// Checks that the record can be encoded, as [`Term::check`] does for the equivalent tuple.
    ///
    /// # Errors
    /// * [`TermError::NotANumber`] if a field contains NaN.
    /// * [`TermError::TooDeep`] if the record, which counts as one level, is nested more than
    ///   [`MAX_TERM_DEPTH`] levels deep.
    #[inline]
    pub fn check(&self) -> Result<(), TermError> {
        if self.valid { Ok(()) } else { check_fields(self.fields()) }
    }

    /// Returns the canonical encoding, which is that of the equivalent tuple.
    ///
    /// # Errors
    /// Fails if [`Record::check`] fails.
    pub fn encode(&self) -> Result<Vec<u8>, TermError> {
        self.check()?;
        Ok(self.encoded.to_vec())
    }

    /// Decodes a record that occupies all of `bytes`.
    ///
    /// # Errors
    /// Returns [`TermError::NotARecord`] if the encoded term is not a tuple, and otherwise the errors of
    /// [`Term::decode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, TermError> {
        let mut reader = Reader::new(bytes);
        let encoded = reader.tuple()?;
        reader.end()?;
        Ok(Self::from_parts(encoded.into(), Deadline::NEVER))
    }

    /// Returns the length of the encoding in bytes, in constant time.
    pub fn encoded_len(&self) -> usize {
        self.encoded.len()
    }

    /// Returns the [stable hash](Term::stable_hash) of the equivalent tuple.
    pub fn stable_hash(&self) -> u64 {
        xxh3_64(&self.encoded)
    }
}

// Access to the encoding without decoding it, and the metadata.
impl Record {
    /// Creates a record from the encoding of a valid one.
    pub(crate) fn from_parts(encoded: Arc<[u8]>, deadline: Deadline) -> Self {
        Self { encoded, fields: OnceLock::new(), deadline, valid: true, flags: 0 }
    }

    /// Like [`Record::new`], but keeps only the encoding.
    ///
    /// # Errors
    /// Fails if [`Record::check`] would.
    pub(crate) fn encode_fields(fields: &[Term]) -> Result<Self, TermError> {
        check_fields(fields)?;
        let mut encoding = ScratchBuffer::new();
        write_tuple(fields, &mut encoding);
        Ok(Self::from_parts(encoding.bytes().into(), Deadline::NEVER))
    }

    /// Creates a record of two byte strings, and keeps only the encoding.
    pub(crate) fn of_byte_strings(key: &[u8], value: &[u8]) -> Self {
        let mut encoding = ScratchBuffer::new();
        encoding.put(&[TUPLE, 2]);
        write_byte_string(key, &mut encoding);
        write_byte_string(value, &mut encoding);
        Self::from_parts(encoding.bytes().into(), Deadline::NEVER)
    }

    /// Like [`Record::get`], but decodes no other field and caches nothing.
    pub(crate) fn decode_field(&self, field: usize) -> Option<Cow<'_, Term>> {
        if let Some(fields) = self.fields.get() {
            return fields.get(field).map(Cow::Borrowed);
        }
        let mut reader = Reader::new(encoded_from_field(&self.encoded, field)?);
        reader.term(MAX_TERM_DEPTH).ok().map(Cow::Owned)
    }

    /// Returns the [stable hash](Term::stable_hash) of a field, without decoding it.
    pub(crate) fn hash_field(&self, field: usize) -> Option<u64> {
        if self.valid {
            encoded_field(&self.encoded, field).map(xxh3_64)
        } else {
            self.get(field).map(Term::stable_hash)
        }
    }

    pub(crate) fn encoded(&self) -> &Arc<[u8]> {
        &self.encoded
    }

    /// Drops the decoded fields, which take several times the memory of the encoding.
    #[inline]
    pub(crate) fn pack(&mut self) {
        if self.valid {
            self.fields.take();
        }
    }

    /// Returns the deadline in the compact form that the store keeps.
    pub(crate) fn expiry(&self) -> Deadline {
        self.deadline
    }

    /// Returns the time since this node's start at which the record expires.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.deadline.time()
    }

    /// Sets or clears the deadline, which is rounded down to a millisecond.
    #[must_use]
    pub(crate) fn with_deadline(mut self, deadline: Option<Duration>) -> Self {
        self.deadline = deadline.map_or(Deadline::NEVER, |time| Deadline::from_millis(time.as_millis()));
        self
    }

    pub(crate) fn marks(&self) -> Marks {
        Marks(self.flags & !FOR_WIRE)
    }

    pub(crate) fn set_marks(&mut self, marks: Marks) {
        self.flags = (self.flags & FOR_WIRE) | marks.0;
    }

    /// Moves the deadline, if there is one, to the clock of the receiving peer, which is `offset_us` microseconds
    /// ahead, and includes it in the serialized form.
    pub(crate) fn translate_for_wire(&mut self, offset_us: i64) {
        if self.deadline != Deadline::NEVER {
            let millis = self.deadline.millis().saturating_add_signed(offset_us.div_euclid(1_000));
            self.deadline = Deadline::from_millis(millis.into());
            self.flags |= FOR_WIRE;
        }
    }

    /// Appends the form that [`Reader::record`] reads.
    pub(crate) fn write(&self, out: &mut Vec<u8>) -> Result<(), TermError> {
        self.check()?;
        if self.marks().counters() != 0 {
            out.extend([COUNTERS, self.marks().counters()]);
        }
        if self.marks().is_loaded() {
            out.push(LOADED);
        }
        if self.flags & FOR_WIRE != 0 {
            out.push(DEADLINE);
            write_varint(self.deadline.millis(), out);
        }
        out.extend_from_slice(&self.encoded);
        Ok(())
    }
}

impl<'a> Reader<'a> {
    /// Reads a record with its metadata.
    #[inline]
    pub(crate) fn record(&mut self) -> Result<Record, TermError> {
        let mut flags = 0;
        let mut deadline = Deadline::NEVER;
        if self.peek() == Some(COUNTERS) {
            self.byte()?;
            flags = Marks::new(false, self.byte()?).0;
        }
        if self.peek() == Some(LOADED) {
            self.byte()?;
            flags |= IS_LOADED;
        }
        if self.peek() == Some(DEADLINE) {
            self.byte()?;
            deadline = Deadline::from_millis(self.varint()?.into());
        }
        Ok(Record { flags, ..Record::from_parts(self.tuple()?.into(), deadline) })
    }

    /// Validates a tuple, and returns its encoding.
    fn tuple(&mut self) -> Result<&'a [u8], TermError> {
        if self.peek() != Some(TUPLE) {
            let given = self.term(MAX_TERM_DEPTH)?.kind().into();
            return Err(TermError::NotARecord { given });
        }
        self.validate(MAX_TERM_DEPTH)
    }
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = Vec::new();
        codec::serialize(self.write(&mut out).map(|()| out), NEWTYPE_NAME, serializer)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let decode = |bytes: &[u8]| {
            let mut reader = Reader::new(bytes);
            let record = reader.record()?;
            reader.end().map(|()| record)
        };
        codec::deserialize(decode, NEWTYPE_NAME, deserializer)
    }
}

impl Ord for Record {
    fn cmp(&self, other: &Self) -> Ordering {
        if self.valid && other.valid {
            compare_encoded(&self.encoded, &other.encoded)
        } else {
            self.fields().cmp(other.fields())
        }
    }
}

impl PartialOrd for Record {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        if self.valid && other.valid {
            self.encoded == other.encoded
        } else {
            self.fields() == other.fields()
        }
    }
}

impl Eq for Record {}

impl Hash for Record {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.stable_hash());
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Formatting a stored record must not leave its decoded fields in the store.
        tuple(self.clone().fields(), f)
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl TryFrom<Term> for Record {
    type Error = TermError;
    fn try_from(mut term: Term) -> Result<Self, TermError> {
        match &mut term {
            Term::Tuple(fields) => Ok(Self::of(std::mem::take(fields).into())),
            other => Err(TermError::NotARecord { given: other.kind().into() }),
        }
    }
}

impl From<Record> for Term {
    fn from(record: Record) -> Self {
        record.to_term()
    }
}
