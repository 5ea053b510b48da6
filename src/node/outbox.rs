//! Per-connection queues for claims, retractions, their acknowledgements and `NotHeld` reports.
//!
//! A `NotHeld` report tells a router that its row for this node is stale. A *call* is one `Claims` message.
//!
//! Claims are batched into requests and retransmitted until acknowledged; duplicates are harmless, because
//! row writes are idempotent. Retractions are only tracked here: on a timeout, the claim shard reissues them.
//! Both have a window that limits the unacknowledged messages, and both are split by size to fit the
//! transport's frame limit.
//!
//! An outbox is dropped with its connection. The view change that follows reissues the pending claims and retractions.

use std::collections::VecDeque;

use crate::types::{Group, NodeId, Peer, VecMap};

use super::Time;
use super::hashing::shrink_queue;
use super::message::Message;

/// Maximum number of claims in one message. Long group names lower it.
const CLAIMS_PER_CALL: usize = 256;
/// Maximum number of unacknowledged `Claims` messages.
const CALLS_IN_FLIGHT: usize = 32;
/// Maximum number of unacknowledged retraction batches.
const RETRACTS_IN_FLIGHT: usize = 32;
/// Capacity of each queue of acknowledgements and `NotHeld` reports, for a peer that stops reading. Dropping
/// the excess is safe: the peer retransmits its request, and a stale row is reported again at its next use.
const MAX_QUEUED_REPLIES: usize = 4096;
/// Maximum number of acknowledgements in one message.
const ACKS_PER_MESSAGE: usize = 1024;

/// An unacknowledged `Claims` message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Call {
    claims: Vec<(Group, u64)>,
    sent: Time,
}

/// An unsent batch of retractions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct QueuedRetract {
    version: u64,
    /// The index of the claim shard that issued the batch, and that must get its acknowledgement.
    shard: usize,
    groups: Vec<Group>,
}

/// An unacknowledged batch of retractions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct SentRetract {
    shard: usize,
    sent: Time,
}

/// The outboxes of all connected peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Outboxes(VecMap<NodeId, Outbox>);

impl Outboxes {
    /// Creates an empty outbox for a new connection.
    pub(crate) fn open(&mut self, peer: &Peer, slot: u32) {
        self.0.insert(peer.node.clone(), Outbox::new(peer.clone(), slot));
    }

    /// Drops the outbox of this exact incarnation, with its queued messages.
    pub(crate) fn close(&mut self, peer: &Peer) {
        if self.get_mut(peer).is_some() {
            self.0.remove(&peer.node);
        }
    }

    /// Returns the outbox of `peer` if this exact incarnation is connected.
    pub(crate) fn get_mut(&mut self, peer: &Peer) -> Option<&mut Outbox> {
        self.0.get_mut(&peer.node).filter(|outbox| outbox.peer == *peer)
    }

    /// Schedules the retransmissions that are due, and returns the peers with messages to send.
    pub(crate) fn handle_timeout(&mut self, now: Time, timeout: Time) -> Vec<Peer> {
        let mut pending = Vec::new();
        for outbox in self.0.values_mut() {
            outbox.handle_timeout(now, timeout);
            if outbox.has_pending() {
                pending.push(outbox.peer.clone());
            }
        }
        pending
    }

    /// Total length of all queues, for leak checks.
    pub(crate) fn footprint(&self) -> usize {
        self.0.values().map(Outbox::footprint).sum()
    }
}

/// The queues for one connected peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Outbox {
    peer: Peer,
    slot: u32,
    /// Unsent claims, as `(group, version)`.
    claims: VecDeque<(Group, u64)>,
    /// Unacknowledged `Claims` messages, by request id.
    calls: VecMap<u64, Call>,
    /// Ids of the calls that are due for retransmission.
    retransmit: VecDeque<u64>,
    next_call: u64,
    claim_acks: Vec<u64>,
    retracts: VecDeque<QueuedRetract>,
    /// Unacknowledged retraction batches, by version.
    retracts_in_flight: VecMap<u64, SentRetract>,
    retract_acks: Vec<u64>,
    not_held: VecDeque<(Group, u64)>,
}

