//! [`Entrance`]: rooms that are ready, and that the client enters together with the frame that tells it so.

use std::fmt;
use std::sync::Arc;

use super::connection::Connection;
use super::entering::{Entering, Greeting};
use super::state::Account;
use super::{ClientError, Frame, Room};
#[cfg(feature = "history")]
use crate::history::Position;
use crate::runtime::coop;

/// The rooms of an [`enter`](super::ClientHandle::enter), ready for the client. Dropping it undoes the call.
///
/// The client enters them when it is answered: by a [`Reply`](super::Reply) to the same client that this was converted
/// to, or by [`Entrance::greet`].
#[must_use = "the client enters the rooms only when this is sent as a reply or with a greeting"]
pub struct Entrance {
    connection: Arc<Connection>,
    rooms: Vec<Entering>,
}

impl Entrance {
    pub(super) async fn prepare<E: From<ClientError>>(
        connection: &Arc<Connection>,
        rooms: Vec<Room>,
        authorize: impl Future<Output = Result<(), E>>,
    ) -> Result<Self, E> {
        let mut entrance = Self { connection: connection.clone(), rooms: Vec::with_capacity(rooms.len()) };
        for room in &rooms {
            entrance.rooms.push(Entering::begin(connection, room).await?);
        }
        // After the memberships, because a removal just before them has found nobody to remove.
        authorize.await?;
        for (entering, room) in entrance.rooms.iter_mut().zip(&rooms) {
            entering.prepare(room).await?;
        }
        Ok(entrance)
    }

    /// Returns the position after which the messages of `group` will begin, if the client is to follow it.
    #[cfg(feature = "history")]
    pub fn position(&self, group: impl AsRef<[u8]>) -> Option<Position> {
        self.rooms.iter().rev().find_map(|room| room.position_in(group.as_ref()))
    }

    /// Lets the client in, and sends `greeting` ahead of the rooms' frames. It is for formats of your own.
    ///
    /// # Errors
    /// Returns [`ClientError::Closed`], or [`ClientError::Removed`] if the client has been removed from one of the rooms
    /// meanwhile. It then enters none, and gets no greeting.
    ///
    /// # Cancel safety
    /// If the future is dropped before it completes, nothing was sent and the `enter` is undone.
    pub async fn greet(self, greeting: impl Into<Frame>) -> Result<(), ClientError> {
        let encoding = self.connection.encoder.frame(&greeting.into());
        self.complete(Greeting { encoding: &encoding, has_state: false }).await
    }

    pub(super) async fn complete(mut self, greeting: Greeting<'_>) -> Result<(), ClientError> {
        coop::spend().await;
        let layer = &self.connection.layer;
        let now = layer.now();
        let committed =
            self.connection.until(|state, limits| match state.has_space(Account::Sends, limits) {
                Ok(true) => Some(Entering::commit_all(&mut self.rooms, Some(greeting), state, now)),
                Ok(false) => None,
                Err(closed) => Some(Err(closed)),
            });
        committed.await?;
        for room in self.rooms {
            // The client has its answer. Only the end of the connection or of the scope can fail here.
            let _ended = room.finish();
        }
        Ok(())
    }
}

impl fmt::Debug for Entrance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entrance").field("client", &self.connection.id).finish_non_exhaustive()
    }
}
