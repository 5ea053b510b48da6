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
//! let mut lobby = history.subscribe("lobby", Start::Now).await?;
//! history.publish("lobby", "first").await?;
//! let seen = lobby.recv().await.ok_or("closed")?.position();
//! drop(lobby); // The client disconnects, and misses the next message.
//! history.publish("lobby", "second").await?;
//!
//! let mut lobby = history.subscribe("lobby", Start::After(seen)).await?;
//! assert!(matches!(lobby.recv().await, Some(HistoryEvent::Message(m)) if m.payload() == "second"));
//! # Ok(())
//! # }
//! ```
//!
//! # Resets
//!
//! A position consists of an offset, counted from 1 in each group, and an *epoch*, which identifies the primary that
//! assigned it.
//!
//! | event | subscribers get |
//! |---|---|
//! | a node joins, drains or restarts in order | every message |
//! | one node crashes, also repeatedly or between append and broadcast | every message |
//! | a node is cut off, or a subscriber reads slowly | every message that is still retained |
//! | the next messages were trimmed, have expired or were evicted | `Trimmed`, and then the messages after them |
//! | the group is cleared, all its replicas are lost, or it is evicted as a whole | `Lost`, and then the new messages |
//! | a group has had no message for `max_age` plus 7 days | `Lost` |
//! | [two sides](#network-splits) have both published to a group | every message of both; on the losing side, first `Lost` |
//!
//! **Losing one node or link.** A publish needs more than half of its group's replicas, which by default is both. It
//! therefore waits until the cluster has dropped a failed one: over TCP 2.2 s after a crash (`reconnect_grace`), and
//! 3 s after silence (`ping_timeout`). Plain broadcasts do not wait for that.
//!
//! **Losing several nodes.** A group whose replicas are all absent is unavailable until their nodes return, restart or
//! are [replaced](crate::guide::failures#recovering-without-a-majority), also with `expected_nodes`. Only a majority
//! accepts replacements by default. Unless the nodes have returned, it then continues empty. Calls fail with a
//! retryable error meanwhile, and subscribers wait.
//!
//! # Removals
//!
//! These rules apply to [`History::remove`] and [`History::clear`]:
//!
//! * **Other nodes** stop serving the message from their buffers when the call's broadcast reaches them, for which the
//!   call waits up to 1 s. A node that is cut off does so after the heal.
//! * **A removed message keeps its offset**, but no longer counts against `max_messages` and `max_bytes`.
//! * **Idempotency keys** stay in use, so a retry brings back no removed or cleared message.
//! * **Memory is released, not overwritten.** A replica's replication log can keep the original write until later
//!   writes replace it. No call reads it from there.
//!
//! # Network splits
//!
//! A side without the [majority](crate::guide::failures#the-majority) refuses to publish, edit and subscribe, and its
//! subscribers wait. So no position changes at the heal.
//!
//! Two sides both publish only with [`require_majority(false)`](crate::guide::failures#letting-a-minority-serve), after
//! a minority has been [made the majority](crate::guide::failures#recovering-without-a-majority) while the other side
//! still runs, or as two clusters. Each then has an epoch of its own, and a side without a replica of a group starts an
//! empty log. **After the heal, the losing side's messages are appended behind the winner's: once each, and in their
//! order.** The group needs no publisher or reader for that, and calls to it wait until its partition is merged.
//!
//! ```text
//! majority   1 2 3 a b                 after the heal   1 2 3 a b x y z
//! minority   1 2 3 x y z
//! ```
//!
//! The majority wins. If no side is the majority, any of them can. A side that has published nothing to a group follows
//! the other side's log if that continues its own, and then no subscriber gets a reset. If the winning side has started
//! an empty log, the merge also appends the messages from before the split, so they follow the messages that the winning
//! side has published since.
//!
//! | subscriber | receives after the heal |
//! |---|---|
//! | on the winning side | `x y z`, like any other messages |
//! | on a losing side | `Lost`, back to `3`, and then `a b x y z` |
//!
//! A moved message has a new position, and [`former_position`](crate::history::HistoryMessage::former_position) returns
//! its first one. Resuming from a former position gives `Lost`. The merge continues through a crash of the primary and
//! through another split.
//!
//! * **Idempotency keys** count across the sides. If both have used a key within `idempotency_window`, only the
//!   winner's message remains. So does the winner's copy of a publish that was in flight and reached both sides. That
//!   copy has no former position, although the losing side may have acknowledged it at another. Such a publish can
//!   appear twice only if the winner has already trimmed or evicted its copy.
//! * **Retention** applies to the merged log, so moved messages can push older ones out. A moved message expires at its
//!   original time, or with the message before it if that is later.
//! * **A removal** on any side applies to every copy of its message after the heal. `remove` also accepts a former
//!   position, and a position from another side. A full side forgets a group's removals and clears if it evicts that
//!   group as a whole, and the heal can then restore their messages.
//! * **A clear** on any side also removes the messages that other sides published before it, and their retries. The
//!   nodes' clocks decide that order, to within a few network delays. The subscribers of both sides get `Lost`.
//! * **A publish, removal or clear with an unknown outcome** may take effect only after the heal.
//!
//! An acknowledged message is still lost in these cases:
//!
//! | cause | reported by |
//! |---|---|
//! | every replica crashes, such as a cut-off node before the merge | `data_losses` and a warning, if a partition continues without its replicas; the end of a side that never returns cannot be detected |
//! | it is trimmed, expires or is evicted before the merge | `messages_lost` and a warning, unless the group was evicted as a whole |
//!
//! The counters are in [`History::stats`](crate::history::History::stats), next to `messages_reappended`. The primary
//! counts, so add them up over all nodes. A step that a new primary repeats counts twice.
//!
//! If only the link between two nodes is down, calls on either of them fail for the groups that the other one serves,
//! and their subscribers of those groups catch up when it returns.
//!
//! # Limits
//!
//! A node normally uses two thirds of [`max_memory`](HistoryConfig#structfield.max_memory). It uses all of it for ten
//! minutes after a node has joined or left, and while it holds every group, as in a cluster of two.
//!
//! * **A full node evicts** the oldest messages of the groups with the highest product of size and age, on all replicas.
//!   A flood of groups with one message or none mostly evicts itself. The guide has a
//!   [formula](crate::guide::history#sizing) for how long messages then stay.
//! * **An empty group** can be evicted as a whole, after which its positions give `Lost`. Those with subscribers go last.
//! * **Idempotency keys** are never evicted. They can take a quarter of the memory in use, at 55 bytes each. Beyond
//!   that, new ones get [`HistoryError::TooManyKeys`].
//! * **A WebSocket user** has a share of the [messages](HistoryError::TooManyGroups) and one of the keys.
//! * **Apart from `max_memory`**, a node queues up to 64 MiB of publishes, and further calls wait up to their timeout.
//!   It buffers up to 1 MiB of each group with local subscribers, and 64 MiB for all histories. Beyond that, subscribers
//!   read the history again.
//! * **A group retains the messages of up to 10,240 epochs**, so the default `max_messages` is always reached first.
//!
//! Names of groups that begin with the bytes `\xffhistory\0`, and of caches that begin with `muster.history/`, are
//! reserved. They appear in events, metrics and readiness reports.
//!
//! # Storage and traffic
//!
//! **Appending.** Each group has one *log* in one of 64 partitions, which are replicated like those of a cache. The
//! partition's primary appends in one step, at a cost that does not depend on the length of the history. It opens a new
//! epoch with a group's first publish after a change of the replicas, so two primaries never assign the same position.
//! As in Raft, each epoch continues one earlier position, so a single position identifies everything before it. The
//! primary's options decide what a log retains.
//!
//! **Reading.** A read is confirmed by the replicas like a write, so it shows no message that a crash could undo. It
//! returns a *page* of up to 256 messages and 256 KiB. For its subscribers, a node fetches up to four pages at a time
//! from each partition.
//!
//! **Merging.** After a split, a replica of the losing side offers the logs that it has written to the primary. That
//! appends their messages in steps, and each step records in the winner's log how far it has come. A message keeps the
//! identity of its first append, by which a step skips those that the winner already has.
//!
//! **Removing.** The primary deletes the message, and remembers the removal for twice `max_age`, for later merges. For
//! a position that is not in the group, it scans the group's messages. Each page carries a stamp of the last edit, and a
//! node drops its buffers when that changes.
//!
//! **Following.** A node joins a group once, however many subscribers it has, and they share its reads. Each broadcast
//! names the position before it. The node reads a group's history when a missing broadcast is 20 ms late, and after an
//! edit or a known gap.
//!
//! **Checking.** After a possible gap or a change of the view, again 0.5 s, 2.5 s and 10.5 s later, and every 30 s
//! otherwise, a node asks each node for the versions of its partitions. Where one has changed, it asks the primary
//! which groups have. It has the primary compare the positions of those groups, and of the groups that it has itself
//! advanced, with their logs, 512 in a request, and reads only the groups that differ. A quiet group therefore causes
//! no traffic, whatever is published to other groups. It costs its name and position in a check once a day, and if the
//! primary cannot tell what has changed: in a new epoch, after the eviction of an empty group in its partition, or after
//! writes to more than about 250 of the partition's groups since the last check.
//!
//! **Beside a node of release 0.2.0**, a history stores, merges and evicts as that release does. See the
//! [upgrade guide](crate::guide::upgrade#histories).

