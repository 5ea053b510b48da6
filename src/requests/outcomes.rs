//! Counts how this node's requests and calls end, for the metrics: replied, not run, or unknown (it may have run).

use crate::driver::stats::Count;

/// The number of requests or calls with each outcome.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    replied: Count,
    not_run: Count,
    unknown: Count,
}

impl Outcomes {
    pub(crate) fn count_reply(&self) {
        self.replied.add(1);
    }

    pub(crate) fn count_failure(&self, may_have_run: bool) {
        let count = if may_have_run { &self.unknown } else { &self.not_run };
        count.add(1);
    }

    /// Returns each count with its label in the metrics.
    pub(crate) fn labelled(&self) -> [(&'static str, u64); 3] {
        [("replied", self.replied.get()), ("not_run", self.not_run.get()), ("unknown", self.unknown.get())]
    }
}
