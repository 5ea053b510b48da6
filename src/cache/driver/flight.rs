//! The state that the callers on one node share while they wait to load the same key: results and failures.
//!
//! The callers of a key take turns at the load, and are numbered in the order of their arrival.
//!
//! Invariant: a caller gets only a record that was current at some time after its arrival. An invalidation that
//! precedes a call therefore always takes effect for it.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::cache::Record;
use crate::cache::operation::Key;
use crate::runtime::sync::Mutex;

/// The delay before a waiting caller loads, indexed by the number of consecutive failed loads. The last entry applies
/// to all higher numbers.
const BACKOFF_MS: [u64; 5] = [0, 0, 150, 600, 1200];

/// The shared state of one key's callers.
#[derive(Default)]
pub(crate) struct Flight {
    arrivals: AtomicU64,
    /// The time of the latest failed load, on any node.
    failed_at: watch::Sender<Option<Instant>>,
    /// The number of failed loads since the latest result, on any node. Only the caller whose turn it is writes it.
    failures: AtomicU8,
    /// The latest result, with the callers that may use it.
    result: Mutex<Option<SharedRecord>>,
}

struct SharedRecord {
    audience: Audience,
    key: Key,
    record: Record,
}

/// The callers that had arrived by some time: those whose numbers are below this one.
#[derive(Clone, Copy)]
pub(crate) struct Audience(u64);

/// One caller of a [`Flight`].
pub(crate) struct Caller {
    flight: Arc<Flight>,
    number: u64,
    pub(crate) arrived: Instant,
    first_failure: OnceLock<Instant>,
}

impl Caller {
    pub(crate) fn new(flight: Arc<Flight>) -> Self {
        let number = flight.arrivals.fetch_add(1, Ordering::SeqCst);
        Self { flight, number, arrived: Instant::now(), first_failure: OnceLock::new() }
    }

    /// Returns the callers that may use the result of a read or a load that begins now.
    pub(crate) fn audience(&self) -> Audience {
        Audience(self.flight.arrivals.load(Ordering::SeqCst))
    }

    /// Offers `record` to the callers in `audience`, so that they need not load it, and resets the count of failures.
    pub(crate) fn share(&self, audience: Audience, key: &Key, record: &Record) {
        *self.flight.result.lock() =
            Some(SharedRecord { audience, key: key.clone(), record: record.clone() });
        self.flight.failures.store(0, Ordering::SeqCst);
    }

    /// Returns the record that another caller has shared with this one.
    pub(crate) fn shared(&self, key: &Key) -> Option<Record> {
        let result = self.flight.result.lock();
        let shared = result.as_ref()?;
        let is_in_audience = self.number < shared.audience.0;
        // Keys whose hashes collide share a flight.
        if is_in_audience && shared.key == *key { Some(shared.record.clone()) } else { None }
    }

    pub(crate) fn failures(&self) -> u8 {
        self.flight.failures.load(Ordering::SeqCst)
    }

    /// Records that a load failed at the time `at`, and that `failures` loads have now failed in a row.
    pub(crate) fn report_failure(&self, at: Instant, failures: u8) {
        self.flight.failures.fetch_max(failures, Ordering::SeqCst);
        self.flight.failed_at.send_if_modified(|latest| {
            let is_later = *latest < Some(at);
            *latest = (*latest).max(Some(at));
            is_later
        });
    }

    /// Returns the time of the first failed load since this caller's arrival.
    pub(crate) fn first_failure(&self) -> Option<Instant> {
        let latest = self.flight.failed_at.borrow().filter(|at| *at > self.arrived)?;
        Some(*self.first_failure.get_or_init(|| latest))
    }

    /// Returns the time for which to wait before loading. It is zero unless a load has failed since the arrival.
    pub(crate) fn backoff(&self) -> Duration {
        let latest = self.flight.failed_at.borrow().filter(|at| *at > self.arrived);
        let Some(failed_at) = latest else { return Duration::ZERO };
        let millis = BACKOFF_MS.get(usize::from(self.failures())).or(BACKOFF_MS.last());
        let pause = Duration::from_millis(millis.copied().unwrap_or(0));
        pause.saturating_sub(failed_at.elapsed())
    }

    /// Completes `timeout` after the [first failure](Self::first_failure), when this caller should give up waiting.
    /// Never completes while no load fails.
    pub(crate) async fn overdue(&self, timeout: Duration) {
        let mut failures = self.flight.failed_at.subscribe();
        loop {
            if let Some(at) = self.first_failure() {
                return tokio::time::sleep_until(at + timeout).await;
            }
            // The flight holds the sender, so this cannot fail.
            let _ = failures.changed().await;
        }
    }
}
