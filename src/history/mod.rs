//! Ordered groups that subscribers can resume.
//!
//! Open a [`History`] with [`Muster::history`]. [`History::publish`] stores a message under a [`Position`]
//! and then broadcasts it. A [`HistorySubscription`] yields a group's messages in order from any position,
//! fills holes by itself, and yields a [`Reset`] where it cannot. See the [guide](crate::guide::history).
//!
//! # Examples
//! ```
//! # use muster_router::{Muster, transport::memory::Network};
//! use muster_router::history::{HistoryEvent, Start};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let muster = Muster::builder("chat").transport(Network::new().node("a")).start().await?;
//! let history = muster.history("rooms").await?;
//! let seen = history.publish("lobby", "first").await?;
//! history.publish("lobby", "second").await?;
//!
//! let mut lobby = history.subscribe("lobby", Start::After(seen)).await?;
//! assert!(matches!(lobby.recv().await, Some(HistoryEvent::Message(m)) if m.payload() == "second"));
//! # Ok(())
//! # }
//! ```

// `cache::operation::log` stores the messages, `publisher` appends and broadcasts them, and `follower` runs
// one sans-IO `feed` per group, which each subscription reads with its own `cursor`. After a network split,
// `sweeper` starts the merges. `checker` finds the feeds that have missed something, `edits` removes
// messages, `pages` reads backwards, and `groups` lists the groups.
mod checker;
mod config;
mod cursor;
mod edits;
mod error;
mod event;
mod extension;
mod feed;
mod follower;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod groups;
mod interval;
mod notice;
mod pages;
mod position;
mod publisher;
mod queues;
mod rounds;
pub(crate) mod rules;
mod shared;
mod subscription;
mod sweeper;
mod window;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::cache::operation::log::Edit;
use crate::cache::{CacheError, CacheNotReady, CacheStats};
use crate::coop;
use crate::driver::random_seed;
use crate::muster::Muster;
use crate::types::Group;

pub use config::HistoryConfig;
use cursor::Cursor;
pub use error::HistoryError;
pub use event::{HistoryEvent, HistoryMessage, HistoryPage, Reset, ResetCause, Start};
pub(crate) use extension::Histories;
pub use groups::HistoryGroups;
pub use position::{ParsePositionError, Position};
use shared::Shared;
pub use subscription::HistorySubscription;

/// The maximum size of a payload, in bytes. A smaller [`HistoryConfig::max_bytes`] lowers it.
pub const MAX_PAYLOAD_LEN: usize = 1 << 20;
/// The maximum size of an idempotency key, in bytes.
pub const MAX_KEY_LEN: usize = 255;

/// A handle to a named set of ordered groups, shared by all nodes that open it.
///
/// Created by [`Muster::history`]. The handle is cheap to clone, and does not keep the scope running. Its
/// groups are separate from those of other histories and of [`Muster::broadcast`].
#[derive(Clone)]
pub struct History(Arc<Shared>);

impl Muster {
    /// Opens a history on this node, which then stores a share of its messages until the scope stops.
    ///
    /// Pass a name or a [`HistoryConfig`], the same on every node.
    ///
    /// # Errors
    /// * [`HistoryError::Config`] if an option is invalid.
    /// * [`HistoryError::Cache`] if the history is open with other options, or the scope is draining or has
    ///   stopped.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it completes on its first poll.
    pub async fn history(&self, config: impl Into<HistoryConfig>) -> Result<History, HistoryError> {
        let config = config.into();
        config.validate()?;
        let cache = self.cache(config.cache_config()).await?;
        let new = Arc::new(Shared::new(self.driver().clone(), cache.clone(), config.clone()));
        let shared = cache.attach(&new);
        let is_first_handle = Arc::ptr_eq(&shared, &new);
        if is_first_handle && let Some(histories) = self.driver().extension::<Histories>() {
            histories.start_sweeper(&shared);
            histories.serve(self.driver(), &cache);
        }
        match shared.config.retention_difference(&config) {
            None => Ok(History(shared)),
            Some((option, open, given)) => {
                Err(CacheError::AlreadyOpen { name: cache.name().into(), option: option.into(), open, given }
                    .into())
            }
        }
    }
}

impl History {
    /// Returns the options that the history was opened with.
    pub fn config(&self) -> &HistoryConfig {
        &self.0.config
    }

    /// Returns the counters of the cache that stores the history, on this node. Its reads count as `writes`.
    pub fn stats(&self) -> CacheStats {
        self.0.cache.stats()
    }

