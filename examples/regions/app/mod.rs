//! The application: the gateway pattern ([`node`] and [`envelope`]), and a simulated network between the regions
//! ([`wan`]).

pub(crate) mod envelope;
pub(crate) mod node;
pub(crate) mod wan;

/// An error that is only displayed to the user.
pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A deliberate bug, with which tests show that the check can fail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Bug {
    /// Correct behaviour.
    #[default]
    None,
    /// The gateway keeps the first remote view that it learns. The node that it picks uses its own routing
    /// table, instead of flooding when the views differ.
    StaleRing,
    /// A node delivers duplicates to its members.
    NoDeduplication,
    /// A node treats every sequence number below the origin's low watermark as received. This loses messages,
    /// because a receipt does not wait for a message that is queued on a suspect link.
    TrustsLowWatermark,
}
