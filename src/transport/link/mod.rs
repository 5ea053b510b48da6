//! A reliable session protocol that implements the [`Transport`](super::Transport) contract on top of ordered
//! connections that may break.
//!
//! [`Links`] is a sans-IO state machine: packets, connection events and the current time go in; effects and
//! packets come out. To write a transport, prefer [`Endpoint`](super::endpoint::Endpoint), which drives it.
//!
//! * A **raw connection** delivers packets whole and in order until it breaks. A break loses a suffix of the
//!   packets in flight.
//! * A **session** is the frame stream between two incarnations, from `peer_up` to `peer_down`. It can span
//!   several raw connections. There is at most one session per peer name, and an ended session never resumes.
//! * An **incarnation** is one start of a named node. The **scope** is the layer above the transport; it sends
//!   **frames** (messages), each on one of three priority **lanes**. The **driver** is the code that calls `Links` and
//!   does the I/O.
//! * A **control message** is a packet of this layer itself (`Hello`, `Ack`, `Ping`, ...). It is unrelated to the
//!   scope's frames on [`Lane::Control`](super::Lane::Control).
//!
//! # When a frame is sent again
//!
//! The protocol uses per-lane sequence numbers with cumulative acknowledgements, and go-back-N retransmission
//! on reconnect. The sender keeps each frame until it is acknowledged. **A frame is sent again only when its
//! session resumes on a new connection and the peer has not received it.** In the handshake each end reports
//! the last sequence number that it received on each lane; the other end discards everything up to that
//! number and retransmits the rest in order. A frame longer than [`LinkConfig::piece_bytes`] is split into
//! chunks that are numbered separately, so only its missing chunks are retransmitted.
//!
//! * There is no retransmission timer, and a frame is never written twice on one connection. If an
//!   acknowledgement is overdue, the sender reports the peer suspect and pings it.
//! * A receiver that detects a loss closes the connection, which leads to a reconnect and so to
//!   retransmission. It detects a loss from a gap in the sequence numbers or, at the end of a burst, from a
//!   ping, which carries the last numbers sent.
//! * A receiver drops a duplicate and acknowledges it again. It also repeats its acknowledgement when it is
//!   pinged.
//! * The TCP and NATS transports delay an acknowledgement until it can travel with a frame, for at most 25 ms or
//!   a twentieth of `suspect_after`.
//! * A frame is never sent again in another session. When a session ends, its unacknowledged frames are
//!   discarded; each may or may not have been delivered, and both scopes see `peer_down`.
//!
//! # Handshake
//!
//! The end with the lower [`NodeId`] is the leader. It alone chooses the connection and decides whether the
//! session resumes, so two connections opened simultaneously cannot lead to conflicting decisions.
//!
//! ```text
//!        leader                                   follower
//!   Hello ────────────────▶   ◀──────────────── Hello          name, incarnation, terms
//!   Ask   ────────────────▶                                    selects this connection
//!         ◀──────────────── Propose{session, received}         the follower's session, if any
//!   if both hold that session:
//!   Resume{received} ─────▶                                    both retransmit the missing frames
//!   otherwise:
//!   [peer_down(old)] Fresh ▶ [peer_down(old), peer_up]
//!   [peer_up]        ◀──── Up
//!   Up       ─────────────▶
//! ```
//!
//! Both ends thus end the old session before either reports the new one. An end writes frames only after it
//! has received `Up` or resumed the session, so both calls of `peer_up` have returned by then.
//!
//! A connection passes through these phases. A message that is not valid in the current phase closes it.
//!
//! ```text
//!   Greeting ──Hello──▶ Asked (leader) ──Propose──▶ Live, or Offered ──Up──▶ Live ──▶ Closing ──▶ gone
//!       │        │  └─▶ Ready (follower) ──Ask──▶ Proposed ──Resume/Fresh──▶ Live
//!       │        └────▶ Probing: the name already has a connection, which is pinged to see if it is alive
//!       │               (at most one per name; a later connection replaces an earlier one)
//!       └─▶ Closing: refused
//! ```
//!
//! # Session states
//!
//! ```text
//!                      no acknowledgement or no reply to a ping
//!                      for suspect_after, or connection lost
//!   (none) ──Up──▶ up ──────────────────────────────────────────▶ suspect
//!                  │ ◀────────────────────────────────────────── │
//!                  │   acknowledgement progress, any packet if   │
//!                  │   nothing is outstanding, or resumption     │
//!                  └──────────────────▶ down ◀───────────────────┘
//! ```
//!
//! A session goes down after `ping_timeout` of silence, `reconnect_grace` without a connection or
//! `stall_timeout` without acknowledgement progress; on `Down` from the peer; or when a newer incarnation of
//! the peer connects. [`DownReason`] lists all causes.
//!
//! # Two nodes with the same name
//!
//! A node's incarnation is *fixed* once its first session has begun or its driver has called
//! [`Links::settle`]. It cannot change afterwards. When a new connection claims a name that is in use:
//!
//! * A higher incarnation is a restart. The old session ends immediately.
//! * A lower incarnation, or an equal one that is not fixed, causes a ping on the existing connection. If
//!   the ping is answered, the newcomer is refused with [`Refusal::Superseded`].
//! * If the ping is not answered, or there is no connection to ping, the newcomer is taken for a restart
//!   whose clock went backwards. If it is not fixed, it is refused with [`Refusal::Known`] and picks a
//!   higher incarnation. If it is fixed, it is accepted as it is.
//!
//! # Driving the state machine
//!
//! 1. Feed inputs (`handle_*`).
//! 2. Carry out **all** effects in order ([`Links::poll_effect`]).
//! 3. Write packets ([`Links::poll_dirty`], [`Links::poll_output`]).
//! 4. Sleep until [`Links::poll_timeout`] or the next input.
//!
//! Step 2 must precede step 3: `Up` and `Ack` assert that the local scope has been informed, so they must
//! not leave before it has.
//!
//! A session accepts frames from the moment the driver takes its [`Effect::Up`] until the state machine ends
//! it, which is before the driver takes its [`Effect::Down`]. One input can replace a session with another to
//! the same peer, but a frame that the scope meant for the old session never enters the new one.

