//! The life of one client's connection, and of its calls to enter and leave rooms. Sans-IO. [`Intake`] decides what the
//! rooms' events become.
//!
//! ```text
//!          stop              handler ends, or 2 s            close frames exchanged,
//!   Open ───────▶ Stopping ───────────────────────▶ Closing ───────────────────────▶ Closed
//!     │                                               ▲        or a timeout            ▲
//!     ├─ close, bad input, silence, a removal ────────┘                                │
//!     └─ the stream ends or fails ─────────────────────────────────────────────────────┘
//! ```

mod accounts;
mod batch;
mod close;
pub(super) mod decoder;
mod deque;
mod encoded;
mod input;
mod intake;
mod limits;
mod output;
mod pings;
mod queue;
mod rooms;
mod share;
mod timers;

use std::sync::Arc;
use std::time::Duration;

pub(super) use self::accounts::Account;
pub(super) use self::batch::Batch;
#[cfg(feature = "centrifuge")]
pub(crate) use self::close::is_close_code;
pub(super) use self::close::{ABNORMAL, Cause, Close};
use self::decoder::Decoded;
pub(crate) use self::encoded::prefix;
pub(super) use self::encoded::{Encoded, Encoding, Memory};
use self::input::Input;
pub(crate) use self::input::Split;
pub(super) use self::input::{Arrival, MAX_RUNNING, MAX_WAIT, Taking};
use self::intake::Intake;
pub(super) use self::limits::Limits;
use self::limits::RESERVED_BYTES;
use self::output::Output;
pub(super) use self::output::{Listed, Turn, Written};
pub(crate) use self::rooms::Notice;
use self::rooms::Rooms;
pub(super) use self::rooms::{Flow, Mode, RoomId};
use self::timers::{Timer, Timers};
use super::{ClientError, Frame, SocketOptions};
use crate::driver::member::Farewell;
use crate::node::Time;
use crate::types::Group;

/// A client is closed when a ping is due and this many are unanswered.
const MAX_UNANSWERED_PINGS: u8 = 2;
/// The time that the handler of a stopping server has to finish and confirm the client's last messages.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// The wait for the client's close frame. Dropping a TCP socket earlier could reset it, and discard its last bytes.
const LINGER: Duration = Duration::from_secs(5);
/// The time that an aborted client has to take its close frame.
const ABORT_LINGER: Duration = Duration::from_secs(1);

/// After a pause of this length, a late receipt does not slow a client's broadcasts down.
const BROADCAST_PAUSE: Duration = Duration::from_millis(25);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Open,
    /// The client's further messages are discarded. It still receives, so that its last ones can be confirmed.
    Stopping,
    /// Nothing is added to the queue, and the close frame follows it.
    Closing,
    Closed,
}

/// The parties that must be woken after an input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Wakes {
    /// The client must be added to its writer's list.
    pub(super) writer: bool,
    /// The client's task has a new deadline, can read again, or must clean up.
    pub(super) task: bool,
    /// [`ClientState::poll_incoming`] has a result.
    pub(super) receiver: bool,
    /// The queue has shrunk, the phase has changed, or the handler has finished with a closed client's input.
    pub(super) waiters: bool,
}

/// An item of the handler's input.
pub(super) enum Taken {
    Message(Frame, Arrival),
    Notice(Group, Notice),
}

/// The state of one client. `G` holds the guards of one room.
///
/// The methods are grouped by their callers: the client's task, the writer, the fan-outs and the handler. After any
/// of them, the caller carries out [`ClientState::take_wakes`].
pub(super) struct ClientState<G> {
    phase: Phase,
    input: Input,
    output: Output,
    rooms: Rooms<G>,
    timers: Timers,
    unanswered_pings: u8,
    has_peer_closed: bool,
    /// The cause and the code of the end, from `Closing` on.
    end: Option<(Cause, u16)>,
    /// True after `close_members`.
    is_expelled: bool,
    /// Replaces the content of the close frame at the expiry.
    on_expiry: Option<&'static Farewell>,
    has_waiters: bool,
    /// The time from which the client's next broadcast follows a pause.
    pause_ends_at: Time,
    /// Random. It seeds the hash of keys, and chooses the delay of possible gaps.
    seed: u64,
    wakes: Wakes,
}

