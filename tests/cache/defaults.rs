//! With default options, a split costs nothing that was acknowledged, and the cluster heals without an operator.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use muster_router::Muster;
use muster_router::cache::{Applied, Cache, CacheConfig, CacheError, KeyValue};
use muster_router::transport::memory::{Fault, Network};
use tokio::time::{Instant, sleep};

use crate::cluster::*;
use crate::healing::losses;
use crate::support::*;

const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MILLI: Duration = Duration::from_millis(1);
pub(crate) const KEYS: u32 = 300;
pub(crate) const THREE: [&str; 3] = ["a", "b", "c"];
const FIVE: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Nodes on links with latency, which all have one cache open.
pub(crate) struct Shop {
    network: Network,
    config: CacheConfig,
    accepts_replacements: bool,
    nodes: Vec<Muster>,
    pub(crate) all: Vec<Cache>,
}

impl Shop {
    pub(crate) async fn start(names: &[&str]) -> Self {
        Self::with(CacheConfig::new("shop"), names).await
    }

    pub(crate) async fn with(config: CacheConfig, names: &[&str]) -> Self {
        Self::new(config, false, names).await
    }

    /// Starts nodes with `accept_replacements`.
    async fn accepting(config: CacheConfig, names: &[&str]) -> Self {
        Self::new(config, true, names).await
    }

    async fn new(config: CacheConfig, accepts_replacements: bool, names: &[&str]) -> Self {
        let network = Network::with_seed(1);
        network.rule("*", "*", Fault::Delay(MILLI..2 * MILLI));
        let mut shop = Self { network, config, accepts_replacements, nodes: Vec::new(), all: Vec::new() };
        shop.join(names).await;
        settled(&shop.nodes, &shop.all).await;
        shop
    }

    async fn join(&mut self, names: &[&str]) {
        for name in names {
            let builder = Muster::builder("rooms").accept_replacements(self.accepts_replacements);
            let node = builder.transport(self.network.node(*name)).start().await.unwrap();
            self.all.push(open(&node, &self.config).await);
            self.nodes.push(node);
        }
    }

    pub(crate) fn crash(&mut self, names: &[&str]) {
        for name in names {
            self.network.crash(name);
            remove_node(name, &mut self.nodes, &mut self.all);
        }
    }

    async fn drain(&mut self, name: &str) {
        let node = self.nodes.iter().find(|node| node.node().as_str() == name).unwrap();
        eventually("a restart is safe", || node.health().safe_to_restart.ok).await;
        node.graceful_shutdown(20 * SECOND).await.unwrap();
        remove_node(name, &mut self.nodes, &mut self.all);
    }

    fn cut(&self, left: &[&str], right: &[&str]) {
        for here in left {
            right.iter().for_each(|there| self.network.cut(here, there));
        }
    }

    async fn heal(&self) {
        heal(&self.network, &self.nodes, &self.all).await;
    }

    pub(crate) fn table(&self, node: &str, namespace: &str) -> KeyValue<u32, i64> {
        self.all.iter().find(|cache| name(cache) == node).unwrap().keyvalue(namespace).unwrap()
    }
}

/// Makes a call for each key at once.
pub(crate) async fn each<T>(call: impl AsyncFn(u32) -> Result<T, CacheError>) -> Vec<Result<T, CacheError>> {
    join_all((0..KEYS).map(|key| call(key))).await
}

/// Tries all locks, and returns those that were granted.
async fn lock_all(locks: &KeyValue<u32, i64>) -> BTreeSet<usize> {
    let results = each(async |key| locks.put_if_absent(&key, &1).await).await;
    results.into_iter().enumerate().filter(|(_, result)| *result == Ok(true)).map(|(key, _)| key).collect()
}

/// Returns how many keys refuse a write.
async fn refused(table: &KeyValue<u32, i64>) -> usize {
    let errors: Vec<_> =
        each(async |key| table.put(&key, &1).await).await.into_iter().filter_map(Result::err).collect();
    assert!(errors.iter().all(CacheError::is_retryable), "{errors:?}");
    errors.len()
}

