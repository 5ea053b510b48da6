//! The members of a service, the route to each, and the side of a split. This core does no I/O.
//!
//! A serving node is a member if this node has a link to it, or to a node that has. Two nodes that lose only their link
//! therefore stay members, and talk through a bridge. Members learn of each other's links from a [`Status`]. The
//! majority is counted among the members, because the scope's nodes never agree on a view while a link is missing.
//!
//! # Invariants
//! * If all members agree on who the members are, none of them has a link to a serving node outside that set.
//! * A member counts for this node's [lease](super::lease) only while it answers, whatever its route.
//! * If the loss of a bridge splits the members, they all rank the connected components alike, and only the first
//!   continues.

mod route;
mod version;

use std::time::Duration;

use super::ServiceConfig;
use super::delta::{Decoder, Encoder};
use super::lease::Terms;
use super::placement::Declined;
use super::rules::{Mutation, Rules};
use super::wire::{Contents, Link, Renewal, Status, StatusPayload, Tenancy};
use crate::majority::{Departures, Fate, Observation, StableView, Voters};
use crate::requests::wire::encode;
use crate::ring::key_hash;
use crate::types::sort::{sort, sort_by_key};
use crate::types::{Peer, VecMap, VecSet};

pub(crate) use route::{MemberRoutes, Route};
use route::{Reachable, RouteFinder, largest_component};
use version::StatusVersion;

/// The number of the latest ended members that a status names.
const MAX_ENDED: usize = 64;

/// This node's own condition, as the service's cache reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct OwnState {
    pub(super) draining: bool,
    /// True if this node knows of each node in its view whether it serves.
    pub(super) complete: bool,
}

/// The result of handling a status or a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reception {
    /// The receiver does not count the sender as a member.
    NoMember,
    /// The renewal refers to a status that the receiver lacks.
    UnknownStatus,
    /// The receiver already had this status, or a later one.
    Known,
    News,
}

impl Reception {
    pub(super) fn is_accepted(self) -> bool {
        matches!(self, Self::Known | Self::News)
    }
}

/// Another node that serves or is draining.
#[derive(Debug)]
struct Member {
    route: Route,
    draining: bool,
    /// The latest status that the member has sent.
    status: Option<Status>,
    /// The links of that status to nodes that this one has no link to. Only they can add a route.
    further_links: Vec<Link>,
    encoder: Encoder,
    decoder: Decoder,
    /// `None` until its first status.
    tenancy: Option<Tenancy>,
    /// When the lease from this member ends.
    lease_end: Duration,
    /// True if it has answered through a bridge since this node last had a link to it.
    has_answered_via_bridge: bool,
}

impl Member {
    fn new(reachable: Reachable, lease_end: Duration) -> Self {
        Self {
            route: reachable.route,
            draining: reachable.draining,
            status: None,
            further_links: Vec::new(),
            encoder: Encoder::default(),
            decoder: Decoder::default(),
            tenancy: None,
            lease_end,
            has_answered_via_bridge: false,
        }
    }

    /// Returns the links that the member's latest status names.
    fn links(&self) -> &[Link] {
        self.status.as_ref().map_or(&[], |status| &status.links)
    }

    /// Returns `true` if the member's status with this version, or a later one, is known.
    fn has_status(&self, version: u64) -> bool {
        self.status.as_ref().is_some_and(|known| known.version >= version)
    }

    /// Updates `further_links`. `near` are this node and those that it has a link to.
    fn find_further_links(&mut self, near: &VecSet<Peer>) {
        self.further_links = self.links().iter().filter(|link| !near.contains(&link.peer)).cloned().collect();
    }

    /// Extends the lease from the member, if its message answers one that was sent at `asked`.
    fn extend_lease(&mut self, asked: Option<Duration>, lease: Duration) {
        let Some(asked) = asked else { return };
        self.lease_end = self.lease_end.max(asked.saturating_add(lease));
        if self.route.is_bridged() {
            self.has_answered_via_bridge = true;
        }
    }

