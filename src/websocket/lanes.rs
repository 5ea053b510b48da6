//! Runs a client's requests concurrently, and in order within each room.
//!
//! A *lane* has one running job and the jobs that wait behind it. All run in the handler's task. A job's message stays
//! in the client's count of input until the job has ended, so the node's limits cover it, and a client that has hung up
//! stays a member.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Sleep, sleep_until, timeout};

use super::connection::Connection;
use super::state::{Arrival, MAX_RUNNING, Notice, Taken, Taking};
use super::{ClientHandle, Frame, HandlerError};
use crate::node::Time;
use crate::runtime::coop;
use crate::runtime::panics::catch_future;
use crate::types::Group;

/// The most jobs of one client that run at a time, apart from one in each of the last three kinds of [`Lane`].
pub(crate) const MAX_LANES: usize = MAX_RUNNING;
/// A job is cancelled after this time. It is half of a message's longest wait, so the jobs behind it can still run.
pub(crate) const JOB_TIMEOUT: Duration = Duration::from_secs(30);
/// The least time between two searches for overdue jobs.
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Lane {
    Room(Group),
    /// For requests that belong to no room.
    #[cfg_attr(not(feature = "centrifuge"), allow(dead_code, reason = "only that protocol needs it"))]
    Number(u32),
    Login,
    /// A paused room delivers nothing, so its notice waits for no request.
    Pauses,
    /// For the jobs that have waited for as long as they may.
    Overdue,
}

/// A decoded message.
pub(crate) struct Routed<R> {
    pub(crate) request: R,
    pub(crate) lane: Lane,
    /// After this time from its arrival, the request starts out of its turn.
    pub(crate) max_wait: Option<Duration>,
}

/// The subject of a job.
pub(crate) enum Item<R> {
    /// A request, and the time since its arrival.
    Request(R, Duration),
    Notice(Group, Notice),
}

struct Job<R> {
    item: Item<R>,
    lane: Lane,
    due_at: Option<Time>,
    /// `None` for a notice.
    held: Option<Held>,
}

impl<R> Job<R> {
    /// As in `recv`, a notice overtakes the messages.
    fn wait_in(self, jobs: &mut VecDeque<Self>) {
        if self.held.is_some() { jobs.push_back(self) } else { jobs.push_front(self) }
    }
}

/// A message's part in the count of input.
struct Held {
    connection: Arc<Connection>,
    arrival: Arrival,
}

impl Drop for Held {
    fn drop(&mut self) {
        let now = self.connection.layer.now();
        self.connection.update(|state, _| state.release(self.arrival, now));
    }
}

struct Lanes<'a, R> {
    connection: &'a Arc<Connection>,
    waiting: Vec<(Lane, VecDeque<Job<R>>)>,
    /// The jobs that have come while all lanes were in use.
    backlog: VecDeque<Job<R>>,
    /// Expires once a waiting job may be overdue.
    timer: Option<Pin<Box<Sleep>>>,
    has_input_ended: bool,
    /// True once a message was stale, or the client was expelled. No later message may run.
    is_dropping: bool,
}

/// Decodes the client's messages, and runs the future that `start` returns for each request or notice.
pub(crate) async fn run<R, F: Future<Output = ()>>(
    client: &ClientHandle,
    mut decode: impl FnMut(&Frame) -> Option<Routed<R>>,
    mut start: impl FnMut(Item<R>) -> F,
) {
    let mut lanes = Lanes {
        connection: client.connection(),
        waiting: Vec::new(),
        backlog: VecDeque::new(),
        timer: None,
        has_input_ended: false,
        is_dropping: false,
    };
    let mut running = FuturesUnordered::new();
    poll_fn(|context| {
        loop {
            let next = match running.poll_next_unpin(context) {
                Poll::Ready(Some(ended)) => lanes.advance(&ended),
                Poll::Ready(None) if lanes.has_input_ended => return Poll::Ready(()),
                Poll::Ready(None) | Poll::Pending => match lanes.poll_overdue(context) {
                    Poll::Ready(next) => next,
                    Poll::Pending => ready!(lanes.poll_take(context, &mut decode)),
                },
            };
            let Some(Job { item, lane, held, .. }) = next else { continue };
            // Boxed, because the set keeps the memory of one future for as long as the client is connected.
            let work = Box::pin(start(item));
            running.push(async move {
                work.await;
                drop(held);
                lane
            });
        }
    })
    .await;
}

/// Runs the application's part of a job. If it panics or takes longer than `limit`, only its own request fails.
///
/// The caller pins `work`, because this future would otherwise have space for it twice.
pub(crate) async fn contain<T>(
    client: &ClientHandle,
    limit: Duration,
    work: impl Future<Output = Result<T, HandlerError>> + Unpin,
) -> Result<T, HandlerError> {
    if limit.is_zero() {
        return Err("the request has waited too long for the earlier ones".into());
    }
    let work = pin!(timeout(limit, work));
    match catch_future(|| work).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(format!("the handler was cancelled after {limit:?}").into()),
        Err(panicked) => Err(report_panic(client, panicked)),
    }
}

