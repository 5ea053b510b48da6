//! An open batch: the broadcasts that an origin retains, and the acknowledgements that they still wait for.
//!
//! The broadcasts of a batch settle and finish separately. The batch closes when all are finished.
//!
//! Invariant: a batch is sealed before its first frame is sent, so all frames from the origin contain the same
//! broadcasts.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use crate::node::annotations::{annotate, table_as_headers};
use crate::node::effect::Ticket;
use crate::node::message::{Cast, DataMessage, Interim};
use crate::types::{BroadcastId, Group, Peer, VecSet};

use super::body::{Body, Payloads};
use super::flow::{Load, Lookups};
use super::link::Link;
use super::links::Links;
use super::order::unordered_mark;
use super::origin::{FrameKind, Plan, RouteRequest};
use super::outputs::Outputs;
use super::peers::Receivers;
use super::sent_frames::FrameOwner;
use super::streams::{Completed, Path, Streams};
use super::{Confirmed, NewCast, Places, Reach, Sent, Settled, Skipped, Wire};

/// An open batch of this node's broadcasts. A single broadcast is a batch of one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct OpenBatch {
    /// The frame header. `hop` (the frame's number on its link) and `floor` (this node's lowest open sequence number)
    /// are set for each send and are 0 otherwise.
    pub(super) cast: Cast,
    body: Body,
    /// The content while the batch is unsealed. `body` and the headers are empty until it is sealed.
    unsealed: Option<Unsealed>,
    /// Total bytes of the group names in `cast.turns`.
    turn_name_bytes: usize,
    /// The ticket that identifies each broadcast's receipt, or `None` if the caller wants no receipt.
    tickets: SmallVec<[Option<Ticket>; 1]>,
    pub(super) receivers: Receivers,
    reach: Reach,
    /// If targeted, the number of holders. If flooded, the nodes reached other than `receivers`.
    nodes: usize,
    /// The number of holders for each segment after the first, if the groups of the batch have different holders.
    turns: Vec<u32>,
    /// The broadcasts that have no receipt yet.
    unsettled: Places,
    /// The broadcasts that some connected peer has yet to acknowledge.
    unfinished: Places,
    /// `None` for a broadcast to one node, which is not ordered with the rest of its group.
    pub(super) path: Option<Path>,
    /// True while the frames wait for earlier broadcasts on another path; see the `streams` module.
    pub(super) deferred: bool,
    delays: Option<Box<Delays>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Unsealed {
    payloads: Payloads,
    annotations: Vec<u8>,
}

/// The state of a batch that meets a slow or failed node. Most batches have none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Delays {
    /// The broadcasts that were pending in the router's last interim result.
    interim: Option<Places>,
    /// The connected slow holders in that result. The batch is charged to each.
    slow: Vec<Peer>,
    /// Peers that went down while the router's response was pending. A flood is meant for them too.
    departed: Vec<Peer>,
    /// Intended recipients that this node had no link to.
    unreachable: Vec<Peer>,
    /// Peers that had vanished when the batch began, and may hold its groups.
    absent: Vec<Peer>,
}

/// The broadcasts of a batch that still need an acknowledgement or the router's response.
pub(super) struct Outstanding {
    /// The broadcasts whose receipts may wait for a peer that is not suspect.
    by_responsive_peer: Places,
    pub(super) by_any_peer: Places,
}

/// The length of a batched payload, which is always short enough for a `u32`.
fn length(payload: &[u8]) -> u32 {
    u32::try_from(payload.len()).unwrap_or(u32::MAX)
}

/// The bytes of a payload and its headers.
pub(super) fn content_bytes(headers: &[(String, Bytes)], body: &Bytes) -> usize {
    header_bytes(headers) + body.len()
}

fn header_bytes(headers: &[(String, Bytes)]) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len()).sum()
}

