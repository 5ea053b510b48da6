//! Tests the chat example: a small run of its `--check`, trace replay, slow clients, gaps and command-line parsing.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use tokio_tungstenite::tungstenite::Message as Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use crate::check::scenario::{self, Plan, Report};
use crate::check::{client, replay, rooms, trace};
use crate::cli::{self, Placement, Task};
use crate::server::cluster::{Cluster, Ports, Stop};
use crate::server::outbox::SEND_TIMEOUT;
use crate::server::wire::BinaryItem;

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_while_a_node_stops_crashes_and_returns() {
    let plan = Plan { messages: 240, rooms: 12, clients_per_node: 4, rooms_per_client: 5, ..Plan::default() };
    let report = scenario::run(&plan).await.unwrap();
    assert!(report.passed(), "{report}");
    assert_eq!(report.sent, 240);
    let last = report.to_string().lines().last().unwrap().to_owned();
    let due = report.total.expected;
    assert_eq!(last, format!("check passed: 240 sent, {due} of {due} deliveries, 0 missed, 0 duplicated"));
}

/// The cut lasts until both sides have dropped each other.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn presence_and_history_survive_a_cut_and_a_crash() {
    let findings = rooms::run(Placement::Memory, 3, Duration::from_secs(3)).await.unwrap();
    assert_eq!(findings.violations, Vec::<String>::new());
    assert_eq!(
        findings.lines[1..],
        ["presence: 0 ghosts", "history: 0 missed, 0 out of order", "history: 0 acknowledged lost"]
    );
}

/// Over NATS, the scenario also kills and restarts the server while messages are in flight.
#[cfg(feature = "nats")]
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_over_nats() {
    if !crate::server::nats::is_installed("the check over NATS") {
        return;
    }
    let placement = Placement::Nats { url: None };
    let plan = Plan {
        messages: 600,
        rooms: 20,
        clients_per_node: 3,
        rooms_per_client: 6,
        placement,
        ..Plan::default()
    };
    let report = scenario::run(&plan).await.unwrap();
    assert!(report.passed(), "{report}");
    assert_eq!(report.sent, 600);
}

async fn next_frame(stream: &mut client::Stream) -> Frame {
    loop {
        let frame = tokio::time::timeout(Duration::from_secs(30), stream.next()).await;
        match frame.unwrap().unwrap().unwrap() {
            Frame::Ping(_) => {}
            frame => return frame,
        }
    }
}

/// Connects a binary client to the first node, and joins room 0.
async fn binary_client(cluster: &Cluster) -> (client::Sink, client::Stream) {
    let (mut sink, mut stream) = client::connect(cluster.addresses()[0].1).await.unwrap();
    let mut join = BytesMut::new();
    BinaryItem::Join { user: 1, room: 0 }.write(&mut join);
    client::send(&mut sink, join.freeze()).await.unwrap();
    while !next_frame(&mut stream).await.is_binary() {}
    (sink, stream)
}

