//! Decides which members must be told that they may have missed broadcasts from a peer.
//!
//! The relay delivers every acknowledged broadcast between two nodes whose session lasts. This state machine
//! covers the time outside sessions. Each node plays two roles for each peer:
//!
//! * As an **origin** it keeps a [`Record`] of the broadcasts that the peer may lack: those that the relay
//!   abandoned when the session ended, and those that began afterwards. It reports the record in the next
//!   session, and sends a last report when it shuts down.
//! * As a **receiver** it turns reports into known gaps, and the lack of a report into possible gaps. A report
//!   gives the sequence numbers of the abandoned broadcasts, and the receiver discounts those that it has delivered.
//!
//! A *goodbye* is the transport's report that a peer has shut down in order.
//!
//! ```text
//!               up                    down, without a last report
//!   unknown ─────────▶ connected ─────────────────────────────────▶ absent
//!      ▲                 │   ▲                                       │  │
//!      │                 │   └───────────── up ──────────────────────┘  │ another incarnation is up,
//!      ├─────────────────┘ down, after a last report or a goodbye       │ or too many peers are absent
//!      └────────────────────────────────────────────────────────────────┘
//! ```
//!
//! # Invariants
//!
//! * A record is kept until the peer confirms it. A report may therefore arrive twice, but is never lost
//!   while both nodes run.
//! * Forgetting is safe for an origin. At a first meeting it reports that it has broadcast before, and a full
//!   or expired record says that it is incomplete.
//! * A peer that returns within [`GRACE`] raises only the known gaps of its record. Its unconfirmed broadcasts are in
//!   that record, even if it was the last to notice the end of the session.
//! * A member whose join completed without the peer is the exception: a peer that has noticed nothing neither sends
//!   it a broadcast nor records one. Such a member is told when the peer returns.
//! * All members are told of a peer that stays away, and again when it is presumed dead, because it may have gone on
//!   broadcasting.
//! * A refused dial proves nothing, because a stopped proxy refuses for a peer that runs. It counts only once the
//!   majority has agreed on a view without the peer, within [`GRACE`]. The peer is then presumed dead at once, and the
//!   members are told only then. A node that is being cut off reaches no such agreement, so it treats the peer as
//!   silent.
//! * All records together stay within [`Limits::total_bytes`], plus the unconfirmed broadcasts of one peer and
//!   one shared record.

mod presumed_death;
mod receiver;
mod record;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;

use super::GapCause;
use crate::node::relay::DeliveredSet;
use crate::node::{Mutation, Rules, Settings, Time};
use crate::types::{Group, Peer, VecMap};

pub(crate) use presumed_death::LeftOut;
use presumed_death::Pauses;
pub(crate) use record::Report;
use record::{Record, Unlisted};

/// The most absent peers that a node remembers.
const MAX_ABSENT: usize = 1024;
/// How long a lost peer has to return before the members are told.
pub(crate) const GRACE: Time = Time::from_secs(5);
/// A session that ends sooner may not have carried the peer's report, so it does not restart the grace period.
pub(crate) const REPORT_TIME: Time = Time::from_secs(1);
/// How long an origin records broadcasts for an absent peer.
const RECORD_TTL: Time = Time::from_secs(3600);

/// The bounds on a node's records.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Limits {
    /// The size of the record for one peer. Sequence numbers add up to half as much, and a report must fit into one
    /// frame.
    pub(crate) record_bytes: usize,
    /// The size of all records together.
    pub(crate) total_bytes: usize,
}

impl Limits {
    /// Returns the limits for a transport that carries frames of up to `max_frame` bytes.
    pub(crate) fn for_frames(max_frame: usize) -> Self {
        Self { record_bytes: (1 << 20).min(max_frame / 2), total_bytes: 16 << 20 }
    }
}

/// The moment of an input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) time: Time,
    /// The generation of the next join. All existing members and pending joins have lower ones.
    pub(crate) generation: u64,
}

/// Whether this node's view is agreed and has the majority. A refused dial counts as a death only if both hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Support {
    /// True if all nodes in the view agree on it.
    pub(crate) is_agreed: bool,
    pub(crate) is_majority: bool,
}

/// A gap that the driver must pass to local members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Notice {
    pub(crate) cause: GapCause,
    pub(crate) peer: Peer,
    /// For a known gap, the group and the number of broadcasts. A possible gap concerns all groups.
    pub(crate) known: Option<(Group, u64)>,
    /// The generations of the members to tell.
    pub(crate) generations: Range<u64>,
}

