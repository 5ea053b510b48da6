//! The bounded multi-producer, single-consumer queue behind an inbox or a subscription.
//!
//! A burst can fill a mailbox before its reader is even scheduled. The fan-out then waits for the scheduler, never for
//! the application:
//!
//! 1. It yields to the other tasks until it has done so [`YIELDS`] times since it woke the reader.
//! 2. If the reader runs on the runtime's only thread, it has had its turn by then, and is slow.
//! 3. On another thread it may just have lost its processor, which no yield shows. The group goes on, and further
//!    messages wait in the mailbox's burst buffer. The reader is slow if the buffer lasts for [`BURST_TIME`].
//!
//! The overflow policy applies to a slow reader, and to its burst buffer, until the reader next waits on an empty
//! mailbox.
//!
//! ```text
//!         waits for a message
//!   Slow ─────────────────────▶ Prompt ◀── New (a default mailbox)
//!     ▲                           │         │
//!     └───────────────────────────┴─────────┘  has had its turn, and the mailbox is still full
//! ```
//!
//! Wakers and payload destructors can run user code, so they run outside the lock.

mod memory;
mod queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::task::{Context, Poll, Waker};

use smallvec::SmallVec;

use super::{ClosedReason, Gap, MailboxOptions, Message, OVERHEAD, Overflow, Received};
use crate::node::Time;
use crate::runtime::coop;
use crate::runtime::panics::catch;
use crate::runtime::sync::{Mutex, MutexGuard};
use crate::types::Group;
pub(crate) use memory::SharedMemory;
use queue::Queue;

/// The yields after which a woken reader has had its turn. A worker may run only 61 tasks during one.
pub(super) const YIELDS: u32 = 8;
/// A reader that has taken this many messages is running, and may have stopped only because its cooperative budget in
/// Tokio ran out. The count of yields then starts again.
const READS_PER_TURN: u8 = 128;
/// The number of receives that cost the reader one unit of its cooperative budget. If each cost a unit, a reader that
/// also awaits something else would take fewer messages in a turn, and could count as slow.
const RECEIVES_PER_UNIT: u8 = 8;
/// How long a burst buffer may last, from the timer tick that first sees it.
pub(super) const BURST_TIME: Time = Time::from_millis(250);
/// While the node has no memory left for burst buffers, the time that a woken reader has to get a processor.
const SCHEDULING_MILLIS: u32 = 50;

/// The progress of the scheduler at a delivery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scheduler {
    pub(crate) now: Time,
    /// The number of times that the delivery task has yielded.
    pub(crate) yields: u32,
    /// True on a current-thread runtime.
    pub(crate) single_threaded: bool,
}

/// The result of offering a message to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offer {
    Accepted,
    /// The message was accepted, and [`Mailbox::handle_tick`] must be called from now on.
    Buffered,
    /// This many messages were dropped: the new one, or older ones.
    Dropped(u64),
    /// The message was dropped, and that closed the mailbox.
    Disconnected,
    Closed,
    /// Nothing has changed. Offer the message again after a yield, and not before this time.
    Wait(Time),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Reader {
    /// Has never waited for a message, or has fallen behind since it last did.
    #[default]
    Slow,
    /// Has not read yet. Its task may have been spawned without having run.
    New,
    /// Has waited on an empty mailbox.
    Prompt,
}

/// See the [module documentation](self).
pub(crate) struct Mailbox {
    state: Mutex<State>,
    capacity: usize,
    max_bytes: usize,
    /// True if the mailbox may exceed `max_bytes` out of the shared memory.
    borrows: bool,
    /// True once the mailbox has had a burst buffer.
    has_burst: AtomicBool,
    /// The completed asynchronous receives. It wraps around, and only the reader changes it.
    receives: AtomicU8,
    overflow: Overflow,
    memory: Arc<SharedMemory>,
}

#[derive(Default)]
struct State {
    queue: Queue,
    /// The messages behind `queue`, if it is full.
    burst: Option<Box<Burst>>,
    /// True from an [`Offer::Buffered`] until [`Mailbox::handle_tick`] returns a result.
    ticking: bool,
    closed: Option<ClosedReason>,
    waker: Option<Waker>,
    reader: Reader,
    /// The thread on which the reader last waited; see [`this_thread`].
    thread: usize,
    /// `None` until the first delivery since the reader last waited.
    woken: Option<Woken>,
    /// The messages taken since the count of yields began, up to [`READS_PER_TURN`].
    reads: u8,
}

