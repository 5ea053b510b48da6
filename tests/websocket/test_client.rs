//! The client with which applications test their handlers.

use muster_router::websocket::{Frame, Incoming, Refusal, SocketOptions, TestClient, TestError};
use serde_json::json;
use tokio::time::sleep;

use crate::peer::*;

#[tokio::test(start_paused = true)]
async fn it_stays_connected_for_an_hour_and_keeps_the_events_before_an_answer() {
    let (_node, sockets) = lone_node(SocketOptions::default()).await;
    let mut ada = TestClient::connect(&sockets, async |mut client| {
        client.recv().await;
        client.reply("other", Ok(())).await;
        client.reply("mine", Ok(())).await;
        client.recv().await;
        Err(Refusal::new("goodbye").into())
    });
    sleep(secs(3600)).await;
    assert_eq!(ada.request(json!({ "key": "mine" })).await, Ok(json!({ "type": "ok", "key": "mine" })));
    assert_eq!(ada.event().await.unwrap()["key"], "other");
    assert_eq!(ada.event().await, Err(TestError::Timeout));
    assert!(matches!(ada.request(json!(7)).await, Err(TestError::Format(_))));
    for _ in 0..2 {
        let end = ada.request(json!({})).await;
        assert!(matches!(end, Err(TestError::Closed { code: 1011, reason, .. }) if reason == "goodbye"));
    }
}

#[tokio::test(start_paused = true)]
async fn it_exchanges_any_frames_and_hangs_up_when_it_is_dropped() {
    let (node, sockets) =
        lone_node(SocketOptions::default().max_message_bytes(1 << 20).encoder(|_| None)).await;
    let (sender, count) = tokio::sync::oneshot::channel();
    let mut ada = TestClient::connect(&sockets, async |mut client| {
        let mut count = 0;
        while let Some(Incoming::Message(frame)) = client.recv().await {
            let _closed = client.send(frame).await;
            count += 1;
        }
        sender.send(count).unwrap();
        Ok(())
    });
    for frame in [Frame::from("é"), vec![0xff; 126].into(), vec![0xff; 70_000].into()] {
        ada.send(frame.clone());
        assert_eq!(ada.recv().await, Ok(frame));
    }
    ada.send("last");
    drop(ada);
    assert_eq!(count.await, Ok(4));
    sleep(secs(1)).await;
    assert_eq!(closed_count(&node, "client"), 1);
}
