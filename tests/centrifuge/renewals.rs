//! The server unsubscribes a client with code 2500, and the client subscribes again.

use futures_util::future::join_all;
use muster_router::centrifuge::user_group;
use muster_router::transport::memory::Network;
use muster_router::websocket::SocketOptions;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::connections::timed;
use crate::follower::Follower;
use crate::peer::*;
use crate::sdk::*;
use crate::server::Server;

/// A second node changes the replicas of every channel, so its next message has a new epoch.
async fn change_epochs(network: &Network) -> Server {
    let second = Server::join(network, "b").await;
    sleep(secs(5)).await;
    second
}

#[tokio::test(start_paused = true)]
async fn a_message_of_a_new_epoch_waits_for_a_subscribe_that_announces_it() {
    let network = Network::new();
    let a = Server::join(&network, "a").await;
    let old = a.store_in_epoch("stored", [1]).await;
    let mut follower = Follower::start(&a, Protobuf, "stored").await;
    let mut silent = Sdk::subscribed(&a, Json, "bob", "stored").await;
    let mut server_side = Sdk::connect(&a, Json, "eve sub=stored").await;
    let b = change_epochs(&network).await;
    assert_eq!(follower.events().await, "");

    let new = b.store_in_epoch("stored", 2..=3).await;
    let start = Instant::now();
    assert_ne!(old, new);
    assert_eq!(follower.events().await, "recovered, 2, 3");
    assert_eq!(follower.request["epoch"], new);
    assert_eq!(server_side.events().await, "close 3010");
    assert_eq!(silent.events().await, "unsubscribe 2500");
    assert_eq!(timed(&mut silent, start).await, "close 3010 at 10");
    assert_eq!(follower.sdk.next_within(secs(30)).await, None);

    // An epoch identifies all earlier messages, and no later one.
    for (epoch, offset, expected) in
        [(&new, 0, Ok(vec![1, 2, 3])), (&old, 1, Ok(vec![2, 3])), (&old, 2, Err(112))]
    {
        let request =
            json!({ "channel": "stored", "limit": 9, "since": { "epoch": epoch, "offset": offset } });
        assert_eq!(follower.sdk.call("history", request).await.map(|page| offsets(&page)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_logs_first_message_renews_if_its_replicas_have_changed() {
    let network = Network::new();
    let a = Server::join(&network, "a").await;
    let mut follower = Follower::start(&a, Json, "stored").await;
    change_epochs(&network).await.store("stored", [1]).await;
    assert_eq!(follower.events().await, "recovered, 1");
}

#[tokio::test(start_paused = true)]
async fn a_recovery_announces_the_epoch_in_which_its_first_page_ends() {
    let network = Network::new();
    let a = Server::join(&network, "a").await;
    let mut follower = Follower::start(&a, Json, "stored").await;
    let old = a.store_in_epoch("stored", 1..=310).await;
    let b = change_epochs(&network).await;
    let new = b.store_in_epoch("stored", [311]).await;
    follower.reconnect(&b, Json).await;
    assert_eq!(follower.request["epoch"], old);
    let events = follower.events().await;
    assert!(events.ends_with("309, 310, recovered, 311") && events.split(", ").count() == 313, "{events}");
    assert_eq!(follower.request["epoch"], new);
}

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

async fn renew_a_room(size: usize) {
    let network = Network::new();
    let a = Server::join(&network, "a").await;
    a.store("listed", [1]).await;
    let mut followers = Vec::new();
    for _ in 0..size {
        followers.push(Follower::start(&a, Json, "listed").await);
    }
    let b = change_epochs(&network).await;
    // A client of the library's own format, because a renewal could hide changes from an SDK.
    let (mut watcher, client) = Peer::connect(&b.sockets, LARGE_BUFFER).await;
    client.watch("listed").await.unwrap();
    assert_eq!(watcher.event().await["entries"].as_array().unwrap().len(), size);
    assert_eq!(a.take_asked().len(), size);

    let start = std::time::Instant::now();
    b.store("listed", [2]).await;
    sleep(secs(1)).await;
    let reads = a.history.stats().reads;
    let renewals = followers.into_iter().map(|mut follower| {
        tokio::spawn(async move {
            assert_eq!(follower.events().await, "recovered, 2");
            follower
        })
    });
    let _followers = Vec::from_iter(join_all(renewals).await.into_iter().map(Result::unwrap));
    println!("renewed {size} subscribers in {:?}, with the clients' work", start.elapsed());
    assert_eq!(a.history.stats().reads, reads);
    assert_eq!(a.take_asked(), [""; 0]);
    assert_eq!(watcher.events().await, [json!(null); 0]);
    assert_eq!(a.node.local_member_count("listed"), size);
}

#[tokio::test(start_paused = true)]
async fn renewing_300_subscribers_causes_no_join_leave_authorization_or_read() {
    renew_a_room(300).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow without optimisation"]
async fn renewing_10_000_subscribers_causes_no_join_leave_authorization_or_read() {
    renew_a_room(10_000).await;
}
