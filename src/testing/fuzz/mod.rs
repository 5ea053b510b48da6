//! The fuzz targets, shared by the fuzzer and by the tests that replay its corpora.
//!
//! Each target accepts arbitrary bytes. The code under test must not panic or allocate much more than the
//! input's length; a target panics if one of its checks fails. It returns `true` if the input got past the
//! first validation, so that a test can detect a corpus that exercises nothing.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::config::Config;
use crate::driver::introduction::Introduction;
use crate::node::group_list;
use crate::node::message::{Cast, DataMessage, Message};
use crate::node::relay::{Audience, NewCast, Places, Sent, Wire};
use crate::node::{JoinStart, Node, Outbound, Settings, Ticket};
use crate::transport::link::{Effect, LinkConfig, Links, Output, Packet, RawId};
use crate::transport::{Frame, Lane, Terms};
use crate::types::{Group, Incarnation, NodeId, Peer};
use crate::wire::limits::SizeLimits;
use crate::wire::{self as frames, Incoming};

mod ballots;
#[cfg(feature = "cache")]
mod cache;
mod gaps;
mod groups;
#[cfg(feature = "cache")]
mod msgpack;
#[cfg(feature = "cache")]
mod owners;
#[cfg(feature = "presence")]
mod presence;
mod requests;
pub use ballots::ballot;
#[cfg(feature = "consensus")]
pub use cache::cache_strong;
#[cfg(feature = "cache")]
pub use cache::{
    cache_frame, cache_message, cache_node, cache_pattern, cache_store, cache_term, session_token,
};
pub use gaps::{gap_report, numbered_gap_report};
pub use groups::group_page;
#[cfg(feature = "cache")]
pub use msgpack::cache_msgpack;
#[cfg(feature = "cache")]
pub use owners::owners_message;
#[cfg(feature = "presence")]
pub use presence::presence_batch;
pub use requests::{removal, request};

#[cfg(feature = "history")]
pub use crate::cache::legacy_log::fuzz::history_record;
#[cfg(feature = "history")]
pub use crate::cache::logs::fuzz::history_log;
#[cfg(feature = "centrifuge")]
pub use crate::centrifuge::fuzz::{centrifuge_api, centrifuge_json, centrifuge_protobuf};
#[cfg(feature = "history")]
pub use crate::history::fuzz::{history_notice, history_position, history_query};
#[cfg(feature = "http-api")]
pub use crate::http_api::fuzz::{http_batch, http_query};
#[cfg(feature = "nats-no-provider")]
pub use crate::transport::nats::fuzz::nats_envelope;
#[cfg(feature = "tcp-no-provider")]
pub use crate::transport::tcp::fuzz::{tcp_preamble, tcp_records};
#[cfg(feature = "tcp-no-provider")]
pub use crate::transport::tcp::tls::fuzz::tls_pem;
#[cfg(feature = "websocket")]
pub use crate::websocket::fuzz::{websocket_frames, websocket_handshake, websocket_json};

/// Fuzzes the frame decoder. The first byte selects the lane. A decoded head must survive a round trip.
pub fn wire(input: &[u8]) -> bool {
    let Some((lane, head)) = input.split_first() else { return false };
    let decode = |head: Bytes| frames::decode(&Frame::new(lane_of(*lane), head, Bytes::new()));
    let Ok(decoded) = decode(Bytes::copy_from_slice(head)) else { return false };
    if let Incoming::Data(DataMessage::Deliver { cast, .. } | DataMessage::Route { cast, .. }) = &decoded
        && cast.has_list()
    {
        let groups: Vec<_> = cast.numbered_groups().map(|(_, group)| group).collect();
        let headers = [(String::new(), group_list::encode(&groups))];
        assert!(group_list::split(&headers).0.eq(groups), "a list of groups must survive a round trip");
    }
    let again = match &decoded {
        Incoming::Control(message) => frames::encode_control(message),
        Incoming::Selective(acks) => frames::encode_outbound(&Outbound::Selective(acks.clone())),
        Incoming::Data(message) => frames::encode_data(message),
        Incoming::Call(message) => frames::encode_call(message),
        Incoming::Cache(head) => frames::encode_cache(head),
    };
    assert_eq!(again.map(decode), Some(Ok(decoded)), "a decoded head must survive a round trip");
    true
}

