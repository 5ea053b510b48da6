//! Waiting for a scope to become ready, and for a peer to disconnect.

use std::time::Duration;

use tokio::time::timeout;

use super::Muster;
use crate::driver::ScopeState;
use crate::driver::readiness::Reason;
use crate::node::Status;
use crate::runtime::coop;
use crate::transport::Problem;
use crate::types::Peer;

/// The error returned by [`Muster::until_ready`] and [`Muster::until`] when the timeout elapses or the scope
/// stops.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not ready after {waited:?}: the scope is {status}{}", describe(*.stopped, .reasons))]
#[non_exhaustive]
pub struct NotReady {
    /// The node's status when the wait ended.
    pub status: Status,
    /// True if the scope has stopped and can never become ready.
    pub stopped: bool,
    /// The timeout that the caller passed. The wait ends earlier if the scope stops.
    pub waited: Duration,
    /// The conditions that kept the node from becoming ready, such as a refused link. Empty if it was only
    /// waiting for a membership change or for the caller's predicate.
    pub reasons: Vec<Reason>,
}

fn describe(stopped: bool, reasons: &[Reason]) -> String {
    if stopped {
        " and stopped".to_owned()
    } else {
        reasons.iter().map(|reason| format!("; {reason}")).collect()
    }
}

impl NotReady {
    /// Returns `true` unless the scope has stopped or another process has taken over its name.
    pub fn is_retryable(&self) -> bool {
        let name_taken = |reason| matches!(reason, &Reason::Transport { problem: Problem::NameTaken { .. } });
        !self.stopped && !self.reasons.iter().any(name_taken)
    }
}

/// # Starting and stopping
///
/// Start a node with [`builder`](Self::builder), and wait for [`until_ready`](Self::until_ready) before you use it.
///
/// | to stop | use |
/// |---|---|
/// | after handing over routing and cache data, as on SIGTERM | [`graceful_shutdown`](Self::graceful_shutdown) |
/// | in two steps, so that members keep receiving after the hand-over | [`drain`](Self::drain), and later `shutdown` |
/// | without a hand-over, and wait until the scope has stopped | [`shutdown`](Self::shutdown) |
/// | without a hand-over, in the background | drop the last clone and the last [`Publisher`](crate::Publisher) |
///
/// After the scope has stopped, joins and broadcasts fail with a `Stopped` error, and the routing and membership
/// getters report an empty cluster.
impl Muster {
    /// Waits until this node is [`Status::Ready`].
    ///
    /// `Ready` means that all nodes in this node's view agree on it. A node that every peer refuses does not
    /// become ready. One whose seeds are silent [waits for them](crate::guide::operations#silent-seeds), and one
    /// [without seeds](crate::guide::operations#a-node-without-seeds) may wait for a peer, unless
    /// [`min_nodes`](crate::MusterBuilder::min_nodes) is 1.
    ///
    /// # Errors
    /// Returns [`NotReady`], with the reasons, if `timeout` elapses, the scope stops or another process takes
    /// over this node's name.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it only observes state.
    pub async fn until_ready(&self, timeout: Duration) -> Result<(), NotReady> {
        self.until(timeout, |state| state.status == Status::Ready || state.superseded).await?;
        if self.driver().state.borrow().superseded { Err(self.not_ready(timeout)) } else { Ok(()) }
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
        coop::spend().await;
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
        Err(self.not_ready(timeout))
    }

    /// Waits until the link to `peer` that is up at the time of this call goes down, or the scope stops.
    ///
    /// The future is ready at once if `peer` is not [connected](Muster::connected). A break that the link survives does
    /// not end the wait, and a new link does not resume it. Use it to stop waiting for a peer's messages.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it only observes state.
    pub fn until_disconnected(&self, peer: &Peer) -> impl Future<Output = ()> + Send + use<> {
        let driver = self.driver().clone();
        let peer = peer.clone();
        let link = driver.connection_number(&peer);
        async move {
            loop {
                // Created before the checks, so that it sees every later change.
                let pulse = driver.pulse.notified();
                if link.is_none() || driver.connection_number(&peer) != link || driver.is_stopped() {
                    return;
                }
                pulse.await;
            }
        }
    }

    fn not_ready(&self, waited: Duration) -> NotReady {
        let driver = self.driver();
        NotReady { status: self.status(), stopped: driver.is_stopped(), waited, reasons: driver.obstacles() }
    }
}
