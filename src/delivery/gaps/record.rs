//! An origin's bounded record of the broadcasts that a peer may lack, and the report that carries it.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::Group;

/// The bytes that an entry costs besides its group's name. Also bounds its overhead in a [`Report`].
const ENTRY_BYTES: usize = 64;

/// The broadcasts that a peer may lack although the record does not list them. Encoded by position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Unlisted {
    /// The list is complete.
    #[default]
    None,
    /// Broadcasts that began before the current session.
    BeforeSession,
    /// Broadcasts that began at any time.
    Any,
}

/// The number of broadcasts per group.
#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    groups: BTreeMap<Group, u64>,
    bytes: usize,
    pub(super) unlisted: Unlisted,
}

impl Record {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.unlisted == Unlisted::None
    }

    /// Counts broadcasts to `group`, or marks them as unlisted if a new entry would exceed `limit` bytes.
    pub(super) fn add(&mut self, group: &Group, count: u64, limit: usize) {
        let cost = group.as_bytes().len() + ENTRY_BYTES;
        if let Some(total) = self.groups.get_mut(group) {
            *total = total.saturating_add(count);
        } else if self.bytes + cost <= limit {
            self.bytes += cost;
            self.groups.insert(group.clone(), count);
        } else {
            self.unlisted = Unlisted::Any;
        }
    }

    /// Adds all broadcasts of `other`, within `limit` bytes.
    pub(super) fn merge(&mut self, other: &Record, limit: usize) {
        self.unlisted = self.unlisted.max(other.unlisted);
        other.groups.iter().for_each(|(group, count)| self.add(group, *count, limit));
    }

    pub(super) fn to_report(&self, last: bool) -> Report {
        let groups = self.groups.iter().map(|(group, count)| (group.clone(), *count)).collect();
        Report { last, unlisted: self.unlisted, groups }
    }
}

/// The body of a request to the `Gaps` call service. The empty response confirms it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// True if the origin is shutting down, and has reported everything with this report.
    pub(super) last: bool,
    pub(super) unlisted: Unlisted,
    pub(super) groups: Vec<(Group, u64)>,
}

impl Report {
    pub(crate) fn encode(&self) -> Bytes {
        // Serializing into a `Vec` cannot fail, and an empty body would decode as a possible gap.
        postcard::to_allocvec(self).unwrap_or_default().into()
    }

    /// Decodes a report and ignores trailing bytes. A malformed report means that anything may be missing.
    pub(crate) fn decode(body: &[u8]) -> Self {
        postcard::from_bytes(body).unwrap_or(Self {
            last: false,
            unlisted: Unlisted::Any,
            groups: Vec::new(),
        })
    }
}
