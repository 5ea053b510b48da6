//! An endpoint on a network that makes it wait: for a registration at the start, and for a reply to each message.

use futures_util::SinkExt;
use muster_router::testing::conformance;
use tokio::time::{sleep, timeout};

use super::*;

/// The channel transport with a registration that takes time, and with sinks that wait for each message.
struct Brokered {
    channels: ChannelTransport,
    /// The registration fails if this is `None`.
    registration: Mutex<Option<Duration>>,
    round_trip: Duration,
}

impl Brokered {
    fn new(registry: &Registry, node: &str, link: LinkConfig, round_trip: Duration) -> Arc<Self> {
        let endpoint = Endpoint::new(NodeId::new(node).unwrap(), link);
        let channels = ChannelTransport { endpoint, registry: registry.clone() };
        Arc::new(Self { channels, registration: Mutex::new(Some(Duration::ZERO)), round_trip })
    }

    async fn join(&self, running: Running) -> Result<Vec<NodeId>, TransportError> {
        let registry = &self.channels.registry;
        let (listener, incoming) = mpsc::channel(16);
        let entry = Entry::new(registry, running.node(), listener)?;
        running.spawn(accept_slowly(running.clone(), incoming, entry, self.round_trip));
        running.spawn(dial_all(running.clone(), registry.clone()));
        let registration = *self.registration.lock();
        sleep(registration.ok_or(TransportError::Failed { reason: "no registry".into() })?).await;
        Ok(registry.lock().keys().cloned().collect())
    }
}

async fn accept_slowly(running: Running, mut incoming: Receiver<Connection>, _entry: Entry, wait: Duration) {
    while let Some(connection) = incoming.recv().await {
        let carrier = running.clone();
        running.spawn(async move {
            let (stream, sink) = halves(connection);
            let sink = sink.sink_map_err(drop).with(move |message| async move {
                sleep(wait).await;
                Ok::<Bytes, ()>(message)
            });
            carrier.accepted(None, stream, sink).await;
        });
    }
}

#[async_trait]
impl Transport for Brokered {
    fn node(&self) -> &NodeId {
        self.channels.node()
    }
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.channels.send(to, frame).await
    }
    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.channels.try_send(to, frame)
    }
    fn max_frame(&self) -> usize {
        self.channels.max_frame()
    }
    async fn shutdown(&self) {
        self.channels.shutdown().await;
    }
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        self.channels.endpoint.start_async(inbound, |running| self.join(running)).await
    }
}

/// Longer than every timeout of a start.
const SLOW: Duration = Duration::from_secs(20);

async fn start(transport: &Arc<Brokered>) -> Result<Muster, muster_router::StartError> {
    Muster::builder("rooms").transport(transport.clone()).start().await
}

// Catches: a session with a node whose start may still fail, and timeouts that run during the registration.
#[tokio::test(start_paused = true)]
async fn peers_meet_a_node_only_after_its_registration() {
    let registry = Registry::default();
    let [a, b, c] =
        ["a", "b", "c"].map(|node| Brokered::new(&registry, node, LinkConfig::default(), Duration::ZERO));
    let (a, c) = (start(&a).await.unwrap(), start(&c).await.unwrap());
    *b.registration.lock() = Some(SLOW);
    let meanwhile = async {
        sleep(SLOW / 2).await;
        (a.connected().len(), c.connected().len())
    };
    let (b, peers) = tokio::join!(start(&b), meanwhile);
    assert_eq!(peers, (1, 1));
    let b = b.unwrap();
    b.until_ready(SLOW).await.unwrap();
    assert_eq!(b.members().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_registration_that_fails_or_is_cancelled_ends_its_tasks() {
    let registry = Registry::default();
    let a = Brokered::new(&registry, "a", LinkConfig::default(), Duration::ZERO);
    *a.registration.lock() = None;
    assert!(start(&a).await.unwrap_err().to_string().contains("no registry"));
    assert!(registry.lock().is_empty());

    *a.registration.lock() = Some(SLOW);
    assert!(timeout(SLOW / 2, start(&a)).await.is_err());
    sleep(SLOW).await;
    assert!(registry.lock().is_empty());

    let shutdown = async {
        sleep(SLOW / 4).await;
        timeout(SLOW / 4, a.shutdown()).await.unwrap();
    };
    let (stopped, ()) = tokio::join!(start(&a), shutdown);
    assert!(stopped.unwrap_err().to_string().contains("stopped during start-up"));
    assert!(registry.lock().is_empty());
    start(&a).await.unwrap().until_ready(SLOW).await.unwrap();
}

struct SlowSinks(Registry);

#[async_trait]
impl Harness for SlowSinks {
    async fn new() -> Self {
        Self(Registry::default())
    }
    async fn transport(&self, node: &str) -> Arc<dyn Transport> {
        Brokered::new(&self.0, node, patient_links(), Duration::from_millis(20))
    }
}

#[tokio::test(start_paused = true)]
async fn a_sink_with_a_round_trip_for_each_message_times_out_with_a_hint() {
    let why = conformance::order_per_lane(&SlowSinks::new().await).await.unwrap_err();
    assert!(why.contains("a round trip for each message"), "{why}");
}
