//! The state that all subscribers of one group on one node share. Sans-IO.
//!
//! Notices extend a [`Window`]. A subscriber whose mark is outside it waits for a page. One read is in flight
//! at a time, and its page goes to every subscriber that it serves.
//!
//! The feed *checks* the log, by reading on from the end of the window,
//! * when a hole has been open for longer than notices need to arrive in order,
//! * when a [round](super::rounds) finds that the log differs, and
//! * after a [disturbance](Feed::disturb) of its own, and then at growing intervals below [`MAX_INTERVAL`]. The repeats
//!   find an append that was still in flight, and the result of a merge.
//!
//! # Invariants
//! * The feed raises no `Reset`. If the log does not continue the window, the window restarts, and each subscriber
//!   learns from a page whether its own mark is still valid.
//! * A page proves a mark lost or trimmed only if its read began after the mark was known here.
//! * The feed holds every buffered message, and drops them all when a page shows a new edit or channel epoch. From the notice of
//!   an edit until that page, it serves no subscriber that has yet to pass the edited offset.

mod early;
mod schedule;
mod subscribers;

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::cursor::{Verdict, judge};
use super::interval::MAX_INTERVAL;
use super::notice::{Batch, Notice};
use super::rules::{Mutation, Rules};
use super::window::Window;

use crate::cache::logs::{Channel, Content, Mark, Page, Query};
use early::EarlyBatches;
use schedule::Schedule;
use subscribers::{Subscribers, Wakers};

/// The interval between the first two checks after a disturbance, and the pause after a failed read.
pub(super) const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// The time of a read that nothing has scheduled.
pub(super) const NEVER: Duration = Duration::from_secs(u32::MAX as u64);

/// The next step of a subscriber.
#[derive(Debug)]
pub(super) enum Next {
    /// The next mark, its message unless that has been removed, and the channel epoch.
    Message(Mark, Option<Content>, Option<u64>),
    /// The subscriber gets this page until it calls [`Feed::forget`].
    Page(Arc<Page>),
    /// The subscriber will be woken.
    Wait,
    /// The subscriber will be woken, but the driver must first call [`Feed::begin_read`].
    WaitForRead,
    Closed,
}

/// The methods are grouped into those for subscribers, inputs from the driver, and reads.
#[derive(Debug)]
pub(super) struct Feed {
    /// `None` until the first page has arrived.
    window: Option<Window>,
    /// The offset from which that page is read.
    first_read: u64,
    /// The end of the log according to the last page.
    head: Option<Mark>,
    early: EarlyBatches,
    subscribers: Subscribers,
    schedule: Schedule,
    /// The end of the window when the last read began.
    end_at_read: Option<Mark>,
    last_read_was_check: bool,
    /// The stamp of the log's last edit, according to the last page.
    stamp: u64,
    /// The channel epoch of the last page, and the highest floor that is known under it. `None` for a log in records.
    channel: Option<Channel>,
    /// The highest offset that a notice has reported as edited since the read of the last page began, or 0.
    edited: u64,
    /// The same since the read in flight began. That read's page may not show those edits.
    edited_in_read: u64,
    /// The time for which a message stays in the window.
    max_age: Duration,
    rules: Rules,
    closed: bool,
    /// True if there has been no notice, page or reason for a check since the last round began.
    is_verified: bool,
}

// Subscribers.
impl Feed {
    pub(super) fn new(max_age: Duration, rules: Rules) -> Self {
        Self {
            window: None,
            first_read: Query::END,
            head: None,
            early: EarlyBatches::default(),
            subscribers: Subscribers::default(),
            schedule: Schedule::new(),
            end_at_read: None,
            last_read_was_check: false,
            stamp: 0,
            channel: None,
            edited: 0,
            edited_in_read: 0,
            max_age: max_age.min(MAX_INTERVAL),
            rules,
            closed: false,
            is_verified: false,
        }
    }

    pub(super) fn end(&self) -> Option<Mark> {
        self.window.as_ref().map(Window::end)
    }

    /// Returns the end of the window combined with the last edit's stamp. A round compares it with the same value of
    /// the log, which is equal if the feed has missed nothing. `None` before the first page.
    pub(super) fn identity(&self) -> Option<Mark> {
        self.end().map(|end| end.with_stamp(self.stamp ^ self.channel_epoch().unwrap_or(0)))
    }

