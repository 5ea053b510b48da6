//! A client's own presence in one topic.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};

use muster_router::Muster;
use muster_router::presence::Tracked;
use serde_json::Value;
use tokio::time::Instant;

use super::super::wire::{Failure, Fields};

/// A client's presence entry. It outlives a join, because clients track once and do not repeat that when the server
/// makes them rejoin.
///
/// Dropping it removes the client from presence, with the leave delay.
pub(crate) struct Entry {
    group: String,
    key: String,
    /// The fields that the client has tracked, or `None` if it is not online by its own choice.
    fields: Option<Fields>,
    tracked: Option<Tracked>,
    /// Set between a channel that has ended and the rejoin that should follow it.
    suspended_until: Option<Instant>,
}

impl Entry {
    /// Returns an entry that goes online with `fields` at [`Entry::resume`].
    pub(crate) fn new(group: String, key: String, fields: Option<Fields>) -> Self {
        Self { group, key, fields, tracked: None, suspended_until: None }
    }

    /// True if a join with this group and key continues the entry.
    pub(crate) fn continues_in(&self, group: &str, key: &str) -> bool {
        let is_current = self.suspended_until.is_none_or(|until| Instant::now() < until);
        is_current && self.group == group && self.key == key
    }

    pub(crate) async fn track(&mut self, muster: &Muster, fields: Fields) -> Result<(), Failure> {
        let meta = meta(muster, fields.clone());
        match &self.tracked {
            Some(tracked) => tracked.update(meta)?,
            None => self.tracked = Some(muster.track(self.group.as_str(), &self.key, meta).await?),
        }
        self.fields = Some(fields);
        Ok(())
    }

    /// Removes the client from presence without the leave delay.
    pub(crate) fn untrack(&mut self) {
        self.fields = None;
        if let Some(tracked) = self.tracked.take() {
            tracked.leave_now();
        }
    }

    /// Removes the client from presence with the leave delay, and keeps its fields for a join before `until`.
    pub(crate) fn suspend(&mut self, until: Instant) {
        self.tracked = None;
        self.suspended_until = Some(until);
    }

    /// Puts a new or suspended entry online, if it has fields. An entry that is online stays as it is.
    pub(crate) async fn resume(&mut self, muster: &Muster) -> Result<(), Failure> {
        self.suspended_until = None;
        match (&self.fields, &self.tracked) {
            (Some(fields), None) => self.track(muster, fields.clone()).await,
            _ => Ok(()),
        }
    }
}

/// Returns the metadata of an entry. Each version has a `phx_ref` that is new in the cluster: clients apply a diff's joins
/// before its leaves, so an update that kept the `phx_ref` would remove the user.
fn meta(muster: &Muster, mut fields: Fields) -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    // Hashed, because clients must not learn the node's name.
    let node = RandomState::new().hash_one(muster.peer());
    let phx_ref = format!("{node:016x}/{}", NEXT.fetch_add(1, Ordering::Relaxed));
    fields.insert("phx_ref".into(), phx_ref.into());
    Value::Object(fields).to_string()
}
