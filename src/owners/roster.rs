//! The members of a service, the route to each, and the side of a split. This core does no I/O.
//!
//! A serving node is a member if this node has a link to it, or to a node that has. Two nodes that lose only their link
//! therefore stay members, and talk through a *relay*. Members learn of each other's links from a [`Status`]. The
//! majority is counted among the members, because the scope's nodes never agree on a view while a link is missing.
//!
//! # Invariants
//! * Members that all have the same members have no link to any other serving node.
//! * A member counts for this node's [lease](super::lease) only while it answers, whatever its route.
//! * If the loss of a relay parts the members, they all rank the parts alike, and only the first continues.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::ServiceConfig;
use super::lease::Terms;
use super::placement::Declined;
use super::rules::{Mutation, Rules};
use super::wire::{Link, Status, StatusPayload, Tenancy};
use crate::majority::{Departures, Fate, Observation, StableView, Voting};
use crate::ring::key_hash;
use crate::types::{NodeId, Peer};

/// The number of the latest ended members that a status names.
const MAX_ENDED: usize = 64;

/// The connections over which a member is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    slot: u32,
    /// The relay, and the number of its connection to the member.
    pub(super) via: Option<(Peer, u32)>,
}

/// The other nodes that serve or are draining.
pub(crate) type Members = BTreeMap<Peer, Route>;

#[derive(Debug)]
struct Member {
    route: Route,
    draining: bool,
    status: Option<Status>,
    voting: Voting,
    /// `None` until its first status, and for release 0.1.2.
    tenancy: Option<Tenancy>,
    /// When the lease from this member ends.
    lease_end: Duration,
    /// True if it has answered through a relay since this node last had a link to it.
    is_relayed: bool,
}

/// See the [module documentation](self). Methods are getters and inputs.
#[derive(Debug)]
pub(super) struct Roster {
    me: Peer,
    rules: Rules,
    lease: Duration,
    stable: StableView,
    links: Vec<Link>,
    draining: bool,
    complete: bool,
    tenancy: Tenancy,
    members: BTreeMap<Peer, Member>,
    /// The absent nodes that were running when their relay was lost, and that continue instead of this one.
    outranked_by: BTreeSet<Peer>,
    /// The links, the hash of the members and the departures, and the number of their changes.
    shared: (Vec<Link>, u64, Departures),
    version: u64,
}

// Getters.
impl Roster {
    pub(super) fn new(me: Peer, config: &ServiceConfig) -> Self {
        Self {
            // The table decides when a minority takes over.
            stable: StableView::new(me.clone(), config.minority_grace, false),
            me,
            rules: config.rules,
            lease: Terms::of(config).lease(),
            links: Vec::new(),
            draining: false,
            complete: false,
            tenancy: Tenancy::default(),
            members: BTreeMap::new(),
            outranked_by: BTreeSet::new(),
            shared: Default::default(),
            version: 0,
        }
    }

    pub(super) fn members(&self) -> Members {
        self.members.iter().map(|(peer, it)| (peer.clone(), it.route.clone())).collect()
    }

    pub(super) fn route(&self, peer: &Peer) -> Option<&Route> {
        self.members.get(peer).map(|it| &it.route)
    }

    /// Returns the node that has a link to the member `peer`, which may be this one.
    pub(super) fn relay(&self, peer: &Peer) -> Option<Peer> {
        let Some(route) = self.route(peer) else { return (*peer == self.me).then(|| peer.clone()) };
        Some(route.via.as_ref().map_or(&self.me, |(relay, _)| relay).clone())
    }

