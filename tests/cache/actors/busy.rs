//! Applications that keep the runtime busy beside a rollout.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::{JoinSet, yield_now};
use tokio::time::{advance, sleep};

const TASKS: u32 = 200;
const WORK: Duration = Duration::from_micros(20);

/// Runs until it is dropped.
pub(crate) struct BusyApplication {
    _tasks: JoinSet<()>,
}

impl BusyApplication {
    /// Spawns 200 tasks that each work for 20 µs and yield. The first one counts its `rounds`.
    pub(crate) fn in_real_time(rounds: &Arc<AtomicU64>) -> Self {
        let mut tasks = JoinSet::new();
        for task in 0..TASKS {
            let rounds = rounds.clone();
            tasks.spawn(async move {
                loop {
                    let began = Instant::now();
                    while began.elapsed() < WORK {}
                    if task == 0 {
                        rounds.fetch_add(1, Ordering::Relaxed);
                    }
                    yield_now().await;
                }
            });
        }
        Self { _tasks: tasks }
    }

    /// Makes a round of the scheduler take as long on a paused clock as those tasks do, for half of the time.
    ///
    /// The pauses let the clock wait for other threads, so that a result does not depend on the machine's load.
    pub(crate) fn in_virtual_time() -> Self {
        const BURST: u32 = 5;
        let mut tasks = JoinSet::new();
        tasks.spawn(async {
            loop {
                sleep(BURST * TASKS * WORK).await;
                for _ in 0..BURST {
                    advance(TASKS * WORK).await;
                }
            }
        });
        Self { _tasks: tasks }
    }
}
