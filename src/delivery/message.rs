//! The [`Message`] that members receive.
//!
//! All local recipients of a broadcast share one reference-counted allocation. Only the record of a preceding
//! gap is specific to a recipient.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

#[cfg(feature = "websocket")]
use super::encodings::Encodings;
use crate::types::{BroadcastId, Group, NodeId};

/// A broadcast as a member receives it. Cloning a message does not copy its payload.
///
/// # Examples
/// ```
/// # use muster_router::{BroadcastId, Group, Incarnation, Message, NodeId, Peer};
/// # let origin = Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN);
/// let message = Message::new("room:42", "hello", BroadcastId::new(origin, 1), Vec::new());
/// assert_eq!(message.payload(), "hello");
/// assert_eq!(message.payload(), b"hello".as_slice());
/// assert_eq!(message.group().as_bytes(), b"room:42");
/// assert_eq!(message.missed(), 0);
/// ```
#[derive(Clone)]
pub struct Message {
    shared: Arc<Shared>,
    /// 0 if no gap precedes this message, and otherwise 1 plus the number of messages known to be missing.
    gap: u64,
}

struct Shared {
    group: Group,
    payload: Bytes,
    id: BroadcastId,
    headers: Vec<(String, Bytes)>,
    /// The bytes of the payload and the headers.
    size: usize,
    /// The broadcast also addresses other groups that this node holds.
    is_joint: bool,
    #[cfg(feature = "websocket")]
    encodings: Encodings,
}

/// Returns the bytes of a broadcast's payload, header names and header values.
pub(super) fn content_size(payload: &[u8], headers: &[(String, Bytes)]) -> usize {
    payload.len() + headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
}

impl Message {
    /// Creates a message, for applications that route messages themselves and deliver them to
    /// [`Muster::local_members`](crate::Muster::local_members).
    pub fn new(
        group: impl Into<Group>,
        payload: impl Into<Bytes>,
        id: BroadcastId,
        headers: Vec<(String, Bytes)>,
    ) -> Self {
        let payload = payload.into();
        let size = content_size(&payload, &headers);
        let shared = Shared {
            group: group.into(),
            payload,
            id,
            headers,
            size,
            is_joint: false,
            #[cfg(feature = "websocket")]
            encodings: Encodings::default(),
        };
        Self { shared: Arc::new(shared), gap: 0 }
    }

    /// Marks a new message as part of a broadcast to several groups. If a mailbox drops it, the gap then concerns all
    /// the member's groups.
    pub(super) fn set_joint(&mut self) {
        if let Some(shared) = Arc::get_mut(&mut self.shared) {
            shared.is_joint = true;
        }
    }

    /// Returns the group, unless the broadcast addresses several groups on this node.
    pub(crate) fn sole_group(&self) -> Option<&Group> {
        if self.shared.is_joint { None } else { Some(&self.shared.group) }
    }

    /// Turns this message into another one of the same batch. Reuses the allocation if no member has kept it.
    pub(super) fn advance(&mut self, group: &Group, payload: Bytes, seq: u64) {
        let Some(shared) = Arc::get_mut(&mut self.shared) else {
            let id = BroadcastId::new(self.id().origin.clone(), seq);
            *self = Self::new(group.clone(), payload, id, self.headers().to_vec());
            return;
        };
        if shared.group != *group {
            shared.group = group.clone();
        }
        shared.size = content_size(&payload, &shared.headers);
        shared.payload = payload;
        shared.id.seq = seq;
        #[cfg(feature = "websocket")]
        shared.encodings.clear();
    }

    /// Returns the encodings that the local recipients of this broadcast share.
    #[cfg(feature = "websocket")]
    pub(crate) fn encodings(&self) -> &Encodings {
        &self.shared.encodings
    }

    /// Returns the group that the message was sent to.
    pub fn group(&self) -> &Group {
        &self.shared.group
    }

    /// Returns the payload, which can be compared directly with `str` and `[u8]`.
    pub fn payload(&self) -> &Bytes {
        &self.shared.payload
    }

    /// Returns the name of the node that sent the message.
    pub fn origin(&self) -> &NodeId {
        &self.shared.id.origin.node
    }

    /// Returns the broadcast's cluster-wide id.
    ///
    /// The sequence numbers of one origin increase in the order of sending, so a member can detect reordering
    /// after a view change. They are shared by all groups, so a gap does not indicate loss. Messages from
    /// [`Muster::broadcast_local`](crate::Muster::broadcast_local) all have number 0.
    pub fn id(&self) -> &BroadcastId {
        &self.shared.id
    }

    /// Returns the headers, in the order in which the sender added them.
    pub fn headers(&self) -> &[(String, Bytes)] {
        &self.shared.headers
    }

    /// Returns the value of the first header named `name`. Names are case-sensitive.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        self.shared.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value)
    }

    /// Returns the number of messages that this member is known to have missed just before this one.
    ///
    /// This covers a full mailbox or channel and every other known [`Gap`](crate::Gap), except one that
    /// [`Subscription::recv_or_gap`](crate::Subscription::recv_or_gap) has already returned.
    pub fn missed(&self) -> u64 {
        self.gap.saturating_sub(1)
    }

    /// Returns `true` if a [`Gap`](crate::Gap), known or possible, comes just before this message.
    ///
    /// This is how channels, closures and [`Subscription::recv`](crate::Subscription::recv) learn of gaps. If
    /// [`Message::missed`] is 0, the gap is only a possible one.
    pub fn follows_gap(&self) -> bool {
        self.gap != 0
    }

    /// Records a preceding gap in which `missed` messages are known to be lost.
    pub(crate) fn set_gap(&mut self, missed: u64) {
        self.gap = missed.saturating_add(1);
    }

    /// Returns the bytes that count against a mailbox's limit.
    #[inline]
    pub(super) fn size(&self) -> usize {
        self.shared.size
    }
}

impl PartialEq for Message {
    fn eq(&self, other: &Self) -> bool {
        self.id() == other.id()
            && self.group() == other.group()
            && self.payload() == other.payload()
            && self.headers() == other.headers()
    }
}

impl Eq for Message {}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("group", self.group())
            .field("id", self.id())
            .field("payload", self.payload())
            .field("headers", &self.headers().len())
            .field("missed", &self.missed())
            .finish()
    }
}
