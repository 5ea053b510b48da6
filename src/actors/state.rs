//! The bytes in which an actor's state moves.
//!
//! A state is MessagePack. If that would be read back as another value, as for `Some(None)`, the state's term follows:
//!
//! ```text
//!   MessagePack | term | 0xc1
//! ```

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cache::api::keyvalue::compact::to_compact_msgpack;
use crate::cache::api::keyvalue::encoding::{after_msgpack, decode_value, encode_value, from_msgpack};
use crate::cache::api::keyvalue::read_back::ReadBack;
use crate::cache::{Term, TermError};

/// Ends a state that has a term. It saves most other states the search for the end of their MessagePack.
const TERM_END: u8 = 0xc1;

/// Returns the bytes of a state, and the result of reading them back.
pub(super) fn encode<T: Serialize + DeserializeOwned>(state: &T) -> Result<(Vec<u8>, ReadBack), TermError> {
    let (mut bytes, read_back) = to_compact_msgpack(state)?;
    if read_back == ReadBack::Changed
        && let Ok(term) = encode_value(state, usize::MAX).and_then(|term| term.encode())
    {
        bytes.extend(term);
        bytes.push(TERM_END);
        return Ok((bytes, ReadBack::Same));
    }
    Ok((bytes, read_back))
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TermError> {
    let rest = if bytes.ends_with(&[TERM_END]) { after_msgpack(bytes)? } else { &[] };
    match rest.strip_suffix(&[TERM_END]) {
        // Another release of the type may be able to read only the MessagePack.
        Some(term) => {
            Term::decode(term).and_then(|term| decode_value(&term)).or_else(|_| from_msgpack(bytes))
        }
        None => from_msgpack(bytes),
    }
}
