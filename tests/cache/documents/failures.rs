//! Actors that end early or fail to start, and releases that cannot read their states.

use muster_router::cache::PartitionId;

use super::*;
use crate::owners::load::Logged;

const KEYS: i64 = 300;

fn partitions_of(keys: impl Iterator<Item = i64>) -> usize {
    keys.map(|key| PartitionId::of(&key.into(), 64)).collect::<BTreeSet<_>>().len()
}

// Catches: a successor that has used up its state before its first event, and is run again.
#[tokio::test(start_paused = true)]
async fn an_actor_that_returns_before_its_first_event_ends_once() {
    let cluster = Cluster::with(|config| config.partitions(3), 20).await;
    let expired = cluster.keys_on("c");
    call_all(&cluster.node("a"), expired.clone(), Command::Expire).await;
    cluster.node("c").graceful_shutdown(5 * SECOND).await.unwrap();
    sleep(3 * SECOND).await;
    call_all(&cluster.node("a"), expired.clone(), Command::Read).await;
    for key in expired {
        assert_eq!(cluster.starts(key), [Start::Fresh, Start::Moved(()), Start::Fresh]);
    }
}

// Catches: a node that blames itself for keys which start nowhere.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn deleted_documents_fail_only_their_own_calls() {
    for (keys, deleted) in [(0, 1), (0, 20), (KEYS, 20)] {
        let cluster = Cluster::new(keys).await;
        for second in 0..100 {
            let call = async {
                let error = document(&cluster.node("a"), -1 - second % deleted).call(Command::Read).await;
                assert!(matches!(error, Err(ActorError::NotStarted { error: Some(_), .. })), "{error:?}");
            };
            let probe = async {
                for _ in 0..10 {
                    for name in NODES {
                        let started = cluster.node(name).health().started;
                        assert!(started.ok, "{name} at {second} s of {keys} and {deleted}: {started}");
                    }
                    sleep(SECOND / 10).await;
                }
            };
            tokio::join!(call, probe);
        }
        assert!(partitions_of((0..keys).filter(|key| cluster.starts(*key).len() > 1)) <= 1);
    }
}

// Catches: failed starts that move the running actors of a node on which they cannot save, a start without the database
// that passes for the end of the outage, and a second test while the saves of the first have yet to fail.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_node_without_its_database_moves_nothing_after_a_failed_stop() {
    let quick = SECOND / 4;
    for (must_save, opens_drafts, save_time) in
        [(true, false, quick), (true, true, quick), (false, false, quick), (true, false, 8 * SECOND)]
    {
        let cluster = Cluster::new(KEYS).await;
        let a = cluster.node("a");
        cluster.database.lock().must_save = must_save;
        cluster.database.lock().save_time = save_time;
        cluster.database.lock().unreachable_from.insert("c");
        for key in KEYS..KEYS + 400 {
            let new = document(&a, key);
            tokio::spawn(async move { new.call(Command::Read).await });
            if opens_drafts && key == KEYS + 160 {
                call_all(&a, DRAFTS, Command::Read).await;
            }
            sleep(SECOND / 20).await;
        }
        assert!(opens_drafts || !cluster.node("c").health().started.ok);
        cluster.database.lock().unreachable_from.clear();
        sleep(70 * SECOND).await;
        assert!(cluster.node("c").health().started.ok);
        cluster.edits(KEYS).await;
        let lost = (0..KEYS).filter(|key| cluster.starts(*key).contains(&Start::Lost));
        assert_eq!(partitions_of(lost), usize::from(must_save), "{opens_drafts}, {save_time:?}");
    }
}

