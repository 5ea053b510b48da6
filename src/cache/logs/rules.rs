//! Switches for mutation testing. Each disables one rule of the merge of a history's logs after a network split, to
//! prove that the tests detect its absence.

use crate::mutation::rules;

/// A rule of the merge after a network split to disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(all(feature = "testing", feature = "history")),
    allow(unreachable_pub, reason = "exported by `testing`")
)]
#[non_exhaustive]
pub enum MergeMutation {
    /// The losing side's messages are discarded.
    DiscardLoser,
    /// An append that both sides have executed is not recognized.
    IgnoreOrigins,
    /// An idempotency key that both sides have used is not recognized.
    IgnoreKeys,
    /// An append that is repeated after the merge is not recognized.
    ForgetMoved,
    /// A log forgets the epochs that it has trimmed.
    ForgetTrimmed,
    /// A message that is appended again does not name its former position.
    Unmarked,
    /// Only a read or a publish starts a merge.
    NoSweep,
    /// A removal does not reach the copies of its message on other sides.
    IgnoreRemovals,
    /// A clear does not reach the messages of other sides.
    IgnoreClears,
    /// A retry that is stored without its provenance is not recognized by its payload.
    IgnorePayloads,
    /// A partition keeps its generation, even if another side may continue it too.
    KeepGeneration,
}

rules!(pub(crate) struct MergeRules for MergeMutation);
