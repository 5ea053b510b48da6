//! A slow reader delays no other member, and a reader that keeps up loses nothing to a burst.

use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use muster_router::transport::memory::Network;
use muster_router::*;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::support::latency::{Load, slowest_delivery, stalling_readers};
use crate::support::*;

// Catches: a pause of the group for each reader and each stall, which puts a healthy member seconds behind
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn readers_that_stall_delay_no_other_member() {
    for (readers, as_stream, per_second) in [(4, true, 4000), (24, false, 8000)] {
        let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
        let _readers = stalling_readers(&b, "room", readers, as_stream).await;
        let load = Load { per_second, bytes: 100, lasts: Duration::from_secs(2) };
        let slowest = slowest_delivery((&a, &b), "room", load, || {}).await;
        // The schedule is rounded to the timer's milliseconds.
        assert!(slowest <= Duration::from_millis(1), "{readers} readers: {slowest:?}");
        assert!(b.summary().counters.dropped > 0, "no mailbox was full");
    }
}

// Catches: a wait for a reader on another thread; a burst buffer that is never given up
#[tokio::test(start_paused = true)]
async fn a_reader_on_another_thread_has_time_to_return_while_the_group_goes_on() {
    for (away, kept) in [(Duration::from_millis(200), 5000), (Duration::from_millis(600), 1024)] {
        let [a] = cluster(&Network::new(), ["a"]).await;
        let mut inbox = a.subscribe("room").await.unwrap();
        let wait = || inbox.poll_next_unpin(&mut Context::from_waker(Waker::noop())).is_pending();
        assert!(std::thread::scope(|scope| scope.spawn(wait).join().unwrap()));
        let start = Instant::now();
        for _ in 0..5000 {
            a.broadcast("room", "x").await.unwrap();
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
        tokio::time::sleep(away).await;
        assert_eq!((drain_texts(&mut inbox).len() as u64, inbox.missed()), (kept, 5000 - kept));
        assert_eq!(a.summary().counters.dropped, 5000 - kept);
    }
}

// Catches: a mailbox that is never read and hides its overflow in a burst buffer
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unread_mailbox_has_overflowed_when_the_sender_looks() {
    let a = start(&tolerant_network(), "a").await;
    let inbox = a.subscribe("room").await.unwrap();
    for _ in 0..1100 {
        a.broadcast("room", "x").await.unwrap();
    }
    assert_eq!((inbox.missed(), inbox.len()), (76, 1024));
}

// Catches: a reader that yields to the scheduler now and then, as Tokio's own channels make it, and counts as slow
#[tokio::test(start_paused = true)]
async fn a_reader_that_forwards_to_a_channel_loses_nothing_to_a_burst() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let (mut inbox, (sender, receiver)) =
        (a.subscribe("room").await.unwrap(), tokio::sync::mpsc::channel(1 << 15));
    tokio::spawn(async move {
        while let Some(message) = inbox.recv().await {
            sender.send(message).await.unwrap();
        }
    });
    let mut publisher = a.publisher();
    for _ in 0..20_000 {
        publisher.publish("room", "x").await.unwrap();
    }
    advance_time(Duration::from_millis(1)).await;
    assert_eq!(receiver.len(), 20_000);
}

// Catches: treating a reader whose task has not run yet as stopped.
#[tokio::test(start_paused = true)]
async fn a_reader_that_was_just_spawned_loses_nothing_to_a_burst() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let mut inbox = a.subscribe("room").await.unwrap();
    let reader = tokio::spawn(async move {
        while inbox.recv().await.is_some_and(|message| message.payload() != "last") {}
        inbox.missed()
    });
    for _ in 0..5000 {
        while a.try_broadcast("room", "x").is_err() {
            tokio::task::yield_now().await;
        }
    }
    a.broadcast("room", "last").await.unwrap();
    assert_eq!(reader.await.unwrap(), 0);
}

/// Starts a reader that counts messages up to one with the payload "end", and waits until it is idle.
async fn counting_reader(muster: &Muster) -> JoinHandle<(usize, u64)> {
    let mut inbox = muster.subscribe("g").await.unwrap();
    let (idle, is_idle) = tokio::sync::oneshot::channel();
    let reader = tokio::spawn(async move {
        let mut count = 0;
        let mut first = Box::pin(inbox.recv());
        assert!(futures_util::poll!(&mut first).is_pending());
        idle.send(()).unwrap();
        let mut next = first.await;
        while next.unwrap().payload() != "end" {
            count += 1;
            next = inbox.recv().await;
        }
        (count, inbox.missed())
    });
    is_idle.await.unwrap();
    reader
}

