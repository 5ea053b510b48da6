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
use crate::delivery::{SendWindow, content_size};
use crate::error::BroadcastError;
use crate::node::Ticket;
use crate::node::message::MOST_IN_RUN;
use crate::node::relay::NewCast;
use crate::types::NodeId;

/// See [`Publisher`](crate::Publisher).
pub(crate) struct Pipeline {
    driver: Arc<Driver>,
    ticket: Ticket,
    /// The broadcast that waits for capacity, and its size if it will get a receipt.
    queued: Option<(Queued, Option<usize>)>,
    window: SendWindow,
    /// The unfinished deliveries to this node's members.
    local: VecDeque<oneshot::Receiver<()>>,
    /// The broadcasts since the task last yielded.
    streak: usize,
}

impl Pipeline {
    pub(crate) fn new(driver: &Arc<Driver>) -> Self {
        let ticket = driver.broadcasts.receipts.insert();
        let (driver, window) = (driver.clone(), SendWindow::new());
        Self { driver, ticket, queued: None, window, local: VecDeque::new(), streak: 0 }
    }

    /// Waits until [`Pipeline::push`] may be called.
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BroadcastError>> {
        ready!(self.poll_started(cx))?;
        while let Some(total) = self.window.wanted() {
            ready!(self.poll_receipts(total, cx))?;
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
        let size = cast.ticket.map(|_| content_size(&cast.body, &cast.headers));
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
        self.poll_receipts(self.window.started(), cx)
    }

    /// Returns the nodes that receipts have skipped since the last call, sorted.
    pub(crate) fn take_skipped(&mut self) -> Vec<NodeId> {
        self.driver.broadcasts.receipts.take_skipped(self.ticket)
    }

    fn record(&mut self, started: Started, size: Option<usize>) -> Result<(), BroadcastError> {
        if let Some(size) = size {
            self.window.handle_start(size, self.driver.now());
        }
        if let Some(delivered) = started.delivered {
            while self.local.front_mut().is_some_and(|earlier| earlier.try_recv().is_ok()) {
                self.local.pop_front();
            }
            self.local.push_back(delivered);
        }
        if self.driver.gaps.is_closed() { Err(BroadcastError::Interrupted) } else { Ok(()) }
    }

    /// Waits until `total` broadcasts have their receipts.
    fn poll_receipts(&mut self, total: u64, cx: &mut Context<'_>) -> Poll<Result<(), BroadcastError>> {
        let (total, at) = ready!(self.driver.broadcasts.receipts.poll(self.ticket, total, cx))?;
        self.window.handle_receipts(total, at);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.driver.broadcasts.receipts.remove(self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use bytes::Bytes;

    use super::*;
    use crate::node::relay::Audience;
    use crate::transport::memory::Network;
    use crate::{MAX_HEADERS_LEN, Muster};

    // Catches: a window that counts only payloads
    #[tokio::test]
    async fn headers_fill_the_window() {
        let muster = Muster::builder("s").transport(Network::new().node("a")).start().await.unwrap();
        let mut pipeline = Pipeline::new(muster.driver());
        let cast = NewCast {
            group: "room".into(),
            body: Bytes::new(),
            except: None,
            headers: vec![("k".into(), vec![0; MAX_HEADERS_LEN - 1].into())],
            at_most_once: false,
            audience: Audience::Group,
            ticket: None,
        };
        for is_full in [false, true] {
            pipeline.push(cast.clone()).unwrap();
            poll_fn(|cx| pipeline.poll_started(cx)).await.unwrap();
            assert_eq!(pipeline.window.wanted().is_some(), is_full);
        }
    }
}