// Getters and effects.
impl<G: Default> ClientState<G> {
    /// `input_memory` counts the input of all clients on the node.
    pub(super) fn new(
        now: Time,
        options: &SocketOptions,
        input_memory: Arc<Memory>,
        split: Option<Split>,
        seed: u64,
    ) -> Self {
        let mut timers = Timers::default();
        timers.set(Timer::Ping, now + options.ping_interval);
        Self {
            phase: Phase::Open,
            input: Input::new(now, input_memory, split),
            output: Output::default(),
            rooms: Rooms::new(),
            timers,
            unanswered_pings: 0,
            has_peer_closed: false,
            end: None,
            is_expelled: false,
            on_expiry: None,
            has_waiters: false,
            pause_ends_at: now,
            seed,
            wakes: Wakes::default(),
        }
    }

    /// True once the stream must be dropped.
    pub(super) fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Returns the cause and the close code once the client's messages have ended.
    pub(super) fn end(&self) -> Option<(Cause, u16)> {
        let stopping = (Cause::Stop, Close::stopping().code);
        if self.phase == Phase::Stopping { Some(stopping) } else { self.end }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.output.queue.heap_bytes()
    }

    pub(super) fn take_wakes(&mut self) -> Wakes {
        let mut wakes = std::mem::take(&mut self.wakes);
        wakes.writer = self.output.take_needs_writer();
        wakes.waiters = wakes.waiters && std::mem::take(&mut self.has_waiters);
        wakes
    }

    /// Asks for the next [`Wakes::waiters`].
    pub(super) fn add_waiter(&mut self) {
        self.has_waiters = true;
    }

    pub(super) fn accepts_frames(&self) -> bool {
        self.phase < Phase::Closing
    }
}

// The client's task: reading and timers.
impl<G: Default> ClientState<G> {
    /// Returns the most bytes that the next read may take. At 0, the task must not read.
    pub(super) fn read_limit(&self, options: &SocketOptions) -> usize {
        if self.is_closed() { 0 } else { self.input.read_limit(options) }
    }

    /// Begins a turn of the task.
    pub(super) fn handle_turn(&mut self, now: Time, options: &SocketOptions) {
        if self.input.handle_turn(now, self.output.pings()) && self.accepts_frames() {
            self.output.ping();
        }
        self.decode(now, options);
    }

    pub(super) fn handle_bytes(&mut self, bytes: &[u8], now: Time, options: &SocketOptions) {
        // A part of a large frame counts too, because the client cannot send a pong before the frame's end.
        self.unanswered_pings = 0;
        self.input.handle_bytes(bytes, now, options);
        self.decode(now, options);
    }

    /// Handles the frames that have arrived, as far as the limits allow.
    fn decode(&mut self, now: Time, options: &SocketOptions) {
        while !self.is_closed() {
            let decoded = match self.input.decode(self.output.pings(), now, options) {
                Ok(Some(decoded)) => decoded,
                Ok(None) => return,
                Err(violation) => return self.close(violation),
            };
            self.unanswered_pings = 0;
            match decoded {
                Decoded::Message(_) if self.input.is_stream_stale() => self.drop_input(Close::input_unread()),
                Decoded::Message(message) if self.phase == Phase::Open => {
                    self.input.push(message, now, options);
                    self.wakes.receiver = true;
                }
                Decoded::Ping(payload) if self.accepts_frames() => self.output.pong(&payload),
                Decoded::Pong => {
                    self.output.handle_pong(now);
                    self.linger(now, options);
                }
                Decoded::Message(_) | Decoded::Ping(_) | Decoded::Other => {}
                Decoded::Close(_) if self.output.has_written_close() => self.handle_disconnect(),
                Decoded::Close(code) => {
                    self.has_peer_closed = true;
                    self.abort(Close::echo(code), now);
                }
            }
        }
    }

    /// Discards the unread messages and closes the connection, so that the client knows that they are unconfirmed.
    fn drop_input(&mut self, close: Close) {
        self.discard_input();
        self.close(close);
    }

    pub(super) fn discard_input(&mut self) {
        self.input.clear();
        self.wakes.waiters = true;
    }

    /// Once the close frame is written, waits for the answer. A client that owes a pong is still reading earlier frames.
    fn linger(&mut self, now: Time, options: &SocketOptions) {
        if self.output.has_written_close() {
            let is_reading = self.input.pongs() < self.output.pings();
            let wait = if is_reading { options.send_timeout.max(LINGER) } else { LINGER };
            self.timers.reset(Timer::Linger, now + wait);
            self.wakes.task = true;
        }
    }

