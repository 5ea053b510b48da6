//! Repeats in the log what a node waits for, while that may need an operator.

use std::time::Duration;

use super::Driver;
use super::extension::HealthCheck;
use super::readiness::Reason;
use crate::runtime::sync::Mutex;
use crate::types::{Peer, VecSet};

/// A check visits all partitions of the caches. A node that waits checks on every tick, so that it cannot take two
/// short outages for a long one.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Reminder(Mutex<Times>);

#[derive(Default)]
struct Times {
    check_at: Duration,
    /// Set while the node waits.
    remind_at: Option<Duration>,
}

impl Reminder {
    pub(super) fn handle_timeout(&self, driver: &Driver) {
        let now = driver.now();
        if now < self.0.lock().check_at || driver.is_stopped() {
            return;
        }
        let reasons = reasons_to_wait(driver);
        let mut times = self.0.lock();
        // The transport warns of the seeds if none has answered.
        if reasons.is_empty() || reasons == [Reason::StartedAlone] {
            times.check_at = now.saturating_add(CHECK_INTERVAL);
            times.remind_at = None;
            return;
        }
        // The reasons suggest `accept_loss`, which is harmful in a short outage.
        let first = now.saturating_add(driver.config.tombstone_ttl.min(REMINDER_INTERVAL));
        if now < *times.remind_at.get_or_insert(first) {
            return;
        }
        times.remind_at = Some(now.saturating_add(REMINDER_INTERVAL));
        drop(times);
        let reason = reasons.iter().map(Reason::to_string).collect::<Vec<_>>().join("; ");
        let node = &driver.node.me().node;
        tracing::warn!(scope = driver.scope, %node, %reason, "still no majority, after a split or several crashes");
    }
}

/// Returns the reasons why this node waits for absent nodes, which fail [`Health::majority`](crate::Health::majority).
pub(crate) fn reasons_to_wait(driver: &Driver) -> Vec<Reason> {
    if let Some(reason) = driver.majority.minority().or_else(|| driver.readiness.too_few_seeds()) {
        return vec![reason];
    }
    let mut reasons = Vec::new();
    for extension in driver.extensions() {
        extension.check_health(driver, HealthCheck::Majority, &mut reasons);
    }
    if !reasons.is_empty() {
        let mut awaited: VecSet<Peer> = driver.extensions().flat_map(|layer| layer.awaited_nodes()).collect();
        let published = driver.node.published();
        awaited.retain(|absent| published.view.peers().all(|present| present.node != absent.node));
        // Not while the scope still expects them back, because the advice is harmful in a short outage.
        let expected = driver.absent_peers();
        if awaited.iter().any(|peer| !expected.contains(peer)) {
            reasons.push(Reason::AwaitsNodes { absent: awaited.into_iter().collect() });
        }
    }
    reasons
}
