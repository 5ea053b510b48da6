//! The presence messages. A [`Batch`] is the body of a call to `Service::Presence`, in postcard; the empty
//! response acknowledges it. Variants are encoded by position: a new one goes last and needs a capability.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::links::{LinkId, Placement};
use crate::presence::types::{Entry, EntryId, Record};
use crate::types::{Group, Peer};

/// The messages of one call. The receiver applies them in one step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// The batch's number in its session, from 1. A retransmission has the same number.
    pub(crate) seq: u64,
    /// The sender's promise that the receiver has every registration that this placement assigns to it.
    /// Replaces the promise of the previous batch.
    pub(crate) promise: Option<Placement>,
    pub(crate) messages: Vec<(Group, Message)>,
}

impl Batch {
    /// Decodes the body of a call. Returns `None` if it is malformed or has trailing bytes.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let (batch, rest) = postcard::take_from_bytes(body).ok()?;
        if rest.is_empty() { Some(batch) } else { None }
    }
}

/// The sender's current state for one group. It replaces the previous message of its kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Owner to directory: the sender has entries.
    Register,
    Unregister,
    /// Watcher to directory: requests the owners, now and whenever they change.
    Watch(Option<Lookup>),
    Unwatch,
    /// Directory to watcher: the registered owners.
    Owners {
        owners: Vec<LinkId>,
        answer: Option<Answer>,
    },
    /// Watcher to owner: requests the entries and their changes, and a confirmation of `round`. A new `id`
    /// makes the owner start again from its first entry.
    Subscribe {
        id: u64,
        round: u64,
    },
    Unsubscribe,
    /// Owner to watcher: entries by number, `None` if removed. `synced` confirms a round: the watcher now
    /// has every change that the owner made before it received that round.
    Changes {
        id: u64,
        changes: Vec<(u64, Option<Record>)>,
        synced: Option<u64>,
    },
    /// The sender's peers under a placement that differs from the receiver's. Has no group.
    Peers(Placement, Vec<Peer>),
    /// A question of the sender's query with this number.
    Ask(u64, Question),
    Reply(u64, Reply),
    /// The sender's rank as a reporter. Has no group.
    Listening(Rank),
    /// Owner to reporter or backup: the sender's tenure.
    Tenure(Notice),
    /// Reporter to owner: the end of the tenure with this number needs no further report.
    Concluded(u64),
    /// The sender reported groups as vacated before it knew the receiver's present rank, so the receiver must repeat
    /// `Occupied` for its groups. Has no group.
    Repeat,
    /// The same as `Changes`, and the entries in `left` are removed without a leave delay.
    Leaves {
        id: u64,
        changes: Vec<(u64, Option<Record>)>,
        left: Vec<u64>,
        synced: Option<u64>,
    },
}

/// A node's fitness to report group events. The nodes of the highest rank share the groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Rank {
    /// The node has no stream.
    Closed,
    /// The node has a stream, and cannot count because it does not reach a node that its peers reach.
    CutOff,
    Full,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Question {
    /// To the directory: the nodes that may have entries, and optionally the watching nodes.
    Nodes { placement: Placement, watchers: bool },
    /// The number of the receiver's entries.
    Count,
    /// The receiver's entries of `key` whose numbers are above `after`.
    Key { key: Arc<str>, after: u64 },
    /// The departed entries of the receiver's view with this delay whose keys sort after `after`.
    Departed { delay: Duration, after: Arc<str> },
    /// The entries in the receiver's replica that sort after this owner and number, without those of the owners in
    /// `except`. Once none is left, the same as `Departed` from the start.
    Recall { delay: Duration, except: Vec<LinkId>, after: (LinkId, u64) },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// `None` stands for all nodes.
    Nodes(Option<Vec<LinkId>>),
    Count(u64),
    /// One page, and the question for the next.
    Entries {
        entries: Vec<Found>,
        next: Option<Question>,
    },
}

impl Reply {
    /// Returns a reply with about `budget` bytes of `found`. If entries remain, `next` builds the question for them
    /// from the last one sent.
    pub(super) fn page(
        mut found: impl Iterator<Item = Found>,
        budget: usize,
        next: impl FnOnce(&Found) -> Question,
    ) -> Self {
        let entries = Self::fill(&mut found, budget);
        let next = match entries.last() {
            Some(last) if found.next().is_some() => Some(next(last)),
            Some(_) | None => None,
        };
        Self::Entries { entries, next }
    }

