//! The [`Subscriber`] trait, and its implementations for channels and closures.

use std::sync::Arc;

use crate::delivery::{Gap, Message};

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
/// One caller's acknowledged broadcasts to one group arrive in order, pipelined or not, also while nodes join,
/// drain or crash and while links break. Those that an outage loses are reported by a gap. There is no order
/// between groups or between callers, and `deliver` may run on several threads at once. The
/// [delivery guarantee](crate::Muster#limits-of-the-guarantee) covers at-most-once and single-node messages.
///
/// # Panics
/// With `panic = "unwind"`, a panic in `deliver` or `on_gap` is caught and counted, and removes only that
/// member.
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

    /// Handles a gap in the group's stream, in order with the messages. Must not block.
    ///
    /// The default does nothing. Either way, the next message reports the gap in [`Message::follows_gap`] and
    /// [`Message::missed`]. Messages for which `deliver` returned [`Delivered::Dropped`] are reported only
    /// there.
    fn on_gap(&self, _gap: &Gap) {}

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
    fn on_gap(&self, gap: &Gap) {
        (**self).on_gap(gap);
    }
    fn is_prompt(&self) -> bool {
        (**self).is_prompt()
    }
}

impl<S: Subscriber + ?Sized> Subscriber for Box<S> {
    fn deliver(&self, message: &Message) -> Delivered {
        (**self).deliver(message)
    }
    fn on_gap(&self, gap: &Gap) {
        (**self).on_gap(gap);
    }
    fn is_prompt(&self) -> bool {
        (**self).is_prompt()
    }
}

/// Drops the message if the channel is full, and reports that in [`Message::missed`] of the next one that
/// fits. Removes the member if the receiver is closed.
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
