//! Nodes with the default timeouts, whose connections all pass through a proxy, which is also a load balancer.

use std::collections::VecDeque;
use std::pin::pin;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::*;
use crate::outages::{assert_loses_nothing, up_to_the_grace};

/// The address at which the proxy balances over all nodes.
const BALANCER: &str = "balancer";

/// Long enough to make a peer suspect, and too short to end its session.
const STALL: Duration = Duration::from_millis(1500);

/// How the proxy treats a dial while it restarts.
#[derive(Clone, Copy)]
enum Outage {
    Refuses,
    Closes,
}

#[derive(Default)]
struct State {
    listeners: BTreeMap<String, Listener>,
    connections: JoinSet<()>,
    outage: Option<Outage>,
    /// The addresses to which the balancer sends its next connections.
    turns: VecDeque<String>,
    /// Stalls the open connections for [`STALL`].
    stall: Arc<Notify>,
}

#[derive(Clone, Default)]
struct Proxy(Arc<Mutex<State>>);

impl Proxy {
    fn dial(&self, address: &str) -> io::Result<Socket> {
        let mut state = self.0.lock();
        let (client, mut front) = tokio::io::duplex(4096);
        match state.outage {
            Some(Outage::Refuses) => return Err(io::ErrorKind::ConnectionRefused.into()),
            Some(Outage::Closes) => return Ok(Socket::new(client)),
            None => {}
        }
        let (server, mut back) = tokio::io::duplex(4096);
        let backend = if address == BALANCER { state.turns.pop_front() } else { Some(address.to_owned()) };
        let Some(backend) = backend else { return Ok(Socket::new(client)) };
        let listener = state.listeners.get(&backend).ok_or(io::ErrorKind::ConnectionRefused)?;
        listener.try_send(Ok(Socket::new(server))).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        let stall = state.stall.clone();
        state.connections.spawn(async move {
            let mut copy = pin!(tokio::io::copy_bidirectional(&mut front, &mut back));
            tokio::select! {
                _ = &mut copy => return,
                () = stall.notified() => sleep(STALL).await,
            }
            let _ = copy.await;
        });
        Ok(Socket::new(client))
    }

    fn set_outage(&self, outage: Option<Outage>) {
        let mut state = self.0.lock();
        state.outage = outage;
        if outage.is_some() {
            state.connections.abort_all();
        }
    }

    fn transport(&self, node: &str, seed: &str) -> Arc<TcpTransport> {
        let (listener, mut incoming) = mpsc::channel(64);
        self.0.lock().listeners.insert(address(node), listener);
        let incoming = stream::poll_fn(move |context| incoming.poll_recv(context));
        let proxy = self.clone();
        let dial = move |address: String| std::future::ready(proxy.dial(&address));
        Arc::new(builder(node).seed(seed).build_with(incoming, dial).unwrap())
    }

    async fn pair(&self) -> [Muster; 2] {
        let a = start(self.transport("a", &address("a"))).await;
        let b = start(self.transport("b", &address("a"))).await;
        [a, b]
    }
}

async fn start(transport: Arc<TcpTransport>) -> Muster {
    Muster::builder("rooms").transport(transport).start().await.unwrap()
}

// Catches: a backoff that passes the end of the grace, and a session that ends before the last dial.
#[tokio::test(start_paused = true)]
async fn a_restart_of_the_proxy_within_the_grace_loses_no_broadcast() {
    let proxy = Proxy::default();
    let nodes = proxy.pair().await;
    for kind in [Outage::Refuses, Outage::Closes] {
        let set_down = async |down: bool| proxy.set_outage(down.then_some(kind));
        for outage in up_to_the_grace() {
            assert_loses_nothing(&nodes, outage, &set_down).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_stays_away_is_down_200_ms_after_the_grace() {
    let proxy = Proxy::default();
    let nodes = proxy.pair().await;
    settle(&nodes).await;
    let began = Instant::now();
    proxy.set_outage(Some(Outage::Refuses));
    eventually("down", || nodes[0].members().len() == 1).await;
    assert!((2200..2250).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
}

// Catches: separate clusters for good, and probes that break a session, log a warning or count as refusals.
#[tokio::test(start_paused = true)]
async fn clusters_that_a_balancer_has_formed_merge_quietly() {
    let logs = logs();
    let proxy = Proxy::default();
    let names = ["a", "b", "c", "d", "e", "f"];
    let transports = names.map(|node| proxy.transport(node, BALANCER));
    // The first dials make three pairs. After the last turn, the balancer accepts and closes.
    let turns = ["b", "a", "d", "c", "f", "e"].iter().chain(names.iter().cycle().take(100));
    proxy.0.lock().turns = turns.map(|node| address(node)).collect();
    let began = Instant::now();
    let nodes = futures_util::future::join_all(transports.clone().map(start)).await;
    eventually("one cluster", || nodes.iter().all(|node| node.members().len() == names.len())).await;
    assert!(began.elapsed() < Duration::from_secs(30));
    sleep(Duration::from_secs(1)).await;
    let formed = transports.each_ref().map(|transport| transport.stats());
    sleep(Duration::from_secs(180)).await;
    assert_works(&nodes).await;
    for (transport, formed) in transports.iter().zip(formed) {
        let stats = transport.stats();
        assert!(stats.dialled > formed.dialled + 10 && stats.failed_dials > 0, "{stats:?}");
        assert_eq!(stats.all_refused(), formed.all_refused(), "{stats:?}");
        assert_eq!(stats.link, formed.link);
    }
    assert_eq!(logs.lines(&["transport"]), [""; 0]);
}

// Catches: a probe that reaches the link layer, which replaces a slow connection with it.
#[tokio::test(start_paused = true)]
async fn a_probe_leaves_a_slow_connection_in_place() {
    let proxy = Proxy::default();
    proxy.0.lock().turns = vec![address("a"); 100].into();
    let a = proxy.transport("a", &address("a"));
    let nodes = [start(a.clone()).await, start(proxy.transport("b", BALANCER)).await];
    settle(&nodes).await;
    proxy.0.lock().stall.notify_waiters();
    sleep(2 * STALL).await;
    assert_works(&nodes).await;
    let stats = a.stats();
    assert!(stats.accepted > 5, "{stats:?}");
    assert_eq!((stats.link.resumed, stats.connections), (0, 1), "{stats:?}");
}
