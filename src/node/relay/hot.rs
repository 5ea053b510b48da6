//! Hot groups: an origin that broadcasts heavily to one group sends directly to its holders.
//!
//! This saves a hop, and moves the fan-out from the router to the origins. A group that the whole cluster sends to
//! then costs its router one frame per batch, like any holder.
//!
//! # Safety
//!
//! The origin's holder list is a cache that the router validates for every batch. The route request carries a
//! checksum of the list. If it does not match the table, the router responds with the actual holders, and the
//! origin sends to the missing ones before the broadcast closes. A stale list therefore delays delivery but
//! never loses it, and a join needs no invalidation message.
//!
//! # Ordering
//!
//! Direct sends are a path of their own, so the `streams` module orders them against broadcasts that the router
//! forwards. Within the path, every batch that the router has not verified yet has been sent to every cached
//! holder: when the origin learns of a new holder, it first sends it those batches, oldest first. Any other peer
//! gets a batch when the router's response arrives, and responses arrive in order.
//!
//! # Thresholds
//!
//! A group is hot after 16 consecutive broadcasts within 250 ms, and until the origin pauses for that long. At most 64
//! groups are hot at a time. While the link to a holder is suspect, the group goes through the router again, as
//! at-most-once broadcasts always do.

use crate::node::message::PeersMark;
use crate::node::rules::Mutation;
use crate::types::{Group, Peer, VecMap, VecSet};
use crate::view::ViewHash;

use super::links::Links;
use super::open::OpenBatch;
use super::origin::{FrameKind, Plan, RouteRequest};
use super::streams::{Path, Streams};
use super::{Relay, Wire};

/// Maximum number of hot groups per origin. Further groups use their routers as usual.
const MAX_HOT_GROUPS: usize = 64;

/// The origin's cached holder list for one hot group. Valid only for `router` and the view `hash`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct HotGroup {
    router: Peer,
    hash: ViewHash,
    /// The holders that the router last reported, excluding this node and the router.
    holders: Vec<Peer>,
    /// The checksum of `holders`.
    mark: PeersMark,
    /// The number of the broadcast that made the group hot. Responses to earlier ones are ignored.
    since: u64,
    /// The number of the last broadcast for which `holders` was used.
    last: u64,
    /// The latest batch that was held back for more broadcasts and goes to exactly these holders.
    batch: Option<u64>,
}

impl HotGroup {
    /// Starts with an empty holder list, which the router's first response corrects.
    fn new(router: Peer, hash: ViewHash, seq: u64) -> Self {
        let mark = PeersMark::default();
        Self { router, hash, holders: Vec::new(), mark, since: seq, last: seq, batch: None }
    }
}

/// Consecutive broadcasts to one group through a router.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Streak {
    group: Group,
    /// The number of broadcasts after the first.
    repeats: usize,
}

/// The groups whose holders this node sends to directly.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct HotGroups {
    groups: VecMap<Group, HotGroup>,
    /// The number of consecutive broadcasts after which a group is hot.
    threshold: usize,
    /// The latest streak since the last timer tick.
    streak: Option<Streak>,
    /// The origin's next sequence number at the last timer tick.
    seq_at_last_tick: u64,
}

impl HotGroups {
    pub(super) fn new(threshold: usize) -> Self {
        Self { groups: VecMap::new(), threshold, streak: None, seq_at_last_tick: 1 }
    }

    /// The number of groups and cached holders.
    pub(super) fn footprint(&self) -> usize {
        self.groups.values().map(|hot| 1 + hot.holders.len()).sum()
    }

    /// Returns the batch that the next broadcast to `group` may be appended to: the latest one that was held back for
    /// more broadcasts and goes to exactly the cached holders.
    pub(super) fn held_batch(&self, group: &Group) -> Option<u64> {
        self.groups.get(group)?.batch
    }

    /// Counts a broadcast to `group`. Returns `true` if its streak has reached the threshold.
    #[inline]
    fn extend_streak(&mut self, group: &Group) -> bool {
        match &mut self.streak {
            Some(streak) if streak.group == *group => {
                streak.repeats += 1;
                streak.repeats >= self.threshold
            }
            other => {
                *other = Some(Streak { group: group.clone(), repeats: 0 });
                false
            }
        }
    }

    /// Evicts hot groups that were idle for a whole timer tick and have no open broadcast, and those whose router
    /// is disconnected.
    pub(super) fn handle_tick(&mut self, next_seq: u64, links: &Links, streams: &Streams) {
        self.streak = None;
        let idle_below = std::mem::replace(&mut self.seq_at_last_tick, next_seq);
        // A broadcast refused as busy set `last` to a number that has not been assigned yet.
        let last_assigned = next_seq - 1;
        self.groups.retain(|group, hot| {
            let active = hot.last.min(last_assigned) >= idle_below || streams.contains(group);
            active && links.get(&hot.router).is_some()
        });
    }
}

