//! Reads the subscription of a room's dispatcher.
//!
//! The messages of a small room are read on the thread that brings them, as a broadcast's are. That saves waking a
//! task, and lets a publisher's own message share a write with its confirmation. A task does all other work, and ends
//! when it has none.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use tokio::runtime::Handle;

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

    /// The subscription has ended. This may be called more than once.
    fn end(&self);
}

/// Passes the events of a subscription to its audience, until this is dropped.
pub(super) struct Reader<A> {
    pub(super) audience: A,
    slot: Mutex<Slot>,
    runtime: Handle,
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

impl<A: Audience> Reader<A> {
    pub(super) fn start(subscription: HistorySubscription, audience: A, runtime: &Handle) -> Arc<Self> {
        let slot = Mutex::new(Slot { subscription: Some(Box::new(subscription)), is_missed: false });
        let reader = Arc::new(Self { audience, slot, runtime: runtime.clone() });
        runtime.spawn(Arc::new(ReadOnWake(Arc::downgrade(&reader))).read_all());
        reader
    }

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

impl<A: Audience> ReadOnWake<A> {
    /// Reads until the subscription has this waker again.
    async fn read_all(self: Arc<Self>) {
        while let Some(reader) = self.0.upgrade() {
            match reader.read(&Waker::from(self.clone()), DELIVERIES_PER_TURN) {
                Progress::Waiting => return,
                Progress::HasMore => drop(reader),
                Progress::Ended => return reader.audience.end(),
            }
            tokio::task::yield_now().await;
        }
    }
}

impl<A: Audience> Wake for ReadOnWake<A> {
    fn wake(self: Arc<Self>) {
        let Some(reader) = self.0.upgrade() else { return };
        let is_small = reader.audience.len() < INLINE_DELIVERIES;
        if !is_small || reader.read(&Waker::from(self.clone()), INLINE_DELIVERIES) != Progress::Waiting {
            reader.runtime.spawn(self.read_all());
        }
    }
}