    /// Waits until all messages have their full number of replicas. Other calls need not wait for this.
    ///
    /// # Errors
    /// Returns [`CacheNotReady`] if `timeout` elapses or the scope stops.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it only observes state.
    pub async fn until_ready(&self, timeout: Duration) -> Result<(), CacheNotReady> {
        self.0.cache.until_ready(timeout).await
    }

    /// Appends `payload` to `group`, and returns its position once a majority of the replicas has it.
    ///
    /// The call retries through a change of primary, without appending twice. It does not wait for the
    /// subscribers. Concurrent calls on one node are appended in the order of their first poll, and
    /// [`Muster::drain`] waits for them.
    ///
    /// If this node's side of a network split loses, the message gets another position after the heal; see
    /// [`HistoryMessage::former_position`].
    ///
    /// # Errors
    /// * [`HistoryError::Name`] or [`HistoryError::PayloadTooLarge`] if an argument is invalid.
    /// * [`HistoryError::Cache`] if the group is unavailable for [`HistoryConfig::timeout`] or the scope
    ///   stops. [`HistoryError::applied`] says whether the message may have been appended.
    /// * [`HistoryError::Superseded`] if another process has taken over this node's name.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message is either not appended, or appended and delivered in the
    /// background. Use [`History::publish_once`] to repeat the call safely.
    pub async fn publish(
        &self,
        group: impl Into<Group>,
        payload: impl Into<Bytes>,
    ) -> Result<Position, HistoryError> {
        publisher::publish(&self.0, group.into(), None, payload.into()).await
    }

    /// Publishes like [`History::publish`], unless a message with this idempotency key was appended to
    /// `group` within [`HistoryConfig::idempotency_window`]. Then it returns the position of that message,
    /// whatever its payload.
    ///
    /// # Errors
    /// Returns [`HistoryError::KeyLength`] unless the key has 1 to [`MAX_KEY_LEN`] bytes, and otherwise the
    /// same errors as [`History::publish`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may or may not be appended. Repeat the call, on any node, with
    /// the same key.
    pub async fn publish_once(
        &self,
        group: impl Into<Group>,
        key: impl AsRef<[u8]>,
        payload: impl Into<Bytes>,
    ) -> Result<Position, HistoryError> {
        let key = key.as_ref();
        if !(1..=MAX_KEY_LEN).contains(&key.len()) {
            return Err(HistoryError::KeyLength { given: key.len(), max: MAX_KEY_LEN });
        }
        let key = Bytes::copy_from_slice(key);
        publisher::publish(&self.0, group.into(), Some(key), payload.into()).await
    }

    /// Subscribes to the messages of `group`, beginning at `start`.
    ///
    /// A position that is no longer available is not an error: the subscription begins with a [`Reset`].
    ///
    /// # Errors
    /// * [`HistoryError::Name`] or [`HistoryError::ForeignPosition`] if an argument is invalid.
    /// * [`HistoryError::Join`] if this node cannot join the group.
    /// * [`HistoryError::Cache`] if the group is unavailable for [`HistoryConfig::timeout`] or the scope
    ///   stops.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped, no subscription remains.
    pub async fn subscribe(
        &self,
        group: impl Into<Group>,
        start: Start,
    ) -> Result<HistorySubscription, HistoryError> {
        let group = group.into();
        let tag = self.0.check(&group, start)?;
        let follower = follower::attach(&self.0, &group);
        let cursor = match start {
            Start::After(position) if follower.is_following() => Cursor::after(position, self.0.config.rules),
            _ => Cursor::new(start, tag, &*follower.extent().await?, self.0.config.rules),
        };
        coop::spend().await;
        Ok(HistorySubscription::new(follower, cursor))
    }

    /// Reads up to `limit` stored messages of `group`, beginning at `start`, without subscribing.
    ///
    /// # Errors
    /// * [`HistoryError::Name`] or [`HistoryError::ForeignPosition`] if an argument is invalid.
    /// * [`HistoryError::Cache`] if the group is unavailable for [`HistoryConfig::timeout`] or the scope
    ///   stops.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it changes no message.
    pub async fn read(
        &self,
        group: impl Into<Group>,
        start: Start,
        limit: usize,
    ) -> Result<HistoryPage, HistoryError> {
        let group = group.into();
        let tag = self.0.check(&group, start)?;
        let from = if let Start::After(position) = start { position.mark.next() } else { u64::MAX };
        let mut page = self.0.read(&group, from).await?;
        let mut cursor = Cursor::new(start, tag, &page, self.0.config.rules);
        let mut reset = None;
        let mut messages = Vec::new();
        let mut next = cursor.position();
        // Messages that arrive meanwhile are left to the next call, so the retention limits bound the result.
        let last = page.extent.last;
        while messages.len() < limit {
            match cursor.next_in(&page) {
                Some(HistoryEvent::Message(message)) => messages.push(message),
                Some(HistoryEvent::Reset(_)) if !messages.is_empty() => break,
                Some(HistoryEvent::Reset(new)) => reset = Some(new.following(reset)),
                None if cursor.mark().offset >= last.min(page.extent.last) => {
                    next = cursor.position();
                    break;
                }
                None => page = self.0.read(&group, cursor.mark().next()).await?,
            }
            next = cursor.position();
        }
        Ok(HistoryPage { reset, messages, next, has_more: next.mark != page.extent.end() })
    }

