//! Epochs and versions, which totally order the writes of a partition.
//!
//! The cache uses primary-backup replication with epochs. Each epoch has exactly one primary, which assigns
//! consecutive sequence numbers to the writes. Versions are compared by epoch and then by sequence number; no
//! timestamps are compared.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::Peer;

/// A period in which one primary orders the writes of a partition.
///
/// Epochs are ordered by counter and then by primary.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch {
    /// A counter that increases with each new epoch of the partition.
    pub counter: u64,
    /// The node that orders the writes. Two sides of a network split can reach the same counter, but never
    /// with the same primary, so this field breaks the tie.
    pub primary: Peer,
}

impl Epoch {
    /// Creates an epoch from its counter and its primary.
    pub fn new(counter: u64, primary: Peer) -> Self {
        Self { counter, primary }
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.counter, self.primary)
    }
}

impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The position of a write in the history of its partition.
///
/// Versions are ordered by epoch and then by sequence number. Sequence numbers continue across epochs: the
/// first write of an epoch follows the last write that the epoch inherited. A replica therefore detects a
/// missing write from the sequence number alone.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version {
    /// The epoch in which the write was made.
    pub epoch: Epoch,
    /// The sequence number of the write, starting at 1.
    pub seq: u64,
}

impl Clone for Version {
    #[inline]
    fn clone(&self) -> Self {
        Self { epoch: self.epoch.clone(), seq: self.seq }
    }

    /// Keeps an equal epoch, and with it the reference count of its primary's name, which all threads share.
    #[inline]
    fn clone_from(&mut self, source: &Self) {
        if self.epoch != source.epoch {
            self.epoch = source.epoch.clone();
        }
        self.seq = source.seq;
    }
}

impl Version {
    /// Creates a version from its epoch and its sequence number.
    pub fn new(epoch: Epoch, seq: u64) -> Self {
        Self { epoch, seq }
    }

    /// Appends this version to the bytes that are hashed for a record in the digest of a store's contents.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn write(&self, out: &mut impl super::term::Sink) {
        out.put(&self.epoch.counter.to_le_bytes());
        out.put(&self.epoch.primary.incarnation.get().to_le_bytes());
        out.put(&self.seq.to_le_bytes());
        out.put(self.epoch.primary.node.as_bytes());
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.epoch, self.seq)
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The number of epochs that a [`Lineage`] retains. Replicas that diverged before the oldest retained epoch
/// are treated as having no common history.
pub(crate) const MAX_LINEAGE: usize = 64;

/// The epoch history of a replica: its epochs in ascending order, each with its **base**, the last write
/// before that epoch.
///
/// Comparing two lineages yields the point at which the replicas diverged, like the leader epoch cache in
/// Kafka.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage(Vec<(Epoch, Option<Version>)>);

impl Lineage {
    /// Returns the replica's current epoch, or `None` if it has never opened one.
    pub fn epoch(&self) -> Option<&Epoch> {
        self.0.last().map(|(epoch, _)| epoch)
    }

    /// Returns the base of the current epoch.
    pub fn base(&self) -> Option<&Version> {
        self.0.last().and_then(|(_, base)| base.as_ref())
    }

    /// Returns the epochs and their bases in ascending order.
    pub fn entries(&self) -> &[(Epoch, Option<Version>)] {
        &self.0
    }

    /// Returns `true` if the lineage is well-formed: it has at most 64 entries, the epochs
    /// strictly increase, the bases never decrease, and each base precedes its epoch. Use it to validate a
    /// lineage received from a peer.
    pub fn is_sound(&self) -> bool {
        let rising = self.0.iter().zip(self.0.iter().skip(1)).all(|((a, base_a), (b, base_b))| {
            a < b && base_a <= base_b && base_b.as_ref().is_none_or(|base| base.epoch <= *a)
        });
        let first = self.0.first().is_none_or(|(epoch, base)| base.as_ref().is_none_or(|b| b.epoch < *epoch));
        self.0.len() <= MAX_LINEAGE && rising && first
    }

    /// Appends an epoch, dropping the oldest one if the lineage is full.
    pub(super) fn push(&mut self, epoch: Epoch, base: Option<Version>) {
        if self.0.len() == MAX_LINEAGE {
            self.0.remove(0);
        }
        self.0.push((epoch, base));
    }

    /// Returns the version of the write `seq` in this history, or `None` if it precedes the oldest retained epoch.
    pub(super) fn version_at(&self, seq: u64) -> Option<Version> {
        let (epoch, _) = self.0.iter().rfind(|(_, base)| base.as_ref().map_or(0, |base| base.seq) < seq)?;
        Some(Version::new(epoch.clone(), seq))
    }

