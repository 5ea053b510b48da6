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

use super::budget::{Blocker, Load};
use super::link::Link;
use super::open::{OpenBatch, content_bytes};
use super::streams::Path;
use super::{
    Attempt, Audience, Begun, Confirmed, NewCast, Reach, Relay, Sent, Settled, Skipped, Wire, World,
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
    /// holders.
    pub(super) fn stop_forwarding(&mut self, path: &mut Path) {
        if let (Self::Route(request), Path::Forwarded(session)) = (self, *path) {
            (request.sent_to, *path) = (Some(PeersMark::default()), Path::Listed(session, request.hash));
        }
    }
}

/// The parameters of a route request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct RouteRequest {
    /// The view in which the receiver is the group's router.
    pub(super) hash: ViewHash,
    /// For a hot group, the checksum of the holders that the origin sends to. `None` asks the router to
    /// forward.
    pub(super) sent_to: Option<PeersMark>,
}

/// The first hop of a new broadcast.
pub(super) struct Plan {
    /// The frames to send, all to connected peers. A route request comes first.
    pub(super) frames: SmallVec<[(Peer, FrameKind); 2]>,
    /// `None` for a broadcast to one node.
    pub(super) path: Option<Path>,
    pub(super) reach: Reach,
    /// The initial value of [`OpenBatch::nodes`].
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
/// while its state is still the published one.
pub(in crate::node) struct Destination<'a> {
    published: &'a Published,
    router: &'a Peer,
    /// The holders, if this node is the router.
    holders: Option<Result<Vec<Peer>, Flood>>,
}

impl<'a> Destination<'a> {
    pub(in crate::node) fn look_up(group: &[u8], published: &'a Published, world: &impl World) -> Self {
        let router = published.router(group);
        let holders = (*router == published.me).then(|| world.target_peers(group, published.hash));
        Self { published, router, holders }
    }
}

/// The amount that a new broadcast counts against a budget.
pub(super) fn load_of(cast: &NewCast) -> Load {
    Load::one(cast.group.as_bytes().len() + content_bytes(&cast.headers, &cast.body))
}

// Commands.
impl Relay {
    /// Starts a broadcast: sends it, queues it, or adds it to a batch. The relay does not deliver to this node's
    /// members; see [`Begun::Sent`].
    ///
    /// Borrows the request, so that its caller need not clone it for the local members. Most join a batch, which
    /// copies a short payload.
    pub(in crate::node) fn try_broadcast(
        &mut self,
        cast: &NewCast,
        known: Option<&Destination<'_>>,
        world: &impl World,
        wire: &mut impl Wire,
    ) -> Attempt {
        let remote = match &cast.audience {
            Audience::Node(peer) if *peer != self.me => Some(peer),
            Audience::Node(_) | Audience::Group => None,
        };
        let deliver_here = remote.is_none();
        let recorded = cast.audience == Audience::Group && !cast.at_most_once && wire.records_broadcasts();
        let (begun, blocker) = if remote.is_some_and(|peer| self.link(peer).is_none()) {
            (Begun::NoLink(Box::new(cast.clone())), None)
        } else {
            match self.admit(cast, known, world, wire) {
                Ok(id) => (Begun::Sent { id, deliver_here }, None),
                Err(blocker) => (Begun::Busy(Box::new(cast.clone())), Some(blocker)),
            }
        };
        if recorded && matches!(begun, Begun::Sent { .. }) {
            match is_list(&cast.group) && !self.rules.breaks(Mutation::ListNotRecorded) {
                true => group_list::split(&cast.headers).0.for_each(|group| wire.broadcast_accepted(&group)),
                false => wire.broadcast_accepted(&cast.group),
            }
        }
        Attempt { begun, blocker }
    }

    /// Discards the receipt of broadcast `seq`. The broadcast itself still completes.
    pub fn abandon(&mut self, seq: u64) {
        // Batches are keyed by their first number and their numbers can interleave, so search backwards from
        // `seq`. The match is usually among the first few.
        for (_, open) in self.open.iter_mut().rev().skip_while(|(first, _)| *first > seq) {
            if let Some(place) = open.cast.items().position(|(number, _)| number == seq) {
                if let Some(ticket) = open.tickets.get_mut(place) {
                    *ticket = None;
                }
                return;
            }
        }
    }

