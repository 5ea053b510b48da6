//! The bounded multi-producer, single-consumer queue behind a subscription.
//!
//! A burst can fill a mailbox before its reader is even scheduled. So a full mailbox asks the fan-out to wait
//! if the reader was keeping up, and applies its overflow policy only if the reader has stopped or is too
//! slow.
//!
//! ```text
//!             waits for a message          reads
//!   Stopped ─────────────────────▶ Woken ────────▶ Reading ──▶ Woken, when it waits again
//!      ▲                             │                │
//!      └─────────────────────────────┴────────────────┘  full after the deadline
//! ```
//!
//! A default mailbox starts as `New`, which is like `Woken` with a short deadline.
//!
//! The deadline runs from the first delivery in each state, not from the moment at which the mailbox is full.
//! A reader that stopped long ago therefore delays nothing, and the waits for several readers overlap.
//!
//! Gaps take no capacity: there is at most one before each message and one at the end. Wakers and payload
//! destructors can run user code, so they run outside the lock.

use std::collections::VecDeque;
use std::task::{Poll, Waker};

use super::{ClosedReason, Gap, GapCause, MailboxOptions, Message, Overflow, Received};
use crate::node::Time;
use crate::panics::catch;
use crate::sync::{Mutex, MutexGuard};

/// The time that a woken reader has to get scheduled. Also the longest time that it then has to catch up.
pub(super) const MAX_READER_WAIT: Time = Time::from_millis(500);
/// The time that the reader of a new mailbox has to start.
const NEW_READER_WAIT: Time = Time::from_millis(5);
/// The slots that a mailbox keeps when its last message is read, and when the reader then finds it empty.
const KEPT_WHEN_DRAINED: usize = 128;
const KEPT_WHEN_IDLE: usize = 8;

/// The terms on which the fan-out waits for the reader of a full mailbox.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReaderWait {
    pub(crate) now: Time,
    /// The time that a running reader has to catch up, per message of its mailbox's capacity. A slower reader
    /// loses messages instead of slowing its group down.
    pub(crate) per_message: Time,
    /// True if other tasks have run since the deadline. Until they have, a woken reader is not given up: the
    /// delivering thread may be the very reason why it was not scheduled.
    pub(crate) has_yielded: bool,
}

/// The result of offering a message to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offer {
    Accepted,
    /// This many messages were dropped: the new one, or older ones to make space for it.
    Dropped(u64),
    /// The message was dropped, and that closed the mailbox.
    Disconnected,
    Closed,
    /// Nothing has changed. Offer the message again at this time, or when the reader asks for it.
    Wait(Time),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Reader {
    /// Does not wait for messages, or has missed its deadline since it last did.
    #[default]
    Stopped,
    /// Has not read yet. Its task may have been spawned without having run.
    New,
    /// Waits for a message, or was woken and has not read yet.
    Woken,
    /// Has read since it was woken.
    Reading,
}

/// See the [module documentation](self).
pub(crate) struct Mailbox {
    state: Mutex<State>,
    capacity: usize,
    max_bytes: usize,
    overflow: Overflow,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Message>,
    bytes: usize,
    /// Allocated by the first gap, which most mailboxes never have.
    gaps: Option<Box<Gaps>>,
    closed: Option<ClosedReason>,
    waker: Option<Waker>,
    reader: Reader,
    deadline: Option<Time>,
    /// True if the fan-out got [`Offer::Wait`] and has not been resumed.
    fanout_waits: bool,
}

#[derive(Default)]
struct Gaps {
    /// Each unread gap with the position of the message that follows it, in ascending order.
    unread: VecDeque<(u64, Gap)>,
    /// The position of the first message in the queue.
    head: u64,
    /// The sum of all known gaps, read or not.
    missed: u64,
}

impl State {
    fn push_gap(&mut self, gap: &Gap) {
        let gaps = self.gaps.get_or_insert_default();
        let position = gaps.head + self.queue.len() as u64;
        gaps.missed = gaps.missed.saturating_add(gap.missed());
        match gaps.unread.back_mut() {
            Some((last, earlier)) if *last == position => earlier.merge(gap),
            _ => gaps.unread.push_back((position, gap.clone())),
        }
    }

    /// Removes the gap that precedes the first message, if there is one.
    #[inline]
    fn pop_gap(&mut self) -> Option<Gap> {
        let gaps = self.gaps.as_mut()?;
        gaps.unread.front().filter(|(position, _)| *position == gaps.head)?;
        let (_, gap) = gaps.unread.pop_front()?;
        if gaps.unread.is_empty() {
            gaps.unread.shrink_to(1);
        }
        Some(gap)
    }

