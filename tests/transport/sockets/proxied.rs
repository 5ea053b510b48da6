//! Nodes with the default timeouts, whose connections all pass through a proxy.

use tokio::task::JoinSet;
use tokio::time::Instant;

use super::*;
use crate::outages::{assert_loses_nothing, up_to_the_grace};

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
        let listener = state.listeners.get(address).ok_or(io::ErrorKind::ConnectionRefused)?;
        listener.try_send(Ok(Socket::new(server))).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        state.connections.spawn(async move {
            let _ = tokio::io::copy_bidirectional(&mut front, &mut back).await;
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
