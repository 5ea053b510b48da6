//! [`Muster`], the public handle of a scope.
//!
//! This module validates arguments and forwards calls to the [`Driver`]; the protocol itself is in
//! [`crate::node`]. Getters read the snapshot that the node last published, so they never wait for a task.
//! All clones share one `Handle`, whose drop stops the scope.

mod broadcast;
mod builder;
#[cfg(feature = "cache")]
pub(crate) mod cache;
mod hops;
mod mailbox;
mod membership;
mod summary;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::driver::counting::MemberCount;
use crate::driver::events::Events;
use crate::driver::mailbox::{Mailbox, MailboxOptions};
use crate::driver::member::{Member, Target};
use crate::driver::message::{Delivered, FnSubscriber, Message, Subscriber};
use crate::driver::{Driver, ScopeState};
use crate::error::{CountError, DrainTimeout, JoinError};
use crate::node::{Flood, Published, Route, Status, Targets};
use crate::ring::Ring;
use crate::types::{Group, MemberId, NodeId, Peer};
use crate::view::{View, ViewHash};

pub use broadcast::{BroadcastOptions, Decision, Delivery, MAX_HEADERS_LEN, Receipt};
pub use builder::MusterBuilder;
pub use hops::FirstHop;
pub use mailbox::Subscription;
pub use membership::Membership;
pub use summary::{Dump, Summary};

/// A snapshot of the members of one group on this node.
pub type LocalMembers = crate::node::LocalMembers<Member>;
/// An entry of [`LocalMembers`]: a member's number and its [`Member`] handle.
pub type MemberRef = crate::node::MemberRef<Member>;

/// The error returned by [`Muster::until_ready`] and [`Muster::until`] when the timeout elapses or the scope
/// stops.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not ready after {waited:?}: the scope is {status}{}", if *.stopped { " and stopped" } else { "" })]
#[non_exhaustive]
pub struct NotReady {
    /// The node's status when the wait ended.
    pub status: Status,
    /// True if the scope has stopped and can never become ready.
    pub stopped: bool,
    /// The timeout that the caller passed. The wait ends earlier if the scope stops.
    pub waited: Duration,
}

impl NotReady {
    /// Returns `true` unless the scope has stopped.
    pub fn is_retryable(&self) -> bool {
        !self.stopped
    }
}

/// A handle to one scope on this node, used to join groups and to broadcast to them.
///
/// A *scope* is a named cluster of nodes with its own groups. The handle is cheap to clone. Dropping the last
/// clone stops the scope in the background; [`Muster::shutdown`] stops it and waits. After the scope has
/// stopped, joins and broadcasts fail with a `Stopped` error, and the routing and membership getters report
/// an empty cluster.
///
/// # Delivery guarantee
/// Once a join has returned, the member receives each broadcast that starts afterwards exactly once, even
/// while other nodes join, leave or crash, under these conditions:
///
/// * The sender's node is connected to the member's node when the broadcast starts. Broadcasts are not
///   stored, so one that is made before the nodes have met reaches local members only. Use [`Muster::until`]
///   to wait for the expected nodes.
/// * Both nodes keep running, and the link between them survives. A link resumes without loss after a short
///   outage, but not after one that outlasts its timeouts (see
///   [`LinkConfig`](crate::transport::link::LinkConfig), in particular `reconnect_grace`).
/// * The subscriber has capacity. A full mailbox or channel drops messages (see
///   [`Overflow`](crate::Overflow)).
/// * The broadcast uses [`Delivery::Acknowledged`], the default.
///
/// # Examples
/// ```
/// # use muster_router::{Muster, transport::memory::Network};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let network = Network::new();
/// let a = Muster::builder("rooms").transport(network.node("a")).start().await?;
/// let b = Muster::builder("rooms").transport(network.node("b")).start().await?;
///
/// let mut inbox = b.subscribe("room:42").await?;
/// a.broadcast("room:42", "hello").await?;
/// assert_eq!(inbox.recv().await.ok_or("closed")?.payload(), "hello");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Muster(Arc<Handle>);

