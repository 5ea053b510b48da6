//! The notice that a member has, or may have, missed messages.

use super::Message;
use crate::types::{Group, NodeId};

/// A place in a member's stream at which messages are or may be missing.
///
/// A *known* gap counts messages in [`Gap::missed`]. A *possible* gap may have lost none.
/// A group's gaps with no message between them merge into one while they are unread. See
/// the [guide](crate::guide::inbox#gaps) for how to resynchronize.
///
/// # Known and possible gaps
///
/// * A **known** gap ([`is_known`](crate::Gap::is_known)) counts broadcasts to this member's groups. Always
///   resynchronize. [`Subscription::missed`](crate::Subscription::missed) adds up their counts.
/// * A **possible** gap goes to the members of all groups on the node, most of which have missed nothing. An inbox gets
///   it once for all its groups, and again for single ones if messages arrive while the node tells them. If a reload is
///   expensive, compare a version first or spread the reloads over a few seconds. An application that tolerates losing
///   the last broadcasts of a crashed node can ignore it.
///
/// | [cause](crate::GapCause) | kind | raised when |
/// |---|---|---|
/// | `Overflow` | known | the member's mailbox or subscriber dropped messages |
/// | `Disconnected` | known | a peer reports broadcasts to this group that this node lacks after a lost session, a stall or that peer's shutdown |
/// | `PeerLost` | possible | a peer has crashed, or has been absent for 5 s |
/// | `PeerRestarted` | possible | a silent peer came back as a new process, without its record |
/// | `NoRecord` | possible | a peer's record is full or has expired |
/// | `FirstMeeting` | possible | a new peer had already broadcast; only for members that predate the meeting |
/// | `Undecodable` | possible | a broadcast frame could not be decoded |
/// | `PresumedDead` | possible | this node learns that [a removal may have left it out](crate::guide::rooms#removing-a-user); check the member's access again |
/// | `Removed` | possible | the application has [removed](crate::Muster::remove_members) the member from this one group; do not reload it |
///
/// [`Counters`](crate::Counters) counts the members told of a fault, by cause.
///
/// Restarts and new nodes raise no gap if each new node waits for [`until_ready`](crate::Muster::until_ready) before it
/// subscribes or broadcasts, and each node ends with [`shutdown`](crate::Muster::shutdown) instead of just exiting.
///
/// # Counts
///
/// The count of a `Disconnected` gap is the origin's, less the broadcasts that this node has delivered without the
/// origin learning of it. A node that wakes from a pause therefore gets no gap for the broadcasts that waited in its
/// sockets. The count is an upper bound. It can include broadcasts that predate the member or that excluded it, and it
/// is repeated if the link fails again before the report is confirmed. The report takes a round trip, so the peer's
/// first new messages can precede its gap.
///
/// A gap also counts unconfirmed broadcasts that did arrive if the origin's record has no capacity for their numbers,
/// or if the two nodes were apart for longer than `tombstone_ttl`.
///
/// # Lost peers
///
/// A lost peer may be dead or only cut off. A node [outside the majority](crate::guide::failures#the-majority) gives a
/// member that joins after the first 5 s a `PeerLost` at once. So does a node whose peers still reach the lost one.
///
/// | the peer | members are told |
/// |---|---|
/// | returns within 5 s of the end of its session | by its record, so only those of the groups that it broadcast to |
/// | refuses connections, and the majority agrees on a view without it within 5 s | once, with `PeerLost`, at that agreement |
/// | comes back as a new process, and was not taken for dead after a refusal | with `PeerRestarted` |
/// | has shut down or restarted out of this node's reach | with `PeerLost`, a last time, as soon as another node reports that |
/// | stays silent | with `PeerLost` after 5 s, and a last time when it is presumed dead after [`Config::tombstone_ttl`](crate::Config::tombstone_ttl) (25 s), because it may have gone on broadcasting |
///
/// A refused connection (TCP and memory) usually means that the process has ended, but a stopped proxy or a firewall
/// also refuses for a peer that runs. Only the majority acts on it: once its nodes have agreed on a view without the
/// peer, they presume it dead at once. A node that is cut off, or whose peers still reach the lost one, treats it as
/// silent. The exception is the last node of a minority: its drain waits for such a peer, but then takes it for
/// crashed.
///
/// Two further cases raise `PeerLost`. Members that joined while a peer was absent get it when that peer returns: a
/// paused peer can wake and broadcast before it notices that the session has ended, and its record then lacks those
/// broadcasts. And all members get it if a peer that was presumed dead turns out to have outlived its session, because
/// the rest of the cluster still had it or this node was the one cut off.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Gap {
    cause: GapCause,
    node: Option<NodeId>,
    group: Option<Group>,
    missed: u64,
    /// If the delivery queue passes this gap to all groups (a *sweep*), the number of that sweep, and otherwise 0.
    /// Always 0 once a member has the gap.
    pub(super) sweep: u64,
}

