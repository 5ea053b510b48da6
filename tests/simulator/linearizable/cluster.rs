//! A discrete-event simulation of cache nodes, on which the history and crash tests run.
//!
//! The two ends of a link detect a break at different times, and a node's view lags behind its links. Nodes
//! crash, restart and pause, and each has its own clock, which drifts by up to 3%. Each link has a FIFO bulk
//! lane and a FIFO lane for all other messages. One seed determines the whole run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use muster_router::cache::node::{CacheEffect, CacheMessage, CacheNode, Shard, codec};
use muster_router::cache::replica::Rules;
use muster_router::cache::{CacheConfig, CacheError, Operation, Options, PartitionId, Reply, WriteMode};
use muster_router::transport::Lane;
use muster_router::{Incarnation, NodeId, Peer};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// The generator of this harness. The known seeds in `mutations/strong.rs` depend on its exact sequence,
/// which differs from that of `testing::sim::Random`.
#[derive(Debug)]
pub(crate) struct Random(SplitMix64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed ^ 0x9e37_79b9_7f4a_7c15))
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0.next_u64() % bound.max(1)
    }

    pub(crate) fn millis(&mut self, below: u64) -> Duration {
        Duration::from_micros(self.below(below * 1000))
    }

    pub(crate) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }
}

/// An event scheduled for the node `at`. `link` and `incarnation` identify stale events, which are ignored.
#[derive(Debug)]
enum Event {
    LinkDown { at: usize, peer: Peer, link: u64 },
    LinkUp { at: usize, peer: Peer, link: u64 },
    View { at: usize, incarnation: u64 },
    Wake { at: usize, incarnation: u64 },
    Resume { at: usize, incarnation: u64 },
}

/// A running node and its environment.
#[derive(Debug)]
struct Host {
    node: CacheNode,
    incarnation: u64,
    /// The id of each link that this node considers up.
    links: BTreeMap<Peer, u64>,
    /// The local clock's reading at the simulation time `began`.
    offset: Duration,
    began: Duration,
    /// The local clock's speed, in thousandths of the simulation's.
    rate: u64,
    paused_until: Option<Duration>,
    /// Messages that arrived during a pause. The node reads them on resuming, even if the link has broken
    /// since.
    paused_inbox: Vec<(Peer, (usize, usize, bool), Packet)>,
    settled: bool,
    wake_at: Option<Duration>,
}

/// An encoded message in flight, which arrives at the time `at`.
#[derive(Debug)]
struct Packet {
    at: Duration,
    link: u64,
    bytes: Vec<u8>,
}

/// A completed operation.
#[derive(Debug)]
pub(crate) struct Completion {
    pub(crate) ticket: u64,
    pub(crate) result: Result<Reply, CacheError>,
}

pub(crate) struct Cluster {
    pub(crate) now: Duration,
    config: Arc<CacheConfig>,
    rules: Rules,
    hosts: Vec<Option<Host>>,
    incarnations: Vec<u64>,
    pub(crate) cut: BTreeSet<(usize, usize)>,
    /// The id of each link that is up or coming up, by its ends in ascending order.
    links: BTreeMap<(usize, usize), u64>,
    last_link: u64,
    /// The messages in flight, by sender, receiver and whether the lane is the bulk lane.
    in_flight: BTreeMap<(usize, usize, bool), VecDeque<Packet>>,
    events: BTreeMap<(Duration, u64), Event>,
    last_event: u64,
    pub(crate) random: Random,
    completions: Vec<Completion>,
    /// The node that served each partition in each epoch. Outside `Strong` mode, both sides of a split can
    /// use the same epoch counter, so the key then includes the epoch's primary.
    served: BTreeMap<(PartitionId, u64, Option<Peer>), Peer>,
    /// The first ten cases in which two nodes served a partition in one epoch.
    pub(crate) dual_primaries: Vec<String>,
    pub(crate) messages: u64,
    /// The number of steps since time last advanced, which detects a livelock.
    steps_at_this_time: u64,
}

