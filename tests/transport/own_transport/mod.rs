//! Runs the conformance suite on `own_transport/channels.rs`, the transport on an `Endpoint` that the
//! `own_transport` guide refers to.

mod broker;

use std::future::Future;
use std::task::Poll;

use muster_router::Muster;
use muster_router::testing::conformance::{Harness, Unsupported, patient_links};
use muster_router::transport::link::LinkConfig;

use crate::support::{WATCHDOG, tolerant_links};

include!("channels.rs");

#[derive(Default)]
struct ChannelHarness(
    Registry,
    Mutex<BTreeMap<String, Arc<ChannelTransport>>>,
    /// The listeners that a cut has taken out of the registry.
    Registry,
);

#[async_trait]
impl Harness for ChannelHarness {
    async fn new() -> Self {
        Self::default()
    }
    async fn transport(&self, node: &str) -> Arc<dyn Transport> {
        let reconnect_grace = crate::grace_for_current_rule(Duration::from_millis(100));
        let link = LinkConfig { reconnect_grace, ..tolerant_links() };
        let endpoint = Endpoint::new(NodeId::new(node).unwrap(), link);
        let transport = Arc::new(ChannelTransport { endpoint, registry: self.0.clone() });
        self.1.lock().insert(node.to_owned(), transport.clone());
        transport
    }
    fn peers(&self) -> usize {
        12
    }
    async fn blip(&self, a: &str, b: &str) -> Result<(), Unsupported> {
        self.1.lock()[a].endpoint.break_connection(&NodeId::new(b).unwrap());
        Ok(())
    }
    /// Only the lower name dials, so hiding the other node separates a cluster of two.
    async fn cut(&self, a: &str, b: &str) -> Result<(), Unsupported> {
        let hidden = self.0.lock().remove_entry(&NodeId::new(a.max(b)).unwrap());
        self.2.lock().extend(hidden);
        self.blip(a, b).await
    }
    async fn heal(&self, _: &str, _: &str) -> Result<(), Unsupported> {
        self.0.lock().append(&mut self.2.lock());
        Ok(())
    }
    async fn crash(&self, node: &str) -> Result<(), Unsupported> {
        let crashing = self.1.lock()[node].clone();
        crashing.endpoint.abort().await;
        Ok(())
    }
}

muster_router::transport_conformance!(ChannelHarness);

/// Time during which the process was stalled must not count as time in which no peer answered.
#[tokio::test(start_paused = true)]
async fn a_process_pause_during_start_does_not_make_the_node_start_alone() {
    let registry = Registry::default();
    let transport = |node: &str| ChannelTransport {
        endpoint: Endpoint::new(NodeId::new(node).unwrap(), patient_links()),
        registry: registry.clone(),
    };
    let _a = Muster::builder("rooms").transport(transport("a")).start().await.unwrap();
    let mut starting = Box::pin(Muster::builder("rooms").transport(transport("b")).start());
    // Spawns the node's tasks, then advances the clock before they can run.
    let begun = std::future::poll_fn(|context| Poll::Ready(starting.as_mut().poll(context).is_ready())).await;
    assert!(!begun);
    tokio::time::advance(Duration::from_secs(1000)).await;
    let b = starting.await.unwrap();
    b.until_ready(WATCHDOG).await.unwrap();
    assert_eq!(b.members().len(), 2);
}

// Catches: a backoff that passes the end of the grace.
#[tokio::test(start_paused = true)]
async fn an_outage_up_to_the_grace_loses_no_broadcast() {
    let harness = ChannelHarness::default();
    let start = async |node: &str| {
        let endpoint = Endpoint::new(NodeId::new(node).unwrap(), LinkConfig::default());
        let transport = Arc::new(ChannelTransport { endpoint, registry: harness.0.clone() });
        harness.1.lock().insert(node.to_owned(), transport.clone());
        Muster::builder("rooms").transport(transport).start().await.unwrap()
    };
    let nodes = [start("a").await, start("b").await];
    // The name stays in the registry, so that it is dialled. Its listener refuses, or accepts and closes.
    let b = NodeId::new("b").unwrap();
    let listener = harness.0.lock()[&b].clone();
    let (refusing, _) = mpsc::channel(1);
    let (closing, mut accepted) = mpsc::channel::<Connection>(1);
    tokio::spawn(async move { while accepted.recv().await.is_some() {} });
    for proxy in [refusing, closing] {
        let set_down = async |down| {
            harness.0.lock().insert(b.clone(), if down { proxy.clone() } else { listener.clone() });
            if down {
                harness.blip("a", "b").await.unwrap();
            }
        };
        for outage in crate::outages::up_to_the_grace() {
            crate::outages::assert_loses_nothing(&nodes, outage, &set_down).await;
        }
    }
}

#[test]
fn the_guide_shows_the_trait() {
    let definition = |text: &'static str| {
        let (_, rest) = text.split_once("pub trait Transport").unwrap();
        let lines = rest.lines().take_while(|line| *line != "}");
        lines.filter(|line| !line.is_empty() && !line.contains("///")).collect::<Vec<_>>()
    };
    let guide = definition(include_str!("../../../src/guide/own_transport.md"));
    assert_eq!(guide, definition(include_str!("../../../src/transport/mod.rs")));
}
