//! `recovered` is true only if nothing is missing, and then every message arrives once and in order.

use std::ops::RangeInclusive;

use futures_util::future::join_all;
use muster_router::history::HistoryConfig;
use muster_router::websocket::SocketOptions;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::follower::Follower;
use crate::peer::*;
use crate::sdk::*;
use crate::server::Server;

fn recovered(numbers: RangeInclusive<u64>) -> String {
    numbers.fold("recovered".to_owned(), |events, number| format!("{events}, {number}"))
}

fn lenient() -> HistoryConfig {
    HistoryConfig::new("h").require_majority(false)
}

/// Follows enough channels that each node has a replica of some, and lacks one of others.
async fn follow_many(server: &Server) -> Vec<(String, Follower)> {
    let channels = (0..12).map(|number| format!("stored:{number}"));
    join_all(channels.map(async |channel| (channel.clone(), Follower::start(server, Json, &channel).await)))
        .await
}

async fn store_in_all(server: &Server, followers: &[(String, Follower)], number: u64) {
    join_all(followers.iter().map(|(channel, _)| server.store(channel, [number]))).await;
}

async fn all_events(followers: &mut [(String, Follower)]) -> Vec<String> {
    join_all(followers.iter_mut().map(|(_, follower)| follower.events())).await
}

