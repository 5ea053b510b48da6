//! Deduplicates warnings about invalid input: one log line per peer and cause.

use std::collections::BTreeSet;

use crate::types::NodeId;

/// The limit on log lines in total, so that a peer that keeps changing its name cannot flood the log.
const MOST: usize = 1024;

/// The pairs of peer and cause that have been logged.
#[derive(Clone, Debug, Default)]
pub(crate) struct News {
    logged: BTreeSet<(Option<NodeId>, &'static str)>,
}

impl News {
    /// Returns `true` the first time that a pair occurs, until the limit is reached.
    ///
    /// Pass `node` only for a peer with a session. Other peers can claim any name, so they share `None`.
    pub(crate) fn is_news(&mut self, node: Option<&NodeId>, cause: &'static str) -> bool {
        self.logged.len() < MOST && self.logged.insert((node.cloned(), cause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn once_for_each_peer_and_cause_and_not_for_ever() {
        let mut news = News::default();
        let node = |name: &str| NodeId::new(name).unwrap();
        assert!(news.is_news(None, "malformed") && !news.is_news(None, "malformed"));
        assert!(news.is_news(Some(&node("a")), "malformed") && news.is_news(Some(&node("a")), "unknown"));
        assert!(!news.is_news(Some(&node("a")), "malformed"));
        let logged = (0..10_000).filter(|n| news.is_news(Some(&node(&format!("n{n}"))), "malformed")).count();
        assert_eq!(logged, MOST - 3);
    }
}
