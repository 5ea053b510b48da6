//! The notice that a member has, or may have, missed messages.

use super::Message;
use crate::types::NodeId;

/// A place in a member's stream at which messages are or may be missing.
///
/// A *known* gap has lost at least [`Gap::missed`] messages of this group. A *possible* gap may have lost none.
/// Gaps with no message between them merge into one while they are unread.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Gap {
    cause: GapCause,
    node: Option<NodeId>,
    missed: u64,
}

/// The cause of a [`Gap`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum GapCause {
    /// The member's mailbox or this node's delivery queue was full. Always a known gap.
    Overflow,
}

/// An item of a subscription's stream. See [`Subscription::recv_or_gap`](crate::Subscription::recv_or_gap).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    /// The next message.
    Message(Message),
    /// Messages are or may be missing at this point.
    Gap(Gap),
}

impl Gap {
    pub(crate) fn known(cause: GapCause, node: Option<NodeId>, missed: u64) -> Self {
        Self { cause, node, missed: missed.max(1) }
    }

    pub(crate) fn possible(cause: GapCause, node: Option<NodeId>) -> Self {
        Self { cause, node, missed: 0 }
    }

    /// Returns the cause. Merged gaps have the cause of the first known one, or else of the first one.
    pub fn cause(&self) -> GapCause {
        self.cause
    }

    /// Returns the node whose broadcasts are affected, if the gap concerns exactly one.
    pub fn node(&self) -> Option<&NodeId> {
        self.node.as_ref()
    }

    /// Returns the number of messages that are known to be missing. This is 0 for a possible gap.
    pub fn missed(&self) -> u64 {
        self.missed
    }

    /// Returns `true` if messages are certainly missing, and `false` if they only may be.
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
        self.missed = self.missed.saturating_add(next.missed);
    }
}
