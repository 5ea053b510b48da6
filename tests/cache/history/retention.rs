//! What a history retains, and for how long: by its options, and when its memory is full.

use muster_router::transport::memory::Fault;

use super::*;

const MAX_MEMORY: u64 = 6 << 20;

fn config() -> HistoryConfig {
    HistoryConfig::new("h")
}

struct Cluster {
    network: Network,
    nodes: Vec<Muster>,
    all: Vec<History>,
}

impl Cluster {
    /// Opens three nodes on links with latency, and waits until they have stopped using their reserve.
    async fn open(config: HistoryConfig) -> Self {
        let (network, nodes, all) = open(config).await;
        network.rule("*", "*", Fault::Delay(SECOND / 1000..SECOND / 500));
        sleep(601 * SECOND).await;
        Self { network, nodes: nodes.into(), all: all.into() }
    }

    /// Fills `rooms` evenly, with `rounds` messages each or until a node evicts. Returns their number in each room.
    async fn fill(&self, rooms: &[String], rounds: u64) -> u64 {
        for round in 0..rounds {
            if self.all.iter().any(|history| history.stats().evictions > 0) {
                return round;
            }
            let history = &self.all[round as usize % 3];
            join_all(rooms.iter().map(|room| history.publish(room, vec![b'x'; 1000]).map(Result::unwrap)))
                .await;
            sleep(SECOND).await;
        }
        rounds
    }

    async fn retained(&self, rooms: &[String]) -> u64 {
        let read = |room| self.all[0].read(room, Start::Last(10_000), 10_000).map(Result::unwrap);
        join_all(rooms.iter().map(read)).await.iter().map(|page| page.messages.len() as u64).sum()
    }

    /// Drains the node at `place`, and starts one named `name` instead.
    async fn replace(&mut self, place: usize, name: &str) {
        self.nodes[place].drain(20 * SECOND).await.unwrap();
        self.nodes[place].shutdown().await;
        self.nodes[place] = crate::support::start(&self.network, name).await;
        self.all[place] = self.nodes[place].history(self.all[0].config().clone()).await.unwrap();
        sleep(10 * SECOND).await;
        self.all[place].until_ready(WATCHDOG).await.unwrap();
    }

    /// Checks the memory of the first `count` nodes, ten times a second.
    async fn assert_bounded(&self, count: usize, max_bytes: u64, seconds: u32) {
        for _ in 0..10 * seconds {
            for history in &self.all[..count] {
                let bytes = history.stats().memory_bytes;
                assert!(bytes <= max_bytes, "{bytes} bytes, with a bound of {max_bytes}");
            }
            sleep(SECOND / 10).await;
        }
    }
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}:{number}")).collect()
}

// Catches: messages that expire by their publisher's options, and so leave holes.
#[tokio::test(start_paused = true)]
async fn nodes_with_different_ages_leave_no_hole() {
    let network = Network::new();
    let nodes = cluster(&network, ["a", "b"]).await;
    let brief = nodes[0].history(config().max_age(60 * SECOND)).await.unwrap();
    let lasting = nodes[1].history(config().max_age(86_400 * SECOND)).await.unwrap();
    let rooms = names("room", 8);
    let mut ends = Vec::new();
    for number in 0..30 {
        let history = [&brief, &lasting][number % 2];
        ends =
            join_all(rooms.iter().map(|room| history.publish(room, number.to_string()).map(Result::unwrap)))
                .await;
        sleep(4 * SECOND).await;
    }
    let mut counts = Vec::new();
    for (room, end) in rooms.iter().zip(ends) {
        let offsets =
            |page: HistoryPage| Vec::from_iter(page.messages.iter().map(|it| it.position().offset()));
        let run = offsets(brief.read(room, Start::Last(99), 99).await.unwrap());
        assert_eq!(run, Vec::from_iter(31 - run.len() as u64..=30));
        assert_eq!(offsets(lasting.read(room, Start::Last(99), 99).await.unwrap()), run);
        assert_eq!(offsets(lasting.read_before(room, end, 99).await.unwrap()), run[..run.len() - 1]);
        counts.push(run.len());
    }
    assert!(counts.contains(&30) && counts.iter().any(|count| *count <= 15), "{counts:?}");
}

