//! The users online in a group, across the cluster.
//!
//! [`Muster::track`](crate::Muster::track) adds an entry, which lives as long as its [`Tracked`] guard.
//! [`Muster::presence`](crate::Muster::presence) lists, counts or watches the entries of a group.
//! [`Muster::watch_groups`](crate::Muster::watch_groups) reports the groups that fill or empty. The
//! [guide](crate::guide::presence) has the guarantees and the limits.
//!
//! ```
//! use muster_router::presence::PresenceEvent;
//! # use muster_router::{Muster, transport::memory::Network};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
//! let ada = muster.track("room:42", "ada", "typing").await?;
//!
//! let mut watcher = muster.presence("room:42").watch().await?;
//! let Some(PresenceEvent::Snapshot(online)) = watcher.recv().await else { unreachable!() };
//! assert_eq!(online.entries[0].key(), "ada");
//!
//! drop(ada);
//! assert!(matches!(watcher.recv().await, Some(PresenceEvent::Leave { last: true, .. })));
//! # Ok(())
//! # }
//! ```

mod api;
pub(crate) mod driver;
pub(crate) mod node;
mod queries;
mod types;

pub use api::{Presence, Tracked, Watcher};
pub use queries::GroupWatcher;
#[cfg(feature = "testing")]
pub(crate) use types::Record;
pub use types::{
    Count, Entry, EntryCount, EntryId, GroupEvent, MAX_KEY_LEN, MAX_LEAVE_DELAY, MAX_META_LEN, PresenceError,
    PresenceEvent, Snapshot, WatchOptions,
};
