//! The envelope of every frame's head: a three-byte prefix, then the message in postcard.
//!
//! ```text
//! | major: u8 | minor: u8 | family: u8 | message, in postcard: its kind (one byte), its fields |
//! ```
//!
//! The link handshake has already compared the major version (`Terms::protocol`); each frame repeats it so that it
//! can be decoded alone. A payload is never in the head: it is the frame's body and is passed on without a copy.
//!
//! # Extending the protocol
//! The version stays 1.0, and existing messages are never extended or reordered. A new message gets a new kind
//! and is sent only to peers that have announced its capability (see `capabilities.rs`). Release 0.1.0 ignores an
//! unknown kind on the control and bulk lanes, but acknowledges and drops one on the data lane.
//!
//! # Untrusted input
//! Decoding never panics and allocates at most a small multiple of the head's length: each length field is checked
//! against the remaining bytes first.
//!
//! # What release 0.1.0 does with unknown input
//!
//! | a newer peer sends | a 0.1.0 node |
//! |---|---|
//! | a higher minor version in the envelope | drops every frame and stays `Converging` |
//! | a new kind or an extra field on the data lane | acknowledges the frame and drops it |
//! | an unknown cache message | drops the whole frame, with its other messages |
//! | an extra entry in the compared cache options | reports `ConfigMismatch` |
//! | an extra field in the link's `Hello` | closes the connection |
//! | an unknown kind or family on the control or bulk lane | counts and ignores it (safe) |
//! | a request to an unknown call service | declines it as unknown (safe) |
//!
//! Enum variants are encoded by position, including those of `CacheError`. A router that forwards a new message must
//! check the capability too.
//!
//! A cache frame consists of length-prefixed groups of messages, and a reader skips from an unknown message to the end
//! of its group. A message that the peer may not know must be last in its group, and may go only to a peer with
//! `cache-skips-unknown`.
//!
//! Once a cache uses a new replicated feature, it must keep older nodes out with a clear error, so that they never
//! misread data. A history instead stores its edits so that an older node reads them as missing messages.

pub(crate) mod calls;
pub(crate) mod capabilities;
mod data;
pub(crate) mod limits;
mod progress;

use std::borrow::Borrow;
use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use self::calls::CallMessage;
use crate::node::Outbound;
use crate::node::message::{Cast, DataMessage, Message, SelectiveProgress};
use crate::transport::{Frame, Lane};

/// The major protocol version. Nodes with different major versions refuse to link.
pub(crate) const MAJOR: u8 = 1;
/// The minor version. Never raise it: release 0.1.0 drops every frame with a higher one.
pub(crate) const MINOR: u8 = 0;

const FAMILY_CONTROL: u8 = 0;
const FAMILY_DATA: u8 = 1;
const FAMILY_CALL: u8 = 2;
const FAMILY_CACHE: u8 = 3;
const CONTROL_KINDS: u8 = 17;
const DATA_KINDS: u8 = 2;
const CALL_KINDS: u8 = 4;
const CACHE_KINDS: u8 = 2;
const PREFIX: usize = 3;

/// The decoded head of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Incoming {
    /// A routing protocol message, sent on the control or bulk lane.
    Control(Message),
    /// Selective acknowledgements, sent on the control lane.
    Selective(SelectiveProgress),
    /// A broadcast, sent on the data lane. The frame's body is the payload.
    Data(DataMessage),
    /// Part of a call, sent on the control or bulk lane. The frame's body is the request or response.
    Call(CallMessage),
    /// Cache traffic, sent on the control or bulk lane. The frame's body holds the messages.
    Cache(CacheHead),
}

/// The head of a cache frame. It identifies the cache by name, because nodes open caches in different orders.
///
/// A node built without the `cache` feature still decodes this head and replies `NotOpen`. Without that
/// reply, its peers could not tell whether it holds data that they lack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CacheHead<Name = String> {
    /// The body holds messages for the named cache.
    Messages { cache: Name },
    /// The sender has not opened the named cache. The receiver never replies to this.
    NotOpen { cache: Name },
}

