//! The groups that a client is in, and those from which it was removed.
//!
//! A *room* is the client's part in one group: its membership, and whatever it receives or tracks there. `G` holds the
//! room's guards, which the caller drops outside the client's lock.

use std::collections::VecDeque;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::node::Time;
use crate::types::Group;

/// Identifies one stay in a group. A client that leaves and joins again gets another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RoomId(u64);

impl RoomId {
    /// Marks an entry of the queue that belongs to no single room.
    pub(super) const NONE: Self = Self(0);
}

/// The broadcasts of its group that a client takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// None. The client is a member only so that a removal finds it.
    Muted,
    All,
    /// The latest for each value of this header, or else the latest of the whole group.
    Latest(Option<Arc<str>>),
}

/// What a room does where its messages do not simply continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// It goes on after a gap or a reset.
    Continuous,
    /// It pauses there, and before a history's message that is not of this epoch.
    Pausing { epoch: u64 },
    /// It takes no frames until it is entered again. The client keeps its membership and its presence entry.
    Paused,
}

/// Something that has happened to a room, and that the handler must know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    Removed,
    /// The room has paused at a gap, a reset, a new epoch or its deadline.
    Interrupted,
    /// The room was paused already when its deadline came.
    Overdue,
}

pub(crate) struct Room<G> {
    pub(super) group: Group,
    pub(super) id: RoomId,
    pub(super) mode: Mode,
    pub(super) flow: Flow,
    pub(super) deadline: Option<Time>,
    /// True if a possible gap has arrived while the room was muted. Its cause may last, as on a node that is cut off.
    pub(super) has_unreported_gap: bool,
    /// Counts the broadcasts and known gaps that have arrived while the room was muted. It wraps around.
    pub(super) skipped: u32,
    /// True while the room's follower of a history is catching up.
    pub(super) is_behind: bool,
    /// The number of calls that are entering the room.
    calls: u32,
    /// True once such a call has succeeded.
    is_entered: bool,
    pub(crate) guards: G,
}

impl<G> Room<G> {
    /// True if the client skips the group's broadcasts.
    pub(super) fn is_muted(&self) -> bool {
        self.mode == Mode::Muted || self.flow == Flow::Paused
    }

    fn pause(&mut self, notice: Notice) -> (Group, Notice) {
        self.flow = Flow::Paused;
        self.is_behind = false;
        (self.group.clone(), notice)
    }
}

struct Removal {
    group: Group,
    /// True once its notice has been taken.
    is_reported: bool,
    /// True once the handler has that notice, or a call that enters the group has failed because of it.
    is_known: bool,
}

pub(super) struct Rooms<G> {
    /// Sorted by group. Inline, a sole room costs a delivery no cache miss.
    rooms: SmallVec<[Room<G>; 1]>,
    /// The groups to which the client may not send, oldest first. Leaving a group does not lift that.
    removals: VecDeque<Removal>,
    /// The pauses that the handler has not been told of.
    pauses: VecDeque<(Group, Notice)>,
    last_id: u64,
}

impl<G: Default> Rooms<G> {
    pub(super) fn new() -> Self {
        Self { rooms: SmallVec::new(), removals: VecDeque::new(), pauses: VecDeque::new(), last_id: 0 }
    }

    pub(super) fn get(&self, group: &[u8]) -> Option<&Room<G>> {
        self.rooms.get(self.search(group).ok()?)
    }

    pub(super) fn get_mut(&mut self, group: &[u8]) -> Option<&mut Room<G>> {
        let index = self.search(group).ok()?;
        self.rooms.get_mut(index)
    }

    pub(super) fn count(&self) -> usize {
        self.rooms.len()
    }

    pub(super) fn is_in(&self, group: &[u8]) -> bool {
        self.get(group).is_some_and(|room| room.is_entered)
    }

    #[cfg(feature = "history")]
    pub(super) fn guards(&self) -> impl Iterator<Item = &G> {
        self.rooms.iter().map(|room| &room.guards)
    }

    pub(super) fn is_any_behind(&self) -> bool {
        self.rooms.iter().any(|room| room.is_behind)
    }

    pub(super) fn was_removed(&self, group: &Group) -> bool {
        self.removals.iter().any(|removal| removal.group == *group)
    }

    /// Returns `true`, once, if the client was removed from `group` and the handler cannot know that yet. A handler that
    /// enters a room with several calls would otherwise undo a removal that comes between two of them.
    pub(super) fn take_unknown_removal(&mut self, group: &Group) -> bool {
        let Some(removal) = self.removals.iter_mut().find(|removal| removal.group == *group) else {
            return false;
        };
        !std::mem::replace(&mut removal.is_known, true)
    }

