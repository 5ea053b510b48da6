//! A history at `max_memory` beside a node of release 0.2.0, where it keeps records and evicts as that release does.

use super::memory::*;
use super::*;
use crate::support::start_as_older;

/// The percentage of `max_memory` that a history takes if it has very many empty groups.
const WITH_EMPTY_GROUPS: u64 = 125;

async fn open_with(limits: [u64; 3]) -> Opened {
    open_limited(HistoryConfig::new("h"), limits).await
}

async fn open_limited(config: HistoryConfig, limits: [u64; 3]) -> Opened {
    open_beside(start_as_older, config, limits).await
}

// Catches: a history that evicts unread messages first, or takes as much from every partition.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn every_room_keeps_its_newest_messages() {
    let (network, _nodes, all) = open_with([4 * LIMIT; 3]).await;
    let rooms = rooms(0..200);
    for round in 1..=80 {
        publish_to_each(&all[round % 3], &rooms, 1000).await;
        sleep(SECOND).await;
        if round % 12 == 0 {
            join_all(rooms.iter().map(|room| all[0].read(room, Start::Last(10), 10).map(Result::unwrap)))
                .await;
        }
    }
    assert_bounded(&all).await;
    let counts = join_all(rooms.iter().map(|room| retained(&all[1], room, 80))).await;
    assert!(counts.iter().all(|count| *count >= 30), "{counts:?}");

    // The survivors must hold half as much again, which they may for ten minutes.
    network.crash("c");
    sleep(580 * SECOND).await;
    assert_within(&all[..2], 160).await;
    assert_eq!(join_all(rooms.iter().map(|room| retained(&all[1], room, 80))).await, counts);
    sleep(40 * SECOND).await;
    assert_bounded(&all[..2]).await;
    let counts = join_all(rooms.iter().map(|room| retained(&all[1], room, 80))).await;
    assert!(counts.iter().all(|count| *count >= 18), "{counts:?}");
}

// Catches: heads that go before messages, that exceed the limit, or that leave no space for any message.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn tiny_rooms_lose_their_heads_last() {
    let (_network, _nodes, all) = open_with([LIMIT; 3]).await;
    let rooms = rooms(0..9000);
    let (early, late) = rooms.split_at(3000);
    let mut positions = Vec::new();
    for batch in early.chunks(50) {
        positions.extend(publish_to_each(&all[0], batch, 200).await);
    }
    assert_eq!(retained(&all[1], &early[0], 1).await, 0);
    for (room, position) in early.iter().zip(positions).step_by(10) {
        assert_eq!(all[1].read(room, Start::After(position), 1).await.unwrap().reset, None, "{room}");
    }

    for batch in late.chunks(50) {
        publish_to_each(&all[0], batch, 200).await;
    }
    assert_bounded(&all).await;
    // The reads make the old rooms the ones in use, and need memory themselves.
    for batch in rooms[..8000].chunks(50) {
        join_all(batch.iter().map(|room| all[1].read(room, Start::Last(1), 1).map(Result::unwrap))).await;
    }
    for room in late.iter().rev().take(50) {
        assert_eq!(retained(&all[1], room, 1).await, 1, "{room}");
    }
}

// Catches: small rooms that are evicted by age alone, so that a quiet one is emptied while busy ones keep several.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_quiet_room_keeps_a_message_while_others_have_several() {
    let (_network, _nodes, all) = open_with([LIMIT; 3]).await;
    let quiet = rooms(0..20);
    publish_to_each(&all[0], &quiet, 20).await;
    let busy = rooms(20..2000);
    for _ in 0..6 {
        for batch in busy.chunks(50) {
            publish_to_each(&all[0], batch, 20).await;
        }
    }
    assert!(retained(&all[1], &busy[0], 6).await < 6);
    for room in &quiet {
        assert_eq!(retained(&all[1], room, 1).await, 1, "{room}");
    }
}

