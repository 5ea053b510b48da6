//! Decides when a client's socket is written to, and with which frames.
//!
//! ```text
//!            new frame            writer's turn              all written
//!   Idle ───────────────▶ Ready ────────────────▶ Writing ──────────────▶ Idle
//!                          ▲ │ written to recently   │ │ more is queued
//!                          │ ▼                       │ └──────────────▶ Ready
//!                        Resting                     ▼ the socket is full
//!                                                 Blocked ── writable ──▶ Ready
//! ```
//!
//! A client is in its writer's list exactly while it is `Ready`. It is *slow* from a blocked write until its queue is
//! next empty. Only a slow client's frames are limited, so a burst that outruns the writer costs no message.
//!
//! The frames of a pending write can no longer be replaced or discarded; see [`Head`]. So a write that is likely to be
//! pending is short: a partial write is followed by a single frame, and a slow client is offered no more than its socket
//! has taken since it was full.

use std::time::Duration;

use super::accounts::Account;
use super::batch::{Batch, Head, MAX_WRITE_BYTES};
use super::pings::Pings;
use super::queue::Queue;
use super::{Close, Encoded};
use crate::node::Time;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Schedule {
    #[default]
    Idle,
    Ready,
    /// Waits for the end of the write interval.
    Resting,
    /// `is_woken` is true if the socket has become writable during the write.
    Writing {
        is_woken: bool,
    },
    Blocked,
}

/// How a client has come to the writer's turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listed {
    /// It has had a frame to write since about this time.
    Since(Time),
    /// It has waited as [`Turn::Rest`] has asked.
    AfterRest,
}

/// The writer's next step for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// Write the batch, and report the result.
    Write,
    /// Come back at this time.
    Rest(Time),
    Skip,
}

/// The result of one write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Written {
    pub(crate) bytes: usize,
    /// True if the stream has returned `Pending` from the write or from the flush after it.
    pub(crate) is_blocked: bool,
}

/// The progress of the close frame.
#[derive(Debug, Default)]
enum CloseFrame {
    #[default]
    None,
    /// It follows the queue.
    Waiting(Box<Close>),
    /// It is the head, or is being flushed.
    Writing,
    Written,
}

#[derive(Debug, Default)]
pub(super) struct Output {
    pub(super) queue: Queue,
    head: Option<Head>,
    /// The answer to the latest ping. Earlier pings need none (RFC 6455, section 5.5.3).
    pong: Option<Encoded>,
    is_ping_due: bool,
    /// Replaces the plain ping, for a protocol that has pings of its own.
    pub(super) own_ping: Option<Encoded>,
    pings: Pings,
    bytes_since_blocked: usize,
    close: CloseFrame,
    schedule: Schedule,
    /// True if a frame must not wait for the end of the write interval.
    is_urgent: bool,
    /// True if the write in progress has no frame but the handler's urgent ones. Such a write delays no later one.
    is_only_replying: bool,
    is_slow: bool,
    next_write_at: Time,
    /// Set while the socket is full: the time of its last progress, or of the client's last answer to a ping.
    blocked_since: Option<Time>,
    /// True if the client must be added to its writer's list.
    needs_writer: bool,
}

impl Output {
    pub(super) fn is_slow(&self) -> bool {
        self.is_slow
    }

    pub(super) fn blocked_since(&self) -> Option<Time> {
        self.blocked_since
    }

    pub(super) fn has_written_close(&self) -> bool {
        matches!(self.close, CloseFrame::Written)
    }

    /// Returns the number of pings that have been written, or are being written.
    pub(super) fn pings(&self) -> u64 {
        self.pings.count()
    }

