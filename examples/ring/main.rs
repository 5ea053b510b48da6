//! Places the application's own data on the library's ring.
//!
//! ```sh
//! cargo run --release --example ring              # shows where a key lives
//! cargo run --release --example ring -- --check   # fails if a read is stale or a replica is missing
//! ```
//!
//! `cache.rs` keeps each key on one node, and `files.rs` keeps each file on two. `src/guide/ring.md` explains both.

mod cache;
mod check;
mod files;

use muster_router::Muster;
use muster_router::transport::memory::Network;

type Error = Box<dyn std::error::Error + Send + Sync>;

// The paused clock skips the waits for failure detection.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<(), Error> {
    let flag = clap::arg!(--check "Read and write while nodes join, drain and crash");
    if clap::Command::new("ring").arg(flag).get_matches().get_flag("check") {
        println!("{}", check::run().await?);
        return Ok(());
    }
    let network = Network::new();
    let a = cache::start(Muster::builder("app").transport(network.node("a"))).await?;
    let b = cache::start(Muster::builder("app").transport(network.node("b"))).await?;
    cache::put(&a, "user:7", "Ada").await?;
    println!("user:7 is on {:?}", a.ring().router_for("user:7"));
    println!("b reads {:?}", cache::get(&b, "user:7").await?);
    Ok(())
}
