//! Tests of the cache message codec: round trips, and truncated, corrupted or deeply nested input.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use proptest::prelude::*;
use smallvec::smallvec;

use super::*;
use crate::cache::config::{CacheConfig, ReadMode, WriteMode};
use crate::cache::error::{Applied, CacheError, Found};
use crate::cache::node::Message;
use crate::cache::node::message::ForwardOptions;
use crate::cache::operation::{Operation, Outcome, ReadOp, Reply, WriteOp};
use crate::cache::partition::PartitionId;
use crate::cache::replica::ReplicaMessage;
use crate::cache::store::Write;
use crate::cache::version::{Epoch, Version};
use crate::cache::{RecordPattern, Term, var};
use crate::types::{Incarnation, NodeId, Peer};
use crate::{pattern, record};

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

/// Returns at least one sample of each kind of message and operation.
pub(crate) fn samples() -> Vec<CacheMessage> {
    let partition = PartitionId::new(3);
    let epoch = Epoch::new(2, peer("a"));
    let version = Version::new(epoch.clone(), 9);
    let options = ForwardOptions {
        write_mode: WriteMode::Sync,
        read_mode: ReadMode::Local,
        at_least: vec![version.clone()],
        patience_ms: 4500,
        again: true,
        attempt: 2,
    };
    let pattern = RecordPattern::new(pattern!["k", _, var(1)]).unwrap();
    let operations = [
        Operation::Write(WriteOp::Put(vec![record!["k", 1], record!["k", ("x", 2.5)]])),
        Operation::Write(WriteOp::DeleteKeys(vec!["k".into(), Term::Nil])),
        Operation::Write(WriteOp::DeleteMatch(pattern.clone())),
        Operation::Write(WriteOp::DeleteAll),
        Operation::Read(ReadOp::Get("k".into())),
        Operation::Read(ReadOp::Match(pattern.clone())),
        Operation::Read(ReadOp::MatchObject(pattern)),
    ];
    let good = |outcome| Ok(Reply { outcome, version: Some(version.clone()) });
    let results = [
        good(Outcome::Written(2)),
        good(Outcome::Removed(0)),
        good(Outcome::Records(vec![record!["k", 1]])),
        good(Outcome::Bindings(vec![vec![1.into(), "x".into()], vec![]])),
        Err(CacheError::WrongOwner { partition, primary: Some(peer("b")), epoch: Some(epoch.clone()) }),
        Err(CacheError::NotEnoughAcks { got: 1, need: 2 }),
        Err(CacheError::Timeout { applied: Applied::Unknown }),
    ];
    let older = Version::new(Epoch::new(1, peer("b")), u64::MAX);
    let put = |version: &Version, n: i32| (version.clone(), Write::Put(record!["k", n]));
    let next = Version::new(epoch.clone(), 10);
    let puts = smallvec![put(&older, 1), put(&version, 2), put(&next, 3), put(&next, 4), put(&version, 5)];
    let append = |entries, all_have: Option<Version>| CacheMessage::Replica {
        partition,
        session: 5,
        message: ReplicaMessage::Append {
            epoch: epoch.clone(),
            prev: Some(version.clone()),
            entries,
            awaited: all_have.is_some(),
            calls: Default::default(),
            all_have,
        },
    };
    let ack = |end| CacheMessage::Replica {
        partition,
        session: u32::MAX,
        message: ReplicaMessage::Ack { epoch: epoch.clone(), end, whole: true },
    };
    let mut all = vec![
        CacheMessage::Hello {
            terms: CacheConfig::default().terms(),
            shards: 16,
            life: 77,
            draining: false,
            heard: true,
        },
        CacheMessage::NotOpen,
        CacheMessage::Bye,
        CacheMessage::Replica { partition, session: 5, message: ReplicaMessage::AcceptLoss },
        append(puts.clone(), None),
        append(puts, Some(version.clone())),
        append(smallvec![(version.clone(), Write::DeleteAll)], None),
        ack(Some(Version::new(epoch.clone(), 0))),
        ack(Some(older.clone())),
        ack(None),
        CacheMessage::Nudge { partition, owner: peer("c") },
    ];
    all.extend(operations.map(|operation| CacheMessage::Forward {
        request: 1 << 40,
        partition,
        operation,
        options: options.clone(),
        epoch: Some(epoch.clone()),
    }));
    for result in results {
        all.push(CacheMessage::Answer { request: 300, attempt: 1, result: result.clone() });
        let owners = vec![peer("a"), peer("b")];
        all.push(CacheMessage::Copy {
            request: 300,
            epoch: Some(epoch.clone()),
            owners,
            covers: None,
            end: None,
            result,
        });
    }
    all
}

fn bytes_of(message: &CacheMessage) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(message, &mut bytes).unwrap();
    bytes
}

#[test]
fn every_message_round_trips_alone_and_batched() {
    let samples = samples();
    let kinds: std::collections::BTreeSet<u8> = samples.iter().map(|message| bytes_of(message)[0]).collect();
    // `Strong` messages are sampled separately.
    let all = (0..=7).chain(0x40..=0x43).collect();
    assert_eq!(kinds, all, "one sample of every kind, in both encodings");
    let mut all = Vec::new();
    for message in &samples {
        assert_eq!(decode(&bytes_of(message)), Ok(vec![message.clone()]));
        encode(message, &mut all).unwrap();
    }
    assert_eq!(decode(&all), Ok(samples));
    assert_eq!(decode(&[]), Ok(vec![]));
}

