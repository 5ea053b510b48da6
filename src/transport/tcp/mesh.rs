//! The shared state of one running TCP transport: the link layer behind a lock, and the rule for running its
//! effects.
//!
//! Any task may feed input to the link layer. That task then runs the resulting effects, unless another task
//! is already running effects and will pick them up (a combining lock). Calls to the router are therefore
//! ordered and never overlap, a frame needs no hand-off to another task, and the lock is not held during a
//! call. Nothing is written while effects run, because an acknowledgement must not be sent before the router
//! has received the frame.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::auth::RefusalCause;
use super::builder::Settings;
use super::connection::Connection;
use super::discovery::MemberInfo;
use super::record::Batch;
use super::stats::Counters;
use crate::sync::{Mutex, MutexGuard};
use crate::transport::link::{Effect, Links, Output, Packet, RawId, Refusal, Time};
use crate::transport::waiters::SendWaiters;
use crate::transport::{Frame, Inbound, SendError, TransportError};
use crate::types::{Incarnation, NodeId, Peer};

/// The bytes taken from the link layer per write. This bounds the delay of a more urgent frame behind them.
const OUTPUT_BYTES: usize = 128 << 10;
/// The frames taken from the link layer per write.
const OUTPUT_PACKETS: usize = 1024;
/// The limit on discovery messages queued for the mesh task. Further ones are dropped and counted.
const MAX_MESSAGES: usize = 1024;

/// The transport's lifecycle phase. The channel closes when all tasks have ended.
#[derive(Clone, Debug)]
pub(super) enum Phase {
    Starting,
    Running,
    /// Another live node holds the name.
    Superseded(Incarnation),
}

/// Held by each of the transport's tasks.
pub(super) type TaskGuard = Arc<watch::Sender<Phase>>;

/// An input for the mesh task.
#[derive(Debug)]
pub(super) enum Event {
    /// The node's connection state may have changed.
    Check(NodeId),
    Message(NodeId, Bytes),
    /// The local incarnation was raised.
    Reborn,
}

pub(super) struct State {
    pub(super) links: Links,
    pub(super) connections: BTreeMap<RawId, Arc<Connection>>,
    pub(super) events: Vec<Event>,
    messages: usize,
    /// True while a task is running effects. If false, no effects are pending.
    running: bool,
    /// Connections that tried to write while effects were running.
    waiting_writers: BTreeSet<RawId>,
    last_raw: u64,
    /// The time at which the mesh task's timer fires.
    pub(super) alarm: Option<Time>,
    /// The incarnation that took this node's name. All peers are reported down, then the transport stops.
    expelled: Option<Incarnation>,
}

/// The state shared by the transport's tasks.
pub(super) struct Mesh {
    pub(super) settings: Arc<Settings>,
    pub(super) inbound: Inbound,
    pub(super) counters: Arc<Counters>,
    pub(super) state: Mutex<State>,
    /// Wakes the mesh task.
    pub(super) wake: Notify,
    /// The members known to discovery.
    pub(super) members: Mutex<Arc<[MemberInfo]>>,
    /// Notified when all pending effects have run.
    quiet: Notify,
    pub(super) stop: watch::Sender<bool>,
    pub(super) phase: watch::Receiver<Phase>,
    pub(super) local: OnceLock<SocketAddr>,
    pub(super) waiters: SendWaiters,
    /// Set if an effect panicked.
    broken: AtomicBool,
    epoch: Instant,
}

impl Mesh {
    pub(super) fn new(
        settings: Arc<Settings>,
        counters: Arc<Counters>,
        inbound: Inbound,
        incarnation: Incarnation,
    ) -> (Arc<Self>, TaskGuard) {
        let me = Peer::new(settings.node.clone(), incarnation);
        let links = Links::new(me, inbound.terms().clone(), settings.link.clone());
        let (alive, phase) = watch::channel(Phase::Starting);
        let state = State {
            links,
            connections: BTreeMap::new(),
            events: Vec::new(),
            messages: 0,
            running: false,
            waiting_writers: BTreeSet::new(),
            last_raw: 0,
            alarm: None,
            expelled: None,
        };
        let mesh = Self {
            settings,
            inbound,
            counters,
            state: Mutex::new(state),
            wake: Notify::new(),
            members: Mutex::new(Arc::from([])),
            quiet: Notify::new(),
            stop: watch::Sender::new(false),
            phase,
            local: OnceLock::new(),
            waiters: SendWaiters::default(),
            broken: AtomicBool::new(false),
            epoch: Instant::now(),
        };
        (Arc::new(mesh), Arc::new(alive))
    }