// Catches: a minority that acknowledges writes, also in the seconds before it notices the split.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn no_acknowledged_put_or_increment_is_lost_in_a_split() {
    let shop = Shop::start(&THREE).await;
    shop.cut(&["c"], &["a", "b"]);
    let end = Instant::now() + 40 * SECOND;
    // Returns each counter's acknowledged increments, and those that may have been applied too.
    let work = async |node: &str, value: i64| {
        let (values, counters) = (shop.table(node, "values"), shop.table(node, "counters"));
        let mut counts = vec![(0, 0); KEYS as usize];
        while Instant::now() < end {
            let (puts, increments) = tokio::join!(
                each(async |key| values.put(&key, &value).await),
                each(async |key| counters.increment(&key, 1).await)
            );
            assert!(puts.iter().all(|put| put.is_ok() == (node == "a")), "{node}: {puts:?}");
            for (count, result) in counts.iter_mut().zip(increments) {
                count.0 += i64::from(result.is_ok());
                count.1 += i64::from(result.is_err_and(|error| error.applied() != Applied::No));
            }
            sleep(4 * SECOND).await;
        }
        counts
    };
    let (on_a, on_c) = tokio::join!(work("a", 1), work("c", 2));
    shop.heal().await;
    for (key, (a, c)) in (0..KEYS).zip(on_a.into_iter().zip(on_c)) {
        assert_eq!(shop.table("c", "values").get(&key).await, Ok(Some(1)));
        let count = shop.table("c", "counters").get(&key).await.unwrap().unwrap();
        assert!(c.0 == 0 && (a.0..=a.0 + a.1 + c.1).contains(&count), "{count} after {a:?} and {c:?}");
    }
    assert_eq!(losses(&shop.all), 0);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn no_lock_has_a_winner_on_each_side() {
    let shop = Shop::start(&THREE).await;
    shop.cut(&["c"], &["a", "b"]);
    for (round, wait) in [5, 30].into_iter().enumerate() {
        sleep(wait * SECOND).await;
        let [on_a, on_c] = ["a", "c"].map(|node| shop.table(node, &format!("locks {round}")));
        assert_eq!(lock_all(&on_c).await, BTreeSet::new());
        let swapped = each(async |key| on_c.compare_and_set(&key, None, Some(&2)).await).await;
        assert!(swapped.iter().all(Result::is_err));
        assert_eq!(lock_all(&on_a).await.len(), KEYS as usize);
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_minority_refuses_to_read_deleted_sessions_at_once() {
    let shop = Shop::start(&THREE).await;
    let [on_a, on_c] = ["a", "c"].map(|node| shop.table(node, "sessions"));
    assert_eq!(refused(&on_a).await, 0);
    shop.cut(&["c"], &["a", "b"]);
    sleep(5 * SECOND).await;
    assert!(each(async |key| on_a.remove(&key).await).await.iter().all(|removed| *removed == Ok(true)));
    let began = Instant::now();
    for read in each(async |key| on_c.get(&key).await).await {
        let error = read.unwrap_err();
        assert!(error.is_retryable() && error.to_string().contains("a retry may succeed"), "{error}");
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
    shop.heal().await;
    assert_eq!(on_c.count().await, Ok(0));
}

// Catches: a majority that starts the partitions of the other side empty.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_majority_grants_no_lock_that_only_the_minority_stores() {
    let mut shop = Shop::accepting(CacheConfig::new("shop"), &FIVE).await;
    let locks = shop.table("a", "locks");
    assert_eq!(lock_all(&locks).await.len(), KEYS as usize);
    shop.cut(&["d", "e"], &["a", "b", "c", "f"]);
    sleep(30 * SECOND).await;
    assert_eq!(lock_all(&locks).await, BTreeSet::new());
    // One new node is no replacement for two.
    shop.join(&["f"]).await;
    sleep(120 * SECOND).await;
    assert_eq!(lock_all(&locks).await, BTreeSet::new());
    assert!(refused(&shop.table("a", "other")).await > 0);
    shop.heal().await;
    assert_eq!((locks.count().await, losses(&shop.all)), (Ok(KEYS.into()), 0));
}

// Catches: a minority that takes the nodes which return from an earlier split for replacements.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_split_that_moves_leaves_one_side_serving() {
    for (names, lost) in [(&THREE[..], 1), (&FIVE, 2)] {
        let shop = Shop::accepting(CacheConfig::new("shop"), names).await;
        let (stay, return_later) = names.split_at(names.len() - lost);
        shop.cut(stay, return_later);
        sleep(40 * SECOND).await;
        shop.network.heal_all();
        shop.cut(&names[..lost], &names[lost..]);
        sleep(120 * SECOND).await;
        assert!(refused(&shop.table("a", "values")).await < KEYS as usize);
        for (name, node) in names.iter().zip(&shop.nodes).skip(lost) {
            assert_eq!(refused(&shop.table(name, "values")).await, KEYS as usize, "{name} of {names:?}");
            assert!(!node.health().majority.ok);
        }
        shop.heal().await;
    }
}

// Catches: the same in a majority, which then starts the partitions of the other side empty.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_node_that_returns_replaces_no_owner() {
    let mut shop = Shop::accepting(CacheConfig::new("shop").replicas(1), &FIVE).await;
    shop.cut(&["e"], &FIVE[..4]);
    sleep(5 * SECOND).await;
    shop.nodes[0].accept_loss();
    ready(&shop.all[..4]).await;
    let locks = shop.table("a", "locks");
    assert_eq!(lock_all(&locks).await.len(), KEYS as usize);
    shop.cut(&["d"], &["a", "b", "c", "x"]);
    sleep(5 * SECOND).await;
    FIVE[..3].iter().for_each(|name| shop.network.heal(name, "e"));
    sleep(120 * SECOND).await;
    assert_eq!(lock_all(&locks).await, BTreeSet::new());
    shop.join(&["x"]).await;
    sleep(62 * SECOND).await;
    assert_eq!(refused(&shop.table("a", "values")).await, 0);
}

