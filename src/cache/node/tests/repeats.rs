//! A write takes effect once, although its primary fails before the caller has the answer.

use super::*;
use crate::cache::replica::ReplicaMessage;

/// Returns a cluster, and a key that `b` serves and `a` backs up. The calls come from `c`.
fn cluster(seed: u64, cache: &CacheConfig) -> (Net, PartitionId, String) {
    let net = Net::of(seed, &["a", "b", "c"], cache);
    let is_placed =
        |partition: &PartitionId| net.node("a").status(*partition).owners == [peer("b"), peer("a")];
    let partition = PartitionId::all(cache.partitions).find(is_placed).unwrap();
    (net, partition, key_of(cache, partition))
}

/// Begins a call on `c` whose answer `b` never sends.
fn begin_unanswered(net: &mut Net, partition: PartitionId, operation: Operation) -> u64 {
    net.hold = sent_by("b", "Answer");
    let ticket = net.begin("c", partition, operation, |options| options.deadline += 20 * SECOND);
    net.run();
    assert_eq!(net.answer(ticket), None);
    ticket
}

fn crash_primary(net: &mut Net, ticket: u64) -> Answer {
    net.kill("b");
    (net.hold, net.lose) = (None, None);
    net.run_for(6 * SECOND);
    net.answer(ticket).unwrap()
}

fn stored(net: &mut Net, partition: PartitionId, key: &str) -> Vec<Record> {
    records(net.operate("c", partition, get_of(key), |_| {}))
}

// Catches: executing a repeat again, which overwrites or deletes the write that came in between.
#[test]
fn a_repeat_gets_the_first_result_and_changes_nothing() {
    each_seed(|seed| {
        for is_put in [true, false] {
            let (mut net, partition, key) = cluster(seed, &config());
            net.put("c", &key, 1).unwrap();
            let operation = if is_put { put_of(&config(), &key, 2).1 } else { delete_of(&key) };
            let ticket = begin_unanswered(&mut net, partition, operation);
            let later = net.put("b", &key, 3).unwrap().version.unwrap();
            let reply = crash_primary(&mut net, ticket).unwrap();
            assert_eq!(reply.outcome, if is_put { Outcome::Written(1) } else { Outcome::Removed(1) });
            assert!(reply.version.unwrap() < later, "the version is that of the first execution");
            assert_eq!(net.get("c", &key), Some(3));
        }
    });
}

// Catches: not recording a write that has changed nothing.
#[test]
fn a_repeated_delete_of_a_missing_key_spares_a_later_put() {
    each_seed(|seed| {
        let (mut net, partition, key) = cluster(seed, &config());
        let ticket = begin_unanswered(&mut net, partition, delete_of(&key));
        net.put("b", &key, 3).unwrap();
        assert_eq!(crash_primary(&mut net, ticket).unwrap().outcome, Outcome::Removed(0));
        assert_eq!(net.get("c", &key), Some(3));
    });
}

// Catches: executing the whole batch again, or none of its remaining records.
#[test]
fn a_batch_of_which_the_backup_has_only_a_part_is_completed() {
    each_seed(|seed| {
        let cache = config().table(Table::DuplicateBag).chunk_bytes(1 << 10);
        let (mut net, partition, key) = cluster(seed, &cache);
        let batch: Vec<Record> = (0..20).map(|n| record![key.as_str(), n, "x".repeat(400)]).collect();
        net.lose = Some(Box::new(|_, _, message| match message {
            Message::Base(CacheMessage::Replica {
                message: ReplicaMessage::Append { entries, .. }, ..
            }) => entries.last().is_some_and(|(version, _)| version.seq > 10),
            _ => false,
        }));
        let ticket = begin_unanswered(&mut net, partition, Operation::Write(WriteOp::Put(batch.clone())));
        assert!((1..20).contains(&net.node("a").status(partition).records));
        assert_eq!(crash_primary(&mut net, ticket).unwrap().outcome, Outcome::Written(20));
        assert_eq!(stored(&mut net, partition, &key), batch);
    });
}

