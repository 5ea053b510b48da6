//! The forms in which `cache/node/membership.rs` passes its members and messages. None of them has an effect.

use std::time::Duration;

use super::{Ballot, Departures, StableView};
use crate::types::{Peer, VecSet};
use crate::wire::capabilities::Capabilities;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Voting {
    Silent,
    Nominations,
    Ballots,
}

impl Voting {
    pub(crate) fn of(_capabilities: Option<Capabilities>) -> Self {
        Self::Ballots
    }
}

impl FromIterator<(Peer, Voting)> for VecSet<Peer> {
    fn from_iter<I: IntoIterator<Item = (Peer, Voting)>>(members: I) -> Self {
        members.into_iter().map(|(peer, _)| peer).collect()
    }
}

impl StableView {
    pub(crate) fn handle_message(
        &mut self,
        from: &Peer,
        departures: Departures,
        ballot: Option<Ballot>,
        now: Duration,
    ) {
        if let Some(ballot) = ballot {
            self.handle_ballot(from, departures, ballot, now);
        }
    }
}
