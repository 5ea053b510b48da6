//! The two websocket protocols between clients and a node.
//!
//! * **Text**, for the page: a client frame is one JSON [`Command`], and a server frame is a JSON array of
//!   [`Event`]s, which lets the server batch them.
//! * **Binary**, for gateways with many users: a frame in either direction is a sequence of [`BinaryItem`]
//!   items. Users and rooms are numbers, and payloads are opaque.
//!
//! Joins, leaves and deliveries name their users, so one socket can multiplex any number of users.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use muster_router::history::{HistoryMessage, Position};
use serde::{Deserialize, Serialize};

use super::cluster::{ClusterInfo, Decision};

/// The longest room name, user id, display name and message id, in bytes.
pub(crate) const MAX_NAME: usize = 200;
/// The longest text of a message, in bytes.
pub(crate) const MAX_TEXT: usize = 16 * 1024;
/// The largest websocket message that the server accepts, in bytes.
pub(crate) const MAX_FRAME: usize = 1024 * 1024;

/// Returns the group that carries a room's messages.
pub(crate) fn room_group(room: &str) -> String {
    format!("room:{room}")
}

/// The inverse of [`room_group`].
pub(crate) fn group_room(group: &[u8]) -> Option<&str> {
    std::str::from_utf8(group).ok()?.strip_prefix("room:")
}

/// Returns the name of a room of the binary protocol.
pub(crate) fn binary_room(number: u32) -> String {
    format!("r{number}")
}

/// A client request. `re` is a request id, which the response repeats.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "lowercase", deny_unknown_fields)]
pub(crate) enum Command {
    /// Join a room. A `quiet` member does not appear in presence lists and receives no history.
    Join {
        re: u64,
        user: Arc<str>,
        #[serde(default)]
        name: Arc<str>,
        room: Arc<str>,
        #[serde(default)]
        quiet: bool,
        /// The last position that the client has received in this room, over any connection.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<Position>,
    },
    Leave {
        re: u64,
        user: Arc<str>,
        room: Arc<str>,
    },
    /// Send a message. A client that resends it keeps the same `id`, by which receivers drop the duplicate.
    Say {
        re: u64,
        user: Arc<str>,
        #[serde(default)]
        name: Arc<str>,
        room: Arc<str>,
        id: Arc<str>,
        text: String,
    },
    /// Read the stored messages that precede `before`.
    Older {
        re: u64,
        room: Arc<str>,
        before: Position,
    },
    /// Delete a message of `user`; safe to repeat. The chat has no login, so it trusts `user`, as in `Say`.
    Delete {
        re: u64,
        user: Arc<str>,
        room: Arc<str>,
        id: Arc<str>,
    },
    /// Subscribe to the cluster panel's state, including the routing of `room`.
    Watch {
        room: Option<Arc<str>>,
    },
    /// Stop a node: gracefully, or without warning if `crash` is set.
    Stop {
        re: u64,
        node: Arc<str>,
        #[serde(default)]
        crash: bool,
    },
    Start {
        re: u64,
        node: Arc<str>,
    },
    /// A barrier: the response follows everything that is already queued for this socket.
    Echo {
        re: u64,
    },
}

/// A response or notification from the server.
#[derive(Debug, Serialize)]
#[serde(tag = "is", rename_all = "lowercase")]
pub(crate) enum Event<'a> {
    Welcome {
        node: &'a str,
        nodes: Vec<NodeAddress>,
    },
    Ok {
        re: u64,
    },
    Sent {
        re: u64,
        decision: &'static str,
        nodes: Option<usize>,
    },
    Failed {
        re: Option<u64>,
        why: String,
    },
    /// A message for the users `to` of this socket.
    Said {
        room: &'a str,
        origin: &'a str,
        to: &'a BTreeSet<Arc<str>>,
        said: &'a ChatMessage,
    },
    /// `Said` events are missing here, or may be if `missed` is 0. `Past` still brings those messages, so only quiet
    /// members need to act.
    Gap {
        room: &'a str,
        missed: u64,
    },
    /// The next records of a room's history, in order, and the position after them.
    Past {
        room: &'a str,
        #[serde(flatten)]
        records: Records,
        position: Position,
    },
    /// The response to `Older`. `trimmed` is set if messages before these are no longer stored.
    Older {
        re: u64,
        #[serde(flatten)]
        records: Records,
        more: bool,
        trimmed: bool,
    },
    /// The history cannot continue from the last position, so messages may be missing.
    Reset {
        room: &'a str,
        cause: String,
    },
    /// The users in a room, across all nodes.
    Who {
        room: &'a str,
        people: Vec<Person>,
    },
    Cluster {
        picture: &'a ClusterInfo,
    },
    /// This node is about to stop, and the client should move to another one.
    Going,
}

