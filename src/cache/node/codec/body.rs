//! The body of a cache frame: a sequence of length-prefixed groups, each with messages for one shard.
//!
//! ```text
//! | shard: u8 | length: u32, little-endian | messages | shard | length | messages | ...
//! ```
//!
//! Messages carry no length of their own, so the group is the unit of skipping: at a message that it cannot
//! decode, the reader keeps the messages before it and continues with the next group. A message that the peer may
//! not know must therefore be the last of its group.

use super::{CodecError, MAX_MESSAGES, compact, compression, malformed};
use crate::cache::node::Message;
use crate::cache::term::Reader;

/// Length of a group's shard number and length field.
const PREFIX: usize = 5;

/// Builds a body.
pub(crate) struct BodyWriter {
    bytes: Vec<u8>,
    /// Shard and start offset of the open group.
    group: Option<(u8, usize)>,
    /// The bytes of the messages that [concern membership](Message::concerns_membership).
    membership_bytes: usize,
}

impl BodyWriter {
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self { bytes: Vec::with_capacity(capacity), group: None, membership_bytes: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Appends a message and returns the new length of the body.
    pub(crate) fn add(&mut self, shard: u8, message: &Message) -> usize {
        let start = self.bytes.len();
        if self.group.is_none_or(|(open, _)| open != shard) {
            self.close_group();
            self.group = Some((shard, self.bytes.len()));
            self.bytes.push(shard);
            self.bytes.extend_from_slice(&[0; 4]);
        }
        if let Err(error) = message.encode(&mut self.bytes) {
            // Terms are validated before they enter a message, so this is a bug.
            tracing::error!(%error);
        }
        if message.concerns_membership() {
            self.membership_bytes += self.bytes.len().saturating_sub(start);
        }
        self.bytes.len()
    }

    /// Writes the length of the open group into its prefix, or removes the group if it is empty.
    fn close_group(&mut self) {
        let Some((_, start)) = self.group.take() else { return };
        if self.bytes.len() == start + PREFIX {
            // Its only message could not be encoded, and readers reject empty groups.
            self.bytes.truncate(start);
            return;
        }
        let length = u32::try_from(self.bytes.len() - start - PREFIX).unwrap_or(u32::MAX);
        if let Some(field) = self.bytes.get_mut(start + 1..start + PREFIX) {
            field.copy_from_slice(&length.to_le_bytes());
        }
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.close_group();
        self.bytes
    }

    /// Like [`Self::finish`], but compresses a body that mostly concerns membership.
    pub(crate) fn finish_compressed(self) -> Vec<u8> {
        if self.membership_bytes > self.len() / 2 {
            compression::compress(self.finish())
        } else {
            self.finish()
        }
    }
}

/// A received body whose framing is valid.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Body<'a>(&'a [u8]);

impl<'a> Body<'a> {
    /// Checks the framing of a body, for a cache with `shard_count` shards.
    ///
    /// # Errors
    /// If the framing is broken or the body holds more groups than any sender writes.
    pub(crate) fn new(bytes: &'a [u8], shard_count: u8) -> Result<Self, CodecError> {
        let mut rest = Self(bytes);
        let mut groups = 0;
        while !rest.0.is_empty() {
            let (shard, group) = rest.next_group().ok_or_else(|| malformed("truncated group"))?;
            groups += 1;
            if shard >= shard_count || group.is_empty() || groups > MAX_MESSAGES {
                return Err(malformed("unknown shard, empty group or too many groups"));
            }
        }
        Ok(Self(bytes))
    }

    /// Splits off the next group, and returns its shard and its messages. Returns `None` at the end, or if the group is
    /// truncated.
    fn next_group(&mut self) -> Option<(u8, &'a [u8])> {
        let (&[shard, a, b, c, d], rest) = self.0.split_first_chunk::<PREFIX>()?;
        let (group, rest) = rest.split_at_checked(u32::from_le_bytes([a, b, c, d]) as usize)?;
        self.0 = rest;
        Some((shard, group))
    }

