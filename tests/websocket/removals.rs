//! Removing a client from a room, and closing it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_router::history::Start;
use muster_router::websocket::{ClientError, Frame, Incoming, SocketOptions};
use muster_router::{Muster, Received};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::peer::*;
use crate::support::metric;

#[tokio::test(start_paused = true)]
async fn a_removal_ends_everything_at_once_however_far_behind_the_client_is() {
    let (_network, [a, b, _c]) = three_nodes(1).await;
    let _backup = a.history("rooms").await.unwrap();
    let history = b.history("rooms").await.unwrap();
    let (mut peer, mut client) = Peer::joined(&default_sockets(&b), SMALL_BUFFER, &["user:7", "room"]).await;
    client.follow(&history, "room", Start::Now).await.unwrap();
    client.track("room", "7", "").await.unwrap();
    client.watch("room").await.unwrap();
    for number in 0..1000 {
        history.publish("room", numbered(number, 100)).await.unwrap();
        b.broadcast("room", numbered(number, 100)).await.unwrap();
    }
    a.broadcast("user:7", "for another group").await.unwrap();
    peer.say("sent before the removal").await;

    assert_eq!(a.remove_members("user:7", "room").await.unwrap().count, 1);
    assert_eq!(a.presence("room").list().await.unwrap().keys(), [""; 0]);
    history.publish("room", "later").await.unwrap();
    let mut events = peer.events().await;
    assert_eq!(events.pop(), Some(json!({ "type": "removed", "room": "room" })));
    assert_eq!(text(&events.pop().unwrap()), "for another group");
    let bytes: usize = events.iter().map(|event| event.to_string().len()).sum();
    assert!(
        bytes < SMALL_BUFFER + 250,
        "only the stream's buffer and a half-written frame remain: {events:?}"
    );

    assert_eq!(client.recv().await, Some(Incoming::Removed("room".into())));
    assert_eq!(client.recv().await, Some(Incoming::Message(Frame::from("sent before the removal"))));
    assert!(!client.is_in("room") && client.is_in("user:7"));
    // Leaving does not lift the removal.
    assert!(!client.leave("room"));
    assert!(matches!(client.broadcast_to_others("room", "no").await, Err(ClientError::Removed { .. })));
    assert!(matches!(client.publish(&history, "room", "no").await, Err(ClientError::Removed { .. })));
    client.broadcast_to_others("elsewhere", "yes").await.unwrap();

    client.join("room").await.unwrap();
    client.broadcast_with("room", "again", Default::default()).await.unwrap();
    assert_eq!(text(&peer.event().await), "again");
}

