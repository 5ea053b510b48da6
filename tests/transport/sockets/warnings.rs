//! The warnings about seeds that do not answer, and about handshakes that do not complete.

use super::*;

const THREE: [&str; 3] = ["a", "b", "c"];

async fn start(net: &Net, node: &str, seeds: &[&str], min_nodes: usize) -> Muster {
    let seeds = seeds.iter().map(|seed| address(seed));
    net.start_with_min_nodes(builder(node).seeds(seeds), Some(min_nodes)).await.0
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn a_staggered_start_and_a_rollout_cause_no_warning() {
    let (net, logs) = (Net::default(), logs());
    let mut nodes = Vec::new();
    for node in THREE {
        nodes.push(start(&net, node, &THREE, 2).await);
        wait(15).await;
    }
    // "c" is down again one minute after "a" and "b" have missed it at their start.
    for (index, node) in THREE.into_iter().enumerate().rev() {
        nodes[index].graceful_shutdown(WATCHDOG).await.unwrap();
        net.listeners.lock().remove(&address(node));
        wait(40).await;
        nodes[index] = start(&net, node, &THREE, 2).await;
        settle(&nodes).await;
    }
    wait(65).await;
    assert_eq!(logs.lines(&[]), [""; 0]);
}

// Catches: a wait that a node's own address begins, or that outlasts the start of a second node.
#[tokio::test(start_paused = true)]
async fn nodes_with_one_list_of_seeds_are_ready_from_the_second_on() {
    let (net, logs) = (Net::default(), logs());
    net.join("own", "own").await.until_ready(Duration::from_secs(1)).await.unwrap();
    // The second round is a full restart.
    for round in 1..=2 {
        let a = net.start(builder("a").seeds(THREE.map(address))).await.0;
        assert_eq!(a.until_ready(WATCHDOG).await.unwrap_err().reasons, [muster_router::Reason::NoPeer]);
        assert_eq!(logs.lines(&["me=a", "these seeds", &address("b"), &address("c")]).len(), round);
        let b = net.start(builder("b").seeds(THREE.map(address))).await.0;
        for node in [&a, &b] {
            node.until_ready(Duration::from_secs(1)).await.unwrap();
        }
        tokio::join!(a.shutdown(), b.shutdown());
        net.listeners.lock().clear();
    }
}

#[tokio::test(start_paused = true)]
async fn min_nodes_is_advised_at_once_if_it_allows_a_second_cluster() {
    let (net, logs) = (Net::default(), logs());
    let five = ["a", "b", "c", "d", "e"];
    let _nodes = tokio::join!(start(&net, "d", &five, 2), start(&net, "e", &five, 2));
    for seconds in [6, 70] {
        wait(seconds).await;
        for node in ["me=d", "me=e"] {
            let advice = logs.lines(&[node, "min_nodes", &address("a"), &address("c")]);
            assert_eq!(advice.len(), 1, "{:#?}", logs.lines(&[]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_seed_that_stays_silent_is_named_after_a_minute() {
    // The node waits for `min_nodes`, has a majority of the seeds, or has only half of them.
    for (running, seeds, advice) in [(1, &THREE[..], 0), (2, &THREE, 0), (2, &["a", "b", "c", "d"], 1)] {
        let (net, logs) = (Net::default(), logs());
        let earlier = logs.lines(&["me=a"]).len();
        let warnings = || logs.lines(&["me=a"]).split_off(earlier);
        let mut nodes = Vec::new();
        for node in &seeds[..running] {
            nodes.push(start(&net, node, seeds, 2).await);
        }
        wait(55).await;
        assert_eq!(warnings(), [""; 0]);
        wait(75).await;
        let [warning] = &warnings()[..] else { panic!("{:#?}", warnings()) };
        assert!(warning.contains(&address("c")), "{warning}");
        assert_eq!(warning.contains(&address("b")), running == 1, "{warning}");
        assert_eq!(warning.matches("set min_nodes").count(), advice, "{warning}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_handshake_is_counted_and_only_a_lasting_failure_is_a_warning() {
    let (net, logs) = (Net::default(), logs());
    // A proxy without a backend accepts each connection, and closes it.
    let (proxy, mut accepted) = mpsc::channel(1);
    net.listeners.lock().insert(address("c"), proxy);
    tokio::spawn(async move { while accepted.recv().await.is_some() {} });
    let _a = net.join("a", "a").await;
    let (_b, transport) = net.start(builder("b").seeds([address("a"), address("c")])).await;
    wait(1).await;
    let closed = || transport.stats().refused(RefusalCause::Closed);
    assert!(closed() > 0);

    // A node stops while it dials.
    let (sender, receiver) = mpsc::channel(8);
    net.offer("b", Ok(net.end(mpsc::channel(1).1, sender)));
    drop(receiver);
    wait(50).await;
    assert_eq!(logs.lines(&[]), [""; 0]);
    wait(20).await;
    assert_eq!(logs.lines(&["me=b", "not answered", &address("c")]).len(), 1);
}

// An interrupted link handshake has the same result: one end holds a session, and the other begins a new one.
#[tokio::test(start_paused = true)]
async fn a_peer_that_begins_a_new_session_is_not_reported_as_lost() {
    let (net, logs) = (Net::default(), logs());
    let a = net.join("a", "a").await;
    let (b, _) = net.start(builder("b").seed(address("a")).link(crate::support::tolerant_links())).await;
    let nodes = [a, b];
    settle(&nodes).await;
    let listeners = std::mem::take(&mut *net.listeners.lock());
    net.break_all();
    eventually("a ends the session", || nodes[0].members().len() == 1).await;
    *net.listeners.lock() = listeners;
    settle(&nodes).await;
    assert_eq!(logs.lines(&["lost a peer", "me=a"]).len(), 1);
    assert_eq!(logs.lines(&["lost a peer", "me=b"]), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_dial_of_a_list_of_seeds_says_that_lists_are_not_split() {
    let (net, logs) = (Net::default(), logs());
    // Nothing listens at the first two lists. At the third, as on a broker, the dial succeeds and nobody answers.
    let (broker, _unanswered) = mpsc::channel(64);
    net.listeners.lock().insert("/a;/b".into(), broker);
    for (node, seed, hints) in [("p", "/a,/b", 1), ("q", "/a /b", 1), ("r", "/a;/b", 1), ("s", "/a", 0)] {
        let _node = net.start(builder(node).advertise(format!("/{node}")).seed(seed)).await;
        wait(20).await;
        let lines = logs.lines(&[&format!("me={node}"), seed, "lists of seeds are not split"]);
        assert_eq!(lines.len(), hints, "{:#?}", logs.lines(&[]));
    }
}
