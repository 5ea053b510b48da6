//! A deterministic discrete-event simulator for clusters of address books, with virtual time, links, DNS and
//! one-way network cuts.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use crate::transport::tcp::discovery::random::Random;
use crate::transport::tcp::discovery::*;
use crate::types::{Incarnation, NodeId, Peer};

/// Time until a link to a silent node goes down.
pub(super) const LINK_TIMEOUT: Duration = Duration::from_secs(3);
/// Time until a session without a connection ends: the default `reconnect_grace`, and one dial interval.
const SESSION_TIMEOUT: Duration = Duration::from_millis(2110);
/// Time until a dial across a cut fails.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub(super) fn name(i: usize) -> NodeId {
    NodeId::new(format!("n{i:03}")).unwrap()
}

/// Returns the address of machine `n`: `10.0.x.y:7000`.
pub(super) fn address_of(n: usize) -> SocketAddr {
    SocketAddr::new([10, 0, u8::try_from(n / 250).unwrap(), u8::try_from(n % 250 + 1).unwrap()].into(), 7000)
}

/// The seed name that resolves to one machine at a time, which [`World::balancing`] chooses.
pub(super) const ROTATING_NAME: &str = "any.internal:7000";

/// Returns the address of a load balancer in front of all machines.
pub(super) fn balancer() -> SocketAddr {
    address_of(999)
}

/// How the balancer and the rotating name choose among the running machines.
#[derive(Clone, Copy, Debug)]
pub(super) enum Balancing {
    RoundRobin,
    Random,
    /// Always the first, as a NAT address does.
    Fixed,
}

#[derive(Debug)]
enum SimEvent {
    Wake,
    Dialled(SocketAddr),
    TimedOut(SocketAddr),
    Resolved(String),
    /// The link with this number, to this machine, went down.
    Unlinked(u64, usize),
    /// The session with this machine ends, unless it has resumed since the link with this number went down.
    SessionTimeout(u64, usize),
    Message(u64, usize, Bytes),
}

/// An event's time, and a sequence number that breaks ties.
type EventKey = (Time, u64);
/// An event with its target machine and incarnation. It is dropped if that incarnation has ended.
type Scheduled = (usize, u64, SimEvent);

pub(super) struct Machine {
    pub(super) book: Option<AddressBook>,
    pub(super) at: SocketAddr,
    incarnation: u64,
    config: Config,
    wake: Option<Time>,
    /// The machines whose session can still resume, each with the number of its last link.
    resuming: BTreeMap<usize, u64>,
    pub(super) ended_sessions: u64,
    pub(super) settled: Option<Time>,
    pub(super) dialled: BTreeMap<SocketAddr, u64>,
    pub(super) lookups: u64,
    pub(super) sent: u64,
    pub(super) sent_bytes: u64,
}

/// The simulated cluster. Prints its seed if a test panics.
pub(super) struct World {
    seed: u64,
    pub(super) now: Time,
    random: Random,
    pub(super) machines: Vec<Machine>,
    queue: BTreeMap<EventKey, Scheduled>,
    ticket: u64,
    links: BTreeMap<(usize, usize), u64>,
    /// Directed cuts: nothing from the first machine reaches the second.
    cuts: BTreeSet<(usize, usize)>,
    pub(super) dns: BTreeMap<String, Vec<SocketAddr>>,
    pub(super) loss_of_links: bool,
    /// Every dial fails until this time.
    outage_until: Time,
    pub(super) balancing: Balancing,
    turn: usize,
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {} at {:?}", self.seed, self.now);
            for (i, machine) in self.machines.iter().enumerate() {
                eprintln!("{i}: settled {:?}, sent {}, {:?}", machine.settled, machine.sent, self.linked(i));
            }
        }
    }
}

