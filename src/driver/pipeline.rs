//! One caller's pipeline of broadcasts: starts them in order, within its congestion window, and counts their receipts.
//!
//! A receipt covers only the other nodes, so the pipeline limits its unfinished deliveries to this node's members
//! separately. Otherwise it could fill the delivery queue, in which the other nodes' broadcasts would wait.
//!
//! Invariant: at most one broadcast of a pipeline waits in the admission queue.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use super::Driver;
use super::broadcasts::{Beginning, Queued, Started};
use super::local_deliveries::LocalDeliveries;
use super::waits::Wait;
use crate::error::BroadcastError;
use crate::node::Ticket;
use crate::node::message::MOST_IN_RUN;
use crate::node::relay::{Approach, Credit, Limit, NewCast};
use crate::types::NodeId;

/// The state behind a [`Publisher`](crate::Publisher), which keeps many broadcasts in flight.
pub(crate) struct Pipeline {
    driver: Arc<Driver>,
    ticket: Ticket,
    /// The broadcast that waits for capacity, and its cost if it will get a receipt.
    queued: Option<(Queued, Option<usize>)>,
    credit: Credit,
    /// The number of started broadcasts that get a receipt.
    started: u64,
    local: LocalDeliveries,
    /// The broadcasts since the task last yielded.
    streak: usize,
    /// The wait of the next broadcast.
    wait: Wait,
}

impl Pipeline {
    pub(crate) fn new(driver: &Arc<Driver>) -> Self {
        let ticket = driver.broadcasts.receipts().insert();
        Self {
            driver: driver.clone(),
            ticket,
            queued: None,
            credit: Credit::initial(),
            started: 0,
            local: LocalDeliveries::default(),
            streak: 0,
            wait: Wait::default(),
        }
    }

    /// Waits until [`Pipeline::push`] may be called.
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BroadcastError>> {
        ready!(self.poll_started(cx))?;
        if !self.local.is_empty() {
            let limit = self.driver.broadcasts.receipts().conditions().max_local_deliveries();
            if self.local.poll_at_most(limit, cx).is_pending() {
                self.wait.record(Limit::PublisherDeliveries, &self.driver.stats.waits);
                return Poll::Pending;
            }
        }
        if self.credit.is_used_up() {
            let receipts = self.driver.broadcasts.receipts();
            let renewed = receipts.poll_credit(self.ticket, &mut self.credit, self.driver.now(), cx);
            if self.credit.is_window_full() {
                self.driver.update(|node, _| node.handle_full_window());
            }
            if renewed.is_pending() {
                self.wait.record(Limit::PublisherWindow, &self.driver.stats.waits);
                self.streak = 0;
                return Poll::Pending;
            }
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
    pub(crate) fn push(&mut self, mut broadcast: NewCast) -> Result<(), BroadcastError> {
        if self.queued.is_some() {
            return Err(BroadcastError::Busy);
        }
        self.streak += 1;
        self.wait = Wait::default();
        let mut cost = None;
        broadcast.ticket = None;
        if !broadcast.at_most_once {
            broadcast.ticket = Some(self.ticket);
            cost = Some(Credit::cost_of(&broadcast));
        }
        match self.driver.broadcasts.begin(&self.driver, broadcast, Approach::default())? {
            Beginning::Started(started) => return self.record(started, cost),
            Beginning::Queued(queued) => self.queued = Some((queued, cost)),
        }
        Ok(())
    }

    /// Waits until the last broadcast has left the admission queue.
    pub(crate) fn poll_started(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BroadcastError>> {
        let Some((queued, cost)) = &mut self.queued else { return Poll::Ready(Ok(())) };
        let started = ready!(Pin::new(queued).poll(cx));
        let cost = *cost;
        self.queued = None;
        Poll::Ready(self.record(started?, cost))
    }

    /// Waits for all receipts and local deliveries.
    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BroadcastError>> {
        ready!(self.poll_started(cx))?;
        ready!(self.local.poll_at_most(0, cx));
        if self.local.was_interrupted() {
            return Poll::Ready(Err(BroadcastError::Interrupted));
        }
        self.driver.broadcasts.receipts().poll(self.ticket, self.started, cx)
    }

    /// Returns the nodes whose acknowledgements some receipt since the last call did not wait for, sorted.
    pub(crate) fn take_skipped(&mut self) -> Vec<NodeId> {
        self.driver.broadcasts.receipts().take_skipped(self.ticket)
    }

    /// Notes a started broadcast: charges its `cost` to the credit, and keeps its local deliveries for a flush to
    /// await. Fails if the shutdown may not cover the broadcast.
    fn record(&mut self, started: Started, cost: Option<usize>) -> Result<(), BroadcastError> {
        if let Some(bytes) = cost {
            self.started += 1;
            self.credit.spend(started.id.seq, bytes);
        }
        for delivered in started.delivered {
            self.local.push(delivered);
        }
        if self.driver.gaps.is_closed() { Err(BroadcastError::Interrupted) } else { Ok(()) }
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.driver.broadcasts.receipts().remove(self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::sync::oneshot;

    use super::*;
    use crate::muster::Muster;
    use crate::transport::memory::Network;
    use crate::types::BroadcastId;

    // Catches: a panic in a flush, if the scope has stopped between the starts of two local deliveries; a later flush
    // that succeeds
    #[tokio::test(start_paused = true)]
    async fn a_flush_reports_an_interrupted_delivery_that_precedes_another() {
        let muster = Muster::builder("test").transport(Network::new().node("a")).start().await.unwrap();
        let mut pipeline = Pipeline::new(muster.driver());
        for seq in 1..=2 {
            let (_, interrupted) = oneshot::channel();
            let id = BroadcastId::new(muster.peer().clone(), seq);
            pipeline.record(Started { id, delivered: vec![interrupted] }, None).unwrap();
        }
        for _ in 0..3 {
            let flushed = poll_fn(|cx| pipeline.poll_flush(cx)).await;
            assert_eq!(flushed, Err(BroadcastError::Interrupted));
        }
    }
}
