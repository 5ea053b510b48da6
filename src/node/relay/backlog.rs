//! The *backlog*: the open batches that have their receipts, and wait only for peers that were suspect.
//!
//! It can reach hundreds of thousands of batches, so no input walks all of it. A lost peer's share is given up in steps,
//! one for each [`Relay::release`], and other broadcasts pass in between.
//!
//! Invariant: a peer's share has been given up before it has a link again. Its gap report is then complete.

use std::collections::VecDeque;
use std::ops::Range;

use super::{Relay, Wire};
use crate::types::Peer;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Backlog {
    /// All open batches below this number are part of the backlog.
    below: u64,
    /// The lost peers, each with the numbers of the batches that may still wait for it.
    lost: VecDeque<(Peer, Range<u64>)>,
}

impl Backlog {
    /// True if batch `seq` may still wait for the disconnected `peer`.
    pub(super) fn covers(&self, peer: &Peer, seq: u64) -> bool {
        self.lost.iter().any(|(lost, rest)| lost == peer && rest.contains(&seq))
    }
}

impl Relay {
    /// Returns the open batches outside the backlog, which the congestion windows limit.
    pub(super) fn batches_in_flight(&self) -> Vec<u64> {
        let recent = self.open.range(self.backlog.below..self.next_seq);
        recent.filter(|(_, open)| !open.is_backlog()).map(|(seq, _)| seq).collect()
    }

    /// Moves the start of the search for batches in flight past a large backlog. Called at each timer tick.
    pub(super) fn skip_backlog(&mut self) {
        if self.open.len() > self.budget.backlog_step() {
            let first = self.open.range(self.backlog.below..self.next_seq).find(|(_, it)| !it.is_backlog());
            self.backlog.below = first.map_or(self.next_seq, |(seq, _)| seq);
        }
    }

    /// Begins to give up the share of a peer whose link has been removed.
    pub(super) fn lose_backlog(&mut self, peer: &Peer, wire: &mut impl Wire) {
        self.backlog.lost.push_back((peer.clone(), 0..self.next_seq));
        self.give_up_backlog(wire);
    }

    /// Takes one step, and asks for another if any is left.
    pub(super) fn give_up_backlog(&mut self, wire: &mut impl Wire) {
        self.give_up_share(0, self.budget.backlog_step(), wire);
        self.release_due |= !self.backlog.lost.is_empty();
    }

    /// Gives up all that is left of the share of `peer`.
    pub(super) fn finish_backlog(&mut self, peer: &Peer, wire: &mut impl Wire) {
        if let Some(index) = self.backlog.lost.iter().position(|(lost, _)| lost == peer) {
            self.give_up_share(index, usize::MAX, wire);
        }
    }

    fn give_up_share(&mut self, index: usize, most: usize, wire: &mut impl Wire) {
        let Some((peer, rest)) = self.backlog.lost.remove(index) else { return };
        let mut numbers = self.open.range(rest.clone()).map(|(seq, _)| seq);
        let (step, next): (Vec<u64>, _) = (numbers.by_ref().take(most).collect(), numbers.next());
        drop(numbers);
        for seq in step {
            if let Some(open) = self.open.get_mut(seq)
                && open.receivers.lose(&peer)
            {
                wire.broadcast_abandoned(&peer, &open.cast);
                self.check_completion(seq);
            }
        }
        self.backlog.lost.extend(next.map(|next| (peer, next..rest.end)));
    }
}