    pub(super) fn now(&self) -> Time {
        Instant::now().saturating_duration_since(self.epoch)
    }

    pub(super) fn instant(&self, at: Time) -> Instant {
        self.epoch + at
    }

    /// Asks all tasks to shut down gracefully.
    pub(super) fn stop(&self) {
        self.stop.send_replace(true);
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.stop.borrow()
    }

    /// Whether all tasks have ended.
    pub(super) fn has_ended(&self) -> bool {
        self.phase.has_changed().is_err()
    }

    /// Waits until a stop is requested.
    pub(super) async fn stopped(&self) {
        let mut stop = self.stop.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = stop.wait_for(|stop| *stop).await;
    }
}

// Inputs and effects.
impl Mesh {
    /// Feeds input to the link layer and runs the effects, unless another task is already running effects.
    ///
    /// Must not be called from `send` or `try_send`, because the effects would re-enter the router.
    pub(super) fn input<T>(&self, apply: impl FnOnce(&mut State, Time) -> T) -> T {
        let mut state = self.state.lock();
        let result = apply(&mut state, self.now());
        self.carry_out(state);
        result
    }

    /// Like [`Mesh::input`], but waits until the effects have run. This applies backpressure from the router
    /// to the reading task.
    pub(super) async fn input_and_wait(&self, apply: impl FnOnce(&mut State, Time)) {
        let quiet = {
            let mut state = self.state.lock();
            apply(&mut state, self.now());
            if !state.running {
                self.carry_out(state);
                return;
            }
            // Register under the lock, so that the notification cannot be missed.
            self.quiet.notified()
        };
        quiet.await;
    }

    fn carry_out<'a>(&'a self, mut state: MutexGuard<'a, State>) {
        if state.running {
            return;
        }
        state.running = true;
        let _guard = PanicGuard(self);
        loop {
            let effects = state.links.take_effects();
            if effects.is_empty() {
                break;
            }
            drop(state);
            self.effects(effects);
            state = self.state.lock();
        }
        state.running = false;
        let mut writers = dirty(&mut state);
        let waiting_writers = std::mem::take(&mut state.waiting_writers);
        writers.extend(waiting_writers.iter().filter_map(|raw| state.connections.get(raw).cloned()));
        let alarm = is_early(&state) || !state.events.is_empty();
        drop(state);
        self.quiet.notify_waiters();
        for writer in writers {
            writer.wake.notify_one();
        }
        if alarm {
            self.wake.notify_one();
        }
    }

    /// Runs effects in order. Consecutive frames from one peer are delivered as a batch.
    fn effects(&self, effects: VecDeque<Effect>) {
        let mut effects = effects.into_iter().peekable();
        while let Some(effect) = effects.next() {
            let Effect::Frame(peer, mut frame) = effect else {
                self.effect(effect);
                continue;
            };
            let mut frames = Vec::new();
            while let Some(Effect::Frame(_, next)) =
                effects.next_if(|next| matches!(next, Effect::Frame(from, _) if *from == peer))
            {
                if frames.is_empty() {
                    frames.reserve(effects.len() + 2);
                }
                frames.push(std::mem::replace(&mut frame, next));
            }
            if frames.is_empty() {
                self.inbound.frame(&peer, frame);
            } else {
                frames.push(frame);
                self.inbound.frames(&peer, frames);
            }
        }
    }

    fn effect(&self, effect: Effect) {
        match effect {
            Effect::Frame(peer, frame) => self.inbound.frame(&peer, frame),
            Effect::Up(peer) => {
                let node = peer.node.clone();
                self.inbound.peer_up(peer);
                self.event(Event::Check(node));
            }
            Effect::Suspect(peer) => {
                self.inbound.peer_suspect(&peer);
                self.event(Event::Check(peer.node));
            }
            Effect::Resumed(peer) => {
                self.inbound.peer_resumed(&peer);
                self.event(Event::Check(peer.node));
            }
            Effect::Down(peer, reason) => {
                tracing::debug!(me = %self.settings.node, %peer, %reason, "peer down");
                self.inbound.peer_down(&peer);
                self.waiters.forget(&peer);
                self.event(Event::Check(peer.node));
            }
            Effect::Room(peer) => self.waiters.wake(&peer),
            Effect::Refused { node, refusal, .. } => self.refused(node.as_ref(), &refusal),
            Effect::Superseded { live } => self.superseded(live),
            Effect::Reborn => self.event(Event::Reborn),
        }
    }

    fn event(&self, event: Event) {
        self.state.lock().events.push(event);
    }

    fn refused(&self, node: Option<&NodeId>, refusal: &Refusal) {
        self.counters.refused(RefusalCause::Link);
        let node = node.map_or("?", NodeId::as_str);
        if self.counters.should_log(node, refusal) {
            tracing::warn!(me = %self.settings.node, node, %refusal, "link refused");
        }
    }

    fn superseded(&self, live: Incarnation) {
        let mut state = self.state.lock();
        if state.expelled.replace(live).is_some() {
            return;
        }
        let now = self.now();
        let peers: Vec<Peer> = state.links.peers().cloned().collect();
        for peer in peers {
            // The resulting `Down` effects run after the current effect.
            state.links.disconnect(&peer, now);
        }
        let me = state.links.me().node.clone();
        drop(state);
        // Report the other incarnation, so that the router stops instead of concluding that it is alone.
        self.inbound.peer_up(Peer::new(me, live));
        tracing::error!(me = %self.settings.node, %live, "another live node has this name; shutting down");
        self.wake.notify_one();
    }

    /// Returns the incarnation that took this node's name, if any.
    pub(super) fn expelled(&self) -> Option<Incarnation> {
        self.state.lock().expelled
    }
}

