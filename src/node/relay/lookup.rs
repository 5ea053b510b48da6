//! Holder lookups, which keep a slow node with many groups from using up the limit for all destinations.
//!
//! An origin normally learns of a slow holder from the group's first broadcast in flight. Each further group
//! therefore adds one broadcast beyond that holder's budget. Once a peer is *overrun* in this way, the origin asks
//! the router for a group's holders before it admits a broadcast, and caches the answer until the overrun ends.
//!
//! The answers affect only admission, never delivery, so they may be stale or lost.

use std::collections::BTreeMap;

use super::budget::Blocker;
use super::origin::Plan;
use super::{Relay, World};
use crate::types::{Group, Peer};

/// The maximum number of cached answers, and of answers queued for one origin.
const MAX_LOOKUPS: usize = 65_536;

/// The holders of each group that were over budget when the router answered. `None` while the query is open.
pub(super) type Lookups = BTreeMap<Group, Option<Vec<Peer>>>;

impl Relay {
    fn is_overrun(&self) -> bool {
        self.links.iter().any(|link| self.budget.is_exceeded(link.charged, true))
    }

    /// Refuses a broadcast whose holders have to be looked up first, and queues the query.
    pub(super) fn require_lookup(&mut self, group: &Group, plan: &Plan) -> Option<Blocker> {
        let (router, _) = plan.router().filter(|(_, request)| request.sent_to.is_none())?;
        if matches!(self.lookups.get(group), Some(Some(_))) || !self.is_overrun() {
            return None;
        }
        let link = self.links.get_mut(router).filter(|link| link.inbox.selective)?;
        if !self.lookups.contains_key(group) {
            if self.lookups.len() >= MAX_LOOKUPS {
                self.lookups.clear();
            }
            self.lookups.insert(group.clone(), None);
            if link.queries.len() < MAX_LOOKUPS {
                link.queries.push_back(group.clone());
            }
            self.wake(router);
        }
        Some(Blocker::Lookup(router.clone()))
    }

    /// Answers an origin's queries from the routing table, with no holders if the table is not usable.
    pub(super) fn handle_queries(&mut self, origin: &Peer, groups: Vec<Group>, world: &impl World) {
        let Some(link) = self.link_mut(origin).filter(|_| !groups.is_empty()) else { return };
        let hash = world.with_published(|published| published.hash);
        for group in groups.into_iter().take(MAX_LOOKUPS.saturating_sub(link.replies.len())) {
            let holders = world.target_peers(group.as_bytes(), hash).unwrap_or_default();
            link.replies.push_back((group, holders));
        }
        self.wake(origin);
    }

    pub(super) fn handle_reply(&mut self, group: &Group, mut holders: Vec<Peer>) {
        holders
            .retain(|peer| self.link(peer).is_some_and(|link| self.budget.is_exceeded(link.charged, false)));
        if let Some(answer) = self.lookups.get_mut(group) {
            holders.shrink_to_fit();
            *answer = Some(holders);
        }
        self.capacity_freed = true;
    }

    /// Forgets the open queries, so that a lost one is repeated, and the answers too if the overrun has ended.
    pub(super) fn expire_lookups(&mut self) {
        let overrun = !self.lookups.is_empty() && self.is_overrun();
        self.lookups.retain(|_, answer| overrun && answer.is_some());
    }
}
