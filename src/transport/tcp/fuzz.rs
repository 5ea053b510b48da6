//! Fuzz targets for the parsers of the TCP transport; see [`crate::testing::fuzz`].
//!
//! Both check that the result does not depend on how the network splits the byte stream into reads.

use bytes::BytesMut;

use super::auth::{Handshake, Reject, Role, Secret, Step};
use super::preamble::Preamble;
use super::record::{self, Batch, Malformed, Record};
use crate::types::NodeId;

/// Feeds a byte stream to the handshake. The first byte chooses the role, and whether the node has a secret. Returns
/// `true` if the peer's preamble (its first message) was decoded.
pub fn tcp_preamble(input: &[u8]) -> bool {
    let Some((&mode, stream)) = input.split_first() else { return false };
    let Some((claimed, outcome)) = handshake(mode, stream, stream.len().max(1)) else { return false };
    if let Err(reject) = &outcome {
        assert!(reject.encode().len() <= super::preamble::MAX_MESSAGE, "a refusal fits into one message");
    }
    assert!(mode & 2 == 0 || outcome != Ok(true), "authenticated without the secret");
    assert_eq!(handshake(mode, stream, 1), Some((claimed, outcome)));
    claimed
}

/// Returns whether the peer's preamble was decoded, and whether the handshake completed.
fn handshake(mode: u8, stream: &[u8], read_len: usize) -> Option<(bool, Result<bool, Reject>)> {
    let role = if mode & 1 == 0 { Role::Acceptor } else { Role::Dialer };
    let secret = if mode & 2 == 0 { None } else { Secret::new("a secret that no input knows").ok() };
    let ours =
        Preamble { node: NodeId::new("a").ok()?, scope: "s".into(), advertise: "a:1".into(), instance: 1 };
    let mut end = Handshake::new(role, ours, secret.as_ref(), [1; 32]);
    let mut reads = stream.chunks(read_len);
    let mut buffer = BytesMut::new();
    let outcome = loop {
        match end.handle(&mut buffer) {
            Ok(Step::Send(_)) => {}
            Ok(Step::NeedMore) => match reads.next() {
                Some(read) => buffer.extend_from_slice(read),
                None => break Ok(false),
            },
            Ok(Step::Done { .. }) => break Ok(true),
            Err(reject) => break Err(reject),
        }
    };
    Some((end.claimed().is_some(), outcome))
}

/// Splits a byte stream into records. The known ones must survive being written and read again. Returns `true` if the
/// stream is valid and has a record of a known kind.
pub fn tcp_records(input: &[u8]) -> bool {
    let decoded = records(input, input.len().max(1));
    assert_eq!(records(input, 1), decoded);
    let Ok(mut decoded) = decoded else { return false };
    decoded.retain(|record| *record != Record::Unknown);
    let mut batch = Batch::default();
    for record in &decoded {
        match record {
            Record::Packet(packet) => batch.packet(packet.clone()),
            Record::Message(message) => batch.message(message.clone()),
            Record::Unknown => {}
        }
    }
    let mut written = Vec::new();
    while !batch.is_empty() {
        let before = written.len();
        let mut slices = Vec::new();
        batch.slices(&mut slices);
        for slice in &slices {
            written.extend_from_slice(slice);
        }
        batch.written(written.len() - before);
    }
    assert_eq!(records(&written, 7).as_ref(), Ok(&decoded));
    !decoded.is_empty()
}

/// Decodes the length-prefixed records of `stream`, as if it arrived in reads of `read_len` bytes.
fn records(stream: &[u8], read_len: usize) -> Result<Vec<Record>, Malformed> {
    const MAX_FRAME: usize = 256;
    let mut buffer = BytesMut::new();
    let mut records = Vec::new();
    for read in stream.chunks(read_len) {
        buffer.extend_from_slice(read);
        let mut whole = record::split_whole(&mut buffer, MAX_FRAME)?;
        while let Some(record) = record::decode(&mut whole)? {
            records.push(record);
        }
    }
    Ok(records)
}
