//! The upgrade from records to the history's own storage, with nodes that pose as release 0.2.0.

use muster_router::Config;
use muster_router::testing::history::{posing_as_older, record_count};
use muster_router::transport::memory::Fault;

use super::*;

#[derive(Clone, Copy, PartialEq)]
enum Release {
    Old,
    New,
}

struct Node {
    muster: Muster,
    history: History,
}

impl Node {
    async fn start(network: &Network, name: &str, release: Release) -> Self {
        Self::start_with(network, name, release, HistoryConfig::new("h").max_messages(1500)).await
    }

    async fn start_with(network: &Network, name: &str, release: Release, history: HistoryConfig) -> Self {
        let config = match release {
            Release::Old => posing_as_older(Config::default()),
            Release::New => Config::default(),
        };
        let muster = Muster::builder("s").config(config).transport(network.node(name)).start().await.unwrap();
        Self { history: muster.history(history).await.unwrap(), muster }
    }

    async fn join(network: &Network, name: &str, release: Release) -> Self {
        let node = Self::start(network, name, release).await;
        sleep(5 * SECOND).await;
        node.history.until_ready(WATCHDOG).await.unwrap();
        node
    }

    async fn leave(self) {
        self.muster.drain(20 * SECOND).await.unwrap();
        self.muster.shutdown().await;
    }
}

async fn old_cluster() -> (Network, Vec<Node>) {
    let network = Network::new();
    network.rule("*", "*", Fault::Delay(SECOND / 200..SECOND / 100));
    let nodes = join_all(NAMES.map(|name| Node::join(&network, name, Release::Old))).await;
    (network, nodes)
}

/// Groups of each kind, and what a client remembers of them.
struct Contents {
    /// The position before each group's first message.
    starts: Vec<(String, Position)>,
    keyed: Published,
    removed: Position,
}

impl Contents {
    async fn write(history: &History) -> Self {
        let kinds = ["trimmed", "large", "edited", "cleared", "empty"].map(String::from);
        let rooms = Vec::from_iter((0..60).map(|number| format!("room:{number}")));
        let mut starts = Vec::new();
        for group in kinds.iter().chain(&rooms) {
            starts.push((group.clone(), history.read(group, Start::Now, 0).await.unwrap().next));
        }
        publish(history, "trimmed", 0..1700).await;
        join_all((0..40).map(|_| history.publish("large", vec![7; 16 << 10]).map(Result::unwrap))).await;
        join_all(rooms.iter().map(|room| publish(history, room, 0..3))).await;
        let with_headers = NewMessage::new("keyed").headers([("h", "v")]);
        let keyed = history.publish_if_new("edited", "key", with_headers).await.unwrap();
        let removed = publish(history, "edited", 0..3).await[1];
        assert!(history.remove("edited", removed).await.unwrap());
        publish(history, "cleared", 0..3).await;
        history.clear("cleared").await.unwrap();
        publish(history, "cleared", 3..5).await;
        Self { starts, keyed, removed }
    }

    /// Returns each group's reset and messages for a client that resumes from its start.
    async fn read(&self, history: &History) -> Vec<(Option<Reset>, Vec<HistoryMessage>)> {
        let read = async |(group, start): &(String, Position)| {
            let mut page = history.read(group, Start::After(*start), 5000).await.unwrap();
            let (reset, mut messages) = (page.reset, Vec::new());
            while page.has_more {
                messages.append(&mut page.messages);
                page = history.read(group, Start::After(page.next), 5000).await.unwrap();
            }
            messages.append(&mut page.messages);
            (reset, messages)
        };
        join_all(self.starts.iter().map(read)).await
    }
}

async fn group_names(history: &History) -> Vec<String> {
    let mut names: Vec<String> = history.groups().map(|group| group.unwrap().to_string()).collect().await;
    names.sort();
    names
}

/// Replaces three old nodes under traffic. With a `crash_delay`, a new one crashes that long after the last has left.
async fn upgrade(crash_delay: Option<Duration>) {
    let (network, mut old) = old_cluster().await;
    let contents = Contents::write(&old[0].history).await;
    let before = contents.read(&old[1].history).await;
    let mut new = vec![Node::join(&network, "d", Release::New).await];
    let history = new[0].history.clone();
    let mut follower = history.subscribe("busy", Start::Now).await.unwrap();
    let mut idle = history.subscribe("empty", Start::Now).await.unwrap();
    history.publish("busy", "first").await.unwrap();
    let names = group_names(&history).await;
    let is_done = std::cell::Cell::new(false);
    let traffic = async {
        let mut count = 0;
        while !is_done.get() {
            count += publish(&history, "busy", count..count + 2).await.len();
            sleep(SECOND / 10).await;
        }
        count
    };
    let rollout = async {
        for name in ["e", "f"] {
            old.remove(0).leave().await;
            new.push(Node::join(&network, name, Release::New).await);
        }
        assert!(record_count(&history) > 0, "a rollback needs the records");
        old.remove(0).leave().await;
        if let Some(delay) = crash_delay {
            sleep(delay).await;
            network.crash("f");
            new.pop();
        }
        assert_eq!(group_names(&history).await, names);
        sleep(30 * SECOND).await;
        is_done.set(true);
    };
    let (count, ()) = tokio::join!(traffic, rollout);
    assert!(new.iter().all(|node| record_count(&node.history) == 0));
    assert_eq!(contents.read(&new[1].history).await, before);
    assert_eq!(group_names(&history).await, names);
    assert_eq!(next(&mut follower).await, "first");
    assert_eq!(items(&mut follower).await, Vec::from_iter((0..count).map(|it| it.to_string())).join(" "));
    history.publish("empty", "first").await.unwrap();
    assert_eq!(items(&mut idle).await, "first");
    let repeat = history.publish_if_new("edited", "key", "again").await.unwrap();
    assert!(repeat.is_repeat && repeat.position == contents.keyed.position);
    assert!(history.remove("edited", contents.keyed.position).await.unwrap());
    assert_eq!(replay(&history, "edited", Start::After(contents.removed)).await, "2");
}