    /// Takes entries from `found` until their encoded size reaches `budget`.
    pub(super) fn fill(found: &mut impl Iterator<Item = Found>, budget: usize) -> Vec<Found> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < budget
            && let Some(entry) = found.next()
        {
            bytes += entry.max_len();
            entries.push(entry);
        }
        entries
    }
}

/// An entry in a reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Found {
    pub(crate) id: EntryId,
    pub(crate) record: Record,
    /// The rest of the leave delay, if the entry has departed.
    pub(crate) remaining: Option<Duration>,
}

impl Found {
    pub(super) fn new(entry: Entry, remaining: Option<Duration>) -> Self {
        Self { id: entry.id().clone(), record: entry.record, remaining }
    }

    pub(super) fn entry(&self) -> Entry {
        Entry::new(&self.id.owner, self.id.number, self.record.clone())
    }

    fn max_len(&self) -> usize {
        self.id.owner.node.as_bytes().len() + change_len(Some(&self.record))
    }
}

/// The state of an owner's tenure, and the receiver's role in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Notice {
    Report {
        number: u64,
        ended: bool,
    },
    Backup(u64),
    /// Other nodes keep the tenure now. The receiver takes it over as an ended tenure of its own, in case they lack it.
    Moved,
    /// The owner no longer has the tenure.
    Gone,
}

/// Asks a directory which nodes may have entries without being registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lookup {
    pub(crate) round: u64,
    pub(crate) placement: Placement,
}

/// The response to a [`Lookup`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) round: u64,
    /// The nodes that have not promised the lookup's placement. `None` stands for all nodes.
    pub(crate) unpromised: Option<Vec<LinkId>>,
}

/// Bounds the encoding of a message or a change, apart from its variable-length fields.
pub(super) const OVERHEAD_BYTES: usize = 48;
const ID_BYTES: usize = 10;

impl Message {
    /// Returns an upper bound on the encoded length.
    pub(super) fn max_len(&self) -> usize {
        let variable = match self {
            Self::Owners { owners, answer } => {
                let unpromised = answer.as_ref().and_then(|answer| answer.unpromised.as_ref());
                (owners.len() + unpromised.map_or(0, Vec::len)) * ID_BYTES
            }
            Self::Changes { changes, .. } => changes_len(changes),
            Self::Leaves { changes, left, .. } => changes_len(changes) + left.len() * change_len(None),
            Self::Register | Self::Unregister | Self::Watch(_) | Self::Unwatch => 0,
            Self::Subscribe { .. } | Self::Unsubscribe => 0,
            Self::Peers(_, peers) => peers.iter().map(peer_len).sum(),
            Self::Ask(_, question) => question.max_len(),
            Self::Reply(_, Reply::Nodes(nodes)) => nodes.as_ref().map_or(0, Vec::len) * ID_BYTES,
            Self::Reply(_, Reply::Entries { entries, next }) => {
                entries.iter().map(Found::max_len).chain(next.iter().map(Question::max_len)).sum()
            }
            Self::Reply(_, Reply::Count(_)) | Self::Listening(_) | Self::Tenure(_) => 0,
            Self::Concluded(_) | Self::Repeat => 0,
        };
        OVERHEAD_BYTES + variable
    }
}

impl Question {
    fn max_len(&self) -> usize {
        match self {
            Self::Key { key, .. } | Self::Departed { after: key, .. } => key.len(),
            Self::Recall { except, .. } => (except.len() + 2) * ID_BYTES,
            Self::Nodes { .. } | Self::Count => 0,
        }
    }
}

/// Returns an upper bound on the encoded length of a peer.
pub(super) fn peer_len(peer: &Peer) -> usize {
    peer.node.as_bytes().len() + 12
}

/// Returns an upper bound on the encoded length of one change.
pub(super) fn change_len(record: Option<&Record>) -> usize {
    OVERHEAD_BYTES + record.map_or(0, |record| record.len())
}

