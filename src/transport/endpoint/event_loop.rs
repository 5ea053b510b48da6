//! An endpoint's event loop: feeds input to the link layer, runs its effects, and writes its output.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;

use super::connection::Connection;
use super::shared::{Event, Progress, Shared, Stop};
use crate::transport::link::{Effect, LinkConfig, Links, Output, Packet, RawId, Refusal, Time};
use crate::transport::tick_timeout::TickTimeout;
use crate::types::{Incarnation, NodeId, Peer};

/// The number of events processed before their effects are run.
const BATCH: usize = 512;
/// The time limit of a graceful shutdown.
const GOODBYE: Duration = Duration::from_secs(1);
/// Limits on the logged refusals that are remembered, for dialled and for inbound connections.
const MAX_LOGGED_DIALLED: usize = 1024;
const MAX_LOGGED_INBOUND: usize = 64;
/// The limit on finished dial attempts that are remembered until the initial peers are known.
const EARLY: usize = 1024;
/// A timer that is this late indicates a process pause, during which the readers did not run either.
const LATE: Duration = Duration::from_millis(50);

pub(super) struct EventLoop {
    shared: Arc<Shared>,
    wires: BTreeMap<RawId, Arc<Connection>>,
    /// The name in each connection's `Hello`.
    names: BTreeMap<RawId, NodeId>,
    /// The target of each outbound connection.
    dialled: BTreeMap<RawId, NodeId>,
    refusal_log: RefusalLog,
    /// Closed connections. Their names are kept until the effects have run.
    closed: Vec<RawId>,
    /// Connections that have frames to write but no capacity.
    blocked: BTreeSet<RawId>,
    arrived: VecDeque<Event>,
    /// Inbox permits, released once the effects have run.
    handled: Vec<OwnedSemaphorePermit>,
    /// The initial peers that start-up still waits for, and its timeout. `None` until those peers are known.
    untried: Option<(BTreeSet<NodeId>, TickTimeout)>,
    /// Nodes whose dial attempt finished before `untried` was set.
    early: BTreeSet<NodeId>,
    longest: Duration,
    progress: watch::Sender<Progress>,
}

impl Drop for EventLoop {
    /// Runs on every exit, including cancellation of the task and a panic in an effect.
    fn drop(&mut self) {
        drop(self.shared.leave());
    }
}

impl EventLoop {
    pub(super) fn new(shared: Arc<Shared>, config: &LinkConfig, progress: watch::Sender<Progress>) -> Self {
        Self {
            shared,
            wires: BTreeMap::new(),
            names: BTreeMap::new(),
            dialled: BTreeMap::new(),
            refusal_log: RefusalLog::default(),
            closed: Vec::new(),
            blocked: BTreeSet::new(),
            arrived: VecDeque::new(),
            handled: Vec::new(),
            untried: None,
            early: BTreeSet::new(),
            longest: config.handshake_timeout.min(Duration::from_secs(3600)),
            progress,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            match self.shared.stopping() {
                Some(Stop::Abort) => break,
                Some(Stop::Graceful) => {
                    self.goodbye().await;
                    break;
                }
                None => {}
            }
            let more = self.read();
            self.carry_out();
            self.handled.clear();
            self.settle();
            self.write();
            if more {
                // Let other tasks run between batches.
                tokio::task::yield_now().await;
                continue;
            }
            self.rest().await;
        }
        if let Some(mut tasks) = self.shared.leave() {
            tasks.shutdown().await;
        }
    }