/// The scheduler's progress when a delivery woke the reader. Both numbers wrap around.
#[derive(Clone, Copy)]
struct Woken {
    /// The time in milliseconds.
    millis: u32,
    /// The value of [`Scheduler::yields`]. It is updated when the reader has taken [`READS_PER_TURN`] messages.
    yields: u32,
}

/// The messages that wait behind a full mailbox while its reader may only lack a processor.
#[derive(Default)]
struct Burst {
    queue: Queue,
    /// The first timer tick that saw the buffer.
    since: Option<Time>,
}

/// Messages that were discarded under the lock, and must be dropped after it is released.
type Discarded = SmallVec<[Message; 1]>;

/// Returns a number that identifies the calling thread among the running ones.
fn this_thread() -> usize {
    thread_local!(static MARK: u8 = const { 0 });
    MARK.with(|mark| std::ptr::from_ref(mark).addr())
}

/// The memory that a message takes in a burst buffer.
fn weight(message: &Message) -> usize {
    OVERHEAD + message.size()
}

/// Unlocks the mailbox and wakes its reader.
#[inline]
fn wake(mut state: MutexGuard<'_, State>) {
    if let Some(waker) = state.waker.take() {
        drop(state);
        wake_guarded(waker);
    }
}

/// Wakes the reader and catches a panic of its waker, which must not interrupt the delivery to the group's other
/// members.
#[inline(never)]
fn wake_guarded(waker: Waker) {
    if let Err(panicked) = catch(|| waker.wake()) {
        tracing::error!(panic = panicked.0, "the waker of a subscription panicked");
    }
}

// The writing side.
impl Mailbox {
    pub(crate) fn new(options: MailboxOptions, memory: Arc<SharedMemory>) -> Self {
        // A chosen capacity is a hard limit: an unread mailbox overflows at once.
        let reader = if options.has_default_capacity() { Reader::New } else { Reader::Slow };
        Self {
            state: Mutex::new(State { reader, thread: this_thread(), ..State::default() }),
            capacity: options.capacity.max(1),
            max_bytes: options.byte_limit(),
            borrows: options.has_default_byte_limit(),
            has_burst: AtomicBool::new(false),
            receives: AtomicU8::new(0),
            overflow: options.overflow,
            memory,
        }
    }

    /// Reads both ends of the mailbox to load them into the processor's cache. The result is meaningless.
    pub(crate) fn prefetch(&self) -> usize {
        self.capacity + usize::from(self.state.prefetch())
    }

    /// Buffers a message. Without a `scheduler`, a full mailbox applies its overflow policy at once.
    #[inline(always)]
    pub(crate) fn offer(&self, message: &Message, scheduler: Option<&Scheduler>) -> Offer {
        let mut state = self.state.lock();
        if state.closed.is_some() {
            return Offer::Closed;
        }
        if state.reader != Reader::Slow && state.woken.is_none() {
            state.woken = scheduler.map(|scheduler| Woken {
                millis: scheduler.now.as_millis() as u32,
                yields: scheduler.yields,
            });
        }
        if state.burst.is_some() || !self.fits(&state.queue, message) {
            return self.offer_when_full(state, message, scheduler);
        }
        self.change(&mut state.queue, |queue| queue.push_message(message.clone()));
        wake(state);
        Offer::Accepted
    }

    /// Waits for the reader, uses the burst buffer or applies the overflow policy, as the module documentation
    /// describes.
    #[cold]
    fn offer_when_full(
        &self,
        mut state: MutexGuard<'_, State>,
        message: &Message,
        scheduler: Option<&Scheduler>,
    ) -> Offer {
        let State { woken, reads, thread, .. } = &mut *state;
        if let Some(scheduler) = scheduler
            && let Some(woken) = woken
        {
            if *reads == READS_PER_TURN {
                *reads = 0;
                woken.yields = scheduler.yields;
            }
            if scheduler.yields.wrapping_sub(woken.yields) < YIELDS {
                return Offer::Wait(scheduler.now);
            }
            if !scheduler.single_threaded || *thread != this_thread() {
                if self.memory.bursts.has(weight(message)) {
                    self.memory.bursts.update(0, weight(message));
                    self.has_burst.store(true, Ordering::Relaxed);
                    state.burst.get_or_insert_default().queue.push_message(message.clone());
                    let was_ticking = std::mem::replace(&mut state.ticking, true);
                    return if was_ticking { Offer::Accepted } else { Offer::Buffered };
                }
                if (scheduler.now.as_millis() as u32).wrapping_sub(woken.millis) < SCHEDULING_MILLIS {
                    return Offer::Wait(scheduler.now + Time::from_millis(1));
                }
            }
        }
        self.overflow(state, Some(message))
    }

