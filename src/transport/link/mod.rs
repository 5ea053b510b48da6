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
//! * A **control message** is a packet of this layer itself (`Hello`, `Ack`, `Ping`, ...). It is unrelated to
//!   the router's frames on [`Lane::Control`](super::Lane::Control).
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
//! * A receiver drops a duplicate and acknowledges it again.
//! * A frame is never sent again in another session. When a session ends, its unacknowledged frames are
//!   discarded; each may or may not have been delivered, and both routers see `peer_down`.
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
//! A node's incarnation is *settled* once its first session has begun or its driver has called
//! [`Links::settle`]. It cannot change afterwards. When a new connection claims a name that is in use:
//!
//! * A higher incarnation is a restart. The old session ends immediately.
//! * A lower incarnation, or an equal one that is not settled, causes a ping on the existing connection. If
//!   the ping is answered, the newcomer is refused with [`Refusal::Superseded`].
//! * If the ping is not answered, or there is no connection to ping, the newcomer is taken for a restart
//!   whose clock went backwards. If it is not settled, it is refused with [`Refusal::Known`] and picks a
//!   higher incarnation. If it is settled, it is accepted as it is.
//!
//! # Driving the state machine
//!
//! 1. Feed inputs (`handle_*`).
//! 2. Carry out **all** effects in order ([`Links::poll_effect`]).
//! 3. Write packets ([`Links::poll_dirty`], [`Links::poll_output`]).
//! 4. Sleep until [`Links::poll_timeout`] or the next input.
//!
//! Step 2 must precede step 3: `Up` and `Ack` assert that the local router has been informed, so they must
//! not leave before it has.
//!
//! A session accepts frames from the moment the driver takes its [`Effect::Up`] until the state machine ends
//! it, which is before the driver takes its [`Effect::Down`]. One input can replace a session with another to
//! the same peer, but a frame that the router meant for the old session never enters the new one.

pub(crate) mod chunks;
mod dirty;
mod log_once;
pub(crate) mod packet;
mod rules;
mod session;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};

use chunks::Chunk;
use dirty::Dirty;
use log_once::LogOnce;
pub use packet::Packet;
use packet::{ControlMessage, Decoded, Hello, LINK_VERSION, PacketError, PerLane};
pub use rules::{LinkMutation, LinkRules};
use session::{Due, Session};

use super::{Frame, SendError, Terms};
use crate::types::{Incarnation, NodeId, Peer};

/// Monotonic time, measured from an arbitrary origin that the driver chooses.
pub type Time = Duration;

/// The limit on names whose highest incarnation is remembered. Names with a session are never evicted.
const KNOWN_NAMES: usize = 16_384;

/// The local identifier of a raw connection. The driver chooses it and must never reuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RawId(pub u64);

/// Timeouts and size limits for links. All nodes of a scope should use the same values.
///
/// Durations are clamped to between 1 ms and 365 days.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkConfig {
    /// How long outstanding frames may go without acknowledgement progress, or a ping without a reply, before
    /// the peer is reported suspect. Default: 500 ms.
    pub suspect_after: Duration,
    /// How long a peer may be silent before it is pinged. Default: 1 s.
    ///
    /// `None` disables pings on idle links. Use it only if the network reports every broken connection.
    pub ping_interval: Option<Duration>,
    /// How long a peer may be silent before it is reported down. Must exceed `ping_interval`. Default: 3 s.
    ///
    /// Without a `ping_interval`, silence counts only while an acknowledgement or a ping reply is due.
    pub ping_timeout: Duration,
    /// How long a session survives without a connection. A shorter outage loses no frames. Default: 2 s.
    pub reconnect_grace: Duration,
    /// How long outstanding frames may go without acknowledgement progress before the peer is reported down,
    /// even if it answers pings. Default: 10 s.
    pub stall_timeout: Duration,
    /// How long each step of the handshake may take before the connection is closed. Default: 3 s.
    pub handshake_timeout: Duration,
    /// The limit on queued and unacknowledged frames, per peer and lane. Each chunk of a split frame counts
    /// as one. Default: 8192.
    pub queue_frames: usize,
    /// The limit on queued and unacknowledged bytes per peer. Default: 64 MiB.
    ///
    /// The data and bulk lanes share one such budget, and the control lane has its own. An empty lane always
    /// accepts one frame of up to `max_frame` bytes.
    pub queue_bytes: usize,
    /// The chunk size, in bytes, into which longer frames are split. Default: unlimited.
    ///
    /// Splitting lets higher-priority frames overtake a long one, and lets a slow peer acknowledge progress
    /// before the whole frame has arrived. The two ends may use different values.
    pub piece_bytes: usize,
    /// The maximum frame length (head plus body) in bytes. Default: 1 GiB + 1 MiB, which fits the largest
    /// payload that a scope can allow.
    ///
    /// Nodes with different values refuse each other, because each must accept every frame that the other may
    /// send. A rolling restart that changes this value therefore partitions the cluster until it completes.
    pub max_frame: usize,
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            suspect_after: Duration::from_millis(500),
            ping_interval: Some(Duration::from_secs(1)),
            ping_timeout: Duration::from_secs(3),
            reconnect_grace: Duration::from_secs(2),
            stall_timeout: Duration::from_secs(10),
            handshake_timeout: Duration::from_secs(3),
            queue_frames: 8192,
            queue_bytes: 64 << 20,
            piece_bytes: usize::MAX,
            max_frame: (1 << 30) + (1 << 20),
        }
    }
}

impl LinkConfig {
    /// Clamps all durations. A zero timer would fire in an endless loop, and a huge one would overflow.
    fn bounded(mut self) -> Self {
        let waits = [
            &mut self.suspect_after,
            &mut self.ping_timeout,
            &mut self.reconnect_grace,
            &mut self.stall_timeout,
            &mut self.handshake_timeout,
        ];
        for wait in waits.into_iter().chain(&mut self.ping_interval) {
            *wait = (*wait).clamp(Duration::from_millis(1), Duration::from_secs(365 * 86_400));
        }
        self
    }
}

