//! What the callers of release 0.2.0 rely on. **A later release must pass these tests unchanged.** It may add routes,
//! methods, parameters, headers and fields, and reword a `cause`.
//!
//! The parent module covers the forms of a token, arbitrary bytes, the order of a batch, and `skipped`.

use super::*;

/// A valid request of each route. All of them accept the body `[]`.
const REQUESTS: [&str; 11] = [
    "POST /broadcast?group=g",
    "POST /batch?",
    "POST /history?name=x&group=g",
    "POST /history/batch?name=x",
    "GET /history?name=x&group=g",
    "GET /count?group=g",
    "GET /groups?",
    "GET /presence/count?group=g",
    "GET /presence?group=g",
    "POST /remove?members_of=u&from=g",
    "POST /close?members_of=u",
];
const MAX_PAYLOAD_BYTES: usize = 1 << 20;
const MAX_BATCH_BYTES: usize = 4 << 20;
const MAX_HEADER_BYTES: usize = 8 << 10;
const MAX_GROUP_BYTES: usize = 1024;
const MAX_KEY_BYTES: usize = 255;

#[derive(Debug)]
struct Answer {
    request: String,
    head: String,
    body: Value,
}

impl Answer {
    /// Requires the headers of every answer.
    fn parse(request: &str, response: &str) -> Self {
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let answer = Self {
            request: request.chars().take(80).collect(),
            head: head.into(),
            body: serde_json::from_str(body).unwrap(),
        };
        assert_eq!(answer.header("content-type"), "application/json");
        assert_eq!(answer.header("x-content-type-options"), "nosniff");
        assert_eq!(answer.header("cache-control"), "no-store");
        answer
    }

    fn header(&self, name: &str) -> &str {
        let value = self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        value.unwrap_or_else(|| panic!("no header {name} in {self:?}"))
    }

    #[track_caller]
    fn assert(&self, status: u16, fields: Value) {
        assert_eq!(self.head[9..12], status.to_string(), "{self:?}");
        assert!(includes(&self.body, &fields), "expected {fields} in {self:?}");
    }

    /// Requires the error of a call that has had no effect.
    #[track_caller]
    fn assert_refused(&self, status: u16, error: &str) {
        self.assert(status, json!({ "error": error, "may_have_applied": false }));
        assert!(self.body["cause"].is_string(), "{}: {}", self.request, self.body);
    }
}

/// Returns true if the values are equal, apart from further fields in the objects of `actual`.
fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => {
            expected.iter().all(|(name, value)| actual.get(name).is_some_and(|field| includes(field, value)))
        }
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len() && actual.iter().zip(expected).all(|(a, b)| includes(a, b))
        }
        _ => actual == expected,
    }
}

impl Client {
    /// Sends a request with exactly these headers.
    async fn ask_raw(&self, request: &str, headers: &str, body: &str) -> Answer {
        let head = format!("{request} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n{headers}");
        Answer::parse(request, &self.exchange(&head, body.as_bytes()).await)
    }

    /// Sends a request with the token and one further header.
    async fn ask_with(&self, request: &str, header: &str, body: &str) -> Answer {
        self.ask_raw(request, &format!("{}\r\n{header}", headers(body.len())), body).await
    }

    async fn ask(&self, request: &str, body: &str) -> Answer {
        self.ask_raw(request, &headers(body.len()), body).await
    }
}

/// Returns the messages that have arrived, each as its payload and its headers `a` and `b`.
fn unread(inbox: &mut Inbox) -> Vec<Value> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.into()).unwrap();
    let mut messages = Vec::new();
    while let Some(received) = inbox.try_recv() {
        let Received::Message(message) = received else { panic!("{received:?}") };
        let [a, b] = ["a", "b"].map(|name| message.header(name).map(|value| text(value)));
        messages.push(json!([text(message.payload()), a, b]));
    }
    messages
}

async fn inbox_in(node: &Muster, groups: &[&str]) -> Inbox {
    let inbox = node.inbox();
    inbox.join_all(groups).await.unwrap();
    inbox
}

