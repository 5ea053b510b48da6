//! Actors whose saves never end, and which return their states when `Context::out_of_time` completes.

use super::jobs::with_successor;
use super::*;

// Catches: a warning that comes too late to keep the state, or long before the limit that applies.
#[tokio::test(start_paused = true)]
async fn an_actor_is_warned_shortly_before_its_time_to_stop_is_up() {
    let default = || ServiceConfig::new("documents");
    for (config, seconds) in [(default(), 27), (default().hook_timeout(10 * SECOND), 9)] {
        let (cluster, successor, (_owner, serving)) = with_successor(config, 1).await;
        cluster.database.lock().save_time = Duration::MAX;
        drop(serving);
        let began = Instant::now();
        sleep(SECOND).await;
        assert_eq!(document(&successor, 0).call(Command::Read).await, Ok(1));
        assert_eq!(began.elapsed().as_secs(), seconds);
    }
}

// Catches: a warning that overlooks the end of a shutdown, or its time beyond the 30 s.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn actors_are_warned_in_time_for_a_shutdown_to_hand_their_states_over() {
    for (timeout, seconds) in [(20, 18), (50, 45)] {
        let (cluster, successor, (owner, _serving)) =
            with_successor(ServiceConfig::new("documents"), 300).await;
        let _application = BusyApplication::in_virtual_time();
        cluster.database.lock().save_time = Duration::MAX;
        let began = Instant::now();
        owner.graceful_shutdown(timeout * SECOND).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), seconds);
        assert_eq!(call_all(&successor, 0..300, Command::Read).await, [(1, 300)].into());
    }
}

// Catches: a warning that keeps its time although the node is cut off during the stop.
#[tokio::test(start_paused = true)]
async fn a_stopping_actor_is_warned_sooner_once_its_node_is_cut_off() {
    let mut cluster = Cluster::with(|config| config.partitions(3), 20).await;
    cluster.database.lock().save_time = Duration::MAX;
    let (c, serving) = cluster.nodes.remove("c").unwrap();
    drop(serving);
    sleep(2 * SECOND).await;
    assert!(crate::support::metric(&c, "muster_service_actors") > 0);
    cluster.split(&["c"], &NODES);
    sleep(7 * SECOND).await;
    assert_eq!(crate::support::metric(&c, "muster_service_actors"), 0);
    cluster.database.lock().save_time = Duration::ZERO;
    cluster.heal().await;
    assert_eq!(cluster.edits(20).await, [(1, 20)].into());
}
