//! Outages of all links that interrupt a move, or that end for only some nodes.

use super::*;

const KEYS: i64 = 30;

async fn cluster() -> Cluster {
    Cluster::with(|config| config.partitions(8).require_majority(false), KEYS).await
}

/// Cuts all links, and reads all documents on each of `callers` once it has taken over.
async fn read_during_outage(cluster: &Cluster, callers: &[&str]) {
    let names: Vec<&str> = cluster.nodes.keys().copied().collect();
    cluster.split(&names, &names);
    cluster.database.lock().save_time = Duration::ZERO;
    sleep(16 * SECOND).await;
    for name in callers {
        call_all(&cluster.node(name), 0..KEYS, Command::Read).await;
    }
}

/// Heals one link first, and the others two seconds later.
async fn heal_in_steps(cluster: &Cluster, first: Option<(&str, &str)>) {
    if let Some((one, other)) = first {
        cluster.network.heal(one, other);
        sleep(2 * SECOND).await;
    }
    cluster.heal().await;
}

/// Runs `fault` while the actors of the draining node `c` stop. Returns how many documents then have each number of edits.
async fn edits_after_drain(fault: impl AsyncFnOnce(&mut Cluster)) -> BTreeMap<u32, i64> {
    let mut cluster = cluster().await;
    cluster.database.lock().save_time = SECOND;
    let c = cluster.node("c");
    let (_drained, ()) = tokio::join!(c.graceful_shutdown(60 * SECOND), async {
        sleep(SECOND / 2).await;
        fault(&mut cluster).await;
    });
    cluster.edits(KEYS).await
}

// Catches: a key that starts empty on its partition's new owner, and then wins together with that partition.
#[tokio::test(start_paused = true)]
async fn states_outlast_an_outage_during_a_drain() {
    for first in [None, Some(("a", "b")), Some(("a", "c"))] {
        let edits = edits_after_drain(async |cluster| {
            read_during_outage(cluster, &["a", "b"]).await;
            heal_in_steps(cluster, first).await;
        });
        assert_eq!(edits.await, [(1, KEYS)].into(), "{first:?}");
    }
}

// Catches: the end of a minority's empty actor that counts as the end of the key's earlier state.
#[tokio::test(start_paused = true)]
async fn states_outlast_the_end_of_their_substitutes() {
    for commands in [&[Command::Close][..], &[Command::Close, Command::Read]] {
        let edits = edits_after_drain(async |cluster| {
            let moving = cluster.keys_on("c");
            read_during_outage(cluster, &[]).await;
            for command in commands {
                for name in ["a", "b"] {
                    call_all(&cluster.node(name), moving.clone(), *command).await;
                }
            }
            cluster.heal().await;
        });
        assert_eq!(edits.await, [(1, KEYS)].into(), "{commands:?}");
    }
}

// Catches: a new node that takes its side for the majority, because it has not seen the takeover.
#[tokio::test(start_paused = true)]
async fn states_outlast_calls_on_nodes_that_join_a_minority() {
    for seconds in [4, 14] {
        let edits = edits_after_drain(async |cluster| {
            cluster.split(&["a", "d"], &["b", "e"]);
            cluster.split(&["c"], &["a", "b", "d", "e"]);
            cluster.database.lock().save_time = Duration::ZERO;
            sleep(seconds * SECOND).await;
            cluster.join("d").await;
            cluster.join("e").await;
            sleep((20 - seconds) * SECOND).await;
            for name in ["a", "b", "d", "e"] {
                call_all(&cluster.node(name), 0..KEYS, Command::Read).await;
            }
            assert!(!cluster.keys_on("e").is_empty());
            cluster.heal().await;
        });
        assert_eq!(edits.await, [(1, KEYS)].into(), "{seconds}");
    }
}

// Catches: a key that has ended on the winning side, and continues with the state of the loser's substitute.
#[tokio::test(start_paused = true)]
async fn a_losing_substitute_does_not_revive_a_winning_one() {
    let mut revived = 0;
    for (closer, editor) in [("a", "b"), ("b", "a")] {
        let cluster = cluster().await;
        let orphans = cluster.keys_on("c");
        cluster.crash("c").await;
        read_during_outage(&cluster, &[]).await;
        call_all(&cluster.node(closer), orphans.clone(), Command::Close).await;
        call_all(&cluster.node(editor), orphans.clone(), Command::Edit).await;
        cluster.heal().await;
        let edits = call_all(&cluster.node("a"), orphans, Command::Read).await;
        revived += edits.get(&1).unwrap_or(&0) - edits.get(&0).unwrap_or(&0);
    }
    // Each side wins the same keys in both runs.
    assert_eq!(revived, 0);
}

