//! The publishes that wait for an append: a queue for each group, and a waiting list beyond their common limit.
//!
//! A *call* is one publish, of one message or of several at an offset. An *appender* takes batches of calls from one group's queue, and stores each batch with one
//! append to the group's log.
//!
//! # Invariants
//! * A group has a queue exactly while an appender empties it, so the node has one append per group in flight.
//! * The appender that frees capacity admits the waiting calls, in their order. No call waits for another caller to be
//!   polled.
//! * A caller withdraws its waiting call when it is cancelled, so the list holds only payloads of running callers.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use tokio::sync::oneshot;

use super::drafts::{BatchLimits, Drafts};
use super::extension::Accepted;
use super::{HistoryConfig, HistoryError};
use crate::cache::logs::Mark;
use crate::node::hashing::SeededState;
use crate::types::Group;

/// The most bytes in all queues and appends of a history.
const QUEUE_BYTES: usize = 64 << 20;
/// The bytes that a queued call takes in addition to each of its messages.
const CALL_BYTES: usize = 512;

/// The place of a call's last message in the log.
#[derive(Clone, Copy)]
pub(super) struct Placed {
    pub(super) mark: Mark,
    /// True if the log had the message before the append.
    pub(super) is_repeat: bool,
    pub(super) channel_epoch: u64,
}

pub(super) struct Call {
    pub(super) drafts: Drafts,
    /// The offset that the first message must get. Such a call shares its append with no other.
    pub(super) offset: Option<u64>,
    /// The call fails if its append has not begun by this time.
    pub(super) deadline: Duration,
    pub(super) reply: oneshot::Sender<Result<Placed, HistoryError>>,
    pub(super) _accepted: Option<Accepted>,
}

impl Call {
    pub(super) fn finish(self, result: Result<Placed, HistoryError>) {
        // An error means that the caller has been cancelled.
        drop(self.reply.send(result));
    }

    fn bytes(&self) -> usize {
        self.drafts.bytes() + self.drafts.len() * CALL_BYTES
    }
}

/// The result of [`Queues::push`].
pub(super) enum Pushed {
    /// The group needs an appender.
    First,
    Queued,
    /// The call has this number in the waiting list.
    Waiting(u64),
}

#[derive(Default)]
struct Queue {
    calls: VecDeque<Call>,
    /// The bytes of the batch that the appender has taken.
    taken_bytes: usize,
}

pub(super) struct Queues {
    by_group: HashMap<Group, Queue, SeededState>,
    bytes: usize,
    waiting: BTreeMap<u64, (Group, Call)>,
    last_number: u64,
}

impl Queues {
    pub(super) fn new(seed: u64) -> Self {
        let by_group = HashMap::with_hasher(SeededState(seed));
        Self { by_group, bytes: 0, waiting: BTreeMap::new(), last_number: 0 }
    }

    /// Adds a call to its group's queue, or to the waiting list if the queues are full or earlier calls are waiting.
    pub(super) fn push(&mut self, group: Group, call: Call) -> Pushed {
        if self.waiting.is_empty() && self.bytes + call.bytes() <= QUEUE_BYTES {
            return if self.admit(group, call) { Pushed::First } else { Pushed::Queued };
        }
        self.last_number += 1;
        self.waiting.insert(self.last_number, (group, call));
        Pushed::Waiting(self.last_number)
    }

    /// Removes a call from the waiting list, unless it has been admitted.
    pub(super) fn withdraw(&mut self, number: u64) -> Option<Call> {
        self.waiting.remove(&number).map(|(_, call)| call)
    }

    /// Adds a call to the queue of its group. Returns `true` if the group had no queue.
    fn admit(&mut self, group: Group, call: Call) -> bool {
        self.bytes += call.bytes();
        let entry = self.by_group.entry(group);
        let is_new = matches!(entry, Entry::Vacant(_));
        entry.or_default().calls.push_back(call);
        is_new
    }

    /// Admits the waiting calls that fit. Returns the groups that need an appender.
    pub(super) fn admit_waiting(&mut self) -> Vec<Group> {
        let mut new = Vec::new();
        while let Some(next) = self.waiting.first_entry()
            && self.bytes + next.get().1.bytes() <= QUEUE_BYTES
        {
            let (group, call) = next.remove();
            let needs_appender = self.admit(group.clone(), call);
            if needs_appender {
                new.push(group);
            }
        }
        new
    }

    /// Frees the capacity of the group's last batch. Removes its queue if that is empty, and returns `true` then.
    pub(super) fn end_batch(&mut self, group: &Group) -> bool {
        let Entry::Occupied(mut queue) = self.by_group.entry(group.clone()) else { return true };
        self.bytes -= std::mem::take(&mut queue.get_mut().taken_bytes);
        let is_idle = queue.get().calls.is_empty();
        if is_idle {
            queue.remove();
        }
        is_idle
    }

    /// Takes as many calls as fit in one append and in the retention limits.
    pub(super) fn take_batch(&mut self, group: &Group, config: &HistoryConfig) -> Vec<Call> {
        let Some(Queue { calls, taken_bytes }) = self.by_group.get_mut(group) else { return Vec::new() };
        let mut bytes = 0;
        let limits = BatchLimits::of(config);
        let fitting = calls.iter().take(limits.messages).take_while(|call| {
            bytes += call.drafts.bytes();
            bytes <= limits.bytes && call.offset.is_none()
        });
        let count = fitting.count().max(1);
        let batch: Vec<Call> =
            if count >= calls.len() { std::mem::take(calls).into() } else { calls.drain(..count).collect() };
        *taken_bytes += batch.iter().map(Call::bytes).sum::<usize>();
        batch
    }

    /// Removes the queue of a failed appender, and returns its calls. Also returns all waiting calls, because no other
    /// appender may be left to admit them.
    pub(super) fn abandon(&mut self, group: &Group) -> Vec<Call> {
        let Queue { calls, taken_bytes } = self.by_group.remove(group).unwrap_or_default();
        self.bytes -= taken_bytes + calls.iter().map(Call::bytes).sum::<usize>();
        let waiting = std::mem::take(&mut self.waiting).into_values().map(|(_, call)| call);
        calls.into_iter().chain(waiting).collect()
    }
}
