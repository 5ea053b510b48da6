//! Discovery over real sockets: seeds, DNS, address changes and gossip.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_router::Muster;
use muster_router::transport::tcp::{DiscoveryOptions, MemberState, TcpBuilder, TcpTransport};
use tokio::time::Instant;

use crate::support::{WATCHDOG, eventually, refusing_address, tolerant_tcp};

type Node = (Arc<TcpTransport>, Muster);

async fn start(builder: TcpBuilder) -> Node {
    let transport = Arc::new(builder.build().unwrap());
    let scope = Muster::builder("rooms").transport(transport.clone()).start().await.unwrap();
    (transport, scope)
}

fn address((transport, _): &Node) -> SocketAddr {
    transport.local_addr().unwrap()
}

fn states((transport, _): &Node) -> Vec<(String, MemberState)> {
    transport.members().into_iter().map(|member| (member.node.to_string(), member.state)).collect()
}

fn linked(names: &[&str]) -> Vec<(String, MemberState)> {
    names.iter().map(|name| ((*name).to_owned(), MemberState::Linked)).collect()
}

/// Asserts that the condition holds for the whole period.
async fn throughout(time: Duration, holds: impl Fn() -> bool) {
    let begun = Instant::now();
    while begun.elapsed() < time {
        assert!(holds());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Asserts that a broadcast on `from` reaches a member on `to`.
async fn assert_delivers(from: &Node, to: &Node) {
    let mut inbox = to.1.subscribe("room").await.unwrap();
    from.1.broadcast("room", "hello").await.unwrap();
    let message = tokio::time::timeout(WATCHDOG, inbox.recv()).await.unwrap().unwrap();
    assert_eq!(message.payload(), "hello");
}

/// A mock resolver whose answer the test sets.
#[derive(Clone, Default)]
struct Dns(Arc<Mutex<Vec<SocketAddr>>>);

impl Dns {
    fn set(&self, answer: &[SocketAddr]) {
        *self.0.lock().unwrap() = answer.to_vec();
    }

    fn on(&self, builder: TcpBuilder) -> TcpBuilder {
        let this = self.clone();
        builder.resolver(move |name| {
            let answer = this.0.lock().unwrap().clone();
            async move {
                assert_eq!(name, "all.test:7001");
                if answer.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(answer) }
            }
        })
    }

    fn all(&self, builder: TcpBuilder) -> TcpBuilder {
        self.on(builder.dns("all.test:7001", Duration::from_millis(100)))
    }
}

#[tokio::test]
async fn three_nodes_with_one_seed_are_a_mesh_when_they_have_started() {
    let a = start(tolerant_tcp("a")).await;
    let seed = address(&a).to_string();
    let b = start(tolerant_tcp("b").seed(&seed)).await;
    let discovery = DiscoveryOptions { settle_within: WATCHDOG, ..DiscoveryOptions::default() };
    let c = start(tolerant_tcp("c").seed(&seed).discovery(discovery)).await;
    assert_eq!(states(&c), linked(&["a", "b"]), "the start must wait for the seed's peers");
    eventually("a mesh", || states(&a) == linked(&["b", "c"]) && states(&b) == linked(&["a", "c"])).await;
    assert_delivers(&b, &c).await;
    let members = a.0.members();
    assert_eq!(members[0].address, Some(address(&b)));
    assert_eq!(a.0.stats().discovery.malformed, 0);
}

#[tokio::test]
async fn dns_is_queried_again_and_peers_missing_from_the_answer_stay_linked() {
    let dns = Dns::default();
    let a = start(dns.all(tolerant_tcp("a"))).await;
    let b = start(dns.all(tolerant_tcp("b"))).await;
    assert!(states(&a).is_empty() && states(&b).is_empty(), "the DNS answer is still empty");
    dns.set(&[address(&a), address(&b)]);
    eventually("a mesh", || states(&a) == linked(&["b"]) && states(&b) == linked(&["a"])).await;
    let c = start(dns.all(tolerant_tcp("c"))).await;
    dns.set(&[address(&c)]);
    eventually("all three", || states(&a) == linked(&["b", "c"])).await;
    throughout(Duration::from_millis(500), || states(&a) == linked(&["b", "c"])).await;
    assert_delivers(&a, &c).await;
}

#[tokio::test]
async fn a_seed_by_name_is_resolved_until_it_is_there() {
    let dns = Dns::default();
    let b = start(dns.on(tolerant_tcp("b").seed("all.test:7001"))).await;
    assert!(b.0.stats().discovery.failed_lookups > 0);
    let a = start(tolerant_tcp("a")).await;
    dns.set(&[address(&a)]);
    eventually("linked", || states(&b) == linked(&["a"])).await;
}

#[tokio::test]
async fn mem_07_a_node_that_moves_to_a_new_address_is_found_there() {
    let a = start(tolerant_tcp("a")).await;
    let seed = address(&a).to_string();
    let b = start(tolerant_tcp("b").seed(&seed)).await;
    let c = start(tolerant_tcp("c").seed(&seed)).await;
    eventually("a mesh", || states(&b) == linked(&["a", "c"])).await;
    let old = address(&b);
    b.1.shutdown().await;
    // Occupies the old address, so that b cannot get it again. If the bind fails, another test holds it.
    let _held = std::net::TcpListener::bind(old);
    let b = start(tolerant_tcp("b").seed(&seed)).await;
    assert_ne!(address(&b), old);
    eventually("a mesh", || states(&a) == linked(&["b", "c"]) && states(&c) == linked(&["a", "b"])).await;
    for node in [&a, &c] {
        let members = node.0.members();
        let moved = members.iter().find(|m| m.node.as_str() == "b").unwrap();
        assert_eq!(moved.address, Some(address(&b)));
    }
    assert_delivers(&a, &b).await;
    assert_delivers(&b, &c).await;
}

#[tokio::test]
async fn the_own_address_among_the_seeds_is_not_dialled() {
    let dns = Dns::default();
    let a = start(dns.all(tolerant_tcp("a"))).await;
    dns.set(&[address(&a)]);
    let b = start(tolerant_tcp("b").seed(address(&a).to_string())).await;
    eventually("linked", || states(&a) == linked(&["b"])).await;
    throughout(Duration::from_millis(500), || a.0.stats().discovery.dials == 0).await;
    drop(b);
}

#[tokio::test]
async fn a_balancer_that_leads_to_ourselves_is_probed_and_counted_once() {
    let balancer = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let front = balancer.local_addr().unwrap();
    let dns = Dns::default();
    let a = start(dns.all(tolerant_tcp("a"))).await;
    let behind = address(&a);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = balancer.accept().await {
            tokio::spawn(async move {
                let mut server = tokio::net::TcpStream::connect(behind).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    dns.set(&[front]);
    eventually("probed", || a.0.stats().discovery.dials >= 5).await;
    assert_eq!(a.0.stats().all_refused(), 1);
    assert!(states(&a).is_empty());
}

#[tokio::test]
async fn a_node_that_only_others_reach_is_unreachable_and_not_down() {
    let c = start(tolerant_tcp("c")).await;
    let seed = address(&c).to_string();
    let a = start(tolerant_tcp("a").advertise(refusing_address()).seed(&seed)).await;
    let b = start(tolerant_tcp("b").advertise(refusing_address()).seed(&seed)).await;
    let expected = vec![("b".to_owned(), MemberState::Unreachable), ("c".to_owned(), MemberState::Linked)];
    eventually("a learns of b through c", || states(&a) == expected).await;
    b.1.shutdown().await;
    eventually("down", || states(&a)[0].1 == MemberState::Down).await;
}

#[cfg(feature = "gossip")]
mod gossip {
    use super::*;
    use crate::support::timing_checks;
    use muster_router::transport::tcp::{GossipOptions, TcpConfigError};

    /// The suspicion timeout outlasts the test, so a node goes down only by announcing that it leaves.
    fn slow_gossip(name: &str) -> TcpBuilder {
        tolerant_tcp(name)
            .gossip(GossipOptions { suspicion: Duration::from_secs(600), ..GossipOptions::lan() })
    }

    fn fast_gossip(name: &str) -> TcpBuilder {
        tolerant_tcp(name).gossip(GossipOptions {
            probe_interval: Duration::from_millis(200),
            probe_timeout: Duration::from_millis(100),
            // A stall longer than this takes a live node down, so the short value is a timing check.
            suspicion: if timing_checks() { Duration::from_secs(1) } else { WATCHDOG },
            gossip_interval: Duration::from_millis(50),
            ..GossipOptions::lan()
        })
    }

    #[tokio::test]
    async fn a_mesh_with_gossip_and_one_that_leaves() {
        let a = start(slow_gossip("a")).await;
        let seed = address(&a).to_string();
        let b = start(slow_gossip("b").seed(&seed)).await;
        let c = start(slow_gossip("c").seed(&seed)).await;
        eventually("a mesh", || states(&a) == linked(&["b", "c"]) && states(&b) == linked(&["a", "c"])).await;
        assert_delivers(&a, &c).await;
        c.1.shutdown().await;
        let gone =
            |with: &str| vec![(with.to_owned(), MemberState::Linked), ("c".to_owned(), MemberState::Down)];
        eventually("down", || states(&a) == gone("b") && states(&b) == gone("a")).await;
        let stats = a.0.stats().discovery;
        assert_eq!((stats.malformed, stats.unknown), (0, 0), "{stats:?}");
        // The node rejoins under the same name.
        let c = start(slow_gossip("c").seed(&seed)).await;
        eventually("a mesh", || states(&a) == linked(&["b", "c"]) && states(&b) == linked(&["a", "c"])).await;
        assert_delivers(&c, &b).await;
    }

    #[tokio::test]
    async fn one_bad_link_is_no_dead_node() {
        let c = start(fast_gossip("c")).await;
        let seed = address(&c).to_string();
        let a = start(fast_gossip("a").advertise(refusing_address()).seed(&seed)).await;
        let b = start(fast_gossip("b").advertise(refusing_address()).seed(&seed)).await;
        eventually("known", || states(&a).len() == 2 && states(&b).len() == 2).await;
        // With timing checks, far longer than a probe and the suspicion timeout together.
        throughout(Duration::from_secs(3), || {
            states(&a)[0].1 != MemberState::Down && states(&b)[0].1 != MemberState::Down
        })
        .await;
        eventually("unreachable", || states(&a)[0].1 == MemberState::Unreachable).await;
    }

    #[test]
    fn wrong_options_are_named() {
        let options = GossipOptions { gossip_fanout: 0, ..GossipOptions::lan() };
        let error = tolerant_tcp("a").gossip(options).build().unwrap_err();
        assert!(matches!(&error, TcpConfigError::Gossip { .. }), "{error}");
        assert_eq!(error.option(), "gossip");
        assert!(error.to_string().contains("gossip_fanout"), "{error}");
    }
}
