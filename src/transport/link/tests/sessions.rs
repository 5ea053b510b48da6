//! Running sessions: retransmission, failure detection, long frames, invalid input and shutdown.

use super::*;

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
fn a_delayed_acknowledgement_leaves_with_a_response_or_at_a_limit() {
    let mut w =
        World::with(&[peer("a", 1), peer("b", 2)], &LinkConfig { queue_frames: 16, ..LinkConfig::default() });
    w.ends.iter_mut().for_each(Links::delay_acks);
    w.open(0, 1);
    w.settle();
    let unacknowledged_after = |w: &mut World, from: usize, frames: u64| {
        (0..frames).for_each(|value| assert!(w.send(from, 1 - from, Lane::Data, value)));
        w.settle();
        [w.ends[0].queued(&peer("b", 2)), w.ends[1].queued(&peer("a", 1))]
    };
    assert_eq!(unacknowledged_after(&mut w, 0, 1), [1, 0]);
    assert_eq!(unacknowledged_after(&mut w, 1, 1), [0, 1], "a response carries the acknowledgement");
    assert_eq!(unacknowledged_after(&mut w, 1, 3), [0, 0], "a quarter of the peer's queue");
    assert_eq!(unacknowledged_after(&mut w, 0, 1), [1, 0]);
    w.pass(25 * MS);
    assert_eq!(unacknowledged_after(&mut w, 0, 0), [0, 0]);
    assert!(w.reported.iter().flatten().all(|report| *report != Report::Suspect));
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
        while !w.ends[0].raws.all().get(&RawId(raw)).is_some_and(|state| state.phase == Phase::Live)
            || !w.ends[1].raws.all().get(&RawId(raw)).is_some_and(|state| state.phase == Phase::Live)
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
    while !w.ends[0].raws.all().get(&RawId(raw)).is_some_and(|state| state.phase == Phase::Live) {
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

/// The log must show why a link keeps breaking, without a line for every packet.
#[test]
fn invalid_input_is_logged_once_for_each_peer_and_cause() {
    #[derive(Clone, Default)]
    struct Text(std::sync::Arc<crate::runtime::sync::Mutex<Vec<u8>>>);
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
