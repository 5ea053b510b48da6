//! Decides whether this node is on the majority side of a network split, and which former members are still awaited.
//!
//! The scope applies this vote to all of its nodes. Each cache shard applies it to the nodes that have the cache open,
//! and each service to the nodes that serve it. The method is *dynamic voting* (Jajodia and Mutchler, 1990) with the
//! two-step change of Yeger Lotem, Keidar and Dolev (1997). [`Voters`] says who votes. [`Absences`] says for how long a
//! node's data is awaited, which can outlast its vote.
//!
//! # Terms
//! These add to the glossary of `guide/internals.md`.
//!
//! - A node tells its peers its *departures*, the absent and gone peers. Its ballot has its voters, and its vote on the
//!   next ones.
//! - A *proposal* names the next voters and their term. A *drop* is one that removes the missing voters.
//!
//! # Rules
//! 1. **The next voters are always the members of a majority.** Each member first *promises* them, and from then on
//!    needs a majority of both sets. They are *installed* once all have promised. So a node that still counts the
//!    former voters finds no majority of them without a node that knows the new ones.
//! 2. **While no voter is missing, the voters grow** with each view that the members agree on. This needs no message.
//!    While a link between two members is broken, they cannot agree on a view. A node that reaches both ends then
//!    installs its own members as the voters, once every other member's ballot lists that set.
//! 3. **A missing voter is dropped** when its grace period ends, or as soon as a node joins or drains. The member with
//!    the lowest name proposes that, and all vote for it in a [`Ballot`]. If that member has been cut off unnoticed,
//!    the others have promised nothing, and can be the majority with a voter that returns.
//! 4. **Each drop begins a later [`Term`]**, and a node adopts the voters of the latest term that it hears of.
//! 5. **A node that has ended has no vote.** A restart proves that only on the majority side, or once all missing
//!    voters have restarted: the restarted node has forgotten its promises, and may have formed a majority with
//!    another.
//! 6. **A minority that has been replaced continues**, if that is allowed; see [`Replacement`] and [`Mandate`].
//! 7. **The majority of an older cluster needs none of a younger one** that has formed apart; see [`cluster_age`]. A
//!    cluster dates from the start of its oldest voter. Rule 4 comes first if both have dropped voters, and the younger
//!    has the later term.
//!
//! Rule 6, `accept_loss` and the restart of all missing voters assume that no majority runs elsewhere. Under rule 7,
//! the younger cluster's nodes remain a majority of their own until they hear of the older one. Apart from these cases,
//! two sides that have each received their own members' messages are never both the majority.
//!
//! # Effects on the voters
//!
//! | event | the voters |
//! |---|---|
//! | a node joins the majority | become the nodes of that side, within a few round trips |
//! | a node joins a minority | stay as they are |
//! | a node drains | become the nodes of the majority before the drain ends, if the others would otherwise lose the majority |
//! | a node shuts down | lose that node |
//! | a node vanishes | keep it for 25 s (`loss_grace` in a cache), unless a node joins or drains sooner. Its data is awaited for that long in either case. |
//! | a node returns to the majority | are adopted by that node, which votes again once all have agreed on a view |
//!
//! The nodes confirm each change of the voters to each other, so that at most one side is the majority. If the network
//! splits during that exchange, it can happen that no side is. No node loses its vote while a link between two of the
//! majority's nodes is broken.
//!
//! When a replaced minority continues, its nodes log a warning, and their caches report `DataLoss`. If the former
//! majority returns within an hour, its writes win the merge.

mod absences;
mod announcements;
mod cluster_age;
mod mandate;
mod message;
mod replacement;
mod rules;
mod statements;
mod term;
#[cfg(test)]
mod tests;
mod voters;

use std::time::Duration;

use crate::runtime::timing::earliest;
use crate::types::{NodeId, Peer, VecSet};

pub(crate) use absences::Fate;
use absences::{Absences, MAX_REMEMBERED};
use announcements::{Announcements, Summary};
use mandate::FormerVoters;
pub(crate) use mandate::Mandate;
pub(crate) use message::{Ballot, Departures};
use message::{Proposal, Vote};
use replacement::{PRESUMED_DEAD_AFTER, Replacement};
pub(crate) use rules::{VoteMutation, VoteRules};
use statements::Statements;
pub(crate) use term::Term;
pub(crate) use voters::{Shortfall, Voters};

/// The number of most recently ended nodes that every `Departures` message names.
const ALWAYS_NAMED_ENDED: usize = 64;
/// The longest interval between two timeouts while a peer is overdue and the nodes disagree about the view.
const DISPUTE_DELAY: Duration = Duration::from_secs(1);
/// How long a drain waits for the members to agree on new voters. They cannot while a link between them is broken.
const DRAIN_DELAY: Duration = Duration::from_secs(2);

