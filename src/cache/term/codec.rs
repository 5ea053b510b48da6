//! The canonical encoding of terms, used both on the wire and as the input of the stable hash.
//!
//! The [parent module](super) specifies the format. Each term has exactly one encoding, and the decoder
//! rejects all others. The decoder handles untrusted input: it limits the nesting depth, and checks every
//! length against the remaining input before it allocates.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::{self, SeqAccess};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64;

use super::{MAX_TERM_DEPTH, Term, TermError, canonical};

pub(super) const NIL: u8 = 0;
pub(super) const FALSE: u8 = 1;
pub(super) const TRUE: u8 = 2;
pub(super) const INT: u8 = 3;
pub(super) const FLOAT: u8 = 4;
pub(super) const STR: u8 = 5;
pub(super) const BYTES: u8 = 6;
pub(super) const LIST: u8 = 7;
pub(super) const TUPLE: u8 = 8;
pub(super) const MAP: u8 = 9;

/// The serde newtype name that marks an encoded term. `to_term` and `from_term` recognize it and pass the
/// term through unchanged.
pub(super) const NEWTYPE_NAME: &str = "$muster_router::Term";

/// A destination for encoded bytes.
pub(crate) trait Sink {
    fn put(&mut self, bytes: &[u8]);
}

impl Sink for Vec<u8> {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// A buffer for a temporary encoding. It stays on the stack up to [`INLINE_BYTES`] bytes and then spills to
/// the heap.
pub(crate) struct ScratchBuffer {
    inline: [u8; INLINE_BYTES],
    /// The number of bytes used in the stack buffer.
    used: usize,
    /// Empty until the buffer spills; holds the whole encoding afterwards.
    spilled: Vec<u8>,
}

const INLINE_BYTES: usize = 256;

impl ScratchBuffer {
    #[inline]
    pub(crate) fn new() -> Self {
        Self { inline: [0; INLINE_BYTES], used: 0, spilled: Vec::new() }
    }

    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        if self.spilled.is_empty() { self.inline.get(..self.used).unwrap_or_default() } else { &self.spilled }
    }

    pub(crate) fn into_bytes(self) -> Bytes {
        if self.spilled.is_empty() { Bytes::copy_from_slice(self.bytes()) } else { self.spilled.into() }
    }

    /// Appends `bytes` on the heap. The first call copies the contents of the stack buffer there.
    #[cold]
    fn spill(&mut self, bytes: &[u8]) {
        if self.spilled.is_empty() {
            self.spilled.reserve(2 * INLINE_BYTES + bytes.len());
            self.spilled.extend(self.inline.iter().take(self.used));
        }
        self.spilled.extend_from_slice(bytes);
    }

    /// Encodes a term without validating it; see [`write_term`].
    pub(crate) fn of(term: &Term) -> Self {
        let mut encoding = Self::new();
        write_term(term, &mut encoding);
        encoding
    }
}

impl Sink for ScratchBuffer {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        let end = self.used + bytes.len();
        match self.inline.get_mut(self.used..end) {
            Some(target) if self.spilled.is_empty() => {
                target.copy_from_slice(bytes);
                self.used = end;
            }
            _ => self.spill(bytes),
        }
    }
}

/// Lets postcard write to a sink.
struct Postcard<'a, S>(&'a mut S);

