//! Postpones the socket writes that a thread causes, as `TCP_CORK` does.
//!
//! The scope sends frames under its locks, and a system call there would hold up every other thread. Postponing also
//! lets the frames that one input causes go out in one write per connection.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use super::driver::{LinkDriver, RawHandle};

/// The connections whose writes a thread postpones.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Corked {
    None,
    /// The connections of the link driver whose incoming packets the thread is handling. The pointer is only compared.
    Reading(*const LinkDriver),
    All,
}

thread_local! {
    static CORKED: Cell<Corked> = const { Cell::new(Corked::None) };
    static IS_UNHURRIED: Cell<bool> = const { Cell::new(false) };
    /// True if `POSTPONED` may have an entry.
    static OWES: Cell<bool> = const { Cell::new(false) };
    static POSTPONED: RefCell<Vec<Arc<RawHandle>>> = const { RefCell::new(Vec::new()) };
}

/// A guard that postpones this thread's socket writes while it lives, and makes them when it is dropped.
pub(crate) struct Cork {
    before: Corked,
}

impl Cork {
    /// Postpones the writes of every transport. No application code may run meanwhile.
    #[inline]
    pub(crate) fn all() -> Self {
        Self { before: CORKED.replace(Corked::All) }
    }

    /// Postpones them during each poll of `future`.
    #[cfg(feature = "presence")]
    pub(crate) async fn around<F: Future>(future: F) -> F::Output {
        let mut future = std::pin::pin!(future);
        std::future::poll_fn(|context| {
            let _cork = Self::all();
            future.as_mut().poll(context)
        })
        .await
    }

    /// Postpones the writes of `driver` while the thread handles the packets of one read. The writes of other
    /// transports are not postponed, because an application callback that runs meanwhile may wait for a call over one
    /// of them.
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
            POSTPONED.with_borrow_mut(|postponed| {
                for handle in postponed.drain(..) {
                    handle.write();
                }
            });
        }
    }
}

/// A guard under which the frames that this thread sends may wait a few milliseconds for their connection's next write.
pub(crate) struct Unhurried {
    before: bool,
}

impl Unhurried {
    /// Has that effect only if `may_wait` is true.
    #[inline]
    pub(crate) fn when(may_wait: bool) -> Self {
        Self { before: IS_UNHURRIED.replace(may_wait) }
    }
}

impl Drop for Unhurried {
    #[inline]
    fn drop(&mut self) {
        IS_UNHURRIED.set(self.before);
    }
}

/// Starts the write of a connection of `driver`: at once, when this thread's [`Cork`] is dropped, or later if the
/// thread is [`Unhurried`].
#[inline]
pub(super) fn write(driver: &LinkDriver, handle: Arc<RawHandle>) {
    if IS_UNHURRIED.get() && handle.try_defer() {
        return;
    }
    let mut write_now = Some(handle);
    let is_corked = [Corked::All, Corked::Reading(driver)].contains(&CORKED.get());
    if is_corked {
        // The list is unavailable while its writes are being made, and while the thread exits.
        let _ = POSTPONED.try_with(|postponed| {
            let Ok(mut postponed) = postponed.try_borrow_mut() else { return };
            let Some(handle) = write_now.take() else { return };
            // A repeated entry is harmless, and a full search would make a flood quadratic.
            let is_listed = postponed.iter().rev().take(16).any(|listed| Arc::ptr_eq(listed, &handle));
            if !is_listed {
                postponed.push(handle);
            }
            OWES.set(true);
        });
    }
    if let Some(handle) = write_now {
        handle.write();
    }
}
