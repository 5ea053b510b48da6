//! The queue of a shard's outputs. Every message passes through it, and is adapted to its receiver on the way; see
//! [`clocks`](super::clocks).

use std::collections::VecDeque;
use std::time::Duration;

use super::clocks::{ClockMessage, Clocks, micros};
use super::effect::CacheEffect;
use super::tagged::{Message, Output};
use crate::node::hashing::shrink_queue;
use crate::transport::Lane;
use crate::types::Peer;

/// The outputs that the driver has not polled, in order.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    outputs: VecDeque<Output>,
    clocks: Clocks,
    /// The time at which deadlines are translated.
    now: Duration,
    /// Set when a [`CacheEffect::Changed`] is due at the end of the current input.
    changed: bool,
}

impl Outbox {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.outputs.len()
    }

    pub(super) fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// Sets the time at which the deadlines in the following messages are translated to their receivers' clocks.
    #[inline]
    pub(super) fn set_time(&mut self, now: Duration) {
        self.now = now;
    }

    #[inline]
    pub(super) fn push(&mut self, effect: CacheEffect) {
        self.outputs.push_back(Output::Effect(effect));
    }

    /// Sends a message, with its deadlines on the receiver's clock.
    #[inline(always)]
    pub(super) fn send(&mut self, to: Peer, lane: Lane, message: impl Into<Message>) {
        // A message is large, so it is moved only once and then changed in place.
        self.outputs.push_back(Output::Send { to, lane, message: message.into() });
        self.clocks.adapt_last_message(&mut self.outputs, self.now);
    }

    /// Notes that the status or the readiness may have changed.
    pub(super) fn mark_changed(&mut self) {
        self.changed = true;
    }

    /// Ends an input: emits one [`CacheEffect::Changed`] for all changes that it has marked.
    #[inline]
    pub(super) fn flush_changed(&mut self) {
        if !std::mem::take(&mut self.changed) {
            return;
        }
        let is_queued = matches!(self.outputs.back(), Some(Output::Effect(CacheEffect::Changed)));
        if !is_queued {
            self.push(CacheEffect::Changed);
        }
    }

    /// Starts to track the clock of a peer, before any message needs it.
    pub(super) fn track_clock(&mut self, peer: &Peer, now: Duration) {
        self.clocks.track(peer);
        self.clocks.ask(peer, &mut self.outputs, now);
    }

    /// Answers a peer's request for this node's time, or records the peer's time and sends the messages that have
    /// waited for it.
    pub(super) fn handle_clock(&mut self, from: &Peer, message: ClockMessage, now: Duration) {
        match message {
            ClockMessage::Ask { asked } => {
                let message = Message::Clock(ClockMessage::Tell { asked, time: micros(now) });
                self.outputs.push_back(Output::Send { to: from.clone(), lane: Lane::Control, message });
            }
            ClockMessage::Tell { asked, time } => {
                let Some(held) = self.clocks.handle_tell(from, asked, time, now) else { return };
                for (lane, message) in held {
                    self.send(from.clone(), lane, message);
                }
                self.clocks.ask(from, &mut self.outputs, now);
            }
        }
    }

    /// Drops the estimate of a peer's clock, and the messages that wait for it.
    pub(super) fn forget_clock(&mut self, peer: &Peer) {
        self.clocks.forget(peer);
    }

    pub(super) fn forget_all_clocks(&mut self) {
        self.clocks = Clocks::default();
    }

    /// Passes each output to `visit` in place, and then drops them all.
    #[inline]
    pub(super) fn drain(&mut self, mut visit: impl FnMut(&mut Output)) {
        for output in &mut self.outputs {
            visit(output);
        }
        // This also moves the ring buffer's head back to its start, so that the next output goes to memory that is
        // still in the CPU cache.
        self.outputs.clear();
        shrink_queue(&mut self.outputs);
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn pop(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }
}
