//! Decides whether this node is on the majority side of a network split, and which former members have ended.
//!
//! The scope applies it to its nodes, and each cache shard to the nodes that have the cache open.
//!
//! ```text
//!             leaves the view            grace period over, on the majority side
//!  member ──────────────────▶ absent ──────────────────────────────────────────▶ given up
//!     └── says goodbye, or a later incarnation is in the view (from any state) ───▶ ended
//! ```
//!
//! # Invariants
//! * A member is never absent or ended. A peer that was given up starts afresh once it is in the stable view, and is
//!   told so when it returns: its own stable view is outdated.
//! * The *stable view* follows the members only while none is absent and they agree on the view. Nodes that join one
//!   side of a split therefore cannot turn it into a majority.
//! * The *voters* are the nodes of the stable view that are present or absent. One that has ended counts for neither
//!   side. Two disjoint sets of voters are never both a majority.
//! * A minority counts no restart while another absent peer may be running. The two may have been the majority, and the
//!   restarted one has forgotten that.
//! * While a new view awaits agreement, a majority is needed of that view too, because other nodes may have made it
//!   their stable one. This is the joint consensus of Raft.
//! * Giving a peer up takes two steps. A member first *nominates* it, and from then on also needs a majority of the view
//!   without it. It gives the peer up once all members have nominated it. Otherwise the lowest name could win a tie in
//!   the smaller view, while the others and the returning peer form the old majority.
//! * A shard that still reaches a peer which another voter drops needs a majority of that voter's view too. It could
//!   otherwise form the old majority with both of them.
//! * The member with the lowest name nominates first, and the others follow its message. If it has been cut off
//!   unnoticed, they have promised nothing, and can be the majority with the returning peer.
//!
//! A node that joins has not seen the departures, so its peers send it their [`Departures`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{NodeId, Peer};

/// The most peers that are remembered as absent, and as gone.
const MAX_REMEMBERED: usize = 1024;
/// The longest time by which a disagreement about the view postpones giving a peer up, before it is checked again.
const DISPUTE_DELAY: Duration = Duration::from_secs(1);
/// How long a minority waits for the absent nodes that may still be running.
const PRESUMED_DEAD_AFTER: Duration = Duration::from_secs(3600);

/// The reason for which nothing waits for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The peer has restarted, shut down or closed the cache.
    Ended,
    /// The peer stayed away for the grace period, and may still be running.
    GivenUp,
}

/// One node's knowledge of former members, as sent to a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Departures {
    /// The stable view. Empty unless a peer is absent or given up.
    pub(crate) stable: Vec<NodeId>,
    pub(crate) absent: Vec<Peer>,
    pub(crate) ended: Vec<Peer>,
    /// A peer that is also listed as absent has only been nominated.
    pub(crate) given_up: Vec<Peer>,
}

/// The nodes among which a majority is counted: those of the stable view, and those of the views that may follow it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Voters {
    views: Vec<BTreeSet<NodeId>>,
    /// The names of the absent peers. A later incarnation does not vote in their place.
    absent: BTreeSet<NodeId>,
}

impl Voters {
    pub(crate) fn len(&self) -> usize {
        self.views.first().map_or(0, BTreeSet::len)
    }

    /// Unless the nodes that `chosen` selects are a majority, returns their number and the number that would be one.
    /// Half suffice if they include the lowest name.
    pub(crate) fn shortfall(&self, chosen: impl Fn(&NodeId) -> bool) -> Option<(usize, usize)> {
        let chosen = |name: &NodeId| chosen(name) && !self.absent.contains(name);
        let count = |voters: &BTreeSet<NodeId>| {
            let wins_ties = voters.first().is_none_or(chosen);
            let needed = if wins_ties { voters.len().div_ceil(2) } else { voters.len() / 2 + 1 };
            (voters.iter().filter(|name| chosen(name)).count(), needed)
        };
        self.views.iter().map(count).find(|(got, needed)| got < needed)
    }
}

