//! A model cluster in which each node runs only its [`StableView`].
//!
//! A link delivers messages in order, and loses those in flight when it is cut. Each of its two nodes notices a cut or a
//! heal at a time of its own, and changes its view later still.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use crate::majority::{Ballot, Departures, Fate, Observation, StableView, Term};
use crate::types::{Incarnation, NodeId, Peer, VecSet};

pub(super) const GRACE: Duration = Duration::from_secs(25);

#[derive(Clone, Debug)]
enum Message {
    Ballot(Departures, Ballot),
    /// The sender's members, and those that drain. The members agree once each has these from all others.
    Confirm(VecSet<Peer>, VecSet<Peer>),
    Drain,
    Goodbye,
}

#[derive(Clone, Debug)]
struct Node {
    peer: Peer,
    stable: StableView,
    is_running: bool,
    /// False until it has heard from the cluster. It would otherwise found one of its own.
    has_met: bool,
    /// The nodes whose link is up at this end.
    linked: BTreeSet<usize>,
    view: BTreeSet<usize>,
    draining: VecSet<Peer>,
    sent: Option<(VecSet<Peer>, VecSet<Peer>)>,
    confirmed: BTreeMap<usize, (VecSet<Peer>, VecSet<Peer>)>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    LinkUp(usize, usize),
    LinkDown(usize, usize),
    Deliver(usize, usize),
    Commit(usize),
    Observe(usize),
    Leave(usize),
}

/// The nodes are numbered in the order of their starts.
#[derive(Clone, Debug)]
pub(super) struct Model {
    nodes: Vec<Node>,
    /// The frames in flight on each direction of the open connections.
    queues: BTreeMap<(usize, usize), VecDeque<Message>>,
    /// The side of each name. Names on different sides cannot connect.
    sides: BTreeMap<NodeId, bool>,
    /// The broken links within a side, in both directions.
    cuts: BTreeSet<(usize, usize)>,
    may_continue: bool,
    now: Duration,
    random: SplitMix64,
}

impl Model {
    /// Starts a cluster with one node for each letter of `names`.
    pub(super) fn new(names: &str, may_continue: bool, seed: u64) -> Self {
        let mut model = Self {
            nodes: Vec::new(),
            queues: BTreeMap::new(),
            sides: BTreeMap::new(),
            cuts: BTreeSet::new(),
            may_continue,
            now: Duration::ZERO,
            random: SplitMix64::seed_from_u64(seed),
        };
        model.found(names, false);
        model.settle();
        model
    }

    /// Starts nodes that form a cluster of their own on this side.
    pub(super) fn found(&mut self, names: &str, side: bool) {
        let first = self.nodes.len();
        for name in names.chars() {
            self.start(name, side);
        }
        for node in &mut self.nodes[first..] {
            node.has_met = true;
        }
    }

    /// Gives the nodes that have started so far these rules.
    #[cfg(feature = "testing")]
    pub(super) fn set_rules(&mut self, rules: crate::majority::VoteRules) {
        for node in &mut self.nodes {
            node.stable.set_rules(rules);
        }
    }

    pub(super) fn below(&mut self, limit: usize) -> usize {
        (self.random.next_u64() % limit as u64) as usize
    }

    /// Returns the names of the running nodes.
    pub(super) fn running(&self) -> Vec<char> {
        self.places().map(|place| self.name(place)).collect()
    }

    /// Returns the names of the nodes that have joined and count themselves in the majority.
    pub(super) fn majority(&self) -> String {
        let claims = |place: &usize| {
            self.nodes[*place].stable.was_agreed() && self.nodes[*place].stable.has_majority()
        };
        let names: BTreeSet<char> = self.places().filter(claims).map(|place| self.name(place)).collect();
        names.into_iter().collect()
    }

    /// Describes the running nodes, for a failure.
    pub(super) fn describe(&self) -> String {
        let line = |place: usize| {
            let StableView { me, seen, voters, proposal, .. } = &self.nodes[place].stable;
            format!("\n{me:?}: {voters:?}, {proposal:?}, {seen:?}")
        };
        self.places().map(line).collect()
    }

    pub(super) fn side(&self, name: char) -> bool {
        self.sides[&self.nodes[self.place(name)].peer.node]
    }

    pub(super) fn stable(&self, name: char) -> &StableView {
        &self.nodes[self.place(name)].stable
    }

