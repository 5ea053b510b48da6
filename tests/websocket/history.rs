//! Clients that follow and publish to a history.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_router::history::{HistoryConfig, HistoryError, Position, Start};
use muster_router::websocket::{ClientError, Event, SocketOptions, Sockets, json};
use serde_json::Value;
use tokio::time::sleep;

use crate::peer::*;
use crate::support::{alive_tasks, metric};

fn position(event: &Value) -> Position {
    event["position"].as_str().unwrap().parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn late_and_stalled_followers_catch_up_and_then_share_the_live_encoding() {
    let (_network, nodes) = three_nodes(1).await;
    let mut histories = Vec::new();
    for node in &nodes {
        histories.push(node.history("rooms").await.unwrap());
    }
    let encoded = Arc::new(AtomicUsize::new(0));
    let counter = encoded.clone();
    let options = SocketOptions::default().encoder(move |event| {
        counter.fetch_add(matches!(event, Event::HistoryMessage { .. }).into(), Ordering::Relaxed);
        json::encode(event)
    });
    let sockets = Sockets::new(&nodes[1], options).unwrap();
    let follow = async |buffer, start| {
        let (mut peer, client) = Peer::connect(&sockets, buffer).await;
        client.follow(&histories[1], "lobby", start).await.unwrap();
        assert_eq!(peer.event().await["type"], "following");
        peer
    };
    let mut peers = vec![follow(LARGE_BUFFER, Start::Now).await, follow(SMALL_BUFFER, Start::Now).await];
    for number in 0..300 {
        histories[0].publish("lobby", numbered(number, 10 << 10)).await.unwrap();
        if number == 150 {
            peers.push(follow(LARGE_BUFFER, Start::Last(1000)).await);
        }
    }
    sleep(secs(1)).await;
    assert!(metric(&nodes[1], "muster_websocket_queued_bytes") < 300 << 10, "the stalled one is not paused");
    for peer in &mut peers {
        assert_eq!(Vec::from_iter(peer.events().await.iter().map(number)), Vec::from_iter(0..300));
    }

    encoded.store(0, Ordering::Relaxed);
    for number in 300..310 {
        histories[2].publish("lobby", number.to_string()).await.unwrap();
    }
    for peer in &mut peers {
        assert_eq!(Vec::from_iter(peer.events().await.iter().map(number)), Vec::from_iter(300..310));
    }
    assert_eq!(encoded.load(Ordering::Relaxed), 10);
}

#[tokio::test(start_paused = true)]
async fn the_first_event_has_a_position_and_a_loss_is_a_reset() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let history = node.history(HistoryConfig::new("rooms").max_messages(5)).await.unwrap();
    let (mut first, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    client.follow(&history, "lobby", Start::Last(50)).await.unwrap();
    let start = position(&first.event().await);
    drop(first);
    sleep(secs(1)).await;
    for number in 0..8 {
        history.publish("lobby", number.to_string()).await.unwrap();
    }

    let (mut second, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    let foreign = client.follow(&history, "other", Start::After(start)).await;
    assert!(matches!(foreign, Err(ClientError::History(HistoryError::ForeignPosition { .. }))));
    assert_eq!(node.local_member_count("other"), 0);
    client.follow(&history, "lobby", Start::After(start)).await.unwrap();
    let events = second.events().await;
    assert_eq!(position(&events[0]), start);
    assert_eq!((&events[1]["type"], &events[1]["cause"]), (&"reset".into(), &"trimmed".into()));
    assert_eq!(Vec::from_iter(events[2..].iter().map(number)), [3, 4, 5, 6, 7]);

    history.clear("lobby").await.unwrap();
    history.publish("lobby", "8").await.unwrap();
    let events = second.events().await;
    assert_eq!(events[0]["cause"], "lost");
    assert_eq!(Vec::from_iter(events[1..].iter().map(number)), [8]);
}

#[tokio::test(start_paused = true)]
async fn a_key_suppresses_only_its_own_senders_repeat() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let history = node.history("rooms").await.unwrap();
    let (mut peer, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    client.follow(&history, "lobby", Start::Now).await.unwrap();
    for (sender, key, text) in
        [("ada", "1", "0"), ("bob", "1", "1"), ("ada", "1", "repeat"), ("ad", "a1", "2")]
    {
        client.publish_once(&history, "lobby", sender, key, text).await.unwrap();
    }
    for key in [String::new(), "k".repeat(252)] {
        let error = client.publish_once(&history, "lobby", "ada", &key, "refused").await.unwrap_err();
        assert!(error.to_string().contains("1 to 251 are allowed") && !error.is_retryable(), "{error}");
    }
    assert_eq!(Vec::from_iter(peer.events().await[1..].iter().map(number)), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_second_follow_replaces_the_first_and_nothing_outlives_the_clients() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let history = node.history("rooms").await.unwrap();
    history.publish("lobby", "earlier").await.unwrap();
    let _entry = node.track("lobby", "starts the tasks of presence", "").await.unwrap();
    sleep(secs(1)).await;
    let tasks = alive_tasks();

    let (mut peer, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    for _ in 0..2 {
        client.follow(&history, "lobby", Start::Now).await.unwrap();
        client.watch_count("lobby").await.unwrap();
    }
    peer.events().await;
    history.publish("lobby", "0").await.unwrap();
    node.broadcast("lobby", "a follower is muted").await.unwrap();
    assert_eq!(Vec::from_iter(peer.events().await.iter().map(number)), [0]);

    drop((peer, client));
    sleep(secs(1)).await;
    assert_eq!((alive_tasks(), metric(&node, "muster_members")), (tasks, 0));
    drop(sockets);
    sleep(secs(1)).await;
    assert_eq!(alive_tasks(), tasks - 3, "the writer, and the tasks for presence and for the scope");
}

#[tokio::test(start_paused = true)]
async fn followed_rooms_need_no_tasks_between_their_messages() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let history = node.history("rooms").await.unwrap();
    let (mut peer, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    client.follow(&history, "first", Start::Now).await.unwrap();
    peer.events().await;
    let tasks = alive_tasks();
    for room in 0..50 {
        client.follow(&history, format!("room {room}"), Start::Now).await.unwrap();
    }
    peer.events().await;
    assert_eq!(alive_tasks(), tasks);

    for room in 0..50 {
        history.publish(format!("room {room}"), room.to_string()).await.unwrap();
    }
    assert_eq!(Vec::from_iter(peer.events().await.iter().map(number)), Vec::from_iter(0..50));
    assert_eq!(alive_tasks(), tasks);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_client_that_follows_again_and_again_queues_one_first_event() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let history = node.history("rooms").await.unwrap();
    let (mut peer, client) = Peer::connect(&sockets, SMALL_BUFFER).await;
    for _ in 0..200 {
        client.follow(&history, "lobby", Start::Now).await.unwrap();
        sleep(millis(20)).await;
    }
    assert!(peer.events().await.len() < 20);
}

// Catches: a muted membership that counts as the one delivery of a broadcast to several groups.
#[tokio::test(start_paused = true)]
async fn a_broadcast_to_a_followed_and_a_joined_group_arrives_once() {
    let (_network, [a, b, _c]) = three_nodes(1).await;
    let history = b.history("rooms").await.unwrap();
    let (mut peer, client) = Peer::joined(&default_sockets(&b), LARGE_BUFFER, &["m", "n"]).await;
    for group in ["a", "z"] {
        client.follow(&history, group, Start::Now).await.unwrap();
    }
    peer.events().await;
    for (number, groups) in [["a", "m", "n"], ["z", "n", "m"], ["m", "a", "z"]].into_iter().enumerate() {
        a.broadcast_to_groups(groups, number.to_string(), Default::default()).await.unwrap();
    }
    let mut numbers = Vec::from_iter(peer.events().await.iter().map(number));
    numbers.sort_unstable();
    assert_eq!(numbers, [0, 1, 2]);
}

// Catches: a close that tells a paused follower not to reconnect, although it lacks messages.
#[tokio::test(start_paused = true)]
async fn a_follower_catches_up_before_its_finished_handler_closes_it() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let history = node.history("rooms").await.unwrap();
    for (room, pause, expected_code) in [("slow", millis(10), 1000), ("too slow", millis(500), 1013)] {
        let history = history.clone();
        let mut peer = Peer::served_by(&sockets, SMALL_BUFFER, async move |client| {
            client.follow(&history, room, Start::Now).await?;
            for number in 0..300 {
                history.publish(room, numbered(number, 10 << 10)).await?;
            }
            sleep(millis(100)).await;
            Ok(())
        });
        assert_eq!(peer.event().await["type"], "following");
        let mut numbers = Vec::new();
        let code = loop {
            match peer.read().await {
                Ok(event) => numbers.push(number(&event)),
                Err(code) => break code,
            }
            sleep(pause).await;
        };
        assert_eq!(code, expected_code);
        assert_eq!(numbers, Vec::from_iter(0..numbers.len() as u64));
        assert_eq!(numbers.len() == 300, code == 1000, "{}", numbers.len());
    }
}

// Catches: a reply that makes the client count as busy, so that its own message waits for the write interval.
#[tokio::test(start_paused = true)]
async fn a_reply_does_not_delay_the_next_message() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let history = node.history("rooms").await.unwrap();
    let (mut peer, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    client.follow(&history, "lobby", Start::Now).await.unwrap();
    assert_eq!(peer.event().await["type"], "following");
    sleep(secs(1)).await;
    client.reply("key", Ok(())).await;
    assert_eq!(peer.event().await["key"], "key");

    let replied = tokio::time::Instant::now();
    for (message, delay) in [("quiet", 0), ("busy", 10)] {
        history.publish("lobby", message).await.unwrap();
        assert_eq!(text(&peer.event().await), message);
        assert_eq!(replied.elapsed(), millis(delay));
    }
}

// Catches: a dispatcher that leaves the rest of a burst, or the messages of a large room, to no thread.
#[tokio::test(start_paused = true)]
async fn a_dispatcher_delivers_more_than_a_waking_thread_may() {
    for (followers, messages) in [(3, 600), (300, 3)] {
        let (node, sockets) = lone_node(SocketOptions::default()).await;
        let history = node.history("rooms").await.unwrap();
        let mut peers = Vec::new();
        for _ in 0..followers {
            let (mut peer, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
            client.follow(&history, "lobby", Start::Now).await.unwrap();
            assert_eq!(peer.event().await["type"], "following");
            peers.push(peer);
        }
        sleep(secs(1)).await;
        let publishes = (0..messages).map(|number| history.publish("lobby", numbered(number, 10)));
        futures_util::future::try_join_all(publishes).await.unwrap();
        for peer in &mut peers {
            let mut numbers = Vec::new();
            for _ in 0..messages {
                numbers.push(number(&peer.event().await));
            }
            numbers.sort_unstable();
            assert_eq!(numbers, Vec::from_iter(0..messages));
        }
    }
}

// Catches: a follower and a dispatcher that never meet, because one of them has skipped a removed message.
#[tokio::test(start_paused = true)]
async fn a_replay_whose_last_message_was_removed_ends_at_once() {
    let (network, [a, b, _c]) = three_nodes(1).await;
    let (writer, history) = (a.history("rooms").await.unwrap(), b.history("rooms").await.unwrap());
    let sockets = default_sockets(&b);
    for (room, is_seen_by_dispatcher) in [("seen", true), ("unseen", false)] {
        let (mut other, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
        client.follow(&history, room, Start::Now).await.unwrap();
        writer.publish(room, "0").await.unwrap();
        assert_eq!(other.events().await.len(), 2);
        if !is_seen_by_dispatcher {
            network.cut("a", "b");
            network.cut("c", "b");
            sleep(secs(5)).await;
        }
        let last = writer.publish(room, "1").await.unwrap();
        sleep(millis(100)).await;
        writer.remove(room, last).await.unwrap();
        network.heal_all();
        sleep(secs(5)).await;
        assert_eq!(other.events().await.len(), usize::from(is_seen_by_dispatcher));

        for (start, messages) in [(Start::Last(50), 0..1), (Start::Now, 0..0)] {
            let history = history.clone();
            let began = tokio::time::Instant::now();
            let mut peer = Peer::served_by(&sockets, LARGE_BUFFER, async move |client| {
                Ok(client.follow(&history, room, start).await?)
            });
            assert_eq!(peer.event().await["type"], "following");
            for message in messages {
                assert_eq!(number(&peer.event().await), message);
            }
            assert_eq!(peer.close_code().await, 1000, "{room}, {start:?}");
            assert!(began.elapsed() < secs(1), "{room}, {start:?}");
        }
    }
}

// Catches: rooms that all see space in the client's queue, and then each add a message to it.
#[tokio::test(start_paused = true)]
async fn a_stalled_client_that_resumes_in_many_rooms_queues_little() {
    let (_network, nodes) = three_nodes(1).await;
    let histories = futures_util::future::join_all(nodes.iter().map(|node| node.history("rooms"))).await;
    let history = histories[0].as_ref().unwrap();
    let rooms = Vec::from_iter((0..40).map(|room| room.to_string()));
    for room in &rooms {
        history.publish(room, numbered(0, 65_000)).await.unwrap();
    }
    let (mut peer, client) = Peer::connect(&default_sockets(&nodes[0]), SMALL_BUFFER).await;
    let follows = rooms.iter().map(|room| client.follow(history, room, Start::Last(1)));
    futures_util::future::try_join_all(follows).await.unwrap();
    sleep(secs(1)).await;
    let queued = metric(&nodes[0], "muster_websocket_queued_bytes");
    assert!(queued < 400 << 10, "{queued}");
    assert_eq!(peer.events().await.len(), 2 * rooms.len());
}

// Catches: a share that omits the name or the overhead of a new group.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn one_user_on_all_nodes_cannot_empty_the_groups_of_others() {
    let (_network, nodes) = three_nodes(1).await;
    let mut histories = Vec::new();
    for node in &nodes {
        histories.push(node.history(HistoryConfig::new("rooms").max_memory(32 << 20)).await.unwrap());
    }
    let inboxes = Vec::from_iter((0..40).map(|number| format!("inbox:{number}")));
    for inbox in &inboxes {
        histories[0].publish(inbox, "only").await.unwrap();
    }
    for number in 0..3000 {
        histories[0].publish(format!("chat:{}", number % 100), vec![b'x'; 16_000]).await.unwrap();
    }
    for (node, history) in nodes.iter().zip(&histories) {
        let sockets = Sockets::new(node, SocketOptions::default()).unwrap();
        let (_peer, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
        for number in 0.. {
            let group = format!("{}{number:0800}", node.node());
            if let Err(error) = client.publish_once(history, group, "eve", "key", "x").await {
                assert!(matches!(error, ClientError::History(HistoryError::TooManyGroups)), "{error}");
                break;
            }
        }
    }
    for inbox in &inboxes {
        assert_eq!(histories[1].read(inbox, Start::Last(1), 1).await.unwrap().messages.len(), 1, "{inbox}");
    }
}

// Catches: a share that a named user renews by reconnecting, or that other connections draw on.
#[tokio::test(start_paused = true)]
async fn the_connections_of_a_named_user_have_one_share() {
    let (_network, nodes) = three_nodes(1).await;
    let config = HistoryConfig::new("rooms").max_memory(3 << 20);
    let opened = futures_util::future::join_all(nodes.iter().map(|node| node.history(config.clone()))).await;
    let history = opened[0].as_ref().unwrap();
    for number in 0..300 {
        history.publish(format!("chat:{}", number % 100), vec![b'x'; 16_000]).await.unwrap();
    }
    let sockets = Sockets::new(&nodes[0], SocketOptions::default()).unwrap();
    let mut accepted = Vec::new();
    for (connection, user) in [Some("eve"), Some("eve"), Some("ada"), None, None].into_iter().enumerate() {
        let (_peer, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
        user.inspect(|user| client.set_user(user));
        let mut count = 0;
        while client.publish(history, format!("{connection}:{count}"), vec![b'x'; 4000]).await.is_ok() {
            count += 1;
        }
        accepted.push(count);
    }
    assert_eq!(accepted, [11, 0, 11, 11, 11]);
}

// Catches: a share that lets one user push out more than 15 % of the others' messages, or use up a node's keys.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn one_user_who_floods_a_full_history_leaves_the_others_most_of_it() {
    const MAX_MEMORY: usize = 12 << 20;
    let rooms = Vec::from_iter((0..200).map(|number| format!("room:{number}")));
    for (flood, groups, len, rounds) in
        [("keys", 1, 1, 2000), ("large messages", 100, 60_000, 40), ("new groups", usize::MAX, 1, 2000)]
    {
        let (_network, nodes) = three_nodes(1).await;
        // A group may take as much of the memory as with the default options.
        let config = HistoryConfig::new("rooms").max_memory(MAX_MEMORY as u64).max_bytes(MAX_MEMORY / 48);
        let mut servers = Vec::new();
        for node in &nodes {
            let history = node.history(config.clone()).await.unwrap();
            servers.push((history, Peer::connect(&default_sockets(node), LARGE_BUFFER).await));
        }
        let backend = servers[0].0.clone();
        sleep(secs(601)).await;
        while backend.stats().evictions == 0 {
            let publishes = rooms.iter().map(|room| backend.publish(room, vec![b'x'; 1000]));
            futures_util::future::try_join_all(publishes).await.unwrap();
            sleep(secs(1)).await;
        }
        let retained = async || -> usize {
            let reads = rooms.iter().map(|room| backend.read(room, Start::Beginning, 10_000));
            let pages = futures_util::future::try_join_all(reads).await.unwrap();
            pages.iter().map(|page| page.messages.len()).sum()
        };
        let before = retained().await;
        let mut refused = 0;
        for round in 0..rounds {
            let publish = async |number: usize| {
                let (history, (_, client)) = &servers[number % 3];
                let (group, key) = (format!("eve:{}", number % groups), number.to_string());
                client.publish_once(history, group, "eve", &key, vec![b'x'; len]).await
            };
            let results = futures_util::future::join_all((30 * round..30 * (round + 1)).map(publish)).await;
            refused += results.iter().filter(|result| result.is_err()).count();
            sleep(millis(10)).await;
        }
        let after = retained().await;
        println!("{flood}: {after} of {before}");
        assert!(refused > 0 && 100 * after >= 85 * before, "{after} of {before} beside {flood}");
        for (history, (_, client)) in &servers {
            client.publish_once(history, "room:0", "ada", "key", "hello").await.unwrap();
        }
    }
}
