//! Actors that are inside a message when they must move.

use super::*;
use crate::support::metric;

const MINUTE: Duration = Duration::from_secs(60);

async fn send_all(from: &Muster, keys: impl IntoIterator<Item = i64>, command: Command) {
    for key in keys {
        document(from, key).send(command).await.unwrap();
    }
}

async fn until_started(node: &Muster) {
    while !node.health().started.ok {
        sleep(SECOND / 10).await;
    }
}

// Catches: a time to stop that runs out before the actor has been told to.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn long_jobs_outlast_a_rollout() {
    let mut cluster = Cluster::new(40).await;
    let _application = BusyApplication::in_virtual_time();
    send_all(&cluster.node("a"), 0..40, Command::Work(2 * MINUTE)).await;
    let began = Instant::now();
    until_started(&cluster.join("d").await).await;
    let waited = began.elapsed();
    cluster.node("c").graceful_shutdown(5 * MINUTE).await.unwrap();
    assert_eq!(cluster.edits(40).await, [(2, 40)].into());
    assert!((2 * MINUTE..2 * MINUTE + 5 * SECOND).contains(&waited), "{waited:?}");
}

// Catches: actors that a drain moves between the remaining nodes, and that get only the default limits there.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_actors_that_a_drain_moves_between_other_nodes_get_its_time() {
    for (save_time, job, timeout) in [(40, 0, 120), (0, 400, 600)] {
        let mut cluster = Cluster { connections: 1000, ..Cluster::empty(ServiceConfig::new("documents")) };
        for name in NODES {
            cluster.join(name).await;
        }
        sleep(2 * SECOND).await;
        call_all(&cluster.node("a"), 0..200, Command::Edit).await;
        let _application = BusyApplication::in_virtual_time();
        let on_a = cluster.keys_on("a");
        let on_b = cluster.keys_on("b");
        cluster.database.lock().save_time = save_time * SECOND;
        cluster.database.lock().must_save = true;
        send_all(&cluster.node("a"), 0..200, Command::Work(job * SECOND)).await;
        sleep(SECOND).await;

        cluster.node("c").graceful_shutdown(timeout * SECOND).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(cluster.edits(200).await, [(2, 200)].into());
        let mut staying = on_a.iter().chain(&on_b);
        assert!(staying.any(|key| cluster.starts(*key).len() > 1), "no actor has left a remaining node");
    }
}

// Catches: the time of a drain that still counts for the moves of a later join.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_join_after_a_drain_has_the_default_limits() {
    let mut cluster = Cluster::new(40).await;
    cluster.node("c").graceful_shutdown(10 * MINUTE).await.unwrap();
    sleep(SECOND).await;
    cluster.database.lock().save_time = Duration::MAX;
    cluster.database.lock().ignores_time = true;
    let began = Instant::now();
    until_started(&cluster.join("d").await).await;
    assert!((30 * SECOND..35 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
}

// Catches: a takeover that waits for a busy actor, because the list of the moving actors has crashed with its owner.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_job_delays_no_other_key_when_the_next_owner_crashes() {
    // The old node takes the partition over itself, or it is draining and a third node does.
    for is_draining in [false, true] {
        let mut cluster = Cluster::new(200).await;
        let _application = BusyApplication::in_virtual_time();
        cluster.join("d").await;
        sleep(2 * SECOND).await;
        let busy: Vec<i64> = cluster.keys_on("c").into_iter().step_by(2).collect();
        let others: Vec<i64> = (0..400).filter(|key| !busy.contains(key)).collect();
        send_all(&cluster.node("a"), busy.clone(), Command::Work(2 * MINUTE)).await;
        sleep(SECOND / 10).await;
        cluster.join("e").await;
        let c = cluster.node("c");
        let drain = is_draining.then(|| tokio::spawn(async move { c.drain(5 * MINUTE).await }));
        sleep(3 * SECOND).await;
        cluster.crash("e").await;

        sleep(10 * SECOND).await;
        let began = Instant::now();
        call_all(&cluster.node("a"), others, Command::Read).await;
        assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
        sleep(2 * MINUTE).await;
        assert_eq!(
            call_all(&cluster.node("a"), busy.clone(), Command::Read).await,
            [(2, busy.len() as i64)].into()
        );
        assert!(busy.iter().any(|key| cluster.starts(*key).last() == Some(&Start::Partial(()))));
        assert!(drain.is_none_or(|drain| drain.is_finished()));
    }
}

