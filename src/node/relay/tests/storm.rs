//! Randomised fault injection for relays without the view protocol.
//!
//! A model network has full queues, broken and stalled links, and crashes; mock routing tables can force a
//! flood at any time. The tests check these properties of the internals guide:
//!
//! * P1: every holder that stays connected to the origin receives the broadcast.
//! * P2: no node receives a broadcast twice.
//! * P3: the broadcasts of one origin to one group arrive in order.
//! * P6: every awaited receipt is issued.
//! * P7: open broadcasts stay within their limits, and only the deduplication windows outlive the traffic.
//!
//! `STORM_FROM` and `STORM_SEEDS` select the first seed and the number of seeds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use std::sync::Arc;

use bytes::Bytes;

use crate::config::Config;
use crate::node::message::{Cast, DataMessage, Message};
use crate::node::published::Status;
use crate::node::published::{Flood, Published};
use crate::node::relay::*;
use crate::node::{Outbound, Ticket};
use crate::ring::{Ring, RingConfig};
use crate::tests::size::scaled;
use crate::types::{Incarnation, NodeId};
use crate::view::View;
use crate::view::ViewHash;

const DEDUPE_WINDOW: u64 = 16;
const MAX_OPEN_BYTES: usize = 64;
const GROUPS: usize = 3;

/// The storm's only source of randomness. Changing the generator or the reduction in `below` changes the
/// schedule of every seed.
struct Random(SplitMix64);

impl Random {
    fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }
    fn below(&mut self, bound: usize) -> usize {
        (self.0.next_u64() % bound as u64) as usize
    }
    fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}

/// One direction of a link, from the local node to the remote node.
#[derive(Default)]
struct Channel {
    /// The local relay considers the remote node connected.
    connected: bool,
    /// The local transport has lost the link, but has not reported that to the relay yet.
    dying: bool,
    suspect: bool,
    /// Frames in this direction are not delivered for now.
    blocked: bool,
    data: VecDeque<(DataMessage, Bytes)>,
    control: VecDeque<Outbound>,
}

struct Net {
    channels: Vec<Vec<Channel>>,
    incarnations: Vec<u64>,
    capacity: usize,
}

struct TestWire<'a>(&'a mut Net, usize);

fn name(index: usize) -> NodeId {
    NodeId::new(format!("n{index}")).unwrap()
}

impl Net {
    fn peer(&self, index: usize) -> Peer {
        Peer::new(name(index), Incarnation::new(self.incarnations[index]).unwrap())
    }
}

fn index(peer: &Peer) -> usize {
    peer.node.as_str()[1..].parse().unwrap()
}

impl Wire for TestWire<'_> {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent {
        let to_index = index(to);
        let current = self.0.peer(to_index) == *to;
        let capacity = self.0.capacity;
        let channel = &mut self.0.channels[self.1][to_index];
        if !current || !channel.connected || channel.dying {
            return Sent::NoLink;
        }
        if channel.data.len() >= capacity {
            return Sent::Busy;
        }
        channel.data.push_back((message.cloned(), body.clone()));
        Sent::Accepted
    }
}

/// A mock of the node's routing state, drawn anew for each step.
struct MockWorld {
    published: Arc<Published>,
    /// The lookup result for each group.
    targets: Vec<Result<Vec<Peer>, Flood>>,
}

impl World for MockWorld {
    fn published(&self) -> Arc<Published> {
        self.published.clone()
    }
    fn target_peers(&self, group: &[u8], _sender: ViewHash) -> Result<Vec<Peer>, Flood> {
        self.targets[usize::from(group[0])].clone()
    }
}

/// The oracle's record of one broadcast.
struct BroadcastRecord {
    origin: usize,
    group: usize,
    once: bool,
    /// The nodes that must receive it, as `(index, incarnation)`.
    recipients: BTreeSet<(usize, u64)>,
}

