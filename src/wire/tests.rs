//! Tests of the envelope: golden bytes, round trips and invalid input.

use super::*;
use crate::node::message::{
    Bucket, DataKind, Interim, MOST_IN_RUN, PeersMark, Progress, Routed, RoutedOutcome, Turn,
};
use crate::node::relay::Places;
use crate::types::{BroadcastId, Group, Incarnation, MemberId, NodeId, Peer};
use crate::view::{Standing, View, ViewHash};
use crate::wire::calls::Declined;
use proptest::prelude::*;

fn peer(name: &str, incarnation: u64) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::new(incarnation).unwrap())
}

fn control_messages() -> Vec<Message> {
    let hash = ViewHash::from_raw(0x0102_0304_0506_0708);
    let group = || Group::from("room:1");
    vec![
        Message::Leaving { round: 300 },
        Message::LeavingAck { round: 301 },
        Message::Announce { version: 7, hash },
        Message::Heartbeat {
            version: 8,
            hash,
            draining: true,
            digest: vec![Bucket { index: 255, count: 2, xor: 9 }],
        },
        Message::Draining,
        Message::Data {
            round: 9,
            kind: DataKind::Repair(vec![1, 2]),
            index: 3,
            last: Some(hash),
            groups: vec![group(), Group::from([0u8, 0xff].as_slice())],
        },
        Message::DataAck { round: 9, chunks: 4, complete: true },
        Message::Claims { call: 5, claims: vec![(group(), 10)] },
        Message::ClaimsAck { calls: vec![5, 6] },
        Message::Retract { version: 11, groups: vec![group()] },
        Message::RetractAck { versions: vec![11] },
        Message::NotHeld { groups: vec![(group(), 12)] },
        Message::RepairRequest { hash, buckets: vec![0, 255] },
        Message::Members {
            view: View::new([(peer("a", 1), Standing::Active), (peer("b", 2), Standing::Draining)]),
        },
        Message::Superseded { by: peer("a", 3) },
        Message::Progress(Progress {
            hop: 128,
            routed: vec![
                Routed {
                    seq: 1,
                    outcome: RoutedOutcome::Targeted { nodes: 2, turns: vec![3], failed: vec![peer("c", 4)] },
                },
                Routed { seq: 2, outcome: RoutedOutcome::Flooded { covered: vec![peer("c", 4)] } },
                Routed { seq: 3, outcome: RoutedOutcome::Holders { nodes: 3, holders: vec![peer("c", 4)] } },
            ],
        }),
    ]
}

fn data_messages() -> Vec<DataMessage> {
    let cast = Cast {
        hop: 1,
        id: BroadcastId::new(peer("a", 5), 6),
        floor: 4,
        group: Group::from("room:1"),
        except: Some(MemberId::new(peer("a", 5), 2)),
        at_most_once: false,
        headers: vec![("k".into(), Bytes::from_static(b"v"))],
        lengths: Vec::new(),
        turns: Vec::new(),
    };
    let turns = vec![Turn { place: 2, seq: 9, group: Group::from("g") }];
    let batch = Cast { lengths: vec![3, 0, 1], turns, ..cast.clone() };
    vec![
        DataMessage::Route { cast: cast.clone(), hash: ViewHash::UNSETTLED, sent_to: None },
        DataMessage::Deliver { cast: cast.clone(), targeted: true },
        DataMessage::Deliver { cast: batch, targeted: false },
        DataMessage::Route { cast, hash: ViewHash::UNSETTLED, sent_to: Some(PeersMark(200)) },
    ]
}

fn call_messages() -> Vec<CallMessage> {
    vec![
        CallMessage::Request { call: 300, service: 0 },
        CallMessage::Answer { call: 300 },
        CallMessage::Working { call: 1 },
        CallMessage::Declined { call: 2, why: Declined::Unknown },
    ]
}

fn selective() -> SelectiveProgress {
    let slow = vec![(peer("c", 4), Places::one(64))];
    let interim = Interim { seq: 5, nodes: 2, turns: vec![3], pending: Places::range(0..3), slow };
    SelectiveProgress {
        progress: Progress { hop: 7, routed: Vec::new() },
        frames: vec![(9, Places::NONE), (10, Places::one(1))],
        interim: vec![interim],
        queries: vec![Group::from("g")],
        replies: vec![(Group::from("h"), vec![peer("c", 4)])],
    }
}

