//! A common interface to the two kinds of replica.
//!
//! In a plain cache, the owners of a partition elect its primary among themselves ([`replica`]). In a `Strong` cache, a
//! consensus group chooses it (feature `consensus`). All replicas of a cache are of the same kind. This module only
//! dispatches; the underlying types document the methods in full.

use std::time::Duration;

#[cfg(feature = "consensus")]
use crate::cache::config::WriteMode;
#[cfg(feature = "consensus")]
use crate::cache::consensus::{CopyMessage, Decided, SearchMessage, StrongContext, StrongReplica};
use crate::cache::error::CacheError;
use crate::cache::operation::{Command, Reply, WriteCommand};
use crate::cache::partition::PartitionId;
use crate::cache::replica::{
    self, Config, Context, Coverage, EpochRank, OwnerState, ReplicaEffect, ReplicaMessage, Writer,
};
use crate::cache::store::Store;
use crate::cache::term::Term;
use crate::cache::version::{Epoch, Version};
use crate::types::Peer;

/// The context that accompanies every input to a replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct InputContext<'a> {
    pub(super) base: Context<'a>,
    #[cfg(feature = "consensus")]
    pub(super) strong: Option<&'a super::strong::Strong>,
}

/// The local replica of one partition.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "all copies of a cache are of one kind")]
pub(super) enum Replica {
    Plain(replica::Replica),
    #[cfg(feature = "consensus")]
    Strong(Box<StrongReplica>),
}

#[cfg(feature = "consensus")]
impl<'a> InputContext<'a> {
    /// Returns the context for a `Strong` replica, or `None` if the shard has no consensus state.
    fn strong(self) -> Option<StrongContext<'a>> {
        let strong = self.strong?;
        Some(StrongContext { base: self.base, consensus: strong.consensus(), leases: strong.leases() })
    }
}

/// Evaluates the same expression for either kind of replica.
macro_rules! either {
    ($self:ident, $replica:ident => $call:expr) => {
        match $self {
            Replica::Plain($replica) => $call,
            #[cfg(feature = "consensus")]
            Replica::Strong($replica) => $call,
        }
    };
}

/// Passes the same input to either kind of replica, with the context for that kind.
macro_rules! input {
    ($self:ident, $context:ident, $replica:ident, $ctx:ident => $call:expr) => {
        match $self {
            Replica::Plain($replica) => {
                let $ctx = $context.base;
                $call
            }
            #[cfg(feature = "consensus")]
            Replica::Strong($replica) => {
                if let Some($ctx) = $context.strong() {
                    $call
                }
            }
        }
    };
}

// Getters.
impl Replica {
    pub(super) fn new(id: PartitionId, ctx: Context<'_>) -> Self {
        match ctx.config.write_mode {
            #[cfg(feature = "consensus")]
            WriteMode::Strong => Self::Strong(Box::new(StrongReplica::new(id, ctx))),
            _ => Self::Plain(replica::Replica::new(id, ctx)),
        }
    }

    /// Returns the epoch in which this node accepts operations as primary, if it does.
    pub(super) fn serving(&self) -> Option<&Epoch> {
        either!(self, replica => replica.serving())
    }

    /// Returns `true` if this replica is a primary that may answer reads now.
    pub(super) fn may_read(&self, context: InputContext<'_>) -> bool {
        #[cfg(not(feature = "consensus"))]
        let _ = context;
        match self {
            Replica::Plain(replica) => replica.serving().is_some(),
            #[cfg(feature = "consensus")]
            Replica::Strong(replica) => context.strong().is_some_and(|ctx| replica.may_read(ctx)),
        }
    }

    /// Returns `true` for a `Strong` replica, whose primary needs leases to answer reads.
    pub(super) fn is_strong(&self) -> bool {
        match self {
            Replica::Plain(_) => false,
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => true,
        }
    }

    /// Returns the newest config that a `Strong` replica knows its consensus group to have decided.
    #[cfg(feature = "consensus")]
    pub(super) fn decided(&self) -> Option<&Decided> {
        match self {
            Replica::Plain(_) => None,
            Replica::Strong(replica) => replica.decided(),
        }
    }

