//! The compact encoding of the four messages on the path of a remote put or get: the forwarded operation, its
//! answer, the replicated append and its acknowledgement. Versions are delta-encoded against the previous
//! version or epoch in the same message, so an epoch is normally written only once.
//!
//! ```text
//! forward 40  request partition attempt timeout_ms modes (epoch) count at_least* put 0 records | get 1 key
//!                 | expiring 2 expires_us write | tracked 3 is_repeat call (expiring 2 expires_us | never 0) write
//! answer  41  request attempt   version   written 0 count | removed 1 count | records 2 records
//! append  42  partition session   epoch all_have prev   awaited count (version record)*
//! ack     43  partition session   epoch end whole
//!
//! version     none 0 | unchanged 1 | incremented 2 | same epoch 3 seq | new epoch 4 epoch seq
//! epoch       counter incarnation length name
//! records     count record*
//! write       put 0 records | other 1 postcard
//! ```
//! Message tags are hexadecimal. Integers are varints, except for an expiry and an epoch's counter and incarnation,
//! which are large and take eight little-endian bytes each. Records and keys use the term encoding. The tags do not
//! overlap with those of the general encoding, which carries all other messages, including errors, matches and appends
//! that contain a delete. [`tracked`] has the encoding of a call.

use std::borrow::Cow;

use super::{CodecError, tracked};
use crate::cache::config::{ReadMode, WriteMode};
use crate::cache::node::commands::ForwardCommand;
use crate::cache::node::message::{CacheMessage, ForwardOptions};
use crate::cache::node::tagged::Message;
use crate::cache::operation::{
    Command, Operation, Outcome, ReadCommand, ReadOp, Reply, WriteCommand, WriteOp,
};
use crate::cache::partition::PartitionId;
use crate::cache::replica::{AppendedCalls, ReplicaMessage, TrackedCall, Writes};
use crate::cache::store::Write;
use crate::cache::term::{Reader, Record, TermError, utf8, write_term, write_varint};
use crate::cache::version::{Epoch, Version};
use crate::types::{Incarnation, NodeId, Peer, intern};

const FORWARD: u8 = 0x40;
const ANSWER: u8 = 0x41;
const APPEND: u8 = 0x42;
const ACK: u8 = 0x43;

const PUT: u8 = 0;
const GET: u8 = 1;
const EXPIRING: u8 = 2;
const TRACKED: u8 = 3;
/// Follows a tracked call instead of `EXPIRING`.
const NEVER: u8 = 0;
/// Precedes a write that is no put.
const OTHER: u8 = 1;

const WRITTEN: u8 = 0;
const REMOVED: u8 = 1;
const RECORDS: u8 = 2;

const NONE: u8 = 0;
const SAME: u8 = 1;
const NEXT: u8 = 2;
const SAME_EPOCH: u8 = 3;
const NEW_EPOCH: u8 = 4;

/// Flags in the `modes` byte. Bits 0-1 hold the write mode and bits 2-3 the read mode.
const AGAIN: u8 = 1 << 4;
const EPOCH: u8 = 1 << 5;

/// Returns `true` if `first` is the tag of a compact message, or of an append with calls.
pub(in crate::cache::node) fn begins_with(first: u8) -> bool {
    matches!(first, FORWARD | ANSWER | APPEND | ACK | tracked::TAG)
}

// Encoding.

/// Appends `message` if it has a compact encoding. Otherwise returns `false` and appends nothing.
///
/// # Errors
/// Fails if a key or record is invalid. `out` may then hold a partial message.
pub(super) fn write(message: &CacheMessage, out: &mut Vec<u8>) -> Result<bool, TermError> {
    match message {
        CacheMessage::Forward { request, partition, operation, options, epoch } => {
            let operand = match operation {
                Operation::Write(WriteOp::Put(records)) => Ok(records),
                Operation::Read(ReadOp::Get(key)) => Err(key),
                Operation::Read(_) | Operation::Write(_) => return Ok(false),
            };
            write_forward_header(*request, *partition, options, epoch.as_ref(), out);
            match operand {
                Ok(records) => {
                    out.push(PUT);
                    write_records(records, out)?;
                }
                Err(key) => {
                    out.push(GET);
                    key.check()?;
                    write_term(key, out);
                }
            }
            Ok(true)
        }
        CacheMessage::Answer { request, attempt, result: Ok(reply) } => {
            write_answer(*request, *attempt, reply, out)
        }
        CacheMessage::Replica { partition, session, message } => {
            write_replica(*partition, *session, message, out)
        }
        _ => Ok(false),
    }
}

