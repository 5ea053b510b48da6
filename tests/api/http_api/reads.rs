//! The routes that read a history, count presence and list groups.

use futures_util::future::join_all;

use super::*;

async fn get(client: &Client, target: &str) -> Value {
    let (status, answer) = client.call(&format!("GET /{target}"), "").await;
    assert_eq!(status, 200, "{target}: {answer}");
    answer
}

#[tokio::test(start_paused = true)]
async fn a_history_is_read_in_pages_in_both_directions() {
    let (_network, [_a, b, _c], clients) = three_nodes().await;
    let history = b.history("x").await.unwrap();
    let mut stored = Vec::new();
    let mut positions = Vec::new();
    for byte in [b'0', b'1', b'2', b'3', 0xff] {
        let position = history.publish("g", vec![byte]).await.unwrap();
        let payload = if byte == 0xff { json!({ "base64": "/w==" }) } else { json!(char::from(byte)) };
        stored.push(json!({ "position": position, "payload": payload }));
        positions.push(position);
    }
    let read = async |query: &str| get(&clients[0], &format!("history?name=x&group=g&{query}")).await;
    for (query, messages, next, has_more) in [
        (String::new(), 0..5, 4, false),
        ("limit=2".into(), 3..5, 4, false),
        (format!("limit=2&before={}", positions[3]), 1..3, 1, true),
        (format!("limit=2&before={}", positions[1]), 0..1, 0, false),
        (format!("limit=2&after={}", positions[0]), 1..3, 2, true),
        (format!("after={}", positions[4]), 5..5, 4, false),
    ] {
        let expected = json!({ "messages": stored[messages], "next": positions[next], "has_more": has_more });
        assert_eq!(read(&query).await, expected, "{query}");
    }
    history.clear("g").await.unwrap();
    assert_eq!(read(&format!("after={}", positions[4])).await["reset"], "lost");

    let position = positions[0];
    for (query, cause) in [
        (format!("group=g&after={position}&before={position}"), "either"),
        (format!("group=other&after={position}"), "another group"),
        ("group=g&before=1".into(), "malformed history position"),
        ("group=g&limit=0".into(), "1 to 1000"),
        ("group=g&limit=1001".into(), "1 to 1000"),
    ] {
        let (status, error) = clients[0].call(&format!("GET /history?name=x&{query}"), "").await;
        assert!(status == 400 && error["cause"].as_str().unwrap().contains(cause), "{query}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn presence_is_counted_by_entry_and_by_user() {
    let (_network, [_a, b, c], clients) = three_nodes().await;
    let devices = [(&b, "ada"), (&c, "ada"), (&c, "bob")];
    let _online = join_all(devices.map(|(node, user)| node.track("g", user, ""))).await;
    assert_eq!(
        get(&clients[0], "presence/count?group=g").await,
        json!({ "entries": 3, "keys": 2, "missing": [] })
    );
}

#[tokio::test(start_paused = true)]
async fn groups_are_listed_by_prefix_in_pages() {
    let (network, [_a, b, c], clients) = three_nodes().await;
    // Long names, so that one answer takes several of the library's pages.
    let mut rooms = vec!["room:".to_owned()];
    rooms.extend((100..250).map(|number| format!("room:{number:x<1000}")));
    let inboxes = [b.inbox(), c.inbox()];
    inboxes[0].join_all(&rooms[..120]).await.unwrap();
    inboxes[1].join_all(&rooms[100..]).await.unwrap();
    inboxes[1].join_all([&b"room"[..], b"room9\xff\xff", b"room;", b"\0"]).await.unwrap();
    let list = async |query: &str| get(&clients[0], &format!("groups?{query}")).await;

    assert_eq!(
        list("prefix=room:").await,
        json!({ "groups": rooms[..100], "next": rooms[99], "missing": [] })
    );
    let rest = list(&format!("prefix=room:&limit=51&after={}", rooms[99])).await;
    assert_eq!(rest, json!({ "groups": rooms[100..], "missing": [] }));
    for (query, groups) in [
        ("limit=3", json!(["\0", "room", { "base64": "cm9vbTn//w==" }])),
        ("prefix=&limit=1", json!(["\0"])),
        ("prefix=%00", json!(["\0"])),
        ("prefix=room%00", json!([])),
        ("prefix=room;&after=a", json!(["room;"])),
        ("prefix=room:&after=room;", json!([])),
    ] {
        assert_eq!(list(query).await["groups"], groups, "{query}");
    }
    for query in ["after=", "limit=x", &format!("prefix={}", "x".repeat(1025))] {
        assert_eq!(clients[0].call(&format!("GET /groups?{query}"), "").await.0, 400, "{query}");
    }
    network.freeze("c");
    assert_eq!(list("prefix=room;").await, json!({ "groups": [], "missing": ["c"] }));
}

// Catches: large pages that pile up in memory because their callers do not read them.
#[tokio::test(start_paused = true)]
async fn unread_pages_hold_back_only_other_large_pages() {
    let (_network, [a, _b, _c], clients) = three_nodes().await;
    let history = a.history("x").await.unwrap();
    for _ in 0..7 {
        // JSON needs six bytes for each of these.
        history.publish("large", vec![0; 1_000_000]).await.unwrap();
    }
    history.publish("small", "text").await.unwrap();
    let large = "GET /history?name=x&group=large";
    let head = format!("{large} HTTP/1.1\r\nHost: test\r\n{}", headers(0));
    let unread = clients[0].begin(&head, b"").await;
    advance_time(Duration::from_secs(1)).await;

    assert_eq!(clients[0].call(large, "").await.0, 503);
    assert_eq!(get(&clients[0], "history?name=x&group=small").await["messages"][0]["payload"], "text");
    assert_eq!(clients[0].call("POST /broadcast?group=g", "").await.0, 200);
    drop(unread);
    advance_time(Duration::from_secs(1)).await;
    assert_eq!(clients[0].call(large, "").await.0, 200);
}

// Catches: a page that is cut short, or fails, when it outgrows its first reservations.
#[tokio::test(start_paused = true)]
async fn a_large_page_is_complete_in_both_directions() {
    let (_network, [a, _b, _c], clients) = three_nodes().await;
    let history = a.history("x").await.unwrap();
    let payloads = Vec::from_iter((0..12).map(|number| number.to_string() + &"x".repeat(65_000)));
    for payload in &payloads {
        history.publish("g", payload.clone()).await.unwrap();
    }
    let end = history.publish("g", "end").await.unwrap();
    for query in [String::new(), format!("before={end}")] {
        let page = get(&clients[0], &format!("history?name=x&group=g&{query}")).await;
        let messages = &page["messages"].as_array().unwrap()[..payloads.len()];
        assert!(messages.iter().map(|message| &message["payload"]).eq(&payloads), "{query}");
    }
}

// Catches: lists that pile up in memory, because only the pages of histories count.
#[tokio::test(start_paused = true)]
async fn unread_lists_count_like_pages() {
    let (_network, [a, _b, _c], clients) = three_nodes().await;
    // JSON needs six bytes for each of these.
    let _online = join_all((0..700).map(|_| a.track("g", "ada", [0; 8 << 10]))).await;
    let list = "GET /presence?group=g";
    let _unread = clients[0].begin(&format!("{list} HTTP/1.1\r\nHost: test\r\n{}", headers(0)), b"").await;
    advance_time(Duration::from_secs(1)).await;
    assert_eq!(clients[0].call(list, "").await.0, 503);
    assert_eq!(get(&clients[0], "presence/count?group=g").await["entries"], 700);
}
