//! Builds and applies the acknowledgement messages of a link, cumulative and selective.

use crate::node::Outbound;
use crate::node::message::{Interim, Message, Progress, Routed, SelectiveProgress};
use crate::node::rules::Mutation;
use crate::types::Peer;

use super::link::{FrameOwner, Link};
use super::{Places, Relay, Wire};

/// Maximum number of routing results in one message.
const MAX_PROGRESS_RESULTS: usize = 256;
/// Maximum number of peers listed in those results, unless the first result alone has more.
const MAX_PROGRESS_PEERS: usize = 4096;
/// Interim results are added to a message until they take about this many bytes.
const MAX_INTERIM_BYTES: usize = 16 << 10;

impl Link {
    fn take_progress(&mut self) -> Progress {
        let mut names = 0;
        let fit = |answer: &&Routed| {
            names += answer.named();
            names <= MAX_PROGRESS_PEERS
        };
        // Always include the first result, to make progress. Even a list of the whole cluster fits into one
        // message.
        let count = self.answers.iter().take(MAX_PROGRESS_RESULTS).take_while(fit).count();
        let routed = self.answers.drain(..count.max(1).min(self.answers.len())).collect();
        Progress { hop: self.inbox.take_cumulative(), routed }
    }

    fn take_interim(&mut self) -> Vec<Interim> {
        let (mut results, mut bytes) = (Vec::new(), 0);
        while bytes < MAX_INTERIM_BYTES
            && let Some(seq) = self.interim_due.pop_first()
        {
            let Some(result) = self.relayed.get(seq).and_then(|relayed| relayed.interim(seq)) else {
                continue;
            };
            let names: usize = result.slow.iter().map(|(peer, _)| peer.node.as_bytes().len() + 64).sum();
            bytes += 64 + size_of_val(&*result.turns) + names;
            results.push(result);
        }
        results
    }
}

impl Relay {
    /// Returns the pending cumulative acknowledgement and routing results for `to`. Call it until it returns
    /// `None`.
    pub fn poll_progress(&mut self, to: &Peer) -> Option<Progress> {
        let link = self.link_mut(to)?;
        (link.inbox.owes_cumulative() || !link.answers.is_empty()).then(|| link.take_progress())
    }

    /// Like [`Relay::poll_progress`], but adds selective acknowledgements and interim results if any are due.
    pub(in crate::node) fn poll_acks(&mut self, to: &Peer) -> Option<Outbound> {
        let link = self.link_mut(to)?;
        let (frames, interim) = (link.inbox.take_selective(), link.take_interim());
        if frames.is_empty() && interim.is_empty() {
            return self.poll_progress(to).map(|progress| Outbound::Message(Message::Progress(progress)));
        }
        Some(Outbound::Selective(SelectiveProgress { progress: link.take_progress(), frames, interim }))
    }

    /// Handles a peer's cumulative acknowledgement and its routing results.
    pub fn handle_progress(&mut self, from: &Peer, progress: Progress, wire: &mut impl Wire) {
        let message = SelectiveProgress { progress, frames: Vec::new(), interim: Vec::new() };
        self.handle_selective(from, message, wire);
    }

    pub(in crate::node) fn handle_selective(
        &mut self,
        from: &Peer,
        message: SelectiveProgress,
        wire: &mut impl Wire,
    ) {
        let SelectiveProgress { progress, frames, interim } = message;
        let Some(link) = self.link_mut(from) else { return };
        // Reject an acknowledgement of frames that were never sent: it could close broadcasts that the peer
        // has not received.
        let valid = frames.iter().all(|(hop, _)| *hop < link.next_hop());
        let Some(advanced) = valid.then(|| link.confirm(progress.hop)).flatten() else {
            self.drops.violations += 1;
            return;
        };
        let advanced = advanced || !frames.is_empty();
        while let Some(owner) = self.link_mut(from).and_then(Link::pop_confirmed) {
            self.handle_frame_ack(from, owner, Places::NONE);
        }
        for (hop, pending) in frames {
            let pending =
                if self.rules.breaks(Mutation::PartialAckCompletes) { Places::NONE } else { pending };
            if let Some(owner) = self.link_mut(from).and_then(|link| link.owner(hop, pending.is_empty())) {
                self.handle_frame_ack(from, owner, pending);
            }
        }
        progress.routed.into_iter().for_each(|answer| self.handle_routed(from, answer, wire));
        self.capacity_freed |= advanced || !interim.is_empty();
        interim.into_iter().for_each(|result| self.handle_interim(from, result));
        if advanced && self.link(from).is_some_and(Link::is_backlogged) {
            self.handle_room(from, wire);
        }
        self.start_deferred(wire);
    }

    /// Handles the acknowledgement of all broadcasts in one frame except `pending`.
    fn handle_frame_ack(&mut self, from: &Peer, owner: FrameOwner, pending: Places) {
        match owner {
            FrameOwner::Relayed(origin, seq) => self.handle_target_ack(&origin, seq, from, pending),
            FrameOwner::Own(seq) => {
                if let Some(open) = self.open.get_mut(seq) {
                    open.receivers.acknowledge(from, pending);
                    self.check_completion(seq);
                }
            }
        }
    }
}
