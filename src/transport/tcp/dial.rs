//! The tasks that dial an address or resolve a name. Each ends in bounded time and reports its result once.
//!
//! The results go to discovery.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::auth::{RefusalCause, Reject, Role};
use super::connection::{self, Authenticated};
use super::discovery::{Address, Outcome, Target};
use super::listener::{self, authenticate, refused};
use super::mesh::{Input, Mesh};
use super::network::{self, Opened};
use super::preamble::{self, Mode, Preamble, PreambleBody};
use crate::runtime::panics::{Panicked, catch_future};
use crate::transport::driver::{Event, TaskGuard};
use crate::types::NodeId;

const UNSPLIT_LIST: &str = "dial failed; lists of seeds are not split with build_with, \
                            so if this is one, pass its addresses to `seeds`";

/// Spawns the dial and lookup tasks of one run of the transport. `ours` is the identity that its handshakes claim.
#[derive(Clone)]
pub(super) struct Dialer {
    pub(super) mesh: Arc<Mesh>,
    pub(super) alive: TaskGuard,
    pub(super) ours: Preamble,
}

impl Dialer {
    /// Spawns a lookup of `name`. A failure or a timeout is reported as an empty answer.
    pub(super) fn resolve(&self, name: String) {
        let mesh = self.mesh.clone();
        self.spawn(async move {
            let limit = mesh.settings.limits.connect_timeout;
            let answer = match tokio::time::timeout(limit, mesh.settings.resolver.resolve(&name)).await {
                Ok(Ok(answer)) => {
                    mesh.failing_names.lock().handle_success(&name);
                    answer
                }
                Ok(Err(error)) => {
                    let me = &mesh.settings.node;
                    tracing::debug!(%me, name, %error, "name lookup failed");
                    let is_lasting = mesh.failing_names.lock().handle_failure(&name, mesh.driver.now());
                    if is_lasting && mesh.counters.should_log(&name, &error) {
                        tracing::warn!(%me, name, %error, "name lookup failed for a minute");
                    }
                    Vec::new()
                }
                Err(_) => Vec::new(),
            };
            Input::Resolved(name, answer)
        });
    }

    /// Spawns a dial of `target`, which reports its outcome to discovery.
    pub(super) fn dial(&self, target: Target) {
        let this = self.clone();
        self.spawn(async move {
            // A panic must become a result, because discovery does not dial an address again until it has one.
            let outcome = match catch_future(|| Box::pin(this.attempt(&target))).await {
                Ok(outcome) => outcome,
                Err(Panicked(text)) => {
                    this.mesh.counters.lock().failed_dials += 1;
                    let error = io::Error::other(text);
                    this.mesh.log_custom(&target.address.to_string(), &error, "dial panicked");
                    Outcome::Failed
                }
            };
            Input::Dialled(target.address, outcome)
        });
    }

