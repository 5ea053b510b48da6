//! Decides when discovery has settled, and which problem the transport has. Sans-IO.
//!
//! A *refusal* is a link handshake that one end has rejected. A peer is *sought* if this node was trying to link with
//! it, as opposed to an unknown node that dialled in.
//!
//! ```text
//!                every known node tried once           a session, a refusal,
//!   first round ────────────────────────────▶ retrying ─────────────────────▶ settled
//!        │       (`start` returns)                     or singleton_timeout     ▲
//!        └────── the same, with a session, a refusal or no unreachable node ────┘
//! ```
//!
//! Only refusals from before discovery has settled make a [`Problem::Refused`]. A running node is therefore
//! not affected by a misconfigured newcomer, even if it dials that newcomer.

use std::time::Duration;

use super::{LinkDriver, Seeds};
use crate::transport::Problem;
use crate::transport::link::{Refusal, Time};
use crate::transport::tick_timeout::TickTimeout;
use crate::types::{NodeId, VecMap, VecSet};

/// The limit on refusals that a [`Problem::Refused`] lists.
const MAX_REFUSALS: usize = 16;
/// How many logged refusals are remembered in order to suppress repeats: of sought peers, and of all other nodes.
const MAX_LOGGED_SOUGHT: usize = 1024;
const MAX_LOGGED_OTHERS: usize = 64;

/// The state of discovery and of the transport's problem.
#[derive(Debug)]
pub(super) struct Startup {
    /// Bounds the retries of unreachable nodes. `None` once discovery has settled.
    retries: Option<TickTimeout>,
    /// True once any session has begun.
    linked: bool,
    /// The reason of each peer's refusal. Empty once `linked` is true.
    refusals: VecMap<String, String>,
    offline: Option<String>,
    reported: Option<Problem>,
}

impl Startup {
    pub(super) fn new(now: Time, singleton_timeout: Duration) -> Self {
        let retries = Some(TickTimeout::new(now, singleton_timeout));
        Self { retries, linked: false, refusals: VecMap::new(), offline: None, reported: None }
    }

    pub(super) fn is_settled(&self) -> bool {
        self.retries.is_none()
    }

    /// Returns `true` if no peer has linked with or refused this node.
    pub(super) fn is_unanswered(&self) -> bool {
        !self.linked && self.refusals.is_empty()
    }

    /// Returns `true` if peers have refused this node, and none has linked with it.
    pub(super) fn is_refused(&self) -> bool {
        !self.refusals.is_empty()
    }

    pub(super) fn handle_linked(&mut self) {
        self.linked = true;
        self.refusals.clear();
    }

    /// Records that a sought peer has refused this node. Ignored once discovery has settled or any session has begun.
    pub(super) fn handle_refused(&mut self, peer: String, reason: String) {
        if !self.is_settled() && !self.linked && self.refusals.len() < MAX_REFUSALS {
            self.refusals.insert(peer, reason);
        }
    }

    /// Records why the transport cannot receive, or with `None` that it can again.
    pub(super) fn handle_offline(&mut self, reason: Option<String>) {
        self.offline = reason;
    }

    /// Marks discovery as settled, which ends the wait for unreachable nodes.
    pub(super) fn settle(&mut self) {
        self.retries = None;
    }

    /// Returns whether `singleton_timeout` has passed. Call this at [`Startup::poll_timeout`].
    pub(super) fn poll_expired(&mut self, now: Time) -> bool {
        self.retries.as_mut().is_some_and(|retries| retries.poll(now))
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.retries.as_ref()?.next_tick()
    }

    /// Returns the current problem if it has changed since the last call.
    pub(super) fn poll_problem(&mut self) -> Option<Option<Problem>> {
        let problem = match &self.offline {
            Some(reason) => Some(Problem::Offline { reason: reason.clone() }),
            None if self.is_settled() && !self.refusals.is_empty() => {
                let refusals = self.refusals.iter().map(|(peer, why)| format!("{peer}: {why}")).collect();
                Some(Problem::Refused { refusals })
            }
            None => None,
        };
        if problem == self.reported {
            return None;
        }
        self.reported.clone_from(&problem);
        Some(problem)
    }
}

/// The first round of discovery, for a transport that knows the other nodes by name when it starts.
#[derive(Debug)]
pub(crate) struct Awaited {
    known: VecSet<NodeId>,
    untried: VecSet<NodeId>,
    /// The untried nodes that have been reported up, but may not have confirmed the session yet.
    up: VecSet<NodeId>,
    timeout: TickTimeout,
}

