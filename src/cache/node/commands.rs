//! The message that forwards a command to another node, and its lane.

use serde::{Deserialize, Serialize};

use super::message::{CacheMessage, ForwardOptions};
use super::tagged::Message;
use crate::cache::operation::{Command, Operation, ReadCommand, WriteCommand};
use crate::cache::partition::PartitionId;
use crate::cache::replica::TrackedCall;
use crate::cache::version::Epoch;
use crate::transport::Lane;

/// Messages above this size, in bytes, use the bulk lane.
const BULK_THRESHOLD: usize = 32 << 10;

/// Like [`CacheMessage::Forward`], for any command. The responses are the same.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ForwardCommand {
    pub(crate) request: u64,
    pub(crate) partition: PartitionId,
    pub(crate) command: Command,
    pub(crate) options: ForwardOptions,
    pub(crate) epoch: Option<Epoch>,
    /// The time from which the receiver refuses the write, in microseconds: on the sender's clock until it is sent, and
    /// then on the receiver's. Only the compact encoding carries it.
    #[serde(skip)]
    pub(crate) expires_us: Option<i64>,
    /// Set for a tracked write. Only the compact encoding carries it.
    #[serde(skip)]
    pub(crate) call: Option<TrackedCall>,
}

impl ForwardCommand {
    /// The first byte of the message.
    pub(super) const TAG: u8 = 96;

    /// Returns the message to send: a [`CacheMessage::Forward`] for a basic operation that neither expires nor is
    /// tracked.
    pub(super) fn into_message(self) -> Message {
        let is_plain = self.expires_us.is_none() && self.call.is_none();
        let operation = match self.command {
            Command::Read(ReadCommand::Basic(read)) if is_plain => Operation::Read(read),
            Command::Write(WriteCommand::Basic(write)) if is_plain => Operation::Write(write),
            command => return Message::Command(Self { command, ..self }),
        };
        let Self { request, partition, options, epoch, .. } = self;
        CacheMessage::Forward { request, partition, operation, options, epoch }.into()
    }
}

/// Returns the lane for a message of the given approximate size.
pub(super) fn lane_for(bytes: usize) -> Lane {
    if bytes > BULK_THRESHOLD { Lane::Bulk } else { Lane::Control }
}
