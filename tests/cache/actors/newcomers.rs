//! Nodes that have started apart from the cluster, and meet it during another fault.

use super::*;

const CLUSTER: [&str; 3] = ["a", "b", "c"];
const PARTITIONS: u32 = 8;

fn keys() -> Vec<String> {
    (0..24).map(|number| format!("room:{number}")).collect()
}

/// Starts the cluster, and `newcomers` apart from it. Returns the keys, each of which has the state `[1]` in the cluster.
async fn with_newcomers(newcomers: &[&'static str]) -> (World, Vec<String>) {
    let mut world = World::new(config(PARTITIONS).require_majority(false), &CLUSTER).await;
    let keys = keys();
    push_to_all(&world.node("a"), &keys, 1).await;
    for name in newcomers {
        for other in CLUSTER {
            world.network.cut(name, other);
        }
        world.join(name).await;
        // The first one takes over all partitions.
        sleep(15 * SECOND).await;
    }
    (world, keys)
}

async fn push_to_all(from: &Muster, keys: &[String], number: u32) {
    for key in keys {
        list(from, key).call(Command::Push(number)).await.unwrap();
    }
}

fn keys_on(world: &World, name: &str, keys: &[String]) -> Vec<String> {
    let placed: Vec<String> = keys.iter().filter(|key| world.place_of(key) == name).cloned().collect();
    assert!(!placed.is_empty());
    placed
}

// Catches: a newcomer's later grant that hides the grant of a crashed owner, so that its actors restart as `Fresh`.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_crash_is_announced_although_newcomers_arrive_before_the_takeover() {
    for newcomers in [&["d"][..], &["d", "e"]] {
        for (crash_ms, heal_ms) in [(0, 1000), (0, 4000), (20, 0), (300, 0)] {
            let (world, keys) = with_newcomers(newcomers).await;
            let crash = async {
                sleep(Duration::from_millis(crash_ms)).await;
                world.network.crash("c");
                world.node("c").shutdown().await;
            };
            let heal = async {
                sleep(Duration::from_millis(heal_ms)).await;
                world.network.heal_all();
            };
            tokio::join!(crash, heal);
            sleep(20 * SECOND).await;
            for key in &keys {
                let state = list(&world.node("a"), key).call(Command::Get).await.unwrap();
                let starts = world.starts(key);
                let has_run_on_c = world.lives(key).iter().any(|life| life.node == "c");
                let is_announced = has_run_on_c && starts.last() == Some(&Start::Lost);
                assert!(
                    state == [1] || is_announced,
                    "{newcomers:?}, crash at {crash_ms} ms, heal at {heal_ms} ms: {key} has started as {starts:?}"
                );
            }
        }
    }
}

// Catches: a majority that continues the newcomer's line, and so loses to the owner that it has taken over from.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_majority_outranks_a_cut_off_owner_although_a_newcomer_arrives_before_the_takeover() {
    let (world, keys) = with_newcomers(&["d"]).await;
    let taken_over = keys_on(&world, "c", &keys);
    world.network.cut("c", "a");
    world.network.cut("c", "b");
    sleep(SECOND).await;
    world.network.heal("d", "a");
    world.network.heal("d", "b");
    sleep(20 * SECOND).await;
    push_to_all(&world.node("a"), &taken_over, 2).await;
    world.network.heal_all();
    sleep(20 * SECOND).await;
    for key in &taken_over {
        assert_eq!(list(&world.node("a"), key).call(Command::Get).await, Ok(vec![2]), "{key}");
    }
}

// Catches: a minority that outranks its own majority together with a younger cluster.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_older_majority_wins_after_its_minority_has_met_the_newcomers() {
    for newcomers in [&["d"][..], &["d", "e"]] {
        let (world, keys) = with_newcomers(newcomers).await;
        let kept = keys_on(&world, "a", &keys);
        world.network.cut("c", "a");
        world.network.cut("c", "b");
        sleep(3 * SECOND).await;
        for name in newcomers {
            world.network.heal(name, "c");
        }
        sleep(30 * SECOND).await;
        push_to_all(&world.node("c"), &kept, 3).await;
        push_to_all(&world.node("a"), &kept, 2).await;
        world.network.heal_all();
        sleep(20 * SECOND).await;
        for key in &kept {
            let state = list(&world.node("a"), key).call(Command::Get).await;
            assert_eq!(state, Ok(vec![1, 2]), "{newcomers:?}: {key}");
        }
    }
}