impl Awaited {
    pub(crate) fn new(known: VecSet<NodeId>, now: Time, timeout: Duration) -> Self {
        Self { untried: known.clone(), known, up: VecSet::new(), timeout: TickTimeout::new(now, timeout) }
    }

    pub(crate) fn is_known(&self, node: &NodeId) -> bool {
        self.known.contains(node)
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.known.iter().map(NodeId::to_string).collect()
    }

    /// Returns the known nodes and this one, as seeds.
    pub(crate) fn seeds(&self, driver: &LinkDriver) -> Seeds {
        let (linked, silent): (Vec<_>, Vec<_>) =
            driver.links(|links| self.known.iter().partition(|node| links.is_linked(node)));
        let found = linked.into_iter().chain([&driver.node]).cloned().collect();
        Seeds { found, silent: silent.into_iter().map(NodeId::to_string).collect() }
    }

    /// Records that a session with `node` has begun. The node counts as tried only when `poll` finds that both ends
    /// have confirmed the session.
    pub(crate) fn handle_linked(&mut self, node: &NodeId) {
        if self.untried.contains(node) {
            self.up.insert(node.clone());
        }
    }

    /// Records that `node` has refused the link or could not be reached.
    pub(crate) fn handle_tried(&mut self, node: &NodeId) {
        self.untried.remove(node);
    }

    /// Returns whether each known node is linked or tried, or the timeout has expired.
    pub(crate) fn poll(&mut self, driver: &LinkDriver, now: Time) -> bool {
        driver.links(|links| {
            self.up.retain(|node| {
                if !links.is_linked(node) {
                    return true;
                }
                let was_untried = self.untried.remove(node);
                !was_untried
            });
        });
        if self.timeout.poll(now) {
            self.untried.clear();
        }
        self.untried.is_empty()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        if self.untried.is_empty() { None } else { self.timeout.next_tick() }
    }
}

/// Deduplicates refusal logs: one line per node and cause. Inbound connections can claim any number of names, so after
/// [`MAX_LOGGED_OTHERS`] lines about such unknown nodes no more are logged until a session begins or resumes.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    sought: VecSet<String>,
    others: VecSet<String>,
}

impl RefusalLog {
    /// Returns `true` if this refusal has not been logged yet and is within the limits, and remembers it.
    pub(super) fn should_log(&mut self, sought: bool, node: &str, refusal: &Refusal) -> bool {
        let line = format!("{node:?}: {refusal}");
        if !sought {
            return self.others.len() < MAX_LOGGED_OTHERS && self.others.insert(line);
        }
        if self.sought.len() >= MAX_LOGGED_SOUGHT {
            self.sought.clear();
        }
        self.sought.insert(line)
    }

    pub(super) fn handle_linked(&mut self) {
        if self.others.len() >= MAX_LOGGED_OTHERS {
            self.others.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_logged_once_and_inbound_refusal_logs_are_bounded() {
        let mut log = RefusalLog::default();
        let refusal = |theirs| Refusal::Vnodes { theirs, ours: 1 };
        assert!(log.should_log(true, "b", &refusal(2)));
        assert!(!log.should_log(true, "b", &refusal(2)));
        assert!(log.should_log(true, "b", &refusal(3)), "another cause");
        let logged = (0..10_000).filter(|n| log.should_log(false, &format!("n{n}"), &refusal(2))).count();
        assert_eq!(logged, MAX_LOGGED_OTHERS);
        for n in 0..2 * MAX_LOGGED_SOUGHT {
            assert!(log.should_log(true, &format!("n{n}"), &refusal(2)), "a node of ours");
        }
        assert!(log.sought.len() <= MAX_LOGGED_SOUGHT);
    }

    // Catches: a recovery from an outage that also clears a standing refusal.
    #[test]
    fn a_refusal_outlasts_an_outage_and_ends_with_a_session() {
        let mut startup = Startup::new(Time::ZERO, Duration::ZERO);
        startup.handle_refused("a".into(), "no".into());
        assert_eq!(startup.poll_problem(), None, "another peer may still accept");
        startup.settle();
        let refused = Some(Problem::Refused { refusals: vec!["a: no".into()] });
        assert_eq!(startup.poll_problem(), Some(refused.clone()));
        startup.handle_offline(Some("down".into()));
        assert_eq!(startup.poll_problem(), Some(Some(Problem::Offline { reason: "down".into() })));
        startup.handle_offline(None);
        assert_eq!(startup.poll_problem(), Some(refused));
        startup.handle_linked();
        assert_eq!((startup.poll_problem(), startup.poll_problem()), (Some(None), None));
    }
}
