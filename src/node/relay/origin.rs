//! The origin's role: admits a broadcast, chooses its path and sends it.
//!
//! ```text
//!   new ──▶ (deferred) ──▶ waiting for the router
//!               │            │ response: send to the peers that it left out
//!               │            │ router suspect or down: flood
//!               │            ▼                  receipt
//!               └───────▶ waiting for peers ───────────▶ waiting for suspect peers only ──▶ closed
//!     flood, or this node is the router
//! ```
//!
//! The origin retains the payload until the end, so all recovery happens here (the end-to-end principle).
//!
//! # Invariants
//!
//! * A sequence number is consumed only if the broadcast is accepted.
//! * The origin sends a batch to each peer at most once, in FIFO order per link.
//! * The low watermark in a frame never exceeds the frame's own first sequence number.

use smallvec::{SmallVec, smallvec};

use crate::node::group_list::{self, is_list};
use crate::node::message::PeersMark;
use crate::node::published::{Flood, Published, Status};
use crate::node::rules::Mutation;
use crate::types::{BroadcastId, Peer};
use crate::view::ViewHash;

use super::flow::{Blocker, Load};
use super::link::Link;
use super::open::{OpenBatch, content_bytes};
use super::streams::Path;
use super::{
    Approach, Attempt, Audience, Begun, Confirmed, NewCast, Reach, Relay, Sent, Settled, Skipped, Wire, World,
};

/// The kind of data frame to send, with its fields other than the broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum FrameKind {
    Route(RouteRequest),
    Deliver { targeted: bool },
}

impl FrameKind {
    pub(super) fn is_route(self) -> bool {
        matches!(self, Self::Route(_))
    }

    /// Turns a request to forward on `path` into one that verifies an empty list, which the router answers with the
    /// holders. The origin then sends to them itself, behind the frames that it has queued for a suspect holder.
    pub(super) fn stop_forwarding(&mut self, path: &mut Path) {
        if let Self::Route(request) = self
            && let Path::Forwarded(session) = *path
        {
            request.sent_to = Some(PeersMark::default());
            *path = Path::Listed(session, request.hash);
        }
    }
}

/// The parameters of a route request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct RouteRequest {
    /// The view in which the receiver is the group's router.
    pub(super) hash: ViewHash,
    /// The checksum of the holders that the origin sends to directly, which the router only checks against its table.
    /// `None` asks the router to forward.
    pub(super) sent_to: Option<PeersMark>,
}

/// The first hop of a new broadcast.
pub(super) struct Plan {
    /// The frames to send, all to connected peers. A route request comes first.
    pub(super) frames: SmallVec<[(Peer, FrameKind); 2]>,
    /// The path on which the broadcast is ordered with the rest of its group. `None` for an unordered broadcast to one
    /// node.
    pub(super) path: Option<Path>,
    pub(super) reach: Reach,
    /// If targeted, the number of holders, or 0 until the router reports it. If flooded, 1 for the origin.
    pub(super) nodes: usize,
    /// Holders in this node's own table that it has no link to.
    pub(super) unreachable: Vec<Peer>,
}

impl Plan {
    pub(super) fn router(&self) -> Option<(&Peer, RouteRequest)> {
        match self.frames.first() {
            Some((router, FrameKind::Route(request))) => Some((router, *request)),
            _ => None,
        }
    }
}

/// The result of the ring and table lookups for a broadcast, which need not wait for the relay's lock. It is valid
/// while `published` is still the node's current routing snapshot.
pub(in crate::node) struct Destination<'a> {
    published: &'a Published,
    router: &'a Peer,
    /// The holders, if this node is the router.
    holders: Option<Result<Vec<Peer>, Flood>>,
}

impl<'a> Destination<'a> {
    pub(in crate::node) fn look_up(group: &[u8], published: &'a Published, world: &impl World) -> Self {
        let router = published.router(group);
        let is_router = *router == published.me;
        let holders = if is_router { Some(world.target_peers(group, published.hash)) } else { None };
        Self { published, router, holders }
    }
}

/// The amount that a new broadcast counts against a budget.
pub(super) fn load_of(broadcast: &NewCast) -> Load {
    Load::one(broadcast.group.as_bytes().len() + content_bytes(&broadcast.headers, &broadcast.body))
}

