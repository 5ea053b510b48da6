//! The end of a scope: draining and shutdown.

use std::time::Duration;

use tokio::time::Instant;

use super::Muster;
use crate::driver::Driver;
use crate::driver::extension::{HandOver, Losses};
use crate::driver::readiness::Reason;
use crate::error::DrainTimeout;
use crate::runtime::coop;
use crate::runtime::timing::FOREVER;
use crate::types::sort::sort;

/// The interval at which a graceful shutdown checks for unfinished requests.
const REQUEST_POLL: Duration = Duration::from_millis(5);

/// The outcome of [`Muster::graceful_shutdown`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// The caches for which this was the last node, sorted. Their data is gone.
    pub discarded_caches: Vec<String>,
}

impl Muster {
    /// Hands this node's routing work and cache partitions over to the other nodes, and waits until they have
    /// taken over.
    ///
    /// A draining node rejects new joins. Its existing members keep receiving messages, and broadcasts and
    /// cache operations keep working. Draining cannot be undone: call [`Muster::shutdown`] once your members
    /// have moved to other nodes.
    ///
    /// The drain also waits for the broadcasts and the publishes to a history that this node has accepted, for
    /// the [requests](crate::requests) that its handlers are running, and for each [`DrainGuard`](crate::DrainGuard).
    /// A service or a kind of actor counts as a cache named `service <name>`, until another node has acquired each
    /// state or started its actor. The call returns `Ok` at once if the scope has already stopped.
    ///
    /// # Errors
    /// Returns [`DrainTimeout`] if the drain has not finished within `timeout`, or if the scope stops before it
    /// has. The error lists the nodes that have not confirmed the drain and the caches that still have data to
    /// hand over, and counts the unconfirmed broadcasts and publishes; call `drain` again to keep waiting.
    /// It is returned early if only caches remain and no other node can take them over. If nodes have vanished that
    /// may be across a network split, it first waits for them for up to 25 s, and then lists them as unconfirmed,
    /// unless their addresses refuse connections. A node that has [started alone](Reason::StartedAlone) waits as long
    /// for its seeds, but for at most half of `timeout`. A drain that has finished fails too if it has
    /// [lost a state](DrainTimeout::lost_states) or a [message](DrainTimeout::lost_messages).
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
        let handed_over = self.hand_over(timeout).await;
        // Before the losses are taken, so that a cancelled call leaves them for the next.
        coop::spend().await;
        self.add_losses(handed_over)
    }

    /// Makes `result` an error if states or messages were lost that no earlier drain has reported.
    fn add_losses(&self, result: Result<(), DrainTimeout>) -> Result<(), DrainTimeout> {
        let mut losses = Losses::default();
        for extension in self.driver().extensions() {
            extension.take_losses(&mut losses);
        }
        let result = amend(result, losses.states, |left| &mut left.lost_states);
        amend(result, losses.messages, |left| &mut left.lost_messages)
    }

    /// Starts the drain, and waits until other nodes have taken over and the accepted work has finished. The error lists
    /// the nodes, caches and work that the drain still waits for.
    async fn hand_over(&self, timeout: Duration) -> Result<(), DrainTimeout> {
        let driver = self.driver();
        if driver.is_stopped() {
            return Ok(());
        }
        let mut cutoff = driver.broadcast_cutoff();
        driver.update(|node, _| node.drain(driver.now()));
        for extension in driver.extensions() {
            extension.drain(driver, timeout.min(FOREVER));
        }
        let deadline = Instant::now() + timeout.min(FOREVER);
        let heal_deadline = Instant::now() + driver.node.settings().tombstone_ttl.min(FOREVER);
        let seed_wait = SeedWait::new(driver, timeout);
        let mut last: Option<DrainTimeout> = None;
        loop {
            // Created before the checks, so that it sees every later `notify_waiters`.
            let pulse = driver.pulse.notified();
            let has_waited = heal_deadline.min(deadline) <= Instant::now();
            // Read first, because such a node enters the view before it leaves this list.
            let unanswered = driver.unanswered_nodes();
            let HandOver { absent, pending, without_taker, publishes, requests, .. } =
                driver.hand_over(has_waited);
            if last.as_ref().is_some_and(|last| last.publishes + last.requests > 0) {
                // A publish to a history ends with a broadcast, and a request may too. Move the cutoff, so that the
                // drain waits for those broadcasts as well.
                cutoff = driver.broadcast_cutoff();
            }
            let mut waiting_for = driver.node.drain_waiting_for();
            if waiting_for.is_empty() {
                waiting_for = driver.awaited_voters();
            }
            if waiting_for.is_empty() {
                waiting_for = unanswered;
            }
            let mut left = DrainTimeout::new(waiting_for).with_caches(pending).with_nobody_for(without_taker);
            left.publishes = publishes;
            left.requests = requests;
            left.broadcasts = driver.unfinished_before(&mut cutoff);
            // The nodes that can take the data over may only be across a split, so this may not be the last node.
            let may_heal = !left.caches.is_empty() && !absent.is_empty();
            let awaits_absent = may_heal && Instant::now() < heal_deadline;
            let awaits_seeds = !left.caches.is_empty() && seed_wait.is_running(driver);
            let is_over = is_finished(&left) && !awaits_absent && !awaits_seeds;
            if may_heal {
                left.waiting_for.extend(absent.into_iter().map(|peer| peer.node));
                sort(&mut left.waiting_for);
                left.waiting_for.dedup();
            }
            // Checked last, because a stopping scope discards the state that was read above.
            if driver.is_stopped() {
                return Err(last.unwrap_or(left).with_stopped());
            }
            if is_over {
                return if left.caches.is_empty() { Ok(()) } else { Err(left) };
            }
            if tokio::time::timeout_at(deadline, pulse).await.is_err() && has_waited {
                return Err(left);
            }
            last = Some(left);
        }
    }

    /// Drains this node and then stops the scope. Call it when the process is asked to terminate.
    ///
    /// Unlike [`Muster::drain`], this succeeds on the last node of a cluster; the report names the caches whose
    /// data ended with it. The [shutdown](Muster::shutdown) can take another second after `timeout`, so leave that
    /// much before the process is killed.
    ///
    /// After the drain, the node refuses further [requests](crate::requests) as not run, and lets the accepted ones
    /// finish.
    ///
    /// # Errors
    /// Returns [`DrainTimeout`] if the drain or a request did not finish within `timeout`, if a state or a message was
    /// [lost](DrainTimeout::lost_states), or if this node has data for nodes that
    /// may be across a network split. The scope has stopped in those cases too. To keep the data until the heal, call
    /// [`Muster::drain`] until it succeeds. A node that the majority has missed for 25 s counts as crashed, so the
    /// majority's last node then succeeds, and names the discarded caches. So does a node that has never met another.
    ///
    /// # Cancel safety
    /// If the future is dropped, the drain continues, but the scope may keep running.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// muster.graceful_shutdown(std::time::Duration::from_secs(20)).await?;
    /// assert!(!muster.health().live.ok);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn graceful_shutdown(&self, timeout: Duration) -> Result<ShutdownReport, DrainTimeout> {
        let deadline = Instant::now() + timeout.min(FOREVER);
        let handed_over = self.hand_over(timeout).await;
        let unfinished = self.finish_requests(deadline).await;
        let drained = self.add_losses(amend(handed_over, unfinished, |left| &mut left.requests));
        let unmoved = self.driver().hand_over(true).states;
        self.shutdown().await;
        match drained {
            Ok(()) => Ok(ShutdownReport::default()),
            Err(left) if !left.stopped && is_finished(&left) => {
                let caches = left.caches;
                tracing::info!(
                    scope = self.scope(),
                    ?caches,
                    "last node of these caches; their data is discarded"
                );
                Ok(ShutdownReport { discarded_caches: caches })
            }
            Err(mut left) => {
                left.lost_states += unmoved;
                let error = left.with_stopped();
                tracing::warn!(scope = self.scope(), %error, "stopped before the end of the drain");
                Err(error)
            }
        }
    }

    /// Refuses further requests, and waits for the accepted ones. Returns the number of those that have not finished.
    async fn finish_requests(&self, deadline: Instant) -> usize {
        let driver = self.driver();
        for extension in driver.extensions() {
            extension.refuse_requests(driver);
        }
        loop {
            let HandOver { requests, owes_farewells, .. } = driver.hand_over(true);
            if (requests == 0 && !owes_farewells) || driver.is_stopped() || deadline <= Instant::now() {
                return requests;
            }
            tokio::time::sleep(REQUEST_POLL).await;
        }
    }

    /// Declares that the nodes which have vanished will not return, so that the reachable ones are the
    /// [majority](crate::guide::failures#the-majority) again. Call it on any one of them.
    ///
    /// The caches and histories that are open on this node continue without the data that only those nodes had. A
    /// `Strong` cache does so only if its voters can decide, and otherwise logs a warning. **If the absent nodes are
    /// still running, both sides accept writes**, and one side's lose when they meet.
    ///
    /// The call also lets this node serve if it has met only [older nodes](crate::guide::upgrade#older-clusters), and
    /// ends its [wait for a first peer, or for more seeds](crate::guide::operations#silent-seeds).
    ///
    /// Without this call, the survivors [wait](crate::guide::failures#recovering-without-a-majority) until the absent
    /// nodes return or restart under their names. Unless its `require_majority` is `false`, a
    /// cache that is outside its majority meanwhile fails its calls with `NoQuorum`. It also fails
    /// [`safe_to_restart`](crate::Health::safe_to_restart), unless none of the survivors had it open, and so does a
    /// service. If the majority survives but all replicas of a partition have crashed, such a cache fails that
    /// partition's calls with `NotActive`, and `safe_to_restart` with `CacheLacksOwners`.
    pub fn accept_loss(&self) {
        self.driver().accept_loss();
    }

    /// Stops the scope and waits until it has stopped.
    ///
    /// The node leaves the network, the scope's tasks end, its caches close, and every subscription closes
    /// with [`ClosedReason::Stopped`](crate::ClosedReason::Stopped). The transport can then be started again.
    /// To hand data over to other nodes, call [`Muster::drain`] first.
    ///
    /// A shutdown waits up to 500 ms for this node's open broadcasts. It then waits up to 500 ms for its peers to
    /// confirm a last report, which lists the broadcasts that are still open. A peer that gets no last report gives its
    /// members a gap.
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

