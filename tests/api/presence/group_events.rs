//! The streams of groups that get their first entry or lose their last.

use futures_util::FutureExt;
use muster_router::presence::{GroupEvent, GroupWatcher};

use super::faults::{DETECTION, network_with_pings, rooms, track_in_all};
use super::*;

async fn listen(nodes: &[&Muster]) -> Vec<GroupWatcher> {
    futures_util::future::try_join_all(nodes.iter().map(|node| node.watch_groups())).await.unwrap()
}

/// Reads all streams for `time`. Returns the events of each group: `+` for occupied and `-` for vacated.
async fn events(streams: &mut [GroupWatcher], time: Duration) -> BTreeMap<String, String> {
    let mut all = BTreeMap::<String, String>::new();
    let mut merged = futures_util::stream::select_all(streams).take_until(Box::pin(tokio::time::sleep(time)));
    while let Some(event) = merged.next().await {
        let (group, sign) = match event {
            GroupEvent::Occupied(group) => (group, '+'),
            GroupEvent::Vacated(group) => (group, '-'),
            other => panic!("{other:?}"),
        };
        all.entry(group.to_string()).or_default().push(sign);
    }
    all
}

fn in_all_rooms(signs: &str) -> BTreeMap<String, String> {
    rooms().map(|room| (room, signs.to_owned())).collect()
}

#[track_caller]
fn assert_all_end_with(events: &BTreeMap<String, String>, sign: char) {
    assert!(events.len() == rooms().count() && events.values().all(|it| it.ends_with(sign)), "{events:?}");
}

// Catches: a report per node instead of per cluster, a move that counts as a vacancy, a short visit that is not
// reported, and a group that is assigned to a node without a stream.
#[tokio::test(start_paused = true)]
async fn each_change_is_reported_once_on_one_node() {
    let [a, b, c] = cluster(&Network::new(), ["a", "b", "c"]).await;
    let mut streams = listen(&[&a, &b]).await;
    assert_eq!(a.watch_groups().await.unwrap_err(), PresenceError::AlreadyWatching);
    let mut guards = track_in_all(&a, "ada").await;
    assert_eq!(events(&mut streams, MOMENT).await, in_all_rooms("+"));
    for node in [&b, &c, &a] {
        guards = track_in_all(node, "ada").await;
        assert_eq!(events(&mut streams, MOMENT).await, BTreeMap::new());
    }
    drop(guards);
    assert_eq!(events(&mut streams, MOMENT).await, in_all_rooms("-"));
    drop(track_in_all(&c, "bob").await);
    assert_eq!(events(&mut streams, DETECTION).await, in_all_rooms("+-"));
    a.shutdown().await;
    assert_eq!(streams[0].recv().await, None);
}

// Catches: a lost report when the entry's node is also the group's reporter, or crashes as `track` returns.
#[tokio::test(start_paused = true)]
async fn a_crash_of_the_entrys_node_is_reported() {
    let network = network_with_pings(1);
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let mut streams = listen(&[&a, &b, &c]).await;
    network.rule("*", "*", Fault::Delay(MOMENT..MOMENT * 2));
    let _ada = track_in_all(&a, "ada").await;
    network.crash("a");
    assert_eq!(events(&mut streams[1..], DETECTION).await, in_all_rooms("+-"));
}

// Catches: a report that is lost with a reporter whose application had not finished handling it.
#[tokio::test(start_paused = true)]
async fn another_node_repeats_the_reports_of_a_crashed_reporter() {
    let network = network_with_pings(1);
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let mut streams = listen(&[&b, &c]).await;
    let ada = track_in_all(&a, "ada").await;
    events(&mut streams, MOMENT).await;
    drop(ada);
    advance_time(MOMENT).await;
    assert!(matches!(streams[0].recv().now_or_never(), Some(Some(GroupEvent::Vacated(_)))));
    advance_time(MOMENT).await;
    network.crash("b");
    assert_all_end_with(&events(&mut streams[1..], DETECTION).await, '-');
}

// Catches: an occupied group that is reported as vacated because its reporter changes or cannot reach its owner,
// and one that stays so after a split.
#[tokio::test(start_paused = true)]
async fn only_a_split_vacates_a_group_with_entries_and_the_heal_corrects_it() {
    let network = network_with_pings(1);
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let _ada = track_in_all(&a, "ada").await;
    let mut streams = listen(&[&a, &b, &c]).await;
    let no_vacancy =
        |events: BTreeMap<String, String>| assert!(!events.values().any(|it| it.contains('-')), "{events:?}");
    assert_all_end_with(&events(&mut streams, MOMENT).await, '+');
    let d = start(&network, "d").await;
    streams.push(d.watch_groups().await.unwrap());
    no_vacancy(events(&mut streams, DETECTION).await);
    d.shutdown().await;
    network.cut("a", "c");
    no_vacancy(events(&mut streams, DETECTION).await);

    network.cut("a", "b");
    events(&mut streams[..1], DETECTION).await;
    assert_all_end_with(&events(&mut streams[1..], DETECTION).await, '-');
    network.heal_all();
    assert_all_end_with(&events(&mut streams, DETECTION).await, '+');
}

