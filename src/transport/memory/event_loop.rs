//! An in-memory node's event loop: feeds input to the link layer, runs its effects, and writes its output.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::Shared;
use super::connection::{Arrival, Connection, Item, NodeState};
use crate::transport::link::{Effect, Output, RawId, Refusal, Time};
use crate::transport::tick_timeout::TickTimeout;
use crate::types::NodeId;

/// The number of arrivals processed before their effects are run.
const BATCH: usize = 512;
/// The longest that continuous input may delay timers.
const LATE: Duration = Duration::from_millis(50);
/// The base of the exponential redial backoff. The first redial is immediate.
const REDIAL: Duration = Duration::from_millis(5);
const REDIAL_MAX: Duration = Duration::from_secs(1);

pub(super) struct EventLoop {
    network: Arc<Shared>,
    end: Arc<NodeState>,
    connections: BTreeMap<RawId, Arc<Connection>>,
    /// The peers of closed connections, kept until the effects have run.
    closed: BTreeMap<RawId, NodeId>,
    /// Connections that have frames to write but no capacity.
    blocked: BTreeSet<RawId>,
    arrived: VecDeque<Arrival>,
    late: BTreeMap<(Instant, u64), Item>,
    last_late: u64,
    /// The time of the next dial to each node.
    redial: BTreeMap<NodeId, Instant>,
    attempts: BTreeMap<NodeId, u32>,
    /// Nodes whose handshake was refused by either side. They are not redialled.
    refused: BTreeSet<NodeId>,
    /// The initial peers that start-up still waits for.
    untried: BTreeSet<NodeId>,
    settle_timer: TickTimeout,
    settled: watch::Sender<bool>,
}

impl Drop for EventLoop {
    /// Runs on every exit, including cancellation of the task and a panic in an effect.
    fn drop(&mut self) {
        self.network.remove(&self.end);
    }
}

