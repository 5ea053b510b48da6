//! The presence handles. They validate arguments and hold a weak reference, so none keeps its scope running.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_core::Stream;

use super::driver::{begin, command, poll, release, wait};
use super::node::Removal;
use super::queries::until_answered;
use super::types::{
    Count, EntryId, MAX_KEY_LEN, MAX_META_LEN, PresenceError, PresenceEvent, Record, Snapshot, WatchOptions,
};
use crate::driver::Driver;
use crate::driver::missing::add_absent_nodes;
use crate::muster::Muster;
use crate::runtime::coop;
use crate::types::{Group, NodeId};

/// # Presence, history, actors and caches
///
/// These calls need their [Cargo features](crate#cargo-features). The [guide](crate::guide) has a page for each
/// subject.
impl Muster {
    /// Adds an entry for `key` to the [presence](crate::presence) of `group`, until the guard is dropped.
    ///
    /// A key, such as a user id, may have any number of entries on any nodes. Tracking does not join the
    /// group. Once this returns, a list that starts on a connected node contains the entry or names this node
    /// as missing. Only this node's first entry in a group waits for a round trip.
    ///
    /// # Errors
    /// Returns a [`PresenceError`] if the group name, the key ([`MAX_KEY_LEN`]) or the metadata
    /// ([`MAX_META_LEN`]) has an invalid length, if this node is draining, superseded or stopped, or if
    /// discovery or the confirmation takes longer than `join_timeout`.
    ///
    /// # Panics
    /// May panic if it is polled outside a [Tokio runtime](Muster#tokio-runtime) with timers.
    ///
    /// # Cancel safety
    /// This method is cancel safe. Dropping the future removes the entry; watchers may see it join and leave.
    pub async fn track(
        &self,
        group: impl Into<Group>,
        key: impl AsRef<str>,
        meta: impl AsRef<[u8]>,
    ) -> Result<Tracked, PresenceError> {
        let result = self.add_entry(group.into(), key.as_ref(), meta.as_ref()).await;
        // If the caller is cancelled here, the guard removes the entry.
        coop::spend().await;
        result
    }

    async fn add_entry(&self, group: Group, key: &str, meta: &[u8]) -> Result<Tracked, PresenceError> {
        let driver = self.driver();
        group.check(driver.config.max_group_len)?;
        let record = Record::new(checked_key(key)?, checked_meta(meta)?);
        until_discovered(driver).await?;
        if driver.node.with_published(|published| published.draining) {
            return Err(PresenceError::Draining);
        }
        let (group, number) = command(driver, |node| node.track(group, record))?;
        let id = EntryId { owner: self.peer().clone(), number };
        let tracked = Tracked { driver: Arc::downgrade(driver), group: group.clone(), id };
        if wait(driver, number, driver.config.join_timeout, |node| node.is_visible(&group)).await? {
            return Ok(tracked);
        }
        let nodes = command(driver, |node| node.awaited(&group))?;
        Err(PresenceError::Unconfirmed { group, nodes })
    }

    /// Returns a handle that lists, counts or watches the entries of `group`. Creating it sends nothing.
    pub fn presence(&self, group: impl Into<Group>) -> Presence {
        Presence { driver: Arc::downgrade(self.driver()), group: group.into() }
    }
}

pub(super) fn checked_key(key: &str) -> Result<Arc<str>, PresenceError> {
    let given = key.len();
    if (1..=MAX_KEY_LEN).contains(&given) { Ok(key.into()) } else { Err(PresenceError::KeyLength { given }) }
}

fn checked_meta(meta: &[u8]) -> Result<Box<[u8]>, PresenceError> {
    let given = meta.len();
    if given <= MAX_META_LEN { Ok(meta.into()) } else { Err(PresenceError::MetaLength { given }) }
}

/// Waits for the initial discovery. Before it, an empty list would look complete.
pub(super) async fn until_discovered(driver: &Driver) -> Result<(), PresenceError> {
    driver.until_discovered().await.map_err(|waited| PresenceError::NotSettled { waited })?;
    if driver.is_stopped() { Err(PresenceError::Stopped) } else { Ok(()) }
}

