//! With default options, a key has one actor through a split, and the survivors of crashes need no operator.

use futures_util::future::join_all;
use muster_router::owners::CallError;

use super::*;

const KEYS: i64 = 100;

/// Edits all documents at once. Returns how many edits were acknowledged, and how many others may have run.
async fn try_edits(from: &Muster) -> (i64, i64) {
    let results =
        join_all((0..KEYS).map(|key| async move { document(from, key).call(Command::Edit).await })).await;
    let in_doubt =
        results.iter().filter(|result| result.as_ref().is_err_and(ActorError::may_have_run)).count();
    (results.iter().flatten().count() as i64, in_doubt as i64)
}

// Catches: a minority that starts its own actors, or lets its callers wait.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_key_has_one_actor_while_both_sides_call_it() {
    let cluster = Cluster::new(KEYS).await;
    let on_c = cluster.keys_on("c");
    cluster.split(&["c"], &NODES);
    for _ in 0..4 {
        sleep(10 * SECOND).await;
        let began = Instant::now();
        assert_eq!(try_edits(&cluster.node("c")).await, (0, 0));
        let refused = document(&cluster.node("c"), 0).call(Command::Read).await;
        assert_eq!((refused, began.elapsed()), (Err(ActorError::Call(CallError::NoOwner)), Duration::ZERO));
        assert_eq!(try_edits(&cluster.node("a")).await, (KEYS, 0));
    }
    assert_eq!(cluster.keys_on("c"), [0; 0]);
    cluster.heal().await;
    let moved = on_c.len() as i64;
    assert_eq!(cluster.edits(KEYS).await, [(4, moved), (5, KEYS - moved)].into());
}

// Catches: a caller that waits out its timeout because only the serving nodes know of the lost majority.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_node_that_only_calls_is_refused_promptly_in_a_minority() {
    for (side, others) in [(&["x"][..], &["a", "b", "c"][..]), (&["c", "x"], &["a", "b"])] {
        let cluster = Cluster::new(KEYS).await;
        let caller = cluster.builder("x").start().await.unwrap();
        sleep(2 * SECOND).await;
        assert_eq!(try_edits(&caller).await, (KEYS, 0));
        cluster.split(side, others);
        sleep(10 * SECOND).await;
        let began = Instant::now();
        assert_eq!(try_edits(&caller).await, (0, 0));
        assert!(began.elapsed() < SECOND / 2, "{:?} with {side:?}", began.elapsed());
        cluster.heal().await;
        assert_eq!(try_edits(&caller).await, (KEYS, 0));
    }
}

// Catches: a node that answers from empty states, which the heal then discards.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_states_stay_through_an_outage_of_all_links() {
    for calls_at in [13, 15] {
        let cluster = Cluster::new(KEYS).await;
        cluster.split(&NODES, &NODES);
        let outage = async {
            sleep(15 * SECOND).await;
            cluster.heal().await;
        };
        let calls = async {
            sleep(calls_at * SECOND).await;
            try_edits(&cluster.node("b")).await
        };
        let ((), (edited, in_doubt)) = tokio::join!(outage, calls);
        let mut expected = BTreeMap::from([(1, KEYS - edited), (2, edited)]);
        expected.retain(|_, count| *count > 0);
        assert_eq!((cluster.edits(KEYS).await, in_doubt), (expected, 0), "calls at {calls_at} s");
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_survivor_of_two_crashes_continues_with_restarted_or_new_nodes() {
    for (names, wait) in [(["a", "b"], 0), (["x", "y"], 60)] {
        let mut cluster = Cluster::start("documents".into(), wait > 0, KEYS).await;
        let kept = cluster.keys_on("c");
        cluster.crash("a").await;
        cluster.crash("b").await;
        sleep(40 * SECOND).await;
        assert_eq!(try_edits(&cluster.node("c")).await, (0, 0));
        for name in names {
            cluster.join(name).await;
        }
        if wait > 0 {
            sleep((wait - 5) * SECOND).await;
            assert_eq!(try_edits(&cluster.node(names[0])).await, (0, 0));
            sleep(5 * SECOND).await;
        }
        sleep(2 * SECOND).await;
        assert_eq!(try_edits(&cluster.node(names[0])).await, (KEYS, 0), "{names:?}");
        let count = kept.len() as i64;
        assert_eq!(call_all(&cluster.node("c"), kept, Command::Read).await, [(2, count)].into());
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn by_default_a_refilled_minority_starts_no_actor() {
    let mut cluster = Cluster::new(KEYS).await;
    cluster.split(&["c", "x", "y"], &["a", "b"]);
    sleep(10 * SECOND).await;
    cluster.join("x").await;
    cluster.join("y").await;
    sleep(120 * SECOND).await;
    assert_eq!(try_edits(&cluster.node("x")).await, (0, 0));
    let check = cluster.node("c").health().majority.to_string();
    assert!(check.contains("documents") && check.contains("waiting for a, b"), "{check}");
}

// Catches: a minority that has been refilled, and replaces the states of the former majority when that returns.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_former_majority_keeps_its_states_against_a_replaced_minority() {
    let mut cluster = Cluster::start("documents".into(), true, KEYS).await;
    cluster.split(&["c", "x", "y"], &["a", "b"]);
    sleep(10 * SECOND).await;
    cluster.join("x").await;
    cluster.join("y").await;
    sleep(70 * SECOND).await;
    for _ in 0..5 {
        assert_eq!(try_edits(&cluster.node("x")).await, (KEYS, 0));
    }
    let edits = call_all(&cluster.node("a"), 0..KEYS, Command::Edit).await;
    cluster.heal().await;
    assert_eq!(cluster.edits(KEYS).await, edits);
}
