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
use crate::transport::patience::Patience;
use crate::types::{Incarnation, NodeId, Peer};

/// The number of events processed before their effects are run.
const BATCH: usize = 512;
/// The time limit of a graceful shutdown.
const GOODBYE: Duration = Duration::from_secs(1);
/// Limits on the logged refusals that are remembered, for dialled and for inbound connections.
const NEWS: usize = 1024;
const NEWS_OF_STRANGERS: usize = 64;
/// The limit on finished dial attempts that are remembered until the initial peers are known.
const EARLY: usize = 1024;
/// A timer that is this late indicates a process pause, during which the readers did not run either.
const LATE: Duration = Duration::from_millis(50);

pub(super) struct Seat {
    life: Arc<Shared>,
    wires: BTreeMap<RawId, Arc<Connection>>,
    /// The name in each connection's `Hello`.
    names: BTreeMap<RawId, NodeId>,
    /// The target of each outbound connection.
    dialled: BTreeMap<RawId, NodeId>,
    news: News,
    /// Closed connections. Their names are kept until the effects have run.
    closed: Vec<RawId>,
    /// Connections that have frames to write but no capacity.
    blocked: BTreeSet<RawId>,
    arrived: VecDeque<Event>,
    /// Inbox permits, released once the effects have run.
    handled: Vec<OwnedSemaphorePermit>,
    /// The initial peers that start-up still waits for, and its timeout. `None` until those peers are known.
    untried: Option<(BTreeSet<NodeId>, Patience)>,
    /// Nodes whose dial attempt finished before `untried` was set.
    early: BTreeSet<NodeId>,
    longest: Duration,
    tell: watch::Sender<Progress>,
}

impl Drop for Seat {
    /// Runs on every exit, including cancellation of the task and a panic in an effect.
    fn drop(&mut self) {
        drop(self.life.leave());
    }
}

