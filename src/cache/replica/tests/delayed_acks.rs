//! Tests delayed acknowledgements of `Async` writes, the send window, and log retention.

use super::*;

impl Net {
    /// Returns a settled network of two owners, its primary and its follower.
    fn pair() -> (Self, Peer, Peer) {
        let mut net = Self::new(1, &NAMES[..2], config(2));
        net.settle();
        let primary = net.primary().unwrap();
        let follower = net.peers().into_iter().find(|peer| *peer != primary).unwrap();
        (net, primary, follower)
    }

    /// Issues `count` writes, which the follower applies but does not acknowledge yet.
    fn write_unacknowledged(&mut self, primary: &Peer, follower: &Peer, count: i64) {
        for key in 0..count {
            self.write_at(primary, key, true, WriteMode::Async).unwrap();
            self.deliver_queued(primary, follower);
        }
        assert_eq!(
            self.nodes[follower].replica.store().len(),
            count as u64,
            "the follower applies writes at once"
        );
        assert_eq!(self.in_flight(), 0, "the acknowledgement is delayed");
    }

    fn lag(&self, primary: &Peer) -> u64 {
        self.nodes[primary].replica.lagging_owners().unwrap().iter().map(|(_, writes)| *writes).sum()
    }
}

// Catches: acknowledging each write separately; never acknowledging
#[test]
fn async_writes_share_one_delayed_ack() {
    let (mut net, primary, follower) = Net::pair();
    net.write_unacknowledged(&primary, &follower, 20);
    assert_eq!(net.lag(&primary), 20);
    let began = net.now;
    while net.in_flight() == 0 {
        assert!(net.advance(Duration::MAX));
    }
    assert!(net.now - began <= Duration::from_millis(50), "{:?}", net.now - began);
    assert_eq!(net.in_flight(), 1);
    net.deliver_queued(&follower, &primary);
    assert_eq!(net.lag(&primary), 0);
}

// Catches: delaying an acknowledgement that the primary is waiting for
#[test]
fn a_sync_write_is_acknowledged_immediately_and_cumulatively() {
    let (mut net, primary, follower) = Net::pair();
    net.write_unacknowledged(&primary, &follower, 5);
    let ticket = net.write_at(&primary, 9, true, WriteMode::Sync).unwrap();
    net.deliver_queued(&primary, &follower);
    net.deliver_queued(&follower, &primary);
    assert!(net.is_acknowledged(ticket));
    assert_eq!(net.lag(&primary), 0);
}

// Catches: a hand-over that blocks writes while it waits for a delayed acknowledgement
#[test]
fn a_handover_requests_the_replica_position() {
    let (mut net, primary, follower) = Net::pair();
    net.write_unacknowledged(&primary, &follower, 5);
    let turned = [follower.clone(), primary.clone()];
    for me in &turned {
        net.with(me, |replica, ctx| replica.handle_members(&turned, ctx));
    }
    for _ in 0..6 {
        net.deliver_queued(&primary, &follower);
        net.deliver_queued(&follower, &primary);
    }
    assert!(net.nodes[&follower].replica.serving().is_some(), "the hand-over needs no timer\n{}", net.dump());
}

/// Issues an `Async` put of about 1,000 bytes.
fn put_1kb(net: &mut Net, primary: &Peer, key: i64) {
    let op = WriteOp::Put(vec![record![key, "x".repeat(1000)]]);
    let deadline = net.now + Duration::from_secs(5);
    let write = |replica: &mut Replica, ctx: Context<'_>| {
        replica
            .write(&(&op).into(), Writer { ticket: 1, mode: WriteMode::Async, deadline, call: None }, ctx)
            .unwrap()
    };
    assert!(net.with(primary, write).is_some());
}

// Catches: a window that fills up while the follower delays its acknowledgement
#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn many_bytes_are_acknowledged_before_the_window_is_full() {
    let (mut net, primary, follower) = Net::pair();
    for key in 0..3000 {
        put_1kb(&mut net, &primary, key);
        net.deliver_queued(&primary, &follower);
        net.deliver_queued(&follower, &primary);
        assert_eq!(net.nodes[&follower].replica.end(), net.nodes[&primary].replica.end(), "write {key}");
    }
}

