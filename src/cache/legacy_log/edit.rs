//! Edits: removing one message from a log, and clearing a log.
//!
//! # Invariants
//! * **A removed message keeps its offset**, its deadline and its [`Provenance`], as a tombstone. No record keeps
//!   its payload or its headers.
//! * **A cleared log starts again** in a new epoch, so it contains no earlier mark.
//! * **Each edit writes a head with a new stamp.** A reader that sees another stamp drops its buffers.
//! * **The latest clear wins a merge**, which then skips the other sides' earlier messages.
//! * **A merge ends by applying the removals of all sides** to every copy of their messages. Until then the log
//!   has several heads, and is not served.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::head::Head;
use super::merge::Known;
use super::{
    Edit, HEAD_TTL, Heads, Mark, MergeMutation, Planner, Provenance, Retention, Slot, Stored, Write, decode,
    put, split_into_entries,
};
use crate::cache::term::Term;

/// The most offsets of removed messages in a head.
const MAX_LISTED: usize = 256;

/// The part of a head, or of a page, that only an edited log has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Edits {
    /// A number that changes with each edit.
    pub(crate) stamp: u64,
    /// The ID of the latest clear.
    pub(super) clear: Option<u64>,
    /// The offsets of the newest removed messages. A page adds those among its payloads.
    pub(crate) removed: BTreeSet<u64>,
}

/// The record of a removal, for the copies of its message on other sides of a split.
#[derive(Serialize, Deserialize)]
pub(super) struct Removal {
    pub(super) mark: Mark,
    /// Absent if this side did not have the message. Its lifetime ends with the deadline of this record.
    pub(super) provenance: Option<Provenance>,
}

/// The record of a message, in the log or left over from a merge.
struct Found {
    key: Term,
    mark: Mark,
    stored: Stored,
    deadline: Duration,
    age: Duration,
}

/// The messages to remove, by each of their identities.
#[derive(Default)]
struct Targets {
    marks: BTreeSet<(u64, u64)>,
    provenances: Known,
}

impl Targets {
    fn insert(&mut self, mark: Mark, provenance: Option<&Provenance>, age: Duration) {
        self.marks.insert((mark.epoch, mark.offset));
        let Some(provenance) = provenance else { return };
        if let Some(former) = provenance.former {
            self.marks.insert((former.epoch, former.offset));
        }
        self.provenances.insert(provenance, mark, age);
    }

    fn contains(&self, found: &Found, key_ttl: Duration) -> bool {
        let has_mark = |mark: Mark| self.marks.contains(&(mark.epoch, mark.offset));
        let has_provenance = |provenance: &Provenance| {
            provenance.former.is_some_and(has_mark)
                || self.provenances.has_append(provenance)
                || provenance
                    .key
                    .as_ref()
                    .is_some_and(|key| self.provenances.has_key(key, found.age, key_ttl))
        };
        has_mark(found.mark) || found.stored.provenance.0.as_ref().is_some_and(has_provenance)
    }
}

impl<'a> Planner<'a> {
    /// Returns the last offset that the edit affects, or 0 if there is none. Returns `None` if the log must be
    /// merged first.
    pub(super) fn edit(&mut self, edit: Edit, retention: Retention) -> Option<u64> {
        let heads = self.heads();
        if self.awaits_merge(&heads) {
            return None;
        }
        let Heads { winner, keys: obsolete, .. } = heads;
        let mut head = winner.unwrap_or_else(|| self.empty_head());
        self.load_archive(&mut head);
        self.prepare(&mut head);
        let end = head.extent.end();
        let through = match edit {
            // The mark is beyond the end of the log. Recording the removal would erase the message that later gets it.
            Edit::Remove(mark)
                if head.owns_segment && mark.epoch == end.epoch && mark.offset > end.offset =>
            {
                return Some(0);
            }
            Edit::Remove(mark) => self.remove(&mut head, mark, retention),
            Edit::Clear(epoch) if head.reach(epoch).is_some() => return Some(u64::MAX),
            Edit::Clear(epoch) => {
                head = self.clear(&head, epoch, retention);
                u64::MAX
            }
        };
        self.commit_edit(head, obsolete, retention);
        Some(through)
    }

    /// Executes the last step of a merge, which applies the edits of all sides to the records of all sides.
    pub(super) fn reconcile(&mut self, mut head: Head, obsolete: Vec<Term>, retention: Retention) {
        self.prepare(&mut head);
        let all = self.prefix(Slot::MESSAGE);
        let mut targets = Targets::default();
        for record in self.records_with_prefix(self.prefix(Slot::REMOVAL)) {
            if let Some(Removal { mark, provenance }) = record.get(1).and_then(decode) {
                let lifetime = provenance.as_ref().map_or(Duration::ZERO, |provenance| provenance.lifetime);
                let age = self.age(record.deadline().unwrap_or_default(), lifetime);
                targets.insert(mark, provenance.as_ref(), age);
            }
        }
        let clear_age = self.clear_age(&head);
        let mut cleared = Vec::new();
        for found in self.messages(&all, retention) {
            let is_cleared =
                clear_age.is_some_and(|age| found.age >= age) && !head.extent.contains(found.mark);
            // The copies of a cleared message are removed because its publisher may have retried it on another side.
            // Those of a tombstone are removed because the record of its removal may have been evicted.
            if is_cleared || found.stored.is_removed() {
                targets.insert(found.mark, found.stored.provenance.0.as_ref(), found.age);
            }
            if is_cleared {
                cleared.push(found.key);
            }
        }
        if !self.rules.breaks(MergeMutation::IgnoreRemovals) {
            self.erase(&mut head, &all, targets, retention);
        }
        self.delete(&cleared);
        self.commit_edit(head, obsolete, retention);
    }