/// Cuts `c` off for 40 s from `a` and `b`, which have users in 100 rooms. Returns those users, and the streams of the
/// three nodes.
async fn cut_off_from_100_rooms(network: &Network, nodes: &[Muster; 3]) -> (Vec<Tracked>, Vec<GroupWatcher>) {
    let [a, b, c] = nodes;
    let mut streams = listen(&[a, b, c]).await;
    let mut users = Vec::new();
    for (room, node) in [a, b].into_iter().cycle().take(100).enumerate() {
        users.push(node.track(format!("room{room}"), "ada", "").await.unwrap());
    }
    assert_eq!(events(&mut streams, MOMENT).await.len(), 100);
    network.cut("a", "c");
    network.cut("b", "c");
    assert_eq!(events(&mut streams[2..], DETECTION * 2).await, BTreeMap::new());
    (users, streams)
}

// Catches: a minority that takes the rooms of the other side for empty, also by a count from before the heal, and one
// that forgets its own changes.
#[tokio::test(start_paused = true)]
async fn a_minority_reports_nothing_and_catches_up_at_the_heal() {
    let network = network_with_pings(1);
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    let (_users, mut streams) = cut_off_from_100_rooms(&network, &nodes).await;
    let _staying = nodes[2].track("entered", "bob", "").await.unwrap();
    drop(nodes[2].track("visited", "bob", "").await.unwrap());
    assert_eq!(events(&mut streams[2..], DETECTION).await, BTreeMap::new());

    network.heal_all();
    let mut events = events(&mut streams, DETECTION).await;
    assert!(events.remove("visited").unwrap().ends_with("+-"));
    assert!(events.contains_key("entered"));
    assert!(!events.values().any(|signs| signs.contains('-')), "{events:?}");
}

// Catches: a count in the round trip between the loss of the links and the view without them.
#[tokio::test(start_paused = true)]
async fn a_minority_of_two_reports_nothing_although_they_are_cut_off_in_turn() {
    let millis = Duration::from_millis;
    for gap in [5, 100, 1000] {
        let network = Network::with_seed(1);
        network.rule("*", "*", muster_router::transport::memory::Fault::Delay(millis(1)..millis(2)));
        let nodes = cluster(&network, ["a", "b", "c", "d", "e"]).await;
        let mut streams = listen(&nodes.each_ref()).await;
        let mut users = Vec::new();
        for room in 0..100 {
            users.push(nodes[room % 3].track(room.to_string(), "ada", "").await.unwrap());
        }
        assert_eq!(events(&mut streams, MOMENT).await.len(), 100);
        let cut_off = async {
            for far in ["d", "e"] {
                ["a", "b", "c"].iter().for_each(|near| network.cut(near, far));
                advance_time(millis(gap)).await;
            }
        };
        let ((), events) = tokio::join!(cut_off, events(&mut streams[3..], DETECTION * 2));
        assert!(!events.values().any(|signs| signs.contains('-')), "after {gap} ms: {events:?}");
    }
}

// Catches: a stream that only a new link wakes.
#[tokio::test(start_paused = true)]
async fn a_minority_catches_up_when_it_accepts_the_loss() {
    let network = network_with_pings(1);
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    let (_users, mut streams) = cut_off_from_100_rooms(&network, &nodes).await;
    drop(nodes[2].track("visited", "bob", "").await.unwrap());
    let mut stream = streams.pop().unwrap();
    let reader = tokio::spawn(async move {
        while stream.recv().await.unwrap() != GroupEvent::Vacated("visited".into()) {}
    });
    advance_time(DETECTION).await;
    assert!(!reader.is_finished());
    nodes[2].accept_loss();
    timeout(MOMENT, reader).await.unwrap().unwrap();
}

// Catches: a group with two reporters while a link is down, one of which does not correct the other's `Vacated`, and
// an empty group that waits for the link.
#[tokio::test(start_paused = true)]
async fn the_events_follow_the_entries_while_one_link_stays_down() {
    let network = network_with_pings(1);
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let mut streams = listen(&[&a, &b, &c]).await;
    network.cut("a", "c");
    events(&mut streams, DETECTION * 2).await;
    for node in [&a, &c, &b, &a] {
        let guards = track_in_all(node, "ada").await;
        assert_eq!(events(&mut streams, MOMENT).await, in_all_rooms("+"));
        drop(guards);
        assert_eq!(events(&mut streams, MOMENT).await, in_all_rooms("-"));
    }
}

const LEAVE_DELAY: Duration = Duration::from_secs(5);

async fn listen_with_delay(nodes: &[&Muster], delay: Duration) -> Vec<GroupWatcher> {
    let options = WatchOptions::default().leave_delay(delay);
    futures_util::future::try_join_all(nodes.iter().map(|node| node.watch_groups_with(options)))
        .await
        .unwrap()
}

