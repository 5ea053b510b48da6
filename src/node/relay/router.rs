//! The router's role: forwards a broadcast to the holders of its group and reports the result to the origin.
//!
//! A target that is suspect or disconnected is left to the origin, and so are the later batches that could overtake the
//! origin's copy; see the `order` module. A frame that waits for send capacity is queued instead. The origin's budgets
//! bound that queue, and the router enforces the same limit itself.
//!
//! To save a frame, the router delays the acknowledgement of a single small broadcast until its response, the origin's
//! next frame or the next timer tick.
//!
//! The origin also gets interim results: when some groups of a batch are complete before the others, and when a holder
//! is slow. For a hot group, whose origin sends directly to a cached list of the holders, the router only verifies that
//! list; see the `hot` module.
//!
//! # Invariants
//!
//! * The router responds only after every target has acknowledged or been given up, and the response lets the
//!   origin identify those given up. A targeted response lists the failures. After a flood, it lists the
//!   successes instead, because the origin may have peers that the router does not know.
//! * A queued frame belongs to a relayed batch that still waits for that target.

use bytes::Bytes;

use crate::node::message::{Cast, PeersMark, Routed, RoutedOutcome};
use crate::node::rules::Mutation;
use crate::types::Peer;

use super::decision::{Decision, HolderCounts, Part};
use super::flow::Load;
use super::link::Link;
use super::open::content_bytes;
use super::origin::RouteRequest;
use super::relayed::RelayedBatch;
use super::{Places, Relay, Sent, Wire};

/// The largest broadcast whose acknowledgement waits for its response.
const MAX_UNACKNOWLEDGED_BYTES: usize = 2 << 10;

// Route requests.
impl Relay {
    /// Handles a route request: forwards the batch to the holders, or to all peers if the table cannot be
    /// trusted.
    pub(super) fn route(
        &mut self,
        origin: &Peer,
        metadata: &mut Cast,
        request: RouteRequest,
        decision: &mut Option<Decision>,
        body: &Bytes,
        wire: &mut impl Wire,
    ) {
        // Only the origin may request routing, because the response goes back on the same link.
        if metadata.id.origin != *origin {
            self.drops.violations += 1;
            return;
        }
        let seq = metadata.id.seq;
        let Some(link) = self.link_mut(origin).filter(|link| !link.relayed.contains(seq)) else { return };
        link.relayed.detours_mut().handle_floor(metadata.floor);
        if let Some(mark) = request.sent_to {
            let outcome = self.verify(mark, decision.as_mut());
            return self.reply(origin, Routed { seq, outcome });
        }
        let decision = decision.get_or_insert_with(|| {
            let others = self.links.iter().map(|link| &link.peer).filter(|peer| *peer != origin);
            Decision::flood(others.cloned().collect())
        });
        let mut relayed = self.forward(metadata, body, decision, wire);
        if metadata.at_most_once {
            return;
        }
        if relayed.is_complete() {
            return self.respond(origin, seq, &mut relayed);
        }
        let has_news = relayed.has_slow_target() || (relayed.is_mixed() && relayed.is_partly_delivered());
        if let Some(link) = self.link_mut(origin) {
            // The acknowledgement of a lone small frame can wait for the response. That of a larger one cannot,
            // because the origin's congestion window waits for it.
            let load = relayed.load();
            if load.count == 1 && load.bytes <= MAX_UNACKNOWLEDGED_BYTES {
                relayed.acknowledge_in_response(link.inbox.sole_unacknowledged());
            }
            link.relayed.insert(seq, relayed);
        }
        if has_news {
            self.report_interim(origin, seq);
        }
    }

