//! Handlers and encoders that fail or panic.

use muster_router::history::Start;
use muster_router::websocket::{Event, SocketOptions, json};
use serde_json::json;

use crate::peer::*;
use crate::presence::List;
use crate::support::metric;

#[tokio::test(start_paused = true)]
async fn a_failed_handler_closes_only_its_client() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut bystander, _client) = Peer::joined(&sockets, LARGE_BUFFER, &["room"]).await;
    let cases = [("error", "internal error"), ("panic", "internal error"), ("join", "internal error")];
    for (failure, reason) in cases {
        let mut peer = Peer::served_by(&sockets, LARGE_BUFFER, async move |client| {
            client.track("room", "ada", "").await?;
            client.send("last words").await?;
            match failure {
                "error" => Err("the password of the database is wrong".into()),
                "panic" => panic!("the handler panics"),
                _ => Ok(client.join("").await?),
            }
        });
        peer.frame().await;
        assert_eq!(peer.frame().await, Some((TEXT, b"last words".to_vec())));
        let (kind, payload) = peer.frame().await.unwrap();
        assert_eq!((kind, &payload[..2]), (CLOSE, &1011u16.to_be_bytes()[..]));
        assert!(String::from_utf8_lossy(&payload).contains(reason), "{}", payload.escape_ascii());
        assert_eq!(node.presence("room").list().await.unwrap().keys(), [""; 0]);
        node.broadcast("room", failure).await.unwrap();
        assert_eq!(text(&bystander.event().await), failure);
    }
    assert_eq!(metric(&node, "muster_panics_total"), 1);
}

#[tokio::test(start_paused = true)]
async fn an_event_for_which_the_encoder_panics_becomes_a_gap() {
    let options = SocketOptions::default().encoder(|event| {
        let frame = json::encode(event)?;
        assert!(!String::from_utf8_lossy(frame.as_bytes()).contains("poison"), "the encoder panics");
        Some(frame)
    });
    let (node, sockets) = lone_node(options).await;
    let history = node.history("rooms").await.unwrap();
    let mut clients = Vec::new();
    for _ in 0..2 {
        let (mut peer, client) = Peer::joined(&sockets, LARGE_BUFFER, &["room"]).await;
        client.follow(&history, "room", Start::Now).await.unwrap();
        client.watch("room").await.unwrap();
        peer.events().await;
        clients.push((peer, client));
    }
    let gap = json!({ "type": "gap", "room": "room", "missed": 1 });
    for payload in ["poison", "broadcast"] {
        node.broadcast("room", payload).await.unwrap();
    }
    for payload in ["poison", "published"] {
        history.publish("room", payload).await.unwrap();
    }
    for (peer, _) in &mut clients {
        let events = peer.events().await;
        assert_eq!((&events[0], text(&events[1])), (&gap, "broadcast"));
        assert_eq!((&events[2], text(&events[3])), (&gap, "published"));
    }
    assert_eq!(metric(&node, "muster_panics_total"), 2);

    let _ada = node.track("room", "ada", "").await.unwrap();
    let poison = node.track("room", "poison", "").await.unwrap();
    let (peer, _) = &mut clients[0];
    assert_eq!(peer.events().await.last(), Some(&gap));
    drop(poison);
    let events = peer.events().await;
    assert_eq!((&events[0]["type"], List::of(&events).entries()), (&json!("presence"), vec!["ada".into()]));
}

#[tokio::test(start_paused = true)]
async fn a_client_is_closed_if_its_gap_cannot_be_encoded() {
    let options = SocketOptions::default().encoder(|event| match event {
        Event::Message(message) if message.payload() == "fine" => json::encode(event),
        _ => panic!("the encoder panics"),
    });
    let (node, sockets) = lone_node(options).await;
    let (mut peer, _client) = Peer::joined(&sockets, LARGE_BUFFER, &["room"]).await;
    let (mut bystander, _other) = Peer::joined(&sockets, LARGE_BUFFER, &["other"]).await;
    node.broadcast("room", "poison").await.unwrap();
    assert_eq!(peer.close_code().await, 1011);
    node.broadcast("other", "fine").await.unwrap();
    assert_eq!(text(&bystander.event().await), "fine");
}
