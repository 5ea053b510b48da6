//! The values and errors of the presence API.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::sort::sort;
use crate::types::{Group, NameError, NodeId, Peer};

/// The maximum length of a presence key, in bytes.
pub const MAX_KEY_LEN: usize = 1 << 10;
/// The maximum length of an entry's metadata, in bytes.
pub const MAX_META_LEN: usize = 8 << 10;
/// The maximum of [`WatchOptions::leave_delay`].
pub const MAX_LEAVE_DELAY: Duration = Duration::from_secs(3600);

/// Identifies an entry across the cluster. It is the same on every node, survives updates and network
/// splits, and is never reused.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryId {
    pub(crate) owner: Peer,
    pub(crate) number: u64,
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.owner, self.number)
    }
}

impl fmt::Debug for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The key and metadata of an entry, as stored and sent. One pointer wide, because the nodes of the B-trees that store
/// it are about half empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record(Arc<Fields>);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fields {
    pub(crate) key: Arc<str>,
    pub(crate) meta: Box<[u8]>,
}

impl std::ops::Deref for Record {
    type Target = Fields;

    fn deref(&self) -> &Fields {
        &self.0
    }
}

impl Record {
    pub(crate) fn new(key: Arc<str>, meta: Box<[u8]>) -> Self {
        Self(Arc::new(Fields { key, meta }))
    }

    pub(crate) fn len(&self) -> usize {
        self.key.len() + self.meta.len()
    }

    pub(super) fn downgrade(&self) -> WeakRecord {
        WeakRecord(Arc::downgrade(&self.0))
    }
}

#[derive(Debug, Default)]
pub(super) struct WeakRecord(Weak<Fields>);

impl WeakRecord {
    pub(super) fn upgrade(&self) -> Option<Record> {
        self.0.upgrade().map(Record)
    }
}

/// One presence of a key in a group, such as one browser tab of a user. Cloning copies no bytes.
#[derive(Clone, Eq)]
pub struct Entry {
    id: EntryId,
    pub(crate) record: Record,
    pub(crate) previous: Option<Record>,
}

impl Entry {
    pub(crate) fn new(owner: &Peer, number: u64, record: Record) -> Self {
        Self { id: EntryId { owner: owner.clone(), number }, record, previous: None }
    }

    /// Returns the event that replaces `previous` with this entry.
    pub(crate) fn into_update(self, previous: Record) -> PresenceEvent {
        PresenceEvent::Update { entry: Self { previous: Some(previous), ..self } }
    }

    /// Returns the id, which tells the entries of one key apart.
    pub fn id(&self) -> &EntryId {
        &self.id
    }

    /// Returns the key that was passed to [`Muster::track`](crate::Muster::track).
    pub fn key(&self) -> &str {
        &self.record.key
    }

    /// Returns the metadata.
    pub fn meta(&self) -> &[u8] {
        &self.record.meta
    }

    /// Returns the metadata that a [`PresenceEvent::Update`] replaces, as its watcher last saw it.
    ///
    /// It is `None` for an entry from any other source, and comparisons of entries ignore it.
    pub fn previous_meta(&self) -> Option<&[u8]> {
        self.previous.as_ref().map(|previous| &*previous.meta)
    }

    /// Returns the node that tracks the entry.
    pub fn node(&self) -> &NodeId {
        &self.id.owner.node
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.record == other.record
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry")
            .field("id", &self.id)
            .field("key", &self.key())
            .field("meta", &format_args!("\"{}\"", self.meta().escape_ascii()))
            .finish()
    }
}

/// The entries of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Snapshot {
    /// The entries, sorted by id: by node, and oldest first within a node.
    pub entries: Vec<Entry>,
    /// The nodes that may have entries and did not answer, sorted. Their entries may be absent or out of
    /// date. It includes the nodes that a peer is connected to and this node is not, and those that have
    /// [vanished](crate::guide::failures#missing-nodes).
    pub missing: Vec<NodeId>,
}

impl Snapshot {
    /// Returns the distinct keys, sorted.
    pub fn keys(&self) -> Vec<&str> {
        let mut keys: Vec<&str> = self.entries.iter().map(Entry::key).collect();
        sort(&mut keys);
        keys.dedup();
        keys
    }
}

/// The result of [`Presence::count`](super::Presence::count).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Count {
    /// The number of entries.
    pub entries: usize,
    /// The number of distinct keys.
    pub keys: usize,
    /// See [`Snapshot::missing`].
    pub missing: Vec<NodeId>,
}

/// The result of [`Presence::count_entries`](super::Presence::count_entries).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct EntryCount {
    /// The number of entries.
    pub entries: usize,
    /// See [`Snapshot::missing`].
    pub missing: Vec<NodeId>,
}

