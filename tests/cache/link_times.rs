//! The default timeouts follow the links' times.

use std::time::Duration;

use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::Network;

use crate::cluster::*;
use crate::support::*;

const SECOND: Duration = Duration::from_secs(1);

/// A network whose links wait as long as those of NATS.
fn network() -> Network {
    let link = LinkConfig { reconnect_grace: 5 * SECOND, ..LinkConfig::default() };
    Network::builder().link(link).build()
}

// Catches: calls that time out at 5 s with an unknown outcome, just before the crashed node is down.
#[tokio::test(start_paused = true)]
async fn a_call_outlasts_a_crash_that_takes_five_seconds_to_detect() {
    let network = network();
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    let all = open_all(&nodes, &config()).await;
    network.crash("c");
    fill(&all[0], 100, "v").await;
}

#[tokio::test(start_paused = true)]
async fn only_an_option_that_is_not_set_is_raised() {
    let network = network();
    let a = start(&network, "a").await;
    assert_eq!(open(&a, &config()).await.config().operation_timeout, 7 * SECOND);
    #[cfg(feature = "history")]
    assert_eq!(a.history("rooms").await.unwrap().config().timeout, 14 * SECOND);

    let b = start(&network, "b").await;
    let chosen = config().operation_timeout(5 * SECOND);
    assert_eq!(open(&b, &chosen).await.config(), &chosen);
}

#[tokio::test(start_paused = true)]
async fn a_node_is_presumed_dead_only_after_its_frames_can_no_longer_arrive() {
    let network = network();
    let [a, _b, _c] = cluster(&network, ["a", "b", "c"]).await;
    ["a", "b"].into_iter().for_each(|other| network.cut("c", other));
    eventually("c is down", || a.members().len() == 2).await;
    for (wait, is_named) in [(27, true), (2, false)] {
        tokio::time::sleep(wait * SECOND).await;
        assert_eq!(a.broadcast("room", "").await.unwrap().skipped == [node_id("c")], is_named);
    }
}
