//! The body of a cache frame: a sequence of length-prefixed groups, each with messages for one shard.
//!
//! ```text
//! | shard: u8 | length: u32, little-endian | messages | shard | length | messages | ...
//! ```
//!
//! Messages carry no length of their own, so the group is the unit of skipping: at a message that it cannot
//! decode, the reader keeps the messages before it and continues with the next group. A message that the peer may
//! not know must therefore be the last of its group, and may go only to a peer with the capability
//! `CacheSkipsUnknown`; release 0.1.0 discards the whole frame.

use smallvec::SmallVec;

use super::{CodecError, MAX_MESSAGES, allocate_for, decode_into, malformed};
use crate::cache::node::Message;

/// Length of a group's shard number and length field.
const PREFIX: usize = 5;

/// Builds a body.
pub(crate) struct BodyWriter {
    bytes: Vec<u8>,
    /// Shard and start offset of the open group.
    group: Option<(u8, usize)>,
}

impl BodyWriter {
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self { bytes: Vec::with_capacity(capacity), group: None }
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Appends a message and returns the new length of the body.
    pub(crate) fn add(&mut self, shard: u8, message: &Message) -> usize {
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
        self.bytes.len()
    }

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
}

/// A decoded body.
#[derive(Debug, Default)]
pub(crate) struct Body {
    /// Each shard, ascending, with the number of its messages.
    pub(crate) shards: Vec<(u8, usize)>,
    /// The messages of all shards, in the order of `shards`; each shard's in the order sent.
    pub(crate) messages: Vec<Message>,
    /// The number of groups that ended early, at a message that could not be decoded.
    pub(crate) skipped: u64,
}

impl Body {
    /// Decodes a body for a cache with `shard_count` shards.
    ///
    /// # Errors
    /// If the framing is broken or the body holds more messages than any sender writes.
    pub(crate) fn decode(bytes: &[u8], shard_count: u8) -> Result<Self, CodecError> {
        let mut groups = split(bytes, shard_count)?;
        // The sort is stable, so the groups of one shard keep their order.
        groups.sort_by_key(|(shard, _)| *shard);
        let mut body = Self { messages: allocate_for(bytes), ..Self::default() };
        for (shard, group) in groups {
            let before = body.messages.len();
            match decode_into(group, &mut body.messages, Message::decode) {
                Ok(()) => {}
                Err(error) if body.messages.len() == MAX_MESSAGES => return Err(error),
                Err(_) => body.skipped += 1,
            }
            let count = body.messages.len() - before;
            match body.shards.last_mut() {
                Some((last, total)) if *last == shard => *total += count,
                _ => body.shards.push((shard, count)),
            }
        }
        Ok(body)
    }
}

type Groups<'a> = SmallVec<[(u8, &'a [u8]); 64]>;

/// Checks the framing before any message is decoded, so a body never costs more than its messages.
fn split(mut rest: &[u8], shard_count: u8) -> Result<Groups<'_>, CodecError> {
    let truncated = || malformed("truncated group");
    let mut groups = Groups::new();
    while !rest.is_empty() {
        let (&[shard, a, b, c, d], after) = rest.split_first_chunk::<PREFIX>().ok_or_else(truncated)?;
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        if shard >= shard_count || length == 0 || groups.len() == MAX_MESSAGES {
            return Err(malformed("unknown shard, empty group or too many groups"));
        }
        let (group, after) = after.split_at_checked(length).ok_or_else(truncated)?;
        groups.push((shard, group));
        rest = after;
    }
    Ok(groups)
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

    fn decode(bytes: &[u8]) -> Option<Body> {
        Body::decode(bytes, SHARDS).ok()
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
        let body = decode(&bytes).unwrap();
        assert_eq!(body.shards, [(0, 1), (1, 2)]);
        assert_eq!(
            body.messages,
            [CacheMessage::Bye, CacheMessage::NotOpen, CacheMessage::Bye].map(Message::Base)
        );
        assert_eq!(body.skipped, 2);
    }

    #[test]
    fn hazard_22_a_truncated_or_overlong_body_is_refused() {
        let bytes: Vec<u8> = (0..4).flat_map(|shard| group(shard, &[1])).collect();
        assert_eq!(decode(&bytes).unwrap().messages.len(), 4);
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
        assert!(decode(&group(0, &vec![1; MAX_MESSAGES + 1])).is_none(), "too many messages");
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
