//! The queue between the relay and the transport, for the data frames of one session.
//!
//! The relay numbers a frame and pushes it under its node-wide lock. The same thread flushes the queue once it has
//! released that lock, so encoding, copying and the transport hold up only the threads that send to the same peer.
//!
//! # Invariants
//! * Frames reach the transport in the order of their pushes, and none does after [`FlushQueue::end`].
//! * A push never waits for a flush.
//! * The relay counts a queued frame as unacknowledged, so its limits on unacknowledged data bound the queue in bytes.

use std::collections::VecDeque;

use crate::node::relay::Sent;
use crate::runtime::sync::Lock;

/// The most frames between two flushes. It bounds the time for which one input holds the relay's lock.
const MAX_PUSHED: usize = 256;

pub(super) struct FlushQueue<T> {
    back: Lock<Back<T>>,
    /// The frames that are being sent, or that the transport has refused. Locked first, for a whole flush.
    front: Lock<VecDeque<T>>,
}

/// The side of the queue that takes pushes.
struct Back<T> {
    frames: VecDeque<T>,
    /// True while the transport refuses the oldest frame.
    blocked: bool,
    /// True if a push has failed since the last [`Flushed::Reopened`].
    refused: bool,
    ended: bool,
}

/// The result of [`FlushQueue::flush`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flushed {
    Done,
    /// Like `Done`, and the pushes that have failed should be repeated.
    Reopened,
    /// Frames remain, and need another flush.
    Blocked,
}

impl<T> FlushQueue<T> {
    pub(super) fn new() -> Self {
        let back = Back { frames: VecDeque::new(), blocked: false, refused: false, ended: false };
        Self { back: Lock::new(back), front: Lock::new(VecDeque::new()) }
    }

    /// Queues a frame if there is capacity. A flush must follow in either case.
    #[inline]
    pub(super) fn push(&self, frame: impl FnOnce() -> T) -> Sent {
        self.back.with(|back| {
            if back.ended {
                return Sent::NoLink;
            }
            if back.blocked || back.frames.len() >= MAX_PUSHED {
                back.refused = true;
                return Sent::Busy;
            }
            back.frames.push_back(frame());
            Sent::Accepted
        })
    }

    /// Passes the frames that have been pushed so far to `send`, until it returns `false`.
    #[inline]
    pub(super) fn flush(&self, mut send: impl FnMut(&T) -> bool) -> Flushed {
        self.front.with(|front| {
            let mut send_all = |front: &mut VecDeque<T>| {
                let sent = front.iter().take_while(|frame| send(frame)).count();
                if sent == front.len() {
                    front.clear()
                } else {
                    drop(front.drain(..sent))
                }
                front.is_empty()
            };
            if !front.is_empty() && !send_all(front) {
                return Flushed::Blocked;
            }
            let refused = self.back.with(|back| {
                std::mem::swap(front, &mut back.frames);
                back.blocked = false;
                std::mem::take(&mut back.refused)
            });
            if !send_all(front) {
                self.back.with(|back| {
                    back.blocked = true;
                    back.refused = true;
                });
                return Flushed::Blocked;
            }
            if refused { Flushed::Reopened } else { Flushed::Done }
        })
    }

    /// Frees the memory of past bursts.
    pub(super) fn shrink(&self) {
        self.front.with(|front| front.shrink_to(4));
        self.back.with(|back| back.frames.shrink_to(4));
    }

    /// Waits for a running flush, drops the queued frames and refuses further ones. The session has ended, so they are
    /// lost like those in flight.
    pub(super) fn end(&self) {
        let dropped = self.front.with(|front| {
            self.back.with(|back| {
                back.ended = true;
                (std::mem::take(front), std::mem::take(&mut back.frames))
            })
        });
        drop(dropped);
    }
}

#[cfg(all(test, muster_loom))]
mod tests {
    mod interleavings;
}