// Content and sending.
impl OpenBatch {
    #[inline(always)]
    pub(super) fn new(broadcast: &NewCast, id: BroadcastId, plan: &Plan) -> Self {
        let NewCast { group, body, mut except, headers, ticket, at_most_once, audience: _ } =
            broadcast.clone();
        if except.is_none() && plan.path.is_none() {
            except = Some(unordered_mark(&id.origin));
        }
        let mut receivers = Receivers::default();
        for (peer, kind) in &plan.frames {
            receivers.insert(peer.clone(), *kind);
        }
        let delays = if plan.unreachable.is_empty() {
            None
        } else {
            Some(Box::new(Delays { unreachable: plan.unreachable.clone(), ..Delays::default() }))
        };
        Self {
            cast: Cast {
                hop: 0,
                id,
                floor: 0,
                group,
                except,
                at_most_once,
                headers,
                lengths: Vec::new(),
                turns: Vec::new(),
            },
            body: Body::ready(body),
            unsealed: None,
            turn_name_bytes: 0,
            tickets: smallvec![ticket],
            receivers,
            reach: plan.reach,
            nodes: plan.nodes,
            turns: Vec::new(),
            unsettled: Places::one(0),
            unfinished: Places::one(0),
            path: plan.path,
            deferred: false,
            delays,
        }
    }

    /// The amount that the batch counts against a budget.
    pub(super) fn load(&self) -> Load {
        let names = self.cast.group.as_bytes().len() + self.turn_name_bytes;
        let unsealed =
            self.unsealed.as_ref().map_or(0, |content| content.payloads.len() + content.annotations.len());
        Load {
            bytes: names + header_bytes(&self.cast.headers) + self.body.len() + unsealed,
            count: self.count(),
        }
    }

    /// Number of broadcasts in the batch.
    pub(super) fn count(&self) -> usize {
        self.tickets.len()
    }

    /// The bytes of the broadcast at index `place`: its payload and, outside a batch, its headers.
    pub(super) fn bytes_at(&self, place: usize) -> usize {
        let batched = self.cast.lengths.get(place).map(|length| *length as usize);
        batched.unwrap_or_else(|| header_bytes(&self.cast.headers) + self.body.len())
    }

    /// Turns a single broadcast into an unsealed batch.
    pub(super) fn start_batch(&mut self) {
        let body = std::mem::replace(&mut self.body, Body::ready(Bytes::new()));
        let mut payloads = Payloads::default();
        payloads.push(body.bytes());
        self.cast.lengths = vec![length(body.bytes())];
        let except = self.cast.except.take();
        let headers = std::mem::take(&mut self.cast.headers);
        let mut annotations = Vec::new();
        annotate(&mut annotations, 0, except.as_ref(), &headers);
        self.unsealed = Some(Unsealed { payloads, annotations });
    }

    /// True if the batch has its receipts and waits for no router, but only for acknowledgements. Once true, this
    /// stays true until the batch closes.
    pub(super) fn is_backlog(&self) -> bool {
        self.unsettled.is_empty() && self.receivers.router().is_none()
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.unsealed.is_none()
    }

    /// Appends a broadcast and returns the load that it adds. Returns `None` if the batch is sealed.
    pub(super) fn append(&mut self, seq: u64, broadcast: &NewCast) -> Option<Load> {
        let Unsealed { payloads, annotations } = self.unsealed.as_mut()?;
        payloads.push(&broadcast.body);
        let before = annotations.len();
        annotate(annotations, self.tickets.len(), broadcast.except.as_ref(), &broadcast.headers);
        let annotation = annotations.len() - before;
        let turns = self.cast.turns.len();
        self.cast.push(seq, &broadcast.group, length(&broadcast.body));
        let name = if self.cast.turns.len() > turns { broadcast.group.as_bytes().len() } else { 0 };
        self.turn_name_bytes += name;
        self.unsettled.insert(self.tickets.len());
        self.unfinished.insert(self.tickets.len());
        self.tickets.push(broadcast.ticket);
        Some(Load::one(name + broadcast.body.len() + annotation))
    }