    pub(super) fn hash(&self) -> u64 {
        self.shared.1
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn status(&self, to: &Peer) -> Status {
        let (from, links, members) = (self.me.clone(), self.links.clone(), self.hash());
        Status { from, version: self.version, links, members, departures: self.departures(to) }
    }

    pub(super) fn status_payload(&self, now: Duration) -> StatusPayload {
        StatusPayload { ballot: self.stable.ballot(now), tenancy: self.tenancy.clone() }
    }

    pub(super) fn declined(&self) -> Declined {
        let mut all = Declined::from([(self.me.clone(), self.tenancy.declined.clone())]);
        for (peer, member) in &self.members {
            if let Some(tenancy) = &member.tenancy {
                all.insert(peer.clone(), tenancy.declined.clone());
            }
        }
        all
    }

    /// Returns `true` if another node would take the partition if this one declined it.
    pub(super) fn has_stand_in(&self, partition: u32) -> bool {
        self.stand_ins(partition).next().is_some()
    }

    /// Returns `true` if a node on which actors still start would take the partition.
    pub(super) fn has_working_stand_in(&self, partition: u32) -> bool {
        self.stand_ins(partition).any(|tenancy| !tenancy.fails_starts)
    }

    fn stand_ins(&self, partition: u32) -> impl Iterator<Item = &Tenancy> {
        let staying = self.members.values().filter(|member| !member.draining);
        let tenancies = staying.filter_map(|member| member.tenancy.as_ref());
        tenancies.filter(move |tenancy| !tenancy.declined.contains(&partition))
    }

    pub(super) fn has_actors(&self, peer: &Peer) -> bool {
        let tenancy = self.members.get(peer).and_then(|member| member.tenancy.as_ref());
        tenancy.is_some_and(|tenancy| tenancy.has_actors)
    }

    /// Returns `true` if the member has sent a status without a payload, as release 0.1.2 does.
    pub(super) fn runs_0_1_2(&self, peer: &Peer) -> bool {
        self.members.get(peer).is_some_and(|member| member.status.is_some() && member.tenancy.is_none())
    }

    fn departures(&self, to: &Peer) -> Departures {
        let mut departures = self.stable.departures(to, |_| true);
        departures.ended.drain(..departures.ended.len().saturating_sub(MAX_ENDED));
        departures
    }

    /// Returns `true` unless this status or a later one of its sender is known.
    pub(super) fn is_news(&self, status: &Status) -> bool {
        let known = self.members.get(&status.from).and_then(|member| member.status.as_ref());
        known.is_none_or(|known| known.version < status.version)
    }

    /// Returns `true` if every member that this node has a link to has named its own links.
    pub(super) fn is_complete(&self) -> bool {
        self.complete && self.members.values().all(|it| it.route.via.is_some() || it.status.is_some())
    }

    pub(super) fn is_agreed(&self) -> bool {
        let agrees = |it: &Member| it.status.as_ref().is_some_and(|status| status.members == self.hash());
        self.complete && self.members.values().all(agrees)
    }

    /// Returns `true` if some member lacks a link to another.
    pub(super) fn lacks_links(&self) -> bool {
        let mut statuses = self.members.values().filter_map(|it| it.status.as_ref());
        self.links.len() < self.members.len() || statuses.any(|it| it.links.len() < self.members.len())
    }

    pub(super) fn given_up(&self) -> BTreeSet<Peer> {
        self.stable.with_fate(Fate::GivenUp).cloned().collect()
    }

    /// Returns the former members that may still be running.
    pub(super) fn missing(&self) -> BTreeSet<Peer> {
        self.stable.absent().map(|(peer, _)| peer.clone()).chain(self.given_up()).collect()
    }

    pub(super) fn is_minority(&self) -> bool {
        !self.is_majority_with(|_| true)
    }

    /// Returns `true` while the leases from a majority run.
    pub(super) fn has_lease(&self, now: Duration) -> bool {
        let trusts_links = self.rules.breaks(Mutation::TrustLinks);
        self.is_majority_with(|member| now < member.lease_end || (trusts_links && member.route.via.is_none()))
    }

    /// Returns the time until which the leases from a majority run, if the others are known to outwait them.
    pub(super) fn lease_end(&self) -> Option<Duration> {
        if self.members.values().any(|member| member.voting == Voting::Nominations) {
            return None;
        }
        let ends = self.members.values().map(|member| member.lease_end);
        ends.filter(|end| self.is_majority_with(|member| member.lease_end >= *end)).max()
    }

    /// Returns the next time at which the lease from a member ends.
    pub(super) fn next_lease_end(&self, now: Duration) -> Option<Duration> {
        self.members.values().map(|member| member.lease_end).filter(|end| now < *end).min()
    }

    /// Returns `true` if this node and the members that `counts` selects are a majority.
    fn is_majority_with(&self, counts: impl Fn(&Member) -> bool) -> bool {
        let is_counted = |voter: &Peer| *voter == self.me || self.members.get(voter).is_some_and(&counts);
        self.stable.voters().shortfall(is_counted).is_none()
    }

    pub(super) fn is_outranked(&self) -> bool {
        !self.outranked_by.is_empty()
    }

    /// Returns `true` if the nodes that stay would lose the majority without this one.
    pub(super) fn is_needed_for_majority(&self) -> bool {
        self.stable.is_needed_for_majority()
    }

    /// Returns the nodes that get partitions: those that still reach each other once the draining ones have stopped.
    pub(super) fn takers(&self) -> BTreeSet<Peer> {
        let others = self.members.iter().filter(|(_, it)| !it.draining).map(|(peer, _)| peer);
        let staying: BTreeSet<&Peer> = others.chain((!self.draining).then_some(&self.me)).collect();
        let may_part = staying.len() <= self.members.len() && self.lacks_links();
        match may_part && !self.rules.breaks(Mutation::StrandPartitions) {
            true => self.first_part(staying),
            false => staying.into_iter().cloned().collect(),
        }
    }

    /// Returns the largest connected part of `nodes`, and in a tie the one with the lowest name.
    fn first_part(&self, mut nodes: BTreeSet<&Peer>) -> BTreeSet<Peer> {
        let names = |from: &Peer, to: &Peer| {
            let theirs = self.members.get(from).and_then(|it| it.status.as_ref()).map(|it| &it.links);
            theirs
                .or((*from == self.me).then_some(&self.links))
                .is_some_and(|all| all.iter().any(|it| it.peer == *to))
        };
        let mut parts: Vec<BTreeSet<Peer>> = Vec::new();
        while let Some(first) = nodes.pop_first() {
            let (mut part, mut open) = (BTreeSet::new(), vec![first]);
            while let Some(from) = open.pop() {
                let linked: Vec<&Peer> =
                    nodes.iter().copied().filter(|to| names(from, to) || names(to, from)).collect();
                nodes.retain(|it| !linked.contains(it));
                open.extend(linked);
                part.insert(from.clone());
            }
            parts.push(part);
        }
        parts.into_iter().min_by_key(|part| Reverse(part.len())).unwrap_or_default()
    }
}

// Inputs.
impl Roster {
    /// Handles this node's links to serving nodes, also if only the time has changed. `has_ended` selects the nodes that
    /// have said goodbye. `complete` is true if this node knows of each node in its view whether it serves.
    pub(super) fn handle_links(
        &mut self,
        links: Vec<Link>,
        has_ended: impl Fn(&Peer) -> bool,
        (draining, complete): (bool, bool),
        now: Duration,
    ) {
        let ended: Vec<Peer> = self.members.keys().filter(|peer| has_ended(peer)).cloned().collect();
        for peer in &ended {
            self.stable.handle_goodbye(peer, now);
        }
        let is_due = self.stable.poll_timeout().is_some_and(|due| due <= now);
        let has_changed = links != self.links || complete != self.complete || draining != self.draining;
        self.links = links;
        self.complete = complete;
        self.draining = draining;
        if is_due || has_changed || !ended.is_empty() {
            self.refresh(now);
        }
    }

