//! One caller's pipeline of broadcasts: starts them in order and counts their receipts.
//!
//! Invariant: at most one broadcast of a pipeline waits in the admission queue.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;

use super::Driver;
use super::broadcasts::{Beginning, Queued, Started};
use crate::error::BroadcastError;
use crate::node::Ticket;
use crate::node::message::MOST_IN_RUN;
use crate::node::relay::NewCast;
use crate::types::NodeId;

/// The most bytes that a pipeline has without a receipt, apart from one broadcast.
const WINDOW_BYTES: usize = 8 << 20;
/// The bytes that a broadcast counts against the window besides its payload.
const OVERHEAD_BYTES: usize = 256;

/// See [`Publisher`](crate::Publisher).
pub(crate) struct Pipeline {
    driver: Arc<Driver>,
    ticket: Ticket,
    /// The broadcast that waits for capacity, and its size if it will get a receipt.
    queued: Option<(Queued, Option<usize>)>,
    /// The number of started broadcasts that get a receipt.
    started: u64,
    /// The sizes of the newest of them, for which no receipt has been seen. Receipts of different groups come
    /// in any order, and each is credited to the oldest size.
    sizes: VecDeque<usize>,
    bytes: usize,
    /// The unfinished deliveries to this node's members.
    local: VecDeque<oneshot::Receiver<()>>,
    /// The broadcasts since the task last yielded.
    streak: usize,
}

impl Pipeline {
    pub(crate) fn new(driver: &Arc<Driver>) -> Self {
        let ticket = driver.broadcasts.receipts.insert();
        let (sizes, local) = Default::default();
        let driver = driver.clone();
        Self { driver, ticket, queued: None, started: 0, sizes, bytes: 0, local, streak: 0 }
    }

    /// Waits until [`Pipeline::push`] may be called.
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BroadcastError>> {
        ready!(self.poll_started(cx))?;
        while self.bytes >= WINDOW_BYTES {
            // Resuming at every receipt would send batches of one.
            ready!(self.poll_receipts(self.sizes.len() - self.sizes.len().div_ceil(4), cx))?;
        }
        if self.streak >= MOST_IN_RUN {
            // Lets the transport and this node's readers run beside a loop that never has to wait.
            self.streak = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    /// Starts or queues a broadcast. Fails with `Busy` if the previous one is still queued.
    pub(crate) fn push(&mut self, mut cast: NewCast) -> Result<(), BroadcastError> {
        if self.queued.is_some() {
            return Err(BroadcastError::Busy);
        }
        self.streak += 1;
        cast.ticket = (!cast.at_most_once).then_some(self.ticket);
        let size = cast.ticket.map(|_| cast.body.len() + OVERHEAD_BYTES);
        match self.driver.begin_broadcast(cast)? {
            Beginning::Started(started) => return self.record(started, size),
            Beginning::Queued(queued) => self.queued = Some((queued, size)),
        }
        Ok(())
    }

    /// Waits until the last broadcast has left the admission queue.
    pub(crate) fn poll_started(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BroadcastError>> {
        let Some((queued, size)) = &mut self.queued else { return Poll::Ready(Ok(())) };
        let (started, size) = (ready!(Pin::new(queued).poll(cx)), *size);
        self.queued = None;
        Poll::Ready(self.record(started?, size))
    }

    /// Waits for all receipts and local deliveries.
    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BroadcastError>> {
        ready!(self.poll_started(cx))?;
        while let Some(delivered) = self.local.front_mut() {
            let result = ready!(Pin::new(delivered).poll(cx));
            self.local.pop_front();
            result.map_err(|_| BroadcastError::Interrupted)?;
        }
        self.poll_receipts(0, cx)
    }

    /// Returns the nodes that receipts have skipped since the last call, sorted.
    pub(crate) fn take_skipped(&mut self) -> Vec<NodeId> {
        self.driver.broadcasts.receipts.take_skipped(self.ticket)
    }

    fn record(&mut self, started: Started, size: Option<usize>) -> Result<(), BroadcastError> {
        if let Some(size) = size {
            self.started += 1;
            self.bytes += size;
            self.sizes.push_back(size);
        }
        if let Some(delivered) = started.delivered {
            while self.local.front_mut().is_some_and(|earlier| earlier.try_recv().is_ok()) {
                self.local.pop_front();
            }
            self.local.push_back(delivered);
        }
        if self.driver.gaps.is_closed() { Err(BroadcastError::Interrupted) } else { Ok(()) }
    }

    /// Waits until at most `open` started broadcasts have no receipt.
    fn poll_receipts(&mut self, open: usize, cx: &mut Context<'_>) -> Poll<Result<(), BroadcastError>> {
        let receipts =
            ready!(self.driver.broadcasts.receipts.poll(self.ticket, self.started - open as u64, cx))?;
        let open = usize::try_from(self.started.saturating_sub(receipts)).unwrap_or(usize::MAX);
        self.bytes -= self.sizes.drain(..self.sizes.len().saturating_sub(open)).sum::<usize>();
        Poll::Ready(Ok(()))
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.driver.broadcasts.receipts.remove(self.ticket);
    }
}