/// The cause of a [`Gap`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum GapCause {
    /// The member's mailbox or this node's delivery queue was full. Always a known gap.
    Overflow,
    /// A peer reports broadcasts to this group that this node has not received, because their session ended or
    /// this node was stalled. Always a known gap; all causes below are possible gaps.
    Disconnected,
    /// A peer has crashed, or has been absent for some seconds, or the member has joined on a node that is cut off from
    /// the majority. The absent nodes' broadcasts may be missing until they return.
    PeerLost,
    /// A lost peer came back as a new process, which has no record of the earlier one's broadcasts.
    PeerRestarted,
    /// A peer cannot list the broadcasts that this node may lack: its record is full or has expired.
    NoRecord,
    /// This node has met a peer that had already broadcast. Only members that joined before the meeting are
    /// told.
    FirstMeeting,
    /// A broadcast frame from a peer could not be decoded.
    Undecodable,
    /// The member was [removed](crate::Muster::remove_members) from [`Gap::group`], and gets none of its later
    /// broadcasts. This gap never merges with another.
    Removed,
    /// Other nodes have presumed this node dead, or did not know of it, so the member may have missed a
    /// [removal](crate::Muster::remove_members) that looked complete. Check its access again. The gap precedes all
    /// messages that arrive from those nodes afterwards.
    ///
    /// It keeps this cause when it merges with another gap, and is then a known gap if that one is.
    PresumedDead,
}

/// An item of an [`Inbox`](crate::Inbox), or of [`Subscription::recv_or_gap`](crate::Subscription::recv_or_gap).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    /// The next message.
    Message(Message),
    /// Messages are or may be missing at this point.
    Gap(Gap),
}

impl Gap {
    /// Creates a gap, for a test of the code that handles one.
    ///
    /// It concerns `group`, or all groups if that is `None`. It is a known gap if `missed` is above 0.
    ///
    /// # Examples
    /// ```
    /// use muster_router::{Gap, GapCause};
    /// assert!(Gap::new(GapCause::Overflow, Some("lobby".into()), 3).is_known());
    /// assert!(!Gap::new(GapCause::PeerLost, None, 0).is_known());
    /// ```
    pub fn new(cause: GapCause, group: Option<Group>, missed: u64) -> Self {
        Self { cause, node: None, group, missed, sweep: 0 }
    }

    pub(crate) fn known(cause: GapCause, node: Option<NodeId>, missed: u64) -> Self {
        Self { missed: missed.max(1), ..Self::possible(cause, node) }
    }

    pub(crate) fn possible(cause: GapCause, node: Option<NodeId>) -> Self {
        Self { cause, node, group: None, missed: 0, sweep: 0 }
    }

    /// Returns the gap for a message that a mailbox has dropped.
    pub(super) fn dropped(message: &Message) -> Self {
        Self { group: message.sole_group().cloned(), ..Self::known(GapCause::Overflow, None, 1) }
    }

    /// Marks the gap as one that goes to all groups, so that a mailbox in several groups can recognize its repeats. The
    /// numbers of sweeps begin at 1 and ascend.
    pub(crate) fn in_sweep(self, sweep: u64) -> Self {
        Self { sweep, ..self }
    }

    /// Returns the gap as a member gets it: for `group`, or for all its groups if that is `None`, and without the
    /// sweep's number.
    pub(crate) fn concerning(&self, group: Option<&Group>) -> Self {
        Self {
            cause: self.cause,
            node: self.node.clone(),
            group: group.cloned(),
            missed: self.missed,
            sweep: 0,
        }
    }

    /// Returns the group whose messages are affected, or `None` if the gap concerns all groups of the member.
    ///
    /// A lost peer concerns all groups. So does a broadcast to several groups that a full mailbox has dropped, and the
    /// gap that results if more than 64 groups of an [`Inbox`](crate::Inbox) have unread gaps in one place.
    pub fn group(&self) -> Option<&Group> {
        self.group.as_ref()
    }

    /// Returns the cause. Merged gaps have the cause [`PresumedDead`](GapCause::PresumedDead) if one of them has, or
    /// else that of the first known one, or else that of the first one.
    pub fn cause(&self) -> GapCause {
        self.cause
    }

    /// Returns the node whose broadcasts are affected, if the gap concerns exactly one.
    pub fn node(&self) -> Option<&NodeId> {
        self.node.as_ref()
    }

    /// Returns the number of missing messages, or 0 for a possible gap. For [`GapCause::Disconnected`], it
    /// is an [upper bound](crate::Gap#counts).
    pub fn missed(&self) -> u64 {
        self.missed
    }

    /// Returns `true` if messages are missing, and `false` if they only may be.
    pub fn is_known(&self) -> bool {
        self.missed > 0
    }

    /// Absorbs the gap that directly follows this one.
    pub(super) fn merge(&mut self, next: &Gap) {
        let rank = |gap: &Gap| (gap.cause == GapCause::PresumedDead, gap.is_known());
        if rank(next) > rank(self) {
            self.cause = next.cause;
        }
        if self.node != next.node {
            self.node = None;
        }
        if self.group != next.group {
            self.group = None;
        }
        self.missed = self.missed.saturating_add(next.missed);
        self.sweep = 0;
    }
}
