//! The queue of this node's broadcasts that have not started yet.
//!
//! A broadcast waits here if the relay or the fan-out has refused it, if it was made during a delivery, or if an
//! earlier one to its group waits. Each group has a FIFO [`GroupQueue`], and the groups take turns one broadcast at a
//! time. The groups that the relay has refused are filed in one *class* for each exhausted budget, so that a retry
//! costs one attempt for each budget that is still exhausted, however many groups wait for it.
//!
//! The groups that had nothing in flight when a link's window first refused them get at least every other turn. So
//! an occasional broadcast does not wait for a round of all the groups that fill the link.
//!
//! A refusal counts as backpressure unless the broadcast only waits for a congestion window or for a routing lookup.
//!
//! # Invariants
//!
//! * The broadcasts of a group start in the order in which they were queued. A group's queue exists until its last
//!   broadcast has started, so a caller that checks [`Admission::contains`] cannot overtake it.
//! * No retry is lost: a refusal counts only if no capacity was freed during the attempt.

use std::collections::{BTreeMap, VecDeque};

use super::message::content_size;
use super::{OVERHEAD, is_over_limit};
use crate::node::relay::{Blocker, Limit, NewCast};
use crate::node::{Mutation, Rules, Settings};
use crate::types::{Group, Peer, VecMap};

/// The length at which a group's queue refuses broadcasts whose callers do not wait, unless it is [paced](Mode::Paced).
const MAX_QUEUE_LEN: usize = 1024;
/// The memory limit for the broadcasts whose callers do not wait, in all groups together, in bytes.
const MAX_BYTES: usize = 64 << 20;
/// The memory limit for paced broadcasts in all groups together, as a multiple of one destination's budget.
const DETACHED_BUDGETS: usize = 4;

/// How a caller hands over a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The caller waits until the broadcast starts, which bounds its memory. Never refused.
    Waiting,
    /// The caller moves on. Refused if the queue is full or the group is under backpressure.
    Detached,
    /// Like `Detached`, after a refusal that is not backpressure. The group's queue may then grow to the size of one
    /// destination's budget: the congestion windows pace a burst, and must not refuse one that the budgets allow.
    Paced,
    /// The caller is a subscriber. The broadcast is postponed until [`Admission::release`]. Refused if the queue
    /// is full.
    Postponed,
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
    pub(crate) fn limit(&self) -> Option<Limit> {
        match self {
            Self::Relay(blocker) => blocker.as_ref().map(Blocker::limit),
            Self::FanOut => Some(Limit::GroupDeliveries),
        }
    }

    /// True if the refusal is backpressure. False if the broadcast only waits for a congestion window, or for the
    /// group's router to list the nodes that have members.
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
    /// The peer whose link's window has refused the last attempt.
    pub(crate) waited_for: Option<Peer>,
    id: u64,
    /// True until [`Admission::release`], for a [`Mode::Postponed`] broadcast.
    postponed: bool,
    /// The bytes counted against the memory limits.
    bytes: usize,
}

/// The waiting broadcasts of one group, oldest first.
#[derive(Clone, Debug)]
struct GroupQueue<T> {
    entries: VecDeque<(Entry<T>, NewCast)>,
    /// The sum of the entries' bytes.
    bytes: usize,
    /// True once an entry has been refused without backpressure; see [`Mode::Paced`].
    paced: bool,
    state: State,
    /// The group's last refusal. It stays after a success, so that the group shares freed capacity with the other
    /// groups in its class.
    refusal: Option<Refusal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// In the class of its refusal, at this position.
    Filed(u64),
    /// The entry with this id is being attempted, from this position. `retry` is true if capacity was freed meanwhile.
    Taken { id: u64, position: u64, retry: bool },
    /// In no class: the first entry is postponed, or waits for [`Admission::retry_group`].
    Unfiled,
}

/// The groups that wait for one budget, or for none.
#[derive(Clone, Debug)]
struct Class {
    /// By position, which is the order of their turns.
    groups: BTreeMap<u64, Group>,
    /// False from a refusal until the next [`Admission::retry`].
    runnable: bool,
}

/// The amount that may be in flight to one destination.
#[derive(Clone, Copy, Debug)]
struct Budget {
    /// The bytes of the broadcasts' content.
    bytes: usize,
    count: usize,
}

