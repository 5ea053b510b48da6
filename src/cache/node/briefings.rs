//! What each participant tells the others of its own participants. The scope's agreement on the view does not say
//! that a peer's shard has acted on it, nor who reaches whom while the nodes disagree.
//!
//! * New voters replace the former ones only once every participant has sent a [`Briefing`] for them, so no participant
//!   still counts the former ones alone.
//! * With `require_majority`, a briefing follows the configs that its sender knows, on the same lane. So the new majority
//!   knows what the former one has decided, even if that was a single node. So does a ballot or a nomination:
//!   half of the remaining voters need not overlap with a majority of the former ones.
//! * A split during that exchange can leave the nodes of one side with different voters. If one of them counts itself
//!   in a minority, all of them fail the `majority` check.
//! * While the nodes disagree, partitions continue without an absent peer only if every participant misses it too.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::any_replica::Replica;
use super::{CacheMessage, CacheNode, Message};
use crate::cache::replica::Mutation;
use crate::ring::key_hash;
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::capabilities::Capability;

/// Sent on each link, and again when it changes. Needs the capability `CacheSplits`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Briefing {
    /// The hash of the participants.
    pub(super) members: u64,
    pub(super) absent: Vec<Peer>,
    /// Outside the majority: the number of voters in the view, and the number that a majority needs.
    pub(super) minority: Option<(usize, usize)>,
}

impl Briefing {
    pub(super) const TAG: u8 = 76;
}

/// The briefings on the current links.
#[derive(Debug, Default)]
pub(super) struct Briefings {
    own: Briefing,
    /// True for the peers whose briefing is still current.
    sent: BTreeMap<Peer, bool>,
    received: BTreeMap<Peer, Briefing>,
    /// True if some peer may lack the current briefing.
    pub(super) is_due: bool,
}

impl Briefings {
    pub(super) fn forget(&mut self, peer: &Peer) {
        self.sent.remove(peer);
        self.received.remove(peer);
    }

    /// Returns the minority that a peer with the same participants has reported.
    pub(super) fn shortfall(&self) -> Option<(usize, usize)> {
        self.received.values().filter(|theirs| theirs.members == self.own.members).find_map(|it| it.minority)
    }

    /// Returns `true` if each of `others` has reported that it misses `absent`.
    pub(super) fn all_miss<'a>(&self, mut others: impl Iterator<Item = &'a Peer>, absent: &Peer) -> bool {
        others.all(|peer| self.received.get(peer).is_some_and(|theirs| theirs.absent.contains(absent)))
    }
}

impl CacheNode {
    /// Updates the hash of the participants. Returns `false` if they must not become the voters yet.
    pub(super) fn compare_briefings(&mut self) -> bool {
        let (peers, briefings) = (&self.peers, &mut self.briefings);
        let live: Vec<&Peer> = peers.participants().collect();
        let members = key_hash(&postcard::to_allocvec(&live).unwrap_or_default());
        if std::mem::replace(&mut briefings.own.members, members) != members {
            briefings.sent.values_mut().for_each(|is_current| *is_current = false);
        }
        briefings.sent.retain(|peer, _| peers.takes_part(peer));
        briefings.received.retain(|peer, _| peers.can_answer(peer));
        briefings.is_due = true;
        let confirms = |peer: &&Peer| {
            **peer == self.me
                || peers.has(peer, Capability::CacheSplits) == Some(false)
                || briefings.received.get(*peer).is_some_and(|theirs| theirs.members == members)
        };
        self.rules.breaks(Mutation::UnbriefedVoters)
            || (peers.unknown().next().is_none() && live.iter().all(confirms))
    }

    pub(super) fn handle_briefing(&mut self, from: &Peer, briefing: Briefing, now: Duration) {
        if !self.closed && self.peers.can_answer(from) {
            self.briefings.received.insert(from.clone(), briefing);
            self.members_changed(now);
            self.settle(now);
        }
    }

    /// Sends `peer` the configs that this node knows. With `require_majority`, this precedes each step towards new voters.
    pub(super) fn tell_configs(&mut self, peer: &Peer) {
        if self.config.require_majority && self.rules.breaks(Mutation::VoterDroppedUntold) {
            return;
        }
        let Some(session) = self.peers.session_up(peer) else { return };
        for index in 0..self.replicas.len() {
            if let Some(message) = self.replicas.get(index).and_then(Replica::decided_config) {
                let partition = self.partition_at(index);
                self.send(peer.clone(), Lane::Control, CacheMessage::Replica { partition, session, message });
            }
        }
    }

    /// Briefs the participants that lack the current briefing. The replicas' messages must have been sent.
    pub(super) fn send_briefings(&mut self) {
        let absent: Vec<Peer> = self.stable.absent().map(|(peer, _)| peer.clone()).collect();
        let is_changing = self.side.disputed && absent.is_empty() && self.briefings.own.absent.is_empty();
        self.briefings.is_due = false;
        if self.closed || is_changing {
            return;
        }
        let own = Briefing { members: self.briefings.own.members, absent, minority: self.members.minority };
        if self.briefings.own != own {
            self.briefings.own = own;
            self.briefings.sent.values_mut().for_each(|is_current| *is_current = false);
        }
        // A primary tells of its config only when that is effective.
        let may_begin = !(self.config.require_majority && self.replicas.iter().any(Replica::awaits_effect));
        let lacks = |peer: &&Peer| {
            self.members.live.contains(*peer)
                && self.peers.has(peer, Capability::CacheSplits) == Some(true)
                && self.briefings.sent.get(*peer) != Some(&true)
        };
        for peer in self.peers.up().filter(lacks).cloned().collect::<Vec<_>>() {
            let is_first = !self.briefings.sent.contains_key(&peer);
            if is_first && !may_begin {
                self.briefings.is_due = true;
                continue;
            }
            if is_first && self.config.require_majority {
                self.tell_configs(&peer);
            }
            self.briefings.sent.insert(peer.clone(), true);
            self.send(peer, Lane::Control, Message::Briefing(Box::new(self.briefings.own.clone())));
        }
    }
}