    fn admit(
        &mut self,
        cast: &NewCast,
        known: Option<&Destination<'_>>,
        world: &impl World,
        wire: &mut impl Wire,
    ) -> Result<BroadcastId, Blocker> {
        if cast.at_most_once {
            return self.send_at_most_once(cast, world, wire);
        }
        self.group_congestion(&cast.group, wire)?;
        let id = self.admit_acknowledged(cast, known, world, wire)?;
        let weight = Load::one(content_bytes(&cast.headers, &cast.body)).weight();
        self.streams.handle_sent(&cast.group, weight, &self.links, || wire.now());
        self.advance_streams(wire);
        Ok(id)
    }

    fn admit_acknowledged(
        &mut self,
        cast: &NewCast,
        known: Option<&Destination<'_>>,
        world: &impl World,
        wire: &mut impl Wire,
    ) -> Result<BroadcastId, Blocker> {
        let load = load_of(cast);
        let spare = self.has_spare_capacity(load);
        if spare && let Some(id) = self.append_to_newest(cast, world) {
            return Ok(id);
        }
        let mut plan = self.plan(cast, known, world);
        if spare && let Some(id) = self.settle_at_once(cast, &plan, wire) {
            return Ok(id);
        }
        self.add_hot_holders(&cast.group, &mut plan);
        if let (true, Some((_, kind)), Some(path)) =
            (self.is_lagging(&cast.group), plan.frames.first_mut(), &mut plan.path)
        {
            kind.stop_forwarding(path);
        }
        let ordered = !self.rules.breaks(Mutation::PathChangeOvertakes);
        let deferred = plan.path.is_some_and(|path| ordered && self.streams.must_defer(&cast.group, path));
        if !spare && let Some(blocker) = self.blocker(&cast.group, load, &plan, deferred) {
            return Err(blocker);
        }
        self.link_congestion(&cast.group, load, &plan, wire)?;
        if !spare && let Some(blocker) = self.require_lookup(&cast.group, &plan) {
            return Err(blocker);
        }
        if deferred {
            return Ok(self.defer(cast, &plan, wire));
        }
        let batching = self.may_batch(cast, &plan);
        if !batching {
            // Send the held batches first, to preserve order.
            self.send_held(wire);
        } else if let Some(id) = self.append_to_held(cast, &plan) {
            return Ok(id);
        }
        if let Some((router, _)) = plan.router()
            && self.link(router).is_some_and(Link::is_full)
        {
            return Err(Blocker::Queue(router.clone()));
        }
        if batching { Ok(self.hold(cast, &plan, wire)) } else { self.send_now(cast, &plan, wire) }
    }

    /// Accepts a broadcast that has no other recipient and nothing to wait for, and issues its receipt.
    fn settle_at_once(&mut self, cast: &NewCast, plan: &Plan, wire: &impl Wire) -> Option<BroadcastId> {
        let is_local = plan.frames.is_empty() && plan.unreachable.is_empty() && plan.reach == Reach::Targeted;
        if !is_local || self.streams.has_entry(&cast.group) || !wire.absent_peers().is_empty() {
            return None;
        }
        let id = self.next_id();
        self.next_seq += 1;
        self.reach_counts.0 += 1;
        if let Some(ticket) = cast.ticket {
            let settled = Settled { ticket, id: id.clone(), reach: plan.reach, nodes: plan.nodes };
            self.settled.push_back(Confirmed { settled, skipped: Skipped::default() });
        }
        Some(id)
    }

