//! TCP meshes without relays: concurrent starts, write coalescing, lane priority and shutdown.

use std::sync::Arc;

use muster_router::Peer;
use muster_router::testing::conformance::{Recorder, Seen};
use muster_router::transport::tcp::{DiscoveryOptions, TcpStats, TcpTransport};
use muster_router::transport::{Frame, Lane, Transport};

use crate::support::*;

/// Starts one node, then the others concurrently with the first as their seed.
async fn start(count: usize) -> Vec<(Arc<TcpTransport>, Arc<Recorder>)> {
    let clock = Arc::default();
    let mut nodes: Vec<(Arc<TcpTransport>, Arc<Recorder>)> = Vec::new();
    let mut starting = Vec::new();
    for number in 0..count {
        let mut builder = tolerant_tcp(&format!("n{number:03}"));
        if let Some((first, _)) = nodes.first() {
            builder = builder.seed(first.local_addr().unwrap().to_string());
        }
        // Long enough that a start which waits for a lost message is noticed.
        let discovery = DiscoveryOptions { settle_within: WATCHDOG, ..DiscoveryOptions::default() };
        let builder = builder.discovery(discovery);
        let transport = Arc::new(builder.build().unwrap());
        let recorder = Recorder::new(Arc::clone(&clock), WATCHDOG);
        let inbound = inbound(&recorder, terms("s"));
        let task = {
            let transport = transport.clone();
            tokio::spawn(async move { transport.start(inbound).await.unwrap() })
        };
        if number == 0 {
            task.await.unwrap();
        } else {
            starting.push(task);
        }
        nodes.push((transport, recorder));
    }
    for task in starting {
        task.await.unwrap();
    }
    nodes
}

async fn all_up(nodes: &[(Arc<TcpTransport>, Arc<Recorder>)]) {
    for (_, recorder) in nodes {
        recorder.until("everyone up", |log| log.up.len() == nodes.len() - 1).await.unwrap();
    }
}

fn sum(nodes: &[(Arc<TcpTransport>, Arc<Recorder>)]) -> TcpStats {
    let mut all = TcpStats::default();
    for (transport, _) in nodes {
        let stats = transport.stats();
        all.dialled += stats.dialled;
        all.failed_dials += stats.failed_dials;
        all.connections += stats.connections;
        all.writes += stats.writes;
        all.malformed += stats.malformed + stats.link.malformed + stats.link.unexpected + stats.link.gaps;
    }
    all
}

#[tokio::test]
async fn hazard_16_twenty_nodes_up_at_once_know_each_other_through_one() {
    let nodes = start(20).await;
    all_up(&nodes).await;
    let all = sum(&nodes);
    // There are 190 pairs, and both ends may dial at once. Far more dials would mean a redial loop.
    assert!((190..=3 * 380).contains(&all.dialled), "{all:?}");
    assert_eq!((all.failed_dials, all.malformed), (0, 0), "{all:?}");
    for (transport, _) in &nodes {
        transport.shutdown().await;
    }
    assert_eq!(sum(&nodes).connections, 0);
}

/// The first discovery message on a link must not be lost, or the start would wait for all of `settle_within`
/// instead of a few round trips.
#[tokio::test]
async fn discovery_settles_before_its_timeout() {
    for _ in 0..3 {
        let begun = std::time::Instant::now();
        let nodes = start(4).await;
        all_up(&nodes).await;
        assert!(begun.elapsed() < WATCHDOG / 2, "{:?}", begun.elapsed());
    }
}

fn pair_of(nodes: &[(Arc<TcpTransport>, Arc<Recorder>)]) -> (Arc<TcpTransport>, Peer, Arc<Recorder>) {
    let there = nodes[0].1.with(|log| log.up.values().next().cloned().unwrap());
    (nodes[0].0.clone(), there, nodes[1].1.clone())
}

#[tokio::test]
async fn a_lone_frame_is_written_by_its_sender() {
    let nodes = start(2).await;
    all_up(&nodes).await;
    let (a, to, recorder) = pair_of(&nodes);
    let mut at_once = 0;
    for number in 1..=10 {
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        let before = a.stats().writes;
        a.try_send(&to, Frame::new(Lane::Data, "lone", "")).unwrap();
        // The runtime has one thread, so no task has run since.
        at_once += a.stats().writes - before;
        recorder.until("the frame", |log| log.frames.values().sum::<usize>() == number).await.unwrap();
    }
    // A frame may meet a discovery message, for which the writer task is awake.
    assert!(at_once >= 5, "{at_once} of 10 frames were written at once");
}

