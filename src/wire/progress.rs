//! A hand-written codec for the common form of [`Progress`], which produces the same bytes as postcard.
//!
//! A `Progress` acknowledges broadcast frames and tells their origin how each was routed. Half of all frames carry one,
//! so its speed matters. In the *common form*, every routing result is `Targeted`, counts fewer than 128 nodes and has
//! empty lists. The caller uses postcard for any other message.

use super::data::{read_varint, write_varint};
use crate::node::message::{Progress, Routed, RoutedOutcome};

/// The variant index of [`Message::Progress`](crate::node::message::Message::Progress).
const KIND: u8 = 15;
/// The variant index of [`RoutedOutcome::Targeted`].
const TARGETED: u8 = 0;

/// Appends the encoding of `progress`. Returns `None` if it is not in the common form; the caller must then discard
/// the bytes that were appended.
pub(super) fn write(progress: &Progress, to: &mut Vec<u8>) -> Option<()> {
    to.push(KIND);
    write_varint(progress.hop, to);
    write_varint(progress.routed.len() as u64, to);
    for Routed { seq, outcome } in &progress.routed {
        let RoutedOutcome::Targeted { nodes: nodes @ ..0x80, turns, failed } = outcome else { return None };
        if !turns.is_empty() || !failed.is_empty() {
            return None;
        }
        write_varint(*seq, to);
        to.extend_from_slice(&[TARGETED, *nodes as u8, 0, 0]);
    }
    Some(())
}

/// Decodes a `Progress` in the common form. Returns `None` for any other message, valid or not.
#[inline]
pub(super) fn read(message: &[u8]) -> Option<Progress> {
    let mut rest = message.strip_prefix(&[KIND])?;
    let hop = read_varint(&mut rest).ok()?;
    let count = read_varint(&mut rest).ok()?;
    let mut routed = Vec::new();
    for _ in 0..count {
        let seq = read_varint(&mut rest).ok()?;
        let (&[TARGETED, nodes @ ..0x80, 0, 0], tail) = rest.split_first_chunk()? else { return None };
        let outcome = RoutedOutcome::Targeted { nodes: nodes.into(), turns: Vec::new(), failed: Vec::new() };
        routed.push(Routed { seq, outcome });
        rest = tail;
    }
    if rest.is_empty() { Some(Progress { hop, routed }) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::message::Message;
    use crate::wire::{PREFIX, encode_control, fields};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_encoding_matches_postcard(
            hop: u64,
            results in prop::collection::vec((any::<u64>(), 0u32..140, 0usize..8), 0..3),
            at: prop::sample::Index,
            bit in 0u8..8,
        ) {
            let is_usual = results.iter().all(|(_, nodes, turns)| *nodes < 0x80 && *turns < 7);
            let result = |(seq, nodes, turns): (u64, u32, usize)| {
                let turns = vec![1; turns / 7];
                Routed { seq, outcome: RoutedOutcome::Targeted { nodes, turns, failed: Vec::new() } }
            };
            let message = Message::Progress(Progress { hop, routed: results.into_iter().map(result).collect() });
            let mut bytes = encode_control(&message).unwrap()[PREFIX..].to_vec();
            prop_assert_eq!(&bytes, &postcard::to_allocvec(&message).unwrap());
            prop_assert_eq!(read(&bytes).map(Message::Progress), is_usual.then_some(message));
            *at.get_mut(&mut bytes) ^= 1 << bit;
            if let Some(progress) = read(&bytes) {
                prop_assert_eq!(fields(&bytes), Ok(Message::Progress(progress)));
            }
        }
    }
}
