//! The HTTP API, over connections in memory.

mod batches;
mod binary;
mod guide;
mod reads;
mod refusals;
mod released;
mod streams;

use std::ops::Range;
use std::time::Duration;

use axum::Router;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::{StreamExt, stream};
use muster_router::history::{HistoryEvent, Start};
use muster_router::http_api::{Access, HttpApi, TokenError};
use muster_router::transport::memory::Network;
use muster_router::*;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;

use crate::support::*;

const TOKEN: &str = "the-current-token";
const OLD_TOKEN: &str = "the-previous-token";

struct Client(mpsc::Sender<DuplexStream>);

impl Client {
    fn of(api: HttpApi) -> Self {
        Self::serving(Router::new().nest("/api", api.router()))
    }

    fn serving(app: Router) -> Self {
        Self(duplex::serve(app))
    }

    /// Sends a request on a new connection. `head` lacks the last line break.
    async fn begin(&self, head: &str, body: &[u8]) -> DuplexStream {
        let (mut ours, theirs) = tokio::io::duplex(8 << 20);
        ours.write_all(format!("{}\r\n\r\n", head.replacen(' ', " /api", 1)).as_bytes()).await.unwrap();
        ours.write_all(body).await.unwrap();
        self.0.send(theirs).await.unwrap();
        ours
    }

    /// Like `begin`, but returns the response.
    async fn exchange(&self, head: &str, body: &[u8]) -> String {
        let mut response = String::new();
        self.begin(head, body).await.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Sends a request such as `GET /count`, and returns the status and the body.
    async fn send(&self, request: &str, headers: &str, body: &[u8]) -> (u16, Value) {
        let response = self.exchange(&format!("{request} HTTP/1.0\r\n{headers}"), body).await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap())
    }

    async fn call(&self, request: &str, body: impl AsRef<[u8]>) -> (u16, Value) {
        self.send(request, &headers(body.as_ref().len()), body.as_ref()).await
    }
}

fn headers(length: usize) -> String {
    format!("Authorization: Bearer {TOKEN}\r\nContent-Length: {length}")
}

fn api(muster: &Muster) -> HttpApi {
    HttpApi::new(muster, Access::tokens([TOKEN, &format!("\u{feff}{OLD_TOKEN}\r\n")]).unwrap())
}

async fn three_nodes() -> (Network, [Muster; 3], Vec<Client>) {
    three_nodes_with(Duration::from_millis(2)..Duration::from_millis(10)).await
}

async fn three_nodes_with(delay: Range<Duration>) -> (Network, [Muster; 3], Vec<Client>) {
    let network = Network::with_seed(1);
    for (from, to) in [("a", "b"), ("b", "c"), ("c", "a")] {
        network.delay(from, to, delay.clone());
    }
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    let mut clients = Vec::new();
    for node in &nodes {
        clients.push(Client::of(api(node).history(node.history("x").await.unwrap())));
    }
    eventually("the history is ready", || nodes.iter().all(|node| node.health().started.ok)).await;
    (network, nodes, clients)
}

#[tokio::test(start_paused = true)]
async fn any_bytes_arrive_unchanged_and_a_batch_in_order() {
    let (_network, [_a, b, _c], clients) = three_nodes().await;
    let bytes: Vec<u8> = (0..=255).collect();
    let escaped: String = bytes.iter().map(|byte| format!("%{byte:02x}")).collect();
    let data = json!({ "base64": BASE64_STANDARD.encode(&bytes) });
    let mut member = b.subscribe(&bytes).await.unwrap();
    let mut room = b.subscribe("a b").await.unwrap();

    let request = format!("POST /broadcast?group={escaped}&header=h:{escaped}");
    assert_eq!(clients[0].call(&request, &bytes).await, (200, json!({ "skipped": [] })));
    let texts: Vec<String> = (0..500).map(|number| format!("\"é\n{number}")).collect();
    let mut batch: Vec<Value> = texts.iter().map(|text| json!({ "group": "a b", "payload": text })).collect();
    batch.push(json!({ "group": data, "payload": data, "headers": { "h": data } }));
    assert_eq!(clients[0].call("POST /batch", json!(batch).to_string()).await.1["count"], 501);
    assert_eq!(drain_texts(&mut room), texts);
    for _ in 0..2 {
        let message = member.try_recv().unwrap();
        assert_eq!([message.payload(), message.header("h").unwrap()], [&bytes; 2]);
    }

    let _online = b.track("a b", "ada", &bytes).await.unwrap();
    let (_, presence) = clients[0].call("GET /presence?group=a+b", "").await;
    assert_eq!(presence["entries"], json!([{ "key": "ada", "meta": data, "node": "b" }]));
}

