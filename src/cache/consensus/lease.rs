//! Read leases. A lease is one node's promise to another not to take over any of its partitions for a fixed time. A
//! primary serves reads only while it holds a lease from every other owner.
//!
//! * **A lease expires at the holder first.** The holder counts from when it sent the request. The grantor
//!   counts from when it replies, which is later, and adds about an eighth for clock drift. No absolute times
//!   are compared across nodes.
//! * **A lease cannot hide an earlier takeover.** A grant carries the grantor's applied Raft index, which
//!   covers every takeover that it has completed. The holder may use the grant only once it has applied that
//!   index itself.
//! * **A lease is not granted during a takeover.** The cache node, which exchanges the messages, ignores a
//!   request from a peer outside its view or from one that it has proposed to replace.

use std::collections::VecDeque;
use std::time::Duration;

use crate::types::{Peer, VecMap};

/// The duration of a lease at its holder.
pub(crate) const LEASE_DURATION: Duration = Duration::from_millis(1500);
/// The interval between a primary's lease requests.
const RENEW_INTERVAL: Duration = Duration::from_millis(400);
/// The extra time for which the grantor honours a lease. Clock drift over one lease must be less than this.
const DRIFT_MARGIN: Duration = Duration::from_millis(190);
/// The number of grants kept per peer. An older one is needed while the newer ones are not usable yet.
const MAX_GRANTS_PER_PEER: usize = 4;

#[derive(Debug)]
struct HeldLease {
    until: Duration,
    /// The Raft index that the holder must have applied before it uses the lease.
    applied_index: u64,
}

/// The leases that one node has granted and holds; see the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Leases {
    granted: VecMap<Peer, Duration>,
    held: VecMap<Peer, VecDeque<HeldLease>>,
    next_renewal: Option<Duration>,
}

impl Leases {
    // ---- as grantor

    /// Records a lease granted to `to` at `now`. An existing lease is never shortened.
    pub(crate) fn grant(&mut self, to: &Peer, now: Duration) {
        let until = now + LEASE_DURATION + DRIFT_MARGIN;
        let end = self.granted.entry(to.clone()).or_default();
        *end = until.max(*end);
    }

    /// Returns the time until which this node must not take over from `peer`.
    pub(crate) fn granted_until(&self, peer: &Peer) -> Option<Duration> {
        self.granted.get(peer).copied()
    }

    // ---- as holder

    /// Records a grant for the request sent at `asked`. `applied_index` is the grantor's applied Raft index.
    pub(crate) fn handle_grant(&mut self, by: &Peer, asked: Duration, applied_index: u64, now: Duration) {
        if asked > now {
            // This node cannot have sent that request.
            return;
        }
        let held = self.held.entry(by.clone()).or_default();
        held.push_back(HeldLease { until: asked + LEASE_DURATION, applied_index });
        held.retain(|lease| lease.until > now);
        if held.len() > MAX_GRANTS_PER_PEER {
            held.pop_front();
        }
    }

    /// Returns true if this node, having applied the Raft log up to `applied_index`, holds an unexpired and
    /// usable lease from the peer.
    pub(crate) fn holds(&self, from: &Peer, applied_index: u64, now: Duration) -> bool {
        let Some(held) = self.held.get(from) else { return false };
        held.iter().any(|lease| now < lease.until && lease.applied_index <= applied_index)
    }

    /// Returns the peer's applied Raft index as of its latest grant.
    pub(crate) fn applied_by(&self, peer: &Peer) -> Option<u64> {
        Some(self.held.get(peer)?.back()?.applied_index)
    }

    /// Records that requests were sent, and schedules the next ones.
    pub(crate) fn schedule_renewal(&mut self, now: Duration) {
        self.next_renewal = Some(now + RENEW_INTERVAL);
    }

    /// Returns when to send the next requests; `None` until some have been scheduled.
    pub(crate) fn next_renewal(&self) -> Option<Duration> {
        self.next_renewal
    }

    /// Makes the next requests due at `time`, in place of the regular renewal.
    pub(crate) fn renew_at(&mut self, time: Duration) {
        self.next_renewal = Some(time);
    }

    /// Removes expired leases.
    pub(crate) fn remove_expired(&mut self, now: Duration) {
        self.granted.retain(|_, until| *until > now);
        self.held.retain(|_, held| held.back().is_some_and(|lease| lease.until > now));
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn len(&self) -> usize {
        self.granted.len() + self.held.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    // Catches: counting a lease from the reply; using it before applying the grantor's Raft index
    #[test]
    fn a_lease_expires_at_its_holder_first() {
        let peer = Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN);
        let ms = Duration::from_millis;
        let (mut holder, mut grantor) = (Leases::default(), Leases::default());
        // Requested at 100 ms, granted at 150 ms, received at 700 ms.
        grantor.grant(&peer, ms(150));
        holder.handle_grant(&peer, ms(100), 7, ms(700));
        let bound = grantor.granted_until(&peer).unwrap();
        let over = (0..3000).map(ms).find(|now| *now >= ms(700) && !holder.holds(&peer, 7, *now)).unwrap();
        assert!(over < bound, "{over:?} {bound:?}");
        assert_eq!(over, ms(100) + LEASE_DURATION);
        assert!(!holder.holds(&peer, 6, ms(800)), "the holder has not applied the grantor's index");
        holder.handle_grant(&peer, ms(900), 9, ms(950));
        assert!(holder.holds(&peer, 7, ms(960)), "the older grant is still valid");
    }
}
