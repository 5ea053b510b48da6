//! A server for the clients of Phoenix Channels and of Supabase Realtime's broadcast, presence and replay.
//!
//! ```sh
//! cargo run --features tcp --example phoenix
//! NODE=b HTTP=127.0.0.1:4001 MESH=127.0.0.1:7002 SEEDS=127.0.0.1:7001 cargo run --features tcp --example phoenix
//! ```
//!
//! Phoenix clients connect to `ws://127.0.0.1:4000/socket`, and Supabase clients to `/realtime/v1`.
//!
//! **It has no Postgres features and checks no tokens**: every client may use every topic, private ones included. So it
//! listens on loopback by default. [`node::Node::authorize`] is the place for your checks, and
//! `muster_router::guide::clients` has the settings and the limits.

mod channel;
mod frame;
mod http;
mod node;
mod presence;
mod socket;

use std::env::var;
use std::sync::Arc;
use std::time::Duration;

use axum::serve::ListenerExt;
use muster_router::Muster;
use muster_router::transport::tcp::{Secret, TcpTransport};
use tokio::sync::watch;

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let setting = |name, default: &str| var(name).unwrap_or_else(|_| default.into());
    let number =
        |name, default| setting(name, default).parse::<u32>().map_err(|error| format!("{name}: {error}"));
    let millis = |name, default| number(name, default).map(|millis| Duration::from_millis(millis.into()));

    // The mesh refuses to listen beyond loopback without a secret.
    let mut mesh = TcpTransport::builder(setting("NODE", "a")).listen(setting("MESH", "127.0.0.1:7001"));
    if let Ok(file) = var("SECRET_FILE") {
        mesh = mesh.secret(Secret::from_file(file)?);
    }
    let mesh = Arc::new(mesh.seeds(var("SEEDS")).build()?);
    let min_nodes = number("MIN_NODES", "1")?.try_into()?;
    let muster = Muster::builder("phoenix").transport(mesh.clone()).min_nodes(min_nodes).start().await?;
    let node = Arc::new(node::Node {
        history: muster.history("replay").await?,
        muster,
        origins: setting("ORIGINS", "").split([',', ' ']).map(String::from).collect(),
        leave_delay: millis("LEAVE_DELAY_MS", "2000")?,
        idle_timeout: millis("IDLE_TIMEOUT_MS", "90000")?,
        send_timeout: millis("SEND_TIMEOUT_MS", "10000")?,
        stopping: watch::Sender::new(false),
    });

    let listener = tokio::net::TcpListener::bind(setting("HTTP", "127.0.0.1:4000")).await?;
    println!("HTTP={} MESH={}", listener.local_addr()?, mesh.local_addr().ok_or("the mesh has stopped")?);
    let listener = listener.tap_io(|stream| _ = stream.set_nodelay(true));
    tokio::select! {
        served = axum::serve(listener, http::router(node.clone())) => served?,
        signal = stop_signal() => signal?,
    }

    // Disconnect the clients, which reconnect to other nodes, then hand the stored broadcasts over.
    node.stopping.send_replace(true);
    let _slow_clients = tokio::time::timeout(Duration::from_secs(5), node.stopping.closed()).await;
    node.muster.graceful_shutdown(Duration::from_secs(20)).await?;
    Ok(())
}

/// Waits for Ctrl-C or SIGTERM.
async fn stop_signal() -> std::io::Result<()> {
    #[cfg(unix)]
    {
        let mut sigterm = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
        tokio::select! {
            _ = sigterm.recv() => Ok(()),
            interrupted = tokio::signal::ctrl_c() => interrupted,
        }
    }
    #[cfg(not(unix))]
    tokio::signal::ctrl_c().await
}