// `cache::logs` stores the messages, `publisher` appends and broadcasts them, and `follower` runs
// one sans-IO `feed` per group, which each subscription reads with its own `cursor`. `sweeper` announces merges,
// and imports the logs of release 0.2.0. `checker` finds the feeds that have missed something, `edits` removes
// messages, `pages` and `excerpt` read ranges of them, and `groups` lists the groups. `buffers` limits the
// memory of all feeds, and `shares` that of each client's messages and idempotency keys.
//
// Terms, beside those of `cache::logs`, such as mark, extent, edit and stamp:
//
// * A group's *log* holds its messages in the cache. An *append* stores a *batch* of them, and a *page* is the result
//   of one read.
// * A *notice* is the broadcast that follows a change of a log. That of an append carries the batch. A *hole* is a
//   range of messages whose notice has not arrived.
// * A *feed* is the state that a group's subscribers on one node share. Its *window* buffers the newest
//   messages, and its *follower*, or driver, runs its reads and timers. Its *identity* is the mark and
//   the last edit that it has reached.
// * A *round* compares a node's feeds with their logs. A *checkpoint* is a partition's version at its last comparison.
mod buffers;
mod checker;
mod config;
mod cursor;
mod drafts;
mod edits;
mod error;
mod event;
#[cfg(feature = "centrifuge")]
mod excerpt;
mod extension;
mod feed;
mod follower;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod groups;
mod interval;
mod new_message;
mod notice;
mod pages;
mod position;
mod publisher;
mod queues;
mod rounds;
pub(crate) mod rules;
mod shared;
#[cfg(feature = "websocket")]
mod shares;
mod subscription;
mod sweeper;
mod window;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::cache::logs::Edit;
#[cfg(feature = "centrifuge")]
pub(crate) use crate::cache::logs::Mark;
use crate::cache::{CacheError, CacheNotReady, CacheStats};
use crate::driver::random_seed;
use crate::muster::Muster;
use crate::runtime::coop;
use crate::types::Group;

