//! [`Health`]: the answers to an orchestrator's probes.

use std::fmt;

use serde::Serialize;

use crate::driver::Driver;
use crate::driver::extension::HealthCheck;
use crate::driver::readiness::Reason;
use crate::driver::reminder::reasons_to_wait;
use crate::muster::Muster;
use crate::node::Status;

/// The health of a scope on this node, returned by [`Muster::health`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Health {
    /// For a liveness probe. Fails only once the scope has stopped.
    pub live: Check,
    /// For a load balancer. Passes once the node has joined, until it drains, stops, loses its name or its
    /// transport goes offline. Another node's start, drain or death does not fail it.
    pub serving: Check,
    /// For a startup probe. Passes when the node is serving, the cluster is stable, and every cache has finished the
    /// hand-overs that it can finish. Unlike `safe_to_restart`, it does not wait for more nodes, for an operator
    /// or for a broken link between two other nodes.
    /// It covers only the caches and histories that are open, so open them before you answer the probe.
    ///
    /// It also waits until this node runs its share of each service and kind of actor that it serves, with the states
    /// that move here. It ignores an actor's state that fails on every node.
    ///
    /// A node that joins the majority passes only once it votes in the scope, in each service and in each cache that is
    /// not `Strong`, so that it counts if another node crashes next. It does not wait for that beside a broken link.
    ///
    /// It waits for a transfer however long that takes. A partition that lacks owners or a majority stops counting 5 s
    /// after the last change among the cache's nodes. So the check passes on the first node that has a new cache, and
    /// on the replacements after a double crash.
    ///
    /// A broken link between two other nodes keeps the cluster from agreeing on a view. A new node that reaches them
    /// all then passes `serving` after four heartbeat intervals (40 s), and this check once it has its replicas, so
    /// that a rollout can replace those two. Its `until_ready` still waits for the agreement. If one of the two
    /// unlinked nodes drains, its drain can time out, because it cannot offer its replicas to the other.
    pub started: Check,
    /// For a check before you stop a node. Passes when the cluster is stable and every cache is fully replicated on its
    /// assigned owners, or when this node has finished draining or has stopped. With
    /// [zones](crate::Config#structfield.zone), it waits until replicas and voters are spread over them.
    ///
    /// It assumes a graceful shutdown. It also fails if a peer has not answered a frame or a ping, if a cache lacks the
    /// majority that it requires or could not write without this node, or if a `Strong` cache has no voter to spare. A
    /// survivor of several crashes may hold the last replica of a stalled partition, and its `graceful_shutdown` can
    /// then fail until you call [`Muster::accept_loss`].
    pub safe_to_restart: Check,
    /// For an alert. Fails while this node may be on the smaller side of a
    /// [network split](crate::guide::failures#the-majority), which the survivor of several crashes may also be.
    /// It also fails while a history, a service or an `Async` or `Sync` cache lacks the majority of its own nodes or
    /// all owners of a partition, and while a new cluster lacks most of its seeds. The reasons name the absent nodes.
    /// If those will not return, call [`Muster::accept_loss`].
    pub majority: Check,
}

/// The result of one check of [`Health`]. `Display` gives `ok`, or the reasons.
///
/// The reasons can name nodes, addresses and caches, so show them only to operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Check {
    /// True if `reasons` is empty.
    pub ok: bool,
    /// The reasons why the check fails.
    pub reasons: Vec<Reason>,
}

impl Check {
    fn new(reasons: Vec<Reason>) -> Self {
        Self { ok: reasons.is_empty(), reasons }
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, rest)) = self.reasons.split_first() else { return f.write_str("ok") };
        write!(f, "{first}")?;
        for reason in rest {
            write!(f, "; {reason}")?;
        }
        Ok(())
    }
}

impl Muster {
    /// Checks whether this node is live, serving, started, safe to restart and in the majority.
    ///
    /// The call reads local state only. Its cost grows with the number of cache partitions, not with groups.
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// muster.until_ready(Duration::from_secs(10)).await?;
    /// assert!(muster.health().serving.ok);
    ///
    /// muster.drain(Duration::from_secs(10)).await?;
    /// assert_eq!(muster.health().serving.to_string(), "the node is draining");
    /// # Ok(())
    /// # }
    /// ```
    pub fn health(&self) -> Health {
        health(self.driver())
    }
}

/// Evaluates all checks from local state, for `Muster::health`, the metrics and the status page.
pub(crate) fn health(driver: &Driver) -> Health {
    if driver.is_stopped() {
        let stopped = Check::new(vec![Reason::Stopped]);
        let live = stopped.clone();
        let serving = stopped.clone();
        let started = stopped.clone();
        return Health { live, serving, started, safe_to_restart: Check::new(Vec::new()), majority: stopped };
    }
    let published = driver.node.published();
    let mut serving = obstacles_to_serving(driver);
    let mut restart = serving.clone();
    if published.draining {
        serving.push(Reason::Draining);
        if !driver.node.drain_waiting_for().is_empty() {
            restart.push(Reason::Draining);
        }
    } else {
        if restart.is_empty() && published.status != Status::Ready {
            restart.push(Reason::ViewChange);
        }
        let peers = driver.suspects();
        if !peers.is_empty() {
            restart.push(Reason::Suspect { peers });
        }
    }
    let mut started = if published.draining { serving.clone() } else { restart.clone() };
    started.retain(|reason| *reason != Reason::ViewChange || !driver.readiness.is_past_waiting());
    let peers = driver.readiness.outdated();
    // A node that is shut out has this reason already.
    if !peers.is_empty() && !driver.readiness.is_shut_out() {
        started.push(Reason::Outdated { peers });
    }
    ask_extensions(driver, HealthCheck::Started, &mut started);
    if started.is_empty() && awaits_own_vote(driver) {
        started.push(Reason::ViewChange);
    }
    ask_extensions(driver, HealthCheck::SafeToRestart, &mut restart);
    Health {
        live: Check::new(Vec::new()),
        serving: Check::new(serving),
        started: Check::new(started),
        safe_to_restart: Check::new(restart),
        majority: Check::new(reasons_to_wait(driver)),
    }
}

/// Evaluates only the check `serving`, whose cost does not grow with the partitions of the caches.
#[cfg(any(feature = "websocket", feature = "http-api"))]
pub(crate) fn serving(driver: &Driver) -> Check {
    if driver.is_stopped() {
        return Check::new(vec![Reason::Stopped]);
    }
    let mut reasons = obstacles_to_serving(driver);
    if driver.node.with_published(|published| published.draining) {
        reasons.push(Reason::Draining);
    }
    Check::new(reasons)
}

/// Returns the reasons why a running node should get no traffic, apart from a drain.
fn obstacles_to_serving(driver: &Driver) -> Vec<Reason> {
    let mut reasons = driver.obstacles();
    ask_extensions(driver, HealthCheck::Serving, &mut reasons);
    reasons
}

/// Returns `true` if this node is about to become a voter of the scope, a cache or a service.
fn awaits_own_vote(driver: &Driver) -> bool {
    // A broken link can keep the voters from changing.
    if driver.readiness.is_past_waiting() {
        return false;
    }
    driver.majority.awaits_own_vote() || driver.extensions().any(|layer| layer.awaits_own_vote())
}

/// Adds the reasons why `check` fails in the layers above the router, such as the caches.
fn ask_extensions(driver: &Driver, check: HealthCheck, reasons: &mut Vec<Reason>) {
    for extension in driver.extensions() {
        extension.check_health(driver, check, reasons);
    }
}
