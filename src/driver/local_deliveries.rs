//! The deliveries of one publisher's broadcasts to this node's members that had to be queued.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;

/// The signals for the ends of the deliveries, from the oldest unfinished one on.
#[derive(Default)]
pub(super) struct LocalDeliveries {
    signals: VecDeque<oneshot::Receiver<()>>,
    was_interrupted: bool,
}

impl LocalDeliveries {
    pub(super) fn is_empty(&self) -> bool {
        self.signals.is_empty()
    }

    /// True if [`LocalDeliveries::poll_at_most`] has found a delivery that the scope discarded when it stopped.
    pub(super) fn was_interrupted(&self) -> bool {
        self.was_interrupted
    }

    /// Adds a delivery, and forgets the oldest ones if they have succeeded.
    pub(super) fn push(&mut self, delivered: oneshot::Receiver<()>) {
        // A receiver that is not empty has its signal. Unlike `try_recv`, the check leaves it fit to be polled.
        while self.signals.front().is_some_and(|earlier| !earlier.is_empty()) {
            self.signals.pop_front();
        }
        self.signals.push_back(delivered);
    }

    /// Waits until all but the latest `count` deliveries have ended.
    pub(super) fn poll_at_most(&mut self, count: usize, cx: &mut Context<'_>) -> Poll<()> {
        while self.signals.len() > count
            && let Some(oldest) = self.signals.front_mut()
        {
            let result = ready!(Pin::new(oldest).poll(cx));
            self.was_interrupted |= result.is_err();
            self.signals.pop_front();
        }
        Poll::Ready(())
    }
}