    /// The node's queues are far above their limit. Frees the frames of a client that does not take them.
    #[cold]
    pub(super) fn handle_overdraft(&mut self) {
        if self.output.blocked_since().is_some() && self.output.waiting_bytes() > RESERVED_BYTES {
            self.disconnect_as_slow();
        }
    }

    /// For a client whose socket is full, so that no close frame could be written.
    fn disconnect_as_slow(&mut self) {
        self.end.get_or_insert((Cause::Slow, ABNORMAL));
        self.handle_disconnect();
    }

    /// The stream has ended or failed.
    pub(super) fn handle_disconnect(&mut self) {
        self.end.get_or_insert((Cause::Client, ABNORMAL));
        self.input.end();
        self.output.end();
        self.enter(Phase::Closed);
    }

    /// Returns the time at which to call [`ClientState::handle_timeout`].
    pub(super) fn poll_timeout(&self, options: &SocketOptions) -> Time {
        let deadlines = [self.timers.next(), self.stall_deadline(options), self.input_deadline()];
        deadlines.into_iter().flatten().fold(self.input.next_turn(), Time::min)
    }

    /// Handles the expired timers. Returns `true` if a heartbeat is due.
    pub(super) fn handle_timeout(&mut self, now: Time, options: &SocketOptions) -> bool {
        let has_expired = |deadline: Option<Time>| deadline.is_some_and(|deadline| deadline <= now);
        if has_expired(self.stall_deadline(options)) {
            self.disconnect_as_slow();
        }
        if self.timers.take_expired(Timer::Linger, now) || self.timers.take_expired(Timer::Drop, now) {
            self.handle_disconnect();
        }
        if self.timers.take_expired(Timer::Stop, now) {
            self.abort(Close::stopping(), now);
        }
        if self.timers.take_expired(Timer::Expiry, now) {
            self.close(Close::expired().saying(self.on_expiry));
        }
        if self.timers.take_expired(Timer::Rooms, now) {
            self.wakes.receiver = true;
            if let Some(next) = self.rooms.pause_overdue(now) {
                self.timers.set(Timer::Rooms, next);
            }
        }
        if has_expired(self.input_deadline()) {
            self.close(Close::input_unread());
        }
        if self.input.is_hoarding(now, options) {
            self.input.end();
            self.drop_input(Close::hoarding());
        }
        if self.timers.take_expired(Timer::PossibleGap, now) {
            self.intake().push_gap(RoomId::NONE, None, 0);
        }
        self.timers.take_expired(Timer::Ping, now) && self.handle_ping_timer(now, options)
    }

    /// Counts pings and not time, so that a pause of this process closes no client.
    fn handle_ping_timer(&mut self, now: Time, options: &SocketOptions) -> bool {
        if !self.accepts_frames() {
            return false;
        }
        if !self.input.wants_bytes() {
            // The answers wait in the socket.
            self.unanswered_pings = 0;
        }
        if self.unanswered_pings >= MAX_UNANSWERED_PINGS {
            self.abort(Close::silent(), now);
            return false;
        }
        self.unanswered_pings += 1;
        self.timers.set(Timer::Ping, now + options.ping_interval);
        self.output.ping();
        self.output.queue.release_memory();
        // Queued frames show the client as well that the server is alive.
        self.output.queue.is_empty()
    }

    fn stall_deadline(&self, options: &SocketOptions) -> Option<Time> {
        self.output.blocked_since().map(|since| since + options.send_timeout)
    }

    fn input_deadline(&self) -> Option<Time> {
        self.input.full_deadline().filter(|_| self.accepts_frames())
    }

    /// Returns the guards of all rooms once the client is closing.
    pub(super) fn take_ended_rooms(&mut self) -> Vec<G> {
        if self.accepts_frames() { Vec::new() } else { self.rooms.take_guards() }
    }
}

// The writer.
impl<G: Default> ClientState<G> {
    pub(super) fn handle_writable(&mut self) {
        self.output.handle_writable();
    }

    /// Fills `batch` if the result is [`Turn::Write`]. The caller must then call [`ClientState::end_write`].
    pub(super) fn begin_write(&mut self, batch: &mut Batch, listed: Listed) -> Turn {
        let turn = self.output.begin_write(batch, listed);
        // nginx drops both of its sockets when ours is shut down. That resets a client that is still sending, which
        // then loses the close frame.
        batch.is_last &= self.has_peer_closed;
        turn
    }