    fn handle_route(&mut self, reachable: Reachable) {
        self.route = reachable.route;
        self.draining = reachable.draining;
        if !self.route.is_bridged() {
            self.has_answered_via_bridge = false;
        }
    }
}

/// The members of one service as this node sees them; see the [module documentation](self). Methods are getters and
/// inputs.
#[derive(Debug)]
pub(super) struct Roster {
    me: Peer,
    rules: Rules,
    /// The length of a lease.
    lease: Duration,
    /// The majority vote among the members.
    stable: StableView,
    /// This node's links to serving nodes.
    links: Vec<Link>,
    /// The peers of `links`, and this node.
    near: VecSet<Peer>,
    own: OwnState,
    tenancy: Tenancy,
    members: VecMap<Peer, Member>,
    /// The absent nodes that were running when their bridge was lost, and that continue instead of this one.
    outranked_by: VecSet<Peer>,
    version: StatusVersion,
    /// The number of times that the members and the vote have been derived.
    refreshes: u64,
}

// Getters.
impl Roster {
    pub(super) fn new(me: Peer, config: &ServiceConfig) -> Self {
        // If no majority is needed, the table decides when a minority takes over.
        let awaits_replacements = config.needs_majority() && config.accepts_replacements();
        Self {
            stable: StableView::new(me.clone(), config.minority_grace, awaits_replacements),
            near: VecSet::from([me.clone()]),
            me,
            rules: config.rules,
            lease: Terms::of(config).lease(),
            links: Vec::new(),
            own: OwnState::default(),
            tenancy: Tenancy::default(),
            members: VecMap::new(),
            outranked_by: VecSet::new(),
            version: StatusVersion::default(),
            refreshes: 0,
        }
    }

    pub(super) fn routes(&self) -> MemberRoutes {
        self.members.iter().map(|(peer, member)| (peer.clone(), member.route.clone())).collect()
    }

    /// Returns the node that has a link to `peer`, which may be this one. Returns `None` unless `peer` is a member or
    /// this node.
    pub(super) fn bridge(&self, peer: &Peer) -> Option<Peer> {
        if *peer == self.me {
            return Some(self.me.clone());
        }
        let route = &self.members.get(peer)?.route;
        Some(route.bridge().unwrap_or(&self.me).clone())
    }

    /// Returns the hash of the members, including this node.
    pub(super) fn hash(&self) -> u64 {
        self.version.members_hash()
    }

    /// Returns the version of this node's status.
    pub(super) fn version(&self) -> u64 {
        self.version.number()
    }

    /// Returns a number that changes with the members, their statuses and the vote, but not with their leases.
    pub(super) fn revision(&self) -> u64 {
        self.refreshes
    }

