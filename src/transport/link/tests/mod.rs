//! Tests of the link state machine without I/O: a few nodes in virtual time, joined by connections that can
//! break at any point.

mod handshake;
mod random;
mod sessions;

use std::collections::{BTreeMap, VecDeque};

use super::*;
use crate::transport::Lane;
use crate::types::Incarnation;
use bytes::Bytes;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

const MS: Duration = Duration::from_millis(1);

fn peer(name: &str, incarnation: u64) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::new(incarnation).unwrap())
}

fn terms() -> Terms {
    Terms { scope: "s".into(), vnodes: 128, protocol: 1 }
}

/// One direction of a connection.
#[derive(Default)]
struct Direction {
    packets: VecDeque<Packet>,
    /// The sender has closed the connection. The receiver learns of it after the last packet.
    closed: bool,
    /// Packets are dropped silently.
    dead: bool,
}

struct Connection {
    ends: [usize; 2],
    directions: [Direction; 2],
    /// Whether each end still considers the connection open.
    held: [bool; 2],
}

/// A report from the link layer to its scope.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Report {
    Up(Peer),
    Suspect,
    Resumed,
    Down(Peer),
    Frame(Lane, u64),
}

struct World {
    now: Time,
    ends: Vec<Links>,
    reported: Vec<Vec<Report>>,
    refused: Vec<Vec<Refusal>>,
    superseded: Vec<Option<Incarnation>>,
    connections: BTreeMap<u64, Connection>,
    last: u64,
    /// A logical clock shared by all ends, which orders the entries of `reports`.
    clock: u64,
    reports: Vec<Vec<(u64, Report)>>,
}

impl World {
    fn new(peers: &[Peer]) -> Self {
        Self::with(peers, &LinkConfig::default())
    }

    fn with(peers: &[Peer], config: &LinkConfig) -> Self {
        let ends: Vec<Links> =
            peers.iter().map(|peer| Links::new(peer.clone(), terms(), config.clone())).collect();
        let n = ends.len();
        Self {
            now: Time::ZERO,
            ends,
            reported: vec![Vec::new(); n],
            refused: vec![Vec::new(); n],
            superseded: vec![None; n],
            connections: BTreeMap::new(),
            last: 0,
            clock: 0,
            reports: vec![Vec::new(); n],
        }
    }

    fn open(&mut self, a: usize, b: usize) -> u64 {
        self.last += 1;
        let raw = self.last;
        let directions = Default::default();
        self.connections.insert(raw, Connection { ends: [a, b], directions, held: [true, true] });
        for end in [a, b] {
            self.ends[end].handle_opened(RawId(raw), self.now);
            self.after(end);
        }
        raw
    }

    /// Carries out the effects and then writes the packets, in the order required of a driver.
    fn after(&mut self, end: usize) {
        self.ends[end].check();
        while let Some(effect) = self.ends[end].poll_effect() {
            if let Effect::Down(peer, _) = &effect {
                // This must fail even if the next session with the same peer already exists.
                let sent = self.ends[end].try_send(peer, Frame::new(Lane::Data, "late", ""), self.now);
                assert!(matches!(sent, Err(SendError::NoLink(_))), "{sent:?} while {peer} is reported down");
            }
            let reported = match effect {
                Effect::Up(peer) => Report::Up(peer),
                Effect::Suspect(_) => Report::Suspect,
                Effect::Resumed(_) => Report::Resumed,
                Effect::Down(peer, _) => Report::Down(peer),
                Effect::Frame(_, frame) => {
                    Report::Frame(frame.lane, u64::from_le_bytes(frame.body[..8].try_into().unwrap()))
                }
                Effect::Refused { refusal, .. } => {
                    self.refused[end].push(refusal);
                    continue;
                }
                Effect::Superseded { live } => {
                    self.superseded[end] = Some(live);
                    continue;
                }
                Effect::Room(_) | Effect::Reborn => continue,
            };
            self.clock += 1;
            self.reports[end].push((self.clock, reported.clone()));
            self.reported[end].push(reported);
        }
        while let Some(raw) = self.ends[end].poll_dirty() {
            loop {
                let output = self.ends[end].poll_output(raw, true);
                let Some(connection) = self.connections.get_mut(&raw.0) else { break };
                let side = usize::from(connection.ends[0] != end);
                match output {
                    Output::Packet(packet) => connection.directions[side].packets.push_back(packet),
                    Output::Close => {
                        connection.directions[side].closed = true;
                        connection.held[side] = false;
                        break;
                    }
                    Output::Idle => break,
                }
            }
        }
        self.ends[end].check();
    }

