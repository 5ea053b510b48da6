//! Briefings, in which each participant reports the participants that it sees and misses. The scope's agreement on the
//! view does not show that a peer's shard has acted on that view, nor which links work while the nodes disagree.
//!
//! * New voters replace the former ones only once every participant has sent a [`Briefing`] for them, so no participant
//!   still counts the former ones alone.
//! * If the cache needs a majority, a briefing follows the configs that its sender knows, on the same lane. So the new
//!   majority knows the decisions of the former one, even if that was a single node. The configs also precede a ballot
//!   or a nomination: half of the remaining voters need not overlap with a majority of the former ones.
//! * A split during that exchange can leave the nodes of one side with different voters. If one of them counts itself
//!   in a minority, all of them fail the `majority` check.
//! * While the nodes disagree, partitions continue without an absent peer only if every participant misses it too.

use serde::{Deserialize, Serialize};

use super::peers::Peers;
use crate::majority::Shortfall;
use crate::ring::key_hash;
use crate::types::{Peer, VecMap, VecSet};

/// One participant's report. It is sent on each link, and again when it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Briefing {
    /// The hash of the participants.
    pub(super) members: u64,
    /// The former participants that the sender misses, and that may still be running.
    pub(super) absent: Vec<Peer>,
    /// The numbers of voters present and needed, if the sender is in a minority. `None` in the majority.
    pub(super) minority: Option<Shortfall>,
}

impl Briefing {
    pub(super) const TAG: u8 = 76;
}

/// The briefings on the current links.
#[derive(Debug, Default)]
pub(super) struct Briefings {
    own: Briefing,
    /// The peers that have been sent a briefing, each with whether it equals `own`.
    sent: VecMap<Peer, bool>,
    received: VecMap<Peer, Briefing>,
    /// True if some peer may lack the current briefing.
    is_due: bool,
}

impl Briefings {
    /// Drops the briefings sent to and received from `peer`, because they hold only for one link.
    pub(super) fn forget(&mut self, peer: &Peer) {
        self.sent.remove(peer);
        self.received.remove(peer);
    }

    /// Returns the numbers of voters present and needed, if a peer with the same participants has reported that it is
    /// in a minority.
    pub(super) fn shortfall(&self) -> Option<Shortfall> {
        let mut agreeing = self.received.values().filter(|theirs| theirs.members == self.own.members);
        agreeing.find_map(|theirs| theirs.minority)
    }

    /// Returns `true` if each of `others` has reported that it misses `absent`.
    pub(super) fn all_miss<'a>(&self, mut others: impl Iterator<Item = &'a Peer>, absent: &Peer) -> bool {
        others.all(|peer| self.received.get(peer).is_some_and(|theirs| theirs.absent.contains(absent)))
    }

    #[inline]
    pub(super) fn is_due(&self) -> bool {
        self.is_due
    }

    pub(super) fn mark_due(&mut self) {
        self.is_due = true;
    }

    /// Returns `false` if `briefing` can decide nothing yet: its sender misses the same nodes as before, and one of the
    /// `participants` still names other ones.
    pub(super) fn record(&mut self, from: &Peer, briefing: Briefing, participants: &VecSet<Peer>) -> bool {
        let earlier = self.received.get(from).map_or(&[][..], |earlier| &earlier.absent);
        let has_other_absences = earlier != briefing.absent;
        self.received.insert(from.clone(), briefing);
        let disagrees = |(peer, theirs)| self.is_disputed_by(theirs) && participants.contains(peer);
        has_other_absences || !self.received.iter().any(disagrees)
    }

    /// Returns `true` if `briefing` names other participants than this node has.
    pub(super) fn is_disputed_by(&self, briefing: &Briefing) -> bool {
        briefing.members != self.own.members
    }

    /// Updates the hash of the participants. Returns `true` if every participant has reported the same hash, so
    /// that the participants may become the voters.
    pub(super) fn compare(&mut self, live: &VecSet<Peer>, peers: &Peers, me: &Peer) -> bool {
        let members = key_hash(&postcard::to_allocvec(live).unwrap_or_default());
        if self.own.members != members {
            self.own.members = members;
            self.mark_sent_outdated();
        }
        self.sent.retain(|peer, _| live.contains(peer));
        self.received.retain(|peer, _| peers.can_answer(peer));
        self.is_due = true;
        let confirms = |peer: &Peer| {
            peer == me || self.received.get(peer).is_some_and(|theirs| theirs.members == members)
        };
        live.iter().all(confirms) && peers.unknown().next().is_none()
    }

    /// Updates this node's briefing. Returns `false` if it should not be sent yet: the nodes disagree on the view, and
    /// it neither reports nor retracts an absence.
    pub(super) fn update_own(
        &mut self,
        absent: Vec<Peer>,
        minority: Option<Shortfall>,
        is_disputed: bool,
    ) -> bool {
        self.is_due = false;
        if is_disputed && absent.is_empty() && self.own.absent.is_empty() {
            return false;
        }
        let own = Briefing { members: self.own.members, absent, minority };
        if self.own != own {
            self.own = own;
            self.mark_sent_outdated();
        }
        true
    }

    fn mark_sent_outdated(&mut self) {
        for is_current in self.sent.values_mut() {
            *is_current = false;
        }
    }

    /// Returns `true` if `peer` has been sent any briefing on the current link.
    pub(super) fn has_sent_any(&self, peer: &Peer) -> bool {
        self.sent.contains_key(peer)
    }

    pub(super) fn has_sent_current(&self, peer: &Peer) -> bool {
        self.sent.get(peer) == Some(&true)
    }

    /// Returns this node's briefing, and records it as sent to `peer`.
    pub(super) fn issue(&mut self, peer: &Peer) -> Briefing {
        self.sent.insert(peer.clone(), true);
        self.own.clone()
    }
}