/// The reason why a handshake was refused.
///
/// Both ends see the same value: `ours` always belongs to the refusing node and `theirs` to the refused node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The nodes belong to different scopes.
    #[error("scope mismatch: the refused node has {theirs:?}, the refusing node has {ours:?}")]
    Scope {
        /// The scope of the refused node.
        theirs: String,
        /// The scope of the refusing node.
        ours: String,
    },
    /// The nodes use different numbers of ring tokens per node.
    #[error(
        "`vnodes` mismatch: the refused node has a ring of {theirs} tokens per node, the refusing node has \
         {ours}"
    )]
    Vnodes {
        /// The token count of the refused node.
        theirs: u32,
        /// The token count of the refusing node.
        ours: u32,
    },
    /// The nodes use different major versions of the wire protocol.
    #[error("protocol version mismatch: the refused node has {theirs}, the refusing node has {ours}")]
    Protocol {
        /// The protocol version of the refused node.
        theirs: u16,
        /// The protocol version of the refusing node.
        ours: u16,
    },
    /// The nodes use different versions of the link layer.
    #[error("link version mismatch: the refused node has {theirs}, the refusing node has {ours}")]
    LinkVersion {
        /// The link version of the refused node.
        theirs: u8,
        /// The link version of the refusing node.
        ours: u8,
    },
    /// Another live node holds the refused node's name.
    #[error("incarnation {theirs} was refused: its node name is in use by live incarnation {live}")]
    Superseded {
        /// The incarnation of the refused node.
        theirs: Incarnation,
        /// The incarnation of the node that holds the name.
        live: Incarnation,
    },
    /// The name has already been seen with an equal or higher incarnation. The refused node should retry with
    /// a higher one.
    #[error("incarnation {theirs} is stale: its node name was already seen with incarnation {incarnation}")]
    Known {
        /// The incarnation of the refused node.
        theirs: Incarnation,
        /// The highest incarnation seen under this name.
        incarnation: Incarnation,
    },
    /// The nodes have different values of [`LinkConfig::max_frame`].
    #[error("`max_frame` mismatch: the refused node allows {theirs} bytes, the refusing node {ours}")]
    MaxFrame {
        /// The limit of the refused node, in bytes.
        theirs: u64,
        /// The limit of the refusing node, in bytes.
        ours: u64,
    },
}

/// The reason why a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DownReason {
    /// The session had no connection for `reconnect_grace`.
    NoConnection,
    /// Nothing was received for `ping_timeout`.
    Silent,
    /// No frame was acknowledged for `stall_timeout` on one connection, or for the sum of `stall_timeout`,
    /// `ping_timeout` and `reconnect_grace` across reconnects.
    Stalled,
    /// The peer ended the session or shut down, or the driver called [`Links::disconnect`].
    Goodbye,
    /// The handshake showed that the peer no longer holds this session.
    Forgotten,
    /// Another incarnation of the peer replaced this one.
    Reborn,
    /// The peer violated the protocol: it sent an impossible acknowledgement, or chunks that add up to more
    /// than `max_frame`.
    Broken,
}

/// An action that the driver must carry out. Effects must be carried out in the order in which they are
/// returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Call [`Inbound::peer_up`](super::Inbound::peer_up).
    Up(Peer),
    /// Call [`Inbound::peer_suspect`](super::Inbound::peer_suspect).
    Suspect(Peer),
    /// Call [`Inbound::peer_resumed`](super::Inbound::peer_resumed).
    Resumed(Peer),
    /// Call [`Inbound::peer_down`](super::Inbound::peer_down).
    Down(Peer, DownReason),
    /// Deliver the frame with [`Inbound::frame`](super::Inbound::frame).
    Frame(Peer, Frame),
    /// Wake the senders that got [`SendError::Busy`] for this peer: its queues may have capacity again.
    Room(Peer),
    /// One of the two ends refused the handshake. Redialling helps only after [`Refusal::Known`].
    Refused {
        /// The refused connection.
        raw: RawId,
        /// The name of the remote node, if known.
        node: Option<NodeId>,
        /// The reason for the refusal.
        refusal: Refusal,
    },
    /// Another live node holds the local node's name. The driver should stop.
    Superseded {
        /// The incarnation of the node that holds the name.
        live: Incarnation,
    },
    /// [`Links::me`] now has a higher incarnation. Occurs only before the incarnation is settled.
    Reborn,
}

/// The next action on a connection, as returned by [`Links::poll_output`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Write this packet.
    Packet(Packet),
    /// Flush and close the connection. [`Links`] has already forgotten it.
    Close,
    /// There is nothing to write at present.
    Idle,
}

/// Counters of link-layer faults and recoveries, summed over all peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkStats {
    /// Packets that were undecodable or exceeded `max_frame`. Each closed its connection.
    pub malformed: u64,
    /// Packets of a kind unknown to this version. They were ignored.
    pub unknown: u64,
    /// Packets that were not valid in the connection's phase. Each closed its connection.
    pub unexpected: u64,
    /// Frames or chunks that arrived more than once. The duplicates were dropped.
    pub duplicates: u64,
    /// Gaps detected in the sequence numbers. Each closed its connection to trigger retransmission.
    pub gaps: u64,
    /// Times that a session resumed on a new connection.
    pub resumed: u64,
    /// Sessions that ended with [`DownReason::Stalled`].
    pub stalled: u64,
    /// Handshakes that claimed a name other than the authenticated one. Each closed its connection.
    pub impostors: u64,
}

/// The handshake phase of a connection. The module documentation shows the transitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waiting for the peer's `Hello`.
    Greeting,
    /// The name already has the connection `of`, which was pinged with `token`. `asked` records that the
    /// leader's `Ask` arrived during the wait.
    Probing { token: u64, of: RawId, asked: bool },
    /// Follower: admitted, and waiting for `Ask`.
    Ready,
    /// Leader: sent `Ask`, and waiting for `Propose`.
    Asked,
    /// Follower: sent `Propose`, and waiting for `Resume` or `Fresh`.
    Proposed { session: Option<u64> },
    /// Leader: sent `Fresh`, and waiting for `Up`.
    Offered { session: u64 },
    /// Carries a session.
    Live,
    /// Ignores input, and closes once the queued packets are written.
    Closing,
}

/// The state of one raw connection.
#[derive(Debug)]
#[cfg_attr(feature = "testing", derive(Clone))]
struct RawConnection {
    phase: Phase,
    /// The identity from the peer's `Hello`.
    peer: Option<Peer>,
    /// The name that the underlying connection authenticated, if any.
    authenticated: Option<NodeId>,
    /// True if the peer's incarnation can no longer change.
    settled: bool,
    /// Packets that are written before any frame of the session.
    out: VecDeque<Packet>,
    /// The token of the latest unanswered ping. Keeping only one bounds the memory spent on a peer that pings
    /// but never reads.
    pong: Option<u64>,
    /// The deadline of the handshake step or of the probe.
    timer: Option<Time>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Raw(RawId),
    Session(NodeId),
}

