//! A replicated cache on three nodes in one process.
//!
//! ```sh
//! cargo run --release --example cache
//! cargo run --release --example cache -- --check
//! ```
//!
//! The first command writes a few keys, carries a read-your-writes session from one node to another, crashes
//! a node and reads the keys again. The second writes 100,000 keys with two replicas, then crashes a node,
//! adds one and drains one, and reads every key after each step. See `muster_router::guide::cache`.

use std::error::Error;
use std::fmt;
use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, Command, value_parser};
use muster_router::cache::{Cache, CacheConfig, CacheError, CallOptions, KeyValue, ReadMode, SessionToken};
use muster_router::record;
use muster_router::transport::memory::Network;
use muster_router::{Muster, Status};

/// Timeout for cluster changes, far above their normal duration.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of concurrent reader tasks.
const READERS: usize = 32;

type Failure = Box<dyn Error + Send + Sync>;

fn main() -> ExitCode {
    let options = command().get_matches();
    let check = options.get_flag("check");
    let keys = options.get_one::<NonZeroUsize>("keys").map_or(100_000, |keys| keys.get());
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("cache: cannot start the runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = if check { runtime.block_on(run_check(keys)) } else { runtime.block_on(walkthrough()) };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cache: {error}");
            ExitCode::FAILURE
        }
    }
}

fn command() -> Command {
    let check = "Write many keys, then kill, add and drain a node, reading all keys after each step.\n\
                 Exits with 1 if a key is missing";
    let keys = "Number of keys that --check writes [default: 100000]";
    Command::new("cache")
        .about("A replicated cache on three nodes. Without --check, prints a short walkthrough.")
        .args_override_self(true)
        .arg(Arg::new("check").long("check").action(ArgAction::SetTrue).help(check))
        .arg(
            Arg::new("keys")
                .long("keys")
                .value_name("N")
                .value_parser(value_parser!(NonZeroUsize))
                .help(keys),
        )
}

/// A cluster node and its handle to the cache.
#[derive(Clone)]
struct Node {
    muster: Muster,
    cache: Cache,
}

impl Node {
    async fn start(network: &Network, name: &str, config: &CacheConfig) -> Result<Self, Failure> {
        let muster = Muster::builder("shop").transport(network.node(name)).start().await?;
        let cache = muster.cache(config.clone()).await?;
        Ok(Self { muster, cache })
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.muster.node().as_str())
    }
}

/// Waits until the view consists of these nodes only, and every partition has both replicas.
async fn until_settled(nodes: &[Node]) -> Result<(), Failure> {
    for node in nodes {
        node.muster.until(TIMEOUT, |s| s.status == Status::Ready && s.view.len() == nodes.len()).await?;
    }
    for node in nodes {
        node.cache.until_ready(TIMEOUT).await?;
    }
    Ok(())
}

// ---- the check (`--check`)

/// Writes `keys` keys, then verifies all of them during and after each change of the cluster.
async fn run_check(keys: usize) -> Result<(), Failure> {
    let network = Network::new();
    let config = CacheConfig::new("check").replicas(2).operation_timeout(Duration::from_secs(30));
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        nodes.push(Node::start(&network, name, &config).await?);
    }
    until_settled(&nodes).await?;

    let start = Instant::now();
    let mut written = 0;
    for (batch, first) in (0..keys).step_by(10_000).enumerate() {
        let records = (first..keys.min(first + 10_000)).map(|i| record![key(i), i as i64]);
        let Some(node) = nodes.get(batch % nodes.len()) else { continue };
        written += node.cache.put_batch(records).await?;
    }
    println!("wrote {written} keys on 3 nodes with 2 replicas in {:.1?}", start.elapsed());
    let mut min_readable = read_all("written", &nodes, keys).await?;

    network.crash("b");
    nodes.retain(|node| node.to_string() != "b");
    min_readable = min_readable.min(read_all("killed b", &nodes, keys).await?);
    until_settled(&nodes).await?;
    min_readable = min_readable.min(read_all("replicas restored", &nodes, keys).await?);

    nodes.push(Node::start(&network, "d", &config).await?);
    min_readable = min_readable.min(read_all("added d", &nodes, keys).await?);
    until_settled(&nodes).await?;
    min_readable = min_readable.min(read_all("rebalanced to d", &nodes, keys).await?);

    let leaver = nodes.remove(0);
    leaver.muster.drain(TIMEOUT).await?;
    leaver.muster.shutdown().await;
    min_readable = min_readable.min(read_all("drained a", &nodes, keys).await?);
    until_settled(&nodes).await?;
    min_readable = min_readable.min(read_all("replicas restored", &nodes, keys).await?);

    if min_readable == keys {
        println!("check passed: {min_readable} of {keys} readable after each step");
        Ok(())
    } else {
        Err(format!("check failed: only {min_readable} of {keys} were readable after some step").into())
    }
}

