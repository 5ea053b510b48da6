//! The messages that a client has sent and its handler has not yet received, and the limits on them.
//!
//! The rates and the limits in bytes drop no message. The layer stops reading instead, so the client's own writes have
//! to wait. Input is dropped only with its connection: if it is stale, or keeps the node's memory from other clients.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::close::Close;
use super::decoder::{Decoded, Decoder};
use super::encoded::Memory;
use super::limits::RESERVED_BYTES;
use super::share::Share;
use crate::node::Time;
use crate::websocket::{Frame, SocketOptions};

/// The wait after which a message is stale: half of a history's default `idempotency_window`. The browser module repeats
/// a message for the other half, so a later repeat could find its key forgotten.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(60);
/// The client's task runs at least this often, so that a longer absence shows a pause of the process.
const TURN_INTERVAL: Duration = Duration::from_secs(15);

/// The memory of an unread message beside its payload.
const MESSAGE_OVERHEAD: usize = 64;
/// The messages that a handler holds may take as much as this many of the largest size.
const HELD_MESSAGES: usize = 3;
/// The most held messages on which a handler works at a time.
pub(crate) const MAX_RUNNING: usize = 32;
/// A client may send this much of its rates at once.
const BURST: Duration = Duration::from_secs(1);
/// A client above its rate is read this often, so that a pause is not followed by a single frame.
const THROTTLE_STEP: Duration = Duration::from_millis(50);
/// A client that waits for the node's memory tries again this often.
const MEMORY_STEP: Duration = Duration::from_millis(250);

/// How the handler takes a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Taking {
    /// It has finished with the message when it asks for the next.
    InTurn,
    /// It holds several, and releases each.
    Held,
}

/// Returns the length of the first item in a message that may have several. Each item is taken like a message.
pub(crate) type Split = fn(&[u8]) -> usize;

/// The time at which a message was decoded, and its memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) at: Time,
    bytes: usize,
}

impl Arrival {
    pub(super) fn is_stale(self, now: Time) -> bool {
        now >= self.at + MAX_WAIT
    }
}

pub(super) struct Input {
    decoder: Decoder,
    /// True after the client's close frame or violation of the protocol. Later bytes are discarded.
    has_ended: bool,
    /// Each message with the time at which it was decoded.
    unread: VecDeque<(Time, Frame)>,
    unread_bytes: usize,
    split: Option<Split>,
    /// The length of the items that have been taken from the first unread message.
    taken_len: usize,
    /// True from the handler's receipt of a message until it asks for the next.
    is_handling: bool,
    /// The memory of the messages that the handler holds.
    held_bytes: usize,
    held_count: usize,
    full_since: Option<Time>,
    share: Share,
    frame_rate: Rate,
    byte_rate: Rate,
    throttled_until: Option<Time>,
    /// The number of the server's pings that the client has answered.
    pongs: u64,
    /// The number of the first ping after the last pause. The client may have sent anything before its answer long ago.
    ping_after_pause: u64,
    last_turn: Time,
}

/// The time by which a rate covers all that the client has sent so far.
#[derive(Default)]
struct Rate(Time);

impl Rate {
    /// Counts `amount`. Returns the time until which reading must pause, if the client is above the rate.
    fn charge(&mut self, amount: usize, per_second: u64, now: Time) -> Option<Time> {
        let nanos = (amount as u64).saturating_mul(1_000_000_000) / per_second;
        self.0 = self.0.max(now) + Duration::from_nanos(nanos);
        (self.0 >= now + BURST).then(|| self.0 - BURST + THROTTLE_STEP)
    }
}

impl Input {
    /// `memory` counts the input of all clients on the node.
    pub(super) fn new(now: Time, memory: Arc<Memory>, split: Option<Split>) -> Self {
        Self {
            decoder: Decoder::default(),
            has_ended: false,
            unread: VecDeque::new(),
            unread_bytes: 0,
            split,
            taken_len: 0,
            is_handling: false,
            held_bytes: 0,
            held_count: 0,
            full_since: None,
            share: Share::new(memory),
            frame_rate: Rate::default(),
            byte_rate: Rate::default(),
            throttled_until: None,
            pongs: 0,
            ping_after_pause: 0,
            last_turn: now,
        }
    }

