//! Tests messages that arrive after their stream has been closed.

use super::*;

// Catches: ignoring an acknowledgement for a closed stream
#[test]
fn a_replica_that_is_unwanted_when_its_transfer_ends_is_released() {
    let mut net = Net::new(1, &NAMES[..3], config(2));
    net.settle();
    let ticket = net.write(1, true, WriteMode::Sync).unwrap();
    net.settle();
    assert!(net.is_acknowledged(ticket));
    let primary = net.primary().unwrap();
    let owners = net.nodes[&primary].replica.config().unwrap().owners.clone();
    let outsider = net.peers().into_iter().find(|peer| !owners.contains(peer)).unwrap();
    let more: Vec<Peer> = owners.iter().chain([&outsider]).cloned().collect();
    net.set_wanted(&primary, &more);
    net.deliver_queued(&primary, &outsider);
    net.deliver_queued(&outsider, &primary);
    // The writes are now in flight.
    net.set_wanted(&primary, &owners);
    net.deliver_queued(&primary, &outsider);
    assert!(!net.nodes[&outsider].replica.store().is_empty(), "the writes arrived");
    net.settle();
    assert!(net.nodes[&outsider].replica.store().is_empty(), "{}", net.dump());
    assert_eq!(net.nodes[&outsider].replica.state(), OwnerState::Absent);
    net.check();
}

// Catches: attributing the position of an earlier stream to the new one
#[test]
fn a_released_replica_that_is_wanted_again_is_refilled() {
    let mut net = Net::new(1, &NAMES[..3], config(2));
    net.settle();
    let ticket = net.write(1, true, WriteMode::Sync).unwrap();
    net.settle();
    assert!(net.is_acknowledged(ticket));
    let primary = net.primary().unwrap();
    let owners = net.nodes[&primary].replica.config().unwrap().owners.clone();
    let third = net.peers().into_iter().find(|peer| !owners.contains(peer)).unwrap();
    let all: Vec<Peer> = owners.iter().chain([&third]).cloned().collect();
    for node in &all {
        net.set_wanted(node, &all);
    }
    net.settle();
    assert_eq!(net.nodes[&third].replica.state(), OwnerState::Active);
    // The ring drops the third node, and the remaining owners adopt the new config.
    net.set_wanted(&primary, &owners);
    for _ in 0..4 {
        net.deliver_queued(&primary, &owners[1]);
        net.deliver_queued(&owners[1], &primary);
    }
    net.deliver_queued(&primary, &third);
    net.with(&third, |replica, _| replica.send_position(&primary));
    // The first position gets the replica released. The second arrives when the node is wanted again.
    let queue = net.queues.get_mut(&(third.clone(), primary.clone(), Lane::Control)).unwrap();
    let (_, last) = queue.pop_back().unwrap();
    net.deliver_queued(&third, &primary);
    net.set_wanted(&primary, &all);
    Replicas::deliver(&mut net, &third, &primary, last);
    let counted = |net: &Net| net.nodes[&primary].replica.config().unwrap().owners.contains(&third);
    assert!(!counted(&net), "the position of a released replica does not make its node an owner");
    net.settle();
    let follower = &net.nodes[&third].replica;
    assert!(follower.state() == OwnerState::Active && !follower.store().is_empty(), "{}", net.dump());
    assert!(counted(&net));
    net.check();
}

// Catches: not announcing again to a node whose stream is closed, because it got an announcement before it
// had a replica
#[test]
fn a_node_whose_stream_ends_mid_snapshot_is_sent_the_config_again() {
    // A short log forces a snapshot, and a low rate spaces out its chunks.
    let slow = config(2).max_log_bytes(256).transfer_rate(512);
    let mut net = Net::new(1, &NAMES[..3], slow);
    net.settle();
    for key in 0..100 {
        net.write(key, true, WriteMode::Async).unwrap();
    }
    net.settle();
    let primary = net.primary().unwrap();
    let owners = net.nodes[&primary].replica.config().unwrap().owners.clone();
    let outsider = net.peers().into_iter().find(|peer| !owners.contains(peer)).unwrap();
    let more: Vec<Peer> = owners.iter().chain([&outsider]).cloned().collect();
    net.set_wanted(&primary, &more);
    for _ in 0..4 {
        net.deliver_queued(&primary, &outsider);
        net.deliver_queued(&outsider, &primary);
    }
    let role = &net.nodes[&outsider].replica.role;
    assert!(matches!(role, Role::Following(following) if following.incoming.is_some()));
    assert_eq!(net.in_flight(), 0, "no message to the primary is in flight");
    net.set_wanted(&primary, &owners);
    net.settle();
    assert_eq!(net.nodes[&outsider].replica.state(), OwnerState::Absent);
    assert!(matches!(&net.nodes[&outsider].replica.role, Role::Idle), "{}", net.dump());
}

