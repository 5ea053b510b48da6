//! Network faults in which no node crashes.

use super::*;

const KEYS: i64 = 60;

// Catches: states that are offered to the minority's later owner, and dropped at its answer.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_states_of_the_majority_outlast_the_heal() {
    let cluster = Cluster::lenient(KEYS).await;
    for (cut_off, caller) in [("c", "a"), ("a", "b"), ("b", "c")] {
        cluster.split(&[cut_off], &NODES);
        sleep(20 * SECOND).await;
        let edits = call_all(&cluster.node(caller), 0..KEYS, Command::Edit).await;
        cluster.heal().await;
        assert_eq!(cluster.edits(KEYS).await, edits, "{cut_off} was cut off");
    }
}

// Catches: a state that is dropped although its key had no rival, and an ended actor that the heal revives.
#[tokio::test(start_paused = true)]
async fn a_state_of_the_minority_survives_unless_the_majority_has_run_its_key() {
    for require_majority in [false, true] {
        let cluster =
            Cluster::with(|config| config.partitions(3).require_majority(require_majority), 20).await;
        let a = cluster.node("a");
        let [edited, closed, untouched, ..] = cluster.keys_on("c")[..] else { panic!("too few keys") };
        cluster.split(&["c"], &NODES);
        sleep(15 * SECOND).await;
        call_all(&a, [edited, edited], Command::Edit).await;
        call_all(&a, [closed], Command::Close).await;
        cluster.heal().await;
        for (key, edits) in [(edited, 2), (closed, 0), (untouched, 1)] {
            assert_eq!(document(&a, key).call(Command::Read).await, Ok(edits), "{key} {require_majority}");
        }
        assert_eq!(cluster.starts(untouched).last(), Some(&Start::Partial(())));
    }
}

// Catches: a call that overtakes the returning node's reports, and starts its key empty.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn calls_during_the_heal_wait_for_the_states_of_the_returning_node() {
    for caller in ["a", "c"] {
        let cluster = Cluster::lenient(KEYS).await;
        let node = cluster.node(caller);
        cluster.split(&["c"], &NODES);
        sleep(8 * SECOND).await;
        cluster.network.heal_all();
        if caller == "a" {
            for name in ["a", "b"] {
                cluster.node(name).until(SECOND, |state| state.view.len() == 3).await.unwrap();
            }
        }
        assert_eq!(call_all(&node, 0..KEYS, Command::Read).await, [(1, KEYS)].into(), "{caller}");
    }
}

// Catches: rival lines that are ranked by their tokens, although only one continues the state.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn all_states_outlast_an_outage_in_which_every_node_is_called() {
    let cluster = Cluster::lenient(KEYS).await;
    for is_called in [false, true, true] {
        cluster.split(&NODES, &NODES);
        sleep(20 * SECOND).await;
        if is_called {
            for name in NODES {
                call_all(&cluster.node(name), 0..KEYS, Command::Read).await;
            }
        }
        cluster.network.heal("a", "b");
        sleep(2 * SECOND).await;
        cluster.heal().await;
        assert_eq!(cluster.edits(KEYS).await, [(1, KEYS)].into());
    }
}

// Catches: two nodes that meet first after an outage, and take over from the third before it can reconnect.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_end_of_an_outage_starts_the_takeover_delay_again() {
    let cluster = Cluster::with(|config| config.require_majority(true), KEYS).await;
    cluster.split(&NODES, &NODES);
    sleep(20 * SECOND).await;
    cluster.network.heal("a", "b");
    cluster.node("a").until(5 * SECOND, |state| state.view.len() == 2).await.unwrap();
    sleep(SECOND / 10).await;
    let third_returns = async {
        sleep(5 * SECOND).await;
        cluster.network.heal_all();
    };
    assert_eq!(tokio::join!(cluster.edits(KEYS), third_returns).0, [(1, KEYS)].into());
}

// Catches: a minority that calls its stale states `Moved`, so that they overwrite the majority's saves.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_node_without_its_peers_and_its_database_overwrites_no_save() {
    let cluster = Cluster::lenient(KEYS).await;
    let a = cluster.node("a");
    let stale = cluster.keys_on("c");
    cluster.database.lock().is_unused = false;
    call_all(&a, 0..KEYS, Command::Save).await;
    cluster.database.lock().unreachable_from.insert("c");
    cluster.split(&["c"], &NODES);
    sleep(8 * SECOND).await;
    call_all(&a, 0..KEYS, Command::Edit).await;
    call_all(&a, 0..KEYS, Command::Save).await;
    sleep(12 * SECOND).await;
    cluster.database.lock().unreachable_from.clear();
    assert_eq!(call_all(&cluster.node("c"), 0..KEYS, Command::Save).await, [(2, KEYS)].into());
    assert!(stale.iter().all(|key| !cluster.starts(*key).contains(&Start::Moved(()))));
    cluster.heal().await;
    assert_eq!(cluster.edits(KEYS).await, [(2, KEYS)].into());
}

