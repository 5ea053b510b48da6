//! Drains a connection's output into vectored writes.
//!
//! While the writer task sleeps, it lends its socket to the threads that produce output. Such a thread writes
//! a request or a response itself, because waking another thread takes longer than the write. A stream of frames
//! goes through the task, which gathers them into few writes. So does the output of a [busy node](super::load).
//!
//! An acknowledgement that may be late causes no write. It is [deferred](super::deferral) until the next one.
//!
//! The output consists of the link layer's packets and of discovery messages (peer lists and gossip). The driver
//! holds the link layer's lock. It withholds output while it has effects to carry out, such as delivering received
//! frames, and signals that with `WriterStep::Later`.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::connection::Connection;
use super::deferral::{Deferral, Verdict};
use super::load::NodeLoad;
use super::mesh::Mesh;
use super::record::Batch;
use super::socket::WriteHalf;
use crate::runtime::bounded_yield::BoundedYield;
use crate::runtime::sync::Mutex;
use crate::transport::driver::{DirectWriter, TaskGuard, WriterStep};
use crate::transport::link::packet::{MAX_ACK_LEN, encode_ack};
use crate::transport::link::{Links, Output, OutputLimit, RawId, SessionOutput};

/// The output taken from the link layer per write. This bounds the delay of a more urgent frame.
const OUTPUT_LIMIT: OutputLimit = OutputLimit { chunks: 1024, bytes: 128 << 10 };
/// Output within this time of the last write is part of a stream, and more is likely to follow.
const BUSY_THRESHOLD: Duration = Duration::from_micros(100);
/// After this time without a write, the connection is idle or its writer task is overdue. A thread with output then
/// writes it itself, even if the node is busy or the last read or write showed load.
const OVERDUE: Duration = Duration::from_millis(10);
/// A longer read or write probably holds several frames, which shows that the connection is under load.
const LONE_FRAME_BYTES: usize = 512;

struct Writer {
    mesh: Arc<Mesh>,
    connection: Arc<Connection>,
    /// The socket, while the task sleeps.
    lent: Mutex<Option<Socket>>,
    /// Starts the timer of the sleeping task.
    has_deferred: Notify,
}

struct Socket {
    io: WriteHalf,
    batch: Batch,
    output: SessionOutput,
    /// True once the link layer has closed the connection, which it reports only once.
    closed: bool,
    last_write: Instant,
    last_bytes: usize,
    deferral: Deferral,
}

/// The writer task.
pub(super) async fn run(mesh: Arc<Mesh>, connection: Arc<Connection>, io: WriteHalf, _alive: TaskGuard) {
    let writer = Arc::new(Writer { mesh, connection, lent: Mutex::default(), has_deferred: Notify::new() });
    // Only a TCP socket is lent to other threads. One that the application supplies is polled only by this task,
    // because it may need the runtime or call back into this library.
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
    /// Writes output until the connection closes or fails. Lends the socket out whenever it waits for more.
    async fn write_all(&self, mut socket: Socket) -> io::Result<()> {
        let handle = &self.connection.handle;
        let mut yielder = BoundedYield::new();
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
                for message in messages {
                    socket.batch.message(message);
                }
            }
            std::future::poll_fn(|cx| self.poll_write(&mut socket, cx)).await?;
            match step {
                WriterStep::More => {}
                // Half-close after the final records. The reader continues until the peer closes too: closing
                // with unread input would reset the connection and could discard those records.
                WriterStep::Closed => return socket.io.shutdown().await,
                WriterStep::Idle | WriterStep::Later => {
                    *self.lent.lock() = Some(socket);
                    tokio::select! {
                        biased;
                        () = handle.wake.notified() => {}
                        () = self.deferral_ended() => {}
                    }
                    let Some(returned) = self.lent.lock().take() else { return Ok(()) };
                    socket = returned;
                    if self.mesh.load.is_busy() || socket.last_write.elapsed() < BUSY_THRESHOLD {
                        // Other tasks are likely to queue more frames. Yield so that they share one write.
                        yielder.yield_now().await;
                    }
                }
            }
        }
    }

    /// Completes when unhurried output has waited for long enough.
    async fn deferral_ended(&self) {
        loop {
            let now = Instant::now();
            let next_check = self.lent.lock().as_mut().and_then(|socket| socket.deferral.next_check(now));
            match next_check {
                Some(time) if time <= now => return,
                Some(time) => sleep_until(time).await,
                None => self.has_deferred.notified().await,
            }
        }
    }

    /// Moves a bounded amount of output into the batch, most urgent first. Frames are copied without the driver's lock.
    fn fill(&self, socket: &mut Socket) -> WriterStep {
        let driver = &self.mesh.driver;
        let handle = &self.connection.handle;
        socket.deferral.handle_write();
        let take_shared =
            |links: &Links| links.take_session_output(handle.raw, OUTPUT_LIMIT, &mut socket.output);
        let step = if socket.closed {
            WriterStep::Closed
        } else if driver.shared_output(handle, take_shared) {
            WriterStep::Idle
        } else {
            driver.output(handle, |links| socket.take(links, handle.raw))
        };
        let Socket { batch, output, .. } = socket;
        if let Some(received) = output.ack.take() {
            batch.control(encode_ack(received, &mut [0; MAX_ACK_LEN]));
        }
        for (number, chunk) in &output.chunks {
            batch.chunk(*number, chunk);
        }
        output.chunks.clear();
        if step == WriterStep::Idle && !batch.is_empty() { WriterStep::More } else { step }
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
            socket.last_write = Instant::now();
            socket.last_bytes = written;
        }
        // TLS may have buffered the data.
        Pin::new(&mut socket.io).poll_flush(cx)
    }
}

