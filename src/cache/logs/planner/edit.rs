//! Edits: removing one message from a log, and clearing a log.
//!
//! After a split, a message can have several marks, and each side may know only one of them. A removal therefore leaves
//! a [`Trace`], and applies to every message that the traces connect with its mark.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Operations, Planner};
use crate::cache::logs::operation::{Removal, Restart};
use crate::cache::logs::past::{Clearing, MAX_TRACES, Trace};
use crate::cache::logs::storage::{Entry, Log};
use crate::cache::logs::time::millis;
use crate::cache::logs::{Edit, Mark, MessageId, Operation, Time};
use crate::types::Group;

/// The messages that some traces declare removed, by each of their identities.
pub(super) struct Removed {
    /// By epoch and offset.
    marks: BTreeSet<(u64, u64)>,
    /// With their publish times.
    ids: BTreeSet<(MessageId, Time)>,
    key_ttl: Duration,
}

/// Returns `true` if two messages with the ID `id` are copies of each other. A key can be used again after its window.
pub(super) fn are_copies(id: MessageId, published: [Time; 2], key_ttl: Duration) -> bool {
    !id.has_key() || published[0].since(published[1]).saturating_abs() < millis(key_ttl)
}

impl Removed {
    pub(super) fn by<'a>(traces: impl Iterator<Item = &'a Trace> + Clone, key_ttl: Duration) -> Self {
        let removals = traces.clone().filter(|trace| trace.is_removed);
        let marks = removals.map(|trace| (trace.mark.epoch, trace.mark.offset)).collect();
        let mut removed = Self { marks, ids: BTreeSet::new(), key_ttl };
        removed.ids =
            traces.filter(|trace| removed.has_mark(trace.mark)).filter_map(|trace| trace.message).collect();
        removed
    }

    pub(super) fn has_mark(&self, mark: Mark) -> bool {
        self.marks.contains(&(mark.epoch, mark.offset))
    }

    pub(super) fn has_id(&self, id: MessageId, published: Time) -> bool {
        let mut same_id = self.ids.range((id, Time(i64::MIN))..=(id, Time(i64::MAX)));
        same_id.any(|(_, time)| are_copies(id, [*time, published], self.key_ttl))
    }
}

impl Planner<'_> {
    /// Returns the last offset that the edit affects, or 0 if there is none.
    pub(super) fn edit(&self, name: &Group, log: &Log, edit: Edit, operations: &mut Operations) -> u64 {
        match edit {
            Edit::Remove(mark) => self.remove(name, log, mark, operations),
            Edit::Clear(id) => {
                if !log.past().has_cleared(id) {
                    operations.push(Operation::Clear(self.restart(name, Clearing { id, time: self.now })));
                }
                u64::MAX
            }
        }
    }

    /// Returns a clear that keeps no message.
    pub(super) fn restart(&self, name: &Group, clearing: Clearing) -> Restart {
        // The same command may create the log, with the drawn number as its ID.
        let id = !self.draw();
        Restart { log: name.clone(), id, epoch: self.own_epoch(id), clearing, kept: Vec::new() }
    }

    /// Removes the message that has or has had `mark`. Returns the offset that it has or has had here, or else 0.
    fn remove(&self, name: &Group, log: &Log, mark: Mark, operations: &mut Operations) -> u64 {
        let extent = log.extent();
        if self.has_appended_to(log) && mark.epoch == extent.end().epoch && mark.offset > extent.last {
            // A trace would erase the message that later gets this mark.
            return 0;
        }
        if extent.contains(mark) && mark.offset > extent.floor {
            if let Some(entry) =
                log.entries_from(mark.offset).next().filter(|entry| entry.offset == mark.offset)
            {
                let traces = self.traces_of(mark, entry.former(), (entry.id, entry.time), true).collect();
                operations.push(self.removal(name, vec![mark.offset], traces));
            }
            return mark.offset;
        }
        let trace = Trace { mark, message: None, is_removed: true, deadline: self.trace_deadline() };
        let erasure = self.erase(name, log, vec![trace]);
        let found = if let Some(Operation::Remove(removal)) = &erasure {
            removal.offsets.last().copied()
        } else {
            None
        };
        operations.extend(erasure);
        let was_found = |trace: &Trace| trace.mark == mark && trace.is_removed && trace.message.is_some();
        found.unwrap_or_else(|| if log.past().traces().any(was_found) { extent.last } else { 0 })
    }

    /// Plans to add those of `traces` that the log lacks, and to delete the messages that they connect with a removal.
    /// If there can be any, this visits all messages of the log.
    pub(super) fn erase(&self, name: &Group, log: &Log, mut traces: Vec<Trace>) -> Option<Operation> {
        let fact =
            |trace: &Trace| (trace.mark.epoch, trace.mark.offset, trace.message.is_some(), trace.is_removed);
        if !traces.is_empty() {
            let mut known: BTreeSet<_> = log.past().traces().map(fact).collect();
            traces.retain(|trace| self.now < trace.deadline && known.insert(fact(trace)));
        }
        if traces.is_empty() {
            return None;
        }
        let mut removed = Removed::by(log.past().traces().chain(&traces), self.options.retention.key_ttl);
        let mut offsets = Vec::new();
        if traces.iter().any(|trace| removed.has_mark(trace.mark)) {
            let extent = log.extent();
            // A copy that has a removed mark reveals the ID, which the other copies share.
            for entry in log.entries_from(0) {
                let mark = extent.mark_at(entry.offset);
                if removed.has_mark(mark) || entry.former().is_some_and(|former| removed.has_mark(former)) {
                    removed.ids.insert((entry.id, entry.time));
                }
            }
            let is_removed = |entry: &Entry<'_>| removed.has_id(entry.id, entry.time);
            for entry in log.entries_from(0).filter(is_removed) {
                offsets.push(entry.offset);
                traces.extend(self.traces_of(
                    extent.mark_at(entry.offset),
                    entry.former(),
                    (entry.id, entry.time),
                    true,
                ));
            }
        }
        traces.drain(..traces.len().saturating_sub(MAX_TRACES));
        Some(self.removal(name, offsets, traces))
    }

    /// Returns the traces of a message's mark and its former mark.
    pub(super) fn traces_of(
        &self,
        mark: Mark,
        former: Option<Mark>,
        message: (MessageId, Time),
        is_removed: bool,
    ) -> impl Iterator<Item = Trace> + use<> {
        let deadline = self.trace_deadline();
        std::iter::once(mark).chain(former).map(move |mark| Trace {
            mark,
            message: Some(message),
            is_removed,
            deadline,
        })
    }

    /// A merge can put a copy behind a later message, which postpones its expiry by up to `max_age`.
    fn trace_deadline(&self) -> Time {
        self.now.plus(self.options.retention.max_age.saturating_mul(2))
    }

    fn removal(&self, name: &Group, offsets: Vec<u64>, traces: Vec<Trace>) -> Operation {
        let stamp = traces.iter().any(|trace| trace.is_removed).then(|| self.draw());
        Operation::Remove(Removal { log: name.clone(), offsets, traces, stamp, time: self.now })
    }
}
