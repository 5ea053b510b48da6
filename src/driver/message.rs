//! The [`Message`] that members receive, and the [`Subscriber`] trait that receives it.
//!
//! All local recipients of a broadcast share one reference-counted allocation. Only the `missed` count is
//! specific to a recipient.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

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
    missed: u64,
}

struct Shared {
    group: Group,
    payload: Bytes,
    id: BroadcastId,
    headers: Vec<(String, Bytes)>,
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
        let shared = Shared { group: group.into(), payload: payload.into(), id, headers };
        Self { shared: Arc::new(shared), missed: 0 }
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

    /// Returns the number of messages that the full mailbox dropped between the previous message and this
    /// one.
    ///
    /// This is always 0 outside a [`Subscription`](crate::Subscription). It does not count messages that were
    /// lost because a link went down.
    pub fn missed(&self) -> u64 {
        self.missed
    }

    pub(crate) fn add_missed(&mut self, count: u64) {
        self.missed = self.missed.saturating_add(count);
    }
}

impl PartialEq for Message {
    fn eq(&self, other: &Self) -> bool {
        let (a, b) = (&*self.shared, &*other.shared);
        a.id == b.id && a.group == b.group && a.payload == b.payload && a.headers == b.headers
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
            .field("missed", &self.missed)
            .finish()
    }
}

/// The result of [`Subscriber::deliver`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Delivered {
    /// The subscriber accepted the message.
    Accepted,
    /// The subscriber had no capacity and dropped a message. It remains a member, and the drop is counted.
    Dropped,
    /// The subscriber accepts no more messages. The member is removed from its group.
    Closed,
}

/// Converts to [`Delivered::Accepted`], so that a subscriber closure can return `()`.
impl From<()> for Delivered {
    fn from((): ()) -> Self {
        Delivered::Accepted
    }
}

/// A receiver of a group's messages.
///
/// The trait is implemented for the senders of Tokio's `mpsc` and `broadcast` channels. For a closure, use
/// [`Muster::join_fn`](crate::Muster::join_fn).
///
/// # Blocking
/// `deliver` **must not block**: hand the message over and return. It is called for one member after another,
/// on the thread that received or sent the broadcast or on one of the scope's tasks. A call that takes more
/// than 10 ms is counted and logged.
///
/// # Reentrancy
/// No lock is held during `deliver`, so it may call into this library. Dropping a membership guard takes
/// effect immediately. A broadcast is put in a bounded queue (or fails with `Busy`) and starts after the
/// thread's outermost delivery has ended, so `deliver` must not wait for its result.
///
/// # Ordering
/// Messages from one origin to one group arrive in order while the cluster is ready, no queue is full and no
/// link is suspect. Broadcasts from different callers may be delivered concurrently on different threads.
///
/// # Panics
/// With `panic = "unwind"`, a panic in `deliver` is caught and counted, and removes only that member.
///
/// # Examples
/// ```
/// use std::sync::atomic::{AtomicUsize, Ordering};
/// use muster_router::{Delivered, Message, Subscriber};
///
/// struct Counter(AtomicUsize);
///
/// impl Subscriber for Counter {
///     fn deliver(&self, _message: &Message) -> Delivered {
///         self.0.fetch_add(1, Ordering::Relaxed);
///         Delivered::Accepted
///     }
/// }
/// ```
pub trait Subscriber: Send + Sync + 'static {
    /// Handles one message. Must not block; see the [trait documentation](Subscriber).
    fn deliver(&self, message: &Message) -> Delivered;

    /// Returns `true` if `deliver` always returns immediately, as a channel send does. Defaults to `false`.
    ///
    /// Deliveries to such a subscriber are not timed, which saves about half the work for a group of a
    /// thousand members. This method is called once, when the subscriber joins.
    fn is_prompt(&self) -> bool {
        false
    }
}

impl<S: Subscriber + ?Sized> Subscriber for Arc<S> {
    fn deliver(&self, message: &Message) -> Delivered {
        (**self).deliver(message)
    }
    fn is_prompt(&self) -> bool {
        (**self).is_prompt()
    }
}

impl<S: Subscriber + ?Sized> Subscriber for Box<S> {
    fn deliver(&self, message: &Message) -> Delivered {
        (**self).deliver(message)
    }
    fn is_prompt(&self) -> bool {
        (**self).is_prompt()
    }
}

/// Drops the message if the channel is full, and removes the member if the receiver is closed.
impl Subscriber for tokio::sync::mpsc::Sender<Message> {
    #[inline]
    fn deliver(&self, message: &Message) -> Delivered {
        use tokio::sync::mpsc::error::TrySendError;
        match self.try_send(message.clone()) {
            Ok(()) => Delivered::Accepted,
            Err(TrySendError::Full(_)) => Delivered::Dropped,
            Err(TrySendError::Closed(_)) => Delivered::Closed,
        }
    }
    fn is_prompt(&self) -> bool {
        true
    }
}

/// Removes the member if the receiver is closed. Memory use is unbounded if the receiver does not keep up.
impl Subscriber for tokio::sync::mpsc::UnboundedSender<Message> {
    fn deliver(&self, message: &Message) -> Delivered {
        match self.send(message.clone()) {
            Ok(()) => Delivered::Accepted,
            Err(_) => Delivered::Closed,
        }
    }
    fn is_prompt(&self) -> bool {
        true
    }
}

/// Drops the message while the channel has no receivers. The member stays, because receivers may subscribe
/// later.
impl Subscriber for tokio::sync::broadcast::Sender<Message> {
    fn deliver(&self, message: &Message) -> Delivered {
        match self.send(message.clone()) {
            Ok(_) => Delivered::Accepted,
            Err(_) => Delivered::Dropped,
        }
    }
    fn is_prompt(&self) -> bool {
        true
    }
}

/// A closure as a subscriber; see [`Muster::join_fn`](crate::Muster::join_fn).
pub(crate) struct FnSubscriber<F>(pub(crate) F);

impl<F, R> Subscriber for FnSubscriber<F>
where
    F: Fn(&Message) -> R + Send + Sync + 'static,
    R: Into<Delivered>,
{
    fn deliver(&self, message: &Message) -> Delivered {
        (self.0)(message).into()
    }
}
