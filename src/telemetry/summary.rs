//! Introspection: [`Summary`] for monitoring and [`Dump`] for debugging.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

#[cfg(feature = "cache")]
use crate::cache::PartitionStatus;
#[cfg(feature = "cache")]
use crate::cache::driver::{CacheStats, Caches, HostedCache};
use crate::driver::stats::Counters;
use crate::muster::Muster;
use crate::node::{Counts, Status};
use crate::types::{Group, NodeId, Peer};
use crate::view::{View, ViewHash};
use crate::wire::capabilities::Capabilities;

/// The state and counters of a scope on this node, returned by [`Muster::summary`](crate::Muster::summary).
///
/// A summary is cheap enough to take every second. Its fields are not read atomically.
///
/// # Examples
/// ```
/// # use muster_router::{Muster, transport::memory::Network};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
/// let json = serde_json::to_value(muster.summary())?;
/// assert_eq!(json["node"]["node"], "a");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Summary {
    /// The name of the scope.
    pub scope: String,
    /// This node's name and incarnation.
    pub node: Peer,
    /// Whether this node's routing table can be trusted.
    pub status: Status,
    /// The committed view.
    pub view: View,
    /// The hash of `view`.
    pub view_hash: ViewHash,
    /// The peers that the transport is connected to.
    pub connected: Vec<Peer>,
    /// The connected peers whose links are making no progress.
    pub suspect: Vec<Peer>,
    /// The capabilities of each connected peer.
    pub capabilities: BTreeMap<NodeId, Capabilities>,
    /// True once initial discovery has finished. Joins wait for this.
    pub settled: bool,
    /// True once a drain has started.
    pub draining: bool,
    /// True if a newer incarnation of this node has replaced it.
    pub superseded: bool,
    /// True once the scope has been told to stop.
    pub stopped: bool,
    /// The sizes of the node's tables.
    pub holds: Counts,
    /// Memberships on this node, including joins in progress.
    pub memberships: usize,
    /// Joins that are waiting for a router.
    pub joins_waiting: usize,
    /// Requests to other nodes that are waiting for a response.
    pub calls_waiting: usize,
    /// This node's broadcasts that are not fully acknowledged.
    pub broadcasts_open: usize,
    /// Other nodes' broadcasts that this node is relaying as their router.
    pub broadcasts_served: usize,
    /// Incoming frames and local broadcasts that are queued for delivery to local members. This grows while
    /// messages arrive faster than the node can deliver them.
    pub backlog: usize,
    /// The number of running background tasks.
    pub tasks: usize,
    /// The number of received frames that violated the protocol.
    pub violations: u64,
    /// Cumulative counters since the scope started.
    pub counters: Counters,
    /// The counters of each open cache, by name.
    #[cfg(feature = "cache")]
    pub caches: BTreeMap<String, CacheStats>,
}

/// A snapshot of a scope's groups, routing table and cache partitions, returned by
/// [`Muster::dump`](crate::Muster::dump).
///
/// Print it with `{}`; the format is meant for people, not for parsing. Taking a dump costs time and memory
/// in proportion to the number of groups and partitions.
#[derive(Clone, Debug)]
pub struct Dump {
    summary: Summary,
    claims: Vec<(Group, &'static str, usize)>,
    rows: Vec<(Group, Peer, u64, bool)>,
    routers: Vec<Peer>,
    drain_waiting_for: Vec<NodeId>,
    /// The partitions of each open cache, by cache name.
    #[cfg(feature = "cache")]
    caches: Vec<(String, Vec<PartitionStatus>)>,
}

impl Muster {
    #[cfg(feature = "cache")]
    pub(crate) fn open_caches(&self) -> Vec<std::sync::Arc<HostedCache>> {
        self.driver().extension::<Caches>().map(Caches::all).unwrap_or_default()
    }

