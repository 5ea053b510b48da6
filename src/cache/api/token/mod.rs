//! [`SessionToken`], the serialized form of a session.
//!
//! A token is one format byte followed by a postcard-encoded [`Body`]; its text form is unpadded URL-safe
//! base64. Clients keep tokens across server upgrades, so the format must stay readable. Tokens are untrusted
//! input: decoding checks the size limits and the order that a session relies on.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use base64::{DecodeError, Engine};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::session::WriteVersions;
use crate::cache::{CacheError, Epoch, PartitionId, Version};
use crate::types::{Peer, VecMap};

/// The format version, written as the first byte. No other version is accepted.
const FORMAT_VERSION: u8 = 1;
/// Maximum size of a token before base64 encoding.
const MAX_BYTES: usize = 1 << 20;
/// Maximum number of partitions in a cache.
const MAX_PARTITIONS: usize = 65_536;

/// The versions of a [`Session`](super::Session)'s last writes, in a form that fits a cookie or a header.
///
/// The text form ([`fmt::Display`], [`FromStr`] and serde) contains only ASCII letters, digits, `-` and `_`.
/// Parsing never panics and allocates at most a small multiple of the input's length.
/// [`Cache::session_from`](super::Cache::session_from) checks that a token belongs to a given cache.
///
/// # Security
/// Tokens are not signed. A client that edits its token changes which writes its own reads wait for, and a
/// token that names a nonexistent write can make each read wait for its full timeout. Accept tokens only from
/// clients that you allow to read without a rate limit.
///
/// # Examples
/// ```
/// use muster_router::cache::SessionToken;
/// assert!("no token".parse::<SessionToken>().is_err());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionToken {
    cache: String,
    versions: BTreeMap<PartitionId, Vec<Version>>,
}

/// The encoded token after the format byte.
///
/// Epoch counters start from the clock and are large, so they are delta-encoded: `peers` lists each primary
/// once with its lowest counter, and each write stores an index into `peers` and the offset from that
/// counter.
#[derive(Serialize, Deserialize)]
struct Body {
    cache: String,
    peers: Vec<(Peer, u64)>,
    writes: Vec<Write>,
}

#[derive(Serialize, Deserialize)]
struct Write {
    partition: PartitionId,
    /// The epoch's counter, as an offset from the lowest counter of its primary.
    above: u64,
    /// The index of the epoch's primary in `Body::peers`.
    primary: u32,
    seq: u64,
}

fn invalid_token(reason: &str) -> CacheError {
    CacheError::Token { reason: reason.into() }
}

impl SessionToken {
    pub(super) fn new(cache: &str, versions: BTreeMap<PartitionId, Vec<Version>>) -> Self {
        Self { cache: cache.into(), versions }
    }

    /// Returns the name of the cache that the token belongs to.
    pub fn cache(&self) -> &str {
        &self.cache
    }

    /// Returns the session's last writes to each partition: one version per epoch, in ascending order.
    pub fn versions(&self) -> &BTreeMap<PartitionId, Vec<Version>> {
        &self.versions
    }

    /// Encodes the token as bytes, which is more compact than the text form.
    pub fn encode(&self) -> Vec<u8> {
        let mut lowest: VecMap<&Peer, u64> = VecMap::new();
        for Version { epoch, .. } in self.versions.values().flatten() {
            let counter = lowest.entry(&epoch.primary).or_insert(epoch.counter);
            *counter = epoch.counter.min(*counter);
        }
        let peers: Vec<(Peer, u64)> =
            lowest.into_iter().map(|(peer, counter)| (peer.clone(), counter)).collect();
        let mut writes = Vec::new();
        for (partition, versions) in &self.versions {
            for version in versions {
                let Epoch { primary, counter } = &version.epoch;
                let place = peers.binary_search_by(|(peer, _)| peer.cmp(primary)).unwrap_or_default();
                let above = counter - peers.get(place).map_or(0, |(_, lowest)| *lowest);
                writes.push(Write { partition: *partition, above, primary: place as u32, seq: version.seq });
            }
        }
        let body = Body { cache: self.cache.clone(), peers, writes };
        // Encoding strings and integers into a `Vec` cannot fail.
        postcard::to_extend(&body, vec![FORMAT_VERSION]).unwrap_or_default()
    }

    /// Decodes a token from the output of [`SessionToken::encode`].
    ///
    /// # Errors
    /// Returns [`CacheError::Token`] if `bytes` is not a valid token.
    pub fn decode(bytes: &[u8]) -> Result<Self, CacheError> {
        if bytes.len() > MAX_BYTES {
            return Err(invalid_token("it is too long"));
        }
        let body = match bytes.split_first() {
            Some((&FORMAT_VERSION, body)) => body,
            Some((format, _)) => {
                return Err(CacheError::Token {
                    reason: format!("it has the unknown format version {format}"),
                });
            }
            None => return Err(invalid_token("it is empty")),
        };
        let Ok((Body { cache, peers, writes }, [])) = postcard::take_from_bytes::<Body>(body) else {
            return Err(invalid_token("it is malformed"));
        };
        if cache.is_empty() || cache.len() > 255 || writes.len() > MAX_PARTITIONS * WriteVersions::MAX_EPOCHS
        {
            return Err(invalid_token("it is malformed"));
        }
        let mut versions: BTreeMap<PartitionId, Vec<Version>> = BTreeMap::new();
        for Write { partition, above, primary, seq } in writes {
            let (primary, lowest) = peers
                .get(primary as usize)
                .ok_or_else(|| invalid_token("a write refers to an unlisted node"))?;
            let counter = lowest.checked_add(above).ok_or_else(|| invalid_token("it is malformed"))?;
            let version = Version::new(Epoch::new(counter, primary.clone()), seq);
            let is_ascending = versions.last_key_value().is_none_or(|(last, earlier)| {
                let is_later_epoch = earlier.last().is_none_or(|previous| previous.epoch < version.epoch);
                let extends_last =
                    *last == partition && is_later_epoch && earlier.len() < WriteVersions::MAX_EPOCHS;
                *last < partition || extends_last
            });
            if !is_ascending {
                return Err(invalid_token("its partitions or epochs are not in ascending order"));
            }
            versions.entry(partition).or_default().push(version);
        }
        Ok(Self { cache, versions })
    }
}

/// Formats the token as unpadded URL-safe base64.
impl fmt::Display for SessionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(self.encode()))
    }
}

impl FromStr for SessionToken {
    type Err = CacheError;

    fn from_str(text: &str) -> Result<Self, CacheError> {
        if text.len() > MAX_BYTES.div_ceil(3) * 4 {
            return Err(invalid_token("it is too long"));
        }
        // The engine rejects padding and non-zero trailing bits, so each byte string has one text form.
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|error| {
            invalid_token(match error {
                DecodeError::InvalidByte(..) | DecodeError::InvalidPadding => {
                    "it contains an invalid character"
                }
                DecodeError::InvalidLength(_) => "it is truncated",
                DecodeError::InvalidLastSymbol(..) => "it is malformed",
            })
        })?;
        Self::decode(&bytes)
    }
}

impl Serialize for SessionToken {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for SessionToken {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests;