/// Shared by all clones of a [`Muster`]. Stops the scope when the last clone is dropped.
struct Handle(Arc<Driver>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.begin_stop();
    }
}

impl fmt::Debug for Muster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Muster")
            .field("scope", &self.0.0.scope)
            .field("node", self.peer())
            .field("status", &self.status())
            .finish()
    }
}

// Lifecycle.
impl Muster {
    /// Creates a builder for the scope named `scope` (1 to 255 bytes).
    ///
    /// Nodes form a cluster if they use the same scope name and their transports can reach each other.
    pub fn builder(scope: impl Into<String>) -> MusterBuilder {
        MusterBuilder::new(scope.into())
    }

    fn new(driver: Arc<Driver>) -> Self {
        Self(Arc::new(Handle(driver)))
    }

    pub(crate) fn driver(&self) -> &Arc<Driver> {
        &self.0.0
    }

    /// Hands this node's routing work and cache partitions over to the other nodes, and waits until they have
    /// taken over.
    ///
    /// A draining node rejects new joins. Its existing members keep receiving messages, and broadcasts and
    /// cache operations keep working. Draining cannot be undone: call [`Muster::shutdown`] once your members
    /// have moved to other nodes.
    ///
    /// This method also returns `Ok` if the scope stops before or during the drain. To be sure that a cache's
    /// data was handed over, use the cache's own `drain`, which fails in that case.
    ///
    /// # Errors
    /// Returns [`DrainTimeout`] if the drain has not finished within `timeout`. The error lists the nodes
    /// that have not confirmed the drain and the caches that still have data to hand over; call `drain` again
    /// to keep waiting. It is returned early if only caches remain and no other node can take them over.
    ///
    /// # Cancel safety
    /// This method is cancel safe. The drain starts on the first poll and continues if the future is dropped.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// muster.drain(std::time::Duration::from_secs(30)).await?;
    /// muster.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn drain(&self, timeout: Duration) -> Result<(), DrainTimeout> {
        let driver = self.driver();
        if driver.is_stopped() {
            return Ok(());
        }
        driver.node.drain(driver.now());
        driver.pump();
        #[cfg(feature = "cache")]
        driver.drain_caches();
        let deadline = Instant::now() + timeout.min(FOREVER);
        loop {
            let pulse = driver.pulse.notified();
            tokio::pin!(pulse);
            pulse.as_mut().enable();
            let waiting_for = driver.node.drain_waiting_for();
            #[cfg(feature = "cache")]
            let (caches, without_taker) = driver.caches_to_drain();
            #[cfg(not(feature = "cache"))]
            let (caches, without_taker) = (Vec::new(), Vec::<String>::new());
            if (waiting_for.is_empty() && caches.is_empty()) || driver.is_stopped() {
                return Ok(());
            }
            // only caches that no other node can take over are left, so waiting is pointless
            let cannot_progress = waiting_for.is_empty() && caches.len() == without_taker.len();
            if cannot_progress || tokio::time::timeout_at(deadline, pulse).await.is_err() {
                return Err(DrainTimeout::new(waiting_for)
                    .with_caches(caches)
                    .with_nobody_for(without_taker));
            }
        }
    }

    /// Stops the scope and waits until it has stopped.
    ///
    /// The node leaves the network, the scope's tasks end, its caches close, and every subscription closes
    /// with [`ClosedReason::Stopped`](crate::ClosedReason::Stopped). The transport can then be started again.
    /// To hand data over to other nodes, call [`Muster::drain`] first.
    ///
    /// # Cancel safety
    /// This method is cancel safe. The shutdown starts on the first poll and continues if the future is
    /// dropped.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{BroadcastError, Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// muster.shutdown().await;
    /// assert_eq!(muster.broadcast("room:42", "x").await, Err(BroadcastError::Stopped));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn shutdown(&self) {
        self.driver().begin_stop();
        self.driver().stopped().await;
    }
}

/// Caps a caller's timeout so that adding it to an `Instant` cannot overflow.
const FOREVER: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