    /// Handles a status, which may answer one that was sent at `asked`. Returns `false` if its sender is no member.
    /// Release 0.1.2 sends no `payload`.
    pub(super) fn handle_status(
        &mut self,
        mut status: Status,
        payload: Option<StatusPayload>,
        asked: Option<Duration>,
        now: Duration,
    ) -> bool {
        let is_news = self.is_news(&status);
        let (from, mut departures) = (status.from.clone(), std::mem::take(&mut status.departures));
        let Some(member) = self.members.get_mut(&from) else { return false };
        if let Some(asked) = asked {
            member.lease_end = member.lease_end.max(asked.saturating_add(self.lease));
            member.is_relayed |= member.route.via.is_some();
        }
        if !is_news {
            return true;
        }
        let (ballot, tenancy) = payload.map(|payload| (payload.ballot, payload.tenancy)).unzip();
        member.status = Some(status);
        member.tenancy = tenancy;
        member.voting = if ballot.is_some() { Voting::Ballots } else { Voting::Nominations };
        // A node that has never met the others that are gone must not wait for them.
        let missing = self.missing();
        for peer in std::mem::take(&mut departures.ended) {
            if self.members.contains_key(&peer) || missing.contains(&peer) {
                self.stable.handle_goodbye(&peer, now);
            }
        }
        self.update_members(now);
        // The sender's confirmation must not count before its ballot.
        self.observe(false, now);
        let (missing, absent) = (self.missing(), &departures.absent);
        departures
            .given_up
            .retain(|peer| *peer == self.me || missing.contains(peer) || absent.contains(peer));
        self.stable.handle_message(&from, departures, ballot, now);
        self.refresh(now);
        true
    }