/// What the scope knows of its side, for a layer that counts only some of its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "cache"), allow(dead_code, reason = "only caches count some of the nodes"))]
pub(crate) struct Side {
    /// True unless all nodes in the view are known to agree on it.
    pub(crate) disputed: bool,
    /// True if this node has joined although the others disagree, because a link between them is broken.
    pub(crate) joined_in_dispute: bool,
    /// `None` in the majority.
    pub(crate) minority: Option<Shortfall>,
    /// The absent nodes. A minority that has started alone knows none.
    pub(crate) absent: Vec<Peer>,
    /// The former peers that the majority takes for dead, because their addresses refuse dials.
    pub(crate) dead: Vec<Peer>,
    pub(crate) mandate: Mandate,
    /// The voters without which the scope has continued, if its mandate is assumed.
    pub(crate) replaced: Vec<Peer>,
}

/// The cluster as a driver sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Observation {
    /// The nodes in the view. A voter counts as present while it is here, member or not.
    pub(crate) view: VecSet<Peer>,
    /// The nodes of the view that take part, including this one.
    pub(crate) members: VecSet<Peer>,
    /// The members that are about to leave.
    pub(crate) draining: VecSet<Peer>,
    /// True if every member has confirmed that its own members are the same.
    pub(crate) is_agreed: bool,
    /// True if this node has joined although the others disagree, because a link between them is broken.
    pub(crate) joined_in_dispute: bool,
}

impl Observation {
    fn members_hash(&self) -> u64 {
        Proposal::new(&self.members, Term::ALONE).members
    }
}

/// The peers that must be told of this node's departures and ballot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    All,
    Only(VecSet<Peer>),
}

impl Audience {
    #[cfg(feature = "cache")]
    pub(crate) fn only(peer: &Peer) -> Self {
        Self::Only(VecSet::from([peer.clone()]))
    }

    pub(crate) fn includes(&self, peer: &Peer) -> bool {
        match self {
            Self::All => true,
            Self::Only(peers) => peers.contains(peer),
        }
    }
}

/// One node's state of the vote that the [module documentation](self) describes. Methods are getters, inputs
/// (`handle_*`), commands and outputs.
#[derive(Clone, Debug)]
pub(crate) struct StableView {
    me: Peer,
    rules: VoteRules,
    seen: Observation,
    /// The hash of the members, with which every ballot is compared.
    members_hash: u64,
    voters: Voters,
    absences: Absences,
    statements: Statements,
    replacement: Replacement,
    /// True for the vote among all nodes of the scope.
    is_scope: bool,
    /// Set while the scope is a replaced minority.
    former_voters: Option<FormerVoters>,
    /// The proposal that this node has promised, while its members are the current ones.
    proposal: Option<Proposal>,
    /// The term of the last proposal that this node has withdrawn. A peer's vote for it must not count again.
    withdrawn_term: Term,
    was_agreed: bool,
    /// True from the loss of the majority until the members agree on a view again.
    is_healing: bool,
    /// True once this node has agreed on a view that includes another member.
    has_agreed_with_peer: bool,
    /// True once this node has been an installed voter of a cluster.
    has_had_vote: bool,
    /// When the members, or those that drain, last changed.
    changed_at: Duration,
    /// The time of the last input.
    now: Duration,
    /// The next timeout for the overdue peers.
    recheck_at: Option<Duration>,
    announcements: Announcements,
}

// Getters.
impl StableView {
    /// Creates the state of the node `me`. With `may_continue`, a minority that has been replaced continues.
    pub(crate) fn new(me: Peer, grace: Duration, may_continue: bool) -> Self {
        Self {
            me,
            rules: VoteRules::all(),
            seen: Observation::default(),
            members_hash: Observation::default().members_hash(),
            voters: Voters::default(),
            absences: Absences::new(grace),
            statements: Statements::default(),
            replacement: Replacement::new(may_continue),
            is_scope: false,
            former_voters: None,
            proposal: None,
            withdrawn_term: Term::ALONE,
            was_agreed: false,
            is_healing: false,
            has_agreed_with_peer: false,
            has_had_vote: false,
            changed_at: Duration::ZERO,
            now: Duration::ZERO,
            recheck_at: None,
            announcements: Announcements::new(),
        }
    }

    /// Creates the state of the node `me` in the scope's vote, which also keeps a [`Mandate`].
    pub(crate) fn of_scope(me: Peer, grace: Duration) -> Self {
        Self { is_scope: true, ..Self::new(me, grace, true) }
    }

