//! The forwarding of commands that release 0.1.0 does not know, and their gating on the peers' capabilities.
//!
//! # Invariants
//! * A new command is sent only to a peer that has announced [`Capability::CacheCommands`]. It waits for a
//!   peer that has not answered yet.
//! * It fails while any participant lacks the capability, so that its success does not depend on the key.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cache::error::{Applied, CacheError};
use crate::cache::operation::log::{Action, CACHE_PREFIX};
use crate::cache::operation::{Command, ReadCommand, Reply, WriteCommand};
use crate::cache::partition::PartitionId;
use crate::cache::version::Epoch;
use crate::types::Peer;
use crate::wire::capabilities::Capability;

use super::CacheNode;
use super::calls::lane_for;
use super::message::{CacheMessage, ForwardOptions};
use super::tagged::Message;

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

    /// Converts the command as [`Command::into_operation`] does.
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

impl CacheNode {
    /// Returns `Ok(true)` if every participant has been upgraded, and `Ok(false)` while that is unknown.
    ///
    /// # Errors
    /// [`CacheError::NeedsUpgrade`], which names `feature`, if a participant runs release 0.1.0.
    pub(crate) fn is_upgraded(&self, feature: &str) -> Result<bool, CacheError> {
        let support = self.support(Capability::CacheCommands);
        if support.lacking.is_empty() {
            return Ok(support.unknown.is_empty());
        }
        let nodes = support.lacking.into_iter().map(|peer| peer.node).collect();
        Err(CacheError::NeedsUpgrade { feature: feature.into(), nodes })
    }

    /// Returns `true` if `peer` is known to understand `command`, or the operation that stands in for it.
    pub(super) fn understands(&self, peer: &Peer, command: &Command) -> bool {
        if matches!(command, Command::Write(WriteCommand::Log(log)) if matches!(log.action, Action::Merge(_)))
        {
            return self.peers.has(peer, Capability::CacheSplits) == Some(true);
        }
        if matches!(command, Command::Write(WriteCommand::Log(log)) if log.is_edit()) {
            return self.peers.has(peer, Capability::HistoryEdits) == Some(true);
        }
        command.is_basic()
            || (self.peers.has(peer, Capability::CacheCommands))
                .is_some_and(|upgraded| upgraded || command.new_feature().is_none())
    }

    /// Sends a command to a peer that [understands](Self::understands) it.
    pub(super) fn send_command(&mut self, to: Peer, mut forward: ForwardCommand) {
        if forward.command.uses_fences() && self.peers.has(&to, Capability::CacheLoads) != Some(true) {
            forward.command = forward.command.without_fences();
        }
        let lane = lane_for(forward.command.wire_len());
        let is_upgraded = || self.peers.has(&to, Capability::CacheCommands) == Some(true);
        if forward.is_lookup()
            || forward.expires_us.is_some()
            || (!forward.command.is_basic() && is_upgraded())
        {
            self.send(to, lane, Message::Command(forward));
        } else if let Some(message) = forward.into_base() {
            self.send(to, lane, message);
        }
    }

    /// Completes a write that the local primary is about to execute.
    ///
    /// # Errors
    /// [`CacheError::NotActive`] for a log command while the other side of a split may still have to be
    /// merged. A read would report that side's messages as lost, and an append would discard them.
    pub(super) fn prepare_write(&mut self, index: usize, write: &mut WriteCommand) -> Result<(), CacheError> {
        self.fence_loads(self.partition_at(index), write);
        let (WriteCommand::Log(log), Some(replica)) = (write, self.replicas.get(index)) else {
            return Ok(());
        };
        // A returning owner is first unknown, then unreachable, then asked for its position, and then merged.
        let mut wanted = self.wanted.get(index).into_iter().flatten();
        let has_streams =
            self.members.complete && wanted.all(|peer| *peer == self.me || self.peers.is_up(peer));
        // A guess that a peer is old would discard the other side's messages.
        let support = self.support(Capability::CacheSplits);
        log.keeps_both = support.is_unanimous();
        log.knows_edits = log.keeps_both && self.support(Capability::HistoryEdits).is_unanimous();
        let knows_rule =
            if log.is_edit() { log.knows_edits } else { log.keeps_both || !support.lacking.is_empty() };
        if !has_streams || !knows_rule || replica.awaits_position() || replica.is_merging() {
            return Err(CacheError::NotActive { partition: self.partition_at(index) });
        }
        log.serving = replica.serving().cloned();
        log.in_minority = self.members.minority.map(|_| self.partition_at(index));
        let is_half = |(present, _)| 2 * present == self.members.voters.len();
        log.stands_alone = !self.is_any_absent() || self.members.minority.is_some_and(is_half);
        log.nodes = if self.config.expected_nodes.is_some() || self.config.require_majority {
            // Only one side commits, and it has the later epoch.
            0
        } else if self.is_any_absent() || replica.has_replicated_epoch(&self.me) {
            self.members.live.len()
        } else {
            // This primary may have been paused and replaced. Its successor would not know this epoch, and so
            // would not delete the head, which must then lose by its weight.
            1
        };
        Ok(())
    }

    /// Returns the store of a partition that this node serves.
    #[cfg(feature = "history")]
    pub(crate) fn served_store(&self, partition: PartitionId) -> Option<&crate::cache::store::Store> {
        self.replica(partition).filter(|replica| replica.serving().is_some()).map(|replica| replica.store())
    }

    /// Like [`CacheNode::served_store`], for a question about its changes.
    #[cfg(feature = "history")]
    pub(crate) fn served_store_mut(
        &mut self,
        partition: PartitionId,
    ) -> Option<&mut crate::cache::store::Store> {
        let index = self.index_of(partition)?;
        self.replicas.get_mut(index).filter(|replica| replica.serving().is_some())?.store_mut()
    }

    /// Checks the result of a write that the local primary has committed.
    ///
    /// A log command that waited through a change of owners may have waited through a split, and would then
    /// lose in the merge. Its caller repeats it instead, which is safe.
    pub(super) fn confirm_write(
        &self,
        partition: PartitionId,
        result: Result<Reply, CacheError>,
    ) -> Result<Reply, CacheError> {
        let reply = result?;
        let current = || self.replica(partition)?.config().map(|config| &config.epoch);
        if self.config.name.starts_with(CACHE_PREFIX)
            && reply.version.as_ref().map(|it| &it.epoch) != current()
        {
            return Err(CacheError::Timeout { applied: Applied::Unknown });
        }
        Ok(reply)
    }

    pub(super) fn handle_command(&mut self, from: &Peer, forward: ForwardCommand, now: Duration) {
        if !self.closed && *from != self.me {
            self.handle_forward(from, forward, now);
            self.settle(now);
        }
    }
}

#[cfg(test)]
#[path = "commands_tests.rs"]
mod tests;