    pub(super) fn channel_epoch(&self) -> Option<u64> {
        self.channel.map(|channel| channel.epoch)
    }

    /// Returns the window's mark with the offset of `claimed`, if that has the feed's channel epoch.
    #[cfg(feature = "centrifuge")]
    pub(super) fn locate(&self, claimed: Mark) -> Option<Mark> {
        let window = self.window.as_ref().filter(|_| self.channel_epoch() == Some(claimed.epoch))?;
        window.mark_through(claimed.offset).filter(|mark| mark.offset == claimed.offset)
    }

    /// Returns where a subscriber that resumes from `mark` must continue, if the window has messages after it that the
    /// log has trimmed. Those are only for the subscribers that were following when they arrived.
    pub(super) fn trimmed_after(&self, mark: Mark) -> Option<Mark> {
        let window = self.window.as_ref().filter(|window| window.contains(mark))?;
        window.mark_through(self.channel?.floor).filter(|floor| floor.offset > mark.offset)
    }

    /// Returns the memory of the buffered messages.
    pub(super) fn heap_bytes(&self) -> usize {
        let window_bytes = self.window.as_ref().map_or(0, Window::heap_bytes);
        window_bytes + self.early.heap_bytes() + self.subscribers.page_bytes()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Returns `true` if the feed has read its log at least once and is not closed.
    pub(super) fn is_following(&self) -> bool {
        self.window.is_some() && !self.closed
    }

    /// Makes the first read fetch the messages from this offset on, which a new subscriber is about to need.
    pub(super) fn expect_subscriber(&mut self, from: u64) {
        self.first_read = from;
    }

    /// Returns `true` if a subscriber at `mark` has had every message that the feed knows of.
    pub(super) fn is_up_to_date(&self, mark: Mark) -> bool {
        mark.offset >= self.edited
            && (self.end() == Some(mark) || (self.head == Some(mark) && self.is_behind_head()))
    }

    /// Returns the next step of the subscriber `id`, whose cursor is at `mark`.
    pub(super) fn poll(&mut self, id: u64, mark: Mark, waker: &Waker) -> Next {
        if mark.offset < self.edited {
            // The buffers may still hold a removed message ahead of this subscriber.
            self.subscribers.set_idle(id, waker);
            return if self.closed { Next::Closed } else { Next::Wait };
        }
        if let Some(page) = self.subscribers.page_of(id) {
            return Next::Page(page.clone());
        }
        if let Some((mark, content)) = self.window.as_ref().and_then(|window| window.after(mark)) {
            self.subscribers.cancel_request(id);
            return Next::Message(mark, content, self.channel_epoch());
        }
        if self.closed {
            return Next::Closed;
        }
        if self.subscribers.renew_request(id, waker) {
            return Next::Wait;
        }
        if self.is_up_to_date(mark) {
            self.subscribers.set_idle(id, waker);
            return Next::Wait;
        }
        self.subscribers.request(id, mark, waker);
        Next::WaitForRead
    }

    /// Drops the subscriber's page, request and waker, because it has used up the page or has ended.
    pub(super) fn forget(&mut self, id: u64) {
        self.subscribers.forget(id);
    }

    /// Returns the subscribers to wake. Call it after each input.
    pub(super) fn take_wakers(&mut self) -> Wakers {
        self.subscribers.take_wakers()
    }

    pub(super) fn waker_count(&self) -> usize {
        self.subscribers.waker_count()
    }
}

// Inputs.
impl Feed {
    /// Schedules checks, because notices may be missing or the log may have been replaced.
    fn disturb(&mut self, now: Duration) {
        self.check(now);
        self.schedule.repeat_checks();
    }

    /// Schedules one check.
    pub(super) fn check(&mut self, now: Duration) {
        self.schedule.check_now(now);
        self.is_verified = false;
    }

    /// Returns `true` if the round that begins must compare this feed with its log.
    pub(super) fn take_unverified(&mut self) -> bool {
        let is_unverified = !self.is_verified;
        self.is_verified = true;
        is_unverified
    }

