//! The probes of the manifests in `examples/kubernetes`, played through cold starts, rollouts and crashes.

mod kubernetes;
mod manifest;

use std::marker::PhantomData;
use std::time::Duration;

use futures_util::future::join_all;
use muster_router::actors::{Actor, Context, Event, Start};
use muster_router::cache::{Cache, CacheConfig};
use muster_router::owners::Serving;
use muster_router::{Muster, record};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::kubernetes::{Failure, Workload};
use self::manifest::{Controller, Manifest, Probe};
use crate::support::WATCHDOG;

const KEYS: i64 = 40;

fn config(name: &str) -> CacheConfig {
    CacheConfig::new(name).partitions(8)
}

async fn cold_start(manifest: Manifest, caches: &[CacheConfig]) -> Result<Workload, Failure> {
    let mut set = Workload::new(manifest);
    set.apply(|image| image.caches = caches.to_vec()).await?;
    Ok(set)
}

async fn fill(cache: &Cache, value: &str) {
    cache.until_ready(WATCHDOG).await.unwrap();
    for key in 0..KEYS {
        cache.put(record![key, value]).await.unwrap();
    }
}

async fn count_keys(cache: &Cache) -> i64 {
    let mut found = 0;
    for key in 0..KEYS {
        found += cache.get_key(key).await.unwrap().len() as i64;
    }
    found
}

// Catches: a manifest whose cold start deadlocks, or whose rollout loses data
#[tokio::test(start_paused = true)]
async fn both_manifests_pass_a_cold_start_and_a_rollout() {
    for manifest in [Manifest::stateful_set(), Manifest::deployment()] {
        let keeps_names = matches!(manifest.controller, Controller::StatefulSet { .. });
        let mut set = cold_start(manifest, &[config("users").partitions(2)]).await.unwrap();
        let first_name = set.name(0).to_owned();
        fill(set.cache(0, "users"), "value").await;
        set.apply(|_| {}).await.unwrap();
        assert_eq!((0..3).any(|index| set.name(index) == first_name), keeps_names);
        assert_eq!(count_keys(set.cache(0, "users")).await, KEYS);
        assert_eq!(set.unfinished_drains, 0);
        assert!(set.muster(0).health().majority.ok);
    }
}

/// Plays a cold start, a rollout that adds caches of every kind, and a rollout that must keep their data.
#[cfg(feature = "consensus")]
async fn play_rollouts(manifest: Manifest) -> Workload {
    use muster_router::cache::WriteMode;

    let old = [config("pairs").min_copies(2), config("triples").replicas(3).min_copies(2)];
    let new = [
        config("expected").expected_nodes(Some(3)),
        config("majority").require_majority(true),
        config("strong").write_mode(WriteMode::Strong).expected_nodes(Some(3)),
    ]
    .map(|cache| cache.partitions(2));
    let mut set = cold_start(manifest, &old).await.unwrap();
    for cache in &old {
        fill(set.cache(0, &cache.name), "value").await;
    }
    let adds_caches = set.apply(|image| {
        image.caches.extend(new.iter().cloned().chain([config("pods").partitions(2)]));
        image.put_at_start = Some("pods");
    });
    adds_caches.await.unwrap();
    for ordinal in 0..3 {
        assert_eq!(set.cache(0, "pods").get_key(set.name(ordinal)).await.unwrap().len(), 1);
    }
    for cache in &new {
        fill(set.cache(0, &cache.name), "value").await;
    }
    set.apply(|_| {}).await.unwrap();
    for cache in old.iter().chain(&new) {
        assert_eq!(count_keys(set.cache(2, &cache.name)).await, KEYS, "{}", cache.name);
    }
    assert_eq!(set.unfinished_drains, 0);
    set
}

