//! The wire format of the handshake messages, and detection of foreign protocols.
//!
//! ```text
//! | 8f "MSTR" 0a | version: u8 | kind: u8 | length: u16 LE | body |        1 KiB at most in total
//!   kind 1  preamble: node, scope, advertised address, instance, nonce, authentication mode (postcard)
//!   kind 2  proof: 32 bytes, or empty if no secret is used
//!   kind 3  refused: cause: u8, reason (postcard); the same in all versions
//! ```
//!
//! Bytes after the known fields of a preamble or a refusal are ignored, so a later release can add fields. The first
//! byte is neither ASCII nor a TLS record type, so other protocols are recognized immediately.
//!
//! The input comes from unauthenticated peers. The parser never panics, and rejects an oversized message from
//! its header alone.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::auth::{RefusalCause, Reject};
use crate::types::NodeId;

/// The version of the handshake and record formats. Nodes with different versions refuse each other.
pub(crate) const TCP_VERSION: u8 = 1;
/// Maximum size of a handshake message, including its header, in bytes.
pub(crate) const MAX_MESSAGE: usize = 1024;
/// Maximum length of an advertised address (a DNS name and a port), in bytes.
pub(crate) const MAX_ADVERTISE: usize = 270;

const MAGIC: [u8; 6] = *b"\x8fMSTR\n";
const HEADER: usize = 10;
const PREAMBLE: u8 = 1;
const PROOF: u8 = 2;
const REFUSED: u8 = 3;
/// Maximum length of a refusal's reason, in bytes.
const MAX_REASON: usize = 900;

/// The identity that a node claims. It is unverified until the handshake completes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Preamble {
    pub(crate) node: NodeId,
    /// The name of the scope (the cluster) that the node belongs to, at most 255 bytes.
    pub(crate) scope: String,
    /// The address at which other nodes can dial this node, at most [`MAX_ADVERTISE`] bytes.
    pub(crate) advertise: String,
    /// A random number chosen at each start. It distinguishes a node that dialled itself from two nodes with
    /// the same name.
    pub(crate) instance: u64,
}

/// The authentication that a node uses. Both ends must use the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mode {
    pub(crate) secret: bool,
    pub(crate) tls: bool,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.secret, self.tls) {
            (false, false) => "neither TLS nor a secret",
            (true, false) => "a secret without TLS",
            (false, true) => "TLS without a secret",
            (true, true) => "TLS and a secret",
        })
    }
}

/// The body of a preamble message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreambleBody {
    pub(crate) preamble: Preamble,
    pub(crate) nonce: [u8; 32],
    pub(crate) mode: Mode,
}

/// Another protocol, recognized by its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub(crate) enum Foreign {
    #[error("HTTP")]
    Http,
    #[error("TLS, but this node does not use TLS on this port")]
    Tls,
    #[error("an unknown protocol")]
    Unknown,
}

/// The protocol of a connection, judged by its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sniffed {
    /// The bytes so far match this protocol's magic.
    Ours,
    /// More bytes are needed to decide.
    Undecided,
    Foreign(Foreign),
}

/// Classifies a connection by its first bytes. Eight bytes are always enough.
pub(crate) fn sniff(bytes: &[u8]) -> Sniffed {
    const HTTP: [&[u8]; 11] = [
        b"GET ",
        b"HEAD ",
        b"POST ",
        b"PUT ",
        b"DELETE ",
        b"CONNECT ",
        b"OPTIONS ",
        b"TRACE ",
        b"PATCH ",
        b"PRI * ",
        b"HTTP/",
    ];
    // a handshake record, or the alert with which a TLS server answers non-TLS input
    const TLS: [&[u8]; 2] = [&[0x16, 3], &[0x15, 3]];
    let begins = |whole: &[u8]| whole.iter().zip(bytes).all(|(a, b)| a == b);
    let known = |whole: &&[u8]| begins(whole) && bytes.len() >= whole.len();
    if begins(&MAGIC) {
        return if bytes.is_empty() { Sniffed::Undecided } else { Sniffed::Ours };
    }
    if HTTP.iter().any(known) {
        return Sniffed::Foreign(Foreign::Http);
    }
    if TLS.iter().any(known) {
        return Sniffed::Foreign(Foreign::Tls);
    }
    if HTTP.iter().chain(&TLS).any(|whole| begins(whole)) {
        return Sniffed::Undecided;
    }
    Sniffed::Foreign(Foreign::Unknown)
}