    /// Runs `task` until the transport stops, and passes its result to discovery.
    fn spawn(&self, task: impl Future<Output = Input> + Send + 'static) {
        let mesh = self.mesh.clone();
        let alive = self.alive.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = mesh.driver.stopping() => {}
                result = task => mesh.push(result),
            }
            drop(alive);
        });
    }

    /// Connects to `target`, authenticates, and passes the connection on. Counts a failure, and tells the link driver
    /// of a refusal, so that a starting node can report why it has no peers.
    async fn attempt(&self, target: &Target) -> Outcome {
        let mesh = &self.mesh;
        let address = &target.address;
        mesh.counters.lock().dialled += 1;
        let stream = match self.connect(address).await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!(me = %mesh.settings.node, %address, %error, "connect failed");
                // No process listens at the address of a node that has stopped, or has yet to start.
                let is_closed = error.kind() == io::ErrorKind::ConnectionRefused;
                if self.is_unsplit_list(target) {
                    mesh.log_custom(&address.to_string(), &error, UNSPLIT_LIST);
                } else if !target.is_probe && !is_closed {
                    mesh.log_custom(&address.to_string(), &error, "dial failed");
                }
                mesh.counters.lock().failed_dials += 1;
                if let Some(node) = &target.node {
                    mesh.driver.dial_failed(node, is_closed);
                }
                return Outcome::Failed;
            }
        };
        let reject = match authenticate(mesh, Role::Dialer, &self.ours, stream).await {
            Ok(authenticated) => {
                let node = authenticated.peer.node.clone();
                self.open(authenticated);
                return Outcome::Answered(node);
            }
            Err(reject) => reject,
        };
        let peer =
            target.node.as_ref().map_or_else(|| address.to_string(), |node| format!("{node} at {address}"));
        // A probe of a load balancer may well meet this node or a backend that is stopping, so a failed probe counts as
        // a refusal only if the two ends are incompatible.
        if !target.is_probe || listener::is_refusal(&reject) {
            refused(mesh, &peer, &reject);
        }
        if reject == Reject::Itself {
            return Outcome::Answered(mesh.settings.node.clone());
        }
        mesh.counters.lock().failed_dials += 1;
        // On a broker, a dial to nobody succeeds, and only the handshake fails.
        if !listener::is_refusal(&reject) && self.is_unsplit_list(target) {
            mesh.log_custom(&address.to_string(), &io::Error::other(reject.to_string()), UNSPLIT_LIST);
        }
        if listener::is_refusal(&reject) {
            mesh.driver.push(Event::DialRefused { peer, reason: reject.to_string() });
        } else if reject == Reject::Closed && self.lacks_tls(address).await {
            let reason = "this node uses TLS, and the node at that address does not".to_owned();
            mesh.driver.push(Event::DialRefused { peer, reason });
        }
        Outcome::Failed
    }

    /// Returns `true` if the target looks like a list of seeds, and has never led to a node.
    fn is_unsplit_list(&self, target: &Target) -> bool {
        target.node.is_none() && !target.is_probe && self.mesh.settings.looks_like_list(&target.address)
    }

    /// Passes the connection to the link layer, unless the peer's process already has a link to this node. The link
    /// layer would ping the existing connection, and replace it if the reply were late.
    fn open(&self, authenticated: Authenticated) {
        let peer = &authenticated.peer;
        let is_linked = self.mesh.connection(&peer.node).is_some_and(|live| live.instance == peer.instance);
        if !is_linked {
            return connection::open(&self.mesh, &self.alive, Role::Dialer, authenticated);
        }
        let alive = self.alive.clone();
        tokio::spawn(async move {
            // Close gracefully and before the link layer's first packet, so that the peer neither counts
            // nor logs the close as a fault.
            listener::close_after(&[], (authenticated.reading, authenticated.writing)).await;
            drop(alive);
        });
    }

    async fn connect(&self, address: &Address) -> io::Result<Opened> {
        let settings = &self.mesh.settings;
        tokio::time::timeout(settings.limits.connect_timeout, network::connect(settings.custom(), address))
            .await?
    }

    /// Returns whether this node is starting with TLS, and a node without TLS listens at `address`.
    ///
    /// Such a node closes a TLS connection without a reply, as does a proxy that has no backend yet. Only the
    /// first is a refusal, so this sends a plaintext preamble that reveals nothing and belongs to no scope.
    async fn lacks_tls(&self, address: &Address) -> bool {
        let probe = async {
            let node = NodeId::new("tls-probe").ok()?;
            let preamble = Preamble { node, scope: String::new(), advertise: String::new(), instance: 0 };
            let body = PreambleBody { preamble, nonce: [0; 32], mode: Mode { secret: false, tls: true } };
            let Opened::Tcp(mut stream) = self.connect(address).await.ok()? else { return None };
            stream.write_all(&preamble::encode_preamble(&body).ok()?).await.ok()?;
            let mut bytes = bytes::BytesMut::new();
            loop {
                if let Some(message) = preamble::take(&mut bytes).ok()? {
                    return Some(message);
                }
                let read = stream.read_buf(&mut bytes).await.ok()?;
                if read == 0 {
                    return None;
                }
            }
        };
        let mesh = &self.mesh;
        if mesh.settings.tls.is_none() || !mesh.discovering.load(Ordering::Relaxed) {
            return false;
        }
        let reply = tokio::time::timeout(mesh.settings.limits.handshake_timeout, probe).await;
        // A node without TLS parses the preamble and refuses its empty scope (cluster name). A node with TLS refuses
        // any plaintext unparsed, with the cause `Mode`.
        matches!(reply, Ok(Some(preamble::HandshakeMessage::Refused { cause: RefusalCause::Scope, .. })))
    }
}