fn pair(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

impl World {
    /// Creates `count` stopped machines, named and addressed by index. `adjust` customizes each
    /// configuration.
    pub(super) fn new(seed: u64, count: usize, adjust: impl Fn(usize, &mut Config)) -> Self {
        let machine = |i: usize| {
            let mut config = Config::new(Peer::new(name(i), Incarnation::MIN), address_of(i));
            adjust(i, &mut config);
            let at = config.advertise.socket().unwrap();
            Machine {
                book: None,
                at,
                incarnation: 0,
                config,
                wake: None,
                resuming: BTreeMap::new(),
                ended_sessions: 0,
                settled: None,
                dialled: BTreeMap::new(),
                lookups: 0,
                sent: 0,
                sent_bytes: 0,
            }
        };
        Self {
            seed,
            now: Time::ZERO,
            random: Random::new(seed),
            machines: (0..count).map(machine).collect(),
            queue: BTreeMap::new(),
            ticket: 0,
            links: BTreeMap::new(),
            cuts: BTreeSet::new(),
            dns: BTreeMap::new(),
            loss_of_links: true,
            outage_until: Time::ZERO,
            balancing: Balancing::RoundRobin,
            turn: 0,
        }
    }

    pub(super) fn start(&mut self, i: usize) {
        let seed = self.random.next();
        let machine = &mut self.machines[i];
        machine.incarnation += 1;
        machine.settled = None;
        machine.wake = None;
        machine.resuming.clear();
        let mut config = machine.config.clone();
        config.me.incarnation = Incarnation::new(machine.incarnation).unwrap();
        machine.book = Some(AddressBook::new(config, seed));
        self.input(i, |book, now| book.handle_timeout(now));
    }

    pub(super) fn start_all(&mut self) {
        (0..self.machines.len()).for_each(|i| self.start(i));
    }

    /// Crashes a machine. Its peers notice immediately, or after [`LINK_TIMEOUT`] if `silently` is set.
    pub(super) fn kill(&mut self, i: usize, silently: bool) {
        self.machines[i].book = None;
        self.machines[i].incarnation += 1;
        let peers: Vec<usize> = (0..self.machines.len()).filter(|j| self.is_linked(i, *j)).collect();
        for j in peers {
            self.break_link(i, j, if silently { LINK_TIMEOUT } else { Duration::from_millis(1) });
        }
    }

    /// Stops a machine after it has announced that it is leaving.
    #[cfg(feature = "gossip-no-provider")]
    pub(super) fn leave(&mut self, i: usize) {
        self.input(i, |book, now| book.handle_leaving(now));
        self.run(Duration::from_millis(10));
        self.kill(i, false);
    }

    /// Sets the address of the machine's next incarnation.
    pub(super) fn move_to(&mut self, i: usize, to: SocketAddr) {
        self.machines[i].at = to;
        self.machines[i].config.advertise = to.into();
    }

    pub(super) fn cut(&mut self, from: usize, to: usize) {
        self.cuts.insert((from, to));
        if self.is_linked(from, to) && self.loss_of_links {
            self.break_link(from, to, LINK_TIMEOUT);
        }
    }

    pub(super) fn cut_both(&mut self, a: usize, b: usize) {
        self.cut(a, b);
        self.cut(b, a);
    }

    /// Restarts a proxy that carries all links: they break now, and dials fail for `outage`.
    pub(super) fn restart_proxy(&mut self, outage: Duration) {
        self.outage_until = self.now + outage;
        for (a, b) in self.links.keys().copied().collect::<Vec<_>>() {
            self.break_link(a, b, Duration::ZERO);
        }
    }

    pub(super) fn heal(&mut self) {
        self.cuts.clear();
    }

    pub(super) fn is_linked(&self, a: usize, b: usize) -> bool {
        self.links.contains_key(&pair(a, b))
    }

    pub(super) fn linked(&self, i: usize) -> Vec<usize> {
        (0..self.machines.len()).filter(|j| self.is_linked(i, *j)).collect()
    }

    /// Whether all the given machines are linked to each other.
    pub(super) fn is_mesh(&self, of: &[usize]) -> bool {
        of.iter().all(|a| of.iter().all(|b| a == b || self.is_linked(*a, *b)))
    }

    pub(super) fn book(&self, i: usize) -> &AddressBook {
        self.machines[i].book.as_ref().expect("the machine is running")
    }

    pub(super) fn state(&self, i: usize, of: usize) -> Option<MemberState> {
        self.book(i).members().into_iter().find(|m| m.node == name(of)).map(|m| m.state)
    }

    pub(super) fn run(&mut self, how_long: Duration) {
        let until = self.now + how_long;
        while let Some(((at, _), (i, incarnation, what))) = self.pop(until) {
            self.now = at;
            if self.machines[i].incarnation == incarnation {
                self.dispatch(i, what);
            }
        }
        self.now = until;
    }

    /// Runs until the condition holds, and returns the elapsed time. Panics after `limit`.
    pub(super) fn until(&mut self, limit: Duration, what: &str, holds: impl Fn(&World) -> bool) -> Duration {
        let from = self.now;
        while !holds(self) {
            assert!(self.now - from < limit, "not within {limit:?}: {what}");
            self.run(Duration::from_millis(10));
        }
        self.now - from
    }

    fn pop(&mut self, until: Time) -> Option<(EventKey, Scheduled)> {
        let first = self.queue.first_key_value().map(|(key, _)| *key)?;
        if first.0 > until { None } else { self.queue.pop_first() }
    }

    fn push(&mut self, after: Duration, i: usize, what: SimEvent) {
        self.ticket += 1;
        let incarnation = self.machines[i].incarnation;
        self.queue.insert((self.now + after, self.ticket), (i, incarnation, what));
    }

    fn latency(&mut self) -> Duration {
        Duration::from_micros(200) + self.random.up_to(Duration::from_millis(5))
    }

    fn break_link(&mut self, a: usize, b: usize, after: Duration) {
        let number = self.links[&pair(a, b)];
        for (i, other) in [(a, b), (b, a)] {
            self.push(after, i, SimEvent::Unlinked(number, other));
        }
        if self.machines[a].book.is_none() || self.machines[b].book.is_none() {
            self.links.remove(&pair(a, b));
        }
    }

    fn dispatch(&mut self, i: usize, what: SimEvent) {
        match what {
            SimEvent::Wake => {
                if self.machines[i].wake == Some(self.now) {
                    self.machines[i].wake = None;
                    self.input(i, |book, now| book.handle_timeout(now));
                }
            }
            SimEvent::TimedOut(at) => {
                self.input(i, |book, now| book.handle_dialled(at, Outcome::Failed, now));
            }
            SimEvent::Dialled(at) => self.dialled(i, at),
            SimEvent::Resolved(of) => {
                self.machines[i].lookups += 1;
                let answer = if of == ROTATING_NAME {
                    vec![self.choose_backend()]
                } else {
                    self.dns.get(&of).cloned().unwrap_or_default()
                };
                self.input(i, |book, now| book.handle_resolved(&of, &answer, now));
            }
            SimEvent::Unlinked(number, other) => {
                // the first end to notice removes the link; the second only reports it
                match self.links.get(&pair(i, other)) {
                    Some(now) if *now != number => return,
                    Some(_) => {
                        self.links.remove(&pair(i, other));
                    }
                    None => {}
                }
                // a link that a cut has silenced ends together with its session
                if !self.cuts.contains(&(i, other)) && !self.cuts.contains(&(other, i)) {
                    self.machines[i].resuming.insert(other, number);
                    self.push(SESSION_TIMEOUT, i, SimEvent::SessionTimeout(number, other));
                    self.input(i, |book, now| book.handle_resuming(&name(other), true, now));
                }
                self.input(i, |book, now| book.handle_unlinked(&name(other), now));
            }
            SimEvent::SessionTimeout(number, other) => {
                if self.machines[i].resuming.get(&other) == Some(&number) {
                    self.machines[i].ended_sessions += 1;
                    self.stop_resuming(i, other);
                }
            }
            SimEvent::Message(number, from, message) => {
                if self.links.get(&pair(i, from)) == Some(&number) && !self.cuts.contains(&(from, i)) {
                    self.input(i, |book, now| book.handle_message(&name(from), &message, now));
                }
            }
        }
    }

    fn stop_resuming(&mut self, i: usize, other: usize) {
        if self.machines[i].resuming.remove(&other).is_some() {
            self.input(i, |book, now| book.handle_resuming(&name(other), false, now));
        }
    }

    fn choose_backend(&mut self) -> SocketAddr {
        let running: Vec<SocketAddr> =
            self.machines.iter().filter(|m| m.book.is_some()).map(|m| m.at).collect();
        self.turn = match self.balancing {
            Balancing::RoundRobin => self.turn + 1,
            Balancing::Random => (self.random.next() % running.len() as u64) as usize,
            Balancing::Fixed => 0,
        };
        running[self.turn % running.len()]
    }

    fn dialled(&mut self, i: usize, at: SocketAddr) {
        let backend = if at == balancer() { self.choose_backend() } else { at };
        let there = self.machines.iter().position(|m| m.at == backend && m.book.is_some());
        let Some(j) = there.filter(|_| self.now >= self.outage_until) else {
            return self.input(i, |book, now| book.handle_dialled(at, Outcome::Failed, now));
        };
        if i != j && (self.cuts.contains(&(i, j)) || self.cuts.contains(&(j, i))) {
            return self.push(CONNECT_TIMEOUT, i, SimEvent::TimedOut(at));
        }
        self.input(i, |book, now| book.handle_dialled(at, Outcome::Answered(name(j)), now));
        if i == j {
            return;
        }
        self.ticket += 1;
        let number = self.ticket;
        self.links.entry(pair(i, j)).or_insert(number);
        let ends = [(i, name(j), self.machines[j].at), (j, name(i), self.machines[i].at)];
        for (end, peer, advertised) in ends {
            self.input(end, |book, now| book.handle_linked(&peer, advertised, now));
        }
        self.stop_resuming(i, j);
        self.stop_resuming(j, i);
    }

    pub(super) fn input(&mut self, i: usize, apply: impl FnOnce(&mut AddressBook, Time)) {
        let now = self.now;
        let Some(book) = self.machines[i].book.as_mut() else { return };
        apply(book, now);
        let actions: Vec<Action> = std::iter::from_fn(|| book.poll_action()).collect();
        let wake = book.poll_timeout();
        for action in actions {
            self.act(i, action);
        }
        // a superseded timer stays in the queue and is ignored when it fires
        let wake = wake.map(|at| at.max(now));
        if wake != self.machines[i].wake {
            self.machines[i].wake = wake;
            if let Some(at) = wake {
                self.push(at - now, i, SimEvent::Wake);
            }
        }
    }

    fn act(&mut self, i: usize, action: Action) {
        let latency = self.latency();
        match action {
            Action::Dial(target) => {
                let address = target.address.socket().unwrap();
                *self.machines[i].dialled.entry(address).or_default() += 1;
                self.push(latency, i, SimEvent::Dialled(address));
            }
            Action::Resolve(of) => self.push(latency, i, SimEvent::Resolved(of)),
            Action::Send(to, message) => {
                self.machines[i].sent += 1;
                self.machines[i].sent_bytes += message.len() as u64;
                let to = self.machines.iter().enumerate().position(|(j, _)| name(j) == to).unwrap();
                if let Some(number) = self.links.get(&pair(i, to)).copied() {
                    self.push(latency, to, SimEvent::Message(number, i, message));
                }
            }
            Action::Settled => {
                assert_eq!(self.machines[i].settled, None, "Settled must be emitted once");
                self.machines[i].settled = Some(self.now);
            }
        }
    }
}
