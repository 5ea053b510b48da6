//! The start and the stop signal of a server that runs one node. `muster_router::guide::clients` has the settings.

#[path = "write_timeout.rs"]
mod write_timeout;

use std::env::var;
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use muster_router::Muster;
use muster_router::transport::tcp::{Secret, TcpTransport};
use tokio::net::TcpListener;
use write_timeout::Listener;

pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Parses an environment variable, or `default` if it is not set.
pub(crate) fn setting<T: FromStr<Err: Display>>(name: &str, default: &str) -> Result<T, String> {
    var(name).as_deref().unwrap_or(default).parse().map_err(|error| format!("{name}: {error}"))
}

/// Starts this process's node, binds the address for clients, and prints both addresses.
pub(crate) async fn start(scope: &str, default_http: &str) -> Result<(Muster, Listener), Failure> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let text = setting::<String>;
    let send_timeout = Duration::from_millis(setting::<u32>("SEND_TIMEOUT_MS", "10000")?.into());
    // The mesh refuses to listen beyond loopback without a secret.
    let mut mesh = TcpTransport::builder(text("NODE", "a")?).listen(text("MESH", "127.0.0.1:7001")?);
    if let Ok(file) = var("SECRET_FILE") {
        mesh = mesh.secret(Secret::from_file(file)?);
    }
    let (mesh, min_nodes) = (Arc::new(mesh.seeds(var("SEEDS")).build()?), setting("MIN_NODES", "1")?);
    let muster = Muster::builder(scope).transport(mesh.clone()).min_nodes(min_nodes).start().await?;
    let listener = TcpListener::bind(text("HTTP", default_http)?).await?;
    println!("HTTP={} MESH={}", listener.local_addr()?, mesh.local_addr().ok_or("the mesh has stopped")?);
    Ok((muster, Listener(listener, send_timeout)))
}

/// Waits for Ctrl-C or SIGTERM.
pub(crate) async fn stop_signal() -> std::io::Result<()> {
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
