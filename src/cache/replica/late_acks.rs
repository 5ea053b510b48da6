//! The acknowledgements that are in flight when a primary changes the owners.
//!
//! They name the former epoch, so they say nothing about the new config. Without them, the waiting writes would need
//! another round trip, for which a call to a slow node may have no time left.
//!
//! A write that *all* owners of an effective config have acknowledged in its epoch is committed, however late the
//! primary learns that. The new config's base includes the write, so no other node can tell this from acknowledgements
//! that arrived just before the change.

use super::message::Config;
use super::stream::Stream;
use crate::cache::version::Epoch;
use crate::types::{Peer, VecMap};

#[derive(Debug)]
pub(super) struct LateAcks {
    epoch: Epoch,
    /// The last sequence number that each backup has acknowledged in that epoch.
    acked: VecMap<Peer, u64>,
}

impl LateAcks {
    /// Begins to count for an effective config that is about to end. Returns `None` unless all its backups follow it.
    pub(super) fn of(config: &Config, streams: &VecMap<Peer, Stream>) -> Option<Self> {
        let mut acked = VecMap::new();
        for backup in config.owners.iter().filter(|owner| **owner != config.epoch.primary) {
            let stream = streams.get(backup).filter(|stream| stream.counts())?;
            acked.insert(backup.clone(), stream.acked_seq());
        }
        Some(Self { epoch: config.epoch.clone(), acked })
    }

    /// Records that the complete replica on `from` has the write `seq`. Returns the last write that all owners have, if
    /// the acknowledgement counts and they are at least `min_copies`.
    pub(super) fn handle_ack(
        &mut self,
        from: &Peer,
        epoch: &Epoch,
        seq: u64,
        min_copies: usize,
    ) -> Option<u64> {
        if *epoch != self.epoch || self.acked.len() + 1 < min_copies {
            return None;
        }
        *self.acked.get_mut(from)? = seq;
        self.acked.values().copied().min()
    }
}