impl DirectWriter for Writer {
    /// Writes the pending output on the calling thread without blocking, if the socket is lent out and batching is
    /// unlikely to help. Returns `false` if the caller must wake the writer task.
    fn try_write(&self) -> bool {
        let Some(mut lent) = self.lent.try_lock() else { return false };
        let Some(socket) = lent.as_mut().filter(|socket| socket.batch.is_empty()) else { return false };
        let read = self.connection.read_since_write.load(Ordering::Relaxed);
        // Only the writer task writes discovery messages. It may have put some back while effects were pending, and
        // then depends on the wake-up that `false` causes.
        if !socket.should_write_now(read, &self.mesh.load) || self.connection.has_messages() {
            return false;
        }
        match self.fill(socket) {
            WriterStep::Idle | WriterStep::Later => true,
            WriterStep::Closed => false,
            // If the write would block or fails, the writer task takes over. It continues the batch, or gets the
            // same error and ends the connection.
            WriterStep::More => {
                let written = self.poll_write(socket, &mut Context::from_waker(Waker::noop()));
                matches!(written, Poll::Ready(Ok(()))) && !socket.output.has_more
            }
        }
    }

    fn try_defer(&self) -> bool {
        let Some(mut lent) = self.lent.try_lock() else { return false };
        let Some(socket) = lent.as_mut() else { return false };
        let verdict = socket.deferral.handle_output(socket.last_write, Instant::now());
        drop(lent);
        if verdict == Verdict::WaitAndStartTimer {
            self.has_deferred.notify_one();
        }
        verdict != Verdict::WriteNow
    }
}

impl Socket {
    fn new(io: WriteHalf) -> Self {
        Self {
            io,
            batch: Batch::default(),
            output: SessionOutput::default(),
            closed: false,
            last_write: Instant::now(),
            last_bytes: 0,
            deferral: Deferral::default(),
        }
    }

    /// Returns `true` if waiting for more output is unlikely to save a write. `read` is the bytes received since the
    /// last write.
    fn should_write_now(&self, read: usize, load: &NodeLoad) -> bool {
        // Late acknowledgements make the reads and writes longer, although no frames have gathered.
        if self.deferral.is_active() && !load.is_saturated() {
            return true;
        }
        let is_under_load = load.is_busy() || read.max(self.last_bytes) > LONE_FRAME_BYTES;
        if is_under_load {
            return self.last_write.elapsed() >= OVERDUE;
        }
        // Output that follows a short read is probably a response, for which the peer is waiting.
        read > 0 || self.last_write.elapsed() >= BUSY_THRESHOLD
    }

    /// Moves the link layer's control packets into the batch, and then its acknowledgement and chunks into `output`.
    /// Returns `Closed` if the link layer has closed the connection, and otherwise `Idle`.
    fn take(&mut self, links: &mut Links, raw: RawId) -> WriterStep {
        // Link control packets are few and precede the frames.
        while !links.take_session_output(raw, OUTPUT_LIMIT, &mut self.output) {
            match links.poll_output(raw, false) {
                Output::Packet(packet) => self.batch.packet(packet),
                Output::Close => {
                    self.closed = true;
                    return WriterStep::Closed;
                }
                Output::Idle => break,
            }
        }
        WriterStep::Idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Catches: a connection that is judged alone, and a past load that still delays the output of an idle one.
    #[tokio::test(start_paused = true)]
    async fn a_busy_node_defers_a_short_response_unless_the_connection_is_idle() {
        let socket = Socket::new(Box::new(tokio::io::sink()));
        let load = NodeLoad::default();
        assert!(socket.should_write_now(100, &load));
        for _ in 0..100 {
            load.record_read(4);
        }
        assert!(!socket.should_write_now(100, &load));
        tokio::time::advance(OVERDUE).await;
        assert!(socket.should_write_now(100, &load));
    }
}
