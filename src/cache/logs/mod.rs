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

mod extent;
mod headers;
mod mark;
mod page;
// No store holds it yet: the histories are still in `legacy_log`.
#[cfg(test)]
mod storage;
mod trailer;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use extent::{Extent, Segment};
pub(crate) use headers::{HeaderTable, Headers};
pub(crate) use mark::Mark;
pub(crate) use page::{Content, Page, Query};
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