/// Fuzzes the decoder of a peer's size limits. They must survive a round trip, whatever follows them.
pub fn size_limits(input: &[u8]) -> bool {
    let Some(limits) = SizeLimits::decode(input) else { return false };
    assert_eq!(SizeLimits::decode(&[&limits.encode(), input].concat()), Some(limits));
    true
}

/// Fuzzes the decoder of a peer's capabilities and zone, which must survive a round trip.
pub fn introduction(input: &[u8]) -> bool {
    let Some(introduction) = Introduction::decode(input) else { return false };
    assert_eq!(Introduction::decode(&introduction.encode()).as_ref(), Some(&introduction));
    introduction.zone.is_some()
}

/// Fuzzes configuration parsing in the format of `read` and `write`. A parsed configuration must survive a
/// round trip, and a validation error must name its option.
pub fn config<R, W>(input: &[u8], read: R, write: W) -> bool
where
    R: Fn(&[u8]) -> Option<Config>,
    W: Fn(&Config) -> Option<Vec<u8>>,
{
    let Some(config) = read(input) else { return false };
    if let Err(error) = config.validate() {
        assert!(error.to_string().contains(error.option()), "the error must name its option");
    }
    assert_eq!(
        write(&config).and_then(|text| read(&text)),
        Some(config),
        "the config must survive a round trip"
    );
    true
}

/// Fuzzes the link layers of two nodes whose connection is controlled by an adversary.
///
/// The input is a list of commands: deliver, forge, corrupt, drop or duplicate a packet, close, reconnect,
/// send a frame, or advance time. For each peer, `Up` and `Down` must alternate, and frames must arrive only
/// while the peer is up.
pub fn link(input: &[u8]) -> bool {
    let Some(a) = peer("a", 5) else { return false };
    let Some(b) = peer("b", 6) else { return false };
    let mut input = Input(input);
    let mut pair = LinkPair::new([a, b]);
    while let Some(command) = input.byte() {
        pair.command(command, &mut input);
    }
    pair.ever_up
}

/// Fuzzes a routing node whose peers send arbitrary messages.
///
/// The input is a list of commands: peers connect, become suspect, go down, or send raw bytes or a valid
/// reply; members join and leave; broadcasts start; time advances. The node's invariants are checked after
/// each command.
pub fn node(input: &[u8]) -> bool {
    let Some(mut harness) = NodeHarness::new() else { return false };
    let mut input = Input(input);
    while let Some(command) = input.byte() {
        harness.command(command, &mut input);
        assert_eq!(harness.node.check_invariants(), Ok(()), "node invariant violated");
    }
    harness.accepted > 0
}

fn peer(name: &str, incarnation: u64) -> Option<Peer> {
    Some(Peer::new(NodeId::new(name).ok()?, Incarnation::new(incarnation)?))
}

fn lane_of(byte: u8) -> Lane {
    match byte % 3 {
        0 => Lane::Control,
        1 => Lane::Data,
        _ => Lane::Bulk,
    }
}

/// The unread part of the input.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    /// Returns the next byte, or 0 at the end of the input.
    fn next(&mut self) -> u8 {
        self.byte().unwrap_or_default()
    }

    /// Returns a slice with a one-byte length prefix, truncated at the end of the input.
    fn bytes(&mut self) -> &'a [u8] {
        let length = usize::from(self.next()).min(self.0.len());
        let (taken, rest) = self.0.split_at(length);
        self.0 = rest;
        taken
    }

    /// Returns a power of two between 1 ms and about 65 s.
    fn time(&mut self) -> Duration {
        Duration::from_millis(1 << (self.next() % 17))
    }
}

/// Two link layers joined by one connection.
struct LinkPair {
    now: Duration,
    ends: [Links; 2],
    /// The peers that each end has reported up.
    up: [BTreeSet<Peer>; 2],
    /// The current connection.
    raw: RawId,
    /// The packets in flight from each end. `None` marks the close of the connection.
    queues: [VecDeque<Option<Packet>>; 2],
    ever_up: bool,
}

