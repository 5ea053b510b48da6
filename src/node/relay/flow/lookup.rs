//! Holder lookups, which keep a slow node with many groups from using up the limit for all destinations.
//!
//! An origin normally learns of a slow holder from the group's first broadcast in flight. Each further group
//! therefore adds one broadcast beyond that holder's budget. Once a peer is *overrun* in this way, the origin asks
//! the router for a group's holders before it admits a broadcast, and caches the answer until the overrun ends.
//!
//! The answers affect only admission, never delivery, so they may be stale or lost.

use std::collections::{BTreeMap, VecDeque};

use super::Blocker;
use crate::node::hashing::shrink_queue;
use crate::node::relay::origin::Plan;
use crate::node::relay::{Relay, World};
use crate::types::{Group, Peer};

/// The maximum number of cached answers, and of answers queued for one origin.
const MAX_LOOKUPS: usize = 65_536;

/// The origin's cache of the routers' answers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Lookups {
    /// The holders of each group that were over budget when the router answered. `None` while the query is open.
    answers: BTreeMap<Group, Option<Vec<Peer>>>,
}

impl Lookups {
    pub(crate) fn len(&self) -> usize {
        self.answers.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.answers.is_empty()
    }

    /// Returns the holders of `group` whose budgets its broadcasts must fit into. Empty without an answer.
    pub(crate) fn slow_holders(&self, group: &Group) -> &[Peer] {
        self.answers.get(group).and_then(Option::as_deref).unwrap_or_default()
    }

    /// Adds `holder` to the cached answer for `group`, if there is one.
    pub(crate) fn add_slow_holder(&mut self, group: &Group, holder: &Peer) {
        if let Some(Some(holders)) = self.answers.get_mut(group)
            && !holders.contains(holder)
        {
            holders.push(holder.clone());
        }
    }
}

/// The lookup messages that have yet to be sent to one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct LookupQueues {
    /// This node's queries to the peer as router.
    queries: VecDeque<Group>,
    /// The holders of the groups that the peer has asked for.
    replies: VecDeque<(Group, Vec<Peer>)>,
}

impl LookupQueues {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.queries.is_empty() && self.replies.is_empty()
    }

    pub(crate) fn pop_query(&mut self) -> Option<Group> {
        self.queries.pop_front()
    }

    pub(crate) fn pop_reply(&mut self) -> Option<(Group, Vec<Peer>)> {
        self.replies.pop_front()
    }

    /// Frees the memory of past bursts.
    pub(crate) fn shrink(&mut self) {
        shrink_queue(&mut self.queries);
        shrink_queue(&mut self.replies);
    }
}

impl Relay {
    /// True if some peer is charged with more than its budget and the reserve for light groups.
    fn is_overrun(&self) -> bool {
        self.links.iter().any(|link| self.budget.is_exceeded(link.charged, true))
    }

    /// Refuses a broadcast while a peer is overrun and the router has not listed the group's holders, and queues the
    /// query for them.
    pub(in crate::node::relay) fn require_lookup(&mut self, group: &Group, plan: &Plan) -> Option<Blocker> {
        let (router, _) = plan.router().filter(|(_, request)| request.sent_to.is_none())?;
        let is_answered = matches!(self.lookups.answers.get(group), Some(Some(_)));
        if is_answered || !self.is_overrun() {
            return None;
        }
        let link = self.links.get_mut(router)?;
        let answers = &mut self.lookups.answers;
        if !answers.contains_key(group) {
            if answers.len() >= MAX_LOOKUPS {
                answers.clear();
            }
            answers.insert(group.clone(), None);
            if link.lookups.queries.len() < MAX_LOOKUPS {
                link.lookups.queries.push_back(group.clone());
            }
            self.wake(router);
        }
        Some(Blocker::Lookup(router.clone()))
    }

    /// Answers an origin's queries from the routing table, with no holders if the table is not usable.
    pub(in crate::node::relay) fn handle_queries(
        &mut self,
        origin: &Peer,
        groups: Vec<Group>,
        world: &impl World,
    ) {
        if groups.is_empty() {
            return;
        }
        let Some(link) = self.link_mut(origin) else { return };
        let hash = world.with_published(|published| published.hash);
        let capacity = MAX_LOOKUPS.saturating_sub(link.lookups.replies.len());
        for group in groups.into_iter().take(capacity) {
            let holders = world.target_peers(group.as_bytes(), hash).unwrap_or_default();
            link.lookups.replies.push_back((group, holders));
        }
        self.wake(origin);
    }

    /// Caches a router's answer for `group`, reduced to the holders that are over their budgets.
    pub(in crate::node::relay) fn handle_reply(&mut self, group: &Group, mut holders: Vec<Peer>) {
        holders
            .retain(|peer| self.link(peer).is_some_and(|link| self.budget.is_exceeded(link.charged, false)));
        if let Some(answer) = self.lookups.answers.get_mut(group) {
            holders.shrink_to_fit();
            *answer = Some(holders);
        }
        self.capacity_freed = true;
    }

    /// Forgets the open queries, so that a lost one is repeated, and the answers too if the overrun has ended.
    pub(in crate::node::relay) fn expire_lookups(&mut self) {
        let overrun = !self.lookups.is_empty() && self.is_overrun();
        self.lookups.answers.retain(|_, answer| overrun && answer.is_some());
    }
}