/// A report that the driver must send until the peer confirms it or the session ends.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub(crate) to: Peer,
    /// The argument for [`Gaps::handle_confirmed`].
    pub(crate) number: u64,
    pub(crate) report: Report,
}

/// The evidence that a connected peer is ending, weakest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Farewell {
    #[default]
    None,
    /// Its connection has closed, and its address refuses new ones.
    Refused,
    /// Only its transport has said goodbye.
    Goodbye,
    LastReport,
}

#[derive(Clone, Debug, Default)]
struct Connected {
    /// The peer's broadcasts that had been delivered when the session began. Kept until its first report.
    delivered: Option<DeliveredSet>,
    /// `Some` if the peer was absent before this session.
    returned: Option<Returned>,
    /// The generation at the peer's first control frame. The peer had seen the session begin by then, so its
    /// broadcasts reach all later members.
    heard_at: Option<u64>,
    farewell: Farewell,
    unsent: Record,
    /// The report that awaits confirmation.
    in_flight: Option<SentReport>,
    last_report_sent: bool,
    /// When a removal may last have left the peer out, until the peer is known to have been told.
    left_out_at: Option<Time>,
}

/// The end of a peer's absence.
#[derive(Clone, Copy, Debug)]
struct Returned {
    at: Time,
    /// The start of the grace period of that absence.
    grace_from: Time,
}

#[derive(Clone, Debug)]
struct SentReport {
    number: u64,
    record: Record,
}

#[derive(Clone, Debug)]
struct Absent {
    since: Time,
    record: Record,
    /// False once the record has been dropped, because it expired or exceeded the limits.
    recording: bool,
    /// The first generation whose join may have completed without the peer. Until the peer notices the end of
    /// the session, it neither delivers to such a member nor records the broadcast.
    unknown_to_peer: u64,
    /// The start of the grace period, which an earlier absence may have begun.
    grace_from: Time,
    stage: Stage,
    /// True if its address refused a dial when the session ended.
    refused: bool,
    /// When this node was first `Ready` without the peer.
    agreed_at: Option<Time>,
    /// True if the peer may have kept running after its session with this node ended, so that the members may need one
    /// more gap.
    outlived: bool,
    /// When a removal may last have left the peer out.
    left_out_at: Option<Time>,
}

/// The gaps that the members have received for an absent peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// None, because the peer may still return with its record.
    Expected,
    /// The first gap: the grace period is over, or the peer had none.
    Lost,
    /// The last gap, after `tombstone_ttl`.
    PresumedDead,
    /// The peer is known to have ended, or the majority takes its refused dial for its death. The members received a
    /// gap at that moment, and receive no further one.
    Dead,
}

/// The gap state of one node. Methods are getters, inputs (`handle_*`) and outputs (`poll_*`).
#[derive(Clone, Debug, Default)]
pub(crate) struct Gaps {
    rules: Rules,
    limits: Limits,
    presume_dead_after: Time,
    connected: VecMap<Peer, Connected>,
    absent: VecMap<Peer, Absent>,
    /// The absent peers that must not be presumed dead. While this node is outside the majority, these are the peers
    /// that may form the majority. Otherwise they are the peers that other nodes still reach.
    absent_but_running: Vec<Peer>,
    has_broadcast: bool,
    /// The broadcasts since the set of absent peers last changed, so that one update serves all their records.
    shared: Record,
    /// Set once this node shuts down: the broadcasts that its last reports cannot list.
    leaving: Option<Unlisted>,
    /// The number of the latest report to any peer.
    last_report: u64,
    /// The sender of an undecodable frame that members have not been told of.
    undecodable: Option<Peer>,
    next_undecodable_at: Time,
    /// The start of the last removal that may have looked complete. It has left out the peers that were not met yet.
    complete_removal_at: Option<Time>,
    pauses: Pauses,
    notices: VecDeque<Notice>,
}

// Getters.
impl Gaps {
    pub(crate) fn new(settings: &Settings, limits: Limits) -> Self {
        Self { rules: settings.rules, limits, presume_dead_after: settings.tombstone_ttl, ..Self::default() }
    }