/// What the scope knows of its side, for a layer that counts only some of its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "cache"), allow(dead_code, reason = "only caches count some of the nodes"))]
pub(crate) struct Side {
    /// True unless all nodes in the view are known to agree on it.
    pub(crate) disputed: bool,
    /// True if this node has joined although the others disagree, because a link between them is broken.
    pub(crate) joined_in_dispute: bool,
    /// Outside the majority: the number of voters in the view, and the number that a majority needs.
    pub(crate) minority: Option<(usize, usize)>,
    /// The absent nodes. A minority that has started alone knows none.
    pub(crate) absent: Vec<Peer>,
    /// The former peers whose process has certainly ended.
    pub(crate) dead: Vec<Peer>,
}

#[derive(Clone, Copy, Debug)]
struct Absence {
    since: Duration,
    /// When to consider giving the peer up.
    due: Duration,
    /// True once the member with the lowest name has had its turn to nominate the peer.
    deferred: bool,
}

/// See the [module documentation](self). Methods are getters, inputs (`handle_*`) and commands.
#[derive(Debug, Default)]
pub(crate) struct StableView {
    grace: Duration,
    members: BTreeSet<Peer>,
    /// All nodes in the view by name, members or not.
    view: BTreeMap<NodeId, Peer>,
    stable: BTreeSet<NodeId>,
    /// The members before the first absence, agreed or not.
    proposed: BTreeSet<NodeId>,
    /// The earlier proposed or shrunk views that a peer may have made its stable one.
    promised: BTreeSet<BTreeSet<NodeId>>,
    absent: BTreeMap<Peer, Absence>,
    /// The peers that this node has nominated, each with the others that have.
    nominated: BTreeMap<Peer, BTreeSet<Peer>>,
    /// The view without the nominated peers, which another node may have made its stable one. Empty if there is none.
    shrunk: BTreeSet<NodeId>,
    /// The number of members before the first absence. A peer's stable view can be smaller.
    former_len: usize,
    /// The peers whose process has certainly ended. `None` if a majority must never be presumed dead.
    dead: Option<Vec<Peer>>,
    /// Oldest first.
    gone: VecDeque<(Peer, Fate)>,
    /// True while the nodes in the view do not agree on it.
    disputed: bool,
    /// True while a member has not confirmed the members.
    unconfirmed: bool,
    joined_in_dispute: bool,
    was_agreed: bool,
    absence_count: u64,
}

// Getters.
impl StableView {
    pub(crate) fn new(grace: Duration) -> Self {
        Self { grace, ..Self::default() }
    }

    /// Returns the gone peers with this fate, except those that were given up and have returned.
    pub(crate) fn with_fate(&self, fate: Fate) -> impl Iterator<Item = &Peer> {
        let gone = self.gone.iter().filter(move |(_, of)| *of == fate).map(|(peer, _)| peer);
        gone.filter(move |peer| fate == Fate::Ended || !self.members.contains(*peer))
    }

    /// Returns the former members that may still be running, each with the time at which it left.
    pub(crate) fn absent(&self) -> impl Iterator<Item = (&Peer, Duration)> {
        self.absent.iter().map(|(peer, absence)| (peer, absence.since))
    }

    /// Returns the names of the members before the first absence.
    #[cfg(feature = "cache")]
    pub(crate) fn names_before_absences(&self) -> &BTreeSet<NodeId> {
        &self.proposed
    }

    /// Returns `true` if any incarnation of the node is in the view.
    #[cfg(feature = "cache")]
    pub(crate) fn has_in_view(&self, name: &NodeId) -> bool {
        self.view.contains_key(name)
    }

    /// Returns how often a peer has become absent.
    pub(crate) fn absence_count(&self) -> u64 {
        self.absence_count
    }