// Terms, beside those above and in `transport/mod.rs`:
//
// * `raw` identifies a connection. Its *name* is the node name in the peer's `Hello`, and *admission* decides whether
//   it may serve that name. It is *dirty* if it may have output.
// * A second connection for a name is *parked* while a ping, the *probe*, tests whether the selected one is alive.
// * A *chunk* is a part of a long frame, or a whole frame that was not split.
// * A session is *silent* if no packet arrives, and *stalled* if its outstanding chunks are not acknowledged.

mod ack;
pub(crate) mod chunks;
mod config;
mod dirty;
mod effect;
mod effect_queue;
mod excluded;
mod handshake;
mod identity;
mod known;
mod live;
mod liveness;
mod log_once;
pub(crate) mod packet;
mod raw;
mod round_trip;
mod rules;
mod selection;
mod session;
mod shared;
mod timers;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::BytesMut;

use crate::runtime::sync::modelled::MutexGuard;
use crate::transport::{Frame, SendError, Terms};
use crate::types::{NodeId, Peer};
#[cfg(any(test, feature = "tcp-no-provider", feature = "nats-no-provider"))]
use ack::AckDelay;
use effect_queue::EffectQueue;
use excluded::ExcludedPeers;
use identity::Identity;
use known::KnownIncarnations;
use log_once::LogOnce;
use packet::{ControlMessage, Decoded, LINK_VERSION, PacketError};
use raw::{Phase, RawConnections};
use selection::Selection;
use session::{Accepted, FastPath, Session};
use shared::Sessions;
use timers::{Timer, Timers};

