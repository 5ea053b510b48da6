//! A hand-written codec for [`DataMessage`] that produces the same bytes as postcard.
//!
//! A `DataMessage` is the head (the header) of a broadcast frame. Two are encoded and decoded for every broadcast, and
//! with serde that takes a fifth of the broadcast's cost. Property tests check that both codecs give the same bytes and
//! the same errors.

use std::borrow::Borrow;

use bytes::Bytes;

use super::WireError;
use crate::node::message::{Cast, DataMessage, MOST_IN_RUN, PeersMark, Turn};
use crate::types::intern::{intern_node_id, known_node_id};
use crate::types::{BroadcastId, Group, Incarnation, MemberId, Peer};
use crate::view::ViewHash;

/// Message kinds. They must equal the variant indices of `DataMessage`.
const ROUTE: u8 = 0;
const DELIVER: u8 = 1;

/// Appends the encoding of `message` to `to`.
pub(super) fn write(message: &DataMessage<impl Borrow<Cast>>, to: &mut Vec<u8>) {
    match message {
        DataMessage::Route { cast, hash, sent_to } => {
            to.push(ROUTE);
            write_cast(cast.borrow(), to);
            write_varint(hash.get(), to);
            to.push(u8::from(sent_to.is_some()));
            if let Some(PeersMark(mark)) = sent_to {
                write_varint(*mark, to);
            }
        }
        DataMessage::Deliver { cast, targeted } => {
            to.push(DELIVER);
            write_cast(cast.borrow(), to);
            to.push(u8::from(*targeted));
        }
    }
}

/// Appends the fields that describe a broadcast or a batch of broadcasts, in their order of declaration.
fn write_cast(broadcast: &Cast, to: &mut Vec<u8>) {
    let Cast { hop, id, floor, group, except, at_most_once, headers, lengths, turns } = broadcast;
    write_varint(*hop, to);
    write_peer(&id.origin, to);
    write_varint(id.seq, to);
    write_varint(*floor, to);
    write_bytes(group.as_bytes(), to);
    to.push(u8::from(except.is_some()));
    if let Some(member) = except {
        write_peer(&member.peer, to);
        write_varint(member.number, to);
    }
    to.push(u8::from(*at_most_once));
    write_varint(headers.len() as u64, to);
    for (name, value) in headers {
        write_bytes(name.as_bytes(), to);
        write_bytes(value, to);
    }
    write_varint(lengths.len() as u64, to);
    for length in lengths {
        write_varint(u64::from(*length), to);
    }
    write_varint(turns.len() as u64, to);
    for Turn { place, seq, group } in turns {
        write_varint(u64::from(*place), to);
        write_varint(*seq, to);
        write_bytes(group.as_bytes(), to);
    }
}

fn write_peer(peer: &Peer, to: &mut Vec<u8>) {
    write_bytes(peer.node.as_bytes(), to);
    write_varint(peer.incarnation.get(), to);
}

fn write_bytes(bytes: &[u8], to: &mut Vec<u8>) {
    write_varint(bytes.len() as u64, to);
    to.extend_from_slice(bytes);
}

/// Appends an LEB128 varint: seven bits per byte, least significant first, with the high bit set if more
/// follow.
#[inline]
pub(super) fn write_varint(number: u64, to: &mut Vec<u8>) {
    if number < 0x80 { to.push(number as u8) } else { write_long_varint(number, to) }
}

/// Writes up to eight bytes at once, because incarnations and hashes take that many or more.
fn write_long_varint(number: u64, to: &mut Vec<u8>) {
    /// The continuation bit of each byte.
    const MORE: u64 = 0x8080_8080_8080_8080;
    // Spread the low 56 bits over eight bytes of seven bits each, by halving the fields three times.
    let halves = (number & 0x0fff_ffff) | (number & 0x00ff_ffff_f000_0000) << 4;
    let quarters = (halves & 0x0000_3fff_0000_3fff) | (halves & 0x0fff_c000_0fff_c000) << 2;
    let groups = (quarters & 0x007f_007f_007f_007f) | (quarters & 0x3f80_3f80_3f80_3f80) << 1;
    if number >> 56 != 0 {
        to.extend_from_slice(&(groups | MORE).to_le_bytes());
        return write_varint(number >> 56, to);
    }
    // The last byte in use gets no continuation bit, and the bytes after it are removed again.
    let unused = groups.leading_zeros() / 8;
    to.extend_from_slice(&(groups | MORE >> 8 >> (8 * unused)).to_le_bytes());
    to.truncate(to.len() - unused as usize);
}

