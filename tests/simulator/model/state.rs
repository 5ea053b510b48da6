//! The model's configuration, states and actions.

use super::*;

/// The duration of the timers that must not expire during the search.
pub(super) const NEVER: Duration = Duration::from_secs(1 << 20);

/// The number of actions of each kind that a path may still take. This bounds the state space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Budget {
    pub(super) crashes: u8,
    /// Restarts of a crashed node under its name.
    pub(super) restarts: u8,
    pub(super) cuts: u8,
    pub(super) connects: u8,
    pub(super) joins: u8,
    pub(super) leaves: u8,
    /// Broadcasts that at least one other node must receive.
    pub(super) broadcasts: u8,
    /// Broadcasts that no other node is required to receive.
    pub(super) idle_broadcasts: u8,
    /// Claim timeouts.
    pub(super) timeouts: u8,
    pub(super) suspects: u8,
    pub(super) drains: u8,
}

/// A configuration to check.
#[derive(Clone, Debug)]
pub(super) struct Cluster {
    pub(super) nodes: usize,
    /// The number of nodes, from index 0, that begin connected and `Ready`.
    pub(super) start: usize,
    /// Groups chosen for their order of routers on the ring; see [`group_routed_by`].
    pub(super) groups: Vec<Group>,
    pub(super) budget: Budget,
    pub(super) mutation: Option<Mutation>,
    /// Delivers broadcast acknowledgements immediately, which reduces the number of interleavings.
    pub(super) instant_progress: bool,
    /// Also delivers the acknowledgements of rounds, transfers, claims and retractions immediately.
    pub(super) instant_acks: bool,
    /// Makes each slice of a gather a separate action, so that other actions can interrupt it.
    pub(super) stepwise_gathers: bool,
    /// Treats every group as hot from its first broadcast.
    pub(super) hot: bool,
    /// Defers every broadcast for batching, until [`Action::Release`].
    pub(super) batching: bool,
    /// Gives every other broadcast a header, so that batches are annotated.
    pub(super) annotated: bool,
    /// Queues each received broadcast per group until [`Action::Complete`].
    pub(super) queued: bool,
    /// The `(node, group)` memberships of the initial state.
    pub(super) members: &'static [(usize, usize)],
    /// The only nodes that may join, broadcast, and crash or drain, in this order. `None` allows all nodes.
    pub(super) roles: Option<[usize; 3]>,
    /// The events that an exhaustive search must reach.
    pub(super) expected: &'static [CoverPoint],
    /// The number of states after which the search is cut off.
    pub(super) max_expanded: u64,
    pub(super) coverage: Arc<Coverage>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Packet {
    Message(Message),
    Selective(SelectiveProgress),
    Data(DataMessage),
}

/// One broadcast of a received frame, before its delivery.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Arrival {
    pub(super) frame: FrameId,
    pub(super) place: usize,
    pub(super) origin: Peer,
    pub(super) seq: u64,
    pub(super) targeted: bool,
    pub(super) duplicate: bool,
}

/// One node, with the state of its transport and its members.
#[derive(Clone, Debug)]
pub(super) struct Host {
    pub(super) incarnation: u64,
    /// `None` after a crash. States share a node until an input changes it.
    pub(super) node: Option<Arc<Node<u8>>>,
    /// The cached hash of `node`, which stands in for it when states are compared.
    pub(super) fingerprint: u64,
    /// The peers that have been reported up to this node.
    pub(super) up: BTreeSet<Peer>,
    pub(super) suspects: BTreeSet<Peer>,
    /// The groups with a member whose join has completed.
    pub(super) joined: BTreeSet<usize>,
    /// The group of each pending join, by ticket.
    pub(super) joining: BTreeMap<u64, usize>,
    /// True while the node has deferred broadcasts.
    pub(super) has_deferred: bool,
    /// The undelivered broadcasts, by group. No queue is empty.
    pub(super) backlog: BTreeMap<usize, VecDeque<Arrival>>,
}

impl PartialEq for Host {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
            && self.backlog == other.backlog
            && (self.incarnation, &self.up, &self.suspects, &self.joined, &self.joining, self.has_deferred)
                == (
                    other.incarnation,
                    &other.up,
                    &other.suspects,
                    &other.joined,
                    &other.joining,
                    other.has_deferred,
                )
    }
}

impl Eq for Host {}