pub use config::LinkConfig;
pub use effect::{DownReason, Effect, LinkStats, Output, Refusal};
pub use packet::Packet;
pub(crate) use round_trip::LinkSample;
pub use rules::{LinkMutation, LinkRules};
pub(crate) use shared::Arrived;
#[cfg(feature = "tcp-no-provider")]
pub(crate) use shared::{OutputLimit, SessionOutput};

/// Monotonic time, measured from an arbitrary origin that the driver chooses.
pub type Time = Duration;

/// The local identifier of a raw connection. The driver chooses it and must never reuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RawId(pub u64);

/// The link-layer state machine of one node: all its connections and sessions.
///
/// The methods fall into getters, inputs (`handle_*`), commands and outputs (`poll_*`). See the [module
/// documentation](self) for the order in which to call them.
#[derive(Debug)]
#[cfg_attr(feature = "testing", derive(Clone))]
pub struct Links {
    identity: Identity,
    stopped: bool,
    config: LinkConfig,
    rules: LinkRules,
    timers: Timers,
    raws: RawConnections,
    selection: Selection,
    sessions: Sessions,
    known: KnownIncarnations,
    excluded: ExcludedPeers,
    effects: EffectQueue,
    /// The buffer from which the heads of outgoing packets are allocated.
    scratch: BytesMut,
    /// The latest session id that this node has chosen as the leader of a handshake.
    last_session: u64,
    /// The token of the latest ping, on any connection.
    last_token: u64,
    stats: LinkStats,
    warnings: LogOnce,
}

// Getters.
impl Links {
    /// Creates a state machine without connections.
    ///
    /// The incarnation of `me` may be raised until the first session begins or [`Links::settle`] is called.
    pub fn new(me: Peer, terms: Terms, config: LinkConfig) -> Self {
        let config = config.bounded();
        Self {
            identity: Identity::new(me, terms, config.max_frame),
            stopped: false,
            config,
            rules: LinkRules::all(),
            timers: Timers::default(),
            raws: RawConnections::default(),
            selection: Selection::default(),
            sessions: Sessions::default(),
            known: KnownIncarnations::default(),
            excluded: ExcludedPeers::default(),
            effects: EffectQueue::default(),
            scratch: BytesMut::new(),
            last_session: 0,
            last_token: 0,
            stats: LinkStats::default(),
            warnings: LogOnce::default(),
        }
    }

    /// Lets acknowledgements wait for other output, for a network on which each write is costly.
    #[cfg(any(test, feature = "tcp-no-provider", feature = "nats-no-provider"))]
    pub(crate) fn delay_acks(&mut self) {
        self.timers.acks_mut().set_delay(AckDelay::within(&self.config));
    }

    /// Keeps a session without a connection past `reconnect_grace`, for one more dial and its handshake. This is for a
    /// network that notices the end of an outage only by dialling every `interval`. Without the margin, an outage just
    /// shorter than `reconnect_grace` would end the session.
    pub(crate) fn allow_last_dial(&mut self, interval: Duration) {
        let handshake = self.config.resume_interval();
        self.timers.set_redial_margin(interval.min(self.config.reconnect_grace) + handshake);
    }

    #[cfg(feature = "cache")]
    pub(crate) fn config(&self) -> &LinkConfig {
        &self.config
    }

    /// Installs a deliberate bug, so that a test can verify that the checkers detect it.
    #[cfg(feature = "testing")]
    pub(crate) fn set_rules(&mut self, rules: LinkRules) {
        self.rules = rules;
    }

    /// Returns the id of the session with this incarnation of the peer.
    #[cfg(feature = "testing")]
    pub(crate) fn session_id(&self, peer: &Peer) -> Option<u64> {
        self.session(peer).map(|session| session.id)
    }

    /// Returns the local node's name and current incarnation.
    pub fn me(&self) -> &Peer {
        self.identity.me()
    }

