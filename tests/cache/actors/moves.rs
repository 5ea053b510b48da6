//! Actors that move, in planned changes and after faults.

use super::*;

// Catches: a partition that waits for its slowest actor, and an actor that waits for one which has stopped before it.
#[tokio::test(start_paused = true)]
async fn each_actor_moves_by_itself_and_may_call_others_as_it_stops() {
    let mut world = World::new(config(1), &["a"]).await;
    let a = world.node("a");
    list(&a, "room").call(Command::OnStop { takes: 6 * SECOND, calls: Some("lobby".into()) }).await.unwrap();
    list(&a, "room").call(Command::Push(5)).await.unwrap();
    list(&a, "lobby").call(Command::Push(0)).await.unwrap();
    list(&a, "unasked").call(Command::Grow(600_000)).await.unwrap();
    world.join("b").await;
    let b = world.node("b");
    crate::support::settle(&[a.clone(), b.clone()]).await;
    let meanwhile = async {
        sleep(SECOND).await;
        let began = Instant::now();
        assert_eq!(list(&b, "lobby").call(Command::Get).await, Ok(vec![0]));
        assert_eq!(began.elapsed(), Duration::ZERO);
        assert_eq!(world.starts("unasked"), [Start::Fresh, Start::Moved(())]);
        assert_eq!(list(&b, "room").call(Command::Get).await, Ok(vec![5]));
    };
    tokio::join!(leave(&a), meanwhile);
    assert_eq!(list(&b, "lobby").call(Command::Get).await, Ok(vec![0, 1]));
    assert_eq!(list(&b, "unasked").call(Command::Get).await.unwrap().len(), 600_000);
    let [first, second] = &world.lives("room")[..] else { panic!("{:?}", world.lives("room")) };
    assert!(first.stop == Some(StopReason::Moving) && first.token < second.token && world.overlaps() == 0);
}

// Catches: a message that reaches the next owner while the refusals of earlier ones are still on their way back.
#[tokio::test(start_paused = true)]
async fn no_message_overtakes_those_that_a_move_sends_back() {
    // Only the one of these callers that does not become the owner hears of the move before the refusals.
    // With a `hook_timeout`, the move sends the messages back while the actor is inside one.
    let configs = [config(1), config(1).hook_timeout(LIMIT)];
    for (config, nth_other) in configs.iter().flat_map(|config| [(config, 0), (config, 1)]) {
        let mut world = World::new(config.clone(), &["a", "b", "c"]).await;
        list(&world.node("a"), "room").call(Command::Get).await.unwrap();
        let owner = world.place_of("room");
        let caller = *world.nodes.keys().filter(|name| **name != owner).nth(nth_other).unwrap();
        let room = list(&world.node(caller), "room");
        room.send(Command::Sleep(SECOND)).await.unwrap();
        room.send(Command::Push(0)).await.unwrap();
        sleep(SECOND / 10).await;
        world.network.delay(owner, caller, SECOND / 5..SECOND / 4);
        let _keeps_running = world.nodes.remove(owner).unwrap().0;
        for number in 1..40 {
            sleep(SECOND / 50).await;
            room.send(Command::Push(number)).await.unwrap();
        }
        assert_eq!(room.call(Command::Get).await, Ok(Vec::from_iter(0..40)));
    }
}

#[tokio::test(start_paused = true)]
async fn messages_keep_their_order_through_a_rollout() {
    let mut world = World::new(config(2), &["a"]).await;
    let gateway = start(&world.network, "gateway").await;
    let _application = BusyApplication::in_virtual_time();
    let write = async |key: &str| {
        let room = list(&gateway, key);
        for number in (0..180).step_by(3) {
            room.send(Command::Sleep(SECOND / 25)).await.unwrap();
            room.send(Command::Push(number)).await.unwrap();
            if number % 30 == 0 {
                let (first, second) =
                    tokio::join!(room.call(Command::Push(number + 1)), room.call(Command::Push(number + 2)));
                assert_eq!(first.unwrap().len() + 1, second.unwrap().len());
            } else {
                room.send(Command::Push(number + 1)).await.unwrap();
                room.send(Command::Push(number + 2)).await.unwrap();
            }
            sleep(SECOND / 50).await;
        }
        room.call(Command::Get).await.unwrap()
    };
    let rollout = async {
        for (old, new) in [("a", "b"), ("b", "c"), ("c", "d")] {
            sleep(SECOND / 4).await;
            world.join(new).await;
            sleep(SECOND / 4).await;
            leave(&world.node(old)).await;
        }
    };
    for list in tokio::join!(join_all(["x", "y", "z"].map(write)), rollout).0 {
        assert_eq!(list, Vec::from_iter(0..180));
    }
    assert!(world.lives("x").len() >= 4 && world.overlaps() == 0);
}

