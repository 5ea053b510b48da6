//! Sends a history's messages to the clients that follow it.
//!
//! A room's *dispatcher* has one subscription on this node. It encodes each message once in each format, and queues it for all
//! *live* followers. Any other follower is *catching up*: a task reads a subscription for it alone, as fast as its client.
//!
//! ```text
//!   follow ── at the dispatcher's position ─────────────────────────┐
//!     │                                                             ▼
//!     └──────▶ catching up ── reaches the dispatcher's position ──▶ live
//!                   ▲                                               │
//!                   └──────────────── its queue is full ────────────┘
//! ```
//!
//! A follower changes sides only under the dispatcher's lock and at the dispatcher's position, so it neither skips nor
//! repeats a message.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;
use smallvec::SmallVec;
use tokio::sync::Notify;

use super::connection::{Connection, State};
use super::encoder::{Encoder, PerFormat};
use super::guards::Guards;
use super::hubs::{Hub, Hubs};
use super::layer::OwnedTask;
use super::room_budget::Charge;
use super::state::{Account, Close, Encoding};
use super::subscription_reader::{Audience, Reader};
use super::{ClientError, Event, Room};
use crate::history::{History, HistoryEvent, HistorySubscription, Position, Start};
use crate::runtime::sync::Mutex;
use crate::types::{Group, SmallMap};

/// The wait before another attempt to subscribe, while the group is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The memory of a follower that is catching up.
const FOLLOWER_BYTES: usize = 1536;
/// The memory of a dispatcher with its empty feed.
const DISPATCHER_BYTES: usize = 3 << 10;

/// The [address](History::address) of a history, and a group.
type DispatcherKey = (usize, Group);

pub(super) type Dispatchers = Hubs<DispatcherKey, Running>;

/// A dispatcher and its subscription. The followers' tasks hold only the first, so that they do not keep the second.
type Running = Arc<Reader<Arc<Dispatcher>>>;

pub(super) struct Dispatcher {
    history: History,
    group: Group,
    followers: Mutex<Followers>,
    /// Notified when the position has changed.
    advanced: Notify,
}

/// The maps are by the follower's number.
#[derive(Default)]
struct Followers {
    /// The position that the live ones have reached. `None` once the dispatcher has ended.
    position: Option<Position>,
    live: SmallMap<u64, Arc<Connection>>,
    /// The encoders of the live ones, each with its number of followers.
    formats: SmallVec<[(Arc<Encoder>, usize); 2]>,
    /// The tasks of those that are catching up.
    tasks: SmallMap<u64, OwnedTask>,
}

impl Followers {
    fn insert_live(&mut self, number: u64, connection: Arc<Connection>) {
        match self.formats.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &connection.encoder)) {
            Some((_, count)) => *count += 1,
            None => self.formats.push((connection.encoder.clone(), 1)),
        }
        self.live.insert(number, connection);
    }

    fn remove_live(&mut self, number: u64) -> Option<Arc<Connection>> {
        let connection = self.live.remove(&number)?;
        self.formats.retain(|(encoder, count)| {
            *count -= usize::from(Arc::ptr_eq(encoder, &connection.encoder));
            *count > 0
        });
        Some(connection)
    }
}

/// The guard of one follower. The room holds it, and only that follower may queue the room's messages.
pub(super) struct Following {
    number: u64,
    hub: Arc<Hub<DispatcherKey, Running>>,
    _charge: Option<Charge>,
}

impl Following {
    pub(super) fn history(&self) -> &History {
        &self.hub.audience.history
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        let mut followers = self.hub.audience.followers.lock();
        let ended = (followers.remove_live(self.number), followers.tasks.remove(&self.number));
        drop(followers);
        drop(ended);
    }
}

/// Runs a step towards following, or closes the client if this node has refused the history's calls for too long.
pub(super) async fn unless_refused<T>(
    connection: &Connection,
    history: &History,
    step: impl Future<Output = Result<T, ClientError>> + Unpin,
) -> Result<T, ClientError> {
    tokio::select! {
        biased;
        () = connection.layer.refusals.until_overdue(&history.config().name) => Err(close_refused(connection)),
        result = step => check_refusals(connection, history).and(result),
    }
}

fn check_refusals(connection: &Connection, history: &History) -> Result<(), ClientError> {
    if connection.layer.refusals.is_overdue(&history.config().name) {
        return Err(close_refused(connection));
    }
    Ok(())
}

fn close_refused(connection: &Connection) -> ClientError {
    connection.update(|state, _| state.close(Close::no_majority()));
    ClientError::Closed
}

