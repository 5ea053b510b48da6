//! A transport on which one node lacks the capability to merge histories, like a node of release 0.1.1.

use std::time::Duration;

use futures_util::future::join_all;
use muster_router::history::{HistoryConfig, Start};
use muster_router::testing::history::hide_split_capability;
use muster_router::transport::memory::{MemoryTransport, Network};
use muster_router::transport::{Frame, Inbound, SendError, Transport, TransportError};
use muster_router::{Muster, NodeId, Peer};
use tokio::time::sleep;

/// Hides the capability in both directions, so that the `old` node also applies the released rule itself.
pub(super) struct Mixed {
    pub(super) inner: MemoryTransport,
    pub(super) old: Option<&'static str>,
}

impl Mixed {
    fn filter(&self, to: &Peer, frame: Frame) -> Frame {
        let is_old = [self.node(), &to.node].iter().any(|node| Some(node.as_str()) == self.old);
        if is_old { hide_split_capability(frame) } else { frame }
    }
}

#[async_trait::async_trait]
impl Transport for Mixed {
    fn node(&self) -> &NodeId {
        self.inner.node()
    }

    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        self.inner.start(inbound).await
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.inner.send(to, self.filter(to, frame)).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.inner.try_send(to, self.filter(to, frame))
    }

    fn allows_deferred_sends(&self) -> bool {
        self.inner.allows_deferred_sends()
    }

    fn max_frame(&self) -> usize {
        self.inner.max_frame()
    }

    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}

/// Publishes one message per group beside an old node, and retries it across a split. The old node leaves before the
/// heal. Returns the most copies that a group has afterwards.
pub(super) async fn most_copies_of_a_retry(config: HistoryConfig) -> usize {
    let (network, pause, mut nodes) = (Network::new(), Duration::from_secs(10), Vec::new());
    for name in ["a", "b", "c", "d", "e"] {
        let transport = Mixed { inner: network.node(name), old: Some("e") };
        let muster = Muster::builder("sim").transport(transport).start().await.unwrap();
        nodes.push((muster.history(config.clone()).await.unwrap(), muster));
    }
    sleep(pause).await;
    let groups = || (0..20).map(|group| group.to_string());
    join_all(groups().map(|group| nodes[0].0.publish(group, "shared"))).await;
    ["a", "b", "c"].iter().for_each(|many| ["d", "e"].iter().for_each(|few| network.cut(many, few)));
    sleep(pause).await;
    for side in [3, 0] {
        join_all(groups().map(|group| nodes[side].0.publish_once(group, "key", "retried"))).await;
    }
    nodes[4].1.shutdown().await;
    sleep(pause).await;
    network.heal_all();
    sleep(pause).await;
    let pages = join_all(groups().map(|group| nodes[0].0.read(group, Start::Last(9), 9))).await;
    let copies = pages
        .into_iter()
        .map(|page| page.unwrap().messages.iter().filter(|it| it.payload() == "retried").count());
    copies.max().unwrap()
}
