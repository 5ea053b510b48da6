//! Builds and applies the acknowledgement messages of a link, cumulative and selective.
//!
//! A cumulative acknowledgement covers the frames up to the first undelivered one. Beyond that, a node acknowledges
//! selectively, for each broadcast of a frame. A duplicate is acknowledged only after its first copy has been
//! delivered. A router acknowledges a lone broadcast of up to 2 KiB in its response, unless the origin's next frame or
//! a timer tick comes first.
//!
//! A router responds when all holders have a batch. It reports earlier if some of the batch's groups are complete, or
//! if a holder is slow: more than a sixteenth of a budget, or 1 MiB, is unacknowledged there.

use crate::node::Outbound;
use crate::node::message::{Interim, Message, Progress, Routed, SelectiveProgress};
use crate::node::rules::Mutation;
use crate::types::Peer;

use super::link::{FrameOwner, Link};
use super::{Places, Relay, Wire, World};

/// Maximum number of routing results in one message.
const MAX_PROGRESS_RESULTS: usize = 256;
/// Maximum number of peers listed in those results, unless the first result alone has more.
const MAX_PROGRESS_PEERS: usize = 4096;
/// Each further list in a message is filled until it takes about this many bytes.
const MAX_LIST_BYTES: usize = 8 << 10;
/// The longest encoding of [`Places`].
const PLACES_BYTES: usize = 40;

fn peer_bytes(peer: &Peer) -> usize {
    peer.node.as_bytes().len() + 12
}

/// Takes items for one list of a message.
fn take_fitting<T>(mut next: impl FnMut() -> Option<T>, bytes: impl Fn(&T) -> usize) -> Vec<T> {
    let (mut items, mut used) = (Vec::new(), 0);
    while used < MAX_LIST_BYTES
        && let Some(item) = next()
    {
        used += bytes(&item);
        items.push(item);
    }
    items
}

impl Link {
    /// Takes the cumulative acknowledgement and the routing results, if either is pending.
    pub(super) fn poll_progress(&mut self) -> Option<Progress> {
        self.owes_progress().then(|| self.take_progress())
    }

    fn owes_progress(&self) -> bool {
        self.inbox.owes_cumulative() || !self.answers.is_empty() || self.probe_due
    }

    fn may_owe_selective(&self) -> bool {
        let has_results = !self.interim_due.is_empty() || !self.last_interims.is_empty();
        has_results || self.inbox.has_unreported() || !self.queries.is_empty() || !self.replies.is_empty()
    }

    fn take_progress(&mut self) -> Progress {
        self.probe_due = false;
        let hop = self.inbox.take_cumulative();
        if self.answers.len() <= 1 {
            return Progress { hop, routed: self.answers.pop_front().map(|it| vec![it]).unwrap_or_default() };
        }
        let mut names = 0;
        let fit = |answer: &&Routed| {
            names += answer.named();
            names <= MAX_PROGRESS_PEERS
        };
        // Always include the first result, to make progress. Even a list of the whole cluster fits into one
        // message.
        let unsent = self.last_interims.front().map(|interim| interim.seq);
        let ready = self.answers.iter().take(MAX_PROGRESS_RESULTS).take_while(|it| Some(it.seq) != unsent);
        let count = ready.take_while(fit).count();
        let routed = self.answers.drain(..count.max(1).min(self.answers.len())).collect();
        Progress { hop, routed }
    }

    fn take_interim(&mut self) -> Vec<Interim> {
        let due = std::iter::from_fn(|| self.interim_due.pop_first());
        let last = std::iter::from_fn(|| self.last_interims.pop_front());
        let mut results = last.chain(due.filter_map(|seq| self.relayed.get(seq)?.interim(seq)));
        let bytes = |result: &Interim| {
            let slow: usize = result.slow.iter().map(|(peer, _)| peer_bytes(peer) + PLACES_BYTES).sum();
            16 + PLACES_BYTES + size_of_val(&*result.turns) + slow
        };
        take_fitting(|| results.next(), bytes)
    }