#[tokio::test(start_paused = true)]
async fn broadcast_and_batch_take_groups_headers_and_payloads() {
    let (_network, [_a, b, c], clients) = three_nodes().await;
    let client = &clients[0];
    let mut in_both = inbox_in(&b, &["a b", "a+b"]).await;
    let mut in_second = inbox_in(&c, &["a+b"]).await;

    let request = "POST /broadcast?group=a+b&&group=a%2Bb&header=a:1:2=3&header=b:";
    client.ask(request, "both").await.assert(200, json!({ "skipped": [] }));
    client.ask("POST /broadcast?group=a%20b", "").await.assert(200, json!({ "skipped": [] }));
    assert_eq!(unread(&mut in_both), [json!(["both", "1:2=3", ""]), json!(["", null, null])]);
    assert_eq!(unread(&mut in_second), [json!(["both", "1:2=3", ""])]);

    let batch = json!([
        { "group": "a b", "payload": "{\"k\": 1}", "headers": {} },
        { "group": { "base64": "YSBi" }, "payload": { "base64": "dHdv" }, "headers": { "a": "1", "b": { "base64": "Mg==" } } },
        { "group": "empty", "payload": "" },
    ]);
    client.ask("POST /batch", &batch.to_string()).await.assert(200, json!({ "count": 3, "skipped": [] }));
    client.ask("POST /batch", "[]").await.assert(200, json!({ "count": 0, "skipped": [] }));
    assert_eq!(unread(&mut in_both), [json!(["{\"k\": 1}", null, null]), json!(["two", "1", "2"])]);
    assert!(unread(&mut in_second).is_empty());
}

#[tokio::test(start_paused = true)]
async fn other_headers_and_chunks_do_not_change_a_message() {
    let (_network, [_a, b, _c], clients) = three_nodes().await;
    let mut inbox = inbox_in(&b, &["g"]).await;
    let batch = r#"[{"group":"g","payload":"a=%41+b"}]"#;
    for (request, body) in [("POST /broadcast?group=g", "a=%41+b"), ("POST /batch", batch)] {
        let others = [
            "Content-Type: application/x-www-form-urlencoded",
            "Content-Type: application/json",
            "Content-Type: application/octet-stream",
            "Content-Encoding: identity",
            "Accept: text/html",
            "Accept-Encoding: gzip",
            "Origin: https://elsewhere.example",
        ];
        for header in others {
            clients[0].ask_with(request, header, body).await.assert(200, json!({ "skipped": [] }));
            assert_eq!(unread(&mut inbox), [json!(["a=%41+b", null, null])], "{request}: {header}");
        }
        let chunked = format!("Authorization: Bearer {TOKEN}\r\nTransfer-Encoding: chunked");
        let (first, rest) = body.split_at(1);
        let chunks = format!("1\r\n{first}\r\n{:x}\r\n{rest}\r\n0\r\n\r\n", rest.len());
        clients[0].ask_raw(request, &chunked, &chunks).await.assert(200, json!({ "skipped": [] }));
        assert_eq!(unread(&mut inbox), [json!(["a=%41+b", null, null])], "{request}");
    }
}

