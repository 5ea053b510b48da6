//! Tests of forwarding, retries, deduplication and deadlines.

use super::*;
use crate::cache::version::{Epoch, Version};
use crate::cache::{RecordPattern, var};
use crate::pattern;

/// Passes a request from "a" to a node, and returns the node's answers instead of sending them.
fn answers(net: &mut Net, at: &str, request: CacheMessage, now: Duration) -> Vec<Answer> {
    let CacheMessage::Forward { request: id, .. } = request else { panic!("{request:?}") };
    let node = net.nodes.get_mut(&peer(at)).unwrap();
    node.receive(&peer("a"), request.into(), now);
    let answer = |output| match output {
        Output::Send { message: Message::Base(CacheMessage::Answer { request, result, .. }), .. } => {
            (request == id).then_some(result)
        }
        Output::Send { message, .. } if kind(&message) == "Forward" => panic!("forwarded again: {message:?}"),
        _ => None,
    };
    std::iter::from_fn(|| node.poll_output()).filter_map(answer).collect()
}

// Catches: a forwarded operation that a non-primary executes or forwards again.
#[test]
fn only_the_primary_executes_a_forwarded_operation() {
    each_seed(|seed| {
        let mut net = Net::of(seed, &["a", "b", "c"], &config());
        let key = key_at(&net, "b");
        let (partition, operation) = put_of(&config(), &key, 1);
        let epoch = net.node("b").status(partition).epoch.unwrap();
        // c is not the primary.
        let before = net.count_sent("Forward");
        let options = ForwardOptions {
            write_mode: WriteMode::Sync,
            read_mode: ReadMode::Primary,
            at_least: Vec::new(),
            patience_ms: 1000,
            again: false,
            attempt: 1,
        };
        let (request, epoch) = (77, Some(epoch));
        let message = |operation, epoch| CacheMessage::Forward {
            request,
            partition,
            operation,
            options: options.clone(),
            epoch,
        };
        let answer = |net: &mut Net, at: &str, message| answers(net, at, message, SECOND * 100).pop();
        let wrong = answer(&mut net, "c", message(operation.clone(), epoch.clone()));
        let primary = Some(peer("b"));
        assert_eq!(wrong, Some(Err(CacheError::WrongOwner { partition, primary, epoch: epoch.clone() })));
        // b's epoch is older than the one that the origin knows.
        let later = Epoch::new(epoch.as_ref().unwrap().counter + 99, peer("b"));
        let wrong = answer(&mut net, "b", message(operation.clone(), Some(later)));
        assert!(matches!(wrong, Some(Err(CacheError::WrongOwner { .. }))), "{wrong:?}");
        net.run();
        assert_eq!(net.count_sent("Forward"), before, "the operation is not forwarded again");
        assert_eq!(net.get("a", &key), None);
    });
}

#[test]
fn a_non_primary_redirects_the_caller() {
    each_seed(|seed| {
        let mut net = Net::of(seed, &["a", "b", "c", "d"], &config());
        for name in ["a", "b", "c", "d"] {
            for n in 0..20 {
                assert!(net.put(name, &format!("key{n}"), n).is_ok());
            }
        }
        let forwards = net.count_sent("Forward");
        assert_eq!(forwards, net.count_sent("Answer"), "each is answered once");
        assert!(forwards <= 80, "each is forwarded once at most: {forwards}");
    });
}

#[test]
fn operations_wait_for_a_primary_until_their_deadline() {
    each_seed(|seed| {
        let mut net = Net::new(seed);
        net.open("a", &config());
        let (partition, put) = put_of(&config(), "key", 1);
        let waits = net.begin("a", partition, put.clone(), |_| {});
        let short = net.begin("a", partition, put, |options| options.deadline = SECOND + SECOND / 2);
        net.run_for(SECOND / 2);
        assert_eq!(net.answer(short), Some(Err(CacheError::NotActive { partition })));
        assert_eq!(net.answer(waits), None);
        net.see(&["a"]);
        net.run();
        assert_eq!(net.answer(waits).unwrap().unwrap().outcome, Outcome::Written(1));
        assert_eq!(net.node("a").in_flight(), (0, 0));
    });
}