    /// Waits for an event or the next timeout.
    async fn rest(&self) {
        let timeout = self.shared.links.lock().poll_timeout().map(|at| self.shared.instant(at));
        let starting = *self.progress.borrow() == Progress::Starting;
        let settle_timer = self.untried.as_ref().filter(|_| starting).map(|(_, settle_timer)| settle_timer);
        let tried = settle_timer.and_then(TickTimeout::next_tick).map(|at| self.shared.instant(at));
        let Some(at) = [timeout, tried].into_iter().flatten().min() else {
            self.shared.wake.notified().await;
            return;
        };
        tokio::select! {
            biased;
            () = self.shared.wake.notified() => {}
            () = tokio::time::sleep_until(at) => {}
        }
        if Instant::now() >= at + LATE {
            // The readers were paused too. Let them queue pending input before peers are judged silent.
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Deduplicates refusal logs: one line per dialled node and cause. Inbound connections can claim any number
/// of names, so their lines have a fixed total limit.
#[derive(Default)]
struct RefusalLog {
    dialled: BTreeSet<(NodeId, String)>,
    inbound: BTreeSet<String>,
}

impl RefusalLog {
    fn should_log(&mut self, dialled: Option<&NodeId>, claimed: Option<&NodeId>, refusal: &Refusal) -> bool {
        if let Some(node) = dialled {
            if self.dialled.len() >= MAX_LOGGED_DIALLED {
                self.dialled.clear();
            }
            return self.dialled.insert((node.clone(), refusal.to_string()));
        }
        self.inbound.len() < MAX_LOGGED_INBOUND && self.inbound.insert(format!("{claimed:?}: {refusal}"))
    }
}

// Input.
impl EventLoop {
    /// Feeds a batch of events to the link layer, and returns whether more are waiting.
    fn read(&mut self) -> bool {
        let shared = self.shared.clone();
        let mut links = shared.links.lock();
        let now = shared.now();
        for _ in 0..BATCH {
            shared.take(&mut self.arrived);
            let Some(arrival) = self.arrived.pop_front() else { break };
            self.take(&mut links, arrival, now);
        }
        // Fire timers after the input, so that a peer whose packets were waiting is not judged silent.
        // Continuous input may delay the timers by at most `LATE`.
        let more = !self.arrived.is_empty();
        if !more || links.poll_timeout().is_some_and(|due| due + LATE < now) {
            links.handle_timeout(now);
        }
        more
    }

    fn take(&mut self, links: &mut Links, arrival: Event, now: Time) {
        match arrival {
            Event::Opened(wire) => {
                links.handle_opened(wire.raw, now);
                if let Some(node) = wire.expected.as_ref().filter(|_| wire.dialled) {
                    self.dialled.insert(wire.raw, node.clone());
                }
                self.wires.insert(wire.raw, wire);
            }
            Event::Packet(raw, packet, room) => {
                self.handled.push(room);
                if !self.names.contains_key(&raw) && !self.greeted(raw, &packet) {
                    self.break_off(links, raw, now);
                    return;
                }
                links.handle_packet(raw, packet, now);
            }
            Event::Malformed(raw) => {
                // An empty packet makes the link layer count the error and close the connection.
                let nothing = Packet { head: Bytes::new(), body: Bytes::new() };
                links.handle_packet(raw, nothing, now);
            }
            Event::Closed(raw) => {
                links.handle_closed(raw, now);
                self.forget(raw);
            }
            Event::Tried(node) => {
                // Another connection to the node may still be in its handshake.
                if !links.has_connection(&node) {
                    self.tried(node);
                }
            }
            Event::Expect(mut nodes) => {
                let early = std::mem::take(&mut self.early);
                nodes.retain(|node| !early.contains(node));
                self.untried = Some((nodes, TickTimeout::new(self.shared.now(), self.longest)));
            }
            Event::Break(node) => {
                for (raw, _) in self.names.iter().filter(|(_, name)| **name == node) {
                    if let Some(wire) = self.wires.get(raw) {
                        wire.abort();
                    }
                }
            }
        }
    }

    /// Stops waiting for `node` during start-up.
    fn tried(&mut self, node: NodeId) {
        if let Some((untried, _)) = &mut self.untried {
            untried.remove(&node);
        } else if self.early.len() < EARLY {
            self.early.insert(node);
        }
    }

    /// Returns `false` if the packet is a `Hello` from a node other than the expected one.
    fn greeted(&mut self, raw: RawId, packet: &Packet) -> bool {
        let Some(wire) = self.wires.get(&raw) else { return true };
        // The link layer handles any other first packet.
        let Some(node) = packet.hello_sender() else { return true };
        if let Some(expected) = wire.expected.as_ref().filter(|expected| **expected != node) {
            tracing::warn!(me = %self.shared.node, %expected, %node, "peer claimed an unexpected name");
            return false;
        }
        self.names.insert(raw, node);
        true
    }

    fn break_off(&mut self, links: &mut Links, raw: RawId, now: Time) {
        links.handle_closed(raw, now);
        if let Some(wire) = self.wires.get(&raw) {
            wire.abort();
        }
        self.forget(raw);
    }

    fn forget(&mut self, raw: RawId) {
        self.blocked.remove(&raw);
        self.wires.remove(&raw);
        self.closed.push(raw);
    }
}

// Effects and output.
impl EventLoop {
    fn carry_out(&mut self) {
        loop {
            let effects = self.shared.links.lock().take_effects();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                self.effect(effect);
            }
        }
        for raw in self.closed.drain(..) {
            self.names.remove(&raw);
            self.dialled.remove(&raw);
        }
    }

    fn effect(&mut self, effect: Effect) {
        let (shared, inbound) = (&self.shared, &self.shared.inbound);
        match effect {
            Effect::Frame(peer, frame) => inbound.frame(&peer, frame),
            Effect::Up(peer) => {
                shared.dials.lock().linked(&peer.node);
                inbound.peer_up(peer);
            }
            Effect::Suspect(peer) => inbound.peer_suspect(&peer),
            Effect::Resumed(peer) => {
                shared.dials.lock().linked(&peer.node);
                inbound.peer_resumed(&peer);
            }
            Effect::Down(peer, reason) => {
                tracing::debug!(me = %shared.node, %peer, %reason, "peer down");
                inbound.peer_down(&peer);
                shared.waiters.forget(&peer);
            }
            Effect::Room(peer) => shared.waiters.wake(&peer),
            Effect::Refused { raw, node, refusal } => {
                let node = node.or_else(|| self.names.get(&raw).cloned());
                let dialled = self.dialled.get(&raw);
                if self.refusal_log.should_log(dialled, node.as_ref(), &refusal) {
                    tracing::warn!(me = %shared.node, ?node, %refusal, "link refused");
                }
                // The node will return with a higher incarnation.
                if matches!(refusal, Refusal::Known { .. }) {
                    return;
                }
                // An inbound connection can claim any name, so only a refused dial triggers the backoff.
                if let Some(node) = dialled {
                    shared.dials.lock().refused(node, shared.now());
                }
                // The refused node may be the dialling side of the pair, so start-up must not wait for it.
                if let Some(node) = node {
                    self.tried(node);
                }
            }
            Effect::Superseded { live } => self.superseded(live),
            // The incarnation is fixed from the start.
            Effect::Reborn => {}
        }
    }

    /// Handles another live node with this name: fails the start, or shuts down if already started.
    fn superseded(&mut self, live: Incarnation) {
        let shared = &self.shared;
        let starting = self.progress.send_if_modified(|progress| {
            let starting = *progress == Progress::Starting;
            if starting {
                *progress = Progress::Superseded(live);
            }
            starting
        });
        if starting || !matches!(*self.progress.borrow(), Progress::Settled(_)) || shared.stopping().is_some()
        {
            return;
        }
        tracing::error!(me = %shared.node, %live, "another live node has this name; shutting down");
        {
            let mut links = shared.links.lock();
            let peers: Vec<Peer> = links.peers().cloned().collect();
            for peer in peers {
                // The resulting `Down` effects run after the current effect.
                links.disconnect(&peer, shared.now());
            }
        }
        // Report the other incarnation, so that the router stops instead of concluding that it is alone.
        shared.inbound.peer_up(Peer::new(shared.node.clone(), live));
        shared.stop(Stop::Graceful);
    }

    /// Reports discovery as settled once each initial peer is linked or tried, or the timeout expires.
    fn settle(&mut self) {
        if *self.progress.borrow() != Progress::Starting {
            return;
        }
        let Some((untried, settle_timer)) = &mut self.untried else { return };
        let links = self.shared.links.lock();
        untried.retain(|node| !links.is_linked(node));
        if untried.is_empty() || settle_timer.poll(self.shared.now()) {
            let me = links.me().clone();
            drop(links);
            self.shared.inbound.discovery_settled();
            self.progress.send_replace(Progress::Settled(me));
        }
    }

    fn write(&mut self) {
        for raw in std::mem::take(&mut self.blocked) {
            self.write_one(raw);
        }
        loop {
            let Some(raw) = self.shared.links.lock().poll_dirty() else { return };
            self.write_one(raw);
        }
    }

    fn write_one(&mut self, raw: RawId) {
        let Some(wire) = self.wires.get(&raw).cloned() else { return };
        let stopping = self.shared.stopping().is_some();
        let mut links = self.shared.links.lock();
        loop {
            let room = stopping || wire.has_capacity();
            if !room && wire.is_at_hard_limit() {
                self.blocked.insert(raw);
                return;
            }
            match links.poll_output(raw, room) {
                Output::Packet(packet) => wire.write(packet),
                Output::Close => {
                    drop(links);
                    wire.close();
                    self.forget(raw);
                    return;
                }
                Output::Idle => {
                    if !room {
                        self.blocked.insert(raw);
                    }
                    return;
                }
            }
        }
    }

    /// Shuts down gracefully, writing the queued frames first.
    async fn goodbye(&mut self) {
        let now = self.shared.now();
        self.shared.links.lock().shutdown(now);
        self.write();
        let written = async {
            while self.shared.connections.load(Ordering::Acquire) > 0 {
                // Close connections that opened in the meantime.
                let mut rest = VecDeque::new();
                self.shared.take(&mut rest);
                for arrival in self.arrived.drain(..).chain(rest) {
                    if let Event::Opened(wire) = arrival {
                        wire.close();
                    }
                }
                if self.shared.stopping() == Some(Stop::Abort) {
                    return;
                }
                self.shared.wake.notified().await;
            }
        };
        let _ = tokio::time::timeout(GOODBYE, written).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_logged_once_and_inbound_refusal_logs_are_bounded() {
        let mut refusal_log = RefusalLog::default();
        let node = |name: &str| NodeId::new(name).unwrap();
        let refusal = |theirs| Refusal::Vnodes { theirs, ours: 1 };
        assert!(refusal_log.should_log(Some(&node("b")), Some(&node("b")), &refusal(2)));
        assert!(!refusal_log.should_log(Some(&node("b")), Some(&node("b")), &refusal(2)));
        assert!(refusal_log.should_log(Some(&node("b")), None, &refusal(3)), "another cause");
        let logged = (0..10_000)
            .filter(|number| refusal_log.should_log(None, Some(&node(&format!("n{number}"))), &refusal(2)))
            .count();
        assert_eq!(logged, MAX_LOGGED_INBOUND);
        for number in 0..2 * MAX_LOGGED_DIALLED {
            assert!(
                refusal_log.should_log(Some(&node(&format!("n{number}"))), None, &refusal(2)),
                "a node of ours"
            );
        }
        assert!(refusal_log.dialled.len() <= MAX_LOGGED_DIALLED);
    }
}
