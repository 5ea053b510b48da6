//! The gateway pattern ([`node`] and [`hop`]), a simulated network between the regions ([`wide`]), and the
//! check that exercises them ([`check`], [`site`] and [`ledger`]).

pub(crate) mod check;
pub(crate) mod hop;
pub(crate) mod ledger;
pub(crate) mod node;
pub(crate) mod site;
pub(crate) mod wide;

/// An error that is only displayed to the user.
pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A deliberate bug, with which tests show that the check can fail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Broken {
    /// Correct behaviour.
    #[default]
    Nothing,
    /// The gateway keeps the first remote view that it learns. The node that it picks uses its own routing
    /// table, instead of flooding when the views differ.
    TrustsAnOldRing,
    /// A node delivers duplicates to its members.
    ForgetsWhatItHad,
    /// A node treats every sequence number below the origin's low watermark as received. This loses messages,
    /// because a receipt does not wait for a message that is queued on a suspect link.
    TakesReceiptsForArrivals,
}
