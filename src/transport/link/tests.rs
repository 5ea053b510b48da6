//! Tests of the link state machine without I/O: a few nodes in virtual time, joined by connections that can
//! break at any point.

use super::*;
use crate::transport::Lane;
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

/// A report from the link layer to its router.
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

#[test]
fn up_at_both_ends_then_frames() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    w.open(0, 1);
    w.settle();
    for value in 0..10 {
        assert!(w.send(0, 1, Lane::Data, value) && w.send(1, 0, Lane::Bulk, value));
    }
    w.settle();
    assert_eq!(w.reported[0][0], Report::Up(peer("b", 2)));
    assert_eq!(w.reported[1][0], Report::Up(peer("a", 1)));
    assert_eq!((w.frames(0), w.frames(1)), ((0..10).collect(), (0..10).collect()));
    assert_eq!(w.ends[0].queued(&peer("b", 2)), 0, "acknowledged");
}

#[test]
fn neither_end_writes_before_both_have_returned_from_peer_up() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let raw = w.open(0, 1);
    // Each end queues frames as soon as it is up. None may be written until both ends are up.
    for _ in 0..50 {
        for side in [0, 1] {
            w.send(side, 1 - side, Lane::Control, 1);
            let written = w.connections[&raw]
                .directions
                .iter()
                .flat_map(|direction| &direction.packets)
                .any(|p| p.lane().is_some());
            assert!(
                !written || w.reported.iter().all(|reported| !reported.is_empty()),
                "frame written before both ends were up"
            );
            w.carry(raw, side);
        }
    }
    for reported in &w.reported {
        assert!(matches!(reported[0], Report::Up(_)), "{reported:?}");
        assert!(reported.iter().any(|reported| matches!(reported, Report::Frame(..))));
    }
    // In the global order, every frame follows both `Up` reports.
    let up = |end: usize| w.reports[end].iter().find(|(_, t)| matches!(t, Report::Up(_))).unwrap().0;
    let frame = |end: usize| w.reports[end].iter().find(|(_, t)| matches!(t, Report::Frame(..))).unwrap().0;
    assert!(up(0).max(up(1)) < frame(0).min(frame(1)));
}

/// The leader has ended the session. The follower learns of it on the next connection and replaces the
/// session in one step. Until the new session is reported, a send refers to the old one and must fail.
#[test]
fn a_session_accepts_frames_only_after_it_is_reported_up() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let old = w.open(0, 1);
    w.settle();
    w.cut(old, [true, false]);
    w.pass(2100 * MS);
    assert_eq!(w.reported[0].last(), Some(&Report::Down(peer("b", 2))));
    let new = w.open(0, 1);
    // Exchange both `Hello`s, `Ask` and `Propose`, and stop before `Fresh` is delivered.
    while !w.ends[0].raws[&RawId(new)].out.is_empty() || w.carry(new, 0) | w.carry(new, 1) {
        if matches!(w.ends[0].raws[&RawId(new)].phase, Phase::Offered { .. }) {
            break;
        }
    }
    let fresh = w.connections.get_mut(&new).unwrap().directions[0].packets.pop_front().unwrap();
    let b = &mut w.ends[1];
    b.handle_packet(RawId(new), fresh, w.now);
    let send = |b: &mut Links, value: &'static str| {
        b.try_send(&peer("a", 1), Frame::new(Lane::Data, "head", value), Time::ZERO)
    };
    assert!(b.is_up(&peer("a", 1)), "the next session exists");
    assert!(send(b, "decided").is_err());
    let first = b.take_effects();
    assert!(matches!(first.back(), Some(Effect::Down(..))), "{first:?}");
    assert!(send(b, "being reported down").is_err());
    let second = b.take_effects();
    assert_eq!(second, [Effect::Up(peer("a", 1))]);
    assert!(send(b, "being reported up").is_ok());
    assert_eq!(b.queued(&peer("a", 1)), 1, "only the last send was accepted");
}

/// Only one connection per name is parked. Thousands of parked connections that admit each other recursively
/// would overflow the stack.
#[test]
fn only_one_connection_per_name_is_parked() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let first = w.open(0, 1);
    w.settle();
    w.ends[1].disconnect(&peer("a", 1), w.now);
    // From here on b is silent. Each new connection sends b's `Hello` and nothing else.
    let mut newcomer = Links::new(peer("b", 2), terms(), LinkConfig::default());
    newcomer.settle();
    newcomer.handle_opened(RawId(1), w.now);
    let Output::Packet(hello) = newcomer.poll_output(RawId(1), true) else { panic!("expected a Hello") };
    let a = &mut w.ends[0];
    let many = 20_000;
    for raw in 1000..1000 + many {
        a.handle_opened(RawId(raw), w.now);
        a.handle_packet(RawId(raw), hello.clone(), w.now);
        if raw < 1010 {
            a.check();
        }
    }
    let waits = |a: &Links| a.raws.values().filter(|raw| matches!(raw.phase, Phase::Probing { .. })).count();
    assert_eq!(waits(a), 1);
    let pings = a.raws[&RawId(first)].out.len();
    assert_eq!(pings, 1, "all connections share one probe");
    a.handle_timeout(w.now + LinkConfig::default().suspect_after);
    a.check();
    assert_eq!(waits(a), 0);
    assert_eq!(
        a.raws[&RawId(999 + many)].phase,
        Phase::Asked,
        "the probe timed out, so the last connection is admitted"
    );
    assert!(a.is_closing(RawId(first)) && a.is_closing(RawId(1000)));
}

