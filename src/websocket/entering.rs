//! A call that enters a room: `enter`, or a single call that joins, follows, tracks or watches its group.
//!
//! 1. *Begin* makes the client a muted member of the group, so that a removal finds it.
//! 2. *Prepare* does all work that can wait or fail. The client receives nothing yet.
//! 3. *Commit* swaps the new guards with the room's, under the client's lock, if the room still exists.
//! 4. *Finish* does the rest outside that lock, and drops the guards that were replaced.

use std::sync::Arc;

use super::connection::{Connection, State};
use super::guards::Joined;
#[cfg(feature = "history")]
use super::history::{self, NewFollower};
#[cfg(feature = "presence")]
use super::presence::{NewEntry, NewViewer};
use super::room_budget::Charge;
use super::state::{Encoding, Flow, Mode, RoomId};
use super::{ClientError, Room};
use crate::driver::member::Target;
use crate::error::JoinError;
#[cfg(feature = "history")]
use crate::history::Position;
#[cfg(feature = "centrifuge")]
use crate::history::{FirstPage, PageLimit};
use crate::muster::join_member;
use crate::node::Time;
use crate::types::Group;

/// The memory of a room with its membership, apart from the group's name.
const MEMBERSHIP_BYTES: usize = 640;

/// The frame that precedes those of the rooms.
#[derive(Clone, Copy)]
pub(super) struct Greeting<'a> {
    pub(super) encoding: &'a Encoding,
    /// True if it has data, which a broadcast since the beginning of the call may have outdated.
    pub(super) has_state: bool,
}

/// Dropping it before the commit undoes the call.
pub(super) struct Entering {
    connection: Arc<Connection>,
    group: Group,
    room: RoomId,
    /// The room's count of skipped broadcasts when the call began.
    skipped_before: u32,
    mode: Option<Mode>,
    flow: Flow,
    #[cfg(feature = "history")]
    follower: Option<NewFollower>,
    #[cfg(feature = "presence")]
    entry: Option<NewEntry>,
    #[cfg(feature = "presence")]
    viewer: Option<NewViewer>,
    /// `None` if the room had one already.
    membership: Option<Joined>,
}

impl Entering {
    /// Takes all steps for one room, without a greeting.
    pub(super) async fn run(connection: &Arc<Connection>, room: Room) -> Result<(), ClientError> {
        let mut entering = Self::begin(connection, &room).await?;
        entering.prepare(&room).await?;
        let now = connection.layer.now();
        connection
            .update(|state, _| Self::commit_all(std::slice::from_mut(&mut entering), None, state, now))?;
        entering.finish()
    }

    pub(super) async fn begin(connection: &Arc<Connection>, room: &Room) -> Result<Self, ClientError> {
        // Each step is boxed, so that a call holds only the memory of the one that it waits for.
        let joining = Box::pin(Self::join(connection, room));
        #[cfg(feature = "history")]
        if let Some((history, _)) = &room.follow {
            return history::unless_refused(connection, history, joining).await;
        }
        joining.await
    }

    async fn join(connection: &Arc<Connection>, room: &Room) -> Result<Self, ClientError> {
        let driver = connection.layer.muster.driver();
        let group = &room.group;
        group.check(driver.config.max_group_len).map_err(JoinError::from)?;
        let (id, skipped_before, is_member) = connection.update(|state, limits| {
            let is_member = state.guards(group).is_some_and(|guards| guards.membership.is_some());
            state.begin_entry(group, limits.options).map(|id| (id, state.skipped_in(group), is_member))
        })?;
        let mut entering = Self {
            connection: connection.clone(),
            group: group.clone(),
            room: id,
            skipped_before,
            mode: room.mode.clone(),
            flow: Flow::Continuous,
            #[cfg(feature = "history")]
            follower: None,
            #[cfg(feature = "presence")]
            entry: None,
            #[cfg(feature = "presence")]
            viewer: None,
            membership: None,
        };
        if is_member {
            return Ok(entering);
        }
        let _charge = Charge::for_call(connection, MEMBERSHIP_BYTES + group.as_bytes().len())?;
        let target = Target::Socket(connection.clone());
        let joined = join_member(driver, group.clone(), Some(connection.id.number), target);
        entering.membership = Some(Joined { _membership: joined.await?, _charge });
        Ok(entering)
    }

