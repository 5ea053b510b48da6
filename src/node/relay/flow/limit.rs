//! The names of the limits, and the particular one that has refused a broadcast.

use crate::types::Peer;

/// A kind of limit in the [table](super).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    PublisherDeliveries,
    PublisherWindow,
    GroupDeliveries,
    GroupWindow,
    PeerBudget,
    DeferredBudget,
    TotalBudget,
    Watermark,
    LinkWindow,
    HolderLookup,
    TransportQueue,
    AtMostOnceBudget,
    AdmissionQueue,
}

impl Limit {
    /// Every limit, with its label in the metrics.
    pub(crate) const LABELS: [(Self, &str); 13] = [
        (Self::PublisherDeliveries, "publisher_deliveries"),
        (Self::PublisherWindow, "publisher_window"),
        (Self::GroupDeliveries, "group_deliveries"),
        (Self::GroupWindow, "group_window"),
        (Self::PeerBudget, "peer_budget"),
        (Self::DeferredBudget, "deferred_budget"),
        (Self::TotalBudget, "total_budget"),
        (Self::Watermark, "watermark"),
        (Self::LinkWindow, "link_window"),
        (Self::HolderLookup, "holder_lookup"),
        (Self::TransportQueue, "transport_queue"),
        (Self::AtMostOnceBudget, "at_most_once_budget"),
        (Self::AdmissionQueue, "admission_queue"),
    ];
}

/// The limit that made the relay refuse a broadcast. Broadcasts with equal blockers wait for the same capacity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Blocker {
    /// The budget of one destination.
    Peer { peer: Peer, light: bool },
    /// The budget of the broadcasts that wait for a change of path.
    Deferred { light: bool },
    /// The limit for all destinations together.
    Total { light: bool },
    /// The limit on the distance of a sequence number from the oldest open broadcast.
    Watermark,
    /// The router has not yet answered the query for the group's holders.
    Lookup(Peer),
    /// The transport's queue to the router.
    Queue(Peer),
    /// The at-most-once window of the link to the router.
    AtMostOnce(Peer),
    /// The congestion window of a link. `quiet` is true if the group has so little in flight that it may exceed that
    /// window. It is the counterpart of `light`, measured against the smallest window instead of a budget. `idle` is
    /// true if the group has nothing in flight.
    LinkWindow { peer: Peer, quiet: bool, idle: bool },
    /// The congestion window of the group. [`Action::Retry`](crate::node::Action::Retry) follows when it opens.
    GroupWindow,
}

impl Blocker {
    pub(crate) fn limit(&self) -> Limit {
        match self {
            Self::Peer { .. } => Limit::PeerBudget,
            Self::Deferred { .. } => Limit::DeferredBudget,
            Self::Total { .. } => Limit::TotalBudget,
            Self::Watermark => Limit::Watermark,
            Self::Lookup(_) => Limit::HolderLookup,
            Self::Queue(_) => Limit::TransportQueue,
            Self::AtMostOnce(_) => Limit::AtMostOnceBudget,
            Self::LinkWindow { .. } => Limit::LinkWindow,
            Self::GroupWindow => Limit::GroupWindow,
        }
    }
}