    /// Returns the time at which to call [`StableView::handle_timeout`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        self.absent.values().map(|absence| absence.due).min()
    }

    pub(crate) fn voters(&self) -> Voters {
        self.voters_without(|_| false)
    }

    fn voters_without(&self, ended: impl Fn(&NodeId) -> bool) -> Voters {
        let absent: BTreeSet<NodeId> = self.absent.keys().map(|peer| peer.node.clone()).collect();
        let counts =
            |name: &&NodeId| (self.view.contains_key(*name) || absent.contains(*name)) && !ended(name);
        let views = [&self.stable, &self.proposed, &self.shrunk].into_iter().chain(&self.promised);
        let views = views.map(|names| names.iter().filter(counts).cloned().collect()).collect();
        // A peer that returns is in the view before it is a member.
        let is_back = |name: &NodeId| self.view.get(name).is_some_and(|peer| self.absent.contains_key(peer));
        Voters { views, absent: absent.iter().filter(|name| !is_back(name)).cloned().collect() }
    }

    /// Outside the majority, returns the number of voters in the view and the number that a majority needs.
    pub(crate) fn minority(&self) -> Option<(usize, usize)> {
        self.minority_without(|_| false)
    }

    /// Like [`StableView::minority`], as it would be if the nodes that `ended` selects had said goodbye.
    pub(crate) fn minority_without(&self, ended: impl Fn(&NodeId) -> bool) -> Option<(usize, usize)> {
        self.absent.first_key_value()?;
        self.voters_without(ended).shortfall(|name| self.view.contains_key(name))
    }

    pub(crate) fn has_majority(&self) -> bool {
        self.minority().is_none()
    }

    /// Returns `true` if the nodes in the view agree on it. They do not if one of them still reaches an absent peer.
    pub(crate) fn is_agreed(&self) -> bool {
        !self.disputed
    }

    /// Returns `false` while this node is still joining, and so has no stable view.
    pub(crate) fn was_agreed(&self) -> bool {
        self.was_agreed
    }

    /// Returns `true` if a minority may give the absent nodes up, because other nodes have made up for them.
    pub(crate) fn is_replaced(&self, now: Duration) -> bool {
        self.members.len() >= self.voters().len().max(self.former_len) && self.are_absent_gone(now)
    }

    /// Returns `true` if the absent peers cannot be the majority of a split: each has restarted, is dead, or has been away
    /// for very long.
    fn are_absent_gone(&self, now: Duration) -> bool {
        self.absent().all(|(peer, since)| {
            let is_presumed_dead =
                |dead: &Vec<Peer>| dead.contains(peer) || now >= since.saturating_add(PRESUMED_DEAD_AFTER);
            self.has_restarted(peer) || self.dead.as_ref().is_some_and(is_presumed_dead)
        })
    }

    fn has_restarted(&self, peer: &Peer) -> bool {
        self.view.get(&peer.node).is_some_and(|now| now.incarnation > peer.incarnation)
    }

    /// Returns what to tell the peer `to`: the absent peers, the gone peers that still matter, and whether it has been
    /// given up itself. Returns `None` if there is nothing.
    pub(crate) fn departures(&self, to: &Peer, matters: impl Fn(&Peer) -> bool) -> Option<Departures> {
        let matters =
            |peer: &Peer| matters(peer) || (!self.absent.is_empty() && self.has_left_the_voters(peer));
        let gone = |fate| self.with_fate(fate).filter(|peer| *peer != to && matters(peer)).cloned();
        let is_outdated = self.was_given_up(to);
        let absent: BTreeSet<&Peer> = self.absent.keys().chain(self.nominated.keys()).collect();
        let given_up = gone(Fate::GivenUp).chain(is_outdated.then(|| to.clone()));
        let has_changed = is_outdated || !absent.is_empty() || self.with_fate(Fate::GivenUp).next().is_some();
        let departures = Departures {
            stable: self.stable.iter().filter(|_| has_changed).cloned().collect(),
            absent: absent.into_iter().cloned().collect(),
            ended: gone(Fate::Ended).collect(),
            given_up: given_up.chain(self.nominated.keys().cloned()).collect(),
        };
        (departures != Departures::default()).then_some(departures)
    }

    /// Returns `true` for a gone peer whose name is still in the stable view. An absent node has missed its goodbye.
    fn has_left_the_voters(&self, peer: &Peer) -> bool {
        self.stable.contains(&peer.node) && !self.view.contains_key(&peer.node)
    }

    /// Returns the fates of the peers that `theirs` nominates and that are gone already, and the goodbyes that its sender
    /// has missed. It would otherwise wait for those peers. The answer lists none as absent, so it gets none.
    pub(crate) fn answer(&self, from: &Peer, theirs: &Departures) -> Option<Departures> {
        let (absent, given_up): (BTreeSet<&Peer>, BTreeSet<&Peer>) =
            (theirs.absent.iter().collect(), theirs.given_up.iter().collect());
        // A sender that has been given up must not become the majority of its outdated stable view.
        let has_left = |peer: &Peer| !self.view.contains_key(&peer.node) && !self.was_given_up(from);
        let is_news = |peer, fate| given_up.contains(peer) || (fate == Fate::Ended && has_left(peer));
        let gone = |fate| {
            self.with_fate(fate).filter(|it| absent.contains(it) && is_news(*it, fate)).cloned().collect()
        };
        let answer =
            Departures { ended: gone(Fate::Ended), given_up: gone(Fate::GivenUp), ..Departures::default() };
        (answer != Departures::default()).then_some(answer)
    }

    /// Returns `true` for a node that may not have seen the absences begin, because it is new or has restarted.
    pub(crate) fn is_newcomer(&self, peer: &Peer) -> bool {
        let mut former = self.absent.keys().chain(self.with_fate(Fate::Ended));
        !self.stable.contains(&peer.node) || former.any(|it| it.node == peer.node && it != peer)
    }

    /// Returns the scope's minority, unless all its absent nodes are known here. The others may have become members on
    /// their side, so this view cannot count them.
    #[cfg_attr(not(feature = "cache"), allow(dead_code, reason = "only caches count some of the nodes"))]
    pub(crate) fn minority_of_scope(&self, scope: &Side) -> Option<(usize, usize)> {
        let is_known =
            |peer: &Peer| self.absent.contains_key(peer) || self.gone.iter().any(|(gone, _)| gone == peer);
        scope.minority.filter(|_| scope.absent.is_empty() || !scope.absent.iter().all(is_known))
    }

    /// Returns `true` if the voter `from` is dropping a voter that is still a member here, by counting only `theirs`.
    fn is_dropped_by(&self, from: &Peer, theirs: &BTreeSet<NodeId>) -> bool {
        let is_dropped = |peer: &Peer| self.stable.contains(&peer.node) && !theirs.contains(&peer.node);
        self.unconfirmed && !self.is_newcomer(from) && self.members.iter().any(is_dropped)
    }

    fn was_given_up(&self, peer: &Peer) -> bool {
        self.gone.iter().any(|(gone, fate)| gone == peer && *fate == Fate::GivenUp)
    }
}

