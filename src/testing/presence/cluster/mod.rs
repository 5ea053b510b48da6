//! The simulated nodes and links. Like the driver, the cluster polls a link, a timer or a waiting caller only
//! after an effect has asked for it, so a lost wake-up shows as a failure to converge.

mod rooms;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::rooms::{DELAY, Rooms};
use super::oracle::{Live, Observer, Truth};
use super::{Report, Step};
use crate::presence::node::message::Batch;
use crate::presence::node::{Effect, LinkId, Node, Removal, Settings, link_id};
use crate::presence::{EntryId, PresenceEvent, Record};
use crate::testing::kit::{Checked, End, Mesh, Simulation};
use crate::testing::oracle::Violation;
use crate::types::{Group, Incarnation, NodeId, Peer};

/// One end of a session, with the batches that it has sent.
#[derive(Clone, Default)]
struct Side {
    end: End,
    /// The incarnation at the other end, while `end` is `Up`.
    peer: Option<Peer>,
    suspects: bool,
    /// The encoded batches in flight from this end.
    wire: VecDeque<Vec<u8>>,
}

#[derive(Clone, Default)]
struct Session {
    sides: [Side; 2],
    broken: bool,
}

struct Host {
    peer: Peer,
    node: Node,
    /// The links whose sender task is awake.
    sending: BTreeSet<LinkId>,
    /// True while the node's periodic timer runs.
    ticking: bool,
    /// The time at which the node has asked to be woken.
    deadline: Option<Duration>,
}

pub(super) struct Cluster {
    settings: Settings,
    hosts: Vec<Host>,
    mesh: Mesh<Session>,
    stalled: BTreeSet<(usize, usize)>,
    /// The entries that are tracked now.
    truth: Truth,
    /// Every entry that has ever been tracked.
    tracked: BTreeSet<EntryId>,
    observers: Vec<Observer>,
    rooms: Rooms,
    report: Report,
}

fn group(index: usize) -> Group {
    format!("g{index}").into()
}

// Nodes and watchers.
impl Cluster {
    /// Creates unconnected nodes.
    pub(super) fn new(nodes: usize, settings: Settings) -> Self {
        let name = |index| NodeId::new(format!("n{index}")).unwrap_or_else(|_| NodeId::placeholder());
        let hosts = (0..nodes).map(|index| Host::new(Peer::new(name(index), Incarnation::MIN), settings));
        let mut cluster = Self {
            settings,
            hosts: hosts.collect(),
            mesh: Mesh::new(nodes, Session::default()),
            stalled: BTreeSet::new(),
            truth: Truth::new(),
            tracked: BTreeSet::new(),
            observers: Vec::new(),
            rooms: Rooms::default(),
            report: Report::default(),
        };
        for node in 0..nodes {
            cluster.connect_to_self(node);
        }
        cluster
    }

    pub(super) fn report(&self) -> Report {
        self.report
    }

    /// Gives a node an input and carries out its effects.
    fn input<R>(&mut self, at: usize, act: impl FnOnce(&mut Node) -> R) -> R {
        self.report.inputs += 1;
        let host = &mut self.hosts[at];
        host.node.handle_time(self.rooms.now);
        let result = act(&mut host.node);
        for effect in host.node.poll_effects() {
            match effect {
                Effect::Transmit(id) => _ = host.sending.insert(id),
                Effect::Tick => host.ticking = true,
                Effect::Deadline => host.deadline = host.node.next_deadline(),
                Effect::Wake(number) => {
                    if let Some(live) = self.truth.get_mut(&EntryId { owner: host.peer.clone(), number }) {
                        if !live.confirmed && host.node.is_visible(&live.group) {
                            live.confirmed = true;
                            self.rooms.owe(&live.group);
                        }
                    }
                    let queries = self.rooms.queries.iter_mut().map(|(observer, _)| observer);
                    for observer in self.observers.iter_mut().chain(queries) {
                        if observer.node == at && observer.number == number {
                            observer.parked = false;
                        }
                    }
                    if let Some(stream) = self.rooms.streams.get_mut(&at)
                        && stream.number == number
                    {
                        stream.parked = false;
                    }
                }
            }
        }
        result
    }