/// A follower that has subscribed, and sends nothing until it is committed and finished.
pub(super) struct NewFollower {
    /// After the commit, the guard that it has replaced.
    guard: Option<Box<Following>>,
    follower: Follower,
    first: Encoding,
    pub(super) subscription: Box<HistorySubscription>,
    /// True if no message is missing after the position that the room has claimed.
    #[cfg_attr(not(feature = "centrifuge"), allow(dead_code, reason = "only that protocol claims one"))]
    pub(super) has_recovered: bool,
}

impl NewFollower {
    pub(super) async fn prepare(
        connection: &Arc<Connection>,
        history: &History,
        start: Start,
        room: &Room,
    ) -> Result<Self, ClientError> {
        static NUMBERS: AtomicU64 = AtomicU64::new(0);
        let layer = &connection.layer;
        let group = &room.group;
        let charge = Charge::for_call(connection, FOLLOWER_BYTES)?;
        let (subscription, has_recovered) = match room {
            #[cfg(feature = "centrifuge")]
            Room { claimed: Some(claimed), .. } => history.recover(group, *claimed).await?,
            _ => (history.subscribe(group.clone(), start).await?, false),
        };
        let first = connection.encoder.event(Event::Following { group, position: subscription.position() });
        let hub = layer.dispatchers.get_or_start((history.address(), group.clone()), || {
            let shared = subscription.fork_at_end();
            let dispatcher = Arc::new(Dispatcher {
                history: history.clone(),
                group: group.clone(),
                followers: Mutex::new(Followers {
                    position: Some(shared.position()),
                    ..Followers::default()
                }),
                advanced: Notify::new(),
            });
            Reader::start(shared, dispatcher, &layer.muster.driver().runtime)
        });
        if charge.is_some() {
            hub.charge_once(&layer.room_budget, DISPATCHER_BYTES)?;
        }
        let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
        let follower = Follower { connection: connection.clone(), dispatcher: hub.audience.clone(), number };
        let guard = Some(Box::new(Following { number, hub, _charge: charge }));
        Ok(Self { guard, follower, first, subscription: Box::new(subscription), has_recovered })
    }

    pub(super) fn position(&self) -> Position {
        self.subscription.position()
    }

    /// Returns the follower's first event.
    pub(super) fn commit(&mut self, guards: &mut Guards) -> &Encoding {
        std::mem::swap(&mut guards.following, &mut self.guard);
        &self.first
    }

    pub(super) fn finish(self, connection: &Connection) -> Result<(), ClientError> {
        let Self { follower, subscription, .. } = self;
        let dispatcher = follower.dispatcher.clone();
        let mut followers = dispatcher.followers.lock();
        // Under that lock, so that the guard's drop finds what is added here.
        if follower.is_active() && !follower.go_live(&mut followers, subscription.position()) {
            follower.spawn(&mut followers, async { Some(subscription) });
        }
        drop(followers);
        // Another thread may have closed the followers just before this client became one.
        check_refusals(connection, &dispatcher.history)
    }
}

fn is_follower(guards: &Guards, number: u64) -> bool {
    guards.following.as_ref().is_some_and(|own| own.number == number)
}

/// Returns the channel epoch of a message, or `None` for a reset.
fn epoch_of(event: &HistoryEvent) -> Option<u64> {
    if let HistoryEvent::Message(message) = event { Some(message.channel_epoch) } else { None }
}

fn encode(encoder: &Encoder, group: &Group, event: &HistoryEvent) -> Encoding {
    encoder.event(match event {
        HistoryEvent::Message(message) => Event::HistoryMessage { group, message },
        HistoryEvent::Reset(reset) => Event::Reset { group, reset: *reset },
    })
}

/// Subscribes, and tries again while the group is unavailable. Returns `None` if this node can no longer do so.
async fn subscribe(history: History, group: Group, after: Position) -> Option<Box<HistorySubscription>> {
    loop {
        match Box::pin(history.subscribe(group.clone(), Start::After(after))).await {
            Ok(subscription) => return Some(Box::new(subscription)),
            Err(error) if error.is_retryable() => tokio::time::sleep(RETRY_DELAY).await,
            Err(_) => return None,
        }
    }
}

impl Audience for Arc<Dispatcher> {
    fn len(&self) -> usize {
        self.followers.lock().live.len()
    }

