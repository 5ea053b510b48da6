//! Draining a lagging node while all nodes use a history and a cache.

use std::collections::BTreeMap;
use std::error::Error;

use muster_router::cache::{CacheConfig, KeyValue};
use muster_router::transport::memory::Fault;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tokio::task::JoinSet;

use super::*;
use crate::cluster::open_all;
use crate::support::{settle, start};

const MILLISECOND: Duration = Duration::from_millis(1);
const ROOMS: u64 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Put,
    PutWithTtl,
    Increment,
    Get,
    Remove,
    Publish,
    Read,
}

const KINDS: [Kind; 7] =
    [Kind::Put, Kind::PutWithTtl, Kind::Increment, Kind::Get, Kind::Remove, Kind::Publish, Kind::Read];

/// The handles of one node.
#[derive(Clone)]
struct Client {
    values: KeyValue<u64, i64>,
    history: History,
}

fn room(number: u64) -> String {
    format!("room:{}", number % ROOMS)
}

impl Client {
    /// Makes the call with this unique number.
    async fn call(&self, kind: Kind, number: u64) -> Result<(), Box<dyn Error + Send + Sync>> {
        match kind {
            Kind::Put => self.values.put(&number, &1).await?,
            Kind::PutWithTtl => self.values.put_with_ttl(&number, &1, 600 * SECOND).await?,
            Kind::Increment => assert_eq!(self.values.increment(&number, 1).await?, 1),
            Kind::Get => assert_eq!(self.values.get(&number).await?, None),
            Kind::Remove => assert!(!self.values.remove(&number).await?),
            Kind::Publish => drop(self.history.publish(&room(number), number.to_string()).await?),
            Kind::Read => drop(self.history.read(&room(number), Start::Last(1), 1).await?),
        }
        Ok(())
    }

    /// Checks that each of the `calls`, whose index is their number, has been applied exactly once.
    async fn assert_applied_once(&self, calls: &[Kind]) {
        let mut written = BTreeMap::new();
        let mut published = Vec::new();
        for (number, kind) in (0..).zip(calls) {
            match kind {
                Kind::Put | Kind::PutWithTtl | Kind::Increment => drop(written.insert(number, 1)),
                Kind::Publish => published.push(number),
                Kind::Get | Kind::Remove | Kind::Read => {}
            }
        }
        assert_eq!(BTreeMap::from_iter(self.values.entries().await.unwrap()), written);
        let mut stored = Vec::<u64>::new();
        for number in 0..ROOMS {
            let page = self.history.read(&room(number), Start::Last(10_000), 10_000).await.unwrap();
            for message in page.messages {
                stored.push(str::from_utf8(message.payload()).unwrap().parse().unwrap());
            }
        }
        stored.sort_unstable();
        assert_eq!(stored, published);
    }
}

/// Lets one of `size` nodes lag by `lag_ms` in each direction, and stops it `delay` later. Returns the failed calls.
async fn drain_under_traffic(
    seed: u64,
    size: usize,
    lag_ms: Range<u32>,
    delay: Duration,
) -> Vec<(Kind, String)> {
    let network = Network::with_seed(seed);
    network.rule("*", "*", Fault::Delay(MILLISECOND..2 * MILLISECOND));
    let mut nodes = Vec::new();
    for name in &["slow", "a", "b", "c", "d"][..size] {
        nodes.push(start(&network, name).await);
    }
    settle(&nodes).await;
    let mut clients = Vec::new();
    for (node, cache) in nodes.iter().zip(open_all(&nodes, &CacheConfig::new("users")).await) {
        clients.push(Client {
            values: cache.keyvalue("values").unwrap(),
            history: node.history("h").await.unwrap(),
        });
    }
    // The nodes' readings of each other's clocks grow old meanwhile.
    sleep(70 * SECOND).await;
    for (from, to) in [("slow", "*"), ("*", "slow")] {
        network.rule(from, to, Fault::Delay(lag_ms.start * MILLISECOND..lag_ms.end * MILLISECOND));
    }

    let slow = nodes[0].clone();
    let drain = tokio::spawn(async move {
        sleep(delay).await;
        slow.drain(20 * SECOND).await
    });
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut pick = |range: Range<usize>| range.start + random.next_u32() as usize % range.len();
    let mut kinds = Vec::new();
    let mut slow_calls = JoinSet::new();
    let mut other_calls = JoinSet::new();
    let mut failures = Vec::new();
    let mut shutdown = None;
    // The other nodes go on while the drained one finishes its calls and stops.
    while !shutdown.as_ref().is_some_and(tokio::task::JoinHandle::is_finished) {
        if shutdown.is_none() && drain.is_finished() {
            let calls = std::mem::take(&mut slow_calls);
            let slow = nodes[0].clone();
            shutdown = Some(tokio::spawn(async move {
                let results = calls.join_all().await;
                slow.shutdown().await;
                results
            }));
        }
        let index = pick(usize::from(shutdown.is_some())..size);
        let client = clients[index].clone();
        let kind = KINDS[pick(0..KINDS.len())];
        let number = kinds.len() as u64;
        kinds.push(kind);
        let calls = if index == 0 { &mut slow_calls } else { &mut other_calls };
        calls.spawn(
            async move { client.call(kind, number).await.err().map(|error| (kind, error.to_string())) },
        );
        sleep(5 * MILLISECOND).await;
    }
    drain.await.unwrap().unwrap();
    failures.extend(shutdown.unwrap().await.unwrap().into_iter().flatten());
    failures.extend(other_calls.join_all().await.into_iter().flatten());
    if failures.is_empty() {
        clients[1].assert_applied_once(&kinds).await;
    }
    failures
}

// Catches: calls that use up their timeout in trips over the slow link: to a primary that is handing over, for an
// attempt that has expired on its way, for a reading of a clock, or to repeat an append after a change of owners.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn no_call_fails_or_is_applied_twice_while_a_lagging_node_drains() {
    let cases = [
        (2, 200..800, 2),
        (3, 200..800, 3),
        (5, 200..800, 0),
        (3, 200..210, 1),
        (3, 500..510, 1),
        (3, 790..800, 1),
        (2, 790..800, 0),
    ];
    let mut failures = BTreeMap::new();
    for (seed, (size, lag_ms, delay)) in (1..).zip(cases) {
        for (kind, error) in drain_under_traffic(seed, size, lag_ms, delay * SECOND).await {
            *failures.entry((seed, kind, error)).or_insert(0) += 1;
        }
    }
    assert_eq!(failures, BTreeMap::new());
}
