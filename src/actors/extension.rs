//! The part that actors and one-way messages take in a scope's life cycle.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;

use crate::driver::Driver;
use crate::driver::accepted::{Accepted, Gauge, Held};
use crate::driver::extension::{Extension, HandOver, Losses};
use crate::runtime::boxed_task::{BoxedTask, boxed};
use crate::runtime::sync::Mutex;

/// The state that all kinds of actors on a node share.
#[derive(Default)]
pub(crate) struct Actors {
    /// The actors that run here, and those that will once their predecessors' states arrive.
    running: Gauge,
    /// The number of actors that `running` has ever counted.
    begun: AtomicU64,
    sends: Mutex<Sends>,
    is_closed: watch::Sender<bool>,
}

/// The one-way messages that have not been delivered.
#[derive(Default)]
struct Sends {
    by_application: Accepted,
    /// A drain waits for all of these, even the later ones, because it makes the actors stop and they may send as they
    /// do.
    by_actors: Gauge,
    is_refusing: bool,
    /// The messages that have failed unseen since a drain began or last reported them. `None` before the first drain.
    lost: Option<usize>,
}

impl Actors {
    /// Counts an actor until the guard is dropped.
    pub(super) fn begin_actor(&self) -> Held {
        let held = self.running.hold();
        self.begun.fetch_add(1, Ordering::SeqCst);
        held
    }

    /// Returns the number of actors that have ever begun here. A shutdown compares two readings to see that none began
    /// in between.
    pub(super) fn begun(&self) -> u64 {
        self.begun.load(Ordering::SeqCst)
    }

    /// Counts a one-way message until the guard is dropped. Returns `None` at the end of a graceful shutdown.
    pub(super) fn begin_send(&self, is_from_actor: bool) -> Option<Held> {
        let sends = self.sends.lock();
        if sends.is_refusing {
            return None;
        }
        Some(if is_from_actor { sends.by_actors.hold() } else { sends.by_application.begin() })
    }

    /// Counts a one-way message that has failed after its sender dropped the `Delivery`, for a drain to report.
    pub(super) fn handle_lost_message(&self) {
        if let Some(lost) = &mut self.sends.lock().lost {
            *lost += 1;
        }
    }

    /// Returns `true` if no actor runs on this node, and no message of one is on its way.
    pub(super) fn are_at_rest(&self) -> bool {
        // A message stays counted until the actor that receives it is counted, and an actor stays counted until the
        // messages that it sends are. The lock keeps an actor from sending between the two readings, so they cannot
        // both miss a chain of actors that send to each other.
        let sends = self.sends.lock();
        sends.by_actors.get() == 0 && self.running.get() == 0
    }

    /// Spawns a task that ends when the scope stops.
    pub(super) fn spawn_on(driver: &Driver, task: impl Future<Output = ()> + Send + 'static) {
        Self::spawn_boxed(driver, boxed(task));
    }

    fn spawn_boxed(driver: &Driver, task: BoxedTask) {
        let Some(actors) = driver.extension::<Self>() else { return };
        let mut is_closed = actors.is_closed.subscribe();
        driver.runtime.spawn(async move {
            tokio::select! {
                biased;
                _ = is_closed.wait_for(|is_closed| *is_closed) => {}
                () = task => {}
            }
        });
    }
}

impl Extension for Actors {
    fn drain(&self, _driver: &Driver, _timeout: Duration) {
        let mut sends = self.sends.lock();
        sends.by_application.handle_drain();
        sends.lost.get_or_insert(0);
    }

    fn take_losses(&self, losses: &mut Losses) {
        if let Some(lost) = &mut self.sends.lock().lost {
            losses.messages += std::mem::take(lost);
        }
    }

    fn refuse_requests(&self, _driver: &Arc<Driver>) {
        self.sends.lock().is_refusing = true;
    }

    /// Tells a drain how many one-way messages it must still wait for.
    fn hand_over(&self, left: &mut HandOver) {
        let sends = self.sends.lock();
        left.requests += sends.by_actors.get();
        left.requests +=
            if sends.is_refusing { sends.by_application.all() } else { sends.by_application.before_drain() };
    }

    fn close(&self, _driver: &Driver) {
        self.is_closed.send_replace(true);
    }
}
