//! One connection of an endpoint: its buffers, and the future that reads and writes it.
//!
//! Both directions apply backpressure. The reader takes semaphore permits for each packet and stops when the
//! event loop falls a window behind. The event loop stops queueing frames when the writer falls a window
//! behind.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use futures_sink::Sink;
use tokio::sync::{Notify, Semaphore};

use super::shared::{Event, Shared};
use crate::sync::Mutex;
use crate::transport::link::{Packet, RawId};
use crate::types::NodeId;

/// The buffer limit of each direction, in units of [`weight`] (about 1 KiB).
const WINDOW: u32 = 512;
/// The hard limit of the write buffer. Between [`WINDOW`] and this limit only control messages are queued.
const HARD_LIMIT: u32 = 2 * WINDOW;
/// How long to keep reading after a graceful close. Dropping a socket with unread input can reset the
/// connection, which would discard the data still on its way to the peer.
const LINGER: Duration = Duration::from_secs(1);

pub(super) struct Connection {
    pub(super) raw: RawId,
    /// The name that the peer must claim, if it was dialled or authenticated.
    pub(super) expected: Option<NodeId>,
    /// True for an outgoing connection.
    pub(super) dialled: bool,
    out: Mutex<OutputQueue>,
    /// Wakes the writer.
    ready: Notify,
    /// The read window: permits for packets that are read but not yet processed. Closed with the connection.
    credit: Arc<Semaphore>,
    /// True while the event loop waits for write capacity.
    blocked: AtomicBool,
}

#[derive(Default)]
struct OutputQueue {
    queue: VecDeque<Packet>,
    weight: u32,
    /// Close once the queue is written.
    closing: bool,
    /// Close immediately.
    broken: bool,
}

enum WriterStep {
    Packet(Packet),
    Nothing,
    Close,
    Break,
}

/// Returns one unit per packet plus one per KiB, capped so that any packet fits into an empty window.
fn weight(packet: &Packet) -> u32 {
    u32::try_from(packet.len() / 1024 + 1).unwrap_or(u32::MAX).min(WINDOW)
}

// Called by the event loop.
impl Connection {
    /// Returns whether a frame may be queued. If not, the event loop is woken once the buffer is half empty.
    pub(super) fn has_capacity(&self) -> bool {
        let below_window = || self.out.lock().weight < WINDOW;
        if below_window() {
            return true;
        }
        self.blocked.store(true, Ordering::SeqCst);
        // Check again: the writer may have drained the buffer before the flag was set.
        below_window()
    }

    /// Returns `true` if not even a control message may be queued. Call [`Connection::has_capacity`] first,
    /// which arranges the wake-up.
    pub(super) fn is_at_hard_limit(&self) -> bool {
        self.out.lock().weight >= HARD_LIMIT
    }

    pub(super) fn write(&self, packet: Packet) {
        {
            let mut out = self.out.lock();
            out.weight = out.weight.saturating_add(weight(&packet));
            out.queue.push_back(packet);
        }
        self.ready.notify_one();
    }

    /// Closes the connection once the queue is written. Further input is discarded.
    pub(super) fn close(&self) {
        self.out.lock().closing = true;
        self.credit.close();
        self.ready.notify_one();
    }

    pub(super) fn abort(&self) {
        self.out.lock().broken = true;
        self.credit.close();
        self.ready.notify_one();
    }
}

// Called by the reader and the writer.
impl Connection {
    fn next(&self, shared: &Shared) -> WriterStep {
        let mut out = self.out.lock();
        if out.broken {
            return WriterStep::Break;
        }
        let Some(packet) = out.queue.pop_front() else {
            return if out.closing { WriterStep::Close } else { WriterStep::Nothing };
        };
        out.weight = out.weight.saturating_sub(weight(&packet));
        let above_half = out.weight >= WINDOW / 2;
        drop(out);
        if !above_half && self.blocked.swap(false, Ordering::SeqCst) {
            shared.wake.notify_one();
        }
        WriterStep::Packet(packet)
    }

    /// Passes a received message to the event loop, waiting for the read window. Returns `false` if the
    /// message is malformed and reading must stop.
    async fn arrived(&self, shared: &Shared, bytes: Bytes) -> bool {
        let Some(packet) = Packet::from_bytes(bytes) else {
            shared.push(Event::Malformed(self.raw));
            return false;
        };
        if let Ok(permit) = self.credit.clone().acquire_many_owned(weight(&packet)).await {
            shared.push(Event::Packet(self.raw, packet, permit));
        }
        true
    }
}

/// Notifies the event loop and frees the connection slot, however the connection ends.
struct ConnectionGuard<'a>(&'a Shared, RawId);

impl Drop for ConnectionGuard<'_> {
    fn drop(&mut self) {
        self.0.push(Event::Closed(self.1));
        self.0.connections.fetch_sub(1, Ordering::AcqRel);
        self.0.wake.notify_one();
    }
}

/// Reads and writes one connection until it ends.
pub(super) async fn carry<R, W, E>(
    shared: &Shared,
    expected: Option<NodeId>,
    dialled: bool,
    stream: R,
    sink: W,
) where
    R: Stream<Item = Result<Bytes, E>>,
    W: Sink<Bytes>,
{
    let mut stopped = shared.stopped.subscribe();
    if shared.is_gone() || !shared.reserve_connection() {
        return;
    }
    let connection = Arc::new(Connection {
        raw: shared.next_raw(),
        expected,
        dialled,
        out: Mutex::default(),
        ready: Notify::new(),
        credit: Arc::new(Semaphore::new(WINDOW as usize)),
        blocked: AtomicBool::new(false),
    });
    let _guard = ConnectionGuard(shared, connection.raw);
    shared.push(Event::Opened(connection.clone()));
    let mut stream = pin!(stream);
    let mut read = pin!(async {
        while let Some(Ok(bytes)) = poll_fn(|context| stream.as_mut().poll_next(context)).await {
            if !connection.arrived(shared, bytes).await {
                return;
            }
        }
    });
    let both = async {
        tokio::select! {
            () = &mut read => {}
            closed = write(shared, &connection, sink) => {
                if closed.is_some() {
                    let _ = tokio::time::timeout(LINGER, read).await;
                }
            }
        }
    };
    tokio::select! {
        () = both => {}
        _ = stopped.wait_for(|stopped| *stopped) => {}
    }
}

/// Writes until the connection closes. Returns `Some` after a graceful close, and `None` after an error or an
/// abort.
///
/// The sink is dropped on return, which is how many sinks, such as channels, signal the close to the peer.
async fn write<W: Sink<Bytes>>(shared: &Shared, connection: &Connection, sink: W) -> Option<()> {
    let mut sink = pin!(sink);
    loop {
        match connection.next(shared) {
            WriterStep::Packet(packet) => {
                poll_fn(|context| sink.as_mut().poll_ready(context)).await.ok()?;
                sink.as_mut().start_send(packet.to_bytes()).ok()?;
            }
            WriterStep::Nothing => {
                poll_fn(|context| sink.as_mut().poll_flush(context)).await.ok()?;
                connection.ready.notified().await;
            }
            WriterStep::Close => return poll_fn(|context| sink.as_mut().poll_close(context)).await.ok(),
            WriterStep::Break => return None,
        }
    }
}
