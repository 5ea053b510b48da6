//! Binary payloads, and the headers of stored messages.

use super::*;

const MARKER: &str = "application/octet-stream";

async fn post_as(client: &Client, request: &str, content_type: &str, body: &str) -> (u16, Value) {
    let headers = format!("{}\r\nContent-Type: {content_type}", headers(body.len()));
    client.send(&format!("POST {request}"), &headers, body.as_bytes()).await
}

/// Returns the payload and the headers of each stored message.
async fn stored(client: &Client) -> Vec<Value> {
    let (_, page) = client.call("GET /history?name=x&group=g", "").await;
    page["messages"].as_array().unwrap().iter().map(|it| json!([it["payload"], it["headers"]])).collect()
}

#[tokio::test(start_paused = true)]
async fn a_history_returns_bytes_as_bytes_with_their_headers() {
    let (_network, _nodes, clients) = three_nodes().await;
    let request = "/history?name=x&group=g";
    post_as(&clients[0], &format!("{request}&header=content-type:{MARKER}"), "text/plain", "42").await;
    // Generated clients post their texts with this type too.
    post_as(&clients[0], &format!("{request}&header=h:%ff&header=h:second"), MARKER, "42").await;
    let batch = json!([
        { "group": "g", "payload": { "base64": "NDI=" }, "headers": { "content-type": MARKER, "h": "v" }, "key": "k" },
        { "group": "g", "payload": "42", "headers": null },
    ]);
    clients[0].call("POST /history/batch?name=x", batch.to_string()).await;
    let expected = [
        json!([{ "base64": "NDI=" }, { "content-type": MARKER }]),
        json!(["42", { "h": { "base64": "/w==" } }]),
        json!([{ "base64": "NDI=" }, { "content-type": MARKER, "h": "v" }]),
        json!(["42", null]),
    ];
    assert_eq!(stored(&clients[1]).await, expected);

    let long = "x".repeat(MAX_HEADERS_LEN);
    assert_eq!(clients[0].call(&format!("POST {request}&header=h:{long}"), "").await.0, 413);
    let batch = json!([{ "group": "g", "json": 1 }, { "group": "g", "json": 2, "headers": { "h": long } }]);
    assert_eq!(clients[0].call("POST /history/batch?name=x", batch.to_string()).await.0, 413);
    assert_eq!(stored(&clients[1]).await, expected);
}
