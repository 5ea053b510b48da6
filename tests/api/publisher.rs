//! A publisher waits only for capacity, and its flush gives the guarantee of a broadcast.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use muster_router::transport::Lane;
use muster_router::transport::memory::Network;
use muster_router::{BroadcastError, BroadcastOptions, Delivery, Group, Muster};
use tokio::time::timeout;

use crate::support::*;

/// Shorter than the time after which a link is suspect.
const BRIEFLY: Duration = Duration::from_millis(100);

/// Returns a node whose lanes can be blocked, and its peer "b".
async fn gated_pair() -> ([Muster; 2], LaneGates) {
    let network = Network::new();
    let (transport, gates) = GatedTransport::new(&network, "a");
    let b = start(&network, "b").await;
    let a = Muster::builder(b.scope()).transport(transport).start().await.unwrap();
    let all = [a, b];
    settle(&all).await;
    (all, gates)
}

// Catches: a loop that starves the readers, broadcasts out of order, and a flush that returns early
#[tokio::test(start_paused = true)]
async fn a_stream_arrives_whole_and_in_order_by_the_end_of_the_flush() {
    const COUNT: usize = 5000;
    let [a, b, c] = cluster(&Network::new(), ["a", "b", "c"]).await;
    let room = Group::from(group_routed_by(&a, "b", "room"));
    let mut readers = Vec::new();
    for node in [&a, &b] {
        let inbox = node.subscribe(room.clone()).await.unwrap();
        readers.push(tokio::spawn(inbox.take(COUNT).map(|it| it.payload().clone()).collect::<Vec<_>>()));
    }
    let counter = Counter::default();
    let _member = c.join(room.clone(), counter.clone()).await.unwrap();
    advance_time(BRIEFLY).await;

    let payloads: Vec<Bytes> = (0..COUNT).map(|n| n.to_string().into()).collect();
    let items = payloads.iter().map(|payload| Ok((room.clone(), payload.clone())));
    stream::iter(items).forward(a.publisher()).await.unwrap();
    assert_eq!(counter.deliveries(), COUNT);
    for reader in readers {
        assert!(timeout(WATCHDOG, reader).await.unwrap().unwrap() == payloads);
    }
}

// Catches: a publish that waits for its receipt, an unbounded window, and a cancelled call that loses its place
#[tokio::test(start_paused = true)]
async fn a_publisher_waits_for_capacity_and_resumes_in_order() {
    let ([a, b], gates) = gated_pair().await;
    let room = group_routed_by(&a, "a", "room");
    let mut inbox = b.subscribe(&room).await.unwrap();
    let mut publisher = a.publisher();
    gates.block("b", Lane::Data);
    let mut accepted = 0;
    while timeout(BRIEFLY, publisher.publish(&room, vec![accepted; 2 << 10])).await.is_ok() {
        accepted += 1;
    }
    assert_eq!(accepted, 29, "the initial window");
    assert!(timeout(BRIEFLY, publisher.flush()).await.is_err());
    gates.unblock("b", Lane::Data);
    // The cancelled call has kept its place.
    publisher.publish(&room, vec![accepted + 1]).await.unwrap();
    assert_eq!(publisher.flush().await.unwrap().skipped, []);
    let firsts: Vec<u8> = std::iter::from_fn(|| inbox.try_recv()).map(|it| it.payload()[0]).collect();
    assert_eq!(firsts, (0..=accepted + 1).collect::<Vec<_>>());
}

// Catches: an exclusion that is lost when its broadcast has to queue, or that is applied to a whole batch
#[tokio::test(start_paused = true)]
async fn each_broadcast_keeps_its_own_exclusion() {
    let ([a, b], gates) = gated_pair().await;
    let room = group_routed_by(&a, "b", "room");
    let mut inboxes = Vec::new();
    for node in [&a, &a, &b] {
        inboxes.push(node.subscribe(&room).await.unwrap());
    }
    let mut publisher = a.publisher();
    for n in 0..300 {
        if n == 150 {
            publisher.flush().await.unwrap();
            gates.block("b", Lane::Data);
        }
        let options = BroadcastOptions::default().except(inboxes[n % 3].id().clone());
        let mut call = Box::pin(publisher.publish_with(&room, n.to_string(), options));
        if timeout(BRIEFLY, &mut call).await.is_err() {
            gates.unblock("b", Lane::Data);
            call.await.unwrap();
        }
    }
    publisher.flush().await.unwrap();
    for (own, inbox) in inboxes.iter_mut().enumerate() {
        let expected: Vec<String> = (0..300).filter(|n| n % 3 != own).map(|n| n.to_string()).collect();
        assert_eq!(drain_texts(inbox), expected);
    }
}