/// The link-layer state machine of one node: all its connections and sessions.
///
/// The methods fall into getters, inputs (`handle_*`), commands and outputs (`poll_*`). See the [module
/// documentation](self) for the order in which to call them.
#[derive(Debug)]
#[cfg_attr(feature = "testing", derive(Clone))]
pub struct Links {
    me: Peer,
    /// True once the incarnation in `me` can no longer change.
    settled: bool,
    stopped: bool,
    terms: Terms,
    config: LinkConfig,
    rules: LinkRules,
    now: Time,
    raws: BTreeMap<RawId, RawConnection>,
    /// The connection selected for each name.
    current: BTreeMap<NodeId, RawId>,
    /// The connection of each name that is in [`Phase::Probing`].
    parked: BTreeMap<NodeId, RawId>,
    /// Names that lost their selected connection during the current input. Empty between inputs.
    vacant: BTreeSet<NodeId>,
    sessions: BTreeMap<NodeId, Session>,
    /// The highest incarnation that has had a session, per name.
    known: BTreeMap<NodeId, Incarnation>,
    timers: BTreeSet<(Time, Timer)>,
    dirty: Dirty,
    effects: VecDeque<Effect>,
    /// The number of [`Effect::Up`] entries in `effects`.
    pending_ups: usize,
    scratch: BytesMut,
    last_session: u64,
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
        Self {
            me,
            settled: false,
            stopped: false,
            terms,
            config: config.bounded(),
            rules: LinkRules::all(),
            now: Time::ZERO,
            raws: BTreeMap::new(),
            current: BTreeMap::new(),
            parked: BTreeMap::new(),
            vacant: BTreeSet::new(),
            sessions: BTreeMap::new(),
            known: BTreeMap::new(),
            timers: BTreeSet::new(),
            dirty: Dirty::default(),
            effects: VecDeque::new(),
            pending_ups: 0,
            scratch: BytesMut::new(),
            last_session: 0,
            last_token: 0,
            stats: LinkStats::default(),
            warnings: LogOnce::default(),
        }
    }

    /// Installs a mutation, for mutation testing.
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
        &self.me
    }

    /// Returns the counters accumulated since creation.
    pub fn stats(&self) -> LinkStats {
        self.stats
    }

    /// Returns the peers that have a session, including suspect ones.
    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.sessions.values().map(|session| &session.peer)
    }

    /// Returns `true` if there is a session with this incarnation of the peer.
    pub fn is_up(&self, peer: &Peer) -> bool {
        self.session(peer).is_some()
    }

    /// Returns `true` if a connection has been selected for `node`, so that it need not be dialled.
    pub fn has_connection(&self, node: &NodeId) -> bool {
        self.current.contains_key(node)
    }

    /// Returns the connection that currently carries the session with `node`, if any.
    pub fn connection(&self, node: &NodeId) -> Option<RawId> {
        self.sessions.get(node)?.raw
    }

    /// Returns `true` if the connection is unknown, or is only waiting for [`Links::poll_output`] to return
    /// [`Output::Close`].
    pub fn is_closing(&self, raw: RawId) -> bool {
        self.raws.get(&raw).is_none_or(|state| state.phase == Phase::Closing)
    }

    /// Returns `true` if both ends have confirmed the session with `node`, so that frames can be written.
    pub fn is_linked(&self, node: &NodeId) -> bool {
        self.sessions.get(node).is_some_and(|session| session.confirmed)
    }

    /// Returns the number of queued and unacknowledged frames for `peer`, counting each chunk of a split
    /// frame. Returns 0 if there is no session.
    pub fn queued(&self, peer: &Peer) -> usize {
        self.session(peer).map_or(0, Session::queued)
    }

    fn session(&self, peer: &Peer) -> Option<&Session> {
        self.sessions.get(&peer.node).filter(|session| session.peer == *peer)
    }
}

// Inputs.
impl Links {
    /// Registers a new raw connection, dialled by either end, and begins its handshake.
    pub fn handle_opened(&mut self, raw: RawId, now: Time) {
        self.tick(now);
        if self.stopped {
            self.raws.insert(raw, RawConnection::new(Phase::Closing));
            self.dirty.insert(raw);
            return;
        }
        self.raws.insert(raw, RawConnection::new(Phase::Greeting));
        let (terms, peer, settled) = (self.terms.clone(), self.me.clone(), self.settled);
        let max_frame = self.max_frame();
        self.send_control(raw, &ControlMessage::Hello(Hello { terms, peer, settled, max_frame }));
        self.set_raw_timer(raw, Some(self.now + self.config.handshake_timeout));
    }

    /// Registers a connection whose remote end has been authenticated as `node`.
    ///
    /// Like [`Links::handle_opened`], but a `Hello` with any other name closes the connection.
    pub fn handle_opened_as(&mut self, raw: RawId, node: NodeId, now: Time) {
        self.handle_opened(raw, now);
        if let Some(state) = self.raws.get_mut(&raw) {
            state.authenticated = Some(node);
        }
    }

    /// Processes a packet received on `raw`. Packets on unknown or closing connections are ignored.
    pub fn handle_packet(&mut self, raw: RawId, packet: Packet, now: Time) {
        self.tick(now);
        self.on_packet(raw, packet);
        self.readmit();
    }

    fn on_packet(&mut self, raw: RawId, packet: Packet) {
        let Some(state) = self.raws.get(&raw) else { return };
        if state.phase == Phase::Closing {
            return;
        }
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
            let peer = self.peer_of(raw);
            tracing::warn!(me = %self.me, peer = ?peer, %error, "invalid packet; repeats are only counted");
        }
    }

    /// Processes the loss of a raw connection. Unknown connections are ignored.
    pub fn handle_closed(&mut self, raw: RawId, now: Time) {
        self.tick(now);
        self.release(raw);
        self.forget(raw);
        self.readmit();
    }

    /// Fires the timers that are due. Call this whenever `now` has reached [`Links::poll_timeout`].
    pub fn handle_timeout(&mut self, now: Time) {
        self.tick(now);
        while let Some((at, timer)) = self.timers.first().cloned() {
            if at > self.now {
                return;
            }
            self.timers.pop_first();
            match timer {
                Timer::Raw(raw) => self.on_raw_timer(raw),
                Timer::Session(node) => self.on_session_timer(&node),
            }
            self.readmit();
        }
    }

    /// Fixes the local incarnation. Call this before exposing it outside the state machine.
    pub fn settle(&mut self) {
        self.settled = true;
    }

    fn tick(&mut self, now: Time) {
        self.now = self.now.max(now);
    }
}

// Commands.
impl Links {
    /// Queues a frame for `to`.
    ///
    /// # Errors
    ///
    /// * [`SendError::NoLink`] if there is no session with `to`, or the driver has not yet taken the
    ///   session's [`Effect::Up`]. Until then the sender can only mean the previous session.
    /// * [`SendError::TooLarge`] if the frame exceeds [`LinkConfig::max_frame`].
    /// * [`SendError::Busy`] if the queue is full. [`Effect::Room`] signals when to retry.
    pub fn try_send(&mut self, to: &Peer, frame: Frame, now: Time) -> Result<(), SendError> {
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
        let session = self.sessions.get_mut(&to.node);
        let Some(session) = session.filter(|session| session.peer == *to && session.reported) else {
            return Err(SendError::NoLink(frame));
        };
        if self.stopped {
            return Err(SendError::NoLink(frame));
        }
        if frame.len() > self.config.max_frame {
            return Err(SendError::TooLarge(frame));
        }
        let waits = session.outstanding();
        if !waits {
            self.now = self.now.max(clock());
        }
        session.push(frame, &self.config, self.now).map_err(SendError::Busy)?;
        if let Some(raw) = session.raw {
            self.dirty.insert(raw);
        }
        // If frames were already outstanding, one more changes no deadline.
        if !waits {
            arm(&mut self.timers, &self.config, session);
        }
        Ok(())
    }

    /// Ends the session with `peer`, if there is one, and discards its queued frames.
    pub fn disconnect(&mut self, peer: &Peer, now: Time) {
        self.tick(now);
        if self.is_up(peer) {
            self.down(&peer.node, DownReason::Goodbye);
            self.readmit();
        }
    }