    /// Closes the batch to further broadcasts. A plain batch of one reverts to the single-broadcast encoding.
    pub(super) fn seal(&mut self) {
        let Some(Unsealed { payloads, annotations }) = self.unsealed.take() else { return };
        self.body = payloads.into_body();
        self.cast.headers = table_as_headers(annotations);
        if self.cast.lengths.len() == 1 && self.cast.headers.is_empty() {
            self.cast.lengths = Vec::new();
        }
    }

    /// The group of the last broadcast in the batch.
    pub(super) fn last_group(&self) -> &Group {
        self.cast.turns.last().map_or(&self.cast.group, |turn| &turn.group)
    }

    /// Number of consecutive broadcasts to `group` at the end of the batch.
    pub(super) fn trailing_count(&self, group: &Group) -> usize {
        let turns = self.cast.turns.iter().rev().map(|turn| (turn.place as usize, &turn.group));
        let first = turns.chain([(0, &self.cast.group)]).take_while(|(_, there)| *there == group).last();
        first.map_or(0, |(place, _)| self.count() - place)
    }

    /// True if a broadcast with this plan would go to the same recipients in the same way.
    pub(super) fn follows(&self, plan: &Plan) -> bool {
        let included = |(peer, kind): &(Peer, FrameKind)| {
            self.receivers.get(peer).is_some_and(|receiver| receiver.kind == *kind && !receiver.lost)
        };
        (self.reach, self.nodes, self.receivers.iter().len()) == (plan.reach, plan.nodes, plan.frames.len())
            && plan.frames.iter().all(included)
    }

    /// Makes a deferred batch ask its router to list the holders instead of forwarding to them. Called before the batch
    /// is sent if earlier broadcasts of its group are still queued for a suspect peer, which the router's frames would
    /// overtake.
    pub(super) fn stop_forwarding(&mut self) {
        if let Some(path) = &mut self.path
            && let Some(router) = self.receivers.iter_mut().find(|receiver| receiver.response_pending)
        {
            router.kind.stop_forwarding(path);
        }
    }

    /// Seals the batch and tries to send it as the next frame on `link`. `floor` is the low watermark for the frame:
    /// all of this node's broadcasts below it are closed.
    pub(super) fn send(
        &mut self,
        link: &mut Link,
        floor: u64,
        kind: FrameKind,
        wire: &mut impl Wire,
    ) -> Sent {
        self.seal();
        let hop = link.sent.next_hop();
        self.cast.hop = hop;
        self.cast.floor = floor;
        let message = match kind {
            FrameKind::Route(RouteRequest { hash, sent_to }) => {
                DataMessage::Route { cast: &self.cast, hash, sent_to }
            }
            FrameKind::Deliver { targeted } => DataMessage::Deliver { cast: &self.cast, targeted },
        };
        let sent = wire.try_send_lazily(&link.peer, message, &self.body);
        self.cast.hop = 0;
        self.cast.floor = 0;
        if sent != Sent::Accepted {
            return sent;
        }
        if let Some(window) = &mut link.window {
            window.handle_sent(hop, self.load(), || wire.now());
        }
        if self.cast.at_most_once {
            link.sent.push_at_most_once(self.load());
        } else {
            link.sent.push(FrameOwner::Own(self.cast.id.seq));
        }
        sent
    }
}

// Slow and failed nodes.
impl OpenBatch {
    fn delays_mut(&mut self) -> &mut Delays {
        self.delays.get_or_insert_default()
    }

    /// The broadcasts that were pending in the router's last interim result, if there is one.
    pub(super) fn interim_pending(&self) -> Option<Places> {
        self.delays.as_ref()?.interim
    }

    /// The connected slow holders in the router's last interim result. The batch is charged to each.
    pub(super) fn slow_holders(&self) -> &[Peer] {
        self.delays.as_ref().map_or(&[], |delays| &delays.slow)
    }

    /// The intended recipients of a flood that went down while the router's response was pending.
    pub(super) fn departed(&self) -> &[Peer] {
        self.delays.as_ref().map_or(&[], |delays| &delays.departed)
    }

