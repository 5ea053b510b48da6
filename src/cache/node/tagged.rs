//! Cache messages added after release 0.1.0, and the outputs that carry them.
//!
//! [`CacheMessage`] and [`CacheEffect`] are public and exhaustive, so [`Message`] and [`Output`] wrap them. A new
//! message is one tag byte followed by its postcard encoding. Tags 0 to 8 and 64 to 67 belong to
//! [`CacheMessage`].
//!
//! Invariant: a new message goes only to a peer that has its capability, or in response to a message that
//! implies the capability. The receiver therefore knows it, and it may stand anywhere in a group.

use std::collections::VecDeque;
use std::time::Duration;

use super::briefings::Briefing;
use super::clocks::ClockMessage;
use super::codec::{self, CodecError, compact};
use super::commands::ForwardCommand;
use super::memory::{Evict, Shrink};
use super::uses::Uses;
use super::{CacheEffect, CacheMessage, CacheNode};
use crate::cache::term::Reader;
use crate::majority::{Ballot, Departures};
use crate::node::hashing::shrink_queue;
use crate::transport::Lane;
use crate::types::Peer;

const DEPARTURES: u8 = 68;
const BALLOT: u8 = 77;
#[cfg(feature = "consensus")]
const INHERITANCE: u8 = 69;
#[cfg(feature = "consensus")]
const DEFUNCT: u8 = 75;

