//! Addresses the messages and gaps of a websocket's inbox to the users of that socket.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use muster_router::{Gap, Group, Message, Received};

use super::outbox::Outbox;
use super::wire::{BinaryItem, Event, group_room};

/// Identifies a user in a room, in either protocol.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    Text { user: Arc<str>, room: Arc<str> },
    Binary { user: u32, room: u32 },
}

impl Key {
    pub(crate) fn room(&self) -> Arc<str> {
        match self {
            Key::Text { room, .. } => room.clone(),
            Key::Binary { room, .. } => super::wire::binary_room(*room).into(),
        }
    }
}

/// The users of one socket, by room.
#[derive(Default)]
pub(crate) struct Recipients(HashMap<Arc<str>, Users>);

#[derive(Default)]
struct Users {
    text: BTreeSet<Arc<str>>,
    binary: BTreeSet<u32>,
    /// The room's number in the binary protocol.
    number: u32,
}

impl Recipients {
    pub(crate) fn insert(&mut self, key: &Key) {
        let users = self.0.entry(key.room()).or_default();
        match key {
            Key::Text { user, .. } => _ = users.text.insert(user.clone()),
            Key::Binary { user, room } => {
                users.binary.insert(*user);
                users.number = *room;
            }
        }
    }

    /// Returns `true` if this was the socket's last user in the room.
    pub(crate) fn remove(&mut self, key: &Key) -> bool {
        let room = key.room();
        let Some(users) = self.0.get_mut(&room) else { return false };
        match key {
            Key::Text { user, .. } => users.text.remove(user),
            Key::Binary { user, .. } => users.binary.remove(user),
        };
        let was_last = users.text.is_empty() && users.binary.is_empty();
        if was_last {
            self.0.remove(&room);
        }
        was_last
    }

    /// Queues a message or a gap for the users in its room. A gap without a group concerns all rooms.
    pub(crate) fn deliver(&self, received: Received, outbox: &mut Outbox) {
        let find = |group: &Group| self.0.get_key_value(group_room(group.as_bytes())?);
        match received {
            Received::Message(message) => {
                if let Some((room, users)) = find(message.group()) {
                    users.send(room, &message, outbox);
                }
            }
            Received::Gap(gap) => match gap.group() {
                Some(group) => {
                    if let Some((room, users)) = find(group) {
                        users.send_gap(room, &gap, outbox);
                    }
                }
                None => {
                    for (room, users) in &self.0 {
                        users.send_gap(room, &gap, outbox);
                    }
                }
            },
        }
    }
}

impl Users {
    fn send(&self, room: &str, message: &Message, outbox: &mut Outbox) {
        if !self.text.is_empty()
            && let Ok(said) = serde_json::from_slice(message.payload())
        {
            let origin = message.id().origin.node.as_str();
            outbox.event(&Event::Said { room, origin, to: &self.text, said: &said });
        }
        if !self.binary.is_empty() {
            let payload = message.payload().clone();
            let to = self.binary.iter().copied().collect();
            outbox.binary(&BinaryItem::Deliver { room: self.number, payload, to });
        }
    }

    fn send_gap(&self, room: &str, gap: &Gap, outbox: &mut Outbox) {
        if !self.text.is_empty() {
            outbox.event(&Event::Gap { room, missed: gap.missed() });
        }
        if !self.binary.is_empty() {
            let why = format!("gap: messages {} missing", if gap.is_known() { "are" } else { "may be" });
            outbox.binary(&BinaryItem::Failed { room: self.number, why });
        }
    }
}