#[tokio::test(start_paused = true)]
async fn states_outlast_an_outage_during_a_join() {
    for first in [None, Some(("b", "c")), Some(("a", "d"))] {
        let mut cluster = cluster().await;
        cluster.database.lock().save_time = SECOND;
        cluster.join("d").await;
        sleep(SECOND / 2).await;
        read_during_outage(&cluster, &["a", "b", "c", "d"]).await;
        heal_in_steps(&cluster, first).await;
        assert_eq!(cluster.edits(KEYS).await, [(1, KEYS)].into(), "{first:?}");
    }
}

// Catches: a majority that keeps the rank of the minorities from which it has formed.
#[tokio::test(start_paused = true)]
async fn a_majority_that_forms_after_an_outage_wins_for_the_keys_that_it_calls() {
    for has_newcomer in [false, true] {
        let mut cluster = cluster().await;
        let a = cluster.node("a");
        let mut edited = cluster.keys_on("c");
        let untouched = edited.pop().unwrap();
        read_during_outage(&cluster, &NODES).await;
        cluster.network.heal("a", "b");
        if has_newcomer {
            for name in ["d", "e"] {
                cluster.split(&[name], &["c"]);
                cluster.join(name).await;
            }
        }
        sleep(8 * SECOND).await;
        call_all(&a, edited.clone(), Command::Edit).await;
        let edits = call_all(&a, edited.clone(), Command::Edit).await;
        let on_newcomers = [cluster.keys_on("d"), cluster.keys_on("e")].concat();
        assert_eq!(edited.iter().any(|key| on_newcomers.contains(key)), has_newcomer);
        cluster.heal().await;
        assert_eq!(call_all(&a, edited, Command::Read).await, edits, "{has_newcomer}");
        assert_eq!(document(&a, untouched).call(Command::Read).await, Ok(1), "{has_newcomer}");
    }
}

// Catches: a majority that continues a returning node's state, and with it that state's low rank.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_later_of_two_majorities_wins() {
    let mut results = Vec::new();
    for (has_outage, seconds) in [(false, 8), (false, 20), (true, 15)] {
        let cluster = cluster().await;
        if has_outage {
            read_during_outage(&cluster, &NODES).await;
            cluster.network.heal("b", "c");
        }
        cluster.split(&["a"], &NODES);
        sleep(seconds * SECOND).await;
        call_all(&cluster.node("b"), 0..KEYS, Command::Read).await;
        cluster.split(&["c"], &NODES);
        cluster.network.heal("a", "b");
        sleep(20 * SECOND).await;
        call_all(&cluster.node("a"), 0..KEYS, Command::Edit).await;
        let edits = call_all(&cluster.node("a"), 0..KEYS, Command::Edit).await;
        cluster.heal().await;
        results.push((edits, cluster.edits(KEYS).await));
    }
    assert!(results.iter().all(|(before, after)| before == after), "{results:?}");
}

// Catches: a substitute that acknowledges a call after the heal, just before the earlier state replaces it.
#[tokio::test(start_paused = true)]
async fn edits_after_a_heal_reach_the_state_that_continues() {
    for millis in [20, 550] {
        let edits = edits_after_drain(async |cluster| {
            let staying = [cluster.keys_on("a"), cluster.keys_on("b")].concat();
            let moving = cluster.keys_on("c");
            read_during_outage(cluster, &["a", "b"]).await;
            cluster.database.lock().save_time = SECOND / 2;
            cluster.network.heal_all();
            sleep(millis * MILLI).await;
            call_all(&cluster.node("a"), moving, Command::Edit).await;
            call_all(&cluster.node("a"), staying, Command::Edit).await;
            sleep(5 * SECOND).await;
        });
        assert_eq!(edits.await, [(2, KEYS)].into(), "{millis}");
    }
}

