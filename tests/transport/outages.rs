//! The check that the tests of short outages share, and its run on the memory network.

use std::time::Duration;

use muster_router::Muster;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::Network;
use tokio::time::{Instant, sleep};

use crate::support::{cluster, next_text, settle};

/// Outages from the default `reconnect_grace` downwards.
pub(crate) fn up_to_the_grace() -> impl Iterator<Item = Duration> {
    (1..=8).rev().map(|eighths| LinkConfig::default().reconnect_grace * eighths / 8)
}

/// Broadcasts from the first node during and after an outage, and checks that the second receives everything.
/// `set_down` begins and ends the outage.
pub(crate) async fn assert_loses_nothing(
    nodes: &[Muster; 2],
    outage: Duration,
    set_down: impl AsyncFn(bool),
) {
    settle(nodes).await;
    let mut inbox = nodes[1].subscribe("room").await.unwrap();
    let fault = async {
        set_down(true).await;
        sleep(outage).await;
        set_down(false).await;
    };
    let traffic = async {
        let until = Instant::now() + outage + Duration::from_secs(1);
        let mut sent = 0;
        while Instant::now() < until {
            nodes[0].broadcast("room", sent.to_string()).await.unwrap();
            sent += 1;
            sleep(Duration::from_millis(10)).await;
            assert!(nodes.iter().all(|node| node.members().len() == 2), "{outage:?} ended the session");
        }
        sent
    };
    let ((), sent) = tokio::join!(fault, traffic);
    for number in 0..sent {
        assert_eq!(next_text(&mut inbox).await, number.to_string(), "in an outage of {outage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cut_of_the_memory_network_below_the_grace_loses_no_broadcast() {
    let network = Network::new();
    let nodes = cluster(&network, ["a", "b"]).await;
    let set_down = async |down| if down { network.cut("a", "b") } else { network.heal("a", "b") };
    for outage in up_to_the_grace() {
        assert_loses_nothing(&nodes, outage - Duration::from_millis(5), &set_down).await;
    }
}
