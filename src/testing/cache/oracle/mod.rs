//! A checker for the guarantees of the cache. The cluster reports operations, responses, crashes, reported
//! losses and the contents of replicas. The oracle knows nothing of how replication works.
//!
//! It orders operations in real time: a write is *before* an operation if it ended before that operation
//! began. Every record that is put has a unique number, so a record that is read identifies its write.
//!
//! A write is *safe* if no fault that the run allows can lose it. Reads must reflect safe writes. Any other
//! acknowledged write may be lost, but in a `Split` run only with a report.

use std::collections::{BTreeMap, BTreeSet};

use crate::cache::store::{Entry, Loser, Store};
use crate::cache::{Applied, CacheError, Epoch, ReadMode, Term, Version, WriteMode};
use crate::testing::oracle::Violation;
use crate::types::Peer;

mod counts;
mod replicas;
#[cfg(test)]
mod tests;

/// The number of record classes. A delete by pattern removes one class.
pub(super) const CLASSES: i64 = 3;

/// The faults of a run, which determine the writes that may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// No network split, and at most floor(replicas / 2) crashes until full replication is restored. No
    /// acknowledged `Sync` write is lost, and no `Async` write unless a node crashes.
    Whole,
    /// Network splits but no crashes. Every lost write is reported.
    Split,
    /// Splits and crashes without limit. Acknowledged writes may be lost without a report.
    Wild,
}

/// The content of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OpKind {
    /// The key and number of each record.
    Put(Vec<(i64, i64)>),
    DeleteKeys(Vec<i64>),
    /// Deletes the records of this class.
    DeleteMatch(i64),
    DeleteAll,
    Get(i64),
    ReadAll,
}

