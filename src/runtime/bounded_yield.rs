//! A cooperative yield with a time limit, used to let other tasks add to a batch before it is sent.
//!
//! Tokio puts a task that calls `yield_now` on a list local to its worker, from which other workers cannot
//! steal. If the next task on that worker blocks, the yielding task is stuck for as long. Racing the yield
//! against a timer lets any free worker resume it.
//!
//! That needs a worker that polls Tokio's timers. If the blocked one did so last while the others slept, all timers
//! and sockets of the runtime wait with it, until a task wakes another worker.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// The delay after which another worker resumes the task if its own worker is blocked.
const MAX_DELAY: Duration = Duration::from_millis(1);

/// A reusable yield point that owns its fallback timer.
pub(crate) struct BoundedYield(Pin<Box<Sleep>>);

impl BoundedYield {
    /// Must be called within a Tokio runtime.
    pub(crate) fn new() -> Self {
        Self(Box::pin(tokio::time::sleep(MAX_DELAY)))
    }

    /// Yields to the other runnable tasks.
    ///
    /// # Cancel safety
    /// Cancel-safe: the only state is the timer, which the next call reuses.
    pub(crate) async fn yield_now(&mut self) {
        // Reuse a timer that is still armed. It may fire early, which is harmless and cheaper than resetting
        // it on every call.
        if self.0.is_elapsed() {
            self.0.as_mut().reset(Instant::now() + MAX_DELAY);
        }
        tokio::select! {
            biased;
            () = tokio::task::yield_now() => {}
            () = self.0.as_mut() => {}
        }
    }
}

/// Tests that a blocked worker does not delay the yield.
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    // Catches: a plain `yield_now` without the timer.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_blocking_task_does_not_hold_up_the_yield() {
        const WATCHDOG: Duration = Duration::from_secs(60);
        let (blocks, blocked) = tokio::sync::oneshot::channel();
        let yielding = async move {
            let mut yielder = BoundedYield::new();
            yielder.yield_now().await;
            // A task spawned from here runs next on this worker, and blocks it until the yield has returned.
            let (returned, wait) = std::sync::mpsc::channel();
            let blocker = tokio::spawn(async move {
                blocks.send(()).unwrap();
                wait.recv_timeout(WATCHDOG)
            });
            yielder.yield_now().await;
            let _ = returned.send(());
            blocker.await.unwrap()
        };
        let yielding = tokio::spawn(yielding);
        blocked.await.unwrap();
        // Wakes the other worker, which polls the timers from then on.
        tokio::spawn(async {}).await.unwrap();
        assert_eq!(yielding.await.unwrap(), Ok(()), "the yield waited for the blocked worker");
    }
}
