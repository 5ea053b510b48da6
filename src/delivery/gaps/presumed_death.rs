//! Decides whether this node's members may have missed a removal whose result looked complete.
//!
//! A removal *leaves out* a node that it neither reaches nor names as missing: one that is presumed dead, or that the
//! caller's node has never met. Each node tells a peer at the start of their session when it may last have left that
//! peer out, so the peer can act before it handles any frame.
//!
//! A new peer knows nothing of the nodes that it has replaced. With such a peer, this node goes by how long it has been
//! cut off or paused.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{GRACE, Gaps};
use crate::node::Time;
use crate::types::Peer;

/// A longer interval between two timer ticks is a pause of this process.
const PAUSE: Time = Time::from_secs(1);

/// A peer's account of its removals. It is on the wire, so never reorder the variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeftOut {
    /// Since their last session, no removal of the sender can have left the receiver out.
    #[default]
    Never,
    /// One may have done so this long ago.
    Ago(Time),
}

/// Finds the pauses of this process. Its sessions end only when it wakes, so they do not show how long it was away.
#[derive(Clone, Debug, Default)]
pub(super) struct Pauses {
    awake_at: Time,
    last: Option<Range<Time>>,
}

impl Pauses {
    pub(super) fn handle_awake(&mut self, now: Time) {
        if now > self.awake_at + PAUSE {
            self.last = Some(self.awake_at..now);
        }
        self.awake_at = now;
    }

    /// Returns the start of an absence that this node has noticed at `noticed`.
    fn start_of_absence(&self, noticed: Time) -> Time {
        match &self.last {
            Some(pause) if noticed < pause.end + GRACE => noticed.min(pause.start),
            Some(_) | None => noticed,
        }
    }
}

// As the caller of removals.
impl Gaps {
    /// Handles the start of a removal, and returns the absent peers that it must name. `is_meeting` is true if it also
    /// names a peer whose session is about to begin.
    pub(crate) fn handle_removal(&mut self, is_meeting: bool, now: Time) -> Vec<Peer> {
        let named = self.absent_peers();
        for (peer, absent) in &mut self.absent {
            if !named.contains(peer) {
                absent.left_out_at = Some(now);
            }
        }
        if named.is_empty() && !is_meeting {
            self.complete_removal_at = Some(now);
        }
        named
    }

    /// Handles a new link, before its session begins. A peer that is presumed dead is told so even if this node has run
    /// no removal, because a node that has ended since may have.
    pub(crate) fn handle_link_up(&mut self, peer: &Peer, now: Time) {
        if !self.absent_peers().contains(peer)
            && let Some(absent) = self.absent.get_mut(peer)
        {
            absent.left_out_at = Some(now);
        }
    }

    /// Handles a message that `peer` sends only after it has read this node's [`LeftOut`].
    pub(crate) fn handle_admitted_by(&mut self, peer: &Peer) {
        if let Some(connected) = self.connected.get_mut(peer) {
            connected.left_out_at = None;
        }
    }

    /// Returns the account for `peer`.
    pub(crate) fn left_out(&self, peer: &Peer, now: Time) -> LeftOut {
        self.left_out_at(peer).map_or(LeftOut::Never, |at| LeftOut::Ago(now.saturating_sub(at)))
    }

    pub(super) fn left_out_at(&self, peer: &Peer) -> Option<Time> {
        match (self.connected.get(peer), self.absent.get(peer)) {
            (Some(connected), _) => connected.left_out_at,
            (None, Some(absent)) => absent.left_out_at,
            (None, None) => self.complete_removal_at,
        }
    }
}

// As the node of the members.
impl Gaps {
    /// Handles the account of `peer`, before [`Gaps::handle_peer_up`]. Returns `true` if the members may have missed a
    /// removal. `now` counts from this node's start.
    pub(crate) fn handle_left_out(
        &mut self,
        peer: &Peer,
        left_out: LeftOut,
        is_minority: bool,
        now: Time,
    ) -> bool {
        self.pauses.handle_awake(now);
        if matches!(left_out, LeftOut::Ago(ago) if ago < now) {
            return true;
        }
        let is_new = !self.absent.contains_key(peer);
        is_new && self.has_been_away_long(is_minority, now)
    }

    /// True if a majority may have waited `tombstone_ttl` for this node. A fifth of that allows for its having noticed
    /// the absence first.
    fn has_been_away_long(&self, is_minority: bool, now: Time) -> bool {
        let mut noticed = now;
        if is_minority {
            for absent in self.beyond_split().filter_map(|peer| self.absent.get(peer)) {
                noticed = noticed.min(absent.since);
            }
        }
        let away = now.saturating_sub(self.pauses.start_of_absence(noticed));
        away >= self.presume_dead_after - self.presume_dead_after / 5
    }
}
