//! The queue of deliveries to local members: FIFO within a group, deficit round robin between groups.
//!
//! While the queue is empty, a frame is delivered *inline* by the thread that received it. Several threads can do
//! that at once if each frame is for a single group, and the groups differ. The queue takes over when they do not, when
//! a thread has done its share of work, or when a mailbox asks it to yield. A group then has a *lane* until its backlog
//! is gone.
//!
//! ```text
//!   (no lane) ──▶ Ready ──▶ Running ──▶ Ready, or (no lane)
//!                   ▲          │ full mailbox
//!                   └─ Parked ◀┘
//! ```
//!
//! Members run user code, so a [`Turn`] takes the lane's jobs with it and runs without the queue.
//!
//! # Invariants
//!
//! * The broadcasts that a group receives from peers are delivered in order of arrival, one at a time. No
//!   turn begins during an inline frame, and no inline frame begins while there is a lane.
//! * A broadcast is acknowledged when its own delivery ends. A duplicate waits in its group's lane, so it is
//!   acknowledged after its first copy.
//! * A broadcast that exceeds the memory limit is replaced by a gap.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use super::job::{Content, Job, OwnDelivery, Pause, Recipients, Remainder, Source, Work};
use super::sweep::{SHARDS, Sweep};
use super::{Gap, GapCause, is_over_limit};
use crate::node::relay::Received;
use crate::node::{Mutation, Time};
use crate::types::Group;

/// The limit on the weight of a lane's own broadcasts. A broadcast weighs as much as the deliveries that it
/// takes, so this is about 0.1 s of work.
const MAX_OWN_WEIGHT: usize = 1_000_000;
/// The minimum weights of a broadcast, which also limit a lane to about 4,000 of them and to 16 MB.
const MIN_WEIGHT: usize = 256;
const BYTES_PER_WEIGHT: usize = 16;
/// The most turns that a lane sits out after a turn that took too long.
const MAX_SKIPPED_TURNS: usize = 100;
/// The slots that the ring keeps while it is empty.
const KEPT_SLOTS: usize = 64;

/// Returns the group of a frame that has only one.
fn sole_group(frame: &Received) -> Option<&Group> {
    frame.cast.turns.is_empty().then_some(&frame.cast.group)
}

/// See the [module documentation](self). `T` identifies one of this node's own broadcasts to its caller.
#[derive(Clone, Debug)]
pub(crate) struct FanOut<T> {
    lanes: BTreeMap<Group, Lane<T>>,
    /// The `Ready` lanes in the order of their turns, and one entry for the sweeps if there are any.
    ring: VecDeque<Slot>,
    parked: BTreeSet<(Time, Group)>,
    sweeps: VecDeque<Sweep>,
    /// The [`sole_group`] of each frame that is being delivered inline.
    inline: Vec<Option<Group>>,
    jobs: usize,
    bytes: usize,
    next_own_id: u64,
    /// The work of one turn, in deliveries.
    quantum: usize,
    /// The memory limit for at-most-once broadcasts. Each peer may add as much again in acknowledged ones,
    /// which is more than its own budget lets it send.
    max_bytes: usize,
    /// The seed for [`shard_of`](super::shard_of).
    seed: u64,
}

#[derive(Clone, Debug)]
enum Slot {
    Lane(Group),
    Sweep,
}

#[derive(Clone, Debug)]
struct Lane<T> {
    jobs: VecDeque<Job<T>>,
    state: State,
    /// The id and weight of each own broadcast in the lane or its turn, oldest first.
    own: VecDeque<(u64, usize)>,
    own_weight: usize,
    turns_to_skip: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Ready,
    Running,
    /// Waits for a yield of the delivery task, and until the time in [`FanOut::parked`].
    Parked,
}

/// The next piece of work.
pub(crate) enum Next<T> {
    /// Run the turn, then pass it to [`FanOut::end_turn`].
    Turn(Turn<T>),
    /// Pass the local groups of this shard to [`FanOut::sweep_shard`].
    Shard(usize),
}

