//! The conversion between typed keys and values and the terms that store them.
//!
//! A value is stored as its term if reading that back yields the same value, and otherwise *packed*: as
//! MessagePack in the term `{nil: ("muster/msgpack", bytes)}`. No ordinary type can be read from that term,
//! because no field name or string key is nil.
//!
//! # Invariants
//! * An encoding is chosen only after the value has been read back from it. The types need not implement `PartialEq`,
//!   so the two are compared by [`shape`], a fingerprint of a value's structure.
//! * A key's term determines its partition and its entry in the store, so the encoding of a key must never change. A
//!   key keeps the term under which release 0.1.0 stored it, unless it shared that term, and thus its entry, with
//!   another key.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::Write;

use rmp_serde::config::BytesMode;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::shape::{MAX_DEPTH, ordered_shape, shape};
use super::wrapper_limit::Limited;
use crate::cache::term::de::Reading;
use crate::cache::term::{to_compact_term, to_term_within};
use crate::cache::{MAX_TERM_DEPTH, Term, TermError, from_term, to_term};

const TAG: &str = "muster/msgpack";
/// A variant with fields takes two levels.
const MAX_MSGPACK_DEPTH: usize = 2 * MAX_DEPTH + 2;

/// The reason why a value cannot be encoded faithfully.
pub(super) const CHANGED: &str =
    "it would be read back as a different value, as with ambiguous untagged variants or `Some(None)`";

/// Returns the term that holds these MessagePack bytes.
pub(crate) fn packed(bytes: Vec<u8>) -> Term {
    let tagged = Term::Tuple(vec![TAG.into(), Term::Bytes(bytes.into())]);
    Term::Map(BTreeMap::from([(Term::Nil, tagged)]))
}

/// Returns the MessagePack bytes in a packed term, or `None` for any other term.
fn packed_bytes(term: &Term) -> Option<&[u8]> {
    let Term::Map(map) = term else { return None };
    if map.len() != 1 {
        return None;
    }
    let Term::Tuple(items) = map.get(&Term::Nil)? else { return None };
    match items.as_slice() {
        [Term::Str(tag), Term::Bytes(bytes)] if tag == TAG => Some(bytes),
        _ => None,
    }
}

pub(super) fn is_packed(term: &Term) -> bool {
    packed_bytes(term).is_some()
}

/// Packs a value, and returns the term with the shape that is read back from it.
fn pack<T: Serialize + DeserializeOwned>(value: &T, mode: BytesMode) -> Result<(Term, u64), TermError> {
    let bytes = write_msgpack(value, mode)?;
    let read_back = shape(&from_msgpack::<T>(&bytes)?)?;
    Ok((packed(bytes), read_back))
}

pub(crate) fn to_msgpack(value: &impl Serialize) -> Result<Vec<u8>, TermError> {
    write_msgpack(value, BytesMode::Normal)
}

pub(super) fn write_msgpack(value: &impl Serialize, mode: BytesMode) -> Result<Vec<u8>, TermError> {
    let mut bytes = Vec::new();
    write_msgpack_to(&mut bytes, value, mode)?;
    Ok(bytes)
}

pub(super) fn write_msgpack_to(
    writer: impl Write,
    value: &impl Serialize,
    mode: BytesMode,
) -> Result<(), TermError> {
    // Serde's buffer for untagged and flattened types is always human-readable, so the format must be too.
    let serializer = rmp_serde::Serializer::new(writer).with_bytes(mode);
    let written = value.serialize(&mut serializer.with_struct_map().with_human_readable());
    written.map_err(|error| TermError::Custom(error.to_string()))
}

pub(crate) fn from_msgpack<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TermError> {
    read_msgpack(bytes).map(|(value, _)| value)
}

/// Returns the bytes that follow the first value.
pub(crate) fn after_msgpack(mut bytes: &[u8]) -> Result<&[u8], TermError> {
    let mut reader = rmp_serde::Deserializer::new(&mut bytes);
    reader.set_max_depth(MAX_MSGPACK_DEPTH);
    IgnoredAny::deserialize(&mut reader).map_err(|error| TermError::Custom(error.to_string()))?;
    Ok(bytes)
}

/// Reads a value. Also returns `true` if another value of its type may have the same bytes.
pub(super) fn read_msgpack<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, bool), TermError> {
    let reader = || rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
    // The deserializer does not count the nesting of enums, so check the depth without the type first.
    let mut untyped = reader();
    untyped.set_max_depth(MAX_MSGPACK_DEPTH);
    let checked = IgnoredAny::deserialize(&mut untyped);
    let is_ambiguous = Cell::new(false);
    let value = checked.and_then(|_| T::deserialize(Limited::new(&mut reader(), &is_ambiguous)));
    let value = value.map_err(|error| TermError::Custom(error.to_string()))?;
    Ok((value, is_ambiguous.get()))
}

/// Returns the term of a value. Long sequences of `u8` become byte strings, unless the type would fail to read those
/// back or could take them for another kind of value.
fn value_term<T: Serialize + DeserializeOwned>(value: &T) -> Result<Term, TermError> {
    // The record takes one level.
    let levels = MAX_TERM_DEPTH - 1;
    let (term, is_compacted) = to_compact_term(value, levels)?;
    if !is_compacted {
        return Ok(term);
    }
    let reading = Reading::default();
    let is_misread = reading.read::<T>(&term).is_err() || reading.guessed_bytes.get();
    if is_misread { to_term_within(value, levels) } else { Ok(term) }
}

