//! The message that crosses between regions, and its deduplication with a sliding window per origin.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use muster_router::Peer;
use serde::{Deserialize, Serialize};

use super::Broken;

/// A broadcast on its way to the other region. `origin` and `number` identify it on every path and retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hop {
    pub(crate) origin: Peer,
    pub(crate) number: u64,
    /// The origin's low watermark: its lowest unacknowledged sequence number. Lower numbers may not have
    /// *arrived* everywhere, because a receipt does not wait for messages queued on suspect links.
    pub(crate) oldest: u64,
    pub(crate) group: Bytes,
    pub(crate) payload: Bytes,
}

impl Hop {
    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_allocvec(self).unwrap_or_default().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// Maximum span of an origin's unacknowledged sequence numbers.
pub(crate) const WINDOW: u64 = 1024;

/// Size of the deduplication window, below the highest number received from an origin. It exceeds [`WINDOW`]
/// because a hop can be acknowledged while it is still queued on a suspect link.
pub(crate) const REMEMBERED: u64 = 4 * WINDOW;

/// Maximum number of tracked origins. Beyond it, the least recently active origin is evicted.
const ORIGINS: usize = 1024;

/// The hops that a node has received. A hop more than [`REMEMBERED`] below its origin's highest number counts
/// as a duplicate.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    origins: BTreeMap<Peer, Origin>,
    turn: u64,
    broken: Broken,
}

#[derive(Debug, Default)]
struct Origin {
    /// Sequence numbers below this are outside the window.
    floor: u64,
    above: BTreeSet<u64>,
    heard: u64,
}

impl Seen {
    pub(crate) fn new(broken: Broken) -> Self {
        Self { broken, ..Self::default() }
    }

    /// Records a hop, and returns `true` unless it is a duplicate.
    pub(crate) fn first(&mut self, hop: &Hop) -> bool {
        self.turn += 1;
        if self.origins.len() >= ORIGINS && !self.origins.contains_key(&hop.origin) {
            let idle = self.origins.iter().min_by_key(|(_, origin)| origin.heard);
            let idle = idle.map(|(peer, _)| peer.clone());
            idle.and_then(|idle| self.origins.remove(&idle));
        }
        let origin = self.origins.entry(hop.origin.clone()).or_default();
        origin.heard = self.turn;
        if hop.number < origin.floor || !origin.above.insert(hop.number) {
            return false;
        }
        origin.floor = origin.floor.max(hop.number.saturating_sub(REMEMBERED));
        if self.broken == Broken::TakesReceiptsForArrivals {
            origin.floor = origin.floor.max(hop.oldest);
        }
        origin.above = origin.above.split_off(&origin.floor);
        true
    }
}
