//! The state of one incarnation of an endpoint, and its part in the driver's task: dial results and the wait
//! for the nodes that were known at the start.
//!
//! The start waits until each known node is linked or *tried*: its dial has ended without a link, or the handshake was
//! refused.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::dials::Dials;
use crate::runtime::sync::Mutex;
use crate::transport::driver::{Awaited, Io, LinkDriver, Seeds, is_dialled};
use crate::transport::link::{RawId, Refusal, Time};
use crate::types::NodeId;

/// The state that the driver's task, the transport's tasks and its callers share.
pub(super) struct Shared {
    pub(super) driver: LinkDriver,
    pub(super) max_connections: usize,
    /// The number of connections dropped because of `max_connections`.
    pub(super) turned_away: AtomicU64,
    pub(super) dials: Mutex<Dials>,
    /// The longest backoff for a node whose session can still resume.
    pub(super) resume_interval: Duration,
    /// The nodes whose dial attempt has ended since the last pass of the driver's task.
    pub(super) attempted: Mutex<Vec<NodeId>>,
    /// True once the transport's `join` step has succeeded.
    pub(super) joined: watch::Sender<bool>,
    pub(super) runtime: Handle,
    /// The transport's tasks, or `None` once the incarnation has stopped.
    pub(super) tasks: Mutex<Option<JoinSet<()>>>,
}

impl AsRef<LinkDriver> for Shared {
    fn as_ref(&self) -> &LinkDriver {
        &self.driver
    }
}

impl Shared {
    /// Must be called within a Tokio runtime.
    pub(super) fn new(driver: LinkDriver, max_connections: usize, resume_interval: Duration) -> Self {
        Self {
            driver,
            max_connections,
            turned_away: AtomicU64::new(0),
            dials: Mutex::default(),
            resume_interval,
            attempted: Mutex::default(),
            joined: watch::Sender::new(false),
            runtime: Handle::current(),
            tasks: Mutex::new(Some(JoinSet::new())),
        }
    }
}

/// Cancels the transport's tasks when it is dropped.
pub(super) struct Tasks(pub(super) Arc<Shared>);

impl Tasks {
    /// Cancels the tasks and waits until they have ended.
    pub(super) async fn shutdown(self) {
        let tasks = self.0.tasks.lock().take();
        if let Some(mut tasks) = tasks {
            tasks.shutdown().await;
        }
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        let tasks = self.0.tasks.lock().take();
        drop(tasks);
    }
}

/// The endpoint's hooks in the driver's task. `awaited` tracks the nodes for which the start waits.
pub(super) struct EndpointIo {
    pub(super) shared: Arc<Shared>,
    pub(super) awaited: Awaited,
}

impl Io for EndpointIo {
    /// Marks the nodes whose dial has ended without a connection as tried. Returns `false` (no more input), because
    /// each connection reads its packets in its own task.
    fn read(&mut self) -> bool {
        let attempted = std::mem::take(&mut *self.shared.attempted.lock());
        for node in attempted {
            // Another connection to the node may still be in its handshake.
            if !self.shared.driver.links(|links| links.has_connection(&node)) {
                self.awaited.handle_tried(&node);
            }
        }
        false
    }

    /// Resets the node's dial backoff, and tells the start that the node is up.
    fn handle_linked(&mut self, node: &NodeId) {
        self.shared.dials.lock().linked(node);
        self.awaited.handle_linked(node);
    }

    /// Backs off from a node after a refused dial, and marks it as tried. Returns `true` if this node dialled the peer
    /// or knew it at the start; only such a refusal counts against the start.
    fn handle_refused(&mut self, raw: RawId, node: Option<&NodeId>, refusal: &Refusal) -> bool {
        let Some(node) = node else { return false };
        // `Known` means that the refused node's incarnation number is stale. That node retries with a higher one, so
        // the refusal is not final.
        if !matches!(refusal, Refusal::Known { .. }) {
            // An inbound connection can claim any name, so only a refused dial triggers the backoff.
            if is_dialled(raw) {
                self.shared.dials.lock().refused(node, self.shared.driver.now());
            }
            self.awaited.handle_tried(node);
        }
        // A node that was known at the start counts even on an inbound connection, because only one side of a pair may
        // be dialling.
        is_dialled(raw) || self.awaited.is_known(node)
    }

    /// Does nothing: with an endpoint, the application's own tasks discover and dial the nodes.
    fn discover(&mut self, _: Time) {}

    /// Returns `true` once each node known at the start is linked or tried, or the wait has timed out.
    fn poll_tried(&mut self, now: Time) -> bool {
        self.awaited.poll(&self.shared.driver, now)
    }

    /// Returns the nodes known at the start. The driver asks only while none of them has answered.
    fn unreachable(&self) -> Vec<String> {
        self.awaited.names()
    }

    fn seeds(&self) -> Seeds {
        self.awaited.seeds(&self.shared.driver)
    }

    fn poll_timeout(&self) -> Option<Time> {
        self.awaited.poll_timeout()
    }
}
