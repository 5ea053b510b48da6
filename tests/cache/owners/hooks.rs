//! Hooks and handlers that are slow or fail, with the default options.

use muster_router::DrainTimeout;

use super::*;

/// How a node's code behaves. A test can change that while it runs.
#[derive(Clone, Copy, Default)]
struct Conduct {
    acquire_panics: bool,
    acquire_time: Duration,
    release_time: Duration,
}

/// A [`Log`] that has a conduct, and whose calls take the seconds in a payload such as `sleep 8`.
struct Slow(Log, Arc<Mutex<Conduct>>);

impl Service for Slow {
    type Partition = Owned;

    async fn acquire(&self, acquired: Acquired) -> Owned {
        let conduct = *self.1.lock();
        assert!(!conduct.acquire_panics, "as told");
        sleep(conduct.acquire_time).await;
        self.0.acquire(acquired).await
    }

    async fn handle(&self, owned: &mut Owned, call: Call) -> Bytes {
        let seconds = call.payload.strip_prefix(b"sleep ").map(|text| serde_json::from_slice(text).unwrap());
        let reply = self.0.handle(owned, call).await;
        sleep(Duration::from_secs(seconds.unwrap_or(0))).await;
        reply
    }

    async fn release(&self, owned: Owned) -> Bytes {
        let time = self.1.lock().release_time;
        sleep(time).await;
        self.0.release(owned).await
    }
}

impl World {
    async fn join_slow(&mut self, name: &'static str, conduct: &Arc<Mutex<Conduct>>) {
        let muster = start(&self.network, name).await;
        let service = Slow(Log(name.into(), self.record.clone()), conduct.clone());
        let serving = muster.serve_partitions(self.config.clone(), service).unwrap();
        self.nodes.insert(name, (muster, Some(serving)));
    }

