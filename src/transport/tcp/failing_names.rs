//! Decides when failed name lookups need a warning. Sans-IO.
//!
//! A node's name often does not resolve while that node starts or restarts, so only a lasting failure counts.

use std::time::Duration;

use crate::transport::link::Time;
use crate::types::VecMap;

const MAX_FAILURE: Duration = Duration::from_secs(60);

/// The configured names whose latest lookup has failed.
#[derive(Debug, Default)]
pub(super) struct FailingNames(VecMap<String, Failures>);

/// The times of the first and the last of consecutive failures.
#[derive(Debug)]
struct Failures {
    first: Time,
    last: Time,
}

impl FailingNames {
    /// Records a failed lookup. Returns `true` if the name's lookups have been failing for a minute.
    pub(super) fn handle_failure(&mut self, name: &str, now: Time) -> bool {
        let failures = self.0.entry(name.to_owned()).or_insert(Failures { first: now, last: now });
        // A seed is not looked up while it leads to a node, so an old failure may have ended unnoticed.
        if now > failures.last + MAX_FAILURE {
            failures.first = now;
        }
        failures.last = now;
        now >= failures.first + MAX_FAILURE
    }

    pub(super) fn handle_success(&mut self, name: &str) {
        self.0.remove(name);
    }
}