    /// Returns `true` if a timer of the vote has expired.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.stable.poll_timeout().is_some_and(|due| due <= now)
    }

    /// Returns the status message for the member `to`: this node's links, the hash of its members, and the former
    /// members.
    pub(super) fn status(&self, to: &Peer) -> Status {
        Status {
            from: self.me.clone(),
            version: self.version(),
            links: self.links.clone(),
            members: self.hash(),
            departures: self.departures(to),
        }
    }

    /// Returns the payload of the status: this node's vote and its tenancy.
    pub(super) fn status_payload(&self, now: Duration) -> StatusPayload {
        StatusPayload { ballot: self.stable.ballot(now), tenancy: self.tenancy.clone() }
    }

    /// Returns the partitions that this node and each member fail to start.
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

    /// Returns the tenancy of each member that neither drains nor declines the partition.
    fn stand_ins(&self, partition: u32) -> impl Iterator<Item = &Tenancy> {
        let staying = self.members.values().filter(|member| !member.draining);
        let tenancies = staying.filter_map(|member| member.tenancy.as_ref());
        tenancies.filter(move |tenancy| !tenancy.declined.contains(&partition))
    }

    /// Returns `true` if the member has reported that it may have actors, whose hand-over may need this node as a
    /// bridge.
    pub(super) fn has_actors(&self, peer: &Peer) -> bool {
        let tenancy = self.members.get(peer).and_then(|member| member.tenancy.as_ref());
        tenancy.is_some_and(|tenancy| tenancy.has_actors)
    }

    /// Returns `false` if the latest start of an actor on this member has succeeded.
    pub(super) fn fails_starts(&self, peer: &Peer) -> bool {
        let tenancy = self.members.get(peer).and_then(|member| member.tenancy.as_ref());
        tenancy.is_none_or(|tenancy| tenancy.fails_starts)
    }

    /// See [`Standing::is_forked`](super::wire::Standing::is_forked).
    pub(super) fn has_forked_member(&self) -> bool {
        let mut tenancies = self.members.values().filter_map(|member| member.tenancy.as_ref());
        tenancies.any(|tenancy| tenancy.standing.is_forked)
    }

    /// Returns the longest timeout among the members that drain their actors, or zero.
    pub(super) fn longest_drain(&self) -> Duration {
        let tenancies = self.members.values().filter_map(|member| member.tenancy.as_ref());
        tenancies.filter_map(|tenancy| tenancy.standing.drain_timeout).max().unwrap_or_default()
    }

    /// Returns the former members to name in a status for `to`, with at most the latest `MAX_ENDED` of those that have
    /// ended.
    fn departures(&self, to: &Peer) -> Departures {
        let mut departures = self.stable.departures(to, |_| true);
        let surplus = departures.ended.len().saturating_sub(MAX_ENDED);
        departures.ended.drain(..surplus);
        departures
    }

    /// Returns `true` if every member that this node has a link to has named its own links.
    pub(super) fn is_complete(&self) -> bool {
        let has_reported = |member: &Member| member.route.is_bridged() || member.status.is_some();
        self.own.complete && self.members.values().all(has_reported)
    }

    /// Returns `true` if every member has reported the same members as this node has.
    pub(super) fn is_agreed(&self) -> bool {
        let agrees =
            |member: &Member| member.status.as_ref().is_some_and(|status| status.members == self.hash());
        self.own.complete && self.members.values().all(agrees)
    }

    /// Returns `true` if some member lacks a link to another.
    pub(super) fn lacks_links(&self) -> bool {
        let needed = self.members.len();
        let mut statuses = self.members.values().filter_map(|member| member.status.as_ref());
        self.links.len() < needed || statuses.any(|status| status.links.len() < needed)
    }

    /// Returns the absent nodes whose loss this side has accepted.
    pub(super) fn given_up(&self) -> VecSet<Peer> {
        self.stable.with_fate(Fate::GivenUp).cloned().collect()
    }

    /// Returns the former members that may still be running.
    pub(super) fn missing(&self) -> VecSet<Peer> {
        self.stable.absent().map(|(peer, _)| peer.clone()).chain(self.given_up()).collect()
    }

    pub(super) fn is_minority(&self) -> bool {
        !self.is_majority_with(|_| true)
    }

    /// Returns the voters, if this side is a minority of them.
    pub(super) fn outvoted_by(&self) -> Option<Voters> {
        self.is_minority().then(|| self.stable.voters().clone())
    }

    /// Returns `true` while the leases from a majority run.
    pub(super) fn has_lease(&self, now: Duration) -> bool {
        let has_renewed = |member: &Member| now < member.lease_end;
        if self.rules.breaks(Mutation::TrustLinks) {
            return self.is_majority_with(|member| has_renewed(member) || !member.route.is_bridged());
        }
        self.is_majority_with(has_renewed)
    }

    /// Returns the time until which the leases from a majority run.
    pub(super) fn lease_end(&self) -> Option<Duration> {
        let has_majority_until = |end: &Duration| self.is_majority_with(|member| member.lease_end >= *end);
        let mut ends: Vec<Duration> = self.members.values().map(|member| member.lease_end).collect();
        sort(&mut ends);
        ends.dedup();
        ends.truncate(ends.partition_point(has_majority_until));
        ends.pop()
    }

    /// Returns the index of a member among all, and their number.
    pub(super) fn place_of(&self, member: &Peer) -> (usize, usize) {
        (self.members.before(member).len(), self.members.len())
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

    /// Returns `true` if nodes that this one has lost together with their bridge take over instead of it.
    pub(super) fn is_outranked(&self) -> bool {
        !self.outranked_by.is_empty()
    }

    /// Returns `true` if the nodes that stay would lose the majority without this one.
    pub(super) fn is_needed_for_majority(&self) -> bool {
        self.stable.is_needed_for_majority()
    }

    /// See [`StableView::awaits_own_vote`].
    pub(super) fn awaits_own_vote(&self) -> bool {
        self.stable.awaits_own_vote()
    }

    /// Returns the nodes that get partitions: those that still reach each other once the draining ones have stopped.
    pub(super) fn takers(&self) -> VecSet<Peer> {
        let others = self.members.iter().filter(|(_, member)| !member.draining);
        let mut staying: VecSet<&Peer> = others.map(|(peer, _)| peer).collect();
        if !self.own.draining {
            staying.insert(&self.me);
        }
        // A draining node may be the only bridge between two of the others.
        let is_any_draining = staying.len() < self.members.len() + 1;
        if is_any_draining && self.lacks_links() && !self.rules.breaks(Mutation::StrandPartitions) {
            return self.first_component(staying);
        }
        staying.into_iter().cloned().collect()
    }

    /// Returns the connected component of `nodes` that continues if they split. A link counts if either end names it.
    fn first_component(&self, nodes: VecSet<&Peer>) -> VecSet<Peer> {
        let names_link = |from: &Peer, to: &Peer| self.links_of(from).iter().any(|link| link.peer == *to);
        largest_component(nodes, |one, other| names_link(one, other) || names_link(other, one))
    }

    /// Returns the known links of a member or of this node.
    fn links_of(&self, peer: &Peer) -> &[Link] {
        if *peer == self.me {
            return &self.links;
        }
        self.members.get(peer).map_or(&[], Member::links)
    }
}

