//! Drains beside an application that fills the scheduler or the blocking pool. A paused clock would hide both.
//!
//! With debug assertions, the tests are small, and check counts under timeouts that a stalled thread does not reach.
//! Without them, they have their full size and the default timeouts, and need an otherwise idle machine.

use std::sync::atomic::AtomicU64;

use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};

use super::*;
use crate::support::{WATCHDOG, cluster, tolerant_network};

const IS_FULL_SIZE: bool = !cfg!(debug_assertions);
const ACTORS: usize = if IS_FULL_SIZE { 20_000 } else { 2000 };

/// An actor that replies with the number of its calls.
struct Counter;

impl Actor for Counter {
    type Message = ();
    type Reply = u32;
    type Error = ();
    type State = u32;
}

/// The rounds of the application's tasks, and the number of successors that have started in each.
#[derive(Default)]
struct Rounds {
    current: Arc<AtomicU64>,
    successors: Mutex<BTreeMap<u64, usize>>,
}

async fn count(rounds: Arc<Rounds>, mut context: Context<Counter>, start: Start<u32>) -> Result<u32, ()> {
    if matches!(start, Start::Moved(_)) {
        *rounds.successors.lock().entry(rounds.current.load(Ordering::Relaxed)).or_default() += 1;
    }
    let mut calls = start.into_state().unwrap_or_default();
    while let Event::Message((), reply) = context.next().await {
        calls += 1;
        reply.send(Ok(calls));
    }
    Ok(calls)
}

/// Two nodes whose actors have each been called once.
struct Pair {
    leaving: Muster,
    staying: Muster,
    actors: Vec<ActorRef<Counter>>,
    rounds: Arc<Rounds>,
    _serving: Vec<Serving>,
}

impl Pair {
    async fn new(actors: usize, kinds: usize) -> Self {
        let network = if IS_FULL_SIZE { Network::new() } else { tolerant_network() };
        network.rule("*", "*", Fault::Delay(SECOND / 1000..SECOND / 500));
        let [leaving, staying] = cluster(&network, ["a", "b"]).await;
        let rounds = Arc::new(Rounds::default());
        let mut serving = Vec::new();
        for kind in 0..kinds {
            let mut config = ServiceConfig::new(kind.to_string());
            if !IS_FULL_SIZE {
                config = config.takeover_delay(WATCHDOG).minority_grace(WATCHDOG).idle_timeout(Duration::MAX);
            }
            for node in [&leaving, &staying] {
                let rounds = rounds.clone();
                let run = move |context, start| count(rounds.clone(), context, start);
                serving.push(node.serve_actors(config.clone(), run).unwrap());
            }
        }
        let actor = |key: usize| staying.actor(&(key % kinds).to_string(), key as i64).timeout(WATCHDOG);
        let actors = (0..actors).map(actor).collect();
        let pair = Self { leaving, staying, actors, rounds, _serving: serving };
        pair.assert_replies(1).await;
        let has_settled = || pair.leaving.health().started.ok && pair.staying.health().started.ok;
        crate::support::eventually("both nodes run their shares", has_settled).await;
        pair
    }

    async fn assert_replies(&self, expected: u32) {
        let mut calls = JoinSet::new();
        for actor in self.actors.clone() {
            calls.spawn(async move { actor.call(()).await });
        }
        let replies = calls.join_all().await;
        let wrong: Vec<_> = replies.iter().filter(|reply| **reply != Ok(expected)).collect();
        assert!(wrong.is_empty(), "{} wrong replies, such as {:?}", wrong.len(), wrong[0]);
    }

    /// Shuts one node down, and returns the time that this took.
    async fn drain(&self) -> Duration {
        let began = Instant::now();
        let timeout = if IS_FULL_SIZE { LIMIT } else { 2 * WATCHDOG };
        self.leaving.graceful_shutdown(timeout).await.unwrap();
        began.elapsed()
    }
}

/// Returns the time of a drain beside busy tasks, and the most successors that have started in one round of those.
async fn drain_beside_busy_tasks(kinds: usize) -> (Duration, usize) {
    let pair = Pair::new(ACTORS, kinds).await;
    pair.rounds.successors.lock().clear();
    let application = BusyApplication::in_real_time(&pair.rounds.current);
    let time = pair.drain().await;
    drop(application);
    pair.assert_replies(2).await;
    let most = pair.rounds.successors.lock().values().copied().max().unwrap();
    println!("{kinds} kinds: {time:?}, {:?} rounds, up to {most} successors in one", pair.rounds.current);
    (time, most)
}

// Catches: states that are encoded or decoded one after another, with a round of the scheduler between them.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs an idle machine")]
fn a_drain_beside_busy_tasks_loses_nothing() {
    let one_thread = || Builder::new_current_thread().enable_time().build().unwrap();
    let two_workers = || Builder::new_multi_thread().worker_threads(2).enable_time().build().unwrap();
    if IS_FULL_SIZE {
        for runtime in [one_thread, two_workers] {
            let (one_kind, _) = runtime().block_on(drain_beside_busy_tasks(1));
            let (many_kinds, _) = runtime().block_on(drain_beside_busy_tasks(16));
            assert!(one_kind < 2 * many_kinds + 2 * SECOND, "{one_kind:?}, but {many_kinds:?} with 16 kinds");
        }
    } else {
        let (_, most) = one_thread().block_on(drain_beside_busy_tasks(1));
        assert!(most >= 10, "{most}");
    }
}

/// Drains a node while `fill` occupies a blocking pool of this size, until its result is dropped.
fn drain_beside_full_pool<T>(threads: usize, actors: usize, fill: impl FnOnce() -> T) {
    let runtime = Builder::new_current_thread().max_blocking_threads(threads).enable_time().build().unwrap();
    runtime.block_on(async {
        let pair = Pair::new(actors, 1).await;
        let _application = fill();
        println!("{actors} actors beside {threads} blocking threads: {:?}", pair.drain().await);
        pair.assert_replies(2).await;
    });
}

// Catches: states that wait for a thread of the application's blocking pool.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs an idle machine")]
fn a_drain_beside_a_full_blocking_pool_loses_nothing() {
    let block = |_| {
        let (blocker, is_dropped) = oneshot::channel::<()>();
        spawn_blocking(move || is_dropped.blocking_recv());
        blocker
    };
    drain_beside_full_pool(4, 200, || (0..4).map(block).collect::<Vec<_>>());
    if IS_FULL_SIZE {
        let repeat = |_| async { while spawn_blocking(|| std::thread::sleep(SECOND / 20)).await.is_ok() {} };
        drain_beside_full_pool(8, ACTORS, || (0..160).map(repeat).collect::<JoinSet<_>>());
    }
}
