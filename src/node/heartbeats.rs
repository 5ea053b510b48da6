//! Heartbeats: which peers get one, and when a received one leads to a repair or to a report of this node's view.

use super::digest::{Digest, Repeats};
use super::message::Bucket;
use super::peers::ConnectedPeers;
use crate::types::{NodeId, VecSet};

/// Spreads the heartbeats of a `Ready` node over several intervals.
///
/// All-to-all heartbeats cost O(n²) messages per interval. In a `Ready` cluster they only back up the
/// event-driven protocol, so the node rotates through its peers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct HeartbeatRotation {
    peers_per_interval: usize,
    /// The last recipient of the previous interval; `None` until a rotation is needed.
    last: Option<NodeId>,
}

impl HeartbeatRotation {
    pub(crate) fn new(peers_per_interval: usize) -> Self {
        Self { peers_per_interval: peers_per_interval.max(1), last: None }
    }

    /// Selects the recipients of this interval; `None` means all peers.
    pub(crate) fn next_recipients(&mut self, peers: &ConnectedPeers) -> Option<VecSet<NodeId>> {
        if peers.len() <= self.peers_per_interval {
            return None;
        }
        let wrapping_around = peers.after(self.last.as_ref()).chain(peers.iter());
        let recipients: Vec<NodeId> =
            wrapping_around.take(self.peers_per_interval).map(|record| record.peer.node.clone()).collect();
        self.last = recipients.last().cloned();
        Some(recipients.into_iter().collect())
    }
}

/// The anti-entropy state of one connection: the digests in both directions, and the repair that they call for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DigestExchange {
    /// The digest in the peer's previous heartbeat.
    received: Option<Digest>,
    /// This node's last two digests of the peer's rows in its routing table, oldest first.
    table: [Option<Digest>; 2],
    /// The digest of this node's claims at the peer, while a heartbeat is pending.
    unsent: Option<Digest>,
    repeats: Repeats,
    /// The buckets that this node will ask the peer to resend.
    repair_request: Option<Vec<u8>>,
}

impl DigestExchange {
    /// Makes the next heartbeat carry the whole digest, because the peer may have missed the one that a summary
    /// refers to.
    pub(crate) fn send_whole_digest_next(&mut self) {
        self.repeats.forget();
    }

    /// Records a new digest of the peer's rows in this node's routing table.
    pub(crate) fn record_table_digest(&mut self, digest: Digest) {
        self.table.swap(0, 1);
        self.table[1] = Some(digest);
    }

    /// Discards the digests of the routing table. Those taken while the peer is still transferring its rows are not
    /// comparable with the peer's.
    pub(crate) fn forget_table_digests(&mut self) {
        self.table = [None, None];
    }

    /// Schedules a heartbeat with the digest of this node's claims at the peer.
    pub(crate) fn schedule_heartbeat(&mut self, digest: Digest) {
        self.unsent = Some(digest);
    }

    /// Records the digest of a heartbeat. Returns `true` if it keeps differing from the routing table, so that a
    /// repair request is now pending. Digests are compared only if both nodes are `in_same_view`.
    pub(crate) fn handle_heartbeat(&mut self, buckets: &[Bucket], in_same_view: bool) -> bool {
        let theirs = Digest::from_heartbeat(buckets, self.received.as_ref());
        let theirs_before = self.received.replace(theirs.clone());
        if !in_same_view {
            return false;
        }
        let Some(theirs_before) = theirs_before else { return false };
        let [Some(ours_before), Some(ours)] = &self.table else { return false };
        let differing = Digest::stable_differences([&theirs_before, &theirs], [ours_before, ours]);
        if differing.is_empty() {
            return false;
        }
        self.repair_request = Some(differing);
        true
    }

    /// Takes the encoded digest of the pending heartbeat.
    pub(crate) fn poll_heartbeat(&mut self) -> Option<Vec<Bucket>> {
        let digest = self.unsent.take()?;
        Some(self.repeats.encode(&digest))
    }

    /// Takes the buckets of the pending repair request.
    pub(crate) fn poll_repair_request(&mut self) -> Option<Vec<u8>> {
        self.repair_request.take()
    }
}

/// Decides when to send this node's whole view to a peer that keeps announcing another one, so that the peer can
/// diagnose the difference.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ViewMismatch {
    /// Number of consecutive heartbeats with a view hash other than ours.
    heartbeats: u32,
    is_report_due: bool,
}

impl ViewMismatch {
    /// Counts a heartbeat with another view hash. Returns `true` if it makes a report due.
    pub(crate) fn count(&mut self) -> bool {
        self.heartbeats = self.heartbeats.saturating_add(1);
        // One mismatch can be a race with a view change. Report from the second one on, with exponential backoff.
        let is_due = self.heartbeats >= 2 && self.heartbeats.is_power_of_two();
        self.is_report_due |= is_due;
        is_due
    }

    /// Restarts the count. A report that is already due is still sent.
    pub(crate) fn reset(&mut self) {
        self.heartbeats = 0;
    }

    /// Returns `true` if the view must be sent, and records it as sent.
    pub(crate) fn poll_report(&mut self) -> bool {
        std::mem::take(&mut self.is_report_due)
    }
}
