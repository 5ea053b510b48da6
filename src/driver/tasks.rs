//! The tasks that run for the whole life of a scope, and the set of tasks that its shutdown ends.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{MissedTickBehavior, interval};

use super::Driver;
use crate::runtime::bounded_yield::BoundedYield;
use crate::runtime::boxed_task::{BoxedTask, boxed};
use crate::runtime::panics::catch_future;
use crate::runtime::sync::Mutex;
use crate::transport::Cork;

/// The delay before a task that panicked is restarted, so that repeated panics do not occupy a thread.
const RESTART_DELAY: Duration = Duration::from_millis(10);

/// The tasks of one scope.
pub(crate) struct Tasks {
    runtime: Handle,
    running: Mutex<Vec<JoinHandle<()>>>,
    /// Wakes the task that runs the node's background work.
    work_due: Notify,
}

async fn restart_after_panics(
    driver: Arc<Driver>,
    name: &'static str,
    start: Box<dyn Fn(Arc<Driver>) -> BoxedTask + Send + Sync>,
) {
    while let Err(panicked) = catch_future(|| start(driver.clone())).await {
        driver.stats.record_panic(name, panicked);
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

impl Tasks {
    pub(super) fn new(runtime: Handle) -> Self {
        Self { runtime, running: Mutex::default(), work_due: Notify::new() }
    }

    /// Spawns a task that the shutdown aborts and waits for.
    fn spawn(&self, task: BoxedTask) -> AbortHandle {
        let task = self.runtime.spawn(task);
        let abort = task.abort_handle();
        let mut tasks = self.running.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
        abort
    }

    /// Spawns an essential task, and restarts it if it panics, as it may through an application's waker.
    pub(super) fn spawn_lasting<F>(
        &self,
        driver: &Arc<Driver>,
        name: &'static str,
        task: impl Fn(Arc<Driver>) -> F + Send + Sync + 'static,
    ) -> AbortHandle
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let start = Box::new(move |driver| boxed(task(driver)));
        self.spawn(boxed(restart_after_panics(driver.clone(), name, start)))
    }

    /// Spawns a task that sends one response.
    pub(crate) fn spawn_reply(&self, reply: impl Future<Output = ()> + Send + 'static) {
        drop(self.spawn(boxed(reply)));
    }

    /// Spawns a task that the shutdown does not track. It must end by itself once the scope has stopped.
    #[cfg(feature = "history")]
    pub(crate) fn spawn_untracked(&self, task: impl Future<Output = ()> + Send + 'static) {
        drop(self.runtime.spawn(boxed(task)));
    }

    /// Returns the number of running tasks.
    pub(crate) fn count(&self) -> usize {
        self.running.lock().iter().filter(|task| !task.is_finished()).count()
    }

    pub(super) fn wake_work_task(&self) {
        self.work_due.notify_one();
    }

    /// Aborts the tracked tasks, and waits until they have ended.
    pub(super) async fn abort_all(&self) {
        let tasks = std::mem::take(&mut *self.running.lock());
        for task in &tasks {
            task.abort();
        }
        for task in tasks {
            // An aborted task ends with an error.
            let _ = task.await;
        }
    }
}

/// Spawns the tasks that run for the whole life of the scope.
pub(super) fn spawn_all(driver: &Arc<Driver>) {
    driver.spawn_lasting("timer", timer);
    driver.spawn_lasting("work", work);
    driver.spawn_lasting("name", super::readiness::close_members_if_superseded);
    driver.spawn_lasting("batching", release_batches);
    driver.spawn_lasting("delivery", super::fanout::run);
}

/// Runs the timers of all parts of the driver on each tick.
async fn timer(driver: Arc<Driver>) {
    let mut ticks = interval(driver.node.settings().tick());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        driver.handle_timeout();
    }
}

/// Runs the node's background work in steps, and yields between them.
async fn work(driver: Arc<Driver>) {
    loop {
        while driver.update(|node, _| node.work(driver.now())) {
            tokio::task::yield_now().await;
        }
        driver.tasks.work_due.notified().await;
    }
}

/// Sends the batches of broadcasts that the node has kept back, after the other runnable tasks have had the chance to
/// add to them.
async fn release_batches(driver: Arc<Driver>) {
    let mut yielder = BoundedYield::new();
    loop {
        driver.broadcasts.release_requested().await;
        yielder.yield_now().await;
        driver.update(|node, wire| {
            let _cork = Cork::all();
            node.release(wire);
            wire.flush();
        });
    }
}