    /// Returns `true` if this node is an owner with a complete replica.
    pub(super) fn is_active(&self) -> bool {
        either!(self, replica => replica.is_active())
    }

    /// Returns `true` if this node is merging another replica after a split, or holds writes that the primary may lack.
    pub(super) fn is_merging(&self) -> bool {
        match self {
            Replica::Plain(replica) => replica.is_merging(),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => false,
        }
    }

    /// Returns `true` if this node, `me`, is a plain primary and a majority of the owners has a write of its epoch. Any
    /// successor then knows of that epoch, which the writes of a message history rely on.
    pub(super) fn has_replicated_epoch(&self, me: &Peer) -> bool {
        match self {
            Replica::Plain(replica) => replica.has_replicated_epoch(me),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => false,
        }
    }

    /// Returns `true` if this node is a plain primary whose config is not effective yet. If it needs a majority, the
    /// shard delays its first membership report to a peer until then, because that report must follow all configs.
    pub(super) fn awaits_effect(&self) -> bool {
        match self {
            Replica::Plain(replica) => replica.awaits_effect(),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => false,
        }
    }

    /// Returns `true` if this node is a plain primary, and a follower has yet to report its last write. That follower
    /// may turn out to have writes to merge.
    pub(super) fn awaits_position(&self) -> bool {
        match self {
            Replica::Plain(replica) => replica.awaits_position(),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => false,
        }
    }

    /// Returns `true` if this node is a plain primary that cannot execute `command` until an orderly change of the
    /// partition is complete, or is about to become one in the epoch `expected`.
    #[inline]
    pub(super) fn is_pausing(&self, command: &Command, expected: Option<&Epoch>, ctx: Context<'_>) -> bool {
        match self {
            Replica::Plain(replica) => {
                let needs_positions =
                    matches!(command, Command::Write(WriteCommand::LegacyLog(_) | WriteCommand::Log(_)));
                replica.is_pausing(needs_positions, ctx)
                    || expected.is_some_and(|epoch| replica.would_succeed_in(epoch, ctx))
            }
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => false,
        }
    }

    /// Returns `true` if this is a plain replica that has seen only orderly changes since the beginning of `epoch`.
    pub(super) fn is_orderly_since(&self, epoch: &Epoch) -> bool {
        match self {
            Replica::Plain(replica) => replica.is_orderly_since(epoch),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => false,
        }
    }

    /// Returns the epoch whose primary should get an operation: that of the newest config, or that of the successor to
    /// which this node has just handed the partition over.
    pub(super) fn target_epoch(&self) -> Option<&Epoch> {
        let successor = match self {
            Replica::Plain(replica) => replica.successor_epoch(),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => None,
        };
        self.config().map(|config| &config.epoch).max(successor)
    }

    pub(super) fn state(&self) -> OwnerState {
        either!(self, replica => replica.state())
    }

    /// Returns the newest config that this node knows.
    pub(super) fn config(&self) -> Option<&Config> {
        either!(self, replica => replica.config())
    }

    pub(super) fn store(&self) -> &Store {
        either!(self, replica => replica.store())
    }

    /// Returns the version of the last applied write.
    pub(super) fn end(&self) -> Option<&Version> {
        either!(self, replica => replica.end())
    }

    /// Returns each lagging owner with its number of unacknowledged writes, or `None` if this node is not the primary.
    pub(super) fn lagging_owners(&self) -> Option<Vec<(Peer, u64)>> {
        either!(self, replica => replica.lagging_owners())
    }

    /// Returns whether the replica has the write `at_least`, may still receive it, or never will.
    pub(super) fn covers(&self, at_least: &Version) -> Coverage {
        either!(self, replica => replica.covers(at_least))
    }

    /// Returns `true` if `write`, which this replica lacks, is certainly lost rather than delayed.
    pub(super) fn can_prove_lost(&self, write: &Version, context: InputContext<'_>) -> bool {
        #[cfg(not(feature = "consensus"))]
        let _ = (write, context);
        match self {
            Replica::Plain(_) => false,
            #[cfg(feature = "consensus")]
            Replica::Strong(replica) => {
                context.strong().is_some_and(|ctx| replica.can_prove_lost(write, ctx))
            }
        }
    }