    /// Reads up to `limit` messages of `group` that directly precede the one at `position`, oldest first.
    ///
    /// To scroll back, pass the position of the oldest message shown, and then each page's
    /// [`next`](HistoryPage::next) while it [`has_more`](HistoryPage::has_more). New messages do not shift the pages.
    ///
    /// The last page has a [`Trimmed`](ResetCause::Trimmed) reset unless it reaches the group's first message. A
    /// position that is not in the history gives an empty page with a [`Lost`](ResetCause::Lost) reset.
    ///
    /// # Errors
    /// The same as [`History::read`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: it changes no message.
    pub async fn read_before(
        &self,
        group: impl Into<Group>,
        position: Position,
        limit: usize,
    ) -> Result<HistoryPage, HistoryError> {
        let group = group.into();
        self.0.check(&group, Start::After(position))?;
        Ok(pages::read_before(&self.0, &group, position, limit).await?)
    }

    /// Returns a stream of the groups that have been published to, on any node.
    ///
    /// A group stays listed after its messages have expired, for as long as its positions resume: until it is
    /// [cleared](History::clear) or evicted as a whole, or has had no message for `max_age` plus 7 days. Subscribing to a
    /// group or reading it does not list it. The stream reads about 256 KiB at a time, and no messages.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("chat").transport(Network::new().node("a")).start().await?;
    /// let history = muster.history("rooms").await?;
    /// history.publish("lobby", "hello").await?;
    /// let mut groups = history.groups();
    /// while let Some(group) = groups.recv().await {
    ///     assert_eq!(group?.as_bytes(), b"lobby");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn groups(&self) -> HistoryGroups {
        HistoryGroups::new(self.0.clone())
    }

    /// Removes the message at `position` from the replicas and from the buffers of all subscribers.
    ///
    /// Readers skip it without a reset, and those that have already received it are not told. `position` can also
    /// be one that the message had before a network split healed. See the [guide](crate::guide::history#removing-messages).
    ///
    /// Returns `true` if the message is removed, by this call or an earlier one, and `false` if the group does not
    /// hold it. If another side of a split holds it, it is removed there at the heal in both cases.
    ///
    /// # Errors
    /// * [`HistoryError::Name`] or [`HistoryError::ForeignPosition`] if an argument is invalid.
    /// * [`HistoryError::Cache`] with [`CacheError::NeedsUpgrade`], which names the nodes, while a node of release
    ///   0.1.1 has the history open.
    /// * [`HistoryError::Cache`] or [`HistoryError::Superseded`], as for [`History::publish`].
    ///
    /// # Cancel safety
    /// After its first poll, the removal continues in the background. It is safe to repeat.
    pub async fn remove(&self, group: impl Into<Group>, position: Position) -> Result<bool, HistoryError> {
        let group = group.into();
        self.0.check(&group, Start::After(position))?;
        edits::apply(&self.0, group, Edit::Remove(position.mark)).await
    }

    /// Removes all messages of `group`, whose offsets then start again at 1.
    ///
    /// Every subscriber, and every reader that resumes from an earlier position, gets a
    /// [`Lost`](ResetCause::Lost) reset and then the later messages. Idempotency keys stay in use.
    ///
    /// # Errors
    /// The same as [`History::remove`].
    ///
    /// # Cancel safety
    /// After its first poll, the call continues in the background. Repeating it also removes the messages that were
    /// published in between.
    pub async fn clear(&self, group: impl Into<Group>) -> Result<(), HistoryError> {
        let group = group.into();
        self.0.check(&group, Start::Now)?;
        edits::apply(&self.0, group, Edit::Clear(random_seed())).await.map(drop)
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.0.driver.node.me();
        f.debug_struct("History").field("name", &self.0.config.name).field("node", node).finish()
    }
}

#[cfg(test)]
mod tests {
    mod golden;
}
