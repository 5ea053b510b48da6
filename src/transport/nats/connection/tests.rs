//! Segmentation, flow control and the detection of lost messages.

use super::*;
use proptest::prelude::*;

const MAX: usize = 10_000;

fn wire(window: u32) -> RawConnection {
    let to = (NodeId::new("b").unwrap(), InstanceId(1));
    let mut wire = RawConnection::new(RawId(1), Key { dialer: 1, acceptor: 2 }, to, 0, MAX);
    wire.windows(window, window, window);
    wire
}

fn packet(head: &[u8], body: Vec<u8>) -> Packet {
    Packet { head: Bytes::copy_from_slice(head), body: body.into() }
}

fn frame(len: usize) -> Packet {
    packet(&[0xf0, 1, 0, 0, 0, 0, 0, 0, 0, 0], vec![7; len])
}

fn segment(message: Bytes) -> (u64, u64, Bytes) {
    match Envelope::decode(message) {
        Ok(Envelope::Data { number, taken, segment, .. }) => (number, taken, segment),
        other => unreachable!("{other:?}"),
    }
}

#[test]
fn a_probe_detects_a_lost_control_message() {
    let (mut a, mut b) = (wire(1 << 20), wire(1 << 20));
    let mut packets = Vec::new();
    let (number, _, empty) = segment(a.probe_message());
    assert_eq!(b.receive(number, empty, &mut packets), Ok(()), "nothing is missing");
    assert!(matches!(b.credit(), Some(Envelope::Credit { .. })), "a probe is answered");
    a.push(packet(&[6], vec![]));
    assert!(a.next_message(1000, false).is_some(), "this message is lost");
    let (number, _, empty) = segment(a.probe_message());
    assert_eq!(b.receive(number, empty, &mut packets), Err(BreakReason::Gap));
    assert_eq!(packets, []);
}

#[test]
fn small_packets_share_a_message_and_name_its_lane() {
    let (mut a, mut b) = (wire(1 << 20), wire(1 << 20));
    let sent = [frame(10), packet(&[6], vec![]), frame(0)];
    for packet in &sent {
        a.push(packet.clone());
    }
    let (lane, message) = a.next_message(1000, false).unwrap();
    assert_eq!(lane, Lane::Data);
    assert_eq!(a.next_message(1000, false), None);
    let (number, _, bytes) = segment(message);
    let mut got = Vec::new();
    b.receive(number, bytes, &mut got).unwrap();
    assert_eq!(got, sent);
}

#[test]
fn frames_wait_for_the_window_and_control_messages_do_not() {
    let (mut a, mut b) = (wire(8192), wire(8192));
    let mut got = Vec::new();
    for _ in 0..2 {
        assert!(a.has_capacity(1000));
        a.push(frame(10));
        let (number, _, bytes) = segment(a.next_message(1000, false).unwrap().1);
        b.receive(number, bytes, &mut got).unwrap();
    }
    assert!(!a.has_capacity(1000), "two messages count 4 KiB each");
    a.push(packet(&[6], vec![]));
    let (number, _, bytes) =
        segment(a.next_message(1000, false).expect("a control message ignores the window").1);
    b.receive(number, bytes, &mut got).unwrap();
    a.push(frame(10));
    assert_eq!(a.next_message(1000, false), None);
    assert_eq!(a.pending(), 28);
    let Some(Envelope::Credit { taken, .. }) = b.credit() else {
        panic!("a quarter of the window was received")
    };
    assert_eq!(b.credit(), None, "credit is returned once");
    a.acknowledged(u64::MAX);
    assert_eq!(a.next_message(1000, false), None, "impossible credit is ignored");
    a.acknowledged(taken);
    let (number, _, bytes) = segment(a.next_message(1000, false).expect("credit reopens the window").1);
    b.receive(number, bytes, &mut got).unwrap();
    assert_eq!(got.len(), 4);
}