// Commands.
impl Relay {
    /// Starts a broadcast: sends it, queues it, or adds it to a batch. The relay does not deliver to this node's
    /// members; see [`Begun::Sent`].
    ///
    /// Borrows the request, so that its caller need not clone it for the local members. Most broadcasts join a batch,
    /// which copies a short payload.
    pub(in crate::node) fn try_broadcast(
        &mut self,
        broadcast: &NewCast,
        known: Option<&Destination<'_>>,
        approach: Approach<'_>,
        world: &impl World,
        wire: &mut impl Wire,
    ) -> Attempt {
        let remote = match &broadcast.audience {
            Audience::Node(peer) if *peer != self.me => Some(peer),
            Audience::Node(_) | Audience::Group => None,
        };
        let deliver_here = remote.is_none();
        let recorded =
            broadcast.audience == Audience::Group && !broadcast.at_most_once && wire.records_broadcasts();
        let (begun, blocker) = if remote.is_some_and(|peer| self.link(peer).is_none()) {
            (Begun::NoLink(Box::new(broadcast.clone())), None)
        } else {
            match self.admit(broadcast, known, approach, world, wire) {
                Ok(id) => (Begun::Sent { id, deliver_here }, None),
                Err(blocker) => (Begun::Busy(Box::new(broadcast.clone())), Some(blocker)),
            }
        };
        if recorded && matches!(begun, Begun::Sent { .. }) {
            if is_list(&broadcast.group) && !self.rules.breaks(Mutation::ListNotRecorded) {
                let (groups, _) = group_list::split(&broadcast.headers);
                for group in groups {
                    wire.broadcast_accepted(&group);
                }
            } else {
                wire.broadcast_accepted(&broadcast.group);
            }
        }
        Attempt { begun, blocker }
    }

    /// Accepts a broadcast and assigns its id, or returns the limit that refuses it.
    fn admit(
        &mut self,
        broadcast: &NewCast,
        known: Option<&Destination<'_>>,
        approach: Approach<'_>,
        world: &impl World,
        wire: &mut impl Wire,
    ) -> Result<BroadcastId, Blocker> {
        if broadcast.at_most_once {
            return self.send_at_most_once(broadcast, approach.waited_for, world, wire);
        }
        self.group_congestion(&broadcast.group, wire)?;
        let id = self.admit_acknowledged(broadcast, known, approach, world, wire)?;
        let weight = Load::one(content_bytes(&broadcast.headers, &broadcast.body)).weight();
        self.streams.handle_sent(&broadcast.group, weight, &self.links, || wire.now());
        self.advance_streams(wire);
        Ok(id)
    }

    /// Settles, batches, defers or sends an acknowledged broadcast whose group's congestion window is open.
    fn admit_acknowledged(
        &mut self,
        broadcast: &NewCast,
        known: Option<&Destination<'_>>,
        approach: Approach<'_>,
        world: &impl World,
        wire: &mut impl Wire,
    ) -> Result<BroadcastId, Blocker> {
        let load = load_of(broadcast);
        let spare = self.has_spare_capacity(load);
        if spare && let Some(id) = self.append_to_newest(broadcast, world) {
            return Ok(id);
        }
        let mut plan = self.plan(broadcast, known, world);
        if spare && let Some(id) = self.settle_at_once(broadcast, &plan, wire) {
            return Ok(id);
        }
        self.add_hot_holders(&broadcast.group, approach.waited_for.is_some(), &mut plan);
        if self.is_lagging(&broadcast.group)
            && let Some((_, kind)) = plan.frames.first_mut()
            && let Some(path) = &mut plan.path
        {
            kind.stop_forwarding(path);
        }
        let deferred = match plan.path {
            Some(path) if !self.rules.breaks(Mutation::PathChangeOvertakes) => {
                self.streams.must_defer(&broadcast.group, path)
            }
            Some(_) | None => false,
        };
        if !spare && let Some(blocker) = self.blocker(&broadcast.group, load, &plan, deferred) {
            return Err(blocker);
        }
        self.link_congestion(&broadcast.group, load, &plan, approach.waited_for, wire)?;
        if !spare && let Some(blocker) = self.require_lookup(&broadcast.group, &plan) {
            return Err(blocker);
        }
        if deferred {
            return Ok(self.defer(broadcast, &plan, wire));
        }
        let batching = self.may_batch(broadcast, &plan);
        if !batching {
            // Send the held batches first, to preserve order.
            self.send_held(wire);
        } else if let Some(id) = self.append_to_held(broadcast, &plan) {
            return Ok(id);
        }
        if let Some((router, _)) = plan.router()
            && self.link(router).is_some_and(Link::is_full)
        {
            return Err(Blocker::Queue(router.clone()));
        }
        if batching {
            return Ok(self.hold(broadcast, &plan, wire));
        }
        if approach.is_unhurried && self.is_unmeasured(&broadcast.group, load, &plan) {
            wire.allow_late_acks(&self.next_id());
        }
        self.send_now(broadcast, &plan, wire)
    }