    /// Returns the time since the clear that `head` continues, if there was one.
    pub(super) fn clear_age(&self, head: &Head) -> Option<Duration> {
        if self.rules.breaks(MergeMutation::IgnoreClears) {
            return None;
        }
        let epoch = head.clear()?;
        match self.get_until(&self.key(&Slot::Clear(epoch))) {
            Some((lifetime, deadline)) => Some(self.age(deadline, lifetime)),
            // Without its record, the clear counts as the oldest possible.
            None => Some(Duration::MAX),
        }
    }

    /// Removes the message that has or has had `mark`. Returns the offset that it has in `head`, or 0.
    fn remove(&mut self, head: &mut Head, mark: Mark, retention: Retention) -> u64 {
        // Only a merge puts a message under another key.
        let has_one_key = head.extent.contains(mark) && self.get::<()>(&Slot::Merged).is_none();
        let prefix = match head.extent.segment_at(mark.offset) {
            Some(segment) if has_one_key => self.key(&Slot::message(segment, mark.offset)),
            Some(_) | None => self.prefix(Slot::MESSAGE),
        };
        let mut targets = Targets::default();
        targets.insert(mark, None, Duration::ZERO);
        let found =
            self.messages(&prefix, retention).find(|found| targets.contains(found, retention.key_ttl));
        if found.is_some() || self.get::<Removal>(&Slot::Removal(mark)).is_none() {
            // A merge on another side can postpone the message's expiry by up to `max_age`.
            let remaining =
                found.as_ref().map_or(Duration::ZERO, |found| found.deadline.saturating_sub(self.now));
            let ttl = remaining.max(retention.max_age).saturating_add(retention.max_age);
            let provenance = found.and_then(|found| {
                let provenance = found.stored.provenance.0?;
                Some(Provenance { lifetime: found.age.saturating_add(ttl), ..provenance.without_headers() })
            });
            self.put(&Slot::Removal(mark), &Removal { mark, provenance }, ttl);
        }
        self.erase(head, &prefix, targets, retention)
    }

    /// Replaces each copy of `targets` under `prefix` with a tombstone. Returns their last offset in `head`, or 0.
    fn erase(&mut self, head: &mut Head, prefix: &Term, mut targets: Targets, retention: Retention) -> u64 {
        // A copy that has a target's mark reveals the provenance, which the other copies share.
        for found in self.messages(prefix, retention) {
            if targets.contains(&found, retention.key_ttl) {
                targets.insert(found.mark, found.stored.provenance.0.as_ref(), found.age);
            }
        }
        let mut last = 0;
        for found in
            self.messages(prefix, retention).filter(|found| targets.contains(found, retention.key_ttl))
        {
            if head.extent.contains(found.mark) && found.mark.offset >= head.extent.first {
                last = last.max(found.mark.offset);
                head.edits_mut().removed.insert(found.mark.offset);
            }
            if !found.stored.is_removed() {
                self.writes.push(put(found.key, &found.stored.into_tombstone(), found.deadline));
            }
        }
        last
    }

    /// Deletes all messages, and returns the head that replaces `old`.
    fn clear(&mut self, old: &Head, epoch: u64, retention: Retention) -> Head {
        // The deletes are logged before the new head, because a repeated clear that finds that head does nothing.
        let records = self.records_with_prefix(self.prefix(Slot::MESSAGE));
        let keys = records.filter_map(|record| Some(record.decode_field(0)?.into_owned()));
        let earlier = old.clear().map(|epoch| self.key(&Slot::Clear(epoch)));
        self.delete(&keys.chain(earlier).collect::<Vec<_>>());
        // The clear is dated by the deadline of a record. Nodes translate a deadline to each other's clocks, which they
        // could not do for a time stored in the head.
        let lifetime = retention.max_age.saturating_add(HEAD_TTL);
        self.put(&Slot::Clear(epoch), &lifetime, lifetime);
        // Not in the caller's epoch: a retry can clear both sides of a split, which would then both continue it.
        let mut head = Head { owns_segment: true, ..Head::empty(self.new_epoch(0)) };
        head.edits_mut().clear = Some(epoch);
        let this_clear = Mark { epoch, offset: 0 };
        for mark in old.absorbed().iter().copied().chain(old.extent.ends()).chain([this_clear]) {
            head.absorb(mark);
        }
        head
    }

    /// Writes `head` with a new stamp, so that readers drop their buffers, and deletes the records of `obsolete`.
    fn commit_edit(&mut self, mut head: Head, obsolete: Vec<Term>, retention: Retention) {
        let edits = head.edits_mut();
        edits.stamp = self.new_epoch(u64::MAX);
        while edits.removed.len() > MAX_LISTED {
            edits.removed.pop_first();
        }
        self.replace_head(head, obsolete, retention.max_age);
    }

    fn delete(&mut self, keys: &[Term]) {
        self.writes.extend(split_into_entries(keys, Term::encoded_len, Write::DeleteKeys));
    }

    /// Returns the records of messages whose keys start with `prefix`.
    fn messages(&self, prefix: &Term, retention: Retention) -> impl Iterator<Item = Found> + use<'a> {
        let now = self.now;
        self.records_with_prefix(prefix.clone()).filter_map(move |record| {
            let key = record.get(0)?.clone();
            let deadline = record.deadline()?;
            let (_, _, _, epoch) = decode::<(bool, Bytes, u32, u64)>(&key)?;
            let stored = decode::<Stored>(record.get(1)?)?;
            let age = now.saturating_add(stored.lifetime(retention)).saturating_sub(deadline);
            Some(Found { key, mark: Mark { epoch, offset: stored.offset() }, stored, deadline, age })
        })
    }
}
