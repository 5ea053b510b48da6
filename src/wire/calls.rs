//! Request-response calls over frames. This sans-IO table tracks the open calls; the driver sends the frames
//! and wakes the callers.
//!
//! A call has a number chosen by the caller, a service, and a body that only the service decodes. It ends
//! when the peer answers, declines or goes down, or when its timeout expires. Each `Working` message restarts
//! the timeout. Ending a call does not cancel it at the peer, so a service must tolerate executing a request
//! that the caller has abandoned.
//!
//! Calls never use the data lane, whose frames are numbered for acknowledgement. Small calls use the control
//! lane and large ones the bulk lane, so two calls may be reordered. The application's requests always use the
//! bulk lane.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Lane, Peer, VecMap};

/// The limit on open calls to one peer and, separately, on that peer's requests being served.
pub(crate) const MAX_OPEN: usize = 4096;
/// Bodies longer than this many bytes use the bulk lane, so that they do not delay control messages.
const MAX_CONTROL_BODY: usize = 8 << 10;

/// The handler of a request. The discriminant is its number on the wire: never change one, and do not fill the
/// gaps. Add a new service to [`Service::of`] too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Service {
    /// The nodes that have members in a group, or the group's member count on one node.
    Members = 0,
    /// The peer's capabilities. The request states the caller's size limits, or is empty if it renews a read lease.
    Capabilities = 1,
    /// Asks the peer to send to all nodes each of its broadcasts that waits for the caller to route it. The caller has
    /// received a frame that it could not decode.
    Flood = 2,
    /// The caller's report of those of its own broadcasts that the peer may have missed.
    Gaps = 5,
    /// The peer's health and counters, for the status page.
    Status = 7,
    /// A batch of presence messages. Needs the capability `presence`.
    Presence = 10,
    /// A page of the peer's groups.
    Groups = 11,
    /// The nodes that have left the caller's view, followed by its ballot: the nodes that it counts as voters when it
    /// decides on the majority, and the next voters that it accepts.
    Ballot = 14,
    /// A request to one of the application's handlers, with the time that the caller will wait.
    TimedRequests = 15,
    /// Removals that the peer has missed, or is to keep for others. Needs the capability `release-0.3`.
    Removals = 16,
}

/// The head of a call frame. The request or response itself is the frame's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CallMessage {
    /// Opens a call.
    Request { call: u64, service: u8 },
    /// Ends the call with a response.
    Answer { call: u64 },
    /// The peer is still working on the request. Restarts the call's timeout.
    Working { call: u64 },
    /// Ends the call without a response.
    Declined { call: u64, why: Declined },
}

/// The reason why a peer declined a request. The request had no effect on the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Declined {
    /// The peer is already serving [`MAX_OPEN`] requests from this node.
    #[error("too many concurrent requests")]
    Busy,
    #[error("unknown service")]
    Unknown,
    #[error("malformed request")]
    Malformed,
}

/// Returns the lane for a body of length `bytes`.
pub(crate) fn lane_for(bytes: usize) -> Lane {
    if bytes <= MAX_CONTROL_BODY { Lane::Control } else { Lane::Bulk }
}

impl Service {
    /// Returns the service with this number, or `None` if this version does not have it.
    pub(crate) fn of(number: u8) -> Option<Self> {
        let all = [
            Self::Members,
            Self::Capabilities,
            Self::Flood,
            Self::Gaps,
            Self::Status,
            Self::Presence,
            Self::Groups,
            Self::Ballot,
            Self::TimedRequests,
            Self::Removals,
        ];
        all.into_iter().find(|service| *service as u8 == number)
    }
}

#[derive(Debug)]
struct OpenCall<T> {
    to: Peer,
    waiter: T,
    timeout: Duration,
    deadline: Duration,
    /// True if the call counts towards [`MAX_OPEN`].
    limited: bool,
}

/// A node's open calls.
///
/// `T` is the caller's completion handle (the waiter). Each waiter is returned once, or dropped with the table.
#[derive(Debug)]
pub(crate) struct Calls<T> {
    /// The number of the latest call.
    last: u64,
    open: BTreeMap<u64, OpenCall<T>>,
    deadlines: BTreeSet<(Duration, u64)>,
    /// The number of open calls to each peer that count towards [`MAX_OPEN`].
    open_to: VecMap<Peer, usize>,
}

// Getters.
impl<T> Calls<T> {
    pub(crate) fn new() -> Self {
        Self { last: 0, open: BTreeMap::new(), deadlines: BTreeSet::new(), open_to: VecMap::new() }
    }

    /// Returns the number of open calls.
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }
}

// Methods that end calls return their waiters.
impl<T> Calls<T> {
    /// Opens a call that expires after `timeout` without progress, and returns its number. Returns the waiter
    /// instead if [`MAX_OPEN`] calls to `to` are open.
    pub(crate) fn begin(&mut self, to: &Peer, waiter: T, timeout: Duration, now: Duration) -> Result<u64, T> {
        let open_to = self.open_to.entry(to.clone()).or_default();
        if *open_to >= MAX_OPEN {
            return Err(waiter);
        }
        *open_to += 1;
        Ok(self.insert(to, waiter, timeout, true, now))
    }

    /// Opens a call for one of the application's requests, which does not count towards [`MAX_OPEN`]. Each handler has
    /// a separate limit, so that a slow handler cannot block the library's own calls.
    pub(crate) fn begin_unlimited(&mut self, to: &Peer, waiter: T, timeout: Duration, now: Duration) -> u64 {
        self.insert(to, waiter, timeout, false, now)
    }