/// Appends `forward` if it is a lookup. Otherwise returns `false` and appends nothing.
pub(in crate::cache::node) fn write_lookup(forward: &ForwardCommand, out: &mut Vec<u8>) -> bool {
    let Command::Read(ReadCommand::Lookup(key)) = &forward.command else { return false };
    write_forward_header(forward.request, forward.partition, &forward.options, forward.epoch.as_ref(), out);
    out.push(GET);
    out.extend_from_slice(key.bytes());
    true
}

/// Appends a forwarded write that expires or is tracked. `out` is unchanged after an error.
pub(in crate::cache::node) fn write_repeatable(
    forward: &ForwardCommand,
    out: &mut Vec<u8>,
) -> Result<(), CodecError> {
    let length = out.len();
    write_forward_header(forward.request, forward.partition, &forward.options, forward.epoch.as_ref(), out);
    if let Some(call) = forward.call {
        out.extend_from_slice(&[TRACKED, call.is_repeat.into()]);
        tracked::write_call(call.id, out);
    }
    match forward.expires_us {
        Some(expires_us) => {
            out.push(EXPIRING);
            out.extend_from_slice(&expires_us.to_le_bytes());
        }
        None => out.push(NEVER),
    }
    let written = match &forward.command {
        Command::Write(WriteCommand::Basic(WriteOp::Put(records))) => {
            out.push(PUT);
            write_records(records, out).map_err(|error| CodecError::Unwritable { reason: error.to_string() })
        }
        command => super::write_tagged(OTHER, command, out),
    };
    written.inspect_err(|_| out.truncate(length))
}

fn write_forward_header(
    request: u64,
    partition: PartitionId,
    options: &ForwardOptions,
    epoch: Option<&Epoch>,
    out: &mut Vec<u8>,
) {
    out.push(FORWARD);
    write_varint(request, out);
    write_varint(partition.get().into(), out);
    write_varint(options.attempt.into(), out);
    write_varint(options.patience_ms.into(), out);
    let write = match options.write_mode {
        WriteMode::Async => 0,
        WriteMode::Sync => 1,
        WriteMode::Strong => 2,
    };
    let read = match options.read_mode {
        ReadMode::Local => 0,
        ReadMode::Primary => 1,
        ReadMode::Quorum => 2,
    };
    let again = if options.again { AGAIN } else { 0 };
    out.push(write | read << 2 | again | if epoch.is_some() { EPOCH } else { 0 });
    let mut encoder = VersionEncoder::default();
    if let Some(epoch) = epoch {
        encoder.epoch(epoch, out);
    }
    write_varint(options.at_least.len() as u64, out);
    for version in &options.at_least {
        encoder.version(Some(version), out);
    }
}

/// Appends a successful answer. Returns `false` and appends nothing if its outcome has no compact encoding.
fn write_answer(request: u64, attempt: u32, reply: &Reply, out: &mut Vec<u8>) -> Result<bool, TermError> {
    if let Outcome::Bindings(_) | Outcome::Nothing = reply.outcome {
        return Ok(false);
    }
    out.push(ANSWER);
    write_varint(request, out);
    write_varint(attempt.into(), out);
    VersionEncoder::default().version(reply.version.as_ref(), out);
    let (kind, count) = match &reply.outcome {
        Outcome::Written(count) => (WRITTEN, *count),
        Outcome::Removed(count) => (REMOVED, *count),
        Outcome::Records(records) => {
            out.push(RECORDS);
            return write_records(records, out).map(|()| true);
        }
        Outcome::Bindings(_) | Outcome::Nothing => return Ok(false),
    };
    out.push(kind);
    write_varint(count, out);
    Ok(true)
}

