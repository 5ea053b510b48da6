//! Serving nodes that lose a link for good, while others reach both ends.

use super::*;

/// Returns a cluster in which every partition has a state of one byte, and `a` has lost its link to `b`.
async fn broken(names: &[&'static str]) -> World {
    broken_with(config(), names).await
}

async fn broken_with(config: ServiceConfig, names: &[&'static str]) -> World {
    let world = World::new(config, names).await;
    for partition in 0..PARTITIONS {
        call(&world.node("a"), partition, "x").await.unwrap();
    }
    world.network.cut("a", "b");
    sleep(3 * SECOND).await;
    world
}

async fn leave(node: &Muster) {
    assert!(node.graceful_shutdown(2 * SECOND).await.unwrap().discarded_caches.is_empty());
}

async fn lengths(from: &Muster) -> Vec<usize> {
    let mut lengths = Vec::new();
    for partition in 0..PARTITIONS {
        lengths.push(call(from, partition, "").await.unwrap());
    }
    lengths
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn calls_a_join_drains_and_a_takeover_go_around_a_broken_link() {
    let mut world = broken(&["a", "b", "c", "d"]).await;
    world.network.cut("gateway", "a");
    let gateway = start(&world.network, "gateway").await;
    for from in [world.node("a"), world.node("b"), gateway] {
        assert_eq!(lengths(&from).await, [1; 8]);
    }
    world.network.cut("e", "a");
    world.join("e", Duration::ZERO).await;
    sleep(2 * SECOND).await;
    assert!(!world.owned_by("e").is_empty());
    for name in ["c", "b"] {
        leave(&world.node(name)).await;
    }
    assert_eq!((lengths(&world.node("e")).await, world.lost()), (vec![1; 8], vec![]));

    world.join("f", Duration::ZERO).await;
    sleep(2 * SECOND).await;
    let owned = world.owned_by("d");
    world.crash("d").await;
    sleep(7 * SECOND).await;
    assert!(!owned.is_empty());
    assert_eq!((world.lost(), world.owned_in_all(), world.overlaps()), (owned, 8, 0));
}

// Catches: states that stay on the side that loses its last route, and a takeover by both ends.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn only_one_end_continues_without_the_node_between_them() {
    for crashes in [false, true] {
        // The crash leaves no majority.
        let config = if crashes { config().require_majority(false) } else { config() };
        let mut world = broken_with(config, &["a", "b", "c"]).await;
        assert!(!world.owned_by("b").is_empty());
        match crashes {
            true => world.crash("c").await,
            false => leave(&world.node("c")).await,
        }
        sleep(14 * SECOND).await;
        assert_eq!((world.owned_by("a").len(), world.overlaps()), (8, 0));
        assert_eq!(world.lost().is_empty(), !crashes);
        assert_eq!(world.node("b").call_owner("logs", 1, "", SECOND).await, Err(CallError::NoOwner));
    }
}

// Catches: a claim that the relay's stop interrupts, so that its partition waits for the lease of the other end.
#[tokio::test(start_paused = true)]
async fn no_call_waits_after_the_node_between_two_ends_has_drained() {
    let world = broken(&["a", "b", "c"]).await;
    world.network.delay("b", "c", SECOND / 25..SECOND / 20);
    leave(&world.node("c")).await;
    let began = Instant::now();
    assert_eq!(lengths(&world.node("a")).await, [1; 8]);
    assert!(began.elapsed() < SECOND);
}

// Catches: a caller that keeps the drained node as its relay
#[tokio::test(start_paused = true)]
async fn a_caller_finds_another_relay_after_a_drain() {
    let world = World::new(config(), &["a", "b", "c"]).await;
    world.network.cut("gateway", "c");
    let gateway = start(&world.network, "gateway").await;
    assert_eq!(lengths(&gateway).await, [0; 8]);
    world.node("a").drain(2 * SECOND).await.unwrap();
    assert!(!world.owned_by("c").is_empty());
    assert_eq!(lengths(&gateway).await, [0; 8]);
}

// Catches: a drain that waits for a round in which it has no part, because the peer is only just adding it to its view
#[tokio::test(start_paused = true)]
async fn a_drain_finishes_if_one_of_two_broken_links_returns_as_it_begins() {
    let world = broken(&["a", "b", "c", "d"]).await;
    world.network.cut("a", "d");
    sleep(5 * SECOND).await;
    world.network.delay("a", "c", SECOND / 10..SECOND / 9);
    world.network.heal("a", "d");
    let d = world.node("d");
    while d.connected().len() < 3 {
        sleep(SECOND / 1000).await;
    }
    assert_eq!(d.drain(5 * SECOND).await, Ok(()));
}