// Catches: the same, if that list needs several messages, and a page of it that is left out.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_takeover_learns_of_any_number_of_busy_actors() {
    let cluster = Cluster::new(0).await;
    let run = |mut context: Context<Document>, start: Start<Document>| async move {
        let mut document = match start {
            Start::Moved(document) | Start::Partial(document) => document,
            _ => Document::default(),
        };
        while let Event::Message(command, reply) = context.next().await {
            if let Command::Work(time) = command {
                sleep(time).await;
                document.edits += 1;
            }
            reply.send(Ok(document.edits));
        }
        Ok(document)
    };
    let config = ServiceConfig::new("long").partitions(1);
    let _guards = NODES.map(|name| cluster.node(name).serve_actors(config.clone(), run).unwrap());
    sleep(2 * SECOND).await;
    let actor = |node: &str, key: usize| cluster.node(node).actor::<Document>("long", format!("{key:04000}"));
    let hosts = |name: &&str| metric(&cluster.node(name), "muster_service_actors") > 0;
    for key in 0..200 {
        actor("a", key).send(Command::Work(MINUTE)).await.unwrap();
    }
    sleep(SECOND).await;
    let first = NODES.into_iter().find(hosts).unwrap();
    let draining = cluster.node(first);
    let drain = tokio::spawn(async move { draining.drain(5 * MINUTE).await });
    sleep(3 * SECOND).await;
    actor(first, 200).call(Command::Read).await.unwrap();
    let second = NODES.into_iter().filter(|name| *name != first).find(hosts).unwrap();
    cluster.crash(second).await;

    sleep(10 * SECOND).await;
    let began = Instant::now();
    assert_eq!(actor(first, 201).call(Command::Read).await, Ok(0));
    assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
    let readers = (0..200).map(|key| actor(first, key)).map(|actor| async move {
        sleep(25 * SECOND).await;
        actor.call(Command::Read).await
    });
    assert_eq!(futures_util::future::join_all(readers).await, vec![Ok(1); 200]);
    drain.abort();
}

// Catches: the same, if some of the moving actors are substitutes.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_job_delays_no_other_key_when_a_minoritys_next_owner_crashes() {
    let mut cluster = Cluster::empty(ServiceConfig::new("documents").partitions(12).require_majority(false));
    for name in NODES {
        cluster.join(name).await;
    }
    sleep(2 * SECOND).await;
    cluster.crash("b").await;
    cluster.crash("c").await;
    sleep(40 * SECOND).await;
    let a = cluster.node("a");
    call_all(&a, 0..100, Command::Edit).await;
    send_all(&a, 0..100, Command::Work(4 * MINUTE)).await;
    sleep(SECOND).await;
    cluster.join("d").await;
    cluster.join("e").await;
    sleep(20 * SECOND).await;
    cluster.crash("e").await;

    sleep(10 * SECOND).await;
    let began = Instant::now();
    call_all(&a, 100..200, Command::Read).await;
    assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
    sleep(4 * MINUTE).await;
    assert_eq!(call_all(&a, 0..100, Command::Read).await, [(2, 100)].into());
}

/// Starts a job on each of 60 documents of one node, and adds a node to which some of them should move.
async fn with_delayed_moves(job: Duration) -> (Cluster, Vec<i64>) {
    let mut cluster = Cluster::new(200).await;
    let busy: Vec<i64> = cluster.keys_on("c").into_iter().take(60).collect();
    send_all(&cluster.node("a"), busy.clone(), Command::Work(job)).await;
    sleep(SECOND / 10).await;
    let newcomer = cluster.join("d").await;
    sleep(10 * SECOND).await;
    assert!(!newcomer.health().started.ok, "no job delays a move");
    (cluster, busy)
}

// Catches: a job that is cancelled for a move that nobody wants any more, or that fails the checks of its own node or
// the drain of the newcomer.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_job_has_no_limit_once_its_partition_has_come_back() {
    for crashes in [true, false] {
        let (cluster, busy) = with_delayed_moves(7 * MINUTE).await;
        let _application = BusyApplication::in_virtual_time();
        if crashes {
            cluster.crash("d").await;
        } else {
            cluster.node("d").graceful_shutdown(20 * SECOND).await.unwrap();
        }
        sleep(10 * SECOND).await;
        assert!(cluster.node("c").health().started.ok);
        sleep(7 * MINUTE).await;
        assert_eq!(call_all(&cluster.node("a"), busy, Command::Read).await, [(2, 60)].into());
    }
}

