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

/// Makes this thread's postponed writes when it is dropped.
pub(crate) struct Cork {
    before: Corked,
}

impl Cork {
    /// Postpones the writes of every transport. No application code may run meanwhile.
    #[inline]
    pub(crate) fn all() -> Self {
        Self { before: CORKED.replace(Corked::All) }
    }

    /// Postpones the writes of `driver` until the end of a read. A subscriber may still wait for a call over another
    /// transport.
    #[inline]
    pub(super) fn reading(driver: &LinkDriver) -> Self {
        Self { before: CORKED.replace(Corked::Reading(driver)) }
    }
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

/// Has the output of a connection of `driver` written: at once, or when this thread's [`Cork`] is dropped.
#[inline]
pub(super) fn write(driver: &LinkDriver, handle: Arc<RawHandle>) {
    let mut handle = Some(handle);
    if [Corked::All, Corked::Reading(driver)].contains(&CORKED.get()) {
        // The list is unavailable while its writes are being made, and while the thread exits.
        let _ = POSTPONED.try_with(|all| {
            let Ok(mut all) = all.try_borrow_mut() else { return };
            // A repeated entry is harmless, and a full search would make a flood quadratic.
            let new = handle.take().filter(|new| !all.iter().rev().take(16).any(|it| Arc::ptr_eq(it, new)));
            all.extend(new);
            OWES.set(true);
        });
    }
    handle.iter().for_each(|handle| handle.write());
}
