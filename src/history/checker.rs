//! The task that runs the [`Rounds`] of a history while this node has subscribers, and the handler that answers the
//! rounds of other nodes.
//!
//! Notices can be lost. A round therefore asks each partition's primary which feeds differ from their logs, and makes
//! those read.
//!
//! An answer comes from the primary's store, without confirmation by the replicas. It only decides which feeds read.

use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{JoinSet, yield_now};
use tokio::time::sleep_until;

use super::follower::Followed;
use super::rounds::{Changes, Checkpoints, Comparison, Query, Rounds, Served, log_hash};
use super::shared::Shared;
use crate::cache::{Cache, PartitionId, Version};
use crate::driver::gather::gather;
use crate::requests;
use crate::runtime::boxed_task::boxed;
use crate::types::{NodeId, VecMap};

/// The most logs in one request. The primary holds a shard's lock while it compares them.
const LOGS_PER_QUERY: usize = 512;
/// The most bytes of names in one request, unless it has only one.
const BYTES_PER_QUERY: usize = 256 << 10;

/// A feed that takes part in a round.
struct RoundFeed {
    followed: Arc<Followed>,
    /// True if the feed must be compared with its log even if the log has not changed since the last round.
    is_unverified: bool,
}

type Feeds = VecMap<PartitionId, Vec<RoundFeed>>;