/// Any message between the corresponding shards of two nodes.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "the large variants are the frequent ones")]
pub(crate) enum Message {
    /// A message that release 0.1.0 knows.
    Base(CacheMessage),
    /// The sender's knowledge of former participants. Needs the capability `CacheHeals`.
    Departures(Box<Departures>),
    /// The same, with the sender's voters. Needs the capability `VoterTerms`.
    Ballot(Box<(Departures, Ballot)>),
    Briefing(Box<Briefing>),
    /// The sender's configs, for the founder of a consensus group. Needs the capability `CacheHeals`.
    #[cfg(feature = "consensus")]
    Inheritance(super::strong::Inheritance),
    /// The notice that a consensus group is defunct. Needs the capability `CacheSplits`.
    #[cfg(feature = "consensus")]
    Defunct(Box<crate::cache::consensus::Defunct>),
    /// A forwarded command. A lookup is encoded as the `Forward` of release 0.1.0; any other needs the
    /// capability `CacheCommands`.
    Command(ForwardCommand),
    Clock(ClockMessage),
    Evict(Evict),
    Shrink(Shrink),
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
            Message::Departures(departures) => codec::write_tagged(DEPARTURES, departures, out),
            Message::Ballot(ballot) => codec::write_tagged(BALLOT, ballot, out),
            #[cfg(feature = "consensus")]
            Message::Inheritance(configs) => codec::write_tagged(INHERITANCE, configs, out),
            #[cfg(feature = "consensus")]
            Message::Defunct(notice) => codec::write_tagged(DEFUNCT, notice, out),
            Message::Briefing(briefing) => codec::write_tagged(Briefing::TAG, briefing, out),
            Message::Clock(clock) => codec::write_tagged(ClockMessage::TAG, clock, out),
            Message::Evict(request) => codec::write_tagged(Evict::TAG, request, out),
            Message::Shrink(request) => codec::write_tagged(Shrink::TAG, request, out),
            Message::Uses(report) => codec::write_tagged(Uses::TAG, report, out),
            Message::Command(forward) if compact::write_lookup(forward, out) => Ok(()),
            Message::Command(forward @ ForwardCommand { expires_us: Some(expires), .. }) => {
                compact::write_expiring(forward, *expires, out)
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
            Some((&ClockMessage::TAG, rest)) => {
                codec::read(rest).map(|(it, rest)| (Message::Clock(it), rest))
            }
            Some((&Briefing::TAG, rest)) => codec::read(rest).map(|(it, rest)| (Message::Briefing(it), rest)),
            Some((&Evict::TAG, rest)) => codec::read(rest).map(|(it, rest)| (Message::Evict(it), rest)),
            Some((&Shrink::TAG, rest)) => codec::read(rest).map(|(body, rest)| (Message::Shrink(body), rest)),
            Some((&Uses::TAG, rest)) => codec::read(rest).map(|(it, rest)| (Message::Uses(it), rest)),
            Some((&ForwardCommand::TAG, rest)) => {
                codec::read(rest).map(|(forward, rest)| (Message::Command(forward), rest))
            }
            #[cfg(feature = "consensus")]
            Some((&INHERITANCE, rest)) => {
                codec::read(rest).map(|(body, rest)| (Message::Inheritance(body), rest))
            }
            #[cfg(feature = "consensus")]
            Some((&DEFUNCT, rest)) => codec::read(rest).map(|(it, rest)| (Message::Defunct(it), rest)),
            Some((&BALLOT, rest)) => codec::read(rest).map(|(body, rest)| (Message::Ballot(body), rest)),
            Some((&DEPARTURES, rest)) => {
                codec::read(rest).map(|(body, rest)| (Message::Departures(body), rest))
            }
            _ => codec::read(bytes).map(|(message, rest)| (Message::Base(message), rest)),
        }
    }

    /// Returns the message as release 0.1.0 reads it, or `None` if that release does not know it.
    pub(crate) fn into_base(self) -> Option<CacheMessage> {
        match self {
            Message::Base(message) => Some(message),
            Message::Command(forward) if forward.is_lookup() => forward.into_base(),
            _ => None,
        }
    }

    /// See [`CacheMessage::payload_len`].
    #[inline]
    pub(crate) fn payload_len(&self) -> usize {
        match self {
            Message::Base(message) => message.payload_len(),
            Message::Departures(_) | Message::Ballot(_) | Message::Briefing(_) => 0,
            #[cfg(feature = "consensus")]
            Message::Inheritance(_) | Message::Defunct(_) => 0,
            Message::Command(forward) => forward.command.wire_len(),
            Message::Clock(_) | Message::Evict(_) | Message::Shrink(_) => 0,
            Message::Uses(report) => report.keys.iter().map(|(key, _)| key.encoded_len()).sum(),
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

    /// See [`CacheMessage::shed_read_result`].
    pub(crate) fn shed_read_result(&mut self) {
        if let Message::Base(message) = self {
            message.shed_read_result();
        }
    }
}

/// An action for the driver.
#[derive(Debug)]
pub(crate) enum Output {
    /// Like [`CacheEffect::Send`], for any message.
    Send { to: Peer, lane: Lane, message: Message },
    /// Any effect other than [`CacheEffect::Send`].
    Effect(CacheEffect),
}

/// The outputs that have not been polled, in order.
#[derive(Debug, Default)]
pub(super) struct Outputs(VecDeque<Output>);

impl Outputs {
    #[inline]
    pub(super) fn push_back(&mut self, effect: CacheEffect) {
        self.0.push_back(Output::Effect(effect));
    }

    #[inline]
    pub(super) fn send(&mut self, to: Peer, lane: Lane, message: Message) {
        self.0.push_back(Output::Send { to, lane, message });
    }

    pub(super) fn last_mut(&mut self) -> Option<&mut Output> {
        self.0.back_mut()
    }

    pub(super) fn pop_back(&mut self) -> Option<Output> {
        self.0.pop_back()
    }

    pub(super) fn ends_with_changed(&self) -> bool {
        matches!(self.0.back(), Some(Output::Effect(CacheEffect::Changed)))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

impl CacheNode {
    /// Handles a message from a peer whose link is up.
    #[inline(always)]
    pub(crate) fn receive(&mut self, from: &Peer, message: Message, now: Duration) {
        self.expire(now);
        match message {
            Message::Base(message) => self.handle_base(from, message, now),
            Message::Departures(departures) => self.handle_departures(from, *departures, None, now),
            Message::Ballot(body) => {
                let (departures, ballot) = *body;
                self.handle_departures(from, departures, Some(ballot), now);
            }
            #[cfg(feature = "consensus")]
            Message::Inheritance(configs) => self.handle_inheritance(configs),
            #[cfg(feature = "consensus")]
            Message::Defunct(notice) => self.handle_defunct(from, *notice, now),
            Message::Briefing(briefing) => self.handle_briefing(from, *briefing, now),
            Message::Clock(clock) => self.handle_clock(from, clock, now),
            Message::Evict(request) => self.handle_evict(from, &request, now),
            Message::Shrink(request) => self.handle_shrink(from, &request, now),
            Message::Uses(report) => self.handle_uses(from, &report, now),
            Message::Command(forward) => self.handle_command(from, forward, now),
        }
    }

    #[inline]
    pub(crate) fn has_outputs(&self) -> bool {
        !self.effects.0.is_empty()
    }

    /// Passes each output to `visit` in place, and then drops them all. That is cheaper than moving each one out
    /// with [`CacheNode::poll_output`].
    #[inline]
    pub(crate) fn drain_outputs(&mut self, mut visit: impl FnMut(&mut Output)) {
        for output in &mut self.effects.0 {
            visit(output);
        }
        // This also rewinds the ring, so that the next output goes to memory that is still in the CPU cache.
        self.effects.0.clear();
        shrink_queue(&mut self.effects.0);
    }

    /// Returns the next output. Call it until it returns `None` after every input and command.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.effects.0.pop_front()
    }
}
