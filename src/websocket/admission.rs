//! Counts and lists the clients of a [`Sockets`](super::Sockets), and decides whether another may connect.

use std::sync::Arc;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use slab::Slab;
use tokio::sync::Notify;

use super::connection::Connection;
use super::layer::Layer;
use super::origin_log::OriginLog;
use super::upgrade::Upgrade;
use crate::runtime::sync::Mutex;
use crate::telemetry::health::serving;
use crate::telemetry::redaction;

/// The progress of a stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    #[default]
    Running,
    /// `/serving` fails, but clients are still accepted.
    Announced,
    Stopping,
}

/// The reason why a client may not connect.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the server is stopping")]
    Stopping,
    #[error("the server is full")]
    Full,
    /// Has the reasons why the check `serving` fails, without any name.
    #[error("{0}")]
    NotServing(String),
    #[error("the page's origin is not this server's Host")]
    Origin,
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let text = format!("{self}\n");
        match self {
            Self::Origin => (StatusCode::FORBIDDEN, text).into_response(),
            Self::Stopping | Self::Full | Self::NotServing(_) => {
                // A refused client must not keep a file descriptor. hyper removes `Connection` over HTTP/2.
                let headers = [(header::CONNECTION, "close"), (header::RETRY_AFTER, "1")];
                (StatusCode::SERVICE_UNAVAILABLE, headers, text).into_response()
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Admission {
    clients: Mutex<Clients>,
    /// Notified when the last client has ended.
    emptied: Notify,
    origin_log: OriginLog,
}

#[derive(Default)]
struct Clients {
    stage: Stage,
    /// One entry for each permit. It has no connection during the handshake.
    permits: Slab<Option<Arc<Connection>>>,
    running_handlers: usize,
}

impl Admission {
    pub(super) fn stage(&self) -> Stage {
        self.clients.lock().stage
    }

    pub(super) fn advance(&self, stage: Stage) {
        let mut clients = self.clients.lock();
        clients.stage = clients.stage.max(stage);
    }

    pub(super) fn connections(&self) -> Vec<Arc<Connection>> {
        self.clients.lock().permits.iter().filter_map(|(_, connection)| connection.clone()).collect()
    }

    pub(super) fn running_handlers(&self) -> usize {
        self.clients.lock().running_handlers
    }

    pub(super) async fn until_empty(&self) {
        loop {
            // Created before the check, so that it sees every later notification.
            let emptied = self.emptied.notified();
            if self.clients.lock().permits.is_empty() {
                return;
            }
            emptied.await;
        }
    }
}

/// A client's place among `max_clients`, from before its handshake until its socket and its handler have ended.
pub(super) struct Permit {
    layer: Arc<Layer>,
    key: usize,
    is_handling: bool,
}

impl Permit {
    /// Checks the origin of the page that asks for `upgrade`, and then acquires a permit.
    pub(super) fn acquire_for(upgrade: &Upgrade, layer: &Arc<Layer>) -> Result<Self, Refusal> {
        if let Some(origin) = upgrade.origin() {
            let destination = upgrade.destination();
            if !layer.options.origins.allows(&origin, &destination) {
                layer.metrics.count_refusal();
                layer.admission.origin_log.record(&origin, &destination, layer.now());
                return Err(Refusal::Origin);
            }
        }
        Self::acquire(layer)
    }

    pub(super) fn acquire(layer: &Arc<Layer>) -> Result<Self, Refusal> {
        let serving = serving(layer.muster.driver());
        let mut clients = layer.admission.clients.lock();
        let refusal = if clients.stage == Stage::Stopping {
            Refusal::Stopping
        } else if !serving.ok {
            Refusal::NotServing(redaction::public_text(&serving))
        } else if clients.permits.len() >= layer.options.max_clients {
            Refusal::Full
        } else {
            layer.metrics.add_client();
            return Ok(Self { layer: layer.clone(), key: clients.permits.insert(None), is_handling: false });
        };
        layer.metrics.count_refusal();
        Err(refusal)
    }

    pub(super) fn layer(&self) -> &Arc<Layer> {
        &self.layer
    }

    /// Lists the connection, whose handler is about to start. Stops it if a stop has begun during the handshake.
    pub(super) fn register(&mut self, connection: &Arc<Connection>) {
        let mut clients = self.layer.admission.clients.lock();
        if let Some(entry) = clients.permits.get_mut(self.key) {
            *entry = Some(connection.clone());
        }
        clients.running_handlers += 1;
        self.is_handling = true;
        let is_stopping = clients.stage == Stage::Stopping;
        drop(clients);
        if is_stopping {
            let now = self.layer.now();
            connection.update(|state, _| state.stop(now));
        }
    }

    pub(super) fn end_handler(&mut self) {
        if std::mem::take(&mut self.is_handling) {
            self.layer.admission.clients.lock().running_handlers -= 1;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.end_handler();
        self.layer.metrics.remove_client();
        let mut clients = self.layer.admission.clients.lock();
        let connection = clients.permits.try_remove(self.key);
        let is_empty = clients.permits.is_empty();
        drop(clients);
        drop(connection);
        if is_empty {
            self.layer.admission.emptied.notify_waiters();
        }
    }
}