    /// Delivers one packet or close event from side `from`, and returns whether there was one.
    fn carry(&mut self, raw: u64, from: usize) -> bool {
        let Some(connection) = self.connections.get_mut(&raw) else { return false };
        let (direction, to) = (&mut connection.directions[from], connection.ends[1 - from]);
        if let Some(packet) = direction.packets.pop_front() {
            if direction.dead || !connection.held[1 - from] {
                return true;
            }
            self.ends[to].handle_packet(RawId(raw), packet, self.now);
        } else if direction.closed && connection.held[1 - from] && !direction.dead {
            connection.held[1 - from] = false;
            self.ends[to].handle_closed(RawId(raw), self.now);
        } else {
            return false;
        }
        self.after(to);
        true
    }

    /// Breaks a connection and drops the packets in flight. Only the sides in `seen` are notified.
    fn cut(&mut self, raw: u64, seen: [bool; 2]) {
        for (side, seen) in seen.into_iter().enumerate() {
            let Some(connection) = self.connections.get_mut(&raw) else { return };
            connection.directions[side].packets.clear();
            connection.directions[side].dead = true;
            if seen && std::mem::replace(&mut connection.held[side], false) {
                let end = connection.ends[side];
                self.ends[end].handle_closed(RawId(raw), self.now);
                self.after(end);
            }
        }
    }

    /// Delivers packets until none is in flight.
    fn settle(&mut self) {
        let mut moved = true;
        while moved {
            moved = false;
            for raw in self.connections.keys().copied().collect::<Vec<_>>() {
                moved |= self.carry(raw, 0) | self.carry(raw, 1);
            }
        }
    }

    fn timeouts(&mut self) {
        for end in 0..self.ends.len() {
            if self.ends[end].poll_timeout().is_some_and(|at| at <= self.now) {
                self.ends[end].handle_timeout(self.now);
                self.after(end);
            }
        }
    }

    /// Advances the clock, delivering all packets before each timer fires.
    fn pass(&mut self, time: Duration) {
        let until = self.now + time;
        loop {
            self.settle();
            let next = self.ends.iter().filter_map(Links::poll_timeout).min();
            match next.filter(|at| *at <= until) {
                Some(at) => self.now = self.now.max(at),
                None => break,
            }
            self.timeouts();
        }
        self.now = until;
    }

    fn send(&mut self, from: usize, to: usize, lane: Lane, value: u64) -> bool {
        let peer = self.ends[to].me().clone();
        let frame = Frame::new(lane, "head", value.to_le_bytes().to_vec());
        let sent = self.ends[from].try_send(&peer, frame, self.now).is_ok();
        self.after(from);
        sent
    }

    fn frames(&self, end: usize) -> Vec<u64> {
        self.reported[end]
            .iter()
            .filter_map(|reported| if let Report::Frame(_, value) = reported { Some(*value) } else { None })
            .collect()
    }
}

impl Links {
    /// Asserts the invariants that hold between any two calls.
    fn check(&self) {
        for (node, raw) in self.selection.all_current() {
            let state = self.raws.all().get(raw).expect("a current connection exists");
            assert_eq!(state.peer.as_ref().map(|peer| &peer.node), Some(node));
            assert!(
                !matches!(state.phase, Phase::Greeting | Phase::Closing | Phase::Probing { .. }),
                "{state:?}"
            );
        }
        assert!(!self.selection.has_vacancy());
        for (id, raw) in self.raws.all() {
            if matches!(raw.phase, Phase::Probing { .. }) {
                let node = &raw.peer.as_ref().expect("a probing connection has a peer").node;
                assert_eq!(self.selection.parked(node), Some(*id), "at most one probing connection per name");
            }
        }
        for (node, raw) in self.selection.all_parked() {
            let state = self.raws.all().get(raw).expect("a parked connection exists");
            assert!(matches!(state.phase, Phase::Probing { .. }), "{node}: {state:?}");
        }
        for peer in self.sessions.peers() {
            let (node, session) = (&peer.node, self.session(peer).expect("a peer has its session"));
            if let Some(armed) = session.armed {
                assert!(self.timers.deadlines().contains(&(armed, Timer::Session(node.clone()))));
            }
            if let Some(deadline) = session.deadline(&self.config) {
                assert!(session.armed.is_some_and(|armed| armed <= deadline), "a timer must not be late");
            }
            let Some(raw) = session.raw else {
                assert!(session.suspect, "no connection, but not suspect");
                continue;
            };
            assert_eq!(self.selection.current(node), Some(raw));
            assert_eq!(self.raws.all().get(&raw).map(|raw| raw.phase), Some(Phase::Live));
        }
        for (id, raw) in self.raws.all() {
            if raw.phase == Phase::Live {
                let peer = raw.peer.as_ref().expect("a live connection has a peer");
                assert_eq!(self.sessions.get(&peer.node).and_then(|session| session.raw), Some(*id));
            }
        }
        let armed = self.sessions.peers().filter_map(|peer| self.session(peer)?.armed).count()
            + self.raws.all().values().filter(|raw| raw.timer.is_some()).count();
        assert_eq!(armed, self.timers.deadlines().len(), "no stale timers");
    }
}