    /// Answers a hot group's route request: confirms the origin's checksum, or returns the actual holders.
    ///
    /// Without a usable table, the origin has to flood. This node does not flood for it, because forwarded frames could
    /// overtake the origin's direct ones.
    fn verify(&self, mark: PeersMark, decision: Option<&mut Decision>) -> RoutedOutcome {
        let Some(Decision { targets, holders: Some(HolderCounts { nodes, .. }), .. }) = decision else {
            return RoutedOutcome::Flooded { covered: vec![self.me.clone()] };
        };
        let nodes = *nodes;
        let actual: PeersMark = targets.iter().collect();
        if actual == mark || self.rules.breaks(Mutation::HotNotChecked) {
            RoutedOutcome::Targeted { nodes, turns: Vec::new(), failed: Vec::new() }
        } else {
            RoutedOutcome::Holders { nodes, holders: std::mem::take(targets) }
        }
    }

    /// Returns the link to the origin of a batch if the holders that are left to the origin must be recorded as
    /// detours.
    #[inline]
    fn link_with_detours(&self, metadata: &Cast) -> Option<&Link> {
        if metadata.at_most_once || self.rules.breaks(Mutation::ForwardOvertakesResend) {
            return None;
        }
        // This mutation (a deliberate bug that the checkers must find) removes the router's queue. Detours would keep
        // the order without it, and so hide the bug.
        if self.rules.breaks(Mutation::FullQueueSkipsHolder) {
            return None;
        }
        self.link(&metadata.id.origin)
    }

    /// Sends or queues each target's part of a batch.
    fn forward(
        &mut self,
        metadata: &mut Cast,
        body: &Bytes,
        decision: &mut Decision,
        wire: &mut impl Wire,
    ) -> Box<RelayedBatch> {
        let Decision { targets, parts, holders, copies } = decision;
        let count = metadata.lengths.len().max(1);
        let whole = Places::range(0..count);
        let batch_seq = metadata.id.seq;
        let targeted = holders.is_some();
        let load = Load { bytes: content_bytes(&metadata.headers, body), count };
        // A correct origin stays within its total budget. Beyond it, the router keeps no more state or payloads, and
        // reports the targets as failed so that the origin sends to them itself.
        let used = self.link(&metadata.id.origin).map_or(Load::default(), |link| link.relayed.load());
        let limit = self.budget.total(true);
        let may_queue = used.bytes < limit.bytes && !self.rules.breaks(Mutation::FullQueueSkipsHolder);
        let origin_link = self.link_with_detours(metadata);
        let records_detours = origin_link.is_some();
        let has_detours = origin_link.is_some_and(|link| link.relayed.detours().is_active());
        let mut relayed = RelayedBatch::new(metadata, load, holders.take());
        let mut parts = parts.iter_mut();
        for peer in targets.drain(..) {
            let (places, part) = match parts.next() {
                Some(Part { places, frame }) => (*places, frame.as_mut()),
                None => (whole, None),
            };
            let is_detoured = has_detours
                && self
                    .link(&metadata.id.origin)
                    .is_some_and(|link| link.relayed.detours().covers(metadata, places, &peer));
            let (metadata, body) = part.map_or((&mut *metadata, body), |(metadata, body)| (metadata, &*body));
            let link = self.links.get_mut(&peer).filter(|link| !link.suspect);
            if metadata.at_most_once {
                let window = self.budget.at_most_once_bytes();
                if let Some(link) = link
                    && !link.is_backlogged()
                    && link.sent.takes_at_most_once(window)
                    && link.try_forward(metadata, body, targeted, wire) == Sent::Accepted
                {
                    let bytes = metadata.group.as_bytes().len() + content_bytes(&metadata.headers, body);
                    link.sent.push_at_most_once(Load { bytes, count: places.len() });
                } else {
                    self.drops.at_most_once += places.len() as u64;
                }
                continue;
            }
            let queued_copies = if may_queue { Some(&mut *copies) } else { None };
            if let Some(link) = link
                && used.count < limit.count
                && !is_detoured
                && link.forward(metadata, body, targeted, batch_seq, queued_copies, wire)
            {
                link.forwarded += load;
                relayed.add_target(peer, places, self.budget.is_slow(link.forwarded));
                continue;
            }
            if records_detours && let Some(link) = self.links.get_mut(&metadata.id.origin) {
                relayed.add_detours(places, Some(&peer), link.relayed.detours_mut());
            }
            relayed.add_failed(peer, places);
        }
        if !targeted
            && records_detours
            && let Some(link) = self.links.get_mut(&metadata.id.origin)
        {
            // After a flood, the origin also sends to those of its peers that this node has not met yet.
            relayed.add_detours(Places::ALL, None, link.relayed.detours_mut());
        }
        relayed
    }

