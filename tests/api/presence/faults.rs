//! Presence on the real driver under crashes, splits, frozen nodes and restarts.

use muster_router::transport::Lane;
use muster_router::transport::link::LinkConfig;
use tokio::time::Instant;

use super::*;
use crate::support::{node_id, random_below, scaled, settle};

/// Longer than every link timeout, and than the delay before watchers bypass the directories.
pub(super) const DETECTION: Duration = Duration::from_secs(20);

/// Enough groups for every node to be the directory of some.
pub(super) fn rooms() -> impl Iterator<Item = String> + Clone {
    (0..12).map(|room| format!("room{room}"))
}

pub(super) async fn track_in_all(muster: &Muster, key: &str) -> Vec<Tracked> {
    futures_util::future::join_all(rooms().map(async |room| muster.track(room, key, "").await.unwrap())).await
}

async fn watch_all(muster: &Muster) -> Vec<Roster> {
    futures_util::future::join_all(rooms().map(async |room| Roster::of(muster, &room).await)).await
}

#[track_caller]
fn assert_keys(rosters: &mut [Roster], keys: &[&str]) {
    rosters.iter_mut().for_each(|roster| assert_eq!(roster.keys(), keys));
}

pub(super) fn network_with_pings(seed: u64) -> Network {
    Network::builder().link(LinkConfig::default()).seed(seed).build()
}

// Catches: ghosts of a crashed node, also after its name is back, and entries that stay away after a split.
#[tokio::test(start_paused = true)]
async fn entries_vanish_with_their_node_and_return_after_a_split() {
    let network = network_with_pings(1);
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let _guards = (track_in_all(&a, "ada").await, track_in_all(&b, "bob").await);
    let mut rosters = watch_all(&c).await;
    let before = rosters[0].entries.clone();
    network.cut("a", "b");
    network.cut("a", "c");
    advance_time(DETECTION).await;
    assert_keys(&mut rosters, &["bob"]);
    network.heal_all();
    advance_time(DETECTION).await;
    assert_keys(&mut rosters, &["ada", "bob"]);
    assert_eq!(rosters[0].entries, before, "the ids are the same");

    network.crash("b");
    let b = start(&network, "b").await;
    let _new = track_in_all(&b, "bea").await;
    advance_time(DETECTION).await;
    assert_keys(&mut rosters, &["ada", "bea"]);
}

// Catches: an owner and a watcher that never meet because their nodes choose different directories.
#[tokio::test(start_paused = true)]
async fn connected_nodes_see_each_other_while_another_pair_is_cut() {
    let network = network_with_pings(1);
    let [a, _b, c] = cluster(&network, ["a", "b", "c"]).await;
    let mut rosters = watch_all(&c).await;
    network.cut("a", "b");
    advance_time(DETECTION).await;
    let _ada = track_in_all(&a, "ada").await;
    advance_time(MOMENT).await;
    assert_keys(&mut rosters, &["ada"]);
}

// Catches: a result that looks complete on a node that cannot reach an owner, and a name that outlasts the cut.
#[tokio::test(start_paused = true)]
async fn results_name_a_node_that_only_a_peer_reaches() {
    let network = network_with_pings(1);
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let _ada = track_in_all(&a, "ada").await;
    let check = async |muster: &Muster, missing: &[&str]| {
        let missing: Vec<_> = missing.iter().map(|name| node_id(name)).collect();
        for room in rooms().map(|room| muster.presence(room)) {
            assert_eq!(room.list().await.unwrap().missing, missing);
            assert_eq!(room.count().await.unwrap().missing, missing);
            assert_eq!(room.get("ada").await.unwrap().missing, missing);
            assert_eq!(room.count_entries().await.unwrap().missing, missing);
        }
        assert_eq!(muster.groups(None).await.unwrap().missing, missing);
    };
    network.cut("a", "c");
    advance_time(DETECTION * 2).await;
    check(&c, &["a"]).await;
    check(&b, &[]).await;
    network.heal_all();
    advance_time(DETECTION).await;
    check(&c, &[]).await;
}