    fn track(&mut self, node: usize, group: Group, key: String) {
        let record = Record::new(key.as_str().into(), 1u64.to_le_bytes().into());
        let (group, number) = self.input(node, |owner| owner.track(group, record));
        let id = EntryId { owner: self.hosts[node].peer.clone(), number };
        let confirmed = self.hosts[node].node.is_visible(&group);
        self.tracked.insert(id.clone());
        if (0..self.hosts.len()).any(|other| !self.is_intact(node, other)) {
            self.rooms.gone_at.insert(id.clone(), self.rooms.now);
        }
        self.truth.insert(id, Live { node, group, key, version: 1, confirmed });
    }

    /// Removes the `nth` entry if `removal` is set, and otherwise updates its metadata.
    fn edit(&mut self, nth: usize, removal: Option<Removal>) {
        let nth = nth % self.truth.len().max(1);
        let Some((id, live)) = self.truth.iter_mut().nth(nth) else { return };
        live.version += 1;
        let id = id.clone();
        let live = live.clone();
        if let Some(mut removal) = removal {
            if removal == Removal::Immediate && live.key == "k2" {
                self.expect_immediate_leave(&id, &live);
            } else {
                removal = Removal::Delayed;
            }
            self.truth.remove(&id);
            self.rooms.gone_at.entry(id.clone()).or_insert(self.rooms.now);
            if live.confirmed {
                self.rooms.owe(&live.group);
            }
            self.input(live.node, |owner| owner.untrack(&live.group, id.number, removal));
        } else {
            let meta = live.version.to_le_bytes();
            self.input(live.node, |owner| owner.update(&live.group, id.number, meta.into()));
        }
    }

    fn watch(&mut self, node: usize, group: Group, delay: Duration) {
        let number = self.input(node, |node| node.watch(&group, delay));
        self.observers.push(Observer { delay, ..self.observer(node, group, number) });
    }

    /// Creates the oracle's state for a watcher or a query that starts now.
    fn observer(&self, node: usize, group: Group, number: u64) -> Observer {
        let at_start = self.truth.iter().filter(|(_, live)| live.group == group);
        Observer {
            node,
            number,
            delay: Duration::ZERO,
            parked: self.hosts[node].node.is_starting(&group, number),
            at_start: Some(at_start.map(|(id, live)| (id.clone(), live.clone())).collect()),
            tracked_before: self.tracked.clone(),
            disconnected: (0..self.hosts.len()).filter(|other| !self.is_intact(node, *other)).collect(),
            entries: BTreeMap::new(),
            must_leave: BTreeMap::new(),
            group,
        }
    }

    /// Gives the node of the `nth` watcher an input for that watcher, and returns the watcher's index.
    fn with_watcher(&mut self, nth: usize, act: impl FnOnce(&mut Node, &Group, u64)) -> Option<usize> {
        let index = nth.checked_rem(self.observers.len())?;
        let Observer { node, group, number, .. } = &self.observers[index];
        let node = *node;
        let group = group.clone();
        let number = *number;
        self.input(node, |node| act(node, &group, number));
        Some(index)
    }

    /// Reads and checks a watcher's pending events, unless it waits to be woken.
    fn read(&mut self, index: usize) -> Checked {
        let Some(observer) = self.observers.get(index) else { return Ok(()) };
        if !observer.parked && observer.at_start.is_some() {
            let group = observer.group.clone();
            let number = observer.number;
            let delay = observer.delay;
            self.observers[index].parked = self.input(observer.node, |node| {
                node.is_starting(&group, number)
                    || node.recall(&group, delay).is_some_and(|query| node.is_asking(query))
            });
        }
        let observer = &mut self.observers[index];
        while !observer.parked {
            let node = &mut self.hosts[observer.node].node;
            let Some(event) = node.poll_event(&observer.group, observer.number) else {
                observer.parked = true;
                break;
            };
            match &event {
                PresenceEvent::Snapshot(_) if observer.at_start.is_none() => self.report.resyncs += 1,
                PresenceEvent::Snapshot(first) => {
                    self.report.complete_lists += u64::from(first.missing.is_empty())
                }
                _ => self.report.diffs += 1,
            }
            if !observer.delay.is_zero() {
                observer.check_delay(&self.rooms.gone_at, &self.rooms.left_now, self.rooms.now, &event)?;
            }
            observer.observe(&self.truth, event)?;
        }
        Ok(())
    }

