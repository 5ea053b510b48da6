//! Terms in their encoded form: validation, field access and comparison without decoding.
//!
//! Validation accepts exactly the input that [`Reader::term`] accepts, and comparison agrees with the order of
//! [`Term`](super::Term).

use std::cmp::Ordering;

use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::codec::{BYTES, FALSE, FLOAT, INT, LIST, MAP, NIL, Reader, STR, TRUE, TUPLE, deeper};
use super::codec::{ScratchBuffer, utf8, write_term, write_tuple};
use super::{MAX_TERM_DEPTH, Term, TermError, check_fields};

/// The encoding of a valid term. A key in this form is hashed, sent and looked up without being encoded again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EncodedTerm(SmallVec<[u8; 48]>);

impl EncodedTerm {
    /// # Errors
    /// Fails if [`Term::check`] fails.
    pub(crate) fn new(term: &Term) -> Result<Self, TermError> {
        term.check()?;
        Ok(Self::written_by(|out| write_term(term, out)))
    }

    /// Like [`EncodedTerm::new`] for the tuple of `items`.
    pub(crate) fn tuple(items: &[Term]) -> Result<Self, TermError> {
        check_fields(items)?;
        Ok(Self::written_by(|out| write_tuple(items, out)))
    }

    fn written_by(write: impl FnOnce(&mut ScratchBuffer)) -> Self {
        let mut encoding = ScratchBuffer::new();
        write(&mut encoding);
        Self(SmallVec::from_slice(encoding.bytes()))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the same as [`Term::stable_hash`].
    pub(crate) fn stable_hash(&self) -> u64 {
        xxh3_64(&self.0)
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn decode(&self) -> Term {
        // The encoding has been validated, so decoding cannot fail.
        Term::decode(&self.0).unwrap_or_default()
    }
}

impl<'a> Reader<'a> {
    /// Validates a term with at most `levels` levels of nesting, and returns its encoding.
    pub(super) fn validate(&mut self, levels: usize) -> Result<&'a [u8], TermError> {
        let start = self.rest();
        match self.byte()? {
            NIL | FALSE | TRUE => {}
            INT => _ = self.varint()?,
            FLOAT => _ = self.float()?,
            STR => {
                let text = self.slice()?;
                if !text.is_ascii() {
                    utf8(text)?;
                }
            }
            BYTES => _ = self.slice()?,
            LIST | TUPLE => {
                let inner = deeper(levels)?;
                for _ in 0..self.count(1)? {
                    // The most common fields need no recursion.
                    match split_string(self.rest()) {
                        Some((tag, text, rest)) if tag == BYTES || text.is_ascii() => {
                            *self = Reader::new(rest)
                        }
                        _ => _ = self.validate(inner)?,
                    }
                }
            }
            MAP => {
                let inner = deeper(levels)?;
                let mut last = None;
                for _ in 0..self.count(2)? {
                    let key = self.validate(inner)?;
                    if last.is_some_and(|last| compare_encoded(last, key).is_ge()) {
                        return Err(TermError::malformed("map keys are not strictly ascending"));
                    }
                    last = Some(key);
                    self.validate(inner)?;
                }
            }
            _ => return Err(TermError::malformed("unknown term tag")),
        }
        Ok(self.read_since(start))
    }

    /// Validates a term, and returns a copy of its encoding.
    pub(crate) fn encoded_term(&mut self) -> Result<EncodedTerm, TermError> {
        Ok(EncodedTerm(SmallVec::from_slice(self.validate(MAX_TERM_DEPTH)?)))
    }

    /// Reads a length-prefixed byte string.
    #[inline]
    pub(crate) fn slice(&mut self) -> Result<&'a [u8], TermError> {
        let length = self.varint()?;
        self.take(length)
    }

