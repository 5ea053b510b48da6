//! Presence through the public API, on the memory network and a paused clock.

mod cost;
mod delay;
mod faults;
mod group_events;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use muster_router::presence::{
    Entry, EntryId, MAX_KEY_LEN, MAX_META_LEN, PresenceError, PresenceEvent, Tracked, WatchOptions, Watcher,
};
use muster_router::transport::memory::{Fault, Network};
use muster_router::{Muster, NameError};
use tokio::time::timeout;

use crate::support::{GatedTransport, WATCHDOG, advance_time, cluster, start};

const MOMENT: Duration = Duration::from_millis(50);

/// The state that an application builds from a watcher. Panics at an event that does not fit it.
struct Roster {
    watcher: Watcher,
    entries: BTreeMap<EntryId, Entry>,
    snapshots: usize,
    leaves: usize,
}

impl Roster {
    async fn of(muster: &Muster, group: &str) -> Self {
        let watcher = muster.presence(group).watch().await.unwrap();
        let mut roster = Self { watcher, entries: BTreeMap::new(), snapshots: 0, leaves: 0 };
        roster.catch_up();
        roster
    }

    fn catch_up(&mut self) -> &Self {
        while let Some(event) = self.watcher.try_recv() {
            match event {
                PresenceEvent::Snapshot(snapshot) => {
                    self.entries = snapshot.entries.into_iter().map(|it| (it.id().clone(), it)).collect();
                    self.snapshots += 1;
                }
                PresenceEvent::Join { entry, .. } => {
                    assert_eq!(self.entries.insert(entry.id().clone(), entry), None, "a second join");
                }
                PresenceEvent::Update { entry } => {
                    let old = self.entries.insert(entry.id().clone(), entry.clone());
                    assert_eq!(entry.previous_meta(), Some(old.expect("an update without a join").meta()));
                }
                PresenceEvent::Leave { entry, .. } => {
                    assert_eq!(self.entries.remove(entry.id()), Some(entry), "a leave without a join");
                    self.leaves += 1;
                }
                other => panic!("{other:?}"),
            }
        }
        self
    }

    fn keys(&mut self) -> Vec<&str> {
        self.catch_up().entries.values().map(Entry::key).collect()
    }
}

/// Describes the next event.
async fn next(watcher: &mut Watcher) -> String {
    let describe = |it: &Entry| format!("{}@{} {}", it.key(), it.node(), it.meta().escape_ascii());
    match timeout(WATCHDOG, watcher.next()).await.expect("no event arrived") {
        Some(PresenceEvent::Snapshot(it)) => {
            format!("{:?}", it.entries.iter().map(describe).collect::<Vec<_>>())
        }
        Some(PresenceEvent::Join { entry, first }) => format!("join {} first={first}", describe(&entry)),
        Some(PresenceEvent::Update { entry }) => format!("update {}", describe(&entry)),
        Some(PresenceEvent::Leave { entry, last }) => format!("leave {} last={last}", describe(&entry)),
        other => format!("{other:?}"),
    }
}

async fn track_many(muster: &Muster, group: &str, count: usize, meta: &[u8]) -> Vec<Tracked> {
    let mut guards = Vec::new();
    for user in 0..count {
        guards.push(muster.track(group, format!("user{user:06}"), meta).await.unwrap());
    }
    guards
}