/// Stops the transport if an effect panics.
struct PanicGuard<'a>(&'a Mesh);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // It is unknown which effects reached the router, so the transport cannot continue.
            self.0.broken.store(true, Ordering::Release);
            self.0.stop();
        }
    }
}

/// Returns the connections that have output and whose writers have not been woken yet.
fn dirty(state: &mut State) -> SmallVec<[Arc<Connection>; 4]> {
    let mut dirty = SmallVec::new();
    while let Some(raw) = state.links.poll_dirty() {
        if let Some(connection) = state.connections.get(&raw) {
            if state.links.is_closing(raw) {
                connection.end_soon();
            }
            if !connection.woken.load(Ordering::Relaxed) {
                connection.woken.store(true, Ordering::Relaxed);
                dirty.push(connection.clone());
            }
        }
    }
    dirty
}

/// Returns `true` if the link layer's next timeout is due before the mesh task's timer.
fn is_early(state: &State) -> bool {
    match (state.links.poll_timeout(), state.alarm) {
        (Some(due), Some(alarm)) => due < alarm,
        (Some(_), None) => true,
        (None, _) => false,
    }
}

// Connections.
impl Mesh {
    /// Fixes the local incarnation and returns the local peer.
    pub(super) fn settle(&self) -> Peer {
        let mut state = self.state.lock();
        state.links.settle();
        state.links.me().clone()
    }

    /// Registers a connection that has authenticated as `node`. Returns `None` at the connection limit.
    pub(super) fn open(&self, node: NodeId, advertise: SocketAddr) -> Option<Arc<Connection>> {
        self.input(|state, now| {
            if state.connections.len() >= self.settings.limits.connections {
                return None;
            }
            state.last_raw += 1;
            let raw = RawId(state.last_raw);
            let connection = Arc::new(Connection::new(raw, node.clone(), advertise));
            state.connections.insert(raw, connection.clone());
            state.links.handle_opened_as(raw, node, now);
            Some(connection)
        })
    }

    /// Removes a closed connection.
    pub(super) fn closed(&self, connection: &Connection) {
        self.input(|state, now| {
            state.links.handle_closed(connection.raw, now);
            state.connections.remove(&connection.raw);
            state.events.push(Event::Check(connection.node.clone()));
        });
        connection.end_now();
    }

