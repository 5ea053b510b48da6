//! Connections that are read and written by tasks of their own, instead of by the link driver's task.
//!
//! When a connection has output, the driver offers it to the connection's [`DirectWriter`], or else wakes its
//! writer task. The tasks end by a shared deadline, which is set when the connection starts to close and can only
//! move earlier.
//!
//! Nothing is written while the link layer has effects pending, such as telling the scope of a new session.
//! Otherwise a peer could hear of a session before the local scope has.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::unconstrained;
use tokio::time::Instant;

use super::{LinkDriver, State};
use crate::runtime::sync::modelled::atomic::AtomicBool;
use crate::transport::link::{Links, RawId};
use crate::types::NodeId;

/// Time allowed for a closing connection to write its remaining output and for the peer to close its side.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// The state that a connection's tasks share with the driver.
pub(crate) struct RawHandle {
    pub(crate) raw: RawId,
    /// Wakes the connection's writer task.
    pub(crate) wake: Notify,
    pub(crate) direct: OnceLock<Weak<dyn DirectWriter>>,
    /// True if the writer was woken and has not polled since. The flag is cleared before the output is taken, and read
    /// after output has been queued. The locks of the link layer therefore order these accesses, and `Relaxed` is
    /// enough.
    woken: AtomicBool,
    /// The time by which the tasks must end; `None` until the connection starts to close.
    deadline: watch::Sender<Option<Instant>>,
    /// True once there is a deadline. It is cheaper to read on every poll than `deadline` itself.
    ending: AtomicBool,
}

/// Writes a connection's output on the thread that has produced it, which saves a hand-off to the writer task.
pub(crate) trait DirectWriter: Send + Sync {
    /// Calls [`LinkDriver::output`] and writes without blocking. Returns `false` if the writer task must run.
    fn try_write(&self) -> bool;

    /// Leaves the output to the connection's next write, or to a timer. Returns `false` if it must be written now.
    fn try_defer(&self) -> bool;
}

/// The writer's next step after [`LinkDriver::output`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriterStep {
    /// Write the output, then poll again.
    More,
    /// There is no output. The writer is woken when there is.
    Idle,
    /// Nothing may be written until the pending effects have run. The writer is woken then.
    Later,
    /// Write the output, then close the connection.
    Closed,
}

/// Returns whether the local node dialled this connection of [`LinkDriver::open`]. The identifier holds the
/// answer, because a refusal may be handled after its connection is gone.
pub(crate) fn is_dialled(raw: RawId) -> bool {
    raw.0 & 1 == 1
}

impl RawHandle {
    /// Returns `true` if the writer must be woken for new output. Otherwise it has a wake-up pending, and will take
    /// all output that has been queued so far.
    pub(super) fn is_asleep(&self) -> bool {
        !self.woken.load(Ordering::Relaxed)
    }

    /// Writes the connection's output on this thread if possible, and otherwise wakes the writer task. The driver
    /// must not be locked.
    pub(in crate::transport) fn write(&self) {
        if self.woken.swap(true, Ordering::Relaxed) {
            return;
        }
        let direct = self.direct.get().and_then(Weak::upgrade);
        let is_written = direct.is_some_and(|writer| writer.try_write());
        if !is_written {
            self.wake.notify_one();
        }
    }

    /// See [`DirectWriter::try_defer`].
    pub(in crate::transport) fn try_defer(&self) -> bool {
        self.direct.get().and_then(Weak::upgrade).is_some_and(|writer| writer.try_defer())
    }

    /// Starts a graceful close: the tasks end when they are done, or after [`LINGER`].
    pub(crate) fn end_soon(&self) {
        self.end_at(Instant::now() + LINGER);
    }

    /// Makes the connection's tasks end at once, without time to write the remaining output.
    pub(super) fn end_now(&self) {
        self.end_at(Instant::now());
    }

    /// Sets the time by which the connection's tasks must end, unless an earlier one is set.
    fn end_at(&self, at: Instant) {
        self.ending.store(true, Ordering::Release);
        self.deadline.send_if_modified(|deadline| {
            let earlier = deadline.is_none_or(|current| at < current);
            if earlier {
                *deadline = Some(at);
            }
            earlier
        });
    }

    /// Runs `work` until the deadline has passed, and then returns `None`.
    pub(crate) async fn until_expired<F: Future>(&self, work: F) -> Option<F::Output> {
        let mut work = pin!(work);
        let mut expired = pin!(self.expired());
        let mut registered: Option<Waker> = None;
        poll_fn(|context| {
            // Until there is a deadline, `expired` cannot complete, so it is polled only to register a new waker.
            let is_known = registered.as_ref().is_some_and(|waker| waker.will_wake(context.waker()));
            let mut is_over = false;
            if !is_known || self.ending.load(Ordering::Acquire) {
                registered = Some(context.waker().clone());
                is_over = pin!(unconstrained(expired.as_mut())).poll(context).is_ready();
            }
            match work.as_mut().poll(context) {
                Poll::Pending if is_over => Poll::Ready(None),
                polled => polled.map(Some),
            }
        })
        .await
    }

