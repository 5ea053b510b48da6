//! A node whose machine was suspended, while its monotonic clock stood still, trusts no earlier lease.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::Muster;
use crate::actors::{Actor, Context, Event, Start};
use crate::cache::{CacheConfig, KeyValue};
use crate::transport::memory::Network;

const SECOND: Duration = Duration::from_secs(1);

async fn cluster(network: &Network) -> Vec<Muster> {
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        nodes.push(Muster::builder("rooms").transport(network.node(name)).start().await.unwrap());
    }
    nodes
}

/// Wakes `c` behind a network that has yet to deliver anything.
fn wake(network: &Network, c: &Muster, suspended: Duration) {
    network.freeze("c");
    c.driver().suspensions.simulate(suspended);
}

#[tokio::test(start_paused = true)]
async fn a_woken_primary_serves_no_read() {
    for (suspended, serves) in [(SECOND / 5, true), (10 * SECOND, false)] {
        let network = Network::new();
        let nodes = cluster(&network).await;
        let mut tables: Vec<KeyValue<u32, u32>> = Vec::new();
        for node in &nodes {
            tables
                .push(node.cache(CacheConfig::new("c").partitions(16)).await.unwrap().keyvalue("n").unwrap());
        }
        sleep(SECOND).await;
        let read_all = || {
            futures_util::future::join_all(
                (0..50).map(async |key| timeout(SECOND / 10, tables[2].get(&key)).await.is_ok()),
            )
        };
        assert!(!read_all().await.contains(&false));
        wake(&network, &nodes[2], suspended);
        assert_eq!(read_all().await.contains(&true), serves, "after {suspended:?}");
        network.thaw("c");
        sleep(SECOND).await;
        assert!(!read_all().await.contains(&false));
    }
}

struct Echo;

impl Actor for Echo {
    type Message = ();
    type Reply = ();
    type Error = ();
    type State = ();
}

#[tokio::test(start_paused = true)]
async fn the_actors_of_a_woken_node_stop() {
    for (suspended, runs_on) in [(SECOND / 5, true), (10 * SECOND, false)] {
        let network = Network::new();
        let nodes = cluster(&network).await;
        let on_c = std::sync::Arc::new(());
        let mut servings = Vec::new();
        for node in &nodes {
            let running = if node.node().as_str() == "c" {
                std::sync::Arc::downgrade(&on_c)
            } else {
                Default::default()
            };
            let actor = move |mut context: Context<Echo>, _: Start<()>| {
                let running = running.upgrade();
                async move {
                    while let Event::Message((), reply) = context.next().await {
                        reply.send(Ok(()));
                    }
                    drop(running);
                    Ok(())
                }
            };
            servings.push(node.serve_actors("echo", actor).unwrap());
        }
        sleep(2 * SECOND).await;
        for key in 0..30 {
            nodes[0].actor::<Echo>("echo", key).call(()).await.unwrap();
        }
        assert!(std::sync::Arc::strong_count(&on_c) > 1);
        wake(&network, &nodes[2], suspended);
        sleep(SECOND / 4).await;
        assert_eq!(std::sync::Arc::strong_count(&on_c) > 1, runs_on, "after {suspended:?}");
    }
}
