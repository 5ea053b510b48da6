//! One client's state under its lock, and the effects of changing it.
//!
//! The client's task, its writer, the fan-outs and the handler all come through [`Connection::update`]. Wakers, guards,
//! the encoder and the stream can run the application's code, so none of them is touched under the lock.

use std::hint::black_box;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::Notify;

use super::encoder::Encoder;
use super::error::INTERNAL_ERROR;
use super::guards::Guards;
use super::layer::Layer;
use super::state::{Batch, ClientState, Close, Encoding, Limits, Listed, Taken, Taking, Turn};
use super::stream::{SharedStream, Stream};
use super::{Event, HandlerError, Refusal};
use crate::delivery::{Gap, GapCause, Message, Offer};
use crate::driver::member::{Farewell, SocketMember};
use crate::driver::random_seed;
use crate::node::Time;
use crate::runtime::sync::Mutex;
use crate::types::{Group, MemberId};

pub(super) type State = ClientState<Guards>;

pub(super) struct Connection {
    pub(super) layer: Arc<Layer>,
    pub(super) encoder: Arc<Encoder>,
    pub(super) id: MemberId,
    pub(super) stream: SharedStream,
    /// True once a publish without a key has failed and may be stored. Its error looks like that of one with a key.
    pub(super) has_unkeyed_publish: AtomicBool,
    /// The name that the handler has given the client's user.
    pub(super) user: OnceLock<Box<str>>,
    locked: Mutex<Locked>,
    /// Wakes the callers of [`Connection::until`].
    changed: Notify,
    this: Weak<Self>,
}

struct Locked {
    state: State,
    /// The waker of the client's task.
    task: Option<Waker>,
    /// The waker of a waiting `recv`.
    receiver: Option<Waker>,
    /// The bytes of the queue that are counted in the node's memory.
    counted_bytes: usize,
}

impl Connection {
    pub(super) fn new(layer: Arc<Layer>, encoder: Arc<Encoder>, stream: Stream) -> Arc<Self> {
        let split = encoder.dialect.as_ref().map(|dialect| dialect.split);
        let state =
            State::new(layer.now(), &layer.options, layer.metrics.input_memory.clone(), split, random_seed());
        Arc::new_cyclic(|this| Self {
            id: layer.muster.new_member(),
            layer,
            encoder,
            stream: SharedStream::new(stream),
            has_unkeyed_publish: AtomicBool::new(false),
            user: OnceLock::new(),
            locked: Mutex::new(Locked { state, task: None, receiver: None, counted_bytes: 0 }),
            changed: Notify::new(),
            this: this.clone(),
        })
    }

    /// Changes the state, and then wakes the parties that the change concerns.
    pub(super) fn update<R>(&self, change: impl FnOnce(&mut State, Limits<'_>) -> R) -> R {
        self.update_locked(None, |locked, limits| change(&mut locked.state, limits))
    }

    /// Does the same for the client's task, which need not wake itself: it polls the handler afterwards.
    pub(super) fn update_from_task<R>(
        &self,
        task: &Waker,
        change: impl FnOnce(&mut State, Limits<'_>) -> R,
    ) -> R {
        self.update_locked(Some(task), |locked, limits| change(&mut locked.state, limits))
    }

    fn update_locked<R>(
        &self,
        running: Option<&Waker>,
        change: impl FnOnce(&mut Locked, Limits<'_>) -> R,
    ) -> R {
        let memory = &self.layer.metrics.memory;
        let limits = Limits { options: &self.layer.options, node_bytes: memory.used() };
        let mut locked = self.locked.lock();
        let result = change(&mut locked, limits);
        if limits.is_overdrawn() {
            locked.state.handle_overdraft();
        }
        let heap_bytes = locked.state.heap_bytes();
        memory.resize(std::mem::replace(&mut locked.counted_bytes, heap_bytes), heap_bytes);
        let wakes = locked.state.take_wakes();
        let task = if wakes.task && running.is_none() { locked.task.take() } else { None };
        let receiver = if wakes.receiver { locked.receiver.take() } else { None };
        drop(locked);

        if wakes.writer
            && let Some(this) = self.this.upgrade()
        {
            self.layer.writers.add(this);
        }
        if let Some(task) = task {
            task.wake();
        }
        if let Some(receiver) = receiver
            && !running.is_some_and(|running| running.will_wake(&receiver))
        {
            receiver.wake();
        }
        if wakes.waiters {
            self.changed.notify_waiters();
        }
        result
    }

    /// Registers the client's task, which must do so before it looks at the state.
    pub(super) fn register_task(&self, task: &Waker) {
        let task = task.clone();
        let replaced = self.locked.lock().task.replace(task);
        drop(replaced);
    }

    pub(super) fn poll_incoming(&self, context: &Context<'_>, taking: Taking) -> Poll<Option<Taken>> {
        let mut waker = Some(context.waker().clone());
        let now = self.layer.now();
        let incoming = self.update_locked(None, |locked, limits| {
            let incoming = locked.state.poll_incoming(taking, now, limits.options);
            if incoming.is_none() {
                std::mem::swap(&mut locked.receiver, &mut waker);
            }
            incoming
        });
        incoming.map_or(Poll::Pending, Poll::Ready)
    }

    /// Calls `attempt` until it returns a result: now, and whenever the queue has shrunk or the phase has changed.
    pub(super) async fn until<R>(&self, mut attempt: impl FnMut(&mut State, Limits<'_>) -> Option<R>) -> R {
        loop {
            // Created before the attempt, so that it sees every later change.
            let changed = pin!(self.changed.notified());
            let attempt_or_wait = |state: &mut State, limits: Limits<'_>| {
                let result = attempt(state, limits);
                if result.is_none() {
                    state.add_waiter();
                }
                result
            };
            // A variable for the result would take space in each handler's future.
            if let Some(result) = self.update(attempt_or_wait) {
                return result;
            }
            changed.await;
        }
    }

    /// Waits until a producer may add a frame to `account`.
    #[cfg(feature = "history")]
    pub(super) async fn until_space(&self, account: super::state::Account) -> Result<(), super::ClientError> {
        let attempt = |state: &mut State, limits: Limits<'_>| match state.has_space(account, limits) {
            Ok(true) => Some(Ok(())),
            Ok(false) => None,
            Err(closed) => Some(Err(closed)),
        };
        self.until(attempt).await
    }

    /// Encodes and queues an event that cannot wait.
    pub(super) fn notify(&self, event: Event<'_>) {
        let encoding = self.encoder.event(event);
        let now = self.layer.now();
        self.update(|state, limits| state.push_notice(&encoding, now, limits));
    }

    /// Returns the text that the client gets for `error`. Logs the error with `message`, unless it is a refusal.
    pub(super) fn disclose<'a>(&self, message: &str, error: &'a HandlerError) -> &'a str {
        if let Some(refusal) = error.downcast_ref::<Refusal>() {
            return refusal.text();
        }
        self.layer.errors.record(message, &self.id, error, self.layer.now());
        INTERNAL_ERROR
    }

