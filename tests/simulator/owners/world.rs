//! A cluster with callers on every node, and the faults of each scenario.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use muster_router::Muster;
use muster_router::cache::CacheConfig;
use muster_router::owners::{ServiceConfig, Serving};
use muster_router::testing::owners::Mutation;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::{Fault, Network};
use parking_lot::Mutex;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

use super::oracle::{Oracle, PARTITIONS, Recorder};

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// A node that calls and does not serve.
const GATEWAY: &str = "gateway";
const TIMEOUT: Duration = Duration::from_secs(10);
const MINORITY_GRACE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scenario {
    /// Nodes drain or drop their guards, up to two at once, and restart.
    Planned,
    /// Any number of nodes but all crash at once.
    Crashes,
    /// Two sides lose their links, in both directions or in one.
    Splits,
    /// Two nodes lose their link.
    Cuts,
    /// Up to three overlapping faults of all kinds, freezes included.
    Chaos,
}

struct World {
    scenario: Scenario,
    /// Odd seeds forbid a minority's takeover, and every third shares a cache's placement.
    seed: u64,
    mutation: Option<Mutation>,
    names: &'static [&'static str],
    network: Network,
    random: RefCell<Xoshiro256PlusPlus>,
    nodes: RefCell<BTreeMap<&'static str, (Muster, Option<Serving>)>>,
    oracle: Arc<Mutex<Oracle>>,
    calls: Cell<u64>,
    /// True while calls may fail.
    is_faulty: Cell<bool>,
}

/// Returns the numbers of calls, acquires and losses, or the first violation and the log.
pub(super) fn run(
    scenario: Scenario,
    seed: u64,
    mutation: Option<Mutation>,
) -> Result<(usize, usize, usize), (String, String)> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let world = Rc::new(World {
            scenario,
            seed,
            mutation,
            names: &NAMES[..2 + (random.next_u64() % 4) as usize],
            network: Network::builder().link(LinkConfig::default()).seed(seed).build(),
            random: RefCell::new(random),
            nodes: RefCell::default(),
            oracle: Arc::new(Mutex::new(Oracle::new(scenario == Scenario::Planned))),
            calls: Cell::new(0),
            is_faulty: Cell::new(false),
        });
        world.play().await;
        let oracle = world.oracle.lock();
        match &oracle.violation {
            Some(violation) => Err((violation.clone(), oracle.log.join("\n"))),
            None => Ok((oracle.ran.len(), oracle.acquires(), oracle.losses)),
        }
    })
}

impl World {
    fn below(&self, bound: usize) -> usize {
        (self.random.borrow_mut().next_u64() % bound as u64) as usize
    }