    /// Registers a call and its deadline under the next number, and returns that number.
    fn insert(&mut self, to: &Peer, waiter: T, timeout: Duration, limited: bool, now: Duration) -> u64 {
        self.last += 1;
        let deadline = now.saturating_add(timeout);
        self.deadlines.insert((deadline, self.last));
        self.open.insert(self.last, OpenCall { to: to.clone(), waiter, timeout, deadline, limited });
        self.last
    }

    /// Handles a response or refusal. Returns `None` if the call has ended or was made to another peer.
    pub(crate) fn handle_end(&mut self, from: &Peer, call: u64) -> Option<T> {
        if self.open.get(&call)?.to != *from {
            return None;
        }
        self.end(call)
    }

    /// Restarts the call's timeout, if the call was made to `from`.
    pub(crate) fn handle_working(&mut self, from: &Peer, call: u64, now: Duration) {
        let Some(open) = self.open.get_mut(&call).filter(|open| open.to == *from) else { return };
        self.deadlines.remove(&(open.deadline, call));
        open.deadline = now.saturating_add(open.timeout);
        self.deadlines.insert((open.deadline, call));
    }

    /// Ends the calls to this incarnation of the peer.
    pub(crate) fn handle_peer_down(&mut self, peer: &Peer) -> Vec<T> {
        let calls: Vec<u64> =
            self.open.iter().filter(|(_, open)| open.to == *peer).map(|(call, _)| *call).collect();
        let mut ended = Vec::new();
        for call in calls {
            ended.extend(self.end(call));
        }
        ended
    }

    /// Ends the calls whose deadline is at or before `now`.
    pub(crate) fn handle_timeout(&mut self, now: Duration) -> Vec<T> {
        let mut ended = Vec::new();
        while let Some(&(_, call)) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now) {
            ended.extend(self.end(call));
        }
        ended
    }

    /// Ends a call unconditionally, for example because the caller has abandoned it.
    pub(crate) fn end(&mut self, call: u64) -> Option<T> {
        let open = self.open.remove(&call)?;
        self.deadlines.remove(&(open.deadline, call));
        if open.limited {
            release(&mut self.open_to, &open.to);
        }
        Some(open.waiter)
    }
}

/// Decrements the count of `peer`, and removes the entry at zero.
fn release(counts: &mut VecMap<Peer, usize>, peer: &Peer) {
    if let Some(count) = counts.get_mut(peer) {
        *count = count.saturating_sub(1);
        if *count == 0 {
            counts.remove(peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    const SECOND: Duration = Duration::from_secs(1);

    fn peer(name: &str, incarnation: u64) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::new(incarnation).unwrap())
    }

    fn begin(calls: &mut Calls<&'static str>, to: &Peer, waiter: &'static str, now: Duration) -> u64 {
        calls.begin(to, waiter, SECOND, now).unwrap()
    }

    #[test]
    fn a_response_completes_its_call_once_and_only_from_the_callee() {
        let (b, restarted, c) = (peer("b", 1), peer("b", 2), peer("c", 1));
        let mut calls = Calls::new();
        let call = begin(&mut calls, &b, "x", Duration::ZERO);
        assert_eq!(calls.handle_end(&c, call), None, "another node");
        assert_eq!(calls.handle_end(&restarted, call), None, "another incarnation");
        assert_eq!(calls.handle_end(&b, call + 1), None, "another call");
        assert_eq!(calls.handle_end(&b, call), Some("x"));
        assert_eq!(calls.handle_end(&b, call), None, "a duplicate response");
        assert_eq!((calls.len(), calls.deadlines.len(), calls.open_to.len()), (0, 0, 0), "no state may leak");
    }

    #[test]
    fn a_deadline_follows_progress() {
        let b = peer("b", 1);
        let mut calls = Calls::new();
        let call = begin(&mut calls, &b, "x", Duration::ZERO);
        begin(&mut calls, &b, "y", Duration::ZERO);
        calls.handle_working(&peer("c", 1), call, SECOND / 2);
        calls.handle_working(&b, call, SECOND / 2);
        assert_eq!(calls.handle_timeout(SECOND - Duration::from_nanos(1)), Vec::<&str>::new());
        assert_eq!(calls.handle_timeout(SECOND), ["y"]);
        assert_eq!(calls.handle_timeout(SECOND * 3 / 2), ["x"]);
        calls.handle_working(&b, call, SECOND * 2);
        assert_eq!(calls.handle_timeout(SECOND * 9), Vec::<&str>::new(), "the call has already ended");
    }

    #[test]
    fn a_peer_down_fails_only_the_calls_to_that_incarnation() {
        let (old, new) = (peer("b", 1), peer("b", 2));
        let mut calls = Calls::new();
        for waiter in ["x", "y"] {
            begin(&mut calls, &old, waiter, Duration::ZERO);
        }
        begin(&mut calls, &new, "z", Duration::ZERO);
        assert_eq!(calls.handle_peer_down(&old), ["x", "y"]);
        assert_eq!(calls.handle_peer_down(&old), Vec::<&str>::new());
        assert_eq!(calls.handle_peer_down(&new), ["z"]);
        assert_eq!(calls.len(), 0);
    }

    #[test]
    fn open_calls_are_bounded_for_each_peer() {
        let (b, c) = (peer("b", 1), peer("c", 1));
        let mut calls = Calls::new();
        let first = begin(&mut calls, &b, "first", Duration::ZERO);
        for _ in 1..MAX_OPEN {
            begin(&mut calls, &b, "x", Duration::ZERO);
        }
        assert_eq!(calls.begin(&b, "late", SECOND, Duration::ZERO), Err("late"));
        begin(&mut calls, &c, "another", Duration::ZERO);
        assert_eq!(calls.end(first), Some("first"));
        begin(&mut calls, &b, "late", Duration::ZERO);
    }
}