fn changes_len(changes: &[(u64, Option<Record>)]) -> usize {
    changes.iter().map(|(_, record)| change_len(record.as_ref())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    // Catches: a change of the encoding of the messages for queries and group events.
    #[test]
    fn golden_bytes_of_room_queries() {
        let (owner, second) = (crate::tests::golden::peer("a"), Duration::new(1, 2));
        let found = Found::new(Entry::new(&owner, 3, Record::new("k".into(), [7].into())), Some(second));
        let page = Reply::Entries { entries: vec![found], next: Some(Question::Count) };
        let samples: [(Message, &[u8]); 19] = [
            (Message::Peers(1, vec![owner]), b"\x08\x01\x01\x01a\xac\x02"),
            (Message::Ask(5, Question::Nodes { placement: 2, watchers: true }), b"\x09\x05\x00\x02\x01"),
            (Message::Ask(5, Question::Count), b"\x09\x05\x01"),
            (Message::Ask(5, Question::Key { key: "k".into(), after: 3 }), b"\x09\x05\x02\x01k\x03"),
            (
                Message::Ask(5, Question::Departed { delay: second, after: "k".into() }),
                b"\x09\x05\x03\x01\x02\x01k",
            ),
            (
                Message::Ask(5, Question::Recall { delay: second, except: vec![4], after: (6, 3) }),
                b"\x09\x05\x04\x01\x02\x01\x04\x06\x03",
            ),
            (Message::Reply(5, Reply::Nodes(Some(vec![4]))), b"\x0a\x05\x00\x01\x01\x04"),
            (Message::Reply(5, Reply::Count(6)), b"\x0a\x05\x01\x06"),
            (Message::Reply(5, page), b"\x0a\x05\x02\x01\x01a\xac\x02\x03\x01k\x01\x07\x01\x01\x02\x01\x01"),
            (Message::Listening(Rank::Closed), b"\x0b\x00"),
            (Message::Listening(Rank::CutOff), b"\x0b\x01"),
            (Message::Listening(Rank::Full), b"\x0b\x02"),
            (Message::Tenure(Notice::Report { number: 3, ended: true }), b"\x0c\x00\x03\x01"),
            (Message::Tenure(Notice::Backup(3)), b"\x0c\x01\x03"),
            (Message::Tenure(Notice::Moved), b"\x0c\x02"),
            (Message::Tenure(Notice::Gone), b"\x0c\x03"),
            (Message::Concluded(3), b"\x0d\x03"),
            (Message::Repeat, b"\x0e"),
            (
                Message::Leaves { id: 5, changes: vec![(6, None)], left: vec![7], synced: Some(1) },
                b"\x0f\x05\x01\x06\x00\x01\x07\x01\x01",
            ),
        ];
        for (message, bytes) in samples {
            assert_eq!(postcard::to_allocvec(&message).unwrap(), bytes);
            assert_eq!(postcard::from_bytes(bytes), Ok(message));
        }
    }

    // Catches: a change of the encoding, which would break presence between releases.
    #[test]
    fn golden_bytes_of_every_message() {
        let record = Record::new("k".into(), [7].into());
        let messages = [
            Message::Register,
            Message::Unregister,
            Message::Watch(Some(Lookup { round: 1, placement: 2 })),
            Message::Unwatch,
            Message::Owners { owners: vec![3], answer: Some(Answer { round: 1, unpromised: Some(vec![4]) }) },
            Message::Subscribe { id: 5, round: 1 },
            Message::Unsubscribe,
            Message::Changes { id: 5, changes: vec![(6, Some(record)), (7, None)], synced: Some(1) },
        ];
        let batch =
            Batch { seq: 300, promise: Some(2), messages: messages.map(|it| ("g".into(), it)).into() };
        let bytes = b"\xac\x02\x01\x02\x08\x01g\x00\x01g\x01\x01g\x02\x01\x01\x02\x01g\x03\
            \x01g\x04\x01\x03\x01\x01\x01\x01\x04\x01g\x05\x05\x01\x01g\x06\
            \x01g\x07\x05\x02\x06\x01\x01k\x01\x07\x07\x00\x01\x01";
        assert_eq!(postcard::to_allocvec(&batch).unwrap(), bytes);
        assert_eq!(postcard::from_bytes(bytes), Ok(batch));
        assert!((0..bytes.len()).all(|end| postcard::from_bytes::<Batch>(&bytes[..end]).is_err()));
    }
}
