//! Inboxes, and broadcasts to several groups.

use std::time::Duration;

use futures_util::StreamExt;
use muster_router::transport::memory::{Fault, Network};
use muster_router::*;
use tokio::time::{Instant, sleep, timeout};

use crate::support::*;

const MILLISECOND: Duration = Duration::from_millis(1);

/// Drains an inbox. A message is shown as `group:payload`, and a gap as `group-missed`, with `*` for all groups.
fn read(inbox: &mut Inbox) -> Vec<String> {
    let name = |group: &Group| String::from_utf8_lossy(group.as_bytes()).into_owned();
    let show = |item| match item {
        Received::Message(it) => format!("{}:{}", name(it.group()), String::from_utf8_lossy(it.payload())),
        Received::Gap(gap) => format!("{}-{}", gap.group().map_or("*".into(), name), gap.missed()),
    };
    std::iter::from_fn(|| inbox.try_recv()).map(show).collect()
}

fn rooms(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("r{n}")).collect()
}

async fn inbox_in(node: &Muster, groups: impl IntoIterator<Item: Into<Group>>) -> Inbox {
    let inbox = node.inbox();
    inbox.join_all(groups).await.unwrap();
    inbox
}

#[tokio::test(start_paused = true)]
async fn an_inbox_joins_and_leaves_from_any_task() {
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    let mut inbox = inbox_in(&a, ["x", "y", "x"]).await;
    let handle = inbox.handle();
    tokio::spawn(async move { handle.join_all(["y", "z"].iter().map(|name| &name[..])).await })
        .await
        .unwrap()
        .unwrap();
    assert_eq!(inbox.groups(), ["x", "y", "z"].map(Group::from));
    assert!(inbox.leave("y") && !inbox.leave("y"), "a repeated join needs one leave");
    for group in ["x", "y", "z"] {
        b.broadcast(group, "1").await.unwrap();
        b.broadcast_with(group, "2", BroadcastOptions::default().except(inbox.id().clone())).await.unwrap();
    }
    inbox.leave_all(["x", "z"]);
    assert_eq!(read(&mut inbox), ["x:1", "z:1"]);
    assert!(timeout(100 * MILLISECOND, inbox.next()).await.is_err(), "an inbox without groups stays open");

    inbox.join("x").await.unwrap();
    let handle = inbox.handle();
    drop(inbox);
    assert_eq!(a.local_member_count("x"), 0);
    assert_eq!(handle.join("x").await, Err(JoinError::InboxClosed));
}

#[tokio::test(start_paused = true)]
async fn a_bulk_join_takes_one_round_trip_and_is_undone_whole() {
    let network = Network::new();
    let [a, _b] = cluster(&network, ["a", "b"]).await;
    network.rule("*", "*", Fault::Delay(20 * MILLISECOND..21 * MILLISECOND));
    let (inbox, began) = (inbox_in(&a, ["kept"]).await, Instant::now());
    assert!(matches!(inbox.join_all(["kept", "new", ""]).await, Err(JoinError::Name(_))));
    assert!(timeout(MILLISECOND, inbox.join_all(rooms(20).iter().chain([&"kept".into()]))).await.is_err());
    assert_eq!(inbox.groups(), [Group::from("kept")]);
    assert_eq!(rooms(20).iter().chain([&"kept".into()]).map(|it| a.local_member_count(it)).sum::<usize>(), 1);
    inbox.join_all(rooms(300)).await.unwrap();
    assert!(began.elapsed() < 100 * MILLISECOND, "{:?}", began.elapsed());

    let (handle, far) = (inbox.handle(), group_routed_by(&a, "b", "far"));
    let (joined, ()) = tokio::join!(handle.join(&far), async { drop(inbox) });
    assert_eq!((joined, a.local_member_count(&far)), (Err(JoinError::InboxClosed), 0));
}

