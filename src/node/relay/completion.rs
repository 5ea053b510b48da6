//! The origin's handling of acknowledgements, routing results and failures: recovery, receipts and closing.
//!
//! [`Relay::check_completion`] derives the receipts and the budget charges from a batch's state, so every change
//! to an open batch must be followed by a call to it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::node::message::{Interim, Routed, RoutedOutcome};
use crate::node::rules::Mutation;
use crate::types::{BroadcastId, Peer};

use super::budget::Load;
use super::links::Links;
use super::lookup::Lookups;
use super::open::OpenBatch;
use super::origin::FrameKind;
use super::streams::{Completed, Path, Streams};
use super::{Confirmed, Places, Reach, Relay, Settled, Skipped, Wire};

impl OpenBatch {
    /// Returns the broadcasts whose receipts may wait for a peer that is not suspect, and those that wait for any peer.
    pub(super) fn outstanding(&self, links: &Links) -> (Places, Places) {
        let at_router = match self.receivers.router() {
            Some(_) => self.delays.as_ref().and_then(|delays| delays.interim).unwrap_or(Places::ALL),
            None => Places::NONE,
        };
        let (mut awaited, mut pending) = (at_router, at_router);
        for receiver in self.receivers.iter() {
            let expected = receiver.expected();
            pending = pending | expected;
            if !((expected & self.unsettled) - awaited).is_empty()
                && !links.get(&receiver.peer).is_some_and(|link| link.suspect)
            {
                awaited = awaited | expected;
            }
        }
        (awaited, pending)
    }

