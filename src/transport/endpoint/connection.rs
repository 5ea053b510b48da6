//! The future that reads and writes one connection of an endpoint.
//!
//! Both directions apply backpressure. The reader waits until the scope has received a batch before it reads
//! the next. The writer takes a bounded amount of output from the link layer, and no more until the sink has
//! accepted it.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use bytes::Bytes;
use futures_core::Stream;
use futures_sink::Sink;

use super::io::Shared;
use crate::transport::driver::{LinkDriver, RawHandle, WriterStep};
use crate::transport::link::{Links, Output, Packet, RawId};
use crate::types::NodeId;

/// The size at which a batch of either direction is full, in units of [`Packet::weight`] (about 1 KiB).
const BATCH: usize = 512;

/// Tells the driver that the connection has ended, however that happens.
struct ConnectionGuard<'a>(&'a LinkDriver, Arc<RawHandle>);

impl Drop for ConnectionGuard<'_> {
    fn drop(&mut self) {
        self.0.closed(&self.1);
    }
}

/// Reads and writes one connection until it ends. If `expected` is given, the peer must have that name.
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
    let driver = &shared.driver;
    let Some(handle) = driver.open(expected, dialled, shared.max_connections) else {
        shared.turned_away.fetch_add(1, Ordering::Relaxed);
        return;
    };
    let _guard = ConnectionGuard(driver, handle.clone());
    let write = async {
        // Keep reading after a graceful close. Dropping a socket with unread input can reset the connection,
        // which would discard the data still on its way to the peer.
        if write(driver, &handle, sink).await.is_some() {
            std::future::pending::<()>().await;
        }
    };
    let both = async {
        // No session may begin before the driver's task runs its timers, or for a start that may still fail. The wait
        // cannot fail, because `shared` owns the sender.
        let _ = shared.joined.subscribe().wait_for(|joined| *joined).await;
        tokio::select! {
            biased;
            () = write => {}
            () = read(driver, &handle, stream) => {}
        }
    };
    handle.until_expired(both).await;
}

/// Passes the messages that have arrived to the driver in batches, until the stream ends.
async fn read<R: Stream<Item = Result<Bytes, E>>, E>(
    driver: &LinkDriver,
    handle: &Arc<RawHandle>,
    stream: R,
) {
    let mut stream = pin!(stream);
    let mut packets = Vec::new();
    let mut frames = Vec::new();
    let mut ended = false;
    while !ended {
        let mut size = 0;
        poll_fn(|context| {
            while size < BATCH && !ended {
                match stream.as_mut().poll_next(context) {
                    Poll::Ready(Some(Ok(bytes))) => {
                        // An empty packet makes the link layer count the error and close the connection.
                        let malformed = || Packet { head: Bytes::new(), body: Bytes::new() };
                        let packet = Packet::from_bytes(bytes).unwrap_or_else(malformed);
                        size += packet.weight();
                        packets.push(packet);
                    }
                    Poll::Ready(Some(Err(_)) | None) => ended = true,
                    Poll::Pending if size == 0 => return Poll::Pending,
                    Poll::Pending => break,
                }
            }
            Poll::Ready(())
        })
        .await;
        driver.receive(handle, &mut packets, &mut frames).await;
        // `Endpoint::start` waits for the peer to confirm the session. The confirming packet produces no event for the
        // driver's task, so nothing else would wake that task to check.
        if driver.is_starting() {
            driver.waker().notify_one();
        }
        if size >= BATCH {
            tokio::task::yield_now().await;
        }
    }
}

/// Writes until the connection closes. Returns `Some` after a graceful close, and `None` after an error.
///
/// The sink is dropped on return, which is how many sinks, such as channels, signal the close to the peer.
async fn write<W: Sink<Bytes>>(driver: &LinkDriver, handle: &RawHandle, sink: W) -> Option<()> {
    let mut sink = pin!(sink);
    let mut packets = Vec::new();
    loop {
        let step = driver.output(handle, |links| take(links, handle.raw, &mut packets));
        for packet in packets.drain(..) {
            poll_fn(|context| sink.as_mut().poll_ready(context)).await.ok()?;
            sink.as_mut().start_send(packet.to_bytes()).ok()?;
        }
        match step {
            // Let the reader run, even if the sink is always ready.
            WriterStep::More => tokio::task::yield_now().await,
            WriterStep::Idle | WriterStep::Later => {
                poll_fn(|context| sink.as_mut().poll_flush(context)).await.ok()?;
                handle.wake.notified().await;
            }
            WriterStep::Closed => return poll_fn(|context| sink.as_mut().poll_close(context)).await.ok(),
        }
    }
}

/// Moves at most one batch of output into `packets`.
fn take(links: &mut Links, raw: RawId, packets: &mut Vec<Packet>) -> WriterStep {
    let mut size = 0;
    while size < BATCH {
        match links.poll_output(raw, true) {
            Output::Packet(packet) => {
                size += packet.weight();
                packets.push(packet);
            }
            Output::Close => return WriterStep::Closed,
            Output::Idle => return WriterStep::Idle,
        }
    }
    WriterStep::More
}
