//! The notice that a member has, or may have, missed messages.

use super::Message;
use crate::types::{Group, NodeId};

/// A place in a member's stream at which messages are or may be missing.
///
/// A *known* gap counts messages in [`Gap::missed`]. A *possible* gap may have lost none.
/// A group's gaps with no message between them merge into one while they are unread. See
/// [`guide::gaps`](crate::guide::gaps) for the causes and for how to resynchronize.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Gap {
    cause: GapCause,
    node: Option<NodeId>,
    group: Option<Group>,
    missed: u64,
    /// The number of the sweep that brings this gap to all groups, or 0. Always 0 once a member has the gap.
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

    /// Marks the gap as that of a sweep. The numbers of sweeps begin at 1 and ascend.
    pub(crate) fn in_sweep(self, sweep: u64) -> Self {
        Self { sweep, ..self }
    }

    /// Returns the gap as a member gets it.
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

    /// Returns the cause. Merged gaps have the cause of the first known one, or else of the first one.
    pub fn cause(&self) -> GapCause {
        self.cause
    }

    /// Returns the node whose broadcasts are affected, if the gap concerns exactly one.
    pub fn node(&self) -> Option<&NodeId> {
        self.node.as_ref()
    }

    /// Returns the number of missing messages, or 0 for a possible gap. For [`GapCause::Disconnected`], it
    /// is an [upper bound](crate::guide::gaps#handling-a-gap).
    pub fn missed(&self) -> u64 {
        self.missed
    }

    /// Returns `true` if messages are missing, and `false` if they only may be.
    pub fn is_known(&self) -> bool {
        self.missed > 0
    }

    /// Absorbs the gap that directly follows this one.
    pub(super) fn merge(&mut self, next: &Gap) {
        if !self.is_known() && next.is_known() {
            self.cause = next.cause;
        }
        if self.node != next.node {
            self.node = None;
        }
        if self.group != next.group {
            self.group = None;
        }
        (self.missed, self.sweep) = (self.missed.saturating_add(next.missed), 0);
    }
}
