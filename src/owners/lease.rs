//! The lease under which a node owns partitions, and the wait for a missing node's lease. This core does no I/O.
//!
//! The two ends of a link can learn of a break at any distance in time, so a link that is up proves nothing. Instead, a
//! node regularly sends each member its status, and the answer renews its lease. It owns partitions only while the
//! leases from a majority run. With the default options:
//!
//! ```text
//!           0                                       4.9 s              5.9 s
//!   owner   sends a status ──────── owns ─────────▶ releases ────────▶ cancels its hooks
//!   member   answers ───────────────────────────────────────────────────▶ may support a takeover
//!            0                                                            6 s
//! ```
//!
//! The owner counts from before the answer and the member from the answer, so no network delay reverses the order.

use std::time::Duration;

use super::ServiceConfig;
use super::rules::{Mutation, Rules};
use crate::types::{Peer, VecMap, VecSet};

/// The time that default links take to detect a crash. A lease can use it without delaying the takeover.
const CRASH_DETECTION: Duration = Duration::from_secs(2);
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// With more members than this, a node asks only half of them in each renewal interval.
const FEW_MEMBERS: usize = 16;

/// The durations of a lease. They depend on `takeover_delay` alone, so all nodes have the same whatever their links.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    takeover_delay: Duration,
}

impl Terms {
    pub(super) fn of(config: &ServiceConfig) -> Self {
        Self { takeover_delay: config.takeover_delay }
    }

    pub(super) fn renewal_interval(self) -> Duration {
        MAX_RENEWAL_INTERVAL.min(self.takeover_delay / 8)
    }

    /// Returns when to ask the member at `index` of `count` again, which was last `asked` at that time.
    ///
    /// Many members take turns, evenly spaced. The answers of one interval are then still those of about a majority.
    pub(super) fn next_renewal(self, asked: Duration, index: usize, count: usize) -> Duration {
        if count <= FEW_MEMBERS {
            return asked.saturating_add(self.renewal_interval());
        }
        let round = (2 * self.renewal_interval()).as_nanos().max(1);
        let lead = round * index as u128 / count as u128;
        let since_turn = (asked.as_nanos() + lead) % round;
        asked.saturating_add(Duration::from_nanos((round - since_turn) as u64))
    }

    /// Returns the time from sending a status until its answer no longer counts.
    pub(super) fn lease(self) -> Duration {
        let margin = self.takeover_delay / 40;
        self.promise() - self.release_time() - margin
    }

    /// Returns the time that the hooks of a node have once it is cut off.
    pub(super) fn release_time(self) -> Duration {
        self.takeover_delay / 4
    }

    /// Returns the time from answering a status until its sender has released, unless it has renewed the lease.
    pub(super) fn promise(self) -> Duration {
        self.takeover_delay + CRASH_DETECTION.min(self.takeover_delay / 2)
    }
}

/// The leases that this node has granted, and the wait for the missing nodes. Methods are getters and inputs.
#[derive(Debug)]
pub(super) struct Granted {
    terms: Terms,
    rules: Rules,
    /// The members and the missing nodes.
    peers: VecSet<Peer>,
    /// When this node last renewed each peer's lease.
    renewed: VecMap<Peer, Duration>,
    /// The time since which each missing node has been missing.
    vanished: VecMap<Peer, Duration>,
}

impl Granted {
    pub(super) fn new(config: &ServiceConfig) -> Self {
        Self {
            terms: Terms::of(config),
            rules: config.rules,
            peers: VecSet::new(),
            renewed: VecMap::new(),
            vanished: VecMap::new(),
        }
    }

    /// Returns `true` once every missing node has been missing for the takeover delay, and has released.
    pub(super) fn have_ended(&self, now: Duration) -> bool {
        self.rules.breaks(Mutation::NoTakeoverDelay)
            || self.vanished.iter().all(|(peer, since)| self.takeover_time(peer, *since) <= now)
    }

    /// Returns the earliest time for a takeover from `peer`, which has been missing since `vanished`.
    fn takeover_time(&self, peer: &Peer, vanished: Duration) -> Duration {
        let delayed = vanished.saturating_add(self.terms.takeover_delay);
        if self.rules.breaks(Mutation::IgnoreLeases) {
            return delayed;
        }
        // Without a record, assume the latest possible renewal: a node that has since ended may have renewed the peer's
        // lease until the peer went missing.
        let renewed = self.renewed.get(peer).copied().unwrap_or(vanished);
        delayed.max(renewed.saturating_add(self.terms.promise()))
    }

    /// Records that this node is about to answer a status of `peer`.
    pub(super) fn handle_renewal(&mut self, peer: Peer, now: Duration) {
        self.renewed.insert(peer, now);
    }

    /// Treats these missing nodes as if they had renewed their leases and vanished just now.
    pub(super) fn wait_again_for<'a>(&mut self, peers: impl Iterator<Item = &'a Peer>, now: Duration) {
        for peer in peers {
            self.renewed.remove(peer);
            self.vanished.insert(peer.clone(), now);
        }
    }

    /// Handles the current members, and the former ones that may still be running.
    pub(super) fn handle_peers<'a>(
        &mut self,
        members: impl Iterator<Item = &'a Peer>,
        missing: &VecSet<Peer>,
        now: Duration,
    ) {
        let mut peers: VecSet<Peer> = members.cloned().collect();
        peers.extend(missing.iter().cloned());
        // A node that has ended no longer holds a takeover back, but the leases that it has renewed still run. Their
        // times are unknown here, so this node's own records no longer bound the wait.
        if !self.peers.is_subset(&peers) {
            self.renewed.clear();
        }
        self.peers = peers;
        self.vanished.retain(|peer, _| missing.contains(peer));
        for peer in missing {
            self.vanished.entry(peer.clone()).or_insert(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_many_members_are_asked_in_any_interval() {
        let terms = Terms::of(&ServiceConfig::new("s"));
        let interval = terms.renewal_interval();
        for now in [0, 130, 7_777].map(Duration::from_millis) {
            let turns = (0..50).map(|index| terms.next_renewal(now, index, 50));
            assert_eq!(turns.filter(|turn| *turn <= now + interval).count(), 25);
            let turn = terms.next_renewal(now, 7, 50);
            assert_eq!(terms.next_renewal(turn, 7, 50), turn + 2 * interval);
        }
    }
    use crate::types::{Incarnation, NodeId};

    const SECOND: Duration = Duration::from_secs(1);

    fn peer(name: &str) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
    }

    // Catches: a takeover that overlooks a lease from a member that has since ended.
    #[test]
    fn a_member_that_ends_may_have_renewed_any_lease() {
        let mut granted = Granted::new(&ServiceConfig::new("s"));
        let missing = VecSet::from([peer("c")]);
        granted.handle_renewal(peer("c"), Duration::ZERO);
        granted.handle_peers([peer("b")].iter(), &missing, 3 * SECOND);
        assert!(!granted.have_ended(6 * SECOND));
        assert!(granted.have_ended(7 * SECOND));

        granted.handle_peers([].iter(), &missing, 4 * SECOND);
        assert!(!granted.have_ended(8 * SECOND));
        assert!(granted.have_ended(9 * SECOND));
    }
}