    /// Reads each new watcher's first snapshot as soon as it is ready, as `list` does, and checks the queries that have
    /// ended.
    fn read_lists(&mut self) -> Checked {
        for index in 0..self.observers.len() {
            if self.observers[index].at_start.is_some() {
                self.read(index)?;
            }
        }
        self.read_queries()
    }

    fn tick(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        host.ticking &= host.node.needs_tick();
        if host.ticking {
            self.input(at, Node::handle_tick);
        }
    }

    /// Crashes a node, which loses its entries, watchers and sessions, and starts its next incarnation.
    fn restart(&mut self, at: usize) {
        let old = &self.hosts[at].peer;
        self.hosts[at] = Host::new(Peer::new(old.node.clone(), old.incarnation.next()), self.settings);
        for live in self.truth.values() {
            if live.node == at && live.confirmed {
                self.rooms.owe(&live.group);
            }
        }
        self.rooms.handle_restart(at);
        self.observers.retain(|observer| observer.node != at);
        for other in 0..self.hosts.len() {
            self.disconnect(at, other);
        }
        self.truth.retain(|_, live| live.node != at);
        self.connect_to_self(at);
    }
}

impl Host {
    fn new(peer: Peer, settings: Settings) -> Self {
        Self {
            node: Node::new(peer.clone(), settings),
            peer,
            sending: BTreeSet::new(),
            ticking: false,
            deadline: None,
        }
    }
}

// Links.
impl Cluster {
    fn links(&self) -> impl Iterator<Item = (usize, usize)> + use<> {
        let nodes = self.hosts.len();
        (0..nodes).flat_map(move |a| (0..nodes).map(move |b| (a, b)))
    }

    fn side(&mut self, a: usize, b: usize) -> &mut Side {
        let (session, side) = self.mesh.link_mut(a, b);
        &mut session.sides[side]
    }

    /// True if `a` is `b`, or if both see their session as up and it has not broken.
    fn is_intact(&self, a: usize, b: usize) -> bool {
        let (session, _) = self.mesh.link(a, b);
        a == b || (!session.broken && session.sides.iter().all(|side| side.end == End::Up))
    }

    fn connect_to_self(&mut self, at: usize) {
        let peer = Some(self.hosts[at].peer.clone());
        *self.side(at, at) = Side { end: End::Up, peer, ..Side::default() };
    }

    /// Reports a session to `a`. A new session starts only after both ends have seen the previous one end.
    fn connect(&mut self, a: usize, b: usize) {
        let (session, side) = self.mesh.link_mut(a, b);
        if session.sides.iter().all(|side| side.end == End::Gone) {
            *session = Session::default();
        }
        if !session.broken && session.sides[side].end == End::Waiting {
            let peer = self.hosts[b].peer.clone();
            session.sides[side] = Side { end: End::Up, peer: Some(peer.clone()), ..Side::default() };
            self.input(a, |node| node.handle_peer_up(peer));
        }
    }

    /// Breaks a session and tells `a`. Batches in flight can still reach `b`.
    fn disconnect(&mut self, a: usize, b: usize) {
        if a == b {
            return;
        }
        self.mesh.link_mut(a, b).0.broken = true;
        self.rooms.handle_cut(a, b);
        for (id, _) in self.truth.iter().filter(|(_, live)| live.node == a || live.node == b) {
            self.rooms.gone_at.entry(id.clone()).or_insert(self.rooms.now);
        }
        let queries = self.rooms.queries.iter_mut().map(|(observer, _)| observer);
        for observer in self.observers.iter_mut().chain(queries) {
            if observer.node == a {
                observer.disconnected.insert(b);
            } else if observer.node == b {
                observer.disconnected.insert(a);
            }
        }
        let side = self.side(a, b);
        side.end = End::Gone;
        if let Some(peer) = side.peer.take() {
            self.input(a, |node| node.handle_peer_down(link_id(&peer)));
        }
    }

