//! A removal reaches a node that was cut off, when that node returns.

use std::time::Duration;

use muster_router::transport::memory::{Fault, Network};
use muster_router::{GapCause, Inbox, Muster, Received};
use tokio::time::sleep;

use crate::support::{WATCHDOG, cluster, settle, start};

const MILLI: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

async fn three() -> (Network, [Muster; 3]) {
    let network = Network::with_seed(1);
    network.rule("*", "*", Fault::Delay(MILLI..5 * MILLI));
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    (network, nodes)
}

fn cut_off_c(network: &Network) {
    ["a", "b", "d", "e"].into_iter().for_each(|other| network.cut("c", other));
}

async fn user(node: &Muster, name: &str) -> Inbox {
    let inbox = node.inbox();
    inbox.join_all([name, "room"]).await.unwrap();
    inbox
}

/// Heals while `sender` broadcasts, so that a message is among the first frames of each session.
async fn heal(network: &Network, sender: &Muster) {
    network.heal_all();
    for pause in [MILLI; 200].into_iter().chain([SECOND / 2; 20]) {
        sender.try_broadcast("room", "secret").unwrap();
        sleep(pause).await;
    }
}

/// Returns whether the inbox has got a message, and whether it was told to check its access.
fn unread(inbox: &mut Inbox) -> (bool, bool) {
    let items: Vec<Received> = std::iter::from_fn(|| inbox.try_recv()).collect();
    let is_told =
        |item: &Received| matches!(item, Received::Gap(gap) if gap.cause() == GapCause::PresumedDead);
    (items.iter().any(|item| matches!(item, Received::Message(_))), items.iter().any(is_told))
}

// Catches: a removal that is not kept, that follows the broadcasts, or that takes a member which has joined since.
#[tokio::test(start_paused = true)]
async fn the_members_from_before_the_removal_receive_nothing_after_the_heal() {
    for (outage, closes) in [0, 5, 20, 40].into_iter().flat_map(|outage| [(outage, false), (outage, true)]) {
        let (network, [a, _b, c]) = three().await;
        let (mut banned, mut bystander) = (user(&c, "banned").await, user(&c, "other").await);
        let (sender, mut channel) = tokio::sync::mpsc::channel(1000);
        let first = c.join("banned", sender.clone()).await.unwrap();
        let _second = c.join_as("room", first.id().clone(), sender).await.unwrap();
        cut_off_c(&network);
        sleep(outage * SECOND).await;
        let removal =
            if closes { a.close_members("banned").await } else { a.remove_members("banned", "room").await };
        assert_eq!(removal.unwrap().count, 0);
        sleep(SECOND).await;
        let mut pardoned = user(&c, "banned").await;
        heal(&network, &a).await;
        assert!(!unread(&mut banned).0 && channel.try_recv().is_err(), "after {outage} s");
        assert_eq!(c.is_local_member("banned", banned.id()), !closes);
        assert_eq!(
            [unread(&mut bystander), unread(&mut pardoned)],
            [(true, outage == 40); 2],
            "after {outage} s"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_removal_outlives_the_crash_of_its_caller_and_a_rollout() {
    for is_rollout in [false, true] {
        let (network, [a, b, c]) = three().await;
        let mut banned = user(&c, "banned").await;
        cut_off_c(&network);
        sleep(4 * SECOND).await;
        a.close_members("banned").await.unwrap();
        let mut sender = b.clone();
        let mut successors = Vec::new();
        if is_rollout {
            for (old, name) in [(a, "d"), (b, "e")] {
                sender = start(&network, name).await;
                sender.until_ready(WATCHDOG).await.unwrap();
                successors.push(sender.clone());
                old.graceful_shutdown(WATCHDOG).await.unwrap();
            }
        } else {
            network.crash("a");
        }
        heal(&network, &sender).await;
        assert!(!unread(&mut banned).0 && !c.is_local_member("room", banned.id()), "rollout: {is_rollout}");
    }
}

// Catches: a caller that keeps nothing, because it has never met the node that is cut off.
#[tokio::test(start_paused = true)]
async fn a_node_that_has_started_during_the_outage_keeps_its_removals_too() {
    for outage in [0, 5, 40] {
        let (network, [_a, _b, c]) = three().await;
        let mut banned = user(&c, "banned").await;
        cut_off_c(&network);
        sleep(outage * SECOND).await;
        let d = start(&network, "d").await;
        d.until_ready(WATCHDOG).await.unwrap();
        d.close_members("banned").await.unwrap();
        heal(&network, &d).await;
        assert!(!unread(&mut banned).0 && !c.is_local_member("room", banned.id()), "after {outage} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_too_many_acts_as_if_presumed_dead() {
    let (network, nodes) = three().await;
    let [a, _b, c] = &nodes;
    let (mut first, mut last) = (user(c, "first").await, user(c, "last").await);
    cut_off_c(&network);
    sleep(4 * SECOND).await;
    a.close_members("first").await.unwrap();
    let long_name = "x".repeat(1000);
    futures_util::future::join_all((0..600).map(|_| a.remove_members(&long_name, &long_name))).await;
    a.close_members("last").await.unwrap();
    heal(&network, a).await;
    assert_eq!((unread(&mut first), unread(&mut last).0), ((true, true), false));

    // The confirmed removals are not kept.
    settle(&nodes).await;
    cut_off_c(&network);
    sleep(4 * SECOND).await;
    heal(&network, a).await;
    assert_eq!(unread(&mut first), (true, false));
}
