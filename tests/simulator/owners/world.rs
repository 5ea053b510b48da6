//! A cluster with callers on every node, and the faults of each scenario.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use muster_router::cache::CacheConfig;
use muster_router::owners::{ServiceConfig, Serving};
use muster_router::testing::cache::{accepts_replacements, majority_of};
use muster_router::testing::owners::Mutation;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::{Fault, Network};
use muster_router::{DrainTimeout, Muster};
use parking_lot::Mutex;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

use super::oracle::{Oracle, Winner};
use super::subjects::{BAD_KEYS, CROWD, HOOK_TIMEOUT, NAME, PARTITIONS, Recorder, Subject};
use crate::platform::{NEW_NAMES, Step, check_recovery, schedule, until_started};

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// A node that calls and does not serve.
const GATEWAY: &str = "gateway";
const MINORITY_GRACE: Duration = Duration::from_secs(10);
/// The time in which a majority drops a missing voter, once a node drains.
const VOTE_TIME: Duration = Duration::from_millis(500);
/// The nodes that form a cluster of their own.
const NEWCOMERS: [&str; 2] = ["0", "z"];
/// The longest wait of an ordinary key in a planned change. The slow key alone takes longer to stop.
const PLANNED_WAIT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scenario {
    /// Nodes drain or drop their guards, up to two at once, and restart.
    Planned,
    /// Any number of nodes but all crash at once.
    Crashes,
    /// Two sides lose their links, in both directions or in one.
    Splits,
    /// Two nodes lose their link, or all but neighbours in a chain do.
    Cuts,
    /// One or two links stay broken, while a node drains or crashes and then restarts. Partitions must move.
    LastingCuts,
    /// Up to three overlapping faults of all kinds, freezes included.
    Chaos,
    /// All nodes are replaced under new names, beside a crashed node or one whose dials are refused.
    NewNames,
    /// A node restarts with code that fails to start, and is rolled back.
    FailingNode,
    /// All nodes are cut off from each other.
    Outage,
    /// Two new nodes reach only each other.
    Newcomers,
    /// Planned changes, beside actors that are slow, hang, fail or end early.
    BadKeys,
}

impl Scenario {
    /// Returns `true` if no call may fail, and no state be lost.
    fn is_planned(self) -> bool {
        matches!(self, Self::Planned | Self::FailingNode | Self::BadKeys)
    }
}

/// A stream of random choices. Each task has its own, so that the nodes' timing cannot change the faults.
struct Dice(RefCell<Xoshiro256PlusPlus>);

impl Dice {
    fn new(seed: u64) -> Self {
        Self(RefCell::new(Xoshiro256PlusPlus::seed_from_u64(seed)))
    }

    fn fork(&self) -> Self {
        Self::new(self.0.borrow_mut().next_u64())
    }

    fn below(&self, bound: usize) -> usize {
        (self.0.borrow_mut().next_u64() % bound as u64) as usize
    }

    fn millis(&self, max: usize) -> Duration {
        Duration::from_millis(1 + self.below(max) as u64)
    }

    /// Returns the defaults of TCP, the memory network or NATS, or in half of the cases other timeouts.
    fn links(&self) -> LinkConfig {
        let tcp = LinkConfig::default();
        match self.below(6) {
            0 => tcp,
            1 => LinkConfig { ping_interval: None, ..tcp },
            2 => LinkConfig { reconnect_grace: Duration::from_secs(5), ..tcp },
            _ => {
                let ping_timeout = Duration::from_millis([1500, 3000, 9000][self.below(3)]);
                let reconnect_grace = Duration::from_millis([200, 2000, 10_000][self.below(3)]);
                let ping_interval = (self.below(3) > 0).then_some(ping_timeout / 3);
                LinkConfig { ping_interval, ping_timeout, reconnect_grace, ..tcp }
            }
        }
    }
}

/// Returns the time after which both ends of a broken link have reported it down.
fn detection_time(links: &LinkConfig) -> Duration {
    links.ping_timeout.max(links.reconnect_grace)
}

/// The totals of a run that has passed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Report {
    pub(super) calls: usize,
    pub(super) acquires: usize,
    pub(super) losses: usize,
}

/// The first violation of a run, and its log.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) violation: String,
    pub(super) log: String,
}

