//! The presence of a group as a room's clients know it.

use std::collections::BTreeMap;

use bytes::Bytes;
use muster_router::presence::{Entry, EntryId, PresenceEvent};
use serde_json::json;
use serde_json::value::RawValue;

/// The sort key of an entry. The order keeps the entries of a key together.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    /// The presence key, encoded as a JSON string.
    key: String,
    id: EntryId,
}

/// The metadata of entries, as JSON objects.
type Metas = BTreeMap<Slot, String>;

#[derive(Default)]
pub(super) struct Roster {
    metas: Metas,
    /// The encoded `metas`, if a client has needed them since the last change.
    state: Option<Bytes>,
}

impl Roster {
    /// Returns the payload of `presence_state`.
    pub(super) fn state(&mut self) -> Bytes {
        self.state.get_or_insert_with(|| encode(&self.metas).into()).clone()
    }

    /// Applies a batch of events. Returns the payload of one `presence_diff` for them all, unless they change nothing.
    pub(super) fn apply(&mut self, events: impl IntoIterator<Item = PresenceEvent>) -> Option<Bytes> {
        let mut joins = Metas::new();
        let mut leaves = Metas::new();
        for (slot, new) in self.outcome(events) {
            if self.metas.get(&slot) == new.as_ref() {
                continue;
            }
            if let Some(old) = self.metas.remove(&slot) {
                leaves.insert(slot.clone(), old);
            }
            if let Some(new) = new {
                self.metas.insert(slot.clone(), new.clone());
                joins.insert(slot, new);
            }
        }
        if joins.is_empty() && leaves.is_empty() {
            return None;
        }
        self.state = None;
        Some(format!(r#"{{"joins":{},"leaves":{}}}"#, encode(&joins), encode(&leaves)).into())
    }

    /// Returns the last metadata of each entry that the events touch, or `None` for an entry that has left.
    fn outcome(&self, events: impl IntoIterator<Item = PresenceEvent>) -> BTreeMap<Slot, Option<String>> {
        let mut outcome = BTreeMap::new();
        for event in events {
            match event {
                // A snapshot becomes a diff too, because the Swift and Kotlin clients report no leaves for a new state.
                PresenceEvent::Snapshot(snapshot) => {
                    outcome = self.metas.keys().map(|slot| (slot.clone(), None)).collect();
                    for entry in &snapshot.entries {
                        outcome.insert(slot(entry), meta(entry));
                    }
                }
                PresenceEvent::Join { entry, .. } | PresenceEvent::Update { entry } => {
                    outcome.insert(slot(&entry), meta(&entry));
                }
                PresenceEvent::Leave { entry, .. } => {
                    outcome.insert(slot(&entry), None);
                }
                _ => {}
            }
        }
        outcome
    }
}

fn slot(entry: &Entry) -> Slot {
    Slot { key: json!(entry.key()).to_string(), id: entry.id().clone() }
}

/// Returns `None` unless the metadata is a JSON object. Other code in the cluster may track anything in the group.
fn meta(entry: &Entry) -> Option<String> {
    let json = serde_json::from_slice::<&RawValue>(entry.meta()).ok()?.get();
    if json.starts_with('{') { Some(json.to_owned()) } else { None }
}

/// Returns `{ key: { metas: [...] } }`.
fn encode(metas: &Metas) -> String {
    let mut json = String::from("{");
    let mut entries = metas.iter().peekable();
    while let Some((slot, meta)) = entries.next() {
        json.push_str(&slot.key);
        json.push_str(r#":{"metas":["#);
        json.push_str(meta);
        while let Some((_, meta)) = entries.next_if(|(next, _)| next.key == slot.key) {
            json.push(',');
            json.push_str(meta);
        }
        json.push_str(if entries.peek().is_some() { "]}," } else { "]}" });
    }
    json.push('}');
    json
}