// Catches: a key that ends with its group.
#[tokio::test(start_paused = true)]
async fn a_key_outlasts_its_group() {
    let muster = crate::support::start(&Network::new(), "a").await;
    let history = muster.history(config().idempotency_window(30 * 86_400 * SECOND)).await.unwrap();
    let first = history.publish_if_new("g", "key", "x").await.unwrap();
    advance(8 * 86_400 * SECOND).await;
    sleep(30 * SECOND).await;
    assert_eq!(history.groups().next().await.transpose().unwrap(), None);
    let repeat = history.publish_if_new("g", "key", "x").await.unwrap();
    assert!(repeat.is_repeat && repeat.position == first.position);
}

// Catches: a resume from messages that only the node's window still has.
#[tokio::test(start_paused = true)]
async fn a_live_window_does_not_extend_the_retention() {
    let (_network, _nodes, [a, b, _]) = open(config().max_messages(3)).await;
    let mut live = b.subscribe("g", Start::Now).await.unwrap();
    let mut positions = Vec::new();
    for number in 0..6 {
        positions.extend(publish(&a, "g", number..number + 1).await);
    }
    sleep(SECOND).await;
    assert_eq!(replay(&b, "g", Start::After(positions[0])).await, "[trimmed] 3 4 5");
    assert_eq!(replay(&b, "g", Start::After(positions[2])).await, "3 4 5");
    assert_eq!(items(&mut live).await, "0 1 2 3 4 5");
}

// Catches: a new channel epoch, which renews Centrifugo's clients, after a change that loses nothing.
#[cfg(feature = "testing")]
#[tokio::test(start_paused = true)]
async fn a_rollout_and_a_crash_change_no_channel_epoch() {
    use muster_router::testing::history::channel_epoch;

    let (network, nodes, all) = open(config()).await;
    let mut cluster = Cluster { network, nodes: nodes.into(), all: all.into() };
    let rooms = names("room", 20);
    let epochs = async |history: &History| {
        let epoch = async |room| {
            history.publish(room, "x").await.unwrap();
            channel_epoch(&history.read(room, Start::Last(1), 1).await.unwrap().messages[0])
        };
        join_all(rooms.iter().map(epoch)).await
    };
    let first = epochs(&cluster.all[0]).await;
    for (place, name) in [(1, "d"), (2, "e"), (1, "f"), (2, "g")] {
        cluster.replace(place, name).await;
        assert_eq!(epochs(&cluster.all[0]).await, first, "after the start of {name}");
    }
    cluster.network.crash("g");
    assert_eq!(epochs(&cluster.all[0]).await, first, "after a crash");
    cluster.all[0].clear(&rooms[0]).await.unwrap();
    let last = epochs(&cluster.all[0]).await;
    assert!(last[0] != first[0] && last[1..] == first[1..]);
}

// Catches: survivors that exceed `max_memory` for the replicas of a crashed node, or evict although they have space.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_messages_of_full_nodes_outlast_a_crash() {
    let rooms = names("room", 400);
    let mut rounds = u64::MAX;
    for kept_percent in [90, 100] {
        let cluster = Cluster::open(config().max_memory(4 * MAX_MEMORY)).await;
        rounds = cluster.fill(&rooms, rounds).await;
        if kept_percent < 100 {
            for _ in 0..rounds / 2 {
                let publish = |room| cluster.all[0].publish(room, vec![b'x'; 1000]).map(Result::unwrap);
                join_all(rooms.iter().map(publish)).await;
                sleep(SECOND).await;
            }
        }
        cluster.assert_bounded(3, 4 * MAX_MEMORY * 7 / 10, 1).await;
        let before = cluster.retained(&rooms).await;
        cluster.network.crash("c");
        cluster.assert_bounded(2, 4 * MAX_MEMORY * 11 / 10, 60).await;
        sleep(660 * SECOND).await;
        let after = cluster.retained(&rooms).await;
        assert!(100 * after >= kept_percent * before, "{after} of {before}");
        rounds = rounds * 8 / 10;
    }
}