    fn unreachable(&self) -> &[Peer] {
        self.delays.as_ref().map_or(&[], |delays| &delays.unreachable)
    }

    fn absent(&self) -> &[Peer] {
        self.delays.as_ref().map_or(&[], |delays| &delays.absent)
    }

    /// Records an intended recipient that this node cannot send to. Receipts name it as skipped.
    pub(super) fn add_unreachable(&mut self, peer: Peer) {
        self.delays_mut().unreachable.push(peer);
    }

    /// Records the peers that had vanished when the batch began. Receipts name them as skipped.
    pub(super) fn set_absent(&mut self, peers: Vec<Peer>) {
        self.delays_mut().absent = peers;
    }

    /// Stops waiting for the acknowledgement of a disconnected peer. `since` is the number of the first broadcast that
    /// began while its link was up.
    pub(super) fn handle_peer_down(&mut self, peer: &Peer, since: u64) {
        let waits_for_router = self.receivers.router().is_some();
        let was_expected = self.receivers.lose(peer);
        if was_expected || waits_for_router {
            // The peer may reconnect. A broadcast appended after that would never be sent to it.
            self.seal();
        }
        if waits_for_router {
            let was_connected = since <= self.cast.last_seq();
            let delays = self.delays_mut();
            delays.slow.retain(|holder| holder != peer);
            if was_connected && !delays.departed.contains(peer) {
                delays.departed.push(peer.clone());
            }
        }
    }

    /// Replaces the router's last interim result, and charges the batch to the slow holders in the new one.
    pub(super) fn apply_interim(
        &mut self,
        interim: Interim,
        links: &mut Links,
        streams: &mut Streams,
        lookups: &mut Lookups,
    ) {
        self.seal();
        let slow_before = self.clear_interim(links);
        self.set_holder_counts(interim.nodes, interim.turns);
        self.delays_mut().interim = Some(interim.pending);
        for (holder, places) in interim.slow {
            let Some(link) = links.get_mut(&holder) else { continue };
            link.charged += self.load();
            // If the previous result named this holder, `streams` already lists the holder as slow for these groups,
            // because a holder's pending broadcasts only become fewer. But `lookups` may have cached a router's answer
            // since then, and that answer may lack the holder.
            if !slow_before.contains(&link.peer) || !lookups.is_empty() {
                self.add_slow_holder(&link.peer, places, streams, lookups);
            }
            self.delays_mut().slow.push(link.peer.clone());
        }
    }

    /// Forgets the router's interim result, and the charges to its slow holders. Returns those holders.
    fn clear_interim(&mut self, links: &mut Links) -> Vec<Peer> {
        let Some(delays) = &mut self.delays else { return Vec::new() };
        delays.interim = None;
        let slow = std::mem::take(&mut delays.slow);
        let load = self.load();
        for peer in &slow {
            if let Some(link) = links.get_mut(peer) {
                link.charged -= load;
            }
        }
        slow
    }

    /// Stops waiting for the response of `router`. Returns `false` if it was not pending.
    pub(super) fn clear_router(&mut self, router: &Peer, links: &mut Links) -> bool {
        let Some(receiver) = self.receivers.get_mut(router) else { return false };
        let pending = std::mem::take(&mut receiver.response_pending);
        if pending {
            self.seal();
            self.clear_interim(links);
        }
        pending
    }

    /// Makes further broadcasts to the groups at `places` subject to the budget of `holder`, which the router has
    /// reported as slow or unreachable.
    pub(super) fn add_slow_holder(
        &self,
        holder: &Peer,
        places: Places,
        streams: &mut Streams,
        lookups: &mut Lookups,
    ) {
        for (_, _, group) in self.cast.segments_at(places) {
            streams.add_slow_holder(group, holder);
            lookups.add_slow_holder(group, holder);
        }
    }
}