// Catches: the eviction of the few edits that the other side of a split needs, along with many that it does not.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn edits_on_a_full_side_of_a_split_outlast_the_heal() {
    for (full, other) in [(2, 0), (0, 2)] {
        let (network, _nodes, all) = open_limited(lenient(), [LIMIT; 3]).await;
        let (edited, cleared, busy) = (rooms(0..20), rooms(20..40), rooms(40..300));
        let positions = publish_to_each(&all[0], &edited, 20).await;
        network.cut("a", "c");
        network.cut("b", "c");
        sleep(60 * SECOND).await;
        publish_to_each(&all[other], &edited, 1).await;
        publish_to_each(&all[other], &cleared, 20).await;
        sleep(SECOND).await;
        remove_from_each(&all[full], &edited, positions).await;
        join_all(cleared.iter().map(|room| all[full].clear(room).map(Result::unwrap))).await;
        for _ in 0..100 {
            let positions = publish_to_each(&all[full], &busy, 20).await;
            remove_from_each(&all[full], &busy, positions).await;
        }
        assert!(all[full].stats().evictions > 0);
        network.heal_all();
        sleep(30 * SECOND).await;
        for room in edited.iter().chain(&cleared) {
            let page = all[1].read(room, Start::Last(9), 9).await.unwrap();
            assert!(page.messages.iter().all(|message| message.payload().len() == 1), "{room}, node {full}");
        }
    }
}

async fn remove_from_each(history: &History, rooms: &[String], positions: Vec<Position>) {
    join_all(rooms.iter().zip(positions).map(|(room, at)| history.remove(room, at).map(Result::unwrap)))
        .await;
}

// Catches: a newest message that is ranked by its size, and so goes before the old messages of smaller rooms.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_large_message_stays_while_other_rooms_have_several() {
    for limits in [[LIMIT; 3], [LIMIT, 100 * LIMIT, 100 * LIMIT]] {
        let (_network, _nodes, all) = open_with(limits).await;
        let (idle, large, flooded) = (rooms(0..50), rooms(50..54), rooms(54..55));
        for _ in 0..4 {
            publish_to_each(&all[0], &idle, 3000).await;
        }
        sleep(10 * SECOND).await;
        publish_to_each(&all[1], &large, 100_000).await;
        for _ in 0..100 {
            publish_to_each(&all[1], &flooded, 20_000).await;
            sleep(SECOND / 10).await;
        }
        for room in &idle {
            assert_eq!(retained(&all[2], room, 4).await, 4, "the flooded room pays before {room}");
        }
        for _ in 0..16 {
            publish_to_each(&all[0], &idle, 3000).await;
            sleep(SECOND).await;
        }
        assert_bounded(&all).await;
        let counts = join_all(idle.iter().map(|room| retained(&all[2], room, 20))).await;
        assert!(counts.iter().all(|count| *count >= 2) && counts.iter().any(|count| *count < 20));
        for room in &large {
            assert_eq!(retained(&all[2], room, 1).await, 1, "{room}");
        }
    }
}

// Catches: expired groups that outlast the messages of live rooms; a quiet room's subscriber that is reset for them.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn expired_groups_go_before_any_message() {
    for limits in [[LIMIT; 3], [LIMIT, 100 * LIMIT, 100 * LIMIT]] {
        // Shorter than the default only because idle time is not free to simulate.
        let config = HistoryConfig::new("h").max_age(600 * SECOND);
        let (_network, _nodes, all) = open_limited(config, limits).await;
        let mut quiet = all[2].subscribe("quiet", Start::Now).await.unwrap();
        all[0].publish("quiet", "before").await.unwrap();
        assert_eq!(next(&mut quiet).await, "before");
        // Long names fill the memory with few groups.
        let ended: Vec<String> = (0..600).map(|number| format!("{number:0500}")).collect();
        for (turn, batch) in ended.chunks(50).enumerate() {
            match turn % 3 {
                0 => drop(publish_to_each(&all[0], batch, 1).await),
                1 => drop(join_all(batch.iter().map(|room| retained(&all[0], room, 0))).await),
                _ => {
                    publish_to_each(&all[0], batch, 1).await;
                    join_all(batch.iter().map(|room| all[0].clear(room).map(Result::unwrap))).await;
                }
            }
        }
        sleep(601 * SECOND).await;
        let mut empty = all[2].subscribe("empty", Start::Now).await.unwrap();
        let live = rooms(0..60);
        for _ in 0..10 {
            publish_to_each(&all[1], &live, 2500).await;
            sleep(4 * SECOND).await;
        }
        assert_bounded(&all).await;
        assert!(all.iter().any(|history| history.stats().evictions > 0));
        let counts = join_all(live.iter().map(|room| retained(&all[2], room, 10))).await;
        assert_eq!(counts, [10; 60]);
        for room in ["quiet", "empty"] {
            all[0].publish(room, "after").await.unwrap();
        }
        assert_eq!(items(&mut quiet).await, "after");
        assert_eq!(items(&mut empty).await, "after");
    }
}

