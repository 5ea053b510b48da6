//! Clients that break the protocol, the format or the limits.

use muster_router::websocket::{Action, Frame, Incoming, Request, SocketOptions};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use crate::peer::*;
use crate::support::metric;

const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// The first bytes of the fragments of a text.
const FIRST: u8 = 0x01;
const MIDDLE: u8 = 0x00;
const LAST: u8 = 0x80;

#[tokio::test(start_paused = true)]
async fn each_violation_has_its_close_code_and_spares_the_earlier_messages_and_other_clients() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let fragments =
        |payload: &[u8], count| [masked(FIRST, payload), masked(MIDDLE, payload).repeat(count)].concat();
    let cases = [
        ("invalid UTF-8", masked(TEXT, b"\xff"), 1007),
        ("a character that never ends", [masked(FIRST, b"a"), masked(LAST, b"\xc3")].concat(), 1007),
        ("an oversized message", masked(BINARY, &[0; MAX_MESSAGE_BYTES + 1]), 1009),
        ("only the header of a huge one", [&[BINARY, 0xff][..], &[0xff; 12]].concat(), 1009),
        ("endless fragments", fragments(&[b'x'; 1000], 100), 1009),
        ("endless empty fragments", fragments(b"", 2000), 1009),
        ("no mask", vec![TEXT, 1, b'x'], 1002),
        ("a reserved bit", masked(TEXT | 0x40, b"x"), 1002),
        ("a reserved opcode", masked(0x83, b"x"), 1002),
        ("a continuation of nothing", masked(LAST, b"x"), 1002),
        ("a message inside another", [masked(FIRST, b"x"), masked(TEXT, b"x")].concat(), 1002),
        ("a fragmented ping", masked(0x09, b""), 1002),
        ("a long ping", masked(PING, &[0; 126]), 1002),
        ("half a close code", masked(CLOSE, b"x"), 1002),
        ("a forbidden close code", masked(CLOSE, &1006u16.to_be_bytes()), 1002),
    ];
    for (name, bytes, code) in cases {
        let (mut bystander, _other) = Peer::joined(&sockets, LARGE_BUFFER, &["room"]).await;
        let (mut peer, mut client) = Peer::joined(&sockets, LARGE_BUFFER, &["room"]).await;
        peer.0.write_all(&[masked(TEXT, b"before"), bytes, masked(TEXT, b"after")].concat()).await.unwrap();
        assert_eq!(peer.close_code().await, code, "{name}");
        assert_eq!(client.recv().await, Some(Incoming::Message("before".into())), "{name}");
        assert_eq!(client.recv().await, None, "{name}");
        node.broadcast("room", name).await.unwrap();
        assert_eq!(text(&bystander.event().await), name);
    }
    assert_eq!(metric(&node, "muster_panics_total"), 0);
}

#[tokio::test(start_paused = true)]
async fn fragments_pings_and_the_largest_message_arrive_in_any_pieces() {
    let (_node, sockets) = lone_node(SocketOptions::default()).await;
    let largest = vec![7; MAX_MESSAGE_BYTES];
    let frames = [
        masked(FIRST, b"h\xc3"),
        masked(PING, b"between"),
        masked(MIDDLE, b""),
        masked(LAST, b"\xa9llo"),
        masked(TEXT, b""),
        masked(BINARY, &largest),
    ];
    for buffer in [3, 1000, LARGE_BUFFER] {
        let (peer, mut client) = Peer::connect(&sockets, buffer).await;
        let (mut reading, mut writing) = tokio::io::split(peer.0);
        writing.write_all(&frames.concat()).await.unwrap();
        for expected in [Frame::from("héllo"), "".into(), largest.clone().into()] {
            assert_eq!(client.recv().await, Some(Incoming::Message(expected)));
        }
        while read_frame(&mut reading).await.unwrap() != (PONG, b"between".to_vec()) {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_is_slowed_down_and_loses_nothing() {
    let (_node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut peer, mut client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    let start = Instant::now();
    for number in 0..5000 {
        peer.say(&number.to_string()).await;
        peer.send_frame(PONG, b"").await;
    }
    drop(peer);
    for number in 0..5000 {
        assert_eq!(client.recv().await, Some(Incoming::Message(number.to_string().into())));
    }
    assert_eq!(start.elapsed().as_secs_f32().round(), 9.0);
}

#[derive(Debug, PartialEq, serde::Deserialize)]
struct Say {
    text: String,
}

#[tokio::test(start_paused = true)]
async fn a_bad_request_gets_a_fixed_error_with_its_key() {
    let (_node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut peer, mut client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    let cases = [
        ("hello".to_owned(), None),
        (json!("x".repeat(50_000)).to_string(), None),
        ("[".repeat(50_000), None),
        (json!({ "type": "shout", "room": "r", "key": "1" }).to_string(), Some("1")),
        (json!({ "type": "join", "key": "2" }).to_string(), Some("2")),
        (json!({ "type": "join", "room": "r", "position": "x", "key": "3" }).to_string(), Some("3")),
        (json!({ "type": "send", "room": "r", "key": "4" }).to_string(), Some("4")),
        (json!({ "type": "send", "room": "r", "key": "5", "data": 7 }).to_string(), Some("5")),
    ];
    let handler = tokio::spawn(async move { client.recv_json::<Request<Say>>().await });
    for (message, key) in cases {
        peer.say(&message).await;
        let expected = error(key, "invalid message", "invalid", "refused", false);
        assert_eq!(peer.event().await, expected);
    }
    peer.say(r#"{"type":"send","room":"r","key":null,"data":{"text":"hi"},"later":1}"#).await;
    let Some(Incoming::Message(request)) = handler.await.unwrap() else { panic!("no request") };
    assert_eq!((&*request.room, &*request.key), ("r", ""));
    assert_eq!(request.action, Action::Send(Say { text: "hi".into() }));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_none_of_its_errors_is_closed() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let mut peer = Peer::served_by(&sockets, SMALL_BUFFER, async |mut client| {
        client.recv_json::<Say>().await;
        Ok(())
    });
    let request = masked(TEXT, json!({ "key": "k".repeat(10_000) }).to_string().as_bytes());
    let mut sent = 0;
    while peer.0.write_all(&request).await.is_ok() {
        sent += 1;
        assert!(sent % 50 != 0 || metric(&node, "muster_websocket_queued_bytes") < 1200 << 10);
    }
    assert_eq!(closed_count(&node, "slow"), 1);
}
