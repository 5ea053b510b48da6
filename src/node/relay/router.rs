//! The router's role: forwards a broadcast to the holders of its group and reports the result to the origin.
//!
//! A target that is suspect, disconnected or unable to read the batch is left to the origin, and so are the later
//! batches that could overtake the origin's copy; see the `order` module. A frame that waits for send capacity or for
//! the target's capabilities is queued instead, which also keeps the order of an older origin. The origin's budgets
//! bound that queue, and the router enforces the same limit itself.
//!
//! The response to a lone request also acknowledges it, which saves a frame. The origin's next frame, or the next timer
//! tick, ends that wait.
//!
//! An origin with the capability also gets *interim results*: when some groups of a batch are complete before the
//! others, and when a holder is slow. For a hot group the router only verifies the origin's holder list; see the
//! `hot` module.
//!
//! # Invariants
//!
//! * The router responds only after every target has acknowledged or been given up, and the response lets the
//!   origin identify those given up. A targeted response lists the failures. After a flood, it lists the
//!   successes instead, because the origin may have peers that the router does not know.
//! * A queued frame belongs to a relayed batch that still waits for that target.

use bytes::Bytes;
use smallvec::SmallVec;

use crate::node::message::{Cast, DataMessage, Interim, PeersMark, Routed, RoutedOutcome};
use crate::node::rules::Mutation;
use crate::types::{Group, Peer};

use super::body::{Body, Copies};
use super::budget::Load;
use super::decision::{Decision, Part};
use super::link::{FrameOwner, Link};
use super::open::content_bytes;
use super::order::Detours;
use super::origin::RouteRequest;
use super::{Places, Relay, Sent, Wire};

/// The largest broadcast whose acknowledgement waits for its response.
const MAX_UNACKNOWLEDGED_BYTES: usize = 2 << 10;

/// Another node's batch that this node has forwarded and not yet responded to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RelayedBatch {
    /// Targets that have not acknowledged everything yet, sorted by peer.
    pub(super) targets: SmallVec<[Target; 2]>,
    /// Targets that have acknowledged. Recorded for floods only.
    reached: Vec<Peer>,
    /// Targets that the origin must send to itself.
    failed: Vec<Peer>,
    /// The broadcasts that those targets lack.
    failed_places: Places,
    /// See [`Decision::holders`].
    holders: Option<(u32, Vec<u32>)>,
    pub(super) load: Load,
    /// The first index and the group of each segment. Several may complete at different times.
    segments: SmallVec<[(usize, Group); 1]>,
    last_seq: u64,
    /// The number of the origin's frame, if its acknowledgement may wait for the response.
    pub(super) acknowledges: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Target {
    pub(super) peer: Peer,
    /// The broadcasts in the target's frame.
    sent: Places,
    /// The subset of `sent` that it has not acknowledged.
    pending: Places,
    /// True if the target had a backlog when the batch arrived.
    slow: bool,
}

/// A frame that waits for send capacity.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Forward {
    pub(super) cast: Cast,
    body: Body,
    targeted: bool,
    /// The first number of the original batch, of which `cast` may be a part.
    batch_seq: u64,
}

impl RelayedBatch {
    fn is_mixed(&self) -> bool {
        self.segments.len() > 1
    }

    /// Records that the origin sends the broadcasts at `places` to `holder`, or to holders that are unknown here.
    fn add_detours(&self, places: Places, holder: Option<&Peer>, detours: &mut Detours) {
        let segments = self.segments.iter().filter(|(start, _)| places.contains(*start));
        segments.for_each(|(_, group)| detours.add(group, holder, self.last_seq));
    }

    fn pending(&self) -> Places {
        self.targets.iter().fold(self.failed_places, |all, target| all | target.pending)
    }

    /// Returns the interim result. A flood has none, because the origin may have further recipients.
    pub(super) fn interim(&self, seq: u64) -> Option<Interim> {
        let (nodes, turns) = self.holders.clone()?;
        let slow = self.targets.iter().filter(|target| target.slow);
        let slow = slow.map(|target| (target.peer.clone(), target.pending)).collect();
        Some(Interim { seq, nodes, turns, pending: self.pending(), slow })
    }

    fn index(&self, peer: &Peer) -> Option<usize> {
        let near = self.targets.iter().take(2).position(|target| target.peer == *peer);
        near.or_else(|| self.targets.binary_search_by(|target| target.peer.cmp(peer)).ok())
    }

