//! Runs the serde code of states on the library's own threads.
//!
//! That code can be slow, and the runtime's threads serve the links. The application may fill Tokio's blocking pool, and
//! may make each round of the scheduler take milliseconds. So the *workers* take their jobs from a queue, and wait for
//! neither. A *supervisor* thread adds a worker at intervals while jobs wait, so that a slow job holds up no other.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use crate::runtime::panics::catch;
use crate::runtime::sync::Mutex;

/// The most workers, unless there are more cores.
const MAX_WORKERS: usize = 32;
/// The interval at which workers are added, and the time from which a job counts as slow.
const SLOW: Duration = Duration::from_millis(20);
/// The time after which a worker without a job ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

type Job = Box<dyn FnOnce() + Send>;

/// One worker while the jobs are quick, and none while there are no jobs.
pub(super) struct Threads {
    pool: Arc<Pool>,
    /// Leads to the task that wakes the callers. A busy runtime takes only one wake-up from other threads for every few
    /// dozen tasks that it polls, so the results share one.
    results: mpsc::UnboundedSender<Job>,
}

impl Threads {
    pub(super) fn new(runtime: &Handle) -> Self {
        let (results, mut receiver) = mpsc::unbounded_channel::<Job>();
        runtime.spawn(async move {
            let mut batch = Vec::new();
            while receiver.recv_many(&mut batch, usize::MAX).await > 0 {
                for deliver in std::mem::take(&mut batch) {
                    deliver();
                }
            }
        });
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let pool = Pool {
            runtime: runtime.clone(),
            max_workers: cores.max(MAX_WORKERS),
            state: Mutex::default(),
            has_job: Condvar::new(),
            is_done: Condvar::new(),
        };
        Self { pool: Arc::new(pool), results }
    }

    /// Returns the result of `job`, or `None` if it has panicked. If the future is dropped, a waiting job does not run.
    pub(super) async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        let results = self.results.clone();
        self.pool.push(Box::new(move || {
            if !sender.is_closed() {
                let result = job();
                // An unwanted result is the application's value, and its drop can panic.
                drop(results.send(Box::new(move || drop(catch(|| drop(sender.send(result)))))));
            }
        }));
        receiver.await.ok()
    }
}

struct Pool {
    runtime: Handle,
    max_workers: usize,
    state: Mutex<State>,
    has_job: Condvar,
    /// Notified when the last unfinished job ends.
    is_done: Condvar,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Job>,
    /// The number of jobs that wait or run.
    unfinished: usize,
    /// The number of jobs that workers have ever taken.
    taken: u64,
    workers: usize,
    has_supervisor: bool,
    holds_clock: bool,
}

impl Pool {
    fn push(self: &Arc<Self>, job: Job) {
        let mut state = self.state.lock();
        state.waiting.push_back(job);
        state.unfinished += 1;
        let had_supervisor = std::mem::replace(&mut state.has_supervisor, true);
        let held_clock = std::mem::replace(&mut state.holds_clock, true);
        drop(state);
        self.has_job.notify_one();
        if !held_clock {
            let pool = self.clone();
            drop(self.runtime.spawn_blocking(move || pool.hold_clock()));
        }
        if !had_supervisor && !self.spawn(Self::supervise) {
            self.state.lock().has_supervisor = false;
            self.work_here();
        }
    }

    /// Returns `false` if the system refuses another thread.
    fn spawn(self: &Arc<Self>, body: fn(&Arc<Self>)) -> bool {
        let pool = self.clone();
        let spawned = thread::Builder::new().name("muster-states".into()).spawn(move || {
            let _entered = pool.runtime.enter();
            body(&pool);
        });
        spawned.is_ok()
    }

    /// Returns once all jobs have ended. Tokio advances a paused clock unless a blocking task is pending, so a test's
    /// timeouts would otherwise pass during any job. No job waits for this task to begin.
    fn hold_clock(&self) {
        let done = self.is_done.wait_while(self.state.lock(), |state| state.unfinished > 0);
        done.unwrap_or_else(PoisonError::into_inner).holds_clock = false;
    }

    /// Adds workers while jobs wait. Returns once neither is left.
    fn supervise(self: &Arc<Self>) {
        loop {
            let mut state = self.state.lock();
            if state.waiting.is_empty() && state.workers == 0 {
                state.has_supervisor = false;
                return;
            }
            let adds_worker = !state.waiting.is_empty() && state.workers < self.max_workers;
            state.workers += usize::from(adds_worker);
            drop(state);
            if adds_worker && !self.spawn(Self::work) {
                self.state.lock().workers -= 1;
                self.work_here();
            }
            thread::sleep(SLOW);
        }
    }

    /// Runs jobs until none comes, or they are quick and another worker takes them too.
    fn work(self: &Arc<Self>) {
        let mut state = self.state.lock();
        loop {
            let waited =
                self.has_job.wait_timeout_while(state, IDLE_TIMEOUT, |state| state.waiting.is_empty());
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            let Some(job) = state.waiting.pop_front() else { break };
            state.taken += 1;
            let number = state.taken;
            drop(state);
            let began = Instant::now();
            self.finish(job);
            let was_quick = began.elapsed() < SLOW;
            state = self.state.lock();
            if was_quick && state.taken != number {
                break;
            }
        }
        state.workers -= 1;
    }

    /// Runs the waiting jobs on this thread, for lack of another. To fail them would lose states.
    fn work_here(&self) {
        loop {
            let Some(job) = self.state.lock().waiting.pop_front() else { return };
            self.finish(job);
        }
    }

    fn finish(&self, job: Job) {
        // The caller learns of a panic from its channel.
        drop(catch(job));
        let mut state = self.state.lock();
        state.unfinished -= 1;
        if state.unfinished == 0 {
            self.is_done.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_job_holds_up_no_other() {
        let threads = Threads::new(&Handle::current());
        let (sender, receiver) = std::sync::mpsc::channel();
        let slow = threads.run(move || receiver.recv_timeout(Duration::from_secs(60)));
        let quick = async {
            threads.run(|| ()).await.unwrap();
            threads.run(move || sender.send(7)).await.unwrap()
        };
        assert_eq!(tokio::join!(slow, quick).0.unwrap(), Ok(7));
    }
}