// Inputs and commands.
impl StableView {
    /// Records whether the nodes agree on the view that is passed to [`StableView::handle_members`] next.
    pub(crate) fn handle_agreement(&mut self, agreed: bool, joined_in_dispute: bool) {
        (self.disputed, self.joined_in_dispute) = (!agreed, joined_in_dispute);
    }

    /// Records the peers whose process has certainly ended. Without this input, only a restart shows that.
    pub(crate) fn handle_deaths(&mut self, dead: Vec<Peer>) {
        self.dead = Some(dead);
    }

    /// Records whether all members have confirmed those that are passed to [`StableView::handle_members`] next.
    #[cfg_attr(not(feature = "cache"), allow(dead_code, reason = "only caches confirm"))]
    pub(crate) fn handle_confirmation(&mut self, confirmed: bool) {
        self.unconfirmed = !confirmed;
    }

    /// Records that this node has confirmed the members. It needs their majority until its stable view changes.
    #[cfg_attr(not(feature = "cache"), allow(dead_code, reason = "only caches confirm"))]
    pub(crate) fn promise_proposed(&mut self) {
        self.promise(self.proposed.clone());
    }

    fn promise(&mut self, view: BTreeSet<NodeId>) {
        if view != self.stable && self.promised.len() < MAX_REMEMBERED {
            self.promised.insert(view);
        }
    }

