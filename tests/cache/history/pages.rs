//! The traffic of a page.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_router::transport::memory::MemoryTransport;
use muster_router::transport::{Frame, Inbound, SendError, Transport, TransportError};
use muster_router::{NodeId, Peer};

use super::*;
use crate::support::{random_below, settle};

const PAYLOAD_BYTES: usize = 1000;
const PAGE_LEN: usize = 20;

/// A transport that counts the bytes sent.
struct Metered {
    inner: MemoryTransport,
    bytes: Arc<AtomicUsize>,
}

impl Metered {
    fn pass(&self, frame: Frame) -> Frame {
        self.bytes.fetch_add(frame.len(), Ordering::Relaxed);
        frame
    }
}

#[async_trait::async_trait]
impl Transport for Metered {
    fn node(&self) -> &NodeId {
        self.inner.node()
    }

    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        self.inner.start(inbound).await
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.inner.send(to, self.pass(frame)).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.inner.try_send(to, self.pass(frame))
    }

    fn max_frame(&self) -> usize {
        self.inner.max_frame()
    }

    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_page_moves_only_its_own_messages() {
    let network = Network::new();
    let bytes = Arc::new(AtomicUsize::new(0));
    let mut nodes = Vec::new();
    let mut histories = Vec::new();
    for name in NAMES {
        let transport = Metered { inner: network.node(name), bytes: bytes.clone() };
        let node = Muster::builder("test").transport(transport).start().await.unwrap();
        histories.push(node.history("h").await.unwrap());
        nodes.push(node);
    }
    settle(&nodes).await;
    sleep(5 * SECOND).await;

    // Random, so that compression saves nothing.
    let mut random = random_below(1);
    let payloads = (0..400).map(|_| (0..PAYLOAD_BYTES).map(|_| random(256) as u8).collect::<Vec<u8>>());
    let positions = join_all(payloads.map(|it| histories[0].publish("g", it).map(Result::unwrap))).await;
    sleep(SECOND).await;
    let mut most = 0;
    for history in &histories {
        let reads = [
            history.read("g", Start::After(positions[9]), PAGE_LEN).boxed(),
            history.read_before("g", positions[10 + PAGE_LEN], PAGE_LEN).boxed(),
        ];
        for read in reads {
            bytes.store(0, Ordering::Relaxed);
            let page = read.await.unwrap();
            most = most.max(bytes.load(Ordering::Relaxed));
            let read: Vec<Position> = page.messages.iter().map(HistoryMessage::position).collect();
            assert_eq!((&read[..], page.has_more), (&positions[10..][..PAGE_LEN], true));
        }
    }
    assert_eq!(most / (PAGE_LEN * PAYLOAD_BYTES), 1);
}

// Catches: a limit that counts removed messages, so that each of them costs a round trip.
#[tokio::test(start_paused = true)]
async fn one_read_passes_over_removed_messages() {
    let (_network, _nodes, [a, _b, _c]) = open("h").await;
    let positions = publish(&a, "g", 0..30).await;
    for position in &positions[1..20] {
        a.remove("g", *position).await.unwrap();
    }
    let before = calls(&a);
    let page = a.read("g", Start::After(positions[0]), 1).await.unwrap();
    assert_eq!((page.messages.len(), page.next, calls(&a) - before), (1, positions[20], 1));
}