    /// Returns the bytes consumed since the unread input was `start`.
    fn read_since(&self, start: &'a [u8]) -> &'a [u8] {
        start.get(..start.len() - self.rest().len()).unwrap_or_default()
    }

    /// Compares the next terms of two readers. Both terms are consumed only if they are equal.
    fn compare(&mut self, other: &mut Self) -> Result<Ordering, TermError> {
        // Tags ascend in the order of kinds.
        let tag = self.byte()?;
        let other_tag = other.byte()?;
        if tag != other_tag {
            return Ok(tag.cmp(&other_tag));
        }
        let int = |zigzag: u64| (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64);
        let float = |little_endian: u64| f64::from_bits(little_endian.swap_bytes());
        Ok(match tag {
            INT => int(self.varint()?).cmp(&int(other.varint()?)),
            FLOAT => float(self.u64_le()?).total_cmp(&float(other.u64_le()?)),
            STR | BYTES => self.slice()?.cmp(other.slice()?),
            LIST | TUPLE | MAP => {
                let ours = self.count(1)?;
                let theirs = other.count(1)?;
                let terms_per_item = if tag == MAP { 2 } else { 1 };
                for _ in 0..ours.min(theirs) * terms_per_item {
                    let order = self.compare(other)?;
                    if order.is_ne() {
                        return Ok(order);
                    }
                }
                ours.cmp(&theirs)
            }
            _ => Ordering::Equal,
        })
    }
}

/// Compares the valid terms with which `a` and `b` begin.
#[inline(always)]
pub(crate) fn compare_encoded(a: &[u8], b: &[u8]) -> Ordering {
    // Most keys are short strings.
    if let (&[tag @ (STR | BYTES), a_len @ ..0x80, ref a @ ..], &[other, b_len @ ..0x80, ref b @ ..]) = (a, b)
        && tag == other
        && let (Some(a), Some(b)) = (a.get(..a_len.into()), b.get(..b_len.into()))
    {
        return a.cmp(b);
    }
    compare_any(a, b)
}

/// The general case of `compare_encoded`, kept out of line so that its fast path stays small.
#[inline(never)]
fn compare_any(a: &[u8], b: &[u8]) -> Ordering {
    Reader::new(a).compare(&mut Reader::new(b)).unwrap_or(Ordering::Equal)
}

/// If `bytes` begins with a string or a byte string, returns its tag, its unvalidated contents and the rest.
#[inline(always)]
fn split_string(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (tag @ (STR | BYTES), rest) = bytes.split_first().map(|(tag, rest)| (*tag, rest))? else {
        return None;
    };
    let (length, rest) = split_varint(rest)?;
    let (contents, rest) = rest.split_at_checked(length)?;
    Some((tag, contents, rest))
}

/// If `bytes` begins with a byte string, returns its contents and the rest.
#[inline]
pub(crate) fn split_byte_string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    split_string(bytes).filter(|(tag, ..)| *tag == BYTES).map(|(_, contents, rest)| (contents, rest))
}

/// Splits a varint off the input.
#[inline(always)]
fn split_varint(bytes: &[u8]) -> Option<(usize, &[u8])> {
    if let (short @ 0..0x80, rest) = bytes.split_first()? {
        return Some((usize::from(*short), rest));
    }
    split_long_varint(bytes)
}

/// The case of `split_varint` for more than one byte, kept out of line.
#[inline(never)]
fn split_long_varint(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let mut reader = Reader::new(bytes);
    // A varint that exceeds `usize` is either an integer, which callers only skip, or a length that exceeds any input.
    let number = usize::try_from(reader.varint().ok()?).unwrap_or(usize::MAX);
    Some((number, reader.rest()))
}

/// Returns what follows the first `terms` terms of valid input.
fn skip(mut bytes: &[u8], mut terms: usize) -> Option<&[u8]> {
    while terms > 0 {
        let (tag, rest) = bytes.split_first()?;
        terms -= 1;
        bytes = match *tag {
            NIL | FALSE | TRUE => rest,
            FLOAT => rest.get(8..)?,
            tag => {
                let (number, rest) = split_varint(rest)?;
                match tag {
                    LIST | TUPLE => terms += number,
                    MAP => terms += 2 * number,
                    _ => {}
                }
                if let STR | BYTES = tag { rest.get(number..)? } else { rest }
            }
        };
    }
    Some(bytes)
}

/// Returns the end of a valid record's encoding, starting at one field, or `None` if the record is too short. No term's
/// encoding is a prefix of another's, so the result begins with the encoding of a key exactly if the field equals that
/// key.
#[inline(always)]
pub(crate) fn encoded_from_field(record: &[u8], field: usize) -> Option<&[u8]> {
    let (_, fields) = split_varint(record.get(1..)?).filter(|(count, _)| field < *count)?;
    if field == 0 { Some(fields) } else { skip(fields, field) }
}

/// Returns the encoding of one field of a valid record, or `None` if the record is too short.
#[inline]
pub(crate) fn encoded_field(record: &[u8], field: usize) -> Option<&[u8]> {
    let start = encoded_from_field(record, field)?;
    let rest = split_string(start).map(|(.., rest)| rest).or_else(|| skip(start, 1))?;
    start.get(..start.len() - rest.len())
}
