//! Nodes on which actors fail to start.

use super::*;

const KEYS: [&str; 8] = ["p", "q", "r", "s", "t", "u", "v", "w"];

/// Returns a cluster in which each of the `KEYS` has the state `[1]`.
async fn with_states(partitions: u32, names: &[&'static str]) -> World {
    let world = World::new(config(partitions), names).await;
    for key in KEYS {
        list(&world.node(names[0]), key).call(Command::Push(1)).await.unwrap();
    }
    world
}

async fn assert_states_are_kept(from: &Muster) {
    for key in KEYS {
        assert_eq!(list(from, key).call(Command::Get).await, Ok(vec![1]), "{key}");
    }
}

fn break_node(world: &World, name: &str) {
    world.nodes[name].0.is_broken.store(true, Ordering::Relaxed);
}

/// Calls 16 keys that have no actor yet, and returns the number of failures.
async fn start_keys(from: &Muster, prefix: &str) -> usize {
    let call = async |number| list(from, &format!("{prefix} {number}")).call(Command::Get).await;
    let results = join_all((0..16).map(call)).await;
    results.iter().filter(|result| result.is_err()).count()
}

// Catches: states and messages that are lost on a node where no actor can start.
#[tokio::test(start_paused = true)]
async fn actors_leave_a_new_node_on_which_none_starts() {
    let mut world = World::new(config(4), &["a"]).await;
    let a = world.node("a");
    for key in KEYS {
        list(&a, key).call(Command::Push(0)).await.unwrap();
    }
    let is_broken = world.join("b").await;
    is_broken.store(true, Ordering::Relaxed);
    for number in 1..8 {
        sleep(SECOND).await;
        for key in KEYS {
            assert_eq!(list(&a, key).call(Command::Push(number)).await, Ok(Vec::from_iter(0..=number)));
            list(&a, &format!("{key}{number}")).call(Command::Get).await.unwrap();
        }
        assert!(!world.node("b").health().started.ok);
    }
    is_broken.store(false, Ordering::Relaxed);
    sleep(11 * SECOND).await;
    assert!(world.node("b").health().started.ok && KEYS.iter().any(|key| world.place_of(key) == "b"));
    assert_eq!(list(&a, "p").call(Command::Get).await, Ok(Vec::from_iter(0..8)));
}

// Catches: a `started` check that fails for minutes after an outage, because no actor is there to show its end.
#[tokio::test(start_paused = true)]
async fn a_node_soon_takes_back_the_partitions_that_have_no_actors() {
    let mut world = World::new(config(16).idle_timeout(SECOND), &["a"]).await;
    let is_broken = world.join("b").await;
    is_broken.store(true, Ordering::Relaxed);
    sleep(SECOND).await;
    assert_eq!(start_keys(&world.node("a"), "new").await, 0);
    assert!(!world.node("b").health().started.ok);
    is_broken.store(false, Ordering::Relaxed);
    sleep(8 * SECOND).await;
    assert!(world.node("b").health().started.ok);
}

// Catches: a state that a failed start drops, on a node that has worked before.
#[tokio::test(start_paused = true)]
async fn a_moved_state_outlasts_an_outage_on_its_new_node() {
    let mut world = World::new(config(2), &["a"]).await;
    let is_broken = world.join("b").await;
    let b = world.node("b");
    sleep(SECOND).await;
    for key in KEYS {
        list(&b, key).call(Command::Push(1)).await.unwrap();
    }
    let moving = KEYS.into_iter().find(|key| world.place_of(key) == "a").unwrap();
    is_broken.store(true, Ordering::Relaxed);
    let a = world.node("a");
    let error = a.drain(12 * SECOND).await.unwrap_err();
    assert_eq!((error.lost_states, error.caches.len()), (0, 1));
    assert!(matches!(list(&b, moving).call(Command::Get).await, Err(ActorError::NotStarted { .. })));
    is_broken.store(false, Ordering::Relaxed);
    assert_states_are_kept(&b).await;
    leave(&a).await;
}

// Catches: keys that stay on a node whose database connection has broken since its first actor.
#[tokio::test(start_paused = true)]
async fn keys_leave_a_node_on_which_starts_have_begun_to_fail() {
    let world = with_states(4, &["a", "b"]).await;
    let a = world.node("a");
    break_node(&world, "b");
    assert!(start_keys(&a, "new").await > 0);
    sleep(5 * SECOND).await;
    assert_eq!(start_keys(&a, "new").await, 0);
    assert!(!world.node("b").health().started.ok);
    assert_states_are_kept(&a).await;
}

// Catches: moved states that wait on such a node, although another could run them.
#[tokio::test(start_paused = true)]
async fn a_drain_passes_over_a_node_on_which_starts_have_begun_to_fail() {
    let world = with_states(6, &["a", "b", "c"]).await;
    assert_eq!(start_keys(&world.node("a"), "new").await, 0);
    break_node(&world, "b");
    leave(&world.node("a")).await;
    let c = world.node("c");
    assert_states_are_kept(&c).await;
    assert_eq!(start_keys(&c, "new").await, 0);
    assert!(!world.node("b").health().started.ok);
}

// Catches: running actors that move although they could not start again, or although only one key is at fault.
#[tokio::test(start_paused = true)]
async fn neither_a_bad_key_nor_an_outage_of_all_nodes_moves_an_actor() {
    let world = with_states(2, &["a", "b"]).await;
    let a = world.node("a");
    for _ in 0..3 {
        list(&a, "bad").call(Command::Get).await.unwrap_err();
        sleep(3 * SECOND).await;
    }
    list(&a, "good").call(Command::Get).await.unwrap();
    assert_eq!(start_keys(&a, "good").await, 0);
    break_node(&world, "a");
    break_node(&world, "b");
    for _ in 0..3 {
        assert_eq!(start_keys(&a, "new").await, 16);
        sleep(3 * SECOND).await;
    }
    assert!(KEYS.iter().all(|key| world.lives(key).len() == 1));
    assert_states_are_kept(&a).await;
}

// Catches: a node that has recovered from an outage on all nodes, and still turns down the states of a broken one.
#[tokio::test(start_paused = true)]
async fn states_go_to_the_node_that_recovers_from_an_outage() {
    let world = with_states(6, &["a", "b", "c"]).await;
    let c = world.node("c");
    assert_eq!(start_keys(&c, "new").await, 0);
    break_node(&world, "b");
    break_node(&world, "c");
    let error = world.node("a").graceful_shutdown(6 * SECOND).await.unwrap_err();
    assert_eq!(error.lost_states, 0);
    world.nodes["c"].0.is_broken.store(false, Ordering::Relaxed);
    assert!(start_keys(&c, "new").await > 0);
    sleep(2 * SECOND).await;
    assert_eq!(start_keys(&c, "new").await, 0);
    assert_states_are_kept(&c).await;
}

// Catches: a state that keeps its key down, and its nodes' `started` checks failing, because no other actor starts.
#[tokio::test(start_paused = true)]
async fn a_state_with_which_no_node_can_start_is_dropped() {
    let mut world = World::new(config(1), &["a"]).await;
    let a = world.node("a");
    list(&a, "poisoned").call(Command::Push(1)).await.unwrap();
    list(&a, "other").call(Command::Push(1)).await.unwrap();
    world.join("b").await;
    world.join("c").await;
    assert_eq!(a.drain(5 * SECOND).await.unwrap_err().lost_states, 0);
    assert!(world.node("b").health().started.ok && world.node("c").health().started.ok);
    let error = a.graceful_shutdown(LIMIT).await.unwrap_err();
    assert_eq!((error.lost_states, error.caches), (1, vec![]));
    let b = world.node("b");
    assert_eq!(list(&b, "poisoned").call(Command::Get).await, Ok(vec![]));
    assert_eq!(world.starts("poisoned"), [Start::Fresh, Start::Lost, Start::Lost]);
    assert_eq!(list(&b, "other").call(Command::Get).await, Ok(vec![1]));
}

// Catches: one key that starts nowhere, and fails the drain of every node that its state passes through.
#[tokio::test(start_paused = true)]
async fn only_the_drain_that_stops_an_actor_waits_for_its_successor() {
    let mut world = with_states(1, &["a"]).await;
    world.join("b").await.store(true, Ordering::Relaxed);
    assert!(world.node("a").graceful_shutdown(2 * SECOND).await.is_err());
    let is_broken = world.join("c").await;
    is_broken.store(true, Ordering::Relaxed);
    sleep(SECOND).await;
    leave(&world.node("b")).await;
    is_broken.store(false, Ordering::Relaxed);
    assert_states_are_kept(&world.node("c")).await;
}

/// A release of [`List`] that cannot decode the states of the earlier one.
struct Incompatible;

impl Actor for Incompatible {
    type Message = Command;
    type Reply = Vec<u32>;
    type Error = String;
    type State = bool;
}

/// Starts a node whose actors reply with `[7]` if they were told of a loss, and otherwise with an empty list.
async fn join_incompatible(world: &World, name: &str) -> (Muster, Serving) {
    let muster = start(&world.network, name).await;
    let actor = async |mut context: Context<Incompatible>, start| {
        let list = if start == Start::Lost { vec![7] } else { vec![] };
        while let Event::Message(_, reply) = context.next().await {
            reply.send(Ok(list.clone()));
        }
        Ok(true)
    };
    let serving = muster.serve_actors(world.config.clone(), actor).unwrap();
    (muster, serving)
}

// Catches: states that a new release drops as soon as one new key has started on its node.
#[tokio::test(start_paused = true)]
async fn states_that_a_new_release_cannot_decode_survive_its_rollback() {
    let world = World::new(config(6), &["a", "c"]).await;
    let a = world.node("a");
    let (b, _serving) = join_incompatible(&world, "b").await;
    sleep(SECOND).await;
    let mut kept = Vec::new();
    for number in 0..24 {
        let key = format!("old {number}");
        if list(&a, &key).call(Command::Push(1)).await == Ok(vec![1]) {
            kept.push(key);
        }
    }
    assert!(metric(&b, "muster_service_actors") > 0);
    leave(&a).await;
    sleep(3 * SECOND).await;
    assert!(!b.health().started.ok);
    let unreadable_for_c = b.graceful_shutdown(LIMIT).await.unwrap_err().lost_states;
    assert_eq!(unreadable_for_c, 24 - kept.len());
    for key in &kept {
        assert_eq!(list(&world.node("c"), key).call(Command::Get).await, Ok(vec![1]), "{key}");
    }
}

// Catches: keys that stay down for good, and a state that is dropped without notice.
#[tokio::test(start_paused = true)]
async fn a_state_that_no_node_can_decode_is_dropped_and_its_actor_is_told() {
    let world = with_states(2, &["a"]).await;
    let (b, _on_b) = join_incompatible(&world, "b").await;
    let _c = join_incompatible(&world, "c").await;
    sleep(SECOND).await;
    assert_states_are_kept(&b).await;
    assert_eq!(world.node("a").graceful_shutdown(LIMIT).await.unwrap_err().lost_states, KEYS.len());
    for key in KEYS {
        assert_eq!(list(&b, key).call(Command::Get).await, Ok(vec![7]), "{key}");
    }
}