    /// Returns the replica's last write as of the end of the epoch at `index`: the base of the next epoch, or
    /// `applied` for the current one.
    fn end_of<'a>(&'a self, index: usize, applied: Option<&'a Version>) -> Option<&'a Version> {
        match self.0.get(index + 1) {
            Some((_, base)) => base.as_ref(),
            None => applied,
        }
    }

    /// Returns `true` if `write` is certainly in the history of a replica that has this lineage and has
    /// applied all writes up to `applied`.
    ///
    /// Of the writes before the oldest retained epoch, only that epoch's base and the earlier writes of the
    /// base's own epoch are certain. Writes adopted in a merge keep their original versions and do not count
    /// as part of this history.
    pub fn surely_contains(&self, applied: Option<&Version>, write: &Version) -> bool {
        match self.0.iter().position(|(epoch, _)| *epoch == write.epoch) {
            Some(index) => self.end_of(index, applied) >= Some(write),
            None => match self.0.first() {
                Some((_, Some(base))) => base.epoch == write.epoch && base >= write,
                Some((_, None)) | None => false,
            },
        }
    }

    /// Returns the last write that two replicas share, or `None` if they share none. Each replica is
    /// described by its lineage and its last applied write.
    pub fn common(
        &self,
        applied: Option<&Version>,
        other: &Lineage,
        other_applied: Option<&Version>,
    ) -> Option<Version> {
        // The histories are identical before the latest epoch that both contain. Within that epoch they agree
        // up to the lower of their two ends.
        self.0.iter().enumerate().rev().find_map(|(index, entry)| {
            let there = other.0.iter().position(|theirs| theirs == entry)?;
            let ends = (self.end_of(index, applied), other.end_of(there, other_applied));
            ends.0.min(ends.1).cloned()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    fn epoch(counter: u64, primary: &str) -> Epoch {
        Epoch::new(counter, Peer::new(NodeId::new(primary).unwrap(), Incarnation::MIN))
    }

    fn version(counter: u64, primary: &str, seq: u64) -> Version {
        Version::new(epoch(counter, primary), seq)
    }

    fn lineage(entries: &[(Epoch, Option<Version>)]) -> Lineage {
        let mut lineage = Lineage::default();
        entries.iter().cloned().for_each(|(epoch, base)| lineage.push(epoch, base));
        lineage
    }

    #[test]
    fn versions_order_by_epoch_then_sequence_number() {
        assert!(version(1, "b", 9) < version(2, "a", 1));
        assert!(version(1, "a", 9) < version(1, "b", 1));
        assert_eq!(version(2, "a", 3).to_string(), "2@a#1:3");
    }

    // Catches: taking the common write from the higher of the two ends, or from the first epoch.
    #[test]
    fn lineages_find_their_divergence_point() {
        let root = (epoch(1, "a"), None);
        let left = lineage(&[root.clone(), (epoch(2, "a"), Some(version(1, "a", 5)))]);
        let right = lineage(&[root.clone(), (epoch(2, "b"), Some(version(1, "a", 3)))]);
        let (l, r) = (version(2, "a", 9), version(2, "b", 7));
        assert_eq!(left.common(Some(&l), &right, Some(&r)), Some(version(1, "a", 3)));
        assert_eq!(right.common(Some(&r), &left, Some(&l)), Some(version(1, "a", 3)));
        // One replica merely lags.
        let behind = lineage(&[root]);
        assert_eq!(left.common(Some(&l), &behind, Some(&version(1, "a", 4))), Some(version(1, "a", 4)));
        assert_eq!(left.common(Some(&l), &left, Some(&version(2, "a", 6))), Some(version(2, "a", 6)));
        // Unrelated histories, and replicas without any write.
        assert_eq!(left.common(Some(&l), &lineage(&[(epoch(1, "c"), None)]), Some(&r)), None);
        assert_eq!(left.common(Some(&l), &behind, None), None);
        assert_eq!(left.common(Some(&l), &Lineage::default(), None), None);
    }

    #[test]
    fn a_lineage_is_bounded_and_checked() {
        let mut long = Lineage::default();
        (1..200).for_each(|n| long.push(epoch(n, "a"), (n > 1).then(|| version(n - 1, "a", n))));
        assert_eq!(long.entries().len(), MAX_LINEAGE);
        assert!(long.is_sound());
        assert!(!lineage(&[(epoch(2, "a"), None), (epoch(1, "a"), None)]).is_sound(), "descending epochs");
        assert!(
            !lineage(&[(epoch(1, "a"), Some(version(1, "a", 1)))]).is_sound(),
            "a base within its own epoch"
        );
        let later = (epoch(2, "a"), Some(version(3, "a", 1)));
        assert!(!lineage(&[(epoch(1, "a"), None), later]).is_sound(), "a base after its epoch");
    }
}