    /// Chooses the first hop. Uses a router only if this node is `Ready` and the router's link is not suspect.
    pub(super) fn plan(&self, cast: &NewCast, known: Option<&Destination<'_>>, world: &impl World) -> Plan {
        if let Audience::Node(peer) = &cast.audience {
            // An exclusion leaves no place for the mark of an unordered broadcast.
            let path = cast.except.as_ref().map(|_| Path::Direct);
            return Plan { path, ..self.plan_targets(std::slice::from_ref(peer)) };
        }
        if is_list(&cast.group) {
            let mut plan = self.plan_flood();
            plan.unreachable
                .extend(self.links.iter().filter(|it| !it.reads_lists()).map(|it| it.peer.clone()));
            plan.frames.retain(|(peer, _)| !plan.unreachable.contains(peer));
            return plan;
        }
        let routed = world.with_published(|published| {
            let mutated = self.rules.breaks(Mutation::UnreadySenderTrusted);
            if published.status != Status::Ready && !(mutated && published.status == Status::Converging) {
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
                    looked_up = Destination::look_up(cast.group.as_bytes(), published, world);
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

    fn plan_targets(&self, targets: &[Peer]) -> Plan {
        let (nodes, mut frames, mut unreachable) = (targets.len(), SmallVec::new(), Vec::new());
        for peer in targets.iter().filter(|peer| **peer != self.me) {
            match self.link(peer) {
                Some(_) => frames.push((peer.clone(), FrameKind::Deliver { targeted: true })),
                None => unreachable.push(peer.clone()),
            }
        }
        Plan { frames, path: Some(Path::Direct), reach: Reach::Targeted, nodes, unreachable }
    }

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
    pub(super) fn new_batch(&self, cast: &NewCast, plan: &Plan, wire: &impl Wire) -> OpenBatch {
        let mut open = OpenBatch::new(cast, self.next_id(), plan);
        let named = cast.audience == Audience::Group && !self.rules.breaks(Mutation::AbsentNotNamed);
        if let Some(absent) = named.then(|| wire.absent_peers()).filter(|absent| !absent.is_empty()) {
            open.delays_mut().absent = absent;
        }
        open
    }

    /// Accepts a new broadcast as open.
    #[inline(always)]
    pub(super) fn insert_open(&mut self, open: OpenBatch) {
        self.next_seq += 1;
        self.open_load += open.load();
        self.streams.add(&open.cast.group, open.bytes_at(0), open.path.filter(|_| !open.deferred));
        self.open.insert(open.cast.id.seq, open);
    }

    fn send_now(
        &mut self,
        cast: &NewCast,
        plan: &Plan,
        wire: &mut impl Wire,
    ) -> Result<BroadcastId, Blocker> {
        let (id, floor) = (self.next_id(), self.low_watermark());
        let mut open = self.new_batch(cast, plan, wire);
        // Try the route request before the sequence number is consumed, so that the caller can retry.
        let routed = plan.router().map(|(router, request)| {
            let link = self.links.get_mut(router);
            (
                router,
                link.map_or(Sent::NoLink, |link| open.send(link, floor, FrameKind::Route(request), wire)),
            )
        });
        if let Some((router, Sent::Busy)) = routed {
            return Err(Blocker::Queue(router.clone()));
        }
        if open.cast.has_list() {
            // These peers are connected, so nothing else records the broadcast for them.
            plan.unreachable.iter().for_each(|peer| wire.broadcast_abandoned(peer, &open.cast));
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
        // Seal even if the frame is only queued: later broadcasts are not meant for this additional receiver.
        open.seal();
        let kind = FrameKind::Deliver { targeted: false };
        // A peer that cannot read the batch has connected since it began.
        match self.links.get(peer).filter(|link| link.can_read(&open.cast) == Some(true)) {
            Some(link) if open.receivers.insert(link.peer.clone(), kind) && !open.deferred => {
                self.transmit(seq, peer, kind, wire);
            }
            None if open.receivers.get(peer).is_none() => open.delays_mut().unreachable.push(peer.clone()),
            Some(_) | None => {}
        }
    }

    /// Sends open batch `seq` to one of its receivers, or queues it behind the link's unsent frames, or skips a
    /// stalled receiver whose budget is full.
    ///
    /// Does not check for completion. The caller may have more receivers to add, and the batch must not close
    /// before it has.
    pub(super) fn transmit(&mut self, seq: u64, peer: &Peer, kind: FrameKind, wire: &mut impl Wire) {
        let (queued, stalled) =
            self.link(peer).map_or((false, false), |it| (!it.unsent.is_empty(), it.stalled));
        if stalled && self.skip_if_full(seq, peer, wire) {
            return;
        }
        if (queued || self.send_own(seq, peer, kind, wire) == Sent::Busy)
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
