//! The presence calls that are built on queries: look-ups, counts and the stream of group events.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_core::Stream;

use super::api::{Presence, checked_key, until_discovered};
use super::driver::{begin, command, poll, release, wait};
use super::node::message::Question;
use super::node::{Node, Outcome};
use super::types::{Entry, EntryCount, GroupEvent, PresenceError, Snapshot, WatchOptions};
use crate::driver::Driver;
use crate::muster::Muster;
use crate::runtime::coop;

/// Waits for the end of `query`, and ends it after `rpc_timeout`. The node wakes the caller as `number`.
pub(super) async fn until_answered(driver: &Driver, number: u64, query: u64) -> Result<(), PresenceError> {
    // The query first asks the group's directory which nodes have entries. If that node is silent for half of the time,
    // the query asks all nodes, so that it does not miss those that do answer.
    for on_timeout in [Node::ask_all, Node::finish_query] {
        if wait(driver, number, driver.config.rpc_timeout / 2, |node| !node.is_asking(query)).await? {
            break;
        }
        command(driver, |node| on_timeout(node, query))?;
    }
    Ok(())
}

/// A query of the application. Dropping it cancels the query.
struct OpenQuery<'a> {
    driver: &'a Driver,
    query: u64,
}

impl OpenQuery<'_> {
    /// Waits for the combined replies.
    async fn outcome(self) -> Result<Outcome, PresenceError> {
        until_answered(self.driver, self.query, self.query).await?;
        command(self.driver, |node| node.take_outcome(self.query))?.ok_or(PresenceError::Stopped)
    }
}

impl Drop for OpenQuery<'_> {
    fn drop(&mut self) {
        release(self.driver, self.query, |node| drop(node.take_outcome(self.query)));
    }
}

impl Presence {
    /// Returns the entries of one key on all nodes, and transfers no others. The key is online if there are any.
    ///
    /// # Errors
    /// The same as [`Presence::count_entries`], and [`PresenceError::KeyLength`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn get(&self, key: impl AsRef<str>) -> Result<Snapshot, PresenceError> {
        let outcome = self.ask(Question::Key { key: checked_key(key.as_ref())?, after: 0 }).await?;
        let mut entries: Vec<Entry> = outcome.entries.into_iter().map(|(entry, _)| entry).collect();
        entries.sort_by(|a, b| a.id().cmp(b.id()));
        Ok(Snapshot { entries, missing: outcome.missing.into_iter().collect() })
    }

    /// Counts the group's entries on all nodes, without transferring them.
    ///
    /// # Errors
    /// The same as [`Presence::watch`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn count_entries(&self) -> Result<EntryCount, PresenceError> {
        let Outcome { count, missing, .. } = self.ask(Question::Count).await?;
        Ok(EntryCount {
            entries: count.try_into().unwrap_or(usize::MAX),
            missing: missing.into_iter().collect(),
        })
    }

    /// Puts a question to every node that may have entries of the group, and combines the replies. Vanished nodes count
    /// as missing.
    async fn ask(&self, question: Question) -> Result<Outcome, PresenceError> {
        let driver = self.discovered_driver().await?;
        let (query, unasked) = begin(&driver, |node| node.query(&self.group, question))?;
        let mut outcome = OpenQuery { driver: &driver, query }.outcome().await?;
        outcome.missing.extend(driver.absent_peers().into_iter().map(|peer| peer.node).chain(unasked));
        Ok(outcome)
    }
}

impl Muster {
    /// Opens this node's stream of the groups that get their first presence entry or lose their last, anywhere in
    /// the cluster.
    ///
    /// The nodes that have a stream share the groups, and each change is reported on one of them, at least once.
    /// Open one on every node. The [module documentation](crate::presence#group-events) has the guarantees.
    ///
    /// A group is vacated as soon as it is empty, as during a page refresh. To close rooms, give
    /// [`Muster::watch_groups_with`] a leave delay.
    ///
    /// # Errors
    /// Returns a [`PresenceError`] if this node already has a stream, if it is superseded or stopped, or if its
    /// initial discovery takes longer than `join_timeout`.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn watch_groups(&self) -> Result<GroupWatcher, PresenceError> {
        self.watch_groups_with(WatchOptions::default()).await
    }

    /// Opens the stream of [`Muster::watch_groups`], which reports a group as vacated only once it has been empty
    /// for the [leave delay](WatchOptions::leave_delay). A group that fills again sooner reports neither change.
    ///
    /// Use the same delay on all nodes: a group gets that of the node that reports it.
    ///
    /// # Errors
    /// The same as [`Muster::watch_groups`], and [`PresenceError::LeaveDelay`] if the delay is too long.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn watch_groups_with(&self, options: WatchOptions) -> Result<GroupWatcher, PresenceError> {
        let delay = options.checked_delay()?;
        let driver = self.driver();
        until_discovered(driver).await?;
        let opened = command(driver, |node| node.listen(delay))?;
        let (number, query) = opened.ok_or(PresenceError::AlreadyWatching)?;
        let watcher = GroupWatcher { driver: Arc::downgrade(driver), number };
        OpenQuery { driver, query }.outcome().await?;
        Ok(watcher)
    }
}

/// A stream of this node's share of the cluster's [`GroupEvent`]s. Created by [`Muster::watch_groups`].
///
/// A `Vacated` event counts as handled when the stream is polled again or dropped. If this node stops before that,
/// another node repeats it. The stream ends when this node is stopped or superseded.
#[must_use = "dropping the watcher passes its groups to other nodes"]
pub struct GroupWatcher {
    driver: Weak<Driver>,
    number: u64,
}

impl GroupWatcher {
    /// Waits for the next event. Returns `None` once this node is stopped or superseded.
    ///
    /// # Cancel safety
    /// This method is cancel safe: no event is lost if the future is dropped.
    pub async fn recv(&mut self) -> Option<GroupEvent> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for GroupWatcher {
    type Item = GroupEvent;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<GroupEvent>> {
        let Some(driver) = self.driver.upgrade() else { return Poll::Ready(None) };
        let event =
            coop::poll_next(context, |context| poll(&driver, self.number, context, Node::poll_group_event));
        event.map(Result::ok)
    }
}

impl Drop for GroupWatcher {
    fn drop(&mut self) {
        if let Some(driver) = self.driver.upgrade() {
            release(&driver, self.number, Node::unlisten);
        }
    }
}

impl fmt::Debug for GroupWatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupWatcher").finish_non_exhaustive()
    }
}