#[tokio::test(start_paused = true)]
async fn a_publish_that_is_repeated_on_other_nodes_is_stored_once() {
    let (_network, nodes, clients) = three_nodes().await;
    let history = nodes[0].history("x").await.unwrap();
    let mut room = history.subscribe("room", Start::Now).await.unwrap();
    let request = "POST /history?name=x&group=room";
    let mut answers = Vec::new();
    for client in &clients {
        answers.push(client.send(request, &(headers(4) + "\r\nIdempotency-Key: k"), b"once").await.1);
    }
    assert_eq!(clients[1].call("POST /close?members_of=room", "").await.1["count"], 0);
    answers.push(clients[1].call(request, "next").await.1);
    let repeats: Vec<&Value> = answers.iter().map(|answer| &answer["repeat"]).collect();
    assert_eq!(repeats, [false, true, true, false]);
    answers.dedup_by_key(|answer| answer["position"].clone());
    assert_eq!(answers.len(), 2);
    for (answer, text) in answers.iter().zip(["once", "next"]) {
        let Some(HistoryEvent::Message(message)) = room.recv().await else { panic!("no message") };
        assert_eq!(message.payload(), text);
        assert_eq!(answer["position"], message.position().to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_request_is_refused_at_once_and_sends_nothing() {
    let (_network, nodes, clients) = three_nodes().await;
    let room = nodes[0].subscribe("g").await.unwrap();
    let large = "x".repeat((1 << 20) + 1);
    let batch = |last: Value| json!([{ "group": "g", "payload": "valid" }, last]).to_string();
    let cases: [(&str, &str, u16, &str); 15] = [
        ("POST /broadcast", "", 400, "group is missing"),
        ("POST /broadcast?group=g&group=", "", 400, "0 bytes"),
        ("POST /broadcast?group=g&grop=h", "", 400, "grop"),
        ("POST /broadcast?group=100%", "", 400, "%25"),
        ("POST /broadcast?group=g&header=h", "", 400, "NAME:VALUE"),
        ("POST /broadcast?group=g", &large, 413, "1048576"),
        ("GET /close?members_of=g", "", 405, "POST"),
        ("POST /close?members_of=g&members_of=h", "", 400, "repeated"),
        ("POST /history?name=other&group=g", "", 404, "other"),
        ("POST /batch", "[", 400, "JSON"),
        ("POST /batch", &batch(json!({ "group": "g" })), 400, "payload"),
        ("POST /batch", &batch(json!({ "group": "", "payload": "" })), 400, "index 1"),
        ("POST /batch", &batch(json!({ "group": "g", "payload": { "base64": "?" } })), 400, "base64"),
        ("POST /batch", &batch(json!({ "group": "g", "payload": large })), 413, "index 1"),
        (
            "POST /batch",
            &batch(json!({ "group": "g", "payload": "", "headers": { "h": large } })),
            413,
            "headers",
        ),
    ];
    let began = tokio::time::Instant::now();
    for (request, body, expected, cause) in cases {
        let (status, error) = clients[0].call(request, body).await;
        assert_eq!((status, &error["may_have_applied"]), (expected, &json!(false)), "{request}: {error}");
        assert!(error["cause"].as_str().unwrap().contains(cause), "{request}: {error}");
    }
    assert_eq!(clients[0].send("POST /batch", &headers(1 << 30), b"").await.0, 413);
    assert_eq!(began.elapsed(), Duration::ZERO);
    advance_time(Duration::from_secs(1)).await;
    assert!(room.is_empty() && room.closed_reason().is_none());
    assert_eq!(clients[0].call("POST /broadcast?group=g", &large[1..]).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn only_the_given_tokens_are_admitted() {
    assert_eq!(Access::tokens([""; 0]).unwrap_err(), TokenError::Missing);
    assert_eq!(Access::tokens([TOKEN, "\n"]).unwrap_err(), TokenError::TooShort { given: 0 });
    assert_eq!(Access::tokens(["a token with spaces"]).unwrap_err(), TokenError::Character);
    let [node] = cluster(&Network::new(), ["a"]).await;
    let guarded = Client::of(api(&node));
    let open = Client::of(HttpApi::new(&node, Access::unauthenticated()));
    for (scheme, token, status) in [
        ("Bearer", TOKEN, 200),
        ("bearer", OLD_TOKEN, 200),
        ("Basic", TOKEN, 401),
        ("Bearer", &TOKEN[..16], 401),
        ("Bearer", "", 401),
    ] {
        let header = format!("Authorization: {scheme} {token}");
        assert_eq!(guarded.send("GET /count?group=g", &header, b"").await.0, status, "{header}");
        assert_eq!(open.send("GET /count?group=g", &header, b"").await.0, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn an_answer_names_skipped_nodes_and_tells_whether_the_call_may_have_applied() {
    let (network, [a, _b, c], clients) = three_nodes().await;
    let _member = c.subscribe("g").await.unwrap();
    let batch = r#"[{"group":"g","payload":""}]"#;
    network.freeze("c");
    let stop = async {
        advance_time(Duration::from_millis(1)).await;
        a.shutdown().await;
    };
    let ((status, error), ()) = tokio::join!(clients[0].call("POST /close?members_of=g", ""), stop);
    assert_eq!((status, &error["may_have_applied"]), (503, &json!(true)), "{error}");

    let alone = Muster::builder("rooms").transport(Network::new().node("d")).min_nodes(2);
    let unready = Client::of(api(&alone.start().await.unwrap()));
    for request in ["POST /broadcast?group=g", "POST /batch"] {
        assert_eq!(clients[1].call(request, batch).await.1["skipped"], json!(["c"]));
        for client in [&clients[0], &unready] {
            let (status, error) = client.call(request, batch).await;
            assert_eq!((status, &error["may_have_applied"]), (503, &json!(false)), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_thousand_one_shot_publishers_cause_no_gap_and_no_view_change() {
    let (_network, nodes, clients) = three_nodes().await;
    let mut members = Vec::new();
    for node in &nodes {
        members.push(node.subscribe("g").await.unwrap());
    }
    let view_changes = || nodes.each_ref().map(|node| metric(node, "muster_view_changes_total"));
    let before = view_changes();
    let texts: Vec<String> = (0..1000).map(|number| format!("{number:03}")).collect();
    let calls = texts
        .iter()
        .zip(clients.iter().cycle())
        .map(|(text, client)| client.call("POST /broadcast?group=g", text));
    let answers: Vec<_> = stream::iter(calls).buffer_unordered(50).collect().await;
    assert_eq!(answers, vec![(200, json!({ "skipped": [] })); 1000]);
    advance_time(Duration::from_secs(10)).await;
    for member in &mut members {
        let mut received = Vec::new();
        while let Some(item) = member.try_recv_or_gap() {
            let Received::Message(message) = item else { panic!("{item:?}") };
            received.push(message.payload().clone());
        }
        received.sort();
        assert_eq!(received, texts);
    }
    assert_eq!(view_changes(), before);
}

fn keys(object: &Value) -> Vec<&str> {
    let mut keys: Vec<&str> = object.as_object().unwrap().keys().map(String::as_str).collect();
    keys.sort_unstable();
    keys
}

#[tokio::test(start_paused = true)]
async fn the_routes_are_those_of_the_openapi_file() {
    let file: Value = serde_json::from_str(include_str!("../../../src/http_api/openapi.json")).unwrap();
    let check_fields = |answer: &Value, response: &Value| {
        let reference = response["content"]["application/json"]["schema"]["$ref"].as_str().unwrap();
        let schema = file.pointer(&reference[1..]).unwrap();
        for name in keys(answer) {
            assert!(schema["properties"].get(name).is_some(), "{reference} lacks a field of {answer}");
        }
        for name in schema["required"].as_array().unwrap() {
            assert!(answer.get(name.as_str().unwrap()).is_some(), "{answer} lacks {name}");
        }
    };
    let (_network, _nodes, clients) = three_nodes().await;
    let client = &clients[0];
    let (_, error) = client.call("GET /unknown", "").await;
    check_fields(&error, &file["components"]["responses"]["Error"]);
    let words = error["cause"].as_str().unwrap().split([' ', ',']);
    let mut paths: Vec<&str> = words.filter(|word| word.starts_with('/')).collect();
    paths.sort_unstable();
    assert_eq!(paths, keys(&file["paths"]));

    for path in paths {
        for method in ["get", "post"] {
            let mut request = format!("{} {path}?", method.to_uppercase());
            let Some(operation) = file["paths"][path].get(method) else {
                assert_eq!(client.call(&request, "").await.0, 405, "{request}");
                continue;
            };
            let mut names = Vec::new();
            for parameter in operation["parameters"].as_array().unwrap() {
                let name = parameter["name"].as_str().unwrap();
                if parameter["in"] == "query" {
                    names.push(name);
                }
                if name == "offset" {
                    request += "offset=1&";
                } else if parameter["required"] == true {
                    request += &format!("{name}=x&");
                } else if name == "members" {
                    request += "members=true&";
                }
            }
            let body = if path == "/history/at" { r#"[{"payload":"[]"}]"# } else { "[]" };
            let (_, answer) = client.call(&request, body).await;
            check_fields(&answer, &operation["responses"]["200"]);
            let (_, error) = client.call(&format!("{request}unknown"), "[]").await;
            assert!(error["cause"].as_str().unwrap().ends_with(&format!("{names:?}")), "{error}");
            assert_eq!(client.send(&request, "Content-Length: 0", b"").await.0, 401);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_openapi_file_has_a_schema_for_each_body_and_states_the_default_limits() {
    let file: Value = serde_json::from_str(include_str!("../../../src/http_api/openapi.json")).unwrap();
    for (path, item) in file["paths"].as_object().unwrap() {
        let contents = item["post"]["requestBody"]["content"].as_object().into_iter().flatten();
        for (_, content) in contents {
            assert!(content["schema"].is_object(), "{path}");
        }
    }
    let [node] = cluster(&Network::new(), ["a"]).await;
    let schemas = &file["components"]["schemas"];
    assert_eq!(schemas["Group"]["maxLength"], node.max_group_len());
    assert_eq!(schemas["Payload"]["maxLength"], node.max_payload_len());
    assert_eq!(schemas["Key"]["maxLength"], history::MAX_KEY_LEN);
}
