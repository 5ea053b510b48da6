//! The state of a partition of actors, which its owner passes to the next. Never reorder the fields.
//!
//! It has no actor's state. It names the node on which each actor is stopping, and from which its state will come.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ends::EndedKeys;
use super::key_set::KeySet;
use super::substitutes::Substitutes;
use crate::cache::Term;
use crate::owners::Inherited;
use crate::owners::wire::{ActorId, Resume};
use crate::requests::wire::encode;
use crate::types::Peer;

/// The most ownerships that [`Drops`] lists.
const MAX_OWNERSHIPS: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Directory {
    pub(crate) leaving: Vec<(Term, Predecessor)>,
    /// The keys whose next actor must be told of a loss.
    pub(crate) losses: KeySet,
    pub(crate) drops: Drops,
}

impl Directory {
    /// Reads a partition's state. One that release 0.1.3 has stored has no appendix, and no bytes if it is empty.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Self, Appendix)> {
        let (directory, rest) = if bytes.is_empty() {
            (Self::default(), bytes)
        } else {
            postcard::take_from_bytes(bytes).ok()?
        };
        let unknown = |_| Appendix { ends: EndedKeys::unknown(), ..Appendix::default() };
        Some((directory, postcard::from_bytes(rest).unwrap_or_else(unknown)))
    }

    pub(crate) fn encode(&self, appendix: &Appendix) -> Bytes {
        encode(self, &encode(appendix, b""))
    }
}

/// Lists the actors of `holder` from the directory `loser` in that of `winner`, if their keys have neither an actor
/// there nor may have ended. Returns the others.
pub(super) fn merge(winner: &mut Inherited, holder: &Peer, loser: &[u8]) -> Vec<ActorId> {
    let (mut directory, mut appendix) =
        winner.bytes().and_then(|bytes| Directory::decode(bytes)).unwrap_or_default();
    let (theirs, their_appendix) = Directory::decode(loser).unwrap_or_default();
    let mut listed: BTreeMap<Term, Predecessor> = directory.leaving.into_iter().collect();
    let mut losers = Vec::new();
    for (key, actor) in theirs.leaving.into_iter().filter(|(_, actor)| actor.holder == *holder) {
        let substitute_since = their_appendix.substitutes.since(&key);
        let continues = match listed.get(&key) {
            // The holder has run the listed state again, or an earlier claim has merged it.
            Some(rival) => rival.holder == actor.holder && rival.token <= actor.token,
            None => !appendix.ends.rule_out(&key, substitute_since),
        };
        if continues {
            appendix.substitutes.set(&key, substitute_since);
            listed.insert(key, actor);
        } else {
            losers.push(ActorId { token: actor.token, key_hash: key.stable_hash() });
        }
    }
    directory.leaving = listed.into_iter().collect();
    appendix.serving.extend(their_appendix.serving);
    *winner = Inherited::Partial(directory.encode(&appendix));
    losers
}

/// Follows a [`Directory`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Appendix {
    pub(crate) ends: EndedKeys,
    /// True while states from another line may be on their way. No key starts without a state then.
    pub(crate) is_recovering: bool,
    /// The tokens of the ownerships whose actors take calls until their [turns](super::turns).
    pub(crate) serving: BTreeSet<u64>,
    pub(crate) substitutes: Substitutes,
}

/// An actor that is stopping under an earlier owner. The next actor of its key must wait for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Predecessor {
    /// The node on which it runs, and from which its state will come.
    pub(crate) holder: Peer,
    /// The fencing token of the ownership under which it runs.
    pub(crate) token: u64,
    /// True if another actor of its key may have run meanwhile.
    pub(crate) is_partial: bool,
}

impl Predecessor {
    /// Returns `true` if `resume` comes from this actor, and not from another of the same key.
    pub(super) fn has_sent(&self, resume: &Resume) -> bool {
        // The two sides of a split can draw the same token.
        self.token == resume.token && self.holder == resume.from
    }
}

/// Counts the states that were lost on their way to a successor. A draining former owner asks for the count, to report
/// its losses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Drops {
    /// By the token of the ownership that has continued without them. Only the latest are kept.
    counts: BTreeMap<u64, u64>,
}

impl Drops {
    /// Returns the number of states dropped by the ownership with `token` and by later ones.
    pub(crate) fn since(&self, token: u64) -> u64 {
        self.counts.range(token..).fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// Counts one state that the ownership with `token` has dropped.
    pub(crate) fn add(&mut self, token: u64) {
        let count = self.counts.entry(token).or_default();
        *count = count.saturating_add(1);
        if self.counts.len() > MAX_OWNERSHIPS {
            self.counts.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::golden::{check_postcard, peer};

    #[test]
    fn a_substitute_revives_no_key_of_a_state_without_an_appendix() {
        let actor = Predecessor { holder: peer("c"), token: 9, is_partial: false };
        let mut appendix = Appendix::default();
        appendix.substitutes.set(&"k".into(), Some(9));
        let loser =
            Directory { leaving: vec![("k".into(), actor)], ..Directory::default() }.encode(&appendix);
        let losers = |winner| merge(&mut Inherited::Partial(winner), &peer("c"), &loser).len();
        assert_eq!(losers(Bytes::new()), 1);
        assert_eq!(losers(encode(&Directory::default(), b"")), 1);
        assert_eq!(losers(Directory::default().encode(&Appendix::default())), 0);
    }

    #[test]
    fn golden_bytes() {
        let predecessor = Predecessor { holder: peer("a"), token: 9, is_partial: false };
        let losses = KeySet { by_default: true, exceptions: [5].into() };
        let drops = Drops { counts: [(7, 2)].into() };
        let directory = Directory { leaving: vec![("k".into(), predecessor)], losses, drops };
        let mut appendix = Appendix { serving: [9].into(), ..Appendix::default() };
        appendix.substitutes.set(&"k".into(), Some(8));
        // A state without an appendix says nothing of ended actors.
        assert_eq!(Directory::decode(&encode(&directory, b"")).unwrap().1.ends, EndedKeys::unknown());
        check_postcard("actors-appendix", &[appendix]);
        check_postcard("actors-directory", &[directory]);
    }
}