#[tokio::test(start_paused = true)]
async fn a_short_split_keeps_the_state_and_after_a_crash_the_successor_is_told_once() {
    let world = World::new(config(1).idle_timeout(12 * SECOND), &["a", "b", "c"]).await;
    list(&world.node("a"), "room").call(Command::Push(1)).await.unwrap();
    let owner = world.place_of("room");
    let others: Vec<&str> = world.nodes.keys().copied().filter(|name| *name != owner).collect();
    let room = list(&world.node(others[0]), "room");
    for other in &others {
        world.network.cut(owner, other);
    }
    sleep(4 * SECOND).await;
    assert_eq!(world.lives("room")[0].stop, Some(StopReason::MajorityLost));
    world.network.heal_all();
    sleep(SECOND).await;
    assert_eq!(room.call(Command::Get).await, Ok(vec![1]));

    assert_eq!(world.place_of("room"), owner);
    world.network.crash(owner);
    world.node(owner).shutdown().await;
    sleep(SECOND).await;
    assert_eq!(room.call(Command::Get).await, Ok(vec![]));
    sleep(13 * SECOND).await;
    room.call(Command::Get).await.unwrap();
    assert_eq!(world.starts("room"), [Start::Fresh, Start::Moved(()), Start::Lost, Start::Fresh]);
    let tokens: Vec<u64> = world.lives("room").iter().map(|life| life.token).collect();
    assert!(tokens[0] < tokens[1] && tokens[1] < tokens[2] && world.overlaps() == 0, "{tokens:?}");
}

/// Returns a cluster in which `room` is stopping for 12 s on the first of the returned nodes, which has passed its
/// partition to the second.
async fn with_a_stopping_actor() -> (World, &'static str, &'static str) {
    let mut world = World::new(config(1), &["a", "b", "c", "d"]).await;
    let a = world.node("a");
    list(&a, "room").call(Command::OnStop { takes: 12 * SECOND, calls: None }).await.unwrap();
    list(&a, "room").call(Command::Push(1)).await.unwrap();
    list(&a, "other").call(Command::Get).await.unwrap();
    let holder = world.place_of("room");
    let (node, serving) = world.nodes.remove(holder).unwrap();
    drop(serving);
    sleep(SECOND).await;
    let unrelated =
        node.muster.serve_actors("unrelated", |_: Context<List>, _| async { Ok(State::default()) });
    world.nodes.insert(holder, (node, unrelated.unwrap()));
    let owner = world.place_of("other");
    (world, holder, owner)
}

// Catches: a key that waits for good, and a successor that starts while its predecessor's lease runs.
#[tokio::test(start_paused = true)]
async fn a_successor_outwaits_a_predecessor_whose_node_is_cut_off() {
    let (world, holder, owner) = with_a_stopping_actor().await;
    for other in world.nodes.keys().filter(|name| **name != holder) {
        world.network.cut_seen_by(other, holder);
    }
    let began = Instant::now();
    list(&world.node(owner), "room").call(Command::Get).await.unwrap();
    assert!(began.elapsed() < 8 * SECOND);
    assert_eq!((world.starts("room"), world.overlaps()), (vec![Start::Fresh, Start::Lost], 0));
}

// Catches: two actors of a key or a lost state, because the list of the stopping ones has crashed with its owner.
#[tokio::test(start_paused = true)]
async fn a_takeover_waits_for_the_actors_that_still_stop_on_a_third_node() {
    let (world, holder, owner) = with_a_stopping_actor().await;
    world.network.crash(owner);
    world.node(owner).shutdown().await;
    sleep(3 * SECOND).await;
    assert_eq!(list(&world.node(holder), "room").call(Command::Get).await, Ok(vec![1]));
    assert_eq!((world.starts("room"), world.overlaps()), (vec![Start::Fresh, Start::Partial(())], 0));
}

#[tokio::test(start_paused = true)]
async fn a_drain_reports_an_actor_that_does_not_stop_in_time() {
    let mut world = World::new(config(1).hook_timeout(SECOND), &["a"]).await;
    let a = world.node("a");
    list(&a, "room").call(Command::OnStop { takes: LIMIT, calls: None }).await.unwrap();
    world.nodes.get_mut("a").unwrap().1 =
        a.serve_actors("unrelated", |_: Context<List>, _| async { Ok(State::default()) }).unwrap();
    world.join("b").await;
    sleep(2 * SECOND).await;
    list(&world.node("b"), "room").call(Command::Get).await.unwrap();
    assert_eq!(world.starts("room"), [Start::Fresh, Start::Lost]);
    assert_eq!(a.drain(LIMIT).await.unwrap_err().lost_states, 1);
}

// Catches: a shutdown that times out and counts no lost state.
#[tokio::test(start_paused = true)]
async fn a_shutdown_counts_the_actors_that_it_cancels() {
    let mut world = World::new(config(1), &["a"]).await;
    let a = world.node("a");
    list(&a, "quick").call(Command::Get).await.unwrap();
    list(&a, "room").call(Command::OnStop { takes: LIMIT, calls: None }).await.unwrap();
    world.join("b").await;
    assert_eq!(a.graceful_shutdown(2 * SECOND).await.unwrap_err().lost_states, 1);
}
