//! Presence behind a transport that counts and alters frames: its cost, and unusual peers.

use std::sync::Arc;

use async_trait::async_trait;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::MemoryTransport;
use muster_router::transport::{Frame, Inbound, Problem, SendError, Transport, TransportError};
use muster_router::{NodeId, Peer};
use parking_lot::Mutex;

use super::*;
use crate::support::{scaled, settle};

/// The destination and body length of every presence request, and each node's handle for reports.
#[derive(Clone, Default)]
struct Traffic(Arc<Mutex<Vec<(String, usize)>>>, Arc<Mutex<Vec<Inbound>>>);

impl Traffic {
    fn bytes_to(&self, node: &str) -> usize {
        self.0.lock().iter().filter(|(to, _)| to == node).map(|(_, bytes)| bytes).sum()
    }

    fn take(&self) -> Vec<(String, usize)> {
        std::mem::take(&mut self.0.lock())
    }
}

/// Records presence requests. A node named "without" reports the capabilities of a build without presence, and one
/// named "garbling" truncates its first request.
struct Tap(MemoryTransport, Traffic);

impl Tap {
    fn inspect(&self, to: &Peer, mut frame: Frame) -> Frame {
        match frame.head[..] {
            [1, 0, 2, 0, .., 10] => {
                if self.node().as_str() == "garbling" && self.1.bytes_to(to.node.as_str()) == 0 {
                    frame.body.truncate(1);
                }
                self.1.0.lock().push((to.node.to_string(), frame.body.len()));
            }
            [1, 0, 2, 1, ..]
                if self.node().as_str() == "without" && frame.body.starts_with(&[0xbf, 0xde]) =>
            {
                let mut capabilities = frame.body.to_vec();
                capabilities[1] &= !0x40;
                frame.body = capabilities.into();
            }
            _ => {}
        }
        frame
    }
}

#[async_trait]
impl Transport for Tap {
    fn node(&self) -> &NodeId {
        self.0.node()
    }

    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        self.1.1.lock().push(inbound.clone());
        self.0.start(inbound).await
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.0.send(to, self.inspect(to, frame)).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.0.try_send(to, self.inspect(to, frame))
    }

    fn max_frame(&self) -> usize {
        self.0.max_frame()
    }

    async fn shutdown(&self) {
        self.0.shutdown().await;
    }
}

async fn start_tapped(network: &Network, name: &str, traffic: &Traffic) -> Muster {
    let transport = Tap(network.node(name), traffic.clone());
    Muster::builder("rooms").transport(transport).max_payload_len(64).start().await.unwrap()
}

async fn tapped<const N: usize>(network: &Network, names: [&str; N]) -> ([Muster; N], Traffic) {
    let (mut nodes, traffic) = (Vec::new(), Traffic::default());
    for name in names {
        nodes.push(start_tapped(network, name, &traffic).await);
    }
    settle(&nodes).await;
    advance_time(MOMENT).await;
    (nodes.try_into().unwrap(), traffic)
}

// Catches: a task or a frame in a cluster that does not use presence, and periodic traffic in one that does.
#[tokio::test(start_paused = true)]
async fn presence_is_silent_when_unused_or_idle() {
    let ([a, b], traffic) = tapped(&Network::new(), ["a", "b"]).await;
    advance_time(WATCHDOG).await;
    assert_eq!(traffic.take(), []);
    let tasks = a.summary().tasks;
    let _guards = (a.track("room", "ada", "").await.unwrap(), Roster::of(&b, "room").await);
    advance_time(MOMENT).await;
    assert_eq!(a.summary().tasks, tasks + 3, "two senders and the timer start on first use");
    assert_ne!(traffic.take(), []);
    advance_time(WATCHDOG).await;
    assert_eq!(traffic.take(), []);
}

// Catches: full lists instead of diffs, a copy per local watcher, and traffic to nodes that do not watch.
#[tokio::test(start_paused = true)]
async fn ten_thousand_joins_cost_linear_bytes_per_watching_node() {
    const JOINS: usize = 10_000;
    let ([a, b, c, _idle], traffic) = tapped(&Network::new(), ["a", "one", "many", "idle"]).await;
    let mut rosters = vec![Roster::of(&b, "room").await];
    for _ in 0..3 {
        rosters.push(Roster::of(&c, "room").await);
    }
    traffic.take();
    let mut guards = Vec::new();
    for _ in 0..100 {
        guards.extend(track_many(&a, "room", JOINS / 100, b"metadata").await);
        advance_time(Duration::from_millis(1)).await;
        rosters.iter_mut().for_each(|roster| _ = roster.catch_up());
    }
    assert!(rosters.iter().all(|roster| (roster.entries.len(), roster.snapshots) == (JOINS, 1)));
    // A key and its metadata take 18 bytes.
    for node in ["one", "many"] {
        assert!((18 * JOINS..25 * JOINS).contains(&traffic.bytes_to(node)), "{}", traffic.bytes_to(node));
    }
    assert!(traffic.bytes_to("idle") < 100);
    assert!(traffic.take().len() < 250, "the joins of a burst share a frame");

    (0..1_000).for_each(|update| guards[0].update(update.to_string()).unwrap());
    advance_time(MOMENT).await;
    assert!(traffic.bytes_to("one") < 100, "updates of one entry coalesce");
    drop(rosters);
    advance_time(MOMENT).await;
    traffic.take();
    guards.truncate(1);
    advance_time(MOMENT).await;
    assert_eq!(traffic.take(), [], "no node watches any more");
}

