//! A replicated cache on three nodes in one process.
//!
//! ```sh
//! cargo run --release --example cache
//! cargo run --release --example cache -- --check
//! ```
//!
//! The first command runs [`walkthrough`]: it writes a few keys, carries a read-your-writes session from one node to
//! another, crashes a node and reads the keys again. `nodes.rs` starts the nodes. See `muster_router::guide::cache`.
//!
//! The second command runs `check.rs`, which reads 100,000 keys through a crash, a join and a drain. It also checks
//! expiry, eviction, a rate limiter, and a restart of two nodes at once.

mod check;
mod nodes;

use std::num::NonZeroUsize;
use std::process::ExitCode;

use clap::{Arg, ArgAction, Command, value_parser};
use muster_router::cache::{CacheConfig, CallOptions, KeyValue, ReadMode, SessionToken};

use nodes::{Failure, three_nodes, until_settled};

async fn walkthrough() -> Result<(), Failure> {
    let config = CacheConfig::new("baskets");
    let (network, [a, b, c]) = three_nodes(&config).await?;
    println!("three nodes, {} partitions, two replicas of each", config.partitions);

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
    for user in ["ada", "bob", "eve"] {
        let basket = elsewhere.get(&user.into()).await?;
        println!("  {user} still has {basket:?}");
        if basket.is_none() {
            return Err(format!("the basket of {user} is lost").into());
        }
    }
    until_settled(&[a.clone(), c]).await?;
    let readiness = a.cache.readiness();
    println!("{} of {} partitions have two replicas again", readiness.complete, readiness.partitions);
    Ok(())
}

fn main() -> ExitCode {
    let options = command().get_matches();
    let is_check = options.get_flag("check");
    let keys = options.get_one::<NonZeroUsize>("keys").map_or(100_000, |keys| keys.get());
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("cache: cannot start the runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = if is_check { runtime.block_on(check::run(keys)) } else { runtime.block_on(walkthrough()) };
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
                 Also check expiry, eviction, a rate limiter and a double restart. Exits with 1 if a check fails";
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