impl<S: Sink> postcard::ser_flavors::Flavor for Postcard<'_, S> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.put(&[byte]);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        match bytes {
            // Most varints have one byte, which needs no call to `memcpy`.
            [byte] => self.0.put(&[*byte]),
            _ => self.0.put(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Appends the postcard encoding of `value`. After an error, `out` may hold a part of it.
pub(crate) fn write_postcard(value: &impl Serialize, out: &mut impl Sink) -> postcard::Result<()> {
    postcard::serialize_with_flavor(value, Postcard(out))
}

/// A sink that only counts the bytes.
pub(crate) struct ByteCounter(pub(crate) usize);

impl Sink for ByteCounter {
    fn put(&mut self, bytes: &[u8]) {
        self.0 = self.0.saturating_add(bytes.len());
    }
}

/// Hashes the bytes that `write` produces. They are buffered first, because the one-shot hasher is several
/// times faster than the streaming one on short input.
pub(super) fn hash(write: impl FnOnce(&mut ScratchBuffer)) -> u64 {
    let mut encoding = ScratchBuffer::new();
    write(&mut encoding);
    xxh3_64(encoding.bytes())
}

pub(crate) fn write_varint(mut value: u64, out: &mut impl Sink) {
    while value >= 0x80 {
        out.put(&[value as u8 | 0x80]);
        value >>= 7;
    }
    out.put(&[value as u8]);
}

fn write_slice(tag: u8, bytes: &[u8], out: &mut impl Sink) {
    match u8::try_from(bytes.len()) {
        // Fast path: the length is a one-byte varint.
        Ok(len @ 0..0x80) => out.put(&[tag, len]),
        _ => {
            out.put(&[tag]);
            write_varint(bytes.len() as u64, out);
        }
    }
    out.put(bytes);
}

/// Appends the encoding of a [`Term::Bytes`] with these contents.
pub(crate) fn write_byte_string(bytes: &[u8], out: &mut impl Sink) {
    write_slice(BYTES, bytes, out);
}

/// Appends a list or tuple. It is written as empty if no `levels` of nesting remain.
fn write_items(tag: u8, items: &[Term], levels: usize, out: &mut impl Sink) {
    let Some(inner) = levels.checked_sub(1) else { return out.put(&[tag, 0]) };
    out.put(&[tag]);
    write_varint(items.len() as u64, out);
    for item in items {
        write_within(item, inner, out);
    }
}

pub(super) fn write_tuple(fields: &[Term], out: &mut impl Sink) {
    write_items(TUPLE, fields, MAX_TERM_DEPTH, out);
}

/// Encodes a term without validating it. Callers that send or store the encoding must validate the term
/// first.
///
/// Containers beyond the depth limit are encoded as empty. This bounds the recursion when the hash or the
/// length of an unvalidated term is computed.
pub(crate) fn write_term(term: &Term, out: &mut impl Sink) {
    write_within(term, MAX_TERM_DEPTH, out);
}

/// Like `write_term`, with `levels` levels of nesting remaining.
fn write_within(term: &Term, levels: usize, out: &mut impl Sink) {
    match term {
        Term::Nil => out.put(&[NIL]),
        Term::Bool(false) => out.put(&[FALSE]),
        Term::Bool(true) => out.put(&[TRUE]),
        Term::Int(int) => {
            out.put(&[INT]);
            write_varint(((int << 1) ^ (int >> 63)) as u64, out);
        }
        Term::Float(float) => {
            out.put(&[FLOAT]);
            out.put(&canonical(*float).to_bits().to_be_bytes());
        }
        Term::Str(text) => write_slice(STR, text.as_bytes(), out),
        Term::Bytes(bytes) => write_slice(BYTES, bytes, out),
        Term::List(items) => write_items(LIST, items, levels, out),
        Term::Tuple(items) => write_items(TUPLE, items, levels, out),
        Term::Map(map) => {
            let Some(inner) = levels.checked_sub(1) else { return out.put(&[MAP, 0]) };
            out.put(&[MAP]);
            write_varint(map.len() as u64, out);
            for (key, value) in map {
                write_within(key, inner, out);
                write_within(value, inner, out);
            }
        }
    }
}

/// A cursor over untrusted input. Every length is checked against the remaining input before any allocation.
pub(crate) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Returns the unread input.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.0
    }

    /// Fails if any input remains.
    pub(crate) fn end(&self) -> Result<(), TermError> {
        if self.0.is_empty() { Ok(()) } else { Err(TermError::malformed("trailing bytes")) }
    }

    pub(crate) fn peek(&self) -> Option<u8> {
        self.0.first().copied()
    }

    #[inline]
    pub(crate) fn byte(&mut self) -> Result<u8, TermError> {
        let Some((first, rest)) = self.0.split_first() else { return Err(TermError::Truncated) };
        self.0 = rest;
        Ok(*first)
    }

    #[inline]
    pub(super) fn take(&mut self, length: u64) -> Result<&'a [u8], TermError> {
        let split = usize::try_from(length).ok().and_then(|length| self.0.split_at_checked(length));
        let Some((taken, rest)) = split else { return Err(TermError::Truncated) };
        self.0 = rest;
        Ok(taken)
    }

    #[inline]
    pub(crate) fn varint(&mut self) -> Result<u64, TermError> {
        // Fast path: most varints have one byte.
        if let Some((first @ 0..0x80, rest)) = self.0.split_first() {
            self.0 = rest;
            return Ok(u64::from(*first));
        }
        self.long_varint()
    }

    fn long_varint(&mut self) -> Result<u64, TermError> {
        /// The length of the largest number, whose last byte holds one bit.
        const MAX_LEN: usize = 10;
        let mut value = 0u64;
        for (index, &byte) in self.0.iter().take(MAX_LEN).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte >= 0x80 {
                continue;
            }
            // A trailing zero byte would be a second encoding of the same number.
            if byte == 0 && index > 0 {
                return Err(TermError::malformed("varint is not in its shortest form"));
            }
            if index + 1 == MAX_LEN && byte > 1 {
                break;
            }
            self.0 = self.0.get(index + 1..).unwrap_or_default();
            return Ok(value);
        }
        if self.0.len() < MAX_LEN {
            return Err(TermError::Truncated);
        }
        Err(TermError::malformed("varint overflows 64 bits"))
    }

    /// Reads an element count, and checks that the remaining input can hold that many elements of at least
    /// `bytes_each` bytes.
    #[inline]
    pub(crate) fn count(&mut self, bytes_each: usize) -> Result<usize, TermError> {
        let count = usize::try_from(self.varint()?).map_err(|_| TermError::Truncated)?;
        if count > self.0.len() / bytes_each { Err(TermError::Truncated) } else { Ok(count) }
    }

    /// Reads a term with at most `levels` levels of nesting.
    pub(crate) fn term(&mut self, levels: usize) -> Result<Term, TermError> {
        Ok(match self.byte()? {
            NIL => Term::Nil,
            FALSE => Term::Bool(false),
            TRUE => Term::Bool(true),
            INT => {
                let zigzag = self.varint()?;
                Term::Int((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
            }
            FLOAT => Term::Float(self.float()?),
            STR => Term::Str(self.text()?.into()),
            BYTES => {
                let length = self.varint()?;
                Term::Bytes(Bytes::copy_from_slice(self.take(length)?))
            }
            LIST => Term::List(self.items(levels)?),
            TUPLE => Term::Tuple(self.items(levels)?),
            MAP => Term::Map(self.map(levels)?),
            _ => return Err(TermError::malformed("unknown term tag")),
        })
    }

    /// Reads a little-endian `u64`.
    #[inline]
    pub(crate) fn u64_le(&mut self) -> Result<u64, TermError> {
        let Some((bytes, rest)) = self.0.split_first_chunk::<8>() else { return Err(TermError::Truncated) };
        self.0 = rest;
        Ok(u64::from_le_bytes(*bytes))
    }

    /// Reads a length-prefixed UTF-8 string.
    fn text(&mut self) -> Result<&'a str, TermError> {
        utf8(self.slice()?)
    }

    pub(super) fn float(&mut self) -> Result<f64, TermError> {
        let (bits, rest) = self.0.split_first_chunk::<8>().ok_or(TermError::Truncated)?;
        self.0 = rest;
        let float = f64::from_bits(u64::from_be_bytes(*bits));
        if float.is_nan() {
            Err(TermError::NotANumber)
        } else if float == 0.0 && float.is_sign_negative() {
            Err(TermError::malformed("-0.0 must be encoded as 0.0"))
        } else {
            Ok(float)
        }
    }

    fn items(&mut self, levels: usize) -> Result<Vec<Term>, TermError> {
        let inner = deeper(levels)?;
        let count = self.count(1)?;
        // Do not preallocate `count` elements: every level of nesting could claim all of the remaining input.
        let mut items = Vec::with_capacity(count.min(8));
        for _ in 0..count {
            items.push(self.term(inner)?);
        }
        Ok(items)
    }

    fn map(&mut self, levels: usize) -> Result<BTreeMap<Term, Term>, TermError> {
        let inner = deeper(levels)?;
        let mut map = BTreeMap::new();
        for _ in 0..self.count(2)? {
            let key = self.term(inner)?;
            if map.last_key_value().is_some_and(|(last, _)| *last >= key) {
                return Err(TermError::malformed("map keys are not strictly ascending"));
            }
            let value = self.term(inner)?;
            map.insert(key, value);
        }
        Ok(map)
    }
}