pub use config::HistoryConfig;
use cursor::Cursor;
pub(crate) use drafts::Drafts;
pub use error::HistoryError;
pub use event::{HistoryEvent, HistoryMessage, HistoryPage, Published, Reset, ResetCause, Start};
#[cfg(feature = "centrifuge")]
pub(crate) use excerpt::{Excerpt, PageLimit, Range};
pub(crate) use extension::Histories;
pub use groups::HistoryGroups;
pub use new_message::NewMessage;
pub(crate) use pages::Direction;
pub use position::{ParsePositionError, Position};
use publisher::Stored;
use shared::Shared;
#[cfg(feature = "centrifuge")]
pub(crate) use subscription::FirstPage;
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

#[cfg(feature = "testing")]
impl History {
    pub(crate) fn cache(&self) -> &crate::cache::Cache {
        &self.0.cache
    }
}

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
    /// This method is cancel safe: a call that is dropped opens nothing. It never waits, but may yield once.
    pub async fn history(&self, config: impl Into<HistoryConfig>) -> Result<History, HistoryError> {
        let mut config = config.into();
        coop::spend_on_error(config.validate()).await?;
        config.adapt_to(self.driver().link_access.times());
        let mut cache_config = config.cache_config();
        cache_config.logs.has_own_storage = !self.driver().config.poses_as_older;
        let cache = self.cache(cache_config).await?;
        let new = Arc::new(Shared::new(self.driver().clone(), cache.clone(), config.clone()));
        let shared = cache.attach(&new);
        let is_first_handle = Arc::ptr_eq(&shared, &new);
        if is_first_handle && let Some(histories) = self.driver().extension::<Histories>() {
            cache.set_retention(config.retention());
            histories.buffers.add_history(&shared);
            histories.start_sweeper(&shared);
            histories.serve(self.driver(), &config.name, &cache);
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

    /// Appends `message` to `group`, and returns its position once a majority of the replicas has it.
    ///
    /// Pass a payload, or a [`NewMessage`] to add headers.
    ///
    /// The call retries through a change of primary, without appending twice. It does not wait for the
    /// subscribers. Concurrent calls on one node are appended in the order of their first poll, and
    /// [`Muster::drain`] waits for them.
    ///
    /// Do not let a subscriber resume from the returned position: it would skip the earlier messages that it has yet
    /// to receive.
    ///
    /// If this node's side of a network split loses, the message gets another position after the heal; see
    /// [`HistoryMessage::former_position`].
    ///
    /// # Errors
    /// * [`HistoryError::Name`], [`HistoryError::PayloadTooLarge`] or [`HistoryError::HeadersTooLarge`] if an argument
    ///   is invalid.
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
        message: impl Into<NewMessage>,
    ) -> Result<Position, HistoryError> {
        Ok(self.store(group.into(), None, message.into()).await?.published.position)
    }

    /// Publishes like [`History::publish`], unless a message with this idempotency key was appended to
    /// `group` within [`HistoryConfig::idempotency_window`]. Then it returns the position of that message,
    /// whatever its contents. All callers share a group's keys, so a key must be unique among all senders.
    /// [`History::publish_if_new`] also tells which of the two has happened.
    ///
    /// No key is evicted within its window. A node that has too many keys [refuses](crate::history#limits) new
    /// ones instead, with a retryable error.
    ///
    /// # Errors
    /// Returns [`HistoryError::KeyLength`] unless the key has 1 to [`MAX_KEY_LEN`] bytes,
    /// [`HistoryError::TooManyKeys`] if there is no memory for a new one, and otherwise the same errors as
    /// [`History::publish`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may or may not be appended. Repeat the call, on any node, with
    /// the same key.
    pub async fn publish_once(
        &self,
        group: impl Into<Group>,
        key: impl AsRef<[u8]>,
        message: impl Into<NewMessage>,
    ) -> Result<Position, HistoryError> {
        Ok(self.publish_if_new(group, key, message).await?.position)
    }

    /// Publishes like [`History::publish_once`], and tells whether the key was a repeat.
    ///
    /// # Errors
    /// The same as [`History::publish_once`].
    ///
    /// # Cancel safety
    /// As for [`History::publish_once`].
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("chat").transport(Network::new().node("a")).start().await?;
    /// let history = muster.history("rooms").await?;
    /// let first = history.publish_if_new("orders", "order-42", "paid").await?;
    /// let second = history.publish_if_new("orders", "order-42", "refunded").await?;
    /// assert!(!first.is_repeat && second.is_repeat);
    /// assert_eq!(second.position, first.position);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn publish_if_new(
        &self,
        group: impl Into<Group>,
        key: impl AsRef<[u8]>,
        message: impl Into<NewMessage>,
    ) -> Result<Published, HistoryError> {
        Ok(self.store(group.into(), Some(key.as_ref()), message.into()).await?.published)
    }

    /// Appends all `messages` to `group` if the first gets `offset`, and otherwise none. Returns the position of the last.
    /// A group's first message has the offset 1.
    ///
    /// If the group already has equal payloads and headers at all those offsets, the call succeeds and stores nothing.
    /// So it is safe to repeat on any node, without an idempotency key. And once anyone else has appended to the
    /// group, the producer's next call fails. The [streams guide](crate::guide::streams) builds on both.
    ///
    /// * Wait for each result, and repeat a failed call with the same messages.
    /// * If a rival could send the same payload, put the producer's ID in a header.
    /// * Use a new group for each stream, because the offsets start again if a group is cleared or lost.
    ///
    /// These messages never move. If their side of a split loses [a merge](crate::history#network-splits) in which
    /// both sides have published to the group, they are dropped.
    ///
    /// # Errors
    /// * [`HistoryError::Conflict`] if the group has other messages at those offsets, has trimmed them, or ends earlier.
    /// * [`HistoryError::BatchSize`] unless there are 1 to 256 messages. Several may have 256 KiB together.
    /// * [`CacheError::NeedsUpgrade`] beside a node of release 0.2.0.
    /// * Otherwise the same as [`History::publish`].
    ///
    /// # Cancel safety
    /// If the future is dropped, either all messages are appended or none.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::history::HistoryError;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("chat").transport(Network::new().node("a")).start().await?;
    /// let history = muster.history("answers").await?;
    /// let last = history.publish_at("answer:7", 1, ["The", " sky"]).await?;
    /// assert_eq!(history.publish_at("answer:7", 1, ["The", " sky"]).await?, last);
    /// let end = history.publish("answer:7", "[cancelled]").await?;
    /// let late = history.publish_at("answer:7", last.offset() + 1, [" is"]).await;
    /// assert_eq!(late, Err(HistoryError::Conflict { end }));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn publish_at(
        &self,
        group: impl Into<Group>,
        offset: u64,
        messages: impl IntoIterator<Item = impl Into<NewMessage>>,
    ) -> Result<Position, HistoryError> {
        let mut drafts = Drafts::default();
        let checked = messages.into_iter().try_for_each(|it| drafts.push(None, it.into(), &self.0.config));
        coop::spend_on_error(checked).await?;
        self.store_at(group.into(), offset, drafts).await
    }

    /// Publishes like [`History::publish_if_new`], or like [`History::publish`] without a `key`.
    pub(crate) async fn store(
        &self,
        group: Group,
        key: Option<&[u8]>,
        message: NewMessage,
    ) -> Result<Stored, HistoryError> {
        if let Some(given) = key.map(<[u8]>::len).filter(|len| !(1..=MAX_KEY_LEN).contains(len)) {
            coop::spend().await;
            return Err(HistoryError::KeyLength { given, max: MAX_KEY_LEN });
        }
        let mut drafts = Drafts::default();
        coop::spend_on_error(drafts.push(key.map(Bytes::copy_from_slice), message, &self.0.config)).await?;
        coop::spend_on_error(publisher::publish(&self.0, group, None, drafts).await).await
    }

    /// Publishes like [`History::publish_at`].
    pub(crate) async fn store_at(
        &self,
        group: Group,
        offset: u64,
        drafts: Drafts,
    ) -> Result<Position, HistoryError> {
        let stored = publisher::publish(&self.0, group, Some(offset), drafts).await;
        Ok(coop::spend_on_error(stored).await?.published.position)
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
        let tag = coop::spend_on_error(self.0.check(&group, start)).await?;
        let follower = follower::attach(&self.0, &group, start);
        let cursor = match start {
            Start::After(position) if follower.is_following() => {
                Cursor::after(position, follower.channel_epoch(), self.0.config.rules)
            }
            _ => Cursor::new(start, tag, &*follower.page_for(start).await?, self.0.config.rules),
        };
        coop::spend().await;
        let mut subscription = HistorySubscription::new(follower, cursor);
        if start.first_offset().is_some() {
            subscription.skip_trimmed();
        }
        Ok(subscription)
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
        pages::read(&self.0, &group.into(), Direction::From(start), limit, None).await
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
        pages::read(&self.0, &group.into(), Direction::Before(position), limit, None).await
    }

    /// Returns a stream of the groups that have been published to, on any node.
    ///
    /// A group stays listed after its messages have expired, for as long as its positions resume: until it is
    /// [cleared](History::clear) or evicted as a whole, or has had no message for `max_age` plus 7 days. Subscribing to
    /// a group or reading it does not list it. The stream reads about 256 KiB at a time, and no messages.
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
    /// be one that the message had before a network split healed. See the [rules](crate::history#removals).
    ///
    /// Returns `true` if the message is removed, by this call or an earlier one, and `false` if the group does not
    /// hold it. If another side of a split holds it, it is removed there at the heal in both cases.
    ///
    /// # Errors
    /// * [`HistoryError::Name`] or [`HistoryError::ForeignPosition`] if an argument is invalid.
    /// * [`HistoryError::Cache`] or [`HistoryError::Superseded`], as for [`History::publish`].
    ///
    /// # Cancel safety
    /// After its first poll, the removal continues in the background. It is safe to repeat.
    pub async fn remove(&self, group: impl Into<Group>, position: Position) -> Result<bool, HistoryError> {
        let group = group.into();
        coop::spend_on_error(self.0.check(&group, Start::After(position))).await?;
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
        coop::spend_on_error(self.0.check(&group, Start::Now)).await?;
        edits::apply(&self.0, group, Edit::Clear(random_seed())).await.map(drop)
    }
}