    /// Returns the scope's current state and counters, for monitoring.
    pub fn summary(&self) -> Summary {
        let driver = self.driver();
        let published = driver.node.published();
        let connected = published.connected.iter().map(|connection| connection.peer.clone());
        let suspect = published.connected.iter().filter(|connection| connection.suspect);
        let suspect = suspect.map(|connection| connection.peer.clone());
        let stopped = driver.is_stopped();
        let (broadcasts_open, broadcasts_served) = driver.node.in_flight();
        Summary {
            scope: driver.scope.clone(),
            node: self.peer().clone(),
            status: self.status(),
            view: self.members(),
            view_hash: self.view_hash(),
            connected: if stopped { Vec::new() } else { connected.collect() },
            suspect: if stopped { Vec::new() } else { suspect.collect() },
            capabilities: if stopped { Default::default() } else { driver.sessions.capabilities() },
            settled: published.settled,
            draining: published.draining,
            superseded: published.superseded,
            stopped,
            holds: driver.node.counts(),
            memberships: driver.registry.len(),
            joins_waiting: driver.joins.len(),
            calls_waiting: driver.calls.len(),
            broadcasts_open,
            broadcasts_served,
            backlog: driver.backlog(),
            tasks: driver.tasks.count(),
            violations: driver.node.violations(),
            counters: driver.counters(),
            #[cfg(feature = "cache")]
            caches: self
                .open_caches()
                .iter()
                .map(|open| (open.name.to_string(), open.read_stats()))
                .collect(),
        }
    }

    /// Returns a printable snapshot of the scope's internal state, for debugging.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// println!("{}", muster.dump());
    /// # Ok(())
    /// # }
    /// ```
    pub fn dump(&self) -> Dump {
        let node = &self.driver().node;
        Dump {
            summary: self.summary(),
            claims: node.claims(),
            rows: node.rows(),
            routers: node.published().routers.to_vec(),
            drain_waiting_for: node.drain_waiting_for(),
            #[cfg(feature = "cache")]
            caches: self.open_caches().iter().map(|open| (open.name.to_string(), open.status())).collect(),
        }
    }
}

impl fmt::Display for Dump {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let s = &self.summary;
        writeln!(f, "scope {:?} on {}: {}", s.scope, s.node, s.status)?;
        writeln!(f, "  view {} hash {}", s.view, s.view_hash)?;
        for (name, yes) in [
            ("settled", s.settled),
            ("draining", s.draining),
            ("superseded", s.superseded),
            ("stopped", s.stopped),
        ] {
            if yes {
                writeln!(f, "  {name}")?;
            }
        }
        for peer in &s.connected {
            let mark = if s.suspect.contains(peer) { " suspect" } else { "" };
            writeln!(f, "  connected {peer}{mark}")?;
            if let Some(capabilities) = s.capabilities.get(&peer.node) {
                writeln!(f, "    capabilities {capabilities:?}")?;
            }
        }
        for peer in &self.routers {
            writeln!(f, "  routes {peer}")?;
        }
        for node in &self.drain_waiting_for {
            writeln!(f, "  drain waits for {node}")?;
        }
        writeln!(f, "  {:?}", s.holds)?;
        writeln!(
            f,
            "  memberships {} joins waiting {} calls waiting {} \
             broadcasts open {} served {} backlog {} tasks {} violations {}",
            s.memberships,
            s.joins_waiting,
            s.calls_waiting,
            s.broadcasts_open,
            s.broadcasts_served,
            s.backlog,
            s.tasks,
            s.violations
        )?;
        writeln!(f, "  {:?}", s.counters)?;
        writeln!(f, "groups of this node ({}):", self.claims.len())?;
        for (group, state, members) in &self.claims {
            writeln!(f, "  {group}: {state}, {members} members")?;
        }
        writeln!(f, "table of other nodes' groups ({}):", self.rows.len())?;
        for (group, peer, version, present) in &self.rows {
            let state = if *present { "present" } else { "tombstone" };
            writeln!(f, "  {group}: {peer} {state} since {version}")?;
        }
        #[cfg(feature = "cache")]
        for (name, partitions) in &self.caches {
            writeln!(f, "cache {name:?}, partitions ({}):", partitions.len())?;
            if let Some(stats) = s.caches.get(name) {
                writeln!(f, "  {stats:?}")?;
            }
            for partition in partitions {
                write_partition(f, partition)?;
            }
        }
        Ok(())
    }
}

#[cfg(feature = "cache")]
fn write_partition(f: &mut fmt::Formatter<'_>, status: &PartitionStatus) -> fmt::Result {
    write!(f, "  {}: {:?}", status.partition, status.state)?;
    match &status.epoch {
        Some(epoch) => write!(f, ", epoch {epoch}, owners")?,
        None => write!(f, ", no known primary, wanted owners")?,
    }
    let peers = if status.epoch.is_some() { &status.owners } else { &status.wanted };
    for peer in peers {
        write!(f, " {peer}")?;
    }
    write!(f, ", {} records, {} bytes", status.records, status.bytes)?;
    if let Some(lag) = status.lag.filter(|lag| *lag > 0) {
        write!(f, ", {lag} writes not fully replicated")?;
    }
    writeln!(f)
}