/// Broadcasts numbered messages of 512 KiB to room 0.
async fn flood(cluster: &Cluster, count: u8) {
    for number in 0..count {
        cluster.first().unwrap().muster.broadcast("room:r0", vec![number; 512 << 10]).await.unwrap();
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_client_that_stops_reading_is_timed_out() {
    let cluster = Cluster::start(1, Ports::Any).await.unwrap();
    let _client = binary_client(&cluster).await;
    // More than the socket's buffers hold, and less than the inbox.
    flood(&cluster, 30).await;
    tokio::time::pause();
    for members in [1, 0] {
        tokio::time::sleep(SEND_TIMEOUT * 3 / 4).await;
        assert_eq!(cluster.first().unwrap().muster.local_member_count("room:r0"), members);
    }
}

/// Connects a client to the first node, and lists `user` in the lobby.
async fn visible_client(cluster: &Cluster, user: &str) -> (client::Sink, client::Stream) {
    let (mut sink, mut stream) = client::connect(cluster.addresses()[0].1).await.unwrap();
    let join = serde_json::json!({ "do": "join", "re": 1, "user": user, "name": user, "room": "lobby" });
    client::send(&mut sink, join.to_string()).await.unwrap();
    while !next_frame(&mut stream).await.to_text().unwrap().contains(r#"{"is":"ok","re":1}"#) {}
    (sink, stream)
}

#[tokio::test]
async fn a_vanished_client_leaves_within_a_minute_and_a_quiet_one_stays() {
    let cluster = Cluster::start(1, Ports::Any).await.unwrap();
    let _vanished = visible_client(&cluster, "vanished").await;
    let (_sink, mut quiet) = visible_client(&cluster, "quiet").await;
    // Reading answers the pings, as a browser does for a background tab.
    tokio::spawn(async move { while let Some(Ok(_)) = quiet.next().await {} });
    let presence = cluster.first().unwrap().muster.presence("room:lobby");
    tokio::time::pause();
    for (secs, expected) in [(25, &["quiet", "vanished"][..]), (25, &["quiet"]), (120, &["quiet"])] {
        tokio::time::sleep(Duration::from_secs(secs)).await;
        assert_eq!(presence.list().await.unwrap().keys(), expected);
    }
}

// Catches: a client that is closed while the pings wait behind its messages in the socket's buffers.
#[tokio::test]
async fn a_slow_client_stays_connected() {
    const MESSAGES: usize = 12;
    let cluster = Cluster::start(1, Ports::Any).await.unwrap();
    let muster = &cluster.first().unwrap().muster;
    let (_sink, mut stream) = binary_client(&cluster).await;
    for _ in 0..MESSAGES {
        muster.broadcast("room:r0", vec![0; 16 << 10]).await.unwrap();
        // One frame for each message.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    tokio::time::pause();
    for _ in 0..MESSAGES {
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert!(next_frame(&mut stream).await.is_binary());
    }
    assert_eq!(muster.local_member_count("room:r0"), 1);
}

#[tokio::test]
async fn an_overflow_closes_the_socket_without_a_hole() {
    let cluster = Cluster::start(1, Ports::Any).await.unwrap();
    let (_sink, mut stream) = binary_client(&cluster).await;
    flood(&cluster, 120).await;
    for number in 0.. {
        match BinaryItem::read(&mut next_frame(&mut stream).await.into_data()).unwrap() {
            BinaryItem::Deliver { payload, .. } => assert_eq!(payload[0], number),
            last => {
                assert_eq!(last, BinaryItem::Failed { room: 0, why: "gap: messages are missing".into() });
                break;
            }
        }
    }
    assert!(
        matches!(next_frame(&mut stream).await, Frame::Close(Some(close)) if close.code == CloseCode::Again)
    );
}

#[tokio::test]
async fn quiet_and_binary_users_are_told_of_a_gap() {
    let cluster = Cluster::start(2, Ports::Any).await.unwrap();
    let (mut sink, mut stream) = binary_client(&cluster).await;
    client::send(&mut sink, r#"{"do":"join","re":1,"user":"ada","room":"lobby","quiet":true}"#)
        .await
        .unwrap();
    assert_eq!(next_frame(&mut stream).await.into_data(), r#"[{"is":"ok","re":1}]"#);
    cluster.stop_node("n2", Stop::Crash).await.unwrap();
    let mut frames: Vec<Bytes> = Vec::new();
    for _ in 0..2 {
        frames.push(next_frame(&mut stream).await.into_data());
    }
    frames.sort();
    let why = "gap: messages may be missing".into();
    assert_eq!(BinaryItem::read(&mut frames[0]), Ok(BinaryItem::Failed { room: 0, why }));
    assert_eq!(frames[1], r#"[{"is":"gap","room":"lobby","missed":0}]"#);
}

const TRACE: &str = "minute\troom\tevent\tuser\tbytes
0\tr0\tjoin\tr0u0\t0
0\tr1\tjoin\tr1u0\t0
0\tr0\tjoin\tr0u1\t0
0\tr0\tmsg\tr0u0\t12
0\tr1\tmsg\tr1u0\t0
1\tr0\tjoin\tr0u2\t0
1\tr0\tmsg\tr0u2\t300
2\tr0\tleave\tr0u1\t0
2\tr0\tmsg\tr0u0\t5
";

async fn replayed(name: &str, trace: &[u8]) -> Report {
    let path = std::env::temp_dir().join(format!("muster-chat-{name}-{}.tsv", std::process::id()));
    std::fs::write(&path, trace).unwrap();
    let report = replay::run(&path, Cluster::start(3, Ports::Any).await.unwrap()).await;
    std::fs::remove_file(&path).unwrap();
    report.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_synthetic_trace_is_replayed() {
    let mut text = Vec::new();
    trace::write_synthetic(&mut text, 2000).unwrap();
    let report = replayed("synthetic", &text).await;
    assert!(report.passed() && report.lines[0].starts_with("2000 events on 3 nodes"), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_is_replayed_and_counted() {
    let report = replayed("trace", TRACE.as_bytes()).await;
    // 2 + 1 + 3 + 2 deliveries: each message reaches the users in its room, including the sender.
    assert!(report.passed(), "{report}");
    assert_eq!((report.sent, report.total.expected, report.total.delivered), (4, 8, 8));
}

#[test]
fn a_malformed_trace_reports_the_position() {
    let error = |text: &str| trace::parse(text).unwrap_err();
    assert!(error("room\n").contains("the first line"));
    let line = |fields: &str| format!("minute\troom\tevent\tuser\tbytes\n{fields}\n");
    assert!(error(&line("0\tr0\tjoin\tu0")).starts_with("line 2: 4 fields instead of 5"));
    assert!(error(&line("x\tr0\tjoin\tu0\t0")).starts_with("line 2: invalid minute"));
    assert!(error(&line("0\tr0\tkick\tu0\t0")).contains("join, msg or leave"));
    assert!(error(&line("0\tr0\tmsg\tu0\t-1")).contains("bytes"));
}

#[test]
fn options_are_read_and_bad_ones_named() {
    let parse = |line: &str| cli::parse(line.split_whitespace().map(str::to_owned));
    let options = parse("").unwrap();
    assert_eq!((options.nodes, options.ports), (3, Ports::From(8101)));
    assert_eq!(options.task, Task::Serve { replay: None });
    let options = parse("--nodes=5 --port 9000 --replay t.tsv --speed 2.5").unwrap();
    assert_eq!((options.nodes, options.ports), (5, Ports::From(9000)));
    assert_eq!(options.task, Task::Serve { replay: Some(("t.tsv".into(), 2.5)) });
    assert_eq!(parse("--check").unwrap().task, Task::Check);
    assert_eq!(parse("--check --replay t.tsv").unwrap().task, Task::CheckReplay { file: "t.tsv".into() });
    assert_eq!(parse("--print-trace 9").unwrap().task, Task::PrintTrace(9));
    let help = parse("--help").unwrap_err();
    assert_eq!((help.kind(), help.exit_code()), (clap::error::ErrorKind::DisplayHelp, 0));
    for (line, says) in [
        ("--nods 3", "unexpected argument '--nods'"),
        ("--nodes", "a value is required for '--nodes"),
        ("--nodes 0", "0 is not in 1..=16"),
        ("--nodes 17", "17 is not in 1..=16"),
        ("--nodes three", "'three'"),
        ("--nodes 3 --nodes 4", "cannot be used multiple times"),
        ("--port 65536", "1..=65535"),
        ("--check=yes", "unexpected value 'yes'"),
        ("--check --nodes 1", "2 to 16"),
        ("--check --port 8101", "any free ports"),
        ("--print-trace 9 --check", "cannot be used with"),
        ("--speed 2", "--speed requires --replay"),
        ("--replay t.tsv --speed 0", "above 0"),
        ("--check --replay t.tsv --speed 2", "full speed"),
        ("--transport carrier-pigeon", "memory, tcp, nats"),
        ("--nats nats://127.0.0.1", "requires --transport nats"),
        ("--check --processes 3", "requires --check --transport tcp"),
        ("--check --transport tcp --processes 3 --nodes 3", "conflicts with --nodes"),
        ("--check --kill", "requires --processes"),
        ("--check --seed 127.0.0.1:7001", "require --id and --listen"),
        ("chat.tsv", "unexpected argument 'chat.tsv'"),
    ] {
        let error = parse(line).unwrap_err();
        assert!(error.to_string().contains(says), "{line}: {error}");
        assert_eq!(error.exit_code(), 2, "{line}");
    }
}

#[cfg(feature = "tcp")]
#[test]
fn tcp_options_select_one_node_or_several_processes() {
    let parse = |line: &str| cli::parse(line.split_whitespace().map(str::to_owned));
    let options = parse("--check --transport tcp --processes 4 --kill").unwrap();
    assert_eq!((options.nodes, options.placement), (4, Placement::Processes { kill: true }));
    let options =
        parse("--id a --listen h:1 --advertise h:4 --seed h:2 --seed h:3 --tls-dir d --port 9000 --managed")
            .unwrap();
    let Task::Node(node) = options.task else { panic!("{options:?}") };
    assert_eq!((&*node.id, &*node.listen, node.seeds.len()), ("a", "h:1", 2));
    assert_eq!(node.advertise.as_deref(), Some("h:4"));
    assert_eq!((node.credentials.tls_dir, options.ports), (Some("d".into()), Ports::Exact(9000)));
    for line in
        ["--id a", "--listen h:1", "--id a --listen h:1 --check", "--id a --listen h:1 --transport memory"]
    {
        assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
    }
}
