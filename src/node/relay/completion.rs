//! The origin's handling of acknowledgements, routing results and failures: recovery, receipts and closing.
//!
//! [`Relay::check_completion`] derives the receipts and the budget charges from a batch's state, so every change
//! to an open batch must be followed by a call to it.

use crate::node::message::{Interim, Routed, RoutedOutcome};
use crate::node::rules::Mutation;
use crate::types::{Peer, VecSet};

use super::origin::FrameKind;
use super::streams::Path;
use super::{Relay, Wire};

impl Relay {
    /// Handles a router's response, and sends directly to the peers that the router did not cover.
    pub(super) fn handle_routed(&mut self, from: &Peer, answer: Routed, wire: &mut impl Wire) {
        let Routed { seq, outcome } = answer;
        let Some(open) = self.open.get_mut(seq).filter(|open| !open.deferred) else { return };
        // No holder of the router's table lacks a broadcast that an interim result has reported as complete.
        let lacking = match outcome {
            RoutedOutcome::Targeted { .. } => open.interim_pending(),
            RoutedOutcome::Holders { .. } | RoutedOutcome::Flooded { .. } => None,
        };
        if !open.clear_router(from, &mut self.links) {
            return self.check_completion(seq); // the router was given up and the batch flooded
        }
        let complete = matches!(&outcome, RoutedOutcome::Targeted { failed, .. } if failed.is_empty());
        let interrupted = !complete && matches!(open.path, Some(Path::Forwarded(_)));
        let remaining = match outcome {
            RoutedOutcome::Targeted { nodes, turns, failed } => {
                open.set_holder_counts(nodes, turns);
                // The failed holders get the whole batch from us, although they may hold only one of its
                // groups. Stop mixing groups for a while.
                if !failed.is_empty() && !open.cast.turns.is_empty() {
                    self.batching.stop_mixing_groups();
                }
                for holder in failed.iter().filter(|peer| self.links.get(peer).is_some()) {
                    open.add_slow_holder(holder, open.unfinished(), &mut self.streams, &mut self.lookups);
                }
                failed
            }
            RoutedOutcome::Holders { nodes, holders } => {
                open.set_holder_count(nodes);
                self.update_holders(seq, &holders, wire);
                holders
            }
            RoutedOutcome::Flooded { covered } => {
                // Our own receivers, including the router, are counted when they acknowledge.
                let others = covered.iter().filter(|peer| open.receivers.get(peer).is_none()).count();
                open.mark_flooded(others);
                let covered: VecSet<Peer> = covered.into_iter().collect();
                self.flood_targets(seq).into_iter().filter(|peer| !covered.contains(peer)).collect()
            }
        };
        if !self.rules.breaks(Mutation::FailedNotResent) {
            if interrupted {
                self.resend(seq, from, &remaining, wire);
            } else {
                self.send_or_queue_all(seq, &remaining, wire);
            }
        }
        if let Some(lacking) = lacking
            && let Some(open) = self.open.get_mut(seq)
        {
            for peer in &remaining {
                open.receivers.acknowledge(peer, lacking);
            }
        }
        self.check_completion(seq);
    }

    /// Handles a router's interim result: settles the broadcasts that all holders have, and moves the charge for
    /// the batch from the router to the slow holders.
    pub(super) fn handle_interim(&mut self, from: &Peer, interim: Interim) {
        let seq = interim.seq;
        let Some(open) = self.open.get_mut(seq).filter(|open| !open.deferred) else { return };
        if open.receivers.router().is_none_or(|router| router.peer != *from) {
            return;
        }
        open.apply_interim(interim, &mut self.links, &mut self.streams, &mut self.lookups);
        self.check_completion(seq);
    }

    /// Returns the peers that were connected when a broadcast of batch `seq` began.
    ///
    /// A peer that connected later need not get the batch, and may already have later broadcasts of the group from the
    /// router.
    fn flood_targets(&self, seq: u64) -> Vec<Peer> {
        let Some(open) = self.open.get(seq) else { return Vec::new() };
        let last = open.cast.last_seq();
        let connected = self.links.iter().filter(|link| link.since <= last).map(|link| &link.peer);
        connected.chain(open.departed()).cloned().collect()
    }

    /// Floods batch `seq` if it waits for a response from `router`.
    ///
    /// The router itself is not sent a second frame. If it is only suspect, the route request is still queued
    /// for it and the batch stays open until it is acknowledged. A deferred batch becomes a plain flood.
    fn flood_without_router(&mut self, seq: u64, router: &Peer, wire: &mut impl Wire) {
        let Some(open) = self.open.get_mut(seq) else { return };
        let was_pending = open.clear_router(router, &mut self.links);
        if !was_pending || self.rules.breaks(Mutation::NoFloodOnDeadRouter) {
            return;
        }
        open.mark_flooded(0);
        if !open.deferred {
            self.streams.interrupt_groups_of(&open.cast);
        } else if let Some(receiver) = open.receivers.get_mut(router) {
            receiver.kind = FrameKind::Deliver { targeted: false };
            open.path = Some(Path::Direct);
        }
        let targets = self.flood_targets(seq);
        self.send_or_queue_all(seq, &targets, wire);
    }

    /// Floods every batch that waits for a response from `router`, and issues the receipts that are due. Called when
    /// that peer is suspect or down, or could not decode a frame.
    pub(super) fn give_up_router(&mut self, router: &Peer, wire: &mut impl Wire) {
        for seq in self.batches_in_flight() {
            self.flood_without_router(seq, router, wire);
            self.check_completion(seq);
        }
    }

    /// Stops waiting for a disconnected peer in the batches in flight, and floods those that it routes.
    /// `since` is the number of the first broadcast that began while the peer's link was up.
    pub(super) fn forget_target(&mut self, peer: &Peer, since: u64, wire: &mut impl Wire) {
        self.streams.forget_holder(peer);
        for seq in self.batches_in_flight() {
            let Some(open) = self.open.get_mut(seq) else { continue };
            if open.is_unconfirmed_by(peer) {
                wire.broadcast_abandoned(peer, &open.cast);
            }
            open.handle_peer_down(peer, since);
        }
        self.give_up_router(peer, wire);
    }

    /// Brings batch `seq` up to date: issues the receipts that are due, adjusts its charges, and closes it if it
    /// waits for no peer.
    pub(super) fn check_completion(&mut self, seq: u64) {
        let Some(open) = self.open.get_mut(seq).filter(|open| !open.deferred) else { return };
        self.drops.given_up += open.settle(&self.links, &mut self.streams, &mut self.outputs) as u64;
        self.capacity_freed |= open.update_charges(&mut self.links);
        if open.unfinished().is_empty() && open.receivers.router().is_none() {
            let load = open.load();
            self.open.close(seq, load);
            self.capacity_freed = true;
        }
    }
}