    fn take_outcome(&mut self, me: &Peer) -> RoutedOutcome {
        match self.holders.take() {
            Some((nodes, turns)) => {
                RoutedOutcome::Targeted { nodes, turns, failed: std::mem::take(&mut self.failed) }
            }
            None => {
                self.reached.insert(0, me.clone());
                RoutedOutcome::Flooded { covered: std::mem::take(&mut self.reached) }
            }
        }
    }
}

/// Tries to send `cast` as the next frame on `link`.
fn send(link: &mut Link, cast: &mut Cast, body: &Bytes, targeted: bool, wire: &mut impl Wire) -> Sent {
    if link.can_read(cast) != Some(true) {
        return Sent::Busy;
    }
    cast.hop = link.next_hop();
    wire.try_send(&link.peer, DataMessage::Deliver { cast: &*cast, targeted }, body)
}

// Route requests.
impl Relay {
    /// Handles a route request: forwards the batch to the holders, or to all peers if the table cannot be
    /// trusted.
    pub(super) fn route(
        &mut self,
        origin: &Peer,
        cast: &mut Cast,
        request: RouteRequest,
        decision: &mut Option<Decision>,
        body: &Bytes,
        wire: &mut impl Wire,
    ) {
        // Only the origin may request routing, because the response goes back on the same link.
        if cast.id.origin != *origin {
            self.drops.violations += 1;
            return;
        }
        let seq = cast.id.seq;
        let Some(link) = self.link_mut(origin).filter(|link| !link.relayed.contains(seq)) else { return };
        link.detours.handle_floor(cast.floor);
        if let Some(mark) = request.sent_to {
            let outcome = self.verify(mark, decision.as_mut());
            return self.reply(origin, Routed { seq, outcome });
        }
        let decision = decision.get_or_insert_with(|| {
            let others = self.links.iter().map(|link| &link.peer).filter(|peer| *peer != origin);
            Decision::flood(others.cloned().collect())
        });
        let mut relayed = self.forward(cast, body, decision, wire);
        if cast.at_most_once {
            return;
        }
        if relayed.targets.is_empty() {
            return self.respond(origin, seq, &mut relayed);
        }
        let has_news = relayed.targets.iter().any(|target| target.slow)
            || (relayed.is_mixed() && relayed.pending().len() < relayed.load.count);
        if let Some(link) = self.link_mut(origin) {
            // The origin's congestion window waits for acknowledgements, and one small frame does not fill it.
            let is_small = relayed.load.count == 1 && relayed.load.bytes <= MAX_UNACKNOWLEDGED_BYTES;
            relayed.acknowledges = link.inbox.sole_unacknowledged().filter(|_| is_small);
            link.relayed_load += relayed.load;
            link.relayed.insert(seq, relayed);
        }
        if has_news {
            self.report_interim(origin, seq);
        }
    }

    /// Answers a hot group's route request: confirms the origin's checksum, or returns the actual holders.
    ///
    /// Without a usable table, the origin has to flood. Frames from this node could overtake its direct ones.
    fn verify(&self, mark: PeersMark, decision: Option<&mut Decision>) -> RoutedOutcome {
        let Some(&mut Decision { ref mut targets, holders: Some((nodes, _)), .. }) = decision else {
            return RoutedOutcome::Flooded { covered: vec![self.me.clone()] };
        };
        match targets.iter().collect::<PeersMark>() == mark || self.rules.breaks(Mutation::HotNotChecked) {
            true => RoutedOutcome::Targeted { nodes, turns: Vec::new(), failed: Vec::new() },
            false => RoutedOutcome::Holders { nodes, holders: std::mem::take(targets) },
        }
    }