struct World {
    subject: Subject,
    scenario: Scenario,
    /// Odd seeds forbid a minority's takeover, and every third shares a cache's placement.
    seed: u64,
    mutation: Option<Mutation>,
    /// The name of the node at each place.
    names: RefCell<Vec<&'static str>>,
    new_names: RefCell<Vec<&'static str>>,
    network: Network,
    /// The time by which these links can detect a break later than the default ones.
    detection_lag: Duration,
    /// The choices of the task that injects the faults.
    dice: Dice,
    nodes: RefCell<BTreeMap<&'static str, (Muster, Option<Serving>)>>,
    oracle: Arc<Mutex<Oracle>>,
    calls: Cell<u64>,
    /// True while calls may fail.
    is_faulty: Cell<bool>,
    /// True while the gateway calls only as a node stops, so that it has not learnt of the hand-over.
    is_gateway_idle: Cell<bool>,
}

pub(super) fn run(
    subject: Subject,
    scenario: Scenario,
    seed: u64,
    mutation: Option<Mutation>,
) -> Result<Report, Failure> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let dice = Dice::new(seed);
        let links = dice.links();
        let least = if matches!(scenario, Scenario::LastingCuts | Scenario::NewNames | Scenario::Outage) {
            3
        } else {
            2
        };
        let world = Rc::new(World {
            subject,
            scenario,
            seed,
            mutation,
            names: RefCell::new(NAMES[..least + dice.below(6 - least)].to_vec()),
            new_names: RefCell::new(NEW_NAMES.to_vec()),
            network: Network::builder().link(links.clone()).seed(seed).build(),
            detection_lag: detection_time(&links).saturating_sub(detection_time(&LinkConfig::default())),
            dice,
            nodes: RefCell::default(),
            oracle: Arc::new(Mutex::new(Oracle::new(subject, scenario.is_planned()))),
            calls: Cell::new(0),
            is_faulty: Cell::new(false),
            is_gateway_idle: Cell::new(false),
        });
        world.note(format!("{links:?}"));
        tokio::select! {
            biased;
            () = world.play() => {}
            () = world.violated() => {}
        }
        let oracle = world.oracle.lock();
        match &oracle.violation {
            Some(violation) => Err(Failure { violation: violation.clone(), log: oracle.log.join("\n") }),
            None => {
                Ok(Report { calls: oracle.ran.len(), acquires: oracle.acquires(), losses: oracle.losses })
            }
        }
    })
}

impl World {
    fn below(&self, bound: usize) -> usize {
        self.dice.below(bound)
    }

    async fn pause(&self, max_millis: usize) {
        sleep(self.dice.millis(max_millis)).await;
    }

    /// Completes within a second of the first violation.
    async fn violated(&self) {
        while self.oracle.lock().violation.is_none() {
            sleep(Duration::from_secs(1)).await;
        }
    }

    fn note(&self, line: String) {
        self.oracle.lock().note(line);
    }

    async fn play(self: &Rc<Self>) {
        self.network.rule("*", "*", Fault::Reorder(Duration::from_millis(1)..Duration::from_millis(20)));
        // One slow link lets a call arrive after its owner has handed over and stopped.
        self.network.delay(GATEWAY, "a", Duration::from_millis(100)..Duration::from_millis(200));
        self.start(GATEWAY).await;
        self.recover().await;
        for _ in 0..8 {
            spawn_local(self.clone().caller(self.dice.fork()));
        }
        if self.scenario == Scenario::BadKeys {
            spawn_local(self.clone().call_bad_keys());
        }
        // The newcomers stay, so they can form a cluster only once.
        for round in 0..if self.scenario == Scenario::Newcomers { 1 } else { 2 } {
            self.start_crowd().await;
            self.pause(1000).await;
            self.is_faulty.set(!self.scenario.is_planned());
            self.is_gateway_idle.set(self.scenario == Scenario::Planned && round == 1);
            self.inject().await;
            self.is_gateway_idle.set(false);
            self.recover().await;
        }
        self.pause(1000).await;
    }

    /// For every fifth seed, starts so many further actors that those of a node must stop in turns.
    async fn start_crowd(&self) {
        if self.subject == Subject::Actors && self.seed % 5 == 4 {
            let gateway = self.nodes.borrow()[GATEWAY].0.clone();
            join_all(CROWD.map(async |key| gateway.actor::<Recorder>(NAME, key).call(0).await)).await;
        }
    }

