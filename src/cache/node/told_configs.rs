//! Tracks which of this shard's configs each peer has, so that only the others need to precede a ballot.
//!
//! A peer has a config if this node has sent it on the current link, or if the peer's [`ConfigDigest`] has equalled this
//! node's since. A node replaces a config only with a newer one, so both proofs last as long as the link.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::peers::Peers;
use super::replicas::Replicas;
use crate::cache::version::Epoch;
use crate::ring::key_hash;
use crate::types::{Peer, VecMap};

/// The delay of a digest, in which a change of the owners normally reaches all nodes.
const DIGEST_DELAY: Duration = Duration::from_millis(500);

/// The hash of the epochs of all configs that a shard knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConfigDigest([u8; 8]);

impl ConfigDigest {
    pub(super) const TAG: u8 = 88;
}

/// The exchange on the current link to one peer.
#[derive(Debug, Default)]
struct Exchange {
    /// The peer has every config that this node had at this revision.
    revision: u64,
    sent: ConfigDigest,
    received: Option<ConfigDigest>,
}

/// See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct ToldConfigs {
    /// By index, the epoch of the replica's config, and whether that is effective.
    epochs: Vec<Option<(Epoch, bool)>>,
    /// By index, the revision at which that has last changed.
    revisions: Vec<u64>,
    revision: u64,
    digest: ConfigDigest,
    digest_due: Option<Duration>,
    exchanges: VecMap<Peer, Exchange>,
}

impl ToldConfigs {
    /// Notes that a config may have changed, or that a peer has come up.
    pub(super) fn handle_change(&mut self, now: Duration) {
        self.digest_due.get_or_insert(now.saturating_add(DIGEST_DELAY));
    }

    pub(super) fn handle_digest(&mut self, from: &Peer, digest: ConfigDigest) {
        let exchange = self.exchanges.entry(from.clone()).or_default();
        exchange.received = Some(digest);
        if digest == self.digest {
            exchange.revision = self.revision;
        }
    }

    pub(super) fn handle_peer_down(&mut self, peer: &Peer) {
        self.exchanges.remove(peer);
    }

    /// Returns the indices of the replicas whose configs `peer` may lack, and counts those as sent.
    pub(super) fn take_untold(&mut self, peer: &Peer, replicas: &Replicas) -> Vec<usize> {
        self.read_configs(replicas);
        let exchange = self.exchanges.entry(peer.clone()).or_default();
        let told = std::mem::replace(&mut exchange.revision, self.revision);
        let untold = self.revisions.iter().enumerate().filter(|(_, revision)| **revision > told);
        untold.map(|(index, _)| index).collect()
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.digest_due
    }

    /// Returns the digests that are due, and counts them as sent.
    pub(super) fn poll_digests(
        &mut self,
        peers: &Peers,
        replicas: &Replicas,
        now: Duration,
    ) -> Vec<(Peer, ConfigDigest)> {
        let mut due = Vec::new();
        if self.digest_due.take_if(|at| *at <= now).is_none() {
            return due;
        }
        self.read_configs(replicas);
        for peer in peers.up() {
            let exchange = self.exchanges.entry(peer.clone()).or_default();
            if exchange.sent != self.digest {
                exchange.sent = self.digest;
                due.push((peer.clone(), self.digest));
            }
        }
        due
    }

    /// Begins a new revision if any config has changed.
    fn read_configs(&mut self, replicas: &Replicas) {
        self.epochs.resize(replicas.len(), None);
        self.revisions.resize(replicas.len(), 0);
        let next = self.revision + 1;
        for ((replica, epoch), revision) in replicas.iter().zip(&mut self.epochs).zip(&mut self.revisions) {
            let current =
                replica.decided_config().map(|(config, effective)| (config.epoch.clone(), effective));
            if *epoch != current {
                *epoch = current;
                *revision = next;
                self.revision = next;
            }
        }
        if self.revision < next {
            return;
        }
        let encoded = postcard::to_allocvec(&self.epochs).unwrap_or_default();
        self.digest = ConfigDigest(key_hash(&encoded).to_le_bytes());
        for exchange in self.exchanges.values_mut().filter(|exchange| exchange.received == Some(self.digest))
        {
            exchange.revision = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::node::Message;
    use crate::tests::golden::cache::{decode, encode};

    #[test]
    fn golden_bytes_of_a_digest() {
        let message = Message::ConfigDigest(ConfigDigest([1, 2, 3, 4, 5, 6, 7, 255]));
        let bytes = [88, 1, 2, 3, 4, 5, 6, 7, 255];
        assert_eq!(encode(&message), bytes);
        assert_eq!(decode(&bytes), message);
    }
}
