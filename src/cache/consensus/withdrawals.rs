//! Finds out when this node's withdrawn restarts can no longer be decided.
//!
//! A leader may have logged such a proposal without replicating it yet, so the node's own log proves nothing. After a
//! withdrawal, the node therefore submits a *marker*: a change that every member refuses, in every release. Links keep
//! their order, and only a leader accepts a restart. Once the marker is applied, an earlier restart has thus been
//! applied too, or is in a log that can no longer win an election.

use std::time::Duration;

use super::{Change, Decided, Proposal};
use crate::cache::partition::PartitionId;
use crate::cache::version::Epoch;
use crate::types::VecMap;

#[derive(Debug, Default)]
pub(super) struct Withdrawals {
    in_doubt: VecMap<PartitionId, Change>,
    /// Numbers the markers, so that a duplicate of an earlier one does not count.
    count: u64,
    /// The marker of the latest withdrawal, until it is applied. It covers all partitions.
    marker: Option<Proposal>,
}

impl Withdrawals {
    /// Returns the withdrawn restarts that may yet be decided.
    pub(super) fn in_doubt(&self) -> impl Iterator<Item = &Change> {
        self.in_doubt.values()
    }

    /// Returns the marker that must be submitted, like any other proposal.
    pub(super) fn marker_mut(&mut self) -> Option<&mut Proposal> {
        self.marker.as_mut()
    }

    pub(super) fn record(&mut self, withdrawn: &Change) {
        self.in_doubt.insert(withdrawn.partition, withdrawn.clone());
        self.count += 1;
        let by = withdrawn.by.clone();
        // A change that expects no epoch creates the partition, and is refused unless its counter is 1.
        let epoch = Epoch::new(self.count + 1, by.clone());
        let config = Decided { epoch, owners: vec![by.clone()], born: 1 };
        let change = Change { partition: withdrawn.partition, expect: None, by, config };
        self.marker = Some(Proposal { change, retry_at: Duration::ZERO });
    }

    /// Handles the committed changes that took no effect.
    pub(super) fn handle_refused(&mut self, refused: &[Change]) {
        if self.marker.as_ref().is_some_and(|marker| refused.contains(&marker.change)) {
            self.marker = None;
            self.in_doubt.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::consensus::state::State;
    use crate::types::{Incarnation, NodeId, Peer};

    // Catches: a marker that peers drop or apply; taking an earlier marker for the latest one.
    #[test]
    fn only_the_latest_marker_ends_the_doubt() {
        let by = Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN);
        let expect = Some(Epoch::new(1, by.clone()));
        let config = Decided { epoch: Epoch::new(2, by.clone()), owners: vec![by.clone()], born: 2 };
        let restart = Change { partition: PartitionId::new(0), expect, by, config };
        let mut state = State { established: true, ..State::default() };
        let mut withdrawals = Withdrawals::default();
        let mut markers = Vec::new();
        for _ in 0..2 {
            withdrawals.record(&restart);
            let marker = withdrawals.marker_mut().unwrap().change.clone();
            assert!(marker.config.is_sound());
            assert!(!state.apply_change(marker.clone()));
            markers.push(marker);
        }
        withdrawals.handle_refused(&markers[..1]);
        assert_eq!(withdrawals.in_doubt().next(), Some(&restart));
        withdrawals.handle_refused(&markers[1..]);
        assert_eq!(withdrawals.in_doubt().next(), None);
    }
}