// Catches: watches or entries that are announced to every node, in a steady cluster or when a node joins.
#[tokio::test(start_paused = true)]
async fn the_cost_of_a_small_room_does_not_grow_with_the_cluster() {
    const ROOMS: usize = 200;
    let network = Network::new();
    let (nodes, traffic) = tapped(&network, ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"]).await;
    nodes[0].presence("first use").list().await.unwrap();
    advance_time(MOMENT).await;
    traffic.take();
    let mut guards = Vec::new();
    for room in 0..ROOMS {
        let (owner, watcher, room) = (&nodes[room % 10], &nodes[(room + 1) % 10], format!("room{room}"));
        guards.push((owner.track(&room, "ada", "").await.unwrap(), Roster::of(watcher, &room).await));
    }
    let frames = traffic.take().len();
    assert!(frames <= 5 * ROOMS, "{frames} frames");

    let _joined = start_tapped(&network, "k", &traffic).await;
    advance_time(Duration::from_secs(10)).await;
    let bytes: usize = traffic.take().iter().map(|(_, bytes)| bytes).sum();
    assert!(bytes < 25 * ROOMS, "{bytes} bytes: only an eleventh of the rooms change their directory");
}

// Catches: a look-up or a count that transfers the group, or that asks every node.
#[tokio::test(start_paused = true)]
async fn a_lookup_and_a_count_of_a_large_group_move_few_bytes() {
    let ([a, b, c, _d, _e, _f], traffic) = tapped(&Network::new(), ["a", "b", "c", "d", "e", "f"]).await;
    let _guards =
        (track_many(&a, "room", 10_000, &[1; 60]).await, track_many(&b, "room", 10_000, &[2; 60]).await);
    advance_time(MOMENT).await;
    traffic.take();
    let room = c.presence("room");
    assert_eq!(room.count_entries().await.unwrap().entries, 20_000);
    assert_eq!(room.get("user000007").await.unwrap().entries.len(), 2);
    assert_eq!(room.get("nobody").await.unwrap().entries, []);
    advance_time(MOMENT).await;
    let sent = traffic.take();
    let bytes: usize = sent.iter().map(|(_, bytes)| bytes).sum();
    println!("three queries: {bytes} B in {} requests", sent.len());
    assert!(bytes < 1_000 && sent.len() <= 3 * 6, "{sent:?}");
}

// Catches: a reply that exceeds the frame limit, or of which only the first page is used.
#[tokio::test(start_paused = true)]
async fn a_lookup_of_a_key_with_many_entries_spans_frames() {
    let link = LinkConfig { max_frame: (64 << 10) + 1024 + 64, ..LinkConfig::default() };
    let ([a, b], _) = tapped(&Network::builder().link(link).build(), ["a", "b"]).await;
    let tracks = (0..20).map(|_| a.track("room", "ada", [1; MAX_META_LEN]));
    let _guards = futures_util::future::try_join_all(tracks).await.unwrap();
    let found = b.presence("room").get("ada").await.unwrap();
    assert_eq!((found.entries.len(), found.missing.len()), (20, 0));
}

// Catches: a snapshot in one frame, and a large room that delays small rooms or broadcasts on its link.
#[tokio::test(start_paused = true)]
async fn a_large_snapshot_spans_frames_and_stalls_nothing() {
    // The smallest frame limit that a scope with these options accepts.
    let link = LinkConfig { max_frame: (64 << 10) + 1024 + 64, ..LinkConfig::default() };
    let network = Network::builder().link(link).build();
    let ([a, b], _) = tapped(&network, ["a", "b"]).await;
    let mut guards = track_many(&a, "large", scaled(100_000), &[1; 40]).await;
    guards.extend(track_many(&a, "large", 20, &[2; MAX_META_LEN]).await);
    let (_ada, _inbox) = (a.track("small", "ada", "").await.unwrap(), b.subscribe("small").await.unwrap());
    network.rule("*", "*", Fault::Delay(Duration::from_millis(2)..Duration::from_millis(3)));
    let large = b.presence("large");
    let large = tokio::spawn(async move { large.list().await.unwrap() });
    advance_time(Duration::from_millis(20)).await;
    assert_eq!(b.presence("small").list().await.unwrap().keys(), ["ada"]);
    a.broadcast("small", "hello").await.unwrap();
    assert!(!large.is_finished());
    let large = large.await.unwrap();
    assert_eq!((large.entries.len(), large.missing.len()), (guards.len(), 0));
}

// Catches: a timeout that cuts off a transfer that is making progress.
#[tokio::test(start_paused = true)]
async fn a_transfer_may_take_longer_than_the_timeout() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let _guards = track_many(&a, "room", 200, &[1; MAX_META_LEN]).await;
    network.rule("*", "*", Fault::Delay(MOMENT * 2..MOMENT * 3));
    let began = tokio::time::Instant::now();
    let count = b.presence("room").count().await.unwrap();
    assert_eq!((count.entries, count.missing.len()), (200, 0));
    assert!(began.elapsed() > Duration::from_secs(6));
}

