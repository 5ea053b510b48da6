//! Checks the relay's invariants, and recomputes its cached sums.

use super::Relay;
use super::flow::Load;
use crate::types::{Peer, VecMap};

fn expect_load(what: impl FnOnce() -> String, actual: Load, cached: Load) -> Result<(), String> {
    if actual == cached { Ok(()) } else { Err(format!("{} is {actual:?}, but {cached:?} is cached", what())) }
}

impl Relay {
    /// Checks the relay's invariants and cached counters.
    ///
    /// # Errors
    /// A description of the first violation.
    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        if !self.batching.is_holding() && self.links.iter().any(|link| link.held) {
            return Err("a link holds a batch, but no release is pending".to_owned());
        }
        self.check_origin()?;
        self.check_router()
    }

    /// Checks this node's own batches: each waits for a peer that can still answer, and the cached sums match them.
    fn check_origin(&self) -> Result<(), String> {
        let mut all = Load::default();
        let mut deferred = Load::default();
        let mut unsettled = 0;
        let mut unfinished = 0;
        let mut lagging = 0;
        let mut charged: VecMap<&Peer, Load> = VecMap::new();
        for (seq, open) in self.open.iter() {
            let load = open.load();
            all += load;
            unfinished += open.unfinished().len();
            let mut awaited = open.receivers.waiting().chain(open.receivers.router());
            let is_given_up_later = |peer: &Peer| open.is_backlog() && self.backlog.covers(peer, seq);
            let is_gone = |peer: &Peer| self.link(peer).is_none() && !is_given_up_later(peer);
            if let Some(gone) = awaited.find(|receiver| is_gone(&receiver.peer)) {
                return Err(format!("broadcast {seq} waits for {}, which is not connected", gone.peer));
            }
            if open.deferred {
                deferred += load;
                continue;
            }
            if open.path.is_some() {
                unsettled += open.unsettled().len();
                lagging += (open.unfinished() - open.unsettled()).len();
            }
            if open.receivers.router().is_none()
                && (open.outstanding(&self.links).by_any_peer & open.unfinished()).is_empty()
            {
                return Err(format!("broadcast {seq} is complete but still open"));
            }
            let receivers = open
                .receivers
                .iter()
                .filter(|receiver| receiver.charged && !is_given_up_later(&receiver.peer))
                .map(|receiver| &receiver.peer);
            for peer in receivers.chain(open.slow_holders()) {
                *charged.entry(peer).or_default() += load;
            }
        }
        expect_load(|| "the open load".to_owned(), all, self.open.load())?;
        expect_load(|| "the deferred load".to_owned(), deferred, self.open.deferred_load())?;
        for link in self.links.iter() {
            let actual = charged.remove(&link.peer).unwrap_or_default();
            expect_load(|| format!("the charge to {}", link.peer), actual, link.charged)?;
        }
        match charged.pop_first() {
            Some((gone, _)) => Err(format!("{gone} is charged but not connected")),
            None => self.streams.check([unsettled, lagging, unfinished]),
        }
    }

    /// Checks the batches that this node forwards: each waits only for responsive peers, and the cached sums match
    /// them.
    fn check_router(&self) -> Result<(), String> {
        let mut forwarded: VecMap<&Peer, Load> = VecMap::new();
        for link in self.links.iter() {
            let origin = &link.peer;
            let mut all = Load::default();
            for (seq, relayed) in link.relayed.iter() {
                all += relayed.load();
                if relayed.is_complete() {
                    return Err(format!("{origin}:{seq} has no pending target but no response"));
                }
                for peer in relayed.awaited_peers() {
                    if self.link(peer).is_none_or(|link| link.suspect) {
                        return Err(format!("{origin}:{seq} waits for {peer}, which is suspect or down"));
                    }
                    *forwarded.entry(peer).or_default() += relayed.load();
                }
            }
            expect_load(|| format!("the load relayed for {origin}"), all, link.relayed.load())?;
        }
        for link in self.links.iter() {
            let actual = forwarded.get(&link.peer).copied().unwrap_or_default();
            expect_load(|| format!("the load forwarded to {}", link.peer), actual, link.forwarded)?;
        }
        Ok(())
    }
}