/// Appends an `Ack`, or an `Append` that holds only puts. Returns `false` and appends nothing for any other message.
fn write_replica(
    partition: PartitionId,
    session: u32,
    message: &ReplicaMessage,
    out: &mut Vec<u8>,
) -> Result<bool, TermError> {
    let (kind, epoch) = match message {
        ReplicaMessage::Append { epoch, entries, .. } if entries.iter().all(|(_, write)| is_put(write)) => {
            (APPEND, epoch)
        }
        ReplicaMessage::Ack { epoch, .. } => (ACK, epoch),
        _ => return Ok(false),
    };
    out.push(kind);
    write_varint(partition.get().into(), out);
    write_varint(session.into(), out);
    let mut encoder = VersionEncoder::default();
    encoder.epoch(epoch, out);
    match message {
        ReplicaMessage::Append { prev, entries, all_have, awaited, .. } => {
            encoder.version(all_have.as_ref(), out);
            encoder.version(prev.as_ref(), out);
            out.push((*awaited).into());
            write_varint(entries.len() as u64, out);
            for (version, write) in entries {
                encoder.version(Some(version), out);
                if let Write::Put(record) = write {
                    record.write(out)?;
                }
            }
        }
        ReplicaMessage::Ack { end, whole, .. } => {
            encoder.version(end.as_ref(), out);
            out.push((*whole).into());
        }
        _ => {}
    }
    Ok(true)
}

fn is_put(write: &Write) -> bool {
    matches!(write, Write::Put(_))
}

fn write_records(records: &[Record], out: &mut Vec<u8>) -> Result<(), TermError> {
    write_varint(records.len() as u64, out);
    for record in records {
        record.write(out)?;
    }
    Ok(())
}

/// The state of the delta encoding: the epoch and sequence number that were written last.
#[derive(Default)]
struct VersionEncoder<'a>(Option<(&'a Epoch, u64)>);

impl<'a> VersionEncoder<'a> {
    fn epoch(&mut self, epoch: &'a Epoch, out: &mut Vec<u8>) {
        out.extend_from_slice(&epoch.counter.to_le_bytes());
        out.extend_from_slice(&epoch.primary.incarnation.get().to_le_bytes());
        let name = epoch.primary.node.as_bytes();
        write_varint(name.len() as u64, out);
        out.extend_from_slice(name);
        self.0 = Some((epoch, 0));
    }

    fn version(&mut self, version: Option<&'a Version>, out: &mut Vec<u8>) {
        let Some(Version { epoch, seq }) = version else { return out.push(NONE) };
        match self.0.filter(|(last, _)| *last == epoch) {
            Some((_, last)) if last == *seq => out.push(SAME),
            Some((_, last)) if last.checked_add(1) == Some(*seq) => out.push(NEXT),
            Some(_) => {
                out.push(SAME_EPOCH);
                write_varint(*seq, out);
            }
            None => {
                out.push(NEW_EPOCH);
                self.epoch(epoch, out);
                write_varint(*seq, out);
            }
        }
        self.0 = Some((epoch, *seq));
    }
}

// Decoding.

/// Decodes a message whose first byte satisfies [`begins_with`].
///
/// # Errors
/// Reports all malformed input as a [`TermError`], even outside a term.
pub(in crate::cache::node) fn read(reader: &mut Reader<'_>) -> Result<Message, TermError> {
    match reader.byte()? {
        FORWARD => read_forward(reader),
        ANSWER => read_answer(reader),
        APPEND => read_append(reader, AppendedCalls::new()),
        tracked::TAG => {
            let calls = tracked::read_calls(reader)?;
            if reader.peek() != Some(APPEND) {
                return tracked::read_general_append(reader, calls).map(Message::Base);
            }
            reader.byte()?;
            read_append(reader, calls)
        }
        ACK => {
            let (partition, session, epoch) = read_replica_header(reader)?;
            let mut decoder = VersionDecoder(Some((Cow::Borrowed(&epoch), 0)));
            let end = decoder.version(reader)?;
            let whole = read_flag(reader)?;
            let message = ReplicaMessage::Ack { epoch, end, whole };
            Ok(CacheMessage::Replica { partition, session, message }.into())
        }
        _ => Err(TermError::malformed("unknown compact message tag")),
    }
}

