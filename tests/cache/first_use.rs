//! A cache or a history that only one node of the cluster has opened acknowledges no write that a crash would lose.

use std::time::Duration;

use muster_router::Muster;
use muster_router::cache::{Applied, CacheConfig, CacheError, KeyValue};
use muster_router::transport::memory::Network;
use tokio::time::{Instant, sleep};

use crate::cluster::*;
use crate::support::*;

async fn three() -> (Network, [Muster; 3]) {
    let network = Network::with_seed(1);
    add_latency(&network);
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    (network, nodes)
}

async fn locks(node: &Muster, config: &CacheConfig) -> KeyValue<u32, u32> {
    open(node, config).await.keyvalue("locks").unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_write_fails_with_its_remedies_and_other_calls_succeed() {
    let (_network, [_a, _b, c]) = three().await;
    let on_c = locks(&c, &config()).await;
    let began = Instant::now();
    let error = on_c.put_if_absent(&1, &1).await.unwrap_err();
    assert_eq!((&error, error.applied(), error.is_retryable()), (&CacheError::NoReplica, Applied::No, true));
    assert!(error.to_string().contains("open it on the other nodes too, or set replicas(1)"), "{error}");
    assert!(began.elapsed() >= Duration::from_secs(5));
    assert_eq!(on_c.get(&1).await, Ok(None));
    assert_eq!(on_c.get_or_load(&2, async || Ok::<_, CacheError>(7)).await.unwrap(), 7);
    assert_eq!(on_c.remove(&2).await, Ok(true), "a loaded value can be invalidated");
    open(&c, &config()).await.until_ready(WATCHDOG).await.unwrap();
    assert!(c.health().started.ok, "{}", c.health().started);
    locks(&c, &CacheConfig::new("single").partitions(4).replicas(1)).await.put(&1, &1).await.unwrap();
}

// Catches: releasing the writes when the second node opens the cache, before it has become a backup.
#[tokio::test(start_paused = true)]
async fn a_waiting_write_succeeds_once_it_has_a_backup() {
    let (network, [a, _b, c]) = three().await;
    let on_c = locks(&c, &config()).await;
    let writes = futures_util::future::join_all((0..100).map(async |key| on_c.put(&key, &1).await.unwrap()));
    let (_, on_a) = tokio::join!(writes, async {
        sleep(Duration::from_secs(1)).await;
        locks(&a, &config()).await
    });
    network.crash("c");
    sleep(Duration::from_secs(5)).await;
    a.accept_loss();
    assert_eq!(on_a.count().await, Ok(100));
    on_a.put(&0, &2).await.expect("a sole survivor acknowledges writes");
}

// `a` may have acknowledged writes alone, of which `c` keeps no record. So `c` cannot vouch for `b`.
#[tokio::test(start_paused = true)]
async fn of_two_nodes_with_the_cache_the_second_waits_for_the_first_and_names_it() {
    for restarts in [true, false] {
        let (network, [a, b, _c]) = three().await;
        let (on_a, on_b) = (locks(&a, &config()).await, locks(&b, &config()).await);
        on_a.put(&1, &1).await.unwrap();
        network.crash("a");
        sleep(Duration::from_secs(90)).await;
        assert!(on_b.put_if_absent(&1, &2).await.unwrap_err().is_retryable());
        assert!(b.health().majority.to_string().contains("waiting for a;"), "{}", b.health().majority);
        let mut restarted = None;
        if restarts {
            locks(restarted.insert(start(&network, "a").await), &config()).await;
        } else {
            b.accept_loss();
        }
        sleep(Duration::from_secs(1)).await;
        assert_eq!(on_b.get(&1).await, Ok(Some(1)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_that_was_opened_on_a_lone_node_keeps_accepting_writes() {
    let network = Network::new();
    let [a] = cluster(&network, ["a"]).await;
    let on_a = locks(&a, &config()).await;
    let nodes = [a, start(&network, "b").await];
    settle(&nodes).await;
    on_a.put(&1, &1).await.unwrap();
}

#[cfg(feature = "history")]
#[tokio::test(start_paused = true)]
async fn a_history_can_be_followed_and_takes_messages_once_a_second_node_has_opened_it() {
    use muster_router::history::Start;
    let (_network, [a, _b, c]) = three().await;
    let history = c.history("rooms").await.unwrap();
    let _subscription = history.subscribe("room", Start::Now).await.unwrap();
    let error = history.publish("room", "early").await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("replicas(1)"), "{error}");
    let _second = a.history("rooms").await.unwrap();
    history.publish("room", "stored").await.unwrap();
}
