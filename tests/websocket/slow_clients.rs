//! Broadcasts, latest values and `send` for clients that read slowly, and the cost of the fast ones.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use muster_router::websocket::{Event, SocketOptions, json};
use muster_router::{BroadcastOptions, Muster};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::time::{Instant, sleep, timeout};

use crate::peer::*;
use crate::support::{eventually, metric};

/// Checks that each of the numbers below `count` has arrived in order, or is counted by a gap in its place. Returns the
/// number of gaps.
fn check_delivered_or_told(events: &[Value], count: u64) -> usize {
    let mut next = 0;
    for event in events {
        if event["type"] == "gap" {
            next += event["missed"].as_u64().unwrap();
        } else {
            assert_eq!(number(event), next);
            next += 1;
        }
    }
    assert_eq!(next, count);
    events.iter().filter(|event| event["type"] == "gap").count()
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_gets_few_gaps_in_the_right_places_and_harms_no_other_client_or_room() {
    let (_network, [a, b, _c]) = three_nodes(1).await;
    let sockets = default_sockets(&b);
    let (mut slow, _slow) = Peer::joined(&sockets, SMALL_BUFFER, &["busy", "quiet"]).await;
    let (mut fast, _fast) = Peer::joined(&sockets, SMALL_BUFFER, &["busy"]).await;
    let fast = tokio::spawn(async move { fast.events().await });
    let slow = tokio::spawn(async move {
        let mut events = Vec::new();
        while let Ok(event) = timeout(secs(1), slow.read()).await {
            events.push(event.unwrap());
            sleep(millis(50)).await;
        }
        events
    });
    for number in 0..600 {
        a.broadcast("busy", numbered(number, 40 << 10)).await.unwrap();
        if number % 10 == 0 {
            a.broadcast("quiet", numbered(number / 10, 10)).await.unwrap();
        }
    }
    assert_eq!(check_delivered_or_told(&fast.await.unwrap(), 600), 0);
    let (busy, quiet): (Vec<_>, Vec<_>) =
        slow.await.unwrap().into_iter().partition(|event| event["room"] == "busy");
    let gaps = check_delivered_or_told(&busy, 600);
    assert!((1..=5).contains(&gaps), "{gaps} gaps");
    assert_eq!(check_delivered_or_told(&quiet, 60), 0);
    assert!(metric(&b, "muster_websocket_queued_bytes") < 8 << 10, "the queues have kept their memory");
}

// Catches: a limit that applies before the writer has had its turn.
#[tokio::test(start_paused = true)]
async fn a_burst_above_the_limit_costs_a_healthy_client_nothing() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut peer, _client) = Peer::joined(&sockets, LARGE_BUFFER, &["room"]).await;
    for number in 0..600 {
        node.broadcast_local("room", numbered(number, 10 << 10));
    }
    assert_eq!(check_delivered_or_told(&peer.events().await, 600), 0);
}

