//! The record of a run, and the rules that it must obey.
//!
//! The rules concern *units*, each of which has one owner and one state: the partitions of a service, or the keys of actors.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_router::actors::Start;
use tokio::time::Instant;

use super::subjects::Subject;

/// Across a split, tokens are ordered only for acquires that are further apart than a claim takes.
const CLAIM_TIME: Duration = Duration::from_millis(250);
/// The time from the end of a fault until all nodes know of each other's owners.
const MEETING_TIME: Duration = Duration::from_millis(500);

/// The calls that a unit has run, the time of the last loss that was announced to it, and the time at which it began empty.
pub(super) type State = (BTreeSet<u64>, Duration, Duration);

/// The side whose state continues if two have run the same unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Winner {
    /// The fault allows no second owner.
    #[default]
    Unopposed,
    /// The majority, or the older cluster.
    Side(Vec<&'static str>),
    /// No side is the majority, so the state from before the fault continues.
    Continued,
    /// Overlapping faults leave it open which side is the majority.
    Either,
}

struct Ownership {
    node: &'static str,
    unit: u32,
    token: u64,
    since: Duration,
    /// True if it began when a minority may have taken over, and the split has not healed since.
    is_contested: bool,
    ended: Option<Duration>,
    state: State,
}

pub(super) struct Oracle {
    began: Instant,
    subject: Subject,
    ownerships: Vec<Ownership>,
    /// The unit and the time of each call that has run.
    pub(super) ran: BTreeMap<u64, (u32, Duration)>,
    /// Those calls, in the order in which they ran.
    run_order: Vec<u64>,
    /// The calls that have succeeded and must have run in the order of their numbers, each with its caller.
    pub(super) ordered: BTreeMap<u64, &'static str>,
    /// The node on which the application's code fails to start.
    pub(super) broken: Option<&'static str>,
    /// The calls whose error said that they did not run.
    pub(super) refused: Vec<u64>,
    pub(super) losses: usize,
    pub(super) is_planned: bool,
    /// The nodes that have been frozen since the last check.
    pub(super) frozen: BTreeSet<&'static str>,
    /// True if a minority may have taken over since the last check.
    pub(super) grace_is_over: bool,
    /// The nodes that have stopped without a hand-over since the last check of the losses, and when.
    crashes: Vec<(&'static str, Duration)>,
    pub(super) winner: Winner,
    /// The new nodes that have formed a cluster of their own since the last check.
    pub(super) apart: Vec<&'static str>,
    /// The time at which the last fault ended.
    healed: Duration,
    /// The time of the last check of the losses.
    judged: Duration,
    /// The calls that have succeeded, and were in their units' states at each check since.
    pub(super) acknowledged: BTreeSet<u64>,
    checked: Duration,
    pub(super) violation: Option<String>,
    pub(super) log: Vec<String>,
}

impl Oracle {
    pub(super) fn new(subject: Subject, is_planned: bool) -> Self {
        Self {
            began: Instant::now(),
            subject,
            ownerships: Vec::new(),
            ran: BTreeMap::new(),
            run_order: Vec::new(),
            ordered: BTreeMap::new(),
            broken: None,
            refused: Vec::new(),
            losses: 0,
            is_planned,
            frozen: BTreeSet::new(),
            grace_is_over: false,
            crashes: Vec::new(),
            winner: Winner::default(),
            apart: Vec::new(),
            healed: Duration::ZERO,
            judged: Duration::ZERO,
            acknowledged: BTreeSet::new(),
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

    pub(super) fn crash(&mut self, node: &'static str) {
        self.crashes.push((node, self.began.elapsed()));
    }

    pub(super) fn heal(&mut self) {
        self.healed = self.began.elapsed();
    }

    /// Records the beginning of an ownership, and returns its index.
    pub(super) fn acquire(
        &mut self,
        node: &'static str,
        unit: u32,
        token: u64,
        state: Start<State>,
    ) -> usize {
        let now = self.began.elapsed();
        let kind = format!("{state:?}");
        self.note(format!("{node} acquires {unit}, token {token}, {}", kind.split('(').next().unwrap()));
        let mut violations = Vec::new();
        for earlier in self.ownerships.iter().filter(|it| it.unit == unit) {
            let (other, is_frozen) = (earlier.node, self.frozen.contains(node));
            let have_met = self.healed > self.checked && now > self.healed + MEETING_TIME;
            if self.apart.contains(&node) != self.apart.contains(&other) && !have_met {
                continue;
            }
            if earlier.ended.is_none() && !self.grace_is_over && !is_frozen && !self.frozen.contains(other) {
                violations.push(format!("two owners of {unit}: {other} and {node}"));
            }
            // An actor starts at any time after its partition was acquired, and has the token from then.
            let is_concurrent = match self.subject {
                Subject::Service => self.grace_is_over && now < earlier.since + CLAIM_TIME,
                Subject::Actors => earlier.is_contested,
            };
            if token <= earlier.token && !is_concurrent {
                violations.push(format!("token of {unit} on {node} is not above that on {other}"));
            }
            if state == Start::Fresh {
                violations.push(format!("silent restart of {unit} on {node}"));
            }
        }
        let is_told_of_loss = matches!(state, Start::Lost | Start::Partial(_));
        let mut inherited = state.into_state().unwrap_or((BTreeSet::new(), Duration::ZERO, now));
        if is_told_of_loss {
            (inherited.1, self.losses) = (now, self.losses + 1);
            violations.extend(self.is_planned.then(|| format!("lost state of {unit} in a planned change")));
        }
        violations.into_iter().take(1).for_each(|violation| self.fail(violation));
        self.ownerships.push(Ownership {
            node,
            unit,
            token,
            since: now,
            is_contested: self.grace_is_over,
            ended: None,
            state: inherited,
        });
        self.ownerships.len() - 1
    }

    pub(super) fn run(&mut self, ownership: usize, id: u64) {
        let Ownership { unit, state, .. } = &mut self.ownerships[ownership];
        state.0.insert(id);
        self.run_order.push(id);
        if self.ran.insert(id, (*unit, self.began.elapsed())).is_some() {
            self.fail(format!("twice: call {id}"));
        }
    }

    pub(super) fn state_of(&self, ownership: usize) -> State {
        self.ownerships[ownership].state.clone()
    }

    pub(super) fn end(&mut self, ownership: usize) {
        let Ownership { node, unit, ended, .. } = &mut self.ownerships[ownership];
        *ended = Some(self.began.elapsed());
        let line = format!("{node} ends {unit}");
        self.note(line);
    }

    /// Returns a call that has run after a later one of the same caller to the same unit.
    fn overtaken(&self) -> Option<u64> {
        let mut latest = BTreeMap::new();
        self.run_order.iter().copied().find(|id| {
            let Some(caller) = self.ordered.get(id) else { return false };
            latest.insert((*caller, self.ran[id].0), *id).is_some_and(|before| before > *id)
        })
    }

    /// Returns `true` if a crash or a conflict explains why the remaining owner's state lacks an acknowledged call.
    fn has_cause(&self, id: u64, remaining: &Ownership) -> bool {
        let all = || self.ownerships.iter().filter(|other| other.unit == remaining.unit);
        let holder = all().rfind(|other| other.state.0.contains(&id)).unwrap();
        // A released state can have gone to any node.
        let may_have_held = |(node, at): &(&str, Duration)| {
            holder.ended.is_some_and(|ended| ended <= *at) || (*node == holder.node && holder.since <= *at)
        };
        if self.crashes.iter().any(may_have_held) {
            return true;
        }
        let ran_in_fault = |other: &&Ownership| {
            other.since < self.healed + MEETING_TIME && other.ended.is_none_or(|ended| ended > self.judged)
        };
        // The remaining state must be a rival's. One that has begun empty since the heal has won no conflict.
        let is_rival = |other: &&Ownership| {
            let is_predecessor =
                other.state.2 == holder.state.2 && other.ended.is_some_and(|ended| ended <= self.ran[&id].1);
            other.state.2 == remaining.state.2 && !other.state.0.contains(&id) && !is_predecessor
        };
        let mut rivals = all().filter(ran_in_fault).filter(is_rival);
        match &self.winner {
            Winner::Unopposed => false,
            Winner::Side(side) => {
                !side.contains(&holder.node) && rivals.any(|rival| side.contains(&rival.node))
            }
            Winner::Continued => {
                // If the earlier state's node has crashed, both sides begin empty.
                let is_tie = !self.crashes.is_empty() && rivals.next().is_some();
                holder.state.2 > self.judged && (remaining.state.2 <= self.judged || is_tie)
            }
            Winner::Either => rivals.next().is_some(),
        }
    }

    /// Requires a cause for each acknowledged call that is missing once all faults have ended.
    pub(super) fn check_losses(&mut self) {
        for id in self.acknowledged.clone() {
            let (unit, at) = self.ran[&id];
            let owner = self.ownerships.iter().rfind(|owner| owner.unit == unit && owner.ended.is_none());
            let Some(owner) = owner.filter(|owner| !owner.state.0.contains(&id)) else { continue };
            if !self.has_cause(id, owner) {
                return self.fail(format!("needless loss in {unit}: call {id} at {at:?}"));
            }
            self.acknowledged.remove(&id);
        }
        self.crashes.clear();
        self.winner = Winner::default();
        self.judged = self.began.elapsed();
    }

    /// Checks a cluster that has had time to recover.
    pub(super) fn check(&mut self) {
        // A second owner that has crashed before the heal leaves no trace.
        let has_crashed = self.crashes.iter().any(|(_, at)| *at >= self.checked);
        let is_traceless = has_crashed && (self.grace_is_over || !self.frozen.is_empty());
        let mut violations = Vec::new();
        for unit in 0..self.subject.units() {
            let all = || self.ownerships.iter().filter(|it| it.unit == unit);
            let [owner] = all().filter(|it| it.ended.is_none()).collect::<Vec<_>>()[..] else {
                violations.push(format!("unsettled: {unit} has not exactly one owner"));
                continue;
            };
            let (calls, announced, _) = &owner.state;
            let is_due = |at: Duration| at > self.checked.max(*announced) && !is_traceless;
            let lost =
                self.ran.iter().find(|(id, (of, at))| *of == unit && is_due(*at) && !calls.contains(id));
            violations
                .extend(lost.map(|(id, (_, at))| format!("silent loss in {unit}: call {id} at {at:?}")));
            if all().any(|it| it.token > owner.token && is_due(it.since)) {
                violations.push(format!("token of the remaining owner of {unit} is not the highest"));
            }
        }
        violations.extend(self.overtaken().map(|id| format!("order: call {id} was overtaken")));
        let ran = self.refused.iter().find(|id| self.ran.contains_key(id));
        violations.extend(ran.map(|id| format!("call {id} ran, although its error denied that")));
        violations.into_iter().for_each(|violation| self.fail(violation));
        self.frozen.clear();
        for ownership in &mut self.ownerships {
            ownership.is_contested = false;
        }
        self.apart.clear();
        self.grace_is_over = false;
        self.checked = self.began.elapsed();
    }
}