/// See the [module documentation](self).
#[derive(Clone, Debug)]
pub(crate) struct Admission<T> {
    queues: BTreeMap<Group, GroupQueue<T>>,
    classes: VecMap<ClassKey, Class>,
    /// The groups in the state `Taken`.
    taken: Vec<Group>,
    /// Numbers the entries and the positions in classes.
    next_id: u64,
    /// True if the last turn went to a class that [`is_idle`].
    served_idle: bool,
    len: usize,
    bytes: usize,
    budget: Budget,
    rules: Rules,
}

/// The limit that a class waits for, as in [`Refusal::Relay`]. `None` for the groups that wait for no shared limit.
type ClassKey = Option<Option<Blocker>>;

/// True for a class of groups that had nothing in flight when they began to wait for a link's window.
fn is_idle(class: &ClassKey) -> bool {
    matches!(class, Some(Some(Blocker::LinkWindow { idle: true, .. })))
}

impl<T> GroupQueue<T> {
    /// Returns the key of the class in which this group waits after its last refusal.
    fn class(&self) -> ClassKey {
        match &self.refusal {
            Some(Refusal::FanOut | Refusal::Relay(Some(Blocker::GroupWindow))) | None => None,
            Some(Refusal::Relay(blocker)) => Some(blocker.clone()),
        }
    }

    fn index_of(&self, id: u64) -> Option<usize> {
        self.entries.binary_search_by_key(&id, |(entry, _)| entry.id).ok()
    }
}

// Getters.
impl<T> Admission<T> {
    pub(crate) fn new(settings: &Settings) -> Self {
        let count = usize::try_from(settings.dedupe_window / 2).unwrap_or(usize::MAX);
        Self {
            queues: BTreeMap::new(),
            classes: VecMap::new(),
            taken: Vec::new(),
            next_id: 0,
            served_idle: false,
            len: 0,
            bytes: 0,
            budget: Budget { bytes: settings.max_unacknowledged, count },
            rules: settings.rules,
        }
    }

    /// Returns the number of broadcasts that are queued or being attempted.
    pub(crate) fn len(&self) -> usize {
        self.len + self.taken.len()
    }

    /// True if a broadcast to `group` is queued or being attempted.
    pub(crate) fn contains(&self, group: &Group) -> bool {
        self.queues.contains_key(group)
    }

    /// True if a new broadcast to `group` would overtake one to the same group, or could take the space in a link's
    /// window for which other groups have waited.
    pub(crate) fn precedes(&self, group: &Group) -> bool {
        let mut runnable = self.classes.iter().filter(|(_, class)| class.runnable);
        self.contains(group) || runnable.any(|(key, _)| matches!(key, Some(Some(Blocker::LinkWindow { .. }))))
    }

    /// Returns the last refusal of the broadcasts that are queued for `group`.
    pub(crate) fn refusal_of(&self, group: &Group) -> Option<&Refusal> {
        self.queues.get(group)?.refusal.as_ref()
    }

    /// True if the caller of a broadcast that is queued for `group` satisfies `test`.
    pub(crate) fn any_in(&self, group: &Group, test: impl Fn(&T) -> bool) -> bool {
        self.queues.get(group).is_some_and(|queue| queue.entries.iter().any(|(entry, _)| test(&entry.caller)))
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
        let count = |queue: &GroupQueue<T>| {
            let taken = matches!(queue.state, State::Taken { id: taken, .. } if taken < id);
            usize::from(taken) + queue.entries.partition_point(|(entry, _)| entry.id < id)
        };
        self.queues.values().map(count).sum()
    }
}