#[test]
fn a_peer_that_pings_without_reading_has_one_pending_pong() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let raw = w.open(0, 1);
    w.settle();
    let ping = |token| packet::encode_control(&ControlMessage::Ping { token, sent: [0; 3] });
    for token in 1..1000 {
        w.ends[0].handle_packet(RawId(raw), ping(token), w.now);
    }
    let mut pongs = 0;
    while let Output::Packet(_) = w.ends[0].poll_output(RawId(raw), true) {
        pongs += 1;
    }
    assert_eq!(pongs, 1);
}

#[test]
fn a_duplicate_frame_is_delivered_once() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let raw = w.open(0, 1);
    w.settle();
    for value in 0..5 {
        w.send(0, 1, Lane::Data, value);
        let direction = &mut w.connections.get_mut(&raw).unwrap().directions[0].packets;
        let again: Vec<Packet> = direction.iter().cloned().collect();
        direction.extend(again);
    }
    w.settle();
    assert_eq!(w.frames(1), [0, 1, 2, 3, 4]);
    assert!(w.ends[1].stats().duplicates >= 5);
    assert_eq!(w.ends[0].queued(&peer("b", 2)), 0);
}

#[test]
fn hazard_14_a_short_break_loses_nothing() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let raw = w.open(0, 1);
    w.settle();
    for value in 0..100 {
        w.send(0, 1, Lane::Data, value);
    }
    for _ in 0..40 {
        w.carry(raw, 0);
    }
    w.cut(raw, [true, true]);
    w.send(0, 1, Lane::Data, 100);
    w.pass(1900 * MS);
    w.open(0, 1);
    w.settle();
    assert_eq!(w.frames(1), (0..=100).collect::<Vec<_>>());
    assert!(w.reported[1].contains(&Report::Suspect) && w.reported[1].last() != Some(&Report::Suspect));
    assert!(!w.reported.iter().flatten().any(|reported| matches!(reported, Report::Down(_))));
    assert_eq!(w.reported[0].iter().filter(|t| matches!(t, Report::Resumed)).count(), 1);
}

/// If each reconnect restarted the stall timer, a frame could stay in flight for longer than any tombstone
/// lives.
#[test]
fn reconnects_do_not_reset_the_stall_timer() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let mut raw = w.open(0, 1);
    w.settle();
    let began = w.now;
    assert!(w.send(0, 1, Lane::Data, 1));
    while !w.reported[0].iter().any(|reported| matches!(reported, Report::Down(_))) {
        assert!(w.now - began < Duration::from_secs(15), "the frame outlived the shortest tombstone");
        w.cut(raw, [true, true]);
        w.pass(1900 * MS);
        if w.reported[0].iter().any(|reported| matches!(reported, Report::Down(_))) {
            break;
        }
        raw = w.open(0, 1);
        // Complete the handshake, then drop the frame.
        while !w.ends[0].raws.get(&RawId(raw)).is_some_and(|state| state.phase == Phase::Live)
            || !w.ends[1].raws.get(&RawId(raw)).is_some_and(|state| state.phase == Phase::Live)
        {
            assert!(w.carry(raw, 0) | w.carry(raw, 1));
        }
        let direction = &mut w.connections.get_mut(&raw).unwrap().directions[0].packets;
        direction.retain(|packet| packet.lane().is_none());
        // The next iteration breaks the connection before any timer fires.
    }
    assert_eq!(w.ends[0].stats().stalled, 1);
    w.pass(200 * MS);
    assert!(w.frames(1).is_empty());
    assert!(matches!(w.reported[1].last(), Some(Report::Down(_))), "both ends: {:?}", w.reported[1]);
}

