//! The receiver's role: turns reports, undecodable frames and lasting absences into gaps.
//!
//! The driver receives each gap as a `Notice`, in which `0..now.generation` selects all current members.

use std::ops::Range;

use super::record::{Record, Report, Unlisted};
use super::{Farewell, GRACE, GapCause, Gaps, Notice, Now, RECORD_TTL, Stage, Support};
use crate::node::relay::DeliveredSet;
use crate::node::{Mutation, Time};
use crate::types::Peer;
use crate::view::View;

/// The shortest interval between two gaps for undecodable frames, each of which visits every member.
const UNDECODABLE_INTERVAL: Time = Time::from_secs(1);

impl Gaps {
    /// Raises the gaps for a peer's report, less the broadcasts that did arrive. `delivered` has the sequence numbers
    /// of the peer's broadcasts that this node has delivered. Confirm the report only after the resulting notices have
    /// been passed on.
    pub(crate) fn handle_report(
        &mut self,
        peer: &Peer,
        mut report: Report,
        delivered: Option<DeliveredSet>,
        now: Now,
    ) {
        let before_session = self.connected.get_mut(peer).and_then(|connected| connected.delivered.take());
        if self.rules.breaks(Mutation::LostDiscounted) {
            report.discount(|_| true);
        } else {
            report.discount(|seq| before_session.iter().chain(&delivered).any(|set| set.contains(seq)));
        }
        if report.last
            && let Some(connected) = self.connected.get_mut(peer)
        {
            connected.farewell = Farewell::LastReport;
        }
        for known in report.groups {
            self.raise(Notice {
                cause: GapCause::Disconnected,
                peer: peer.clone(),
                known: Some(known),
                generations: 0..now.generation,
            });
        }
        match report.unlisted {
            Unlisted::None => {}
            Unlisted::BeforeSession => self.unlisted_before_session(peer, now),
            Unlisted::Any => self.possible(GapCause::NoRecord, peer, 0..now.generation),
        }
    }

    /// Handles a broadcast frame from `peer` that could not be decoded, and whose groups are therefore unknown.
    pub(crate) fn handle_undecodable(&mut self, peer: &Peer, now: Now) {
        self.undecodable = Some(peer.clone());
        self.tell_undecodable(now);
    }

    /// Declares dead each absent peer whose address has just refused a dial, once the majority agrees on a view without
    /// it, and tells the members. Returns true if there was such a peer.
    pub(crate) fn handle_view(&mut self, view: &View, support: Support, now: Now) -> bool {
        if !support.is_majority && !self.rules.breaks(Mutation::RefusalTrustedInMinority) {
            return false;
        }
        let mut dead = Vec::new();
        for (peer, absent) in &mut self.absent {
            // Require an agreed view. A node that is being cut off loses its peers one by one, and still counts as part
            // of the majority after the first loss.
            let is_dropped = support.is_agreed && !view.contains(peer);
            let is_confirmed = is_dropped || self.rules.breaks(Mutation::RefusalTrustedUnagreed);
            let is_recent = absent.refused && now.time < absent.since + GRACE;
            if is_recent && is_confirmed && absent.stage != Stage::Dead {
                absent.stage =
                    if self.rules.breaks(Mutation::DeathToldTwice) { Stage::Lost } else { Stage::Dead };
                dead.push(peer.clone());
            }
        }
        for peer in &dead {
            self.tell_lost(peer, now);
        }
        !dead.is_empty()
    }

    /// Handles the news that the absent peers which `has_ended` selects have shut down or restarted. They broadcast no
    /// more, so the members are told a last time now. Returns true if there were any.
    pub(crate) fn handle_ended(&mut self, has_ended: impl Fn(&Peer) -> bool, now: Now) -> bool {
        let mut ended = Vec::new();
        for (peer, absent) in &mut self.absent {
            if absent.stage < Stage::PresumedDead && has_ended(peer) {
                absent.stage = Stage::Dead;
                ended.push(peer.clone());
            }
        }
        for peer in &ended {
            self.tell_lost(peer, now);
        }
        !ended.is_empty()
    }

    /// Raises the gaps that time has made due: for an absent peer at the end of its grace period, and again when it is
    /// presumed dead. `ready` is true if the node is `Ready`, so that no connected peer has an absent peer in its view.
    pub(crate) fn handle_timeout(&mut self, ready: bool, now: Now) {
        self.pauses.handle_awake(now.time);
        self.tell_undecodable(now);
        let mut due = Vec::new();
        for (peer, absent) in &mut self.absent {
            let age = now.time.saturating_sub(absent.since);
            let stage = if age >= self.presume_dead_after {
                Stage::PresumedDead
            } else if now.time.saturating_sub(absent.grace_from) >= GRACE {
                Stage::Lost
            } else {
                Stage::Expected
            };
            if ready && absent.agreed_at.is_none() {
                absent.agreed_at = Some(now.time);
                absent.outlived = true;
            }
            if ready && absent.outlived {
                absent.outlived = false;
                // The peer may have gone on broadcasting after the members received their last gap: it was still in
                // the cluster, or this node was cut off. So they need another gap.
                if absent.stage == Stage::PresumedDead {
                    due.push(peer.clone());
                }
            }
            if stage > absent.stage {
                let is_second_gap = absent.stage == Stage::Lost;
                absent.stage = stage;
                if !(is_second_gap && self.rules.breaks(Mutation::NoLastGap)) {
                    due.push(peer.clone());
                }
            }
            if age >= RECORD_TTL {
                absent.stop_recording();
            }
        }
        if !self.absent.values().any(|absent| absent.recording) {
            self.shared = Record::default();
        }
        for peer in &due {
            self.tell_lost(peer, now);
        }
    }

    /// Raises a possible gap for all current members, because `peer` is lost.
    pub(super) fn tell_lost(&mut self, peer: &Peer, now: Now) {
        if !self.rules.breaks(Mutation::LossNotTold) {
            self.possible(GapCause::PeerLost, peer, 0..now.generation);
        }
    }

    /// Tells the members that predate the session that they may lack any of the peer's earlier broadcasts.
    fn unlisted_before_session(&mut self, peer: &Peer, now: Now) {
        let connected = self.connected.get(peer);
        let returned = connected.is_some_and(|connected| connected.returned.is_some());
        let cause = if returned { GapCause::NoRecord } else { GapCause::FirstMeeting };
        let end = connected.and_then(|connected| connected.heard_at).unwrap_or(now.generation);
        self.possible(cause, peer, 0..end);
    }

    /// Raises the pending gap for an undecodable frame, unless the last such gap was too recent.
    fn tell_undecodable(&mut self, now: Now) {
        if now.time < self.next_undecodable_at {
            return;
        }
        if let Some(peer) = self.undecodable.take() {
            self.next_undecodable_at = now.time.saturating_add(UNDECODABLE_INTERVAL);
            self.possible(GapCause::Undecodable, &peer, 0..now.generation);
        }
    }

    /// Tells the members whose join numbers are in `generations`, in all groups, that they may have missed broadcasts
    /// from `peer`.
    pub(super) fn possible(&mut self, cause: GapCause, peer: &Peer, generations: Range<u64>) {
        self.raise(Notice { cause, peer: peer.clone(), known: None, generations });
    }

    /// Queues `notice` for the driver, unless it selects no member or this node is shutting down.
    fn raise(&mut self, notice: Notice) {
        // A node that shuts down loses all its peers, and closes its subscriptions with a reason instead.
        if self.leaving.is_none() && !notice.generations.is_empty() {
            self.notices.push_back(notice);
        }
    }
}
