//! The callers that wait for the receipts of their broadcasts.
//!
//! A caller has one *slot*, and its broadcasts carry the slot's ticket. A single call has one broadcast, and a pipeline
//! any number. Receipts arrive in batches, so one lock serves a whole batch, and a slot needs no allocation of its own.
//! The slots are striped by the thread that adds them. A pipeline's slot also has its congestion window
//! ([`PublisherWindow`]), which grants it credit.
//!
//! No waker is woken or dropped under the lock.

use std::cell::LazyCell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};

use slab::Slab;
use smallvec::SmallVec;

use crate::error::BroadcastError;
use crate::node::relay::{Conditions, Confirmed, Credit, LinkMeasurements, PublisherWindow, Reach};
use crate::node::{Ticket, Time};
use crate::runtime::sync::{Mutex, STRIPES, Stripes, stripe};
use crate::types::NodeId;

/// The unused slots that a stripe keeps.
const SPARE_SLOTS: usize = 4096;
/// A pipeline is busy for this many timer ticks after it has used up a credit.
const BUSY_TICKS: u8 = 2;
/// The `due` of a waiter that waits only for its window. No slot reaches this number of receipts.
const FOR_WINDOW: u64 = u64::MAX;

/// The summary of a caller's receipts.
pub(crate) struct Outcome {
    /// How the targets of the last broadcast were chosen, and their number.
    pub(crate) reach: Reach,
    pub(crate) nodes: usize,
    /// The nodes that any receipt did not wait for, sorted.
    pub(crate) skipped: Vec<NodeId>,
}

/// The task to wake when its slot has `due` receipts, or when its window may have opened.
struct Waiter {
    due: u64,
    waker: Waker,
}

struct Slot {
    ticket: Ticket,
    receipts: u64,
    outcome: Outcome,
    waiter: Option<Waiter>,
    /// Created when a pipeline has used up its initial credit.
    window: Option<Box<PublisherWindow>>,
    /// The timer ticks until the pipeline no longer counts as busy.
    busy_ticks: u8,
}

#[derive(Default)]
struct Table {
    slots: Slab<Slot>,
    /// The upper half of the next ticket, so that a late receipt does not match the slot's next caller. The lower
    /// half has the slot's index and its stripe.
    serial: u32,
    closed: bool,
}

fn index(ticket: Ticket) -> usize {
    ticket.0 as u32 as usize / STRIPES
}

impl Table {
    fn slot(&mut self, ticket: Ticket) -> Option<&mut Slot> {
        self.slots.get_mut(index(ticket)).filter(|slot| slot.ticket == ticket)
    }

    /// Waits until the slot has `due` receipts. Moves an earlier waiter to `replaced`, so that the caller drops it
    /// after the lock.
    fn poll(
        &mut self,
        ticket: Ticket,
        due: u64,
        cx: &Context<'_>,
        replaced: &mut Option<Waiter>,
    ) -> Poll<Result<(), BroadcastError>> {
        let closed = self.closed;
        match self.slot(ticket) {
            Some(slot) if slot.receipts >= due => Poll::Ready(Ok(())),
            Some(slot) if !closed => {
                *replaced = slot.waiter.replace(Waiter { due, waker: cx.waker().clone() });
                Poll::Pending
            }
            Some(_) | None => Poll::Ready(Err(BroadcastError::Interrupted)),
        }
    }
}

/// The slots of one scope. Once it is closed, every wait for a missing receipt fails.
#[derive(Default)]
pub(super) struct Receipts {
    tables: Stripes<Mutex<Table>>,
    /// The number of slots with `busy_ticks`.
    busy_publishers: AtomicUsize,
    /// The fields of [`LinkMeasurements`], as of the last timer tick.
    longest_round_trip_micros: AtomicU64,
    receipt_rate: AtomicU64,
}

impl Receipts {
    fn table(&self, ticket: Ticket) -> &Mutex<Table> {
        self.tables.get(ticket.0 as usize)
    }

    /// Adds a slot, which the caller must [`remove`](Self::remove).
    pub(super) fn insert(&self) -> Ticket {
        let stripe = stripe();
        let mut table = self.tables.get(stripe).lock();
        table.serial = table.serial.wrapping_add(1);
        let ticket =
            Ticket(u64::from(table.serial) << 32 | (table.slots.vacant_key() * STRIPES + stripe) as u64);
        let outcome = Outcome { reach: Reach::Targeted, nodes: 0, skipped: Vec::new() };
        table.slots.insert(Slot { ticket, receipts: 0, outcome, waiter: None, window: None, busy_ticks: 0 });
        ticket
    }

