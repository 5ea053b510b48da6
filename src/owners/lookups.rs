//! Lets the calls that wait for one partition share their lookups of its owner, so that their number adds no traffic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::CallError;
use crate::runtime::sync::Mutex;
use crate::runtime::timing::exponential;
use crate::types::Peer;

/// The range of the pause between two attempts, which doubles each time.
const MIN_BACK_OFF: Duration = Duration::from_millis(2);
const MAX_BACK_OFF: Duration = Duration::from_millis(100);

/// Returns the pause after this many failed attempts in a row.
pub(super) fn back_off(failures: u32) -> Duration {
    exponential(MIN_BACK_OFF, MAX_BACK_OFF, failures)
}

/// An owner, and a node that has a link to it.
#[derive(Clone, Debug)]
pub(super) struct Location {
    pub(super) owner: Peer,
    pub(super) bridge: Option<Peer>,
}

/// The properties of a call on which the result of its lookup depends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Question {
    /// `None` until a lookup has told the number of partitions.
    pub(super) partition: Option<u32>,
    pub(super) must_probe: bool,
    pub(super) is_from_actor: bool,
}

/// A point in the sequence of a service's lookups.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark(u64);

struct Lookup {
    begun: Mark,
    ended: Instant,
    result: Result<Location, CallError>,
    /// The number of lookups in a row that have found no owner.
    failures: u32,
}

/// The latest lookup for each question about one service.
#[derive(Default)]
pub(super) struct Lookups {
    begun: AtomicU64,
    latest: Mutex<BTreeMap<Question, Arc<tokio::sync::Mutex<Option<Lookup>>>>>,
}

impl Lookups {
    pub(super) fn mark(&self) -> Mark {
        Mark(self.begun.load(Ordering::Acquire))
    }

    /// Returns the result of a lookup that began after `since`, or that found no owner a moment ago. If there is none,
    /// it runs `look_up`, while the other calls with this question wait.
    pub(super) async fn share(
        &self,
        question: Question,
        since: Mark,
        look_up: impl Future<Output = Result<Location, CallError>>,
    ) -> Result<Location, CallError> {
        let latest = self.latest.lock().entry(question).or_default().clone();
        let mut latest = latest.lock().await;
        let mut failures = 0;
        if let Some(lookup) = &*latest {
            if lookup.begun >= since || lookup.ended.elapsed() < back_off(lookup.failures) {
                return lookup.result.clone();
            }
            failures = lookup.failures;
        }
        let begun = Mark(self.begun.fetch_add(1, Ordering::AcqRel));
        let result = look_up.await;
        let failures = if matches!(result, Err(CallError::NoOwner)) { failures.saturating_add(1) } else { 0 };
        *latest = Some(Lookup { begun, ended: Instant::now(), result: result.clone(), failures });
        result
    }
}
