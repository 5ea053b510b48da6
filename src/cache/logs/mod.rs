//! The logs of a history: one bounded sequence of messages for each group. Sans-IO.
//!
//! # Terms
//! * An *epoch* of a log is a unique ID for the messages that one primary appends in succession, its *segment*. It
//!   differs from the *partition's epoch*, which is a primary's term of office.
//! * A *mark* is the position of a message: its epoch and its offset.
//! * A log's *floor* is the highest offset that has been trimmed. Its *extent* is the floor, the last offset and the
//!   segments between them.
//! * A *writer* is a node that appends.
//! * A message's *bytes* are its payload and its [headers](Headers::bytes).
//! * An *edit* removes one message or clears the log. Its *stamp* is a number that identifies it.
//! * A log's *ID* is a random number, which a clear replaces. A partition's *generation* is another, which a primary
//!   replaces if another side of a split may be continuing the partition too.
//! * A log's *channel epoch* is the hash of those two. Under one channel epoch, an offset names one message, which is
//!   what the clients of Centrifugo's protocol rely on.
//! * A log *covers* a mark if it has or has had the messages up to it. It *absorbs* a mark outside its extent to
//!   remember that, so that a merge skips those messages.
//!
//! # Parts
//! ```text
//!  Command ──▶ Planner ──▶ Operation ──▶ Logs, on each replica
//!                 ▲                        │
//!                 └─────── Piece ◀─────────┘    a diverged replica's offer; a snapshot goes from Logs to Logs
//! ```

mod command;
mod extent;
#[cfg(all(feature = "testing", feature = "history"))]
pub(crate) mod fuzz;
mod headers;
mod mark;
mod message_id;
mod operation;
mod options;
mod page;
mod past;
mod piece;
mod planner;
mod rules;
mod storage;
#[cfg(test)]
mod tests;
mod time;
mod trailer;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use command::{Action, Append, Appended, Channel, Command, Draft, Skip};
pub(crate) use extent::{Extent, Segment};
pub(crate) use headers::{HeaderTable, Headers};
pub(crate) use mark::Mark;
pub(crate) use message_id::MessageId;
pub(crate) use operation::{Key, Message, Opening, Operation, Receipt};
pub(crate) use options::{LogOptions, Retention};
pub(crate) use page::{Content, Page, Query};
pub(crate) use past::{Clearing, Past, Trace};
pub(crate) use piece::{Head, Piece, Run};
pub(crate) use planner::{Evicted, Merge, Planner, Refusal, Tally};
#[cfg_attr(
    not(all(feature = "testing", feature = "history")),
    allow(unreachable_pub, reason = "exported by `testing`")
)]
pub use rules::MergeMutation;
pub(crate) use rules::MergeRules;
pub(crate) use storage::{Level, Logs, Transfer, Victim, Victims};
pub(crate) use time::Time;
pub(crate) use trailer::Trailer;

/// The most messages in a page or an append.
pub(crate) const BATCH_LEN: usize = 256;
/// The most bytes of messages in a page or an append, unless it has only one message.
pub(crate) const BATCH_BYTES: usize = 256 << 10;
/// How long an append can be repeated safely.
pub(crate) const WRITER_TTL: Duration = Duration::from_secs(600);

/// A change to the stored messages. Repeating it has no further effect.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Edit {
    /// Removes the message that has or has had this mark.
    Remove(Mark),
    /// Starts the log again. The caller chooses this ID at random.
    Clear(u64),
}