// Receipts and completion.
impl OpenBatch {
    /// The broadcasts that have no receipt yet.
    pub(super) fn unsettled(&self) -> Places {
        self.unsettled
    }

    /// The broadcasts that some connected peer has yet to acknowledge.
    pub(super) fn unfinished(&self) -> Places {
        self.unfinished
    }

    /// The number of unfinished broadcasts whose sequence numbers are below `seq`.
    pub(super) fn unfinished_before(&self, seq: u64) -> usize {
        let items = self.cast.items().enumerate();
        items.filter(|(place, (number, _))| *number < seq && self.unfinished.contains(*place)).count()
    }

    /// True if an acknowledgement from `peer` is expected, or the router may yet name it as a holder.
    pub(super) fn is_unconfirmed_by(&self, peer: &Peer) -> bool {
        match self.receivers.get(peer) {
            Some(receiver) => !receiver.expected().is_empty(),
            None => self.receivers.router().is_some(),
        }
    }

    /// Records the number of holders of the batch's first group, for the receipts.
    pub(super) fn set_holder_count(&mut self, nodes: u32) {
        self.nodes = nodes as usize;
    }

    /// Records the numbers of holders that the router has reported, for the receipts. `nodes` is the count for the
    /// first segment, as in [`OpenBatch::set_holder_count`]. `turns` has the count for each later segment, or is empty
    /// if all groups of the batch have the same holders.
    #[inline]
    pub(super) fn set_holder_counts(&mut self, nodes: u32, turns: Vec<u32>) {
        self.set_holder_count(nodes);
        self.turns = turns;
    }

    /// Records that the batch is flooded, and that the router has reached `others` nodes that are not among
    /// `receivers`.
    pub(super) fn mark_flooded(&mut self, others: usize) {
        self.reach = Reach::Flooded;
        // The origin counts too.
        self.nodes = 1 + others;
    }

    /// Returns the broadcasts that still wait for the router or a receiver, with and without the suspect receivers.
    pub(super) fn outstanding(&self, links: &Links) -> Outstanding {
        let at_router = match self.receivers.router() {
            Some(_) => self.interim_pending().unwrap_or(Places::ALL),
            None => Places::NONE,
        };
        let mut awaited = at_router;
        let mut pending = at_router;
        for receiver in self.receivers.iter() {
            let expected = receiver.expected();
            pending = pending | expected;
            if !((expected & self.unsettled) - awaited).is_empty()
                && !links.get(&receiver.peer).is_some_and(|link| link.suspect)
            {
                awaited = awaited | expected;
            }
        }
        Outstanding { by_responsive_peer: awaited, by_any_peer: pending }
    }

    /// Issues the receipts that are due, and subtracts the newly settled and finished broadcasts from their groups'
    /// counts in `streams`. Returns the number of deliveries that were given up for the newly finished ones.
    #[inline(always)]
    pub(super) fn settle(&mut self, links: &Links, streams: &mut Streams, outputs: &mut Outputs) -> usize {
        let outstanding = self.outstanding(links);
        let settled = self.unsettled - outstanding.by_responsive_peer;
        let finished = self.unfinished - outstanding.by_any_peer;
        if (settled | finished).is_empty() {
            return 0;
        }
        self.seal();
        self.unsettled = self.unsettled - settled;
        self.unfinished = self.unfinished - finished;
        self.issue_receipts(settled, outputs);
        // A broadcast to several groups is always flooded. It is left out of the metrics, where a flood suggests a
        // fault.
        if !self.cast.has_list() {
            outputs.count_settled(self.reach, settled.len());
        }
        self.leave_streams(settled, finished, streams);
        self.given_up(finished)
    }

