//! The mutations of the link layer: deliberate bugs that the checkers must detect.

use crate::mutation::{mutations, rules};

mutations! {
    /// A deliberate violation of one rule of the link layer.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum LinkMutation {
        /// A session accepts frames before the local scope has been told that the peer is up.
        TakesUnreported,
        /// Frames are written before the remote scope has been told that the peer is up.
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

    /// Every mutation, in declaration order.
    pub const ALL;
}

rules!(#[derive(Hash)] pub struct LinkRules for LinkMutation);