/// With a `reconnect_grace` above `stall_timeout`, time spent without a connection is not a stall.
#[test]
fn hazard_14_a_break_within_the_grace_loses_nothing_also_if_it_is_longer_than_a_stall() {
    let config = LinkConfig { reconnect_grace: Duration::from_secs(30), ..LinkConfig::default() };
    let mut w = World::with(&[peer("a", 1), peer("b", 2)], &config);
    let raw = w.open(0, 1);
    w.settle();
    w.send(0, 1, Lane::Data, 1);
    w.cut(raw, [true, true]);
    w.send(0, 1, Lane::Data, 2);
    w.pass(Duration::from_secs(12));
    let raw = w.open(0, 1);
    while !w.ends[0].raws.get(&RawId(raw)).is_some_and(|state| state.phase == Phase::Live) {
        assert!(w.carry(raw, 0) | w.carry(raw, 1));
    }
    // Fire the timers before any frame is delivered.
    w.timeouts();
    w.settle();
    assert_eq!(w.frames(1), [1, 2]);
    assert!(
        !w.reported.iter().flatten().any(|reported| matches!(reported, Report::Down(_))),
        "{:?}",
        w.reported
    );
}

#[test]
fn hazard_14_a_long_break_is_down_at_both_ends_and_seen_by_one_first() {
    for seen in [[true, true], [true, false], [false, true]] {
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        let raw = w.open(0, 1);
        w.settle();
        w.send(0, 1, Lane::Data, 1);
        w.cut(raw, seen);
        w.pass(Duration::from_secs(4));
        for (reported, other) in w.reported.iter().zip([peer("b", 2), peer("a", 1)]) {
            assert_eq!(reported.last(), Some(&Report::Down(other)), "{seen:?}");
        }
        w.open(0, 1);
        w.settle();
        assert!(w.send(0, 1, Lane::Data, 2));
        w.settle();
        assert_eq!(w.frames(1), [2], "a frame of the ended session must not arrive");
    }
}

#[test]
fn both_ends_report_down_when_only_one_timed_out() {
    for first_to_see in [0, 1] {
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        let raw = w.open(0, 1);
        w.settle();
        w.cut(raw, [first_to_see == 0, first_to_see == 1]);
        // This end gives up before the other has noticed the break.
        w.pass(2100 * MS);
        assert!(matches!(w.reported[first_to_see].last(), Some(Report::Down(_))));
        let other = 1 - first_to_see;
        assert!(!w.reported[other].iter().any(|t| matches!(t, Report::Down(_))));
        w.open(0, 1);
        // The leader first probes the dead connection.
        w.pass(600 * MS);
        let order = |end: usize, down: bool| {
            let which =
                |t: &Report| if down { matches!(t, Report::Down(_)) } else { matches!(t, Report::Up(_)) };
            w.reports[end].iter().filter(|(_, t)| which(t)).map(|(at, _)| *at).next_back().unwrap()
        };
        let last_down = order(0, true).max(order(1, true));
        assert!(last_down < order(0, false).min(order(1, false)), "{:?}", w.reports);
    }
}

#[test]
fn a_peer_is_suspect_only_without_progress() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let raw = w.open(0, 1);
    w.settle();
    w.send(0, 1, Lane::Data, 1);
    w.now += 499 * MS;
    w.timeouts();
    assert!(!w.reported[0].contains(&Report::Suspect));
    w.now += MS;
    w.timeouts();
    assert_eq!(w.reported[0].last(), Some(&Report::Suspect));
    w.settle();
    assert_eq!(w.reported[0].last(), Some(&Report::Resumed));
    for value in 2..50 {
        w.send(0, 1, Lane::Data, value);
    }
    for _ in 0..40 {
        w.now += 400 * MS;
        w.carry(raw, 0);
        w.carry(raw, 1);
        w.timeouts();
    }
    assert_eq!(
        w.reported[0].iter().filter(|t| **t == Report::Suspect).count(),
        1,
        "a draining queue is not suspect"
    );
}

#[test]
fn hazard_20_a_peer_that_talks_but_drains_nothing_is_disconnected() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let raw = w.open(0, 1);
    w.settle();
    w.send(0, 1, Lane::Data, 1);
    // The frame never arrives, but the peer's control messages keep coming.
    let frame = w.connections.get_mut(&raw).unwrap().directions[0].packets.pop_front().unwrap();
    assert_eq!(frame.lane(), Some(Lane::Data));
    let pong = |w: &mut World| {
        let alive = packet::encode_control(&ControlMessage::Pong { token: 0 });
        w.ends[0].handle_packet(RawId(raw), alive, w.now);
        w.after(0);
    };
    for _ in 0..99 {
        w.now += 100 * MS;
        pong(&mut w);
        w.timeouts();
    }
    assert!(w.ends[0].is_up(&peer("b", 2)));
    w.now += 100 * MS;
    pong(&mut w);
    w.timeouts();
    assert!(!w.ends[0].is_up(&peer("b", 2)));
    assert_eq!(w.ends[0].stats().stalled, 1);
}

#[test]
fn mem_16_a_clock_that_goes_back_changes_nothing() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    w.open(0, 1);
    w.settle();
    w.pass(Duration::from_secs(100));
    let before = w.reported.clone();
    w.ends[0].handle_timeout(Duration::ZERO);
    w.ends[1].handle_timeout(Duration::from_secs(5));
    w.after(0);
    w.after(1);
    w.pass(Duration::from_secs(30));
    assert_eq!(w.reported, before, "no peer becomes suspect or down");
}