impl Cluster {
    pub(crate) fn new(count: usize, config: CacheConfig, rules: Rules, seed: u64) -> Self {
        config.validate().unwrap();
        let mut cluster = Self {
            now: Duration::ZERO,
            config: Arc::new(config),
            rules,
            hosts: (0..count).map(|_| None).collect(),
            incarnations: vec![0; count],
            cut: BTreeSet::new(),
            links: BTreeMap::new(),
            last_link: 0,
            in_flight: BTreeMap::new(),
            events: BTreeMap::new(),
            last_event: 0,
            random: Random::new(seed),
            completions: Vec::new(),
            served: BTreeMap::new(),
            dual_primaries: Vec::new(),
            messages: 0,
            steps_at_this_time: 0,
        };
        (0..count).for_each(|at| cluster.start(at));
        cluster
    }

    fn peer(&self, at: usize) -> Peer {
        let incarnation = Incarnation::new(self.incarnations[at]).unwrap();
        Peer::new(NodeId::new(format!("n{at}")).unwrap(), incarnation)
    }

    fn index_of(&self, peer: &Peer) -> Option<usize> {
        (0..self.hosts.len()).find(|at| self.hosts[*at].is_some() && self.peer(*at) == *peer)
    }

    pub(crate) fn count(&self) -> usize {
        self.hosts.len()
    }

    pub(crate) fn is_alive(&self, at: usize) -> bool {
        self.hosts[at].is_some()
    }

    fn after(&mut self, delay: Duration, event: Event) {
        self.last_event += 1;
        self.events.insert((self.now + delay, self.last_event), event);
    }

    // Faults.

    pub(crate) fn start(&mut self, at: usize) {
        self.incarnations[at] += 1;
        let (incarnation, offset) = (self.incarnations[at], self.random.millis(100_000));
        let seed = self.random.below(u64::MAX);
        let node = CacheNode::new(self.peer(at), self.config.clone(), Shard::ALL, seed, offset)
            .with_rules(self.rules);
        let rate = 970 + self.random.below(61);
        self.hosts[at] = Some(Host {
            node,
            incarnation,
            links: BTreeMap::new(),
            offset,
            began: self.now,
            rate,
            paused_until: None,
            paused_inbox: Vec::new(),
            settled: false,
            wake_at: None,
        });
        let delay = Duration::from_millis(400) + self.random.millis(300);
        self.after(delay, Event::View { at, incarnation });
        self.run_effects(at);
        self.link_all();
    }

    /// Stops a node. Its pending operations never complete.
    pub(crate) fn crash(&mut self, at: usize) {
        for other in 0..self.count() {
            self.break_link(at, other);
        }
        self.hosts[at] = None;
    }

    /// Pauses a node's process for `time`. Its clock keeps running.
    pub(crate) fn pause(&mut self, at: usize, time: Duration) {
        let until = self.now + time;
        let Some(host) = &mut self.hosts[at] else { return };
        host.paused_until = Some(until);
        let incarnation = host.incarnation;
        self.after(time, Event::Resume { at, incarnation });
    }

    pub(crate) fn set_cut(&mut self, cut: BTreeSet<(usize, usize)>) {
        self.cut = cut;
        for (a, b) in self.cut.clone() {
            self.break_link(a, b);
        }
        self.link_all();
    }

    /// Drops the link's messages in flight, and reports the break to each end after a separate random delay.
    fn break_link(&mut self, a: usize, b: usize) {
        let Some(link) = self.links.remove(&(a.min(b), a.max(b))) else { return };
        for (at, other) in [(a, b), (b, a)] {
            for bulk in [false, true] {
                self.in_flight.remove(&(at, other, bulk));
            }
            let delay = match self.random.below(3) {
                0 => Duration::from_millis(1),
                1 => self.random.millis(200),
                _ => self.random.millis(2500),
            };
            let peer = self.peer(other);
            self.after(delay, Event::LinkDown { at, peer, link });
        }
    }

    /// Opens a link between each pair of live nodes that has none and is not cut.
    fn link_all(&mut self) {
        for a in 0..self.count() {
            for b in a + 1..self.count() {
                let possible = self.is_alive(a) && self.is_alive(b) && !self.cut.contains(&(a, b));
                if !possible || self.links.contains_key(&(a, b)) {
                    continue;
                }
                self.last_link += 1;
                let link = self.last_link;
                self.links.insert((a, b), link);
                for (at, other) in [(a, b), (b, a)] {
                    let (peer, delay) =
                        (self.peer(other), Duration::from_millis(1) + self.random.millis(100));
                    self.after(delay, Event::LinkUp { at, peer, link });
                }
            }
        }
    }

    // Operations.

    pub(crate) fn partition_of(&self, key: i64) -> PartitionId {
        self.config.partition_of(&key.into())
    }