// Inputs.
impl Roster {
    /// Handles this node's links to serving nodes, also if only the time has changed. `has_ended` selects the nodes
    /// that have said goodbye.
    pub(super) fn handle_links(
        &mut self,
        links: Vec<Link>,
        has_ended: impl Fn(&Peer) -> bool,
        own: OwnState,
        now: Duration,
    ) {
        let ended: Vec<Peer> = self.members.keys().filter(|peer| has_ended(peer)).cloned().collect();
        for peer in &ended {
            self.stable.handle_goodbye(peer, now);
        }
        let is_due = self.is_due(now);
        let has_changed = links != self.links || own != self.own;
        if links != self.links {
            self.near = links.iter().map(|link| &link.peer).chain([&self.me]).cloned().collect();
            for member in self.members.values_mut() {
                member.find_further_links(&self.near);
            }
        }
        self.links = links;
        self.own = own;
        if is_due || has_changed || !ended.is_empty() {
            self.refresh(now);
        }
    }

    /// Returns the renewal to send to a member and its payload, and counts the current status as sent.
    pub(super) fn next_renewal(&mut self, to: &Peer, now: Duration) -> Option<(Renewal, Vec<u8>)> {
        let version = self.version();
        let (contents, block) = if self.members.get(to)?.encoder.has_sent(version) {
            (Contents::Unchanged { version }, Vec::new())
        } else {
            let status = encode(&(self.status(to), self.status_payload(now)), b"");
            self.members.get_mut(to)?.encoder.encode(version, status)
        };
        Some((Renewal { incarnation: self.me.incarnation, contents }, block))
    }

    /// Makes the next renewal for a member independent of the earlier ones.
    pub(super) fn forget_sent_status(&mut self, to: &Peer) {
        if let Some(member) = self.members.get_mut(to) {
            member.encoder = Encoder::default();
        }
    }

