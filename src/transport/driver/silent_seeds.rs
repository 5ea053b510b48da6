//! Counts the seeds, and decides when those that did not answer at the start need a warning. Sans-IO.
//!
//! Nodes rarely start at the same moment, so a silent seed is no fault by itself. It needs a warning at once if
//! `min_nodes` lets this node serve apart from most of the cluster, or if the node waits for a peer although
//! `min_nodes` has not asked for that. Otherwise it needs one if it is still silent after a minute.

use std::time::Duration;

use crate::transport::link::Time;
use crate::types::{NodeId, VecSet};

const MAX_SILENCE: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The configured seeds, by their latest addresses.
#[derive(Debug, Default)]
pub(crate) struct Seeds {
    /// The nodes to which seeds lead: this one, and linked ones.
    pub(crate) found: VecSet<NodeId>,
    /// The other seeds.
    pub(crate) silent: Vec<String>,
}

impl Seeds {
    /// Returns the silent seeds, unless the found nodes that `is_present` selects are more than half of all.
    pub(super) fn lacking(&self, is_present: impl Fn(&NodeId) -> bool) -> Vec<String> {
        let present = self.found.iter().filter(|node| is_present(node)).count();
        if 2 * present > self.found.len() + self.silent.len() { Vec::new() } else { self.silent.clone() }
    }
}

/// The nodes that this one knows of.
#[derive(Debug)]
pub(super) struct Reach {
    /// The number of linked nodes, including this one.
    pub(super) nodes: usize,
    /// The seeds that lead to none of them.
    pub(super) silent: Vec<String>,
}

/// A warning, with the seeds that it names.
#[derive(Debug)]
pub(super) enum Warning {
    /// No seed has answered, and the node serves alone.
    Alone(Vec<String>),
    /// No seed has answered, and the node waits for a peer because `min_nodes` is unset.
    Waiting(Vec<String>),
    /// The node can serve in a cluster that has no majority of the known nodes.
    MinNodesTooLow(Vec<String>),
    /// The seeds have been silent for a minute.
    StillSilent(Vec<String>),
}

#[derive(Debug)]
pub(super) struct SilentSeeds {
    min_nodes: Option<usize>,
    /// The seeds that have been silent at every check, unless a warning has named them.
    watched: Vec<String>,
    settled_at: Time,
    checked_at: Time,
}

impl SilentSeeds {
    pub(super) fn new(min_nodes: Option<usize>) -> Self {
        Self { min_nodes, watched: Vec::new(), settled_at: Time::ZERO, checked_at: Time::ZERO }
    }

    /// Handles the end of initial discovery.
    pub(super) fn handle_settled(&mut self, reach: Reach, now: Time) -> Option<Warning> {
        if reach.silent.is_empty() {
            return None;
        }
        if reach.nodes == 1 && self.min_nodes.is_none() {
            return Some(Warning::Waiting(reach.silent));
        }
        if self.serving_nodes(&reach) == 1 {
            return Some(Warning::Alone(reach.silent));
        }
        // One silent seed may be this node's own name, which a name server does not list yet.
        let known = reach.nodes + reach.silent.len() - 1;
        if self.min_nodes.is_some() && 2 * self.serving_nodes(&reach) <= known {
            return Some(Warning::MinNodesTooLow(reach.silent));
        }
        self.watched = reach.silent;
        self.settled_at = now;
        self.checked_at = now;
        None
    }

    /// Checks the seeds again. Call this at [`SilentSeeds::poll_timeout`].
    pub(super) fn handle_timeout(&mut self, reach: &Reach, now: Time) -> Option<Warning> {
        self.checked_at = now;
        self.watched.retain(|seed| reach.silent.contains(seed));
        if self.watched.is_empty() || now < self.settled_at + MAX_SILENCE {
            return None;
        }
        let seeds = std::mem::take(&mut self.watched);
        let known = reach.nodes + seeds.len();
        if self.min_nodes.is_some() && 2 * self.serving_nodes(reach) <= known {
            return Some(Warning::MinNodesTooLow(seeds));
        }
        Some(Warning::StillSilent(seeds))
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        if self.watched.is_empty() { None } else { Some(self.checked_at + CHECK_INTERVAL) }
    }

    /// Returns the size of the smallest cluster in which this node can begin to serve.
    fn serving_nodes(&self, reach: &Reach) -> usize {
        reach.nodes.max(self.min_nodes.unwrap_or(2))
    }
}
