//! The part that a scope's histories take in its life cycle: their sweepers and handlers, and the publishes that a drain
//! waits for.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::AbortHandle;

use super::shared::Shared;
use super::{checker, sweeper};
use crate::cache::Cache;
use crate::cache::operation::log::MergeMutation;
use crate::driver::Driver;
use crate::driver::extension::{Extension, HandOver};
use crate::requests::{self, Handler, Request};
use crate::sync::Mutex;

/// A publish holds one from its first poll until it has finished.
pub(super) type Accepted = Arc<()>;

#[derive(Default)]
pub(crate) struct Histories {
    /// By the name of the history.
    sweepers: Mutex<BTreeMap<String, AbortHandle>>,
    handlers: Mutex<Vec<Handler>>,
    /// Shared by the publishes since the last call of `drain`, which therefore does not wait for later ones.
    accepted: Mutex<Accepted>,
    before_drain: Mutex<Vec<Weak<()>>>,
}

impl Histories {
    pub(super) fn accept(&self) -> Accepted {
        self.accepted.lock().clone()
    }

    /// Answers the queries about the history in `cache`, unless that has begun already.
    pub(super) fn serve(&self, driver: &Arc<Driver>, cache: &Cache) {
        let (name, cache) = (cache.name().into(), cache.clone());
        let answer = move |request: Request| {
            let cache = cache.clone();
            async move { checker::answer(&cache, &request.payload).into() }
        };
        self.handlers.lock().extend(requests::serve(driver, name, usize::MAX, answer));
    }

    /// Starts the sweeper of a history, in place of one with earlier options.
    pub(super) fn start_sweeper(&self, opened: &Shared) {
        let Shared { driver, cache, config, .. } = opened;
        if config.merge_rules.breaks(MergeMutation::NoSweep) {
            return;
        }
        // Its own state, because it outlives the handles, after which other options are allowed.
        let shared = Arc::new(Shared::new(driver.clone(), cache.clone(), config.clone()));
        let task = driver.spawn_lasting("history sweeper", move |_| sweeper::run(shared.clone()));
        let earlier = self.sweepers.lock().insert(config.name.clone(), task);
        earlier.inspect(AbortHandle::abort);
    }
}

impl Extension for Histories {
    fn drain(&self, _driver: &Driver, _timeout: Duration) {
        let accepted = std::mem::take(&mut *self.accepted.lock());
        let mut before_drain = self.before_drain.lock();
        before_drain.retain(|publishes| publishes.strong_count() > 0);
        before_drain.push(Arc::downgrade(&accepted));
    }

    fn hand_over(&self, state: &mut HandOver) {
        state.publishes += self.before_drain.lock().iter().map(Weak::strong_count).sum::<usize>();
    }

    fn close(&self, _driver: &Driver) {
        // A handle keeps its task allocated.
        self.sweepers.lock().clear();
    }
}