    /// Ends a burst buffer that has lasted too long. Returns `None` if it must be called again at the next tick.
    pub(crate) fn handle_tick(&self, now: Time) -> Option<Offer> {
        let mut state = self.state.lock();
        let Some(burst) = &mut state.burst else {
            state.ticking = false;
            return Some(Offer::Accepted);
        };
        let since = *burst.since.get_or_insert(now);
        state.ticking = now < since + BURST_TIME;
        if state.ticking { None } else { Some(self.overflow(state, None)) }
    }

    /// Marks the reader as slow, and applies the overflow policy to the burst buffer and then to `message`.
    fn overflow(&self, mut state: MutexGuard<'_, State>, message: Option<&Message>) -> Offer {
        state.reader = Reader::Slow;
        state.woken = None;
        let was_open = state.closed.is_none();
        let mut discarded = Discarded::new();
        let mut burst = state.burst.take().map(|burst| burst.queue).unwrap_or_default();
        self.memory.bursts.update(burst.bytes() + OVERHEAD * burst.len(), 0);
        loop {
            while let Some(gap) = burst.pop_gap() {
                state.queue.push_gap(&gap);
            }
            let Some((_, buffered)) = burst.pop_message() else { break };
            self.push_or_drop(&mut state, buffered, &mut discarded);
        }
        if let Some(message) = message {
            self.push_or_drop(&mut state, message.clone(), &mut discarded);
        }
        let disconnected = was_open && state.closed.is_some();
        wake(state);
        if disconnected { Offer::Disconnected } else { Offer::Dropped(discarded.len() as u64) }
    }

    /// Appends `message`, and applies the overflow policy if it does not fit.
    fn push_or_drop(&self, state: &mut State, message: Message, discarded: &mut Discarded) {
        while state.closed == Some(ClosedReason::Overflow) || !self.fits(&state.queue, &message) {
            if self.overflow == Overflow::DropOldest {
                discarded.extend(self.change(&mut state.queue, Queue::evict));
                continue;
            }
            if self.overflow == Overflow::Disconnect {
                state.closed.get_or_insert(ClosedReason::Overflow);
            }
            state.queue.push_gap(&Gap::dropped(&message));
            return discarded.push(message);
        }
        self.change(&mut state.queue, |queue| queue.push_message(message));
    }

    /// Appends a gap (a notice of missed messages) for `group`, also if the mailbox is full.
    pub(crate) fn push_gap(&self, gap: &Gap, group: &Group) {
        let mut state = self.state.lock();
        if state.closed.is_none() {
            let State { queue, burst, .. } = &mut *state;
            burst.as_mut().map_or(queue, |burst| &mut burst.queue).tell(gap, group);
            wake(state);
        }
    }

    /// Refuses further messages and keeps the first reason.
    pub(crate) fn close(&self, reason: ClosedReason) {
        let mut state = self.state.lock();
        state.closed.get_or_insert(reason);
        wake(state);
    }
}

// The limits.
impl Mailbox {
    /// True if `message` is within the limits of the mailbox. An empty mailbox accepts any message.
    #[inline]
    fn fits(&self, queue: &Queue, message: &Message) -> bool {
        let bytes = queue.bytes() + message.size();
        let may_borrow = || self.borrows && self.memory.large.has(bytes - self.max_bytes.max(queue.bytes()));
        queue.len() == 0 || (queue.len() < self.capacity && (bytes <= self.max_bytes || may_borrow()))
    }

    /// Adds or removes messages, and accounts for the bytes above the mailbox's own limit.
    #[inline]
    fn change<R>(&self, queue: &mut Queue, act: impl FnOnce(&mut Queue) -> R) -> R {
        let before = queue.bytes();
        let result = act(queue);
        if before.max(queue.bytes()) > self.max_bytes && self.borrows {
            let borrowed = |bytes: usize| bytes.saturating_sub(self.max_bytes);
            self.memory.large.update(borrowed(before), borrowed(queue.bytes()));
        }
        result
    }

    /// Moves the messages that fit from the burst buffer into the queue, and ends the buffer if it is then empty.
    #[cold]
    fn refill(&self, state: &mut State) {
        let State { queue, burst: Some(burst), .. } = state else { return };
        loop {
            while let Some(gap) = burst.queue.pop_gap() {
                queue.push_gap(&gap);
            }
            if burst.queue.front().is_some_and(|message| !self.fits(queue, message)) {
                return;
            }
            let Some((_, message)) = burst.queue.pop_message() else { break };
            self.memory.bursts.update(weight(&message), 0);
            self.change(queue, |queue| queue.push_message(message));
        }
        state.burst = None;
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        let state = self.state.lock();
        if let Some(burst) = &state.burst {
            self.memory.bursts.update(burst.queue.bytes() + OVERHEAD * burst.queue.len(), 0);
        }
        if self.borrows && state.queue.bytes() > self.max_bytes {
            self.memory.large.update(state.queue.bytes() - self.max_bytes, 0);
        }
    }
}