#[tokio::test(start_paused = true)]
async fn a_leave_undoes_a_join_in_progress() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    network.rule("*", "*", Fault::Delay(20 * MILLISECOND..21 * MILLISECOND));
    let [near, far, kept] =
        [("a", "near"), ("b", "far"), ("b", "kept")].map(|it| group_routed_by(&a, it.0, it.1));
    let mut inbox = a.inbox();
    let leave = async {
        sleep(MILLISECOND).await;
        assert!(inbox.leave(&near) && inbox.leave(&far) && !inbox.leave(&near));
        assert_eq!(a.local_member_count(&near), 0);
    };
    tokio::join!(inbox.join_all([&near, &far, &kept]), leave).0.unwrap();
    for group in [&near, &far, &kept] {
        b.broadcast(group, "x").await.unwrap();
    }
    assert_eq!((read(&mut inbox), inbox.groups()), (vec![format!("{kept}:x")], vec![Group::from(&kept)]));
}

#[tokio::test(start_paused = true)]
async fn a_dropped_broadcast_to_several_groups_is_a_gap_for_all() {
    let a = start(&Network::new(), "a").await;
    for (overflow, expected) in
        [(Overflow::DropNewest, ["x:first", "*-1"]), (Overflow::DropOldest, ["*-1", "x:second"])]
    {
        let mut inbox = a.inbox_with(MailboxOptions::default().capacity(1).overflow(overflow));
        inbox.join_all(["x", "y"]).await.unwrap();
        for payload in ["first", "second"] {
            a.broadcast_to_groups(["x", "y"], payload, BroadcastOptions::default()).await.unwrap();
        }
        assert_eq!(read(&mut inbox), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_inbox_without_groups_ends_with_its_scope() {
    let a = start(&Network::new(), "a").await;
    let mut inbox = a.inbox();
    assert_eq!(tokio::join!(inbox.recv(), a.shutdown()).0, None);
    assert_eq!(inbox.closed_reason(), Some(ClosedReason::Stopped));
    assert_eq!((a.inbox().recv().await, inbox.join("x").await), (None, Err(JoinError::Stopped)));
}

#[tokio::test(start_paused = true)]
async fn a_flooded_room_pushes_out_no_message_unnoticed() {
    let a = start(&Network::new(), "a").await;
    for (overflow, expected) in [
        (Overflow::DropNewest, ["quiet:0", "busy:1", "busy-4", "quiet-1"]),
        (Overflow::DropOldest, ["quiet-2", "busy-3", "busy:5", "busy:6"]),
    ] {
        let mut inbox = a.inbox_with(MailboxOptions::default().capacity(2).overflow(overflow));
        inbox.join_all(["busy", "quiet"]).await.unwrap();
        for n in 0..7 {
            a.broadcast(if n == 0 || n == 3 { "quiet" } else { "busy" }, n.to_string()).await.unwrap();
        }
        assert_eq!(read(&mut inbox), expected);
    }
    let mut inbox = a.inbox_with(MailboxOptions::default().capacity(1));
    inbox.join_all(rooms(100)).await.unwrap();
    for room in rooms(100) {
        a.broadcast(room, "x").await.unwrap();
    }
    assert_eq!(read(&mut inbox), ["r0:x", "*-99"], "gaps must not grow with the number of groups");
}

#[tokio::test(start_paused = true)]
async fn a_lost_node_is_one_gap_for_all_groups() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let mut inbox = inbox_in(&a, rooms(300)).await;
    b.broadcast("elsewhere", "x").await.unwrap();
    network.crash("b");
    let mut gaps = Vec::new();
    while let Ok(Some(Received::Gap(gap))) = timeout(Duration::from_secs(10), inbox.recv()).await {
        gaps.push((gap.cause(), gap.group().cloned()));
    }
    assert_eq!(gaps, [(GapCause::PeerLost, None)]);
}

#[tokio::test(start_paused = true)]
async fn a_member_of_several_groups_receives_their_broadcast_once() {
    let nodes = cluster(&Network::new(), ["a", "b", "c"]).await;
    let (groups, mut inboxes) = (["team", "admins", "user:7", "team"], Vec::new());
    for node in &nodes {
        for joined in [&groups[..], &groups[1..3], &["user:7", "other"], &["other"]] {
            inboxes.push(inbox_in(node, joined).await);
        }
    }
    let mut subscription = nodes[1].subscribe("admins").await.unwrap();
    for (delivery, excluded) in
        [(Delivery::Acknowledged, 0), (Delivery::Acknowledged, 5), (Delivery::AtMostOnce, 8)]
    {
        let options = BroadcastOptions::default().except(inboxes[excluded].id().clone()).header("", "h");
        let receipt = nodes[0].broadcast_to_groups(groups, "x", options.delivery(delivery)).await.unwrap();
        match delivery {
            Delivery::Acknowledged => assert_eq!((receipt.nodes, receipt.skipped), (Some(3), Vec::new())),
            _ => sleep(MILLISECOND).await,
        }
        for (index, inbox) in inboxes.iter_mut().enumerate() {
            let expected = ["team:x", "admins:x", "user:7:x"].get(index % 4).filter(|_| index != excluded);
            assert_eq!(read(inbox), Vec::from_iter(expected.copied()), "inbox {index}");
        }
        let message = subscription.try_recv().unwrap();
        assert_eq!((message.id(), message.headers()), (&receipt.id, &[(String::new(), "h".into())][..]));
    }
    assert_eq!(nodes[0].summary().counters.flooded, 0);
}

#[tokio::test(start_paused = true)]
async fn a_thousand_groups_share_one_payload() {
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    let (mut all, mut last) = (inbox_in(&b, rooms(1000)).await, inbox_in(&b, ["r999"]).await);
    let (before, payload) = (a.summary().counters.bytes_out, vec![b'x'; 1 << 20]);
    a.broadcast_to_groups(rooms(1000), payload.clone(), BroadcastOptions::default()).await.unwrap();
    assert!(a.summary().counters.bytes_out - before < (1 << 20) + 10_000);
    assert_eq!((read(&mut all).len(), read(&mut last)[0].len()), (1, "r999:".len() + payload.len()));

    let send =
        |groups: Vec<String>| a.broadcast_to_groups(groups, payload.clone(), BroadcastOptions::default());
    assert!(matches!(send(rooms(10_000)).await, Err(BroadcastError::TooManyGroups { .. })));
    assert!(matches!(send(vec!["r0".into(), String::new()]).await, Err(BroadcastError::Name(_))));
    assert_eq!(send(Vec::new()).await.unwrap().nodes, Some(0));
    assert_eq!(all.try_recv(), None);
}

#[tokio::test(start_paused = true)]
async fn a_broadcast_to_several_groups_keeps_its_place_in_the_callers_order() {
    let network = Network::new();
    let [a, _b, c] = cluster(&network, ["a", "b", "c"]).await;
    let room = group_routed_by(&a, "b", "room");
    let mut inboxes = [inbox_in(&c, [&room]).await, inbox_in(&a, [&room]).await];
    network.rule("b", "c", Fault::Delay(20 * MILLISECOND..21 * MILLISECOND));
    for n in 0..12 {
        match n % 3 {
            0 => a.try_broadcast(&room, n.to_string()).unwrap(),
            1 => drop(
                a.broadcast_to_groups([&room[..], "x"], n.to_string(), Default::default()).await.unwrap(),
            ),
            _ => drop(a.broadcast(&room, n.to_string()).await.unwrap()),
        }
        // The next broadcast to several groups waits for c, and the routed one after it could reach c at once.
        match n {
            6 => network.cut("a", "c"),
            8 => network.heal("a", "c"),
            _ => {}
        }
    }
    sleep(Duration::from_secs(2)).await;
    for inbox in &mut inboxes {
        assert_eq!(read(inbox), (0..12).map(|n| format!("{room}:{n}")).collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_broadcast_to_several_groups_is_a_gap_in_each() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let mut inbox = inbox_in(&b, ["x", "y", "z"]).await;
    network.cut("a", "b");
    // Once while the link is suspect, and once while it is down.
    for _ in 0..2 {
        let receipt = a.broadcast_to_groups(["x", "y"], "lost", BroadcastOptions::default()).await.unwrap();
        assert_eq!(receipt.skipped, [node_id("b")]);
        eventually("the link is down", || a.summary().capabilities.is_empty()).await;
    }
    network.heal_all();
    sleep(Duration::from_secs(4)).await;
    let mut gaps = read(&mut inbox);
    gaps.sort();
    assert_eq!(gaps, ["x-2", "y-2"]);
}