    /// Starts a node, or the next incarnation of one that has stopped.
    pub(super) fn start(&mut self, name: char, side: bool) {
        let incarnation = Incarnation::new(self.nodes.len() as u64 + 1).unwrap();
        let peer = Peer::new(NodeId::new(name.to_string()).unwrap(), incarnation);
        self.sides.insert(peer.node.clone(), side);
        self.nodes.push(Node {
            stable: StableView::new(peer.clone(), GRACE, self.may_continue),
            peer,
            is_running: true,
            has_met: false,
            linked: BTreeSet::new(),
            view: BTreeSet::new(),
            draining: VecSet::new(),
            sent: None,
            confirmed: BTreeMap::new(),
        });
    }

    pub(super) fn crash(&mut self, name: char) {
        let place = self.place(name);
        self.nodes[place].is_running = false;
        self.queues.retain(|(from, to), _| *from != place && *to != place);
    }

    /// Begins a drain. The node says goodbye and stops once the others have confirmed it and do not need its vote.
    pub(super) fn drain(&mut self, name: char) {
        let place = self.place(name);
        let node = &mut self.nodes[place];
        node.draining.insert(node.peer.clone());
        self.send_to_all(place, &Message::Drain);
        self.observe(place);
    }

    /// Cuts the nodes in `names` off from the others, and heals all other links.
    pub(super) fn split(&mut self, names: &str) {
        self.cuts.clear();
        for (name, side) in &mut self.sides {
            *side = names.contains(name.as_str());
        }
        let side = |place: &usize| self.sides[&self.nodes[*place].peer.node];
        self.queues.retain(|(from, to), _| side(from) == side(to));
    }

    /// Breaks the link between two nodes until the next split.
    pub(super) fn cut(&mut self, one: char, other: char) {
        let one = self.place(one);
        let other = self.place(other);
        for direction in [(one, other), (other, one)] {
            self.cuts.insert(direction);
            self.queues.remove(&direction);
        }
    }

    pub(super) fn accept_loss(&mut self, name: char) {
        let place = self.place(name);
        self.nodes[place].stable.accept_loss(self.now);
        self.observe(place);
    }

