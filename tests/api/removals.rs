//! Removing and closing members from another node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use muster_router::transport::memory::Network;
use muster_router::*;
use parking_lot::Mutex;

use crate::support::*;

async fn three_nodes() -> (Network, [Muster; 3]) {
    let network = Network::with_seed(1);
    for (from, to) in [("a", "b"), ("a", "c"), ("b", "c")] {
        let latency = Duration::from_millis(2)..Duration::from_millis(10);
        network.delay(from, to, latency.clone());
        network.delay(to, from, latency);
    }
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    (network, nodes)
}

async fn inbox_in(node: &Muster, groups: &[&str]) -> Inbox {
    let inbox = node.inbox();
    inbox.join_all(groups).await.unwrap();
    inbox
}

fn unread(inbox: &mut Inbox) -> Vec<Received> {
    std::iter::from_fn(|| inbox.try_recv()).collect()
}

fn notice(group: &str) -> Gap {
    Gap::new(GapCause::Removed, Some(group.into()), 0)
}

fn count_of_complete(result: Result<Removal, RemovalError>) -> usize {
    let removal = result.unwrap();
    assert!(removal.missing.is_empty() && removal.outdated.is_empty(), "{removal:?}");
    removal.count
}

#[tokio::test(start_paused = true)]
async fn a_user_with_full_inboxes_leaves_the_room_on_every_node_and_can_rejoin() {
    let (_network, [a, b, c]) = three_nodes().await;
    let mut devices = Vec::new();
    for node in [&a, &b, &c] {
        devices.push(inbox_in(node, &["user:7", "room"]).await);
    }
    let mut publisher = a.publisher();
    for _ in 0..1030 {
        publisher.publish("room", "early").await.unwrap();
    }
    publisher.flush().await.unwrap();
    let mut elsewhere = inbox_in(&b, &["user:7", "other"]).await;
    let mut bystander = inbox_in(&b, &["user:8", "room"]).await;

    assert_eq!(count_of_complete(a.remove_members("user:7", "room").await), 3);
    assert_eq!(count_of_complete(b.remove_members("user:7", "room").await), 0);
    c.broadcast("room", "late").await.unwrap();
    assert!(matches!(unread(&mut bystander)[..], [Received::Message(_)]));
    assert_eq!(unread(&mut elsewhere), []);
    let overflow = Gap::new(GapCause::Overflow, Some("room".into()), 6);
    for device in &mut devices {
        assert_eq!(unread(device)[1024..], [overflow.clone(), notice("room")].map(Received::Gap));
        assert_eq!(device.groups(), ["user:7".into()]);
    }

    assert!(!devices[0].leave("room"));
    devices[1].join("room").await.unwrap();
    c.broadcast("room", "back").await.unwrap();
    assert!(matches!(unread(&mut devices[1])[..], [Received::Message(_)]));
    assert!(devices[1].leave("room"));
    assert_eq!(a.member_count("room").await.unwrap().count, 1);
}

#[tokio::test(start_paused = true)]
async fn each_notice_survives_evictions_and_a_gap_for_all_groups() {
    let (network, [a, b, _c]) = three_nodes().await;
    let rooms: Vec<String> = (0..70).map(|number| format!("room:{number}")).collect();
    let mut inbox = b.inbox_with(MailboxOptions::default().capacity(1).overflow(Overflow::DropOldest));
    inbox.join("user").await.unwrap();
    inbox.join_all(&rooms).await.unwrap();
    for room in &rooms {
        a.broadcast(room, "evicts the last").await.unwrap();
        a.remove_members("user", room).await.unwrap();
    }
    network.crash("c");
    advance_time(Duration::from_secs(10)).await;
    let items = unread(&mut inbox);
    for room in &rooms {
        assert!(items.contains(&Received::Gap(notice(room))), "{room}");
    }
    assert!(items.iter().any(|item| matches!(item, Received::Gap(gap) if gap.cause() == GapCause::PeerLost)));
}

#[derive(Default)]
struct GapRecorder(Mutex<Vec<Gap>>);