/// Ends the task when dropped.
pub(super) struct Checker(#[allow(dead_code, reason = "dropping it aborts the task")] JoinSet<()>);

impl Checker {
    pub(super) fn start(shared: &Arc<Shared>) -> Self {
        let mut task = JoinSet::new();
        task.spawn_on(boxed(run(shared.clone())), &shared.driver.runtime);
        Self(task)
    }
}

/// Returns the reply to an encoded [`Query`]. It is empty if the query is malformed.
pub(super) fn answer(cache: &Cache, query: &[u8]) -> Vec<u8> {
    match postcard::from_bytes(query) {
        Ok(Query::Versions) => encode(&cache.served_versions()),
        Ok(Query::Compare(partition, logs)) => encode(&cache.differing_logs(partition, &logs)),
        Ok(Query::Changes(since)) => encode(&changes(cache, &since)),
        Err(_) => Vec::new(),
    }
}

/// Returns, for each partition of `since` that this node serves, the logs that have changed since the given version.
fn changes(cache: &Cache, since: &VecMap<PartitionId, Option<Version>>) -> VecMap<PartitionId, Changes> {
    let mut changes = VecMap::new();
    for (partition, since) in since {
        if let Some((version, logs)) = cache.changed_logs(*partition, since.as_ref()) {
            let logs = logs.map(|logs| logs.iter().map(|log| log_hash(log)).collect());
            changes.insert(*partition, Changes { version, logs });
        }
    }
    changes
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    // Encoding these types into a vector cannot fail.
    postcard::to_stdvec(value).unwrap_or_default()
}

/// Runs each round when it is due, and sooner after a change of the cluster's members or a possible loss of broadcasts.
async fn run(shared: Arc<Shared>) {
    let driver = &shared.driver;
    let mut scope = driver.state.subscribe();
    let mut view = scope.borrow_and_update().view_hash;
    let mut rounds = Rounds::new(driver.now());
    while !scope.borrow().stopped {
        tokio::select! {
            biased;
            () = sleep_until(driver.started_at() + rounds.due()) => {
                let (checkpoints, is_complete) = round(&shared, rounds.begin(driver.now())).await;
                rounds.end(checkpoints, is_complete, driver.now());
            }
            Ok(()) = scope.changed() => {
                let current_view = scope.borrow_and_update().view_hash;
                if current_view != view {
                    view = current_view;
                    rounds.disturb(driver.now());
                }
            }
            () = shared.disturbed.notified() => rounds.disturb(driver.now()),
            () = shared.has_new_empty_log.notified() => rounds.hasten(driver.now()),
        }
    }
}

/// Checks all feeds. Returns the new checkpoints, and whether the round is complete: it has checked the feeds of every
/// partition.
async fn round(
    shared: &Arc<Shared>,
    mut checkpoints: VecMap<NodeId, Checkpoints>,
) -> (VecMap<NodeId, Checkpoints>, bool) {
    let feeds = Arc::new(feeds(shared).await);
    let driver = &shared.driver;
    let mut nodes: Vec<NodeId> = driver.sessions().iter().map(|session| session.peer.node.clone()).collect();
    nodes.push(driver.node.me().node.clone());
    let answers = gather(&driver.runtime, nodes, |node| {
        let shared = shared.clone();
        let node = node.clone();
        let feeds = feeds.clone();
        let last = checkpoints.remove(&node).unwrap_or_default();
        async move { check_node(&shared, &node, &feeds, last).await }
    });
    let checkpoints: VecMap<NodeId, Checkpoints> = answers.await.into_iter().collect();
    let is_checked = |partition| checkpoints.values().any(|answered| answered.contains_key(partition));
    let is_complete = feeds.keys().all(is_checked);
    (checkpoints, is_complete)
}

/// Returns this node's feeds by partition, and drops their expired messages on the way.
async fn feeds(shared: &Shared) -> Feeds {
    let followers: Vec<_> = shared.followers.lock().values().cloned().collect();
    let mut feeds = Feeds::new();
    for chunk in followers.chunks(4 * LOGS_PER_QUERY) {
        let now = shared.driver.now();
        for followed in chunk.iter().filter_map(|follower| Some(follower.upgrade()?.followed())) {
            let is_unverified = followed.begin_round(now);
            feeds.entry(followed.partition).or_default().push(RoundFeed { followed, is_unverified });
        }
        yield_now().await;
    }
    feeds
}

/// Compares the feeds of the partitions that `node` serves. Returns the checkpoints of those for which it has answered.
async fn check_node(shared: &Shared, node: &NodeId, feeds: &Feeds, mut last: Checkpoints) -> Checkpoints {
    let mut served: Vec<Served> = ask(shared, node, &Query::Versions).await.unwrap_or_default();
    served.retain(|(partition, _)| feeds.contains_key(partition));
    let mut changes: VecMap<PartitionId, Changes> = match Comparison::query(&served, &last) {
        Some(query) => ask(shared, node, &query).await.unwrap_or_default(),
        None => VecMap::new(),
    };
    let mut checkpoints = Checkpoints::new();
    for (partition, hash) in served {
        let comparison = Comparison::new(hash, last.remove(&partition), changes.remove(&partition));
        let mut included = Vec::new();
        for feed in feeds.get(&partition).into_iter().flatten() {
            if comparison.includes(feed.followed.group.as_bytes(), feed.is_unverified) {
                included.push(&feed.followed);
            }
        }
        if compare(shared, node, partition, &included).await.is_some() {
            checkpoints.insert(partition, comparison.into_checkpoint());
        }
    }
    checkpoints
}

/// Makes the feeds read that differ from their logs on `node`. Returns `None` unless the node has answered.
async fn compare(
    shared: &Shared,
    node: &NodeId,
    partition: PartitionId,
    feeds: &[&Arc<Followed>],
) -> Option<()> {
    let longest = feeds.iter().map(|feed| feed.group.as_bytes().len()).max().unwrap_or(0);
    let logs_per_query = (BYTES_PER_QUERY / longest.max(1)).clamp(1, LOGS_PER_QUERY);
    for chunk in feeds.chunks(logs_per_query) {
        let mut asked = Vec::new();
        let mut logs = Vec::new();
        for feed in chunk {
            // A feed without an identity has not read its log yet, and is about to anyway.
            if let Some(identity) = feed.identity() {
                asked.push(feed);
                logs.push((Bytes::copy_from_slice(feed.group.as_bytes()), identity));
            }
        }
        let differing: Option<Vec<usize>> = ask(shared, node, &Query::Compare(partition, logs)).await?;
        for feed in differing?.into_iter().filter_map(|index| asked.get(index)) {
            feed.check();
        }
    }
    Some(())
}

/// Sends `query` to `node`. Returns `None` if the request fails or the reply is malformed.
async fn ask<T: DeserializeOwned>(shared: &Shared, node: &NodeId, query: &Query) -> Option<T> {
    let handler = shared.cache.name().to_owned();
    let timeout = shared.config.timeout;
    let reply = requests::request(&shared.driver, node, handler, encode(query).into(), timeout).await.ok()?;
    postcard::from_bytes(&reply).ok()
}