// Getters.
impl Outbox {
    pub(crate) fn new(peer: Peer, slot: u32) -> Self {
        Self {
            peer,
            slot,
            claims: VecDeque::new(),
            calls: VecMap::new(),
            retransmit: VecDeque::new(),
            next_call: 1,
            claim_acks: Vec::new(),
            retracts: VecDeque::new(),
            retracts_in_flight: VecMap::new(),
            retract_acks: Vec::new(),
            not_held: VecDeque::new(),
        }
    }

    /// True if a message is queued and its window allows sending it.
    pub(crate) fn has_pending(&self) -> bool {
        !self.claim_acks.is_empty()
            || !self.retract_acks.is_empty()
            || !self.retransmit.is_empty()
            || !self.not_held.is_empty()
            || (!self.claims.is_empty() && self.calls.len() < CALLS_IN_FLIGHT)
            || (!self.retracts.is_empty() && self.retracts_in_flight.len() < RETRACTS_IN_FLIGHT)
    }

    /// Total length of the queues, for leak checks.
    pub(crate) fn footprint(&self) -> usize {
        self.claims.len()
            + self.calls.values().map(|c| c.claims.len()).sum::<usize>()
            + self.claim_acks.len()
            + self.retracts.len()
            + self.retracts_in_flight.len()
            + self.retract_acks.len()
            + self.not_held.len()
    }
}

// Commands.
impl Outbox {
    pub(crate) fn claim(&mut self, group: Group, version: u64) {
        self.claims.push_back((group, version));
    }

    pub(crate) fn retract(&mut self, version: u64, shard: usize, groups: Vec<Group>) {
        self.retracts.push_back(QueuedRetract { version, shard, groups });
    }

    pub(crate) fn acknowledge_claims(&mut self, call: u64) {
        if self.claim_acks.len() < MAX_QUEUED_REPLIES {
            self.claim_acks.push(call);
        }
    }

    pub(crate) fn acknowledge_retract(&mut self, version: u64) {
        if self.retract_acks.len() < MAX_QUEUED_REPLIES {
            self.retract_acks.push(version);
        }
    }

    pub(crate) fn not_held(&mut self, group: Group, version: u64) {
        if self.not_held.len() < MAX_QUEUED_REPLIES {
            self.not_held.push_back((group, version));
        }
    }
}

// Inputs.
impl Outbox {
    /// Completes the acknowledged calls and returns their claims. Unknown ids are ignored.
    pub(crate) fn claims_acknowledged(&mut self, calls: &[u64]) -> Vec<(Group, u64)> {
        let mut claims = Vec::new();
        for call in calls {
            if let Some(done) = self.calls.remove(call) {
                claims.extend(done.claims);
            }
        }
        claims
    }

    /// Completes a retraction batch and returns the index of its claim shard.
    pub(crate) fn retract_acknowledged(&mut self, version: u64) -> Option<usize> {
        self.retracts_in_flight.remove(&version).map(|batch| batch.shard)
    }

    /// Schedules the retransmission of calls that have been unacknowledged for `timeout`.
    pub(crate) fn handle_timeout(&mut self, now: Time, timeout: Time) {
        for (id, call) in &mut self.calls {
            if call.sent.saturating_add(timeout) <= now && now > call.sent {
                call.sent = now;
                if !self.retransmit.contains(id) {
                    self.retransmit.push_back(*id);
                }
            }
        }
        // Only free the window slot: the claim shard reissues an expired batch under a new version.
        self.retracts_in_flight
            .retain(|_, batch| batch.sent.saturating_add(timeout) > now || now <= batch.sent);
        shrink_queue(&mut self.claims);
        shrink_queue(&mut self.retracts);
        shrink_queue(&mut self.not_held);
    }
}

