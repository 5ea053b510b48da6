//! Refused TCP connections. Each refusal is counted by cause and logged, on both ends where the cause may be
//! disclosed. Redials back off exponentially, and valid peers still connect.

mod certificates;
mod peers;
mod secrets;
mod unauthenticated;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use muster_router::Peer;
use muster_router::transport::tcp::{RefusalCause, Secret, TcpBuilder, TcpStats, TcpTransport};
use muster_router::transport::{Frame, Lane, Receiver, Terms, Transport};

use crate::logs::logs;
use crate::support::*;

/// The reports of one transport.
#[derive(Default)]
struct Reports {
    up: Vec<Peer>,
    /// Every link event, as text.
    all: Vec<String>,
    frames: Vec<Frame>,
}

#[derive(Default)]
struct Recorder(Mutex<Reports>);

impl Recorder {
    fn note(&self, what: &str, peer: &Peer) {
        self.0.lock().unwrap().all.push(format!("{what} {}", peer.node));
    }
}

impl Receiver for Recorder {
    fn peer_up(&self, peer: Peer) {
        self.note("up", &peer);
        self.0.lock().unwrap().up.push(peer);
    }
    fn peer_suspect(&self, peer: &Peer) {
        self.note("suspect", peer);
    }
    fn peer_resumed(&self, peer: &Peer) {
        self.note("resumed", peer);
    }
    fn peer_down(&self, peer: &Peer) {
        self.note("down", peer);
        self.0.lock().unwrap().up.retain(|other| other != peer);
    }
    fn discovery_settled(&self) {}
    fn frame(&self, _peer: &Peer, frame: Frame) {
        self.0.lock().unwrap().frames.push(frame);
    }
}

/// A running transport and its reports.
struct Node {
    transport: Arc<TcpTransport>,
    reports: Arc<Recorder>,
    since: Instant,
}

fn secret() -> Secret {
    Secret::new("a secret of the whole cluster").unwrap()
}

fn with_secret(node: &str) -> TcpBuilder {
    tolerant_tcp(node).secret(secret())
}

impl Node {
    async fn start(builder: TcpBuilder) -> Self {
        Self::start_on(builder, terms("rooms")).await
    }

    async fn start_on(builder: TcpBuilder, terms: Terms) -> Self {
        let transport = Arc::new(builder.build().unwrap());
        let reports = Arc::new(Recorder::default());
        let since = Instant::now();
        transport.start(inbound(&reports, terms)).await.unwrap();
        Node { transport, reports, since }
    }

    fn address(&self) -> String {
        self.transport.local_addr().unwrap().to_string()
    }

    fn stats(&self) -> TcpStats {
        self.transport.stats()
    }

    fn refused(&self, cause: RefusalCause) -> u64 {
        self.stats().refused(cause)
    }

    fn peer(&self, node: &str) -> Option<Peer> {
        self.reports.0.lock().unwrap().up.iter().find(|peer| peer.node.as_str() == node).cloned()
    }

    fn linked(&self) -> Vec<String> {
        let mut names: Vec<String> =
            self.reports.0.lock().unwrap().up.iter().map(|peer| peer.node.to_string()).collect();
        names.sort();
        names
    }

    async fn until_linked(&self, names: &[&str]) {
        eventually_with(
            || format!("links to {names:?}: {:?}, {:?}", self.linked(), self.stats()),
            || self.linked() == names,
        )
        .await;
    }

    async fn until_refused(&self, cause: RefusalCause) {
        eventually_with(|| format!("{cause}: {:?}", self.stats()), || self.refused(cause) > 0).await;
    }

    /// Waits for five dials of the node's only seed and asserts exponential back-off. By default the delay
    /// doubles from 50 ms, and jitter removes up to half of it.
    async fn assert_backs_off(&self) {
        const DIALS: u64 = 5;
        eventually_with(|| format!("{DIALS} dials: {:?}", self.stats()), || self.stats().dialled >= DIALS)
            .await;
        // Reads the count before the clock, so a stall between the two cannot fail the assertion.
        let dials = self.stats().dialled;
        let least = Duration::from_millis(25) * ((1 << (dials - 1)) - 1);
        assert!(self.since.elapsed() >= least, "{dials} dials within {:?}", self.since.elapsed());
    }
}

/// `bad` has `good` as its only seed. Asserts that both count the refusal, that no link comes up, that `bad`
/// backs off, and that a valid node can still connect.
async fn assert_refused(
    good: &Node,
    bad: &Node,
    at_good: RefusalCause,
    at_bad: RefusalCause,
    newcomer: TcpBuilder,
) {
    good.until_refused(at_good).await;
    bad.until_refused(at_bad).await;
    bad.assert_backs_off().await;
    assert_eq!(bad.linked(), [""; 0]);
    let before = good.linked();
    let newcomer = Node::start(newcomer.seed(good.address())).await;
    let name = newcomer.transport.node().to_string();
    eventually_with(|| format!("a link to {name}: {:?}", good.stats()), || good.peer(&name).is_some()).await;
    newcomer.transport.shutdown().await;
    eventually_with(|| format!("{name} leaves"), || good.linked() == before).await;
    assert_eq!(good.stats().malformed, 0);
}

fn data(text: &str) -> Frame {
    Frame::new(Lane::Data, "", text.to_owned())
}