fn key(i: usize) -> String {
    format!("user:{i}")
}

/// Reads every key, rotating through the nodes. Returns the number of keys with the expected value.
async fn read_all(step: &str, nodes: &[Node], keys: usize) -> Result<usize, Failure> {
    let start = Instant::now();
    let readers: Vec<_> = (0..READERS)
        .map(|reader| {
            let caches: Vec<Cache> = nodes.iter().map(|node| node.cache.clone()).collect();
            tokio::spawn(read_part(caches, reader, keys))
        })
        .collect();
    let (mut readable, mut first_error) = (0, None);
    for reader in readers {
        let (found, error) = reader.await?;
        readable += found;
        first_error = first_error.or(error);
    }
    print!("{step}: {readable} of {keys} readable in {:.1?}", start.elapsed());
    match first_error {
        Some(error) => println!(" (first error: {error})"),
        None => println!(),
    }
    Ok(readable)
}

/// Reads one reader's share of the keys. Returns the number of correct values, and the first error.
async fn read_part(caches: Vec<Cache>, reader: usize, keys: usize) -> (usize, Option<CacheError>) {
    let (mut found, mut error) = (0, None);
    for i in (reader..keys).step_by(READERS) {
        let Some(cache) = caches.get(i / READERS % caches.len()) else { continue };
        match cache.get_key(key(i)).await {
            Ok(records) => found += usize::from(records == [record![key(i), i as i64]]),
            Err(failed) => error = error.or(Some(failed)),
        }
    }
    (found, error)
}

// ---- the walkthrough

async fn walkthrough() -> Result<(), Failure> {
    let network = Network::new();
    let config = CacheConfig::new("baskets");
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        nodes.push(Node::start(&network, name, &config).await?);
    }
    until_settled(&nodes).await?;
    println!("three nodes, {} partitions, two replicas of each", config.partitions);

    let [a, b, c] = [0, 1, 2].map(|i: usize| nodes.get(i).cloned());
    let (Some(a), Some(b), Some(c)) = (a, b, c) else { return Err("expected three nodes".into()) };
    let baskets: KeyValue<String, Vec<String>> = a.cache.keyvalue("basket")?;
    for user in ["ada", "bob", "eve"] {
        baskets.put(&user.into(), &vec!["apple".into()]).await?;
    }
    let elsewhere: KeyValue<String, Vec<String>> = c.cache.keyvalue("basket")?;
    println!("put on a, read on c: ada has {:?}", elsewhere.get(&"ada".into()).await?);

    // Ada's first request arrives at a and her next one at c. The session token ensures that she reads her
    // own write, although c may answer from its local replica.
    let session = a.cache.session();
    baskets.within(&session)?.put(&"ada".into(), &vec!["apple".into(), "pear".into()]).await?;
    let cookie = session.token().to_string();
    println!("ada's browser keeps a cookie of {} bytes", cookie.len());
    let session = c.cache.session_from(&cookie.parse::<SessionToken>()?)?;
    let nearest = CallOptions::new().read_mode(ReadMode::Local);
    let hers = elsewhere.with(nearest).within(&session)?.get(&"ada".into()).await?;
    println!("ada's next request, on c, reads her own write: {hers:?}");

    println!("crashing b");
    network.crash("b");
    drop(b);
    nodes.retain(|node| node.to_string() != "b");
    for user in ["ada", "bob", "eve"] {
        let basket = elsewhere.get(&user.into()).await?;
        println!("  {user} still has {basket:?}");
        if basket.is_none() {
            return Err(format!("the basket of {user} is lost").into());
        }
    }
    until_settled(&nodes).await?;
    let readiness = a.cache.readiness();
    println!("{} of {} partitions have two replicas again", readiness.complete, readiness.partitions);
    Ok(())
}