    pub(super) fn wants_bytes(&self) -> bool {
        self.full_since.is_none() && self.throttled_until.is_none()
    }

    /// Returns the most bytes that the next read may take.
    pub(super) fn read_limit(&self, options: &SocketOptions) -> usize {
        if self.wants_bytes() { self.share.read_limit(options) } else { 0 }
    }

    pub(super) fn is_full(&self) -> bool {
        self.full_since.is_some()
    }

    pub(super) fn pongs(&self) -> u64 {
        self.pongs
    }

    /// True if the handler has yet to begin with some message.
    pub(super) fn has_queued(&self) -> bool {
        !self.unread.is_empty() || self.held_count > MAX_RUNNING
    }

    /// True while a message is unread, or the handler may still be at work on one.
    pub(super) fn has_unhandled(&self) -> bool {
        self.is_handling || self.held_bytes > 0 || !self.unread.is_empty()
    }

    /// True if the handler must release a message before it takes another.
    pub(super) fn holds_enough(&self, options: &SocketOptions) -> bool {
        self.held_bytes >= options.max_message_bytes.saturating_mul(HELD_MESSAGES).max(RESERVED_BYTES)
    }

    /// True if a message that is decoded now may have waited in the stream through a pause of the process.
    pub(super) fn is_stream_stale(&self) -> bool {
        self.pongs < self.ping_after_pause
    }

    pub(super) fn is_next_stale(&self, now: Time) -> bool {
        self.unread.front().is_some_and(|(decoded_at, _)| now >= *decoded_at + MAX_WAIT)
    }

    /// True if the client must be closed, because it keeps the node's memory from others.
    pub(super) fn is_hoarding(&self, now: Time, options: &SocketOptions) -> bool {
        self.share.is_overdue(now, options)
    }

    /// Returns the time at which the client is closed unless the handler receives a message.
    pub(super) fn full_deadline(&self) -> Option<Time> {
        self.full_since.map(|since| since + MAX_WAIT)
    }

    /// Returns the time by which the client's task must take its next turn.
    pub(super) fn next_turn(&self) -> Time {
        let deadlines = [self.throttled_until, self.share.next_check(self.last_turn)];
        deadlines.into_iter().flatten().fold(self.last_turn + TURN_INTERVAL, Time::min)
    }

    /// Records a turn of the client's task, after `pings` pings. Returns `true` if it follows a pause and needs another.
    ///
    /// An empty read would not show that the stream is fresh: a resumed process can run its timers before it learns that
    /// a socket is readable, and the client's TCP may have yet to repeat its last segments.
    pub(super) fn handle_turn(&mut self, now: Time, pings: u64) -> bool {
        let has_paused = now >= std::mem::replace(&mut self.last_turn, now) + MAX_WAIT;
        if has_paused {
            self.ping_after_pause = pings + 1;
        }
        has_paused
    }

    pub(super) fn handle_bytes(&mut self, bytes: &[u8], now: Time, options: &SocketOptions) {
        if self.has_ended {
            self.charge(1, bytes.len(), now, options);
        } else {
            self.decoder.extend(bytes);
        }
    }

    /// Returns the next frame, unless it is incomplete or a limit has been reached. A [`Decoded::Pong`] answers one of
    /// the server's `pings` so far, and is free.
    pub(super) fn decode(
        &mut self,
        pings: u64,
        now: Time,
        options: &SocketOptions,
    ) -> Result<Option<Decoded>, Close> {
        self.throttled_until.take_if(|until| *until <= now);
        if !self.wants_bytes() {
            return Ok(None);
        }
        let undecoded = self.decoder.undecoded_len();
        // A tiny frame takes ten times its size once it is decoded.
        let may_decode = self.share.allows(self.unread_bytes + self.held_bytes, options);
        let decoded = if may_decode { self.decoder.next(options.max_message_bytes) } else { Ok(None) };
        let len = undecoded - self.decoder.undecoded_len();
        match decoded {
            Ok(None) => {
                self.decoder.release_memory();
                self.count(now);
                if !self.share.allows(self.heap_bytes(), options) {
                    self.throttled_until = Some(now + MEMORY_STEP);
                }
            }
            Ok(Some(Decoded::Close(_))) | Err(_) => self.end(),
            Ok(Some(Decoded::Pong)) if self.pongs < pings => self.pongs += 1,
            Ok(Some(Decoded::Pong)) => {
                self.charge(1, len, now, options);
                return Ok(Some(Decoded::Other));
            }
            Ok(Some(Decoded::Message(ref message))) => {
                self.charge(self.count_items(message.as_bytes()), len, now, options)
            }
            Ok(Some(Decoded::Ping(_) | Decoded::Other)) => self.charge(1, len, now, options),
        }
        decoded
    }