#[test]
fn a_frame_truncated_at_any_offset_is_refused() {
    for message in samples() {
        let whole = bytes_of(&message);
        for end in 1..whole.len() {
            assert!(decode(&whole[..end]).is_err(), "{message:?} truncated at {end}");
        }
    }
}

/// If nested errors were accepted, the decoder would recurse every four bytes and overflow its stack.
#[test]
fn errors_do_not_nest() {
    let within = vec![(PartitionId::new(1), CacheError::Busy)];
    let partial = CacheError::Partial { found: Found::Removed(1), missing: within.clone() };
    let encoded = bytes_of(&CacheMessage::Answer { request: 1, attempt: 1, result: Err(partial) });
    assert!(matches!(decode(&encoded), Err(CodecError::Malformed { .. })));
    let error = CacheError::Batch { applied: 1, failed: within, refused: Vec::new() };
    let encoded = bytes_of(&CacheMessage::Answer { request: 1, attempt: 1, result: Err(error.clone()) });
    assert!(matches!(decode(&encoded), Err(CodecError::Malformed { .. })));
    let inner = postcard::to_stdvec(&CacheError::Busy).unwrap();
    let batch = postcard::to_stdvec(&error).unwrap();
    let level = &batch[..batch.len() - inner.len()];
    let deep: Vec<u8> = level.iter().copied().cycle().take(level.len() * 200_000).chain(inner).collect();
    let kind = bytes_of(&CacheMessage::Answer { request: 1, attempt: 1, result: Err(CacheError::Busy) })[0];
    let mut encoded = vec![kind, 1, 1];
    encoded.extend(postcard::to_stdvec(&deep).unwrap());
    assert!(matches!(decode(&encoded), Err(CodecError::Malformed { .. })));
}

/// Postcard accepts `92 00` for the tag `12` of `Batch`, so a check of the first byte misses it.
#[test]
fn a_padded_tag_does_not_hide_a_nested_error() {
    let answer = |error: &[u8]| [&[5, 6, 1, 1][..], &postcard::to_stdvec(error).unwrap()].concat();
    let batch = [0x92, 0, 0, 0, 0];
    assert_eq!(answer(&batch), [5, 6, 1, 1, 5, 0x92, 0, 0, 0, 0]);
    assert!(matches!(decode(&answer(&batch)), Err(CodecError::Malformed { .. })));
    // Each level is a `Batch` with one refused record.
    let deep = [0x92, 0, 0, 1, 0].repeat(100_000);
    assert!(matches!(decode(&answer(&deep)), Err(CodecError::Malformed { .. })));
}

#[test]
fn an_oversized_count_is_refused_without_allocating() {
    // A put that claims about 2^63 records.
    let put = Operation::Write(WriteOp::Put(Vec::new()));
    let empty = postcard::to_stdvec(&put).unwrap();
    let mut huge = empty[..empty.len() - 1].to_vec();
    huge.extend([0xff; 8]);
    huge.push(0x7f);
    assert!(postcard::from_bytes::<Operation>(&huge).is_err());
}

#[test]
fn a_failed_encode_leaves_the_buffer_unchanged() {
    let bad = CacheMessage::Forward {
        request: 1,
        partition: PartitionId::new(0),
        operation: Operation::Read(ReadOp::Get(f64::NAN.into())),
        options: ForwardOptions {
            write_mode: WriteMode::Sync,
            read_mode: ReadMode::Local,
            at_least: Vec::new(),
            patience_ms: 1,
            again: false,
            attempt: 1,
        },
        epoch: None,
    };
    let mut out = vec![1, 2, 3];
    assert!(matches!(encode(&bad, &mut out), Err(CodecError::Unwritable { .. })));
    assert_eq!(out, [1, 2, 3]);
}

proptest! {
    #[test]
    fn a_corrupted_byte_never_panics(which in any::<prop::sample::Index>(), at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut bytes = bytes_of(&samples()[which.index(samples().len())]);
        let at = at.index(bytes.len());
        bytes[at] = byte;
        let _ = decode(&bytes);
    }

    #[test]
    fn any_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode(&bytes);
    }
}

// Catches: a 16 MiB frame of one-byte messages that decodes into gigabytes.
#[test]
fn a_frame_with_too_many_messages_is_refused() {
    let mut bytes = Vec::new();
    encode(&CacheMessage::NotOpen, &mut bytes).unwrap();
    assert_eq!(bytes.len(), 1);
    bytes.resize(MAX_MESSAGES, bytes[0]);
    assert_eq!(decode(&bytes).unwrap().len(), MAX_MESSAGES);
    bytes.push(bytes[0]);
    assert!(matches!(decode(&bytes), Err(CodecError::Malformed { .. })));
}

/// A difference breaks rolling upgrades.
#[test]
fn a_lookup_has_the_bytes_of_a_forwarded_get() {
    let mut lookups = 0;
    for message in samples() {
        let mut bytes = Vec::new();
        encode(&message, &mut bytes).unwrap();
        if let (lookup @ Message::Command(_), []) = Message::decode(&bytes).unwrap() {
            let mut again = Vec::new();
            lookup.encode(&mut again).unwrap();
            assert_eq!((again, lookup.into_base()), (bytes, Some(message)));
            lookups += 1;
        }
    }
    assert!(lookups > 0);
}
