//! The counts that all [`Sockets`](super::Sockets) of a scope share. The scope's metrics sample them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::state::{Cause, Memory};
use crate::driver::Driver;
use crate::driver::extension::Extension;

/// Holds the [`Metrics`] of a scope, from the creation of its first `Sockets` on.
#[derive(Default)]
pub(crate) struct Totals(OnceLock<Arc<Metrics>>);

impl Extension for Totals {}

impl Totals {
    pub(crate) fn of(driver: &Driver) -> Option<&Metrics> {
        driver.extension::<Self>()?.0.get().map(Arc::as_ref)
    }

    pub(super) fn start(driver: &Driver) -> Arc<Metrics> {
        driver
            .extension::<Self>()
            .map(|totals| totals.0.get_or_init(Arc::default).clone())
            .unwrap_or_default()
    }
}

#[derive(Default)]
pub(crate) struct Metrics {
    pub(super) memory: Arc<Memory>,
    pub(super) input_memory: Arc<Memory>,
    clients: AtomicU64,
    refused: AtomicU64,
    closed: [AtomicU64; Cause::LABELS.len()],
}

impl Metrics {
    pub(crate) fn clients(&self) -> u64 {
        self.clients.load(Ordering::Relaxed)
    }

    pub(crate) fn queued_bytes(&self) -> u64 {
        self.memory.used() as u64
    }

    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that have ended, by the label of their cause.
    pub(crate) fn closed(&self) -> [(&'static str, u64); Cause::LABELS.len()] {
        Cause::LABELS.map(|(cause, label)| (label, self.closed[cause as usize].load(Ordering::Relaxed)))
    }

    pub(super) fn add_client(&self) {
        self.clients.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn remove_client(&self) {
        self.clients.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn count_refusal(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_close(&self, cause: Cause) {
        self.closed[cause as usize].fetch_add(1, Ordering::Relaxed);
    }
}