impl LinkPair {
    fn new(peers: [Peer; 2]) -> Self {
        let terms = Terms { scope: "s".into(), vnodes: 128, protocol: 1 };
        let config =
            LinkConfig { queue_frames: 8, queue_bytes: 1 << 12, max_frame: 1 << 12, ..LinkConfig::default() };
        let mut pair = Self {
            now: Duration::ZERO,
            ends: peers.map(|me| Links::new(me, terms.clone(), config.clone())),
            up: Default::default(),
            raw: RawId(0),
            queues: Default::default(),
            ever_up: false,
        };
        pair.connect();
        pair
    }

    /// Replaces the connection with a new one, and drops the packets in flight.
    fn connect(&mut self) {
        let old = self.raw;
        self.raw = RawId(old.0 + 1);
        self.queues = Default::default();
        for end in &mut self.ends {
            end.handle_closed(old, self.now);
            end.handle_opened(self.raw, self.now);
        }
        self.drain_output();
    }

    /// Runs one command. The low four bits select the action, and the top bit selects the direction.
    fn command(&mut self, command: u8, input: &mut Input<'_>) {
        let to = usize::from(command >> 7);
        let from = 1 - to;
        match command & 15 {
            0..=5 => {
                let count = 1 << (command & 3);
                for _ in 0..count {
                    self.deliver_next(0);
                    self.deliver_next(1);
                }
            }
            6 => {
                let forged = Bytes::copy_from_slice(input.bytes());
                self.deliver(to, Packet { head: forged, body: Bytes::from_static(b"body") });
            }
            7 => {
                let offset = usize::from(input.next());
                let flipped_bits = input.next();
                if let Some(Some(packet)) = self.queues.get_mut(from).and_then(VecDeque::front_mut) {
                    let mut head = packet.head.to_vec();
                    let length = head.len().max(1);
                    if let Some(byte) = head.get_mut(offset % length) {
                        *byte ^= flipped_bits;
                    }
                    packet.head = head.into();
                }
            }
            8 => {
                if let Some(queue) = self.queues.get_mut(from) {
                    queue.pop_front();
                }
            }
            9 => {
                if let Some(queue) = self.queues.get_mut(from) {
                    queue.extend(queue.front().cloned());
                }
            }
            10 => self.connect(),
            11 => {
                self.now += input.time();
                for end in &mut self.ends {
                    end.handle_timeout(self.now);
                }
                self.drain_output();
            }
            12 => {
                let body = Bytes::copy_from_slice(input.bytes());
                let frame = Frame::new(lane_of(command >> 4), Bytes::from_static(b"head"), body);
                self.at(from, |end, now| {
                    let to = end.peers().next().cloned();
                    if let Some(to) = to {
                        let _ = end.try_send(&to, frame, now);
                    }
                });
            }
            13 => self.at(to, |end, now| {
                let other = end.peers().next().cloned();
                if let Some(other) = other {
                    end.disconnect(&other, now);
                }
            }),
            14 => self.at(to, |end, _| end.settle()),
            _ => {
                let raw = self.raw;
                self.at(to, |end, now| end.handle_closed(raw, now));
            }
        }
    }

    /// Gives an input to the link layer at one end, and handles the output of both ends.
    fn at(&mut self, end: usize, input: impl FnOnce(&mut Links, Duration)) {
        if let Some(end) = self.ends.get_mut(end) {
            input(end, self.now);
        }
        self.drain_output();
    }

    fn deliver(&mut self, to: usize, packet: Packet) {
        let raw = self.raw;
        self.at(to, |end, now| end.handle_packet(raw, packet, now));
    }

    fn deliver_next(&mut self, from: usize) {
        let raw = self.raw;
        match self.queues.get_mut(from).and_then(VecDeque::pop_front) {
            Some(Some(packet)) => self.deliver(1 - from, packet),
            Some(None) => self.at(1 - from, |end, now| end.handle_closed(raw, now)),
            None => {}
        }
    }