    /// Returns nodes that share a conduct, and whose partitions each have a state of one byte.
    async fn slow(names: &[&'static str]) -> (Self, Arc<Mutex<Conduct>>) {
        Self::slow_with(config(), names).await
    }

    async fn slow_with(config: ServiceConfig, names: &[&'static str]) -> (Self, Arc<Mutex<Conduct>>) {
        let mut world = Self::new(config, &[]).await;
        let conduct = Arc::default();
        for name in names {
            world.join_slow(name, &conduct).await;
        }
        sleep(SECOND).await;
        for partition in 0..PARTITIONS {
            call(&world.node(names[0]), partition, "x").await.unwrap();
        }
        (world, conduct)
    }

    async fn assert_states_are_kept(&self, from: &str) {
        for partition in 0..PARTITIONS {
            assert_eq!(call(&self.node(from), partition, "").await, Ok(1), "partition {partition}");
        }
        assert_eq!((self.lost(), self.overlaps()), (vec![], 0));
    }

    fn partial(&self) -> usize {
        let record = self.record.lock();
        record.acquires.iter().filter(|acquired| matches!(acquired.state, Inherited::Partial(_))).count()
    }
}

fn conduct(conduct: Conduct) -> Arc<Mutex<Conduct>> {
    Arc::new(Mutex::new(conduct))
}

// Catches: states that a failed acquire drops, and partitions that stay on the node where it fails.
#[tokio::test(start_paused = true)]
async fn partitions_leave_a_node_whose_acquire_panics_and_return_once_it_works() {
    let (mut world, _) = World::slow(&["a"]).await;
    let broken = conduct(Conduct { acquire_panics: true, ..Conduct::default() });
    world.join_slow("b", &broken).await;
    for _ in 0..8 {
        sleep(SECOND).await;
        let began = Instant::now();
        world.assert_states_are_kept("a").await;
        assert!(began.elapsed() < SECOND && !world.node("b").health().started.ok);
    }
    broken.lock().acquire_panics = false;
    sleep(11 * SECOND).await;
    assert!(world.node("b").health().started.ok && world.owned_by("b").len() > 1);
    world.assert_states_are_kept("a").await;
}

// Catches: a state that is blamed for an outage, and one that is lost in the rollback of the only other node.
#[tokio::test(start_paused = true)]
async fn states_outlast_a_time_in_which_no_acquire_succeeds() {
    let (mut world, _) = World::slow(&["a"]).await;
    world.join_slow("b", &conduct(Conduct { acquire_panics: true, ..Conduct::default() })).await;
    let error = world.node("a").graceful_shutdown(13 * SECOND).await.unwrap_err();
    assert_eq!((error.lost_states, error.caches), (0, vec!["service logs".to_owned()]));
    world.join_slow("c", &Arc::default()).await;
    sleep(SECOND).await;
    world.node("b").graceful_shutdown(LIMIT).await.unwrap();
    world.assert_states_are_kept("c").await;
}

// Catches: a time limit that ends a hook while the drain still waits.
#[tokio::test(start_paused = true)]
async fn slow_hooks_lose_nothing_while_the_drain_has_time() {
    let (world, conduct) = World::slow(&["a", "b"]).await;
    *conduct.lock() = Conduct { acquire_time: 6 * SECOND, release_time: 32 * SECOND, ..Conduct::default() };
    let began = Instant::now();
    assert!(world.node("a").graceful_shutdown(40 * SECOND).await.unwrap().discarded_caches.is_empty());
    assert!(began.elapsed() >= 38 * SECOND, "the drain must wait for the acquires");
    world.assert_states_are_kept("b").await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_reports_each_state_that_it_does_not_hand_over_intact() {
    let (world, _) = World::slow(&["a", "b"]).await;
    let a = world.node("a");
    let [hung, panicking, unreleased, ..] = world.owned_by("a")[..] else { panic!("too few partitions") };
    call(&a, panicking, "panic in release").await.unwrap();
    call(&a, unreleased, "hang in release").await.unwrap();
    let stop = async {
        sleep(SECOND / 10).await;
        a.graceful_shutdown(10 * SECOND).await.unwrap_err()
    };
    let (cancelled, error) = tokio::join!(call(&a, hung, "sleep 100"), stop);
    assert!(matches!(cancelled, Err(CallError::Cancelled { .. })), "{cancelled:?}");
    let DrainTimeout { lost_states, caches, .. } = &error;
    assert_eq!((*lost_states, &caches[..]), (3, &["service logs".to_owned()][..]), "{error}");
    sleep(SECOND).await;
    assert_eq!((world.partial(), world.lost().len()), (1, 2));
    assert_eq!(metric(&world.node("b"), "muster_service_states_lost_total"), 3);
}

// Catches: a drain that succeeds before a state has gone round all nodes and is dropped.
#[tokio::test(start_paused = true)]
async fn a_drain_reports_a_state_that_no_node_can_acquire() {
    let (world, _) = World::slow(&["a", "b", "c"]).await;
    let victim = world.busiest();
    let node = world.node(victim);
    call(&node, world.owned_by(victim)[0], "panic in acquire").await.unwrap();
    let error = node.graceful_shutdown(LIMIT).await.unwrap_err();
    assert_eq!((error.lost_states, error.caches), (1, vec![]));
}

// Catches: a drain that succeeds although the only copies of its states have crashed with their next owner.
#[tokio::test(start_paused = true)]
async fn a_drain_reports_the_states_whose_next_owner_crashes_in_its_acquire() {
    let (mut world, conduct) = World::slow(&["a", "b", "c"]).await;
    let drainer = world.busiest();
    let node = world.node(drainer);
    let handed = world.owned_by(drainer);
    let next = *world.nodes.keys().find(|name| **name != drainer).unwrap();
    conduct.lock().acquire_time = 2 * SECOND;
    let crash = async {
        sleep(SECOND).await;
        world.crash(next).await;
    };
    let (result, ()) = tokio::join!(node.graceful_shutdown(LIMIT), crash);
    let lost = world.lost().iter().filter(|partition| handed.contains(partition)).count();
    assert!(lost > 0);
    assert_eq!(result.unwrap_err().lost_states, lost);
}

// Catches: a drain that succeeds because the heal has made its node drop the states.
#[tokio::test(start_paused = true)]
async fn a_drain_reports_the_states_that_a_takeover_has_passed_over() {
    let (world, _) = World::slow(&["a", "b", "c"]).await;
    let victim = world.busiest();
    let (node, owned) = (world.node(victim), world.owned_by(victim));
    world.isolate(victim);
    let heal = async {
        sleep(8 * SECOND).await;
        world.network.heal_all();
    };
    let (result, ()) = tokio::join!(node.graceful_shutdown(LIMIT), heal);
    assert_eq!((result.unwrap_err().lost_states, world.lost()), (owned.len(), owned));
}

// Catches: long calls that a join cancels, and a state that is passed on as intact after that.
#[tokio::test(start_paused = true)]
async fn a_join_waits_for_long_calls_and_marks_the_state_of_one_that_it_cancels() {
    for (hook_timeout, is_cancelled) in [(None, false), (Some(2 * SECOND), true)] {
        let mut world =
            World::new(hook_timeout.into_iter().fold(config(), ServiceConfig::hook_timeout), &[]).await;
        world.join_slow("a", &Arc::default()).await;
        let mut calls = JoinSet::new();
        for partition in 0..PARTITIONS {
            let a = world.node("a");
            calls.spawn(async move { call(&a, partition, "sleep 8").await });
        }
        sleep(SECOND).await;
        world.join_slow("b", &Arc::default()).await;
        let failed = calls.join_all().await.iter().filter(|result| result.is_err()).count();
        sleep(SECOND).await;
        let moved = world.owned_by("b").len();
        assert!(moved > 0);
        assert_eq!([failed, world.partial()], [if is_cancelled { moved } else { 0 }; 2]);
    }
}

// Catches: a state that a handler has changed halfway, and that is passed on as intact.
#[tokio::test(start_paused = true)]
async fn the_state_of_a_handler_that_has_panicked_is_passed_on_as_partial() {
    let (world, _) = World::slow(&["a", "b"]).await;
    let a = world.node("a");
    let partition = world.owned_by("a")[0];
    call(&a, partition, "panic in handle").await.unwrap_err();
    assert_eq!(call(&a, partition, "y").await, Ok(2));
    a.graceful_shutdown(LIMIT).await.unwrap();
    assert_eq!(call(&world.node("b"), partition, "").await, Ok(2));
    assert_eq!(world.partial(), 1);
}

// Catches: a release that is cancelled although the other side must still wait for this node's lease.
#[tokio::test(start_paused = true)]
async fn the_higher_name_of_two_keeps_its_states_through_a_crash_and_a_slow_release() {
    let (mut world, conduct) = World::slow_with(config().require_majority(false), &["a", "b"]).await;
    conduct.lock().release_time = 5 * SECOND / 2;
    let (of_a, of_b) = (world.owned_by("a"), world.owned_by("b"));
    world.crash("a").await;
    for partition in of_b {
        sleep(SECOND).await;
        assert_eq!(call(&world.node("b"), partition, "").await, Ok(1));
    }
    sleep(14 * SECOND).await;
    assert_eq!(world.lost(), of_a);
}

// Catches: a call that fails at once between two servers.
#[tokio::test(start_paused = true)]
async fn a_call_waits_while_the_only_server_restarts() {
    for crashes in [false, true] {
        let mut world = World::new(config(), &["a"]).await;
        let gateway = start(&world.network, "gateway").await;
        sleep(SECOND).await;
        match crashes {
            true => world.crash("a").await,
            false => drop(world.node("a").graceful_shutdown(LIMIT).await.unwrap()),
        }
        sleep(3 * SECOND).await;
        let not_served = Err(CallError::NotServed { service: "logs".into() });
        let result = gateway.call_owner("logs", 1, "", SECOND).await;
        assert!(result == not_served || (crashes && result == Err(CallError::NoOwner)), "{result:?}");
        let restart = async {
            sleep(2 * SECOND).await;
            world.record.lock().acquires.clear();
            world.join("a", Duration::ZERO).await;
        };
        assert_eq!(tokio::join!(call(&gateway, 0, "x"), restart).0, Ok(1));
    }
}