    /// Returns the gone peers with this fate, except those that were given up and have returned.
    pub(crate) fn with_fate(&self, fate: Fate) -> impl Iterator<Item = &Peer> {
        self.absences.with_fate(fate).filter(|peer| !self.is_member(peer))
    }

    /// Returns the former members that may still be running and are awaited, each with the time at which it left.
    pub(crate) fn absent(&self) -> impl Iterator<Item = (&Peer, Duration)> {
        self.absences.absent()
    }

    /// Returns the absent peers whose grace period has ended.
    pub(crate) fn overdue(&self) -> impl Iterator<Item = &Peer> {
        self.absences.overdue(self.now)
    }

    /// Returns the number of absences that have begun so far, over all peers. A cache compares it to notice a new one.
    #[cfg_attr(not(feature = "cache"), allow(dead_code, reason = "only caches count absences"))]
    pub(crate) fn absence_count(&self) -> u64 {
        self.absences.count()
    }

    #[cfg_attr(not(feature = "cache"), allow(dead_code, reason = "only caches count some of the voters"))]
    pub(crate) fn voters(&self) -> &Voters {
        &self.voters
    }

    /// Returns the names of the voters.
    #[cfg(feature = "cache")]
    pub(crate) fn voter_names(&self) -> VecSet<NodeId> {
        self.voters.all().into_iter().map(|peer| peer.node.clone()).collect()
    }

    /// Returns the incarnation of the node that is in the view.
    pub(crate) fn in_view(&self, name: &NodeId) -> Option<&Peer> {
        self.seen.view.iter().find(|peer| peer.node == *name)
    }

    /// Returns the numbers of present and needed voters if this side is a minority, and `None` if it is the majority.
    pub(crate) fn minority(&self) -> Option<Shortfall> {
        // A node that is still joining has heard of voters that it is about to meet.
        if !self.was_agreed && self.absences.is_empty() {
            return None;
        }
        self.voters.shortfall_among(&self.seen.view)
    }

    pub(crate) fn has_majority(&self) -> bool {
        self.minority().is_none()
    }

    /// Returns `true` if this side has continued as a replaced minority, and the former majority may still return.
    pub(crate) fn is_provisional(&self) -> bool {
        !self.provisional_for(self.now).is_zero()
    }

    fn provisional_for(&self, now: Duration) -> Duration {
        match self.former_voters {
            Some(_) => PRESUMED_DEAD_AFTER,
            None if self.is_scope => Duration::ZERO,
            None => self.replacement.provisional_for(now),
        }
    }

    pub(crate) fn mandate(&self) -> Mandate {
        if let Some(shortfall) = self.former_shortfall() {
            return Mandate::Assumed(shortfall);
        }
        let is_unheard = |peer: &Peer| !self.statements.has_ballot(peer);
        if self.voters.term() == Term::ALONE && self.other_members().any(is_unheard) {
            Mandate::Unknown
        } else {
            Mandate::Voted
        }
    }

    /// Returns the former voters without which this side has continued as a replaced minority, and that may be running.
    pub(crate) fn replaced_voters(&self) -> Vec<Peer> {
        let Some(former) = &self.former_voters else { return Vec::new() };
        self.with_fate(Fate::GivenUp).filter(|peer| former.may_include(peer)).cloned().collect()
    }

    fn former_shortfall(&self) -> Option<Shortfall> {
        let has_ended =
            |peer: &Peer| self.absences.fate(peer) == Some(Fate::Ended) || self.has_restarted(peer);
        self.former_voters.as_ref()?.shortfall(&self.seen.view, has_ended)
    }

    /// Returns `true` if the members agree on the view. They do not if one of them still reaches an absent peer.
    pub(crate) fn is_agreed(&self) -> bool {
        self.seen.is_agreed
    }

    /// Returns `true` once this node has the voters of a cluster, which only nodes that were ready can have installed.
    pub(crate) fn knows_cluster(&self) -> bool {
        self.voters.term() > Term::ALONE
    }

    /// Returns `false` while this node is still joining.
    pub(crate) fn was_agreed(&self) -> bool {
        self.was_agreed
    }

    /// Returns `true` while this node has joined the majority, but is not an installed voter yet. Until then it cannot
    /// stand in for a voter that has crashed.
    pub(crate) fn awaits_own_vote(&self) -> bool {
        let stays_with_peers = self.seen.members.len() > 1 && !self.seen.draining.contains(&self.me);
        !self.is_voter() && stays_with_peers && self.has_majority()
    }

    fn is_voter(&self) -> bool {
        self.voters.term() > Term::ALONE && self.voters.installed().contains(&self.me)
    }

