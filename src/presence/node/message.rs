//! The presence messages. A [`Batch`] is the body of a call to `Service::Presence`, in postcard; the empty
//! response acknowledges it. Variants are encoded by position: a new one goes last and needs a capability.

use serde::{Deserialize, Serialize};

use super::links::{LinkId, Placement};
use crate::presence::types::Record;
use crate::types::Group;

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
        postcard::take_from_bytes(body).ok().and_then(|(batch, rest)| rest.is_empty().then_some(batch))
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
    /// restarts the feed from the first entry.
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

impl Message {
    /// Returns an upper bound on the encoded length.
    pub(super) fn max_len(&self) -> usize {
        const ID_BYTES: usize = 10;
        let variable = match self {
            Self::Owners { owners, answer } => {
                let unpromised = answer.as_ref().and_then(|answer| answer.unpromised.as_ref());
                (owners.len() + unpromised.map_or(0, Vec::len)) * ID_BYTES
            }
            Self::Changes { changes, .. } => changes.iter().map(|(_, it)| change_len(it.as_ref())).sum(),
            Self::Register | Self::Unregister | Self::Watch(_) | Self::Unwatch => 0,
            Self::Subscribe { .. } | Self::Unsubscribe => 0,
        };
        OVERHEAD_BYTES + variable
    }
}

/// Returns an upper bound on the encoded length of one change.
pub(super) fn change_len(record: Option<&Record>) -> usize {
    OVERHEAD_BYTES + record.map_or(0, |record| record.len())
}

#[cfg(test)]
mod tests {
    use super::*;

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
