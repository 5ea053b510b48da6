//! Starts the node of an example server in a TCP mesh. `serving.rs` and `server.rs` list the settings.

use std::net::SocketAddr;
use std::sync::Arc;

use muster_router::transport::tcp::{Secret, TcpConfigError, TcpTransport};
use muster_router::{Config, Muster};

use super::environment::{Failure, describe, optional, setting};

/// Starts a node, and returns it with its address in the mesh. `node` and `listen` are the values of `NODE` and `MESH`.
///
/// Read all other settings first. The other nodes see a node that exits without `graceful_shutdown` as a crash, and
/// report a gap to their clients.
pub(crate) async fn start(scope: &str, node: &str, listen: &str) -> Result<(Muster, SocketAddr), Failure> {
    let mut config = Config::default().accept_replacements(setting("ACCEPT_REPLACEMENTS", "false")?);
    if optional("MIN_NODES")?.is_some() {
        config = config.min_nodes(setting("MIN_NODES", "")?);
        config.validate().map_err(|error| format!("MIN_NODES: {error}"))?;
    }
    // Kubernetes sets the variable to nothing if the pod lacks the label that it refers to.
    let zone: String = setting("ZONE", "")?;
    if !zone.is_empty() {
        config = config.zone(zone);
        config.validate().map_err(|error| format!("ZONE: {error}"))?;
    }
    let mut addresses = format!("MESH={listen:?}");
    // A container's template may set the variable to nothing for the first node.
    let seeds = optional("SEEDS")?.filter(|seeds| !seeds.trim().is_empty());
    let mut builder = TcpTransport::builder(node).listen(listen).seeds(seeds);
    let advertise: String = setting("ADVERTISE", "")?;
    if !advertise.is_empty() {
        addresses = format!("{addresses} and ADVERTISE={advertise:?}");
        builder = builder.advertise(advertise);
    }
    if let Some(file) = optional("SECRET_FILE")? {
        let secret = Secret::from_file(file).map_err(|error| format!("SECRET_FILE: {}", describe(&error)))?;
        builder = builder.secret(secret);
    }
    let mesh = Arc::new(builder.build().map_err(|error| name_variable(&error))?);
    let started = Muster::builder(scope).config(config).transport(mesh.clone()).start().await;
    let muster = started.map_err(|error| format!("cannot start with {addresses}: {}", describe(&error)))?;
    let address = mesh.local_addr().ok_or("the mesh has stopped")?;
    Ok((muster, address))
}

/// Describes `error` in terms of the variables. The library's message names the methods of its builder.
fn name_variable(error: &TcpConfigError) -> String {
    let variable = match error.option() {
        "node" => "NODE",
        "listen" => "MESH",
        "advertise" => "ADVERTISE",
        "seed" => "SEEDS",
        _ => return error.to_string(),
    };
    match error {
        TcpConfigError::Node(error) => format!("NODE: {error}"),
        TcpConfigError::Value { given, allowed, .. } => format!("{variable} is {given}: expected {allowed}"),
        TcpConfigError::Missing { option: "advertise", .. } => {
            "ADVERTISE is not set: MESH listens on all interfaces, so set the host:port at which other nodes reach \
             this one"
                .to_owned()
        }
        TcpConfigError::Exposed { listen } => {
            format!("SECRET_FILE is not set: other machines can reach MESH={listen}, so the mesh needs a secret")
        }
        _ => format!("{variable}: {error}"),
    }
}