    /// Returns the counters accumulated since creation.
    pub fn stats(&self) -> LinkStats {
        self.stats
    }

    /// Returns the peers that have a session, including suspect ones.
    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.sessions.peers()
    }

    /// Returns `true` if there is a session with this incarnation of the peer.
    pub fn is_up(&self, peer: &Peer) -> bool {
        self.session(peer).is_some()
    }

    /// Returns `true` if a connection has been selected for `node`, so that it need not be dialled.
    pub fn has_connection(&self, node: &NodeId) -> bool {
        self.selection.current(node).is_some()
    }

    /// Returns the connection that currently carries the session with `node`, if any.
    pub fn connection(&self, node: &NodeId) -> Option<RawId> {
        self.sessions.get(node)?.raw
    }

    /// Returns `true` if the session with `node` has lost its connection and can still resume.
    pub(crate) fn is_resuming(&self, node: &NodeId) -> bool {
        self.sessions.get(node).is_some_and(|session| session.raw.is_none())
    }

    /// Returns all connections on which `node` has identified itself.
    pub(crate) fn connections_of(&self, node: &NodeId) -> impl Iterator<Item = RawId> {
        self.raws.of_node(node)
    }

    /// Returns `true` if the connection is unknown, or is only waiting for [`Links::poll_output`] to return
    /// [`Output::Close`].
    pub fn is_closing(&self, raw: RawId) -> bool {
        self.raws.get(raw).is_none_or(|state| state.phase == Phase::Closing)
    }

    /// Returns `true` if both ends have confirmed the session with `node`, so that frames can be written.
    pub fn is_linked(&self, node: &NodeId) -> bool {
        self.sessions.get(node).is_some_and(|session| session.confirmed)
    }

    /// Returns the number of queued and unacknowledged frames for `peer`, counting each chunk of a split
    /// frame. Returns 0 if there is no session.
    pub fn queued(&self, peer: &Peer) -> usize {
        self.session(peer).map_or(0, |session| session.queued())
    }

    /// Returns when `peer` was last connected, or `None` if it is not [excluded](Links::exclude).
    pub(crate) fn excluded_seen_at(&self, peer: &Peer) -> Option<Time> {
        self.excluded.seen_at(peer)
    }

    /// Returns `true` if `refusal` of `node` follows from [`Links::exclude`].
    pub(crate) fn is_exclusion(&self, node: &NodeId, refusal: &Refusal) -> bool {
        self.excluded.has_name(node) && *refusal == self.identity.exclusion()
    }

    /// Locks the session with exactly this incarnation of the peer.
    fn session(&self, peer: &Peer) -> Option<MutexGuard<'_, Session>> {
        self.sessions.get(&peer.node).filter(|session| session.peer == *peer)
    }
}

// Inputs.
impl Links {
    /// Registers a new raw connection, dialled by either end, and begins its handshake.
    pub fn handle_opened(&mut self, raw: RawId, now: Time) {
        self.timers.advance(now);
        self.raws.open(raw);
        if self.stopped {
            self.raws.set_phase(raw, Phase::Closing);
            self.raws.mark_dirty(raw);
            return;
        }
        let hello = self.identity.hello();
        self.raws.send_control(raw, &ControlMessage::Hello(hello));
        self.set_raw_timer(raw, Some(self.timers.now() + self.config.handshake_timeout));
    }

    /// Registers a connection whose remote end has been authenticated as `node`.
    ///
    /// Like [`Links::handle_opened`], but a `Hello` with any other name closes the connection.
    pub fn handle_opened_as(&mut self, raw: RawId, node: NodeId, now: Time) {
        self.handle_opened(raw, now);
        if let Some(state) = self.raws.get_mut(raw) {
            state.authenticated = Some(node);
        }
    }