#[test]
fn a_full_window_triggers_a_probe() {
    let (mut a, mut b, mut got) = (wire(4096), wire(4096), Vec::new());
    a.push(frame(10));
    assert_eq!(a.probe(Time::ZERO), None, "the window is open");
    let lost = a.next_message(1000, false).expect("the window fits one message");
    a.push(frame(10));
    assert_eq!(a.next_message(1000, false), None);
    assert_eq!(a.probe(Time::ZERO), None, "no probe before the interval");
    let (number, _, bytes) = segment(a.probe(PROBE).expect("a probe is due"));
    assert_eq!(a.probe(PROBE), None, "one probe per interval");
    assert_eq!(
        b.receive(number, bytes.clone(), &mut got),
        Err(BreakReason::Gap),
        "the previous message was dropped"
    );

    let (first, _, frame) = segment(lost.1);
    b = wire(1 << 20);
    assert_eq!(b.receive(first, frame, &mut got), Ok(()));
    assert_eq!(b.credit(), None, "less than a quarter of the window was received");
    assert_eq!(b.receive(number, bytes, &mut got), Ok(()));
    let Some(Envelope::Credit { taken, .. }) = b.credit() else { panic!("a probe is answered") };
    a.acknowledged(taken);
    assert!(a.next_message(1000, false).is_some());
}

#[test]
fn a_window_shrinks_on_loss_and_grows_with_credit() {
    let mut a = wire(1 << 20);
    assert_eq!(a.reduced_window(), 1 << 18);
    a.windows(a.reduced_window(), 1 << 20, 1 << 20);
    assert_eq!(a.reduced_window(), 1 << 16);
    a.windows(MIN_COST as u32, 20_000, 1 << 20);
    assert_eq!(u64::from(a.reduced_window()), MIN_COST, "one message is always allowed");
    for _ in 0..20 {
        while a.has_capacity(1000) {
            a.push(frame(10));
            a.next_message(1000, false).expect("the window is open");
        }
        a.acknowledged(a.out.sent);
    }
    assert_eq!(a.out.window, 20_000);
}

#[test]
fn a_missing_or_duplicate_segment_is_a_gap() {
    let mut b = wire(1 << 20);
    let mut got = Vec::new();
    assert_eq!(b.receive(1, Bytes::new(), &mut got), Err(BreakReason::Gap));
    assert_eq!(b.receive(0, Bytes::new(), &mut got), Ok(()));
    assert_eq!(b.receive(0, Bytes::new(), &mut got), Err(BreakReason::Gap));
}

#[test]
fn hazard_22_impossible_lengths_are_refused() {
    for bytes in
        [[0, 0, 0, 0, 1, 0, 0, 0], [255, 255, 255, 255, 255, 255, 255, 255], [1, 0, 0, 0, 16, 39, 0, 0]]
    {
        for cut in 0..8 {
            let (mut b, mut got) = (wire(1 << 20), Vec::new());
            let first = b.receive(0, Bytes::copy_from_slice(&bytes[..cut]), &mut got);
            assert_eq!(first, Ok(()));
            let second = b.receive(1, Bytes::copy_from_slice(&bytes[cut..]), &mut got);
            assert_eq!(second, Err(BreakReason::Malformed), "{bytes:?} cut at {cut}");
        }
    }
}

proptest! {
    #[test]
    fn every_segmentation_yields_the_same_packets(
        packets in prop::collection::vec((1usize..40, 0usize..2000), 1..20), message in 1usize..3000,
    ) {
        let (mut a, mut b) = (wire(u32::MAX), wire(u32::MAX));
        let sent: Vec<Packet> = packets
            .iter()
            .enumerate()
            .map(|(i, (head, body))| packet(&vec![i as u8; *head], (0..*body).map(|b| b as u8).collect()))
            .collect();
        for packet in &sent { a.push(packet.clone()); }
        let mut got = Vec::new();
        while let Some((_, bytes)) = a.next_message(message, false) {
            let (number, _, bytes) = segment(bytes);
            prop_assert!(bytes.len() <= message);
            prop_assert_eq!(b.receive(number, bytes, &mut got), Ok(()));
        }
        prop_assert_eq!(a.pending(), 0);
        prop_assert_eq!(got, sent);
    }

    #[test]
    fn hazard_22_random_streams_never_panic(segments in prop::collection::vec(prop::collection::vec(0u8..4, 0..30), 0..10)) {
        let (mut b, mut got) = (wire(1 << 20), Vec::new());
        for (number, segment) in segments.into_iter().enumerate() {
            if b.receive(number as u64, segment.into(), &mut got).is_err() { break; }
        }
    }
}
