//! "Delivered or told": members receive every acknowledged broadcast or get a gap, and get none without a fault.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_router::transport::Lane;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::{Fault, Network};
use muster_router::{
    Delivered, Gap, GapCause, Membership, Message, Muster, NodeId, Received, Status, Subscriber, Subscription,
};
use tokio::time::sleep;

use crate::support::{
    GatedTransport, WATCHDOG, cluster, eventually, group_routed_by, node_id, settle, start, start_alone,
};

const SECOND: Duration = Duration::from_secs(1);
/// Longer than the reconnect grace and the ping timeout, so that both ends of a cut link see it down.
const OUTAGE: Duration = Duration::from_secs(6);
/// Longer than the time after which a lost peer is presumed dead.
const MINUTE: Duration = Duration::from_secs(60);

/// Empties the mailbox, and returns the number of messages and the gaps.
fn read(inbox: &mut Subscription) -> (u64, Vec<Gap>) {
    let (mut messages, mut gaps) = (0, Vec::new());
    while let Some(received) = inbox.try_recv_or_gap() {
        match received {
            Received::Message(_) => messages += 1,
            Received::Gap(gap) => gaps.push(gap),
        }
    }
    (messages, gaps)
}

/// Records each gap as "cause node missed". Unlike a mailbox, it does not merge them.
#[derive(Clone, Default)]
struct GapLog(Arc<Mutex<Vec<String>>>);

impl GapLog {
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

impl Subscriber for GapLog {
    fn deliver(&self, _: &Message) -> Delivered {
        Delivered::Accepted
    }