    /// Processes a packet received on `raw`. Packets on unknown or closing connections are ignored.
    pub fn handle_packet(&mut self, raw: RawId, packet: Packet, now: Time) {
        self.timers.advance(now);
        self.on_packet(raw, packet);
        if self.selection.has_vacancy() {
            self.readmit();
        }
    }

    /// Handles an ordinary chunk or acknowledgement within the session that `raw` carries. All other packets go to
    /// `on_any_packet`.
    fn on_packet(&mut self, raw: RawId, packet: Packet) {
        let Some(state) = self.raws.get(raw).filter(|state| state.phase != Phase::Closing) else { return };
        let session = match &state.peer {
            Some(peer) if state.phase == Phase::Live => self.sessions.get_mut(&peer.node),
            Some(_) | None => None,
        };
        let Some(session) = session.filter(|session| session.raw == Some(raw)) else {
            return self.on_any_packet(raw, packet);
        };
        match session.try_fast_path(packet, &self.config, self.timers.acks().delay(), self.timers.now()) {
            FastPath::Chunk(Accepted { frame, is_urgent }) => {
                if let Some(frame) = frame {
                    self.effects.push(Effect::Frame(session.peer.clone(), frame));
                }
                self.schedule_ack(raw, is_urgent, self.timers.now());
            }
            FastPath::Acknowledgement => {}
            FastPath::Declined(packet) => self.on_any_packet(raw, packet),
        }
    }

    /// Schedules the acknowledgement of a chunk that arrived on `raw`: at once if it is `urgent`, and otherwise at
    /// the timer for delayed acknowledgements.
    pub(crate) fn schedule_ack(&mut self, raw: RawId, urgent: bool, now: Time) {
        if urgent {
            self.raws.mark_dirty(raw);
        } else {
            self.timers.acks_mut().arm(now);
        }
    }

    /// Decodes and dispatches a packet that [`Session::try_fast_path`] has not handled.
    #[inline(never)]
    fn on_any_packet(&mut self, raw: RawId, packet: Packet) {
        match packet::decode(packet, self.config.max_frame) {
            Ok(Decoded::Chunk { number, chunk }) => self.on_chunk(raw, number, chunk),
            Ok(Decoded::Control(message)) => self.on_control(raw, message),
            Err(error @ PacketError::UnknownKind(_)) => {
                self.stats.unknown += 1;
                self.log(raw, "unknown", error);
            }
            Err(PacketError::OtherVersion(theirs)) => {
                self.refuse(raw, Refusal::LinkVersion { theirs, ours: LINK_VERSION });
            }
            Err(error @ (PacketError::Malformed | PacketError::TooLarge)) => {
                self.stats.malformed += 1;
                self.log(raw, "malformed", error);
                self.abort_raw(raw);
            }
        }
    }

    /// Logs an invalid packet, once per peer and cause.
    fn log(&mut self, raw: RawId, cause: &'static str, error: PacketError) {
        let node = self.session_on(raw).map(|session| session.peer.node.clone());
        if self.warnings.first_occurrence(node.as_ref(), cause) {
            let peer = self.raws.peer_of(raw);
            tracing::warn!(me = %self.identity.me(), peer = ?peer, %error, "invalid packet; repeats are only counted");
        }
    }

    /// Processes the loss of a raw connection. Unknown connections are ignored.
    pub fn handle_closed(&mut self, raw: RawId, now: Time) {
        self.timers.advance(now);
        self.release(raw);
        self.forget(raw);
        self.readmit();
    }

