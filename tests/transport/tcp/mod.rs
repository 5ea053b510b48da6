//! The conformance suite on TCP, with relays on loopback to inject faults.

mod mesh;
mod readers;
mod relay;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use muster_router::Muster;
use muster_router::testing::conformance::{Harness, Unsupported};
use muster_router::transport::Transport;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::tcp::DiscoveryOptions;
use relay::Relays;

use crate::support::{WATCHDOG, tolerant_links, tolerant_tcp};

/// A short back-off, so that rules do not wait long for a redial.
fn fast_redial() -> DiscoveryOptions {
    DiscoveryOptions { redial_cap: Duration::from_millis(400), ..crate::support::tolerant_discovery() }
}

/// The maximum number of seeds per node. It discovers the other nodes through them.
const SEEDS: usize = 10;

struct Relayed(Relays);

#[async_trait]
impl Harness for Relayed {
    async fn new() -> Self {
        Self(Relays::new())
    }
    async fn transport(&self, node: &str) -> Arc<dyn Transport> {
        let relay_address = self.0.relay_address(node).await;
        let seeds = self.0.relay_addresses().into_iter().take(SEEDS).map(|seed| seed.to_string());
        let reconnect_grace = crate::grace_for_current_rule(Duration::from_secs(1));
        let transport = tolerant_tcp(node)
            .advertise(relay_address.to_string())
            .seeds(seeds)
            .link(LinkConfig { reconnect_grace, ..tolerant_links() })
            .discovery(fast_redial())
            .build()
            .unwrap();
        let transport = Arc::new(transport);
        self.0.register(node, transport.clone());
        transport
    }
    fn patience(&self) -> Duration {
        // The relays double the work, and other tests share the machine.
        Duration::from_secs(90)
    }
    fn peers(&self) -> usize {
        // Each pair of nodes costs four sockets in this process.
        24
    }
    fn refuses_duplicates(&self) -> bool {
        // There is no registry to ask at the start; the later of two nodes with one name wins.
        false
    }
    fn skipped(&self, rule: &str, why: &str) {
        assert_eq!(rule, "duplicate_identity", "every other rule applies here, but was skipped: {why}");
    }
    async fn blip(&self, a: &str, b: &str) -> Result<(), Unsupported> {
        self.0.blip(a, b);
        Ok(())
    }
    async fn cut(&self, a: &str, b: &str) -> Result<(), Unsupported> {
        self.0.cut(a, b);
        Ok(())
    }
    async fn cut_seen_by(&self, a: &str, b: &str) -> Result<(), Unsupported> {
        self.0.cut_seen_by(a, b);
        Ok(())
    }
    async fn heal(&self, a: &str, b: &str) -> Result<(), Unsupported> {
        self.0.heal(a, b);
        Ok(())
    }
    async fn crash(&self, node: &str) -> Result<(), Unsupported> {
        self.0.crash(node).await;
        Ok(())
    }
    async fn freeze(&self, node: &str) -> Result<(), Unsupported> {
        self.0.freeze(node, true);
        Ok(())
    }
    async fn thaw(&self, node: &str) -> Result<(), Unsupported> {
        self.0.freeze(node, false);
        Ok(())
    }
}

muster_router::transport_conformance!(Relayed);

#[tokio::test]
async fn two_nodes_with_static_seeds() {
    let a = Arc::new(tolerant_tcp("a").build().unwrap());
    let first = Muster::builder("rooms").transport(a.clone()).start().await.unwrap();
    let seed = a.local_addr().unwrap().to_string();
    let b = Arc::new(tolerant_tcp("b").seed(seed).build().unwrap());
    let second = Muster::builder("rooms").transport(b.clone()).start().await.unwrap();
    let mut inbox = second.subscribe("room").await.unwrap();
    first.broadcast("room", "hello").await.unwrap();
    let message = tokio::time::timeout(WATCHDOG, inbox.recv()).await;
    let message = message.unwrap().unwrap();
    assert_eq!(message.payload(), "hello");
    let stats = a.stats();
    assert_eq!((stats.accepted, stats.connections, stats.all_refused()), (1, 1, 0), "{stats:?}");
}

#[cfg(feature = "presence")]
#[tokio::test]
async fn a_presence_batch_is_acknowledged_in_the_write_of_its_answer() {
    const CALLS: u64 = 100;
    let a = Arc::new(tolerant_tcp("a").build().unwrap());
    let owner = Muster::builder("rooms").transport(a.clone()).start().await.unwrap();
    let b = tolerant_tcp("b").seed(a.local_addr().unwrap().to_string()).build().unwrap();
    let asker = Muster::builder("rooms").transport(b).start().await.unwrap();
    let _entry = owner.track("room", "ada", "").await.unwrap();
    let _watcher = asker.presence("room").watch().await.unwrap();
    let before = a.stats().writes;
    for _ in 0..CALLS {
        assert_eq!(asker.presence("room").count().await.unwrap().entries, 1);
        // The owner's previous batch is then acknowledged, so it can send the next one at once.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    // The count includes pings and discovery messages.
    let writes = a.stats().writes - before;
    assert!(writes < CALLS * 3 / 2, "{writes} writes for {CALLS} calls");
}

// Catches: a majority that takes a refused dial for silence; a minority that takes it for a death
#[tokio::test]
async fn a_crash_and_restart_raise_one_gap_in_the_majority_and_two_outside_it() {
    use muster_router::{GapCause, Received};
    // The lower name of a pair is the majority.
    for (survivor, victim) in [("a", "b"), ("b", "a")] {
        let tcp = |name| {
            let links = LinkConfig { reconnect_grace: Duration::from_secs(2), ..tolerant_links() };
            tolerant_tcp(name).link(links).discovery(fast_redial())
        };
        let listener = Arc::new(tcp(survivor).build().unwrap());
        let node = Muster::builder("rooms").transport(listener.clone()).start().await.unwrap();
        let seed = listener.local_addr().unwrap().to_string();
        let start = || {
            let transport = tcp(victim).seed(&seed).build().unwrap();
            async {
                let node = Muster::builder("rooms").transport(transport).min_nodes(2).start().await.unwrap();
                node.until_ready(WATCHDOG).await.unwrap();
                node
            }
        };
        let process = tokio::runtime::Runtime::new().unwrap();
        let _first = process.spawn(start()).await.unwrap();
        let mut inbox = node.subscribe("room").await.unwrap();
        process.shutdown_background();
        let told = tokio::time::timeout(WATCHDOG, inbox.recv_or_gap()).await.unwrap();
        assert!(matches!(&told, Some(Received::Gap(gap)) if gap.cause() == GapCause::PeerLost), "{told:?}");

        let second = start().await;
        second.broadcast("room", "back").await.unwrap();
        if survivor > victim {
            // The victim may have run on behind a refusing proxy, and broadcast since the first gap.
            let told = tokio::time::timeout(WATCHDOG, inbox.recv_or_gap()).await.unwrap();
            let is_restart =
                matches!(&told, Some(Received::Gap(gap)) if gap.cause() == GapCause::PeerRestarted);
            assert!(is_restart, "{told:?}");
        }
        let next = tokio::time::timeout(WATCHDOG, inbox.recv_or_gap()).await.unwrap();
        assert!(matches!(next, Some(Received::Message(_))), "{victim} restarted: {next:?}");
    }
}
