//! The application: rooms that count their visits, each on one node at a time.

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_router::Muster;
use muster_router::owners::{Acquired, Call, Inherited, Service, Serving};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const SERVICE: &str = "rooms";
const TIMEOUT: Duration = Duration::from_secs(15);

/// A node's metrics.
#[derive(Default)]
pub(crate) struct Metrics {
    /// The partitions that it owns now.
    pub(crate) owned: AtomicU64,
    /// The partitions that it has acquired without all of their state.
    pub(crate) lost: AtomicU64,
}

struct Rooms(Arc<Metrics>);

/// The rooms of one partition.
pub(crate) struct Partition {
    /// The fencing token. An application with a database would send it with each write, so that the database can refuse
    /// a former owner.
    token: u64,
    visits: HashMap<String, u64>,
}

impl Service for Rooms {
    type Partition = Partition;

    async fn acquire(&self, acquired: Acquired) -> Partition {
        if matches!(acquired.state, Inherited::Lost | Inherited::Partial(_)) {
            // The place to reload from a database, or to tell the users.
            self.0.lost.fetch_add(1, Ordering::Relaxed);
        }
        self.0.owned.fetch_add(1, Ordering::Relaxed);
        let visits = acquired.state.bytes().and_then(|bytes| serde_json::from_slice(bytes).ok());
        Partition { token: acquired.token, visits: visits.unwrap_or_default() }
    }

    // The calls of a partition run one at a time, so its state needs no lock.
    async fn handle(&self, partition: &mut Partition, call: Call) -> Bytes {
        let visits = partition.visits.entry(call.key.as_str().unwrap_or_default().into()).or_default();
        *visits += 1;
        serde_json::to_vec(&(*visits, partition.token)).unwrap_or_default().into()
    }

    async fn release(&self, partition: Partition) -> Bytes {
        self.0.owned.fetch_sub(1, Ordering::Relaxed);
        serde_json::to_vec(&partition.visits).unwrap_or_default().into()
    }
}

/// Serves this node's share of the rooms, until the node drains or the guard is dropped.
pub(crate) fn serve(muster: &Muster, metrics: Arc<Metrics>) -> Result<Serving> {
    Ok(muster.serve_partitions(SERVICE, Rooms(metrics))?)
}

/// Visits a room from any node. Returns the room's count and its owner's fencing token.
pub(crate) async fn visit(muster: &Muster, room: &str) -> Result<(u64, u64)> {
    Ok(serde_json::from_slice(&muster.call_owner(SERVICE, room, "", TIMEOUT).await?)?)
}