/// The most items to preallocate for, since counts are untrusted.
const MAX_PREALLOC: usize = 4;

/// Decodes an append from after its tag.
#[inline(always)]
fn read_append(reader: &mut Reader<'_>, calls: AppendedCalls) -> Result<Message, TermError> {
    let (partition, session, epoch) = read_replica_header(reader)?;
    let mut decoder = VersionDecoder(Some((Cow::Borrowed(&epoch), 0)));
    let all_have = decoder.version(reader)?;
    let prev = decoder.version(reader)?;
    let awaited = read_flag(reader)?;
    // An entry takes at least one byte for its version and two for its record.
    let count = reader.count(3)?;
    if count > super::MAX_MESSAGES {
        return Err(TermError::malformed("too many writes in one message"));
    }
    if count < calls.len() {
        return Err(tracked::calls_without_entries());
    }
    let mut entries = Writes::with_capacity(count.min(MAX_PREALLOC));
    for _ in 0..count {
        let version = decoder.version(reader)?.ok_or_else(|| TermError::malformed("missing version"))?;
        entries.push((version, Write::Put(reader.record()?)));
    }
    let message = ReplicaMessage::Append { epoch, prev, entries, all_have, awaited, calls };
    Ok(CacheMessage::Replica { partition, session, message }.into())
}

#[inline]
fn read_replica_header(reader: &mut Reader<'_>) -> Result<(PartitionId, u32, Epoch), TermError> {
    Ok((PartitionId::new(read_u32(reader)?), read_u32(reader)?, read_epoch(reader)?))
}

fn read_forward(reader: &mut Reader<'_>) -> Result<Message, TermError> {
    let request = reader.varint()?;
    let partition = PartitionId::new(read_u32(reader)?);
    let attempt = read_u32(reader)?;
    let patience_ms = read_u32(reader)?;
    let modes = reader.byte()?;
    let unknown = || TermError::malformed("invalid mode flags");
    let write_mode = match modes & 3 {
        0 => WriteMode::Async,
        1 => WriteMode::Sync,
        2 => WriteMode::Strong,
        _ => return Err(unknown()),
    };
    let read_mode = match modes >> 2 & 3 {
        0 => ReadMode::Local,
        1 => ReadMode::Primary,
        2 => ReadMode::Quorum,
        _ => return Err(unknown()),
    };
    if modes >= EPOCH << 1 {
        return Err(unknown());
    }
    let epoch = if modes & EPOCH != 0 { Some(read_epoch(reader)?) } else { None };
    let count = reader.count(1)?;
    let mut at_least = Vec::with_capacity(count.min(MAX_PREALLOC));
    let mut decoder = VersionDecoder(epoch.as_ref().map(|epoch| (Cow::Borrowed(epoch), 0)));
    for _ in 0..count {
        at_least.push(decoder.version(reader)?.ok_or_else(|| TermError::malformed("missing version"))?);
    }
    let again = modes & AGAIN != 0;
    let options = ForwardOptions { write_mode, read_mode, at_least, patience_ms, again, attempt };
    let (command, expires_us, call) = match reader.byte()? {
        PUT => {
            let operation = Operation::Write(WriteOp::Put(read_records(reader)?));
            return Ok(CacheMessage::Forward { request, partition, operation, options, epoch }.into());
        }
        GET => (ReadCommand::Lookup(reader.encoded_term()?).into(), None, None),
        EXPIRING => {
            let expires_us = reader.u64_le()? as i64;
            (read_write(reader)?, Some(expires_us), None)
        }
        TRACKED => {
            let is_repeat = read_flag(reader)?;
            let id = tracked::read_call(reader)?;
            let expires_us = match reader.byte()? {
                EXPIRING => Some(reader.u64_le()? as i64),
                NEVER => None,
                _ => return Err(TermError::malformed("unknown expiry")),
            };
            (read_write(reader)?, expires_us, Some(TrackedCall { id, is_repeat }))
        }
        _ => return Err(TermError::malformed("unknown operation")),
    };
    Ok(Message::Command(ForwardCommand { request, partition, command, options, epoch, expires_us, call }))
}

