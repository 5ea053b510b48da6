//! The queue of this node's broadcasts that have not started yet.
//!
//! A broadcast waits here if the relay or the fan-out has refused it, if it was made during a delivery, or if
//! an earlier one to its group waits. Each group has a FIFO *lane*, and lanes take turns one broadcast at a
//! time. Lanes that the relay refused are filed under the exhausted budget, so that a retry costs one attempt
//! for each budget that is still exhausted, however many groups wait for it.
//!
//! # Invariants
//!
//! * The broadcasts of a group start in the order in which they were queued. A lane exists until its last one
//!   has started, so a caller that checks [`Admission::contains`] cannot overtake it.
//! * No retry is lost: a refusal counts only if no capacity was freed during the attempt.

use std::collections::{BTreeMap, VecDeque};

use super::message::content_size;
use super::{OVERHEAD, is_over_limit};
use crate::node::relay::{Blocker, NewCast};
use crate::node::{Mutation, Rules, Settings};
use crate::types::Group;

/// The length at which a lane refuses broadcasts whose callers do not wait, unless it is paced.
const MAX_LANE_LEN: usize = 1024;
/// The memory limit for those broadcasts in all lanes, in bytes.
const MAX_BYTES: usize = 64 << 20;
/// The memory limit for paced broadcasts in all lanes, in budgets.
const DETACHED_BUDGETS: usize = 4;

/// How a caller hands over a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The caller waits until the broadcast starts, which bounds its memory. Never refused.
    Waiting,
    /// The caller moves on. Refused if the queue is full or the group is under backpressure.
    Detached,
    /// Like `Detached`, after a refusal that is no backpressure. Its lane may then hold a destination's budget: the
    /// congestion windows pace a burst, and must not refuse one that the budgets allow.
    Paced,
    /// The caller is a subscriber. The broadcast is held until [`Admission::release`]. Refused if the queue
    /// is full.
    Deferred,
}

/// The reason why a broadcast could not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// Retried after [`Admission::retry`], or after [`Admission::retry_group`] if the group's own window is full.
    Relay(Option<Blocker>),
    /// The group's local members are behind. Retried after [`Admission::retry_group`].
    FanOut,
}

impl Refusal {
    /// False if the broadcast only waits for a congestion window, or for the router to name its holders.
    pub(crate) fn is_pressure(&self) -> bool {
        !matches!(
            self,
            Self::Relay(Some(Blocker::Lookup(_) | Blocker::LinkWindow { .. } | Blocker::GroupWindow))
        )
    }
}

/// A queued broadcast without its content. `T` identifies it to its caller.
#[derive(Clone, Debug)]
pub(crate) struct Entry<T> {
    pub(crate) caller: T,
    id: u64,
    held: bool,
    /// The bytes counted against the memory limits.
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Lane<T> {
    queue: VecDeque<(Entry<T>, NewCast)>,
    /// The sum of the entries' bytes.
    bytes: usize,
    /// True once an entry has been refused without backpressure; see [`Mode::Paced`].
    paced: bool,
    state: State,
    /// The lane's last refusal. It stays after a success, so that the lane shares freed capacity with the
    /// others.
    refusal: Option<Refusal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// In the class of its refusal, at this position.
    Filed(u64),
    /// The entry with this id is being attempted. `retry` is true if capacity was freed meanwhile.
    Taken { id: u64, retry: bool },
    /// In no class: the first entry is held, or waits for [`Admission::retry_group`].
    Unfiled,
}

/// The lanes that wait for one budget, or for none.
#[derive(Clone, Debug)]
struct Class {
    lanes: BTreeMap<u64, Group>,
    runnable: bool,
}

/// See the [module documentation](self).
#[derive(Clone, Debug)]
pub(crate) struct Admission<T> {
    lanes: BTreeMap<Group, Lane<T>>,
    classes: BTreeMap<ClassKey, Class>,
    /// The groups in the state `Taken`.
    taken: Vec<Group>,
    /// Numbers the entries and the positions in classes.
    next_id: u64,
    len: usize,
    bytes: usize,
    /// The content bytes and the number of broadcasts in a destination's budget.
    budget: (usize, usize),
    rules: Rules,
}

/// `None` for the lanes that wait for no shared limit.
type ClassKey = Option<Option<Blocker>>;

impl<T> Lane<T> {
    fn class(&self) -> ClassKey {
        match &self.refusal {
            Some(Refusal::FanOut | Refusal::Relay(Some(Blocker::GroupWindow))) | None => None,
            Some(Refusal::Relay(blocker)) => Some(blocker.clone()),
        }
    }