/// Decodes one message. Trailing bytes are an error.
#[inline(always)]
pub(super) fn read(message: &[u8]) -> Result<DataMessage, WireError> {
    let mut rest = message;
    let kind @ (ROUTE | DELIVER) = read_byte(&mut rest)? else { return Err(WireError::Malformed) };
    let cast = read_cast(&mut rest)?;
    let message = match kind {
        ROUTE => DataMessage::Route {
            cast,
            hash: ViewHash::from_raw(read_varint(&mut rest)?),
            sent_to: if read_bool(&mut rest)? { Some(PeersMark(read_varint(&mut rest)?)) } else { None },
        },
        _ => DataMessage::Deliver { cast, targeted: read_bool(&mut rest)? },
    };
    if rest.is_empty() { Ok(message) } else { Err(WireError::Malformed) }
}

#[inline(always)]
fn read_cast(rest: &mut &[u8]) -> Result<Cast, WireError> {
    Ok(Cast {
        hop: read_varint(rest)?,
        id: BroadcastId::new(read_peer(rest)?, read_varint(rest)?),
        floor: read_varint(rest)?,
        group: Group::from(read_bytes(rest)?),
        except: if read_bool(rest)? {
            Some(MemberId::new(read_peer(rest)?, read_varint(rest)?))
        } else {
            None
        },
        at_most_once: read_bool(rest)?,
        headers: read_list(rest, |rest| {
            Ok((read_text(rest)?.to_owned(), Bytes::copy_from_slice(read_bytes(rest)?)))
        })?,
        lengths: read_list(rest, |rest| Ok(read_varint_bits::<{ u32::BITS }>(rest)? as u32))?,
        turns: read_list(rest, |rest| {
            let place = read_varint_bits::<{ u32::BITS }>(rest)? as u32;
            let seq = read_varint(rest)?;
            Ok(Turn { place, seq, group: Group::from(read_bytes(rest)?) })
        })?,
    })
}

#[inline(always)]
fn read_list<T>(
    rest: &mut &[u8],
    read_item: impl Fn(&mut &[u8]) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let count = read_varint(rest)?;
    // The count is untrusted, so preallocate no more than a batch needs.
    let mut items = Vec::with_capacity(count.min(MOST_IN_RUN.min(rest.len()) as u64) as usize);
    for _ in 0..count {
        items.push(read_item(rest)?);
    }
    Ok(items)
}

fn read_peer(rest: &mut &[u8]) -> Result<Peer, WireError> {
    let name = read_bytes(rest)?;
    let intern = || intern_node_id(std::str::from_utf8(name).ok()?).ok();
    let node = known_node_id(name).or_else(intern).ok_or(WireError::Malformed)?;
    let incarnation = Incarnation::new(read_varint(rest)?).ok_or(WireError::Malformed)?;
    Ok(Peer::new(node, incarnation))
}

fn read_text<'a>(rest: &mut &'a [u8]) -> Result<&'a str, WireError> {
    std::str::from_utf8(read_bytes(rest)?).map_err(|_| WireError::Malformed)
}

fn read_bytes<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], WireError> {
    let length = usize::try_from(read_varint(rest)?).map_err(|_| WireError::Truncated)?;
    let (bytes, tail) = rest.split_at_checked(length).ok_or(WireError::Truncated)?;
    *rest = tail;
    Ok(bytes)
}

fn read_bool(rest: &mut &[u8]) -> Result<bool, WireError> {
    match read_byte(rest)? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(WireError::Malformed),
    }
}

fn read_byte(rest: &mut &[u8]) -> Result<u8, WireError> {
    let (byte, tail) = rest.split_first().ok_or(WireError::Truncated)?;
    *rest = tail;
    Ok(*byte)
}

#[inline]
pub(super) fn read_varint(rest: &mut &[u8]) -> Result<u64, WireError> {
    if let Some((&byte @ ..0x80, tail)) = rest.split_first() {
        *rest = tail;
        return Ok(u64::from(byte));
    }
    read_varint_bits::<{ u64::BITS }>(rest)
}

