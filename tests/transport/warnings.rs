//! The warnings of nodes that miss a part of their cluster.

use std::time::Duration;

use muster_router::transport::memory::{Fault, Network};
use tokio::time::sleep;

use crate::logs::logs;
use crate::support::*;

#[tokio::test(start_paused = true)]
async fn the_survivors_of_four_crashes_in_seven_keep_naming_accept_loss() {
    let log = logs();
    let network = Network::new();
    network.rule("*", "*", Fault::Reorder(Duration::from_millis(1)..Duration::from_millis(2)));
    let nodes = cluster(&network, ["a", "b", "c", "d", "e", "f", "g"]).await;
    sleep(Duration::from_secs(1)).await;
    for name in ["d", "e", "f", "g"] {
        network.crash(name);
    }
    sleep(Duration::from_secs(150)).await;
    let warnings = || log.lines(&["WARN", "node=a", "accept_loss"]).len();
    assert_eq!(warnings(), 3, "{:?}", log.lines(&[]));
    for node in &nodes[..3] {
        assert!(node.health().majority.to_string().contains("accept_loss"));
    }
    nodes[1].accept_loss();
    sleep(Duration::from_secs(70)).await;
    assert!(nodes[..3].iter().all(|node| node.health().majority.ok));
    assert_eq!(warnings(), 3);
}

#[tokio::test(start_paused = true)]
async fn only_a_lasting_outage_suggests_accept_loss() {
    let log = logs();
    let network = Network::new();
    network.rule("*", "*", Fault::Delay(Duration::from_millis(1)..Duration::from_millis(2)));
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    for (outage, suggestions) in [(4, 0), (20, 0), (4, 0), (35, 1)] {
        sleep(Duration::from_secs(1)).await;
        network.cut("a", "c");
        network.cut("b", "c");
        sleep(Duration::from_secs(outage)).await;
        network.heal_all();
        settle(&nodes).await;
        assert_eq!(log.lines(&["accept_loss"]).len(), suggestions, "{outage} s: {:#?}", log.lines(&[]));
    }
    assert_eq!(log.lines(&["possible network split", "node=c", r#"["a", "b"]"#]).len(), 4);
}

#[cfg(feature = "tcp")]
#[tokio::test(start_paused = true)]
async fn only_a_lasting_failure_of_a_name_lookup_is_a_warning() {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use muster_router::Muster;

    let log = logs();
    let fails = Arc::new(AtomicBool::new(false));
    let own = refusing_address();
    let resolver = {
        let fails = fails.clone();
        let own = own.parse().unwrap();
        move |_| {
            let answer = match fails.load(Ordering::Relaxed) {
                true => Err(std::io::Error::other("no such host")),
                false => Ok(vec![own]),
            };
            std::future::ready(answer)
        }
    };
    // The name leads to the advertised address, so the node dials nothing.
    let transport = tolerant_tcp("a").advertise(own).resolver(resolver);
    let transport = transport.dns("chat.test:7001", Duration::from_secs(1)).build().unwrap();
    let _node = Muster::builder("rooms").transport(transport).start().await.unwrap();
    for (outage, warnings) in [(40, 0), (40, 0), (200, 1)] {
        fails.store(true, Ordering::Relaxed);
        sleep(Duration::from_secs(outage)).await;
        fails.store(false, Ordering::Relaxed);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(log.lines(&[]).len(), warnings, "{outage} s: {:#?}", log.lines(&[]));
    }
    assert_eq!(log.lines(&["chat.test:7001", "no such host"]).len(), 1);
}

// Catches: counting both addresses of a name such as `localhost`, which makes three nodes look like five
#[cfg(feature = "tcp")]
#[tokio::test]
async fn a_seed_with_an_ipv4_and_an_ipv6_address_counts_once() {
    use std::net::{Ipv6Addr, SocketAddr};

    use muster_router::Muster;

    let log = logs();
    // Each socket is bound and does not listen. A machine without IPv6 cannot dial the second address either.
    let sockets = [(); 2].map(|()| {
        let socket = tokio::net::TcpSocket::new_v6().ok()?;
        socket.bind((Ipv6Addr::LOCALHOST, 0).into()).ok()?;
        Some(socket)
    });
    let answers = sockets.each_ref().map(|socket| {
        let port = socket.as_ref().map_or(1, |socket| socket.local_addr().unwrap().port());
        vec![refusing_address().parse().unwrap(), SocketAddr::from((Ipv6Addr::LOCALHOST, port))]
    });
    let resolver =
        move |name: String| std::future::ready(Ok(answers[usize::from(name == "b.test:1")].clone()));
    let transport = tolerant_tcp("a").seeds(["b.test:1", "c.test:1"]).resolver(resolver).build().unwrap();
    let builder = Muster::builder("rooms").transport(transport).min_nodes(2);
    let node = builder.singleton_timeout(Duration::from_millis(50)).start().await.unwrap();
    eventually("discovery ends", || !node.health().majority.ok).await;
    assert_eq!(log.lines(&[]), [""; 0]);
}

#[cfg(feature = "cache")]
#[tokio::test(start_paused = true)]
async fn lost_cache_data_is_a_warning_only_if_a_node_stays() {
    use muster_router::cache::CacheConfig;

    let log = logs();
    let start_three = async || {
        let network = Network::new();
        network.rule("*", "*", Fault::Delay(Duration::from_millis(4)..Duration::from_millis(5)));
        let nodes = cluster(&network, ["a", "b", "c"]).await;
        let mut caches = Vec::new();
        for node in &nodes {
            caches.push(node.cache(CacheConfig::new("users").partitions(16)).await.unwrap());
        }
        eventually("the replicas settle", || nodes.iter().all(|node| node.health().safe_to_restart.ok)).await;
        caches[0].keyvalue("values").unwrap().put(&1, &1).await.unwrap();
        (network, nodes, caches)
    };
    // All nodes drain at once, as when a whole deployment is stopped, and one takes longer.
    let (_network, [a, b, c], _caches) = start_three().await;
    let (first, second, _) =
        tokio::join!(a.graceful_shutdown(WATCHDOG), b.graceful_shutdown(WATCHDOG), c.drain(WATCHDOG));
    first.and(second).unwrap();
    sleep(Duration::from_secs(1)).await;
    c.graceful_shutdown(WATCHDOG).await.unwrap();
    assert_eq!(log.lines(&[]), [""; 0]);

    let (_network, [a, b, _c], _caches) = start_three().await;
    tokio::join!(a.shutdown(), b.shutdown());
    eventually("the loss is logged", || !log.lines(&["after losing owners"]).is_empty()).await;
}
