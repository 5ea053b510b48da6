//! An authenticated connection, and its reader task.
//!
//! The reader decodes records and waits until the driver has handled them, which applies backpressure to the
//! peer. It ends, like the [writer](super::writer), by the deadline of the connection's [`RawHandle`].

use std::collections::VecDeque;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use tokio::io::AsyncReadExt;

use super::auth::{RefusalCause, Role};
use super::discovery::Address;
use super::mesh::{Input, Mesh};
use super::preamble::Preamble;
use super::record::{self, Record};
use super::socket::{ReadHalf, WriteHalf};
use super::writer;
use crate::runtime::sync::Mutex;
use crate::transport::driver::{RawHandle, TaskGuard};
use crate::transport::link::Packet;
use crate::types::NodeId;

/// The space that is reserved in the buffer when less than half as much is free, in bytes.
const READ_SIZE: usize = 64 << 10;
/// Maximum space reserved per read, so that a length prefix alone cannot cause a large allocation.
const MAX_RESERVE: usize = 1 << 20;
/// Maximum number of queued discovery messages. Further ones are dropped and counted.
const MAX_MESSAGES: usize = 256;

/// The state that an authenticated connection's two tasks share with the mesh.
pub(super) struct Connection {
    pub(super) handle: Arc<RawHandle>,
    pub(super) node: NodeId,
    /// A random number that the peer chose when it started. It tells two processes with one name apart.
    pub(super) instance: u64,
    /// The address that the peer advertises.
    pub(super) advertise: Address,
    messages: Mutex<VecDeque<Bytes>>,
    /// The bytes received since the last write. The writer uses this to tell a lone response from a stream of frames.
    pub(super) read_since_write: AtomicUsize,
}

impl Connection {
    pub(super) fn new(handle: Arc<RawHandle>, node: NodeId, instance: u64, advertise: Address) -> Self {
        Self {
            handle,
            node,
            instance,
            advertise,
            messages: Mutex::default(),
            read_since_write: AtomicUsize::new(0),
        }
    }

    /// Queues a discovery message. Returns `false`, dropping it, if the queue is full.
    pub(super) fn queue_message(&self, message: Bytes) -> bool {
        let mut messages = self.messages.lock();
        let has_capacity = messages.len() < MAX_MESSAGES;
        if has_capacity {
            messages.push_back(message);
        }
        drop(messages);
        self.handle.wake.notify_one();
        has_capacity
    }

    pub(super) fn has_messages(&self) -> bool {
        !self.messages.lock().is_empty()
    }

    pub(super) fn take_messages(&self) -> VecDeque<Bytes> {
        std::mem::take(&mut *self.messages.lock())
    }

    /// Puts messages that could not be written yet back at the front of the queue.
    pub(super) fn put_back(&self, mut earlier: VecDeque<Bytes>) {
        let mut messages = self.messages.lock();
        earlier.append(&mut messages);
        *messages = earlier;
    }
}

/// An authenticated stream, and the bytes that were read beyond the handshake.
pub(super) struct Authenticated {
    pub(super) peer: Preamble,
    pub(super) reading: ReadHalf,
    pub(super) writing: WriteHalf,
    pub(super) rest: BytesMut,
}

/// Registers the connection with the mesh and spawns its reader and writer. At the connection limit, closes
/// it and counts a refusal.
pub(super) fn open(mesh: &Arc<Mesh>, alive: &TaskGuard, role: Role, authenticated: Authenticated) {
    #[cfg(feature = "conformance")]
    let Some(authenticated) = super::injection::intercept(&mesh.settings, authenticated) else { return };
    let Authenticated { peer, reading: io, writing, rest: buffer } = authenticated;
    // discovery ignores the unspecified address, so an unparsable one is never dialled or passed on
    let nowhere = SocketAddr::from(([0, 0, 0, 0], 0));
    let advertise = match mesh.settings.custom() {
        Some(_) => Address::Text(peer.advertise.into()),
        None => peer.advertise.parse().unwrap_or(nowhere).into(),
    };
    let Some(connection) = mesh.open(peer.node, peer.instance, advertise, role == Role::Dialer) else {
        return mesh.counters.refused(RefusalCause::TooMany);
    };
    let writer = writer::run(mesh.clone(), connection.clone(), writing, alive.clone());
    tokio::spawn(Reader { mesh: mesh.clone(), connection, io, buffer, _alive: alive.clone() }.run());
    tokio::spawn(writer);
}

