//! The origin's role: chooses a broadcast's path, retains it until it is acknowledged, and issues the
//! receipt.
//!
//! ```text
//!   new ──▶ waiting for the router
//!    │         │ response: send to the peers that it left out
//!    │         │ router suspect or down: flood
//!    │         ▼                     receipt
//!    └────▶ waiting for peers ───────────────────▶ waiting for suspect peers only ──▶ closed
//!    flood, or this node is the router
//! ```
//!
//! The origin is the only node that retains the payload, so all recovery happens here (the end-to-end
//! principle).
//!
//! # Invariants
//!
//! * A sequence number is consumed only if the broadcast is accepted.
//! * The origin sends a batch to each peer at most once, in FIFO order per link.
//! * The low watermark in a frame never exceeds the frame's own first sequence number.
//! * A batch is sealed before its first frame is sent, so all frames from the origin contain the same
//!   broadcasts.

use std::collections::BTreeSet;

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use crate::node::effect::Ticket;
use crate::node::message::{Cast, DataMessage, PeersMark, Routed, RoutedOutcome};
use crate::node::published::Status;
use crate::node::rules::Mutation;
use crate::types::{BroadcastId, Group, Peer};
use crate::view::ViewHash;

use super::link::{FrameOwner, Link};
use super::peers::Receivers;
use super::{Audience, Begun, NewCast, Reach, Relay, Sent, Settled, Wire, World};

/// An open batch of this node's broadcasts. A single broadcast is a batch of one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct OpenBatch {
    /// The frame header. `hop` and `floor` are set for each send and are 0 otherwise.
    pub(super) cast: Cast,
    body: Bytes,
    /// The concatenated payloads while the batch is unsealed. `body` is empty until then.
    unsealed: Option<Vec<u8>>,
    /// Total bytes of the group names in `cast.turns`.
    turn_name_bytes: usize,
    /// One item per broadcast. Emptied when the receipts are issued.
    pub(super) tickets: SmallVec<[Option<Ticket>; 1]>,
    pub(super) receivers: Receivers,
    pub(super) reach: Reach,
    /// The node count for the receipts; see [`Settled::nodes`].
    pub(super) nodes: usize,
    /// The number of holders for each turn, if the groups of the batch have different holders.
    turns: Vec<u32>,
}

/// The length of a batched payload, which is always short enough for a `u32`.
fn length(payload: &[u8]) -> u32 {
    u32::try_from(payload.len()).unwrap_or(u32::MAX)
}

/// The bytes that a broadcast counts against the limit on retained data.
fn retained_bytes(group: &Group, headers: &[(String, Bytes)], body: &Bytes) -> usize {
    let headers: usize = headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    group.as_bytes().len() + headers + body.len()
}

impl OpenBatch {
    pub(super) fn size(&self) -> usize {
        let unsealed = self.unsealed.as_ref().map_or(0, Vec::len);
        retained_bytes(&self.cast.group, &self.cast.headers, &self.body) + self.turn_name_bytes + unsealed
    }

    /// Number of broadcasts in the batch.
    pub(super) fn count(&self) -> u64 {
        self.cast.lengths.len().max(1) as u64
    }

    /// Turns a single broadcast into an unsealed batch.
    pub(super) fn start_batch(&mut self) {
        let body = std::mem::take(&mut self.body);
        self.cast.lengths = vec![length(&body)];
        self.unsealed = Some(body.into());
    }

    /// Returns `(broadcasts, bytes)` if the batch is unsealed.
    pub(super) fn unsealed_size(&self) -> Option<(usize, usize)> {
        self.unsealed.as_ref().map(|_| (self.cast.lengths.len(), self.size()))
    }

    /// Appends a broadcast. No-op if the batch is sealed.
    pub(super) fn append(&mut self, seq: u64, cast: &NewCast) {
        let Some(unsealed) = &mut self.unsealed else { return };
        unsealed.extend_from_slice(&cast.body);
        let turns = self.cast.turns.len();
        self.cast.push(seq, &cast.group, length(&cast.body));
        if self.cast.turns.len() > turns {
            self.turn_name_bytes += cast.group.as_bytes().len();
        }
        self.tickets.push(cast.ticket);
    }

    /// The group of the last broadcast in the batch.
    pub(super) fn last_group(&self) -> &Group {
        self.cast.turns.last().map_or(&self.cast.group, |turn| &turn.group)
    }