/// The options of [`Presence::watch_with`](super::Presence::watch_with) and
/// [`Muster::watch_groups_with`](crate::Muster::watch_groups_with).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct WatchOptions {
    leave_delay: Duration,
}

impl WatchOptions {
    /// Keeps a key's last entry for this long after it has left, so that a user who reconnects stays online.
    ///
    /// [`Tracked::leave_now`](super::Tracked::leave_now) skips the delay. A stream of group events waits this
    /// long after a group's last entry has left, however it left.
    ///
    /// Choose a little more than a client needs to reconnect. Range: up to [`MAX_LEAVE_DELAY`]. Default: zero.
    pub fn leave_delay(mut self, delay: Duration) -> Self {
        self.leave_delay = delay;
        self
    }

    pub(super) fn checked_delay(self) -> Result<Duration, PresenceError> {
        if self.leave_delay > MAX_LEAVE_DELAY {
            return Err(PresenceError::LeaveDelay { given: self.leave_delay });
        }
        Ok(self.leave_delay)
    }
}

/// An item of a [`GroupWatcher`](super::GroupWatcher).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupEvent {
    /// The group has got its first entry in the cluster.
    Occupied(Group),
    /// The group has lost its last entry in the cluster.
    Vacated(Group),
    /// Too many reports were outstanding on this node, so some groups were vacated without one.
    #[non_exhaustive]
    Lagged {
        /// The number of dropped reports.
        missed: u64,
    },
}

/// An item of a [`Watcher`](super::Watcher).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PresenceEvent {
    /// Replaces all earlier state. It is the first event, and is repeated if the watcher falls behind.
    Snapshot(Snapshot),
    /// An entry has appeared.
    Join {
        /// The new entry.
        entry: Entry,
        /// True if this watcher has no other entry of the key, from any node.
        first: bool,
    },
    /// The metadata of an entry has changed.
    Update {
        /// The entry, with its new metadata and its [previous one](Entry::previous_meta).
        entry: Entry,
    },
    /// An entry's guard was dropped, or its node has left the cluster.
    Leave {
        /// The entry, as this watcher last saw it.
        entry: Entry,
        /// True if this watcher has no other entry of the key, from any node.
        ///
        /// Changes of different nodes arrive in any order. If a user moves to another node, the old entry's leave
        /// can therefore precede the new entry's join. [`WatchOptions::leave_delay`] hides that.
        last: bool,
    },
}

/// A presence call has failed. It has left no entry and no watcher behind, and changed no metadata.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PresenceError {
    /// The group name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The key is empty or longer than [`MAX_KEY_LEN`].
    #[error("a presence key of {given} bytes was given; 1 to {MAX_KEY_LEN} bytes are allowed (MAX_KEY_LEN)")]
    KeyLength {
        /// The length of the rejected key, in bytes.
        given: usize,
    },
    /// The metadata is longer than [`MAX_META_LEN`].
    #[error(
        "presence metadata of {given} bytes was given; at most {MAX_META_LEN} are allowed (MAX_META_LEN)"
    )]
    MetaLength {
        /// The length of the rejected metadata, in bytes.
        given: usize,
    },
    /// This node's initial discovery did not finish within `join_timeout`.
    #[error("discovery did not finish within {waited:?}; retry the call")]
    NotSettled {
        /// How long the call waited.
        waited: Duration,
    },
    /// The other nodes did not confirm a new entry within `join_timeout`.
    #[error("failed to track in group {group}: no confirmation from {nodes:?} in time; retry the call")]
    Unconfirmed {
        /// The entry's group.
        group: Group,
        /// The nodes that did not answer.
        nodes: Vec<NodeId>,
    },
    /// The leave delay is longer than [`MAX_LEAVE_DELAY`].
    #[error("a leave delay of {given:?} was given; at most {MAX_LEAVE_DELAY:?} is allowed (MAX_LEAVE_DELAY)")]
    LeaveDelay {
        /// The rejected delay.
        given: Duration,
    },
    /// Never returned: every node that takes part in presence answers all its calls.
    #[error("this call needs the capability room-queries, which {nodes:?} lack; upgrade those nodes")]
    NeedsUpgrade {
        /// The peers that lack the capability, sorted.
        nodes: Vec<NodeId>,
    },
    /// This node already has a [`GroupWatcher`](super::GroupWatcher).
    #[error("this node already has a group watcher; drop it before opening another")]
    AlreadyWatching,
    /// This node is draining and accepts no new entries.
    #[error("failed to track: this node is draining; track on another node")]
    Draining,
    /// A newer incarnation of this node has replaced it in the cluster.
    #[error("this node was superseded by another process with its name; stop this instance or rename it")]
    Superseded,
    /// The scope has stopped.
    #[error("the scope is stopped; start it again")]
    Stopped,
}
