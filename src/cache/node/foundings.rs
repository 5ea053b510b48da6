//! Lets the older of two clusters that have formed apart win when they meet.
//!
//! Each cluster has created the partitions by itself. The later epochs survive a merge, and they are usually the
//! younger cluster's. So a node holds a peer's `Hello` back while the two name different founders:
//!
//! ```text
//!  older node                                             younger node
//!      ◀── Founding(its founder, its highest epoch counter) ──
//!  tells its cluster a target above that counter;
//!  the majority's primaries stride past the target
//!      ── Founding(the older founder, target passed) ──▶   adopts that founder
//!      ◀──────────── the handshake, and the merge ────────────▶
//! ```
//!
//! * A cluster's *founder* is its second-oldest participant when it first has several, so its incarnation dates the
//!   cluster. Nodes that join adopt it. A node that has only been alone has none.
//! * **Only a majority strides.** A minority would outrank its own majority too. After [`MEETING_TIMEOUT`] it joins the
//!   younger cluster instead, so that its majority later wins against both.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::peers::{Hello, Peers};
use crate::cache::replica::{EpochRank, Overtaking};
use crate::types::{Incarnation, NodeId, Peer, VecMap, VecSet};

/// How long two clusters stay apart if the older cannot stride with all partitions. It allows for a crash meanwhile.
const MEETING_TIMEOUT: Duration = Duration::from_secs(10);

/// Identifies a cluster, and how far it has got ahead of younger ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Cluster {
    /// The lower founder is the older.
    founder: Option<(Incarnation, NodeId)>,
    /// The rank that all partitions must pass.
    target: EpochRank,
    /// The last target that they have passed.
    passed: EpochRank,
}

impl Cluster {
    fn is_overtaking(&self) -> bool {
        self.passed < self.target
    }

    fn is_older_than(&self, other: &Self) -> bool {
        self.founder.is_some() && self.founder < other.founder
    }

    fn is_rival_of(&self, other: &Self) -> bool {
        self.is_older_than(other) || other.is_older_than(self)
    }
}

/// One node's report. It is sent on each link, and again when its cluster changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Founding {
    cluster: Cluster,
    /// The highest rank that the sender knows in its cluster.
    highest: EpochRank,
}

impl Founding {
    pub(super) const TAG: u8 = 78;
}

/// The range of the ranks of a shard's partitions.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ranks {
    /// The lowest rank if some partition has no config that is known to be effective.
    pub(super) lowest: EpochRank,
    pub(super) highest: EpochRank,
}

/// The exchange on the current link to one peer.
#[derive(Debug, Default)]
struct Exchange {
    sent: Option<Founding>,
    received: Option<Founding>,
    /// The first and the latest `Hello` that are held back.
    held: Vec<Hello>,
    is_admitted: bool,
}

/// See the [module documentation](self). Methods are getters, inputs (`handle_*`) and outputs.
#[derive(Debug, Default)]
pub(super) struct Foundings {
    own: Cluster,
    /// The report from which this node has adopted its founder.
    adopted: Option<Founding>,
    /// The end of the current meeting with a younger cluster.
    deadline: Option<Duration>,
    had_majority: bool,
    has_met_rival: bool,
    exchanges: VecMap<Peer, Exchange>,
    /// The greetings that are no longer held back.
    released: Vec<(Peer, Hello)>,
}

// Getters.
impl Foundings {
    pub(super) fn overtaking(&self) -> Overtaking {
        let joined_at = self.adopted.as_ref().map_or(EpochRank::LOWEST, |report| report.cluster.passed);
        Overtaking { joined_at, target: self.own.target, has_met_rival: self.has_met_rival }
    }

    /// Returns `true` if the cluster has a founder that is no participant here.
    pub(super) fn misses_founder(&self, peers: &Peers) -> bool {
        let Some((incarnation, node)) = &self.own.founder else { return false };
        !peers.takes_part(&Peer::new(node.clone(), *incarnation))
    }