    fn on_gap(&self, gap: &Gap) {
        let node = gap.node().map_or("several", NodeId::as_str);
        self.0.lock().unwrap().push(format!("{:?} {node} {}", gap.cause(), gap.missed()));
    }
}

async fn watch(muster: &Muster, group: &str) -> (GapLog, Membership) {
    let log = GapLog::default();
    (log.clone(), muster.join(group, log).await.unwrap())
}

async fn start_ready(network: &Network, name: &str) -> Muster {
    let muster = start_alone(network, name).await;
    muster.until_ready(WATCHDOG).await.unwrap();
    muster
}

// Catches: 25 `Ok`, 25 lost and `missed()` 0; a known gap on a group that was idle during the cut
#[tokio::test(start_paused = true)]
async fn broadcasts_during_a_cut_are_a_known_gap_on_their_group_only() {
    for router in ["a", "b", "c"] {
        let network = Network::new();
        let all = cluster(&network, ["a", "b", "c"]).await;
        let [a, b, _] = &all;
        let room = group_routed_by(a, router, "room");
        let mut inbox = b.subscribe(room.as_str()).await.unwrap();
        let mut idle = b.subscribe("idle").await.unwrap();
        a.broadcast("idle", "before the cut").await.unwrap();

        network.cut("a", "b");
        network.cut("b", "c");
        let mut receipts = tokio::task::JoinSet::new();
        for _ in 0..25 {
            let (a, room) = (a.clone(), room.clone());
            receipts.spawn(async move { a.broadcast(room.as_str(), "lost").await });
            sleep(SECOND / 10).await;
        }
        assert!(receipts.join_all().await.iter().all(Result::is_ok));
        network.heal_all();
        sleep(SECOND).await;
        settle(&all).await;
        a.broadcast(room.as_str(), "after").await.unwrap();

        let Some(Received::Gap(gap)) = inbox.recv_or_gap().await else { panic!("the gap must come first") };
        assert_eq!(
            (gap.cause(), gap.is_known(), gap.missed()),
            (GapCause::Disconnected, true, 25),
            "{router}"
        );
        assert_eq!((read(&mut inbox), inbox.missed()), ((1, vec![]), 25));
        let (messages, gaps) = read(&mut idle);
        assert!(messages == 1 && !gaps.iter().any(Gap::is_known) && idle.missed() == 0, "{gaps:?}");
        assert_eq!(b.summary().counters.gaps_disconnected, 1);
    }
}

// Catches: known gaps for broadcasts that waited in the frozen node's buffers; a discount of one that did not
#[tokio::test(start_paused = true)]
async fn a_frozen_node_is_told_only_of_the_broadcasts_that_did_not_arrive() {
    let network = Network::builder().link(LinkConfig::default()).build();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let mut inboxes = Vec::new();
    for room in 0..100 {
        inboxes.push(c.subscribe(format!("room{room}")).await.unwrap());
    }
    network.freeze("c");
    for room in 0..100 {
        for origin in [&a, &b] {
            origin.try_broadcast(format!("room{room}"), "x").unwrap();
        }
        sleep(SECOND / 25).await;
    }
    network.thaw("c");
    sleep(MINUTE).await;
    let mut complete = 0;
    for (room, inbox) in inboxes.iter_mut().enumerate() {
        let (messages, gaps) = read(inbox);
        assert_eq!(messages + inbox.missed(), 2, "room {room}: {messages} messages, {gaps:?}");
        complete += usize::from(messages == 2);
    }
    assert!((1..100).contains(&complete), "the sessions must end during the traffic: {complete}");
}

// Catches: a crash that members never learn of, a reader that is not woken, and gaps long after the crash
#[tokio::test(start_paused = true)]
async fn a_crash_is_one_possible_gap_also_with_a_restart() {
    let network = Network::new();
    let [_a, b, _c] = cluster(&network, ["a", "b", "c"]).await;
    let mut inbox = b.subscribe("room").await.unwrap();
    let (log, _member) = watch(&b, "room").await;
    network.crash("c");
    let Some(Received::Gap(gap)) = inbox.recv_or_gap().await else { panic!("no gap") };
    assert_eq!((gap.cause(), gap.is_known(), inbox.missed()), (GapCause::PeerLost, false, 0));
    sleep(MINUTE).await;
    let (later, _member) = watch(&b, "room").await;
    sleep(MINUTE).await;
    assert_eq!((log.take(), later.take()), (vec!["PeerLost c 0".to_owned()], vec![]));

    let _c = start_ready(&network, "c").await;
    sleep(SECOND).await;
    assert_eq!(log.take(), [""; 0]);

    // A restart that comes before the session has ended.
    network.crash("c");
    let _c = start_ready(&network, "c").await;
    sleep(MINUTE).await;
    assert_eq!((log.take().len(), later.take().len()), (1, 1));
}

// Catches: a possible gap for every member of the cluster after a short cut
#[tokio::test(start_paused = true)]
async fn a_node_that_returns_from_a_short_cut_raises_gaps_only_where_broadcasts_were_missed() {
    let (network, names) = (Network::new(), ["a", "b", "c", "d", "e", "f"]);
    let all = cluster(&network, names).await;
    let mut members = Vec::new();
    for (node, room) in all.iter().flat_map(|node| (0..20).map(move |room| (node, room))) {
        let group = format!("room{room}");
        members.push((node.node().clone(), room, node.subscribe(group).await.unwrap()));
    }
    names[1..].iter().for_each(|other| network.cut("a", other));
    for _ in 0..30 {
        all[0].try_broadcast("room0", "from the cut-off node").unwrap();
        all[1].try_broadcast("room1", "from the others").unwrap();
        sleep(SECOND / 10).await;
    }
    network.heal_all();
    sleep(MINUTE).await;
    for (node, room, inbox) in &mut members {
        let ((messages, gaps), sent) = (read(inbox), if *room < 2 { 30 } else { 0 });
        assert_eq!(!gaps.is_empty(), messages < sent, "room {room} on {node}: {messages} messages, {gaps:?}");
    }
    assert_eq!(all.iter().map(|node| node.summary().counters.gaps_peer_lost).sum::<u64>(), 0);
}

// Catches: an only gap that comes before the cut-off origin's last broadcast
#[tokio::test(start_paused = true)]
async fn a_silent_origin_that_never_returns_is_a_gap_after_its_last_broadcast() {
    let network = Network::new();
    let [a, b, _c] = cluster(&network, ["a", "b", "c"]).await;
    let (log, _member) = watch(&b, "room").await;
    ["b", "c"].iter().for_each(|other| network.cut("a", other));
    sleep(9 * SECOND).await;
    a.broadcast("room", "lost").await.unwrap();
    assert_eq!(log.take(), ["PeerLost a 0"]);
    network.crash("a");
    let _replacement = start_ready(&network, "a2").await;
    sleep(MINUTE).await;
    assert_eq!(log.take(), ["PeerLost a 0"]);
}

/// Cuts c off, and returns all that it learns in a minute: its receipts' `skipped` and its members' gaps, by time.
async fn seen_by_the_minority(cut: fn(&Network, &str, &str)) -> Vec<(Vec<NodeId>, Vec<String>)> {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let _members = (watch(&a, "room").await, watch(&b, "room").await);
    let (log, _member) = watch(&c, "room").await;
    // Between the ends of the two sessions, c has lost only one of its peers.
    cut(&network, "c", "a");
    sleep(SECOND).await;
    cut(&network, "c", "b");
    let mut seen = Vec::new();
    for _ in 0..120 {
        sleep(SECOND / 2).await;
        seen.push((c.broadcast("room", "x").await.unwrap().skipped, log.take()));
    }
    seen
}

// Catches: a node behind a stopped proxy that takes its peers for dead, so that its receipts look complete
#[tokio::test(start_paused = true)]
async fn refused_dials_change_no_receipt_or_gap_outside_the_majority() {
    let refused = seen_by_the_minority(Network::refuse).await;
    for (skipped, _) in &refused {
        assert_eq!(*skipped, [node_id("a"), node_id("b")]);
    }
    assert_eq!(refused, seen_by_the_minority(Network::cut).await);
}

// Catches: taking a node for dead that the rest of the cluster still reaches
#[tokio::test(start_paused = true)]
async fn a_node_behind_one_refusing_link_is_named_and_reports_what_was_missed() {
    let network = Network::new();
    let [a, _b, c] = cluster(&network, ["a", "b", "c"]).await;
    let inbox = c.subscribe("room").await.unwrap();
    network.refuse("a", "c");
    sleep(MINUTE).await;
    assert_eq!(a.broadcast("room", "lost").await.unwrap().skipped, [node_id("c")]);
    network.heal_all();
    sleep(SECOND).await;
    assert_eq!(inbox.missed(), 1);
}

// Catches: a majority that waits for the grace period despite a refusal, or drops the record of a node that returns
#[tokio::test(start_paused = true)]
async fn the_majority_tells_of_a_refused_node_early_and_once() {
    let network = Network::new();
    let [a, _b, c] = cluster(&network, ["a", "b", "c"]).await;
    let (log, _member) = watch(&a, "room").await;
    let inbox = c.subscribe("room").await.unwrap();
    network.refuse_between(&["a", "b"], &["c"]);
    sleep(3 * SECOND).await;
    assert_eq!(log.take(), ["PeerLost c 0"]);
    a.broadcast("room", "lost").await.unwrap();
    c.broadcast("room", "lost").await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(log.take(), [""; 0]);
    network.heal_all();
    sleep(SECOND).await;
    assert_eq!(log.take(), ["Disconnected c 1"]);
    assert_eq!(inbox.missed(), 1);
}

// Catches: a returning node that names a peer which has shut down meanwhile, and tells new members of it later
#[tokio::test(start_paused = true)]
async fn a_returning_node_stops_waiting_for_a_peer_that_has_shut_down() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    network.refuse_between(&["a", "b"], &["c"]);
    sleep(10 * SECOND).await;
    let (earlier, _member) = watch(&c, "room").await;
    b.graceful_shutdown(WATCHDOG).await.unwrap();
    earlier.take();
    network.heal_all();
    settle(&[a, c.clone()]).await;
    sleep(SECOND).await;
    assert!(earlier.take().contains(&"PeerLost b 0".to_owned()));
    let (later, _member) = watch(&c, "room").await;
    assert_eq!(c.broadcast("other", "x").await.unwrap().skipped, []);
    sleep(20 * SECOND).await;
    assert_eq!(later.take(), [""; 0]);
}

