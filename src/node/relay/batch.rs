//! Batching: under load, consecutive broadcasts with the same path share one frame.
//!
//! A batch needs one frame per hop, one open entry, one acknowledgement and one table lookup per group. Like
//! Nagle's algorithm, batching starts only when earlier broadcasts are unacknowledged, so an idle node adds
//! no latency.
//!
//! The first broadcast of a batch is *held*: it has its sequence number and waits in the `unsent` queues of
//! its links. Later ones are appended until the driver calls [`Relay::release`], which it does after yielding
//! to the other runnable tasks. A batch thus never waits for a broadcast that may not come.
//!
//! # Invariants
//!
//! * A broadcast is appended only if it would take the same path on its own: the same router and view hash,
//!   or the same targets. Otherwise it could follow a routing decision that predates a completed join.
//! * Appending never lets a broadcast overtake an earlier one to the same group.
//! * A router splits a batch whose groups have different holders. Receivers therefore deduplicate individual
//!   broadcasts, not batches.

use crate::node::message::MOST_IN_RUN;
use crate::node::published::Status;
use crate::types::{BroadcastId, Peer};

use super::open::OpenBatch;
use super::origin::{FrameKind, Plan, RouteRequest};
use super::streams::Path;
use super::{Audience, NewCast, Reach, Relay, Wire, World};

/// Maximum bytes of payloads and group names in a batch. With the header, this stays below the frame size
/// that every transport must accept.
const MAX_BATCH_BYTES: usize = 32 << 10;
/// Maximum payload size in bytes for batching. A larger payload is sent alone, without being copied.
const MAX_BATCHED_PAYLOAD: usize = 2 << 10;

/// Maximum number of batches held on one link. The next broadcast releases them, so a caller that never
/// yields still sends and sees backpressure.
const MAX_HELD_BATCHES: usize = 32;

/// True if the batch is unsealed and has capacity for this broadcast.
fn fits(batch: &OpenBatch, cast: &NewCast) -> bool {
    let more = cast.group.as_bytes().len() + cast.body.len();
    !batch.is_sealed() && batch.count() < MOST_IN_RUN && batch.load().bytes + more <= MAX_BATCH_BYTES
}

/// True if a broadcast is eligible for batching: small, acknowledged, for the whole group, and without
/// headers or an excluded member.
pub(super) fn is_batchable(cast: &NewCast) -> bool {
    !cast.at_most_once
        && cast.audience == Audience::Group
        && cast.except.is_none()
        && cast.headers.is_empty()
        && cast.body.len() <= MAX_BATCHED_PAYLOAD
}

impl Relay {
    /// True if this broadcast may be held or appended to a held batch.
    pub(super) fn may_batch(&self, cast: &NewCast, plan: &Plan) -> bool {
        let first_link = plan.frames.first().and_then(|(peer, _)| self.link(peer));
        plan.reach == Reach::Targeted
            && self.open_load.count >= self.run_from
            && is_batchable(cast)
            && first_link.is_none_or(|link| link.unsent.len() < MAX_HELD_BATCHES)
    }

    /// Fast path: appends to the newest batch if that is held for a router and ends with the same group.
    /// Skips the ring lookup. The group has no deferred batch then, because that would be newer.
    pub(super) fn append_to_newest(&mut self, cast: &NewCast, world: &impl World) -> Option<BroadcastId> {
        if !self.held || !is_batchable(cast) {
            return None;
        }
        let (first, last) = self.open.last()?;
        if !fits(last, cast) || *last.last_group() != cast.group {
            return None;
        }
        // An unchanged view implies the same router, which looks up the holders only when the batch arrives.
        let link = self.link(&last.receivers.router()?.peer)?;
        let (_, FrameKind::Route(request)) = link.unsent.back().filter(|(seq, _)| *seq == first)? else {
            return None;
        };
        let path = match request.sent_to {
            Some(_) => Path::Verified(link.session, request.hash),
            None => Path::Forwarded(link.session),
        };
        let same = world.with_published(|now| now.status == Status::Ready && now.hash == request.hash);
        same.then(|| self.append(first, cast, Some(path))).flatten()
    }

