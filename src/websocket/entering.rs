//! A call that enters a room: a join, or a call that follows, tracks or watches its group.
//!
//! Every such call makes the client a member of the group first, so that a removal finds it. The call does its own work
//! next, and then stores the resulting guard if the room still exists.

use std::sync::Arc;

use super::ClientError;
use super::connection::{Connection, State};
use super::guards::{Guards, Joined};
use super::room_budget::Charge;
use super::state::RoomId;
use crate::driver::member::Target;
use crate::error::JoinError;
use crate::muster::join;
use crate::types::Group;

/// The memory of a room with its membership, apart from the group's name.
const MEMBERSHIP_BYTES: usize = 640;

/// Dropping it before [`Entering::commit`] undoes the call.
pub(super) struct Entering<'a> {
    connection: &'a Arc<Connection>,
    group: &'a Group,
    room: RoomId,
    membership: Option<Joined>,
}

impl<'a> Entering<'a> {
    pub(super) async fn begin(
        connection: &'a Arc<Connection>,
        group: &'a Group,
    ) -> Result<Self, ClientError> {
        let driver = connection.layer.muster.driver();
        group.check(driver.config.max_group_len).map_err(JoinError::from)?;
        let room = connection.update(|state, limits| state.begin_entry(group, limits.options))?;
        let mut entering = Self { connection, group, room, membership: None };
        let _charge = Charge::for_call(connection, MEMBERSHIP_BYTES + group.as_bytes().len())?;
        let target = Target::Socket(connection.clone());
        // Boxed, so that a handler does not keep the memory of this future for as long as its client is connected.
        let joined = Box::pin(join(driver, group.clone(), Some(connection.id.number), target));
        entering.membership = Some(Joined { _membership: joined.await?, _charge });
        Ok(entering)
    }

    /// Completes the call. `store` swaps its guard with the room's, and `then` runs under the same lock. Neither runs if
    /// the handler has left the group meanwhile.
    pub(super) fn commit(
        mut self,
        store: impl FnOnce(&mut Guards),
        then: impl FnOnce(&mut State),
    ) -> Result<(), ClientError> {
        self.connection.update(|state, _| {
            if let Some(guards) = state.commit_entry(self.group, self.room)? {
                std::mem::swap(&mut guards.membership, &mut self.membership);
                store(guards);
                then(state);
            }
            Ok(())
        })
    }
}

impl Drop for Entering<'_> {
    fn drop(&mut self) {
        self.connection.update(|state, _| state.end_entry(self.group, self.room));
    }
}