    /// Number of consecutive broadcasts to `group` at the end of the batch.
    pub(super) fn trailing_count(&self, group: &Group) -> usize {
        let turns = self.cast.turns.iter().map(|turn| (turn.place as usize, &turn.group));
        let places: SmallVec<[_; 4]> = std::iter::once((0, &self.cast.group)).chain(turns).collect();
        let first = places.iter().rev().take_while(|(_, there)| *there == group).last();
        first.map_or(0, |(place, _)| self.count() as usize - place)
    }

    /// The node count for the broadcast at index `place`.
    fn nodes_at(&self, place: usize) -> usize {
        let turns = self.cast.turns.partition_point(|turn| turn.place as usize <= place);
        let turn = turns.checked_sub(1).and_then(|turn| self.turns.get(turn));
        turn.map_or(self.nodes, |nodes| *nodes as usize)
    }

    /// Closes the batch to further broadcasts. A batch of one reverts to the single-broadcast encoding.
    pub(super) fn seal(&mut self) {
        let Some(unsealed) = self.unsealed.take() else { return };
        self.body = unsealed.into();
        if self.cast.lengths.len() == 1 {
            self.cast.lengths = Vec::new();
        }
    }

    pub(super) fn waits_for(&self) -> impl Iterator<Item = &Peer> {
        self.receivers.waiting().chain(self.receivers.router())
    }

    pub(super) fn is_done(&self) -> bool {
        self.waits_for().next().is_none()
    }

    pub(super) fn new(cast: NewCast, id: BroadcastId) -> Self {
        let NewCast { group, body, except, headers, ticket, at_most_once, audience: _ } = cast;
        let cast = Cast {
            hop: 0,
            id,
            floor: 0,
            group,
            except,
            at_most_once,
            headers,
            lengths: Vec::new(),
            turns: Vec::new(),
        };
        let (reach, nodes) = (Reach::Flooded, 1);
        let tickets = smallvec![ticket];
        Self {
            cast,
            body,
            unsealed: None,
            turn_name_bytes: 0,
            tickets,
            receivers: Receivers::default(),
            reach,
            nodes,
            turns: Vec::new(),
        }
    }

    /// Converts a refused broadcast back into the caller's request.
    fn into_request(self, audience: Audience) -> Box<NewCast> {
        let Self { cast: Cast { group, except, at_most_once, headers, .. }, body, mut tickets, .. } = self;
        let ticket = tickets.pop().flatten();
        Box::new(NewCast { group, body, except, headers, at_most_once, audience, ticket })
    }

    /// Seals the batch and tries to send it as the next frame on `link`.
    fn send(&mut self, link: &mut Link, floor: u64, kind: FrameKind, wire: &mut impl Wire) -> Sent {
        self.seal();
        (self.cast.hop, self.cast.floor) = (link.next_hop(), floor);
        let cast = &self.cast;
        let message = match kind {
            FrameKind::Route(RouteRequest { hash, sent_to }) => DataMessage::Route { cast, hash, sent_to },
            FrameKind::Deliver { targeted } => DataMessage::Deliver { cast, targeted },
        };
        let sent = wire.try_send(&link.peer, message, &self.body);
        (self.cast.hop, self.cast.floor) = (0, 0);
        if sent == Sent::Accepted {
            let (once, seq) = (self.cast.at_most_once, self.cast.id.seq);
            link.sent(if once { FrameOwner::Untracked } else { FrameOwner::Own(seq) });
        }
        sent
    }
}

/// The kind of [`DataMessage`] to send, with its fields other than the broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum FrameKind {
    Route(RouteRequest),
    Deliver { targeted: bool },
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
pub(super) enum FirstHop {
    /// To the router, and for a hot group also to the listed holders.
    Router(Peer, RouteRequest, Vec<Peer>),
    /// Directly to these peers, because this node is the router or the caller named the node. The number is
    /// the receipt's node count.
    Targets(Vec<Peer>, usize),
    /// To all connected peers.
    Flood,
}