    /// Ends all sessions. Each session that has a connection writes its queued frames and then `Down`.
    ///
    /// Pending effects are discarded and no new ones follow. Keep writing until every connection has returned
    /// [`Output::Close`].
    pub fn shutdown(&mut self, now: Time) {
        self.tick(now);
        self.stopped = true;
        for session in std::mem::take(&mut self.sessions).values_mut() {
            let Some(raw) = session.raw.and_then(|raw| self.raws.get_mut(&raw)) else { continue };
            if session.ack_due {
                raw.out
                    .push_back(packet::encode_control(&ControlMessage::Ack { received: session.received }));
            }
            while session.confirmed
                && let Some((number, chunk)) = session.next_chunk()
            {
                raw.out.push_back(packet::encode_chunk(number, chunk, &mut self.scratch));
            }
            raw.out.push_back(packet::encode_control(&ControlMessage::Down));
        }
        for (id, raw) in &mut self.raws {
            raw.phase = Phase::Closing;
            self.dirty.insert(*id);
        }
        self.timers.clear();
        self.current.clear();
        self.parked.clear();
        self.effects.clear();
        self.pending_ups = 0;
    }
}

// Outputs.
impl Links {
    /// Takes the next effect. All effects taken earlier must have been carried out.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        let effect = self.effects.pop_front()?;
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
        if self.pending_ups == 0 {
            if self.effects.is_empty() {
                return VecDeque::new();
            }
            // Expect the next batch to be about as long as this one.
            let next = VecDeque::with_capacity(self.effects.len());
            return std::mem::replace(&mut self.effects, next);
        }
        let is_up = |effect: &Effect| matches!(effect, Effect::Up(_));
        let next = self.effects.iter().skip(1).position(is_up).map_or(self.effects.len(), |place| place + 1);
        let rest = self.effects.split_off(next);
        let taken = std::mem::replace(&mut self.effects, rest);
        if let Some(Effect::Up(peer)) = taken.front() {
            self.mark_reported(peer);
        }
        taken
    }

    /// Lets the session accept frames, now that the driver has taken its `Up`. If another `Up` for the name
    /// is still queued, the present session belongs to that one and has to wait for it.
    fn mark_reported(&mut self, peer: &Peer) {
        self.pending_ups = self.pending_ups.saturating_sub(1);
        let again = self.pending_ups > 0
            && self
                .effects
                .iter()
                .any(|effect| matches!(effect, Effect::Up(later) if later.node == peer.node));
        if let Some(session) = self.sessions.get_mut(&peer.node).filter(|session| session.peer == *peer)
            && !again
        {
            session.reported = true;
        }
    }

    /// Takes a connection that may have output. It is returned once, so call [`Links::poll_output`] on it
    /// until that yields no more packets.
    pub fn poll_dirty(&mut self) -> Option<RawId> {
        self.dirty.pop_first()
    }

    /// Returns the next action on `raw`. Carry out all effects first.
    ///
    /// Pass `frames: false` while the connection's write buffer is full. The session's frames are then held
    /// back, but control messages are still returned: they are few and must not be delayed.
    pub fn poll_output(&mut self, raw: RawId, frames: bool) -> Output {
        let Some(state) = self.raws.get_mut(&raw) else { return Output::Idle };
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
            Phase::Live => self.poll_session(raw, frames),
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
        self.timers.first().map(|(at, _)| *at)
    }

    /// Passes the chunks that [`Links::poll_output`] would return to `write`, with their sequence numbers,
    /// until `write` returns `false`. The chunk of that last call also counts as written.
    ///
    /// This lets a driver encode chunks in place, without a [`Packet`] for each. Drain the control messages
    /// first, with `frames: false`.
    #[cfg(feature = "tcp")]
    pub(crate) fn poll_chunks(&mut self, raw: RawId, mut write: impl FnMut(u64, &Chunk) -> bool) {
        if self.raws.get(&raw).is_none_or(|state| state.phase != Phase::Live) {
            return;
        }
        let Some(session) = self.session_on(raw).filter(|session| session.confirmed) else { return };
        while let Some((number, chunk)) = session.next_chunk() {
            if !write(number, chunk) {
                return;
            }
        }
    }

    fn poll_session(&mut self, raw: RawId, frames: bool) -> Output {
        let Some(node) = self.raws.get(&raw).and_then(|state| state.peer.as_ref()).map(|peer| &peer.node)
        else {
            return Output::Idle;
        };
        let session = self.sessions.get_mut(node).filter(|session| session.raw == Some(raw));
        let Some(session) = session else { return Output::Idle };
        if session.ack_due {
            session.ack_due = false;
            return Output::Packet(packet::encode_control(&ControlMessage::Ack {
                received: session.received,
            }));
        }
        if !frames || !session.confirmed {
            return Output::Idle;
        }
        match session.next_chunk() {
            Some((number, chunk)) => Output::Packet(packet::encode_chunk(number, chunk, &mut self.scratch)),
            None => Output::Idle,
        }
    }
}

// The handshake.
impl Links {
    fn on_control(&mut self, raw: RawId, message: ControlMessage) {
        let Some(state) = self.raws.get(&raw) else { return };
        let phase = state.phase;
        if phase == Phase::Live {
            self.on_live_control(raw, message);
            return;
        }
        if matches!(phase, Phase::Asked | Phase::Proposed { .. } | Phase::Offered { .. })
            && !self.is_current(raw)
        {
            // Another connection has been selected for this name in the meantime.
            self.abort_raw(raw);
            return;
        }
        match (phase, message) {
            (Phase::Greeting, ControlMessage::Hello(hello)) => self.on_hello(raw, hello),
            (_, ControlMessage::Refused(refusal)) => self.on_refused(raw, refusal),
            (Phase::Ready, ControlMessage::Ask) => self.on_ask(raw),
            (Phase::Probing { token, of, .. }, ControlMessage::Ask) => {
                self.set_phase(raw, Phase::Probing { token, of, asked: true });
            }
            (Phase::Asked, ControlMessage::Propose { session, received }) => {
                self.on_propose(raw, session, received);
            }
            (Phase::Proposed { session }, ControlMessage::Resume { received }) => {
                self.on_resume(raw, session, received);
            }
            (Phase::Proposed { .. }, ControlMessage::Fresh { session }) => self.on_fresh(raw, session),
            (Phase::Offered { session }, ControlMessage::Up { session: theirs }) if session == theirs => {
                self.on_confirmed(raw, session);
            }
            (_, ControlMessage::Ping { token, .. }) if phase != Phase::Greeting => {
                self.queue_pong(raw, token);
            }
            (_, ControlMessage::Pong { token }) => self.on_pong(raw, token),
            (_, ControlMessage::Down) => self.abort_raw(raw),
            (_, _) => self.unexpected(raw),
        }
    }

