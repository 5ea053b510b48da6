//! The start of a server that runs one node. The Phoenix and SSE servers read these variables:
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `NODE` | `a` | the node's name, unique in the cluster |
//! | `HTTP` | `127.0.0.1:4000`; `127.0.0.1:8001` for `sse` | the address for clients, and for the probe `/started` |
//! | `MESH`, `SEEDS` | `127.0.0.1:7001`, none | this node's address in the TCP mesh, and those of others |
//! | `ADVERTISE` | `MESH` | the `host:port` at which other nodes reach this one; required with `MESH=0.0.0.0:7001`, as in a container |
//! | `SECRET_FILE` | none | the mesh's shared secret; required unless `MESH` is on loopback |
//! | `MIN_NODES` | none | the cluster's size before this node serves; 1 lets it start alone if its seeds are silent |
//! | `ACCEPT_REPLACEMENTS` | `false` | `true` lets new nodes replace the absent ones without an operator |
//! | `ZONE` | none | the host or availability zone |
//! | `SEND_TIMEOUT_MS` | 10,000 | a client that takes no data for this long is disconnected; it delays no other client |
//! | `ORIGINS` | none | the origins of the web pages that may use the server, separated by commas, such as `https://app.example.com` |
//!
//! A web page gets status 403 unless it is on loopback, is in `ORIGINS` or has the server's own HTTPS origin.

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
