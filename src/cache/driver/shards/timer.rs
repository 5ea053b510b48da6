//! The one timer that serves the timeouts of all shards of a cache.
//!
//! Each shard publishes its next timeout, and the timer task sleeps until the earliest. Both sides store their own time
//! and then load the other's with `SeqCst`, so at least one of them sees the other's store, and no timeout is missed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::runtime::timing::FOREVER;

/// Stands for the absence of a timeout.
const NEVER: u64 = u64::MAX;

/// A shard's next timeout, in nanoseconds since the scope's start.
pub(super) struct ShardTimeout(AtomicU64);

impl ShardTimeout {
    pub(super) fn none() -> Self {
        Self(AtomicU64::new(NEVER))
    }

    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.0.load(Ordering::SeqCst) <= nanoseconds(now)
    }
}

/// The state that the timer task shares with the threads that step the shards.
pub(super) struct Timer {
    /// The scope's start, from which the shards count their time.
    started_at: Instant,
    /// The task's current deadline, in nanoseconds since `started_at`.
    armed: AtomicU64,
    wake: Notify,
}

impl Timer {
    pub(super) fn new(started_at: Instant) -> Self {
        Self { started_at, armed: AtomicU64::new(NEVER), wake: Notify::new() }
    }

    pub(super) fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Publishes a shard's next timeout, and wakes the task if that is earlier than its deadline. The caller must hold
    /// the shard's lock.
    #[inline]
    pub(super) fn set(&self, shard: &ShardTimeout, due: Option<Duration>) {
        let due = due.map_or(NEVER, nanoseconds);
        // Only the holder of the shard's lock writes the timeout.
        if due == shard.0.load(Ordering::Relaxed) {
            return;
        }
        shard.0.store(due, Ordering::SeqCst);
        if due < self.armed.load(Ordering::SeqCst) {
            self.wake();
        }
    }

    /// Ends the current or the next [`Timer::sleep`].
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Sleeps until the earliest of the shards' timeouts, or until the task is woken.
    pub(super) fn sleep<'a>(
        &self,
        shards: impl Iterator<Item = &'a ShardTimeout>,
    ) -> impl Future<Output = ()> {
        // While the timeouts are being read, every new one wakes the task.
        self.armed.store(NEVER, Ordering::SeqCst);
        let due = shards.map(|shard| shard.0.load(Ordering::SeqCst)).min().unwrap_or(NEVER);
        self.armed.store(due, Ordering::SeqCst);
        self.sleep_until(due)
    }

    async fn sleep_until(&self, due: u64) {
        let sleep = tokio::time::sleep_until(self.started_at + Duration::from_nanos(due).min(FOREVER));
        tokio::select! {
            biased;
            () = self.wake.notified() => {}
            () = sleep, if due != NEVER => {}
        }
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(NEVER - 1)
}