    /// Tells both ends of each session its state. Also replaces the broken sessions that `heals` selects.
    fn settle_sessions(&mut self, heals: impl Fn((usize, usize)) -> bool) {
        for (a, b) in self.mesh.pairs() {
            let broken = self.mesh.link(a, b).0.broken;
            if broken {
                self.disconnect(a, b);
                self.disconnect(b, a);
            }
            if heals((a, b)) || !broken {
                self.connect(a, b);
                self.connect(b, a);
            }
        }
    }

    /// Sets whether `a` suspects `b`, and gives `a` its new list of suspects.
    fn suspect(&mut self, a: usize, b: usize, suspects: bool) {
        self.side(a, b).suspects = suspects && a != b;
        let mut suspected = Vec::new();
        for other in 0..self.hosts.len() {
            let (session, index) = self.mesh.link(a, other);
            let side = &session.sides[index];
            if side.suspects
                && let Some(peer) = &side.peer
            {
                suspected.push(peer.clone());
            }
        }
        self.input(a, |node| node.handle_suspects(&suspected));
    }

    /// Puts the batch of a link on the wire, encoded. Returns false if there is none.
    fn send(&mut self, from: usize, to: usize) -> bool {
        let id = self.side(from, to).peer.as_ref().map(link_id);
        let Some(id) = id.filter(|id| self.hosts[from].sending.contains(id)) else { return false };
        let Some(batch) = self.input(from, |node| node.poll_batch(id)) else {
            self.hosts[from].sending.remove(&id);
            return false;
        };
        let open = !self.mesh.link(from, to).0.broken;
        if open && let Ok(bytes) = postcard::to_allocvec(&*batch) {
            self.side(from, to).wire.push_back(bytes);
        }
        open
    }

    /// Delivers the newest or the oldest batch in flight. Returns false if none was delivered.
    fn deliver(&mut self, from: usize, to: usize, newest: bool) -> bool {
        let Some(id) = self.side(to, from).peer.as_ref().map(link_id) else { return false };
        let wire = &mut self.side(from, to).wire;
        let Some(bytes) = (if newest { wire.pop_back() } else { wire.pop_front() }) else { return false };
        self.report.trace = xxh3_64_with_seed(&bytes, self.report.trace);
        let Some(batch) = Batch::decode(&bytes) else { return false };
        self.input(to, |node| node.handle_batch(id, &batch));
        true
    }

    /// Sends, delivers and acknowledges a batch. Earlier copies stay on the wire and may arrive later.
    fn call(&mut self, from: usize, to: usize) -> Result<bool, Violation> {
        let done = self.send(from, to) && self.deliver(from, to, true);
        if done {
            let id = link_id(&self.hosts[to].peer);
            self.input(from, |node| node.handle_ack(id));
            self.read_lists()?;
        }
        Ok(done)
    }

    /// Exchanges batches on all links that are not stalled, until no node has one to send.
    fn run(&mut self) -> Checked {
        for _ in 0..10_000 {
            let mut progress = false;
            for (from, to) in self.links() {
                if !self.stalled.contains(&(from, to)) {
                    progress |= self.call(from, to)?;
                }
            }
            if !progress {
                return Ok(());
            }
        }
        Err(Violation::new("quiescence", "the nodes do not stop sending"))
    }