/// A decoded handshake message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HandshakeMessage {
    /// The decoded body and the raw message, which the proofs cover.
    Preamble(Box<PreambleBody>, Bytes),
    Proof(Bytes),
    Refused {
        cause: RefusalCause,
        reason: String,
    },
}

/// Removes one message from the front of `bytes`. Returns `None`, consuming nothing, if it is incomplete.
///
/// # Errors
/// Returns a [`Reject`] for a foreign protocol, another version or an excessive length without waiting for
/// the body, and for a malformed body once it is complete.
pub(crate) fn take(bytes: &mut BytesMut) -> Result<Option<HandshakeMessage>, Reject> {
    match sniff(bytes) {
        Sniffed::Ours => {}
        Sniffed::Undecided => return Ok(None),
        Sniffed::Foreign(what) => return Err(Reject::Foreign { what }),
    }
    let Some((&[.., version, kind, low, high], _)) = bytes.split_first_chunk::<HEADER>() else {
        return Ok(None);
    };
    let length = usize::from(u16::from_le_bytes([low, high]));
    // refusals are accepted from any version, so that an older or newer node can report its reason
    if version != TCP_VERSION && kind != REFUSED {
        return Err(Reject::Version { theirs: version, ours: TCP_VERSION });
    }
    if HEADER + length > MAX_MESSAGE {
        return Err(Reject::TooLarge { length: HEADER + length, max: MAX_MESSAGE });
    }
    if bytes.len() < HEADER + length {
        return Ok(None);
    }
    let whole = bytes.split_to(HEADER + length).freeze();
    let mut body = whole.clone();
    body.advance(HEADER);
    match kind {
        PREAMBLE => {
            decode_preamble(&body).map(|opening| Some(HandshakeMessage::Preamble(Box::new(opening), whole)))
        }
        PROOF => Ok(Some(HandshakeMessage::Proof(body))),
        REFUSED => decode_refused(&body).map(Some),
        _ => Err(Reject::Malformed { what: "a message of an unknown kind" }),
    }
}

fn decode_preamble(body: &[u8]) -> Result<PreambleBody, Reject> {
    let Ok((opening, _later)) = postcard::take_from_bytes::<PreambleBody>(body) else {
        return Err(Reject::Malformed { what: "a malformed preamble" });
    };
    if opening.preamble.advertise.len() > MAX_ADVERTISE {
        return Err(Reject::Malformed { what: "an advertised address that is too long" });
    }
    Ok(opening)
}

fn decode_refused(body: &[u8]) -> Result<HandshakeMessage, Reject> {
    let Ok(((cause, reason), _later)) = postcard::take_from_bytes::<(u8, &str)>(body) else {
        return Err(Reject::Malformed { what: "a malformed refusal" });
    };
    // the text comes from an unauthenticated peer and is logged, so prevent log injection
    let reason = reason.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    Ok(HandshakeMessage::Refused { cause: RefusalCause::from_wire(cause), reason })
}

/// Prefixes `body` with the header of a handshake message.
fn message(kind: u8, body: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(HEADER + body.len());
    bytes.put_slice(&MAGIC);
    bytes.put_u8(TCP_VERSION);
    bytes.put_u8(kind);
    bytes.put_u16_le(body.len() as u16);
    bytes.put_slice(body);
    bytes.freeze()
}

/// Encodes a preamble message.
///
/// # Errors
/// Returns [`Reject::TooLarge`] if it exceeds [`MAX_MESSAGE`]. Validated names and addresses always fit.
pub(crate) fn encode_preamble(opening: &PreambleBody) -> Result<Bytes, Reject> {
    let body = postcard::to_allocvec(opening).unwrap_or_default();
    if body.is_empty() || HEADER + body.len() > MAX_MESSAGE {
        return Err(Reject::TooLarge { length: HEADER + body.len(), max: MAX_MESSAGE });
    }
    Ok(message(PREAMBLE, &body))
}

pub(crate) fn encode_proof(proof: &[u8]) -> Bytes {
    message(PROOF, proof)
}

/// Encodes a refusal. The reason is truncated so that the message fits the size limit.
pub(crate) fn encode_refused(cause: RefusalCause, reason: &str) -> Bytes {
    let mut end = reason.len().min(MAX_REASON);
    while !reason.is_char_boundary(end) {
        end -= 1;
    }
    let reason = reason.get(..end).unwrap_or_default();
    message(REFUSED, &postcard::to_allocvec(&(cause.to_wire(), reason)).unwrap_or_default())
}

#[cfg(test)]
mod tests;