    /// Returns false while [`Gaps::handle_broadcast`] would have no effect, so that the driver can skip that call.
    pub(crate) fn needs_broadcasts(&self) -> bool {
        !self.has_broadcast
            || !self.absent_but_running.is_empty()
            || self.absent.values().any(|absent| absent.recording || absent.stage < Stage::PresumedDead)
    }

    /// Returns the peers that have vanished and may be running, which every receipt, request, count and list names as
    /// missing. Empty while [`Gaps::needs_broadcasts`] is false.
    pub(crate) fn absent_peers(&self) -> Vec<Peer> {
        let alive = self.absent.iter().filter(|(_, absent)| absent.stage < Stage::PresumedDead);
        alive.map(|(peer, _)| peer).chain(self.beyond_split()).cloned().collect()
    }

    /// Returns the absent peers whose address has not refused a dial. Only these fail a drain, so that the survivor of
    /// a crash can shut down.
    pub(crate) fn silent_peers(&self) -> Vec<Peer> {
        let mut peers = self.absent_peers();
        peers.retain(|peer| self.absent.get(peer).is_none_or(|absent| !absent.refused));
        peers
    }

    /// Returns the peers that this node must not presume dead, however long they stay away.
    fn beyond_split(&self) -> impl Iterator<Item = &Peer> {
        self.absent_but_running.iter().filter(|peer| !self.has_returned(peer))
    }

    /// Returns true if `peer` or a later incarnation of it is connected.
    fn has_returned(&self, peer: &Peer) -> bool {
        self.connected.keys().any(|other| other.node == peer.node && other.incarnation >= peer.incarnation)
    }

    /// Returns the running but absent peers for which the existing members have received a gap. A member that joins now
    /// must receive one too.
    pub(crate) fn lost_to_new_members(&self) -> Vec<&Peer> {
        let is_told =
            |peer: &&Peer| self.absent.get(*peer).is_none_or(|absent| absent.stage > Stage::Expected);
        self.beyond_split().filter(is_told).collect()
    }

    /// Returns true if the session with `peer` has ended without a last report or a goodbye, and the majority has not
    /// taken it for dead.
    pub(crate) fn has_vanished(&self, peer: &Peer) -> bool {
        self.absent.get(peer).is_some_and(|absent| absent.stage != Stage::Dead)
    }

    /// Returns the absent peers for which `is_dead` holds.
    #[cfg(any(feature = "cache", test))]
    pub(crate) fn dead_peers(&self) -> Vec<Peer> {
        self.absent.keys().filter(|peer| self.is_dead(peer)).cloned().collect()
    }

    /// Returns true if the majority has taken the refusal of `peer` for its death, unless this node has left the
    /// majority since and waits for the peer again.
    #[cfg(any(feature = "cache", test))]
    pub(crate) fn is_dead(&self, peer: &Peer) -> bool {
        self.absent.get(peer).is_some_and(|absent| absent.stage == Stage::Dead)
            && !self.absent_but_running.contains(peer)
    }

    /// Returns false while [`Gaps::handle_heard`] would have no effect, so that the driver can skip that call.
    pub(crate) fn needs_frames(&self) -> bool {
        self.connected.values().any(|connected| connected.heard_at.is_none())
    }

    /// Returns the peers that have yet to confirm this node's last report.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = &Peer> {
        let done = |connected: &Connected| {
            let confirmed = connected.last_report_sent && connected.in_flight.is_none();
            confirmed || connected.farewell != Farewell::None
        };
        self.connected.iter().filter(move |(_, connected)| !done(connected)).map(|(peer, _)| peer)
    }
}

// Inputs as an origin.
impl Gaps {
    /// Records an acknowledged broadcast for the absent peers. Must be ordered with the relay's own inputs.
    pub(crate) fn handle_broadcast(&mut self, group: &Group) {
        self.has_broadcast = true;
        if !self.absent.is_empty() {
            self.shared.add(group, 1, self.limits.record_bytes);
        }
    }

    /// Records broadcasts, each with its sequence number, that the relay will not deliver to `peer`.
    pub(crate) fn handle_abandoned(&mut self, peer: &Peer, broadcasts: impl Iterator<Item = (u64, Group)>) {
        // The record may be forgotten, and a broadcast to one node has not passed `handle_broadcast`.
        self.has_broadcast = true;
        let record = match (self.connected.get_mut(peer), self.absent.get_mut(peer)) {
            (Some(connected), _) => &mut connected.unsent,
            (None, Some(absent)) => &mut absent.record,
            (None, None) => return,
        };
        for (seq, group) in broadcasts {
            record.add_numbered(&group, seq, self.limits.record_bytes);
        }
    }

