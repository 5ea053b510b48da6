//! The calling side: a request to one node, and to the holders of a group.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::wire::{self, Address, Status, Timed};
use super::{Handlers, MAX_NAME_LEN, Request, RequestError, is_reserved};
use crate::driver::calls::CallError;
use crate::driver::gather::gather;
use crate::driver::{Driver, counting, missing};
use crate::muster::Muster;
use crate::runtime::coop;
use crate::runtime::timing::FOREVER;
use crate::types::{Group, NodeId, VecSet};
use crate::wire::calls::{Declined, Service};

/// The longest wait for the router's list of holders. Without it, every node is asked.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of [`Muster::request_group`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replies {
    /// The reply of each node that holds the group and has answered.
    pub replies: BTreeMap<NodeId, Bytes>,
    /// The nodes that may hold the group and gave no reply, each with the reason. This includes the nodes that have
    /// [vanished](crate::guide::failures#missing-nodes).
    pub failed: BTreeMap<NodeId, RequestError>,
}

/// A validated request.
struct Outgoing {
    driver: Arc<Driver>,
    address: Address,
    payload: Bytes,
    deadline: Instant,
    /// The encoded request, which all recipients share.
    body: OnceLock<Bytes>,
}

impl Outgoing {
    fn new(
        driver: &Arc<Driver>,
        address: Address,
        payload: Bytes,
        max: usize,
        timeout: Duration,
    ) -> Result<Self, RequestError> {
        let given = payload.len();
        if driver.is_stopped() {
            return Err(RequestError::Stopped);
        }
        if given > max {
            return Err(RequestError::PayloadTooLarge { given, max });
        }
        Ok(Self {
            driver: driver.clone(),
            address,
            payload,
            deadline: Instant::now() + timeout.min(FOREVER),
            body: OnceLock::new(),
        })
    }

    /// Sends the request to `node`. If it is the application's, counts the outcome for the metrics.
    async fn ask_and_count(&self, node: NodeId) -> Result<Option<Bytes>, RequestError> {
        let answer = self.ask(node, || {}).await;
        if !is_reserved(&self.address.handler)
            && let Some(handlers) = self.driver.extension::<Handlers>()
        {
            match &answer {
                Ok(Some(_)) => handlers.outcomes.count_reply(),
                Ok(None) => {}
                Err(error) => handlers.outcomes.count_failure(error.may_have_run()),
            }
        }
        // A request that fails at once has not waited, so a loop of them would otherwise never yield.
        coop::spend().await;
        answer
    }

    /// Sends the request to `node`, and waits for the reply until the deadline. Returns `None` if the request is for a
    /// group that `node` does not hold. Runs `on_sent` once no later request to `node` can overtake this one.
    async fn ask(&self, node: NodeId, on_sent: impl FnOnce()) -> Result<Option<Bytes>, RequestError> {
        let answer = async {
            if self.address.handler.len() > MAX_NAME_LEN {
                Ok((Status::NoSuchHandler, Bytes::new()))
            } else if node == self.driver.node.me().node {
                self.ask_here(&node, on_sent).await
            } else {
                self.ask_peer(&node, on_sent).await
            }
        };
        let answer = timeout_at(self.deadline, answer).await;
        let Ok(answer) = answer else { return Err(RequestError::TimedOut { node }) };
        match answer? {
            (Status::Replied, reply) => Ok(Some(reply)),
            (Status::NotHeld, _) => Ok(None),
            (Status::NoSuchHandler, _) => {
                Err(RequestError::NoSuchHandler { node, handler: self.address.handler.clone() })
            }
            (Status::Busy, _) => Err(RequestError::Busy { node }),
            (Status::Panicked, _) => Err(RequestError::Panicked { node }),
            (Status::ReplyTooLarge, _) => Err(RequestError::BadReply { node }),
            (Status::ShuttingDown, _) => Err(RequestError::ShuttingDown { node }),
        }
    }

