//! The rate limiter for snapshots. All partitions of a cache on one node share one rate, so that a node that
//! joins or leaves does not saturate the network.
//!
//! The technique is virtual scheduling, as in the generic cell rate algorithm: a sender reserves the next
//! free time slot for its chunk and sets a timer for it. A thousand waiting partitions therefore wake one at
//! a time, with no thundering herd. Idle time earns no credit beyond [`BURST`].

use std::sync::Arc;
use std::time::Duration;

use super::Context;
use super::log::entry_len;
use crate::cache::logs::{Piece, Time, Transfer};
use crate::cache::store::{Cursor, Entry, Store};
use crate::runtime::sync::Mutex;

/// How far a sender may run ahead of the rate.
const BURST: Duration = Duration::from_millis(100);
/// A history's logs have many messages for their bytes. Their bursts and chunks are smaller, or one would be a long step
/// on both nodes.
const LOG_BURST: Duration = Duration::from_millis(1);
const LOG_CHUNK_BYTES: usize = 64 << 10;

/// The rate limiter for a cache's snapshots. It holds the time at which all reservations end. Clones share
/// that state, so all shards of a cache on one node share one rate.
#[derive(Clone, Debug, Default)]
pub(crate) struct Budget(Arc<Mutex<Duration>>);

/// Returns how long `bytes` take to send at `rate` bytes per second.
fn time_of(bytes: usize, rate: u64) -> Duration {
    let nanos = (bytes as u128 * 1_000_000_000) / u128::from(rate.max(1));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

impl Budget {
    /// Reserves the next free slot for an estimated `bytes`, at `rate` bytes per second.
    fn reserve(&self, now: Duration, bytes: usize, rate: u64, burst: Duration) -> Slot {
        let time = time_of(bytes, rate);
        let mut spent = self.0.lock();
        let at = spent.saturating_sub(burst);
        *spent = (*spent).max(now).saturating_add(time);
        Slot { at, time, budget: self.clone() }
    }
}

/// A reservation in a [`Budget`]. Dropping it unused refunds its time.
#[derive(Debug)]
struct Slot {
    /// The earliest time at which the chunk may be sent.
    at: Duration,
    time: Duration,
    budget: Budget,
}

impl Slot {
    /// Consumes the slot, replacing the estimate with the `bytes` actually sent.
    fn spend(mut self, bytes: usize, rate: u64) {
        let used = time_of(bytes, rate);
        let mut spent = self.budget.0.lock();
        *spent = spent.saturating_sub(self.time).saturating_add(used);
        drop(spent);
        self.time = Duration::ZERO;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut spent = self.budget.0.lock();
        *spent = spent.saturating_sub(self.time);
    }
}

/// Reads the chunks of one snapshot, no faster than the [`Budget`] allows.
#[derive(Debug, Default)]
pub(crate) struct PacedSnapshot {
    /// The position after the last chunk.
    cursor: Option<Cursor>,
    /// The reservation for the next chunk, while it is not due.
    slot: Option<Slot>,
    finished: bool,
}

impl PacedSnapshot {
    /// Returns true once the final chunk has been read.
    pub(crate) fn is_finished(&self) -> bool {
        self.finished
    }

    /// Returns the time at which to call [`Self::next_chunk`] again, if the rate limit has deferred a chunk.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.slot.as_ref().map(|slot| slot.at)
    }

    /// Returns the entries of the next chunk, or `None` if the snapshot is finished or the rate limit defers the chunk.
    pub(crate) fn next_chunk(&mut self, store: &Store, ctx: Context<'_>) -> Option<Vec<Entry>> {
        if self.finished {
            return None;
        }
        let slot = self.take_due_slot(store, ctx.config.chunk_bytes, BURST, ctx)?;
        let chunk = store.chunk(self.cursor.as_ref(), ctx.config.chunk_bytes);
        slot.spend(chunk.entries.iter().map(entry_len).sum(), ctx.config.transfer_rate);
        self.finished = chunk.next.is_none();
        self.cursor = chunk.next;
        Some(chunk.entries)
    }

    /// Like [`Self::next_chunk`], for the store's logs.
    pub(super) fn next_pieces(
        &mut self,
        logs: &mut Transfer,
        store: &Store,
        ctx: Context<'_>,
    ) -> Option<Vec<Piece>> {
        let max_bytes = ctx.config.chunk_bytes.min(LOG_CHUNK_BYTES);
        let slot = self.take_due_slot(store, max_bytes, LOG_BURST, ctx)?;
        let pieces = logs.next_chunk(store.logs()?, max_bytes, Time::at(ctx.now));
        slot.spend(pieces.iter().map(Piece::wire_len).sum(), ctx.config.transfer_rate);
        Some(pieces)
    }

    /// Reserves the time for the next chunk, unless it has a reservation. Returns that once it is due.
    fn take_due_slot(
        &mut self,
        store: &Store,
        max_bytes: usize,
        burst: Duration,
        ctx: Context<'_>,
    ) -> Option<Slot> {
        self.slot.get_or_insert_with(|| {
            let store_bytes = usize::try_from(store.bytes()).unwrap_or(usize::MAX);
            ctx.budget.reserve(ctx.now, store_bytes.min(max_bytes), ctx.config.transfer_rate, burst)
        });
        self.slot.take_if(|slot| slot.at <= ctx.now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    // Catches: a separate budget for each clone; reservations that are never refunded
    #[test]
    fn transfers_take_turns_at_the_shared_rate() {
        let (budget, now) = (Budget::default(), ms(1000));
        let other = budget.clone();
        // At this rate, 100 bytes take 100 ms.
        let slots: Vec<Slot> =
            [&budget, &other, &budget].map(|budget| budget.reserve(now, 100, 1000, BURST)).into();
        assert_eq!(slots.iter().map(|slot| slot.at).collect::<Vec<_>>(), [ms(0), ms(1000), ms(1100)]);
        for slot in slots {
            slot.spend(100, 1000);
        }
        drop(other.reserve(now, 1_000_000, 1000, BURST));
        assert_eq!(budget.reserve(now, 1, 1000, BURST).at, ms(1200), "an unused slot is refunded");
        budget.reserve(now, 1000, 1000, BURST).spend(100, 1000);
        assert_eq!(budget.reserve(now, 1, 1000, BURST).at, ms(1300), "an overestimate is refunded");
        assert_eq!(
            budget.reserve(ms(60_000), 1, 1000, BURST).at,
            ms(1300),
            "after an idle period the slot is due immediately"
        );
    }
}
