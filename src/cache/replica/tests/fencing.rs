//! Tests fencing: an owner that has promised a later epoch acknowledges no write of an older one.
//!
//! The cluster simulator cannot detect a violation. It matters only when the old primary survives behind a
//! broken link, and the later merge then adopts or reports that primary's writes. So this test scripts each
//! step.

use super::*;

impl Net {
    fn set_view(&mut self, me: &Peer, live: &[&Peer]) {
        let node = self.nodes.get_mut(me).unwrap();
        node.members.live = live.iter().copied().cloned().collect();
        let wanted = node.wanted.clone();
        self.with(me, |replica, ctx| replica.handle_members(&wanted, ctx));
    }
}

/// Cuts the link between the old primary and the candidate, while the third owner reaches both. After the
/// third owner has promised, the old primary accepts a write. Returns whether that write is committed, and
/// whether the candidate ends up serving without it.
fn write_after_promise(rules: Rules) -> (bool, bool) {
    let mut net = Net::new(1, &NAMES[..3], config(3));
    net.settle();
    net.rules = rules;
    let owners = net.nodes[&net.primary().unwrap()].replica.config().unwrap().owners.clone();
    let [old, next, third] = &owners[..] else { panic!("three owners: {owners:?}") };
    net.set_link(old, next, false);
    net.set_view(next, &[next, third]);
    net.deliver_queued(next, third);
    assert_eq!(
        net.nodes[third].replica.promised.as_ref().unwrap().primary,
        *next,
        "the third owner has promised"
    );
    let ticket = net.write_at(old, 1, true, WriteMode::Sync).unwrap();
    net.deliver_queued(old, third);
    net.deliver_queued(third, old);
    let confirmed = net.is_acknowledged(ticket);
    for _ in 0..4 {
        net.deliver_queued(third, next);
        net.deliver_queued(next, third);
    }
    let next = &net.nodes[next].replica;
    (confirmed, next.serving().is_some() && next.store().is_empty())
}

#[test]
fn an_owner_does_not_acknowledge_an_epoch_older_than_its_promise() {
    assert_eq!(write_after_promise(Rules::all()), (false, true));
}

#[cfg(feature = "testing")]
#[test]
fn without_fencing_an_older_epoch_is_acknowledged() {
    let (confirmed, _) = write_after_promise(Rules::broken(Mutation::NoEpochCheck));
    assert!(
        confirmed,
        "without fencing, the write is committed although no report to the candidate includes it"
    );
}