// Catches: a diff that is missed or doubled around the snapshot, and first or last judged per node.
#[tokio::test(start_paused = true)]
async fn a_watcher_gets_a_snapshot_and_then_diffs() {
    let [a, b, c] = cluster(&Network::new(), ["a", "b", "c"]).await;
    let phone = a.track("room", "ada", "phone").await.unwrap();
    let mut watcher = c.presence("room").watch().await.unwrap();
    assert_eq!(next(&mut watcher).await, r#"["ada@a phone"]"#);
    let laptop = b.track("room", "ada", "laptop").await.unwrap();
    assert_eq!(next(&mut watcher).await, "join ada@b laptop first=false");
    let _bob = c.track("room", "bob", "").await.unwrap();
    assert_eq!(next(&mut watcher).await, "join bob@c  first=true");

    let (count, list) = (a.presence("room").count().await.unwrap(), b.presence("room").list().await.unwrap());
    assert_eq!((count.entries, count.keys, count.missing.len()), (3, 2, 0));
    assert_eq!((list.keys(), list.entries[1].id()), (vec!["ada", "bob"], laptop.id()));
    assert_eq!(c.presence("room").get("ada").await.unwrap().entries, list.entries[..2]);
    assert_eq!(c.presence("room").count_entries().await.unwrap().entries, 3);

    laptop.update("typing").unwrap();
    assert_eq!(next(&mut watcher).await, "update ada@b typing");
    drop(phone);
    assert_eq!(next(&mut watcher).await, "leave ada@a phone last=false");
    drop(laptop);
    assert_eq!(next(&mut watcher).await, "leave ada@b typing last=true");
    c.shutdown().await;
    assert_eq!(next(&mut watcher).await, "None");
}

// Catches: an update that names a version which its watcher never saw, and an entry that differs from the listed one.
#[tokio::test(start_paused = true)]
async fn an_update_has_the_metadata_that_its_watcher_last_saw() {
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    let ada = a.track("room", "ada", "seen").await.unwrap();
    let mut watcher = b.presence("room").watch().await.unwrap();
    assert_eq!(next(&mut watcher).await, r#"["ada@a seen"]"#);
    ada.update("coalesced").unwrap();
    ada.update("new").unwrap();
    let Some(PresenceEvent::Update { entry }) = watcher.recv().await else { panic!("expected an update") };
    assert_eq!((entry.previous_meta(), entry.meta()), (Some(&b"seen"[..]), &b"new"[..]));
    let listed = b.presence("room").list().await.unwrap().entries;
    assert_eq!((&listed[0], listed[0].previous_meta()), (&entry, None));
}

// Catches: a list that is answered from a replica, or a track that returns before its directory knows.
#[tokio::test(start_paused = true)]
async fn a_list_reflects_every_call_that_finished_before_it() {
    let network = Network::new();
    let [a, b, _c] = cluster(&network, ["a", "b", "c"]).await;
    network.rule("a", "*", Fault::Delay(MOMENT..MOMENT * 2));
    for room in (0..12).map(|room| format!("room{room}")) {
        let _watcher = if room.len() % 2 == 0 { None } else { Some(Roster::of(&b, &room).await) };
        let metas = async || {
            let list = b.presence(&room).list().await.unwrap();
            list.entries.iter().map(|entry| entry.meta().to_vec()).collect::<Vec<_>>()
        };
        let ada = a.track(&room, "ada", "1").await.unwrap();
        assert_eq!(metas().await, [b"1"]);
        ada.update("2").unwrap();
        assert_eq!(metas().await, [b"2"]);
        drop(ada);
        assert!(metas().await.is_empty());
    }
}

// Catches: an unbounded queue, dropped diffs without a snapshot, and a slow watcher that affects a fast one.
#[tokio::test(start_paused = true)]
async fn a_slow_watcher_gets_a_fresh_snapshot() {
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    let (mut slow, mut fast) = (Roster::of(&b, "room").await, Roster::of(&b, "room").await);
    let mut guards = Vec::new();
    for _ in 0..4 {
        guards.extend(track_many(&a, "room", 40, &[7; MAX_META_LEN]).await);
        advance_time(MOMENT).await;
        fast.catch_up();
    }
    assert_eq!((slow.catch_up().snapshots, fast.snapshots, fast.entries.len()), (2, 1, 160));
    guards.truncate(150);
    advance_time(MOMENT).await;
    assert_eq!(slow.catch_up().entries, fast.catch_up().entries);
    assert_eq!((slow.snapshots, slow.leaves), (2, 10));
}

// Catches: presence carried by ordinary groups, where it would reserve names or reach members.
#[tokio::test(start_paused = true)]
async fn presence_is_separate_from_broadcasts_and_takes_any_group_name() {
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    for group in [vec![0], vec![0xff; 1024], b"presence".to_vec()] {
        let mut inbox = b.subscribe(&group).await.unwrap();
        let mut watcher = b.presence(&group).watch().await.unwrap();
        let _ada = a.track(&group, "ada", "").await.unwrap();
        assert_eq!(b.presence(&group).list().await.unwrap().keys(), ["ada"]);
        assert!(inbox.try_recv().is_none());
        assert_eq!(a.member_count(&group).await.unwrap().count, 1);
        while watcher.try_recv().is_some() {}
        a.broadcast(&group, "hello").await.unwrap();
        assert_eq!(watcher.try_recv(), None);
    }
}

// Catches: a limit that is off by one or unnamed, and a rejected update that changes the entry.
#[tokio::test(start_paused = true)]
async fn invalid_input_gets_an_error_that_names_the_limit() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let (key, meta) = ("k".repeat(MAX_KEY_LEN + 1), vec![0; MAX_META_LEN + 1]);
    let error = a.track("room", &key, "").await.unwrap_err().to_string();
    assert!(
        error.contains("1025 bytes") && error.contains("1024") && error.contains("MAX_KEY_LEN"),
        "{error}"
    );
    let error = a.track("room", "ada", &meta).await.unwrap_err().to_string();
    assert!(
        error.contains("8193 bytes") && error.contains("8192") && error.contains("MAX_META_LEN"),
        "{error}"
    );
    assert_eq!(a.track("room", "", "").await.unwrap_err(), PresenceError::KeyLength { given: 0 });
    assert_eq!(a.presence("room").get("").await.unwrap_err(), PresenceError::KeyLength { given: 0 });
    let unnamed = PresenceError::Name(NameError::GroupLength { given: 0, max: 1024 });
    assert_eq!(a.track("", "ada", "").await.unwrap_err(), unnamed);
    assert_eq!(a.presence("").list().await.unwrap_err(), unnamed);

    let largest = a.track("room", &key[1..], &meta[1..]).await.unwrap();
    assert_eq!(largest.update(&meta), Err(PresenceError::MetaLength { given: MAX_META_LEN + 1 }));
    let list = a.presence("room").list().await.unwrap();
    assert_eq!((list.entries.len(), list.entries[0].meta().len()), (1, MAX_META_LEN));
}

// Catches: a guard whose drop needs a runtime or a running scope.
#[test]
fn guards_can_be_dropped_outside_a_runtime_and_after_shutdown() {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let [a, b] = runtime.block_on(cluster(&Network::new(), ["a", "b"]));
    let mut guards = runtime.block_on(track_many(&a, "room", 3, b""));
    let mut roster = runtime.block_on(Roster::of(&b, "room"));
    drop(guards.pop());
    runtime.block_on(advance_time(MOMENT));
    assert_eq!(roster.keys().len(), 2);

    runtime.block_on(a.shutdown());
    assert_eq!(guards[0].update("x"), Err(PresenceError::Stopped));
    assert_eq!(runtime.block_on(a.track("room", "ada", "")).unwrap_err(), PresenceError::Stopped);
    assert_eq!(runtime.block_on(a.presence("room").count()), Err(PresenceError::Stopped));
    drop(guards.pop());
    drop(runtime);
    assert_eq!(roster.watcher.try_recv(), None);
    drop((a, b));
    drop((guards, roster));
}

// Catches: an entry that outlives its cancelled `track`.
#[tokio::test(start_paused = true)]
async fn a_cancelled_track_leaves_no_entry() {
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    assert!(futures_util::FutureExt::now_or_never(a.track("room", "ada", "")).is_none());
    assert_eq!(b.presence("room").count().await.unwrap().entries, 0);
}

// Catches: an empty list that looks complete on a node that has not met its cluster.
#[tokio::test(start_paused = true)]
async fn calls_wait_for_discovery() {
    let network = Network::new();
    let transport = GatedTransport::new(&network, "lonely").0.without_discovery();
    let builder = Muster::builder("other").transport(transport).join_timeout(Duration::from_secs(6));
    let lonely = builder.start().await.unwrap();
    assert!(timeout(Duration::from_secs(1), lonely.presence("room").list()).await.is_err());

    let network = Network::new();
    let a = start(&network, "a").await;
    let _ada = a.track("room", "ada", "").await.unwrap();
    let b = start(&network, "b").await;
    assert_eq!(b.presence("room").list().await.unwrap().keys(), ["ada"]);
}