// Catches: a startup probe that waits for pods which the rollout replaces only after it has passed, or for an operator
#[cfg(feature = "consensus")]
#[tokio::test(start_paused = true)]
async fn the_stateful_set_passes_rollouts_and_a_double_crash() {
    let mut set = play_rollouts(Manifest::stateful_set()).await;
    set.crash(&[1, 2]).await;
    set.run().await.unwrap();
    // The replacements serve, although some partitions wait for an operator.
    for health in (0..3).map(|ordinal| set.muster(ordinal).health()) {
        assert!(health.serving.ok && !health.safe_to_restart.ok, "{health:?}");
    }
    // A rollout also replaces the survivor, which has the last replica of those partitions.
    set.apply(|_| {}).await.unwrap();
    assert_eq!(set.unfinished_drains, 0);
    set.muster(0).accept_loss();
    let is_safe = || (0..3).all(|ordinal| set.muster(ordinal).health().safe_to_restart.ok);
    crate::support::eventually("safe", is_safe).await;
    assert_eq!(count_keys(set.cache(2, "triples")).await, KEYS);
}

// Catches: a hand-over that fails because the next pod joins while the previous one drains
#[cfg(feature = "consensus")]
#[tokio::test(start_paused = true)]
async fn the_deployment_passes_rollouts() {
    play_rollouts(Manifest::deployment()).await;
}

// Catches: a startup probe that waits for a majority, which pods with new names do not restore by themselves
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_deployment_passes_a_double_crash_and_then_needs_an_operator() {
    let caches = [config("triples").replicas(3), config("majority").require_majority(true)];
    let caches = caches.map(|cache| cache.partitions(2));
    let mut set = cold_start(Manifest::deployment(), &caches).await.unwrap();
    fill(set.cache(0, "triples"), "value").await;

    set.crash(&[1, 2]).await;
    set.run().await.unwrap();
    for health in (0..3).map(|index| set.muster(index).health()) {
        assert!(health.serving.ok && !health.majority.ok && !health.safe_to_restart.ok, "{health:?}");
    }
    set.muster(0).accept_loss();
    let is_safe = || (0..3).all(|index| set.muster(index).health().safe_to_restart.ok);
    crate::support::eventually("safe", is_safe).await;
    set.apply(|_| {}).await.unwrap();
    assert_eq!(set.unfinished_drains, 0);
    assert_eq!(count_keys(set.cache(0, "triples")).await, KEYS);
}

// Catches: a new pod that waits for an agreement which only the replacement of an old pod can bring
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_rollout_passes_a_broken_link_between_two_old_pods() {
    let caches = [config("pairs"), config("triples").replicas(3), config("majority").require_majority(true)];
    let caches = caches.map(|cache| cache.partitions(4));
    let cases = [(3, [0, 1]), (4, [0, 2])];
    for (replicas, ends) in cases.into_iter().take(if cfg!(debug_assertions) { 1 } else { 2 }) {
        let mut manifest = Manifest { replicas, ..Manifest::stateful_set() };
        manifest.startup.failure_threshold = 70;
        let mut set = cold_start(manifest, &caches).await.unwrap();
        for cache in &caches {
            fill(set.cache(0, &cache.name), "value").await;
        }
        set.break_link(ends);
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(set.apply(|_| {}).await, Ok(()), "{replicas} {ends:?}");
        for cache in &caches {
            assert_eq!(
                count_keys(set.cache(0, &cache.name)).await,
                KEYS,
                "{} {replicas} {ends:?}",
                cache.name
            );
        }
    }
}

/// Rolls a cache whose transfer outlasts the drain's timeout, and returns the number of keys that remain.
async fn keys_after_a_slow_rollout(manifest: Manifest) -> i64 {
    let mut set = cold_start(manifest, &[config("large").transfer_rate(64 << 10)]).await.unwrap();
    fill(set.cache(0, "large"), &"x".repeat(200 << 10)).await;
    set.apply(|_| {}).await.unwrap();
    assert!(set.unfinished_drains > 0);
    count_keys(set.cache(0, "large")).await
}