// Catches: a drain that waits for a key which starts nowhere, and a timer that restarts that key for good.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_deleted_document_fails_no_drain_and_comes_to_rest() {
    let log = Logged::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
    let _logging = tracing::subscriber::set_default(subscriber);
    let cluster = Cluster::new(KEYS).await;
    let application = BusyApplication::in_virtual_time();
    let key = cluster.keys_on("c")[0];
    cluster.database.lock().deleted.insert(key);
    let began = Instant::now();
    cluster.node("c").graceful_shutdown(20 * SECOND).await.unwrap();
    assert!(began.elapsed() < 4 * SECOND, "{:?}", began.elapsed());
    drop(application);
    let text = String::from_utf8(log.0.lock().clone()).unwrap();
    assert!(text.lines().any(|line| line.contains("handed over") && line.contains(&format!("key={key}"))));

    sleep(300 * SECOND).await;
    let starts = cluster.starts(key).len();
    sleep(100 * SECOND).await;
    assert_eq!(cluster.starts(key).len(), starts);
    let error = document(&cluster.node("a"), key).call(Command::Read).await;
    assert!(matches!(error, Err(ActorError::NotStarted { error: Some(_), .. })), "{error:?}");
    cluster.database.lock().deleted.clear();
    assert_eq!(cluster.edits(KEYS).await, [(1, KEYS)].into());
}

// Catches: a drain that takes several such keys for an outage, or waits while they linger on one node after another.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn deleted_documents_fail_no_drain_in_any_cluster() {
    for (keys, deleted, more_nodes) in
        [(KEYS, 5, &[][..]), (1, 1, &[]), (KEYS, 1, &["d", "e", "f", "g", "h"])]
    {
        let mut cluster = Cluster::new(0).await;
        for name in more_nodes {
            cluster.join(name).await;
        }
        sleep(2 * SECOND).await;
        call_all(&cluster.node("a"), 0..keys, Command::Edit).await;
        let _application = BusyApplication::in_virtual_time();
        let owner = cluster.database.lock().starts[&0][0].0;
        let doomed = cluster.keys_on(owner).into_iter().take(deleted);
        cluster.database.lock().deleted.extend(doomed);
        let began = Instant::now();
        cluster.node(owner).graceful_shutdown(20 * SECOND).await.unwrap();
        println!("{deleted} of {keys}: {:?}", began.elapsed());
        assert!(began.elapsed() < 6 * SECOND, "{deleted} of {keys}: {:?}", began.elapsed());
    }
}

// Catches: a `started` check that passes while the states are moving, or between two tries.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_release_that_cannot_decode_the_states_never_passes_started() {
    struct Incompatible;

    impl Actor for Incompatible {
        type Message = ();
        type Reply = ();
        type Error = ();
        type State = bool;
    }

    for save_time in [3 * SECOND / 2, Duration::ZERO] {
        let cluster = Cluster::new(KEYS).await;
        cluster.database.lock().save_time = save_time;
        let _application = BusyApplication::in_virtual_time();
        let new = cluster.builder("d").start().await.unwrap();
        let _serving = new.serve_actors("documents", async |_: Context<Incompatible>, _| Ok(true)).unwrap();
        let began = Instant::now();
        while began.elapsed() < 75 * SECOND {
            assert!(!new.health().started.ok, "after {:?}", began.elapsed());
            sleep(5 * MILLI).await;
        }
        new.graceful_shutdown(20 * SECOND).await.unwrap();
        assert_eq!(cluster.edits(KEYS).await, [(1, KEYS)].into());
    }
}

// Catches: a state that goes from node to node for good, and keeps `started` failing.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_key_that_hangs_on_every_node_settles() {
    let mut cluster = Cluster::with(|config| config.partitions(8), 30).await;
    cluster.join("d").await;
    let e = cluster.join("e").await;
    sleep(2 * SECOND).await;
    let hung = cluster.keys_on("e")[0];
    cluster.database.lock().hung = Some(hung);
    e.graceful_shutdown(SECOND).await.unwrap_err();
    sleep(200 * SECOND).await;
    let other_starts =
        || (0..30).filter(|key| *key != hung).map(|key| cluster.starts(key).len()).sum::<usize>();
    let before = other_starts();
    for _ in 0..100 {
        assert!(["a", "b", "c", "d"].iter().all(|name| cluster.node(name).health().started.ok));
        sleep(SECOND).await;
    }
    assert_eq!(other_starts(), before);
}
