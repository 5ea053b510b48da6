//! [`Caller`], a connected client as the application sees it.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::Encoding;
use super::messages::{ClientInfo, Message, Push, Reply};
use crate::driver::random_seed;
use crate::websocket::{ClientError, ClientHandle};

/// A client that has been authenticated. Cheap to clone, and a clone does not keep the connection open.
#[derive(Clone)]
pub struct Caller(Arc<Shared>);

struct Shared {
    client: ClientHandle,
    encoding: Encoding,
    info: ClientInfo,
}

impl Caller {
    pub(super) fn new(client: ClientHandle, encoding: Encoding, user: String, conn_info: Bytes) -> Self {
        let id = format!("{:016x}", random_seed());
        let info = ClientInfo { user, client: id, conn_info, chan_info: Bytes::new() };
        if !info.user.is_empty() {
            client.set_user(&info.user);
        }
        Self(Arc::new(Shared { client, encoding, info }))
    }

    /// Returns the user's name, which is empty for an anonymous client.
    pub fn user(&self) -> &str {
        &self.0.info.user
    }

    /// Returns the connection's ID, which its SDK and other clients see as `client`.
    pub fn id(&self) -> &str {
        &self.0.info.client
    }

    /// Sends `data` to this client alone, whose SDK emits a `message` event. Waits while earlier replies fill its queue.
    ///
    /// Do not call it from [`admit`](super::Application::admit), because the SDK has not connected by then.
    ///
    /// # Errors
    /// Returns [`ClientError::Closed`] if the connection is closing or closed.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, nothing was queued.
    pub async fn send(&self, data: impl Into<Bytes>) -> Result<(), ClientError> {
        let push = Push { message: Some(Message { data: data.into() }), ..Push::default() };
        self.reply(Reply::pushing(push)).await
    }

    /// Encodes and drops `reply` before the wait for the client. A client that has hung up costs no encoding.
    pub(super) fn reply(&self, reply: Reply) -> impl Future<Output = Result<(), ClientError>> + use<'_> {
        let client = &self.0.client;
        client.send(self.0.encoding.frame(client.is_open().then_some(reply)))
    }

    pub(super) fn client(&self) -> &ClientHandle {
        &self.0.client
    }

    pub(super) fn encoding(&self) -> Encoding {
        self.0.encoding
    }

    pub(super) fn info(&self, chan_info: Bytes) -> ClientInfo {
        ClientInfo { chan_info, ..self.0.info.clone() }
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").field("user", &self.user()).field("id", &self.id()).finish()
    }
}
