//! The state that all subscribers of one group on one node share. Sans-IO.
//!
//! Notices extend a [`Window`]. A subscriber whose mark is outside it waits for a page. One read is in flight
//! at a time, and its page goes to every subscriber that it serves.
//!
//! The feed *checks* the log, by reading on from the end of the window,
//! * when a hole has been open for [`REORDER_WAIT`],
//! * when a [round](super::rounds) finds that the log differs, and
//! * after a [disturbance](Feed::disturb) of its own, and then at growing intervals below [`MAX_INTERVAL`]. The repeats
//!   find an append that was still in flight, and the result of a merge.
//!
//! # Invariants
//! * The feed raises no reset. If the log does not continue the window, the window restarts, and each
//!   subscriber learns its own fate from a page.
//! * A page counts against a mark only if its read began after the mark was known here.
//! * The feed holds every buffered message, and drops them all when a page shows a new edit. From the notice of
//!   an edit until that page, it serves no subscriber that has yet to pass the edited offset.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use smallvec::SmallVec;

use super::cursor::{Verdict, judge};
use super::notice::{Batch, Notice};
use super::rules::{Mutation, Rules};
use super::window::{Content, WINDOW_BYTES, Window, cost};
use crate::cache::operation::log::{LogPage, Mark};

/// How long the notices of several publishers get to arrive in order.
const REORDER_WAIT: Duration = Duration::from_millis(20);
/// The interval between the first two checks after a disturbance, and the pause after a failed read.
pub(super) const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between rounds in an undisturbed cluster, and the time that a message stays in the window.
pub(super) const MAX_INTERVAL: Duration = Duration::from_secs(30);
const NEVER: Duration = Duration::from_secs(u32::MAX as u64);

type Wakers = SmallVec<[Waker; 2]>;

/// The next step of a subscriber.
#[derive(Debug)]
pub(super) enum Next {
    Message(Mark, Content),
    /// The subscriber gets this page until it calls [`Feed::forget`].
    Page(Arc<LogPage>),
    /// The subscriber will be woken.
    Wait,
    /// The same, but the driver must call [`Feed::begin_read`].
    WaitForRead,
    Closed,
}

/// A subscriber that needs a page.
#[derive(Debug)]
struct Request {
    mark: Mark,
    /// True if the request is older than the read in flight.
    precedes_read: bool,
    waker: Waker,
}

/// The methods are grouped into those for subscribers, inputs from the driver, and reads.
#[derive(Debug, Default)]
pub(super) struct Feed {
    /// `None` until the first page has arrived.
    window: Option<Window>,
    /// The end of the log according to the last page.
    head: Option<Mark>,
    /// Batches that do not follow the window yet, by the offset before them.
    early: BTreeMap<u64, Batch>,
    early_bytes: usize,
    /// By subscriber: those that have read everything, those that need a page, and the pages being read.
    idle: BTreeMap<u64, Waker>,
    requests: BTreeMap<u64, Request>,
    answers: BTreeMap<u64, Arc<LogPage>>,
    wakers: Wakers,
    check_at: Duration,
    interval: Duration,
    /// When to stop waiting for the notice that extends the window.
    hole_until: Option<Duration>,
    paused_until: Duration,
    /// The end of the window when the last read began.
    end_at_read: Option<Mark>,
    last_read_was_check: bool,
    /// Requests are served in ascending order from this offset, so that none starves.
    sweep: u64,
    /// The stamp of the log's last edit, according to the last page.
    stamp: u64,
    /// The last offset that notices have reported as edited since the last page's read began, and since the
    /// current one did.
    edited: u64,
    edited_in_read: u64,
    max_age: Duration,
    rules: Rules,
    closed: bool,
    /// True if there has been no notice, page or reason for a check since the last round began.
    is_verified: bool,
}

fn batch_cost(batch: &Batch) -> usize {
    batch.payloads.iter().map(cost).sum()
}

// Subscribers.
impl Feed {
    pub(super) fn new(max_age: Duration, rules: Rules) -> Self {
        Self { max_age: max_age.min(MAX_INTERVAL), interval: MAX_INTERVAL, rules, ..Self::default() }
    }

    fn end(&self) -> Option<Mark> {
        self.window.as_ref().map(Window::end)
    }

