//! Replacement of a link session by the next session of the same peer, seen from the public handle. A frame
//! meant for one session must never enter the other.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use muster_router::transport::memory::MemoryTransport;
use muster_router::transport::{Frame, Inbound, Receiver, SendError, Transport, TransportError};
use muster_router::{Incarnation, Muster, NodeId, Peer, Status};
use parking_lot::{Condvar, Mutex};

use crate::support::{WATCHDOG, eventually, tolerant_network_with_grace};

/// Forwards every report, and calls `hook` before it forwards `peer_down`.
struct HookedReceiver {
    inbound: Inbound,
    hook: Box<dyn Fn() + Send + Sync>,
}

impl Receiver for HookedReceiver {
    fn peer_up(&self, peer: Peer) {
        self.inbound.peer_up(peer);
    }
    fn peer_suspect(&self, peer: &Peer) {
        self.inbound.peer_suspect(peer);
    }
    fn peer_resumed(&self, peer: &Peer) {
        self.inbound.peer_resumed(peer);
    }
    fn peer_down(&self, peer: &Peer) {
        (self.hook)();
        self.inbound.peer_down(peer);
    }
    fn discovery_settled(&self) {
        self.inbound.discovery_settled();
    }
    fn frame(&self, peer: &Peer, frame: Frame) {
        self.inbound.frame(peer, frame);
    }
}

struct HookedTransport {
    inner: MemoryTransport,
    hooked: Mutex<Option<Arc<HookedReceiver>>>,
    hook: Mutex<Option<Box<dyn Fn() + Send + Sync>>>,
}

#[async_trait]
impl Transport for HookedTransport {
    fn node(&self) -> &NodeId {
        self.inner.node()
    }
    fn max_frame(&self) -> usize {
        self.inner.max_frame()
    }
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        let terms = inbound.terms().clone();
        let hook = self.hook.lock().take().expect("started once");
        let hooked = Arc::new(HookedReceiver { inbound, hook });
        *self.hooked.lock() = Some(hooked.clone());
        let receiver: Arc<dyn Receiver> = hooked;
        self.inner.start(Inbound::new(Arc::downgrade(&receiver), terms)).await
    }
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.inner.send(to, frame).await
    }
    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.inner.try_send(to, frame)
    }
    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}

/// b has declared z down and z has not noticed, so on reconnection z's session is replaced in one step. A
/// broadcast that z makes before it sees the replacement must not carry a sequence number of the old session
/// into the new one. Otherwise b would discard the next broadcast as a duplicate, and it would stay open
/// forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_broadcast_during_session_replacement_does_not_lose_later_ones() {
    let network = tolerant_network_with_grace(Duration::from_millis(100));
    let b = Muster::builder("s").transport(network.node("b")).start().await.unwrap();
    let cell: Arc<OnceLock<Muster>> = Arc::default();
    let armed = Arc::new(AtomicBool::new(false));
    let hook = {
        let (cell, armed) = (cell.clone(), armed.clone());
        move || {
            if armed.swap(false, Ordering::SeqCst) {
                let z = cell.get().unwrap().clone();
                // From another thread, like an application's call.
                std::thread::spawn(move || drop(z.try_broadcast("g", "in the gap"))).join().unwrap();
            }
        }
    };
    let transport = HookedTransport {
        inner: network.node("z"),
        hooked: Mutex::default(),
        hook: Mutex::new(Some(Box::new(hook))),
    };
    let z = Muster::builder("s").transport(transport).start().await.unwrap();
    assert!(cell.set(z.clone()).is_ok());
    let ready = |m: &Muster| m.status() == Status::Ready && m.members().len() == 2;
    eventually("ready", || ready(&b) && ready(&z)).await;
    let mut inbox = b.subscribe("g").await.unwrap();
    eventually("ready", || ready(&b) && ready(&z)).await;
    network.cut_seen_by("b", "z");
    eventually("b declares z down", || b.summary().connected.is_empty()).await;
    armed.store(true, Ordering::SeqCst);
    network.heal("b", "z");
    eventually("the broadcast during the replacement", || !armed.load(Ordering::SeqCst)).await;
    eventually("ready again", || ready(&b) && ready(&z)).await;
    for text in ["one", "two", "three"] {
        let receipt = tokio::time::timeout(WATCHDOG, z.broadcast("g", text)).await.expect("no receipt");
        assert!(receipt.is_ok(), "{receipt:?}");
        let got = tokio::time::timeout(WATCHDOG, inbox.recv()).await.expect("no delivery").unwrap();
        assert_eq!(got.payload(), text.as_bytes());
    }
    assert_eq!((z.summary().broadcasts_open, b.summary().violations), (0, 0));
}

/// Accepts every frame. The first `send` blocks inside its first poll for up to 300 ms.
struct BlockingTransport {
    node: NodeId,
    inbound: Mutex<Option<Inbound>>,
    state: Mutex<SendState>,
    changed: Condvar,
}

#[derive(Default)]
struct SendState {
    entered: bool,
    returned: bool,
    /// True if `peer_down` returned while a `send` of that session was in progress.
    down_during_send: bool,
}

#[async_trait]
impl Transport for BlockingTransport {
    fn node(&self) -> &NodeId {
        &self.node
    }
    fn max_frame(&self) -> usize {
        usize::MAX
    }
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        *self.inbound.lock() = Some(inbound);
        Ok(Peer::new(self.node.clone(), Incarnation::MIN))
    }
    async fn send(&self, _: &Peer, _: Frame) -> Result<(), SendError> {
        let mut state = self.state.lock();
        if !state.entered {
            state.entered = true;
            self.changed.notify_all();
            // Gives a `peer_down` that does not wait the time to return. A stall can hide the bug, but cannot
            // fail the test.
            self.changed.wait_for(&mut state, Duration::from_millis(300));
            state.returned = true;
        }
        Ok(())
    }
    fn try_send(&self, _: &Peer, _: Frame) -> Result<(), SendError> {
        Ok(())
    }
    async fn shutdown(&self) {}
}

/// A message that was dequeued before a peer went down must not reach the transport afterwards, because the
/// transport may have the peer's next session by then.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_message_reaches_the_transport_before_its_session_ends_or_not_at_all() {
    let slow = Arc::new(BlockingTransport {
        node: NodeId::new("a").unwrap(),
        inbound: Mutex::default(),
        state: Mutex::default(),
        changed: Condvar::new(),
    });
    let a = Muster::builder("s").transport(slow.clone()).start().await.unwrap();
    let inbound = slow.inbound.lock().clone().unwrap();
    let b = Peer::new(NodeId::new("b").unwrap(), Incarnation::MIN);
    // The node sends to a new peer as soon as it has answered.
    inbound.peer_up(b.clone());
    inbound.frame(&b, crate::support::introduction());
    eventually("the first send", || slow.state.lock().entered).await;
    let reports = tokio::task::spawn_blocking({
        let slow = slow.clone();
        move || {
            inbound.peer_down(&b);
            let mut state = slow.state.lock();
            state.down_during_send = !state.returned;
            slow.changed.notify_all();
        }
    });
    tokio::time::timeout(WATCHDOG, reports).await.expect("peer_down returns").unwrap();
    assert!(!slow.state.lock().down_during_send, "peer_down returned during a send of its session");
    a.shutdown().await;
}