    /// Lets `time` pass. All steps run between two timeouts, but not after the last.
    pub(super) fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.settle();
            let timeouts = self.places().filter_map(|place| self.nodes[place].stable.poll_timeout());
            self.now = timeouts.min().unwrap_or(end).min(end);
        }
    }

    /// Takes steps until none is left.
    pub(super) fn settle(&mut self) {
        assert!(self.run(10_000) < 10_000, "the nodes never fall silent: {}", self.describe());
    }

    /// Takes up to `limit` steps in a random order, and returns their number.
    pub(super) fn run(&mut self, limit: usize) -> usize {
        for taken in 0..limit {
            let steps = self.steps();
            if steps.is_empty() {
                return taken;
            }
            let step = steps[self.below(steps.len())];
            self.take(step);
        }
        limit
    }

    fn places(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|place| self.nodes[*place].is_running)
    }

    fn place(&self, name: char) -> usize {
        self.places().find(|place| self.name(*place) == name).unwrap()
    }

    fn name(&self, place: usize) -> char {
        self.nodes[place].peer.node.as_str().chars().next().unwrap()
    }

    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for at in self.places() {
            let node = &self.nodes[at];
            for of in (0..self.nodes.len()).filter(|of| *of != at) {
                let other = &self.nodes[of];
                let incoming = self.queues.get(&(of, at));
                if node.linked.contains(&of) {
                    match incoming {
                        Some(queue) if !queue.is_empty() => steps.push(Step::Deliver(of, at)),
                        Some(_) if other.is_running => {}
                        Some(_) | None => steps.push(Step::LinkDown(at, of)),
                    }
                    continue;
                }
                let is_reachable = other.is_running
                    && !self.cuts.contains(&(at, of))
                    && self.sides[&node.peer.node] == self.sides[&other.peer.node];
                let has_namesake =
                    node.linked.iter().any(|place| self.nodes[*place].peer.node == other.peer.node);
                if is_reachable && !has_namesake && (incoming.is_some() || !other.linked.contains(&at)) {
                    steps.push(Step::LinkUp(at, of));
                }
            }
            if node.view != node.linked {
                steps.push(Step::Commit(at));
            }
            let is_due = node.stable.poll_timeout().is_some_and(|due| due <= self.now);
            if is_due || (!node.has_met && node.stable.voters.term() > Term::ALONE) {
                steps.push(Step::Observe(at));
            }
            if node.draining.contains(&node.peer) && node.stable.seen.is_agreed && !node.stable.delays_drain()
            {
                steps.push(Step::Leave(at));
            }
        }
        steps
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::LinkUp(at, of) => {
                self.queues.entry((at, of)).or_default();
                self.queues.entry((of, at)).or_default();
                self.nodes[at].linked.insert(of);
                self.tell(at, of);
                if self.nodes[at].draining.contains(&self.nodes[at].peer) {
                    self.send(at, of, Message::Drain);
                }
                if let Some((members, draining)) = self.nodes[at].sent.clone() {
                    self.send(at, of, Message::Confirm(members, draining));
                }
            }
            Step::LinkDown(at, of) => {
                let peer = self.nodes[of].peer.clone();
                let node = &mut self.nodes[at];
                node.linked.remove(&of);
                node.confirmed.remove(&of);
                node.stable.handle_link_down(&peer);
                self.observe(at);
            }
            Step::Deliver(from, to) => self.deliver(from, to),
            Step::Commit(at) => {
                self.nodes[at].view = self.nodes[at].linked.clone();
                self.observe(at);
            }
            Step::Observe(at) => self.observe(at),
            Step::Leave(at) => {
                self.send_to_all(at, &Message::Goodbye);
                self.nodes[at].is_running = false;
            }
        }
    }

    fn deliver(&mut self, from: usize, to: usize) {
        let message = self.queues.get_mut(&(from, to)).unwrap().pop_front().unwrap();
        let sender = self.nodes[from].peer.clone();
        let node = &mut self.nodes[to];
        match message {
            Message::Ballot(departures, ballot) => {
                node.stable.handle_ballot(&sender, departures, ballot, self.now);
            }
            Message::Confirm(members, draining) => _ = node.confirmed.insert(from, (members, draining)),
            Message::Drain => _ = node.draining.insert(sender),
            Message::Goodbye => node.stable.handle_goodbye(&sender, self.now),
        }
        self.observe(to);
    }

    /// Gives a node its observation, and sends its messages.
    fn observe(&mut self, at: usize) {
        self.nodes[at].has_met |= self.nodes[at].stable.voters.term() > Term::ALONE;
        let node = &self.nodes[at];
        let view: VecSet<Peer> =
            node.view.iter().chain([&at]).map(|place| self.nodes[*place].peer.clone()).collect();
        let ended: VecSet<Peer> = node.stable.with_fate(Fate::Ended).cloned().collect();
        let members: VecSet<Peer> = view.difference(&ended).cloned().collect();
        let draining: VecSet<Peer> = members.intersection(&node.draining).cloned().collect();
        let own = (members.clone(), draining.clone());
        let mut others = node.view.iter().filter(|place| members.contains(&self.nodes[**place].peer));
        let is_confirmed = others.all(|place| node.confirmed.get(place) == Some(&own));
        let seen = Observation {
            view,
            members,
            draining,
            is_agreed: node.has_met && is_confirmed,
            joined_in_dispute: false,
        };
        self.nodes[at].stable.handle_observation(seen, self.now);
        if let Some(audience) = self.nodes[at].stable.poll_audience() {
            for to in self.nodes[at].linked.clone() {
                if audience.includes(&self.nodes[to].peer) {
                    self.tell(at, to);
                }
            }
        }
        if self.nodes[at].sent.as_ref() != Some(&own) {
            self.nodes[at].sent = Some(own.clone());
            self.send_to_all(at, &Message::Confirm(own.0, own.1));
        }
    }

    fn tell(&mut self, from: usize, to: usize) {
        let stable = &self.nodes[from].stable;
        let departures = stable.departures(&self.nodes[to].peer, |_| false);
        let ballot = stable.ballot(self.now);
        self.send(from, to, Message::Ballot(departures, ballot));
    }

    fn send_to_all(&mut self, from: usize, message: &Message) {
        for to in self.nodes[from].linked.clone() {
            self.send(from, to, message.clone());
        }
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        if let Some(queue) = self.queues.get_mut(&(from, to)) {
            queue.push_back(message);
        }
    }
}
