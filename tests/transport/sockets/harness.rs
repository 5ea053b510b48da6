//! `SocketHarness` on in-process sockets that carry messages.

use muster_router::testing::conformance::{self, Harness, SocketHarness, SocketNetwork};

use super::*;

impl SocketNetwork for Net {
    async fn build(&self, node: TcpBuilder, id: &str) -> Result<TcpTransport, Box<dyn std::error::Error>> {
        let (listener, mut incoming) = mpsc::channel(64);
        self.listeners.lock().insert(id.to_owned(), listener);
        let incoming = stream::poll_fn(move |context| incoming.poll_recv(context));
        let net = self.clone();
        Ok(node.advertise(id).build_with(incoming, move |address| net.clone().dial(address))?)
    }
}

async fn pair(harness: &SocketHarness<Net>) -> [Muster; 2] {
    let start = async |node| Muster::builder("rooms").transport(harness.transport(node).await).start().await;
    let nodes = [start("a").await.unwrap(), start("b").await.unwrap()];
    settle(&nodes).await;
    nodes
}

/// Returns the events about links that `a` and `b` see within five seconds of a fault, without their peers' names.
async fn link_events(
    nodes: &[Muster; 2],
    fault: impl Future<Output = Result<(), conformance::Unsupported>>,
) -> [Vec<&'static str>; 2] {
    use muster_router::Event::{NodeDown, NodeResumed, NodeSuspect, NodeUp};
    let events = nodes.each_ref().map(Muster::events);
    fault.await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let name = |event| match event {
        NodeUp(_) => Some("up"),
        NodeDown(_) => Some("down"),
        NodeSuspect(_) => Some("suspect"),
        NodeResumed(_) => Some("resumed"),
        _ => None,
    };
    events.map(|mut events| std::iter::from_fn(|| events.try_recv()).filter_map(name).collect())
}

// Catches: a fault that does nothing, with which a rule such as `blip_loses_nothing` would still pass.
#[tokio::test(start_paused = true)]
async fn each_fault_has_its_effect() {
    let harness = SocketHarness::<Net>::new().await;
    let nodes = pair(&harness).await;
    assert_eq!(link_events(&nodes, harness.blip("a", "b")).await, [["suspect", "resumed"]; 2]);
    assert_eq!(link_events(&nodes, harness.cut("a", "b")).await, [["down"]; 2]);
    assert_eq!(link_events(&nodes, harness.heal("a", "b")).await, [["up"]; 2]);
    assert_eq!(link_events(&nodes, harness.cut_seen_by("a", "b")).await, [vec!["down"], vec![]]);
    let [at_a, at_b] = link_events(&nodes, harness.heal("a", "b")).await;
    assert!(at_a == ["up"] && at_b.ends_with(&["down", "up"]), "{at_a:?}, {at_b:?}");

    harness.freeze("b").await.unwrap();
    let unanswered = nodes[0].request("b", "any", "", Duration::from_secs(2)).await.unwrap_err();
    assert!(unanswered.may_have_run(), "{unanswered}");
    assert_eq!(link_events(&nodes, harness.thaw("b")).await[0], ["resumed"]);
    assert_eq!(link_events(&nodes, harness.crash("b")).await[0].last(), Some(&"down"));
}
