//! Looking up members, groups, nodes and this node's own state.

use std::collections::BTreeSet;

use tokio::sync::watch;

use super::{LocalMembers, Muster};
use crate::driver::ScopeState;
use crate::driver::counting::{self, MemberCount};
use crate::driver::events::Events;
use crate::driver::groups::{self, GroupPage, GroupsError};
use crate::error::CountError;
use crate::node::Status;
use crate::runtime::coop;
use crate::types::{Group, MemberId, NodeId, Peer};
use crate::view::{View, ViewHash};

/// # Members, groups and nodes
///
/// The async methods ask other nodes. The others read this node's state.
impl Muster {
    /// Counts the members of `group` in the whole cluster by querying the nodes that hold the group.
    ///
    /// The nodes answer at slightly different times, so the count is approximate while members join and
    /// leave. A node whose link goes down, or that stays silent for
    /// [`Config::rpc_timeout`](crate::Config#structfield.rpc_timeout), is listed in [`MemberCount::missing`];
    /// so is one that has [vanished](crate::guide::failures#missing-nodes). The other nodes are still counted.
    ///
    /// # Errors
    /// Returns a [`CountError`] if the scope has stopped, the group name is invalid, or this node still waits for its
    /// first peer after `join_timeout`.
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
        driver.until_peer(driver.config.join_timeout).await.map_err(|_| CountError::NoPeer)?;
        if driver.is_stopped() {
            return Err(CountError::Stopped);
        }
        coop::spend().await;
        Ok(counting::member_count(driver, group).await)
    }

    /// Returns the number of members of `group` on this node.
    pub fn local_member_count(&self, group: impl AsRef<[u8]>) -> usize {
        self.local_members(group).len()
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

    /// Returns `true` if `member` is a member of `group` on this node.
    pub fn is_local_member(&self, group: impl AsRef<[u8]>, member: &MemberId) -> bool {
        member.peer == *self.peer()
            && self.running().is_some_and(|driver| driver.node.is_local_member(group.as_ref(), member.number))
    }

    /// Returns the next page of the groups that have members or presence entries anywhere in the cluster.
    ///
    /// Pass `None` for the first page, and then [`GroupPage::next`]. The cursor is a group name, so it is valid on
    /// any node and at any time. A walk yields each group once, in order, and omits none that is in use throughout,
    /// unless a page names its nodes as missing.
    ///
    /// For each page, every node sends about 48 KiB of names at most. It sorts its groups for the first page, and keeps
    /// that index, of about 30 bytes a group, until 30 s after the last. Use this for administration, not once per
    /// client.
    ///
    /// # Errors
    /// Returns a [`GroupsError`] if `after` is not a valid name, if the scope has stopped, or if its initial discovery
    /// takes longer than `join_timeout`.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let mut after = None;
    /// loop {
    ///     let page = muster.groups(after).await?;
    ///     page.groups.iter().for_each(|group| println!("{group}"));
    ///     let Some(next) = page.next else { break };
    ///     after = Some(next);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn groups(&self, after: Option<Group>) -> Result<GroupPage, GroupsError> {
        let driver = self.driver();
        coop::spend().await;
        if let Some(after) = &after {
            after.check(driver.config.max_group_len)?;
        }
        driver.until_discovered().await.map_err(|waited| GroupsError::NotSettled { waited })?;
        let page = groups::list(driver, after.as_ref().map_or(&[], Group::as_bytes)).await;
        // Checked last, because a node that stops loses its groups and its peers.
        if driver.is_stopped() { Err(GroupsError::Stopped) } else { Ok(page) }
    }

    /// Returns the groups that have members or presence entries on this node, sorted.
    pub fn local_groups(&self) -> Vec<Group> {
        let mut groups = BTreeSet::new();
        if let Some(driver) = self.running() {
            groups::visit_local(driver, &[], &mut |run| groups.extend(run.cloned()));
        }
        groups.into_iter().collect()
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
    ///
    /// A node is reported as `Converging` while its transport has a [`Problem`](crate::transport::Problem), and
    /// until the cluster has first reached `min_nodes`.
    pub fn status(&self) -> Status {
        self.read(|published| self.driver().readiness.status_of(published)).unwrap_or(Status::Converging)
    }

    /// Returns the hash of the committed view.
    pub fn view_hash(&self) -> ViewHash {
        self.read(|published| published.hash).unwrap_or(ViewHash::UNSETTLED)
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

    /// Returns the name of the scope.
    pub fn scope(&self) -> &str {
        &self.driver().scope
    }

    /// Returns this node's name.
    pub fn node(&self) -> &NodeId {
        &self.peer().node
    }

    /// Returns this node's name and incarnation.
    pub fn peer(&self) -> &Peer {
        self.driver().node.me()
    }

    /// Returns this node's [limit](crate::Config::max_payload_len) on a broadcast, a request or a reply, in bytes.
    pub fn max_payload_len(&self) -> usize {
        self.driver().config.max_payload_len
    }

    /// Returns this node's [limit](crate::Config::max_group_len) on a group name, in bytes.
    pub fn max_group_len(&self) -> usize {
        self.driver().config.max_group_len
    }
}