    /// Returns `true` if the members that stay would lose the majority without this node and those that drain.
    pub(crate) fn is_needed_for_majority(&self) -> bool {
        let leaves = |peer: &Peer| *peer == self.me || self.seen.draining.contains(peer);
        if !self.has_majority() || self.seen.members.iter().all(leaves) {
            return false;
        }
        let mut staying = self.voters.clone();
        staying.remove(leaves);
        staying.shortfall(|peer| self.seen.view.contains(peer)).is_some()
    }

    /// Returns `true` while this draining node is needed for the majority, and the voters are about to change.
    pub(crate) fn delays_drain(&self) -> bool {
        let may_agree = self.seen.is_agreed || self.now < self.changed_at.saturating_add(DRAIN_DELAY);
        let is_draining = self.seen.draining.contains(&self.me);
        is_draining
            && may_agree
            && self.is_needed_for_majority()
            && !self.rules.breaks(VoteMutation::StandStill)
    }

    /// Returns a `shortfall` of the scope, for a cache whose own count may overlook the other side of a split.
    ///
    /// An `absent` node of the scope that the cache has never had as a member may have opened the cache on the other
    /// side. Returns `None` if the cache knows all of them, because its own count then suffices.
    #[cfg(feature = "cache")]
    pub(crate) fn shortfall_of_scope(
        &self,
        shortfall: Option<Shortfall>,
        absent: &[Peer],
    ) -> Option<Shortfall> {
        let is_known = |peer: &Peer| self.absences.is_absent(peer) || self.absences.fate(peer).is_some();
        let knows_all = !absent.is_empty() && absent.iter().all(is_known);
        if knows_all { None } else { shortfall }
    }

    /// Returns `true` if some node may be alive where a part of the cluster cannot reach it: a voter is not among this
    /// node's members, or a peer lists some node as absent. That node may have configs that a change of voters must
    /// not lose.
    #[cfg(feature = "cache")]
    pub(crate) fn is_any_unreached(&self) -> bool {
        !self.missing_voters().is_empty() || self.statements.is_any_missed()
    }

    /// Returns `true` if `peer` counts `ending` as present. It then gets that node's goodbye, or else lists it as absent
    /// and is told.
    #[cfg(feature = "cache")]
    pub(crate) fn will_notice_end(&self, peer: &Peer, ending: &Peer) -> bool {
        self.voters.term() > Term::ALONE
            && self.voters.are_installed_together(peer, ending)
            && self.statements.has_ballot(peer)
            && !self.statements.misses(peer, ending)
    }

    /// Returns `true` if `ballot` has a later term than this node.
    pub(crate) fn is_behind(&self, ballot: &Ballot) -> bool {
        ballot.voters.term() > self.voters.term()
    }

    fn is_member(&self, peer: &Peer) -> bool {
        self.seen.members.contains(peer)
    }

    fn other_members(&self) -> impl Iterator<Item = &Peer> {
        self.seen.members.iter().filter(|peer| **peer != self.me)
    }

    /// Returns the voters that are not members.
    pub(crate) fn missing_voters(&self) -> Vec<Peer> {
        self.voters.outside(&self.seen.members).into_iter().cloned().collect()
    }

    fn absent_voters(&self) -> Vec<Peer> {
        self.absent().map(|(peer, _)| peer).filter(|peer| self.voters.contains(peer)).cloned().collect()
    }

    /// Returns `true` if new nodes have brought this side to the number of the voters. A node that has lost its vote and
    /// returned is no replacement. It cannot tell which of its peers have lost theirs, so it leaves the count to them.
    fn has_former_size(&self) -> bool {
        let has_lost_vote = self.has_had_vote && !self.voters.contains(&self.me);
        let returned = self.absences.with_fate(Fate::GivenUp);
        let returned = returned.filter(|peer| self.is_member(peer) && !self.voters.contains(peer));
        !has_lost_vote && self.seen.members.len() >= self.voters.installed_len() + returned.count()
    }

    fn has_restarted(&self, peer: &Peer) -> bool {
        self.in_view(&peer.node).is_some_and(|current| current.incarnation > peer.incarnation)
    }
}

// Inputs and commands.
impl StableView {
    /// Handles the current cluster, and a timeout that is due. Returns `false` if there was nothing new.
    pub(crate) fn handle_observation(&mut self, seen: Observation, now: Duration) -> bool {
        if seen == self.seen && self.poll_timeout().is_none_or(|due| now < due) {
            return false;
        }
        let had_majority = self.has_majority();
        let before = std::mem::replace(&mut self.seen, seen);
        let has_same_members = before.members == self.seen.members;
        if !has_same_members {
            self.members_hash = self.seen.members_hash();
        }
        if !has_same_members || before.draining != self.seen.draining {
            self.changed_at = now;
        }
        if self.absent_voters().iter().any(|peer| self.is_member(peer)) {
            self.replacement.cancel_countdown();
        }
        self.absences.forget_absences(|peer| self.seen.members.contains(peer));
        for peer in before.members.iter().filter(|peer| !self.seen.view.contains(*peer)) {
            // If the peer had been given up and has returned, others may have made it a voter again. So it is awaited
            // anew.
            self.absences.forget_given_up(|gone| gone == peer);
            self.absences.add(peer, now);
        }
        for peer in self.seen.view.clone() {
            if let Some((departures, ballot)) = self.statements.take_deferred(&peer) {
                self.apply_message(&peer, departures, ballot, now);
            }
        }
        self.advance(had_majority, now);
        true
    }

