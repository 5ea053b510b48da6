//! The data of requests and their answers, and what a client learns from an error.

use muster_router::BroadcastError;
use muster_router::cache::{Applied, CacheError};
use muster_router::history::HistoryError;
use muster_router::websocket::{ClientError, HandlerError, Incoming, Refusal, Request};
use muster_router::websocket::{SocketOptions, TestClient};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::peer::*;

fn request(kind: &str) -> Request<()> {
    serde_json::from_value(json!({ "type": kind, "room": "r", "key": "k", "data": null })).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_join_has_parameters_and_a_reply_has_data() {
    let (_node, sockets) = lone_node(SocketOptions::default()).await;
    let mut ada = TestClient::connect(&sockets, async |mut client| {
        while let Some(Incoming::Message(request)) = client.recv_json::<Request<()>>().await {
            let params = request.params::<Option<Vec<Value>>>();
            client.reply(&request, params.map(|params| json!(params).into()).map_err(Into::into)).await;
        }
        Ok(())
    });
    let join = |params| json!({ "type": "join", "room": "r", "key": "k", "params": params });
    for params in [json!([1, { "a": "\"" }, null]), Value::Null] {
        let expected = json!({ "type": "ok", "key": "k", "data": params });
        assert_eq!(ada.request(join(params)).await, Ok(expected));
    }
    let expected = error(Some("k"), "invalid parameters", "invalid", "refused", false);
    assert_eq!(ada.request(join(json!(7))).await, Ok(expected));
}

#[tokio::test(start_paused = true)]
async fn a_request_is_repeated_only_where_that_is_safe_and_may_help() {
    fn timeout(applied: Applied) -> CacheError {
        CacheError::Timeout { applied }
    }
    /// The error, its code and outcome, and whether a join and a send are repeated.
    type Case = (fn() -> HandlerError, &'static str, &'static str, [bool; 2]);
    let cases: [Case; 11] = [
        (|| Refusal::new("no").with_code("banned").into(), "banned", "refused", [false, false]),
        (|| Refusal::new("no").temporary().into(), "refused", "refused", [true, true]),
        (|| "the database is down".into(), "internal", "unknown", [true, false]),
        (|| timeout(Applied::No).into(), "unavailable", "refused", [true, true]),
        (|| timeout(Applied::Unknown).into(), "unavailable", "unknown", [true, false]),
        (|| CacheError::Stopped.into(), "unavailable", "refused", [true, true]),
        (|| HistoryError::Cache(timeout(Applied::No)).into(), "unavailable", "refused", [true, true]),
        (|| HistoryError::Cache(timeout(Applied::Unknown)).into(), "unavailable", "unknown", [true, false]),
        (|| BroadcastError::Busy.into(), "unavailable", "refused", [true, true]),
        (|| ClientError::from(BroadcastError::Interrupted).into(), "unavailable", "unknown", [false, false]),
        (|| ClientError::NodeFull.into(), "unavailable", "refused", [true, true]),
    ];
    let (_node, sockets) = lone_node(SocketOptions::default().max_groups(1)).await;
    let (mut peer, client) = Peer::joined(&sockets, LARGE_BUFFER, &["first"]).await;
    for (fail, code, outcome, retries) in cases {
        for (kind, retry) in ["join", "send"].into_iter().zip(retries) {
            client.reply(&request(kind), Err(fail())).await;
            let text = if fail().is::<Refusal>() { "no" } else { "internal error" };
            assert_eq!(
                peer.event().await,
                error(Some("k"), text, code, outcome, retry),
                "{kind}: {}",
                fail()
            );
        }
    }
    for (group, code) in [("", "invalid"), ("second", "too_many_rooms")] {
        client.reply(&request("join"), Err(Box::new(client.join(group).await.unwrap_err()))).await;
        assert_eq!(peer.event().await, error(Some("k"), "internal error", code, "refused", false));
    }
}

#[tokio::test(start_paused = true)]
async fn a_publish_that_may_be_stored_is_repeated_only_under_a_key() {
    for is_keyed in [true, false] {
        let (network, nodes) = three_nodes(1).await;
        let mut histories = Vec::new();
        for node in &nodes {
            histories.push(node.history("messages").await.unwrap());
        }
        for history in &histories {
            history.until_ready(secs(30)).await.unwrap();
        }
        let sockets = default_sockets(&nodes[0]);
        let (mut peer, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
        let answer = tokio::spawn(async move { peer.event().await });
        client.publish(&histories[0], "r", "first").await.unwrap();
        for other in ["b", "c"] {
            network.delay(other, "a", secs(100)..secs(101));
        }
        let result = if is_keyed {
            client.publish_once(&histories[0], "r", "ada", "k", "hi").await
        } else {
            client.publish(&histories[0], "r", "hi").await
        };
        client.reply("k", result.map_err(Into::into)).await;
        assert_eq!(
            answer.await.unwrap(),
            error(Some("k"), "internal error", "unavailable", "unknown", is_keyed)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_ping_is_answered_once_the_handler_takes_requests_and_does_not_reach_it() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    for is_concurrent in [false, true] {
        let group = is_concurrent.to_string();
        let joined = group.clone();
        let mut ada = TestClient::connect(&sockets, async move |mut client| {
            tokio::time::sleep(secs(5)).await;
            client.join(joined).await?;
            if is_concurrent {
                client.handle_requests(async |_, _: Incoming<Request<()>>| Err("reached".into())).await;
            } else {
                client.recv_json::<Request<()>>().await;
            }
            Ok(())
        });
        ada.send(r#"{"type":"ping"}"#);
        let answer = ada.request(json!({ "type": "ping", "key": "k" })).await;
        assert_eq!(answer, Ok(json!({ "type": "ok", "key": "k" })));
        node.broadcast(group, "heard").await.unwrap();
        assert_eq!(ada.event().await.unwrap()["text"], "heard");
    }
}

#[tokio::test(start_paused = true)]
async fn the_replies_to_queued_requests_share_writes_and_wait_for_no_unfinished_request() {
    let (_node, sockets) = lone_node(SocketOptions::default()).await;
    let mut peer = Peer::served_by(&sockets, LARGE_BUFFER, async |mut client| {
        while let Some(Incoming::Message(work_millis)) = client.recv_json::<u64>().await {
            sleep(millis(work_millis)).await;
            client.reply("k", Ok(())).await;
        }
        Ok(())
    });
    let mut ask = async |requests: &[u64], replies: usize| {
        let start = Instant::now();
        for work_millis in requests {
            peer.say(&work_millis.to_string()).await;
        }
        let mut arrivals = Vec::new();
        for _ in 0..replies {
            assert_eq!(peer.event().await["type"], "ok");
            arrivals.push(start.elapsed());
        }
        arrivals.dedup();
        arrivals
    };
    let arrivals = ask(&[1; 25], 25).await;
    assert!(arrivals.len() <= 4, "{arrivals:?}");
    assert_eq!(arrivals.last(), Some(&millis(25)), "the last reply has waited");
    assert_eq!(ask(&[1], 1).await, [millis(1)], "a lone reply has waited");
    let arrivals = ask(&[1, 1, 20_000, 1], 2).await;
    assert!(arrivals.iter().all(|arrival| *arrival <= millis(12)), "{arrivals:?}");
}