// Outputs.
impl Outbox {
    /// Returns the next message, with about `bytes` bytes of group names at most. Acknowledgements go first,
    /// because joins on the peer wait for them.
    pub(crate) fn poll(&mut self, now: Time, bytes: usize) -> Option<Message> {
        if !self.claim_acks.is_empty() {
            let count = self.claim_acks.len().min(ACKS_PER_MESSAGE);
            return Some(Message::ClaimsAck { calls: self.claim_acks.drain(..count).collect() });
        }
        if !self.retract_acks.is_empty() {
            let count = self.retract_acks.len().min(ACKS_PER_MESSAGE);
            return Some(Message::RetractAck { versions: self.retract_acks.drain(..count).collect() });
        }
        while let Some(id) = self.retransmit.pop_front() {
            if let Some(call) = self.calls.get(&id) {
                return Some(Message::Claims { call: id, claims: call.claims.clone() });
            }
        }
        if !self.claims.is_empty() && self.calls.len() < CALLS_IN_FLIGHT {
            let count =
                groups_per_message(self.claims.iter().map(|(group, _)| group), CLAIMS_PER_CALL, bytes);
            let claims: Vec<_> = self.claims.drain(..count).collect();
            let call = self.next_call;
            self.next_call += 1;
            self.calls.insert(call, Call { claims: claims.clone(), sent: now });
            return Some(Message::Claims { call, claims });
        }
        if self.retracts_in_flight.len() < RETRACTS_IN_FLIGHT
            && let Some(QueuedRetract { version, shard, groups }) = self.retracts.pop_front()
        {
            self.retracts_in_flight.insert(version, SentRetract { shard, sent: now });
            return Some(Message::Retract { version, groups });
        }
        if !self.not_held.is_empty() {
            let count =
                groups_per_message(self.not_held.iter().map(|(group, _)| group), MAX_QUEUED_REPLIES, bytes);
            return Some(Message::NotHeld { groups: self.not_held.drain(..count).collect() });
        }
        None
    }
}

/// Upper estimate of the bytes that a length prefix and a version add to each group name.
const NAME_OVERHEAD_BYTES: usize = 16;

/// Returns how many of `groups` go into one message: at most `max` and about `bytes` bytes, but at least one.
pub(super) fn groups_per_message<'a>(
    groups: impl Iterator<Item = &'a Group>,
    max: usize,
    bytes: usize,
) -> usize {
    let mut size = 0usize;
    let mut count = 0;
    for group in groups.take(max) {
        size = size.saturating_add(group.as_bytes().len() + NAME_OVERHEAD_BYTES);
        if size > bytes {
            break;
        }
        count += 1;
    }
    count.max(1)
}

/// Tests of message splitting.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    // Guards against splitting by count alone. A transport with a frame limit would drop the oversized
    // message on every retransmission.
    #[test]
    fn long_names_travel_in_several_messages() {
        let peer = Peer::new(NodeId::new("b").unwrap(), Incarnation::MIN);
        let mut outbox = Outbox::new(peer, 1);
        let long = |number: usize| Group::from(format!("{number:01000}"));
        for number in 0..10 {
            outbox.claim(long(number), number as u64);
            outbox.not_held(long(number), number as u64);
        }
        let mut sizes = Vec::new();
        while let Some(message) = outbox.poll(Time::ZERO, 3100) {
            sizes.push(match message {
                Message::Claims { claims, .. } => claims.len(),
                Message::NotHeld { groups } => groups.len(),
                other => panic!("{other:?}"),
            });
        }
        assert_eq!(sizes, [3, 3, 3, 1, 3, 3, 3, 1]);
        let one = [long(1)];
        assert_eq!(groups_per_message(one.iter(), 256, 10), 1, "an oversized name must be sent alone");
    }
}