    /// Handles a peer's departures and ballot.
    pub(crate) fn handle_ballot(
        &mut self,
        from: &Peer,
        departures: Departures,
        ballot: Ballot,
        now: Duration,
    ) {
        // The message waits until its sender is in the view. Applied earlier, its voters would make this node a
        // minority only because the message overtook the view change.
        if !self.seen.view.contains(from) {
            return self.statements.defer(from, departures, ballot);
        }
        let had_majority = self.has_majority();
        self.apply_message(from, departures, ballot, now);
        self.advance(had_majority, now);
    }

    /// Forgets the last message of `peer`, whose link has ended. The peer sends its message again on the next link.
    pub(crate) fn handle_link_down(&mut self, peer: &Peer) {
        self.statements.forget(peer);
    }

    /// Handles the notice of `peer` that it has ended in order. It loses its vote at once, without a grace period.
    pub(crate) fn handle_goodbye(&mut self, peer: &Peer, now: Duration) {
        let had_majority = self.has_majority();
        if let Some((departures, ballot)) = self.statements.take_deferred(peer) {
            self.apply_message(peer, departures, ballot, now);
        }
        self.seen.members.remove(peer);
        self.members_hash = self.seen.members_hash();
        // The others have yet to confirm the remaining members.
        self.seen.is_agreed = false;
        self.absences.record(peer, Fate::Ended);
        self.advance(had_majority, now);
    }

    /// Runs the countdown of rule 6 for a majority that misses the owners of a partition. Returns `true` once it has
    /// been at its former size for long enough. Call it after each [`StableView::handle_observation`].
    #[cfg(feature = "cache")]
    pub(crate) fn has_stayed_full(&mut self, is_full: bool, now: Duration) -> bool {
        self.has_majority() && self.replacement.count_down(is_full, self.seen.is_agreed, now)
    }

    /// Starts a grace period for a peer that this node has never seen.
    #[cfg(feature = "cache")]
    pub(crate) fn await_peer(&mut self, peer: &Peer, now: Duration) {
        self.absences.add(peer, now);
    }

    /// Sets the rules in force, for a mutation test.
    #[cfg(any(feature = "cache", all(test, feature = "testing")))]
    pub(crate) fn set_rules(&mut self, rules: VoteRules) {
        self.rules = rules;
    }

    /// Forgets the promised sets of voters unless a proposal is open. This is a deliberate bug, for a mutation test.
    #[cfg(feature = "cache")]
    pub(crate) fn forget_promises(&mut self) {
        if self.proposal.is_none() {
            let installed = self.voters.installed().into_iter().cloned().collect();
            self.voters.install(installed, self.voters.term());
        }
    }

    /// Gives up all absent peers and missing voters, which makes this side the majority.
    pub(crate) fn accept_loss(&mut self, now: Duration) {
        if !self.absences.is_empty() || !self.missing_voters().is_empty() || self.is_provisional() {
            self.continue_alone();
            self.replacement.set_provisional_for(Duration::ZERO, now);
            self.former_voters = None;
            self.advance(true, now);
        }
    }

    /// Records a peer's message, and adopts its voters and its absent and gone peers as far as they are up to date.
    fn apply_message(&mut self, from: &Peer, mut departures: Departures, ballot: Ballot, now: Duration) {
        let newly_missed = self.statements.record(from, &departures, &ballot);
        // Before the ended nodes lose their votes, which could make an outdated node a majority of the rest.
        if cluster_age::is_behind_younger(&self.voters, &ballot.voters, &self.me, &self.statements) {
            self.voters.move_to(ballot.voters.term());
        }
        for peers in [&mut departures.absent, &mut departures.ended, &mut departures.given_up] {
            peers.retain(|peer| !self.is_member(peer));
            peers.truncate(MAX_REMEMBERED);
        }
        for peer in &departures.ended {
            self.absences.record(peer, Fate::Ended);
        }
        // A sender that is behind learns that from this node's message.
        if ballot.voters.term() >= self.voters.term() {
            self.apply_ballot(&departures, ballot, now);
        }
        if newly_missed.iter().any(|peer| self.absences.fate(peer).is_some()) {
            self.announcements.add_uninformed(from);
        }
    }

