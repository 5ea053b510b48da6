//! Keeps the scenarios of this binary from disturbing each other.
//!
//! The test runner starts tests in parallel. A cluster of node processes runs alone: its loopback addresses
//! are reused by later clusters, and load from other tests would trip its failure detectors and distort the
//! times that it prints. Tests that bind only ephemeral ports may run beside each other.

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

static MACHINE: RwLock<()> = RwLock::new(());

/// Permission to run, held until the scenario ends. A test must not take two.
#[allow(dead_code, reason = "the guards are only held")]
pub(crate) enum RunPermit {
    Exclusive(RwLockWriteGuard<'static, ()>),
    Shared(RwLockReadGuard<'static, ()>),
}

impl RunPermit {
    /// Blocks until no other scenario runs.
    pub(crate) fn exclusive() -> Self {
        Self::Exclusive(MACHINE.write())
    }

    /// Blocks until no exclusive scenario runs.
    pub(crate) fn shared() -> Self {
        Self::Shared(MACHINE.read())
    }
}
