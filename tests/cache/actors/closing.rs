//! The shutdown of the last nodes that serve a kind of actor.

use super::*;

// Catches: a last node whose actors wait for each other's successors, which never come.
#[tokio::test(start_paused = true)]
async fn actors_call_each_other_as_the_last_node_shuts_down() {
    let world = World::new(config(2), &["a"]).await;
    let a = world.node("a");
    list(&a, "lobby").call(Command::Get).await.unwrap();
    for (room, takes) in [("x", 0), ("y", 1), ("z", 2)] {
        list(&a, room)
            .call(Command::OnStop { takes: takes * SECOND, calls: Some("lobby".into()) })
            .await
            .unwrap();
    }
    let began = Instant::now();
    let from_outside = async {
        sleep(SECOND / 2).await;
        list(&a, "lobby").call(Command::Get).await.unwrap_err()
    };
    let (report, refused) = tokio::join!(a.graceful_shutdown(LIMIT), from_outside);
    assert_eq!(report.unwrap().discarded_caches, ["service lists"]);
    assert!(began.elapsed() < 3 * SECOND && !refused.may_have_run());
    assert!(world.record.lock().lives.iter().all(|life| life.stop == Some(StopReason::Shutdown)));
    assert_eq!(world.starts("lobby").last(), Some(&Start::Moved(())));
}

// Catches: a stopping actor whose call waits for an owner, because the partition has been released for a node that then
// began to drain too, or because the owner admits only its own node's calls.
#[tokio::test(start_paused = true)]
async fn actors_call_each_other_as_all_nodes_shut_down() {
    const ROOMS: u32 = 6;
    for apart_ms in [0_u64, 10, 300] {
        let world = World::new(config(6), &["a", "b", "c"]).await;
        for room in 0..ROOMS {
            let on_stop = Command::OnStop { takes: room * SECOND / 10, calls: Some(format!("lobby {room}")) };
            list(&world.node("a"), &format!("room {room}")).call(on_stop).await.unwrap();
        }
        let began = Instant::now();
        let shut_down = async |(turn, name): (u64, &str)| {
            sleep(Duration::from_millis(turn * apart_ms)).await;
            world.node(name).graceful_shutdown(LIMIT).await
        };
        for result in join_all((0..).zip(["a", "b", "c"]).map(shut_down)).await {
            assert!(result.is_ok(), "{apart_ms} ms apart: {result:?}");
        }
        assert!(began.elapsed() < 4 * SECOND && world.overlaps() == 0, "{apart_ms} ms apart");
        for room in 0..ROOMS {
            let last = world.lives(&format!("room {room}")).pop().unwrap();
            assert_eq!(last.stop, Some(StopReason::Shutdown), "{apart_ms} ms apart");
            assert!(!world.lives(&format!("lobby {room}")).is_empty());
        }
    }
}

// Catches: a stopping actor that spends the drain's time on a call to a crashed node's key, and so never saves.
#[tokio::test(start_paused = true)]
async fn a_stopping_actor_does_not_wait_for_a_key_whose_owner_has_crashed() {
    let world = World::new(config(3), &["a", "b", "c"]).await;
    let keys = ["p", "q", "r", "s", "t", "u", "v", "w"];
    for key in keys {
        list(&world.node("a"), key).call(Command::Get).await.unwrap();
    }
    let crashing = world.place_of("p");
    let room = keys.into_iter().find(|key| world.place_of(key) != crashing).unwrap();
    let on_stop = Command::OnStop { takes: Duration::ZERO, calls: Some("p".into()) };
    list(&world.node("a"), room).call(on_stop).await.unwrap();
    world.network.crash(crashing);
    world.node(crashing).shutdown().await;
    sleep(3 * SECOND).await;
    let others = world.nodes.keys().filter(|name| **name != crashing);
    let shutdowns = join_all(others.map(async |name| world.node(name).graceful_shutdown(LIMIT).await));
    let has_ended = async {
        sleep(3 * SECOND).await;
        world.lives(room).iter().all(|life| life.has_ended)
    };
    assert!(tokio::join!(shutdowns, has_ended).1);
}

// Catches: partitions that wait for each other, or for the slowest actor, although a successor has come.
#[tokio::test(start_paused = true)]
async fn a_node_that_joins_during_the_last_shutdown_takes_over_at_once() {
    let mut world = World::new(config(8), &["a"]).await;
    let a = world.node("a");
    list(&a, "room").call(Command::OnStop { takes: 3 * SECOND, calls: None }).await.unwrap();
    list(&a, "lobby").call(Command::Push(1)).await.unwrap();
    let began = Instant::now();
    let restart = async {
        sleep(SECOND).await;
        world.join("b").await;
        assert_eq!(list(&world.node("b"), "lobby").call(Command::Get).await, Ok(vec![1]));
        assert!(began.elapsed() < 2 * SECOND);
    };
    tokio::join!(leave(&a), restart);
    assert!(began.elapsed() < 4 * SECOND);
}

// Catches: a count that includes the actors which have stopped in time.
#[tokio::test(start_paused = true)]
async fn a_last_shutdown_that_times_out_counts_only_the_actors_that_it_cancels() {
    let world = World::new(config(1), &["a"]).await;
    let a = world.node("a");
    list(&a, "quick").call(Command::Get).await.unwrap();
    list(&a, "room").call(Command::OnStop { takes: LIMIT, calls: None }).await.unwrap();
    assert_eq!(a.graceful_shutdown(2 * SECOND).await.unwrap_err().lost_states, 1);
}