struct Storm {
    seed: u64,
    random: Random,
    net: Net,
    relays: Vec<Option<Relay>>,
    holds: Vec<[bool; GROUPS]>,
    broadcasts: BTreeMap<(Peer, u64), BroadcastRecord>,
    /// Delivery counts by broadcast id, then by `(node index, incarnation)`.
    delivered: BTreeMap<(Peer, u64), BTreeMap<(usize, u64), u32>>,
    /// Maps each awaited ticket to the index of its origin.
    tickets: BTreeMap<u64, usize>,
    next_ticket: u64,
    now: Time,
    begun: u64,
    /// Number of deliveries that arrived in a batch.
    batched: usize,
    rules: Rules,
    rings: Vec<Ring>,
    /// In a fault-free run, the index of the router of all groups.
    fixed_router: Option<usize>,
    /// The last sequence number delivered per `(receiver, origin, group)`.
    last: BTreeMap<((usize, u64), Peer, usize), u64>,
}

impl Storm {
    fn new(seed: u64, nodes: usize, rules: Rules) -> Self {
        let mut random = Random::new(seed);
        let capacity = 1 + random.below(6);
        let net = Net {
            channels: (0..nodes).map(|_| (0..nodes).map(|_| Channel::default()).collect()).collect(),
            incarnations: vec![1; nodes],
            capacity,
        };
        let holds = (0..nodes).map(|_| std::array::from_fn(|_| random.one_in(2))).collect();
        let mut storm = Self {
            seed,
            random,
            net,
            relays: (0..nodes).map(|_| None).collect(),
            holds,
            broadcasts: BTreeMap::new(),
            delivered: BTreeMap::new(),
            tickets: BTreeMap::new(),
            next_ticket: 1,
            now: Time::ZERO,
            begun: 0,
            batched: 0,
            rules,
            rings: (0..nodes).map(|n| Ring::of([name(n)], RingConfig::default())).collect(),
            fixed_router: None,
            last: BTreeMap::new(),
        };
        (0..nodes).for_each(|n| storm.start(n));
        for a in 0..nodes {
            for b in 0..nodes {
                if a != b {
                    storm.up(a, b);
                }
            }
        }
        storm
    }

    fn nodes(&self) -> usize {
        self.relays.len()
    }

    fn start(&mut self, n: usize) {
        let settings = Settings {
            dedupe_window: DEDUPE_WINDOW,
            max_unacknowledged: MAX_OPEN_BYTES,
            // Even seeds always batch; odd seeds never do.
            run_from: if self.seed.is_multiple_of(2) { 0 } else { usize::MAX },
            // Groups become hot at once, after one or three broadcasts, or never.
            hot_from: [0, 1, 3, usize::MAX][(self.seed / 2 % 4) as usize],
            rules: self.rules,
            ..Settings::from(&Config::default())
        };
        self.relays[n] = Some(Relay::new(self.net.peer(n), &settings));
    }