    /// Checks each end's effects, then queues its output.
    fn drain_output(&mut self) {
        for ((end, up), queue) in self.ends.iter_mut().zip(&mut self.up).zip(&mut self.queues) {
            while let Some(effect) = end.poll_effect() {
                match effect {
                    Effect::Up(peer) => {
                        assert!(
                            up.iter().all(|other| other.node != peer.node),
                            "{peer} came up while another incarnation was up"
                        );
                        up.insert(peer);
                        self.ever_up = true;
                    }
                    Effect::Down(peer, _) => assert!(up.remove(&peer), "{peer} went down but was not up"),
                    Effect::Frame(peer, _) => {
                        assert!(up.contains(&peer), "frame from {peer}, which is not up")
                    }
                    _ => {}
                }
            }
            while let Some(raw) = end.poll_dirty() {
                loop {
                    match end.poll_output(raw, true) {
                        Output::Packet(packet) if raw == self.raw => queue.push_back(Some(packet)),
                        Output::Packet(_) => {}
                        Output::Close => {
                            if raw == self.raw {
                                queue.push_back(None);
                            }
                            break;
                        }
                        Output::Idle => break,
                    }
                }
            }
        }
    }
}

/// A network that discards every frame while it has capacity, and otherwise reports `Busy`.
struct MockWire {
    has_capacity: bool,
}

impl Wire for MockWire {
    fn try_send(&mut self, _: &Peer, _: DataMessage<&Cast>, _: &Bytes) -> Sent {
        if self.has_capacity { Sent::Accepted } else { Sent::Busy }
    }
}

/// A node and its simulated environment.
struct NodeHarness {
    node: Node<u8>,
    now: Duration,
    peers: Vec<Peer>,
    /// The peers that have been reported up to the node.
    up: BTreeSet<Peer>,
    wire: MockWire,
    /// The ticket of the latest join or broadcast.
    last_ticket: u64,
    /// The number of valid messages that the node has received from its peers.
    accepted: u64,
}

impl NodeHarness {
    fn new() -> Option<Self> {
        let mut settings = Settings::from(&Config::default());
        settings.ring.vnodes = 4;
        settings.shards = 2;
        settings.work_step = 2;
        settings.chunk_groups = 2;
        settings.dedupe_window = 16;
        settings.run_from = 1;
        let node = Node::new(peer("a", 5)?, settings, Duration::ZERO);
        node.control_congestion(512);
        Some(Self {
            node,
            now: Duration::ZERO,
            peers: vec![peer("b", 6)?, peer("c", 7)?, peer("b", 8)?, peer("d", 1)?],
            up: BTreeSet::new(),
            wire: MockWire { has_capacity: true },
            last_ticket: 0,
            accepted: 0,
        })
    }