    /// Handles a renewal, which may answer one that was sent at `asked`.
    pub(super) fn handle_renewal(
        &mut self,
        from: &Peer,
        contents: Contents,
        block: &[u8],
        asked: Option<Duration>,
        now: Duration,
    ) -> Reception {
        let Some(member) = self.members.get_mut(from) else { return Reception::NoMember };
        match contents {
            Contents::Unchanged { version } if member.has_status(version) => {
                member.extend_lease(asked, self.lease);
                Reception::Known
            }
            Contents::Unchanged { .. } => Reception::UnknownStatus,
            Contents::Compressed { len, base } => {
                // The member may have restarted the exchange because it lacks this node's status.
                if base.is_none() && asked.is_none() {
                    member.encoder = Encoder::default();
                }
                let encoded = member.decoder.decode(len, base, block);
                match encoded.map(postcard::from_bytes::<(Status, StatusPayload)>) {
                    Some(Ok((status, payload))) if status.from == *from => {
                        self.handle_status(status, payload, asked, now)
                    }
                    Some(_) | None => Reception::UnknownStatus,
                }
            }
        }
    }

    /// Handles a status, which may answer one that was sent at `asked`.
    pub(super) fn handle_status(
        &mut self,
        mut status: Status,
        payload: StatusPayload,
        asked: Option<Duration>,
        now: Duration,
    ) -> Reception {
        let from = status.from.clone();
        let mut departures = std::mem::take(&mut status.departures);
        let Some(member) = self.members.get_mut(&from) else { return Reception::NoMember };
        member.extend_lease(asked, self.lease);
        if member.has_status(status.version) {
            return Reception::Known;
        }
        member.status = Some(status);
        member.find_further_links(&self.near);
        member.tenancy = Some(payload.tenancy);

        self.handle_reported_ends(&departures.ended, now);
        self.update_members(now);
        // Without agreement for now: the vote must not count the sender as agreeing before it has the sender's ballot.
        self.observe(false, now);
        self.forget_unknown_losses(&mut departures);
        self.stable.handle_ballot(&from, departures, payload.ballot, now);
        self.refresh(now);
        Reception::News
    }

    /// Handles the nodes that a member reports to have shut down, as far as this node has met them. The majority vote
    /// records those that this node has never met when it gets the member's message, and passes them on to any node
    /// that still counts their votes.
    fn handle_reported_ends(&mut self, ended: &[Peer], now: Duration) {
        let missing = self.missing();
        for peer in ended {
            if self.members.contains_key(peer) || missing.contains(peer) {
                self.stable.handle_goodbye(peer, now);
            }
        }
    }

    /// Removes from `departures` the given-up nodes that this node does not miss. It would otherwise count them as
    /// missing, and delay its claims for nodes that it has never met.
    fn forget_unknown_losses(&self, departures: &mut Departures) {
        let missing = self.missing();
        departures.given_up.retain(|peer| missing.contains(peer));
    }

    /// Records this node's tenancy. A change gives the status a new version, so that the members learn of it.
    pub(super) fn handle_tenancy(&mut self, mut tenancy: Tenancy) {
        if self.rules.breaks(Mutation::NothingDeclined) {
            tenancy.declined.clear();
        }
        if tenancy != self.tenancy {
            self.tenancy = tenancy;
            self.version.advance();
        }
    }

    pub(super) fn shorten_leases(&mut self, time: Duration) {
        for member in self.members.values_mut() {
            member.lease_end = member.lease_end.saturating_sub(time);
        }
    }

    /// Gives up the absent nodes, which makes this side the majority.
    pub(super) fn give_up_absent(&mut self, now: Duration) {
        self.stable.accept_loss(now);
        self.refresh(now);
    }

    /// Returns the latest incarnation of each node that is at most two links away, and its route.
    fn reachable(&self) -> VecMap<Peer, Reachable> {
        let ended = self.stable.with_fate(Fate::Ended).collect();
        let mut finder = RouteFinder::new(&self.me.node, ended);
        // The first route wins, so direct links come first, and draining bridges last.
        for link in &self.links {
            finder.add_direct(link);
        }
        if self.rules.breaks(Mutation::NoRelay) {
            return finder.finish();
        }
        let mut to_bridges: Vec<&Link> = self.links.iter().collect();
        sort_by_key(&mut to_bridges, |link| link.draining);
        for to_bridge in to_bridges {
            let Some(bridge) = self.members.get(&to_bridge.peer) else { continue };
            for link in &bridge.further_links {
                finder.add_bridged(to_bridge, link);
            }
        }
        finder.finish()
    }