/// Waits until every node that may have entries has confirmed that it has sent them to a new watcher.
///
/// After half of `rpc_timeout`, it asks all peers instead of waiting for the node that lists the group's owners (its
/// directory). It gives up on the remaining nodes once no entries arrive for as long again, or after `join_timeout`.
async fn until_started(driver: &Driver, group: &Group, watcher: u64) -> Result<(), PresenceError> {
    let half_timeout = driver.config.rpc_timeout / 2;
    let deadline = driver.now() + driver.config.join_timeout;
    let mut progress = None;
    while !wait(driver, watcher, half_timeout, |node| !node.is_starting(group, watcher)).await? {
        command(driver, |node| {
            let before = progress;
            progress = Some(node.load_progress(group));
            if before.is_none() {
                // A silent directory must not hide the entries of the nodes that do answer.
                node.skip_lookup(group);
            } else if before == progress || driver.now() >= deadline {
                node.finish_round(group, watcher);
            }
        })?;
    }
    Ok(())
}

/// A guard that keeps a presence entry in its group. Created by [`Muster::track`].
///
/// Dropping the guard removes the entry. That never waits, and is safe on any thread, outside a runtime and
/// after the scope has stopped.
#[must_use = "dropping the guard removes the entry"]
pub struct Tracked {
    driver: Weak<Driver>,
    group: Group,
    id: EntryId,
}

impl Tracked {
    /// Returns the id under which lists and watchers report the entry.
    pub fn id(&self) -> &EntryId {
        &self.id
    }

    /// Returns the entry's group.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// Replaces the entry's metadata. Of several updates in quick succession, watchers may see only the last.
    ///
    /// # Errors
    /// Returns a [`PresenceError`] if `meta` is longer than [`MAX_META_LEN`], or if this node is superseded
    /// or stopped.
    pub fn update(&self, meta: impl AsRef<[u8]>) -> Result<(), PresenceError> {
        let meta = checked_meta(meta.as_ref())?;
        let driver = self.driver.upgrade().ok_or(PresenceError::Stopped)?;
        command(&driver, |node| node.update(&self.group, self.id.number, meta))
    }

    /// Removes the entry as a drop does, but watchers skip their [leave delay](crate::guide::presence#leave-delay).
    ///
    /// Call it when a user leaves on purpose, and drop the guard when a connection is lost.
    pub fn leave_now(mut self) {
        self.remove(Removal::Immediate);
    }

    /// Removes the entry. It takes the handle to the driver, so the drop after `leave_now` does nothing.
    fn remove(&mut self, removal: Removal) {
        if let Some(driver) = std::mem::take(&mut self.driver).upgrade() {
            release(&driver, self.id.number, |node| node.untrack(&self.group, self.id.number, removal));
        }
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.remove(Removal::Delayed);
    }
}

impl fmt::Debug for Tracked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracked").field("group", &self.group).field("id", &self.id).finish()
    }
}

/// Reads the presence of one group. Created by [`Muster::presence`].
///
/// Each call asks the nodes that have entries, so it reflects every `track`, update and drop that finished
/// before it began. It waits for a silent node for `rpc_timeout`, for a suspect one not at all, and for a
/// large transfer for up to `join_timeout`. Nodes that did not answer are named in the result and do not fail
/// the call.
#[derive(Clone)]
pub struct Presence {
    driver: Weak<Driver>,
    pub(super) group: Group,
}

impl Presence {
    /// Checks the group's name, and returns the driver once discovery has finished.
    pub(super) async fn discovered_driver(&self) -> Result<Arc<Driver>, PresenceError> {
        let driver = self.driver.upgrade().ok_or(PresenceError::Stopped)?;
        self.group.check(driver.config.max_group_len)?;
        until_discovered(&driver).await?;
        Ok(driver)
    }

