//! The merge after a network split: a diverged replica offers its logs, and the surviving primary appends what it lacks.
//!
//! ```text
//!  winner  1 2 3 ─ w4 w5        ──▶   1 2 3 ─ w4 w5 ─ l4 l5 l6      the messages move
//!  loser   1 2 3 ─ l4 l5 l6
//!
//!  winner  1 2 3                ──▶   1 2 3 ─ l4 l5 l6              they keep their marks
//!  loser   1 2 3 ─ l4 l5 l6
//! ```
//!
//! The *winner* is always the primary's log, and the *loser* the offered one.
//!
//! # Invariants
//! * **A merge only appends to the winner**, apart from the loser's removals and its later clear.
//! * **Each step is one operation, and is planned from the winner's state alone.** An append absorbs the marks that its
//!   messages had. So any primary can repeat or continue a merge, and several can run at once.
//! * **A message keeps its ID and its publish time.** One that the winner has under another mark is skipped: an append
//!   in flight when the split began can be on both sides, and so can a merge that a second split interrupts.
//! * **A message whose publisher has chosen its offset never moves.** It is lost instead.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use super::Planner;
use super::edit::{Removed, are_copies};
use crate::cache::logs::operation::{Addition, Key, Message, Receipt};
use crate::cache::logs::past::Trace;
use crate::cache::logs::piece::{Head, Run};
use crate::cache::logs::storage::Log;
use crate::cache::logs::{Extent, Mark, MergeMutation, MessageId, Operation, Piece, Time};
use crate::types::Group;

/// A step looks for copies among this many of the winner's messages after the fork, and as many at its end.
const SCAN_LEN: usize = 8192;

/// The numbers of messages from the losing side of a split that have been appended again, or are lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) reappended: u64,
    pub(crate) lost: u64,
}

/// The primary's progress through one replica's offer.
///
/// After each [`Merge::handle_piece`], call [`Merge::poll_operation`] until it returns `None`, and apply each operation
/// before the next call.
#[derive(Debug, Default)]
pub(crate) struct Merge {
    loser: Option<Loser>,
    steps: VecDeque<Step>,
    tally: Tally,
    is_import: bool,
}

#[derive(Debug)]
struct Loser {
    name: Group,
    head: Box<Head>,
    /// True while no reader has seen the winner's first epoch, and this merge has not extended it.
    is_winner_new: bool,
}

#[derive(Debug)]
enum Step {
    Create,
    Clear,
    AdoptTraces,
    Append(Run),
    AdoptKeys(Vec<Key>),
    Apply(Operation),
}

impl Merge {
    /// Starts the merge of a log in records. No reader has seen its winner, even if an earlier primary has created that.
    pub(crate) fn of_import() -> Self {
        Self { is_import: true, ..Self::default() }
    }

    /// Takes the next piece of the offer. Ignores one that a faulty peer has got wrong.
    pub(crate) fn handle_piece(&mut self, piece: Piece) {
        match piece {
            Piece::Head(name, head) => {
                self.loser = head.extent.is_sound().then_some(Loser { name, head, is_winner_new: false });
                self.steps.extend([Step::Create, Step::Clear, Step::AdoptTraces]);
            }
            Piece::Run(name, run) => {
                let is_in = |loser: &Loser| {
                    loser.name == name
                        && loser.head.extent.floor <= run.after
                        && run.through <= loser.head.extent.last
                };
                if run.is_sound() && self.loser.as_ref().is_some_and(is_in) {
                    // An eviction may have dropped the winner since the last piece.
                    self.steps.extend([Step::Create, Step::Append(run)]);
                }
            }
            Piece::Keys(keys) => self.steps.push_back(Step::AdoptKeys(keys)),
            Piece::Opening(_) => {}
        }
    }

    pub(crate) fn poll_operation(&mut self, planner: &Planner<'_>) -> Option<Operation> {
        while let Some(step) = self.steps.pop_front() {
            if let Some(operation) = self.plan(step, planner) {
                return Some(operation);
            }
        }
        None
    }