// The reading side.
impl Mailbox {
    /// Calls [`Mailbox::poll_message`] or [`Mailbox::poll_item`] within the task's cooperative budget.
    #[inline]
    pub(crate) fn poll_in_budget<T>(
        &self,
        context: &mut Context<'_>,
        poll: impl FnOnce(&Self, Option<&Waker>) -> Poll<T>,
    ) -> Poll<T> {
        let receives = self.receives.load(Ordering::Relaxed);
        let item = match receives % RECEIVES_PER_UNIT {
            0 => coop::poll_next(context, |context| poll(self, Some(context.waker()))),
            _ => poll(self, Some(context.waker())),
        };
        self.receives.store(receives.wrapping_add(item.is_ready().into()), Ordering::Relaxed);
        item
    }

    /// Takes the next message, which reports the gap before it. Registers `waker` if there is no message.
    #[inline]
    pub(crate) fn poll_message(&self, waker: Option<&Waker>) -> Poll<Option<Message>> {
        self.poll(waker, |queue| {
            if queue.has_had_no_gap() {
                return queue.take_front();
            }
            let (gap, mut message) = queue.pop_message()?;
            if let Some(gap) = gap {
                message.set_gap(gap.missed());
            }
            Some(message)
        })
    }

    /// Takes the next gap or message. Registers `waker` if there is neither.
    pub(crate) fn poll_item(&self, waker: Option<&Waker>) -> Poll<Option<Received>> {
        self.poll(waker, |queue| {
            if queue.has_had_no_gap() {
                return queue.take_front().map(Received::Message);
            }
            if let Some(gap) = queue.pop_gap() {
                return Some(Received::Gap(gap));
            }
            let (_, message) = queue.pop_message()?;
            Some(Received::Message(message))
        })
    }

    /// Takes an item with `take`, or registers `waker` if there is none. Also classifies the reader: one that waits on
    /// an empty mailbox is prompt, and one whose first read does not wait is slow.
    #[inline]
    fn poll<T>(&self, waker: Option<&Waker>, take: impl FnOnce(&mut Queue) -> Option<T>) -> Poll<Option<T>> {
        let mut state = self.state.lock();
        if state.reader == Reader::New {
            if waker.is_some() {
                state.reader = Reader::Prompt;
            } else {
                state.reader = Reader::Slow;
                state.woken = None;
            }
        }
        if let Some(item) = self.change(&mut state.queue, take) {
            state.reads = READS_PER_TURN.min(state.reads + 1);
            if state.burst.is_some() {
                self.refill(&mut state);
            }
            return Poll::Ready(Some(item));
        }
        state.queue.shrink();
        if state.closed.is_some() {
            return Poll::Ready(None);
        }
        let Some(waker) = waker else { return Poll::Pending };
        state.reader = Reader::Prompt;
        state.thread = this_thread();
        state.woken = None;
        state.reads = 0;
        let replaced = match &state.waker {
            Some(registered) if registered.will_wake(waker) => None,
            Some(_) | None => state.waker.replace(waker.clone()),
        };
        drop(state);
        drop(replaced);
        Poll::Pending
    }

    /// Applies the overflow policy to the burst buffer of a mailbox that has never been read. Call it when the
    /// application uses the mailbox without waiting on it. That shows that the application is running, so the mailbox
    /// is not unread because its reader's task has yet to start.
    #[inline]
    pub(crate) fn handle_inspection(&self) -> Option<Offer> {
        if self.has_burst.load(Ordering::Relaxed) { self.overflow_if_unread() } else { None }
    }

    #[cold]
    fn overflow_if_unread(&self) -> Option<Offer> {
        let state = self.state.lock();
        if state.reader != Reader::New || state.burst.is_none() {
            return None;
        }
        Some(self.overflow(state, None))
    }

    pub(crate) fn closed(&self) -> Option<ClosedReason> {
        self.state.lock().closed
    }

    /// Returns the total number of messages that the reader is known to have missed.
    pub(crate) fn missed(&self) -> u64 {
        self.state.lock().queue.missed()
    }

    pub(crate) fn len(&self) -> usize {
        self.state.lock().queue.len()
    }
}
