//! Subscribing and unsubscribing, the tokens of subscriptions, and server-side subscriptions.

use muster_router::centrifuge::user_group;
use muster_router::websocket::SocketOptions;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::connections::timed;
use crate::peer::*;
use crate::sdk::*;
use crate::server::Server;

fn with_token(token: &str) -> Value {
    json!({ "channel": "plain", "token": token })
}

#[tokio::test(start_paused = true)]
async fn a_subscription_begins_with_its_reply_and_ends_with_the_unsubscribe() {
    let (_network, [a, b, _c]) = Server::three("h").await;
    for encoding in ENCODINGS {
        let mut sdk = Sdk::connect(&a, encoding, "ada").await;
        let channel = &format!("stored:{encoding:?}");
        let epoch = b.store_in_epoch(channel, 1..=2).await;
        let expected = json!({ "recoverable": true, "positioned": true, "epoch": epoch, "offset": 2 });
        assert_eq!(sdk.call_on("subscribe", channel).await, Ok(expected));
        assert_eq!(sdk.call_on("subscribe", channel).await, Err(105));
        b.store(channel, [3]).await;
        let push = json!({ "push": { "channel": channel, "pub": { "data": 3, "offset": 3 } } });
        assert_eq!(sdk.items().await, [push]);
        for channel in [channel, channel, "other"] {
            assert_eq!(sdk.call_on("unsubscribe", channel).await, Ok(json!({})));
        }
        b.store(channel, [4]).await;
        assert_eq!(sdk.events().await, "");
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_of_a_channel_precedes_the_reply_or_follows_a_refusal() {
    let server = Server::alone().await;
    for (token, expected) in [("sleep=1", "#2 ok, 2"), ("sleep=1 forged", "#2 103")] {
        let mut sdk = Sdk::connect(&server, Json, "ada").await;
        sdk.send(&[json!({ "id": 2, "subscribe": with_token(token) })]).await;
        sleep(millis(500)).await;
        server.node.broadcast("plain", "1").await.unwrap();
        sleep(secs(1)).await;
        server.node.broadcast("plain", "2").await.unwrap();
        assert_eq!(sdk.events().await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unsubscribe_during_its_subscribe_succeeds_in_time() {
    let server = Server::alone().await;
    for (token, expected) in
        [("sleep=2", ["#2 ok at 2", "#3 ok at 2"]), ("sleep=9", ["#2 100 at 4", "#3 ok at 4"])]
    {
        let (mut sdk, start) = (Sdk::connect(&server, Json, "ada").await, Instant::now());
        let unsubscribe = json!({ "id": 3, "unsubscribe": { "channel": "plain" } });
        sdk.send(&[json!({ "id": 2, "subscribe": with_token(token) }), unsubscribe]).await;
        let mut replies = [timed(&mut sdk, start).await, timed(&mut sdk, start).await];
        replies.sort();
        assert_eq!(replies, expected);
        assert_eq!(server.node.local_member_count("plain"), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_subscribe_has_its_code_and_leaves_nothing() {
    let server = Server::alone().await;
    for encoding in ENCODINGS {
        let mut sdk = Sdk::connect(&server, encoding, "").await;
        for (request, code) in [
            (json!({ "channel": "other" }), 102),
            (with_token("forged"), 103),
            (with_token("expired"), 109),
            (with_token("ttl=0"), 109),
            (with_token("busy"), 100),
            (with_token("panic"), 100),
            (json!({ "channel": "plain", "tf": { "op": "", "key": "k" } }), 107),
            (json!({ "channel": "plain", "type": 1 }), 108),
            (json!({ "channel": "plain:".to_owned() + &"é".repeat(125) }), 107),
            (json!({ "channel": "room", "data": "x".repeat(9000) }), 107),
        ] {
            assert_eq!(sdk.call("subscribe", request.clone()).await, Err(code), "{request}");
            assert_eq!(["plain", "room"].map(|group| server.node.local_member_count(group)), [0, 0]);
        }
        sdk.call_on("subscribe", &format!("{:x<255}", "plain:")).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_users_group_and_the_subscriptions_share_max_groups() {
    let server = Server::alone_with("h", SocketOptions::default().max_groups(2)).await;
    let mut sdk = Sdk::subscribed(&server, Json, "ada", "plain").await;
    assert_eq!(sdk.call_on("subscribe", "stored").await, Err(106));
    sdk.call_on("unsubscribe", "plain").await.unwrap();
    sdk.call_on("subscribe", "stored").await.unwrap();
    let token = json!({ "token": "ada sub=plain sub=stored" });
    assert_eq!(Sdk::open(&server, Json).await.call("connect", token).await, Err(106));
}

#[tokio::test(start_paused = true)]
async fn a_new_token_extends_a_subscription_and_a_late_one_ends_after_the_grace() {
    let server = Server::alone().await;
    for encoding in ENCODINGS {
        let (mut sdk, start) = (Sdk::connect(&server, encoding, "ada").await, Instant::now());
        assert_eq!(
            sdk.call("subscribe", with_token("ttl=10")).await,
            Ok(json!({ "expires": true, "ttl": 10 }))
        );
        assert_eq!(sdk.next_within(secs(34)).await, None);
        assert_eq!(
            sdk.call("sub_refresh", with_token("ttl=5")).await,
            Ok(json!({ "expires": true, "ttl": 5 }))
        );
        assert_eq!(timed(&mut sdk, start).await, "unsubscribe 2501 at 64");
        server.node.broadcast("plain", "1").await.unwrap();
        assert_eq!(sdk.next_within(secs(30)).await, None);
        assert_eq!(sdk.call("sub_refresh", with_token("")).await, Err(103));
        assert_eq!(sdk.call("subscribe", with_token("forged")).await, Err(103));
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_final_refusal_of_a_new_token_ends_the_subscription() {
    let server = Server::alone().await;
    for (token, code, temporary, events) in [
        ("", json!(null), json!(null), "1"),
        ("busy", json!(100), json!(true), "1, unsubscribe 2501"),
        ("expired", json!(109), json!(true), "1, unsubscribe 2501"),
        ("forged", json!(103), json!(null), ""),
    ] {
        let mut sdk = Sdk::connect(&server, Json, "ada").await;
        sdk.call("subscribe", with_token("ttl=10")).await.unwrap();
        let error = &sdk.reply("sub_refresh", with_token(token)).await["error"];
        assert_eq!((&error["code"], &error["temporary"]), (&code, &temporary), "{token}");
        server.node.broadcast("plain", "1").await.unwrap();
        sleep(secs(36)).await;
        assert_eq!(sdk.events().await, events, "{token}");
    }
}

#[tokio::test(start_paused = true)]
async fn server_side_subscriptions_recover_and_only_those_beyond_the_identity_are_authorized() {
    let server = Server::alone().await;
    for encoding in ENCODINGS {
        let channel = &format!("stored:{encoding:?}");
        let epoch = server.store_in_epoch(channel, 1..=3).await;
        // A lost position does not fail the connect, even with the flag.
        let subs = json!({
            channel: { "recover": true, "epoch": epoch, "offset": 1 },
            "stored:lost": { "recover": true, "epoch": "_", "flag": 2 },
            "plain:refused": { "token": "forged" },
            "other": {},
        });
        let mut sdk = Sdk::open(&server, encoding).await;
        let request = json!({ "token": format!("ada sub=secret sub={channel}"), "subs": subs });
        let subs = &sdk.call("connect", request).await.unwrap()["subs"];
        assert_eq!(Vec::from_iter(subs.as_object().unwrap().keys()), ["secret", channel, "stored:lost"]);
        assert_eq!((&subs[channel]["recovered"], offsets(&subs[channel])), (&json!(true), vec![2, 3]));
        assert_eq!(subs["stored:lost"].get("recovered"), None);
        assert_eq!(server.take_asked(), ["Subscribe plain:refused", "Subscribe stored:lost"]);

        assert_eq!(sdk.call_on("subscribe", "secret").await, Err(105));
        server.node.broadcast("secret", "0").await.unwrap();
        server.node.broadcast("plain:refused", "1").await.unwrap();
        server.store(channel, [4]).await;
        assert_eq!(sdk.events().await, "0, 4");
        server.history.clear(channel).await.unwrap();
        assert_eq!(sdk.events().await, "close 3010");
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_server_side_subscription_reconnects_its_client() {
    let server = Server::alone().await;
    let (mut sdk, start) = (Sdk::open(&server, Json).await, Instant::now());
    sdk.call("connect", json!({ "subs": { "plain": { "token": "ttl=10" } } })).await.unwrap();
    assert_eq!(timed(&mut sdk, start).await, "close 3006 at 35");
}

#[tokio::test(start_paused = true)]
async fn a_removal_unsubscribes_the_user_even_during_the_authorization() {
    let (_network, [a, b, _c]) = Server::three("h").await;
    let mut bob = Sdk::subscribed(&a, Json, "bob", "plain").await;
    let mut ada = Sdk::subscribed(&a, Protobuf, "ada", "plain").await;
    let mut late = Sdk::connect(&a, Json, "ada").await;
    let remove = async {
        sleep(secs(1)).await;
        b.node.remove_members(user_group("ada"), "plain").await.unwrap();
    };
    assert_eq!(tokio::join!(late.call("subscribe", with_token("sleep=2")), remove).0, Err(103));
    b.node.broadcast("plain", "1").await.unwrap();
    let ending = json!({ "code": 2000, "reason": "server unsubscribe" });
    assert_eq!(ada.items().await, [json!({ "push": { "channel": "plain", "unsubscribe": ending } })]);
    assert_eq!([late.events().await, bob.events().await], ["unsubscribe 2000", "1"]);
    assert_eq!(ada.call("subscribe", with_token("forged")).await, Err(103));
    ada.call_on("subscribe", "plain").await.unwrap();
}