    /// Counts a call that enters `group`. Returns `None` if that would be more than `max_groups`.
    pub(super) fn begin_call(&mut self, group: &Group, max_groups: usize) -> Option<RoomId> {
        if let Err(index) = self.search(group.as_bytes()) {
            if self.rooms.len() >= max_groups {
                return None;
            }
            self.last_id += 1;
            let room = Room {
                group: group.clone(),
                id: RoomId(self.last_id),
                mode: Mode::Muted,
                flow: Flow::Continuous,
                deadline: None,
                has_unreported_gap: false,
                skipped: 0,
                is_behind: false,
                calls: 0,
                is_entered: false,
                guards: G::default(),
            };
            // Most clients have few rooms, and a vector would double its capacity.
            if self.rooms.len() == self.rooms.capacity() {
                self.rooms.reserve_exact(1 + self.rooms.len() / 8);
            }
            self.rooms.insert(index, room);
        }
        let room = self.get_mut(group.as_bytes())?;
        room.calls += 1;
        Some(room.id)
    }

    /// Records that a call has succeeded. Returns `None` if its room has ended meanwhile.
    pub(super) fn commit_call(&mut self, group: &Group, id: RoomId, flow: Flow) -> Option<&mut Room<G>> {
        let index = self.search(group.as_bytes()).ok()?;
        let room = self.rooms.get_mut(index).filter(|room| room.id == id)?;
        room.is_entered = true;
        room.flow = flow;
        room.deadline = None;
        self.removals.retain(|removal| removal.group != *group);
        Some(room)
    }

    /// Ends a call. The last one removes a room that no call has entered.
    pub(super) fn end_call(&mut self, group: &Group, id: RoomId) {
        let Some(room) = self.get_mut(group.as_bytes()).filter(|room| room.id == id) else { return };
        room.calls -= 1;
        if room.calls == 0 && !room.is_entered {
            self.take(group.as_bytes());
        }
    }

    pub(super) fn take(&mut self, group: &[u8]) -> Option<Room<G>> {
        let index = self.search(group).ok()?;
        Some(self.rooms.remove(index))
    }

    /// Returns the guards of all rooms. The rooms remain, because they authorize the client's unread messages.
    pub(super) fn take_guards(&mut self) -> Vec<G> {
        self.rooms.iter_mut().map(|room| std::mem::take(&mut room.guards)).collect()
    }

    pub(super) fn take_all(&mut self) -> Vec<G> {
        std::mem::take(&mut self.rooms).into_iter().map(|room| room.guards).collect()
    }

    /// Records a removal. Beyond `max_groups` of them, the oldest is forgotten.
    pub(super) fn add_removal(&mut self, group: &Group, max_groups: usize) {
        self.removals.retain(|removal| removal.group != *group);
        if self.removals.len() >= max_groups {
            self.removals.pop_front();
        }
        self.removals.push_back(Removal { group: group.clone(), is_reported: false, is_known: false });
    }

    /// Pauses the room of `group` if it is one that pauses. With `None`, does so for all rooms that take broadcasts.
    /// Returns `true` if the handler has a pause to learn of.
    pub(super) fn interrupt(&mut self, group: Option<&Group>) -> bool {
        let range = match group {
            Some(group) => self.search(group.as_bytes()).map_or(0..0, |index| index..index + 1),
            None => 0..self.rooms.len(),
        };
        for room in self.rooms.get_mut(range).unwrap_or_default() {
            if matches!(room.flow, Flow::Pausing { .. }) && (group.is_some() || room.mode != Mode::Muted) {
                self.pauses.push_back(room.pause(Notice::Interrupted));
            }
        }
        !self.pauses.is_empty()
    }

    /// Pauses the rooms whose deadlines have passed. Returns the next deadline.
    pub(super) fn pause_overdue(&mut self, now: Time) -> Option<Time> {
        for room in &mut self.rooms {
            if room.deadline.take_if(|deadline| *deadline <= now).is_some() {
                let notice = if room.flow == Flow::Paused { Notice::Overdue } else { Notice::Interrupted };
                self.pauses.push_back(room.pause(notice));
            }
        }
        self.rooms.iter().filter_map(|room| room.deadline).min()
    }

    /// Returns the next removal or pause that the handler has not been told of.
    pub(super) fn report(&mut self) -> Option<(Group, Notice)> {
        // The reported ones come first.
        let index = self.removals.partition_point(|removal| removal.is_reported);
        if let Some(removal) = self.removals.get_mut(index) {
            removal.is_reported = true;
            return Some((removal.group.clone(), Notice::Removed));
        }
        let pause = self.pauses.pop_front()?;
        if self.pauses.is_empty() {
            self.pauses.shrink_to_fit();
        }
        Some(pause)
    }

    fn search(&self, group: &[u8]) -> Result<usize, usize> {
        self.rooms.binary_search_by(|room| room.group.as_bytes().cmp(group))
    }
}