    /// Returns the end of the lease from a peer that becomes a member.
    ///
    /// A new node counts before its first answer, or its arrival would interrupt every owner. That is safe, because it
    /// cannot replace another voter until it has confirmed the view. A voter that returns has its vote at once, and may
    /// not know that this node is back, so it must answer first.
    fn first_lease_end(&self, peer: &Peer, now: Duration) -> Duration {
        let was_absent = self.stable.absent().any(|(absent, _)| absent == peer);
        if was_absent { now } else { now.saturating_add(self.lease) }
    }

    /// Derives the members, the vote and the version of the status from the latest inputs.
    fn refresh(&mut self, now: Duration) {
        self.refreshes += 1;
        self.update_members(now);
        self.observe(self.is_agreed(), now);
        self.outranked_by.retain(|peer| self.stable.absent().any(|(absent, _)| absent == peer));
        let departures = self.departures(&self.me);
        let has_voting_news = self.stable.poll_audience().is_some();
        self.version.set_contents(&self.links, departures, has_voting_news);
    }

    /// Passes the current members to the majority vote.
    fn observe(&mut self, is_agreed: bool, now: Duration) {
        let mut seen = Observation { is_agreed, ..Observation::default() };
        let others = self.members.iter().map(|(peer, member)| (peer, member.draining));
        for (peer, draining) in others.chain([(&self.me, self.own.draining)]) {
            seen.view.insert(peer.clone());
            seen.members.insert(peer.clone());
            if draining {
                seen.draining.insert(peer.clone());
            }
        }
        self.stable.handle_observation(seen, now);
    }

    /// Makes the reachable nodes the members.
    fn update_members(&mut self, now: Duration) {
        let reachable = self.reachable();
        if !self.rules.breaks(Mutation::BothEndsTakeOver) {
            self.rank_after_bridge_loss(&reachable);
        }
        let mut former = std::mem::take(&mut self.members);
        for (peer, reached) in reachable {
            let member = match former.remove(&peer) {
                Some(mut member) => {
                    member.handle_route(reached);
                    member
                }
                None => Member::new(reached, self.first_lease_end(&peer, now)),
            };
            self.members.insert(peer, member);
        }
        for peer in former.keys() {
            self.stable.handle_link_down(peer);
        }
        let all: VecSet<Peer> = self.members.keys().chain([&self.me]).cloned().collect();
        let encoded = postcard::to_allocvec(&all).unwrap_or_default();
        self.version.set_members_hash(key_hash(&encoded));
    }

    /// Decides which side continues, if members become unreachable only because the link to their bridge is gone. They
    /// are probably still running, and rank the sides in the same way.
    fn rank_after_bridge_loss(&mut self, reachable: &VecMap<Peer, Reachable>) {
        let has_link_to =
            |peer: &Peer| reachable.get(peer).is_some_and(|reached| !reached.route.is_bridged());
        let mut hidden = Vec::new();
        for (peer, member) in &self.members {
            let has_lost_bridge = member.route.bridge().is_some_and(|bridge| !has_link_to(bridge));
            if has_lost_bridge && member.has_answered_via_bridge && !reachable.contains_key(peer) {
                hidden.push(peer);
            }
        }
        if hidden.is_empty() {
            return;
        }
        let running = reachable.keys().chain(hidden).chain([&self.me]).collect();
        let first = self.first_component(running);
        self.outranked_by = if first.contains(&self.me) { VecSet::new() } else { first };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    fn peer(name: &str) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
    }

    fn links(names: &[&str]) -> Vec<Link> {
        names.iter().map(|name| Link { peer: peer(name), slot: 0, draining: false }).collect()
    }