// Catches: an end that counts for the other keys of its partition, or for an actor that a minority starts later.
#[tokio::test(start_paused = true)]
async fn a_minoritys_new_actors_yield_only_to_ends_of_their_keys_during_the_split() {
    for (closed_before, closed_during) in [(0..KEYS, 0..0), (0..20, 20..KEYS), (0..20, 20..25)] {
        let cluster = cluster().await;
        let a = cluster.node("a");
        call_all(&a, closed_before.clone(), Command::Close).await;
        cluster.split(&["c"], &NODES);
        sleep(16 * SECOND).await;
        call_all(&cluster.node("c"), 0..2 * KEYS, Command::Edit).await;
        call_all(&a, closed_during.clone(), Command::Close).await;
        cluster.heal().await;
        let kept = call_all(&a, closed_before.clone().chain(KEYS..2 * KEYS), Command::Read).await;
        assert_eq!(kept, [(1, closed_before.end + KEYS)].into(), "{closed_during:?}");
        let closed = call_all(&a, closed_during, Command::Read).await;
        assert!(closed.keys().all(|edits| *edits == 0), "{closed:?}");
    }
}

// Catches: ends that were recorded while a crashed node was missing, and count in a later split.
#[tokio::test(start_paused = true)]
async fn ends_during_an_earlier_fault_do_not_count_against_a_minoritys_new_actors() {
    let mut results = Vec::new();
    for closed in [KEYS, 3300] {
        let mut cluster = Cluster::with(|config| config.partitions(3).require_majority(false), 0).await;
        let a = cluster.node("a");
        cluster.join("d").await;
        sleep(2 * SECOND).await;
        cluster.crash("d").await;
        sleep(16 * SECOND).await;
        call_all(&a, 0..closed, Command::Close).await;
        cluster.split(&["c"], &NODES);
        sleep(16 * SECOND).await;
        call_all(&cluster.node("c"), 0..2 * KEYS, Command::Edit).await;
        call_all(&a, 0..10, Command::Close).await;
        cluster.heal().await;
        results.push(cluster.edits(2 * KEYS).await);
    }
    assert_eq!(results, vec![[(0, 10), (1, 2 * KEYS - 10)].into(); 2]);
}

// Catches: a limit on the number of states that an owner still takes after it has stopped waiting for them.
#[tokio::test(start_paused = true)]
async fn many_moving_states_outlast_an_outage_after_an_end_in_their_partition() {
    const MANY: i64 = 3600;
    let cluster = Cluster::with(|config| config.partitions(3).require_majority(false), MANY).await;
    call_all(&cluster.node("a"), MANY..MANY + KEYS, Command::Close).await;
    cluster.database.lock().save_time = SECOND;
    let c = cluster.node("c");
    let (_drained, ()) = tokio::join!(c.graceful_shutdown(600 * SECOND), async {
        sleep(SECOND / 2).await;
        read_during_outage(&cluster, &[]).await;
        cluster.heal().await;
    });
    assert_eq!(cluster.edits(MANY).await, [(1, MANY)].into());
}

// Catches: an owner that forgets ends or does not record them, because it has never met the missing node.
#[tokio::test(start_paused = true)]
async fn ends_count_on_a_node_that_joins_the_majority_late() {
    for (closed_before, closed_after) in [(0..KEYS, 0..0), (0..0, 0..KEYS)] {
        let mut cluster = Cluster::with(|config| config.partitions(8).require_majority(false), 0).await;
        let a = cluster.node("a");
        cluster.split(&["c"], &["a", "b", "d"]);
        sleep(80 * SECOND).await;
        call_all(&cluster.node("c"), 0..2 * KEYS, Command::Edit).await;
        call_all(&a, closed_before, Command::Close).await;
        cluster.join("d").await;
        sleep(5 * SECOND).await;
        call_all(&a, closed_after.clone(), Command::Close).await;
        cluster.heal().await;
        assert_eq!(cluster.edits(2 * KEYS).await, [(0, KEYS), (1, KEYS)].into(), "{closed_after:?}");
    }
}

// Catches: a record of ends that a drain takes for a state.
#[tokio::test(start_paused = true)]
async fn a_cut_off_node_whose_actors_have_ended_has_nothing_to_discard() {
    let cluster = cluster().await;
    read_during_outage(&cluster, &[]).await;
    cluster.heal().await;
    call_all(&cluster.node("a"), 0..KEYS, Command::Close).await;
    cluster.split(&["c"], &NODES);
    sleep(4 * SECOND).await;
    let report = cluster.node("c").graceful_shutdown(5 * SECOND).await.unwrap();
    assert!(report.discarded_caches.is_empty(), "{report:?}");
}
