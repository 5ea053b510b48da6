//! The broadcast methods of [`Muster`], with their options and receipts.
//!
//! Every method validates its arguments before it hands the broadcast to the driver, so a validation error
//! means that nothing was sent.

use bytes::Bytes;
use serde::Serialize;

use super::Muster;
use super::membership::superseded;
use crate::coop;
use crate::driver::Driver;
use crate::driver::receipts::Outcome;
use crate::error::{BroadcastError, TryBroadcastError};
use crate::node::relay::{Audience, NewCast, Reach};
use crate::types::{BroadcastId, Group, MemberId, NodeId};

/// The maximum total size of a broadcast's header names and values, in bytes. An empty header counts as one byte.
pub const MAX_HEADERS_LEN: usize = 8 * 1024;

/// The delivery guarantee of a broadcast.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Delivery {
    /// The sending node keeps the broadcast until every target node has acknowledged it, and resends it by
    /// another route if the router fails.
    #[default]
    Acknowledged,
    /// The broadcast is sent once and never resent. It can be lost if the router or a link fails, or if a
    /// queue on the way is full.
    ///
    /// Use this mode where a lost message is better than waiting for acknowledgements. The sender must limit
    /// its own rate. Ordering relative to acknowledged broadcasts is not guaranteed.
    AtMostOnce,
}

/// Options for [`Muster::broadcast_with`] and [`Muster::try_broadcast_with`].
///
/// # Examples
/// ```
/// use muster_router::{BroadcastOptions, Delivery};
/// let options = BroadcastOptions::default()
///     .delivery(Delivery::AtMostOnce)
///     .header("trace", "7f3a");
/// # let _ = options;
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BroadcastOptions {
    /// A member that does not receive the broadcast, usually the sender.
    pub except: Option<MemberId>,
    /// The delivery guarantee. Defaults to [`Delivery::Acknowledged`].
    pub delivery: Delivery,
    /// Metadata that is delivered with the payload, at most [`MAX_HEADERS_LEN`] bytes in total.
    pub headers: Vec<(String, Bytes)>,
}

impl BroadcastOptions {
    /// Excludes one member, on any node, from the broadcast. Replaces an earlier exclusion.
    #[must_use]
    pub fn except(mut self, member: MemberId) -> Self {
        self.except = Some(member);
        self
    }

    /// Sets the delivery guarantee.
    #[must_use]
    pub fn delivery(mut self, delivery: Delivery) -> Self {
        self.delivery = delivery;
        self
    }

    /// Appends several headers.
    #[must_use]
    pub fn headers<N: Into<String>, V: Into<Bytes>>(
        mut self,
        headers: impl IntoIterator<Item = (N, V)>,
    ) -> Self {
        self.headers.extend(headers.into_iter().map(|(name, value)| (name.into(), value.into())));
        self
    }

    /// Appends one header. Names need not be unique.
    #[must_use]
    pub fn header(self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers([(name.into(), value.into())])
    }
}

/// How the target nodes of a broadcast were chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[non_exhaustive]
pub enum Decision {
    /// The router's table was valid, so the broadcast was delivered only to the nodes that hold the group.
    Targeted,
    /// The broadcast went to every connected node, because it was for several groups, the view was changing, or the
    /// router was unreachable or could not decode it.
    Flooded,
    /// The broadcast used [`Delivery::AtMostOnce`], so no acknowledgement reported the decision.
    Unknown,
}

/// The result of a successful broadcast.
///
/// With [`Delivery::Acknowledged`], every target node has handed the broadcast to its subscribers, except for
/// *suspect* nodes, whose links are currently making no progress. The broadcast stays queued for a suspect
/// node and is delivered when the link resumes; if the link goes down instead, that node may miss it. A
/// receipt does not mean that each subscriber had capacity for the message.
///
/// With [`Delivery::AtMostOnce`], a receipt only means that the broadcast was started.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize)]
#[non_exhaustive]
pub struct Receipt {
    /// The id that members see in [`Message::id`](crate::Message::id).
    pub id: BroadcastId,
    /// How the target nodes were chosen.
    pub decision: Decision,
    /// The number of target nodes: the group's holders for a targeted broadcast, or this node plus all that
    /// acknowledged for a flooded one. `None` with [`Delivery::AtMostOnce`].
    pub nodes: Option<usize>,
    /// The nodes that may hold the group but had not acknowledged, because they were suspect, disconnected or
    /// unreachable. This includes the nodes that have
    /// [vanished](crate::guide::failures#missing-nodes). Sorted, and empty with [`Delivery::AtMostOnce`].
    pub skipped: Vec<NodeId>,
}

impl Receipt {
    pub(super) fn of(id: BroadcastId, outcome: Option<Outcome>) -> Self {
        let Some(Outcome { reach, nodes, skipped }) = outcome else {
            return Self { id, decision: Decision::Unknown, nodes: None, skipped: Vec::new() };
        };
        let decision = match reach {
            Reach::Targeted => Decision::Targeted,
            Reach::Flooded => Decision::Flooded,
        };
        Self { id, decision, nodes: Some(nodes), skipped }
    }
}