// Catches: an empty `skipped` once the view has dropped the absent node; one that names a dead node for ever
#[tokio::test(start_paused = true)]
async fn receipts_name_an_absent_node_until_it_is_presumed_dead() {
    for router in ["a", "b", "c"] {
        let network = Network::new();
        let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
        let room = group_routed_by(&a, router, "room");
        let _members = (b.subscribe(&room).await.unwrap(), c.subscribe(&room).await.unwrap());
        ["a", "b"].iter().for_each(|other| network.cut("c", other));
        for _ in 0..20 {
            assert_eq!(a.broadcast(&room, "x").await.unwrap().skipped, [c.node().clone()], "router {router}");
            sleep(SECOND / 2).await;
        }
        sleep(MINUTE).await;
        assert_eq!(a.broadcast(&room, "x").await.unwrap().skipped, []);
    }
}

// Catches: gaps from planned changes, among them broadcasts that are in flight when their origin shuts down
#[tokio::test(start_paused = true)]
async fn rolling_restarts_and_scale_out_raise_no_gap() {
    let network = Network::new();
    network.rule("*", "*", Fault::Delay(SECOND / 1000..SECOND / 200));
    let [stays, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let mut inbox = stays.subscribe("room").await.unwrap();
    let mut sent = 0;
    let mut nodes = Vec::new();
    for (old, drains) in [(b, true), (c, false)] {
        if drains {
            old.drain(WATCHDOG).await.unwrap();
        }
        for _ in 0..20 {
            old.try_broadcast("room", "in flight at the shutdown").unwrap();
        }
        old.shutdown().await;
        // Two nodes start together, and each is used as soon as it is ready.
        let serve = async |name: String| {
            let muster = start_ready(&network, &name).await;
            let member = watch(&muster, "room").await;
            muster.broadcast("room", "hello").await.unwrap();
            (muster, member)
        };
        let (restarted, added) = tokio::join!(serve(old.node().to_string()), serve(format!("new{sent}")));
        nodes.extend([restarted, added]);
        sent += 22;
    }
    sleep(MINUTE).await;
    assert_eq!(read(&mut inbox), (sent, vec![]));
    for (muster, (log, _)) in &nodes {
        assert_eq!(log.take(), [""; 0], "on {}", muster.node());
    }
}

// Catches: a record that grows without bound, or that overflows in silence
#[tokio::test(start_paused = true)]
async fn a_record_that_overflows_becomes_a_possible_gap() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let name = |number: usize| format!("{number:0250}");
    let (first, _member) = watch(&b, &name(0)).await;
    let (last, _member) = watch(&b, &name(3_999)).await;
    network.cut("a", "b");
    sleep(OUTAGE).await;
    for number in 0..4_000 {
        a.broadcast(name(number).as_str(), "lost").await.unwrap();
    }
    network.heal_all();
    sleep(SECOND).await;
    assert_eq!(first.take(), ["Disconnected a 1", "NoRecord a 0"]);
    assert_eq!(last.take(), ["NoRecord a 0"]);
}

