//! Removes members on all nodes, by a request to the holders of the group that selects them. It is kept for
//! the nodes that do not confirm it.

pub(crate) mod action;
mod keeper;
pub(crate) mod kept;
mod vanished;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use self::action::{Action, Closings};
use self::keeper::Keeper;
use self::kept::{Change, Missed};
use crate::driver::extension::{Extension, HandOver, IncomingCall, Served};
use crate::driver::{Driver, missing, random_seed};
use crate::muster::Muster;
use crate::requests::{self, Handler, Replies, Request, wire};
use crate::runtime::coop;
use crate::types::sort::sort;
use crate::types::{Group, NameError, NodeId, Peer};
use crate::wire::calls::{Declined, Service};

const HANDLER: &str = "muster.removals";

/// The result of [`Muster::remove_members`] and [`Muster::close_members`].
///
/// A node that is cut off carries the removal out when it returns, for the members that had joined before it. The
/// caller's node and one peer keep it for that, and a drain passes it on. It precedes those nodes' later broadcasts.
///
/// They keep 1 MiB of removals, about 5,000, for an hour. A node that has missed others, or that was
/// [presumed dead](crate::guide::failures#missing-nodes), closes its WebSocket clients so that they are authorized
/// again, and gives its other members a gap with the cause [`PresumedDead`](crate::GapCause::PresumedDead). Check the
/// ban again after that gap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Removal {
    /// The number of members that were removed or closed, on the nodes that answered.
    pub count: usize,
    /// The nodes that may have such members until they return, sorted: they did not confirm within `rpc_timeout`, or
    /// have [vanished](crate::guide::failures#missing-nodes) and are not presumed dead.
    pub missing: Vec<NodeId>,
    /// Always empty, because every node that can join the cluster carries removals out.
    pub outdated: Vec<NodeId>,
}

/// The error returned by [`Muster::remove_members`] and [`Muster::close_members`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RemovalError {
    /// A group name is invalid.
    #[error("no member was removed: {0}")]
    Name(#[from] NameError),
    /// This node's initial discovery did not finish within `join_timeout`.
    #[error("no member was removed: discovery did not finish within {waited:?}; retry the call")]
    NotSettled {
        /// How long the call waited.
        waited: Duration,
    },
    /// Another process has taken over this node's name.
    #[error("no member was removed: a newer process has taken over this node's name")]
    Superseded,
    /// The scope had stopped before the call.
    #[error("no member was removed: the scope is stopped; start it again")]
    Stopped,
    /// The scope stopped during the call. This is the only error after which members may have been removed.
    #[error("the scope was stopped during the removal; repeat it on another node")]
    Interrupted,
}

impl Muster {
    /// Makes the members of the group `members_of` leave the group `from`, on every node.
    ///
    /// Members are matched by [`MemberId`](crate::MemberId), so a connection must be in both groups with one
    /// [`Inbox`](crate::Inbox), or through [`Muster::join_as`]. Pass one group twice to empty it.
    ///
    /// A full mailbox neither delays nor drops a removal. On the nodes that have answered, no broadcast that begins
    /// after the call reaches the removed members. Earlier ones may still arrive.
    ///
    /// | member | learns of the removal by |
    /// |---|---|
    /// | an [`Inbox`](crate::Inbox) | a gap for `from` with the cause [`Removed`](crate::GapCause::Removed); [`groups`](crate::InboxHandle::groups) |
    /// | a [`Subscription`](crate::Subscription) | closing with [`ClosedReason::Removed`](crate::ClosedReason::Removed) |
    /// | a [`Subscriber`](crate::Subscriber) | that gap, in `on_gap` |
    /// | a client of the `websocket` layer | an event on its socket; its handler is told too |
    /// | a channel's sender or a closure | being dropped; [`Muster::is_local_member`] |
    ///
    /// **It prevents no rejoin**, and a join that is in progress may complete. So record a ban first, and check it
    /// after each join as well as before. It ends no history subscription, presence entry or presence watcher, except
    /// those of a client of the `websocket` layer.
    ///
    /// # Errors
    /// Returns a [`RemovalError`] if a name is invalid, or this node is not part of the cluster. The nodes that did not
    /// answer or are too old are named in the [`Removal`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the removal may take effect on some or all of the nodes.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let inbox = muster.inbox();
    /// inbox.join_all(["user:7", "room:42"]).await?;
    /// assert_eq!(muster.remove_members("user:7", "room:42").await?.count, 1);
    /// assert!(!muster.is_local_member("room:42", inbox.id()));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn remove_members(
        &self,
        members_of: impl Into<Group>,
        from: impl Into<Group>,
    ) -> Result<Removal, RemovalError> {
        run(self.driver(), members_of.into(), Action::Leave(from.into())).await
    }

    /// Removes the members of `group` from all their groups, on every node, like [`Muster::remove_members`].
    ///
    /// An inbox or a subscription closes with [`ClosedReason::Removed`](crate::ClosedReason::Removed): it yields its
    /// buffered items and then ends. A client of the `websocket` layer is disconnected.
    ///
    /// The cost is that of the members' own groups. Only for a member that has used [`Muster::join_as`] does its node
    /// scan all memberships; concurrent calls share that scan.
    ///
    /// # Errors
    /// Returns the same errors as [`Muster::remove_members`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the removal may take effect on some or all of the nodes.
    pub async fn close_members(&self, group: impl Into<Group>) -> Result<Removal, RemovalError> {
        run(self.driver(), group.into(), Action::Close(None)).await
    }

    /// Closes like [`Muster::close_members`], and gives the sockets this close frame.
    #[cfg(feature = "centrifuge")]
    pub(crate) async fn close_members_with(
        &self,
        group: Group,
        farewell: Option<crate::driver::member::Farewell>,
    ) -> Result<Removal, RemovalError> {
        run(self.driver(), group, Action::Close(farewell)).await
    }
}