// Catches: a flush that hides a node which it did not wait for, or that waits for another caller
#[tokio::test(start_paused = true)]
async fn a_flush_names_skipped_nodes_once() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let room = group_routed_by(&a, "a", "room");
    let _inbox = b.subscribe(&room).await.unwrap();
    let (mut publisher, mut other) = (a.publisher(), a.publisher());
    network.freeze("b");
    publisher.publish(&room, "x").await.unwrap();
    assert!(other.flush().now_or_never().is_some());
    assert_eq!(publisher.flush().await.unwrap().skipped, [node_id("b")]);
    assert_eq!(publisher.flush().await.unwrap().skipped, []);
}

// Catches: a flush that waits for ever for a broadcast that was refused, has no receipt or was interrupted
#[tokio::test(start_paused = true)]
async fn errors_do_not_leave_a_flush_waiting() {
    let ([a, b], gates) = gated_pair().await;
    let room = group_routed_by(&a, "a", "room");
    let _inbox = b.subscribe(&room).await.unwrap();
    let mut publisher = a.publisher();
    assert!(matches!(publisher.publish("", "x").await, Err(BroadcastError::Name(_))));
    let options = BroadcastOptions::default().delivery(Delivery::AtMostOnce);
    publisher.publish_with(&room, "x", options).await.unwrap();
    assert!(publisher.flush().now_or_never().is_some_and(|flushed| flushed.is_ok()));

    gates.block("b", Lane::Data);
    publisher.publish(&room, "x").await.unwrap();
    let (flushed, _) = tokio::join!(publisher.flush(), a.shutdown());
    assert_eq!(flushed, Err(BroadcastError::Interrupted));
    assert_eq!(publisher.publish(&room, "x").await, Err(BroadcastError::Stopped));
}

// Catches: a batch that gives a broadcast its neighbour's headers or exclusion, also after a router has split it
#[tokio::test(start_paused = true)]
async fn batched_broadcasts_keep_their_own_headers_and_exclusions() {
    const COUNT: usize = 3000;
    let [a, b, c] = cluster(&Network::new(), ["a", "b", "c"]).await;
    let rooms = ["shared", "small"].map(|prefix| group_routed_by(&a, "b", prefix));
    let holders = [(&b, 0), (&c, 0), (&c, 0), (&b, 1)];
    let mut inboxes = Vec::new();
    for (node, room) in holders {
        inboxes.push(node.subscribe(&rooms[room]).await.unwrap());
    }
    let excluded = inboxes[1].id().clone();
    let options = |n: usize| {
        let headers = (0..n % 3).map(|index| (["", "trace"][index], n.to_string()));
        let options = BroadcastOptions::default().headers(headers);
        if n.is_multiple_of(5) { options.except(excluded.clone()) } else { options }
    };
    let room_of = |n: usize| usize::from(n.is_multiple_of(7));
    let readers = inboxes.into_iter().enumerate().map(|(index, inbox)| {
        let due =
            (0..COUNT).filter(|n| room_of(*n) == holders[index].1 && !(index == 1 && n.is_multiple_of(5)));
        let due: Vec<_> = due.map(|n| (Bytes::from(n.to_string()), options(n).headers)).collect();
        let received = inbox.take(due.len()).map(|it| (it.payload().clone(), it.headers().to_vec()));
        (due, tokio::spawn(received.collect::<Vec<_>>()))
    });
    let readers: Vec<_> = readers.collect();
    advance_time(BRIEFLY).await;

    let (mut publisher, frames_before) = (a.publisher(), b.summary().counters.frames_in);
    for n in 0..COUNT {
        publisher.publish_with(&rooms[room_of(n)], n.to_string(), options(n)).await.unwrap();
    }
    publisher.flush().await.unwrap();
    for (due, reader) in readers {
        assert!(timeout(WATCHDOG, reader).await.unwrap().unwrap() == due);
    }
    let frames = b.summary().counters.frames_in - frames_before;
    assert!(frames < COUNT as u64 / 10, "{frames} frames");
}