impl Hash for Host {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.incarnation, self.fingerprint, &self.up, &self.suspects, &self.joined, &self.joining)
            .hash(state);
        (self.has_deferred, &self.backlog).hash(state);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Broadcast {
    pub(super) origin: usize,
    pub(super) group: usize,
    /// The required receivers. [`Cluster::excuse`] and a leave remove entries.
    pub(super) required: BTreeSet<Peer>,
    /// The number of deliveries per node.
    pub(super) received: BTreeMap<Peer, u8>,
    /// True if it began in a `Ready` cluster and no fault, topology change, leave or claim timeout has
    /// followed. P4 is checked only while this holds.
    pub(super) precise: bool,
    /// The nodes that had a claim on the group, in any state, when the broadcast began.
    pub(super) held: BTreeSet<Peer>,
    /// The number of times that each node has received the payload.
    pub(super) frames: BTreeMap<Peer, u8>,
    pub(super) settled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct State {
    pub(super) hosts: Vec<Host>,
    /// The frames in flight, by sender, receiver and lane.
    pub(super) net: BTreeMap<(Peer, Peer, u8), VecDeque<Packet>>,
    /// Links `(dialler, acceptor)` that only the acceptor has seen come up.
    pub(super) half_open: BTreeSet<(usize, usize)>,
    /// All broadcasts, by ticket.
    pub(super) broadcasts: BTreeMap<u64, Broadcast>,
    pub(super) budget: Budget,
    /// Virtual time in seconds.
    pub(super) now: u64,
    pub(super) ticket: u64,
    /// The first violation on this path.
    pub(super) violation: Option<String>,
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hosts.hash(state);
        self.net.hash(state);
        self.half_open.hash(state);
        self.broadcasts.hash(state);
        self.budget.hash(state);
        self.now.hash(state);
        self.violation.hash(state);
    }
}

/// A transition of the model. A `usize` is a node index, except for the group index that comes second in
/// `Join`, `Leave`, `Broadcast` and `Complete`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Action {
    HalfUp(usize, usize),
    FullUp(usize, usize),
    Down(usize, Peer),
    Suspect(usize, Peer),
    Resume(usize, Peer),
    Crash(usize),
    Restart(usize),
    Settle(usize),
    Join(usize, usize),
    Leave(usize, usize),
    Tick(usize),
    ClaimTimeout(usize),
    Work(usize),
    Broadcast(usize, usize),
    Drain(usize),
    /// The node sends its deferred broadcasts.
    Release(usize),
    /// The node delivers the oldest queued broadcast of a group.
    Complete(usize, usize),
    Deliver(Peer, Peer, u8),
}

pub(super) fn name(index: usize) -> NodeId {
    NodeId::new(["a", "b", "c", "d"][index]).unwrap()
}

pub(super) fn index(peer: &Peer) -> usize {
    (peer.node.as_bytes()[0] - b'a') as usize
}

/// Finds a group whose owners on the ring of all nodes are `order`. The first live one is its router.
pub(super) fn group_routed_by(order: &[usize], nodes: usize) -> Group {
    let ring = Ring::of((0..nodes).map(name), RingConfig::default());
    let wanted: Vec<NodeId> = order.iter().map(|i| name(*i)).collect();
    (0..)
        .map(|i| format!("g{i}"))
        .find(|g| ring.owners(g, nodes).into_iter().cloned().collect::<Vec<_>>() == wanted)
        .map(Group::from)
        .unwrap()
}

impl Cluster {
    pub(super) fn new(nodes: usize, start: usize, orders: &[&[usize]], budget: Budget) -> Self {
        Self {
            nodes,
            start,
            groups: orders.iter().map(|order| group_routed_by(order, nodes)).collect(),
            budget,
            mutation: None,
            instant_progress: true,
            instant_acks: false,
            stepwise_gathers: false,
            hot: false,
            batching: false,
            annotated: false,
            queued: false,
            members: &[],
            roles: None,
            expected: &[],
            max_expanded: u64::MAX,
            coverage: Arc::default(),
        }
    }

    pub(super) fn expecting(self, expected: &'static [CoverPoint]) -> Self {
        Self { expected, ..self }
    }

    pub(super) fn settings(&self) -> Settings {
        let mut settings = Settings::from(&Config::default());
        settings.shards = 1;
        settings.vacancy_cooldown = Duration::ZERO;
        settings.flush_interval = Duration::ZERO;
        settings.join_timeout = Duration::from_secs(1);
        for long in [
            &mut settings.heartbeat_interval,
            &mut settings.sweep_interval,
            &mut settings.singleton_timeout,
            &mut settings.rpc_timeout,
            &mut settings.tombstone_ttl,
        ] {
            *long = NEVER;
        }
        settings.hot_from = if self.hot { 0 } else { usize::MAX };
        settings.run_from = if self.batching { 0 } else { usize::MAX };
        settings.rules = self.mutation.map_or(Rules::all(), Rules::broken);
        settings
    }

    pub(super) fn peer(&self, s: &State, i: usize) -> Peer {
        Peer::new(name(i), Incarnation::new(s.hosts[i].incarnation).unwrap())
    }

    /// The headers of the broadcast with this ticket.
    pub(super) fn headers(&self, ticket: u64) -> Vec<(String, Bytes)> {
        let header = || ("ticket".to_owned(), Bytes::from(ticket.to_string()));
        (self.annotated && ticket % 2 == 1).then(header).into_iter().collect()
    }

    pub(super) fn now(&self, s: &State) -> Duration {
        Duration::from_secs(s.now)
    }
}