#[tokio::test(start_paused = true)]
async fn the_first_message_causes_no_renewal_and_a_reconnect_elsewhere_recovers() {
    let (_network, [a, b, c]) = Server::three("h").await;
    for encoding in ENCODINGS {
        let channel = &format!("stored:{encoding:?}");
        let mut live = Follower::start(&a, encoding, channel).await;
        let mut absent = Follower::start(&a, encoding, channel).await;
        b.store(channel, [1]).await;
        assert_eq!(live.events().await, "1");
        b.store(channel, 2..=3).await;
        live.reconnect(&c, encoding).await;
        absent.reconnect(&c, encoding).await;
        b.store(channel, [4]).await;
        assert_eq!([live.events().await, absent.events().await], [recovered(2..=4), recovered(1..=4)]);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_retained_position_of_this_log_recovers() {
    let server = Server::alone_with(HistoryConfig::new("h").max_messages(4), SocketOptions::default()).await;
    let epoch = &*server.store_in_epoch("stored", 1..=6).await;
    let cases: [(&str, u64, Option<&[u64]>); 10] = [
        (epoch, 2, Some(&[3, 4, 5, 6])),
        (epoch, 6, Some(&[])),
        (epoch, 1, None),
        (epoch, 0, None),
        (epoch, 7, None),
        (epoch, u64::MAX, None),
        ("", 6, None),
        ("_", 6, None),
        ("0000000000000000", 6, None),
        (&format!("0{epoch}"), 6, None),
    ];
    for encoding in ENCODINGS {
        let mut sdk = Sdk::connect(&server, encoding, "ada").await;
        for ((claimed, offset, missed), flag) in cases.into_iter().flat_map(|case| [(case, 1), (case, 2)]) {
            let request = json!({ "channel": "stored", "recover": true, "epoch": claimed, "offset": offset, "flag": flag });
            let result = sdk.call("subscribe", request.clone()).await.map(|result| {
                assert!(result["was_recovering"] == true && result["epoch"] == epoch, "{result}");
                (result["recovered"] == true, result["offset"].as_u64().unwrap(), offsets(&result))
            });
            let expected = match missed {
                Some(missed) => Ok((true, offset, missed.to_vec())),
                None if flag == 2 => Err(112),
                None => Ok((false, 6, Vec::new())),
            };
            assert_eq!(result, expected, "{request}");
            sdk.call_on("unsubscribe", "stored").await.unwrap();
        }
        assert_eq!(sdk.events().await, "");
        let plain =
            sdk.call("subscribe", json!({ "channel": "plain", "recover": true, "epoch": epoch })).await;
        assert_eq!(plain, Ok(json!({ "was_recovering": true })));
    }
}

#[tokio::test(start_paused = true)]
async fn the_position_of_another_channel_does_not_recover() {
    let server = Server::alone().await;
    server.store("stored", 1..=2).await;
    server.store("stored:other", 1..=2).await;
    let mut follower = Follower::start(&server, Json, "stored:other").await;
    follower.request["channel"] = json!("stored");
    follower.subscribe().await;
    assert_eq!(follower.events().await, "lost, at 2");
}

#[tokio::test(start_paused = true)]
async fn a_clear_is_a_loss_and_the_next_message_causes_no_second_renewal() {
    let (_network, [a, b, c]) = Server::three("h").await;
    b.store("stored", 1..=2).await;
    let mut live = Follower::start(&a, Json, "stored").await;
    let mut absent = Follower::start(&a, Json, "stored").await;
    b.store("stored", [3]).await;
    assert_eq!(live.events().await, "3");
    b.history.clear("stored").await.unwrap();
    assert!(live.events().await.starts_with("lost"));
    let end = b.store("stored", 4..=7).await;
    assert_eq!(live.events().await, "4, 5, 6, 7");
    absent.reconnect(&c, Json).await;
    assert_eq!(absent.events().await, format!("lost, at {}", end.offset()));
}

#[tokio::test(start_paused = true)]
async fn expired_messages_are_a_loss_only_for_a_client_that_lacks_them() {
    let server = Server::alone_with(HistoryConfig::new("h").max_age(secs(5)), SocketOptions::default()).await;
    let mut behind = Follower::start(&server, Json, "stored").await;
    server.store("stored", 1..=2).await;
    let mut current = Follower::start(&server, Json, "stored").await;
    sleep(secs(10)).await;
    for (follower, expected) in [(&mut behind, "lost, at 2"), (&mut current, "recovered")] {
        follower.reconnect(&server, Json).await;
        assert_eq!(follower.events().await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_restart_is_a_loss_even_if_the_new_log_has_the_same_offsets() {
    for (before, after) in [(0, 0), (0, 2), (2, 0), (2, 2), (2, 3)] {
        let old = Server::alone().await;
        join_all((1..=before).map(|number| old.store("stored", [number]))).await;
        let mut follower = Follower::start(&old, Json, "stored").await;
        old.store("stored", [before + 1]).await;
        old.node.shutdown().await;
        let new = Server::alone().await;
        join_all((1..=after).map(|number| new.store("stored", [number]))).await;
        follower.reconnect(&new, Json).await;
        assert_eq!(follower.events().await, format!("lost, at {after}"), "from {before}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_message_only_skips_its_offset() {
    let server = Server::alone().await;
    let mut absent = Follower::start(&server, Json, "stored").await;
    let mut live = Follower::start(&server, Json, "stored").await;
    for number in 1..=5 {
        let position = server.store("stored", [number]).await;
        assert_eq!(live.events().await, number.to_string());
        if number % 2 == 1 {
            assert!(server.history.remove("stored", position).await.unwrap());
        }
    }
    absent.reconnect(&server, Json).await;
    server.store("stored", [6]).await;
    assert_eq!([absent.events().await, live.events().await], ["recovered, 2, 4, 6", "6"]);
}

#[tokio::test(start_paused = true)]
async fn the_messages_after_the_first_page_follow_as_pushes() {
    let (_network, [a, b, c]) = Server::three("h").await;
    let mut follower = Follower::start(&a, Json, "stored").await;
    let request = follower.request.clone();
    b.store("stored", 1..=700).await;
    tokio::join!(follower.reconnect(&c, Protobuf), b.store("stored", 701..=710));
    assert_eq!(follower.events().await, recovered(1..=710));
    let result = Sdk::connect(&b, Json, "bob").await.call("subscribe", request).await.unwrap();
    assert!((1..=300).contains(&offsets(&result).len()));
}

#[tokio::test(start_paused = true)]
async fn a_message_larger_than_a_page_follows_the_reply() {
    let server = Server::alone().await;
    let mut follower = Follower::start(&server, Json, "stored").await;
    server.history.publish("stored", numbered(1, 300 << 10)).await.unwrap();
    server.store("stored", [2]).await;
    follower.reconnect(&server, Json).await;
    assert_eq!(follower.request["offset"], 0);
    assert_eq!(follower.events().await, recovered(1..=2));
}

#[tokio::test(start_paused = true)]
async fn a_trim_behind_a_stalled_subscriber_is_reported() {
    let server = Server::alone_with(HistoryConfig::new("h").max_messages(4), SocketOptions::default()).await;
    let mut follower = Follower::start(&server, Json, "stored").await;
    follower.sdk = Sdk::open_with(&server, Json, SMALL_BUFFER).await;
    follower.sdk.call("connect", json!({})).await.unwrap();
    follower.subscribe().await;
    for number in 1..=40 {
        server.history.publish("stored", json!(numbered(number, 64 << 10)).to_string()).await.unwrap();
        sleep(millis(20)).await;
    }
    let events = follower.events().await.replace(['"', ' '], "");
    let received = events.strip_suffix(",lost,at40").expect(&events);
    assert_eq!(received, recovered(1..=received.matches(',').count() as u64).replace(' ', ""));
}

#[tokio::test(start_paused = true)]
async fn a_rollout_and_a_crash_lose_and_repeat_nothing() {
    let (network, [a, b, c]) = Server::three("h").await;
    let mut live = follow_many(&c).await;
    let mut absent = follow_many(&c).await;
    store_in_all(&c, &live, 1).await;
    a.node.graceful_shutdown(secs(30)).await.unwrap();
    let d = Server::join(&network, "d").await;
    sleep(secs(5)).await;
    store_in_all(&d, &live, 2).await;
    let first = all_events(&mut live).await;
    network.crash("b");
    b.node.shutdown().await;
    store_in_all(&d, &live, 3).await;
    let second = all_events(&mut live).await;
    assert_eq!(first, ["1, 2"; 12]);
    assert_eq!(second, ["3"; 12]);
    join_all(absent.iter_mut().map(|(_, follower)| follower.reconnect(&d, Json))).await;
    for events in all_events(&mut absent).await {
        assert_eq!(events.replace("recovered, ", ""), "1, 2, 3");
    }
}

#[tokio::test(start_paused = true)]
async fn a_partition_whose_replicas_have_all_crashed_is_a_loss() {
    let (network, [a, b, c]) = Server::three(lenient()).await;
    let mut followers = follow_many(&a).await;
    store_in_all(&a, &followers, 1).await;
    assert_eq!(all_events(&mut followers).await, ["1"; 12]);
    store_in_all(&a, &followers, 2).await;
    network.crash("a");
    network.crash("b");
    tokio::join!(a.node.shutdown(), b.node.shutdown(), sleep(secs(30)));
    store_in_all(&c, &followers, 3).await;
    join_all(followers.iter_mut().map(|(_, follower)| follower.reconnect(&c, Json))).await;
    let mut outcomes =
        Vec::from_iter(all_events(&mut followers).await.iter().map(|it| it.replace("recovered, ", "")));
    outcomes.sort();
    outcomes.dedup();
    // The survivor cannot tell that the others have crashed, so even the channels that it has kept get new epochs.
    assert_eq!(outcomes, ["lost, at 1", "lost, at 3"]);
}

#[tokio::test(start_paused = true)]
async fn the_losing_side_of_a_split_is_told_of_its_loss() {
    let (network, [a, _b, c]) = Server::three(lenient()).await;
    let mut winners = follow_many(&a).await;
    let mut losers = follow_many(&c).await;
    let channels = Vec::from_iter(losers.iter().map(|(channel, _)| channel.clone()));
    network.cut("a", "c");
    network.cut("b", "c");
    let split = async {
        sleep(secs(8)).await;
        // The lone node serves only the channels of which it has a replica.
        let stored = join_all(channels.iter().map(|channel| c.history.publish(channel, "9"))).await;
        join_all(channels.iter().map(|channel| a.store(channel, [1]))).await;
        sleep(secs(2)).await;
        network.heal_all();
        stored
    };
    let (stored, won, lost) = tokio::join!(split, events_for(&mut winners, 40), events_for(&mut losers, 40));
    assert!(stored.iter().any(Result::is_ok));
    for ((stored, won), lost) in stored.iter().zip(won).zip(lost) {
        let expected = if stored.is_ok() { ["1, 9", "lost, at 1, lost, at 2"] } else { ["1", "1"] };
        assert_eq!([won, lost], expected);
    }
}

/// Keeps reading for this many `seconds`, as an SDK does, and returns the events of each follower.
async fn events_for(followers: &mut [(String, Follower)], seconds: u64) -> Vec<String> {
    let end = Instant::now() + secs(seconds);
    let read = async |(_, follower): &mut (String, Follower)| {
        let mut events = Vec::new();
        while Instant::now() < end {
            events.extend(Some(follower.events().await).filter(|events| !events.is_empty()));
        }
        events.join(", ")
    };
    join_all(followers.iter_mut().map(read)).await
}