/// Reads a varint whose value must fit in `BITS` bits.
fn read_varint_bits<const BITS: u32>(rest: &mut &[u8]) -> Result<u64, WireError> {
    let mut number = 0;
    let mut shift = 0;
    let mut bytes = rest.iter();
    while shift < BITS {
        let Some(&byte) = bytes.next() else { return Err(WireError::Truncated) };
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            *rest = bytes.as_slice();
            // The last possible byte must not set bits beyond `BITS`.
            let fits = shift + 7 <= BITS || byte >> (BITS - shift) == 0;
            return if fits { Ok(number) } else { Err(WireError::Malformed) };
        }
        shift += 7;
    }
    Err(WireError::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;
    use proptest::prelude::*;

    fn peers() -> impl Strategy<Value = Peer> {
        ("[a-zé]{1,200}", 1..=u64::MAX).prop_map(|(name, incarnation)| {
            let name = NodeId::new(name.chars().take(80).collect::<String>()).unwrap();
            Peer::new(name, Incarnation::new(incarnation).unwrap())
        })
    }

    fn messages() -> impl Strategy<Value = DataMessage> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..300);
        let header = (".{0,20}", bytes()).prop_map(|(name, value)| (name, Bytes::from(value)));
        let id = (peers(), any::<u64>()).prop_map(|(origin, seq)| BroadcastId::new(origin, seq));
        let except = prop::option::of((peers(), any::<u64>()));
        let parts = (any::<u64>(), id, 0u64..70_000, bytes(), except, any::<bool>());
        let turn = (any::<u32>(), any::<u64>(), prop::collection::vec(any::<u8>(), 0..9));
        let turn = turn.prop_map(|(place, seq, group)| Turn { place, seq, group: Group::from(group) });
        let batch = (prop::collection::vec(any::<u32>(), 0..4), prop::collection::vec(turn, 0..3));
        let cast = (parts, prop::collection::vec(header, 0..4), batch).prop_map(
            |(parts, headers, (lengths, turns))| {
                let (hop, id, floor, group, except, at_most_once) = parts;
                let except = except.map(|(peer, number)| MemberId::new(peer, number));
                Cast {
                    hop,
                    id,
                    floor,
                    group: Group::from(group),
                    except,
                    at_most_once,
                    headers,
                    lengths,
                    turns,
                }
            },
        );
        let mark = prop::option::of(any::<u64>().prop_map(PeersMark));
        (cast, any::<u64>(), mark, any::<bool>(), any::<bool>()).prop_map(
            |(cast, hash, sent_to, targeted, route)| match route {
                true => DataMessage::Route { cast, hash: ViewHash::from_raw(hash), sent_to },
                false => DataMessage::Deliver { cast, targeted },
            },
        )
    }

    fn written(message: &DataMessage) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(message, &mut bytes);
        bytes
    }

    proptest! {
        #[test]
        fn the_encoding_matches_postcard(message in messages(), end in any::<prop::sample::Index>(), bit in 0u8..8) {
            let bytes = written(&message);
            prop_assert_eq!(&bytes, &postcard::to_allocvec(&message).unwrap());
            prop_assert_eq!(read(&bytes), Ok(message));
            // The decoders must also agree on truncated, corrupted and overlong input.
            let at = end.index(bytes.len());
            let mut corrupted = bytes.clone();
            corrupted[at] ^= 1 << bit;
            let longer = [&bytes[..], &[0]].concat();
            for hostile in [&bytes[..at], &corrupted, &longer] {
                prop_assert_eq!(read(hostile), super::super::fields(hostile), "{:02x?}", hostile);
            }
        }

        #[test]
        fn hazard_22_random_bytes_decode_as_with_postcard(mut bytes in prop::collection::vec(any::<u8>(), 0..60), kind in 0u8..3, small in any::<bool>()) {
            if let Some(first) = bytes.first_mut() { *first = kind; }
            if small { bytes.iter_mut().for_each(|byte| *byte %= 4); }
            prop_assert_eq!(read(&bytes), super::super::fields(&bytes));
        }
    }
}