impl Seat {
    pub(super) fn new(life: Arc<Shared>, config: &LinkConfig, tell: watch::Sender<Progress>) -> Self {
        Self {
            life,
            wires: BTreeMap::new(),
            names: BTreeMap::new(),
            dialled: BTreeMap::new(),
            news: News::default(),
            closed: Vec::new(),
            blocked: BTreeSet::new(),
            arrived: VecDeque::new(),
            handled: Vec::new(),
            untried: None,
            early: BTreeSet::new(),
            longest: config.handshake_timeout.min(Duration::from_secs(3600)),
            tell,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            match self.life.stopping() {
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
        if let Some(mut tasks) = self.life.leave() {
            tasks.shutdown().await;
        }
    }

    /// Waits for an event or the next timeout.
    async fn rest(&self) {
        let timeout = self.life.links.lock().poll_timeout().map(|at| self.life.instant(at));
        let starting = *self.tell.borrow() == Progress::Starting;
        let patience = self.untried.as_ref().filter(|_| starting).map(|(_, patience)| patience);
        let tried = patience.and_then(Patience::next).map(|at| self.life.instant(at));
        let Some(at) = [timeout, tried].into_iter().flatten().min() else {
            self.life.wake.notified().await;
            return;
        };
        tokio::select! {
            biased;
            () = self.life.wake.notified() => {}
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
struct News {
    dialled: BTreeSet<(NodeId, String)>,
    strangers: BTreeSet<String>,
}

impl News {
    fn is_news(&mut self, dialled: Option<&NodeId>, claimed: Option<&NodeId>, refusal: &Refusal) -> bool {
        if let Some(node) = dialled {
            if self.dialled.len() >= NEWS {
                self.dialled.clear();
            }
            return self.dialled.insert((node.clone(), refusal.to_string()));
        }
        self.strangers.len() < NEWS_OF_STRANGERS && self.strangers.insert(format!("{claimed:?}: {refusal}"))
    }
}

// Input.
impl Seat {
    /// Feeds a batch of events to the link layer, and returns whether more are waiting.
    fn read(&mut self) -> bool {
        let life = self.life.clone();
        let mut links = life.links.lock();
        let now = life.now();
        for _ in 0..BATCH {
            life.take(&mut self.arrived);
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
                self.untried = Some((nodes, Patience::new(self.life.now(), self.longest)));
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
            tracing::warn!(me = %self.life.node, %expected, %node, "peer claimed an unexpected name");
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
impl Seat {
    fn carry_out(&mut self) {
        loop {
            let effects = self.life.links.lock().take_effects();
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
        let (life, inbound) = (&self.life, &self.life.inbound);
        match effect {
            Effect::Frame(peer, frame) => inbound.frame(&peer, frame),
            Effect::Up(peer) => {
                life.dials.lock().linked(&peer.node);
                inbound.peer_up(peer);
            }
            Effect::Suspect(peer) => inbound.peer_suspect(&peer),
            Effect::Resumed(peer) => {
                life.dials.lock().linked(&peer.node);
                inbound.peer_resumed(&peer);
            }
            Effect::Down(peer, reason) => {
                tracing::debug!(me = %life.node, %peer, %reason, "peer down");
                inbound.peer_down(&peer);
                life.waiters.forget(&peer);
            }
            Effect::Room(peer) => life.waiters.wake(&peer),
            Effect::Refused { raw, node, refusal } => {
                let node = node.or_else(|| self.names.get(&raw).cloned());
                let dialled = self.dialled.get(&raw);
                if self.news.is_news(dialled, node.as_ref(), &refusal) {
                    tracing::warn!(me = %life.node, ?node, %refusal, "link refused");
                }
                // The node will return with a higher incarnation.
                if matches!(refusal, Refusal::Known { .. }) {
                    return;
                }
                // An inbound connection can claim any name, so only a refused dial triggers the backoff.
                if let Some(node) = dialled {
                    life.dials.lock().refused(node, life.now());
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
        let life = &self.life;
        let starting = self.tell.send_if_modified(|progress| {
            let starting = *progress == Progress::Starting;
            if starting {
                *progress = Progress::Superseded(live);
            }
            starting
        });
        if starting || !matches!(*self.tell.borrow(), Progress::Settled(_)) || life.stopping().is_some() {
            return;
        }
        tracing::error!(me = %life.node, %live, "another live node has this name; shutting down");
        {
            let mut links = life.links.lock();
            let peers: Vec<Peer> = links.peers().cloned().collect();
            for peer in peers {
                // The resulting `Down` effects run after the current effect.
                links.disconnect(&peer, life.now());
            }
        }
        // Report the other incarnation, so that the router stops instead of concluding that it is alone.
        life.inbound.peer_up(Peer::new(life.node.clone(), live));
        life.stop(Stop::Graceful);
    }

    /// Reports discovery as settled once each initial peer is linked or tried, or the timeout expires.
    fn settle(&mut self) {
        if *self.tell.borrow() != Progress::Starting {
            return;
        }
        let Some((untried, patience)) = &mut self.untried else { return };
        let links = self.life.links.lock();
        untried.retain(|node| !links.is_linked(node));
        if untried.is_empty() || patience.look(self.life.now()) {
            let me = links.me().clone();
            drop(links);
            self.life.inbound.discovery_settled();
            self.tell.send_replace(Progress::Settled(me));
        }
    }

    fn write(&mut self) {
        for raw in std::mem::take(&mut self.blocked) {
            self.write_one(raw);
        }
        loop {
            let Some(raw) = self.life.links.lock().poll_dirty() else { return };
            self.write_one(raw);
        }
    }

    fn write_one(&mut self, raw: RawId) {
        let Some(wire) = self.wires.get(&raw).cloned() else { return };
        let stopping = self.life.stopping().is_some();
        let mut links = self.life.links.lock();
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
        let now = self.life.now();
        self.life.links.lock().shutdown(now);
        self.write();
        let written = async {
            while self.life.connections.load(Ordering::Acquire) > 0 {
                // Close connections that opened in the meantime.
                let mut rest = VecDeque::new();
                self.life.take(&mut rest);
                for arrival in self.arrived.drain(..).chain(rest) {
                    if let Event::Opened(wire) = arrival {
                        wire.close();
                    }
                }
                if self.life.stopping() == Some(Stop::Abort) {
                    return;
                }
                self.life.wake.notified().await;
            }
        };
        let _ = tokio::time::timeout(GOODBYE, written).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_news_once_and_strangers_soon_no_more() {
        let mut news = News::default();
        let node = |name: &str| NodeId::new(name).unwrap();
        let refusal = |theirs| Refusal::Vnodes { theirs, ours: 1 };
        assert!(news.is_news(Some(&node("b")), Some(&node("b")), &refusal(2)));
        assert!(!news.is_news(Some(&node("b")), Some(&node("b")), &refusal(2)));
        assert!(news.is_news(Some(&node("b")), None, &refusal(3)), "another cause");
        let logged = (0..10_000)
            .filter(|number| news.is_news(None, Some(&node(&format!("n{number}"))), &refusal(2)))
            .count();
        assert_eq!(logged, NEWS_OF_STRANGERS);
        for number in 0..2 * NEWS {
            assert!(news.is_news(Some(&node(&format!("n{number}"))), None, &refusal(2)), "a node of ours");
        }
        assert!(news.dialled.len() <= NEWS);
    }
}