    /// Returns the counts since the last call, with their log, unless they are zero. Call it after each piece.
    pub(crate) fn take_tally(&mut self) -> Option<(Group, Tally)> {
        let tally = Some(std::mem::take(&mut self.tally)).filter(|tally| *tally != Tally::default())?;
        Some((self.loser.as_ref()?.name.clone(), tally))
    }

    fn plan(&mut self, step: Step, planner: &Planner<'_>) -> Option<Operation> {
        let breaks = |mutation| planner.options.rules.breaks(mutation);
        match step {
            Step::Apply(operation) => Some(operation),
            _ if breaks(MergeMutation::DiscardLoser) => None,
            Step::AdoptKeys(mut keys) => {
                keys.retain(|key| {
                    planner.now < key.deadline && planner.logs.keys().get(key.id, planner.now).is_none()
                });
                if keys.is_empty() { None } else { Some(Operation::Keys(keys)) }
            }
            Step::Create => {
                let loser = self.loser.as_mut()?;
                if let Some(winner) = planner.logs.get(&loser.name) {
                    loser.is_winner_new |= self.is_import && winner.extent().last == 0;
                    return None;
                }
                loser.is_winner_new = true;
                Some(Operation::Create { log: loser.name.clone(), id: planner.draw(), time: planner.now })
            }
            Step::Clear if breaks(MergeMutation::IgnoreClears) => None,
            Step::Clear => Pair::of(self.loser.as_ref()?, planner)?.later_clear(&mut self.tally),
            Step::AdoptTraces if breaks(MergeMutation::IgnoreRemovals) => None,
            Step::AdoptTraces => {
                let Pair { loser, winner, .. } = Pair::of(self.loser.as_ref()?, planner)?;
                planner.erase(&loser.name, winner, loser.head.past.traces().copied().collect())
            }
            Step::Append(run) => {
                let loser = self.loser.as_mut()?;
                let operations = Pair::of(loser, planner)?.append(run, &mut self.tally);
                loser.is_winner_new = false;
                self.steps.extend(operations.into_iter().flatten().map(Step::Apply));
                None
            }
        }
    }
}

// What an import needs beside a merge.
impl Planner<'_> {
    /// Returns the last offset of `offered` that the log `name` has or has had.
    pub(crate) fn merged_through(&self, name: &Group, offered: &Extent) -> Option<u64> {
        let log = self.logs.get(name)?;
        Coverage::of(log.extent().ends().chain(log.past().absorbed().iter().copied())).fork(offered.ends())
    }

    /// Plans to add the `receipt` of an append whose messages have kept their marks, or have been cleared.
    pub(crate) fn adopt_receipt(&self, name: &Group, receipt: Receipt) -> Option<Operation> {
        let log = self.logs.get(name)?;
        let is_true = log.extent().may_contain(receipt.end) || log.past().clearing.is_some();
        let has_later = |known: &Receipt| known.writer == receipt.writer && known.number >= receipt.number;
        (is_true && !log.receipts(self.now).any(has_later)).then(|| {
            Operation::Append(Addition { receipt: Some(receipt), ..self.extension(name, log, Vec::new()) })
        })
    }
}

/// By epoch, the offset up to which a log has or has had the messages.
struct Coverage(BTreeMap<u64, u64>);

impl Coverage {
    fn of(marks: impl Iterator<Item = Mark>) -> Self {
        let mut reach = BTreeMap::<u64, u64>::new();
        for Mark { epoch, offset } in marks {
            reach.entry(epoch).and_modify(|known| *known = offset.max(*known)).or_insert(offset);
        }
        Self(reach)
    }

    fn covers(&self, mark: Mark) -> bool {
        self.0.get(&mark.epoch).is_some_and(|reach| mark.offset <= *reach)
    }