/// The reason why a frame could not be decoded. The driver counts the frame and drops it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WireError {
    #[error("truncated frame")]
    Truncated,
    #[error("unsupported protocol version {0}; this node uses version {MAJOR}")]
    OtherMajor(u8),
    #[error("unsupported protocol version {MAJOR}.{0}; this node supports up to {MAJOR}.{MINOR}")]
    NewerMinor(u8),
    /// The family or the kind does not exist in this version.
    #[error("unknown frame kind {family}.{kind}")]
    UnknownKind { family: u8, kind: u8 },
    /// Broadcasts must use the data lane, and no other family may use it.
    #[error("frame of family {family} is not allowed on the {lane:?} lane")]
    WrongLane { family: u8, lane: Lane },
    /// A field is invalid, bytes follow the message, or a batch does not match the body's length.
    #[error("malformed frame")]
    Malformed,
    /// Part of a cache frame was skipped.
    #[cfg(feature = "cache")]
    #[error("unknown or malformed cache message")]
    UnknownCacheMessage,
}

/// Encodes the head of a routing protocol frame.
///
/// This and the other encoders return `None` if serialization fails, which no existing message causes.
pub(crate) fn encode_control(message: &Message) -> Option<Bytes> {
    encode(FAMILY_CONTROL, |mut head| {
        if matches!(message, Message::Progress(it) if progress::write(it, &mut head).is_some()) {
            return Some(head);
        }
        head.truncate(PREFIX);
        postcard::to_extend(message, head).ok()
    })
}

/// Encodes the head of a routing protocol frame of any release.
pub(crate) fn encode_outbound(message: &Outbound) -> Option<Bytes> {
    match message {
        Outbound::Message(message) => encode_control(message),
        Outbound::Selective(progress) => encode(FAMILY_CONTROL, |head| {
            postcard::to_extend(&(SelectiveProgress::KIND, progress), head).ok()
        }),
    }
}

/// Encodes the head of a broadcast frame.
pub(crate) fn encode_data(message: &DataMessage<impl Borrow<Cast>>) -> Option<Bytes> {
    encode(FAMILY_DATA, |mut head| {
        data::write(message, &mut head);
        Some(head)
    })
}

/// Encodes the head of a call frame.
pub(crate) fn encode_call(message: &CallMessage) -> Option<Bytes> {
    encode(FAMILY_CALL, |head| postcard::to_extend(message, head).ok())
}