    pub(super) fn handle_tenancy(&mut self, mut tenancy: Tenancy) {
        if self.rules.breaks(Mutation::NothingDeclined) {
            tenancy.declined.clear();
        }
        if tenancy != self.tenancy {
            self.tenancy = tenancy;
            self.version += 1;
        }
    }

    /// Gives up the absent nodes, which makes this side the majority.
    pub(super) fn give_up_absent(&mut self, now: Duration) {
        self.stable.accept_loss(now);
        self.refresh(now);
    }

    /// Returns the latest incarnation of each node that is at most two links away, and its route.
    fn reachable(&self) -> BTreeMap<Peer, (Route, bool)> {
        let mut relays: Vec<&Link> =
            self.links.iter().filter(|_| !self.rules.breaks(Mutation::NoRelay)).collect();
        relays.sort_by_key(|relay| relay.draining);
        let direct = self.links.iter().map(|link| (link, link, false));
        let relayed = relays.into_iter().flat_map(|relay| {
            let status = self.members.get(&relay.peer).and_then(|it| it.status.as_ref());
            status.into_iter().flat_map(|it| &it.links).map(move |link| (link, relay, true))
        });
        let ended: BTreeSet<&Peer> = self.stable.with_fate(Fate::Ended).collect();
        let mut found: BTreeMap<&NodeId, (&Link, Route)> = BTreeMap::new();
        for (link, first, is_relayed) in direct.chain(relayed) {
            let peer = &link.peer;
            let is_new = found.get(&peer.node).is_none_or(|(it, _)| it.peer.incarnation < peer.incarnation);
            if is_new && peer.node != self.me.node && !ended.contains(peer) && !ended.contains(&first.peer) {
                let via = is_relayed.then(|| (first.peer.clone(), link.slot));
                found.insert(&peer.node, (link, Route { slot: first.slot, via }));
            }
        }
        found.into_values().map(|(link, route)| (link.peer.clone(), (route, link.draining))).collect()
    }

    /// Returns the end of the lease from a peer that becomes a member.
    ///
    /// A new voter counts before its first answer, or its arrival would interrupt every owner. It cannot stand in for
    /// another until it has confirmed the view. An absent voter could, and may not know that this node is back.
    fn first_lease_end(&self, peer: &Peer, now: Duration) -> Duration {
        let was_absent = self.stable.absent().any(|(absent, _)| absent == peer);
        if was_absent { now } else { now.saturating_add(self.lease) }
    }

    fn refresh(&mut self, now: Duration) {
        self.update_members(now);
        self.observe(self.is_agreed(), now);
        self.outranked_by.retain(|peer| self.stable.absent().any(|(absent, _)| absent == peer));
        let shared = (self.links.clone(), self.hash(), self.departures(&self.me));
        let has_news = self.stable.poll_audience().is_some();
        self.version += u64::from(has_news || shared != self.shared);
        self.shared = shared;
    }

