//! The state that the tasks of one running TCP transport share: the link driver, the authenticated
//! connections, and the queue of inputs for discovery.
//!
//! Discovery exchanges its peer lists over the same connections as the link layer.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::builder::Settings;
use super::connection::Connection;
use super::discovery::{Address, MemberInfo, Outcome};
use super::failing_names::FailingNames;
use super::load::NodeLoad;
use super::stats::Counters;
use crate::runtime::sync::Mutex;
use crate::transport::driver::LinkDriver;
use crate::transport::link::RawId;
use crate::types::{NodeId, VecMap};

/// The number of queued inputs above which discovery messages are dropped and counted.
const MAX_INPUTS: usize = 1024;

/// An input for discovery.
#[derive(Debug)]
pub(super) enum Input {
    /// A connection to the named peer has closed.
    Closed(NodeId),
    /// The named peer has sent a discovery message.
    Message(NodeId, Bytes),
    /// A dial has ended.
    Dialled(Address, Outcome),
    /// A name lookup has ended. It has failed if there are no addresses.
    Resolved(String, Vec<SocketAddr>),
    /// The application has reported why the network is down, or with `None` that it is up.
    Reported(Option<String>),
}

/// The state shared by the transport's tasks.
pub(super) struct Mesh {
    pub(super) driver: LinkDriver,
    pub(super) settings: Arc<Settings>,
    pub(super) counters: Arc<Counters>,
    pub(super) load: NodeLoad,
    /// The connections that the link layer has not closed yet.
    pub(super) connections: Mutex<VecMap<RawId, Arc<Connection>>>,
    pub(super) inputs: Mutex<Vec<Input>>,
    /// The members known to discovery.
    pub(super) members: Mutex<Arc<[MemberInfo]>>,
    pub(super) failing_names: Mutex<FailingNames>,
    /// The address to which the TCP listener is bound.
    pub(super) local: OnceLock<SocketAddr>,
    /// True until the starting node has finished its initial search for peers.
    pub(super) discovering: AtomicBool,
}

impl AsRef<LinkDriver> for Mesh {
    fn as_ref(&self) -> &LinkDriver {
        &self.driver
    }
}

impl Mesh {
    pub(super) fn new(driver: LinkDriver, settings: Arc<Settings>, counters: Arc<Counters>) -> Self {
        Self {
            driver,
            settings,
            counters,
            load: NodeLoad::default(),
            connections: Mutex::default(),
            inputs: Mutex::default(),
            members: Mutex::default(),
            failing_names: Mutex::default(),
            local: OnceLock::new(),
            discovering: AtomicBool::new(true),
        }
    }

    /// Queues an input for discovery. Only peers' messages need a limit, because each other input comes from the
    /// application, or ends a dial, a lookup or a connection, and those are bounded.
    pub(super) fn push(&self, input: Input) {
        {
            let mut inputs = self.inputs.lock();
            if matches!(input, Input::Message(..)) && inputs.len() >= MAX_INPUTS {
                self.counters.lock().dropped_messages += 1;
                return;
            }
            inputs.push(input);
        }
        self.driver.waker().notify_one();
    }

    /// Registers a connection that has authenticated as `node`. Returns `None` at the connection limit.
    pub(super) fn open(
        &self,
        node: NodeId,
        instance: u64,
        advertise: Address,
        dialled: bool,
    ) -> Option<Arc<Connection>> {
        let handle = self.driver.open(Some(node.clone()), dialled, self.settings.limits.connections)?;
        let connection = Arc::new(Connection::new(handle, node, instance, advertise));
        self.connections.lock().insert(connection.handle.raw, connection.clone());
        Some(connection)
    }

    /// Removes a connection that is closing, so that its node can be dialled again.
    pub(super) fn forget(&self, connection: &Connection) {
        if self.connections.lock().remove(&connection.handle.raw).is_some() {
            self.push(Input::Closed(connection.node.clone()));
        }
    }

    /// Returns the connection that carries the session with `node`.
    pub(super) fn connection(&self, node: &NodeId) -> Option<Arc<Connection>> {
        let raw = self.driver.links(|links| links.connection(node))?;
        self.connections.lock().get(&raw).cloned()
    }

    /// Logs an error of a network that the application supplies in place of TCP, once per peer and cause. TCP's errors
    /// are only counted.
    pub(super) fn log_custom(&self, peer: &str, error: &io::Error, what: &str) {
        if self.settings.custom().is_some() && self.counters.should_log(peer, error) {
            tracing::warn!(me = %self.settings.node, peer, %error, "{what}; repeats are not logged");
        }
    }

    /// Logs a failed read or write like [`Mesh::log_custom`], unless the connection was closing anyway.
    pub(super) fn log_broken(&self, connection: &Connection, error: &io::Error, what: &str) {
        if self.connections.lock().contains_key(&connection.handle.raw) {
            self.log_custom(connection.node.as_str(), error, what);
        }
    }

    /// Queues a discovery message for `node`. The message is lost if there is no connection.
    pub(super) fn tell(&self, node: &NodeId, message: Bytes) {
        let Some(connection) = self.connection(node) else { return };
        let is_queued = connection.queue_message(message);
        if !is_queued {
            self.counters.lock().dropped_messages += 1;
        }
    }
}
