//! Keeps one origin's broadcasts to a group in order when a router cannot reach a holder, or fails itself.
//!
//! A holder gets a group's broadcasts over two FIFO paths: from the router and from the origin. The invariant is that
//! **neither path carries a broadcast before the earlier ones that the holder should get and may still lack.**
//! Whichever copy arrives first is then in order. The `streams` module keeps the invariant when the origin changes the
//! path, and these rules keep it when a fault does:
//!
//! * A router that leaves a holder to the origin does the same with the group's later broadcasts, until the origin's
//!   low watermark shows that the earlier ones are closed ([`Detours`]).
//! * An origin that resends a batch first resends the earlier batches of its groups that still wait for the router.
//!   Responses need not come in order ([`Relay::resend`]).
//! * A receiver drops a broadcast that arrives after a later one of its group ([`Latest`]). By the invariant, the
//!   members are not owed such a late broadcast: it began before they joined, or the origin has recorded it as
//!   missed.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use super::{Places, Relay, Wire};
use crate::node::hashing::{GroupTable, shrink_table};
use crate::node::message::Cast;
use crate::node::rules::Mutation;
use crate::types::{Group, MemberId, Peer};

/// Returns the value for a frame's `except` field that marks a broadcast to one node, which is not ordered with the
/// rest of its group. It names no member of the receiver, so it excludes none.
pub(super) fn unordered_mark(origin: &Peer) -> MemberId {
    MemberId::new(origin.clone(), u64::MAX)
}

/// A holder to which the origin sends a group's broadcasts itself, because the router could not.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Detour {
    /// `None` stands for every holder.
    holder: Option<Peer>,
    /// The number of the last broadcast that was left to the origin.
    last_seq: u64,
}

/// A router's record of the groups and holders that it has left to one origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Detours {
    groups: BTreeMap<Group, SmallVec<[Detour; 1]>>,
    /// The origin's low watermark. A detour below it has ended.
    floor: u64,
    /// True once a frame of the origin could not be decoded. Its groups are unknown, so all are left to the origin
    /// for the rest of the session.
    all: bool,
}

impl Detours {
    /// Records the low watermark in a route request of the origin.
    pub(super) fn handle_floor(&mut self, floor: u64) {
        self.floor = self.floor.max(floor);
    }

    /// Leaves all of the origin's groups to it for the rest of the session.
    pub(super) fn add_all(&mut self) {
        self.all = true;
    }

    pub(super) fn is_active(&self) -> bool {
        self.all || !self.groups.is_empty()
    }

    /// True if forwarding the broadcasts at `places` to `holder` could overtake one that the origin sends.
    pub(super) fn covers(&self, metadata: &Cast, places: Places, holder: &Peer) -> bool {
        if self.all {
            return true;
        }
        if self.groups.is_empty() {
            return false;
        }
        let applies = |detour: &Detour| {
            detour.last_seq >= self.floor && detour.holder.as_ref().is_none_or(|peer| peer == holder)
        };
        let mut segments = metadata.segments().filter(|(range, _)| places.contains(range.start));
        segments.any(|(_, group)| self.groups.get(group).is_some_and(|detours| detours.iter().any(applies)))
    }

    /// Records that the broadcasts of `group` up to number `seq` are left to the origin.
    pub(super) fn add(&mut self, group: &Group, holder: Option<&Peer>, seq: u64) {
        let detours = self.groups.entry(group.clone()).or_default();
        match detours.iter_mut().find(|detour| detour.holder.as_ref() == holder) {
            Some(detour) => detour.last_seq = seq.max(detour.last_seq),
            None => detours.push(Detour { holder: holder.cloned(), last_seq: seq }),
        }
    }

    /// Forgets the detours that have ended.
    pub(super) fn expire(&mut self) {
        self.groups.retain(|_, detours| {
            detours.retain(|detour| detour.last_seq >= self.floor);
            !detours.is_empty()
        });
    }
}

/// A receiver's record of the latest broadcast of one origin in each group, while an earlier one may be open.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Latest {
    groups: GroupTable<u64>,
    /// True once a frame has arrived while the origin was connected. Until then the members may be owed a late
    /// broadcast, so it is delivered.
    enforced: bool,
}

impl Latest {
    pub(super) fn new(seed: u64) -> Self {
        Self { groups: GroupTable::new(seed), enforced: false }
    }

    /// Reports late broadcasts from now on if the origin is connected.
    pub(super) fn enforce_if(&mut self, is_origin_connected: bool) {
        self.enforced |= is_origin_connected;
    }

    /// Returns the broadcasts of a frame that are late. Records the rest as their groups' latest.
    pub(super) fn check(&mut self, metadata: &Cast) -> Places {
        let mut late = Places::NONE;
        let is_mark = |except: &MemberId| except.number == u64::MAX && except.peer == metadata.id.origin;
        if (self.groups.0.is_empty() && metadata.last_seq() <= metadata.floor)
            || metadata.except.as_ref().is_some_and(is_mark)
        {
            return late;
        }
        // Expire entries only when the table is full, so that the cost is amortised over the insertions.
        if self.groups.0.len() == self.groups.0.capacity() {
            self.expire(metadata.floor);
            self.groups.0.reserve(self.groups.0.len());
        }
        let firsts = std::iter::once(metadata.id.seq).chain(metadata.turns.iter().map(|turn| turn.seq));
        for ((range, group), first) in metadata.segments().zip(firsts) {
            let last = first.saturating_add((range.len() as u64).saturating_sub(1));
            match self.groups.0.get_mut(group) {
                Some(latest) => {
                    let behind = usize::try_from(latest.saturating_sub(first)).unwrap_or(usize::MAX);
                    late = late | Places::range(range.start..range.start + behind.min(range.len()));
                    *latest = last.max(*latest);
                }
                None if last > metadata.floor => {
                    self.groups.0.insert(group.clone(), last);
                }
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
        // The router forwards to these peers again only after the low watermark has passed the batch, so the groups'
        // next broadcasts must wait until every responsive holder has acknowledged the earlier ones.
        self.streams.interrupt_groups_of(&open.cast);
        if peers.is_empty() {
            return;
        }
        // The groups now wait for all their holders. Another holder may have stopped too, and the transport suspects
        // it only once a frame to it is outstanding.
        self.probe_peers();
        for earlier in self.unanswered_before(seq, router) {
            self.send_or_queue_all(earlier, peers, wire);
            self.check_completion(earlier);
        }
        self.send_or_queue_all(seq, peers, wire);
    }

    /// Returns the batches that wait for `router` and must precede batch `seq`, oldest first.
    fn unanswered_before(&mut self, seq: u64, router: &Peer) -> Vec<u64> {
        let Some(link) = self.links.get_mut(router) else { return Vec::new() };
        let Some(open) = self.open.get(seq) else { return Vec::new() };
        if self.rules.breaks(Mutation::ResendOvertakes) {
            return Vec::new();
        }
        let candidates = self.open.range(link.answered_below..seq);
        let unanswered: Vec<_> = candidates
            .filter(|(_, open)| open.receivers.router().is_some_and(|receiver| receiver.peer == *router))
            .collect();
        link.answered_below = unanswered.first().map_or(seq.max(link.answered_below), |(first, _)| *first);
        let mut groups = BTreeSet::new();
        groups.extend(open.cast.segments().map(|(_, group)| group));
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
