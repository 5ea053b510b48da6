//! The reader and writer tasks of an authenticated connection.
//!
//! The reader decodes records and waits until the driver has handled them, which applies backpressure to the
//! peer. The writer drains the link's output into vectored writes. Both tasks end by the deadline of the
//! connection's [`RawHandle`].

use std::collections::VecDeque;
use std::fmt::Display;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use super::mesh::{Input, Mesh};
use super::record::{self, Batch, Record};
use crate::bounded_yield::BoundedYield;
use crate::sync::Mutex;
use crate::transport::driver::{RawHandle, TaskGuard, WriterStep};
use crate::transport::link::{Links, Output, Packet, RawId};
use crate::types::NodeId;

/// Minimum free space in the buffer before each read, in bytes.
const READ_SIZE: usize = 64 << 10;
/// Maximum space reserved per read, so that a length prefix alone cannot cause a large allocation.
const MAX_RESERVE: usize = 1 << 20;
/// The bytes taken from the link layer per write. This bounds the delay of a more urgent frame behind them.
const OUTPUT_BYTES: usize = 128 << 10;
/// The frames taken from the link layer per write.
const OUTPUT_PACKETS: usize = 1024;
/// A writer that was idle for less than this is considered busy, and yields before it writes again so that
/// more frames share the write.
const BUSY_THRESHOLD: Duration = Duration::from_micros(100);
/// Maximum number of queued discovery messages. Further ones are dropped and counted.
const MAX_MESSAGES: usize = 256;

pub(super) type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
pub(super) type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// The state that an authenticated connection's two tasks share with the mesh.
pub(super) struct Connection {
    pub(super) handle: Arc<RawHandle>,
    pub(super) node: NodeId,
    /// The address that the peer advertises.
    pub(super) advertise: SocketAddr,
    messages: Mutex<VecDeque<Bytes>>,
}

impl Connection {
    pub(super) fn new(handle: Arc<RawHandle>, node: NodeId, advertise: SocketAddr) -> Self {
        Self { handle, node, advertise, messages: Mutex::default() }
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

    fn put_back(&self, mut earlier: VecDeque<Bytes>) {
        let mut messages = self.messages.lock();
        earlier.append(&mut messages);
        *messages = earlier;
    }
}

/// Spawns the reader and the writer. `rest` holds the bytes that were read beyond the handshake.
pub(super) fn spawn(
    mesh: &Arc<Mesh>,
    alive: &TaskGuard,
    connection: &Arc<Connection>,
    io: (ReadHalf, WriteHalf),
    rest: BytesMut,
) {
    let reader = Reader { mesh: mesh.clone(), connection: connection.clone(), io: io.0, buffer: rest };
    let writer = Writer { mesh: mesh.clone(), connection: connection.clone(), io: io.1 };
    let reading = alive.clone();
    tokio::spawn(async move {
        reader.run().await;
        drop(reading);
    });
    let writing = alive.clone();
    tokio::spawn(async move {
        writer.run().await;
        drop(writing);
    });
}

/// The records decoded from one read.
#[derive(Debug, Default)]
struct Read {
    packets: Vec<Packet>,
    messages: Vec<Bytes>,
}

struct Reader {
    mesh: Arc<Mesh>,
    connection: Arc<Connection>,
    io: ReadHalf,
    buffer: BytesMut,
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
        let mut read = Read::default();
        loop {
            // decode before the first read too: the handshake may have read past its last message
            if let Err(error) = self.decode(&mut read) {
                self.mesh.counters.lock().malformed += 1;
                self.log(&error);
                return;
            }
            if !read.packets.is_empty() {
                let (raw, packets) = (self.connection.handle.raw, read.packets.drain(..));
                self.mesh
                    .driver
                    .input(|links, now| packets.for_each(|p| links.handle_packet(raw, p, now)))
                    .await;
            }
            // after the packets' effects: a link's first messages often arrive in the same read as the packet
            // that completes its handshake
            for message in read.messages.drain(..) {
                self.mesh.push(Input::Message(self.connection.node.clone(), message));
            }
            let more = record::missing(&self.buffer).clamp(READ_SIZE, MAX_RESERVE);
            self.buffer.reserve(more);
            let result = tokio::select! {
                biased;
                result = self.io.read_buf(&mut self.buffer) => result,
                () = self.connection.handle.expired() => return,
            };
            match result {
                Ok(0) | Err(_) => return,
                Ok(bytes) => self.mesh.counters.read(bytes),
            }
        }
    }

