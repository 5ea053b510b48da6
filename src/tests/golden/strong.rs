//! One sample of every message of the `Strong` write mode.

use serde_json::json;

use super::cache_messages::{check_messages, entries, epoch, header, partition, version};
use super::{assert_covers, peer};
use crate::cache::consensus::{
    Change, ConsensusMessage, CopyMessage, Decided, GroupId, Member, RaftMessage, Role,
};
use crate::cache::node::CacheMessage;
use crate::cache::node::strong::StrongMessage;
use crate::cache::store::Write;
use crate::record;

fn member(name: &str) -> Member {
    Member { peer: peer(name), opening: 77 }
}

fn decided() -> Decided {
    Decided { epoch: epoch(3), owners: vec![peer("a"), peer("b")], born: 1 }
}

/// Built from JSON, because the fields are private.
fn raft_messages() -> Vec<RaftMessage> {
    let change = Change { partition: partition(), expect: Some(epoch(2)), by: peer("b"), config: decided() };
    let mut logged = vec![json!("Nothing"), json!({ "Changes": [change] }), json!("Established")];
    logged.extend(
        [Role::Voter, Role::Learner, Role::Gone].map(|role| json!({ "Member": [member("b"), role] })),
    );
    let entries: Vec<_> =
        logged.iter().map(|logged| json!({ "term": 7, "index": 8, "logged": logged })).collect();
    let state =
        json!({ "established": true, "configs": { "3": decided() }, "members": { "9": member("b") } });
    let snapshot = json!({ "index": 7, "term": 8, "voters": [9], "learners": [10], "state": state });
    let kinds = "Propose Append AppendResponse Vote VoteResponse PreVote PreVoteResponse Snapshot Heartbeat \
                 HeartbeatResponse";
    let message = |kind: &str| {
        json!({
            "kind": kind, "term": 1, "log_term": 2, "index": 3, "commit": 4, "commit_term": 5,
            "reject": true, "reject_hint": 6,
            "entries": if kind == "Append" { &entries[..] } else { &[] },
            "snapshot": (kind == "Snapshot").then_some(&snapshot),
        })
    };
    kinds.split(' ').map(|kind| serde_json::from_value(message(kind)).unwrap()).collect()
}

fn consensus_messages() -> Vec<ConsensusMessage> {
    use ConsensusMessage::*;
    let group = || GroupId { attempt: 4, founder: member("a") };
    let mut all = vec![
        Found { group: group(), founders: vec![member("a"), member("b")] },
        Joined { group: group(), opening: 78 },
        Refused { promised: group() },
        Established { group: group() },
    ];
    let raft = |message| Raft { group: group(), opening: 78, established: true, message: Box::new(message) };
    all.extend(raft_messages().into_iter().map(raft));
    all
}

fn copy_messages() -> Vec<CopyMessage> {
    use CopyMessage::*;
    let stream = 7;
    vec![
        Open { stream, config: decided() },
        Opened { stream, whole: true, applied: Some(version(9)), tail: vec![(epoch(3), 10)] },
        Snapshot { stream, header: header() },
        Piece { stream, entries: entries(), last: true },
        PieceIn { stream },
        Append { stream, after: 8, entries: vec![(version(9), Write::Put(record!["k", 1]))], commit: 6 },
        Logged { stream, end: 9 },
        Drop { stream },
    ]
}

#[test]
fn strong_messages() {
    let mut strong = vec![StrongMessage::Ask { asked: 1000 }, StrongMessage::Grant { asked: 1000, heard: 9 }];
    strong.extend(consensus_messages().into_iter().map(StrongMessage::Consensus));
    strong.extend(
        copy_messages().into_iter().map(|message| StrongMessage::Copy { partition: partition(), message }),
    );
    assert_covers::<StrongMessage>(&strong, &[]);
    assert_covers::<ConsensusMessage>(&consensus_messages(), &[]);
    assert_covers::<CopyMessage>(&copy_messages(), &[]);
    let samples: Vec<_> =
        strong.into_iter().map(|message| CacheMessage::Strong { session: 5, message }).collect();
    check_messages(include_str!("../../../tests/cache/golden/strong.txt"), &samples);
}
