//! Tests the operator's `accept_loss`.

use super::*;

/// Returns true if a primary that is cut off from both other owners commits a write. The flags say whether
/// the operator accepted the loss before the split and during it.
fn commits_alone(accepted_before: bool, accepted_since: bool) -> bool {
    let mut net = Net::new(1, &NAMES[..3], config(3));
    net.settle();
    let primary = net.primary().unwrap();
    let accept = |net: &mut Net| net.with(&primary, |replica, ctx| replica.accept_loss(ctx));
    if accepted_before {
        accept(&mut net);
    }
    net.settle();
    net.group(std::slice::from_ref(&primary));
    net.run_steps(2_000);
    if accepted_since {
        accept(&mut net);
        net.run_steps(2_000);
    }
    let Ok(ticket) = net.write_at(&primary, 1, true, WriteMode::Sync) else { return false };
    net.run_steps(2_000);
    net.is_acknowledged(ticket)
}

// Catches: remembering an `accept_loss` until the partition next stalls
#[test]
fn accept_loss_on_a_healthy_partition_has_no_later_effect() {
    assert!(!commits_alone(false, false));
    assert!(!commits_alone(true, false), "accept_loss does not carry over to a later split");
    assert!(commits_alone(false, true));
}

/// Returns a healthy network, its primary and one follower.
fn healthy() -> (Net, Peer, Peer) {
    let mut net = Net::new(1, &NAMES[..3], config(3));
    net.settle();
    let primary = net.primary().unwrap();
    let follower = net.peers().into_iter().find(|peer| *peer != primary).unwrap();
    (net, primary, follower)
}

// Catches: acting on `AcceptLoss` at any node that receives it (simulation seed 9001349)
#[test]
fn accept_loss_on_a_follower_does_not_disturb_the_primary() {
    let (mut net, primary, follower) = healthy();
    let epochs = net.primaries.len();
    net.with(&follower, |replica, ctx| replica.handle_message(&primary, ReplicaMessage::AcceptLoss, ctx));
    net.run_steps(5_000);
    net.settle();
    assert_eq!((net.primaries.len(), net.primary()), (epochs, Some(primary)));
}

// Catches: keeping a nomination after the primary has refused the inquiry (simulation seed 9001349)
#[test]
fn a_nominee_that_the_primary_refuses_asks_once() {
    let (mut net, primary, follower) = healthy();
    let (epochs, began) = (net.primaries.len(), net.now);
    let seen = net.nodes[&primary].replica.serving().cloned().unwrap();
    let nominate =
        ReplicaMessage::Nominate { seen, config: None, effective: false, accept_loss: true, replace: false };
    net.with(&follower, |replica, ctx| replica.handle_message(&primary, nominate, ctx));
    // The single inquiry raises the follower's promise. The primary learns of it and begins one more epoch.
    while net.primaries.len() == epochs {
        assert!(net.step());
    }
    assert!(net.now < began + Duration::from_secs(2), "{:?}", net.now - began);
    net.run_steps(5_000);
    net.settle();
    assert_eq!((net.primaries.len(), net.primary()), (epochs + 1, Some(primary)));
}
