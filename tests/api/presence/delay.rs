//! Watchers with a leave delay.

use std::collections::BTreeSet;

use muster_router::presence::MAX_LEAVE_DELAY;
use tokio::time::Instant;

use super::faults::{DETECTION, network_with_pings};
use super::*;

const DELAY: Duration = Duration::from_secs(3);
const RECONNECT: Duration = Duration::from_millis(500);

/// The users that a client shows, and how often it has shown one going offline. It survives its watchers.
#[derive(Default)]
struct Screen {
    online: BTreeSet<String>,
    went_offline: usize,
    snapshots: usize,
}

impl Screen {
    /// Applies the waiting events, and returns `went_offline`.
    fn read(&mut self, watcher: &mut Watcher) -> usize {
        while let Some(event) = watcher.try_recv() {
            match event {
                PresenceEvent::Snapshot(all) => {
                    let online: BTreeSet<String> = all.keys().into_iter().map(String::from).collect();
                    self.went_offline += self.online.difference(&online).count();
                    (self.online, self.snapshots) = (online, self.snapshots + 1);
                }
                PresenceEvent::Join { entry, first } => {
                    assert_eq!(self.online.insert(entry.key().into()), first)
                }
                PresenceEvent::Leave { entry, last: true } => {
                    assert!(self.online.remove(entry.key()));
                    self.went_offline += 1;
                }
                _ => {}
            }
        }
        self.went_offline
    }
}

async fn watch(muster: &Muster, delay: Duration) -> Watcher {
    muster.presence("room").watch_with(WatchOptions::default().leave_delay(delay)).await.unwrap()
}

// Catches: a refresh or a move that shows as a departure, a delay that applies to other watchers, and a real
// departure that is reported early, twice or never.
#[tokio::test(start_paused = true)]
async fn refreshes_and_moves_are_hidden_and_a_departure_is_reported_once() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let mut ada = a.track("room", "ada", "").await.unwrap();
    let (mut delayed, mut plain) = (watch(&c, DELAY).await, watch(&c, Duration::ZERO).await);
    let (mut calm, mut flickering) = (Screen::default(), Screen::default());
    assert_eq!((calm.read(&mut delayed), flickering.read(&mut plain)), (0, 0));
    for _ in 0..100 {
        drop(ada);
        advance_time(RECONNECT).await;
        ada = a.track("room", "ada", "").await.unwrap();
        advance_time(MOMENT).await;
    }
    assert_eq!((calm.read(&mut delayed), flickering.read(&mut plain)), (0, 100));

    let _bob = b.track("room", "bob", "").await.unwrap();
    network.rule("b", "c", Fault::Delay(MOMENT..MOMENT * 2));
    for node in [&b, &a].repeat(50) {
        ada = node.track("room", "ada", "").await.unwrap();
        advance_time(RECONNECT).await;
    }
    assert_eq!((calm.read(&mut delayed), flickering.read(&mut plain)), (0, 150));

    drop(ada);
    let began = Instant::now();
    assert_eq!(next(&mut delayed).await, "leave ada@a  last=true");
    assert!((DELAY..DELAY + MOMENT).contains(&began.elapsed()), "{:?}", began.elapsed());
    advance_time(DELAY * 2).await;
    assert_eq!(delayed.try_recv(), None);

    let given = MAX_LEAVE_DELAY + MOMENT;
    let error = c.presence("room").watch_with(WatchOptions::default().leave_delay(given)).await.unwrap_err();
    assert_eq!(error, PresenceError::LeaveDelay { given });
}