    pub(super) async fn prepare(&mut self, room: &Room) -> Result<(), ClientError> {
        #[cfg(feature = "history")]
        if let Some((history, start)) = &room.follow {
            let follower = Box::pin(NewFollower::prepare(&self.connection, history, *start, room));
            self.follower = Some(history::unless_refused(&self.connection, history, follower).await?);
        }
        if room.pauses {
            #[cfg(feature = "history")]
            let epoch = self.follower.as_ref().map_or(0, |follower| follower.subscription.channel_epoch());
            #[cfg(not(feature = "history"))]
            let epoch = 0;
            self.flow = Flow::Pausing { epoch };
        }
        // After the history, which fails more often, because other clients can see the entry.
        #[cfg(feature = "presence")]
        if let Some((key, meta)) = &room.track {
            self.entry = Some(Box::pin(NewEntry::prepare(&self.connection, &self.group, key, meta)).await?);
        }
        // After the entry, so that the client is in its own first list.
        #[cfg(feature = "presence")]
        if let Some(detail) = room.watch {
            self.viewer = Some(Box::pin(NewViewer::prepare(&self.connection, &self.group, detail)).await?);
        }
        Ok(())
    }

    #[cfg(feature = "history")]
    pub(super) fn position_in(&self, group: &[u8]) -> Option<Position> {
        self.follower.as_ref().filter(|_| self.group.as_bytes() == group).map(NewFollower::position)
    }

    /// Returns the offset at which the follower begins, with its channel epoch.
    #[cfg(feature = "centrifuge")]
    pub(super) fn start_in(&self, group: &Group) -> Option<crate::history::Mark> {
        let subscription = &self.follower.as_ref().filter(|_| self.group == *group)?.subscription;
        Some(crate::history::Mark {
            epoch: subscription.channel_epoch(),
            offset: subscription.position().offset(),
        })
    }

    #[cfg(feature = "centrifuge")]
    pub(super) fn has_recovered(&self) -> bool {
        self.follower.as_ref().is_some_and(|follower| follower.has_recovered)
    }

    /// Takes the first messages of a follower that has recovered. The room then continues in the page's epoch.
    #[cfg(feature = "centrifuge")]
    pub(super) fn take_first_page(&mut self, group: &Group, limit: &mut PageLimit) -> Option<FirstPage> {
        let follower =
            self.follower.as_mut().filter(|follower| follower.has_recovered && self.group == *group)?;
        let page = follower.subscription.take_ready(|message| limit.take(message));
        self.flow = Flow::Pausing { epoch: page.epoch };
        Some(page)
    }

    /// Commits all of `rooms` or none. No frame of theirs comes before the greeting, and none is skipped after it.
    pub(super) fn commit_all(
        rooms: &mut [Self],
        greeting: Option<Greeting<'_>>,
        state: &mut State,
        now: Time,
    ) -> Result<(), ClientError> {
        // Each room is checked, so that one error tells the handler of all their removals.
        let mut checked = Ok(());
        for room in rooms.iter() {
            checked = checked.and(state.check_entry(&room.group, room.room));
        }
        checked?;
        if let Some(greeting) = greeting {
            state.send(greeting.encoding);
        }
        for room in rooms {
            room.commit(state, greeting.is_some_and(|greeting| greeting.has_state), now);
        }
        Ok(())
    }

    /// Does nothing if the handler has left the group meanwhile.
    fn commit(&mut self, state: &mut State, has_sent_state: bool, now: Time) {
        let Some(guards) = state.commit_entry(&self.group, self.room, self.flow) else { return };
        if self.membership.is_some() {
            std::mem::swap(&mut guards.membership, &mut self.membership);
        }
        #[cfg(feature = "presence")]
        if let Some(entry) = &mut self.entry {
            entry.commit(guards);
        }
        #[cfg(feature = "presence")]
        if let Some(viewer) = &mut self.viewer {
            viewer.commit(guards, &self.connection);
        }
        #[cfg(feature = "history")]
        if let Some(follower) = &mut self.follower {
            let first = follower.commit(guards);
            state.intake().begin_history(&self.group, first);
        }
        if let Some(mode) = self.mode.take() {
            state.intake().set_mode(&self.group, mode, now, &self.connection.layer.options);
            if has_sent_state {
                state.intake().report_skipped(&self.group, self.skipped_before);
            }
        }
    }

    #[cfg_attr(
        not(any(feature = "history", feature = "presence")),
        allow(unused_mut, reason = "a join is complete at its commit")
    )]
    pub(super) fn finish(mut self) -> Result<(), ClientError> {
        #[cfg(feature = "history")]
        if let Some(follower) = self.follower.take() {
            follower.finish(&self.connection)?;
        }
        #[cfg(feature = "presence")]
        if let Some(entry) = self.entry.take() {
            entry.finish()?;
        }
        Ok(())
    }
}

impl Drop for Entering {
    fn drop(&mut self) {
        self.connection.update(|state, _| state.end_entry(&self.group, self.room));
    }
}
