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
        let mut entrance = Self::begin(connection, &rooms).await?;
        // After the memberships, because a removal just before them has found nobody to remove.
        authorize.await?;
        entrance.prepare_rooms(&rooms).await?;
        Ok(entrance)
    }

    pub(super) async fn begin(connection: &Arc<Connection>, rooms: &[Room]) -> Result<Self, ClientError> {
        let mut entrance = Self { connection: connection.clone(), rooms: Vec::with_capacity(rooms.len()) };
        for room in rooms {
            entrance.rooms.push(Entering::begin(connection, room).await?);
        }
        Ok(entrance)
    }

    /// Takes the same rooms as [`Entrance::begin`]. They may have gained presence since.
    pub(crate) async fn prepare_rooms(&mut self, rooms: &[Room]) -> Result<(), ClientError> {
        for (entering, room) in self.rooms.iter_mut().zip(rooms) {
            entering.prepare(room).await?;
        }
        Ok(())
    }

    /// Returns the position after which the messages of `group` will begin, if the client is to follow it.
    #[cfg(feature = "history")]
    pub fn position(&self, group: impl AsRef<[u8]>) -> Option<Position> {
        self.rooms.iter().rev().find_map(|room| room.position_in(group.as_ref()))
    }

    /// Like [`Entrance::position`], as an offset with its channel epoch.
    #[cfg(feature = "centrifuge")]
    pub(crate) fn start(&self, group: &crate::types::Group) -> Option<crate::history::Mark> {
        self.rooms.iter().rev().find_map(|room| room.start_in(group))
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
        self.finish();
        Ok(())
    }

    fn finish(self) {
        for room in self.rooms {
            // The client has its answer. Only the end of the connection or of the scope can fail here.
            let _ended = room.finish();
        }
    }
}

// For a greeting that has the first messages of the rooms.
#[cfg(feature = "centrifuge")]
impl Entrance {
    /// Adds the rooms of `other`.
    pub(crate) fn append(&mut self, mut other: Self) {
        self.rooms.append(&mut other.rooms);
    }

    /// True if no message is missing after the positions that the rooms have claimed.
    pub(crate) fn has_recovered(&self) -> bool {
        self.rooms.iter().all(Entering::has_recovered)
    }

    /// Takes as many of the first messages of `group` as `limit` has space for. `None` unless the room has recovered.
    pub(crate) fn take_first_page(
        &mut self,
        group: &crate::types::Group,
        limit: &mut crate::history::PageLimit,
    ) -> Option<crate::history::FirstPage> {
        self.rooms.iter_mut().find_map(|room| room.take_first_page(group, limit))
    }

    /// Greets like [`Entrance::greet`]. Calls `encode` only once the client's queue has space, so that a client that
    /// does not read makes the node hold no pages.
    pub(crate) async fn greet_with(
        mut self,
        encode: impl FnOnce(&mut Self) -> Frame,
    ) -> Result<(), ClientError> {
        coop::spend().await;
        self.connection.until_space(Account::Sends).await?;
        let frame = encode(&mut self);
        let encoding = self.connection.encoder.frame(&frame);
        let greeting = Some(Greeting { encoding: &encoding, has_state: false });
        let now = self.connection.layer.now();
        self.connection.update(|state, _| Entering::commit_all(&mut self.rooms, greeting, state, now))?;
        self.finish();
        Ok(())
    }
}

impl fmt::Debug for Entrance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entrance").field("client", &self.connection.id).finish_non_exhaustive()
    }
}