#[tokio::test]
async fn many_frames_are_coalesced_into_few_writes() {
    let nodes = start(2).await;
    all_up(&nodes).await;
    let (a, to, recorder) = pair_of(&nodes);
    let before = a.stats().writes;
    for number in 0..1000_u64 {
        let head = number.to_le_bytes().to_vec();
        a.try_send(&to, Frame::new(Lane::Data, head, vec![0; 100])).unwrap();
    }
    recorder.until("all frames", |log| log.frames.values().sum::<usize>() == 1000).await.unwrap();
    // The count includes pings and discovery messages.
    let writes = a.stats().writes - before;
    assert!(writes < 100, "{writes} writes for 1000 frames");
}

#[tokio::test]
async fn control_passes_a_large_frame_that_is_being_written() {
    let nodes = start(2).await;
    all_up(&nodes).await;
    let (a, to, recorder) = pair_of(&nodes);
    let before = a.stats().bytes_out;
    a.try_send(&to, Frame::new(Lane::Bulk, "large", vec![7; 48 << 20])).unwrap();
    while a.stats().bytes_out < before + (128 << 10) {
        tokio::task::yield_now().await;
    }
    a.try_send(&to, Frame::new(Lane::Control, "urgent", "")).unwrap();
    recorder.until("both frames", |log| log.frames.values().sum::<usize>() == 2).await.unwrap();
    let lanes: Vec<Lane> = recorder.with(|log| {
        let frames = log.events.iter().filter_map(|(_, seen)| match seen {
            Seen::Frame(_, frame) => Some((frame.lane, frame.len())),
            _ => None,
        });
        assert_eq!(frames.clone().map(|(_, len)| len).sum::<usize>(), (48 << 20) + 11);
        frames.map(|(lane, _)| lane).collect()
    });
    assert_eq!(lanes, [Lane::Control, Lane::Bulk]);
}

/// Many concurrent senders on one thread would deadlock if a lock were held across an await.
#[tokio::test]
async fn tr_03_thirty_tasks_on_one_thread() {
    let nodes = start(2).await;
    all_up(&nodes).await;
    let (a, to, recorder) = pair_of(&nodes);
    let mut tasks = Vec::new();
    for _ in 0..30 {
        let (a, to) = (a.clone(), to.clone());
        tasks.push(tokio::spawn(async move {
            for _ in 0..100 {
                a.send(&to, Frame::new(Lane::Data, "head", vec![0; 1000])).await.unwrap();
                let _ = (a.stats(), a.local_addr(), a.members());
                tokio::task::yield_now().await;
            }
        }));
    }
    for task in tasks {
        tokio::time::timeout(WATCHDOG, task).await.unwrap().unwrap();
    }
    recorder.until("all frames", |log| log.frames.values().sum::<usize>() == 3000).await.unwrap();
}

/// Dropping the last handle ends the tasks and frees the address.
#[tokio::test]
async fn a_transport_that_is_dropped_says_goodbye() {
    let mut nodes = start(2).await;
    all_up(&nodes).await;
    let (gone, recorder) = nodes.remove(0);
    let address = gone.local_addr().unwrap();
    drop((gone, recorder));
    nodes[0].1.until("the other down", |log| log.downs.len() == 1).await.unwrap();
    let bind = async {
        while tokio::net::TcpListener::bind(address).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WATCHDOG, bind).await.unwrap();
}

#[tokio::test]
async fn an_address_that_is_taken_fails_the_start_and_nothing_runs() {
    let taken = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let transport = TcpTransport::builder("a").listen(address.as_str()).build().unwrap();
    let recorder = Recorder::new(Arc::default(), WATCHDOG);
    let error = transport.start(inbound(&recorder, terms("s"))).await.unwrap_err().to_string();
    assert!(error.contains(&address), "{error}");
    drop(taken);
    transport.start(inbound(&recorder, terms("s"))).await.unwrap();
    transport.shutdown().await;
}