    fn index_of(&self, id: u64) -> Option<usize> {
        self.queue.binary_search_by_key(&id, |(entry, _)| entry.id).ok()
    }
}

// Getters.
impl<T> Admission<T> {
    pub(crate) fn new(settings: &Settings) -> Self {
        let count = usize::try_from(settings.dedupe_window / 2).unwrap_or(usize::MAX);
        let (budget, rules) = ((settings.max_unacknowledged, count), settings.rules);
        let (lanes, classes) = (BTreeMap::new(), BTreeMap::new());
        Self { lanes, classes, taken: Vec::new(), next_id: 0, len: 0, bytes: 0, budget, rules }
    }

    /// Returns the number of broadcasts that are queued or being attempted.
    pub(crate) fn len(&self) -> usize {
        self.len + self.taken.len()
    }

    /// True if a broadcast to `group` is queued or being attempted.
    pub(crate) fn contains(&self, group: &Group) -> bool {
        self.lanes.contains_key(group)
    }

    /// True if the caller of a broadcast that is queued for `group` satisfies `test`.
    pub(crate) fn any_in(&self, group: &Group, test: impl Fn(&T) -> bool) -> bool {
        self.lanes.get(group).is_some_and(|lane| lane.queue.iter().any(|(entry, _)| test(&entry.caller)))
    }

    /// True if [`Admission::take`] has a broadcast.
    pub(crate) fn is_runnable(&self) -> bool {
        self.classes.values().any(|class| class.runnable)
    }

    /// Returns a number above the ids of all entries so far, and not above that of any later one.
    pub(crate) fn next_id(&self) -> u64 {
        self.next_id
    }

    /// Returns the number of unstarted broadcasts with a lower id than `id`.
    pub(crate) fn count_before(&self, id: u64) -> usize {
        let count = |lane: &Lane<T>| {
            let taken = matches!(lane.state, State::Taken { id: taken, .. } if taken < id);
            usize::from(taken) + lane.queue.partition_point(|(entry, _)| entry.id < id)
        };
        self.lanes.values().map(count).sum()
    }
}

// Inputs.
impl<T> Admission<T> {
    /// Queues a broadcast and returns its id.
    ///
    /// # Errors
    /// Returns the broadcast and its caller if `mode` allows no more.
    pub(crate) fn push(&mut self, cast: NewCast, caller: T, mode: Mode) -> Result<u64, Box<(NewCast, T)>> {
        let lane = self.lanes.get(&cast.group);
        let size = OVERHEAD + cast.group.as_bytes().len() + content_size(&cast.body, &cast.headers);
        let full = lane.is_some_and(|lane| lane.queue.len() >= MAX_LANE_LEN)
            || is_over_limit(self.bytes, MAX_BYTES, lane.is_some());
        let (refused, bytes) = match mode {
            Mode::Waiting => (false, 0),
            Mode::Detached | Mode::Paced => {
                let paced = mode == Mode::Paced || lane.is_some_and(|lane| lane.paced);
                let pressed = lane.and_then(|lane| lane.refusal.as_ref()).is_some_and(Refusal::is_pressure);
                (pressed || (full && (!paced || self.exceeds_budget(lane))), size)
            }
            Mode::Deferred => (full, size),
        };
        if refused {
            return Err(Box::new((cast, caller)));
        }
        let (id, group) = (self.next_id, cast.group.clone());
        self.next_id += 1;
        self.len += 1;
        self.bytes += bytes;
        let new = || Lane {
            queue: VecDeque::with_capacity(1),
            bytes: 0,
            paced: false,
            state: State::Unfiled,
            refusal: None,
        };
        let lane = self.lanes.entry(group.clone()).or_insert_with(new);
        lane.bytes += bytes;
        lane.paced |= mode == Mode::Paced;
        lane.queue.push_back((Entry { caller, id, held: mode == Mode::Deferred, bytes }, cast));
        if lane.queue.len() == 1 {
            self.file(&group);
        }
        Ok(id)
    }

    /// Lets a [`Mode::Deferred`] broadcast start.
    pub(crate) fn release(&mut self, group: &Group, id: u64) {
        let Some(lane) = self.lanes.get_mut(group) else { return };
        if let Some((entry, _)) = lane.index_of(id).and_then(|index| lane.queue.get_mut(index)) {
            entry.held = false;
            self.file(group);
        }
    }

    /// Removes a broadcast, unless it has started or is being attempted.
    pub(crate) fn cancel(&mut self, group: &Group, id: u64) -> Option<(Entry<T>, NewCast)> {
        let lane = self.lanes.get_mut(group)?;
        let index = lane.index_of(id)?;
        let removed = lane.queue.remove(index)?;
        lane.bytes -= removed.0.bytes;
        self.len -= 1;
        self.bytes -= removed.0.bytes;
        if index == 0 {
            // The next broadcast may be smaller or for another node, so it gets an attempt of its own.
            self.unfile(group);
            if let Some(lane) = self.lanes.get_mut(group) {
                lane.refusal = None;
            }
            self.file(group);
        }
        Some(removed)
    }