/// The exclusive right to deliver to one group, up to a quantum of work.
pub(crate) struct Turn<T> {
    pub(crate) group: Group,
    pub(crate) work: Work,
    /// The callers of the own broadcasts that the turn has finished.
    pub(crate) finished: Vec<T>,
    jobs: VecDeque<Job<T>>,
    pause: Option<Pause>,
    freed_jobs: usize,
    freed_bytes: usize,
}

impl<T> Turn<T> {
    pub(crate) fn run(&mut self, recipients: &mut impl Recipients) {
        while let Some(job) = self.jobs.front_mut() {
            if let Err(pause) = job.run(&self.group, &mut self.work, recipients) {
                self.pause = Some(pause);
                return;
            }
            let Some(job) = self.jobs.pop_front() else { return };
            self.freed_jobs += 1;
            self.freed_bytes += job.bytes;
            job.complete(recipients.node());
            if let Source::Own(caller) = job.source {
                self.finished.push(caller);
            }
        }
    }
}

// Getters.
impl<T> FanOut<T> {
    pub(crate) fn new(quantum: usize, max_bytes: usize, seed: u64) -> Self {
        Self {
            lanes: BTreeMap::new(),
            ring: VecDeque::new(),
            parked: BTreeSet::new(),
            sweeps: VecDeque::new(),
            inline: Vec::new(),
            jobs: 0,
            bytes: 0,
            next_own_id: 0,
            quantum,
            max_bytes,
            seed,
        }
    }

    /// Returns the number of queued jobs.
    pub(crate) fn len(&self) -> usize {
        self.jobs
    }

    /// True if no group has a backlog.
    pub(crate) fn is_empty(&self) -> bool {
        self.lanes.is_empty() && self.sweeps.is_empty()
    }

    /// True if [`FanOut::next`] has work.
    pub(crate) fn is_runnable(&self) -> bool {
        self.inline.is_empty() && !self.ring.is_empty()
    }

    /// True if an inline delivery to `group` would overtake a broadcast or a gap.
    pub(crate) fn has_backlog(&self, group: &Group) -> bool {
        self.lanes.contains_key(group) || self.sweeps.iter().any(|sweep| sweep.owes(self.seed, group))
    }

    /// True if this node may start another broadcast to `group`. `recent_work` counts against the lane's
    /// limit.
    ///
    /// A refusal always has an own broadcast in the lane, so a turn that finishes one is the signal to retry.
    pub(crate) fn accepts_own(&self, group: &Group, recent_work: usize) -> bool {
        self.lanes
            .get(group)
            .filter(|lane| !lane.own.is_empty())
            .is_none_or(|lane| lane.own_weight + recent_work < MAX_OWN_WEIGHT && self.bytes < self.max_bytes)
    }

    /// Returns the id of the next own broadcast to be queued.
    pub(crate) fn next_own_id(&self) -> u64 {
        self.next_own_id
    }

    /// Returns the number of unfinished own broadcasts with a lower id than `id`.
    pub(crate) fn own_before(&self, id: u64) -> usize {
        self.lanes.values().map(|lane| lane.own.partition_point(|(own, _)| *own < id)).sum()
    }

    /// Returns the time at which to call [`FanOut::handle_timeout`].
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.parked.first().map(|(deadline, _)| *deadline)
    }
}

