//! The memory that all clients on a node share for what they join, follow, watch and track.
//!
//! A client's first rooms do not count, so clients with many rooms cannot keep the others out of theirs.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::connection::Connection;
use super::{ClientError, SocketOptions};

/// The calls of a client that is in at most this many groups are free.
const FREE_ROOMS: usize = 16;
const MIN_BUDGET_BYTES: usize = 64 << 20;

pub(super) struct RoomBudget {
    free_bytes: AtomicUsize,
}

impl RoomBudget {
    pub(super) fn new(options: &SocketOptions) -> Arc<Self> {
        let bytes = (options.max_node_queued_bytes / 2).max(MIN_BUDGET_BYTES);
        Arc::new(Self { free_bytes: AtomicUsize::new(bytes) })
    }
}

/// A part of the budget, which returns when this is dropped.
pub(super) struct Charge {
    budget: Arc<RoomBudget>,
    bytes: usize,
}

impl Charge {
    /// Takes `bytes` for a call that is entering a room. Returns `None` if the call is free.
    pub(super) fn for_call(connection: &Connection, bytes: usize) -> Result<Option<Self>, ClientError> {
        if connection.update(|state, _| state.room_count()) <= FREE_ROOMS {
            return Ok(None);
        }
        Self::take(&connection.layer.room_budget, bytes).map(Some)
    }

    pub(super) fn take(budget: &Arc<RoomBudget>, bytes: usize) -> Result<Self, ClientError> {
        let mut charge = Self { budget: budget.clone(), bytes: 0 };
        charge.grow_to(bytes)?;
        Ok(charge)
    }

    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), ClientError> {
        let more = bytes.saturating_sub(self.bytes);
        let free_bytes = &self.budget.free_bytes;
        let taken =
            free_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |free| free.checked_sub(more));
        taken.map_err(|_| ClientError::NodeFull)?;
        self.bytes += more;
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.free_bytes.fetch_add(self.bytes, Ordering::Relaxed);
    }
}