// Members.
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
    /// The mailbox holds 1024 messages. While it is full, new messages are dropped, and the next message that
    /// fits reports the gap in [`Message::missed`]. Use [`Muster::subscribe_with`] to change this.
    ///
    /// # Errors
    /// Returns the same errors as [`Muster::join`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, the join is undone.
    pub async fn subscribe(&self, group: impl Into<Group>) -> Result<Subscription, JoinError> {
        self.subscribe_with(group, MailboxOptions::default()).await
    }

    /// Joins `group` and returns a stream of its messages, with the given mailbox capacity and overflow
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
        let mailbox = Arc::new(Mailbox::new(options));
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
    /// This is the last hop of manual routing (see [`Muster::router`]): call [`Member::deliver`] on each
    /// member.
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
        match self.running() {
            Some(driver) => driver.node.local_members(group.as_ref()),
            None => LocalMembers::none(),
        }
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
    /// the other nodes are still counted.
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
        Ok(driver.member_count(group).await)
    }

    /// Returns `true` if `member` is a member of `group` on this node.
    pub fn is_local_member(&self, group: impl AsRef<[u8]>, member: &MemberId) -> bool {
        member.peer == *self.peer()
            && self.running().is_some_and(|driver| driver.node.is_local_member(group.as_ref(), member.number))
    }
}

// Routing.
impl Muster {
    fn running(&self) -> Option<&Arc<Driver>> {
        Some(self.driver()).filter(|driver| !driver.is_stopped())
    }

    fn read<R>(&self, look: impl FnOnce(&Published) -> R) -> Option<R> {
        self.running().map(|driver| driver.node.with_published(look))
    }

    /// Returns the router of `group`, or the peers to flood. Prefer [`Muster::first_hop`], which also returns
    /// the view hash and includes this node in a flood.
    ///
    /// * [`Route::Router`] names the group's router, which may be this node. Send it the message together
    ///   with [`Muster::sender_hash`]; it finds the next hops with [`Muster::targets`].
    /// * [`Route::Flood`] is returned while the view is changing. It lists the connected peers and **does not
    ///   include this node**: send the message to each of them, and also deliver it to
    ///   [`Muster::local_members`].
    ///
    /// This method takes no lock.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{BroadcastId, Message, Muster, NodeId, Route, ViewHash};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// # fn send_to_router(_: &NodeId, _: ViewHash, _: &Message) {}
    /// # fn send_to_members_on(_: &NodeId, _: &Message) {}
    /// # let id = BroadcastId::new(muster.peer().clone(), 1);
    /// let message = Message::new("room:42", "hello", id, Vec::new());
    /// match muster.router("room:42") {
    ///     Route::Router(router) => send_to_router(&router, muster.sender_hash(), &message),
    ///     Route::Flood(peers) => {
    ///         for peer in peers.iter() {
    ///             send_to_members_on(peer, &message);
    ///         }
    ///         // `peers` does not include this node
    ///         for member in muster.local_members("room:42").iter() {
    ///             member.handle.deliver(&message);
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn router(&self, group: impl AsRef<[u8]>) -> Route {
        match self.running() {
            Some(driver) => driver.node.router(group.as_ref()),
            None => Route::Flood(Arc::new([])),
        }
    }