// Inputs.
impl<T> FanOut<T> {
    /// Accepts a frame. Frames must be passed in the order in which the relay deduplicated them.
    ///
    /// Returns `true` if the caller must pass the frame to [`deliver_frame`](super::deliver_frame) and then
    /// to [`FanOut::end_inline`]. No member is called here.
    pub(crate) fn receive(
        &mut self,
        frame: &Received,
        may_inline: bool,
        recipients: &impl Recipients,
    ) -> bool {
        let (node, rules) = (recipients.node(), recipients.node().settings().rules);
        let may_inline = may_inline && !frame.cast.has_list();
        let group = sole_group(frame);
        let is_apart =
            |other: &Option<Group>| other.as_ref().zip(group).is_some_and(|(other, group)| other != group);
        if may_inline
            && self.inline.iter().all(is_apart)
            && (self.is_empty() || rules.breaks(Mutation::FanOutOvertakes))
        {
            self.inline.push(group.cloned());
            return true;
        }
        if rules.breaks(Mutation::DuplicateAckedEarly) {
            node.complete(&frame.frame, frame.duplicates);
        }
        let shares = if frame.cast.at_most_once { 1 } else { 2 + node.with_published(|p| p.connected.len()) };
        for (group, job) in Job::split(frame, Remainder::WHOLE, recipients) {
            let full =
                is_over_limit(self.bytes, self.max_bytes.saturating_mul(shares), self.has_backlog(&group));
            match (&job.content, &job.source) {
                (Content::Messages(messages), Source::Frame(..)) if full && !messages.is_empty() => {
                    let origin = Some(frame.cast.id.origin.node.clone());
                    let gap = Gap::known(GapCause::Overflow, origin, messages.len() as u64);
                    self.push_gap(&group, gap, 0..u64::MAX);
                    job.complete(node);
                }
                (_, Source::Frame(id, places)) if rules.breaks(Mutation::FrameAckedEarly) => {
                    node.complete(id, *places);
                    self.push(&group, job);
                }
                _ => self.push(&group, job),
            }
        }
        false
    }

    /// Ends an inline delivery, and queues its remainder ahead of everything that has arrived meanwhile.
    pub(crate) fn end_inline(
        &mut self,
        frame: &Received,
        rest: Option<Remainder>,
        recipients: &impl Recipients,
    ) {
        if let Some(place) = self.inline.iter().position(|group| group.as_ref() == sole_group(frame)) {
            self.inline.swap_remove(place);
        }
        let Some(rest) = rest else { return };
        for (group, job) in Job::split(frame, rest, recipients).into_iter().rev() {
            self.lane_for(&group, &job).jobs.push_front(job);
        }
    }

    /// Queues one of this node's own broadcasts, or the rest of it, for a group of `members` members.
    pub(crate) fn push_own(&mut self, delivery: OwnDelivery, members: usize, caller: T) {
        let group = delivery.message.group().clone();
        let weight = members.max(MIN_WEIGHT).max(delivery.message.size() / BYTES_PER_WEIGHT);
        self.push(&group, Job::own(delivery, caller));
        if let Some(lane) = self.lanes.get_mut(&group) {
            lane.own.push_back((self.next_own_id, weight));
            lane.own_weight += weight;
        }
        self.next_own_id += 1;
    }

    /// Queues a gap for the members of `group` whose generation is in `generations`.
    pub(crate) fn push_gap(&mut self, group: &Group, gap: Gap, generations: Range<u64>) {
        let last = self.lanes.get_mut(group).and_then(|lane| lane.jobs.back_mut());
        if !last.is_some_and(|last| last.absorb(&gap, &generations)) {
            self.push(group, Job::gap(gap, generations));
        }
    }

    /// Like [`FanOut::push_gap`] for all groups, in constant time.
    pub(crate) fn start_sweep(&mut self, gap: Gap, generations: Range<u64>) {
        if self.sweeps.is_empty() {
            self.ring.push_back(Slot::Sweep);
        }
        self.sweeps.push_back(Sweep { gap, generations, next_shard: 0, ahead: BTreeSet::new() });
    }

    /// Answers [`Next::Shard`]. The next shard follows when these groups have had a turn.
    pub(crate) fn sweep_shard(&mut self, groups: &BTreeSet<Group>) {
        let Some(mut sweep) = self.sweeps.pop_front() else { return };
        for group in groups.iter().filter(|group| !sweep.ahead.remove(*group)) {
            self.append(group, Job::gap(sweep.gap.clone(), sweep.generations.clone()));
        }
        sweep.next_shard += 1;
        if sweep.next_shard < SHARDS {
            self.sweeps.push_front(sweep);
        }
        if !self.sweeps.is_empty() {
            self.ring.push_back(Slot::Sweep);
        }
    }