    pub(super) fn end_write(
        &mut self,
        batch: &mut Batch,
        written: Written,
        now: Time,
        options: &SocketOptions,
    ) {
        let was_blocked = self.output.blocked_since().is_some();
        if self.output.end_write(batch, written, now, options.write_interval) {
            self.unanswered_pings = 0;
        }
        self.wakes.waiters = true;
        self.wakes.task |= !was_blocked && written.is_blocked;
        if self.output.has_written_close() && self.has_peer_closed {
            self.handle_disconnect();
        } else {
            self.linger(now, options);
        }
    }
}

// The fan-outs: broadcasts, gaps, histories and presence.
impl<G: Default> ClientState<G> {
    #[inline]
    pub(super) fn intake(&mut self) -> Intake<'_, G> {
        let is_open = self.accepts_frames();
        let Self { rooms, output, timers, wakes, seed, .. } = self;
        Intake { rooms, output, timers, wakes, is_open, seed: *seed }
    }

    /// True if [`Intake::push_to_room`] should be called with a frame that has arrived and cannot wait.
    #[cfg(any(feature = "history", feature = "presence"))]
    pub(super) fn fits(&self, account: Account, limits: Limits<'_>) -> bool {
        self.output.queue.balances().of(account) < limits.for_offer(account, self.output.is_slow())
    }

    /// Queues an event that cannot wait and has no substitute. Closes a client that has too many of them.
    pub(super) fn push_notice(&mut self, encoding: &Encoding, now: Time, limits: Limits<'_>) {
        let limit = limits.for_offer(Account::Notices, self.output.is_slow());
        if self.output.queue.balances().of(Account::Notices) >= limit {
            self.abort(Close::slow(), now);
        }
        self.intake().push(RoomId::NONE, None, Account::Notices, encoding);
    }
}

// Rooms.
impl<G: Default> ClientState<G> {
    pub(super) fn is_in(&self, group: &[u8]) -> bool {
        self.rooms.is_in(group)
    }

    #[cfg(feature = "history")]
    pub(super) fn is_paused(&self, group: &Group) -> bool {
        self.rooms.get(group.as_bytes()).is_some_and(|room| room.flow == Flow::Paused)
    }

    /// Sets the time at which the room pauses, unless it is entered again.
    #[cfg(feature = "centrifuge")]
    pub(super) fn set_deadline(&mut self, group: &Group, deadline: Option<Time>) {
        let Some(room) = self.rooms.get_mut(group.as_bytes()) else { return };
        room.deadline = deadline;
        if let Some(deadline) = deadline {
            self.set_timer(Timer::Rooms, deadline);
        }
    }

    pub(super) fn guards(&self, group: &Group) -> Option<&G> {
        self.rooms.get(group.as_bytes()).map(|room| &room.guards)
    }

    #[cfg(feature = "presence")]
    pub(super) fn guards_mut(&mut self, group: &[u8]) -> Option<&mut G> {
        self.rooms.get_mut(group).map(|room| &mut room.guards)
    }

    pub(super) fn room_count(&self) -> usize {
        self.rooms.count()
    }

    #[cfg(feature = "history")]
    pub(super) fn all_guards(&self) -> impl Iterator<Item = &G> {
        self.rooms.guards()
    }

    /// Begins a call that enters `group`. The caller must end it with [`ClientState::end_entry`].
    pub(super) fn begin_entry(
        &mut self,
        group: &Group,
        options: &SocketOptions,
    ) -> Result<RoomId, ClientError> {
        if !self.accepts_frames() {
            return Err(ClientError::Closed);
        }
        if self.rooms.take_unknown_removal(group) {
            return Err(ClientError::Removed { group: group.clone() });
        }
        let max = options.max_groups;
        self.rooms.begin_call(group, max).ok_or(ClientError::TooManyGroups { max })
    }

    /// Fails if that call must not be completed.
    pub(super) fn check_entry(&mut self, group: &Group, id: RoomId) -> Result<(), ClientError> {
        if !self.accepts_frames() {
            return Err(ClientError::Closed);
        }
        if self.rooms.get(group.as_bytes()).is_none_or(|room| room.id != id) {
            self.rooms.take_unknown_removal(group);
            self.check_sender(group)?;
        }
        Ok(())
    }