    /// Starts an operation on a node. Returns false if the node has crashed or is paused.
    pub(crate) fn operate(
        &mut self,
        at: usize,
        ticket: u64,
        key: i64,
        operation: Operation,
        timeout: Duration,
    ) -> bool {
        let partition = self.partition_of(key);
        let now = self.now;
        let config = self.config.clone();
        let Some(host) = self.hosts[at].as_mut().filter(|host| host.paused_until.is_none()) else {
            return false;
        };
        let local = host.local(now);
        let options = Options { deadline: local + timeout, ..Options::of(&config, local) };
        host.node.operate(ticket, partition, operation, options, local);
        self.run_effects(at);
        true
    }

    pub(crate) fn take_completions(&mut self) -> Vec<Completion> {
        std::mem::take(&mut self.completions)
    }

    /// True if every live node reports that all partitions have all their owners.
    pub(crate) fn is_fully_replicated(&self) -> bool {
        self.hosts.iter().flatten().all(|host| host.node.readiness().is_ready())
    }

    /// Returns the live owners of the key's partition in its newest epoch, in order: the primary comes first.
    pub(crate) fn owners(&self, key: i64) -> Vec<usize> {
        let partition = self.partition_of(key);
        let statuses = self.hosts.iter().flatten().map(|host| host.node.status(partition));
        let newest = statuses.max_by(|a, b| a.epoch.cmp(&b.epoch));
        let owners = newest.map(|status| status.owners).unwrap_or_default();
        owners.iter().filter_map(|owner| self.index_of(owner)).collect()
    }

    /// True if any node is paused.
    pub(crate) fn has_paused(&self) -> bool {
        self.hosts.iter().flatten().any(|host| host.paused_until.is_some())
    }

    /// Formats each node's readiness and the status of the partitions that it reports missing.
    pub(crate) fn describe(&self) -> String {
        let mut text = String::new();
        for host in self.hosts.iter().flatten() {
            let readiness = host.node.readiness();
            text += &format!("{}: {readiness:?}\n", host.node.me());
            for partition in readiness.missing {
                text += &format!("    {:?}\n", host.node.status(partition));
            }
        }
        text
    }

    // Time.

    /// Runs until an operation completes or the time reaches `end`.
    pub(crate) fn run_until(&mut self, end: Duration) {
        while self.completions.is_empty() {
            let arrival = self
                .in_flight
                .iter()
                .filter_map(|(key, lane)| lane.front().map(|first| (first.at, *key)))
                .min();
            let event = self.events.keys().next().copied();
            let next = arrival.map(|(at, _)| at).into_iter().chain(event.map(|(at, _)| at)).min();
            let Some(next) = next.filter(|next| *next <= end) else {
                self.now = self.now.max(end);
                return;
            };
            self.steps_at_this_time = if next > self.now { 0 } else { self.steps_at_this_time + 1 };
            assert!(
                self.steps_at_this_time < 100_000,
                "livelock, time does not advance: {:?}, {:?}",
                event.map(|key| &self.events[&key]),
                arrival
            );
            self.now = self.now.max(next);
            match arrival {
                // Events win ties, so that a node that resumes now handles a message that arrives now.
                Some((at, key)) if event.is_none_or(|(when, _)| at < when) => self.arrive(key),
                _ => {
                    if let Some(event) = event.and_then(|key| self.events.remove(&key)) {
                        self.handle_event(event);
                    }
                }
            }
        }
    }

    fn arrive(&mut self, key: (usize, usize, bool)) {
        let (from, to, _) = key;
        let Some(packet) = self.in_flight.get_mut(&key).and_then(VecDeque::pop_front) else { return };
        let (sender, now) = (self.peer(from), self.now);
        let Some(host) = &mut self.hosts[to] else { return };
        if host.paused_until.is_some() {
            host.paused_inbox.push((sender, key, packet));
            return;
        }
        if host.links.get(&sender) != Some(&packet.link) {
            if self.links.get(&(from.min(to), from.max(to))) == Some(&packet.link) {
                // The receiver has not seen this link come up yet. A live link loses nothing, so retry later.
                let (lane, soon) = (self.in_flight.entry(key).or_default(), now + Duration::from_millis(10));
                lane.push_front(packet);
                lane.iter_mut().for_each(|packet| packet.at = packet.at.max(soon));
            }
            return;
        }
        self.receive(to, &sender, &packet);
    }

