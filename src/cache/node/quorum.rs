//! The decision logic of a quorum read.
//!
//! A read completes when a majority of the owners of the newest known epoch have responded from active
//! replicas in that epoch. The response of the most up-to-date replica is the result.
//!
//! This is safe by quorum intersection: a write that a majority acknowledged is on at least one replica of
//! any majority. All replicas of an epoch apply the same log, so the most up-to-date one has every write that
//! the others have. A key that is absent from it was deleted or never existed, and responses need not be
//! merged.

use crate::cache::error::CacheError;
use crate::cache::operation::Reply;
use crate::cache::version::{Epoch, Version};
use crate::types::{Peer, VecMap, VecSet};

/// One owner's response. The fields are those of [`CacheMessage::Copy`](super::CacheMessage::Copy).
#[derive(Clone, Debug)]
pub(super) struct ReadResponse {
    pub(super) epoch: Option<Epoch>,
    pub(super) owners: Vec<Peer>,
    pub(super) covers: Option<bool>,
    /// The last write that the replica has applied.
    pub(super) end: Option<Version>,
    pub(super) result: Result<Reply, CacheError>,
}

impl ReadResponse {
    /// Returns `true` if the response counts towards the quorum: it is a result, or an error that an active
    /// replica derived from its contents.
    fn counts(&self) -> bool {
        let refusal = |error: &CacheError| {
            matches!(error, CacheError::Pattern(_) | CacheError::Term(_) | CacheError::TooLarge { .. })
        };
        self.result.as_ref().err().is_none_or(refusal)
    }
}

/// The state of a quorum read.
#[derive(Debug)]
pub(super) enum Verdict {
    /// A quorum has responded.
    Decided {
        /// The most up-to-date replica's result.
        reply: Reply,
        /// Whether that replica has the session's writes; see [`ReadResponse::covers`].
        covers: Option<bool>,
        /// The responding owners that are behind that replica.
        behind: Vec<Peer>,
        /// The primary, which can catch them up.
        primary: Peer,
    },
    /// A quorum has responded, and the most up-to-date replica rejected the query.
    Refused(CacheError),
    /// More responses are needed.
    Open {
        /// The owners that have not been asked yet.
        ask: Vec<Peer>,
        /// The number of responses that count.
        got: usize,
        /// The size of the quorum.
        need: usize,
        /// `true` if a request is still outstanding.
        waiting: bool,
    },
}

/// The requests and responses of one quorum read. See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct Quorum {
    asked: VecSet<Peer>,
    responses: VecMap<Peer, ReadResponse>,
    /// The newest known epoch and its owners.
    config: Option<(Epoch, Vec<Peer>)>,
    /// Accepts a single response as a quorum. Set only by mutation tests.
    accept_single_response: bool,
}

impl Quorum {
    /// Breaks the quorum rule, for a mutation test.
    pub(super) fn accept_single_response(&mut self) {
        self.accept_single_response = true;
    }

    /// Adopts an epoch and its owners, if the epoch is the newest so far.
    pub(super) fn learn(&mut self, epoch: &Epoch, owners: &[Peer]) {
        if !owners.is_empty() && self.config.as_ref().is_none_or(|(known, _)| known < epoch) {
            self.config = Some((epoch.clone(), owners.to_vec()));
        }
    }

    /// Records that `owner` has been sent the read, so that its response is accepted.
    pub(super) fn ask(&mut self, owner: &Peer) {
        self.asked.insert(owner.clone());
    }

    pub(super) fn asked(&self) -> impl Iterator<Item = &Peer> {
        self.asked.iter()
    }

    /// Records a response. Returns `false` if it is unsolicited or a duplicate.
    pub(super) fn record_response(&mut self, owner: &Peer, response: ReadResponse) -> bool {
        if !self.asked.contains(owner) || self.responses.contains_key(owner) {
            return false;
        }
        if let Some(epoch) = &response.epoch {
            self.learn(epoch, &response.owners);
        }
        self.responses.insert(owner.clone(), response);
        true
    }

    /// Abandons the request to an unreachable owner. Returns `true` if its response was outstanding.
    pub(super) fn lose(&mut self, owner: &Peer) -> bool {
        self.asked.remove(owner) && !self.responses.contains_key(owner)
    }

