//! [`Subscription`], the receiving half of a mailbox.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;

use super::membership::Membership;
use crate::driver::mailbox::{ClosedReason, Mailbox};
use crate::driver::message::Message;
use crate::types::{Group, MemberId};

/// A [`Stream`] of one group's messages, buffered in a bounded mailbox.
///
/// Created by [`Muster::subscribe`](crate::Muster::subscribe). Dropping the subscription leaves the group.
///
/// A slow reader does not slow down senders. When the mailbox is full, its [`Overflow`](crate::Overflow)
/// policy drops messages or closes the subscription; [`Message::missed`] reports each gap.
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

    /// Receives the next message, in order of arrival.
    ///
    /// Returns `None` once the subscription is closed and the mailbox is empty; see
    /// [`Subscription::closed_reason`].
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is used in `tokio::select!` and another branch completes first, no
    /// message was removed from the mailbox.
    pub async fn recv(&mut self) -> Option<Message> {
        poll_fn(|context| self.mailbox.poll(context)).await
    }

    /// Receives the next message without waiting. Returns `None` if the mailbox is empty.
    pub fn try_recv(&mut self) -> Option<Message> {
        self.mailbox.pop()
    }

    /// Returns the reason why the subscription closed, or `None` while it is open. Buffered messages remain
    /// readable after it closes.
    pub fn closed_reason(&self) -> Option<ClosedReason> {
        self.mailbox.closed()
    }

    /// Returns the total number of messages that were dropped because the mailbox was full.
    pub fn missed(&self) -> u64 {
        self.mailbox.missed_in_all()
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
        self.mailbox.close(ClosedReason::Left);
        self.membership.release();
    }
}

impl Stream for Subscription {
    type Item = Message;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Message>> {
        self.mailbox.poll(context)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.mailbox.close(ClosedReason::Left);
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