    /// Discards the record of report `number`, which the peer has handled.
    pub(crate) fn handle_confirmed(&mut self, peer: &Peer, number: u64) {
        if let Some(connected) = self.connected.get_mut(peer) {
            connected.in_flight.take_if(|sent| sent.number == number);
        }
    }

    /// Schedules a last report to every peer. Pass the open broadcasts to [`Gaps::handle_abandoned`] first.
    /// `unstarted` is true if accepted broadcasts never reached the relay.
    pub(crate) fn handle_shutdown(&mut self, unstarted: bool) {
        self.leaving = Some(if unstarted { Unlisted::Any } else { Unlisted::None });
    }
}

// Inputs about sessions.
impl Gaps {
    /// Handles a new session. Call it after the node has handled it, so that no broadcast goes unrecorded.
    ///
    /// `delivered` must predate the session's frames. Those frames can overtake the peer's report, and their low
    /// watermark makes the relay forget which of the abandoned broadcasts it has delivered.
    pub(crate) fn handle_peer_up(&mut self, peer: &Peer, mut delivered: Option<DeliveredSet>, now: Now) {
        let left_out_at = self.left_out_at(peer);
        let earlier = |other: &&Peer| other.node == peer.node && other.incarnation <= peer.incarnation;
        for other in self.connected.keys().filter(earlier).cloned().collect::<Vec<_>>() {
            self.handle_peer_down(&other, 0, now);
        }
        self.update_records();
        if self.rules.breaks(Mutation::DeliveredForgotten) {
            delivered = None;
        }
        let mut connected = Connected { delivered, left_out_at, ..Connected::default() };
        if let Some(absent) = self.absent.remove(peer) {
            self.possible(GapCause::PeerLost, peer, absent.unknown_to_peer..now.generation);
            // The network was partitioned, so peers that were lost in the meantime may not have died then.
            for other in self.absent.values_mut() {
                other.outlived |= other.agreed_at.is_none_or(|agreed_at| absent.since <= agreed_at);
            }
            connected.returned = Some(Returned { at: now.time, grace_from: absent.grace_from });
            connected.unsent = absent.record;
        } else if self.has_broadcast {
            connected.unsent.unlisted = Unlisted::BeforeSession;
        }
        connected.unsent.unlisted = connected.unsent.unlisted.min(Unlisted::BeforeSession);
        self.connected.insert(peer.clone(), connected);
        for other in self.absent.keys().filter(|other| other.node == peer.node).cloned().collect::<Vec<_>>() {
            let earlier = self.absent.remove(&other);
            if earlier.is_some_and(|absent| absent.stage != Stage::Dead) {
                self.possible(GapCause::PeerRestarted, &other, 0..now.generation);
            }
        }
    }

    /// Records the absent peers that must not be presumed dead: those that may form the majority while this node is
    /// outside it, or else those that other nodes still reach.
    pub(crate) fn handle_minority(&mut self, absent: Vec<Peer>) {
        self.absent_but_running = absent;
    }

    /// Notes a control or bulk frame from `peer`. The first one proves that the peer knows of the session, so members
    /// that join later need no gap for it. Call it before the node handles the frame, so that this covers every member
    /// that joins once the node is `Ready`.
    pub(crate) fn handle_heard(&mut self, peer: &Peer, now: Now) {
        if let Some(connected) = self.connected.get_mut(peer) {
            connected.heard_at.get_or_insert(now.generation);
        }
    }

    /// Handles the transport's report that `peer` has shut down in order.
    pub(crate) fn handle_goodbye(&mut self, peer: &Peer) {
        if let Some(connected) = self.connected.get_mut(peer) {
            connected.farewell = connected.farewell.max(Farewell::Goodbye);
        }
    }

    /// Handles the transport's report that the address of `peer` refuses dials, which precedes the end of its session.
    pub(crate) fn handle_refused(&mut self, peer: &Peer) {
        if let Some(connected) = self.connected.get_mut(peer) {
            connected.farewell = connected.farewell.max(Farewell::Refused);
        }
    }

