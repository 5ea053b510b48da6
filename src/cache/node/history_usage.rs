//! The memory of a history that is not part of its demand; see [`memory`](super::memory).

use crate::cache::legacy_log::empty_heads;
use crate::cache::legacy_log::eviction::Order;
use crate::cache::replica::Replica;

/// The bytes that a history reports beside its demand, for one replica or for a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HistoryUsage {
    /// The heap bytes beyond the reserve that pressure would free without an eviction.
    pub(crate) surplus: u64,
    /// The bytes by which the empty heads exceed their reserve, once their eviction in progress is complete.
    pub(crate) empty_heads: u64,
    /// The bytes of the replicas that have just arrived.
    pub(crate) credit: u64,
}

impl HistoryUsage {
    /// Measures a replica that has this `credit`, and is about to lose `leaving` bytes of empty heads.
    pub(super) fn of(
        replica: &Replica,
        order: Order,
        credit: u64,
        leaving: u64,
        under_pressure: bool,
    ) -> Self {
        let excess = empty_heads::excess_bytes(replica.store(), order);
        let counted = replica.ranked_heap_bytes() + order.reserve() + excess + replica.log_bytes();
        // Under pressure, the surplus has been freed, or will be once it is replicated.
        let surplus = if under_pressure { 0 } else { replica.heap_bytes().saturating_sub(counted) };
        Self { surplus, empty_heads: excess.saturating_sub(leaving), credit }
    }

    /// Updates this sum for a `part` of it that changes to `new`.
    pub(super) fn replace_part(&mut self, part: &mut Self, new: Self) {
        self.surplus = self.surplus - part.surplus + new.surplus;
        self.empty_heads = self.empty_heads - part.empty_heads + new.empty_heads;
        self.credit = self.credit - part.credit + new.credit;
        *part = new;
    }
}