    /// Applies a ballot whose term is at least this node's.
    fn apply_ballot(&mut self, departures: &Departures, ballot: Ballot, now: Duration) {
        if ballot.provisional_for.is_zero() {
            self.former_voters = None;
        } else if self.is_behind(&ballot) {
            self.remember_voters();
        }
        if self.is_behind(&ballot) {
            self.replacement.set_provisional_for(ballot.provisional_for, now);
            self.voters.merge(ballot.voters, &self.me);
            // The sender's side has stopped waiting for the nodes that it no longer lists.
            let absent = self.absent().map(|(peer, _)| peer);
            let unlisted: Vec<Peer> =
                absent.filter(|peer| !departures.absent.contains(peer)).cloned().collect();
            self.give_up_non_voters(&unlisted);
        } else if ballot.voters.term() > Term::ALONE && ballot.vote != Vote::AnyAgreed {
            self.voters.merge(ballot.voters, &self.me);
        }
        self.give_up_non_voters(&departures.given_up);
        for peer in &departures.absent {
            self.absences.add(peer, now);
        }
    }

    /// Stops waiting for those of `peers` that have no vote. A voter stays awaited until it has been dropped.
    fn give_up_non_voters(&mut self, peers: &[Peer]) {
        for peer in peers.iter().filter(|peer| !self.voters.contains(peer)) {
            self.absences.record(peer, Fate::GivenUp);
        }
    }

    /// Applies the rules after an input. `had_majority` is the verdict before that input.
    fn advance(&mut self, had_majority: bool, now: Duration) {
        self.now = now;
        let has_joined = self.seen.is_agreed || self.seen.joined_in_dispute;
        self.was_agreed |= has_joined && !self.seen.members.is_empty();
        self.has_agreed_with_peer |= has_joined && self.seen.members.len() > 1;
        self.is_healing = !self.seen.is_agreed && (self.is_healing || !had_majority);

        // First the voters are brought up to date, because every later step counts among them.
        // Rule 5 comes before rule 7, so that a set's majority is counted without its ended nodes.
        self.remove_ended();
        self.voters.remove_younger(&self.seen.members);
        if self.voters.term() == Term::ALONE {
            self.follow_members();
        }

        // Then the grace periods are set, because rule 3 asks whether they have ended.
        let missing = self.missing_voters();
        if self.was_agreed {
            for voter in missing.iter().filter(|voter| !self.seen.view.contains(*voter)) {
                self.absences.add(voter, now);
            }
        }
        if !had_majority && self.has_majority() {
            // The split is healing, and the other absent peers are about to return too.
            self.absences.renew_grace(now);
        }

        // Rules 1 to 4. This node promises before it counts, because its own promise may be the last one.
        self.vote(&missing);
        self.count_votes();
        self.has_had_vote = self.has_had_vote || self.is_voter();
        // Rule 6 applies only to a side that the vote has left a minority.
        if had_majority != self.has_majority() {
            self.replacement.cancel_countdown();
        }
        self.continue_if_replaced();
        if self.former_shortfall().is_none() {
            self.former_voters = None;
        }

        // Last, the nodes that have lost their votes above are no longer awaited, once their grace has ended.
        if self.seen.is_agreed && self.has_majority() {
            let overdue: Vec<Peer> = self.overdue().cloned().collect();
            self.give_up_non_voters(&overdue);
        }
        self.arm_recheck();
    }

    /// Takes the vote from the nodes that have ended, and finds out which have restarted (rule 5).
    fn remove_ended(&mut self) {
        self.remove_votes_of_ended();
        let former = self.absent().map(|(peer, _)| peer).chain(self.with_fate(Fate::GivenUp));
        let mut restarted: Vec<Peer> = former.filter(|peer| self.has_restarted(peer)).cloned().collect();
        if restarted.is_empty() {
            return;
        }
        let have_all_restarted = self.missing_voters().iter().all(|voter| self.has_restarted(voter));
        // While a split heals, the restart of only some missing voters does not count. Taking those out could make a
        // majority of peers that have yet to meet the other side.
        let trusts_restarts = have_all_restarted || (self.has_majority() && !self.is_healing);
        restarted.retain(|peer| trusts_restarts || !self.voters.contains(peer));
        for peer in &restarted {
            self.absences.record(peer, Fate::Ended);
        }
        self.remove_votes_of_ended();
    }

    fn remove_votes_of_ended(&mut self) {
        let ended: VecSet<&Peer> = self.absences.with_fate(Fate::Ended).collect();
        if !ended.is_empty() {
            self.voters.remove(|peer| ended.contains(peer));
        }
    }