/// Encodes a value. One whose term is longer than `room` bytes is packed if that makes it fit.
pub(crate) fn encode_value<T: Serialize + DeserializeOwned>(
    value: &T,
    room: usize,
) -> Result<Term, TermError> {
    let term = value_term(value).ok().filter(|term| !is_packed(term));
    let too_long = term.as_ref().is_some_and(|term| term.encoded_len() > room);
    let reading = Reading::default();
    let mut from_term = None;
    if !too_long && let Some(read_back) = term.as_ref().and_then(|term| reading.read::<T>(term).ok()) {
        // Only a type that calls `deserialize_any`, such as an untagged enum, can read the term as another value.
        if reading.guessed.get() {
            from_term = Some(shape(&read_back)?);
        }
        if from_term.is_none() || from_term == Some(shape(value)?) {
            return Ok(term.unwrap_or_default());
        }
    }
    let wanted = shape(value)?;
    // Byte strings for `Vec<u8>` are half as long as arrays, but not every type can be read from them.
    let packed = match pack(value, BytesMode::ForceIterables) {
        Ok((packed, read_back)) if read_back == wanted => Ok((packed, read_back)),
        _ => pack(value, BytesMode::Normal),
    };
    match (packed, term) {
        (Ok((packed, read_back)), _)
            if read_back == wanted && (!too_long || packed.encoded_len() <= room) =>
        {
            Ok(packed)
        }
        // The caller reports the size.
        (_, Some(term)) if too_long => Ok(term),
        // Both encodings agree, and the type itself discards data, as with `skip_deserializing`.
        (Ok((_, read_back)), Some(term)) if reading.ignored.get() && from_term == Some(read_back) => Ok(term),
        (Ok(_), _) => Err(unreadable::<T>(CHANGED)),
        (Err(error), _) => Err(unreadable::<T>(&format!("it could not be read back: {error}"))),
    }
}

fn unreadable<T>(reason: &str) -> TermError {
    TermError::Custom(format!("cannot store this {}, because {reason}", std::any::type_name::<T>()))
}

pub(crate) fn decode_value<T: DeserializeOwned>(term: &Term) -> Result<T, TermError> {
    packed_bytes(term).map_or_else(|| from_term(term), from_msgpack)
}

/// Encodes a key. It is packed only if it has no term, or shares its term with another key of its type.
pub(super) fn encode_key<T: Serialize + DeserializeOwned>(key: &T) -> Result<Term, TermError> {
    // The record and the tuple with the namespace take a level each.
    let term = match to_term_within(key, MAX_TERM_DEPTH - 2).ok().filter(|term| !is_packed(term)) {
        Some(term) => match guess_key::<T>(&term) {
            Some(other) if shape(&other)? != shape(key)? => Some(term),
            _ => return Ok(term),
        },
        None => None,
    };
    let wanted = shape(key)?;
    match (pack(key, BytesMode::Normal), term) {
        (Ok((packed, read_back)), _) if read_back == wanted => ordered_shape(key).and(Ok(packed)),
        (_, Some(term)) => Ok(term),
        (Ok(_), None) => Err(unreadable::<T>("it would be read back as a different key")),
        (Err(error), None) => Err(unreadable::<T>(&format!("it could not be read back: {error}"))),
    }
}

/// Decodes a key for a listing. The error names the key, because the caller has to remove it.
pub(crate) fn decode_key<T: Serialize + DeserializeOwned>(term: &Term) -> Result<T, TermError> {
    read_key(term).map_err(|error| {
        let key = term.to_string();
        let name = std::any::type_name::<T>();
        TermError::Custom(format!("cannot list the key {key:.200} as {name}: {error}"))
    })
}

/// Decodes a key from either encoding. Fails if the term could be read only as a key that has another term.
fn read_key<T: Serialize + DeserializeOwned>(term: &Term) -> Result<T, TermError> {
    if let Some(bytes) = packed_bytes(term) {
        return from_msgpack(bytes);
    }
    if let Some(key) = guess_key(term) {
        return Ok(key);
    }
    let reading = Reading::default();
    let key = reading.read::<T>(term)?;
    if reading.guessed.get() {
        return Err(TermError::Custom("it would be read back as a different key".into()));
    }
    Ok(key)
}

/// Reads a key whose type calls `deserialize_any`, such as an untagged enum. An enum variant and a tuple that starts
/// with a string have the same term, so this tries both readings of each such tuple, and returns the first key that
/// converts back to `term`. Returns `None` for any other type, or if no combination of readings does.
fn guess_key<T: Serialize + DeserializeOwned>(term: &Term) -> Option<T> {
    let mut ambiguous = 0u32;
    for as_enums in [0, u8::MAX].into_iter().chain(1..u8::MAX) {
        if as_enums != u8::MAX && u32::from(as_enums) >> ambiguous.min(u8::BITS) != 0 {
            break;
        }
        let reading = Reading { as_enums, ..Reading::default() };
        let key = reading.read::<T>(term);
        if !reading.guessed.get() {
            break;
        }
        if let Some(key) = key.ok().filter(|key| to_term(key).is_ok_and(|again| again == *term)) {
            return Some(key);
        }
        // A failed reading may have stopped before some of the tuples.
        ambiguous = reading.ambiguous.get().max(ambiguous);
    }
    None
}

#[cfg(test)]
mod tests;
