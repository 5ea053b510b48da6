//! Hot groups: whoever broadcasts much to one group sends to its holders itself, and the router only says whether they were
//! all. So a group that the whole cluster talks to costs its router one frame for a run, as it costs each holder, and the
//! copies are made by those who talk.
//!
//! Nothing rests on what the caller remembers. The router decides about each run when it gets it, as about any other; if
//! others hold the group than were sent to, its answer names them, and the caller sends to the rest before the
//! broadcast is settled.
//!
//! Order: from the first broadcast that goes to a holder directly, all that the router has not answered go there directly as
//! well, also those that it may be passing on. Both ways keep their order, and the holder drops second copies. A run may
//! have other groups besides: then what is earlier of those goes along, too.

use std::collections::BTreeSet;

use crate::node::message::PeersMark;
use crate::node::rules::Mutation;
use crate::types::{Group, Peer};
use crate::view::ViewHash;

use super::origin::{Question, Way};
use super::{NewCast, Relay, Wire};

/// Groups that are hot at a time; others go by their routers.
const MOST: usize = 64;

/// A group that this node sends to by itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Hot {
    router: Peer,
    hash: ViewHash,
    /// Besides this node and the router, as the router has last said.
    pub(super) holders: Vec<Peer>,
    mark: PeersMark,
    /// The number of the first broadcast that went this way, and of the last.
    since: u64,
    last: u64,
    /// What was held back last for these holders.
    pub(super) run: Option<u64>,
}

impl Hot {
    /// Nobody is known to hold it, so the first answer will say who does.
    fn new(router: Peer, hash: ViewHash, seq: u64) -> Self {
        let mark = PeersMark::default();
        Self { router, hash, holders: Vec::new(), mark, since: seq, last: seq, run: None }
    }
}

impl Relay {
    /// Takes the way past the router, if the group is hot.
    pub(super) fn heat(&mut self, cast: &NewCast, way: Way) -> Way {
        let Way::Router(router, question, nobody) = way else { return way };
        // nobody would wait for the router's word
        if cast.at_most_once {
            return Way::Router(router, question, nobody);
        }
        let seq = self.next_seq;
        let known = self.hot.get(&cast.group);
        if known.is_some_and(|hot| hot.router != router || hot.hash != question.hash) {
            self.hot.remove(&cast.group);
        }
        if !self.hot.contains_key(&cast.group) && self.hot.len() < MOST && self.is_hot(&cast.group) {
            let (router, hash) = (router.clone(), question.hash);
            let hot = Hot::new(router, hash, seq);
            self.hot.insert(cast.group.clone(), hot);
        }
        let links = &self.links;
        let serves = |peer: &Peer| links.get(peer).is_some_and(|link| !link.suspect && !link.is_full());
        match self.hot.get_mut(&cast.group) {
            // the router may reach those that we do not
            Some(hot) if hot.holders.iter().all(serves) => {
                hot.last = seq;
                Way::Router(router, Question { sent_to: Some(hot.mark), ..question }, hot.holders.clone())
            }
            hot => {
                hot.into_iter().for_each(|hot| hot.run = None);
                Way::Router(router, question, nobody)
            }
        }
    }

    fn is_hot(&self, group: &Group) -> bool {
        let in_a_row = self.open.last().map_or(0, |(_, open)| open.in_a_row(group));
        in_a_row >= self.hot_from
    }

    /// This run is held back: others may join it, if it is for a hot group.
    pub(super) fn note_hot_run(&mut self, seq: u64) {
        let Some(open) = self.open.get(seq) else { return };
        if let Some(hot) = self.hot.get_mut(&open.cast.group).filter(|hot| hot.last == seq) {
            hot.run = Some(seq);
        }
    }

    /// The router has named the holders of a hot group.
    pub(super) fn learn(&mut self, seq: u64, holders: &[Peer], wire: &mut impl Wire) {
        let Some(group) = self.open.get(seq).map(|open| open.cast.group.clone()) else { return };
        // one more than there are links is enough to know that we cannot reach them all
        let most = self.links.iter().len() + 1;
        let holders: Vec<Peer> = holders.iter().take(most).cloned().collect();
        let mark = holders.iter().collect();
        // all that are under way are answered alike
        let news = |hot: &&mut Hot| hot.since <= seq && hot.mark != mark;
        let Some(hot) = self.hot.get_mut(&group).filter(news) else { return };
        let before: BTreeSet<Peer> =
            std::mem::replace(&mut hot.holders, holders.clone()).into_iter().collect();
        (hot.mark, hot.run) = (mark, None);
        if self.rules.breaks(Mutation::HotOvertakes) {
            return;
        }
        let late = self.not_answered(seq, &group);
        for peer in holders.iter().filter(|peer| !before.contains(peer)) {
            late.iter().rev().for_each(|seq| self.send_or_queue(*seq, peer.clone(), false, wire));
        }
    }

    /// This one, and what its router may be passing on and a holder of the group must not get after it; the last one first.
    fn not_answered(&self, seq: u64, group: &Group) -> Vec<u64> {
        let (mut groups, mut late) = (BTreeSet::from([group]), Vec::new());
        for (of, open) in self.open.iter().rev() {
            let asked = of == seq || open.receivers.router().is_some();
            if asked && open.cast.items().any(|(_, group)| groups.contains(group)) {
                groups.extend(open.cast.items().map(|(_, group)| group));
                late.push(of);
            }
        }
        late
    }

    /// Forgets groups that have cooled down. None of their broadcasts may be under way, or the next one might overtake it.
    pub(super) fn cool(&mut self) {
        let quiet = self.floor().min(std::mem::replace(&mut self.before, self.next_seq));
        // one that found no room has no number yet
        let (links, given) = (&self.links, self.next_seq - 1);
        self.hot.retain(|_, hot| hot.last.min(given) >= quiet && links.get(&hot.router).is_some());
    }
}
