//! Decides what a partition's owner does with a state that another node offers for a key.
//!
//! The [branches](crate::owners::branch) rank whole partitions. This ranks the states of one key, because the winning
//! side lacks the states that were moving when the network split, and the keys that only the other side has run.
//!
//! A state is *usable* if it has bytes, and would not revive a key that [may have ended](super::ends). The first row
//! that applies decides:
//!
//! | the key on the owner | the offered state | verdict |
//! |---|---|---|
//! | waits for this state | any | `Awaited` |
//! | has a [substitute](super::substitutes), running or awaited | usable, and not a substitute's | `ReplacesSubstitute` |
//! | waits for an earlier state from the same node | any | `Stray` |
//! | has no actor | usable | `Stray` |
//! | any | any | `Dropped` |

use super::directory::Predecessor;
use super::ends::EndedKeys;
use crate::owners::wire::{Kind, Resume};

/// The owner's record of the offered state's key.
pub(super) struct LocalKey<'a> {
    pub(super) actor: LocalActor<'a>,
    /// True if that actor is a substitute.
    pub(super) is_substitute: bool,
    pub(super) ends: &'a EndedKeys,
}

pub(super) enum LocalActor<'a> {
    None,
    /// The key has a mailbox, and waits for no state.
    Running,
    Awaited(&'a Predecessor),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The key continues with the state, as the directory has announced.
    Awaited,
    /// The key continues with the state, once its substitute has stopped.
    ReplacesSubstitute,
    /// The key continues with the state, as `Partial`.
    Stray,
    Dropped,
}

/// Applies the table above. `substitute_since` is set if the state in `resume` is a substitute's.
pub(super) fn judge(local: &LocalKey<'_>, resume: &Resume, substitute_since: Option<u64>) -> Verdict {
    let has_bytes = matches!(resume.kind, Kind::HandedOver | Kind::Partial);
    let is_usable = has_bytes && !local.ends.rule_out(&resume.key, substitute_since);
    let outranks_substitute = local.is_substitute && is_usable && substitute_since.is_none();
    match local.actor {
        LocalActor::Awaited(awaited) if awaited.has_sent(resume) => Verdict::Awaited,
        LocalActor::Awaited(_) | LocalActor::Running if outranks_substitute => Verdict::ReplacesSubstitute,
        // The holder has run the awaited state again, on the other side of a split.
        LocalActor::Awaited(awaited) if awaited.holder == resume.from && awaited.token < resume.token => {
            Verdict::Stray
        }
        LocalActor::None if is_usable => Verdict::Stray,
        LocalActor::None | LocalActor::Running | LocalActor::Awaited(_) => Verdict::Dropped,
    }
}