    /// Returns the last covered offset of the log whose segments have these `ends`. All earlier ones are covered too.
    fn fork(&self, ends: impl Iterator<Item = Mark>) -> Option<u64> {
        ends.filter_map(|end| Some(end.offset.min(*self.0.get(&end.epoch)?))).max()
    }
}

/// What a step makes of a run's messages.
#[derive(Default)]
struct Sorted {
    /// Those that the winner gets, with the offsets that they have there.
    messages: Vec<Message>,
    traces: Vec<Trace>,
    /// The keys that [`Addition::keys`] would not give the right marks.
    keys: Vec<Key>,
    /// The number of messages that the winner lacks, and that must not move.
    lost: u64,
}

/// An offered log, and the primary's of the same name.
struct Pair<'a> {
    planner: &'a Planner<'a>,
    loser: &'a Loser,
    winner: &'a Log,
}

impl<'a> Pair<'a> {
    fn of(loser: &'a Loser, planner: &'a Planner<'a>) -> Option<Self> {
        Some(Self { planner, loser, winner: planner.logs.get(&loser.name)? })
    }

    fn breaks(&self, mutation: MergeMutation) -> bool {
        self.planner.options.rules.breaks(mutation)
    }

    /// Plans the loser's clear, if it is later than the winner's. It spares the messages that were published after it.
    fn later_clear(&self, tally: &mut Tally) -> Option<Operation> {
        let (theirs, ours) = (&self.loser.head.past, self.winner.past());
        let clearing = theirs.clearing.filter(|clearing| !ours.has_cleared(clearing.id))?;
        if ours.clearing.is_some_and(|own| own.time > clearing.time && !theirs.has_cleared(own.id)) {
            return None;
        }
        let mut restart = self.planner.restart(&self.loser.name, clearing);
        let mut is_after_kept = false;
        for entry in self.winner.entries_from(0) {
            let is_later = entry.time > clearing.time;
            let is_kept = is_later && !entry.id.is_fixed();
            tally.lost += u64::from(is_later && !is_kept);
            if is_kept {
                let joined = restart.kept.pop_if(|_| is_after_kept);
                restart
                    .kept
                    .push(RangeInclusive::new(joined.map_or(entry.offset, |it| *it.start()), entry.offset));
            }
            is_after_kept = is_kept;
        }
        Some(Operation::Clear(restart))
    }

    /// Returns the time of the winner's clear, if the loser has not seen that.
    fn missed_clear(&self) -> Option<Time> {
        let clearing = self.winner.past().clearing.filter(|_| !self.breaks(MergeMutation::IgnoreClears))?;
        (!self.loser.head.past.has_cleared(clearing.id)).then_some(clearing.time)
    }

    /// Returns `true` if the loser continues the winner, so that its messages keep their marks.
    fn keeps_marks(&self) -> bool {
        let end = self.winner.extent().end();
        let Head { extent, past, .. } = &*self.loser.head;
        let has_trimmed_end = end.offset < extent.floor
            && past.absorbed().iter().any(|mark| mark.epoch == end.epoch && mark.offset >= end.offset);
        self.missed_clear().is_none() && (end.offset == 0 || extent.contains(end) || has_trimmed_end)
    }