// Commands.
impl Relay {
    /// Starts a broadcast: sends it, queues it, or adds it to a batch.
    ///
    /// The relay does not deliver to this node's members; see [`Begun::Sent`].
    pub fn broadcast(&mut self, cast: NewCast, world: &impl World, wire: &mut impl Wire) -> Begun {
        // Receivers deduplicate within a window above the low watermark. The limit is therefore on the
        // distance from the watermark, not on the number of open broadcasts.
        let full = self.next_seq - self.low_watermark() >= self.window / 2
            || (!self.open.is_empty()
                && self.open_bytes + retained_bytes(&cast.group, &cast.headers, &cast.body) > self.max_bytes);
        if full && !cast.at_most_once {
            return Begun::Busy(Box::new(cast));
        }
        if let Some(id) = self.append_to_newest(&cast, world) {
            return Begun::Sent { id, deliver_here: true };
        }
        let deliver_here = match &cast.audience {
            Audience::Group => true,
            Audience::Node(peer) => *peer == self.me,
        };
        if let Audience::Node(peer) = &cast.audience
            && *peer != self.me
            && self.link(peer).is_none()
        {
            return Begun::NoLink(Box::new(cast));
        }
        let first_hop = self.first_hop(&cast, world);
        let first_hop = self.add_hot_holders(&cast, first_hop);
        let batching = self.may_batch(&cast, &first_hop);
        if let Some(id) = batching.then(|| self.append_to_held(&cast, &first_hop)).flatten() {
            return Begun::Sent { id, deliver_here };
        }
        if !batching {
            // Send the held batches first, to preserve order.
            self.release(wire);
        }
        let seq = self.next_seq;
        let id = BroadcastId::new(self.me.clone(), seq);
        match first_hop {
            FirstHop::Router(router, request, holders) => {
                // Refuse before the sequence number is consumed, so that the caller can retry.
                if self.link(&router).is_some_and(Link::is_full) {
                    return Begun::Busy(Box::new(cast));
                }
                if batching {
                    let mut open = OpenBatch::new(cast, id.clone());
                    (open.reach, open.nodes) = (Reach::Targeted, 0);
                    let kind = FrameKind::Deliver { targeted: false };
                    let holders = holders.into_iter().map(|peer| (peer, kind));
                    self.hold(open, std::iter::once((router, FrameKind::Route(request))).chain(holders));
                    self.note_hot_batch(seq);
                    return Begun::Sent { id, deliver_here };
                }
                let mut open = OpenBatch::new(cast, id.clone());
                match self.send_route_request(&mut open, &router, request, wire) {
                    Sent::Accepted => {
                        self.next_seq += 1;
                        if !open.cast.at_most_once {
                            self.open_with_router(router, open);
                            holders.into_iter().for_each(|peer| self.send_or_queue(seq, peer, false, wire));
                        }
                    }
                    Sent::Busy => return Begun::Busy(open.into_request(Audience::Group)),
                    // The transport is about to report the router as down; flood.
                    Sent::NoLink => self.send_to_peers(self.peers(), false, open, wire),
                }
            }
            FirstHop::Targets(targets, nodes) => {
                let mut open = OpenBatch::new(cast, id.clone());
                (open.reach, open.nodes) = (Reach::Targeted, nodes);
                if batching {
                    let kind = FrameKind::Deliver { targeted: true };
                    self.hold(open, targets.into_iter().map(|peer| (peer, kind)));
                } else {
                    self.send_to_peers(targets, true, open, wire);
                }
            }
            FirstHop::Flood => {
                self.send_to_peers(self.peers(), false, OpenBatch::new(cast, id.clone()), wire)
            }
        }
        Begun::Sent { id, deliver_here }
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

    /// Chooses the first hop. Uses a router only if this node is `Ready` and the router's link is not
    /// suspect.
    pub(super) fn first_hop(&self, cast: &NewCast, world: &impl World) -> FirstHop {
        if let Audience::Node(peer) = &cast.audience {
            let targets: Vec<Peer> = (*peer != self.me).then(|| peer.clone()).into_iter().collect();
            return FirstHop::Targets(targets, 1);
        }
        world.with_published(|published| {
            let mutated = self.rules.breaks(Mutation::UnreadySenderTrusted);
            let trusted =
                published.status == Status::Ready || (mutated && published.status == Status::Converging);
            if !trusted {
                return FirstHop::Flood;
            }
            let router = published.router(cast.group.as_bytes());
            if *router == self.me {
                return match world.target_peers(cast.group.as_bytes(), published.hash) {
                    Ok(mut targets) => {
                        let nodes = targets.len();
                        targets.retain(|peer| *peer != self.me);
                        FirstHop::Targets(targets, nodes)
                    }
                    Err(_) => FirstHop::Flood,
                };
            }
            match self.link(router) {
                Some(link) if !link.suspect => {
                    let request = RouteRequest { hash: published.hash, sent_to: None };
                    FirstHop::Router(router.clone(), request, Vec::new())
                }
                _ => FirstHop::Flood,
            }
        })
    }
}

// Internal helpers.
impl Relay {
    fn send_route_request(
        &mut self,
        open: &mut OpenBatch,
        router: &Peer,
        request: RouteRequest,
        wire: &mut impl Wire,
    ) -> Sent {
        // The broadcast is not in `open` yet, but the low watermark must not pass it.
        let floor = self.low_watermark().min(open.cast.id.seq);
        let Some(link) = self.links.get_mut(router) else { return Sent::NoLink };
        open.send(link, floor, FrameKind::Route(request), wire)
    }

