//! The nodes that have been missing, until their reports show which states they bring back.
//!
//! A link carries calls some round trips before the reports. A key that started empty meanwhile would be the winning
//! side's, and replace the returning node's state.

use std::time::Duration;

use super::ranking::MEETING_TIME;
use super::{MembershipFacts, track_since};
use crate::types::{NodeId, Peer, VecMap};

/// Each such node, with the time since which it is known to be back.
#[derive(Debug, Default)]
pub(super) struct ReturningNodes(VecMap<Peer, Option<Duration>>);

impl ReturningNodes {
    pub(super) fn handle_facts(&mut self, before: &MembershipFacts, facts: &MembershipFacts) {
        self.0.retain(|peer, _| facts.missing.contains(peer) || facts.members.contains_key(peer));
        for peer in facts.missing.difference(&before.missing) {
            self.0.insert(peer.clone(), None);
        }
    }

    pub(super) fn handle_last_reports(&mut self, from: &NodeId) {
        self.0.retain(|peer, _| peer.node != *from);
    }

    /// Returns `true` if the reports of a node that `is_back` are due. The wait is limited, because that node may no
    /// longer serve.
    pub(super) fn awaits_reports(&mut self, is_back: impl Fn(&Peer) -> bool, now: Duration) -> bool {
        for (peer, since) in &mut self.0 {
            track_since(since, is_back(peer), now);
        }
        self.0.values().flatten().any(|since| now < since.saturating_add(MEETING_TIME))
    }
}
