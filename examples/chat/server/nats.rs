//! NATS transports for the nodes of this process, using an existing server or one started here.

use std::collections::HashMap;
use std::sync::Arc;

use muster_router::transport::Transport;
use muster_router::transport::nats::NatsTransport;
use parking_lot::Mutex;

use super::Failure;
use crate::support::nats_server::NatsServer;
pub(crate) use crate::support::nats_server::is_installed;

pub(crate) struct Nats {
    url: String,
    /// The server process, if the chat started it. It is stopped on drop.
    server: Mutex<Option<NatsServer>>,
    /// The transport of each node's latest incarnation.
    transports: Mutex<HashMap<String, NatsTransport>>,
}

impl Nats {
    /// Uses the server at `url`, or starts one if `url` is `None`.
    pub(crate) fn start(url: Option<String>) -> Result<Self, Failure> {
        let (url, server) = match url {
            Some(url) => (url, None),
            None if is_installed("--transport nats without --nats URL") => {
                let server = NatsServer::start();
                (server.url(), Some(server))
            }
            None => {
                return Err("nats-server was not found: install it, or name a server with --nats URL".into());
            }
        };
        Ok(Self { url, server: Mutex::new(server), transports: Mutex::default() })
    }

    pub(crate) fn transport(&self, name: &str) -> Result<Arc<dyn Transport>, Failure> {
        // A prefix per process isolates chats that share a server.
        let prefix = format!("muster-chat-{}", std::process::id());
        let transport = NatsTransport::builder(name).servers(&self.url).prefix(prefix).build()?;
        self.transports.lock().insert(name.to_owned(), transport.clone());
        Ok(Arc::new(transport))
    }

    /// Stops a node's transport without notifying its peers.
    pub(crate) async fn crash(&self, name: &str) {
        let transport = self.transports.lock().remove(name);
        if let Some(transport) = transport {
            transport.crash().await;
        }
    }

    /// Kills and restarts the server. Returns `false`, and does nothing, if the server is external.
    pub(crate) async fn restart_server(self: &Arc<Self>) -> Result<bool, Failure> {
        let this = self.clone();
        let restarted = tokio::task::spawn_blocking(move || {
            let mut server = this.server.lock();
            let Some(server) = &mut *server else { return false };
            server.kill();
            server.run();
            true
        });
        Ok(restarted.await?)
    }
}