    /// Returns the identity that the log's head has if the feed has missed nothing.
    pub(super) fn identity(&self) -> Option<Mark> {
        self.end().map(|end| end.with_stamp(self.stamp))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    pub(super) fn is_following(&self) -> bool {
        self.window.is_some() && !self.closed
    }

    /// Returns the next step of the subscriber `id`, whose cursor is at `mark`.
    pub(super) fn poll(&mut self, id: u64, mark: Mark, waker: &Waker) -> Next {
        if mark.offset < self.edited {
            self.idle.insert(id, waker.clone());
            return if self.closed { Next::Closed } else { Next::Wait };
        }
        if let Some(page) = self.answers.get(&id) {
            return Next::Page(page.clone());
        }
        if let Some((mark, content)) = self.window.as_ref().and_then(|window| window.after(mark)) {
            self.requests.remove(&id);
            return Next::Message(mark, content);
        }
        if self.closed {
            return Next::Closed;
        }
        if let Some(request) = self.requests.get_mut(&id) {
            request.waker.clone_from(waker);
            return Next::Wait;
        }
        if self.end() == Some(mark) || (self.head == Some(mark) && self.is_behind_head()) {
            self.idle.insert(id, waker.clone());
            return Next::Wait;
        }
        self.requests.insert(id, Request { mark, precedes_read: false, waker: waker.clone() });
        Next::WaitForRead
    }

    pub(super) fn forget(&mut self, id: u64) {
        self.idle.remove(&id);
        self.requests.remove(&id);
        self.answers.remove(&id);
    }

    /// Returns the subscribers to wake. Call it after each input.
    pub(super) fn take_wakers(&mut self) -> Wakers {
        std::mem::take(&mut self.wakers)
    }

    pub(super) fn waker_count(&self) -> usize {
        self.wakers.len()
    }

    fn wake_idle(&mut self) {
        if self.idle.len() == 1 {
            // This keeps the map's node, which the subscriber is about to need again.
            return self.wakers.extend(self.idle.pop_first().map(|(_, waker)| waker));
        }
        self.wakers.extend(std::mem::take(&mut self.idle).into_values());
    }
}

// Inputs.
impl Feed {
    /// Schedules checks, because notices may be missing or the log may have been replaced.
    fn disturb(&mut self, now: Duration) {
        self.check(now);
        self.interval = MIN_INTERVAL;
    }

    /// Schedules one check.
    pub(super) fn check(&mut self, now: Duration) {
        self.check_at = self.check_at.min(now);
        self.is_verified = false;
    }

    /// Returns `true` if the round that begins must compare this feed with its log.
    pub(super) fn take_unverified(&mut self) -> bool {
        !std::mem::replace(&mut self.is_verified, true)
    }

    pub(super) fn handle_notice(&mut self, notice: Notice, now: Duration) {
        self.is_verified = false;
        let batch = match notice {
            Notice::Batch(batch) if self.early_bytes < WINDOW_BYTES && !batch.payloads.is_empty() => batch,
            Notice::Batch(batch) if self.end() == Some(batch.previous) => batch,
            Notice::Batch(_) | Notice::Check => return self.disturb(now),
            Notice::Edited { through } => {
                (self.edited, self.edited_in_read) =
                    (self.edited.max(through), self.edited_in_read.max(through));
                return self.disturb(now);
            }
        };
        let before = self.end();
        if let Some(window) = &mut self.window
            && self.early.is_empty()
            && before == Some(batch.previous)
        {
            for payload in batch.payloads {
                let mark = Mark { epoch: batch.epoch, offset: window.end().next() };
                window.push(mark, Content { payload, former: None, is_removed: false }, now);
            }
            return self.settle(before, now);
        }
        self.early_bytes += batch_cost(&batch);
        if let Some(rival) = self.early.insert(batch.previous.offset, batch) {
            self.early_bytes -= batch_cost(&rival);
            self.disturb(now);
        }
        self.settle(before, now);
    }

    /// Drops the messages of the window that are too old to be served.
    pub(super) fn expire(&mut self, now: Duration) {
        self.window.iter_mut().for_each(|window| window.expire(self.max_age, now));
    }

    pub(super) fn close(&mut self) {
        self.closed = true;
        self.wake_idle();
        self.wakers.extend(std::mem::take(&mut self.requests).into_values().map(|request| request.waker));
    }

    fn is_behind_head(&self) -> bool {
        self.head.map(|head| head.offset) > self.end().map(|end| end.offset)
    }

    /// Moves the batches that follow the window into it, and times the remaining hole. `before` is the end of
    /// the window before the current input.
    fn settle(&mut self, before: Option<Mark>, now: Duration) {
        let in_order = !self.rules.breaks(Mutation::ArrivalOrder);
        while let Some(window) = &mut self.window
            && let Some(entry) = self.early.first_entry()
            && (*entry.key() <= window.end().offset || !in_order)
        {
            let (batch, end) = (entry.remove(), window.end());
            self.early_bytes -= batch_cost(&batch);
            let known =
                usize::try_from(end.offset.saturating_sub(batch.previous.offset)).unwrap_or(usize::MAX);
            if known <= batch.payloads.len() && (batch.mark_after(known) == end || !in_order) {
                for (index, payload) in batch.payloads.iter().enumerate().skip(known) {
                    window.push(
                        batch.mark_after(index + 1),
                        Content { payload: payload.clone(), former: None, is_removed: false },
                        now,
                    );
                }
            } else if batch.epoch != end.epoch && !window.contains(batch.end()) {
                // The batch may be from the other side of a split.
                self.disturb(now);
            }
        }
        if self.end() != before {
            self.hole_until = None;
            self.wake_idle();
        }
        match self.is_behind_head() || !self.early.is_empty() {
            true => self.hole_until = self.hole_until.or(Some(now + REORDER_WAIT)),
            false => self.hole_until = None,
        }
    }
}

// Reads.
impl Feed {
    fn next_check(&self) -> Duration {
        let enabled = self.window.is_none() || !self.rules.breaks(Mutation::NoCheck);
        let check_at = if enabled { self.check_at } else { NEVER };
        self.hole_until.map_or(check_at, |hole_until| hole_until.min(check_at))
    }

