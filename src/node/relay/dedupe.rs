//! The receiver's record of each origin's broadcasts, by which it drops duplicate and late ones.
//!
//! A [`DedupeWindow`] detects duplicates. The `order` module explains why a late broadcast may be dropped.

use std::collections::BTreeMap;

use crate::config::MAX_DEDUPE_WINDOW;
use crate::node::Time;
use crate::node::message::Cast;
use crate::node::rules::{Mutation, Rules};
use crate::node::settings::Settings;
use crate::types::{Incarnation, Peer};

use super::Places;
use super::dedupe_window::{DedupeWindow, SeqStatus};
use super::links::Links;
use super::order::Latest;

/// Maximum number of deduplication windows. The least recently used one is evicted, after which duplicates of
/// that origin's open broadcasts go undetected.
const MAX_WINDOWS: usize = 65_536;
/// How long the unused window of a disconnected origin is kept while that origin may return. It then resends its open
/// broadcasts, and one slow holder can keep those open for much longer than a frame stays in flight.
pub(super) const RETURN_TTL: Time = Time::from_secs(3600);

/// The broadcasts that this node has received from one origin, on all links.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Origin {
    window: DedupeWindow,
    latest: Latest,
    /// The highest number that was dropped for being late. The window lists it as seen, although no member has received
    /// it.
    last_dropped: u64,
    /// True once a later incarnation has connected. Only the frames in flight can then bring duplicates.
    is_superseded: bool,
}

/// Broadcasts of one origin that this node has passed on to its members, as of some moment. It may omit some that were
/// passed on, but contains none that was not.
#[derive(Clone, Debug)]
pub(crate) struct DeliveredSet {
    window: DedupeWindow,
    last_dropped: u64,
}

impl DeliveredSet {
    pub(crate) fn contains(&self, seq: u64) -> bool {
        seq > self.last_dropped && self.window.contains(seq)
    }
}

/// Returns the highest number among the `late` broadcasts of a frame that have not arrived before, or 0.
#[cold]
fn last_unseen(metadata: &Cast, late: Places, window: &DedupeWindow) -> u64 {
    let late = metadata.items().enumerate().filter(|(place, _)| late.contains(*place));
    late.map(|(_, (seq, _))| seq).filter(|seq| !window.contains(*seq)).max().unwrap_or(0)
}

/// The broadcasts of a frame that must not be delivered.
pub(super) struct Duplicates {
    pub(super) places: Places,
    /// The number of them that are too far above the origin's low watermark, which violates the protocol.
    pub(super) out_of_range: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Deduplicator {
    origins: BTreeMap<Peer, Origin>,
    /// How long the window of a superseded origin is kept after its last use.
    tombstone_ttl: Time,
    hash_seed: u64,
}

impl Deduplicator {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            origins: BTreeMap::new(),
            tombstone_ttl: settings.tombstone_ttl,
            hash_seed: settings.hash_seed,
        }
    }

    /// Returns the number of entries in each origin's window.
    pub(super) fn window_lengths(&self) -> impl Iterator<Item = usize> {
        self.origins.values().map(|origin| origin.window.len())
    }

    /// Returns a snapshot of the broadcasts of `origin` that this node has passed on, so that the driver does not
    /// report them as missed. `None` if there is no record for `origin`.
    pub(super) fn delivered_from(&self, origin: &Peer, rules: Rules) -> Option<DeliveredSet> {
        let state = self.origins.get(origin)?;
        let last_dropped = if rules.breaks(Mutation::DroppedDiscounted) { 0 } else { state.last_dropped };
        Some(DeliveredSet { window: state.window.clone(), last_dropped })
    }

    /// Records the broadcasts of a frame, and returns those that are duplicates or late.
    ///
    /// `drops_late` is true if the origin is connected, so that the members are not owed a late broadcast.
    #[inline(always)]
    pub(super) fn record(&mut self, metadata: &Cast, drops_late: bool, now: Time) -> Duplicates {
        let origin = &metadata.id.origin;
        let Origin { window, latest, last_dropped, .. } = match self.origins.get_mut(origin) {
            Some(state) => state,
            None => self.new_origin(origin, now),
        };
        latest.enforce_if(drops_late);
        let mut duplicates = latest.check(metadata);
        if !duplicates.is_empty() {
            *last_dropped = last_unseen(metadata, duplicates, window).max(*last_dropped);
        }
        let mut out_of_range = 0;
        for (place, (seq, _)) in metadata.items().enumerate() {
            let status = window.note(seq, metadata.floor, MAX_DEDUPE_WINDOW, now);
            out_of_range += u64::from(status == SeqStatus::OutOfRange);
            if status != SeqStatus::New {
                duplicates.insert(place);
            }
        }
        Duplicates { places: duplicates, out_of_range }
    }

    /// Adds the record for `origin`, and evicts the least recently used one if the table is full.
    fn new_origin(&mut self, origin: &Peer, now: Time) -> &mut Origin {
        if self.origins.len() >= MAX_WINDOWS {
            let oldest = self.origins.iter().min_by_key(|(_, state)| state.window.last_used());
            if let Some(oldest) = oldest.map(|(peer, _)| peer.clone()) {
                self.origins.remove(&oldest);
            }
        }
        let new = || Origin {
            window: DedupeWindow::new(now),
            latest: Latest::new(self.hash_seed),
            last_dropped: 0,
            is_superseded: false,
        };
        self.origins.entry(origin.clone()).or_insert_with(new)
    }

    /// Marks the earlier incarnations of `peer` as superseded.
    pub(super) fn handle_peer_up(&mut self, peer: &Peer) {
        let first = Peer::new(peer.node.clone(), Incarnation::MIN);
        for (_, earlier) in self.origins.range_mut(&first..peer) {
            earlier.is_superseded = true;
        }
    }

    /// Restarts the expiry of the window for `peer`. Duplicates of its broadcasts can still be on their way through a
    /// router, however long it has been silent.
    pub(super) fn handle_peer_down(&mut self, peer: &Peer, now: impl FnOnce() -> Time) {
        if let Some(origin) = self.origins.get_mut(peer) {
            origin.window.touch(now());
        }
    }

    /// Forgets the origins that have no link, and whose windows have not been used for too long.
    pub(super) fn expire(&mut self, links: &Links, now: Time) {
        self.origins.retain(|origin, state| {
            let ttl =
                if state.is_superseded { self.tombstone_ttl } else { self.tombstone_ttl.max(RETURN_TTL) };
            links.get(origin).is_some() || state.window.last_used().saturating_add(ttl) > now
        });
    }

    /// Frees the memory of past bursts.
    pub(super) fn shrink(&mut self) {
        for Origin { window, latest, .. } in self.origins.values_mut() {
            window.shrink();
            latest.expire(window.low_watermark());
            latest.shrink();
        }
    }
}