    /// Removes the first message and the gap that precedes it.
    #[inline]
    fn pop_message(&mut self) -> Option<(Option<Gap>, Message)> {
        let message = self.queue.pop_front()?;
        self.bytes -= message.size();
        let gap = self.pop_gap();
        if let Some(gaps) = &mut self.gaps {
            gaps.head += 1;
        }
        Some((gap, message))
    }

    /// Replaces the first message with a gap, which merges with the gaps on both sides of it.
    fn evict(&mut self) -> Option<Message> {
        let (before, message) = self.pop_message()?;
        let lost = Gap::known(GapCause::Overflow, None, 1);
        let parts = [before, Some(lost), self.pop_gap()].into_iter().flatten();
        let merged = parts.reduce(|mut merged, next| {
            merged.merge(&next);
            merged
        })?;
        let gaps = self.gaps.get_or_insert_default();
        gaps.missed = gaps.missed.saturating_add(1);
        gaps.unread.push_front((gaps.head, merged));
        Some(message)
    }

    #[inline]
    fn push_message(&mut self, message: &Message) {
        self.bytes += message.size();
        self.queue.push_back(message.clone());
    }

    /// Moves to the next reader state. Returns `true` if the fan-out must be resumed.
    fn set_reader(&mut self, reader: Reader) -> bool {
        (self.reader, self.deadline) = (reader, None);
        std::mem::take(&mut self.fanout_waits)
    }
}

/// Unlocks the mailbox and wakes its reader.
#[inline]
fn wake(mut state: MutexGuard<'_, State>) {
    if let Some(waker) = state.waker.take() {
        drop(state);
        wake_guarded(waker);
    }
}

/// A panic must not interrupt the delivery to the group's other members.
#[inline(never)]
fn wake_guarded(waker: Waker) {
    if let Err(panicked) = catch(|| waker.wake()) {
        tracing::error!(panic = panicked.0, "the waker of a subscription panicked");
    }
}

// The writing side.
impl Mailbox {
    pub(crate) fn new(options: MailboxOptions) -> Self {
        let (capacity, max_bytes) = (options.capacity.max(1), options.byte_limit());
        // A chosen capacity keeps its meaning from release 0.1.0: an unread mailbox overflows at once.
        let reader = if options.has_default_capacity() { Reader::New } else { Reader::Stopped };
        Self {
            state: Mutex::new(State { reader, ..State::default() }),
            capacity,
            max_bytes,
            overflow: options.overflow,
        }
    }

    /// Reads both ends of the mailbox to load them into the processor's cache. The result is meaningless.
    pub(crate) fn prefetch(&self) -> usize {
        self.capacity + usize::from(self.state.prefetch())
    }

    /// Buffers a message. Never returns [`Offer::Wait`] if `wait` is `None`.
    #[inline]
    pub(crate) fn offer(&self, message: &Message, wait: Option<&ReaderWait>) -> Offer {
        let mut state = self.state.lock();
        if state.closed.is_some() {
            return Offer::Closed;
        }
        if state.reader != Reader::Stopped && state.deadline.is_none() {
            state.deadline = wait.map(|wait| wait.now + self.time_allowed(state.reader, wait));
        }
        if !self.fits(&state, message) {
            return self.offer_when_full(state, message, wait);
        }
        state.push_message(message);
        wake(state);
        Offer::Accepted
    }

    #[inline]
    fn fits(&self, state: &State, message: &Message) -> bool {
        let len = state.queue.len();
        len == 0 || (len < self.capacity && state.bytes + message.size() <= self.max_bytes)
    }

    fn time_allowed(&self, reader: Reader, wait: &ReaderWait) -> Time {
        let capacity = u32::try_from(self.capacity).unwrap_or(u32::MAX);
        match reader {
            Reader::Reading => wait.per_message.saturating_mul(capacity).min(MAX_READER_WAIT),
            Reader::New => NEW_READER_WAIT,
            Reader::Woken | Reader::Stopped => MAX_READER_WAIT,
        }
    }