/// Sends 200 updates a second to 50 keys for 20 s, each with its time. Every 60th is followed by a line of chat.
async fn send_prices(node: Muster, start: Instant, with_chat: bool) {
    for update in 0..4000u64 {
        tokio::time::sleep_until(start + millis(5 * update)).await;
        let options = BroadcastOptions::default().header("symbol", (update % 50).to_string());
        node.try_broadcast_with("prices", numbered(5 * update, 30), options).unwrap();
        if with_chat && update % 60 == 0 && update < 3600 {
            node.try_broadcast("chat", numbered(update / 60, 30)).unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_gets_fresh_values_of_all_keys_and_every_line_of_chat() {
    for with_chat in [false, true] {
        let (_network, [a, b, _c]) = three_nodes(1).await;
        let (mut peer, client) = Peer::joined(&default_sockets(&b), SMALL_BUFFER, &["chat"]).await;
        client.join_latest("prices", Some("symbol")).await.unwrap();
        let start = Instant::now();
        tokio::spawn(send_prices(a.clone(), start, with_chat));

        let mut prices: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        let mut chat = Vec::new();
        let mut oldest = 0;
        while let Ok(event) = timeout(secs(1), peer.read()).await {
            let event = event.unwrap();
            assert_eq!(event["type"], "message");
            if event["room"] == "chat" {
                chat.push(number(&event));
            } else {
                let symbol = event["headers"]["symbol"].as_str().unwrap().parse().unwrap();
                prices.entry(symbol).or_default().push(number(&event));
                // Once the updates have ended, the last values wait for their turns.
                if start.elapsed() < secs(20) {
                    oldest = oldest.max(start.elapsed().as_millis() as u64 - number(&event));
                }
            }
            sleep(millis(20)).await;
        }
        assert!(oldest < 1000, "a price was {oldest} ms old");
        assert_eq!(prices.len(), 50);
        for (symbol, values) in prices {
            assert!(values.len() >= 15 && values.is_sorted(), "{symbol}: {values:?}");
            assert_eq!(values.last(), Some(&(5 * (3950 + symbol))));
        }
        assert_eq!(chat, Vec::from_iter(0..if with_chat { 60 } else { 0 }));
    }
}

#[tokio::test(start_paused = true)]
async fn too_many_keys_give_a_gap_and_take_no_space_of_other_groups() {
    let (node, sockets) = lone_node(SocketOptions::default().max_queued_bytes(16 << 10)).await;
    let (mut peer, client) = Peer::joined(&sockets, SMALL_BUFFER, &["chat"]).await;
    client.join_latest("cursors", Some("user")).await.unwrap();
    client.join_latest("score", None).await.unwrap();
    client.send(json!({ "fills": " ".repeat(2000) }).to_string()).await.unwrap();
    sleep(millis(20)).await;
    for number in 0..1000 {
        let options = BroadcastOptions::default().header("user", number.to_string());
        node.broadcast_with("score", numbered(number, 4), options.clone()).await.unwrap();
        node.broadcast_with("cursors", numbered(number, 4), options).await.unwrap();
    }
    for number in 0..20 {
        node.broadcast("chat", numbered(number, 100)).await.unwrap();
    }
    let events = peer.events().await;
    let of = |room: &str| Vec::from_iter(events.iter().filter(|event| event["room"] == room).cloned());
    assert_eq!(check_delivered_or_told(&of("cursors"), 1000), 1);
    assert_eq!(check_delivered_or_told(&of("chat"), 20), 0);
    assert_eq!(Vec::from_iter(of("score").iter().map(number)), [999]);
}

#[tokio::test(start_paused = true)]
async fn a_value_is_not_replaced_without_its_header_or_if_it_goes_to_several_groups() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut peer, client) = Peer::joined(&sockets, SMALL_BUFFER, &["user"]).await;
    client.join_latest("prices", Some("symbol")).await.unwrap();
    client.send(json!({ "fills": " ".repeat(2000) }).to_string()).await.unwrap();
    let keyed = BroadcastOptions::default().header("symbol", "x");
    node.broadcast_with("prices", "0", keyed.clone()).await.unwrap();
    node.broadcast("prices", "1").await.unwrap();
    node.broadcast("prices", "2").await.unwrap();
    node.broadcast_to_groups(["prices", "user"], "3", keyed.clone()).await.unwrap();
    node.broadcast_with("prices", "replaced", keyed.clone()).await.unwrap();
    node.broadcast_with("prices", "4", keyed).await.unwrap();
    assert_eq!(check_delivered_or_told(&peer.events().await[1..], 5), 0);
}

#[tokio::test(start_paused = true)]
async fn stalled_clients_cannot_take_the_nodes_memory_from_a_healthy_one() {
    const LIMIT: usize = 2 << 20;
    let (node, sockets) = lone_node(SocketOptions::default().max_node_queued_bytes(LIMIT)).await;
    let mut stalled = Vec::new();
    for index in 0..20 {
        stalled.push(Peer::joined(&sockets, SMALL_BUFFER, &[&index.to_string()]).await);
    }
    let (mut healthy, _client) = Peer::joined(&sockets, LARGE_BUFFER, &["healthy"]).await;
    for number in 0..100 {
        for group in (0..20).map(|index| index.to_string()).chain(["healthy".into()]) {
            node.broadcast(group, numbered(number, 10 << 10)).await.unwrap();
        }
        sleep(millis(20)).await;
        assert!(metric(&node, "muster_websocket_queued_bytes") < LIMIT as u64);
    }
    assert_eq!(check_delivered_or_told(&healthy.events().await, 100), 0);
    for (peer, _) in &mut stalled {
        assert!(check_delivered_or_told(&peer.events().await, 100) > 0);
    }
}

// Catches: a frame that counts against the node's limit once for each client.
#[tokio::test(start_paused = true)]
async fn clients_share_one_encoding_and_its_memory() {
    let encoded = Arc::new(AtomicUsize::new(0));
    let counter = encoded.clone();
    let options = SocketOptions::default().max_node_queued_bytes(4 << 20).encoder(move |event| {
        counter.fetch_add(matches!(event, Event::Message(_)).into(), Ordering::Relaxed);
        json::encode(event)
    });
    let (node, sockets) = lone_node(options).await;
    let mut clients = Vec::new();
    for _ in 0..30 {
        clients.push(Peer::joined(&sockets, 16 << 10, &["room"]).await);
    }
    for number in 0..5 {
        node.broadcast("room", numbered(number, 100 << 10)).await.unwrap();
        sleep(millis(20)).await;
    }
    for (peer, _) in &mut clients {
        assert_eq!(check_delivered_or_told(&peer.events().await, 5), 0);
    }
    assert_eq!(encoded.load(Ordering::Relaxed), 5);
}

// Catches: the encoding of the previous message in an allocation that a batch reuses, or that of another format.
#[tokio::test(start_paused = true)]
async fn each_message_of_a_batch_has_its_own_encoding_in_each_format() {
    let (_network, [a, b, _c]) = three_nodes(1).await;
    let embedding = muster_router::websocket::Sockets::new(&b, SocketOptions::default().encoder(json::embed));
    let (mut quoted, _first) = Peer::joined(&default_sockets(&b), LARGE_BUFFER, &["room"]).await;
    let (mut embedded, _second) = Peer::joined(&embedding.unwrap(), LARGE_BUFFER, &["room"]).await;
    for number in 0..500 {
        a.try_broadcast("room", number.to_string()).unwrap();
    }
    assert_eq!(check_delivered_or_told(&quoted.events().await, 500), 0);
    let data = embedded.events().await.into_iter().map(|event| event["data"].as_u64().unwrap());
    assert_eq!(Vec::from_iter(data), Vec::from_iter(0..500));
}

#[tokio::test(start_paused = true)]
async fn send_waits_for_a_slow_client_and_its_frames_precede_the_close() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let mut peer = Peer::served_by(&sockets, SMALL_BUFFER, async |client| {
        for number in 0..200 {
            client.send(json!({ "text": numbered(number, 10 << 10) }).to_string()).await?;
        }
        Ok(())
    });
    for expected in 0..200 {
        sleep(secs(1)).await;
        assert!(metric(&node, "muster_websocket_queued_bytes") < 300 << 10);
        assert_eq!(number(&peer.event().await), expected);
    }
    assert_eq!(peer.close_code().await, 1000);
    drop(peer);
    eventually("the client has ended", || metric(&node, "muster_websocket_clients") == 0).await;
    assert_eq!(metric(&node, "muster_websocket_queued_bytes"), 0);
}