    /// Charges the batch to exactly the receivers that it waits for. Returns `true` if that freed capacity.
    fn update_charges(&mut self, links: &mut Links) -> bool {
        let (load, unfinished, mut freed) = (self.load(), self.unfinished, false);
        let blames_holders = self.delays.as_ref().is_some_and(|delays| !delays.slow.is_empty());
        for receiver in self.receivers.iter_mut() {
            let waits = !(receiver.expected() & unfinished).is_empty()
                || (receiver.response_pending && !blames_holders);
            if std::mem::replace(&mut receiver.charged, waits) != waits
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

    /// Forgets the router's interim result, with the charges to its slow holders. Returns those.
    fn clear_interim(&mut self, links: &mut Links) -> Vec<Peer> {
        let Some(delays) = &mut self.delays else { return Vec::new() };
        delays.interim = None;
        let (slow, load) = (std::mem::take(&mut delays.slow), self.load());
        for peer in &slow {
            if let Some(link) = links.get_mut(peer) {
                link.charged -= load;
            }
        }
        slow
    }

    /// Stops waiting for the response of `router`. Returns `false` if it was not pending.
    fn clear_router(&mut self, router: &Peer, links: &mut Links) -> bool {
        let receiver = self.receivers.get_mut(router);
        let pending = receiver.is_some_and(|receiver| std::mem::take(&mut receiver.response_pending));
        if pending {
            self.seal();
            self.clear_interim(links);
        }
        pending
    }

    /// Makes the groups at `places` subject to the budget of `holder`.
    fn blame(&self, holder: &Peer, places: Places, streams: &mut Streams, lookups: &mut Lookups) {
        for (_, _, group) in self.cast.segments_at(places) {
            streams.add_slow_holder(group, holder);
            if let Some(Some(holders)) = lookups.get_mut(group)
                && !holders.contains(holder)
            {
                holders.push(holder.clone());
            }
        }
    }

    /// True if an acknowledgement from `peer` is expected, or the router may yet name it as a holder.
    pub(super) fn is_unconfirmed_by(&self, peer: &Peer) -> bool {
        match self.receivers.get(peer) {
            Some(receiver) => !receiver.expected().is_empty(),
            None => self.receivers.router().is_some(),
        }
    }

    fn unreachable(&self) -> &[Peer] {
        self.delays.as_ref().map_or(&[], |delays| &delays.unreachable)
    }

    fn absent(&self) -> &[Peer] {
        self.delays.as_ref().map_or(&[], |delays| &delays.absent)
    }

    /// The node count for the receipt of the broadcast at index `place`.
    fn nodes_at(&self, place: usize) -> usize {
        if self.reach == Reach::Flooded {
            return self.nodes + self.receivers.iter().filter(|it| !it.pending.contains(place)).count();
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
        let silent = self.receivers.iter().filter(|it| it.pending.contains(place)).map(|it| &it.peer);
        let unreachable =
            self.unreachable().iter().chain(self.absent()).filter(|peer| self.receivers.get(peer).is_none());
        let peers: BTreeSet<&Peer> = silent.chain(unreachable).collect();
        Skipped((!peers.is_empty()).then(|| peers.into_iter().cloned().collect::<Arc<[Peer]>>()))
    }

    fn issue_receipts(&self, settled: Places, into: &mut VecDeque<Confirmed>) {
        let complete = self.unreachable().is_empty()
            && self.absent().is_empty()
            && self.receivers.iter().all(|it| (it.pending & settled).is_empty());
        for (places, first_seq, _) in self.cast.segments_at(settled) {
            for (place, seq) in places.zip(first_seq..).filter(|(place, _)| settled.contains(*place)) {
                let Some(&Some(ticket)) = self.tickets.get(place) else { continue };
                let id = BroadcastId::new(self.cast.id.origin.clone(), seq);
                into.push_back(Confirmed {
                    settled: Settled { ticket, id, reach: self.reach, nodes: self.nodes_at(place) },
                    skipped: if complete { Skipped::default() } else { self.skipped_at(place) },
                });
            }
        }
    }

    /// Removes newly settled and finished broadcasts from their groups, with one lookup per segment.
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
        let lost = self.receivers.iter().filter(|it| it.lost).map(|it| (it.pending & finished).len());
        lost.chain(self.unreachable().iter().map(|_| finished.len())).sum()
    }
}

impl Relay {
    /// Handles a router's response, and sends directly to the peers that the router did not cover.
    pub(super) fn handle_routed(&mut self, from: &Peer, answer: Routed, wire: &mut impl Wire) {
        let Routed { seq, outcome } = answer;
        let Some(open) = self.open.get_mut(seq).filter(|open| !open.deferred) else { return };
        // No holder of the router's table lacks a broadcast that an interim result has reported as complete.
        let interim = open.delays.as_ref().and_then(|delays| delays.interim);
        let lacking = interim.filter(|_| matches!(outcome, RoutedOutcome::Targeted { .. }));
        if !open.clear_router(from, &mut self.links) {
            return self.check_completion(seq); // the router was given up and the batch flooded
        }
        let complete = matches!(&outcome, RoutedOutcome::Targeted { failed, .. } if failed.is_empty());
        let interrupted = !complete && matches!(open.path, Some(Path::Forwarded(_)));
        let remaining = match outcome {
            RoutedOutcome::Targeted { nodes, turns, failed } => {
                (open.nodes, open.turns) = (nodes as usize, turns);
                // The failed holders get the whole batch from us, although they may hold only one of its
                // groups. Stop mixing groups for a while.
                self.single_group_batches |= !failed.is_empty() && !open.cast.turns.is_empty();
                for holder in failed.iter().filter(|peer| self.links.get(peer).is_some()) {
                    open.blame(holder, open.unfinished, &mut self.streams, &mut self.lookups);
                }
                failed
            }
            RoutedOutcome::Holders { nodes, holders } => {
                open.nodes = nodes as usize;
                self.update_holders(seq, &holders, wire);
                holders
            }
            RoutedOutcome::Flooded { covered } => {
                // Our own receivers, including the router, are counted when they acknowledge.
                let others = covered.iter().filter(|peer| open.receivers.get(peer).is_none()).count();
                (open.reach, open.nodes) = (Reach::Flooded, 1 + others);
                let covered: BTreeSet<Peer> = covered.into_iter().collect();
                self.flood_targets(seq).into_iter().filter(|peer| !covered.contains(peer)).collect()
            }
        };
        match () {
            () if self.rules.breaks(Mutation::FailedNotResent) => {}
            () if interrupted => self.resend(seq, from, &remaining, wire),
            () => remaining.iter().for_each(|peer| self.send_or_queue(seq, peer, wire)),
        }
        if let Some((open, lacking)) = self.open.get_mut(seq).zip(lacking) {
            remaining.iter().for_each(|peer| open.receivers.acknowledge(peer, lacking));
        }
        self.check_completion(seq);
    }

    /// Handles a router's interim result: settles the broadcasts that all holders have, and moves the charge for
    /// the batch from the router to the slow holders.
    pub(super) fn handle_interim(&mut self, from: &Peer, interim: Interim) {
        let Some(open) = self.open.get_mut(interim.seq).filter(|open| !open.deferred) else { return };
        if open.receivers.router().is_none_or(|router| router.peer != *from) {
            return;
        }
        open.seal();
        let blamed = open.clear_interim(&mut self.links);
        (open.nodes, open.turns) = (interim.nodes as usize, interim.turns);
        open.delays_mut().interim = Some(interim.pending);
        for (holder, places) in interim.slow {
            let Some(link) = self.links.get_mut(&holder) else { continue };
            link.charged += open.load();
            // A holder's places only shrink, and their groups remember it. A lookup may be newer.
            if !blamed.contains(&link.peer) || !self.lookups.is_empty() {
                open.blame(&link.peer, places, &mut self.streams, &mut self.lookups);
            }
            open.delays_mut().slow.push(link.peer.clone());
        }
        self.check_completion(interim.seq);
    }

    /// Returns the peers that were connected when a broadcast of batch `seq` began.
    ///
    /// A peer that connected later has no claim to the batch, and may already have later broadcasts of the group
    /// from the router.
    fn flood_targets(&self, seq: u64) -> Vec<Peer> {
        let Some(open) = self.open.get(seq) else { return Vec::new() };
        let last = open.cast.last_seq();
        let connected = self.links.iter().filter(|link| link.since <= last).map(|link| &link.peer);
        connected.chain(open.delays.iter().flat_map(|delays| &delays.departed)).cloned().collect()
    }

    /// Floods batch `seq` if it waits for a response from `router`.
    ///
    /// The router itself is not sent a second frame. If it is only suspect, the route request is still queued
    /// for it and the batch stays open until it is acknowledged. A deferred batch becomes a plain flood.
    fn flood_without_router(&mut self, seq: u64, router: &Peer, wire: &mut impl Wire) {
        let Some(open) = self.open.get_mut(seq) else { return };
        if open.clear_router(router, &mut self.links) && !self.rules.breaks(Mutation::NoFloodOnDeadRouter) {
            (open.reach, open.nodes) = (Reach::Flooded, 1);
            if !open.deferred {
                open.cast.segments().for_each(|(_, group)| self.streams.interrupt(group));
            } else if let Some(receiver) = open.receivers.get_mut(router) {
                (receiver.kind, open.path) = (FrameKind::Deliver { targeted: false }, Some(Path::Direct));
            }
            self.flood_targets(seq).iter().for_each(|peer| self.send_or_queue(seq, peer, wire));
        }
    }

    /// Floods every batch that waits for a response from `router`, and issues the receipts that are due.
    pub(super) fn give_up_router(&mut self, router: &Peer, wire: &mut impl Wire) {
        for seq in self.batches_in_flight() {
            self.flood_without_router(seq, router, wire);
            self.check_completion(seq);
        }
    }

    /// Stops waiting for a disconnected peer in the batches in flight, and floods those that it routes.
    /// `since` is that of its link.
    pub(super) fn forget_target(&mut self, peer: &Peer, since: u64, wire: &mut impl Wire) {
        self.streams.forget_holder(peer);
        for seq in self.batches_in_flight() {
            let Some(open) = self.open.get_mut(seq) else { continue };
            if open.is_unconfirmed_by(peer) {
                wire.broadcast_abandoned(peer, &open.cast);
            }
            let routing = open.receivers.router().is_some();
            if open.receivers.lose(peer) || routing {
                // The peer may reconnect. A broadcast appended after that would never be sent to it.
                open.seal();
            }
            if routing {
                let meant = since <= open.cast.last_seq();
                let delays = open.delays_mut();
                delays.slow.retain(|holder| holder != peer);
                if meant && !delays.departed.contains(peer) {
                    delays.departed.push(peer.clone());
                }
            }
        }
        self.give_up_router(peer, wire);
    }

    /// Brings batch `seq` up to date: issues the receipts that are due, adjusts its charges, and closes it if it
    /// waits for no peer.
    pub(super) fn check_completion(&mut self, seq: u64) {
        let Some(open) = self.open.get_mut(seq).filter(|open| !open.deferred) else { return };
        let (awaited, pending) = open.outstanding(&self.links);
        let (settled, finished) = (open.unsettled - awaited, open.unfinished - pending);
        if !(settled | finished).is_empty() {
            open.seal();
            (open.unsettled, open.unfinished) = (open.unsettled - settled, open.unfinished - finished);
            open.issue_receipts(settled, &mut self.settled);
            match open.reach {
                // Its flood is no sign of a fault.
                _ if open.cast.has_list() => {}
                Reach::Targeted => self.reach_counts.0 += settled.len() as u64,
                Reach::Flooded => self.reach_counts.1 += settled.len() as u64,
            }
            open.leave_streams(settled, finished, &mut self.streams);
            self.drops.given_up += open.given_up(finished) as u64;
        }
        self.capacity_freed |= open.update_charges(&mut self.links);
        if open.unfinished.is_empty() && open.receivers.router().is_none() {
            self.open_load -= open.load();
            self.open.discard(seq);
            self.capacity_freed = true;
        }
    }
}