// Catches: a `Vacated` for each page refresh, and a delay that runs from the first leave instead of the last.
#[tokio::test(start_paused = true)]
async fn a_leave_delay_hides_page_refreshes() {
    let nodes = cluster(&Network::new(), ["a", "b", "c"]).await;
    let mut streams = listen_with_delay(&[&nodes[0], &nodes[1]], LEAVE_DELAY).await;
    drop(nodes[2].track("room", "ada", "").await.unwrap());
    assert_eq!(events(&mut streams, MOMENT).await["room"], "+");
    for node in nodes.iter().cycle().take(100) {
        drop(node.track("room", "ada", "").await.unwrap());
        assert_eq!(events(&mut streams, MOMENT * 2).await, BTreeMap::new());
    }
    let staying = nodes[0].track("room", "ada", "").await.unwrap();
    assert_eq!(events(&mut streams, LEAVE_DELAY * 2).await, BTreeMap::new());
    drop(staying);
    assert_eq!(events(&mut streams, LEAVE_DELAY - MOMENT).await, BTreeMap::new());
    assert_eq!(events(&mut streams, MOMENT * 2).await["room"], "-");

    let too_long = WatchOptions::default().leave_delay(Duration::MAX);
    assert!(matches!(nodes[2].watch_groups_with(too_long).await, Err(PresenceError::LeaveDelay { .. })));
}

// Catches: a delayed report that is lost with its reporter or its owner, or that the next reporter makes at once.
#[tokio::test(start_paused = true)]
async fn a_crash_during_the_leave_delay_loses_no_report() {
    let network = network_with_pings(1);
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let mut streams = listen_with_delay(&[&a, &b, &c], DETECTION).await;
    drop(track_in_all(&a, "ada").await);
    assert_eq!(events(&mut streams, MOMENT).await, in_all_rooms("+"));
    network.crash("a");
    let early = events(&mut streams[1..], DETECTION - MOMENT * 2).await;
    assert!(!early.values().any(|signs| signs.contains('-')), "{early:?}");
    assert_eq!(events(&mut streams[1..], DETECTION).await, in_all_rooms("-"));
}

// Catches: unbounded memory behind a stream that is not read, and reports that are dropped silently.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "hashes 64 MiB of names")]
async fn a_stream_that_falls_64_mib_behind_is_told() {
    const NAME_LEN: usize = u16::MAX as usize;
    let config = muster_router::Config::default().max_group_len(NAME_LEN);
    let a =
        Muster::builder("rooms").transport(Network::new().node("a")).config(config).start().await.unwrap();
    let mut stream = a.watch_groups().await.unwrap();
    for room in 0..1_030u32 {
        let mut name = vec![0; NAME_LEN];
        name[..4].copy_from_slice(&room.to_be_bytes());
        drop(a.track(name, "ada", "").await.unwrap());
    }
    advance_time(MOMENT).await;
    let Some(GroupEvent::Lagged { missed, .. }) = stream.recv().await else { panic!("no report of the lag") };
    let rest = std::iter::from_fn(|| stream.recv().now_or_never().flatten());
    let vacated = rest.filter(|event| matches!(event, GroupEvent::Vacated(_))).count();
    assert!(vacated > 1_000 && vacated as u64 + missed == 1_030, "{vacated} and {missed}");
}

// Catches: a handled event that the next stream repeats, a vacancy between two streams that is lost, and memory for
// each visit while no stream is open, which the next stream would report.
#[tokio::test(start_paused = true)]
async fn the_next_stream_reports_exactly_what_the_last_one_left_pending() {
    let [a, _b] = cluster(&Network::new(), ["a", "b"]).await;
    let mut stream = a.watch_groups().await.unwrap();
    drop(a.track("handled", "ada", "").await.unwrap());
    let pending = a.track("pending", "ada", "").await.unwrap();
    while stream.recv().await != Some(GroupEvent::Vacated("handled".into())) {}
    drop(stream);
    drop(pending);
    drop(a.track("between", "ada", "").await.unwrap());
    advance_time(MOMENT).await;
    let events = events(&mut listen(&[&a]).await, MOMENT).await;
    assert!(events.keys().eq(["pending"]) && events["pending"].ends_with("+-"), "{events:?}");
}

// Catches: a leave delay that starts again when the node that keeps a copy of the pending report changes.
#[tokio::test(start_paused = true)]
async fn nodes_without_a_stream_come_and_go_within_a_leave_delay() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let mut streams = listen_with_delay(&[&a], Duration::from_secs(60)).await;
    drop(track_in_all(&a, "ada").await);
    assert_eq!(events(&mut streams, Duration::from_secs(40)).await, in_all_rooms("+"));
    let _c = Muster::builder("rooms").transport(network.node("c")).start().await.unwrap();
    advance_time(MOMENT).await;
    b.shutdown().await;
    assert_eq!(events(&mut streams, Duration::from_secs(30)).await, in_all_rooms("-"));
}
