//! Postpones the socket writes that a thread causes, as `TCP_CORK` does.
//!
//! The router sends frames under its locks, and a system call there would hold up every other thread. The frames
//! that one input causes also share their writes this way.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use super::driver::{LinkDriver, RawHandle};

/// The connections whose writes a thread postpones.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Corked {
    None,
    Reading(*const LinkDriver),
    All,
}

thread_local! {
    static CORKED: Cell<Corked> = const { Cell::new(Corked::None) };
    /// True if `POSTPONED` may have an entry.
    static OWES: Cell<bool> = const { Cell::new(false) };
    static POSTPONED: RefCell<Vec<Arc<RawHandle>>> = const { RefCell::new(Vec::new()) };
}

/// Makes this thread's postponed writes when it is dropped. Other threads' frames on those connections wait as long.
pub(crate) struct Cork {
    before: Corked,
}

impl Cork {
    /// Postpones the writes of every transport. No application code may run meanwhile.
    #[inline]
    pub(crate) fn all() -> Self {
        Self { before: CORKED.replace(Corked::All) }
    }

    /// Leaves the frames for `driver` in its queues, because the caller unlocks it at the end of a read. A subscriber may
    /// still wait for a call over another transport.
    #[inline]
    pub(super) fn reading(driver: &LinkDriver) -> Self {
        Self { before: CORKED.replace(Corked::Reading(driver)) }
    }
}

/// Returns `true` if this thread is handling a read of `driver`.
#[inline]
pub(super) fn is_reading(driver: &LinkDriver) -> bool {
    CORKED.get() == Corked::Reading(driver)
}

impl Drop for Cork {
    #[inline]
    fn drop(&mut self) {
        CORKED.set(self.before);
        if OWES.replace(false) {
            POSTPONED.with_borrow_mut(|all| all.drain(..).for_each(|handle| handle.write()));
        }
    }
}

/// Has the output of a connection written: at once, or when this thread's [`Cork::all`] is dropped.
pub(super) fn write(handle: &Arc<RawHandle>) {
    // The list is unavailable while its writes are being made, and while the thread exits.
    let postpone =
        |all: &RefCell<Vec<_>>| all.try_borrow_mut().map(|mut all| all.push(handle.clone())).is_ok();
    match CORKED.get() == Corked::All && POSTPONED.try_with(postpone) == Ok(true) {
        true => OWES.set(true),
        false => handle.write(),
    }
}