    /// Handles the current view, and the `members` among its nodes.
    pub(crate) fn handle_members(&mut self, view: &BTreeSet<Peer>, members: &BTreeSet<Peer>, now: Duration) {
        let was_minority = !self.has_majority();
        self.view = view.iter().map(|peer| (peer.node.clone(), peer.clone())).collect();
        let before = std::mem::replace(&mut self.members, members.clone());
        self.absent.retain(|peer, _| !members.contains(peer));
        self.gone.retain(|(peer, fate)| *fate == Fate::GivenUp || !members.contains(peer));
        for peer in before.difference(members).filter(|peer| !view.contains(*peer)) {
            // Others may have agreed on a view with it since it was given up.
            self.gone.retain(|(gone, fate)| gone != peer || *fate == Fate::Ended);
            self.add_absent(peer, now);
        }
        let counts_restarts = self.has_majority() || self.are_absent_gone(now);
        let waited_for = self.absent.keys().filter(|_| counts_restarts).chain(self.with_fate(Fate::GivenUp));
        let restarted: Vec<Peer> = waited_for.filter(|peer| self.has_restarted(peer)).cloned().collect();
        restarted.iter().for_each(|peer| self.record(peer, Fate::Ended));
        if was_minority && self.has_majority() {
            // The split is healing, and the other absent peers are about to return too.
            self.absent.values_mut().for_each(|absence| absence.due = now.saturating_add(self.grace));
        }
        if self.absent.is_empty() {
            self.former_len = members.len();
            self.proposed = members.iter().map(|peer| peer.node.clone()).collect();
        }
        let disputed = self.disputed || self.unconfirmed;
        if self.absent.is_empty() && !(disputed && self.was_agreed) {
            self.stable.clone_from(&self.proposed);
            (self.nominated, self.shrunk, self.promised) = Default::default();
            self.gone.retain(|(peer, _)| !members.contains(peer));
        }
        self.was_agreed |= (!disputed || self.joined_in_dispute) && !members.is_empty();
    }

    /// Adds the knowledge of the peer `from`, except about the members. This node is `me`. Returns `true` if it has
    /// nominated a peer, which it must then tell the others.
    pub(crate) fn handle_departures(
        &mut self,
        me: &Peer,
        from: &Peer,
        mut theirs: Departures,
        now: Duration,
    ) -> bool {
        let absent: BTreeSet<&Peer> = theirs.absent.iter().collect();
        let nominees: Vec<Peer> = theirs.given_up.extract_if(.., |peer| absent.contains(peer)).collect();
        let names = theirs.stable.iter().chain(absent.iter().chain([&from]).map(|peer| &peer.node));
        let stays = |name: &&NodeId| !nominees.iter().take(MAX_REMEMBERED).any(|peer| peer.node == **name);
        let their_voters: BTreeSet<NodeId> = names.take(MAX_REMEMBERED).filter(stays).cloned().collect();
        if self.shrunk.is_empty() && nominees.contains(me) {
            self.shrunk = their_voters;
        } else if !theirs.stable.is_empty() && self.is_dropped_by(from, &their_voters) {
            self.promise(their_voters);
        }
        let is_outdated =
            theirs.given_up.contains(me) && !self.was_given_up(from) && !theirs.stable.is_empty();
        let away = |peers: Vec<Peer>| -> Vec<Peer> {
            peers.into_iter().filter(|peer| !self.members.contains(peer)).take(MAX_REMEMBERED).collect()
        };
        let (ended, given_up, absent) = (away(theirs.ended), away(theirs.given_up), away(theirs.absent));
        ended.iter().for_each(|peer| self.record(peer, Fate::Ended));
        given_up.iter().for_each(|peer| self.record(peer, Fate::GivenUp));
        if absent.iter().filter(|peer| self.add_absent(peer, now)).count() > 0 || is_outdated {
            // The sender has seen a departure that this node missed, or has continued without it.
            self.stable = theirs.stable.into_iter().take(MAX_REMEMBERED).collect();
            self.proposed.clone_from(&self.stable);
        }
        let before = self.nominated.len();
        for peer in nominees.iter().filter(|_| !self.was_given_up(from)).collect::<Vec<_>>() {
            self.nominate(peer);
            self.nominated.get_mut(peer).map(|others| others.insert(from.clone()));
        }
        self.nominated.len() > before
    }

