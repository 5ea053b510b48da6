//! The shutdown of a scope: the signal that requests it, and the supervisor task that carries it out.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{Notify, watch};

use super::Driver;
use super::port::Port;
use crate::runtime::boxed_task::boxed;

/// The progress of a scope's shutdown.
#[derive(Default)]
pub(super) struct Shutdown {
    requested: AtomicBool,
    /// Wakes the supervisor when `requested` is set.
    supervisor: Notify,
    complete: watch::Sender<bool>,
}

impl Shutdown {
    pub(super) fn request(&self) {
        self.requested.store(true, Ordering::Release);
        self.supervisor.notify_one();
    }

    pub(super) fn is_requested(&self) -> bool {
        self.requested.load(Ordering::Acquire)
    }

    pub(super) async fn until_complete(&self) {
        // `self` owns the sender, so the channel cannot close.
        let _ = self.complete.subscribe().wait_for(|complete| *complete).await;
    }
}

/// Spawns the supervisor. It starts with the scope, so that stopping, which may happen in `Drop`, spawns no task.
pub(super) fn spawn_supervisor(driver: &Arc<Driver>, port: Arc<Port>) {
    driver.runtime.spawn(boxed(supervise(StopOnDrop(driver.clone()), port)));
}

/// Completes the shutdown on drop. It exists before the supervisor task does, so the scope also stops if that task
/// or its runtime is dropped.
struct StopOnDrop(Arc<Driver>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        let driver = &self.0;
        // A shutdown that has run its course leaves no session.
        if !driver.sessions().is_empty() {
            tracing::warn!(
                scope = driver.scope, node = %driver.node.me().node,
                "the runtime was dropped while this node was connected: its peers see a crash, give their members a \
                 gap and get none of its data; await `graceful_shutdown` on every path out of `main`"
            );
        }
        driver.begin_stop();
        // The supervisor has not closed the extensions if its runtime was dropped.
        close_extensions(driver);
        driver.close();
        driver.shutdown.complete.send_replace(true);
    }
}

/// Waits for the request, and then stops the scope. Keeps `port` alive, because the transport holds it only weakly.
async fn supervise(guard: StopOnDrop, port: Arc<Port>) {
    let driver = &guard.0;
    driver.shutdown.supervisor.notified().await;
    // Before the transport stops, so that the extensions can tell their peers.
    close_extensions(driver);
    driver.update(|node, wire| {
        node.end_congestion_control();
        node.release(wire);
    });
    driver.gaps.send_last_reports(driver).await;
    driver.carrier.shutdown().await;
    driver.deliveries.finish_own(driver).await;
    driver.sessions.clear();
    driver.tasks.abort_all().await;
    drop(port);
}

fn close_extensions(driver: &Driver) {
    for extension in driver.extensions() {
        extension.close(driver);
    }
}
