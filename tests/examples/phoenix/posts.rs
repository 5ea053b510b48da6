//! The topics that a broadcast over HTTP reaches.

use serde_json::{Value, json};

use super::harness::{Server, V2};

fn batch(topic: &str, event: &str, payload: Value) -> Value {
    json!({ "messages": [{ "topic": topic, "event": event, "payload": payload }] })
}

#[tokio::test(start_paused = true)]
async fn the_route_chooses_the_phoenix_topic_the_supabase_channel_or_both() {
    let server = Server::alone().await;
    let mut phoenix = server.member(V2, "room:1", json!({})).await;
    let mut supabase = server.member(V2, "realtime:room:1", json!({})).await;
    for prefix in ["", "/socket", "/realtime/v1"] {
        let path = format!("{prefix}/api/broadcast");
        assert_eq!(server.post(&path, "", batch("room:1", "say", json!(prefix))).await, (202, String::new()));
        assert_eq!(server.post(&format!("{path}/room%3A1/events/say"), "", json!(prefix)).await.0, 202);
    }
    phoenix.settle().await;
    assert_eq!(phoenix.take_all("say"), ["", "", "/socket", "/socket"]);
    supabase.settle().await;
    let payloads: Vec<_> =
        supabase.take_all("broadcast").iter().map(|sent| sent["payload"].clone()).collect();
    assert_eq!(payloads, ["", "", "/realtime/v1", "/realtime/v1"]);
}

#[tokio::test(start_paused = true)]
async fn a_reserved_event_reaches_no_phoenix_client_and_the_response_says_so() {
    let server = Server::alone().await;
    let mut phoenix = server.member(V2, "room", json!({})).await;
    let reserved = batch("room", "phx_close", json!({}));
    assert_eq!(server.post("/socket/api/broadcast", "", reserved.clone()).await.0, 400);
    let (status, body) = server.post("/api/broadcast", "", reserved).await;
    assert_eq!(status, 202);
    let skipped = json!({ "skipped": [{ "topic": "room", "error": "the event \"phx_close\" is reserved" }] });
    assert_eq!(body, skipped.to_string());
    phoenix.settle().await;
    assert!(phoenix.take_all("phx_close").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_broadcast_that_cannot_be_stored_is_refused() {
    let server = Server::alone().await;
    let post = async |path| server.post(path, "", json!({})).await.0;
    assert_eq!(post("/api/broadcast/room/events/say?persist=true").await, 400);
    assert_eq!(post("/socket/api/broadcast/room/events/say?persist=true&private=true").await, 400);
    assert_eq!(post("/api/broadcast/room/events/say?persist=true&private=true").await, 202);
}
