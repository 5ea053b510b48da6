//! The tasks that run for the whole life of a scope, and the supervisor that ends them.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{MissedTickBehavior, interval};

use super::callers::LARGE;
use super::crowd::PIECE;
use super::member::report_panic;
use super::port::Port;
use super::{Driver, Phase};
use crate::bounded_yield::BoundedYield;
use crate::panics::catch_future;

/// How long a task that has panicked rests, lest one that always does keeps a thread busy.
const BEGIN_ANEW: Duration = Duration::from_millis(10);

impl Driver {
    pub(super) fn spawn_tasks(self: &Arc<Self>, port: Arc<Port>) {
        self.spawn_lasting("timer", timer);
        self.spawn_lasting("work", work);
        self.spawn_lasting("name", super::readiness::close_members_if_superseded);
        self.spawn_lasting("put_off", put_off);
        self.spawn_lasting("held", held);
        self.spawn_lasting("crowd", super::crowd::give);
        self.spawn_lasting("callers", super::callers::begin);
        self.extensions().for_each(|extension| extension.start(self));
        self.runtime.spawn(keep(End(self.clone()), port));
    }

    /// Starts a task that the end of the scope waits for.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let task = self.runtime.spawn(task);
        let abort = task.abort_handle();
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
        abort
    }

    /// One that the scope cannot do without: it begins anew if anything that it calls has panicked, as a waker of somebody
    /// who waits may.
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
                tokio::time::sleep(BEGIN_ANEW).await;
            }
        })
    }

    /// A small task that passes on one answer.
    pub(crate) fn spawn_reply(&self, reply: impl Future<Output = ()> + Send + 'static) {
        drop(self.spawn(reply));
    }

    /// How many tasks run.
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
        while driver.node.work(driver.now()) {
            driver.pump();
            tokio::task::yield_now().await;
        }
        driver.pump();
        driver.work.notified().await;
    }
}

/// Makes the broadcasts that came from inside deliveries and could not be made at once.
async fn put_off(driver: Arc<Driver>) {
    let mut given = 0;
    loop {
        while let Some(later) = driver.casts.next_later() {
            given += later.members(&driver).max(LARGE);
            later.make(&driver).await;
            driver.casts.made_later();
            // a piece at a time, as they are brought: with one at a time it would never catch up
            if given >= PIECE {
                given = 0;
                tokio::task::yield_now().await;
            }
        }
        driver.casts.later_wake.notified().await;
    }
}

/// Sends the broadcasts that are held back, when those who were ready to run have run: they may have had more.
async fn held(driver: Arc<Driver>) {
    let mut turn = BoundedYield::new();
    loop {
        driver.casts.held.notified().await;
        turn.yield_now().await;
        driver.send_held();
    }
}

/// Marks the end. Made before the keeper's task is, so that nobody waits for the end for ever, whatever becomes
/// of the task or of its runtime.
struct End(Arc<Driver>);

impl Drop for End {
    fn drop(&mut self) {
        self.0.begin_stop();
        // a runtime that ends has not come so far
        self.0.extensions().for_each(|extension| extension.close(&self.0));
        self.0.close();
        self.0.phase.send_replace(Phase::Stopped);
    }
}

/// Waits for the end and carries it out. Started with the scope, so that stopping needs no new task.
async fn keep(end: End, port: Arc<Port>) {
    let driver = &end.0;
    // an error would mean that the sender is gone; it is the driver's own
    let _ = driver.phase.subscribe().wait_for(|phase| *phase != Phase::Running).await;
    // while the network is there: peers are told
    driver.extensions().for_each(|extension| extension.close(driver));
    driver.send_held();
    driver.leave_network().await;
    driver.sessions.clear();
    let tasks = std::mem::take(&mut *driver.tasks.lock());
    tasks.iter().for_each(|task| task.abort());
    for task in tasks {
        // an aborted task answers with an error; that is its end
        let _ = task.await;
    }
    drop(port);
}
