//! [`SocketHarness`]: the harness for transports from `TcpBuilder::build_with`.

mod faults;
mod valve;

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::{Harness, Unsupported, patient_links};
use crate::driver::random_seed;
use crate::runtime::sync::Mutex;
use crate::transport::Transport;
use crate::transport::link::LinkConfig;
use crate::transport::tcp::{DiscoveryOptions, Secret, TcpBuilder, TcpLimits, TcpTransport};
use faults::Faults;

/// A kind of socket for [`SocketHarness`] to test. Each test creates a value of its own with `Default`.
pub trait SocketNetwork: Default + Send + Sync + 'static {
    /// Listens at a new address, and finishes `node` with [`advertise`](TcpBuilder::advertise) and
    /// [`build_with`](TcpBuilder::build_with).
    ///
    /// `node` already has its name, seeds, secret and timeouts. Tests run concurrently and restart their nodes, so each
    /// call needs another address. `id` is a random word of letters and digits from which to make one, such as a path
    /// or a broker's subject.
    ///
    /// # Errors
    /// An error fails the test.
    fn build(
        &self,
        node: TcpBuilder,
        id: &str,
    ) -> impl Future<Output = Result<TcpTransport, Box<dyn Error>>> + Send;
}

/// A [`Harness`] with every fault, for a transport from [`TcpBuilder::build_with`].
///
/// Implement [`SocketNetwork`], and write `transport_conformance!(SocketHarness<YourNetwork>);`. The
/// [guide](crate::guide::own_transport#testing-a-transport) has an example.
///
/// The harness breaks or stalls your sockets after their handshake. A cut or a crash also ends the affected sessions at
/// once, so no rule depends on a short timeout. Only [`duplicate_identity`](super::duplicate_identity) is skipped,
/// because on such a transport the later of two nodes with one name takes it over.
pub struct SocketHarness<N> {
    network: N,
    faults: Arc<Faults>,
    /// The latest transport of each node.
    nodes: Mutex<BTreeMap<String, Built>>,
}

struct Built {
    address: String,
    transport: Arc<TcpTransport>,
}

impl<N> fmt::Debug for SocketHarness<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SocketHarness").finish_non_exhaustive()
    }
}

impl<N: SocketNetwork> SocketHarness<N> {
    async fn build(&self, node: &str) -> Result<Built, Box<dyn Error>> {
        let builder = patient_builder(node)?.seeds(self.running_addresses());
        let id = format!("muster{:016x}", random_seed());
        let transport = self.network.build(builder, &id).await?;
        let faults = self.faults.clone();
        let name = node.to_owned();
        let address =
            transport.intercept(Box::new(move |peer, socket| faults.admit(&name, peer.as_str(), socket)));
        let address = address.ok_or("the transport must come from `build_with`")?;
        Ok(Built { address, transport: Arc::new(transport) })
    }

    /// Returns the seeds for a new node. A node that is not running would keep its dials waiting.
    fn running_addresses(&self) -> Vec<String> {
        let nodes = self.nodes.lock();
        let running = nodes.values().filter(|node| node.transport.is_running());
        running.map(|node| node.address.clone()).collect()
    }

    fn end_session(&self, node: &str, peer: &str) {
        if let Some(node) = self.nodes.lock().get(node) {
            node.transport.end_session(peer);
        }
    }
}

/// Returns a builder whose timeouts a busy machine does not reach, and which redials soon after a fault.
fn patient_builder(node: &str) -> Result<TcpBuilder, Box<dyn Error>> {
    let timeout = Duration::from_secs(60);
    let link = LinkConfig { reconnect_grace: timeout, ..patient_links() };
    let limits = TcpLimits { handshake_timeout: timeout, connect_timeout: timeout, ..TcpLimits::default() };
    let discovery = DiscoveryOptions {
        redial_cap: Duration::from_millis(400),
        settle_within: timeout / 4,
        ..DiscoveryOptions::default()
    };
    let secret = Secret::new("the secret of the conformance suite")?;
    Ok(TcpTransport::builder(node).secret(secret).link(link).limits(limits).discovery(discovery))
}

#[async_trait]
impl<N: SocketNetwork> Harness for SocketHarness<N> {
    async fn new() -> Self {
        Self { network: N::default(), faults: Arc::default(), nodes: Mutex::default() }
    }

    #[expect(clippy::panic, reason = "this method can fail a test in no other way")]
    async fn transport(&self, node: &str) -> Arc<dyn Transport> {
        let built = self.build(node).await;
        let built =
            built.unwrap_or_else(|error| panic!("the transport of {node} could not be built: {error}"));
        let transport = built.transport.clone();
        self.nodes.lock().insert(node.to_owned(), built);
        transport
    }

    fn peers(&self) -> usize {
        8
    }

    fn refuses_duplicates(&self) -> bool {
        false
    }

    async fn blip(&self, a: &str, b: &str) -> Result<(), Unsupported> {
        self.faults.blip(a, b);
        Ok(())
    }

    async fn cut(&self, a: &str, b: &str) -> Result<(), Unsupported> {
        self.faults.cut(a, b);
        self.end_session(a, b);
        self.end_session(b, a);
        Ok(())
    }

    async fn cut_seen_by(&self, a: &str, b: &str) -> Result<(), Unsupported> {
        self.faults.cut_seen_by(a, b);
        self.end_session(a, b);
        Ok(())
    }

    async fn heal(&self, a: &str, b: &str) -> Result<(), Unsupported> {
        self.faults.heal(a, b);
        Ok(())
    }

    async fn crash(&self, node: &str) -> Result<(), Unsupported> {
        let crashed = self.nodes.lock().remove(node);
        if let Some(crashed) = crashed {
            crashed.transport.abort().await;
        }
        for other in self.nodes.lock().values() {
            other.transport.end_session(node);
        }
        Ok(())
    }

    async fn freeze(&self, node: &str) -> Result<(), Unsupported> {
        self.faults.freeze(node);
        Ok(())
    }

    async fn thaw(&self, node: &str) -> Result<(), Unsupported> {
        self.faults.thaw(node);
        Ok(())
    }
}
