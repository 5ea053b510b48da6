//! Decides where and when the origin sends a write in doubt again.
//!
//! # Invariants
//! * A write in doubt is resent only to the opening of the cache that may have received it, which deduplicates it. It
//!   goes elsewhere only if it is [repeatable](Pending::is_repeatable), and that opening is gone or has been
//!   superseded as primary.
//! * No attempt is executed after the call has succeeded. In a split, the former primary keeps running, and a delayed
//!   attempt would overwrite later writes there. So each attempt of a repeatable write *expires*, on the [receiver's
//!   clock](crate::cache::node::clocks), and the origin repeats it elsewhere only after that time or once the receiver
//!   has ended.

use std::time::Duration;

use super::pending::Pending;
use crate::cache::config::WriteMode;
use crate::cache::error::CacheError;
use crate::cache::node::any_replica::Replica;
use crate::cache::node::clocks::micros;
use crate::cache::node::commands::lane_for;
use crate::cache::node::shared::Shared;
use crate::cache::operation::{Command, WriteCommand};
use crate::cache::replica::Mutation;
use crate::cache::version::Epoch;
use crate::transport::Lane;
use crate::types::Peer;

/// The time in which an attempt must arrive, beyond the last measured round trip. A longer one would delay a failover.
/// A shorter one would waste the first attempt on a link that has begun to lag since.
const LIFETIME: Duration = Duration::from_secs(1);
/// The lifetime of a large write.
const LONG_LIFETIME: Duration = Duration::from_secs(2);

/// The destination of a write whose response was lost, so that it may or may not have been executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InDoubtWrite {
    pub(super) peer: Peer,
    pub(super) opening: u32,
    /// The epoch in which the peer was believed to be primary.
    pub(super) epoch: Option<Epoch>,
    /// The time from which the peer refuses the write.
    pub(super) expires: Duration,
}

impl InDoubtWrite {
    /// Returns `true` if waiting for the doubted peer is pointless: it has left, has reopened the cache, or
    /// has been superseded as primary.
    pub(super) fn is_unresolvable(&self, replica: &Replica, shared: &Shared) -> bool {
        let gone = !shared.peers().takes_part(&self.peer)
            || shared.peers().opening_of(&self.peer) != Some(self.opening);
        let later = |known: &Epoch| self.epoch.as_ref().is_none_or(|sent| known > sent);
        let other = |known: &Epoch| known.primary != self.peer && later(known);
        gone || replica.config().is_some_and(|known| other(&known.epoch))
    }

    /// Returns `true` if the doubted peer can still execute the write. One that the majority takes for dead could do so
    /// only in a minority, whose writes lose the merge.
    fn may_still_arrive(&self, now: Duration, shared: &Shared) -> bool {
        now < self.expires
            && !shared.participants().has_ended(&self.peer)
            && !shared.membership.scope_side().dead.contains(&self.peer)
            && !shared.settings.rules.breaks(Mutation::RepeatedBeforeExpiry)
    }
}

/// The earlier attempts of a write that may have taken effect.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    /// The latest attempt whose response was lost.
    current: Option<InDoubtWrite>,
    /// Set if there has been a doubt besides `current`, which can never be resolved.
    has_earlier: bool,
    /// The `NotEnoughAcks` of an earlier execution whose primary stepped down. The next epoch may or may not
    /// contain that execution.
    unconfirmed: Option<CacheError>,
    /// Set once the write goes to a primary that cannot find all earlier attempts in its reply cache.
    repeated: bool,
}

impl Doubts {
    pub(super) fn current(&self) -> Option<&InDoubtWrite> {
        self.current.as_ref()
    }

    /// Returns `true` if some node may have executed the write without the origin learning the result.
    pub(super) fn has_lost_response(&self) -> bool {
        self.current.is_some() || self.has_earlier
    }

    /// Returns the error of an earlier execution whose primary stepped down before enough owners confirmed it.
    pub(super) fn unconfirmed(&self) -> Option<&CacheError> {
        self.unconfirmed.as_ref()
    }

    /// Returns `true` if the current attempt is a repeat, and not only a resend.
    pub(super) fn is_repeated(&self) -> bool {
        self.repeated
    }

    /// Records a new attempt, and notes if it is a repeat. `is_resend` is `true` if the
    /// attempt goes to the doubted peer, which deduplicates it.
    pub(super) fn handle_attempt(&mut self, is_resend: bool) {
        self.repeated |= self.has_earlier || (self.current.is_some() && !is_resend);
    }

