//! The calls through which the conformance suite injects faults into a transport from `build_with`.

use super::TcpTransport;
use super::builder::{Network, Settings};
use super::connection::Authenticated;
use super::socket::Socket;
use crate::transport::driver::Stop;
use crate::types::NodeId;

/// Gets each authenticated connection with the name of its peer, and returns the connection to use, or `None` to
/// close it.
pub(super) type Interceptor = Box<dyn Fn(&NodeId, Socket) -> Option<Socket> + Send + Sync>;

impl TcpTransport {
    /// Sets the transport's [`Interceptor`], and returns its advertised address. Returns `None` unless the transport
    /// comes from `build_with` and has no interceptor yet.
    pub(crate) fn intercept(&self, interceptor: Interceptor) -> Option<String> {
        let Network::Custom { sockets, advertise } = &self.settings.network else { return None };
        sockets.interceptor.set(interceptor).ok()?;
        Some(advertise.to_string())
    }

    pub(crate) fn is_running(&self) -> bool {
        self.slot.running().is_some()
    }

    /// Ends the session with `node` now, instead of after the reconnect grace.
    pub(crate) fn end_session(&self, node: &str) {
        let Some(mesh) = self.slot.running() else { return };
        mesh.driver.feed(|links, now| {
            let peer = links.peers().find(|peer| peer.node.as_str() == node).cloned();
            if let Some(peer) = peer {
                links.disconnect(&peer, now);
            }
        });
    }

    /// Stops without notifying the peers.
    pub(crate) async fn abort(&self) {
        self.slot.stop(Stop::Abort).await;
    }
}

/// Passes a connection through the transport's interceptor, if it has one.
pub(super) fn intercept(settings: &Settings, connection: Authenticated) -> Option<Authenticated> {
    let Some(interceptor) = settings.custom().and_then(|sockets| sockets.interceptor.get()) else {
        return Some(connection);
    };
    let Authenticated { peer, reading, writing, rest } = connection;
    let Socket { reading, writing, .. } = interceptor(&peer.node, Socket { reading, writing, ip: None })?;
    Some(Authenticated { peer, reading, writing, rest })
}