    /// Returns the length of the first item of `bytes`.
    fn item_len(&self, bytes: &[u8]) -> usize {
        self.split.map_or(bytes.len(), |split| split(bytes).max(1).min(bytes.len()))
    }

    fn count_items(&self, mut bytes: &[u8]) -> usize {
        let mut count = 1;
        while let Some(rest) = bytes.get(self.item_len(bytes)..).filter(|rest| !rest.is_empty()) {
            bytes = rest;
            count += 1;
        }
        count
    }

    /// Counts frames or items, of `len` bytes in all, against the rates.
    fn charge(&mut self, count: usize, len: usize, now: Time, options: &SocketOptions) {
        let for_frames = self.frame_rate.charge(count, options.max_message_rate.into(), now);
        let for_bytes = self.byte_rate.charge(len, options.max_byte_rate as u64, now);
        self.throttled_until = for_frames.max(for_bytes);
    }

    pub(super) fn push(&mut self, message: Frame, now: Time, options: &SocketOptions) {
        self.unread_bytes += MESSAGE_OVERHEAD + message.as_bytes().len();
        self.unread.push_back((now, message));
        if self.unread_bytes >= options.max_message_bytes {
            self.full_since = Some(now);
        }
        self.count(now);
    }

    pub(super) fn pop(
        &mut self,
        taking: Taking,
        now: Time,
        options: &SocketOptions,
    ) -> Option<(Frame, Arrival)> {
        self.is_handling = taking == Taking::InTurn && !self.unread.is_empty();
        let (at, message) = self.take_item()?;
        let bytes = MESSAGE_OVERHEAD + message.as_bytes().len();
        if taking == Taking::Held {
            self.held_bytes += bytes;
            self.held_count += 1;
        }
        if self.unread_bytes < options.max_message_bytes {
            self.full_since = None;
        }
        if self.unread.is_empty() {
            self.unread.shrink_to(4);
        }
        self.share.resize(self.heap_bytes());
        self.share.handle_progress(now);
        Some((message, Arrival { at, bytes }))
    }

    /// A message counts as unread until its last item has been taken.
    fn take_item(&mut self) -> Option<(Time, Frame)> {
        let (at, message) = self.unread.front()?;
        let rest = message.as_bytes().get(self.taken_len..)?;
        let (item, later) = rest.split_at(self.item_len(rest));
        let is_whole = self.taken_len == 0 && later.is_empty();
        let part = (!is_whole).then(|| (*at, Frame::from(item.to_vec())));
        if !later.is_empty() {
            self.taken_len += item.len();
            return part;
        }
        self.taken_len = 0;
        self.unread_bytes -= MESSAGE_OVERHEAD + message.as_bytes().len();
        let whole = self.unread.pop_front();
        part.or(whole)
    }

    pub(super) fn release(&mut self, arrival: Arrival, now: Time) {
        self.held_bytes -= arrival.bytes;
        self.held_count -= 1;
        self.share.resize(self.heap_bytes());
        self.share.handle_progress(now);
    }

    /// Discards the unread messages.
    pub(super) fn clear(&mut self) {
        self.unread = VecDeque::new();
        self.unread_bytes = 0;
        self.taken_len = 0;
        self.full_since = None;
        self.share.resize(self.heap_bytes());
    }

    /// Discards the bytes that are not decoded, and all later ones.
    pub(super) fn end(&mut self) {
        self.has_ended = true;
        self.decoder = Decoder::default();
        self.share.resize(self.heap_bytes());
    }

    fn heap_bytes(&self) -> usize {
        self.unread_bytes + self.held_bytes + self.decoder.heap_bytes()
    }

    fn count(&mut self, now: Time) {
        self.share.resize(self.heap_bytes());
        self.share.start_clock(now);
    }
}
