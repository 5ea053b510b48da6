//! Synchronisation primitives that ignore poisoning and can be model-checked.
//!
//! [`Lock`], [`Cell`] and [`Counter`] implement `Clone`, `Eq` and `Hash` by value, so the model checker can
//! copy and compare the same node type that a server runs. The results are meaningful only while no other
//! thread uses the value. Under `cfg(muster_loom)`, these three and [`RwLock`] are built on loom's primitives.

use std::fmt;
use std::hash::{Hash, Hasher};
pub(crate) use std::sync::MutexGuard;
use std::sync::{Arc, PoisonError};

#[cfg(muster_loom)]
pub(crate) use loom::sync as modelled;
#[cfg(not(muster_loom))]
pub(crate) use std::sync as modelled;

pub(crate) use modelled::RwLockWriteGuard;
use modelled::atomic::{AtomicU64, Ordering};

/// A `std` mutex that ignores poisoning. Waiters sleep.
///
/// `parking_lot` is avoided because its waiters call `sched_yield` seven times before they sleep. On busy
/// processors each call costs a full scheduling round, so a lock held for 1 ms took tens of milliseconds to
/// acquire.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        match self.0.try_lock() {
            Ok(guard) => Some(guard),
            Err(std::sync::TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(std::sync::TryLockError::WouldBlock) => None,
        }
    }

    /// Reads the mutex to prefetch its cache line before it is locked. The return value is meaningless.
    pub(crate) fn prefetch(&self) -> bool {
        self.0.is_poisoned()
    }
}

/// A `std` reader-writer lock that ignores poisoning.
#[derive(Debug, Default)]
pub(crate) struct RwLock<T>(modelled::RwLock<T>);

impl<T> RwLock<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(modelled::RwLock::new(value))
    }

    #[inline]
    pub(crate) fn read(&self) -> modelled::RwLockReadGuard<'_, T> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A mutex with closure-scoped access, so it cannot be held across an `await`. Callers must not run user
/// callbacks under it.
#[derive(Default)]
pub(crate) struct Lock<T> {
    /// A turnstile, held by the thread that is next in line for `inner`.
    #[cfg(not(muster_loom))]
    turnstile: Mutex<()>,
    #[cfg(not(muster_loom))]
    inner: Mutex<T>,
    #[cfg(muster_loom)]
    inner: loom::sync::Mutex<T>,
}

impl<T> Lock<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            #[cfg(not(muster_loom))]
            turnstile: Mutex::new(()),
            #[cfg(not(muster_loom))]
            inner: Mutex::new(value),
            #[cfg(muster_loom)]
            inner: loom::sync::Mutex::new(value),
        }
    }

    /// Runs `step` under the lock. Takes a free lock at once, even ahead of a waiter.
    pub(crate) fn with<R>(&self, step: impl FnOnce(&mut T) -> R) -> R {
        #[cfg(not(muster_loom))]
        return step(&mut self.inner.try_lock().unwrap_or_else(|| self.lock_fairly()));
        #[cfg(muster_loom)]
        return match self.inner.lock() {
            Ok(mut guard) => step(&mut guard),
            Err(mut poisoned) => step(poisoned.get_mut()),
        };
    }

    /// Like [`Lock::with`], but lets a waiting thread go first. For long work done in steps, which would
    /// otherwise retake the lock each time before the waiter has woken up.
    pub(crate) fn with_fairly<R>(&self, step: impl FnOnce(&mut T) -> R) -> R {
        #[cfg(not(muster_loom))]
        return step(&mut self.lock_fairly());
        #[cfg(muster_loom)]
        self.with(step)
    }

    /// Acquires the lock through the turnstile, behind the thread that is already waiting.
    #[cfg(not(muster_loom))]
    fn lock_fairly(&self) -> MutexGuard<'_, T> {
        let _turnstile = self.turnstile.lock();
        self.inner.lock()
    }
}

impl<T: Clone> Clone for Lock<T> {
    fn clone(&self) -> Self {
        Self::new(self.with(|value| value.clone()))
    }
}

impl<T: PartialEq> PartialEq for Lock<T> {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other) || self.with(|a| other.with(|b| a == b))
    }
}

impl<T: Eq> Eq for Lock<T> {}

impl<T: Hash> Hash for Lock<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.with(|value| value.hash(state));
    }
}

impl<T: fmt::Debug> fmt::Debug for Lock<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.with(|value| value.fmt(f))
    }
}

