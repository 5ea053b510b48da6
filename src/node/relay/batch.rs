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
//! * A batch is annotated, and an annotated one grows, only while every peer can read it. Any peer that was
//!   connected when a broadcast began may get it in a flood.
//! * A router splits a batch whose groups have different holders. Receivers therefore deduplicate individual
//!   broadcasts, not batches.
//!
//! # Thresholds
//!
//! Batching starts at eight broadcasts in flight. No timer is involved, except for a 1 ms fallback in case a task
//! blocks a runtime worker. A broadcast with more than 8 KiB of payload and headers travels alone, behind the held
//! ones. At-most-once broadcasts without headers have batches of their own, from eight unacknowledged frames on a link.
//!
//! If the router cannot reach a holder, the origin sends that holder the whole batch, and limits its batches to one
//! group each for the next 250 ms. Only the holder's own groups then wait for it.

use crate::node::group_list::is_list;
use crate::node::message::MOST_IN_RUN;
use crate::node::published::Status;
use crate::types::{BroadcastId, Peer};

use super::open::{OpenBatch, content_bytes};
use super::origin::{FrameKind, Plan, RouteRequest};
use super::streams::Path;
use super::{Audience, NewCast, Reach, Relay, Wire, World};

/// Maximum bytes of content and group names in a batch. With the header, this stays below the frame size
/// that every transport must accept.
const MAX_BATCH_BYTES: usize = 32 << 10;
/// Maximum bytes of a batched broadcast's payload and headers. A larger one is sent alone, without being copied.
const MAX_BATCHED_CONTENT: usize = 8 << 10;
/// Maximum number of a batched broadcast's headers, whose length fields are not part of its content.
const MAX_BATCHED_HEADERS: usize = 64;

/// Maximum number of batches held on one link. The next broadcast releases them, so a caller that never
/// yields still sends and sees backpressure.
const MAX_HELD_BATCHES: usize = 32;

/// True if the batch is unsealed and has capacity for this broadcast.
pub(super) fn fits(batch: &OpenBatch, cast: &NewCast) -> bool {
    let more = cast.group.as_bytes().len() + content_bytes(&cast.headers, &cast.body);
    !batch.is_sealed() && batch.count() < MOST_IN_RUN && batch.load().bytes + more <= MAX_BATCH_BYTES
}

/// True for a broadcast to the whole group that is small enough for a batch.
pub(super) fn is_small(cast: &NewCast) -> bool {
    cast.audience == Audience::Group
        && !is_list(&cast.group)
        && cast.headers.len() <= MAX_BATCHED_HEADERS
        && content_bytes(&cast.headers, &cast.body) <= MAX_BATCHED_CONTENT
}

/// True if the broadcast needs an annotation in a batch.
pub(super) fn is_annotated(cast: &NewCast) -> bool {
    cast.except.is_some() || !cast.headers.is_empty()
}

impl Relay {
    /// Sends or fails the annotated batches that have waited to learn whether `peer` `reads` them.
    pub(super) fn handle_annotation_support(&mut self, peer: &Peer, reads: bool, wire: &mut impl Wire) {
        let Some(link) = self.link(peer) else { return };
        if link.forwards.iter().any(|frame| frame.cast.annotation_table().is_some()) {
            if reads { self.handle_room(peer, wire) } else { self.fail_relay_target(peer) }
        }
        self.check_annotation_support();
    }

    /// Must be called after each change to the links.
    pub(super) fn check_annotation_support(&mut self) {
        self.may_annotate =
            self.links.iter().all(|link| link.features.is_some_and(|it| it.annotated_batches));
    }

    /// True if an acknowledged broadcast is eligible for batching.
    pub(super) fn is_batchable(&self, cast: &NewCast) -> bool {
        is_small(cast) && (self.may_annotate || !is_annotated(cast))
    }

    /// True if a batch may have to skip `peer`, which a held one cannot do.
    fn is_stalled(&self, peer: &Peer) -> bool {
        self.link(peer).is_some_and(|link| link.stalled)
    }

