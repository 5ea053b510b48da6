//! [`DrainGuard`], which makes a drain wait for the application's own work.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::Muster;
use crate::driver::Driver;
use crate::driver::extension::{Extension, HandOver};
use crate::runtime::sync::Mutex;

/// Keeps [`Muster::drain`] and [`Muster::graceful_shutdown`] waiting, up to their timeout, until it is dropped.
///
/// Created by [`Muster::drain_guard`]. It does not keep the scope running, and [`Muster::shutdown`] ignores it.
#[must_use = "a drain waits only while the guard exists"]
pub struct DrainGuard(Arc<Driver>);

impl Muster {
    /// Returns a guard for a job of several calls that a graceful stop must not cut short.
    ///
    /// Returns `None` once the node drains or has stopped; refuse the job then. Await the job's last call before you
    /// drop the guard.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let guard = muster.drain_guard().ok_or("this node is stopping")?;
    /// for part in ["first", "second"] {
    ///     muster.broadcast("report", part).await?;
    /// }
    /// drop(guard);
    /// # Ok(())
    /// # }
    /// ```
    pub fn drain_guard(&self) -> Option<DrainGuard> {
        let driver = self.driver();
        let mut state = driver.extension::<DrainGuards>()?.0.lock();
        if state.is_draining || driver.is_stopped() {
            return None;
        }
        state.count += 1;
        Some(DrainGuard(driver.clone()))
    }
}

impl Drop for DrainGuard {
    fn drop(&mut self) {
        let Some(guards) = self.0.extension::<DrainGuards>() else { return };
        let mut state = guards.0.lock();
        state.count -= 1;
        let is_awaited = state.is_draining;
        drop(state);
        if is_awaited {
            self.0.pulse.notify_waiters();
        }
    }
}

impl fmt::Debug for DrainGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DrainGuard").finish_non_exhaustive()
    }
}

/// Counts the guards of one scope.
#[derive(Default)]
pub(crate) struct DrainGuards(Mutex<State>);

#[derive(Default)]
struct State {
    count: usize,
    is_draining: bool,
}

impl Extension for DrainGuards {
    fn drain(&self, _driver: &Driver, _timeout: Duration) {
        self.0.lock().is_draining = true;
    }

    fn hand_over(&self, state: &mut HandOver) {
        state.requests += self.0.lock().count;
    }
}
