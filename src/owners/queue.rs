//! The calls that wait for one partition or one actor.
//!
//! The [budget](crate::requests#limits) of each calling node bounds the queue, because a call leaves the queue before
//! its request ends.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::Call;
use super::name::ServiceName;
use super::stats::Stats;
use super::wire::Outcome;
use crate::cache::Term;
use crate::driver::accepted::Held;
use crate::runtime::sync::Mutex;
use crate::runtime::timing::FOREVER;

/// The time after which the application's code counts as stuck, if it has not asked for the next call.
const STUCK_AFTER: Duration = Duration::from_secs(5);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a reply must have been [kept](super::kept) to be worth a notice.
const KEPT_AFTER: Duration = Duration::from_millis(10);
/// The most replies that one actor may keep. Their calls hold no payload here, so this also bounds their bytes.
pub(crate) const MAX_KEPT: u32 = 1 << 16;

/// The head and the payload of the response to a call.
pub(crate) type Response = (Outcome, Bytes);

/// A call, and the way back to its caller.
pub(crate) struct Job {
    pub(crate) call: Call,
    /// True if the caller waits only until the call is taken from the queue.
    pub(crate) is_one_way: bool,
    pub(crate) respond: oneshot::Sender<Response>,
}

struct Waiting {
    job: Job,
    arrived: Instant,
    /// Tells [`Queued`] that the reader has taken the call and gone on.
    passed: oneshot::Sender<()>,
    _counted: Held,
}

/// The key that the application's code is busy with, or that waits for it.
#[derive(Clone)]
struct Busy {
    key: Term,
    since: Instant,
}

#[derive(Default)]
struct State {
    is_closed: bool,
    waiting: BTreeMap<u64, Box<Waiting>>,
    last_number: u64,
    busy: Option<Busy>,
    /// [`Waiting::passed`] of the call that the reader has taken last.
    current: Option<oneshot::Sender<()>>,
    kept: u32,
    /// The times that the last two calls took. The shorter one predicts the next, so one slow call changes nothing.
    durations: [Duration; 2],
}

impl State {
    fn pass_current(&mut self) {
        if let Some(passed) = self.current.take() {
            let _has_ended = passed.send(());
        }
    }

    /// Returns `true` if the reply would probably be too late. In an overload, every call reaches the front just before
    /// its deadline, so skipping only the expired ones would let none succeed.
    fn is_too_late(&self, waiting: &Waiting, now: Instant) -> bool {
        let Some(deadline) = waiting.job.call.deadline else { return false };
        let left = deadline.saturating_duration_since(now);
        if self.waiting.is_empty() {
            return left.is_zero();
        }
        let timeout = deadline.saturating_duration_since(waiting.arrived);
        let to_run = self.durations[0].min(self.durations[1]).min(timeout / 2);
        let to_travel = timeout / 20;
        left <= to_run + to_travel
    }
}

/// The calls that wait for one partition or actor, oldest first; see the [module documentation](self). Its *reader* is
/// the task that runs them.
pub(crate) struct Queue {
    state: Mutex<State>,
    stats: Arc<Stats>,
    /// Wakes the reader in [`Queue::changed`].
    has_call: Notify,
    /// Wakes [`Queue::watch`].
    became_busy: Notify,
}