    /// Plans the operations for one run. The traces come first, because no step sees these messages after the append.
    fn append(&self, mut run: Run, tally: &mut Tally) -> [Option<Operation>; 3] {
        let theirs = &self.loser.head.extent;
        let absorbed =
            if self.breaks(MergeMutation::ForgetTrimmed) { &[] } else { self.winner.past().absorbed() };
        let coverage = Coverage::of(self.winner.extent().ends().chain(absorbed.iter().copied()));
        let fork = coverage.fork(theirs.ends());
        let keeps_marks = self.keeps_marks();
        let missed_clear = self.missed_clear();
        let is_cleared = |message: &Message| missed_clear.is_some_and(|time| message.time <= time);
        if !keeps_marks
            && run.after == theirs.floor
            && !run.messages.first().map_or(missed_clear.is_some(), is_cleared)
        {
            let oldest = theirs.segments.first().map_or(0, |oldest| oldest.first.saturating_sub(1));
            tally.lost += theirs.floor.saturating_sub(fork.unwrap_or(oldest));
        }
        let has = if keeps_marks { Some(self.winner.extent().last).max(fork) } else { fork };
        let mut messages = std::mem::take(&mut run.messages);
        messages.retain(|message| Some(message.offset) > has && !is_cleared(message));
        let Sorted { messages, traces, keys, lost } = self.sort(messages, keeps_marks, &coverage);
        tally.lost += lost;
        let mut addition = if keeps_marks {
            self.continuation(&run, messages)
        } else {
            tally.reappended += messages.len() as u64;
            self.planner.extension(&self.loser.name, self.winner, messages)
        };
        addition.absorbed = self.merged_marks(&run, keeps_marks);
        addition.absorbed.retain(|mark| !coverage.covers(*mark));
        let is_change = addition.end != self.winner.extent().end()
            || !addition.segments.is_empty()
            || !addition.absorbed.is_empty();
        [
            self.planner.erase(&self.loser.name, self.winner, traces),
            is_change.then_some(Operation::Append(addition)),
            (!keys.is_empty()).then_some(Operation::Keys(keys)),
        ]
    }

    /// Decides for each message whether the winner gets it, and at which offset.
    fn sort(&self, messages: Vec<Message>, keeps_marks: bool, coverage: &Coverage) -> Sorted {
        let mut sorted = Sorted::default();
        if messages.is_empty() {
            return sorted;
        }
        let Self { planner, loser, winner } = *self;
        let traces = winner.past().traces().filter(|_| !self.breaks(MergeMutation::IgnoreRemovals));
        let removed = Removed::by(traces, planner.options.retention.key_ttl);
        let copies = if keeps_marks { BTreeMap::new() } else { self.scan(&messages) };
        for mut message in messages {
            let (mark, former) = (loser.head.extent.mark_at(message.offset), message.content.former);
            let traces = |is_removed| planner.traces_of(mark, former, (message.id, message.time), is_removed);
            let is_removed = removed.has_mark(mark)
                || former.is_some_and(|former| removed.has_mark(former))
                || removed.has_id(message.id, message.time);
            let original =
                if keeps_marks || is_removed { None } else { self.original(&message, &copies, coverage) };
            message.key_deadline = message.key_deadline.or_else(|| self.retry_key_deadline(message.id));
            if is_removed || original.is_some() {
                sorted.traces.extend(traces(is_removed));
            } else if !keeps_marks && former.is_some() {
                sorted.traces.extend(traces(false).take(1));
            }
            if is_removed || original.is_some() || keeps_marks {
                let is_missing = |_: &Time| planner.logs.keys().get(message.id, planner.now).is_none();
                let deadline = message.key_deadline.take().filter(is_missing);
                sorted.keys.extend(deadline.map(|deadline| Key {
                    id: message.id,
                    mark: original.unwrap_or(mark),
                    deadline,
                }));
            } else if message.id.is_fixed() {
                sorted.lost += 1;
                continue;
            } else {
                message.offset = winner.extent().end().next() + sorted.messages.len() as u64;
                message.content.former =
                    former.or(Some(mark)).filter(|_| !self.breaks(MergeMutation::Unmarked));
            }
            if !is_removed && original.is_none() {
                sorted.messages.push(message);
            }
        }
        sorted
    }

    /// Returns until when `id` must be a key, if it is from a writer's last append. The writer may still be repeating
    /// that, and the winner has no receipt for it.
    fn retry_key_deadline(&self, id: MessageId) -> Option<Time> {
        let mut receipts =
            self.loser.head.receipts.iter().filter(|_| !self.breaks(MergeMutation::ForgetMoved));
        receipts
            .any(|receipt| id.is_of_append(receipt.writer, receipt.number))
            .then(|| self.planner.retry_key_deadline())
    }