    fn open_with_router(&mut self, router: Peer, mut open: OpenBatch) {
        (open.reach, open.nodes) = (Reach::Targeted, 0);
        open.receivers.insert(router, true);
        self.insert_open(open);
    }

    /// Registers a new broadcast as open.
    pub(super) fn insert_open(&mut self, open: OpenBatch) {
        self.open_count += 1;
        self.open_bytes += open.size();
        self.open.insert(open.cast.id.seq, open);
    }

    fn send_to_peers(&mut self, peers: Vec<Peer>, targeted: bool, open: OpenBatch, wire: &mut impl Wire) {
        self.next_seq += 1;
        let seq = open.cast.id.seq;
        if open.cast.at_most_once {
            self.send_once(&peers, targeted, open, wire);
            return;
        }
        self.insert_open(open);
        for peer in peers {
            self.send_or_queue(seq, peer, targeted, wire);
        }
        self.check_completion(seq);
    }

    /// Sends an at-most-once broadcast with one attempt per peer. Skips peers with queued frames, which it
    /// must not overtake.
    fn send_once(&mut self, peers: &[Peer], targeted: bool, mut open: OpenBatch, wire: &mut impl Wire) {
        let floor = self.low_watermark().min(open.cast.id.seq);
        for peer in peers {
            if let Some(link) = self.links.get_mut(peer).filter(|link| link.unsent.is_empty()) {
                open.send(link, floor, FrameKind::Deliver { targeted }, wire);
            }
        }
    }

    /// Adds `peer` as a receiver of open batch `seq` and sends to it, or queues behind the link's unsent
    /// frames. No-op if the peer is not connected or is already a receiver.
    pub(super) fn send_or_queue(&mut self, seq: u64, peer: Peer, targeted: bool, wire: &mut impl Wire) {
        let floor = self.low_watermark().min(seq);
        let (links, open) = (&mut self.links, self.open.get_mut(seq));
        let (Some(link), Some(open)) = (links.get_mut(&peer), open) else { return };
        // Seal even if the frame is only queued: later broadcasts are not meant for this additional receiver.
        open.seal();
        if !open.receivers.insert(peer, false) {
            return;
        }
        let kind = FrameKind::Deliver { targeted };
        if !link.unsent.is_empty() || send_open(open, link, floor, kind, wire) == Sent::Busy {
            link.unsent.push_back((seq, kind));
        }
    }

    /// Tries to send open batch `seq` to one of its receivers.
    ///
    /// Does not check for completion. The caller may have more receivers to add, and the batch must not close
    /// before it has.
    pub(super) fn send_own(&mut self, seq: u64, peer: &Peer, kind: FrameKind, wire: &mut impl Wire) -> Sent {
        let floor = self.low_watermark().min(seq);
        match (self.links.get_mut(peer), self.open.get_mut(seq)) {
            (Some(link), Some(open)) => send_open(open, link, floor, kind, wire),
            _ => Sent::NoLink,
        }
    }

    /// Handles the acknowledgement of one frame.
    pub(super) fn handle_frame_ack(&mut self, from: &Peer, owner: FrameOwner) {
        match owner {
            FrameOwner::Untracked => {}
            FrameOwner::Relayed(origin, seq) => self.handle_target_ack(&origin, seq, from),
            FrameOwner::Own(seq) => {
                let Some(open) = self.open.get_mut(seq) else { return };
                if !open.receivers.handled(from) {
                    return;
                }
                if open.reach == Reach::Flooded && open.receivers.router().is_none() {
                    open.nodes += 1;
                }
                self.check_completion(seq);
            }
        }
    }