    /// Charges the batch to exactly the receivers that it waits for. Returns `true` if that freed capacity.
    #[inline]
    pub(super) fn update_charges(&mut self, links: &mut Links) -> bool {
        let load = self.load();
        // Once the router has named slow holders, they bear the charge for its pending response.
        let has_slow_holders = !self.slow_holders().is_empty();
        let mut freed = false;
        for receiver in self.receivers.iter_mut() {
            let waits = !(receiver.expected() & self.unfinished).is_empty()
                || (receiver.response_pending && !has_slow_holders);
            let was_charged = std::mem::replace(&mut receiver.charged, waits);
            if was_charged != waits
                && let Some(link) = links.get_mut(&receiver.peer)
            {
                if waits {
                    link.charged += load;
                } else {
                    link.charged -= load;
                    freed = true;
                }
            }
        }
        freed
    }

    /// The node count for the receipt of the broadcast at index `place`.
    fn nodes_at(&self, place: usize) -> usize {
        if self.reach == Reach::Flooded {
            let acknowledged = self.receivers.iter().filter(|receiver| !receiver.pending.contains(place));
            return self.nodes + acknowledged.count();
        }
        if self.turns.is_empty() {
            return self.nodes;
        }
        let turns = self.cast.turns.partition_point(|turn| turn.place as usize <= place);
        let turn = turns.checked_sub(1).and_then(|turn| self.turns.get(turn));
        turn.map_or(self.nodes, |nodes| *nodes as usize)
    }

    /// The intended recipients that have not acknowledged the broadcast at index `place`.
    fn skipped_at(&self, place: usize) -> Skipped {
        let silent = self.receivers.iter().filter(|receiver| receiver.pending.contains(place));
        let unreachable =
            self.unreachable().iter().chain(self.absent()).filter(|peer| self.receivers.get(peer).is_none());
        let peers: VecSet<&Peer> = silent.map(|receiver| &receiver.peer).chain(unreachable).collect();
        if peers.is_empty() {
            return Skipped::default();
        }
        Skipped(Some(peers.into_iter().cloned().collect::<Arc<[Peer]>>()))
    }

    fn issue_receipts(&self, settled: Places, outputs: &mut Outputs) {
        let complete = self.unreachable().is_empty()
            && self.absent().is_empty()
            && self.receivers.iter().all(|receiver| (receiver.pending & settled).is_empty());
        for (places, first_seq, _) in self.cast.segments_at(settled) {
            for (place, seq) in places.zip(first_seq..).filter(|(place, _)| settled.contains(*place)) {
                let Some(&Some(ticket)) = self.tickets.get(place) else { continue };
                let id = BroadcastId::new(self.cast.id.origin.clone(), seq);
                outputs.push_receipt(Confirmed {
                    settled: Settled { ticket, id, reach: self.reach, nodes: self.nodes_at(place) },
                    skipped: if complete { Skipped::default() } else { self.skipped_at(place) },
                });
            }
        }
    }

    /// Subtracts newly settled and finished broadcasts from their groups' counts in `streams`, with one lookup per
    /// segment.
    fn leave_streams(&self, settled: Places, finished: Places, streams: &mut Streams) {
        if self.cast.lengths.is_empty() {
            let load =
                |set: Places| if set.is_empty() { Load::default() } else { Load::one(self.bytes_at(0)) };
            let completed =
                Completed { settled: load(settled), finished: load(finished), ordered: self.path.is_some() };
            return streams.remove(&self.cast.group, completed);
        }
        for (places, _, group) in self.cast.segments_at(settled | finished) {
            let mut completed = Completed { ordered: self.path.is_some(), ..Completed::default() };
            for place in places {
                for (set, load) in [(settled, &mut completed.settled), (finished, &mut completed.finished)] {
                    if set.contains(place) {
                        *load += Load::one(self.bytes_at(place));
                    }
                }
            }
            streams.remove(group, completed);
        }
    }

    /// The number of deliveries of the `finished` broadcasts that were given up.
    fn given_up(&self, finished: Places) -> usize {
        let lost = self.receivers.iter().filter(|receiver| receiver.lost);
        let lost_deliveries: usize = lost.map(|receiver| (receiver.pending & finished).len()).sum();
        lost_deliveries + self.unreachable().iter().map(|_| finished.len()).sum::<usize>()
    }
}
