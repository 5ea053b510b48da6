//! Tests that extreme epoch counters and sequence numbers are ignored or harmless.

use super::*;
use crate::cache::replica::message::MAX_NUMBER;
use crate::cache::store::{SnapshotHeader, Write};
use crate::cache::version::Lineage;
use smallvec::smallvec;

/// Returns true if the partition recovers from a crash of its primary after a faulty peer has sent the given
/// message to every node.
fn takes_over(make_message: impl Fn(&Peer, &Peer) -> ReplicaMessage) -> bool {
    let mut net = Net::new(1, &NAMES[..3], config(3));
    net.settle();
    let ticket = net.write(1, true, WriteMode::Sync).unwrap();
    net.settle();
    assert!(net.is_acknowledged(ticket));
    let primary = net.primary().unwrap();
    let broken = peer("z", 1);
    for to in net.peers() {
        let message = make_message(&broken, &to);
        net.with(&to, |replica, ctx| replica.handle_message(&broken, message, ctx));
    }
    net.crash(&primary);
    net.heal();
    let until = net.now + Duration::from_secs(60);
    while net.now < until && net.step() {
        if net.is_settled() && net.in_flight() == 0 {
            net.check();
            return true;
        }
    }
    false
}

// Catches: rejecting only the highest possible counter
#[test]
fn an_out_of_range_counter_does_not_block_a_takeover() {
    let half = u64::MAX / 2;
    for counter in [u64::MAX, u64::MAX - 1, half + 1, half, half - 1, MAX_NUMBER + 1, 1 << 62] {
        let of = |primary: &Peer| Epoch::new(counter, primary.clone());
        let alone = |broken: &Peer| {
            let owners = vec![broken.clone()];
            Config { epoch: of(broken), base: None, owners, before: Vec::new() }
        };
        assert!(
            takes_over(|broken, _| ReplicaMessage::Inquire { attempt: of(broken), known: Some(of(broken)) }),
            "Inquire {counter}"
        );
        assert!(
            takes_over(|broken, to| ReplicaMessage::Refuse {
                attempt: of(to),
                promised: Some(of(broken)),
                config: None,
                effective: false,
            }),
            "Refuse {counter}"
        );
        assert!(
            takes_over(|broken, _| ReplicaMessage::Nominate {
                seen: of(broken),
                config: None,
                effective: false,
                accept_loss: false,
                replace: false,
            }),
            "Nominate {counter}"
        );
        assert!(
            takes_over(|broken, to| ReplicaMessage::Reject {
                epoch: of(to),
                promised: of(broken),
                config: None,
                effective: false,
            }),
            "Reject {counter}"
        );
        if counter > MAX_NUMBER {
            // An out-of-range config is not learned either. One in range would be a real config, whose
            // replica the takeover would need.
            assert!(
                takes_over(|broken, _| ReplicaMessage::Known { config: alone(broken), effective: true }),
                "Known {counter}"
            );
            assert!(
                takes_over(|broken, _| ReplicaMessage::Announce { config: alone(broken), settled: true }),
                "Announce {counter}"
            );
        }
    }
}

// Catches: checking the range only of numbers that are incremented directly
#[test]
fn out_of_range_counters_are_refused_in_every_field() {
    let me = peer("a", 1);
    let epoch = |counter| Epoch::new(counter, me.clone());
    let version = |counter, seq| Version::new(epoch(counter), seq);
    let mut lineages = Vec::new();
    let over = MAX_NUMBER + 1;
    for (counter, base) in [(over, None), (MAX_NUMBER, Some(version(1, over)))] {
        let mut lineage = Lineage::default();
        lineage.push(epoch(counter), base);
        lineages.push(lineage);
    }
    let put = |version| crate::cache::store::Entry::Put { record: record!["k", 1], version };
    let header = |lineage: &Lineage, applied| {
        let store = Store::new(&config(2));
        SnapshotHeader { lineage: lineage.clone(), applied, ..store.snapshot_header() }
    };
    let begin = |header| ReplicaMessage::SnapshotBegin { epoch: epoch(2), header };
    let append = |version, write| ReplicaMessage::Append {
        epoch: epoch(2),
        prev: None,
        entries: smallvec![(version, write)],
        all_have: None,
        awaited: true,
        calls: Default::default(),
    };
    let whole = Lineage::default();
    let refused = [
        begin(header(&lineages[0], None)),
        begin(header(&lineages[1], None)),
        begin(header(&whole, Some(version(1, over)))),
        append(version(over, 1), Write::Nothing),
        append(version(2, over), Write::Nothing),
        append(version(2, 1), Write::Merge(vec![put(version(over, 1))])),
        ReplicaMessage::Offer {
            epoch: epoch(2),
            number: 0,
            entries: vec![put(version(over, 1))],
            last: true,
        },
        ReplicaMessage::Want { epoch: epoch(2), lineage: whole.clone(), end: Some(version(over, 1)) },
        ReplicaMessage::HandOver { from: epoch(MAX_NUMBER), epoch: epoch(over) },
    ];
    for message in refused {
        assert!(!message.is_bounded(), "{message:?}");
    }
    let taken = [
        begin(header(&whole, Some(version(1, 7)))),
        append(version(MAX_NUMBER, MAX_NUMBER), Write::Nothing),
        append(version(2, 1), Write::Merge(vec![put(version(1, 1))])),
    ];
    for message in taken {
        assert!(message.is_bounded(), "{message:?}");
    }
}

// Catches: using the incarnation as the initial epoch counter without bounding it
#[test]
fn counters_stay_in_range_when_incarnations_are_not_timestamps() {
    let mut net = Net::new(1, &[], config(2));
    for (name, incarnation) in [("a", u64::MAX), ("b", u64::MAX / 2), ("c", u64::MAX - 1)] {
        net.start(peer(name, incarnation));
    }
    net.heal();
    net.settle();
    let ticket = net.write(1, true, WriteMode::Sync).unwrap();
    net.settle();
    assert!(net.is_acknowledged(ticket));
    let primary = net.primary().unwrap();
    net.crash(&primary);
    net.heal();
    net.settle();
    net.check();
}