// Catches: a burst that overflows the mailbox of a reader that has not been scheduled yet.
#[tokio::test(start_paused = true)]
async fn readers_that_keep_up_lose_nothing_to_a_burst() {
    for local_reader in [true, false] {
        let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
        let mut readers = vec![counting_reader(&b).await, counting_reader(&b).await];
        if local_reader {
            readers.push(counting_reader(&a).await);
        }
        let (start, mut accepted) = (Instant::now(), 0);
        for _ in 0..3 {
            // This loop never yields.
            accepted += (0..5000).filter(|_| a.try_broadcast("g", "x").is_ok()).count();
            tokio::task::yield_now().await;
        }
        assert!(accepted > 1024, "{accepted}");
        a.broadcast("g", "end").await.unwrap();
        for reader in readers {
            assert_eq!(tokio::time::timeout(WATCHDOG, reader).await.unwrap().unwrap(), (accepted, 0));
        }
        assert_eq!(start.elapsed(), Duration::ZERO, "the deliveries must wait for no timer");
        let counters = a.summary().counters;
        assert_eq!(counters.targeted + counters.flooded, accepted as u64 + 1);
    }
}

// Catches: a reader that is given up because the sender itself kept it from running.
#[tokio::test(start_paused = true)]
async fn a_reader_is_not_given_up_before_it_could_run() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let reader = counting_reader(&a).await;
    a.try_broadcast("g", "x").unwrap();
    // Polled once, this moves the clock without letting other tasks run.
    let _ = futures_util::poll!(Box::pin(tokio::time::advance(Duration::from_secs(2))));
    let accepted = 1 + (0..5000).filter(|_| a.try_broadcast("g", "x").is_ok()).count();
    a.broadcast("g", "end").await.unwrap();
    assert_eq!(tokio::time::timeout(WATCHDOG, reader).await.unwrap().unwrap(), (accepted, 0));
}

// Catches: a wait for a reader that has stopped, or one wait for each message.
#[tokio::test(start_paused = true)]
async fn a_stopped_reader_loses_messages_and_is_told() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let (mut never_read, mut stopped) = (a.subscribe("g").await.unwrap(), a.subscribe("g").await.unwrap());
    assert!(tokio::time::timeout(Duration::from_millis(1), stopped.recv()).await.is_err());
    a.broadcast("g", "x").await.unwrap();
    advance_time(Duration::from_millis(50)).await;
    let start = Instant::now();
    for _ in 0..2999 {
        a.broadcast("g", "x").await.unwrap();
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    for inbox in [&mut never_read, &mut stopped] {
        let last = std::iter::from_fn(|| inbox.try_recv_or_gap()).nth(1024);
        let Some(Received::Gap(gap)) = last else { panic!("{last:?}") };
        assert_eq!((gap.cause(), gap.missed()), (GapCause::Overflow, 1976));
    }
    assert_eq!(a.summary().counters.dropped, 2 * 1976);
}

// Catches: a slow reader that throttles its group to its own pace.
#[tokio::test(start_paused = true)]
async fn a_slow_reader_does_not_delay_a_burst() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    for capacity in [1, 1024] {
        let mut inbox = a.subscribe_with("g", MailboxOptions::default().capacity(capacity)).await.unwrap();
        let reader = tokio::spawn(async move {
            while inbox.recv().await.is_some() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        tokio::task::yield_now().await;
        let start = Instant::now();
        for _ in 0..3000 {
            a.broadcast("g", "x").await.unwrap();
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
        reader.abort();
    }
}

// Catches: a default mailbox that is bounded only by its number of messages, or by its own 16 MiB.
#[tokio::test(start_paused = true)]
async fn an_unread_default_mailbox_is_bounded_in_bytes_by_the_shared_allowance() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let (inbox, payload) = (a.subscribe("g").await.unwrap(), Bytes::from(vec![0; 1 << 20]));
    for _ in 0..1024 {
        a.broadcast("g", payload.clone()).await.unwrap();
    }
    assert_eq!((inbox.len(), inbox.missed()), (16 + 128, 880));
}

// Catches: a channel whose drops are invisible to its reader.
#[tokio::test(start_paused = true)]
async fn a_channel_learns_of_its_drops_from_the_next_message() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let _member = a.join("g", sender).await.unwrap();
    for (sent, missed) in [(4, 0), (1, 3), (1, 0)] {
        (0..sent).for_each(|_| a.try_broadcast("g", "x").unwrap());
        let message = receiver.recv().await.unwrap();
        assert_eq!((message.missed(), message.follows_gap()), (missed, missed > 0));
    }
}
