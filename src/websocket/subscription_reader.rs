//! Reads the subscription of a room's dispatcher.
//!
//! The messages of a small room are read on the thread that brings them, as a broadcast's are. That saves waking a
//! task, and lets a publisher's own message share a write with its confirmation. The task does all other work.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::Notify;

use crate::history::{HistoryEvent, HistorySubscription, Position};
use crate::runtime::sync::Mutex;

/// The most deliveries that a waking thread makes itself.
const INLINE_DELIVERIES: usize = 256;
/// The deliveries after which the task yields, about a millisecond of work.
const DELIVERIES_PER_TURN: usize = 8192;

/// The receivers of a subscription's events.
pub(super) trait Audience: Send + Sync + 'static {
    fn len(&self) -> usize;

    fn deliver(&self, event: &HistoryEvent);

    /// The subscription has reached `position` by skipping removed messages.
    fn skip_to(&self, position: Position);
}

struct Reader<A> {
    audience: A,
    slot: Mutex<Slot>,
    /// Wakes the task.
    has_work: Notify,
}

struct Slot {
    /// `None` while a thread reads it. The encoder runs meanwhile, so that thread holds no lock.
    subscription: Option<Box<HistorySubscription>>,
    /// True if another thread has found no subscription.
    is_missed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The waker is called when there is another event.
    Waiting,
    HasMore,
    Ended,
}

/// Passes the events of `subscription` to `audience` until it ends.
pub(super) async fn run(subscription: Box<HistorySubscription>, audience: impl Audience) {
    let slot = Mutex::new(Slot { subscription: Some(subscription), is_missed: false });
    let reader = Arc::new(Reader { audience, slot, has_work: Notify::new() });
    let waker = Waker::from(Arc::new(ReadOnWake(Arc::downgrade(&reader))));
    loop {
        match reader.read(&waker, DELIVERIES_PER_TURN) {
            Progress::Waiting => reader.has_work.notified().await,
            Progress::HasMore => tokio::task::yield_now().await,
            Progress::Ended => return,
        }
    }
}

impl<A: Audience> Reader<A> {
    /// Delivers events until there are none, or about `budget` deliveries have been made.
    fn read(&self, waker: &Waker, budget: usize) -> Progress {
        let mut slot = self.slot.lock();
        slot.is_missed = slot.subscription.is_none();
        let Some(mut subscription) = slot.subscription.take() else { return Progress::Waiting };
        drop(slot);

        let mut deliveries = 0;
        let progress = loop {
            if deliveries >= budget {
                break Progress::HasMore;
            }
            let position = subscription.position();
            match subscription.poll_event(&mut Context::from_waker(waker)) {
                Poll::Ready(Some(event)) => self.audience.deliver(&event),
                Poll::Ready(None) => break Progress::Ended,
                Poll::Pending if subscription.position() == position => break Progress::Waiting,
                Poll::Pending => self.audience.skip_to(subscription.position()),
            }
            deliveries += self.audience.len().max(1);
        };

        let mut slot = self.slot.lock();
        slot.subscription = Some(subscription);
        if slot.is_missed && progress == Progress::Waiting { Progress::HasMore } else { progress }
    }
}

/// The subscription keeps its waker, so that must not keep the subscription.
struct ReadOnWake<A>(Weak<Reader<A>>);

impl<A: Audience> Wake for ReadOnWake<A> {
    fn wake(self: Arc<Self>) {
        let Some(reader) = self.0.upgrade() else { return };
        let is_small = reader.audience.len() < INLINE_DELIVERIES;
        if !is_small || reader.read(&Waker::from(self), INLINE_DELIVERIES) != Progress::Waiting {
            reader.has_work.notify_one();
        }
    }
}
