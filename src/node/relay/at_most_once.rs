//! At-most-once broadcasts at their origin: one attempt per peer, with no retention and no receipt.
//!
//! They are batched like acknowledged ones, but separately for each link, because no batch outlives its frame. A link
//! holds back at most two batches for more broadcasts: one that the peer is to forward as router, and one that it is to
//! deliver. They are sent before its `unsent` queue of acknowledged broadcasts.

use super::batch::{fits, is_annotated, is_small};
use super::flow::Blocker;
use super::link::Link;
use super::open::OpenBatch;
use super::origin::{FrameKind, Plan, load_of};
use super::{NewCast, Relay, Sent, Wire, World};
use crate::types::{BroadcastId, Peer};

impl Relay {
    /// Sends or holds an at-most-once broadcast. Only congestion or a full link to the router refuses it.
    pub(super) fn send_at_most_once(
        &mut self,
        broadcast: &NewCast,
        waited_for: Option<&Peer>,
        world: &impl World,
        wire: &mut impl Wire,
    ) -> Result<BroadcastId, Blocker> {
        let mut plan = self.plan(broadcast, None, world);
        self.link_congestion(&broadcast.group, load_of(broadcast), &plan, waited_for, wire)?;
        if let Some((router, request)) = plan.router() {
            match self.offer(broadcast, &plan, router, FrameKind::Route(request), wire) {
                Sent::Accepted => plan.frames.clear(),
                Sent::Busy => return Err(Blocker::AtMostOnce(router.clone())),
                Sent::NoLink => plan = self.plan_flood(),
            }
        }
        let mut dropped = plan.unreachable.len();
        for (peer, kind) in &plan.frames {
            if self.offer(broadcast, &plan, peer, *kind, wire) != Sent::Accepted {
                dropped += 1;
            }
        }
        self.drops.at_most_once += dropped as u64;
        let id = self.next_id();
        self.next_seq += 1;
        Ok(id)
    }

    /// Sends `broadcast` to one peer under the next sequence number, or adds it to a batch of that link. The caller
    /// consumes the number.
    fn offer(
        &mut self,
        broadcast: &NewCast,
        plan: &Plan,
        peer: &Peer,
        kind: FrameKind,
        wire: &mut impl Wire,
    ) -> Sent {
        // Queued and held frames must not be overtaken.
        if self.link(peer).is_some_and(|link| link.held && !link.unsent.is_empty()) {
            self.handle_room(peer, wire);
        }
        let Some(link) = self.links.get_mut(peer) else { return Sent::NoLink };
        if !link.unsent.is_empty() || !link.sent.takes_at_most_once(self.budget.at_most_once_bytes()) {
            return Sent::Busy;
        }
        let batchable = is_small(broadcast) && !is_annotated(broadcast);
        let mut held = link.at_most_once_batches.iter_mut();
        let must_flush = match held.find(|(other, _)| other.is_route() == kind.is_route()) {
            Some((other, batch)) if batchable && *other == kind && fits(batch, broadcast) => {
                batch.append(self.next_seq, broadcast);
                return Sent::Accepted;
            }
            earlier => earlier.is_some(),
        };
        let hold = batchable && link.unconfirmed() >= self.batching.threshold() as u64;
        if (must_flush || !hold) && !self.flush_at_most_once(peer, wire) {
            return Sent::Busy;
        }
        let mut batch = OpenBatch::new(broadcast, self.next_id(), plan);
        let floor = self.low_watermark();
        let Some(link) = self.links.get_mut(peer) else { return Sent::NoLink };
        if !hold {
            return batch.send(link, floor, kind, wire);
        }
        batch.start_batch();
        link.at_most_once_batches.push((kind, batch));
        link.held = true;
        self.batching.hold(&mut self.outputs);
        Sent::Accepted
    }

    /// Sends the link's at-most-once batches. Returns `false` if the transport lacks capacity for some.
    pub(super) fn flush_at_most_once(&mut self, peer: &Peer, wire: &mut impl Wire) -> bool {
        let floor = self.low_watermark();
        let Some(link) = self.links.get_mut(peer) else { return true };
        while !link.at_most_once_batches.is_empty() {
            let (kind, mut batch) = link.at_most_once_batches.remove(0);
            match batch.send(link, floor.min(batch.cast.id.seq), kind, wire) {
                Sent::Accepted => {}
                Sent::NoLink => self.drops.at_most_once += batch.count() as u64,
                Sent::Busy => {
                    link.at_most_once_batches.insert(0, (kind, batch));
                    return false;
                }
            }
        }
        true
    }

    /// Counts the batches of a closed link as dropped.
    pub(super) fn drop_at_most_once(&mut self, closed: &Link) {
        let counts = closed.at_most_once_batches.iter().map(|(_, batch)| batch.count() as u64);
        self.drops.at_most_once += counts.sum::<u64>();
    }
}
