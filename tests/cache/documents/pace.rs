//! Moves of more actors than the database can save within their time limit.

use super::jobs::with_successor;
use super::*;

/// A node needs 167 s to save all its documents.
const KEYS: i64 = if cfg!(debug_assertions) { 10_000 } else { 100_000 };
const SAVE_TIME: Duration = Duration::from_millis(5_000_000 / KEYS as u64);

/// Edits one document after another, three times at once, until `is_done`. Returns the longest wait and the number of
/// edited documents.
async fn edit_until(from: &Muster, keys: i64, is_done: impl Fn() -> bool) -> (Duration, i64) {
    let mut editors = JoinSet::new();
    let mut edited = 0;
    while !is_done() {
        assert!(edited < keys, "the move has not ended");
        let actor = document(from, edited);
        editors.spawn(async move {
            let began = Instant::now();
            let edit = || actor.call(Command::Edit);
            assert_eq!(tokio::join!(edit(), edit(), edit()), (Ok(2), Ok(3), Ok(4)));
            began.elapsed()
        });
        edited += 1;
        sleep(SECOND / 5).await;
    }
    (editors.join_all().await.into_iter().max().unwrap(), edited)
}

// Catches: actors whose time to stop or to start runs out in the queue of a connection pool.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_join_goes_at_the_pace_of_the_database() {
    // With four partitions, even a single one takes longer than the time limit.
    for (partitions, load_time) in [(64, SAVE_TIME), (4, Duration::ZERO)] {
        let mut cluster = Cluster::with(|config| config.partitions(partitions), KEYS).await;
        cluster.database.lock().save_time = SAVE_TIME;
        cluster.database.lock().load_time = load_time;
        let _application = BusyApplication::in_virtual_time();
        let d = cluster.join("d").await;
        let (longest, edited) = edit_until(&cluster.node("a"), KEYS, || d.health().started.ok).await;
        assert_eq!(cluster.edits(KEYS).await, [(1, KEYS - edited), (4, edited)].into());
        assert!(longest < 30 * SAVE_TIME, "{longest:?}");
        assert!(cluster.keys_on("d").len() as i64 > KEYS / 5);
        assert!((0..KEYS).all(|key| cluster.starts(key).len() <= 2), "a start has timed out");
    }
}

// Catches: a heal that stops all actors at once, or holds calls back until those of either side have stopped.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_heal_goes_at_the_pace_of_the_database() {
    let cluster = Cluster::lenient(1500).await;
    let a = cluster.node("a");
    cluster.split(&["c"], &NODES);
    sleep(20 * SECOND).await;
    call_all(&a, 1500..2000, Command::Edit).await;
    call_all(&cluster.node("c"), 1500..2000, Command::Read).await;
    cluster.database.lock().save_time = SECOND / 2;
    cluster.network.heal_all();
    let healed = Instant::now();
    let new_keys = async {
        sleep(2 * SECOND).await;
        call_all(&a, 2000..2200, Command::Read).await;
        assert!(healed.elapsed() < 3 * SECOND);
    };
    let ((longest, edited), ()) =
        tokio::join!(edit_until(&a, 2000, || healed.elapsed() > 60 * SECOND), new_keys);
    assert_eq!(cluster.edits(2000).await, [(1, 2000 - edited), (4, edited)].into());
    assert!(longest < 5 * SECOND, "{longest:?}");
}

/// Serves actors that take `stop_time` to stop, however many stop at once. Returns the reasons that they were given.
async fn serve_unpooled(
    cluster: &Cluster,
    stop_time: Duration,
) -> (Arc<Mutex<Vec<StopReason>>>, Vec<Serving>) {
    let reasons = Arc::new(Mutex::new(Vec::new()));
    let shared = reasons.clone();
    let run = move |mut context: Context<Document>, _| {
        let reasons = shared.clone();
        async move {
            loop {
                if let Event::Stop(reason) = context.next().await {
                    reasons.lock().push(reason);
                    sleep(stop_time).await;
                    return Ok(Document::default());
                }
            }
        }
    };
    let config = ServiceConfig::new("unpooled").partitions(3);
    let guards = NODES.map(|name| cluster.node(name).serve_actors(config.clone(), run.clone()).unwrap());
    sleep(SECOND).await;
    for key in 0..1500 {
        cluster.node("a").actor::<Document>("unpooled", key).send(Command::Read).await.unwrap();
    }
    sleep(SECOND).await;
    (reasons, guards.into())
}

// Catches: turns that make a drain miss its timeout.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_drain_stops_as_many_actors_as_its_time_requires() {
    let cluster = Cluster::new(0).await;
    let (reasons, _guards) = serve_unpooled(&cluster, 17 * SECOND).await;
    let _application = BusyApplication::in_virtual_time();
    cluster.node("c").graceful_shutdown(20 * SECOND).await.unwrap();
    assert!(reasons.lock().len() > 400);
}