async fn run(driver: &Arc<Driver>, selected: Group, action: Action) -> Result<Removal, RemovalError> {
    coop::spend().await;
    selected.check(driver.config.max_group_len)?;
    if let Action::Leave(group) = &action {
        group.check(driver.config.max_group_len)?;
    }
    driver.until_discovered().await.map_err(|waited| RemovalError::NotSettled { waited })?;
    if driver.node.with_published(|published| published.superseded) {
        return Err(RemovalError::Superseded);
    }
    let timeout = driver.config.rpc_timeout;
    let keeper = driver.extension::<Removals>().and_then(Removals::keeper).ok_or(RemovalError::Stopped)?;
    let (began, action) = (driver.now(), action.encode());
    let change = Change::Apply { selected: selected.clone(), action: action.clone() };
    let owed = keeper.refresh_vanished(driver);
    let mut missed = Missed { id: random_seed(), age: Duration::ZERO, change, owed };
    // Before the request, so that a node which returns meanwhile gets it.
    keeper.keep(driver, missed.clone());
    let others = missing::begin_removal(driver, &selected);
    let replies = requests::request_holders(driver, &selected, others, HANDLER.into(), action, timeout);
    let removal = summarize(replies.await.map_err(|_| RemovalError::Stopped)?);
    missed.owed.extend(keeper.refresh_vanished(driver));
    missed.owed.extend(removal.missing.iter().filter(|node| **node != driver.node.me().node).cloned());
    if !missed.owed.is_empty() {
        missed.age = driver.now().saturating_sub(began);
        keeper.keep(driver, missed.clone());
        if missed.owed.iter().any(|node| driver.session_with(node).is_some()) {
            keeper.deliver(driver);
        }
        keeper::copy_to_peers(driver, &[missed], 1).await;
    }
    // A node that stops loses its peers, so the result could look complete.
    if driver.is_stopped() {
        return Err(RemovalError::Interrupted);
    }
    Ok(removal)
}

fn summarize(Replies { replies, failed }: Replies) -> Removal {
    let mut removal = Removal::default();
    for (node, reply) in replies {
        match wire::decode(&reply) {
            Some((count, _)) => removal.count = removal.count.saturating_add(count),
            None => removal.missing.push(node),
        }
    }
    removal.missing.extend(failed.into_keys());
    sort(&mut removal.missing);
    removal
}

/// Serves removals for as long as the scope runs.
#[derive(Default)]
pub(crate) struct Removals(OnceLock<Running>);

struct Running {
    scope: Weak<Driver>,
    keeper: Arc<Keeper>,
    _handler: Handler,
}

impl Removals {
    fn keeper(&self) -> Option<&Arc<Keeper>> {
        self.0.get().map(|running| &running.keeper)
    }

    fn with_scope(&self, act: impl FnOnce(&Arc<Keeper>, &Arc<Driver>)) {
        if let Some(running) = self.0.get()
            && let Some(driver) = running.scope.upgrade()
        {
            act(&running.keeper, &driver);
        }
    }
}

impl Extension for Removals {
    fn start(&self, driver: &Arc<Driver>) {
        let scope = Arc::downgrade(driver);
        let closings = Arc::new(Closings::default());
        let handle = move |request| {
            let reply = serve(scope.clone(), closings.clone(), request);
            // After an empty reply, the caller names this node as missing.
            async { reply.await.unwrap_or_default() }
        };
        if let Ok(handler) = requests::serve(driver, HANDLER.into(), usize::MAX, handle) {
            let keeper = Arc::new(Keeper::new(driver.carrier.max_frame()));
            self.0.get_or_init(|| Running { scope: Arc::downgrade(driver), keeper, _handler: handler });
        }
    }

    fn presumed_dead(&self, driver: &Driver) {
        if let Some(keeper) = self.keeper() {
            keeper.handle_access_checked(driver);
        }
    }

    fn missed_removals(&self, driver: &Driver, peer: &Peer) -> Option<Bytes> {
        Some(self.keeper()?.introduce(driver, &peer.node))
    }

    fn apply_missed_removals(&self, driver: &Driver, removals: &[u8]) {
        if let Some((keeper, all)) = self.keeper().zip(Missed::decode(removals)) {
            keeper.receive(driver, all);
        }
    }

    fn tick(&self, _driver: &Driver) {
        self.with_scope(|keeper, driver| {
            keeper.refresh_vanished(driver);
            keeper.deliver(driver);
        });
    }

    fn serve(&self, driver: &Arc<Driver>, call: &IncomingCall<'_>) -> Option<Served> {
        let keeper = self.keeper().filter(|_| call.service == Service::Removals)?;
        let Some(all) = Missed::decode(call.body) else { return Some(Served::Now(Err(Declined::Malformed))) };
        keeper.receive(driver, all);
        Some(Served::Now(Ok(Bytes::new())))
    }

    fn drain(&self, _driver: &Driver, _timeout: Duration) {
        self.with_scope(Keeper::pass_on);
    }

    fn hand_over(&self, state: &mut HandOver) {
        state.requests += usize::from(self.keeper().is_some_and(|keeper| keeper.is_passing_on()));
    }
}

async fn serve(scope: Weak<Driver>, closings: Arc<Closings>, request: Request) -> Option<Bytes> {
    let driver = scope.upgrade()?;
    let action = Action::decode(&request.payload)?;
    let count = action.apply(&driver, &closings, &request.group?).await;
    Some(wire::encode(&count, &[]))
}
