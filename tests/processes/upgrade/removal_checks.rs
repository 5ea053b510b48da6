//! The checks of removals during an upgrade. The nodes' side is in [`removals`](super::removals).

use super::{Checks, Cluster, NAMES};

/// Each command, and the state in which it leaves a member of two groups.
const STEPS: [(&str, &str); 2] = [("members-remove", "groups: 1"), ("members-close", "closed: Removed")];

pub(super) struct RemovalChecks;

impl Checks for RemovalChecks {
    /// Each node removes and closes a member on every node.
    fn check(&mut self, cluster: &mut Cluster, _name: &'static str) {
        for caller in NAMES {
            cluster.tell_all("member-join");
            for (command, state) in STEPS {
                let removal = cluster.node(caller).ask(command);
                assert_eq!(removal, "3 members, missing [], outdated []", "{command} on {caller}");
                for holder in NAMES {
                    assert_eq!(cluster.node(holder).ask("member-state"), state, "{holder} after {caller}");
                }
            }
        }
    }
}