    /// Completes when the deadline has passed.
    async fn expired(&self) {
        let mut deadline = self.deadline.subscribe();
        loop {
            let at = *deadline.borrow_and_update();
            match at {
                None => drop(deadline.changed().await),
                Some(at) if at <= Instant::now() => return,
                Some(at) => drop(tokio::time::timeout_at(at, deadline.changed()).await),
            }
        }
    }
}

impl State {
    /// Returns a connection that has output and whose writer has not been woken yet.
    #[inline]
    pub(super) fn take_writer(&mut self) -> Option<Arc<RawHandle>> {
        let has_none =
            self.handles.is_empty() || (!self.links.has_output() && self.waiting_writers.is_empty());
        if has_none { None } else { self.find_writer() }
    }

    /// The slow path of `take_writer`. Also starts the deadline of each closing connection that it meets.
    fn find_writer(&mut self) -> Option<Arc<RawHandle>> {
        loop {
            let raw = self.links.poll_dirty().or_else(|| self.take_waiting())?;
            let Some(handle) = self.handles.get(&raw) else { continue };
            if self.links.is_closing(raw) {
                handle.end_soon();
            }
            if handle.is_asleep() {
                return Some(handle.clone());
            }
        }
    }

    /// Takes a connection whose write had to wait for the pending effects, once none is left.
    fn take_waiting(&mut self) -> Option<RawId> {
        if self.links.has_effects() { None } else { self.waiting_writers.pop_first() }
    }
}

impl LinkDriver {
    /// Registers a connection and begins its handshake. If `node` is given, the peer must have that name.
    /// Returns `None` if `limit` connections are open, or the driver has halted.
    pub(crate) fn open(&self, node: Option<NodeId>, dialled: bool, limit: usize) -> Option<Arc<RawHandle>> {
        let mut state = self.state.write();
        if state.handles.len() >= limit || self.is_halted() {
            return None;
        }
        state.last_raw += 1;
        let raw = RawId((state.last_raw << 1) | u64::from(dialled));
        let deadline = watch::Sender::new(None);
        let handle = Arc::new(RawHandle {
            raw,
            wake: Notify::new(),
            direct: OnceLock::new(),
            woken: AtomicBool::default(),
            deadline,
            ending: AtomicBool::default(),
        });
        state.handles.insert(raw, handle.clone());
        match node {
            Some(node) => state.links.handle_opened_as(raw, node, self.now()),
            None => state.links.handle_opened(raw, self.now()),
        }
        self.unlock(state);
        Some(handle)
    }

    /// Removes a connection that has ended. Never calls the scope, so it is safe in a destructor.
    pub(crate) fn closed(&self, handle: &RawHandle) {
        let mut state = self.state.write();
        state.links.handle_closed(handle.raw, self.now());
        state.handles.remove(&handle.raw);
        state.waiting_writers.remove(&handle.raw);
        self.unlock(state);
        handle.end_now();
        // A graceful stop waits for the last connection.
        if self.is_stopping() {
            self.wake.notify_one();
        }
    }

    /// Breaks the connections to `node`.
    pub(crate) fn break_connections(&self, node: &NodeId) {
        let state = self.state.write();
        let handles = state.links.connections_of(node).filter_map(|raw| state.handles.get(&raw));
        for handle in handles {
            handle.end_now();
        }
    }

    /// Like [`LinkDriver::output`], but under the read lock, so that other connections can be written at the same time.
    /// Returns `false` if nothing may be written now or `take` returns `false`. The caller must then use `output`.
    #[cfg(feature = "tcp-no-provider")]
    #[inline]
    pub(crate) fn shared_output(&self, handle: &RawHandle, take: impl FnOnce(&Links) -> bool) -> bool {
        let state = self.state.read();
        handle.woken.store(false, Ordering::Relaxed);
        self.may_write(&state) && take(&state.links)
    }

    /// Returns `true` if output may be written now: no effect is pending or running, and the driver has not halted.
    fn may_write(&self, state: &State) -> bool {
        !state.running && !state.links.has_effects() && !self.is_halted()
    }

    /// Lets `take` move a bounded amount of the connection's output out of the link layer, if it may be
    /// written now.
    pub(crate) fn output(
        &self,
        handle: &RawHandle,
        take: impl FnOnce(&mut Links) -> WriterStep,
    ) -> WriterStep {
        let mut state = self.state.write();
        handle.woken.store(false, Ordering::Relaxed);
        if !self.may_write(&state) {
            state.waiting_writers.insert(handle.raw);
            return WriterStep::Later;
        }
        let step = take(&mut state.links);
        if step == WriterStep::Closed {
            handle.end_soon();
        }
        step
    }
}
