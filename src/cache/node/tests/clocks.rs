//! Tests with skewed clocks, replayed messages, and a replica that has missed a write.

use super::*;

/// Reads a key directly from the named node's store.
fn own(net: &mut Net, name: &str, key: &str) -> Option<i64> {
    let partition = net.node(name).config().partition_of(&key.into());
    let (store, active) = net.node(name).store(partition).unwrap();
    assert!(active, "{name} should have an active replica");
    store.records_of(&key.into()).first().and_then(|record| record.get(1)).and_then(Term::as_int)
}

/// Creates three nodes that each replicate every partition. The clock of "a" is ahead.
fn three(seed: u64, ahead: Duration) -> (CacheConfig, Net) {
    let cache = config().replicas(3);
    let mut net = Net::new(seed);
    net.ahead.insert(peer("a"), ahead);
    ["a", "b", "c"].iter().for_each(|name| net.open(name, &cache));
    net.see(&["a", "b", "c"]);
    net.run_for(SECOND * 5);
    (cache, net)
}

fn write(net: &mut Net, name: &str, key: &str, operation: Operation) -> Version {
    let partition = net.node(name).config().partition_of(&key.into());
    net.operate(name, partition, operation, |_| {}).unwrap().version.unwrap()
}

fn put(net: &mut Net, name: &str, key: &str, value: i64) -> Version {
    let operation = put_of(net.node(name).config(), key, value).1;
    write(net, name, key, operation)
}

/// Redelivers the messages whose receivers are still running.
fn again(net: &mut Net, messages: &[(Peer, Peer, Message)]) {
    let names = net.names();
    let living = |to: &Peer| names.contains(&to.node.to_string());
    for (from, to, message) in messages.iter().filter(|(_, to, _)| living(to)) {
        net.with(to.node.as_str(), |node, now| node.receive(from, message.clone(), now));
        net.run();
    }
}

// Catches: versions taken from the writer's clock; epoch counters taken only from the new primary's clock.
#[test]
fn cache_11_clock_back_write_ignored() {
    for ahead in [SECOND * 10, SECOND * 1000] {
        each_seed(|seed| {
            let (_, mut net) = three(seed, ahead);
            // Test with the primary on the fast clock, and on a normal one.
            for primary in ["a", "b"] {
                let key = key_at(&net, primary);
                let first = put(&mut net, "a", &key, 1);
                let second = put(&mut net, "b", &key, 2);
                assert!(second > first, "{second} after {first}");
                net.run_for(SECOND);
                for name in ["a", "b", "c"] {
                    assert_eq!(
                        (net.get(name, &key), own(&mut net, name, &key)),
                        (Some(2), Some(2)),
                        "{name}"
                    );
                }
            }
            // The node with the fast clock orders the first write, and its successor orders the second.
            let key = key_at(&net, "a");
            let first = put(&mut net, "a", &key, 3);
            net.kill("a");
            net.run_for(SECOND * 5);
            let second = put(&mut net, "b", &key, 4);
            assert!(second > first, "{second} after {first}");
            net.open("a", &config().replicas(3));
            net.see(&["a", "b", "c"]);
            net.run_for(SECOND * 10);
            for name in ["a", "b", "c"] {
                assert_eq!((net.get(name, &key), own(&mut net, name, &key)), (Some(4), Some(4)), "{name}");
            }
        });
    }
}

// Catches: a put ordered before the tombstone that it follows; a log entry applied twice.
#[test]
fn cache_10_tombstone_floor() {
    each_seed(|seed| {
        let (_, mut net) = three(seed, SECOND * 1000);
        let key = key_at(&net, "a");
        put(&mut net, "c", &key, 1);
        net.sent.clear();
        let deleted = write(&mut net, "c", &key, delete_of(&key));
        net.run();
        let recorded = std::mem::take(&mut net.sent);
        let is_tombstone = |message: &Message| format!("{message:?}").contains("DeleteKeys");
        let tombstones: Vec<_> = recorded
            .into_iter()
            .filter(|(from, _, message)| *from == peer("a") && is_tombstone(message))
            .collect();
        assert_eq!(tombstones.len(), 2, "one delete per backup");
        // Put the key at the same primary, then replay the delete.
        let second = put(&mut net, "b", &key, 2);
        assert!(second > deleted, "{second} after {deleted}");
        again(&mut net, &tombstones);
        net.run_for(SECOND);
        for name in ["a", "b", "c"] {
            assert_eq!((net.get(name, &key), own(&mut net, name, &key)), (Some(2), Some(2)), "{name}");
        }
        // Delete it again, and put it at a new primary whose clock is far behind.
        net.sent.clear();
        let deleted = write(&mut net, "c", &key, delete_of(&key));
        net.run();
        let recorded = std::mem::take(&mut net.sent);
        let late: Vec<_> = recorded.into_iter().filter(|(_, _, message)| is_tombstone(message)).collect();
        net.kill("a");
        net.run_for(SECOND * 5);
        let third = put(&mut net, "b", &key, 3);
        assert!(third > deleted, "{third} after {deleted}");
        again(&mut net, &[tombstones, late].concat());
        net.run_for(SECOND);
        for name in ["b", "c"] {
            assert_eq!((net.get(name, &key), own(&mut net, name, &key)), (Some(3), Some(3)), "{name}");
        }
    });
}

// Catches: a quorum read that finds a lagging owner but does not trigger read repair.
#[test]
fn a_quorum_read_repairs_a_lagging_owner() {
    each_seed(|seed| {
        let cache = config().replicas(3);
        for reads_at_primary in [true, false] {
            let mut net = Net::of(seed, &["a", "b", "c", "d"], &cache);
            let partition = PartitionId::new(0);
            let key = key_of(&cache, partition);
            let owners = net.node("a").status(partition).owners;
            let [first, second, third] = [0, 1, 2].map(|n| owners[n].node.to_string());
            let non_owner = net.names().into_iter().find(|name| !owners.contains(&peer(name))).unwrap();
            let reader = if reads_at_primary { &first } else { &non_owner };
            put(&mut net, &non_owner, &key, 1);
            net.run_for(SECOND);
            assert_eq!(net.node(&first).status(partition).lag, Some(0));
            // Drop one append while the link stays up. No later append reveals the gap.
            let lagging = peer(&third);
            net.lose = Some(Box::new(move |_, to, message| {
                *to == lagging && format!("{message:?}").contains("Append")
            }));
            put(&mut net, &non_owner, &key, 2);
            net.run();
            net.lose = None;
            net.run_for(SECOND);
            assert_eq!((own(&mut net, &second, &key), own(&mut net, &third, &key)), (Some(2), Some(1)));
            assert_eq!(net.node(&first).status(partition).lag, Some(1));
            assert_eq!(net.node(&third).status(partition).lag, None, "only the primary knows the lag");
            // Force the quorum to consist of the primary and the lagging owner.
            net.hold = sent_by(&second, "Copy");
            let quorum = |options: &mut Options| options.read_mode = ReadMode::Quorum;
            let read = net.operate(reader, partition, get_of(&key), quorum);
            assert_eq!(value(read.unwrap()), Some(2));
            // The repair needs neither a timer nor another write.
            net.run();
            assert_eq!(own(&mut net, &third, &key), Some(2), "read at {reader}");
            assert_eq!(net.node(&first).status(partition).lag, Some(0));
        }
    });
}
