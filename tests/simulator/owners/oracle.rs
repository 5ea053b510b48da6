//! A service that records what it is told, and the rules that the record must obey.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_router::owners::{Acquired, Call, Inherited, Service};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

pub(super) const PARTITIONS: u32 = 8;
/// Across a split, tokens are ordered only for acquires that are further apart than a claim takes.
const CLAIM_TIME: Duration = Duration::from_millis(250);

/// The calls that a partition has run, and the time of the last loss that was announced to it.
type State = (BTreeSet<u64>, Duration);

struct Ownership {
    node: &'static str,
    partition: u32,
    token: u64,
    since: Duration,
    has_ended: bool,
    state: State,
}

pub(super) struct Oracle {
    began: Instant,
    ownerships: Vec<Ownership>,
    /// The partition and the time of each call that has run.
    pub(super) ran: BTreeMap<u64, (u32, Duration)>,
    /// The calls whose error said that they did not run.
    pub(super) refused: Vec<u64>,
    pub(super) losses: usize,
    pub(super) is_planned: bool,
    /// The nodes that have been frozen since the last check.
    pub(super) frozen: BTreeSet<&'static str>,
    /// True if a minority may have taken over since the last check.
    pub(super) grace_is_over: bool,
    /// True if a node has stopped without a hand-over since the last check.
    pub(super) has_crashed: bool,
    checked: Duration,
    pub(super) violation: Option<String>,
    pub(super) log: Vec<String>,
}

impl Oracle {
    pub(super) fn new(is_planned: bool) -> Self {
        Self {
            began: Instant::now(),
            ownerships: Vec::new(),
            ran: BTreeMap::new(),
            refused: Vec::new(),
            losses: 0,
            is_planned,
            frozen: BTreeSet::new(),
            grace_is_over: false,
            has_crashed: false,
            checked: Duration::ZERO,
            violation: None,
            log: Vec::new(),
        }
    }

    pub(super) fn acquires(&self) -> usize {
        self.ownerships.len()
    }

    pub(super) fn note(&mut self, line: String) {
        self.log.push(format!("{:?}: {line}", self.began.elapsed()));
    }

    pub(super) fn fail(&mut self, violation: String) {
        self.note(format!("VIOLATION {violation}"));
        self.violation.get_or_insert(violation);
    }

    fn acquire(&mut self, node: &'static str, Acquired { partition, token, state, .. }: Acquired) -> usize {
        let (partition, now) = (partition.get(), self.began.elapsed());
        let kind = format!("{state:?}");
        self.note(format!("{node} acquires {partition}, token {token}, {}", kind.split('(').next().unwrap()));
        let mut violations = Vec::new();
        for earlier in self.ownerships.iter().filter(|it| it.partition == partition) {
            let (other, is_frozen) = (earlier.node, self.frozen.contains(node));
            if !earlier.has_ended && !self.grace_is_over && !is_frozen && !self.frozen.contains(other) {
                violations.push(format!("two owners of {partition}: {other} and {node}"));
            }
            let is_concurrent = self.grace_is_over && now < earlier.since + CLAIM_TIME;
            if token <= earlier.token && !is_concurrent {
                violations.push(format!("token of {partition} on {node} is not above that on {other}"));
            }
            if state == Inherited::First {
                violations.push(format!("silent restart of {partition} on {node}"));
            }
        }
        let mut inherited: State =
            state.bytes().map(|it| serde_json::from_slice(it).unwrap()).unwrap_or_default();
        if matches!(state, Inherited::Lost | Inherited::Partial(_)) {
            (inherited.1, self.losses) = (now, self.losses + 1);
            violations
                .extend(self.is_planned.then(|| format!("lost state of {partition} in a planned change")));
        }
        violations.into_iter().take(1).for_each(|violation| self.fail(violation));
        self.ownerships.push(Ownership {
            node,
            partition,
            token,
            since: now,
            has_ended: false,
            state: inherited,
        });
        self.ownerships.len() - 1
    }

    /// Checks a cluster that has had time to recover.
    pub(super) fn check(&mut self) {
        // A second owner that has crashed before the heal leaves no trace.
        let is_traceless = self.has_crashed && (self.grace_is_over || !self.frozen.is_empty());
        let mut violations = Vec::new();
        for partition in 0..PARTITIONS {
            let all = || self.ownerships.iter().filter(|it| it.partition == partition);
            let [owner] = all().filter(|it| !it.has_ended).collect::<Vec<_>>()[..] else {
                violations.push(format!("unsettled: {partition} has not exactly one owner"));
                continue;
            };
            let (calls, announced) = &owner.state;
            let is_due = |at: Duration| at > self.checked.max(*announced) && !is_traceless;
            let lost =
                self.ran.iter().find(|(id, (of, at))| *of == partition && is_due(*at) && !calls.contains(id));
            violations
                .extend(lost.map(|(id, (_, at))| format!("silent loss in {partition}: call {id} at {at:?}")));
            if all().any(|it| it.token > owner.token && is_due(it.since)) {
                violations.push(format!("token of the remaining owner of {partition} is not the highest"));
            }
        }
        let ran = self.refused.iter().find(|id| self.ran.contains_key(id));
        violations.extend(ran.map(|id| format!("call {id} ran, although its error denied that")));
        violations.into_iter().for_each(|violation| self.fail(violation));
        self.frozen.clear();
        (self.grace_is_over, self.has_crashed, self.checked) = (false, false, self.began.elapsed());
    }
}

pub(super) struct Recorder {
    pub(super) node: &'static str,
    pub(super) oracle: Arc<Mutex<Oracle>>,
}

/// An ownership, which lasts until this is dropped.
pub(super) struct Owned(Arc<Mutex<Oracle>>, usize);

impl Drop for Owned {
    fn drop(&mut self) {
        let mut oracle = self.0.lock();
        let ownership = &mut oracle.ownerships[self.1];
        ownership.has_ended = true;
        let line = format!("{} ends {}", ownership.node, ownership.partition);
        oracle.note(line);
    }
}

impl Service for Recorder {
    type Partition = Owned;

    async fn acquire(&self, acquired: Acquired) -> Owned {
        let owned = Owned(self.oracle.clone(), self.oracle.lock().acquire(self.node, acquired));
        sleep(Duration::from_millis(owned.1 as u64 % 4 * 10)).await;
        owned
    }

    async fn handle(&self, owned: &mut Owned, call: Call) -> Bytes {
        let id: u64 = serde_json::from_slice(&call.payload).unwrap();
        {
            let mut oracle = self.oracle.lock();
            let run = (oracle.ownerships[owned.1].partition, oracle.began.elapsed());
            oracle.ownerships[owned.1].state.0.insert(id);
            if oracle.ran.insert(id, run).is_some() {
                oracle.fail(format!("twice: call {id}"));
            }
        }
        sleep(Duration::from_millis(id % 3 * 10)).await;
        call.payload
    }

    async fn release(&self, owned: Owned) -> Bytes {
        sleep(Duration::from_millis(owned.1 as u64 % 3 * 40)).await;
        let state = serde_json::to_vec(&self.oracle.lock().ownerships[owned.1].state).unwrap();
        state.into()
    }
}