    /// Passes each message to `visit`, with its shard and in the order sent. Returns the number of groups that
    /// ended early, at a message that could not be decoded or is beyond the most that any sender writes.
    pub(crate) fn decode(mut self, mut visit: impl FnMut(u8, Message)) -> u64 {
        let mut messages = 0;
        let mut skipped = 0;
        // The shards usually send the same ballot, which is cheaper to copy than to decode.
        let mut last_ballot: Option<(&[u8], Box<_>)> = None;
        while let Some((shard, mut group)) = self.next_group() {
            while !group.is_empty() && messages < MAX_MESSAGES {
                // The frequent messages go to `visit` without the moves that `Message::decode` adds.
                if group.first().copied().is_some_and(compact::begins_with) {
                    let mut reader = Reader::new(group);
                    let Ok(message) = compact::read(&mut reader) else { break };
                    group = reader.rest();
                    visit(shard, message);
                } else if let Some((encoded, ballot)) = &last_ballot
                    && let Some(rest) = group.strip_prefix(*encoded)
                {
                    group = rest;
                    visit(shard, Message::Ballot(Box::clone(ballot)));
                } else {
                    let Ok((message, rest)) = Message::decode(group) else { break };
                    if let Message::Ballot(ballot) = &message {
                        let (encoded, _) = group.split_at(group.len() - rest.len());
                        last_ballot = Some((encoded, ballot.clone()));
                    }
                    group = rest;
                    visit(shard, message);
                }
                messages += 1;
            }
            skipped += u64::from(!group.is_empty());
        }
        skipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::node::CacheMessage;
    use crate::cache::operation::{Outcome, Reply};
    use crate::record;

    const SHARDS: u8 = 16;

    fn group(shard: u8, messages: &[u8]) -> Vec<u8> {
        [&[shard][..], &(messages.len() as u32).to_le_bytes(), messages].concat()
    }

    /// Returns the messages with their shards, and the number of skipped groups.
    fn decode(bytes: &[u8]) -> Option<(Vec<(u8, Message)>, u64)> {
        let mut messages = Vec::new();
        let skipped = Body::new(bytes, SHARDS).ok()?.decode(|shard, message| messages.push((shard, message)));
        Some((messages, skipped))
    }

    /// A change here breaks rolling upgrades.
    #[test]
    fn golden_bytes_of_a_body() {
        let mut body = BodyWriter::with_capacity(0);
        body.add(3, &CacheMessage::NotOpen.into());
        body.add(3, &CacheMessage::Bye.into());
        body.add(0, &CacheMessage::Bye.into());
        assert_eq!(body.finish(), [3, 2, 0, 0, 0, 1, 2, 0, 1, 0, 0, 0, 2]);
    }

    #[test]
    fn an_unknown_message_does_not_discard_its_neighbours() {
        let unknown = [0x70, 9, 9, 9];
        let after_bye = [&[2][..], &unknown].concat();
        let bytes = [group(1, &[1]), group(1, &unknown), group(0, &after_bye), group(1, &[2])].concat();
        let kept = [(1, CacheMessage::NotOpen), (0, CacheMessage::Bye), (1, CacheMessage::Bye)];
        assert_eq!(decode(&bytes), Some((kept.map(|(shard, message)| (shard, message.into())).into(), 2)));
    }

    #[test]
    fn hazard_22_a_truncated_or_overlong_body_is_refused() {
        let bytes: Vec<u8> = (0..4).flat_map(|shard| group(shard, &[1])).collect();
        assert_eq!(decode(&bytes).unwrap().0.len(), 4);
        let whole: Vec<usize> = (0..bytes.len()).filter(|end| decode(&bytes[..*end]).is_some()).collect();
        assert_eq!(whole, [0, 6, 12, 18], "only whole groups");
        assert!(decode(&[&bytes[..], &[1]].concat()).is_none());
        assert!(decode(&[0, 255, 255, 255, 255, 1]).is_none(), "a length beyond the body");
    }

    #[test]
    fn invalid_framing_is_refused() {
        assert!(decode(&group(SHARDS - 1, &[1])).is_some());
        assert!(decode(&group(SHARDS, &[1])).is_none(), "unknown shard");
        assert!(decode(&[group(1, &[1]), group(2, &[])].concat()).is_none(), "empty group");
        let (messages, skipped) = decode(&group(0, &vec![1; MAX_MESSAGES + 1])).unwrap();
        assert_eq!((messages.len(), skipped), (MAX_MESSAGES, 1), "too many messages");
        assert!(decode(&group(0, &[0x70]).repeat(MAX_MESSAGES + 1)).is_none(), "too many groups");
    }

    #[test]
    fn a_message_that_cannot_be_encoded_leaves_no_empty_group() {
        let outcome = Outcome::Records(vec![record![f64::NAN]]);
        let unwritable =
            CacheMessage::Answer { request: 1, attempt: 1, result: Ok(Reply { outcome, version: None }) }
                .into();
        let mut body = BodyWriter::with_capacity(0);
        body.add(1, &unwritable);
        body.add(2, &CacheMessage::NotOpen.into());
        body.add(3, &unwritable);
        assert_eq!(body.finish(), group(2, &[1]));
    }
}
