//! Drains a connection's output into vectored writes.
//!
//! While the writer task sleeps, it lends its socket to the threads that produce output. Such a thread writes
//! a request or a response itself, because waking another thread takes longer than the write. A stream of frames
//! goes through the task, which gathers them into few writes.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use super::connection::Connection;
use super::mesh::Mesh;
use super::record::Batch;
use super::socket::WriteHalf;
use crate::bounded_yield::BoundedYield;
use crate::sync::Mutex;
use crate::transport::driver::{DirectWriter, TaskGuard, WriterStep};
use crate::transport::link::chunks::Chunk;
use crate::transport::link::{Links, Output, RawId, SessionSink};

/// The bytes taken from the link layer per write. This bounds the delay of a more urgent frame behind them.
const OUTPUT_BYTES: usize = 128 << 10;
/// The frames taken from the link layer per write.
const OUTPUT_PACKETS: usize = 1024;
/// Output within this time of the last write is part of a stream, and more is likely to follow.
const BUSY_THRESHOLD: Duration = Duration::from_micros(100);
/// After this time without a write, the connection is idle or its task is overdue.
const OVERDUE: Duration = Duration::from_millis(10);
/// A longer read or write probably holds several frames, which shows that the connection is under load.
const LONE_FRAME_BYTES: usize = 512;

struct Writer {
    mesh: Arc<Mesh>,
    connection: Arc<Connection>,
    /// The socket, while the task sleeps.
    lent: Mutex<Option<Socket>>,
}

struct Socket {
    io: WriteHalf,
    batch: Batch,
    /// True if the last [`Socket::fill`] left output in the link layer.
    has_more: bool,
    /// True once the link layer has closed the connection, which it reports only once.
    closed: bool,
    last_write: Instant,
    last_bytes: usize,
}

/// The writer task.
pub(super) async fn run(mesh: Arc<Mesh>, connection: Arc<Connection>, io: WriteHalf, _alive: TaskGuard) {
    let writer = Arc::new(Writer { mesh, connection, lent: Mutex::default() });
    // The application's socket is polled only by this task: it may need the runtime, or call the router.
    if writer.mesh.settings.custom().is_none() {
        let direct: Weak<Writer> = Arc::downgrade(&writer);
        writer.connection.handle.direct.get_or_init(|| direct);
    }
    let written = writer.connection.handle.until_expired(writer.write_all(Socket::new(io))).await;
    if let Some(Err(error)) = written {
        writer.mesh.log_broken(&writer.connection, &error, "write failed");
    }
}

/// Ends the connection, even if the socket panics. The reader gets time for data that the peer sent earlier.
impl Drop for Writer {
    fn drop(&mut self) {
        self.connection.handle.end_soon();
    }
}

impl Writer {
    async fn write_all(&self, mut socket: Socket) -> io::Result<()> {
        let (handle, mut yielder) = (&self.connection.handle, BoundedYield::new());
        loop {
            // Take the messages before polling the link but write them after its output, so that none
            // overtakes the packet that establishes the link.
            let messages = self.connection.take_messages();
            let step = self.fill(&mut socket);
            if step == WriterStep::Closed {
                self.mesh.forget(&self.connection);
            }
            if step == WriterStep::Later {
                self.connection.put_back(messages);
            } else {
                messages.into_iter().for_each(|message| socket.batch.message(message));
            }
            std::future::poll_fn(|cx| self.poll_write(&mut socket, cx)).await?;
            match step {
                WriterStep::More => {}
                // Half-close after the final records. The reader continues until the peer closes too: closing
                // with unread input would reset the connection and could discard those records.
                WriterStep::Closed => return socket.io.shutdown().await,
                WriterStep::Idle | WriterStep::Later => {
                    *self.lent.lock() = Some(socket);
                    handle.wake.notified().await;
                    let Some(returned) = self.lent.lock().take() else { return Ok(()) };
                    socket = returned;
                    if socket.last_write.elapsed() < BUSY_THRESHOLD {
                        // Other tasks are likely to queue more frames. Yield so that they share one write.
                        yielder.yield_now().await;
                    }
                }
            }
        }
    }

    fn fill(&self, socket: &mut Socket) -> WriterStep {
        let handle = &self.connection.handle;
        match socket.closed {
            true => WriterStep::Closed,
            false => self.mesh.driver.output(handle, |links| socket.fill(links, handle.raw)),
        }
    }

