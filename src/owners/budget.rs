//! A number of bytes that the [sequencers](super::sequencer) of a caller share.
//!
//! A sequencer may hold no more than is still free (the dynamic threshold of Choudhury and Hahne, 1998). The last
//! quarter is only for sequencers that hold nothing, so that stuck sequencers cannot use it up one after another.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

/// The interval at which a waiting sequencer looks for capacity that other sequencers have freed.
const RECHECK: Duration = Duration::from_millis(100);

/// The part of a budget that one sequencer holds.
pub(super) struct Share {
    bytes: AtomicUsize,
    freed: Notify,
    /// Has one permit, so that only the sequencer's first waiting call checks for capacity.
    turn: Semaphore,
}

impl Default for Share {
    fn default() -> Self {
        Self { bytes: AtomicUsize::new(0), freed: Notify::new(), turn: Semaphore::new(1) }
    }
}

impl Share {
    /// Waits until the sequencer's earlier calls have stopped waiting for capacity. The call joins the queue on the
    /// first poll, which Tokio's cooperative scheduling might otherwise postpone.
    pub(super) async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        unconstrained(self.turn.acquire()).await.ok()
    }
}

pub(super) struct Budget {
    free: Arc<Semaphore>,
    capacity: u32,
}

/// Bytes of a budget, which are freed on drop.
pub(super) struct Reservation {
    share: Arc<Share>,
    permit: OwnedSemaphorePermit,
}

impl Budget {
    pub(super) fn new(capacity: usize) -> Self {
        let capacity = u32::try_from(capacity).unwrap_or(u32::MAX);
        Self { free: Arc::new(Semaphore::new(capacity as usize)), capacity }
    }

    pub(super) fn is_unused(&self) -> bool {
        self.free.available_permits() == self.capacity as usize
    }

    /// Waits until `share` may hold `bytes` more, but not above `limit`. A sequencer that holds nothing may reserve any
    /// size.
    ///
    /// It completes on the first poll if it need not wait, so that it does not reorder the calls of one task.
    pub(super) async fn reserve(
        &self,
        share: &Arc<Share>,
        bytes: usize,
        limit: usize,
    ) -> Option<Reservation> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.capacity);
        let _turn = share.turn().await?;
        loop {
            let held = share.bytes.load(Ordering::Acquire);
            let shared = self.free.available_permits().saturating_sub(self.capacity as usize / 4);
            if held == 0 || held + bytes as usize <= shared.min(limit) {
                break;
            }
            let _is_elapsed = timeout(RECHECK, share.freed.notified()).await;
        }
        let permit = unconstrained(self.free.clone().acquire_many_owned(bytes)).await.ok()?;
        share.bytes.fetch_add(permit.num_permits(), Ordering::AcqRel);
        Some(Reservation { share: share.clone(), permit })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.share.bytes.fetch_sub(self.permit.num_permits(), Ordering::AcqRel);
        self.share.freed.notify_one();
    }
}