#[cfg(feature = "history")]
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_node_that_is_cut_off_and_then_replaced_has_acknowledged_nothing() {
    let mut shop = Shop::start(&THREE).await;
    let mut histories = Vec::new();
    for node in &shop.nodes {
        histories.push(node.history("rooms").await.unwrap());
    }
    histories[2].until_ready(WATCHDOG).await.unwrap();
    shop.cut(&["c"], &["a", "b"]);
    for wait in [0, 5, 35] {
        sleep(wait * SECOND).await;
        let published = join_all((0..100).map(|room| histories[2].publish(room.to_string(), "text"))).await;
        assert!(published.into_iter().all(|result| result.unwrap_err().is_retryable()), "after {wait} s");
        assert_eq!(refused(&shop.table("c", "values")).await, KEYS as usize);
    }
    shop.crash(&["c"]);
    shop.join(&["d"]).await;
    settled(&shop.nodes, &shop.all).await;
    assert_eq!(refused(&shop.table("d", "values")).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_lone_node_serves_at_once() {
    let began = Instant::now();
    let shop = Shop::start(&["a"]).await;
    assert_eq!(refused(&shop.table("a", "values")).await, 0);
    assert!(began.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_rollout_refuses_no_call() {
    for names in [&THREE[..2], &THREE] {
        let mut shop = Shop::start(names).await;
        for name in names {
            let other = names.iter().find(|other| *other != name).unwrap();
            let values = shop.table(other, "values");
            let calls = async {
                for round in 0.. {
                    values.put(&(round % KEYS), &1).await.unwrap();
                    assert_eq!(values.get(&(round % KEYS)).await, Ok(Some(1)));
                    sleep(MILLI).await;
                }
            };
            let restart = async {
                shop.drain(name).await;
                shop.join(&[name]).await;
                settled(&shop.nodes, &shop.all).await;
            };
            tokio::select! {
                () = calls => {}
                () = restart => {}
            }
        }
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn five_nodes_are_scaled_down_to_one() {
    let mut shop = Shop::start(&FIVE).await;
    let locks = shop.table("e", "locks");
    lock_all(&locks).await;
    for name in &FIVE[..4] {
        shop.drain(name).await;
        assert_eq!(refused(&shop.table("e", "values")).await, 0, "without {name}");
    }
    assert_eq!(locks.count().await, Ok(KEYS.into()));
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn one_crash_in_three_is_over_within_seven_seconds() {
    for (crashed, other) in [("a", "b"), ("b", "c"), ("c", "a")] {
        let mut shop = Shop::start(&THREE).await;
        let locks = shop.table(other, "locks");
        lock_all(&locks).await;
        let began = Instant::now();
        shop.crash(&[crashed]);
        assert_eq!(refused(&shop.table(other, "values")).await, 0);
        assert_eq!(locks.count().await, Ok(KEYS.into()));
        assert!(began.elapsed() < 7 * SECOND);
    }
}

/// The clusters and the nodes that crash in them. Some partitions lose both replicas, except among two nodes.
const CRASHES: [(&[&str], &[&str]); 4] =
    [(&THREE, &["a", "b"]), (&FIVE, &["d", "e"]), (&FIVE, &["a", "b"]), (&["a", "b"], &["a"])];

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn nodes_that_restart_under_their_names_end_the_wait_at_once() {
    for (names, crashed) in CRASHES.into_iter().chain([(&THREE[..], &THREE[..])]) {
        let mut shop = Shop::start(names).await;
        shop.crash(crashed);
        sleep(40 * SECOND).await;
        let began = Instant::now();
        shop.join(crashed).await;
        settled(&shop.nodes, &shop.all).await;
        assert_eq!(refused(&shop.table(crashed[0], "values")).await, 0);
        assert!(began.elapsed() < 5 * SECOND, "{crashed:?} of {names:?}: {:?}", began.elapsed());
    }
}

// Catches: a minority that an autoscaler refills, and that then grants the majority's locks.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn new_nodes_on_the_smaller_side_replace_none() {
    let mut shop = Shop::with(CacheConfig::new("shop").partitions(16), &THREE).await;
    shop.cut(&["c", "x", "y"], &["a", "b"]);
    sleep(10 * SECOND).await;
    shop.join(&["x", "y"]).await;
    sleep(3700 * SECOND).await;
    assert_eq!(lock_all(&shop.table("a", "locks")).await.len(), KEYS as usize);
    for name in ["c", "x"] {
        assert_eq!(lock_all(&shop.table(name, "locks")).await, BTreeSet::new());
    }
    let check = shop.nodes[2].health().majority.to_string();
    assert!(check.contains("waiting for a, b") && check.contains("accept_loss"), "{check}");
    shop.heal().await;
    assert_eq!((shop.table("x", "locks").count().await, losses(&shop.all)), (Ok(KEYS.into()), 0));
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn after_several_crashes_new_nodes_wait_for_the_operator_and_name_the_absent_ones() {
    for (names, crashed) in CRASHES {
        let mut shop = Shop::start(names).await;
        shop.crash(crashed);
        sleep(40 * SECOND).await;
        shop.join(&["x", "y"][..crashed.len()]).await;
        sleep(180 * SECOND).await;
        assert!(refused(&shop.table("x", "values")).await > 0, "{crashed:?} of {names:?}");
        let check = shop.nodes[0].health().majority.to_string();
        assert!(check.contains(&format!("waiting for {};", crashed.join(", "))), "{check}");
        shop.nodes[0].accept_loss();
        ready(&shop.all).await;
        assert_eq!(refused(&shop.table("x", "values")).await, 0, "{crashed:?} of {names:?}");
        assert!(shop.nodes.iter().all(|node| node.health().majority.ok));
    }
}

// Catches: a cache that has kept its majority, and stops when the scope continues as a replaced minority.
#[tokio::test(start_paused = true)]
async fn the_survivor_of_two_crashes_in_turn_keeps_serving_with_new_nodes() {
    let mut shop = Shop::with(CacheConfig::new("shop").partitions(8), &THREE).await;
    let held = lock_all(&shop.table("a", "locks")).await;
    shop.crash(&["c"]);
    // The cache drops a voter after 10 s, and the scope after 25 s.
    sleep(16 * SECOND).await;
    shop.crash(&["b"]);
    sleep(5 * SECOND).await;
    for names in [&["x", "y"][..], &["z"]] {
        shop.join(names).await;
        sleep(70 * SECOND).await;
        assert_eq!(refused(&shop.table(names[0], "values")).await, 0, "on {names:?}");
        assert!(shop.nodes.iter().all(|node| node.health().majority.ok));
    }
    assert_eq!(shop.table("z", "locks").count().await, Ok(held.len() as u64));
}

// Catches: a majority that waits for good, or a new node that must take over and has never seen the owners.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn accepted_replacements_end_the_wait_after_a_minute() {
    for (names, crashed) in CRASHES {
        let mut shop = Shop::accepting(CacheConfig::new("shop"), names).await;
        lock_all(&shop.table("a", "locks")).await;
        shop.crash(crashed);
        sleep(40 * SECOND).await;
        shop.join(&["x", "y"][..crashed.len()]).await;
        let replaced_at = Instant::now();
        sleep(50 * SECOND).await;
        assert!(refused(&shop.table("x", "values")).await > 0, "{crashed:?} of {names:?}");
        tokio::time::sleep_until(replaced_at + 62 * SECOND).await;
        assert_eq!(refused(&shop.table("x", "values")).await, 0, "{crashed:?} of {names:?}");
        ready(&shop.all).await;
        let kept = shop.table("x", "locks").count().await.unwrap();
        assert_eq!(kept < KEYS.into(), losses(&shop.all) > 0, "a loss is reported");
    }
}

// Catches: a size that still includes the node which a rollout has retired, or that a passing newcomer lowers.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn replacements_count_although_a_rollout_then_stops_an_old_node() {
    for (stopped, continues) in [("a", true), ("z", false)] {
        let mut shop = Shop::accepting(CacheConfig::new("shop"), &["a", "b", "c", "x"]).await;
        shop.crash(&["b", "c"]);
        sleep(10 * SECOND).await;
        shop.join(&["y", "z"]).await;
        sleep(10 * SECOND).await;
        let node = shop.nodes.iter().find(|node| node.node().as_str() == stopped).unwrap();
        let _has_ownerless_partitions = node.graceful_shutdown(20 * SECOND).await;
        remove_node(stopped, &mut shop.nodes, &mut shop.all);
        sleep(55 * SECOND).await;
        assert_eq!(refused(&shop.table("y", "values")).await == 0, continues, "{stopped} has stopped");
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn an_explicit_requirement_accepts_no_replacements_in_the_majority() {
    let mut shop = Shop::accepting(CacheConfig::new("shop").require_majority(true), &FIVE).await;
    shop.crash(&["d", "e"]);
    shop.join(&["x", "y"]).await;
    sleep(180 * SECOND).await;
    assert!(refused(&shop.table("x", "values")).await > 0);
    shop.nodes[0].accept_loss();
    ready(&shop.all).await;
}

// Catches: a minority that continues by the rule of one hour, while its partitions wait for more nodes.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_majority_of_the_old_names_continues_after_an_hour() {
    let mut shop = Shop::accepting(CacheConfig::new("shop").partitions(16), &THREE).await;
    shop.crash(&["a", "b"]);
    sleep(10 * SECOND).await;
    shop.join(&["a"]).await;
    sleep(3500 * SECOND).await;
    assert_eq!(refused(&shop.table("a", "values")).await, KEYS as usize);
    sleep(100 * SECOND).await;
    assert_eq!(refused(&shop.table("a", "values")).await, 0);
}

#[cfg(feature = "history")]
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_history_continues_a_minute_after_the_replacements() {
    use muster_router::history::HistoryConfig;
    for ((names, crashed), is_sized) in CRASHES.into_iter().zip([false, false, true, false]) {
        let config = HistoryConfig::new("rooms").expected_nodes(is_sized.then_some(names.len()));
        // A majority needs no option.
        let is_minority = 2 * crashed.len() >= names.len();
        let mut shop = Shop::new(CacheConfig::new("shop").partitions(1), is_minority, names).await;
        let open_all = async |shop: &Shop| {
            let opened = join_all(shop.nodes.iter().map(|node| node.history(config.clone()))).await;
            opened.into_iter().map(Result::unwrap).collect::<Vec<_>>()
        };
        for history in open_all(&shop).await {
            history.until_ready(WATCHDOG).await.unwrap();
        }
        shop.crash(crashed);
        sleep(40 * SECOND).await;
        shop.join(&["x", "y"][..crashed.len()]).await;
        let history = open_all(&shop).await.pop().unwrap();
        let publish_all = || join_all((0..200).map(|room| history.publish(room.to_string(), "text")));
        let (early, ()) = tokio::join!(publish_all(), sleep(62 * SECOND));
        assert!(early.iter().any(Result::is_err), "{crashed:?} of {names:?}");
        assert!(publish_all().await.iter().all(Result::is_ok), "{crashed:?} of {names:?}");
    }
}