// Catches: missing deduplication.
#[test]
fn a_write_whose_answer_was_lost_is_not_applied_twice() {
    each_seed(|seed| {
        let cache = config().table(Table::DuplicateBag);
        let mut net = Net::of(seed, &["a", "b"], &cache);
        let key = key_at(&net, "b");
        let (partition, put) = put_of(&cache, &key, 1);
        for lost in ["Answer", "Forward"] {
            net.hold = sent_by(if lost == "Answer" { "b" } else { "a" }, lost);
            let ticket = net.begin("a", partition, put.clone(), |_| {});
            net.run();
            assert_eq!(net.answer(ticket), None);
            net.cut("a", "b");
            net.hold = None;
            net.run();
            net.link("a", "b");
            net.run_for(SECOND * 3);
            let reply = net.answer(ticket).unwrap().unwrap();
            assert_eq!(reply.outcome, Outcome::Written(1), "the {lost} was lost");
        }
        let read = net.operate("a", partition, get_of(&key), |_| {});
        assert_eq!(records(read).len(), 2, "two were put");
    });
}

/// Returns the request ID and the send count of an operation that "a" has forwarded.
fn request_and_attempt(net: &Net, ticket: u64) -> (u64, u32) {
    net.node("a").calls.forwarded(ticket).unwrap()
}

// Catches: attributing the rejection of one send attempt to the next (simulation seed 10007453).
#[test]
fn a_stale_rejection_does_not_affect_the_next_attempt() {
    each_seed(|seed| {
        let cache = config().table(Table::DuplicateBag).replicas(2).min_copies(2);
        let mut net = Net::of(seed, &["a", "b", "c"], &cache);
        let key = key_at(&net, "b");
        let (partition, put) = put_of(&cache, &key, 1);
        net.hold = sent_by("a", "Forward");
        let ticket = net.begin("a", partition, put, |_| {});
        let (request, first) = request_and_attempt(&net, ticket);
        // a considers b lost and resends. Only then does the rejection of the first attempt arrive.
        net.with("a", |node, now| {
            node.calls.lose_peer(&peer("b"), now, &mut node.shared);
            node.handle_timeout(now + SECOND / 10);
        });
        let (same, second) = request_and_attempt(&net, ticket);
        assert_eq!((same, second), (request, first + 1));
        let refused = |attempt| CacheMessage::Answer { request, attempt, result: Err(CacheError::Busy) };
        net.with("a", |node, now| node.receive(&peer("b"), refused(first).into(), now));
        assert_eq!(net.answer(ticket), None, "the second attempt may still be executed");
        net.with("a", |node, now| node.receive(&peer("b"), refused(second).into(), now));
        assert_eq!(net.answer(ticket), Some(Err(CacheError::Busy)));
    });
}

// Catches: a retry without the known epoch, which a superseded primary from the other side of a split would execute.
#[test]
fn a_retry_at_another_node_names_the_latest_known_epoch() {
    for hinted in [None, Some(peer("c"))] {
        let mut net = Net::of(1, &["a", "b", "c"], &config().replicas(3));
        let (partition, put) = put_of(&config(), &key_at(&net, "b"), 1);
        let latest = net.node("b").status(partition).epoch;
        net.hold = sent_by("a", "Forward");
        let ticket = net.begin("a", partition, put, |_| {});
        let (request, attempt) = request_and_attempt(&net, ticket);
        let epoch = hinted.clone().map(|primary| Epoch::new(1, primary));
        let result = Err(CacheError::WrongOwner { partition, primary: hinted, epoch });
        let refusal = CacheMessage::Answer { request, attempt, result };
        net.with("a", |node, now| node.receive(&peer("b"), refusal.into(), now));
        net.run_for(SECOND / 10);
        let named = net.sent.iter().filter_map(|(_, to, message)| match message {
            Message::Base(CacheMessage::Forward { epoch, .. })
            | Message::Command(ForwardCommand { epoch, .. }) => Some((to.node.as_str(), epoch)),
            _ => None,
        });
        assert_eq!(Vec::from_iter(named), [("b", &latest), ("c", &latest)]);
    }
}

// Catches: a shared timer that keeps the first deadline, or that ends every operation when it expires.
#[test]
fn each_operation_ends_at_its_own_deadline() {
    each_seed(|seed| {
        let mut net = Net::of(seed, &["a", "b"], &config());
        let key = key_at(&net, "b");
        let (partition, _) = put_of(&config(), &key, 1);
        net.hold = sent_by("a", "Forward");
        let (start, timeouts) = (net.now, [3, 1, 4, 2]);
        let tickets = timeouts.map(|seconds| {
            net.begin("a", partition, get_of(&key), |options| options.deadline = start + SECOND * seconds)
        });
        for elapsed in 1..=4 {
            net.run_for(SECOND);
            let timeout = Err(CacheError::Timeout { applied: Applied::No });
            let expected = timeouts.map(|seconds| (seconds <= elapsed).then(|| timeout.clone()));
            assert_eq!(tickets.map(|ticket| net.answer(ticket)), expected, "after {elapsed} s");
        }
        assert_eq!(net.node("a").calls.poll_timeout(), None);
    });
}