impl Event<'_> {
    pub(crate) fn encode(&self) -> String {
        serde_json::to_string(self).unwrap_or_else(|error| {
            // Serializing these types cannot fail. Should that change, the client receives an error.
            format!(
                r#"{{"is":"failed","re":null,"why":"cannot encode the event (error of {} characters)"}}"#,
                error.to_string().len()
            )
        })
    }
}

/// A node's name and HTTP port.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeAddress {
    pub(crate) name: Arc<str>,
    pub(crate) port: u16,
}

/// An entry of a room's presence list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Person {
    pub(crate) name: Arc<str>,
    pub(crate) user: Arc<str>,
    pub(crate) node: Arc<str>,
}

/// A chat message: the JSON payload of a broadcast made through the text protocol.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ChatMessage {
    pub(crate) id: Arc<str>,
    pub(crate) user: Arc<str>,
    pub(crate) name: Arc<str>,
    pub(crate) text: String,
    /// Milliseconds since the Unix epoch, by the clock of the origin node.
    pub(crate) at: u64,
}

/// A message in a room's history, with its origin node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HistoryEntry {
    pub(crate) origin: Arc<str>,
    #[serde(flatten)]
    pub(crate) said: ChatMessage,
}

/// The record in a room's history that tells clients to hide the message `id`, if `user` has sent it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Deletion {
    pub(crate) id: Arc<str>,
    pub(crate) user: Arc<str>,
}

/// Consecutive records of a room's history.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Records {
    said: Vec<StoredMessage>,
    deleted: Vec<Deletion>,
    /// The position of the first record, from which `Older` continues.
    first: Option<Position>,
}

#[derive(Debug, Serialize)]
struct StoredMessage {
    position: Position,
    #[serde(flatten)]
    entry: HistoryEntry,
}

impl Records {
    pub(crate) fn push(&mut self, record: &HistoryMessage) {
        let position = record.position();
        self.first.get_or_insert(position);
        match serde_json::from_slice(record.payload()) {
            Ok(entry) => self.said.push(StoredMessage { position, entry }),
            Err(_) => self.deleted.extend(serde_json::from_slice(record.payload()).ok()),
        }
    }
}

/// Returns the name of a routing decision, as sent to clients and shown on the page.
pub(crate) fn decision_name(decision: Decision) -> &'static str {
    match decision {
        Decision::Targeted => "targeted",
        Decision::Flooded => "flooded",
        _ => "unknown",
    }
}

/// One item of a binary frame: a tag byte, then LEB128 integers and length-counted bytes.
///
/// Clients send `Join`, `Leave` and `Say`. The server sends the other items. It reports a gap in a room's
/// deliveries as `Failed`, with a reason that begins with `gap:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BinaryItem {
    Join { user: u32, room: u32 },
    Leave { user: u32, room: u32 },
    Say { room: u32, number: u32, payload: Bytes },
    Joined { user: u32, room: u32 },
    Left { user: u32, room: u32 },
    Sent { room: u32, number: u32, flooded: bool },
    Deliver { room: u32, payload: Bytes, to: Vec<u32> },
    Failed { room: u32, why: String },
}

/// The error for a binary frame that does not parse as a sequence of items.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