    /// Adds a batch to the window, or holds it back until the earlier messages arrive. Schedules checks for any other
    /// notice, and for a batch that cannot be held.
    pub(super) fn handle_notice(&mut self, notice: Notice, now: Duration) {
        self.is_verified = false;
        let batch = match notice {
            Notice::Batch(batch) if !self.early.is_full() && !batch.payloads.is_empty() => batch,
            Notice::Batch(batch) if self.end() == Some(batch.previous) => batch,
            Notice::Batch(_) | Notice::Check => return self.disturb(now),
            Notice::Edited { through } => {
                self.edited = self.edited.max(through);
                self.edited_in_read = self.edited_in_read.max(through);
                return self.disturb(now);
            }
        };
        let before = self.end();
        if let Some(window) = &mut self.window
            && self.early.is_empty()
            && before == Some(batch.previous)
            && is_of_channel(&batch, self.channel)
        {
            push_batch(window, &mut self.channel, batch, 0, now);
            return self.take_early(before, now);
        }
        let has_rival = self.early.insert(batch);
        if has_rival {
            // Two batches begin at one offset, so they may be from different sides of a split.
            self.disturb(now);
        }
        self.take_early(before, now);
    }

    /// Drops the messages of the window that are too old to be served.
    pub(super) fn expire(&mut self, now: Duration) {
        if let Some(window) = &mut self.window {
            window.expire(self.max_age, now);
        }
    }

    /// Drops buffered messages until they take at most `max_bytes`. The window yields first, because the subscribers
    /// have usually read it.
    pub(super) fn shrink_to(&mut self, max_bytes: usize, now: Duration) {
        if self.subscribers.page_bytes() + self.early.heap_bytes() > max_bytes {
            self.subscribers.drop_pages();
        }
        if self.early.heap_bytes() > max_bytes {
            self.early.clear();
            self.check(now);
        }
        if let Some(window) = &mut self.window {
            window.shrink_to(max_bytes - self.subscribers.page_bytes() - self.early.heap_bytes());
        }
    }

    pub(super) fn close(&mut self) {
        self.closed = true;
        self.subscribers.wake_all();
    }

    /// Returns `true` if the last page has shown that the log continues beyond the window.
    fn is_behind_head(&self) -> bool {
        self.head.map(|head| head.offset) > self.end().map(|end| end.offset)
    }

    /// Moves the batches that follow the window into it, and times the remaining hole. `before` is the end of
    /// the window before the current input.
    fn take_early(&mut self, before: Option<Mark>, now: Duration) {
        let ignores_order = self.rules.breaks(Mutation::ArrivalOrder);
        while let Some(window) = &mut self.window
            && !self.early.is_empty()
        {
            let end = window.end();
            let limit = if ignores_order { u64::MAX } else { end.offset };
            let Some(batch) = self.early.pop_adjoining(limit) else { break };
            // The number of the batch's messages that the window already has.
            let known =
                usize::try_from(end.offset.saturating_sub(batch.previous.offset)).unwrap_or(usize::MAX);
            let is_ours = is_of_channel(&batch, self.channel);
            if is_ours && known <= batch.payloads.len() && (batch.mark_after(known) == end || ignores_order) {
                push_batch(window, &mut self.channel, batch, known, now);
            } else if !is_ours || (batch.epoch != end.epoch && !window.contains(batch.end())) {
                // The batch may be from the other side of a split.
                self.disturb(now);
            }
        }
        if self.end() != before {
            self.schedule.close_hole();
            self.subscribers.wake_idle();
        }
        if self.is_behind_head() || !self.early.is_empty() {
            self.schedule.open_hole(now);
        } else {
            self.schedule.close_hole();
        }
    }
}

// Reads.
impl Feed {
    fn next_check(&self) -> Duration {
        if self.rules.breaks(Mutation::NoCheck) && self.window.is_some() {
            return self.schedule.hole_deadline();
        }
        self.schedule.next_check()
    }

    /// Returns when to call [`Feed::begin_read`] at the latest, if no read is in flight.
    pub(super) fn poll_timeout(&self, needs_extent: bool) -> Duration {
        let is_wanted = needs_extent || self.subscribers.has_requests();
        let paused_until = self.schedule.paused_until();
        if is_wanted { paused_until } else { self.next_check().max(paused_until) }
    }

