//! A transport on which one node lacks the capability to merge histories, like a node of release 0.1.1.

use muster_router::testing::history::hide_split_capability;
use muster_router::transport::memory::MemoryTransport;
use muster_router::transport::{Frame, Inbound, SendError, Transport, TransportError};
use muster_router::{NodeId, Peer};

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

    fn max_frame(&self) -> usize {
        self.inner.max_frame()
    }

    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}