    fn on_hello(&mut self, raw: RawId, hello: Hello) {
        if let Some(refusal) = self.mismatch(&hello.terms, hello.max_frame) {
            self.refuse(raw, refusal);
            return;
        }
        let Hello { peer, settled, .. } = hello;
        let authenticated = self.raws.get(&raw).and_then(|state| state.authenticated.as_ref());
        if authenticated.is_some_and(|authenticated| *authenticated != peer.node) {
            self.stats.impostors += 1;
            self.abort_raw(raw);
            return;
        }
        if peer.node == self.me.node {
            self.on_own_name(raw, peer.incarnation);
            return;
        }
        if let Some(state) = self.raws.get_mut(&raw) {
            state.peer = Some(peer);
            state.settled = settled;
        }
        self.admit(raw, false);
    }

    fn max_frame(&self) -> u64 {
        u64::try_from(self.config.max_frame).unwrap_or(u64::MAX)
    }

    /// Returns the first mismatch between the peer's parameters and the local ones.
    fn mismatch(&self, terms: &Terms, max_frame: u64) -> Option<Refusal> {
        let ours = &self.terms;
        if terms.protocol != ours.protocol {
            return Some(Refusal::Protocol { theirs: terms.protocol, ours: ours.protocol });
        }
        if terms.scope != ours.scope {
            return Some(Refusal::Scope { theirs: terms.scope.clone(), ours: ours.scope.clone() });
        }
        if terms.vnodes != ours.vnodes {
            return Some(Refusal::Vnodes { theirs: terms.vnodes, ours: ours.vnodes });
        }
        if max_frame != self.max_frame() {
            return Some(Refusal::MaxFrame { theirs: max_frame, ours: self.max_frame() });
        }
        None
    }

    /// Handles a `Hello` that carries the local node's own name. The higher incarnation keeps the name.
    fn on_own_name(&mut self, raw: RawId, theirs: Incarnation) {
        let ours = self.me.incarnation;
        match theirs.cmp(&ours) {
            std::cmp::Ordering::Less => self.refuse(raw, Refusal::Superseded { theirs, live: ours }),
            // This node has dialled itself.
            std::cmp::Ordering::Equal => self.abort_raw(raw),
            std::cmp::Ordering::Greater => {
                self.effects.push_back(Effect::Superseded { live: theirs });
                self.abort_raw(raw);
            }
        }
    }

    /// Decides whether `raw` may become the connection of its name, by the rules under "Two nodes with the
    /// same name". `asked` is true if the leader has already sent `Ask` on it.
    fn admit(&mut self, raw: RawId, asked: bool) {
        let Some(RawConnection { peer: Some(peer), settled, .. }) = self.raws.get(&raw) else { return };
        let (peer, settled) = (peer.clone(), *settled);
        let leader = self.me.node < peer.node;
        let session = self.sessions.get(&peer.node).map(|session| session.peer.incarnation);
        let current = self.current.get(&peer.node).copied().filter(|current| *current != raw);
        let rival = session.or_else(|| {
            let current = self.raws.get(&current?)?;
            current.peer.as_ref().map(|peer| peer.incarnation)
        });
        let ours = peer.incarnation;
        if rival.is_some_and(|rival| rival < ours) {
            self.retire(&peer.node);
        } else if let Some(rival) = rival {
            let older = ours < rival || (session.is_some() && !settled);
            if let Some(current) = current
                && (older || leader)
            {
                let suspect = self.sessions.get(&peer.node).is_some_and(|session| session.suspect);
                if older || !suspect {
                    self.probe(raw, current, asked);
                    return;
                }
                // The same incarnation has reconnected, and the suspect connection has been pinged already.
                // The peer's `reconnect_grace` is running, so do not spend it on another probe.
                self.abort_raw(current);
                if let Some(earlier) = self.parked.remove(&peer.node).filter(|earlier| *earlier != raw) {
                    self.abort_raw(earlier);
                }
            }
            if older && settled {
                self.retire(&peer.node);
            } else if older {
                self.refuse(raw, Refusal::Known { theirs: ours, incarnation: rival });
                return;
            }
        }
        if let Some(known) = self.known.get(&peer.node).filter(|known| !settled && ours <= **known) {
            self.refuse(raw, Refusal::Known { theirs: ours, incarnation: *known });
            return;
        }
        self.set_raw_timer(raw, Some(self.now + self.config.handshake_timeout));
        if leader {
            self.current.insert(peer.node.clone(), raw);
            self.set_phase(raw, Phase::Asked);
            self.send_control(raw, &ControlMessage::Ask);
        } else {
            self.set_phase(raw, Phase::Ready);
            if asked {
                self.on_ask(raw);
            }
        }
    }

    /// Pings the name's `current` connection, and parks `raw` until the reply or the timeout.
    ///
    /// At most one connection per name is parked. A later one closes the earlier one and inherits its token
    /// and deadline, so a stream of connections can neither multiply the pings nor extend the wait.
    fn probe(&mut self, raw: RawId, current: RawId, asked: bool) {
        let Some(node) = self.peer_of(raw).map(|peer| peer.node) else { return };
        let earlier = self.parked.insert(node, raw).filter(|earlier| *earlier != raw);
        let asked_for = earlier.and_then(|earlier| match self.raws.get(&earlier) {
            Some(RawConnection { phase: Phase::Probing { token, of, .. }, timer: Some(at), .. })
                if *of == current =>
            {
                Some((*token, *at))
            }
            _ => None,
        });
        if let Some(earlier) = earlier {
            self.abort_raw(earlier);
        }
        let (token, until) = asked_for.unwrap_or_else(|| {
            self.last_token += 1;
            let sent = self.session_on(current).map_or([0; 3], |session| session.sent());
            self.send_control(current, &ControlMessage::Ping { token: self.last_token, sent });
            (self.last_token, self.now + self.config.suspect_after)
        });
        self.set_phase(raw, Phase::Probing { token, of: current, asked });
        self.set_raw_timer(raw, Some(until));
    }

    /// Handles a ping reply. If it answers the probe or a later ping, the existing connection is alive and
    /// the parked one is closed.
    fn on_pong(&mut self, current: RawId, answered: u64) {
        let Some(node) = self.peer_of(current).map(|peer| peer.node) else { return };
        let Some(raw) = self.parked.get(&node).copied() else { return };
        let Some(RawConnection {
            phase: Phase::Probing { token, of, .. }, peer: Some(peer), settled, ..
        }) = self.raws.get(&raw)
        else {
            return;
        };
        if *of != current || *token > answered {
            return;
        }
        let (theirs, settled) = (peer.incarnation, *settled);
        let live = self.sessions.get(&node).map(|session| session.peer.incarnation);
        match live {
            // Almost always one process that opened two connections while it started, so emit no effect. A
            // different process that chose the same incarnation still learns of it from `Refused`.
            Some(live) if !settled && theirs == live => {
                self.send_control(raw, &ControlMessage::Refused(Refusal::Superseded { theirs, live }));
                self.close(raw);
            }
            Some(live) if theirs < live || !settled => self.refuse(raw, Refusal::Superseded { theirs, live }),
            Some(_) | None => self.abort_raw(raw),
        }
    }

    /// Repeats admission for the parked connection of each name that has lost its selected connection.
    fn readmit(&mut self) {
        while let Some(node) = self.vacant.pop_first() {
            let Some(raw) = self.parked.remove(&node) else { continue };
            if let Some(Phase::Probing { asked, .. }) = self.raws.get(&raw).map(|state| state.phase) {
                self.admit(raw, asked);
            }
        }
    }

