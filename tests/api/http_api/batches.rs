//! Batches of broadcasts and of history messages, and the counts that a broadcast returns.

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{number:0100}")).collect()
}

fn to_group(texts: &[String]) -> Value {
    texts.iter().map(|text| json!({ "group": "g", "payload": text })).collect()
}

/// Posts a batch, and hangs up once the server has begun to send it.
async fn post_and_hang_up(client: &Client, request: &str, batch: Value) {
    let body = batch.to_string();
    let head = format!("{request} HTTP/1.1\r\nHost: test\r\n{}", headers(body.len()));
    let connection = client.begin(&head, body.as_bytes()).await;
    advance_time(MILLISECOND).await;
    drop(connection);
    advance_time(MILLISECOND).await;
}

#[tokio::test(start_paused = true)]
async fn an_accepted_batch_outlasts_its_caller() {
    let (_network, [_a, b, _c], clients) = three_nodes_with(20 * MILLISECOND..21 * MILLISECOND).await;
    let mut room = b.subscribe("g").await.unwrap();
    let texts = numbers(1000);
    post_and_hang_up(&clients[0], "POST /batch", to_group(&texts)).await;
    assert!(room.is_empty());
    advance_time(Duration::from_secs(5)).await;
    assert_eq!(room.len(), texts.len());
    assert_eq!(drain_texts(&mut room), texts);
}

#[tokio::test(start_paused = true)]
async fn a_graceful_stop_waits_for_a_batch_whose_caller_has_hung_up() {
    let (_network, [a, b, _c], clients) = three_nodes_with(20 * MILLISECOND..21 * MILLISECOND).await;
    let room = b.subscribe("g").await.unwrap();
    // The first windows of the links are small, so the batch takes longer than the rest of the drain.
    let batch = json!(vec![json!({ "groups": ["g", "h"], "payload": "x".repeat(10_000) }); 200]);
    post_and_hang_up(&clients[0], "POST /batch", batch).await;
    a.graceful_shutdown(Duration::from_secs(20)).await.unwrap();
    assert_eq!(room.len(), 200);
}

// Catches: a round trip for each message with several groups, and for each change between one group and several.
#[tokio::test(start_paused = true)]
async fn a_batch_with_lists_takes_a_few_round_trips_and_keeps_its_order() {
    let (_network, nodes, clients) = three_nodes_with(10 * MILLISECOND..30 * MILLISECOND).await;
    let mut members = Vec::new();
    for node in &nodes {
        members.push(node.subscribe("g").await.unwrap());
    }
    let texts = numbers(1000);
    let message = |(number, text): (usize, &String)| match number % 3 {
        0 => json!({ "group": "g", "payload": text }),
        _ => json!({ "groups": [format!("user:{number}"), "g"], "payload": text }),
    };
    let batch: Value = texts.iter().enumerate().skip(1).map(message).collect();
    nodes[0].try_broadcast("g", texts[0].clone()).unwrap();
    let began = tokio::time::Instant::now();
    assert_eq!(clients[0].call("POST /batch", batch.to_string()).await.0, 200);
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    for member in &mut members {
        assert_eq!(drain_texts(member), texts);
    }
}

#[tokio::test(start_paused = true)]
async fn an_accepted_history_batch_outlasts_its_caller_and_a_graceful_stop_waits_for_it() {
    let (_network, [a, b, _c], clients) = three_nodes_with(20 * MILLISECOND..21 * MILLISECOND).await;
    let texts = numbers(1000);
    post_and_hang_up(&clients[0], "POST /history/batch?name=x", to_group(&texts)).await;
    a.graceful_shutdown(Duration::from_secs(20)).await.unwrap();
    let page = b.history("x").await.unwrap().read("g", Start::Last(2000), 2000).await.unwrap();
    assert_eq!(page.messages.len(), texts.len());
    assert!(page.messages.iter().map(|message| message.payload()).eq(&texts));
}