// Catches: a rollout that evicts, or takes more than `max_memory`.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_rollout_of_nearly_full_nodes_evicts_nothing() {
    let rooms = names("room", 400);
    let config = config().max_memory(4 * MAX_MEMORY);
    let rounds = Cluster::open(config.clone()).await.fill(&rooms, u64::MAX).await * 8 / 10;
    let mut cluster = Cluster::open(config).await;
    assert_eq!(cluster.fill(&rooms, rounds).await, rounds);
    for (place, name) in [(1, "b"), (2, "c"), (0, "a")] {
        cluster.replace(place, name).await;
        cluster.assert_bounded(3, 4 * MAX_MEMORY, 1).await;
    }
    sleep(660 * SECOND).await;
    assert_eq!(cluster.retained(&rooms).await, 400 * rounds);
}

// Catches: survivors that evict for the replicas of an absent node, or for its return.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_short_outage_of_nearly_full_nodes_evicts_nothing() {
    let rooms = names("room", 400);
    let config = config().max_memory(2 * MAX_MEMORY);
    let rounds = Cluster::open(config.clone()).await.fill(&rooms, u64::MAX).await * 8 / 10;
    for is_cut in [true, false] {
        let mut cluster = Cluster::open(config.clone()).await;
        cluster.fill(&rooms, rounds).await;
        if is_cut {
            cluster.network.cut("a", "c");
            cluster.network.cut("b", "c");
            cluster.assert_bounded(3, 2 * MAX_MEMORY, 60).await;
            cluster.network.heal_all();
        } else {
            cluster.network.crash("c");
            cluster.assert_bounded(2, 2 * MAX_MEMORY, 60).await;
            cluster.nodes[2] = crate::support::start(&cluster.network, "c").await;
            cluster.all[2] = cluster.nodes[2].history(config.clone()).await.unwrap();
        }
        cluster.assert_bounded(3, 2 * MAX_MEMORY, 60).await;
        sleep(600 * SECOND).await;
        assert_eq!(cluster.retained(&rooms).await, 400 * rounds, "after a cut: {is_cut}");
    }
}

// Catches: an age that is not that of the evicted messages, or is missing from the metrics.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_evicted_age_tells_how_long_messages_stay() {
    let cluster = Cluster::open(config().max_memory(MAX_MEMORY)).await;
    let rooms = names("room", 50);
    for _ in 0..400 {
        join_all(rooms.iter().map(|room| cluster.all[0].publish(room, vec![b'x'; 1000]).map(Result::unwrap)))
            .await;
        sleep(SECOND).await;
    }
    let sum = |name: &str| -> u64 {
        let texts = cluster.nodes.iter().map(Muster::prometheus_text).collect::<String>();
        let series = texts.lines().filter(|line| line.starts_with(name));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };
    let retained = cluster.retained(&rooms).await;
    let evicted = sum("muster_cache_evicted_messages_total");
    assert_eq!(evicted + retained, 400 * 50);
    let mean_age = sum("muster_cache_evicted_age_seconds_total") / evicted;
    assert!(mean_age.abs_diff(retained / 50) < retained / 50 / 5, "{mean_age} s, with {retained} messages");
}

// Catches: a running stream that loses its beginning while finished ones keep theirs.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_running_answer_stays_whole_in_a_full_history() {
    let cluster = Cluster::open(config().max_memory(8 << 20).max_messages(10_000)).await;
    let write = async |answer: &str, count: usize| {
        for _ in 0..count / 100 {
            let publish = |_| cluster.all[0].publish(answer, vec![b'x'; 21]).map(Result::unwrap);
            join_all((0..100).map(publish)).await;
            sleep(SECOND / 10).await;
        }
    };
    for answer in names("finished", 240) {
        write(&answer, 2000).await;
    }
    write("running", 1900).await;
    let page = cluster.all[1].read("running", Start::Beginning, 10_000).await.unwrap();
    assert_eq!((page.messages.len(), page.reset), (1900, None));
    let oldest = cluster.all[1].read("finished:0", Start::Beginning, 1).await.unwrap();
    assert_eq!(oldest.reset.map(|reset| reset.cause()), Some(ResetCause::Trimmed));
}

