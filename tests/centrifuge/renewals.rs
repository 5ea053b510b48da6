//! The server unsubscribes a client with code 2500, and the client subscribes again.

use muster_router::centrifuge::user_group;
use muster_router::websocket::SocketOptions;
use serde_json::json;
use tokio::time::sleep;

use crate::peer::*;
use crate::sdk::*;
use crate::server::Server;

#[tokio::test(start_paused = true)]
async fn a_renewal_keeps_the_grant_unless_that_has_ended() {
    let server = Server::alone().await;
    for (meanwhile, expected) in [
        ("nothing", Ok(json!(4))),
        ("an expiry", Err(103)),
        ("a removal", Err(103)),
        ("an unsubscribe", Err(103)),
    ] {
        server.store("stored", [1]).await;
        let mut sdk = Sdk::connect(&server, Json, "ada").await;
        sdk.call("subscribe", json!({ "channel": "stored", "token": "ttl=5" })).await.unwrap();
        server.history.clear("stored").await.unwrap();
        assert_eq!(sdk.events().await, "unsubscribe 2500");
        match meanwhile {
            "an expiry" => sleep(secs(5)).await,
            "a removal" => drop(server.node.remove_members(user_group("ada"), "stored").await.unwrap()),
            "an unsubscribe" => drop(sdk.call_on("unsubscribe", "stored").await.unwrap()),
            _ => {}
        }
        let result = sdk.call("subscribe", json!({ "channel": "stored", "token": "forged" })).await;
        assert_eq!(result.map(|result| result["ttl"].clone()), expected, "after {meanwhile}");
        sleep(secs(15)).await;
        assert!(!sdk.events().await.contains("close"), "after {meanwhile}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_gap_renews_a_plain_channel_unless_it_ignores_gaps() {
    let server = Server::alone_with("h", SocketOptions::default().max_queued_bytes(8 << 10)).await;
    for (channel, is_renewed) in [("plain", true), ("cursors", false)] {
        let mut sdk = Sdk::open_with(&server, Json, SMALL_BUFFER).await;
        sdk.call("connect", json!({ "token": "ada sub=plain:other" })).await.unwrap();
        sdk.call_on("subscribe", channel).await.unwrap();
        for number in 0..500 {
            server.node.broadcast(channel, number.to_string()).await.unwrap();
            sleep(millis(1)).await;
        }
        let mut events = Vec::from_iter(sdk.items().await.iter().map(summary));
        assert_eq!(events.pop_if(|last| last == "unsubscribe 2500").is_some(), is_renewed);
        assert!((1..500).contains(&events.len()));
        if is_renewed {
            assert_eq!(events, Vec::from_iter((0..events.len()).map(|number| number.to_string())));
            server.node.broadcast(channel, "500").await.unwrap();
            assert_eq!(sdk.call_on("subscribe", channel).await, Ok(json!({})));
        }
        server.node.broadcast(channel, "501").await.unwrap();
        assert_eq!(sdk.events().await, "501");
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_renews_every_plain_channel_and_no_other() {
    let (network, [a, b, _c]) = Server::three("h").await;
    let mut server_side = Sdk::connect(&a, Json, "bob sub=plain").await;
    let mut sdk = Sdk::connect(&a, Json, "ada sub=cursors:a").await;
    for channel in ["plain:a", "plain:b", "cursors:b", "stored"] {
        sdk.call_on("subscribe", channel).await.unwrap();
    }
    network.crash("b");
    b.node.shutdown().await;
    let mut renewed = Vec::new();
    while let Some(item) = sdk.next_within(secs(30)).await {
        assert_eq!(summary(&item), "unsubscribe 2500");
        let channels =
            [item].into_iter().chain(sdk.items().await).map(|item| item["push"]["channel"].clone());
        for channel in channels {
            sdk.call("subscribe", json!({ "channel": channel })).await.unwrap();
            renewed.push(channel.as_str().unwrap().to_owned());
        }
    }
    renewed.sort();
    assert_eq!(renewed, ["plain:a", "plain:b"]);
    assert_eq!(server_side.events().await, "close 3010");
}
