//! All messages between shards, and the outputs that carry them.
//!
//! A [`CacheMessage`] begins with a tag from 0 to 8, from 64 to 67, or 98. Any other [`Message`] is one tag byte
//! followed by its postcard encoding. Never reuse a tag, nor the retired 68.

use serde::{Deserialize, Serialize};

use super::briefings::Briefing;
use super::clocks::ClockMessage;
use super::codec::{self, CodecError, compact};
use super::commands::ForwardCommand;
use super::effect::CacheEffect;
use super::foundings::Founding;
use super::log_memory::LogRequest;
use super::memory::{Evict, Shrink, Trim};
use super::message::CacheMessage;
#[cfg(feature = "consensus")]
use super::strong::GroupMessage;
use super::told_configs::ConfigDigest;
use super::uses::Uses;
use crate::cache::partition::PartitionId;
use crate::cache::replica::{CallResults, ReplicaMessage};
use crate::cache::store::PurgedKeys;
use crate::cache::term::Reader;
use crate::majority::{Ballot, Departures};
use crate::transport::Lane;
use crate::types::Peer;

const BALLOT: u8 = 77;
const PURGED: u8 = 79;
const CALL_RESULTS: u8 = 97;

/// The sender's departures, with the nodes of which it counts a majority in a split.
/// Never reorder the fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct BallotMessage {
    pub(crate) departures: Departures,
    pub(crate) ballot: Ballot,
}

/// Purged keys for the receiver of a snapshot. Never reorder the fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PurgedMessage {
    pub(crate) partition: PartitionId,
    /// As in [`CacheMessage::Replica`].
    pub(crate) session: u32,
    pub(crate) keys: PurgedKeys,
}

/// The results of recent calls, for the receiver of a snapshot. Never reorder the fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct CallResultsMessage {
    pub(crate) partition: PartitionId,
    /// As in [`CacheMessage::Replica`].
    pub(crate) session: u32,
    pub(crate) results: CallResults,
}

/// Any message between the corresponding shards of two nodes.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "the large variants are the frequent ones")]
pub(crate) enum Message {
    /// A message of the handshake, of replication or of a basic operation.
    Base(CacheMessage),
    Ballot(Box<BallotMessage>),
    Briefing(Box<Briefing>),
    Founding(Box<Founding>),
    Purged(Box<PurgedMessage>),
    CallResults(Box<CallResultsMessage>),
    #[cfg(feature = "consensus")]
    Group(GroupMessage),
    /// A forwarded command. A lookup is encoded as the [`CacheMessage::Forward`] of a get.
    Command(ForwardCommand),
    Clock(ClockMessage),
    ConfigDigest(ConfigDigest),
    Evict(Evict),
    LogRequest(LogRequest),
    Shrink(Shrink),
    Trim(Trim),
    Uses(Uses),
}

impl From<CacheMessage> for Message {
    fn from(message: CacheMessage) -> Self {
        Message::Base(message)
    }
}