    /// Accepts a broadcast that has no other recipient and nothing to wait for, and issues its receipt.
    fn settle_at_once(&mut self, broadcast: &NewCast, plan: &Plan, wire: &impl Wire) -> Option<BroadcastId> {
        let is_local = plan.frames.is_empty() && plan.unreachable.is_empty() && plan.reach == Reach::Targeted;
        if !is_local || self.streams.has_entry(&broadcast.group) || !wire.absent_peers().is_empty() {
            return None;
        }
        let id = self.next_id();
        self.next_seq += 1;
        self.outputs.count_settled(Reach::Targeted, 1);
        if let Some(ticket) = broadcast.ticket {
            let settled = Settled { ticket, id: id.clone(), reach: plan.reach, nodes: plan.nodes };
            self.outputs.push_receipt(Confirmed { settled, skipped: Skipped::default() });
        }
        Some(id)
    }

    /// Chooses the first hop. Uses a router only if this node is `Ready` (all peers agree on its view) and the router's
    /// link is not suspect.
    pub(super) fn plan(
        &self,
        broadcast: &NewCast,
        known: Option<&Destination<'_>>,
        world: &impl World,
    ) -> Plan {
        if let Audience::Node(peer) = &broadcast.audience {
            // A frame marks a broadcast as unordered in its `except` field. If the caller uses that field, the
            // broadcast must be ordered with the rest of its group.
            let path = if broadcast.except.is_some() { Some(Path::Direct) } else { None };
            return Plan { path, ..self.plan_targets(std::slice::from_ref(peer)) };
        }
        if is_list(&broadcast.group) {
            return self.plan_flood();
        }
        let routed = world.with_published(|published| {
            let trusts_unready = self.rules.breaks(Mutation::UnreadySenderTrusted);
            if published.status != Status::Ready
                && !(trusts_unready && published.status == Status::Converging)
            {
                return None;
            }
            let looked_up;
            let Destination { router, holders, .. } = match known {
                Some(known)
                    if std::ptr::eq(known.published, published)
                        || self.rules.breaks(Mutation::NoSecondLook) =>
                {
                    known
                }
                Some(_) | None => {
                    looked_up = Destination::look_up(broadcast.group.as_bytes(), published, world);
                    &looked_up
                }
            };
            if let Some(holders) = holders {
                return holders.as_ref().ok().map(|holders| self.plan_targets(holders));
            }
            let hash = published.hash;
            let link = self.link(router).filter(|link| !link.suspect)?;
            Some(Plan {
                frames: smallvec![(
                    link.peer.clone(),
                    FrameKind::Route(RouteRequest { hash, sent_to: None })
                )],
                path: Some(Path::Forwarded(link.session)),
                reach: Reach::Targeted,
                nodes: 0,
                unreachable: Vec::new(),
            })
        });
        routed.unwrap_or_else(|| self.plan_flood())
    }

    /// Plans direct frames to `targets`, apart from this node.
    fn plan_targets(&self, targets: &[Peer]) -> Plan {
        let nodes = targets.len();
        let mut frames = SmallVec::new();
        let mut unreachable = Vec::new();
        for peer in targets.iter().filter(|peer| **peer != self.me) {
            match self.link(peer) {
                Some(_) => frames.push((peer.clone(), FrameKind::Deliver { targeted: true })),
                None => unreachable.push(peer.clone()),
            }
        }
        Plan { frames, path: Some(Path::Direct), reach: Reach::Targeted, nodes, unreachable }
    }

    /// Plans a direct frame to every connected peer.
    pub(super) fn plan_flood(&self) -> Plan {
        let kind = FrameKind::Deliver { targeted: false };
        let frames = self.links.iter().map(|link| (link.peer.clone(), kind)).collect();
        Plan { frames, path: Some(Path::Direct), reach: Reach::Flooded, nodes: 1, unreachable: Vec::new() }
    }
}

// Sending.
impl Relay {
    /// The id that the next accepted broadcast gets.
    pub(super) fn next_id(&self) -> BroadcastId {
        BroadcastId::new(self.me.clone_for_thread(), self.next_seq)
    }

    /// Creates the batch for the next acknowledged broadcast.
    #[inline(always)]
    pub(super) fn new_batch(&self, broadcast: &NewCast, plan: &Plan, wire: &impl Wire) -> OpenBatch {
        let mut open = OpenBatch::new(broadcast, self.next_id(), plan);
        if broadcast.audience == Audience::Group && !self.rules.breaks(Mutation::AbsentNotNamed) {
            let absent = wire.absent_peers();
            if !absent.is_empty() {
                open.set_absent(absent);
            }
        }
        open
    }