/// A stream that counts its writes.
struct Counting(DuplexStream, Arc<AtomicUsize>);

impl AsyncRead for Counting {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Counting {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        assert!(!buf.ends_with(b"panic\"}"), "the stream panics");
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[tokio::test(start_paused = true)]
async fn a_quiet_client_is_written_to_at_once_and_a_busy_one_every_ten_milliseconds() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let (near, far) = tokio::io::duplex(LARGE_BUFFER);
    let writes = Arc::new(AtomicUsize::new(0));
    let stream = tokio::io::BufWriter::new(Counting(far, writes.clone()));
    tokio::spawn(sockets.serve(stream, async |mut client| {
        client.join("room").await?;
        while client.recv().await.is_some() {
            client.reply("key", Ok(())).await;
        }
        Ok(())
    }));
    let mut peer = Peer(near);
    sleep(secs(1)).await;

    let start = Instant::now();
    node.broadcast("room", "quiet").await.unwrap();
    assert_eq!(text(&peer.event().await), "quiet");
    peer.say("a reply does not wait either").await;
    assert_eq!(peer.event().await["type"], "ok");
    assert_eq!(start.elapsed(), millis(0));

    writes.store(0, Ordering::Relaxed);
    for number in 0..1000 {
        node.broadcast("room", number.to_string()).await.unwrap();
        sleep(millis(1)).await;
    }
    assert_eq!(check_delivered_or_told(&peer.events().await, 1000), 0);
    assert!((90..=102).contains(&writes.load(Ordering::Relaxed)), "{writes:?} writes");

    // The writer survives a stream's panic.
    let (mut bystander, _client) = Peer::joined(&sockets, LARGE_BUFFER, &["room"]).await;
    node.broadcast("room", "panic").await.unwrap();
    assert_eq!(peer.close_code().await, 1006);
    assert_eq!(text(&bystander.event().await), "panic");
}