// Catches: a node that believes it is alone and broadcasts; gaps on members that joined after the meeting
#[tokio::test(start_paused = true)]
async fn a_first_meeting_concerns_only_older_members_and_only_if_the_peer_has_broadcast() {
    let network = Network::new();
    network.cut("a", "b");
    let (a, b) = (start_ready(&network, "a").await, start_ready(&network, "b").await);
    let (on_a, _member) = watch(&a, "room").await;
    let (older, _member) = watch(&b, "room").await;
    a.broadcast("room", "unseen on b").await.unwrap();
    network.heal_all();
    settle(&[b.clone(), a]).await;
    let (newer, _member) = watch(&b, "room").await;
    sleep(MINUTE).await;
    assert_eq!(older.take(), ["FirstMeeting a 0"]);
    assert_eq!((newer.take(), on_a.take()), (vec![], vec![]));
}

// Catches: a record that is discarded when it is sent
#[tokio::test(start_paused = true)]
async fn a_record_survives_a_second_cut_before_it_arrives() {
    let network = Network::new();
    let (transport, gates) = GatedTransport::new(&network, "a");
    let a = Muster::builder("rooms").transport(transport).start().await.unwrap();
    let b = start(&network, "b").await;
    settle(&[a.clone(), b.clone()]).await;
    let inbox = b.subscribe("room").await.unwrap();
    sleep(SECOND).await;
    for _ in 0..2 {
        network.cut("a", "b");
        sleep(OUTAGE).await;
        a.broadcast("room", "lost").await.unwrap();
        assert_eq!(inbox.missed(), 0);
        // The lane carries a's request for capabilities, and is blocked before the answer arrives.
        network.delay("b", "a", SECOND / 10..SECOND / 5);
        gates.unblock("b", Lane::Control);
        network.heal_all();
        eventually("a asks", || a.status() != Status::Ready).await;
        gates.block("b", Lane::Control);
        eventually("a reconnects", || a.summary().connected.len() == 1).await;
    }
    gates.unblock("b", Lane::Control);
    sleep(SECOND).await;
    assert_eq!(inbox.missed(), 2);
}