/// Validates the arguments and the state of the scope, and builds the broadcast that the driver takes.
pub(super) fn prepare_broadcast(
    driver: &Driver,
    group: Group,
    body: Bytes,
    options: BroadcastOptions,
) -> Result<NewCast, TryBroadcastError> {
    if driver.is_stopped() {
        return Err(TryBroadcastError::Stopped);
    }
    group.check(driver.config.max_group_len)?;
    let given = body.len();
    let max = driver.config.max_payload_len;
    if given > max {
        return Err(TryBroadcastError::PayloadTooLarge { given, max });
    }
    let given: usize = options.headers.iter().map(|(name, value)| (name.len() + value.len()).max(1)).sum();
    if given > MAX_HEADERS_LEN {
        return Err(TryBroadcastError::HeadersTooLarge { given, max: MAX_HEADERS_LEN });
    }
    if driver.node.with_published(|published| published.superseded) {
        let (node, live) = superseded(driver);
        return Err(TryBroadcastError::Superseded { node, live });
    }
    Ok(NewCast {
        group,
        body,
        except: options.except,
        headers: options.headers,
        at_most_once: options.delivery == Delivery::AtMostOnce,
        audience: Audience::Group,
        ticket: None,
    })
}

impl Muster {
    /// Sends `payload` to every member of `group` in the cluster, and waits for the acknowledgements.
    ///
    /// See the [delivery guarantee](Muster#delivery-guarantee) for the conditions under which a member
    /// receives it, and [`Receipt`] for the meaning of success. This method does not wait for the cluster to
    /// form: a broadcast made before this node has connected to its peers succeeds and reaches local members
    /// only.
    ///
    /// The call applies backpressure. It waits while a node that the group involves is behind, and while this
    /// node's own members of the group are (see the [limits](Muster#backpressure)). To send many
    /// broadcasts from one task without a round trip for each, use a [`Publisher`](crate::Publisher).
    ///
    /// The library may drop the last reference to `payload`. If it was made with [`Bytes::from_owner`], the
    /// owner's destructor must not call into this scope.
    ///
    /// # Errors
    /// Returns a [`BroadcastError`] if the group name is invalid, the payload is too large, or this node is
    /// superseded or stopped. Nothing was sent, except after [`BroadcastError::Interrupted`].
    ///
    /// # Cancel safety
    /// Dropping the future never leaves a broadcast half sent. If the call was still waiting for capacity,
    /// nothing is sent; otherwise the broadcast completes in the background. The caller cannot tell which
    /// happened, so sending again may deliver the payload twice.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Decision, Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let receipt = muster.broadcast("room:42", "hello").await?;
    /// assert_ne!(receipt.decision, Decision::Unknown);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn broadcast(
        &self,
        group: impl Into<Group>,
        payload: impl Into<Bytes>,
    ) -> Result<Receipt, BroadcastError> {
        self.broadcast_with(group, payload, BroadcastOptions::default()).await
    }

    /// Sends `payload` to every member of `group`, like [`Muster::broadcast`], with the given options.
    ///
    /// With [`Delivery::AtMostOnce`] the call does not wait for acknowledgements, but may still wait for
    /// capacity.
    ///
    /// # Errors
    /// Returns [`BroadcastError::HeadersTooLarge`] if the headers exceed [`MAX_HEADERS_LEN`], and otherwise
    /// the same errors as [`Muster::broadcast`].
    ///
    /// # Cancel safety
    /// As for [`Muster::broadcast`]: if the future is dropped, the broadcast is either not sent or completes
    /// in the background.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{BroadcastOptions, Decision, Delivery, Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let options = BroadcastOptions::default().delivery(Delivery::AtMostOnce).header("trace", "7f3a");
    /// let receipt = muster.broadcast_with("room:42", "tick", options).await?;
    /// assert_eq!(receipt.decision, Decision::Unknown);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn broadcast_with(
        &self,
        group: impl Into<Group>,
        payload: impl Into<Bytes>,
        options: BroadcastOptions,
    ) -> Result<Receipt, BroadcastError> {
        let driver = self.driver();
        let request = prepare_broadcast(driver, group.into(), payload.into(), options);
        let request = coop::spend_on_error(request).await?;
        let (id, outcome) = driver.broadcast(request).await?;
        Ok(Receipt::of(id, outcome))
    }

    /// Starts a broadcast to `group` without waiting for capacity or for a receipt.
    ///
    /// Delivery is still acknowledged and retried in the background. When called from a
    /// [`Subscriber`](crate::Subscriber), the broadcast is queued and starts after the current delivery. It
    /// is also queued behind earlier broadcasts to the same group that have not started, while a
    /// [congestion window](crate::guide::internals#the-send-path) is full, and while the router is asked whether a slow
    /// node holds the group. [`Muster::drain`] waits for accepted broadcasts; a shutdown without it may discard
    /// queued ones.
    ///
    /// After `Busy`, let other tasks run before you try again: they may be the readers that free the
    /// capacity.
    ///
    /// # Errors
    /// Returns [`TryBroadcastError::Busy`] if there is no capacity now, or another [`TryBroadcastError`] if
    /// an argument is invalid or this node is superseded or stopped. Nothing was sent in either case.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, TryBroadcastError};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// match muster.try_broadcast("room:42", "typing") {
    ///     Ok(()) => {}
    ///     Err(TryBroadcastError::Busy) => println!("skipped a typing notification"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn try_broadcast(
        &self,
        group: impl Into<Group>,
        payload: impl Into<Bytes>,
    ) -> Result<(), TryBroadcastError> {
        self.try_broadcast_with(group, payload, BroadcastOptions::default())
    }

    /// Starts a broadcast without waiting, like [`Muster::try_broadcast`], with the given options.
    ///
    /// # Errors
    /// Returns [`TryBroadcastError::HeadersTooLarge`] if the headers exceed [`MAX_HEADERS_LEN`], and
    /// otherwise the same errors as [`Muster::try_broadcast`].
    pub fn try_broadcast_with(
        &self,
        group: impl Into<Group>,
        payload: impl Into<Bytes>,
        options: BroadcastOptions,
    ) -> Result<(), TryBroadcastError> {
        let driver = self.driver();
        let request = prepare_broadcast(driver, group.into(), payload.into(), options)?;
        if driver.try_broadcast(request) { Ok(()) } else { Err(TryBroadcastError::Busy) }
    }

    /// Delivers `payload` to the members of `group` on this node only, and returns how many there are.
    ///
    /// Returns 0 and delivers nothing if the group name is invalid, the payload is too large, or this node is
    /// superseded or stopped. The [id](crate::Message::id) of these messages has sequence number 0.
    ///
    /// Delivery runs on the calling thread and does not yield. If many tasks send to a very large group, use
    /// [`Muster::send_to_node`] with this node's name, which lets the transport run in between. The message
    /// is queued instead if the caller is a [`Subscriber`](crate::Subscriber), if earlier messages to the
    /// group are queued, or if a full mailbox's reader has yet to be scheduled. The result is 0 if that queue is full.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let mut inbox = muster.subscribe("room:42").await?;
    /// assert_eq!(muster.broadcast_local("room:42", "restarting soon"), 1);
    /// assert!(inbox.try_recv().is_some());
    /// # Ok(())
    /// # }
    /// ```
    pub fn broadcast_local(&self, group: impl Into<Group>, payload: impl Into<Bytes>) -> usize {
        let driver = self.driver();
        match prepare_broadcast(driver, group.into(), payload.into(), BroadcastOptions::default()) {
            Ok(request) => driver.broadcast_local(request),
            Err(_) => 0,
        }
    }

    /// Sends `payload` to the members of `group` on one node, and waits until that node acknowledges it.
    ///
    /// `node` may be this node. Unlike [`Muster::broadcast`], this method also waits for a suspect node,
    /// until it has the message or its link goes down.
    ///
    /// # Errors
    /// Returns [`BroadcastError::NoSuchNode`] if `node` is not connected, and [`BroadcastError::NodeLost`] if
    /// its link goes down during the call. Otherwise returns the same errors as [`Muster::broadcast`].
    ///
    /// # Cancel safety
    /// As for [`Muster::broadcast`]: if the future is dropped, the message is either not sent or delivered in
    /// the background.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let mut inbox = muster.subscribe("room:42").await?;
    /// muster.send_to_node("a", "room:42", "only for node a").await?;
    /// assert!(inbox.try_recv().is_some());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send_to_node(
        &self,
        node: impl AsRef<str>,
        group: impl Into<Group>,
        payload: impl Into<Bytes>,
    ) -> Result<(), BroadcastError> {
        let driver = self.driver();
        let request = prepare_broadcast(driver, group.into(), payload.into(), BroadcastOptions::default());
        let mut request = coop::spend_on_error(request).await?;
        let name = node.as_ref();
        let peer = driver.node.with_published(|published| {
            let peers = published.connected.iter().map(|connected| &connected.peer);
            std::iter::once(&published.me).chain(peers).find(|peer| peer.node.as_str() == name).cloned()
        });
        let Some(peer) = peer else {
            coop::spend().await;
            return Err(match NodeId::new(name) {
                Ok(node) => BroadcastError::NoSuchNode { node },
                Err(error) => BroadcastError::Name(error),
            });
        };
        let connection = driver.connection_number(&peer);
        request.audience = Audience::Node(peer.clone());
        let (id, _) = driver.broadcast(request).await?;
        if driver.until_acknowledged(&peer, connection, id.seq).await {
            Ok(())
        } else {
            Err(BroadcastError::NodeLost { node: peer.node })
        }
    }
}