#[tokio::test(start_paused = true)]
async fn empty_fields_and_a_byte_order_mark_change_nothing() {
    let (_network, [_a, b, _c], clients) = three_nodes().await;
    let mut room = b.subscribe("g").await.unwrap();
    for body in [
        r#"[{"group":"g","payload":"p","headers":null}]"#,
        r#"[{"group":"g","payload":"p","headers":[]}]"#,
        r#"[{"group":"g","groups":null,"payload":"p","json":null}]"#,
        "\u{feff}[{\"group\":\"g\",\"payload\":\"p\"}]",
        r#"[["g","p"]]"#,
        r#"[["g","p",{}]]"#,
    ] {
        assert_eq!(clients[0].call("POST /batch", body).await.0, 200, "{body}");
        assert_eq!(drain_texts(&mut room), ["p"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_json_value_arrives_byte_for_byte() {
    let (_network, [_a, b, _c], clients) = three_nodes().await;
    let mut room = b.subscribe("g").await.unwrap();
    let values =
        [r#"{"z": 1.50,  "a":"\u00e9", "a":[12345678901234567890123]}"#, r#""text""#, "null", "1e400"];
    let messages = values.map(|value| format!(r#"{{"group":"g","json": {value} }}"#));
    let body = format!("[{}]", messages.join(","));
    assert_eq!(clients[0].call("POST /batch", &body).await.0, 200);
    assert_eq!(drain_texts(&mut room), values);
    assert_eq!(clients[0].call("POST /history/batch?name=x", &body).await.0, 200);
    let (_, page) = clients[1].call("GET /history?name=x&group=g", "").await;
    assert!(page["messages"].as_array().unwrap().iter().map(|message| &message["payload"]).eq(values));
}

#[tokio::test(start_paused = true)]
async fn a_message_to_five_thousand_groups_reaches_each_member_once_and_in_order() {
    let (_network, [_a, b, c], clients) = three_nodes().await;
    let groups: Vec<String> = (0..5000).map(|number| format!("user:{number}")).collect();
    let mut in_many = b.inbox();
    in_many.join_all(&groups[..100]).await.unwrap();
    let mut in_last = c.subscribe("user:4999").await.unwrap();
    let batch = json!([
        { "group": "user:4999", "payload": "before" },
        { "groups": groups, "payload": "all", "headers": { "h": "v" } },
        { "groups": [], "payload": "nobody" },
        { "groups": ["user:4999"], "payload": "after" },
    ]);
    let answer = clients[0].call("POST /batch", batch.to_string()).await;
    assert_eq!(answer, (200, json!({ "count": 4, "skipped": [] })));
    assert_eq!(drain_texts(&mut in_last), ["before", "all", "after"]);
    let Some(Received::Message(message)) = in_many.try_recv() else { panic!("no message") };
    assert_eq!([message.payload(), message.header("h").unwrap()], ["all", "v"]);
    assert!(in_many.try_recv().is_none());
}

#[tokio::test(start_paused = true)]
async fn one_batch_gives_a_thousand_users_a_history_message_each_and_is_safe_to_repeat() {
    let (_network, [_a, _b, c], clients) = three_nodes().await;
    let message = |user| json!({ "group": format!("user:{user}"), "json": user, "key": "notice" });
    let post = async |client: &Client, users: Range<usize>| {
        let batch: Value = users.map(message).collect();
        let (status, answer) = client.call("POST /history/batch?name=x", batch.to_string()).await;
        assert_eq!(status, 200, "{answer}");
        answer["results"].as_array().unwrap().clone()
    };
    let began = tokio::time::Instant::now();
    let first = post(&clients[0], 0..1000).await;
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    assert!(first.len() == 1000 && first.iter().all(|result| result["repeat"] == false));

    let second = post(&clients[1], 990..1001).await;
    assert_eq!(second[10]["repeat"], false);
    let history = c.history("x").await.unwrap();
    for (user, result) in (990..1000).zip(second) {
        let page = history.read(format!("user:{user}"), Start::Last(9), 9).await.unwrap();
        let [stored] = &page.messages[..] else { panic!("{page:?}") };
        assert_eq!(stored.payload(), &user.to_string());
        assert_eq!(first[user]["position"], json!(stored.position()));
        assert_eq!(result, json!({ "position": stored.position(), "repeat": true }));
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_history_batch_is_an_error_that_may_have_applied() {
    let (network, [a, _b, _c], clients) = three_nodes().await;
    network.freeze("b");
    let batch: Value = (0..20).map(|group| json!({ "group": group.to_string(), "payload": "" })).collect();
    let stop = async {
        advance_time(100 * MILLISECOND).await;
        a.shutdown().await;
    };
    let ((status, error), ()) =
        tokio::join!(clients[0].call("POST /history/batch?name=x", batch.to_string()), stop);
    assert_eq!((status, &error["may_have_applied"]), (503, &json!(true)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_invalid_message_names_its_cause_and_refuses_its_whole_batch() {
    let (_network, [a, _b, _c], clients) = three_nodes().await;
    let room = a.subscribe("g").await.unwrap();
    let large = "x".repeat(1 << 20);
    let many = numbers(10_001);
    let broadcasts = "POST /batch";
    let history = "POST /history/batch?name=x";
    let cases = [
        (broadcasts, json!({ "group": "g", "payload": { "k": 1 } }), 400, "`json`"),
        (broadcasts, json!({ "group": "g", "payload": [1] }), 400, "`json`"),
        (broadcasts, json!({ "group": "g", "payload": "", "json": 1 }), 400, "either `payload` or `json`"),
        (broadcasts, json!({ "group": "g", "groups": [], "payload": "" }), 400, "either `group` or `groups`"),
        (broadcasts, json!({ "group": "g", "payload": "", "headers": ["a"] }), 400, "object of headers"),
        (broadcasts, json!({ "group": "g", "payload": "", "key": "k" }), 400, "unknown field `key`"),
        (broadcasts, json!({ "groups": ["g", ""], "payload": "" }), 400, "index 1"),
        (broadcasts, json!({ "groups": many[..400], "payload": large }), 413, "index 1"),
        (broadcasts, json!({ "groups": vec!["g"; 100_001], "payload": "" }), 413, "100000 groups"),
        ("POST /batch?members=true", json!({ "groups": many, "payload": "" }), 413, "10000 groups"),
        ("POST /batch?members=yes", json!({ "group": "g", "payload": "" }), 400, "true or false"),
        (history, json!({ "group": "g", "payload": { "k": 1 } }), 400, "`json`"),
        (history, json!({ "group": "", "payload": "" }), 400, "index 1"),
        (history, json!({ "group": "g", "payload": "", "key": "" }), 400, "key has 0 bytes"),
        (history, json!({ "group": "g", "json": large }), 413, "index 1"),
    ];
    let valid = json!({ "group": "g", "payload": "" });
    for (request, message, expected, cause) in cases {
        let (status, error) = clients[0].call(request, json!([valid, message]).to_string()).await;
        assert_eq!((status, &error["may_have_applied"]), (expected, &json!(false)), "{error}");
        assert!(error["cause"].as_str().unwrap().contains(cause), "{error}");
    }
    assert_eq!(clients[0].call(history, json!(vec![valid; 10_001]).to_string()).await.0, 413);
    assert_eq!(clients[0].call("GET /history?name=x&group=g", "").await.1["messages"], json!([]));
    assert!(room.is_empty());
}

#[tokio::test(start_paused = true)]
async fn on_request_the_answer_counts_the_members_of_each_group() {
    let (network, [a, b, c], clients) = three_nodes().await;
    let online = [a.subscribe("on").await.unwrap(), b.subscribe("on").await.unwrap()];
    // Its node stays a holder of the group for a while.
    drop(c.subscribe("off").await.unwrap());
    let batch = r#"[{"group":"on","payload":""},{"groups":["off","on"],"payload":""}]"#;
    let counts =
        json!([{ "group": "on", "count": 2, "missing": [] }, { "group": "off", "count": 0, "missing": [] }]);
    for request in ["POST /broadcast?group=on&group=off&members=true", "POST /batch?members=True"] {
        assert_eq!(clients[0].call(request, batch).await.1["members"], counts, "{request}");
    }
    assert!(online.iter().all(|member| member.len() == 3));
    assert_eq!(
        clients[0].call("POST /broadcast?group=on&members=false", "").await.1,
        json!({ "skipped": [] })
    );

    let _unreachable = c.subscribe("off").await.unwrap();
    network.freeze("c");
    let (_, answer) = clients[0].call("POST /broadcast?group=off&members=true", "").await;
    assert_eq!(answer["members"], json!([{ "group": "off", "count": 0, "missing": ["c"] }]));
}
