//! The tasks that run for the whole life of a scope, and the supervisor that ends them.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{MissedTickBehavior, interval};

use super::Driver;
use super::member::report_panic;
use super::port::Port;
use crate::bounded_yield::BoundedYield;
use crate::panics::catch_future;
use crate::transport::Cork;

/// The delay before a task that panicked is restarted, so that repeated panics do not occupy a thread.
const RESTART_DELAY: Duration = Duration::from_millis(10);

impl Driver {
    pub(super) fn spawn_tasks(self: &Arc<Self>, port: Arc<Port>) {
        self.spawn_lasting("timer", timer);
        self.spawn_lasting("work", work);
        self.spawn_lasting("name", super::readiness::close_members_if_superseded);
        self.spawn_lasting("batching", release_batches);
        self.spawn_lasting("delivery", super::fanout::run);
        self.extensions().for_each(|extension| extension.start(self));
        self.runtime.spawn(keep(StopOnDrop(self.clone()), port));
    }

    /// Spawns a task that the shutdown aborts and waits for.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let task = self.runtime.spawn(task);
        let abort = task.abort_handle();
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
        abort
    }

    /// Spawns an essential task, and restarts it if it panics, as it may through an application's waker.
    pub(crate) fn spawn_lasting<F>(
        self: &Arc<Self>,
        name: &'static str,
        task: impl Fn(Arc<Self>) -> F + Send + Sync + 'static,
    ) -> AbortHandle
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let driver = self.clone();
        self.spawn(async move {
            while let Err(panicked) = catch_future(|| Box::pin(task(driver.clone()))).await {
                report_panic(Some(&driver), name, panicked);
                tokio::time::sleep(RESTART_DELAY).await;
            }
        })
    }

    /// Spawns a task that sends one response.
    pub(crate) fn spawn_reply(&self, reply: impl Future<Output = ()> + Send + 'static) {
        drop(self.spawn(reply));
    }

    /// Spawns a task that the shutdown does not track. It must end by itself once the scope has stopped.
    #[cfg(feature = "history")]
    pub(crate) fn spawn_untracked(&self, task: impl Future<Output = ()> + Send + 'static) {
        drop(self.runtime.spawn(task));
    }

    /// Returns the number of running tasks.
    pub(crate) fn task_count(&self) -> usize {
        self.tasks.lock().iter().filter(|task| !task.is_finished()).count()
    }
}

async fn timer(driver: Arc<Driver>) {
    let mut ticks = interval(driver.node.settings().tick());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        driver.handle_timeout();
    }
}

async fn work(driver: Arc<Driver>) {
    loop {
        while driver.update(|node, _| node.work(driver.now())) {
            tokio::task::yield_now().await;
        }
        driver.work.notified().await;
    }
}

/// Sends the relay's held batches after the other runnable tasks have had the chance to add to them.
async fn release_batches(driver: Arc<Driver>) {
    let mut turn = BoundedYield::new();
    loop {
        driver.broadcasts.release_due.notified().await;
        turn.yield_now().await;
        driver.update(|node, wire| {
            let _cork = Cork::all();
            node.release(wire);
            wire.flush();
        });
    }
}

/// Completes the shutdown on drop. It exists before the supervisor task does, so the scope also stops if that task
/// or its runtime is dropped.
struct StopOnDrop(Arc<Driver>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.begin_stop();
        // The supervisor has not done this if its runtime was dropped.
        self.0.extensions().for_each(|extension| extension.close(&self.0));
        self.0.close();
        self.0.closed.send_replace(true);
    }
}

/// The supervisor, which carries out the shutdown. It starts with the scope, so that stopping spawns no task.
async fn keep(guard: StopOnDrop, port: Arc<Port>) {
    let driver = &guard.0;
    driver.stop.notified().await;
    // Before the transport stops, so that the extensions can tell their peers.
    driver.extensions().for_each(|extension| extension.close(driver));
    driver.update(|node, wire| {
        node.end_congestion_control();
        node.release(wire);
    });
    driver.send_last_reports().await;
    driver.leave_network().await;
    driver.finish_own_deliveries().await;
    driver.sessions.clear();
    let tasks = std::mem::take(&mut *driver.tasks.lock());
    tasks.iter().for_each(|task| task.abort());
    for task in tasks {
        // An aborted task ends with an error.
        let _ = task.await;
    }
    drop(port);
}
