//! Heartbeats, the ends of a connection, and stopping.

use muster_router::history::Start;
use muster_router::websocket::{Action, ClientError, Frame, Incoming, Request, SocketOptions, Sockets};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use crate::peer::*;
use crate::support::{eventually, metric};

#[tokio::test(start_paused = true)]
async fn a_vanished_client_is_gone_from_presence_within_a_minute_and_a_quiet_one_stays() {
    let (_network, [a, b, _c]) = three_nodes(1).await;
    let sockets = default_sockets(&b);
    let (mut quiet, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    client.track("room", "quiet", "").await.unwrap();
    tokio::spawn(async move { quiet.read().await });
    let (mut vanishing, client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    client.track("room", "vanishing", "").await.unwrap();
    // It vanishes right after an answer, which is the worst moment.
    assert!(timeout(millis(30_100), vanishing.read()).await.is_err());

    let vanished = Instant::now();
    assert_eq!(client.closed().await, 1013);
    assert!((secs(30)..=secs(45)).contains(&vanished.elapsed()), "{:?}", vanished.elapsed());
    assert_eq!(a.presence("room").list().await.unwrap().keys(), ["quiet"]);
    sleep(secs(600)).await;
    assert_eq!(a.presence("room").list().await.unwrap().keys(), ["quiet"]);
    assert_eq!((closed_count(&b, "silent"), metric(&b, "muster_websocket_clients")), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_is_the_first_frame_and_follows_each_ping() {
    let (_node, sockets) = lone_node(SocketOptions::default()).await;
    let start = Instant::now();
    let (mut peer, _client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    let heartbeat = (TEXT, br#"{"type":"heartbeat","interval":15000,"closing":true}"#.to_vec());
    for (expected, at) in [(heartbeat.clone(), 0), ((PING, Vec::new()), 15), (heartbeat, 15)] {
        assert_eq!((peer.frame().await.unwrap(), start.elapsed().as_secs()), (expected, at));
    }
}

#[tokio::test(start_paused = true)]
async fn the_progress_of_a_blocked_write_is_an_answer_and_a_stall_is_not() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut peer, client) = Peer::joined(&sockets, SMALL_BUFFER, &["room"]).await;
    node.broadcast("room", vec![b'x'; 1 << 20]).await.unwrap();
    for _ in 0..30 {
        sleep(secs(10)).await;
        peer.0.read_exact(&mut [0; 500]).await.unwrap();
    }
    assert_eq!(node.local_member_count("room"), 1);

    // It goes on pinging without reading, which keeps no more than one pong waiting.
    let stalled = Instant::now();
    while peer.0.write_all(&masked(PING, &[0; 125])).await.is_ok() {
        sleep(millis(10)).await;
    }
    assert_eq!(stalled.elapsed().as_secs(), 45);
    assert_eq!((client.closed().await, closed_count(&node, "slow")), (1006, 1));
}

// Catches: pings on a timer alone, which wait behind minutes of data.
#[tokio::test(start_paused = true)]
async fn a_slow_client_stays_while_it_reads_a_backlog_from_its_sockets_buffers() {
    for buffer in [LARGE_BUFFER, 700 << 10] {
        let (node, sockets) = lone_node(SocketOptions::default()).await;
        let (mut peer, _client) = Peer::joined(&sockets, buffer, &["room"]).await;
        for number in 0..1500 {
            node.broadcast("room", numbered(number, 1000)).await.unwrap();
        }
        for expected in 0..1500 {
            assert_eq!(number(&peer.event().await), expected);
            sleep(millis(200)).await;
        }
        assert_eq!(node.local_member_count("room"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_the_server_closes_no_client() {
    let (_node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut peer, mut client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    tokio::time::advance(secs(300)).await;
    assert!(timeout(secs(100), peer.read()).await.is_err());
    client.send("{}").await.unwrap();
    peer.say("fresh").await;
    assert_eq!(client.recv().await, Some(Incoming::Message("fresh".into())));
}

#[tokio::test(start_paused = true)]
async fn messages_that_have_waited_through_a_pause_are_dropped_with_their_connection() {
    // A resumed process can run its timers before it learns that a socket is readable.
    for place in ["the queue", "the socket", "the socket, until after the timers"] {
        let (_node, sockets) = lone_node(SocketOptions::default()).await;
        let (mut peer, mut client) = Peer::connect(&sockets, LARGE_BUFFER).await;
        let messages = masked(TEXT, b"repeated on another node").repeat(50);
        if place == "the queue" {
            peer.0.write_all(&messages).await.unwrap();
            sleep(millis(1)).await;
        }
        let mut pause = std::pin::pin!(tokio::time::advance(secs(180)));
        // The first poll moves the clock, and no other task runs.
        assert!(futures_util::poll!(&mut pause).is_pending());
        if place == "the socket, until after the timers" {
            sleep(millis(1)).await;
        }
        if place != "the queue" {
            peer.0.write_all(&messages).await.unwrap();
        }
        assert_eq!(client.recv().await, None, "{place}");
        assert_eq!(peer.close_code().await, 1013, "{place}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_silence_between_rare_pings_is_no_pause() {
    let (_node, sockets) = lone_node(SocketOptions::default().ping_interval(secs(3600))).await;
    let (mut peer, mut client) = Peer::connect(&sockets, LARGE_BUFFER).await;
    sleep(secs(300)).await;
    peer.say("fresh").await;
    assert_eq!(client.recv().await, Some(Incoming::Message("fresh".into())));
}

#[tokio::test(start_paused = true)]
async fn a_stop_that_cuts_off_the_last_frames_of_a_handler_says_so() {
    for (pause, has_all, code) in [(millis(100), false, 1012), (millis(10), true, 1000)] {
        let (_node, sockets) = lone_node(SocketOptions::default()).await;
        let mut peer = Peer::served_by(&sockets, SMALL_BUFFER, async |client| {
            for number in 0..100 {
                client.send(json!({ "text": numbered(number, 1000) }).to_string()).await?;
            }
            Ok(())
        });
        sleep(millis(20)).await;
        tokio::spawn(async move { sockets.stop(secs(10)).await });
        let mut received = 0;
        let end = loop {
            match peer.read().await {
                Ok(event) => assert_eq!(number(&event), received),
                Err(code) => break code,
            }
            received += 1;
            sleep(pause).await;
        };
        assert_eq!((received == 100, end), (has_all, code));
    }
}

#[tokio::test(start_paused = true)]
async fn unread_input_pauses_reading_and_closes_the_client_after_a_minute() {
    let (_node, sockets) = lone_node(SocketOptions::default()).await;
    let (peer, mut client) = Peer::connect(&sockets, SMALL_BUFFER).await;
    let (mut reading, mut writing) = tokio::io::split(peer.0);
    let writer = tokio::spawn(async move {
        let mut sent = 0;
        while writing.write_all(&masked(TEXT, numbered(sent, 1000).as_bytes())).await.is_ok() {
            sent += 1;
        }
        sent
    });
    // Longer than a silent client may take.
    sleep(secs(55)).await;
    assert_eq!(client.recv().await, Some(Incoming::Message(Frame::Text(numbered(0, 1000)))));
    let last_receive = Instant::now();
    assert_eq!(client.closed().await, 1013);
    assert_eq!(last_receive.elapsed(), secs(60));
    while read_frame(&mut reading).await.unwrap().0 != CLOSE {}
    assert!(writer.await.unwrap() < 100);
}

#[tokio::test(start_paused = true)]
async fn a_handler_runs_to_its_end_after_a_disconnect() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut reader, _client) = Peer::joined(&sockets, LARGE_BUFFER, &["room"]).await;
    for says_goodbye in [true, false] {
        let mut peer = Peer::served_by(&sockets, LARGE_BUFFER, async |mut client| {
            client.join("room").await?;
            sleep(secs(1)).await;
            while let Some(Incoming::Message(Frame::Text(text))) = client.recv().await {
                let result = client.broadcast_to_others("room", text).await;
                client.reply("key", result.map(drop).map_err(Into::into)).await;
            }
            assert_eq!(client.send("gone").await, Err(ClientError::Closed));
            client.broadcast_to_others("room", client.closed().await.to_string()).await?;
            Ok(())
        });
        sleep(millis(20)).await;
        peer.say("1").await;
        peer.say("2").await;
        if says_goodbye {
            peer.send_frame(CLOSE, &1001u16.to_be_bytes()).await;
            assert_eq!(peer.close_code().await, 1001);
            assert_eq!(peer.frame().await, None);
        }
        drop(peer);
        sleep(millis(20)).await;
        assert_eq!(node.local_member_count("room"), 2);
        let expected = [1, 2, if says_goodbye { 1001 } else { 1006 }];
        assert_eq!(Vec::from_iter(reader.events().await.iter().map(number)), expected);
        assert_eq!(node.local_member_count("room"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn close_sends_its_code_after_the_queued_frames() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut peer, client) = Peer::connect(&sockets, SMALL_BUFFER).await;
    client.send(vec![7; 70_000]).await.unwrap();
    assert!(matches!(client.close(1006, ""), Err(ClientError::CloseCode { given: 1006, .. })));
    client.handle().close(4000, &"é".repeat(100)).unwrap();
    peer.frame().await;
    assert_eq!(peer.message().await, Some((TEXT, br#"{"type":"large","bytes":70000}"#.into())));
    assert_eq!(peer.message().await, Some((BINARY, vec![7; 70_000])));
    assert!(peer.message().await.unwrap().1.starts_with(br#"{"type":"closing","code":4000,"#));
    assert_eq!(
        peer.frame().await,
        Some((CLOSE, [&4000u16.to_be_bytes(), "é".repeat(61).as_bytes()].concat()))
    );
    // A client that neither answers nor hangs up is dropped.
    sleep(secs(6)).await;
    assert_eq!((closed_count(&node, "handler"), metric(&node, "muster_websocket_clients")), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_full_or_draining_server_refuses_clients() {
    let (node, sockets) = lone_node(SocketOptions::default().max_clients(1)).await;
    let refused = || Peer::served_by(&sockets, SMALL_BUFFER, async |_| panic!("the handler has run"));
    let first = Peer::connect(&sockets, SMALL_BUFFER).await;
    assert_eq!(refused().close_code().await, 1013);
    drop(first);
    eventually("the first has ended", || metric(&node, "muster_websocket_clients") == 0).await;
    drop(Peer::connect(&sockets, SMALL_BUFFER).await);
    node.drain(secs(10)).await.unwrap();
    assert_eq!(refused().frame().await.unwrap().1[2..], *b"the node is draining");
    assert_eq!(
        (metric(&node, "muster_websocket_refused_total"), metric(&node, "muster_panics_total")),
        (2, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn a_stop_is_spread_and_confirms_the_running_publishes() {
    let (_network, [a, b, _c]) = three_nodes(1).await;
    let other_history = a.history("rooms").await.unwrap();
    let history = b.history("rooms").await.unwrap();
    let sockets = default_sockets(&b);
    let start = Instant::now() + secs(2);
    let mut clients = Vec::new();
    for user in 0..60 {
        let history = history.clone();
        let mut peer = Peer::served_by(&sockets, SMALL_BUFFER, async move |mut client| {
            while let Some(Incoming::Message(request)) = client.recv_json::<Request<String>>().await {
                let Action::Send(text) = request.action else { continue };
                sleep(millis(200)).await;
                client.publish(&history, request.room, text).await?;
                client.reply(&request.key, Ok(())).await;
            }
            Ok(())
        });
        clients.push(tokio::spawn(async move {
            let request = json!({ "type": "send", "room": "room", "key": "k", "data": user.to_string() });
            for confirmed in 0.. {
                let _closed = peer.0.write_all(&masked(TEXT, request.to_string().as_bytes())).await;
                if let Err(code) = peer.read().await {
                    return (code, confirmed, start.elapsed());
                }
            }
            unreachable!()
        }));
    }
    let (_stalled, client) = Peer::joined(&sockets, SMALL_BUFFER, &["full"]).await;
    b.broadcast("full", vec![b'x'; 10_000]).await.unwrap();
    tokio::time::sleep_until(start).await;
    sockets.stop(secs(10)).await.unwrap();
    assert!(start.elapsed() <= secs(6), "{:?}", start.elapsed());
    assert_eq!((client.closed().await, metric(&b, "muster_websocket_clients")), (1012, 0));
    assert_eq!(Peer::served_by(&sockets, SMALL_BUFFER, async |_| Ok(())).close_code().await, 1013);

    let mut confirmed = 0;
    let mut per_second = [0; 4];
    for client in clients {
        let (code, count, closed_at) = client.await.unwrap();
        assert_eq!(code, 1012);
        confirmed += count;
        per_second[closed_at.as_secs() as usize] += 1;
    }
    assert!(per_second[..3].iter().all(|count| (12..=28).contains(count)), "{per_second:?}");
    let stored = other_history.read("room", Start::Last(10_000), 10_000).await.unwrap();
    assert_eq!(stored.messages.len(), confirmed);
}

// Catches: a wake-up for each client, a batch that takes more than its share, and a slow stop of few clients.
#[tokio::test(start_paused = true)]
async fn a_stop_closes_its_clients_in_equal_batches() {
    let cases = [
        (1, 3000, 1, 0),
        (7, 3000, 1, 0),
        (16, 3000, 2, 800),
        (50, 3000, 6, 500),
        (600, 3000, 30, 100),
        (40, 0, 1, 0),
    ];
    for (count, spread, batches, step) in cases {
        let (_node, sockets) = lone_node(SocketOptions::default().spread(millis(spread))).await;
        let start = Instant::now() + secs(1);
        let mut clients = Vec::new();
        for _ in 0..count {
            let mut peer = Peer::served_by(&sockets, SMALL_BUFFER, async |mut client| {
                while client.recv().await.is_some() {}
                Ok(())
            });
            clients.push(tokio::spawn(async move { (peer.close_code().await, start.elapsed()) }));
        }
        tokio::time::sleep_until(start).await;
        sockets.stop(secs(10)).await.unwrap();

        let mut sizes = std::collections::BTreeMap::<_, usize>::new();
        for client in clients {
            let (code, closed_at) = client.await.unwrap();
            assert_eq!(code, 1012);
            *sizes.entry(closed_at.as_millis() as usize).or_default() += 1;
        }
        assert!(sizes.keys().copied().eq((0..batches).map(|batch| step * batch)), "{count}: {sizes:?}");
        assert!(sizes.values().all(|size| *size <= usize::div_ceil(count, batches)), "{count}: {sizes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_reports_a_handler_that_does_not_end_and_closes_its_client() {
    let (_node, sockets) = lone_node(SocketOptions::default()).await;
    let mut peer = Peer::served_by(&sockets, SMALL_BUFFER, |_client| std::future::pending());
    sleep(millis(1)).await;
    let (stopped, code) = tokio::join!(sockets.stop(secs(5)), peer.close_code());
    assert_eq!((stopped.unwrap_err().handlers, code), (1, 1012));
}

#[tokio::test(start_paused = true)]
async fn clients_are_closed_when_their_scope_stops() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut in_a_group, _first) = Peer::joined(&sockets, SMALL_BUFFER, &["room"]).await;
    let (mut in_none, _second) = Peer::connect(&sockets, SMALL_BUFFER).await;
    node.shutdown().await;
    assert_eq!((in_a_group.close_code().await, in_none.close_code().await), (1012, 1012));
}

#[tokio::test(start_paused = true)]
async fn a_crash_gives_each_client_one_gap_at_its_own_time() {
    let (network, [a, _b, _c]) = three_nodes(1).await;
    let sockets = default_sockets(&a);
    let mut clients = Vec::new();
    for _ in 0..50 {
        clients.push(Peer::joined(&sockets, SMALL_BUFFER, &["one", "two"]).await);
    }
    let (mut muted, late_joiner) = Peer::connect(&sockets, SMALL_BUFFER).await;
    late_joiner.track("one", "ada", "").await.unwrap();
    network.crash("c");
    let gap = json!({ "type": "gap", "room": null, "missed": 0 });
    let told = clients.iter_mut().map(|(peer, _)| async {
        assert_eq!(peer.event().await, gap);
        let at = Instant::now();
        assert!(timeout(secs(4), peer.read()).await.is_err());
        at
    });
    let mut times = futures_util::future::join_all(told).await;
    times.sort();
    assert!((secs(1)..=secs(3)).contains(&(times[49] - times[0])), "{times:?}");

    // The cause of a gap can last, so a client that takes the broadcasts only now is told too.
    assert!(muted.events().await.is_empty());
    late_joiner.join("one").await.unwrap();
    assert_eq!(muted.event().await, gap);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_option_is_named() {
    let (node, _sockets) = lone_node(SocketOptions::default()).await;
    let default = SocketOptions::default;
    for (options, name) in [
        (default().max_message_rate(0), "max_message_rate"),
        (default().max_byte_rate(0), "max_byte_rate"),
        (default().ping_interval(secs(0)), "ping_interval"),
        (default().send_timeout(std::time::Duration::MAX), "send_timeout"),
        (default().allow_origin("example.com"), "allow_origin"),
        (default().allow_origin("https://*.example.com"), "allow_origin"),
        (default().allow_origin("https://example.com/chat"), "allow_origin"),
    ] {
        assert_eq!(Sockets::new(&node, options).unwrap_err().option(), name);
    }
}

// Catches: a handler that authorizes with `is_in`, and so refuses the messages that a client has sent before its close.
#[tokio::test(start_paused = true)]
async fn a_client_that_has_gone_keeps_the_rights_of_its_groups() {
    let (node, sockets) = lone_node(SocketOptions::default()).await;
    let (mut peer, mut client) = Peer::joined(&sockets, LARGE_BUFFER, &["room", "left", "removed"]).await;
    client.leave("left");
    node.remove_members("removed", "removed").await.unwrap();
    assert!(matches!(client.recv().await, Some(Incoming::Removed(_))));
    peer.say("last words").await;
    peer.send_frame(CLOSE, &1000u16.to_be_bytes()).await;
    sleep(secs(1)).await;
    assert_eq!(node.local_member_count("room"), 0);
    assert!(matches!(client.recv().await, Some(Incoming::Message(_))));
    assert_eq!(["room", "left", "removed"].map(|group| client.is_in(group)), [true, false, false]);

    let (_peer, client) = Peer::joined(&sockets, LARGE_BUFFER, &["room"]).await;
    node.close_members("room").await.unwrap();
    assert!(!client.is_in("room"));
}
