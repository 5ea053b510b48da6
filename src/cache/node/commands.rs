//! The forwarding of commands that release 0.1.0 does not know, and their gating on the peers' capabilities.
//!
//! # Invariants
//! * A new command is sent only to a peer that has announced [`Capability::CacheCommands`]. It waits for a
//!   peer that has not answered yet.
//! * It fails while any participant lacks the capability, so that its success does not depend on the key.

use serde::{Deserialize, Serialize};

use super::message::{CacheMessage, ForwardOptions};
use super::peers::Peers;
use crate::cache::operation::log::Action;
use crate::cache::operation::{Command, ReadCommand, WriteCommand};
use crate::cache::partition::PartitionId;
use crate::cache::version::Epoch;
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::capabilities::Capability;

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
    /// then on the receiver's. Only the compact encoding carries it. Needs the capability `CacheSplits`.
    #[serde(skip)]
    pub(crate) expires_us: Option<i64>,
}

impl ForwardCommand {
    /// The first byte of the message.
    pub(super) const TAG: u8 = 96;

    pub(super) fn is_lookup(&self) -> bool {
        matches!(self.command, Command::Read(ReadCommand::Lookup(_)))
    }

    /// Converts the message to the `Forward` of release 0.1.0, by [`Command::into_operation`]. Returns `None` if that
    /// release has no equivalent of the command.
    pub(super) fn into_base(self) -> Option<CacheMessage> {
        let Self { request, partition, command, options, epoch, expires_us: _ } = self;
        Some(CacheMessage::Forward {
            request,
            partition,
            operation: command.into_operation().ok()?,
            options,
            epoch,
        })
    }
}

/// Returns the lane for a message of the given approximate size.
pub(super) fn lane_for(bytes: usize) -> Lane {
    if bytes > BULK_THRESHOLD { Lane::Bulk } else { Lane::Control }
}

/// Returns `command` in the form to send to `peer`. A read of a log loses its limit unless `peer` is known to accept
/// one, and the reader then ignores the further messages.
pub(super) fn adapted_to(peer: &Peer, mut command: Command, peers: &Peers) -> Command {
    if let Command::Write(WriteCommand::Log(log)) = &mut command
        && let Action::ReadAtMost { from, .. } = log.action
        && peers.has(peer, Capability::HistoryPages) != Some(true)
    {
        log.action = Action::Read(from);
    }
    command
}

/// Returns `true` if `peer` is known to understand `command`, or the operation of release 0.1.0 that stands in for it.
pub(super) fn understands(peer: &Peer, command: &Command, peers: &Peers) -> bool {
    if let Command::Write(WriteCommand::Log(log)) = command {
        if matches!(log.action, Action::Merge(_)) {
            return peers.has(peer, Capability::CacheSplits) == Some(true);
        }
        if log.is_edit() {
            return peers.has(peer, Capability::HistoryEdits) == Some(true);
        }
    }
    if command.is_basic() {
        return true;
    }
    peers
        .has(peer, Capability::CacheCommands)
        .is_some_and(|is_upgraded| is_upgraded || command.new_feature().is_none())
}
