//! The queues between callers, the relay and local members, as sans-IO state machines.
//!
//! ```text
//!   caller ──▶ Admission ──▶ relay ──▶ network ──▶ relay ──▶ FanOut ──▶ Mailbox or Subscriber
//!                              └──────── local members ───────▲
//! ```
//!
//! A broadcast waits in one place on the way out and in one on the way in. Both keep a FIFO queue per group and
//! serve the groups in turn, so a busy group or a slow node delays only the groups involved. Both are empty on a
//! node that keeps up, where a broadcast is sent on its caller's thread and delivered on the thread that receives it.
//!
//! # Terms
//!
//! These add to the [glossary](crate::guide::internals#glossary).
//!
//! * A delivery is *inline* if the thread that has received the frame makes it. That thread *reserves* the groups.
//! * A *turn* is the limited amount of queued work that one group gets before the other groups are served.
//! * To *complete* a received broadcast lets the node acknowledge it. An *own* broadcast is one that this node has
//!   made.
//! * A *burst buffer* keeps the messages behind a full mailbox until its reader is scheduled.
//! * A gap is *known* if members have missed broadcasts, and *possible* if they may have. A *sweep* queues one gap for
//!   all groups.
//! * An origin keeps a *record* of the broadcasts that a peer may lack, and sends it as a *report* when they reconnect.
//! * A member's *generation* numbers its join, in ascending order, so a range selects members by when they joined.

mod admission;
#[cfg(feature = "websocket")]
mod encodings;
mod fanout;
mod gap;
pub(crate) mod gaps;
mod group_queues;
mod inline;
mod job;
mod joint;
mod mailbox;
mod message;
mod options;
mod sweep;
#[cfg(test)]
mod tests;
mod unpack;

pub(crate) use admission::{Admission, Mode, Refusal};
pub(crate) use fanout::{FanOut, Next};
pub use gap::{Gap, GapCause, Received};
pub(crate) use job::{OwnDelivery, Recipients, Work};
pub(crate) use mailbox::{Mailbox, Offer, Scheduler, SharedMemory};
pub use message::Message;
pub use options::{ClosedReason, MailboxOptions, Overflow};
pub(crate) use sweep::{SHARDS, shard_of};
pub(crate) use unpack::unpack;

/// The approximate memory of a queued broadcast apart from its name, payload and headers, in bytes.
const OVERHEAD: usize = 256;

/// True if a queue that holds `bytes` must refuse more for one group.
///
/// A group with nothing queued may use a reserve as large as the limit, so that the groups that filled the queue
/// cannot lock out the others.
fn is_over_limit(bytes: usize, limit: usize, group_has_backlog: bool) -> bool {
    bytes >= if group_has_backlog { limit } else { limit.saturating_mul(2) }
}