// Catches: a full send queue that clears the doubt about an earlier attempt.
#[test]
fn an_unsent_retry_does_not_resolve_an_in_doubt_write() {
    each_seed(|seed| {
        let mut net = Net::of(seed, &["a", "b"], &config());
        let key = key_at(&net, "b");
        for doubt in [false, true] {
            net.hold = sent_by("a", "Forward");
            let (partition, put) = put_of(&config(), &key, 1);
            let ticket = net.begin("a", partition, put, |_| {});
            let (request, _) = request_and_attempt(&net, ticket);
            net.with("a", |node, now| {
                if doubt {
                    node.calls.lose_peer(&peer("b"), now, &mut node.shared);
                    node.handle_timeout(now + SECOND / 10);
                }
                node.not_sent(&peer("b"), request, now);
            });
            let applied = net.answer(ticket).unwrap().unwrap_err().applied();
            assert_eq!(applied, if doubt { Applied::Unknown } else { Applied::No });
        }
    });
}

// Catches: a link that has become slow, on which every attempt of a write expires; a detour over another owner.
#[test]
fn an_expired_write_is_refused_and_sent_again_with_more_time() {
    let mut net = Net::of(1, &["a", "b", "c"], &config().replicas(3));
    let key = key_at(&net, "b");
    net.put("a", &key, 1).unwrap();
    let (partition, put) = put_of(&config(), &key, 2);
    net.lose = sent_by("a", "Forward");
    let ticket = net.begin("a", partition, put, |_| {});
    for expected in [1, 2] {
        net.run_for(SECOND);
        let (from, to, late) = net.sent.iter().rfind(|(_, _, it)| kind(it) == "Forward").unwrap().clone();
        assert_eq!(to, peer("b"));
        net.with("b", |node, now| node.receive(&from, late, now));
        assert_eq!(net.get("b", &key), Some(expected));
    }
    assert_eq!(net.answer(ticket).unwrap().unwrap().outcome, Outcome::Written(1));
}

#[test]
fn an_unreachable_partition_is_an_error_not_an_empty_result() {
    let mut net = Net::of(1, &["a", "b"], &config().replicas(1));
    let key = key_at(&net, "b");
    let partition = config().partition_of(&key.as_str().into());
    assert!(net.put("a", &key, 1).is_ok());
    // The link is down, but the view has not changed yet.
    net.cut("a", "b");
    let read = net.operate("a", partition, get_of(&key), |_| {});
    let (node, applied) = (NodeId::new("b").unwrap(), Applied::No);
    assert_eq!(read, Err(CacheError::Unreachable { partition, node, applied }));
    let (_, put) = put_of(&config(), &key, 2);
    let write = net.operate("a", partition, put, |_| {});
    assert_eq!(write.unwrap_err().applied(), Applied::No, "it was never sent");
}

#[test]
fn pending_operations_are_bounded() {
    let mut net = Net::new(1);
    net.open("a", &config().max_pending(3));
    let begin = |net: &mut Net| {
        let (partition, put) = put_of(&config(), "key", 1);
        net.begin("a", partition, put, |_| {})
    };
    let waiting: Vec<u64> = (0..3).map(|_| begin(&mut net)).collect();
    let refused = begin(&mut net);
    assert_eq!(net.answer(refused), Some(Err(CacheError::Busy)));
    net.with("a", |node, _| node.cancel(waiting[0]));
    let next = begin(&mut net);
    assert_eq!(net.answer(next), None);
    net.run_for(SECOND * 10);
    assert_eq!(net.answer(waiting[0]), None, "it was cancelled");
    assert_eq!(net.node("a").in_flight(), (0, 0));
}

