//! Joining groups, and looking up their members.

use super::{LocalMembers, Membership, Muster, Subscription, membership};
use crate::coop;
use crate::delivery::{MailboxOptions, Message};
use crate::driver::counting::{self, MemberCount};
use crate::driver::member::Target;
use crate::driver::subscriber::{Delivered, FnSubscriber, Subscriber};
use crate::error::{CountError, JoinError};
use crate::types::{Group, MemberId};

impl Muster {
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
    /// it must not block. See [`Muster::join`] for details.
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
        self.join_target(group.into(), Some(id.number), Target::user(subscriber)).await
    }

    /// Allocates a member id for use with [`Muster::join_as`].
    pub fn new_member(&self) -> MemberId {
        MemberId::new(self.peer().clone(), self.driver().node.next_member_number())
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
        membership::join(driver, group, number, target).await
    }

    /// Returns a snapshot of the members of `group` on this node.
    ///
    /// This is the last hop of manual routing (see [`Muster::router`]): call
    /// [`Member::deliver`](crate::Member::deliver) on each member.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let _inbox = muster.subscribe("room:42").await?;
    /// for member in muster.local_members("room:42").iter() {
    ///     println!("{}", member.handle.id());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn local_members(&self, group: impl AsRef<[u8]>) -> LocalMembers {
        self.running().map_or_else(LocalMembers::none, |driver| driver.node.local_members(group.as_ref()))
    }

    /// Returns the number of members of `group` on this node.
    pub fn local_member_count(&self, group: impl AsRef<[u8]>) -> usize {
        self.local_members(group).len()
    }

    /// Counts the members of `group` in the whole cluster by querying the nodes that hold the group.
    ///
    /// The nodes answer at slightly different times, so the count is approximate while members join and
    /// leave. A node whose link goes down, or that stays silent for
    /// [`Config::rpc_timeout`](crate::Config#structfield.rpc_timeout), is listed in [`MemberCount::missing`];
    /// so is one that has [vanished](crate::guide::failures#missing-nodes). The other nodes are still counted.
    ///
    /// # Errors
    /// Returns a [`CountError`] if the scope has stopped or the group name is invalid.
    ///
    /// # Cancel safety
    /// This method is cancel safe. Dropping the future abandons the outstanding queries, which change no
    /// state.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let _inbox = muster.subscribe("room:42").await?;
    /// let members = muster.member_count("room:42").await?;
    /// assert_eq!((members.count, members.missing.len()), (1, 0));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn member_count(&self, group: impl Into<Group>) -> Result<MemberCount, CountError> {
        let driver = self.driver();
        let group = group.into();
        group.check(driver.config.max_group_len)?;
        if driver.is_stopped() {
            return Err(CountError::Stopped);
        }
        coop::spend().await;
        Ok(counting::member_count(driver, group).await)
    }

    /// Returns `true` if `member` is a member of `group` on this node.
    pub fn is_local_member(&self, group: impl AsRef<[u8]>, member: &MemberId) -> bool {
        member.peer == *self.peer()
            && self.running().is_some_and(|driver| driver.node.is_local_member(group.as_ref(), member.number))
    }
}
