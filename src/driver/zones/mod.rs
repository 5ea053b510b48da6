//! Passes the nodes' zone labels to the [`ZoneCheck`], and logs its findings.

mod check;

use std::time::Duration;

use super::Driver;
use crate::runtime::sync::Mutex;
use crate::types::NodeId;
use crate::view::Standing;
use check::{Fault, Finding, Labels, NodesByLabel, ZoneCheck};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ZoneWatch(Mutex<State>);

#[derive(Default)]
struct State {
    checked_at: Duration,
    check: ZoneCheck,
}

impl ZoneWatch {
    pub(super) fn handle_timeout(&self, driver: &Driver) {
        let now = driver.now();
        let mut state = self.0.lock();
        if now < state.checked_at + CHECK_INTERVAL {
            return;
        }
        state.checked_at = now;
        let findings = state.check.handle_labels(labels(driver), has_drain(driver), now);
        drop(state);
        for finding in &findings {
            log(driver, finding);
        }
    }
}

/// Returns the labels of this node and of its peers.
fn labels(driver: &Driver) -> Labels {
    let mut labels = Labels::from([(driver.node.me().clone(), driver.zone.clone())]);
    for session in driver.sessions.all() {
        labels.insert(session.peer.clone(), session.zone().cloned());
    }
    labels
}

fn has_drain(driver: &Driver) -> bool {
    let published = driver.node.published();
    published.draining || published.view.iter().any(|(_, standing)| standing == Standing::Draining)
}

fn log(driver: &Driver, finding: &Finding) {
    let message = match finding.fault {
        Fault::Lookalike => {
            "zone labels differ only in case or in invisible characters, so one real zone can hold all replicas of a \
             partition; use one spelling"
        }
        Fault::Unexpanded => {
            "a zone label looks like an unexpanded variable, so one real zone can hold all replicas of a partition; \
             set it to the name of the host or availability zone"
        }
        Fault::Unlabelled => {
            "some nodes have a zone and others have none, so one real zone can hold all replicas of a partition; set \
             `zone` on every node"
        }
        Fault::Dominant => {
            "a zone has half of the nodes or more, so its loss can leave no majority; use at least three zones, each \
             with fewer than half of the nodes"
        }
    };
    let node = &driver.node.me().node;
    tracing::warn!(scope = driver.scope, %node, zones = %describe(&finding.nodes), "{message}");
}

/// Lists each label with its nodes. Labels and names are users' text, so they are quoted and escaped.
fn describe(nodes: &NodesByLabel) -> String {
    let mut parts = Vec::new();
    for (label, nodes) in nodes {
        let names: Vec<&str> = nodes.iter().map(NodeId::as_str).collect();
        parts.push(match label {
            Some(zone) => format!("{} on {names:?}", zone.quoted()),
            None => format!("none on {names:?}"),
        });
    }
    parts.join(", ")
}