    fn receive(&mut self, at: usize, sender: &Peer, packet: &Packet) {
        let now = self.now;
        let Some(host) = &mut self.hosts[at] else { return };
        let local = host.local(now);
        self.messages += 1;
        for message in codec::decode(&packet.bytes).unwrap() {
            host.node.handle_message(sender, message, local);
        }
        self.run_effects(at);
    }

    fn handle_event(&mut self, event: Event) {
        let now = self.now;
        let (Event::LinkDown { at, .. }
        | Event::LinkUp { at, .. }
        | Event::View { at, .. }
        | Event::Wake { at, .. }
        | Event::Resume { at, .. }) = event;
        let Some(host) = &mut self.hosts[at] else { return };
        if let Some(until) = host.paused_until.filter(|_| !matches!(event, Event::Resume { .. })) {
            return self.after(until.saturating_sub(now), event);
        }
        let local = host.local(now);
        match event {
            Event::LinkDown { peer, link, .. } => {
                if host.links.get(&peer) != Some(&link) {
                    return;
                }
                host.links.remove(&peer);
                host.node.handle_peer_down(&peer, local);
                self.schedule_view(at);
            }
            Event::LinkUp { peer, link, .. } => {
                // Ignore a stale event. If this end still has an older link up, retry until that one is
                // reported down.
                if let Some(old) = host.links.get(&peer).copied() {
                    if old < link {
                        self.after(Duration::from_millis(50), Event::LinkUp { at, peer, link });
                    }
                    return;
                }
                let Some(other) = self.index_of(&peer) else { return };
                if self.links.get(&(at.min(other), at.max(other))) != Some(&link) {
                    return;
                }
                let Some(host) = &mut self.hosts[at] else { return };
                host.links.insert(peer.clone(), link);
                host.node.handle_peer_up(&peer, local);
                self.schedule_view(at);
            }
            Event::View { incarnation, .. } => {
                if host.incarnation != incarnation {
                    return;
                }
                host.settled |= now >= host.began + Duration::from_millis(400);
                let mut members: Vec<_> = host.links.keys().cloned().collect();
                members.push(host.node.me().clone());
                members.sort();
                host.node.handle_view(&members, host.settled, local);
            }
            Event::Wake { incarnation, .. } => {
                if host.incarnation != incarnation || host.wake_at.is_none_or(|wake| wake > now) {
                    return;
                }
                host.wake_at = None;
                host.node.handle_timeout(local);
            }
            Event::Resume { incarnation, .. } => {
                if host.incarnation != incarnation || host.paused_until.is_none_or(|until| until > now) {
                    return;
                }
                host.paused_until = None;
                let links = host.links.clone();
                let (here, early): (Vec<_>, Vec<_>) = std::mem::take(&mut host.paused_inbox)
                    .into_iter()
                    .partition(|(sender, _, packet)| links.get(sender) == Some(&packet.link));
                here.into_iter().for_each(|(sender, _, packet)| self.receive(at, &sender, &packet));
                // Requeue the messages of live links that this end has not seen come up yet.
                for (_, key, packet) in early.into_iter().rev() {
                    if self.links.get(&(key.0.min(key.1), key.0.max(key.1))) == Some(&packet.link) {
                        self.in_flight.entry(key).or_default().push_front(packet);
                    }
                }
            }
        }
        self.run_effects(at);
    }

    fn schedule_view(&mut self, at: usize) {
        let delay = self.random.millis(250);
        if let Some(host) = &self.hosts[at] {
            let incarnation = host.incarnation;
            self.after(delay, Event::View { at, incarnation });
        }
    }

    /// Executes a node's effects and schedules its next timeout.
    fn run_effects(&mut self, at: usize) {
        loop {
            let Some(host) = &mut self.hosts[at] else { return };
            let Some(effect) = host.node.poll_effect() else { break };
            match effect {
                CacheEffect::Send { to, lane, message } => self.send(at, &to, lane, &message),
                CacheEffect::Done { ticket, result } => self.completions.push(Completion { ticket, result }),
                CacheEffect::Event(_) | CacheEffect::Changed => {}
            }
        }
        self.record_serving(at);
        let now = self.now;
        let Some(host) = &mut self.hosts[at] else { return };
        let Some(wanted) = host.node.poll_timeout() else { return };
        let wake = host.global(wanted).max(now);
        if host.wake_at.is_none_or(|before| wake < before || before < now) {
            host.wake_at = Some(wake);
            let incarnation = host.incarnation;
            self.after(wake - now, Event::Wake { at, incarnation });
        }
    }

