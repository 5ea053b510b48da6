//! The lease under which the primaries of a `Sync` or `Async` cache answer from their own records.
//!
//! A node that is paused or cut off does not notice when the others take over, and the pings that wait in its sockets
//! prove nothing. So it sends requests to its peers, and an answer counts from when the request was *sent*.
//! With the default links:
//!
//! ```text
//!            0                                   1.8 s
//!   primary  sends a request ────── reads ─────▶ waits for the answers to a later request
//!   peers     answer, and then hear nothing ───────▶ may report it down, and take over
//!                                                    2 s
//! ```
//!
//! The times of a lease include the machine's [suspensions](crate::runtime::suspensions).
//!
//! All shards of a node share the answers, in [`Renewals`]. Each shard counts its own voters, in a [`ReadLease`].
//!
//! # Invariants
//! * **An operation needs a lease that ends after its start.** Every write that was acknowledged by then is here. So a
//!   read that waits is answered even if a round trip takes longer than the lease.
//! * **An answer counts only once the peer has briefed the shard on the current link.** A node that has taken over
//!   answers again after a reconnection, but its [briefing](super::briefings) follows the configs that it knows.
//! * **A `Sync` write needs no lease**, because the owners confirm it even if it changes nothing. A history's reads are
//!   such writes. The owners also answer a `Quorum` read themselves.
//!
//! The peers promise nothing: the lease rests on their link timeouts. If a single link breaks, its far end can take
//! over while the other peers renew the lease. They then tell the deposed primary first; see `replica::deposal`.

use std::time::Duration;

use crate::cache::config::{ReadMode, WriteMode};
use crate::cache::operation::Command;
use crate::majority::Voters;
use crate::transport::link::LinkConfig;
use crate::types::sort::sort;
use crate::types::{Peer, VecMap, VecSet};

/// How long a node keeps renewing after a shard has last needed that. An idle node sends nothing.
const RENEW_FOR: Duration = Duration::from_secs(60);
/// Bounds the traffic on links with very short timeouts.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns `true` if the primary answers `command` from its records, without waiting for another owner.
#[inline]
pub(crate) fn needs_lease(command: &Command, write_mode: WriteMode, read_mode: ReadMode) -> bool {
    match command {
        Command::Read(_) => read_mode == ReadMode::Primary,
        Command::Write(write) => write_mode == WriteMode::Async && write.reads_store(),
    }
}

/// The durations of a lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseTerms {
    duration: Duration,
}

impl LeaseTerms {
    /// Returns the terms for peers whose links have these timeouts.
    pub(crate) fn of(link: &LinkConfig) -> Self {
        // An idle link may have been silent for one interval already.
        let silence = link.ping_timeout.saturating_sub(link.ping_interval.unwrap_or_default());
        let earliest_takeover = silence.min(link.reconnect_grace).min(link.stall_timeout);
        // The margin allows for clocks of different rates.
        Self { duration: earliest_takeover - earliest_takeover / 10 }
    }

    pub(crate) fn renewal_interval(self) -> Duration {
        (self.duration / 2).max(MIN_RENEWAL_INTERVAL)
    }
}

/// The answers that this node has from its connected peers.
#[derive(Debug, Default)]
pub(crate) struct Renewals {
    /// The time at which each peer's latest answer stops counting.
    expiries: VecMap<Peer, Duration>,
    /// The number of answers so far.
    answer_count: u64,
    needed_until: Duration,
}

impl Renewals {
    /// Returns `true` while the peers must be asked in each renewal interval.
    pub(crate) fn are_needed(&self, now: Duration) -> bool {
        now < self.needed_until
    }

    pub(crate) fn handle_peer_up(&mut self, peer: &Peer) {
        self.expiries.insert(peer.clone(), Duration::ZERO);
    }

    pub(crate) fn handle_peer_down(&mut self, peer: &Peer) {
        self.expiries.remove(peer);
    }

    /// Records the answer of `peer` to a request that was sent at `asked` or later.
    pub(crate) fn handle_answer(&mut self, peer: &Peer, asked: Duration, terms: LeaseTerms) {
        if let Some(expiry) = self.expiries.get_mut(peer) {
            *expiry = asked.saturating_add(terms.duration);
            self.answer_count += 1;
        }
    }
}

/// One shard's lease. It is extended only when an operation finds it expired, so a read costs one comparison.
///
/// The methods are grouped into getters and inputs.
#[derive(Debug)]
pub(super) struct ReadLease {
    is_required: bool,
    /// `Duration::MAX` if no lease is required, or this node is a majority by itself.
    until: Duration,
    /// The time by which the lease's clock is ahead of the operations'.
    suspended: Duration,
    /// The peers that have briefed this shard on their current links.
    briefed_by: VecSet<Peer>,
    /// The answer count from which `until` was computed, or `None` if the voters or the briefings have changed since.
    computed_at: Option<u64>,
    /// The latest start of an operation that waits for the lease.
    awaited: Option<Duration>,
    /// True if an operation has found the lease expired since the last update.
    is_in_use: bool,
    is_update_due: bool,
}