    /// Returns when to call [`Feed::begin_read`] at the latest, if no read is in flight.
    pub(super) fn poll_timeout(&self, needs_extent: bool) -> Duration {
        let wanted = needs_extent || !self.requests.is_empty();
        if wanted { self.paused_until } else { self.next_check().max(self.paused_until) }
    }

    /// Returns the offset from which to read, if a read is due. `needs_extent` asks for a read of any page.
    pub(super) fn begin_read(&mut self, needs_extent: bool, now: Duration) -> Option<u64> {
        if now < self.poll_timeout(needs_extent) {
            return None;
        }
        (self.end_at_read, self.edited_in_read) = (self.end(), 0);
        self.requests.values_mut().for_each(|request| request.precedes_read = true);
        let wanted = self.requests.values().map(|request| request.mark.next());
        let wanted = wanted.min_by_key(|offset| offset.wrapping_sub(self.sweep));
        // Checks and requests take turns.
        self.last_read_was_check =
            wanted.is_none() || (self.next_check() <= now && !self.last_read_was_check);
        if !self.last_read_was_check {
            return wanted;
        }
        if self.check_at <= now {
            self.check_at = if self.interval < MAX_INTERVAL { now + self.interval } else { NEVER };
            self.interval = (self.interval * 4).min(MAX_INTERVAL);
        }
        // These batches are committed, so the page covers them unless they are from another log.
        (self.early, self.early_bytes, self.hole_until) = (BTreeMap::new(), 0, None);
        self.expire(now);
        Some(self.end().map_or(u64::MAX, Mark::next))
    }

    pub(super) fn handle_failed_read(&mut self, now: Duration) {
        self.paused_until = now + MIN_INTERVAL;
        self.disturb(now);
    }

    pub(super) fn handle_page(&mut self, page: &Arc<LogPage>, now: Duration) {
        let before = self.end();
        self.is_verified = false;
        self.drop_edited(page, now);
        self.extend_window(page, now);
        if self.head.replace(page.extent.end()) != self.head {
            self.wake_idle();
        }
        self.settle(before, now);
        if !self.last_read_was_check {
            self.sweep = page.start.saturating_add(page.payloads.len() as u64);
        } else if self.is_behind_head() {
            self.hole_until = Some(now);
        }
        self.requests.retain(|id, request| {
            let served = match judge(page, request.mark) {
                Verdict::Message(..) => true,
                Verdict::End | Verdict::Trimmed(_) | Verdict::Lost => request.precedes_read,
                Verdict::Elsewhere => false,
            };
            if served {
                self.answers.insert(*id, page.clone());
                self.wakers.push(request.waker.clone());
            }
            !served
        });
    }

    /// Drops the buffers if the log has been edited since they were filled.
    fn drop_edited(&mut self, page: &LogPage, now: Duration) {
        let stamp = page.edits().map_or(0, |edits| edits.stamp);
        let is_new = std::mem::replace(&mut self.stamp, stamp) != stamp;
        let was_announced = std::mem::replace(&mut self.edited, self.edited_in_read) > 0;
        if !is_new && !was_announced {
            return;
        }
        self.wake_idle();
        if self.end() != self.end_at_read {
            // The window may be newer than the page, at whose end it restarts.
            self.disturb(now);
        }
        if !self.rules.breaks(Mutation::KeepBuffers) {
            self.window = None;
            self.answers.clear();
        }
    }

    fn extend_window(&mut self, page: &LogPage, now: Duration) {
        let unmoved = self.end() == self.end_at_read;
        let window = self.window.get_or_insert_with(|| Window::new(page.extent.end()));
        match judge(page, window.end()) {
            Verdict::Trimmed(mark) => *window = Window::new(mark),
            Verdict::Lost if unmoved => *window = Window::new(page.extent.end()),
            // Otherwise the window may just be newer than the page.
            Verdict::Lost | Verdict::Message(..) | Verdict::End | Verdict::Elsewhere => {}
        }
        while let Verdict::Message(mark, payload) = judge(page, window.end())
            && mark != window.end()
        {
            window.push(mark, Content::in_page(page, mark, payload), now);
        }
    }
}
