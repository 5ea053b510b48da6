//! The [tracked](crate::cache::replica::TrackedCall) calls that this shard has open, by partition.

use std::collections::VecDeque;

use super::pending::Pending;
use crate::cache::node::shared::Shared;
use crate::cache::replica::{CallId, TrackedCall};
use crate::node::hashing::shrink_queue;

/// See the [module documentation](self).
#[derive(Debug)]
pub(super) struct OpenCalls {
    origin: u64,
    /// By replica index, the calls' numbers in ascending order.
    numbers: Vec<VecDeque<u64>>,
}

impl OpenCalls {
    /// `origin` must differ between all nodes, and between the openings of a cache.
    pub(super) fn new(partitions: usize, origin: u64) -> Self {
        Self { origin, numbers: vec![VecDeque::new(); partitions] }
    }

    /// Returns the ID with which the open call `number` is sent now.
    #[inline]
    fn id(&self, index: usize, number: u64) -> CallId {
        let oldest_open = self.numbers.get(index).and_then(VecDeque::front).copied().unwrap_or(number);
        CallId { origin: self.origin, number, oldest_open }
    }

    /// Adds a call, whose number must be the highest so far.
    #[inline]
    pub(super) fn open(&mut self, index: usize, number: u64) {
        if let Some(numbers) = self.numbers.get_mut(index) {
            numbers.push_back(number);
        }
    }

    #[inline]
    fn close(&mut self, index: usize, number: u64) {
        let Some(numbers) = self.numbers.get_mut(index) else { return };
        // Nearly all calls end in order.
        if numbers.front() == Some(&number) {
            numbers.pop_front();
        } else if let Ok(position) = numbers.binary_search(&number) {
            numbers.remove(position);
        }
        shrink_queue(numbers);
    }

    pub(super) fn len(&self) -> usize {
        self.numbers.iter().map(VecDeque::len).sum()
    }
}

impl Pending {
    /// Returns the identity of the current attempt, if the call is tracked.
    #[inline]
    pub(super) fn tracked_call(&self, open: &OpenCalls, shared: &Shared) -> Option<TrackedCall> {
        let id = open.id(shared.replicas.index_of(self.partition)?, self.call_number?);
        Some(TrackedCall { id, is_repeat: self.doubts.is_repeated() })
    }

    #[inline]
    pub(super) fn stop_tracking(&mut self, open: &mut OpenCalls, shared: &Shared) {
        if let Some(number) = self.call_number.take()
            && let Some(index) = shared.replicas.index_of(self.partition)
        {
            open.close(index, number);
        }
    }
}