    /// Runs one command. The low four bits select the action, the next two the group, and the top two the peer.
    fn command(&mut self, command: u8, input: &mut Input<'_>) {
        let Some(peer) = self.peers.get(usize::from(command >> 6)).cloned() else { return };
        let node = &self.node;
        let now = self.now;
        let group = Group::from([b'g', (command >> 4) & 3].as_slice());
        match command & 15 {
            0 => {
                // A transport reports the old incarnation down before the new one comes up.
                let old = self.up.iter().find(|old| old.node == peer.node).cloned();
                if old.as_ref() != Some(&peer) {
                    if let Some(old) = old {
                        self.up.remove(&old);
                        node.handle_peer_down(&old, &mut self.wire, now);
                    }
                    self.up.insert(peer.clone());
                    node.handle_peer_up(peer.clone(), &mut self.wire, now);
                }
            }
            1 => {
                if self.up.remove(&peer) {
                    node.handle_peer_down(&peer, &mut self.wire, now);
                }
            }
            2 if self.up.contains(&peer) => node.handle_peer_suspect(&peer, &mut self.wire, now),
            3 if self.up.contains(&peer) => node.handle_peer_resumed(&peer, &mut self.wire, now),
            4 | 5 => {
                let bytes = input.bytes();
                let (lane, family) = if command & 1 == 0 { (Lane::Control, 0) } else { (Lane::Data, 1) };
                let head = [&[frames::MAJOR, frames::MINOR, family], bytes].concat();
                match frames::decode(&Frame::new(lane, head, Bytes::new())) {
                    Ok(decoded) if self.up.contains(&peer) => {
                        self.accepted += 1;
                        match decoded {
                            Incoming::Control(message) => {
                                node.handle_message(&peer, message, &mut self.wire, now)
                            }
                            Incoming::Selective(acks) => node.handle_selective(&peer, acks, &mut self.wire),
                            Incoming::Data(message) => self.data(&peer, message),
                            // The driver handles calls and caches, not the node.
                            Incoming::Call(_) | Incoming::Cache(_) => {}
                        }
                    }
                    _ => node.handle_undecodable(&peer),
                }
            }
            6 | 7 => self.answer(&peer, command & 1 == 0),
            8 => {
                self.last_ticket += 1;
                let started = node.join(group, self.last_ticket % 4, 0, Ticket(self.last_ticket), now);
                if let JoinStart::Unsettled(_) = started {
                    node.handle_discovery_settled(now);
                }
            }
            9 => {
                node.leave(group.as_bytes(), u64::from(input.next() % 4), now);
            }
            10 => {
                let age = u64::from(input.next() % 4);
                node.cancel_join(group.as_bytes(), Ticket(self.last_ticket.saturating_sub(age)));
            }
            11 => {
                self.last_ticket += 1;
                let audience = if input.next() & 1 == 0 { Audience::Group } else { Audience::Node(peer) };
                let broadcast = NewCast {
                    group,
                    body: Bytes::from_static(b"payload"),
                    except: None,
                    headers: if command & 32 == 0 { Vec::new() } else { vec![("h".into(), Bytes::new())] },
                    at_most_once: command & 16 != 0,
                    audience,
                    ticket: Some(Ticket(self.last_ticket)),
                };
                node.try_broadcast(&broadcast, &mut self.wire);
            }
            12 => {
                self.now += input.time();
                node.handle_timeout(&mut self.wire, self.now);
            }
            13 => {
                node.release(&mut self.wire);
                node.work(now);
            }
            14 => {
                self.wire.has_capacity = !self.wire.has_capacity;
                if self.wire.has_capacity {
                    for peer in &self.up {
                        node.handle_room(peer, &mut self.wire);
                    }
                }
            }
            15 if command == 15 => node.drain(now),
            _ => node.handle_discovery_settled(now),
        }
        self.node.take_actions();
    }

    /// Passes a data frame to the node, and reports the local delivery of its broadcasts.
    fn data(&mut self, from: &Peer, message: DataMessage) {
        let node = &self.node;
        let body = Bytes::from_static(b"payload");
        if let Some(received) = node.receive_frame(from, message, body, &mut self.wire, self.now) {
            assert!(received.cast.payloads(&received.body).count() >= 1);
            // Leave the first broadcast of every other frame undelivered, so that the node must acknowledge the later
            // ones selectively.
            let kept = Places::range(0..(received.cast.id.seq % 2) as usize);
            node.complete(&received.frame, Places::ALL - kept);
        }
    }

    /// Takes up to 32 messages queued for `peer`. If `answer` is set, replies as a peer with the same view
    /// would.
    fn answer(&mut self, peer: &Peer, answer: bool) {
        if !self.up.contains(peer) {
            return;
        }
        for _ in 0..32 {
            let poll = |lane| self.node.poll_outbound(peer, lane, self.now);
            let Some(outbound) = Lane::ALL.into_iter().find_map(poll) else { return };
            let Outbound::Message(message) = outbound else { continue };
            let reply = match message {
                Message::Leaving { round } => Message::LeavingAck { round },
                Message::Announce { version, hash } => Message::Announce { version, hash },
                Message::Heartbeat { version, hash, .. } => {
                    Message::Heartbeat { version, hash, draining: false, digest: Vec::new() }
                }
                Message::Data { round, index, last, .. } => {
                    Message::DataAck { round, chunks: index.saturating_add(1), complete: last.is_some() }
                }
                Message::Claims { call, .. } => Message::ClaimsAck { calls: vec![call] },
                Message::Retract { version, .. } => Message::RetractAck { versions: vec![version] },
                _ => continue,
            };
            if answer {
                self.accepted += 1;
                self.node.handle_message(peer, reply, &mut self.wire, self.now);
            }
        }
    }
}