#[test]
fn different_terms_are_refused_and_both_values_named() {
    let other = |terms: Terms| {
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        w.ends[1] = Links::new(peer("b", 2), terms, LinkConfig::default());
        w.open(0, 1);
        w.settle();
        assert!(w.reported.iter().all(Vec::is_empty));
        assert!(w.connections.values().all(|c| c.held == [false, false]), "closed at both ends");
        w.refused[0].clone()
    };
    let vnodes = other(Terms { vnodes: 64, ..terms() });
    assert_eq!(vnodes[0], Refusal::Vnodes { theirs: 64, ours: 128 });
    let scope = other(Terms { scope: "t".into(), ..terms() });
    assert_eq!(scope[0], Refusal::Scope { theirs: "t".into(), ours: "s".into() });
    let protocol = other(Terms { protocol: 2, ..terms() });
    assert_eq!(protocol[0], Refusal::Protocol { theirs: 2, ours: 1 });
    assert!(protocol[0].to_string().contains('2') && protocol[0].to_string().contains('1'));
}

/// If such a link formed, one end would accept frames that the other cannot receive.
#[test]
fn different_frame_limits_are_refused_and_both_named() {
    for (ours, theirs) in [(1000, 2000), (2000, 1000)] {
        let limit = |max_frame| LinkConfig { max_frame, ..LinkConfig::default() };
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        w.ends[0] = Links::new(peer("a", 1), terms(), limit(ours));
        w.ends[1] = Links::new(peer("b", 2), terms(), limit(theirs));
        w.open(0, 1);
        w.settle();
        assert!(w.reported.iter().all(Vec::is_empty));
        assert!(w.connections.values().all(|c| c.held == [false, false]), "closed at both ends");
        let [a, b] = [&w.refused[0][0], &w.refused[1][0]];
        for text in [a.to_string(), b.to_string()] {
            assert!(text.contains("1000") && text.contains("2000") && text.contains("max_frame"), "{text}");
        }
    }
}

