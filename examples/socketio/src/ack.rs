//! [`Ack`]: the acknowledgement of a client's event.

use std::convert::Infallible;
use std::sync::Arc;

use serde::Serialize;
use socketioxide::SendError;
use socketioxide::extract::AckSender;
use socketioxide::handler::{FromMessageParts, Value};
use socketioxide::socket::Socket;
use socketioxide_core::parser::Parse;

use crate::{Cluster, MusterAdapter};

/// An argument of an event handler that acknowledges the event. Use it in the place of socketioxide's `AckSender`,
/// which drops the acknowledgement if the socket's buffer is full.
pub struct Ack {
    socket: Arc<Socket<MusterAdapter>>,
    id: Option<i64>,
    direct: AckSender<MusterAdapter>,
}

impl Ack {
    /// Sends `data` after the events that wait for the client. Does nothing if the client asked for no acknowledgement.
    ///
    /// # Errors
    /// Fails if `data` cannot be encoded, if the socket has closed, or if more than 4 MiB would wait for it. In the last
    /// case the client is told of a gap.
    pub fn send<T: Serialize + ?Sized>(self, cluster: &Cluster, data: &T) -> Result<(), SendError> {
        let clients = cluster.0.namespace(self.socket.ns()).filter(|clients| clients.has(self.socket.id));
        // A socket that has left its namespace gets no more events, but its transport may still be open.
        let (Some(id), Some(clients)) = (self.id, clients) else { return self.direct.send(data) };
        let data = clients.local.parser().encode_value(data, None)?;
        Ok(clients.ack(self.socket.id, id, data)?)
    }
}

impl FromMessageParts<MusterAdapter> for Ack {
    type Error = Infallible;

    fn from_message_parts(
        socket: &Arc<Socket<MusterAdapter>>,
        value: &mut Value,
        id: &Option<i64>,
    ) -> Result<Self, Infallible> {
        let direct = AckSender::from_message_parts(socket, value, id)?;
        Ok(Self { socket: socket.clone(), id: *id, direct })
    }
}