    /// Sends or queues each target's part of a batch.
    fn forward(
        &mut self,
        cast: &mut Cast,
        body: &Bytes,
        decision: &mut Decision,
        wire: &mut impl Wire,
    ) -> Box<RelayedBatch> {
        let (Decision { targets, parts, holders, copies, .. }, whole) =
            (decision, Places::range(0..cast.lengths.len().max(1)));
        let (batch_seq, targeted) = (cast.id.seq, holders.is_some());
        let load = Load { bytes: content_bytes(&cast.headers, body), count: cast.lengths.len().max(1) };
        // Above an origin's own limits, leave the targets to it rather than keep more state or payloads.
        let used = self.link(&cast.id.origin).map_or(Load::default(), |link| link.relayed_load);
        // An older origin does not pause a group, so its detours would never end.
        let ordered = |link: &&mut Link| link.features.is_none_or(|features| features.keeps_order);
        // Only the queue keeps such an origin's order, so the queue's mutation treats every origin as one.
        let mutations = [Mutation::ForwardOvertakesResend, Mutation::FullQueueSkipsHolder];
        let checked = !cast.at_most_once && !mutations.into_iter().any(|it| self.rules.breaks(it));
        let origin = self.links.get_mut(&cast.id.origin).filter(|_| checked).filter(ordered);
        let has_detours = origin.as_ref().map(|link| link.detours.is_active());
        let limit = self.budget.total(true);
        let may_queue = used.bytes < limit.bytes && !self.rules.breaks(Mutation::FullQueueSkipsHolder);
        let mut relayed = Box::new(RelayedBatch {
            targets: SmallVec::new(),
            reached: Vec::new(),
            failed: Vec::new(),
            failed_places: Places::NONE,
            holders: holders.take(),
            load,
            segments: match cast.turns.is_empty() {
                true => [(0, cast.group.clone())].into(),
                false => cast.segments().map(|(places, group)| (places.start, group.clone())).collect(),
            },
            last_seq: cast.last_seq(),
            acknowledges: None,
        });
        let mut parts = parts.iter_mut();
        for peer in targets.drain(..) {
            let (places, part) =
                parts.next().map_or((whole, None), |Part { places, frame }| (*places, frame.as_mut()));
            let detoured = has_detours == Some(true)
                && self.link(&cast.id.origin).is_some_and(|link| link.detours.covers(cast, places, &peer));
            let (cast, body) = part.map_or((&mut *cast, body), |(cast, body)| (cast, &*body));
            let link =
                self.links.get_mut(&peer).filter(|link| !link.suspect && link.can_read(cast) != Some(false));
            if cast.at_most_once {
                let window = self.budget.at_most_once_bytes();
                if let Some(link) =
                    link.filter(|link| !link.is_backlogged() && link.takes_at_most_once(window))
                    && send(link, cast, body, targeted, wire) == Sent::Accepted
                {
                    let bytes = cast.group.as_bytes().len() + content_bytes(&cast.headers, body);
                    link.sent_at_most_once(Load { bytes, count: places.len() });
                } else {
                    self.drops.at_most_once += places.len() as u64;
                }
            } else if let Some(link) = link.filter(|_| used.count < limit.count && !detoured)
                && link.forward(cast, body, targeted, batch_seq, may_queue.then_some(&mut *copies), wire)
            {
                link.forwarded += load;
                let slow = self.budget.is_slow(link.forwarded);
                relayed.targets.push(Target { peer, sent: places, pending: places, slow });
            } else {
                if let Some(link) = has_detours.and_then(|_| self.links.get_mut(&cast.id.origin)) {
                    relayed.add_detours(places, Some(&peer), &mut link.detours);
                }
                relayed.failed.push(peer);
                relayed.failed_places = relayed.failed_places | places;
            }
        }
        if !targeted && let Some(link) = has_detours.and_then(|_| self.links.get_mut(&cast.id.origin)) {
            // The origin may have peers that this node meets only later.
            relayed.add_detours(Places::ALL, None, &mut link.detours);
        }
        relayed
    }

    /// Tries to send the oldest queued frame for `peer`. Returns `false` if there is none or no capacity.
    pub(super) fn send_queued_forward(&mut self, peer: &Peer, wire: &mut impl Wire) -> bool {
        let Some(link) = self.link_mut(peer) else { return false };
        let Some(mut frame) = link.forwards.pop_front() else { return false };
        // After `NoLink` the transport reports the peer as down, which fails its queued frames.
        if send(link, &mut frame.cast, frame.body.bytes(), frame.targeted, wire) != Sent::Accepted {
            frame.cast.hop = 0;
            link.forwards.push_front(frame);
            return false;
        }
        link.sent(FrameOwner::Relayed(frame.cast.id.origin, frame.batch_seq));
        true
    }
}

impl Link {
    /// Sends a relayed frame, or queues it if `copies` is given. Returns `false` if it did neither.
    fn forward(
        &mut self,
        cast: &mut Cast,
        body: &Bytes,
        targeted: bool,
        batch_seq: u64,
        copies: Option<&mut Copies>,
        wire: &mut impl Wire,
    ) -> bool {
        let sent = if self.is_backlogged() { Sent::Busy } else { send(self, cast, body, targeted, wire) };
        match (sent, copies) {
            (Sent::Accepted, _) => self.sent(FrameOwner::Relayed(cast.id.origin.clone(), batch_seq)),
            (Sent::Busy, Some(copies)) => {
                let (cast, body) = (Cast { hop: 0, ..cast.clone() }, copies.add(body.clone()));
                self.forwards.push_back(Forward { cast, body, targeted, batch_seq });
            }
            (Sent::Busy | Sent::NoLink, _) => return false,
        }
        true
    }
}