    pub(super) fn remove(&self, ticket: Ticket) {
        let slot = self.table(ticket).lock().slots.try_remove(index(ticket));
        if slot.is_some_and(|slot| slot.busy_ticks > 0) {
            self.busy_publishers.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Adds a slot for a single broadcast.
    pub(super) fn expect_one(&self) -> Expected<'_> {
        Expected { receipts: self, ticket: self.insert(), removed: false }
    }

    /// Waits until the slot has at least `due` receipts.
    pub(super) fn poll(
        &self,
        ticket: Ticket,
        due: u64,
        cx: &Context<'_>,
    ) -> Poll<Result<(), BroadcastError>> {
        let mut replaced = None;
        self.table(ticket).lock().poll(ticket, due, cx, &mut replaced)
    }

    /// Waits until the slot's window has renewed `credit`, or the scope has stopped.
    pub(super) fn poll_credit(
        &self,
        ticket: Ticket,
        credit: &mut Credit,
        now: Time,
        cx: &Context<'_>,
    ) -> Poll<()> {
        let mut table = self.table(ticket).lock();
        if table.closed {
            return Poll::Ready(());
        }
        let Some(slot) = table.slot(ticket) else { return Poll::Ready(()) };
        if std::mem::replace(&mut slot.busy_ticks, BUSY_TICKS) == 0 {
            self.busy_publishers.fetch_add(1, Ordering::Relaxed);
        }
        let conditions = self.conditions();
        let new = || Box::new(PublisherWindow::new(slot.receipts as usize, now));
        slot.window.get_or_insert_with(new).renew(credit, conditions, now);
        if !credit.is_used_up() {
            return Poll::Ready(());
        }
        let replaced = slot.waiter.replace(Waiter { due: FOR_WINDOW, waker: cx.waker().clone() });
        drop(table);
        drop(replaced);
        Poll::Pending
    }

    /// Returns what the windows of all pipelines have in common.
    pub(super) fn conditions(&self) -> Conditions {
        let links = LinkMeasurements {
            longest_round_trip: Time::from_micros(self.longest_round_trip_micros.load(Ordering::Relaxed)),
            receipt_rate: self.receipt_rate.load(Ordering::Relaxed),
        };
        Conditions { busy_publishers: self.busy_publishers.load(Ordering::Relaxed), links }
    }

    /// Returns the nodes that the slot's receipts did not wait for since the last call.
    pub(super) fn take_skipped(&self, ticket: Ticket) -> Vec<NodeId> {
        self.table(ticket)
            .lock()
            .slot(ticket)
            .map(|slot| std::mem::take(&mut slot.outcome.skipped))
            .unwrap_or_default()
    }

    /// Records receipts and wakes their callers. A receipt whose caller was cancelled is ignored.
    pub(super) fn record<'a>(
        &self,
        receipts: impl Iterator<Item = &'a Confirmed>,
        now: impl FnOnce() -> Time,
    ) {
        let now = LazyCell::new(now);
        let mut receipts = receipts.peekable();
        let mut wakers = SmallVec::<[Waker; 2]>::new();
        while let Some(stripe) = receipts.peek().map(|next| self.table(next.settled.ticket)) {
            let mut table = stripe.lock();
            while let Some(Confirmed { settled, skipped }) =
                receipts.next_if(|next| std::ptr::eq(self.table(next.settled.ticket), stripe))
            {
                let Some(Slot { receipts, outcome, waiter, window, .. }) = table.slot(settled.ticket) else {
                    continue;
                };
                *receipts += 1;
                outcome.reach = settled.reach;
                outcome.nodes = settled.nodes;
                for peer in skipped.peers() {
                    if let Err(place) = outcome.skipped.binary_search(&peer.node) {
                        outcome.skipped.insert(place, peer.node.clone());
                    }
                }
                let has_opened =
                    window.as_mut().is_some_and(|window| window.handle_receipt(settled.id.seq, || *now));
                if let Some(waiter) = waiter.take_if(|waiter| has_opened || waiter.due <= *receipts) {
                    wakers.push(waiter.waker);
                }
            }
        }
        for waker in wakers {
            waker.wake();
        }
    }