    /// Returns the offset from which to read, if a read is due. `needs_extent` asks for a read of any page, because a
    /// new subscriber needs the log's current range of offsets.
    pub(super) fn begin_read(&mut self, needs_extent: bool, now: Duration) -> Option<u64> {
        if now < self.poll_timeout(needs_extent) {
            return None;
        }
        self.end_at_read = self.end();
        self.edited_in_read = 0;
        let wanted = self.subscribers.begin_read();
        // Checks alternate with the subscribers' requests for pages, so that neither starves.
        self.last_read_was_check =
            wanted.is_none() || (self.next_check() <= now && !self.last_read_was_check);
        if !self.last_read_was_check {
            return wanted;
        }
        self.schedule.begin_check(now);
        // The early batches are committed, so the page covers them unless they are from another log.
        self.early.clear();
        self.expire(now);
        Some(self.end().map_or(self.first_read, Mark::next))
    }

    pub(super) fn handle_failed_read(&mut self, now: Duration) {
        self.schedule.pause(now);
        self.disturb(now);
    }

    /// Handles the result of the read in flight: updates the window, and hands the page to the subscribers that it
    /// answers.
    pub(super) fn handle_page(&mut self, page: &Arc<Page>, now: Duration) {
        let before = self.end();
        self.is_verified = false;
        self.drop_edited(page, now);
        self.extend_window(page, now);
        let head = Some(page.extent.end());
        if head != self.head {
            self.head = head;
            self.subscribers.wake_idle();
        }
        self.take_early(before, now);
        if !self.last_read_was_check {
            self.subscribers.sweep_past(page);
        } else if self.is_behind_head() {
            self.schedule.fill_hole_now(now);
        }
        self.subscribers.serve(page);
    }

    /// Drops the buffers if the log has been edited since they were filled, or has another channel epoch.
    fn drop_edited(&mut self, page: &Page, now: Duration) {
        let is_new = page.stamp != self.stamp || page.channel_epoch != self.channel_epoch();
        let known_floor = self.channel.filter(|_| !is_new).map_or(0, |channel| channel.floor);
        self.channel =
            page.channel_epoch.map(|epoch| Channel { epoch, floor: page.extent.floor.max(known_floor) });
        let was_announced = self.edited > 0;
        self.stamp = page.stamp;
        self.edited = self.edited_in_read;
        if !is_new && !was_announced {
            return;
        }
        self.subscribers.wake_idle();
        if self.end() != self.end_at_read {
            // Notices have extended the window during the read, so it may hold messages that the page lacks. They
            // are dropped with the window below, and only another read brings them back.
            self.disturb(now);
        }
        if !self.rules.breaks(Mutation::KeepBuffers) {
            self.window = None;
            self.subscribers.drop_pages();
        }
    }

    /// Adds the page's messages that adjoin the window. Restarts the window if the log no longer continues it.
    fn extend_window(&mut self, page: &Page, now: Duration) {
        let unmoved = self.end() == self.end_at_read;
        let window = self.window.get_or_insert_with(|| Window::new(page.extent.end()));
        match judge(page, window.end()) {
            Verdict::Trimmed(mark) => *window = Window::new(mark),
            Verdict::Lost if unmoved => *window = Window::new(page.extent.end()),
            // A window that has moved during the read may just be newer than the page, so it is not lost.
            Verdict::Lost | Verdict::Next(..) | Verdict::End | Verdict::Elsewhere => {}
        }
        while let Verdict::Next(mark, content) = judge(page, window.end()) {
            window.push(mark, content.cloned(), now);
        }
        // The subscribers of a group tend to resume together, and from the same place.
        window.fill_from(page, now);
    }
}

fn is_of_channel(batch: &Batch, channel: Option<Channel>) -> bool {
    batch.channel().map(|theirs| theirs.epoch) == channel.map(|ours| ours.epoch)
}

/// Adds the messages of `batch` to `window`, which already has the first `known` of them.
fn push_batch(window: &mut Window, channel: &mut Option<Channel>, batch: Batch, known: usize, now: Duration) {
    if let Some((channel, theirs)) = channel.as_mut().zip(batch.channel()) {
        channel.floor = channel.floor.max(theirs.floor);
    }
    let epoch = batch.epoch;
    let mut mark = batch.mark_after(known);
    for (payload, headers) in batch.into_messages().skip(known) {
        mark = Mark { epoch, offset: mark.next() };
        window.push(mark, Some(Content { payload, headers, former: None }), now);
    }
}