// Catches: a startup probe that gives up on a long transfer
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_startup_probe_keeps_the_data_of_a_slow_rollout() {
    // Many releases of Kubernetes ignore `minReadySeconds` under `Parallel`.
    let manifest = Manifest { min_ready: Duration::ZERO, ..Manifest::stateful_set() };
    assert_eq!(keys_after_a_slow_rollout(manifest.clone()).await, KEYS);

    let startup = Probe { path: "/serving", ..manifest.startup };
    let unpaced = Manifest { startup, min_ready: Duration::from_secs(3), ..manifest };
    assert!(keys_after_a_slow_rollout(unpaced).await < KEYS);
}

// Catches: a model in which any manifest passes, and a probe that lets a rollout continue with conflicting options
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_wrong_manifest_or_image_stops_at_its_first_pod() {
    let mut manifest = Manifest::stateful_set();
    manifest.startup.failure_threshold = 20;
    let killed = |pod: &str| Some(Failure::Killed(pod.into()));
    let unlisted = Manifest { publish_not_ready_addresses: false, ..manifest.clone() };
    assert_eq!(cold_start(unlisted, &[]).await.err(), killed("chat-0"));
    let ordered = Manifest { controller: Controller::StatefulSet { parallel: false }, ..manifest.clone() };
    assert_eq!(cold_start(ordered, &[]).await.err(), killed("chat-0"));

    let mut set = cold_start(manifest.clone(), &[config("users")]).await.unwrap();
    assert_eq!(set.apply(|image| image.caches[0].partitions = 4).await.err(), killed("chat-2"));

    let expected = config("expected").expected_nodes(Some(3));
    manifest.startup.path = "/safe-to-restart";
    let mut set = cold_start(manifest.clone(), &[]).await.unwrap();
    assert_eq!(set.apply(|image| image.caches.push(expected)).await.err(), killed("chat-2"));
    let mut set = cold_start(manifest, &[config("pairs").min_copies(2)]).await.unwrap();
    set.crash(&[1, 2]).await;
    assert_eq!(set.run().await.err(), killed("chat-1"));
}

/// An actor with a state of type `S`, which takes 1.5 s to save. It replies whether its state was lost.
struct SlowSaver<S>(PhantomData<S>);

impl<S: Serialize + DeserializeOwned + Send + 'static> Actor for SlowSaver<S> {
    type Message = ();
    type Reply = bool;
    type Error = ();
    type State = S;
}

fn serve_savers<S: Default + Serialize + DeserializeOwned + Send + 'static>(muster: &Muster) -> Serving {
    let run = async |mut context: Context<SlowSaver<S>>, start: Start<S>| {
        while let Event::Message((), reply) = context.next().await {
            reply.send(Ok(matches!(start, Start::Lost | Start::Partial(_))));
        }
        tokio::time::sleep(Duration::from_millis(1500)).await;
        Ok(S::default())
    };
    muster.serve_actors("savers", run).unwrap()
}

async fn count_lost_savers(from: &Muster) -> usize {
    let call = async |key| from.actor::<SlowSaver<bool>>("savers", key).call(()).await.unwrap();
    join_all((0..300).map(call)).await.into_iter().filter(|is_lost| *is_lost).count()
}

// Catches: a startup probe that passes while the states are still moving, or at the retry after a minute
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_release_that_cannot_decode_the_actors_states_stops_at_its_first_pod() {
    for (mut manifest, first_new) in [(Manifest::stateful_set(), 2), (Manifest::deployment(), 3)] {
        manifest.startup.failure_threshold = 80;
        let mut set = Workload::new(manifest);
        set.apply(|image| image.serve = Some(serve_savers::<bool>)).await.unwrap();
        count_lost_savers(set.muster(0)).await;
        set.apply(|_| {}).await.unwrap();
        assert_eq!((count_lost_savers(set.muster(0)).await, set.unfinished_drains), (0, 0));

        let rollout = set.apply(|image| image.serve = Some(serve_savers::<String>)).await;
        assert_eq!(rollout, Err(Failure::Killed(set.name(first_new).into())));
        assert_eq!(count_lost_savers(set.muster(0)).await, 0);
    }
}