// Catches: the heads that reads create, or their entries in a journal or a replication log, if they take the memory of
// messages or have no limit.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_flood_of_subscriptions_to_empty_groups_evicts_no_message() {
    for limits in [[4 * LIMIT; 3], [4 * LIMIT, 100 * LIMIT, 100 * LIMIT]] {
        for (name_len, concurrency) in [(8, 2000), (500, 20)] {
            let full = Full::open(open_with, limits).await;
            subscribe_to_empty_groups(&full.all[1], name_len, concurrency).await;
            full.assert_complete(WITH_EMPTY_GROUPS, &format!("names of {name_len} B, {limits:?}")).await;
        }
    }
}

// Catches: reads in flight whose heads, tombstones or slots count as the messages' memory.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn concurrent_reads_of_empty_groups_evict_no_message() {
    let full = Full::open(open_with, [4 * LIMIT; 3]).await;
    let read = |number| full.all[1].read(format!("{number:0500}"), Start::Now, 1).map(Result::unwrap);
    join_all((0..5000).map(read)).await;
    sleep(2 * SECOND).await;
    full.assert_complete(WITH_EMPTY_GROUPS, "concurrent reads").await;
}

// Catches: empty groups that came first, and keep the memory that the messages need later.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_history_holds_as_many_messages_after_a_flood_of_subscriptions() {
    let mut capacities = Vec::new();
    for is_flooded in [false, true] {
        let (_network, _nodes, all) = open_with([4 * LIMIT; 3]).await;
        if is_flooded {
            subscribe_to_empty_groups(&all[1], 500, 20).await;
        }
        let chats = rooms(0..30);
        // Only the first loss marks the capacity. Later counts depend on when each batch of evictions began.
        let mut rounds = 0;
        loop {
            publish_to_each(&all[0], &chats, 4000).await;
            sleep(SECOND).await;
            rounds += 1;
            let counts = join_all(chats.iter().map(|room| retained(&all[2], room, rounds))).await;
            if counts.iter().any(|count| *count < rounds) {
                break;
            }
            assert!(rounds < 110, "the history must be full by now");
        }
        assert_within(&all, if is_flooded { WITH_EMPTY_GROUPS } else { 100 }).await;
        capacities.push(rounds);
    }
    assert_eq!(capacities[0], capacities[1]);
}

// Catches: an empty group that gets another epoch when its head is evicted, which resets its readers.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_readers_of_empty_groups_outlast_a_flood_in_a_full_history() {
    let Full { all, .. } = &Full::open(open_with, [4 * LIMIT; 3]).await;
    let (inboxes, left) = (rooms(100..300), rooms(300..320));
    let mut subscriptions = subscribe_to_each(&all[2], &inboxes).await;
    let positions = Vec::from_iter(subscribe_to_each(&all[2], &left).await.iter().map(|it| it.position()));
    let held = Vec::from_iter((0..8000).map(|number| format!("{number:01000}")));
    let mut flood = Vec::new();
    for batch in held.chunks(200) {
        flood.extend(subscribe_to_each(&all[1], batch).await);
    }
    sleep(70 * SECOND).await;
    assert_none_reset(&all[0], &inboxes, &mut subscriptions).await;
    assert_none_reset(&all[0], &held[..200], &mut flood).await;
    for (room, position) in left.iter().zip(positions) {
        assert_eq!(all[0].read(room, Start::After(position), 1).await.unwrap().reset, None, "{room}");
    }
}

#[derive(Clone, Copy, Debug)]
enum Outage {
    Cut,
    Crash,
    Shutdown,
}

// Catches: survivors that evict for the replicas of an absent node, or stay beyond their limit once it is back.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_short_outage_evicts_no_message() {
    for outage in [Outage::Cut, Outage::Crash, Outage::Shutdown] {
        let mut full = Full::open(open_with, [4 * LIMIT; 3]).await;
        match outage {
            Outage::Cut => ["a", "b"].into_iter().for_each(|peer| full.network.cut(peer, "c")),
            Outage::Crash => full.network.crash("c"),
            Outage::Shutdown => full.nodes[2].shutdown().await,
        }
        sleep(60 * SECOND).await;
        full.all[0].until_ready(WATCHDOG).await.unwrap();
        assert_within(&full.all[..2], 200).await;
        if let Outage::Cut = outage {
            full.network.heal_all();
        } else {
            full.nodes[2] = crate::support::start(&full.network, "c").await;
            full.all[2] = full.nodes[2].history(full.all[0].config().clone()).await.unwrap();
        }
        sleep(60 * SECOND).await;
        full.assert_complete(100, &format!("{outage:?}")).await;
        sleep(600 * SECOND).await;
        full.assert_complete(100, &format!("{outage:?}, later")).await;
    }
}