    /// Handles one read. Discovery messages are queued after the packets' effects have run, because a link's
    /// first messages often arrive in the same read as the packet that completes its handshake.
    pub(super) async fn received(&self, connection: &Connection, read: &mut Read) {
        if !read.packets.is_empty() {
            self.input_and_wait(|state, now| {
                for packet in read.packets.drain(..) {
                    state.links.handle_packet(connection.raw, packet, now);
                }
            })
            .await;
        }
        if read.messages.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        for message in read.messages.drain(..) {
            if state.messages >= MAX_MESSAGES {
                self.counters.dropped_message();
                continue;
            }
            state.messages += 1;
            state.events.push(Event::Message(connection.node.clone(), message));
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Moves a bounded amount of output into `into`, most urgent first.
    pub(super) fn output(&self, connection: &Connection, into: &mut Batch) -> WriterStep {
        let mut state = self.state.lock();
        connection.woken.store(false, Ordering::Relaxed);
        if state.running {
            state.waiting_writers.insert(connection.raw);
            return WriterStep::Later;
        }
        // Link control packets are few and precede the frames.
        loop {
            match state.links.poll_output(connection.raw, false) {
                Output::Packet(packet) => into.packet(packet),
                Output::Close => {
                    state.connections.remove(&connection.raw);
                    state.events.push(Event::Check(connection.node.clone()));
                    drop(state);
                    connection.end_soon();
                    self.wake.notify_one();
                    return WriterStep::Closed;
                }
                Output::Idle => break,
            }
        }
        let (mut bytes, mut count) = (0, 0);
        state.links.poll_chunks(connection.raw, |number, chunk| {
            into.chunk(number, chunk);
            bytes += chunk.part.len();
            count += 1;
            bytes < OUTPUT_BYTES && count < OUTPUT_PACKETS
        });
        if into.is_empty() { WriterStep::Idle } else { WriterStep::More }
    }

    /// Shuts down all links. Queued frames are still written, within a time limit.
    pub(super) fn goodbye(&self) {
        if self.broken.load(Ordering::Acquire) {
            let mut state = self.state.lock();
            state.running = false;
            for connection in state.connections.values() {
                connection.end_now();
            }
            drop(state);
            self.quiet.notify_waiters();
        }
        self.input(|state, now| state.links.shutdown(now));
        self.waiters.close();
    }

    /// Queues a discovery message for `node`. The message is lost if there is no connection.
    pub(super) fn tell(&self, node: &NodeId, message: Bytes) {
        let connection = {
            let state = self.state.lock();
            state.links.connection(node).and_then(|raw| state.connections.get(&raw).cloned())
        };
        if connection.is_some_and(|connection| !connection.queue_message(message)) {
            self.counters.dropped_message();
        }
    }

    pub(super) fn take_events(&self) -> Vec<Event> {
        let mut state = self.state.lock();
        state.messages = 0;
        std::mem::take(&mut state.events)
    }
}

/// The records decoded from one read of a connection.
#[derive(Debug, Default)]
pub(super) struct Read {
    pub(super) packets: Vec<Packet>,
    pub(super) messages: VecDeque<Bytes>,
}

/// The writer's next step after [`Mesh::output`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriterStep {
    /// Write the batch, then poll again.
    More,
    /// There is no output. The writer is woken when there is.
    Idle,
    /// Effects are running. The writer is woken when they have finished.
    Later,
    /// Write the batch, then close the connection.
    Closed,
}

// Sending.
impl Mesh {
    pub(super) fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let mut state = self.state.lock();
        state.links.try_send_at(to, frame, || self.now())?;
        if state.running {
            // The task that is running effects wakes the writers when it has finished.
            return Ok(());
        }
        let writers = dirty(&mut state);
        let alarm = is_early(&state);
        drop(state);
        for writer in writers {
            writer.wake.notify_one();
        }
        if alarm {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Returns the error for a failed start.
    pub(super) fn failure(&self) -> TransportError {
        let node = self.settings.node.clone();
        match self.phase.borrow().clone() {
            Phase::Superseded(live) => TransportError::Superseded { node, live },
            Phase::Starting | Phase::Running => {
                TransportError::Failed { reason: "the transport was shut down during startup".to_owned() }
            }
        }
    }
}
