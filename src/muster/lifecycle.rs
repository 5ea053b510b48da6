//! The end of a scope: draining and shutdown.

use std::time::Duration;

use tokio::time::Instant;

use super::{FOREVER, Muster};
use crate::driver::extension::HandOver;
use crate::error::DrainTimeout;

impl Muster {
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
        driver.extensions().for_each(|extension| extension.drain(driver));
        let deadline = Instant::now() + timeout.min(FOREVER);
        loop {
            let pulse = driver.pulse.notified();
            tokio::pin!(pulse);
            pulse.as_mut().enable();
            let waiting_for = driver.node.drain_waiting_for();
            let HandOver { pending: caches, without_taker } = driver.hand_over();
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