impl BinaryItem {
    pub(crate) fn room(&self) -> u32 {
        match self {
            BinaryItem::Join { room, .. }
            | BinaryItem::Leave { room, .. }
            | BinaryItem::Say { room, .. }
            | BinaryItem::Joined { room, .. }
            | BinaryItem::Left { room, .. }
            | BinaryItem::Sent { room, .. }
            | BinaryItem::Deliver { room, .. }
            | BinaryItem::Failed { room, .. } => *room,
        }
    }

    pub(crate) fn write(&self, out: &mut BytesMut) {
        match self {
            BinaryItem::Join { user, room } => put(out, 1, &[*user, *room]),
            BinaryItem::Leave { user, room } => put(out, 2, &[*user, *room]),
            BinaryItem::Say { room, number, payload } => {
                put(out, 3, &[*room, *number, length(payload.len())]);
                out.put_slice(payload);
            }
            BinaryItem::Joined { user, room } => put(out, 4, &[*user, *room]),
            BinaryItem::Left { user, room } => put(out, 5, &[*user, *room]),
            BinaryItem::Sent { room, number, flooded } => put(out, 6, &[*room, *number, u32::from(*flooded)]),
            BinaryItem::Deliver { room, payload, to } => {
                put(out, 7, &[*room, length(payload.len()), length(to.len())]);
                out.put_slice(payload);
                for user in to {
                    put_number(out, *user);
                }
            }
            BinaryItem::Failed { room, why } => {
                put(out, 8, &[*room, length(why.len())]);
                out.put_slice(why.as_bytes());
            }
        }
    }

    /// Removes the next item from `frame`. Lengths are checked against the frame before anything is
    /// allocated.
    pub(crate) fn read(frame: &mut Bytes) -> Result<Self, Malformed> {
        let kind = if frame.has_remaining() { frame.get_u8() } else { return Err(Malformed) };
        let first = number(frame)?;
        Ok(match kind {
            1 => BinaryItem::Join { user: first, room: number(frame)? },
            2 => BinaryItem::Leave { user: first, room: number(frame)? },
            3 => BinaryItem::Say { room: first, number: number(frame)?, payload: block(frame)? },
            4 => BinaryItem::Joined { user: first, room: number(frame)? },
            5 => BinaryItem::Left { user: first, room: number(frame)? },
            6 => BinaryItem::Sent { room: first, number: number(frame)?, flooded: number(frame)? != 0 },
            7 => {
                let bytes = number(frame)? as usize;
                let users = number(frame)? as usize;
                let payload = take(frame, bytes)?;
                if users > frame.remaining() {
                    return Err(Malformed);
                }
                let to = (0..users).map(|_| number(frame)).collect::<Result<_, _>>()?;
                BinaryItem::Deliver { room: first, payload, to }
            }
            8 => {
                let why = block(frame)?;
                BinaryItem::Failed { room: first, why: String::from_utf8_lossy(&why).into_owned() }
            }
            _ => return Err(Malformed),
        })
    }
}

fn length(value: usize) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

/// Writes an item's tag and its integers.
fn put(out: &mut BytesMut, kind: u8, numbers: &[u32]) {
    out.put_u8(kind);
    for number in numbers {
        put_number(out, *number);
    }
}

fn put_number(out: &mut BytesMut, mut value: u32) {
    while value >= 0x80 {
        out.put_u8((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

/// Removes one LEB128 integer from `frame`.
fn number(frame: &mut Bytes) -> Result<u32, Malformed> {
    let mut value = 0u64;
    for shift in (0..35).step_by(7) {
        if !frame.has_remaining() {
            return Err(Malformed);
        }
        let byte = frame.get_u8();
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return u32::try_from(value).map_err(|_| Malformed);
        }
    }
    Err(Malformed)
}

/// Removes a length and that many bytes from `frame`.
fn block(frame: &mut Bytes) -> Result<Bytes, Malformed> {
    let bytes = number(frame)? as usize;
    take(frame, bytes)
}

fn take(frame: &mut Bytes, bytes: usize) -> Result<Bytes, Malformed> {
    if bytes > frame.remaining() {
        return Err(Malformed);
    }
    Ok(frame.split_to(bytes))
}
