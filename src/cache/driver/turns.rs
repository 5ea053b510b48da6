//! First-come, first-served turns per key, for the callers on one node that update or load the same key.
//!
//! A key has an entry only while a caller holds or awaits its turn, so the table is bounded by the calls in
//! flight.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::sync::Mutex;

/// The queues of callers, by a hash of their key. A collision only makes two keys share a queue.
#[derive(Default)]
pub(crate) struct Turns(Mutex<BTreeMap<u64, Queue>>);

struct Queue {
    turn: Arc<Semaphore>,
    callers: usize,
    /// Counts the calls of [`Turn::supersede_waiting`].
    generation: u64,
}

/// A caller's turn, which passes to the next caller when it is dropped.
pub(crate) struct Turn<'a> {
    turns: &'a Turns,
    key: u64,
    /// The queue's generation when the caller arrived.
    generation: u64,
    permit: Option<OwnedSemaphorePermit>,
}

impl Turns {
    /// Waits for the turn of `key`. Dropping the future leaves the queue.
    pub(crate) async fn wait(&self, key: u64) -> Turn<'_> {
        let (semaphore, mut turn) = {
            let mut queues = self.0.lock();
            let new = || Queue { turn: Arc::new(Semaphore::new(1)), callers: 0, generation: 0 };
            let queue = queues.entry(key).or_insert_with(new);
            queue.callers += 1;
            (queue.turn.clone(), Turn { turns: self, key, generation: queue.generation, permit: None })
        };
        // The semaphore is never closed.
        turn.permit = semaphore.acquire_owned().await.ok();
        turn
    }
}

impl Turn<'_> {
    /// Tells the waiting callers that the work for which they queued is done.
    pub(crate) fn supersede_waiting(&self) {
        if let Some(queue) = self.turns.0.lock().get_mut(&self.key) {
            queue.generation += 1;
        }
    }

    /// Returns `true` if another caller has done the work while this one waited.
    pub(crate) fn is_superseded(&self) -> bool {
        self.turns.0.lock().get(&self.key).is_some_and(|queue| queue.generation != self.generation)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        drop(self.permit.take());
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.get_mut(&self.key) else { return };
        queue.callers -= 1;
        if queue.callers == 0 {
            queues.remove(&self.key);
        }
    }
}

#[cfg(test)]
#[path = "upgrade_tests.rs"]
mod upgrade_tests;