#[tokio::test(start_paused = true)]
async fn history_answers_with_the_position_of_the_first_message_under_a_key() {
    let (_network, nodes, clients) = three_nodes().await;
    let history = nodes[1].history("x").await.unwrap();
    let mut room = history.subscribe("g", Start::Now).await.unwrap();
    let request = "POST /history?name=x&group=g";
    let answers = [
        clients[0].ask_with(request, "Idempotency-Key: k", "first").await,
        clients[0].ask_with(request, "Idempotency-Key: k", "dropped").await,
        clients[0].ask_with(request, "Idempotency-Key: other", "first").await,
        clients[0].ask(request, "").await,
        clients[0].ask(request, "").await,
    ];
    let mut positions = Vec::new();
    for payload in ["first", "first", "", ""] {
        let Some(HistoryEvent::Message(message)) = room.recv().await else { panic!("no message") };
        assert_eq!(message.payload(), payload);
        positions.push(message.position().to_string());
    }
    for (answer, index) in answers.iter().zip([0, 0, 1, 2, 3]) {
        answer.assert(200, json!({ "position": positions[index] }));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_batch_is_read_in_pages_with_its_headers() {
    let (_network, _nodes, clients) = three_nodes().await;
    let batch = json!([
        { "group": "g", "json": { "n": 1 }, "key": "k" },
        { "group": "g", "payload": "dropped", "key": "k" },
        { "group": "g", "payload": { "base64": "/w==" }, "headers": { "a": "1" } },
    ]);
    let stored = clients[0].ask("POST /history/batch?name=x", &batch.to_string()).await;
    stored.assert(200, json!({ "results": [{ "repeat": false }, { "repeat": true }, { "repeat": false }] }));
    clients[0]
        .ask("POST /history?name=x&group=g&header=a:2", "last")
        .await
        .assert(200, json!({ "repeat": false }));
    let [first, second] = [0, 2].map(|index| stored.body["results"][index]["position"].as_str().unwrap());

    let read =
        async |query: String| clients[1].ask(&format!("GET /history?name=x&group=g&{query}"), "").await;
    let messages = json!([{ "position": second, "payload": { "base64": "/w==" }, "headers": { "a": "1" } }]);
    let page = json!({ "messages": messages, "next": second, "has_more": true });
    read(format!("after={first}&limit=1")).await.assert(200, page);
    let messages = json!([{ "position": first, "payload": r#"{"n":1}"# }]);
    read(format!("before={second}")).await.assert(200, json!({ "messages": messages, "has_more": false }));
    let messages = json!([{ "payload": "last", "headers": { "a": "2" } }]);
    read("limit=1".into()).await.assert(200, json!({ "messages": messages, "has_more": false }));
}

#[tokio::test(start_paused = true)]
async fn groups_and_their_users_are_listed_and_counted() {
    let (_network, [_a, b, _c], clients) = three_nodes().await;
    let client = &clients[0];
    let mut inbox = inbox_in(&b, &["g1", "g2", "other"]).await;
    let _online = [b.track("g1", "ada", "").await.unwrap(), b.track("g1", "ada", "").await.unwrap()];
    let first = json!({ "groups": ["g1"], "next": "g1", "missing": [] });
    client.ask("GET /groups?prefix=g&limit=1", "").await.assert(200, first);
    client.ask("GET /groups?prefix=g&after=g1", "").await.assert(200, json!({ "groups": ["g2"] }));
    let count = json!({ "entries": 2, "keys": 1, "missing": [] });
    client.ask("GET /presence/count?group=g1", "").await.assert(200, count);

    let members = json!([{ "group": "g1", "count": 1, "missing": [] }]);
    client.ask("POST /broadcast?group=g1&members=true", "1").await.assert(200, json!({ "members": members }));
    client
        .ask("POST /batch", r#"[{"groups":["g1","g2"],"json":2}]"#)
        .await
        .assert(200, json!({ "count": 1 }));
    assert_eq!(unread(&mut inbox), [json!(["1", null, null]), json!(["2", null, null])]);
}

#[tokio::test(start_paused = true)]
async fn counts_lists_and_removals_cover_the_cluster_and_name_missing_nodes() {
    let (network, [a, b, _c], clients) = three_nodes().await;
    let client = &clients[0];
    let devices = [inbox_in(&a, &["u", "g"]).await, inbox_in(&b, &["u", "g"]).await];
    let bystander = inbox_in(&b, &["g"]).await;
    client.ask("GET /count?group=g", "").await.assert(200, json!({ "count": 3, "missing": [] }));
    client.ask("GET /presence?group=g", "").await.assert(200, json!({ "entries": [], "missing": [] }));
    let _online = b.track("g", "ada", r#"{"away":true}"#).await.unwrap();
    let entries = json!([{ "key": "ada", "meta": r#"{"away":true}"#, "node": "b" }]);
    client.ask("GET /presence?group=g", "").await.assert(200, json!({ "entries": entries, "missing": [] }));

    let complete = json!({ "count": 2, "missing": [], "outdated": [] });
    client.ask("POST /remove?members_of=u&from=g", "").await.assert(200, complete.clone());
    assert!(devices.iter().all(|device| device.groups() == ["u".into()]));
    client.ask("POST /close?members_of=u", "").await.assert(200, complete);
    assert!(devices.iter().all(|device| device.closed_reason() == Some(ClosedReason::Removed)));
    assert_eq!(bystander.groups(), ["g".into()]);

    network.cut("a", "c");
    network.cut("b", "c");
    advance_time(Duration::from_secs(6)).await;
    client.ask("GET /count?group=g", "").await.assert(200, json!({ "count": 1, "missing": ["c"] }));
    client
        .ask("GET /presence?group=g", "")
        .await
        .assert(200, json!({ "entries": entries, "missing": ["c"] }));
    for request in ["POST /remove?members_of=u&from=g", "POST /close?members_of=u"] {
        client.ask(request, "").await.assert(200, json!({ "count": 0, "missing": ["c"], "outdated": [] }));
    }
}

#[tokio::test(start_paused = true)]
async fn every_route_has_the_same_errors() {
    let (_network, nodes, clients) = three_nodes().await;
    let client = &clients[0];
    for request in REQUESTS {
        client.ask(request, "[]").await.assert(200, json!({}));
        for token in ["Content-Length: 0", "Authorization: Bearer not-one-of-the-tokens"] {
            let answer = client.ask_raw(request, token, "").await;
            answer.assert_refused(401, "unauthorized");
            assert_eq!(answer.header("www-authenticate"), "Bearer");
        }

        let (method, target) = request.split_once(' ').unwrap();
        let answer = client.ask(&format!("PATCH {target}"), "[]").await;
        answer.assert_refused(405, "wrong_method");
        assert!(answer.header("allow").split(',').any(|allowed| allowed.trim() == method), "{answer:?}");

        client.ask(&format!("{request}&misspelt=1"), "[]").await.assert_refused(400, "malformed");
        let (route, query) = request.split_once('?').unwrap();
        for parameter in query.split_terminator('&') {
            let without = format!("{route}?{}", query.replace(parameter, ""));
            client.ask(&without, "[]").await.assert_refused(400, "malformed");
            let bare_percent = request.replace(parameter, &format!("{parameter}%"));
            client.ask(&bare_percent, "[]").await.assert_refused(400, "malformed");
            if route != "POST /broadcast" {
                client.ask(&format!("{request}&{parameter}"), "[]").await.assert_refused(400, "malformed");
            }
        }
        client.ask_raw(request, &headers(MAX_BATCH_BYTES + 1), "").await.assert_refused(413, "too_large");
    }
    // A link or a crawler must not cause any of these.
    for target in ["/broadcast?group=g", "/batch", "/remove?members_of=u&from=g", "/close?members_of=u"] {
        client.ask(&format!("GET {target}"), "").await.assert_refused(405, "wrong_method");
    }
    client.ask("GET /unknown", "").await.assert_refused(404, "not_found");
    client.ask_raw("GET /unknown", "Content-Length: 0", "").await.assert_refused(401, "unauthorized");
    client.ask("POST /history?name=unknown&group=g", "").await.assert_refused(404, "not_found");

    nodes[0].shutdown().await;
    for request in REQUESTS {
        client.ask(request, "[]").await.assert_refused(503, "unavailable");
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_removal_may_have_applied() {
    let (network, [a, _b, c], clients) = three_nodes().await;
    let _member = inbox_in(&c, &["g", "u"]).await;
    network.freeze("c");
    let calls = [
        clients[0].ask("POST /remove?members_of=u&from=g", ""),
        clients[0].ask("POST /close?members_of=u", ""),
    ];
    let stop = async {
        advance_time(Duration::from_millis(1)).await;
        a.shutdown().await;
    };
    let (answers, ()) = tokio::join!(futures_util::future::join_all(calls), stop);
    for answer in answers {
        answer.assert(503, json!({ "error": "unavailable", "may_have_applied": true }));
    }
}

#[tokio::test(start_paused = true)]
async fn a_malformed_message_refuses_its_whole_batch() {
    let (_network, [a, _b, _c], clients) = three_nodes().await;
    let mut inbox = inbox_in(&a, &["g"]).await;
    let valid = json!({ "group": "g", "payload": "" });
    for message in [
        json!("text"),
        json!({ "payload": "" }),
        json!({ "group": "g" }),
        json!({ "group": "g", "payload": "", "misspelt": "" }),
        json!({ "group": "g", "payload": { "k": 1 } }),
        json!({ "group": "g", "payload": { "base64": "?" } }),
        json!({ "group": "g", "payload": "", "headers": { "a": 1 } }),
    ] {
        let batch = json!([valid, message]).to_string();
        clients[0].ask("POST /batch", &batch).await.assert_refused(400, "malformed");
    }
    for body in ["", "[", &valid.to_string()] {
        clients[0].ask("POST /batch", body).await.assert_refused(400, "malformed");
    }
    advance_time(Duration::from_secs(1)).await;
    assert!(unread(&mut inbox).is_empty());
}

#[tokio::test(start_paused = true)]
async fn each_limit_admits_its_value_and_refuses_one_more() {
    let (_network, _nodes, clients) = three_nodes().await;
    let client = &clients[0];
    let batch_of = |message: Value| json!([message]).to_string();
    for excess in [0, 1] {
        let text = |limit: usize| "x".repeat(limit + excess);
        let payload = text(MAX_PAYLOAD_BYTES);
        // The header's name counts too.
        let header = text(MAX_HEADER_BYTES - 1);
        let with_header = json!({ "group": "g", "payload": "", "headers": { "a": header } });
        let sizes = [
            client.ask("POST /broadcast?group=g", &payload).await,
            client.ask("POST /history?name=x&group=g", &payload).await,
            client.ask("POST /batch", &batch_of(json!({ "group": "g", "payload": payload }))).await,
            client.ask("POST /batch", &format!("[{}]", " ".repeat(MAX_BATCH_BYTES - 2 + excess))).await,
            client.ask(&format!("POST /broadcast?group=g&header=a:{header}"), "").await,
            client.ask("POST /batch", &batch_of(with_header)).await,
        ];

        let group = text(MAX_GROUP_BYTES);
        let key = format!("Idempotency-Key: {}", text(MAX_KEY_BYTES));
        let mut names = vec![
            client.ask_with("POST /history?name=x&group=g", &key, "").await,
            client.ask("POST /batch", &batch_of(json!({ "group": group, "payload": "" }))).await,
        ];
        for request in REQUESTS {
            for name in ["=g", "=u"].into_iter().filter(|name| request.contains(name)) {
                names.push(client.ask(&request.replace(name, &format!("={group}")), "").await);
            }
        }

        for (answers, status, error) in [(&sizes[..], 413, "too_large"), (&names[..], 400, "malformed")] {
            for answer in answers {
                if excess == 0 {
                    answer.assert(200, json!({}));
                } else {
                    answer.assert_refused(status, error);
                }
            }
        }
    }
    let empty_key = client.ask_with("POST /history?name=x&group=g", "Idempotency-Key:", "").await;
    empty_key.assert_refused(400, "malformed");
    let long_url = format!("GET /count?group={} HTTP/1.0", "x".repeat(64 << 10));
    assert_eq!(&client.exchange(&long_url, b"").await[9..12], "414");
}

#[tokio::test(start_paused = true)]
async fn a_body_has_thirty_seconds() {
    let [node] = cluster(&Network::new(), ["a"]).await;
    let began = tokio::time::Instant::now();
    let answer = Client::of(api(&node)).ask_raw("POST /broadcast?group=g", &headers(2), "x").await;
    answer.assert_refused(408, "timeout");
    assert!(began.elapsed() >= Duration::from_secs(30), "{:?}", began.elapsed());
}

/// A generated client takes the names of its functions and types from the file.
#[test]
fn the_openapi_file_keeps_its_names() {
    let file: Value = serde_json::from_str(include_str!("../../../src/http_api/openapi.json")).unwrap();
    let released = json!({
        "paths": {
            "/broadcast": { "post": { "operationId": "broadcast" } },
            "/batch": { "post": { "operationId": "batch" } },
            "/history": { "get": { "operationId": "readHistory" }, "post": { "operationId": "publish" } },
            "/history/batch": { "post": { "operationId": "publishBatch" } },
            "/groups": { "get": { "operationId": "groups" } },
            "/presence/count": { "get": { "operationId": "countPresence" } },
            "/count": { "get": { "operationId": "count" } },
            "/presence": { "get": { "operationId": "presence" } },
            "/remove": { "post": { "operationId": "remove" } },
            "/close": { "post": { "operationId": "close" } },
        },
        "components": {
            "schemas": {
                "Data": {}, "Nodes": {}, "Message": {}, "Receipt": {}, "BatchReceipt": {}, "Published": {},
                "Count": {}, "Entry": {}, "Presence": {}, "Removal": {}, "Error": {},
                "HistoryMessage": {}, "Members": {}, "PublishedBatch": {}, "StoredMessage": {}, "HistoryPage": {},
                "GroupPage": {}, "PresenceCount": {},
            },
        },
    });
    assert!(includes(&file, &released), "expected {released}");
}