    /// In [`Term::ALONE`], makes the members and the absent voters the voters. Those of any cluster replace them.
    fn follow_members(&mut self) {
        let absent = self.absent_voters();
        let has_lost_peer = self.has_agreed_with_peer && !absent.is_empty();
        if has_lost_peer {
            // Losing a peer with which this node has agreed begins the first term, which fixes the voters.
            return self.voters.install(self.voters.all().into_iter().cloned().collect(), Term::FIRST);
        }
        let mut voters = self.seen.members.clone();
        voters.extend(absent);
        self.voters.install(voters, Term::ALONE);
    }

    /// Promises the members as the next voters if the voters may grow (rule 2) or drop the missing ones (rule 3).
    /// Otherwise withdraws the proposal.
    fn vote(&mut self, missing: &[Peer]) {
        let hash = self.members_hash;
        let term = self.term_to_promise(missing);
        let proposal = term.map(|term| Proposal { term, members: hash });
        if let Some(earlier) = self.proposal
            && proposal.is_none_or(|proposal| proposal.members != earlier.members)
        {
            self.withdrawn_term = self.withdrawn_term.max(earlier.term);
        }
        self.proposal = proposal;
        if let Some(term) = term {
            self.voters.promise(&self.seen.members, term);
        }
    }

    /// Returns the term in which the members may become the voters: a later one if that drops a
    /// voter, the current one if no voter is missing, and otherwise `None`.
    fn term_to_promise(&self, missing: &[Peer]) -> Option<Term> {
        let is_drop =
            |proposal: Proposal| proposal.members == self.members_hash && proposal.term > self.voters.term();
        let of_members = self.statements.proposals().filter(|(peer, _)| self.is_member(peer));
        let proposals = of_members.map(|(_, proposal)| proposal);
        let proposed_by_peer =
            proposals.filter(|proposal| is_drop(*proposal)).map(|proposal| proposal.term).max();
        let may_begin = self.seen.is_agreed && (proposed_by_peer.is_some() || self.should_propose(missing));
        let has_promised = self.proposal.is_some_and(is_drop);
        if (has_promised || may_begin) && self.has_majority() {
            let least = self.voters.next_term(&self.seen.members).max(self.withdrawn_term.after_withdrawal());
            return Some(least.max(proposed_by_peer.unwrap_or(Term::ALONE)));
        }
        if missing.is_empty() { Some(self.voters.term()) } else { None }
    }

    /// Returns `true` if it is time to drop the missing voters, and no other member must propose that first.
    fn should_propose(&self, missing: &[Peer]) -> bool {
        if missing.is_empty() || self.other_members().any(|peer| *peer < self.me) {
            return false;
        }
        let is_overdue = |voter: &Peer| !self.absences.is_awaited(voter, self.now);
        if self.rules.breaks(VoteMutation::StandStill) {
            return missing.iter().all(is_overdue);
        }
        let installed = self.voters.installed();
        let has_newcomer = self.seen.members.iter().any(|peer| !installed.contains(peer));
        has_newcomer || !self.seen.draining.is_empty() || missing.iter().any(is_overdue)
    }

    /// Installs the proposal once all members have promised it.
    fn count_votes(&mut self) {
        let Some(proposal) = self.proposal else { return };
        if proposal.term > self.voters.term() {
            let accepts = |peer| self.statements.votes_for(peer, proposal);
            if self.other_members().all(accepts) || self.rules.breaks(VoteMutation::DropAlone) {
                self.install_members(proposal.term);
            }
        } else if self.seen.is_agreed {
            // A node that has only ever been alone keeps its term, so that it adopts the voters of the first cluster
            // that it meets.
            let has_cluster = self.has_agreed_with_peer || proposal.term > Term::ALONE;
            let accepts = |peer| {
                self.statements.accepts_agreed(peer, proposal.term) || self.statements.lists(peer, proposal)
            };
            if has_cluster && self.other_members().all(accepts) {
                self.install_members(proposal.term.max(Term::FIRST));
            }
        } else if self.other_members().all(|peer| self.statements.lists(peer, proposal)) {
            self.voters.grow(self.seen.members.clone());
        }
    }

    /// Makes the current members the only set of voters, in `term`. A member that had been given up no longer is.
    fn install_members(&mut self, term: Term) {
        self.voters.install(self.seen.members.clone(), term);
        if let Some(proposal) = &mut self.proposal {
            proposal.term = term;
        }
        self.absences.forget_given_up(|peer| self.seen.members.contains(peer));
    }

