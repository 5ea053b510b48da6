//! A starting node's wait for the rest of its cluster, once it has a first peer. Sans-IO.
//!
//! * **For the nodes that its peers know.** They are all linked once the nodes agree on a view. Until then a result
//!   would leave them out, so it waits for `singleton_timeout`, and then names them.
//! * **For most of its seeds**, unless a peer has been ready before. A few nodes that restart out of the others' reach
//!   would otherwise become a second cluster. Only the operator can end this wait early.

use std::time::Duration;

use super::readiness::PeerWait;
use crate::config::Config;

/// What a node knows of its cluster.
pub(super) struct Progress {
    pub(super) has_peer: bool,
    /// True if discovery has ended, and all connected nodes are in the view and agree on it.
    pub(super) is_agreed: bool,
    /// The seeds that have not answered, if they are at least half of all, and no peer has been ready.
    pub(super) lacking_seeds: Vec<String>,
}

#[derive(Default)]
pub(super) struct ClusterWait {
    timeout: Duration,
    /// Set at the first peer.
    deadline: Option<Duration>,
    /// True once the results no longer wait.
    has_expired: bool,
    has_agreed: bool,
    counts_seeds: bool,
    lacking_seeds: Vec<String>,
}

// Getters.
impl ClusterWait {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            timeout: config.singleton_timeout,
            counts_seeds: config.min_nodes.is_none(),
            ..Self::default()
        }
    }

    pub(super) fn counts_seeds(&self) -> bool {
        self.counts_seeds
    }

    pub(super) fn lacking_seeds(&self) -> &[String] {
        &self.lacking_seeds
    }

    pub(super) fn stage(&self) -> PeerWait {
        let is_waiting = self.deadline.is_some() && !self.has_expired;
        match (self.lacking_seeds.is_empty(), is_waiting) {
            (false, false) => PeerWait::Alone,
            (false, true) => PeerWait::Discovering,
            (true, true) if !self.has_agreed => PeerWait::Discovering,
            (true, _) => PeerWait::Over,
        }
    }

    /// Returns `true` if the results must name the nodes that only the peers reach.
    pub(super) fn is_overdue(&self, now: Duration) -> bool {
        !self.has_agreed && self.deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Returns `true` if it is time for [`ClusterWait::expire`].
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.stage() == PeerWait::Discovering && self.deadline.is_some_and(|deadline| deadline <= now)
    }
}

// Inputs.
impl ClusterWait {
    pub(super) fn handle_progress(&mut self, progress: Progress, now: Duration) {
        if progress.has_peer {
            self.deadline.get_or_insert(now.saturating_add(self.timeout));
            self.has_agreed |= progress.is_agreed && progress.lacking_seeds.is_empty();
        }
        if self.counts_seeds {
            self.lacking_seeds = progress.lacking_seeds;
        }
    }

    pub(super) fn expire(&mut self) {
        self.has_expired = true;
    }

    /// Ends the wait for the seeds, because the operator has declared the reachable nodes to be the whole cluster.
    pub(super) fn give_up_seeds(&mut self) {
        self.counts_seeds = false;
        self.lacking_seeds = Vec::new();
    }

    pub(super) fn handle_ready(&mut self) {
        self.give_up_seeds();
        self.has_agreed = true;
    }
}
