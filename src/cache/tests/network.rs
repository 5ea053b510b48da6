//! A deterministic network for the scripted unit tests of the cache's cores.
//!
//! [`Network`] owns the nodes, the links, the messages in flight and the virtual clock. Each lane of a link is
//! FIFO, and the seed decides how lanes overtake each other. An [`Adapter`] passes inputs to one kind of core,
//! and the core's messages to [`Network::send`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use crate::transport::Lane;
use crate::types::Peer;

/// A run that takes more steps than this is a livelock.
pub(in crate::cache) const MAX_STEPS: usize = 200_000;

/// Connects one kind of core to the network, and holds the settings and observations of its tests.
pub(in crate::cache) trait Adapter: Sized {
    type Node;
    type Message;

    /// Passes a message to `to`, which may be a linked peer without a node.
    fn deliver(net: &mut Network<Self>, from: &Peer, to: &Peer, message: Self::Message);

    /// Tells the node `me` that its link to `peer` has come up or gone down.
    fn link_changed(_net: &mut Network<Self>, _me: &Peer, _peer: &Peer, _up: bool) {}

    /// Returns the node's next deadline, on the network's clock.
    fn poll_timeout(&self, node: &Self::Node) -> Option<Duration>;

    fn handle_timeout(net: &mut Network<Self>, me: &Peer);
}

/// Selects messages by sender, receiver and content.
pub(in crate::cache) type Filter<M> = Option<Box<dyn Fn(&Peer, &Peer, &M) -> bool>>;

/// A sender, a receiver and a lane.
type Route = (Peer, Peer, Lane);

/// The network. It dereferences to its adapter, so that a test reaches the fields of both.
pub(in crate::cache) struct Network<A: Adapter> {
    pub(in crate::cache) adapter: A,
    pub(in crate::cache) nodes: BTreeMap<Peer, A::Node>,
    pub(in crate::cache) now: Duration,
    /// The messages in flight, each with its earliest arrival time.
    pub(in crate::cache) queues: BTreeMap<Route, VecDeque<(Duration, A::Message)>>,
    /// The messages to hold back, along with those behind them on the same lane.
    pub(in crate::cache) hold: Filter<A::Message>,
    /// The messages to drop while their link stays up.
    pub(in crate::cache) lose: Filter<A::Message>,
    /// If `Some`, a message takes between 1 ms and this long. Otherwise it takes no time.
    pub(in crate::cache) max_delay_ms: Option<usize>,
    /// The links that are up, each in both directions.
    links: BTreeSet<(Peer, Peer)>,
    rng: SplitMix64,
}

impl<A: Adapter> Network<A> {
    /// Creates a network without nodes.
    pub(in crate::cache) fn empty(seed: u64, now: Duration, adapter: A) -> Self {
        let (nodes, queues, hold, lose, max_delay_ms, links) = Default::default();
        let rng = SplitMix64::seed_from_u64(seed);
        Self { adapter, nodes, now, queues, hold, lose, max_delay_ms, links, rng }
    }

    /// Returns a random number in `0..bound`, or 0 if `bound` is 0.
    pub(in crate::cache) fn random_below(&mut self, bound: usize) -> usize {
        (self.rng.next_u64() % bound.max(1) as u64) as usize
    }

    /// Returns a random time below `bound` milliseconds.
    pub(in crate::cache) fn random_ms(&mut self, bound: usize) -> Duration {
        Duration::from_millis(self.random_below(bound) as u64)
    }

    pub(in crate::cache) fn peers(&self) -> Vec<Peer> {
        self.nodes.keys().cloned().collect()
    }

    /// Returns the peers to which `me` has a link.
    pub(in crate::cache) fn linked(&self, me: &Peer) -> Vec<Peer> {
        self.links.iter().filter(|(a, _)| a == me).map(|(_, b)| b.clone()).collect()
    }

    pub(in crate::cache) fn in_flight(&self) -> usize {
        self.queues.values().map(VecDeque::len).sum()
    }

    /// Brings a link up, or cuts it and drops its messages. Both ends are told at once.
    pub(in crate::cache) fn set_link(&mut self, a: &Peer, b: &Peer, up: bool) {
        if a == b || self.links.contains(&(a.clone(), b.clone())) == up {
            return;
        }
        for link in [(a.clone(), b.clone()), (b.clone(), a.clone())] {
            self.queues.retain(|(from, to, _), _| (from, to) != (&link.0, &link.1));
            let _ = if up { self.links.insert(link) } else { self.links.remove(&link) };
        }
        for (me, peer) in [(a, b), (b, a)] {
            if self.nodes.contains_key(me) {
                A::link_changed(self, me, peer, up);
            }
        }
    }