/// An atomically replaceable value with lock-free reads (read-copy-update).
pub(crate) struct Cell<T> {
    #[cfg(not(muster_loom))]
    inner: arc_swap::ArcSwap<T>,
    #[cfg(muster_loom)]
    inner: Lock<Arc<T>>,
}

impl<T> Cell<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            #[cfg(not(muster_loom))]
            inner: arc_swap::ArcSwap::from_pointee(value),
            #[cfg(muster_loom)]
            inner: Lock::new(Arc::new(value)),
        }
    }

    /// Returns the current value, which the caller may keep indefinitely.
    pub(crate) fn load(&self) -> Arc<T> {
        #[cfg(not(muster_loom))]
        return self.inner.load_full();
        #[cfg(muster_loom)]
        return self.inner.with(|value| value.clone());
    }

    /// Calls `look` with the current value, normally without updating its reference count.
    pub(crate) fn read<R>(&self, look: impl FnOnce(&Arc<T>) -> R) -> R {
        #[cfg(not(muster_loom))]
        return look(&self.inner.load());
        #[cfg(muster_loom)]
        return look(&self.load());
    }

    pub(crate) fn store(&self, value: T) {
        #[cfg(not(muster_loom))]
        self.inner.store(Arc::new(value));
        #[cfg(muster_loom)]
        self.inner.with(|cell| *cell = Arc::new(value));
    }
}

impl<T> Clone for Cell<T> {
    fn clone(&self) -> Self {
        Self {
            #[cfg(not(muster_loom))]
            inner: arc_swap::ArcSwap::new(self.load()),
            #[cfg(muster_loom)]
            inner: Lock::new(self.load()),
        }
    }
}

impl<T: PartialEq> PartialEq for Cell<T> {
    fn eq(&self, other: &Self) -> bool {
        let a = self.load();
        let b = other.load();
        Arc::ptr_eq(&a, &b) || a == b
    }
}

impl<T: Eq> Eq for Cell<T> {}

impl<T: Hash> Hash for Cell<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.load().hash(state);
    }
}

impl<T: fmt::Debug> fmt::Debug for Cell<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.load().fmt(f)
    }
}

/// The number of [`Stripes`].
pub(crate) const STRIPES: usize = 16;

/// A fixed number of values (stripes), of which each thread uses one, so that threads seldom write to the same cache
/// line.
#[derive(Debug, Default)]
pub(crate) struct Stripes<T>(Box<[Padded<T>; STRIPES]>);

#[derive(Debug, Default)]
#[repr(align(128))]
struct Padded<T>(T);

/// Returns the index of the calling thread's stripe.
#[inline]
pub(crate) fn stripe() -> usize {
    static THREADS: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
    thread_local!(static STRIPE: usize = THREADS.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
    STRIPE.with(|stripe| *stripe % STRIPES)
}

impl<T> Stripes<T> {
    #[inline]
    #[allow(clippy::indexing_slicing, reason = "the index is a remainder of the length")]
    pub(crate) fn get(&self, stripe: usize) -> &T {
        &self.0[stripe % STRIPES].0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|padded| &padded.0)
    }
}

/// An atomic counter that starts at 1 and returns each number once.
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn new() -> Self {
        Self(AtomicU64::new(1))
    }

    pub(crate) fn next(&self) -> u64 {
        self.0.fetch_add(1, Ordering::SeqCst)
    }

    /// Returns the next number without consuming it.
    pub(crate) fn peek(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

impl Clone for Counter {
    fn clone(&self) -> Self {
        Self(AtomicU64::new(self.peek()))
    }
}

impl PartialEq for Counter {
    fn eq(&self, other: &Self) -> bool {
        self.peek() == other.peek()
    }
}

impl Eq for Counter {}

impl Hash for Counter {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.peek().hash(state);
    }
}

impl fmt::Debug for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.peek().fmt(f)
    }
}

/// Tests of the lock's fairness.
#[cfg(all(test, not(muster_loom)))]
mod tests {
    use super::*;

    // Guards against a `with_fairly` that behaves like `with` and retakes the lock before the waiter wakes
    // up.
    #[test]
    fn a_waiting_thread_gets_the_lock_before_the_next_fair_acquisition() {
        let served = Lock::new(false);
        std::thread::scope(|scope| {
            served.with_fairly(|_| {
                scope.spawn(|| served.with(|served| *served = true));
                while served.turnstile.try_lock().is_some() {
                    std::thread::yield_now();
                }
            });
            assert!(served.with_fairly(|served| *served));
        });
    }
}