// Catches: a list that hangs on a frozen owner or directory, or that hides the failure.
#[tokio::test(start_paused = true)]
async fn a_list_names_a_frozen_node() {
    for room in rooms() {
        let network = network_with_pings(1);
        let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
        let _guards = (a.track(&room, "ada", "").await.unwrap(), b.track(&room, "bob", "").await.unwrap());
        network.freeze("b");
        let began = Instant::now();
        let room = c.presence(&room);
        let (list, count) = tokio::try_join!(room.list(), room.count_entries()).unwrap();
        assert_eq!((count.entries, &count.missing), (1, &list.missing));
        assert_eq!((list.keys(), &list.missing[..]), (vec!["ada"], &[node_id("b")][..]));
        assert!(began.elapsed() < Duration::from_secs(1), "a suspect node is not waited for");
    }
}

// Catches: a wait without a timeout for a node whose link looks healthy.
#[tokio::test(start_paused = true)]
async fn calls_time_out_on_a_silent_node_that_is_not_suspect() {
    let network = Network::new();
    let (transport, gates) = GatedTransport::new(&network, "b");
    let b = Muster::builder("rooms").transport(transport).start().await.unwrap();
    let a = start(&network, "a").await;
    settle(&[a.clone(), b.clone()]).await;
    let _guards = (track_in_all(&a, "ada").await, track_in_all(&b, "bob").await);
    gates.block("a", Lane::Control);
    for room in rooms() {
        let began = Instant::now();
        let room = a.presence(room);
        let (list, count) = tokio::try_join!(room.list(), room.count_entries()).unwrap();
        assert_eq!((count.entries, &count.missing), (1, &list.missing));
        assert_eq!((list.keys(), &list.missing[..]), (vec!["ada"], &[node_id("b")][..]));
        assert!(began.elapsed() <= Duration::from_millis(5_010));
    }
    let tracks = rooms().map(|room| a.track(format!("new {room}"), "ada", ""));
    let errors = futures_util::future::join_all(tracks).await.into_iter().filter_map(Result::err);
    let errors: Vec<String> = errors.map(|error| error.to_string()).collect();
    assert!(!errors.is_empty() && errors.iter().all(|it| it.contains(r#"from ["b"]"#)), "{errors:?}");

    gates.unblock("a", Lane::Control);
    assert_eq!(a.presence("room0").list().await.unwrap().keys(), ["ada", "bob"]);
}

// Catches: entries that flicker when their node drains or their directory moves, and ghosts afterwards.
#[tokio::test(start_paused = true)]
async fn a_rolling_restart_causes_no_flicker_and_no_ghost() {
    let network = network_with_pings(1);
    let [a, b, c, watching] = cluster(&network, ["a", "b", "c", "w"]).await;
    let mut rosters = watch_all(&watching).await;
    let mut nodes = Vec::new();
    for node in [a, b, c] {
        nodes.push((track_in_all(&node, "old").await, node));
    }
    for (restarted, (guards, node)) in nodes.iter_mut().enumerate() {
        node.drain(WATCHDOG).await.unwrap();
        assert_eq!(node.track("room0", "late", "").await.unwrap_err(), PresenceError::Draining);
        advance_time(MOMENT).await;
        assert!(rosters.iter_mut().all(|it| it.catch_up().leaves == restarted && it.entries.len() == 3));
        node.shutdown().await;
        *node = start(&network, node.node().as_str()).await;
        guards.extend(track_in_all(node, "new").await);
    }
    advance_time(MOMENT).await;
    assert_keys(&mut rosters, &["new"; 3]);
    assert!(rosters.iter().all(|roster| (roster.leaves, roster.snapshots) == (3, 1)));
}

// Catches: a lost wake-up or a deadlock between callers, senders and the transport on different threads.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_callers_see_their_own_entries() {
    let nodes = cluster(&crate::support::tolerant_network(), ["a", "b", "c"]).await;
    let mut callers = tokio::task::JoinSet::new();
    for caller in 0..6 {
        let (owner, reader) = (nodes[caller % 3].clone(), nodes[caller / 2].clone());
        callers.spawn(async move {
            for room in rooms().cycle().take(scaled(200)) {
                let entry = owner.track(&room, "ada", "").await.unwrap();
                let list = reader.presence(&room).list().await.unwrap();
                let is_listed = list.entries.iter().any(|it| it.id() == entry.id());
                assert!(is_listed || list.missing.contains(owner.node()), "{entry:?} is not in {list:?}");
            }
        });
    }
    timeout(WATCHDOG, callers.join_all()).await.unwrap();
}

/// A node of the seeded test, with the guards that end with it.
struct Host {
    muster: Muster,
    tracked: Vec<(Tracked, String)>,
    rosters: Vec<Roster>,
}

async fn run_seeded_faults(seed: u64) {
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];
    let (network, mut random) = (network_with_pings(seed), random_below(seed));
    let host = |muster| Host { muster, tracked: Vec::new(), rosters: Vec::new() };
    let mut hosts = cluster(&network, NAMES).await.map(host);
    network.rule("*", "*", Fault::Delay(Duration::ZERO..Duration::from_millis(20)));
    for step in 0..100 {
        let (at, other, room) = (random(4) as usize, NAMES[random(4) as usize], format!("room{}", random(4)));
        let (name, Host { muster, tracked, rosters }) = (NAMES[at], &mut hosts[at]);
        match random(20) {
            // A call on a frozen node can wait for long, and is then cancelled.
            0..6 => {
                let guard = timeout(Duration::from_secs(1), muster.track(room, other, "")).await;
                tracked.extend(guard.ok().map(|guard| (guard.unwrap(), String::new())));
            }
            6..8 => tracked.last_mut().into_iter().for_each(|(guard, meta)| {
                *meta = step.to_string();
                guard.update(meta).unwrap();
            }),
            8..10 => drop(tracked.pop()),
            10..13 => rosters.extend(timeout(Duration::from_secs(1), Roster::of(muster, &room)).await),
            13 => drop(rosters.pop()),
            14 if name != other => network.cut(name, other),
            15 if name != other => network.cut_one_way(name, other),
            16 => network.freeze(name),
            17 => {
                network.crash(name);
                hosts[at] = host(start(&network, name).await);
            }
            _ => {
                network.heal_all();
                NAMES.iter().for_each(|name| network.thaw(name));
            }
        }
        advance_time(Duration::from_millis([0, 5, 100, 1_500][random(4) as usize])).await;
        hosts.iter_mut().flat_map(|host| &mut host.rosters).for_each(|roster| _ = roster.catch_up());
    }
    network.heal_all();
    NAMES.iter().for_each(|name| network.thaw(name));
    advance_time(DETECTION).await;
    let all = hosts.iter().flat_map(|host| &host.tracked);
    let truth: BTreeMap<_, _> =
        all.map(|(it, meta)| ((it.group().clone(), it.id().clone()), meta.clone())).collect();
    for roster in hosts.iter_mut().flat_map(|host| &mut host.rosters) {
        let group = roster.watcher.group().clone();
        let expected = truth.iter().filter(|((of, _), _)| *of == group);
        let expected: Vec<_> = expected.map(|((_, id), meta)| (id, meta.as_bytes())).collect();
        let actual: Vec<_> = roster.catch_up().entries.iter().map(|(id, it)| (id, it.meta())).collect();
        assert_eq!(actual, expected, "group {group}; repeat with SIM_SEED={seed}");
    }
}

// Catches: faults of the driver that the simulator cannot see, such as a sender that outlives its session.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn watchers_equal_the_truth_after_seeded_faults_on_the_driver() {
    let number = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    let first = number("SIM_SEED").unwrap_or(1);
    for seed in (first..).take(number("SIM_RUNS").map_or(scaled(10), |runs| runs as usize)) {
        run_seeded_faults(seed).await;
    }
}