struct Reader {
    mesh: Arc<Mesh>,
    connection: Arc<Connection>,
    io: ReadHalf,
    buffer: BytesMut,
    /// Dropped last, so that a shutdown returns after the socket is gone.
    _alive: TaskGuard,
}

/// Reports the connection as closed, even if the task is aborted or a receiver callback panics.
impl Drop for Reader {
    fn drop(&mut self) {
        self.mesh.driver.closed(&self.connection.handle);
        self.mesh.forget(&self.connection);
    }
}

impl Reader {
    async fn run(mut self) {
        let handle = self.connection.handle.clone();
        handle.until_expired(self.read_all()).await;
    }

    /// Reads and dispatches records until the stream ends, fails or is malformed.
    async fn read_all(&mut self) {
        let mut packets = Vec::new();
        let mut frames = Vec::new();
        let mut messages = Vec::new();
        loop {
            // decode before the first read too: the handshake may have read past its last message
            if let Err(error) = self.decode(&mut packets, &mut messages) {
                self.mesh.counters.lock().malformed += 1;
                self.log(&error);
                return;
            }
            if !packets.is_empty() {
                self.mesh.load.record_read(packets.len());
                self.mesh.driver.receive(&self.connection.handle, &mut packets, &mut frames).await;
            }
            // Pass on discovery's messages only after the driver has handled the packets. Discovery ignores the peer
            // list of an unlinked node, and that list often arrives in the same read as the packet that completes the
            // link's handshake.
            if !messages.is_empty() {
                for message in messages.drain(..) {
                    self.mesh.push(Input::Message(self.connection.node.clone(), message));
                }
            }
            let missing = record::missing(&self.buffer).min(MAX_RESERVE);
            if self.buffer.capacity() - self.buffer.len() < missing.max(READ_SIZE / 2) {
                self.buffer.reserve(missing.max(READ_SIZE));
            }
            let result = self.io.read_buf(&mut self.buffer).await;
            if let Err(error) = &result {
                self.mesh.log_broken(&self.connection, error, "read failed");
            }
            let Ok(bytes @ 1..) = result else { return };
            self.mesh.counters.read(bytes);
            self.connection.read_since_write.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Moves the complete records in the buffer into `packets` and `messages`. Skips and counts unknown kinds.
    fn decode(
        &mut self,
        packets: &mut Vec<Packet>,
        messages: &mut Vec<Bytes>,
    ) -> Result<(), record::Malformed> {
        let max_frame = self.mesh.settings.link.max_frame;
        let mut whole = record::split_whole(&mut self.buffer, max_frame)?;
        while let Some(record) = record::decode(&mut whole)? {
            match record {
                Record::Packet(packet) => packets.push(packet),
                Record::Message(message) => messages.push(message),
                Record::Unknown => {
                    self.mesh.counters.lock().unknown_records += 1;
                    self.log(&"a record of an unknown kind");
                }
            }
        }
        Ok(())
    }

    /// Logs invalid input once per peer and cause.
    fn log(&self, error: &dyn Display) {
        let mesh = &self.mesh;
        let node = &self.connection.node;
        if mesh.counters.should_log(node.as_str(), error) {
            let me = &mesh.settings.node;
            tracing::warn!(%me, %node, %error, "unexpected input from a peer; repeats are only counted");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::transport::driver::tests::no_inbound;
    use crate::transport::tcp::TcpTransport;
    use crate::types::NodeId;

    #[tokio::test]
    async fn unwritten_messages_are_bounded() {
        let transport = TcpTransport::builder("a").listen("127.0.0.1:0").build().unwrap();
        let (mesh, _alive) = transport.begin(no_inbound()).unwrap();
        let connection = mesh
            .open(NodeId::new("b").unwrap(), 1, std::net::SocketAddr::from(([127, 0, 0, 1], 2)).into(), false)
            .unwrap();
        let taken = (0..1000).filter(|_| connection.queue_message("m".into())).count();
        assert_eq!(taken, 256);
    }
}
