//! The server API.

use serde_json::{Value, json};

use crate::commands::described;
use crate::sdk::*;
use crate::server::{API_KEY, Server};

async fn post(server: &Server, path: &str, body: &str) -> (u16, String) {
    server.post(path, &format!("X-API-Key: {API_KEY}"), body).await
}

/// Returns the body of a response, which must have status 200.
async fn call(server: &Server, method: &str, params: Value) -> Value {
    let (status, body) = post(server, &format!("/api/{method}"), &params.to_string()).await;
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}

fn error(code: u32, message: &str) -> Value {
    json!({ "error": { "code": code, "message": message } })
}

#[tokio::test(start_paused = true)]
async fn the_key_is_in_one_of_two_headers_and_never_in_the_url() {
    let server = Server::alone().await;
    let mut member = server.node.subscribe("plain").await.unwrap();
    let params = json!({ "channel": "plain", "data": 1 });
    let older = json!({ "method": "publish", "params": params });
    for (query, header, status) in [
        ("", "X-API-Key: KEY", 200),
        ("", "Authorization: apikey KEY", 200),
        ("", "X-API-Key: KEYx", 401),
        ("", "X-API-Key: ", 401),
        ("", "Authorization: apikey other", 401),
        ("", "Authorization: Bearer KEY", 401),
        ("?api_key=KEY", "Accept: */*", 401),
    ] {
        let [query, header] = [query, header].map(|text| text.replace("KEY", API_KEY));
        for (path, body) in [("/api/publish", &params), ("/api", &older)] {
            assert_eq!(
                server.post(&format!("{path}{query}"), &header, &body.to_string()).await.0,
                status,
                "{header}"
            );
            assert_eq!(member.try_recv().is_some(), status == 200);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_publish_reaches_other_nodes_and_its_key_holds_for_each_stored_channel() {
    let (_network, [a, b, c]) = Server::three("h").await;
    let mut sdk = Sdk::connect(&c, Json, "ada sub=plain sub=stored:a").await;
    for params in [
        json!({ "channel": "plain", "data": { "a": 1 }, "skip_history": true }),
        json!({ "channel": "plain", "b64data": "/wA=", "data": null }),
        json!({ "channel": "plain", "data": null, "tags": {}, "version": 0, "delta": false, "b64data": "" }),
    ] {
        assert_eq!(call(&a, "publish", params).await, json!({ "result": {} }));
    }
    assert_eq!(sdk.events().await, r#"{"a":1}, "/wA=", null"#);

    let first =
        call(&a, "publish", json!({ "channel": "stored:a", "data": 1, "idempotency_key": "k" })).await;
    let channels = ["stored:a", "other", "plain", "stored:b"];
    let all = call(&b, "broadcast", json!({ "channels": channels, "data": 2, "idempotency_key": "k" })).await;
    let [repeat, unknown, plain, second] = &all["result"]["responses"].as_array().unwrap()[..] else {
        panic!("{all}")
    };
    assert_eq!([repeat, unknown], [&first, &error(102, "unknown channel")]);
    assert_eq!([&plain["error"]["code"], &second["result"]["offset"]], [108, 1]);
    let epoch = b.store_in_epoch("stored:a", [3]).await;
    assert_eq!(first, json!({ "result": { "offset": 1, "epoch": epoch } }));
    assert_eq!(sdk.events().await, "1, 3");
    assert_eq!([a.take_asked(), b.take_asked()].concat(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn presence_and_history_have_all_their_fields_even_if_empty() {
    let server = Server::alone().await;
    let result = async |method| call(&server, method, json!({ "channel": "listed" })).await["result"].take();
    assert_eq!(result("presence").await, json!({ "presence": {} }));
    assert_eq!(result("presence_stats").await, json!({ "num_clients": 0, "num_users": 0 }));
    let empty = result("history").await;

    let (mut sdk, info) = described(&server, Protobuf, "listed").await;
    let epoch = server.store_in_epoch("listed", 1..=3).await;
    assert_eq!(empty, json!({ "publications": [], "epoch": epoch, "offset": 0 }));
    assert_eq!(result("presence").await, json!({ "presence": { info["client"].as_str().unwrap(): info } }));
    assert_eq!(result("presence_stats").await, json!({ "num_clients": 1, "num_users": 1 }));
    let since = json!({ "channel": "listed", "limit": -1, "since": { "offset": 3, "epoch": epoch }, "reverse": true });
    assert_eq!(offsets(&call(&server, "history", since.clone()).await["result"]), [2, 1]);
    assert_eq!(sdk.events().await, "1, 2, 3");

    assert_eq!(result("history_remove").await, json!({}));
    assert_eq!(call(&server, "history", since).await, error(112, "unrecoverable position"));
    assert_eq!(sdk.events().await, "unsubscribe 2500");
}

#[tokio::test(start_paused = true)]
async fn unsubscribe_and_disconnect_reach_all_of_a_users_clients_and_no_other() {
    let (_network, [a, b, c]) = Server::three("h").await;
    let mut bob = Sdk::subscribed(&b, Json, "bob", "plain").await;
    for (method, params, expected) in [
        ("unsubscribe", json!({ "user": "ada", "channel": "plain", "client": "" }), "unsubscribe 2000"),
        ("disconnect", json!({ "user": "ada", "whitelist": [], "disconnect": null }), "close 3503"),
        (
            "disconnect",
            json!({ "user": "ada", "disconnect": { "code": 4001, "reason": "é".repeat(99) } }),
            "close 4001",
        ),
    ] {
        let mut first = Sdk::subscribed(&b, Json, "ada", "plain").await;
        let mut second = Sdk::connect(&c, Protobuf, "ada sub=plain").await;
        assert_eq!(call(&a, method, params).await, json!({ "result": {} }));
        assert_eq!(
            [first.events().await, second.events().await, bob.events().await],
            [expected, expected, ""]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_removal_that_a_node_has_not_confirmed_is_an_error() {
    let (network, [a, _b, _c]) = Server::three("h").await;
    network.freeze("c");
    assert_eq!(call(&a, "disconnect", json!({ "user": "ada" })).await["error"]["code"], 100);
}

#[tokio::test(start_paused = true)]
async fn a_refused_call_has_its_code_and_no_effect() {
    let server = Server::alone().await;
    let mut sdk = Sdk::connect(&server, Json, "ada sub=plain sub=stored").await;
    let deep = format!(r#"107 publish {{"channel":"plain","data":{}{}}}"#, "[".repeat(200), "]".repeat(200));
    let cases = r#"102 publish {"channel":"other","data":1}
        107 publish {"data":1}
        107 publish {"channel":7,"data":1}
        107 publish {"channel":"plain"}
        107 publish {"channel":"plain","b64data":"!"}
        107 publish {"channel":"plain","data":1,"b64data":"MQ=="}
        108 publish {"channel":"plain","data":1,"tags":{"a":"b"}}
        108 publish {"channel":"plain","data":1,"delta":true}
        108 publish {"channel":"plain","data":1,"idempotency_key":"k"}
        108 publish {"channel":"stored","data":1,"version":1}
        108 publish {"channel":"stored","data":1,"skip_history":true}
        107 broadcast {"channels":[],"data":1}
        107 broadcast {"channels":["plain"]}
        108 broadcast {"channels":["plain"],"data":1,"tags":{"a":"b"}}
        102 presence {"channel":"other"}
        108 presence {"channel":"stored"}
        108 presence_stats {"channel":"stored"}
        108 history {"channel":"plain"}
        107 history {"channel":"stored","limit":"1"}
        112 history {"channel":"stored","since":{"offset":1,"epoch":"_"}}
        108 history_remove {"channel":"plain"}
        108 history_remove {"channel":"stored","limit":1}
        102 unsubscribe {"user":"ada","channel":"other"}
        107 unsubscribe {"channel":"plain"}
        108 unsubscribe {"user":"ada"}
        108 unsubscribe {"user":"ada","channel":"plain","client":"c"}
        107 disconnect {}
        107 disconnect {"user":"ada","disconnect":{"code":1005}}
        107 disconnect {"user":"ada","disconnect":{"code":70000}}
        108 disconnect {"user":"ada","session":"s"}
        108 disconnect {"user":"ada","whitelist":["c"]}
        108 subscribe {"user":"ada","channel":"plain"}
        108 info {}"#;
    for case in cases.lines().chain([&*deep]) {
        let [code, method, params] = Vec::from_iter(case.split_whitespace())[..] else { panic!("{case}") };
        let (status, body) = post(&server, &format!("/api/{method}"), params).await;
        let body: Value = serde_json::from_str(&body).unwrap();
        let expected = error(code.parse().unwrap(), body["error"]["message"].as_str().expect(case));
        assert_eq!((status, body), (200, expected), "{case}");
    }
    assert_eq!(sdk.events().await, "");
}

#[tokio::test(start_paused = true)]
async fn a_broken_or_oversized_body_gets_a_status_and_runs_nothing() {
    let server = Server::alone().await;
    let mut member = server.node.subscribe("plain").await.unwrap();
    let params = r#"{"channel":"plain","data":1}"#;
    let commands = |count| vec![format!(r#"{{"publish":{params}}}"#); count].join(",");
    for (path, body, status) in [
        ("/api/publish", String::new(), 400),
        ("/api/publish", format!("[{params}]"), 400),
        ("/api/publish", format!("{params}x"), 400),
        ("/api/publish", params.to_owned() + &" ".repeat(4 << 20), 413),
        ("/api/batch", format!(r#"{{"commands":[{},]}}"#, commands(1)), 400),
        ("/api/batch", format!(r#"{{"commands":[{}]}}"#, commands(10_001)), 413),
        ("/api", String::new(), 400),
        ("/api", format!(r#"{{"method":"publish","params":{params}}} {{"#), 400),
    ] {
        assert_eq!(post(&server, path, &body).await.0, status, "{path} {body:.80}");
    }
    assert!(member.try_recv().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_batch_runs_in_order_and_each_part_fails_alone() {
    let (_network, [a, _b, c]) = Server::three("h").await;
    let mut sdk = Sdk::connect(&c, Json, "ada sub=plain sub=stored").await;
    let publish = |channel, data| json!({ "publish": { "channel": channel, "data": data } });
    let commands = [
        publish("stored", 1),
        publish("other", 2),
        json!({ "history": { "channel": "stored", "limit": 9 }, "publish": null }),
        json!({ "batch": {} }),
        json!({ "presence": {}, "history": {} }),
        json!(7),
        json!({ "broadcast": { "channels": ["plain"], "data": 3 } }),
    ];
    let replies = &call(&a, "batch", json!({ "commands": commands })).await["replies"];
    let codes = Vec::from_iter(replies.as_array().unwrap().iter().map(|reply| &reply["error"]["code"]));
    assert_eq!(json!(codes), json!([null, 102, null, 108, 107, 107, null]));
    assert_eq!((&replies[0]["publish"]["offset"], offsets(&replies[2]["history"])), (&json!(1), vec![1]));
    assert_eq!(replies[6], json!({ "broadcast": { "responses": [{ "result": {} }] } }));
    assert_eq!(sdk.events().await, "1, 3");
    assert_eq!(call(&a, "batch", json!({})).await, json!({ "replies": [] }));

    let mut times = Vec::new();
    for parallel in [false, true] {
        let commands =
            Vec::from_iter((0..20).map(|data| publish(if data == 7 { "other" } else { "stored" }, data)));
        let start = tokio::time::Instant::now();
        let replies =
            &call(&a, "batch", json!({ "commands": commands, "parallel": parallel })).await["replies"];
        times.push(start.elapsed());
        assert_eq!((&replies[7], sdk.items().await.len()), (&error(102, "unknown channel"), 19));
    }
    assert!(times[1] * 4 < times[0], "parallel commands share their round trips: {times:?}");
}

#[tokio::test(start_paused = true)]
async fn the_older_route_answers_each_command_on_its_own_line() {
    let server = Server::alone().await;
    let mut sdk = Sdk::subscribed(&server, Json, "ada", "plain").await;
    let commands = [
        json!({ "method": "publish", "params": { "channel": "other", "data": 1 } }),
        json!({ "method": "publish", "params": { "channel": "plain", "data": 2 } }),
        json!({ "method": "presence", "params": { "channel": "room" } }),
    ];
    let (status, body) =
        post(&server, "/api", &commands.map(|command| format!("{command}\n")).concat()).await;
    let replies = Vec::from_iter(body.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
    let expected =
        [error(102, "unknown channel"), json!({ "result": {} }), json!({ "result": { "presence": {} } })];
    assert_eq!((status, replies), (200, expected.into()));
    assert_eq!(sdk.events().await, "2");
}

#[tokio::test(start_paused = true)]
async fn a_panic_about_one_channel_fails_only_its_part() {
    let server = Server::alone().await;
    let failed = call(&server, "publish", json!({ "channel": "panic", "data": 1 })).await;
    assert_eq!(failed, error(100, "internal server error"));
    let all = call(&server, "broadcast", json!({ "channels": ["plain", "panic", "plain"], "data": 1 })).await;
    assert_eq!(all["result"]["responses"], json!([{ "result": {} }, failed, { "result": {} }]));
}
