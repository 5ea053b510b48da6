//! What a TCP node waits for before it is first ready.

use muster_router::transport::tcp::{Secret, TcpBuilder, TcpTransport};

use super::*;

const WAIT: Duration = Duration::from_millis(200);

fn builder(name: &str) -> TcpBuilder {
    tolerant_tcp(name).secret(Secret::new("the secret of this test").unwrap())
}

// Catches: a restarted first node that serves alone, because its network is late.
#[tokio::test]
async fn a_node_without_seeds_waits_for_a_peer_if_its_address_is_not_loopback() {
    let quick = Config::default().singleton_timeout(WAIT);
    // An address for documentation. The node has no peer, so nothing dials it.
    let remote = || builder("a").advertise("192.0.2.1:7001").build().unwrap();
    let node = scope(remote(), quick.clone()).await;
    assert_eq!(node.until_ready(5 * WAIT).await.unwrap_err().reasons, [Reason::NoPeer]);
    node.accept_loss();
    node.until_ready(WATCHDOG).await.unwrap();
    scope(remote(), quick.min_nodes(1)).await.until_ready(WATCHDOG).await.unwrap();
}

// Catches: a name that is not looked up again, because it leads to some node.
#[tokio::test]
async fn the_seeds_are_counted_by_the_latest_answer() {
    let stale: Vec<std::net::SocketAddr> = (0..3).map(|_| refusing_address().parse().unwrap()).collect();
    let answer = Arc::new(Mutex::new(stale));
    let mut transports: Vec<Arc<TcpTransport>> = Vec::new();
    let mut nodes = Vec::new();
    for name in ["a", "b"] {
        let answer = answer.clone();
        let resolve = move |_| std::future::ready(Ok(answer.lock().clone()));
        let transport = Arc::new(builder(name).seed("mesh:7001").resolver(resolve).build().unwrap());
        nodes.push(scope(transport.clone(), Config::default()).await);
        transports.push(transport);
    }
    let running: Vec<_> = transports.iter().map(|transport| transport.local_addr().unwrap()).collect();
    answer.lock().extend(&running);
    let lacks_seeds = |node: &Muster| {
        node.members().len() == 2 && matches!(node.health().serving.reasons[..], [Reason::TooFewSeeds { .. }])
    };
    eventually("two of five wait", || nodes.iter().all(lacks_seeds)).await;
    *answer.lock() = running;
    settle(&nodes).await;
}
