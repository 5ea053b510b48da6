//! Flow control: the limits that make a broadcast wait at its origin.
//!
//! Budgets bound memory, and the three congestion windows bound delay. A *budget* is `max_unacknowledged` bytes and
//! half of `dedupe_window` broadcasts. The table has the order in which a broadcast meets the limits. Its first column
//! is the [`Limit`]'s label in `muster_broadcast_waits_total`.
//!
//! | limit | what it counts | size | checked in |
//! |---|---|---|---|
//! | `publisher_deliveries` | a publisher's queued local deliveries | its share of 1,024, at least 16 | `Pipeline` |
//! | `publisher_window` | a publisher's bytes without a receipt | by delay, 4 KiB to 64 MiB | [`publisher_window`] |
//! | `group_deliveries` | a group's queued local deliveries | about 0.1 s of work | `FanOut::accepts_own` |
//! | `group_window` | a busy group's bytes without a receipt | by delay, 16 KiB to 64 MiB | [`congestion`] |
//! | `peer_budget` | the batches that wait for one peer | one budget | [`budget`] |
//! | `deferred_budget` | the batches that wait for a change of path | one budget | [`budget`] |
//! | `total_budget` | all open batches | four budgets | [`budget`] |
//! | `watermark` | sequence numbers above the low watermark | 32 times `dedupe_window` | [`budget`] |
//! | `link_window` | a link's held and unacknowledged bytes | by delay, 16 KiB to 64 MiB | [`congestion`] |
//! | `holder_lookup` | a query for holders, while a peer is overrun | one round trip | [`lookup`] |
//! | `transport_queue` | the frames queued for the router | set by the transport | `Link::is_full` |
//! | `at_most_once_budget` | at-most-once bytes in flight to the router | `max_unacknowledged` | `Relay::offer` |
//! | `admission_queue` | a group's queued broadcasts | 1,024 | `Admission::push` |
//! | | the bytes of all queued broadcasts | 64 MiB | |
//! | | both, for a paced group | at least one budget, and four | |
//!
//! The first two limits suspend a publisher. The next ten leave the broadcast in the admission queue, whose own three
//! limits apply only to callers that cannot wait, and reject the broadcast.

mod budget;
mod congestion;
mod limit;
mod lookup;
mod publisher_window;
mod rate;
mod tolerance;

#[cfg(feature = "testing")]
pub(crate) use budget::DISTANCE_FACTOR;
pub(super) use budget::{Budget, Load};
pub(crate) use congestion::{LinkMeasurements, MIN_WINDOW};
pub(super) use congestion::{LinkWindow, SendWindow};
pub(crate) use limit::{Blocker, Limit};
pub(super) use lookup::{LookupQueues, Lookups};
pub(crate) use publisher_window::{Conditions, Credit, PublisherWindow};
pub(super) use rate::DeliveryRate;