    /// Gives the roster links to `other` and to `count` more nodes.
    fn link(roster: &mut Roster, other: &str, count: u32) {
        let mut all = links(&[other]);
        all.extend((0..count).map(|slot| Link {
            peer: peer(&format!("node-{slot}")),
            slot,
            draining: false,
        }));
        roster.handle_links(all, |_| false, OwnState { draining: false, complete: true }, Duration::ZERO);
    }

    fn pair(others: u32) -> [Roster; 2] {
        [("a", "b"), ("b", "a")].map(|(me, other)| {
            let mut roster = Roster::new(peer(me), &ServiceConfig::new("s"));
            link(&mut roster, other, others);
            roster
        })
    }

    /// Delivers the next renewal. Returns the result, and the size of the payload.
    fn renew(from: &mut Roster, to: &mut Roster, asked: Option<Duration>) -> (Reception, usize) {
        let (renewal, block) = from.next_renewal(&to.me, Duration::ZERO).unwrap();
        (to.handle_renewal(&from.me, renewal.contents, &block, asked, Duration::ZERO), block.len())
    }

    #[test]
    fn a_renewal_carries_only_the_changes() {
        let [mut a, mut b] = pair(48);
        assert_eq!(renew(&mut a, &mut b, None).0, Reception::News);
        assert_eq!(renew(&mut a, &mut b, None), (Reception::Known, 0));
        link(&mut a, "b", 49);
        let (reception, len) = renew(&mut a, &mut b, None);
        assert_eq!(reception, Reception::News);
        assert!(len < 150, "{len}");
        assert_eq!(b.links_of(&a.me), a.links);
    }

    // Catches: a lease from a member whose status was lost, and an exchange that does not recover from the loss.
    #[test]
    fn a_renewal_counts_only_with_its_status() {
        let [mut a, mut b] = pair(0);
        let late = Duration::from_secs(60);
        renew(&mut a, &mut b, None);
        a.handle_tenancy(Tenancy { has_actors: true, ..Tenancy::default() });
        let _lost = a.next_renewal(&b.me, Duration::ZERO);
        assert_eq!(renew(&mut a, &mut b, Some(late)), (Reception::UnknownStatus, 0));
        a.handle_tenancy(Tenancy::default());
        assert_eq!(renew(&mut a, &mut b, Some(late)).0, Reception::UnknownStatus);
        assert_eq!(b.next_lease_end(late), None);

        b.forget_sent_status(&a.me);
        renew(&mut b, &mut a, None);
        assert_eq!(renew(&mut a, &mut b, Some(late)).0, Reception::News);
        assert_eq!(b.next_lease_end(late), Some(late + b.lease));
    }

    // Catches: a majority that rests on a broken link, or on a bridge's outdated list of links.
    #[test]
    fn a_member_counts_only_while_it_answers() {
        let config = ServiceConfig::new("s");
        let mut roster = Roster::new(peer("a"), &config);
        let lease = Terms::of(&config).lease();
        let payload = || Roster::new(peer("b"), &config).status_payload(Duration::ZERO);
        let status = |from, to| Status {
            from: peer(from),
            version: 1,
            links: links(to),
            members: 0,
            departures: Departures::default(),
        };
        roster.handle_links(
            links(&["b"]),
            |_| false,
            OwnState { draining: false, complete: true },
            Duration::ZERO,
        );
        roster.handle_status(status("b", &["a", "c", "d", "e"]), payload(), None, Duration::ZERO);
        assert_eq!(roster.bridge(&peer("c")), Some(peer("b")));
        assert!(roster.has_lease(lease / 2) && !roster.has_lease(lease));
        roster.handle_status(status("c", &["b", "d", "e"]), payload(), Some(lease), lease * 3 / 2);
        assert!(!roster.has_lease(lease * 3 / 2), "the bridge has not answered");
        roster.handle_status(status("b", &["a", "c", "d", "e"]), payload(), Some(lease), lease * 3 / 2);
        assert!(roster.has_lease(lease * 3 / 2) && !roster.has_lease(lease * 2));
    }
}