    /// Accepts the first broadcast of a new batch: consumes its sequence number, and retains the batch as open.
    #[inline(always)]
    pub(super) fn insert_open(&mut self, open: OpenBatch) {
        self.next_seq += 1;
        // A deferred batch counts towards its path only when it is sent.
        let path = if open.deferred { None } else { open.path };
        self.streams.add(&open.cast.group, open.bytes_at(0), path);
        self.open.insert(open);
    }

    /// Opens a batch of one broadcast and sends its frames, or refuses it if the queue to the router is full.
    fn send_now(
        &mut self,
        broadcast: &NewCast,
        plan: &Plan,
        wire: &mut impl Wire,
    ) -> Result<BroadcastId, Blocker> {
        let id = self.next_id();
        let floor = self.low_watermark();
        let mut open = self.new_batch(broadcast, plan, wire);
        // Try the route request before the sequence number is consumed, so that the caller can retry.
        let mut routed = None;
        if let Some((router, request)) = plan.router() {
            let sent = match self.links.get_mut(router) {
                Some(link) => open.send(link, floor, FrameKind::Route(request), wire),
                None => Sent::NoLink,
            };
            routed = Some((router, sent));
        }
        if let Some((router, Sent::Busy)) = routed {
            return Err(Blocker::Queue(router.clone()));
        }
        self.insert_open(open);
        for (peer, kind) in plan.frames.iter().skip(usize::from(routed.is_some())) {
            self.transmit(id.seq, peer, *kind, wire);
        }
        if let Some((router, Sent::NoLink)) = routed {
            self.not_sent(id.seq, router, wire);
        }
        self.check_completion(id.seq);
        Ok(id)
    }

    /// Adds `peer` as a receiver of open batch `seq` and sends to it. No-op if it is already a receiver. A peer
    /// that is not connected is recorded as unreachable.
    pub(super) fn send_or_queue(&mut self, seq: u64, peer: &Peer, wire: &mut impl Wire) {
        let Some(open) = self.open.get_mut(seq) else { return };
        // Close the batch to further broadcasts even if the frame is only queued: later broadcasts are not meant for
        // this additional receiver.
        open.seal();
        let kind = FrameKind::Deliver { targeted: false };
        let Some(link) = self.links.get(peer) else {
            if open.receivers.get(peer).is_none() {
                open.add_unreachable(peer.clone());
            }
            return;
        };
        let is_new = open.receivers.insert(link.peer.clone(), kind);
        if is_new && !open.deferred {
            self.transmit(seq, peer, kind, wire);
        }
    }

    /// Calls [`Relay::send_or_queue`] for each of `peers`.
    #[inline]
    pub(super) fn send_or_queue_all(&mut self, seq: u64, peers: &[Peer], wire: &mut impl Wire) {
        for peer in peers {
            self.send_or_queue(seq, peer, wire);
        }
    }

    /// Sends open batch `seq` to one of its receivers, or queues it behind the link's unsent frames, or skips a
    /// receiver that has been suspect for too long and whose budget is full.
    ///
    /// Does not check for completion. The caller may have more receivers to add, and the batch must not close
    /// before it has.
    pub(super) fn transmit(&mut self, seq: u64, peer: &Peer, kind: FrameKind, wire: &mut impl Wire) {
        let link = self.link(peer);
        let has_queue = link.is_some_and(|link| !link.unsent.is_empty());
        let is_stalled = link.is_some_and(Link::is_stalled);
        if is_stalled && self.skip_if_full(seq, peer, wire) {
            return;
        }
        let sent = if has_queue { Sent::Busy } else { self.send_own(seq, peer, kind, wire) };
        if sent == Sent::Busy
            && let Some(link) = self.link_mut(peer)
        {
            link.unsent.push_back((seq, kind));
        }
    }

    /// Tries to send open batch `seq` to one of its receivers, and gives the peer up if its link has closed.
    pub(super) fn send_own(&mut self, seq: u64, peer: &Peer, kind: FrameKind, wire: &mut impl Wire) -> Sent {
        let floor = self.low_watermark().min(seq);
        let sent = match (self.links.get_mut(peer), self.open.get_mut(seq)) {
            (Some(link), Some(open)) => open.send(link, floor, kind, wire),
            _ => Sent::NoLink,
        };
        if sent == Sent::NoLink {
            self.not_sent(seq, peer, wire);
        }
        sent
    }

    /// Handles a frame for a peer that the transport is about to report as down.
    fn not_sent(&mut self, seq: u64, peer: &Peer, wire: &mut impl Wire) {
        let Some(open) = self.open.get_mut(seq) else { return };
        if open.receivers.lose(peer) {
            wire.broadcast_abandoned(peer, &open.cast);
        }
        // Flooding only this batch would let it overtake the earlier ones that wait for the same router.
        if open.receivers.router().is_some_and(|router| router.peer == *peer) {
            self.give_up_router(peer, wire);
        }
    }
}