    fn on_ask(&mut self, raw: RawId) {
        let Some(peer) = self.peer_of(raw) else { return };
        // Each step gets the full timeout, so that the handshake completes on a slow network.
        self.set_raw_timer(raw, Some(self.now + self.config.handshake_timeout));
        if let Some(current) = self.current.get(&peer.node).copied()
            && current != raw
        {
            self.abort_raw(current);
        }
        self.current.insert(peer.node.clone(), raw);
        let held = self.sessions.get(&peer.node).filter(|session| session.peer == peer);
        let (session, received) = held.map_or((None, [0; 3]), |session| (Some(session.id), session.received));
        self.set_phase(raw, Phase::Proposed { session });
        self.send_control(raw, &ControlMessage::Propose { session, received });
    }

    fn on_propose(&mut self, raw: RawId, proposed: Option<u64>, received: PerLane) {
        let Some(peer) = self.peer_of(raw) else { return };
        self.set_raw_timer(raw, Some(self.now + self.config.handshake_timeout));
        let held = self.sessions.get(&peer.node).map(|session| session.id);
        if held.is_some() && held == proposed {
            if self.resume(raw, &peer, received) {
                let received = self.session_on(raw).map_or([0; 3], |session| session.received);
                self.send_control(raw, &ControlMessage::Resume { received });
            }
            return;
        }
        self.down(&peer.node, DownReason::Forgotten);
        self.last_session += 1;
        let session = self.last_session;
        self.set_phase(raw, Phase::Offered { session });
        self.send_control(raw, &ControlMessage::Fresh { session });
    }

    fn on_resume(&mut self, raw: RawId, proposed: Option<u64>, received: PerLane) {
        let Some(peer) = self.peer_of(raw) else { return };
        let held = self.sessions.get(&peer.node).map(|session| session.id);
        if held.is_none() || held != proposed {
            // The session ended while `Resume` was in flight. The leader must end it too.
            self.send_control(raw, &ControlMessage::Down);
            self.close(raw);
            return;
        }
        self.resume(raw, &peer, received);
    }

    fn on_fresh(&mut self, raw: RawId, session: u64) {
        let Some(peer) = self.peer_of(raw) else { return };
        let unacked = match self.sessions.get(&peer.node) {
            Some(session) if self.rules.breaks(LinkMutation::QueueOutlives) => session.unacked(),
            Some(_) | None => Vec::new(),
        };
        self.down(&peer.node, DownReason::Forgotten);
        self.up(raw, &peer, session);
        if let Some(session) = self.session_on(raw) {
            session.inherit(unacked);
        }
    }

    fn on_confirmed(&mut self, raw: RawId, session: u64) {
        let Some(peer) = self.peer_of(raw) else { return };
        self.up(raw, &peer, session);
        if let Some(session) = self.session_on(raw) {
            session.confirmed = true;
        }
    }

    fn on_refused(&mut self, raw: RawId, refusal: Refusal) {
        let node = self.name_of(raw);
        match refusal {
            Refusal::Known { incarnation, .. } if !self.settled => {
                self.me.incarnation = self.me.incarnation.max(incarnation).next();
                self.effects.push_back(Effect::Reborn);
                // Every open connection has announced the old incarnation.
                let all: Vec<RawId> = self.raws.keys().copied().collect();
                for raw in all {
                    self.abort_raw(raw);
                }
                return;
            }
            Refusal::Superseded { live, .. } if live == self.me.incarnation && self.settled => {
                // The live node is this very process, seen on another connection that may have closed since.
                // This happens when two nodes dial each other simultaneously.
                self.abort_raw(raw);
                return;
            }
            Refusal::Superseded { live, .. } => self.effects.push_back(Effect::Superseded { live }),
            Refusal::Known { .. }
            | Refusal::Scope { .. }
            | Refusal::Vnodes { .. }
            | Refusal::Protocol { .. }
            | Refusal::LinkVersion { .. }
            | Refusal::MaxFrame { .. } => {}
        }
        self.effects.push_back(Effect::Refused { raw, node, refusal });
        self.abort_raw(raw);
    }

    fn refuse(&mut self, raw: RawId, refusal: Refusal) {
        let node = self.name_of(raw);
        self.send_control(raw, &ControlMessage::Refused(refusal.clone()));
        self.effects.push_back(Effect::Refused { raw, node, refusal });
        self.close(raw);
    }
}

// Sessions.
impl Links {
    fn up(&mut self, raw: RawId, peer: &Peer, id: u64) {
        self.settled = true;
        self.remember(peer);
        let session = Session::new(peer.clone(), id, raw, self.now, self.rules);
        self.sessions.insert(peer.node.clone(), session);
        self.set_phase(raw, Phase::Live);
        self.set_raw_timer(raw, None);
        self.effects.push_back(Effect::Up(peer.clone()));
        self.pending_ups += 1;
        self.send_control(raw, &ControlMessage::Up { session: id });
        self.arm_session(&peer.node);
    }

    fn remember(&mut self, peer: &Peer) {
        let known = self.known.entry(peer.node.clone()).or_insert(peer.incarnation);
        *known = (*known).max(peer.incarnation);
        if self.known.len() > KNOWN_NAMES {
            let idle = self.known.keys().find(|node| !self.sessions.contains_key(*node)).cloned();
            if let Some(idle) = idle {
                self.known.remove(&idle);
            }
        }
    }

    /// Resumes the session on `raw` and returns `true`. Ends the session and returns `false` if `received` is
    /// impossible.
    fn resume(&mut self, raw: RawId, peer: &Peer, received: PerLane) -> bool {
        let now = self.now;
        let Some(session) = self.sessions.get_mut(&peer.node) else { return false };
        if session.resume(raw, received, now).is_err() {
            self.send_control(raw, &ControlMessage::Down);
            self.close(raw);
            self.down(&peer.node, DownReason::Broken);
            return false;
        }
        self.stats.resumed += 1;
        if std::mem::take(&mut session.suspect) {
            self.effects.push_back(Effect::Resumed(peer.clone()));
        }
        if std::mem::take(&mut session.wants_capacity) {
            self.effects.push_back(Effect::Room(peer.clone()));
        }
        self.set_phase(raw, Phase::Live);
        self.set_raw_timer(raw, None);
        self.arm_session(&peer.node);
        self.dirty.insert(raw);
        true
    }