    fn decode(&mut self, read: &mut Read) -> Result<(), record::Malformed> {
        let max_frame = self.mesh.settings.link.max_frame;
        let mut whole = record::split_whole(&mut self.buffer, max_frame)?;
        while let Some(record) = record::decode(&mut whole)? {
            match record {
                Record::Packet(packet) => read.packets.push(packet),
                Record::Message(message) => read.messages.push(message),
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
        let (mesh, node) = (&self.mesh, &self.connection.node);
        if mesh.counters.should_log(node.as_str(), error) {
            let me = &mesh.settings.node;
            tracing::warn!(%me, %node, %error, "unexpected input from a peer; repeats are only counted");
        }
    }
}

struct Writer {
    mesh: Arc<Mesh>,
    connection: Arc<Connection>,
    io: WriteHalf,
}

impl Writer {
    async fn run(mut self) {
        if self.write_all().await.is_err() {
            // give the reader time for data that the peer sent before the failure
            self.connection.handle.end_soon();
        }
    }

    async fn write_all(&mut self) -> io::Result<()> {
        let mut batch = Batch::default();
        let mut yielder = BoundedYield::new();
        loop {
            // take the messages before polling the link but write them after its output, so that none
            // overtakes the packet that establishes the link
            let messages = std::mem::take(&mut *self.connection.messages.lock());
            let handle = &self.connection.handle;
            let polled = self.mesh.driver.output(handle, |links| take(links, handle.raw, &mut batch));
            if polled == WriterStep::Closed {
                self.mesh.forget(&self.connection);
            }
            if polled == WriterStep::Later {
                self.connection.put_back(messages);
            } else {
                messages.into_iter().for_each(|message| batch.message(message));
            }
            self.write(&mut batch).await?;
            match polled {
                WriterStep::More => {}
                WriterStep::Closed => {
                    // half-close after the final records. The reader continues until the peer closes too:
                    // closing with unread input would reset the connection and could discard those records
                    return tokio::select! {
                        biased;
                        done = self.io.shutdown() => done,
                        () = self.connection.handle.expired() => Err(io::ErrorKind::TimedOut.into()),
                    };
                }
                WriterStep::Idle | WriterStep::Later => {
                    let rest = Instant::now();
                    tokio::select! {
                        biased;
                        () = self.connection.handle.wake.notified() => {}
                        () = self.connection.handle.expired() => return Ok(()),
                    }
                    if rest.elapsed() < BUSY_THRESHOLD {
                        // other tasks are likely to queue more frames; yield so that they share one write
                        yielder.yield_now().await;
                    }
                }
            }
        }
    }

    async fn write(&mut self, batch: &mut Batch) -> io::Result<()> {
        while !batch.is_empty() {
            let mut slices: Vec<IoSlice<'_>> = Vec::new();
            batch.slices(&mut slices);
            let written = tokio::select! {
                biased;
                written = self.io.write_vectored(&slices) => written?,
                () = self.connection.handle.expired() => return Err(io::ErrorKind::TimedOut.into()),
            };
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.mesh.counters.written(written);
            batch.written(written);
        }
        // TLS may have buffered the data
        tokio::select! {
            biased;
            flushed = self.io.flush() => flushed,
            () = self.connection.handle.expired() => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

/// Moves a bounded amount of output into `into`, most urgent first.
fn take(links: &mut Links, raw: RawId, into: &mut Batch) -> WriterStep {
    // link control packets are few and precede the frames
    loop {
        match links.poll_output(raw, false) {
            Output::Packet(packet) => into.packet(packet),
            Output::Close => return WriterStep::Closed,
            Output::Idle => break,
        }
    }
    let (mut bytes, mut count) = (0, 0);
    links.poll_chunks(raw, |number, chunk| {
        into.chunk(number, chunk);
        bytes += chunk.part.len();
        count += 1;
        bytes < OUTPUT_BYTES && count < OUTPUT_PACKETS
    });
    if into.is_empty() { WriterStep::Idle } else { WriterStep::More }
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
        let connection = mesh.open(NodeId::new("b").unwrap(), "127.0.0.1:2".parse().unwrap(), false).unwrap();
        let taken = (0..1000).filter(|_| connection.queue_message("m".into())).count();
        assert_eq!(taken, 256);
    }
}
