//! Transports from `TcpBuilder::build_with`, on an in-process network and a paused clock.

mod application;
mod harness;
mod new_clusters;
mod proxied;
#[cfg(unix)]
mod unix;
mod warnings;
mod websocket;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt, sink, stream};
use muster_router::Muster;
use muster_router::transport::tcp::{
    DiscoveryOptions, RefusalCause, Secret, Socket, TcpBuilder, TcpLimits, TcpTransport,
};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::logs::logs;
use crate::support::{WATCHDOG, eventually, settle};

type Listener = mpsc::Sender<io::Result<Socket>>;

#[derive(Clone, Default)]
struct Net {
    listeners: Arc<Mutex<BTreeMap<String, Listener>>>,
    /// The fault switch of each connection.
    faults: Arc<Mutex<Vec<Arc<AtomicBool>>>>,
    /// Whether a fault makes a write panic. Otherwise the write fails.
    panics: bool,
}

/// An address that is no `host:port`, with characters that separate TCP's seeds.
fn address(node: &str) -> String {
    format!("queue://{node}, floor 2;#mesh")
}

fn builder(node: &str) -> TcpBuilder {
    TcpTransport::builder(node)
        .advertise(address(node))
        .secret(Secret::new("the secret of this test").unwrap())
}

impl Net {
    /// One end of a connection. It sends nothing before a flush, and an empty message before each other one.
    fn end(&self, mut from: mpsc::Receiver<Bytes>, to: mpsc::Sender<Bytes>) -> Socket {
        let (fault, panics) = (Arc::new(AtomicBool::new(false)), self.panics);
        self.faults.lock().push(fault.clone());
        let sink = sink::unfold((to, fault), move |(to, fault), bytes: Bytes| async move {
            if fault.load(Ordering::Relaxed) {
                assert!(!panics, "the sink is broken");
                return Err("the sink is broken");
            }
            if bytes.len() > Socket::MAX_MESSAGE {
                return Err("the message is too long");
            }
            to.send(Bytes::new()).await.and(to.send(bytes).await).map_err(|_| "closed")?;
            Ok((to, fault))
        });
        let stream = stream::poll_fn(move |context| from.poll_recv(context)).map(io::Result::Ok);
        Socket::from_messages(stream, sink.buffer(1000))
    }

    async fn dial(self, address: String) -> io::Result<Socket> {
        assert_ne!(address, "panics");
        if address == "hangs" {
            std::future::pending::<()>().await;
        }
        let listener =
            self.listeners.lock().get(&address).cloned().ok_or(io::ErrorKind::ConnectionRefused)?;
        let ((there, from), (here, to)) = (mpsc::channel(8), mpsc::channel(8));
        listener.send(Ok(self.end(from, here))).await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(self.end(to, there))
    }

    async fn start(&self, builder: TcpBuilder) -> (Muster, Arc<TcpTransport>) {
        self.start_with_min_nodes(builder, None).await
    }

    async fn start_with_min_nodes(
        &self,
        builder: TcpBuilder,
        min_nodes: Option<usize>,
    ) -> (Muster, Arc<TcpTransport>) {
        let (listener, mut incoming) = mpsc::channel(64);
        let (incoming, net) = (stream::poll_fn(move |context| incoming.poll_recv(context)), self.clone());
        let transport =
            Arc::new(builder.build_with(incoming, move |address| net.clone().dial(address)).unwrap());
        let node = muster_router::transport::Transport::node(&transport);
        self.listeners.lock().insert(address(node.as_str()), listener);
        let mut config = muster_router::Config::default();
        config.min_nodes = min_nodes;
        let builder = Muster::builder("rooms").transport(transport.clone()).config(config);
        (builder.start().await.unwrap(), transport)
    }

    async fn join(&self, node: &str, seed: &str) -> Muster {
        self.start(builder(node).seed(address(seed))).await.0
    }

    fn offer(&self, node: &str, connection: io::Result<Socket>) {
        self.listeners.lock()[&address(node)].try_send(connection).unwrap();
    }

    fn break_all(&self) {
        self.faults.lock().drain(..).for_each(|fault| fault.store(true, Ordering::Relaxed));
    }
}