    /// Completes a checked call, and returns the room's guards. Returns `None` if the handler has left the group.
    pub(super) fn commit_entry(&mut self, group: &Group, id: RoomId, flow: Flow) -> Option<&mut G> {
        self.rooms.commit_call(group, id, flow).map(|room| &mut room.guards)
    }

    /// Returns a count that changes whenever the client skips broadcasts because `group` is muted.
    pub(super) fn skipped_in(&self, group: &Group) -> u32 {
        self.rooms.get(group.as_bytes()).map_or(0, |room| room.skipped)
    }

    pub(super) fn end_entry(&mut self, group: &Group, id: RoomId) {
        self.rooms.end_call(group, id);
    }

    /// Ends a room, and discards its queued frames. Returns its guards.
    pub(super) fn leave(&mut self, group: &[u8]) -> Option<G> {
        let room = self.rooms.take(group)?;
        self.output.queue.discard(room.id);
        self.wakes.waiters = true;
        Some(room.guards)
    }

    /// Handles `remove_members`, and tells the client with `notice`. Returns the room's guards.
    pub(super) fn handle_removal(
        &mut self,
        group: &Group,
        notice: &Encoding,
        now: Time,
        limits: Limits<'_>,
    ) -> Option<G> {
        let guards = self.leave(group.as_bytes());
        self.rooms.add_removal(group, limits.options.max_groups);
        self.wakes.receiver = true;
        self.push_notice(notice, now, limits);
        guards
    }

    /// Handles `close_members`, and tells the client with `notice`. Returns the guards of all rooms.
    pub(super) fn handle_expulsion(&mut self, notice: &Encoding, close: Close, now: Time) -> Vec<G> {
        let is_first = !std::mem::replace(&mut self.is_expelled, true);
        self.input.clear();
        self.wakes.waiters = true;
        if is_first && !self.is_closed() && self.output.can_change_close() {
            self.output.queue.clear();
            if let Encoding::Frame(frame) = notice {
                self.output.queue.push(RoomId::NONE, Account::Notices, None, frame.clone());
            }
            self.set_close(close);
            self.set_timer(Timer::Drop, now + ABORT_LINGER);
        }
        self.rooms.take_all()
    }

    /// Fails if a removal forbids the client to send to `group`.
    pub(super) fn check_sender(&self, group: &Group) -> Result<(), ClientError> {
        if self.is_expelled || self.rooms.was_removed(group) {
            return Err(ClientError::Removed { group: group.clone() });
        }
        Ok(())
    }
}

// The handler: receiving, sending and closing.
impl<G: Default> ClientState<G> {
    /// Returns the next notice or message, `Some(None)` once there will be no more, or `None` if the caller must wait.
    pub(super) fn poll_incoming(
        &mut self,
        taking: Taking,
        now: Time,
        options: &SocketOptions,
    ) -> Option<Option<Taken>> {
        if let Some((group, notice)) = self.rooms.report() {
            if taking == Taking::InTurn {
                self.acknowledge_removal(&group);
            }
            return Some(Some(Taken::Notice(group, notice)));
        }
        if self.input.holds_enough(options) {
            return None;
        }
        let was_full = self.input.is_full();
        if self.input.is_next_stale(now) {
            self.drop_input(Close::input_unread());
        }
        let message = self.input.pop(taking, now, options);
        self.wakes.task |= was_full && !self.input.is_full();
        self.wakes.waiters |= message.is_none() && !self.accepts_frames();
        if message.is_none() && self.phase == Phase::Open {
            return None;
        }
        Some(message.map(|(frame, arrival)| Taken::Message(frame, arrival)))
    }

    /// The handler knows of the client's removal from `group`, so its next call may let the client in again.
    pub(super) fn acknowledge_removal(&mut self, group: &Group) {
        self.rooms.take_unknown_removal(group);
    }

    /// True if the handler may begin with a held message. Closes the connection if that is stale.
    pub(super) fn may_handle(&mut self, arrival: Arrival, now: Time) -> bool {
        if arrival.is_stale(now) {
            self.drop_input(Close::input_unread());
            return false;
        }
        !self.is_expelled
    }

    /// The handler has finished with a held message.
    pub(super) fn release(&mut self, arrival: Arrival, now: Time) {
        self.input.release(arrival, now);
        self.wakes.waiters |= !self.accepts_frames();
    }

