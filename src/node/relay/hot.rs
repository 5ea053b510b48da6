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

use std::collections::BTreeSet;

use crate::node::message::PeersMark;
use crate::node::rules::Mutation;
use crate::types::{Group, Peer};
use crate::view::ViewHash;

use super::open::OpenBatch;
use super::origin::{FrameKind, Plan, RouteRequest};
use super::streams::Path;
use super::{Relay, Wire};

/// Maximum number of hot groups per origin. Further groups use their routers as usual.
const MAX_HOT_GROUPS: usize = 64;

/// The origin's cached holder list for one hot group. Valid only for `router` and the view `hash`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct HotGroup {
    router: Peer,
    hash: ViewHash,
    /// The holders that the router last reported, excluding this node and the router.
    pub(super) holders: Vec<Peer>,
    /// The checksum of `holders`.
    mark: PeersMark,
    /// The number of the broadcast that made the group hot. Responses to earlier ones are ignored.
    since: u64,
    /// The number of the last broadcast for which `holders` was used.
    last: u64,
    /// The batch most recently held for exactly these holders.
    pub(super) batch: Option<u64>,
}

impl HotGroup {
    /// Starts with an empty holder list, which the router's first response corrects.
    fn new(router: Peer, hash: ViewHash, seq: u64) -> Self {
        let mark = PeersMark::default();
        Self { router, hash, holders: Vec::new(), mark, since: seq, last: seq, batch: None }
    }
}

impl Relay {
    /// Adds the cached holders to a path through the router if the group is hot, or becomes hot with this
    /// broadcast.
    pub(super) fn add_hot_holders(&mut self, group: &Group, plan: &mut Plan) {
        let (Some((router, request)), Some(Path::Forwarded(session))) = (plan.router(), plan.path) else {
            return;
        };
        let seq = self.next_seq;
        if self.hot.get(group).is_some_and(|hot| hot.router != *router || hot.hash != request.hash) {
            self.hot.remove(group);
        }
        if !self.hot.contains_key(group) && self.hot.len() < MAX_HOT_GROUPS && self.is_hot(group) {
            self.hot.insert(group.clone(), HotGroup::new(router.clone(), request.hash, seq));
        }
        let lagging = self.is_lagging(group);
        let Some(hot) = self.hot.get_mut(group) else { return };
        // The router may have better links than a suspect one, but must not overtake the frames that are queued on it.
        if !hot.holders.iter().all(|peer| self.links.get(peer).is_some_and(|link| lagging || !link.suspect)) {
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

    /// Counts a broadcast to `group`. Returns `true` if at least `hot_from` to the same group precede it, in the
    /// newest open batch or since the last timer tick.
    fn is_hot(&mut self, group: &Group) -> bool {
        if self.open.last().map_or(0, |(_, open)| open.trailing_count(group)) >= self.hot_from {
            // After a fault, a second change of path could make the group wait for a second silent holder.
            return !self.streams.is_disturbed(group);
        }
        match &mut self.streak {
            Some((last, repeats)) if last == group => {
                *repeats += 1;
                // With broadcasts in flight, the change of path would cost a round trip.
                *repeats >= self.hot_from && !self.streams.contains(group)
            }
            other => {
                *other = Some((group.clone(), 0));
                false
            }
        }
    }

    /// Records batch `seq` as the one that further broadcasts to its hot group may be appended to.
    pub(super) fn note_hot_batch(&mut self, seq: u64) {
        let Some(open) = self.open.get(seq) else { return };
        if let Some(hot) = self.hot.get_mut(&open.cast.group).filter(|hot| hot.last == seq) {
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
        let Some(hot) = self.hot.get_mut(&group).filter(changed) else { return };
        let before: BTreeSet<Peer> =
            std::mem::replace(&mut hot.holders, holders.clone()).into_iter().collect();
        (hot.mark, hot.batch) = (mark, None);
        if self.rules.breaks(Mutation::HotOvertakes) {
            return;
        }
        let unverified = |open: &OpenBatch| {
            let same_path = |request: RouteRequest| request.sent_to.is_some() && request.hash == hot.hash;
            let kind = open.receivers.router().filter(|it| it.peer == hot.router).map(|it| it.kind);
            open.cast.group == group && matches!(kind, Some(FrameKind::Route(request)) if same_path(request))
        };
        let batches = self.open.iter().filter(|(of, open)| *of == seq || unverified(open));
        let batches: Vec<u64> = batches.map(|(of, _)| of).collect();
        let new: Vec<&Peer> =
            holders.iter().filter(|it| !before.contains(it) && self.link(it).is_some()).collect();
        for of in batches {
            new.iter().for_each(|peer| self.send_or_queue(of, peer, wire));
            // The caller has more receivers to add to batch `seq`.
            if of != seq {
                self.check_completion(of);
            }
        }
    }

    /// Evicts hot groups that were idle for a whole timer tick and have no open broadcast, and those whose router
    /// is disconnected.
    pub(super) fn evict_hot_groups(&mut self) {
        self.streak = None;
        let idle_below = std::mem::replace(&mut self.seq_at_last_tick, self.next_seq);
        // A broadcast refused as busy set `last` to a number that has not been assigned yet.
        let (links, streams, last_assigned) = (&self.links, &self.streams, self.next_seq - 1);
        self.hot.retain(|group, hot| {
            let active = hot.last.min(last_assigned) >= idle_below || streams.contains(group);
            active && links.get(&hot.router).is_some()
        });
    }
}
