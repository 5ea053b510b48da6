//! Heartbeats: which peers get one, and when a received one leads to a repair.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::{Coordinator, Step};
use crate::node::agreement::Agreement;
use crate::node::digest::Digest;
use crate::node::message::Bucket;
use crate::types::{NodeId, Peer};
use crate::view::ViewHash;

impl Coordinator {
    /// Records the result of a digest scan and schedules heartbeats. `claim_digests` summarises our claims by
    /// router; `table_digests` summarises our table by source slot.
    pub(in crate::node) fn schedule_heartbeats(
        &mut self,
        claim_digests: &BTreeMap<NodeId, Digest>,
        table_digests: &BTreeMap<u32, Digest>,
        step: &mut Step<'_>,
    ) {
        let recipients = self.heartbeat_recipients();
        for record in self.peers.values_mut() {
            record.row_digests.swap(0, 1);
            record.row_digests[1] = Some(table_digests.get(&record.slot).cloned().unwrap_or_default());
            if recipients.as_ref().is_none_or(|recipients| recipients.contains(&record.peer.node)) {
                record.heartbeat = Some(claim_digests.get(&record.peer.node).cloned().unwrap_or_default());
                step.effects.transmit(&record.peer);
            }
        }
    }

    /// Selects the peers for this heartbeat; `None` means all.
    ///
    /// All-to-all heartbeats cost O(n²) messages per interval. In a `Ready` cluster they only back up the
    /// event-driven protocol, so the node rotates through its peers. A node that is not `Ready` sends to all.
    fn heartbeat_recipients(&mut self) -> Option<BTreeSet<NodeId>> {
        if self.peers.len() <= self.beat_peers || !self.is_ready() {
            return None;
        }
        let after = match self.last_heartbeat_peer.take() {
            Some(last) => (Bound::Excluded(last), Bound::Unbounded),
            None => (Bound::Unbounded, Bound::Unbounded),
        };
        let next = self.peers.range(after).map(|(node, _)| node).chain(self.peers.keys());
        let recipients: Vec<NodeId> = next.take(self.beat_peers).cloned().collect();
        self.last_heartbeat_peer = recipients.last().cloned();
        Some(recipients.into_iter().collect())
    }

    /// Treats a heartbeat as an announcement, then compares digests and requests a repair if they keep
    /// differing.
    pub(in crate::node) fn handle_heartbeat(
        &mut self,
        from: &Peer,
        version: u64,
        hash: ViewHash,
        buckets: &[Bucket],
        step: &mut Step<'_>,
    ) {
        let (stable, ours) = (self.is_stable(), self.hash);
        self.note_agreement(from, Agreement::With { hash, version });
        let Some(record) = self.record(from) else { return };
        let agreed = stable && record.agreement.is_with(ours);
        if stable && hash != ours {
            record.disagreements = record.disagreements.saturating_add(1);
            // One mismatch can be a race with a view change. Send our view from the second one on, with
            // exponential backoff.
            if record.disagreements >= 2 && record.disagreements.is_power_of_two() {
                record.members_due = true;
                step.effects.transmit(from);
            }
        } else {
            record.disagreements = 0;
        }
        let digest = Digest::from_heartbeat(buckets, record.peer_digest.as_ref());
        let before = record.peer_digest.replace(digest.clone());
        if let (true, Some(before), [Some(seen_before), Some(seen)]) = (agreed, &before, &record.row_digests)
        {
            let buckets = Digest::stable_differences([before, &digest], [seen_before, seen]);
            if !buckets.is_empty() {
                record.repair_request = Some(buckets);
                step.effects.transmit(from);
            }
        }
        self.republish(step);
    }
}