    /// Returns the group's entries on all nodes.
    ///
    /// # Errors
    /// The same as [`Presence::watch`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn list(&self) -> Result<Snapshot, PresenceError> {
        self.watch().await?.first_snapshot()
    }

    /// Does the same, but returns `None` without copying the entries if there are more than `max_entries`.
    #[cfg(feature = "centrifuge")]
    pub(crate) async fn list_up_to(&self, max_entries: usize) -> Result<Option<Snapshot>, PresenceError> {
        let watcher = self.watch().await?;
        (watcher.count()?.entries <= max_entries).then(|| watcher.first_snapshot()).transpose()
    }

    /// Counts the group's entries and distinct keys on all nodes.
    ///
    /// Unless this node watches the group, this transfers the entries as [`Presence::list`] does.
    /// [`Presence::count_entries`] transfers none.
    ///
    /// # Errors
    /// The same as [`Presence::watch`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn count(&self) -> Result<Count, PresenceError> {
        self.watch().await?.count()
    }

    /// Starts watching the group. The watcher yields a snapshot, and then the changes to it.
    ///
    /// A node's watchers of a group share a replica. So when this returns, the older ones too can read the changes
    /// that finished before the call. A server that encodes one watcher's events for many clients can start and drop a
    /// watcher to bring that one up to date for a new client; an unread watcher copies no entries.
    ///
    /// # Errors
    /// Returns a [`PresenceError`] if the group name is invalid, if this node is superseded or stopped, or if
    /// its initial discovery takes longer than `join_timeout`.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn watch(&self) -> Result<Watcher, PresenceError> {
        self.watch_with(WatchOptions::default()).await
    }

    /// Starts watching the group, with a [leave delay](crate::guide::presence#leave-delay).
    ///
    /// # Errors
    /// The same as [`Presence::watch`], and [`PresenceError::LeaveDelay`] if the delay is too long.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn watch_with(&self, options: WatchOptions) -> Result<Watcher, PresenceError> {
        let group = &self.group;
        let delay = options.checked_delay()?;
        let driver = self.discovered_driver().await?;
        let (number, unasked) = begin(&driver, |node| node.watch(group, delay))?;
        let watcher = Watcher { driver: self.driver.clone(), group: group.clone(), number, unasked };
        until_started(&driver, group, number).await?;
        // Fetches the entries whose leave other nodes still delay. This follows the wait above, so that those nodes
        // have seen the leaves that this node's snapshot reflects.
        if let Some(query) = command(&driver, |node| node.recall(group, delay))? {
            until_answered(&driver, number, query).await?;
        }
        Ok(watcher)
    }
}

impl fmt::Debug for Presence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Presence").field("group", &self.group).finish()
    }
}

/// A stream of the changes to a group's presence. Created by [`Presence::watch`].
///
/// The first event is a [`PresenceEvent::Snapshot`], and each diff applies to the state before it. A watcher
/// that falls 1 MiB of diffs behind gets a new snapshot in their place, so it never slows a sender down. The
/// stream ends when this node is stopped or superseded.
#[must_use = "dropping the watcher stops watching"]
pub struct Watcher {
    pub(super) driver: Weak<Driver>,
    group: Group,
    pub(super) number: u64,
    /// The nodes that were out of reach when the watcher began, until its first snapshot has named them.
    unasked: Vec<NodeId>,
}

impl Watcher {
    /// Returns the watched group.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// Waits for the next event. Returns `None` once this node is stopped or superseded.
    ///
    /// # Cancel safety
    /// This method is cancel safe: no event is lost if the future is dropped.
    pub async fn recv(&mut self) -> Option<PresenceEvent> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the next event if there is one, without waiting.
    pub fn try_recv(&mut self) -> Option<PresenceEvent> {
        let driver = self.driver.upgrade()?;
        let polled = command(&driver, |node| node.poll_event(&self.group, self.number)).ok()?;
        polled.map(|event| self.with_absent_nodes(&driver, event))
    }

    fn first_snapshot(mut self) -> Result<Snapshot, PresenceError> {
        match self.try_recv() {
            Some(PresenceEvent::Snapshot(snapshot)) => Ok(snapshot),
            _ => Err(PresenceError::Stopped),
        }
    }

    /// Counts the entries, before the first snapshot has been taken.
    fn count(&self) -> Result<Count, PresenceError> {
        let driver = self.driver.upgrade().ok_or(PresenceError::Stopped)?;
        let count = command(&driver, |node| node.count(&self.group, self.number))?;
        let mut count = count.ok_or(PresenceError::Stopped)?;
        count.missing.extend_from_slice(&self.unasked);
        add_absent_nodes(&driver, &mut count.missing);
        Ok(count)
    }

    /// Adds the nodes that have vanished, and may still be running, to a snapshot's `missing`. The presence protocol knows
    /// only the nodes that it or a peer is connected to.
    fn with_absent_nodes(&mut self, driver: &Driver, mut event: PresenceEvent) -> PresenceEvent {
        if let PresenceEvent::Snapshot(snapshot) = &mut event {
            snapshot.missing.extend(std::mem::take(&mut self.unasked));
            add_absent_nodes(driver, &mut snapshot.missing);
        }
        event
    }
}

impl Stream for Watcher {
    type Item = PresenceEvent;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<PresenceEvent>> {
        let Some(driver) = self.driver.upgrade() else { return Poll::Ready(None) };
        let event = coop::poll_next(context, |context| {
            poll(&driver, self.number, context, |node| node.poll_event(&self.group, self.number))
        });
        event.map(|event| Some(self.with_absent_nodes(&driver, event.ok()?)))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        if let Some(driver) = self.driver.upgrade() {
            release(&driver, self.number, |node| node.unwatch(&self.group, self.number));
        }
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").field("group", &self.group).finish()
    }
}