/// The log must show why a link keeps breaking, without a line for every packet.
#[test]
fn invalid_input_is_logged_once_for_each_peer_and_cause() {
    #[derive(Clone, Default)]
    struct Text(std::sync::Arc<crate::sync::Mutex<Vec<u8>>>);
    impl std::io::Write for Text {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let text = Text::default();
    let writer = text.clone();
    let log = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish();
    tracing::subscriber::with_default(log, || {
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        let head = |bytes: &'static [u8]| Packet { head: bytes.into(), body: Bytes::new() };
        let never_sent = packet::encode_control(&ControlMessage::Ack { received: [0, 9, 0] });
        for strange in [head(&[200]), head(&[201]), head(&[7]), head(&[]), never_sent.clone(), never_sent] {
            if w.ends[0].connection(&peer("b", 2).node).is_none() {
                w.open(0, 1);
                w.pass(600 * MS);
            }
            let raw = w.ends[0].connection(&peer("b", 2).node).unwrap();
            w.ends[0].handle_packet(raw, strange, w.now);
            w.after(0);
            w.settle();
        }
        assert_eq!((w.ends[0].stats().unknown, w.ends[0].stats().malformed), (2, 2));
    });
    let text = String::from_utf8(text.0.lock().clone()).unwrap();
    let warned =
        |part: &str| text.lines().filter(|line| line.contains("WARN") && line.contains(part)).count();
    assert_eq!(
        (warned("unknown"), warned("malformed"), warned("invalid acknowledgement")),
        (1, 1, 1),
        "{text}"
    );
}

/// A starting node dials and is dialled, and its second connection is refused because the first is alive. If
/// the peer leaves in between, the refusal arrives when no link is left. The node must not conclude that
/// another process holds its name.
#[test]
fn a_node_is_not_superseded_by_its_own_second_connection() {
    let mut w = World::new(&[peer("a", 5), peer("b", 7)]);
    w.ends[0].settle();
    let [first, second] = [w.open(0, 1), w.open(1, 0)];
    while w.carry(first, 0) | w.carry(first, 1) {}
    assert!(w.ends[0].is_linked(&peer("b", 7).node));
    // Deliver b's unsettled `Hello` and a's `Hello`, then the ping and the pong.
    assert!(w.carry(second, 1) && w.carry(second, 0));
    while w.carry(first, 0) | w.carry(first, 1) {}
    assert_eq!(w.refused, [[], []], "a simultaneous dial emits no refusal");
    w.ends[0].shutdown(w.now);
    w.after(0);
    while w.carry(first, 0) | w.carry(first, 1) {}
    assert_eq!(w.reported[1], [Report::Up(peer("a", 5)), Report::Down(peer("a", 5))]);
    w.settle();
    assert_eq!(w.superseded, [None, None]);
    assert_eq!(w.refused, [[], []]);
}

#[test]
fn hazard_10_restart_before_the_old_incarnation_is_down() {
    // The observer is the follower in one case and the leader in the other.
    for (name, reborn) in [("b", "a"), ("b", "c")] {
        let mut w = World::new(&[peer(name, 1), peer(reborn, 5), peer(reborn, 6)]);
        let old = w.open(0, 1);
        w.settle();
        w.send(1, 0, Lane::Data, 1);
        // The old incarnation has died unnoticed, with one frame still in flight.
        w.connections.get_mut(&old).unwrap().directions[0].dead = true;
        w.open(0, 2);
        for _ in 0..20 {
            for raw in w.connections.keys().copied().filter(|raw| *raw != old).collect::<Vec<_>>() {
                w.carry(raw, 0);
                w.carry(raw, 1);
            }
        }
        w.carry(old, 1);
        w.send(2, 0, Lane::Data, 2);
        w.settle();
        assert_eq!(
            w.reported[0],
            [
                Report::Up(peer(reborn, 5)),
                Report::Down(peer(reborn, 5)),
                Report::Up(peer(reborn, 6)),
                Report::Frame(Lane::Data, 2)
            ]
        );
    }
}

#[test]
fn hazard_10_restart_with_a_clock_that_went_back() {
    for reborn in ["a", "c"] {
        // The old connection is either silently dead or known to be closed.
        for dead in [true, false] {
            let mut w = World::new(&[peer("b", 1), peer(reborn, 5), peer(reborn, 3)]);
            let old = w.open(0, 1);
            w.settle();
            w.cut(old, [!dead, false]);
            w.open(0, 2);
            w.pass(600 * MS);
            assert_eq!(w.ends[2].me().incarnation.get(), 6, "raised above the known incarnation 5");
            w.open(0, 2);
            w.pass(10 * MS);
            let ups: Vec<&Report> =
                w.reported[0].iter().filter(|t| matches!(t, Report::Up(_) | Report::Down(_))).collect();
            assert_eq!(
                ups,
                [&Report::Up(peer(reborn, 5)), &Report::Down(peer(reborn, 5)), &Report::Up(peer(reborn, 6))],
                "{dead}"
            );
        }
    }
}

#[test]
fn hazard_10_a_lower_incarnation_known_to_others_is_accepted_unchanged() {
    let mut w = World::new(&[peer("b", 1), peer("c", 5), peer("c", 3)]);
    let old = w.open(0, 1);
    w.settle();
    w.cut(old, [false, true]);
    w.ends[2].settle();
    w.open(0, 2);
    w.pass(600 * MS);
    assert_eq!(w.reported[0][1..], [Report::Suspect, Report::Down(peer("c", 5)), Report::Up(peer("c", 3))]);
}

#[test]
fn hazard_11_two_live_nodes_of_one_name() {
    for twin in ["a", "c"] {
        for (incarnation, settled) in [(4, true), (4, false), (5, false)] {
            let mut w = World::new(&[peer("b", 1), peer(twin, 5), peer(twin, incarnation)]);
            if settled {
                w.ends[2].settle();
            }
            w.open(0, 1);
            w.settle();
            w.open(0, 2);
            w.settle();
            assert_eq!(w.reported[0], [Report::Up(peer(twin, 5))], "the live node keeps its session");
            assert_eq!(w.superseded[2], Incarnation::new(5), "the newcomer learns the holder's incarnation");
            assert!(w.ends[1].is_up(&peer("b", 1)));
        }
    }
    // Two nodes with the same name connect to each other.
    let mut w = World::new(&[peer("a", 4), peer("a", 5)]);
    w.open(0, 1);
    w.settle();
    assert_eq!(w.superseded, [Incarnation::new(5), None]);
}

#[test]
fn bc_23_a_half_open_connection_does_not_block_the_next() {
    for first_to_see in [0, 1] {
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        let old = w.open(0, 1);
        w.settle();
        w.cut(old, [first_to_see == 0, first_to_see == 1]);
        w.open(0, 1);
        w.pass(600 * MS);
        assert!(w.send(0, 1, Lane::Data, 1) && w.send(1, 0, Lane::Data, 2));
        w.settle();
        assert_eq!((w.frames(0), w.frames(1)), (vec![2], vec![1]));
        assert!(!w.reported.iter().flatten().any(|t| matches!(t, Report::Down(_))), "the same session");
    }
}

#[test]
fn two_connections_at_once_give_one_link() {
    for seed in 0..200 {
        let mut rng = SplitMix64::seed_from_u64(seed);
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        let raws = [w.open(0, 1), w.open(1, 0)];
        for _ in 0..100 {
            let pick = rng.next_u64();
            w.carry(raws[(pick & 1) as usize], (pick >> 1 & 1) as usize);
        }
        w.pass(600 * MS);
        assert!(w.send(0, 1, Lane::Data, 1));
        w.settle();
        assert_eq!(w.reported[0], [Report::Up(peer("b", 2))], "seed {seed}");
        assert_eq!(w.reported[1], [Report::Up(peer("a", 1)), Report::Frame(Lane::Data, 1)], "seed {seed}");
        let held = w.connections.values().filter(|c| c.held == [true, true]).count();
        assert_eq!(held, 1, "the redundant connection is closed");
        // A further connection arrives once the link exists.
        w.open(0, 1);
        w.pass(600 * MS);
        assert_eq!(w.superseded, [None, None], "seed {seed}: a node must not supersede itself");
        assert_eq!(w.connections.values().filter(|c| c.held == [true, true]).count(), 1);
        assert_eq!(w.reported[0].len(), 1, "seed {seed}: {:?}", w.reported[0]);
    }
}

#[test]
fn shutdown_writes_what_is_queued_and_says_goodbye() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    w.open(0, 1);
    w.settle();
    for value in 0..3 {
        let frame = Frame::new(Lane::Data, "", u64::to_le_bytes(value).to_vec());
        w.ends[0].try_send(&peer("b", 2), frame, w.now).unwrap();
    }
    let now = w.now;
    w.ends[0].shutdown(now);
    w.after(0);
    w.settle();
    assert_eq!(w.frames(1), [0, 1, 2]);
    assert_eq!(w.reported[1].last(), Some(&Report::Down(peer("a", 1))));
    let late = Frame::new(Lane::Data, "", "");
    assert!(matches!(w.ends[0].try_send(&peer("b", 2), late, w.now), Err(SendError::NoLink(_))));
}

