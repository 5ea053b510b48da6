//! Postpones the broadcasts that subscribers make during a delivery, so that deliveries never recurse.
//!
//! Such a broadcast goes into its scope's admission queue, and is postponed there until the thread's outermost delivery
//! has ended. The thread keeps only a list of the entries to release.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use super::Driver;
use crate::types::Group;

/// The number of postponed broadcasts that the thread starts itself. The delivery task starts the rest, so
/// that subscribers that answer each other for ever do not keep the thread.
const MAX_STARTED_INLINE: usize = 64;

thread_local! {
    /// The number of nested [`delivering`] calls.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
    static POSTPONED: RefCell<VecDeque<Postponed>> = const { RefCell::new(VecDeque::new()) };
}

/// A postponed entry in the admission queue of a scope.
struct Postponed {
    driver: Arc<Driver>,
    group: Group,
    id: u64,
}

/// One level of [`DEPTH`]. Leaving the outermost level releases the postponed broadcasts.
struct Level;

impl Drop for Level {
    fn drop(&mut self) {
        release_postponed();
        DEPTH.set(DEPTH.get() - 1);
    }
}

/// Runs `deliver`, which may call subscribers, and then the broadcasts that they have made.
pub(crate) fn delivering<R>(deliver: impl FnOnce() -> R) -> R {
    DEPTH.set(DEPTH.get() + 1);
    let _level = Level;
    deliver()
}

/// Returns `true` if this thread is in a delivery, so that a subscriber may be on its stack.
pub(super) fn is_delivering() -> bool {
    DEPTH.get() > 0
}

/// Remembers a postponed entry of the admission queue, to release it when this thread's outermost delivery ends.
pub(super) fn postpone(driver: &Arc<Driver>, group: Group, id: u64) {
    let remembered = POSTPONED.try_with(|all| {
        all.borrow_mut().push_back(Postponed { driver: driver.clone(), group: group.clone(), id });
    });
    if remembered.is_err() {
        // The thread is exiting.
        driver.broadcasts.release(driver, &group, id, false);
    }
}

/// Releases the postponed broadcasts, unless an outer delivery is still in progress. Returns the number of
/// deliveries that they cause on this node. Must be called from [`delivering`], between two messages.
#[inline]
pub(super) fn release_postponed() -> usize {
    if DEPTH.get() != 1 || POSTPONED.try_with(|all| all.borrow().is_empty()).unwrap_or(true) {
        return 0;
    }
    release_all()
}

/// Releases all of this thread's postponed broadcasts, and returns the number of local deliveries that they cause.
#[inline(never)]
fn release_all() -> usize {
    let mut released = 0;
    let mut caused = 0;
    // The borrow ends before the broadcast starts, because its subscribers may postpone more.
    while let Ok(Some(Postponed { driver, group, id })) =
        POSTPONED.try_with(|all| all.borrow_mut().pop_front())
    {
        caused += driver.node.local_members(group.as_bytes()).len().max(1);
        driver.broadcasts.release(&driver, &group, id, released < MAX_STARTED_INLINE);
        released += 1;
    }
    caused
}