    /// Runs the request on this node's own handler, without the network.
    async fn ask_here(&self, me: &NodeId, on_sent: impl FnOnce()) -> Result<(Status, Bytes), RequestError> {
        let handlers = self.driver.extension::<Handlers>().ok_or(RequestError::Stopped)?;
        let (sender, answer) = oneshot::channel();
        let reply = move |status, payload| async move { drop(sender.send((status, payload))) };
        let request = Request {
            from: me.clone(),
            group: self.address.group.clone(),
            payload: self.payload.clone(),
            deadline: Some(self.deadline),
        };
        if let Err(status) = handlers.start(&self.driver, &self.address.handler, request, reply) {
            return Ok((status, Bytes::new()));
        }
        on_sent();
        answer.await.map_err(|_| RequestError::NodeLost { node: me.clone() })
    }

    /// Sends the request to a connected peer, and converts the failures of the call.
    async fn ask_peer(&self, node: &NodeId, on_sent: impl FnOnce()) -> Result<(Status, Bytes), RequestError> {
        let node = node.clone();
        let Some(session) = self.driver.session_with(&node) else {
            return Err(RequestError::NoSuchNode { node });
        };
        match self
            .driver
            .call_and_report(&session.peer, Service::TimedRequests, self.body(), FOREVER, on_sent)
            .await
        {
            Ok(body) => wire::decode(&body).ok_or(RequestError::BadReply { node }),
            Err(CallError::Declined(Declined::Unknown | Declined::Malformed)) => {
                Ok((Status::NoSuchHandler, Bytes::new()))
            }
            Err(CallError::Busy | CallError::Declined(Declined::Busy)) => Ok((Status::Busy, Bytes::new())),
            Err(CallError::Unreachable) => {
                let is_refused = session.refuses_requests();
                if is_refused && !is_reserved(&self.address.handler) {
                    Ok((Status::ShuttingDown, Bytes::new()))
                } else {
                    Err(RequestError::NodeLost { node })
                }
            }
            Err(CallError::TimedOut) => Err(RequestError::TimedOut { node }),
            Err(CallError::TooLarge) => Err(RequestError::PayloadTooLarge {
                given: self.payload.len(),
                max: self.driver.config.max_payload_len,
            }),
        }
    }

    fn body(&self) -> Bytes {
        let body = self.body.get_or_init(|| {
            let timeout = self.deadline.saturating_duration_since(Instant::now());
            wire::encode(&Timed { address: self.address.clone(), timeout }, &self.payload)
        });
        body.clone()
    }

    /// Sends the request to `nodes` and to all nodes that may hold `group`, in parallel.
    async fn ask_holders(self: Arc<Self>, group: &Group, mut nodes: VecSet<NodeId>) -> Replies {
        nodes.extend(self.holders(group).await);
        let mut all = Replies::default();
        for node in &nodes {
            // The answer replaces this error. It remains if the runtime drops the task.
            all.failed.insert(node.clone(), RequestError::NodeLost { node: node.clone() });
        }
        let answers = gather(&self.driver.runtime, nodes, |node| {
            let request = self.clone();
            let node = node.clone();
            async move { request.ask_and_count(node).await }
        });
        for (node, answer) in answers.await {
            all.failed.remove(&node);
            match answer {
                Ok(Some(reply)) => {
                    all.replies.insert(node, reply);
                }
                // The node does not hold the group.
                Ok(None) => {}
                Err(error) => {
                    all.failed.insert(node, error);
                }
            }
        }
        all
    }

    /// Returns the nodes that may hold `group`.
    async fn holders(&self, group: &Group) -> VecSet<NodeId> {
        let driver = &self.driver;
        let now = Instant::now();
        let lookup_deadline = now + LOOKUP_TIMEOUT.min(self.deadline.saturating_duration_since(now) / 2);
        let lookup = async {
            let (_router, holders) =
                timeout_at(lookup_deadline, counting::holders(driver, group)).await.ok()?;
            holders.ok()
        };
        let mut nodes = missing::nodes_to_ask(driver, lookup).await;
        nodes.insert(driver.node.me().node.clone());
        nodes
    }
}

