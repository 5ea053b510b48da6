//! Streams over HTTP: appends at an offset, reads from the beginning, and clears.

use std::cell::RefCell;
use std::rc::Rc;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::*;

async fn publish_at(client: &Client, group: &str, offset: usize, messages: Value) -> (u16, Value) {
    client.call(&format!("POST /history/at?name=x&group={group}&offset={offset}"), messages.to_string()).await
}

async fn payloads(client: &Client, group: &str) -> Vec<Value> {
    let request = format!("GET /history?name=x&group={group}&start=beginning&limit=1000");
    let (status, page) = client.call(&request, "").await;
    assert_eq!((status, page.get("reset"), &page["has_more"]), (200, None, &json!(false)), "{page}");
    page["messages"].as_array().unwrap().iter().map(|message| message["payload"].clone()).collect()
}

#[tokio::test(start_paused = true)]
async fn an_append_is_stored_once_and_a_conflict_names_the_end() {
    let (_network, _nodes, clients) = three_nodes().await;
    let messages = json!([{ "payload": "a", "headers": { "h": "v" } }, { "json": [1] }]);
    let (status, stored) = publish_at(&clients[0], "g", 1, messages.clone()).await;
    assert_eq!((status, &stored["offset"]), (200, &json!(2)));
    assert_eq!(publish_at(&clients[1], "g", 1, messages.clone()).await, (200, stored.clone()));
    let (status, error) = publish_at(&clients[2], "g", 2, messages.clone()).await;
    assert_eq!(
        (status, &error["error"], &error["may_have_applied"]),
        (409, &json!("conflict"), &json!(false))
    );
    assert_eq!([&error["position"], &error["offset"]], [&stored["position"], &stored["offset"]]);
    assert_eq!(payloads(&clients[2], "g").await, ["a", "[1]"]);

    assert_eq!(clients[1].call("POST /history/clear?name=x&group=g", "").await, (200, json!({})));
    assert_eq!(publish_at(&clients[0], "g", 3, messages).await.1["offset"], 0);
    assert!(payloads(&clients[2], "g").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_bad_append_names_its_cause_and_stores_nothing() {
    let (_network, _nodes, clients) = three_nodes().await;
    let token = json!({ "payload": "x" });
    let large = json!({ "payload": "x".repeat(200 << 10) });
    for (offset, messages, expected, cause) in [
        (0, json!([token]), 400, "offset"),
        (1, json!([]), 400, "no message"),
        (1, json!([token, { "payload": "x", "key": "k" }]), 400, "key"),
        (1, json!(vec![token; 257]), 413, "index 256"),
        (1, json!([large, large]), 413, "262144 bytes"),
    ] {
        let (status, error) = publish_at(&clients[0], "g", offset, messages).await;
        assert!(status == expected && error["cause"].as_str().unwrap().contains(cause), "{error}");
    }
    assert_eq!(clients[0].call("GET /history?name=x&group=g&start=end", "").await.0, 400);
    assert!(payloads(&clients[1], "g").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_read_from_the_beginning_tells_if_that_is_gone() {
    let [node] = cluster(&Network::new(), ["a"]).await;
    let history = node.history(history::HistoryConfig::new("x").max_messages(2)).await.unwrap();
    let client = Client::of(api(&node).history(history.clone()));
    for text in ["1", "2", "3"] {
        history.publish("g", text).await.unwrap();
    }
    let (_, page) = client.call("GET /history?name=x&group=g&start=beginning&limit=1", "").await;
    assert_eq!([&page["reset"], &page["messages"][0]["payload"]], ["trimmed", "2"]);
}

// Catches: a token that is refused for good, lost or doubled when its worker repeats a call on another node.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn workers_stream_through_a_rollout_and_a_crash() {
    const TOKENS: usize = 900;
    let (network, nodes, clients) = three_nodes().await;
    let clients = RefCell::new(Vec::from_iter(clients.into_iter().map(Rc::new)));
    let repeats = std::cell::Cell::new(0);
    let worker = async |number: usize| {
        let (group, mut node) = (format!("answer:{number}"), number % 3);
        for first in (0..TOKENS).step_by(20) {
            let tokens = Value::from_iter((first..first + 20).map(|token| json!({ "json": token })));
            loop {
                let client = clients.borrow()[node].clone();
                // A short timeout leaves calls running beside their repeats.
                match timeout(Duration::from_secs(1), publish_at(&client, &group, first + 1, tokens.clone()))
                    .await
                {
                    Ok((200, _)) => break,
                    Ok((status, error)) => assert_eq!(status, 503, "{error}"),
                    Err(_) => {}
                }
                repeats.set(repeats.get() + 1);
                node = (node + 1) % 3;
            }
            sleep(Duration::from_millis(400)).await;
        }
    };
    let faults = async {
        let mut running = Vec::new();
        for (index, old) in nodes.into_iter().enumerate() {
            old.graceful_shutdown(WATCHDOG).await.unwrap();
            let new = Muster::builder(old.scope()).transport(network.node(old.node())).start().await.unwrap();
            let history = new.history("x").await.unwrap();
            history.until_ready(WATCHDOG).await.unwrap();
            clients.borrow_mut()[index] = Rc::new(Client::of(api(&new).history(history)));
            running.push(new);
            sleep(Duration::from_secs(1)).await;
        }
        let repeats_in_rollout = repeats.get();
        network.crash("c");
        (running, repeats_in_rollout)
    };
    let (_, (_running, repeats_in_rollout)) = tokio::join!(join_all((0..160).map(worker)), faults);
    assert!(
        0 < repeats_in_rollout && repeats_in_rollout < repeats.get(),
        "both faults must meet the workers"
    );
    let client = clients.borrow()[0].clone();
    let expected = Vec::from_iter((0..TOKENS).map(|token| token.to_string()));
    for number in 0..160 {
        assert_eq!(payloads(&client, &format!("answer:{number}")).await, expected, "answer {number}");
    }
}

// Catches: an error that contradicts itself, or calls a stored message unknown.
#[tokio::test(start_paused = true)]
async fn a_batch_that_is_stored_in_part_says_which_messages_are() {
    let [node] = cluster(&Network::new(), ["a"]).await;
    let history = node.history(history::HistoryConfig::new("x").max_memory(2 << 20)).await.unwrap();
    let client = Client::of(api(&node).history(history.clone()));
    for round in 0.. {
        let keyed = (0..250).map(|number| history.publish_once("keys", format!("{round}/{number}"), ""));
        if join_all(keyed).await.iter().any(Result::is_err) {
            break;
        }
    }
    let mut batch = vec![json!({ "group": "g", "payload": "x" }); 600];
    batch[1] = json!({ "group": "keys", "payload": "x", "key": "refused" });
    let (status, error) = client.call("POST /history/batch?name=x", json!(batch).to_string()).await;
    assert_eq!((status, &error["may_have_applied"]), (503, &json!(true)));
    let results = error["results"].as_array().unwrap();
    let stored = Vec::from_iter(results.iter().filter_map(|result| result.get("position")));
    let (_, page) = client.call("GET /history?name=x&group=g&limit=1000", "").await;
    assert_eq!(stored, Vec::from_iter(page["messages"].as_array().unwrap().iter().map(|it| &it["position"])));
    assert_eq!([&results[1], &results[599]], [&json!({ "may_have_applied": false }); 2]);
    let cause = error["cause"].as_str().unwrap();
    assert!(
        cause.starts_with(&format!("{} of 600 messages are stored, and 0 more may be", stored.len())),
        "{cause}"
    );
    assert!(cause.contains("index 1, nothing was published"), "{cause}");
}
