//! Golden bytes of expiring and tracked writes, the marks of records and the hash of the participants. See
//! [`crate::tests::golden`].

use std::sync::Arc;
use std::time::Duration;

use crate::cache::node::tagged::CallResultsMessage;
use crate::cache::node::{CacheMessage, CacheNode, ForwardCommand, Message, Output, Shard};
use crate::cache::operation::{Command, WriteCommand, WriteOp};
use crate::cache::replica::{CallId, CallResult, Count, ReplicaMessage, TrackedCall};
use crate::cache::store::{Entry, Write};
use crate::cache::term::Marks;
use crate::cache::{CacheConfig, PartitionId, Version};
use crate::record;
use crate::tests::golden::cache::{decode, encode, epoch, first_record, options};
use crate::tests::golden::{check, check_postcard, from_json, peer};

/// A put has a compact form. The delete stands for all other writes.
#[test]
fn expiring_writes() {
    let forward = |write| {
        Message::Command(ForwardCommand {
            request: 300,
            partition: PartitionId::new(3),
            command: Command::Write(WriteCommand::Basic(write)),
            options: options(),
            epoch: Some(epoch()),
            expires_us: Some(-258),
            call: None,
        })
    };
    let writes = [WriteOp::Put(vec![record!["k", 1]]), WriteOp::DeleteKeys(vec!["k".into()])];
    check("expiring-write", &writes.map(forward), encode, decode);
}

/// Returns a sample of each message that names a call.
pub(super) fn tracked_calls() -> Vec<Message> {
    let (partition, id) =
        (PartitionId::new(3), CallId { origin: 0x0807_0605_0403_0201, number: 300, oldest_open: 291 });
    let forward = |write, expires_us, is_repeat| {
        Message::Command(ForwardCommand {
            request: 310,
            partition,
            command: Command::Write(WriteCommand::Basic(write)),
            options: options(),
            epoch: Some(epoch()),
            expires_us,
            call: Some(TrackedCall { id, is_repeat }),
        })
    };
    let result = |count, entries_left| Some(CallResult { call: id, count, entries_left });
    let calls =
        [result(Count::Written(2), 1), result(Count::Written(2), 0), None, result(Count::Removed(5), 0)];
    let entries = (9..13).map(|seq| (Version::new(epoch(), seq), Write::Put(record!["k", 1]))).collect();
    let calls = calls.into_iter().collect();
    let message =
        ReplicaMessage::Append { epoch: epoch(), prev: None, entries, all_have: None, awaited: true, calls };
    let execution = serde_json::json!({"number": 300, "seq": 9, "count": {"Removed": 5}, "entries_left": 2});
    let results =
        from_json(serde_json::json!({"origins": {"7": {"known_from": 291, "executions": [execution]}}}));
    vec![
        forward(WriteOp::Put(vec![record!["k", 1]]), Some(-258), false),
        forward(WriteOp::DeleteKeys(vec!["k".into()]), None, true),
        Message::Base(CacheMessage::Replica { partition, session: 5, message }),
        Message::CallResults(Box::new(CallResultsMessage { partition, session: 5, results })),
    ]
}

#[test]
fn the_ids_and_results_of_calls() {
    check("tracked-call", &tracked_calls(), encode, decode);
}

/// Checks a record with this metadata in the compact encoding and in the general one.
fn check_marks(section: &str, marks: Marks, deadline: Option<Duration>) {
    let mut record = record!["k", 1].with_deadline(deadline);
    record.set_marks(marks);
    record.translate_for_wire(0);
    let version = Version::new(epoch(), 9);
    let entries = vec![(version.clone(), Write::Put(record.clone()))].into();
    let append = ReplicaMessage::Append {
        epoch: epoch(),
        prev: None,
        entries,
        all_have: None,
        awaited: true,
        calls: Default::default(),
    };
    let entries = vec![Entry::Put { record, version }];
    let offer = ReplicaMessage::Offer { epoch: epoch(), number: 7, entries, last: true };
    let partition = PartitionId::new(3);
    let samples = [append, offer]
        .map(|message| Message::Base(CacheMessage::Replica { partition, session: 5, message }));
    // Equality ignores a record's metadata.
    let decode_with_metadata = |bytes: &[u8]| {
        let message = decode(bytes);
        let record = first_record(&message).unwrap();
        assert_eq!(record.marks(), marks);
        assert_eq!(record.deadline(), deadline);
        message
    };
    check(section, &samples, encode, decode_with_metadata);
}

#[test]
fn the_marks_of_a_record() {
    check_marks("mark-loaded", Marks::LOADED, None);
    check_marks("mark-counters", Marks::new(false, 5), None);
    check_marks("mark-all", Marks::new(true, 5), Some(Duration::from_millis(300)));
}

/// The voters change only when all participants have sent the same hash.
#[test]
fn the_hash_of_the_participants() {
    let now = Duration::ZERO;
    let peers = [peer("a"), peer("b")];
    let config = Arc::new(CacheConfig::default().partitions(1));
    let mut nodes = peers.clone().map(|me| CacheNode::new(me, config.clone(), Shard::ALL, 1, now));
    for (node, other) in nodes.iter_mut().zip(peers.iter().rev()) {
        node.handle_peer_up(other, None, now);
        node.handle_view(&peers, true, now);
    }
    let mut hash = None;
    for sender in [0, 1].repeat(4) {
        nodes[sender].handle_timeout(now);
        while let Some(output) = nodes[sender].poll_output() {
            let Output::Send { message, .. } = output else { continue };
            if let Message::Briefing(briefing) = &message {
                hash = Some(briefing.members);
            }
            nodes[1 - sender].receive(&peers[sender], message, now);
        }
    }
    check_postcard("briefing-members", &[hash.unwrap()]);
}
