//! Batching: under load, consecutive broadcasts with the same path share one frame.
//!
//! A batch needs one frame per hop, one open entry, one acknowledgement and one table lookup per group. Like
//! Nagle's algorithm, batching starts only when earlier broadcasts are unacknowledged, so an idle node adds
//! no latency.
//!
//! The first broadcast of a batch is held: it has its sequence number and waits in the `unsent` queues of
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

use super::flow::LinkWindow;
use super::link::Link;
use super::open::{OpenBatch, content_bytes};
use super::origin::{FrameKind, Plan, RouteRequest};
use super::outputs::Outputs;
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
pub(super) fn fits(batch: &OpenBatch, broadcast: &NewCast) -> bool {
    let added_bytes = broadcast.group.as_bytes().len() + content_bytes(&broadcast.headers, &broadcast.body);
    !batch.is_sealed() && batch.count() < MOST_IN_RUN && batch.load().bytes + added_bytes <= MAX_BATCH_BYTES
}

/// True for a broadcast to the whole group that is small enough for a batch.
pub(super) fn is_small(broadcast: &NewCast) -> bool {
    broadcast.audience == Audience::Group
        && !is_list(&broadcast.group)
        && broadcast.headers.len() <= MAX_BATCHED_HEADERS
        && content_bytes(&broadcast.headers, &broadcast.body) <= MAX_BATCHED_CONTENT
}

/// True if the broadcast needs an annotation in a batch.
pub(super) fn is_annotated(broadcast: &NewCast) -> bool {
    broadcast.except.is_some() || !broadcast.headers.is_empty()
}

/// The conditions under which the origin batches its broadcasts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Batching {
    threshold: usize,
    /// True if a batch has been held since the last [`Relay::release`].
    held: bool,
    /// Restricts batches to a single group until the next timer tick. Set when a router fails to reach a
    /// holder of a mixed batch: the origin then has to send it the whole batch, including groups that it does
    /// not hold.
    single_group_batches: bool,
}

impl Batching {
    pub(super) fn new(threshold: usize) -> Self {
        Self { threshold, held: false, single_group_batches: false }
    }

    /// The number of unacknowledged broadcasts, or of at-most-once frames on a link, at which batching starts.
    pub(super) fn threshold(&self) -> usize {
        self.threshold
    }

    /// True if a call of [`Relay::release`] is pending for held batches.
    pub(super) fn is_holding(&self) -> bool {
        self.held
    }

    /// Records that a batch is held. The first one since the last release requests the next release.
    pub(super) fn hold(&mut self, outputs: &mut Outputs) {
        if !self.held {
            outputs.request_release();
        }
        self.held = true;
    }

    /// Limits batches to one group each until the next timer tick.
    pub(super) fn stop_mixing_groups(&mut self) {
        self.single_group_batches = true;
    }

    pub(super) fn handle_tick(&mut self) {
        self.single_group_batches = false;
    }
}

impl Relay {
    /// True if this broadcast may be held or appended to a held batch.
    pub(super) fn may_batch(&self, broadcast: &NewCast, plan: &Plan) -> bool {
        let first_link = || plan.frames.first().and_then(|(peer, _)| self.link(peer));
        // A batch may have to skip a stalled peer, one that has been suspect for too long. A held batch cannot, because
        // it is queued on its links at once.
        let is_stalled = |peer: &Peer| self.link(peer).is_some_and(Link::is_stalled);
        plan.reach == Reach::Targeted
            && self.open.load().count >= self.batching.threshold
            && is_small(broadcast)
            && plan.frames.iter().all(|(peer, _)| !is_stalled(peer))
            && first_link().is_none_or(|link| link.unsent.len() < MAX_HELD_BATCHES)
    }

    /// Fast path: appends to the newest batch if that is held for a router and ends with the same group.
    /// Skips the ring lookup. The group has no deferred batch then, because that would be newer.
    pub(super) fn append_to_newest(
        &mut self,
        broadcast: &NewCast,
        world: &impl World,
    ) -> Option<BroadcastId> {
        if !self.batching.held || !is_small(broadcast) || self.is_lagging(&broadcast.group) {
            return None;
        }
        let (first, last) = self.open.last()?;
        if !fits(last, broadcast) || *last.last_group() != broadcast.group {
            return None;
        }
        // An unchanged view implies the same router, which looks up the holders only when the batch arrives.
        let link = self.link(&last.receivers.router()?.peer)?;
        let (_, FrameKind::Route(request)) = link.unsent.back().filter(|(seq, _)| *seq == first)? else {
            return None;
        };
        let mut windows = last.receivers.iter().filter_map(|to| self.link(&to.peer)?.window.as_ref());
        if !windows.all(LinkWindow::has_space) {
            return None;
        }
        let path = last.path;
        let is_same_view =
            world.with_published(|now| now.status == Status::Ready && now.hash == request.hash);
        if !is_same_view {
            return None;
        }
        self.append_if(first, broadcast, path, |_| true)
    }