impl Queue {
    pub(crate) fn new(stats: &Arc<Stats>) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            stats: stats.clone(),
            has_call: Notify::new(),
            became_busy: Notify::new(),
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().waiting.is_empty()
    }

    /// Adds a call, or returns the reason why it does not run.
    pub(crate) fn push(self: &Arc<Self>, call: Call, is_one_way: bool) -> Result<Queued, Outcome> {
        let (respond, response) = oneshot::channel();
        let deadline = call.deadline;
        let job = Job { call, is_one_way, respond };
        let (passed, is_passed) = oneshot::channel();
        let waiting = Waiting { job, arrived: Instant::now(), passed, _counted: self.stats.queued.hold() };
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(Outcome::NotOwner);
        }
        state.busy.get_or_insert_with(|| Busy { key: waiting.job.call.key.clone(), since: waiting.arrived });
        state.last_number += 1;
        let number = state.last_number;
        state.waiting.insert(number, Box::new(waiting));
        drop(state);
        self.has_call.notify_one();
        self.became_busy.notify_one();
        Ok(Queued { queue: self.clone(), number, deadline, response, is_passed })
    }

    /// Takes the next call that can still be answered in time. This also marks the end of the previous one.
    pub(crate) fn pop(&self) -> Option<Job> {
        let now = Instant::now();
        let mut state = self.state.lock();
        state.pass_current();
        if let Some(busy) = state.busy.take() {
            state.durations = [now.saturating_duration_since(busy.since), state.durations[0]];
        }
        loop {
            let (_, waiting) = state.waiting.pop_first()?;
            if !state.is_too_late(&waiting, now) {
                state.busy = Some(Busy { key: waiting.job.call.key.clone(), since: now });
                state.current = Some(waiting.passed);
                return Some(waiting.job);
            }
            self.stats.expired.add(1);
            drop(waiting.job.respond.send((Outcome::Expired, Bytes::new())));
        }
    }

    /// Records that the reader has ended, although the reply to its last call may live on.
    pub(crate) fn handle_reader_end(&self) {
        self.state.lock().pass_current();
    }

    /// Completes when a call may have been added. It has one waiter at a time.
    pub(crate) async fn changed(&self) {
        self.has_call.notified().await;
    }

    /// Responds to all waiting calls, none of which has run.
    pub(crate) fn refuse_all(&self, response: &Response) {
        let mut state = self.state.lock();
        let refused = std::mem::take(&mut state.waiting);
        state.busy = None;
        state.pass_current();
        drop(state);
        for waiting in refused.into_values() {
            drop(waiting.job.respond.send(response.clone()));
        }
    }

    /// Sends the waiting calls back, and refuses later ones. Their callers find the next owner.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.refuse_all(&(Outcome::NotOwner, Bytes::new()));
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Logs a warning whenever the application's code has taken no call for `STUCK_AFTER`, and counts it as stuck in
    /// the metrics while that lasts.
    pub(crate) async fn watch(&self, service: &ServiceName) -> Infallible {
        loop {
            // Boxed, because every idle actor would pay for its size.
            Box::pin(self.watch_while_busy(service)).await;
            self.became_busy.notified().await;
        }
    }

    /// Checks for stuck code at each `WATCH_INTERVAL`, until the queue is idle.
    async fn watch_while_busy(&self, service: &ServiceName) {
        let mut stuck: Option<Held> = None;
        loop {
            let busy = self.state.lock().busy.clone();
            let Some(Busy { key, since }) = busy else { return };
            if since.elapsed() < STUCK_AFTER {
                stuck = None;
            } else if stuck.is_none() {
                let service = service.text.as_str();
                tracing::warn!(
                    service,
                    ?key,
                    "a handler has taken no call for 5 s; further calls wait for it"
                );
                stuck = Some(self.stats.stuck.hold());
            }
            sleep(WATCH_INTERVAL).await;
        }
    }
}

/// A call that a queue has admitted.
pub(crate) struct Queued {
    queue: Arc<Queue>,
    number: u64,
    deadline: Option<Instant>,
    response: oneshot::Receiver<Response>,
    is_passed: oneshot::Receiver<()>,
}

impl Queued {
    /// Waits for the response, and runs `on_kept` if the reader keeps the reply. At the deadline, it withdraws the call
    /// if that still waits.
    pub(super) async fn response(self, on_kept: impl Future<Output = ()>) -> Response {
        let deadline = self.deadline.unwrap_or_else(|| Instant::now() + FOREVER);
        let is_one_too_many = async {
            if self.is_passed.await.is_err() {
                return std::future::pending().await;
            }
            sleep(KEPT_AFTER).await;
            if let Some(_counted) = KeptReply::count(&self.queue) {
                on_kept.await;
                std::future::pending().await
            }
        };
        tokio::select! {
            biased;
            response = self.response => return response.unwrap_or((Outcome::Cancelled, Bytes::new())),
            () = is_one_too_many => return (Outcome::TooManyKept, Bytes::new()),
            () = sleep_until(deadline) => {}
        }
        if self.queue.state.lock().waiting.remove(&self.number).is_none() {
            return (Outcome::TimedOut, Bytes::new());
        }
        self.queue.stats.expired.add(1);
        (Outcome::Expired, Bytes::new())
    }
}

/// Counts a kept reply until it is dropped.
struct KeptReply<'a>(&'a Queue);

impl<'a> KeptReply<'a> {
    /// Returns `None` at the limit.
    fn count(queue: &'a Queue) -> Option<Self> {
        let mut state = queue.state.lock();
        if state.kept >= MAX_KEPT {
            return None;
        }
        state.kept += 1;
        Some(Self(queue))
    }
}

impl Drop for KeptReply<'_> {
    fn drop(&mut self) {
        self.0.state.lock().kept -= 1;
    }
}
