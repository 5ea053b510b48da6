//! The search for the most advanced copy of a partition that has lost all its owners.
//!
//! A former owner or a learner may still have a complete copy, and the group does not know of it. So the node that
//! wants a restart asks every peer, and then asks the one with the best copy to propose the restart. It repeats its
//! requests until the config changes. A silent peer delays the restart until it leaves the view.

use serde::{Deserialize, Serialize};

use crate::cache::replica::Context;
use crate::types::{Peer, VecMap, VecSet};

/// The last logged write of a complete copy. As in Raft, the later epoch is more advanced, and then the longer log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LogEnd {
    pub(super) counter: u64,
    pub(super) seq: u64,
}

/// A message of the search. `counter` is the epoch counter of the config whose owners are lost. Fields and variants are
/// encoded by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SearchMessage {
    /// Asks for an `Answer`. With `restart`, the receiver has the best copy, and is to propose the restart.
    Ask { counter: u64, restart: bool },
    /// The end of the sender's copy, if it has a complete one.
    Answer { counter: u64, end: Option<LogEnd> },
}

/// The peers' answers so far.
#[derive(Debug, Default)]
pub(super) struct Search {
    answers: VecMap<Peer, Option<LogEnd>>,
}

impl Search {
    /// Records an answer. Returns true if it is new, and no other is outstanding.
    pub(super) fn record(&mut self, from: &Peer, end: Option<LogEnd>, ctx: Context<'_>) -> bool {
        let is_new = self.answers.insert(from.clone(), end) != Some(end);
        is_new && self.awaited(ctx).next().is_none()
    }

    /// Returns the peers that have yet to answer.
    pub(super) fn awaited<'a>(&self, ctx: Context<'a>) -> impl Iterator<Item = &'a Peer> {
        searched_peers(ctx).filter(|peer| !self.answers.contains_key(peer))
    }

    /// Returns the peer with the most advanced copy, unless this node's, which ends at `own`, is as good.
    pub(super) fn best_peer<'a>(&self, own: Option<LogEnd>, ctx: Context<'a>) -> Option<&'a Peer> {
        let copies = searched_peers(ctx).filter_map(|peer| Some((*self.answers.get(peer)?, peer)));
        let (end, peer) = copies.max()?;
        (end > own).then_some(peer)
    }
}

/// Returns the peers to ask. One that has just connected counts before it is in the view.
fn searched_peers<'a>(ctx: Context<'a>) -> impl Iterator<Item = &'a Peer> {
    let peers: VecSet<&Peer> = ctx.members.live.iter().chain(&ctx.members.up).collect();
    peers.into_iter().filter(move |peer| *peer != ctx.me)
}