    fn send(&mut self, from: usize, to: &Peer, lane: Lane, message: &CacheMessage) {
        let Some(link) = self.hosts[from].as_ref().and_then(|host| host.links.get(to)).copied() else {
            return;
        };
        let Some(target) = self.index_of(to) else { return };
        if self.links.get(&(from.min(target), from.max(target))) != Some(&link) {
            // The link has broken, but the sender has not detected that yet.
            return;
        }
        let mut bytes = Vec::new();
        codec::encode(message, &mut bytes).unwrap();
        let key = (from, target, lane == Lane::Bulk);
        let slow = self.random.one_in(50);
        let mut at = self.now + Duration::from_micros(200) + self.random.millis(if slow { 200 } else { 8 });
        // Allow time for the receiver to see the link come up.
        if self.hosts[target].as_ref().is_some_and(|host| !host.links.contains_key(&self.peer(from))) {
            at += Duration::from_millis(150);
        }
        let lane = self.in_flight.entry(key).or_default();
        at = at.max(lane.back().map_or(Duration::ZERO, |last| last.at));
        lane.push_back(Packet { at, link, bytes });
    }

    /// Records the partitions that a node serves, and notes any that another node served in the same epoch.
    fn record_serving(&mut self, at: usize) {
        let Some(host) = &self.hosts[at] else { return };
        let me = host.node.me();
        for partition in PartitionId::all(self.config.partitions) {
            let status = host.node.status(partition);
            let Some(epoch) = status.epoch.filter(|_| status.serving) else { continue };
            // In `Strong` mode, consensus assigns each epoch counter only once.
            let decided = self.config.write_mode == WriteMode::Strong;
            let side = (!decided).then(|| epoch.primary.clone());
            let known = self.served.entry((partition, epoch.counter, side)).or_insert_with(|| me.clone());
            if known != me && self.dual_primaries.len() < 10 {
                self.dual_primaries.push(format!("{known} and {me} have both served {partition} in {epoch}"));
            }
        }
    }

    /// Checks each node's invariants, and that no two nodes have ever served a partition in one epoch.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.hosts.iter().flatten().try_for_each(|host| host.node.check_invariants())?;
        self.dual_primaries.first().map_or(Ok(()), |dual_primaries| Err(dual_primaries.clone()))
    }

    /// Checks that each partition has one serving primary and that every replica equals the primary's.
    /// Returns the number of other replicas compared. Requires a fully replicated cluster with no write in
    /// flight.
    pub(crate) fn check_replicas(&self) -> Result<usize, String> {
        let mut compared = 0;
        for partition in PartitionId::all(self.config.partitions) {
            let serves = |host: &&Host| host.node.status(partition).serving;
            let serving: Vec<_> = self.hosts.iter().flatten().filter(serves).collect();
            let [primary] = serving[..] else {
                return Err(format!("{} nodes serve {partition}", serving.len()));
            };
            let replica_state = |host: &Host| {
                let (store, whole) = host.node.store(partition)?;
                whole.then(|| (store.applied().cloned(), store.digest(), store.len()))
            };
            let has = replica_state(primary);
            for owner in primary.node.status(partition).owners {
                let host = self.index_of(&owner).and_then(|at| self.hosts[at].as_ref());
                let found = host.and_then(replica_state);
                if has.is_none() || found != has {
                    let primary = primary.node.me();
                    return Err(format!(
                        "{partition}: {owner} has {found:?}, but its primary {primary} has {has:?}"
                    ));
                }
                compared += usize::from(owner != *primary.node.me());
            }
        }
        Ok(compared)
    }
}

impl Host {
    /// Converts simulation time to this node's clock.
    fn local(&self, now: Duration) -> Duration {
        let passed = (now - self.began).as_micros() as u64;
        self.offset + Duration::from_micros(passed * self.rate / 1000)
    }

    /// Converts this node's clock to simulation time.
    fn global(&self, local: Duration) -> Duration {
        // Round up; otherwise the node would wake just before its deadline, again and again.
        let passed = local.saturating_sub(self.offset).as_micros() as u64 + 1;
        self.began + Duration::from_micros((passed * 1000).div_ceil(self.rate))
    }
}
