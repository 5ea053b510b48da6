//! [`Position`] and its string form.
//!
//! The string is 24 bytes in URL-safe base64: the group's tag (6), the epoch (8), the offset (8) and a
//! checksum (2), all big-endian. Clients store it, so the format must not change.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::cache::logs::Mark;

const BYTES_LEN: usize = 24;
const TEXT_LEN: usize = 32;

/// A hash of the scope, the history and the group to which a position belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Tag([u8; 6]);

impl Tag {
    pub(super) fn of(scope: &str, history: &str, group: &[u8]) -> Self {
        let parts = [scope.as_bytes(), history.as_bytes(), group];
        let hash = parts.iter().fold(0, |seed, part| xxh3_64_with_seed(part, seed));
        let [_, _, tag @ ..] = hash.to_be_bytes();
        Self(tag)
    }
}

/// The place of a message in its group. It never names two different messages.
///
/// A position displays, parses and serializes as a URL-safe string of 32 characters, and is valid on every
/// node. It is not a secret, and grants no access.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Position {
    pub(super) tag: Tag,
    pub(super) mark: Mark,
}

impl Position {
    /// Returns the number of the message in its group, counted from 1. A subscription yields consecutive
    /// offsets, except across a [`Reset`](super::Reset) or a removed message.
    pub fn offset(&self) -> u64 {
        self.mark.offset
    }

    /// Returns an identifier of the period in which one node ordered the group's messages. Epochs have no
    /// order, and a new one does not imply a loss.
    pub fn epoch(&self) -> u64 {
        self.mark.epoch
    }

    fn to_bytes(self) -> [u8; BYTES_LEN] {
        let mut bytes = [0; BYTES_LEN];
        bytes[..6].copy_from_slice(&self.tag.0);
        bytes[6..14].copy_from_slice(&self.epoch().to_be_bytes());
        bytes[14..22].copy_from_slice(&self.offset().to_be_bytes());
        let checksum = xxh3_64(&bytes[..22]) as u16;
        bytes[22..].copy_from_slice(&checksum.to_be_bytes());
        bytes
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (tag, rest) = bytes.split_first_chunk()?;
        let (epoch, rest) = rest.split_first_chunk()?;
        let offset = rest.first_chunk()?;
        let mark = Mark { epoch: u64::from_be_bytes(*epoch), offset: u64::from_be_bytes(*offset) };
        let position = Self { tag: Tag(*tag), mark };
        // Encoding it again verifies the checksum.
        if position.to_bytes() == bytes { Some(position) } else { None }
    }
}

/// The error returned when a string is not a [`Position`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed history position: {reason}")]
pub struct ParsePositionError {
    reason: String,
}

impl FromStr for Position {
    type Err = ParsePositionError;

    fn from_str(text: &str) -> Result<Self, ParsePositionError> {
        let error = |reason: &str| ParsePositionError { reason: reason.into() };
        if text.len() != TEXT_LEN {
            return Err(error(&format!("expected {TEXT_LEN} bytes, got {}", text.len())));
        }
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| error("not URL-safe base64"))?;
        Self::from_bytes(&bytes).ok_or_else(|| error("wrong checksum"))
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = [0; TEXT_LEN];
        URL_SAFE_NO_PAD.encode_slice(self.to_bytes(), &mut text).map_err(|_| fmt::Error)?;
        f.pad(str::from_utf8(&text).map_err(|_| fmt::Error)?)
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Position({:016x}:{})", self.epoch(), self.offset())
    }
}

impl Serialize for Position {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Position {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}