    /// Records that the relay may have capacity again.
    pub(crate) fn retry(&mut self) {
        if self.rules.breaks(Mutation::AdmissionNotRetried) {
            return;
        }
        self.classes.values_mut().for_each(|class| class.runnable = true);
        for group in &self.taken {
            if let Some(Lane { state: State::Taken { retry, .. }, .. }) = self.lanes.get_mut(group) {
                *retry = true;
            }
        }
    }

    /// Records that the fan-out or the congestion window of `group` may accept more.
    pub(crate) fn retry_group(&mut self, group: &Group) {
        match self.lanes.get_mut(group) {
            Some(Lane { state: State::Taken { retry, .. }, .. }) => *retry = true,
            Some(_) => self.file(group),
            None => {}
        }
    }
}

// Attempts.
impl<T> Admission<T> {
    /// Takes the next broadcast to attempt. Report the result to [`Admission::done`] or
    /// [`Admission::refused`].
    pub(crate) fn take(&mut self) -> Option<(Entry<T>, NewCast)> {
        let runnable = self.classes.values().filter(|class| class.runnable);
        let group = runnable.filter_map(|class| class.lanes.first_key_value()).min()?.1.clone();
        self.unfile(&group);
        let lane = self.lanes.get_mut(&group)?;
        let (entry, cast) = lane.queue.pop_front()?;
        lane.state = State::Taken { id: entry.id, retry: false };
        lane.bytes -= entry.bytes;
        self.len -= 1;
        self.bytes -= entry.bytes;
        self.taken.push(group);
        Some((entry, cast))
    }

    /// Records that the broadcast taken for `group` has started, or has failed for good.
    pub(crate) fn done(&mut self, group: &Group) {
        self.taken.retain(|taken| taken != group);
        if let Some(lane) = self.lanes.get_mut(group) {
            lane.state = State::Unfiled;
            self.file(group);
        }
    }

    /// Puts a refused broadcast back at the front of its lane.
    pub(crate) fn refused(&mut self, entry: Entry<T>, cast: NewCast, refusal: Refusal) {
        let group = cast.group.clone();
        self.taken.retain(|taken| *taken != group);
        let Some(lane) = self.lanes.get_mut(&group) else { return };
        let retry =
            matches!(std::mem::replace(&mut lane.state, State::Unfiled), State::Taken { retry: true, .. });
        lane.bytes += entry.bytes;
        lane.paced |= !refusal.is_pressure();
        self.len += 1;
        self.bytes += entry.bytes;
        if self.rules.breaks(Mutation::AdmissionOvertakes) {
            lane.queue.push_back((entry, cast));
        } else {
            lane.queue.push_front((entry, cast));
        }
        lane.refusal = Some(refusal);
        let class = lane.class();
        if class.is_some() || retry {
            self.file(&group);
        }
        if let Some(class) = self.classes.get_mut(&class).filter(|_| class.is_some()) {
            class.runnable = retry;
        }
    }
}

// Internal helpers.
impl<T> Admission<T> {
    /// True if `lane` holds a destination's budget, or all lanes hold their limit.
    fn exceeds_budget(&self, lane: Option<&Lane<T>>) -> bool {
        let (bytes, count) = self.budget;
        let content = |lane: &Lane<T>| lane.bytes.saturating_sub(OVERHEAD * lane.queue.len());
        lane.is_some_and(|lane| lane.queue.len() >= count || content(lane) >= bytes)
            || is_over_limit(self.bytes, bytes.saturating_mul(DETACHED_BUDGETS), lane.is_some())
    }

    /// Puts an unfiled lane at the back of its class if its first entry is not held. Removes it if it is
    /// empty.
    fn file(&mut self, group: &Group) {
        let Some(lane) = self.lanes.get_mut(group).filter(|lane| lane.state == State::Unfiled) else {
            return;
        };
        match lane.queue.front() {
            None => drop(self.lanes.remove(group)),
            Some((entry, _)) if entry.held => {}
            Some(_) => {
                let new = || Class { lanes: BTreeMap::new(), runnable: true };
                self.classes
                    .entry(lane.class())
                    .or_insert_with(new)
                    .lanes
                    .insert(self.next_id, group.clone());
                lane.state = State::Filed(self.next_id);
                self.next_id += 1;
            }
        }
    }

    fn unfile(&mut self, group: &Group) {
        let Some(lane) = self.lanes.get_mut(group) else { return };
        let State::Filed(position) = lane.state else { return };
        lane.state = State::Unfiled;
        let key = lane.class();
        let Some(class) = self.classes.get_mut(&key) else { return };
        class.lanes.remove(&position);
        if class.lanes.is_empty() {
            self.classes.remove(&key);
        }
    }
}