/// Shuts one of `nodes` nodes, which share their `connections`, down within 20 s. Returns the longest wait of a call to
/// one of its documents meanwhile.
async fn longest_wait_in_drain(
    nodes: usize,
    keys: i64,
    connections: usize,
    save_time: Duration,
    load_time: Duration,
) -> Duration {
    let shared_pool = Some(Arc::new(Semaphore::new(connections)));
    let mut cluster = Cluster { shared_pool, ..Cluster::empty(ServiceConfig::new("documents")) };
    let a = cluster.join("a").await;
    let b = cluster.join("b").await;
    for name in &["c", "d", "e"][..nodes - 2] {
        cluster.join(name).await;
    }
    sleep(2 * SECOND).await;
    call_all(&a, 0..keys, Command::Edit).await;
    cluster.database.lock().save_time = save_time;
    cluster.database.lock().load_time = load_time;
    let _application = BusyApplication::in_virtual_time();
    let moving = cluster.keys_on("b");
    let mut calls = JoinSet::new();
    let call = async {
        for key in moving.iter().copied().cycle() {
            let a = a.clone();
            calls.spawn(async move { time_of(&a, key, Command::Read).await });
            sleep(5 * MILLI).await;
        }
    };
    tokio::select! {
        biased;
        drained = b.graceful_shutdown(20 * SECOND) => drop(drained.unwrap()),
        () = call => {}
    }
    assert_eq!(cluster.edits(keys).await, [(1, keys)].into());
    calls.join_all().await.into_iter().max().unwrap()
}

// Catches: a drain that adds turns before the first saves or loads can have ended.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_drain_with_time_to_spare_adds_no_turns() {
    for (save_time, load_time) in [(200 * MILLI, Duration::ZERO), (Duration::ZERO, 200 * MILLI)] {
        let longest = longest_wait_in_drain(2, 2000, 20, save_time, load_time).await;
        println!("{longest:?}");
        assert!(longest < 1600 * MILLI, "{longest:?}");
    }
}

// Catches: a drain that goes on adding turns because it began slowly, while the moves between the other nodes took
// their share of the pool.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_drain_that_shares_the_database_with_other_moves_adds_few_turns() {
    for nodes in [4, 5] {
        let longest = longest_wait_in_drain(nodes, 800 * nodes as i64, 20, 200 * MILLI, Duration::ZERO).await;
        assert!(longest < 3 * SECOND, "{nodes} nodes: {longest:?}");
    }
}

// Catches: a drain that adds turns again before the last ones can have had an effect.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_drain_that_needs_more_turns_adds_few() {
    let longest = longest_wait_in_drain(2, 10_000, 100, 200 * MILLI, Duration::ZERO).await;
    assert!(longest < 1600 * MILLI, "{longest:?}");
}

// Catches: a drain whose pace is set by round trips although its actors save nothing, and more turns for those that save.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_drain_adds_turns_for_actors_that_stop_at_once() {
    for (save_time, expected) in [(Duration::ZERO, SECOND..3 * SECOND), (15 * MILLI, 3 * SECOND..9 * SECOND)]
    {
        let (cluster, _, (owner, _serving)) = with_successor(ServiceConfig::new("documents"), 1500).await;
        cluster.database.lock().save_time = save_time;
        cluster.network.rule("*", "*", Fault::Delay(35 * MILLI..36 * MILLI));
        let began = Instant::now();
        owner.graceful_shutdown(60 * SECOND).await.unwrap();
        assert!(expected.contains(&began.elapsed()), "{save_time:?}: {:?}", began.elapsed());
    }
}

// Catches: a drain that waits for a round of turns which takes most of its time.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_drain_adds_turns_before_slow_saves_have_ended() {
    let longest = longest_wait_in_drain(2, 2000, 2000, 12 * SECOND, Duration::ZERO).await;
    assert!(longest < 13 * SECOND, "{longest:?}");
}

// Catches: actors that still wait for their turns when the majority takes over.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_node_that_is_cut_off_stops_all_its_actors_at_once() {
    let cluster = Cluster::new(0).await;
    let (reasons, mut guards) = serve_unpooled(&cluster, 20 * SECOND).await;
    drop(guards.pop());
    sleep(SECOND).await;
    assert!(reasons.lock().len() < 200);
    cluster.split(&["c"], &NODES);
    sleep(6 * SECOND).await;
    assert_eq!(crate::support::metric(&cluster.node("c"), "muster_service_actors"), 0);
    assert!(reasons.lock().iter().filter(|reason| **reason == StopReason::MajorityLost).count() > 300);
}

// Catches: a call that is passed on to the actor which has just sent it back, and is taken for a duplicate there.
#[tokio::test(start_paused = true)]
async fn a_call_that_a_turn_sends_back_reaches_the_successor() {
    // With a `hook_timeout`, the turn begins while the actor is inside a message.
    let mut cluster = Cluster::with(|config| config.partitions(1).hook_timeout(30 * SECOND), 70).await;
    let owner = NODES.into_iter().find(|name| !cluster.keys_on(name).is_empty()).unwrap();
    let (node, guard) = cluster.nodes.remove(owner).unwrap();
    cluster.database.lock().save_time = SECOND / 4;
    let first = document(&node, 0);
    let resign = async {
        sleep(10 * MILLI).await;
        drop(guard);
    };
    assert_eq!(
        tokio::join!(first.call(Command::Save), first.call(Command::Edit), resign),
        (Ok(1), Ok(2), ())
    );
}
