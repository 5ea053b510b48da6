//! The start of a server that runs one node. `muster_router::guide::clients` has the settings.

use std::time::Duration;

use axum::serve::Listener as _;
use muster_router::Muster;

use super::auth::Auth;
use super::environment::{Failure, optional, setting};
use super::mesh;
use super::write_timeout::Listener;

/// Binds the address for clients, starts this process's node, and prints both addresses.
///
/// Read the server's own settings first: the other nodes see a node that exits after this call as a crash.
pub(crate) async fn start(
    scope: &str,
    default_http: &str,
    auth: &Auth,
) -> Result<(Muster, Listener), Failure> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let node = optional("NODE")?.unwrap_or("a".into());
    let listen: String = setting("MESH", "127.0.0.1:7001")?;
    let http: String = setting("HTTP", default_http)?;
    let send_timeout = Duration::from_millis(setting::<u32>("SEND_TIMEOUT_MS", "10000")?.into());
    let listener = Listener::bind("HTTP", &http, send_timeout).await?;
    auth.check_address(listener.local_addr()?)?;
    let (muster, mesh_address) = mesh::start(scope, &node, &listen).await?;
    println!("HTTP={} MESH={mesh_address}", listener.local_addr()?);
    Ok((muster, listener))
}
