//! Golden bytes, round trips and malformed input.

use super::*;
use crate::types::{Incarnation, NodeId};
use proptest::prelude::*;

fn messages() -> Vec<ControlMessage> {
    let terms = Terms { scope: "s".into(), vnodes: 128, protocol: 1 };
    let peer = Peer::new(NodeId::new("a").unwrap(), Incarnation::new(300).unwrap());
    vec![
        ControlMessage::Hello(Hello { terms, peer, fixed: true, max_frame: 200 }),
        ControlMessage::Ask,
        ControlMessage::Propose { session: Some(5), received: [1, 2, 300] },
        ControlMessage::Resume { received: [1, 2, 300] },
        ControlMessage::Fresh { session: 6 },
        ControlMessage::Up { session: 6 },
        ControlMessage::Ack { received: [4, 5, 6] },
        ControlMessage::Ping { token: 7, sent: [8, 9, 10] },
        ControlMessage::Pong { token: 7 },
        ControlMessage::Down,
        ControlMessage::Refused(Refusal::Vnodes { theirs: 64, ours: 128 }),
    ]
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// Pins the wire format. If these bytes change, nodes of different releases cannot communicate.
#[test]
fn golden_bytes_of_every_kind() {
    let golden = [
        "004d53545201017380010101 61ac0201c801",
        "01",
        "0201050102ac02",
        "030102ac02",
        "0406",
        "0506",
        "06040506",
        "070708090a",
        "0807",
        "09",
        "0a014080 01",
    ];
    for (kind, (message, golden)) in messages().iter().zip(golden).enumerate() {
        let packet = encode_control(message);
        assert_eq!(hex(&packet.head), golden.replace(' ', ""), "{message:?}");
        assert_eq!(packet.head[0], kind as u8);
        assert_eq!(decode(packet, 100), Ok(Decoded::Control(message.clone())));
    }
    assert_eq!(messages().len(), usize::from(CONTROL_KINDS));
    let frame = Frame::new(Lane::Bulk, "head", "body");
    for (more, kind) in [(false, "f0"), (true, "f1")] {
        let chunk = Chunk { part: frame.clone(), more };
        let packet = encode_chunk(258, &chunk, &mut BytesMut::new());
        assert_eq!(hex(&packet.head), format!("{kind}02020100000000000068656164"));
        assert_eq!(packet.lane(), Some(Lane::Bulk));
        assert_eq!(decode(packet, 100), Ok(Decoded::Chunk { number: 258, chunk }));
    }
}

#[test]
fn hazard_22_truncated_oversized_unknown() {
    for message in messages() {
        let whole = encode_control(&message).head;
        for end in 0..whole.len() {
            let cut = Packet { head: whole.slice(..end), body: Bytes::new() };
            assert_eq!(decode(cut, 100), Err(PacketError::Malformed), "{message:?} cut at {end}");
        }
    }
    let head = |bytes: &[u8]| Packet { head: Bytes::copy_from_slice(bytes), body: Bytes::new() };
    assert_eq!(decode(head(&[11]), 100), Err(PacketError::UnknownKind(11)));
    assert_eq!(decode(head(&[0, b'M', b'S', b'T', b'R', 2]), 100), Err(PacketError::OtherVersion(2)));
    assert_eq!(decode(head(&[0, b'H', b'T', b'T', b'P', 1]), 100), Err(PacketError::Malformed));
    assert_eq!(decode(head(&[FRAME, 3, 0, 0, 0, 0, 0, 0, 0, 0]), 100), Err(PacketError::Malformed));
    let part = Frame::new(Lane::Data, vec![0; 50], vec![0; 51]);
    let large = encode_chunk(1, &Chunk { part, more: false }, &mut BytesMut::new());
    assert_eq!(decode(large.clone(), 100), Err(PacketError::TooLarge));
    assert!(decode(large, 101).is_ok());
}

#[test]
fn a_packet_round_trips_as_one_message() {
    for frame in [Frame::new(Lane::Data, "head", "body"), Frame::new(Lane::Control, "", "")] {
        let packet = encode_chunk(1, &Chunk { part: frame, more: false }, &mut BytesMut::new());
        let bytes = packet.to_bytes();
        assert_eq!(Packet::from_bytes(bytes.clone()), Some(packet.clone()));
        for end in 0..4 + packet.head.len() {
            assert_eq!(Packet::from_bytes(bytes.slice(..end)), None, "cut at {end}");
        }
    }
    assert_eq!(Packet::from_bytes(Bytes::from_static(&[0xff; 12])), None);
}

proptest! {
    #[test]
    fn hazard_22_random_bytes_never_panic(mut head in prop::collection::vec(any::<u8>(), 0..80), kind in 0u8..12) {
        let _ = decode(Packet { head: head.clone().into(), body: Bytes::new() }, 60);
        if let Some(first) = head.first_mut() { *first = kind; }
        let _ = decode(Packet { head: head.into(), body: Bytes::new() }, 60);
    }
}

#[cfg(feature = "tcp-no-provider")]
#[test]
fn an_acknowledgement_has_one_encoding() {
    for received in [[0, 127, 128], [16_383, 16_384, 1 << 40], [u64::MAX; 3]] {
        let expected = encode_control(&ControlMessage::Ack { received }).head;
        assert_eq!(encode_ack(received, &mut [0; MAX_ACK_LEN]), expected);
    }
}