    /// Returns the rank that the partitions have yet to pass.
    #[inline]
    pub(super) fn open_target(&self) -> Option<EpochRank> {
        self.own.is_overtaking().then_some(self.own.target)
    }

    /// Returns `true` while a peer that connects may come from a younger cluster.
    pub(super) fn is_meeting(&self) -> bool {
        self.deadline.is_some()
    }

    /// Returns the peers that belong to another cluster.
    pub(super) fn rivals(&self, peers: &Peers) -> VecSet<Peer> {
        let rivals = self
            .reports()
            .filter(|(peer, theirs)| self.own.is_rival_of(&theirs.cluster) && !peers.is_up(peer));
        rivals.map(|(peer, _)| peer.clone()).collect()
    }

    fn reports(&self) -> impl Iterator<Item = (&Peer, &Founding)> {
        self.exchanges.iter().filter_map(|(peer, exchange)| Some((peer, exchange.received.as_ref()?)))
    }

    /// Returns `true` if this node may join the cluster of `peer` now.
    fn may_adopt(&self, peer: &Peer, theirs: &Cluster, peers: &Peers) -> bool {
        if self.own.founder.is_none() {
            return theirs.founder.is_some();
        }
        if !theirs.is_older_than(&self.own) || theirs.is_overtaking() {
            return false;
        }
        let sent = self.exchanges.get(peer).and_then(|exchange| exchange.sent.as_ref());
        let is_outranked = sent.is_some_and(|sent| theirs.passed.leads_cluster(sent.highest));
        // A peer that is up already shares this node's partitions.
        is_outranked || peers.is_up(peer)
    }
}

// Inputs.
impl Foundings {
    /// Returns `true` if `hello` is held back.
    pub(super) fn handle_hello(&mut self, from: &Peer, hello: &Hello) -> bool {
        let exchange = self.exchanges.entry(from.clone()).or_default();
        if exchange.is_admitted {
            return false;
        }
        exchange.held.truncate(1);
        exchange.held.push(hello.clone());
        true
    }

    pub(super) fn handle_report(&mut self, from: &Peer, mut report: Founding) {
        report.highest = report.highest.capped();
        report.cluster.target = report.cluster.target.min(EpochRank::MAX_REPORTED.overtaking_target());
        report.cluster.passed = report.cluster.passed.min(report.cluster.target);
        // Nodes that found one cluster together can name different founders for a moment.
        let is_admitted = self.exchanges.get(from).is_some_and(|exchange| exchange.is_admitted);
        self.has_met_rival |= !is_admitted && self.own.is_rival_of(&report.cluster);
        self.exchanges.entry(from.clone()).or_default().received = Some(report);
    }

    /// Forgets the exchange with a peer whose link has ended, or that does not have the cache open.
    pub(super) fn handle_peer_gone(&mut self, peer: &Peer) {
        self.exchanges.remove(peer);
    }

    /// Founds a cluster of the `participants`, which have agreed and are the majority, unless this node has one.
    pub(super) fn handle_agreement(&mut self, participants: &VecSet<Peer>) {
        if self.own.founder.is_none() {
            let by_age: VecSet<_> =
                participants.iter().map(|peer| (peer.incarnation, peer.node.clone())).collect();
            self.own.founder = by_age.into_iter().nth(1);
        }
    }

    /// Applies the reports so far to the current state of the shard.
    pub(super) fn handle_state(&mut self, peers: &Peers, ranks: Ranks, has_majority: bool, now: Duration) {
        let adoptable = self.reports().filter(|(peer, theirs)| self.may_adopt(peer, &theirs.cluster, peers));
        if let Some((_, oldest)) = adoptable.min_by_key(|(_, theirs)| &theirs.cluster.founder) {
            self.adopt(oldest.clone());
        }
        let former_target = self.own.target;
        self.raise_target(peers, ranks);
        let gains_majority = has_majority && !self.had_majority;
        self.had_majority = has_majority;
        let starts_over = self.own.is_overtaking() && (gains_majority || self.deadline.is_none());
        if self.own.target > former_target || starts_over {
            self.deadline = Some(now.saturating_add(MEETING_TIMEOUT));
        }
        let is_overdue = self.deadline.take_if(|deadline| *deadline <= now).is_some();
        if ranks.lowest > self.own.target || (is_overdue && has_majority) {
            self.own.passed = self.own.target;
        }
        if is_overdue && self.own.is_overtaking() {
            self.join_younger();
        }
    }

