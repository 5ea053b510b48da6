//! The broadcast methods of [`Muster`], with their options and receipts.
//!
//! Every method validates its arguments before it hands the broadcast to the driver, so a validation error
//! means that nothing was sent.

use bytes::Bytes;
use serde::Serialize;

use super::Muster;
use super::join_guard::superseded;
use crate::driver::Driver;
use crate::driver::receipts::Outcome;
use crate::error::{BroadcastError, TryBroadcastError};
use crate::node::relay::{Audience, NewCast, Reach};
use crate::runtime::coop;
use crate::types::{BroadcastId, Group, MemberId, NodeId};

/// The maximum total size of a broadcast's header names and values, in bytes. An empty header counts as one byte.
pub const MAX_HEADERS_LEN: usize = 8 * 1024;

/// Returns the size that [`MAX_HEADERS_LEN`] limits.
pub(crate) fn headers_len(headers: &[(String, Bytes)]) -> usize {
    headers.iter().map(|(name, value)| (name.len() + value.len()).max(1)).sum()
}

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
    /// True if the receipt may be late; see [`BroadcastOptions::late_receipt`].
    pub late_receipt: bool,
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

    /// Lets the receipt arrive up to 5 ms later for each of its two hops, which saves CPU time on a busy TCP cluster.
    ///
    /// The acknowledgements then share their writes with other frames. Members receive the broadcast as soon as without
    /// this option, and the receipt means the same. Do not use it in a loop that awaits each broadcast, because the
    /// delays add up.
    ///
    /// To keep their order, this node's next broadcasts to the group wait for this receipt if they take
    /// [another path](crate::guide::internals#the-send-path), as one to several groups does.
    #[must_use]
    pub fn late_receipt(mut self) -> Self {
        self.late_receipt = true;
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
    let given = headers_len(&options.headers);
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

/// # Sending
///
/// | to send | use |
/// |---|---|
/// | one message, and wait for the acknowledgements | [`broadcast`](Self::broadcast) |
/// | the same with headers, an excluded member or at-most-once delivery | [`broadcast_with`](Self::broadcast_with) |
/// | one message to several groups, once per member | [`broadcast_to_groups`](Self::broadcast_to_groups) |
/// | a stream from one task, without a round trip for each message | [`publisher`](Self::publisher) and [`Publisher::publish`](crate::Publisher::publish), or its `Sink` |
/// | the same with options | [`Publisher::publish_with`](crate::Publisher::publish_with) |
/// | from code that cannot wait, such as a [`Subscriber`](crate::Subscriber); it fails with `Busy` if there is no capacity | [`try_broadcast`](Self::try_broadcast) |
/// | the same with options | [`try_broadcast_with`](Self::try_broadcast_with) |
/// | to the members on this node only | [`broadcast_local`](Self::broadcast_local) |
/// | to the members on one named node | [`send_to_node`](Self::send_to_node) |
/// | a request that a handler answers, on one node or on a group's nodes | [`request`](Self::request), [`request_group`](Self::request_group) |
/// | in one order for all subscribers, who can resume after a disconnect | `history` and `History::publish` |
/// | over your own network | [`first_hop`](Self::first_hop), [`targets`](Self::targets) and [`local_members`](Self::local_members) |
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
    ///
    /// # Delivery guarantee
    /// When an [acknowledged](Delivery::Acknowledged) broadcast (the default) returns `Ok`, **each member that had
    /// joined receives it or is told of a [`Gap`](crate::Gap)**. [`Inbox::recv`](crate::Inbox::recv) returns the gap at
    /// once; some [other receivers](#joining) only get a flag on the next message. This covers crashes, lost links and
    /// full mailboxes, with the exceptions [below](#limits-of-the-guarantee). No member receives a broadcast twice, and
    /// one caller's broadcasts to a group arrive [in order](crate::Subscriber#ordering).
    ///
    /// The member receives the broadcast itself, even while other nodes join, drain or crash, under these
    /// conditions:
    ///
    /// * Its join returned before the broadcast began, and it has not left.
    /// * The sender's node is connected to the member's node when the broadcast starts. Broadcasts are not
    ///   stored, so a new node's call waits for the nodes that its peers know. A node whose seeds are silent fails
    ///   it with [`NoPeer`](BroadcastError::NoPeer), unless [`min_nodes`](crate::MusterBuilder::min_nodes) is 1.
    /// * Both nodes keep running, and the link between them survives. A link resumes without loss after a short
    ///   outage, but not after one that outlasts its timeouts (see
    ///   [`LinkConfig`](crate::transport::link::LinkConfig), in particular `reconnect_grace`), or a stall during
    ///   which more than [`max_unacknowledged`](crate::Config::max_unacknowledged) bytes are due to the member's node.
    /// * The subscriber has capacity. A full mailbox or channel drops messages (see
    ///   [`Overflow`](crate::Overflow)).
    ///
    /// # Limits of the guarantee
    ///
    /// * It does not cover a sender that starts, broadcasts and ends without ever reaching the member's node.
    /// * A node that is cut off may go on broadcasting after the majority has presumed it dead. If it never returns,
    ///   the majority's members get no further gap, because they cannot tell this from a crash. The sender's receipts
    ///   name their nodes.
    /// * A broadcast that began before a member's join may or may not reach that member.
    /// * [`Delivery::AtMostOnce`] broadcasts can be lost without a gap. [`Counters`](crate::Counters) counts those that
    ///   an origin or a router drops. They are ordered only with each other, and only in a `Ready` cluster.
    /// * Messages to a single node are not ordered with the rest of their group.
    /// * Broadcasts of different nodes have no causal order. If a member receives a question from one node and answers
    ///   from another, a member on a third node can receive the answer first.
    /// * Peers are trusted. Malformed frames are counted and dropped, but a peer that violates the protocol can break
    ///   any guarantee.
    ///
    /// # Backpressure
    ///
    /// A node retains each broadcast until it is acknowledged, and charges it to a *budget* for every node that it
    /// waits for. When one of these limits is reached, `broadcast` waits and `try_broadcast` returns `Busy`:
    ///
    /// | limit at an origin | bytes | broadcasts |
    /// |---|---|---|
    /// | one destination (a *budget*) | `max_unacknowledged` | `dedupe_window` / 2 |
    /// | all deferred broadcasts | one budget | one budget |
    /// | all destinations together | four budgets | four budgets |
    /// | distance from the low watermark | | 32 x `dedupe_window`, at most 33,554,432 |
    /// | unacknowledged `AtMostOnce` frames on one link, also at a router | `max_unacknowledged`, at least 1 MiB | |
    ///
    /// A group with at most 1/64 of a budget in flight may exceed the first three limits by half, so a quiet group
    /// passes a node that a busy group has saturated. Three or more nodes that are slow at once can reach the limit for
    /// all destinations, and then delay every group. Routers and holders queue only what the origins retain, so the
    /// same limits bound their memory.
    ///
    /// A suspect holder does not hold up its groups. Once it has been suspect for 250 ms and its budget is full,
    /// further broadcasts leave it out: their receipts name it, and its members get a gap when it answers again.
    ///
    /// Delivery to the members on this node has limits too. Joins and leaves do not wait for it.
    ///
    /// * The threads that send or receive broadcasts deliver them, within a shared budget of 10,000 deliveries. One
    ///   task makes the rest, in slices of that size, and yields between them. The node thus keeps answering its peers.
    /// * Groups with a backlog take turns of 1,000 deliveries, also in the middle of one broadcast. A slow subscriber
    ///   is charged by time. `Summary::backlog` reports the queued work.
    /// * A node acknowledges a broadcast only after delivering it, so that group's callers slow down to the node's
    ///   pace.
    /// * A local caller delivers to a group of fewer than 256 members itself, whatever the budget. So does
    ///   `broadcast_local` for any group. Both queue behind a backlog of the same group.
    /// * A group's backlog takes this node's own broadcasts up to a million deliveries, about 4,000 broadcasts or 16
    ///   MB. Beyond that, `broadcast` waits and `try_broadcast` returns `Busy`.
    /// * The senders' budgets bound the backlog of acknowledged broadcasts. `Delivery::AtMostOnce` broadcasts are
    ///   dropped while the backlog exceeds 256 MiB or four times `max_unacknowledged`, whichever is more. The members
    ///   get a [`Gap`](crate::Gap).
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
        let is_unhurried = options.late_receipt;
        let request = prepare_broadcast(driver, group.into(), payload.into(), options);
        let request = coop::spend_on_error(request).await?;
        let (id, outcome) = driver.broadcast_paced(request, is_unhurried).await?;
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
    /// Broadcasts from subscribers, and those behind waiting calls, queue up to 1,024 per group and 64 MiB in total. A
    /// group with nothing queued may use as much again. The [limits of `broadcast`](#backpressure) apply too.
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
        let is_unhurried = options.late_receipt;
        let request = prepare_broadcast(driver, group.into(), payload.into(), options)?;
        if driver.try_broadcast(request, is_unhurried) { Ok(()) } else { Err(TryBroadcastError::Busy) }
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
