//! Checks the contents of replicas against the acknowledged writes.
//!
//! A write is in a replica's history if the replica's lineage contains its version, or if a merge after a
//! network split brought it in. A replica must reflect every write in its history.

use super::*;
use crate::cache::Record;

impl Oracle {
    /// Records a replica's lineage, and checks that no epoch has two different bases.
    pub(in super::super) fn history(
        &mut self,
        partition: u32,
        entries: &[(Epoch, Option<Version>)],
    ) -> Result<(), Violation> {
        for (index, (epoch, base)) in entries.iter().enumerate() {
            let told = entries.get(..=index).unwrap_or_default();
            match self.histories.get_mut(&(partition, epoch.clone())) {
                Some(known) if known.last().is_some_and(|(_, other)| other != base) => {
                    let text =
                        format!("partition {partition}: epoch {epoch} began from {known:?} and {base:?}");
                    return broken("epoch", text);
                }
                Some(known) if known.len() >= told.len() => {}
                Some(known) => *known = told.to_vec(),
                None => {
                    self.histories.insert((partition, epoch.clone()), told.to_vec());
                }
            }
        }
        Ok(())
    }

    /// Records that a replica was offered the entries of another side of a split. Each entry that the replica
    /// now reflects has entered its history. `before` is its last write before the offer.
    pub(in super::super) fn merges(
        &mut self,
        partition: u32,
        offered: &[Entry],
        store: &Store,
        before: Option<&Version>,
    ) {
        let Some(at) = store.applied() else { return };
        for entry in offered {
            let key = match entry {
                Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => record.get(0),
                Entry::DeletedKey { key, .. } => Some(key),
                Entry::DeletedAll { .. } => None,
            };
            let there = match (key, entry) {
                // The same record under a later version loses nothing.
                (Some(key), Entry::Put { record, version }) => {
                    store.get(key).any(|(held, at)| held == *record && at >= *version)
                }
                (Some(key), _) => {
                    let gone = |record: &Record| match entry {
                        Entry::DeletedRecord { record: deleted, .. } if !self.is_set => deleted == record,
                        _ => true,
                    };
                    let stays = store.get(key).any(|(held, at)| gone(&held) && at <= *entry.version());
                    !stays && store.read(key).version.as_ref() >= Some(entry.version())
                }
                (None, _) => store.floor() >= Some(entry.version()),
            };
            // An entry of a discarded replica is reported as lost and not merged.
            let reported = self.losers[partition as usize]
                .iter()
                .any(|loser| loser.version == *entry.version() && loser.key.as_ref() == key);
            let discarded = reported && self.was_discarded(partition, entry.version());
            // The writes that were held for the merge follow it at once, and may have replaced the entry.
            let is_held =
                |write: &Version| Some(write) > before && within(store.lineage().entries(), Some(at), write);
            let replaced_by =
                key.and_then(|key| store.read(key).version).filter(|version| !reported && is_held(version));
            if (there || replaced_by.is_some()) && !discarded {
                let number = match entry {
                    Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } if !self.is_set => {
                        Some(number_of(record))
                    }
                    _ => None,
                };
                let key = key.cloned().unwrap_or_default();
                let writes: Vec<Version> = subsuming_delete(store, entry)
                    .into_iter()
                    .chain(replaced_by)
                    .chain([at.clone()])
                    .collect();
                self.record_merge(partition, entry, (key, number), &writes);
            }
        }
    }

    /// Records that `writes` brought an entry into a history. A delete also brings in the earlier merged
    /// entries of its key that it had superseded on its own side.
    fn record_merge(
        &mut self,
        partition: u32,
        entry: &Entry,
        (key, number): (Term, Option<i64>),
        writes: &[Version],
    ) {
        let version = entry.version();
        let add = |with: &mut Vec<Version>| {
            let new: Vec<Version> = writes.iter().filter(|write| !with.contains(write)).cloned().collect();
            with.extend(new);
        };
        if matches!(entry, Entry::DeletedKey { .. } | Entry::DeletedAll { .. }) {
            let needless = self.merged.iter_mut().filter(|((p, _, of, _), with)| {
                *p == partition && (*of == key || key.is_nil()) && with.contains(version)
            });
            for (_, with) in needless {
                add(with);
            }
        }
        add(self.merged.entry((partition, version.clone(), key, number)).or_default());
    }

    /// Iterates over the writes that merged `version`, or an entry that superseded it, into another history.
    pub(super) fn merged_with<'a>(
        &'a self,
        partition: u32,
        version: &'a Version,
        subject: Option<Subject>,
    ) -> impl Iterator<Item = &'a Version> {
        let of = self.merged.iter().filter(move |((p, later, key, number), _)| {
            let concerns = subject.is_none_or(|subject| {
                let same =
                    key.as_int() == Some(subject.key) && (number.is_none() || *number == subject.number);
                same || key.is_nil()
            });
            *p == partition && concerns && self.holds(partition, later, version)
        });
        of.flat_map(|(_, with)| with)
    }

    /// Returns `version` and the writes that have carried it, or an entry that superseded it, through any number of
    /// merges.
    fn carriers<'a>(
        &'a self,
        partition: u32,
        version: &'a Version,
        subject: Subject,
    ) -> BTreeSet<&'a Version> {
        let mut found = BTreeSet::new();
        let mut open = vec![version];
        while let Some(next) = open.pop() {
            if found.insert(next) {
                open.extend(self.merged_with(partition, next, Some(subject)));
            }
        }
        found
    }

    /// True if the replica's history contains this write to a key, directly or through a merge.
    fn contains(&self, partition: u32, store: &Store, version: &Version, subject: Subject) -> bool {
        let within = |version: &Version| within(store.lineage().entries(), store.applied(), version);
        within(version) || self.merged_with(partition, version, Some(subject)).any(within)
    }

    /// True if the history up to `later` is known to contain this write to a key, directly or through a
    /// merge.
    pub(super) fn knows(&self, partition: u32, later: &Version, version: &Version, subject: Subject) -> bool {
        self.holds(partition, later, version)
            || self
                .merged_with(partition, version, Some(subject))
                .any(|with| self.holds(partition, later, with))
    }

    /// True if the history up to `later` is known to contain `version` directly.
    pub(super) fn holds(&self, partition: u32, later: &Version, version: &Version) -> bool {
        if later.epoch == version.epoch {
            return version.seq <= later.seq;
        }
        let history = self.histories.get(&(partition, later.epoch.clone()));
        history.is_some_and(|history| within(history, Some(later), version))
    }

    /// Checks that an active replica reflects every acknowledged write in its history, and holds no record
    /// that was never put or was refused.
    pub(in super::super) fn check_replica(
        &mut self,
        partition: u32,
        whose: &str,
        store: &Store,
    ) -> Result<(), Violation> {
        self.tally.copies_judged += 1;
        self.history(partition, store.lineage().entries())?;
        let wrong = |promise, what: String| {
            let applied = store.applied();
            let lineage = store.lineage();
            broken(promise, format!("partition {partition} on {whose} (at {applied:?}, {lineage:?}) {what}"))
        };
        for (record, version) in store.records() {
            let number = number_of(&record);
            let op = usize::try_from(number).ok().and_then(|number| self.records.get(number));
            match op.map(|(op, _)| &self.ops[*op]) {
                None => return wrong("invented", format!("has {record} at {version}, which was never put")),
                Some(op) if op.state == OpState::Refused => {
                    return wrong(
                        "visible",
                        format!("has {record} of {}, which was refused", describe_op(op)),
                    );
                }
                Some(_) => {}
            }
        }
        for id in &self.writes[partition as usize] {
            let op = &self.ops[*id];
            for (key, version) in versions_of(op) {
                if !self.contains(partition, store, &version, self.subject(op, key)) {
                    continue;
                }
                if let Some(what) = self.key_mismatch(op, key, &version, store) {
                    return wrong("hole", format!("should have {} and {what}", describe_op(op)));
                }
            }
            let version = op.acknowledged_version();
            let Some(version) =
                version.filter(|version| within(store.lineage().entries(), store.applied(), version))
            else {
                continue;
            };
            match &op.kind {
                OpKind::DeleteAll if store.floor() < Some(version) => {
                    return wrong("hole", format!("does not reflect {}", describe_op(op)));
                }
                OpKind::DeleteMatch(class) => {
                    // The delete could not remove a record that was merged in from another side later.
                    let known = |at: &Version| at <= version && self.holds(partition, version, at);
                    let mut records = store.records();
                    let back =
                        records.find(|(record, at)| class_of(number_of(record)) == *class && known(at));
                    if let Some((record, at)) = back {
                        return wrong(
                            "hole",
                            format!("has applied {} but holds {record} at {at}", describe_op(op)),
                        );
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Describes how a replica fails to reflect a write to a key that is in its history.
    fn key_mismatch(&self, op: &Op, key: i64, version: &Version, store: &Store) -> Option<String> {
        let term = Term::from(key);
        if store.floor() >= Some(version) {
            return None;
        }
        let live = || store.get(&term).map(|(record, at)| (number_of(&record), at));
        let same = live().find(|(_, at)| at == version).map(|(number, _)| number);
        let put = match &op.kind {
            OpKind::Put(records) => records.iter().find(|(put, _)| *put == key).map(|(_, number)| *number),
            _ => None,
        };
        if same.is_some_and(|same| Some(same) != put) {
            return Some(format!("has another record under that version: {key}/{same:?}"));
        }
        // An absent key must have a tombstone or lie below the purge watermark. That cannot be required of a
        // merged write, whose tombstone this history may have purged already. A record that reappears is
        // detected in both cases.
        let own = within(store.lineage().entries(), store.applied(), version);
        let trace =
            !own || store.read(&term).version.max(store.purged_through().cloned()) >= Some(version.clone());
        // Once the tombstone is purged, the put of a side that began empty is a new key to the merge.
        let outlives_delete = |at: &Version| {
            store.purged_through() >= Some(version)
                && !self.knows(op.partition, version, at, self.subject(op, key))
                && self.was_discarded(op.partition, at)
                && self.shares_no_epoch(op.partition, at, store)
        };
        match put {
            Some(number) => {
                let mut there = live().filter(|(_, at)| at >= version);
                let there =
                    if self.is_set { there.next().is_some() } else { there.any(|(n, _)| n == number) };
                let stale = if self.is_set { live().find(|(_, at)| !outlives_delete(at)) } else { None };
                match (there, stale) {
                    (true, _) => None,
                    (false, Some((stale, at))) => Some(format!("has {key}/{stale} at {at}")),
                    (false, None) if trace && self.is_deleted_since(op, key, number, version) => None,
                    (false, None) => Some(format!("lacks {key}/{number}, which was not deleted")),
                }
            }
            None => match live().find(|(_, at)| at <= version && !outlives_delete(at)) {
                Some((back, at)) => Some(format!("holds {key}/{back} at {at}")),
                None if trace => None,
                None => Some(format!("has {:?} of key {key}", store.read(&term).version)),
            },
        }
    }

    /// True if the history of `version` has no epoch in common with the replica's.
    fn shares_no_epoch(&self, partition: u32, version: &Version, store: &Store) -> bool {
        let is_own = |epoch: &Epoch| store.lineage().entries().iter().any(|(own, _)| own == epoch);
        let history = self.histories.get(&(partition, version.epoch.clone()));
        history.is_some_and(|history| !history.iter().any(|(epoch, _)| is_own(epoch)))
    }

    /// True if a later delete may have removed this record or one that replaced it. A delete of everything is
    /// left out, because it leaves a low watermark that is never purged.
    fn is_deleted_since(&self, put: &Op, key: i64, number: i64, version: &Version) -> bool {
        self.writes[put.partition as usize].iter().any(|id| {
            let delete = &self.ops[*id];
            let above = match delete.acknowledged_version() {
                // The delete may have run on both sides of a split, and the version of its first execution is
                // unknown.
                Some(at) => at > version || (self.kind != Kind::Whole && !self.before(*id, put)),
                None => delete.state != OpState::Refused && delete.settled.is_none_or(|at| at > put.begun),
            };
            above && self.takes(delete, key, number, |_| true)
        })
    }

    /// True if a delete by key or pattern removes this record or, in a set, a possible replacement among the
    /// puts that `of` accepts.
    fn takes(&self, delete: &Op, key: i64, number: i64, of: impl Fn(&Op) -> bool) -> bool {
        let replaced_by = |class: i64| {
            let mut writes = self.writes[delete.partition as usize].iter().map(|id| &self.ops[*id]);
            let puts = |what: &OpKind| match what {
                OpKind::Put(records) => records.iter().any(|(k, n)| *k == key && class_of(*n) == class),
                _ => false,
            };
            self.is_set
                && writes.any(|other| other.state != OpState::Refused && puts(&other.kind) && of(other))
        };
        match &delete.kind {
            OpKind::DeleteKeys(keys) => keys.contains(&key),
            OpKind::DeleteMatch(class) => class_of(number) == *class || replaced_by(*class),
            OpKind::DeleteAll | OpKind::Put(_) | OpKind::Get(_) | OpKind::ReadAll => false,
        }
    }

    /// Checks that a new primary has every safe write.
    pub(in super::super) fn check_new_primary(
        &mut self,
        partition: u32,
        whose: &str,
        store: &Store,
    ) -> Result<(), Violation> {
        let entries = store.lineage().entries();
        for id in &self.writes[partition as usize] {
            let op = &self.ops[*id];
            let Some(version) = op.acknowledged_version() else { continue };
            if !self.is_safe(op) {
                continue;
            }
            if !reaches(entries, store.applied(), version) {
                let at = store.applied();
                let text = format!(
                    "{whose} begins to serve partition {partition} from {at:?}, without {}",
                    describe_op(op)
                );
                self.tally.lost += 1;
                return broken("lost", text);
            }
        }
        Ok(())
    }

    /// Checks the converged replica at the end of a run: every acknowledged write is present, overwritten or
    /// reported as lost. A `Whole` or `Wild` run excuses the loss of a write that is not safe.
    pub(in super::super) fn account(&mut self, partition: u32, store: &Store) -> Result<(), Violation> {
        let records = |key: i64| -> Vec<i64> {
            let key = Term::from(key);
            store.get(&key).filter_map(|(record, _)| record.get(1).and_then(Term::as_int)).collect()
        };
        let mut tally = self.tally;
        for id in &self.writes[partition as usize] {
            let op = &self.ops[*id];
            if op.state != OpState::Done {
                let OpKind::Put(put) = &op.kind else { continue };
                let there = put.iter().find(|(key, number)| records(*key).contains(number));
                if let Some((key, number)) = there
                    && op.state == OpState::Refused
                {
                    let text = format!("{key}/{number} of {} is present, which was refused", describe_op(op));
                    return broken("visible", text);
                }
                continue;
            }
            for (key, version) in versions_of(op) {
                let contradiction = self.contradicts(op, key, &records(key));
                if let Some((promise, what)) = contradiction
                    && self.is_safe(op)
                {
                    *if promise == "lost" { &mut tally.lost } else { &mut tally.resurrected } += 1;
                    self.tally = tally;
                    return broken(promise, format!("in the end {what}: {} is missing", describe_op(op)));
                }
                if self.is_accounted(op, key, &version, store, &records(key)) {
                    continue;
                }
                if self.kind == Kind::Split {
                    self.tally.lost += 1;
                    let has = store.read(&Term::from(key)).version;
                    let text = format!("{} was lost without a report: {has:?} of key {key}", describe_op(op));
                    return broken("unreported", text);
                }
                tally.excused += 1;
            }
        }
        self.tally = tally;
        Ok(())
    }

    /// True if an acknowledged write is in the replica's history (where [`Oracle::check_replica`] checks it),
    /// won a merge, was overwritten, or was reported as lost.
    fn is_accounted(&self, op: &Op, key: i64, version: &Version, store: &Store, records: &[i64]) -> bool {
        let partition = op.partition;
        let subject = self.subject(op, key);
        let is_traced = |write: &Version| {
            within(store.lineage().entries(), store.applied(), write) || self.is_reported(op, key, write)
        };
        if self.carriers(partition, version, subject).into_iter().any(is_traced) {
            return true;
        }
        // A discarded replica cannot report a record whose tombstone it had already purged.
        let purged_through = self.discarded.get(&partition).into_iter().flatten();
        let mut purged_through = purged_through.filter_map(|copy| copy.purged_through.as_ref());
        let deleted = match &op.kind {
            OpKind::Put(put) => {
                put.iter().any(|(of, number)| *of == key && self.is_deleted_since(op, key, *number, version))
            }
            _ => matches!(op.kind, OpKind::DeleteKeys(_)),
        };
        if deleted && purged_through.any(|p| self.knows(partition, p, version, subject)) {
            return true;
        }
        let term = Term::from(key);
        let has = store.read(&term).version;
        let purged = records.is_empty() && has.as_ref() <= store.purged_through();
        if !purged && has.as_ref().is_some_and(|has| self.knows(partition, has, version, subject)) {
            return true;
        }
        if !matches!(op.kind, OpKind::Put(_)) && self.is_deleted_after(op, key, version, store, has.as_ref())
        {
            return true;
        }
        if let OpKind::Put(put) = &op.kind {
            let number = put.iter().find(|(put, _)| *put == key).map(|(_, number)| *number);
            let there = number.is_some_and(|number| records.contains(&number));
            // The record was deleted and its tombstone purged, or it is in a bag, which tracks each record
            // separately.
            let gone = |number: i64| self.is_deleted_since(op, key, number, version);
            if there || ((purged || !self.is_set) && number.is_some_and(gone)) {
                return true;
            }
        } else if purged
            && store.purged_through().is_some_and(|through| self.knows(partition, through, version, subject))
        {
            return true;
        }
        // It was overwritten on its own side by a write that must itself be accounted for.
        self.writes[partition as usize].iter().map(|id| &self.ops[*id]).any(|later| {
            let after = |later: &Version| later != version && self.knows(partition, later, version, subject);
            // In a bag, a later put replaces nothing.
            let replaces =
                self.is_set || !matches!((&op.kind, &later.kind), (OpKind::Put(_), OpKind::Put(_)));
            let same_key = replaces && versions_of(later).any(|(other, at)| other == key && after(&at));
            // A delete by pattern names no keys, so its own outcome is not accounted for.
            let matched = || match &op.kind {
                OpKind::Put(put) => {
                    // A put between the two, or one whose version is unknown.
                    let between = |other: &Op| match (&other.version, &later.version) {
                        (Some(at), Some(by)) => at > version && self.knows(partition, by, at, subject),
                        _ => true,
                    };
                    put.iter().any(|(of, n)| *of == key && self.takes(later, key, *n, between))
                }
                _ => false,
            };
            let bulk_deletes = match later.kind {
                OpKind::DeleteAll => true,
                OpKind::DeleteMatch(_) => later.state == OpState::Done && matched(),
                _ => false,
            };
            same_key || (bulk_deletes && later.version.as_ref().is_some_and(after))
        })
    }

    /// True if a later delete of this key subsumes the one at `version`. The earlier one then loses nothing
    /// and is not reported in a merge. If the later one loses the next merge, that one is reported.
    fn is_deleted_after(
        &self,
        delete: &Op,
        key: i64,
        version: &Version,
        store: &Store,
        has: Option<&Version>,
    ) -> bool {
        let partition = delete.partition;
        let subject = self.subject(delete, key);
        let remains = |other: &Op, at: &Version| {
            at > version
                && (self.contains(partition, store, at, subject)
                    || has.is_some_and(|has| self.knows(partition, has, at, subject))
                    || self.is_reported(other, key, at))
        };
        self.writes[partition as usize].iter().map(|id| &self.ops[*id]).any(|other| match other.kind {
            OpKind::DeleteKeys(_) => versions_of(other).any(|(of, at)| of == key && remains(other, &at)),
            OpKind::DeleteAll => other.version.as_ref().is_some_and(|at| remains(other, at)),
            OpKind::Put(_) | OpKind::DeleteMatch(_) | OpKind::Get(_) | OpKind::ReadAll => false,
        })
    }
}

/// Returns the version of a later delete of the same key that the replica holds. That delete subsumes `entry`
/// wherever its history continues, even if its own outcome is unknown or the merge itself is later lost.
fn subsuming_delete(store: &Store, entry: &Entry) -> Option<Version> {
    let Entry::DeletedKey { key, version } = entry else { return None };
    let held = store.chunk(None, usize::MAX).entries.into_iter().filter_map(|held| match held {
        Entry::DeletedKey { key: of, version } if of == *key => Some(version),
        Entry::DeletedAll { version } => Some(version),
        _ => None,
    });
    held.filter(|held| held > version).max()
}

fn number_of(record: &Record) -> i64 {
    record.get(1).and_then(Term::as_int).unwrap_or(-1)
}
