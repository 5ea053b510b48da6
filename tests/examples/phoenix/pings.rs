//! Clients that have vanished, and live ones that send no heartbeats.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::harness::{Server, V2};

#[tokio::test(start_paused = true)]
async fn a_vanished_client_leaves_within_a_minute_and_a_quiet_one_stays() {
    let server = Server::alone().await;
    let _vanished = server.member(V2, "room", json!({ "presence": { "key": "vanished" } })).await;
    let mut quiet = server.member(V2, "room", json!({ "presence": { "key": "quiet" } })).await;
    quiet.listen(Duration::from_secs(25)).await;
    assert_eq!(quiet.online().await, json!({ "quiet": [{}], "vanished": [{}] }));
    for secs in [25, 600] {
        quiet.listen(Duration::from_secs(secs)).await;
        assert_eq!(quiet.online().await, json!({ "quiet": [{}] }));
    }
}

// Catches: a client that is closed while the pings wait behind its messages in the socket's buffers.
#[tokio::test(start_paused = true)]
async fn a_slow_client_stays_connected() {
    const MESSAGES: usize = 20;
    let server = Server::alone().await;
    let mut slow = server.connect_with_large_buffer().await;
    slow.join("room", json!({})).await.unwrap();
    let mut sender = server.member(V2, "room", json!({ "broadcast": { "self": false } })).await;
    for _ in 0..MESSAGES {
        sender.ask("say", json!({ "text": "x".repeat(16 << 10) })).await.unwrap();
    }
    for _ in 0..MESSAGES {
        sleep(Duration::from_secs(6)).await;
        slow.expect("say").await;
    }
    slow.ask("say", json!({})).await.unwrap();
}