    /// Returns the bytes of all frames that wait.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.queue.balances().total() + self.head.as_ref().map_or(0, Head::heap_bytes)
    }

    /// The client has read another ping. Linux reports a full socket as writable only once a third of its buffer is free,
    /// which can take a steady reader minutes.
    pub(super) fn handle_pong(&mut self, now: Time) {
        if let Some(since) = &mut self.blocked_since {
            *since = now;
        }
    }

    /// Schedules a write for a frame that was added to the queue.
    pub(super) fn schedule(&mut self) {
        match self.schedule {
            Schedule::Idle => self.set_ready(),
            Schedule::Resting if self.is_due_at_once() => self.set_ready(),
            Schedule::Ready | Schedule::Resting | Schedule::Writing { .. } | Schedule::Blocked => {}
        }
    }

    /// Schedules a write that does not wait for the end of the write interval.
    pub(super) fn schedule_at_once(&mut self) {
        self.is_urgent = true;
        self.schedule();
    }

    pub(super) fn ping(&mut self) {
        self.is_ping_due = true;
        self.schedule();
    }

    pub(super) fn pong(&mut self, payload: &[u8]) {
        self.pong = Some(Encoded::pong(payload));
        self.schedule_at_once();
    }

    /// Writes the close frame once the queue is empty, and nothing after it.
    pub(super) fn close(&mut self, close: Close) {
        self.close = CloseFrame::Waiting(Box::new(close));
        self.schedule_at_once();
    }

    /// Drops the queued frames. Returns `true` if there were any.
    pub(super) fn discard_queue(&mut self) -> bool {
        let had_frames = !self.queue.is_empty();
        self.queue.clear();
        had_frames
    }

    /// True until the close frame has been offered to the stream.
    pub(super) fn can_change_close(&self) -> bool {
        matches!(self.close, CloseFrame::None | CloseFrame::Waiting(_))
    }

    /// Drops all frames, because the stream has gone.
    pub(super) fn end(&mut self) {
        *self = Self::default();
    }

    pub(super) fn handle_writable(&mut self) {
        match self.schedule {
            Schedule::Blocked => self.set_ready(),
            Schedule::Writing { .. } => self.schedule = Schedule::Writing { is_woken: true },
            Schedule::Idle | Schedule::Ready | Schedule::Resting => {}
        }
    }

    /// Takes the writer's turn.
    pub(super) fn begin_write(&mut self, batch: &mut Batch, listed: Listed) -> Turn {
        match (listed, self.schedule) {
            (Listed::Since(time), Schedule::Ready) if time < self.next_write_at && !self.is_due_at_once() => {
                self.schedule = Schedule::Resting;
                return Turn::Rest(self.next_write_at);
            }
            (Listed::Since(_), Schedule::Ready) | (Listed::AfterRest, Schedule::Resting) => {}
            // An urgent frame can end a rest early. The turn at the end of that rest is then stale.
            _ => return Turn::Skip,
        }
        self.schedule = Schedule::Writing { is_woken: false };
        let balances = self.queue.balances();
        self.is_only_replying = self.is_urgent && balances.total() == balances.of(Account::Sends);
        // A head is written alone, so the frames behind it must follow without a rest.
        self.is_urgent = self.head.is_some();
        if let Some(head) = self.head.take() {
            batch.add_head(head);
        } else {
            batch.close = self.take_close();
            let control = self.take_control_frame();
            batch.begin(control, &mut self.pings);
            let max_bytes =
                if self.is_slow { self.bytes_since_blocked.min(MAX_WRITE_BYTES) } else { MAX_WRITE_BYTES };
            self.queue.pin(|number, content| batch.add(number, content, max_bytes, &mut self.pings));
        }
        batch.is_last = matches!(self.close, CloseFrame::Writing);
        Turn::Write
    }

    /// Ends a [`Turn::Write`]. Returns `true` if a blocked socket has taken bytes, which shows that the client is alive.
    pub(super) fn end_write(
        &mut self,
        batch: &mut Batch,
        written: Written,
        now: Time,
        rest: Duration,
    ) -> bool {
        let (taken_through, head) = batch.finish(written, &mut self.pings);
        let Schedule::Writing { is_woken } = self.schedule else { return false };
        self.queue.unpin(taken_through);
        self.head = head;
        if !self.is_only_replying && !rest.is_zero() {
            self.next_write_at = now + rest;
        }
        let has_progressed = written.bytes > 0 && self.blocked_since.take().is_some();
        if written.is_blocked {
            self.is_slow = true;
            self.bytes_since_blocked = 0;
            self.blocked_since.get_or_insert(now);
            self.schedule = Schedule::Blocked;
            if is_woken {
                self.set_ready();
            }
            return has_progressed;
        }
        self.blocked_since = None;
        self.bytes_since_blocked = self.bytes_since_blocked.saturating_add(written.bytes);
        if self.head.is_none() && matches!(self.close, CloseFrame::Writing) {
            self.close = CloseFrame::Written;
        }
        if self.has_frames() {
            self.is_urgent |= self.head.is_some() || matches!(self.close, CloseFrame::Waiting(_));
            self.set_ready();
        } else {
            self.is_slow = false;
            self.schedule = Schedule::Idle;
        }
        has_progressed
    }

    /// Returns `true` once each time that the client must be added to its writer's list.
    pub(super) fn take_needs_writer(&mut self) -> bool {
        std::mem::take(&mut self.needs_writer)
    }

    fn set_ready(&mut self) {
        self.schedule = Schedule::Ready;
        self.needs_writer = true;
    }

    /// A rest saves writes only if the next one could carry more.
    fn is_due_at_once(&self) -> bool {
        self.is_urgent || self.is_slow || self.queue.balances().total() >= MAX_WRITE_BYTES
    }

    fn has_frames(&self) -> bool {
        match self.close {
            CloseFrame::None => {
                self.head.is_some() || self.pong.is_some() || self.is_ping_due || !self.queue.is_empty()
            }
            CloseFrame::Waiting(_) | CloseFrame::Writing => true,
            CloseFrame::Written => false,
        }
    }

    /// Returns the close frame if it is due. It follows the queue and the pong.
    fn take_close(&mut self) -> Option<Box<Close>> {
        match &self.close {
            CloseFrame::Waiting(close) if self.queue.is_empty() && self.pong.is_none() => {
                let close = close.clone();
                self.close = CloseFrame::Writing;
                Some(close)
            }
            CloseFrame::None | CloseFrame::Waiting(_) | CloseFrame::Writing | CloseFrame::Written => None,
        }
    }

    /// Returns the pong or the ping that is due. Either overtakes the queue.
    fn take_control_frame(&mut self) -> Option<Encoded> {
        if !self.can_change_close() {
            return None;
        }
        let ping = || self.own_ping.clone().unwrap_or_else(Encoded::ping);
        self.pong.take().or_else(|| std::mem::take(&mut self.is_ping_due).then(ping))
    }
}