    /// Ends the waits whose deadline has passed. Call it after a yield.
    pub(crate) fn handle_timeout(&mut self, now: Time) {
        while self.deadline().is_some_and(|deadline| deadline <= now)
            && let Some((_, group)) = self.parked.pop_first()
            && let Some(lane) = self.lanes.get_mut(&group)
        {
            lane.state = State::Ready;
            self.ring.push_back(Slot::Lane(group));
        }
    }

    /// Removes all jobs and returns them, for the caller to drop. A turn in progress is discarded when it
    /// ends.
    pub(crate) fn clear(&mut self) -> Self {
        std::mem::replace(self, Self::new(self.quantum, self.max_bytes, self.seed))
    }
}

// Turns.
impl<T> FanOut<T> {
    pub(crate) fn next(&mut self) -> Option<Next<T>> {
        while self.is_runnable() {
            let Slot::Lane(group) = self.ring.pop_front()? else {
                return self.sweeps.front().map(|sweep| Next::Shard(sweep.next_shard));
            };
            let lane = self.lanes.get_mut(&group)?;
            if lane.turns_to_skip > 0 && !self.ring.is_empty() {
                lane.turns_to_skip -= 1;
                self.ring.push_back(Slot::Lane(group));
                continue;
            }
            lane.state = State::Running;
            return Some(Next::Turn(Turn {
                group,
                work: Work::up_to(self.quantum),
                finished: Vec::new(),
                jobs: std::mem::take(&mut lane.jobs),
                pause: None,
                freed_jobs: 0,
                freed_bytes: 0,
            }));
        }
        None
    }

    /// Takes back the unfinished jobs of a turn.
    pub(crate) fn end_turn(&mut self, turn: &mut Turn<T>) {
        let running = |lane: &&mut Lane<T>| lane.state == State::Running;
        let Some(lane) = self.lanes.get_mut(&turn.group).filter(running) else { return };
        self.jobs -= turn.freed_jobs;
        self.bytes -= turn.freed_bytes;
        lane.own_weight -= lane.own.drain(..turn.finished.len()).map(|(_, weight)| weight).sum::<usize>();
        turn.jobs.append(&mut lane.jobs);
        std::mem::swap(&mut turn.jobs, &mut lane.jobs);
        lane.turns_to_skip = (turn.work.excess() / self.quantum).min(MAX_SKIPPED_TURNS);
        match turn.pause {
            _ if lane.jobs.is_empty() => drop(self.lanes.remove(&turn.group)),
            Some(Pause::Reader(deadline)) => {
                lane.state = State::Parked;
                self.parked.insert((deadline, turn.group.clone()));
            }
            _ => {
                lane.state = State::Ready;
                self.ring.push_back(Slot::Lane(turn.group.clone()));
            }
        }
        if self.ring.is_empty() {
            self.ring.shrink_to(KEPT_SLOTS);
        }
    }
}

// Internal helpers.
impl<T> FanOut<T> {
    /// Appends a job, behind the gaps that sweeps still owe the group.
    fn push(&mut self, group: &Group, job: Job<T>) {
        let mut owed = Vec::new();
        for sweep in self.sweeps.iter_mut().filter(|sweep| sweep.owes(self.seed, group)) {
            sweep.ahead.insert(group.clone());
            owed.push(Job::gap(sweep.gap.clone(), sweep.generations.clone()));
        }
        owed.into_iter().chain([job]).for_each(|job| self.append(group, job));
    }

    fn append(&mut self, group: &Group, job: Job<T>) {
        self.lane_for(group, &job).jobs.push_back(job);
    }

    /// Counts a job that is about to be added, and returns its lane.
    fn lane_for(&mut self, group: &Group, job: &Job<T>) -> &mut Lane<T> {
        self.jobs += 1;
        self.bytes += job.bytes;
        self.lanes.entry(group.clone()).or_insert_with(|| {
            self.ring.push_back(Slot::Lane(group.clone()));
            Lane {
                jobs: VecDeque::with_capacity(1),
                state: State::Ready,
                own: VecDeque::new(),
                own_weight: 0,
                turns_to_skip: 0,
            }
        })
    }
}