    /// Links the peers of `side` to each other, and cuts their links to all others.
    pub(in crate::cache) fn connect(&mut self, side: &[Peer]) {
        for a in side {
            for b in self.linked(a).iter().chain(side) {
                self.set_link(a, b, side.contains(b));
            }
        }
    }

    /// Removes a node and cuts its links. The other nodes keep their views.
    pub(in crate::cache) fn crash(&mut self, me: &Peer) {
        self.nodes.remove(me);
        self.queues.retain(|(_, to, _), _| to != me);
        self.connect(std::slice::from_ref(me));
    }

    /// Queues a message, or drops it if the link is down. A message from a node to itself needs no link,
    /// which lets an adapter interleave local inputs with the traffic.
    pub(in crate::cache) fn send(&mut self, from: &Peer, to: &Peer, lane: Lane, message: A::Message) {
        if from == to || self.links.contains(&(from.clone(), to.clone())) {
            let delay_ms = self.max_delay_ms.map_or(0, |max| 1 + self.random_below(max));
            let arrival = self.now + Duration::from_millis(delay_ms as u64);
            self.queues.entry((from.clone(), to.clone(), lane)).or_default().push_back((arrival, message));
        }
    }

    /// Iterates over the routes whose first message is not held, with that message's arrival time.
    fn arrivals(&self) -> impl Iterator<Item = (&Route, Duration)> {
        self.queues.iter().filter_map(|(route, queue)| {
            let (at, message) = queue.front()?;
            let held = self.hold.as_ref().is_some_and(|hold| hold(&route.0, &route.1, message));
            (!held).then_some((route, *at))
        })
    }

    fn deliver_first(&mut self, route: &Route) {
        let (_, message) = self.queues.get_mut(route).unwrap().pop_front().unwrap();
        if !self.lose.as_ref().is_some_and(|lose| lose(&route.0, &route.1, &message)) {
            A::deliver(self, &route.0, &route.1, message);
        }
    }

    /// Delivers the messages now queued from `from` to `to`, but not the responses.
    pub(in crate::cache) fn deliver_queued(&mut self, from: &Peer, to: &Peer) {
        for route in Lane::ALL.map(|lane| (from.clone(), to.clone(), lane)) {
            (0..self.queues.get(&route).map_or(0, VecDeque::len)).for_each(|_| self.deliver_first(&route));
        }
    }

    /// Delivers one message that is due, from a random lane. Returns false if there is none.
    pub(in crate::cache) fn deliver_one(&mut self) -> bool {
        let due = self.arrivals().filter(|(_, at)| *at <= self.now);
        let due: Vec<Route> = due.map(|(route, _)| route.clone()).collect();
        let choice = self.random_below(due.len());
        due.get(choice).map(|route| self.deliver_first(route)).is_some()
    }

    /// Advances the clock to the next deadline or arrival, and fires the timers that are due. Returns false
    /// if there is neither by the time `limit`.
    pub(in crate::cache) fn advance(&mut self, limit: Duration) -> bool {
        let deadlines = self.nodes.values().filter_map(|node| self.adapter.poll_timeout(node));
        let next = deadlines.chain(self.arrivals().map(|(_, at)| at)).min();
        let Some(next) = next.filter(|next| *next <= limit) else { return false };
        self.now = self.now.max(next);
        for me in self.peers() {
            if self.adapter.poll_timeout(&self.nodes[&me]).is_some_and(|at| at <= self.now) {
                A::handle_timeout(self, &me);
            }
        }
        true
    }

    /// Delivers messages until none is due, without advancing the clock.
    pub(in crate::cache) fn run(&mut self) {
        assert!((0..MAX_STEPS).any(|_| !self.deliver_one()), "the network does not quiesce");
    }

    /// Advances the clock by `time`, delivering each message and firing each timer when it is due.
    pub(in crate::cache) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        for _ in 0..MAX_STEPS {
            self.run();
            if !self.advance(end) {
                self.now = end;
                return;
            }
        }
        panic!("timers keep firing at {:?}", self.now);
    }
}

impl<A: Adapter> Deref for Network<A> {
    type Target = A;

    fn deref(&self) -> &A {
        &self.adapter
    }
}

impl<A: Adapter> DerefMut for Network<A> {
    fn deref_mut(&mut self) -> &mut A {
        &mut self.adapter
    }
}
