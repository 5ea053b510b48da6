//! Sends the requests whose answers renew the read leases of all caches; see `cache/node/read_lease.rs`.

use bytes::Bytes;
use tokio::sync::Notify;

use super::Caches;
use crate::cache::node::{LeaseTerms, Renewals};
use crate::driver::Driver;
use crate::runtime::sync::Mutex;
use crate::types::Peer;
use crate::wire::calls::Service;

#[derive(Default)]
pub(super) struct Renewer {
    /// May be locked under a shard's lock. No other lock is taken under it.
    renewals: Mutex<Renewals>,
    /// Wakes the peers' tasks when renewals are needed again.
    needed: Notify,
}

impl Renewer {
    /// Gives the renewals an input, and wakes the peers' tasks if that ends an idle time.
    pub(super) fn update<R>(&self, driver: &Driver, input: impl FnOnce(&mut Renewals) -> R) -> R {
        let mut renewals = self.renewals.lock();
        let now = driver.now();
        let was_needed = renewals.are_needed(now);
        let result = input(&mut renewals);
        let has_begun = !was_needed && renewals.are_needed(now);
        drop(renewals);
        if has_begun {
            self.needed.notify_waiters();
        }
        result
    }

    /// Runs for the whole session with `peer`: asks it in each renewal interval, while that is needed.
    pub(super) async fn run(&self, driver: &Driver, peer: &Peer) {
        let terms = LeaseTerms::of(&driver.link_access.config().unwrap_or_default());
        loop {
            self.until_needed(driver).await;
            let asked = driver.now();
            let suspended = driver.suspensions.total(asked);
            // Any request would do. This one is small, and every release answers it without a task.
            let call = driver.call(peer, Service::Capabilities, Bytes::new(), driver.config.rpc_timeout);
            if Box::pin(call).await.is_ok() {
                self.renewals.lock().handle_answer(peer, asked + suspended, terms);
                for hosted in driver.extension::<Caches>().map(Caches::all).unwrap_or_default() {
                    hosted.handle_renewal();
                }
            }
            tokio::time::sleep_until(driver.started_at() + asked + terms.renewal_interval()).await;
        }
    }

    async fn until_needed(&self, driver: &Driver) {
        loop {
            let needed = self.needed.notified();
            if self.renewals.lock().are_needed(driver.now()) {
                return;
            }
            needed.await;
        }
    }
}