    /// Applies one input to relay `n`, checks its invariants and collects its outputs.
    fn step<R>(&mut self, n: usize, act: impl FnOnce(&mut Relay, &mut TestWire<'_>) -> R) -> Option<R> {
        let relay = self.relays[n].as_mut()?;
        let result = act(relay, &mut TestWire(&mut self.net, n));
        if let Err(broken) = relay.check_invariants() {
            panic!("seed {}: n{n}: {broken}", self.seed);
        }
        while let Some(action) = relay.poll_action() {
            match action {
                Action::Acknowledge(peer) => {
                    let channel = &mut self.net.channels[n][index(&peer)];
                    let open = channel.connected && !channel.dying;
                    channel.control.extend(
                        std::iter::from_fn(|| Some(relay.poll_acks(&peer)?.message)).filter(|_| open),
                    );
                }
                Action::Receipt(Confirmed { settled, .. }) => {
                    let by = self.tickets.remove(&settled.ticket.0);
                    assert_eq!(by, Some(n), "seed {}: unexpected receipt: {settled:?}", self.seed);
                    let key = (settled.id.origin.clone(), settled.id.seq);
                    let have = 1 + self.delivered.get(&key).map_or(0, BTreeMap::len);
                    let right = settled.reach == Reach::Targeted || settled.nodes <= have;
                    assert!(right, "seed {}: receipt exceeds {have} receivers: {settled:?}", self.seed);
                }
                // The schedule releases batches and retries broadcasts at random.
                Action::Effect(_) | Action::Retry(_) => {}
            }
        }
        Some(result)
    }

    fn world(&mut self, n: usize) -> MockWorld {
        let router = self.fixed_router.unwrap_or_else(|| self.random.below(self.nodes()));
        let me = self.net.peer(n);
        let ready = self.fixed_router.is_some() || !self.random.one_in(6);
        let published = Published {
            me: me.clone(),
            status: if ready { Status::Ready } else { Status::Rebalancing },
            view: View::alone(me.clone()),
            hash: ViewHash::from_raw(7),
            ring: self.rings[router].clone(),
            routers: Arc::new([self.net.peer(router)]),
            connected: Arc::new([]),
            slots: Arc::new([]),
            settled: true,
            draining: false,
            superseded: false,
        };
        // A successful lookup lists the current incarnation of every holder, even one that the router has no
        // link to.
        let holders = |group: usize| -> Vec<Peer> {
            let holders = (0..self.nodes()).filter(|h| self.relays[*h].is_some() && self.holds[*h][group]);
            holders.map(|h| self.net.peer(h)).collect()
        };
        let all: [Vec<Peer>; GROUPS] = std::array::from_fn(holders);
        let mut unsure = || self.fixed_router.is_none() && self.random.one_in(4);
        let targets = all.into_iter().map(|all| if unsure() { Err(Flood) } else { Ok(all) }).collect();
        MockWorld { published: Arc::new(published), targets }
    }

    fn broadcast(&mut self, n: usize) {
        if self.relays[n].is_none() {
            return;
        }
        let group = self.random.below(GROUPS);
        let once = self.random.one_in(8);
        let body = Bytes::from(vec![0; self.random.below(20)]);
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        if !once {
            self.tickets.insert(ticket, n);
        }
        let cast = NewCast {
            group: Group::from(&[group as u8]),
            body,
            except: None,
            headers: if self.random.one_in(8) { vec![("h".to_owned(), Bytes::new())] } else { Vec::new() },
            at_most_once: once,
            audience: Audience::Group,
            ticket: (!once).then_some(Ticket(ticket)),
        };
        let recipients = (0..self.nodes())
            .filter(|s| *s != n && self.relays[*s].is_some() && self.holds[*s][group])
            .filter(|s| self.linked(n, *s))
            .map(|s| (s, self.net.incarnations[s]))
            .collect();
        let world = self.world(n);
        // The ticket was registered above, because this step may already issue the receipt.
        match self
            .step(n, |relay, out| relay.try_broadcast(&cast, None, Default::default(), &world, out).begun)
        {
            Some(Begun::Sent { id, deliver_here }) => {
                assert!(deliver_here);
                self.begun += 1;
                let key = (id.origin, id.seq);
                self.broadcasts.insert(key, BroadcastRecord { origin: n, group, once, recipients });
            }
            _ => {
                self.tickets.remove(&ticket);
            }
        }
    }

    /// Toggles whether node `n` holds a random group. After a leave, it need not receive earlier broadcasts.
    fn join_or_leave(&mut self, n: usize) {
        let group = self.random.below(GROUPS);
        self.holds[n][group] = !self.holds[n][group];
        if !self.holds[n][group] {
            let broadcasts = self.broadcasts.values_mut().filter(|cast| cast.group == group);
            broadcasts.for_each(|cast| cast.recipients.retain(|(s, _)| *s != n));
        }
    }

    fn linked(&self, a: usize, b: usize) -> bool {
        let (out, back) = (&self.net.channels[a][b], &self.net.channels[b][a]);
        out.connected && back.connected && !out.dying && !back.dying
    }

    /// Waives the delivery guarantee between `a` and `b` for all earlier broadcasts, because their link
    /// broke.
    fn waive_delivery(&mut self, a: usize, b: usize) {
        for cast in self.broadcasts.values_mut() {
            if cast.origin == a {
                cast.recipients.retain(|(s, _)| *s != b);
            } else if cast.origin == b {
                cast.recipients.retain(|(s, _)| *s != a);
            }
        }
    }

    fn up(&mut self, a: usize, b: usize) {
        let back = &self.net.channels[b][a];
        let fresh =
            self.net.channels[a][b].data.is_empty() && back.data.is_empty() && back.control.is_empty();
        if a == b || self.relays[a].is_none() || self.relays[b].is_none() || self.net.channels[a][b].connected
        {
            return;
        }
        // A new session starts only after both ends have seen the previous one end, or to complete the other
        // end's handshake.
        if back.dying || (!back.connected && !fresh) {
            return;
        }
        self.net.channels[a][b] = Channel { connected: true, ..Channel::default() };
        let peer = self.net.peer(b);
        self.step(a, |relay, out| relay.handle_peer_up(&peer, out));
        // As in the real handshake, both ends see the new session before any frame is sent.
        if !self.net.channels[b][a].connected {
            self.up(b, a);
        }
    }

    /// Reports `b` as down to `a`. Frames that `a` has sent may still arrive until `b` notices too.
    fn down(&mut self, a: usize, b: usize) {
        if !self.net.channels[a][b].connected {
            return;
        }
        self.waive_delivery(a, b);
        let lose = self.random.one_in(2);
        self.net.channels[a][b].connected = false;
        self.net.channels[a][b].suspect = false;
        self.net.channels[a][b].blocked = false;
        if lose {
            self.net.channels[a][b].data.clear();
            self.net.channels[a][b].control.clear();
        }
        self.net.channels[b][a].data.clear();
        self.net.channels[b][a].control.clear();
        // The other end's transport notices the loss, and reports it later.
        if self.net.channels[b][a].connected {
            self.net.channels[b][a].dying = true;
        } else {
            for (x, y) in [(a, b), (b, a)] {
                self.net.channels[x][y] = Channel::default();
            }
        }
        let peer = self.net.peer(b);
        self.step(a, |relay, out| relay.handle_peer_down(&peer, out));
    }

    fn crash(&mut self, n: usize) {
        if self.relays[n].is_none() {
            return;
        }
        self.relays[n] = None;
        self.tickets.retain(|_, by| *by != n);
        for cast in self.broadcasts.values_mut() {
            cast.recipients.retain(|(s, _)| *s != n);
            if cast.origin == n {
                cast.recipients.clear();
            }
        }
        for other in 0..self.nodes() {
            if other == n {
                continue;
            }
            // Frames from the crashed node may still arrive until the other node notices.
            if self.net.channels[other][n].connected {
                self.net.channels[other][n].dying = self.random.one_in(2);
                self.net.channels[n][other].connected = false;
                self.net.channels[other][n].data.clear();
                self.net.channels[other][n].control.clear();
            } else {
                self.net.channels[n][other] = Channel::default();
                self.net.channels[other][n] = Channel::default();
            }
        }
    }

    fn restart(&mut self, n: usize) {
        // A node restarts only after all others have seen its previous incarnation go down.
        let met = (0..self.nodes()).any(|o| o != n && self.net.channels[o][n].connected);
        if self.relays[n].is_some() || met {
            return;
        }
        self.net.incarnations[n] += 1;
        self.start(n);
    }

    fn deliver(&mut self, from: usize, to: usize) {
        let channel = &self.net.channels[from][to];
        if channel.blocked || !self.net.channels[to][from].connected || self.relays[to].is_none() {
            return;
        }
        let control = !channel.control.is_empty() && (channel.data.is_empty() || self.random.one_in(2));
        let peer = self.net.peer(from);
        let (world, now) = (self.world(to), self.now);
        if control {
            let Some(acks) = self.net.channels[from][to].control.pop_front() else { return };
            self.step(to, |relay, out| match acks {
                Outbound::Message(Message::Progress(progress)) => relay.handle_progress(&peer, progress, out),
                Outbound::Selective(acks) => relay.handle_selective(&peer, acks, &world, out),
                Outbound::Message(other) => panic!("a relay sent {other:?}"),
            });
            return;
        }
        let Some((message, body)) = self.net.channels[from][to].data.pop_front() else { return };
        let delivery =
            self.step(to, |relay, out| relay.receive_frame(&peer, message, body, &world, out, now)).flatten();
        if let Some(delivery) = delivery {
            let me = (to, self.net.incarnations[to]);
            let origin = &delivery.cast.id.origin;
            let new = delivery.cast.items().enumerate().filter(|(at, _)| !delivery.duplicates.contains(*at));
            for (_, (seq, group)) in new {
                let count = self.delivered.entry((origin.clone(), seq)).or_default().entry(me).or_default();
                *count += 1;
                assert!(*count == 1, "seed {}: P2: n{to} got {origin}:{seq} again", self.seed);
                let record = self.broadcasts.get(&(origin.clone(), seq));
                assert!(
                    record.is_none_or(|record| group.as_bytes() == [record.group as u8]),
                    "seed {}",
                    self.seed
                );
                if !delivery.cast.at_most_once {
                    let last = self.last.insert((me, origin.clone(), usize::from(group.as_bytes()[0])), seq);
                    let rises = last.is_none_or(|last| last < seq);
                    assert!(rises, "seed {}: P3: n{to} got {origin}:{seq} after {last:?}", self.seed);
                }
            }
            self.batched += delivery.cast.lengths.len();
            // In two parts, so that the first takes a selective acknowledgement.
            for places in [Places::one(self.random.below(3)), Places::ALL] {
                self.step(to, |relay, _| relay.complete(&delivery.frame, places));
            }
        }
        if self.random.one_in(2) {
            // Notify the sender that its queue has capacity again.
            let peer = self.net.peer(to);
            self.step(from, |relay, out| relay.handle_room(&peer, out));
        }
    }

    fn random_step(&mut self) {
        self.now += Time::from_millis(1);
        let (a, b) = (self.random.below(self.nodes()), self.random.below(self.nodes()));
        let faulty = a != b;
        match self.random.below(100) {
            0 => self.join_or_leave(a),
            1..30 => self.broadcast(a),
            30..85 if faulty => self.deliver(a, b),
            85 if faulty && self.random.one_in(2) => self.down(a, b),
            // The transport loses the link before it reports the loss.
            86 if faulty && self.net.channels[a][b].connected && self.random.one_in(2) => {
                self.waive_delivery(a, b);
                self.net.channels[a][b].dying = true;
            }
            87 if faulty && self.net.channels[a][b].dying => self.down(a, b),
            88 | 89 => self.up(a, b),
            90 | 91 if faulty && self.net.channels[a][b].connected && !self.net.channels[a][b].suspect => {
                self.net.channels[a][b].blocked = self.random.one_in(2);
                self.net.channels[b][a].blocked = self.net.channels[b][a].connected && self.random.one_in(2);
                self.suspect(a, b);
            }
            92..95 if faulty => self.resume(a, b),
            95 if faulty => {
                self.net.channels[a][b].blocked = self.net.channels[a][b].connected && self.random.one_in(3)
            }
            96 if self.random.one_in(4) => self.crash(a),
            97 => self.restart(a),
            98 => {
                let now = self.now;
                self.step(a, |relay, out| relay.handle_timeout(out, now));
            }
            99 if !faulty => {
                self.step(a, |relay, out| relay.release(out));
            }
            _ if faulty => {
                let peer = self.net.peer(b);
                self.step(a, |relay, out| relay.handle_room(&peer, out));
            }
            _ => {}
        }
        for relay in self.relays.iter().flatten() {
            // These budgets are too small to have a reserve for light groups.
            assert!(relay.open() as u64 <= 4 * DEDUPE_WINDOW / 2, "seed {}: P7", self.seed);
            assert!(relay.open.load().bytes <= 4 * MAX_OPEN_BYTES, "seed {}: P7", self.seed);
        }
    }

    fn calm_step(&mut self) {
        let (a, b) = (self.random.below(self.nodes()), self.random.below(self.nodes()));
        match self.random.below(100) {
            0 => {
                let now = self.now;
                self.step(a, |relay, out| relay.handle_timeout(out, now));
            }
            1..10 => {
                self.step(a, |relay, out| relay.release(out));
            }
            10..60 => self.broadcast(a),
            _ if a != b => self.deliver(a, b),
            _ => {}
        }
    }

    fn suspect(&mut self, a: usize, b: usize) {
        self.net.channels[a][b].suspect = true;
        let peer = self.net.peer(b);
        self.step(a, |relay, out| relay.handle_peer_suspect(&peer, out));
    }

    fn resume(&mut self, a: usize, b: usize) {
        self.net.channels[a][b].blocked = false;
        self.net.channels[b][a].blocked = false;
        if self.net.channels[a][b].suspect {
            self.net.channels[a][b].suspect = false;
            let peer = self.net.peer(b);
            self.step(a, |relay, out| relay.handle_peer_resumed(&peer, out));
        }
    }

    /// Ends all faults, delivers frames until the network is quiescent, and checks the final state.
    fn quiesce(&mut self) {
        let pairs: Vec<(usize, usize)> = (0..self.nodes())
            .flat_map(|a| (0..self.nodes()).map(move |b| (a, b)))
            .filter(|(a, b)| a != b)
            .collect();
        for &(a, b) in &pairs {
            // Report link losses that one end has not seen yet.
            if self.net.channels[a][b].connected
                && (self.net.channels[a][b].dying || !self.net.channels[b][a].connected)
            {
                self.down(a, b);
            }
        }
        for &(a, b) in &pairs {
            if self.net.channels[a][b].connected
                && (self.net.channels[a][b].dying || !self.net.channels[b][a].connected)
            {
                self.down(a, b);
            }
            self.resume(a, b);
        }
        for round in 0.. {
            assert!(round < 5_000, "seed {}: network did not quiesce", self.seed);
            let busy = |channel: &Channel| {
                channel.connected && !(channel.data.is_empty() && channel.control.is_empty())
            };
            if !self.net.channels.iter().flatten().any(busy) {
                let before =
                    self.net.channels.iter().flatten().map(|channel| channel.data.len()).sum::<usize>();
                for &(a, b) in &pairs {
                    let peer = self.net.peer(b);
                    self.step(a, |relay, out| relay.handle_room(&peer, out));
                }
                let after =
                    self.net.channels.iter().flatten().map(|channel| channel.data.len()).sum::<usize>();
                if after == before {
                    break;
                }
            }
            for &(a, b) in &pairs {
                self.deliver(a, b);
            }
        }
        let seed = self.seed;
        for ((origin, seq), cast) in &self.broadcasts {
            if cast.once {
                continue;
            }
            for (s, incarnation) in &cast.recipients {
                let delivered = self
                    .delivered
                    .get(&(origin.clone(), *seq))
                    .is_some_and(|by| by.contains_key(&(*s, *incarnation)));
                assert!(
                    delivered,
                    "seed {seed}: P1: n{s}#{incarnation} missed {origin}:{seq} of group {}",
                    cast.group
                );
            }
        }
        for (n, relay) in self.relays.iter().enumerate() {
            let Some(relay) = relay else { continue };
            assert_eq!((relay.open(), relay.serving()), (0, 0), "seed {seed}: n{n}: {relay:?}");
            for link in relay.links.iter() {
                assert_eq!(link.footprint(), 0, "seed {seed}: n{n}: {link:?}");
            }
            assert!(relay.dedupe.window_lengths().all(|len| len as u64 <= 32 * DEDUPE_WINDOW), "seed {seed}");
            assert_eq!(relay.violations(), 0, "seed {seed}: n{n}");
        }
        assert!(self.tickets.is_empty(), "seed {seed}: P6: receipts never issued: {:?}", self.tickets);
    }
}

fn run(seed: u64, rules: Rules) -> (u64, usize) {
    let nodes = 2 + (seed % 4) as usize;
    let mut storm = Storm::new(seed, nodes, rules);
    for _ in 0..3 {
        (0..500).for_each(|_| storm.random_step());
        storm.quiesce();
    }
    // Once all peers have been disconnected for long enough, their windows must expire too.
    let gone: Vec<(usize, usize)> = (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b))).collect();
    for (a, b) in gone {
        if a != b {
            storm.down(a, b);
        }
    }
    for n in 0..nodes {
        storm.step(n, |relay, out| relay.handle_timeout(out, Time::from_secs(86_400)));
        if let Some(relay) = &storm.relays[n] {
            assert_eq!(relay.footprint(), 0, "seed {seed}");
        }
    }
    (storm.begun, storm.batched)
}

