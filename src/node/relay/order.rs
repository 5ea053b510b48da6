//! Keeps one origin's broadcasts to a group in order when a router cannot reach a holder, or fails itself.
//!
//! A holder gets a group's broadcasts over two FIFO paths: from the router and from the origin. The invariant is that
//! **neither path carries a broadcast before the earlier ones that the holder is due and may still lack.** Whichever
//! copy arrives first is then in order. The `streams` module keeps the invariant when the origin changes the path,
//! and these rules keep it when a fault does:
//!
//! * A router that leaves a holder to the origin does the same with the group's later broadcasts, until the origin's
//!   low watermark shows that the earlier ones are closed ([`Detours`]).
//! * An origin that resends a batch first resends the earlier batches of its groups that still wait for the router.
//!   Responses need not come in order ([`Relay::resend`]).
//! * A receiver drops a broadcast that arrives after a later one of its group ([`Latest`]). By the invariant it was
//!   not due: it began before the members joined, or the origin has recorded a gap for it.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use super::{Places, Relay, Wire};
use crate::node::hashing::{GroupTable, shrink_table};
use crate::node::message::Cast;
use crate::node::rules::Mutation;
use crate::types::{Group, MemberId, Peer};

/// Returns the exclusion that marks a broadcast to one node, which has no order. It names no member of the receiver,
/// so older releases ignore it.
pub(super) fn unordered_mark(origin: &Peer) -> MemberId {
    MemberId::new(origin.clone(), u64::MAX)
}

/// A holder, or `None` for any, and the last broadcast of a group that was left to the origin for it.
type Detour = (Option<Peer>, u64);

/// A router's record of the groups and holders that it has left to one origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Detours {
    groups: BTreeMap<Group, SmallVec<[Detour; 1]>>,
    /// The origin's low watermark. A detour below it has ended.
    floor: u64,
    /// True once a frame of the origin could not be decoded. Its groups are unknown, so all are left to the origin
    /// for the rest of the session.
    pub(super) all: bool,
}

impl Detours {
    pub(super) fn handle_floor(&mut self, floor: u64) {
        self.floor = self.floor.max(floor);
    }

    pub(super) fn is_active(&self) -> bool {
        self.all || !self.groups.is_empty()
    }

    /// True if forwarding the broadcasts at `places` to `holder` could overtake one that the origin sends.
    pub(super) fn covers(&self, cast: &Cast, places: Places, holder: &Peer) -> bool {
        let applies =
            |(peer, last): &Detour| *last >= self.floor && peer.as_ref().is_none_or(|peer| peer == holder);
        let mut groups = cast.segments().filter(|(range, _)| places.contains(range.start));
        self.all
            || (!self.groups.is_empty()
                && groups.any(|(_, group)| self.groups.get(group).is_some_and(|all| all.iter().any(applies))))
    }

    /// Records that the broadcasts of `group` up to number `seq` are left to the origin.
    pub(super) fn add(&mut self, group: &Group, holder: Option<&Peer>, seq: u64) {
        let all = self.groups.entry(group.clone()).or_default();
        match all.iter_mut().find(|(peer, _)| peer.as_ref() == holder) {
            Some((_, last)) => *last = seq.max(*last),
            None => all.push((holder.cloned(), seq)),
        }
    }

    /// Forgets the detours that have ended.
    pub(super) fn expire(&mut self) {
        self.groups.retain(|_, all| {
            all.retain(|(_, last)| *last >= self.floor);
            !all.is_empty()
        });
    }
}

/// A receiver's record of the latest broadcast of one origin in each group, while an earlier one may be open.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Latest {
    groups: GroupTable<u64>,
    /// True if the origin is known to keep order. Otherwise a late broadcast may be due, and is delivered.
    pub(super) enforced: bool,
}

impl Latest {
    pub(super) fn new(seed: u64) -> Self {
        Self { groups: GroupTable::new(seed), enforced: false }
    }

    /// Returns the broadcasts of a frame that are late. Records the others if the frame's sender is `in_order`.
    pub(super) fn check(&mut self, cast: &Cast, in_order: bool) -> Places {
        let mut late = Places::NONE;
        let is_mark = |except: &MemberId| except.number == u64::MAX && except.peer == cast.id.origin;
        if (self.groups.0.is_empty() && cast.last_seq() <= cast.floor)
            || cast.except.as_ref().is_some_and(is_mark)
        {
            return late;
        }
        // Amortised over the insertions that have filled the table.
        if self.groups.0.len() == self.groups.0.capacity() {
            self.expire(cast.floor);
            self.groups.0.reserve(self.groups.0.len());
        }
        let firsts = std::iter::once(cast.id.seq).chain(cast.turns.iter().map(|turn| turn.seq));
        for ((range, group), first) in cast.segments().zip(firsts) {
            let last = first.saturating_add((range.len() as u64).saturating_sub(1));
            match self.groups.0.get_mut(group) {
                Some(latest) => {
                    let behind = usize::try_from(latest.saturating_sub(first)).unwrap_or(usize::MAX);
                    late = late | Places::range(range.start..range.start + behind.min(range.len()));
                    *latest = if in_order { last.max(*latest) } else { *latest };
                }
                None if in_order && last > cast.floor => _ = self.groups.0.insert(group.clone(), last),
                None => {}
            }
        }
        if self.enforced { late } else { Places::NONE }
    }

    /// Forgets the groups whose earlier broadcasts are all below the origin's low watermark.
    pub(super) fn expire(&mut self, floor: u64) {
        self.groups.0.retain(|_, latest| *latest > floor);
    }

    pub(super) fn shrink(&mut self) {
        shrink_table(&mut self.groups.0);
    }
}

impl Relay {
    /// Sends batch `seq`, which `router` was asked to forward, to the `peers` that it has left out.
    pub(super) fn resend(&mut self, seq: u64, router: &Peer, peers: &[Peer], wire: &mut impl Wire) {
        let Some(open) = self.open.get(seq) else { return };
        // The router ends its detour only when the group has nothing older in flight.
        open.cast.segments().for_each(|(_, group)| self.streams.interrupt(group));
        if peers.is_empty() {
            return;
        }
        // The groups now wait for all their holders, and another one may have stopped too.
        self.probe_peers();
        for earlier in self.unanswered_before(seq, router) {
            peers.iter().for_each(|peer| self.send_or_queue(earlier, peer, wire));
            self.check_completion(earlier);
        }
        peers.iter().for_each(|peer| self.send_or_queue(seq, peer, wire));
    }

    /// Returns the batches that wait for `router` and must precede batch `seq`, oldest first.
    fn unanswered_before(&mut self, seq: u64, router: &Peer) -> Vec<u64> {
        let (Some(link), Some(open)) = (self.links.get_mut(router), self.open.get(seq)) else {
            return Vec::new();
        };
        if self.rules.breaks(Mutation::ResendOvertakes) {
            return Vec::new();
        }
        let candidates = self.open.range(link.answered_below..seq);
        let unanswered: Vec<_> = candidates
            .filter(|(_, open)| open.receivers.router().is_some_and(|it| it.peer == *router))
            .collect();
        link.answered_below = unanswered.first().map_or(seq.max(link.answered_below), |(first, _)| *first);
        let mut groups: BTreeSet<&Group> = open.cast.segments().map(|(_, group)| group).collect();
        let mut earlier = Vec::new();
        for (first, open) in unanswered.into_iter().rev() {
            if !open.deferred && open.cast.segments().any(|(_, group)| groups.contains(group)) {
                groups.extend(open.cast.segments().map(|(_, group)| group));
                earlier.push(first);
            }
        }
        earlier.reverse();
        earlier
    }
}