#[tokio::test(start_paused = true)]
async fn a_removal_between_or_during_the_calls_that_enter_a_room_is_not_undone() {
    let (network, [a, b, _c]) = three_nodes(1).await;
    let history = a.history("rooms").await.unwrap();
    let sockets = default_sockets(&a);
    let (_peer, client) = Peer::joined(&sockets, LARGE_BUFFER, &["user:7", "room"]).await;
    a.remove_members("user:7", "room").await.unwrap();
    assert!(matches!(client.follow(&history, "room", Start::Now).await, Err(ClientError::Removed { .. })));
    // The error has told the handler.
    client.join("room").await.unwrap();

    let _entry = b.track("room", "bob", "").await.unwrap();
    network.delay("b", "a", millis(200)..millis(201));
    let removal = async {
        sleep(millis(50)).await;
        a.remove_members("user:7", "room").await.unwrap()
    };
    let (watched, removal) = tokio::join!(client.watch("room"), removal);
    assert!(matches!(watched, Err(ClientError::Removed { .. })), "{watched:?}");
    assert_eq!((removal.count, a.local_member_count("room")), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn close_members_closes_the_socket_and_discards_its_unread_messages() {
    let (_network, [a, b, _c]) = three_nodes(1).await;
    let (mut peer, mut client) = Peer::joined(&default_sockets(&b), SMALL_BUFFER, &["user:7", "room"]).await;
    client.track("hall", "7", "").await.unwrap();
    for number in 0..1000 {
        b.broadcast("room", numbered(number, 100)).await.unwrap();
    }
    peer.say("never handled").await;
    assert_eq!(a.close_members("user:7").await.unwrap().count, 1);
    assert_eq!(metric(&b, "muster_members"), 0);
    assert_eq!(a.presence("hall").list().await.unwrap().keys(), [""; 0]);
    assert_eq!(client.recv().await, None);
    assert!(matches!(client.broadcast_to_others("anywhere", "no").await, Err(ClientError::Removed { .. })));
    assert_eq!(client.join("room").await, Err(ClientError::Closed));

    let mut messages = 0;
    while peer.event().await != json!({ "type": "removed", "room": null }) {
        messages += 1;
    }
    assert!(messages < 10, "{messages}");
    assert_eq!(peer.close_code().await, 1008);
    assert_eq!(client.closed().await, 1008);
}

/// Returns the number of turns that another task gets while `group`'s members are closed. A scan yields often.
async fn turns_of_close(node: &Muster, group: &str) -> usize {
    let turns = Arc::new(AtomicUsize::new(0));
    let counter = turns.clone();
    let other_task = tokio::spawn(async move {
        loop {
            counter.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    });
    node.close_members(group).await.unwrap();
    other_task.abort();
    turns.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn a_logout_scans_the_other_members_only_after_join_as() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let (_peer, client) = Peer::joined(&sockets, LARGE_BUFFER, &["socket", "room"]).await;
    let mut inbox = node.inbox();
    inbox.join_all(["inbox", "room"]).await.unwrap();
    let _subscription = node.subscribe("subscription").await.unwrap();
    let (_other_peer, other) = Peer::joined(&sockets, LARGE_BUFFER, &["with join_as"]).await;
    let (sender, _receiver) = tokio::sync::mpsc::channel(1);
    let _membership = node.join_as("room", other.id().clone(), sender).await.unwrap();

    let with_scan = turns_of_close(&node, "with join_as").await;
    assert_eq!(node.local_member_count("room"), 2);
    for group in ["socket", "inbox", "subscription"] {
        let turns = turns_of_close(&node, group).await;
        assert!(turns + 4 < with_scan, "{group}: {turns} turns, and {with_scan} with a scan");
    }
    assert_eq!(metric(&node, "muster_members"), 0);
    assert_eq!(client.closed().await, 1008);
    assert_eq!(inbox.recv().await, None::<Received>);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_fails_or_is_dropped_leaves_the_client_as_it_was() {
    let (network, [a, b, _c]) = three_nodes(1).await;
    let sockets = muster_router::websocket::Sockets::new(&a, SocketOptions::default().max_groups(2)).unwrap();
    let (mut peer, client) = Peer::joined(&sockets, LARGE_BUFFER, &["kept"]).await;
    assert!(matches!(client.join("").await, Err(ClientError::Join(_))));
    assert!(matches!(client.track("new", "", "").await, Err(ClientError::Presence(_))));
    assert!(matches!(client.track("kept", "", "").await, Err(ClientError::Presence(_))));

    let remote = crate::support::group_routed_by(&a, "b", "remote");
    network.delay("b", "a", millis(200)..millis(201));
    assert!(tokio::time::timeout_at(Instant::now() + millis(50), client.join(&remote)).await.is_err());
    assert_eq!(metric(&a, "muster_members"), 1);

    // A leave undoes the join in progress, but not one that begins after it.
    let rejoin = async {
        sleep(millis(50)).await;
        assert!(client.leave(&remote));
        client.join(&remote).await
    };
    assert_eq!(tokio::join!(client.join(&remote), rejoin), (Ok(()), Ok(())));
    assert!(matches!(client.join("third").await, Err(ClientError::TooManyGroups { max: 2, .. })));
    for group in ["kept", &remote] {
        b.broadcast(group, "arrives").await.unwrap();
        assert_eq!(peer.event().await["room"], group);
    }
}

#[tokio::test(start_paused = true)]
async fn a_removal_stops_the_unread_messages_of_a_client_that_has_hung_up() {
    for closes in [true, false] {
        let (_network, [a, b, _c]) = three_nodes(1).await;
        let sent = Arc::new(AtomicUsize::new(0));
        let counter = sent.clone();
        let mut peer = Peer::served_by(&default_sockets(&b), LARGE_BUFFER, async move |mut client| {
            client.join("user:7").await?;
            client.track("room", "7", "").await?;
            while client.recv().await.is_some() {
                sleep(millis(100)).await;
                if client.broadcast_to_others("room", "spam").await.is_ok() {
                    counter.fetch_add(1, Ordering::Relaxed);
                }
            }
            Ok(())
        });
        sleep(secs(1)).await;
        for _ in 0..500 {
            peer.say("spam").await;
        }
        drop(peer);
        sleep(millis(550)).await;
        assert_eq!(a.presence("room").list().await.unwrap().keys(), [""; 0]);
        let removal =
            if closes { a.close_members("user:7").await } else { a.remove_members("user:7", "room").await };
        assert_eq!(removal.unwrap().count, 1);
        // A broadcast that has begun may still end.
        sleep(millis(30)).await;
        let before = sent.load(Ordering::Relaxed);
        sleep(secs(55)).await;
        assert_eq!((sent.load(Ordering::Relaxed), metric(&b, "muster_members")), (before, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_has_hung_up_is_a_member_for_a_minute_at_most() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    for (has_sent, members) in [(false, 0), (true, 1)] {
        let mut peer = Peer::served_by(&sockets, LARGE_BUFFER, async |client| {
            client.join("room").await?;
            std::future::pending().await
        });
        sleep(secs(1)).await;
        if has_sent {
            peer.say("never received").await;
        }
        drop(peer);
        sleep(millis(1)).await;
        assert_eq!(node.local_member_count("room"), members);
        sleep(secs(60)).await;
        assert_eq!(node.local_member_count("room"), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn close_members_discards_the_queue_of_a_client_that_is_closing() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let mut peer = Peer::served_by(&sockets, SMALL_BUFFER, async |mut client| {
        client.join("user:7").await?;
        client.recv().await;
        for _ in 0..100 {
            client.send(json!({ "text": numbered(0, 1000) }).to_string()).await?;
        }
        client.close(1000, "")?;
        std::future::pending().await
    });
    peer.say("request").await;
    sleep(secs(1)).await;
    node.close_members("user:7").await.unwrap();
    let mut messages = 0;
    while peer.event().await["type"] != "removed" {
        messages += 1;
    }
    assert_eq!((messages, peer.close_code().await), (1, 1008));
}
