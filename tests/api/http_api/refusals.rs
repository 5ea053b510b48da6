//! Refused requests, and the parts of HTTP that proxies and client libraries rely on.

use tokio::time::Instant;

use super::*;

const AUTHORIZATION: &str = "Authorization: Bearer the-current-token";

fn head(request: &str, headers: &str) -> String {
    format!("{request} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n{headers}")
}

/// Writes the whole request through a small buffer before it reads, as a proxy does. Returns the status.
async fn upload(client: &Client, head: &str, body: &[u8]) -> std::io::Result<String> {
    let (mut ours, theirs) = tokio::io::duplex(16 << 10);
    client.0.send(theirs).await.unwrap();
    ours.write_all(format!("{}\r\n\r\n", head.replacen(' ', " /api", 1)).as_bytes()).await?;
    ours.write_all(body).await?;
    let mut response = String::new();
    ours.read_to_string(&mut response).await?;
    Ok(response[9..12].into())
}

#[tokio::test(start_paused = true)]
async fn a_refused_body_is_read_to_its_end() {
    let [node] = cluster(&Network::new(), ["a"]).await;
    let client = Client::of(api(&node));
    let body = "x".repeat(2 << 20);
    let chunks = format!("{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    let compressed = format!("{AUTHORIZATION}\r\nContent-Encoding: gzip");
    for (request, headers, status) in [
        ("POST /batch", "Authorization: Bearer a-token-that-was-retired", "401"),
        ("POST /unknown", AUTHORIZATION, "404"),
        ("PUT /batch", AUTHORIZATION, "405"),
        ("POST /batch?unknown", AUTHORIZATION, "400"),
        ("POST /broadcast?group=g", AUTHORIZATION, "413"),
        ("POST /batch", &compressed, "415"),
    ] {
        let declared = head(request, &format!("{headers}\r\nContent-Length: {}", body.len()));
        assert_eq!(upload(&client, &declared, body.as_bytes()).await.expect(request), status);
        let chunked = head(request, &format!("{headers}\r\nTransfer-Encoding: chunked"));
        assert_eq!(upload(&client, &chunked, chunks.as_bytes()).await.expect(request), status);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_waits_only_for_a_body_that_is_on_its_way_and_within_the_limits() {
    let [node] = cluster(&Network::new(), ["a"]).await;
    let client = Client::of(api(&node));
    for (headers, seconds) in [
        ("Content-Length: 67108864", 10),
        ("Content-Length: 67108865", 0),
        ("Content-Length: 5\r\nExpect: 100-continue", 0),
    ] {
        let began = Instant::now();
        let response = client.exchange(&head("POST /batch", headers), b"").await;
        assert_eq!((&response[9..12], began.elapsed().as_secs()), ("401", seconds), "{headers}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_compressed_payload_is_refused() {
    let (_network, [a, _b, _c], clients) = three_nodes().await;
    let mut room = a.subscribe("g").await.unwrap();
    let ask = async |request: &str, header: &str| {
        let headers = format!("{}\r\n{header}", headers(2));
        clients[0].exchange(&head(request, &headers), b"[]").await
    };
    for path in ["broadcast?group=g", "batch", "history?name=x&group=g", "history/batch?name=x"] {
        for coding in ["gzip", "identity, GZIP", "br", "zstd", "deflate"] {
            let response = ask(&format!("POST /{path}"), &format!("Content-Encoding: {coding}")).await;
            assert_eq!(&response[9..12], "415", "{path}, {coding}");
            assert!(response.contains("accept-encoding: identity"), "{response}");
        }
    }
    let chunked = format!("{AUTHORIZATION}\r\nTransfer-Encoding: gzip, chunked");
    let response = clients[0].exchange(&head("POST /broadcast?group=g", &chunked), b"0\r\n\r\n").await;
    assert_eq!(&response[9..12], "415");

    assert_eq!(&ask("GET /count?group=g", "Content-Encoding: gzip").await[9..12], "200");
    assert_eq!(&ask("POST /broadcast?group=g", "Content-Encoding: UTF-8").await[9..12], "200");
    assert_eq!(drain_texts(&mut room), ["[]"]);
}

#[tokio::test(start_paused = true)]
async fn a_key_that_would_have_no_effect_is_refused() {
    let (_network, [a, _b, _c], clients) = three_nodes().await;
    let room = a.subscribe("g").await.unwrap();
    let body = br#"[{"group":"g","payload":""}]"#;
    let with_key = headers(body.len()) + "\r\nIdempotency-Key: k";
    for request in
        ["POST /broadcast?group=g", "POST /batch", "POST /history/batch?name=x", "POST /close?members_of=g"]
    {
        let (status, error) = clients[0].send(request, &with_key, body).await;
        assert!(status == 400 && error["cause"].as_str().unwrap().contains("Idempotency-Key"), "{error}");
    }
    assert!(room.is_empty() && room.closed_reason().is_none());
    assert_eq!(
        clients[0].send("GET /history?name=x&group=g", &with_key, body).await.1["messages"],
        json!([])
    );
    assert_eq!(clients[0].send("POST /history?name=x&group=g", &with_key, body).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn an_error_does_not_repeat_a_long_input() {
    let [node] = cluster(&Network::new(), ["a"]).await;
    let client = Client::of(api(&node));
    let long = "é".repeat(100_000);
    let message = json!({ "group": "g", "payload": long });
    for (body, hint) in [
        (json!(json!([message]).to_string()), "encoded twice"),
        (json!([message.to_string()]), "expected an object"),
        (json!([{ &long: "" }]), "unknown field"),
    ] {
        let (status, error) = client.call("POST /batch", body.to_string()).await;
        let cause = error["cause"].as_str().unwrap();
        assert!(cause.len() < 1000, "{} bytes", cause.len());
        assert!(status == 400 && cause.contains(hint), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn head_is_get_without_the_body_and_a_503_says_when_to_retry() {
    let (_network, nodes, clients) = three_nodes().await;
    let ask = async |request: String| {
        let response = clients[0].exchange(&head(&request, AUTHORIZATION), b"").await;
        let lines = response.split("\r\n").filter(|line| !line.starts_with("date:"));
        lines.map(String::from).collect::<Vec<_>>()
    };
    for target in ["count?group=g", "groups", "history?name=x&group=g", "presence?group=g"] {
        let mut expected = ask(format!("GET /{target}")).await;
        assert_eq!(expected[0], "HTTP/1.1 200 OK");
        expected.last_mut().unwrap().clear();
        assert_eq!(ask(format!("HEAD /{target}")).await, expected);
    }
    for (request, allowed) in [
        ("HEAD /close?members_of=g", "POST"),
        ("POST /count", "GET, HEAD"),
        ("PUT /history", "GET, HEAD, POST"),
    ] {
        assert!(ask(request.into()).await.contains(&format!("allow: {allowed}")), "{request}");
    }
    nodes[0].shutdown().await;
    let refusal = ask("GET /count?group=g".into()).await;
    assert!(refusal[0].contains("503") && refusal.contains(&"retry-after: 1".into()), "{refusal:?}");
}