    /// Handles a router's response, and sends directly to the peers that the router did not cover.
    pub(super) fn handle_routed(&mut self, from: &Peer, answer: Routed, wire: &mut impl Wire) {
        let Some(open) = self.open.get_mut(answer.seq) else { return };
        let Some(router) = open.receivers.get_mut(from).filter(|router| router.response_pending) else {
            return; // the router was given up and the batch flooded
        };
        router.response_pending = false;
        let mutated = self.rules.breaks(Mutation::FailedNotResent);
        let remaining = match answer.outcome {
            RoutedOutcome::Targeted { nodes, turns, failed } => {
                (open.nodes, open.turns) = (nodes as usize, turns);
                // The failed holders get the whole batch from us, although they may hold only one of its
                // groups. Stop mixing groups for a while.
                self.single_group_batches |= !failed.is_empty() && !open.cast.turns.is_empty();
                failed
            }
            RoutedOutcome::Holders { nodes, holders } => {
                open.nodes = nodes as usize;
                self.update_holders(answer.seq, &holders, wire);
                holders
            }
            RoutedOutcome::Flooded { covered } => {
                open.reach = Reach::Flooded;
                // Our own receivers, including the router, are counted when they acknowledge. Do not count
                // them twice.
                let others = covered.iter().filter(|peer| !open.receivers.contains(peer)).count();
                open.nodes = 1 + others + open.receivers.reached();
                let covered: BTreeSet<Peer> = covered.into_iter().collect();
                self.peers().into_iter().filter(|peer| !covered.contains(peer)).collect()
            }
        };
        for peer in remaining.into_iter().filter(|_| !mutated) {
            self.send_or_queue(answer.seq, peer, false, wire);
        }
        self.check_completion(answer.seq);
    }

    /// Handles a queued frame whose link has closed. If it was the route request, floods the batch.
    pub(super) fn not_sent(&mut self, seq: u64, kind: FrameKind, wire: &mut impl Wire) {
        if matches!(kind, FrameKind::Route(_))
            && let Some(open) = self.open.get_mut(seq)
            && open.receivers.clear_router().is_some()
        {
            (open.reach, open.nodes) = (Reach::Flooded, 1 + open.receivers.reached());
            for peer in self.peers() {
                self.send_or_queue(seq, peer, false, wire);
            }
        }
        self.check_completion(seq);
    }

    /// Floods every batch that waits for a response from `router`.
    ///
    /// The router itself is not sent a second frame. If it is only suspect, the route request is still queued
    /// for it and the batch stays open until it is acknowledged.
    pub(super) fn flood_for_lost_router(&mut self, router: &Peer, wire: &mut impl Wire) {
        let mutated = self.rules.breaks(Mutation::NoFloodOnDeadRouter);
        let mut waiting = Vec::new();
        for (seq, open) in self.open.iter_mut().filter(|(_, open)| open.receivers.router() == Some(router)) {
            open.seal();
            open.receivers.clear_router();
            if !mutated {
                open.reach = Reach::Flooded;
                // The router may have acknowledged the frame without having responded yet.
                open.nodes = 1 + open.receivers.reached();
                waiting.push(seq);
            }
        }
        for seq in waiting {
            for peer in self.peers() {
                self.send_or_queue(seq, peer, false, wire);
            }
        }
    }

    /// Stops waiting for a disconnected peer in all open batches.
    pub(super) fn forget_target(&mut self, peer: &Peer) {
        for (_, open) in self.open.iter_mut() {
            if open.receivers.lost(peer) {
                // The peer may reconnect. A broadcast appended after that would never be sent to it.
                open.seal();
            }
        }
    }

    pub(super) fn check_all_completions(&mut self) {
        let all: Vec<u64> = self.open.iter().map(|(seq, _)| seq).collect();
        all.into_iter().for_each(|seq| self.check_completion(seq));
    }

    /// Checks batch `seq` for completion. Once no router response is pending, issues the receipts if only
    /// suspect peers remain, and closes the batch if none remain.
    pub(super) fn check_completion(&mut self, seq: u64) {
        let links = &self.links;
        let Some(open) = self.open.get_mut(seq) else { return };
        if open.receivers.router().is_some() {
            return;
        }
        let suspect = |peer: &Peer| links.get(peer).is_some_and(|link| link.suspect);
        if !open.tickets.is_empty() && open.receivers.waiting().all(suspect) {
            open.seal();
            let (tickets, reach) = (std::mem::take(&mut open.tickets), open.reach);
            for (place, ((seq, _), ticket)) in open.cast.items().zip(tickets).enumerate() {
                if let Some(ticket) = ticket {
                    let id = BroadcastId::new(open.cast.id.origin.clone(), seq);
                    self.settled.push_back(Settled { ticket, id, reach, nodes: open.nodes_at(place) });
                }
            }
        }
        if open.receivers.waiting().next().is_none() {
            self.open_count -= open.count() as usize;
            self.open_bytes -= open.size();
            self.open.discard(seq);
            self.capacity_freed = true;
        }
    }
}

/// Sends a batch on `link`, and stops waiting for the peer if the transport has no link to it.
fn send_open(
    open: &mut OpenBatch,
    link: &mut Link,
    floor: u64,
    kind: FrameKind,
    wire: &mut impl Wire,
) -> Sent {
    let sent = open.send(link, floor, kind, wire);
    if sent == Sent::NoLink {
        open.receivers.lost(&link.peer);
    }
    sent
}