// Catches: a message, header, removal, position or key that the import loses; a reset, or a publish that is stored twice.
#[tokio::test(start_paused = true)]
async fn a_rollout_imports_every_group() {
    upgrade(None).await;
}

// Catches: an import that the next primary does not finish, or repeats.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_crash_during_the_import_loses_nothing() {
    for millis in [0, 100, 300, 500, 700, 1000] {
        upgrade(Some(Duration::from_millis(millis))).await;
    }
}

// Catches: imported logs that fit only while the reserve is in use.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_full_history_fits_in_half_as_much_again() {
    let rooms = Vec::from_iter((0..128).map(|number| format!("room:{number}")));
    for len in [100, 16 << 10] {
        let network = Network::new();
        network.rule("*", "*", Fault::Delay(SECOND / 1000..SECOND / 500));
        let join = async |name, release, max_memory| {
            let node =
                Node::start_with(&network, name, release, HistoryConfig::new("h").max_memory(max_memory))
                    .await;
            sleep(10 * SECOND).await;
            node
        };
        let mut nodes = join_all(NAMES.map(|name| join(name, Release::Old, 8 << 20))).await;
        for batch in rooms.chunks(if len > 1000 { 4 } else { 128 }).cycle() {
            if nodes.iter().any(|node| node.history.stats().evictions > 0) {
                break;
            }
            join_all(
                batch.iter().map(|room| nodes[0].history.publish(room, vec![7; len]).map(Result::unwrap)),
            )
            .await;
        }
        sleep(5 * SECOND).await;
        let counts = async |history: &History| {
            let read = |room| history.read(room, Start::Last(9999), 9999).map(Result::unwrap);
            join_all(rooms.iter().map(|room| read(room).map(|page| page.messages.len()))).await
        };
        let before = counts(&nodes[0].history).await;
        for name in NAMES {
            nodes.remove(0).leave().await;
            nodes.push(join(name, Release::New, 12 << 20).await);
        }
        sleep(700 * SECOND).await;
        assert!(nodes.iter().all(|node| record_count(&node.history) == 0));
        assert_eq!(counts(&nodes[0].history).await, before, "messages of {len} bytes");
    }
}

// Catches: logs in a form that 0.2.0 cannot read, while one of its nodes remains or is only unreachable.
#[tokio::test(start_paused = true)]
async fn a_rollback_works_while_one_old_node_remains() {
    let (network, mut old) = old_cluster().await;
    let mut new = Vec::new();
    for name in ["d", "e"] {
        new.push(Node::join(&network, name, Release::New).await);
        old.remove(0).leave().await;
    }
    ["d", "e"].into_iter().for_each(|name| network.cut("c", name));
    sleep(15 * SECOND).await;
    publish(&new[0].history, "g", 0..3).await;
    network.heal_all();
    for (name, node) in ["f", "g"].into_iter().zip(new) {
        old.push(Node::join(&network, name, Release::Old).await);
        node.leave().await;
    }
    assert_eq!(replay(&old[2].history, "g", Start::Beginning).await, "0 1 2");
}

// Catches: an append that ignores its offset while the logs are records, or that misses the imported messages.
#[tokio::test(start_paused = true)]
async fn an_append_at_an_offset_names_the_old_nodes_until_they_have_left() {
    let (_network, last, new) = before_last_step(&["d", "e"]).await;
    sleep(5 * SECOND).await;
    let error = new[0].history.publish_at("g", 3, ["2"]).await.unwrap_err();
    assert!(error.to_string().contains("needs a newer release on c;"), "{error}");
    last.leave().await;
    sleep(SECOND).await;
    assert_eq!(new[0].history.publish_at("g", 1, ["0", "1"]).await.unwrap().offset(), 2);
    assert_eq!(new[1].history.publish_at("g", 3, ["2"]).await.unwrap().offset(), 3);
}