fn cache_heads() -> Vec<CacheHead> {
    vec![CacheHead::Messages { cache: "c".into() }, CacheHead::NotOpen { cache: "c".into() }]
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// The released wire format. Changing an entry breaks compatibility between releases.
const GOLDEN: [&str; 27] = [
    "01000000ac02",
    "01000001ad02",
    "0100000207888e98a8c0e0808101",
    "0100000308888e98a8c0e08081010101ff0209",
    "01000004",
    "0100000509020201020301888e98a8c0e08081010206726f6f6d3a310200ff",
    "01000006090401",
    "01000007050106726f6f6d3a310a",
    "01000008020506",
    "010000090b0106726f6f6d3a31",
    "0100000a010b",
    "0100000b0106726f6f6d3a310c",
    "0100000c888e98a8c0e08081010200ff",
    "0100000d020161010001620201",
    "0100000e016103",
    "0100000f80010301000201030101630402010101630403020301016304",
    "0100010001016105060406726f6f6d3a3101016105020001016b017600000000",
    "0100010101016105060406726f6f6d3a3101016105020001016b0176000001",
    "0100010101016105060406726f6f6d3a3101016105020001016b017603030001010209016700",
    "0100010001016105060406726f6f6d3a3101016105020001016b017600000001c801",
    "01000200ac0200",
    "01000201ac02",
    "0100020201",
    "010002030201",
    "010003000163",
    "010003010163",
    "0100001007000209000000000a02000000010502010307000000010163040001000001016701016801016304",
];

fn frames() -> Vec<Frame> {
    let control = control_messages().into_iter().map(|m| {
        let lane = if matches!(m, Message::Data { .. }) { Lane::Bulk } else { Lane::Control };
        Frame::new(lane, encode_control(&m).unwrap(), Bytes::new())
    });
    let data = data_messages().into_iter().map(|m| Frame::new(Lane::Data, encode_data(&m).unwrap(), "body"));
    let calls = call_messages()
        .into_iter()
        .map(|m| Frame::new(Lane::Control, encode_call(&m).unwrap(), Bytes::new()));
    let caches =
        cache_heads().into_iter().map(|m| Frame::new(Lane::Bulk, encode_cache(&m).unwrap(), Bytes::new()));
    let selective = encode_outbound(&Outbound::Selective(selective())).unwrap();
    let added = [Frame::new(Lane::Control, selective, Bytes::new())];
    control.chain(data).chain(calls).chain(caches).chain(added).collect()
}

#[test]
fn golden_bytes_of_every_kind() {
    let heads: Vec<String> = frames().iter().map(|f| hex(&f.head)).collect();
    assert_eq!(heads, GOLDEN);
    let kinds: std::collections::BTreeSet<(u8, u8)> =
        frames().iter().map(|f| (f.head[2], f.head[3])).collect();
    assert_eq!(
        kinds.len(),
        usize::from(CONTROL_KINDS + DATA_KINDS + CALL_KINDS + CACHE_KINDS),
        "one sample of every kind"
    );
}

#[test]
fn every_kind_round_trips() {
    let mut decoded = frames().into_iter().map(|f| decode(&f).expect("a sample must decode"));
    for message in control_messages() {
        assert_eq!(decoded.next(), Some(Incoming::Control(message)));
    }
    for message in data_messages() {
        assert_eq!(decoded.next(), Some(Incoming::Data(message)));
    }
    for message in call_messages() {
        assert_eq!(decoded.next(), Some(Incoming::Call(message)));
    }
    for head in cache_heads() {
        assert_eq!(decoded.next(), Some(Incoming::Cache(head)));
    }
    assert_eq!(decoded.next(), Some(Incoming::Selective(selective())));
}

#[test]
fn hazard_22_truncated_anywhere_is_refused() {
    for frame in frames() {
        for end in 0..frame.head.len() {
            let truncated = Frame::new(frame.lane, frame.head.slice(..end), Bytes::new());
            let error = decode(&truncated).expect_err("a truncated frame must be rejected");
            assert!(matches!(error, WireError::Truncated | WireError::Malformed), "{error:?} at {end}");
        }
        let mut longer = frame.head.to_vec();
        longer.push(0);
        let longer = Frame::new(frame.lane, longer, Bytes::new());
        assert_eq!(decode(&longer), Err(WireError::Malformed));
    }
}

#[test]
fn hazard_22_newer_versions_and_unknown_kinds_are_told_apart() {
    let with = |lane, head: &[u8]| decode(&Frame::new(lane, head.to_vec(), Bytes::new()));
    assert_eq!(with(Lane::Control, &[2, 0, 0, 4]), Err(WireError::OtherMajor(2)));
    assert_eq!(with(Lane::Control, &[1, 1, 0, 4]), Err(WireError::NewerMinor(1)));
    let unknown = |family, kind| Err(WireError::UnknownKind { family, kind });
    assert_eq!(with(Lane::Control, &[1, 0, 0, 17]), unknown(0, 17));
    assert_eq!(with(Lane::Data, &[1, 0, 1, 2]), unknown(1, 2));
    assert_eq!(with(Lane::Control, &[1, 0, 2, 4]), unknown(2, 4));
    assert_eq!(with(Lane::Control, &[1, 0, 3, 2]), unknown(3, 2));
    assert_eq!(with(Lane::Control, &[1, 0, 9, 0]), unknown(9, 0));
    assert_eq!(with(Lane::Data, &[1, 0, 2, 1, 1]), Err(WireError::WrongLane { family: 2, lane: Lane::Data }));
    assert_eq!(with(Lane::Data, &[1, 0, 0, 4]), Err(WireError::WrongLane { family: 0, lane: Lane::Data }));
    assert_eq!(with(Lane::Control, &[1, 0, 0, 4]), Ok(Incoming::Control(Message::Draining)));
}

#[test]
fn hazard_22_a_batch_length_must_match_its_payloads() {
    let batch = Frame::new(Lane::Data, encode_data(&data_messages()[2]).unwrap(), "body");
    assert!(decode(&batch).is_ok());
    for body in ["", "bod", "longer"] {
        assert_eq!(decode(&Frame { body: body.into(), ..batch.clone() }), Err(WireError::Malformed));
    }
    let accepts = |lengths: &[u32], places: &[u32]| {
        let DataMessage::Deliver { mut cast, targeted } = data_messages().remove(1) else { panic!() };
        let turn = |place: &u32| Turn { place: *place, seq: 9, group: Group::from("g") };
        (cast.lengths, cast.turns) = (lengths.to_vec(), places.iter().map(turn).collect());
        let head = encode_data(&DataMessage::Deliver { cast, targeted }).unwrap();
        decode(&Frame::new(Lane::Data, head, "")).is_ok()
    };
    assert!(accepts(&[], &[]) && accepts(&[0; 3], &[1, 2]) && accepts(&[0; MOST_IN_RUN], &[]));
    // Rejected: segments out of order, beyond the end, in a single broadcast or at index 0; an oversized
    // batch.
    assert!(
        !accepts(&[0; 3], &[2, 1])
            && !accepts(&[0; 3], &[3])
            && !accepts(&[], &[0])
            && !accepts(&[0; 3], &[0])
    );
    assert!(!accepts(&[0; MOST_IN_RUN + 1], &[]));
}

#[test]
fn hazard_22_a_length_beyond_the_frame_allocates_nothing() {
    // A `Retract` with version 1 that claims about 2^63 groups.
    let mut head = vec![MAJOR, MINOR, FAMILY_CONTROL, 9, 1];
    head.extend_from_slice(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f]);
    assert!(decode(&Frame::new(Lane::Control, head, Bytes::new())).is_err());
}

proptest! {
    #[test]
    fn hazard_22_random_bytes_never_panic(mut head in prop::collection::vec(any::<u8>(), 0..200), own in any::<bool>(), lane in 0usize..3) {
        if own {
            for (at, byte) in [MAJOR, MINOR].into_iter().enumerate() {
                if let Some(place) = head.get_mut(at) { *place = byte; }
            }
            if let Some(family) = head.get_mut(2) { *family %= 4; }
            if let Some(kind) = head.get_mut(3) { *kind %= 18; }
        }
        let _ = decode(&Frame::new(Lane::ALL[lane], head, Bytes::new()));
    }

    #[test]
    fn hazard_22_a_flipped_bit_never_panics(which in 0usize..27, at in any::<prop::sample::Index>(), bit in 0u8..8) {
        let frame = frames().swap_remove(which);
        let mut head = frame.head.to_vec();
        let at = at.index(head.len());
        head[at] ^= 1 << bit;
        let _ = decode(&Frame::new(frame.lane, head, Bytes::new()));
    }
}