// Catches: a snapshot without the results of the calls that it contains.
#[test]
fn an_owner_that_has_come_by_a_snapshot_knows_the_call() {
    each_seed(|seed| {
        let cache = config().table(Table::DuplicateBag).max_record_len(64).max_log_bytes(64);
        let (mut net, partition, key) = cluster(seed, &cache);
        net.open("d", &cache);
        net.put("c", &key, 1).unwrap();
        let ticket = begin_unanswered(&mut net, partition, put_of(&cache, &key, 2).1);
        (3..20).for_each(|value| drop(net.put("b", &key, value).unwrap()));
        net.with("a", |node, now| node.drain(now));
        net.run_for(3 * SECOND);
        assert!(!net.node("c").status(partition).owners.contains(&peer("a")));
        assert!(net.count_sent("CallResults") > 0 && net.answer(ticket).is_none());
        assert_eq!(crash_primary(&mut net, ticket).unwrap().outcome, Outcome::Written(1));
        assert_eq!(stored(&mut net, partition, &key).len(), 19);
    });
}

// Catches: repeating a write that is not idempotent, although a replica may not know its call.
#[test]
fn beside_an_older_release_only_idempotent_writes_are_repeated() {
    each_seed(|seed| {
        let lost = |table, operation: &dyn Fn(&str) -> Operation| {
            let (mut net, partition, key) = cluster(seed, &config().table(table));
            net.with("c", |node, _| node.handle_older_release(&peer("a")));
            net.put("c", &key, 1).unwrap();
            let ticket = begin_unanswered(&mut net, partition, operation(&key));
            (crash_primary(&mut net, ticket), stored(&mut net, partition, &key).len())
        };
        let put = |key: &str| put_of(&config(), key, 2).1;
        let (answer, held) = lost(Table::Set, &put);
        assert_eq!((answer.unwrap().outcome, held), (Outcome::Written(1), 1));
        let (answer, held) = lost(Table::DuplicateBag, &put);
        assert_eq!((answer.unwrap_err().applied(), held), (Applied::Unknown, 2));
        let (answer, held) = lost(Table::Set, &delete_of);
        let Err(CacheError::Uncounted { at_least: 0, version: Some(version) }) = answer else {
            panic!("{answer:?}")
        };
        assert_eq!((version.epoch.primary, held), (peer("a"), 0), "the version is that of the repeat");
    });
}

// Catches: an attempt without an expiry on a new link, which can never be repeated.
#[test]
fn a_write_survives_the_crash_of_a_primary_whose_clock_is_unknown() {
    each_seed(|seed| {
        let (mut net, partition, key) = cluster(seed, &config());
        net.lose = sent_by("b", "Clock");
        net.cut("b", "c");
        net.link("b", "c");
        net.run();
        let ticket = begin_unanswered(&mut net, partition, put_of(&config(), &key, 1).1);
        assert_eq!(crash_primary(&mut net, ticket).unwrap().outcome, Outcome::Written(1));
    });
}

// Catches: merging a write that was never acknowledged, although its caller may have repeated it elsewhere.
#[test]
fn a_former_primary_offers_no_unacknowledged_write() {
    each_seed(|seed| {
        let (mut net, partition, key) = cluster(seed, &config());
        net.put("b", &key, 1).unwrap();
        net.cut("b", "a");
        net.cut("b", "c");
        net.begin("b", partition, put_of(&config(), &key, 2).1, |_| {});
        net.with("b", |node, now| node.handle_view(&[peer("b")], true, now));
        net.see(&["a", "c"]);
        net.run_for(6 * SECOND);
        net.with("b", |node, now| node.drain(now));
        net.see(&["a", "b", "c"]);
        net.run_for(10 * SECOND);
        assert!(net.node("a").readiness().is_ready() && net.node("c").readiness().is_ready());
        assert_eq!(net.get("c", &key), Some(1));
    });
}