// Results.
impl Relay {
    /// Handles a target's acknowledgement of its frame, except for the broadcasts at `pending` in it.
    pub(super) fn handle_target_ack(&mut self, origin: &Peer, seq: u64, by: &Peer, pending: Places) {
        let Some(relayed) = self.link_mut(origin).and_then(|link| link.relayed.get_mut(seq)) else { return };
        let Some(index) = relayed.index(by) else { return };
        let before = relayed.is_mixed().then(|| relayed.pending());
        let Some(target) = relayed.targets.get_mut(index) else { return };
        target.pending = target.pending & target.sent.select(pending);
        let (done, slow) = (target.pending.is_empty(), target.slow);
        let has_news = (done && slow) || before.is_some_and(|before| before != relayed.pending());
        if done {
            let target = relayed.targets.remove(index);
            relayed.reached.extend(relayed.holders.is_none().then_some(target.peer));
            if self.remove_target(origin, seq, by) {
                return;
            }
        }
        if has_news {
            self.report_interim(origin, seq);
        }
    }

    /// Marks a suspect or disconnected peer as failed in every relayed batch that waits for it.
    pub(super) fn fail_relay_target(&mut self, peer: &Peer) {
        if let Some(link) = self.link_mut(peer) {
            link.forwards.clear();
        }
        let mut affected = Vec::new();
        for link in self.links.iter_mut() {
            for (seq, relayed) in link.relayed.iter_mut() {
                let Some(index) = relayed.index(peer) else { continue };
                let target = relayed.targets.remove(index);
                relayed.add_detours(target.sent, Some(peer), &mut link.detours);
                relayed.failed_places = relayed.failed_places | target.pending;
                relayed.failed.push(target.peer);
                affected.push((link.peer.clone(), seq));
            }
        }
        for (origin, seq) in affected {
            self.remove_target(&origin, seq, peer);
        }
    }

    /// Discards the batches of an origin whose link has closed. If it is alive, it floods them.
    pub(super) fn forget_origin(&mut self, closed: &Link) {
        for (_, relayed) in closed.relayed.iter() {
            for target in &relayed.targets {
                if let Some(link) = self.links.get_mut(&target.peer) {
                    link.forwarded -= relayed.load;
                }
            }
        }
        for link in self.links.iter_mut() {
            link.forwards.retain(|frame| {
                let orphaned = frame.cast.id.origin == closed.peer;
                self.drops.orphaned += if orphaned { frame.cast.lengths.len().max(1) as u64 } else { 0 };
                !orphaned
            });
        }
    }

    /// Accounts for a target that a batch no longer waits for. Responds and returns `true` if it was the last.
    fn remove_target(&mut self, origin: &Peer, seq: u64, target: &Peer) -> bool {
        let Some(link) = self.links.get_mut(origin) else { return false };
        let Some((load, last)) = link.relayed.get(seq).map(|it| (it.load, it.targets.is_empty())) else {
            return false;
        };
        if last && let Some(mut relayed) = link.relayed.remove(seq) {
            link.relayed_load -= load;
            link.interim_due.remove(&seq);
            self.respond(origin, seq, &mut relayed);
        }
        if let Some(link) = self.link_mut(target) {
            link.forwarded -= load;
        }
        last
    }

    fn report_interim(&mut self, origin: &Peer, seq: u64) {
        if let Some(link) = self.link_mut(origin).filter(|link| link.inbox.selective) {
            link.interim_due.insert(seq);
            self.wake(origin);
        }
    }

    /// Sends the result of a batch. A failed holder gets the whole batch from the origin, so a last interim result
    /// first completes the groups that it does not hold.
    fn respond(&mut self, origin: &Peer, seq: u64, relayed: &mut RelayedBatch) {
        let partly_failed = !relayed.failed.is_empty() && relayed.pending().len() < relayed.load.count;
        if partly_failed && let Some(link) = self.link_mut(origin).filter(|link| link.inbox.selective) {
            link.last_interims.extend(relayed.interim(seq));
        }
        let outcome = relayed.take_outcome(&self.me);
        self.reply(origin, Routed { seq, outcome });
    }

    fn reply(&mut self, origin: &Peer, answer: Routed) {
        if let Some(link) = self.link_mut(origin) {
            link.answers.push_back(answer);
            self.wake(origin);
        }
    }
}
