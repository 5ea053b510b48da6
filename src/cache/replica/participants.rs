//! The membership as a replica sees it: the current participants, the departed ones, and this node's side of a split.
//!
//! The shard computes these values, and lends them to each input of a replica.

use std::time::Duration;

use super::rank::EpochRank;
use super::zones::Zones;
use crate::majority::{Shortfall, Voters};
use crate::types::{Peer, VecMap, VecSet};

/// One node's view of the nodes that have the cache open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Participants {
    /// The participants in the committed view, including this node and draining nodes.
    pub(crate) live: VecSet<Peer>,
    /// The peers whose link is up.
    pub(crate) up: VecSet<Peer>,
    /// The participants that are handing their partitions over in order to leave.
    pub(crate) draining: VecSet<Peer>,
    /// The participants' zones.
    pub(crate) zones: Zones,
    /// True if all participants are known: the view is stable, and every node in it has announced whether it
    /// participates.
    pub(crate) complete: bool,
    /// True if every participant has reported the same participants.
    pub(crate) confirmed: bool,
    /// True if a partition must get a backup before it accepts a `Sync` write.
    pub(crate) awaits_first_backup: bool,
    /// True if the loss policy lets a partition continue without an operator.
    pub(crate) continues_after_loss: bool,
    /// True if a partition whose missing owners have all ended continues once a remaining one drains. Waiting for an
    /// operator would then lose that replica too.
    pub(crate) continues_on_drain: bool,
    pub(crate) departed: Departed,
    pub(crate) side: CacheSide,
}

impl Participants {
    /// Returns the nodes that should hold replicas: those that are not draining, or all if all are draining.
    pub(crate) fn on_ring(&self) -> Vec<&Peer> {
        let staying: Vec<&Peer> = self.live.difference(&self.draining).collect();
        if staying.is_empty() { self.live.iter().collect() } else { staying }
    }

    /// Returns true if `peer` is in the view and its link is up.
    pub(super) fn can_reach(&self, peer: &Peer) -> bool {
        self.live.contains(peer) && self.up.contains(peer)
    }

    /// Returns true if `peer` is certainly dead, not just unreachable: it has restarted or closed the cache.
    pub(crate) fn has_ended(&self, peer: &Peer) -> bool {
        self.departed.ended.contains(peer)
            || self.live.iter().any(|live| live.node == peer.node && live.incarnation > peer.incarnation)
    }

    /// Returns true if the loss policy lets a partition with these owners continue with the replicas in the
    /// view.
    pub(crate) fn may_continue<'a>(&self, owners: impl IntoIterator<Item = &'a Peer>) -> bool {
        if !self.continues_after_loss && !self.continues_on_drain {
            return false;
        }
        let mut is_any_draining = false;
        for owner in owners {
            let is_given_up = self.continues_after_loss && self.departed.given_up.contains(owner);
            if !self.live.contains(owner) && !self.has_ended(owner) && !is_given_up {
                return false;
            }
            is_any_draining |= self.draining.contains(owner);
        }
        self.continues_after_loss || is_any_draining
    }
}

/// The former participants, and the peers that are returning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Departed {
    /// Former participants that are known to have restarted or closed the cache.
    pub(crate) ended: VecSet<Peer>,
    /// Former participants that have been replaced or stayed away for the grace period, if the loss policy accepts that.
    pub(crate) given_up: VecSet<Peer>,
    /// Former participants that have not ended, and so may be across a network split.
    pub(crate) missing: VecSet<Peer>,
    /// True unless all missing participants have been given up.
    pub(crate) has_absent: bool,
    /// How often a participant has gone missing. A primary compares it with an earlier value to notice a new absence.
    pub(crate) absence_count: u64,
    /// The peers that have just connected.
    pub(crate) returning: VecMap<Peer, Arrival>,
}

/// The connection of a peer that may have writes of another side of a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Arrival {
    /// The time until which a primary may delay its operations in order to merge that peer's writes first.
    pub(crate) until: Duration,
    /// True if the peer had left the view, or may come from another cluster. It may then have continued any partition.
    pub(crate) was_missing: bool,
}

/// Whether this node is among the majority of the cache's voters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CacheSide {
    pub(crate) voters: Voters,
    /// The numbers of voters present and needed, if this side lacks a majority of them. `None` in the majority.
    pub(crate) shortfall_in_cache: Option<Shortfall>,
    /// `shortfall_in_cache` if that is set. Otherwise the scope's numbers, if this side is a minority of the scope and
    /// the other side may have opened the cache. That includes a replaced minority, unless the cache accepts it.
    pub(crate) shortfall_in_cache_or_scope: Option<Shortfall>,
    /// True if this side was a minority, has continued as the majority under rule 6 of `crate::majority`, and must lose
    /// a merge with the former majority.
    pub(crate) is_provisional: bool,
    /// True once this node has joined the cluster.
    pub(crate) has_joined: bool,
    /// True if the cluster has formed without this node's participants, so that it may have the partitions already.
    pub(crate) misses_founder: bool,
    pub(crate) overtaking: Overtaking,
}

/// The ranks by which this cluster gets ahead of a younger one. Both are the lowest until it has met one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Overtaking {
    /// The rank that the cluster had passed when this node joined it. A lower config is from the losing cluster.
    pub(crate) joined_at: EpochRank,
    /// The rank that every partition must pass. Both clusters' writes from before the meeting are below it.
    pub(crate) target: EpochRank,
    /// True once this node has been linked to a node of another cluster, older or younger.
    pub(crate) has_met_rival: bool,
}

impl Overtaking {
    /// Returns true if a primary whose epoch has this rank must stride past the target.
    pub(super) fn is_due(self, rank: EpochRank) -> bool {
        self.joined_at < rank && rank <= self.target
    }
}
