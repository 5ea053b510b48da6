//! Operations on encoded terms that neither decode nor allocate: validation, field access and comparison.
//!
//! Validation accepts exactly the input that [`Reader::term`] accepts, and comparison agrees with the order of
//! [`Term`](super::Term).

use std::cmp::Ordering;

use super::TermError;
use super::codec::{BYTES, FALSE, FLOAT, INT, LIST, MAP, NIL, Reader, STR, TRUE, TUPLE, deeper};

impl<'a> Reader<'a> {
    /// Validates a term with at most `levels` levels of nesting, and returns its encoding.
    pub(super) fn validate(&mut self, levels: usize) -> Result<&'a [u8], TermError> {
        let start = self.rest();
        match self.byte()? {
            NIL | FALSE | TRUE => {}
            INT => _ = self.varint()?,
            FLOAT => _ = self.float()?,
            STR => _ = self.text()?,
            BYTES => _ = self.slice()?,
            LIST | TUPLE => {
                let inner = deeper(levels)?;
                for _ in 0..self.count(1)? {
                    self.validate(inner)?;
                }
            }
            MAP => {
                let (inner, mut last) = (deeper(levels)?, None);
                for _ in 0..self.count(2)? {
                    let key = self.validate(inner)?;
                    if last.replace(key).is_some_and(|last| compare_encoded(last, key).is_ge()) {
                        return Err(TermError::malformed("map keys are not strictly ascending"));
                    }
                    self.validate(inner)?;
                }
            }
            _ => return Err(TermError::malformed("unknown term tag")),
        }
        Ok(self.read_since(start))
    }

    fn slice(&mut self) -> Result<&'a [u8], TermError> {
        let length = self.varint()?;
        self.take(length)
    }

    fn read_since(&self, start: &'a [u8]) -> &'a [u8] {
        start.get(..start.len() - self.rest().len()).unwrap_or_default()
    }

    /// Skips a valid term, and returns its encoding.
    fn skip(&mut self) -> Result<&'a [u8], TermError> {
        let (start, mut terms) = (self.rest(), 1);
        while terms > 0 {
            terms -= 1;
            match self.byte()? {
                INT => _ = self.varint()?,
                FLOAT => _ = self.take(8)?,
                STR | BYTES => _ = self.slice()?,
                LIST | TUPLE => terms += self.count(1)?,
                MAP => terms += 2 * self.count(2)?,
                _ => {}
            }
        }
        Ok(self.read_since(start))
    }

    /// Compares the next terms of two readers. Both terms are consumed only if they are equal.
    fn compare(&mut self, other: &mut Self) -> Result<Ordering, TermError> {
        // Tags ascend in the order of kinds.
        let (tag, other_tag) = (self.byte()?, other.byte()?);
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
                let (ours, theirs) = (self.count(1)?, other.count(1)?);
                for _ in 0..ours.min(theirs) * if tag == MAP { 2 } else { 1 } {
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
pub(crate) fn compare_encoded(a: &[u8], b: &[u8]) -> Ordering {
    Reader::new(a).compare(&mut Reader::new(b)).unwrap_or(Ordering::Equal)
}

/// Returns the encoding of one field of an encoded record, or `None` if the record is too short.
pub(crate) fn encoded_field(record: &[u8], field: usize) -> Option<&[u8]> {
    let mut reader = Reader::new(record.get(1..)?);
    if reader.count(1).ok()? <= field {
        return None;
    }
    for _ in 0..field {
        reader.skip().ok()?;
    }
    reader.skip().ok()
}