    /// Fires the timers that are due. Call this whenever `now` has reached [`Links::poll_timeout`].
    pub fn handle_timeout(&mut self, now: Time) {
        self.timers.advance(now);
        let now = self.timers.now();
        if self.timers.acks_mut().fire(now) {
            // Sessions with unwritten chunks are flushed too. A connection's reader task postpones the writes that the
            // scope's frame callback causes until that callback returns, and the callback may be stuck.
            let owing = self.sessions.values_mut().filter(|session| session.has_output());
            for raw in owing.filter_map(|session| session.raw) {
                self.raws.mark_dirty(raw);
                // More chunks are likely to arrive. If the timer is armed already, they need not wake the driver to arm
                // it.
                self.timers.acks_mut().arm_in_advance(now);
            }
        }
        while let Some(timer) = self.timers.pop_due() {
            match timer {
                Timer::Raw(raw) => self.on_raw_timer(raw),
                Timer::Session(node) => self.on_session_timer(&node),
            }
            self.readmit();
        }
    }

    /// Fixes the local incarnation. Call this before exposing it outside the state machine.
    pub fn settle(&mut self) {
        self.identity.fix();
    }
}

// Commands.
impl Links {
    /// Queues a frame for `to`.
    ///
    /// # Errors
    ///
    /// * [`SendError::NoLink`] if there is no session with `to`, or the driver has not yet taken the session's
    ///   [`Effect::Up`]. Until then the scope does not know of the new session, so the frame can only be meant for the
    ///   previous one.
    /// * [`SendError::TooLarge`] if the frame exceeds [`LinkConfig::max_frame`].
    /// * [`SendError::Busy`] if the queue is full. [`Effect::Room`] signals when to retry.
    pub fn try_send(&mut self, to: &Peer, frame: Frame, now: Time) -> Result<(), SendError> {
        self.timers.advance(now);
        self.try_send_at(to, frame, || now)
    }

    /// Queues a frame like [`Links::try_send`], but calls `clock` only if no frame is outstanding for `to`.
    /// Use it where reading the clock is costly.
    ///
    /// # Errors
    ///
    /// The same as [`Links::try_send`].
    pub fn try_send_at(
        &mut self,
        to: &Peer,
        frame: Frame,
        clock: impl FnOnce() -> Time,
    ) -> Result<(), SendError> {
        let enqueued = self.enqueue(to, frame, clock)?;
        self.handle_enqueued(to, enqueued);
        Ok(())
    }

    /// Ends the session with `peer`, if there is one, and discards its queued frames.
    pub fn disconnect(&mut self, peer: &Peer, now: Time) {
        self.timers.advance(now);
        if self.is_up(peer) {
            self.down(&peer.node, DownReason::Goodbye);
            self.readmit();
        }
    }

    /// Ends the session with `peer`, and refuses that incarnation's later handshakes with [`Refusal::Protocol`].
    ///
    /// The peer sees an orderly shutdown. If it saw this node vanish, it would wait for its return, and could lose its
    /// majority.
    pub(crate) fn exclude(&mut self, peer: &Peer, now: Time) {
        self.excluded.record(peer, now);
        let connection = self.session(peer).and_then(|session| Some((session.raw?, session.sent())));
        if let Some((raw, sent)) = connection {
            self.raws.send_control(raw, &ControlMessage::Ping { token: packet::LEAVING_TOKEN, sent });
        }
        self.disconnect(peer, now);
    }

    /// Ends all sessions. Each session that has a connection writes its queued frames and then `Down`.
    ///
    /// Pending effects are discarded and no new ones follow. Keep writing until every connection has returned
    /// [`Output::Close`].
    pub fn shutdown(&mut self, now: Time) {
        self.timers.advance(now);
        self.stopped = true;
        for session in std::mem::take(&mut self.sessions).values_mut() {
            let Some(raw) = session.raw.and_then(|raw| self.raws.get_mut(raw)) else { continue };
            if let Some(ack) = session.take_ack() {
                raw.out.push_back(ack);
            }
            while session.confirmed
                && let Some((number, chunk)) = session.next_chunk()
            {
                raw.out.push_back(packet::encode_chunk(number, chunk, &mut self.scratch));
            }
            if session.confirmed || !session.outstanding() {
                let leaving = ControlMessage::Ping { token: packet::LEAVING_TOKEN, sent: session.sent() };
                raw.out.push_back(packet::encode_control(&leaving));
            }
            raw.out.push_back(packet::encode_control(&ControlMessage::Down));
        }
        self.raws.close_all();
        self.timers.cancel_all();
        self.selection.clear();
        self.effects.clear();
    }
}