pub(crate) fn utf8(bytes: &[u8]) -> Result<&str, TermError> {
    str::from_utf8(bytes).map_err(|_| TermError::malformed("string is not valid UTF-8"))
}

/// Consumes one level of the depth budget.
pub(crate) fn deeper(levels: usize) -> Result<usize, TermError> {
    levels.checked_sub(1).ok_or(TermError::TooDeep { max: MAX_TERM_DEPTH })
}

/// Serializes as a byte string rather than as a sequence of integers.
pub(crate) struct Encoded(pub(crate) Vec<u8>);

impl Serialize for Encoded {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

/// A visitor that passes bytes to a decoder.
struct DecodeVisitor<T, E> {
    decode: fn(&[u8]) -> Result<T, E>,
    is_inside_newtype: bool,
}

impl<'de, T, E: std::fmt::Display> de::Visitor<'de> for DecodeVisitor<T, E> {
    type Value = T;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an encoded term or pattern as bytes")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<T, D::Error> {
        // Unwrap only once, so that a deserializer cannot cause unbounded recursion.
        if self.is_inside_newtype {
            return Err(de::Error::custom("expected bytes, found a nested newtype struct"));
        }
        deserializer.deserialize_bytes(DecodeVisitor { decode: self.decode, is_inside_newtype: true })
    }