// Catches: retaining acknowledged log entries as long as unacknowledged ones
#[test]
fn the_log_retains_few_fully_replicated_entries() {
    let (mut net, primary, follower) = Net::pair();
    let log = |net: &Net, peer: &Peer| net.nodes[peer].replica.log.bytes();
    let bound = net.config.max_log_bytes;
    for key in 0..3000 {
        put_1kb(&mut net, &primary, key % 10);
        net.deliver_queued(&primary, &follower);
        net.deliver_queued(&follower, &primary);
        let kept = (log(&net, &primary), log(&net, &follower));
        assert!(kept.0 <= bound / 4 && kept.1 <= bound / 4, "write {key}: {kept:?} of {bound}");
    }
    // The writes that the follower lacks are retained.
    let (lacks, end) = (1500, net.nodes[&follower].replica.end().cloned());
    (0..lacks).for_each(|key| put_1kb(&mut net, &primary, key % 10));
    let after = net.nodes[&primary].replica.log.after(end.as_ref()).map(Iterator::count);
    assert_eq!(after, Some(lacks as usize));
}

// Catches: a large write that does not fit the window behind small ones whose acknowledgement is delayed
#[test]
fn a_large_write_does_not_wait_for_a_late_acknowledgement() {
    let (mut net, primary, follower) = Net::pair();
    net.write_unacknowledged(&primary, &follower, 1);
    let op = WriteOp::Put(vec![record![9, "x".repeat(1 << 20)]]);
    let deadline = net.now + Duration::from_secs(5);
    let write = |replica: &mut Replica, ctx: Context<'_>| {
        replica
            .write(&(&op).into(), Writer { ticket: 1, mode: WriteMode::Sync, deadline, call: None }, ctx)
            .unwrap()
    };
    net.with(&primary, write);
    net.deliver_queued(&primary, &follower);
    assert_eq!(net.nodes[&follower].replica.end(), net.nodes[&primary].replica.end(), "sent without delay");
}

// Catches: retaining log entries for owners but not for learners
#[test]
fn the_log_retains_entries_that_a_learner_lacks() {
    let mut net = Net::new(1, &["a"], CacheConfig::new("c").replicas(2).require_majority(false));
    while net.step() {}
    let (primary, learner) = (peer("a", 1), peer("b", 1));
    put_1kb(&mut net, &primary, 0);
    net.start(learner.clone());
    net.heal();
    while net.nodes[&learner].replica.end().is_none() {
        assert!(net.step());
    }
    let end = net.nodes[&learner].replica.end().cloned();
    (0..1500).for_each(|key| put_1kb(&mut net, &primary, key % 10));
    assert_eq!(net.nodes[&primary].replica.log.after(end.as_ref()).map(Iterator::count), Some(1500));
}

// Catches: retaining log entries that no node can need
#[test]
fn with_stable_owners_the_next_write_trims_replicated_entries() {
    let (mut net, primary, follower) = Net::pair();
    (0..100).for_each(|key| put_1kb(&mut net, &primary, key));
    while net.lag(&primary) > 0 {
        assert!(net.step());
    }
    put_1kb(&mut net, &primary, 0);
    net.deliver_queued(&primary, &follower);
    for owner in [primary, follower] {
        assert!(net.nodes[&owner].replica.log.bytes() < 2000, "{owner} keeps more than one write");
    }
}

// Catches: evicting all that the remaining owners have, just after an owner has left
#[test]
fn the_log_temporarily_retains_writes_for_an_absent_owner() {
    let (mut net, primary, follower) = Net::pair();
    put_1kb(&mut net, &primary, 0);
    net.settle();
    let end = net.nodes[&follower].replica.end().cloned();
    net.crash(&follower);
    net.heal();
    net.settle();
    (0..100).for_each(|key| put_1kb(&mut net, &primary, key));
    assert_eq!(net.nodes[&primary].replica.log.after(end.as_ref()).map(Iterator::count), Some(100));
    (0..1000).for_each(|key| put_1kb(&mut net, &primary, key % 10));
    assert_eq!(net.nodes[&primary].replica.log.bytes(), 0, "past the retention limit the log is emptied");
    assert!(net.nodes[&primary].replica.log.capacity() <= 128, "the log's capacity shrinks");
}
