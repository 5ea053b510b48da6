//! A moment for others: what they have to say can travel with what is there already.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// How long it takes at most, where a task blocks the worker on which this one gives way.
const LONGEST: Duration = Duration::from_millis(1);

/// Lets the tasks that are ready run first. One that only yields stands in a list of its worker, at which no other worker
/// looks: if the next task there blocks, it waits for as long as that does. So it is called by time as well, wherever a
/// worker is free.
pub(crate) struct Turn(Pin<Box<Sleep>>);

impl Turn {
    /// Within a runtime.
    pub(crate) fn new() -> Self {
        Self(Box::pin(tokio::time::sleep(LONGEST)))
    }

    /// Cancel-safe.
    pub(crate) async fn give_way(&mut self) {
        // an alarm that is set yet comes a little early: that is cheaper than to set it for each turn
        if self.0.is_elapsed() {
            self.0.as_mut().reset(Instant::now() + LONGEST);
        }
        tokio::select! {
            biased;
            () = tokio::task::yield_now() => {}
            () = self.0.as_mut() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Gives way on a worker that is blocked next, while another one is free; how long it took.
    async fn beside_a_blocker(blocks: Duration) -> Duration {
        let giving = async move {
            let mut turn = Turn::new();
            turn.give_way().await;
            // spawned from here it is the next one on this worker
            let (blocking, blocked) = tokio::sync::oneshot::channel();
            tokio::spawn(async move {
                let _ = blocking.send(());
                std::thread::sleep(blocks);
            });
            let since = std::time::Instant::now();
            turn.give_way().await;
            let took = since.elapsed();
            blocked.await.expect("the other task has run or runs");
            took
        };
        tokio::spawn(giving).await.expect("no panic")
    }

    // caught by: a turn that only yields
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_task_that_blocks_does_not_keep_the_turn() {
        let blocks = Duration::from_secs(2);
        let took = beside_a_blocker(blocks).await;
        assert!(took < blocks, "{took:?}");
    }
}
