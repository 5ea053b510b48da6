//! Sends a history's messages to the clients that follow it.
//!
//! A room's *dispatcher* has one subscription on this node. It encodes each message once in each format, and queues it for all
//! *live* followers. Any other follower is *catching up*: its own task reads a subscription of its own, as fast as its
//! client.
//!
//! ```text
//!   follow ──▶ catching up ── reaches the dispatcher's position ──▶ live
//!                   ▲                                                │
//!                   └──────────────── its queue is full ─────────────┘
//! ```
//!
//! A follower changes sides only under the dispatcher's lock and at the dispatcher's position, so it neither skips nor
//! repeats a message.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;
use smallvec::SmallVec;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use super::connection::{Connection, State};
use super::encoder::{Encoder, PerFormat};
use super::guards::Guards;
use super::hubs::{Hub, Hubs};
use super::room_budget::Charge;
use super::state::{Account, Close, Encoding};
use super::subscription_reader::{self, Audience};
use super::{ClientError, Event};
use crate::history::{History, HistoryEvent, HistorySubscription, Position, Start};
use crate::runtime::sync::Mutex;
use crate::types::Group;

/// The wait before another attempt to subscribe, while the group is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The memory of a follower.
const FOLLOWER_BYTES: usize = 1536;
/// The memory of a dispatcher with its empty feed.
const DISPATCHER_BYTES: usize = 6 << 10;

/// The name of a history, and a group.
type DispatcherKey = (String, Group);

pub(super) type Dispatchers = Hubs<DispatcherKey, Dispatcher>;

#[derive(Default)]
pub(super) struct Dispatcher {
    followers: Mutex<LiveFollowers>,
    /// Notified when the position has changed.
    advanced: Notify,
}

#[derive(Default)]
struct LiveFollowers {
    /// The position that all of them have reached. `None` until the dispatcher has subscribed.
    position: Option<Position>,
    /// By the follower's number.
    live: BTreeMap<u64, Live>,
    /// Their encoders, each with its number of followers.
    formats: SmallVec<[(Arc<Encoder>, usize); 2]>,
}

impl LiveFollowers {
    fn insert(&mut self, number: u64, live: Live) {
        let encoder = &live.connection.encoder;
        match self.formats.iter_mut().find(|(known, _)| Arc::ptr_eq(known, encoder)) {
            Some((_, count)) => *count += 1,
            None => self.formats.push((encoder.clone(), 1)),
        }
        self.live.insert(number, live);
    }

    fn remove(&mut self, number: u64) -> Option<Live> {
        let live = self.live.remove(&number)?;
        self.formats.retain(|(encoder, count)| {
            *count -= usize::from(Arc::ptr_eq(encoder, &live.connection.encoder));
            *count > 0
        });
        Some(live)
    }
}

struct Live {
    connection: Arc<Connection>,
    /// Tells the follower's task the position from which to catch up.
    pause: oneshot::Sender<Position>,
}

/// The guard of one follower. The room holds it, and only that follower may queue the room's messages.
pub(super) struct Following {
    number: u64,
    pub(super) history: History,
    _task: JoinSet<()>,
    _charge: Option<Charge>,
}

/// Runs a step towards following, or closes the client if this node has refused the history's calls for too long.
pub(super) async fn unless_refused<T>(
    connection: &Connection,
    history: &History,
    step: impl Future<Output = Result<T, ClientError>>,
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
    history: History,
    first: Encoding,
    subscription: Box<HistorySubscription>,
    /// The task must not queue a message before the first event, and the room needs the task's guard for that.
    begin: oneshot::Sender<Box<HistorySubscription>>,
}

impl NewFollower {
    pub(super) async fn prepare(
        connection: &Arc<Connection>,
        history: &History,
        group: &Group,
        start: Start,
    ) -> Result<Self, ClientError> {
        static NUMBERS: AtomicU64 = AtomicU64::new(0);
        let layer = &connection.layer;
        let charge = Charge::for_call(connection, FOLLOWER_BYTES)?;
        let subscription = Box::new(history.subscribe(group.clone(), start).await?);
        let first = connection.encoder.event(Event::Following { group, position: subscription.position() });
        let dispatcher =
            layer.dispatchers.get_or_start((history.config().name.clone(), group.clone()), |dispatcher| {
                layer.spawn(run_dispatcher(dispatcher, history.clone(), group.clone()))
            });
        if charge.is_some() {
            dispatcher.charge_once(&layer.room_budget, DISPATCHER_BYTES)?;
        }
        let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
        let task = FollowTask {
            connection: connection.clone(),
            history: history.clone(),
            group: group.clone(),
            dispatcher,
            number,
        };
        let (begin, begun) = oneshot::channel();
        let task = layer.spawn(task.run(begun));
        let guard =
            Some(Box::new(Following { number, history: history.clone(), _task: task, _charge: charge }));
        Ok(Self { guard, history: history.clone(), first, subscription, begin })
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
        drop(self.begin.send(self.subscription));
        // Another thread may have closed the followers just before this client became one.
        check_refusals(connection, &self.history)
    }
}

fn is_following(state: &State, group: &Group, number: u64) -> bool {
    state.guards(group).and_then(|guards| guards.following.as_ref()).is_some_and(|own| own.number == number)
}

fn encode(encoder: &Encoder, group: &Group, event: &HistoryEvent) -> Encoding {
    encoder.event(match event {
        HistoryEvent::Message(message) => Event::HistoryMessage { group, message },
        HistoryEvent::Reset(reset) => Event::Reset { group, reset: *reset },
    })
}

