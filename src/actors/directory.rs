//! The state of a partition of actors, which its owner passes to the next. Never reorder the fields.
//!
//! It has no actor's state. It names the node on which each actor is stopping, and from which its state will come.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cache::Term;
use crate::owners::Inherited;
use crate::owners::wire::ActorId;
use crate::requests::wire::encode;
use crate::types::Peer;

/// The most keys that [`KeySet`] lists.
const MAX_EXCEPTIONS: usize = 1024;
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
    /// Reads a partition's state. An empty directory has no bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Self, Appendix)> {
        let after_ends = Appendix { ended: KeySet::of_all_keys(), ..Appendix::default() };
        if bytes.is_empty() {
            return Some((Self::default(), after_ends));
        }
        let (directory, rest) = postcard::take_from_bytes(bytes).ok()?;
        let unknown = |_| Appendix { ended_apart: KeySet::of_all_keys(), ..after_ends };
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
        let continues = match listed.get(&key) {
            // The holder has run the listed state again, or an earlier claim has merged it.
            Some(rival) => rival.holder == actor.holder && rival.token <= actor.token,
            None if their_appendix.substitutes.contains(&key) => !appendix.ended_apart.includes(&key),
            None => !appendix.ended.includes(&key),
        };
        if continues {
            appendix.substitutes.remove(&key);
            appendix.substitutes.extend(their_appendix.substitutes.get(&key).cloned());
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

/// Follows a [`Directory`]. Release 0.1.3 neither writes nor reads it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Appendix {
    /// The keys whose actors, other than substitutes, may have ended in this line of owners. An earlier state must not
    /// revive them.
    pub(crate) ended: KeySet,
    /// True while states from another line may be on their way. No key starts without a state then.
    pub(crate) is_recovering: bool,
    /// The tokens of the ownerships whose actors take calls until their [turns](super::turns).
    pub(crate) serving: BTreeSet<u64>,
    /// The listed keys whose actors are [substitutes](super::substitutes).
    pub(crate) substitutes: BTreeSet<Term>,
    /// The keys whose actors may have ended while another line could run. Only these rule out that line's substitutes,
    /// which have started after all other ends.
    pub(crate) ended_apart: KeySet,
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

/// Some keys of a partition. If they are too many to list, all keys are included.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeySet {
    /// True if every key is included, except the `exceptions`.
    by_default: bool,
    /// The stable hashes of the keys for which the opposite of `by_default` holds.
    exceptions: BTreeSet<u64>,
}

impl KeySet {
    pub(crate) fn of_all_keys() -> Self {
        Self { by_default: true, exceptions: BTreeSet::new() }
    }

    pub(crate) fn includes(&self, key: &Term) -> bool {
        self.by_default != self.exceptions.contains(&key.stable_hash())
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds or removes a key. Beyond `MAX_EXCEPTIONS`, all keys are included, which is the safe error.
    pub(crate) fn set(&mut self, key: &Term, is_included: bool) {
        if is_included == self.by_default {
            self.exceptions.remove(&key.stable_hash());
        } else if self.exceptions.len() < MAX_EXCEPTIONS {
            self.exceptions.insert(key.stable_hash());
        } else {
            *self = Self::of_all_keys();
        }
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
    fn losses_err_only_towards_telling() {
        let mut losses = KeySet::default();
        losses.set(&1.into(), true);
        assert!(losses.includes(&1.into()) && !losses.includes(&2.into()));
        for key in 2..2000 {
            losses.set(&key.into(), true);
        }
        assert!((1..2000).all(|key| losses.includes(&key.into())));
        losses.set(&1.into(), false);
        assert!(!losses.includes(&1.into()) && losses.exceptions.len() == 1);
    }

    #[test]
    fn golden_bytes() {
        let predecessor = Predecessor { holder: peer("a"), token: 9, is_partial: false };
        let losses = KeySet { by_default: true, exceptions: [5].into() };
        let drops = Drops { counts: [(7, 2)].into() };
        let directory = Directory { leaving: vec![("k".into(), predecessor)], losses: losses.clone(), drops };
        let appendix = Appendix {
            ended: losses,
            is_recovering: false,
            serving: [9].into(),
            substitutes: ["k".into()].into(),
            ended_apart: KeySet { by_default: false, exceptions: [6].into() },
        };
        // Release 0.1.3 reads only the directory, and its own says nothing of ended actors.
        assert_eq!(postcard::from_bytes(&directory.encode(&appendix)), Ok(directory.clone()));
        assert_eq!(Directory::decode(&encode(&directory, b"")).unwrap().1.ended, KeySet::of_all_keys());
        check_postcard("actors-appendix", &[appendix]);
        check_postcard("actors-directory", &[directory]);
    }
}