// Getters.
impl ReadLease {
    pub(super) fn new(is_required: bool) -> Self {
        Self {
            is_required,
            until: Duration::MAX,
            suspended: Duration::ZERO,
            briefed_by: VecSet::new(),
            computed_at: None,
            awaited: None,
            is_in_use: false,
            is_update_due: false,
        }
    }

    /// Returns `true` if the lease covers an operation that began at `start`, on the lease's clock. That is called only
    /// if the lease can end.
    #[inline]
    pub(super) fn covers(&self, start: impl FnOnce() -> Duration) -> bool {
        self.until == Duration::MAX || start() < self.until
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.awaited.is_some()
    }

    /// Returns `true` if [`Self::update`] must follow the current input.
    #[inline]
    pub(super) fn is_update_due(&self) -> bool {
        self.is_update_due
    }

    /// Returns the time until which the answers are those of a majority.
    fn expiry(&self, renewals: &Renewals, me: &Peer, voters: &Voters) -> Duration {
        let expiry_of = |peer: &Peer| {
            if peer == me {
                return Duration::MAX;
            }
            let expiry = renewals.expiries.get(peer).filter(|_| self.briefed_by.contains(peer));
            expiry.copied().unwrap_or_default()
        };
        let mut expiries: Vec<Duration> = self.briefed_by.iter().chain([me]).map(expiry_of).collect();
        sort(&mut expiries);
        expiries.dedup();
        let has_majority = |time: &Duration| voters.shortfall(|voter| expiry_of(voter) >= *time).is_none();
        expiries.truncate(expiries.partition_point(has_majority));
        expiries.pop().unwrap_or_default()
    }
}

// Inputs.
impl ReadLease {
    /// Like [`Self::covers`], but asks for an extension if it returns `false`.
    #[inline]
    pub(super) fn admit(&mut self, start: Duration) -> bool {
        let start = start.saturating_add(self.suspended);
        if self.covers(|| start) {
            return true;
        }
        self.awaited = self.awaited.max(Some(start));
        self.is_in_use = true;
        self.is_update_due = true;
        false
    }

    #[inline]
    pub(super) fn handle_suspensions(&mut self, total: Duration) {
        self.suspended = total;
    }

    pub(super) fn handle_briefing(&mut self, from: &Peer) {
        if self.is_required && self.briefed_by.insert(from.clone()) {
            self.computed_at = None;
            self.handle_answers();
        }
    }

    /// Handles the end of the link to `peer`, or of its handshake.
    pub(super) fn handle_peer_down(&mut self, peer: &Peer) {
        if self.briefed_by.remove(peer) {
            self.reset();
        }
    }

    /// Handles new answers in the node's [`Renewals`].
    pub(super) fn handle_answers(&mut self) {
        self.is_update_due |= self.is_awaited();
    }

    /// Ends the lease until the next update, because the voters may have changed.
    pub(super) fn reset(&mut self) {
        if self.is_required {
            self.until = Duration::ZERO;
            self.computed_at = None;
            self.is_update_due = true;
        }
    }

    /// Extends the lease as far as `renewals` allow, and keeps them coming if it is in use. Returns `true` if the
    /// waiting operations must be attempted again.
    pub(super) fn update(
        &mut self,
        renewals: &mut Renewals,
        me: &Peer,
        voters: &Voters,
        now: Duration,
    ) -> bool {
        self.is_update_due = false;
        let before = self.until;
        if self.computed_at.replace(renewals.answer_count) != Some(renewals.answer_count) {
            self.until = self.expiry(renewals, me, voters);
        }
        if std::mem::take(&mut self.is_in_use) && self.until != Duration::MAX {
            renewals.needed_until = now.saturating_add(RENEW_FOR);
        }
        let was_awaited = self.is_awaited();
        self.awaited.take_if(|start| *start < self.until);
        was_awaited && self.until > before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Catches: a lease that outlasts one of the timeouts by which a peer can report this node down.
    #[test]
    fn the_lease_ends_before_the_shortest_link_timeout() {
        let millis = |link: LinkConfig| LeaseTerms::of(&link).duration.as_millis();
        let second = Duration::from_secs(1);
        let patient = LinkConfig { reconnect_grace: 20 * second, ..LinkConfig::default() };
        assert_eq!(millis(LinkConfig::default()), 1800);
        assert_eq!(millis(LinkConfig { reconnect_grace: second, ..LinkConfig::default() }), 900);
        assert_eq!(millis(patient.clone()), 1800);
        assert_eq!(millis(LinkConfig { ping_interval: None, ..patient.clone() }), 2700);
        assert_eq!(millis(LinkConfig { ping_timeout: 20 * second, ..patient }), 9000);
    }
}
