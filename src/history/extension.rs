//! Ties the histories, with their sweepers and query handlers, to the life cycle of their scope.
//!
//! A drain waits for the publishes that began before it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::AbortHandle;

use super::buffers::Buffers;
use super::shared::Shared;
use super::{checker, sweeper};
use crate::cache::Cache;
use crate::cache::logs::MergeMutation;
use crate::driver::Driver;
use crate::driver::extension::{Extension, HandOver};
use crate::requests::{self, Handler, Request};
use crate::runtime::sync::Mutex;
use crate::types::VecMap;

/// A token that a publish holds from its first poll until it has finished. A drain waits for the earlier tokens.
pub(super) type Accepted = Arc<()>;

#[derive(Default)]
pub(crate) struct Histories {
    pub(super) buffers: Arc<Buffers>,
    /// By the name of the history.
    sweepers: Mutex<VecMap<String, AbortHandle>>,
    /// By the name of the history.
    caches: Mutex<VecMap<String, Cache>>,
    handlers: Mutex<Vec<Handler>>,
    /// Shared by the publishes since the last call of `drain`, which therefore does not wait for later ones.
    accepted: Mutex<Accepted>,
    before_drain: Mutex<Vec<Weak<()>>>,
}

impl Histories {
    /// Returns the names of the histories whose calls this node refuses for lack of a majority.
    #[cfg(feature = "websocket")]
    pub(crate) fn lacking_majority(driver: &Driver) -> Vec<String> {
        let Some(histories) = driver.extension::<Self>() else { return Vec::new() };
        let caches = histories.caches.lock();
        let lacking = caches.iter().filter(|(_, cache)| cache.lacks_majority(driver.now()));
        lacking.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the token for a publish that begins now.
    pub(super) fn accept(&self) -> Accepted {
        self.accepted.lock().clone()
    }

    /// Answers the queries about the history in `cache`, unless a handler is registered already. Nodes send them to
    /// learn whether their subscribers have missed messages.
    pub(super) fn serve(&self, driver: &Arc<Driver>, history: &str, cache: &Cache) {
        self.caches.lock().insert(history.into(), cache.clone());
        let name = cache.name().into();
        let cache = cache.clone();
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
        // The sweeper gets a `Shared` of its own. If it kept that of the application's handles alive, the history could
        // not be reopened with other options after they are dropped.
        let shared = Arc::new(Shared::new(driver.clone(), cache.clone(), config.clone()));
        let task = driver.spawn_lasting("history sweeper", move |_| sweeper::run(shared.clone()));
        let earlier = self.sweepers.lock().insert(config.name.clone(), task);
        if let Some(earlier) = earlier {
            earlier.abort();
        }
    }
}

impl Extension for Histories {
    /// Sets the tokens of the running publishes aside, so that `hand_over` counts those and no later ones.
    fn drain(&self, _driver: &Driver, _timeout: Duration) {
        let accepted = std::mem::take(&mut *self.accepted.lock());
        let mut before_drain = self.before_drain.lock();
        before_drain.retain(|publishes| publishes.strong_count() > 0);
        before_drain.push(Arc::downgrade(&accepted));
    }

    /// Reports the number of unfinished publishes that the drain waits for.
    fn hand_over(&self, state: &mut HandOver) {
        state.publishes += self.before_drain.lock().iter().map(Weak::strong_count).sum::<usize>();
    }

    fn close(&self, _driver: &Driver) {
        // An `AbortHandle` keeps the memory of its task allocated, even after the task has ended.
        self.sweepers.lock().clear();
        self.caches.lock().clear();
    }
}
