//! The bytes that each kind of traffic has in a client's queue.

use std::collections::BTreeMap;

use super::rooms::RoomId;

/// A kind of traffic, and what happens to it at its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Account {
    /// Broadcasts are dropped, with a gap.
    Broadcasts,
    /// So are the values of new keys, in a group that was joined for its latest values. Each group has its own limit.
    Latest,
    /// A follower is paused, and catches up from the history.
    #[cfg_attr(not(feature = "history"), allow(dead_code, reason = "it needs that feature"))]
    History,
    /// Changes of presence are dropped, and a snapshot follows.
    #[cfg_attr(not(feature = "presence"), allow(dead_code, reason = "it needs that feature"))]
    Presence,
    /// A snapshot of presence waits.
    #[cfg_attr(not(feature = "presence"), allow(dead_code, reason = "it needs that feature"))]
    Snapshots,
    /// The handler's `send` waits.
    Sends,
    /// Removals and errors cannot wait, so the client is closed.
    Notices,
    /// Gaps have no limit. Each follows a message, or is its group's only entry.
    Gaps,
}

const ACCOUNTS: usize = Account::Gaps as usize + 1;

#[derive(Debug, Default)]
pub(super) struct Balances {
    by_account: [usize; ACCOUNTS],
    /// Divides [`Account::Latest`] among its rooms.
    latest: BTreeMap<RoomId, usize>,
}

impl Balances {
    pub(super) fn of(&self, account: Account) -> usize {
        self.by_account[account as usize]
    }

    /// Returns the bytes that count against the limit of a frame for `room`.
    pub(super) fn for_room(&self, room: RoomId, account: Account) -> usize {
        if account == Account::Latest {
            self.latest.get(&room).copied().unwrap_or(0)
        } else {
            self.of(account)
        }
    }

    pub(super) fn total(&self) -> usize {
        self.by_account.iter().sum()
    }

    pub(super) fn add(&mut self, room: RoomId, account: Account, bytes: usize) {
        self.by_account[account as usize] += bytes;
        if account == Account::Latest {
            *self.latest.entry(room).or_default() += bytes;
        }
    }

    pub(super) fn subtract(&mut self, room: RoomId, account: Account, bytes: usize) {
        self.by_account[account as usize] -= bytes;
        if account == Account::Latest
            && let Some(before) = self.latest.remove(&room).filter(|before| *before > bytes)
        {
            self.latest.insert(room, before - bytes);
        }
    }
}
