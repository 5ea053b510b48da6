//! Beside a node of release 0.2.0, a channel's epoch changes with its replicas, and its subscribers are renewed.

use futures_util::future::join_all;
use muster_router::transport::memory::Network;
use muster_router::websocket::SocketOptions;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::connections::timed;
use crate::follower::Follower;
use crate::peer::*;
use crate::sdk::*;
use crate::server::Server;
use crate::support::start_as_older;

async fn older(network: &Network) -> Server {
    Server::on(start_as_older(network, "a").await, "h", SocketOptions::default()).await
}

// Catches: an epoch of release 0.2.0 that no longer recovers after the import; renewals that go on after it.
#[tokio::test(start_paused = true)]
async fn the_import_renews_once_and_earlier_epochs_still_recover() {
    let network = Network::new();
    let a = older(&network).await;
    let mut absent = [Follower::start(&a, Json, "stored").await, Follower::start(&a, Json, "stored").await];
    a.store("stored", [1]).await;
    assert_eq!(absent[1].events().await, "1");
    let b = change_epochs(&network).await;
    b.store("stored", [2]).await;
    let mut live = Follower::start(&b, Json, "stored").await;
    a.node.graceful_shutdown(secs(30)).await.unwrap();
    sleep(secs(2)).await;
    b.store("stored", [3]).await;
    assert_eq!(live.events().await, "recovered, 3");
    let c = Server::join(&network, "c").await;
    sleep(secs(5)).await;
    c.store("stored", [4]).await;
    assert_eq!(live.events().await, "4");
    for (follower, expected) in absent.iter_mut().zip(["recovered, 1, 2, 3, 4", "recovered, 2, 3, 4"]) {
        follower.reconnect(&c, Json).await;
        assert_eq!(follower.events().await, expected);
    }
}

/// A second node changes the replicas of every channel, so its next message has a new epoch.
async fn change_epochs(network: &Network) -> Server {
    let second = Server::join(network, "b").await;
    sleep(secs(5)).await;
    second
}

#[tokio::test(start_paused = true)]
async fn a_message_of_a_new_epoch_waits_for_a_subscribe_that_announces_it() {
    let network = Network::new();
    let a = older(&network).await;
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
    let a = older(&network).await;
    let mut follower = Follower::start(&a, Json, "stored").await;
    change_epochs(&network).await.store("stored", [1]).await;
    assert_eq!(follower.events().await, "recovered, 1");
}

#[tokio::test(start_paused = true)]
async fn a_recovery_announces_the_epoch_in_which_its_first_page_ends() {
    let network = Network::new();
    let a = older(&network).await;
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

async fn renew_a_room(size: usize) {
    let network = Network::new();
    let a = older(&network).await;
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