/// Higher-priority frames overtake a long frame between its chunks.
#[test]
fn a_long_frame_does_not_block_higher_priority_frames() {
    let config = LinkConfig { piece_bytes: 100, ..LinkConfig::default() };
    let mut w = World::with(&[peer("a", 1), peer("b", 2)], &config);
    let raw = w.open(0, 1);
    w.settle();
    let to = peer("b", 2);
    let frame = |lane, value: u64, len: usize| {
        let mut body = value.to_le_bytes().to_vec();
        body.resize(len, 0);
        Frame::new(lane, "", body)
    };
    w.ends[0].try_send(&to, frame(Lane::Bulk, 1, 1000), w.now).unwrap();
    let mut lanes = Vec::new();
    for _ in 0..3 {
        let Output::Packet(packet) = w.ends[0].poll_output(RawId(raw), true) else {
            panic!("expected a chunk")
        };
        assert!(packet.len() <= 100 + 10);
        lanes.extend(packet.lane());
        w.ends[1].handle_packet(RawId(raw), packet, w.now);
    }
    w.after(1);
    assert!(w.frames(1).is_empty(), "the frame is still incomplete");
    w.ends[0].try_send(&to, frame(Lane::Data, 2, 8), w.now).unwrap();
    w.ends[0].try_send(&to, frame(Lane::Control, 3, 8), w.now).unwrap();
    while let Output::Packet(packet) = w.ends[0].poll_output(RawId(raw), true) {
        lanes.extend(packet.lane());
        w.ends[1].handle_packet(RawId(raw), packet, w.now);
    }
    w.after(1);
    assert_eq!(lanes[..6], [Lane::Bulk, Lane::Bulk, Lane::Bulk, Lane::Control, Lane::Data, Lane::Bulk]);
    assert_eq!(lanes.len(), 12, "ten chunks of 100 bytes and two short frames");
    assert_eq!(w.frames(1), [3, 2, 1]);
}

/// After a break, only the missing chunks are retransmitted.
#[test]
fn a_long_frame_resumes_after_a_break() {
    let config = LinkConfig { piece_bytes: 4, ..LinkConfig::default() };
    let mut w = World::with(&[peer("a", 1), peer("b", 2)], &config);
    let raw = w.open(0, 1);
    w.settle();
    assert!(w.send(0, 1, Lane::Bulk, 7), "twelve bytes with the head make three chunks");
    assert!(w.carry(raw, 0), "the first chunk arrives");
    w.cut(raw, [true, true]);
    w.open(0, 1);
    w.settle();
    assert_eq!((w.frames(1), w.ends[1].stats().duplicates), (vec![7], 0));
}

#[test]
fn bc_17_a_packet_that_does_not_decode_costs_a_connection_and_nothing_else() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let raw = w.open(0, 1);
    w.settle();
    // A packet of an unknown kind is skipped, and the connection stays usable.
    let unknown = Packet { head: Bytes::from_static(&[77, 1, 2]), body: Bytes::new() };
    w.ends[1].handle_packet(RawId(raw), unknown, w.now);
    w.after(1);
    w.send(0, 1, Lane::Data, 1);
    w.settle();
    assert_eq!((w.frames(1), w.ends[1].stats().unknown), (vec![1], 1));
    let bad = Packet { head: Bytes::from_static(&[6, 0xff]), body: Bytes::new() };
    w.ends[1].handle_packet(RawId(raw), bad, w.now);
    w.after(1);
    w.settle();
    assert_eq!(w.ends[1].stats().malformed, 1);
    assert_eq!(w.connections[&raw].held, [false, false], "closed once");
    w.send(0, 1, Lane::Data, 2);
    w.open(0, 1);
    w.settle();
    assert_eq!(w.frames(1), [1, 2]);
}

