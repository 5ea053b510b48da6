//! One interface to the cluster under test, whether its nodes run in this process or in child processes.

use std::net::SocketAddr;
use std::sync::Arc;

use muster_router::transport::memory::Network;

#[cfg(feature = "tcp")]
use super::process_cluster::ProcessCluster;
use crate::cli::Placement;
use crate::server::Failure;
use crate::server::cluster::{Cluster, Ports, Stop};

/// The running cluster.
pub(crate) enum Deployment {
    InProcess(Arc<Cluster>),
    #[cfg(feature = "tcp")]
    Processes {
        cluster: ProcessCluster,
        kill: bool,
    },
}

impl Deployment {
    pub(crate) async fn start(placement: Placement, nodes: usize) -> Result<Self, Failure> {
        Ok(match placement {
            Placement::Memory => Self::InProcess(Cluster::start(nodes, Ports::Any).await?),
            #[cfg(feature = "tcp")]
            Placement::Tcp => Self::InProcess(Cluster::start_tcp(nodes, Ports::Any).await?),
            #[cfg(feature = "nats")]
            Placement::Nats { url } => Self::InProcess(Cluster::start_nats(nodes, Ports::Any, url).await?),
            #[cfg(feature = "tcp")]
            Placement::Processes { kill } => {
                Self::Processes { cluster: ProcessCluster::start(nodes).await?, kill }
            }
        })
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        let named = match self {
            Self::InProcess(cluster) => cluster.addresses(),
            #[cfg(feature = "tcp")]
            Self::Processes { cluster, .. } => cluster.addresses(),
        };
        named.into_iter().map(|(_, address)| address).collect()
    }

    pub(crate) async fn start_node(&self, name: &str) -> Result<(), Failure> {
        match self {
            Self::InProcess(cluster) => cluster.start_node(name).await,
            #[cfg(feature = "tcp")]
            Self::Processes { cluster, .. } => cluster.start_node(name).await,
        }
    }

    pub(crate) async fn stop_node(&self, name: &str, stop: Stop) -> Result<(), Failure> {
        match self {
            Self::InProcess(cluster) => cluster.stop_node(name, stop).await,
            #[cfg(feature = "tcp")]
            Self::Processes { cluster, kill: true } => cluster.stop_node(name, stop).await,
            #[cfg(feature = "tcp")]
            Self::Processes { cluster, kill: false } => cluster.stop_node(name, Stop::Graceful).await,
        }
    }

    /// Restarts the NATS server if the chat started it. Does nothing for other transports.
    pub(crate) async fn restart_network(&self) -> Result<(), Failure> {
        match self {
            Self::InProcess(cluster) => cluster.restart_network().await,
            #[cfg(feature = "tcp")]
            Self::Processes { .. } => Ok(()),
        }
    }

    /// Returns the network if its links can be cut.
    pub(crate) fn memory_network(&self) -> Option<&Network> {
        match self {
            Self::InProcess(cluster) => cluster.memory_network(),
            #[cfg(feature = "tcp")]
            Self::Processes { .. } => None,
        }
    }

    pub(crate) async fn until_all_ready(&self) -> Result<(), Failure> {
        match self {
            Self::InProcess(cluster) => cluster.until_all_ready().await,
            #[cfg(feature = "tcp")]
            Self::Processes { cluster, .. } => cluster.until_all_ready().await,
        }
    }

    pub(crate) async fn shutdown(&self) {
        match self {
            Self::InProcess(cluster) => cluster.shutdown().await,
            #[cfg(feature = "tcp")]
            Self::Processes { cluster, .. } => cluster.shutdown().await,
        }
    }
}