// Catches: a stale state that is called `Moved` because the nodes that had taken over have restarted.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_state_is_partial_after_the_restart_of_a_majority_that_may_have_taken_over() {
    let mut cluster = Cluster::with(|config| config.require_majority(true), KEYS).await;
    let stale = cluster.keys_on("c")[0];
    cluster.split(&["c"], &NODES);
    sleep(10 * SECOND).await;
    cluster.crash("a").await;
    cluster.crash("b").await;
    cluster.network.heal_all();
    cluster.join("a").await;
    cluster.join("b").await;
    sleep(SECOND).await;
    assert_eq!(document(&cluster.node("c"), stale).call(Command::Read).await, Ok(1));
    assert_eq!(cluster.starts(stale)[1], Start::Partial(()));
}

// Catches: new nodes that have formed a cluster of their own, and replace the states of the older one.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_states_of_the_older_cluster_win() {
    for require_majority in [false, true] {
        let mut cluster = Cluster::with(|config| config.require_majority(require_majority), KEYS).await;
        cluster.split(&["d", "e"], &NODES);
        let d = cluster.join("d").await;
        cluster.join("e").await;
        sleep(20 * SECOND).await;
        assert_eq!(call_all(&d, 0..KEYS + 10, Command::Edit).await, [(1, KEYS + 10)].into());
        call_all(&cluster.node("a"), 0..KEYS, Command::Edit).await;
        cluster.heal().await;
        assert_eq!(cluster.edits(KEYS + 10).await, [(1, 10), (2, KEYS)].into());
    }
}

// The example in `guide/heals.md` of two clusters whose starts interleave.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_cache_and_actors_can_take_different_clusters_for_the_older() {
    for a_serves_alone in [true, false] {
        let mut cluster = Cluster::empty(ServiceConfig::new("documents"));
        cluster.split(&["a", "b"], &["c", "d"]);
        let mut started = Vec::new();
        for name in ["a", "c", "d", "b"] {
            let muster = cluster.builder(name).start().await.unwrap();
            if name == "a" && a_serves_alone {
                cluster.serve(name, muster);
            } else {
                started.push((name, muster));
            }
            sleep(20 * SECOND).await;
        }
        for (name, muster) in started {
            cluster.serve(name, muster);
        }
        let mut caches = Vec::new();
        for name in ["a", "b", "c", "d"] {
            caches.push(crate::cluster::open(&cluster.node(name), &crate::cluster::config()).await);
        }
        sleep(20 * SECOND).await;
        crate::cluster::fill(&caches[2], 60, "second").await;
        crate::cluster::fill(&caches[0], 60, "first").await;
        call_all(&cluster.node("a"), (0..KEYS).chain(0..KEYS), Command::Edit).await;
        call_all(&cluster.node("c"), 0..KEYS, Command::Edit).await;
        cluster.heal().await;

        assert_eq!(crate::cluster::count_readable(&caches[0], 60, "second").await, 60);
        // The first cluster's documents have two edits, and the second's have one.
        let surviving_edits: Vec<u32> = cluster.edits(KEYS).await.into_keys().collect();
        assert_eq!(surviving_edits, if a_serves_alone { &[2][..] } else { &[1, 2] });
    }
}

// Catches: a node that has only been alone, and wins because it has started before the cluster.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_states_of_a_lone_node_lose_although_it_is_older() {
    let mut cluster = Cluster::empty(ServiceConfig::new("documents"));
    cluster.split(&["lone"], &NODES);
    let lone = cluster.join("lone").await;
    sleep(60 * SECOND).await;
    assert_eq!(call_all(&lone, 0..KEYS + 10, Command::Edit).await, [(1, KEYS + 10)].into());
    for name in NODES {
        cluster.join(name).await;
    }
    sleep(20 * SECOND).await;
    call_all(&cluster.node("a"), (0..KEYS).chain(0..KEYS), Command::Edit).await;
    cluster.heal().await;
    assert_eq!(cluster.edits(KEYS + 10).await, [(1, 10), (2, KEYS)].into());
}

// Catches: actors that take the scope's replaced minority for the majority, because its old node has never served them.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn with_require_majority_a_replaced_minority_starts_no_actor() {
    let mut cluster = Cluster::with(|config| config.require_majority(true), KEYS).await;
    let gateway = cluster.builder("gateway").start().await.unwrap();
    sleep(SECOND).await;
    cluster.split(&["gateway", "d", "e", "f"], &NODES);
    sleep(5 * SECOND).await;
    for name in ["d", "e", "f"] {
        cluster.join(name).await;
    }
    sleep(75 * SECOND).await;
    assert!(gateway.health().majority.ok, "the scope has continued");
    let d = cluster.node("d");
    assert!(!document(&d, 0).timeout(SECOND).call(Command::Edit).await.unwrap_err().may_have_run());
    assert!(d.health().started.ok && d.health().safe_to_restart.to_string().contains("accept_loss"));
    cluster.heal().await;
    assert_eq!(cluster.edits(KEYS).await, [(1, KEYS)].into());
}

// Catches: an actor that is saving for a move, and cannot learn that it has only a second left.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn an_outage_during_slow_saves_loses_no_state() {
    let mut cluster = Cluster::lenient(KEYS).await;
    cluster.database.lock().save_time = 8 * SECOND;
    cluster.join("d").await;
    sleep(SECOND).await;
    cluster.split(&["a", "b", "c", "d"], &NODES);
    sleep(20 * SECOND).await;
    cluster.database.lock().save_time = Duration::ZERO;
    cluster.heal().await;
    assert_eq!(cluster.edits(KEYS).await, [(1, KEYS)].into());
}
