//! The callers that wait for the receipts of their broadcasts.
//!
//! A caller has one slot, whose ticket its broadcasts carry: one for a single call, and any number for a pipeline.
//! Receipts arrive in batches, so one lock serves a whole batch, and a slot needs no allocation of its own.
//! The slots are striped by the thread that adds them.
//!
//! No waker is woken or dropped under the lock.

use std::task::{Context, Poll, Waker, ready};

use slab::Slab;
use smallvec::SmallVec;

use crate::error::BroadcastError;
use crate::node::Ticket;
use crate::node::relay::{Confirmed, Reach};
use crate::sync::{Mutex, STRIPES, Stripes, stripe};
use crate::types::NodeId;

/// The unused slots that a stripe keeps.
const SPARE_SLOTS: usize = 4096;

/// The summary of a caller's receipts.
pub(crate) struct Outcome {
    /// How the targets of the last broadcast were chosen, and their number.
    pub(crate) reach: Reach,
    pub(crate) nodes: usize,
    /// The nodes that any receipt did not wait for, sorted.
    pub(crate) skipped: Vec<NodeId>,
}

struct Slot {
    ticket: Ticket,
    receipts: u64,
    outcome: Outcome,
    /// The task to wake when `receipts` reaches the number.
    waiter: Option<(u64, Waker)>,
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

    /// Leaves the waker that `cx` replaces in `replaced`.
    fn poll(
        &mut self,
        ticket: Ticket,
        due: u64,
        cx: &Context<'_>,
        replaced: &mut Option<(u64, Waker)>,
    ) -> Poll<Result<(), BroadcastError>> {
        let closed = self.closed;
        match self.slot(ticket) {
            Some(slot) if slot.receipts >= due => Poll::Ready(Ok(())),
            Some(slot) if !closed => {
                *replaced = slot.waiter.replace((due, cx.waker().clone()));
                Poll::Pending
            }
            Some(_) | None => Poll::Ready(Err(BroadcastError::Interrupted)),
        }
    }
}

/// The slots of one scope. Once it is closed, every wait for a missing receipt fails.
#[derive(Default)]
pub(super) struct Receipts(Stripes<Mutex<Table>>);

impl Receipts {
    fn table(&self, ticket: Ticket) -> &Mutex<Table> {
        self.0.get(ticket.0 as usize)
    }

    /// Adds a slot, which the caller must [`remove`](Self::remove).
    pub(super) fn insert(&self) -> Ticket {
        let stripe = stripe();
        let mut table = self.0.get(stripe).lock();
        table.serial = table.serial.wrapping_add(1);
        let ticket =
            Ticket(u64::from(table.serial) << 32 | (table.slots.vacant_key() * STRIPES + stripe) as u64);
        let outcome = Outcome { reach: Reach::Targeted, nodes: 0, skipped: Vec::new() };
        table.slots.insert(Slot { ticket, receipts: 0, outcome, waiter: None });
        ticket
    }

    pub(super) fn remove(&self, ticket: Ticket) {
        let slot = self.table(ticket).lock().slots.try_remove(index(ticket));
        drop(slot);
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

    pub(super) fn take_skipped(&self, ticket: Ticket) -> Vec<NodeId> {
        self.table(ticket)
            .lock()
            .slot(ticket)
            .map(|slot| std::mem::take(&mut slot.outcome.skipped))
            .unwrap_or_default()
    }

    /// Records receipts and wakes their callers. A receipt whose caller was cancelled is ignored.
    pub(super) fn record<'a>(&self, receipts: impl Iterator<Item = &'a Confirmed>) {
        let (mut receipts, mut wakers) = (receipts.peekable(), SmallVec::<[Waker; 2]>::new());
        while let Some(stripe) = receipts.peek().map(|next| self.table(next.settled.ticket)) {
            let mut table = stripe.lock();
            while let Some(Confirmed { settled, skipped }) =
                receipts.next_if(|next| std::ptr::eq(self.table(next.settled.ticket), stripe))
            {
                let Some(Slot { receipts, outcome, waiter, .. }) = table.slot(settled.ticket) else {
                    continue;
                };
                *receipts += 1;
                (outcome.reach, outcome.nodes) = (settled.reach, settled.nodes);
                for peer in skipped.peers() {
                    if let Err(place) = outcome.skipped.binary_search(&peer.node) {
                        outcome.skipped.insert(place, peer.node.clone());
                    }
                }
                if let Some((_, waker)) = waiter.take_if(|(due, _)| *due <= *receipts) {
                    wakers.push(waker);
                }
            }
        }
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Frees the memory that a past burst of callers has left behind.
    pub(super) fn trim(&self) {
        for table in self.0.iter() {
            let slots = &mut table.lock().slots;
            if slots.capacity() > 4 * slots.len() + SPARE_SLOTS {
                slots.shrink_to_fit();
            }
        }
    }

    pub(super) fn close(&self) {
        let mut waiters = Vec::new();
        for table in self.0.iter() {
            let mut table = table.lock();
            table.closed = true;
            waiters.extend(table.slots.iter_mut().filter_map(|(_, slot)| slot.waiter.take()));
        }
        waiters.into_iter().for_each(|(_, waker)| waker.wake());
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
        receipts.record([receipt(cancelled, 1)].iter());
        assert!(next.poll(&cx).is_pending());
        receipts.record([receipt(next.ticket, 2)].iter());
        assert!(matches!(next.poll(&cx), Poll::Ready(Ok(Outcome { nodes: 2, .. }))));
    }

    // Catches: a table that keeps its peak size; a caller that comes after the close and waits for ever
    #[test]
    fn the_table_shrinks_after_a_burst_and_fails_callers_once_closed() {
        let (receipts, cx) = (Receipts::default(), Context::from_waker(Waker::noop()));
        drop((0..50_000).map(|_| receipts.expect_one()).collect::<Vec<_>>());
        receipts.trim();
        assert!(receipts.0.get(stripe()).lock().slots.capacity() < 100);
        receipts.close();
        assert!(matches!(receipts.expect_one().poll(&cx), Poll::Ready(Err(BroadcastError::Interrupted))));
    }
}
