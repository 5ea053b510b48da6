//! A scope's counters.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;

use super::waits::Waits;
use crate::delivery::GapCause;
use crate::runtime::panics::{Panicked, catch};
use crate::runtime::sync::{Stripes, stripe};

/// A monotonic counter.
#[derive(Debug, Default)]
pub(crate) struct Count(AtomicU64);

impl Count {
    pub(crate) fn add(&self, by: u64) {
        // Callers often add zero, which needs no atomic write.
        if by != 0 {
            self.0.fetch_add(by, Ordering::Relaxed);
        }
    }

    /// Adds one and returns the new value.
    pub(crate) fn increment(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A [`Count`] that many threads add to, for every broadcast or frame.
#[derive(Debug, Default)]
pub(crate) struct HotCount(Stripes<Count>);

impl HotCount {
    #[inline]
    pub(crate) fn add(&self, by: u64) {
        if by != 0 {
            self.0.get(stripe()).add(by);
        }
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.iter().map(Count::get).sum()
    }
}

macro_rules! counters {
    (@type) => { Count };
    (@type $type:ty) => { $type };
    ($($(#[doc = $doc:literal])+ $name:ident $(: $type:ty)?),* $(,)?) => {
        #[derive(Debug, Default)]
        pub(crate) struct Stats {
            $(pub(crate) $name: counters!(@type $($type)?),)*
            pub(crate) waits: Waits,
        }

        /// A scope's monotonic counters on this node since it started.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
        #[non_exhaustive]
        pub struct Counters {
            $($(#[doc = $doc])+ pub $name: u64,)*
        }

        impl Stats {
            pub(super) fn read(&self) -> Counters {
                Counters { $($name: self.$name.get(),)* }
            }
        }
    };
}

counters! {
    /// Broadcasts started on this node.
    broadcasts: HotCount,
    /// The subset of `broadcasts` whose target nodes were known to this node or to the router.
    targeted,
    /// The subset of `broadcasts` that were flooded to all connected nodes.
    flooded,
    /// Broadcasts rejected because a queue was full.
    busy,
    /// Queued broadcasts that had not started when the scope stopped.
    broadcasts_discarded,
    /// Messages accepted by local members.
    delivered: HotCount,
    /// Messages dropped because a local member or the delivery queue had no capacity, once per member.
    dropped,
    /// Members removed because their subscriber closed or panicked.
    closed_members,
    /// Panics caught in subscribers, the transport and the scope's tasks.
    panics,
    /// Calls to a subscriber that took more than 10 ms.
    slow_deliveries,
    /// Frames received from peers.
    frames_in: HotCount,
    /// Bytes in the frames received from peers, without the transport's own overhead.
    bytes_in: HotCount,
    /// Bytes in the frames that the transport accepted.
    bytes_out: HotCount,
    /// Handshakes that this node or its peer refused.
    links_refused,
    /// Frames dropped because they had a newer version or an unknown kind, or were malformed.
    frames_ignored,
    /// Outgoing frames that the transport rejected as too large.
    frames_too_large,
    /// Broadcast frames from peers that could not be decoded; local members may have missed their messages.
    /// They also count as `frames_ignored`.
    broadcasts_undecodable,
    /// `AtMostOnce` broadcasts that this node dropped as origin or router, because a link was full, suspect or
    /// down. Each counts once per destination node.
    at_most_once_dropped,
    /// Acknowledged broadcasts of this node that a destination node never confirmed, because its link went down
    /// or did not exist. Each counts once per node; a flood counts nodes without members too.
    unconfirmed,
    /// Broadcasts that this node had queued as router and discarded because the link to their origin went down.
    /// An origin that is still running sends them to the holders itself.
    forwards_dropped,
    /// Gaps with the cause [`Disconnected`](crate::GapCause::Disconnected). Like the other gap counters, it counts
    /// once per member told. Overflow is counted in `dropped`.
    gaps_disconnected,
    /// Gaps with the cause [`PeerLost`](crate::GapCause::PeerLost).
    gaps_peer_lost,
    /// Gaps with the cause [`PeerRestarted`](crate::GapCause::PeerRestarted).
    gaps_peer_restarted,
    /// Gaps with the cause [`NoRecord`](crate::GapCause::NoRecord).
    gaps_no_record,
    /// Gaps with the cause [`FirstMeeting`](crate::GapCause::FirstMeeting).
    gaps_first_meeting,
    /// Gaps with the cause [`Undecodable`](crate::GapCause::Undecodable).
    gaps_undecodable,
    /// Gaps with the cause [`PresumedDead`](crate::GapCause::PresumedDead).
    gaps_presumed_dead,
}

impl Stats {
    /// Runs `act`, and records its panic. Returns `None` if it panics.
    #[inline]
    pub(super) fn contain<R>(&self, place: &'static str, act: impl FnOnce() -> R) -> Option<R> {
        catch(act).map_err(|panicked| self.record_panic(place, panicked)).ok()
    }

    /// Logs and counts a panic that was caught at `place`.
    pub(crate) fn record_panic(&self, place: &'static str, panicked: Panicked) {
        log_panic(place, panicked);
        self.panics.add(1);
    }

    pub(super) fn count_gap(&self, cause: GapCause) {
        match cause {
            GapCause::Overflow | GapCause::Removed => {}
            GapCause::Disconnected => self.gaps_disconnected.add(1),
            GapCause::PeerLost => self.gaps_peer_lost.add(1),
            GapCause::PeerRestarted => self.gaps_peer_restarted.add(1),
            GapCause::NoRecord => self.gaps_no_record.add(1),
            GapCause::FirstMeeting => self.gaps_first_meeting.add(1),
            GapCause::Undecodable => self.gaps_undecodable.add(1),
            GapCause::PresumedDead => self.gaps_presumed_dead.add(1),
        }
    }
}

impl Counters {
    /// Returns the gap counters with the names of their causes.
    pub(crate) fn gaps(&self) -> [(&'static str, u64); 7] {
        [
            ("disconnected", self.gaps_disconnected),
            ("peer_lost", self.gaps_peer_lost),
            ("peer_restarted", self.gaps_peer_restarted),
            ("no_record", self.gaps_no_record),
            ("first_meeting", self.gaps_first_meeting),
            ("undecodable", self.gaps_undecodable),
            ("presumed_dead", self.gaps_presumed_dead),
        ]
    }
}

pub(super) fn log_panic(place: &'static str, Panicked(text): Panicked) {
    tracing::error!(place, panic = text, "caught a panic");
}
