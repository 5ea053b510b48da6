//! The position of a message within its log.

use serde::{Deserialize, Serialize};

/// The place of a message in a log. Offset 0 precedes the first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// An identifier without an order.
    pub(crate) epoch: u64,
    pub(crate) offset: u64,
}

impl Mark {
    /// Mixes `stamp`, a number that changes with each edit of a log (the removal of a message, or a clear), into the
    /// log's end mark. The result changes with every append and every edit, so comparing two results tells whether the
    /// log has changed. It is not the place of a message.
    pub(crate) fn with_stamp(self, stamp: u64) -> Self {
        Self { epoch: self.epoch ^ stamp, ..self }
    }

    /// Returns the offset of the following message.
    pub(crate) fn next(self) -> u64 {
        self.offset.saturating_add(1)
    }
}