    /// Returns the marks and the publish times of the winner's messages that have the ID of one of `messages`.
    fn scan(&self, messages: &[Message]) -> BTreeMap<MessageId, Vec<(Mark, Time)>> {
        let mut copies: BTreeMap<_, _> = messages.iter().map(|message| (message.id, Vec::new())).collect();
        let extent = self.winner.extent();
        let shared = Coverage::of(extent.ends()).fork(self.loser.head.extent.ends()).unwrap_or(0);
        let newest_after = self.winner.before_last(SCAN_LEN as u64).max(shared);
        let oldest =
            self.winner.entries_from(shared + 1).take(SCAN_LEN).take_while(|it| it.offset <= newest_after);
        for entry in oldest.chain(self.winner.entries_from(newest_after + 1)) {
            if let Some(found) = copies.get_mut(&entry.id) {
                found.push((extent.mark_at(entry.offset), entry.time));
            }
        }
        copies
    }

    /// Returns a mark under which the winner has or has had `message`, other than the loser's.
    fn original(
        &self,
        message: &Message,
        copies: &BTreeMap<MessageId, Vec<(Mark, Time)>>,
        coverage: &Coverage,
    ) -> Option<Mark> {
        let Self { planner, winner, .. } = *self;
        let (id, key_ttl) = (message.id, planner.options.retention.key_ttl);
        if self.breaks(if id.has_key() { MergeMutation::IgnoreKeys } else { MergeMutation::IgnoreOrigins }) {
            return None;
        }
        // A key that another side has offered before its message says nothing about the winner's messages.
        let key = planner.logs.keys().get(id, planner.now).filter(|key| coverage.covers(key.mark));
        let key = key.map(|key| (key.mark, key.deadline.minus(key_ttl)));
        let mut uses = copies.get(&id).into_iter().flatten().copied().chain(key);
        let by_id =
            uses.find(|(_, time)| are_copies(id, [*time, message.time], key_ttl)).map(|(mark, _)| mark);
        let receipt =
            winner.receipts(planner.now).find(|receipt| id.is_of_append(receipt.writer, receipt.number));
        by_id
            .or(message.content.former.filter(|former| coverage.covers(*former)))
            .or(receipt.map(|receipt| receipt.end))
    }

    /// Returns the addition with which the winner follows the loser up to the end of `run`.
    fn continuation(&self, run: &Run, messages: Vec<Message>) -> Addition {
        let (theirs, previous) = (&self.loser.head.extent, self.winner.extent().end());
        let through = run.through.max(previous.offset);
        let first = if self.loser.is_winner_new { 0 } else { previous.next() };
        let mut segments = Vec::new();
        for (mut segment, end) in theirs.segments.iter().copied().zip(theirs.ends()) {
            segment.first = segment.first.max(first);
            let is_continued = segment.epoch == previous.epoch && segment.first == previous.next();
            if segment.first <= end.offset.min(through) && !is_continued {
                segments.push(segment);
            }
        }
        let end = if through > previous.offset { theirs.mark_at(through) } else { previous };
        // The loser no longer has the messages between the winner's end and the run.
        let gap_end = if run.after > previous.offset { run.after } else { 0 };
        let floor = self.planner.floor_after(self.winner, &messages).max(gap_end);
        Addition {
            log: self.loser.name.clone(),
            segments,
            messages,
            end,
            floor,
            receipt: None,
            absorbed: Vec::new(),
        }
    }

    /// Returns the marks outside the winner's extent that it covers once it has `run`.
    fn merged_marks(&self, run: &Run, keeps_marks: bool) -> Vec<Mark> {
        let Head { extent, past, .. } = &*self.loser.head;
        let mut marks = if run.through == extent.last { past.absorbed().to_vec() } else { Vec::new() };
        for (segment, end) in extent.segments.iter().zip(extent.ends()) {
            if !keeps_marks && segment.first <= run.through && end.offset.min(run.through) > 0 {
                marks.push(Mark { offset: end.offset.min(run.through), ..end });
            }
        }
        marks
    }
}