    /// Like [`StableView::handle_timeout`], but only nominates, and a timeout later unless `me` has the lowest name.
    /// Returns `true` if the others must be told.
    pub(crate) fn nominate_overdue(&mut self, me: &Peer, may: impl Fn(&Peer) -> bool, now: Duration) -> bool {
        let is_first = self.members.iter().all(|peer| me.node <= peer.node);
        let mut overdue = self.take_overdue(may, now);
        overdue.retain(|peer| {
            self.absent.get_mut(peer).is_some_and(|it| std::mem::replace(&mut it.deferred, true) || is_first)
        });
        overdue.iter().for_each(|peer| self.nominate(peer));
        !overdue.is_empty()
    }

    fn nominate(&mut self, peer: &Peer) {
        if self.absent.contains_key(peer) && !self.nominated.contains_key(peer) {
            self.nominated.insert(peer.clone(), BTreeSet::new());
            let staying = self.members.iter().chain(self.absent.keys());
            let staying = staying.filter(|peer| !self.nominated.contains_key(*peer));
            let shrunk = staying.map(|peer| peer.node.clone()).collect();
            let earlier = std::mem::replace(&mut self.shrunk, shrunk);
            self.promise(earlier);
        }
    }

    /// Gives up the absent peers that all members have nominated, and returns them.
    pub(crate) fn give_up_nominated(&mut self, me: &Peer) -> Vec<Peer> {
        let is_unanimous =
            |others: &BTreeSet<Peer>| self.members.iter().all(|it| it == me || others.contains(it));
        let ready =
            self.nominated.iter().filter(|(peer, by)| self.absent.contains_key(*peer) && is_unanimous(by));
        let ready: Vec<Peer> = ready.filter(|_| self.has_majority()).map(|(peer, _)| peer.clone()).collect();
        ready.iter().for_each(|peer| self.record(peer, Fate::GivenUp));
        ready
    }

    /// Gives up the peers whose grace period is over and that `may` selects, and returns them. The others get another
    /// grace period. This is for a minority, and beside releases that cannot nominate.
    pub(crate) fn handle_timeout(&mut self, may: impl Fn(&Peer) -> bool, now: Duration) -> Vec<Peer> {
        let overdue = self.take_overdue(may, now);
        overdue.iter().for_each(|peer| self.record(peer, Fate::GivenUp));
        overdue
    }

    fn take_overdue(&mut self, may: impl Fn(&Peer) -> bool, now: Duration) -> Vec<Peer> {
        let mut overdue = Vec::new();
        let delay = if self.disputed { self.grace.min(DISPUTE_DELAY) } else { self.grace };
        for (peer, absence) in self.absent.iter_mut().filter(|(_, absence)| absence.due <= now) {
            absence.due = now.saturating_add(delay);
            overdue.extend(may(peer).then(|| peer.clone()));
        }
        overdue
    }

    /// Gives up all absent peers, which makes this side the majority, and returns them.
    pub(crate) fn give_up_absent(&mut self) -> Vec<Peer> {
        let absent: Vec<Peer> = self.absent.keys().cloned().collect();
        absent.iter().for_each(|peer| self.record(peer, Fate::GivenUp));
        absent
    }

    /// Records that `peer` is missing. Returns `true` if nothing was known about it.
    pub(crate) fn add_absent(&mut self, peer: &Peer, now: Duration) -> bool {
        let known = self.absent.contains_key(peer) || self.gone.iter().any(|(gone, _)| gone == peer);
        let new = !known && self.absent.len() < MAX_REMEMBERED;
        if new {
            let due = now.saturating_add(self.grace);
            self.absent.insert(peer.clone(), Absence { since: now, due, deferred: false });
            self.absence_count += 1;
        }
        new
    }