    /// Tries to send the oldest queued frame for `peer`. Returns `false` if there is none or no capacity.
    pub(super) fn send_queued_forward(&mut self, peer: &Peer, wire: &mut impl Wire) -> bool {
        self.link_mut(peer).is_some_and(|link| link.send_queued_forward(wire))
    }
}

// Results.
impl Relay {
    /// Handles a target's acknowledgement of its frame, except for the broadcasts at `pending` in it.
    pub(super) fn handle_target_ack(&mut self, origin: &Peer, seq: u64, by: &Peer, pending: Places) {
        let Some(relayed) = self.link_mut(origin).and_then(|link| link.relayed.get_mut(seq)) else { return };
        let Some(ack) = relayed.handle_ack(by, pending) else { return };
        if ack.is_target_done {
            let has_responded = self.remove_target(origin, seq, by);
            if has_responded {
                return;
            }
        }
        if ack.has_news {
            self.report_interim(origin, seq);
        }
    }

    /// Marks a suspect or disconnected peer as failed in every relayed batch that waits for it.
    pub(super) fn fail_relay_target(&mut self, peer: &Peer) {
        if let Some(link) = self.link_mut(peer) {
            link.discard_forwards();
        }
        let mut affected = Vec::new();
        for link in self.links.iter_mut() {
            for seq in link.relayed.fail_target(peer) {
                affected.push((link.peer.clone(), seq));
            }
        }
        for (origin, seq) in affected {
            self.remove_target(&origin, seq, peer);
        }
    }

    /// Discards the batches of an origin whose link has closed. If the origin is alive, it sends them to all its peers
    /// itself.
    pub(super) fn forget_origin(&mut self, closed: &Link) {
        for (_, relayed) in closed.relayed.iter() {
            for target in relayed.awaited_peers() {
                if let Some(link) = self.links.get_mut(target) {
                    link.forwarded -= relayed.load();
                }
            }
        }
        for link in self.links.iter_mut() {
            self.drops.orphaned += link.discard_forwards_of(&closed.peer);
        }
    }

    /// Accounts for a target that a batch no longer waits for. Responds and returns `true` if it was the last.
    fn remove_target(&mut self, origin: &Peer, seq: u64, target: &Peer) -> bool {
        let Some(link) = self.links.get_mut(origin) else { return false };
        let Some(relayed) = link.relayed.get(seq) else { return false };
        let load = relayed.load();
        let was_last = relayed.is_complete();
        if was_last && let Some(mut relayed) = link.relayed.remove(seq) {
            self.respond(origin, seq, &mut relayed);
        }
        if let Some(link) = self.link_mut(target) {
            link.forwarded -= load;
        }
        was_last
    }

    /// Schedules an interim result for batch `seq`.
    fn report_interim(&mut self, origin: &Peer, seq: u64) {
        if let Some(link) = self.link_mut(origin) {
            link.relayed.schedule_interim(seq);
            self.wake(origin);
        }
    }

    /// Sends the result of a batch. A failed holder gets the whole batch from the origin, so a last interim result
    /// first completes the groups that it does not hold.
    fn respond(&mut self, origin: &Peer, seq: u64, relayed: &mut RelayedBatch) {
        let partly_failed = relayed.has_failed_target() && relayed.is_partly_delivered();
        if partly_failed && let Some(link) = self.link_mut(origin) {
            link.relayed.push_last_interim(seq, relayed);
        }
        let outcome = relayed.take_outcome(&self.me);
        self.reply(origin, Routed { seq, outcome });
    }

    /// Queues a response for `origin`.
    fn reply(&mut self, origin: &Peer, answer: Routed) {
        if let Some(link) = self.link_mut(origin) {
            link.relayed.push_answer(answer);
            self.wake(origin);
        }
    }
}