// Inputs.
impl<T> Admission<T> {
    /// Queues a broadcast and returns its id.
    ///
    /// # Errors
    /// Returns the broadcast and its caller if `mode` allows no more.
    pub(crate) fn push(
        &mut self,
        broadcast: NewCast,
        caller: T,
        mode: Mode,
    ) -> Result<u64, Box<(NewCast, T)>> {
        let queue = self.queues.get(&broadcast.group);
        let size =
            OVERHEAD + broadcast.group.as_bytes().len() + content_size(&broadcast.body, &broadcast.headers);
        let full = queue.is_some_and(|queue| queue.entries.len() >= MAX_QUEUE_LEN)
            || is_over_limit(self.bytes, MAX_BYTES, queue.is_some());
        let refused = match mode {
            Mode::Waiting => false,
            Mode::Detached | Mode::Paced => {
                let paced = mode == Mode::Paced || queue.is_some_and(|queue| queue.paced);
                let last_refusal = queue.and_then(|queue| queue.refusal.as_ref());
                let has_backpressure = last_refusal.is_some_and(Refusal::is_pressure);
                has_backpressure || (full && (!paced || self.exceeds_budget(queue)))
            }
            Mode::Postponed => full,
        };
        if refused {
            return Err(Box::new((broadcast, caller)));
        }
        // A caller that waits bounds its own memory, so its broadcast does not count against the limits.
        let bytes = if mode == Mode::Waiting { 0 } else { size };
        let id = self.next_id;
        let group = broadcast.group.clone();
        self.next_id += 1;
        self.len += 1;
        self.bytes += bytes;
        let new = || GroupQueue {
            entries: VecDeque::with_capacity(1),
            bytes: 0,
            paced: false,
            state: State::Unfiled,
            refusal: None,
        };
        let queue = self.queues.entry(group.clone()).or_insert_with(new);
        queue.bytes += bytes;
        queue.paced |= mode == Mode::Paced;
        let entry = Entry { caller, waited_for: None, id, postponed: mode == Mode::Postponed, bytes };
        queue.entries.push_back((entry, broadcast));
        if queue.entries.len() == 1 {
            self.file(&group);
        }
        Ok(id)
    }

    /// Lets a [`Mode::Postponed`] broadcast start.
    pub(crate) fn release(&mut self, group: &Group, id: u64) {
        let Some(queue) = self.queues.get_mut(group) else { return };
        if let Some((entry, _)) = queue.index_of(id).and_then(|index| queue.entries.get_mut(index)) {
            entry.postponed = false;
            self.file(group);
        }
    }

    /// Removes a broadcast, unless it has started or is being attempted.
    pub(crate) fn cancel(&mut self, group: &Group, id: u64) -> Option<(Entry<T>, NewCast)> {
        let queue = self.queues.get_mut(group)?;
        let index = queue.index_of(id)?;
        let (entry, broadcast) = queue.entries.remove(index)?;
        queue.bytes -= entry.bytes;
        self.len -= 1;
        self.bytes -= entry.bytes;
        if index == 0 {
            // The next broadcast may be smaller or for another node, so it gets an attempt of its own.
            self.unfile(group);
            if let Some(queue) = self.queues.get_mut(group) {
                queue.refusal = None;
            }
            self.file(group);
        }
        Some((entry, broadcast))
    }

    /// Records that the relay may have capacity again.
    pub(crate) fn retry(&mut self) {
        if self.rules.breaks(Mutation::AdmissionNotRetried) {
            return;
        }
        for class in self.classes.values_mut() {
            class.runnable = true;
        }
        for group in &self.taken {
            if let Some(GroupQueue { state: State::Taken { retry, .. }, .. }) = self.queues.get_mut(group) {
                *retry = true;
            }
        }
    }