    /// Handles the end of a session. Call it before the node handles it, so that no broadcast goes unrecorded.
    /// All joins below generation `oldest_pending` have ended.
    pub(crate) fn handle_peer_down(&mut self, peer: &Peer, oldest_pending: u64, now: Now) {
        let Some(connected) = self.connected.remove(peer) else { return };
        let Connected { returned, heard_at, farewell, unsent: mut record, in_flight, left_out_at, .. } =
            connected;
        let farewell = if self.rules.breaks(Mutation::FarewellIgnored) { Farewell::None } else { farewell };
        let orderly = farewell == Farewell::LastReport;
        let may_return = farewell <= Farewell::Refused && (heard_at.is_some() || returned.is_some());
        let expected = may_return && !self.rules.breaks(Mutation::NoGracePeriod);
        if !orderly && !expected {
            self.tell_lost(peer, now);
        }
        if !may_return {
            return;
        }
        self.update_records();
        if let Some(sent) = in_flight
            && !self.rules.breaks(Mutation::RecordSentOnce)
        {
            record.merge(&sent.record, self.limits.record_bytes);
        }
        // A very short session may not have carried the peer's report, so the earlier grace period continues.
        let grace_from = match returned {
            Some(returned) if now.time < returned.at + REPORT_TIME => returned.grace_from,
            Some(_) | None => now.time,
        };
        let mut absent = Absent {
            since: now.time,
            record,
            recording: true,
            unknown_to_peer: oldest_pending,
            grace_from,
            stage: if expected { Stage::Expected } else { Stage::Lost },
            refused: farewell == Farewell::Refused,
            agreed_at: None,
            outlived: false,
            left_out_at,
        };
        if self.rules.breaks(Mutation::RecordNotKept) {
            absent.stop_recording();
        }
        self.absent.insert(peer.clone(), absent);
        if self.absent.len() > MAX_ABSENT {
            self.forget_oldest(now);
        }
    }
}

// Outputs.
impl Gaps {
    /// Returns the next gap to pass to the local members.
    pub(crate) fn poll_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }

    /// Returns the reports that are due. Each peer has at most one in flight.
    pub(crate) fn poll_reports(&mut self) -> Vec<Outgoing> {
        let mut due = Vec::new();
        for (peer, connected) in &mut self.connected {
            let is_last = self.leaving.is_some() && !connected.last_report_sent;
            if connected.in_flight.is_some() || (!is_last && connected.unsent.is_empty()) {
                continue;
            }
            let mut record = std::mem::take(&mut connected.unsent);
            if is_last && let Some(unlisted) = self.leaving {
                record.unlisted = record.unlisted.max(unlisted);
            }
            self.last_report += 1;
            let report = record.to_report(is_last);
            due.push(Outgoing { to: peer.clone(), number: self.last_report, report });
            connected.last_report_sent |= is_last;
            connected.in_flight = Some(SentReport { number: self.last_report, record });
        }
        due
    }
}

impl Absent {
    /// Drops the record. The report then says that any broadcast may be missing.
    fn stop_recording(&mut self) {
        self.recording = false;
        self.record = Record::default();
        self.record.unlisted = Unlisted::Any;
    }
}

// Internal helpers.
impl Gaps {
    /// Moves the shared record into those of the absent peers, and enforces the limit on their total size.
    fn update_records(&mut self) {
        let shared = std::mem::take(&mut self.shared);
        let mut spare = self.limits.total_bytes;
        for absent in self.absent.values_mut().filter(|absent| absent.recording) {
            absent.record.merge(&shared, self.limits.record_bytes.min(spare));
            match spare.checked_sub(absent.record.bytes()) {
                Some(rest) => spare = rest,
                None => absent.stop_recording(),
            }
        }
        // Sequence numbers only avoid false gaps, so they may use only the memory that the groups' counts leave.
        for absent in self.absent.values_mut() {
            match spare.checked_sub(absent.record.run_bytes()) {
                Some(rest) => spare = rest,
                None => absent.record.forget_numbers(),
            }
        }
    }

    /// Forgets the peer that has been absent longest, and gives the members its last gap if that is still due.
    fn forget_oldest(&mut self, now: Now) {
        let oldest = self.absent.iter().min_by_key(|(_, absent)| absent.since).map(|(peer, _)| peer.clone());
        if let Some(peer) = oldest
            && let Some(absent) = self.absent.remove(&peer)
            && absent.stage < Stage::PresumedDead
        {
            self.tell_lost(&peer, now);
        }
    }
}
