//! Scenarios that measure how long one member's trouble delays the others.
//!
//! The tests run them in virtual time, and the `isolation` benchmark in real time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use muster_router::transport::{Frame, Inbound, Lane, SendError, Transport, TransportError};
use muster_router::{Message, Muster, NodeId, Peer};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// A transport whose broadcast frames leave through an uplink of limited speed, with a queue of any length.
pub(crate) struct Throttled {
    inner: Arc<dyn Transport>,
    uplink: mpsc::UnboundedSender<(Instant, Peer, Frame)>,
}

impl Throttled {
    /// Gives `inner` an uplink of 100 Mbit/s.
    pub(crate) fn new(inner: impl Transport) -> Self {
        Self::with_megabits(inner, 100)
    }

    pub(crate) fn with_megabits(inner: impl Transport, per_second: u32) -> Self {
        let per_byte = Duration::from_micros(8) / per_second;
        let (inner, (uplink, mut queue)) =
            (Arc::new(inner), mpsc::unbounded_channel::<(Instant, Peer, Frame)>());
        let (network, mut free_at) = (inner.clone(), Instant::now());
        tokio::spawn(async move {
            while let Some((queued_at, to, frame)) = queue.recv().await {
                free_at = free_at.max(queued_at) + per_byte * frame.len() as u32;
                sleep_until(free_at).await;
                let _fails_after_a_shutdown = network.send(&to, frame).await;
            }
        });
        Self { inner, uplink }
    }
}

#[async_trait]
impl Transport for Throttled {
    fn node(&self) -> &NodeId {
        self.inner.node()
    }
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        self.inner.start(inbound).await
    }
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        if frame.lane == Lane::Data { self.try_send(to, frame) } else { self.inner.send(to, frame).await }
    }
    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        if frame.lane != Lane::Data {
            return self.inner.try_send(to, frame);
        }
        self.uplink.send((Instant::now(), to.clone(), frame)).map_err(|closed| SendError::NoLink(closed.0.2))
    }
    fn max_frame(&self) -> usize {
        self.inner.max_frame()
    }
    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}

/// Broadcasts on a fixed schedule.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) per_second: u32,
    pub(crate) bytes: usize,
    pub(crate) lasts: Duration,
}

/// Offers `load` to `group` from `origin`, and returns the longest time from a broadcast's due time until a member on
/// `holder` has it. `begin` runs when that member has joined.
///
/// # Panics
/// If the member misses a broadcast, or receives one out of order.
pub(crate) async fn slowest_delivery(
    (origin, holder): (&Muster, &Muster),
    group: &str,
    load: Load,
    begin: impl FnOnce(),
) -> Duration {
    let arrivals = Arc::<Mutex<Vec<(u8, Instant)>>>::default();
    let log = arrivals.clone();
    let note = move |message: &Message| log.lock().unwrap().push((message.payload()[0], Instant::now()));
    let _member = holder.join_fn(group, note).await.unwrap();
    begin();
    let (start, mut publisher) = (Instant::now(), origin.publisher());
    let due = |number: u32| start + Duration::from_secs(1) * number / load.per_second;
    let count = (load.lasts * load.per_second).as_secs() as u32;
    let payloads: Vec<Bytes> = (0..8).map(|mark| vec![mark; load.bytes].into()).collect();
    for number in 0..count {
        if due(number) > Instant::now() {
            sleep_until(due(number)).await;
        }
        publisher.publish(group, payloads[number as usize % 8].clone()).await.unwrap();
    }
    publisher.flush().await.unwrap();
    let arrivals = arrivals.lock().unwrap();
    assert!(arrivals.iter().map(|(mark, _)| u32::from(*mark)).eq((0..count).map(|number| number % 8)));
    (0..count)
        .zip(&*arrivals)
        .map(|(number, (_, at))| at.saturating_duration_since(due(number)))
        .max()
        .unwrap()
}

/// Starts readers of `group` whose `select!` has another branch that takes 1 s in every 2. They stall one after
/// another, and end with the returned set.
pub(crate) async fn stalling_readers(node: &Muster, group: &str, count: u32, as_stream: bool) -> JoinSet<()> {
    let mut readers = JoinSet::new();
    for reader in 0..count {
        let mut inbox = node.subscribe(group).await.unwrap();
        let period = Duration::from_secs(2);
        let mut stalls = tokio::time::interval_at(Instant::now() + period * reader / count, period);
        readers.spawn(async move {
            loop {
                let next = async { if as_stream { inbox.next().await } else { inbox.recv().await } };
                tokio::select! {
                    biased;
                    _ = stalls.tick() => sleep(period / 2).await,
                    message = next => if message.is_none() { return },
                }
            }
        });
    }
    readers
}
