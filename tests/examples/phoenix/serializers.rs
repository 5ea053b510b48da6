//! Clients of serializers 1.0.0 and 2.0.0 in one room.

use muster_router::transport::memory::Network;
use serde_json::json;

use super::harness::{Server, V1, V2};

#[tokio::test(start_paused = true)]
async fn both_serializers_share_broadcasts_and_presence() {
    let [a, b, c] = Server::cluster(&Network::new()).await;
    let mut members = [
        a.member("/socket/websocket", "room", json!({ "presence": { "key": "none" } })).await,
        b.member(V1, "room", json!({ "presence": { "key": "one" } })).await,
        c.member(V2, "room", json!({ "presence": { "key": "two" } })).await,
    ];
    // The second is sent in fragments, some of which end within a character.
    let payloads = [json!({ "text": "\"\n" }), json!({ "text": "€".repeat(9000) }), json!([])];
    for (member, payload) in members.iter_mut().zip(&payloads) {
        member.ask("s\"ay", payload.clone()).await.unwrap();
    }
    for member in &mut members {
        assert_eq!(member.online().await, json!({ "none": [{}], "one": [{}], "two": [{}] }));
        assert_eq!(member.take_all("s\"ay"), payloads);
    }
}

#[tokio::test(start_paused = true)]
async fn serializer_1_gets_binary_broadcasts_in_base64_also_in_a_replay() {
    let server = Server::alone().await;
    let mut sender = server.member(V2, "realtime:a", json!({ "private": true })).await;
    let mut live = server.member(V1, "realtime:a", json!({ "private": true })).await;
    sender.send(&b"\x03\x00\x00\x0a\x03\x10\x00realtime:asay{\"persist\":true}\x00\x5b\xff"[..]).await;
    let received = live.expect("broadcast").await.payload;
    assert_eq!(received["event"], "say");
    assert_eq!(received["payload"], json!({ "base64": "AFv/" }));

    let config = json!({ "private": true, "broadcast": { "replay": { "since": 0 } } });
    let replayed = server.member(V1, "realtime:a", config).await.expect("broadcast").await.payload;
    assert_eq!(replayed["payload"], received["payload"]);
    assert_eq!(replayed["meta"], json!({ "id": received["meta"]["id"], "replayed": true }));
}

#[tokio::test(start_paused = true)]
async fn a_numeric_ref_is_returned_as_a_number() {
    let mut client = Server::alone().await.connect(V1).await;
    client.send(r#"{"topic":"room","event":"phx_join","payload":{},"ref":0}"#).await;
    let reply = client.expect("phx_reply").await;
    assert_eq!(reply.push_ref, 0);
    assert_eq!(reply.payload["status"], "ok");
}

#[tokio::test(start_paused = true)]
async fn an_unknown_version_and_a_frame_of_the_other_version_are_refused() {
    let server = Server::alone().await;
    assert_eq!(server.try_connect("/socket/websocket?vsn=3.0.0", None).await.err(), Some(400));
    let mut client = server.connect(V1).await;
    client.send(r#"["1","1","room","phx_join",{}]"#).await;
    assert!(client.expect_close().await.reason.contains("connect with vsn=2.0.0"));
}