/// Subscribes, and tries again while the group is unavailable. Returns `None` if this node can no longer do so.
async fn subscribe(history: &History, group: &Group, start: Start) -> Option<Box<HistorySubscription>> {
    loop {
        match Box::pin(history.subscribe(group.clone(), start)).await {
            Ok(subscription) => return Some(Box::new(subscription)),
            Err(error) if error.is_retryable() => tokio::time::sleep(RETRY_DELAY).await,
            Err(_) => return None,
        }
    }
}

/// Until the dispatcher has a position, and after it has ended, each follower reads by itself.
async fn run_dispatcher(dispatcher: Arc<Dispatcher>, history: History, group: Group) {
    let Some(subscription) = subscribe(&history, &group, Start::Now).await else { return };
    dispatcher.set_position(subscription.position());
    subscription_reader::run(subscription, Room { dispatcher: dispatcher.clone(), group }).await;
    let followers = std::mem::take(&mut *dispatcher.followers.lock());
    drop(followers);
}

/// The live followers of one room.
struct Room {
    dispatcher: Arc<Dispatcher>,
    group: Group,
}

impl Audience for Room {
    fn len(&self) -> usize {
        self.dispatcher.followers.lock().live.len()
    }

    fn deliver(&self, event: &HistoryEvent) {
        let formats = self.dispatcher.followers.lock().formats.clone();
        let mut encodings = PerFormat::default();
        for (encoder, _) in &formats {
            encodings.get_or_encode(encoder, |encoder| encode(encoder, &self.group, event));
        }
        self.dispatcher.deliver(&self.group, &encodings, event.position());
    }

    fn skip_to(&self, position: Position) {
        self.dispatcher.set_position(position);
    }
}

impl Dispatcher {
    fn set_position(&self, position: Position) {
        self.followers.lock().position = Some(position);
        self.advanced.notify_waiters();
    }

    /// Queues an event for the live followers, and pauses those that have no space. It also pauses the first of a format
    /// that has gone live while the event was encoded, because no encoder may run under the lock.
    fn deliver(&self, group: &Group, encodings: &PerFormat, position: Position) {
        let mut followers = self.followers.lock();
        let mut full = Vec::new();
        for (number, live) in &followers.live {
            live.connection.update(|state, limits| {
                if !is_following(state, group, *number) {
                    return;
                }
                if let Some(encoding) = encodings.get(&live.connection.encoder)
                    && state.fits(Account::History, limits)
                {
                    state.push_to_room(group, Account::History, encoding);
                } else {
                    state.set_behind(group, true);
                    full.push(*number);
                }
            });
        }
        let previous = followers.position.replace(position);
        for number in full {
            if let (Some(live), Some(previous)) = (followers.remove(number), previous) {
                let _ended = live.pause.send(previous);
            }
        }
        drop(followers);
        self.advanced.notify_waiters();
    }
}

/// The state of a follower's task.
struct FollowTask {
    connection: Arc<Connection>,
    history: History,
    group: Group,
    dispatcher: Arc<Hub<DispatcherKey, Dispatcher>>,
    number: u64,
}

impl FollowTask {
    async fn run(self, begun: oneshot::Receiver<Box<HistorySubscription>>) {
        let Ok(subscription) = begun.await else { return };
        self.follow(subscription).await;
        // The history has ended on this node, so the client must resume on another.
        self.connection.update(|state, _| state.close(Close::stopping()));
    }

    /// Never returns `Some`. Returns `None` if the history or the connection has ended.
    async fn follow(&self, mut subscription: Box<HistorySubscription>) -> Option<()> {
        loop {
            // Boxed, so that a live follower does not keep the memory of this future.
            let paused = Box::pin(self.catch_up(subscription)).await?;
            let position = paused.await.ok()?;
            subscription = subscribe(&self.history, &self.group, Start::After(position)).await?;
        }
    }

    /// Reads until the follower is live. Returns the receiver of the position at which the dispatcher pauses it again.
    async fn catch_up(
        &self,
        mut subscription: Box<HistorySubscription>,
    ) -> Option<oneshot::Receiver<Position>> {
        loop {
            self.connection.until_space(Account::History).await.ok()?;
            // This subscription can be ahead of the dispatcher, whose progress is therefore a reason to try again too.
            let advanced = self.dispatcher.advanced.notified();
            if let Some(paused) = self.go_live(subscription.position()) {
                return Some(paused);
            }
            tokio::select! {
                biased;
                () = advanced => {}
                step = poll_fn(|context| self.poll_step(&mut subscription, context)) => step?,
            }
        }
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

    fn go_live(&self, position: Position) -> Option<oneshot::Receiver<Position>> {
        let mut followers = self.dispatcher.followers.lock();
        if followers.position != Some(position) {
            return None;
        }
        let (pause, paused) = oneshot::channel();
        followers.insert(self.number, Live { connection: self.connection.clone(), pause });
        self.connection.update(|state, _| {
            if is_following(state, &self.group, self.number) {
                state.set_behind(&self.group, false);
            }
        });
        Some(paused)
    }

    fn push(&self, event: &HistoryEvent) {
        let encoding = encode(&self.connection.encoder, &self.group, event);
        self.connection.update(|state, _| {
            if is_following(state, &self.group, self.number) {
                state.push_to_room(&self.group, Account::History, &encoding);
            }
        });
    }
}

impl Drop for FollowTask {
    fn drop(&mut self) {
        let live = self.dispatcher.followers.lock().remove(self.number);
        drop(live);
    }
}
