//! The notice of [`OnGap::Reconnect`](crate::OnGap::Reconnect), and the disconnect that follows it.
//!
//! A client reconnects by itself only after its transport has failed, and socketioxide does not let an adapter close
//! one. So the notice is a packet that `socket.io-client` cannot parse. That client then stops reading the transport,
//! and connects again. Two kinds of client need the disconnect as well:
//!
//! * `socket.io-client` 4.7 leaves the old transport open, so its sockets would stay in their rooms.
//! * `python-socketio` ignores the notice, so it would not learn of the gap.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use socketioxide_core::packet::Packet;
use socketioxide_core::{Sid, Str, Value};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::cluster::Shared;
use crate::unpoisoned;

/// The time for which a disconnect waits for others, because each batch visits all namespaces.
const BATCH_WINDOW: Duration = Duration::from_millis(100);

/// An acknowledgement id that no client reaches by counting.
const UNUSED_ID: i32 = i32::MAX;

/// Returns the notice, for a server whose parser is MessagePack if `is_binary`.
///
/// Its payload is a string, where the protocol has an array. It is an acknowledgement, because a client that does not
/// check payloads drops one with an unknown id, but would pass an event to the application.
pub(crate) fn notice(namespace: Str, is_binary: bool) -> Packet {
    let payload = match is_binary {
        true => Value::Bytes(b"\xa3gap"[..].into()),
        false => Value::Str(r#""gap""#.into(), None),
    };
    Packet::ack(namespace, payload, UNUSED_ID.into())
}

/// The transports that have been sent the notice. The sockets of one transport have the same id in all namespaces.
pub(crate) struct Evictions {
    shared: Weak<Shared>,
    runtime: Handle,
    /// A task is waiting to take this batch while it is not empty.
    batch: Mutex<HashSet<Sid>>,
}

impl Evictions {
    pub(crate) fn new(shared: Weak<Shared>, runtime: Handle) -> Self {
        Self { shared, runtime, batch: Mutex::default() }
    }

    /// Disconnects a transport's sockets soon. The notice must be in its buffer: a client that receives the disconnect
    /// first does not reconnect.
    pub(crate) fn schedule(self: &Arc<Self>, sid: Sid) {
        let mut batch = unpoisoned(self.batch.lock());
        let is_first = batch.is_empty();
        batch.insert(sid);
        drop(batch);
        if is_first {
            self.runtime.spawn(self.clone().evict_batch());
        }
    }

    async fn evict_batch(self: Arc<Self>) {
        sleep(BATCH_WINDOW).await;
        let batch = std::mem::take(&mut *unpoisoned(self.batch.lock()));
        let Some(shared) = self.shared.upgrade() else { return };
        // The client has given up every namespace of the transport, also those without a gap.
        for clients in shared.all_namespaces() {
            clients.evict(&batch);
            clients.share_thread().await;
        }
    }
}
