//! Builds and applies the acknowledgement messages of a link, cumulative and selective.
//!
//! A cumulative acknowledgement covers the frames up to the first undelivered one. Beyond that, a node acknowledges
//! selectively, for each broadcast of a frame. A duplicate is acknowledged only after its first copy has been
//! delivered. A router acknowledges a lone broadcast of up to 2 KiB in its response, unless the origin's next frame or
//! a timer tick comes first.
//!
//! A router responds when all holders have a batch. It sends an interim result before that if some of the batch's
//! groups are complete, or if a holder is slow: more than a sixteenth of the per-peer limit on unacknowledged
//! broadcasts, or 1 MiB, is unacknowledged there.
//!
//! An *unhurried* broadcast is one whose receipt no caller needs at once. Its frames allow a late acknowledgement, which
//! the transport may keep until it has another frame for that peer. The origin marks only a lone frame that no
//! congestion window times, and a router passes the mark on. One unmarked frame makes all acknowledgements of its link
//! prompt, until the link has answered everything.
//!
//! A selective message also carries the queries and replies of the `lookup` module.

use crate::node::message::{Interim, Message, Progress, SelectiveProgress};
use crate::node::outputs::Outbound;
use crate::node::rules::Mutation;
use crate::types::{Group, Peer};

use super::link::Link;
use super::sent_frames::FrameOwner;
use super::{Places, Relay, Wire, World};

/// Each list of interim results, queries or replies in a message is filled until it takes about this many bytes.
const MAX_LIST_BYTES: usize = 8 << 10;
/// The longest encoding of [`Places`].
const PLACES_BYTES: usize = 40;

/// The acknowledgements and routing results for one peer.
pub(crate) struct Acks {
    pub(crate) message: Outbound,
    /// True if another message may be pending.
    pub(crate) has_more: bool,
    /// True if the message may wait for another frame to that peer.
    pub(crate) may_be_late: bool,
}

/// Estimates the encoded size of a peer.
fn peer_bytes(peer: &Peer) -> usize {
    peer.node.as_bytes().len() + 12
}

/// Estimates the encoded size of an interim result.
fn interim_bytes(result: &Interim) -> usize {
    let slow: usize = result.slow.iter().map(|(peer, _)| peer_bytes(peer) + PLACES_BYTES).sum();
    16 + PLACES_BYTES + size_of_val(&*result.turns) + slow
}

/// Estimates the encoded size of the reply to a holder lookup.
fn reply_bytes((group, holders): &(Group, Vec<Peer>)) -> usize {
    group.as_bytes().len() + 8 + holders.iter().map(peer_bytes).sum::<usize>()
}

/// Takes items from `next` until their estimated `bytes` reach [`MAX_LIST_BYTES`].
fn take_fitting<T>(mut next: impl FnMut() -> Option<T>, bytes: impl Fn(&T) -> usize) -> Vec<T> {
    let mut items = Vec::new();
    let mut used = 0;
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
    fn poll_progress(&mut self) -> Option<Progress> {
        if self.owes_progress() { Some(self.take_progress()) } else { None }
    }

    fn owes_progress(&self) -> bool {
        self.inbox.owes_cumulative() || self.relayed.has_answers() || self.probe_due
    }

    /// A cheap test that is `false` only if [`Link::poll_selective`] would return nothing.
    fn may_owe_selective(&self) -> bool {
        self.relayed.may_have_interim() || self.inbox.has_unreported() || !self.lookups.is_empty()
    }

    fn take_progress(&mut self) -> Progress {
        self.probe_due = false;
        let hop = self.inbox.take_cumulative();
        Progress { hop, routed: self.relayed.take_answers() }
    }

    /// Takes the selective acknowledgements, interim results and holder lookups, if any are pending. The message also
    /// carries the cumulative acknowledgement.
    #[cold]
    fn poll_selective(&mut self) -> Option<SelectiveProgress> {
        let message = SelectiveProgress {
            progress: Progress::default(),
            frames: self.inbox.take_selective(),
            interim: take_fitting(|| self.relayed.pop_interim(), interim_bytes),
            queries: take_fitting(|| self.lookups.pop_query(), |group| group.as_bytes().len() + 4),
            replies: take_fitting(|| self.lookups.pop_reply(), reply_bytes),
        };
        if message == SelectiveProgress::default() {
            return None;
        }
        Some(SelectiveProgress { progress: self.take_progress(), ..message })
    }
}

impl Relay {
    /// Returns the pending acknowledgements and routing results for `to`.
    pub(in crate::node) fn poll_acks(&mut self, to: &Peer) -> Option<Acks> {
        let link = self.link_mut(to)?;
        let selective = if link.may_owe_selective() { link.poll_selective() } else { None };
        let may_be_late = link.allows_late_acks && selective.is_none() && !link.probe_due;
        let message = match selective {
            Some(message) => Outbound::Selective(message),
            None => Outbound::Message(Message::Progress(link.poll_progress()?)),
        };
        Some(Acks { message, has_more: link.owes_progress() || link.may_owe_selective(), may_be_late })
    }

    /// Handles a peer's cumulative acknowledgement and its routing results.
    pub(crate) fn handle_progress(&mut self, from: &Peer, progress: Progress, wire: &mut impl Wire) {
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

    /// Applies one message from `from`: first its acknowledgements of frames, then its interim results, its responses
    /// as router and its lookup replies. Then sends the frames that were waiting for capacity.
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
        let all_were_sent = frames.iter().all(|(hop, _)| *hop < link.sent.next_hop());
        let is_new = if all_were_sent { link.sent.confirm(progress.hop) } else { None };
        let Some(is_new) = is_new else {
            self.drops.violations += 1;
            return;
        };
        let advanced = is_new || !frames.is_empty();
        if let Some(window) = &mut link.window {
            let last_arrived = frames.iter().map(|(hop, _)| *hop).fold(progress.hop, u64::max);
            window.handle_arrived(last_arrived, || wire.now());
        }
        let mut confirmed = link.sent.pop_confirmed();
        while let Some(owner) = confirmed {
            match owner {
                // The same message carries the router's response to this batch. `handle_routed` below checks the
                // batch for completion, so a check here would be redundant.
                FrameOwner::Own(seq) if progress.routed.first().is_some_and(|answer| answer.seq == seq) => {
                    if let Some(open) = self.open.get_mut(seq) {
                        open.receivers.acknowledge(from, Places::NONE);
                    }
                }
                owner => self.handle_frame_ack(from, owner, Places::NONE),
            }
            confirmed = self.link_mut(from).and_then(|link| link.sent.pop_confirmed());
        }
        for &(hop, mut pending) in frames {
            if self.rules.breaks(Mutation::PartialAckCompletes) {
                pending = Places::NONE;
            }
            if let Some(owner) = self.link_mut(from).and_then(|link| link.sent.owner(hop, pending.is_empty()))
            {
                self.handle_frame_ack(from, owner, pending);
            }
        }
        self.capacity_freed |= advanced;
        if let Some(message) = &mut selective {
            self.capacity_freed |= !message.interim.is_empty();
            for result in message.interim.drain(..) {
                self.handle_interim(from, result);
            }
        }
        for answer in progress.routed {
            self.handle_routed(from, answer, wire);
        }
        if let Some(message) = selective {
            for (group, holders) in message.replies.drain(..) {
                self.handle_reply(&group, holders);
            }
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