// Catches: a later move that has no limit, or one that counts from the first move.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_limit_of_a_job_begins_anew_with_the_next_move() {
    let (mut cluster, _) = with_delayed_moves(60 * MINUTE).await;
    cluster.crash("d").await;
    sleep(2 * MINUTE).await;
    let began = Instant::now();
    let newcomer = cluster.join("d").await;
    sleep(5 * MINUTE - 5 * SECOND).await;
    assert!(!newcomer.health().started.ok);
    until_started(&newcomer).await;
    assert!(began.elapsed() < 5 * MINUTE + 10 * SECOND, "{:?}", began.elapsed());
}

/// Starts `keys` documents in one partition on one of two nodes. Returns the other node, and the owner with its guard.
pub(super) async fn with_successor(config: ServiceConfig, keys: i64) -> (Cluster, Muster, (Muster, Serving)) {
    let mut cluster = Cluster::empty(config.partitions(1));
    let a = cluster.join("a").await;
    cluster.join("b").await;
    sleep(2 * SECOND).await;
    call_all(&a, 0..keys, Command::Edit).await;
    let (owner, successor) = if cluster.keys_on("a").is_empty() { ("b", "a") } else { ("a", "b") };
    let owner = cluster.nodes.remove(owner).unwrap();
    let successor = cluster.node(successor);
    (cluster, successor, owner)
}

// Catches: jobs that hold the turns of the others, and actors that all save at once when their jobs end.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn an_actor_inside_a_message_takes_its_turn_afterwards() {
    let (cluster, successor, (_owner, serving)) = with_successor(ServiceConfig::new("documents"), 510).await;
    let _application = BusyApplication::in_virtual_time();
    // The pool needs 50 s for the actors that have jobs.
    cluster.database.lock().save_time = SECOND;
    cluster.database.lock().must_save = true;
    send_all(&successor, 0..500, Command::Work(40 * SECOND)).await;
    sleep(SECOND).await;
    drop(serving);
    sleep(3 * SECOND).await;
    assert_eq!(metric(&successor, "muster_service_actors"), 10);
    sleep(100 * SECOND).await;
    assert_eq!(metric(&successor, "muster_service_actors"), 510);
    assert_eq!(call_all(&successor, 0..510, Command::Read).await, [(1, 10), (2, 500)].into());
}

// Catches: an actor that refuses calls while it waits for a turn, although the holders of the turns may be its callers.
#[tokio::test(start_paused = true)]
async fn an_actor_that_has_missed_its_turn_serves_until_the_next() {
    let (cluster, successor, (_owner, serving)) = with_successor(ServiceConfig::new("documents"), 100).await;
    cluster.database.lock().save_time = 4 * SECOND;
    send_all(&successor, [0], Command::Work(2 * SECOND)).await;
    sleep(SECOND / 10).await;
    drop(serving);
    sleep(2 * SECOND).await;
    assert!(time_of(&successor, 0, Command::Read).await < SECOND / 10);
}

// Catches: a second long job that an actor takes for lack of a turn, and that outlasts the drain.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_drain_lets_no_actor_take_another_long_job() {
    let cluster = Cluster::with(|config| config.partitions(3), 1500).await;
    cluster.database.lock().save_time = 10 * MILLI;
    let busy: Vec<i64> = cluster.keys_on("c").into_iter().take(100).collect();
    for _ in 0..2 {
        send_all(&cluster.node("a"), busy.clone(), Command::Work(11 * SECOND)).await;
    }
    sleep(SECOND / 10).await;
    cluster.node("c").graceful_shutdown(20 * SECOND).await.unwrap();
    assert_eq!(call_all(&cluster.node("a"), busy, Command::Read).await, [(3, 100)].into());
}

// Catches: a hung actor that holds its key back for good, and a `hook_timeout` that no longer counts from the turn.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn each_phase_of_a_stop_has_its_limit() {
    let default = || ServiceConfig::new("documents");
    let cases = [
        (default(), Command::Hang, 300),
        (default(), Command::Work(20 * SECOND), 50),
        (default().hook_timeout(8 * SECOND), Command::Hang, 8),
        (default().hook_timeout(8 * SECOND), Command::Work(5 * SECOND), 8),
    ];
    for (config, command, seconds) in cases {
        let (cluster, successor, (_owner, serving)) = with_successor(config, 1).await;
        cluster.database.lock().save_time = Duration::MAX;
        cluster.database.lock().ignores_time = true;
        send_all(&successor, [0], command).await;
        sleep(SECOND / 10).await;
        drop(serving);
        let began = Instant::now();
        sleep(SECOND).await;
        let reply = document(&successor, 0).timeout(10 * MINUTE).call(Command::Read).await;
        assert_eq!((reply, began.elapsed().as_secs_f64().round()), (Ok(0), seconds.into()), "{command:?}");
    }
}