/// Mutated and random packets in every phase cause no panic, keep the invariants, and do not prevent later
/// connections from forming a link.
#[test]
fn hazard_22_mutated_packets() {
    for seed in 0..300u64 {
        let mut rng = SplitMix64::seed_from_u64(seed);
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        let mut raw = w.open(0, 1);
        for step in 0..300 {
            let pick = rng.next_u64();
            let side = (pick & 1) as usize;
            if pick >> 1 & 7 == 0 {
                let connection = w.connections.get_mut(&raw).unwrap();
                let direction = &mut connection.directions[side];
                let mut head = direction.packets.front().map_or_else(Vec::new, |p| p.head.to_vec());
                match pick >> 4 & 3 {
                    0 => head.truncate((pick >> 6) as usize % (head.len() + 1)),
                    1 => head = (0..pick >> 6 & 31).map(|_| rng.next_u64() as u8).collect(),
                    2 if !head.is_empty() => {
                        let at = (pick >> 6) as usize % head.len();
                        head[at] ^= 1 << (pick >> 20 & 7);
                    }
                    _ => {
                        head = (0..12).map(|_| rng.next_u64() as u8 & 15).collect();
                    }
                }
                direction.packets.push_front(Packet { head: head.into(), body: Bytes::from_static(&[0; 8]) });
            }
            w.send(side, 1 - side, Lane::ALL[(pick >> 30) as usize % 3], step);
            w.carry(raw, 1 - side);
            w.carry(raw, side);
            if w.connections[&raw].held == [false, false] {
                raw = w.open(0, 1);
            }
        }
        w.cut(raw, [true, true]);
        w.pass(Duration::from_secs(20));
        for end in [0, 1] {
            for other in w.ends[end].peers().cloned().collect::<Vec<_>>() {
                w.ends[end].disconnect(&other, w.now);
            }
            w.after(end);
        }
        // A corrupted `Hello` may have recorded a high incarnation, so reconnect with the highest.
        let later = [peer("a", u64::MAX), peer("b", u64::MAX)];
        let fresh: Vec<Links> =
            later.iter().map(|p| Links::new(p.clone(), terms(), LinkConfig::default())).collect();
        w.ends.extend(fresh);
        w.reported.resize(4, Vec::new());
        w.refused.resize(4, Vec::new());
        w.superseded.resize(4, None);
        w.reports.resize(4, Vec::new());
        w.open(0, 3);
        w.open(2, 1);
        w.pass(Duration::from_secs(1));
        assert!(w.ends[0].is_up(&later[1]) && w.ends[1].is_up(&later[0]), "seed {seed}");
    }
}

