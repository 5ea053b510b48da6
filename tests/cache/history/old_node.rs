//! Edits beside a node of release 0.1.1.

use muster_router::testing::history::hide_split_capability;
use muster_router::transport::memory::MemoryTransport;
use muster_router::transport::{Frame, Inbound, SendError, Transport, TransportError};
use muster_router::{NodeId, Peer};

use super::*;

/// A transport on which the node `old` and its peers hide from each other what release 0.1.1 lacks.
struct Mixed(MemoryTransport);

impl Mixed {
    fn filter(&self, to: &Peer, frame: Frame) -> Frame {
        let is_old = [self.node(), &to.node].iter().any(|node| node.as_str() == "old");
        if is_old { hide_split_capability(frame) } else { frame }
    }
}

#[async_trait::async_trait]
impl Transport for Mixed {
    fn node(&self) -> &NodeId {
        self.0.node()
    }

    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        self.0.start(inbound).await
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.0.send(to, self.filter(to, frame)).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.0.try_send(to, self.filter(to, frame))
    }

    fn max_frame(&self) -> usize {
        self.0.max_frame()
    }

    async fn shutdown(&self) {
        self.0.shutdown().await;
    }
}

// Catches: an edit beside an old node; a tombstone that such a node is sent as an empty message.
#[tokio::test(start_paused = true)]
async fn an_old_node_blocks_edits_and_reads_no_tombstone() {
    let network = Network::new();
    let start = async |name| {
        let muster = Muster::builder("test").transport(Mixed(network.node(name))).start().await.unwrap();
        let history = muster.history("h").await.unwrap();
        sleep(3 * SECOND).await;
        (muster, history)
    };
    let (_node, new) = start("new").await;
    let positions = publish(&new, "g", 0..3).await;
    new.remove("g", positions[1]).await.unwrap();
    let (node, old) = start("old").await;
    for error in [new.remove("g", positions[0]).await.unwrap_err(), new.clear("g").await.unwrap_err()] {
        assert!(error.to_string().contains("(history-edits) needs a newer release on old"), "{error}");
        assert_eq!(error.applied(), Applied::No);
    }
    assert_eq!(replay(&old, "g", Start::Last(9)).await, "0 [trimmed] 2");
    old.publish("g", "3").await.unwrap();
    assert_eq!(new.groups().collect::<Vec<_>>().await, [Ok("g".into())]);
    node.graceful_shutdown(20 * SECOND).await.unwrap();
    sleep(3 * SECOND).await;
    assert_eq!(new.remove("g", positions[2]).await, Ok(true));
    assert_eq!(replay(&new, "g", Start::Last(9)).await, "0 3");
}