    pub(super) fn heap_bytes(&self) -> u64 {
        either!(self, replica => replica.heap_bytes())
    }

    /// Returns the replica unless it is `Strong`, which that of a history never is.
    pub(super) fn plain(&self) -> Option<&replica::Replica> {
        match self {
            Replica::Plain(replica) => Some(replica),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => None,
        }
    }

    /// Like [`Self::plain`], for an input.
    pub(super) fn plain_mut(&mut self) -> Option<&mut replica::Replica> {
        match self {
            Replica::Plain(replica) => Some(replica),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => None,
        }
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        either!(self, replica => replica.check_invariants())
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        either!(self, replica => replica.poll_timeout())
    }
}

// Inputs.
impl Replica {
    /// Handles a change of the membership. `wanted` lists the owners that the consistent-hash ring assigns to the
    /// partition.
    pub(super) fn handle_members(&mut self, wanted: &[Peer], context: InputContext<'_>) {
        input!(self, context, replica, ctx => replica.handle_members(wanted, ctx));
    }

    pub(super) fn handle_peer_up(&mut self, peer: &Peer, context: InputContext<'_>) {
        input!(self, context, replica, ctx => replica.handle_peer_up(peer, ctx));
    }

    pub(super) fn handle_peer_down(&mut self, peer: &Peer, context: InputContext<'_>) {
        input!(self, context, replica, ctx => replica.handle_peer_down(peer, ctx));
    }

    #[inline(always)]
    pub(super) fn handle_message(&mut self, from: &Peer, message: ReplicaMessage, context: InputContext<'_>) {
        match self {
            Replica::Plain(replica) => replica.handle_message(from, message, context.base),
            // Unreachable in practice: nodes that disagree on `Strong` fail the handshake.
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => {}
        }
    }

    #[cfg(feature = "consensus")]
    #[inline(always)]
    pub(super) fn handle_strong_message(
        &mut self,
        from: &Peer,
        message: CopyMessage,
        context: InputContext<'_>,
    ) {
        if let Replica::Strong(replica) = self
            && let Some(ctx) = context.strong()
        {
            replica.handle_message(from, message, ctx);
        }
    }

    #[cfg(feature = "consensus")]
    pub(super) fn handle_search(&mut self, from: &Peer, message: SearchMessage, context: InputContext<'_>) {
        if let Replica::Strong(replica) = self
            && let Some(ctx) = context.strong()
        {
            replica.handle_search(from, message, ctx);
        }
    }

    #[cfg(feature = "consensus")]
    pub(super) fn handle_stalled_member(&mut self, member: &Peer, context: InputContext<'_>) {
        if let Replica::Strong(replica) = self
            && let Some(ctx) = context.strong()
        {
            replica.handle_stalled_member(member, ctx);
        }
    }

    #[cfg(feature = "consensus")]
    pub(super) fn handle_restart(&mut self, config: Decided, context: InputContext<'_>) {
        if let Replica::Strong(replica) = self
            && let Some(ctx) = context.strong()
        {
            replica.handle_restart(config, ctx);
        }
    }

    pub(super) fn handle_timeout(&mut self, context: InputContext<'_>) {
        input!(self, context, replica, ctx => replica.handle_timeout(ctx));
    }

    /// Removes the records whose time to live has passed.
    pub(super) fn expire_records(&mut self, context: InputContext<'_>) {
        input!(self, context, replica, ctx => replica.expire_records(ctx));
    }

    /// Frees tombstones and log entries early, because the node is at its memory limit.
    pub(super) fn reclaim(&mut self, context: InputContext<'_>) {
        input!(self, context, replica, ctx => replica.reclaim(ctx));
    }

    /// Chooses keys whose records take about `bytes`, for the primary to delete in its next write.
    pub(super) fn plan_eviction(&mut self, bytes: u64) -> Vec<Term> {
        either!(self, replica => replica.plan_eviction(bytes))
    }