    /// True while the handler may still act on a message of the client, unless a removal stops it.
    pub(super) fn has_unhandled_input(&self) -> bool {
        !self.is_expelled && self.input.has_unhandled()
    }

    /// Nobody can receive the unread messages any more.
    pub(super) fn handle_receiver_drop(&mut self) {
        self.wakes.task |= self.input.is_full();
        self.wakes.waiters = true;
        self.input.clear();
    }

    /// True if a producer that can wait may add a frame to `account`.
    pub(super) fn has_space(&self, account: Account, limits: Limits<'_>) -> Result<bool, ClientError> {
        if !self.accepts_frames() {
            return Err(ClientError::Closed);
        }
        Ok(self.output.queue.balances().of(account) < limits.for_waiter(account, self.output.is_slow()))
    }

    /// Records a broadcast in the client's name. Returns `true` if its receipt may be late.
    pub(super) fn handle_broadcast(&mut self, now: Time) -> bool {
        std::mem::replace(&mut self.pause_ends_at, now + BROADCAST_PAUSE) <= now
    }

    /// Queues a frame of the handler. It is written at once, because the client may be waiting for it. While further
    /// requests are queued, it keeps the write interval instead, so that their replies share a write.
    pub(super) fn send(&mut self, encoding: &Encoding) {
        self.intake().push(RoomId::NONE, None, Account::Sends, encoding);
        if self.input.has_queued() { self.output.schedule() } else { self.output.schedule_at_once() }
    }

    pub(super) fn expiry(&self) -> Option<Time> {
        self.timers.get(Timer::Expiry)
    }

    /// Returns `true` if that is a change.
    pub(super) fn set_expiry(&mut self, expiry: Option<Time>, farewell: Option<&'static Farewell>) -> bool {
        self.on_expiry = farewell;
        if expiry == self.expiry() {
            return false;
        }
        self.timers.clear(Timer::Expiry);
        if let Some(expiry) = expiry {
            self.set_timer(Timer::Expiry, expiry);
        }
        true
    }

    /// Makes `ping` the frame of every later ping. The first follows after a whole interval.
    #[cfg(feature = "centrifuge")]
    pub(super) fn set_ping(&mut self, ping: Encoded, now: Time, options: &SocketOptions) {
        self.output.own_ping = Some(ping);
        self.timers.reset(Timer::Ping, now + options.ping_interval);
    }

    /// True if the client is known to have frames left to read.
    #[cfg(feature = "centrifuge")]
    pub(super) fn is_reading(&self) -> bool {
        self.output.is_slow() || self.input.pongs() < self.output.pings()
    }

    /// Ends the client's messages, and closes the connection once the handler has finished with the earlier ones.
    pub(super) fn stop(&mut self, now: Time) {
        self.set_timer(Timer::Stop, now + STOP_GRACE);
        self.enter(Phase::Stopping);
    }

    /// True while the connection is open and lacks messages of a history that its queue does not hold.
    pub(super) fn is_catching_up(&self) -> bool {
        self.phase == Phase::Open && self.rooms.is_any_behind()
    }

    /// Closes the connection after the handler has ended. A stopping server's code makes the client reconnect.
    pub(super) fn handle_handler_end(&mut self, close: Close) {
        self.close(if self.phase == Phase::Stopping { Close::stopping() } else { close });
    }

    /// Closes the connection after the queued frames. Does nothing if it is closing already.
    pub(super) fn close(&mut self, close: Close) {
        if self.accepts_frames() {
            self.set_close(close);
        }
    }

    /// Closes the connection without the queued frames.
    pub(super) fn abort(&mut self, close: Close, now: Time) {
        // An earlier close frame would tell the client that it has received everything. A removal must remain final.
        if self.output.discard_queue() && !self.is_expelled {
            self.set_close(close);
        } else {
            self.close(close);
        }
        self.set_timer(Timer::Drop, now + ABORT_LINGER);
    }

    /// Sets or replaces the close frame, which must not have been offered to the stream.
    fn set_close(&mut self, close: Close) {
        self.end = Some((close.cause, close.code));
        self.output.close(close);
        self.enter(Phase::Closing);
    }

    fn enter(&mut self, phase: Phase) {
        self.phase = self.phase.max(phase);
        self.wakes.task = true;
        self.wakes.receiver = true;
        self.wakes.waiters = true;
    }

    fn set_timer(&mut self, timer: Timer, at: Time) {
        self.timers.set(timer, at);
        self.wakes.task = true;
    }
}
