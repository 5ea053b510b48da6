//! Partitioned services in virtual time: planned changes under traffic, crashes, splits, failing hooks and limits.

mod hooks;
mod leases;
mod links;
pub(crate) mod load;
mod new_voters;
mod refusals;
mod renewals;
#[cfg(feature = "tcp")]
mod seed;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_router::Muster;
use muster_router::cache::{CacheConfig, PartitionId};
use muster_router::owners::{
    Acquired, Call, CallError, Inherited, Service, ServiceConfig, ServiceError, Serving,
};
use muster_router::requests::RequestError;
use muster_router::transport::memory::{Fault, Network};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::support::{cluster, metric, start};

const PARTITIONS: u32 = 8;
const SECOND: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(20);

#[derive(Default)]
struct Record {
    /// The current owners, by partition and node.
    owners: Vec<(u32, String)>,
    /// The partitions that were acquired while they had an owner.
    overlaps: usize,
    acquires: Vec<Acquired>,
}

/// A partition's state is the payloads of its calls. Some payloads are also commands.
struct Log(String, Arc<Mutex<Record>>);

struct Owned(Vec<u8>, (u32, String), Arc<Mutex<Record>>);

impl Drop for Owned {
    fn drop(&mut self) {
        self.2.lock().owners.retain(|it| *it != self.1);
    }
}

async fn misbehave(state: &[u8], place: &str) {
    assert!(!state.ends_with(format!("panic in {place}").as_bytes()), "as told");
    if state.ends_with(format!("hang in {place}").as_bytes()) {
        std::future::pending::<()>().await;
    }
}

impl Service for Log {
    type Partition = Owned;

    async fn acquire(&self, acquired: Acquired) -> Owned {
        let state = acquired.state.bytes().map_or_else(Vec::new, |it| it.to_vec());
        misbehave(&state, "acquire").await;
        let (mut record, partition) = (self.1.lock(), acquired.partition.get());
        let last = record.acquires.iter().rfind(|it| it.partition == acquired.partition);
        assert!(last.is_none_or(|last| last.token < acquired.token));
        record.overlaps += record.owners.iter().filter(|it| it.0 == partition).count();
        record.owners.push((partition, self.0.clone()));
        record.acquires.push(acquired);
        Owned(state, (partition, self.0.clone()), self.1.clone())
    }

    async fn handle(&self, owned: &mut Owned, call: Call) -> Bytes {
        misbehave(&call.payload, "handle").await;
        owned.0.extend_from_slice(&call.payload);
        owned.0.len().to_string().into()
    }

    async fn release(&self, mut owned: Owned) -> Bytes {
        misbehave(&owned.0, "release").await;
        std::mem::take(&mut owned.0).into()
    }
}

struct World {
    network: Network,
    config: ServiceConfig,
    record: Arc<Mutex<Record>>,
    nodes: BTreeMap<&'static str, (Muster, Option<Serving>)>,
}

fn config() -> ServiceConfig {
    ServiceConfig::new("logs").partitions(PARTITIONS)
}

fn key_in(partition: u32) -> i64 {
    (0..).find(|key: &i64| PartitionId::of(&(*key).into(), PARTITIONS).get() == partition).unwrap()
}

/// Returns the length of the partition's state after the call.
async fn call(from: &Muster, partition: u32, payload: impl Into<Bytes>) -> Result<usize, CallError> {
    let reply = from.call_owner("logs", key_in(partition), payload, LIMIT).await?;
    Ok(serde_json::from_slice(&reply).unwrap())
}