    fn on_live_control(&mut self, raw: RawId, message: ControlMessage) {
        let now = self.now;
        let Some(session) = self.session_on(raw) else { return };
        session.record_received(now);
        self.clear_suspicion_if_idle(raw);
        let Some(session) = self.session_on(raw) else { return };
        match message {
            ControlMessage::Ack { received } => self.on_ack(raw, received),
            ControlMessage::Ping { token, sent } => {
                let lost = sent.iter().zip(session.received).any(|(sent, received)| *sent > received);
                self.queue_pong(raw, token);
                if lost {
                    self.stats.gaps += 1;
                    self.abort_raw(raw);
                }
            }
            ControlMessage::Pong { token } => self.on_pong(raw, token),
            ControlMessage::Up { session: id } if !session.confirmed && session.id == id => {
                session.confirmed = true;
                self.dirty.insert(raw);
            }
            ControlMessage::Down => {
                if let Some(node) = self.peer_of(raw).map(|peer| peer.node) {
                    self.down(&node, DownReason::Goodbye);
                }
                self.abort_raw(raw);
            }
            ControlMessage::Hello(_)
            | ControlMessage::Ask
            | ControlMessage::Propose { .. }
            | ControlMessage::Resume { .. }
            | ControlMessage::Fresh { .. }
            | ControlMessage::Up { .. }
            | ControlMessage::Refused(_) => self.unexpected(raw),
        }
    }

    fn on_ack(&mut self, raw: RawId, received: PerLane) {
        let now = self.now;
        let Some(session) = self.session_on(raw) else { return };
        match session.acknowledge(received, now) {
            Ok(progress) => {
                if progress && std::mem::take(&mut session.wants_capacity) {
                    let peer = session.peer.clone();
                    self.effects.push_back(Effect::Room(peer));
                }
                if progress {
                    self.clear_suspicion(raw);
                }
            }
            Err(session::InvalidAck) => {
                let node = session.peer.node.clone();
                self.down(&node, DownReason::Broken);
            }
        }
    }

    fn on_chunk(&mut self, raw: RawId, number: u64, chunk: Chunk) {
        let (max_frame, rules) = (self.config.max_frame, self.rules);
        let now = self.now;
        let Some(state) = self.raws.get(&raw).filter(|state| state.phase == Phase::Live) else {
            self.unexpected(raw);
            return;
        };
        let session = state.peer.as_ref().and_then(|peer| self.sessions.get_mut(&peer.node));
        let Some(session) = session.filter(|session| session.raw == Some(raw)) else { return };
        session.record_received(now);
        let lane = chunk.part.lane.index();
        let expected = session.received[lane] + 1;
        let again = number < expected && rules.breaks(LinkMutation::GivesTwice);
        let behind = number > expected && rules.breaks(LinkMutation::TakesBehindGap);
        if number == expected || again || behind {
            let Ok(frame) = session.incoming[lane].add(chunk, max_frame) else {
                // A retransmission would be too long as well, so a reconnect cannot help.
                let node = session.peer.node.clone();
                self.stats.malformed += 1;
                self.down(&node, DownReason::Broken);
                return;
            };
            session.received[lane] = number.max(session.received[lane]);
            session.ack_due = true;
            let suspect = session.suspect;
            if let Some(frame) = frame {
                let peer = session.peer.clone();
                self.effects.push_back(Effect::Frame(peer, frame));
            }
            self.dirty.insert(raw);
            if suspect {
                self.clear_suspicion_if_idle(raw);
            }
        } else if number < expected {
            // Acknowledge again, in case the sender missed the first acknowledgement.
            session.ack_due = true;
            self.stats.duplicates += 1;
            self.dirty.insert(raw);
        } else {
            self.stats.gaps += 1;
            self.abort_raw(raw);
        }
    }

    /// Clears suspicion after any packet, unless frames are outstanding. In that case only acknowledgement
    /// progress clears it.
    fn clear_suspicion_if_idle(&mut self, raw: RawId) {
        if self.session_on(raw).is_some_and(|session| session.suspect && !session.outstanding()) {
            self.clear_suspicion(raw);
        }
    }

    fn clear_suspicion(&mut self, raw: RawId) {
        let Some(session) = self.session_on(raw) else { return };
        if std::mem::take(&mut session.suspect) {
            let peer = session.peer.clone();
            self.effects.push_back(Effect::Resumed(peer.clone()));
            self.arm_session(&peer.node);
        }
    }

    /// Ends the session with `node`, if there is one, and closes its connection.
    fn down(&mut self, node: &NodeId, reason: DownReason) {
        let Some(session) = self.sessions.remove(node) else { return };
        if let Some(at) = session.armed {
            self.timers.remove(&(at, Timer::Session(node.clone())));
        }
        if reason == DownReason::Stalled {
            self.stats.stalled += 1;
        }
        if reason == DownReason::Broken && self.warnings.first_occurrence(Some(node), "broken") {
            tracing::warn!(
                me = %self.me, peer = %session.peer, %reason,
                "link closed after a protocol violation; repeats are logged at debug level"
            );
        }
        let silent = reason == DownReason::Forgotten && self.rules.breaks(LinkMutation::ReplacesInSilence);
        if !silent {
            self.effects.push_back(Effect::Down(session.peer, reason));
        }
        if let Some(raw) = session.raw {
            self.send_control(raw, &ControlMessage::Down);
            self.close(raw);
        }
    }

    /// Ends the session of a replaced incarnation and closes the connection selected for its name.
    fn retire(&mut self, node: &NodeId) {
        self.down(node, DownReason::Reborn);
        if let Some(current) = self.current.get(node).copied() {
            self.abort_raw(current);
        }
    }

    fn on_session_timer(&mut self, node: &NodeId) {
        let now = self.now;
        let Some(session) = self.sessions.get_mut(node) else { return };
        session.armed = None;
        let due = session.due(&self.config, now);
        match due {
            Due::Nothing => {}
            Due::Ping => self.ping(node),
            Due::Suspect => {
                session.suspect = true;
                self.effects.push_back(Effect::Suspect(session.peer.clone()));
                self.ping(node);
            }
            Due::Down(reason) => {
                self.down(node, reason);
                return;
            }
        }
        self.arm_session(node);
    }

    fn ping(&mut self, node: &NodeId) {
        self.last_token += 1;
        let token = self.last_token;
        let Some(session) = self.sessions.get_mut(node) else { return };
        session.pinged(self.now);
        let sent = session.sent();
        if let Some(raw) = session.raw {
            self.send_control(raw, &ControlMessage::Ping { token, sent });
        }
    }

    fn arm_session(&mut self, node: &NodeId) {
        if let Some(session) = self.sessions.get_mut(node) {
            arm(&mut self.timers, &self.config, session);
        }
    }
}

/// Arms the session's timer, unless it is already armed for an earlier time. A timer that fires early finds
/// nothing due and is re-armed, which is cheaper than moving it on every packet.
fn arm(timers: &mut BTreeSet<(Time, Timer)>, config: &LinkConfig, session: &mut Session) {
    let Some(deadline) = session.deadline(config) else { return };
    if session.armed.is_some_and(|armed| armed <= deadline) {
        return;
    }
    if let Some(armed) = session.armed.replace(deadline) {
        timers.remove(&(armed, Timer::Session(session.peer.node.clone())));
    }
    timers.insert((deadline, Timer::Session(session.peer.node.clone())));
}

// Connections.
impl RawConnection {
    fn new(phase: Phase) -> Self {
        Self {
            phase,
            peer: None,
            authenticated: None,
            settled: false,
            out: VecDeque::new(),
            pong: None,
            timer: None,
        }
    }
}

