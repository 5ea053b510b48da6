//! Deduplicates warnings about invalid input: one log line per peer and cause.

use crate::types::{NodeId, VecSet};

/// The limit on log lines in total, so that a peer that keeps changing its name cannot flood the log.
const MAX_LINES: usize = 1024;

/// The pairs of peer and cause that have been logged.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogOnce {
    logged: VecSet<(Option<NodeId>, &'static str)>,
}

impl LogOnce {
    /// Returns `true` the first time that a pair occurs, until the limit is reached.
    ///
    /// Pass `node` only for a peer with a session. Other peers can claim any name, so they share `None`.
    pub(crate) fn first_occurrence(&mut self, node: Option<&NodeId>, cause: &'static str) -> bool {
        self.logged.len() < MAX_LINES && self.logged.insert((node.cloned(), cause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_once_per_peer_and_cause_within_a_bound() {
        let mut warnings = LogOnce::default();
        let node = |name: &str| NodeId::new(name).unwrap();
        assert!(
            warnings.first_occurrence(None, "malformed") && !warnings.first_occurrence(None, "malformed")
        );
        assert!(
            warnings.first_occurrence(Some(&node("a")), "malformed")
                && warnings.first_occurrence(Some(&node("a")), "unknown")
        );
        assert!(!warnings.first_occurrence(Some(&node("a")), "malformed"));
        let logged = (0..10_000)
            .filter(|n| warnings.first_occurrence(Some(&node(&format!("n{n}"))), "malformed"))
            .count();
        assert_eq!(logged, MAX_LINES - 3);
    }
}
