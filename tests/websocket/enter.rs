//! Entering rooms in one step, and ending one part of a room.

use muster_router::Muster;
use muster_router::history::{History, Start};
use muster_router::websocket::{Client, Refusal, Reply, Request, Room, SocketOptions};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::peer::*;

fn join() -> Request<()> {
    serde_json::from_value(json!({ "type": "join", "room": "r", "key": "k" })).unwrap()
}

fn whole(room: &str, history: &History) -> Room {
    Room::new(room).join().follow(history, Start::Last(5)).track("ada", "new").watch()
}

async fn setup() -> (Muster, History, Peer, Client) {
    let (node, sockets) = lone_node(SocketOptions::default().leave_delay(secs(10))).await;
    let history = node.history("messages").await.unwrap();
    history.publish("r", "stored").await.unwrap();
    let (peer, client) = Peer::joined(&sockets, LARGE_BUFFER, &["user"]).await;
    (node, history, peer, client)
}

fn types(events: &[Value]) -> Vec<&str> {
    events.iter().map(|event| event["type"].as_str().unwrap()).collect()
}

/// Returns the metadata of the room's entries.
async fn listed(node: &Muster, room: &str) -> Vec<String> {
    let snapshot = node.presence(room).list().await.unwrap();
    snapshot.entries.iter().map(|entry| String::from_utf8(entry.meta().to_vec()).unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn the_answer_precedes_every_frame_of_the_room() {
    for data in [None, Some(json!("topic"))] {
        let (node, history, mut peer, client) = setup().await;
        let entrance = client.enter([whole("r", &history)], async { Ok(()) }).await.unwrap();
        let position = entrance.position("r");
        node.broadcast("r", "early").await.unwrap();
        assert_eq!(peer.events().await, [] as [Value; 0]);
        assert!(!client.is_in("r"));

        let reply = data.clone().into_iter().fold(Reply::from(entrance), Reply::with_data);
        client.reply(&join(), Ok(reply)).await;
        let mut events = peer.events().await;
        if let Some(data) = data {
            // The early broadcast may have changed the topic.
            assert_eq!(events[0]["data"], data);
            assert_eq!(events.remove(2), json!({ "type": "gap", "room": "r", "missed": 0 }));
        }
        events[2..].sort_by_key(|event| event["type"].to_string());
        assert_eq!(types(&events), ["ok", "following", "history", "presence"]);
        assert_eq!(events[1]["position"], json!(position));
        assert_eq!(events[3]["entries"][0]["key"], "ada");
        node.broadcast("r", "late").await.unwrap();
        assert_eq!(text(&peer.event().await), "late");
    }
}

#[tokio::test(start_paused = true)]
async fn a_removal_after_the_authorization_keeps_the_client_out_of_all_rooms() {
    let (node, history, mut peer, client) = setup().await;
    let authorize = async {
        node.remove_members("user", "r").await?;
        Ok(())
    };
    let entered = client.enter([whole("other", &history), whole("r", &history)], authorize).await;
    client.reply(&join(), entered.map(Into::into)).await;
    let refusal = error(Some("k"), "internal error", "removed", "refused", false);
    assert_eq!(peer.events().await, [json!({ "type": "removed", "room": "r" }), refusal]);
    for room in ["other", "r"] {
        assert!(!client.is_in(room));
        assert_eq!(listed(&node, room).await, [""; 0]);
        assert!(node.local_members(room).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_or_dropped_call_leaves_the_client_as_it_was() {
    let (node, history, mut peer, client) = setup().await;
    client.track("old", "ada", "old").await.unwrap();
    let rooms = || vec![whole("old", &history), whole("r", &history)];
    let failing = [rooms(), vec![Room::new("last").track("", "")]].concat();

    client.enter(rooms(), async { Err(Refusal::new("no").into()) }).await.unwrap_err();
    client.enter(failing, async { Ok(()) }).await.unwrap_err();
    drop(client.enter(rooms(), async { Ok(()) }).await.unwrap());

    sleep(secs(1)).await;
    for room in ["old", "r"] {
        node.broadcast(room, "unheard").await.unwrap();
        history.publish(room, "unheard").await.unwrap();
    }
    assert_eq!(peer.events().await, [] as [Value; 0]);
    assert_eq!(listed(&node, "old").await, ["old"]);
    assert_eq!(listed(&node, "r").await, [""; 0]);
    assert!(client.is_in("old") && node.local_members("r").is_empty());
}

#[tokio::test(start_paused = true)]
async fn watching_and_tracking_each_end_alone() {
    let (node, history, mut peer, client) = setup().await;
    let entrance = client.enter([whole("r", &history)], async { Ok(()) }).await.unwrap();
    entrance.greet(r#"{"type":"hello"}"#).await.unwrap();
    assert_eq!(peer.events().await[0]["type"], "hello");

    assert!(client.untrack("r") && !client.untrack("r"));
    assert_eq!(peer.events().await[0]["left"].as_array().unwrap().len(), 1);
    client.track("r", "ada", "back").await.unwrap();
    assert_eq!(types(&peer.events().await), ["presence_diff"]);

    assert!(client.unwatch("r") && !client.unwatch("r") && !client.unwatch("other"));
    let _bob = node.track("r", "bob", "back").await.unwrap();
    node.broadcast("r", "hi").await.unwrap();
    history.publish("r", "hi").await.unwrap();
    assert_eq!(types(&peer.events().await), ["message", "history"]);
    assert_eq!(listed(&node, "r").await, ["back", "back"]);
}