impl Subscriber for GapRecorder {
    fn deliver(&self, _: &Message) -> Delivered {
        Delivered::Accepted
    }

    fn on_gap(&self, gap: &Gap) {
        self.0.lock().push(gap.clone());
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_member_sees_that_it_was_closed() {
    let (_network, [a, b, c]) = three_nodes().await;
    let mut inbox = inbox_in(&b, &["user", "room"]).await;
    let (sender, mut channel) = tokio::sync::mpsc::channel(1);
    let as_user = c.join("user", sender).await.unwrap();
    let recorder = Arc::<GapRecorder>::default();
    let _in_room = c.join_as("room", as_user.id().clone(), recorder.clone()).await.unwrap();
    let bystander = c.subscribe("room").await.unwrap();

    assert_eq!(count_of_complete(a.close_members("user").await), 2);
    assert_eq!(a.member_count("room").await.unwrap().count, 1);
    assert_eq!(inbox.closed_reason(), Some(ClosedReason::Removed));
    assert_eq!(inbox.recv().await, None);
    assert_eq!(inbox.join("room").await, Err(JoinError::InboxClosed));
    assert_eq!(channel.recv().now_or_never(), Some(None));
    assert_eq!(*recorder.0.lock(), [notice("room")]);

    assert_eq!(bystander.closed_reason(), None);
    assert_eq!(count_of_complete(a.remove_members("room", "room").await), 1);
    assert_eq!(bystander.closed_reason(), Some(ClosedReason::Removed));
}

// Catches: a member that the node admits after its slot has ended, and that can never leave.
#[tokio::test(start_paused = true)]
async fn a_join_in_progress_leaves_no_member_behind() {
    let (_network, [a, _b, _c]) = three_nodes().await;
    let user = group_routed_by(&a, "a", "user");
    let room = group_routed_by(&a, "b", "room");
    let inbox = inbox_in(&a, &[&user]).await;
    let (joined, removal) = tokio::join!(inbox.join(&room), a.remove_members(&user, &room));
    assert_eq!((joined, count_of_complete(removal)), (Ok(()), 0));
    assert!(inbox.leave(&room));

    let other = group_routed_by(&a, "c", "room");
    let (joined, removal) = tokio::join!(inbox.join(&other), a.close_members(&user));
    assert_eq!((joined, count_of_complete(removal)), (Err(JoinError::InboxClosed), 1));
    assert_eq!(a.local_groups(), []);
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_node_is_named_until_it_returns() {
    let (network, nodes) = three_nodes().await;
    let [a, b, c] = &nodes;
    let _devices = [inbox_in(b, &["user"]).await, inbox_in(c, &["user"]).await];
    network.cut("a", "c");
    network.cut("b", "c");
    for count in [1, 0] {
        let removal = a.close_members("user").await.unwrap();
        assert_eq!((removal.count, removal.missing), (count, vec![node_id("c")]));
        advance_time(Duration::from_secs(5)).await;
    }
    network.heal_all();
    settle(&nodes).await;
    assert_eq!((c.local_groups(), count_of_complete(a.close_members("user").await)), (vec![], 0));

    assert!(matches!(a.remove_members("user", "").await, Err(RemovalError::Name(_))));
    a.shutdown().await;
    assert_eq!(a.close_members("user").await, Err(RemovalError::Stopped));
}

// Catches: a close that returns before the scan which it shares with others has ended its memberships.
#[tokio::test(start_paused = true)]
async fn each_of_many_concurrent_closes_is_complete_when_it_returns() {
    let (_network, [a, b, _c]) = three_nodes().await;
    let close = async |number| {
        let user = format!("user:{number}");
        let inbox = inbox_in(&b, &[&user, "room"]).await;
        assert_eq!(count_of_complete(b.close_members(&user).await), 1);
        assert!(!b.is_local_member("room", inbox.id()));
    };
    let _bystander = inbox_in(&b, &["room"]).await;
    futures_util::future::join_all((0..100).map(close)).await;
    assert_eq!(a.member_count("room").await.unwrap().count, 1);
}
