//! The calls that add a member to a group, one for each kind of receiver.

use super::{Inbox, Membership, Muster, Subscription, join_guard};
use crate::delivery::{MailboxOptions, Message};
use crate::driver::member::Target;
use crate::driver::subscriber::{Delivered, FnSubscriber, Subscriber};
use crate::error::JoinError;
use crate::types::{Group, MemberId};

/// # Joining
///
/// | to join a group and receive | use |
/// |---|---|
/// | in a task, from one mailbox for any number of groups | [`inbox`](Self::inbox) |
/// | the same for exactly one group | [`subscribe`](Self::subscribe) |
/// | either with other mailbox limits or another overflow policy | [`inbox_with`](Self::inbox_with), [`subscribe_with`](Self::subscribe_with) |
/// | in a closure that does not block | [`join_fn`](Self::join_fn) |
/// | in a Tokio channel or your own [`Subscriber`] | [`join`](Self::join) |
/// | the same under one member id in several groups | [`join_as`](Self::join_as) |
///
/// [`Inbox::recv`], [`Subscription::recv_or_gap`] and [`Subscriber::on_gap`] report a [`Gap`](crate::Gap) as soon as it
/// occurs. **A closure, a channel and [`Subscription::recv`] get a flag instead**: [`Message::follows_gap`] on the next
/// message. In a quiet group, they learn of a loss late or never.
impl Muster {
    /// Creates an [`Inbox`] that is in no group yet. Use one for each connection.
    ///
    /// Its mailbox holds 1024 messages, within a [byte limit](MailboxOptions).
    pub fn inbox(&self) -> Inbox {
        self.inbox_with(MailboxOptions::default())
    }

    /// Creates an [`Inbox`] with the given mailbox limits and overflow policy.
    pub fn inbox_with(&self, options: MailboxOptions) -> Inbox {
        Inbox::new(self.driver(), self.new_member(), options)
    }

    /// Joins `group` and returns a stream of its messages.
    ///
    /// The mailbox holds 1024 messages, within a [byte limit](MailboxOptions). If its reader stops or falls behind, new
    /// messages are dropped and reported as a [`Gap`](crate::Gap); see [`Subscription`]. Use
    /// [`Muster::subscribe_with`] to change this.
    ///
    /// # Errors
    /// Returns the same errors as [`Muster::join`].
    ///
    /// # Panics
    /// May panic if it is polled outside a [Tokio runtime](Muster#tokio-runtime) with timers.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, the join is undone.
    pub async fn subscribe(&self, group: impl Into<Group>) -> Result<Subscription, JoinError> {
        self.subscribe_with(group, MailboxOptions::default()).await
    }

