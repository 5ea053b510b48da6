//! [`Subscription`], the receiving half of a mailbox.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_core::Stream;

use super::membership::Membership;
use crate::delivery::{ClosedReason, Mailbox, Message, Received};
use crate::types::{Group, MemberId};

/// A [`Stream`] of one group's messages, buffered in a bounded mailbox.
///
/// Created by [`Muster::subscribe`](crate::Muster::subscribe). Dropping the subscription leaves the group.
///
/// # Bursts and slow readers
/// A reader that keeps up loses nothing to a burst. If the mailbox fills while its reader was waiting for a
/// message, the group's deliveries on this node pause until the reader has caught up, and senders see
/// backpressure. The reader has 500 ms to get scheduled. It then has 200 µs per message of the mailbox's
/// capacity to empty it (25 µs on a current-thread runtime), at most 500 ms.
///
/// The reader of a new mailbox with the default capacity has 5 ms to start.
///
/// A reader that misses those limits or only calls `try_recv` does not delay senders. Its [`Overflow`](crate::Overflow) policy drops messages or closes the subscription, until
/// the reader next waits on an empty mailbox.
///
/// # Gaps
/// [`Subscription::recv_or_gap`] returns each [`Gap`](crate::Gap) in its place in the stream, as soon as it
/// occurs. [`Subscription::recv`] and the `Stream` report it with the next message, in
/// [`Message::follows_gap`].
///
/// # Examples
/// ```
/// # use muster_router::{Muster, transport::memory::Network};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
/// let mut inbox = muster.subscribe("room:42").await?;
/// muster.broadcast("room:42", "hello").await?;
/// let message = inbox.recv().await.ok_or("closed")?;
/// assert_eq!(message.payload(), "hello");
/// # Ok(())
/// # }
/// ```
pub struct Subscription {
    mailbox: Arc<Mailbox>,
    membership: Membership,
}

impl Subscription {
    pub(crate) fn new(mailbox: Arc<Mailbox>, membership: Membership) -> Self {
        Self { mailbox, membership }
    }

    /// Subscribes to one of the library's own groups, whose name may exceed `max_group_len`.
    #[cfg(feature = "history")]
    pub(crate) async fn internal(
        driver: &Arc<crate::driver::Driver>,
        group: Group,
    ) -> Result<Self, crate::JoinError> {
        let mailbox = Arc::new(Mailbox::new(crate::MailboxOptions::default()));
        let target = crate::driver::member::Target::Mailbox(mailbox.clone());
        Ok(Self::new(mailbox, super::membership::join(driver, group, None, target).await?))
    }

    /// Receives the next message, in order of arrival.
    ///
    /// Returns `None` once the subscription is closed and the mailbox is empty; see
    /// [`Subscription::closed_reason`].
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is used in `tokio::select!` and another branch completes first, no
    /// message was removed from the mailbox.
    pub async fn recv(&mut self) -> Option<Message> {
        self.wait(Mailbox::poll_message).await
    }

    /// Receives the next message or gap, in order of arrival.
    ///
    /// A gap wakes the caller even if no message follows it. Returns `None` once the subscription is closed
    /// and everything has been read.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If the future is dropped before it completes, nothing was removed from the
    /// mailbox.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{MailboxOptions, Muster, Received, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let mut inbox = muster.subscribe_with("room:42", MailboxOptions::default().capacity(1)).await?;
    /// muster.broadcast("room:42", "kept").await?;
    /// muster.broadcast("room:42", "dropped").await?;
    /// assert!(matches!(inbox.recv_or_gap().await, Some(Received::Message(_))));
    /// assert!(matches!(inbox.recv_or_gap().await, Some(Received::Gap(gap)) if gap.missed() == 1));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn recv_or_gap(&mut self) -> Option<Received> {
        self.wait(Mailbox::poll_item).await
    }

    /// Receives the next message without waiting. Returns `None` if the mailbox is empty.
    pub fn try_recv(&mut self) -> Option<Message> {
        ready(self.read(self.mailbox.poll_message(None)))
    }

    /// Receives the next message or gap without waiting. Returns `None` if there is neither.
    pub fn try_recv_or_gap(&mut self) -> Option<Received> {
        ready(self.read(self.mailbox.poll_item(None)))
    }

    /// Returns the reason why the subscription closed, or `None` while it is open. Buffered messages remain
    /// readable after it closes.
    pub fn closed_reason(&self) -> Option<ClosedReason> {
        self.mailbox.closed()
    }

    /// Returns the total number of messages in all known gaps, read or not.
    pub fn missed(&self) -> u64 {
        self.mailbox.missed()
    }

    /// Returns the number of buffered messages.
    pub fn len(&self) -> usize {
        self.mailbox.len()
    }

    /// Returns `true` if no message is buffered.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the member's id, for example for
    /// [`BroadcastOptions::except`](crate::BroadcastOptions::except).
    pub fn id(&self) -> &MemberId {
        self.membership.id()
    }

    /// Returns the subscribed group.
    pub fn group(&self) -> &Group {
        self.membership.group()
    }

    /// Leaves the group without dropping the subscription. The stream yields the buffered messages and then
    /// ends.
    pub fn close(&mut self) {
        let resume = self.mailbox.close(ClosedReason::Left);
        self.membership.release();
        self.read(((), resume));
    }

    /// Unwraps the result of a call to the mailbox, and resumes the group's deliveries if it asks for that.
    #[inline]
    fn read<T>(&self, (result, resume): (T, bool)) -> T {
        if resume {
            self.membership.resume_deliveries();
        }
        result
    }

    async fn wait<T>(&self, poll: impl Fn(&Mailbox, Option<&Waker>) -> (Poll<T>, bool)) -> T {
        let mut wait = Wait { subscription: self, pending: false };
        poll_fn(|context| {
            let result = self.read(poll(&self.mailbox, Some(context.waker())));
            wait.set_pending(result.is_pending());
            result
        })
        .await
    }
}

/// Tells the mailbox if a receive is cancelled, so that a burst does not wait for a reader that is gone.
struct Wait<'a> {
    subscription: &'a Subscription,
    pending: bool,
}

impl Wait<'_> {
    fn set_pending(&mut self, pending: bool) {
        self.pending = pending;
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if self.pending {
            self.subscription.read(((), self.subscription.mailbox.cancel_wait()));
        }
    }
}

fn ready<T>(poll: Poll<Option<T>>) -> Option<T> {
    match poll {
        Poll::Ready(item) => item,
        Poll::Pending => None,
    }
}

impl Stream for Subscription {
    type Item = Message;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Message>> {
        self.read(self.mailbox.poll_message(Some(context.waker())))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.close();
    }
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription")
            .field("id", self.id())
            .field("group", self.group())
            .field("waiting", &self.len())
            .field("closed", &self.closed_reason())
            .finish()
    }
}