impl Relay {
    /// Adds the cached holders to a path through the router if the group is hot, or becomes hot with this
    /// broadcast. The retries of one broadcast are no streak.
    pub(super) fn add_hot_holders(&mut self, group: &Group, is_retry: bool, plan: &mut Plan) {
        let (Some((router, request)), Some(Path::Forwarded(session))) = (plan.router(), plan.path) else {
            return;
        };
        let seq = self.next_seq;
        if self.hot.groups.get(group).is_some_and(|hot| hot.router != *router || hot.hash != request.hash) {
            self.hot.groups.remove(group);
        }
        let may_add = !self.hot.groups.contains_key(group) && self.hot.groups.len() < MAX_HOT_GROUPS;
        if may_add && !is_retry && self.becomes_hot(group) {
            self.hot.groups.insert(group.clone(), HotGroup::new(router.clone(), request.hash, seq));
        }
        let lagging = self.is_lagging(group);
        let Some(hot) = self.hot.groups.get_mut(group) else { return };
        // If the link to a holder is suspect, the router's link to it may be better. But if the group is `lagging`, it
        // has frames queued on a suspect link, which the router would overtake.
        let is_usable = |peer: &Peer| self.links.get(peer).is_some_and(|link| lagging || !link.suspect);
        if !hot.holders.iter().all(is_usable) {
            hot.batch = None;
            return;
        }
        hot.last = seq;
        plan.path = Some(Path::Verified(session, request.hash));
        if let Some((_, kind)) = plan.frames.first_mut() {
            *kind = FrameKind::Route(RouteRequest { sent_to: Some(hot.mark), ..request });
        }
        let kind = FrameKind::Deliver { targeted: false };
        plan.frames.extend(hot.holders.iter().map(|peer| (peer.clone(), kind)));
    }

    /// Counts a broadcast to `group`. Returns `true` if enough broadcasts to the same group directly precede it, in the
    /// newest open batch or since the last timer tick.
    fn becomes_hot(&mut self, group: &Group) -> bool {
        let in_newest_batch = self.open.last().map_or(0, |(_, open)| open.trailing_count(group));
        if in_newest_batch >= self.hot.threshold {
            // After a fault, a second change of path could make the group wait for a second silent holder.
            return !self.streams.is_disturbed(group);
        }
        let is_long_streak = self.hot.extend_streak(group);
        // With broadcasts in flight, the change of path would cost a round trip.
        is_long_streak && !self.streams.contains(group)
    }

    /// Records batch `seq` as the one that further broadcasts to its hot group may be appended to.
    pub(super) fn note_hot_batch(&mut self, seq: u64) {
        let Some(open) = self.open.get(seq) else { return };
        if let Some(hot) = self.hot.groups.get_mut(&open.cast.group).filter(|hot| hot.last == seq) {
            hot.batch = Some(seq);
        }
    }

    /// Updates the cached holders from the router's response to batch `seq`, and sends new holders the
    /// batches that direct frames could overtake.
    pub(super) fn update_holders(&mut self, seq: u64, holders: &[Peer], wire: &mut impl Wire) {
        let Some(group) = self.open.get(seq).map(|open| open.cast.group.clone()) else { return };
        // Bound the list. One more holder than we have links already proves that one is unreachable.
        let limit = self.links.iter().len() + 1;
        let holders: Vec<Peer> = holders.iter().take(limit).cloned().collect();
        let mark = holders.iter().collect();
        // All batches in flight get the same correction; only the first one changes the cache.
        let changed = |hot: &&mut HotGroup| hot.since <= seq && hot.mark != mark;
        let Some(hot) = self.hot.groups.get_mut(&group).filter(changed) else { return };
        let before: VecSet<Peer> = std::mem::replace(&mut hot.holders, holders.clone()).into_iter().collect();
        hot.mark = mark;
        hot.batch = None;
        if self.rules.breaks(Mutation::HotOvertakes) {
            return;
        }
        let unverified = |open: &OpenBatch| {
            let same_path = |request: RouteRequest| request.sent_to.is_some() && request.hash == hot.hash;
            let router = open.receivers.router().filter(|router| router.peer == hot.router);
            let kind = router.map(|router| router.kind);
            open.cast.group == group && matches!(kind, Some(FrameKind::Route(request)) if same_path(request))
        };
        let batches = self.open.iter().filter(|(first, open)| *first == seq || unverified(open));
        let batches: Vec<u64> = batches.map(|(first, _)| first).collect();
        let new_holders: Vec<&Peer> =
            holders.iter().filter(|peer| !before.contains(peer) && self.link(peer).is_some()).collect();
        for first in batches {
            for peer in &new_holders {
                self.send_or_queue(first, peer, wire);
            }
            // The caller has more receivers to add to batch `seq`, which must not close before that.
            if first != seq {
                self.check_completion(first);
            }
        }
    }
}