// Catches: a malformed batch that is acknowledged, or a declined one that is not sent again.
#[tokio::test(start_paused = true)]
async fn a_malformed_batch_is_counted_and_sent_again() {
    let ([a, garbling], _) = tapped(&Network::new(), ["a", "garbling"]).await;
    let _ada = a.track("room", "ada", "").await.unwrap();
    let _bob = garbling.track("room", "bob", "").await.unwrap();
    assert_eq!(a.presence("room").list().await.unwrap().keys(), ["ada", "bob"]);
    assert_eq!(a.summary().counters.frames_ignored, 1);
}

// Catches: a superseded node that keeps its watchers waiting or its entries alive, or blocks its peers'
// calls.
#[tokio::test(start_paused = true)]
async fn a_superseded_node_ends_its_watchers_and_loses_its_entries() {
    let ([a, b], traffic) = tapped(&Network::new(), ["a", "b"]).await;
    let ada = a.track("room", "ada", "").await.unwrap();
    let (mut own, mut roster) = (Roster::of(&a, "room").await, Roster::of(&b, "room").await);
    let waiting = tokio::spawn(async move { next(&mut own.watcher).await });
    advance_time(MOMENT).await;
    let by = Peer::new(a.node().clone(), a.peer().incarnation.next());
    let inbound = traffic.1.lock()[0].clone();
    inbound.problem(Some(Problem::NameTaken { by }));
    assert_eq!(waiting.await.unwrap(), "None");
    assert_eq!(ada.update("x"), Err(PresenceError::Superseded));
    assert_eq!(a.track("room", "ada", "").await.unwrap_err(), PresenceError::Superseded);
    advance_time(MOMENT).await;
    assert!(roster.keys().is_empty());
    for room in 0..12 {
        drop(b.track(format!("room{room}"), "bob", "").await.unwrap());
    }
}

// Catches: a peer without presence that is sent a batch, chosen as a directory or named as missing.
#[tokio::test(start_paused = true)]
async fn a_peer_without_presence_is_left_out() {
    let (network, traffic) = (Network::new(), Traffic::default());
    let a = start_tapped(&network, "a", &traffic).await;
    let b = start_tapped(&network, "b", &traffic).await;
    let mut rooms = Vec::new();
    let mut without = None;
    for room in 0..20 {
        if room == 10 {
            without = Some(start_tapped(&network, "without", &traffic).await);
        }
        let room = format!("room{room}");
        let roster = Roster::of(&b, &room).await;
        rooms.push((a.track(&room, "ada", "").await.unwrap(), roster));
    }
    settle(&[a.clone(), b.clone(), without.unwrap()]).await;
    for (ada, roster) in &mut rooms {
        let list = b.presence(ada.group().clone()).list().await.unwrap();
        assert_eq!((list.keys(), list.missing.len()), (vec!["ada"], 0));
        assert_eq!(roster.keys(), ["ada"]);
        assert_eq!(roster.leaves, 0);
    }
    assert_eq!(traffic.bytes_to("without"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_list_of_a_room_that_is_watched_and_on_all_nodes_takes_one_round_trip() {
    const LATENCY: Duration = Duration::from_millis(50);
    let network = Network::new();
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    for other in ["b", "c"] {
        network.delay("a", other, LATENCY..LATENCY + Duration::from_millis(1));
        network.delay(other, "a", LATENCY..LATENCY + Duration::from_millis(1));
    }
    // Each node is the directory of some of these.
    for room in (0..12).map(|room| format!("room {room}")) {
        let mut entries = Vec::new();
        for node in &nodes {
            entries.push(node.track(&room, "ada", "").await.unwrap());
        }
        let _watcher = nodes[0].presence(&room).watch().await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let start = tokio::time::Instant::now();
        assert_eq!(nodes[0].presence(&room).list().await.unwrap().entries.len(), 3);
        assert!(start.elapsed() < 3 * LATENCY, "{room}: {:?}", start.elapsed());
    }
}