#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn random_faults_cause_no_loss_duplicate_or_leak() {
    let seeds = std::env::var("STORM_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(scaled(300));
    let from = std::env::var("STORM_FROM").ok().and_then(|n| n.parse().ok()).unwrap_or(0);
    let (mut begun, mut batched) = (0, 0);
    for seed in from..from + seeds {
        let (all, in_batches) = run(seed, Rules::all());
        (begun, batched) = (begun + all, batched + in_batches);
    }
    assert!(begun > seeds * 100, "too few broadcasts were accepted: {begun}");
    assert!(batched as u64 > seeds, "too few deliveries were batched: {batched}");
    println!("{begun} broadcasts in {seeds} storms, {batched} batched deliveries");
}

/// Runs without faults but with varying link delays. Membership changes only between the traffic phases. With
/// `suspicions`, the router briefly suspects other nodes, whose links keep working.
fn run_calm(seed: u64, rules: Rules, suspicions: bool) {
    let nodes = 3 + (seed / 8 % 2) as usize;
    let mut storm = Storm::new(seed, nodes, rules);
    (storm.net.capacity, storm.fixed_router) = (usize::MAX, Some(0));
    for _ in 0..3 {
        for step in 0..500 {
            let other = 1 + step / 20 % (nodes - 1);
            match step % 20 {
                0 if suspicions => storm.suspect(0, other),
                10 if suspicions => storm.resume(0, other),
                _ => storm.calm_step(),
            }
        }
        storm.quiesce();
        (0..nodes).for_each(|n| storm.join_or_leave(n));
    }
}

