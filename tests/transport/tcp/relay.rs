//! TCP relays on loopback, which break, pause and refuse connections without needing privileges.
//!
//! Each node advertises the address of its own relay. The relay reads the dialler's name from the preamble,
//! so it works only without TLS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use muster_router::transport::Transport;
use muster_router::transport::tcp::TcpTransport;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// Magic, version, kind and length.
const PREAMBLE_HEADER: usize = 10;

#[derive(Default)]
struct State {
    incarnations: BTreeMap<String, Vec<Arc<TcpTransport>>>,
    relays: BTreeMap<String, SocketAddr>,
    /// Connections by pair of nodes. Aborting the task closes the sockets.
    connections: Vec<([String; 2], AbortHandle)>,
    cuts: BTreeSet<[String; 2]>,
    /// One-sided cuts as `[a, b]`: a's socket is closed and b's stays open.
    one_sided_cuts: watch::Sender<BTreeSet<[String; 2]>>,
    crashed: BTreeSet<String>,
}

#[derive(Clone)]
pub(crate) struct Relays {
    state: Arc<Mutex<State>>,
    /// The frozen nodes.
    frozen: watch::Sender<BTreeSet<String>>,
}

fn pair(a: &str, b: &str) -> [String; 2] {
    let mut pair = [a.to_owned(), b.to_owned()];
    pair.sort();
    pair
}

impl Relays {
    pub(crate) fn new() -> Self {
        Self { state: Arc::default(), frozen: watch::Sender::new(BTreeSet::new()) }
    }

