//! Lists clients in presence, and sends a room's presence to the clients that watch it.

mod audience;
mod changes;
mod watched;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use smol_str::SmolStr;

use self::audience::Viewer;
use self::watched::WatchedRoom;
pub(super) use self::watched::WatchedRooms;
use super::ClientError;
use super::connection::{Connection, State};
use super::guards::Guards;
use super::hubs::Hub;
use super::room_budget::Charge;
use crate::presence::{MAX_KEY_LEN, MAX_META_LEN, PresenceError, Tracked};
use crate::runtime::sync::Mutex;
use crate::types::Group;

/// The memory of a viewer and of an entry, apart from names and metadata.
const VIEWER_BYTES: usize = 128;
const ENTRY_BYTES: usize = 1536;
/// The memory of a watched room with its watcher.
const WATCHED_ROOM_BYTES: usize = 2 << 10;

/// The part of a room's presence that a client gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Detail {
    /// Becomes `Count` if the viewer's first list would have more entries.
    List {
        max_entries: usize,
    },
    Count,
    /// The changes to the list, without a snapshot. A client that falls behind skips some.
    #[cfg_attr(not(feature = "centrifuge"), allow(dead_code, reason = "only that protocol needs it"))]
    Changes,
}

/// The guard of one watching client. The room holds it, and only that viewer gets the room's batches.
pub(super) struct Watching {
    number: u64,
    hub: Arc<Hub<Group, Arc<WatchedRoom>>>,
    _charge: Option<Charge>,
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.hub.request(self.number, None);
    }
}

/// A change to a client's presence entry.
pub(super) struct NewEntry(EntryChange);

enum EntryChange {
    /// An entry that is listed already. After the commit, the one that it has replaced.
    Replace(Option<Arc<OwnEntry>>),
    /// Metadata for the room's entry. It waits for the commit, because an update cannot be undone.
    Update(Arc<OwnEntry>, Vec<u8>),
}

impl NewEntry {
    pub(super) async fn prepare(
        connection: &Connection,
        group: &Group,
        key: &str,
        meta: &[u8],
    ) -> Result<Self, ClientError> {
        let existing = connection.update(|state, _| state.guards(group)?.tracked.clone());
        // `track` refuses longer ones, for their length.
        let bytes = ENTRY_BYTES
            + group.as_bytes().len()
            + 2 * key.len().min(MAX_KEY_LEN)
            + meta.len().min(MAX_META_LEN);
        if let Some(existing) =
            existing.filter(|existing| *existing.key == *key && meta.len() <= MAX_META_LEN)
        {
            if let Some(charge) = &mut *existing.charge.lock() {
                charge.grow_to(bytes)?;
            }
            return Ok(Self(EntryChange::Update(existing, meta.to_owned())));
        }
        let charge = Mutex::new(Charge::for_call(connection, bytes)?);
        let tracked = connection.layer.muster.track(group.clone(), key, meta).await?;
        let number = tracked.id().number;
        let entry = OwnEntry { key: key.into(), number, tracked: Mutex::new(Some(tracked)), charge };
        Ok(Self(EntryChange::Replace(Some(Arc::new(entry)))))
    }

    pub(super) fn commit(&mut self, guards: &mut Guards) {
        if let EntryChange::Replace(entry) = &mut self.0 {
            std::mem::swap(&mut guards.tracked, entry);
        }
    }

    pub(super) fn finish(self) -> Result<(), PresenceError> {
        match &self.0 {
            EntryChange::Replace(_) => Ok(()),
            EntryChange::Update(entry, meta) => entry.update(meta),
        }
    }
}

impl Drop for NewEntry {
    fn drop(&mut self) {
        if let EntryChange::Replace(Some(unused)) = &self.0 {
            unused.leave_now();
        }
    }
}

/// A client's presence entry. It is shared, so that it can be updated outside the client's lock.
pub(super) struct OwnEntry {
    key: SmolStr,
    number: u64,
    tracked: Mutex<Option<Tracked>>,
    /// For the largest metadata that the entry has had.
    charge: Mutex<Option<Charge>>,
}

impl OwnEntry {
    fn update(&self, meta: &[u8]) -> Result<(), PresenceError> {
        self.tracked.lock().as_ref().map_or(Ok(()), |tracked| tracked.update(meta))
    }

    /// Removes the entry, and makes watchers skip their leave delay.
    pub(super) fn leave_now(&self) {
        let tracked = self.tracked.lock().take();
        if let Some(tracked) = tracked {
            tracked.leave_now();
        }
    }
}

/// A viewer whose room has its watcher, and that joins the audience when it is committed.
pub(super) struct NewViewer {
    /// After the commit, the guard that it has replaced.
    guard: Option<Box<Watching>>,
    detail: Detail,
}

impl NewViewer {
    pub(super) async fn prepare(
        connection: &Connection,
        group: &Group,
        detail: Detail,
    ) -> Result<Self, ClientError> {
        static NUMBERS: AtomicU64 = AtomicU64::new(0);
        let layer = &connection.layer;
        let charge = Charge::for_call(connection, VIEWER_BYTES)?;
        let hub = WatchedRooms::get_or_watch(layer, group).await?;
        if charge.is_some() {
            hub.charge_once(&layer.room_budget, WATCHED_ROOM_BYTES)?;
        }
        let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
        Ok(Self { guard: Some(Box::new(Watching { number, hub, _charge: charge })), detail })
    }

    /// Runs under the client's lock, so that the guard's drop cannot come first.
    pub(super) fn commit(&mut self, guards: &mut Guards, connection: &Arc<Connection>) {
        if let Some(guard) = &self.guard {
            let own_entry = guards.tracked.as_ref().map(|entry| entry.number);
            guard.hub.request(guard.number, Some(Viewer::new(connection.clone(), self.detail, own_entry)));
        }
        std::mem::swap(&mut guards.watching, &mut self.guard);
    }
}

fn is_watching(state: &State, group: &Group, number: u64) -> bool {
    state.guards(group).and_then(|guards| guards.watching.as_ref()).is_some_and(|own| own.number == number)
}
