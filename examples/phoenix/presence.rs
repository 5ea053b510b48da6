//! Presence as `presence_state` and `presence_diff` frames.

use std::collections::HashMap;
use std::future::ready;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::StreamExt;
use muster_router::presence::{Entry, EntryId, PresenceEvent, WatchOptions};
use serde_json::{Map, Value, json};

use crate::Failure;
use crate::frame::Address;
use crate::node::{Feed, Node};

/// Returns the metadata of an entry. Each version has a `phx_ref` that is new in the cluster: clients apply a diff's joins
/// before its leaves, so an update that kept the `phx_ref` would remove the user.
pub(crate) fn meta(node: &Node, mut fields: Map<String, Value>) -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let phx_ref = format!("{}/{}", node.muster.peer(), NEXT.fetch_add(1, Ordering::Relaxed));
    fields.insert("phx_ref".into(), phx_ref.into());
    Value::Object(fields).to_string()
}

/// Watches `group` for the channel at `address`.
pub(crate) async fn watch(node: &Node, group: &str, address: Address) -> Result<Feed, Failure> {
    let options = WatchOptions::default().leave_delay(node.leave_delay);
    let watcher = node.muster.presence(group).watch_with(options).await?;
    // The client's entries. The diff of an update names the version that it replaces.
    let mut shown = HashMap::<EntryId, Entry>::new();
    let mut translate = move |event| {
        let (joined, left) = match event {
            PresenceEvent::Snapshot(all) => {
                shown = all.entries.iter().map(|entry| (entry.id().clone(), entry.clone())).collect();
                return Some(address.frame("presence_state", by_key(&all.entries)));
            }
            PresenceEvent::Join { entry, .. } | PresenceEvent::Update { entry } => {
                let replaced = shown.insert(entry.id().clone(), entry.clone());
                (Some(entry), replaced)
            }
            PresenceEvent::Leave { entry, .. } => (None, shown.remove(entry.id())),
            _ => return None,
        };
        let diff = json!({ "joins": by_key(joined.as_slice()), "leaves": by_key(left.as_slice()) });
        (joined != left).then(|| address.frame("presence_diff", diff))
    };
    Ok(watcher.filter_map(move |event| ready(translate(event).map(Ok))).boxed())
}

/// Returns `{ key: { metas: [...] } }`.
fn by_key(entries: &[Entry]) -> Value {
    let mut metas = HashMap::<&str, Vec<Value>>::new();
    for entry in entries {
        metas.entry(entry.key()).or_default().extend(serde_json::from_slice::<Value>(entry.meta()));
    }
    metas.into_iter().map(|(key, metas)| (key, json!({ "metas": metas }))).collect()
}