    /// Called on each timer tick. Wakes the pipelines that wait for their windows, because a window also admits more
    /// while no receipts arrive. Stops counting the idle ones as busy.
    pub(super) fn tick_windows(&self, links: LinkMeasurements) {
        let micros = u64::try_from(links.longest_round_trip.as_micros()).unwrap_or(u64::MAX);
        self.longest_round_trip_micros.store(micros, Ordering::Relaxed);
        self.receipt_rate.store(links.receipt_rate, Ordering::Relaxed);
        if self.busy_publishers.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut waiters = Vec::new();
        for table in self.tables.iter() {
            let mut table = table.lock();
            for (_, slot) in table.slots.iter_mut().filter(|(_, slot)| slot.busy_ticks > 0) {
                slot.busy_ticks -= 1;
                if slot.busy_ticks == 0 {
                    self.busy_publishers.fetch_sub(1, Ordering::Relaxed);
                }
                waiters.extend(slot.waiter.take_if(|waiter| waiter.due == FOR_WINDOW));
            }
        }
        for waiter in waiters {
            waiter.waker.wake();
        }
    }

    /// Frees the memory that a past burst of callers has left behind.
    pub(super) fn trim(&self) {
        for table in self.tables.iter() {
            let slots = &mut table.lock().slots;
            if slots.capacity() > 4 * slots.len() + SPARE_SLOTS {
                slots.shrink_to_fit();
            }
        }
    }

    pub(super) fn close(&self) {
        let mut waiters = Vec::new();
        for table in self.tables.iter() {
            let mut table = table.lock();
            table.closed = true;
            waiters.extend(table.slots.iter_mut().filter_map(|(_, slot)| slot.waiter.take()));
        }
        for waiter in waiters {
            waiter.waker.wake();
        }
    }
}

/// The slot of a single broadcast, which is removed on drop.
pub(super) struct Expected<'a> {
    receipts: &'a Receipts,
    pub(super) ticket: Ticket,
    removed: bool,
}

impl Expected<'_> {
    /// Waits for the receipt.
    pub(super) fn poll(&mut self, cx: &Context<'_>) -> Poll<Result<Outcome, BroadcastError>> {
        let mut replaced = None;
        let slot = {
            let mut table = self.receipts.table(self.ticket).lock();
            ready!(table.poll(self.ticket, 1, cx, &mut replaced))?;
            table.slots.try_remove(index(self.ticket))
        };
        self.removed = true;
        Poll::Ready(slot.map(|slot| slot.outcome).ok_or(BroadcastError::Interrupted))
    }
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        if !self.removed {
            self.receipts.remove(self.ticket);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::relay::Settled;
    use crate::types::{BroadcastId, Incarnation, Peer};

    fn receipt(ticket: Ticket, nodes: usize) -> Confirmed {
        let id = BroadcastId::new(Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN), 1);
        Confirmed {
            settled: Settled { ticket, id, reach: Reach::Flooded, nodes },
            skipped: Default::default(),
        }
    }

    // Catches: the receipt of a cancelled broadcast that confirms the slot's next one
    #[test]
    fn a_late_receipt_does_not_reach_the_next_caller_of_its_slot() {
        let (receipts, cx) = (Receipts::default(), Context::from_waker(Waker::noop()));
        let cancelled = receipts.expect_one().ticket;
        let mut next = receipts.expect_one();
        assert_eq!(index(next.ticket), index(cancelled));
        receipts.record([receipt(cancelled, 1)].iter(), Time::default);
        assert!(next.poll(&cx).is_pending());
        receipts.record([receipt(next.ticket, 2)].iter(), Time::default);
        assert!(matches!(next.poll(&cx), Poll::Ready(Ok(Outcome { nodes: 2, .. }))));
    }

    // Catches: a table that keeps its peak size; a caller that comes after the close and waits for ever
    #[test]
    fn the_table_shrinks_after_a_burst_and_fails_callers_once_closed() {
        let (receipts, cx) = (Receipts::default(), Context::from_waker(Waker::noop()));
        drop((0..50_000).map(|_| receipts.expect_one()).collect::<Vec<_>>());
        receipts.trim();
        assert!(receipts.tables.get(stripe()).lock().slots.capacity() < 100);
        receipts.close();
        assert!(matches!(receipts.expect_one().poll(&cx), Poll::Ready(Err(BroadcastError::Interrupted))));
    }
}