    /// Appends to a held batch that follows `plan`, which was just computed for this broadcast. Any other batch
    /// could miss a member that has joined since it was started.
    pub(super) fn append_to_held(&mut self, broadcast: &NewCast, plan: &Plan) -> Option<BroadcastId> {
        let first = match plan.router() {
            // A group whose holders this node sends to directly has its own batch, because other batches go to other
            // holders.
            Some((_, RouteRequest { sent_to: Some(_), .. })) => self.hot.held_batch(&broadcast.group)?,
            Some((router, request)) => self.last_held(router, FrameKind::Route(request))?,
            None => {
                let mut held = plan.frames.iter().map(|(peer, kind)| self.last_held(peer, *kind));
                let first = held.next()??;
                let is_last_on_all_links = held.all(|other| other == Some(first));
                if !is_last_on_all_links || !self.open.get(first)?.follows(plan) {
                    return None;
                }
                first
            }
        };
        let may_mix = !self.batching.single_group_batches;
        self.append_if(first, broadcast, plan.path, |batch| {
            fits(batch, broadcast)
                && batch.path == plan.path
                && (may_mix || *batch.last_group() == broadcast.group)
        })
    }

    /// Appends to deferred batch `first` if it follows `plan`.
    pub(super) fn append_to_deferred(
        &mut self,
        first: u64,
        broadcast: &NewCast,
        plan: &Plan,
    ) -> Option<BroadcastId> {
        if !is_small(broadcast) {
            return None;
        }
        self.append_if(first, broadcast, None, |batch| {
            fits(batch, broadcast) && batch.path == plan.path && batch.follows(plan)
        })
    }

    /// Returns the last batch held for `peer` with the same kind of frame, if its parameters equal `kind`.
    /// Earlier batches are not candidates: appending to one could overtake a broadcast to the same group.
    fn last_held(&self, peer: &Peer, kind: FrameKind) -> Option<u64> {
        let link = self.link(peer).filter(|link| link.held)?;
        let (first, held_kind) =
            link.unsent.iter().rfind(|(_, other)| other.is_route() == kind.is_route())?;
        if *held_kind == kind { Some(*first) } else { None }
    }

    /// Appends the broadcast to batch `first` if `accepts` returns `true` for that batch, and returns its id. `path`
    /// is `None` for a deferred batch.
    fn append_if(
        &mut self,
        first: u64,
        broadcast: &NewCast,
        path: Option<Path>,
        accepts: impl FnOnce(&OpenBatch) -> bool,
    ) -> Option<BroadcastId> {
        let (batch, load) = self.open.append_if(first, self.next_seq, broadcast, accepts)?;
        for receiver in batch.receivers.iter().filter(|receiver| receiver.charged) {
            if let Some(link) = self.links.get_mut(&receiver.peer) {
                link.charged += load;
                if let Some(window) = &mut link.window {
                    window.handle_held(load);
                }
            }
        }
        self.streams.add(&broadcast.group, broadcast.body.len(), path);
        let id = self.next_id();
        self.next_seq += 1;
        Some(id)
    }

    /// Opens a batch with one broadcast and queues its frames, unsent.
    pub(super) fn hold(&mut self, broadcast: &NewCast, plan: &Plan, wire: &impl Wire) -> BroadcastId {
        let id = self.next_id();
        let mut open = self.new_batch(broadcast, plan, wire);
        open.start_batch();
        for (peer, kind) in &plan.frames {
            let Some(link) = self.links.get_mut(peer) else { continue };
            // A link that is waiting for capacity stays in that state, and the batch queues behind its
            // frames.
            link.held |= link.unsent.is_empty();
            link.unsent.push_back((id.seq, *kind));
            if let Some(window) = &mut link.window {
                window.handle_held(open.load());
            }
            self.batching.hold(&mut self.outputs);
        }
        self.insert_open(open);
        self.note_hot_batch(id.seq);
        self.check_completion(id.seq);
        id
    }

    /// Sends the batches that are held for more broadcasts, and stops waiting for a disconnected peer in a bounded
    /// number of the batches that it has not acknowledged.
    pub(crate) fn release(&mut self, wire: &mut impl Wire) {
        self.send_held(wire);
        self.give_up_backlog(wire);
    }

    /// Sends the held batches on all links.
    pub(super) fn send_held(&mut self, wire: &mut impl Wire) {
        if !std::mem::take(&mut self.batching.held) {
            return;
        }
        for peer in &self.links.peers_where(|link| link.held) {
            self.handle_room(peer, wire);
        }
    }
}