/// The time in which a draining node that has started alone may still meet a node that takes its data over.
struct SeedWait {
    /// `None` if the node had met another when the drain began.
    until: Option<Instant>,
}

impl SeedWait {
    /// Leaves half of the drain's `timeout` for the hand-over and for the requests that arrive during the wait.
    fn new(driver: &Driver, timeout: Duration) -> Self {
        let length = driver.node.settings().tombstone_ttl.min(timeout / 2).min(FOREVER);
        let until = if has_started_alone(driver) { Some(Instant::now() + length) } else { None };
        Self { until }
    }

    /// `accept_loss` ends the wait. A first peer does not, because it may not have opened its caches yet.
    fn is_running(&self, driver: &Driver) -> bool {
        let has_time = self.until.is_some_and(|until| Instant::now() < until);
        // In this order, because a first peer enters the view before the node stops counting as alone.
        has_time && (has_started_alone(driver) || driver.node.published().view.len() > 1)
    }
}

fn has_started_alone(driver: &Driver) -> bool {
    // A node that waits for a peer has no data.
    driver.majority.minority() == Some(Reason::StartedAlone) && !driver.awaits_peer()
}

/// Makes `result` an error with `count` in `field`, unless that is zero.
fn amend(
    result: Result<(), DrainTimeout>,
    count: usize,
    field: impl FnOnce(&mut DrainTimeout) -> &mut usize,
) -> Result<(), DrainTimeout> {
    if count == 0 {
        return result;
    }
    let mut left = result.err().unwrap_or_else(|| DrainTimeout::new(Vec::new()));
    *field(&mut left) = count;
    Err(left)
}

/// Returns true if nothing is left but caches that no other node can take over, so that waiting is pointless.
fn is_finished(left: &DrainTimeout) -> bool {
    left.waiting_for.is_empty()
        && left.broadcasts + left.publishes + left.requests == 0
        && left.lost_states + left.lost_messages == 0
        && left.caches.len() == left.without_taker.len()
}