    /// Returns the nodes that must receive a message to `group`. Call this on the group's router.
    ///
    /// `sender` is the hash from the caller's [`Muster::first_hop`]. The result includes this node if it holds
    /// the group.
    ///
    /// # Errors
    /// Returns [`Flood`] if this node is not [`Status::Ready`], has a different view than the sender, is not
    /// the group's router, or changed its view during the call. The message must then go to
    /// [`Muster::flood_targets`].
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Flood, Muster, ViewHash};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// // a sender that is not ready always has to flood
    /// assert_eq!(muster.targets("room:42", ViewHash::UNSETTLED), Err(Flood));
    /// if let Ok(nodes) = muster.targets("room:42", muster.sender_hash()) {
    ///     assert!(nodes.is_empty());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn targets(&self, group: impl AsRef<[u8]>, sender: ViewHash) -> Result<Targets, Flood> {
        self.running().ok_or(Flood)?.node.targets(group.as_ref(), sender)
    }

    /// Returns `true` if this node is [`Status::Ready`] and its view hash is `sender`, which
    /// [`Muster::targets`] requires.
    pub fn can_decide(&self, sender: ViewHash) -> bool {
        self.running().is_some_and(|driver| driver.node.can_decide(sender))
    }

    /// Returns the nodes that hold `group` according to this node's routing table.
    ///
    /// This is for inspection only. The list is complete only on the group's router, and it may be stale
    /// while the view is changing.
    pub fn occupancy(&self, group: impl AsRef<[u8]>) -> Vec<NodeId> {
        self.running().map_or_else(Vec::new, |driver| driver.node.occupancy(group.as_ref()))
    }

    /// Returns the consistent-hash ring of the committed view.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let ring = muster.ring();
    /// let owners = ring.owners("user:7", 2);
    /// assert_eq!(owners.first().copied(), ring.router_for("user:7"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn ring(&self) -> Arc<Ring> {
        let empty = || Ring::of([], self.driver().config.ring());
        Arc::new(self.read(|published| published.ring.clone()).unwrap_or_else(empty))
    }
}

// State.
impl Muster {
    /// Returns the name of the scope.
    pub fn scope(&self) -> &str {
        &self.driver().scope
    }

    /// Returns this node's name and incarnation.
    pub fn peer(&self) -> &Peer {
        self.driver().node.me()
    }

    /// Returns this node's name.
    pub fn node(&self) -> &NodeId {
        &self.peer().node
    }

    /// Returns the committed view: the nodes of the cluster, including this one.
    ///
    /// For the members of a group, see [`Muster::local_members`] and [`Muster::member_count`].
    pub fn members(&self) -> View {
        self.read(|published| published.view.clone()).unwrap_or_else(|| View::new([]))
    }

    /// Returns the peers that the transport is connected to, excluding this node.
    pub fn connected(&self) -> Vec<Peer> {
        self.read(|published| published.connected.iter().map(|c| c.peer.clone()).collect())
            .unwrap_or_default()
    }

    /// Returns this node's status, which tells whether its routing table can be trusted.
    pub fn status(&self) -> Status {
        self.read(|published| published.status).unwrap_or(Status::Converging)
    }

    /// Returns the hash of the committed view.
    pub fn view_hash(&self) -> ViewHash {
        self.read(|published| published.hash).unwrap_or(ViewHash::UNSETTLED)
    }

    /// Returns the hash to send along with a manually routed message, for [`Muster::targets`].
    ///
    /// This is the view hash while this node is [`Status::Ready`]. Otherwise it is [`ViewHash::UNSETTLED`],
    /// which every router answers with [`Flood`].
    pub fn sender_hash(&self) -> ViewHash {
        self.read(Published::sender_hash).unwrap_or(ViewHash::UNSETTLED)
    }

