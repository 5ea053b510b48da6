//! The headers of a log's messages.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::types::VecMap;

/// The memory that a decoded header takes apart from its name and value.
const HEADER_BYTES: usize = 64;

/// The names and values of one message's headers, in their order. A clone shares them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Headers(Option<Arc<Vec<(String, Bytes)>>>);

impl Headers {
    pub(crate) fn as_slice(&self) -> &[(String, Bytes)] {
        self.0.as_deref().map_or(&[], Vec::as_slice)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns what the headers add to their message in every limit on bytes. It exceeds the length of their encoding.
    pub(crate) fn bytes(&self) -> usize {
        self.as_slice().iter().map(|(name, value)| HEADER_BYTES + name.len() + value.len()).sum()
    }
}

impl From<Vec<(String, Bytes)>> for Headers {
    fn from(mut headers: Vec<(String, Bytes)>) -> Self {
        if headers.is_empty() {
            return Self(None);
        }
        headers.shrink_to_fit();
        Self(Some(Arc::new(headers)))
    }
}

impl Serialize for Headers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.as_slice().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Headers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::from)
    }
}

/// The headers of the messages in an append, a notice or a page, by index. It omits the messages that have none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct HeaderTable(VecMap<usize, Headers>);

impl HeaderTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, index: usize) -> Headers {
        self.0.get(&index).cloned().unwrap_or_default()
    }

    /// Returns the sum of [`Headers::bytes`].
    pub(crate) fn bytes(&self) -> usize {
        self.0.values().map(Headers::bytes).sum()
    }

    pub(crate) fn insert(&mut self, index: usize, headers: &Headers) {
        if !headers.is_empty() {
            self.0.insert(index, headers.clone());
        }
    }
}
