//! Presence as `presence_state` and `presence_diff` frames.

use std::collections::HashMap;
use std::future::ready;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::StreamExt;
use muster_router::presence::{PresenceEvent, WatchOptions};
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
    let translate = move |event| {
        let (key, joined, left) = match &event {
            PresenceEvent::Snapshot(all) => {
                let state = by_key(all.entries.iter().map(|entry| (entry.key(), entry.meta())));
                return Some(address.frame("presence_state", state));
            }
            PresenceEvent::Join { entry, .. } | PresenceEvent::Update { entry } => {
                (entry.key(), Some(entry.meta()), entry.previous_meta())
            }
            PresenceEvent::Leave { entry, .. } => (entry.key(), None, Some(entry.meta())),
            _ => return None,
        };
        let [joins, leaves] = [joined, left].map(|meta| by_key(meta.map(|meta| (key, meta))));
        Some(address.frame("presence_diff", json!({ "joins": joins, "leaves": leaves })))
    };
    Ok(watcher.filter_map(move |event| ready(translate(event).map(Ok))).boxed())
}

/// Returns `{ key: { metas: [...] } }`.
fn by_key<'a>(entries: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Value {
    let mut metas = HashMap::<&str, Vec<Value>>::new();
    for (key, meta) in entries {
        metas.entry(key).or_default().extend(serde_json::from_slice::<Value>(meta));
    }
    metas.into_iter().map(|(key, metas)| (key, json!({ "metas": metas }))).collect()
}