#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn order_is_preserved_without_faults() {
    (0..scaled(300)).for_each(|seed| run_calm(seed, Rules::all(), false));
}

#[test]
fn order_is_preserved_while_the_router_suspects_holders() {
    (0..scaled(75)).for_each(|seed| run_calm(seed, Rules::all(), true));
}

/// Mutation test: the storm must detect each relay mutation, by the property that it is expected to violate.
#[cfg(feature = "testing")]
#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn random_faults_detect_every_relay_mutation() {
    let missed = "P1";
    for (mutation, expected) in [
        (Mutation::LateBroadcastDelivered, "P3"),
        (Mutation::NoFloodOnDeadRouter, missed),
        (Mutation::NoDedupe, "P2"),
        (Mutation::FailedNotResent, missed),
        // This mutation also lifts the limit on open broadcasts, so most seeds fail on P7 first.
        (Mutation::FloorRunsAhead, missed),
        (Mutation::HotNotChecked, missed),
        // A receiver drops a broadcast that was overtaken, which is a loss.
        (Mutation::HotOvertakes, missed),
        (Mutation::ForwardOvertakesResend, missed),
        (Mutation::ResendOvertakes, missed),
        (Mutation::LaggingGroupForwarded, missed),
    ] {
        let found = (0..300).any(|seed| {
            let storm = || match mutation {
                Mutation::HotOvertakes => run_calm(seed, Rules::broken(mutation), false),
                Mutation::ForwardOvertakesResend => run_calm(seed, Rules::broken(mutation), true),
                _ => drop(run(seed, Rules::broken(mutation))),
            };
            let Err(why) = std::panic::catch_unwind(storm) else { return false };
            why.downcast_ref::<String>().is_some_and(|why| why.contains(&format!(": {expected}: ")))
        });
        assert!(found, "{mutation:?} did not break {expected} in 300 storms");
    }
}