impl EventLoop {
    pub(super) fn new(
        network: Arc<Shared>,
        end: Arc<NodeState>,
        untried: BTreeSet<NodeId>,
        settled: watch::Sender<bool>,
    ) -> Self {
        let settle_timer = TickTimeout::new(end.now(), network.config.suspect_after);
        Self {
            network,
            end,
            connections: BTreeMap::new(),
            closed: BTreeMap::new(),
            blocked: BTreeSet::new(),
            arrived: VecDeque::new(),
            late: BTreeMap::new(),
            last_late: 0,
            redial: BTreeMap::new(),
            attempts: BTreeMap::new(),
            refused: BTreeSet::new(),
            untried,
            settle_timer,
            settled,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            if self.end.is_gone() {
                return;
            }
            if self.end.stopping.load(Ordering::Acquire) {
                self.goodbye();
                return;
            }
            if self.end.frozen.load(Ordering::Acquire) {
                self.end.wake.notified().await;
                continue;
            }
            let more = self.read();
            self.carry_out();
            self.settle();
            self.redial_due();
            self.write();
            if more {
                // Let other tasks run between batches.
                tokio::task::yield_now().await;
                continue;
            }
            let end = self.end.clone();
            match self.deadline() {
                Some(at) => {
                    tokio::select! {
                        biased;
                        () = end.wake.notified() => {}
                        () = tokio::time::sleep_until(at) => {}
                    }
                }
                None => end.wake.notified().await,
            }
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let timeout = self.end.links.lock().poll_timeout().map(|at| self.end.instant(at));
        let late = self.late.keys().next().map(|(at, _)| *at);
        let redial = self.redial.values().min().copied();
        let settled = *self.settled.borrow();
        let tried = self.settle_timer.next_tick().filter(|_| !settled).map(|at| self.end.instant(at));
        [timeout, late, redial, tried].into_iter().flatten().min()
    }

    /// Feeds a batch of arrivals to the link layer, and returns whether more are waiting.
    fn read(&mut self) -> bool {
        let end = self.end.clone();
        let mut links = end.links.lock();
        let (now, instant) = (end.now(), Instant::now());
        for _ in 0..BATCH {
            let ripe = self.late.first_entry().filter(|entry| entry.key().0 <= instant);
            if let Some(entry) = ripe {
                let item = entry.remove();
                self.take(&mut links, item, now);
                continue;
            }
            end.take(&mut self.arrived);
            let Some(arrival) = self.arrived.pop_front() else { break };
            match arrival.due {
                Some(due) => {
                    self.last_late += 1;
                    self.late.insert((due, self.last_late), arrival.item);
                }
                None => self.take(&mut links, arrival.item, now),
            }
        }
        // Check the inbox even if delayed items filled the batch, because its notification is already
        // consumed.
        end.take(&mut self.arrived);
        // Fire timers after the input, so that a peer whose packets were waiting is not judged silent.
        // Continuous input may delay the timers by at most `LATE`.
        let more = !self.arrived.is_empty();
        if !more || links.poll_timeout().is_some_and(|due| due + LATE < now) {
            links.handle_timeout(now);
        }
        more
    }

    fn take(&mut self, links: &mut crate::transport::link::Links, item: Item, now: Time) {
        match item {
            Item::Opened(connection) => {
                let raw = connection.raw;
                self.redial.remove(&self.other(&connection).peer.node);
                self.connections.insert(raw, connection);
                links.handle_opened(raw, now);
            }
            Item::Packet(raw, packet) => {
                if packet.lane().is_some()
                    && let Some(connection) = self.connections.get(&raw)
                {
                    connection.release(1 - connection.side(&self.end.peer.node), &packet);
                }
                links.handle_packet(raw, packet, now);
            }
            Item::Closed(raw) => {
                links.handle_closed(raw, now);
                self.lost(raw);
            }
        }
    }

    fn other<'a>(&self, connection: &'a Connection) -> &'a Arc<NodeState> {
        connection.other(connection.side(&self.end.peer.node))
    }

    /// Removes a closed connection and schedules a redial with backoff.
    fn lost(&mut self, raw: RawId) {
        self.blocked.remove(&raw);
        let Some(connection) = self.connections.remove(&raw) else { return };
        let node = self.other(&connection).peer.node.clone();
        self.closed.insert(raw, node.clone());
        if self.refused.contains(&node) {
            return;
        }
        let attempts = self.attempts.entry(node.clone()).or_default();
        let wait = match *attempts {
            0 => Duration::ZERO,
            n => REDIAL_MAX.min(REDIAL * (1 << n.min(10))),
        };
        *attempts += 1;
        self.redial.insert(node, Instant::now() + wait);
    }

    fn redial_due(&mut self) {
        if self.redial.is_empty() {
            return;
        }
        let now = Instant::now();
        let due: Vec<NodeId> =
            self.redial.iter().filter(|(_, at)| **at <= now).map(|(node, _)| node.clone()).collect();
        for node in due {
            self.redial.remove(&node);
            // The network itself reconnects a partitioned pair when the partition heals.
            if !self.network.connect(&self.end, &node) {
                self.attempts.remove(&node);
            }
        }
    }

    fn carry_out(&mut self) {
        loop {
            let effects = self.end.links.lock().take_effects();
            if effects.is_empty() {
                self.closed.clear();
                return;
            }
            for effect in effects {
                if self.end.is_gone() {
                    return;
                }
                self.effect(effect);
            }
        }
    }

    fn effect(&mut self, effect: Effect) {
        let inbound = &self.end.inbound;
        match effect {
            Effect::Frame(peer, frame) => inbound.frame(&peer, frame),
            Effect::Up(peer) => {
                self.attempts.remove(&peer.node);
                self.refused.remove(&peer.node);
                inbound.peer_up(peer);
            }
            Effect::Suspect(peer) => inbound.peer_suspect(&peer),
            Effect::Resumed(peer) => {
                self.attempts.remove(&peer.node);
                inbound.peer_resumed(&peer);
            }
            Effect::Down(peer, reason) => {
                tracing::debug!(me = %self.end.peer, %peer, %reason, "peer down");
                inbound.peer_down(&peer);
                self.end.waiters.forget(&peer);
            }
            Effect::Room(peer) => self.end.waiters.wake(&peer),
            Effect::Refused { node: Some(node), refusal, .. } => {
                tracing::warn!(me = %self.end.peer, %node, %refusal, "link refused");
                self.untried.remove(&node);
                if !matches!(refusal, Refusal::Known { .. }) {
                    self.redial.remove(&node);
                    self.refused.insert(node);
                }
            }
            Effect::Refused { raw, node: None, refusal } => {
                tracing::warn!(me = %self.end.peer, %refusal, "link refused");
                let open = self.connections.get(&raw).map(|connection| &self.other(connection).peer.node);
                if let Some(node) = open.or_else(|| self.closed.get(&raw)).cloned() {
                    self.redial.remove(&node);
                    self.untried.remove(&node);
                    self.refused.insert(node);
                }
            }
            // The network keeps names unique and incarnations increasing, so these cannot occur.
            Effect::Superseded { .. } | Effect::Reborn => {}
        }
    }

    /// Reports discovery as settled once each initial peer is linked or tried, or the timeout expires.
    fn settle(&mut self) {
        if *self.settled.borrow() {
            return;
        }
        if !self.untried.is_empty() {
            let links = self.end.links.lock();
            self.untried.retain(|node| !links.is_linked(node));
        }
        if self.untried.is_empty() || self.settle_timer.poll(self.end.now()) {
            self.end.inbound.discovery_settled();
            self.settled.send_replace(true);
        }
    }

    fn write(&mut self) {
        for raw in std::mem::take(&mut self.blocked) {
            self.write_one(raw);
        }
        loop {
            let Some(raw) = self.end.links.lock().poll_dirty() else { return };
            self.write_one(raw);
        }
    }

    fn write_one(&mut self, raw: RawId) {
        let Some(connection) = self.connections.get(&raw).cloned() else { return };
        let side = connection.side(&self.end.peer.node);
        let mut items = Vec::new();
        let mut closed = false;
        {
            let mut links = self.end.links.lock();
            loop {
                let room = connection.has_capacity(side);
                match links.poll_output(raw, room) {
                    Output::Packet(packet) => {
                        if packet.lane().is_some() {
                            connection.sent(side, &packet);
                        }
                        items.push(Item::Packet(raw, packet));
                    }
                    Output::Close => {
                        items.push(Item::Closed(raw));
                        closed = true;
                        break;
                    }
                    Output::Idle => {
                        if !room {
                            self.blocked.insert(raw);
                        }
                        break;
                    }
                }
            }
        }
        self.network.carry(&connection, side, items);
        if closed {
            self.network.closed(&connection);
            self.lost(raw);
        }
    }

    /// Shuts down gracefully, writing the queued frames first.
    fn goodbye(&mut self) {
        let now = self.end.now();
        self.end.links.lock().shutdown(now);
        self.write();
        self.network.remove(&self.end);
    }
}