    /// Records that the response to an attempt is lost.
    pub(super) fn handle_lost_response(&mut self, doubt: InDoubtWrite) {
        if let Some(before) = &self.current {
            self.has_earlier |= before.peer != doubt.peer || before.opening != doubt.opening;
        }
        self.current = Some(doubt);
    }

    /// Records a rejection by one opening of the cache on `peer`. The peer deduplicates writes. Had it executed an
    /// earlier attempt, it would have returned that result, so a doubt about it is resolved. The repeat of a tracked
    /// call is answered only by a serving primary, so its rejection leaves the earlier attempt's outcome unknown.
    pub(super) fn handle_refusal(&mut self, peer: &Peer, opening: u32, is_tracked: bool) {
        if self.current.as_ref().is_some_and(|doubt| doubt.peer == *peer && doubt.opening == opening) {
            self.current = None;
            self.has_earlier |= is_tracked && self.repeated;
        }
    }

    /// Records that a primary executed the write, but stepped down and failed it with `error`.
    pub(super) fn handle_step_down(&mut self, error: CacheError) {
        self.repeated = true;
        self.current = None;
        self.unconfirmed = Some(error);
    }
}

/// The expiry of one attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct AttemptExpiry {
    /// The time from which the origin may repeat the write at another primary.
    pub(super) repeatable_from: Duration,
    /// The same time in microseconds, if the receiver is to refuse the attempt from then on.
    pub(super) expires_us: Option<i64>,
}

/// Whether an operation may be sent to a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clearance {
    /// It may, and the destination treats it as new.
    New,
    /// It may, and the destination must deduplicate it.
    Resend,
    /// It may not, because another node may still execute it, or it must not be executed twice.
    Denied,
}

impl Pending {
    /// Returns `true` if the operation may be sent to a second primary. One that is not idempotent must be tracked, and
    /// the former primary must be unable to acknowledge it alone: a merge would add that execution to the repeat.
    pub(super) fn is_repeatable(&self, shared: &Shared) -> bool {
        let config = &shared.settings.config;
        let mode = self.options.write_mode;
        if [mode, config.write_mode].contains(&WriteMode::Strong) {
            return false;
        }
        let runs_once = self.call_number.is_some() && mode == WriteMode::Sync && config.needs_majority();
        runs_once || self.operation.is_idempotent(config)
    }

    /// Returns the expiry of an attempt that is sent to `to` now.
    pub(super) fn expiry_of(&self, to: &Peer, now: Duration, shared: &Shared) -> AttemptExpiry {
        let overwrites = match &self.operation {
            Command::Read(_) => false,
            // An append to a message history needs no expiry: the merge after a split recognizes one that both sides
            // have executed.
            Command::Write(WriteCommand::LegacyLog(log)) => log.is_edit(),
            Command::Write(WriteCommand::Log(command)) => command.is_edit(),
            Command::Write(_) => true,
        };
        if !overwrites || !self.is_repeatable(shared) {
            return AttemptExpiry { repeatable_from: now, expires_us: None };
        }
        // On a new link, the write waits for the peer's clock.
        let round_trip = shared.outbox.clocks().round_trip(to).unwrap_or(LIFETIME);
        let is_small = lane_for(self.operation.wire_len()) == Lane::Control;
        let usual = if is_small { LIFETIME } else { LONG_LIFETIME };
        // Leave time for the repetition, unless the peer has proved to be slower than that.
        let lifetime = usual.min(self.options.deadline.saturating_sub(now) / 2);
        let lifetime = lifetime.max(2 * self.slowest_refusal);
        let expires = now.saturating_add(lifetime + round_trip);
        AttemptExpiry { repeatable_from: expires, expires_us: Some(micros(expires)) }
    }

    /// Decides whether the operation may be sent to `target`, a peer with its opening number, or to the local replica
    /// if `target` is `None`.
    pub(super) fn may_send(
        &self,
        target: Option<(&Peer, u32)>,
        replica: &Replica,
        now: Duration,
        shared: &Shared,
    ) -> Clearance {
        let Some(doubt) = self.doubts.current() else { return Clearance::New };
        if target == Some((&doubt.peer, doubt.opening)) {
            return Clearance::Resend;
        }
        let is_over = doubt.is_unresolvable(replica, shared) && !doubt.may_still_arrive(now, shared);
        if is_over && self.is_repeatable(shared) { Clearance::New } else { Clearance::Denied }
    }
}
