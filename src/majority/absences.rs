//! The former members of a cluster, and how long their data is awaited.
//!
//! ```text
//!             leaves the view            has no vote, and its grace period is over
//!  member ──────────────────▶ absent ──────────────────────────────────────────▶ given up
//!     └── says goodbye, or a later incarnation is in the view (from any state) ───▶ ended
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use crate::types::{Peer, VecMap};

/// The most peers that are remembered as absent, and as gone.
pub(super) const MAX_REMEMBERED: usize = 1024;

/// The reason for which nothing waits for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Fate {
    /// The peer has restarted, shut down or closed the cache.
    Ended,
    /// The peer stayed away for the grace period, and may still be running.
    GivenUp,
}

#[derive(Clone, Copy, Debug)]
struct Absence {
    since: Duration,
    /// The end of the grace period.
    due: Duration,
}

/// The absent peers, and the fates of those that are gone.
#[derive(Clone, Debug)]
pub(super) struct Absences {
    grace: Duration,
    absent: VecMap<Peer, Absence>,
    /// Oldest first.
    gone: VecDeque<(Peer, Fate)>,
    count: u64,
}

// Getters.
impl Absences {
    pub(super) fn new(grace: Duration) -> Self {
        Self { grace, absent: VecMap::new(), gone: VecDeque::new(), count: 0 }
    }

    pub(super) fn grace(&self) -> Duration {
        self.grace
    }

    /// Returns the number of absences that have begun so far, over all peers.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn is_empty(&self) -> bool {
        self.absent.is_empty()
    }

    pub(super) fn is_absent(&self, peer: &Peer) -> bool {
        self.absent.contains_key(peer)
    }

    /// Returns the absent peers, each with the time at which it left.
    pub(super) fn absent(&self) -> impl Iterator<Item = (&Peer, Duration)> {
        self.absent.iter().map(|(peer, absence)| (peer, absence.since))
    }

    /// Returns `true` for an absent peer whose grace period has not ended.
    pub(super) fn is_awaited(&self, peer: &Peer, now: Duration) -> bool {
        self.absent.get(peer).is_some_and(|absence| now < absence.due)
    }

    /// Returns the absent peers whose grace period has ended.
    pub(super) fn overdue(&self, now: Duration) -> impl Iterator<Item = &Peer> {
        self.absent.keys().filter(move |peer| !self.is_awaited(peer, now))
    }

    /// Returns the first end of a grace period after `now`.
    pub(super) fn next_due(&self, now: Duration) -> Option<Duration> {
        self.absent.values().map(|absence| absence.due).filter(|due| *due > now).min()
    }

    pub(super) fn with_fate(&self, fate: Fate) -> impl Iterator<Item = &Peer> {
        self.gone.iter().filter(move |(_, of)| *of == fate).map(|(peer, _)| peer)
    }

    pub(super) fn fate(&self, peer: &Peer) -> Option<Fate> {
        self.gone.iter().find(|(gone, _)| gone == peer).map(|(_, fate)| *fate)
    }
}

// Commands.
impl Absences {
    /// Starts the grace period of `peer`, unless it is absent or gone already.
    pub(super) fn add(&mut self, peer: &Peer, now: Duration) {
        if self.is_absent(peer) || self.fate(peer).is_some() || self.absent.len() == MAX_REMEMBERED {
            return;
        }
        let due = now.saturating_add(self.grace);
        self.absent.insert(peer.clone(), Absence { since: now, due });
        self.count += 1;
    }

    /// Stops waiting for `peer`. One that has ended keeps that fate.
    pub(super) fn record(&mut self, peer: &Peer, fate: Fate) {
        self.absent.remove(peer);
        match self.gone.iter_mut().rfind(|(gone, _)| gone == peer) {
            Some((_, Fate::Ended)) => {}
            Some((_, known)) => *known = fate,
            None => self.gone.push_back((peer.clone(), fate)),
        }
        if self.gone.len() > MAX_REMEMBERED {
            self.gone.pop_front();
        }
    }

    /// Forgets that the peers which `is_back` selects were absent or had ended.
    pub(super) fn forget_absences(&mut self, is_back: impl Fn(&Peer) -> bool) {
        self.absent.retain(|peer, _| !is_back(peer));
        self.gone.retain(|(peer, fate)| *fate == Fate::GivenUp || !is_back(peer));
    }

    /// Forgets that the peers which `is_back` selects were given up.
    pub(super) fn forget_given_up(&mut self, is_back: impl Fn(&Peer) -> bool) {
        self.gone.retain(|(peer, fate)| *fate == Fate::Ended || !is_back(peer));
    }

    /// Starts all grace periods again, for a split that is healing: the peers that are still absent may be about to
    /// return.
    pub(super) fn renew_grace(&mut self, now: Duration) {
        for absence in self.absent.values_mut() {
            absence.due = now.saturating_add(self.grace);
        }
    }
}
