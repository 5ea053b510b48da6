//! A browser chat on a cluster that keeps working while nodes stop, crash and restart.
//!
//! ```sh
//! cargo run --example chat                       # three nodes; open the printed URLs
//! cargo run --example chat -- --help             # TCP, NATS, several processes and trace replay
//! cargo run --release --example chat -- --check  # verifies deliveries, presence and history under faults
//! ```
//!
//! [`server`] is the application, and the part to read first. [`check`] contains the clients that test it.
//!
//! Any visitor can stop its nodes, so it serves only loopback, whatever the environment says.

use std::process::ExitCode;
use std::sync::Arc;

mod check;
mod cli;
mod server;
#[path = "../support"]
mod support {
    pub(crate) mod auth;
    pub(crate) mod heartbeat;
    pub(crate) mod ledger;
    pub(crate) mod logging;
    #[cfg(feature = "nats")]
    pub(crate) mod nats_server;
    #[cfg(feature = "tcp")]
    pub(crate) mod process;
}

use check::playback;
use cli::{Options, Placement, Task};
use server::Failure;
use server::cluster::Cluster;
#[cfg(feature = "tcp")]
use server::single_node;
use support::logging;

fn main() -> ExitCode {
    let options = cli::parse(std::env::args().skip(1)).unwrap_or_else(|error| error.exit());
    // A rejected peer is logged as a warning, and must be visible without `RUST_LOG`.
    logging::init(logging::LevelFilter::WARN);
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("chat: cannot start the runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(run(options)) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("chat: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(options: Options) -> Result<ExitCode, Failure> {
    match &options.task {
        Task::Serve { replay } => {
            let cluster = start(&options).await?;
            let served = serve(&cluster, replay.clone()).await;
            cluster.shutdown().await;
            served?;
        }
        #[cfg(feature = "tcp")]
        Task::Node(node) => single_node::run(node, options.ports).await?,
        Task::Check => {
            let report = check::run(options.nodes, options.placement.clone()).await?;
            return Ok(check::conclude(&report));
        }
        Task::CheckReplay { file } => {
            let cluster = start(&options).await?;
            let report = check::replay::run(file, cluster).await?;
            return Ok(check::conclude(&report));
        }
        Task::PrintTrace(events) => check::trace::write_synthetic(std::io::stdout(), *events)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Starts all nodes in this process.
async fn start(options: &Options) -> Result<Arc<Cluster>, Failure> {
    match options.placement {
        #[cfg(feature = "tcp")]
        Placement::Tcp | Placement::Processes { .. } => {
            Cluster::start_tcp(options.nodes, options.ports).await
        }
        #[cfg(feature = "nats")]
        Placement::Nats { ref url } => Cluster::start_nats(options.nodes, options.ports, url.clone()).await,
        Placement::Memory => Cluster::start(options.nodes, options.ports).await,
    }
}

/// Prints the addresses of the pages, and waits for Ctrl-C. Meanwhile plays the trace `replay` at its speed, if given.
async fn serve(cluster: &Arc<Cluster>, replay: Option<(std::path::PathBuf, f64)>) -> Result<(), Failure> {
    println!("The chat is running. Open two of these pages and send a message (Ctrl-C to stop):");
    for (name, address) in cluster.addresses() {
        println!("  {name}  http://{address}/");
    }
    let playing = async {
        match replay {
            Some((file, speed)) => playback::run(cluster, &file, speed).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        result = playing => {
            result?;
            println!("The replay has finished; the chat keeps running.");
            Ok(tokio::signal::ctrl_c().await?)
        }
        end = tokio::signal::ctrl_c() => Ok(end?),
    }
}