    pub(super) fn send_heartbeat(&self) {
        let interval = self.layer.options.ping_interval;
        let now = self.layer.now();
        let expires_in = self.locked.lock().state.expiry().map(|expiry| expiry.saturating_sub(now));
        let heartbeat =
            Event::Heartbeat { interval, expires_in, announces_close: self.encoder.announces_close };
        // A failed heartbeat is no loss that needs a gap.
        if let encoding @ Encoding::Frame(_) = self.encoder.event(heartbeat) {
            self.update(|state, limits| state.push_notice(&encoding, now, limits));
        }
    }

    /// Takes the writer's turn. Returns the time at which to call again, if the client must rest.
    pub(super) fn write(self: &Arc<Self>, batch: &mut Batch, listed: Listed, now: Time) -> Option<Time> {
        match self.update(|state, _| state.begin_write(batch, listed)) {
            Turn::Write => {}
            Turn::Rest(until) => return Some(until),
            Turn::Skip => return None,
        }
        let encoder = &self.encoder;
        let is_encoded = batch
            .encode_gaps(|gap| encoder.event(Event::Gap { group: gap.group.as_ref(), missed: gap.count }));
        if !is_encoded {
            self.update(|state, limits| {
                state.end_write(batch, Default::default(), now, limits.options);
                state.abort(Close::error("the server could not encode a gap"), now);
            });
            return None;
        }
        batch.encode_close(|close| encoder.close(close));
        let waker = Waker::from(self.clone());
        let is_last = batch.is_last();
        let written = self.stream.write(&mut Context::from_waker(&waker), batch.bytes(), is_last);
        self.update(|state, limits| {
            if written.is_err() {
                state.handle_disconnect();
            }
            state.end_write(batch, written.unwrap_or_default(), now, limits.options);
        });
        None
    }
}

/// The stream wakes the connection when it can take more bytes.
impl Wake for Connection {
    fn wake(self: Arc<Self>) {
        self.update(|state, _| state.handle_writable());
    }
}

impl SocketMember for Connection {
    fn prefetch(&self) {
        black_box(self.locked.prefetch());
    }

    fn offer(&self, message: &Message) -> Offer {
        let encoding = self.encoder.message(message);
        let is_queued =
            self.update(|state, limits| state.intake().offer_broadcast(message, encoding, limits));
        if is_queued { Offer::Accepted } else { Offer::Dropped(1) }
    }

    fn tell(&self, gap: &Gap, group: &Group) {
        let now = self.layer.now();
        if gap.cause() != GapCause::Removed {
            return self.update(|state, limits| state.intake().handle_gap(gap, group, now, limits.options));
        }
        let notice = self.encoder.event(Event::Removed { group: Some(group) });
        if let Some(guards) = self.update(|state, limits| state.handle_removal(group, &notice, now, limits)) {
            guards.leave_now();
        }
    }

    fn is_muted(&self, group: &Group) -> bool {
        self.locked.lock().state.intake().skip_if_muted(group)
    }

    fn close(&self, farewell: Option<&Farewell>) {
        let dialect = self.encoder.dialect.as_ref();
        let close = Close::removed().saying(farewell.or(dialect.map(|dialect| &dialect.removal)));
        let notice = self.encoder.event(Event::Removed { group: None });
        let now = self.layer.now();
        for guards in self.update(|state, _| state.handle_expulsion(&notice, close, now)) {
            guards.leave_now();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.layer.metrics.memory.resize(self.locked.lock().counted_bytes, 0);
    }
}