    /// True if this broadcast may be held or appended to a held batch.
    pub(super) fn may_batch(&self, cast: &NewCast, plan: &Plan) -> bool {
        let first_link = || plan.frames.first().and_then(|(peer, _)| self.link(peer));
        plan.reach == Reach::Targeted
            && self.open_load.count >= self.run_from
            && self.is_batchable(cast)
            && plan.frames.iter().all(|(peer, _)| !self.is_stalled(peer))
            && first_link().is_none_or(|link| link.unsent.len() < MAX_HELD_BATCHES)
    }

    /// Fast path: appends to the newest batch if that is held for a router and ends with the same group.
    /// Skips the ring lookup. The group has no deferred batch then, because that would be newer.
    pub(super) fn append_to_newest(&mut self, cast: &NewCast, world: &impl World) -> Option<BroadcastId> {
        if !self.held || !self.is_batchable(cast) || self.is_lagging(&cast.group) {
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
        let path = last.path;
        let same = world.with_published(|now| now.status == Status::Ready && now.hash == request.hash);
        same.then(|| self.append_if(first, cast, path, |_| true)).flatten()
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
        let may_mix = !self.single_group_batches;
        self.append_if(first, cast, plan.path, |batch| {
            fits(batch, cast) && batch.path == plan.path && (may_mix || *batch.last_group() == cast.group)
        })
    }

    /// Appends to deferred batch `first` if it follows `plan`.
    pub(super) fn append_to_deferred(
        &mut self,
        first: u64,
        cast: &NewCast,
        plan: &Plan,
    ) -> Option<BroadcastId> {
        if !self.is_batchable(cast) {
            return None;
        }
        self.append_if(first, cast, None, |batch| {
            fits(batch, cast) && batch.path == plan.path && batch.follows(plan)
        })
    }

    /// Returns the last batch held for `peer` with the same kind of frame, if its parameters equal `kind`.
    /// Earlier batches are not candidates: appending to one could overtake a broadcast to the same group.
    fn last_held(&self, peer: &Peer, kind: FrameKind) -> Option<u64> {
        let mut late = self.link(peer).filter(|link| link.held)?.unsent.iter().rev();
        let (first, there) = late.find(|(_, there)| there.is_route() == kind.is_route())?;
        (*there == kind).then_some(*first)
    }

    /// Appends to batch `first` if it `accepts` the broadcast.
    fn append_if(
        &mut self,
        first: u64,
        cast: &NewCast,
        path: Option<Path>,
        accepts: impl FnOnce(&OpenBatch) -> bool,
    ) -> Option<BroadcastId> {
        let batch = self.open.get_mut(first).filter(|batch| self.may_annotate || !batch.has_annotations())?;
        if !accepts(batch) {
            return None;
        }
        let load = batch.append(self.next_seq, cast)?;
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
        let id = self.next_id();
        self.next_seq += 1;
        Some(id)
    }

    /// Opens a batch with one broadcast and queues its frames, unsent.
    pub(super) fn hold(&mut self, cast: &NewCast, plan: &Plan, wire: &impl Wire) -> BroadcastId {
        let id = self.next_id();
        let mut open = self.new_batch(cast, plan, wire);
        open.start_batch();
        for (peer, kind) in &plan.frames {
            let Some(link) = self.links.get_mut(peer) else { continue };
            // A link that is waiting for capacity stays in that state, and the batch queues behind its
            // frames.
            link.held |= link.unsent.is_empty();
            link.unsent.push_back((id.seq, *kind));
            self.request_release();
        }
        self.insert_open(open);
        self.note_hot_batch(id.seq);
        self.check_completion(id.seq);
        id
    }

    pub(super) fn request_release(&mut self) {
        self.release_due |= !self.held;
        self.held = true;
    }

    /// Sends the batches that are held for more broadcasts, and gives up the next part of a lost peer's backlog.
    pub fn release(&mut self, wire: &mut impl Wire) {
        self.send_held(wire);
        self.give_up_backlog(wire);
    }

    pub(super) fn send_held(&mut self, wire: &mut impl Wire) {
        if !std::mem::take(&mut self.held) {
            return;
        }
        let holding: Vec<Peer> =
            self.links.iter().filter(|link| link.held).map(|link| link.peer.clone()).collect();
        holding.iter().for_each(|peer| self.handle_room(peer, wire));
    }
}