    /// Queues an event for the live followers. Those that have no space must catch up. So must the first of a format that
    /// has gone live while the event was encoded, because no encoder may run under the lock.
    fn deliver(&self, event: &HistoryEvent) {
        let formats = self.followers.lock().formats.clone();
        let mut encodings = PerFormat::default();
        for (encoder, _) in &formats {
            encodings.get_or_encode(encoder, |encoder| encode(encoder, &self.group, event));
        }
        let epoch = epoch_of(event);
        let mut followers = self.followers.lock();
        let mut full = Vec::new();
        for (number, connection) in followers.live.iter() {
            let stays_live = connection.update(|state, limits| {
                let encoding =
                    encodings.get(&connection.encoder).filter(|_| state.fits(Account::History, limits));
                state.intake().offer_history(
                    &self.group,
                    |guards| is_follower(guards, *number),
                    epoch,
                    encoding,
                )
            });
            if !stays_live {
                full.push(*number);
            }
        }
        let previous = followers.position.replace(event.position());
        for number in full {
            if let (Some(connection), Some(previous)) = (followers.remove_live(number), previous) {
                let subscription = subscribe(self.history.clone(), self.group.clone(), previous);
                Follower { connection, dispatcher: self.clone(), number }.spawn(&mut followers, subscription);
            }
        }
        drop(followers);
        self.advanced.notify_waiters();
    }

    fn skip_to(&self, position: Position) {
        self.followers.lock().position = Some(position);
        self.advanced.notify_waiters();
    }

    /// The history has ended on this node, so the clients must resume on another.
    fn end(&self) {
        let mut followers = self.followers.lock();
        followers.position = None;
        let live = Vec::from_iter(followers.live.iter().map(|(_, connection)| connection.clone()));
        drop(followers);
        for connection in live {
            connection.update(|state, _| state.close(Close::stopping()));
        }
    }
}

/// A follower that is not live.
struct Follower {
    connection: Arc<Connection>,
    dispatcher: Arc<Dispatcher>,
    number: u64,
}

impl Follower {
    /// False once the room has paused, or has another follower or none.
    fn is_active(&self) -> bool {
        self.connection.update(|state, _| self.is_active_in(state))
    }

    fn is_active_in(&self, state: &State) -> bool {
        let group = &self.dispatcher.group;
        state.guards(group).is_some_and(|guards| is_follower(guards, self.number)) && !state.is_paused(group)
    }

    fn spawn(
        self,
        followers: &mut Followers,
        subscription: impl Future<Output = Option<Box<HistorySubscription>>> + Send + 'static,
    ) {
        let number = self.number;
        let layer = self.connection.layer.clone();
        let task = layer.spawn(async move {
            if self.catch_up(subscription.await).await.is_none() {
                // The history has ended on this node, so the client must resume on another.
                self.connection.update(|state, _| state.close(Close::stopping()));
            }
        });
        followers.tasks.insert(number, task);
    }

    /// Reads until the follower is live, or no longer active. Returns `None` if the history or the connection has ended.
    async fn catch_up(&self, subscription: Option<Box<HistorySubscription>>) -> Option<()> {
        let mut subscription = subscription?;
        while self.is_active() {
            self.connection.until_space(Account::History).await.ok()?;
            // This subscription can be ahead of the dispatcher, whose progress is therefore a reason to try again too.
            let advanced = self.dispatcher.advanced.notified();
            if self.go_live(&mut self.dispatcher.followers.lock(), subscription.position()) {
                break;
            }
            tokio::select! {
                biased;
                () = advanced => {}
                step = poll_fn(|context| self.poll_step(&mut subscription, context)) => step?,
            }
        }
        Some(())
    }

    /// Queues the next event, or skips removed messages. Also completes if the queue is full, because the client's other
    /// rooms may have filled it during the wait. Returns `None` if the subscription has ended.
    fn poll_step(
        &self,
        subscription: &mut HistorySubscription,
        context: &mut Context<'_>,
    ) -> Poll<Option<()>> {
        let has_space = self.connection.update(|state, limits| state.has_space(Account::History, limits));
        if !matches!(has_space, Ok(true)) {
            return Poll::Ready(Some(()));
        }
        let position = subscription.position();
        match Pin::new(&mut *subscription).poll_next(context) {
            Poll::Ready(event) => Poll::Ready(event.map(|event| self.push(&event))),
            Poll::Pending if subscription.position() == position => Poll::Pending,
            Poll::Pending => Poll::Ready(Some(())),
        }
    }

    /// Returns `false` if the dispatcher is not at `position`.
    fn go_live(&self, followers: &mut Followers, position: Position) -> bool {
        if followers.position != Some(position) {
            return false;
        }
        let is_active = self.connection.update(|state, _| {
            let is_active = self.is_active_in(state);
            if is_active {
                state.intake().set_behind(&self.dispatcher.group, false);
            }
            is_active
        });
        if is_active {
            followers.insert_live(self.number, self.connection.clone());
            followers.tasks.remove(&self.number);
        }
        true
    }

    fn push(&self, event: &HistoryEvent) {
        let group = &self.dispatcher.group;
        let encoding = encode(&self.connection.encoder, group, event);
        self.connection.update(|state, _| {
            state.intake().offer_history(
                group,
                |guards| is_follower(guards, self.number),
                epoch_of(event),
                Some(&encoding),
            )
        });
    }
}
