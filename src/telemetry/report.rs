//! The report that a node gives a peer's status page.
//!
//! Every node answers, with or without the `dashboard` feature, so that one node can show the whole cluster.
//! A report holds only text and named numbers, so that releases with different reasons and counters can read each
//! other's. A reader ignores bytes after the fields that it knows.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::health::{Check, health};
use crate::driver::Driver;
use crate::driver::extension::{Extension, IncomingCall, Served};
use crate::wire::calls::{Declined, Service};

/// The maximum number of reasons per check in a report.
const MAX_REASONS: usize = 8;
/// The maximum length of a reason in a report, in characters.
const MAX_REASON_CHARS: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) status: String,
    pub(crate) not_serving: Vec<String>,
    pub(crate) unsafe_to_restart: Vec<String>,
    /// Counters and gauges, by name.
    pub(crate) numbers: Vec<(String, u64)>,
}

impl Report {
    pub(crate) fn of(driver: &Driver) -> Self {
        let health = health(driver);
        let counters = driver.counters();
        let counts = driver.node.counts();
        let numbers = [
            ("groups", counts.groups as u64),
            ("members", counts.members as u64),
            ("backlog", driver.backlog() as u64),
            ("broadcasts", counters.broadcasts),
            ("flooded", counters.flooded),
            ("delivered", counters.delivered),
            ("dropped", counters.dropped + counters.at_most_once_dropped),
            ("gaps", counters.gaps().iter().map(|(_, count)| count).sum()),
            ("bytes_out", counters.bytes_out),
            ("minority", u64::from(health.live.ok && !health.majority.ok)),
        ];
        Self {
            status: driver.node.with_published(|published| driver.readiness.status_of(published)).to_string(),
            not_serving: texts(&health.serving),
            unsafe_to_restart: texts(&health.safe_to_restart),
            numbers: numbers.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        }
    }
}

/// Returns the reasons why a health check fails, limited in number and length to keep the report small.
fn texts(check: &Check) -> Vec<String> {
    let reasons = check.reasons.iter().take(MAX_REASONS);
    reasons.map(|reason| reason.to_string().chars().take(MAX_REASON_CHARS).collect()).collect()
}

/// Answers a peer's [`Service::Status`] request with this node's `Report`.
pub(crate) struct Reporter;

impl Extension for Reporter {
    fn serve(&self, driver: &Arc<Driver>, call: &IncomingCall<'_>) -> Option<Served> {
        if call.service != Service::Status {
            return None;
        }
        let encoded = postcard::to_allocvec(&Report::of(driver));
        Some(Served::Now(encoded.map(Bytes::from).map_err(|_| Declined::Malformed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_a_report() {
        let report = Report {
            status: "Ready".into(),
            not_serving: vec!["x".into()],
            unsafe_to_restart: Vec::new(),
            numbers: vec![("n".into(), 300)],
        };
        let bytes = b"\x05Ready\x01\x01x\x00\x01\x01n\xac\x02";
        assert_eq!(postcard::to_allocvec(&report).unwrap(), bytes);
        assert_eq!(postcard::from_bytes(&[&bytes[..], b"a later field"].concat()), Ok(report));
    }
}