    fn visit_bytes<X: de::Error>(self, bytes: &[u8]) -> Result<T, X> {
        (self.decode)(bytes).map_err(X::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<T, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = seq.next_element::<u8>()? {
            bytes.push(byte);
        }
        self.visit_bytes(&bytes)
    }
}

/// Serializes an encoding as a newtype struct called `name` that contains the bytes.
pub(crate) fn serialize<S: Serializer, E: std::fmt::Display>(
    encoding: Result<Vec<u8>, E>,
    name: &'static str,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let encoded = Encoded(encoding.map_err(serde::ser::Error::custom)?);
    serializer.serialize_newtype_struct(name, &encoded)
}

/// Deserializes the output of [`serialize`] and decodes it with `decode`.
pub(crate) fn deserialize<'de, D: Deserializer<'de>, T, E: std::fmt::Display>(
    decode: fn(&[u8]) -> Result<T, E>,
    name: &'static str,
    deserializer: D,
) -> Result<T, D::Error> {
    deserializer.deserialize_newtype_struct(name, DecodeVisitor { decode, is_inside_newtype: false })
}

impl Serialize for Term {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize(self.encode(), NEWTYPE_NAME, serializer)
    }
}

impl<'de> Deserialize<'de> for Term {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize(Term::decode, NEWTYPE_NAME, deserializer)
    }
}
