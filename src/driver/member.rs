//! A local member: a subscriber together with its id and group.
//!
//! The wrapper isolates user code from the rest of the node. A panic during delivery removes only that
//! member, a panic in the subscriber's destructor is caught, and slow deliveries are counted and logged.

use std::any::Any;
use std::fmt;
use std::hint::black_box;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::Driver;
use super::mailbox::Mailbox;
use super::message::{Delivered, Message, Subscriber};
use super::nesting;
use crate::panics::{Panicked, catch};
use crate::types::{Group, MemberId};

/// A delivery that takes longer is counted and logged: it holds up the thread that brings messages.
pub(crate) const SLOW_DELIVERY: Duration = Duration::from_millis(10);

/// Where messages go.
pub(crate) enum Target {
    /// A subscription of ours: never blocks and never panics, so it is neither timed nor guarded.
    Mailbox(Arc<Mailbox>),
    /// A bounded channel, as most subscribers of users are: here and not behind a pointer, since a large group costs what
    /// its places in memory do.
    Channel(mpsc::Sender<Message>),
    /// Somebody's code.
    User {
        subscriber: Box<dyn Subscriber>,
        /// See [`Subscriber::is_prompt`].
        prompt: bool,
    },
}

impl Target {
    /// Asks the subscriber's code, so it must not be called under a lock.
    pub(crate) fn user(subscriber: impl Subscriber) -> Self {
        if let Some(channel) = (&subscriber as &dyn Any).downcast_ref::<mpsc::Sender<Message>>() {
            return Target::Channel(channel.clone());
        }
        Target::User { prompt: subscriber.is_prompt(), subscriber: Box::new(subscriber) }
    }
}

/// A handle to a member of a group on this node. Cheap to clone.
///
/// [`Muster::local_members`](crate::Muster::local_members) returns these handles for applications that
/// deliver messages themselves.
#[derive(Clone)]
pub struct Member(Arc<Inner>);

struct Inner {
    id: MemberId,
    group: Group,
    /// Tells two memberships of one member in one group apart.
    generation: u64,
    /// `None` while it is dropped.
    target: Option<Target>,
    driver: Weak<Driver>,
}

impl Member {
    pub(crate) fn new(
        id: MemberId,
        group: Group,
        generation: u64,
        target: Option<Target>,
        driver: Weak<Driver>,
    ) -> Self {
        Self(Arc::new(Inner { id, group, generation, target, driver }))
    }

    /// Returns the member's id.
    pub fn id(&self) -> &MemberId {
        &self.0.id
    }

    /// Returns the group that the member joined.
    pub fn group(&self) -> &Group {
        &self.0.group
    }

    /// Delivers `message` to the member's subscriber on the calling thread.
    ///
    /// The member is removed from its group if the subscriber returns [`Delivered::Closed`] or panics. A
    /// panic is caught and reported as `Closed`. This method does not deduplicate messages.
    pub fn deliver(&self, message: &Message) -> Delivered {
        let delivered = nesting::inside(|| self.give(message, &mut None));
        if let Some(driver) = self.0.driver.upgrade() {
            driver.stats.count(delivered, 1);
            self.settle(&driver, delivered);
        }
        // also if the scope is gone: what the subscriber has sent into another one was accepted
        nesting::run_queued();
        delivered
    }

    pub(crate) fn generation(&self) -> u64 {
        self.0.generation
    }

    pub(crate) fn target(&self) -> Option<&Target> {
        self.0.target.as_ref()
    }

    /// Looks at what a delivery will need first. One takes a lock, and no processor reads ahead over that: in a large group
    /// it would wait for the memory of one member after the other.
    #[inline]
    pub(crate) fn prefetch(&self) {
        let seen = match &self.0.target {
            Some(Target::Mailbox(mailbox)) => mailbox.prefetch(),
            Some(Target::Channel(channel)) => channel.capacity(),
            Some(Target::User { .. }) | None => 0,
        };
        black_box(seen);
    }

    /// The delivery itself. `last` is when the previous one ended, so that a row of deliveries reads the clock
    /// once each.
    #[inline]
    pub(crate) fn give(&self, message: &Message, last: &mut Option<Instant>) -> Delivered {
        match &self.0.target {
            Some(Target::Mailbox(mailbox)) => mailbox.deliver(message),
            Some(Target::Channel(channel)) => {
                *last = None;
                self.guarded(channel, message)
            }
            Some(Target::User { subscriber, prompt: false }) => self.timed(&**subscriber, message, last),
            Some(Target::User { subscriber, prompt: true }) => {
                // what came before is not this one's time, nor the next one's
                *last = None;
                self.guarded(&**subscriber, message)
            }
            None => Delivered::Closed,
        }
    }

    // apart, as what follows a panic is: the loop over a group's channels is to stay short
    #[inline(never)]
    fn timed(&self, subscriber: &dyn Subscriber, message: &Message, last: &mut Option<Instant>) -> Delivered {
        let start = last.unwrap_or_else(Instant::now);
        let delivered = self.guarded(subscriber, message);
        let end = Instant::now();
        *last = Some(end);
        let took = end.saturating_duration_since(start);
        if took > SLOW_DELIVERY {
            if let Some(driver) = self.0.driver.upgrade() {
                driver.stats.slow_deliveries.add(1);
            }
            tracing::warn!(
                member = %self.0.id, group = %self.0.group, ?took,
                "slow subscriber is delaying deliveries"
            );
        }
        delivered
    }

    #[inline]
    fn guarded(&self, subscriber: &(impl Subscriber + ?Sized), message: &Message) -> Delivered {
        catch(|| subscriber.deliver(message)).unwrap_or_else(|panicked| self.end_by(panicked))
    }

    #[cold]
    fn end_by(&self, panicked: Panicked) -> Delivered {
        tracing::error!(
            member = %self.0.id, group = %self.0.group,
            "subscriber panicked; removing the member"
        );
        report_panic(self.0.driver.upgrade().as_deref(), "deliver", panicked);
        Delivered::Closed
    }

    /// What follows from a delivery, when nothing is borrowed any more.
    pub(crate) fn settle(&self, driver: &Arc<Driver>, delivered: Delivered) {
        match delivered {
            Delivered::Accepted | Delivered::Dropped => {}
            Delivered::Closed => driver.end_member(self),
        }
    }
}

/// Counts and logs a panic of somebody's code.
pub(super) fn report_panic(driver: Option<&Driver>, place: &'static str, Panicked(text): Panicked) {
    tracing::error!(place, panic = text, "caught a panic");
    if let Some(driver) = driver {
        driver.stats.panics.add(1);
    }
}

/// Drops somebody's subscriber; its panic is caught. Called under no lock.
pub(crate) fn drop_guarded(target: &mut Option<Target>, driver: &Driver) {
    let target = target.take();
    if let Err(panicked) = catch(move || drop(target)) {
        report_panic(Some(driver), "drop", panicked);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let target = self.target.take();
        if let Err(panicked) = catch(move || drop(target)) {
            report_panic(self.driver.upgrade().as_deref(), "drop", panicked);
        }
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.0.id, self.0.group)
    }
}