impl OpKind {
    pub(super) fn is_write(&self) -> bool {
        !matches!(self, OpKind::Get(_) | OpKind::ReadAll)
    }
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpState {
    Open,
    Done,
    /// The operation failed and is guaranteed to have no effect.
    Refused,
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct Op {
    pub(super) place: usize,
    pub(super) partition: u32,
    pub(super) session: usize,
    pub(super) kind: OpKind,
    pub(super) write_mode: WriteMode,
    pub(super) read_mode: ReadMode,
    /// For read-your-writes: the version that the replica must have reached.
    pub(super) token: Option<Version>,
    pub(super) state: OpState,
    pub(super) version: Option<Version>,
    begun: u64,
    ended: Option<u64>,
    /// For a write whose response named no version: the time from which it can have no further effect.
    settled: Option<u64>,
}

impl Op {
    /// Returns the version in the operation's response, if the operation has succeeded.
    fn acknowledged_version(&self) -> Option<&Version> {
        if self.state == OpState::Done { self.version.as_ref() } else { None }
    }

    pub(super) fn new(place: usize, partition: u32, session: usize, kind: OpKind) -> Self {
        Self {
            place,
            partition,
            session,
            kind,
            write_mode: WriteMode::Sync,
            read_mode: ReadMode::Primary,
            token: None,
            state: OpState::Open,
            version: None,
            begun: 0,
            ended: None,
            settled: None,
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Session {
    busy: bool,
    /// By partition: the highest version that the session wrote, and its writes since the token was created.
    tokens: BTreeMap<u32, (Version, Vec<usize>)>,
}

/// The oracle's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Operations that began.
    pub operations: u64,
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Those acknowledged writes that were `Sync`.
    pub acknowledged_sync: u64,
    /// Reads that succeeded.
    pub reads: u64,
    /// Failed reads, and failed writes that were guaranteed to have no effect.
    pub refused: u64,
    /// Operations whose outcome their caller does not know.
    pub unknown: u64,
    /// Crashes of nodes with an open cache, and closes of a cache.
    pub crashes: u64,
    /// Links that were cut or blocked while up.
    pub cuts: u64,
    /// Writes that lost in a merge and were reported.
    pub conflicts: u64,
    /// Acknowledged writes, counted per key, that are gone without a report in a run that allows that.
    pub excused: u64,
    /// Acknowledged writes that are missing in violation of a guarantee.
    pub lost: u64,
    /// Deleted records that reappeared.
    pub resurrected: u64,
    /// `WriteLost` responses to sessions.
    pub write_lost: u64,
    /// The number of times that a replica was checked against its history.
    pub copies_judged: u64,
}

impl Tally {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Tally) {
        self.operations += other.operations;
        self.acknowledged += other.acknowledged;
        self.acknowledged_sync += other.acknowledged_sync;
        self.reads += other.reads;
        self.refused += other.refused;
        self.unknown += other.unknown;
        self.crashes += other.crashes;
        self.cuts += other.cuts;
        self.conflicts += other.conflicts;
        self.excused += other.excused;
        self.lost += other.lost;
        self.resurrected += other.resurrected;
        self.write_lost += other.write_lost;
        self.copies_judged += other.copies_judged;
    }
}

pub(super) use counts::Requirement;

/// Identifies one opening of a cache: the place, the incarnation, and the count of openings in it.
pub(super) type Opening = (usize, u64, u32);

/// A lineage: each epoch with its base, the last write before it.
type History = Vec<(Epoch, Option<Version>)>;

/// The checker. Its clock is logical and advances with the events reported to it.
#[derive(Clone, Debug)]
pub(super) struct Oracle {
    kind: Kind,
    is_set: bool,
    ops: Vec<Op>,
    /// Writes by partition.
    writes: Vec<Vec<usize>>,
    /// By record number: the write that put the record, and its key.
    records: Vec<(usize, i64)>,
    seen: BTreeSet<i64>,
    sessions: Vec<Session>,
    clock: u64,
    /// The time of the last crash.
    last_crash: u64,
    losers: Vec<Vec<Loser>>,
    /// By partition: the replicas that were reported as discarded.
    discarded: BTreeMap<u32, Vec<Discarded>>,
    /// By partition and epoch: the longest lineage that a replica has shown for it.
    histories: BTreeMap<(u32, Epoch), History>,
    /// By partition and epoch: the primary that served in it.
    serving: BTreeMap<(u32, Epoch), Opening>,
    /// For each merged entry, keyed by partition, version, key and (in a bag) record number: the writes that
    /// brought it into other histories.
    merged: BTreeMap<(u32, Version, Term, Option<i64>), Vec<Version>>,
    /// By partition and version: the acknowledged write.
    versions: BTreeMap<(u32, Version), usize>,
    /// By partition, epoch and owner: the highest sequence number that the primary has seen acknowledged.
    acked: BTreeMap<(u32, Epoch), BTreeMap<Peer, u64>>,
    /// Operations without a known version that may still take effect.
    unknown: Vec<usize>,
    /// The last time at which a response may have been lost in transit.
    last_break: u64,
    tally: Tally,
}

/// The subject of a write: a key and, for a put into a bag, the record number.
#[derive(Clone, Copy, Debug)]
struct Subject {
    key: i64,
    number: Option<i64>,
}

/// A replica that was discarded.
#[derive(Clone, Debug)]
struct Discarded {
    /// Its lineage and last version, if the replica could still be inspected.
    side: Option<(History, Option<Version>)>,
    /// The version through which it had purged its tombstones.
    purged_through: Option<Version>,
    at: u64,
}

fn broken(promise: &'static str, what: String) -> Result<(), Violation> {
    Err(Violation::new(promise, what))
}

pub(super) fn class_of(number: i64) -> i64 {
    number % CLASSES
}

// Events and the checks of responses.
impl Oracle {
    pub(super) fn new(kind: Kind, is_set: bool, partitions: u32, sessions: usize) -> Self {
        Self {
            kind,
            is_set,
            ops: Vec::new(),
            writes: vec![Vec::new(); partitions as usize],
            records: Vec::new(),
            seen: BTreeSet::new(),
            sessions: vec![Session::default(); sessions],
            clock: 0,
            last_crash: 0,
            losers: vec![Vec::new(); partitions as usize],
            discarded: BTreeMap::new(),
            histories: BTreeMap::new(),
            serving: BTreeMap::new(),
            merged: BTreeMap::new(),
            versions: BTreeMap::new(),
            acked: BTreeMap::new(),
            unknown: Vec::new(),
            last_break: 0,
            tally: Tally::default(),
        }
    }

    pub(super) fn tally(&self) -> Tally {
        self.tally
    }

    pub(super) fn op(&self, op: usize) -> &Op {
        &self.ops[op]
    }

    pub(super) fn is_busy(&self, session: usize) -> bool {
        self.sessions[session].busy
    }

    /// Returns the version that this session must see in a partition.
    pub(super) fn token(&self, session: usize, partition: u32) -> Option<Version> {
        self.sessions[session].tokens.get(&partition).map(|(version, _)| version.clone())
    }

    /// Returns the number for the next record that is put.
    pub(super) fn next_record(&self) -> i64 {
        self.records.len() as i64
    }

    /// Records the start of an operation and returns its index.
    pub(super) fn begin(&mut self, mut op: Op) -> usize {
        self.clock += 1;
        self.tally.operations += 1;
        op.begun = self.clock;
        let id = self.ops.len();
        if let OpKind::Put(records) = &op.kind {
            self.records.extend(records.iter().map(|(key, _)| (id, *key)));
        }
        if op.kind.is_write() {
            self.writes[op.partition as usize].push(id);
        }
        self.sessions[op.session].busy = true;
        self.ops.push(op);
        id
    }

    /// Records that an operation will get no response, because it was cancelled or its node stopped.
    pub(super) fn abandon(&mut self, op: usize) {
        self.tally.unknown += 1;
        self.ops[op].state = OpState::Unknown;
        self.sessions[self.ops[op].session].busy = false;
        self.unknown.push(op);
    }

    /// Records that the cluster is at rest. Every operation of unknown outcome has now taken effect or never
    /// will, so it cannot explain the loss of a later write.
    pub(super) fn settle(&mut self) {
        self.clock += 1;
        for id in self.unknown.drain(..) {
            let op = &mut self.ops[id];
            op.settled = Some(self.clock);
            op.ended = op.ended.or(op.settled);
        }
    }

    /// Records that a link broke or a node stopped. A response may be lost, and its operation executed again.
    pub(super) fn broke(&mut self) {
        self.clock += 1;
        self.last_break = self.clock;
    }

    /// Records that a node crashed or closed its cache.
    pub(super) fn crash(&mut self) {
        self.clock += 1;
        self.last_crash = self.clock;
        self.tally.crashes += 1;
    }

    pub(super) fn cut(&mut self) {
        self.tally.cuts += 1;
    }

    /// Records and checks the report of a write that lost in a merge. `survives` is true if the winner is a write of
    /// the surviving history.
    pub(super) fn conflict(&mut self, partition: u32, loser: Loser, survives: bool) -> Result<(), Violation> {
        self.tally.conflicts += 1;
        // The higher version must win, except against a concurrent write of the surviving side, or if the loser's
        // replica was discarded.
        let outranked = survives && !self.holds(partition, &loser.version, &loser.by);
        if loser.by <= loser.version && !outranked && !self.was_discarded(partition, &loser.version) {
            return broken("conflict", format!("partition {partition}: the lower version won: {loser:?}"));
        }
        let op = self.versions.get(&(partition, loser.version.clone())).map(|op| &self.ops[*op]);
        if let Some(op) = op.filter(|op| self.kind == Kind::Whole && op.write_mode == WriteMode::Sync) {
            self.tally.lost += 1;
            return broken("lost", format!("{} lost in a merge: {loser:?}", describe_op(op)));
        }
        self.losers[partition as usize].push(loser);
        Ok(())
    }

    /// Records the report of a discarded replica. `copy` is that replica, if it can still be inspected.
    pub(super) fn discard(&mut self, partition: u32, copy: Option<&Store>) {
        self.clock += 1;
        let side = copy.map(|store| (store.lineage().entries().to_vec(), store.applied().cloned()));
        let purged_through = copy.and_then(|store| store.purged_through().cloned());
        let discarded = Discarded { side, purged_through, at: self.clock };
        self.discarded.entry(partition).or_default().push(discarded);
    }

    /// True if a discarded replica may have held this write.
    fn was_discarded(&self, partition: u32, version: &Version) -> bool {
        let mut copies = self.discarded.get(&partition).into_iter().flatten();
        copies.any(|copy| self.was_held_by(partition, copy, version, None))
    }

    fn was_held_by(
        &self,
        partition: u32,
        copy: &Discarded,
        version: &Version,
        subject: Option<Subject>,
    ) -> bool {
        let Some((history, end)) = &copy.side else { return true };
        let held = |version: &Version| reaches(history, end.as_ref(), version);
        held(version) || self.merged_with(partition, version, subject).any(held)
    }

    /// Checks that a node serves in its own epoch, and that no other opening has served in it.
    pub(super) fn serves(
        &mut self,
        partition: u32,
        epoch: &Epoch,
        who: Opening,
        me: &Peer,
    ) -> Result<(), Violation> {
        if epoch.primary != *me {
            return broken(
                "epoch",
                format!("{me} serves partition {partition} in another node's epoch {epoch}"),
            );
        }
        let other = self.serving.entry((partition, epoch.clone())).or_insert(who);
        if *other != who {
            let text = format!("partition {partition}: epoch {epoch} was served by {other:?} and by {who:?}");
            return broken("epoch", text);
        }
        Ok(())
    }

    /// Records and checks a successful response. For a read, `seen` holds the key and number of each record.
    pub(super) fn succeed(
        &mut self,
        id: usize,
        version: Option<Version>,
        seen: Option<&[(i64, i64)]>,
    ) -> Result<(), Violation> {
        self.clock += 1;
        let clock = self.clock;
        let op = &mut self.ops[id];
        op.ended = Some(clock);
        op.state = OpState::Done;
        op.version = version;
        let session = op.session;
        self.sessions[session].busy = false;
        match seen {
            None => self.written(id),
            Some(seen) => self.read(id, seen),
        }
    }

    /// Records and checks an error response.
    pub(super) fn fail(&mut self, id: usize, error: &CacheError) -> Result<(), Violation> {
        self.clock += 1;
        let op = &mut self.ops[id];
        self.sessions[op.session].busy = false;
        if !op.kind.is_write() {
            op.state = OpState::Refused;
            self.tally.refused += 1;
            return match error {
                CacheError::WriteLost { version, .. } => self.write_lost(id, version),
                _ => Ok(()),
            };
        }
        match error.applied() {
            Applied::Unknown => {
                op.state = OpState::Unknown;
                self.tally.unknown += 1;
                self.unknown.push(id);
                return Ok(());
            }
            // The write took effect, possibly more than once.
            Applied::Yes => {
                op.state = OpState::Done;
                op.ended = Some(self.clock);
                self.unknown.push(id);
                self.tally.acknowledged += 1;
                self.tally.acknowledged_sync += u64::from(op.write_mode == WriteMode::Sync);
                return Ok(());
            }
            Applied::No => {}
        }
        op.state = OpState::Refused;
        self.tally.refused += 1;
        let OpKind::Put(records) = &self.ops[id].kind else { return Ok(()) };
        match records.iter().find(|(_, number)| self.seen.contains(number)) {
            Some((key, number)) => broken(
                "visible",
                format!(
                    "{} was answered {error}, and record {key}/{number} was seen",
                    describe_op(&self.ops[id])
                ),
            ),
            None => Ok(()),
        }
    }

    fn write_lost(&mut self, id: usize, version: &Version) -> Result<(), Violation> {
        self.tally.write_lost += 1;
        let session = self.ops[id].session;
        let partition = self.ops[id].partition;
        let token = self.sessions[session].tokens.remove(&partition);
        let own = token.map(|(_, own)| own).unwrap_or_default();
        if self.kind != Kind::Whole {
            return Ok(());
        }
        let safe = own.iter().all(|op| self.is_safe(&self.ops[*op]));
        if safe {
            let text =
                format!("{}: write {version} is reported lost, but is safe", describe_op(&self.ops[id]));
            return broken("session", text);
        }
        Ok(())
    }

    /// True if no fault of the run can have lost this acknowledged write.
    fn is_safe(&self, op: &Op) -> bool {
        match op.write_mode {
            WriteMode::Async => self.kind == Kind::Whole && self.last_crash < op.begun,
            WriteMode::Sync => self.kind == Kind::Whole,
            WriteMode::Strong => self.kind != Kind::Wild,
        }
    }

    fn written(&mut self, id: usize) -> Result<(), Violation> {
        let op = &self.ops[id];
        self.tally.acknowledged += 1;
        self.tally.acknowledged_sync += u64::from(op.write_mode == WriteMode::Sync);
        let Some(version) = op.version.clone() else { return Ok(()) };
        let partition = op.partition;
        let session = op.session;
        if let Some(other) = self.versions.insert((partition, version.clone()), id) {
            let text =
                format!("{} and {} have the same version", describe_op(&self.ops[other]), describe_op(op));
            return broken("version", text);
        }
        let tokens = &mut self.sessions[session].tokens;
        let (token, own) = tokens.entry(partition).or_insert_with(|| (version.clone(), Vec::new()));
        *token = version.max(token.clone());
        own.push(id);
        Ok(())
    }

    /// True if `op` had ended when `other` began: it succeeded, or its unknown outcome was settled.
    fn before(&self, op: usize, other: &Op) -> bool {
        let op = &self.ops[op];
        let over = matches!(op.state, OpState::Done | OpState::Unknown);
        over && op.ended.is_some_and(|ended| ended < other.begun)
    }

    fn subject(&self, write: &Op, key: i64) -> Subject {
        let number = match &write.kind {
            OpKind::Put(records) if !self.is_set => records.iter().find(|(put, _)| *put == key),
            _ => None,
        };
        Subject { key, number: number.map(|(_, number)| *number) }
    }

    /// True if this write deletes a record with this key and number. `None` stands for any number.
    fn deletes(&self, op: &Op, key: i64, number: Option<i64>) -> bool {
        match &op.kind {
            OpKind::DeleteKeys(keys) => keys.contains(&key),
            OpKind::DeleteMatch(class) => number.is_none_or(|number| class_of(number) == *class),
            OpKind::DeleteAll => true,
            OpKind::Put(_) | OpKind::Get(_) | OpKind::ReadAll => false,
        }
    }

    /// True if a delete that had not ended when `write` began may have removed its record.
    fn may_be_deleted(&self, write: &Op, key: i64, number: i64) -> bool {
        // In a set, a later record of any class may have replaced this one and then been deleted.
        let number = if self.is_set { None } else { Some(number) };
        self.writes[write.partition as usize].iter().any(|id| {
            let op = &self.ops[*id];
            op.state != OpState::Refused && self.deletes(op, key, number) && !self.before(*id, write)
        })
    }

    /// Returns the violation, if any, when a read that must reflect `write` sees exactly these records of a
    /// key.
    fn contradicts(&self, write: &Op, key: i64, seen: &[i64]) -> Option<(&'static str, String)> {
        let too_old = |number: &&i64| {
            let (writer, _) = self.records[**number as usize];
            self.before(writer, write)
        };
        match &write.kind {
            OpKind::Put(records) => {
                let (_, number) = *records.iter().find(|(put, _)| *put == key)?;
                if seen.contains(&number) {
                    return None;
                }
                if self.is_set {
                    if let Some(seen) = seen.first() {
                        let stale = too_old(&seen);
                        if !stale {
                            return None;
                        }
                        return Some(("lost", format!("{key}/{seen} is seen instead of {number}")));
                    }
                }
                if self.may_be_deleted(write, key, number) {
                    return None;
                }
                Some(("lost", format!("{key}/{number} is missing from {seen:?}")))
            }
            OpKind::DeleteKeys(_) | OpKind::DeleteMatch(_) | OpKind::DeleteAll => {
                let back = seen.iter().find(|n| self.deletes(write, key, Some(**n)) && too_old(n))?;
                Some(("resurrected", format!("deleted {key}/{back} reappeared")))
            }
            OpKind::Get(_) | OpKind::ReadAll => None,
        }
    }

    fn read(&mut self, id: usize, seen: &[(i64, i64)]) -> Result<(), Violation> {
        self.tally.reads += 1;
        let mut by_key: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
        for (key, number) in seen {
            self.seen.insert(*number);
            self.check_origin(id, *key, *number)?;
            by_key.entry(*key).or_default().push(*number);
        }
        let op = self.ops[id].clone();
        let twice = |numbers: &[i64]| numbers.iter().collect::<BTreeSet<_>>().len() < numbers.len();
        if let Some((key, numbers)) = by_key.iter().find(|(_, numbers)| twice(numbers)) {
            return broken(
                "twice",
                format!("{}: key {key} has {numbers:?}, each put once", describe_op(&op)),
            );
        }
        if let Some((key, numbers)) = by_key.iter().find(|(_, n)| self.is_set && n.len() > 1) {
            return broken("set", format!("{}: key {key} has the records {numbers:?}", describe_op(&op)));
        }
        let writes = &self.writes[op.partition as usize];
        let known = writes.iter().filter(|id| self.must_reflect(&self.ops[**id], &op));
        let known: Vec<usize> = known.copied().collect();
        for write in known {
            self.judge(&op, write, &by_key)?;
            let write = &self.ops[write];
            if op.version < write.version && op.version.is_some() && write.write_mode == WriteMode::Sync {
                let text =
                    format!("{} returned a version older than {}", describe_op(&op), describe_op(write));
                return broken("stale read", text);
            }
        }
        self.check_session(&op, &by_key)
    }

    fn judge(&mut self, op: &Op, write: usize, seen: &BTreeMap<i64, Vec<i64>>) -> Result<(), Violation> {
        for key in self.keys_of(op, write) {
            let of_key = seen.get(&key).map_or(&[][..], Vec::as_slice);
            if let Some((promise, what)) = self.contradicts(&self.ops[write], key, of_key) {
                *if promise == "lost" { &mut self.tally.lost } else { &mut self.tally.resurrected } += 1;
                let text =
                    format!("{} does not reflect {}: {what}", describe_op(op), describe_op(&self.ops[write]));
                return broken(promise, text);
            }
        }
        Ok(())
    }

    /// Returns the keys of a write that the read `op` covers.
    fn keys_of(&self, op: &Op, write: usize) -> Vec<i64> {
        let asked = |key: &i64| match op.kind {
            OpKind::Get(one) => one == *key,
            _ => true,
        };
        let keys: Vec<i64> = match &self.ops[write].kind {
            OpKind::Put(records) => records.iter().map(|(key, _)| *key).collect(),
            OpKind::DeleteKeys(keys) => keys.clone(),
            _ => match op.kind {
                OpKind::Get(one) => vec![one],
                _ => self.records.iter().map(|(_, key)| *key).collect::<BTreeSet<_>>().into_iter().collect(),
            },
        };
        keys.into_iter().filter(asked).collect()
    }

    /// Checks that a record that was read was put under this key by a write that was not refused.
    fn check_origin(&self, id: usize, key: i64, number: i64) -> Result<(), Violation> {
        let op = &self.ops[id];
        let Some((writer, put)) = usize::try_from(number).ok().and_then(|n| self.records.get(n)) else {
            return broken("invented", format!("{}: record {key}/{number} was never put", describe_op(op)));
        };
        let writer = &self.ops[*writer];
        if *put != key || writer.partition != op.partition {
            return broken("invented", format!("{}: record {number} is under key {key}", describe_op(op)));
        }
        if writer.state == OpState::Refused {
            let text = format!(
                "{} sees {key}/{number} of {}, which was refused",
                describe_op(op),
                describe_op(writer)
            );
            return broken("visible", text);
        }
        Ok(())
    }

    /// True if this read must reflect this write.
    fn must_reflect(&self, write: &Op, read: &Op) -> bool {
        let over = write.state == OpState::Done && write.ended.is_some_and(|ended| ended < read.begun);
        let mode = match read.read_mode {
            ReadMode::Primary => true,
            ReadMode::Quorum => write.write_mode != WriteMode::Async,
            ReadMode::Local => false,
        };
        over && mode && self.is_safe(write)
    }

    /// Checks read-your-writes: a session sees each of its own writes, or a later one.
    fn check_session(&self, op: &Op, seen: &BTreeMap<i64, Vec<i64>>) -> Result<(), Violation> {
        if op.token.is_none() {
            return Ok(());
        }
        let Some((token, own)) = self.sessions[op.session].tokens.get(&op.partition) else { return Ok(()) };
        // A token is a single version, so for a session that wrote on both sides of a split it covers one
        // side.
        let told = |id: &&usize| {
            let version = self.ops[**id].version.as_ref();
            version.is_some_and(|version| self.holds(op.partition, token, version))
        };
        for id in own.iter().filter(told) {
            for key in self.keys_of(op, *id) {
                let of_key = seen.get(&key).map_or(&[][..], Vec::as_slice);
                let Some((_, what)) = self.contradicts(&self.ops[*id], key, of_key) else { continue };
                if !self.is_excused(&self.ops[*id], key, of_key) {
                    let text = format!(
                        "{} does not reflect its own {}: {what}",
                        describe_op(op),
                        describe_op(&self.ops[*id])
                    );
                    return broken("session", text);
                }
            }
        }
        Ok(())
    }

    /// True if a session's write may have lost to another side of a split: a newer record is visible, the
    /// loss was reported, or a discarded replica held the write.
    fn is_excused(&self, write: &Op, key: i64, seen: &[i64]) -> bool {
        if self.kind == Kind::Whole {
            return false;
        }
        let Some(version) = &write.version else { return true };
        // Each record of a batch has its own version.
        let own = versions_of(write).find(|(of, _)| *of == key).map(|(_, version)| version);
        let version = own.as_ref().unwrap_or(version);
        let newer = seen.iter().any(|number| {
            let writer = &self.ops[self.records[*number as usize].0];
            let Some(theirs) = &writer.version else { return true };
            // A delete by pattern removes only the records that its side of the split has.
            let unknown = matches!(write.kind, OpKind::DeleteMatch(_))
                && !self.knows(write.partition, version, theirs, self.subject(writer, key));
            theirs > version || unknown
        });
        // A discarded replica excuses the writes that it held, and no later one.
        let mut copies = self.discarded.get(&write.partition).into_iter().flatten();
        let subject = self.subject(write, key);
        newer
            || self.is_reported(write, key, version)
            || copies.any(|copy| {
                write.begun < copy.at && self.was_held_by(write.partition, copy, version, Some(subject))
            })
    }

    fn is_reported(&self, write: &Op, key: i64, version: &Version) -> bool {
        let partition = write.partition;
        let subject = self.subject(write, key);
        let term = Term::from(key);
        self.losers[partition as usize].iter().any(|loser| {
            // In a bag, each record is reported separately.
            let concerns = self.is_set || loser.record.is_none() || loser.version == *version;
            concerns
                && loser.key.as_ref().is_none_or(|lost| *lost == term)
                && self.knows(partition, &loser.version, version, subject)
        })
    }
}

impl Oracle {
    /// Clears all tokens, as if new users took over the sessions.
    pub(super) fn forget_tokens(&mut self) {
        for session in &mut self.sessions {
            session.tokens.clear();
        }
    }

    /// Returns the number of operations that have begun.
    pub(super) fn count(&self) -> usize {
        self.ops.len()
    }

    /// Describes the operations that have had no response.
    pub(super) fn open(&self) -> Vec<String> {
        self.ops.iter().filter(|op| op.state == OpState::Open).map(describe_op).collect()
    }
}

/// True if a history that ends at `end` contains `version`.
fn within(history: &[(Epoch, Option<Version>)], end: Option<&Version>, version: &Version) -> bool {
    let Some(index) = history.iter().position(|(epoch, _)| *epoch == version.epoch) else { return false };
    let end = match history.get(index + 1) {
        Some((_, base)) => base.as_ref(),
        None => end,
    };
    end >= Some(version)
}

/// Like [`within`], for a lineage whose oldest epochs may have been pruned: a version from before its first
/// epoch counts as contained if it is at most that epoch's base.
fn reaches(history: &[(Epoch, Option<Version>)], end: Option<&Version>, version: &Version) -> bool {
    let first = history.first();
    let old = first.is_some_and(|(epoch, base)| version.epoch < *epoch && base.as_ref() >= Some(version));
    old || within(history, end, version)
}

/// Returns the keys of an acknowledged write, each with its own version. A delete by pattern and a delete of
/// everything name no keys.
fn versions_of(op: &Op) -> impl Iterator<Item = (i64, Version)> {
    let version = op.acknowledged_version().cloned();
    let keys: Vec<(i64, u64)> = match &op.kind {
        // A batch is one write per record, and the response carries the last version.
        OpKind::Put(records) => {
            let last = records.len() as u64 - 1;
            records.iter().enumerate().map(|(index, (key, _))| (*key, last - index as u64)).collect()
        }
        OpKind::DeleteKeys(keys) => keys.iter().map(|key| (*key, 0)).collect(),
        OpKind::DeleteMatch(_) | OpKind::DeleteAll | OpKind::Get(_) | OpKind::ReadAll => Vec::new(),
    };
    let at = move |(key, back): (i64, u64)| {
        let version = version.as_ref()?;
        Some((key, Version::new(version.epoch.clone(), version.seq.saturating_sub(back))))
    };
    keys.into_iter().filter_map(at)
}

/// Describes an operation for a failure report.
pub(super) fn describe_op(op: &Op) -> String {
    let mode = match op.kind.is_write() {
        true => op.write_mode.to_string(),
        false => format!("{}{}", op.read_mode, if op.token.is_some() { " session" } else { "" }),
    };
    let version = op.version.as_ref().map(|version| format!(" = {version}")).unwrap_or_default();
    let what = &op.kind;
    let partition = op.partition;
    let place = op.place;
    let session = op.session;
    format!("{what:?} ({mode}, partition {partition}, n{place}, session {session}, {:?}{version})", op.state)
}
