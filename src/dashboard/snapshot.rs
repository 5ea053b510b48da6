//! Collects the data that the status page shows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tokio::runtime::Handle;

use super::log::EventLog;
use crate::driver::Driver;
use crate::driver::gather::gather;
use crate::telemetry::report::Report;
use crate::types::{NodeId, Peer};
use crate::wire::calls::Service;

/// How long a refresh waits for a peer's report. A frozen node must not freeze the page.
const REPORT_TIMEOUT: Duration = Duration::from_millis(400);

#[derive(Serialize)]
pub(super) struct Snapshot {
    scope: String,
    node: NodeId,
    /// The time since the scope started, against which the page computes rates and the age of events.
    now_ms: u128,
    nodes: Vec<NodeRow>,
    #[cfg(feature = "cache")]
    caches: Vec<super::caches::CacheRow>,
    events: Vec<(u128, String)>,
}

#[derive(Serialize)]
struct NodeRow {
    name: NodeId,
    zone: Option<String>,
    /// The fraction of the groups that the node routes.
    share: f64,
    #[serde(flatten)]
    state: NodeState,
}

#[derive(Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
enum NodeState {
    Reported(Report),
    /// The node is connected but did not answer in time.
    Silent,
    Stopped,
    Lost,
}

/// Builds a snapshot from this node's state, a report from each connected peer, and the nodes that left recently.
pub(super) async fn take(driver: &Arc<Driver>) -> Snapshot {
    let published = driver.node.published();
    let log = driver.extension::<EventLog>();
    let mut states = BTreeMap::new();
    for gone in log.map(|log| log.departed(driver.now())).unwrap_or_default() {
        states.insert(gone.node, if gone.orderly { NodeState::Stopped } else { NodeState::Lost });
    }
    states.insert(published.me.node.clone(), NodeState::Reported(Report::of(driver)));
    let now_ms = driver.now().as_millis();
    let peers: Vec<Peer> = published.connected.iter().map(|connected| connected.peer.clone()).collect();
    // Ask the peers on the web server's runtime, so that the timeouts also expire while the scope's runtime is blocked.
    let runtime = Handle::current();
    for (peer, state) in gather(&runtime, peers, |peer| ask(driver.clone(), peer.clone())).await {
        states.insert(peer.node, state);
    }
    let zones: BTreeMap<_, _> =
        driver.zones().into_iter().map(|(peer, zone)| (peer.node, zone.as_str().to_owned())).collect();
    let row = |(name, state)| NodeRow {
        zone: zones.get(&name).cloned(),
        share: published.ring.share(&name),
        name,
        state,
    };
    let events = log.map(EventLog::events).unwrap_or_default();
    Snapshot {
        scope: driver.scope.clone(),
        node: published.me.node.clone(),
        now_ms,
        nodes: states.into_iter().map(row).collect(),
        #[cfg(feature = "cache")]
        caches: super::caches::rows(driver),
        events: events.into_iter().map(|(at, text)| (at.as_millis(), text)).collect(),
    }
}

/// Requests a peer's health and counters, and returns the state in which the page shows that peer.
async fn ask(driver: Arc<Driver>, peer: Peer) -> NodeState {
    let call = driver.call(&peer, Service::Status, Bytes::new(), REPORT_TIMEOUT);
    match tokio::time::timeout(REPORT_TIMEOUT, call).await {
        Ok(Ok(body)) => postcard::from_bytes(&body).map_or(NodeState::Silent, NodeState::Reported),
        Ok(Err(_)) | Err(_) => NodeState::Silent,
    }
}