    /// Appends to a held batch that follows `plan`, which was just computed for this broadcast. Any other batch
    /// could miss a member that has joined since it was started.
    pub(super) fn append_to_held(&mut self, cast: &NewCast, plan: &Plan) -> Option<BroadcastId> {
        let first = match plan.router() {
            // A hot group has its own batch, because other batches go to other holders.
            Some((_, RouteRequest { sent_to: Some(_), .. })) => self.hot.get(&cast.group)?.batch?,
            Some((router, request)) => self.last_held(router, FrameKind::Route(request))?,
            None => {
                let mut held = plan.frames.iter().map(|(peer, kind)| self.last_held(peer, *kind));
                let first = held.next()??;
                let same = held.all(|other| other == Some(first)) && self.open.get(first)?.follows(plan);
                same.then_some(first)?
            }
        };
        let batch = self.open.get(first)?;
        if !fits(batch, cast) || (self.single_group_batches && *batch.last_group() != cast.group) {
            return None;
        }
        self.append(first, cast, plan.path)
    }

    /// Appends to deferred batch `first` if it follows `plan`.
    pub(super) fn append_to_deferred(
        &mut self,
        first: u64,
        cast: &NewCast,
        plan: &Plan,
    ) -> Option<BroadcastId> {
        let batch = self.open.get(first)?;
        let may = is_batchable(cast) && fits(batch, cast) && batch.follows(plan);
        may.then(|| self.append(first, cast, None)).flatten()
    }

    /// Returns the last batch held for `peer` with the same kind of frame, if its parameters equal `kind`.
    /// Earlier batches are not candidates: appending to one could overtake a broadcast to the same group.
    fn last_held(&self, peer: &Peer, kind: FrameKind) -> Option<u64> {
        let is_route = |kind| matches!(kind, FrameKind::Route(_));
        let mut late = self.link(peer).filter(|link| link.held)?.unsent.iter().rev();
        let (first, there) = late.find(|(_, there)| is_route(*there) == is_route(kind))?;
        (*there == kind).then_some(*first)
    }

    fn append(&mut self, first: u64, cast: &NewCast, path: Option<Path>) -> Option<BroadcastId> {
        let id = self.next_id();
        let batch = self.open.get_mut(first)?;
        let load = batch.append(id.seq, cast)?;
        for receiver in batch.receivers.iter().filter(|receiver| receiver.charged) {
            if let Some(link) = self.links.get_mut(&receiver.peer) {
                link.charged += load;
            }
        }
        if batch.deferred {
            self.deferred_load += load;
        }
        self.open_load += load;
        self.streams.add(&cast.group, cast.body.len(), path);
        self.next_seq += 1;
        Some(id)
    }

    /// Opens a batch with one broadcast and queues its frames, unsent.
    pub(super) fn hold(&mut self, cast: NewCast, plan: &Plan) -> BroadcastId {
        let id = self.next_id();
        let mut open = OpenBatch::new(cast, id.clone(), plan);
        open.start_batch();
        for (peer, kind) in &plan.frames {
            let Some(link) = self.links.get_mut(peer) else { continue };
            // A link that is waiting for capacity stays in that state, and the batch queues behind its
            // frames.
            link.held |= link.unsent.is_empty();
            link.unsent.push_back((id.seq, *kind));
            self.release_due |= !self.held;
            self.held = true;
        }
        self.insert_open(open, plan.path);
        self.note_hot_batch(id.seq);
        self.check_completion(id.seq);
        id
    }

    /// Sends the batches that are held for more broadcasts.
    pub fn release(&mut self, wire: &mut impl Wire) {
        if !std::mem::take(&mut self.held) {
            return;
        }
        let holding: Vec<Peer> =
            self.links.iter().filter(|link| link.held).map(|link| link.peer.clone()).collect();
        holding.iter().for_each(|peer| self.handle_room(peer, wire));
    }
}
