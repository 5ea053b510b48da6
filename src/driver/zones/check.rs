//! Decides when the nodes' zone labels need a warning. Sans-IO.
//!
//! A start or a rollout passes through states with missing labels or uneven zones. Those two faults therefore count
//! only in a *steady* cluster, in which no node has come, gone or been draining for a minute. A misspelt label counts
//! at once.
//!
//! A fault is reported once. It is reported again if it spreads to another label, or if it returns after a steady
//! cluster was without it.

use std::time::Duration;

use crate::config::Zone;
use crate::types::{NodeId, Peer, VecMap, VecSet};

const STEADY_AFTER: Duration = Duration::from_secs(60);

/// The label of each node.
pub(super) type Labels = VecMap<Peer, Option<Zone>>;
/// The nodes that have each label.
pub(super) type NodesByLabel = VecMap<Option<Zone>, Vec<NodeId>>;

/// A way in which the labels fail to protect the cluster from the loss of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// Labels differ only in case or in invisible characters.
    Lookalike,
    /// A label looks like a variable that was not expanded.
    Unexpanded,
    /// Some nodes have a label, and others have none.
    Unlabelled,
    /// Among several zones, one has half of the nodes or more.
    Dominant,
}

impl Fault {
    const ALL: [Self; 4] = [Self::Lookalike, Self::Unexpanded, Self::Unlabelled, Self::Dominant];

    fn needs_steady_cluster(self) -> bool {
        matches!(self, Self::Unlabelled | Self::Dominant)
    }

    /// Returns the labels that have this fault, with their nodes.
    fn find(self, all: &NodesByLabel) -> NodesByLabel {
        let zones = all.keys().flatten().count();
        let total: usize = all.values().map(Vec::len).sum();
        let mut spellings: VecMap<String, usize> = VecMap::new();
        if self == Self::Lookalike {
            for zone in all.keys().flatten() {
                *spellings.entry(zone.folded()).or_default() += 1;
            }
        }
        let mut found = all.clone();
        found.retain(|label, nodes| match (self, label) {
            (Self::Lookalike, Some(zone)) => spellings.get(&zone.folded()).is_some_and(|count| *count > 1),
            (Self::Unexpanded, Some(zone)) => zone.looks_unexpanded(),
            (Self::Dominant, Some(_)) => zones > 1 && 2 * nodes.len() >= total,
            (Self::Unlabelled, None) => zones > 0,
            (Self::Lookalike | Self::Unexpanded | Self::Dominant, None) | (Self::Unlabelled, Some(_)) => {
                false
            }
        });
        found
    }
}

/// A fault to report, and the nodes that have it.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) fault: Fault,
    pub(super) nodes: NodesByLabel,
}

#[derive(Debug, Default)]
pub(super) struct ZoneCheck {
    labels: Labels,
    changed_at: Duration,
    /// True once the current labels have been checked in a steady cluster.
    is_complete: bool,
    /// The labels in the last report of each fault.
    reported: VecMap<Fault, VecSet<Option<Zone>>>,
}

impl ZoneCheck {
    /// Takes the current labels, and returns the faults that are due to be reported.
    pub(super) fn handle_labels(&mut self, labels: Labels, has_drain: bool, now: Duration) -> Vec<Finding> {
        let has_changed = labels != self.labels;
        if has_changed || has_drain {
            self.labels = labels;
            self.changed_at = now;
            self.is_complete = false;
        }
        let is_steady = now >= self.changed_at + STEADY_AFTER;
        if has_changed || (is_steady && !self.is_complete) {
            self.is_complete = is_steady;
            return self.check(is_steady);
        }
        Vec::new()
    }

    fn check(&mut self, is_steady: bool) -> Vec<Finding> {
        let mut all = NodesByLabel::new();
        for (peer, label) in &self.labels {
            all.entry(label.clone()).or_default().push(peer.node.clone());
        }
        let mut findings = Vec::new();
        for fault in Fault::ALL {
            if fault.needs_steady_cluster() && !is_steady {
                continue;
            }
            let nodes = fault.find(&all);
            let reported = self.reported.entry(fault).or_default();
            let is_new = nodes.keys().any(|label| !reported.contains(label));
            if is_new || is_steady {
                *reported = nodes.keys().cloned().collect();
            }
            if is_new {
                findings.push(Finding { fault, nodes });
            }
        }
        findings
    }
}