    /// Writes and flushes the batch.
    fn poll_write(&self, socket: &mut Socket, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !socket.batch.is_empty() {
            self.connection.read_since_write.store(0, Ordering::Relaxed);
            let io = Pin::new(&mut socket.io);
            let written = ready!(match socket.batch.contiguous() {
                Some(bytes) => io.poll_write(cx, bytes),
                None => {
                    let mut slices: Vec<IoSlice<'_>> = Vec::new();
                    socket.batch.slices(&mut slices);
                    io.poll_write_vectored(cx, &slices)
                }
            })?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.mesh.counters.written(written);
            socket.batch.written(written);
            (socket.last_write, socket.last_bytes) = (Instant::now(), written);
        }
        // TLS may have buffered the data.
        Pin::new(&mut socket.io).poll_flush(cx)
    }
}

impl DirectWriter for Writer {
    fn try_write(&self) -> bool {
        let Some(mut lent) = self.lent.try_lock() else { return false };
        let Some(socket) = lent.as_mut().filter(|socket| socket.batch.is_empty()) else { return false };
        let read = self.connection.read_since_write.load(Ordering::Relaxed);
        // Only the task writes discovery messages. It may have put some back, and waits for this wake-up.
        if !socket.should_write_now(read) || self.connection.has_messages() {
            return false;
        }
        match self.fill(socket) {
            WriterStep::Idle | WriterStep::Later => true,
            WriterStep::Closed => false,
            // The task continues a write that would block, and meets an error again.
            WriterStep::More => {
                let written = self.poll_write(socket, &mut Context::from_waker(Waker::noop()));
                matches!(written, Poll::Ready(Ok(()))) && !socket.has_more
            }
        }
    }
}

impl Socket {
    fn new(io: WriteHalf) -> Self {
        Self {
            io,
            batch: Batch::default(),
            has_more: false,
            closed: false,
            last_write: Instant::now(),
            last_bytes: 0,
        }
    }

    /// True if waiting for more output is unlikely to pay. `read` is the bytes received since the last write.
    fn should_write_now(&self, read: usize) -> bool {
        match read.max(self.last_bytes) <= LONE_FRAME_BYTES {
            true => read > 0 || self.last_write.elapsed() >= BUSY_THRESHOLD,
            false => self.last_write.elapsed() >= OVERDUE,
        }
    }

    /// Moves a bounded amount of output into the batch, most urgent first.
    fn fill(&mut self, links: &mut Links, raw: RawId) -> WriterStep {
        let mut sink = Sink { batch: &mut self.batch, bytes: 0, chunks: 0 };
        // Link control packets are few and precede the frames.
        while !links.write_session(raw, &mut sink) {
            match links.poll_output(raw, false) {
                Output::Packet(packet) => sink.batch.packet(packet),
                Output::Close => {
                    self.closed = true;
                    return WriterStep::Closed;
                }
                Output::Idle => break,
            }
        }
        self.has_more = sink.is_full();
        if self.batch.is_empty() { WriterStep::Idle } else { WriterStep::More }
    }
}

/// Adds the output for one write to a batch.
struct Sink<'a> {
    batch: &'a mut Batch,
    bytes: usize,
    chunks: usize,
}

impl Sink<'_> {
    fn is_full(&self) -> bool {
        self.bytes >= OUTPUT_BYTES || self.chunks >= OUTPUT_PACKETS
    }
}

impl SessionSink for Sink<'_> {
    fn control(&mut self, head: &[u8]) {
        self.batch.control(head);
    }

    fn chunk(&mut self, number: u64, chunk: &Chunk) -> bool {
        self.batch.chunk(number, chunk);
        (self.bytes, self.chunks) = (self.bytes + chunk.part.len(), self.chunks + 1);
        !self.is_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::driver::tests::no_inbound;
    use crate::transport::tcp::TcpTransport;
    use crate::types::NodeId;

    // Catches: a peer list that stays queued, so that the peer's start waits for all of `settle_within`
    #[tokio::test(start_paused = true)]
    async fn a_direct_write_leaves_no_discovery_message_behind() {
        let transport = TcpTransport::builder("a").listen("127.0.0.1:0").build().unwrap();
        let (mesh, _alive) = transport.begin(no_inbound()).unwrap();
        let connection = mesh
            .open(NodeId::new("b").unwrap(), std::net::SocketAddr::from(([127, 0, 0, 1], 2)).into(), false)
            .unwrap();
        let lent = Mutex::new(Some(Socket::new(Box::new(tokio::io::sink()))));
        let writer = Writer { mesh, connection: connection.clone(), lent };
        tokio::time::advance(OVERDUE).await;
        assert!(writer.try_write());
        tokio::time::advance(OVERDUE).await;
        connection.put_back(["peers".into()].into());
        assert!(!writer.try_write(), "the task must be woken");
    }
}
