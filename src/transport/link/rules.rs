//! Mutation testing for the link layer: deliberate protocol bugs that the checkers must detect.
//!
//! A mutation can be enabled only with the `testing` feature. Without it [`LinkRules`] is zero-sized and
//! [`LinkRules::breaks`] is constantly `false`.

/// A deliberate violation of one rule of the link layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum LinkMutation {
    /// A session accepts frames before the local router has been told that the peer is up.
    TakesUnreported,
    /// Frames are written before the remote router has been told that the peer is up.
    WritesUntold,
    /// A resumed session retransmits nothing.
    WritesNothingAgain,
    /// A resumed session treats every written frame as received.
    WrittenIsReceived,
    /// An acknowledgement also covers the next frame, whether or not that was sent.
    CountsOneMore,
    /// A duplicate frame is delivered again.
    GivesTwice,
    /// Frames that follow a gap in the sequence numbers are accepted.
    TakesBehindGap,
    /// A session is replaced without `peer_down`.
    ReplacesInSilence,
    /// The unacknowledged frames of a session carry over into the next one.
    QueueOutlives,
}

impl LinkMutation {
    /// Every mutation, in declaration order.
    pub const ALL: &[LinkMutation] = &[
        LinkMutation::TakesUnreported,
        LinkMutation::WritesUntold,
        LinkMutation::WritesNothingAgain,
        LinkMutation::WrittenIsReceived,
        LinkMutation::CountsOneMore,
        LinkMutation::GivesTwice,
        LinkMutation::TakesBehindGap,
        LinkMutation::ReplacesInSilence,
        LinkMutation::QueueOutlives,
    ];
}

/// The rules that the link layer follows: all of them, or all but one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct LinkRules {
    #[cfg(feature = "testing")]
    broken: Option<LinkMutation>,
}

impl LinkRules {
    /// Returns the correct rules, without a mutation.
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the rules with `mutation` enabled.
    #[cfg(feature = "testing")]
    pub fn broken(mutation: LinkMutation) -> Self {
        Self { broken: Some(mutation) }
    }

    /// Returns `true` if `mutation` is enabled.
    #[inline]
    pub fn breaks(self, mutation: LinkMutation) -> bool {
        #[cfg(feature = "testing")]
        return self.broken == Some(mutation);
        #[cfg(not(feature = "testing"))]
        {
            let _ = mutation;
            false
        }
    }
}
