//! The [logs](crate::cache::logs) of a history, which a store holds beside its records.

use std::time::Duration;

use super::Store;
use super::journal::Journal;
use crate::cache::config::CacheConfig;
use crate::cache::logs::{Logs, Opening, Operation, Piece, Planner, Time};

/// On a full node, a journal may take the memory of its logs divided by this.
const JOURNAL_DIVISOR: u64 = 64;

impl Store {
    #[inline]
    pub(crate) fn logs(&self) -> Option<&Logs> {
        self.logs.as_deref()
    }

    pub(crate) fn opening(&self) -> Option<&Opening> {
        self.logs()?.opening()
    }

    /// Estimates the heap memory of the logs, in bytes.
    #[inline]
    pub(crate) fn log_bytes(&self) -> u64 {
        self.logs().map_or(0, Logs::heap_bytes)
    }

    #[inline]
    pub(crate) fn journal_bytes(&self) -> u64 {
        self.journal.as_deref().map_or(0, Journal::heap_bytes)
    }

    /// Returns the number of records and of messages in the logs.
    pub(crate) fn item_count(&self) -> u64 {
        self.len() + self.logs().map_or(0, Logs::message_count)
    }

    /// Returns the planner of the next write, or `None` if the logs have not been opened.
    pub(crate) fn log_planner<'a>(&'a self, config: &'a CacheConfig, now: Duration) -> Option<Planner<'a>> {
        let planner = Planner::new(self.logs()?, &config.logs, self.position.next_seq(), Time::at(now))?;
        Some(planner.refusing_keys(self.refuses_keys(now)))
    }

    /// Returns the logs whose end or stamp may have changed since the store applied `since`, or `None` if it cannot tell.
    #[cfg(feature = "history")]
    pub(crate) fn changed_logs(
        &mut self,
        since: Option<&crate::cache::Version>,
    ) -> Option<Vec<bytes::Bytes>> {
        Some(self.changed_keys(&[], since)?.map(bytes::Bytes::copy_from_slice).collect())
    }

    /// Adds pieces of the snapshot whose header has created this store.
    pub(crate) fn install_logs(&mut self, pieces: &[Piece]) {
        for piece in pieces {
            self.logs.get_or_insert_default().install(piece);
        }
    }

    /// Ends the journal if it is large beside the logs. Their followers then compare all of them once.
    pub(crate) fn drop_large_journal(&mut self) {
        if self.logs.is_some() && self.journal_bytes() > self.log_bytes() / JOURNAL_DIVISOR {
            self.journal = None;
        }
    }

    /// See [`Logs::release_step`].
    pub(crate) fn release_logs_step(&mut self, now: Duration) -> bool {
        self.logs.as_mut().is_none_or(|logs| logs.release_step(Time::at(now)))
    }

    pub(super) fn apply_to_logs(&mut self, operation: &Operation, seq: u64, now: Duration) {
        self.logs.get_or_insert_default().apply(operation, seq, Time::at(now));
        if operation.concerns_all_followers() {
            self.journal = None;
        } else if let Some((journal, log)) = self.journal.as_mut().zip(operation.changed_log()) {
            journal.record_name(log.as_bytes(), seq);
        }
    }
}
