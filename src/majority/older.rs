//! Translates the departures of release 0.1.2 and earlier, which name their voters without incarnations or a term.

use std::time::Duration;

use super::absences::{Absences, MAX_REMEMBERED};
use super::message::Proposal;
use super::term::Term;
use super::{Departures, Observation, Voters};
use crate::types::{NodeId, Peer, VecSet};

/// Returns `true` if the sender has given `peer` up, and not just nominated it for a drop.
pub(super) fn has_given_up(departures: &Departures, peer: &Peer) -> bool {
    departures.given_up.contains(peer) && !departures.absent.contains(peer)
}

/// Leaves the nominated peers listed only as absent.
pub(super) fn strip_nominations(departures: &mut Departures) {
    departures.given_up.retain(|peer| !departures.absent.contains(peer));
}

/// Adds what an older release reads in place of a ballot: the nominations for a drop, and the names of the voters.
pub(super) fn add_vote(departures: &mut Departures, voters: &Voters, proposal: Option<Proposal>) {
    if proposal.is_some_and(|proposal| proposal.term > voters.term()) {
        let absent_voters = departures.absent.iter().filter(|peer| voters.contains(peer));
        departures.given_up.extend(absent_voters.cloned());
    }
    if !departures.absent.is_empty() || !departures.given_up.is_empty() {
        departures.stable = voters.installed().into_iter().map(|peer| peer.node.clone()).collect();
    }
}

/// The voters that an older release has named, and that this node has yet to meet.
#[derive(Clone, Debug, Default)]
pub(super) struct OlderVoters {
    unmet: Vec<NodeId>,
}

impl OlderVoters {
    /// Applies the departures of an older release. `is_outdated` is true if the sender has given this node up.
    ///
    /// The sender's voters replace this node's if the sender knows of a departure that this node has missed.
    pub(super) fn handle_departures(
        &mut self,
        departures: &Departures,
        is_outdated: bool,
        seen: &Observation,
        voters: &mut Voters,
        absences: &mut Absences,
        now: Duration,
    ) {
        let mut has_missed_departure = is_outdated;
        for peer in &departures.absent {
            let is_news = absences.add(peer, now);
            if is_news {
                has_missed_departure = true;
            }
        }
        if has_missed_departure && !departures.stable.is_empty() {
            // The sender's voters replace this node's. They are only names, so the set starts empty, and each is
            // admitted once its incarnation is known.
            self.unmet = departures.stable.iter().take(MAX_REMEMBERED).cloned().collect();
            voters.install(VecSet::new(), voters.term().max(Term::FIRST));
            self.admit(seen, voters, absences);
        }
        // The sender has dropped some of this node's voters, without a vote.
        let is_given_up = |peer: &Peer| departures.given_up.contains(peer);
        if departures.given_up.iter().any(|peer| voters.contains(peer)) {
            let staying = voters.installed().into_iter().filter(|peer| !is_given_up(peer)).cloned().collect();
            voters.install(staying, voters.forced_term());
        }
    }

    /// Adds the named voters to `voters`, as far as this node knows their incarnations.
    pub(super) fn admit(&mut self, seen: &Observation, voters: &mut Voters, absences: &Absences) {
        for name in std::mem::take(&mut self.unmet) {
            let absent = absences.absent().map(|(peer, _)| peer);
            match absent.chain(&seen.view).find(|peer| peer.node == name) {
                Some(peer) => voters.admit(peer),
                // The sender would have listed this voter as absent if it might still run. So it has ended.
                None if seen.is_agreed => {}
                None => self.unmet.push(name),
            }
        }
    }
}