    /// Gives the members to the stable view.
    fn observe(&mut self, is_agreed: bool, now: Duration) {
        let mut seen = Observation { is_agreed, ..Observation::default() };
        let others = self.members.iter().map(|(peer, member)| (peer, member.voting, member.draining));
        for (peer, voting, draining) in others.chain([(&self.me, Voting::Ballots, self.draining)]) {
            seen.view.insert(peer.clone());
            seen.members.insert(peer.clone(), voting);
            if draining {
                seen.draining.insert(peer.clone());
            }
        }
        self.stable.handle_observation(seen, now);
    }

    fn update_members(&mut self, now: Duration) {
        let reachable = self.reachable();
        let has_lost_relay = |(peer, it): &(&Peer, &Member)| {
            let is_lost =
                |(relay, _): &(Peer, u32)| reachable.get(relay).is_none_or(|(to, _)| to.via.is_some());
            it.is_relayed && !reachable.contains_key(*peer) && it.route.via.as_ref().is_some_and(is_lost)
        };
        let hidden: Vec<&Peer> = self.members.iter().filter(has_lost_relay).map(|(peer, _)| peer).collect();
        if !hidden.is_empty() && !self.rules.breaks(Mutation::BothEndsTakeOver) {
            let first = self.first_part(reachable.keys().chain(hidden).chain([&self.me]).collect());
            self.outranked_by = if first.contains(&self.me) { BTreeSet::new() } else { first };
        }
        let mut before = std::mem::take(&mut self.members);
        for (peer, (route, draining)) in reachable {
            let member = match before.remove(&peer) {
                Some(known) => {
                    let is_relayed = known.is_relayed && route.via.is_some();
                    Member { route, draining, is_relayed, ..known }
                }
                None => {
                    let lease_end = self.first_lease_end(&peer, now);
                    Member {
                        route,
                        draining,
                        status: None,
                        voting: Voting::Unknown,
                        tenancy: None,
                        lease_end,
                        is_relayed: false,
                    }
                }
            };
            self.members.insert(peer, member);
        }
        for peer in before.keys() {
            self.stable.handle_link_down(peer);
        }
        let all: BTreeSet<Peer> = self.members.keys().chain([&self.me]).cloned().collect();
        let hash = key_hash(&postcard::to_allocvec(&all).unwrap_or_default());
        self.version += u64::from(std::mem::replace(&mut self.shared.1, hash) != hash);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    fn peer(name: &str) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
    }

    fn links(names: &[&str]) -> Vec<Link> {
        names.iter().map(|name| Link { peer: peer(name), slot: 0, draining: false }).collect()
    }

    // Catches: a majority that rests on a broken link, or on a relay's outdated list of links.
    #[test]
    fn a_member_counts_only_while_it_answers() {
        let config = ServiceConfig::new("s");
        let mut roster = Roster::new(peer("a"), &config);
        let lease = Terms::of(&config).lease();
        let status = |from, to| Status {
            from: peer(from),
            version: 1,
            links: links(to),
            members: 0,
            departures: Departures::default(),
        };
        roster.handle_links(links(&["b"]), |_| false, (false, true), Duration::ZERO);
        roster.handle_status(status("b", &["a", "c", "d", "e"]), None, None, Duration::ZERO);
        assert_eq!(roster.relay(&peer("c")), Some(peer("b")));
        assert!(roster.has_lease(lease / 2) && !roster.has_lease(lease));
        roster.handle_status(status("c", &["b", "d", "e"]), None, Some(lease), lease * 3 / 2);
        assert!(!roster.has_lease(lease * 3 / 2), "the relay has not answered");
        roster.handle_status(status("b", &["a", "c", "d", "e"]), None, Some(lease), lease * 3 / 2);
        assert!(roster.has_lease(lease * 3 / 2) && !roster.has_lease(lease * 2));
    }
}
