//! The reader and writer tasks of an authenticated connection.
//!
//! The reader decodes records and waits until the mesh has handled them, which applies backpressure to the
//! peer. The writer drains the link's output into vectored writes. Both tasks end by a shared deadline, which
//! is set when the connection starts to close and can only move earlier.

use std::collections::VecDeque;
use std::fmt::Display;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::mesh::{Mesh, Read, TaskGuard, WriterStep};
use super::record::{self, Batch, Record};
use crate::bounded_yield::BoundedYield;
use crate::sync::Mutex;
use crate::transport::link::RawId;
use crate::types::NodeId;

/// Minimum free space in the buffer before each read, in bytes.
const READ_SIZE: usize = 64 << 10;
/// Maximum space reserved per read, so that a length prefix alone cannot cause a large allocation.
const MAX_RESERVE: usize = 1 << 20;
/// Time allowed for a closing connection to write its remaining output and for the peer to close its side.
const LINGER: Duration = Duration::from_secs(1);
/// A writer that was idle for less than this is considered busy, and yields before it writes again so that
/// more frames share the write.
const BUSY_THRESHOLD: Duration = Duration::from_micros(100);
/// Maximum number of queued discovery messages. Further ones are dropped and counted.
const MAX_MESSAGES: usize = 256;

pub(super) type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
pub(super) type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// The state that an authenticated connection's two tasks share with the mesh.
pub(super) struct Connection {
    pub(super) raw: RawId,
    pub(super) node: NodeId,
    /// The address that the peer advertises.
    pub(super) advertise: SocketAddr,
    /// Wakes the writer.
    pub(super) wake: Notify,
    /// True if the writer was woken for link output and has not polled since. Accessed only under the mesh's
    /// lock.
    pub(super) woken: AtomicBool,
    messages: Mutex<VecDeque<Bytes>>,
    /// The time by which both tasks must end; `None` until the connection starts to close.
    deadline: watch::Sender<Option<Instant>>,
}

impl Connection {
    pub(super) fn new(raw: RawId, node: NodeId, advertise: SocketAddr) -> Self {
        Self {
            raw,
            node,
            advertise,
            wake: Notify::new(),
            woken: AtomicBool::new(false),
            messages: Mutex::default(),
            deadline: watch::Sender::new(None),
        }
    }

    /// Starts a graceful close: the tasks end when they are done, or after [`LINGER`].
    pub(super) fn end_soon(&self) {
        self.end_at(Instant::now() + LINGER);
    }

    pub(super) fn end_now(&self) {
        self.end_at(Instant::now());
    }

    fn end_at(&self, at: Instant) {
        self.deadline.send_if_modified(|deadline| {
            let earlier = deadline.is_none_or(|there| at < there);
            if earlier {
                *deadline = Some(at);
            }
            earlier
        });
    }

    /// Queues a discovery message. Returns `false`, dropping it, if the queue is full.
    pub(super) fn queue_message(&self, message: Bytes) -> bool {
        let mut messages = self.messages.lock();
        let has_capacity = messages.len() < MAX_MESSAGES;
        if has_capacity {
            messages.push_back(message);
        }
        drop(messages);
        self.wake.notify_one();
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

/// Completes when the connection's deadline has passed.
async fn deadline_passed(deadline: &mut watch::Receiver<Option<Instant>>) {
    loop {
        let at = *deadline.borrow_and_update();
        let changed = match at {
            Some(at) => tokio::time::timeout_at(at, deadline.changed()).await,
            None => Ok(deadline.changed().await),
        };
        match changed {
            // the deadline has passed, or the connection was dropped
            Err(_) | Ok(Err(_)) => return,
            Ok(Ok(())) => {}
        }
    }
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
        self.mesh.closed(&self.connection);
    }
}

impl Reader {
    async fn run(mut self) {
        let mut deadline = self.connection.deadline.subscribe();
        let mut read = Read::default();
        loop {
            // decode before the first read too: the handshake may have read past its last message
            if let Err(error) = self.decode(&mut read) {
                self.mesh.counters.malformed();
                self.log(&error);
                return;
            }
            if !read.packets.is_empty() || !read.messages.is_empty() {
                self.mesh.received(&self.connection, &mut read).await;
            }
            let more = record::missing(&self.buffer).clamp(READ_SIZE, MAX_RESERVE);
            self.buffer.reserve(more);
            let result = tokio::select! {
                biased;
                result = self.io.read_buf(&mut self.buffer) => result,
                () = deadline_passed(&mut deadline) => return,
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
                Record::Message(message) => read.messages.push_back(message),
                Record::Unknown => {
                    self.mesh.counters.unknown_record();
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
        let mut deadline = self.connection.deadline.subscribe();
        if self.write_all(&mut deadline).await.is_err() {
            // give the reader time for data that the peer sent before the failure
            self.connection.end_soon();
        }
    }

    async fn write_all(&mut self, deadline: &mut watch::Receiver<Option<Instant>>) -> io::Result<()> {
        let mut batch = Batch::default();
        let mut yielder = BoundedYield::new();
        loop {
            // take the messages before polling the link but write them after its output, so that none
            // overtakes the packet that establishes the link
            let messages = std::mem::take(&mut *self.connection.messages.lock());
            let polled = self.mesh.output(&self.connection, &mut batch);
            if polled == WriterStep::Later {
                self.connection.put_back(messages);
            } else {
                messages.into_iter().for_each(|message| batch.message(message));
            }
            self.write(&mut batch, deadline).await?;
            match polled {
                WriterStep::More => {}
                WriterStep::Closed => {
                    // half-close after the final records. The reader continues until the peer closes too:
                    // closing with unread input would reset the connection and could discard those records
                    return tokio::select! {
                        biased;
                        done = self.io.shutdown() => done,
                        () = deadline_passed(deadline) => Err(io::ErrorKind::TimedOut.into()),
                    };
                }
                WriterStep::Idle | WriterStep::Later => {
                    let rest = Instant::now();
                    tokio::select! {
                        biased;
                        () = self.connection.wake.notified() => {}
                        () = deadline_passed(deadline) => return Ok(()),
                    }
                    if rest.elapsed() < BUSY_THRESHOLD {
                        // other tasks are likely to queue more frames; yield so that they share one write
                        yielder.yield_now().await;
                    }
                }
            }
        }
    }

    async fn write(
        &mut self,
        batch: &mut Batch,
        deadline: &mut watch::Receiver<Option<Instant>>,
    ) -> io::Result<()> {
        while !batch.is_empty() {
            let mut slices: Vec<IoSlice<'_>> = Vec::new();
            batch.slices(&mut slices);
            let written = tokio::select! {
                biased;
                written = self.io.write_vectored(&slices) => written?,
                () = deadline_passed(deadline) => return Err(io::ErrorKind::TimedOut.into()),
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
            () = deadline_passed(deadline) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}