    /// Returns a receiver that watches this node's status and view.
    ///
    /// The receiver sees the latest state and may skip intermediate ones. A `borrow` of it blocks state
    /// changes, so calling into this library while holding one can deadlock.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let network = Network::new();
    /// # let a = Muster::builder("rooms").transport(network.node("a")).start().await?;
    /// # a.until_ready(std::time::Duration::from_secs(10)).await?;
    /// # let b = Muster::builder("rooms").transport(network.node("b")).start().await?;
    /// let mut changes = a.changes();
    /// while changes.borrow_and_update().view.len() < 2 {
    ///     changes.changed().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn changes(&self) -> watch::Receiver<ScopeState> {
        self.driver().state.subscribe()
    }

    /// Waits until this node is [`Status::Ready`].
    ///
    /// `Ready` means that all nodes in this node's view agree on it. A node that finds no peers becomes ready
    /// alone, and its broadcasts reach no other node. To wait for a cluster of a given size, use
    /// [`Muster::until`].
    ///
    /// # Errors
    /// Returns [`NotReady`] if `timeout` elapses or the scope stops.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it only observes state.
    pub async fn until_ready(&self, timeout: Duration) -> Result<(), NotReady> {
        self.until(timeout, |state| state.status == Status::Ready).await
    }

    /// Waits until `wanted` returns `true` for the state of the scope.
    ///
    /// The predicate is called with the current state and again after changes. It may miss short-lived
    /// states.
    ///
    /// # Errors
    /// Returns [`NotReady`] if `timeout` elapses or the scope stops.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it only observes state.
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// # use muster_router::{Muster, Status, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let network = Network::new();
    /// let a = Muster::builder("rooms").transport(network.node("a")).start().await?;
    /// let b = Muster::builder("rooms").transport(network.node("b")).start().await?;
    /// a.until(Duration::from_secs(5), |s| s.status == Status::Ready && s.view.len() == 2).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn until(
        &self,
        timeout: Duration,
        mut wanted: impl FnMut(&ScopeState) -> bool,
    ) -> Result<(), NotReady> {
        let mut changes = self.changes();
        let reached = self::timeout(timeout, async {
            loop {
                // clone, so that the caller's predicate does not run under the watch channel's lock
                let state = changes.borrow_and_update().clone();
                if state.stopped || wanted(&state) || changes.changed().await.is_err() {
                    return !state.stopped;
                }
            }
        })
        .await;
        if reached == Ok(true) {
            return Ok(());
        }
        Err(NotReady { status: self.status(), stopped: self.driver().is_stopped(), waited: timeout })
    }

    /// Subscribes to the scope's events on this node. Earlier events are not replayed.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Event, Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let mut events = muster.events();
    /// let _inbox = muster.subscribe("room:42").await?;
    /// while let Some(event) = events.recv().await {
    ///     if let Event::Occupied(group) = event {
    ///         assert_eq!(group.as_bytes(), b"room:42");
    ///         break;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn events(&self) -> Events {
        self.driver().events.subscribe()
    }

    /// Returns the scope's current state and counters, for monitoring.
    pub fn summary(&self) -> Summary {
        let driver = self.driver();
        let published = driver.node.published();
        let peers = |suspect: bool| {
            let wanted = published.connected.iter().filter(|c| c.suspect || !suspect);
            wanted.map(|c| c.peer.clone()).collect::<Vec<Peer>>()
        };
        let stopped = driver.is_stopped();
        let (broadcasts_open, broadcasts_served) = driver.node.in_flight();
        Summary {
            scope: driver.scope.clone(),
            node: self.peer().clone(),
            status: self.status(),
            view: self.members(),
            view_hash: self.view_hash(),
            connected: if stopped { Vec::new() } else { peers(false) },
            suspect: if stopped { Vec::new() } else { peers(true) },
            capabilities: if stopped { Default::default() } else { driver.peer_capabilities() },
            settled: published.settled,
            draining: published.draining,
            superseded: published.superseded,
            stopped,
            holds: driver.node.counts(),
            memberships: driver.registry.len(),
            joins_waiting: driver.joins.len(),
            calls_waiting: driver.calls.len(),
            broadcasts_open,
            broadcasts_served,
            backlog: driver.backlog(),
            tasks: driver.task_count(),
            violations: driver.node.violations(),
            counters: driver.stats.read(),
            #[cfg(feature = "cache")]
            caches: driver
                .caches
                .all()
                .iter()
                .map(|open| (open.name.to_string(), open.read_stats()))
                .collect(),
        }
    }

    /// Returns a printable snapshot of the scope's internal state, for debugging.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// println!("{}", muster.dump());
    /// # Ok(())
    /// # }
    /// ```
    pub fn dump(&self) -> Dump {
        let node = &self.driver().node;
        Dump {
            summary: self.summary(),
            claims: node.claims(),
            rows: node.rows(),
            routers: node.published().routers.to_vec(),
            drain_waiting_for: node.drain_waiting_for(),
            #[cfg(feature = "cache")]
            caches: self
                .driver()
                .caches
                .all()
                .iter()
                .map(|open| (open.name.to_string(), open.status()))
                .collect(),
        }
    }
}