// Catches: a minority that adopts a younger cluster's voters, whose claims then rank as those of its own majority.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_older_majority_wins_after_its_minority_has_joined_newcomers_with_a_later_term() {
    for (has_later_grants, has_latency) in [(false, true), (true, true), (false, false)] {
        let (mut world, keys) = with_newcomers(&["d", "e", "f"]).await;
        world.network.crash("f");
        sleep(15 * SECOND).await;
        // Without latency, the newcomers' claims arrive before their reports.
        if !has_latency {
            world.network.clear_rules();
        }
        if has_later_grants {
            for other in ["d", "e"] {
                world.network.cut("g", other);
            }
            world.join("g").await;
            sleep(5 * SECOND).await;
        }
        let kept: Vec<String> = keys.into_iter().filter(|key| world.place_of(key) != "c").collect();
        for other in ["a", "b", "g"] {
            world.network.cut("c", other);
        }
        sleep(SECOND / 2).await;
        world.network.heal("c", "d");
        world.network.heal("c", "e");
        sleep(20 * SECOND).await;
        push_to_all(&world.node("c"), &kept, 3).await;
        push_to_all(&world.node("a"), &kept, 2).await;
        world.network.heal_all();
        sleep(20 * SECOND).await;
        for key in &kept {
            let state = list(&world.node("a"), key).call(Command::Get).await;
            assert_eq!(
                state,
                Ok(vec![1, 2]),
                "later grants: {has_later_grants}, latency: {has_latency}, {key}"
            );
        }
    }
}

// Catches: a takeover that outranks only the younger of two missing owners, and so loses to the older one's return.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_majority_outranks_a_cut_off_owner_when_three_clusters_meet() {
    const MIDDLE: [&str; 3] = ["d", "e", "f"];
    const YOUNGEST: [&str; 2] = ["g", "h"];
    for (is_reversed, pause) in [(true, Duration::ZERO), (false, SECOND / 25)] {
        let (mut world, keys) = with_newcomers(&MIDDLE).await;
        for name in YOUNGEST {
            for other in CLUSTER.into_iter().chain(MIDDLE) {
                world.network.cut(name, other);
            }
            world.join(name).await;
            sleep(12 * SECOND).await;
        }
        let taken_over = keys_on(&world, "c", &keys);
        push_to_all(&world.node("d"), &taken_over, 7).await;
        let crashed = world.place_of(&taken_over[0]);
        push_to_all(&world.node("g"), &taken_over, 8).await;
        world.network.cut("c", "a");
        world.network.cut("c", "b");
        world.network.crash(crashed);
        sleep(SECOND).await;

        let middle: Vec<&str> = MIDDLE.into_iter().filter(|name| *name != crashed).collect();
        let mut links = Vec::new();
        for name in ["a", "b"] {
            links.extend(middle.iter().chain(&YOUNGEST).map(|other| (name, *other)));
        }
        for name in &middle {
            links.extend(YOUNGEST.map(|other| (*name, other)));
        }
        if is_reversed {
            links.reverse();
        }
        for (name, other) in links {
            world.network.heal(name, other);
            sleep(pause).await;
        }
        sleep(25 * SECOND).await;
        push_to_all(&world.node("a"), &taken_over, 2).await;
        world.network.heal_all();
        sleep(20 * SECOND).await;
        for key in &taken_over {
            let state = list(&world.node("a"), key).call(Command::Get).await.unwrap();
            assert_eq!(state.last(), Some(&2), "reversed: {is_reversed}, {key}");
        }
    }
}

// Catches: a healthy cluster that stops its actors, because it has met only the minority of a younger one.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_minority_of_a_younger_cluster_does_not_stop_the_older_one() {
    let mut world = World::new(config(PARTITIONS).require_majority(true), &CLUSTER).await;
    let keys = keys();
    push_to_all(&world.node("a"), &keys, 1).await;
    for other in CLUSTER {
        world.network.cut("d", other);
        world.network.cut("e", other);
    }
    world.join("d").await;
    world.join("e").await;
    sleep(5 * SECOND).await;
    world.network.crash("d");
    sleep(5 * SECOND).await;
    world.network.heal_all();
    sleep(10 * SECOND).await;
    for name in ["a", "e"] {
        assert!(world.node(name).health().majority.ok, "{name}");
        for key in &keys {
            assert_eq!(list(&world.node(name), key).call(Command::Get).await, Ok(vec![1]), "{key}");
        }
    }
}
