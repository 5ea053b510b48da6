//! The task that runs the [`Rounds`] of a history while it has followers, and the handler that answers them.
//!
//! An answer comes from the primary's store, without confirmation by the replicas. It only decides which feeds read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::task::{JoinSet, yield_now};
use tokio::time::sleep_until;

use super::follower::Followed;
use super::rounds::{Partitions, Query, Rounds, Served};
use super::shared::Shared;
use crate::cache::{Cache, PartitionId};
use crate::requests;
use crate::types::NodeId;

/// The most logs in one request. The primary holds a shard's lock while it compares them.
const LOGS_PER_QUERY: usize = 512;
/// The most bytes of names in one request, unless it has only one.
const BYTES_PER_QUERY: usize = 256 << 10;

type Feeds = BTreeMap<PartitionId, Vec<Arc<Followed>>>;

/// The followers' inputs to the task.
#[derive(Default)]
pub(super) struct Signals {
    disturbed: Notify,
    changed: AtomicU64,
}

impl Signals {
    pub(super) fn disturb(&self) {
        self.disturbed.notify_one();
    }

    /// Call it after a feed of `partition` has taken a notice or a page.
    pub(super) fn note_change(&self, partition: PartitionId) {
        self.changed.fetch_or(Partitions::of(partition).0, Ordering::AcqRel);
    }
}

/// Ends the task when dropped.
pub(super) struct Checker(#[allow(dead_code, reason = "dropping it aborts the task")] JoinSet<()>);

impl Checker {
    pub(super) fn start(shared: &Arc<Shared>) -> Self {
        let mut task = JoinSet::new();
        task.spawn_on(run(shared.clone()), &shared.driver.runtime);
        Self(task)
    }
}

/// Returns the reply to an encoded [`Query`]. It is empty if the query is malformed.
pub(super) fn answer(cache: &Cache, query: &[u8]) -> Vec<u8> {
    match postcard::from_bytes(query) {
        Ok(Query::Versions) => encode(&cache.served_versions()),
        Ok(Query::Compare(partition, logs)) => encode(&cache.differing_logs(partition, &logs)),
        Err(_) => Vec::new(),
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    // Encoding these types into a vector cannot fail.
    postcard::to_stdvec(value).unwrap_or_default()
}

async fn run(shared: Arc<Shared>) {
    let driver = &shared.driver;
    let mut scope = driver.state.subscribe();
    let mut view = scope.borrow_and_update().view_hash;
    let mut rounds = Rounds::new(driver.now());
    while !scope.borrow().stopped {
        tokio::select! {
            biased;
            () = sleep_until(driver.started_at() + rounds.due()) => {
                let changed = Partitions(shared.signals.changed.swap(0, Ordering::AcqRel));
                let (verified, is_complete) = round(&shared, rounds.begin(changed, driver.now())).await;
                rounds.end(verified, is_complete, driver.now());
            }
            Ok(()) = scope.changed() => {
                if std::mem::replace(&mut view, scope.borrow_and_update().view_hash) != view {
                    rounds.disturb(driver.now());
                }
            }
            () = shared.signals.disturbed.notified() => rounds.disturb(driver.now()),
        }
    }
}

/// Checks all feeds. Returns the versions that are verified now, and whether the round is complete.
async fn round(shared: &Arc<Shared>, verified: BTreeSet<Served>) -> (BTreeSet<Served>, bool) {
    let known = Arc::new((feeds(shared).await, verified));
    let mut nodes = JoinSet::new();
    let peers = shared.driver.sessions().into_iter().map(|session| session.peer.node.clone());
    for node in peers.chain([shared.driver.node.me().node.clone()]) {
        let (shared, known) = (shared.clone(), known.clone());
        nodes.spawn(async move { check_node(&shared, node, &known.0, &known.1).await });
    }
    let answers: Vec<(Served, bool)> = nodes.join_all().await.into_iter().flatten().collect();
    let mut is_complete = true;
    for (partition, feeds) in &known.0 {
        if answers.iter().any(|((answered, _), _)| answered == partition) {
            continue;
        }
        match shared.cache.lacking_edits(*partition).is_empty() {
            true => is_complete = false,
            // The primary may run release 0.1.1, which has no handler.
            false => feeds.iter().for_each(|feed| feed.check()),
        }
    }
    (answers.into_iter().filter(|(_, equal)| *equal).map(|(served, _)| served).collect(), is_complete)
}

/// Returns the feeds by partition, and drops their old messages on the way.
async fn feeds(shared: &Shared) -> Feeds {
    let followers: Vec<_> = shared.followers.lock().values().cloned().collect();
    let mut feeds = Feeds::new();
    for chunk in followers.chunks(4 * LOGS_PER_QUERY) {
        let now = shared.driver.now();
        for feed in chunk.iter().filter_map(|follower| Some(follower.upgrade()?.followed())) {
            feed.expire(now);
            feeds.entry(feed.partition).or_default().push(feed);
        }
        yield_now().await;
    }
    feeds
}

/// Returns the partitions for which `node` has answered, each with `true` if all its feeds are equal to their logs.
async fn check_node(
    shared: &Shared,
    node: NodeId,
    feeds: &Feeds,
    verified: &BTreeSet<Served>,
) -> Vec<(Served, bool)> {
    let mut answers = Vec::new();
    let versions: BTreeMap<PartitionId, u64> = ask(shared, &node, &Query::Versions).await.unwrap_or_default();
    for served in versions {
        let equal = match feeds.get(&served.0) {
            Some(_) if verified.contains(&served) => Some(true),
            Some(feeds) => compare(shared, &node, served.0, feeds).await,
            None => None,
        };
        answers.extend(equal.map(|equal| (served, equal)));
    }
    answers
}

/// Makes the feeds read that differ from their logs on `node`. Returns whether there is none, if the node has answered.
async fn compare(
    shared: &Shared,
    node: &NodeId,
    partition: PartitionId,
    feeds: &[Arc<Followed>],
) -> Option<bool> {
    let longest = feeds.iter().map(|feed| feed.group.as_bytes().len()).max().unwrap_or(0);
    let mut equal = true;
    for chunk in feeds.chunks((BYTES_PER_QUERY / longest.max(1)).clamp(1, LOGS_PER_QUERY)) {
        // A feed without an identity is about to read anyway.
        let with_log =
            |feed: &Arc<Followed>| Some((Bytes::copy_from_slice(feed.group.as_bytes()), feed.identity()?));
        let (asked, logs): (Vec<_>, Vec<_>) = chunk.iter().filter_map(|it| Some((it, with_log(it)?))).unzip();
        let differing: Option<Vec<usize>> = ask(shared, node, &Query::Compare(partition, logs)).await?;
        for feed in differing?.into_iter().filter_map(|index| asked.get(index)) {
            feed.check();
            equal = false;
        }
    }
    Some(equal)
}

async fn ask<T: DeserializeOwned>(shared: &Shared, node: &NodeId, query: &Query) -> Option<T> {
    let (handler, timeout) = (shared.cache.name().to_owned(), shared.config.timeout);
    let reply = requests::request(&shared.driver, node, handler, encode(query).into(), timeout).await.ok()?;
    postcard::from_bytes(&reply).ok()
}
