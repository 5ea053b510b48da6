//! Carries messages over the application's own network, here plain channels, and uses the library only to decide
//! where they go: caller, router, source nodes, members.
//!
//! ```sh
//! cargo run --release --example three_hops              # a short run
//! cargo run --release --example three_hops -- --check   # a longer one
//! ```
//!
//! `hops.rs` is the application. `check.rs` sends messages through it while nodes join, drain and crash, and fails if a
//! member misses a message or receives one twice.

mod check;
mod hops;

type Error = Box<dyn std::error::Error>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let flag = clap::arg!(--check "Replace 200 nodes instead of 16");
    let options = clap::Command::new("three_hops").arg(flag).get_matches();
    let rounds = if options.get_flag("check") { 200 } else { 16 };
    check::run(rounds).await
}