    async fn call_bad_keys(self: Rc<Self>) {
        let gateway = self.nodes.borrow()[GATEWAY].0.clone();
        for key in BAD_KEYS.cycle() {
            let actor = gateway.actor::<Recorder>(NAME, key);
            spawn_local(async move { actor.call(0).await });
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn caller(self: Rc<Self>, dice: Dice) {
        loop {
            sleep(dice.millis(if self.is_faulty.get() { 400 } else { 150 })).await;
            let callers: Vec<_> =
                self.nodes.borrow().iter().map(|(name, node)| (*name, node.0.clone())).collect();
            let (name, muster) = callers[dice.below(callers.len())].clone();
            drop(callers);
            if name != GATEWAY || !self.is_gateway_idle.get() {
                // A third of the keys get no call in a fault, so that their actors have no rivals.
                let keys = self.subject.keys();
                let key = dice.below(if self.is_faulty.get() { keys * 2 / 3 } else { keys });
                // Concurrent calls show whether actors keep their order.
                let count = if self.subject == Subject::Actors { 1 + dice.below(3) } else { 1 };
                join_all((0..count).map(|_| self.clone().call(name, muster.clone(), key))).await;
            }
        }
    }

    async fn call(self: Rc<Self>, name: &'static str, muster: Muster, key: usize) {
        let id = self.calls.replace(self.calls.get() + 1);
        let was_faulty = self.is_faulty.get();
        let began = Instant::now();
        let result = self.subject.call(&muster, key, id).await;
        let mut oracle = self.oracle.lock();
        if self.scenario == Scenario::BadKeys && began.elapsed() > PLANNED_WAIT {
            oracle.fail(format!("delayed: call {id} on {name} to {key} took {:?}", began.elapsed()));
        }
        match result {
            Ok(reply) if reply == id && oracle.ran.contains_key(&id) => {
                oracle.acknowledged.insert(id);
                if self.subject == Subject::Actors {
                    oracle.ordered.insert(id, name);
                }
            }
            Ok(_) => oracle.fail(format!("wrong reply to call {id}")),
            Err(error) => {
                if !error.may_have_run {
                    oracle.refused.push(id);
                }
                if !was_faulty && !self.is_faulty.get() && muster.health().live.ok {
                    oracle.fail(format!("failed: call {id} on {name}: {}", error.text));
                }
            }
        }
    }

    /// Sends calls that are still on their way when a drained node stops, if the gateway takes it for their owner.
    async fn call_from_gateway(self: &Rc<Self>) {
        let gateway = self.nodes.borrow()[GATEWAY].0.clone();
        for key in 0..self.subject.keys() / 2 {
            spawn_local(self.clone().call(GATEWAY, gateway.clone(), key));
        }
        sleep(Duration::from_millis(1)).await;
    }

    fn require_majority(&self) -> Option<bool> {
        majority_of(self.seed, self.seed % 2 == 1)
    }

    async fn start(&self, name: &'static str) {
        self.note(format!("start {name}"));
        let min_nodes = if self.oracle.lock().apart.contains(&name) { 2 } else { 1 };
        let builder =
            Muster::builder("sim").min_nodes(min_nodes).accept_replacements(accepts_replacements(self.seed));
        let muster = builder.transport(self.network.node(name)).start().await.unwrap();
        let mut config = ServiceConfig::new(NAME).partitions(PARTITIONS);
        if let Some(require_majority) = self.require_majority() {
            config = config.require_majority(require_majority);
        }
        if self.seed.is_multiple_of(3) {
            config = config
                .placed_with(&muster.cache(CacheConfig::new("data").partitions(PARTITIONS)).await.unwrap());
        }
        if self.scenario == Scenario::BadKeys {
            config = config.hook_timeout(HOOK_TIMEOUT);
        }
        if let Some(mutation) = self.mutation {
            config = mutation.apply(config);
        }
        self.pause(300).await;
        let recorder = Recorder { node: name, oracle: self.oracle.clone() };
        let serving = (name != GATEWAY).then(|| self.subject.serve(&muster, config, recorder));
        self.nodes.borrow_mut().insert(name, (muster, serving));
    }

    /// Ends all faults, restarts the stopped nodes, and checks the result.
    async fn recover(&self) {
        self.note("recover".into());
        self.oracle.lock().heal();
        self.network.heal_all();
        let names = self.names.borrow().clone();
        names.iter().for_each(|name| self.network.thaw(name));
        for name in names {
            if !self.nodes.borrow().contains_key(name) {
                self.start(name).await;
            }
        }
        sleep(Duration::from_secs(if self.is_faulty.get() { 12 } else { 3 })).await;
        self.check().await;
        self.oracle.lock().check_losses();
        self.is_faulty.set(false);
    }

    /// Checks a cluster that has had time to recover. An actor whose state is lost starts only with a call.
    async fn check(&self) {
        if self.subject == Subject::Actors {
            let nodes: Vec<Muster> = self.nodes.borrow().values().map(|node| node.0.clone()).collect();
            let start_actor = async |key| {
                for muster in &nodes {
                    let id = self.calls.replace(self.calls.get() + 1);
                    if self.subject.call(muster, key, id).await.is_ok() {
                        self.oracle.lock().acknowledged.insert(id);
                        return;
                    }
                }
            };
            join_all((0..self.subject.keys()).map(start_actor)).await;
        }
        self.oracle.lock().check();
    }

    async fn inject(self: &Rc<Self>) {
        if self.scenario == Scenario::NewNames {
            if let Err(violation) = self.replace_nodes().await {
                self.oracle.lock().fail(violation);
            }
            return;
        }
        let mut names = self.names.borrow().clone();
        (1..names.len()).for_each(|at| names.swap(at, self.below(at + 1)));
        // The first name never stops, so that the cluster remembers its partitions.
        let some = 1 + self.below(names.len() - 1);
        let mut drains = Vec::new();
        let grace = spawn_local(self.clone().end_grace());
        let kinds = match self.scenario {
            Scenario::Planned | Scenario::BadKeys => vec![0; some.min(2)],
            Scenario::Crashes => vec![1; some],
            Scenario::Splits => {
                // In a tie, the side with the lowest name is the majority.
                let sides = [&names[..some], &names[some..]];
                let majority = sides.into_iter().max_by_key(|side| (side.len(), side.contains(&NAMES[0])));
                self.oracle.lock().winner = Winner::Side(majority.unwrap().to_vec());
                vec![2]
            }
            Scenario::Outage => {
                self.oracle.lock().winner = Winner::Continued;
                for at in 0..names.len() {
                    self.cut(&names[at..=at], &[&names[..at], &[GATEWAY][..]].concat());
                }
                self.pause(15_000).await;
                Vec::new()
            }
            Scenario::Newcomers => {
                grace.abort();
                return self.start_newcomers(names).await;
            }
            Scenario::Cuts => {
                // A cut between the only two nodes is a split, in which the lower name is the majority.
                if names.len() == 2 {
                    self.oracle.lock().winner = Winner::Side(vec![NAMES[0]]);
                }
                vec![[3, 5][self.below(2)]]
            }
            Scenario::LastingCuts => {
                grace.abort();
                return self.change_during_cuts(&names).await;
            }
            Scenario::FailingNode => {
                grace.abort();
                return self.roll_back(names[1]).await;
            }
            Scenario::Chaos | Scenario::NewNames => {
                self.oracle.lock().winner = Winner::Either;
                (0..=self.below(3)).map(|_| self.below(5)).collect()
            }
        };
        for (index, kind) in kinds.into_iter().enumerate() {
            let name = names[1 + index % (names.len() - 1)];
            match kind {
                0 => drains.push(spawn_local(self.clone().drain(name, self.dice.fork()))),
                1 => self.crash(name).await,
                2 => self.cut(&names[..some], &[&names[some..], &[GATEWAY][..]].concat()),
                3 => self.cut(&[name], &names[..1]),
                5 => (2..names.len()).for_each(|at| self.cut(&names[at..=at], &names[..at - 1])),
                _ => {
                    self.note(format!("freeze {name}"));
                    self.oracle.lock().frozen.insert(name);
                    self.network.freeze(name);
                }
            }
            let longest = if self.scenario == Scenario::Chaos { [100, 3000][self.below(2)] } else { 100 };
            self.pause(longest).await;
        }
        if !self.scenario.is_planned() {
            self.pause(20_000).await;
        }
        for drain in drains {
            drain.await.unwrap();
        }
        grace.abort();
    }

    /// Allows a second owner once a minority may have taken over.
    async fn end_grace(self: Rc<Self>) {
        sleep(MINORITY_GRACE).await;
        self.oracle.lock().grace_is_over = self.require_majority() == Some(false) && self.is_faulty.get();
    }

    async fn start_newcomers(&self, old: Vec<&'static str>) {
        for name in NEWCOMERS {
            for other in old.iter().chain([&GATEWAY]) {
                self.network.cut(name, other);
            }
        }
        self.oracle.lock().apart = NEWCOMERS.to_vec();
        self.oracle.lock().winner = Winner::Side(old);
        for name in NEWCOMERS {
            self.start(name).await;
        }
        self.pause(30_000).await;
    }

    async fn roll_back(self: &Rc<Self>, name: &'static str) {
        self.clone().drain(name, self.dice.fork()).await;
        self.oracle.lock().broken = Some(name);
        self.start(name).await;
        sleep(Duration::from_secs(6)).await;
        self.pause(8000).await;
        self.clone().drain(name, self.dice.fork()).await;
        self.oracle.lock().broken = None;
    }

    async fn replace_nodes(self: &Rc<Self>) -> Result<(), String> {
        let size = self.names.borrow().len();
        let name_at = |place: usize| self.names.borrow()[place];
        let mut refused = None;
        let mut grace = None;
        for step in schedule(size, |bound| self.below(bound)) {
            match step {
                Step::Crash(place) => self.crash(name_at(place)).await,
                Step::Drain(place) => self.clone().drain(name_at(place), self.dice.fork()).await,
                Step::Replace(place) => {
                    let name = self.new_names.borrow_mut().remove(0);
                    self.names.borrow_mut()[place] = name;
                    self.network.refuse_between(&[name], refused.as_slice());
                    self.start(name).await;
                    let muster = self.nodes.borrow()[name].0.clone();
                    until_started(&muster).await?;
                }
                Step::Refuse(place) => {
                    refused = Some(name_at(place));
                    self.note(format!("refuse {}", name_at(place)));
                    let mut others: Vec<&str> = self.nodes.borrow().keys().copied().collect();
                    others.retain(|other| Some(*other) != refused);
                    self.network.refuse_between(refused.as_slice(), &others);
                    let mut majority = [&NAMES[..], &NEW_NAMES[..]].concat();
                    majority.retain(|other| Some(*other) != refused);
                    self.oracle.lock().winner = Winner::Side(majority);
                    grace = Some(spawn_local(self.clone().end_grace()));
                }
            }
            self.pause(3000).await;
        }
        grace.inspect(|grace| grace.abort());
        self.network.heal_all();
        let nodes: Vec<Muster> = self.nodes.borrow().values().map(|(muster, _)| muster.clone()).collect();
        check_recovery(&nodes).await
    }

    async fn change_during_cuts(self: &Rc<Self>, names: &[&'static str]) {
        self.cut(&names[..1], &names[1..2]);
        if names.len() > 3 && self.below(2) == 0 {
            self.cut(&names[2..3], &[names[[0, 3][self.below(2)]]]);
        }
        sleep(Duration::from_secs(5) + self.detection_lag).await;
        // A crash can leave a small cluster without a majority.
        let crashes = (self.require_majority() == Some(false) || names.len() == 5) && self.below(2) == 0;
        let name = names[self.below(names.len())];
        self.oracle.lock().is_planned = !crashes;
        if self.below(4) == 0 {
            let (world, ends) = (self.clone(), (names[0], names[1]));
            let delay = self.dice.millis(500);
            spawn_local(async move {
                sleep(delay).await;
                world.network.heal(ends.0, ends.1);
            });
        }
        if crashes {
            // The crash of a bridge splits the others.
            self.oracle.lock().winner = Winner::Either;
            self.crash(name).await
        } else {
            self.clone().drain(name, self.dice.fork()).await
        }
        sleep(if crashes { Duration::from_secs(15) + self.detection_lag } else { Duration::from_secs(6) })
            .await;
        self.check().await;

        self.start(name).await;
        sleep(Duration::from_secs(6)).await;
        self.check().await;
        for from in names {
            let muster = self.nodes.borrow()[from].0.clone();
            for key in 0..8 {
                let id = self.calls.replace(self.calls.get() + 1);
                if let Err(error) = self.subject.call(&muster, key, id).await {
                    self.oracle.lock().fail(format!("failed: call {id} on {from}: {}", error.text));
                }
            }
        }
    }

    /// Cuts every link between two sides: all in the same way, or in one of four cases each in its own.
    fn cut(&self, side: &[&str], rest: &[&str]) {
        let common = (self.below(4) > 0).then(|| self.below(4));
        for name in side {
            for other in rest {
                let kind = common.unwrap_or_else(|| self.below(4));
                let how = ["seen by both", "seen by the first", "seen by the second", "one way"][kind];
                self.note(format!("cut {name} from {other}, {how}"));
                match kind {
                    0 => self.network.cut(name, other),
                    1 => self.network.cut_seen_by(name, other),
                    2 => self.network.cut_seen_by(other, name),
                    _ => self.network.cut_one_way(name, other),
                }
            }
        }
    }

    async fn crash(&self, name: &'static str) {
        let Some((muster, _serving)) = self.nodes.borrow_mut().remove(name) else { return };
        self.note(format!("crash {name}"));
        self.oracle.lock().crash(name);
        self.network.crash(name);
        muster.shutdown().await;
    }

    /// True if `stopping` leaves two voters, before it has noticed that the lower one is cut off. That one would win the
    /// tie, but does not learn of the stop. If `stopping` has noticed, this waits for the vote that drops that voter,
    /// because a stop during the vote leaves it open whether a majority remains.
    async fn leaves_no_majority(&self, stopping: &Muster) -> bool {
        let voters: Vec<&str> = self.nodes.borrow().keys().copied().filter(|name| *name != GATEWAY).collect();
        let [lower, _] = voters[..] else { return false };
        let is_cut_off = matches!(&self.oracle.lock().winner, Winner::Side(side) if !side.contains(&lower));
        let has_noticed = stopping.connected().iter().all(|peer| peer.node.as_str() != lower);
        if is_cut_off && has_noticed {
            sleep(VOTE_TIME).await;
        }
        is_cut_off && !has_noticed
    }

    async fn drain(self: Rc<Self>, name: &'static str, dice: Dice) {
        let Some((muster, mut serving)) = self.nodes.borrow_mut().remove(name) else { return };
        if dice.below(3) == 0 {
            self.note(format!("drop the guard of {name}"));
            drop(serving.take());
            sleep(dice.millis(500)).await;
        }
        self.note(format!("drain {name}"));
        let drained = muster.drain(Duration::from_secs(8)).await;
        self.note(format!("stop {name}: {drained:?}"));
        // While a link is missing, its ends cannot offer each other their replicas of a cache. The error then also
        // names the other end, which is outside the view.
        let is_lasting = self.scenario == Scenario::LastingCuts;
        let is_in_view = |node| muster.members().peer_of(node).is_some();
        let has_failed = drained.as_ref().is_err_and(|left| {
            !is_lasting || left.caches != ["data"] || left.waiting_for.iter().any(is_in_view)
        });
        // Such a drain has handed over all that it still had.
        let has_only_lost = |left: &DrainTimeout| left.caches.is_empty() && left.lost_states > 0;
        // The bad keys fail their drains. The oracle sees whether another key has lost its state.
        let has_failed = has_failed && self.scenario != Scenario::BadKeys;
        if has_failed && self.leaves_no_majority(&muster).await {
            self.oracle.lock().winner = Winner::Continued;
        }
        if has_failed && !drained.as_ref().is_err_and(has_only_lost) {
            self.oracle.lock().crash(name);
        }
        if has_failed && (is_lasting || self.scenario.is_planned()) {
            self.oracle.lock().fail(format!("stuck: the drain of {name}"));
        }
        if self.scenario == Scenario::Planned {
            self.call_from_gateway().await;
        }
        // A frozen transport cannot stop in order.
        if self.oracle.lock().frozen.contains(name) {
            self.network.crash(name);
        }
        muster.shutdown().await;
    }
}