/// Decodes the write of a forward that expires or is tracked: a compact put, or any other write in postcard.
#[inline]
fn read_write(reader: &mut Reader<'_>) -> Result<Command, TermError> {
    match reader.byte()? {
        PUT => return Ok(Command::Write(WriteCommand::Basic(WriteOp::Put(read_records(reader)?)))),
        OTHER => {}
        _ => return Err(TermError::malformed("unknown operation")),
    }
    match postcard::take_from_bytes(reader.rest()) {
        Ok((command @ Command::Write(_), rest)) => {
            *reader = Reader::new(rest);
            Ok(command)
        }
        Ok((Command::Read(_), _)) => Err(TermError::malformed("a read in place of a write")),
        Err(error) => Err(TermError::malformed(&error.to_string())),
    }
}

fn read_answer(reader: &mut Reader<'_>) -> Result<Message, TermError> {
    let request = reader.varint()?;
    let attempt = read_u32(reader)?;
    let version = VersionDecoder(None).version(reader)?;
    let outcome = match reader.byte()? {
        WRITTEN => Outcome::Written(reader.varint()?),
        REMOVED => Outcome::Removed(reader.varint()?),
        RECORDS => Outcome::Records(read_records(reader)?),
        _ => return Err(TermError::malformed("unknown outcome")),
    };
    Ok(CacheMessage::Answer { request, attempt, result: Ok(Reply { outcome, version }) }.into())
}

fn read_records(reader: &mut Reader<'_>) -> Result<Vec<Record>, TermError> {
    let count = reader.count(2)?;
    let mut records = Vec::with_capacity(count.min(MAX_PREALLOC));
    for _ in 0..count {
        records.push(reader.record()?);
    }
    Ok(records)
}

#[inline]
fn read_flag(reader: &mut Reader<'_>) -> Result<bool, TermError> {
    match reader.byte()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(TermError::malformed("invalid boolean")),
    }
}

#[inline]
pub(super) fn read_u32(reader: &mut Reader<'_>) -> Result<u32, TermError> {
    u32::try_from(reader.varint()?).map_err(|_| TermError::malformed("integer is out of range for u32"))
}

fn read_epoch(reader: &mut Reader<'_>) -> Result<Epoch, TermError> {
    let counter = reader.u64_le()?;
    let incarnation =
        Incarnation::new(reader.u64_le()?).ok_or_else(|| TermError::malformed("incarnation is zero"))?;
    let name = reader.slice()?;
    let node = intern::known_node_id(name).map_or_else(|| read_node_id(name), Ok)?;
    Ok(Epoch::new(counter, Peer::new(node, incarnation)))
}

fn read_node_id(name: &[u8]) -> Result<NodeId, TermError> {
    intern::intern_node_id(utf8(name)?).map_err(|error| TermError::malformed(&error.to_string()))
}

/// The state of the delta decoding: the epoch and sequence number that were read last.
struct VersionDecoder<'a>(Option<(Cow<'a, Epoch>, u64)>);

impl VersionDecoder<'_> {
    #[inline(always)]
    fn version(&mut self, reader: &mut Reader<'_>) -> Result<Option<Version>, TermError> {
        let kind = reader.byte()?;
        match kind {
            NONE => return Ok(None),
            NEW_EPOCH => self.0 = Some((Cow::Owned(read_epoch(reader)?), 0)),
            _ => {}
        }
        let Some((epoch, seq)) = &mut self.0 else {
            return Err(TermError::malformed("delta-encoded version without a preceding epoch"));
        };
        *seq = match kind {
            SAME => *seq,
            NEXT => seq.checked_add(1).ok_or_else(|| TermError::malformed("sequence number overflow"))?,
            SAME_EPOCH | NEW_EPOCH => reader.varint()?,
            _ => return Err(TermError::malformed("unknown version tag")),
        };
        Ok(Some(Version::new(Epoch::clone(epoch), *seq)))
    }
}
