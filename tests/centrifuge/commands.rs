//! Publishing, history, presence, `rpc` and `send`.

use muster_router::history::HistoryConfig;
use muster_router::websocket::SocketOptions;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::peer::*;
use crate::sdk::*;
use crate::server::Server;

/// Subscribes with a `conn_info` and a `chan_info`, and returns the info that others must see.
pub(crate) async fn described(server: &Server, encoding: Encoding, channel: &str) -> (Sdk, Value) {
    let mut sdk = Sdk::open(server, encoding).await;
    let result =
        sdk.call("connect", json!({ "token": "ada", "data": { "name": "\"Ada\"\n" } })).await.unwrap();
    sdk.call("subscribe", json!({ "channel": channel, "data": ["host"] })).await.unwrap();
    let info = json!({
        "user": "ada", "client": result["client"], "conn_info": { "name": "\"Ada\"\n" }, "chan_info": ["host"],
    });
    (sdk, info)
}

#[tokio::test(start_paused = true)]
async fn a_publication_reaches_its_sender_and_both_encodings_with_the_senders_info() {
    let (_network, [a, b, _c]) = Server::three("h").await;
    for (channel, from, to) in [("plain", Json, Protobuf), ("stored", Protobuf, Json)] {
        let (mut sender, info) = described(&a, from, channel).await;
        let mut reader = Sdk::subscribed(&b, to, "bob", channel).await;
        assert_eq!(sender.publish(channel, json!({ "text": "é" })).await, Ok(json!({})));
        let mut publication = json!({ "data": { "text": "é" }, "info": info });
        if channel == "stored" {
            publication["offset"] = json!(1);
            let page = reader.call("history", json!({ "channel": channel, "limit": 9 })).await.unwrap();
            assert_eq!(page["publications"], json!([publication]));
        }
        for sdk in [&mut sender, &mut reader] {
            assert_eq!(sdk.items().await, [json!({ "push": { "channel": channel, "pub": publication } })]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_publish_needs_a_grant_but_no_subscription() {
    let server = Server::alone().await;
    let mut guest = Sdk::subscribed(&server, Json, "guest", "censored").await;
    let mut ada = Sdk::connect(&server, Json, "ada").await;
    assert_eq!(guest.publish("censored", json!(1)).await, Err(103));
    assert_eq!(ada.publish("censored", json!(2)).await, Ok(json!({})));
    assert_eq!([guest.events().await, ada.events().await], [r#""***""#, ""]);
}

#[tokio::test(start_paused = true)]
async fn a_refused_command_has_its_code() {
    let server = Server::alone().await;
    for encoding in ENCODINGS {
        let mut sdk = Sdk::connect(&server, encoding, "guest").await;
        for (method, params, code) in [
            ("publish", json!({ "channel": "other", "data": 1 }), 102),
            ("publish", json!({ "channel": "binary" }), 107),
            ("publish", json!({ "channel": "plain", "data": 1, "type": 1 }), 108),
            ("sub_refresh", json!({ "channel": "plain", "type": 1 }), 108),
            ("history", json!({ "channel": "other" }), 102),
            ("history", json!({ "channel": "plain" }), 108),
            ("history", json!({ "channel": "room" }), 103),
            ("presence", json!({ "channel": "stored" }), 108),
            ("presence", json!({ "channel": "room" }), 103),
            ("presence_stats", json!({ "channel": "stored" }), 108),
            ("presence_stats", json!({ "channel": "room" }), 103),
        ] {
            assert_eq!(sdk.call(method, params.clone()).await, Err(code), "{method} {params}");
        }
        assert_eq!(server.take_asked(), ["History room", "Presence room", "Presence room"]);
    }
}

#[tokio::test(start_paused = true)]
async fn history_returns_the_logs_end_and_the_retained_messages_of_a_range() {
    let server = Server::alone_with(HistoryConfig::new("h").max_messages(4), SocketOptions::default()).await;
    let epoch = &*server.store_in_epoch("stored", 1..=6).await;
    let cases: [(_, _, _, Result<&[u64], _>); 14] = [
        (0, None, false, Ok(&[])),
        (-1, None, false, Ok(&[3, 4, 5, 6])),
        (2, None, false, Ok(&[3, 4])),
        (2, None, true, Ok(&[6, 5])),
        (1, Some((4, epoch)), false, Ok(&[5])),
        (9, Some((4, "")), false, Ok(&[5, 6])),
        (9, Some((1, epoch)), false, Ok(&[3, 4, 5, 6])),
        (9, Some((6, epoch)), false, Ok(&[])),
        (9, Some((5, epoch)), true, Ok(&[4, 3])),
        (9, Some((2, epoch)), true, Ok(&[])),
        (9, Some((0, epoch)), true, Err(107)),
        (9, Some((7, epoch)), false, Err(112)),
        (9, Some((4, "_")), false, Err(112)),
        (0, Some((4, "00000000000000ff")), true, Err(112)),
    ];
    for encoding in ENCODINGS {
        let mut sdk = Sdk::connect(&server, encoding, "ada").await;
        for (limit, since, reverse, expected) in cases {
            let mut request = json!({ "channel": "stored", "limit": limit, "reverse": reverse });
            if let Some((offset, epoch)) = since {
                request["since"] = json!({ "offset": offset, "epoch": epoch });
            }
            let page = sdk.call("history", request.clone()).await;
            assert!(page.iter().all(|page| page["epoch"] == epoch && page["offset"] == 6), "{page:?}");
            assert_eq!(page.map(|page| offsets(&page)), expected.map(Vec::from), "{request}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_page_has_300_messages_and_256_kib_or_one_message() {
    let server = Server::alone().await;
    let mut sdk = Sdk::connect(&server, Json, "ada").await;
    for (count, len, expected) in [(301, 1, 300), (3, 100 << 10, 2), (2, 300 << 10, 1)] {
        let channel = format!("stored:{count}");
        for _ in 0..count {
            server.history.publish(&channel, "x".repeat(len)).await.unwrap();
        }
        let page = sdk.call("history", json!({ "channel": channel, "limit": 1000 })).await.unwrap();
        assert_eq!(page["publications"].as_array().unwrap().len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn presence_lists_the_clients_of_all_nodes_and_counts_their_users() {
    let (_network, [a, b, c]) = Server::three("h").await;
    let (_first, first) = described(&a, Json, "listed").await;
    let (_second, second) = described(&b, Protobuf, "listed").await;
    let _anonymous =
        [Sdk::subscribed(&a, Json, "", "listed").await, Sdk::subscribed(&a, Json, "", "listed").await];
    for encoding in ENCODINGS {
        let mut sdk = Sdk::connect(&c, encoding, "bob").await;
        let stats = sdk.call_on("presence_stats", "listed").await;
        assert_eq!(stats, Ok(json!({ "num_clients": 4, "num_users": 3 })));
        let result = sdk.call_on("presence", "listed").await.unwrap();
        let mut clients = result["presence"].as_object().unwrap().clone();
        for info in [&first, &second] {
            assert_eq!(clients.remove(info["client"].as_str().unwrap()).as_ref(), Some(info));
        }
        assert!(clients.len() == 2 && clients.iter().all(|(id, info)| *info == json!({ "client": id })));
    }
}

#[tokio::test(start_paused = true)]
async fn a_presence_list_above_one_mib_is_refused() {
    let server = Server::alone().await;
    let mut entries = Vec::new();
    for (count, expected) in [(140, Ok(140)), (10, Err(106))] {
        for _ in 0..count {
            entries.push(server.node.track("listed", "ada", "x".repeat(7000)).await.unwrap());
        }
        for encoding in ENCODINGS {
            let list = Sdk::connect(&server, encoding, "bob").await.call_on("presence", "listed").await;
            assert_eq!(list.map(|list| list["presence"].as_object().unwrap().len()), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn joins_and_leaves_go_to_all_in_a_room_or_to_those_who_ask_and_may_see_them() {
    let (_network, [a, b, _c]) = Server::three("h").await;
    for (channel, user, asks, encoding, is_told) in [
        ("room:a", "guest", false, Json, true),
        ("listed:a", "bob", true, Protobuf, true),
        ("listed:b", "bob", false, Json, false),
        ("listed:c", "guest", true, Json, false),
        ("stored", "bob", true, Json, false),
    ] {
        let _earlier = Sdk::subscribed(&b, Json, "earlier", channel).await;
        sleep(secs(1)).await;
        let mut sdk = Sdk::connect(&a, encoding, user).await;
        sdk.call("subscribe", json!({ "channel": channel, "join_leave": asks })).await.unwrap();
        assert_eq!(sdk.events().await, if is_told { format!("join {user}") } else { String::new() });
        let (ada, info) = described(&b, Json, channel).await;
        let mut pushes = sdk.items().await;
        drop(ada);
        pushes.extend(sdk.items().await);
        let changes =
            ["join", "leave"].map(|kind| json!({ "push": { "channel": channel, kind: { "info": info } } }));
        assert_eq!(pushes, if is_told { &changes[..] } else { &[] }, "{channel}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_client_skips_joins_and_stays_subscribed() {
    let server = Server::alone().await;
    let mut sdk = Sdk::open_with(&server, Json, SMALL_BUFFER).await;
    sdk.call("connect", json!({ "token": "ada sub=room" })).await.unwrap();
    let mut entries = Vec::new();
    for _ in 0..100 {
        entries.push(server.node.track("room", "bob", "x".repeat(7000)).await.unwrap());
        sleep(millis(200)).await;
    }
    let events = sdk.events().await;
    assert!((1..100).contains(&events.matches("join bob").count()), "{events}");
    assert_eq!(events.replace(", join bob", ""), "join ada");
    entries.push(server.node.track("room", "eve", "").await.unwrap());
    assert_eq!(sdk.events().await, "join eve");
}

#[tokio::test(start_paused = true)]
async fn an_rpc_is_answered_and_sends_run_in_order_without_a_reply() {
    let server = Server::alone().await;
    for encoding in ENCODINGS {
        let mut sdk = Sdk::connect(&server, encoding, "ada").await;
        assert_eq!(
            sdk.call("rpc", json!({ "method": "echo", "data": [1] })).await,
            Ok(json!({ "data": [1] }))
        );
        sdk.send(&["sleep=1", "forged", "panic", "last"].map(|data| json!({ "send": { "data": data } })))
            .await;
        sleep(secs(1)).await;
        assert_eq!(sdk.events().await, "message sleep=1, message last");
    }
}

#[tokio::test(start_paused = true)]
async fn the_rate_counts_commands_and_the_size_counts_messages() {
    let options = SocketOptions::default().max_message_rate(10).max_message_bytes(4000);
    let server = Server::alone_with("h", options).await;
    for encoding in ENCODINGS {
        let (mut sdk, start) = (Sdk::connect(&server, encoding, "ada").await, Instant::now());
        sdk.send(&vec![json!({ "id": 1, "rpc": {} }); 59]).await;
        for _ in 0..59 {
            assert_eq!(summary(&sdk.next().await), "#1 ok");
        }
        sdk.call("rpc", json!({})).await.unwrap();
        assert!((secs(4)..secs(7)).contains(&start.elapsed()), "{:?}", start.elapsed());
        assert_eq!(sdk.publish("plain", json!("x".repeat(4000))).await, Err(1009));
    }
}