/// Makes the primary begin an epoch with the same owners, and lets the other owner adopt it.
fn renew(net: &mut Net, primary: &Peer, other_owner: &Peer) {
    net.with(primary, |replica, ctx| {
        let Role::Leading(leading) = &mut replica.role else { panic!("{primary} is not the primary") };
        leading.renew = true;
        replica.reconcile(ctx);
    });
    round_trip(net, primary, other_owner);
}

fn round_trip(net: &mut Net, from: &Peer, to: &Peer) {
    net.deliver_queued(from, to);
    net.deliver_queued(to, from);
}

// Catches: ignoring a position because an epoch has begun while it was in flight, although the stream continues
#[test]
fn a_position_that_crosses_a_new_config_restarts_the_transfer() {
    // With the short log, the transfer is a snapshot.
    for max_log_bytes in [256, 1 << 20] {
        let mut net = Net::new(1, &NAMES[..3], config(2).max_log_bytes(max_log_bytes));
        net.settle();
        for key in 0..100 {
            net.write(key, true, WriteMode::Async).unwrap();
        }
        net.settle();
        let primary = net.primary().unwrap();
        let Config { epoch, owners, .. } = net.nodes[&primary].replica.config().unwrap().clone();
        let learner = net.peers().into_iter().find(|peer| !owners.contains(peer)).unwrap();
        let all: Vec<Peer> = owners.iter().chain([&learner]).cloned().collect();
        for node in &all {
            net.set_wanted(node, &all);
        }
        round_trip(&mut net, &primary, &learner);
        // The learner makes a promise to a rival, and so rejects the transfer and the next config.
        net.nodes.get_mut(&learner).unwrap().replica.promised = Some(Epoch::new(epoch.counter, peer("z", 1)));
        renew(&mut net, &primary, &owners[1]);
        round_trip(&mut net, &primary, &learner);
        round_trip(&mut net, &primary, &owners[1]);
        // It accepts the config after that one, and sends its position.
        net.deliver_queued(&primary, &learner);
        assert!(net.nodes[&learner].replica.store().is_empty());
        renew(&mut net, &primary, &owners[1]);
        net.settle();
        assert_eq!(net.nodes[&learner].replica.state(), OwnerState::Active, "{max_log_bytes}");
        net.check();
    }
}

// Catches: a replica that offers nothing and does not say so, which leaves the primary's merge open for good
#[test]
fn a_replica_without_a_stream_ends_its_merge_although_it_offers_nothing() {
    let mut net = Net::new(1, &NAMES[..3], config(2));
    net.settle();
    let primary = net.primary().unwrap();
    let owners = net.nodes[&primary].replica.config().unwrap().owners.clone();
    let outsider = net.peers().into_iter().find(|peer| !owners.contains(peer)).unwrap();
    net.with(&outsider, |replica, ctx| {
        replica.store.open_epoch(&Epoch::new(1, outsider.clone()), None).unwrap();
        let version = replica.store.next_version().unwrap();
        replica.store.apply(&crate::cache::store::Write::Put(record![1, 1]), &version, ctx.now).unwrap();
        (replica.log, replica.whole, replica.unanswered_from) = (Log::from(Some(version)), true, Some(1));
        replica.send_position(&primary);
    });
    net.deliver_queued(&outsider, &primary);
    assert!(net.nodes[&primary].replica.is_merging());
    net.deliver_queued(&primary, &outsider);
    net.deliver_queued(&outsider, &primary);
    assert!(!net.nodes[&primary].replica.is_merging(), "{}", net.dump());
    assert_eq!(net.held(1), None);
}
