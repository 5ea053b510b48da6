//! The clients on this node that watch one room, and the frame that each gets in a batch.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Detail;
use super::roster::Roster;
use crate::types::Group;
use crate::websocket::Event;
use crate::websocket::connection::Connection;
use crate::websocket::encoder::PerFormat;
use crate::websocket::state::{Account, Encoding};

/// How a client's list or count relates to the last batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Current,
    /// It is new, or its queue had no space for a batch. It gets the whole state once there is space.
    Behind,
    /// The encoder has failed, and the client has had a gap. It gets the whole state with the next change.
    Failed,
}

struct Viewer {
    connection: Arc<Connection>,
    detail: Detail,
    standing: Standing,
}

#[derive(Default)]
pub(super) struct Audience {
    /// By the number of their guards.
    viewers: BTreeMap<u64, Viewer>,
    last_count: (usize, usize),
}

impl Audience {
    pub(super) fn add(&mut self, number: u64, connection: Arc<Connection>, detail: Detail) {
        self.viewers.insert(number, Viewer { connection, detail, standing: Standing::Behind });
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.viewers.remove(&number);
    }

    /// Sends a batch. Each frame is encoded at most once in each format. Returns `false` if no client was due one.
    pub(super) fn send_batch(&mut self, roster: &mut Roster, group: &Group) -> bool {
        let diff = roster.take_diff();
        let has_list_changed = !diff.joined.is_empty() || !diff.left.is_empty();
        let (keys, entries) = roster.count();
        let has_count_changed = std::mem::replace(&mut self.last_count, (keys, entries)) != (keys, entries);
        let mut changes = PerFormat::default();
        let mut snapshot = PerFormat::default();
        let mut count = PerFormat::default();

        let mut was_any_due = false;
        for (number, viewer) in &mut self.viewers {
            let has_changed =
                if viewer.detail == Detail::List { has_list_changed } else { has_count_changed };
            if !has_changed && viewer.standing != Standing::Behind {
                continue;
            }
            was_any_due = true;
            let needs_snapshot = viewer.detail == Detail::List && viewer.standing != Standing::Current;
            // A snapshot has an account of its own, so that a large one does not displace the changes after it.
            let account = if needs_snapshot { Account::Snapshots } else { Account::Presence };
            let fits = viewer
                .connection
                .update(|state, limits| state.fits(account, limits) && state.fits(Account::Presence, limits));
            if !fits {
                viewer.standing = Standing::Behind;
                continue;
            }
            let encoder = &viewer.connection.encoder;
            let encoding = match viewer.detail {
                Detail::List if needs_snapshot => snapshot.get_or_encode(encoder, |encoder| {
                    encoder.event(Event::Presence { group, entries: &roster.entries() })
                }),
                Detail::List => changes.get_or_encode(encoder, |encoder| {
                    encoder.event(Event::PresenceDiff { group, joined: &diff.joined, left: &diff.left })
                }),
                Detail::Count => count.get_or_encode(encoder, |encoder| {
                    encoder.event(Event::PresenceCount { group, keys, entries })
                }),
            };
            viewer.connection.update(|state, _| {
                if super::is_watching(state, group, *number) {
                    state.push_to_room(group, account, encoding);
                }
            });
            viewer.standing =
                if matches!(encoding, Encoding::Failed) { Standing::Failed } else { Standing::Current };
        }
        was_any_due
    }
}