impl World {
    async fn new(config: ServiceConfig, names: &[&'static str]) -> Self {
        Self::on(Network::new(), config, names).await
    }

    async fn on(network: Network, config: ServiceConfig, names: &[&'static str]) -> Self {
        let mut world = Self { network, config, record: Arc::default(), nodes: BTreeMap::new() };
        world.network.rule("*", "*", Fault::Delay(Duration::from_millis(1)..Duration::from_millis(5)));
        for name in names {
            world.join(name, Duration::ZERO).await;
        }
        sleep(SECOND).await;
        world
    }

    async fn join(&mut self, name: &'static str, serves_after: Duration) {
        let muster = start(&self.network, name).await;
        sleep(serves_after).await;
        let serving = muster.serve_partitions(self.config.clone(), Log(name.into(), self.record.clone()));
        self.nodes.insert(name, (muster, Some(serving.unwrap())));
    }

    fn node(&self, name: &str) -> Muster {
        self.nodes[name].0.clone()
    }

    fn owned_by(&self, name: &str) -> Vec<u32> {
        let mut owned: Vec<u32> =
            self.record.lock().owners.iter().filter(|it| it.1 == name).map(|it| it.0).collect();
        owned.sort_unstable();
        owned
    }

    fn lost(&self) -> Vec<u32> {
        let record = self.record.lock();
        let lost = record.acquires.iter().filter(|it| it.state == Inherited::Lost);
        let mut lost: Vec<u32> = lost.map(|it| it.partition.get()).collect();
        lost.sort_unstable();
        lost
    }

    async fn crash(&mut self, name: &str) {
        self.network.crash(name);
        self.node(name).shutdown().await;
    }

    fn isolate(&self, name: &str) {
        self.nodes.keys().filter(|other| **other != name).for_each(|other| self.network.cut(name, other));
    }

    /// Calls every partition from `from` during `change`. Returns the number of failed calls and of restarted states.
    async fn traffic(&mut self, from: &Muster, change: impl AsyncFnOnce(&mut Self)) -> (usize, usize) {
        let (done, mut callers) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        for partition in 0..PARTITIONS {
            let (from, done) = (from.clone(), done.clone());
            let mut last = call(&from, partition, "x").await.unwrap();
            callers.spawn(async move {
                let (mut failed, mut restarted) = (0, 0);
                for pause in 1.. {
                    let is_last = done.load(Ordering::Relaxed);
                    match call(&from, partition, "x").await {
                        Ok(len) => {
                            assert!(len <= last + failed + 1, "a call ran twice");
                            restarted += usize::from(len <= std::mem::replace(&mut last, len));
                        }
                        Err(_) => failed += 1,
                    }
                    if is_last {
                        break;
                    }
                    sleep(Duration::from_millis(pause * 4)).await;
                }
                (failed, restarted)
            });
        }
        change(self).await;
        sleep(SECOND / 2).await;
        done.store(true, Ordering::Relaxed);
        let counts = callers.join_all().await;
        assert_eq!((self.overlaps(), self.owned_in_all()), (0, PARTITIONS as usize));
        counts.into_iter().fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1))
    }

    fn owned_in_all(&self) -> usize {
        self.nodes.keys().map(|name| self.owned_by(name).len()).sum()
    }