// Outputs.
impl Links {
    pub(crate) fn has_effects(&self) -> bool {
        !self.effects.is_empty()
    }

    /// Returns `true` if [`Links::poll_dirty`] would return a connection.
    pub(crate) fn has_output(&self) -> bool {
        self.raws.has_dirty()
    }

    /// Takes the next effect. All effects taken earlier must have been carried out.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        let effect = self.effects.pop()?;
        if let Effect::Up(peer) = &effect {
            self.mark_reported(peer);
        }
        Some(effect)
    }

    /// Takes a batch of effects. All effects taken earlier must have been carried out.
    ///
    /// Call this until it returns an empty batch. An [`Effect::Up`] is always the first of its batch, so the
    /// effects that precede it have been carried out when its session starts to accept frames.
    pub fn take_effects(&mut self) -> VecDeque<Effect> {
        if !self.effects.has_up() {
            return self.effects.take_all();
        }
        let taken = self.effects.take_until_next_up();
        if let Some(Effect::Up(peer)) = taken.front() {
            self.mark_reported(peer);
        }
        taken
    }

    /// Lets the session with `peer` accept frames, now that the driver has taken an `Effect::Up` for it. Does nothing
    /// if a later `Up` for the same name is still queued: that one announces the current session, which must wait for
    /// it.
    fn mark_reported(&mut self, peer: &Peer) {
        if self.effects.has_up_of(&peer.node) {
            return;
        }
        if let Some(session) = self.sessions.get_mut(&peer.node)
            && session.peer == *peer
        {
            session.reported = true;
        }
    }

    /// Takes a connection that may have output. It is returned once, so call [`Links::poll_output`] on it
    /// until that yields no more packets.
    pub fn poll_dirty(&mut self) -> Option<RawId> {
        self.raws.pop_dirty()
    }

    /// Returns the next action on `raw`. Carry out all effects first.
    ///
    /// Pass `frames: false` while the connection's write buffer is full. The session's frames are then held
    /// back, but control messages are still returned: they are few and must not be delayed.
    pub fn poll_output(&mut self, raw: RawId, frames: bool) -> Output {
        let Some(state) = self.raws.get_mut(raw) else { return Output::Idle };
        if let Some(packet) = state.out.pop_front() {
            return Output::Packet(packet);
        }
        if let Some(token) = state.pong.take() {
            return Output::Packet(packet::encode_control(&ControlMessage::Pong { token }));
        }
        match state.phase {
            Phase::Closing => {
                self.forget(raw);
                Output::Close
            }
            Phase::Live => self.poll_session(raw, frames).map_or(Output::Idle, Output::Packet),
            Phase::Greeting
            | Phase::Probing { .. }
            | Phase::Ready
            | Phase::Asked
            | Phase::Proposed { .. }
            | Phase::Offered { .. } => Output::Idle,
        }
    }

    /// Returns when [`Links::handle_timeout`] must be called next, or `None` if no timer is set.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.timers.next_due()
    }

    /// Returns the next packet of the session on `raw`: a pending acknowledgement first, and otherwise the next chunk,
    /// if `frames` is true and the peer has confirmed the session.
    fn poll_session(&mut self, raw: RawId, frames: bool) -> Option<Packet> {
        let node = &self.raws.get(raw)?.peer.as_ref()?.node;
        let session = self.sessions.get_mut(node).filter(|session| session.raw == Some(raw))?;
        let ack = session.take_ack();
        if ack.is_some() || !frames || !session.confirmed {
            return ack;
        }
        let (number, chunk) = session.next_chunk()?;
        Some(packet::encode_chunk(number, chunk, &mut self.scratch))
    }
}
