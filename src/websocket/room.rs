//! [`Room`], the description of everything that a client gets in one group.

use std::sync::Arc;

#[cfg(feature = "presence")]
use super::presence::Detail;
use super::state::Mode;
#[cfg(feature = "history")]
use crate::history::{History, Start};
use crate::types::Group;

#[cfg(feature = "presence")]
const MAX_LIST_ENTRIES: usize = 1000;

/// A group, and what a client gets there from [`enter`](super::ClientHandle::enter).
///
/// Each method adds the effect of the [`ClientHandle`](super::ClientHandle)'s method of the same name.
#[derive(Clone, Debug)]
#[must_use]
pub struct Room {
    pub(super) group: Group,
    pub(super) mode: Option<Mode>,
    #[cfg(feature = "history")]
    pub(super) follow: Option<(History, Start)>,
    /// Replaces the start of `follow`; see [`History::recover`].
    #[cfg(feature = "centrifuge")]
    pub(crate) claimed: Option<crate::history::Mark>,
    /// True if the room pauses at a gap, a reset or a new epoch.
    pub(crate) pauses: bool,
    /// The key and the metadata.
    #[cfg(feature = "presence")]
    pub(super) track: Option<(String, Vec<u8>)>,
    #[cfg(feature = "presence")]
    pub(super) watch: Option<Detail>,
}

impl Room {
    /// Describes a membership in `group` that receives nothing.
    pub fn new(group: impl Into<Group>) -> Self {
        Self {
            group: group.into(),
            mode: None,
            #[cfg(feature = "history")]
            follow: None,
            #[cfg(feature = "centrifuge")]
            claimed: None,
            pauses: false,
            #[cfg(feature = "presence")]
            track: None,
            #[cfg(feature = "presence")]
            watch: None,
        }
    }

    /// Adds the group's broadcasts.
    pub fn join(mut self) -> Self {
        self.mode = Some(Mode::All);
        self
    }

    /// Adds the latest broadcast for each value of `key_header`, in place of [`Room::join`].
    pub fn join_latest(mut self, key_header: Option<&str>) -> Self {
        self.mode = Some(Mode::Latest(key_header.map(Arc::from)));
        self
    }

    /// Adds the group's messages in `history`, from `start` on.
    #[cfg(feature = "history")]
    pub fn follow(mut self, history: &History, start: Start) -> Self {
        self.follow = Some((history.clone(), start));
        self
    }

    /// Lists the client in the group's presence under `key`.
    #[cfg(feature = "presence")]
    pub fn track(mut self, key: impl AsRef<str>, meta: impl AsRef<[u8]>) -> Self {
        self.track = Some((key.as_ref().to_owned(), meta.as_ref().to_owned()));
        self
    }

    /// Adds the group's presence list and its changes, or its count if the client's first list would have more than
    /// 1,000 entries. A room whose clients all get the list costs the square of its size.
    #[cfg(feature = "presence")]
    pub fn watch(self) -> Self {
        self.watch_up_to(MAX_LIST_ENTRIES)
    }

    /// Does the same as [`Room::watch`], with another limit. A client that has got the list keeps getting its changes,
    /// however large it grows, and one that has got the count keeps getting that.
    #[cfg(feature = "presence")]
    pub fn watch_up_to(mut self, max_entries: usize) -> Self {
        self.watch = Some(Detail::List { max_entries });
        self
    }

    /// Adds only the size of that list, in place of [`Room::watch`].
    #[cfg(feature = "presence")]
    pub fn watch_count(mut self) -> Self {
        self.watch = Some(Detail::Count);
        self
    }

    /// Adds the changes to that list alone, beginning with the client's own entry.
    #[cfg(feature = "centrifuge")]
    pub(crate) fn watch_changes(mut self) -> Self {
        self.watch = Some(Detail::Changes);
        self
    }
}