impl Links {
    fn peer_of(&self, raw: RawId) -> Option<Peer> {
        self.raws.get(&raw)?.peer.clone()
    }

    /// Returns the remote name from the `Hello` or, before that, from authentication.
    fn name_of(&self, raw: RawId) -> Option<NodeId> {
        let state = self.raws.get(&raw)?;
        state.peer.as_ref().map(|peer| peer.node.clone()).or_else(|| state.authenticated.clone())
    }

    /// Returns the session that `raw` carries.
    fn session_on(&mut self, raw: RawId) -> Option<&mut Session> {
        let node = &self.raws.get(&raw)?.peer.as_ref()?.node;
        self.sessions.get_mut(node).filter(|session| session.raw == Some(raw))
    }

    fn is_current(&self, raw: RawId) -> bool {
        self.peer_of(raw).is_some_and(|peer| self.current.get(&peer.node) == Some(&raw))
    }

    fn send_control(&mut self, raw: RawId, message: &ControlMessage) {
        if let Some(state) = self.raws.get_mut(&raw)
            && state.phase != Phase::Closing
        {
            state.out.push_back(packet::encode_control(message));
            self.dirty.insert(raw);
        }
    }

    fn queue_pong(&mut self, raw: RawId, token: u64) {
        if let Some(state) = self.raws.get_mut(&raw)
            && state.phase != Phase::Closing
        {
            state.pong = Some(token);
            self.dirty.insert(raw);
        }
    }

    fn set_phase(&mut self, raw: RawId, phase: Phase) {
        if let Some(state) = self.raws.get_mut(&raw) {
            state.phase = phase;
        }
    }

    fn set_raw_timer(&mut self, raw: RawId, at: Option<Time>) {
        let Some(state) = self.raws.get_mut(&raw) else { return };
        if let Some(old) = std::mem::replace(&mut state.timer, at) {
            self.timers.remove(&(old, Timer::Raw(raw)));
        }
        if let Some(at) = at {
            self.timers.insert((at, Timer::Raw(raw)));
        }
    }

    fn on_raw_timer(&mut self, raw: RawId) {
        let Some(state) = self.raws.get_mut(&raw) else { return };
        state.timer = None;
        let (phase, peer) = (state.phase, state.peer.clone());
        match (phase, peer) {
            (Phase::Probing { of, .. }, Some(peer)) => {
                // The probe was not answered. Closing the probed connection admits the parked one.
                if self.current.get(&peer.node) == Some(&of) {
                    self.abort_raw(of);
                }
                self.vacant.insert(peer.node);
            }
            (_, _) => self.abort_raw(raw),
        }
    }

    fn unexpected(&mut self, raw: RawId) {
        self.stats.unexpected += 1;
        self.abort_raw(raw);
    }

    /// Closes a connection and discards its queued packets. Its session waits for a new connection.
    fn abort_raw(&mut self, raw: RawId) {
        if let Some(state) = self.raws.get_mut(&raw)
            && state.phase != Phase::Closing
        {
            state.out.clear();
        }
        self.close(raw);
    }

    /// Closes a connection once its queued packets are written.
    fn close(&mut self, raw: RawId) {
        self.set_phase(raw, Phase::Closing);
        self.set_raw_timer(raw, None);
        if let Some(state) = self.raws.get_mut(&raw) {
            state.pong = None;
        }
        self.release(raw);
        self.dirty.insert(raw);
    }

    /// Detaches the connection from its name and from its session, which becomes suspect.
    fn release(&mut self, raw: RawId) {
        let now = self.now;
        let Some(peer) = self.peer_of(raw) else { return };
        if self.current.get(&peer.node) == Some(&raw) {
            self.current.remove(&peer.node);
            // Defer admission to `readmit`. The parked connection may be admitted and lost in turn, and
            // handling that here would recurse.
            self.vacant.insert(peer.node.clone());
        }
        if self.parked.get(&peer.node) == Some(&raw) {
            self.parked.remove(&peer.node);
        }
        let Some(session) = self.sessions.get_mut(&peer.node).filter(|session| session.raw == Some(raw))
        else {
            return;
        };
        session.detach(now);
        if !std::mem::replace(&mut session.suspect, true) {
            self.effects.push_back(Effect::Suspect(session.peer.clone()));
        }
        self.arm_session(&peer.node);
    }

    fn forget(&mut self, raw: RawId) {
        self.set_raw_timer(raw, None);
        self.raws.remove(&raw);
        self.dirty.remove(raw);
    }
}

#[cfg(test)]
impl Links {
    /// Asserts the invariants that hold between any two calls.
    fn check(&self) {
        for (node, raw) in &self.current {
            let state = self.raws.get(raw).expect("a current connection exists");
            assert_eq!(state.peer.as_ref().map(|peer| &peer.node), Some(node));
            assert!(
                !matches!(state.phase, Phase::Greeting | Phase::Closing | Phase::Probing { .. }),
                "{state:?}"
            );
        }
        assert!(self.vacant.is_empty());
        for (id, raw) in &self.raws {
            if matches!(raw.phase, Phase::Probing { .. }) {
                let node = &raw.peer.as_ref().expect("a probing connection has a peer").node;
                assert_eq!(self.parked.get(node), Some(id), "at most one probing connection per name");
            }
        }
        for (node, raw) in &self.parked {
            let state = self.raws.get(raw).expect("a parked connection exists");
            assert!(matches!(state.phase, Phase::Probing { .. }), "{node}: {state:?}");
        }
        for (node, session) in &self.sessions {
            assert_eq!(session.peer.node, *node);
            if let Some(armed) = session.armed {
                assert!(self.timers.contains(&(armed, Timer::Session(node.clone()))));
            }
            if let Some(deadline) = session.deadline(&self.config) {
                assert!(session.armed.is_some_and(|armed| armed <= deadline), "a timer must not be late");
            }
            let Some(raw) = session.raw else {
                assert!(session.suspect, "no connection, but not suspect");
                continue;
            };
            assert_eq!(self.current.get(node), Some(&raw));
            assert_eq!(self.raws.get(&raw).map(|raw| raw.phase), Some(Phase::Live));
        }
        for (id, raw) in &self.raws {
            if raw.phase == Phase::Live {
                let peer = raw.peer.as_ref().expect("a live connection has a peer");
                assert_eq!(self.sessions.get(&peer.node).and_then(|session| session.raw), Some(*id));
            }
        }
        let armed = self.sessions.values().filter(|session| session.armed.is_some()).count()
            + self.raws.values().filter(|raw| raw.timer.is_some()).count();
        assert_eq!(armed, self.timers.len(), "no stale timers");
    }
}

impl fmt::Display for DownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DownReason::NoConnection => "no connection within `reconnect_grace`",
            DownReason::Silent => "nothing received within `ping_timeout`",
            DownReason::Stalled => "timed out waiting for an acknowledgement",
            DownReason::Goodbye => "session closed by either end",
            DownReason::Forgotten => "peer no longer has the session",
            DownReason::Reborn => "replaced by another incarnation",
            DownReason::Broken => "peer sent an invalid acknowledgement or an oversized frame",
        })
    }
}