/// Checks the transport contract under random breaks, noticed by both ends, one or neither, with short and
/// long pauses. `LINK_SEED` sets the first seed and `LINK_SEEDS` the number of runs.
#[test]
fn random_breaks_keep_the_contract() {
    let seeds = std::env::var("LINK_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(600);
    let first = std::env::var("LINK_SEED").ok().and_then(|n| n.parse().ok()).unwrap_or(0u64);
    let mut totals = (0, 0, 0);
    for seed in first..first + seeds {
        let (frames, downs, resumed) = one_random_run(seed);
        totals = (totals.0 + frames, totals.1 + downs, totals.2 + resumed);
    }
    println!("frames, downs, resumed: {totals:?}");
    if seeds > 100 {
        assert!(
            totals.0 > 10_000 && totals.1 > 100 && totals.2 > 100,
            "the runs must cover frames, downs and resumptions: {totals:?}"
        );
    }
}

fn one_random_run(seed: u64) -> (usize, usize, u64) {
    let mut rng = SplitMix64::seed_from_u64(seed);
    // Every other run splits its 12-byte frames into four chunks.
    let piece_bytes = if seed.is_multiple_of(2) { usize::MAX } else { 3 };
    let config = LinkConfig { piece_bytes, ..LinkConfig::default() };
    let mut w = World::with(&[peer("a", 1), peer("b", 2)], &config);
    let mut value = 0;
    // The values that each end sent, by session and lane.
    let mut sent: [Vec<[Vec<u64>; 3]>; 2] = Default::default();
    for _ in 0..600 {
        let pick = rng.next_u64();
        let side = (pick >> 8 & 1) as usize;
        let raws: Vec<u64> = w.connections.keys().copied().collect();
        let some = raws.get((pick >> 16) as usize % raws.len().max(1)).copied();
        match pick & 63 {
            0..=19 => {
                let lane = Lane::ALL[(pick >> 32) as usize % 3];
                value += 1;
                let session = w.reported[side].iter().filter(|t| matches!(t, Report::Up(_))).count();
                if w.send(side, 1 - side, lane, value) {
                    sent[side].resize(session, Default::default());
                    sent[side][session - 1][lane.index()].push(value);
                }
            }
            20..=49 => {
                for _ in 0..(pick >> 40 & 7) {
                    for raw in raws.iter().rev().take(2) {
                        w.carry(*raw, side);
                    }
                }
            }
            50..=53 => {
                if let Some(raw) = some {
                    let seen = pick >> 50 & 3;
                    w.cut(raw, [seen & 1 == 1, seen & 2 == 2]);
                }
            }
            54..=57 => {
                w.open(side, 1 - side);
            }
            58..=61 => {
                w.now += Duration::from_millis(pick >> 20 & 255);
                w.timeouts();
            }
            62 => w.pass(Duration::from_millis(pick >> 20 & 1023)),
            _ => {
                w.now += Duration::from_millis(pick >> 20 & 4095);
                w.timeouts();
            }
        }
        w.connections.retain(|_, c| c.held != [false, false]);
    }
    // Heal: close every connection, including half-open ones, and open one that stays.
    for raw in w.connections.keys().copied().collect::<Vec<_>>() {
        w.cut(raw, [true, true]);
    }
    w.open(0, 1);
    w.pass(Duration::from_secs(5));
    assert!(w.ends[0].is_linked(&w.ends[1].me().node.clone()), "seed {seed}");
    verify(&w, &sent, seed);
    let frames = w.frames(0).len() + w.frames(1).len();
    let downs = w.reported.iter().flatten().filter(|t| matches!(t, Report::Down(_))).count();
    (frames, downs, w.ends[0].stats().resumed)
}

/// One session as one end saw it: the logical times of `Up` and `Down`, and the frames received per lane.
#[derive(Default)]
struct SessionLog {
    up: u64,
    down: Option<u64>,
    frames: [Vec<u64>; 3],
}

fn session_logs(reports: &[(u64, Report)], seed: u64) -> Vec<SessionLog> {
    let mut session_logs: Vec<SessionLog> = Vec::new();
    let mut suspect = false;
    for (at, reported) in reports {
        let open = session_logs.last().is_some_and(|log| log.down.is_none());
        match reported {
            Report::Up(_) => {
                assert!(!open, "seed {seed}: up twice");
                suspect = false;
                session_logs.push(SessionLog { up: *at, ..SessionLog::default() });
            }
            Report::Down(_) => {
                assert!(open, "seed {seed}: down without up");
                session_logs.last_mut().unwrap().down = Some(*at);
            }
            Report::Suspect | Report::Resumed => {
                assert!(open, "seed {seed}: {reported:?} outside a session");
                assert_eq!(suspect, *reported == Report::Resumed, "seed {seed}: {reported:?} twice");
                suspect = *reported == Report::Suspect;
            }
            Report::Frame(lane, value) => {
                assert!(open, "seed {seed}: a frame outside a session");
                session_logs.last_mut().unwrap().frames[lane.index()].push(*value);
            }
        }
    }
    session_logs
}

fn verify(w: &World, sent: &[Vec<[Vec<u64>; 3]>; 2], seed: u64) {
    let session_logs = [session_logs(&w.reports[0], seed), session_logs(&w.reports[1], seed)];
    for end in [0, 1] {
        let other = 1 - end;
        for (index, log) in session_logs[end].iter().enumerate() {
            // Symmetry: a session that the other end had open when this end reported `Down` must end before
            // this end reports `Up` again.
            let (Some(down), Some(next)) = (log.down, session_logs[end].get(index + 1)) else { continue };
            for theirs in &session_logs[other] {
                if theirs.up < down {
                    assert!(theirs.down.is_some_and(|at| at < next.up), "seed {seed}: not symmetric");
                }
            }
        }
        // The frames received in a session are a prefix of those sent in one session of the other end.
        let mut used = 0;
        for log in &session_logs[end] {
            if log.frames.iter().all(Vec::is_empty) {
                continue;
            }
            let from = (used..sent[other].len()).find(|session| {
                log.frames.iter().zip(&sent[other][*session]).all(|(got, sent)| sent.starts_with(got))
            });
            let Some(from) = from else {
                panic!("seed {seed}: {:?} is not a prefix of any of {:?}", log.frames, sent[other]);
            };
            if log.down.is_none() {
                assert_eq!(log.frames, sent[other][from], "seed {seed}: an open session has lost frames");
            }
            used = from + 1;
        }
        let last_open = session_logs[end].last().is_some_and(|log| log.down.is_none());
        assert!(last_open, "seed {seed}: not linked after healing");
    }
}