    /// Returns the node, other than `a`, that owns the most.
    fn busiest(&self) -> &'static str {
        let name = *self.nodes.keys().skip(1).max_by_key(|name| self.owned_by(name).len()).unwrap();
        assert!(!self.owned_by(name).is_empty());
        name
    }

    fn overlaps(&self) -> usize {
        self.record.lock().overlaps
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn joins_a_late_handler_a_drain_and_a_dropped_guard_lose_nothing() {
    let mut world = World::new(config(), &["a"]).await;
    let gateway = start(&world.network, "gateway").await;
    for (name, delay) in [("b", 0), ("c", 300)] {
        let join = async |it: &mut World| it.join(name, Duration::from_millis(delay)).await;
        assert_eq!(world.traffic(&gateway, join).await, (0, 0));
    }
    let leaves = world.busiest();
    let drain = async |it: &mut World| drop(it.node(leaves).graceful_shutdown(LIMIT).await.unwrap());
    assert_eq!(world.traffic(&gateway, drain).await, (0, 0));

    assert!(!world.owned_by("a").is_empty());
    let a = world.node("a");
    let stop = async |it: &mut World| it.nodes.get_mut("a").unwrap().1 = None;
    assert_eq!(world.traffic(&a, stop).await, (0, 0));
    assert_eq!((world.owned_by("a"), world.lost()), (vec![], vec![]));
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_crash_is_announced_and_a_short_split_loses_nothing() {
    let mut world = World::new(config(), &["a", "b", "c"]).await;
    let (a, victim) = (world.node("a"), world.busiest());
    let split = async |it: &mut World| {
        it.isolate(victim);
        sleep(5 * SECOND).await;
        assert!(it.owned_by(victim).is_empty());
        it.network.heal_all();
    };
    assert_eq!((world.traffic(&a, split).await.1, world.lost()), (0, vec![]));

    let owned = world.owned_by(victim);
    let (_, restarted) = world.traffic(&a, async |it| it.crash(victim).await).await;
    assert_eq!((restarted, world.lost()), (owned.len(), owned));
}

#[tokio::test(start_paused = true)]
async fn a_lone_survivor_takes_over_after_the_grace_period_unless_that_is_forbidden() {
    for forbidden in [false, true] {
        let config = config().takeover_delay(SECOND).minority_grace(2 * SECOND).require_majority(forbidden);
        let mut world = World::new(config, &["a", "b"]).await;
        let (b, of_a, kept) = (world.node("b"), world.owned_by("a"), world.owned_by("b")[0]);
        call(&b, kept, "x").await.unwrap();
        world.crash("a").await;
        sleep(3 * SECOND).await;
        assert_eq!(b.call_owner("logs", 1, "", SECOND / 2).await, Err(CallError::NoOwner));
        sleep(2 * SECOND).await;
        assert_eq!(world.owned_by("b").len(), if forbidden { 0 } else { 8 });
        assert_eq!(b.health().safe_to_restart.to_string().contains("accept_loss"), forbidden);
        b.accept_loss();
        assert_eq!(call(&b, kept, "x").await, Ok(2));
        sleep(SECOND / 2).await;
        assert_eq!(world.lost(), of_a);
    }
}

// Catches: the state of a minority, which has the higher token, replacing the majority's.
#[tokio::test(start_paused = true)]
async fn after_a_long_split_the_state_of_the_majority_continues() {
    let world = World::new(
        config().takeover_delay(SECOND).minority_grace(2 * SECOND).require_majority(false),
        &["a", "b"],
    )
    .await;
    let (a, b, partition) = (world.node("a"), world.node("b"), world.owned_by("a")[0]);
    call(&a, partition, "majority").await.unwrap();
    world.isolate("b");
    sleep(5 * SECOND).await;
    assert_eq!((call(&b, partition, "x").await, world.overlaps()), (Ok(1), 8));
    world.network.heal_all();
    sleep(2 * SECOND).await;
    let last = world.record.lock().acquires.iter().rfind(|it| it.partition.get() == partition).cloned();
    assert_eq!((last.unwrap().state, world.owned_in_all()), (Inherited::Partial("majority".into()), 8));
}

#[tokio::test(start_paused = true)]
async fn failing_hooks_delay_a_drain_only_by_their_timeout_and_a_large_state_arrives() {
    let mut world = World::new(config().hook_timeout(SECOND), &["a"]).await;
    let a = world.node("a");
    for (partition, fault) in
        (0..).zip(["hang in release", "panic in release", "hang in acquire", "panic in acquire"])
    {
        call(&a, partition, fault).await.unwrap();
    }
    for _ in 0..6 {
        call(&a, 4, vec![7; 1 << 19]).await.unwrap();
    }
    let panicked = call(&a, 5, "panic in handle").await.unwrap_err();
    assert!(matches!(panicked, CallError::Request(RequestError::Panicked { .. })) && panicked.may_have_run());
    call(&a, 5, "kept").await.unwrap();
    let caller = a.clone();
    let hung = tokio::spawn(async move { call(&caller, 5, "hang in handle").await });

    world.join("b", Duration::ZERO).await;
    let (b, began) = (world.node("b"), Instant::now());
    sleep(SECOND / 4).await;
    assert_eq!(a.drain(3 * SECOND).await.unwrap_err().lost_states, 3);
    // The states that fail the acquire are examined after 10 s.
    assert_eq!(a.drain(LIMIT).await.unwrap_err().lost_states, 2);
    assert!(began.elapsed() < LIMIT);
    assert_eq!(a.drain(LIMIT).await, Ok(()));
    assert!(matches!(hung.await.unwrap(), Err(CallError::Cancelled { .. })));
    for (partition, len) in (0..).zip([0, 0, 0, 0, 3 << 20, 4]) {
        assert_eq!(call(&b, partition, "").await, Ok(len), "partition {partition}");
    }
    // The last two states are dropped after an acquire without them has succeeded.
    assert_eq!(world.lost(), [0, 1, 2, 2, 3, 3]);

    // The last node releases too, and reports that the states end with it.
    a.shutdown().await;
    assert_eq!(b.graceful_shutdown(LIMIT).await.unwrap().discarded_caches, ["service logs"]);
}

#[tokio::test(start_paused = true)]
async fn a_service_follows_the_primaries_of_a_cache_among_the_nodes_that_serve() {
    let (network, record) = (Network::new(), Arc::<Mutex<Record>>::default());
    let (nodes, mut caches, mut guards) = (cluster(&network, ["a", "b", "c"]).await, Vec::new(), Vec::new());
    for node in &nodes {
        caches.push(node.cache(CacheConfig::new("data").partitions(PARTITIONS)).await.unwrap());
    }
    for (serving, (node, cache)) in nodes.iter().zip(&caches).enumerate() {
        let log = Log(node.node().to_string(), record.clone());
        guards.push(node.serve_partitions(ServiceConfig::new("logs").placed_with(cache), log).unwrap());
        sleep(SECOND).await;
        let owners = record.lock().owners.clone();
        assert_eq!(owners.len(), 8);
        for (partition, owner) in owners {
            let primary = cache.status(PartitionId::new(partition)).unwrap().primary.unwrap().node;
            assert!(owner == primary.as_str() || nodes[serving + 1..].iter().any(|it| *it.node() == primary));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_another_number_of_partitions_owns_nothing_and_can_call() {
    let mut world = World::new(config(), &["a"]).await;
    world.config = config().partitions(3);
    world.join("b", Duration::ZERO).await;
    sleep(SECOND).await;
    assert_eq!((world.owned_by("a").len(), world.owned_by("b").len(), world.overlaps()), (8, 0, 0));
    assert!(!world.node("b").health().serving.ok);
    assert_eq!(call(&world.node("b"), 7, "x").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn bad_input_gets_an_error_that_names_it() {
    let world = World::new(config(), &["a"]).await;
    let a = world.node("a");
    let serve = |config| a.serve_partitions(config, Log("a".into(), Arc::default())).unwrap_err();
    assert_eq!(serve(config()), ServiceError::AlreadyServed { name: "logs".into() });
    for (config, option) in [
        (ServiceConfig::new(""), "name"),
        (config().partitions(0), "partitions"),
        (config().hook_timeout(Duration::ZERO), "hook_timeout"),
        (config().takeover_delay(LIMIT), "minority_grace"),
    ] {
        assert!(serve(config).to_string().contains(option), "{option}");
    }
    assert_eq!(
        a.call_owner("other", 1, "", LIMIT).await,
        Err(CallError::NotServed { service: "other".into() })
    );
    assert!(matches!(
        a.call_owner("logs", "k".repeat(5000), "", LIMIT).await,
        Err(CallError::KeyTooLong { .. })
    ));
    assert!(matches!(a.call_owner("logs", f64::NAN, "", LIMIT).await, Err(CallError::Key(_))));
}

// Catches: a node that takes itself for the whole service because it was cut off before it met the others.
#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_as_it_begins_to_serve_owns_nothing() {
    for (require_majority, serves_after) in [(true, Duration::ZERO), (false, 4 * SECOND)] {
        let mut world = World::new(config().require_majority(require_majority), &["a", "b"]).await;
        let late = start(&world.network, "c").await;
        sleep(SECOND).await;
        world.isolate("c");
        sleep(serves_after).await;
        let log = Log("c".into(), world.record.clone());
        let serving = late.serve_partitions(world.config.clone(), log).unwrap();
        world.nodes.insert("c", (late, Some(serving)));
        sleep(if require_majority { 14 } else { 8 } * SECOND).await;
        assert_eq!(world.owned_by("c"), [0; 0]);
        world.network.heal_all();
        sleep(4 * SECOND).await;
        assert!(!world.owned_by("c").is_empty() && world.record.lock().overlaps == 0);
    }
}

// Catches: a vote that an ended node keeps, because no node that saw its goodbye is left when the split heals.
#[tokio::test(start_paused = true)]
async fn a_split_heals_after_the_witnesses_of_a_shutdown_have_been_replaced() {
    let mut world = World::new(config().require_majority(true), &["a", "b", "c"]).await;
    for other in ["a", "c", "z"] {
        world.network.cut("b", other);
    }
    sleep(4 * SECOND).await;
    world.node("a").shutdown().await;
    world.join("z", Duration::ZERO).await;
    sleep(2 * SECOND).await;
    world.node("c").shutdown().await;
    world.network.heal_all();
    sleep(5 * SECOND).await;
    for partition in 0..PARTITIONS {
        call(&world.node("z"), partition, "x").await.unwrap();
    }
    assert_eq!(world.overlaps(), 0);
}

// Catches: a joining node that blocks every claim while a link to a node that only calls is down.
#[tokio::test(start_paused = true)]
async fn a_node_joins_while_a_caller_lacks_a_link() {
    let mut world = World::new(config(), &["a", "b"]).await;
    let caller = start(&world.network, "caller").await;
    assert!(caller.serve("muster.owners/logs", |_| async { "" }).is_err());
    sleep(SECOND).await;
    world.network.cut("caller", "a");
    sleep(4 * SECOND).await;
    world.join("c", Duration::ZERO).await;
    sleep(7 * SECOND).await;
    assert!(!world.owned_by("c").is_empty() && world.lost().is_empty());
}

// Catches: time limits that hold for the call and for the release, but not for their sum.
#[tokio::test(start_paused = true)]
async fn slow_hooks_end_before_the_majority_takes_over() {
    let world = World::new(config(), &["a", "b", "c"]).await;
    let victim = world.busiest();
    let (node, partition) = (world.node(victim), world.owned_by(victim)[0]);
    call(&node, partition, "hang in release").await.unwrap();
    let hung = tokio::spawn(async move { call(&node, partition, "hang in handle").await });
    world.isolate(victim);
    sleep(7 * SECOND).await;
    assert!(matches!(hung.await.unwrap(), Err(CallError::Cancelled { .. })));
    assert_eq!((world.overlaps(), world.owned_in_all(), world.owned_by(victim)), (0, 8, vec![]));
}

#[tokio::test(start_paused = true)]
async fn a_failing_acquire_fails_the_started_check_until_it_succeeds() {
    struct Fragile(Arc<AtomicBool>);

    impl Service for Fragile {
        type Partition = ();

        async fn acquire(&self, acquired: Acquired) {
            if self.0.load(Ordering::Relaxed) {
                let fault = ["panic in acquire", "hang in acquire", ""][acquired.partition.get() as usize];
                misbehave(fault.as_bytes(), "acquire").await;
            }
        }
        async fn handle(&self, (): &mut (), call: Call) -> Bytes {
            call.payload
        }
        async fn release(&self, (): ()) -> Bytes {
            Bytes::new()
        }
    }

    let (a, fails) = (start(&Network::new(), "a").await, Arc::new(AtomicBool::new(true)));
    let _serving = a.serve_partitions(config().partitions(3).hook_timeout(SECOND), Fragile(fails.clone()));
    sleep(2 * SECOND).await;
    for _ in 0..10 {
        let expected = "the acquire hook of service \"logs\" panics or times out for 2 partitions";
        assert_eq!(a.health().started.to_string(), expected);
        sleep(SECOND / 4).await;
    }
    fails.store(false, Ordering::Relaxed);
    sleep(3 * SECOND).await;
    assert!(a.health().started.ok);
}

// Catches: a clock that lags by the time that the transport took to start, so that a later owner has a lower token
#[tokio::test(start_paused = true)]
async fn a_slow_start_does_not_set_the_tokens_back() {
    let network = Network::new();
    let _peer = start(&network, "a").await;
    network.delay("a", "b", SECOND / 5..SECOND / 4);
    let began = Instant::now();
    let muster = start(&network, "b").await;
    assert!(began.elapsed() >= SECOND / 5);

    let record = Arc::<Mutex<Record>>::default();
    let _serving = muster.serve_partitions(config(), Log("b".into(), record.clone())).unwrap();
    while record.lock().acquires.is_empty() {
        sleep(SECOND / 100).await;
    }
    let clock = Duration::from_micros(record.lock().acquires[0].token - muster.peer().incarnation.get());
    assert!(clock.abs_diff(began.elapsed()) <= SECOND / 50, "{clock:?} after {:?}", began.elapsed());
}
