//! The callers that wait at a primary for their writes to be committed.
//!
//! Writes commit in order and nearly always long before their deadlines, so new waiters form a plain queue with
//! one deadline. They are indexed only when that deadline expires or a caller cancels.
//!
//! Invariant: every indexed waiter has a lower sequence number than every queued one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::cache::operation::Reply;
use crate::node::hashing::shrink_queue;
use crate::runtime::timing::earliest;

/// A caller that waits for its write to be committed.
#[derive(Debug)]
pub(super) struct Waiter {
    /// The sequence number that must be committed.
    pub(super) seq: u64,
    pub(super) ticket: u64,
    pub(super) reply: Reply,
    pub(super) deadline: Duration,
}

/// The uncommitted writes that have a caller. See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct Waiters {
    queue: VecDeque<Waiter>,
    /// No later than any deadline in `queue`; `None` if that is empty.
    queue_deadline: Option<Duration>,
    by_seq: BTreeMap<u64, Waiter>,
    by_deadline: BTreeSet<(Duration, u64)>,
    by_ticket: BTreeMap<u64, u64>,
}

impl Waiters {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.by_seq.is_empty()
    }

    /// Returns when to call [`Self::pop_expired`] next.
    pub(super) fn deadline(&self) -> Option<Duration> {
        earliest(self.by_deadline.first().map(|(deadline, _)| *deadline), self.queue_deadline)
    }

    /// Adds a waiter, whose sequence number must be the highest so far.
    pub(super) fn push(&mut self, waiter: Waiter) {
        self.queue_deadline = earliest(self.queue_deadline, Some(waiter.deadline));
        self.queue.push_back(waiter);
    }

    /// Moves all queued waiters into the indexes, so that they can be found by deadline or by ticket.
    fn index_queue(&mut self) {
        self.queue_deadline = None;
        for waiter in std::mem::take(&mut self.queue) {
            let seq = waiter.seq;
            self.by_deadline.insert((waiter.deadline, seq));
            self.by_ticket.insert(waiter.ticket, seq);
            self.by_seq.insert(seq, waiter);
        }
    }

    fn remove_indexed(&mut self, seq: u64) -> Option<Waiter> {
        let waiter = self.by_seq.remove(&seq)?;
        self.by_deadline.remove(&(waiter.deadline, seq));
        self.by_ticket.remove(&waiter.ticket);
        Some(waiter)
    }

    /// Removes the waiter of a caller that has cancelled.
    pub(super) fn forget(&mut self, ticket: u64) {
        self.index_queue();
        if let Some(seq) = self.by_ticket.get(&ticket).copied() {
            self.remove_indexed(seq);
        }
    }

    /// Removes the first waiter, if its sequence number is at most `seq`.
    pub(super) fn pop_through(&mut self, seq: u64) -> Option<Waiter> {
        if let Some((&first, _)) = self.by_seq.first_key_value() {
            return if first <= seq { self.remove_indexed(first) } else { None };
        }
        if self.queue.front()?.seq > seq {
            return None;
        }
        if self.queue.len() == 1 {
            self.queue_deadline = None;
            shrink_queue(&mut self.queue);
        }
        self.queue.pop_front()
    }

    /// Removes the waiter with the earliest deadline, if that has passed.
    pub(super) fn pop_expired(&mut self, now: Duration) -> Option<Waiter> {
        if self.queue_deadline.is_some_and(|deadline| deadline <= now) {
            self.index_queue();
        }
        let (deadline, seq) = *self.by_deadline.first()?;
        if deadline <= now { self.remove_indexed(seq) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cache::operation::Outcome;

    proptest! {
        // The reference is a list of sequence numbers with deadlines. A ticket equals its sequence number.
        #[test]
        fn waiters_commit_in_order_and_expire_by_their_own_deadlines(
            steps in prop::collection::vec((0u8..6, 0u64..40), 0..80),
        ) {
            let (mut waiters, mut expected) = (Waiters::default(), Vec::new());
            for (seq, (step, number)) in (0..).zip(steps) {
                let time = Duration::from_millis(number);
                let (mut popped, mut due) = (Vec::new(), Vec::new());
                match step {
                    0 => {
                        waiters.forget(number);
                        expected.retain(|(seq, _)| *seq != number);
                    }
                    1 => {
                        popped.extend(std::iter::from_fn(|| waiters.pop_through(number)));
                        due.extend(expected.extract_if(.., |(seq, _)| *seq <= number));
                    }
                    2 => {
                        popped.extend(std::iter::from_fn(|| waiters.pop_expired(time)));
                        due.extend(expected.extract_if(.., |(_, deadline)| *deadline <= time));
                        due.sort_by_key(|(seq, deadline)| (*deadline, *seq));
                        prop_assert!(waiters.deadline().is_none_or(|next| next > time));
                    }
                    _ => {
                        let reply = Reply { outcome: Outcome::Nothing, version: None };
                        waiters.push(Waiter { seq, ticket: seq, reply, deadline: time });
                        expected.push((seq, time));
                    }
                }
                prop_assert_eq!(popped.iter().map(|it| (it.ticket, it.deadline)).collect::<Vec<_>>(), due);
                let first = expected.iter().map(|(_, deadline)| *deadline).min();
                prop_assert!(waiters.deadline() <= first && waiters.deadline().is_some() == first.is_some());
                prop_assert_eq!(waiters.is_empty(), expected.is_empty());
            }
        }
    }
}