    #[cold]
    fn poll_selective(&mut self) -> Option<SelectiveProgress> {
        let message = SelectiveProgress {
            progress: Progress::default(),
            frames: self.inbox.take_selective(),
            interim: self.take_interim(),
            queries: take_fitting(|| self.queries.pop_front(), |group| group.as_bytes().len() + 4),
            replies: take_fitting(
                || self.replies.pop_front(),
                |(group, holders)| group.as_bytes().len() + 8 + holders.iter().map(peer_bytes).sum::<usize>(),
            ),
        };
        (message != SelectiveProgress::default())
            .then(|| SelectiveProgress { progress: self.take_progress(), ..message })
    }
}

impl Relay {
    /// Returns the pending acknowledgements and routing results for `to`, and `true` if more may be pending.
    pub(in crate::node) fn poll_acks(&mut self, to: &Peer) -> Option<(Outbound, bool)> {
        let link = self.link_mut(to)?;
        let message = match link.may_owe_selective().then(|| link.poll_selective()).flatten() {
            Some(message) => Outbound::Selective(message),
            None => Outbound::Message(Message::Progress(link.poll_progress()?)),
        };
        Some((message, link.owes_progress() || link.may_owe_selective()))
    }

    /// Handles a peer's cumulative acknowledgement and its routing results.
    pub fn handle_progress(&mut self, from: &Peer, progress: Progress, wire: &mut impl Wire) {
        self.handle_acks(from, progress, None, wire);
    }

    /// Handles a peer's selective acknowledgements, and answers its holder lookups.
    pub(in crate::node) fn handle_selective(
        &mut self,
        from: &Peer,
        mut message: SelectiveProgress,
        world: &impl World,
        wire: &mut impl Wire,
    ) {
        self.handle_queries(from, std::mem::take(&mut message.queries), world);
        self.handle_acks(from, std::mem::take(&mut message.progress), Some(&mut message), wire);
    }

    fn handle_acks(
        &mut self,
        from: &Peer,
        progress: Progress,
        mut selective: Option<&mut SelectiveProgress>,
        wire: &mut impl Wire,
    ) {
        let frames = selective.as_ref().map_or(&[][..], |message| &message.frames);
        let Some(link) = self.link_mut(from) else { return };
        // Reject an acknowledgement of frames that were never sent: it could close broadcasts that the peer
        // has not received.
        let valid = frames.iter().all(|(hop, _)| *hop < link.next_hop());
        let Some(advanced) = valid.then(|| link.confirm(progress.hop)).flatten() else {
            self.drops.violations += 1;
            return;
        };
        let advanced = advanced || !frames.is_empty();
        if let Some(window) = &mut link.window {
            window.handle_arrived(frames.iter().map(|(hop, _)| *hop).fold(progress.hop, u64::max), || {
                wire.now()
            });
        }
        let mut confirmed = link.pop_confirmed();
        while let Some(owner) = confirmed {
            match owner {
                // The response follows, and checks the batch for completion.
                FrameOwner::Own(seq) if progress.routed.first().is_some_and(|answer| answer.seq == seq) => {
                    self.open
                        .get_mut(seq)
                        .into_iter()
                        .for_each(|open| open.receivers.acknowledge(from, Places::NONE));
                }
                owner => self.handle_frame_ack(from, owner, Places::NONE),
            }
            confirmed = self.link_mut(from).and_then(Link::pop_confirmed);
        }
        for &(hop, pending) in frames {
            let pending =
                if self.rules.breaks(Mutation::PartialAckCompletes) { Places::NONE } else { pending };
            if let Some(owner) = self.link_mut(from).and_then(|link| link.owner(hop, pending.is_empty())) {
                self.handle_frame_ack(from, owner, pending);
            }
        }
        self.capacity_freed |= advanced;
        if let Some(message) = &mut selective {
            self.capacity_freed |= !message.interim.is_empty();
            message.interim.drain(..).for_each(|result| self.handle_interim(from, result));
        }
        for answer in progress.routed {
            self.handle_routed(from, answer, wire);
        }
        if let Some(message) = selective {
            message.replies.drain(..).for_each(|(group, holders)| self.handle_reply(&group, holders));
        }
        if advanced && self.link(from).is_some_and(Link::is_backlogged) {
            self.handle_room(from, wire);
        }
        self.advance_streams(wire);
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