    pub(crate) fn record(&mut self, peer: &Peer, fate: Fate) {
        if self.absent.remove(peer).is_some() && fate == Fate::GivenUp {
            // It must not vote again if it returns while others are absent.
            self.stable.remove(&peer.node);
            self.proposed.remove(&peer.node);
        }
        self.nominated.remove(peer);
        match self.gone.iter_mut().find(|(gone, _)| gone == peer) {
            Some((_, Fate::Ended)) => {}
            Some((_, known)) => *known = fate,
            None => self.gone.push_back((peer.clone(), fate)),
        }
        if self.gone.len() > MAX_REMEMBERED {
            self.gone.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    /// Parses a name such as `a`, or `a2` for a later incarnation.
    fn peer(name: &str) -> Peer {
        let incarnation = Incarnation::new(name[1..].parse().unwrap_or(1)).unwrap();
        Peer::new(NodeId::new(&name[..1]).unwrap(), incarnation)
    }

    fn peers(names: &str) -> BTreeSet<Peer> {
        names.split_whitespace().map(peer).collect()
    }

    /// Passes a series of views. One that ends in `?` is not agreed.
    fn after(views: &[&str]) -> StableView {
        let mut stable = StableView::default();
        for view in views {
            let members = peers(view.trim_end_matches('?'));
            stable.handle_agreement(!view.ends_with('?'), false);
            stable.handle_members(&members, &members, Duration::ZERO);
        }
        stable
    }

    // Catches: a majority of the previous view instead of the stable one, and counting newcomers.
    #[test]
    fn the_majority_is_that_of_the_stable_view() {
        assert!(after(&["a b c d e", "c d e"]).has_majority());
        assert!(after(&["a b c d e", "d e", "c d e"]).has_majority());
        assert!(!after(&["a b c d e", "a b c d", "a b c", "a b"]).has_majority());
        assert!(!after(&["a b c", "a", "a x y z"]).has_majority());
        assert!(!after(&["a b c", "a b c x y?", "c x y"]).has_majority(), "a and b never saw x and y");
        assert!(!after(&["b c", "a b c?", "b"]).has_majority(), "a and c may have agreed on the view");
    }

    // Catches: a node that forms the old majority with a peer and with a voter that has dropped that peer.
    #[test]
    fn a_node_that_reaches_a_dropped_voter_needs_the_smaller_majority_too() {
        let mut dropping = after(&["a b c d e", "b c d e"]);
        dropping.give_up_absent();
        let mut stable = after(&["a b c d e", "a c e"]);
        assert!(stable.has_majority());
        stable.handle_confirmation(false);
        let departures = dropping.departures(&peer("c"), |_| false).unwrap();
        stable.handle_departures(&peer("c"), &peer("e"), departures, Duration::ZERO);
        assert!(!stable.has_majority(), "b and d are the majority of b, c, d and e");
    }

    // Catches: a restarted node that never hears of a peer whose loss the others notice after the restart.
    #[test]
    fn a_restarted_node_is_a_newcomer() {
        for views in [&["a b c", "a c2"][..], &["a b c", "a b c2?", "a c2"]] {
            let stable = after(views);
            assert!(stable.is_newcomer(&peer("c2")) && !stable.is_newcomer(&peer("a")));
        }
    }

    // Catches: a node that has forgotten its part in the majority, and makes the minority another one.
    #[test]
    fn a_minority_counts_a_restart_only_if_the_other_absent_peers_are_gone() {
        assert!(after(&["a b c d e", "a b c", "a b c d2", "b c d2"]).has_majority());
        assert!(after(&["a b c", "a", "a c2", "a b2 c2"]).has_majority());
        let mut stable = after(&["a b c", "a", "a c2"]);
        let mut restarted = after(&["a c2"]);
        let departures = stable.departures(&peer("c2"), |_| true).unwrap();
        restarted.handle_departures(&peer("c2"), &peer("a"), departures, Duration::ZERO);
        assert!(!stable.has_majority() && !restarted.has_majority());
        stable.handle_deaths(vec![peer("b")]);
        stable.handle_members(&peers("a c2"), &peers("a c2"), Duration::ZERO);
        assert!(stable.has_majority());
    }

    #[test]
    fn a_minority_presumes_silent_peers_dead_after_an_hour_unless_it_is_told_of_no_deaths() {
        for is_told in [false, true] {
            let mut stable = after(&["a b c", "a"]);
            if is_told {
                stable.handle_deaths(Vec::new());
            }
            let majorities = [3599, 3600].map(|seconds| {
                stable.handle_members(&peers("a c2"), &peers("a c2"), Duration::from_secs(seconds));
                stable.has_majority()
            });
            assert_eq!(majorities, [false, is_told]);
        }
    }

    #[test]
    fn exactly_one_side_of_any_split_is_the_majority() {
        let names = ["a", "b", "c", "d", "e", "f"];
        for (nodes, mask) in (2..=6).flat_map(|nodes| (1..(1 << nodes) - 1).map(move |mask| (nodes, mask))) {
            let side =
                |bit| (0..nodes).filter(|at| mask >> at & 1 == bit).map(|at| names[at]).collect::<Vec<_>>();
            let wins = |bit| after(&[&names[..nodes].join(" "), &side(bit).join(" ")]).has_majority();
            assert_ne!(wins(0), wins(1), "{:?} and {:?}", side(0), side(1));
        }
    }

    #[test]
    fn a_confirmed_view_counts_after_the_next_one_is_proposed() {
        let mut stable = after(&["a", "a b c?"]);
        stable.promise_proposed();
        for view in ["a b c d e", "a d e"].map(peers) {
            stable.handle_members(&view, &view, Duration::ZERO);
        }
        assert!(!stable.has_majority(), "b and c may have made the first view their stable one");
    }

    // Catches: a tie that is won with the vote of a peer that some node has given up.
    #[test]
    fn a_nominated_peer_that_returns_does_not_replace_the_next_one() {
        for is_given_up in [false, true] {
            let mut stable = after(&["a b c d", "a c"]);
            stable.nominate(&peer("d"));
            if is_given_up {
                stable.record(&peer("d"), Fate::GivenUp);
                assert!(stable.departures(&peer("d"), |_| true).is_some_and(|told| told.stable.len() == 3));
            }
            stable.nominate(&peer("b"));
            stable.handle_members(&peers("a d"), &peers("a d"), Duration::ZERO);
            assert!(!stable.has_majority(), "b and c are a majority without d");
        }
    }

    // Catches: a nomination that waits for ever, because only one member has heard the goodbye.
    #[test]
    fn a_member_that_knows_the_fate_of_a_nominee_answers_with_it() {
        let (mut of_a, mut of_b) = (after(&["a b c", "a b"]), after(&["a b c", "a b"]));
        of_a.record(&peer("c"), Fate::Ended);
        let nominates =
            |stable: &mut StableView| stable.nominate_overdue(&peer("b"), |_| true, Duration::ZERO);
        assert_eq!((nominates(&mut of_b), nominates(&mut of_b)), (false, true), "a has the first turn");
        let answer = of_a.answer(&peer("b"), &of_b.departures(&peer("a"), |_| false).unwrap()).unwrap();
        assert_eq!(of_b.answer(&peer("a"), &answer), None);
        of_b.handle_departures(&peer("b"), &peer("a"), answer, Duration::ZERO);
        assert_eq!(of_b.absent().count(), 0);
    }

    // Catches: a newcomer that takes the minority which it joined for the whole cluster.
    #[test]
    fn a_newcomer_judges_by_the_stable_view_of_its_peers() {
        for (side, expected) in [("a b", false), ("a b c", true)] {
            let mut newcomer = after(&[&format!("{side} x y")]);
            let departures = after(&["a b c d e", side]).departures(&peer("x"), |_| true).unwrap();
            newcomer.handle_departures(&peer("x"), &peer("a"), departures, Duration::ZERO);
            assert_eq!(newcomer.has_majority(), expected);
        }
    }

    #[test]
    fn a_restart_is_remembered_after_the_node_has_left_again() {
        let stable = after(&["a b", "a", "a b2", "a"]);
        assert_eq!(stable.with_fate(Fate::Ended).cloned().collect::<BTreeSet<_>>(), peers("b"));
    }
}