// Catches: a flood whose messages or groups push out those of the other rooms, or reset a follower.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_flood_leaves_the_other_rooms_most_of_their_messages() {
    for (flood, kept_percent) in [("large messages", 85), ("new groups", 75), ("subscriptions", 75)] {
        // A group may take as much of the memory as with the default options.
        let cluster =
            Cluster::open(config().max_memory(MAX_MEMORY).max_bytes(MAX_MEMORY as usize / 48)).await;
        let (rooms, inboxes) = (names("room", 100), names("inbox", 100));
        let subscribe = |room| cluster.all[2].subscribe(room, Start::Now).map(Result::unwrap);
        let mut followers = join_all(inboxes.iter().map(subscribe)).await;
        cluster.fill(&rooms, u64::MAX).await;
        let before = cluster.retained(&rooms).await;
        for (number, batch) in names("flood", 30_000).chunks(100).enumerate() {
            let history = &cluster.all[number % 3];
            match flood {
                "large messages" => {
                    history.publish(format!("flood:{}", number % 4), vec![b'x'; 60_000]).await.unwrap();
                }
                "new groups" => {
                    join_all(batch.iter().map(|name| history.publish(name, "x").map(Result::unwrap))).await;
                }
                _ => {
                    let subscribe = |name| history.subscribe(name, Start::Now).map(Result::unwrap);
                    join_all(batch.iter().map(subscribe)).await;
                }
            }
            sleep(SECOND / 10).await;
        }
        cluster.assert_bounded(3, MAX_MEMORY * 7 / 10, 2).await;
        let after = cluster.retained(&rooms).await;
        println!("{flood}: {after} of {before}");
        assert!(100 * after >= kept_percent * before, "{after} of {before} beside {flood}");
        for (inbox, follower) in inboxes.iter().zip(&mut followers) {
            cluster.all[0].publish(inbox, "first").await.unwrap();
            assert_eq!(next(follower).await, "first", "{inbox} beside {flood}");
        }
    }
}

// Catches: evicted messages whose block keeps their memory, so that a flood costs small rooms more than it takes.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_steady_flood_of_subscriptions_leaves_three_quarters_of_small_messages() {
    let cluster = Cluster::open(config().max_memory(MAX_MEMORY)).await;
    let rooms = names("room", 280);
    for round in 0..10 {
        for room in &rooms {
            cluster.all[round % 3]
                .publish_at(room, 1 + 20 * round as u64, vec![vec![b'x'; 100]; 20])
                .await
                .unwrap();
            sleep(SECOND / 5).await;
        }
    }
    sleep(5 * SECOND).await;
    let before = cluster.retained(&rooms).await;
    for batch in names("flood", 24_000).chunks(3) {
        let subscribe = |(history, name)| History::subscribe(history, name, Start::Last(50));
        let _held = join_all(cluster.all.iter().zip(batch).map(subscribe)).await;
        sleep(SECOND / 50).await;
    }
    let after = cluster.retained(&rooms).await;
    println!("{after} of {before}");
    assert!((MAX_MEMORY / 175..280 * 200).contains(&before), "{before} messages fill the history");
    assert!(100 * after >= 75 * before, "{after} of {before}");
}

// Catches: keys without a quota, repeats that the quota refuses, and a refusal that outlasts the keys.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn beyond_the_quota_of_keys_repeats_still_succeed() {
    let cluster = Cluster::open(config().max_memory(2 << 20)).await;
    let publish = async |number: usize| {
        cluster.all[number % 3]
            .publish_if_new(format!("room:{}", number % 200), number.to_string(), "x")
            .await
    };
    let (mut accepted, mut refused) = (Vec::new(), 0);
    for first in (0..30_000).step_by(200) {
        for (number, result) in (first..).zip(join_all((first..first + 200).map(&publish)).await) {
            match result {
                Ok(published) => accepted.push((number, published.position)),
                Err(HistoryError::TooManyKeys) => refused += 1,
                Err(error) => panic!("{error}"),
            }
        }
        sleep(SECOND / 10).await;
    }
    assert!(refused > 0 && accepted.len() > 5000, "{} keys", accepted.len());
    cluster.assert_bounded(3, (2 << 20) * 7 / 10, 1).await;
    for (number, position) in accepted.into_iter().step_by(7) {
        let repeat = publish(number).await.unwrap();
        assert!(repeat.is_repeat && repeat.position == position, "key {number}");
    }
    cluster.all[1].publish("without a key", "x").await.unwrap();
    sleep(cluster.all[0].config().idempotency_window + 10 * SECOND).await;
    assert!(!publish(0).await.unwrap().is_repeat);
}