impl Message {
    /// Appends the encoding to `out`, which is unchanged after an error.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        match self {
            Message::Base(message) => codec::encode(message, out),
            Message::Ballot(ballot) => codec::write_tagged(BALLOT, ballot, out),
            #[cfg(feature = "consensus")]
            Message::Group(message) => message.encode(out),
            Message::Briefing(briefing) => codec::write_tagged(Briefing::TAG, briefing, out),
            Message::Founding(report) => codec::write_tagged(Founding::TAG, report, out),
            Message::Purged(keys) => codec::write_tagged(PURGED, keys, out),
            Message::CallResults(results) => codec::write_tagged(CALL_RESULTS, results, out),
            Message::Clock(clock) => codec::write_tagged(ClockMessage::TAG, clock, out),
            Message::Evict(request) => codec::write_tagged(Evict::TAG, request, out),
            Message::LogRequest(request) => codec::write_tagged(LogRequest::TAG, request, out),
            Message::ConfigDigest(digest) => codec::write_tagged(ConfigDigest::TAG, digest, out),
            Message::Shrink(request) => codec::write_tagged(Shrink::TAG, request, out),
            Message::Trim(request) => codec::write_tagged(Trim::TAG, request, out),
            Message::Uses(report) => codec::write_tagged(Uses::TAG, report, out),
            Message::Command(forward) if compact::write_lookup(forward, out) => Ok(()),
            Message::Command(forward) if forward.expires_us.is_some() || forward.call.is_some() => {
                compact::write_repeatable(forward, out)
            }
            Message::Command(forward) => codec::write_tagged(ForwardCommand::TAG, forward, out),
        }
    }

    /// Decodes the first message of `bytes`, and returns it with the remaining bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(Self, &[u8]), CodecError> {
        match bytes.split_first() {
            Some((&first, _)) if compact::begins_with(first) => {
                let mut reader = Reader::new(bytes);
                Ok((compact::read(&mut reader).map_err(codec::malformed)?, reader.rest()))
            }
            Some((&CALL_RESULTS, rest)) => {
                codec::read(rest).map(|(body, rest)| (Message::CallResults(body), rest))
            }
            Some((&ClockMessage::TAG, rest)) => {
                codec::read(rest).map(|(body, rest)| (Message::Clock(body), rest))
            }
            Some((&Briefing::TAG, rest)) => {
                codec::read(rest).map(|(body, rest)| (Message::Briefing(body), rest))
            }
            Some((&Founding::TAG, rest)) => {
                codec::read(rest).map(|(body, rest)| (Message::Founding(body), rest))
            }
            Some((&Evict::TAG, rest)) => codec::read(rest).map(|(body, rest)| (Message::Evict(body), rest)),
            Some((&LogRequest::TAG, rest)) => {
                codec::read(rest).map(|(body, rest)| (Message::LogRequest(body), rest))
            }
            Some((&Shrink::TAG, rest)) => codec::read(rest).map(|(body, rest)| (Message::Shrink(body), rest)),
            Some((&Trim::TAG, rest)) => codec::read(rest).map(|(body, rest)| (Message::Trim(body), rest)),
            Some((&ConfigDigest::TAG, rest)) => {
                codec::read(rest).map(|(body, rest)| (Message::ConfigDigest(body), rest))
            }
            Some((&Uses::TAG, rest)) => codec::read(rest).map(|(body, rest)| (Message::Uses(body), rest)),
            Some((&ForwardCommand::TAG, rest)) => {
                codec::read(rest).map(|(forward, rest)| (Message::Command(forward), rest))
            }
            #[cfg(feature = "consensus")]
            Some((&tag, rest)) if GroupMessage::begins_with(tag) => {
                GroupMessage::decode(tag, rest).map(|(message, rest)| (Message::Group(message), rest))
            }
            Some((&PURGED, rest)) => codec::read(rest).map(|(body, rest)| (Message::Purged(body), rest)),
            Some((&BALLOT, rest)) => codec::read(rest).map(|(body, rest)| (Message::Ballot(body), rest)),
            _ => codec::read(bytes).map(|(message, rest)| (Message::Base(message), rest)),
        }
    }

    /// Returns the [`CacheMessage`] that has the same encoding, if there is one.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn into_base(self) -> Option<CacheMessage> {
        use crate::cache::operation::{Command, ReadCommand, ReadOp};

        let message = match self {
            Message::Command(mut forward) => {
                let Command::Read(ReadCommand::Lookup(key)) = &forward.command else { return None };
                forward.command = ReadCommand::Basic(ReadOp::Get(key.decode())).into();
                forward.into_message()
            }
            other => other,
        };
        match message {
            Message::Base(message) => Some(message),
            _ => None,
        }
    }

    /// Returns the approximate bytes of data that count towards the driver's send queue limit, like
    /// [`CacheMessage::payload_len`].
    #[inline]
    pub(crate) fn payload_len(&self) -> usize {
        match self {
            Message::Base(message) => message.payload_len(),
            Message::Ballot(_) | Message::Briefing(_) | Message::Founding(_) => 0,
            #[cfg(feature = "consensus")]
            Message::Group(_) => 0,
            Message::Command(forward) => forward.command.wire_len(),
            Message::CallResults(_)
            | Message::Clock(_)
            | Message::ConfigDigest(_)
            | Message::Evict(_)
            | Message::LogRequest(_)
            | Message::Purged(_)
            | Message::Shrink(_)
            | Message::Trim(_) => 0,
            Message::Uses(report) => report.keys.iter().map(|(key, _)| key.encoded_len()).sum(),
        }
    }

    /// Returns `true` if the message can lead to a decision about a partition's owners, which needs the current
    /// participants. Any other is handled as if it had overtaken the inputs that await a refresh.
    pub(super) fn may_change_owners(&self) -> bool {
        match self {
            Message::Base(CacheMessage::Replica { .. } | CacheMessage::NotOpen | CacheMessage::Bye) => true,
            #[cfg(feature = "consensus")]
            Message::Base(CacheMessage::Strong { .. }) | Message::Group(_) => true,
            _ => false,
        }
    }

    /// Returns `true` for the messages about participants and owners, which hold no records.
    #[inline]
    pub(super) fn concerns_membership(&self) -> bool {
        use ReplicaMessage::{Ack, Append, LogChunk, LogOffer, Offer, SnapshotChunk};
        match self {
            Message::Base(CacheMessage::Replica { message, .. }) => !matches!(
                message,
                Append { .. }
                    | Ack { .. }
                    | SnapshotChunk { .. }
                    | Offer { .. }
                    | LogChunk { .. }
                    | LogOffer { .. }
            ),
            Message::Base(CacheMessage::Hello { .. }) | Message::Clock(_) => true,
            Message::Ballot(_) | Message::Briefing(_) | Message::Founding(_) => true,
            _ => false,
        }
    }

    /// Returns the request ID if this is a forwarded operation, which a congested link refuses.
    pub(crate) fn forwarded_request(&self) -> Option<u64> {
        match self {
            Message::Base(CacheMessage::Forward { request, .. }) => Some(*request),
            Message::Command(forward) => Some(forward.request),
            _ => None,
        }
    }

    /// Replaces a read result with `Busy`, to shed load for a congested peer; see [`CacheMessage::shed_read_result`].
    pub(crate) fn shed_read_result(&mut self) {
        if let Message::Base(message) = self {
            message.shed_read_result();
        }
    }
}

/// An action for the driver.
#[derive(Debug)]
pub(crate) enum Output {
    /// Send a message. The driver must preserve the order of messages to one peer on one lane, and may pack several
    /// into a frame (see [`codec`]).
    Send {
        to: Peer,
        lane: Lane,
        message: Message,
    },
    Effect(CacheEffect),
}
