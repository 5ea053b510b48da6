//! Decides what an event of a client's room becomes: a queued frame, a newer value, a gap or a pause. Sans-IO.
//!
//! Invariant: a frame for a room either reaches the stream, or the client gets a gap, a snapshot, the room's removal or
//! a close frame instead. The exceptions are a replaced latest value, the frames of a room that the handler leaves, and
//! those of a paused room, of which the handler is told.

use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::output::Output;
use super::queue::{Key, Missed};
use super::rooms::{Flow, Mode, RoomId, Rooms};
use super::timers::{Timer, Timers};
use super::{Account, Encoded, Encoding, Limits, Wakes};
use crate::delivery::{Gap, Message};
use crate::node::Time;
use crate::types::Group;
use crate::websocket::SocketOptions;

/// The way into one client's queue.
pub(in crate::websocket) struct Intake<'a, G> {
    pub(super) rooms: &'a mut Rooms<G>,
    pub(super) output: &'a mut Output,
    pub(super) timers: &'a mut Timers,
    pub(super) wakes: &'a mut Wakes,
    /// False once the client takes no more frames.
    pub(super) is_open: bool,
    pub(super) seed: u64,
}

impl<G: Default> Intake<'_, G> {
    /// Returns `true` if the client skips a broadcast to `group`, and counts that.
    pub(in crate::websocket) fn skip_if_muted(&mut self, group: &Group) -> bool {
        let Some(room) = self.rooms.get_mut(group.as_bytes()) else { return true };
        let is_muted = room.is_muted();
        room.skipped = room.skipped.wrapping_add(is_muted.into());
        is_muted
    }

    /// Queues a broadcast. Returns `false` if the client gets a gap in its place.
    pub(in crate::websocket) fn offer_broadcast(
        &mut self,
        message: &Message,
        encoding: &Encoding,
        limits: Limits<'_>,
    ) -> bool {
        let Some(room) = self.rooms.get(message.group().as_bytes()) else { return true };
        let (account, mut key) = match &room.mode {
            // A message to several groups may be owed in another, which the gap below covers.
            _ if room.flow == Flow::Paused && message.sole_group().is_some() => return true,
            Mode::Muted => return self.skip_if_muted(message.group()),
            Mode::All => (Account::Broadcasts, None),
            Mode::Latest(header) => (Account::Latest, self.key_of(message, header.as_deref())),
        };
        let encoding = if room.flow == Flow::Paused { &Encoding::Failed } else { encoding };
        let mut room = room.id;
        if message.sole_group().is_none() {
            // The client may be owed this message in another group, so no newer value and no removal may take it.
            if let Some(key) = key.take() {
                self.output.queue.forget_key(room, key);
            }
            room = RoomId::NONE;
        }
        let is_queued = match encoding {
            Encoding::Frame(frame) => self.push_broadcast(room, account, key, frame, limits),
            Encoding::Nothing => true,
            Encoding::Failed => false,
        };
        if !is_queued {
            self.push_gap(room, message.sole_group(), 1);
        }
        is_queued
    }

    /// Returns the key of a latest value, or `None` if the message lacks the header and must not be replaced.
    fn key_of(&self, message: &Message, header: Option<&str>) -> Option<Key> {
        let Some(header) = header else { return Some(Key::default()) };
        let hash = xxh3_128_with_seed(message.header(header)?, self.seed);
        Some([hash as u64, (hash >> 64) as u64])
    }

    fn push_broadcast(
        &mut self,
        room: RoomId,
        account: Account,
        key: Option<Key>,
        frame: &Encoded,
        limits: Limits<'_>,
    ) -> bool {
        if !self.is_open {
            return true;
        }
        let limit = limits.for_offer(account, self.output.is_slow());
        let queue = &mut self.output.queue;
        let bytes = queue.balances().for_room(room, account);
        if key.is_some_and(|key| queue.replace(room, key, frame, bytes < limit)) {
            self.output.schedule();
            return true;
        }
        // A room that has overflowed waits until half of the space is free. It then has one long gap instead of many
        // short ones, and leaves space for the quiet rooms.
        if bytes >= limit || (bytes >= limit.div_ceil(2) && queue.ends_with_gap(room)) {
            return false;
        }
        queue.push(room, account, key, frame.clone());
        self.output.schedule();
        true
    }

    pub(in crate::websocket) fn set_mode(
        &mut self,
        group: &Group,
        mode: Mode,
        now: Time,
        options: &SocketOptions,
    ) {
        let Some(room) = self.rooms.get_mut(group.as_bytes()) else { return };
        let previous = std::mem::replace(&mut room.mode, mode);
        let has_changed = previous != room.mode;
        let id = room.id;
        if std::mem::take(&mut room.has_unreported_gap) {
            self.schedule_possible_gap(now, options);
        }
        if has_changed {
            self.output.queue.forget_keys(id);
        }
    }

    /// Handles a gap that the router has raised for `group`.
    pub(in crate::websocket) fn handle_gap(
        &mut self,
        gap: &Gap,
        group: &Group,
        now: Time,
        options: &SocketOptions,
    ) {
        let Some(room) = self.rooms.get_mut(group.as_bytes()) else { return };
        let id = room.id;
        match (room.is_muted(), gap.is_known()) {
            (true, true) => room.skipped = room.skipped.wrapping_add(1),
            (true, false) => room.has_unreported_gap = true,
            (false, true) => self.push_gap(id, Some(group), gap.missed()),
            (false, false) => self.schedule_possible_gap(now, options),
        }
    }

    /// Queues a gap if the room's count of skipped broadcasts is no longer `before`.
    pub(in crate::websocket) fn report_skipped(&mut self, group: &Group, before: u32) {
        if let Some(room) = self.rooms.get(group.as_bytes()).filter(|room| room.skipped != before) {
            self.push_gap(room.id, Some(group), 0);
        }
    }

    /// A crash gives a possible gap to all clients of the cluster at once, and each may reload from a database.
    fn schedule_possible_gap(&mut self, now: Time, options: &SocketOptions) {
        let fraction = f64::from(self.seed as u16) / f64::from(u16::MAX);
        self.timers.set(Timer::PossibleGap, now + options.spread.mul_f64(fraction));
        self.wakes.task = true;
    }

    /// Queues an event of a history or of presence, if the client is in `group` and that has not paused.
    #[cfg(any(feature = "history", feature = "presence"))]
    pub(in crate::websocket) fn push_to_room(
        &mut self,
        group: &Group,
        account: Account,
        encoding: &Encoding,
    ) {
        if let Some(room) = self.rooms.get(group.as_bytes()).filter(|room| room.flow != Flow::Paused) {
            self.push(room.id, Some(group), account, encoding);
        }
    }

    /// Queues an event of a follower, unless `is_own` finds another in the room. `epoch` is `None` for a reset. Without
    /// an `encoding`, returns `false`, and the follower must catch up.
    #[cfg(feature = "history")]
    pub(in crate::websocket) fn offer_history(
        &mut self,
        group: &Group,
        is_own: impl FnOnce(&G) -> bool,
        epoch: Option<u64>,
        encoding: Option<&Encoding>,
    ) -> bool {
        let room = self.rooms.get_mut(group.as_bytes());
        let Some(room) = room.filter(|room| is_own(&room.guards)) else { return true };
        let id = room.id;
        match (room.flow, encoding) {
            (Flow::Paused, _) => {}
            (Flow::Pausing { epoch: own }, _) if epoch != Some(own) => self.interrupt(Some(group)),
            (_, Some(encoding)) => self.push(id, Some(group), Account::History, encoding),
            (_, None) => {
                room.is_behind = true;
                return false;
            }
        }
        true
    }

    /// Queues the first event of a new follower, in place of those of the room's earlier one.
    #[cfg(feature = "history")]
    pub(in crate::websocket) fn begin_history(&mut self, group: &Group, first: &Encoding) {
        if let Some(room) = self.rooms.get(group.as_bytes()) {
            self.output.queue.discard_history(room.id);
        }
        self.push_to_room(group, Account::History, first);
        self.set_behind(group, true);
    }

    /// Records whether the room's follower is catching up.
    #[cfg(feature = "history")]
    pub(in crate::websocket) fn set_behind(&mut self, group: &Group, is_behind: bool) {
        if let Some(room) = self.rooms.get_mut(group.as_bytes()) {
            room.is_behind = is_behind;
            self.wakes.waiters = true;
        }
    }

    fn interrupt(&mut self, group: Option<&Group>) {
        self.wakes.receiver |= self.rooms.interrupt(group);
    }

    pub(super) fn push(
        &mut self,
        room: RoomId,
        group: Option<&Group>,
        account: Account,
        encoding: &Encoding,
    ) {
        match encoding {
            Encoding::Frame(frame) if self.is_open => {
                self.output.queue.push(room, account, None, frame.clone());
                self.output.schedule();
            }
            Encoding::Frame(_) | Encoding::Nothing => {}
            Encoding::Failed => self.push_gap(room, group, 1),
        }
    }

    pub(super) fn push_gap(&mut self, room: RoomId, group: Option<&Group>, count: u64) {
        if self.is_open {
            self.interrupt(group);
            self.output.queue.push_gap(room, Missed { group: group.cloned(), count });
            self.output.schedule();
        }
    }
}