// Catches: an old node that joins after the import, and takes the history for empty.
#[tokio::test(start_paused = true)]
async fn an_old_node_is_refused_after_the_upgrade() {
    let network = Network::new();
    let new = join_all(["a", "b"].map(|name| Node::join(&network, name, Release::New))).await;
    publish(&new[0].history, "g", 0..3).await;
    let late = Node::start(&network, "c", Release::Old).await;
    sleep(5 * SECOND).await;
    let error = late.history.publish("g", "x").await.unwrap_err();
    assert!(error.to_string().contains("data format"), "{error}");
    publish(&new[1].history, "g", 3..4).await;
    assert_eq!(replay(&new[0].history, "g", Start::Beginning).await, "0 1 2 3");
}

// Catches: a node that has started alone, and then imposes its format on a cluster with old nodes.
#[tokio::test(start_paused = true)]
async fn a_node_that_has_started_alone_waits_for_the_end_of_the_upgrade() {
    let (network, mut old) = old_cluster().await;
    let member = Node::join(&network, "d", Release::New).await;
    old.remove(0).leave().await;
    publish(&member.history, "g", 0..2).await;
    ["b", "c", "d"].into_iter().for_each(|name| network.cut("e", name));
    let alone = Node::start(&network, "e", Release::New).await;
    alone.muster.accept_loss();
    alone.history.until_ready(WATCHDOG).await.unwrap();
    publish(&alone.history, "own", 0..2).await;
    network.heal_all();
    sleep(20 * SECOND).await;
    let error = alone.history.publish("g", "x").await.unwrap_err();
    assert!(error.to_string().contains("data format"), "{error}");
    publish(&member.history, "g", 2..3).await;
    let _successor = Node::join(&network, "f", Release::New).await;
    for node in old {
        node.leave().await;
    }
    sleep(30 * SECOND).await;
    assert_eq!(replay(&alone.history, "g", Start::Beginning).await, "0 1 2");
    assert_eq!(replay(&member.history, "own", Start::Beginning).await, "0 1");
}

/// Returns the last old node, which is "c", and new nodes of these names.
async fn before_last_step(names: &[&str]) -> (Network, Node, Vec<Node>) {
    let (network, mut old) = old_cluster().await;
    publish(&old[0].history, "g", 0..2).await;
    let mut new = Vec::new();
    for name in names {
        new.push(Node::join(&network, name, Release::New).await);
    }
    let last = old.pop().unwrap();
    for node in old {
        node.leave().await;
    }
    (network, last, new)
}

async fn assert_upgraded(nodes: &[Node]) {
    sleep(30 * SECOND).await;
    for node in nodes {
        node.history.until_ready(WATCHDOG).await.unwrap();
        assert_eq!(replay(&node.history, "g", Start::Beginning).await, "0 1");
        assert_eq!(record_count(&node.history), 0);
    }
}

// Catches: a participant that takes the new format for a conflict, because it still sees the last old node.
#[tokio::test(start_paused = true)]
async fn a_node_that_hears_late_of_the_last_old_node_fails_no_call() {
    let (network, last, new) = before_last_step(&["d", "e"]).await;
    network.delay("c", "e", SECOND / 5..SECOND / 4);
    let traffic = async {
        for number in 0..300 {
            new[1].history.publish(format!("room:{number}"), "x").await.unwrap();
        }
    };
    tokio::join!(last.leave(), traffic);
    assert_upgraded(&new).await;
}

// Catches: a node that takes the new format for a conflict, because it has missed the end of the last old node.
#[tokio::test(start_paused = true)]
async fn a_node_that_was_away_while_the_last_old_node_left_returns() {
    for (is_frozen, seconds) in [(false, 60), (true, 2), (true, 60)] {
        let (network, last, new) = before_last_step(&["d", "e", "f", "g"]).await;
        if is_frozen {
            network.freeze("g");
        } else {
            ["c", "d", "e", "f"].into_iter().for_each(|name| network.cut("g", name));
        }
        let back = async {
            sleep(seconds * SECOND).await;
            network.thaw("g");
            network.heal_all();
            for _ in 0..500 {
                if let Err(error) = new[3].history.read("g", Start::Now, 0).await {
                    assert!(error.is_retryable(), "{error}");
                }
                sleep(SECOND / 500).await;
            }
        };
        tokio::join!(last.leave(), back);
        assert_upgraded(&new).await;
    }
}

// Catches: a node that adopts the new format although its only peer has old ones.
#[tokio::test(start_paused = true)]
async fn a_node_that_reaches_the_old_nodes_late_keeps_their_format() {
    let (network, last, new) = before_last_step(&["d", "e"]).await;
    network.cut("c", "f");
    let late = Node::start(&network, "f", Release::New).await;
    sleep(20 * SECOND).await;
    network.heal_all();
    sleep(20 * SECOND).await;
    publish(&late.history, "g", 2..3).await;
    publish(&last.history, "g", 3..4).await;
    assert_eq!(replay(&new[0].history, "g", Start::Beginning).await, "0 1 2 3");
}