// Catches: a member that joins after its node lost the origin, while the origin still routes by the old view
#[tokio::test(start_paused = true)]
async fn a_member_that_joins_before_the_origin_notices_a_cut_is_told() {
    let network =
        Network::builder().link(LinkConfig { reconnect_grace: SECOND / 100, ..Default::default() }).build();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let room = group_routed_by(&a, "a", "room");
    network.cut_seen_by("b", "a");
    settle(std::slice::from_ref(&b)).await;
    let (log, _member) = watch(&b, &room).await;
    assert_eq!(a.broadcast(room.as_str(), "to no holder").await.unwrap().nodes, Some(0));
    // Long enough for a to notice, and within b's grace period.
    sleep(4 * SECOND).await;
    network.heal_all();
    sleep(SECOND).await;
    assert_eq!(log.take(), ["PeerLost a 0"]);
}

// Catches: an origin that wakes from a pause and routes by its old view, past a member that was told before:
// one whose join was pending when the session ended, or one that was told when the origin was presumed dead
#[tokio::test(start_paused = true)]
async fn a_member_that_a_paused_origin_never_heard_of_is_told_when_the_origin_returns() {
    for (before_join, after_join) in [(Duration::ZERO, SECOND), (OUTAGE, MINUTE)] {
        let network = Network::new();
        let [a, b] = cluster(&network, ["a", "b"]).await;
        let room = group_routed_by(&a, "a", "room");
        let (old, _old) = watch(&b, "idle").await;
        network.freeze("a");
        sleep(before_join).await;
        let (log, _member) = watch(&b, &room).await;
        sleep(after_join).await;
        // In the grace period; or at the join, and when the origin is presumed dead.
        assert_eq!(log.take().len(), if after_join == MINUTE { 2 } else { 0 });
        old.take();
        assert_eq!(a.broadcast(room.as_str(), "to no holder").await.unwrap().nodes, Some(0));
        network.thaw("a");
        sleep(MINUTE).await;
        assert_eq!((log.take(), old.take()), (vec!["PeerLost a 0".to_owned()], vec![]), "{before_join:?}");
    }
}

// Catches: a record that leaves with its origin, after the members have already resynchronized
#[tokio::test(start_paused = true)]
async fn an_origin_that_drains_away_during_a_cut_is_a_gap_after_the_cut() {
    let network = Network::new();
    let [a, b, _c] = cluster(&network, ["a", "b", "c"]).await;
    network.cut("a", "b");
    network.cut("b", "c");
    sleep(MINUTE).await;
    let (log, _member) = watch(&b, "room").await;
    sleep(SECOND).await;
    assert_eq!(log.take(), ["PeerLost several 0"]);
    a.broadcast("room", "lost").await.unwrap();
    a.drain(WATCHDOG).await.unwrap();
    a.shutdown().await;
    network.heal_all();
    sleep(OUTAGE).await;
    assert_eq!(log.take(), ["PresumedDead several 0", "PeerLost c 0", "PeerLost a 0"]);
}

// Catches: treating a holder that only the router has lost as cut from the origin too
#[tokio::test(start_paused = true)]
async fn a_holder_that_is_cut_from_the_router_only_receives_everything() {
    let network = Network::new();
    let [a, b, _c] = cluster(&network, ["a", "b", "c"]).await;
    let room = group_routed_by(&a, "c", "room");
    let mut inbox = b.subscribe(room.as_str()).await.unwrap();
    network.cut("b", "c");
    for _ in 0..25 {
        a.broadcast(room.as_str(), "arrives").await.unwrap();
        sleep(SECOND / 5).await;
    }
    network.heal_all();
    sleep(SECOND).await;
    assert_eq!((read(&mut inbox).0, inbox.missed()), (25, 0));
}

// Catches: a goodbye that hides broadcasts which never left the origin's queue
#[tokio::test(start_paused = true)]
async fn a_shutdown_reports_the_broadcasts_that_it_could_not_send() {
    let network = Network::new();
    let (transport, gates) = GatedTransport::new(&network, "a");
    let a = Muster::builder("rooms").transport(transport).start().await.unwrap();
    let b = start(&network, "b").await;
    settle(&[a.clone(), b.clone()]).await;
    let room = group_routed_by(&a, "a", "room");
    let (log, _member) = watch(&b, &room).await;
    let (idle, _member) = watch(&b, "idle").await;
    gates.block("b", Lane::Data);
    (0..3).for_each(|_| a.try_broadcast(room.as_str(), "stuck").unwrap());
    a.shutdown().await;
    sleep(MINUTE).await;
    assert_eq!((log.take(), idle.take()), (vec!["Disconnected a 3".to_owned()], vec![]));
}
