//! Hot groups: an origin that broadcasts heavily to one group sends directly to its holders.
//!
//! This moves the fan-out from the router to the origins. A group that the whole cluster sends to then costs
//! its router one frame per batch, like any holder.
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
//! A direct frame could overtake earlier broadcasts that the router is still forwarding. So when the origin
//! learns of a new holder, it first sends it all broadcasts to the group that the router has not responded
//! to, oldest first. Each path is FIFO and the holder drops duplicates, so it delivers in order. Those
//! batches may contain other groups, whose earlier batches are included for the same reason.

use std::collections::BTreeSet;

use crate::node::message::PeersMark;
use crate::node::rules::Mutation;
use crate::types::{Group, Peer};
use crate::view::ViewHash;

use super::origin::{FirstHop, RouteRequest};
use super::{NewCast, Relay, Wire};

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
    pub(super) fn add_hot_holders(&mut self, cast: &NewCast, first_hop: FirstHop) -> FirstHop {
        let FirstHop::Router(router, request, no_holders) = first_hop else { return first_hop };
        // An at-most-once broadcast is not retained, so the origin could not make up for a stale list.
        if cast.at_most_once {
            return FirstHop::Router(router, request, no_holders);
        }
        let seq = self.next_seq;
        let known = self.hot.get(&cast.group);
        if known.is_some_and(|hot| hot.router != router || hot.hash != request.hash) {
            self.hot.remove(&cast.group);
        }
        if !self.hot.contains_key(&cast.group) && self.hot.len() < MAX_HOT_GROUPS && self.is_hot(&cast.group)
        {
            let (router, hash) = (router.clone(), request.hash);
            let hot = HotGroup::new(router, hash, seq);
            self.hot.insert(cast.group.clone(), hot);
        }
        let links = &self.links;
        let serves = |peer: &Peer| links.get(peer).is_some_and(|link| !link.suspect && !link.is_full());
        match self.hot.get_mut(&cast.group) {
            // Send directly only if every holder's link is usable. Otherwise the router may have better
            // links.
            Some(hot) if hot.holders.iter().all(serves) => {
                hot.last = seq;
                FirstHop::Router(
                    router,
                    RouteRequest { sent_to: Some(hot.mark), ..request },
                    hot.holders.clone(),
                )
            }
            hot => {
                hot.into_iter().for_each(|hot| hot.batch = None);
                FirstHop::Router(router, request, no_holders)
            }
        }
    }

    /// True if the newest open batch ends with at least `hot_from` broadcasts to `group`.
    fn is_hot(&self, group: &Group) -> bool {
        let trailing_count = self.open.last().map_or(0, |(_, open)| open.trailing_count(group));
        trailing_count >= self.hot_from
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
        let earlier = self.unanswered_batches(seq, &group);
        for peer in holders.iter().filter(|peer| !before.contains(peer)) {
            earlier.iter().rev().for_each(|seq| self.send_or_queue(*seq, peer.clone(), false, wire));
        }
    }

    /// Returns, newest first, batch `seq` and the batches without a router response that contain `group`.
    /// Transitively includes earlier batches that share another group with those.
    fn unanswered_batches(&self, seq: u64, group: &Group) -> Vec<u64> {
        let (mut groups, mut earlier) = (BTreeSet::from([group]), Vec::new());
        for (of, open) in self.open.iter().rev() {
            let asked = of == seq || open.receivers.router().is_some();
            if asked && open.cast.items().any(|(_, group)| groups.contains(group)) {
                groups.extend(open.cast.items().map(|(_, group)| group));
                earlier.push(of);
            }
        }
        earlier
    }

    /// Evicts hot groups that were idle for a whole timer tick, and those whose router is disconnected. An
    /// idle group must also have no open broadcast, which the next one could overtake through the router.
    pub(super) fn evict_hot_groups(&mut self) {
        let idle_below =
            self.low_watermark().min(std::mem::replace(&mut self.seq_at_last_tick, self.next_seq));
        // A broadcast refused as busy set `last` to a number that has not been assigned yet.
        let (links, last_assigned) = (&self.links, self.next_seq - 1);
        self.hot
            .retain(|_, hot| hot.last.min(last_assigned) >= idle_below && links.get(&hot.router).is_some());
    }
}
