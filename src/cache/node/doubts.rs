//! Writes *in doubt*: those whose response was lost, so that the origin does not know whether they were executed.
//!
//! # Invariants
//! * A write in doubt is resent only to the opening of the cache that may have received it, which deduplicates it. It
//!   goes elsewhere only if it is idempotent, the cache is not `Strong`, and that opening is gone or has been
//!   superseded as primary.
//! * No attempt is executed after the call has succeeded. In a split, the former primary keeps running, and a delayed
//!   attempt would overwrite later writes there. So each attempt of a repeatable write *expires*, on the
//!   [receiver's clock](super::clocks), and the origin repeats it elsewhere only after that time or once the receiver has
//!   ended. Releases up to 0.1.1 know no expiry, and are not waited for.

use std::time::Duration;

use super::CacheNode;
use super::any_replica::Replica;
use super::calls::lane_for;
use super::clocks::micros;
use super::pending::{InDoubtWrite, Pending};
use crate::cache::config::WriteMode;
use crate::cache::error::{Applied, CacheError};
use crate::cache::operation::{Command, WriteCommand};
use crate::cache::replica::Mutation;
use crate::cache::version::Epoch;
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::capabilities::Capability;

/// The time in which an attempt must arrive, beyond a round trip. A longer one would delay a failover.
const LIFETIME: Duration = Duration::from_millis(500);
/// The lifetime of a large write.
const LONG_LIFETIME: Duration = Duration::from_secs(2);

impl CacheNode {
    /// Returns `true` if the operation may be executed at a second primary.
    pub(super) fn is_repeatable(&self, pending: &Pending) -> bool {
        ![pending.options.write_mode, self.config.write_mode].contains(&WriteMode::Strong)
            && pending.operation.is_idempotent(&self.config)
    }

    /// Returns the time from which an attempt that is sent to `to` now may be repeated elsewhere, and the expiry to send
    /// with it.
    pub(super) fn expiry_of(&self, pending: &Pending, to: &Peer, now: Duration) -> (Duration, Option<i64>) {
        let overwrites = match &pending.operation {
            Command::Read(_) => false,
            // The merge recognizes an append that both sides have executed.
            Command::Write(WriteCommand::Log(log)) => log.is_edit(),
            Command::Write(_) => true,
        };
        if !overwrites || !self.is_repeatable(pending) {
            return (now, None);
        }
        match self.peers.has(to, Capability::CacheSplits) {
            Some(true) => {}
            None if self.learns_capabilities => return (Duration::MAX, None),
            Some(false) | None => return (now, None),
        }
        let round_trip = match self.clocks.get(to).map(|clock| clock.round_trip) {
            Some(Some(round_trip)) => round_trip,
            // The link is new. Waiting for the peer's clock would delay every write, for the sake of a second fault.
            Some(None) => return (Duration::MAX, None),
            None => LIFETIME,
        };
        let is_small = lane_for(pending.operation.wire_len()) == Lane::Control;
        let usual = if is_small { LIFETIME } else { LONG_LIFETIME };
        // Leave time for the repetition, unless the peer has proved to be slower than that.
        let lifetime = usual.min(pending.options.deadline.saturating_sub(now) / 2);
        let expires = now.saturating_add(lifetime + round_trip + 2 * pending.slowest_refusal);
        (expires, Some(micros(expires)))
    }

    /// Returns `true` if waiting for the doubted peer is pointless: it has left, has reopened the cache, or
    /// has been superseded as primary.
    pub(super) fn is_doubt_unresolvable(&self, doubt: &InDoubtWrite, replica: &Replica) -> bool {
        let gone =
            !self.peers.takes_part(&doubt.peer) || self.peers.opening_of(&doubt.peer) != Some(doubt.opening);
        let later = |known: &Epoch| doubt.epoch.as_ref().is_none_or(|sent| known > sent);
        let other = |known: &Epoch| known.primary != doubt.peer && later(known);
        gone || replica.config().is_some_and(|known| other(&known.epoch))
    }

    /// Returns `true` if the doubted peer can still execute the write. One that the majority takes for dead could do so
    /// only in a minority, whose writes lose the merge.
    fn may_still_arrive(&self, doubt: &InDoubtWrite, now: Duration) -> bool {
        now < doubt.expires
            && !self.members.has_ended(&doubt.peer)
            && !self.side.dead.contains(&doubt.peer)
            && !self.rules.breaks(Mutation::RepeatedBeforeExpiry)
    }

    /// Decides whether the operation may be sent to `target`, or to the local replica if `target` is `None`.
    ///
    /// Returns `None` if it may not, `Some(true)` if it is a resend that the target must deduplicate, and
    /// `Some(false)` if the target should treat it as new.
    pub(super) fn may_send(
        &self,
        pending: &Pending,
        target: Option<(&Peer, u32)>,
        replica: &Replica,
        now: Duration,
    ) -> Option<bool> {
        let Some(doubt) = &pending.doubt else { return Some(false) };
        if target == Some((&doubt.peer, doubt.opening)) {
            return Some(true);
        }
        let is_over = self.is_doubt_unresolvable(doubt, replica) && !self.may_still_arrive(doubt, now);
        (is_over && self.is_repeatable(pending)).then_some(false)
    }

    /// Handles a write in doubt that cannot be sent now: waits for the doubted peer or for the expiry, or fails the
    /// write if that is pointless.
    pub(super) fn wait_in_doubt(&mut self, id: u64, now: Duration) {
        let Some(pending) = self.pending.get(id) else { return };
        let (Some(replica), Some(doubt)) = (self.replica(pending.partition), &pending.doubt) else { return };
        let partition = pending.partition;
        let node = doubt.peer.node.clone();
        let error = CacheError::Unreachable { partition, node, applied: Applied::Unknown };
        if self.is_doubt_unresolvable(doubt, replica) && !self.is_repeatable(pending) {
            self.finish(id, Err(error));
        } else {
            self.back_off(id, error, now);
        }
    }
}
