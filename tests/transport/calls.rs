//! The calls of a scope that belong to one session: its replies, and the comparison of size limits.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use muster_router::transport::memory::Network;
use muster_router::transport::{Frame, Inbound, Lane, SendError, Transport, TransportError};
use muster_router::{Config, Muster, NodeId, Peer};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::logs::logs;
use crate::support::*;

/// The requests of one peer that a node serves at a time.
const MAX_SERVED: usize = 4096;
/// The head of an answer to call 1, and of its refusal as busy.
const ANSWER: &[u8] = &[1, 0, 2, 1, 1];
const BUSY: &[u8] = &[1, 0, 2, 3, 1, 0];

/// A transport whose reports the test makes, and whose queue takes one answer per permit.
struct Scripted {
    node: NodeId,
    inbound: OnceLock<Inbound>,
    capacity: Semaphore,
    sent: Mutex<Vec<Frame>>,
}

impl Scripted {
    async fn start() -> (Muster, Arc<Self>) {
        let (inbound, sent) = Default::default();
        let this = Arc::new(Self { node: node_id("a"), inbound, capacity: Semaphore::new(0), sent });
        (Muster::builder("rooms").transport(this.clone()).start().await.unwrap(), this)
    }

    /// Begins a session, in which the peer tells its capabilities.
    fn connect(&self, peer: &Peer) {
        let inbound = self.inbound.get().unwrap();
        inbound.peer_up(peer.clone());
        inbound.frame(peer, introduction());
    }

    /// Delivers call 1, a request for the capabilities.
    fn request(&self, from: &Peer, body: &'static [u8]) {
        self.inbound.get().unwrap().frame(from, Frame::new(Lane::Control, vec![1, 0, 2, 0, 1, 1], body));
    }

    fn count(&self, head: &[u8]) -> usize {
        self.sent.lock().iter().filter(|frame| frame.head == head).count()
    }
}

#[async_trait]
impl Transport for Scripted {
    fn node(&self) -> &NodeId {
        &self.node
    }
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        self.inbound.get_or_init(|| inbound);
        Ok(peer("a", 1))
    }
    async fn send(&self, _: &Peer, frame: Frame) -> Result<(), SendError> {
        if frame.head == ANSWER {
            self.capacity.acquire().await.unwrap().forget();
        }
        self.sent.lock().push(frame);
        Ok(())
    }
    fn try_send(&self, _: &Peer, frame: Frame) -> Result<(), SendError> {
        if frame.head == ANSWER {
            return Err(SendError::Busy(frame));
        }
        self.sent.lock().push(frame);
        Ok(())
    }
    fn max_frame(&self) -> usize {
        usize::MAX
    }
    async fn shutdown(&self) {}
}

// Catches: a reply of an ended session that is sent in the next one, or frees one of its slots.
#[tokio::test(start_paused = true)]
async fn a_waiting_reply_ends_with_its_session() {
    let (_a, transport) = Scripted::start().await;
    let (inbound, b) = (transport.inbound.get().unwrap(), peer("b", 1));
    let idle = || tokio::time::sleep(Duration::from_millis(1));
    transport.connect(&b);
    transport.request(&b, b"");
    idle().await;
    inbound.peer_down(&b);
    transport.connect(&b);
    (0..MAX_SERVED).for_each(|_| transport.request(&b, b""));
    assert_eq!(transport.count(BUSY), 0);
    transport.request(&b, b"");
    assert_eq!(transport.count(BUSY), 1);
    transport.capacity.add_permits(MAX_SERVED + 1);
    idle().await;
    assert_eq!(transport.count(ANSWER), MAX_SERVED);
    transport.request(&b, b"");
    assert_eq!(transport.count(BUSY), 1, "the slots are free again");
}

// Catches: limits that differ unnoticed, and a warning for equal ones.
#[tokio::test(start_paused = true)]
async fn different_size_limits_are_warned_about_at_both_ends() {
    let (log, network) = (logs(), Network::new());
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let config = Config::default().max_payload_len(5000).max_group_len(77);
    let c = Muster::builder("rooms").transport(network.node("c")).config(config).start().await.unwrap();
    settle(&[a, b, c]).await;
    advance_time(Duration::from_secs(30)).await;
    for (option, usual, odd) in [("max_payload_len", 1 << 20, 5000), ("max_group_len", 1024, 77)] {
        assert_eq!(log.lines(&[option]).len(), 4);
        assert_eq!(
            log.lines(&[option, &format!("this node has {usual}, the peer {odd}"), "peer=c"]).len(),
            2
        );
        assert_eq!(
            log.lines(&[option, &format!("this node has {odd}, the peer {usual}"), "node=c"]).len(),
            2
        );
    }
}

// Catches: a warning for each repeated request, or for a peer that states no limits.
#[tokio::test(start_paused = true)]
async fn size_limits_are_compared_once_per_session() {
    let (log, (_a, transport)) = (logs(), Scripted::start().await);
    let (inbound, b) = (transport.inbound.get().unwrap(), peer("b", 1));
    for sessions in 1..=2 {
        transport.connect(&b);
        // No limits; then 9 and 1,024 bytes, alone and with a later release's addition.
        for body in [&[][..], &[9, 0x80, 8], &[9, 0x80, 8, 7]] {
            transport.request(&b, body);
        }
        assert_eq!(log.lines(&["max_payload_len", "the peer 9"]).len(), sessions);
        assert_eq!(log.lines(&["max_"]).len(), sessions);
        inbound.peer_down(&b);
    }
}
