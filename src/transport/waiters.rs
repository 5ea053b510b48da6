//! Turns a transport's `try_send` into a `send` that waits for queue capacity.
//!
//! Invariants:
//! * No wake-up is lost: a sender registers for notification before it retries `try_send`.
//! * A sender that waits during one session never sends into the next session with the same peer.

use std::sync::Arc;

use tokio::sync::Notify;

use super::{Frame, SendError};
use crate::runtime::sync::Mutex;
use crate::types::{Peer, VecMap};

/// The senders that wait for capacity, with one notifier per peer.
///
/// A notifier stays in the map until the session ends. If a wake-up removed it, a sender that had just looked
/// it up would wait on a notifier that is never signalled again.
#[derive(Debug, Default)]
pub(crate) struct SendWaiters(Mutex<VecMap<Peer, Arc<Notifier>>>);

#[derive(Debug, Default)]
struct Notifier {
    capacity: Notify,
    /// True once the session has ended. A sender holds this lock while it retries, so the retry cannot land
    /// in the next session with the same peer.
    ended: Mutex<bool>,
}

impl Notifier {
    /// Marks the session as ended, and wakes its waiting senders so that they return `NoLink`.
    fn end(&self) {
        *self.ended.lock() = true;
        self.capacity.notify_waiters();
    }
}

impl SendWaiters {
    fn notifier(&self, peer: &Peer) -> Arc<Notifier> {
        self.0.lock().entry(peer.clone()).or_default().clone()
    }

    /// Wakes the senders that wait for `peer`, because its queue has capacity again.
    pub(crate) fn wake(&self, peer: &Peer) {
        let notifier = self.0.lock().get(peer).cloned();
        if let Some(notifier) = notifier {
            notifier.capacity.notify_waiters();
        }
    }

    /// Ends the session with `peer`: its waiting senders get `NoLink`, even if the peer is up again by the
    /// time they run.
    ///
    /// Call this before the next session accepts frames, and without holding a lock that `try_send` needs.
    pub(crate) fn forget(&self, peer: &Peer) {
        let notifier = self.0.lock().remove(peer);
        if let Some(notifier) = notifier {
            notifier.end();
        }
    }

    /// Ends the sessions with all peers.
    pub(crate) fn close(&self) {
        let notifiers = std::mem::take(&mut *self.0.lock());
        for notifier in notifiers.into_values() {
            notifier.end();
        }
    }

    /// Removes `notifier` after a send found no link, unless another sender uses it. A notifier created after
    /// its session ended would otherwise leak.
    fn remove_if_unused(&self, peer: &Peer, notifier: Arc<Notifier>) {
        let mut notifiers = self.0.lock();
        let registered = notifiers.get(peer).is_some_and(|registered| Arc::ptr_eq(registered, &notifier));
        drop(notifier);
        if registered && notifiers.get(peer).is_some_and(|notifier| Arc::strong_count(notifier) == 1) {
            notifiers.remove(peer);
        }
    }

    /// Retries `try_send` until it returns anything but `Busy`, or the session ends.
    ///
    /// Cancel safe: the frame is accepted only in the poll that completes the future.
    pub(crate) async fn send(
        &self,
        to: &Peer,
        mut frame: Frame,
        try_send: impl Fn(&Peer, Frame) -> Result<(), SendError>,
    ) -> Result<(), SendError> {
        frame = match try_send(to, frame) {
            Err(SendError::Busy(frame)) => frame,
            result => return result,
        };
        let notifier = self.notifier(to);
        let result = loop {
            let mut notified = std::pin::pin!(notifier.capacity.notified());
            notified.as_mut().enable();
            frame = {
                let ended = notifier.ended.lock();
                if *ended {
                    break Err(SendError::NoLink(frame));
                }
                // Capacity may have become available before this sender registered.
                match try_send(to, frame) {
                    Err(SendError::Busy(frame)) => frame,
                    result => break result,
                }
            };
            notified.await;
        };
        if matches!(result, Err(SendError::NoLink(_))) {
            self.remove_if_unused(to, notifier);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::transport::Lane;
    use crate::types::{Incarnation, NodeId};

    fn peer() -> Peer {
        Peer::new(NodeId::new("b").unwrap(), Incarnation::MIN)
    }

    /// A wake-up comes between a sender's lookup and its registration, and other senders use up the capacity.
    /// The next wake-up must still reach that sender.
    #[tokio::test]
    async fn a_notifier_that_fired_before_registration_fires_again() {
        let waiters = SendWaiters::default();
        let notifier = waiters.notifier(&peer());
        waiters.wake(&peer());
        let mut notified = std::pin::pin!(notifier.capacity.notified());
        assert!(!notified.as_mut().enable());
        waiters.wake(&peer());
        assert!(notified.as_mut().enable(), "the second wake-up was lost");
        let mut notified = std::pin::pin!(notifier.capacity.notified());
        notified.as_mut().enable();
        waiters.forget(&peer());
        assert!(notified.as_mut().enable(), "the end of the session woke no waiter");
    }

    /// The peer goes down and comes up again before the waiting sender runs.
    #[tokio::test]
    async fn a_waiting_sender_does_not_send_into_the_next_session() {
        let waiters = SendWaiters::default();
        let full = std::sync::atomic::AtomicBool::new(true);
        let try_send = |_: &Peer, frame: Frame| match full.load(Ordering::SeqCst) {
            true => Err(SendError::Busy(frame)),
            false => Ok(()),
        };
        let to = peer();
        let mut sending = std::pin::pin!(waiters.send(&to, Frame::new(Lane::Data, "", "x"), try_send));
        assert!(futures_util::poll!(&mut sending).is_pending());
        waiters.forget(&to);
        full.store(false, Ordering::SeqCst);
        assert!(matches!(sending.await, Err(SendError::NoLink(_))));
        assert!(waiters.send(&to, Frame::new(Lane::Data, "", "y"), try_send).await.is_ok());
        assert!(waiters.0.lock().is_empty());
    }

    #[tokio::test]
    async fn no_notifier_remains_for_a_peer_that_is_down() {
        let waiters = SendWaiters::default();
        let tries = AtomicUsize::new(0);
        let try_send = |to: &Peer, frame: Frame| match tries.fetch_add(1, Ordering::SeqCst) {
            0 => {
                waiters.forget(to);
                Err(SendError::Busy(frame))
            }
            _ => Err(SendError::NoLink(frame)),
        };
        let sent = waiters.send(&peer(), Frame::new(Lane::Data, "", "x"), try_send).await;
        assert!(matches!(sent, Err(SendError::NoLink(_))));
        assert!(waiters.0.lock().is_empty());
    }
}