/// Sends one of the library's own requests, which `max_payload_len` does not limit.
pub(crate) async fn request(
    driver: &Arc<Driver>,
    node: &NodeId,
    handler: String,
    payload: Bytes,
    timeout: Duration,
) -> Result<Bytes, RequestError> {
    request_and_report(driver, node, handler, payload, timeout, || {}).await
}

/// Like [`request`], and runs `on_sent` once no later request to `node` can overtake this one.
pub(crate) async fn request_and_report(
    driver: &Arc<Driver>,
    node: &NodeId,
    handler: String,
    payload: Bytes,
    timeout: Duration,
    on_sent: impl FnOnce(),
) -> Result<Bytes, RequestError> {
    let request = Outgoing::new(driver, Address { handler, group: None }, payload, usize::MAX, timeout)?;
    request.ask(node.clone(), on_sent).await?.ok_or_else(|| RequestError::BadReply { node: node.clone() })
}

/// Sends one of the library's own requests to the holders of `group`, and to `others`. Fails only if the scope has
/// stopped.
pub(crate) async fn request_holders(
    driver: &Arc<Driver>,
    group: &Group,
    others: VecSet<NodeId>,
    handler: String,
    payload: Bytes,
    timeout: Duration,
) -> Result<Replies, RequestError> {
    let address = Address { handler, group: Some(group.clone()) };
    let request = Outgoing::new(driver, address, payload, usize::MAX, timeout)?;
    Ok(Arc::new(request).ask_holders(group, others).await)
}

/// # Requests and removals
///
/// A [request](crate::requests) asks a named handler for a reply. A [removal](Self::remove_members) takes members out
/// of a group on all nodes.
impl Muster {
    /// Sends `payload` to the [handler](crate::requests) `handler` on `node`, and waits up to `timeout` for its reply.
    ///
    /// `node` may be this node. The request is not repeated, and survives a break that its link survives.
    ///
    /// # Errors
    /// Returns a [`RequestError`], which tells whether the handler [may have run](RequestError::may_have_run). A
    /// missing handler and a lost node end the call without waiting for the timeout.
    ///
    /// # Panics
    /// May panic if it is polled outside a [Tokio runtime](Muster#tokio-runtime) with timers.
    ///
    /// # Cancel safety
    /// If the future is dropped, the handler may still run.
    pub async fn request(
        &self,
        node: impl AsRef<str>,
        handler: impl Into<String>,
        payload: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, RequestError> {
        let node = NodeId::new(node.as_ref())?;
        let address = Address { handler: handler.into(), group: None };
        let driver = self.driver();
        let request = Outgoing::new(driver, address, payload.into(), driver.config.max_payload_len, timeout)?;
        request.ask_and_count(node.clone()).await?.ok_or(RequestError::BadReply { node })
    }

    /// Sends `payload` to the [handler](crate::requests) `handler` on every node that has a member of `group`.
    ///
    /// This node is one of them if it has a member. The call ends as soon as each node has answered or is down, or else
    /// after `timeout`, with the replies so far.
    ///
    /// # Errors
    /// Returns a [`RequestError`] only if nothing was sent: an argument is invalid, the scope has stopped, or this node
    /// still waits for its first peer after `timeout`. The errors of single nodes are in [`Replies::failed`].
    ///
    /// # Panics
    /// May panic if it is polled outside a [Tokio runtime](Muster#tokio-runtime) with timers.
    ///
    /// # Cancel safety
    /// If the future is dropped, the handler may still run on some or all of the nodes.
    pub async fn request_group(
        &self,
        group: impl Into<Group>,
        handler: impl Into<String>,
        payload: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Replies, RequestError> {
        let driver = self.driver();
        let group = group.into();
        group.check(driver.config.max_group_len)?;
        let address = Address { handler: handler.into(), group: Some(group.clone()) };
        let max = driver.config.max_payload_len;
        let request = Outgoing::new(driver, address, payload.into(), max, timeout)?;
        driver.until_peer(timeout).await.map_err(|_| RequestError::NoPeer)?;
        if driver.is_stopped() {
            return Err(RequestError::Stopped);
        }
        Ok(Arc::new(request).ask_holders(&group, VecSet::new()).await)
    }
}