    /// Takes over the progress of this cluster's other nodes, and aims above every younger cluster.
    fn raise_target(&mut self, peers: &Peers, ranks: Ranks) {
        let mut own = self.own.clone();
        for (_, theirs) in self.reports() {
            if theirs.cluster.founder == own.founder {
                own.target = own.target.max(theirs.cluster.target);
                own.passed = own.passed.max(theirs.cluster.passed);
            }
        }
        for (peer, theirs) in self.reports() {
            if own.is_older_than(&theirs.cluster)
                && !peers.is_up(peer)
                && !own.target.leads_cluster(theirs.highest)
            {
                // It is above this cluster's ranks too, so that it separates all writes from before the meeting.
                own.target = theirs.highest.max(ranks.highest).overtaking_target();
            }
        }
        self.own = own;
    }

    fn join_younger(&mut self) {
        let younger = self.reports().find(|(_, theirs)| self.own.is_older_than(&theirs.cluster));
        if let Some((_, theirs)) = younger {
            self.adopt(theirs.clone());
        }
    }

    fn adopt(&mut self, report: Founding) {
        self.own = report.cluster.clone();
        self.adopted = Some(report);
    }
}

// Outputs.
impl Foundings {
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.deadline
    }

    /// Returns the reports that are due, and counts them as sent.
    pub(super) fn poll_reports(&mut self, ranks: Ranks) -> Vec<(Peer, Founding)> {
        // A node that has just joined knows no config yet.
        let inherited = self.adopted.as_ref().map_or(EpochRank::LOWEST, |report| report.highest);
        let highest = ranks.highest.max(inherited).capped();
        let mut due = Vec::new();
        // A peer has an exchange once it has greeted this node, so it has the cache open.
        for (peer, exchange) in &mut self.exchanges {
            let is_told = exchange.sent.as_ref().is_some_and(|sent| sent.cluster == self.own);
            if !is_told {
                let report = Founding { cluster: self.own.clone(), highest };
                exchange.sent = Some(report.clone());
                due.push((peer.clone(), report));
            }
        }
        due
    }

    /// Releases the greetings of the peers that belong to no other cluster. The reports must have been sent.
    pub(super) fn admit(&mut self) {
        for (peer, exchange) in self.exchanges.iter_mut().filter(|(_, exchange)| !exchange.is_admitted) {
            exchange.is_admitted =
                exchange.received.as_ref().is_some_and(|theirs| !self.own.is_rival_of(&theirs.cluster));
            if exchange.is_admitted {
                let held = std::mem::take(&mut exchange.held);
                self.released.extend(held.into_iter().map(|hello| (peer.clone(), hello)));
            }
        }
    }

    #[inline]
    pub(super) fn has_released(&self) -> bool {
        !self.released.is_empty()
    }

    /// Returns the next released `Hello`.
    #[inline]
    pub(super) fn poll_hello(&mut self) -> Option<(Peer, Hello)> {
        if self.released.is_empty() { None } else { Some(self.released.remove(0)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::node::Message;
    use crate::tests::golden::cache::{decode, encode};

    #[test]
    fn golden_bytes_of_a_founding() {
        let founder = Some((Incarnation::new(300).unwrap(), NodeId::new("a").unwrap()));
        let [target, passed, highest] = [5, 4, 3].map(EpochRank::from_counter);
        let report = Founding { cluster: Cluster { founder, target, passed }, highest };
        let message = Message::Founding(Box::new(report));
        let bytes = [78, 1, 172, 2, 1, b'a', 5, 4, 3];
        assert_eq!(encode(&message), bytes);
        assert_eq!(decode(&bytes), message);
    }
}