    /// Returns the store for a change that is not replicated, such as to the use counts that guide eviction.
    pub(super) fn store_mut(&mut self) -> Option<&mut Store> {
        match self {
            Replica::Plain(replica) => Some(replica.store_mut()),
            #[cfg(feature = "consensus")]
            Replica::Strong(replica) => replica.store_mut(),
        }
    }

    /// Makes a primary tell its followers the last write that all owners have, so that they can purge tombstones even
    /// in an idle partition.
    pub(super) fn share_watermark(&mut self, context: InputContext<'_>) {
        match self {
            Replica::Plain(replica) => replica.share_watermark(context.base),
            // The commit point is the watermark, and is sent at once.
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => {}
        }
    }

    /// Handles a read repair request for a lagging owner.
    pub(super) fn probe_owner(&mut self, owner: &Peer, context: InputContext<'_>) {
        match self {
            Replica::Plain(replica) => replica.probe_owner(owner, context.base),
            // A `Strong` cache has no quorum reads.
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => {}
        }
    }

    /// Handles the first state of a consensus group that has replaced an earlier one.
    #[cfg(feature = "consensus")]
    pub(super) fn handle_new_group(&mut self, context: InputContext<'_>) {
        if let Replica::Strong(replica) = self
            && let Some(ctx) = context.strong()
        {
            replica.handle_new_group(ctx);
        }
    }

    /// Handles a consensus decision about the partition.
    #[cfg(feature = "consensus")]
    pub(super) fn handle_decided(&mut self, context: InputContext<'_>) {
        if let Replica::Strong(replica) = self
            && let Some(ctx) = context.strong()
        {
            replica.handle_decided(ctx);
        }
    }

    /// Starts a write as primary. Returns the reply if it is available at once. Otherwise the result follows as a
    /// `ReplicaEffect::Written` with the writer's ticket.
    pub(super) fn write(
        &mut self,
        op: WriteCommand,
        writer: Writer,
        context: InputContext<'_>,
    ) -> Result<Option<Reply>, CacheError> {
        match self {
            Replica::Plain(replica) => replica.write(&op, writer, context.base),
            #[cfg(feature = "consensus")]
            Replica::Strong(replica) => match context.strong() {
                Some(ctx) => replica.write(writer.ticket, op, writer.deadline, ctx).map(|()| None),
                None => Err(CacheError::Stopped),
            },
        }
    }

    /// Cancels the reply to the write `ticket`, whose caller no longer waits. The write may still take effect.
    pub(super) fn forget(&mut self, ticket: u64) {
        either!(self, replica => replica.forget(ticket));
    }

    /// Returns the message that tells a peer of a plain replica's newest config, unless this node is its primary and it
    /// is not effective yet.
    pub(super) fn decided_config(&self) -> Option<(&Config, bool)> {
        match self {
            Replica::Plain(replica) => replica.decided_config(),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => None,
        }
    }

    /// Returns the rank of the newest config, if that is known to be effective.
    pub(super) fn effective_rank(&self) -> Option<EpochRank> {
        match self {
            Replica::Plain(replica) => replica.effective_rank(),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => None,
        }
    }

    /// Returns the rank that another cluster must exceed to win a merge.
    pub(super) fn rank_ceiling(&self, ctx: Context<'_>) -> EpochRank {
        match self {
            Replica::Plain(replica) => replica.rank_ceiling(ctx),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => EpochRank::LOWEST,
        }
    }

    /// Lets the partition continue with the reachable replicas, because an operator accepts that committed writes may
    /// be lost.
    pub(super) fn accept_loss(&mut self, context: InputContext<'_>) -> Result<(), CacheError> {
        match self {
            Replica::Plain(replica) => replica.accept_loss(context.base),
            #[cfg(feature = "consensus")]
            Replica::Strong(replica) => {
                return context.strong().map_or(Ok(()), |ctx| replica.accept_loss(ctx));
            }
        }
        Ok(())
    }

    #[inline]
    pub(super) fn poll_effect(&mut self) -> Option<ReplicaEffect> {
        either!(self, replica => replica.poll_effect())
    }
}