    /// Returns the result if a quorum has responded, and otherwise which owners remain to be asked.
    pub(super) fn verdict(&self) -> Verdict {
        let Some((epoch, owners)) = &self.config else {
            return Verdict::Open { ask: Vec::new(), got: 0, need: 1, waiting: false };
        };
        let need = if self.accept_single_response { 1 } else { owners.len() / 2 + 1 };
        let responses: Vec<(&Peer, &ReadResponse)> =
            owners.iter().filter_map(|owner| Some((owner, self.responses.get(owner)?))).collect();
        // A replica that does not follow this epoch yet may hold writes that the epoch discarded, so it does
        // not count. A rejected query counts like any result: a lagging replica may reject a query that the
        // most up-to-date one can answer.
        let counted: Vec<(&Peer, &ReadResponse)> = responses
            .iter()
            .copied()
            .filter(|(_, response)| response.epoch.as_ref() == Some(epoch) && response.counts())
            .collect();
        let furthest = counted.iter().max_by(|(_, a), (_, b)| a.end.cmp(&b.end));
        match furthest {
            Some((_, response)) if counted.len() >= need => match &response.result {
                Err(error) => Verdict::Refused(error.clone()),
                Ok(reply) => {
                    let behind = counted.iter().filter(|(_, other)| other.end < response.end);
                    Verdict::Decided {
                        reply: reply.clone(),
                        covers: response.covers,
                        behind: behind.map(|(owner, _)| (*owner).clone()).collect(),
                        primary: epoch.primary.clone(),
                    }
                }
            },
            _ => Verdict::Open {
                ask: owners.iter().filter(|owner| !self.asked.contains(*owner)).cloned().collect(),
                got: counted.len(),
                need,
                waiting: self.asked.iter().any(|owner| !self.responses.contains_key(owner)),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::PatternError;
    use crate::cache::operation::Outcome;
    use crate::types::{Incarnation, NodeId};

    fn peer(name: &str) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
    }

    fn epoch(counter: u64) -> Epoch {
        Epoch::new(counter, peer("a"))
    }

    fn response_at(counter: u64, seq: u64, owners: &[&str]) -> ReadResponse {
        let epoch = epoch(counter);
        let version = Some(Version::new(epoch.clone(), seq));
        ReadResponse {
            epoch: Some(epoch),
            owners: owners.iter().map(|name| peer(name)).collect(),
            covers: Some(true),
            end: version.clone(),
            result: Ok(Reply { outcome: Outcome::Removed(seq), version }),
        }
    }

    fn asking(owners: &[&str]) -> Quorum {
        let mut quorum = Quorum::default();
        quorum.learn(&epoch(1), &owners.iter().map(|name| peer(name)).collect::<Vec<_>>());
        owners.iter().for_each(|name| quorum.ask(&peer(name)));
        quorum
    }

    fn seq(verdict: &Verdict) -> Option<u64> {
        match verdict {
            Verdict::Decided { reply, .. } => reply.version.as_ref().map(|version| version.seq),
            Verdict::Refused(_) | Verdict::Open { .. } => None,
        }
    }

    // Catches: accepting a single response; letting the first response win.
    #[test]
    fn one_stale_response_is_no_quorum_and_the_newest_replica_wins() {
        let mut quorum = asking(&["a", "b", "c"]);
        assert!(quorum.record_response(&peer("b"), response_at(1, 3, &["a", "b", "c"])));
        assert!(
            !quorum.record_response(&peer("b"), response_at(1, 9, &["a", "b", "c"])),
            "a duplicate is ignored"
        );
        assert!(matches!(quorum.verdict(), Verdict::Open { got: 1, need: 2, waiting: true, .. }));
        assert!(quorum.record_response(&peer("c"), response_at(1, 5, &["a", "b", "c"])));
        let verdict = quorum.verdict();
        assert_eq!(seq(&verdict), Some(5));
        let Verdict::Decided { behind, .. } = verdict else { panic!("{verdict:?}") };
        assert_eq!(behind, [peer("b")]);
    }

    // Catches: counting a majority of the owners that the origin knew, instead of the newest owners.
    #[test]
    fn the_owners_of_the_newest_epoch_decide() {
        let mut quorum = asking(&["a", "b"]);
        quorum.record_response(&peer("a"), response_at(1, 9, &["a", "b"]));
        quorum.record_response(&peer("b"), response_at(2, 4, &["b", "c", "d"]));
        let Verdict::Open { ask, got: 1, need: 2, .. } = quorum.verdict() else {
            panic!("{:?}", quorum.verdict())
        };
        assert_eq!(ask, [peer("c"), peer("d")]);
        ["c", "d"].iter().for_each(|name| quorum.ask(&peer(name)));
        // c is still in the old epoch, so it may hold writes that the new one discarded.
        quorum.record_response(&peer("c"), response_at(1, 9, &["a", "b"]));
        assert!(matches!(quorum.verdict(), Verdict::Open { got: 1, need: 2, .. }));
        quorum.record_response(&peer("d"), response_at(2, 5, &["b", "c", "d"]));
        assert_eq!(seq(&quorum.verdict()), Some(5), "write 9 of epoch 1 does not count");
    }

    // Catches: failing the read when any replica rejects the query.
    #[test]
    fn a_lagging_replica_cannot_fail_the_quorum_read() {
        let refusal = CacheError::Pattern(PatternError::Arity { given: 2, held: vec![3] });
        let mut quorum = asking(&["a", "b", "c"]);
        let refused = ReadResponse { result: Err(refusal.clone()), ..response_at(1, 3, &["a", "b", "c"]) };
        quorum.record_response(&peer("c"), refused.clone());
        assert!(matches!(quorum.verdict(), Verdict::Open { got: 1, need: 2, .. }), "one response of two");
        quorum.record_response(&peer("b"), response_at(1, 4, &["a", "b", "c"]));
        assert_eq!(seq(&quorum.verdict()), Some(4));
        // A rejection by the most up-to-date replica is final.
        let mut quorum = asking(&["a", "b", "c"]);
        quorum.record_response(&peer("a"), response_at(1, 2, &["a", "b", "c"]));
        quorum.record_response(&peer("c"), refused);
        assert!(matches!(quorum.verdict(), Verdict::Refused(error) if error == refusal));
    }

    #[test]
    fn inactive_replicas_do_not_count() {
        let mut quorum = asking(&["a", "b", "c"]);
        let syncing = ReadResponse { result: Err(CacheError::Busy), ..response_at(1, 0, &["a", "b", "c"]) };
        quorum.record_response(&peer("a"), syncing);
        quorum.record_response(&peer("b"), response_at(1, 3, &["a", "b", "c"]));
        assert!(quorum.lose(&peer("c")), "the response was outstanding");
        assert!(
            !quorum.record_response(&peer("c"), response_at(1, 4, &["a", "b", "c"])),
            "the request was abandoned"
        );
        let Verdict::Open { ask, waiting: false, .. } = quorum.verdict() else {
            panic!("{:?}", quorum.verdict())
        };
        assert_eq!(ask, [peer("c")]);
    }
}
