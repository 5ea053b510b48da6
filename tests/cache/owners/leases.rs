//! Owners whose links notice a break later than those of the other nodes, or never.

use muster_router::transport::link::LinkConfig;

use super::*;

fn links(ping_timeout: Duration, reconnect_grace: Duration) -> LinkConfig {
    LinkConfig { ping_timeout, reconnect_grace, ..LinkConfig::default() }
}

fn nats_defaults() -> LinkConfig {
    links(3 * SECOND, 5 * SECOND)
}

/// Returns a cluster in which the partitions of `a` end only when their release is cancelled.
async fn slow_to_release(links: LinkConfig) -> World {
    let network = Network::builder().link(links).build();
    let world = World::on(network, config().require_majority(true), &["a", "b", "c"]).await;
    assert!(!world.owned_by("a").is_empty());
    for partition in world.owned_by("a") {
        call(&world.node("a"), partition, "hang in release").await.unwrap();
    }
    sleep(3 * SECOND).await;
    world
}

fn assert_taken_over(world: &World) {
    assert_eq!(world.overlaps(), 0, "two owners");
    assert_eq!(world.owned_by("a"), [0; 0]);
    assert_eq!(world.owned_in_all(), 8);
}

// Catches: an owner that counts a member for as long as its session waits for a new connection.
#[tokio::test(start_paused = true)]
async fn an_owner_that_alone_sees_the_break_releases_before_the_takeover() {
    let world = slow_to_release(links(3 * SECOND, 10 * SECOND)).await;
    world.network.cut_seen_by("a", "b");
    world.network.cut_seen_by("a", "c");
    sleep(8 * SECOND).await;
    assert_taken_over(&world);
}

// Catches: an owner that relies on pings, and a takeover while the owner's lease still runs.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn an_owner_that_does_not_see_the_break_releases_before_the_takeover() {
    let without_pings = LinkConfig { ping_interval: None, ..links(60 * SECOND, 2 * SECOND) };
    for links in [without_pings, links(60 * SECOND, SECOND / 10)] {
        let world = slow_to_release(links).await;
        world.network.cut_seen_by("b", "a");
        world.network.cut_seen_by("c", "a");
        sleep(7 * SECOND).await;
        assert_taken_over(&world);
    }
}

// Catches: a lease that covers `ping_timeout` and `reconnect_grace`, but not one after the other.
#[tokio::test(start_paused = true)]
async fn an_owner_whose_connections_fall_silent_and_then_break_releases_before_the_takeover() {
    let world = slow_to_release(nats_defaults()).await;
    for other in ["b", "c"] {
        world.network.cut_one_way("a", other);
    }
    sleep(2 * SECOND).await;
    for other in ["b", "c"] {
        world.network.cut_seen_by("a", other);
    }
    sleep(6 * SECOND).await;
    assert_taken_over(&world);
}

// Catches: a takeover that overlooks the lease from a member that has since left.
#[tokio::test(start_paused = true)]
async fn a_lease_outlasts_the_member_that_renewed_it() {
    let network = Network::builder().link(links(60 * SECOND, 3 * SECOND)).build();
    let world = World::on(network, config().require_majority(true), &["a", "b", "c"]).await;
    for partition in world.owned_by("c") {
        call(&world.node("c"), partition, "hang in release").await.unwrap();
    }
    world.network.cut_seen_by("a", "c");
    sleep(5 * SECOND / 2).await;
    world.network.cut_seen_by("b", "c");
    world.node("b").shutdown().await;
    sleep(8 * SECOND).await;
    assert_eq!(world.overlaps(), 0, "two owners");
    assert_eq!(world.owned_by("a").len(), 8);
}

// Catches: a lease that is shorter than the restart of a NATS server.
#[tokio::test(start_paused = true)]
async fn an_outage_of_four_seconds_that_the_links_survive_moves_nothing() {
    let world = slow_to_release(nats_defaults()).await;
    let acquires = world.record.lock().acquires.len();
    world.isolate("a");
    world.isolate("b");
    sleep(4 * SECOND).await;
    world.network.heal_all();
    sleep(8 * SECOND).await;
    assert_eq!(world.record.lock().acquires.len(), acquires);
    assert_eq!(world.owned_in_all(), 8);
}

// Catches: a wait for the lease that begins when the crash is detected, instead of at the last renewal.
#[tokio::test(start_paused = true)]
async fn with_the_default_timeouts_a_takeover_follows_a_crash_by_six_seconds() {
    let mut world = slow_to_release(LinkConfig::default()).await;
    world.crash("a").await;
    sleep(6 * SECOND + SECOND / 4).await;
    assert_taken_over(&world);
}
