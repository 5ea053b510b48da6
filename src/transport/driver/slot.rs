//! Holds the current incarnation of a transport, from `start` to `shutdown`. At most one runs at a time, and each has a
//! higher number than the one before.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwapOption;

use super::{LinkDriver, Stop};
use crate::runtime::sync::Mutex;
use crate::transport::{Frame, SendError, TransportError};
use crate::types::{Incarnation, Peer};

/// Returns the incarnation number for a new start: `clock`, or by default the wall-clock time in microseconds. It is
/// raised above `last`, the previous start's number, in case the clock went backwards.
pub(crate) fn next_incarnation(clock: Option<Incarnation>, last: Option<Incarnation>) -> Incarnation {
    let clock = clock.unwrap_or_else(|| {
        let micros = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        Incarnation::new(u64::try_from(micros).unwrap_or(u64::MAX)).unwrap_or(Incarnation::MIN)
    });
    last.map_or(clock, |last| clock.max(last.next()))
}

/// Holds the latest incarnation of a transport. `T` is the state that its tasks share. Dropping the slot
/// stops the incarnation gracefully, in the background.
pub(crate) struct Slot<T: AsRef<LinkDriver>> {
    /// Written under `starting`. Every send reads it without locking.
    latest: ArcSwapOption<T>,
    starting: Mutex<()>,
}

// A panic in a call to the scope halts the driver, so a caller never sees the driver's state half updated.
impl<T: AsRef<LinkDriver>> UnwindSafe for Slot<T> {}
impl<T: AsRef<LinkDriver>> RefUnwindSafe for Slot<T> {}

impl<T: AsRef<LinkDriver>> Slot<T> {
    pub(crate) fn new() -> Self {
        Self { latest: ArcSwapOption::empty(), starting: Mutex::default() }
    }

    /// Installs the incarnation that `create` returns, unless one is running. `create` gets the number of the
    /// previous one.
    pub(crate) fn begin<R>(
        &self,
        create: impl FnOnce(Option<Incarnation>) -> Result<(Arc<T>, R), TransportError>,
    ) -> Result<(Arc<T>, R), TransportError> {
        tokio::runtime::Handle::try_current()
            .map_err(|error| TransportError::Failed { reason: error.to_string() })?;
        let _starting = self.starting.lock();
        let latest = self.latest();
        let latest = latest.as_deref().map(T::as_ref);
        if let Some(running) = latest.filter(|driver| driver.is_running()) {
            return Err(TransportError::AlreadyStarted { node: running.node.clone() });
        }
        let (next, rest) = create(latest.map(|driver| driver.me().incarnation))?;
        self.latest.store(Some(next.clone()));
        Ok((next, rest))
    }

    /// Returns the latest incarnation, even if it has stopped.
    pub(crate) fn latest(&self) -> Option<Arc<T>> {
        self.latest.load_full()
    }

    pub(crate) fn running(&self) -> Option<Arc<T>> {
        self.latest().filter(|latest| T::as_ref(latest).is_running())
    }

    pub(crate) fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        match self.latest.load().as_deref() {
            Some(latest) => latest.as_ref().try_send(to, frame),
            None => Err(SendError::NoLink(frame)),
        }
    }

    /// Queues a frame, waiting for capacity. A waiting sender never continues in the next incarnation.
    pub(crate) async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let Some(latest) = self.latest() else { return Err(SendError::NoLink(frame)) };
        let driver = T::as_ref(&latest);
        driver.waiters.send(to, frame, |to, frame| driver.try_send(to, frame)).await
    }

    /// Stops the latest incarnation and waits until its tasks have ended. The stop continues if the future is
    /// dropped.
    pub(crate) async fn stop(&self, how: Stop) {
        let Some(latest) = self.latest() else { return };
        let driver = T::as_ref(&latest);
        driver.stop(how);
        driver.ended().await;
    }

    /// Starts an orderly shutdown of the latest incarnation, without waiting for it.
    pub(crate) fn begin_shutdown(&self) {
        if let Some(latest) = self.latest() {
            T::as_ref(&latest).stop(Stop::Graceful);
        }
    }
}

impl<T: AsRef<LinkDriver>> Drop for Slot<T> {
    fn drop(&mut self) {
        self.begin_shutdown();
    }
}

/// Runs a closure that stops the new incarnation if its start fails or is cancelled.
pub(crate) struct StartGuard<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> StartGuard<F> {
    pub(crate) fn new(stop: F) -> Self {
        Self(Some(stop))
    }

    /// Waits for the outcome of the start, and keeps the incarnation running if it succeeded.
    pub(crate) async fn started(mut self, driver: &LinkDriver) -> Result<Peer, TransportError> {
        let me = driver.started().await?;
        self.0 = None;
        Ok(me)
    }
}

impl<F: FnOnce()> Drop for StartGuard<F> {
    fn drop(&mut self) {
        if let Some(stop) = self.0.take() {
            stop();
        }
    }
}