    async fn pause(&self, max_millis: usize) {
        sleep(Duration::from_millis(1 + self.below(max_millis) as u64)).await;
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
            spawn_local(self.clone().caller());
        }
        for _ in 0..2 {
            self.pause(1000).await;
            self.is_faulty.set(self.scenario != Scenario::Planned);
            self.inject().await;
            self.recover().await;
            if self.oracle.lock().violation.is_some() {
                return;
            }
        }
        self.pause(1000).await;
    }

    async fn caller(self: Rc<Self>) {
        loop {
            self.pause(if self.is_faulty.get() { 400 } else { 150 }).await;
            let callers: Vec<_> =
                self.nodes.borrow().iter().map(|(name, node)| (*name, node.0.clone())).collect();
            let (name, muster) = callers[self.below(callers.len())].clone();
            drop(callers);
            let (id, was_faulty) = (self.calls.replace(self.calls.get() + 1), self.is_faulty.get());
            let result = muster.call_owner("sim", self.below(40) as i64, id.to_string(), TIMEOUT).await;
            let mut oracle = self.oracle.lock();
            match result {
                Ok(reply) if reply == id.to_string() && oracle.ran.contains_key(&id) => {}
                Ok(_) => oracle.fail(format!("wrong reply to call {id}")),
                Err(error) => {
                    oracle.refused.extend((!error.may_have_run()).then_some(id));
                    if !was_faulty && !self.is_faulty.get() && muster.health().live.ok {
                        oracle.fail(format!("failed: call {id} on {name}: {error}"));
                    }
                }
            }
        }
    }

    async fn start(&self, name: &'static str) {
        self.note(format!("start {name}"));
        let muster = Muster::builder("sim").transport(self.network.node(name)).start().await.unwrap();
        let mut config =
            ServiceConfig::new("sim").partitions(PARTITIONS).require_majority(self.seed % 2 == 1);
        if self.seed.is_multiple_of(3) {
            config = config
                .placed_with(&muster.cache(CacheConfig::new("data").partitions(PARTITIONS)).await.unwrap());
        }
        if let Some(mutation) = self.mutation {
            config = mutation.apply(config);
        }
        self.pause(300).await;
        let service = Recorder { node: name, oracle: self.oracle.clone() };
        let serving = (name != GATEWAY).then(|| muster.serve_partitions(config, service).unwrap());
        self.nodes.borrow_mut().insert(name, (muster, serving));
    }

    /// Ends all faults, restarts the stopped nodes, and checks the result.
    async fn recover(&self) {
        self.note("recover".into());
        self.network.heal_all();
        self.names.iter().for_each(|name| self.network.thaw(name));
        for name in self.names {
            if !self.nodes.borrow().contains_key(name) {
                self.start(name).await;
            }
        }
        sleep(Duration::from_secs(if self.is_faulty.get() { 12 } else { 3 })).await;
        self.oracle.lock().check();
        self.is_faulty.set(false);
    }

    async fn inject(self: &Rc<Self>) {
        let mut names = self.names.to_vec();
        (1..names.len()).for_each(|at| names.swap(at, self.below(at + 1)));
        // The first name never stops, so that the cluster remembers its partitions.
        let some = 1 + self.below(names.len() - 1);
        let (world, mut drains) = (self.clone(), Vec::new());
        let grace = spawn_local(async move {
            sleep(MINORITY_GRACE).await;
            world.oracle.lock().grace_is_over = world.seed.is_multiple_of(2) && world.is_faulty.get();
        });
        let kinds = match self.scenario {
            Scenario::Planned => vec![0; some.min(2)],
            Scenario::Crashes => vec![1; some],
            Scenario::Splits => vec![2],
            Scenario::Cuts => vec![3],
            Scenario::Chaos => (0..=self.below(3)).map(|_| self.below(5)).collect(),
        };
        for (index, kind) in kinds.into_iter().enumerate() {
            let name = names[1 + index % (names.len() - 1)];
            match kind {
                0 => drains.push(spawn_local(self.clone().drain(name))),
                1 => self.crash(name).await,
                2 => self.cut(&names[..some], &[&names[some..], &[GATEWAY][..]].concat()),
                3 => self.cut(&[name], &names[..1]),
                _ => {
                    self.note(format!("freeze {name}"));
                    self.oracle.lock().frozen.insert(name);
                    self.network.freeze(name);
                }
            }
            let longest = if self.scenario == Scenario::Chaos { [100, 3000][self.below(2)] } else { 100 };
            self.pause(longest).await;
        }
        if self.scenario != Scenario::Planned {
            self.pause(20_000).await;
        }
        for drain in drains {
            drain.await.unwrap();
        }
        grace.abort();
    }

    fn cut(&self, side: &[&str], rest: &[&str]) {
        let kind = self.below(3);
        self.note(format!(
            "cut {side:?} from {rest:?}, {}",
            ["both ways", "seen by the first", "one way"][kind]
        ));
        let cut = [Network::cut, Network::cut_seen_by, Network::cut_one_way][kind];
        side.iter().for_each(|name| rest.iter().for_each(|other| cut(&self.network, name, other)));
    }

    async fn crash(&self, name: &'static str) {
        let Some((muster, _serving)) = self.nodes.borrow_mut().remove(name) else { return };
        self.note(format!("crash {name}"));
        self.oracle.lock().has_crashed = true;
        self.network.crash(name);
        muster.shutdown().await;
    }

    async fn drain(self: Rc<Self>, name: &'static str) {
        let Some((muster, mut serving)) = self.nodes.borrow_mut().remove(name) else { return };
        if self.below(3) == 0 {
            self.note(format!("drop the guard of {name}"));
            drop(serving.take());
            self.pause(500).await;
        }
        self.note(format!("drain {name}"));
        let drained = muster.drain(Duration::from_secs(8)).await;
        self.note(format!("stop {name}: {drained:?}"));
        self.oracle.lock().has_crashed |= drained.is_err();
        if drained.is_err() && self.scenario == Scenario::Planned {
            self.oracle.lock().fail(format!("stuck: the drain of {name}"));
        }
        // A frozen transport cannot stop in order.
        if self.oracle.lock().frozen.contains(name) {
            self.network.crash(name);
        }
        muster.shutdown().await;
    }
}