    /// Records that the fan-out or the congestion window of `group` may accept more.
    pub(crate) fn retry_group(&mut self, group: &Group) {
        match self.queues.get_mut(group) {
            Some(GroupQueue { state: State::Taken { retry, .. }, .. }) => *retry = true,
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
        let runnable = self.classes.iter().filter(|(_, class)| class.runnable);
        let heads = runnable.filter_map(|(key, class)| {
            let waits_in_line = self.served_idle || !is_idle(key);
            Some((waits_in_line, class.groups.first_key_value()?))
        });
        let (_, (&position, group)) = heads.min()?;
        let group = group.clone();
        self.unfile(&group);
        let queue = self.queues.get_mut(&group)?;
        let (entry, broadcast) = queue.entries.pop_front()?;
        queue.state = State::Taken { id: entry.id, position, retry: false };
        queue.bytes -= entry.bytes;
        self.len -= 1;
        self.bytes -= entry.bytes;
        self.taken.push(group);
        Some((entry, broadcast))
    }

    /// Records that the broadcast taken for `group` has started, or has failed for good.
    pub(crate) fn done(&mut self, group: &Group) {
        self.taken.retain(|taken| taken != group);
        if let Some(queue) = self.queues.get_mut(group) {
            self.served_idle = is_idle(&queue.class());
            if self.served_idle {
                queue.refusal = None;
            }
            queue.state = State::Unfiled;
            self.file(group);
        }
    }

    /// Puts a refused broadcast back at the front of its group's queue.
    pub(crate) fn refused(&mut self, mut entry: Entry<T>, broadcast: NewCast, mut refusal: Refusal) {
        let group = broadcast.group.clone();
        self.taken.retain(|taken| *taken != group);
        let Some(queue) = self.queues.get_mut(&group) else { return };
        let State::Taken { position, retry, .. } = queue.state else { return };
        queue.state = State::Unfiled;
        queue.bytes += entry.bytes;
        queue.paced |= !refusal.is_pressure();
        self.len += 1;
        self.bytes += entry.bytes;
        entry.waited_for = None;
        if let Refusal::Relay(Some(Blocker::LinkWindow { peer, idle, .. })) = &mut refusal {
            entry.waited_for = Some(peer.clone());
            // Every group has nothing in flight once it has waited long enough.
            *idle &= queue.refusal.is_none() || is_idle(&queue.class());
        }
        if self.rules.breaks(Mutation::AdmissionOvertakes) {
            queue.entries.push_back((entry, broadcast));
        } else {
            queue.entries.push_front((entry, broadcast));
        }
        // A full link window refuses the whole class, so the group keeps its turn. At the back, it could be the one
        // that is refused in every round. Another limit may admit the next group, whose broadcast may be smaller.
        let keeps_turn = refusal.limit() == Some(Limit::LinkWindow);
        queue.refusal = Some(refusal);
        let key = queue.class();
        let waits_for_shared_limit = key.is_some();
        if keeps_turn {
            self.file_at(&group, position);
        } else if waits_for_shared_limit || retry {
            self.file(&group);
        }
        if waits_for_shared_limit && let Some(class) = self.classes.get_mut(&key) {
            class.runnable = retry;
        }
    }
}

// Internal helpers.
impl<T> Admission<T> {
    /// True if `queue` is as large as one destination's budget, or all queues together have reached the limit for paced
    /// broadcasts.
    fn exceeds_budget(&self, queue: Option<&GroupQueue<T>>) -> bool {
        let Budget { bytes, count } = self.budget;
        let content = |queue: &GroupQueue<T>| queue.bytes.saturating_sub(OVERHEAD * queue.entries.len());
        queue.is_some_and(|queue| queue.entries.len() >= count || content(queue) >= bytes)
            || is_over_limit(self.bytes, bytes.saturating_mul(DETACHED_BUDGETS), queue.is_some())
    }

    /// Puts an unfiled group at the back of its class if its first entry is not postponed. Removes its queue if that is
    /// empty.
    fn file(&mut self, group: &Group) {
        self.file_at(group, self.next_id);
        self.next_id += 1;
    }

    /// Like [`Admission::file`], at a `position` that no other group has.
    fn file_at(&mut self, group: &Group, position: u64) {
        let Some(queue) = self.queues.get_mut(group).filter(|queue| queue.state == State::Unfiled) else {
            return;
        };
        match queue.entries.front() {
            None => drop(self.queues.remove(group)),
            Some((entry, _)) if entry.postponed => {}
            Some(_) => {
                let new = || Class { groups: BTreeMap::new(), runnable: true };
                let class = self.classes.entry(queue.class()).or_insert_with(new);
                class.groups.insert(position, group.clone());
                queue.state = State::Filed(position);
            }
        }
    }

    /// Takes a group out of its class, and removes the class if it is then empty.
    fn unfile(&mut self, group: &Group) {
        let Some(queue) = self.queues.get_mut(group) else { return };
        let State::Filed(position) = queue.state else { return };
        queue.state = State::Unfiled;
        let key = queue.class();
        let Some(class) = self.classes.get_mut(&key) else { return };
        class.groups.remove(&position);
        if class.groups.is_empty() {
            self.classes.remove(&key);
        }
    }
}