// Catches: a delay after `leave_now`, on the entry's node or another, and one that `leave_now` ends for other entries.
#[tokio::test(start_paused = true)]
async fn leave_now_skips_the_delay_for_its_own_entry() {
    let [a, b, c] = cluster(&Network::new(), ["a", "b", "c"]).await;
    let track = async |key| a.track("room", key, "").await.unwrap();
    let (ada, bob, tab) = (track("ada").await, track("bob").await, track("bob").await);
    let mut watchers = [watch(&a, DELAY).await, watch(&b, DELAY).await];
    watchers.iter_mut().for_each(|watcher| _ = watcher.try_recv());
    let began = Instant::now();
    ada.leave_now();
    tab.leave_now();
    drop(bob);
    for watcher in &mut watchers {
        assert_eq!(next(watcher).await, "leave ada@a  last=true");
        assert_eq!(next(watcher).await, "leave bob@a  last=false");
    }
    assert_eq!(next(&mut watch(&c, DELAY).await).await, r#"["bob@a "]"#);
    assert!(began.elapsed() < MOMENT, "{:?}", began.elapsed());
    for watcher in &mut watchers {
        assert_eq!(next(watcher).await, "leave bob@a  last=true");
        assert!(began.elapsed() >= DELAY);
    }
}

/// Restarts every node. Its users reconnect to the node that was restarted last, which has no watcher yet. One
/// client is always the first to reconnect. Returns how many users it saw going offline.
async fn deploy(delay: Duration, on: &[usize]) -> usize {
    let network = Network::new();
    let mut nodes = cluster(&network, ["a", "b", "c", "spare"]).await;
    let mut users = Vec::new();
    for (user, at) in on.iter().cycle().take(300).enumerate() {
        users.push((*at, Some(nodes[*at].track("room", format!("user{user}"), "").await.unwrap())));
    }
    let (mut screen, mut watchers) = (Screen::default(), BTreeMap::new());
    for at in on {
        watchers.insert(*at, watch(&nodes[*at], delay).await);
    }
    screen.read(watchers.get_mut(&0).unwrap());
    for (from, to) in [(0, 3), (1, 0), (2, 1), (3, 2)] {
        nodes[from].drain(WATCHDOG).await.unwrap();
        watchers.remove(&from);
        users.iter_mut().filter(|(at, _)| *at == from).for_each(|(_, guard)| *guard = None);
        // With users on other nodes, the delay survives even if this node stops at once.
        if on.len() > 1 {
            nodes[from].shutdown().await;
        }
        advance_time(MOMENT).await;
        let mut watcher = watch(&nodes[to], delay).await;
        screen.read(&mut watcher);
        nodes[from].shutdown().await;
        advance_time(RECONNECT).await;
        for (user, slot) in users.iter_mut().enumerate().filter(|(_, (at, _))| *at == from) {
            *slot = (to, Some(nodes[to].track("room", format!("user{user}"), "").await.unwrap()));
        }
        nodes[from] = start(&network, nodes[from].node().as_str()).await;
        advance_time(delay + MOMENT).await;
        screen.read(&mut watcher);
        watchers.insert(to, watcher);
    }
    assert_eq!(screen.online.len(), 300);
    screen.went_offline
}

// Catches: a delay that is lost with the watcher's node, or with the last watcher of a node.
#[tokio::test(start_paused = true)]
async fn a_deploy_of_every_node_shows_nobody_as_offline() {
    assert_eq!(deploy(Duration::ZERO, &[0, 1, 2]).await, 400);
    assert_eq!(deploy(DELAY, &[0, 1, 2]).await, 0);
    assert_eq!(deploy(DELAY, &[0]).await, 0);
}

// Catches: a snapshot for a slow watcher that omits the delayed entries, and a short split that shows.
#[tokio::test(start_paused = true)]
async fn the_delay_holds_through_a_resync_and_a_split() {
    let network = network_with_pings(1);
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let (ada, _bob) = (a.track("room", "ada", "").await.unwrap(), a.track("room", "bob", "").await.unwrap());
    let (mut watcher, mut screen) = (watch(&b, DETECTION * 3).await, Screen::default());
    screen.read(&mut watcher);
    drop(ada);
    let _noise = track_many(&a, "room", 140, &[7; MAX_META_LEN]).await;
    advance_time(MOMENT).await;
    assert_eq!((screen.read(&mut watcher), screen.snapshots), (0, 2));

    network.cut("a", "b");
    advance_time(DETECTION).await;
    assert_eq!(b.presence("room").count().await.unwrap().entries, 0);
    network.heal_all();
    advance_time(DETECTION).await;
    assert_eq!(watcher.try_recv(), None);
    advance_time(DETECTION * 3).await;
    assert_eq!((screen.read(&mut watcher), screen.online.contains("ada")), (1, false));
}

// Catches: unbounded memory for delayed leaves.
#[tokio::test(start_paused = true)]
async fn beyond_16_mib_the_oldest_leaves_are_reported_early() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let guards = track_many(&a, "room", 2_100, &[7; MAX_META_LEN]).await;
    let (mut watcher, mut screen) = (watch(&a, DELAY).await, Screen::default());
    screen.read(&mut watcher);
    drop(guards);
    advance_time(MOMENT).await;
    screen.read(&mut watcher);
    assert!((15 << 20..=16 << 20).contains(&(screen.online.len() * MAX_META_LEN)), "{}", screen.online.len());
    advance_time(DELAY + MOMENT).await;
    assert_eq!(screen.read(&mut watcher), 2_100);
}

// Catches: a first snapshot without the users of a node that has failed and is not yet down everywhere, and such a
// user who is reported as offline early, twice or never.
#[tokio::test(start_paused = true)]
async fn a_watcher_that_opens_just_after_a_failure_has_the_failed_nodes_users() {
    for (freezes, wait) in [(false, MOMENT), (true, MOMENT), (true, RECONNECT * 3)] {
        let network = network_with_pings(1);
        let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
        // More than one page.
        let _users = track_many(&a, "room", 20, &[7; MAX_META_LEN]).await;
        let _old = watch(&b, DETECTION * 2).await;
        if freezes {
            network.freeze("a")
        } else {
            network.crash("a")
        }
        advance_time(wait).await;
        let (mut watcher, mut screen) = (watch(&c, DETECTION * 2).await, Screen::default());
        assert_eq!((screen.read(&mut watcher), screen.online.len()), (0, 20));
        advance_time(DETECTION).await;
        let _back = track_many(&c, "room", 19, b"").await;
        assert_eq!(screen.read(&mut watcher), 0);
        advance_time(DETECTION * 3).await;
        assert_eq!((screen.read(&mut watcher), screen.online.len()), (1, 19));
    }
}

// Catches: a new watcher that shows the users behind a link that has long been down, only to report them as offline.
#[tokio::test(start_paused = true)]
async fn a_watcher_that_opens_long_after_a_cut_omits_the_users_behind_it() {
    let network = network_with_pings(1);
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let (_ada, _old) = (a.track("room", "ada", "").await.unwrap(), watch(&b, DELAY).await);
    network.cut("a", "c");
    advance_time(DETECTION * 2).await;
    assert_eq!(next(&mut watch(&c, DELAY).await).await, "[]");
}