    #[cold]
    fn offer_when_full(
        &self,
        mut state: MutexGuard<'_, State>,
        message: &Message,
        wait: Option<&ReaderWait>,
    ) -> Offer {
        if let (Some(wait), Some(deadline)) = (wait, state.deadline) {
            let unscheduled = matches!(state.reader, Reader::New | Reader::Woken) && !wait.has_yielded;
            if wait.now < deadline || unscheduled {
                state.fanout_waits = true;
                return Offer::Wait(deadline);
            }
            (state.reader, state.deadline) = (Reader::Stopped, None);
        }
        let mut evicted = smallvec::SmallVec::<[Message; 1]>::new();
        let offer = match self.overflow {
            Overflow::DropNewest => {
                state.push_gap(&Gap::known(GapCause::Overflow, None, 1));
                Offer::Dropped(1)
            }
            Overflow::Disconnect => {
                state.push_gap(&Gap::known(GapCause::Overflow, None, 1));
                state.closed = Some(ClosedReason::Overflow);
                Offer::Disconnected
            }
            Overflow::DropOldest => {
                while !self.fits(&state, message) {
                    evicted.extend(state.evict());
                }
                state.push_message(message);
                Offer::Dropped(evicted.len() as u64)
            }
        };
        wake(state);
        offer
    }

    /// Appends a gap, also if the mailbox is full.
    pub(crate) fn push_gap(&self, gap: &Gap) {
        let mut state = self.state.lock();
        if state.closed.is_none() {
            state.push_gap(gap);
            wake(state);
        }
    }

    /// Refuses further messages and keeps the first reason. Returns `true` if the fan-out must be resumed.
    pub(crate) fn close(&self, reason: ClosedReason) -> bool {
        let mut state = self.state.lock();
        state.closed.get_or_insert(reason);
        let resume = state.set_reader(Reader::Stopped);
        wake(state);
        resume
    }
}

// The reading side. Each read also returns `true` if the fan-out must be resumed.
impl Mailbox {
    /// Takes the next message, which reports the gap before it. Registers `waker` if there is no message.
    #[inline]
    pub(crate) fn poll_message(&self, waker: Option<&Waker>) -> (Poll<Option<Message>>, bool) {
        self.poll(waker, |state| {
            if state.gaps.is_none() {
                return state.queue.pop_front().inspect(|message| state.bytes -= message.size());
            }
            let (gap, mut message) = state.pop_message()?;
            if let Some(gap) = gap {
                message.set_gap(gap.missed());
            }
            Some(message)
        })
    }

    /// Takes the next gap or message. Registers `waker` if there is neither.
    pub(crate) fn poll_item(&self, waker: Option<&Waker>) -> (Poll<Option<Received>>, bool) {
        self.poll(waker, |state| match state.pop_gap() {
            Some(gap) => Some(Received::Gap(gap)),
            None => state.pop_message().map(|(_, message)| Received::Message(message)),
        })
    }

    #[inline]
    fn poll<T>(
        &self,
        waker: Option<&Waker>,
        take: impl FnOnce(&mut State) -> Option<T>,
    ) -> (Poll<Option<T>>, bool) {
        let mut state = self.state.lock();
        if let Some(item) = take(&mut state) {
            if state.queue.is_empty() && state.queue.capacity() > KEPT_WHEN_DRAINED {
                state.queue = VecDeque::new();
            }
            let resume = match (state.reader, waker) {
                (Reader::New, None) => state.set_reader(Reader::Stopped),
                (Reader::New | Reader::Woken, _) => state.set_reader(Reader::Reading),
                (Reader::Reading | Reader::Stopped, _) => false,
            };
            return (Poll::Ready(Some(item)), resume);
        }
        state.queue.shrink_to(KEPT_WHEN_IDLE);
        if state.closed.is_some() {
            return (Poll::Ready(None), false);
        }
        let Some(waker) = waker else {
            let reader = if state.reader == Reader::New { Reader::Stopped } else { state.reader };
            return (Poll::Pending, state.set_reader(reader));
        };
        let resume = state.set_reader(Reader::Woken);
        let replaced = match &state.waker {
            Some(registered) if registered.will_wake(waker) => None,
            Some(_) | None => state.waker.replace(waker.clone()),
        };
        drop(state);
        drop(replaced);
        (Poll::Pending, resume)
    }

    /// Records that the reader has abandoned its wait. It is running, and may or may not read again.
    pub(crate) fn cancel_wait(&self) -> bool {
        let mut state = self.state.lock();
        let resume = state.reader == Reader::Woken && state.set_reader(Reader::Reading);
        let waker = state.waker.take();
        drop(state);
        drop(waker);
        resume
    }

    pub(crate) fn closed(&self) -> Option<ClosedReason> {
        self.state.lock().closed
    }

    /// Returns the sum of all known gaps.
    pub(crate) fn missed(&self) -> u64 {
        self.state.lock().gaps.as_ref().map_or(0, |gaps| gaps.missed)
    }

    pub(crate) fn len(&self) -> usize {
        self.state.lock().queue.len()
    }
}
