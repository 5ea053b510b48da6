//! The expiry of a shard's records.
//!
//! Invariant: every input first removes the records whose deadline has passed, so no read or write sees one.
//! The timer only frees their memory in an idle shard. [`clocks`](super::clocks) translates deadlines between
//! nodes.

use std::time::Duration;

use super::CacheNode;

/// The timer fires at multiples of this, so that it expires many records at once.
const TIMER_STEP_MS: u64 = 100;

/// The expiry state of a shard.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// The time of the current input.
    pub(super) now: Duration,
    /// No record expires before this time. `None` if no record has a deadline.
    earliest: Option<Duration>,
    /// When the timer is due.
    pub(super) wake: Option<Duration>,
    /// The number of records that have expired here.
    expired: u64,
}

impl Expiry {
    /// Takes a replica's next deadline into account.
    pub(super) fn schedule(&mut self, deadline: Option<Duration>) {
        let Some(deadline) = deadline else { return };
        self.earliest = Some(self.earliest.map_or(deadline, |earliest| earliest.min(deadline)));
        let due = Duration::from_millis((deadline.as_millis() as u64).next_multiple_of(TIMER_STEP_MS));
        self.wake = Some(self.wake.map_or(due, |wake| wake.min(due)));
    }
}

impl CacheNode {
    /// Returns `true` if a read that bypasses the inputs must be preceded by [`CacheNode::expire`].
    pub(crate) fn has_deadlines(&self) -> bool {
        self.expiry.earliest.is_some()
    }

    /// Returns the number of records that have expired in this shard's replicas.
    pub(crate) fn expirations(&self) -> u64 {
        self.expiry.expired
    }

    /// Removes the records whose deadline has passed. This produces no output, and the timer that is already
    /// set covers its consequences.
    #[inline]
    pub(crate) fn expire(&mut self, now: Duration) {
        self.expiry.now = now;
        if self.expiry.earliest.take_if(|earliest| *earliest <= now).is_some() {
            self.expire_replicas(now);
        }
    }

    fn expire_replicas(&mut self, now: Duration) {
        for index in 0..self.replicas.len() {
            let next = |node: &Self| node.replicas.get(index)?.store().next_deadline();
            if next(self).is_some_and(|deadline| deadline <= now) {
                let expired = self.with_replica(index, now, |replica, context| {
                    let before = replica.store().len();
                    replica.expire_records(context);
                    before - replica.store().len()
                });
                self.expiry.expired += expired.unwrap_or(0);
                self.set_alarm(index);
            }
            self.expiry.schedule(next(self));
        }
    }

    pub(super) fn handle_expiry_timeout(&mut self, now: Duration) {
        self.expire(now);
        if self.expiry.wake.take_if(|wake| *wake <= now).is_some() {
            self.expiry.schedule(self.expiry.earliest);
        }
    }
}
