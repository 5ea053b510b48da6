//! Anti-entropy by digests: detects and locates differences between a source's claims and a router's rows.
//!
//! A digest splits a set of groups into 256 buckets by hash, and keeps a count and an XOR of the hashes for
//! each. It is independent of insertion order and identical on every node. Heartbeats carry the source's
//! digest, and the router requests the buckets that differ.
//!
//! Digests are computed incrementally while claims are in flight, so a single mismatch proves nothing. A
//! bucket is repaired only if it differs and has stayed the same on both sides for two consecutive digests.
//!
//! A digest that has not changed is sent as its [summary](Digest::summary), so a quiet cluster's traffic does not grow
//! with its groups. A router that lacks that digest requests a repair, and the source then sends the digest whole.

use crate::ring::key_hash;
use crate::types::{Group, VecMap};

use super::message::Bucket;

/// The summary of the groups in one bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Checksum {
    count: u32,
    /// The XOR of the groups' hashes.
    xor: u64,
}

/// Maps each non-empty bucket to the checksum of its groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Digest(VecMap<u8, Checksum>);

/// Returns the group's bucket: the top 8 bits of its stable hash.
pub(crate) fn bucket_of(group: &Group) -> u8 {
    bucket_of_hash(key_hash(group.as_bytes()))
}

fn bucket_of_hash(hash: u64) -> u8 {
    (hash >> 56) as u8
}

impl Digest {
    pub(crate) fn add(&mut self, group: &Group) {
        let hash = key_hash(group.as_bytes());
        let Checksum { count, xor } = self.0.entry(bucket_of_hash(hash)).or_default();
        *count = count.wrapping_add(1);
        *xor ^= hash;
    }

    fn to_buckets(&self) -> Vec<Bucket> {
        self.0
            .iter()
            .map(|(index, Checksum { count, xor })| Bucket { index: *index, count: *count, xor: *xor })
            .collect()
    }

    /// Condenses the digest into one bucket with the XOR of all hashes. Its count is 0, which no real bucket has, so a
    /// receiver can tell the two apart.
    fn summary(&self) -> Bucket {
        Bucket { index: 0, count: 0, xor: self.0.values().fold(0, |all, checksum| all ^ checksum.xor) }
    }

    /// Decodes the digest of a heartbeat. If `buckets` is the summary of the sender's `previous` digest, returns that.
    pub(crate) fn from_heartbeat(buckets: &[Bucket], previous: Option<&Self>) -> Self {
        if let Some(previous) = previous
            && buckets == [previous.summary()]
        {
            return previous.clone();
        }
        let entry = |bucket: &Bucket| (bucket.index, Checksum { count: bucket.count, xor: bucket.xor });
        Self(buckets.iter().map(entry).collect())
    }

    fn get(&self, index: u8) -> Checksum {
        self.0.get(&index).copied().unwrap_or_default()
    }

    /// Returns the buckets that differ although neither side has changed. Each argument is
    /// `[previous, current]`.
    pub(crate) fn stable_differences(theirs: [&Digest; 2], ours: [&Digest; 2]) -> Vec<u8> {
        let [theirs_before, theirs_now] = theirs;
        let [ours_before, ours_now] = ours;
        let differs_stably = |&index: &u8| {
            let their_bucket = theirs_now.get(index);
            let our_bucket = ours_now.get(index);
            their_bucket != our_bucket
                && theirs_before.get(index) == their_bucket
                && ours_before.get(index) == our_bucket
        };
        (0..=u8::MAX).filter(differs_stably).collect()
    }
}

/// Remembers the digest that one peer was last sent, so that an unchanged digest can be sent as its summary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Repeats {
    /// The summary of the last digest that it was sent.
    sent: Option<Bucket>,
}

impl Repeats {
    /// Makes the next heartbeat carry the whole digest.
    pub(crate) fn forget(&mut self) {
        self.sent = None;
    }

    /// Returns the buckets of the next heartbeat.
    pub(crate) fn encode(&mut self, digest: &Digest) -> Vec<Bucket> {
        if digest.0.is_empty() {
            self.sent = None;
            return digest.to_buckets();
        }
        let summary = digest.summary();
        let previous = self.sent.replace(summary);
        if previous == Some(summary) { vec![summary] } else { digest.to_buckets() }
    }
}

/// Tests of order independence, of summaries and of the two-digest rule.
#[cfg(test)]
mod tests {
    use super::*;

    fn digest(names: &[&str]) -> Digest {
        let mut digest = Digest::default();
        names.iter().for_each(|name| digest.add(&Group::from(*name)));
        digest
    }

    #[test]
    fn a_digest_is_independent_of_group_order() {
        assert_eq!(digest(&["a", "b", "c"]), digest(&["c", "a", "b"]));
        assert_eq!(Digest::from_heartbeat(&digest(&["a", "b"]).to_buckets(), None), digest(&["b", "a"]));
    }

    #[test]
    fn an_unchanged_digest_is_summarised() {
        let (two, three, mut repeats) = (digest(&["a", "b"]), digest(&["a", "b", "c"]), Repeats::default());
        let mut received = None;
        for (sent, len) in
            [(&two, 2), (&two, 1), (&two, 1), (&three, 3), (&Digest::default(), 0), (&three, 3)]
        {
            let buckets = repeats.encode(sent);
            received = Some(Digest::from_heartbeat(&buckets, received.as_ref()));
            assert_eq!((buckets.len(), received.as_ref()), (len, Some(sent)));
        }
        // A router that has missed a digest sees a difference, and its request for a repair brings the digest.
        let unknown = Digest::from_heartbeat(&repeats.encode(&three), Some(&two));
        assert!(!Digest::stable_differences([&unknown, &unknown], [&two, &two]).is_empty());
        repeats.forget();
        assert_eq!(Digest::from_heartbeat(&repeats.encode(&three), Some(&unknown)), three);
    }

    #[test]
    fn only_stable_differences_are_reported() {
        let (one, two) = (digest(&["a"]), digest(&["a", "b"]));
        let index = bucket_of(&Group::from("b"));
        assert_eq!(Digest::stable_differences([&two, &two], [&one, &one]), [index]);
        assert!(Digest::stable_differences([&one, &two], [&one, &one]).is_empty(), "theirs just changed");
        assert!(Digest::stable_differences([&two, &two], [&two, &one]).is_empty(), "ours just changed");
        assert!(Digest::stable_differences([&two, &two], [&two, &two]).is_empty());
    }
}