/// Encodes the head of a cache frame.
pub(crate) fn encode_cache(message: &CacheHead) -> Option<Bytes> {
    encode(FAMILY_CACHE, |head| postcard::to_extend(message, head).ok())
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// Per-thread buffers for encoding heads. Short heads are slices of a shared block. Otherwise each would need
/// one allocation, and another when the link clones it for retransmission, which together would be most of a
/// broadcast's allocations.
#[derive(Default)]
struct Scratch {
    head: Vec<u8>,
    block: BytesMut,
}

/// The size of a shared block. It is small because one retained head keeps its whole block alive.
const BLOCK_BYTES: usize = 4 << 10;
/// Heads longer than this many bytes get their own allocation.
const MAX_SHARED_LEN: usize = 512;

fn encode(family: u8, write: impl Fn(Vec<u8>) -> Option<Vec<u8>>) -> Option<Bytes> {
    let assemble = |scratch: &mut Scratch| {
        let Scratch { head: buffer, block } = scratch;
        let mut head = std::mem::take(buffer);
        head.extend_from_slice(&[MAJOR, MINOR, family]);
        let mut head = write(head)?;
        if head.len() > MAX_SHARED_LEN {
            return Some(Bytes::from(head));
        }
        if block.capacity() < head.len() {
            *block = BytesMut::with_capacity(BLOCK_BYTES);
        }
        block.extend_from_slice(&head);
        head.clear();
        *buffer = head;
        Some(block.split().freeze())
    };
    let shared = SCRATCH.try_with(|scratch| scratch.try_borrow_mut().ok().map(|mut it| assemble(&mut it)));
    // Fall back to temporary buffers if the thread-local is borrowed or was destroyed at thread exit.
    shared.ok().flatten().unwrap_or_else(|| assemble(&mut Scratch::default()))
}

/// Returns `true` for a chunk of a peer's group table, the only routing message on the bulk lane.
pub(crate) fn is_groups(frame: &Frame) -> bool {
    frame.lane == Lane::Bulk && frame.head.get(PREFIX - 1) == Some(&FAMILY_CONTROL)
}

/// Returns `true` for a frame of a cache, on a lane that caches use.
pub(crate) fn is_cache(frame: &Frame) -> bool {
    frame.lane != Lane::Data && frame.head.get(PREFIX - 1) == Some(&FAMILY_CACHE)
}

/// Like [`decode`], for a frame that [`is_cache`].
pub(crate) fn decode_cache(frame: &Frame) -> Result<CacheHead<&str>, WireError> {
    fields(open(frame)?.2)
}

/// Decodes a frame's head, after checking its version, kind and lane.
pub(crate) fn decode(frame: &Frame) -> Result<Incoming, WireError> {
    let (family, kind, message) = open(frame)?;
    match family {
        FAMILY_DATA => decode_data(frame).map(Incoming::Data),
        FAMILY_CALL => fields(message).map(Incoming::Call),
        FAMILY_CACHE => fields(message).map(Incoming::Cache),
        _ if kind == SelectiveProgress::KIND => {
            fields(message).map(|(_, it): (u8, _)| Incoming::Selective(it))
        }
        _ => match progress::read(message) {
            Some(progress) => Ok(Incoming::Control(Message::Progress(progress))),
            None => fields(message).map(Incoming::Control),
        },
    }
}

/// Like [`decode`], for a frame of the data lane.
#[inline(always)]
pub(crate) fn decode_data(frame: &Frame) -> Result<DataMessage, WireError> {
    let message = data::read(open(frame)?.2)?;
    let (DataMessage::Route { cast, .. } | DataMessage::Deliver { cast, .. }) = &message;
    if cast.fits(frame.body.len()) { Ok(message) } else { Err(WireError::Malformed) }
}

/// Checks a frame's version, kind and lane. Returns its family, its kind and its encoded message.
#[inline]
fn open(frame: &Frame) -> Result<(u8, u8, &[u8]), WireError> {
    let head: &[u8] = &frame.head;
    let Some((&[major, minor, family], message)) = head.split_first_chunk::<PREFIX>() else {
        return Err(WireError::Truncated);
    };
    if major != MAJOR {
        return Err(WireError::OtherMajor(major));
    }
    if minor > MINOR {
        return Err(WireError::NewerMinor(minor));
    }
    let Some(&kind) = message.first() else { return Err(WireError::Truncated) };
    let (known, on_data) = match family {
        FAMILY_CONTROL => (CONTROL_KINDS, false),
        FAMILY_DATA => (DATA_KINDS, true),
        FAMILY_CALL => (CALL_KINDS, false),
        FAMILY_CACHE => (CACHE_KINDS, false),
        _ => return Err(WireError::UnknownKind { family, kind }),
    };
    if kind >= known {
        return Err(WireError::UnknownKind { family, kind });
    }
    if on_data != (frame.lane == Lane::Data) {
        return Err(WireError::WrongLane { family, lane: frame.lane });
    }
    Ok((family, kind, message))
}

fn fields<'a, T: Deserialize<'a>>(message: &'a [u8]) -> Result<T, WireError> {
    match postcard::take_from_bytes(message) {
        Ok((message, [])) => Ok(message),
        Ok(_) => Err(WireError::Malformed),
        Err(postcard::Error::DeserializeUnexpectedEnd) => Err(WireError::Truncated),
        Err(_) => Err(WireError::Malformed),
    }
}

#[cfg(test)]
mod tests {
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
                        outcome: RoutedOutcome::Targeted {
                            nodes: 2,
                            turns: vec![3],
                            failed: vec![peer("c", 4)],
                        },
                    },
                    Routed { seq: 2, outcome: RoutedOutcome::Flooded { covered: vec![peer("c", 4)] } },
                    Routed {
                        seq: 3,
                        outcome: RoutedOutcome::Holders { nodes: 3, holders: vec![peer("c", 4)] },
                    },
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
        let data =
            data_messages().into_iter().map(|m| Frame::new(Lane::Data, encode_data(&m).unwrap(), "body"));
        let calls = call_messages()
            .into_iter()
            .map(|m| Frame::new(Lane::Control, encode_call(&m).unwrap(), Bytes::new()));
        let caches = cache_heads()
            .into_iter()
            .map(|m| Frame::new(Lane::Bulk, encode_cache(&m).unwrap(), Bytes::new()));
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
        assert_eq!(
            with(Lane::Data, &[1, 0, 2, 1, 1]),
            Err(WireError::WrongLane { family: 2, lane: Lane::Data })
        );
        assert_eq!(
            with(Lane::Data, &[1, 0, 0, 4]),
            Err(WireError::WrongLane { family: 0, lane: Lane::Data })
        );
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
}
