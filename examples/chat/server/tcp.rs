//! TCP transports for the chat's nodes, in one process or several.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

use muster_router::transport::Transport;
use muster_router::transport::tcp::{Secret, TcpTransport, TlsOptions};

use super::Failure;

/// The credentials that authenticate peers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub(crate) secret_file: Option<PathBuf>,
    pub(crate) tls_dir: Option<PathBuf>,
}

/// The listen addresses of the nodes, and the seeds through which they discover each other.
#[derive(Debug, Clone)]
pub(crate) struct Mesh {
    /// The name and the listen address of each node.
    nodes: Vec<(Arc<str>, String)>,
    /// The address at which peers reach a single node, if that is not its listen address.
    advertise: Option<String>,
    seeds: Vec<String>,
    credentials: Credentials,
}

impl Mesh {
    /// Assigns loopback addresses to the nodes, and makes every node a seed.
    pub(crate) fn local(names: impl IntoIterator<Item = Arc<str>>) -> Result<Self, Failure> {
        let names: Vec<_> = names.into_iter().collect();
        let addresses = free_addresses(names.len())?;
        let nodes: Vec<_> = names.into_iter().zip(addresses.iter().map(SocketAddr::to_string)).collect();
        let seeds = nodes.iter().map(|(_, address)| address.clone()).collect();
        Ok(Self { nodes, advertise: None, seeds, credentials: Credentials::default() })
    }

    /// Configures a single node whose peers run in other processes.
    pub(crate) fn single(
        name: Arc<str>,
        listen: String,
        advertise: Option<String>,
        seeds: Vec<String>,
        credentials: Credentials,
    ) -> Self {
        Self { nodes: vec![(name, listen)], advertise, seeds, credentials }
    }

    pub(crate) fn nodes(&self) -> &[(Arc<str>, String)] {
        &self.nodes
    }

    pub(crate) fn transport(&self, name: &str) -> Result<Arc<dyn Transport>, Failure> {
        let (_, listen) =
            self.nodes.iter().find(|(known, _)| **known == *name).ok_or("the node has no listen address")?;
        let mut builder = TcpTransport::builder(name).listen(listen).seeds(&self.seeds);
        if let Some(address) = &self.advertise {
            builder = builder.advertise(address);
        }
        if let Some(file) = &self.credentials.secret_file {
            builder = builder.secret(Secret::from_file(file)?);
        }
        if let Some(folder) = &self.credentials.tls_dir {
            builder = builder.tls(TlsOptions::from_dir(folder)?);
        }
        Ok(Arc::new(builder.build()?))
    }
}

/// Finds unused loopback ports below the ephemeral range, so that no outgoing connection can take a node's
/// port while the node is down.
pub(crate) fn free_addresses(count: usize) -> Result<Vec<SocketAddr>, Failure> {
    const PORTS: std::ops::Range<u16> = 10_000..32_000;
    let first = PORTS.start + u16::try_from(std::process::id() % 2000)? * 10;
    let free = (first..PORTS.end).chain(PORTS.start..first).filter_map(|port| {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        // The listeners stay bound until all ports have been found.
        TcpListener::bind(address).ok().map(|kept| (address, kept))
    });
    let found: Vec<_> = free.take(count).collect();
    if found.len() < count {
        return Err("no free ports".into());
    }
    Ok(found.into_iter().map(|(address, _)| address).collect())
}