    /// Joins `group` and returns a stream of its messages, with the given mailbox limits and overflow
    /// policy.
    ///
    /// # Errors
    /// Returns the same errors as [`Muster::join`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, the join is undone.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{MailboxOptions, Muster, Overflow};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let options = MailboxOptions::default().capacity(16).overflow(Overflow::DropOldest);
    /// let mut inbox = muster.subscribe_with("prices", options).await?;
    /// for price in 0..20 {
    ///     muster.broadcast("prices", price.to_string()).await?;
    /// }
    /// let oldest = inbox.recv().await.ok_or("closed")?;
    /// assert_eq!((oldest.payload().as_ref(), oldest.missed()), (b"4".as_slice(), 4));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn subscribe_with(
        &self,
        group: impl Into<Group>,
        options: MailboxOptions,
    ) -> Result<Subscription, JoinError> {
        let mailbox = self.driver().deliveries.mailbox(options);
        let membership = self.join_target(group.into(), None, Target::Mailbox(mailbox.clone())).await?;
        Ok(Subscription::new(mailbox, membership))
    }

    /// Adds `subscriber` to `group` as a new member.
    ///
    /// Waits until the group's router has recorded that this node holds the group, for at most
    /// [`Config::join_timeout`](crate::Config#structfield.join_timeout). From then on the [delivery
    /// guarantee](Muster#delivery-guarantee) applies to the member, until the returned [`Membership`] is
    /// dropped.
    ///
    /// # Errors
    /// Returns a [`JoinError`] if the group name is invalid, the join times out, or this node is draining,
    /// superseded or stopped. The member is not registered in that case.
    ///
    /// # Panics
    /// May panic if it is polled outside a [Tokio runtime](Muster#tokio-runtime) with timers.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, the join is undone and
    /// `subscriber` is dropped. The subscriber may already have received messages by then.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Delivered, Message, Muster, Subscriber, transport::memory::Network};
    /// struct Printer;
    /// impl Subscriber for Printer {
    ///     fn deliver(&self, message: &Message) -> Delivered {
    ///         println!("{:?}", message.payload());
    ///         Delivered::Accepted
    ///     }
    /// }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let membership = muster.join("room:42", Printer).await?;
    /// assert!(muster.is_local_member("room:42", membership.id()));
    /// membership.leave();
    /// assert_eq!(muster.local_member_count("room:42"), 0);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn join(
        &self,
        group: impl Into<Group>,
        subscriber: impl Subscriber,
    ) -> Result<Membership, JoinError> {
        self.join_target(group.into(), None, Target::user(subscriber)).await
    }

    /// Adds a closure to `group` as a new member.
    ///
    /// The closure returns `()` or [`Delivered`], and must follow the rules for a [`Subscriber`]; above all,
    /// it must not block. It learns of a gap only from [`Message::follows_gap`]. See [`Muster::join`] for details.
    ///
    /// # Errors
    /// Returns the same errors as [`Muster::join`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, the join is undone.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let (sender, receiver) = std::sync::mpsc::channel();
    /// let membership = muster
    ///     .join_fn("room:42", move |message| drop(sender.send(message.payload().clone())))
    ///     .await?;
    /// muster.broadcast("room:42", "hello").await?;
    /// assert_eq!(receiver.recv()?, "hello");
    /// # drop(membership);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn join_fn<F, R>(&self, group: impl Into<Group>, deliver: F) -> Result<Membership, JoinError>
    where
        F: Fn(&Message) -> R + Send + Sync + 'static,
        R: Into<Delivered> + 'static,
    {
        self.join(group, FnSubscriber(deliver)).await
    }

    /// Adds the member `id` to `group`.
    ///
    /// Use this to put one member in several groups, so that a single id excludes it from a broadcast to any
    /// of them. Take the id from [`Muster::new_member`] or from an earlier [`Membership`].
    ///
    /// If the member is already in `group`, the membership is shared: the first subscriber stays,
    /// `subscriber` is dropped, and the member leaves when the last guard is dropped.
    ///
    /// # Errors
    /// Returns [`JoinError::ForeignMember`] if `id` belongs to another node or to another incarnation of this
    /// node, and otherwise the same errors as [`Muster::join`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, the join is undone. Other
    /// guards of the same membership are not affected.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{BroadcastOptions, Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let (sender, mut inbox) = tokio::sync::mpsc::channel(64);
    /// let me = muster.new_member();
    /// let room = muster.join_as("room:42", me.clone(), sender.clone()).await?;
    /// let lobby = muster.join_as("lobby", me.clone(), sender).await?;
    /// // exclude the sender
    /// muster.broadcast_with("lobby", "hi", BroadcastOptions::default().except(me)).await?;
    /// assert!(inbox.try_recv().is_err());
    /// # drop((room, lobby));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn join_as(
        &self,
        group: impl Into<Group>,
        id: MemberId,
        subscriber: impl Subscriber,
    ) -> Result<Membership, JoinError> {
        if id.peer != *self.peer() {
            return Err(JoinError::ForeignMember { member: id, here: self.peer().clone() });
        }
        let mut membership =
            self.join_target(group.into(), Some(id.number), Target::user(subscriber)).await?;
        membership.mark_joined_as(self.driver());
        Ok(membership)
    }

    /// Allocates a member id for use with [`Muster::join_as`].
    pub fn new_member(&self) -> MemberId {
        MemberId::new(self.peer().clone(), self.driver().node.next_member_number())
    }

    async fn join_target(
        &self,
        group: Group,
        number: Option<u64>,
        target: Target,
    ) -> Result<Membership, JoinError> {
        let driver = self.driver();
        if driver.is_stopped() {
            return Err(JoinError::Stopped);
        }
        group.check(driver.config.max_group_len)?;
        join_guard::join(driver, group, number, target).await
    }
}
