//! When the `Majority` loss policy continues without absent participants although this side ranks as a minority.
//!
//! The [`StableView`] decides which side wins a merge, so it trusts no restart while an absent node may be running. The
//! loss policy only decides whether to keep serving, and counts by name: three of five nodes continue even if one of
//! them has restarted. A node that is *waived* in this way remains a voter, and its side can still win the merge.

use crate::majority::{Fate, StableView};
use crate::types::{NodeId, Peer, VecSet};

/// The absent peers that the loss policy no longer waits for, although they keep their votes.
#[derive(Debug, Default)]
pub(super) struct Waivers {
    waived: VecSet<Peer>,
    /// The absent peers that no longer count: the waived ones, and those without which all partitions have continued.
    uncounted: VecSet<Peer>,
    /// The names among which a majority is counted: the participants at the last time when all absent peers were
    /// `uncounted`. `None` stands for the voters.
    counted: Option<VecSet<NodeId>>,
}

impl Waivers {
    pub(super) fn waived(&self) -> impl Iterator<Item = &Peer> {
        self.waived.iter()
    }

    /// Forgets the peers that are no longer absent, and makes the `live` participants the counted ones if no absent
    /// peer counts any more. `stable` must have observed them already.
    pub(super) fn handle_members(&mut self, stable: &StableView, live: &VecSet<Peer>) {
        let absent: VecSet<&Peer> = stable.absent().map(|(peer, _)| peer).collect();
        self.waived.retain(|peer| absent.contains(peer));
        self.uncounted.retain(|peer| absent.contains(peer));
        if self.uncounted.len() == absent.len() {
            self.counted = if absent.is_empty() {
                None
            } else {
                Some(live.iter().map(|peer| peer.node.clone()).collect())
            };
        }
    }

    /// Waives the `overdue` peers if more of the counted names are in the view than are absent. `has_continued` is true
    /// if no partition has an absent owner; the overdue peers then stop counting in any case.
    pub(super) fn handle_overdue(&mut self, stable: &StableView, overdue: &[Peer], has_continued: bool) {
        let mut counted = self.counted.clone().unwrap_or_else(|| stable.voter_names());
        // A node whose restart was trusted has left the voters, and its successor may not be one yet.
        counted.extend(stable.with_fate(Fate::Ended).map(|peer| peer.node.clone()));
        let absent: VecSet<&NodeId> = stable.absent().map(|(peer, _)| &peer.node).collect();
        let here = counted.iter().filter(|name| stable.in_view(name).is_some()).count();
        let away =
            counted.iter().filter(|name| stable.in_view(name).is_none() && absent.contains(name)).count();
        if here > away {
            self.waived.extend(overdue.iter().filter(|peer| !self.uncounted.contains(*peer)).cloned());
        }
        if here > away || has_continued {
            self.uncounted.extend(overdue.iter().cloned());
        }
    }
}