// The calls of the layers that serve clients, which limit what one of those can make the node hold.
impl History {
    /// Reads like [`History::read`] or [`History::read_before`]. Fails with [`CacheError::TooLarge`] as soon as the
    /// messages exceed `max_bytes`.
    #[cfg(feature = "http-api")]
    pub(crate) async fn read_within(
        &self,
        group: &Group,
        direction: Direction,
        limit: usize,
        max_bytes: usize,
    ) -> Result<HistoryPage, HistoryError> {
        pages::read(&self.0, group, direction, limit, Some(max_bytes)).await
    }

    /// Subscribes after `claimed`, which has a message's offset and a [channel epoch](crate::cache::logs#terms). For a log
    /// in records, that is the epoch of the message or of a later one. Returns `false` with a subscription from the end
    /// of the log if messages after it are missing.
    #[cfg(feature = "centrifuge")]
    pub(crate) async fn recover(
        &self,
        group: &Group,
        claimed: Mark,
    ) -> Result<(HistorySubscription, bool), HistoryError> {
        let position = Position { tag: self.0.check(group, Start::Now)?, mark: claimed };
        let mut subscription = self.subscribe(group.clone(), Start::After(position)).await?;
        let is_recovered = subscription.recover().await?;
        Ok((subscription, is_recovered))
    }

    /// Reads the first messages of `range`. Returns `None` if its position is not in the log.
    #[cfg(feature = "centrifuge")]
    pub(crate) async fn excerpt(
        &self,
        group: &Group,
        range: Range,
        limit: PageLimit,
    ) -> Result<Option<Excerpt>, HistoryError> {
        excerpt::read(&self.0, group, range, limit).await
    }

    /// Returns a number that tells this history from the others on the node, for as long as a handle exists.
    #[cfg(feature = "websocket")]
    pub(crate) fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Counts a client's message to `group`, and its idempotency key if it has one, in the [`shares`] of `sender`.
    /// Fails if that exceeds one of them while the history is half full.
    #[cfg(feature = "websocket")]
    pub(crate) fn admit_sender(
        &self,
        sender: &[u8],
        group: &Group,
        message: &NewMessage,
        has_key: bool,
    ) -> Result<(), HistoryError> {
        let len = message.payload.len() + crate::muster::headers_len(&message.headers);
        let counted = self.0.shares.lock().count(sender, group, len, has_key, self.0.driver.now());
        if counted.is_err() && self.0.cache.is_half_full() { counted } else { Ok(()) }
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
