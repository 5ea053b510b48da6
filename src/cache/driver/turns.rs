//! First-come, first-served turns per key, for the callers on one node that update or load the same key. Holding a
//! key's turn is holding a fair asynchronous lock on that key.
//!
//! A key has an entry only while a caller holds or awaits its turn, so the table is bounded by the calls in
//! flight.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::runtime::sync::Mutex;

/// The queues of callers, by a hash of their key. A collision only makes two keys share a queue. The callers of a
/// queue share one `S`.
#[derive(Default)]
pub(crate) struct Turns<S = ()>(Mutex<BTreeMap<u64, Queue<S>>>);

struct Queue<S> {
    turn: Arc<Semaphore>,
    callers: usize,
    shared: Arc<S>,
}

/// A caller's membership in a queue. Its turn passes to the next caller when it is dropped.
pub(crate) struct Turn<'a, S = ()> {
    turns: &'a Turns<S>,
    key: u64,
    semaphore: Arc<Semaphore>,
    permit: Option<OwnedSemaphorePermit>,
}

impl<S: Default> Turns<S> {
    /// Joins the callers of `key` without waiting for the turn yet, and returns their shared state too.
    pub(crate) fn join(&self, key: u64) -> (Turn<'_, S>, Arc<S>) {
        let mut queues = self.0.lock();
        let new = || Queue { turn: Arc::new(Semaphore::new(1)), callers: 0, shared: Arc::default() };
        let queue = queues.entry(key).or_insert_with(new);
        queue.callers += 1;
        (Turn { turns: self, key, semaphore: queue.turn.clone(), permit: None }, queue.shared.clone())
    }

    /// Waits for the turn of `key`. Dropping the future leaves the queue.
    pub(crate) async fn wait(&self, key: u64) -> Turn<'_, S> {
        let (mut turn, _) = self.join(key);
        turn.wait().await;
        turn
    }
}

impl<S> Turn<'_, S> {
    /// Waits until it is this caller's turn. Must be called once.
    pub(crate) async fn wait(&mut self) {
        // The semaphore is never closed.
        self.permit = self.semaphore.clone().acquire_owned().await.ok();
    }
}

impl<S> Drop for Turn<'_, S> {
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
