//! The expiry of a shard's records.
//!
//! Invariant: every input first removes the records whose deadline has passed, so no read or write sees one.
//! The timer only frees their memory in an idle shard. [`clocks`](super::clocks) translates deadlines between
//! nodes.

use std::time::Duration;

use super::shared::Shared;

/// The timer fires at multiples of this, so that it expires many records at once.
const TIMER_STEP_MS: u64 = 100;

/// The expiry state of a shard.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// No record expires before this time. `None` if no record has a deadline.
    earliest: Option<Duration>,
    /// When the timer is due.
    wake: Option<Duration>,
    /// The number of records that have expired here.
    expired: u64,
}

impl Expiry {
    /// Moves the next expiry check and the timer earlier, if `deadline`, a replica's next one, precedes them.
    pub(super) fn schedule(&mut self, deadline: Option<Duration>) {
        let Some(deadline) = deadline else { return };
        self.earliest = Some(self.earliest.map_or(deadline, |earliest| earliest.min(deadline)));
        let due = Duration::from_millis((deadline.as_millis() as u64).next_multiple_of(TIMER_STEP_MS));
        self.wake = Some(self.wake.map_or(due, |wake| wake.min(due)));
    }

    /// Returns `true` if any record may have a deadline.
    #[inline]
    pub(super) fn has_deadlines(&self) -> bool {
        self.earliest.is_some()
    }

    /// Returns the number of records that have expired in this shard's replicas.
    pub(super) fn expired(&self) -> u64 {
        self.expired
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.wake
    }

    /// Removes the records whose deadline has passed.
    #[inline]
    pub(super) fn expire(&mut self, now: Duration, shared: &mut Shared) {
        if self.earliest.take_if(|earliest| *earliest <= now).is_some() {
            self.expire_replicas(now, shared);
        }
    }

    fn expire_replicas(&mut self, now: Duration, shared: &mut Shared) {
        for index in 0..shared.replicas.len() {
            let next = |shared: &Shared| shared.replicas.get(index)?.store().next_deadline();
            if next(shared).is_some_and(|deadline| deadline <= now) {
                let expired = shared.with_replica(index, now, |replica, context| {
                    let before = replica.store().len();
                    replica.expire_records(context);
                    before - replica.store().len()
                });
                self.expired += expired.unwrap_or(0);
                shared.replicas.set_alarm(index);
            }
            self.schedule(next(shared));
        }
    }

    /// Sets the timer anew if it has expired. Call [`Self::expire`] first.
    pub(super) fn handle_timeout(&mut self, now: Duration) {
        if self.wake.take_if(|wake| *wake <= now).is_some() {
            self.schedule(self.earliest);
        }
    }
}
