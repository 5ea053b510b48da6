//! Runs the serde code of states on the library's own threads.
//!
//! That code can be slow, and the runtime's threads serve the links. The application may fill Tokio's blocking pool, and
//! may make each round of the scheduler take milliseconds. So the jobs run in the blocking pool of a private runtime,
//! and wait for neither.

use std::sync::{Arc, Condvar, PoisonError};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{mpsc, oneshot};

use crate::runtime::panics::catch;
use crate::runtime::sync::Mutex;

/// The most threads, unless there are more cores.
const MAX_THREADS: usize = 32;
/// The time after which a thread without a job ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

type Job = Box<dyn FnOnce() + Send>;

/// A thread for each job, up to a limit, and none while there are no jobs.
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
        let private = Builder::new_current_thread()
            .max_blocking_threads(cores.max(MAX_THREADS))
            .thread_keep_alive(IDLE_TIMEOUT)
            .thread_name("muster-states")
            .build();
        #[allow(clippy::expect_used, reason = "only the I/O driver can fail to start")]
        let private = Some(private.expect("a runtime without I/O failed to start"));
        let pool =
            Pool { application: runtime.clone(), private, state: Mutex::default(), is_done: Condvar::new() };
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

/// Each job keeps the pool alive, so the private runtime stops after the last one.
struct Pool {
    application: Handle,
    /// `None` only during the drop. Nothing drives its scheduler.
    private: Option<Runtime>,
    state: Mutex<State>,
    /// Notified when the last unfinished job ends.
    is_done: Condvar,
}

#[derive(Default)]
struct State {
    /// The number of jobs that wait or run.
    unfinished: usize,
    holds_clock: bool,
}

impl Pool {
    fn push(self: &Arc<Self>, job: Job) {
        let Some(private) = &self.private else { return };
        let mut state = self.state.lock();
        state.unfinished += 1;
        let held_clock = std::mem::replace(&mut state.holds_clock, true);
        drop(state);
        if !held_clock {
            let pool = self.clone();
            drop(self.application.spawn_blocking(move || pool.hold_clock()));
        }
        let pool = self.clone();
        drop(private.spawn_blocking(move || pool.finish(job)));
    }

    /// Returns once all jobs have ended. Tokio advances a paused clock unless a blocking task is pending, so a test's
    /// timeouts would otherwise pass during any job. No job waits for this task to begin.
    fn hold_clock(&self) {
        let done = self.is_done.wait_while(self.state.lock(), |state| state.unfinished > 0);
        done.unwrap_or_else(PoisonError::into_inner).holds_clock = false;
    }

    fn finish(&self, job: Job) {
        // A state's code may spawn a task, which would never run on the private runtime.
        let _entered = self.application.enter();
        // The caller learns of a panic from its channel.
        drop(catch(job));
        let mut state = self.state.lock();
        state.unfinished -= 1;
        if state.unfinished == 0 {
            self.is_done.notify_one();
        }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // A plain drop waits for the threads, which panics in an async context.
        if let Some(private) = self.private.take() {
            private.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::mpsc::{RecvTimeoutError, Sender, channel};

    use futures_util::FutureExt;

    use super::*;

    const WATCHDOG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_slow_job_holds_up_no_other() {
        let threads = Threads::new(&Handle::current());
        let (sender, receiver) = channel();
        let slow = threads.run(move || receiver.recv_timeout(WATCHDOG));
        let quick = async {
            threads.run(|| ()).await.unwrap();
            threads.run(move || sender.send(7)).await.unwrap()
        };
        assert_eq!(tokio::join!(slow, quick).0.unwrap(), Ok(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_clock_waits_for_a_job() {
        let threads = Threads::new(&Handle::current());
        let job = threads.run(|| thread::sleep(Duration::from_millis(50)));
        assert_eq!(tokio::time::timeout(Duration::from_millis(1), job).await, Ok(Some(())));
        assert_eq!(threads.run(|| panic!("a state's code")).await, None::<()>);
        // This would never end if a job still held the clock.
        tokio::time::sleep(WATCHDOG).await;
    }

    #[tokio::test]
    async fn a_job_spawns_on_the_runtime_of_the_application() {
        let threads = Threads::new(&Handle::current());
        let task = threads.run(|| tokio::spawn(async { 7 })).await.unwrap();
        assert_eq!(tokio::time::timeout(WATCHDOG, task).await.unwrap().unwrap(), 7);
    }

    // Catches: a drop that panics in an async context, waits for a job, or leaves a thread behind.
    #[tokio::test]
    async fn the_threads_end_after_a_drop() {
        thread_local!(static UNTIL_EXIT: Cell<Option<Sender<()>>> = const { Cell::new(None) });
        drop(Threads::new(&Handle::current()));

        let threads = Threads::new(&Handle::current());
        let (is_alive, events) = channel();
        let (release, released) = channel::<()>();
        let job = move || {
            is_alive.send(()).unwrap();
            UNTIL_EXIT.set(Some(is_alive));
            released.recv_timeout(WATCHDOG)
        };
        let mut running = Box::pin(threads.run(job));
        assert!(running.as_mut().now_or_never().is_none());
        events.recv_timeout(WATCHDOG).unwrap();
        drop(running);
        drop(threads);
        release.send(()).unwrap();
        assert_eq!(events.recv_timeout(WATCHDOG), Err(RecvTimeoutError::Disconnected));
    }
}