#[test]
fn requests_are_validated_on_both_sides() {
    let mut net = Net::of(1, &["a", "b"], &config().arity(Some(2)));
    let key = key_at(&net, "b");
    let partition = config().partition_of(&key.as_str().into());
    let other = PartitionId::new((partition.get() + 1) % 8);
    let bad = [
        (partition, Operation::Write(WriteOp::Put(vec![record![key.as_str(), 1, 2]]))),
        (other, Operation::Write(WriteOp::Put(vec![record![key.as_str(), 1]]))),
        (other, get_of(&key)),
        (other, delete_of(&key)),
        (PartitionId::new(8), get_of(&key)),
        (partition, Operation::Read(ReadOp::Get(f64::NAN.into()))),
        (partition, Operation::Read(ReadOp::Match(RecordPattern::new(pattern![var(1)]).unwrap()))),
    ];
    for (partition, operation) in bad {
        let ticket = net.begin("a", partition, operation.clone(), |_| {});
        let local = net.answer(ticket).unwrap().unwrap_err();
        assert_eq!(local.applied(), Applied::No, "{local}");
        let options = ForwardOptions {
            write_mode: WriteMode::Sync,
            read_mode: ReadMode::Primary,
            at_least: Vec::new(),
            patience_ms: 1000,
            again: false,
            attempt: 1,
        };
        let message = CacheMessage::Forward { request: 5, partition, operation, options, epoch: None };
        let answers = answers(&mut net, "b", message, SECOND * 20);
        assert_eq!(answers.len(), 1, "{answers:?}");
        assert!(answers[0].is_err());
    }
}

#[test]
fn eligible_reads_are_served_locally() {
    let mut net = Net::of(1, &["a", "b", "c"], &config());
    let key = key_at(&net, "b");
    let partition = config().partition_of(&key.as_str().into());
    let version = net.put("a", &key, 1).unwrap().version;
    net.run_for(SECOND);
    let options = |read_mode, at_least: Option<Version>| {
        let mut options = Options::of(&config(), SECOND);
        options.read_mode = read_mode;
        options.at_least = at_least.into_iter().collect();
        options
    };
    let read = ReadCommand::Basic(ReadOp::Get(key.as_str().into()));
    let at = |name: &str, mode, at_least| {
        net.node(name)
            .try_command(partition, &read, &options(mode, at_least))
            .map(|answer| value(answer.unwrap()))
    };
    let owners = net.node("b").status(partition).owners;
    let (second, non_owner) = match owners[1].node.as_str() {
        "a" => ("a", "c"),
        _ => ("c", "a"),
    };
    assert_eq!(at("b", ReadMode::Primary, None), Some(Some(1)));
    assert_eq!(at("b", ReadMode::Local, version.clone()), Some(Some(1)));
    assert_eq!(at(second, ReadMode::Local, version.clone()), Some(Some(1)));
    assert_eq!(at(second, ReadMode::Primary, None), None);
    assert_eq!(at(non_owner, ReadMode::Local, None), None);
    assert_eq!(at("b", ReadMode::Quorum, None), None);
    let mut later = version.unwrap();
    later.seq += 1;
    assert_eq!(at(second, ReadMode::Local, Some(later)), None, "the replica lacks the session's write");
    for mode in [ReadMode::Local, ReadMode::Primary, ReadMode::Quorum] {
        for name in ["a", "b", "c"] {
            let read = net.operate(name, partition, get_of(&key), |options| options.read_mode = mode);
            assert_eq!(value(read.unwrap()), Some(1), "{mode} on {name}");
        }
    }
    let all = Operation::Read(ReadOp::Match(RecordPattern::new(pattern![var(1), var(2)]).unwrap()));
    let read = net.operate(non_owner, partition, all, |_| {}).unwrap();
    assert_eq!(read.outcome, Outcome::Bindings(vec![vec![key.as_str().into(), 1.into()]]));
}

// Catches: a finished quorum read that is still listed as outstanding at a peer.
#[test]
fn a_quorum_read_survives_the_loss_of_an_owner() {
    let mut net = Net::of(1, &["a", "b", "c"], &config().replicas(3));
    let partition = PartitionId::new(0);
    let key = key_of(&config(), partition);
    assert!(net.put("a", &key, 1).is_ok());
    net.hold = sent_by("b", "Copy");
    let read = net.begin("a", partition, get_of(&key), |options| options.read_mode = ReadMode::Quorum);
    net.cut("a", "c");
    net.run();
    assert_eq!(net.answer(read), None, "b's response is outstanding");
    net.hold = None;
    net.run_for(SECOND);
    assert_eq!(value(net.answer(read).unwrap().unwrap()), Some(1));
    net.cut("a", "b");
    assert_eq!(net.node("a").in_flight(), (0, 0));
}
