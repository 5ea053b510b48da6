//! A node whose dials are refused although its peers run, as behind a stopped proxy.

use super::*;

// Catches: a node that takes its peers for dead, and claims every partition beside them
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_refused_node_that_begins_to_serve_owns_nothing() {
    let world = World::new(config().require_majority(true), &["a", "b"]).await;
    let c = start(&world.network, "c").await;
    sleep(SECOND).await;
    world.network.refuse_between(&["a", "b"], &["c"]);
    sleep(5 * SECOND).await;
    let _serving = c.serve_partitions(world.config.clone(), Log("c".into(), world.record.clone())).unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(world.owned_by("c"), [0u32; 0]);

    world.network.heal_all();
    sleep(20 * SECOND).await;
    assert!(!world.owned_by("c").is_empty());
    assert_eq!(world.record.lock().overlaps, 0);
}