    /// Lets a minority continue once new nodes have replaced the missing ones (rule 6).
    fn continue_if_replaced(&mut self) {
        if self.has_majority() {
            return;
        }
        let has_majority_by_name =
            self.voters.shortfall(|voter| self.in_view(&voter.node).is_some()).is_none();
        let mut last_vanished = None;
        if has_majority_by_name {
            let vanished = self.absent().filter(|(peer, _)| !self.has_restarted(peer));
            last_vanished = vanished.map(|(_, since)| since).max();
        }
        let has_former_size = self.has_former_size();
        if self.replacement.handle_minority(has_former_size, last_vanished, self.seen.is_agreed, self.now) {
            self.remember_voters();
            self.continue_alone();
        }
    }

    /// Keeps the scope's voters before those of a replaced minority succeed them.
    fn remember_voters(&mut self) {
        if self.is_scope && self.former_voters.is_none() {
            self.former_voters = Some(FormerVoters(self.voters.clone()));
        }
    }

    /// Makes the members the voters without a majority, and gives all other nodes up.
    fn continue_alone(&mut self) {
        let mut former = self.missing_voters();
        former.extend(self.absent().map(|(peer, _)| peer.clone()));
        self.install_members(self.voters.forced_term());
        self.give_up_non_voters(&former);
    }

    /// Keeps a timeout armed while any absent peer is overdue.
    fn arm_recheck(&mut self) {
        if self.overdue().next().is_none() {
            self.recheck_at = None;
            return;
        }
        let is_armed = self.recheck_at.is_some_and(|at| at > self.now);
        if !is_armed {
            let grace = self.absences.grace();
            let delay = if self.seen.is_agreed { grace } else { grace.min(DISPUTE_DELAY) };
            self.recheck_at = Some(self.now.saturating_add(delay));
        }
    }
}

// Outputs.
impl StableView {
    /// Returns the time at which to call [`StableView::handle_observation`] again.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        let drain_deadline = self.changed_at.saturating_add(DRAIN_DELAY);
        let may_delay_drain = self.seen.draining.contains(&self.me) && self.now < drain_deadline;
        let mut next = earliest(self.absences.next_due(self.now), self.recheck_at);
        next = earliest(next, self.replacement.poll_timeout(self.now));
        if may_delay_drain {
            next = earliest(next, Some(drain_deadline));
        }
        next
    }

    /// Returns the connected peers that need this node's message again. Each new link needs it too.
    pub(crate) fn poll_audience(&mut self) -> Option<Audience> {
        let vote = self.own_vote();
        let summary = Summary {
            term: self.voters.term(),
            vote,
            is_replaced: self.former_voters.is_some(),
            absent: self.absent().map(|(peer, _)| peer.clone()).collect(),
            voters: if vote == Vote::AnyAgreed { None } else { Some(self.voters.clone()) },
        };
        self.announcements.take_audience(summary)
    }

    /// Returns the message about former members for the peer `to`.
    ///
    /// Of the gone peers, it names those that `to` may be waiting for and those that `matters` selects. It always names
    /// the nodes that have ended last: a peer that is cut off may still count their votes, and may return only after
    /// all nodes that saw them end have been replaced.
    pub(crate) fn departures(&self, to: &Peer, matters: impl Fn(&Peer) -> bool) -> Departures {
        let is_named = |peer: &&Peer| {
            let is_awaited = self.announcements.is_recently_gone(peer) || self.statements.misses(to, peer);
            *peer != to && (is_awaited || matters(peer))
        };
        let mut ended = Vec::new();
        let older_count = self.with_fate(Fate::Ended).count().saturating_sub(ALWAYS_NAMED_ENDED);
        for (index, peer) in self.with_fate(Fate::Ended).enumerate() {
            let is_latest = index >= older_count && peer != to;
            if is_latest || is_named(&peer) {
                ended.push(peer.clone());
            }
        }
        Departures {
            stable: Vec::new(),
            absent: self.absent().map(|(peer, _)| peer.clone()).collect(),
            ended,
            given_up: self.with_fate(Fate::GivenUp).filter(is_named).cloned().collect(),
        }
    }

    /// Returns the ballot that accompanies the departures.
    pub(crate) fn ballot(&self, now: Duration) -> Ballot {
        Ballot {
            voters: self.voters.clone(),
            vote: self.own_vote(),
            provisional_for: self.provisional_for(now),
        }
    }

    /// Returns the vote for this node's ballot, which tells the peers which next voters this node accepts.
    fn own_vote(&self) -> Vote {
        let is_any_absent = !self.absences.is_empty() || self.statements.is_any_missed();
        match self.proposal {
            Some(proposal) if proposal.term > self.voters.term() => Vote::For(proposal),
            Some(_) if !is_any_absent => Vote::AnyAgreed,
            Some(_) | None => Vote::OnlyListed,
        }
    }
}