pub(super) fn report_panic(
    client: &ClientHandle,
    panicked: crate::runtime::panics::Panicked,
) -> HandlerError {
    client.connection().layer.muster.driver().stats.record_panic("websocket request", panicked);
    "the handler has panicked".into()
}

impl<R> Lanes<'_, R> {
    /// Takes the next item of input, if the bounds allow it. Returns a job if one must start.
    fn poll_take(
        &mut self,
        context: &mut Context<'_>,
        decode: impl FnOnce(&Frame) -> Option<Routed<R>>,
    ) -> Poll<Option<Job<R>>> {
        if self.has_input_ended {
            return Poll::Pending;
        }
        let connection = self.connection;
        let taken =
            ready!(coop::poll_next(context, |context| connection.poll_incoming(context, Taking::Held)));
        let job = match taken {
            Some(Taken::Message(frame, arrival)) => {
                let held = Some(Held { connection: connection.clone(), arrival });
                decode(&frame).map(|Routed { request, lane, max_wait }| {
                    let due_at = max_wait.map(|max_wait| arrival.at + max_wait);
                    Job { item: Item::Request(request, Duration::ZERO), lane, due_at, held }
                })
            }
            Some(Taken::Notice(group, notice)) => {
                let lane =
                    if notice == Notice::Interrupted { Lane::Pauses } else { Lane::Room(group.clone()) };
                Some(Job { item: Item::Notice(group, notice), lane, due_at: None, held: None })
            }
            None => {
                self.has_input_ended = true;
                None
            }
        };
        let Some(job) = job else { return Poll::Ready(None) };
        let due_at = job.due_at;
        let next = if self.waiting.len() >= MAX_LANES && !matches!(job.lane, Lane::Login | Lane::Pauses) {
            job.wait_in(&mut self.backlog);
            None
        } else {
            self.add(job)
        };
        // The jobs come in the order of their deadlines.
        if next.is_none() && self.timer.is_none() {
            self.set_timer(due_at);
        }
        Poll::Ready(next)
    }

    fn set_timer(&mut self, at: Option<Time>) {
        let started_at = self.connection.layer.muster.driver().started_at();
        self.timer = at.map(|at| Box::pin(sleep_until(started_at + at)));
    }

    /// Moves the overdue jobs to their lane once the timer has expired. Returns a job if one must start.
    fn poll_overdue(&mut self, context: &mut Context<'_>) -> Poll<Option<Job<R>>> {
        let Some(timer) = &mut self.timer else { return Poll::Pending };
        ready!(timer.as_mut().poll(context));
        let now = self.connection.layer.now();
        let mut overdue = Vec::new();
        let mut next_due = None;
        for jobs in self.waiting.iter_mut().map(|(_, jobs)| jobs).chain([&mut self.backlog]) {
            for job in std::mem::take(jobs) {
                if job.due_at.is_some_and(|due_at| due_at <= now) {
                    overdue.push(Job { lane: Lane::Overdue, due_at: None, ..job });
                } else {
                    next_due = next_due.into_iter().chain(job.due_at).min();
                    jobs.push_back(job);
                }
            }
        }
        self.set_timer(next_due.map(|at| at.max(now + SEARCH_INTERVAL)));
        let mut started = None;
        for job in overdue {
            started = self.add(job).or(started);
        }
        Poll::Ready(started)
    }

    fn add(&mut self, mut job: Job<R>) -> Option<Job<R>> {
        let Some((_, jobs)) = self.waiting.iter_mut().find(|(lane, _)| *lane == job.lane) else {
            if !self.may_start(&mut job) {
                return None;
            }
            self.waiting.push((job.lane.clone(), VecDeque::new()));
            return Some(job);
        };
        job.wait_in(jobs);
        None
    }

    /// Returns the next job of a lane whose running job has ended. If it has none, the backlog gets the lane.
    fn advance(&mut self, ended: &Lane) -> Option<Job<R>> {
        let index = self.waiting.iter().position(|(lane, _)| lane == ended)?;
        while let Some(mut job) = self.waiting.get_mut(index)?.1.pop_front() {
            if self.may_start(&mut job) {
                return Some(job);
            }
        }
        self.waiting.swap_remove(index);
        while self.waiting.len() < MAX_LANES
            && let Some(job) = self.backlog.pop_front()
        {
            if let Some(next) = self.add(job) {
                return Some(next);
            }
        }
        if self.backlog.is_empty() {
            self.backlog.shrink_to_fit();
        }
        if self.waiting.is_empty() {
            self.waiting.shrink_to(1);
            self.timer = None;
        }
        None
    }

    fn may_start(&mut self, job: &mut Job<R>) -> bool {
        match (&mut job.item, &job.held) {
            // Not earlier, or a request that was running in the room could undo the removal.
            (Item::Notice(group, Notice::Removed), _) => {
                self.connection.update(|state, _| state.acknowledge_removal(group));
                true
            }
            (Item::Request(_, waited), Some(held)) => {
                let now = self.connection.layer.now();
                *waited = now.saturating_sub(held.arrival.at);
                self.is_dropping |= !self.connection.update(|state, _| state.may_handle(held.arrival, now));
                !self.is_dropping
            }
            (Item::Notice(..) | Item::Request(..), _) => true,
        }
    }
}
