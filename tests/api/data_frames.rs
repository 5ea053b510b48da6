//! A transport that is slow to take data frames, or refuses them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use async_trait::async_trait;
use muster_router::transport::memory::{MemoryTransport, Network};
use muster_router::transport::{Frame, Inbound, Lane, SendError, Transport, TransportError};
use muster_router::{BroadcastOptions, Muster, NodeId, Peer, Received, Subscription};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::support::*;

/// Passes each data frame through `filter` before it is sent.
pub(crate) struct Filtered<F> {
    pub(crate) inner: MemoryTransport,
    pub(crate) filter: F,
}

#[async_trait]
impl<F: Fn(Frame) -> Result<Frame, SendError> + Send + Sync + 'static> Transport for Filtered<F> {
    fn node(&self) -> &NodeId {
        self.inner.node()
    }

    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        self.inner.start(inbound).await
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.inner.send(to, frame).await
    }

    fn try_send(&self, to: &Peer, mut frame: Frame) -> Result<(), SendError> {
        if frame.lane == Lane::Data {
            frame = (self.filter)(frame)?;
        }
        self.inner.try_send(to, frame)
    }

    fn allows_deferred_sends(&self) -> bool {
        self.inner.allows_deferred_sends()
    }

    fn max_frame(&self) -> usize {
        self.inner.max_frame()
    }

    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}

/// Returns a node whose data frames pass `filter` with their count, and a second node with a member of "g".
async fn pair(
    filter: impl Fn(usize, Frame) -> Result<Frame, SendError> + Send + Sync + 'static,
) -> ([Muster; 2], Subscription) {
    let (network, count) = (Network::new(), AtomicUsize::new(0));
    let b = start(&network, "b").await;
    let filter = move |frame| filter(count.fetch_add(1, Ordering::Relaxed), frame);
    let transport = Filtered { inner: network.node("a"), filter };
    let nodes = [Muster::builder(b.scope()).transport(transport).start().await.unwrap(), b];
    settle(&nodes).await;
    let member = nodes[1].subscribe("g").await.unwrap();
    (nodes, member)
}

// Catches: a transport that is called under the relay's lock, which a summary needs too.
#[tokio::test(start_paused = true)]
async fn other_threads_use_the_node_while_the_transport_takes_a_frame() {
    let (origin, (report, reports)) = (Arc::new(Mutex::new(None::<Muster>)), mpsc::channel());
    let slot = origin.clone();
    let ([a, _b], _member) = pair(move |_, frame| {
        let (a, (done, finished)) = (slot.lock().take().unwrap(), mpsc::channel());
        std::thread::spawn(move || done.send(a.summary().broadcasts_open));
        report.send(finished.recv_timeout(WATCHDOG)).unwrap();
        Ok(frame)
    })
    .await;
    *origin.lock() = Some(a.clone());
    a.broadcast("g", "x").await.unwrap();
    assert_eq!(reports.try_recv(), Ok(Ok(1)));
}

// Catches: a refused frame that is lost or overtaken, or that nothing offers again on an idle link.
#[tokio::test(start_paused = true)]
async fn refused_frames_are_sent_again_in_order() {
    let ([a, _b], mut member) = pair(|count, frame| match count % 7 {
        0..3 => Err(SendError::Busy(frame)),
        5 => Err(SendError::NoLink(frame)),
        _ => Ok(frame),
    })
    .await;
    let (mut publisher, payload) = (a.publisher(), |at: usize| vec![at as u8; [9, 300, 9, 9000][at % 4]]);
    for numbers in [0..1, 1..200] {
        for at in numbers.clone() {
            publisher.publish("g", payload(at)).await.unwrap();
        }
        assert!(
            timeout(Duration::from_secs(600), publisher.flush()).await.unwrap().unwrap().skipped.is_empty()
        );
        numbers.for_each(|at| assert_eq!(member.try_recv().unwrap().payload(), &payload(at)));
    }
}

// Catches: a missing frame number, behind which the peer ignores all later frames.
#[tokio::test(start_paused = true)]
async fn a_frame_that_the_transport_calls_too_large_becomes_a_gap() {
    let ([a, _b], mut member) =
        pair(|_, frame| if frame.body == "large" { Err(SendError::TooLarge(frame)) } else { Ok(frame) })
            .await;
    for payload in ["large", "small"] {
        timeout(WATCHDOG, a.broadcast("g", payload)).await.unwrap().unwrap();
    }
    assert!(matches!(member.try_recv_or_gap(), Some(Received::Gap(_))));
    assert_eq!(member.try_recv().unwrap().payload(), "small");
    assert_eq!(a.summary().counters.frames_too_large, 1);
}

// Catches: a late acknowledgement for an awaited broadcast, for a frame that a congestion window times, or in a drain.
#[tokio::test(start_paused = true)]
async fn only_an_untimed_broadcast_without_hurry_allows_a_late_acknowledgement() {
    const UNHURRIED_FAMILY: u8 = 4;
    let marks = Arc::new(Mutex::new(Vec::new()));
    let seen = marks.clone();
    let record = move |_, frame: Frame| {
        seen.lock().push(frame.head[2] == UNHURRIED_FAMILY);
        Ok(frame)
    };
    let ([a, _b], mut member) = pair(record).await;
    let late = async |payload: String| {
        a.broadcast_with("g", payload, BroadcastOptions::default().late_receipt()).await.unwrap();
    };
    late("the link's first".into()).await;
    late("late".into()).await;
    a.broadcast("g", "awaited").await.unwrap();
    assert_eq!(std::mem::take(&mut *marks.lock()), [false, true, false]);

    // A later broadcast can wait for this one's receipt, so that is prompt too unless the caller says otherwise.
    for options in [BroadcastOptions::default(), BroadcastOptions::default().late_receipt()] {
        a.try_broadcast_with("g", "detached", options).unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    late("x".repeat(64 << 10)).await;
    assert_eq!(std::mem::take(&mut *marks.lock()), [false, true, false]);
    assert_eq!(drain_texts(&mut member).len(), 6);

    a.drain(WATCHDOG).await.unwrap();
    for _ in 0..3 {
        late("draining".into()).await;
    }
    assert_eq!(*marks.lock(), [false; 3]);
}
