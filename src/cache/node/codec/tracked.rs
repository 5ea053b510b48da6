//! The encoding of a tracked call's ID in a forward, and of its result in an append. Only a peer of release 0.3.0 or
//! later gets either; see [`CallResults`](crate::cache::replica::CallResults).
//!
//! ```text
//! append with calls  62  count result* append
//!
//! call    origin number number-oldest_open
//! result  none 0 | next entry of the same call 1 | written 2 call count entries_left | removed 3 call count
//! entries_left
//! ```
//! The tag is hexadecimal. The origin takes eight little-endian bytes, and all other numbers are varints. The append is
//! in the compact encoding or in the general one.

use crate::cache::node::message::CacheMessage;
use crate::cache::replica::{AppendedCalls, CallId, CallResult, Count, ReplicaMessage};
use crate::cache::term::{Reader, TermError, write_varint};

/// The first byte of an append with calls.
pub(super) const TAG: u8 = 0x62;

const NONE: u8 = 0;
const NEXT_ENTRY: u8 = 1;
const WRITTEN: u8 = 2;
const REMOVED: u8 = 3;

pub(super) fn write_call(call: CallId, out: &mut Vec<u8>) {
    out.extend_from_slice(&call.origin.to_le_bytes());
    write_varint(call.number, out);
    write_varint(call.number.saturating_sub(call.oldest_open), out);
}

#[inline]
pub(super) fn read_call(reader: &mut Reader<'_>) -> Result<CallId, TermError> {
    let origin = reader.u64_le()?;
    let number = reader.varint()?;
    let oldest_open = number.checked_sub(reader.varint()?);
    let oldest_open = oldest_open.ok_or_else(|| TermError::malformed("call number is below zero"))?;
    Ok(CallId { origin, number, oldest_open })
}

/// Returns the result of the entry that follows `result` in a batch of puts.
fn next_entry(result: &CallResult) -> Option<CallResult> {
    Some(CallResult { entries_left: result.entries_left.checked_sub(1)?, ..*result })
}

/// Appends the calls of `message`, if it is an append that has any. The message itself must follow.
#[inline]
pub(super) fn write_calls(message: &CacheMessage, out: &mut Vec<u8>) {
    let CacheMessage::Replica { message: ReplicaMessage::Append { calls, .. }, .. } = message else { return };
    if calls.is_empty() {
        return;
    }
    out.push(TAG);
    write_varint(calls.len() as u64, out);
    let mut expected = None;
    for result in calls {
        match result {
            None => out.push(NONE),
            Some(_) if *result == expected => out.push(NEXT_ENTRY),
            Some(CallResult { call, count, entries_left }) => {
                let (kind, count) = match *count {
                    Count::Written(count) => (WRITTEN, count),
                    Count::Removed(count) => (REMOVED, count),
                };
                out.push(kind);
                write_call(*call, out);
                write_varint(count, out);
                write_varint((*entries_left).into(), out);
            }
        }
        expected = result.as_ref().and_then(next_entry);
    }
}

/// Decodes an append in the general encoding, and gives it the calls that preceded it.
pub(super) fn read_general_append(
    reader: &mut Reader<'_>,
    results: AppendedCalls,
) -> Result<CacheMessage, TermError> {
    let (mut message, rest) =
        super::read(reader.rest()).map_err(|error| TermError::malformed(&error.to_string()))?;
    *reader = Reader::new(rest);
    match &mut message {
        CacheMessage::Replica { message: ReplicaMessage::Append { entries, calls, .. }, .. }
            if results.len() <= entries.len() =>
        {
            *calls = results;
        }
        _ => return Err(calls_without_entries()),
    }
    Ok(message)
}

pub(super) fn calls_without_entries() -> TermError {
    TermError::malformed("calls without their log entries")
}

/// Decodes the calls of an append, from after the tag.
#[inline]
pub(super) fn read_calls(reader: &mut Reader<'_>) -> Result<AppendedCalls, TermError> {
    // A result takes at least one byte, and its log entry three.
    let count = reader.count(4)?;
    if !(1..=super::MAX_MESSAGES).contains(&count) {
        return Err(TermError::malformed("no calls, or too many in one message"));
    }
    let mut results = AppendedCalls::new();
    for _ in 0..count {
        let result = match reader.byte()? {
            NONE => None,
            NEXT_ENTRY => {
                let next = results.last().and_then(|last| next_entry(last.as_ref()?));
                Some(next.ok_or_else(|| TermError::malformed("an entry after the last of its call"))?)
            }
            WRITTEN => Some(read_result(reader, Count::Written)?),
            REMOVED => Some(read_result(reader, Count::Removed)?),
            _ => return Err(TermError::malformed("unknown result of a call")),
        };
        results.push(result);
    }
    Ok(results)
}

#[inline]
fn read_result(reader: &mut Reader<'_>, count: fn(u64) -> Count) -> Result<CallResult, TermError> {
    let call = read_call(reader)?;
    let count = count(reader.varint()?);
    let entries_left = super::compact::read_u32(reader)?;
    Ok(CallResult { call, count, entries_left })
}