/// Checks that the nodes form one cluster, and that a broadcast of several messages' length reaches each.
async fn assert_works(nodes: &[Muster]) {
    settle(nodes).await;
    let payload: Bytes = (0..5 * Socket::MAX_MESSAGE).map(|i| (i % 251) as u8).collect();
    for node in nodes {
        let mut inbox = node.subscribe("room").await.unwrap();
        nodes[0].broadcast("room", payload.clone()).await.unwrap();
        let message = tokio::time::timeout(WATCHDOG, inbox.recv()).await.unwrap().unwrap();
        assert!(*message.payload() == payload);
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_find_each_other_through_one_seed_and_reconnect_without_it() {
    for panics in [false, true] {
        let (net, logs) = (Net { panics, ..Net::default() }, logs());
        let mut nodes = Vec::new();
        for node in ["a", "b", "c", "d"] {
            let discovery =
                DiscoveryOptions { forget_after: Duration::from_secs(5), ..DiscoveryOptions::default() };
            nodes.push(net.start(builder(node).seed(address("a")).discovery(discovery)).await.0);
        }
        assert_works(&nodes).await;
        nodes.remove(0).shutdown().await;
        net.listeners.lock().remove(&address("a"));
        assert_works(&nodes).await;
        // Longer than `forget_after`, so the seed's reports no longer count.
        sleep(Duration::from_secs(6)).await;
        net.break_all();
        assert_works(&nodes).await;
        sleep(Duration::from_secs(3)).await;
        assert!(net.faults.lock().len() >= 6, "each of the three pairs has a new connection");
        assert!(!logs.lines(&["write failed", "the sink is broken"]).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_dial_that_hangs_or_panics_is_logged_once_and_repeated() {
    let (net, logs) = (Net::default(), logs());
    let a = net.join("a", "a").await;
    for (node, seed, line) in [("b", "hangs", "timed out"), ("c", "panics", "dial panicked")] {
        let (muster, transport) = net.start(builder(node).seeds([seed, &address("a")])).await;
        assert_works(&[a.clone(), muster.clone()]).await;
        eventually("three dials", || transport.stats().failed_dials >= 3).await;
        assert_eq!(logs.lines(&[seed, line]).len(), 1);
        muster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn bad_incoming_connections_are_logged_and_harm_no_other() {
    let (net, logs) = (Net::default(), logs());
    let (a, transport) = net.start(builder("a")).await;
    let b = net.join("b", "a").await;
    net.offer("a", Err(io::Error::other("too many files")));
    let (mut client, server) = tokio::io::duplex(64);
    net.offer("a", Ok(Socket::new(server).peer_ip([192, 0, 2, 7].into())));
    client.write_all(b"garbage!").await.unwrap();
    let wrong = builder("x").seed(address("a")).secret(Secret::new("another secret than theirs").unwrap());
    let (x, _) = net.start(wrong).await;
    assert!(x.until_ready(Duration::from_secs(1)).await.is_err());
    let c = net.join("c", "a").await;
    assert_works(&[a, b, c]).await;
    for line in [
        &["could not accept", "too many files"][..],
        &["192.0.2.7", "an unknown protocol"],
        &["me=a", "unknown", "did not prove the secret"],
        &["me=x", "queue://a", "did not prove the secret"],
    ] {
        assert_eq!(logs.lines(line).len(), 1, "{line:?} in {:#?}", logs.lines(&[]));
    }
    assert_eq!(transport.stats().refused(RefusalCause::Malformed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_incoming_stream_has_ended_keeps_its_peers_and_dials_new_ones() {
    let (net, logs) = (Net::default(), logs());
    let (a, b) = (net.join("a", "a").await, net.join("b", "a").await);
    net.listeners.lock().remove(&address("a"));
    let c = net.join("c", "b").await;
    assert_works(&[a, b, c]).await;
    assert_eq!(logs.lines(&["me=a", "incoming connections has ended"]).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_limit_per_address_applies_only_to_known_addresses() {
    let net = Net::default();
    let limits = TcpLimits { pending_handshakes: 5, pending_per_ip: 1, ..TcpLimits::default() };
    let (_a, transport) = net.start(builder("a").limits(limits)).await;
    let mut silent = Vec::new();
    for (count, ip, refused) in [(2, Some([192, 0, 2, 7]), 1), (4, None, 1), (1, None, 2)] {
        for _ in 0..count {
            let (client, server) = tokio::io::duplex(64);
            silent.push(client);
            net.offer(
                "a",
                Ok(ip.into_iter().fold(Socket::new(server), |socket, ip| socket.peer_ip(ip.into()))),
            );
        }
        sleep(Duration::from_millis(1)).await;
        assert_eq!(transport.stats().refused(RefusalCause::TooMany), refused);
    }
    eventually("the handshakes time out", || transport.stats().refused(RefusalCause::Deadline) == 5).await;
}

#[test]
fn invalid_options_are_named() {
    let build = |builder: TcpBuilder| {
        let built = builder.build_with(stream::pending(), |address| Net::default().dial(address));
        built.map(drop).map_err(|error| error.option())
    };
    let open = TcpTransport::builder("a").advertise("/a");
    assert_eq!((build(open.clone()), build(open.insecure())), (Err("secret"), Ok(())));
    assert_eq!(build(TcpTransport::builder("a").insecure()), Err("advertise"));
    assert_eq!(build(builder("a").advertise("x".repeat(270))), Ok(()));
    for wrong in ["", " ", "/a\n", &"x".repeat(271)] {
        assert_eq!(build(builder("a").advertise(wrong)), Err("advertise"));
        assert_eq!(build(builder("a").seed(wrong)), Err("seed"));
    }
    assert_eq!(build(builder("a").listen("127.0.0.1:0")), Err("listen"));
    assert_eq!(build(builder("a").dns("a:1", Duration::from_secs(1))), Err("dns"));
    let limits = TcpLimits { connections: 0, ..TcpLimits::default() };
    assert_eq!(build(builder("a").limits(limits)), Err("limits.connections"));
}