    /// Returns the address of the node's relay, which is created on first use.
    pub(crate) async fn relay_address(&self, node: &str) -> SocketAddr {
        if let Some(there) = self.state.lock().relays.get(node) {
            return *there;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        self.state.lock().relays.insert(node.to_owned(), address);
        let (relays, node) = (self.clone(), node.to_owned());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(relays.clone().relay(stream, node.clone()));
            }
        });
        address
    }

    /// The addresses of all relays.
    pub(crate) fn relay_addresses(&self) -> Vec<SocketAddr> {
        self.state.lock().relays.values().copied().collect()
    }

    /// Registers a new incarnation of the node. Once it listens, it gets all new connections.
    pub(crate) fn register(&self, node: &str, incarnation: Arc<TcpTransport>) {
        let mut state = self.state.lock();
        state.crashed.remove(node);
        state.incarnations.entry(node.to_owned()).or_default().push(incarnation);
    }

    pub(crate) fn blip(&self, a: &str, b: &str) {
        let pair = pair(a, b);
        self.state.lock().connections.retain(|(between, connection)| {
            if *between == pair {
                connection.abort();
            }
            *between != pair && !connection.is_finished()
        });
    }

    pub(crate) fn cut(&self, a: &str, b: &str) {
        self.state.lock().cuts.insert(pair(a, b));
        self.blip(a, b);
    }

    /// Closes only the sockets of `a`. For `b`, the connection stays open and goes silent.
    pub(crate) fn cut_seen_by(&self, a: &str, b: &str) {
        let mut state = self.state.lock();
        state.cuts.insert(pair(a, b));
        state.one_sided_cuts.send_modify(|one_sided_cuts| {
            one_sided_cuts.insert([a.to_owned(), b.to_owned()]);
        });
    }

    pub(crate) fn heal(&self, a: &str, b: &str) {
        let mut state = self.state.lock();
        state.cuts.remove(&pair(a, b));
        state.one_sided_cuts.send_modify(|one_sided_cuts| {
            one_sided_cuts.retain(|[one, other]| pair(one, other) != pair(a, b))
        });
    }

    /// Breaks the node's connections before shutting it down, so that its goodbye is lost.
    pub(crate) async fn crash(&self, node: &str) {
        let incarnations = {
            let mut state = self.state.lock();
            state.crashed.insert(node.to_owned());
            for (between, connection) in &state.connections {
                if between.iter().any(|end| end == node) {
                    connection.abort();
                }
            }
            state.incarnations.remove(node).unwrap_or_default()
        };
        for incarnation in incarnations {
            incarnation.shutdown().await;
        }
    }

    pub(crate) fn freeze(&self, node: &str, freeze: bool) {
        self.frozen.send_modify(|frozen| {
            if freeze {
                frozen.insert(node.to_owned())
            } else {
                frozen.remove(node)
            };
        });
    }

    async fn relay(self, mut stream: TcpStream, to: String) {
        let _ = stream.set_nodelay(true);
        let Some((from, read)) = read_dialler(&mut stream).await else { return };
        let between = pair(&from, &to);
        let real = {
            let state = self.state.lock();
            let blocked =
                state.cuts.contains(&between) || between.iter().any(|end| state.crashed.contains(end));
            let incarnations = state.incarnations.get(&to);
            incarnations.filter(|_| !blocked).and_then(|incarnations| {
                incarnations.iter().rev().find_map(|incarnation| incarnation.local_addr())
            })
        };
        let Some(real) = real else { return };
        let Ok(mut onward) = TcpStream::connect(real).await else { return };
        let _ = onward.set_nodelay(true);
        if onward.write_all(&read).await.is_err() {
            return;
        }
        let ((mut there, mut back), (mut answer, mut on)) = (stream.into_split(), onward.into_split());
        let mut one_sided_cuts = self.state.lock().one_sided_cuts.subscribe();
        let frozen = self.frozen.clone();
        let ends = between.clone();
        let pumps = tokio::spawn(async move {
            let both = async {
                tokio::join!(
                    pump(&mut there, &mut on, frozen.subscribe(), &ends),
                    pump(&mut answer, &mut back, frozen.subscribe(), &ends)
                );
            };
            let [dialled, dialler] = [[to.clone(), from.clone()], [from, to]];
            let first = tokio::select! {
                () = both => return,
                first = async {
                    let one_sided_cuts = one_sided_cuts.wait_for(|one_sided_cuts| one_sided_cuts.contains(&dialled) || one_sided_cuts.contains(&dialler)).await;
                    one_sided_cuts.is_ok_and(|one_sided_cuts| one_sided_cuts.contains(&dialler))
                } => first,
            };
            if first {
                drop((there, back));
            } else {
                drop((answer, on));
            }
            // Keeps the other socket open until the task is aborted or the test ends.
            std::future::pending::<()>().await;
        });
        let mut state = self.state.lock();
        let blocked = state.cuts.contains(&between) || between.iter().any(|end| state.crashed.contains(end));
        if blocked {
            pumps.abort();
        }
        state.connections.retain(|(_, connection)| !connection.is_finished());
        state.connections.push((between, pumps.abort_handle()));
    }
}

/// Reads the dialler's name from the preamble. Also returns the bytes read, which must be forwarded.
async fn read_dialler(stream: &mut TcpStream) -> Option<(String, Vec<u8>)> {
    let mut read = Vec::new();
    loop {
        if stream.read_buf(&mut read).await.ok()? == 0 {
            return None;
        }
        let Some((length, rest)) = read.get(PREAMBLE_HEADER..).and_then(<[u8]>::split_first) else {
            continue;
        };
        if let Some(name) = rest.get(..usize::from(*length)) {
            return Some((String::from_utf8_lossy(name).into_owned(), read.clone()));
        }
    }
}

async fn pump(
    from: &mut OwnedReadHalf,
    to: &mut OwnedWriteHalf,
    mut frozen: watch::Receiver<BTreeSet<String>>,
    ends: &[String; 2],
) {
    let mut bytes = vec![0; 64 << 10];
    loop {
        let moves = frozen.wait_for(|frozen| !ends.iter().any(|end| frozen.contains(end)));
        if moves.await.is_err() {
            return;
        }
        let Ok(read @ 1..) = from.read(&mut bytes).await else { break };
        let moves = frozen.wait_for(|frozen| !ends.iter().any(|end| frozen.contains(end)));
        if moves.await.is_err() {
            return;
        }
        if to.write_all(&bytes[..read]).await.is_err() {
            break;
        }
    }
    let _ = to.shutdown().await;
}
