//! The task that tells the followers of the logs that the cache has merged after a network split.
//!
//! Beside a node of release 0.2.0, it runs the merges of the logs in records, so that they need no reader or publisher.
//! Once that node has left, it imports those logs.
//!
//! It searches the partitions that this node serves after each change of the cache's status, and then at
//! growing intervals. The work is recorded in the cache alone, so the next primary finds what a crash leaves.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, timeout_at};

use super::interval::GrowingInterval;
use super::shared::Shared;
use crate::cache::{PartitionId, Version};
use crate::runtime::coop;
use crate::types::VecMap;

/// The shortest interval between two searches.
const MIN_INTERVAL: Duration = Duration::from_millis(250);

/// Searches and merges until the node stops. The interval starts again at its minimum whenever a search finds work.
pub(super) async fn run(shared: Arc<Shared>) {
    // The last write of each partition when it had nothing to merge.
    let mut clean = VecMap::<PartitionId, Version>::new();
    let mut due = Instant::now();
    let mut interval = GrowingInterval::starting_at_min(MIN_INTERVAL);
    let status = shared.cache.status_notifier();
    let mut changed = pin!(status.notified());
    while !shared.driver.is_stopped() {
        if timeout_at(due, changed.as_mut()).await.is_ok() {
            changed.set(status.notified());
            due = due.min(Instant::now() + MIN_INTERVAL);
            interval.reset();
            continue;
        }
        let was_clean = sweep(&shared, &mut clean).await;
        if !was_clean {
            interval.reset();
        }
        due = Instant::now() + interval.advance();
    }
}

/// Merges the groups of each partition in turn, and the partitions concurrently. Returns `false` if it found any.
async fn sweep(shared: &Arc<Shared>, clean: &mut VecMap<PartitionId, Version>) -> bool {
    for log in shared.cache.take_merged_logs() {
        shared.announce_merge(&log, shared.driver.now() + shared.config.timeout).await;
        coop::spend().await;
    }
    let mut merges = JoinSet::new();
    for partition in PartitionId::all(shared.cache.config().partitions) {
        let Some((version, logs)) = shared.cache.forked_logs(partition, clean.get(&partition)) else {
            continue;
        };
        if logs.is_empty() {
            clean.insert(partition, version);
        } else {
            let shared = shared.clone();
            merges.spawn(async move {
                for log in logs {
                    let deadline = shared.driver.now() + shared.config.timeout;
                    if let Err(error) = shared.merge(&log.into(), deadline).await {
                        return tracing::debug!(%partition, %error, "merging a history failed; retrying");
                    }
                }
            });
        }
        yield_now().await;
    }
    merges.join_all().await.is_empty()
}