    /// Runs until nothing is left to do, and compares every watcher with the tracked entries.
    fn check_converged(&mut self) -> Checked {
        for _ in 0..3 {
            self.run()?;
            for at in 0..self.hosts.len() {
                self.tick(at);
            }
        }
        self.run()?;
        self.check_immediate_leaves()?;
        self.wait(DELAY);
        if let Some((query, _)) = self.rooms.queries.first() {
            return Err(Violation::new("query ends", format!("{query:?} is still open")));
        }
        for index in 0..self.observers.len() {
            self.read(index)?;
            let observer = &self.observers[index];
            observer.check_converged(&self.truth, |other| self.is_intact(observer.node, other))?;
        }
        match self.truth.iter().find(|(_, live)| !live.confirmed) {
            Some((id, _)) => Err(Violation::new("track returns", format!("entry {id} is not confirmed"))),
            None => Ok(()),
        }
    }

    fn end_faults(&mut self) {
        self.stalled.clear();
        for (a, b) in self.links() {
            self.suspect(a, b, false);
        }
    }

    fn apply(&mut self, step: Step) -> Checked {
        match step {
            Step::Track { node, group: index, key } => self.track(node, group(index), format!("k{key}")),
            Step::Update(nth) => self.edit(nth, None),
            Step::Untrack(nth) => self.edit(nth, Some(Removal::Delayed)),
            Step::LeaveNow(nth) => self.edit(nth, Some(Removal::Immediate)),
            Step::Watch { node, group: index } => self.watch(node, group(index), Duration::ZERO),
            Step::Unwatch(nth) => {
                if let Some(index) = self.with_watcher(nth, Node::unwatch) {
                    self.observers.remove(index);
                }
            }
            Step::Read(nth) => self.read(nth % self.observers.len().max(1))?,
            Step::Expire(nth) => _ = self.with_watcher(nth, Node::finish_round),
            Step::ExpireRecall(nth) => {
                self.with_watcher(nth, |node, group, _| {
                    if let Some(query) = node.recall(group, DELAY) {
                        node.finish_query(query);
                    }
                });
            }
            Step::Send(from, to) => _ = self.send(from, to),
            Step::Deliver { from, to, newest } => _ = self.deliver(from, to, newest),
            Step::Call(from, to) => _ = self.call(from, to)?,
            Step::Run => self.run()?,
            Step::Stall(from, to) => _ = self.stalled.insert((from, to)),
            Step::Unstall => self.stalled.clear(),
            Step::Connect(a, b) => self.connect(a, b),
            Step::Disconnect(a, b) => {
                if a != b {
                    self.rooms.handle_failure();
                }
                self.disconnect(a, b);
            }
            Step::Heal => self.settle_sessions(|_| true),
            Step::Suspect(a, b) => {
                let suspects = !self.side(a, b).suspects;
                self.suspect(a, b, suspects);
            }
            Step::Restart(at) => self.restart(at),
            Step::Tick(at) => self.tick(at),
            Step::Room(step) => self.apply_room_step(step)?,
        }
        self.read_lists()
    }
}

impl Simulation for Cluster {
    type Step = Step;

    fn apply_nth(&mut self, _index: usize, step: Step) -> Checked {
        self.apply(step)
    }

    fn converge(&mut self, seed: u64) -> Result<Duration, Violation> {
        self.end_faults();
        for heal in [false, true] {
            if heal && seed % 4 == 2 {
                self.check_lasting_cut()?;
            }
            self.settle_sessions(|_| heal);
            self.check_converged()?;
            self.check_nodes()?;
        }
        self.ensure_stream();
        self.end_period()?;
        for _ in 0..self.truth.len() {
            self.edit(0, Some(Removal::Immediate));
        }
        self.check_converged()?;
        self.end_period()?;
        self.close_streams();
        for _ in 0..self.observers.len() {
            self.apply(Step::Unwatch(0))?;
        }
        self.wait(DELAY);
        self.run()?;
        let leaks = |node: &Node| node.state_len() > 0 || node.needs_tick() || node.tenures_len() > 0;
        match self.hosts.iter().find(|host| leaks(&host.node)) {
            Some(host) => Err(Violation::new("no leak", format!("{} retains {:?}", host.peer, host.node))),
            None => Ok(Duration::ZERO),
        }
    }

    fn merge(_: Step, _: Step) -> Option<Step> {
        None
    }
}
